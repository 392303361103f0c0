//! Runs the watch, cache and aggregate workloads in a simulated world, and judges their histories.
//!
//! The shard watch, the cache, the mirror and the query coordinator are the product's. What connects them over gRPC is
//! replaced here, and tested on real nodes. Transactions, snapshots and consumers are run in the same way.

pub(super) mod consumer;
mod query;
pub(super) mod store;
mod watch;

use super::{actors::cp_client::WorkloadContext, env::rng::SimRng, scenario::ap, verdict::run_checks_on_events};
use crate::{
    history::{Record, RecordKind, Value},
    workload::{
        Caller, CallerConfig, Recorder, Workload,
        feed::{Aggregates, Caches, Watches},
    },
};
use kvorum_api::Mode;
use rand::{SeedableRng as _, rngs::SmallRng};
use std::{sync::Arc, time::Duration};
use store::SimStore;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

/// Of a thousand worlds, those that run a given workload.
const WORKLOAD_PER_MILLE: u32 = 250;
const CLIENTS: u64 = 4;
/// The hash-sharded CP keyspace that every world has.
pub(super) const CP_KEYSPACE: &str = "orders";

/// A workload that a world may run.
#[derive(Debug)]
pub struct Spec {
    /// Its name on real nodes.
    pub name: &'static str,
    /// The mode of its keyspace.
    pub mode: Mode,
    pub(super) keyspace: &'static str,
    pub(super) file: &'static str,
    pub(super) check: &'static str,
    pub(super) make: fn(SimStore) -> Arc<dyn Workload>,
    pub(super) pause: Pause,
    pub(super) clients: u64,
    /// Whether its check must know from when clocks were wrong.
    pub(super) records_clock_faults: bool,
}

/// Draws a client's pause from the time since the start and the workload's think time in milliseconds.
type Pause = fn(&mut SimRng, Duration, u64) -> Duration;

fn pause(rng: &mut SimRng, _: Duration, think_ms: u64) -> Duration {
    // A long pause lets a watcher fall behind, and a cache stop its marks.
    let pause_ms = if rng.hits(10) { 3_000 } else { think_ms };
    rng.millis(0..pause_ms)
}

pub(super) const fn spec(name: &'static str, mode: Mode, file: &'static str, check: &'static str) -> Spec {
    Spec {
        name,
        mode,
        keyspace: if matches!(mode, Mode::Cp) { CP_KEYSPACE } else { ap::NAME },
        file,
        check,
        make: |store| Arc::new(Watches::new(store)),
        pause,
        clients: CLIENTS,
        records_clock_faults: false,
    }
}

const CACHES: fn(SimStore) -> Arc<dyn Workload> = |store| Arc::new(Caches::new(store));
const AGGREGATES: fn(SimStore) -> Arc<dyn Workload> = |store| Arc::new(Aggregates(store));

pub(super) static SPECS: [Spec; 6] = [
    spec("watch", Mode::Cp, "watch.jsonl", "watch"),
    spec("ap-watch", Mode::Ap, "ap-watch.jsonl", "ap-watch"),
    Spec { make: CACHES, ..spec("cache", Mode::Cp, "cache.jsonl", "cache") },
    Spec { make: CACHES, ..spec("ap-cache", Mode::Ap, "ap-cache.jsonl", "cache") },
    Spec { make: AGGREGATES, ..spec("aggregate", Mode::Cp, "aggregate.jsonl", "aggregate") },
    Spec { make: AGGREGATES, ..spec("ap-aggregate", Mode::Ap, "ap-aggregate.jsonl", "aggregate") },
];

/// The workloads of a seed. `has_ap`: whether its world has an AP keyspace.
#[must_use]
pub fn draw(seed: u64, has_ap: bool) -> Vec<&'static Spec> {
    let mut rng = SimRng::new(seed, "feed workloads");
    SPECS.iter().filter(|spec| rng.hits(WORKLOAD_PER_MILLE) && (has_ap || spec.mode == Mode::Cp)).collect()
}

/// A workload that has started.
pub struct Running {
    spec: &'static Spec,
    workload: Arc<dyn Workload>,
    recorder: Arc<Recorder>,
    /// The client of the final operations.
    last: Caller,
}

/// Starts the clients of every workload that was drawn.
pub fn start(clients: &mut JoinSet<()>, seed: u64, ctx: &WorkloadContext) -> Vec<Running> {
    let start = |spec: &'static Spec| {
        let mut rng = SimRng::new(seed, spec.name);
        let workload = (spec.make)(SimStore::new(ctx, spec.keyspace, rng.any())?);
        let recorder = Arc::new(Recorder::in_memory(ctx.began));
        let endpoints = Vec::new();
        let deadline = Duration::ZERO;
        let callers = spec.clients + 1;
        let setting = CallerConfig {
            adapters: crate::workload::Adapters::default(),
            endpoints,
            knows_all: false,
            routing: Default::default(),
            deadline,
            recorder: recorder.clone(),
            callers,
            security: Default::default(),
            admin_security: None,
        };
        let think_ms = *rng.pick(&[30, 100, 300]);
        let mut caller = |number| Caller::new(number, SmallRng::seed_from_u64(rng.any()), setting.clone()).ok();
        for number in 0..spec.clients {
            let mut rng = SimRng::new(seed, &format!("{} {number}", spec.name));
            let pause = spec.pause;
            let began = ctx.began;
            let pause = move || pause(&mut rng, began.elapsed(), think_ms);
            clients.spawn(work(workload.clone(), caller(number)?, pause, ctx.until));
        }
        Some(Running { spec, workload, recorder, last: caller(spec.clients)? })
    };
    ctx.scenario.workloads().filter_map(start).collect()
}

async fn work(workload: Arc<dyn Workload>, mut caller: Caller, mut pause: impl FnMut() -> Duration, until: Instant) {
    while Instant::now() < until {
        workload.step(&mut caller).await;
        sleep(pause()).await;
    }
}

impl Running {
    /// Notes in the history that a clock is set wrong.
    pub fn record_clock_fault(&self) {
        if self.spec.records_clock_faults {
            self.recorder.record_fault("clock", Value::Nil);
        }
    }

    /// Runs the final operations in a healed world. Returns the history with its file name.
    pub async fn finish(mut self, violations: &mut Vec<String>) -> (&'static str, Vec<Record>) {
        if let Err(error) = self.workload.final_reads(&mut self.last).await {
            violations.push(format!("{}: {error:#}", self.spec.name));
        }
        let history = self.recorder.finish().expect("a history in memory cannot fail");
        run_checks_on_events(history.clone(), &[self.spec.check], violations);
        (self.spec.file, history)
    }
}

/// The operations of these workloads that were answered, among the histories of a run.
#[must_use]
pub fn answered(specs: &[Spec], histories: &[(&'static str, Vec<Record>)]) -> usize {
    let own = histories.iter().filter(|(file, _)| specs.iter().any(|spec| spec.file == *file));
    own.flat_map(|(_, history)| history).filter(|record| record.kind == RecordKind::Ok).count()
}
