//! Convoys: on a node whose processor is scarce, the entries of its shards leave together (rule G23).
//!
//! ```text
//!   shard 1   ─ a ─────── d ──┐                   ┌─ f ──┐
//!   shard 2   ──── b ─────────┼─▶ convoy n ───────┼─ g ──┼─▶ convoy n + 1
//!   shard 3   ─────── c ── e ─┘   one sync, one   └─ h ──┘   once n is answered, and the processor
//!                                 frame a follower           has nothing else to do
//! ```
//!
//! Many shards with a few callers each send many small entries, each at its own moment. Every one wakes three nodes
//! and finds their code and data out of the caches. Entries that leave together share syncs and frames, take each step
//! right after each other, and carry more for having waited. That is group commit, over shards.
//!
//! Waiting pays only where the processor is what is waited for anyway. So it is asked how long it takes to come to a
//! lull, and all waiting is measured by that: with time to spare nobody waits, however slow disks and networks are.
//!
//! **Invariant.** This decides when entries leave, never what counts. No entry waits for longer than
//! [`Timing::convoy_wait_max`], whatever has become of those before it.

use super::figures;
use crate::{config::Timing, env::Processor};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout, timeout_at},
};

/// Shards with entries at the same time, from which on convoys are worth a try.
const CROWD: usize = 3;

/// How long an entry waits at most for each command of the last convoy, or each busy shard: few have little to gain.
const WAIT_PER_COMMAND: Duration = Duration::from_millis(1);

/// A processor that comes to a lull sooner than this, on average, has time to spare.
const SCARCE: Duration = Duration::from_micros(300);

/// How long a lull is waited for in any case, and the most that is believed of a single wait.
const LULL_MIN: Duration = SCARCE.saturating_mul(2);

/// A convoy waits for the answers to the last one so many times as long as a lull takes to come. A shard that is far
/// away, or without a majority, leaves the processor idle: the wait for it shrinks by itself.
const LULLS_FOR_ANSWERS: u32 = 4;

/// For how long a processor with time to spare is not asked again.
const CALM_FOR: Duration = Duration::from_millis(100);

/// Convoys in a row without a crowd, after which entries leave alone again.
const THIN_MAX: u32 = 4;

/// The convoys of one node.
pub struct Convoys {
    processor: Processor,
    wait_max: Duration,
    /// The first convoy after so long begins another leg.
    leg: Duration,
    state: Mutex<State>,
    /// The number of the last one that has left.
    left: watch::Sender<u64>,
    /// Held by the one waiting proposer that sees the next convoy off.
    lead: tokio::sync::Mutex<()>,
    /// The last convoy has all its answers.
    answered: Notify,
}

#[derive(Default)]
struct State {
    /// Shards that have entries under way, alone or not.
    busy_shards: usize,
    /// Of the last convoy: its entries, how many of them are not answered, and their commands.
    entries: usize,
    unanswered: usize,
    commands: usize,
    /// Convoys that may still leave without a crowd; 0 = entries leave alone.
    credit: u32,
    /// How long a lull takes to come, smoothed.
    pressure: Duration,
    calm_until: Option<Instant>,
    /// When the last convoy left, and when it had all its answers.
    left_at: Option<Instant>,
    answered_at: Option<Instant>,
    /// The present leg, and when it began.
    leg: Option<(u64, Instant)>,
}

/// An entry's place in a convoy, until it is answered.
pub(crate) struct Place {
    convoys: Arc<Convoys>,
    number: u64,
}

/// A shard that has entries under way.
pub(crate) struct Busy(Arc<Convoys>);

impl Convoys {
    /// None has left yet.
    #[must_use]
    pub fn new(processor: Processor, timing: &Timing) -> Arc<Self> {
        Arc::new(Convoys {
            processor,
            wait_max: timing.convoy_wait_max,
            // Mostly before a rest is over.
            leg: timing.follower_rest_max * 2 / 3,
            state: Mutex::default(),
            left: watch::Sender::new(0),
            lead: tokio::sync::Mutex::new(()),
            answered: Notify::new(),
        })
    }

    /// Counts a shard as busy for as long as this is kept.
    pub(crate) fn busy(self: &Arc<Self>) -> Busy {
        self.state.lock().busy_shards += 1;
        Busy(Arc::clone(self))
    }

