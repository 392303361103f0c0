//! One cell: a workload under a load, asked of one target.
//!
//! ```text
//!   connect ─▶ fill (every key is there) ─▶ warm-up ─▶ ┤ measured ├ ─▶ stop ─▶ what the servers had put off
//!                                                      CPU, bytes and syncs of the servers, before and after
//! ```
//!
//! **Invariant.** In a closed loop, what ended inside the measured time is counted, whenever it began; in an open one,
//! what was meant inside it, whenever it ended. An operation that failed counts as an error, never as an operation.
//! Work that keeps the servers busy after the last answer is charged to this cell.

use crate::{
    accounting::{Usage, wait_until_idle},
    drivers::{Caller, REQUEST_TIMEOUT, Target},
    load::{Arrivals, LAG_MAX, Load, Queue, Schedule, histogram, record_latency},
    workload::{Request, RequestGenerator, Workload},
};
use anyhow::{Context as _, Result, bail};
use hdrhistogram::Histogram;
use serde::Serialize;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
    time::Duration,
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

/// What a cell does, and for how long.
#[derive(Clone, Copy, Debug)]
pub struct CaseSpec {
    pub workload: Workload,
    pub load: Load,
    /// Not measured.
    pub warm_up: Duration,
    pub measured: Duration,
}

/// What came of it. One JSON line.
#[derive(Clone, Debug, Default, Serialize)]
pub struct CaseResult {
    /// How it was asked, as suites have it: a driver, and a level if one was named.
    pub driver: String,
    pub workload: &'static str,
    pub distribution: String,
    pub keys: u64,
    pub value_bytes: usize,
    /// Keys of one request.
    pub batch: usize,
    pub clients: usize,
    /// Requests a second that were meant; absent in a closed loop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate: Option<f64>,
    /// Seconds measured.
    pub seconds: f64,
    /// Operations acknowledged (a batch counts as many as it holds).
    pub operations: u64,
    /// By reason.
    pub errors: BTreeMap<String, u64>,
    pub operations_per_second: f64,
    /// Of one request, microseconds; in an open loop from when it was meant.
    pub p50_us: u64,
    pub p99_us: u64,
    pub p999_us: u64,
    pub max_us: u64,
    /// CPU seconds of all servers; absent, with all that follows from the servers, if none were named.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_cpu_seconds: Option<f64>,
    /// The part of them that was used after the last answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_cpu_seconds_put_off: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operations_per_server_cpu_second: Option<f64>,
    /// Of all servers at the end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_resident_bytes: Option<u64>,
    /// Sent to the block layer by all servers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_written_bytes: Option<u64>,
    /// Syncs of one server for each write that was acknowledged; absent where nobody counts them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub syncs_per_write: Option<f64>,
    /// CPU of the generator itself, share of one core: near 1 it was the bottleneck.
    pub generator_busy: f64,
    /// How late it was, one time in a hundred, when nobody but itself was in the way.
    pub generator_late_p99_us: u64,
}

const WARMING_UP: u8 = 0;
const MEASURING: u8 = 1;
const FINISHED: u8 = 2;

/// Errors above this share void a run.
const ERROR_SHARE_MAX: f64 = 0.01;

/// A generator may be late by one part in so many of the latency it measures.
const LAG_DIVISOR: u32 = 10;

/// Looks a second at how late the generator is in a closed loop.
const LAG_PROBES_PER_SECOND: f64 = 200.0;

/// Keys that a request carries while a keyspace is filled.
const FILL_BATCH: usize = 64;

/// Bytes that it carries at most.
const FILL_BYTES: usize = 256 << 10;

/// How long servers are given for what they have put off.
const DEFERRED_WORK_TIMEOUT: Duration = Duration::from_secs(30);

struct Counters {
    latency: Histogram<u64>,
    late: Histogram<u64>,
    operations: u64,
    writes: u64,
    errors: BTreeMap<String, u64>,
}

impl Counters {
    fn new() -> Self {
        Counters { latency: histogram(), late: histogram(), operations: 0, writes: 0, errors: BTreeMap::new() }
    }

    fn add(&mut self, other: &Counters) {
        self.latency.add(&other.latency).expect("both have the same bounds");
        self.late.add(&other.late).expect("both have the same bounds");
        self.operations += other.operations;
        self.writes += other.writes;
        for (reason, count) in &other.errors {
            self.fail(reason, *count);
        }
    }

    fn fail(&mut self, reason: &str, count: u64) {
        *self.errors.entry(reason.to_owned()).or_default() += count;
    }

