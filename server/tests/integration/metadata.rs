//! Cluster metadata on real nodes: restarts, loss of the metadata quorum, long downtime, and dropped keyspaces.

use crate::cluster;
use crate::cluster::{Cluster, calls, calls::ErrorDetails, wait_until};
use bytes::Bytes;
use kvorum_api::{GroupId, KeyspaceId, PlacementRange, ShardId, Sharding, proto};
use kvorum_storage::{
    ColumnFamily, Engine, Journal,
    engine::{
        Direction, KeyRange,
        rocks::{RocksEngine, RocksOptions},
    },
    journal::{FileJournal, JournalOptions},
    keys,
};
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{task::JoinSet, time::timeout};

/// Upper bound on any call, regardless of node failures.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Rows written to a test keyspace.
const ROWS: usize = 24;

/// Maximum restarts before a node must have erased dropped data.
const RESTARTS_MAX: usize = 5;

async fn create(
    cluster: &mut Cluster,
    node: u64,
    name: &str,
    spec: Option<proto::KeyspaceSpec>,
) -> proto::KeyspaceDescription {
    let request = calls::spread_keyspace(name, spec);
    cluster.node(node).keyspaces().create(request).await.unwrap().into_inner()
}

async fn keyspaces(cluster: &mut Cluster, node: u64) -> Option<proto::ListKeyspacesReply> {
    let request = proto::ListKeyspacesRequest::default();
    cluster.node(node).keyspaces().list(request).await.ok().map(tonic::Response::into_inner)
}

/// Tries these nodes until one accepts the write.
async fn put_at(cluster: &Cluster, nodes: &[u64], keyspace: &str, key: &str) -> Option<()> {
    for node in nodes {
        let put = cluster.nodes[*node as usize - 1].kv().put(calls::put_in(keyspace, key, "v")).await;
        if put.is_ok() {
            return Some(());
        }
    }
    None
}

/// Tries a linearizable read on these nodes until one succeeds.
async fn get_at(cluster: &Cluster, nodes: &[u64], keyspace: &str, key: &str) -> Option<Option<Bytes>> {
    for node in nodes {
        if let Ok(reply) = cluster.nodes[*node as usize - 1].kv().get(calls::get_from(keyspace, key)).await {
            return Some(reply.into_inner().entry.map(|entry| entry.value));
        }
    }
    None
}

/// Returns `count` keys that hash into these shards.
fn keys_in(shards: &[&proto::ShardDescription], count: usize) -> Vec<String> {
    let ranges: Vec<PlacementRange> =
        shards.iter().map(|shard| PlacementRange { start: shard.start.clone(), end: shard.end.clone() }).collect();
    let is_inside = |key: &String| {
        let placement = Sharding::Hash.placement_key(&Bytes::copy_from_slice(key.as_bytes()));
        ranges.iter().any(|range| range.contains(&placement))
    };
    (0..).map(|number| format!("k{number}")).filter(is_inside).take(count).collect()
}

/// All nodes are killed at once, and find their shards and peers from their cached maps.
#[tokio::test]
async fn all_nodes_restart_from_their_cached_maps() {
    let mut cluster = Cluster::start(3).await;
    create(&mut cluster, 2, "orders", calls::hash(8)).await;
    for number in 0..24 {
        let key = format!("k{number}");
        wait_until("a write", || put_at(&cluster, &[1, 2, 3], "orders", &key)).await;
    }
    for node in 1..=3 {
        wait_until("the map on disk", || async { cluster.nodes[node - 1].data().join("map").exists().then_some(()) })
            .await;
    }
    let before = keyspaces(&mut cluster, 1).await.unwrap();
    // After the restart, idle shards hibernate quickly and the reads wake them.
    for node in &mut cluster.nodes {
        node.kill();
        node.hibernate_after = "1s";
    }
    cluster.nodes.iter_mut().for_each(cluster::Kvd::start);
    for node in &mut cluster.nodes {
        node.ready().await;
    }
    for number in 0..24 {
        let key = format!("k{number}");
        let value = wait_until("a read", || get_at(&cluster, &[1, 2, 3], "orders", &key)).await;
        assert_eq!(value.as_deref(), Some(&b"v"[..]), "{key}");
    }
    let after = keyspaces(&mut cluster, 3).await.unwrap();
    let names = |reply: &proto::ListKeyspacesReply| {
        reply.keyspaces.iter().map(|one| (one.id, one.name.clone(), one.shards.len())).collect::<Vec<_>>()
    };
    assert_eq!(names(&before), names(&after));
}

