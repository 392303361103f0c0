//! One copy of one leaderless shard on this node.
//!
//! **Invariant.** Every dot and every version of this node in this life is issued here, in order, and only for what the
//! log has taken; also if the shard has left the node and come back.

use super::{
    abroad::Abroad, arrive::Arrival, behind::Anew, floor::Settling, issued::Issued, joined::Ahead, log::Log,
    lost::Lost, queue::Queue, settled::Settled, start::take_up, together::Pair,
};
use crate::{
    config::ShardConfig,
    durable::poison_if_fatal,
    groups::Shared,
    metadata::Standing,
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
pub(super) const ROUNDS_MAX: usize = 2;

/// One copy of one leaderless shard on this node.
pub struct LeaderlessReplica {
    pub(super) shared: Arc<Shared>,
    pub(super) id: ReplicaId,
    pub(super) shard: Arc<ApShard>,
    pub(super) log: Arc<Log>,
    pub(super) me: Weak<LeaderlessReplica>,
    pub(super) issued: Arc<Issued>,
    pub(super) queue: Queue,
    pub(super) rounds: Arc<Semaphore>,
    pub(super) ahead: Ahead,
    pub(super) lost: Lost,
    pub(super) settled: Mutex<BTreeMap<ReplicaId, Settled>>,
    pub(super) pairs: Mutex<BTreeMap<ReplicaId, Pair>>,
    pub(super) arrival: Arrival,
    pub(super) anew: Anew,
    pub(super) settling: Settling,
    pub(super) abroad: Abroad,
    /// Above all that this node has written here in its former lives.
    pub(super) born: Stamp,
    /// The images that the changelog was last set to store.
    pub(super) changelog_images: tokio::sync::Mutex<Option<ChangeImages>>,
    config: ArcSwap<ShardConfig>,
    /// Of the newest map that was taken in.
    epoch: watch::Sender<u64>,
    ended: OnceLock<String>,
}

impl LeaderlessReplica {
    /// Opens the copy that the map places here, as the log and the engine hold it.
    pub(crate) async fn open(shared: Arc<Shared>, config: ShardConfig) -> Result<Arc<Self>, StartError> {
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
        let founders = config.founders.iter().map(|(replica, _)| *replica).collect();
        let last = take_up(&shared, shard.clone(), others.clone(), founders).await?;
        let issued = shared.issued.of(shard_id);
        issued.observe(shard.highest());
        let born = issued.highest().max(shared.hlc.now());
        let replica = Arc::new_cyclic(|me| LeaderlessReplica {
            log: Log::new(shared.clone(), shard.clone(), last, config.merging.interval),
            queue: Queue::new(shared.budget.queue_bytes_max),
            shared,
            id,
            shard,
            me: me.clone(),
            issued,
            rounds: Arc::new(Semaphore::new(ROUNDS_MAX)),
            ahead: Ahead::default(),
            lost: Lost::default(),
            settled: Mutex::new(others.into_iter().map(|replica| (replica, Settled::from(last))).collect()),
            pairs: Mutex::default(),
            arrival: Arrival::default(),
            anew: Anew::default(),
            settling: Settling::default(),
            abroad: Abroad::default(),
            born,
            changelog_images: images.into(),
            epoch: watch::Sender::new(config.settings.epoch),
            config: ArcSwap::from_pointee(config),
            ended: OnceLock::new(),
        });
        replica.begin_behind().await?;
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
        let gone = self.meet_newcomers(&others);
        let epoch = config.settings.epoch;
        let are_changes_altered = self.config.load().merging.changes != config.merging.changes;
        self.config.store(Arc::new(config));
        if let Some(me) = self.me.upgrade().filter(|_| are_changes_altered) {
            // A failure is retried and reported by the retention task.
            self.shared.tasks.spawn(async move { drop(super::changelog::configure(&me).await) });
        }
        // Whoever hears of it finds it.
        self.epoch.send_replace(epoch);
        // Nobody else may know of some writes that it had told of and that are here: they are looked for.
        let was_given_up = self.anew.given_up().is_some_and(|replica| gone.contains(&replica));
        if let (Some(me), false) = (self.me.upgrade(), gone.is_empty()) {
            self.shared.tasks.spawn(async move {
                let shard = me.shard.clone();
                let forgiven = me.shared.env.blocking.run(move || {
                    let doubted = others.into_iter().filter(|_| was_given_up);
                    doubted.into_iter().try_for_each(|one| shard.request_full_repair(one))?;
                    gone.into_iter().try_for_each(|one| shard.drop_peer(one))
                });
                // A debt that stays is forgiven by the next start.
                forgiven.await.unwrap_or_else(|error| poison_if_fatal(&me.shared.health, &error));
            });
        }
    }

    /// From now on those are the others. Whoever is new among them is owed everything, by a walk that begins once all
    /// that the log has taken until now is in the rows. Gives those who are none any more.
    fn meet_newcomers(&self, others: &BTreeSet<ReplicaId>) -> Vec<ReplicaId> {
        // Held while the log is asked: what it takes from now on is settled with the newcomer by name.
        let mut settled = self.settled.lock();
        let mut pairs = self.pairs.lock();
        let last = self.log.last();
        for newcomer in others.iter().filter(|replica| !settled.contains_key(replica)).copied().collect::<Vec<_>>() {
            self.shard.add_peers(&[(newcomer, PeerHints { acked_index: last, keys: 0, needs_full_repair: true })]);
            settled.insert(newcomer, Settled::from(last));
            pairs.insert(newcomer, Pair::since(last));
        }
        let gone: Vec<ReplicaId> = settled.keys().filter(|replica| !others.contains(replica)).copied().collect();
        for replica in &gone {
            settled.remove(replica);
            pairs.remove(replica);
        }
        gone
    }

    /// Waits until the map that was taken in is of that epoch, or a newer one.
    pub(super) async fn hear_of(&self, epoch: u64, patience: Duration) -> bool {
        let mut heard = self.epoch.subscribe();
        matches!(timeout(patience, heard.wait_for(|known| *known >= epoch)).await, Ok(Ok(_)))
    }

    /// How this copy stands, as the map says.
    pub(super) fn standing(&self) -> Standing {
        let config = self.config.load();
        config.replicas.iter().find(|row| row.replica == self.id).map_or(Standing::Member, |row| row.standing)
    }

    /// Whether a newcomer has told this copy that it is ready.
    pub(super) fn has_turned(&self) -> bool {
        self.shard.marks().joint_epoch >= self.config.load().settings.epoch
    }

    /// Whether that replica, on that node, is one of the shard's.
    pub(crate) fn knows(&self, sender: (ReplicaId, NodeId)) -> bool {
        self.config.load().replicas.iter().any(|row| row.seat() == sender)
    }

    /// The shard's other replicas, be it one that comes or one that goes.
    pub(super) fn others(&self) -> Vec<(ReplicaId, NodeId)> {
        others(&self.config.load(), self.shared.me()).collect()
    }

    /// Why it is gone, if it is.
    pub(super) fn ended(&self) -> Option<&str> {
        self.ended.get().map(String::as_str)
    }

    /// Takes part no more.
    pub(crate) fn end(&self, why: &str) {
        let _ = self.ended.set(why.to_owned());
        self.log.end();
        self.queue.close();
    }

    /// Stamps given out from now on are above this one: a version must win over what it was written after.
    pub(super) fn observe(&self, stamp: Stamp) {
        self.issued.observe(stamp);
        // So that whoever hears from here writes above it elsewhere, too. One too far ahead is no clock's (rule T1).
        let _ = self.shared.hlc.observe(stamp);
    }

    /// A stamp above everything seen in this shard, and above what it has promised to leave alone.
    pub(super) fn next_stamp(&self) -> Stamp {
        self.shared.hlc.now().max(self.issued.highest().max(self.shard.marks().gc_fence).next())
    }

    /// A record was taken that nobody is owed.
    pub(super) fn settle_with_all(&self, index: u64) {
        for (replica, settled) in self.settled.lock().iter_mut() {
            if settled.settle(index) {
                self.shard.ack_up_to(*replica, settled.up_to());
            }
        }
    }

    /// That replica has what the record says.
    pub(super) fn settle(&self, replica: ReplicaId, index: u64) {
        let mut settled = self.settled.lock();
        let Some(settled) = settled.get_mut(&replica) else { return };
        if settled.settle(index) {
            self.shard.ack_up_to(replica, settled.up_to());
        }
    }

    /// That replica has missed what the record says: it is owed the keys. The record counts as settled only once they
    /// are noted.
    pub(super) async fn owe(&self, replica: ReplicaId, index: u64, writes: Arc<Vec<(Bytes, Version)>>) {
        let Some(up_to) = self.settled.lock().get(&replica).map(Settled::up_to) else { return };
        let shard = self.shard.clone();
        match self.shared.env.blocking.run(move || shard.add_hints(replica, &writes, up_to)).await {
            Ok(()) => self.settle(replica, index),
            // The log keeps the record, and the next life owes it.
            Err(error) => poison_if_fatal(&self.shared.health, &error),
        }
    }

    /// One round of the retention chore: what a crash would not need is forgotten. Called every second.
    ///
    /// # Errors
    /// What went wrong, for people.
    pub(crate) async fn retain(&self) -> Result<(), String> {
        let is_over = self.shared.env.journal.status().bytes > self.shared.budget.journal_bytes_max;
        let retained = self.log.forget_flushed(is_over).await.and(match super::changelog::maintain(self).await {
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
            stamp: self.shared.hlc.now_told(),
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
        let at_risk = Some(self.config().merging.interval).filter(|interval| !interval.is_zero());
        let durable_replicas = if at_risk.is_some() { 0 } else { durable as u32 };
        Receipt { ack: Some(ack), durable_replicas, at_risk, ..self.receipt(Some(version), seen) }
    }

    /// How it is doing. A leaderless replica has no term and no leader; its log is its own.
    pub(super) fn describe(&self) -> ReplicaStatus {
        let (last, merged) = (self.log.last(), self.shard.merged());
        let position = Some(LogPosition { term: 0, index: merged }).filter(|position| position.index > 0);
        ReplicaStatus {
            shard: self.shard_id(),
            replica: self.id,
            role: if self.ended().is_some() { Role::Stopped } else { Role::Replica },
            term: 0,
            leader: None,
            held_up: None,
            differs: None,
            last_log_index: last,
            committed_index: merged,
            flushed_index: merged,
            purged_index: self.shared.env.journal.group(self.group_id()).purged.map_or(0, |(index, _)| index),
            staleness: None,
            state: ShardState { applied: Applied { position, ..Applied::default() }, ..ShardState::default() },
            reconciling: Some(self.reconciling()),
        }
    }
}

fn others(config: &ShardConfig, me: NodeId) -> impl Iterator<Item = (ReplicaId, NodeId)> + '_ {
    config.replicas.iter().filter(move |row| row.node != me).map(|row| row.seat())
}
