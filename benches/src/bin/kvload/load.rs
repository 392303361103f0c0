//! How fast it is asked.
//!
//! ```text
//!   closed   each of N clients sends, waits for the answer, sends again          latency = answered − sent
//!   open     requests are meant for moments that no answer changes ─▶ queue ─▶   latency = answered − meant
//!            the first of N clients that is free sends it
//! ```
//!
//! A closed loop says what a system can do when it is never asked faster than it answers; an open one what callers wait
//! who do not know of each other.
//!
//! **Invariant.** A request that was sent late still counts from when it was meant. How late an idle client was in
//! sending is the generator's own doing: it is measured, and above [`LAG_MAX`] the cell is void.

use crate::workload::Rng;
use anyhow::{Result, bail};
use clap::ValueEnum;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{collections::VecDeque, num::NonZeroU64, sync::Arc, time::Duration};
use tokio::{sync::Semaphore, task::JoinSet, time::Instant};

/// By how much one request in a hundred may be late before an open loop says more about the generator than about
/// whoever is asked.
pub const LAG_MAX: Duration = Duration::from_micros(1_000);

/// Clients of an open loop unless the cell says otherwise: enough that a free one is found.
pub const OPEN_CLIENTS: usize = 256;

/// Requests that are sent to nobody, to learn how many a second there can be.
const PROBE_REQUESTS: u32 = 20_000;

/// When the requests of an open loop are meant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Arrivals {
    /// Independent of each other, as of many people: sometimes many at once.
    #[default]
    Poisson,
    /// One after the other, always as far apart.
    Fixed,
}

/// How fast it is asked.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Load {
    /// Each client has one request under way.
    Closed { clients: usize },
    /// So many requests a second, whatever the answers do.
    Open { rate: f64, arrivals: Arrivals, clients: usize },
}

impl Load {
    /// Those who send.
    pub fn clients(self) -> usize {
        match self {
            Load::Closed { clients } | Load::Open { clients, .. } => clients,
        }
    }

    /// Says what of it no generator does.
    pub fn check(self) -> Result<()> {
        match self.clients() {
            1..=10_000 => Ok(()),
            clients => bail!("{clients} clients: 1 to 10,000"),
        }
    }
}

/// A request that is meant for a moment.
#[derive(Clone, Copy, Debug)]
pub struct Scheduled {
    pub at: Instant,
    /// Whether it falls into the measured time.
    pub is_measured: bool,
}

/// Requests whose moment has come, for whoever is free.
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

    /// The next, and whether somebody was free when it came: then nobody but the generator made it late. `None` once
    /// the last has been given out.
    pub async fn next(&self) -> Option<(Scheduled, bool)> {
        let was_free = match self.count.try_acquire() {
            Ok(permit) => {
                permit.forget();
                false
            }
            // Closed: whatever is left is late already.
            Err(_) => self.count.acquire().await.map(|permit| permit.forget()).is_ok(),
        };
        self.due.lock().pop_front().map(|scheduled| (scheduled, was_free))
    }

    /// How many nobody has taken.
    pub fn pending_measured(&self) -> u64 {
        self.due.lock().iter().filter(|scheduled| scheduled.is_measured).count() as u64
    }
}

/// A second of requests, and for how long.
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
    /// Puts each request into the queue at its moment, on a thread of its own: the timers of the runtime know only
    /// milliseconds.
    pub fn run(self, queue: &Queue) {
        // Else the system may wake this thread 50 µs late, to save power. Where that is refused, it is seen as lag.
        let _ = rustix::thread::set_current_timer_slack(NonZeroU64::new(1));
        let mut rng = Rng::new(self.rate.to_bits());
        let mut at = self.started;
        let (begin, end) = (self.started + self.warm_up, self.started + self.warm_up + self.measured);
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

#[expect(clippy::disallowed_methods, reason = "this thread has nothing to do but to keep the time")]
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

/// Notes a time.
pub fn record_latency(histogram: &mut Histogram<u64>, took: Duration) {
    histogram.saturating_record((took.as_micros() as u64).max(1));
}

/// Whether this machine can send that often at all, found out by sending as fast as it can without anybody who answers.
/// Whether it is in time is another question, which every cell answers for itself.
pub async fn check_rate(rate: f64) -> Result<()> {
    if !(0.1..=10_000_000.0).contains(&rate) {
        bail!("a rate of {rate} a second: 0.1 to 10,000,000");
    }
    let (queue, mut tasks, started) = (Arc::new(Queue::default()), JoinSet::new(), Instant::now());
    for _ in 0..16 {
        let queue = queue.clone();
        tasks.spawn(async move { while queue.next().await.is_some() {} });
    }
    // All of them are overdue: nothing waits.
    let (arrivals, measured) = (Arrivals::Fixed, Duration::from_secs(1));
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
            "a rate of {rate:.0} a second is more than this generator can keep: with nobody to answer it sends \
             {rate_max:.0}"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many are meant within the measured time, with nobody who takes them.
    fn scheduled_count(arrivals: Arrivals) -> u64 {
        let queue = Queue::default();
        let measured = Duration::from_millis(50);
        // Begun in the past: nothing waits.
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
        assert!(queue.next().await.is_some(), "what was due before the end is given out");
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
