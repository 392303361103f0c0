//! One run of an experiment, from starting the cluster to the final reads.
//!
//! The callers run from the warm-up, through the faults and healing, to the end of the quiet period.
//!
//! **Invariant.** The run's future owns all callers, proxies and nodes, so they stop however it ends.

use super::{
    measure::{Window, has_writes, recovery_ms},
    nemeses::{FaultAttempt, run_schedule},
    progress,
    spec::{Experiment, Load},
};
use crate::{
    history::{Process, Rank, Receipt, Record, RecordKind, Value, write_jsonl},
    real::{
        cluster::{Cluster, ClusterSize, Features, NODE_TIMEOUT},
        directory::RunDirectory,
        nemesis::{LED_FOR_MS, Requirement},
        network::{self, CreatedNetwork, NetworkKind},
        node::Crash,
        observer::{Observer, ReplicaHash},
        pending_ops::OperatorOutcomes,
        schedule::{self, Event},
        secure::Rotations,
        shim::{Preload, layout::Part},
    },
    workload::{Caller, CallerConfig, Recorder, Sample, Workload},
};
use anyhow::{Context, Result};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use std::{
    collections::BTreeMap,
    fs::File,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

/// Time after the last write for the replicas to report their hashes at the same position.
const HASH_SETTLE_TIME: Duration = Duration::from_secs(2);

/// Added to the operation timeout to get the stable period, so that no operation from before it is still pending.
const STABLE_MARGIN: Duration = Duration::from_millis(500);

/// The parameters of a run.
pub struct Request {
    pub experiment: Experiment,
    pub seed: u64,
    /// Path of `kvd`.
    pub kvd: PathBuf,
    pub network: NetworkKind,
    /// Path of the shim library; next to this executable by default.
    pub shim: Option<PathBuf>,
    /// Whether TLS, access control, audit and encryption at rest are on, with rotating certificates and keys.
    pub is_secure: bool,
    /// The command that repeats the run.
    pub replay: String,
    /// Whether to print progress to stderr.
    pub prints_progress: bool,
}

/// The network that a run used.
#[derive(Clone, Debug)]
pub struct NetworkInfo {
    pub name: String,
    /// How it falls short of a real network, if at all.
    pub limitations: Option<String>,
    /// Why it was used instead of namespaces.
    pub fallback_reason: Option<String>,
}

impl NetworkInfo {
    /// A one-line description for reports.
    #[must_use]
    pub fn describe(&self) -> String {
        let mut description = self.name.clone();
        if let Some(why) = &self.fallback_reason {
            description.push_str(&format!(", and not network namespaces because {why}"));
        }
        if let Some(why) = &self.limitations {
            description.push_str(&format!("; weaker than a network: {why}"));
        }
        description
    }
}

/// A finished workload.
pub struct WorkloadHistory {
    pub load: Load,
    /// The history file.
    pub path: PathBuf,
    pub records: Vec<Record>,
}

/// Everything that a run recorded.
pub struct RunData {
    pub directory: PathBuf,
    pub network: NetworkInfo,
    /// The fault schedule.
    pub events: Vec<Event>,
    pub histories: Vec<WorkloadHistory>,
    /// The samples of all workloads, by completion time.
    pub samples: Vec<Sample>,
    pub attempts: Vec<FaultAttempt>,
    /// What the shim covered, if any fault needed it.
    pub shim: Option<String>,
    /// `None` unless the run was secure.
    pub rotations: Option<Rotations>,
    /// Before, during and after the faults.
    pub phases: [Window; 3],
    /// The file and records of the replica hash history.
    pub hashes: (PathBuf, Vec<Record>),
    /// Time from healing to the end of the first stable period, in which every write was acknowledged.
    pub stable_after_ms: u64,
    /// Operator outcomes by purpose; empty without admin operations.
    pub operators: BTreeMap<String, OperatorOutcomes>,
    /// Nodes that exited unexpectedly or became poisoned.
    pub crashes: Vec<Crash>,
    /// Failures of nodes and clients after healing.
    pub failures: Vec<String>,
    /// Panic lines from the node logs.
    pub panics: Vec<String>,
}

/// The clock of a run, with its histories and progress output.
pub struct RunLog {
    begun: Instant,
    recorders: Vec<Arc<Recorder>>,
    prints_progress: bool,
}

impl RunLog {
    /// Records a nemesis event in every history and returns its time.
    pub fn record_fault(&self, name: &str, value: Value) -> u64 {
        let times = self.recorders.iter().map(|recorder| recorder.record_fault(name, value.clone()));
        times.min().unwrap_or_else(|| self.now_ns())
    }

    /// Prints a timestamped progress line, if enabled.
    pub fn progress(&self, text: &str) {
        if self.prints_progress {
            progress::line(&format!("{:5.1} s  {text}", self.begun.elapsed().as_secs_f64()));
        }
    }

    /// Converts an instant to run time.
    #[must_use]
    pub fn at_ns(&self, moment: Instant) -> u64 {
        u64::try_from(moment.saturating_duration_since(self.begun).as_nanos()).unwrap_or(u64::MAX)
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn samples(&self) -> Vec<Sample> {
        let mut samples: Vec<Sample> = self.recorders.iter().flat_map(|recorder| recorder.samples_from(0)).collect();
        samples.sort_by_key(|sample| sample.ended_ns);
        samples
    }
}

/// Runs an experiment.
///
/// # Errors
/// A failure of the harness or the machine, which is not a verdict.
pub async fn run(request: &Request, directory: RunDirectory) -> Result<RunData> {
    let Request { experiment, seed, .. } = request;
    let events = events(experiment, *seed);
    let CreatedNetwork { network: test_network, fallback_reason } =
        network::create(request.network, experiment.nodes + experiment.joiners, *seed).await?;
    let network =
        NetworkInfo { name: test_network.name().to_owned(), limitations: test_network.limitations(), fallback_reason };
    if request.prints_progress {
        progress::line(&format!("network: {}", network.describe()));
    }
    let preload = preload(request);
    let size = ClusterSize { initial_members: experiment.nodes, joiners: experiment.joiners };
    let mut cluster = Cluster::start(directory, test_network, &request.kvd, &preload, size, features(request)).await?;
    let mut clients = Clients::new(experiment, *seed, &cluster, request.prints_progress)?;
    if let Preload::Missing(why) = &preload {
        clients.log.progress(&format!("faults of disks and clocks will be skipped: {why}"));
    }
    clients.prepare().await?;
    let begun_ns = clients.log.now_ns();
    clients.start(&cluster.is_idle);
    clients.log.progress(&format!("warm-up of {} s", experiment.warm_up.as_secs()));
    sleep(experiment.warm_up).await;

    let faults_from_ns = clients.log.now_ns();
    let faults_from = Instant::now();
    clients.log.progress(&format!("{} faults over {} s", events.len(), experiment.length.as_secs()));
    for event in &events {
        let at = event.begin.as_secs_f64();
        let hold = event.hold.as_secs_f64();
        let name = experiment.faults[event.fault].plan.name();
        clients.log.progress(&format!("  at +{at:.1} s for {hold:.1} s: {name}"));
    }
    let attempts = run_schedule(&mut cluster, &experiment.faults, &events, faults_from, &clients.log).await?;
    sleep_until(faults_from + experiment.length).await;
    let mut failures = cluster.heal().await?;
    let healed_ns = clients.log.now_ns();
    failures.extend(cluster.ensure_storage_key_rotated().await?);
    for (what, outcomes) in &cluster.pending_ops.outcomes {
        clients.log.progress(&format!("operators, {what}: {}", outcomes.summary()));
    }
    clients.log.progress(&format!("healed, quiet for {} s", experiment.quiet.as_secs()));
    // Wait for the elections and reconnections that healing caused. The time this takes is reported separately.
    let instability = clients.wait_until_stable(healed_ns).await;
    let quiet_ns = clients.log.now_ns();
    let state = if instability.is_some() { "still not calm" } else { "calm" };
    clients.log.progress(&format!("{state} after {} ms", (quiet_ns - healed_ns) / 1_000_000));
    if let Some(failure) = instability {
        failures.push(with_baseline(failure, &Window::of(&clients.log.samples(), begun_ns, faults_from_ns)));
    }
    sleep(experiment.quiet).await;
    let ended_ns = clients.log.now_ns();

    failures.extend(clients.stop().await?);
    sleep(HASH_SETTLE_TIME).await;
    cluster.check_nodes().await?;
    let samples = clients.log.samples();
    let mut phases = [(begun_ns, faults_from_ns), (faults_from_ns, healed_ns), (quiet_ns, ended_ns)]
        .map(|(from_ns, until_ns)| Window::of(&samples, from_ns, until_ns));
    phases[1].recoveries_ms = recoveries(&samples, &attempts);
    phases[1].step_down_max_ms = attempts.iter().filter_map(step_down_ms).max_by(f64::total_cmp);
    let path = cluster.path().to_owned();
    Ok(RunData {
        network,
        events,
        histories: clients.finish()?,
        samples,
        attempts,
        shim: shim_coverage(&cluster, &preload),
        rotations: cluster.rotations()?,
        phases,
        hashes: hashes(&path, &cluster.observer)?,
        stable_after_ms: (quiet_ns - healed_ns) / 1_000_000,
        failures,
        operators: cluster.pending_ops.outcomes.clone(),
        crashes: cluster.nodes.iter().flat_map(|node| node.crashes().to_vec()).collect(),
        panics: cluster.nodes.iter().flat_map(|node| node.panics()).collect(),
        directory: path,
    })
}

/// Adds to a failure to recover that writes had failed before the first fault too, if they had.
fn with_baseline(failure: String, warm_up: &Window) -> String {
    let writes = warm_up.samples.iter().filter(|sample| sample.is_write).count();
    let failed = warm_up.samples.iter().filter(|sample| sample.is_write && !sample.is_ok()).count();
    if failed == 0 {
        return failure;
    }
    format!(
        "{failure}; the baseline had already failed, with {failed} of {writes} writes not acknowledged before any \
         fault: look for overload, or for a bug that needs no fault"
    )
}

fn events(experiment: &Experiment, seed: u64) -> Vec<Event> {
    match experiment.draw {
        Some(_) => schedule::shuffle(seed, &experiment.faults, experiment.length),
        None => schedule::draw(seed, &experiment.faults, experiment.length, experiment.may_overlap),
    }
}

fn features(Request { experiment, seed, is_secure, .. }: &Request) -> Features {
    Features {
        is_grown: experiment.is_grown,
        has_leases: experiment.has_leases,
        // With the default alone, few transactions and queries would span the leaders of several nodes.
        has_spread_leaders: !seed.is_multiple_of(2),
        is_secure: *is_secure,
        has_adapters: experiment.loads.iter().any(|load| load.kind.uses_adapter())
            || experiment.faults.iter().any(|fault| fault.plan.target == "scripts"),
        has_webhook: experiment.loads.iter().any(|load| load.kind.name == "webhook"),
        has_fake_free_space: experiment.faults.iter().any(|fault| fault.plan.kind.name == "low-disk"),
        hibernate_after: experiment.hibernate_after,
        zones: experiment.zones.clone(),
        zone_delay: experiment.zone_delay,
        settings: experiment.settings.clone(),
    }
}

/// The shim configuration that the experiment's faults need.
fn preload(request: &Request) -> Preload {
    let needs = request.experiment.faults.iter().map(|fault| fault.plan.kind.needs).max();
    match needs.unwrap_or(Requirement::Nothing) {
        Requirement::Nothing => Preload::NotWanted,
        needs => Preload::find(request.shim.as_deref(), &request.kvd, needs == Requirement::Recording),
    }
}

/// Describes which I/O the shim intercepted, for the report.
fn shim_coverage(cluster: &Cluster, preload: &Preload) -> Option<String> {
    match preload {
        Preload::NotWanted => None,
        Preload::Missing(why) => Some(why.clone()),
        Preload::Library { is_recording, .. } => {
            let shims: Vec<_> = cluster.nodes.iter().filter_map(|node| node.shim().ok()).collect();
            let part = |name: &str, part| {
                let seen = shims
                    .iter()
                    .map(|shim| shim.io_counts(part))
                    .fold((0, 0), |all, one| (all.0 + one.0, all.1 + one.1));
                format!("{name}: {} syncs and {} writes", seen.0, seen.1)
            };
            let parts = [("journal", Part::Journal), ("engine", Part::Engine), ("other files", Part::Other)];
            let parts = parts.map(|(name, of)| part(name, of)).join(", ");
            let gap = shims.iter().find_map(|shim| shim.coverage_gap()).map(|why| format!("; not covered: {why}"));
            let recorded = if *is_recording { ", recording unsynced changes" } else { "" };
            Some(format!(
                "in {} of {} nodes{recorded}; {parts}{}",
                shims.len(),
                cluster.nodes.len(),
                gap.unwrap_or_default()
            ))
        }
    }
}

fn recoveries(samples: &[Sample], attempts: &[FaultAttempt]) -> Vec<f64> {
    let degrades_links = |fault: &FaultAttempt| fault.name.split(' ').next() == Some("degrade-links");
    let stopped = attempts.iter().filter(|fault| has_writes(samples, &fault.shards) && !degrades_links(fault));
    let mut recoveries: Vec<f64> =
        stopped.map(|fault| recovery_ms(samples, fault.effective_ns, &fault.shards).unwrap_or(f64::INFINITY)).collect();
    recoveries.sort_by(f64::total_cmp);
    recoveries
}

/// `None` unless the fault cut a leader off.
fn step_down_ms(attempt: &FaultAttempt) -> Option<f64> {
    match attempt.seen.field(LED_FOR_MS).filter(|_| attempt.is_installed())? {
        Value::Int(time_ms) => Some(*time_ms as f64),
        _ => Some(attempt.until_ns.saturating_sub(attempt.from_ns) as f64 / 1e6),
    }
}

/// Writes the observed rolling hashes as a history of completions without invocations.
fn hashes(directory: &Path, observer: &Observer) -> Result<(PathBuf, Vec<Record>)> {
    let record = |(time, hash): (usize, ReplicaHash)| {
        let receipt = Receipt {
            position: Some(Rank(vec![hash.applied_index])),
            node: Some(format!("n{}", hash.node)),
            ..Receipt::default()
        };
        let record = Record::new(time as u64, Process::Client(hash.node), RecordKind::Ok, "hash");
        Record { receipt: Some(receipt), ..record.with_key(&format!("s{}", hash.shard)).with_value(hash.hash.as_str()) }
    };
    let records: Vec<Record> = observer.hashes().into_iter().enumerate().map(record).collect();
    let path = directory.join("history-hashes.jsonl");
    let mut file = File::create(&path).with_context(|| path.display().to_string())?;
    write_jsonl(&mut file, &records)?;
    Ok((path, records))
}

/// One workload and its clients.
struct ClientGroup {
    load: Load,
    workload: Arc<dyn Workload>,
    recorder: Arc<Recorder>,
    /// Runs the preparation and the final reads.
    first: Caller,
    others: Vec<Caller>,
}

/// The clients of all workloads.
struct Clients {
    groups: Vec<ClientGroup>,
    /// Timeout of one operation.
    deadline: Duration,
    log: RunLog,
    tasks: JoinSet<()>,
    is_over: watch::Sender<bool>,
}

impl Clients {
    fn new(experiment: &Experiment, seed: u64, cluster: &Cluster, prints_progress: bool) -> Result<Self> {
        let begun = Instant::now();
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut groups = Vec::new();
        for load in &experiment.loads {
            let name = match experiment.loads.len() {
                1 => "history.jsonl".to_owned(),
                _ => format!("history-{}.jsonl", load.kind.name),
            };
            let recorder =
                Arc::new(Recorder::create(&cluster.path().join(name), begun)?.with_interval(load.interval()));
            let config = CallerConfig {
                endpoints: cluster.endpoints(),
                adapters: cluster.adapters()?,
                // Nodes may be lost permanently, so clients need more than one address.
                knows_all: experiment.joiners > 0,
                routing: experiment.routing,
                deadline: experiment.deadline,
                recorder: recorder.clone(),
                callers: load.clients + 1,
                security: cluster.secure.as_ref().map(|secure| secure.workload.clone()).unwrap_or_default(),
                admin_security: cluster.secure.as_ref().map(|secure| secure.admin.clone()),
            };
            let mut caller = |number| Caller::new(number, SmallRng::seed_from_u64(rng.random()), config.clone());
            let first = caller(load.clients)?;
            let others = (0..load.clients).map(caller).collect::<Result<_>>()?;
            groups.push(ClientGroup {
                load: load.clone(),
                workload: (load.kind.make)().into(),
                recorder,
                first,
                others,
            });
        }
        let recorders = groups.iter().map(|group| group.recorder.clone()).collect();
        let log = RunLog { begun, recorders, prints_progress };
        Ok(Clients {
            groups,
            deadline: experiment.deadline,
            log,
            tasks: JoinSet::new(),
            is_over: watch::Sender::new(false),
        })
    }

    async fn prepare(&mut self) -> Result<()> {
        for group in &mut self.groups {
            let prepared = group.workload.prepare(&mut group.first).await;
            prepared.with_context(|| format!("{} cannot be prepared", group.load.kind.name))?;
        }
        Ok(())
    }

    fn start(&mut self, is_idle: &watch::Sender<bool>) {
        for group in &mut self.groups {
            let interval = group.load.interval();
            for caller in group.others.drain(..) {
                let workload = group.workload.clone();
                let is_over = self.is_over.subscribe();
                self.tasks.spawn(client_loop(workload, caller, interval, is_over, is_idle.subscribe()));
            }
        }
        if self.log.prints_progress {
            let recorders = self.log.recorders.clone();
            let begun = self.log.begun;
            self.tasks.spawn(progress::watch(recorders, begun, self.is_over.subscribe()));
        }
    }

    /// Waits for a stable period after `from_ns`: one with writes, all of them acknowledged. Returns a failure on
    /// timeout.
    async fn wait_until_stable(&self, from_ns: u64) -> Option<String> {
        let until = Instant::now() + NODE_TIMEOUT;
        let period = self.deadline + STABLE_MARGIN;
        let period_ns = u64::try_from(period.as_nanos()).unwrap_or(u64::MAX);
        while Instant::now() < until {
            sleep(Duration::from_millis(50)).await;
            let now_ns = self.log.now_ns();
            let latest = Window::of(&self.log.samples(), now_ns.saturating_sub(period_ns), now_ns);
            let mut writes = latest.samples.iter().filter(|sample| sample.is_write).peekable();
            let is_stable = writes.peek().is_some() && writes.all(|sample| sample.kind == RecordKind::Ok);
            if is_stable && now_ns >= from_ns + period_ns {
                return None;
            }
        }
        let seconds = NODE_TIMEOUT.as_secs();
        let period = period.as_secs_f64();
        Some(format!("within {seconds} s of healing there were no {period} s in which every write was acknowledged"))
    }

    /// Stops the clients and runs the final reads. Returns those that failed.
    async fn stop(&mut self) -> Result<Vec<String>> {
        self.is_over.send_replace(true);
        while let Some(ended) = self.tasks.join_next().await {
            ended.context("a client of the harness failed")?;
        }
        let mut failures = Vec::new();
        for group in &mut self.groups {
            if let Err(error) = group.workload.final_reads(&mut group.first).await {
                failures.push(format!("{}: after healing: {error:#}", group.load.kind.name));
            }
        }
        Ok(failures)
    }

    fn finish(self) -> Result<Vec<WorkloadHistory>> {
        let histories = self.groups.into_iter().map(|group| {
            let path = group.recorder.path().to_owned();
            Ok(WorkloadHistory { load: group.load, path, records: group.recorder.finish()? })
        });
        histories.collect()
    }
}

/// One client's loop: starts an operation about every `interval`, if the previous one has finished.
async fn client_loop(
    workload: Arc<dyn Workload>,
    mut caller: Caller,
    interval: Duration,
    is_over: watch::Receiver<bool>,
    mut is_idle: watch::Receiver<bool>,
) {
    let mut next = Instant::now() + interval.mul_f64(caller.rng.random());
    while !*is_over.borrow() {
        sleep_until(next).await;
        if is_idle.wait_for(|is_idle| !is_idle).await.is_err() {
            return;
        }
        workload.step(&mut caller).await;
        // A delayed client does not catch up in a burst.
        next = (next + interval.mul_f64(caller.rng.random_range(0.5..1.5))).max(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_to_recover_names_a_failed_baseline() {
        let write = |ended_ns, kind| Sample { invoked_ns: 0, ended_ns, kind, is_write: true, shard: None, slots: 1 };
        let samples = [write(1, RecordKind::Ok), write(2, RecordKind::Info)];
        let describe = |until_ns| with_baseline("unstable".to_owned(), &Window::of(&samples, 0, until_ns));
        assert_eq!(describe(2), "unstable");
        assert!(describe(3).starts_with("unstable; the baseline had already failed, with 1 of 2 writes"));
    }
}
