//! Test fixture: cluster maps and routing tables.

use crate::frontend::router::{Keyspace, Router, RoutingTable};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::{
    KeyspaceId, Limits, MergeRule, Mode, NodeId, PlacementRange, ReadError, ReadLevel, ReplicaId, ShardId, Sharding,
    WriteAck, WriteError,
};
use kvorum_consensus::{
    Replicator, RequestContext, WriteResult,
    metadata::{ClusterMap, KeyspaceRow, NO_NODE, NodeRow, ReplicaRow, ShardRow, ShardStage},
    replicator::{ReadResult, ReplicaStatus, Rows},
};
use kvorum_storage::{WriteCommand, command::ChangeImages, cp_shard::ScanRange};
use std::sync::Arc;

pub const LOCAL_NODE: NodeId = NodeId(1);

pub struct UnusedReplicator;

impl Replicator for UnusedReplicator {
    fn write_many(
        &self,
        _: Vec<WriteCommand>,
        _: RequestContext,
    ) -> BoxFuture<'_, Vec<Result<WriteResult, WriteError>>> {
        unreachable!("routing never calls the replicator")
    }

    fn get(&self, _: Bytes, _: ReadLevel, _: RequestContext) -> BoxFuture<'_, Result<ReadResult, ReadError>> {
        unreachable!("routing never calls the replicator")
    }

    fn scan(&self, _: ScanRange, _: ReadLevel, _: RequestContext) -> BoxFuture<'_, Result<Box<dyn Rows>, ReadError>> {
        unreachable!("routing never calls the replicator")
    }

    fn status(&self) -> ReplicaStatus {
        unreachable!("routing never calls the replicator")
    }
}

pub fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

/// A map with three nodes and no keyspaces.
pub fn map() -> ClusterMap {
    let mut map = ClusterMap { revision: 1, ..ClusterMap::default() };
    for node in 1..=3 {
        let client = format!("127.0.0.1:710{node}");
        let peer = format!("127.0.0.1:720{node}");
        let row = NodeRow::of_this_build(NodeId(node), client, peer, format!("zone-{node}"), 0);
        map.nodes.insert(row.node, row);
    }
    map
}

/// Adds a keyspace. Each range lists its nodes; the first is the preferred leader.
pub fn add(map: &mut ClusterMap, name: &str, sharding: Sharding, shards: Vec<(PlacementRange, Vec<u64>)>) {
    let id = KeyspaceId(map.keyspaces.len() as u32 + 1);
    let row = KeyspaceRow {
        id,
        name: name.to_owned(),
        mode: Mode::Cp,
        sharding,
        replicas: 1,
        read_level: ReadLevel::Linearizable,
        write_ack: WriteAck::Quorum,
        merge: MergeRule::Lww,
        interval_ms: 0,
        limits: Limits::default(),
        images: ChangeImages::Keys,
        has_leases: false,
        options: Default::default(),
        created_ms: 0,
    };
    map.keyspaces.insert(id, row);
    for (range, nodes) in shards {
        let shard = ShardId(map.shards.len() as u64 + 1);
        let initial_members: Vec<_> =
            nodes.iter().map(|node| (ReplicaId(shard.0 * 10 + node), NodeId(*node))).collect();
        let row = ShardRow {
            shard,
            keyspace: id,
            range,
            epoch: 2,
            incarnation: 0,
            preferred_leader: initial_members[0].1,
            is_leader_pinned: false,
            departed: Vec::new(),
            replicas: ReplicaRow::members(&initial_members),
            initial_members,
            stage: ShardStage::Ready,
            parent: None,
            children: None,
        };
        map.shards.insert(shard, row);
    }
}

/// Like [`add`], for an AP keyspace, whose shards have no leader.
pub fn add_leaderless(map: &mut ClusterMap, name: &str, shards: Vec<(PlacementRange, Vec<u64>)>) {
    add(map, name, Sharding::Range, shards);
    let row = map.keyspaces.values_mut().last().expect("just added");
    row.mode = Mode::Ap;
    row.read_level = ReadLevel::Session;
    let id = row.id;
    for row in map.shards.values_mut().filter(|row| row.keyspace == id) {
        row.preferred_leader = NO_NODE;
    }
}

pub fn table(map: ClusterMap) -> Arc<RoutingTable> {
    let router = Router::new(LOCAL_NODE, Arc::new(|_| Some(Arc::new(UnusedReplicator))));
    router.update(&Arc::new(map));
    router.table()
}

/// A keyspace of three local shards, split at `g` and `p`.
pub fn keyspace() -> Arc<Keyspace> {
    let mut map = map();
    let ranges = PlacementRange::cut(&[bytes("g"), bytes("p")]);
    add(&mut map, "default", Sharding::Range, ranges.into_iter().map(|range| (range, vec![1])).collect());
    table(map).keyspace("default").unwrap().clone()
}

/// A hash-sharded keyspace with local shards.
pub fn hashed(shards: u32) -> Arc<Keyspace> {
    let mut map = map();
    let ranges = PlacementRange::of_hashes(shards);
    add(&mut map, "default", Sharding::Hash, ranges.into_iter().map(|range| (range, vec![1])).collect());
    table(map).keyspace("default").unwrap().clone()
}
