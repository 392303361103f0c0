//! Runs one benchmark case: a workload under a load, against one target.
//!
//! The phases are connect, preload all keys, warm up, measure, and wait for the servers' deferred work. The servers'
//! CPU time, written bytes and syncs are sampled before and after.
//!
//! **Invariant.** A closed loop counts the requests that complete during the measurement; an open loop counts those
//! scheduled during it, whenever they complete. Failed requests count in the latency, as do those that a closed loop
//! still awaits at the end. Server work after the last response is charged to this case.

use crate::{
    drivers::{Caller, REQUEST_TIMEOUT, Target},
    load::{Arrivals, LAG_MAX, Load, Queue, Schedule, histogram, record_latency},
    process_stats::{Usage, wait_until_idle},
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

/// The workload, load and durations of a case.
#[derive(Clone, Copy, Debug)]
pub struct CaseSpec {
    pub workload: Workload,
    pub load: Load,
    /// Not measured.
    pub warm_up: Duration,
    pub measured: Duration,
}

/// The result of a case, written as one JSON line.
#[derive(Clone, Debug, Default, Serialize)]
pub struct CaseResult {
    /// The driver as named in suites, with `@level` if a level was given.
    pub driver: String,
    pub workload: &'static str,
    pub distribution: String,
    pub keys: u64,
    pub value_bytes: usize,
    /// Keys per request.
    pub batch: usize,
    pub clients: usize,
    /// Scheduled requests per second; absent in a closed loop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate: Option<f64>,
    /// Seconds measured.
    pub seconds: f64,
    /// Operations acknowledged (a batch counts as many as it holds).
    pub operations: u64,
    /// Error counts by reason.
    pub errors: BTreeMap<String, u64>,
    /// Requests that failed before the measurement began, in the preload or the warm-up.
    pub warm_up_errors: u64,
    pub operations_per_second: f64,
    /// Request latency in microseconds; in an open loop, from the scheduled start.
    pub p50_us: u64,
    pub p99_us: u64,
    pub p999_us: u64,
    pub max_us: u64,
    /// CPU seconds of all servers. This and the other server fields are absent if no server process is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_cpu_seconds: Option<f64>,
    /// The part of that time used after the last response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_cpu_seconds_put_off: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operations_per_server_cpu_second: Option<f64>,
    /// Resident memory of all servers at the end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_resident_bytes: Option<u64>,
    /// Sent to the block layer by all servers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_written_bytes: Option<u64>,
    /// Syncs per server per acknowledged write; absent if the system does not report syncs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub syncs_per_write: Option<f64>,
    /// The generator's CPU use as a fraction of one core. Near 1, it was the bottleneck.
    pub generator_busy: f64,
    /// p99 of the generator's own scheduling lag, measured while a client was free.
    pub generator_late_p99_us: u64,
}

const WARMING_UP: u8 = 0;
const MEASURING: u8 = 1;
const FINISHED: u8 = 2;

/// A higher error rate invalidates a run.
const ERROR_SHARE_MAX: f64 = 0.01;

/// The generator may lag by 1/N of the p99 latency that it measures.
const LAG_DIVISOR: u32 = 10;

/// How often the generator's lag is probed in a closed loop.
const LAG_PROBES_PER_SECOND: f64 = 200.0;

/// The most keys per preload request.
const FILL_BATCH: usize = 64;

/// The most bytes per preload request.
const FILL_BYTES: usize = 256 << 10;

/// How long to wait for the servers' deferred work.
const DEFERRED_WORK_TIMEOUT: Duration = Duration::from_secs(30);

struct Counters {
    latency: Histogram<u64>,
    late: Histogram<u64>,
    operations: u64,
    writes: u64,
    errors: BTreeMap<String, u64>,
    warm_up_errors: u64,
}

impl Counters {
    fn new() -> Self {
        Counters {
            latency: histogram(),
            late: histogram(),
            operations: 0,
            writes: 0,
            errors: BTreeMap::new(),
            warm_up_errors: 0,
        }
    }

    fn add(&mut self, other: &Counters) {
        self.latency.add(&other.latency).expect("both have the same bounds");
        self.late.add(&other.late).expect("both have the same bounds");
        self.operations += other.operations;
        self.writes += other.writes;
        self.warm_up_errors += other.warm_up_errors;
        for (reason, count) in &other.errors {
            self.fail(reason, *count);
        }
    }

    fn fail(&mut self, reason: &str, count: u64) {
        *self.errors.entry(reason.to_owned()).or_default() += count;
    }

    fn record(&mut self, request: &Request, outcome: Result<(), String>, took: Duration) {
        // Failures count too, or a stall that ends in timeouts would not show.
        record_latency(&mut self.latency, took);
        match outcome {
            Ok(()) => {
                self.operations += request.operations();
                self.writes += request.writes();
            }
            Err(reason) => self.fail(&reason, 1),
        }
    }
}

/// The cumulative resource usage of the servers and the generator at one moment.
struct UsageSample {
    servers: Usage,
    syncs: Option<u64>,
    generator: Usage,
}

impl UsageSample {
    /// The sample before a measurement. Querying the syncs costs server CPU, so it comes first.
    async fn first(target: &Target) -> Result<Self> {
        let syncs = target.driver.system().syncs(&target.metrics).await?;
        Ok(UsageSample { syncs, ..UsageSample::from_proc(target)? })
    }

    /// The sample after a measurement, with the syncs queried last.
    async fn last(target: &Target) -> Result<Self> {
        let reading = UsageSample::from_proc(target)?;
        Ok(UsageSample { syncs: target.driver.system().syncs(&target.metrics).await?, ..reading })
    }

    /// Interpolates linearly to the fraction `share` of the way to `last`.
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
    /// Runs a case. Its keys must have been preloaded.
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
        // Part of the deferred work is due to the warm-up.
        let measured_share = seconds / (seconds + spec.warm_up.as_secs_f64());
        let deferred =
            measured_share * wait_until_idle(&target.server_pids, DEFERRED_WORK_TIMEOUT).await?.as_secs_f64();
        let cpu = after.servers.cpu.checked_sub(before.servers.cpu);
        let cpu = cpu.context("server CPU time decreased: a server thread exited")?.as_secs_f64() + deferred;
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
            warm_up_errors: tally.warm_up_errors,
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

    /// The latency and any errors, for a line of progress. In a closed loop a stall holds up only one request per
    /// client, too few to move a percentile, so the longest request is given too.
    pub fn describe_latency(&self) -> String {
        format!("p99 {} µs, longest {} ms{}", self.p99_us, self.max_us / 1_000, self.describe_errors())
    }

    /// The failed requests by reason, each after a comma.
    pub fn describe_errors(&self) -> String {
        let mut text = String::new();
        for (reason, count) in &self.errors {
            text.push_str(&format!(", {count} failed with {reason}"));
        }
        if self.warm_up_errors > 0 {
            text.push_str(&format!(", {} failed in the warm-up", self.warm_up_errors));
        }
        text
    }

    /// All failed requests, also those before the measurement.
    pub fn failed_requests(&self) -> u64 {
        self.errors.values().sum::<u64>() + self.warm_up_errors
    }

    /// For a report that has no place for errors: fails if the result is invalid, and warns of any failed request.
    pub fn check(&self) -> Result<()> {
        if let Some(reason) = self.invalid_reason() {
            bail!("invalid measurement of {} by {}: {reason}", self.workload, self.driver);
        }
        if self.failed_requests() > 0 {
            eprintln!("warning: {} by {}{}", self.workload, self.driver, self.describe_errors());
        }
        Ok(())
    }

    /// Why the result is invalid, if it is.
    pub fn invalid_reason(&self) -> Option<String> {
        // Errors count requests, and operations count keys.
        let errors = self.errors.values().sum::<u64>() * self.batch.max(1) as u64;
        if self.operations == 0 {
            return Some(format!("nothing was acknowledged: {:?}", self.errors));
        }
        let share = errors as f64 / (errors + self.operations) as f64;
        if share > ERROR_SHARE_MAX {
            return Some(format!("{:.1} % errors: {:?}", 100.0 * share, self.errors));
        }
        let late = Duration::from_micros(self.generator_late_p99_us);
        // Latency is measured from the scheduled start and so includes the lag. A small fraction of it is harmless.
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
    let warm_up = spec.warm_up;
    let measured = spec.measured;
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
        if outcome.is_err() {
            // A request may fail without awaiting anything, and the timers and signals need this thread too.
            tokio::task::yield_now().await;
        }
        // Count by completion time. Otherwise each client would lose one request, which matters for a slow system in a
        // short case.
        match phase.load(Ordering::Acquire) {
            MEASURING => tally.record(&request, outcome, took),
            // It adds no throughput, but a stall that outlasts the measurement must show.
            FINISHED => {
                record_latency(&mut tally.latency, took);
                if let Err(reason) = outcome {
                    tally.fail(&reason, 1);
                }
            }
            _ => tally.warm_up_errors += u64::from(outcome.is_err()),
        }
    }
}

/// Measures the generator's lag: how late an idle task of this process is woken.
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
    // Sampling stalls the generator and the servers for milliseconds, so no sample is taken while requests are
    // scheduled.
    let first = UsageSample::first(target).await?;
    let due = queue.clone();
    let started = Instant::now();
    let schedule = Schedule { rate, arrivals, started, warm_up, measured };
    tokio::task::spawn_blocking(move || schedule.run(&due)).await?;
    let mut sum = Counters::new();
    let deadline = Instant::now() + REQUEST_TIMEOUT;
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
    // Requests that were never sent or answered would have had the highest latency, so they count as timeouts.
    for (reason, count) in [("never sent", queue.pending_measured()), ("not answered", unanswered)] {
        if count > 0 {
            sum.fail(reason, count);
            sum.latency.saturating_record_n(REQUEST_TIMEOUT.as_micros() as u64, count);
        }
    }
    let after = UsageSample::last(target).await?;
    let before = first.interpolate(&after, warm_up.div_duration_f64(warm_up + measured));
    Ok((sum, before, after, measured.as_secs_f64()))
}

