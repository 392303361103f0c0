//! One copy of one leaderless shard on this node.
//!
//! **Invariant.** Every dot and every version of this node in this life is issued here, in order, and only for what the
//! log has taken; also if the shard has left the node and come back.

use super::{
    abroad::ReplicatedDots, arrive::ReconfigState, behind::UncleanRestart, floor::GcState, issued::DotAllocator,
    joined::PendingEntries, log::ApLog, lost::LostUpdates, queue::WriteQueue, settled::AckWatermark, start::recover,
    together::PeerRepair,
};
use crate::{
    config::ShardConfig,
    durable::poison_if_fatal,
    groups::NodeContext,
    metadata::ReplicaState,
    node::StartError,
    replicator::{ReplicaStatus, Role},
};
use arc_swap::ArcSwap;
use bytes::Bytes;
use kvorum_api::{
    GroupId, LogPosition, Mode, NodeId, ReadLevel, Receipt, ReplicaId, ShardId, Stamp, Version, VersionVector, WriteAck,
};
use kvorum_storage::{
    StorageError,
    command::ChangeImages,
    merging::{ApShard, ApShardSpec, PeerHints},
    shard::{Applied, ShardState},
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

/// Rounds of writes that are on their way to the own disk: few large ones beat many small ones.
pub(super) const INFLIGHT_ROUNDS_MAX: usize = 2;

/// One copy of one leaderless shard on this node.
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
    /// Above all that this node has written here in its former lives.
    pub(super) boot_stamp: Stamp,
    /// The images that the changelog was last set to store.
    pub(super) changelog_images: tokio::sync::Mutex<Option<ChangeImages>>,
    config: ArcSwap<ShardConfig>,
    /// Of the newest map that was taken in.
    epoch: watch::Sender<u64>,
    stop_reason: OnceLock<String>,
}

impl ApReplica {
    /// Opens the copy that the map places here, as the log and the engine hold it.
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

    /// The shard's number.
    pub fn shard_id(&self) -> ShardId {
        self.shard.spec().shard
    }

    /// This copy's number.
    pub fn id(&self) -> ReplicaId {
        self.id
    }

    /// The rows behind it.
    pub fn shard(&self) -> &Arc<ApShard> {
        &self.shard
    }

    pub(crate) fn group_id(&self) -> GroupId {
        GroupId::from(self.shard_id())
    }

    /// What the map says of the shard.
    pub fn config(&self) -> Arc<ShardConfig> {
        self.config.load_full()
    }

