//! Settings shared by all layers: a shard's placement, timings and size limits.

use crate::shared::load::SplitConfig;
use kvorum_api::{KeyspaceId, MergeRule, NodeId, ReplicaId, ShardId, WriteOrder};
use kvorum_storage::command::{ChangeImages, Settings};
use std::{collections::BTreeMap, time::Duration};

/// The shard of the metadata.
pub const METADATA_SHARD: ShardId = ShardId(0);

/// The configuration and placement of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardConfig {
    /// Its id; its group has the same number.
    pub shard: ShardId,
    /// Its keyspace.
    pub keyspace: KeyspaceId,
    /// Incremented when unsafe recovery replaces a group that lost its majority.
    pub incarnation: u32,
    /// The initial replicas and their nodes; immutable. The first live one initializes the group.
    pub initial_members: Vec<(ReplicaId, NodeId)>,
    /// The current replicas according to the map, including joining and leaving ones.
    pub replicas: Vec<ReplicaRow>,
    /// The settings of the initial `Configure` command.
    pub settings: Settings,
    /// Settings that apply only to AP shards.
    pub ap: ApConfig,
}

/// Conflict resolution, durability and changelog settings of an AP shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApConfig {
    /// How concurrent writes are merged. Fixed for the lifetime of a keyspace.
    pub rule: MergeRule,
    /// What orders LWW writes above `one`.
    pub write_order: WriteOrder,
    /// Size up to which a write may grow a CRDT value.
    pub value_bytes_max: usize,
    /// The time to live of a CRDT value that is written without one; 0 is none.
    pub default_ttl_ms: u64,
    /// How long an acknowledged write may be in memory only; zero means fsync before acknowledging.
    pub interval: Duration,
    /// The zone of each replica.
    pub zones: BTreeMap<ReplicaId, String>,
    /// The images that each replica's changelog stores; `None` = there is no changelog.
    pub changes: Option<ChangeImages>,
    /// The replicas that were replaced in their absence, and have not handed over their writes.
    pub departed: Vec<(ReplicaId, NodeId)>,
    /// Whether sorted writes become table files, as they do while a restore or a conversion fills the keyspace.
    pub ingests_runs: bool,
}

impl ApConfig {
    /// Whether `replica` is a departed one.
    #[must_use]
    pub fn has_departed(&self, replica: ReplicaId) -> bool {
        self.departed.iter().any(|(departed, _)| *departed == replica)
    }
}

impl ShardConfig {
    /// The replica on a node, if it holds one.
    #[must_use]
    pub fn replica_on(&self, node: NodeId) -> Option<ReplicaId> {
        self.replicas.iter().find(|row| row.node == node).map(|row| row.replica)
    }

    /// The current or departed replica on a node, which owns the shard's data there.
    #[must_use]
    pub fn owner_on(&self, node: NodeId) -> Option<ReplicaId> {
        let departed = self.ap.departed.iter().find(|(_, holder)| *holder == node);
        self.replica_on(node).or(departed.map(|(replica, _)| *replica))
    }

    /// The node that currently holds `replica`, if any.
    #[must_use]
    pub fn holder_of(&self, replica: ReplicaId) -> Option<NodeId> {
        self.replicas.iter().find(|row| row.replica == replica).map(|row| row.node)
    }

    /// The node of a current or initial replica.
    #[must_use]
    pub fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        let addresses = self.replicas.iter().map(ReplicaRow::address).chain(self.initial_members.iter().copied());
        addresses.into_iter().find(|(known, _)| *known == replica).map(|(_, node)| node)
    }

    /// The nodes of the current replicas, excluding joining ones.
    pub fn holders(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.replicas.iter().filter(|row| row.is_member()).map(|row| row.node)
    }
}

/// One replica of a shard and its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaRow {
    /// Its id, never reused.
    pub replica: ReplicaId,
    /// The node that holds it.
    pub node: NodeId,
    /// Member, joining or leaving.
    pub state: ReplicaState,
}

/// A replica's state in the map. Raft's own membership decides which replicas vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaState {
    /// A full member.
    Member,
    /// Being created and catching up.
    Joining,
    /// Still a member until the operator that removes it finishes.
    Leaving,
}

impl ReplicaRow {
    /// A full member.
    #[must_use]
    pub fn member((replica, node): (ReplicaId, NodeId)) -> Self {
        ReplicaRow { replica, node, state: ReplicaState::Member }
    }

    /// The rows of a new shard's initial members.
    #[must_use]
    pub fn members(initial_members: &[(ReplicaId, NodeId)]) -> Vec<Self> {
        initial_members.iter().copied().map(ReplicaRow::member).collect()
    }

    /// The replica's id and node.
    #[must_use]
    pub fn address(&self) -> (ReplicaId, NodeId) {
        (self.replica, self.node)
    }

    /// Whether it is a current member, which includes leaving replicas but not joining ones.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.state != ReplicaState::Joining
    }
}

