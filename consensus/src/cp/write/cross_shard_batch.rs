//! Group commit across shards: a CPU-bound node releases the proposals of all its shards in batches.
//!
//! ```text
//!   shard 1   ─ a ─────── d ──┐                   ┌─ f ──┐
//!   shard 2   ──── b ─────────┼─▶ batch n ────────┼─ g ──┼─▶ batch n + 1
//!   shard 3   ─────── c ── e ─┘   one sync, one   └─ h ──┘   once n has completed and the CPU
//!                                 frame per follower         is idle
//! ```
//!
//! Many shards with a few callers each produce many small entries at different times. Each entry wakes three nodes with
//! cold CPU caches. Entries released together share syncs and frames, go through each step back to back, and hold more
//! commands because they waited.
//!
//! Batching helps only when the node is CPU-bound, so every delay is scaled by how long the CPU takes to become idle.
//! With spare CPU nothing waits, however slow the disk or network.
//!
//! **Invariant.** Batching affects only when entries are proposed, never what commits. No entry waits longer than
//! [`Timing::cross_shard_batch_delay_max`], whatever happens to earlier entries.

use crate::{
    cp::metrics,
    shared::{config::Timing, env::IdleProbe},
};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout, timeout_at},
};

/// Batching starts when this many shards have entries in flight.
const BUSY_SHARDS_MIN: usize = 3;

/// The longest wait per command in the last batch, or per busy shard. Small batches gain little from waiting.
const WAIT_PER_COMMAND: Duration = Duration::from_millis(1);

/// The node counts as CPU-bound if its CPU takes at least this long, on average, to become idle.
const CPU_BOUND_THRESHOLD: Duration = Duration::from_micros(300);

/// The minimum timeout when waiting for an idle CPU, and the cap on the first sample of `idle_latency`.
const IDLE_WAIT_MIN: Duration = CPU_BOUND_THRESHOLD.saturating_mul(2);

/// A batch waits for the previous one to complete for at most this multiple of `idle_latency`. A shard that is remote
/// or has no majority leaves the CPU idle, so the wait for it shrinks automatically.
const COMPLETION_WAIT_FACTOR: u32 = 4;

/// How long batching stays off after the CPU was found to have spare time.
const PROBE_BACKOFF: Duration = Duration::from_millis(100);

/// Batching stops after this many consecutive batches with too few shards.
const SPARSE_BATCHES_MAX: u32 = 4;

/// Batches the proposals of all shards on one node.
pub struct CrossShardBatcher {
    idle_probe: IdleProbe,
    wait_max: Duration,
    /// The first batch after this long starts a new generation.
    generation_length: Duration,
    state: Mutex<State>,
    /// The number of the last released batch.
    last_released: watch::Sender<u64>,
    /// Held by the waiting proposer that releases the next batch.
    release_lock: tokio::sync::Mutex<()>,
    /// Notified when every entry of the last batch has completed.
    completed: Notify,
}

#[derive(Default)]
struct State {
    /// Shards with entries in flight, batched or not.
    busy_shards: usize,
    /// For the last batch: its entries, how many of them are pending, and their commands.
    entries: usize,
    pending: usize,
    commands: usize,
    /// How many more batches may be released with too few shards; 0 = no batching.
    credit: u32,
    /// Moving average of the time until the CPU becomes idle.
    idle_latency: Duration,
    backoff_until: Option<Instant>,
    /// When the last batch was released, and when it completed.
    released_at: Option<Instant>,
    completed_at: Option<Instant>,
    /// The current generation and its start time.
    generation: Option<(u64, Instant)>,
}

/// An entry's slot in a batch. Dropped when the entry completes.
pub(crate) struct BatchSlot {
    batcher: Arc<CrossShardBatcher>,
    number: u64,
}

/// Counts a shard as having entries in flight until dropped.
pub(crate) struct BusyShardGuard(Arc<CrossShardBatcher>);

impl CrossShardBatcher {
    /// Creates an inactive batcher.
    #[must_use]
    pub fn new(idle_probe: IdleProbe, timing: &Timing) -> Arc<Self> {
        Arc::new(CrossShardBatcher {
            idle_probe,
            wait_max: timing.cross_shard_batch_delay_max,
            // A generation usually ends before a lazy follower's delay expires.
            generation_length: timing.lazy_follower_delay_max * 2 / 3,
            state: Mutex::default(),
            last_released: watch::Sender::new(0),
            release_lock: tokio::sync::Mutex::new(()),
            completed: Notify::new(),
        })
    }

