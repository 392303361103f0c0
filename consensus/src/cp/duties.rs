//! What a replica does unasked: expire, flush, purge, hand over.
//!
//! Called by the node's chores. Decisions are pure functions over figures; the code around them only carries them out.

use super::{
    core::{GroupState, RaftRole},
    group::Group,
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

/// `expire` commands of one round of the chore; what is left comes with the next.
const EXPIRES_MAX: u32 = 16;

/// How long one of them may take.
const EXPIRE_TIMEOUT: Duration = Duration::from_secs(5);

/// After so long a round trims the diary no further: the log waits to be purged.
const TRIM_TIME_LIMIT: Duration = Duration::from_secs(1);

/// A follower that was not heard for longer is not waited for: it gets a snapshot when it comes back.
const FOLLOWER_SILENCE_MAX: Duration = Duration::from_secs(60);

/// Flushed log beyond this is purged although the journal is within its limit.
const PURGE_BYTES: u64 = 32 << 20;

/// A journal over its limit is flushed once this share of the limit is log of this group that is not flushed yet: less
/// would not bring it back under the limit.
const FLUSH_SHARE: u64 = 16;

/// How long a snapshot promise is waited for before the purge is left to the next round.
const SNAPSHOT_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Entries a follower may be behind and still be asked to lead: it catches up while nothing new is accepted.
const TRANSFER_LAG_MAX: u64 = 1_024;

impl Group {
    /// Turns standing for election on or off (a suspect clock, a full disk), and hands leadership on when off.
    pub async fn set_electable(&self, is_electable: bool) {
        let was_electable = self.core.is_electable.swap(is_electable, Ordering::Relaxed);
        if was_electable != is_electable {
            self.refresh_campaigning();
        }
        if !is_electable && self.is_leader() {
            self.transfer_leadership(2 * self.core.context.timing.election_max).await;
        }
    }

    /// Hands leadership to the best follower, if this replica leads and one is up to date and alive. openraft's leader
    /// stops serving at once and does not take it back, so nobody is asked who may not answer.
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
            tracing::info!(shard = %self.core.shard_id(), transferee, "handing leadership over");
            self.core.start_transfer();
            let result =
                self.call_raft(move |raft| async move { raft.trigger().transfer_leader(transferee).await }).await;
            if !matches!(result, Ok(())) {
                return true;
            }
            // The heir's own election ends the attempt; if it fails, another one comes after the lease.
            let attempt = deadline.min(Instant::now() + self.core.context.timing.election_max);
            let _ = timeout_at(attempt, self.wait_for_step_down()).await;
            if Instant::now() >= deadline {
                return !self.is_leader();
            }
        }
    }

    /// One round of the expiry chore: a leader logs `expire` when something is due (rule T3). Called every 250 ms.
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
                    tracing::debug!(shard = %self.core.shard_id(), %error, "could not log what is due");
                    return;
                }
            }
        }
    }

    /// Logs other settings, once the founding ones are in force (rule C1).
    ///
    /// # Errors
    /// As a write.
    pub(crate) async fn configure(&self, settings: Settings) -> Result<(), WriteError> {
        if self.shard().state().settings.is_none() {
            return Ok(());
        }
        self.propose(Command::Configure(settings), EXPIRE_TIMEOUT, Bytes::new()).await.map(|_| ())
    }

    /// One round of the retention chore: flushes, snapshots and purges when the journal is over its limit, trims the
    /// diary. Then the followers are compared with this replica. Called every second.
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

    /// In bounded steps, between which other shards take theirs; what is left comes with the next round.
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
            // One flush serves every shard: whoever comes next finds its own position flushed.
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
            // No leader has said who still needs what: only want of room is a reason.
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

    /// Has a newcomer get a snapshot where the log would tell it the whole life of the shard: taking in rows costs a
    /// fraction of applying every entry anew, and keeps to the pace of moves. Where the log cannot be shortened now, it
    /// gets the log: also while somebody who lives has not told this leader yet what it needs.
    ///
    /// # Errors
    /// The engine's or the journal's.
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
        // Its youth is enough: who lacks the first entry gets a snapshot.
        let upto = flushed.map_or(0, |flushed| flushed.index).min(self.keep_from().saturating_sub(1));
        if upto > 0 {
            self.purge(upto).await;
        }
        Ok(())
    }

    /// Has openraft forget the log up to an index that is flushed.
    async fn purge(&self, upto: u64) {
        if !matches!(self.call_raft(|raft| async move { raft.trigger().snapshot().await }).await, Ok(())) {
            return;
        }
        // openraft purges only what it knows to be in a snapshot, and hears of that a moment later.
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

    /// Entries from here on are wanted by a follower: decided by the leader, said with its appends, followed by all.
    /// 0 = nobody has said so yet.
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

    /// Ends the replica of a poisoned node, and hands over when this node's own sync is overdue (rule J6).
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
            tracing::warn!(shard = %self.core.shard_id(), ?overdue, "own sync is overdue");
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

/// The follower that would lose least by leading: alive, willing, and almost there.
fn best_transferee(core: &GroupState, metrics: &Metrics) -> Option<u64> {
    let matched = metrics.replication.as_ref()?;
    let candidates = metrics.membership_config.voter_ids().filter(|voter| is_transferee(core, metrics, *voter));
    candidates
        .filter_map(|voter| matched.get(&voter).copied().flatten().map(|log_id: LogId| (log_id.index, voter)))
        .max_by_key(|(index, voter)| (*index, std::cmp::Reverse(*voter)))
        .map(|(_, voter)| voter)
}

/// Whether a voter may be asked to lead: another one, alive, willing, and almost there.
pub(super) fn is_transferee(core: &GroupState, metrics: &Metrics, voter: u64) -> bool {
    let is_voter = voter != core.replica.0 && metrics.membership_config.voter_ids().any(|known| known == voter);
    let last_ack = metrics.heartbeat.as_ref().and_then(|last_ack| last_ack.get(&voter).copied().flatten());
    let is_alive = last_ack.is_some_and(|moment| moment.elapsed() < core.context.timing.election_min);
    let matched = metrics.replication.as_ref().and_then(|matched| matched.get(&voter).copied().flatten());
    let last = metrics.last_log_index.unwrap_or(0);
    let is_caught_up = matched.is_some_and(|log_id: LogId| log_id.index + TRANSFER_LAG_MAX >= last);
    is_voter && is_alive && is_caught_up && core.is_follower_electable(voter)
}

/// The first entry a follower worth waiting for still needs.
fn first_needed_index(core: &GroupState, metrics: &Metrics) -> u64 {
    let end = metrics.last_log_index.map_or(0, |last| last + 1);
    let Some(matched) = &metrics.replication else { return end };
    let members = metrics.membership_config.nodes().map(|(replica, _)| *replica);
    let needs = members.filter(|replica| *replica != core.replica.0).filter_map(|replica| {
        let last_ack = metrics.heartbeat.as_ref().and_then(|last_ack| last_ack.get(&replica).copied().flatten());
        let is_recent = last_ack.is_some_and(|moment| moment.elapsed() < FOLLOWER_SILENCE_MAX);
        let matched_index = matched.get(&replica).copied().flatten().map(|log_id| log_id.index);
        // Whoever gets a snapshot goes on behind it: were that gone from the log by then, another one would be sent.
        let matched_index = matched_index.max(core.snapshot_index_for(replica));
        let lag_bytes = core.store.with_bounds(|bounds| bounds.bytes.after(matched_index));
        let is_affordable = lag_bytes <= core.context.size_limits.follower_log_bytes_max;
        (is_recent && is_affordable).then(|| matched_index.map_or(0, |matched_index| matched_index + 1))
    });
    // 0 would say "unknown"; entry 0 is the founding membership, which a snapshot carries as well.
    needs.min().unwrap_or(end).min(end).max(1)
}
