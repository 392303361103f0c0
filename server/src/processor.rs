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
const DECLINED_WITHIN: Duration = Duration::from_micros(30);

/// Declined offers in a row that are a lull: a scheduler may pass the others over once.
const DECLINED_MIN: u32 = 3;

/// The processors of this machine.
pub fn of_this_machine() -> IdleProbe {
    IdleProbe::new(|patience| {
        let until = Instant::now() + patience;
        // It ends by itself within the patience, and a node asks one question at a time.
        let offers = spawn_blocking(move || until_declined(until, std::thread::yield_now));
        Box::pin(async move { drop(offers.await) })
    })
}

fn until_declined(until: Instant, mut offer: impl FnMut()) {
    let (mut declined, mut offered) = (0, Instant::now());
    while declined < DECLINED_MIN && offered < until {
        offer();
        let now = Instant::now();
        declined = if now - offered < DECLINED_WITHIN { declined + 1 } else { 0 };
        offered = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    /// How many offers are made within 10 ms, if they return after so many microseconds.
    fn offers(returns_us: &[u64]) -> usize {
        let mut made = 0;
        until_declined(Instant::now() + Duration::from_millis(10), || {
            // The clock has moved once this is polled.
            let _ = tokio::time::advance(Duration::from_micros(returns_us[made])).now_or_never();
            made += 1;
        });
        made
    }

    #[tokio::test(start_paused = true)]
    async fn a_lull_is_three_offers_in_a_row_that_nobody_takes() {
        assert_eq!(offers(&[1; 9]), 3);
        assert_eq!(offers(&[900, 1, 1, 900, 1, 1, 1, 1, 1]), 7);
        assert_eq!(offers(&[3_000; 9]), 4, "the patience has ended");
    }
}
