//! Cluster metadata: the map of nodes, keyspaces and shards, and the service that changes and distributes it.
//!
//! The map is stored as rows in group 0, an ordinary CP shard of keyspace 0, which clients cannot address. Its leader
//! turns a command into row edits with the pure function `plan`, and commits them as one batch, conditional on no other
//! change since planning. Every node syncs its copy from that group's changelog.
//!
//! **Invariant.** The revision only grows, and two nodes at the same revision have the same map. A node acts on the
//! newest map it has; no acknowledged write depends on that being the latest.

mod bound;
pub mod codec;
pub mod model;
mod options;
pub mod plan;
pub mod scheduler;
pub mod service;
pub(crate) mod shares;
mod wire;

pub use crate::shared::config::METADATA_SHARD;
pub use bound::{BoundOptions, check_bound};
pub use kvorum_api::{LeaderMode, SplitMode};
pub use model::consumer::{ConsumerChange, ConsumerRequest, ConsumerRow, RunCause, SinkRef};
pub use model::conversion::{Conversion, ConversionEnd, ConversionStep, ConvertCommand, ConvertState, Predecessor};
pub use model::drop_state::{DropCommand, DropId, DropState, UndoableDrop};
pub use model::layout::{LayoutOptions, LayoutSpec, MisplacedReplica, Region, SPLIT_BYTES_DEFAULT, SplitNotice};
pub use model::leaders::LeaderCommand;
pub use model::operator::{OperatorResult, OperatorRow, OperatorState, Origin, Task};
pub use model::recovery::{RecoveredShard, RecoveryId, RecoveryRow, TornTransaction, TornTransactions};
pub use model::redis::{DEFAULT_REDIS_KEYSPACE, RedisDatabases};
pub use model::split::{LostSplit, SplitCommand, SplitRequest, SplitRow};
pub use model::zones::ZoneOptions;
pub use model::{
    ClusterMap, ClusterVersion, Counters, KeyspaceRow, NO_NODE, NodeRow, NodeState, ReplicaRow, ReplicaState, Row,
    RowEdit, RowKey, ShardRow, ShardStage,
};
pub use options::{HistoryOptions, KeyspaceOptions, OptionsSpec, check_history, check_indexable};
pub use plan::access::AccessChange;
pub use plan::conversion::{ConversionPreview, preview_conversion};
pub use plan::keyspace_spec::check_name;
pub(crate) use plan::node::unknown_node;
pub use plan::node::{build_too_old, common_feature_version, upgrade_blockers};
pub use plan::recovery::Recovery;
pub use plan::split::check_split;
pub use scheduler::dry_run::{DryRun, PlannedMove};
pub(crate) use service::report_operator_result;
pub use service::{MetadataError, MetadataService};

use kvorum_api::{EvictionPolicy, GroupId, KeyspaceId, NodeId, OperatorId, ReplicaId, ShardId};
use std::collections::BTreeMap;

/// The keyspace of the metadata.
pub const METADATA_KEYSPACE: KeyspaceId = KeyspaceId(0);

/// The group of the metadata.
pub const METADATA_GROUP: GroupId = GroupId(0);

