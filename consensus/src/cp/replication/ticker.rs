//! Heartbeat and election ticks of a Raft replica.
//!
//! ```text
//!   leader                       sends a heartbeat every interval, aligned with the node's other leaders
//!   follower, leader active      no ticks
//!   follower, leader silent      ticks about ten times a second until it has a leader again
//! ```
//!
//! On every tick openraft checks its timers and wakes all metrics watchers. With a few dozen active shards that alone
//! keeps a node busy, so ticks are disabled while there is an active leader.
//!
//! **Invariant.** A follower of a silent leader resumes ticking before its election timeout, so an election starts no
//! later than with continuous ticks.

use crate::{
    config::Timing,
    cp::{
        state::{GroupState, RaftRole},
        storage::state_machine::StateMachine,
        types::{Metrics, Types},
    },
};
use kvorum_api::GroupId;
use openraft::Raft;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// Send slots per heartbeat interval. Groups in one slot share envelopes, and several slots keep each burst too small
/// to delay requests.
const SLOTS: u64 = 5;

/// Followers are assumed to process a heartbeat within the interval divided by this.
const PROCESSING_DIVISOR: u32 = 8;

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

/// Sends heartbeats and switches ticks on and off until the replica stops.
pub(crate) async fn run_ticker(core: Arc<GroupState>, raft: Raft<Types, StateMachine>) {
    let timing = core.context.timing;
    loop {
        sleep(until_next(core.context.env.clock.now_ms(), core.group, timing.heartbeat)).await;
        match core.role() {
            RaftRole::Leader { term } => {
                raft.runtime_config().tick(false);
                if !is_heartbeat_redundant(&core, term)
                    && core.heartbeats.try_send()
                    && raft.trigger().heartbeat().await.is_err()
                {
                    return;
                }
            }
            RaftRole::Follower { leader } => {
                let since_contact = core.lease.promised_at().map(|at| at.elapsed());
                let has_active_leader =
                    leader.is_some() && since_contact.is_some_and(|silence| silence < silence_max(&timing));
                raft.runtime_config().tick(!has_active_leader);
            }
            RaftRole::Stopped { .. } => return,
        }
    }
}

/// Whether cross-shard batching is active and every replica has just acknowledged an append.
fn is_heartbeat_redundant(core: &GroupState, term: u64) -> bool {
    let Timing { heartbeat, election_min, .. } = core.context.timing;
    let recent = heartbeat / 2;
    // The lease must outlast the longer gap.
    let is_affordable = heartbeat + recent < election_min / 2;
    let has_acked = |replica| core.ack_times.in_term(term, replica).is_some_and(|sent| sent.elapsed() < recent);
    let all = |metrics: &Metrics| {
        metrics.membership_config.nodes().all(|(replica, _)| *replica == core.replica.0 || has_acked(*replica))
    };
    is_affordable && core.batcher.generation().is_some() && core.with_metrics(all) == Some(true)
}

/// How long a leader may be silent before its followers tick. This leaves one heartbeat interval to notice the silence
/// and one more before the earliest election.
fn silence_max(timing: &Timing) -> Duration {
    timing.election_min.saturating_sub(2 * timing.heartbeat)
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

    #[test]
    fn ticks_resume_before_the_election_timeout() {
        let timing = Timing::default();
        assert!(silence_max(&timing) + 2 * timing.heartbeat <= timing.election_min);
        let short_timeout = Timing { heartbeat: timing.election_min, ..timing };
        assert_eq!(silence_max(&short_timeout), Duration::ZERO, "ticks never pause");
    }
}
