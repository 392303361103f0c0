//! Interval durability: writes are acknowledged before fsync, and a replica is repaired after an unclean shutdown.
//!
//! Each boot persists a start marker, and a clean-shutdown marker when it stops. A boot that finds no shutdown marker
//! may have lost acknowledged writes. It requests a full repair from every other member, and until these finish it
//! neither coordinates nor counts towards a quorum. A joining replica is asked only once it is a member: until then it
//! may lack the writes of the one that it replaces.
//!
//! The node may have restarted with an old map, so it also waits for members that it learns of later. The recovery ends
//! when all members of a map that the metadata leader has confirmed in this boot have repaired it.
//!
//! Peers assume that the replica still has what it acknowledged, and would hand it the dots of writes that it lost. So
//! a version vector handover names the boot of the replica that the sender repaired. Until the recovery ends, a
//! handover for any other boot is refused, unless the replica is eligible and the sender has repaired it.
//!
//! **Invariant.** A write that a quorum holds in memory is visible to every later quorum, unless enough of its nodes to
//! break the quorum overlap lose power within the interval.
//!
//! None of this applies to keyspaces that fsync before acknowledging.

use super::{
    codec::encode_boot,
    error::ApError,
    replica_core::{INFLIGHT_ROUNDS_MAX, Peer, ReplicaCore},
    write::queue::WriteQueue,
};
use crate::{
    metadata::MetadataService,
    net::{message::MessageKind, transport::Lane},
    shared::config::ShardConfig,
};
use kvorum_api::ReplicaId;
use kvorum_storage::{StorageError, ap_shard::DurableMarks};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, timeout};

const RPC_TIMEOUT: Duration = Duration::from_secs(5);

/// A peer that has not completed the full repair within this interval is notified again, because the peer may have
/// restarted too.
const RENOTIFY_INTERVAL: Duration = Duration::from_secs(10);

/// Time allowed for persisting the clean-shutdown marker.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Detects an unclean restart and tracks the repair that follows it.
pub(crate) struct RestartRecovery {
    core: Arc<ReplicaCore>,
    /// Whether the replica is shutting down and acknowledges nothing more.
    is_shut_down: AtomicBool,
    /// When each peer was last notified of the restart.
    notified: Mutex<BTreeMap<ReplicaId, Instant>>,
    /// Peers that have completed a full repair of this replica during this boot.
    repaired_by: Mutex<BTreeSet<ReplicaId>>,
    /// Whether the previous boot may have lost writes, and the recovery has not ended.
    was_unclean: AtomicBool,
    /// Held while the map is confirmed with the metadata leader, so that only one such check runs at a time.
    map_check: tokio::sync::Mutex<()>,
    /// The replicas whose nodes are permanently lost, while one of them is being removed.
    abandoned: Mutex<BTreeSet<ReplicaId>>,
}

impl RestartRecovery {
    pub(super) fn new(core: Arc<ReplicaCore>) -> Self {
        RestartRecovery {
            core,
            is_shut_down: Default::default(),
            notified: Default::default(),
            repaired_by: Default::default(),
            was_unclean: Default::default(),
            map_check: Default::default(),
            abandoned: Default::default(),
        }
    }

    pub(super) fn abandoned(&self) -> BTreeSet<ReplicaId> {
        self.abandoned.lock().clone()
    }

    fn was_unclean(&self) -> bool {
        self.was_unclean.load(Ordering::Acquire)
    }

    /// Whether the replica has stopped accepting writes.
    pub(super) fn is_shut_down(&self) -> bool {
        self.is_shut_down.load(Ordering::Acquire)
    }

    fn boot(&self) -> u64 {
        self.core.node.actor.start.0
    }

    /// Persists the start marker, and detects whether the previous boot shut down uncleanly.
    pub(super) async fn mark_started(&self) -> Result<(), StorageError> {
        if !self.core.is_async_durable() {
            return Ok(());
        }
        let before = self.core.shard.marks();
        self.was_unclean.store(before.last_start != before.last_clean_shutdown, Ordering::Release);
        self.update_eligibility();
        self.core.log_marks(DurableMarks { last_start: self.boot(), ..DurableMarks::default() }).await
    }

    /// Stops accepting writes and persists the clean-shutdown marker, unless the recovery has not ended.
    pub(super) async fn mark_clean_shutdown(&self, queue: &WriteQueue) {
        if !self.core.is_async_durable() || self.core.stop_reason().is_some() {
            return;
        }
        self.is_shut_down.store(true, Ordering::Release);
        queue.close();
        if self.was_unclean() {
            return;
        }
        let persist_marker = async {
            // Wait until no write round is in flight to the local log.
            let _no_writes = self.core.rounds.acquire_many(INFLIGHT_ROUNDS_MAX).await;
            self.core.log_marks(DurableMarks { last_clean_shutdown: self.boot(), ..DurableMarks::default() }).await
        };
        if !matches!(timeout(SHUTDOWN_TIMEOUT, persist_marker).await, Ok(Ok(()))) {
            let shard = self.core.shard_id();
            tracing::warn!(
                %shard,
                "could not persist the clean-shutdown marker; the next start will run a full repair"
            );
        }
    }