/// A requested change of the map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetadataCommand {
    /// Creates a keyspace.
    CreateKeyspace {
        /// Its name.
        name: String,
        /// Its settings.
        spec: KeyspaceSpec,
    },
    /// Changes a keyspace's settings. Mode, shards and replicas by zone change only by a conversion.
    AlterKeyspace {
        /// Its name.
        name: String,
        /// The settings to change.
        spec: KeyspaceSpec,
    },
    /// Makes all these changes, in order, or none. No batch contains another.
    Batch(Vec<MetadataCommand>),
    /// Changes how much history a CP keyspace keeps. `None` keeps a value.
    ConfigureHistory {
        /// Its name.
        name: String,
        /// See [`HistoryOptions::keep_ms`].
        keep_ms: Option<u64>,
        /// See [`HistoryOptions::bytes_max`].
        bytes_max: Option<u64>,
    },
    /// Changes the bound or the default time to live of a CP keyspace. `None` keeps a value, and 0 removes it.
    ConfigureBound {
        /// Its name.
        name: String,
        /// See [`BoundOptions::bytes_max`].
        bytes_max: Option<u64>,
        /// See [`BoundOptions::default_ttl_ms`].
        default_ttl_ms: Option<u64>,
    },
    /// Changes the eviction policy of a keyspace that has a bound.
    ConfigureEviction {
        /// Its name.
        name: String,
        /// See [`BoundOptions::eviction`].
        policy: EvictionPolicy,
    },
    /// Gives a keyspace the default replica count, unless a count has been chosen by now. Needs feature version 7.
    RaiseReplicas {
        /// The keyspace.
        keyspace: KeyspaceId,
    },
    /// Divides a keyspace's bound among its shards.
    ShareBound {
        /// The keyspace.
        keyspace: KeyspaceId,
        /// The [`BoundOptions::changed_ms`] of the bound that is divided. If that has changed, nothing happens.
        changed_ms: u64,
        /// The bytes of every shard.
        shares: BTreeMap<ShardId, u64>,
    },
    /// Divides a keyspace's history limit among its shards.
    ShareHistory {
        /// The keyspace.
        keyspace: KeyspaceId,
        /// The [`HistoryOptions::changed_ms`] of the limit that is divided. If that has changed, nothing happens.
        changed_ms: u64,
        /// The bytes of every shard.
        shares: BTreeMap<ShardId, u64>,
    },
    /// Adds an index to a CP keyspace.
    CreateIndex {
        /// The keyspace's name.
        keyspace: String,
        /// The indexed field.
        field: String,
        /// The name of its type.
        kind: String,
    },
    /// Removes an index.
    DropIndex {
        /// The keyspace's name.
        keyspace: String,
        /// The indexed field.
        field: String,
    },
    /// Removes a keyspace and its data at once, without regard to transactions.
    DropKeyspace {
        /// Its name.
        name: String,
    },
    /// Takes one step of a drop that can be undone.
    Drop(DropCommand),
    /// Takes one step of a conversion, or makes a keyspace read-only.
    Convert(ConvertCommand),
    /// Allocates an id for a new node. The same directory always gets the same id.
    Join {
        /// Id generated once by the data directory.
        directory: u128,
        /// Client address.
        client: String,
        /// Peer address.
        peer: String,
        /// Zone.
        zone: String,
    },
    /// Updates a node's addresses, zone and build.
    Announce {
        /// The announcing node.
        node: NodeId,
        /// Client address.
        client: String,
        /// Peer address.
        peer: String,
        /// Zone.
        zone: String,
        /// The highest feature version that its build supports.
        feature_version: ClusterVersion,
        /// Its build.
        build: String,
    },
    /// Creates an operator that changes a shard's replicas or leader.
    Operate {
        /// The shard; 0 is the metadata group.
        shard: ShardId,
        /// The change.
        spec: OperatorSpec,
        /// What requested it.
        origin: Origin,
        /// A human-readable reason.
        cause: String,
    },
    /// Takes one step of a split.
    Split(SplitCommand),
    /// Unpins a leader, or spreads or gathers those of a keyspace.
    Leaders(LeaderCommand),
    /// Creates, pauses, resumes, resets or drops a consumer.
    Consumer(ConsumerChange),
    /// Rolls an operator back.
    CancelOperator {
        /// The operator.
        operator: OperatorId,
    },
    /// Reports an operator's result; sent by the replica that ran it.
    OperatorEnded {
        /// The operator.
        operator: OperatorId,
        /// Its result.
        result: OperatorResult,
    },
    /// Reports that a majority of the members has the writes of a departed replica. Needs feature version 7.
    HandedOver {
        /// The shard.
        shard: ShardId,
        /// The departed replica.
        replica: ReplicaId,
        /// The epoch of those members. If the shard has another, nothing happens.
        epoch: u64,
    },
    /// Drains, recommissions or removes a node.
    SetNodeState {
        /// The node.
        node: NodeId,
        /// Its new state.
        state: NodeState,
    },
    /// Raises the cluster's feature version.
    RaiseFeatureVersion {
        /// The new version; `None` = the highest that all nodes support.
        feature_version: Option<ClusterVersion>,
    },
    /// Unsafe recovery: continues shards that lost their majority from their survivors.
    Recover(Box<Recovery>),
    /// Gives these keyspace names the Redis database numbers that the map has never had. Needs feature version 7.
    SeedRedisDatabases(BTreeMap<u32, String>),
    /// Changes users, roles, tokens or quotas.
    ChangeAccess(AccessChange),
    /// Notes up to when keyspaces are backed up, in Unix milliseconds.
    RecordBackup(Vec<(KeyspaceId, u64)>),
    /// As `RecordBackup`, for a backup that goes on. Needs feature version 7.
    RecordContinuousBackup(Vec<(KeyspaceId, u64)>),
    /// Gives a keyspace that has been restored its name.
    FinishRestore(KeyspaceId, String),
    /// Reports that new shards have applied their initial `Configure`, or that a majority of each of these children of
    /// a split has its state durably.
    ShardsReady {
        /// The shards.
        shards: Vec<ShardId>,
    },
}

