//! Tests that the replicas of a dropped keyspace are destroyed, and that failures to do so are visible.

use super::commands::{create, drop_keyspace, run_command};
use crate::support::{Setup, TestCluster, wait_until};
use kvorum_api::ShardId;
use kvorum_consensus::{Node, node::WorkerStatus};
use kvorum_storage::{
    Journal as _,
    journal::{Completion, MetaRecord},
};

fn reconcile_worker(node: &Node) -> WorkerStatus {
    let workers = node.status().workers;
    workers.into_iter().find(|worker| worker.name == "reconcile").expect("every worker is listed")
}

/// Three nodes, and a shard that every one of them has in its journal.
async fn with_orders() -> (TestCluster, ShardId) {
    let cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    let made = run_command(&cluster.nodes[&1], create("orders", 1)).await.expect("a new name");
    let shard = cluster.nodes[&1].map().shards_of(made.keyspace.expect("it was made"))[0].shard;
    wait_until("the shard is bootstrapped", || {
        let is_bootstrapped =
            |node: &Node| node.replica(shard).is_some_and(|replica| replica.shard().state().settings.is_some());
        cluster.nodes.values().all(|node| is_bootstrapped(node))
    })
    .await;
    (cluster, shard)
}

fn is_destroyed(cluster: &TestCluster, id: u64, shard: ShardId) -> bool {
    !cluster.journals[&id].groups().contains(&shard.into())
}

/// The failure shows in the worker's status until a retry succeeds.
#[tokio::test(start_paused = true)]
async fn failed_shard_removal_is_reported_and_retried() {
    let (cluster, shard) = with_orders().await;
    // An unreadable install marker leaves the range to erase unknown.
    let mark = |mark| cluster.journals[&2].append_meta(shard.into(), mark, Completion::None).unwrap();
    mark(MetaRecord::InstallBegin(vec![0xff].into()));
    run_command(&cluster.nodes[&1], drop_keyspace("orders")).await.unwrap();
    wait_until("the failure", || reconcile_worker(&cluster.nodes[&2]).state == "failed").await;
    let why = reconcile_worker(&cluster.nodes[&2]).last_failure.unwrap().why;
    assert!(why.contains(&format!("shard {shard}")) && why.contains("not all of it is erased yet"), "{why}");
    wait_until("the others", || is_destroyed(&cluster, 1, shard) && is_destroyed(&cluster, 3, shard)).await;
    assert!(cluster.nodes[&2].replica(shard).is_none() && !is_destroyed(&cluster, 2, shard));
    // The pending removal survives a newer map.
    run_command(&cluster.nodes[&1], create("carts", 1)).await.unwrap();
    wait_until("the newer map", || cluster.nodes[&2].map().keyspace("carts").is_some()).await;
    wait_until("another round", || reconcile_worker(&cluster.nodes[&2]).state == "failed").await;
    assert!(!is_destroyed(&cluster, 2, shard));
    mark(MetaRecord::InstallDone);
    wait_until("it is gone", || is_destroyed(&cluster, 2, shard)).await;
    wait_until("the worker recovers", || reconcile_worker(&cluster.nodes[&2]).state != "failed").await;
}

/// Works whether or not the node's persisted map still lists the shard.
#[tokio::test(start_paused = true)]
async fn keyspace_dropped_during_downtime_is_erased_after_restart() {
    for is_copy_old in [false, true] {
        let (mut cluster, shard) = with_orders().await;
        cluster.crash(3).await;
        run_command(&cluster.nodes[&1], drop_keyspace("orders")).await.unwrap();
        if !is_copy_old {
            cluster.saved_maps.insert(3, (*cluster.nodes[&1].map()).clone());
        }
        cluster.start(3).await;
        assert!(!is_destroyed(&cluster, 3, shard), "erasing is no part of the start");
        wait_until("it is gone", || is_destroyed(&cluster, 3, shard)).await;
        assert!(cluster.nodes[&3].replica(shard).is_none());
    }
}