    fn record(&mut self, request: &Request, outcome: Result<(), String>, took: Duration) {
        match outcome {
            Ok(()) => {
                self.operations += request.operations();
                self.writes += request.writes();
                record_latency(&mut self.latency, took);
            }
            Err(reason) => self.fail(&reason, 1),
        }
    }
}

/// What the servers and this process had used at some moment.
struct UsageSample {
    servers: Usage,
    syncs: Option<u64>,
    generator: Usage,
}

impl UsageSample {
    /// Asking for the syncs costs the servers CPU: that comes before the first reading.
    async fn first(target: &Target) -> Result<Self> {
        let syncs = target.driver.system().syncs(&target.metrics).await?;
        Ok(UsageSample { syncs, ..UsageSample::from_proc(target)? })
    }

    /// And after the last.
    async fn last(target: &Target) -> Result<Self> {
        let reading = UsageSample::from_proc(target)?;
        Ok(UsageSample { syncs: target.driver.system().syncs(&target.metrics).await?, ..reading })
    }

    /// What a reading would have said after that share of an even load.
    fn interpolate(&self, last: &UsageSample, share: f64) -> UsageSample {
        let count = |first: u64, last: u64| first + (share * last.saturating_sub(first) as f64) as u64;
        let usage = |first: Usage, last: Usage| Usage {
            cpu: first.cpu + last.cpu.saturating_sub(first.cpu).mul_f64(share),
            written_bytes: count(first.written_bytes, last.written_bytes),
            ..first
        };
        let syncs = self.syncs.zip(last.syncs).map(|(first, last)| count(first, last));
        UsageSample {
            servers: usage(self.servers, last.servers),
            syncs,
            generator: usage(self.generator, last.generator),
        }
    }

    fn from_proc(target: &Target) -> Result<Self> {
        Ok(UsageSample { servers: Usage::of(&target.server_pids)?, syncs: None, generator: Usage::of_self()? })
    }
}

impl CaseResult {
    /// Runs one whose keys are all there.
    pub async fn measure(target: &Target, spec: &CaseSpec) -> Result<CaseResult> {
        let clients = spec.load.clients();
        let callers = target.callers(&spec.workload, clients).await?;
        let chooser = RequestGenerator::new(spec.workload, clients);
        let (tally, before, after, seconds) = match spec.load {
            Load::Closed { .. } => run_closed_loop(target, spec, callers, &chooser).await?,
            Load::Open { rate, arrivals, .. } => {
                run_open_loop(target, spec, (rate, arrivals), callers, &chooser).await?
            }
        };
        let Workload { kind, distribution, keys, value_bytes, batch, level } = spec.workload;
        let driver = target.driver.name();
        // The warm-up has its part in what was put off.
        let measured_share = seconds / (seconds + spec.warm_up.as_secs_f64());
        let deferred =
            measured_share * wait_until_idle(&target.server_pids, DEFERRED_WORK_TIMEOUT).await?.as_secs_f64();
        let cpu = after.servers.cpu.checked_sub(before.servers.cpu);
        let cpu = cpu.context("a thread of a server ended and took its CPU time along")?.as_secs_f64() + deferred;
        let is_charged = !target.server_pids.is_empty();
        let syncs = after.syncs.zip(before.syncs).filter(|_| tally.writes > 0).map(|(after, before)| after - before);
        let of_one = |syncs: u64| syncs as f64 / target.metrics.len() as f64 / tally.writes as f64;
        Ok(CaseResult {
            driver: level.map_or_else(|| driver.to_owned(), |level| format!("{driver}@{}", level.name())),
            workload: kind.name,
            distribution: format!("{distribution:?}").to_lowercase(),
            keys,
            value_bytes,
            batch,
            clients,
            rate: match spec.load {
                Load::Closed { .. } => None,
                Load::Open { rate, .. } => Some(rate),
            },
            seconds,
            operations: tally.operations,
            operations_per_second: tally.operations as f64 / seconds,
            p50_us: tally.latency.value_at_quantile(0.5),
            p99_us: tally.latency.value_at_quantile(0.99),
            p999_us: tally.latency.value_at_quantile(0.999),
            max_us: tally.latency.max(),
            errors: tally.errors,
            server_cpu_seconds: is_charged.then_some(cpu),
            server_cpu_seconds_put_off: is_charged.then_some(deferred),
            operations_per_server_cpu_second: is_charged.then(|| tally.operations as f64 / cpu.max(1e-9)),
            server_resident_bytes: is_charged.then_some(after.servers.resident_bytes),
            server_written_bytes: is_charged
                .then(|| after.servers.written_bytes.saturating_sub(before.servers.written_bytes)),
            syncs_per_write: syncs.map(of_one),
            generator_busy: after.generator.cpu.saturating_sub(before.generator.cpu).as_secs_f64() / seconds,
            generator_late_p99_us: tally.late.value_at_quantile(0.99),
        })
    }

