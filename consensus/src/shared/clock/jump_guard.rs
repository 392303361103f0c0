//! A wall clock that ignores jumps until a majority of nodes confirms them.
//!
//! A jump is a deviation from the monotonic clock by more than the allowed skew. Stamps and logged time come from this
//! clock, so that a briefly wrong wall clock neither expires live keys nor produces stamps that other nodes refuse.
//! Peers are sent the raw wall clock, so that `skew` can detect its error, or confirm a jump that all nodes made.
//!
//! **Invariant.** During a jump this clock runs at the rate of the monotonic clock. It returns to the wall clock when
//! that is back in range, or when [`GuardedClock::accept_jump`] is called.

use crate::shared::env::Clock;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::time::Instant;

/// A wall clock guarded against jumps.
#[derive(Debug)]
pub struct GuardedClock {
    wall: Clock,
    jump_ms_max: u64,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The last accepted wall-clock reading.
    ms: u64,
    /// When it was taken.
    at: Instant,
    /// When the current jump was first seen.
    jumped_at: Option<Instant>,
}

impl GuardedClock {
    /// Starts at the wall clock. Deviations above `jump_ms_max` milliseconds count as jumps.
    #[must_use]
    pub fn new(wall: Clock, jump_ms_max: u64) -> Arc<Self> {
        let state = State { ms: wall.now_ms(), at: Instant::now(), jumped_at: None };
        Arc::new(GuardedClock { wall, jump_ms_max, state: Mutex::new(state) })
    }

    #[must_use]
    pub fn as_clock(self: &Arc<Self>) -> Clock {
        let guarded = Arc::clone(self);
        Clock::new(move || guarded.now_ms())
    }

    /// Unix milliseconds.
    pub fn now_ms(&self) -> u64 {
        let mut state = self.state.lock();
        let wall_ms = self.wall.now_ms();
        let now = Instant::now();
        let expected_ms = state.ms.saturating_add(now.duration_since(state.at).as_millis() as u64);
        if wall_ms.abs_diff(expected_ms) > self.jump_ms_max {
            if state.jumped_at.is_none() {
                tracing::warn!(wall_ms, expected_ms, "wall clock jumped; ignoring it until a majority of nodes agrees");
            }
            state.jumped_at.get_or_insert(now);
            return expected_ms;
        }
        *state = State { ms: wall_ms, at: now, jumped_at: None };
        wall_ms
    }

    /// When the current jump was first seen, if there is one.
    pub fn jumped_at(&self) -> Option<Instant> {
        self.now_ms();
        self.state.lock().jumped_at
    }

    /// Adopts the wall clock, after peer samples taken since the jump have confirmed it.
    pub fn accept_jump(&self) {
        let mut state = self.state.lock();
        *state = State { ms: self.wall.now_ms(), at: Instant::now(), jumped_at: None };
        tracing::info!(now_ms = state.ms, "wall clock confirmed by a majority; following it");
    }

    /// Continues from `now_ms`, and treats a wall clock that differs from it as one that has jumped.
    pub fn set(&self, now_ms: u64) {
        let now = Instant::now();
        *self.state.lock() = State { ms: now_ms, at: now, jumped_at: Some(now) };
        tracing::info!(now_ms, wall_ms = self.wall.now_ms(), "ignoring the wall clock until a majority confirms it");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        sync::atomic::{AtomicI64, Ordering},
        time::Duration,
    };
    use tokio::time::advance;

    /// Returns an adjustable wall-clock offset and a guarded clock that reads it.
    fn wall() -> (Arc<AtomicI64>, Arc<GuardedClock>) {
        let ahead_ms = Arc::new(AtomicI64::new(0));
        let began = Instant::now();
        let reader = Arc::clone(&ahead_ms);
        let truth = move || 1_000_000 + began.elapsed().as_millis() as u64;
        let clock = Clock::new(move || truth().saturating_add_signed(reader.load(Ordering::SeqCst)));
        (ahead_ms, GuardedClock::new(clock, 500))
    }

    #[tokio::test(start_paused = true)]
    async fn jump_is_ignored_and_cleared_when_wall_clock_returns() {
        let (ahead_ms, guarded) = wall();
        for jump_ms in [207_000, -207_000, 501, -501] {
            let before_ms = guarded.now_ms();
            ahead_ms.store(jump_ms, Ordering::SeqCst);
            advance(Duration::from_millis(70)).await;
            assert_eq!(guarded.now_ms(), before_ms + 70);
            let jumped_at = guarded.jumped_at().expect("it is seen");
            advance(Duration::from_millis(30)).await;
            assert_eq!((guarded.now_ms(), guarded.jumped_at()), (before_ms + 100, Some(jumped_at)));
            ahead_ms.store(0, Ordering::SeqCst);
            assert_eq!((guarded.now_ms(), guarded.jumped_at()), (before_ms + 100, None));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn small_corrections_and_drift_are_followed() {
        let (ahead_ms, guarded) = wall();
        let began_ms = guarded.now_ms();
        for tenths in 1..=100 {
            ahead_ms.store(tenths * 10, Ordering::SeqCst);
            advance(Duration::from_millis(100)).await;
            assert_eq!(guarded.now_ms(), began_ms + 110 * tenths as u64);
        }
        ahead_ms.store(1_000 + 500, Ordering::SeqCst);
        assert_eq!(guarded.now_ms(), began_ms + 10_000 + 1_500);
        assert_eq!(guarded.jumped_at(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn confirmed_jump_is_followed() {
        let (ahead_ms, guarded) = wall();
        let before_ms = guarded.now_ms();
        ahead_ms.store(3_600_000, Ordering::SeqCst);
        assert!(guarded.jumped_at().is_some());
        guarded.accept_jump();
        assert_eq!((guarded.now_ms(), guarded.jumped_at()), (before_ms + 3_600_000, None));
    }
}
