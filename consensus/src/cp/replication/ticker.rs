//! The one timer task of a Raft replica. openraft's own timers are off.
//!
//! A leader sends a heartbeat every interval, aligned with the node's other leaders, and checks its majority. Any other
//! replica campaigns when its election timer is due.

use crate::{
    cp::{
        check_quorum::{QuorumCheck, ResignReason, resign},
        election::{ElectionTimer, campaign},
        state::{GroupState, RaftRole},
        storage::state_machine::StateMachine,
        types::{Metrics, Types},
    },
    shared::config::Timing,
};
use kvorum_api::GroupId;
use openraft::{Raft, async_runtime::watch::WatchReceiver as _};
use parking_lot::Mutex;
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::time::{Instant, sleep_until, timeout};

/// Send slots per heartbeat interval. Groups in one slot share envelopes, and several slots keep each burst too small
/// to delay requests.
const SLOTS: u64 = 5;

/// Followers are assumed to process a heartbeat within the interval divided by this.
const PROCESSING_DIVISOR: u32 = 8;

/// How many maximum election timeouts a resigned leader waits before it campaigns, if it should not lead again. It has
/// the longest log, and would win. The wait gives even an unfit follower two campaigns. The wait does not grow with
/// failed terms, because the other voters may be unable to elect one of themselves.
const RESIGNED_TIMEOUTS: u32 = 6;

/// For how many maximum election timeouts a leader whose entries did not arrive takes no leadership back.
const DECLINE_TIMEOUTS: u32 = 20;

/// Pauses a leader's heartbeats while its hibernation requests are in flight.
#[derive(Default)]
pub(crate) struct HeartbeatSwitch(Mutex<SwitchState>);

#[derive(Default)]
struct SwitchState {
    is_paused: bool,
    last: Option<Instant>,
}

impl HeartbeatSwitch {
    pub(crate) fn pause(&self) {
        self.0.lock().is_paused = true;
    }

    pub(crate) fn resume(&self) {
        self.0.lock().is_paused = false;
    }

    /// Returns whether to send a heartbeat now, and if so records the time.
    fn try_send(&self) -> bool {
        let mut state = self.0.lock();
        if !state.is_paused {
            state.last = Some(Instant::now());
        }
        !state.is_paused
    }

    /// How much longer followers may be processing the last heartbeat.
    pub(crate) fn processing_time_left(&self, heartbeat: Duration) -> Duration {
        let last = self.0.lock().last;
        last.map_or(Duration::ZERO, |last| (heartbeat / PROCESSING_DIVISOR).saturating_sub(last.elapsed()))
    }
}

/// Runs until the replica stops.
pub(in crate::cp) async fn run_ticker(
    core: Arc<GroupState>,
    raft: Raft<Types, StateMachine>,
    mut timer: ElectionTimer,
) {
    let timing = core.context.timing;
    let mut quorum_check = QuorumCheck::new(0);
    // The metrics have the stored membership only once the instance runs.
    let Some(mut metrics) = core.metrics() else { return };
    let _ = timeout(timing.heartbeat, metrics.changed()).await;
    loop {
        let next_slot = Instant::now() + until_next(core.context.env.clock.now_ms(), core.group, timing.heartbeat);
        let deadline = if core.is_leading() { None } else { timer.deadline(&core) };
        sleep_until(deadline.map_or(next_slot, |deadline| deadline.min(next_slot))).await;
        match core.role() {
            RaftRole::Leader { term } => {
                core.progress.sample_commit(core.committed_index());
                if let Some(why) = quorum_check.check(&core, term) {
                    resign(&core, &raft, term, why).await;
                    let deferral = RESIGNED_TIMEOUTS * timing.election_max;
                    match why {
                        ResignReason::NoMajority => {}
                        ResignReason::NoReplication => {
                            timer.defer(deferral);
                            core.decline_transfers_for(DECLINE_TIMEOUTS * timing.election_max);
                        }
                        ResignReason::BlockedVoter => {
                            core.decline_transfers_for(DECLINE_TIMEOUTS * timing.election_max);
                        }
                        ResignReason::TransferFailed => {
                            core.record_failed_transfer();
                            if !core.is_electable.load(Ordering::Relaxed) || core.context.health.is_degraded() {
                                timer.defer(deferral);
                            }
                        }
                    }
                } else if !is_heartbeat_redundant(&core, term)
                    && core.heartbeats.try_send()
                    && raft.trigger().heartbeat().await.is_err()
                {
                    return;
                }
            }
            RaftRole::Follower { .. } => {
                if timer.deadline(&core).is_some_and(|deadline| deadline <= Instant::now()) {
                    timer.record_campaign();
                    campaign(&core, &raft).await;
                }
            }
            RaftRole::Stopped { .. } => return,
        }
    }
}

/// Whether cross-shard batching is active and every replica has just acknowledged an append.
fn is_heartbeat_redundant(core: &GroupState, term: u64) -> bool {
    let Timing { heartbeat, election_min, .. } = core.context.timing;
    let recent = heartbeat / 2;
    // Skipping a heartbeat lengthens the gap between appends by up to `recent`. The leader lease must outlast that gap,
    // or it would expire in between.
    let is_affordable = heartbeat + recent < election_min / 2;
    let has_acked = |replica| core.ack_times.in_term(term, replica).is_some_and(|sent| sent.elapsed() < recent);
    let all = |metrics: &Metrics| {
        metrics.membership_config.nodes().all(|(replica, _)| *replica == core.replica.0 || has_acked(*replica))
    };
    is_affordable && core.batcher.generation().is_some() && core.with_metrics(all) == Some(true)
}

/// The time until the group's next slot, by the wall clock that all groups of a node share. A wrong or jumping clock
/// shifts the slots, but never spaces them more than one interval apart.
fn until_next(now_ms: u64, group: GroupId, heartbeat: Duration) -> Duration {
    let heartbeat_ms = (heartbeat.as_millis() as u64).max(1);
    let own_ms = group.0 % SLOTS * heartbeat_ms / SLOTS;
    Duration::from_millis(heartbeat_ms - (now_ms + heartbeat_ms - own_ms) % heartbeat_ms)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const HEARTBEAT: Duration = Duration::from_millis(250);

    #[test]
    fn groups_share_slots_regardless_of_start_time() {
        let next = |now_ms: u64, group| now_ms + until_next(now_ms, GroupId(group), HEARTBEAT).as_millis() as u64;
        assert_eq!((next(1_000, 5), next(1_249, 10), next(1_250, 5)), (1_250, 1_250, 1_500));
        assert_eq!((next(1_000, 1), next(1_050, 1)), (1_050, 1_300));
    }

    proptest! {
        #[test]
        fn next_slot_is_at_most_one_interval_away(now_ms in 0..u64::MAX / 2, group: u64, ms in 1..10_000_u64) {
            let next = until_next(now_ms, GroupId(group), Duration::from_millis(ms));
            prop_assert!(!next.is_zero() && next <= Duration::from_millis(ms));
        }
    }
}
