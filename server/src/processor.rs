//! Processor: how a node finds out that the machine has nothing else to do (rule G23).
//!
//! A thread offers its processor to others, again and again. While anybody takes it, the offer returns late; when it
//! returns at once, nobody did. That sees other processes too, and on a machine with an idle processor it takes
//! microseconds, since the thread is run there.
//!
//! **Invariant.** No thread that serves requests gives its processor away: it would lose its share to any neighbour.
//!
//! **Deliberately absent.** Quotas of control groups: a node that is throttled beside idle processors finds a lull.

use kvorum_consensus::IdleProbe;
use std::time::Duration;
use tokio::{task::spawn_blocking, time::Instant};

/// An offer that returns sooner was taken by nobody, or by somebody who only makes offers too.
const FAST_YIELD_MAX: Duration = Duration::from_micros(30);

/// Declined offers in a row that are a lull: a scheduler may pass the others over once.
const FAST_YIELDS_MIN: u32 = 3;

/// The processors of this machine.
pub fn idle_probe() -> IdleProbe {
    IdleProbe::new(|wait_max| {
        let deadline = Instant::now() + wait_max;
        // It ends by itself within the patience, and a node asks one question at a time.
        let probe = spawn_blocking(move || yield_until_idle(deadline, std::thread::yield_now));
        Box::pin(async move { drop(probe.await) })
    })
}

fn yield_until_idle(deadline: Instant, mut yield_cpu: impl FnMut()) {
    let (mut fast_yields, mut yielded_at) = (0, Instant::now());
    while fast_yields < FAST_YIELDS_MIN && yielded_at < deadline {
        yield_cpu();
        let now = Instant::now();
        fast_yields = if now - yielded_at < FAST_YIELD_MAX { fast_yields + 1 } else { 0 };
        yielded_at = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    /// How many offers are made within 10 ms, if they return after so many microseconds.
    fn count_yields(durations_us: &[u64]) -> usize {
        let mut count = 0;
        yield_until_idle(Instant::now() + Duration::from_millis(10), || {
            // The clock has moved once this is polled.
            let _ = tokio::time::advance(Duration::from_micros(durations_us[count])).now_or_never();
            count += 1;
        });
        count
    }

    #[tokio::test(start_paused = true)]
    async fn idle_means_three_consecutive_fast_yields() {
        assert_eq!(count_yields(&[1; 9]), 3);
        assert_eq!(count_yields(&[900, 1, 1, 900, 1, 1, 1, 1, 1]), 7);
        assert_eq!(count_yields(&[3_000; 9]), 4, "the patience has ended");
    }
}
