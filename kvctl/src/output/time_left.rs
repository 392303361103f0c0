//! Estimates the time that a long command still needs, from its rate so far.

use indicatif::HumanDuration;
use std::time::Duration;

/// An earlier estimate would mostly measure the start of the work.
const ELAPSED_MIN: Duration = Duration::from_secs(2);

/// The end of a line of progress, after `done` units of work in `elapsed`; empty if there is no estimate.
pub fn time_left(done: u64, left: u64, elapsed: Duration) -> String {
    if left == 0 || elapsed < ELAPSED_MIN {
        return String::new();
    }
    match Duration::try_from_secs_f64(elapsed.as_secs_f64() * left as f64 / done as f64) {
        Ok(estimate) => format!(", about {} left", HumanDuration(estimate.max(Duration::from_secs(1)))),
        Err(_) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_needs_a_rate_and_work_that_is_left() {
        let elapsed = Duration::from_secs(10);
        assert_eq!(time_left(100, 300, elapsed), ", about 30 seconds left");
        assert_eq!([time_left(0, 300, elapsed), time_left(100, 0, elapsed)], ["", ""]);
        assert_eq!(time_left(100, 300, Duration::from_millis(10)), "");
    }
}