    /// Why its figures mean nothing, if they do.
    pub fn invalid_reason(&self) -> Option<String> {
        let errors: u64 = self.errors.values().sum();
        if self.operations == 0 {
            return Some(format!("nothing was acknowledged: {:?}", self.errors));
        }
        let share = errors as f64 / (errors + self.operations) as f64;
        if share > ERROR_SHARE_MAX {
            return Some(format!("{:.1} % errors: {:?}", 100.0 * share, self.errors));
        }
        let late = Duration::from_micros(self.generator_late_p99_us);
        // Latency counts from the intended start, so it holds the lag: a small part of it changes nothing.
        let late_max = LAG_MAX.max(Duration::from_micros(self.p99_us) / LAG_DIVISOR);
        (self.rate.is_some() && late > late_max).then(|| format!("the generator was late by {late:?} (p99)"))
    }
}

type Measured = (Counters, UsageSample, UsageSample, f64);

async fn run_closed_loop(
    target: &Target,
    spec: &CaseSpec,
    callers: Vec<Caller>,
    chooser: &RequestGenerator,
) -> Result<Measured> {
    let phase = Arc::new(AtomicU8::new(WARMING_UP));
    let mut clients = JoinSet::new();
    for (number, caller) in callers.into_iter().enumerate() {
        clients.spawn(client(caller, chooser.of_client(number), phase.clone()));
    }
    let (warm_up, measured) = (spec.warm_up, spec.measured);
    let probes =
        Schedule { rate: LAG_PROBES_PER_SECOND, arrivals: Arrivals::Fixed, started: Instant::now(), warm_up, measured };
    let queue = Arc::new(Queue::default());
    let due = queue.clone();
    clients.spawn_blocking(move || {
        probes.run(&due);
        Counters::new()
    });
    clients.spawn(probe_lag(queue));
    sleep(warm_up).await;
    let before = UsageSample::first(target).await?;
    let started = Instant::now();
    phase.store(MEASURING, Ordering::Release);
    sleep(measured).await;
    phase.store(FINISHED, Ordering::Release);
    let seconds = started.elapsed().as_secs_f64();
    let after = UsageSample::last(target).await?;
    let mut sum = Counters::new();
    while let Some(tally) = clients.join_next().await {
        sum.add(&tally?);
    }
    Ok((sum, before, after, seconds))
}

async fn client(mut caller: Caller, mut chooser: RequestGenerator, phase: Arc<AtomicU8>) -> Counters {
    let mut tally = Counters::new();
    loop {
        if phase.load(Ordering::Acquire) == FINISHED {
            return tally;
        }
        let request = chooser.next();
        let started = Instant::now();
        let outcome = caller.send(&request).await;
        let took = started.elapsed();
        // Else each client would lose one request, which is much of a short cell for whoever answers slowly.
        if phase.load(Ordering::Acquire) == MEASURING {
            tally.record(&request, outcome, took);
        }
    }
}

/// Notes how late a task of this process is woken that has nothing to do.
async fn probe_lag(queue: Arc<Queue>) -> Counters {
    let mut tally = Counters::new();
    while let Some((scheduled, was_free)) = queue.next().await {
        if was_free && scheduled.is_measured {
            record_latency(&mut tally.late, scheduled.at.elapsed());
        }
    }
    tally
}

async fn run_open_loop(
    target: &Target,
    spec: &CaseSpec,
    (rate, arrivals): (f64, Arrivals),
    callers: Vec<Caller>,
    chooser: &RequestGenerator,
) -> Result<Measured> {
    let queue = Arc::new(Queue::default());
    let mut clients = JoinSet::new();
    for (number, caller) in callers.into_iter().enumerate() {
        clients.spawn(open_loop_client(caller, chooser.of_client(number), queue.clone()));
    }
    let CaseSpec { warm_up, measured, .. } = *spec;
    // A reading holds up the generator and the servers for milliseconds: none is taken while requests are meant.
    let first = UsageSample::first(target).await?;
    let (due, started) = (queue.clone(), Instant::now());
    let schedule = Schedule { rate, arrivals, started, warm_up, measured };
    tokio::task::spawn_blocking(move || schedule.run(&due)).await?;
    let (mut sum, deadline) = (Counters::new(), Instant::now() + REQUEST_TIMEOUT);
    let mut unanswered = 0;
    loop {
        match timeout_at(deadline, clients.join_next()).await {
            Ok(Some(tally)) => sum.add(&tally?),
            Ok(None) => break,
            Err(_late) => {
                unanswered = clients.len() as u64;
                break;
            }
        }
    }
    // Whoever was never asked would have waited longest of all.
    for (reason, count) in [("never sent", queue.pending_measured()), ("not answered", unanswered)] {
        if count > 0 {
            sum.fail(reason, count);
        }
    }
    let after = UsageSample::last(target).await?;
    let before = first.interpolate(&after, warm_up.div_duration_f64(warm_up + measured));
    Ok((sum, before, after, measured.as_secs_f64()))
}