    /// Whether entries leave in convoys now.
    pub(crate) fn are_wanted(&self) -> bool {
        let state = self.state.lock();
        let is_crowded = state.busy_shards >= CROWD || state.credit > 0 && self.are_running(&state);
        is_crowded && !self.wait_max.is_zero() && state.calm_until.is_none_or(|until| until <= Instant::now())
    }

    /// Waits until the next convoy leaves. Whoever is dropped meanwhile holds nobody up.
    pub(crate) async fn board(self: &Arc<Self>) -> Place {
        let (mut left, came) = (self.left.subscribe(), Instant::now());
        let number = *left.borrow_and_update() + 1;
        tokio::select! {
            // Once it has left, nobody sees it off again.
            biased;
            _ = left.changed() => {}
            () = self.see_off(number, came) => {}
        }
        let mut state = self.state.lock();
        state.entries += 1;
        state.unanswered += 1;
        Place { convoys: Arc::clone(self), number: *self.left.borrow() }
    }

    /// While convoys run, their time is cut into legs: followers that can wait get their news with the first convoy of
    /// each, those of all its shards at once. `None` = none run.
    pub(crate) fn leg(&self) -> Option<u64> {
        let state = self.state.lock();
        let is_scarce = state.pressure >= SCARCE && self.are_running(&state) && !self.leg.is_zero();
        state.leg.filter(|_| is_scarce).map(|(number, _)| number)
    }

    async fn see_off(&self, number: u64, came: Instant) {
        let _lead = self.lead.lock().await;
        if *self.left.borrow() >= number {
            return;
        }
        let (commands, pressure) = {
            let state = self.state.lock();
            (state.commands.max(state.busy_shards) as u32, state.pressure)
        };
        let latest = came + WAIT_PER_COMMAND.saturating_mul(commands).min(self.wait_max);
        let _ = timeout_at(latest.min(came + LULLS_FOR_ANSWERS * pressure), self.until_answered()).await;
        let asked = Instant::now();
        let patience = self.last_took().max(LULL_MIN).min(latest.saturating_duration_since(asked));
        if !patience.is_zero() {
            let _ = timeout(patience, self.processor.lull(patience)).await;
        }
        let mut state = self.state.lock();
        let lull = asked.elapsed();
        state.pressure = if self.are_running(&state) { (7 * pressure + lull) / 8 } else { lull.min(LULL_MIN) };
        state.depart(self.leg);
        self.left.send_replace(number);
        figures::convoy_left();
    }

    fn are_running(&self, state: &State) -> bool {
        state.left_at.is_some_and(|at| at.elapsed() < 2 * self.wait_max)
    }

    /// How long the last convoy was under way. No lull is waited for longer: beside a neighbour that never rests none
    /// comes, and the node would leave its own share of the processor unused.
    fn last_took(&self) -> Duration {
        let state = self.state.lock();
        let left_at = state.left_at.filter(|_| self.are_running(&state));
        left_at.map_or(Duration::ZERO, |left_at| state.answered_at.unwrap_or_else(Instant::now) - left_at)
    }

    async fn until_answered(&self) {
        while self.state.lock().unanswered > 0 {
            self.answered.notified().await;
        }
    }
}

impl State {
    fn depart(&mut self, leg: Duration) {
        let now = Instant::now();
        self.calm_until = (self.pressure < SCARCE).then_some(now + CALM_FOR);
        let is_crowd = self.entries.max(self.busy_shards) >= CROWD;
        self.credit = if is_crowd { THIN_MAX } else { self.credit.saturating_sub(1) };
        (self.entries, self.unanswered, self.commands) = (0, 0, 0);
        (self.left_at, self.answered_at) = (Some(now), None);
        if self.leg.is_none_or(|(_, began)| now - began >= leg) {
            self.leg = Some((self.leg.map_or(0, |(number, _)| number + 1), now));
        }
    }
}

impl Place {
    /// Says how many commands the entry has.
    pub(crate) fn carries(&self, commands: usize) {
        self.convoys.state.lock().commands += commands;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut state = self.convoys.state.lock();
        // Nobody waits for an earlier convoy any more.
        if *self.convoys.left.borrow() == self.number {
            state.unanswered -= 1;
            if state.unanswered == 0 {
                state.answered_at = Some(Instant::now());
                self.convoys.answered.notify_one();
            }
        }
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.state.lock().busy_shards -= 1;
    }
}

#[cfg(test)]
#[path = "convoy_tests.rs"]
mod tests;
