//! Leader transfer, and elections that this replica starts without waiting for openraft's timeout.
//!
//! **Invariant.** Leadership goes only to a voter that is alive, eligible and nearly caught up.

use super::{
    group::Group,
    metrics,
    state::{GroupState, RaftRole},
    types::{LogId, Metrics},
};
use kvorum_api::ReplicaId;
use openraft::async_runtime::{Instant as _, watch::WatchReceiver as _};
use std::{sync::atomic::Ordering, time::Duration};
use tokio::time::{Instant, timeout, timeout_at};

/// Maximum lag, in entries, of a leader transfer target. It catches up while new writes are blocked.
const TRANSFER_LAG_MAX: u64 = 1_024;

/// The interval between election attempts after the leader is lost.
const CAMPAIGN_INTERVAL: Duration = Duration::from_millis(100);

/// Transfers leadership to the best follower that is caught up and alive. Returns whether this replica no longer
/// leads. openraft stops serving as soon as a transfer starts and never resumes, so unresponsive followers are not
/// chosen.
pub(super) async fn transfer_leadership(group: &Group, time_limit: Duration) -> bool {
    let deadline = Instant::now() + time_limit;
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
    if !group.core.is_leading() || !is_ready {
        return false;
    }
    tracing::info!(
        shard = %group.core.shard_id(), %transferee, "transferring leadership to the replica named in the cluster map"
    );
    metrics::leader_transferred();
    group.core.start_transfer();
    matches!(
        group.call_raft(move |raft| async move { raft.trigger().transfer_leader(transferee.0).await }).await,
        Ok(())
    )
}

/// Whether a leader transfer failed: this replica is still leader, but openraft lets it neither propose nor send
/// heartbeats while it remains so.
pub(crate) fn is_stuck_in_transfer(group: &Group) -> bool {
    let wait_timeout = group.core.context.timing.election_max;
    group.core.transferring_since().is_some_and(|since| since.elapsed() > wait_timeout)
        && !group.snapshot_receiver.is_busy()
}

async fn wait_for_step_down(group: &Group) {
    let Some(mut metrics) = group.core.metrics() else { return };
    while group.core.is_leading() {
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Campaigns now, with a pre-vote so that a hopeless attempt does not raise the term.
async fn campaign(group: &Group) {
    let is_electable = group.core.is_electable.load(Ordering::Relaxed);
    // A triggered election ignores openraft's `elect` switch, and the lease promise also forbids voting for
    // oneself.
    if is_electable && group.core.lease.check_vote_allowed(false).is_ok() {
        let _ = group.call_raft(|raft| async move { raft.trigger().elect(true).await }).await;
    }
}

/// Waits at most `wait_timeout` until this replica leads or stops, or follows a term and leader other than
/// `previous`.
pub(crate) async fn wait_for_leader(group: &Group, previous: (u64, Option<ReplicaId>), wait_timeout: Duration) {
    let Some(mut metrics) = group.core.metrics() else { return };
    let elected = async {
        loop {
            match group.core.role() {
                RaftRole::Leader { .. } | RaftRole::Stopped { .. } => return,
                RaftRole::Follower { leader: Some(_) } if group.core.known_leader() != previous => return,
                RaftRole::Follower { .. } => {}
            }
            if metrics.changed().await.is_err() {
                return;
            }
        }
    };
    let _ = timeout(wait_timeout, elected).await;
}

/// Campaigns repeatedly until there is another term or leader than the given, since the other replicas may notice the
/// lost leader slightly later.
pub(crate) async fn campaign_until_elected(group: &Group, (term, previous): (u64, Option<ReplicaId>)) {
    let deadline = Instant::now() + 2 * group.core.context.timing.election_max;
    while Instant::now() < deadline {
        let (now, leader) = group.core.known_leader();
        if group.core.is_leading() || (leader.is_some() && (now, leader) != (term, previous)) || group.is_stopped() {
            return;
        }
        campaign(group).await;
        tokio::time::sleep(CAMPAIGN_INTERVAL).await;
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
fn is_transferee(core: &GroupState, metrics: &Metrics, voter: u64) -> bool {
    let is_voter = voter != core.replica.0 && metrics.membership_config.voter_ids().any(|known| known == voter);
    let last_ack = metrics.heartbeat.as_ref().and_then(|last_ack| last_ack.get(&voter).copied().flatten());
    let is_alive = last_ack.is_some_and(|moment| moment.elapsed() < core.context.timing.election_min);
    let matched = metrics.replication.as_ref().and_then(|matched| matched.get(&voter).copied().flatten());
    let last = metrics.last_log_index.unwrap_or(0);
    let is_caught_up = matched.is_some_and(|log_id: LogId| log_id.index + TRANSFER_LAG_MAX >= last);
    is_voter && is_alive && is_caught_up && core.is_follower_electable(voter)
}