/// With a majority of the metadata replicas down, shards that still have a quorum serve reads and writes. Metadata
/// changes fail with no effect until the quorum is back.
#[tokio::test]
async fn data_is_served_and_changes_fail_without_metadata_quorum() {
    // The balancer would move metadata replicas to nodes 4 and 5.
    let mut cluster = Cluster::start_with(3, |_| "[balance]\nenabled = false\n".to_owned()).await;
    cluster.join().await;
    cluster.join().await;
    let created = create(&mut cluster, 1, "orders", calls::hash(20)).await;
    let survivors = BTreeSet::from([3, 4, 5]);
    let survives = |shard: &&proto::ShardDescription| {
        shard.replicas.iter().filter(|replica| survivors.contains(&replica.node)).count() >= 2
    };
    let surviving: Vec<&proto::ShardDescription> = created.shards.iter().filter(survives).collect();
    assert!(surviving.len() >= 8, "three replicas on five nodes: most shards have two on three of them");
    let keys = keys_in(&surviving, 12);
    for key in &keys {
        wait_until("a write", || put_at(&cluster, &[1, 2, 3, 4, 5], "orders", key)).await;
    }
    cluster.node(1).kill();
    cluster.node(2).kill();
    for key in &keys {
        let value = wait_until("a read", || get_at(&cluster, &[3, 4, 5], "orders", key)).await;
        assert_eq!(value.as_deref(), Some(&b"v"[..]), "{key}");
        wait_until("a write", || put_at(&cluster, &[3, 4, 5], "orders", key)).await;
    }
    let request = calls::spread_keyspace("carts", None);
    let refused = timeout(CALL_TIMEOUT, cluster.node(4).keyspaces().create(request)).await.unwrap();
    let error = ErrorDetails::of(&refused.expect_err("the metadata has no majority"));
    assert_eq!((error.reason.as_str(), error.effect()), ("METADATA_UNAVAILABLE", "none"), "{error:?}");
    assert!(
        keyspaces(&mut cluster, 5).await.is_some_and(|reply| reply.keyspaces.iter().any(|one| one.name == "orders"))
    );
    // One of the two restores a majority of the three metadata voters.
    cluster.node(1).start();
    cluster.node(1).ready().await;
    wait_until("a change", || async {
        let request = calls::spread_keyspace("carts", None);
        match cluster.nodes[4].keyspaces().create(request).await {
            Ok(_) => Some(()),
            Err(status) => (ErrorDetails::of(&status).reason == "EXISTS").then_some(()),
        }
    })
    .await;
}

/// An initial replica that was down while its shards were created takes part once it is back.
#[tokio::test]
async fn replica_that_missed_shard_creation_catches_up() {
    let mut cluster = Cluster::start(3).await;
    cluster.node(3).kill();
    let created = create(&mut cluster, 1, "orders", calls::hash(4)).await;
    assert!(created.shards.iter().all(|shard| shard.replicas.iter().any(|replica| replica.node == 3)), "{created:?}");
    for key in (0..8).map(|number| format!("k{number}")) {
        wait_until("a write", || put_at(&cluster, &[1, 2], "orders", &key)).await;
    }
    cluster.node(3).start();
    cluster.node(3).ready().await;
    cluster.node(1).kill();
    for key in (0..8).map(|number| format!("k{number}")) {
        wait_until("a write", || put_at(&cluster, &[2, 3], "orders", &key)).await;
    }
}

/// With a majority of the nodes down, the remaining one is not ready and reports why.
#[tokio::test]
async fn node_cut_off_from_majority_is_not_ready() {
    let mut cluster = Cluster::start(3).await;
    cluster.node(1).kill();
    cluster.node(3).kill();
    wait_until("the node to report that it is cut off", || async {
        let (status, why) = cluster::http(cluster.nodes[1].ports.admin, "/readyz")?;
        (status == 503 && why.contains("cut_off: 1 of 3 nodes live")).then_some(())
    })
    .await;
    cluster.node(3).start();
    cluster.node(2).ready().await;
}

