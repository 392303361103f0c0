//! The send window of a snapshot: how many bytes travel in one chunk, and so in one round trip.
//!
//! The fastest chunk so far stands for the round trip. While a chunk takes only a few of those, the transfer mostly
//! waits, and the window doubles. Once it takes many, the link is full, and the window halves, so that other messages
//! on the bulk lane do not wait long. A near receiver gets the configured size.

use std::time::Duration;

/// A receiver whose round trip is below this counts as near, and gets the configured chunk size.
const ROUND_TRIP_MIN: Duration = Duration::from_millis(10);

/// The window grows while a chunk takes fewer round trips than this, and shrinks above twice as many.
const ROUND_TRIPS: u32 = 3;

/// The window does not grow after a chunk that took this long, and shrinks after one that took more than twice as long.
const CHUNK_TIME_MAX: Duration = Duration::from_secs(1);

/// The largest window, unless the configured chunk is larger.
const BYTES_MAX: usize = 4 << 20;

pub(super) struct Window {
    bytes: usize,
    bytes_min: usize,
    bytes_max: usize,
    round_trip: Duration,
}

impl Window {
    /// Starts with the configured chunk size. With a rate limit (0 = none), the window grows to at most the bytes of
    /// one second.
    pub(super) fn new(chunk_bytes: usize, bytes_per_second: u64) -> Self {
        let bytes_max = if bytes_per_second == 0 { BYTES_MAX } else { bytes_per_second.min(BYTES_MAX as u64) as usize };
        let bytes_max = bytes_max.max(chunk_bytes);
        Window { bytes: chunk_bytes, bytes_min: chunk_bytes, bytes_max, round_trip: Duration::MAX }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adapts to how long a chunk waited for the rate limit, and then took until its acknowledgement. Where the limit
    /// sets the pace, as with many transfers at once, large chunks would only wait in memory.
    pub(super) fn record(&mut self, waited: Duration, took: Duration) {
        self.round_trip = self.round_trip.min(took);
        let target = CHUNK_TIME_MAX.min(ROUND_TRIPS * self.round_trip);
        if self.round_trip < ROUND_TRIP_MIN || took > 2 * target || waited > took {
            self.bytes = self.bytes_min.max(self.bytes / 2);
        } else if took < target {
            self.bytes = self.bytes_max.min(2 * self.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK_BYTES: usize = 128 << 10;

    /// Sends 20 chunks over such a link, and returns the rate of the last in bytes per second.
    fn rate_after(window: &mut Window, round_trip_ms: u64, link_bytes_per_second: f64) -> f64 {
        let mut rate = 0.0;
        for _ in 0..20 {
            let bytes = window.bytes() as f64;
            let took = Duration::from_millis(round_trip_ms) + Duration::from_secs_f64(bytes / link_bytes_per_second);
            window.record(Duration::ZERO, took);
            rate = bytes / took.as_secs_f64();
        }
        rate
    }

    #[test]
    fn window_fills_a_far_or_narrow_link() {
        assert!(rate_after(&mut Window::new(CHUNK_BYTES, 0), 150, 125e6) > 20e6);
        assert!(rate_after(&mut Window::new(CHUNK_BYTES, 0), 60, 1.25e6) > 0.8 * 1.25e6);
    }

    #[test]
    fn window_is_small_on_a_near_limited_or_collapsed_link() {
        let mut near = Window::new(CHUNK_BYTES, 0);
        rate_after(&mut near, 1, 125e6);
        assert_eq!(near.bytes(), CHUNK_BYTES);

        let mut window = Window::new(CHUNK_BYTES, 1 << 20);
        rate_after(&mut window, 150, 125e6);
        assert_eq!(window.bytes(), 1 << 20);
        window.record(Duration::from_secs(1), Duration::from_millis(160));
        assert_eq!(window.bytes(), 1 << 19);
        rate_after(&mut window, 150, 0.2e6);
        assert_eq!(window.bytes(), CHUNK_BYTES);
    }
}