    pub(crate) fn mark_busy(self: &Arc<Self>) -> BusyShardGuard {
        self.state.lock().busy_shards += 1;
        BusyShardGuard(Arc::clone(self))
    }

    pub(crate) fn should_batch(&self) -> bool {
        let state = self.state.lock();
        let has_enough_shards = state.busy_shards >= BUSY_SHARDS_MIN || state.credit > 0 && self.is_active(&state);
        has_enough_shards && !self.wait_max.is_zero() && state.backoff_until.is_none_or(|until| until <= Instant::now())
    }

    /// Waits until the next batch is released. Cancel-safe: a dropped caller does not delay the others.
    pub(crate) async fn wait_for_batch(self: &Arc<Self>) -> BatchSlot {
        let mut last_released = self.last_released.subscribe();
        let arrived_at = Instant::now();
        let number = *last_released.borrow_and_update() + 1;
        tokio::select! {
            // Do not release a batch twice.
            biased;
            _ = last_released.changed() => {}
            () = self.release_batch(number, arrived_at) => {}
        }
        let mut state = self.state.lock();
        state.entries += 1;
        state.pending += 1;
        BatchSlot { batcher: Arc::clone(self), number: *self.last_released.borrow() }
    }

    /// The current generation, or `None` if batching is inactive. A generation spans several batches. Lazy followers of
    /// all shards receive their entries together, with the first batch of each generation.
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
        metrics::batch_released();
    }

    fn is_active(&self, state: &State) -> bool {
        state.released_at.is_some_and(|at| at.elapsed() < 2 * self.wait_max)
    }

    /// How long the last batch was in flight. This caps the wait for an idle CPU: next to a busy process the CPU never
    /// idles, and the node would leave its own share unused.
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
        self.entries = 0;
        self.pending = 0;
        self.commands = 0;
        self.released_at = Some(now);
        self.completed_at = None;
        if self.generation.is_none_or(|(_, began)| now - began >= generation_length) {
            self.generation = Some((self.generation.map_or(0, |(number, _)| number + 1), now));
        }
    }
}

impl BatchSlot {
    /// Records the number of commands in the entry.
    pub(crate) fn add_commands(&self, commands: usize) {
        self.batcher.state.lock().commands += commands;
    }
}