#[tokio::test]
async fn node_catches_up_after_missing_five_hundred_map_changes() {
    let mut cluster = Cluster::start(3).await;
    create(&mut cluster, 1, "orders", calls::hash(2)).await;
    assert!(cluster.node(3).stop().await.success());
    for round in 0..50 {
        create(&mut cluster, 1, &format!("one-{round}"), None).await;
        for number in 0..8 {
            let read_level = ["local", "linearizable"][number % 2].to_owned();
            let spec = Some(proto::KeyspaceSpec { read_level, ..proto::KeyspaceSpec::default() });
            let request = calls::keyspace_change("orders", spec);
            cluster.node(1).keyspaces().alter(request).await.unwrap();
        }
        if round % 10 != 0 {
            let request = proto::DropWithRequest { name: format!("one-{round}"), ..Default::default() };
            cluster.node(2).keyspaces().drop(request).await.unwrap();
        }
    }
    cluster.node(3).start();
    cluster.node(3).ready().await;
    let expected = keyspaces(&mut cluster, 1).await.unwrap();
    assert_eq!(expected.keyspaces.len(), 7, "default, orders, and five that were not dropped");
    let specs = |reply: proto::ListKeyspacesReply| {
        reply.keyspaces.into_iter().map(|one| (one.id, one.name, one.spec, one.shards.len())).collect::<Vec<_>>()
    };
    let expected = specs(expected);
    wait_until("the same map", || async {
        let request = proto::ListKeyspacesRequest::default();
        let reply = cluster.nodes[2].keyspaces().list(request).await.ok()?.into_inner();
        (specs(reply) == expected).then_some(())
    })
    .await;
    wait_until("a write to a keyspace made meanwhile", || put_at(&cluster, &[1, 2, 3], "one-40", "k")).await;
}

/// Nodes learn of a new keyspace at different times, but none reports it as unknown meanwhile.
#[tokio::test]
async fn new_keyspace_is_known_on_every_node_immediately() {
    let mut cluster = Cluster::start(3).await;
    for round in 0..12 {
        let creator = round % 3;
        let name = format!("orders-{round}");
        create(&mut cluster, creator + 1, &name, calls::hash(1)).await;
        let [other, another] = [1, 2].map(|step| &cluster.nodes[((creator + step) % 3) as usize]);
        match round % 2 {
            0 => {
                let request = proto::HandshakeRequest { keyspaces: vec![name.clone()], ..Default::default() };
                let handshake = other.kv().handshake(request).await.unwrap().into_inner();
                assert_eq!(handshake.keyspaces.iter().map(|one| &one.name).collect::<Vec<_>>(), [&name]);
                let request = proto::ListKeyspacesRequest { names: vec![name] };
                assert_eq!(another.keyspaces().list(request).await.unwrap().into_inner().keyspaces.len(), 1);
            }
            _ => {
                // The read may fail for another reason: the shard's leader may be elsewhere or not elected yet.
                for node in [other, another] {
                    let response = node.kv().get(calls::get_from(&name, "k")).await;
                    assert!(
                        response
                            .as_ref()
                            .err()
                            .is_none_or(|status| ErrorDetails::of(status).reason != "UNKNOWN_KEYSPACE"),
                        "{response:?}"
                    );
                }
            }
        }
    }
}