/// Raft timings.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// Interval between a leader's heartbeats.
    pub heartbeat: Duration,
    /// Minimum election timeout.
    pub election_min: Duration,
    /// Maximum election timeout; also the leader lease.
    pub election_max: Duration,
    /// A node whose clock is further off than this neither leads nor coordinates.
    pub clock_offset_max: Duration,
    /// Whether the wall clock at boot is believed however long the node was stopped.
    pub trusts_clock_at_boot: bool,
    /// A group that is idle for this long hibernates; 0 = never.
    pub hibernate_after: Duration,
    /// How long a busy group may delay appends to a follower outside its quorum; 0 = no delay.
    pub lazy_follower_delay_max: Duration,
    /// How long an entry may wait for a cross-shard batch on a CPU-bound node; 0 = no wait.
    pub cross_shard_batch_delay_max: Duration,
    /// Minimum time that AP shards keep tombstones and expired entries.
    pub gc_grace: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Timing {
            heartbeat: Duration::from_millis(250),
            election_min: Duration::from_millis(1_000),
            election_max: Duration::from_millis(1_500),
            clock_offset_max: Duration::from_millis(kvorum_api::limits::CLOCK_OFFSET_MS_MAX),
            trusts_clock_at_boot: false,
            hibernate_after: Duration::from_secs(10),
            lazy_follower_delay_max: Duration::from_millis(40),
            cross_shard_batch_delay_max: Duration::from_millis(25),
            gc_grace: Duration::from_secs(600),
        }
    }
}

/// Size limits of a node's queues and logs.
#[derive(Clone, Copy, Debug)]
pub struct SizeLimits {
    /// Bytes of journal beyond which the engine is flushed and logs are purged.
    pub journal_bytes_max: u64,
    /// Bytes of log kept for a lagging follower; beyond that it gets a snapshot.
    pub follower_log_bytes_max: u64,
    /// Log size up to which a joining replica is sent the whole log; beyond that it gets a snapshot.
    pub joining_log_bytes_max: u64,
    /// Bytes of one proposal; a larger command is proposed alone.
    pub proposal_bytes_max: usize,
    /// Commands of one proposal.
    pub proposal_commands_max: usize,
    /// Proposals in flight per group. Each costs every replica messages, a log record and an apply, so few large ones
    /// are cheaper. Two are enough to keep the pipeline busy. A distant majority gets four times as many.
    pub proposals_in_flight_max: usize,
    /// Bytes of commands queued per group.
    pub queue_bytes_max: usize,
    /// Bytes of one snapshot chunk.
    pub snapshot_chunk_bytes: usize,
    /// Rows that an AP quorum scan confirms per round trip.
    pub scan_page_rows: usize,
    /// Bytes of changelog retained.
    pub change_bytes_max: u64,
    /// How long changelog records are retained.
    pub change_age_max: Duration,
    /// Bytes of recent changes that all shards together keep in memory for subscribers.
    pub change_ring_bytes_max: usize,
    /// Snapshot bytes that a node sends per second, over all shards; 0 = unlimited.
    pub move_bytes_per_second: u64,
    /// How long destroyed replicas may wait to share one engine flush. Each flush creates a file, and every few files
    /// trigger a compaction.
    pub erased_wait_max: Duration,
    /// How long a node must be unreachable before unsafe recovery may declare it lost.
    pub recover_after: Duration,
    /// How long a keyspace that is dropped through this node can be undropped.
    pub drop_retention: Duration,
    /// Balancer settings, used while this node leads the metadata group.
    pub balance: BalanceConfig,
    /// Request sampling and automatic splits.
    pub split: SplitConfig,
    /// The verification of table files.
    pub scrub: ScrubConfig,
}

impl Default for SizeLimits {
    fn default() -> Self {
        SizeLimits {
            journal_bytes_max: 512 << 20,
            follower_log_bytes_max: 64 << 20,
            joining_log_bytes_max: 256 << 10,
            proposal_bytes_max: 1 << 20,
            proposal_commands_max: 1_024,
            proposals_in_flight_max: 2,
            queue_bytes_max: 64 << 20,
            snapshot_chunk_bytes: 128 << 10,
            scan_page_rows: 512,
            change_bytes_max: 1 << 30,
            change_age_max: Duration::from_secs(24 * 3_600),
            change_ring_bytes_max: 64 << 20,
            move_bytes_per_second: 64 << 20,
            erased_wait_max: Duration::ZERO,
            recover_after: Duration::from_secs(60),
            drop_retention: Duration::from_secs(24 * 3_600),
            balance: BalanceConfig::default(),
            split: SplitConfig::default(),
            scrub: ScrubConfig::default(),
        }
    }
}

/// Scrub settings.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScrubConfig {
    /// The pause between two passes; 0 = only on request.
    pub interval: Duration,
    /// 0 = unlimited.
    pub bytes_per_second: u64,
}

/// Balancer settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BalanceConfig {
    /// Whether it acts on its own. Nodes being drained or removed are always emptied.
    pub is_enabled: bool,
    /// A node that is down for longer has its replicas replaced.
    pub replace_after: Duration,
    /// Concurrent incoming replicas per node.
    pub moves_max: usize,
}

impl Default for BalanceConfig {
    fn default() -> Self {
        BalanceConfig { is_enabled: false, replace_after: Duration::from_secs(600), moves_max: 2 }
    }
}