    /// Requests a full repair from each live member, repeatedly until it has completed one.
    pub(super) fn request_repairs(self: &Arc<Self>) {
        let abandoned = self.abandoned();
        let mut others = self.core.others().into_iter();
        if others.any(|(replica, node)| abandoned.contains(&replica) && !self.core.node.liveness.is_lost(node)) {
            self.set_abandoned(BTreeSet::new());
        }
        self.update_eligibility();
        if self.core.is_quorum_eligible() || self.is_shut_down() {
            return;
        }
        let missing = self.missing_members(&self.core.config(), &self.repaired_by.lock());
        let now = Instant::now();
        for peer in missing.into_iter().filter(|(_, node)| !self.core.node.liveness.is_lost(*node)) {
            let mut notified = self.notified.lock();
            if notified.get(&peer.0).is_none_or(|at| now.duration_since(*at) >= RENOTIFY_INTERVAL) {
                notified.insert(peer.0, now);
                let me = self.clone();
                self.core.node.tasks.spawn(async move { me.notify_unclean_restart(peer).await });
            }
        }
    }

    /// The other members that have not repaired this replica.
    fn missing_members(&self, config: &ShardConfig, repaired_by: &BTreeSet<ReplicaId>) -> Vec<Peer> {
        let members = config.replicas.iter().filter(|row| row.is_member() && row.replica != self.core.id);
        members.filter(|row| !repaired_by.contains(&row.replica)).map(|row| row.address()).collect()
    }

    /// Once every known member has repaired this replica, starts a check that the shard has no others.
    pub(super) fn start_map_check(self: &Arc<Self>, metadata: &Arc<MetadataService>) {
        if self.was_unclean() && self.missing_members(&self.core.config(), &self.repaired_by.lock()).is_empty() {
            let me = self.clone();
            let metadata = metadata.clone();
            self.core.node.tasks.spawn(async move { me.end_if_map_is_current(&metadata).await });
        }
    }

    /// Ends the recovery if the metadata leader confirms the local map and every member has repaired this replica.
    /// Otherwise each member that is added later would take this replica out of its quorums again.
    async fn end_if_map_is_current(&self, metadata: &MetadataService) {
        let Ok(_one_at_a_time) = self.map_check.try_lock() else { return };
        if Box::pin(metadata.catch_up(RPC_TIMEOUT)).await.is_err() {
            return;
        }
        let current_epoch = metadata.map().shards.get(&self.core.shard_id()).map(|row| row.epoch);
        let repaired_by = self.repaired_by.lock();
        let config = self.core.config();
        if current_epoch == Some(config.settings.epoch) && self.missing_members(&config, &repaired_by).is_empty() {
            self.was_unclean.store(false, Ordering::Release);
            self.set_needs_repair(false);
        }
    }

    async fn notify_unclean_restart(&self, peer: Peer) {
        let request = encode_boot(&self.boot());
        if let Err(error) = self.core.send(MessageKind::UncleanRestart, Lane::Control, peer, request, RPC_TIMEOUT).await
        {
            let shard = self.core.shard_id();
            let node = peer.1;
            tracing::debug!(%shard, %node, %error, "could not notify peer of the unclean restart");
            self.notified.lock().remove(&peer.0);
        }
    }

    /// Checks that `from` may hand over its dots, given the boot of this replica that it repaired.
    pub(super) fn check_vector_handover(&self, from: ReplicaId, boot: u64) -> Result<(), ApError> {
        let is_trusted =
            !self.was_unclean() || (self.core.is_quorum_eligible() && self.repaired_by.lock().contains(&from));
        if is_trusted || boot == self.boot() {
            return Ok(());
        }
        Err(ApError::HandoverForOtherBoot { replica: self.core.id, boot })
    }

    /// Records that `from` completed a full repair, if it was against this boot.
    pub(super) fn record_full_repair(&self, from: ReplicaId, boot: u64) {
        if boot != self.boot() {
            return;
        }
        self.repaired_by.lock().insert(from);
        self.update_eligibility();
    }

    /// Sets the replicas that are not waited for.
    pub(super) fn set_abandoned(&self, replicas: BTreeSet<ReplicaId>) {
        *self.abandoned.lock() = replicas;
        self.update_eligibility();
    }

    /// Stores a new configuration. If it adds a member whose repair this replica must await, the replica is made
    /// ineligible first, so that no request counts it towards a quorum of the new configuration.
    pub(super) fn store_config(&self, config: ShardConfig) {
        let repaired_by = self.repaired_by.lock();
        if self.was_unclean() && self.awaits_repair(&config, &repaired_by) {
            self.set_needs_repair(true);
        }
        self.core.log.set_ingests_runs(config.ap.ingests_runs);
        self.core.config.store(Arc::new(config));
    }

    fn update_eligibility(&self) {
        // The lock is taken before the state is read. Otherwise a slow call could set the eligibility from an older
        // configuration, or after the recovery has ended.
        let repaired_by = self.repaired_by.lock();
        if self.was_unclean() {
            self.set_needs_repair(self.awaits_repair(&self.core.config(), &repaired_by));
        }
    }

    /// Whether a member that is not abandoned has yet to repair this replica.
    fn awaits_repair(&self, config: &ShardConfig, repaired_by: &BTreeSet<ReplicaId>) -> bool {
        let abandoned = self.abandoned();
        self.missing_members(config, repaired_by).iter().any(|(replica, _)| !abandoned.contains(replica))
    }

    fn set_needs_repair(&self, needs_repair: bool) {
        if self.core.needs_repair.swap(needs_repair, Ordering::AcqRel) != needs_repair {
            let shard = self.core.shard_id();
            let replica = self.core.id;
            tracing::info!(%shard, %replica, needs_repair, "quorum eligibility changed after an unclean restart");
        }
    }
}
