//! One replica of an AP shard on this node.
//!
//! **Invariant.** All dots and versions of this boot are issued here, in order, and only for records the log accepted,
//! even if the shard left the node and returned.

use super::{
    async_durability::UncleanRestart,
    log::ApLog,
    membership::bootstrap::ReconfigState,
    read::replicated_dots::ReplicatedDots,
    repair::{ack_watermark::AckWatermark, anti_entropy::PeerRepair, tombstone_gc::GcState},
    startup::recover,
    write::{crdt::PendingEntries, lost_updates::LostUpdates, queue::WriteQueue},
};
use crate::{
    config::ShardConfig,
    context::NodeContext,
    dot_allocator::DotAllocator,
    durability::poison_if_fatal,
    error::StartError,
    metadata::ReplicaState,
    replicator::{ReplicaStatus, Role},
};
use arc_swap::ArcSwap;
use bytes::Bytes;
use kvorum_api::{
    GroupId, LogPosition, Mode, NodeId, ReadLevel, Receipt, ReplicaId, ShardId, Stamp, Version, VersionVector, WriteAck,
};
use kvorum_storage::{
    StorageError,
    ap_shard::{ApShard, ApShardSpec, PeerHints},
    command::ChangeImages,
    cp_shard::{Applied, ShardState},
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};
use tokio::{
    sync::{Semaphore, watch},
    time::timeout,
};

/// Write rounds in flight to the local disk. A few large rounds are faster than many small ones.
pub(super) const INFLIGHT_ROUNDS_MAX: usize = 2;

/// One replica of an AP (leaderless) shard on this node.
pub struct ApReplica {
    pub(super) shared: Arc<NodeContext>,
    pub(super) id: ReplicaId,
    pub(super) shard: Arc<ApShard>,
    pub(super) log: Arc<ApLog>,
    pub(super) me: Weak<ApReplica>,
    pub(super) allocator: Arc<DotAllocator>,
    pub(super) queue: WriteQueue,
    pub(super) rounds: Arc<Semaphore>,
    pub(super) pending_entries: PendingEntries,
    pub(super) lost_updates: LostUpdates,
    pub(super) watermark: Mutex<BTreeMap<ReplicaId, AckWatermark>>,
    pub(super) peer_repairs: Mutex<BTreeMap<ReplicaId, PeerRepair>>,
    pub(super) reconfig: ReconfigState,
    pub(super) unclean_restart: UncleanRestart,
    pub(super) gc: GcState,
    pub(super) replicated_dots: ReplicatedDots,
    /// A stamp above everything this node wrote to the shard in earlier boots.
    pub(super) boot_stamp: Stamp,
    /// The images that the changelog was last set to store.
    pub(super) changelog_images: tokio::sync::Mutex<Option<ChangeImages>>,
    config: ArcSwap<ShardConfig>,
    /// Epoch of the newest applied map.
    epoch: watch::Sender<u64>,
    stop_reason: OnceLock<String>,
}

impl ApReplica {
    /// Opens the replica that the map assigns to this node, and recovers it from the log and the engine.
    pub(crate) async fn open(shared: Arc<NodeContext>, config: ShardConfig) -> Result<Arc<Self>, StartError> {
        let (shard_id, me) = (config.shard, shared.me());
        let Some(id) = config.replica_on(me) else {
            return Err(StartError::Group { shard: shard_id, why: format!("node {me} holds none of its replicas") });
        };
        let spec =
            ApShardSpec { shard: shard_id, keyspace: config.keyspace, range: config.settings.range.clone(), node: me };
        let engine = shared.env.engine.clone();
        let images = super::changelog::images_at_start(&config, me);
        let open = move || {
            let shard = ApShard::open(engine, spec)?;
            shard.set_changelog(images).map(|()| shard)
        };
        let shard = shared.env.blocking.run(open).await?;
        let others: Vec<ReplicaId> = others(&config, me).map(|(replica, _)| replica).collect();
        let initial_members = config.initial_members.iter().map(|(replica, _)| *replica).collect();
        let last = recover(&shared, shard.clone(), others.clone(), initial_members).await?;
        let allocator = shared.issued.of(shard_id);
        allocator.observe(shard.highest());
        let boot_stamp = allocator.highest().max(shared.hlc.now());
        let replica = Arc::new_cyclic(|me| ApReplica {
            log: ApLog::new(shared.clone(), shard.clone(), last, config.ap.interval),
            queue: WriteQueue::new(shared.size_limits.queue_bytes_max),
            shared,
            id,
            shard,
            me: me.clone(),
            allocator,
            rounds: Arc::new(Semaphore::new(INFLIGHT_ROUNDS_MAX)),
            pending_entries: PendingEntries::default(),
            lost_updates: LostUpdates::default(),
            watermark: Mutex::new(others.into_iter().map(|replica| (replica, AckWatermark::from(last))).collect()),
            peer_repairs: Mutex::default(),
            reconfig: ReconfigState::default(),
            unclean_restart: UncleanRestart::default(),
            gc: GcState::default(),
            replicated_dots: ReplicatedDots::default(),
            boot_stamp,
            changelog_images: images.into(),
            epoch: watch::Sender::new(config.settings.epoch),
            config: ArcSwap::from_pointee(config),
            stop_reason: OnceLock::new(),
        });
        replica.mark_started().await?;
        Ok(replica)
    }

