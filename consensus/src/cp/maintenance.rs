//! Background maintenance of a Raft replica: TTL expiry, flushing, log compaction and leader transfer.
//!
//! Called by the node's periodic tasks. Decisions are pure functions of openraft's metrics.

use super::{
    group::Group,
    state::{GroupState, RaftRole},
    types::{LogId, Metrics},
};
use bytes::Bytes;
use kvorum_api::{NodeId, WriteError};
use kvorum_storage::{
    Outcome, StorageError,
    command::{Command, Settings},
};
use openraft::async_runtime::{Instant as _, watch::WatchReceiver};
use std::{sync::atomic::Ordering, time::Duration};
use tokio::time::{Instant, timeout, timeout_at};

/// Maximum `expire` commands per round. The rest wait for the next round.
const EXPIRES_MAX: u32 = 16;

/// Timeout of one `expire` or `configure` command.
const EXPIRE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time limit on changelog trimming per round, so that log compaction is not delayed.
const TRIM_TIME_LIMIT: Duration = Duration::from_secs(1);

/// The log is not retained for a follower silent for longer than this. It gets a snapshot when it returns.
const FOLLOWER_SILENCE_MAX: Duration = Duration::from_secs(60);

/// Purge once this much flushed log has accumulated, even if the journal is within its limit.
const PURGE_BYTES: u64 = 32 << 20;

/// When the journal is over its limit, flush only if this group's unflushed log is at least `1 / FLUSH_SHARE` of the
/// limit. Less would not bring the journal back under it.
const FLUSH_SHARE: u64 = 16;

/// How long to wait for openraft to register a snapshot before leaving the purge to the next round.
const SNAPSHOT_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum lag, in entries, of a leader transfer target. It catches up while new writes are blocked.
const TRANSFER_LAG_MAX: u64 = 1_024;

impl Group {
    /// Sets whether this replica may campaign (not with a suspect clock or a full disk). An ineligible leader transfers
    /// leadership.
    pub async fn set_electable(&self, is_electable: bool) {
        let was_electable = self.core.is_electable.swap(is_electable, Ordering::Relaxed);
        if was_electable != is_electable {
            self.refresh_campaigning();
        }
        if !is_electable && self.is_leader() {
            self.transfer_leadership(2 * self.core.context.timing.election_max).await;
        }
    }

    /// Transfers leadership to the best follower that is caught up and alive. Returns whether this replica no longer
    /// leads. openraft stops serving as soon as a transfer starts and never resumes, so unresponsive followers are not
    /// chosen.
    pub async fn transfer_leadership(&self, time_limit: Duration) -> bool {
        let deadline = Instant::now() + time_limit;
        loop {
            if !self.is_leader() {
                return true;
            }
            let Some(transferee) = self.core.with_metrics(|metrics| best_transferee(&self.core, metrics)).flatten()
            else {
                if Instant::now() >= deadline {
                    return false;
                }
                tokio::time::sleep(self.core.context.timing.heartbeat.min(time_limit)).await;
                continue;
            };
            tracing::info!(shard = %self.core.shard_id(), transferee, "transferring leadership");
            self.core.start_transfer();
            let result =
                self.call_raft(move |raft| async move { raft.trigger().transfer_leader(transferee).await }).await;
            if !matches!(result, Ok(())) {
                return true;
            }
            // The transferee's election ends the attempt. If it fails, another election follows once the lease expires.
            let attempt = deadline.min(Instant::now() + self.core.context.timing.election_max);
            let _ = timeout_at(attempt, self.wait_for_step_down()).await;
            if Instant::now() >= deadline {
                return !self.is_leader();
            }
        }
    }

