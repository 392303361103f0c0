//! Gather: how long something that could go waits for company. Counted in turns of the scheduler, not in time.
//!
//! ```text
//!   1 waits ─▶ a turn for everybody else ─▶ 3 wait ─▶ a turn ─▶ 3 wait ─▶ … ─▶ they go together
//! ```
//!
//! A turn lets everything that is ready to run do so. On an idle node it costs about a microsecond, on a busy one as
//! long as the others have work: whatever shares a message, a log entry or a system call is worth more the busier a
//! node is, and the wait grows by itself.
//!
//! **Invariant.** Who has been alone for a while waits one turn. Nobody waits for more than [`YIELDS_MAX`].

/// Turns without company after which those who may expect some go.
const QUIET_YIELDS: usize = 8;

/// How many go alone before nobody is expected any more.
const SINGLE_BATCHES_MAX: usize = 8;

/// Turns after which it goes in any case.
pub const YIELDS_MAX: usize = 16;

/// One place where things gather.
#[derive(Debug, Default)]
pub struct BatchDelay {
    seen: usize,
    yields: usize,
    quiet_yields: usize,
    /// How many may still go alone before nobody is expected.
    expecting: usize,
}

impl BatchDelay {
    /// Whether to give everybody else a turn, with `ready` things that could go.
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

    /// They went, `batch_len` at once.
    pub fn record_batch(&mut self, batch_len: usize) {
        let expecting = if batch_len > 1 { SINGLE_BATCHES_MAX } else { self.expecting.saturating_sub(1) };
        *self = BatchDelay { expecting, ..BatchDelay::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Turns given until it goes, if so many are ready at the first, second, … look, and then no more.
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
            assert_eq!(yields(&mut delay, &[1]), 1 + QUIET_YIELDS, "there were several a while ago");
        }
        assert_eq!(yields(&mut delay, &[1]), 1, "there is only one");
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
