//! Batching delay measured in scheduler yields instead of time.
//!
//! A sender yields while its batch keeps growing. A yield takes about a microsecond on an idle node, and as long as
//! other tasks have work on a busy one, so the delay grows with load, which is when batching pays.
//!
//! **Invariant.** After a run of single-item batches the delay is one yield. It never exceeds [`YIELDS_MAX`].

/// Yields without growth after which a batch is sent, when batching is expected.
const QUIET_YIELDS: usize = 8;

/// Consecutive single-item batches after which batching is no longer expected.
const SINGLE_BATCHES_MAX: usize = 8;

/// Yields after which a batch is always sent.
pub const YIELDS_MAX: usize = 16;

/// The delay state of one batching point.
#[derive(Debug, Default)]
pub struct BatchDelay {
    seen: usize,
    yields: usize,
    quiet_yields: usize,
    /// Single-item batches left until batching is no longer expected.
    expecting: usize,
}

impl BatchDelay {
    /// Whether to yield once more, with `ready` items waiting.
    pub fn should_yield(&mut self, ready: usize) -> bool {
        if ready == 0 {
            return false;
        }
        let has_grown = ready > self.seen;
        self.quiet_yields = if has_grown { 0 } else { self.quiet_yields + 1 };
        self.seen = self.seen.max(ready);
        self.yields += 1;
        let quiet_max = if self.expecting > 0 || self.seen > 1 { QUIET_YIELDS } else { 0 };
        self.yields <= YIELDS_MAX && (has_grown || self.quiet_yields <= quiet_max)
    }

    /// Records that a batch of `batch_len` items was sent.
    pub fn record_batch(&mut self, batch_len: usize) {
        let expecting = if batch_len > 1 { SINGLE_BATCHES_MAX } else { self.expecting.saturating_sub(1) };
        *self = BatchDelay { expecting, ..BatchDelay::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the yields before a batch is sent, given the number of ready items at each check.
    fn yields(delay: &mut BatchDelay, ready: &[usize]) -> usize {
        let last = *ready.last().unwrap();
        let yields =
            ready.iter().copied().chain(std::iter::repeat(last)).take_while(|ready| delay.should_yield(*ready)).count();
        delay.record_batch(last);
        yields
    }

    #[test]
    fn single_item_waits_one_yield() {
        let mut delay = BatchDelay::default();
        for _ in 0..3 {
            assert_eq!(yields(&mut delay, &[1]), 1);
        }
    }

    #[test]
    fn growing_batch_waits_until_it_is_quiet() {
        let mut delay = BatchDelay::default();
        assert_eq!(yields(&mut delay, &[1, 2, 3]), 3 + QUIET_YIELDS);
        for _ in 0..SINGLE_BATCHES_MAX {
            assert_eq!(yields(&mut delay, &[1]), 1 + QUIET_YIELDS, "a recent batch had several items");
        }
        assert_eq!(yields(&mut delay, &[1]), 1, "batching is no longer expected");
    }

    #[test]
    fn endlessly_growing_batch_is_sent_after_yields_max() {
        let mut delay = BatchDelay::default();
        let mut ready = 0;
        let yields =
            std::iter::repeat_with(|| (ready += 1, ready).1).take_while(|ready| delay.should_yield(*ready)).count();
        assert_eq!(yields, YIELDS_MAX);
    }

    #[test]
    fn empty_batch_does_not_yield() {
        assert!(!BatchDelay::default().should_yield(0));
    }
}
