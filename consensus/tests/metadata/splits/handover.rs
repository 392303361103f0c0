//! Tests of a split without crashes: the handover, cancelling, and the life of the retired parent.

use super::{
    NAME, begin_split, check_rows, claimants, cluster_with_rows, create_with_rows, is_sealed, keyspace, letters,
    move_replica, newest_map, request, split, stored_rows, wait_for_stage, write, write_all,
};
use crate::{
    metadata::commands::{drop_keyspace, run_command},
    support::{Setup, TestCluster, context, node_row, put, wait_until},
};
use kvorum_api::{NodeId, ReadError, ReadLevel, ShardId, WriteError};
use kvorum_consensus::{
    Replicator as _,
    metadata::{BootstrapConfig, KeyspaceSpec, MetadataCommand, OperatorSpec, OperatorState, Origin, ShardStage},
};
use kvorum_storage::{Journal as _, cp_shard::ScanRange};
use std::time::Duration;
use tokio::time::{Instant, sleep};

async fn check_refuses_everything(cluster: &TestCluster, parent: ShardId) {
    let levels = [ReadLevel::Linearizable, ReadLevel::Bounded(Duration::MAX), ReadLevel::Session, ReadLevel::Local];
    for id in cluster.nodes.keys() {
        let replica = cluster.replica(*id, parent);
        let written = replica.write(put("a", "lost", None), context(500)).await;
        assert!(matches!(written, Err(WriteError::StaleEpoch { epoch: 2, .. })), "{written:?}");
        for level in levels {
            let errors = [
                replica.get("a".into(), level, context(500)).await.err(),
                replica.scan(ScanRange::default(), level, context(500)).await.err(),
                replica.read_barrier(level, context(500)).await.err(),
            ];
            for error in errors {
                assert!(matches!(error, Some(ReadError::StaleEpoch { epoch: 2, .. })), "{level:?}: {error:?}");
            }
        }
    }
}

/// Leases would delay a first election if a child counted as a restarted replica.
#[tokio::test(start_paused = true)]
async fn children_take_writes_without_an_election_timeout_and_the_parent_serves_nothing() {
    let cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    let parent = create_with_rows(&cluster, KeyspaceSpec { has_leases: Some(true), ..KeyspaceSpec::default() }).await;
    let (operator, children) = begin_split(&cluster, parent, "m").await;
    let mut rows = letters("old");
    let mut round = 0;
    while cluster.state_of(operator) == OperatorState::Running || round < 2 {
        round += 1;
        for key in ["a", "z"] {
            let began = Instant::now();
            write(&cluster, key, &round.to_string()).await;
            assert!(began.elapsed() < cluster.timing.heartbeat, "simulated time: {:?}", began.elapsed());
            rows.insert(key.to_owned(), round.to_string());
        }
    }
    assert_eq!(cluster.state_of(operator), OperatorState::Done);
    wait_for_stage(&cluster, &children, ShardStage::Ready).await;
    check_rows(&cluster, &rows).await;
    check_refuses_everything(&cluster, parent).await;

    for shard in [parent, children[0], children[1]] {
        cluster.wait_hibernated(shard).await;
    }
    assert!(cluster.nodes.keys().all(|id| cluster.status(*id, parent).purged_index > 0));
    check_refuses_everything(&cluster, parent).await;
    assert!(cluster.is_hibernated(parent), "a refusal wakes nothing");
    check_rows(&cluster, &rows).await;
}

#[tokio::test(start_paused = true)]
async fn split_waits_for_disk_space_and_ends_by_cancel_or_timeout_without_a_trace() {
    let (cluster, parent) = cluster_with_rows(3).await;
    let leader = cluster.wait_for_leader(parent).await;
    let full = &cluster.nodes[&(leader % 3 + 1)];
    full.set_disk_full(Some("a test fills it".to_owned()));
    sleep(Duration::from_secs(2)).await;

    let (cancelled, _) = begin_split(&cluster, parent, "f").await;
    let blocked = || cluster.nodes[&leader].operator_blocked_reason(parent);
    wait_until("the reason", || blocked().is_some_and(|why| why.contains("is full"))).await;
    run_command(&cluster.nodes[&1], MetadataCommand::CancelOperator { operator: cancelled }).await.unwrap();
    cluster.wait_for_operator(cancelled, OperatorState::Cancelled).await;

    let (failed, _) = begin_split(&cluster, parent, "g").await;
    sleep(Duration::from_secs(30)).await;
    wait_until("the timeout", || cluster.state_of(failed) != OperatorState::Running).await;
    let state = cluster.state_of(failed);
    assert!(matches!(&state, OperatorState::Failed(why) if why.contains("is full")), "{state:?}");
    assert_eq!(newest_map(&cluster).shards.keys().copied().collect::<Vec<_>>(), [parent]);

    full.set_disk_full(None);
    check_rows(&cluster, &letters("old")).await;
    split(&cluster, parent, "m").await;
    check_rows(&cluster, &letters("old")).await;
}