    /// The shard's id.
    pub fn shard_id(&self) -> ShardId {
        self.shard.spec().shard
    }

    /// This replica's id.
    pub fn id(&self) -> ReplicaId {
        self.id
    }

    /// The replica's storage.
    pub fn shard(&self) -> &Arc<ApShard> {
        &self.shard
    }

    pub(crate) fn group_id(&self) -> GroupId {
        GroupId::from(self.shard_id())
    }

    /// The shard's configuration from the cluster map.
    pub fn config(&self) -> Arc<ShardConfig> {
        self.config.load_full()
    }

    /// Applies a new configuration from the cluster map.
    pub(crate) fn set_config(&self, config: ShardConfig) {
        if **self.config.load() == config {
            return;
        }
        let others: BTreeSet<ReplicaId> = others(&config, self.shared.me()).map(|(replica, _)| replica).collect();
        let removed = self.update_peers(&others);
        let epoch = config.settings.epoch;
        let are_changes_altered = self.config.load().ap.changes != config.ap.changes;
        self.config.store(Arc::new(config));
        if let Some(me) = self.me.upgrade().filter(|_| are_changes_altered) {
            // A failure is retried and reported by the retention task.
            self.shared.tasks.spawn(async move { drop(super::changelog::configure(&me).await) });
        }
        // Published after the configuration is stored, so that waiters find it.
        self.epoch.send_replace(epoch);
        // An abandoned replica may have sent some writes only here, so all remaining peers get a full repair.
        let was_abandoned = self.unclean_restart.abandoned().is_some_and(|replica| removed.contains(&replica));
        if let (Some(me), false) = (self.me.upgrade(), removed.is_empty()) {
            self.shared.tasks.spawn(async move {
                let shard = me.shard.clone();
                let dropped = me.shared.env.blocking.run(move || {
                    let to_repair = others.into_iter().filter(|_| was_abandoned);
                    to_repair.into_iter().try_for_each(|one| shard.request_full_repair(one))?;
                    removed.into_iter().try_for_each(|one| shard.drop_peer(one))
                });
                // If this fails, the next start drops the hints.
                dropped.await.unwrap_or_else(|error| poison_if_fatal(&me.shared.health, &error));
            });
        }
    }

