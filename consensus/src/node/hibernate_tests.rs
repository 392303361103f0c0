//! Tests of the state that a replica saves when it hibernates.

use crate::{
    Clock, Env, IdleProbe, Lane, Node, NodeConfig, Transport, TransportError,
    cp::{codec::raft::encode_vote, types::Vote},
    metadata::{BootstrapConfig, ReplicaRow},
    shared::config::{ApConfig, ShardConfig, SizeLimits, Timing},
};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::{ClusterId, GroupId, KeyspaceId, NodeId, PlacementRange, ReplicaId, ShardId, StartCount};
use kvorum_storage::{
    Blocking, Journal as _,
    command::{ChangeImages, Settings},
    cp_shard::FEATURE_VERSION,
    engine::mem::MemEngine,
    journal::{Completion, JournalOptions, MemDisk, MemJournal, MetaRecord},
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::sleep;

const SHARD: ShardId = ShardId(1);

/// A transport with no reachable peers.
struct NoPeers;

impl Transport for NoPeers {
    fn call(&self, to: NodeId, _: Lane, _: Bytes, _: Duration) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        Box::pin(async move { Err(TransportError::Unreachable { node: to, why: "no peers".to_owned() }) })
    }

    fn set_peers(&self, _: &BTreeMap<NodeId, String>) {}
}

fn config() -> NodeConfig {
    let settings = Settings {
        feature_version: FEATURE_VERSION,
        images: ChangeImages::Keys,
        request_window_ms: 600_000,
        request_outcomes_max: 64,
        range: PlacementRange::all(),
        epoch: 1,
        has_leases: false,
        history: Default::default(),
        bounds: Default::default(),
        fence: Default::default(),
    };
    let shard = ShardConfig {
        shard: SHARD,
        keyspace: KeyspaceId(1),
        incarnation: 0,
        initial_members: vec![(ReplicaId(7), NodeId(1))],
        replicas: ReplicaRow::members(&[(ReplicaId(7), NodeId(1))]),
        settings,
        ap: ApConfig::default(),
    };
    NodeConfig {
        cluster: ClusterId(*b"a node by itself"),
        node: NodeId(1),
        start: StartCount(1),
        boot_nonce: 1,
        bootstrap: BootstrapConfig::default(),
        map: None,
        nodes: BTreeMap::from([(NodeId(1), "node-1:1".to_owned())]),
        shards: vec![shard],
        timing: Timing::default(),
        limits: SizeLimits::default(),
    }
}

/// Starts a node that is the only member of one shard.
async fn started() -> (Arc<Node>, Arc<MemJournal>) {
    let journal = MemJournal::open(MemDisk::new(), JournalOptions::small()).unwrap();
    let env = Env {
        engine: MemEngine::fresh(),
        journal: journal.clone(),
        transport: Arc::new(NoPeers),
        clock: Clock::new(|| 1_700_000_000_000),
        blocking: Blocking::inline(),
        idle_probe: IdleProbe::idle(),
        seed: 1,
    };
    (Node::start(env, config()).await.unwrap(), journal)
}

/// After agreeing to hibernate, a replica may still vote or be elected before its Raft instance stops, without the
/// metrics showing it. The saved state must reflect that: naming the former leader could redirect callers to a replica
/// that redirects them back.
#[tokio::test(start_paused = true)]
async fn hibernated_state_takes_leader_from_journal_vote() {
    for (leader, is_committed) in [(7, true), (8, true), (8, false)] {
        let (node, journal) = started().await;
        let replica = node.replica(SHARD).unwrap();
        let group = replica.group().unwrap();
        while !group.core.is_leading() || replica.shard().state().settings.is_none() {
            sleep(Duration::from_millis(10)).await;
        }
        let (term, _) = group.core.known_leader();
        let vote = match is_committed {
            true => Vote::new_committed(term + 1, leader),
            false => Vote::new(term + 1, leader),
        };
        journal.append_meta(GroupId::from(SHARD), MetaRecord::Vote(encode_vote(&vote)), Completion::None).unwrap();
        replica.hibernate(&group, Vec::new()).await;
        let state = replica.hibernation.state();
        assert_eq!((state.term, state.leader), (term + 1, is_committed.then_some(ReplicaId(leader))));
        assert!(!state.is_clean, "the new vote was not agreed on: {state:?}");
        node.stop().await;
    }
}

/// If nothing changed in between, the leader may resume its term.
#[tokio::test(start_paused = true)]
async fn agreed_hibernation_is_clean() {
    let (node, _) = started().await;
    let replica = node.replica(SHARD).unwrap();
    let group = replica.group().unwrap();
    while !group.core.is_leading() {
        sleep(Duration::from_millis(10)).await;
    }
    let agreed = group.core.known_leader();
    replica.hibernate(&group, Vec::new()).await;
    let state = replica.hibernation.state();
    assert_eq!((state.term, state.leader), agreed);
    assert!(state.is_clean);
    node.stop().await;
}