    /// One round of TTL expiry: the leader proposes `expire` if a key is due. Called every 250 ms.
    pub async fn expire_due(&self) {
        self.check_health().await;
        if !self.is_leader() || !self.core.is_electable.load(Ordering::Relaxed) {
            return;
        }
        if self.shard().state().settings.is_none() {
            self.queue.wake();
            return;
        }
        let Ok(_guard) = self.expiring.try_lock() else { return };
        for _ in 0..EXPIRES_MAX {
            let now_ms = self.core.context.hlc.physical_ms();
            if self.shard().state().next_expiry_ms.is_none_or(|due_ms| due_ms > now_ms) {
                return;
            }
            match self.propose(Command::Expire { up_to_ms: now_ms }, EXPIRE_TIMEOUT, Bytes::new()).await {
                Ok(decided) if matches!(decided.outcome, Outcome::Expired { more: true, .. }) => {}
                Ok(_) => return,
                Err(error) => {
                    tracing::debug!(shard = %self.core.shard_id(), %error, "could not propose expiry of due keys");
                    return;
                }
            }
        }
    }

    /// Proposes new settings. Does nothing until the initial settings are applied.
    ///
    /// # Errors
    /// The same as for a write.
    pub(crate) async fn configure(&self, settings: Settings) -> Result<(), WriteError> {
        if self.shard().state().settings.is_none() {
            return Ok(());
        }
        self.propose(Command::Configure(settings), EXPIRE_TIMEOUT, Bytes::new()).await.map(|_| ())
    }

    /// One round of retention: trims the changelog, flushes, snapshots and purges the log if the journal is over its
    /// limit, then runs the replica consistency check. Called every second.
    pub async fn run_retention(&self) {
        self.snapshot_receiver.sweep().await;
        let retained = match self.trim_changelog().await {
            Ok(()) => self.compact_log().await,
            failed => failed,
        };
        if let Err(error) = retained {
            self.core.store.poison_if_fatal(&error);
            tracing::warn!(shard = %self.core.shard_id(), %error, "retention failed");
        }
        self.check_consistency().await;
    }

