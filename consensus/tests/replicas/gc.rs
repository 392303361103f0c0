//! Tests of creating shards, and of erasing dropped shards completely.

use super::context;
use crate::support::{SHARD, Setup, TestCluster, first_replica_of, keyspace_of, map_of, put, wait_until};
use kvorum_api::{Effect, NodeId, ReadLevel, ShardId, WriteError};
use kvorum_consensus::Replicator as _;
use kvorum_storage::{Engine as _, Journal as _};
use std::time::Duration;
use tokio::time::sleep;

/// Stays while [`SHARD`] is dropped.
const OTHER: ShardId = ShardId(2);

/// Requests through an old handle fail with `Stopped`.
#[tokio::test(start_paused = true)]
async fn dropped_shard_leaves_no_data() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(3)).await;
    let open = ShardId(2);
    let closed = SHARD;
    cluster.put_anywhere(closed, "k", "v").await;
    cluster.wait_hibernated(closed).await;
    cluster.put_anywhere(open, "k", "v").await;
    let held: Vec<_> = [open, closed].iter().map(|shard| cluster.replica(1, *shard)).collect();
    assert!(cluster.leftovers(1, closed).len() > 5, "rows, changelog, state, log");
    cluster.drop_shards(&[open, closed]);
    cluster.distribute_map().await;
    for (id, node) in &cluster.nodes {
        for shard in [open, closed] {
            assert!(node.replica(shard).is_none());
            assert_eq!(cluster.leftovers(*id, shard), Vec::<String>::new(), "node {id}, shard {shard}");
        }
        assert!(node.status().replicas.iter().all(|replica| replica.shard == ShardId(3)));
    }
    for replica in held {
        let error = replica.write(put("k", "w", None), context()).await.unwrap_err();
        assert!(matches!(error, WriteError::Stopped { .. }), "{error:?}");
        assert_eq!(error.effect(), Effect::None);
        assert!(replica.get("k".into(), ReadLevel::Local, context()).await.is_err());
    }
    cluster.put_anywhere(ShardId(3), "k", "v").await;
}

/// Its first initial member initializes it.
#[tokio::test(start_paused = true)]
async fn shard_created_at_runtime_is_initialized() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    cluster.wait_hibernated(SHARD).await;
    let new = ShardId(2);
    cluster
        .change(|map| {
            let mut both = map_of(2);
            map.shards.extend(both.shards.remove_entry(&new));
            map.keyspaces.extend(both.keyspaces.remove_entry(&keyspace_of(new)));
        })
        .await;
    wait_until("it is initialized", || (1..=3).all(|id| cluster.status(id, new).state.settings.is_some())).await;
    cluster.put_anywhere(new, "k", "v").await;
    assert!(cluster.is_hibernated(SHARD));
}

#[tokio::test(start_paused = true)]
async fn older_map_is_ignored() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    let mut older = map_of(1);
    older.shards.clear();
    older.revision = 0;
    cluster.nodes[&1].reconcile(&older).await.unwrap();
    assert!(cluster.nodes[&1].replica(SHARD).is_some());
    sleep(Duration::from_secs(1)).await;
    cluster.put_anywhere(SHARD, "k", "v").await;
}

/// Two shards with data on every node, hibernated and flushed.
async fn filled() -> TestCluster {
    let cluster = TestCluster::bootstrapped(Setup::Shards(2)).await;
    for shard in [SHARD, OTHER] {
        cluster.put_anywhere(shard, "k", "v").await;
        cluster.wait_hibernated(shard).await;
    }
    cluster
}

/// Asserts that node 3 has nothing of the dropped shard and still has the other.
async fn assert_erased(cluster: &TestCluster) {
    assert!(cluster.nodes[&3].replica(SHARD).is_none());
    assert_eq!(cluster.leftovers(3, SHARD), Vec::<String>::new());
    wait_until("the nodes have met", || cluster.nodes[&3].liveness().is_alive(NodeId(1))).await;
    let found = cluster.get(3, OTHER, "k", ReadLevel::Local).await.expect("it holds the other one");
    assert_eq!(found.as_deref(), Some("v"));
}

/// The node starts either with a map that already lacks the shard, as after a crash between saving the map and erasing,
/// or with an older map that is then updated.
#[tokio::test(start_paused = true)]
async fn shard_dropped_while_node_was_down_is_erased() {
    for is_copy_old in [false, true] {
        for is_crash in [false, true] {
            let mut cluster = filled().await;
            if is_crash {
                cluster.crash(3).await;
            } else {
                cluster.stop(3).await;
            }
            let old = cluster.map.lock().clone();
            cluster.drop_shards(&[SHARD]);
            cluster.distribute_map().await;
            if is_copy_old {
                cluster.start_from(3, &old).await;
                assert!(cluster.nodes[&3].replica(SHARD).is_some());
                assert!(!cluster.leftovers(3, SHARD).is_empty());
                cluster.distribute_map().await;
            } else {
                cluster.start(3).await;
            }
            assert_erased(&cluster).await;
        }
    }
}

