//! # Replicator: agreement on one shard
//!
//! A seam with two sides: `cp` agrees first, `ap` acts first. The router asks for a level or an acknowledgement,
//! never for a mechanism.

use crate::feed::Subscription;
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use kvorum_api::{
    NodeId, ReadError, ReadLevel, Receipt, ReplicaId, SessionToken, ShardId, Stamp, WriteAck, WriteError,
};
use kvorum_storage::{
    Entry, Outcome, WriteCommand,
    shard::{Row, ScanRange, ShardState},
};
use std::time::Duration;

/// What travels with every request besides its content.
#[derive(Clone, Debug, Default)]
pub struct RequestContext {
    /// How long the caller waits from now on.
    pub timeout: Duration,
    /// The caller's stamp, already checked against `max_clock_offset` at the door (rule T1).
    pub stamp: Stamp,
    /// W3C trace context, empty = none.
    pub trace: String,
    /// What the session has seen, already decoded and checked against the keyspace at the door. Only session reads look
    /// at it; `None` = it has seen nothing.
    pub session: Option<SessionToken>,
    /// The epoch of the shard that the asker believes in; `None` = it believes nothing (rule C3).
    pub epoch: Option<u64>,
    /// AP writes: on how many replicas before the answer, already resolved at the door. CP knows only a majority.
    pub ack: WriteAck,
}

/// A write that was decided.
#[derive(Clone, Debug)]
pub struct WriteResult {
    /// What came of it (a failed condition is an outcome, not an error).
    pub outcome: Outcome,
    /// What is guaranteed.
    pub receipt: Receipt,
}

/// A read that was answered.
#[derive(Clone, Debug)]
pub struct ReadResult {
    /// The entry, if there is one.
    pub entry: Option<Entry>,
    /// What is guaranteed.
    pub receipt: Receipt,
}

/// Reads that were answered together, in the order of their keys.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "the large one is the usual one")]
pub enum MultiGetResult {
    /// The same is guaranteed for all of them.
    SharedReceipt {
        /// The entry of each key, if there is one.
        entries: Vec<Option<Entry>>,
        /// The receipt of each, but for the version: that is its entry's.
        receipt: Receipt,
    },
    /// Each has an answer of its own.
    PerKey(Vec<Result<ReadResult, ReadError>>),
}

impl MultiGetResult {
    /// One answer for each key.
    #[must_use]
    pub fn into_per_key(self) -> Vec<Result<ReadResult, ReadError>> {
        match self {
            MultiGetResult::PerKey(each) => each,
            MultiGetResult::SharedReceipt { entries, receipt } => {
                let found = |entry: Option<Entry>| {
                    let version = entry.as_ref().map(|entry| entry.version);
                    Ok(ReadResult { entry, receipt: Receipt { version, ..receipt.clone() } })
                };
                entries.into_iter().map(found).collect()
            }
        }
    }
}

/// Rows of one shard at one position, in bounded portions.
pub trait Rows: Send {
    /// What is guaranteed for all of them.
    fn receipt(&self) -> &Receipt;

    /// The next rows: at least one unless at the end, then until `bytes_max` or `rows_max`. Empty = end.
    fn next(&mut self, bytes_max: usize, rows_max: usize) -> BoxFuture<'_, Result<Vec<Row>, ReadError>>;
}

/// The part a replica plays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Decides.
    Leader,
    /// Follows and votes.
    Follower,
    /// Stands for election.
    Candidate,
    /// Follows without a vote.
    Learner,
    /// Holds the data and takes no part until somebody needs it.
    Closed,
    /// Takes writes and answers reads like every other one of its shard (AP).
    Replica,
    /// Does not take part any more.
    Stopped,
}

/// How a replica is doing.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
    /// The shard.
    pub shard: ShardId,
    /// This copy of it.
    pub replica: ReplicaId,
    /// Its part.
    pub role: Role,
    /// Raft term.
    pub term: u64,
    /// Who leads, as far as this replica knows.
    pub leader: Option<NodeId>,
    /// Why nobody can lead now, if that does not lie with this node.
    pub blocked_reason: Option<String>,
    /// How it differs from another replica that has applied the same log, or that one from it.
    pub differs: Option<String>,
    /// Last index in the log.
    pub last_log_index: u64,
    /// Last index known committed.
    pub committed_index: u64,
    /// Last index flushed by the engine.
    pub flushed_index: u64,
    /// Last index forgotten.
    pub purged_index: u64,
    /// How stale a `local` read may be; `None` = unknown (rule R2).
    pub staleness: Option<Duration>,
    /// The shard's own state.
    pub state: ShardState,
    /// AP: how it stands with the others.
    pub repair: Option<RepairStatus>,
}

