//! Load of `grow` at a fixed rate, whatever the answers do, told apart by the phase in which a request was meant to be
//! sent.
//!
//! ```text
//!   every 1/rate seconds: a request is meant ─▶ sent ─▶ answered        latency = answered − meant
//! ```
//!
//! **Invariant.** A request that could not be sent in time still counts from when it was meant: a stall is seen by all
//! who would have come during it.

use crate::{
    drivers::{error_reason, key},
    load::{histogram, record_latency},
};
use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use hdrhistogram::Histogram;
use kvorum_benches::payload;
use kvorum_client::{Cp, Keyspace};
use parking_lot::Mutex;
use serde::Serialize;
use std::{collections::BTreeMap, fmt::Write as _, path::Path, sync::Arc, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};

/// Requests under way at most; more than that is no load but a pile.
const IN_FLIGHT_MAX: usize = 10_000;

/// Keys that are put again and again.
const HOT_KEYS: u64 = 10_000;

/// What one phase saw.
#[derive(Clone, Debug, Serialize)]
pub struct PhaseStats {
    pub phase: &'static str,
    pub seconds: f64,
    /// All of them, with the time that each took, those that failed as well.
    pub operations: u64,
    pub failed: u64,
    /// By reason.
    pub failures: BTreeMap<String, u64>,
    pub p50_us: u64,
    pub p99_us: u64,
    pub p999_us: u64,
    pub max_us: u64,
}

struct Phase {
    name: &'static str,
    started: Instant,
    latency: Histogram<u64>,
    failures: BTreeMap<String, u64>,
    samples: Vec<Sample>,
    seconds: f64,
}

/// One operation.
struct Sample {
    /// When it was meant to be sent, from the beginning of the load.
    scheduled: Duration,
    took: Duration,
    /// Else a get.
    is_put: bool,
    has_failed: bool,
}

impl Phase {
    fn new(name: &'static str) -> Self {
        let (started, latency, failures) = (Instant::now(), histogram(), BTreeMap::new());
        Phase { name, started, latency, failures, samples: Vec::new(), seconds: 0.0 }
    }

    fn stats(&self) -> PhaseStats {
        let failed: u64 = self.failures.values().sum();
        PhaseStats {
            phase: self.name,
            seconds: self.seconds,
            operations: self.latency.len(),
            failed,
            failures: self.failures.clone(),
            p50_us: self.latency.value_at_quantile(0.5),
            p99_us: self.latency.value_at_quantile(0.99),
            p999_us: self.latency.value_at_quantile(0.999),
            max_us: self.latency.max(),
        }
    }
}

/// What is asked, and how often.
#[derive(Clone)]
pub struct LoadSpec {
    pub keyspace: Keyspace<Cp>,
    /// Of a second, half puts of keys of their own, half linearizable gets of what was filled in.
    pub rate: f64,
    /// Keys `key-000000000000` and so on, all of them there.
    pub keys: u64,
    /// Bytes of what is put.
    pub value_bytes: usize,
}

/// Load that goes on until it is ended.
pub struct OpenLoop {
    phases: Arc<Mutex<Vec<Phase>>>,
    sender: JoinSet<Result<()>>,
}

impl OpenLoop {
    /// Begins with the first phase.
    pub fn begin(spec: LoadSpec, phase: &'static str) -> Self {
        let phases = Arc::new(Mutex::new(vec![Phase::new(phase)]));
        let mut sender = JoinSet::new();
        sender.spawn(send(spec, phases.clone()));
        OpenLoop { phases, sender }
    }

    /// What is meant from now on belongs to another phase.
    pub fn enter(&self, phase: &'static str) {
        let mut phases = self.phases.lock();
        end_last(&mut phases);
        phases.push(Phase::new(phase));
    }