/// A requested change of a shard's replicas or leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperatorSpec {
    /// Moves a replica to another node.
    Move {
        /// The source node.
        from: NodeId,
        /// The target node.
        to: NodeId,
    },
    /// Adds a replica on this node.
    Add(NodeId),
    /// Removes the replica on this node.
    Remove(NodeId),
    /// Transfers leadership to this node.
    Lead(NodeId),
}

/// The result of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetadataReply {
    /// The map's revision after the command.
    pub revision: u64,
    /// The affected keyspace.
    pub keyspace: Option<KeyspaceId>,
    /// The affected node.
    pub node: Option<NodeId>,
    /// The affected operator.
    pub operator: Option<OperatorId>,
}

/// Requested keyspace settings. `None` means the default on create, and unchanged on alter. Validated by `plan`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceSpec {
    /// CP or AP.
    pub mode: Option<kvorum_api::Mode>,
    /// How keys are placed.
    pub sharding: Option<kvorum_api::Sharding>,
    /// How many shards.
    pub shards: Option<u32>,
    /// Split points of a range keyspace.
    pub split_at: Vec<bytes::Bytes>,
    /// Replicas of each shard.
    pub replicas: Option<u32>,
    /// Default read level.
    pub read_level: Option<kvorum_api::ReadLevel>,
    /// Maximum value size in bytes.
    pub value_bytes_max: Option<u64>,
    /// Which values a change record carries.
    pub images: Option<kvorum_storage::command::ChangeImages>,
    /// Whether linearizable reads may be answered by the leader's lease (CP).
    pub has_leases: Option<bool>,
    /// Default write acknowledgement (AP).
    pub write_ack: Option<kvorum_api::WriteAck>,
    /// How concurrent writes are merged (AP).
    pub merge: Option<kvorum_api::MergeRule>,
    /// How long an acknowledged write may be in memory only, in milliseconds (AP); 0 means fsync first.
    pub interval_ms: Option<u32>,
    /// The options that are encoded apart from the fields above.
    pub options: OptionsSpec,
}

/// The initial cluster, created at the first start. All initial members must have the same configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BootstrapConfig {
    /// The initial nodes. An odd number of them, at most the first five, hold the metadata.
    pub nodes: Vec<NodeRow>,
    /// The initial keyspaces.
    pub keyspaces: Vec<(String, KeyspaceSpec)>,
}
