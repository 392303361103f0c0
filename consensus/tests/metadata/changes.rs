//! Tests of bootstrap and metadata commands: a change happens at most once, and its reported effect is true.

use super::commands::{create, drop_keyspace, hash, run_command};
use crate::support::{Setup, TestCluster, context, wait_until};
use futures::future::join_all;
use kvorum_api::{AdminError, Effect, NodeId, ReadLevel, ReplicaId};
use kvorum_consensus::{
    Node,
    metadata::{Counters, KeyspaceSpec, METADATA_SHARD, MetadataCommand, ReplicaRow, Row, RowKey, ShardStage},
    net::peers::MessageKind,
};
use kvorum_storage::{Condition, Operation, Outcome, WriteCommand};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

#[tokio::test(start_paused = true)]
async fn three_nodes_bootstrap_metadata_and_initial_keyspaces() {
    let keyspaces = vec![("orders".to_owned(), hash(8)), ("flights".to_owned(), KeyspaceSpec::default())];
    let mut cluster = TestCluster::new(Setup::Metadata(3));
    cluster.bootstrap.keyspaces = keyspaces;
    cluster.start(1).await;
    cluster.start(2).await;
    sleep(Duration::from_secs(10)).await;
    assert!(cluster.nodes.values().all(|node| !node.map().is_bootstrapped()), "bootstrap needs all initial members");
    cluster.start(3).await;
    cluster.wait_for_revision(2).await;
    for node in cluster.nodes.values() {
        let map = node.map();
        assert_eq!((map.nodes.len(), map.keyspaces.len(), map.shards.len()), (3, 2, 9));
        let addresses: Vec<_> = (1..=3).map(|id| (ReplicaId(id), NodeId(id))).collect();
        assert_eq!(map.metadata, ReplicaRow::members(&addresses));
        assert!(map.shards.values().all(|row| row.initial_members.len() == 3));
    }
}

#[tokio::test(start_paused = true)]
async fn single_node_bootstraps_alone() {
    let cluster = TestCluster::bootstrapped(Setup::Metadata(1)).await;
    run_command(&cluster.nodes[&1], create("orders", 4)).await.unwrap();
    assert_eq!(cluster.nodes[&1].map().keyspace("orders").unwrap().replicas, 1);
}

#[tokio::test(start_paused = true)]
async fn keyspace_created_through_any_node_reaches_every_map() {
    let cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    for (id, node) in &cluster.nodes {
        let name = format!("made-by-{id}");
        let reply = run_command(node, create(&name, 8)).await.unwrap();
        let map = node.map();
        assert!(map.revision >= reply.revision, "the caller's node sees its own change");
        assert_eq!(map.keyspace(&name).map(|row| row.id), reply.keyspace);
        cluster.wait_for_revision(reply.revision).await;
        for node in cluster.nodes.values() {
            assert_eq!(node.map().shards_of(reply.keyspace.unwrap()).len(), 8);
        }
    }
}

/// Allocates a node id by writing the counters directly, as a competing leader would. Returns false if it lost to
/// another change.
async fn take_node_id(node: &Node) -> bool {
    let replicator = node.replicator(METADATA_SHARD).expect("it holds the metadata");
    let key = RowKey::Counters.encode();
    let found = replicator.get(key.clone(), ReadLevel::Linearizable, context(5_000)).await.expect("its leader answers");
    let entry = found.entry.expect("the cluster is bootstrapped");
    let row = Row::decode(RowKey::Counters, entry.value.expect("counters stay")).expect("a row");
    let Row::Counters(counters) = row else { panic!("{row:?}") };
    let next_node = NodeId(counters.next_node.0 + 1);
    let taken = Counters { next_node, serial: counters.serial + 1, ..counters };
    let operation = Operation::Put {
        key,
        value: Row::Counters(taken).encode(),
        ttl_ms: None,
        condition: Condition::Version(entry.version),
        return_previous: false,
    };
    let command = WriteCommand { request: None, principal: None, operations: vec![operation] };
    let written = replicator.write(command, context(5_000)).await.expect("its leader decides");
    matches!(written.outcome, Outcome::Written { applied: true, .. })
}

/// A plan made from outdated counters is made again.
#[tokio::test(start_paused = true)]
async fn concurrent_change_is_never_overwritten() {
    let cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    let node = &cluster.nodes[&cluster.wait_for_leader(METADATA_SHARD).await];
    let before = node.map().counters;
    let making = async {
        for round in 0..20 {
            run_command(node, create(&format!("round-{round}"), 1)).await.unwrap();
        }
    };
    let taking = async {
        let mut taken = 0;
        for _ in 0..20 {
            taken += u64::from(take_node_id(node).await);
            sleep(Duration::from_millis(3)).await;
        }
        taken
    };
    let ((), taken) = tokio::join!(making, taking);
    assert!(taken > 5, "{taken} of 20 came between");
    wait_until("the newest map", || node.map().counters.serial == before.serial + 20 + taken).await;
    assert_eq!(node.map().counters.next_node.0, before.next_node.0 + taken);
}