#[tokio::test(start_paused = true)]
async fn cancel_that_races_the_seal_ends_with_one_owner_of_each_key() {
    let (cluster, mut shard) = cluster_with_rows(3).await;
    let mut outcomes = Vec::new();
    for (key, waits_for_seal) in [("c", false), ("f", true), ("k", false), ("p", true)] {
        let (operator, children) = begin_split(&cluster, shard, key).await;
        if waits_for_seal {
            wait_until("the seal", || cluster.nodes.values().any(|node| is_sealed(node, shard))).await;
        }
        // Refused if the operator has ended.
        let _ = run_command(&cluster.nodes[&1], MetadataCommand::CancelOperator { operator }).await;
        wait_until("its end", || !newest_map(&cluster).operators[&operator].is_open()).await;
        let state = cluster.state_of(operator);
        assert_eq!(cluster.nodes.values().any(|node| is_sealed(node, shard)), state == OperatorState::Done);
        if state == OperatorState::Done {
            wait_for_stage(&cluster, &children, ShardStage::Ready).await;
            shard = children[1];
        }
        outcomes.push(state);
        check_rows(&cluster, &letters("old")).await;
    }
    assert!(outcomes.contains(&OperatorState::Done) && outcomes.contains(&OperatorState::Cancelled), "{outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn children_serve_during_a_metadata_outage_and_the_parent_keeps_its_log() {
    let mut cluster = TestCluster::bootstrapped(Setup::Metadata(1)).await;
    for directory in [2, 3] {
        let id = cluster.add_node(directory).await;
        // Only a node that has announced its build counts towards the majority that admits a restarted one.
        cluster.stop(id).await;
        cluster.start_with_bootstrap(id, BootstrapConfig { nodes: vec![node_row(id)], keyspaces: Vec::new() }).await;
    }
    wait_until("the builds", || newest_map(&cluster).nodes.values().all(|row| !row.build.is_empty())).await;
    let parent = create_with_rows(&cluster, KeyspaceSpec { replicas: Some(3), ..KeyspaceSpec::default() }).await;
    let (_, children) = begin_split(&cluster, parent, "m").await;
    wait_until("the plan", || cluster.nodes.values().all(|node| node.map().shards.contains_key(&children[0]))).await;
    cluster.crash(1).await;
    wait_until("the seal", || cluster.nodes.values().all(|node| is_sealed(node, parent))).await;
    write_all(&cluster, &letters("new")).await;
    cluster.crash(2).await;
    cluster.start(2).await;
    write_all(&cluster, &letters("newer")).await;
    sleep(Duration::from_secs(3)).await;
    assert_eq!(newest_map(&cluster).shards[&children[0]].stage, ShardStage::Pending);
    assert!(cluster.nodes.keys().all(|id| cluster.status(*id, parent).purged_index == 0));

    cluster.start(1).await;
    wait_for_stage(&cluster, &children, ShardStage::Ready).await;
    check_rows(&cluster, &letters("newer")).await;
}

#[tokio::test(start_paused = true)]
async fn split_and_move_exclude_each_other_and_a_moved_replica_inherits() {
    let (cluster, parent) = cluster_with_rows(4).await;
    let node = &cluster.nodes[&1];
    let operate = |shard, from, to| {
        let spec = OperatorSpec::Move { from: NodeId(from), to: NodeId(to) };
        run_command(node, MetadataCommand::Operate { shard, spec, origin: Origin::User, cause: "a test".to_owned() })
    };
    let moving = operate(parent, 3, 4).await.unwrap().operator.unwrap();
    assert!(node.metadata().split_shard(request(parent, "m"), Duration::from_secs(10)).await.is_err());
    cluster.wait_for_operator(moving, OperatorState::Done).await;

    let (_, children) = begin_split(&cluster, parent, "m").await;
    assert!(operate(parent, 4, 3).await.is_err() && operate(children[0], 4, 3).await.is_err());
    wait_for_stage(&cluster, &children, ShardStage::Ready).await;
    move_replica(&cluster, children[0], 4, 3).await;
    write_all(&cluster, &letters("new")).await;
    check_rows(&cluster, &letters("new")).await;
}

/// The whole log would bring the parent's rows, over those of the child on the same node.
#[tokio::test(start_paused = true)]
async fn retired_parent_moves_without_touching_the_rows_of_its_children() {
    let (mut cluster, parent) = cluster_with_rows(4).await;
    let [low, _] = split(&cluster, parent, "m").await;
    write_all(&cluster, &letters("new")).await;
    move_replica(&cluster, low, 1, 4).await;
    cluster.wait_hibernated(parent).await;
    move_replica(&cluster, parent, 2, 4).await;
    assert!(is_sealed(&cluster.nodes[&4], parent));
    cluster.wait_destroyed(2, parent).await;
    check_rows(&cluster, &letters("new")).await;
    for id in [2, 4] {
        cluster.crash(id).await;
        cluster.start(id).await;
    }
    check_rows(&cluster, &letters("new")).await;
}

#[tokio::test(start_paused = true)]
async fn purge_during_a_split_leaves_nothing() {
    for waits_for_seal in [false, true] {
        let (cluster, parent) = cluster_with_rows(3).await;
        let keyspace = keyspace(&cluster);
        let (_, [low, high]) = begin_split(&cluster, parent, "m").await;
        if waits_for_seal {
            wait_until("the seal", || cluster.nodes.values().any(|node| is_sealed(node, parent))).await;
        }
        run_command(&cluster.nodes[&1], drop_keyspace(NAME)).await.unwrap();
        for id in cluster.nodes.keys() {
            wait_until("nothing is left", || {
                let groups = cluster.journals[id].groups();
                [parent, low, high].iter().all(|shard| !groups.contains(&(*shard).into()))
                    && claimants(&cluster, *id, keyspace).is_empty()
                    && stored_rows(&cluster, *id, keyspace) == 0
            })
            .await;
        }
    }
}