/// Takes whatever is due, as soon as it is free.
async fn open_loop_client(mut caller: Caller, mut chooser: RequestGenerator, queue: Arc<Queue>) -> Counters {
    let mut tally = Counters::new();
    while let Some((scheduled, was_free)) = queue.next().await {
        if was_free && scheduled.is_measured {
            record_latency(&mut tally.late, scheduled.at.elapsed());
        }
        let request = chooser.next();
        let outcome = caller.send(&request).await;
        if scheduled.is_measured {
            tally.record(&request, outcome, scheduled.at.elapsed());
        }
        // The thread that keeps the time shares this core, and answers may come by the hundred.
        std::thread::yield_now();
    }
    tally
}

/// Every key once, so that gets find something and all start alike.
pub async fn preload(target: &Target, workload: &Workload) -> Result<()> {
    let (writers, started) = (16, Instant::now());
    let batch = (FILL_BYTES / workload.value_bytes.max(1)).clamp(1, FILL_BATCH);
    let workload = Workload { batch, level: None, ..*workload };
    let target = &Target { driver: target.driver.preload_driver(), ..target.clone() };
    let mut clients = JoinSet::new();
    for (number, mut caller) in target.callers(&workload, writers).await?.into_iter().enumerate() {
        let keys = workload.keys;
        clients.spawn(async move {
            for first in ((number * batch) as u64..keys).step_by(writers * batch) {
                let some: Vec<u64> = (first..keys.min(first + batch as u64)).collect();
                let mut attempts = 0;
                while let Err(reason) = caller.put(&some).await {
                    attempts += 1;
                    if attempts == 50 {
                        bail!("key {first} could not be written before the measurement: {reason}");
                    }
                    sleep(Duration::from_millis(50)).await;
                }
            }
            Ok(())
        });
    }
    while let Some(done) = clients.join_next().await {
        done??;
    }
    // What a long filling leaves to be merged is no part of the first cell.
    wait_until_idle(&target.server_pids, DEFERRED_WORK_TIMEOUT + started.elapsed()).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cell(operations: u64, errors: u64) -> CaseResult {
        CaseResult { operations, errors: BTreeMap::from([("X".to_owned(), errors)]), ..CaseResult::default() }
    }

    #[test]
    fn high_error_rate_invalidates_a_run() {
        assert_eq!(cell(1_000, 1).invalid_reason(), None);
        assert!(cell(1_000, 100).invalid_reason().unwrap().contains("errors"));
        assert!(cell(0, 0).invalid_reason().unwrap().contains("nothing"));
    }

    #[test]
    fn open_loop_warm_up_is_not_charged() {
        let reading = |count| {
            let usage = Usage { cpu: Duration::from_secs(count), written_bytes: count, resident_bytes: 0 };
            UsageSample { servers: usage, syncs: Some(count), generator: usage }
        };
        let UsageSample { servers, syncs, generator } = reading(100).interpolate(&reading(140), 0.25);
        assert_eq!(
            (servers.cpu.as_secs(), servers.written_bytes, syncs, generator.cpu.as_secs()),
            (110, 110, Some(110), 110)
        );
    }

    #[test]
    fn generator_lag_invalidates_an_open_loop_run() {
        let late = CaseResult { generator_late_p99_us: 5_000, ..cell(1_000, 0) };
        assert_eq!(late.invalid_reason(), None, "a closed loop asks when it is answered");
        let late = CaseResult { rate: Some(10.0), p99_us: 49_000, ..late };
        assert!(late.invalid_reason().unwrap().contains("late by 5ms"));
        assert_eq!(CaseResult { p99_us: 50_000, ..late }.invalid_reason(), None, "a tenth of what was measured");
    }
}