#[tokio::test(start_paused = true)]
async fn concurrent_creates_of_one_name_have_one_winner() {
    let cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    for round in 0..5 {
        let name = format!("round-{round}");
        let made = join_all(cluster.nodes.values().map(|node| run_command(node, create(&name, 2)))).await;
        assert_eq!(made.iter().filter(|made| made.is_ok()).count(), 1, "{made:?}");
        assert_eq!(made.iter().filter(|made| matches!(made, Err(AdminError::Exists { .. }))).count(), 2, "{made:?}");
    }
    let map = cluster.nodes[&1].map();
    assert_eq!((map.keyspaces.len(), map.shards.len()), (5, 10));
}

#[tokio::test(start_paused = true)]
async fn validation_error_survives_forwarding() {
    let cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    let spec = KeyspaceSpec { replicas: Some(5), ..KeyspaceSpec::default() };
    for node in cluster.nodes.values() {
        let command = MetadataCommand::CreateKeyspace { name: "k".to_owned(), spec: spec.clone() };
        let error = run_command(node, command).await.unwrap_err();
        assert!(matches!(error, AdminError::Invalid { field: "replicas", .. }), "{error:?}");
        assert!(error.to_string().contains("the cluster has 3 nodes: ask for 1 or 3"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_keyspace_ids_are_never_reused() {
    let mut cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    let mut numbers = BTreeSet::new();
    let mut shards = BTreeSet::new();
    for round in 0..6 {
        if round == 3 {
            for id in 1..=3 {
                cluster.crash(id).await;
            }
            for id in 1..=3 {
                cluster.start(id).await;
            }
        }
        let node = &cluster.nodes[&(round % 3 + 1)];
        let made = run_command(node, create("k", 3)).await.unwrap();
        assert!(numbers.insert(made.keyspace.unwrap()));
        assert!(node.map().shards.keys().all(|shard| shards.insert(*shard)));
        run_command(node, drop_keyspace("k")).await.unwrap();
        assert!(node.map().shards.is_empty());
    }
    let error = run_command(&cluster.nodes[&2], drop_keyspace("k")).await.unwrap_err();
    assert!(matches!(error, AdminError::NotFound { .. }), "{error:?}");
}

/// A node that finds no leader has changed nothing, and reports `Effect::None`.
#[tokio::test(start_paused = true)]
async fn minority_fails_commands_without_effect() {
    let cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    let leader = cluster.wait_for_leader(METADATA_SHARD).await;
    let follower = leader % 3 + 1;
    cluster.network.split(&[follower]);
    let error = run_command(&cluster.nodes[&follower], create("alone", 1)).await.unwrap_err();
    assert!(matches!(error, AdminError::Unavailable { effect: Effect::None, .. }), "{error:?}");
    assert!(error.to_string().starts_with("the metadata group is unavailable: node"), "{error}");
    cluster.network.split(&[leader]);
    let error = run_command(&cluster.nodes[&leader], create("deposed", 1)).await.unwrap_err();
    assert!(matches!(error, AdminError::Unavailable { effect: Effect::None, .. }), "{error:?}");
    let made = run_command(&cluster.nodes[&follower], create("together", 1)).await.unwrap();
    cluster.network.split(&[]);
    cluster.wait_for_revision(made.revision).await;
    let map = cluster.nodes[&leader].map();
    assert_eq!(map.keyspaces.values().map(|row| row.name.as_str()).collect::<Vec<_>>(), ["together"]);
}

/// The metadata leader crashes repeatedly. Every result must agree with the final map.
#[tokio::test(start_paused = true)]
async fn creates_during_leader_crashes_happen_at_most_once() {
    let mut cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    let mut results = Vec::new();
    for round in 0..6 {
        let leader = cluster.wait_for_leader(METADATA_SHARD).await;
        let via = Arc::clone(&cluster.nodes[&(leader % 3 + 1)]);
        let names: Vec<_> = (0..12).map(|number| format!("k-{round}-{number}")).collect();
        let creations = names.iter().enumerate().map(|(at, name)| {
            let via = &via;
            async move {
                sleep(Duration::from_millis(at as u64)).await;
                (name.clone(), via.change_metadata(create(name, 2), Duration::from_secs(8)).await)
            }
        });
        let killed = async {
            sleep(Duration::from_millis(5 + round)).await;
            cluster.crash(leader).await;
        };
        let (made, ()) = tokio::join!(join_all(creations), killed);
        results.extend(made);
        cluster.start(leader).await;
    }
    let last = run_command(&cluster.nodes[&1], create("last", 1)).await.unwrap();
    cluster.wait_for_revision(last.revision).await;
    let map = cluster.nodes[&1].map();
    let mut seen = BTreeSet::new();
    assert!(map.keyspaces.values().all(|row| seen.insert(row.name.clone())), "a name was made twice");
    let mut made = 0;
    let mut unknown = 0;
    for (name, result) in &results {
        let is_there = map.keyspace(name).is_some();
        match result {
            Ok(reply) => {
                assert_eq!(map.keyspace(name).map(|row| row.id), reply.keyspace, "{name}");
                assert_eq!(map.shards_of(reply.keyspace.unwrap()).len(), 2);
                made += 1;
            }
            Err(error) if error.effect() == Effect::None => assert!(!is_there, "{name}: {error}"),
            Err(_) => unknown += 1,
        }
    }
    assert!(made > 20 && unknown > 0, "{made} made, {unknown} unknown of {}", results.len());
    assert_eq!(map.shards.len(), 2 * (map.keyspaces.len() - 1) + 1);
}

/// Leaders report their new shards as ready; repeating the report changes nothing.
#[tokio::test(start_paused = true)]
async fn new_shards_become_ready_and_report_is_idempotent() {
    let cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    let made = run_command(&cluster.nodes[&1], create("k", 3)).await.unwrap();
    let is_ready = |id| cluster.nodes[&id].map().shards.values().all(|row| row.stage == ShardStage::Ready);
    wait_until("the shards", || (1..=3).all(is_ready)).await;
    let revision = cluster.nodes[&1].map().revision;
    assert!(made.revision < revision);
    let shards: Vec<_> = cluster.nodes[&1].map().shards.keys().copied().collect();
    assert_eq!(shards.len(), 3);
    let again = run_command(&cluster.nodes[&3], MetadataCommand::ShardsReady { shards }).await.unwrap();
    assert_eq!(again.revision, revision);
}

/// The others have voted but have no log entry, so openraft would not let them initialize.
#[tokio::test(start_paused = true)]
async fn shard_bootstraps_although_first_member_dies_after_votes() {
    let mut cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    let made = run_command(&cluster.nodes[&1], create("k", 1)).await.unwrap();
    cluster.wait_for_revision(made.revision).await;
    cluster.network.lose_requests(MessageKind::Append, u32::MAX);
    let row = cluster.nodes[&1].map().shards.values().next().unwrap().clone();
    let [first, others @ ..] = [0, 1, 2].map(|index| row.initial_members[index].1.0);
    let status = |id| cluster.nodes[&id].status().replicas.into_iter().find(|replica| replica.shard == row.shard);
    wait_until("the votes", || others.iter().all(|id| status(*id).is_some_and(|replica| replica.term > 0))).await;
    assert!(others.iter().all(|id| status(*id).unwrap().state.applied.position.is_none()));
    cluster.crash(first).await;
    cluster.network.lose_requests(MessageKind::Append, 0);
    let is_ready = |cluster: &TestCluster, id| cluster.nodes[&id].map().shards[&row.shard].stage == ShardStage::Ready;
    wait_until("the shard", || is_ready(&cluster, others[0])).await;
    cluster.start(first).await;
    let applied = || cluster.nodes[&first].replica(row.shard)?.shard().state().applied.position;
    wait_until("the first initial member to catch up", || applied().is_some()).await;
}

/// Holds across restarts and leader changes.
#[tokio::test(start_paused = true)]
async fn map_revision_never_decreases() {
    let mut cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    let mut highest = [0; 4];
    for round in 0..8_u64 {
        let id = round % 3 + 1;
        let before = cluster.nodes[&id].map().revision;
        cluster.crash(id).await;
        let node = cluster.start(id).await;
        assert_eq!(node.map().revision, before, "it starts from its persisted map");
        let mut map = node.watch_map();
        let until = Instant::now() + Duration::from_secs(5);
        run_command(&cluster.nodes[&((round + 1) % 3 + 1)], create(&format!("k-{round}"), 2)).await.unwrap();
        while let Ok(Ok(())) = tokio::time::timeout_at(until, map.changed()).await {
            let revision = map.borrow_and_update().revision;
            assert!(revision > highest[id as usize].max(before), "{revision}");
            highest[id as usize] = revision;
        }
    }
    wait_until("the metadata", || cluster.leader(METADATA_SHARD).is_some()).await;
    let status = cluster.nodes[&1].status();
    assert!(status.replicas.iter().any(|replica| replica.shard == METADATA_SHARD));
}
