//! Compares this node's clock with its peers', corrects the time that the process uses, and publishes how far that
//! time can be trusted.
//!
//! The decisions are pure functions in `clock`.
//!
//! **Invariant.** The time and the HLC are corrected before the node's health lets anything act on them.

use crate::shared::{
    clock::{
        boot::BootClock,
        jump_guard::GuardedClock,
        skew::{self, ClockVerdict, SkewCheck},
    },
    context::NodeContext,
    health::TimeBasis,
};
use kvorum_storage::planted;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// Clock samples older than this are ignored.
pub(super) const CLOCK_AGE_MAX: Duration = Duration::from_secs(10);

/// A node that has not compared its clock this long after it opened goes on alone.
const FIRST_COMPARISON_TIMEOUT: Duration = Duration::from_secs(2);

struct State {
    check: SkewCheck,
    verdict: ClockVerdict,
    /// Whether any verdict of this boot was [`ClockVerdict::Confirmed`].
    was_confirmed: bool,
    /// Whether a majority backs the time in use, or else the previous boot does and no peer has contradicted it.
    is_time_known: bool,
    /// When the handshakes began.
    opened_at: Option<Instant>,
}

impl State {
    fn is_starting(&self) -> bool {
        self.opened_at.is_none_or(|at| at.elapsed() < FIRST_COMPARISON_TIMEOUT)
    }
}

/// Judges this node's clock.
pub(super) struct ClockMonitor {
    context: Arc<NodeContext>,
    guarded_clock: Arc<GuardedClock>,
    boot: BootClock,
    state: Mutex<State>,
}

impl ClockMonitor {
    pub(super) fn new(context: Arc<NodeContext>, guarded_clock: Arc<GuardedClock>, boot: BootClock) -> Self {
        let state = State {
            check: SkewCheck::TooFewSamples,
            verdict: ClockVerdict::Unknown,
            was_confirmed: false,
            is_time_known: matches!(boot, BootClock::First | BootClock::Plausible),
            opened_at: None,
        };
        ClockMonitor { context, guarded_clock, boot, state: Mutex::new(state) }
    }

    /// How far the wall clock is ahead of the peers', if known.
    pub(super) fn ahead_ms(&self) -> Option<i64> {
        self.state.lock().check.ahead_ms()
    }

    pub(super) fn is_time_known(&self) -> bool {
        self.state.lock().is_time_known
    }

    /// Starts the time that the first comparison may take.
    pub(super) fn mark_open(&self) {
        self.state.lock().opened_at = Some(Instant::now());
        self.check();
    }

    /// Compares the clock with the peers' latest samples, and publishes the result in the node's health.
    pub(super) fn check(&self) {
        // Held throughout, so that an older result cannot replace a newer one.
        let mut state = self.state.lock();
        let nodes = self.nodes(&state);
        // Adopt a clock jump only if peer samples taken after it confirm the new time.
        if let Some(jumped_at) = self.guarded_clock.jumped_at()
            && matches!(self.check_skew(nodes, Some(jumped_at)), SkewCheck::Trusted(_))
        {
            self.guarded_clock.accept_jump();
        }
        let mut check = self.check_skew(nodes, None);
        // Nothing else limits the error of a first boot, so the dispute outlasts the peer. Any other node goes on as a
        // lone replica, since it may be the one that is right.
        if self.boot == BootClock::First && state.verdict == ClockVerdict::Unknown && check == SkewCheck::TooFewSamples
        {
            check = self.last_dispute().unwrap_or(check);
        }
        if !state.was_confirmed
            && matches!(check, SkewCheck::Suspect(_))
            && !planted!("fast-clock-collects")
            && !planted!("slow-clock-wins")
            && let Some(now_ms) = self.majority_time_ms(nodes)
        {
            self.guarded_clock.set(now_ms);
            state.verdict = ClockVerdict::Confirmed;
        }
        let has_jumped = self.guarded_clock.jumped_at().is_some();
        state.check = check;
        state.verdict = state.verdict.after(check, has_jumped);
        let suspicion = state.verdict.suspicion(check, has_jumped, self.offset_max_ms());
        if state.verdict == ClockVerdict::Confirmed {
            state.was_confirmed = true;
            state.is_time_known = true;
            self.context.hlc.rewind_if_ahead();
        } else if suspicion.is_some() {
            state.is_time_known = false;
        }
        let is_confirmed = state.verdict == ClockVerdict::Confirmed && matches!(check, SkewCheck::Trusted(_));
        let is_planted = planted!("fast-clock-collects") && matches!(check, SkewCheck::Suspect(_));
        let basis = self.basis(&state, suspicion.is_some());
        self.context.health.set_clock_confirmed(is_confirmed || is_planted);
        self.context.health.set_clock_suspect(suspicion);
        self.context.health.set_time_basis(basis);
    }

