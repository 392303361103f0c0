//! The cluster map: nodes, keyspaces and shards at one revision, as a plain value.
//!
//! **Invariant.** The serving shards of a keyspace cover every placement key exactly once. A node holds at most one
//! replica of a shard.

pub mod consumer;
pub mod conversion;
mod departed;
pub mod drop_state;
pub mod layout;
pub mod leaders;
pub mod operator;
pub mod recovery;
pub mod redis;
pub mod split;
pub mod zones;

use super::{METADATA_SHARD, shares::SharedLimit};
use crate::shared::demand::Limit;
use bytes::Bytes;
use consumer::ConsumerRow;
use kvorum_api::{
    Feature, KeyspaceId, Limits, MergeRule, Mode, NodeId, OperatorId, PlacementRange, ReadLevel, ReplicaId, ShardId,
    Sharding, WriteAck, consumer::ConsumerId, feature::FEATURE_VERSION_MIN, limits,
};
use kvorum_storage::{
    command::{ChangeImages, Settings},
    cp_shard::FEATURE_VERSION,
};
use operator::OperatorRow;
use recovery::{RecoveryId, RecoveryRow};
use redis::RedisDatabases;
use split::SplitRow;
use std::collections::{BTreeMap, BTreeSet};

pub use crate::shared::config::{ReplicaRow, ReplicaState};

/// The cluster's metadata at one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterMap {
    /// Grows with every change: the metadata changelog's sequence number after the last change included.
    pub revision: u64,
    /// Every node that joined and has not been removed.
    pub nodes: BTreeMap<NodeId, NodeRow>,
    /// Every keyspace, also the dropped ones that are not purged yet.
    pub keyspaces: BTreeMap<KeyspaceId, KeyspaceRow>,
    /// Every shard of every keyspace, also the pending children and retired parents of splits.
    pub shards: BTreeMap<ShardId, ShardRow>,
    /// Every split that has happened in these keyspaces, by its parent.
    pub splits: BTreeMap<ShardId, SplitRow>,
    /// Every consumer, also those of dropped keyspaces that are not purged yet.
    pub consumers: BTreeMap<ConsumerId, ConsumerRow>,
    /// The replicas of the metadata group.
    pub metadata: Vec<ReplicaRow>,
    /// Open operators and the most recently finished ones.
    pub operators: BTreeMap<OperatorId, OperatorRow>,
    /// Past unsafe recoveries.
    pub recoveries: BTreeMap<RecoveryId, RecoveryRow>,
    /// Users, roles, tokens and quotas, as rows that only the server interprets.
    pub access: BTreeMap<u128, Bytes>,
    /// Empty before feature version 7.
    pub redis_databases: RedisDatabases,
    /// The feature version that all shards should apply. Every node supports it.
    pub feature_version: ClusterVersion,
    /// The next ids, and how many changes were made.
    pub counters: Counters,
}

/// The next unused ids and the number of changes. Every change writes this row, which serializes changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counters {
    /// Changes made so far; 0 before bootstrap.
    pub serial: u64,
    /// The next node's id.
    pub next_node: NodeId,
    /// The next keyspace's number.
    pub next_keyspace: KeyspaceId,
    /// The next shard's id.
    pub next_shard: ShardId,
    /// The next replica's id.
    pub next_replica: ReplicaId,
    /// The next operator's id.
    pub next_operator: OperatorId,
}

/// A feature version of the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterVersion(pub u32);

impl Default for ClusterVersion {
    fn default() -> Self {
        ClusterVersion(1)
    }
}

impl Default for Counters {
    fn default() -> Self {
        Counters {
            serial: 0,
            next_node: NodeId(1),
            next_keyspace: KeyspaceId(1),
            next_shard: ShardId(1),
            next_replica: ReplicaId(1),
            next_operator: OperatorId(1),
        }
    }
}

/// One row of group 0.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "a row is stored in the map at once")]
pub enum Row {
    /// A node.
    Node(NodeRow),
    /// A keyspace.
    Keyspace(KeyspaceRow),
    /// A shard.
    Shard(ShardRow),
    /// The replicas of the metadata group.
    Metadata(Vec<ReplicaRow>),
    /// The counters.
    Counters(Counters),
    /// An operator.
    Operator(OperatorRow),
    /// The cluster's feature version.
    ClusterVersion(ClusterVersion),
    /// A recovery.
    Recovery(RecoveryRow),
    /// An access control row.
    Access(u128, Bytes),
    /// A split.
    Split(SplitRow),
    /// A consumer.
    Consumer(ConsumerRow),
    /// The Redis database numbers.
    RedisDatabases(RedisDatabases),
}

