//! The `Replicator` trait: reads and writes of one shard, implemented by `cp` and `ap`.
//!
//! Callers request a read level or a write acknowledgement, never a mechanism.

mod index;
mod pages;
pub(crate) mod scan;

pub use index::IndexReader;
pub use pages::PageReader;

use crate::changes::feed::Subscription;
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use kvorum_api::{
    NodeId, ReadError, ReadLevel, Receipt, ReplicaId, SessionToken, ShardId, Stamp, WriteAck, WriteError,
};
use kvorum_storage::{
    Entry, Outcome, WriteCommand,
    cp_shard::{Row, ScanRange, ShardState},
    txn::Footprint,
};
use std::{sync::Arc, time::Duration};

/// Per-request options.
#[derive(Clone, Debug, Default)]
pub struct RequestContext {
    /// The remaining time until the caller's deadline.
    pub timeout: Duration,
    /// The client's stamp, which the frontend has checked against `max_clock_offset`.
    pub stamp: Stamp,
    /// W3C trace context, empty = none.
    pub trace: String,
    /// The session token, decoded and checked against the keyspace by the frontend. Only session reads use it; `None`
    /// means a new session.
    pub session: Option<SessionToken>,
    /// The shard epoch that the client knows, if any. An older one is refused.
    pub epoch: Option<u64>,
    /// How many replicas must acknowledge an AP write, as resolved by the frontend. CP always uses a majority.
    pub ack: WriteAck,
    /// Whether an AP read at `quorum` counts and asks only the replicas in its coordinator's zone.
    pub is_local_quorum: bool,
    /// Whether a get does not count as a use of its row for eviction.
    pub is_inspection: bool,
    /// The keys that the caller of a scan or a read barrier will use, so that it waits only for transactions on those;
    /// `None` = all that it reads.
    pub keys: Option<Arc<Footprint>>,
}

/// The result of a write.
#[derive(Clone, Debug)]
pub struct WriteResult {
    /// Its outcome. A failed condition is an outcome, not an error.
    pub outcome: Outcome,
    /// Its guarantees.
    pub receipt: Receipt,
}

/// The result of a read.
#[derive(Clone, Debug)]
pub struct ReadResult {
    /// The entry, if there is one.
    pub entry: Option<Entry>,
    /// Its guarantees.
    pub receipt: Receipt,
}

/// The results of a multi-get, in the order of the keys.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "the large one is the usual one")]
pub enum MultiGetResult {
    /// All keys share one receipt.
    SharedReceipt {
        /// The entry of each key, if there is one.
        entries: Vec<Option<Entry>>,
        /// The shared receipt, except for the version, which is in each entry.
        receipt: Receipt,
    },
    /// Each key has its own result.
    PerKey(Vec<Result<ReadResult, ReadError>>),
}

impl MultiGetResult {
    /// One result per key.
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

/// A stream of one shard's rows, in bounded pages.
pub trait Rows: Send {
    /// The guarantees for the rows returned so far. In an AP quorum scan, its vector grows from page to page.
    fn receipt(&self) -> &Receipt;

    /// The next rows: at least one unless at the end, then until `bytes_max` or `rows_max`. Empty = end.
    fn next(&mut self, bytes_max: usize, rows_max: usize) -> BoxFuture<'_, Result<Vec<Row>, ReadError>>;
}

/// The role of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Raft leader.
    Leader,
    /// Raft follower with a vote.
    Follower,
    /// Campaigning for leadership.
    Candidate,
    /// Raft follower without a vote.
    Learner,
    /// Hibernated: holds the data, but runs no Raft until it is woken.
    Closed,
    /// An AP replica, which serves reads and writes like its peers.
    Replica,
    /// Stopped permanently.
    Stopped,
}

/// The status of a replica.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
    /// The shard.
    pub shard: ShardId,
    /// The replica's id.
    pub replica: ReplicaId,
    /// Its role.
    pub role: Role,
    /// Raft term.
    pub term: u64,
    /// The leader, as far as this replica knows.
    pub leader: Option<NodeId>,
    /// Why no leader can be elected, if the cause is not on this node.
    pub blocked_reason: Option<String>,
    /// A divergence found between this replica and another at the same log index.
    pub differs: Option<String>,
    /// Last index in the log.
    pub last_log_index: u64,
    /// Last index known committed.
    pub committed_index: u64,
    /// Last index flushed by the engine.
    pub flushed_index: u64,
    /// Last index purged from the log.
    pub purged_index: u64,
    /// How stale a `local` read may be; `None` = unknown.
    pub staleness: Option<Duration>,
    /// The shard's own state.
    pub state: ShardState,
    /// The repair status of an AP replica.
    pub repair: Option<RepairStatus>,
}

/// The anti-entropy status of an AP replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RepairStatus {
    /// A lower bound on the writes coordinated here that a concurrent write overwrote.
    pub lost_updates: u64,
    /// The status towards each peer.
    pub peers: Vec<PeerRepairStatus>,
}