/// An open-loop client: sends the next due request as soon as it is free.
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
        } else {
            tally.warm_up_errors += u64::from(outcome.is_err());
        }
        // The scheduler thread shares this core, and responses may arrive by the hundred.
        std::thread::yield_now();
    }
    tally
}

/// Writes every key once, so that reads find values and all systems start from the same state. Returns how
/// many requests failed and were sent again.
pub async fn preload(target: &Target, workload: &Workload) -> Result<u64> {
    let writers = 16;
    let started = Instant::now();
    let batch = (FILL_BYTES / workload.value_bytes.max(1)).clamp(1, FILL_BATCH);
    let workload = Workload { batch, level: None, ..*workload };
    let target = &Target { driver: target.driver.preload_driver(), ..target.clone() };
    let mut clients = JoinSet::new();
    for (number, mut caller) in target.callers(&workload, writers).await?.into_iter().enumerate() {
        let keys = workload.keys;
        clients.spawn(async move {
            let mut failed = 0_u64;
            for first in ((number * batch) as u64..keys).step_by(writers * batch) {
                let some: Vec<u64> = (first..keys.min(first + batch as u64)).collect();
                let mut attempts = 0_u64;
                while let Err(reason) = caller.put(&some).await {
                    attempts += 1;
                    if attempts == 50 {
                        bail!("key {first} could not be written before the measurement: {reason}");
                    }
                    sleep(Duration::from_millis(50)).await;
                }
                failed += attempts;
            }
            anyhow::Ok(failed)
        });
    }
    let mut failed = 0_u64;
    while let Some(done) = clients.join_next().await {
        failed += done??;
    }
    if failed > 0 {
        eprintln!("warning: {failed} requests of the preload failed, and were sent again");
    }
    // Compaction caused by the preload must not be charged to the first case.
    wait_until_idle(&target.server_pids, DEFERRED_WORK_TIMEOUT + started.elapsed()).await?;
    Ok(failed)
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
        assert!(CaseResult { batch: 64, ..cell(1_000, 1) }.invalid_reason().is_some(), "one request of 17");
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
        assert_eq!(late.invalid_reason(), None, "lag does not matter in a closed loop");
        let late = CaseResult { rate: Some(10.0), p99_us: 49_000, ..late };
        assert!(late.invalid_reason().unwrap().contains("late by 5ms"));
        assert_eq!(CaseResult { p99_us: 50_000, ..late }.invalid_reason(), None, "a tenth of what was measured");
    }

    #[test]
    fn timeout_counts_in_latency_and_is_printed() {
        let request = RequestGenerator::new(Workload::plain("put").unwrap(), 1).of_client(0).next();
        let mut tally = Counters::new();
        tally.record(&request, Err("X".to_owned()), Duration::from_secs(5));
        assert!(tally.operations == 0 && tally.latency.max() >= 5_000_000);
        let result = CaseResult { max_us: 5_000_000, warm_up_errors: 3, ..cell(1_000, 2) };
        assert_eq!(result.describe_latency(), "p99 0 µs, longest 5000 ms, 2 failed with X, 3 failed in the warm-up");
    }
}