    /// Sets the peers. Each new one gets a full repair, which starts once everything logged so far is applied. Returns
    /// the peers that were removed.
    fn update_peers(&self, others: &BTreeSet<ReplicaId>) -> Vec<ReplicaId> {
        // Locked while reading the log's end, so that every later record is tracked for the new peer.
        let mut ack_watermarks = self.watermark.lock();
        let mut peer_repairs = self.peer_repairs.lock();
        let last = self.log.last();
        for added in others.iter().filter(|replica| !ack_watermarks.contains_key(replica)).copied().collect::<Vec<_>>()
        {
            self.shard.add_peers(&[(added, PeerHints { acked_index: last, keys: 0, needs_full_repair: true })]);
            ack_watermarks.insert(added, AckWatermark::from(last));
            peer_repairs.insert(added, PeerRepair::starting_after(last));
        }
        let removed: Vec<ReplicaId> =
            ack_watermarks.keys().filter(|replica| !others.contains(replica)).copied().collect();
        for replica in &removed {
            ack_watermarks.remove(replica);
            peer_repairs.remove(replica);
        }
        removed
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

    /// Whether this replica has entered the joint quorum of the current epoch.
    pub(super) fn is_joint(&self) -> bool {
        self.shard.marks().joint_epoch >= self.config.load().settings.epoch
    }

    /// Whether that replica, on that node, belongs to the shard.
    pub(crate) fn has_member(&self, sender: (ReplicaId, NodeId)) -> bool {
        self.config.load().replicas.iter().any(|row| row.address() == sender)
    }

    /// The shard's other replicas, including joining and leaving ones.
    pub(super) fn others(&self) -> Vec<(ReplicaId, NodeId)> {
        others(&self.config.load(), self.shared.me()).collect()
    }

    /// Why the replica was stopped, if it was.
    pub(super) fn stop_reason(&self) -> Option<&str> {
        self.stop_reason.get().map(String::as_str)
    }

    /// Stops the replica.
    pub(crate) fn stop(&self, why: &str) {
        let _ = self.stop_reason.set(why.to_owned());
        self.log.end();
        self.queue.close();
    }

    /// Makes later stamps exceed `stamp`, so that a write wins over those it follows.
    pub(super) fn observe(&self, stamp: Stamp) {
        self.allocator.observe(stamp);
        // Propagates the stamp to other shards and nodes too. The HLC ignores one that is beyond the allowed skew.
        let _ = self.shared.hlc.observe(stamp);
    }

    /// A stamp above everything seen in this shard, and above the GC fence.
    pub(super) fn next_stamp(&self) -> Stamp {
        self.shared.hlc.now().max(self.allocator.highest().max(self.shard.marks().gc_fence).next())
    }

    /// Marks a record that no peer needs from this replica as acknowledged by all.
    pub(super) fn ack_for_all_peers(&self, index: u64) {
        for (replica, watermark) in self.watermark.lock().iter_mut() {
            if watermark.ack(index) {
                self.shard.ack_up_to(*replica, watermark.up_to());
            }
        }
    }

    /// Records that `replica` has the record at `index`.
    pub(super) fn ack_for_peer(&self, replica: ReplicaId, index: u64) {
        let mut watermark = self.watermark.lock();
        let Some(watermark) = watermark.get_mut(&replica) else { return };
        if watermark.ack(index) {
            self.shard.ack_up_to(replica, watermark.up_to());
        }
    }

    /// Records hints for the keys of a record that `replica` missed. Its ack watermark passes the record only after
    /// that.
    pub(super) async fn add_hints(&self, replica: ReplicaId, index: u64, writes: Arc<Vec<(Bytes, Version)>>) {
        let Some(up_to) = self.watermark.lock().get(&replica).map(AckWatermark::up_to) else { return };
        let shard = self.shard.clone();
        match self.shared.env.blocking.run(move || shard.add_hints(replica, &writes, up_to)).await {
            Ok(()) => self.ack_for_peer(replica, index),
            // The log keeps the record, and the next boot records the hints.
            Err(error) => poison_if_fatal(&self.shared.health, &error),
        }
    }

    /// Purges log records that crash recovery does not need, and trims the changelog. Called every second.
    ///
    /// # Errors
    /// A human-readable description of the failure.
    pub(crate) async fn run_retention(&self) -> Result<(), String> {
        let is_over = self.shared.env.journal.status().bytes > self.shared.size_limits.journal_bytes_max;
        let retained = self.log.purge_flushed(is_over).await.and(match super::changelog::maintain(self).await {
            Err(StorageError::Installing) => Ok(()),
            maintained => maintained,
        });
        retained.map_err(|error| {
            poison_if_fatal(&self.shared.health, &error);
            format!("shard {}: {error}", self.shard_id())
        })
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
            node: self.shared.me(),
            version,
            position: LogPosition::default(),
            seen,
            staleness: None,
            durable_replicas: 0,
            at_risk: None,
            stamp: self.shared.hlc.now_advertised(),
        }
    }

    pub(super) fn read_receipt(&self, level: ReadLevel, version: Option<Version>, seen: VersionVector) -> Receipt {
        Receipt { level: Some(level), ..self.receipt(version, seen) }
    }

    /// The receipt of a write held by `durable` replicas.
    pub(super) fn write_receipt(
        &self,
        ack: WriteAck,
        version: Version,
        seen: VersionVector,
        durable: usize,
    ) -> Receipt {
        let at_risk = Some(self.config().ap.interval).filter(|interval| !interval.is_zero());
        let durable_replicas = if at_risk.is_some() { 0 } else { durable as u32 };
        Receipt { ack: Some(ack), durable_replicas, at_risk, ..self.receipt(Some(version), seen) }
    }

    /// The replica's status. An AP replica has no term or leader, and its log indexes are local.
    pub(super) fn describe(&self) -> ReplicaStatus {
        let (last, applied) = (self.log.last(), self.shard.merged());
        let position = Some(LogPosition { term: 0, index: applied }).filter(|position| position.index > 0);
        ReplicaStatus {
            shard: self.shard_id(),
            replica: self.id,
            role: if self.stop_reason().is_some() { Role::Stopped } else { Role::Replica },
            term: 0,
            leader: None,
            blocked_reason: None,
            differs: None,
            last_log_index: last,
            committed_index: applied,
            flushed_index: applied,
            purged_index: self.shared.env.journal.group(self.group_id()).purged.map_or(0, |(index, _)| index),
            staleness: None,
            state: ShardState { applied: Applied { position, ..Applied::default() }, ..ShardState::default() },
            repair: Some(self.repair_status()),
        }
    }
}

fn others(config: &ShardConfig, me: NodeId) -> impl Iterator<Item = (ReplicaId, NodeId)> + '_ {
    config.replicas.iter().filter(move |row| row.node != me).map(|row| row.address())
}
