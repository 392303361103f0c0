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
//! [`Timing::cross_shard_batch_delay_max`], whatever has become of those before it.

use super::figures;
use crate::{config::Timing, env::IdleProbe};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout, timeout_at},
};

/// Shards with entries at the same time, from which on convoys are worth a try.
const BUSY_SHARDS_MIN: usize = 3;

/// How long an entry waits at most for each command of the last convoy, or each busy shard: few have little to gain.
const WAIT_PER_COMMAND: Duration = Duration::from_millis(1);

/// A processor that comes to a lull sooner than this, on average, has time to spare.
const CPU_BOUND_THRESHOLD: Duration = Duration::from_micros(300);

/// How long a lull is waited for in any case, and the most that is believed of a single wait.
const IDLE_WAIT_MIN: Duration = CPU_BOUND_THRESHOLD.saturating_mul(2);

/// A convoy waits for the answers to the last one so many times as long as a lull takes to come. A shard that is far
/// away, or without a majority, leaves the processor idle: the wait for it shrinks by itself.
const COMPLETION_WAIT_FACTOR: u32 = 4;

/// For how long a processor with time to spare is not asked again.
const PROBE_BACKOFF: Duration = Duration::from_millis(100);

/// Convoys in a row without a crowd, after which entries leave alone again.
const SPARSE_BATCHES_MAX: u32 = 4;

/// The convoys of one node.
pub struct CrossShardBatcher {
    idle_probe: IdleProbe,
    wait_max: Duration,
    /// The first convoy after so long begins another leg.
    generation_length: Duration,
    state: Mutex<State>,
    /// The number of the last one that has left.
    last_released: watch::Sender<u64>,
    /// Held by the one waiting proposer that sees the next convoy off.
    release_lock: tokio::sync::Mutex<()>,
    /// The last convoy has all its answers.
    completed: Notify,
}

#[derive(Default)]
struct State {
    /// Shards that have entries under way, alone or not.
    busy_shards: usize,
    /// Of the last convoy: its entries, how many of them are not answered, and their commands.
    entries: usize,
    pending: usize,
    commands: usize,
    /// Convoys that may still leave without a crowd; 0 = entries leave alone.
    credit: u32,
    /// How long a lull takes to come, smoothed.
    idle_latency: Duration,
    backoff_until: Option<Instant>,
    /// When the last convoy left, and when it had all its answers.
    released_at: Option<Instant>,
    completed_at: Option<Instant>,
    /// The present leg, and when it began.
    generation: Option<(u64, Instant)>,
}

/// An entry's place in a convoy, until it is answered.
pub(crate) struct BatchSlot {
    batcher: Arc<CrossShardBatcher>,
    number: u64,
}

/// A shard that has entries under way.
pub(crate) struct BusyShardGuard(Arc<CrossShardBatcher>);

impl CrossShardBatcher {
    /// None has left yet.
    #[must_use]
    pub fn new(idle_probe: IdleProbe, timing: &Timing) -> Arc<Self> {
        Arc::new(CrossShardBatcher {
            idle_probe,
            wait_max: timing.cross_shard_batch_delay_max,
            // Mostly before a rest is over.
            generation_length: timing.lazy_follower_delay_max * 2 / 3,
            state: Mutex::default(),
            last_released: watch::Sender::new(0),
            release_lock: tokio::sync::Mutex::new(()),
            completed: Notify::new(),
        })
    }

    /// Counts a shard as busy for as long as this is kept.
    pub(crate) fn mark_busy(self: &Arc<Self>) -> BusyShardGuard {
        self.state.lock().busy_shards += 1;
        BusyShardGuard(Arc::clone(self))
    }

    /// Whether entries leave in convoys now.
    pub(crate) fn should_batch(&self) -> bool {
        let state = self.state.lock();
        let has_enough_shards = state.busy_shards >= BUSY_SHARDS_MIN || state.credit > 0 && self.is_active(&state);
        has_enough_shards && !self.wait_max.is_zero() && state.backoff_until.is_none_or(|until| until <= Instant::now())
    }

    /// Waits until the next convoy leaves. Whoever is dropped meanwhile holds nobody up.
    pub(crate) async fn wait_for_batch(self: &Arc<Self>) -> BatchSlot {
        let (mut last_released, arrived_at) = (self.last_released.subscribe(), Instant::now());
        let number = *last_released.borrow_and_update() + 1;
        tokio::select! {
            // Once it has left, nobody sees it off again.
            biased;
            _ = last_released.changed() => {}
            () = self.release_batch(number, arrived_at) => {}
        }
        let mut state = self.state.lock();
        state.entries += 1;
        state.pending += 1;
        BatchSlot { batcher: Arc::clone(self), number: *self.last_released.borrow() }
    }