/// The key of one row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RowKey {
    /// A node.
    Node(NodeId),
    /// A keyspace.
    Keyspace(KeyspaceId),
    /// A shard.
    Shard(ShardId),
    /// The replicas of the metadata group.
    Metadata,
    /// The counters.
    Counters,
    /// An operator.
    Operator(OperatorId),
    /// The cluster's feature version.
    ClusterVersion,
    /// A recovery.
    Recovery(RecoveryId),
    /// An access control row.
    Access(u128),
    /// The split of this shard.
    Split(ShardId),
    /// A consumer.
    Consumer(ConsumerId),
    /// The Redis database numbers.
    RedisDatabases,
}

/// A change to one row.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "the large one is the usual one")]
pub enum RowEdit {
    /// Inserts or replaces the row.
    Put(Row),
    /// Deletes the row.
    Remove(RowKey),
}

impl Row {
    #[must_use]
    pub fn key(&self) -> RowKey {
        match self {
            Row::Node(row) => RowKey::Node(row.node),
            Row::Keyspace(row) => RowKey::Keyspace(row.id),
            Row::Shard(row) => RowKey::Shard(row.shard),
            Row::Metadata(_) => RowKey::Metadata,
            Row::Counters(_) => RowKey::Counters,
            Row::Operator(row) => RowKey::Operator(row.id),
            Row::ClusterVersion(_) => RowKey::ClusterVersion,
            Row::Recovery(row) => RowKey::Recovery(row.id),
            Row::Access(id, _) => RowKey::Access(*id),
            Row::Split(row) => RowKey::Split(row.shard),
            Row::Consumer(row) => RowKey::Consumer(row.id),
            Row::RedisDatabases(_) => RowKey::RedisDatabases,
        }
    }
}

/// One node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRow {
    /// Its id, never reused.
    pub node: NodeId,
    /// Client address, `host:port`.
    pub client: String,
    /// Peer address, `host:port`.
    pub peer: String,
    /// Its availability zone; replicas are spread over zones.
    pub zone: String,
    /// Id generated by the data directory when it joined; 0 for an initial member.
    pub directory: u128,
    /// Active, draining or being removed.
    pub state: NodeState,
    /// The highest feature version that its build supports.
    pub feature_version: ClusterVersion,
    /// Its build version, for display.
    pub build: String,
}

/// The lifecycle state of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NodeState {
    /// It may hold replicas.
    #[default]
    Active,
    /// Its replicas are moved away, and it gets no new ones.
    Draining,
    /// Like `Draining`; once empty, the node is removed and never admitted again.
    Forgetting,
}

impl NodeRow {
    /// The row of a new, active node running this build.
    #[must_use]
    pub fn of_this_build(node: NodeId, client: String, peer: String, zone: String, directory: u128) -> Self {
        let build = env!("CARGO_PKG_VERSION").to_owned();
        NodeRow {
            node,
            client,
            peer,
            zone,
            directory,
            state: NodeState::Active,
            feature_version: ClusterVersion(FEATURE_VERSION),
            build,
        }
    }
}

/// The desired settings of a keyspace. Each shard replicates the settings it has actually applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyspaceRow {
    /// Its number, never reused.
    pub id: KeyspaceId,
    /// Its name.
    pub name: String,
    /// CP or AP.
    pub mode: Mode,
    /// How keys are placed.
    pub sharding: Sharding,
    /// Replicas of each shard.
    pub replicas: u32,
    /// Default read level.
    pub read_level: ReadLevel,
    /// Default write acknowledgement; always a majority in CP.
    pub write_ack: WriteAck,
    /// How concurrent writes are merged (AP). Immutable.
    pub merge: MergeRule,
    /// How long an acknowledged write may be in memory only, in milliseconds (AP); 0 means fsync first. Immutable.
    pub interval_ms: u32,
    /// Size limits of requests.
    pub limits: Limits,
    /// Which values a change record carries.
    pub images: ChangeImages,
    /// Whether linearizable reads may be answered by the leader's lease.
    pub has_leases: bool,
    /// Changelog (AP), columnar mirror, row cache and drop state.
    pub options: super::KeyspaceOptions,
    /// Unix milliseconds.
    pub created_ms: u64,
}

