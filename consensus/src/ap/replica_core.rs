//! The state that all parts of an AP replica share: configuration, log and rows, and the link to its peers.
//!
//! **Invariant.** All dots and versions of this boot are issued from here, in order, and only for records the log
//! accepted, even if the shard left the node and returned.

use super::{
    codec::{ReplyHeader, decode_vector, encode_vector},
    error::ApError,
    log::{ApLog, ApplyResult},
    read::replicated_dots::ReplicatedDots,
    repair::hinted_handoff::HintTracker,
    write::lost_updates::LostUpdates,
};
use crate::{
    metadata::ReplicaState,
    net::{
        message::{CallError, MessageKind, Outgoing},
        transport::Lane,
    },
    shared::{config::ShardConfig, context::NodeContext, dot_allocator::DotAllocator, health::HealthState, span},
};
use arc_swap::ArcSwap;
use bytes::Bytes;
use kvorum_api::{
    GroupId, LogPosition, Mode, NodeId, ReadError, Receipt, ReplicaId, ShardId, Stamp, Version, VersionVector,
};
use kvorum_storage::{
    Entry, StorageError,
    ap_shard::{ApLookup, ApRecord, ApShard, DurableMarks},
    fence::Fence,
};
use std::{
    collections::BTreeSet,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Semaphore, watch},
    time::timeout,
};

/// Write rounds in flight to the local disk. A few large rounds are faster than many small ones.
pub(super) const INFLIGHT_ROUNDS_MAX: u32 = 2;

/// How long a request waits for the local map to reach the request's epoch.
const MAP_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

const FETCH_VECTOR_TIMEOUT: Duration = Duration::from_secs(30);

/// The address of another replica of the shard.
pub(crate) type Peer = (ReplicaId, NodeId);

/// What the write, read, repair, GC and reconfiguration parts of a replica share.
pub(crate) struct ReplicaCore {
    pub(super) node: Arc<NodeContext>,
    pub(super) id: ReplicaId,
    pub(super) shard: Arc<ApShard>,
    pub(super) log: Arc<ApLog>,
    pub(super) allocator: Arc<DotAllocator>,
    /// One permit per write round in flight to the local log.
    pub(super) rounds: Arc<Semaphore>,
    pub(super) hints: HintTracker,
    pub(super) replicated_dots: ReplicatedDots,
    pub(super) lost_updates: LostUpdates,
    /// Whether a joining replica has caught up. Set by `Reconfiguration`.
    pub(super) has_caught_up: AtomicBool,
    /// Whether the replica may still lack writes that the previous boot acknowledged. Set by `RestartRecovery`.
    pub(super) needs_repair: AtomicBool,
    pub(super) stop_reason: OnceLock<String>,
    pub(super) config: ArcSwap<ShardConfig>,
    /// Epoch of the newest applied map.
    pub(super) epoch: watch::Sender<u64>,
    /// The highest fence that the replica knows. It may not be logged yet.
    fence: AtomicU64,
}

impl ReplicaCore {
    /// Continues after log record `last`, up to which everything is applied.
    pub(super) fn new(
        node: Arc<NodeContext>,
        config: ShardConfig,
        id: ReplicaId,
        shard: Arc<ApShard>,
        last: u64,
    ) -> Self {
        let allocator = node.issued.of(config.shard);
        allocator.observe(shard.highest());
        let peers = others(&config, node.me()).map(|(replica, _)| replica);
        ReplicaCore {
            fence: AtomicU64::new(config.settings.fence.max(shard.marks().fence).0),
            log: ApLog::new(node.clone(), shard.clone(), last, &config.ap),
            hints: HintTracker::new(node.clone(), shard.clone(), peers, last),
            node,
            id,
            shard,
            allocator,
            rounds: Arc::new(Semaphore::new(INFLIGHT_ROUNDS_MAX as usize)),
            replicated_dots: ReplicatedDots::default(),
            lost_updates: LostUpdates::default(),
            has_caught_up: AtomicBool::new(false),
            needs_repair: AtomicBool::new(false),
            stop_reason: OnceLock::new(),
            epoch: watch::Sender::new(config.settings.epoch),
            config: ArcSwap::from_pointee(config),
        }
    }

