//! # Steady: the clock on the wall, unless it leaps and nobody follows (rule T5)
//!
//! ```text
//!   wall     ───────╱▔▔▔╲────────      a leap: further from where it should be than clocks may be apart
//!   steady   ────────────────────      goes on by the monotonic clock, until the wall is back, or a majority agrees
//! ```
//!
//! Stamps and the logged time are taken from here: a wall clock that is set wrong for a moment must neither expire what
//! is to live on nor give stamps that others refuse for as long as it was ahead. Peers are shown the wall itself, so
//! that its error is found (rule T4), and so that a leap which all clocks make together is followed.
//!
//! **Invariant.** Away from the wall it runs as fast as the monotonic clock. It comes back to the wall when the wall is
//! where it should be, or when [`GuardedClock::accept_jump`] says that others are there, too.
//!
//! **Deliberately absent.** Who is right: that is judged in `suspect`, from what is heard after the leap.

use crate::env::Clock;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::time::Instant;

/// A clock that does not leap alone.
#[derive(Debug)]
pub struct GuardedClock {
    wall: Clock,
    jump_ms_max: u64,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// What it showed last with the wall.
    ms: u64,
    /// When that was.
    at: Instant,
    /// Since when the wall has been elsewhere.
    jumped_at: Option<Instant>,
}

impl GuardedClock {
    /// Begins where the wall is; `jump_ms_max`: further it does not follow by itself, milliseconds.
    #[must_use]
    pub fn new(wall: Clock, jump_ms_max: u64) -> Arc<Self> {
        let state = State { ms: wall.now_ms(), at: Instant::now(), jumped_at: None };
        Arc::new(GuardedClock { wall, jump_ms_max, state: Mutex::new(state) })
    }

    /// It as a clock.
    #[must_use]
    pub fn as_clock(self: &Arc<Self>) -> Clock {
        let guarded = Arc::clone(self);
        Clock::new(move || guarded.now_ms())
    }

    /// Unix milliseconds.
    pub fn now_ms(&self) -> u64 {
        let mut state = self.state.lock();
        let (wall_ms, now) = (self.wall.now_ms(), Instant::now());
        let expected_ms = state.ms.saturating_add(now.duration_since(state.at).as_millis() as u64);
        if wall_ms.abs_diff(expected_ms) > self.jump_ms_max {
            if state.jumped_at.is_none() {
                tracing::warn!(wall_ms, expected_ms, "the clock leapt: it is not followed until a majority agrees");
            }
            state.jumped_at.get_or_insert(now);
            return expected_ms;
        }
        *state = State { ms: wall_ms, at: now, jumped_at: None };
        wall_ms
    }

    /// Since when the wall has been elsewhere, if it is.
    pub fn jumped_at(&self) -> Option<Instant> {
        self.now_ms();
        self.state.lock().jumped_at
    }

    /// The wall is right: others, heard after the leap, are there, too.
    pub fn accept_jump(&self) {
        let mut state = self.state.lock();
        *state = State { ms: self.wall.now_ms(), at: Instant::now(), jumped_at: None };
        tracing::warn!(now_ms = state.ms, "the clock leapt, and a majority agrees: it is followed");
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

    /// A wall that is off by what the first of the two says, and what follows it.
    fn wall() -> (Arc<AtomicI64>, Arc<GuardedClock>) {
        let (ahead_ms, began) = (Arc::new(AtomicI64::new(0)), Instant::now());
        let reader = Arc::clone(&ahead_ms);
        let truth = move || 1_000_000 + began.elapsed().as_millis() as u64;
        let clock = Clock::new(move || truth().saturating_add_signed(reader.load(Ordering::SeqCst)));
        (ahead_ms, GuardedClock::new(clock, 500))
    }

    /// Rule T5.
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