impl Drop for BatchSlot {
    fn drop(&mut self) {
        let mut state = self.batcher.state.lock();
        // Only the last batch is waited for.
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
mod tests {
    use super::*;
    use futures::future::join_all;
    use tokio::time::sleep;

    const MS: Duration = Duration::from_millis(1);

    /// An idle time for a CPU that never becomes idle.
    const NEVER: Duration = Duration::from_secs(60);

    /// A batcher with enough busy shards, whose CPU becomes idle after `idle_after`.
    fn busy_batcher(idle_after: Duration, timing: Timing) -> (Arc<CrossShardBatcher>, Vec<BusyShardGuard>) {
        let slow_probe = IdleProbe::new(move |_| Box::pin(sleep(idle_after)));
        let batcher =
            CrossShardBatcher::new(if idle_after.is_zero() { IdleProbe::idle() } else { slow_probe }, &timing);
        let busy = (0..BUSY_SHARDS_MIN).map(|_| batcher.mark_busy()).collect();
        (batcher, busy)
    }

    /// Like `busy_batcher`, after 60 batches that each took 5 ms.
    async fn warmed_up_batcher(idle_after: Duration) -> (Arc<CrossShardBatcher>, Vec<BusyShardGuard>) {
        let (batcher, busy) = busy_batcher(idle_after, Timing::default());
        for _ in 0..60 {
            run_entry(&batcher, 100, 5 * MS).await;
        }
        (batcher, busy)
    }

    /// Runs one entry that completes `latency` after its release. Returns how long it waited for the release.
    async fn run_entry(batcher: &Arc<CrossShardBatcher>, commands: usize, latency: Duration) -> Duration {
        let (slot, waited) = join_batch(batcher, 0).await;
        slot.add_commands(commands);
        sleep(latency).await;
        waited
    }

    /// Joins a batch after `after_ms`. Returns the slot and the release time, measured from now.
    async fn join_batch(batcher: &Arc<CrossShardBatcher>, after_ms: u32) -> (BatchSlot, Duration) {
        let start = Instant::now();
        sleep(after_ms * MS).await;
        (batcher.wait_for_batch().await, start.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn entries_arriving_before_cpu_idle_share_a_batch() {
        let (batcher, _busy) = warmed_up_batcher(3 * MS).await;
        let released = join_all([0, 1, 2].map(|after_ms| join_batch(&batcher, after_ms))).await;
        assert!(released.iter().all(|(slot, at)| slot.number == 61 && *at == 3 * MS));
        released[0].0.add_commands(100);
        let completion = async {
            sleep(5 * MS).await;
            drop(released);
        };
        let ((), (next, at)) = tokio::join!(completion, join_batch(&batcher, 0));
        assert_eq!((next.number, at), (62, 8 * MS), "released after the last batch completed and the CPU went idle");
    }

    #[tokio::test(start_paused = true)]
    async fn no_wait_with_few_shards_or_idle_cpu() {
        let (batcher, mut busy) = busy_batcher(3 * MS, Timing::default());
        assert!(batcher.should_batch());
        busy.pop();
        assert!(!batcher.should_batch());
        let (batcher, _busy) =
            busy_batcher(3 * MS, Timing { cross_shard_batch_delay_max: Duration::ZERO, ..Timing::default() });
        assert!(!batcher.should_batch());

        let (batcher, _busy) = busy_batcher(Duration::ZERO, Timing::default());
        let (_pending, at) = join_batch(&batcher, 0).await;
        assert_eq!((at, batcher.should_batch(), batcher.generation()), (Duration::ZERO, false, None));
        sleep(PROBE_BACKOFF).await;
        assert!(batcher.should_batch(), "the CPU is probed again");
        assert_eq!(join_batch(&batcher, 0).await.1, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn batching_stops_when_shards_go_idle() {
        let (batcher, busy) = warmed_up_batcher(2 * MS).await;
        drop(busy);
        for _ in 0..SPARSE_BATCHES_MAX {
            assert!(batcher.should_batch());
            run_entry(&batcher, 100, 5 * MS).await;
        }
        assert!(!batcher.should_batch());
    }

    #[tokio::test(start_paused = true)]
    async fn wait_is_bounded_with_stuck_entry_or_saturated_cpu() {
        let (batcher, _busy) = warmed_up_batcher(2 * MS).await;
        let (stuck, _) = join_batch(&batcher, 0).await;
        stuck.add_commands(100);
        assert_eq!(run_entry(&batcher, 100, 5 * MS).await, (COMPLETION_WAIT_FACTOR + 1) * 2 * MS);
        assert_eq!(run_entry(&batcher, 100, 5 * MS).await, 2 * MS, "a stuck entry delays only one batch");

        let (batcher, _busy) = busy_batcher(NEVER, Timing::default());
        assert_eq!(run_entry(&batcher, 100, 5 * MS).await, MS, "one probe, at timer resolution");
        assert_eq!(run_entry(&batcher, 100, 40 * MS).await, 5 * MS, "as long as the last one took");
        assert_eq!(run_entry(&batcher, 7, 40 * MS).await, Timing::default().cross_shard_batch_delay_max);
        assert_eq!(run_entry(&batcher, 7, 40 * MS).await, 7 * WAIT_PER_COMMAND, "few commands wait little");
    }

    #[tokio::test(start_paused = true)]
    async fn batch_is_released_when_first_waiter_is_cancelled() {
        let (batcher, _busy) = warmed_up_batcher(3 * MS).await;
        let (cancelled, (slot, at)) = tokio::join!(timeout(2 * MS, batcher.wait_for_batch()), join_batch(&batcher, 1));
        assert!(cancelled.is_err());
        assert_eq!((slot.number, at), (61, 5 * MS));
    }

    #[tokio::test(start_paused = true)]
    async fn generations_span_several_batches_and_end_with_batching() {
        let (batcher, _busy) = warmed_up_batcher(2 * MS).await;
        let first = batcher.generation().unwrap();
        for _ in 0..12 {
            run_entry(&batcher, 100, 5 * MS).await;
        }
        assert_eq!(
            batcher.generation(),
            Some(first + 3),
            "four batches of 7 ms cover two thirds of the lazy follower delay"
        );
        sleep(2 * Timing::default().cross_shard_batch_delay_max).await;
        assert_eq!(batcher.generation(), None);
    }
}