    pub(super) fn shard_id(&self) -> ShardId {
        self.shard.spec().shard
    }

    pub(super) fn config(&self) -> Arc<ShardConfig> {
        self.config.load_full()
    }

    /// The fence that applies to requests.
    pub(super) fn fence(&self) -> Fence {
        Fence(self.fence.load(Ordering::SeqCst))
    }

    pub(super) fn enforce(&self, fence: Fence) {
        self.fence.fetch_max(fence.0, Ordering::SeqCst);
    }

    /// Refuses a read of a closed replica. Callers check again after the read, which may have seen a write that arrived
    /// too late for the conversion to copy it.
    pub(super) fn check_open(&self) -> Result<(), ReadError> {
        if self.fence().is_closed() { Err(ReadError::Paused { shard: self.shard_id() }) } else { Ok(()) }
    }

    /// The shard's other replicas, including joining and leaving ones.
    pub(super) fn others(&self) -> Vec<Peer> {
        others(&self.config.load(), self.node.me()).collect()
    }

    /// The live members whose disks are not full, including this one.
    pub(super) fn replicas_with_space(&self, causes: &HealthState) -> BTreeSet<ReplicaId> {
        let has_space = |node: NodeId| {
            if node == self.node.me() {
                return causes.disk_full.is_none();
            }
            !causes.full_peers.contains(&node) && !self.node.liveness.is_lost(node)
        };
        let config = self.config.load();
        config.replicas.iter().filter(|row| row.is_member() && has_space(row.node)).map(|row| row.replica).collect()
    }

    /// Waits until the applied map has at least this epoch. Returns false on timeout.
    pub(super) async fn wait_for_epoch(&self, epoch: u64, wait_timeout: Duration) -> bool {
        let mut epochs = self.epoch.subscribe();
        matches!(timeout(wait_timeout, epochs.wait_for(|known| *known >= epoch)).await, Ok(Ok(_)))
    }

    /// Whether this replica is a member, joining or leaving, according to the map.
    pub(super) fn replica_state(&self) -> ReplicaState {
        let config = self.config.load();
        config.replicas.iter().find(|row| row.replica == self.id).map_or(ReplicaState::Member, |row| row.state)
    }

    /// Whether this replica has entered the joint quorum of `epoch`. The answer stays true after the map has reached a
    /// later epoch.
    pub(super) fn is_joint_in(&self, epoch: u64) -> bool {
        self.shard.marks().joint_epoch >= epoch
    }

    /// Whether this replica may serve reads. A joining replica may once it has caught up.
    pub(super) fn is_ready(&self) -> bool {
        self.replica_state() != ReplicaState::Joining || self.has_caught_up.load(Ordering::Acquire)
    }

    /// Whether the node has restarted with a map from before a change that this replica took part in. The replica may
    /// have handed over since, so it coordinates nothing and counts towards no quorum until the map arrives.
    pub(super) fn has_outdated_map(&self) -> bool {
        self.shard.marks().joint_epoch > self.config.load().settings.epoch
    }

    /// Whether the map has replaced this replica in its absence.
    pub(super) fn is_departed(&self) -> bool {
        self.config.load().ap.has_departed(self.id)
    }

    /// Whether this replica has stopped coordinating because it is departed, is leaving, or has an outdated map and may
    /// have left.
    pub(super) fn has_left(&self) -> bool {
        self.has_outdated_map()
            || self.is_departed()
            || self.replica_state() == ReplicaState::Leaving && self.is_joint_in(self.config.load().settings.epoch)
    }

    /// Whether writes are acknowledged before they are durable.
    pub(super) fn is_async_durable(&self) -> bool {
        !self.config().ap.interval.is_zero()
    }

    /// Whether this replica still has every write it acknowledged.
    pub(super) fn is_quorum_eligible(&self) -> bool {
        !self.needs_repair.load(Ordering::Acquire)
    }