/// No node: ids begin at 1.
pub const NO_NODE: NodeId = NodeId(0);

/// Where a shard is in its life cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardStage {
    /// Its first initial member may initialize the group.
    Creating,
    /// The group is bootstrapped and is never initialized again. AP shards have no group and start in this stage.
    Ready,
    /// The child of a split that is planned. Its parent still serves the range.
    Pending,
    /// The child of a sealed parent. It serves, and is `Ready` once a majority of its replicas has its state durably.
    Starting,
    /// It has been split. It has no rows, and only answers for its transactions and its changelog.
    Retired,
}

/// One shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardRow {
    /// Its id, never reused; its group has the same number.
    pub shard: ShardId,
    /// Its keyspace.
    pub keyspace: KeyspaceId,
    /// Its range.
    pub range: PlacementRange,
    /// Grows with every change of the range; in AP with every change of the replicas, too.
    pub epoch: u64,
    /// Grows when a lost majority is recovered by a new group, and from a parent to its children.
    pub incarnation: u32,
    /// The initial replicas; immutable. The first one initializes the group.
    pub initial_members: Vec<(ReplicaId, NodeId)>,
    /// Its replicas now.
    pub replicas: Vec<ReplicaRow>,
    /// AP replicas that were replaced in their absence, and may have writes that no member has.
    pub departed: Vec<(ReplicaId, NodeId)>,
    /// The node that should lead, as the balancer or an administrator chose; [`NO_NODE`] in AP.
    pub preferred_leader: NodeId,
    /// Whether an administrator chose the preferred leader, so that balancing leaves it.
    pub is_leader_pinned: bool,
    /// Where it is in its life cycle.
    pub stage: ShardStage,
    /// The shard that it was split from.
    pub parent: Option<ShardId>,
    /// Its lower and its upper half, from when a split is planned.
    pub children: Option<[ShardId; 2]>,
}

impl ClusterMap {
    /// Whether the cluster is finalized to a feature version that has `feature`.
    #[inline]
    #[must_use]
    pub fn has(&self, feature: Feature) -> bool {
        feature.is_in(self.feature_version.0)
    }

    /// Whether the cluster has yet to raise itself to [`FEATURE_VERSION_MIN`]. Until it has, a node of an older release
    /// may still run, so the cluster serves no data and logs only what it needs to replace nodes.
    #[must_use]
    pub fn is_below_minimum_version(&self) -> bool {
        self.is_bootstrapped() && self.feature_version.0 < FEATURE_VERSION_MIN
    }

    /// Whether the metadata was bootstrapped. Until then the map only reflects the configuration.
    #[must_use]
    pub fn is_bootstrapped(&self) -> bool {
        self.counters.serial > 0
    }

    /// The nodes that hold a shard or metadata replica. Excludes a node that joined but never announced itself: it may
    /// need the others to finish joining, so they must not wait for it.
    #[must_use]
    pub fn holders(&self) -> BTreeSet<NodeId> {
        let replicas = self.shards.values().flat_map(|row| &row.replicas);
        let has_started = |node| self.nodes.get(node).is_none_or(|row| row.directory == 0 || !row.build.is_empty());
        // A node becomes a voter of the metadata only after it has caught up.
        let holders = replicas.filter(|replica| has_started(&replica.node)).chain(&self.metadata);
        holders.filter(|replica| replica.is_member()).map(|replica| replica.node).collect()
    }

    /// The replicas of a shard, including the metadata shard; empty for an unknown shard.
    #[must_use]
    pub fn replicas_of(&self, shard: ShardId) -> &[ReplicaRow] {
        if shard == METADATA_SHARD {
            return &self.metadata;
        }
        self.shards.get(&shard).map_or(&[], |row| &row.replicas)
    }

