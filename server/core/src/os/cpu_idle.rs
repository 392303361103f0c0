//! CPU idleness probe, used to decide how long cross-shard batches wait.
//!
//! A blocking-pool thread yields repeatedly. A slow yield means that another thread ran; a fast one means that none was
//! runnable. This also sees other processes, and takes microseconds if any core is idle, because the thread is
//! scheduled there.
//!
//! **Invariant.** Threads that serve requests never yield: they would lose their CPU share to other processes.
//!
//! Cgroup quotas are not considered: a throttled node on a machine with idle cores counts as idle.

use kvorum_consensus::IdleProbe;
use std::time::Duration;
use tokio::{task::spawn_blocking, time::Instant};

/// A yield faster than this ran no other thread, or only another probe.
const FAST_YIELD_MAX: Duration = Duration::from_micros(30);

/// Consecutive fast yields that count as idle; the scheduler may skip runnable threads once.
const FAST_YIELDS_MIN: u32 = 3;

/// Returns the idleness probe for this machine.
pub fn idle_probe() -> IdleProbe {
    IdleProbe::new(|wait_max| {
        let deadline = Instant::now() + wait_max;
        // The thread stops by the deadline, and a node runs one probe at a time.
        let probe = spawn_blocking(move || yield_until_idle(deadline, std::thread::yield_now));
        Box::pin(async move { drop(probe.await) })
    })
}

fn yield_until_idle(deadline: Instant, mut yield_cpu: impl FnMut()) {
    let mut fast_yields = 0;
    let mut yielded_at = Instant::now();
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

    /// Counts the yields made within 10 ms, given the duration of each in microseconds.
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
        assert_eq!(count_yields(&[3_000; 9]), 4, "stops at the deadline");
    }
}
