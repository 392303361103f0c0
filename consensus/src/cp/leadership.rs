//! Leader transfer.
//!
//! **Invariant.** Leadership goes only to a voter that is alive and eligible, and has what was committed a heartbeat
//! ago. Writes wait while the transferee receives the remaining entries.

use super::{
    group::Group,
    metrics,
    state::GroupState,
    types::{LogId, Metrics},
};
use kvorum_api::ReplicaId;
use kvorum_storage::planted;
use openraft::async_runtime::{Instant as _, watch::WatchReceiver as _};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Transfers leadership to the best follower that is caught up and alive. Returns whether this replica no longer
/// leads. openraft stops serving as soon as a transfer starts and never resumes, so unresponsive followers are not
/// chosen. A follower that declines may be unable to commit, so the others get some time to catch up first.
pub(super) async fn transfer_leadership(group: &Group, time_limit: Duration) -> bool {
    let deadline = Instant::now() + time_limit;
    let prefers_others_until = Instant::now() + group.core.context.timing.election_min.min(time_limit / 2);
    loop {
        if !group.core.is_leading() {
            return true;
        }
        let Some(transferee) = group.core.with_metrics(|metrics| best_transferee(&group.core, metrics)).flatten()
        else {
            if Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(group.core.context.timing.heartbeat.min(time_limit)).await;
            continue;
        };
        let patience = prefers_others_until.saturating_duration_since(Instant::now());
        if !patience.is_zero() && group.core.is_follower_declining(transferee) {
            tokio::time::sleep(group.core.context.timing.heartbeat.min(patience)).await;
            continue;
        }
        tracing::info!(shard = %group.core.shard_id(), transferee, "transferring leadership");
        group.core.start_transfer();
        let result = group.call_raft(move |raft| async move { raft.trigger().transfer_leader(transferee).await }).await;
        if !matches!(result, Ok(())) {
            return true;
        }
        // The transferee's election ends the attempt. If it fails, another election follows once the lease expires.
        let attempt = deadline.min(Instant::now() + group.core.context.timing.election_max);
        let _ = timeout_at(attempt, wait_for_step_down(group)).await;
        if Instant::now() >= deadline {
            return !group.core.is_leading();
        }
    }
}

/// Transfers leadership to `transferee` if this replica leads and the target is caught up, alive and eligible.
pub(crate) async fn transfer_leader_to(group: &Group, transferee: ReplicaId) -> bool {
    let is_ready = group.core.with_metrics(|metrics| is_transferee(&group.core, metrics, transferee.0)) == Some(true);
    if !group.core.is_leading() || !is_ready || group.core.is_follower_declining(transferee.0) {
        return false;
    }
    tracing::info!(shard = %group.core.shard_id(), %transferee, "transferring leadership to a preferred replica");
    metrics::leader_transferred();
    group.core.start_transfer();
    matches!(
        group.call_raft(move |raft| async move { raft.trigger().transfer_leader(transferee.0).await }).await,
        Ok(())
    )
}

async fn wait_for_step_down(group: &Group) {
    let Some(mut metrics) = group.core.metrics() else { return };
    while group.core.is_leading() {
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// The valid transfer target with the longest log. A voter that declines transfers is chosen only if there is no other.
fn best_transferee(core: &GroupState, metrics: &Metrics) -> Option<u64> {
    let matched = metrics.replication.as_ref()?;
    let candidates = metrics.membership_config.voter_ids().filter(|voter| is_transferee(core, metrics, *voter));
    candidates
        .filter_map(|voter| matched.get(&voter).copied().flatten().map(|log_id: LogId| (log_id.index, voter)))
        .max_by_key(|(index, voter)| (!core.is_follower_declining(*voter), *index, std::cmp::Reverse(*voter)))
        .map(|(_, voter)| voter)
}

/// Whether `voter` is a valid leader transfer target: another voter that is alive, eligible and nearly caught up.
fn is_transferee(core: &GroupState, metrics: &Metrics, voter: u64) -> bool {
    let is_voter = voter != core.replica.0 && metrics.membership_config.voter_ids().any(|known| known == voter);
    let last_ack = metrics.heartbeat.as_ref().and_then(|last_ack| last_ack.get(&voter).copied().flatten());
    let is_alive = last_ack.is_some_and(|moment| moment.elapsed() < core.context.timing.election_min);
    let matched = metrics.replication.as_ref().and_then(|matched| matched.get(&voter).copied().flatten());
    let is_caught_up = matched.is_some_and(|log_id: LogId| {
        let has_earlier_commit =
            log_id.leader_id.term == metrics.current_term && log_id.index >= core.progress.earlier_commit();
        has_earlier_commit && !core.progress.is_failing(voter, metrics.current_term) || planted!("transfer-to-lagging")
    });
    is_voter && is_alive && is_caught_up && core.is_follower_electable(voter)
}