    /// Whether this map allocated the replica's id and now lists neither it nor a successor of it.
    #[must_use]
    pub fn has_dropped(&self, shard: ShardId, replica: ReplicaId) -> bool {
        let is_named = self.replicas_of(shard).iter().any(|row| row.replica == replica);
        let has_departed = |row: &ShardRow| row.departed.iter().any(|(departed, _)| *departed == replica);
        self.is_bootstrapped()
            && replica < self.counters.next_replica
            && !is_named
            && !self.shards.get(&shard).is_some_and(has_departed)
            && !self.has_successor(shard, replica)
    }

    /// A shard's mode; CP for the metadata shard and for unknown shards.
    #[must_use]
    pub fn mode_of(&self, shard: ShardId) -> Mode {
        let keyspace = self.shards.get(&shard).and_then(|row| self.keyspaces.get(&row.keyspace));
        keyspace.map_or(Mode::Cp, |row| row.mode)
    }

    /// The unfinished operator of a shard.
    #[must_use]
    pub fn operator_of(&self, shard: ShardId) -> Option<&OperatorRow> {
        self.operators.values().find(|row| row.shard == shard && row.is_open())
    }

    /// Whether the node was once a member and has been removed. Relies on ids only growing.
    #[must_use]
    pub fn was_removed(&self, node: NodeId) -> bool {
        node < self.counters.next_node && !self.nodes.contains_key(&node)
    }

    /// Applies one edit. The caller updates the revision.
    pub fn apply(&mut self, edit: RowEdit) {
        match edit {
            RowEdit::Put(Row::Node(row)) => drop(self.nodes.insert(row.node, row)),
            RowEdit::Put(Row::Keyspace(row)) => drop(self.keyspaces.insert(row.id, row)),
            RowEdit::Put(Row::Shard(row)) => drop(self.shards.insert(row.shard, row)),
            RowEdit::Put(Row::Metadata(replicas)) => self.metadata = replicas,
            RowEdit::Put(Row::Counters(counters)) => self.counters = counters,
            RowEdit::Put(Row::Operator(row)) => drop(self.operators.insert(row.id, row)),
            RowEdit::Put(Row::ClusterVersion(feature_version)) => self.feature_version = feature_version,
            RowEdit::Put(Row::Recovery(row)) => drop(self.recoveries.insert(row.id, row)),
            RowEdit::Put(Row::Access(id, value)) => drop(self.access.insert(id, value)),
            RowEdit::Put(Row::Split(row)) => drop(self.splits.insert(row.shard, row)),
            RowEdit::Put(Row::Consumer(row)) => drop(self.consumers.insert(row.id, row)),
            RowEdit::Put(Row::RedisDatabases(databases)) => self.redis_databases = databases,
            RowEdit::Remove(RowKey::RedisDatabases) => self.redis_databases.clear(),
            RowEdit::Remove(RowKey::Consumer(id)) => drop(self.consumers.remove(&id)),
            RowEdit::Remove(RowKey::Split(shard)) => drop(self.splits.remove(&shard)),
            RowEdit::Remove(RowKey::Access(id)) => drop(self.access.remove(&id)),
            RowEdit::Remove(RowKey::Node(node)) => drop(self.nodes.remove(&node)),
            RowEdit::Remove(RowKey::Keyspace(keyspace)) => drop(self.keyspaces.remove(&keyspace)),
            RowEdit::Remove(RowKey::Shard(shard)) => drop(self.shards.remove(&shard)),
            RowEdit::Remove(RowKey::Metadata) => self.metadata.clear(),
            RowEdit::Remove(RowKey::Counters) => self.counters = Counters::default(),
            RowEdit::Remove(RowKey::Operator(operator)) => drop(self.operators.remove(&operator)),
            RowEdit::Remove(RowKey::ClusterVersion) => self.feature_version = ClusterVersion::default(),
            RowEdit::Remove(RowKey::Recovery(id)) => drop(self.recoveries.remove(&id)),
        }
    }

