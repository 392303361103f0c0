//! Fixed-rate open-loop load for `grow`, with latency reported per phase.
//!
//! **Invariant.** A request belongs to the phase in which it was scheduled and is timed from its scheduled start, so a
//! stall affects every request that was due during it.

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

/// The most requests in flight; beyond that the run fails as overloaded.
const IN_FLIGHT_MAX: usize = 10_000;

/// The number of keys that puts overwrite.
const HOT_KEYS: u64 = 10_000;

/// The latency and errors of one phase.
#[derive(Clone, Debug, Serialize)]
pub struct PhaseStats {
    pub phase: &'static str,
    pub seconds: f64,
    /// All operations, including failed ones, which also count towards latency.
    pub operations: u64,
    pub failed: u64,
    /// Failure counts by reason.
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
    /// The scheduled time, relative to the start of the load.
    scheduled: Duration,
    took: Duration,
    /// False for a get.
    is_put: bool,
    has_failed: bool,
}

impl Phase {
    fn new(name: &'static str) -> Self {
        let started = Instant::now();
        let latency = histogram();
        let failures = BTreeMap::new();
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

/// The requests to send and their rate.
#[derive(Clone)]
pub struct LoadSpec {
    pub keyspace: Keyspace<Cp>,
    /// Requests per second: half puts of separate hot keys, half linearizable gets of the initial data.
    pub rate: f64,
    /// The number of initial keys, `key-000000000000` onwards, which must all exist.
    pub keys: u64,
    /// The value size of puts.
    pub value_bytes: usize,
}

/// A running open-loop load.
pub struct OpenLoop {
    phases: Arc<Mutex<Vec<Phase>>>,
    sender: JoinSet<Result<()>>,
}

impl OpenLoop {
    /// Starts the load in its first phase.
    pub fn begin(spec: LoadSpec, phase: &'static str) -> Self {
        let phases = Arc::new(Mutex::new(vec![Phase::new(phase)]));
        let mut sender = JoinSet::new();
        sender.spawn(send(spec, phases.clone()));
        OpenLoop { phases, sender }
    }

    /// Starts a new phase.
    pub fn enter(&self, phase: &'static str) {
        let mut phases = self.phases.lock();
        end_last(&mut phases);
        phases.push(Phase::new(phase));
    }

    /// Stops the load, allowing `drain_time` for requests in flight. Writes one line per operation to `samples`.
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

/// CSV of `phase,meant_ms,took_us,operation,outcome`, in completion order within each phase.
fn lines(phases: &[Phase]) -> String {
    let mut lines = String::from("phase,meant_ms,took_us,operation,outcome\n");
    for (phase, sample) in phases.iter().flat_map(|phase| phase.samples.iter().map(move |sample| (phase.name, sample)))
    {
        let meant_ms = sample.scheduled.as_millis();
        let took_us = sample.took.as_micros();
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
    let started = Instant::now();
    let mut in_flight = JoinSet::new();
    for number in 0_u64.. {
        let scheduled = started + Duration::from_secs_f64(number as f64 / spec.rate);
        sleep_until(scheduled).await;
        while in_flight.try_join_next().is_some() {}
        if in_flight.len() >= IN_FLIGHT_MAX {
            bail!("{IN_FLIGHT_MAX} requests are in flight at once: lower --rate");
        }
        let Some(phase) = running(&phases.lock()) else { return drain(in_flight).await };
        let spec = spec.clone();
        let phases = phases.clone();
        in_flight.spawn(async move {
            let outcome = send_one(&spec, number).await;
            let took = scheduled.elapsed();
            let phase = &mut phases.lock()[phase];
            // Failed requests count too, or an outage would appear to improve latency.
            record_latency(&mut phase.latency, took);
            let scheduled = scheduled - started;
            let is_put = is_put(number);
            let has_failed = outcome.is_err();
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

/// Every second operation is a put.
fn is_put(number: u64) -> bool {
    number.is_multiple_of(2)
}

async fn send_one(spec: &LoadSpec, number: u64) -> Result<(), String> {
    // Fibonacci hashing spreads the keys deterministically.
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