    fn basis(&self, state: &State, is_suspect: bool) -> TimeBasis {
        let hlc = &self.context.hlc;
        let is_uncompared = state.verdict == ClockVerdict::Unknown && !is_suspect;
        // Stamps follow a time that was set forward only once a new bound is durable.
        let has_old_stamps = hlc.ceiling().ms() < hlc.physical_ms();
        if state.is_starting() && (is_uncompared || has_old_stamps) {
            TimeBasis::Unchecked
        } else if !state.is_time_known || has_old_stamps && self.context.health.time_basis() != TimeBasis::Known {
            TimeBasis::Estimated
        } else {
            TimeBasis::Known
        }
    }

    /// Checks the wall clock against the recent samples that are later than `after`.
    fn check_skew(&self, nodes: usize, after: Option<Instant>) -> SkewCheck {
        let is_usable = |at: Instant| at.elapsed() <= CLOCK_AGE_MAX && after.is_none_or(|after| at > after);
        let samples = self.context.peers.peer_states().into_values().filter_map(|peer| peer.clock);
        let offsets_ms: Vec<i64> = samples.filter(|(_, at)| is_usable(*at)).map(|(offset_ms, _)| offset_ms).collect();
        match skew::check_skew(nodes, &offsets_ms, self.offset_max_ms()) {
            SkewCheck::Disputed(ahead_ms) if ahead_ms < 0 && planted!("slow-clock-wins") => SkewCheck::Trusted(0),
            check => check,
        }
    }

    /// The dispute with a peer whose latest sample, however old, disagrees.
    fn last_dispute(&self) -> Option<SkewCheck> {
        let mut samples = self.context.peers.peer_states().into_values().filter_map(|peer| peer.clock);
        let (offset_ms, _) = samples.find(|(offset_ms, _)| offset_ms.unsigned_abs() > self.offset_max_ms())?;
        Some(SkewCheck::Disputed(offset_ms.saturating_neg()))
    }

    /// The present time, if the peers that agree on it are a majority of the nodes.
    fn majority_time_ms(&self, nodes: usize) -> Option<u64> {
        let mut times_ms = Vec::new();
        for (time_ms, at) in self.context.peers.peer_states().into_values().filter_map(|peer| peer.time) {
            if at.elapsed() <= CLOCK_AGE_MAX {
                times_ms.push(time_ms.saturating_add(at.elapsed().as_millis() as u64));
            }
        }
        skew::agreed_time_ms(nodes, times_ms, self.offset_max_ms())
    }

    /// The number of nodes whose majority decides: this one, those that hold replicas, and the others that respond.
    fn nodes(&self, state: &State) -> usize {
        let peers = self.context.peers.peer_states();
        let mut others = self.context.peers.quorum_nodes();
        for (node, peer) in &peers {
            if peer.clock.is_some_and(|(_, at)| at.elapsed() <= CLOCK_AGE_MAX) {
                others.insert(*node);
            }
        }
        // The only holder is no majority by itself until the other members have had time to respond.
        if others.is_empty() && state.verdict == ClockVerdict::Unknown && state.is_starting() {
            return peers.len() + 1;
        }
        others.len() + 1
    }

    fn offset_max_ms(&self) -> u64 {
        self.context.timing.clock_offset_max.as_millis() as u64
    }
}
