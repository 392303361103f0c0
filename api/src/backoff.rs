//! Exponential backoff. Callers bring their own clock and jitter.

use std::time::Duration;

/// Returns `min` doubled `doublings` times, but at most `max`.
#[must_use]
pub fn delay(min: Duration, max: Duration, doublings: u32) -> Duration {
    min.saturating_mul(2_u32.saturating_pow(doublings)).min(max)
}

/// The delays of one retry loop.
#[derive(Clone, Debug)]
pub struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    #[must_use]
    pub const fn new(min: Duration, max: Duration) -> Self {
        Backoff { next: min, max }
    }

    /// Returns `min` first, then twice the previous delay, up to `max`.
    pub fn next_delay(&mut self) -> Duration {
        let doubled = delay(self.next, self.max, 1);
        std::mem::replace(&mut self.next, doubled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum() {
        let min = Duration::from_millis(20);
        let max = Duration::from_millis(100);
        let mut backoff = Backoff::new(min, max);
        assert_eq!([(); 5].map(|()| backoff.next_delay().as_millis()), [20, 40, 80, 100, 100]);
        assert_eq!([0, 2, u32::MAX].map(|doublings| delay(min, max, doublings).as_millis()), [20, 80, 100]);
    }
}