    /// All rows, grouped by kind. Applying them to an empty map reproduces this one.
    pub fn rows(&self) -> impl Iterator<Item = Row> + '_ {
        let nodes = self.nodes.values().cloned().map(Row::Node);
        let keyspaces = self.keyspaces.values().cloned().map(Row::Keyspace);
        let shards = self.shards.values().cloned().map(Row::Shard);
        let metadata = std::iter::once_with(|| Row::Metadata(self.metadata.clone()));
        let operators = self.operators.values().cloned().map(Row::Operator);
        let recoveries = self.recoveries.values().cloned().map(Row::Recovery);
        let access = self.access.iter().map(|(id, value)| Row::Access(*id, value.clone()));
        let redis = Some(&self.redis_databases).filter(|databases| !databases.is_empty());
        let last = [Row::ClusterVersion(self.feature_version), Row::Counters(self.counters)];
        nodes
            .chain(keyspaces)
            .chain(shards)
            .chain(metadata)
            .chain(operators)
            .chain(recoveries)
            .chain(access)
            .chain(self.splits.values().cloned().map(Row::Split))
            .chain(self.consumers.values().cloned().map(Row::Consumer))
            .chain(redis.cloned().map(Row::RedisDatabases))
            .chain(last)
    }

    /// The keyspace of that name, unless it is dropped or the target of a conversion.
    #[must_use]
    pub fn keyspace(&self, name: &str) -> Option<&KeyspaceRow> {
        self.keyspaces.values().find(|row| row.name == name && !row.is_dropped() && !row.is_conversion_target())
    }

    /// The serving shards of a keyspace, in placement order.
    #[must_use]
    pub fn shards_of(&self, keyspace: KeyspaceId) -> Vec<&ShardRow> {
        let mut shards: Vec<&ShardRow> = self.serving_shards().filter(|row| row.keyspace == keyspace).collect();
        shards.sort_by(|left, right| left.range.start.cmp(&right.range.start));
        shards
    }

    /// The ranges of [`ClusterMap::shards_of`].
    pub(in crate::metadata) fn ranges_of(&self, keyspace: KeyspaceId) -> Vec<PlacementRange> {
        self.shards_of(keyspace).into_iter().map(|row| row.range.clone()).collect()
    }

    /// How many shards serve a keyspace.
    #[must_use]
    pub fn shard_count(&self, keyspace: KeyspaceId) -> usize {
        self.serving_shards().filter(|row| row.keyspace == keyspace).count()
    }

    /// The nodes with a replica of a shard that serves the keyspace.
    #[must_use]
    pub fn nodes_of(&self, keyspace: KeyspaceId) -> BTreeSet<NodeId> {
        let shards = self.serving_shards().filter(|row| row.keyspace == keyspace);
        shards.flat_map(|row| &row.replicas).map(|replica| replica.node).collect()
    }

    /// The shard that serves a placement key.
    #[must_use]
    pub fn shard_of(&self, keyspace: KeyspaceId, placement: &Bytes) -> Option<&ShardRow> {
        self.serving_shards().find(|row| row.keyspace == keyspace && row.range.contains(placement))
    }

    /// The replica of a shard on a node, if it has one there.
    #[must_use]
    pub fn replica_on(&self, shard: ShardId, node: NodeId) -> Option<ReplicaId> {
        self.replicas_of(shard).iter().find(|replica| replica.node == node).map(|replica| replica.replica)
    }
}

/// The share of a conversion's target whose source has a bound. It evicts nothing, but is there before the rows are: a
/// bound that is added later takes every string that expires soon for a lock.
const UNREACHABLE_SHARE_BYTES: u64 = 1 << 50;

/// The desired settings of a shard.
#[must_use]
pub fn settings_of(map: &ClusterMap, keyspace: &KeyspaceRow, shard: &ShardRow) -> Settings {
    let share = |limit| SharedLimit::of(map, keyspace, limit).share_of(shard);
    let bound_share = match keyspace.options.convert.converts.and_then(|source| map.keyspaces.get(&source)) {
        Some(source) if source.options.bound.bytes_max > 0 => UNREACHABLE_SHARE_BYTES,
        Some(_) | None => share(Limit::Bound),
    };
    Settings {
        feature_version: map.feature_version.0,
        images: keyspace.images,
        request_window_ms: limits::REQUEST_ID_AGE_MS_MAX,
        request_outcomes_max: limits::REQUEST_OUTCOMES_MAX,
        range: shard.range.clone(),
        epoch: shard.epoch,
        has_leases: keyspace.has_leases,
        history: keyspace.options.history.shard_settings(share(Limit::History)),
        bounds: keyspace.options.bound.shard_settings(bound_share, map.feature_version),
        fence: keyspace.options.convert.fence,
    }
}