/// Every writer gets a response or an error with its effect, and the replicas do not return after a restart.
#[tokio::test]
async fn keyspace_dropped_under_load_fails_writers_and_leaves_nothing() {
    let mut cluster = Cluster::start(3).await;
    let created = create(&mut cluster, 1, "orders", calls::hash(4)).await;
    wait_until("a write", || put_at(&cluster, &[1, 2, 3], "orders", "k0")).await;
    let is_dropped = Arc::new(AtomicBool::new(false));
    let mut writers = JoinSet::new();
    for writer in 0..12 {
        let mut kv = cluster.nodes[writer % 3].kv();
        let is_dropped = is_dropped.clone();
        writers.spawn(async move {
            for number in 0.. {
                let key = format!("k{writer}-{number}");
                let put = timeout(CALL_TIMEOUT, kv.put(calls::put_in("orders", key, "v"))).await.expect("a call hangs");
                match put {
                    Ok(_) => {}
                    Err(status) if ErrorDetails::of(&status).reason == "UNKNOWN_KEYSPACE" => return,
                    // The leader is elsewhere, or the shard stopped mid-request. Either error has an effect; retry.
                    Err(status) => assert!(!ErrorDetails::of(&status).effect().is_empty()),
                }
                assert!(
                    !is_dropped.load(Ordering::Relaxed) || number < 1_000_000,
                    "the keyspace was never reported as dropped"
                );
            }
        });
    }
    drop_now(cluster.node(2), "orders").await.unwrap();
    is_dropped.store(true, Ordering::Relaxed);
    while let Some(writer) = timeout(CALL_TIMEOUT, writers.join_next()).await.expect("a writer hangs") {
        writer.unwrap();
    }
    let dropped: BTreeSet<u64> = created.shards.iter().map(|shard| shard.id).collect();
    for node in &cluster.nodes[..3] {
        wait_until("the replicas to go", || async {
            let status = node.try_status().await?;
            status.replicas.iter().all(|replica| !dropped.contains(&replica.shard)).then_some(())
        })
        .await;
    }
    for node in 1..=3 {
        cluster.node(node).kill();
        cluster.node(node).start();
    }
    for node in &mut cluster.nodes {
        node.ready().await;
        let status = node.status().await;
        assert!(status.replicas.iter().all(|replica| !dropped.contains(&replica.shard)), "they are back: {status:?}");
    }
    // Another keyspace of the same name is empty.
    create(&mut cluster, 3, "orders", calls::hash(4)).await;
    let value = wait_until("a read", || get_at(&cluster, &[1, 2, 3], "orders", "k0")).await;
    assert_eq!(value, None);
}

async fn drop_now(node: &crate::cluster::Kvd, name: &str) -> Result<(), tonic::Status> {
    let request = proto::DropWithRequest { name: name.to_owned(), now: true, force: false };
    node.keyspaces().drop(request).await.map(drop)
}

/// A node that was down during a drop erases the keyspace's data when it returns, whether or not its cached map still
/// lists the shards.
#[tokio::test]
async fn node_down_during_drop_erases_the_keyspace_afterwards() {
    let mut cluster = Cluster::start(3).await;
    let dropped = create_filled(&mut cluster, "dropped").await;
    let kept = create_filled(&mut cluster, "kept").await;
    let held = |cluster: &Cluster, node: usize, keyspace: &proto::KeyspaceDescription| {
        let usage = DiskUsage::of(cluster, node, keyspace);
        usage.rows >= ROWS && usage.groups == keyspace.shards.len()
    };
    // A graceful stop flushes the writes to the engine.
    assert!(cluster.node(2).stop().await.success() && cluster.node(3).stop().await.success());
    assert!(held(&cluster, 2, &dropped) && held(&cluster, 3, &dropped), "there is something to erase");
    // Restart node 2 to restore the quorum for the drop.
    cluster.node(2).start();
    wait_until("the drop", || async { drop_now(&cluster.nodes[1], "dropped").await.ok() }).await;
    for node in 1..=2 {
        wait_until("the replicas to be removed", || async {
            has_removed(cluster.nodes[node - 1].try_status().await?, &dropped)
        })
        .await;
    }
    // Node 3 comes back with its own old copy of the map.
    cluster.node(3).start();
    cluster.node(3).ready().await;
    wait_until("node 3 to remove its replicas", || async {
        has_removed(cluster.nodes[2].try_status().await?, &dropped)
    })
    .await;
    // Node 2 will restart with another node's newer map.
    let orphaned = create_filled(&mut cluster, "orphaned").await;
    assert!(cluster.node(2).stop().await.success());
    wait_until("the drop", || async { drop_now(&cluster.nodes[0], "orphaned").await.ok() }).await;
    wait_until("the replicas to be removed", || async { has_removed(cluster.nodes[0].try_status().await?, &orphaned) })
        .await;
    let [theirs, own] = [0, 1].map(|node| cluster.nodes[node].data().join("map"));
    // The map file is briefly absent while it is replaced.
    let mentions_orphaned = |map: &std::path::Path| {
        std::fs::read(map).map_or(true, |bytes| bytes.windows(8).any(|window| window == b"orphaned"))
    };
    assert!(mentions_orphaned(&own), "the keyspace existed when the node stopped");
    wait_until("a map on disk without it", || async { (!mentions_orphaned(&theirs)).then_some(()) }).await;
    std::fs::copy(&theirs, &own).unwrap();
    std::fs::remove_file(cluster.nodes[1].data().join("map.previous")).unwrap();
    assert!(held(&cluster, 2, &orphaned), "there is something to erase");
    cluster.node(2).start();
    cluster.node(2).ready().await;

    for node in 2..=3 {
        // Inspect the files while the node is stopped.
        for restart in 0.. {
            assert!(cluster.node(node).stop().await.success());
            let usage = [&dropped, &orphaned].map(|gone| DiskUsage::of(&cluster, node as usize, gone));
            if usage == [DiskUsage::default(), DiskUsage::default()] {
                break;
            }
            assert!(restart < RESTARTS_MAX, "node {node} has still {usage:?}");
            cluster.node(node).start();
            cluster.node(node).ready().await;
        }
    }
    assert!(held(&cluster, 2, &kept) && held(&cluster, 3, &kept), "the other keyspace is kept");
    cluster.node(2).start();
    cluster.node(3).start();
    for number in 0..ROWS {
        let key = format!("k{number}");
        let value = wait_until("a read", || get_at(&cluster, &[1, 2, 3], "kept", &key)).await;
        assert_eq!(value.as_deref(), Some(&b"v"[..]), "{key}");
    }
}