/// What a replica of a leaderless shard knows of what the others have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RepairStatus {
    /// Writes that were coordinated here and lost to one that had not seen them: at least so many.
    pub lost_updates: u64,
    /// How it stands with each other replica.
    pub peers: Vec<PeerRepairStatus>,
}

/// How a replica of a leaderless shard stands with another one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerRepairStatus {
    /// The other one.
    pub replica: ReplicaId,
    /// The node that holds it.
    pub node: NodeId,
    /// Whether it was found to cover everything that is here.
    pub is_in_sync: bool,
    /// Keys that are owed to it.
    pub hinted_keys: u64,
    /// Whether everything is to be compared with it, or is being compared.
    pub needs_full_repair: bool,
    /// Bytes of rows compared in the walk under way; `None` = none is.
    pub compared_bytes: Option<u64>,
    /// Bytes of messages that were to bring it up to date, in this life of the node.
    pub sent_bytes: u64,
    /// Why they could not meet the last time they tried.
    pub failure: Option<String>,
}

/// Agreement on one shard.
pub trait Replicator: Send + Sync {
    /// Decides writes. They are handed over in their order, behind one reply handle; the answers come when all are
    /// known, in the same order. Each is decided on its own: some may succeed and others fail.
    fn write_many(
        &self,
        commands: Vec<WriteCommand>,
        context: RequestContext,
    ) -> BoxFuture<'_, Vec<Result<WriteResult, WriteError>>>;

    /// Decides one write.
    fn write(&self, command: WriteCommand, context: RequestContext) -> BoxFuture<'_, Result<WriteResult, WriteError>> {
        let results = self.write_many(vec![command], context);
        Box::pin(async move { results.await.pop().expect("there is one answer per command") })
    }

    /// Reads one key at a level.
    fn get(
        &self,
        key: Bytes,
        level: ReadLevel,
        context: RequestContext,
    ) -> BoxFuture<'_, Result<ReadResult, ReadError>>;

    /// Reads several keys at a level, each as if by itself. The answers come when all are known, in the same order.
    fn get_many(&self, keys: Vec<Bytes>, level: ReadLevel, context: RequestContext) -> BoxFuture<'_, MultiGetResult> {
        let each = join_all(keys.into_iter().map(move |key| self.get(key, level, context.clone())));
        Box::pin(async { MultiGetResult::PerKey(each.await) })
    }

    /// Reads a range at a level.
    fn scan(
        &self,
        range: ScanRange,
        level: ReadLevel,
        context: RequestContext,
    ) -> BoxFuture<'_, Result<Box<dyn Rows>, ReadError>>;

    /// Waits until the local rows satisfy `level`, on any replica: a CP follower asks the leader for a read index, an
    /// AP replica asks the others for their version vectors. Afterwards a scan at `Local` or `One`, or a subscription
    /// read up to its head, is as fresh as that level. An AP replica that needs repair fails within half a second.
    fn read_barrier(&self, _level: ReadLevel, _context: RequestContext) -> BoxFuture<'_, Result<Receipt, ReadError>> {
        Box::pin(async { Err(no_feed(self.status().shard)) })
    }

    /// Subscribes to this replica's changes, from its newest one on.
    fn subscribe(&self) -> BoxFuture<'_, Result<Subscription, ReadError>> {
        Box::pin(async { Err(no_feed(self.status().shard)) })
    }

    /// Checks that changes made elsewhere still reach this replica, as far as it can tell without sending anything.
    ///
    /// # Errors
    /// `Stopped` if it has ended; `NoQuorum` if it seems cut off, which an election also causes for a moment.
    fn check_feed(&self) -> Result<(), ReadError> {
        Ok(())
    }

    /// How this replica is doing.
    fn status(&self) -> ReplicaStatus;
}

/// Only a node's registered replicas have a feed: a bare Raft group does not outlive its hibernation.
fn no_feed(shard: ShardId) -> ReadError {
    ReadError::Stopped { shard, why: "this replica offers no change feed".to_owned() }
}
