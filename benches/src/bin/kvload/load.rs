//! Closed-loop and open-loop load generation.
//!
//! - Closed loop: each of N clients sends a request, waits for the response and sends the next. Latency is measured
//!   from sending. This shows a system's throughput.
//! - Open loop: requests are scheduled independently of responses and queued for the first free client. Latency is
//!   measured from the scheduled time. This shows what independent callers experience.
//!
//! **Invariant.** A late request is still timed from its scheduled start, which avoids coordinated omission. The lag of
//! a free client is the generator's fault: it is measured, and above [`LAG_MAX`] it invalidates the case.

use crate::workload::Rng;
use anyhow::{Result, bail};
use clap::ValueEnum;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{collections::VecDeque, num::NonZeroU64, sync::Arc, time::Duration};
use tokio::{sync::Semaphore, task::JoinSet, time::Instant};

/// The highest p99 lag at which an open loop still measures the system rather than the generator.
pub const LAG_MAX: Duration = Duration::from_micros(1_000);

/// The default client count of an open loop, enough that one is usually free.
pub const OPEN_CLIENTS: usize = 256;

/// The number of dummy requests used to measure the generator's maximum rate.
const PROBE_REQUESTS: u32 = 20_000;

/// The arrival process of an open loop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Arrivals {
    /// Independent arrivals, sometimes in bursts.
    #[default]
    Poisson,
    /// Evenly spaced arrivals.
    Fixed,
}

/// The load model.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Load {
    /// Each client has one request in flight.
    Closed { clients: usize },
    /// `rate` requests per second, regardless of responses.
    Open { rate: f64, arrivals: Arrivals, clients: usize },
}

impl Load {
    /// The number of clients.
    pub fn clients(self) -> usize {
        match self {
            Load::Closed { clients } | Load::Open { clients, .. } => clients,
        }
    }

    /// Validates the client count.
    pub fn check(self) -> Result<()> {
        match self.clients() {
            1..=10_000 => Ok(()),
            clients => bail!("{clients} clients: 1 to 10,000"),
        }
    }
}

/// A scheduled request.
#[derive(Clone, Copy, Debug)]
pub struct Scheduled {
    pub at: Instant,
    /// Whether it falls into the measured time.
    pub is_measured: bool,
}

/// Requests that are due and waiting for a free client.
pub struct Queue {
    due: Mutex<VecDeque<Scheduled>>,
    count: Semaphore,
}

impl Default for Queue {
    fn default() -> Self {
        Queue { due: Mutex::default(), count: Semaphore::new(0) }
    }
}

impl Queue {
    fn push(&self, scheduled: Scheduled) {
        self.due.lock().push_back(scheduled);
        self.count.add_permits(1);
    }

    /// The next request, and whether the caller was already waiting when it became due, in which case any lag is the
    /// generator's. `None` after the last.
    pub async fn next(&self) -> Option<(Scheduled, bool)> {
        let was_free = match self.count.try_acquire() {
            Ok(permit) => {
                permit.forget();
                false
            }
            // If the queue is closed, the remaining requests are already late.
            Err(_) => self.count.acquire().await.map(|permit| permit.forget()).is_ok(),
        };
        self.due.lock().pop_front().map(|scheduled| (scheduled, was_free))
    }

    /// The number of measured requests that no client has taken.
    pub fn pending_measured(&self) -> u64 {
        self.due.lock().iter().filter(|scheduled| scheduled.is_measured).count() as u64
    }
}

/// The request rate and durations of an open loop.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    pub rate: f64,
    pub arrivals: Arrivals,
    pub started: Instant,
    /// Not measured.
    pub warm_up: Duration,
    pub measured: Duration,
}