/// The anti-entropy status of an AP replica towards one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerRepairStatus {
    /// The peer replica.
    pub replica: ReplicaId,
    /// The node that holds it.
    pub node: NodeId,
    /// Whether the peer is known to have everything this replica has.
    pub is_in_sync: bool,
    /// Keys with a pending hint for the peer.
    pub hinted_keys: u64,
    /// Whether a full repair is pending or running.
    pub needs_full_repair: bool,
    /// Bytes of rows compared by the running full repair, if there is one.
    pub compared_bytes: Option<u64>,
    /// Bytes of repair messages during this boot.
    pub sent_bytes: u64,
    /// The error of the last repair round, if it failed.
    pub failure: Option<String>,
}

/// How long ago a replica may last have applied a commit of some kind: any write, or one across shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitAge {
    /// No such commit is younger.
    pub age: Duration,
    /// Whether it applied one then. Otherwise it was opened or installed a Raft snapshot, which may bring some unseen.
    pub is_seen: bool,
}

/// Replicated reads and writes of one shard.
pub trait Replicator: Send + Sync {
    /// Submits writes in order, and returns their results in the same order once all are known. Each succeeds or fails
    /// on its own.
    fn write_many(
        &self,
        commands: Vec<WriteCommand>,
        context: RequestContext,
    ) -> BoxFuture<'_, Vec<Result<WriteResult, WriteError>>>;

    /// Submits one write.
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

    /// Reads several keys, each as an independent read. Returns the results in the same order.
    fn get_many(&self, keys: Vec<Bytes>, level: ReadLevel, context: RequestContext) -> BoxFuture<'_, MultiGetResult> {
        get_each(self, keys, level, context)
    }

    /// Whether a read may have to wait for a transaction now. In a multi-get it would hold up the other keys.
    fn has_locks(&self) -> bool {
        false
    }

    /// How long ago this replica may last have applied a commit across shards; `None` if it does not know. Read it
    /// after pinning the rows.
    fn commit_age(&self) -> Option<CommitAge> {
        None
    }

    /// As [`Replicator::commit_age`], for any write.
    fn write_age(&self) -> Option<CommitAge> {
        None
    }

    /// The replica's local indexes; `None` in AP, and once it has stopped.
    fn index_reader(&self) -> Option<IndexReader> {
        None
    }

    /// The pages of the replica's large collections; `None` in AP, and once it has stopped. It wakes no group.
    fn page_reader(&self) -> Option<PageReader> {
        None
    }

    /// Reads a range at a level.
    fn scan(
        &self,
        range: ScanRange,
        level: ReadLevel,
        context: RequestContext,
    ) -> BoxFuture<'_, Result<Box<dyn Rows>, ReadError>>;

    /// Waits until the local rows satisfy `level`, on any replica: a CP follower queries the leader for a read index,
    /// an AP replica queries the others for their version vectors. Afterwards a scan at `Local` or `One`, or a
    /// subscription read up to its head, is as fresh as that level. An AP replica that needs repair fails within half a
    /// second.
    fn read_barrier(&self, _level: ReadLevel, _context: RequestContext) -> BoxFuture<'_, Result<Receipt, ReadError>> {
        Box::pin(async { Err(no_feed(self.status().shard)) })
    }

    /// Call this after reading local rows behind a barrier. It waits until a later read at `level` is sure to find what
    /// they showed, which in CP is always so. If it returns false, read again with read repair.
    fn confirm_local_reads(&self, _level: ReadLevel, _context: RequestContext) -> BoxFuture<'_, bool> {
        Box::pin(async { true })
    }

    /// Subscribes to this replica's changes, from its newest one on.
    fn subscribe(&self) -> BoxFuture<'_, Result<Subscription, ReadError>> {
        Box::pin(async { Err(no_feed(self.status().shard)) })
    }

    /// Checks that changes made elsewhere still reach this replica, as far as is known without sending anything.
    ///
    /// # Errors
    /// `Stopped` if it has ended; `NoQuorum` if it seems cut off, which an election also causes for a moment.
    fn check_feed(&self) -> Result<(), ReadError> {
        Ok(())
    }

    /// Why this replica has lacked acknowledged writes for longer than replication takes, if it has. Its subscribers
    /// should move to another replica.
    fn trailing_reason(&self) -> Option<String> {
        None
    }

    fn status(&self) -> ReplicaStatus;
}

/// A multi-get as concurrent single gets.
pub(crate) fn get_each<R: Replicator + ?Sized>(
    replicator: &R,
    keys: Vec<Bytes>,
    level: ReadLevel,
    context: RequestContext,
) -> BoxFuture<'_, MultiGetResult> {
    let each = join_all(keys.into_iter().map(move |key| replicator.get(key, level, context.clone())));
    Box::pin(async { MultiGetResult::PerKey(each.await) })
}

/// Only a node's registered replicas have a feed: a bare Raft group does not outlive its hibernation.
fn no_feed(shard: ShardId) -> ReadError {
    ReadError::Stopped { shard, why: "this replica offers no change feed".to_owned() }
}