    /// While convoys run, their time is cut into legs: followers that can wait get their news with the first convoy of
    /// each, those of all its shards at once. `None` = none run.
    pub(crate) fn generation(&self) -> Option<u64> {
        let state = self.state.lock();
        let is_cpu_bound =
            state.idle_latency >= CPU_BOUND_THRESHOLD && self.is_active(&state) && !self.generation_length.is_zero();
        state.generation.filter(|_| is_cpu_bound).map(|(number, _)| number)
    }

    async fn release_batch(&self, number: u64, arrived_at: Instant) {
        let _guard = self.release_lock.lock().await;
        if *self.last_released.borrow() >= number {
            return;
        }
        let (commands, idle_latency) = {
            let state = self.state.lock();
            (state.commands.max(state.busy_shards) as u32, state.idle_latency)
        };
        let deadline = arrived_at + WAIT_PER_COMMAND.saturating_mul(commands).min(self.wait_max);
        let _ =
            timeout_at(deadline.min(arrived_at + COMPLETION_WAIT_FACTOR * idle_latency), self.wait_for_completion())
                .await;
        let probe_start = Instant::now();
        let idle_wait =
            self.last_batch_duration().max(IDLE_WAIT_MIN).min(deadline.saturating_duration_since(probe_start));
        if !idle_wait.is_zero() {
            let _ = timeout(idle_wait, self.idle_probe.wait_idle(idle_wait)).await;
        }
        let mut state = self.state.lock();
        let idle_after = probe_start.elapsed();
        state.idle_latency =
            if self.is_active(&state) { (7 * idle_latency + idle_after) / 8 } else { idle_after.min(IDLE_WAIT_MIN) };
        state.start_batch(self.generation_length);
        self.last_released.send_replace(number);
        figures::batch_released();
    }

    fn is_active(&self, state: &State) -> bool {
        state.released_at.is_some_and(|at| at.elapsed() < 2 * self.wait_max)
    }

    /// How long the last convoy was under way. No lull is waited for longer: beside a neighbour that never rests none
    /// comes, and the node would leave its own share of the processor unused.
    fn last_batch_duration(&self) -> Duration {
        let state = self.state.lock();
        let released_at = state.released_at.filter(|_| self.is_active(&state));
        released_at.map_or(Duration::ZERO, |released_at| state.completed_at.unwrap_or_else(Instant::now) - released_at)
    }

    async fn wait_for_completion(&self) {
        while self.state.lock().pending > 0 {
            self.completed.notified().await;
        }
    }
}

impl State {
    fn start_batch(&mut self, generation_length: Duration) {
        let now = Instant::now();
        self.backoff_until = (self.idle_latency < CPU_BOUND_THRESHOLD).then_some(now + PROBE_BACKOFF);
        let has_enough_shards = self.entries.max(self.busy_shards) >= BUSY_SHARDS_MIN;
        self.credit = if has_enough_shards { SPARSE_BATCHES_MAX } else { self.credit.saturating_sub(1) };
        (self.entries, self.pending, self.commands) = (0, 0, 0);
        (self.released_at, self.completed_at) = (Some(now), None);
        if self.generation.is_none_or(|(_, began)| now - began >= generation_length) {
            self.generation = Some((self.generation.map_or(0, |(number, _)| number + 1), now));
        }
    }
}

impl BatchSlot {
    /// Says how many commands the entry has.
    pub(crate) fn add_commands(&self, commands: usize) {
        self.batcher.state.lock().commands += commands;
    }
}

impl Drop for BatchSlot {
    fn drop(&mut self) {
        let mut state = self.batcher.state.lock();
        // Nobody waits for an earlier convoy any more.
        if *self.batcher.last_released.borrow() == self.number {
            state.pending -= 1;
            if state.pending == 0 {
                state.completed_at = Some(Instant::now());
                self.batcher.completed.notify_one();
            }
        }
    }
}

impl Drop for BusyShardGuard {
    fn drop(&mut self) {
        self.0.state.lock().busy_shards -= 1;
    }
}

#[cfg(test)]
#[path = "convoy_tests.rs"]
mod tests;
