//! Pulse: what wakes a replica's Raft instance while nothing happens.
//!
//! ```text
//!   leads                        every heartbeat ─▶ it sends one, together with all other leaders of the node
//!   follows, hears its leader    nothing
//!   follows, silence             its own clock ticks some ten times a second, until it has a leader again
//! ```
//!
//! openraft looks at its timers at every tick, in every replica, and tells everybody who follows its figures: with a
//! few dozen shards in use that alone would keep a node busy. Nobody needs it while a leader speaks.
//!
//! **Invariant.** A replica whose leader has fallen silent ticks before it may stand for election, so silence leads to
//! one no later than with a clock that never rests.

use super::{
    core::{Core, Office},
    state_machine::StateMachine,
    types::{Metrics, Types},
};
use crate::config::Timing;
use kvorum_api::GroupId;
use openraft::Raft;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// Moments at which leaders of a node speak, within one heartbeat: together enough to share envelopes, and few enough
/// at a time that callers do not wait for them.
const MOMENTS: u64 = 5;

/// A share of a heartbeat within which followers have taken in what their leader said.
const ECHO: u32 = 8;

/// Whether a leader speaks unasked: not while it offers its followers to close.
#[derive(Default)]
pub(crate) struct Voice(Mutex<Spoken>);

#[derive(Default)]
struct Spoken {
    is_hushed: bool,
    last: Option<Instant>,
}

impl Voice {
    /// Says nothing from now on.
    pub(super) fn hush(&self) {
        self.0.lock().is_hushed = true;
    }

    /// Speaks again.
    pub(super) fn raise(&self) {
        self.0.lock().is_hushed = false;
    }

    /// Whether to speak now; if so, it is noted.
    fn speaks(&self) -> bool {
        let mut spoken = self.0.lock();
        if !spoken.is_hushed {
            spoken.last = Some(Instant::now());
        }
        !spoken.is_hushed
    }

    /// How much longer followers may have to do with what was said last.
    pub(super) fn echoes_for(&self, heartbeat: Duration) -> Duration {
        let last = self.0.lock().last;
        last.map_or(Duration::ZERO, |last| (heartbeat / ECHO).saturating_sub(last.elapsed()))
    }
}

/// Beats until the replica ends.
pub(super) async fn beat(core: Arc<Core>, raft: Raft<Types, StateMachine>) {
    let timing = core.context.timing;
    loop {
        sleep(until_next(core.context.env.clock.now_ms(), core.group, timing.heartbeat)).await;
        match core.office() {
            Office::Leads { term } => {
                raft.runtime_config().tick(false);
                if !is_heard_anyway(&core, term) && core.voice.speaks() && raft.trigger().heartbeat().await.is_err() {
                    return;
                }
            }
            Office::Follows { leader } => {
                let heard = core.lease.promised_at().map(|at| at.elapsed());
                let is_led = leader.is_some() && heard.is_some_and(|silence| silence < silence_max(&timing));
                raft.runtime_config().tick(!is_led);
            }
            Office::Stopped { .. } => return,
        }
    }
}

/// Whether convoys run and everybody has just answered one: a heartbeat would tell them nothing.
fn is_heard_anyway(core: &Core, term: u64) -> bool {
    let Timing { heartbeat, election_min, .. } = core.context.timing;
    let lately = heartbeat / 2;
    // A lease must outlast the longer silence.
    let is_affordable = heartbeat + lately < election_min / 2;
    let has_answered = |replica| core.answered.in_term(term, replica).is_some_and(|sent| sent.elapsed() < lately);
    let all = |metrics: &Metrics| {
        metrics.membership_config.nodes().all(|(replica, _)| *replica == core.replica.0 || has_answered(*replica))
    };
    is_affordable && core.context.convoys.leg().is_some() && core.look(all) == Some(true)
}

/// How long a leader may be silent before the clock of its followers ticks: that is looked at once a heartbeat, and one
/// more is left until the first of them may stand.
fn silence_max(timing: &Timing) -> Duration {
    timing.election_min.saturating_sub(2 * timing.heartbeat)
}

/// Until the next moment of a group. By the wall clock, which all groups of a node share: if it is wrong or leaps, they
/// beat at other moments, and never more than a heartbeat apart.
fn until_next(now_ms: u64, group: GroupId, heartbeat: Duration) -> Duration {
    let heartbeat_ms = (heartbeat.as_millis() as u64).max(1);
    let own_ms = group.0 % MOMENTS * heartbeat_ms / MOMENTS;
    Duration::from_millis(heartbeat_ms - (now_ms + heartbeat_ms - own_ms) % heartbeat_ms)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const HEARTBEAT: Duration = Duration::from_millis(250);

    #[test]
    fn groups_share_their_moments_whenever_they_began() {
        let next = |now_ms: u64, group| now_ms + until_next(now_ms, GroupId(group), HEARTBEAT).as_millis() as u64;
        assert_eq!((next(1_000, 5), next(1_249, 10), next(1_250, 5)), (1_250, 1_250, 1_500));
        assert_eq!((next(1_000, 1), next(1_050, 1)), (1_050, 1_300));
    }

    proptest! {
        #[test]
        fn no_beat_is_more_than_a_heartbeat_away(now_ms in 0..u64::MAX / 2, group: u64, ms in 1..10_000_u64) {
            let next = until_next(now_ms, GroupId(group), Duration::from_millis(ms));
            prop_assert!(!next.is_zero() && next <= Duration::from_millis(ms));
        }
    }

    #[test]
    fn there_is_time_to_tick_before_anybody_may_stand() {
        let timing = Timing::default();
        assert!(silence_max(&timing) + 2 * timing.heartbeat <= timing.election_min);
        let hasty = Timing { heartbeat: timing.election_min, ..timing };
        assert_eq!(silence_max(&hasty), Duration::ZERO, "its clock never rests");
    }
}