    /// Takes in what the map says now.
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
        // Whoever hears of it finds it.
        self.epoch.send_replace(epoch);
        // Nobody else may know of some writes that it had told of and that are here: they are looked for.
        let was_abandoned = self.unclean_restart.abandoned().is_some_and(|replica| removed.contains(&replica));
        if let (Some(me), false) = (self.me.upgrade(), removed.is_empty()) {
            self.shared.tasks.spawn(async move {
                let shard = me.shard.clone();
                let dropped = me.shared.env.blocking.run(move || {
                    let to_repair = others.into_iter().filter(|_| was_abandoned);
                    to_repair.into_iter().try_for_each(|one| shard.request_full_repair(one))?;
                    removed.into_iter().try_for_each(|one| shard.drop_peer(one))
                });
                // A debt that stays is forgiven by the next start.
                dropped.await.unwrap_or_else(|error| poison_if_fatal(&me.shared.health, &error));
            });
        }
    }

    /// From now on those are the others. Whoever is new among them is owed everything, by a walk that begins once all
    /// that the log has taken until now is in the rows. Gives those who are none any more.
    fn update_peers(&self, others: &BTreeSet<ReplicaId>) -> Vec<ReplicaId> {
        // Held while the log is asked: what it takes from now on is settled with the newcomer by name.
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

    /// Waits until the map that was taken in is of that epoch, or a newer one.
    pub(super) async fn wait_for_epoch(&self, epoch: u64, wait_timeout: Duration) -> bool {
        let mut epochs = self.epoch.subscribe();
        matches!(timeout(wait_timeout, epochs.wait_for(|known| *known >= epoch)).await, Ok(Ok(_)))
    }

    /// How this copy stands, as the map says.
    pub(super) fn replica_state(&self) -> ReplicaState {
        let config = self.config.load();
        config.replicas.iter().find(|row| row.replica == self.id).map_or(ReplicaState::Member, |row| row.state)
    }

    /// Whether a newcomer has told this copy that it is ready.
    pub(super) fn is_joint(&self) -> bool {
        self.shard.marks().joint_epoch >= self.config.load().settings.epoch
    }

    /// Whether that replica, on that node, is one of the shard's.
    pub(crate) fn has_member(&self, sender: (ReplicaId, NodeId)) -> bool {
        self.config.load().replicas.iter().any(|row| row.address() == sender)
    }

    /// The shard's other replicas, be it one that comes or one that goes.
    pub(super) fn others(&self) -> Vec<(ReplicaId, NodeId)> {
        others(&self.config.load(), self.shared.me()).collect()
    }

    /// Why it is gone, if it is.
    pub(super) fn stop_reason(&self) -> Option<&str> {
        self.stop_reason.get().map(String::as_str)
    }

    /// Takes part no more.
    pub(crate) fn stop(&self, why: &str) {
        let _ = self.stop_reason.set(why.to_owned());
        self.log.end();
        self.queue.close();
    }

    /// Stamps given out from now on are above this one: a version must win over what it was written after.
    pub(super) fn observe(&self, stamp: Stamp) {
        self.allocator.observe(stamp);
        // So that whoever hears from here writes above it elsewhere, too. One too far ahead is no clock's (rule T1).
        let _ = self.shared.hlc.observe(stamp);
    }

    /// A stamp above everything seen in this shard, and above what it has promised to leave alone.
    pub(super) fn next_stamp(&self) -> Stamp {
        self.shared.hlc.now().max(self.allocator.highest().max(self.shard.marks().gc_fence).next())
    }

    /// A record was taken that nobody is owed.
    pub(super) fn ack_for_all_peers(&self, index: u64) {
        for (replica, watermark) in self.watermark.lock().iter_mut() {
            if watermark.ack(index) {
                self.shard.ack_up_to(*replica, watermark.up_to());
            }
        }
    }

    /// That replica has what the record says.
    pub(super) fn ack_for_peer(&self, replica: ReplicaId, index: u64) {
        let mut watermark = self.watermark.lock();
        let Some(watermark) = watermark.get_mut(&replica) else { return };
        if watermark.ack(index) {
            self.shard.ack_up_to(replica, watermark.up_to());
        }
    }

    /// That replica has missed what the record says: it is owed the keys. The record counts as settled only once they
    /// are noted.
    pub(super) async fn add_hints(&self, replica: ReplicaId, index: u64, writes: Arc<Vec<(Bytes, Version)>>) {
        let Some(up_to) = self.watermark.lock().get(&replica).map(AckWatermark::up_to) else { return };
        let shard = self.shard.clone();
        match self.shared.env.blocking.run(move || shard.add_hints(replica, &writes, up_to)).await {
            Ok(()) => self.ack_for_peer(replica, index),
            // The log keeps the record, and the next life owes it.
            Err(error) => poison_if_fatal(&self.shared.health, &error),
        }
    }

    /// One round of the retention chore: what a crash would not need is forgotten. Called every second.
    ///
    /// # Errors
    /// What went wrong, for people.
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

    /// What an answer from here guarantees.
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

    /// The receipt of a read.
    pub(super) fn read_receipt(&self, level: ReadLevel, version: Option<Version>, seen: VersionVector) -> Receipt {
        Receipt { level: Some(level), ..self.receipt(version, seen) }
    }

    /// The receipt of a write that so many replicas have.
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

    /// How it is doing. A leaderless replica has no term and no leader; its log is its own.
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