/// Power is lost at every step of the erase, and the next run finishes it with either map. With the older map, the
/// replica must not restart on half-erased data.
#[tokio::test(start_paused = true)]
async fn dropped_shard_is_erased_after_crash_at_any_step() {
    for is_copy_old in [false, true] {
        for steps in 0.. {
            let mut cluster = filled().await;
            let old = cluster.map.lock().clone();
            cluster.drop_shards(&[SHARD]);
            let new = cluster.map.lock().clone();
            cluster.engines[&3].fail_after(steps);
            let is_done = cluster.nodes[&3].reconcile(&new).await.is_ok();
            cluster.crash(3).await;
            if is_copy_old {
                let started = cluster.try_start_from(3, &old).await;
                assert!(started.is_err() && cluster.nodes[&3].replica(SHARD).is_none(), "after {steps} steps");
                cluster.distribute_map().await;
            } else {
                cluster.start(3).await;
            }
            assert_erased(&cluster).await;
            if is_done {
                assert!(steps >= 2, "write, and one flush for all: {steps}");
                break;
            }
        }
    }
}

/// The leftovers of an earlier run are found again, however often the erase is interrupted.
#[tokio::test(start_paused = true)]
async fn orphan_erase_is_finished_after_crash_at_any_step() {
    let mut cluster = filled().await;
    cluster.crash(3).await;
    let mut before_creation = cluster.map.lock().clone();
    before_creation.counters.next_shard = SHARD;
    before_creation.counters.next_keyspace = keyspace_of(SHARD);
    before_creation.counters.next_replica = first_replica_of(SHARD);
    before_creation.shards.remove(&SHARD);
    before_creation.keyspaces.remove(&keyspace_of(SHARD));
    cluster.drop_shards(&[SHARD]);
    let new = cluster.map.lock().clone();
    for steps in 0.. {
        cluster.start_from(3, &before_creation).await;
        assert!(!cluster.leftovers(3, SHARD).is_empty(), "the journal record is removed last");
        cluster.engines[&3].fail_after(steps);
        let is_done = cluster.nodes[&3].reconcile(&new).await.is_ok();
        cluster.crash(3).await;
        if is_done {
            assert!(steps >= 2, "write and flush at least: {steps}");
            break;
        }
    }
    cluster.start(3).await;
    assert_erased(&cluster).await;
}

/// While the engine fails, the shard serves no requests. A later round erases it.
#[tokio::test(start_paused = true)]
async fn failed_erase_is_retried() {
    for steps in 0..2 {
        let cluster = filled().await;
        let held = cluster.replica(3, SHARD);
        cluster.drop_shards(&[SHARD]);
        let new = cluster.map.lock().clone();
        cluster.engines[&3].fail_after(steps);
        for _ in 0..2 {
            let error = cluster.nodes[&3].reconcile(&new).await.unwrap_err().to_string();
            assert!(error.contains("shard 1") && error.contains("not all of it is erased"), "{error}");
            assert!(cluster.nodes[&3].replica(SHARD).is_none());
            assert!(held.get("k".into(), ReadLevel::Local, context()).await.is_err());
            assert!(cluster.journals[&3].groups().contains(&SHARD.into()), "it stays in the journal until erased");
        }
        cluster.engines[&3].fail_after(u64::MAX);
        cluster.nodes[&3].reconcile(&new).await.unwrap();
        assert_erased(&cluster).await;
        cluster.engines[&3].flush().unwrap();
    }
}

/// Ids only grow, so a map that has not allocated a shard's id cannot have dropped it.
#[tokio::test(start_paused = true)]
async fn shard_unknown_to_an_older_map_is_not_erased() {
    let mut cluster = filled().await;
    cluster.stop(3).await;
    let newest = cluster.map.lock().clone();
    let mut older = newest.clone();
    older.shards.remove(&OTHER);
    older.keyspaces.remove(&keyspace_of(OTHER));
    older.counters.next_shard = OTHER;
    older.counters.next_keyspace = keyspace_of(OTHER);
    older.counters.next_replica = first_replica_of(OTHER);
    older.revision -= 1;
    cluster.start_from(3, &older).await;
    assert!(cluster.nodes[&3].replica(OTHER).is_none());
    cluster.distribute_map().await;
    assert_eq!(cluster.get(3, OTHER, "k", ReadLevel::Local).await.unwrap().as_deref(), Some("v"));
}
