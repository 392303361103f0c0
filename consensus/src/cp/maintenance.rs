//! Background maintenance of a Raft replica: changelog trimming, flushing, log compaction and health checks.
//!
//! Called by the node's periodic tasks. Decisions are pure functions of openraft's metrics.

use super::{group::Group, state::GroupState, types::Metrics};
use crate::shared::context::NodeContext;
use kvorum_api::NodeId;
use kvorum_storage::{StorageError, planted};
use openraft::async_runtime::{Instant as _, watch::WatchReceiver};
use std::{sync::atomic::Ordering, time::Duration};
use tokio::time::{Instant, timeout};

/// Time limit on changelog trimming per round, so that log compaction is not delayed.
const TRIM_TIME_LIMIT: Duration = Duration::from_secs(1);

/// A disk hangs if one sync takes more than this many maximum election timeouts.
const HANG_TIMEOUTS: u32 = 7;

/// The log is not retained for a follower silent for longer than this. It gets a snapshot when it returns.
const FOLLOWER_SILENCE_MAX: Duration = Duration::from_secs(60);

/// Purge once this much flushed log has accumulated, even if the journal is within its limit.
const PURGE_BYTES: u64 = 32 << 20;

/// When the journal is over its limit, flush only if this group's unflushed log is at least `1 / FLUSH_SHARE` of the
/// limit. Less would not bring the journal back under it.
const FLUSH_SHARE: u64 = 16;

/// How long to wait for openraft to register a snapshot before leaving the purge to the next round.
const SNAPSHOT_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) fn is_journal_over_limit(context: &NodeContext) -> bool {
    context.env.journal.status().bytes > context.size_limits.journal_bytes_max
}

pub(super) async fn compact_log(group: &Group) -> Result<(), StorageError> {
    let store = &group.core.store;
    let budget = group.core.context.size_limits;
    let is_over_limit = is_journal_over_limit(&group.core.context);
    let applied = group.shard().watch_applied().borrow().as_ref().copied();
    let mut flushed = store.flushed().await?;
    let index = flushed.map(|position| position.index);
    let unflushed = store.with_bounds(|bounds| bounds.bytes.after(index));
    if is_over_limit && flushed < applied && unflushed >= budget.journal_bytes_max / FLUSH_SHARE {
        // One flush covers all shards, so the next shard finds its position already flushed.
        let engine = store.engine.clone();
        let shard = group.shard().clone();
        let flush = move || if shard.flushed()?.position > flushed { Ok(()) } else { engine.flush() };
        store.blocking.maintenance().run(flush).await?;
        flushed = store.flushed().await?;
    }
    store.persist_purge(flushed)?;
    let keep_from = keep_from(&group.core);
    let Some(flushed) = flushed else { return Ok(()) };
    let upto = match keep_from.checked_sub(1) {
        Some(last) => flushed.index.min(last),
        // No leader has reported what followers need, so purge only if the journal is over its limit.
        None if is_over_limit => flushed.index,
        None => return Ok(()),
    };
    let upto = upto.min(purge_limit(group));
    let (purged, purgeable) = store.with_bounds(|bounds| {
        let purged = bounds.purged.map(|log_id| log_id.index);
        (purged, bounds.bytes.after(purged).saturating_sub(bounds.bytes.after(Some(upto))))
    });
    let is_worth_it = purgeable > PURGE_BYTES || (is_over_limit && purgeable > 0);
    if is_worth_it && upto > 0 && purged.is_none_or(|purged| purged < upto) {
        purge(group, upto).await;
    }
    Ok(())
}

