//! Restores and conversions whose rows the nodes ingest as table files.

use super::{Background, HOUR, destination, entries, fill, start};
use crate::{
    cluster::{
        Cluster, FAST_ELECTIONS, Kvd, calls,
        program::{kvctl, kvctl_with},
        wait_until, wait_until_settled,
    },
    conversion::convert_now,
    encryption::key_file,
    memory::metric,
};
use bytes::Bytes;
use kvorum_client::Client;
use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
};

const ROWS: u64 = 4_000;
const VALUE_BYTES: usize = 4 << 10;
const INGESTED: &str = "kv_storage_engine_ingested_bytes_total";

async fn fill_source(client: &Client) {
    client.admin().create_keyspace_from("source", calls::hash(2).unwrap().into()).await.unwrap();
    fill(client, "source", 0..ROWS, VALUE_BYTES).await;
    for number in 0..20 {
        client.keyspace("source").put(format!("session/{number}"), "open").ttl(HOUR).await.unwrap();
    }
}

/// The rows that one node returns at a level, with their versions and times of expiry.
async fn rows_at(node: &Kvd, keyspace: &str, level: &str) -> BTreeSet<String> {
    let line = format!("scan -k {keyspace} --full-scan -o json --timeout 30s --level {level} --via {}", node.address());
    let run = kvctl_with(&[], &line.split(' ').collect::<Vec<_>>()).await;
    run.out.lines().filter(|line| !line.contains("\"receipts\"")).map(str::to_owned).collect()
}

/// Waits until every node's own replicas have the rows of the leaders.
async fn assert_equal_on_every_node(cluster: &Cluster, keyspace: &str) {
    let expected = rows_at(&cluster.nodes[0], keyspace, "linearizable").await;
    assert!(expected.len() as u64 > ROWS / 2);
    for node in &cluster.nodes {
        let is_equal = || async { (rows_at(node, keyspace, "local").await == expected).then_some(()) };
        wait_until_settled("a replica with every row", is_equal).await;
        assert_eq!(metric(node, "kv_consensus_hash_mismatches_total"), 0);
    }
}

#[tokio::test]
async fn restored_rows_are_ingested_and_equal_on_a_killed_encrypted_node() {
    let (mut cluster, client) = start(3).await;
    cluster.node(3).kill();
    let encrypted = cluster.configuration(FAST_ELECTIONS) + &key_file(&cluster.nodes[2], "3");
    cluster.node(3).configure(&encrypted);
    cluster.node(3).start();
    cluster.node(3).ready().await;
    fill_source(&client).await;
    let place = destination(&cluster);
    kvctl(&cluster, &["backup", "create", &place, "-k", "source", "--unencrypted"]).await.ok();

    let arguments = ["backup", "restore", &place, "-k", "source", "--as", "copy", "--rate", "4MiB", "--timeout", "30s"];
    let mut restore = Background::start(&cluster, &arguments, &[]);
    let has_ingested = || std::future::ready((metric(&cluster.nodes[2], INGESTED) > 0).then_some(()));
    wait_until("an ingested run", has_ingested).await;
    cluster.node(3).kill();
    assert_eq!(restore.exit_code().await, 0);
    cluster.node(3).start();
    cluster.node(3).ready().await;

    assert!(entries(&client, "copy").await == entries(&client, "source").await);
    assert_equal_on_every_node(&cluster, "copy").await;
    assert!(metric(&cluster.nodes[0], INGESTED) > ROWS * VALUE_BYTES as u64 / 2);
}

#[tokio::test]
async fn converted_rows_are_ingested_beside_writes_and_deletes() {
    let (cluster, client) = start(3).await;
    fill_source(&client).await;
    let rows = entries(&client, "source").await;
    let mut expected: BTreeMap<Bytes, Bytes> = rows.into_iter().map(|row| (row.key, row.value)).collect();
    let source = client.keyspace("source");
    let is_converted = Cell::new(false);
    let write = async {
        for step in (0_u64..).take_while(|_| !is_converted.get()) {
            let key = Bytes::from(format!("key/{:06}", step * 37 % (ROWS + 101)));
            if step % 3 == 0 {
                source.delete(key.clone()).await.unwrap();
                expected.remove(&key);
            } else {
                source.put(key.clone(), step.to_string()).await.unwrap();
                expected.insert(key, step.to_string().into());
            }
        }
    };
    let convert = async {
        convert_now(&cluster, "source --shard-by hash:3").await;
        is_converted.set(true);
    };
    tokio::join!(Box::pin(write), Box::pin(convert));

    let rows = entries(&client, "source").await;
    assert!(rows.iter().map(|row| (&row.key, &row.value)).eq(&expected));
    assert_eq!(rows.iter().filter(|row| row.expires_ms.is_some()).count(), 20);
    assert_equal_on_every_node(&cluster, "source").await;
    assert!(cluster.nodes.iter().all(|node| metric(node, INGESTED) > 0));
}