    /// Trims in bounded steps, so that other shards get a turn. The rest is left to the next round.
    async fn trim_changelog(&self) -> Result<(), StorageError> {
        let budget = self.core.context.size_limits;
        let age_ms_max = budget.change_age_max.as_millis() as u64;
        let bytes_max = self.core.context.health.changelog_bytes_max(budget.change_bytes_max);
        let until = Instant::now() + TRIM_TIME_LIMIT;
        loop {
            let shard = self.shard().clone();
            let step = move || shard.trim_changelog(age_ms_max, bytes_max);
            match self.core.context.env.blocking.maintenance().run(step).await {
                Ok(collected) if collected.more && Instant::now() < until => {}
                Ok(_) | Err(StorageError::Installing) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    async fn compact_log(&self) -> Result<(), StorageError> {
        let store = &self.core.store;
        let budget = self.core.context.size_limits;
        let is_over_limit = store.journal.status().bytes > budget.journal_bytes_max;
        let applied = self.shard().watch_applied().borrow().as_ref().copied();
        let mut flushed = store.flushed().await?;
        let index = flushed.map(|position| position.index);
        let unflushed = store.with_bounds(|bounds| bounds.bytes.after(index));
        if is_over_limit && flushed < applied && unflushed >= budget.journal_bytes_max / FLUSH_SHARE {
            // One flush covers all shards, so the next shard finds its position already flushed.
            let (engine, shard) = (store.engine.clone(), self.shard().clone());
            let flush = move || if shard.flushed()?.position > flushed { Ok(()) } else { engine.flush() };
            store.blocking.maintenance().run(flush).await?;
            flushed = store.flushed().await?;
        }
        store.persist_purge(flushed)?;
        let keep_from = self.keep_from();
        let Some(flushed) = flushed else { return Ok(()) };
        let upto = match keep_from.checked_sub(1) {
            Some(last) => flushed.index.min(last),
            // No leader has reported what followers need, so purge only if the journal is over its limit.
            None if is_over_limit => flushed.index,
            None => return Ok(()),
        };
        let (purged, purgeable) = store.with_bounds(|bounds| {
            let purged = bounds.purged.map(|log_id| log_id.index);
            (purged, bounds.bytes.after(purged).saturating_sub(bounds.bytes.after(Some(upto))))
        });
        let is_worth_it = purgeable > PURGE_BYTES || (is_over_limit && purgeable > 0);
        if is_worth_it && purged.is_none_or(|purged| purged < upto) {
            self.purge(upto).await;
        }
        Ok(())
    }

    /// Purges the start of the log so that a new replica gets a snapshot instead of the shard's whole history.
    /// Ingesting rows is much cheaper than applying every entry, and respects the rate limit for moves. Does nothing if
    /// the log cannot be purged now, or while a live member has not yet responded to this leader.
    ///
    /// # Errors
    /// Engine or journal errors.
    pub(crate) async fn purge_log_for_new_replica(&self, is_lost: impl Fn(NodeId) -> bool) -> Result<(), StorageError> {
        let store = &self.core.store;
        let (purged, bytes) = store.with_bounds(|bounds| (bounds.purged, bounds.bytes.after(None)));
        if purged.is_some() || bytes <= self.core.context.size_limits.joining_log_bytes_max {
            return Ok(());
        }
        let me = self.core.replica.0;
        let has_silent_member = self.core.with_metrics(|metrics| {
            let has_responded = |replica: &u64| {
                metrics.heartbeat.as_ref().is_some_and(|acks| acks.get(replica).is_some_and(Option::is_some))
            };
            let mut members = metrics.membership_config.nodes();
            members.any(|(replica, member)| *replica != me && !is_lost(member.node) && !has_responded(replica))
        });
        if has_silent_member != Some(false) {
            return Ok(());
        }
        let mut flushed = store.flushed().await?;
        if flushed.is_none_or(|flushed| flushed.index == 0) {
            let engine = store.engine.clone();
            store.blocking.maintenance().run(move || engine.flush()).await?;
            flushed = store.flushed().await?;
        }
        // Any purged prefix is enough: a replica that lacks the first entry gets a snapshot.
        let upto = flushed.map_or(0, |flushed| flushed.index).min(self.keep_from().saturating_sub(1));
        if upto > 0 {
            self.purge(upto).await;
        }
        Ok(())
    }

    /// Purges the log up to `upto`, which must be flushed.
    async fn purge(&self, upto: u64) {
        if !matches!(self.call_raft(|raft| async move { raft.trigger().snapshot().await }).await, Ok(())) {
            return;
        }
        // openraft purges only entries covered by a snapshot, and registers the snapshot asynchronously.
        if let Some(mut metrics) = self.core.metrics() {
            let snapshot_built = async {
                while self.core.with_metrics(|metrics| metrics.snapshot.is_none_or(|log_id| log_id.index < upto))
                    == Some(true)
                {
                    if metrics.changed().await.is_err() {
                        return;
                    }
                }
            };
            let _ = timeout(SNAPSHOT_WAIT_TIMEOUT, snapshot_built).await;
        }
        tracing::debug!(shard = %self.core.shard_id(), upto, "purging the log");
        let _ = self.call_raft(move |raft| async move { raft.trigger().purge_log(upto).await }).await;
    }

    /// First log index that a follower still needs; 0 = unknown. The leader computes it and sends it with its appends,
    /// and every replica honours it.
    fn keep_from(&self) -> u64 {
        let followers = self.core.with_metrics(|metrics| {
            let is_leading = metrics.state == openraft::ServerState::Leader;
            is_leading.then(|| first_needed_index(&self.core, metrics))
        });
        if let Some(Some(keep_from)) = followers {
            self.core.keep_from.store(keep_from, Ordering::Relaxed);
        }
        self.core.keep_from.load(Ordering::Relaxed)
    }

    /// Stops the replica if the node is poisoned, and transfers leadership if the local journal sync is overdue.
    async fn check_health(&self) {
        if let Some(why) = self.core.context.health.causes().poisoned {
            if self.core.stopped.get().is_none() {
                if self.is_leader() {
                    self.transfer_leadership(self.core.context.timing.heartbeat).await;
                }
                self.shut_down(&format!("poisoned: {why}")).await;
            }
            return;
        }
        let overdue = Duration::from_micros(self.core.store.journal.status().sync_pending_us);
        if overdue > self.core.context.timing.election_max && self.is_leader() {
            tracing::warn!(shard = %self.core.shard_id(), ?overdue, "local journal sync is overdue; transferring leadership");
            self.transfer_leadership(self.core.context.timing.heartbeat).await;
        }
    }

    fn is_leader(&self) -> bool {
        matches!(self.core.role(), RaftRole::Leader { .. })
    }

    async fn wait_for_step_down(&self) {
        let Some(mut metrics) = self.core.metrics() else { return };
        while self.is_leader() {
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }
}

/// The valid transfer target with the longest log.
fn best_transferee(core: &GroupState, metrics: &Metrics) -> Option<u64> {
    let matched = metrics.replication.as_ref()?;
    let candidates = metrics.membership_config.voter_ids().filter(|voter| is_transferee(core, metrics, *voter));
    candidates
        .filter_map(|voter| matched.get(&voter).copied().flatten().map(|log_id: LogId| (log_id.index, voter)))
        .max_by_key(|(index, voter)| (*index, std::cmp::Reverse(*voter)))
        .map(|(_, voter)| voter)
}

/// Whether `voter` is a valid leader transfer target: another voter that is alive, eligible and nearly caught up.
pub(crate) fn is_transferee(core: &GroupState, metrics: &Metrics, voter: u64) -> bool {
    let is_voter = voter != core.replica.0 && metrics.membership_config.voter_ids().any(|known| known == voter);
    let last_ack = metrics.heartbeat.as_ref().and_then(|last_ack| last_ack.get(&voter).copied().flatten());
    let is_alive = last_ack.is_some_and(|moment| moment.elapsed() < core.context.timing.election_min);
    let matched = metrics.replication.as_ref().and_then(|matched| matched.get(&voter).copied().flatten());
    let last = metrics.last_log_index.unwrap_or(0);
    let is_caught_up = matched.is_some_and(|log_id: LogId| log_id.index + TRANSFER_LAG_MAX >= last);
    is_voter && is_alive && is_caught_up && core.is_follower_electable(voter)
}

/// The first log index needed by any follower that responded recently and whose lag is within the limit.
fn first_needed_index(core: &GroupState, metrics: &Metrics) -> u64 {
    let end = metrics.last_log_index.map_or(0, |last| last + 1);
    let Some(matched) = &metrics.replication else { return end };
    let members = metrics.membership_config.nodes().map(|(replica, _)| *replica);
    let needs = members.filter(|replica| *replica != core.replica.0).filter_map(|replica| {
        let last_ack = metrics.heartbeat.as_ref().and_then(|last_ack| last_ack.get(&replica).copied().flatten());
        let is_recent = last_ack.is_some_and(|moment| moment.elapsed() < FOLLOWER_SILENCE_MAX);
        let matched_index = matched.get(&replica).copied().flatten().map(|log_id| log_id.index);
        // Keep the log after a snapshot in flight, or the follower would need another snapshot.
        let matched_index = matched_index.max(core.snapshot_index_for(replica));
        let lag_bytes = core.store.with_bounds(|bounds| bounds.bytes.after(matched_index));
        let is_affordable = lag_bytes <= core.context.size_limits.follower_log_bytes_max;
        (is_recent && is_affordable).then(|| matched_index.map_or(0, |matched_index| matched_index + 1))
    });
    // 0 means "unknown". Entry 0 is the initial membership, which a snapshot carries too.
    needs.min().unwrap_or(end).min(end).max(1)
}