impl Schedule {
    /// Enqueues each request at its scheduled time. Needs its own thread, because the runtime's timers have only
    /// millisecond resolution.
    pub fn run(self, queue: &Queue) {
        // The default timer slack may wake this thread 50 µs late. If the call fails, that shows up as lag.
        let _ = rustix::thread::set_current_timer_slack(NonZeroU64::new(1));
        let mut rng = Rng::new(self.rate.to_bits());
        let mut at = self.started;
        let begin = self.started + self.warm_up;
        let end = self.started + self.warm_up + self.measured;
        loop {
            at += Duration::from_secs_f64(match self.arrivals {
                Arrivals::Fixed => 1.0 / self.rate,
                Arrivals::Poisson => -(1.0 - rng.fraction()).ln() / self.rate,
            });
            if at >= end {
                break;
            }
            wait_until(at);
            queue.push(Scheduled { at, is_measured: at >= begin });
        }
        wait_until(end);
        queue.count.close();
    }
}

#[expect(clippy::disallowed_methods, reason = "a dedicated scheduler thread")]
fn wait_until(at: Instant) {
    let ahead = at.saturating_duration_since(Instant::now());
    if !ahead.is_zero() {
        std::thread::sleep(ahead);
    }
}

/// A histogram of microseconds, up to ten minutes.
pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 600_000_000, 3).expect("the bounds are in order")
}

/// Records a duration, as at least 1 µs.
pub fn record_latency(histogram: &mut Histogram<u64>, took: Duration) {
    histogram.saturating_record((took.as_micros() as u64).max(1));
}

/// Checks that this machine can generate `rate` requests per second at all, by running the scheduler flat out without a
/// server. Each case checks its lag separately.
pub async fn check_rate(rate: f64) -> Result<()> {
    if !(0.1..=10_000_000.0).contains(&rate) {
        bail!("a rate of {rate} per second: must be 0.1 to 10,000,000");
    }
    let queue = Arc::new(Queue::default());
    let mut tasks = JoinSet::new();
    let started = Instant::now();
    for _ in 0..16 {
        let queue = queue.clone();
        tasks.spawn(async move { while queue.next().await.is_some() {} });
    }
    // The schedule starts in the past, so nothing sleeps.
    let arrivals = Arrivals::Fixed;
    let measured = Duration::from_secs(1);
    let schedule = Schedule {
        rate: f64::from(PROBE_REQUESTS),
        arrivals,
        started: started - 2 * measured,
        warm_up: Duration::ZERO,
        measured,
    };
    tasks.spawn_blocking(move || schedule.run(&queue));
    while let Some(ended) = tasks.join_next().await {
        ended?;
    }
    let rate_max = f64::from(PROBE_REQUESTS) / started.elapsed().as_secs_f64();
    if rate > rate_max {
        bail!(
            "a rate of {rate:.0} per second is more than this generator can keep up: its maximum without a server is \
             {rate_max:.0}"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of requests scheduled within the measured time, with no client taking them.
    fn scheduled_count(arrivals: Arrivals) -> u64 {
        let queue = Queue::default();
        let measured = Duration::from_millis(50);
        // The schedule starts in the past, so nothing sleeps.
        let started = Instant::now() - Duration::from_secs(1);
        Schedule { rate: 20_000.0, arrivals, started, warm_up: measured, measured }.run(&queue);
        queue.pending_measured()
    }

    #[test]
    fn scheduled_count_matches_the_rate() {
        assert!((999..=1_001).contains(&scheduled_count(Arrivals::Fixed)));
        let poisson = scheduled_count(Arrivals::Poisson);
        assert!((850..1_150).contains(&poisson), "{poisson} is five deviations from 1,000");
    }

    #[tokio::test]
    async fn queue_yields_each_request_once_and_then_ends() {
        let queue = Queue::default();
        let at = Instant::now();
        queue.push(Scheduled { at, is_measured: true });
        queue.push(Scheduled { at, is_measured: false });
        assert_eq!(queue.pending_measured(), 1);
        assert!(queue.next().await.is_some_and(|(scheduled, was_free)| scheduled.is_measured && !was_free));
        queue.count.close();
        assert!(queue.next().await.is_some(), "requests queued before closing are still delivered");
        assert!(queue.next().await.is_none());
    }

    #[tokio::test]
    async fn unattainable_rate_is_rejected() {
        let error = check_rate(9_999_999.0).await.unwrap_err().to_string();
        assert!(error.contains("more than this generator can keep"), "{error}");
        assert!(check_rate(0.0).await.is_err());
        check_rate(1.0).await.unwrap();
    }
}
