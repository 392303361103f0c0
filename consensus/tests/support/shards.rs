//! Shard configurations and cluster maps for tests that run without a metadata group.

use super::BEGIN_MS;
use kvorum_api::{
    KeyspaceId, Limits, MergeRule, Mode, NodeId, PlacementRange, ReadLevel, ReplicaId, ShardId, Sharding, WriteAck,
    feature::FEATURE_VERSION_MIN,
};
use kvorum_consensus::{
    metadata::{ClusterMap, ClusterVersion, Counters, KeyspaceRow, NodeRow, ReplicaRow, ShardRow, ShardStage},
    node::{ApConfig, ShardConfig},
};
use kvorum_storage::command::{ChangeImages, Settings};

/// The first shard.
pub const SHARD: ShardId = ShardId(1);

pub fn settings() -> Settings {
    Settings {
        feature_version: FEATURE_VERSION_MIN,
        images: ChangeImages::Keys,
        request_window_ms: 600_000,
        request_outcomes_max: 1_024,
        range: kvorum_api::PlacementRange::all(),
        epoch: 1,
        has_leases: false,
        history: Default::default(),
        bounds: Default::default(),
        fence: Default::default(),
    }
}

/// A CP shard of keyspace 1 on its initial members.
pub fn shard_config(shard: ShardId, members: &[(ReplicaId, NodeId)], settings: Settings) -> ShardConfig {
    ShardConfig {
        shard,
        keyspace: KeyspaceId(1),
        incarnation: 0,
        initial_members: members.to_vec(),
        replicas: ReplicaRow::members(members),
        settings,
        ap: ApConfig::default(),
    }
}

pub fn node_row(id: u64) -> NodeRow {
    let client = format!("node-{id}:7101");
    let peer = format!("node-{id}:7201");
    NodeRow::of_this_build(NodeId(id), client, peer, String::new(), 0)
}

/// Every shard has its own keyspace, with the same id.
pub fn keyspace_of(shard: ShardId) -> KeyspaceId {
    KeyspaceId(shard.0 as u32)
}

/// The lowest replica id of a shard.
pub fn first_replica_of(shard: ShardId) -> ReplicaId {
    ReplicaId(shard.0 * 10 + 1)
}

/// A map with `shards` uninitialized shards on nodes 1, 2 and 3.
pub fn map_of(shards: u64) -> ClusterMap {
    let node =
        |id| NodeRow::of_this_build(NodeId(id), format!("node-{id}:1"), format!("node-{id}:2"), String::new(), 0);
    let keyspace = |id: KeyspaceId| KeyspaceRow {
        id,
        name: format!("keyspace-{id}"),
        mode: Mode::Cp,
        sharding: Sharding::Range,
        replicas: 3,
        read_level: ReadLevel::Linearizable,
        write_ack: WriteAck::Quorum,
        merge: MergeRule::Lww,
        interval_ms: 0,
        limits: Limits::default(),
        images: ChangeImages::Keys,
        has_leases: false,
        options: Default::default(),
        created_ms: BEGIN_MS,
    };
    let rows = (1..=shards).map(|shard| {
        let initial_members: Vec<_> = (0..3)
            .map(|n| (ReplicaId(first_replica_of(ShardId(shard)).0 + (shard + n) % 3), NodeId(1 + (shard + n) % 3)))
            .collect();
        let row = ShardRow {
            shard: ShardId(shard),
            keyspace: keyspace_of(ShardId(shard)),
            range: PlacementRange::all(),
            epoch: 1,
            incarnation: 0,
            replicas: ReplicaRow::members(&initial_members),
            initial_members,
            preferred_leader: NodeId(1 + shard % 3),
            is_leader_pinned: false,
            departed: Vec::new(),
            stage: ShardStage::Creating,
            parent: None,
            children: None,
        };
        (row.shard, row)
    });
    ClusterMap {
        revision: 1,
        feature_version: ClusterVersion(FEATURE_VERSION_MIN),
        nodes: (1..=3).map(|id| (NodeId(id), node(id))).collect(),
        keyspaces: (1..=shards).map(|shard| keyspace_of(ShardId(shard))).map(|id| (id, keyspace(id))).collect(),
        shards: rows.collect(),
        counters: Counters {
            serial: 1,
            next_replica: first_replica_of(ShardId(shards + 1)),
            next_shard: ShardId(shards + 1),
            next_keyspace: keyspace_of(ShardId(shards + 1)),
            ..Counters::default()
        },
        ..ClusterMap::default()
    }
}