/// A keyspace of four shards with rows in it.
async fn create_filled(cluster: &mut Cluster, name: &str) -> proto::KeyspaceDescription {
    let created = create(cluster, 1, name, calls::hash(4)).await;
    for number in 0..ROWS {
        let key = format!("k{number}");
        wait_until("a write", || put_at(cluster, &[1, 2, 3], name, &key)).await;
    }
    created
}

/// `Some` once the node has no replica of the keyspace.
fn has_removed(status: proto::NodeStatusReply, keyspace: &proto::KeyspaceDescription) -> Option<()> {
    let shards: BTreeSet<u64> = keyspace.shards.iter().map(|shard| shard.id).collect();
    status.replicas.iter().all(|replica| !shards.contains(&replica.shard)).then_some(())
}

/// What a node has on disk for a keyspace.
#[derive(Debug, Default, PartialEq, Eq)]
struct DiskUsage {
    /// Data rows plus the shards' internal rows.
    rows: usize,
    /// Groups in the journal.
    groups: usize,
}

impl DiskUsage {
    /// Inspects a copy of the node's current files.
    fn of(cluster: &Cluster, node: usize, keyspace: &proto::KeyspaceDescription) -> DiskUsage {
        let copy = tempfile::tempdir_in(cluster.root()).unwrap();
        cluster::copy_directory(&cluster.nodes[node - 1].data(), copy.path());
        let journal = FileJournal::open(&copy.path().join("journal"), JournalOptions::default()).unwrap();
        let engine = RocksEngine::open(&copy.path().join("engine"), &RocksOptions::default()).unwrap();
        let view = engine.view();
        let count = |column: ColumnFamily, range: KeyRange| {
            let mut cursor = view.cursor(column, range, Direction::Forward);
            std::iter::from_fn(|| cursor.next().unwrap()).count()
        };
        let mut usage =
            DiskUsage { rows: count(ColumnFamily::Data, keys::keyspace_range(KeyspaceId(keyspace.id))), groups: 0 };
        let groups = journal.groups();
        for shard in keyspace.shards.iter().map(|shard| ShardId(shard.id)) {
            usage.rows += keys::own_ranges(shard).map(|(column, range)| count(column, range)).sum::<usize>();
            usage.groups += usize::from(groups.contains(&GroupId::from(shard)));
        }
        usage
    }
}
