//! Simulated wall clocks with skew, jumps and drift. Monotonic time is shared by all machines.

use kvorum_consensus::Clock;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::time::Instant;

/// True time at the start of a simulation, in Unix milliseconds.
pub const BEGIN_MS: u64 = 1_700_000_000_000;

/// The wall clock of one machine. It survives node crashes.
#[derive(Clone)]
pub struct SimClock {
    began: Instant,
    error: Arc<Mutex<ClockError>>,
}

/// Offset and drift relative to true time.
#[derive(Clone, Copy)]
struct ClockError {
    /// The offset at `since`.
    ahead_ms: i64,
    since: Instant,
    /// Drift, in parts per thousand.
    drift_per_mille: i64,
}

impl ClockError {
    fn ahead_ms(&self) -> i64 {
        self.ahead_ms + self.since.elapsed().as_millis() as i64 * self.drift_per_mille / 1_000
    }
}

impl SimClock {
    /// A clock without error.
    pub fn new(began: Instant) -> Self {
        let error = ClockError { ahead_ms: 0, since: began, drift_per_mille: 0 };
        SimClock { began, error: Arc::new(Mutex::new(error)) }
    }

    /// Sets the offset from true time (negative is behind) and clears the drift.
    pub fn set_ahead_ms(&self, ahead_ms: i64) {
        *self.error.lock() = ClockError { ahead_ms, since: Instant::now(), drift_per_mille: 0 };
    }

    /// Sets the drift from now on (negative is slow).
    pub fn set_drift(&self, drift_per_mille: i64) {
        let mut error = self.error.lock();
        *error = ClockError { ahead_ms: error.ahead_ms(), since: Instant::now(), drift_per_mille };
    }

    /// Whether the clock is within `error_ms_max` of true time, and stays so.
    pub fn is_within(&self, error_ms_max: u64) -> bool {
        let error = self.error.lock();
        error.drift_per_mille == 0 && error.ahead_ms.unsigned_abs() <= error_ms_max
    }

    pub fn as_clock(&self) -> Clock {
        let this = self.clone();
        Clock::new(move || {
            let true_ms = BEGIN_MS + this.began.elapsed().as_millis() as u64;
            true_ms.saturating_add_signed(this.error.lock().ahead_ms())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn clock_applies_offset_and_drift() {
        let clock = SimClock::new(Instant::now());
        clock.set_ahead_ms(-300);
        tokio::time::sleep(Duration::from_millis(1_000)).await;
        assert_eq!(clock.as_clock().now_ms(), BEGIN_MS + 700);
        clock.set_drift(100);
        tokio::time::sleep(Duration::from_millis(1_000)).await;
        assert_eq!(clock.as_clock().now_ms(), BEGIN_MS + 1_800);
    }
}