    /// Ends it, and waits for what is under way no longer than that.
    /// Every operation goes to `samples`, a line each.
    pub async fn end(mut self, drain_time: Duration, samples: Option<&Path>) -> Result<Vec<PhaseStats>> {
        end_last(&mut self.phases.lock());
        if let Some(ended) = self.sender.try_join_next() {
            ended??;
        }
        tokio::time::sleep(drain_time).await;
        self.sender.shutdown().await;
        let phases = self.phases.lock();
        if let Some(path) = samples {
            std::fs::write(path, lines(&phases)).with_context(|| path.display().to_string())?;
        }
        Ok(phases.iter().map(Phase::stats).collect())
    }
}

/// `phase,meant_ms,took_us,operation,outcome`, in the order of their answers.
fn lines(phases: &[Phase]) -> String {
    let mut lines = String::from("phase,meant_ms,took_us,operation,outcome\n");
    for (phase, sample) in phases.iter().flat_map(|phase| phase.samples.iter().map(move |sample| (phase.name, sample)))
    {
        let (meant_ms, took_us) = (sample.scheduled.as_millis(), sample.took.as_micros());
        let operation = if sample.is_put { "put" } else { "get" };
        let outcome = if sample.has_failed { "failed" } else { "ok" };
        let _ = writeln!(lines, "{phase},{meant_ms},{took_us},{operation},{outcome}");
    }
    lines
}

fn end_last(phases: &mut [Phase]) {
    if let Some(last) = phases.last_mut().filter(|last| last.seconds == 0.0) {
        last.seconds = last.started.elapsed().as_secs_f64();
    }
}

async fn send(spec: LoadSpec, phases: Arc<Mutex<Vec<Phase>>>) -> Result<()> {
    let (started, mut in_flight) = (Instant::now(), JoinSet::new());
    for number in 0_u64.. {
        let scheduled = started + Duration::from_secs_f64(number as f64 / spec.rate);
        sleep_until(scheduled).await;
        while in_flight.try_join_next().is_some() {}
        if in_flight.len() >= IN_FLIGHT_MAX {
            bail!("{IN_FLIGHT_MAX} requests were under way at once: lower --rate");
        }
        let Some(phase) = running(&phases.lock()) else { return drain(in_flight).await };
        let (spec, phases) = (spec.clone(), phases.clone());
        in_flight.spawn(async move {
            let outcome = send_one(&spec, number).await;
            let took = scheduled.elapsed();
            let phase = &mut phases.lock()[phase];
            // One that failed took its time as well: else an outage would make the others look quick.
            record_latency(&mut phase.latency, took);
            let (scheduled, is_put, has_failed) = (scheduled - started, is_put(number), outcome.is_err());
            phase.samples.push(Sample { scheduled, took, is_put, has_failed });
            if let Err(reason) = outcome {
                *phase.failures.entry(reason).or_default() += 1;
            }
        });
    }
    Ok(())
}

/// The phase that has not ended.
fn running(phases: &[Phase]) -> Option<usize> {
    phases.last().filter(|last| last.seconds == 0.0).map(|_| phases.len() - 1)
}

async fn drain(mut in_flight: JoinSet<()>) -> Result<()> {
    while in_flight.join_next().await.is_some() {}
    Ok(())
}

/// Every other one is.
fn is_put(number: u64) -> bool {
    number.is_multiple_of(2)
}

async fn send_one(spec: &LoadSpec, number: u64) -> Result<(), String> {
    // Fibonacci hashing: spread, and no two runs differ.
    let chosen = (number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16) % spec.keys;
    let failed = |error: kvorum_client::ClientError| error_reason(&error.to_string());
    if is_put(number) {
        let hot = Bytes::from(format!("hot-{:06}", chosen % HOT_KEYS));
        return spec.keyspace.put(hot, payload(spec.value_bytes, number)).await.map(drop).map_err(failed);
    }
    match spec.keyspace.get(key(chosen)).await.map_err(failed)?.entry {
        Some(_) => Ok(()),
        None => Err("what was written is not there".to_owned()),
    }
}
