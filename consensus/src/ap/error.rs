//! Errors of the work between AP replicas. Their texts reach peers as refusals, and operators in status reports.

use crate::net::message::{CallError, MessageKind};
use kvorum_api::{NodeId, ReplicaId, ShardId, Stamp, VersionVector};
use kvorum_storage::StorageError;
use std::sync::Arc;
use thiserror::Error;
use tokio::sync::AcquireError;

/// Why an RPC, a repair round, a GC round or a membership step failed.
#[derive(Debug, Error)]
pub(crate) enum ApError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    RoundsClosed(#[from] AcquireError),
    #[error("shard {0}: {1}")]
    Retention(ShardId, StorageError),

    // Inbound RPCs.
    #[error("{0}")]
    Stopped(String),
    #[error("the node is stopping")]
    ShuttingDown,
    #[error("{0:?} is not for a replica of an ap shard")]
    WrongKind(MessageKind),
    #[error("replica {0} was replaced, and may only hand over its writes")]
    Departed(ReplicaId),
    #[error("a written key is outside this shard's range")]
    KeyOutOfRange,
    #[error("write rejected: its stamp is not above the GC fence {0}")]
    BelowGcFence(Stamp),
    #[error("write rejected: it was delayed in transit and comes from a retired boot")]
    RetiredActor,
    #[error("replica {0} is still bootstrapping")]
    Bootstrapping(ReplicaId),
    #[error("replica {replica} is in epoch {known}, but the request is for epoch {requested}")]
    EpochMismatch { replica: ReplicaId, known: u64, requested: u64 },
    #[error("replica {replica} restarted uncleanly and may lack what its boot {boot} had: run a full repair")]
    HandoverForOtherBoot { replica: ReplicaId, boot: u64 },

    // Tombstone garbage collection.
    #[error("replica {0} is joining or leaving")]
    Reconfiguring(ReplicaId),
    #[error("no response from node {0}: {1}")]
    NoResponse(NodeId, CallError),
    #[error("replica {0} on node {1} has not caught up yet")]
    PeerBehindFence(ReplicaId, NodeId),
    #[error("this replica has not caught up yet")]
    BehindFence,
    #[error("no majority of the nodes confirms this node's clock")]
    ClockUnconfirmed,
    #[error("the GC fence is {ahead_ms} ms ahead of this node's clock")]
    FenceAhead { ahead_ms: u64 },
    #[error("node {0} started after the GC fence, so writes of its earlier boots may be in transit")]
    StartedAfterFence(NodeId),
    #[error("the replica set changed")]
    ReplicasChanged,
    #[error("replica {0} has more than its vector covers, {1}: it has too many gaps")]
    InexactVector(ReplicaId, Arc<VersionVector>),

    // Membership changes.
    #[error("{0}")]
    Metadata(Box<dyn std::error::Error + Send + Sync>),
    #[error("replica {0} is already streaming to this replica: retry later")]
    OtherSource(ReplicaId),
    #[error("replica {0} on node {1} is still streaming its data")]
    StillStreaming(ReplicaId, NodeId),
    #[error("replica {0} is being repaired after an unclean restart")]
    BeingRepaired(ReplicaId),
    #[error("leaving replica {0} has not handed over all its data: {1}")]
    NotHandedOver(ReplicaId, String),
    #[error("a majority has not finished streaming to the new replica: {}", .0.join("; "))]
    NoReadyMajority(Vec<String>),
    #[error(
        "node {0} may have local_quorum writes that the new replica lacks: if it is down, start it, or give them up \
         with `kvctl node forget {0}`"
    )]
    ZoneNotReady(NodeId),
    #[error("too few of the remaining replicas have all acknowledged writes yet")]
    SurvivorsDiffer,
    #[error("catching up: the replica has {has} and needs {needs}")]
    CatchingUp { has: Arc<VersionVector>, needs: VersionVector },
    #[error("node {0} must catch up first: {1}")]
    PeerUnchecked(NodeId, Box<ApError>),
    #[error("replica {0} on node {1} is still catching up")]
    PeerCatchingUp(ReplicaId, NodeId),
}
