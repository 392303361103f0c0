//! A linearizable scan is of one moment in every protocol, and takes a snapshot only if it needs one.

use crate::{
    cluster::{Cluster, calls, program::kvctl},
    txn_library::start,
};
use kvorum_api::proto;
use kvorum_client::{Client, Scan};
use std::cell::Cell;

const ROUNDS: usize = 40;

/// A keyspace whose two accounts are in two shards, and add up to 0.
async fn bank() -> (Cluster, Client) {
    let (cluster, client) = start(1).await;
    kvctl(&cluster, &["keyspace", "create", "bank", "--split-at", "m"]).await.ok();
    client.transaction().put("bank", "ada", "0").put("bank", "zoe", "0").await.unwrap();
    (cluster, client)
}

fn number(value: &[u8]) -> i64 {
    str::from_utf8(value).unwrap().parse().unwrap()
}

/// The values of a scan, and whether it took a snapshot.
async fn read(scan: Scan) -> (Vec<i64>, bool) {
    let mut stream = scan.await.unwrap();
    let mut values = Vec::new();
    while let Some(entry) = stream.next().await.unwrap() {
        values.push(number(&entry.value));
    }
    (values, stream.scope().snapshot.is_some())
}

async fn read_over_grpc(cluster: &Cluster, request: proto::ScanRequest) -> (Vec<i64>, bool) {
    let request = proto::ScanRequest { header: calls::header_of("bank"), ..request };
    let mut replies = cluster.nodes[0].kv().scan(request).await.unwrap().into_inner();
    let mut values = Vec::new();
    let mut has_snapshot = false;
    while let Some(reply) = replies.message().await.unwrap() {
        has_snapshot |= reply.scope.is_some();
        values.extend(reply.entries.iter().map(|entry| number(&entry.value)));
    }
    (values, has_snapshot)
}

#[tokio::test]
async fn scan_of_several_shards_shows_no_half_of_a_transaction() {
    let (cluster, client) = bank().await;
    let is_done = Cell::new(false);
    let transfers = async {
        while !is_done.get() {
            client.transaction().increment("bank", "ada", -1).increment("bank", "zoe", 1).await.unwrap();
        }
    };
    let scans = async {
        for round in 0..ROUNDS {
            let limit = [0, 2, 10][round % 3];
            let (by_library, _) = read(client.keyspace("bank").scan().limit(limit)).await;
            let (by_node, _) = read_over_grpc(&cluster, proto::ScanRequest { limit, ..Default::default() }).await;
            for values in [by_library, by_node] {
                assert!(values.len() == 2 && values[0] == -values[1], "{values:?}");
            }
        }
        is_done.set(true);
    };
    tokio::join!(transfers, scans);
}

#[tokio::test]
async fn scan_takes_a_snapshot_only_if_its_rows_are_in_several_shards() {
    let (cluster, client) = bank().await;
    let scan = || client.keyspace("bank").scan();
    let request = proto::ScanRequest::default;
    for (by_library, by_node, rows, has_snapshot) in [
        (scan(), request(), 2, true),
        (scan().limit(2), proto::ScanRequest { limit: 2, ..request() }, 2, true),
        (scan().limit(1), proto::ScanRequest { limit: 1, ..request() }, 1, false),
        (scan().limit(1).reverse(), proto::ScanRequest { limit: 1, reverse: true, ..request() }, 1, false),
        (scan().end("b"), proto::ScanRequest { end: "b".into(), ..request() }, 1, false),
        (scan().per_shard(), proto::ScanRequest { per_shard: true, ..request() }, 2, false),
    ] {
        let expected = (vec![0; rows], has_snapshot);
        assert_eq!(read(by_library).await, expected, "{by_node:?}");
        assert_eq!(read_over_grpc(&cluster, by_node.clone()).await, expected, "{by_node:?}");
    }
}

#[tokio::test]
async fn scan_that_loses_its_snapshot_fails_and_names_the_flag() {
    let (cluster, client) = bank().await;
    let bank = client.keyspace("bank");
    bank.put("zoe", vec![b'0'; 64 << 10]).await.unwrap();
    // The old value is larger than all that a shard may keep of the past.
    kvctl(&cluster, &["keyspace", "alter", "bank", "--history-bytes-max", "4KiB"]).await.ok();
    let mut stream = bank.scan().await.unwrap();
    assert_eq!(stream.next().await.unwrap().unwrap().key, "ada");
    bank.put("zoe", "1").await.unwrap();
    let error = stream.next().await.unwrap_err().to_string();
    assert!(error.contains("--per-shard"), "{error}");
}

#[tokio::test]
async fn scan_does_not_resume_in_another_order_of_keys() {
    let (cluster, client) = bank().await;
    let first = client.keyspace("bank").scan().limit(1).await.unwrap().keyspace_id().unwrap();
    let resume = async |after_keyspace| {
        let header = calls::header_of("bank");
        let request = proto::ScanRequest { header, after: "ada".into(), after_keyspace, ..Default::default() };
        cluster.nodes[0].kv().scan(request).await.map(drop).map_err(|status| status.message().to_owned())
    };
    kvctl(&cluster, &["keyspace", "convert", "bank", "--shard-by", "range", "--yes"]).await.ok();
    assert_eq!((resume(0).await, resume(first.0).await), (Ok(()), Ok(())));

    kvctl(&cluster, &["keyspace", "convert", "bank", "--shard-by", "hash:2", "--yes"]).await.ok();
    assert!(resume(0).await.unwrap_err().contains("after_keyspace"));
    assert!(resume(first.0).await.unwrap_err().contains("start the scan again"));
    let mut stream = client.keyspace("bank").scan().limit(1).await.unwrap();
    let last = stream.next().await.unwrap().unwrap().key;
    assert_eq!(resume(stream.keyspace_id().unwrap().0).await, Ok(()));
    drop(stream);
    assert_eq!(read(client.keyspace("bank").scan().after(last)).await.0, [0]);
}