    /// Why the replica was stopped, if it was.
    pub(super) fn stop_reason(&self) -> Option<&str> {
        self.stop_reason.get().map(String::as_str)
    }

    /// Makes later stamps exceed `stamp`, so that a write wins over those it follows.
    pub(super) fn observe(&self, stamp: Stamp) {
        self.allocator.observe(stamp);
        // Propagates the stamp to other shards and nodes too. The HLC ignores one that is beyond the allowed skew.
        let _ = self.node.hlc.observe(stamp);
    }

    /// A stamp above everything seen in this shard, and above the GC fence.
    pub(super) fn next_stamp(&self) -> Stamp {
        // The shard's highest stamp is checked too, because a rebuild restores rows without passing them through the
        // allocator.
        let highest = self.allocator.highest().max(self.shard.highest());
        self.node.hlc.now().max(highest.max(self.shard.marks().gc_fence).next())
    }

    /// Runs storage work that may block.
    pub(super) async fn blocking<T: Send + 'static>(&self, work: impl FnOnce(&ApShard) -> T + Send + 'static) -> T {
        let shard = self.shard.clone();
        self.node.env.blocking.run(move || work(&shard)).await
    }

    /// As [`ReplicaCore::blocking`] for the comparisons of a full repair, which yield to requests.
    pub(super) async fn background<T: Send + 'static>(&self, work: impl FnOnce(&ApShard) -> T + Send + 'static) -> T {
        let shard = self.shard.clone();
        self.node.env.blocking.background().run(move || work(&shard)).await
    }

    /// The local entry, including a tombstone or an expired one.
    pub(super) async fn get_entry(&self, key: Bytes) -> Result<Option<Entry>, StorageError> {
        match self.shard.entry_cached(&key)? {
            ApLookup::Known(entry) => Ok(entry),
            ApLookup::WouldBlock => self.blocking(move |shard| shard.entry(&key)).await,
        }
    }

    /// Reads the local entries, including tombstones and expired ones. Cache misses go to disk in one blocking call.
    pub(super) async fn look_up_all(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Entry>>, StorageError> {
        let mut entries = Vec::with_capacity(keys.len());
        let mut absent = Vec::new();
        let found = self.shard.entries_cached(&keys)?;
        for ((key, found), index) in keys.into_iter().zip(found).zip(0..) {
            entries.push(match found {
                ApLookup::Known(entry) => entry,
                ApLookup::WouldBlock => {
                    absent.push((index, key));
                    None
                }
            });
        }
        if !absent.is_empty() {
            let read = move |shard: &ApShard| {
                let read = absent.into_iter().map(|(index, key): (usize, Bytes)| Ok((index, shard.entry(&key)?)));
                read.collect::<Result<Vec<_>, StorageError>>()
            };
            for (index, entry) in self.blocking(read).await? {
                entries[index] = entry;
            }
        }
        Ok(entries)
    }

    /// Logs a record from a coordinator or from repair, and returns once it is durable and applied. Records no hints:
    /// the coordinator is responsible for the other replicas. On a full disk only deletes are accepted.
    pub(super) async fn persist_record(&self, record: ApRecord, bytes: Bytes) -> ApplyResult {
        let has_values = record.writes.iter().any(|write| !write.entry.is_deleted());
        if has_values && let Some(why) = self.node.health.causes().disk_full {
            return Err(StorageError::DiskFull(why));
        }
        if self.shard.may_be_damaged() {
            // The rows are read before the record is logged. A logged write to an unreadable row would keep the replica
            // from opening after a crash.
            let keys = record.writes.iter().map(|write| write.key.clone()).collect();
            // The lock waits for a restore in progress, which may make the rows readable.
            let _no_restore = self.log.merge_lock.lock().await;
            Box::pin(self.look_up_all(keys)).await?;
        }
        if let Some(highest) = record.writes.iter().map(|write| write.entry.last_write().stamp).max() {
            self.observe(highest);
        }
        let appended = self.log.append(record, bytes, span::current()).await?;
        self.hints.ack_for_all_peers(appended.index);
        appended.applied().await
    }

    /// Logs `marks` and syncs the log, even under interval durability.
    pub(super) async fn log_marks(&self, marks: DurableMarks) -> Result<(), StorageError> {
        let record = ApRecord { marks, ..ApRecord::default() };
        let bytes = record.encode();
        self.persist_record(record, bytes).await?;
        self.log.sync().await
    }

    /// Persists `marks` while no write round is in flight to the local log. Later rounds see the marks, and earlier
    /// ones are in the version vector when this returns.
    pub(super) async fn persist_marks(&self, marks: DurableMarks) -> Result<(), StorageError> {
        let mut merged = self.shard.marks();
        merged.join(marks);
        if merged == self.shard.marks() {
            // The marks may have been applied before they were synced.
            return self.log.sync().await;
        }
        let _no_writes = self.rounds.acquire_many(INFLIGHT_ROUNDS_MAX).await.map_err(|_| StorageError::Stopped)?;
        self.log_marks(marks).await
    }

    /// Sends one RPC to another replica. Fails at once if its node is considered down.
    pub(super) async fn send(
        &self,
        kind: MessageKind,
        lane: Lane,
        (to_replica, to): Peer,
        payload: Bytes,
        rpc_timeout: Duration,
    ) -> Result<Bytes, CallError> {
        if self.node.liveness.is_lost(to) {
            return Err(CallError::Unreachable(format!("node {to} is lost")));
        }
        let group = GroupId::from(self.shard_id());
        let from_replica = self.id;
        let message = Outgoing { to, lane, group, from_replica, to_replica, kind, payload, timeout: rpc_timeout };
        self.node.peers.call(message).await
    }

    /// Requests the peer's version vector.
    pub(super) async fn fetch_vector(&self, peer: Peer, own: &VersionVector) -> Result<VersionVector, ApError> {
        let request = encode_vector(own);
        let theirs = self.send(MessageKind::GetVector, Lane::Control, peer, request, FETCH_VECTOR_TIMEOUT).await?;
        let theirs = decode_vector(theirs)?;
        self.replicated_dots.merge_peer_vector(self.node.actor, &theirs);
        Ok(theirs)
    }

    /// Builds the header that decides which quorum a response counts towards. Call it after the operation completed.
    /// Waits briefly if the local map is older than `epoch`.
    pub(super) async fn reply_header(&self, epoch: u64) -> ReplyHeader {
        if epoch > self.config.load().settings.epoch {
            self.wait_for_epoch(epoch, MAP_WAIT_TIMEOUT).await;
        }
        self.local_header()
    }

    /// The header by which this replica counts towards a quorum, for an operation that it has just completed.
    pub(super) fn local_header(&self) -> ReplyHeader {
        // The epoch is read before the eligibility. Otherwise a newer epoch that makes the replica ineligible could be
        // paired with the eligibility from before it.
        let epoch = self.config.load().settings.epoch;
        let counts = self.is_quorum_eligible() && self.shard.marks().joint_epoch <= epoch;
        let is_joint = self.is_joint_in(epoch);
        ReplyHeader { epoch: if counts { epoch } else { ReplyHeader::INELIGIBLE_EPOCH }, is_joint }
    }

    /// The receipt fields common to reads and writes.
    pub(super) fn receipt(&self, version: Option<Version>, seen: VersionVector) -> Receipt {
        let config = self.config.load();
        Receipt {
            mode: Mode::Ap,
            level: None,
            ack: None,
            shard: config.shard,
            epoch: config.settings.epoch,
            incarnation: config.incarnation,
            node: self.node.me(),
            version,
            position: LogPosition::default(),
            seen,
            staleness: None,
            durable_replicas: 0,
            at_risk: None,
            stamp: self.node.hlc.now_advertised(),
        }
    }
}

/// The replicas of `config` on nodes other than `me`.
pub(super) fn others(config: &ShardConfig, me: NodeId) -> impl Iterator<Item = Peer> + '_ {
    config.replicas.iter().filter(move |row| row.node != me).map(|row| row.address())
}