/// Purges the start of the log so that a new replica gets a snapshot instead of the shard's whole history.
/// Ingesting rows is much cheaper than applying every entry, and respects the rate limit for moves. Does nothing if
/// the log cannot be purged now, or while a live member has not yet responded to this leader.
///
/// # Errors
/// Engine or journal errors.
pub(crate) async fn purge_log_for_new_replica(
    group: &Group,
    is_lost: impl Fn(NodeId) -> bool,
) -> Result<(), StorageError> {
    let store = &group.core.store;
    let (purged, bytes) = store.with_bounds(|bounds| (bounds.purged, bounds.bytes.after(None)));
    if purged.is_some() || bytes <= group.core.context.size_limits.joining_log_bytes_max {
        return Ok(());
    }
    let me = group.core.replica.0;
    let has_silent_member = group.core.with_metrics(|metrics| {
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
    let upto = flushed.map_or(0, |flushed| flushed.index).min(keep_from(&group.core).saturating_sub(1));
    let upto = upto.min(purge_limit(group));
    if upto > 0 {
        purge(group, upto).await;
    }
    Ok(())
}

/// Purges the log of a sealed shard whose children are ready, if the journal is over its limit. Otherwise the log is
/// kept for a member that missed the seal. The start of the log is purged in any case, because a replica that was added
/// after the split takes no entry until it has had a snapshot.
pub(crate) async fn purge_sealed_log(group: &Group) {
    let store = &group.core.store;
    let is_kept = !is_journal_over_limit(&group.core.context) && !planted!("late-node-erases-rows");
    let needed_from = if is_kept { 2 } else { keep_from(&group.core).max(2) };
    let upto = store.cached_flushed_index().min(needed_from - 1).min(before_last_entry(group));
    if upto > 0 && store.with_bounds(|bounds| bounds.purged.is_none_or(|purged| purged.index < upto)) {
        purge(group, upto).await;
    }
}

/// The last index that may be purged, or 0 for a sealed shard. A lagging member inherits the children's state only if
/// it gets `Seal` from the log, so only [`purge_sealed_log`] purges the log of a sealed shard. Call this after reading
/// the flushed position, or a seal that is applied in between could be purged.
fn purge_limit(group: &Group) -> u64 {
    if group.shard().sealed().is_some() { 0 } else { before_last_entry(group) }
}

/// The last entry is never purged, because a leader that has no entry to probe its followers with sends each of them a
/// snapshot.
fn before_last_entry(group: &Group) -> u64 {
    let last = group.core.store.with_bounds(|bounds| bounds.last);
    last.map_or(0, |last| last.index.saturating_sub(1))
}

/// Purges the log up to `upto`, which must be flushed.
async fn purge(group: &Group, upto: u64) {
    if !matches!(group.call_raft(|raft| async move { raft.trigger().snapshot().await }).await, Ok(())) {
        return;
    }
    // openraft purges only entries covered by a snapshot, and registers the snapshot asynchronously.
    if let Some(mut metrics) = group.core.metrics() {
        let snapshot_built = async {
            while group.core.with_metrics(|metrics| metrics.snapshot.is_none_or(|log_id| log_id.index < upto))
                == Some(true)
            {
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        let _ = timeout(SNAPSHOT_WAIT_TIMEOUT, snapshot_built).await;
    }
    tracing::debug!(shard = %group.core.shard_id(), upto, "purging the log");
    let _ = group.call_raft(move |raft| async move { raft.trigger().purge_log(upto).await }).await;
}

/// Stops the replica if the node is poisoned, and transfers leadership if the local journal sync is overdue.
pub(super) async fn check_health(group: &Group) {
    if let Some(why) = group.core.context.health.causes().poisoned {
        if group.core.stopped.get().is_none() {
            if group.core.is_leading() {
                group.transfer_leadership(group.core.context.timing.heartbeat).await;
            }
            group.shut_down(&format!("poisoned: {why}")).await;
        }
        return;
    }
    if is_sync_overdue(&group.core) && group.core.is_leading() && !are_all_disks_slow(&group.core) {
        tracing::warn!(shard = %group.core.shard_id(), "local journal sync is overdue; transferring leadership");
        group.transfer_leadership(group.core.context.timing.heartbeat).await;
    }
}

fn is_sync_overdue(core: &GroupState) -> bool {
    Duration::from_micros(core.store.journal.status().sync_pending_us) > core.context.timing.election_max
}

/// Whether this leader's sync is overdue and all other voters are slow too. A transfer would then only cost an
/// election, which is slow as well. The result is false if the leader's disk hangs: such a leader sends no further
/// entry, and so would never learn that its followers have recovered.
pub(super) fn are_all_disks_slow(core: &GroupState) -> bool {
    let pending = Duration::from_micros(core.store.journal.status().sync_pending_us);
    let hangs = pending > HANG_TIMEOUTS * core.context.timing.election_max;
    let has_fast_follower = core.has_voter(|voter| voter != core.replica.0 && !core.progress.is_slow(voter));
    is_sync_overdue(core) && !hangs && !has_fast_follower
}

/// Trims the changelog in bounded steps, so that other shards get a turn, and leaves the rest to the next round. Then
/// measures the consumers' backlogs against the configured limit, not the smaller one of a full disk. With the smaller
/// limit, a consumer that refuses writes when its backlog is full would refuse the deletes that free the disk.
pub(super) async fn trim_changelog(core: &GroupState) -> Result<(), StorageError> {
    let budget = core.context.size_limits;
    let age_ms_max = budget.change_age_max.as_millis() as u64;
    let bytes_max = core.context.health.changelog_bytes_max(budget.change_bytes_max);
    let until = Instant::now() + TRIM_TIME_LIMIT;
    loop {
        let shard = core.store.shard.clone();
        let is_last = Instant::now() >= until;
        let step = move || {
            let has_more = shard.trim_changelog(age_ms_max, bytes_max)?.more && !is_last;
            if !has_more {
                shard.measure_backlogs(budget.change_bytes_max)?;
            }
            Ok(has_more)
        };
        match core.context.env.blocking.maintenance().run(step).await {
            Ok(true) => {}
            Ok(false) | Err(StorageError::Installing) => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}

/// First log index that a follower still needs; 0 = unknown. The leader computes it and sends it with its appends,
/// and every replica honours it.
fn keep_from(core: &GroupState) -> u64 {
    let followers = core.with_metrics(|metrics| {
        let is_leading = metrics.state == openraft::ServerState::Leader;
        is_leading.then(|| first_needed_index(core, metrics))
    });
    if let Some(Some(keep_from)) = followers {
        core.keep_from.store(keep_from, Ordering::Relaxed);
    }
    core.keep_from.load(Ordering::Relaxed)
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
