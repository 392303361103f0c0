//! One simulation run: its machines, its fault injection and its main loop.
//!
//! A run bootstraps the cluster, runs the clients while it injects the scheduled faults, checks progress under those
//! that remain, heals, waits for the clients and runs the final checks. Lasting faults follow, and in some runs an
//! unsafe recovery. It uses one thread and paused time.
//!
//! **Invariant.** Nothing depends on the real environment, so a seed always gives the same run. RocksDB, sockets and
//! files are tested elsewhere.

use super::{
    actors::{
        admin::AdminActor,
        ap_client,
        changelog_reader::ChangelogReader,
        changelog_trimmer::ChangelogTrimmer,
        cp_client::{Client, WorkloadContext},
        indexer,
        keyspace_admin::KeyspaceAdmin,
        membership::Membership,
        repeater,
    },
    conversion::ConversionWorkload,
    env::{
        disk::OpenedDisk,
        machine::{Machine, Running, node_config, node_row},
        network::{Boot, Link, Network},
        rng::SimRng,
    },
    expiry::ExpiryWorkload,
    feed,
    history::{self, Completion},
    invariants::{
        ObservedNode, Observer,
        ap_history::ApOpRecord,
        changelog::{self, ChangelogRead},
        read_proof,
    },
    rare_states::RareState,
    replay::Options,
    report::Report,
    scenario::{
        Scenario,
        fault_schedule::{FaultSchedule, schedule_faults},
        faults::{Fault, around_leader},
        features::Feature,
        high_load,
        membership::MembershipScenario,
    },
    trace::EventTrace,
    verdict,
};
use kvorum_api::NodeId;
use kvorum_consensus::{
    Env, Node,
    metadata::{BootstrapConfig, METADATA_SHARD, NodeRow},
    node::{SizeLimits, StartError},
};
use kvorum_storage::{Blocking, Journal, StorageError, cp_shard::ShardSpec};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

/// Timeout for bootstrap and for each convergence step.
pub(super) const CONVERGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Base time of start counts: the beginning of 2027.
const START_TIME_MS: u64 = 1_798_761_600_000;

/// What a follower below the low-water mark may write to catch up with deletes.
const DISK_RESERVE_BYTES: u64 = 64 << 20;

/// Interval between invariant checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Share of runs that keep reads open on leaders. In the others, groups also hibernate while links are faulty.
const PENDING_READS_PER_MILLE: u32 = 600;

/// The state of one run.
pub struct World {
    pub(super) seed: u64,
    pub(super) trace: EventTrace,
    pub(super) network: Arc<Network>,
    rng: SimRng,
    pub(super) scenario: Arc<Scenario>,
    pub(super) members: Membership,
    pub(super) machines: BTreeMap<NodeId, Machine>,
    violations: Arc<Mutex<Vec<String>>>,
    pub(super) observer: Observer,
    /// Tasks that end with or after a boot, such as journal writers and node shutdowns.
    pub(super) background: JoinSet<()>,
    /// Which node lost power, and when.
    pub(super) crashes: Vec<(NodeId, Instant)>,
    /// The reads at the end of the run.
    pub(super) final_reads: Vec<history::Record>,
    /// Operations of the LWW clients.
    pub(super) ap_history: Arc<Mutex<Vec<ApOpRecord>>>,
    pub(super) started_at: Instant,
    /// The feed and transaction workloads while they run, and then their histories.
    pub(super) feed: Vec<feed::Running>,
    pub(super) feed_histories: Vec<(&'static str, Vec<crate::history::Record>)>,
    pub(super) expiry: Option<ExpiryWorkload>,
    pub(super) conversions: Option<ConversionWorkload>,
}

impl World {
    /// Creates the machines without starting them.
    pub fn new(seed: u64, options: Options) -> Self {
        let trace = EventTrace::new(options.prints);
        let began = Instant::now();
        let scenario = Arc::new(Scenario::with_feature(seed, options.scenario));
        let ids: Vec<NodeId> = (1..=scenario.nodes).map(NodeId).collect();
        let rows = ids.iter().map(|id| NodeRow { zone: scenario.zone(*id).to_owned(), ..node_row(*id) }).collect();
        let bootstrap = BootstrapConfig { nodes: rows, keyspaces: scenario.initial_keyspaces() };
        let machine = |id: &NodeId| (*id, Machine::new(began, scenario.journal.clone(), bootstrap.clone()));
        World {
            seed,
            network: Network::new(seed, trace.clone()),
            trace,
            rng: SimRng::new(seed, "world"),
            machines: ids.iter().map(machine).collect(),
            members: Membership::new(seed, ids),
            violations: Arc::default(),
            scenario,
            observer: Observer::default(),
            background: JoinSet::new(),
            crashes: Vec::new(),
            final_reads: Vec::new(),
            ap_history: Arc::default(),
            started_at: began,
            feed: Vec::new(),
            feed_histories: Vec::new(),
            expiry: None,
            conversions: None,
        }
    }

    /// Runs the simulation to its end.
    pub async fn run(mut self, length: Duration) -> Report {
        let initial_members: Vec<NodeId> = self.machines.keys().copied().collect();
        // Joining nodes get the next ids.
        let membership = self.scenario.membership.as_ref();
        let nodes: Vec<NodeId> =
            (1..=membership.map_or(self.scenario.nodes, MembershipScenario::total_nodes)).map(NodeId).collect();
        let schedule = schedule_faults(self.seed, &self.scenario, &nodes, length);
        self.trace.event(format_args!("seed {} for {length:?}: {}; {schedule}", self.seed, self.scenario));
        let scenario = format!("{}; {schedule}", self.scenario);
        for (at, fault) in &schedule.steps {
            self.trace.event(format_args!("planned at {at:?}: {fault}"));
        }
        for node in initial_members {
            self.start(node);
        }
        let history = Arc::new(Mutex::new(Vec::new()));
        let changelog_reads = Arc::default();
        if self.bootstrap().await {
            let ctx = self.workload_context(length, &history, &changelog_reads);
            self.run_workload(&ctx, schedule).await;
            self.check_damage_is_repaired().await;
            self.run_final_checks(&ctx).await;
            if self.violations.lock().is_empty() && !self.scenario.has(Feature::ConversionsOnly) {
                self.run_lasting_faults(&ctx).await;
            }
            if self.violations.lock().is_empty() && self.scenario.has(Feature::Recovery) {
                Box::pin(self.run_recovery(&ctx)).await;
            }
        } else {
            self.report_violation(format!(
                "{} healthy nodes did not bootstrap within {CONVERGE_TIMEOUT:?}",
                self.machines.len()
            ));
        }
        for id in self.machines.keys().copied().collect::<Vec<_>>() {
            self.stop(id).await;
        }
        let ended = async { while self.background.join_next().await.is_some() {} };
        if tokio::time::timeout(CONVERGE_TIMEOUT, ended).await.is_err() {
            self.report_violation(format!("a former life does not end within {CONVERGE_TIMEOUT:?}"));
        }
        self.network.close();
        let history = history.lock();
        let changelog_reads = changelog_reads.lock();
        let (changes, resyncs) = changelog::count(&changelog_reads);
        let mut histories = verdict::files(&history, &self.final_reads);
        histories.push(("changelog.jsonl", changelog::to_history(&changelog_reads)));
        histories.append(&mut self.feed_histories);
        let unknown = history.iter().filter(|record| record.result == Completion::Unknown).count();
        let mut reached = self.trace.reached();
        reached.add(RareState::ChangelogResync, resyncs as u64);
        reached.add(RareState::IngestedRun, self.machines.values().map(|machine| machine.disk.engine().runs()).sum());
        reached.add(RareState::CrossShardBatch, self.observer.idle_waits.load(Ordering::Relaxed) as u64);
        Report {
            reached,
            seed: self.seed,
            trace: self.trace.hash(),
            violations: self.violations.lock().clone(),
            decided: history.len() - unknown,
            unknown,
            ap_decided: self.ap_decided_count(),
            changes,
            resyncs,
            crashes: self.crashes.len(),
            hibernations: self.observer.hibernations,
            wakeups: self.observer.wakeups,
            idle_waits: self.observer.idle_waits.load(Ordering::Relaxed),
            index_lookups: self.observer.index_lookups.load(Ordering::Relaxed),
            splits: self.scenario.splits.map(|_| self.observer.splits.count()),
            scenario,
            histories,
            simulated: self.started_at.elapsed(),
            took: Duration::ZERO,
            last_events: self.trace.newest(),
        }
    }

    fn workload_context(
        &self,
        length: Duration,
        history: &history::Records,
        changelog_reads: &Arc<Mutex<Vec<ChangelogRead>>>,
    ) -> WorkloadContext {
        let now = Instant::now();
        WorkloadContext {
            network: Arc::clone(&self.network),
            members: Arc::clone(&self.members.current),
            scenario: Arc::clone(&self.scenario),
            trace: self.trace.clone(),
            history: Arc::clone(history),
            ap_history: Arc::clone(&self.ap_history),
            crdt_history: Arc::default(),
            changelog_reads: Arc::clone(changelog_reads),
            readers: Arc::default(),
            ledger: Arc::clone(&self.members.ledger),
            shared_session: Arc::default(),
            violations: Arc::clone(&self.violations),
            logical_clock: Arc::default(),
            change_metadata: Arc::default(),
            began: now,
            until: now + length,
            healed_at: Arc::default(),
            next_large_put: Arc::new(Mutex::new(now)),
        }
    }

    /// Runs the actors while injecting the faults, then waits for all actors to finish.
    async fn run_workload(&mut self, ctx: &WorkloadContext, schedule: FaultSchedule) {
        let mut clients = JoinSet::new();
        for id in 1..=self.scenario.clients {
            clients.spawn(Client::new(id, self.seed, ctx.clone()).run());
        }
        for id in 1..=self.scenario.changelog_readers {
            clients.spawn(ChangelogReader::new(id, self.seed, ctx.clone()).run());
        }
        clients.spawn(ChangelogTrimmer::new(self.seed, ctx.clone()).run());
        let has_other_workloads = !self.scenario.has(Feature::ConversionsOnly);
        if has_other_workloads {
            clients.spawn(KeyspaceAdmin::new(self.seed, ctx.clone()).run());
        }
        clients.spawn(AdminActor::new(self.seed, ctx.clone()).run());
        ap_client::spawn_clients(&mut clients, self.seed, ctx);
        if has_other_workloads && indexer::has_indexes(self.seed) {
            clients.spawn(indexer::change_indexes(self.seed, ctx.clone()));
            clients.spawn(indexer::check_lookups(self.seed, ctx.clone(), Arc::clone(&self.observer.index_lookups)));
        }
        if self.scenario.splits.is_some() {
            clients.spawn(repeater::run(self.seed, ctx.clone()));
        }
        self.feed = feed::start(&mut clients, self.seed, ctx);
        self.expiry = ExpiryWorkload::start(&mut clients, self.seed, ctx);
        let (aim, mut aimed) = mpsc::channel(1);
        self.conversions = ConversionWorkload::start(&mut clients, self.seed, ctx, aim);
        let began = Instant::now();
        self.network.stall_transactions(self.scenario.stalled_per_mille());
        let mut readers = JoinSet::new();
        if has_other_workloads && SimRng::new(self.seed, "pending reads").hits(PENDING_READS_PER_MILLE) {
            readers.spawn(read_proof::keep_reads_pending(ctx.clone()));
        }
        let mut steps = schedule.steps.into_iter().peekable();
        while let Some((at, fault)) = steps.next_if(|(at, _)| began + *at < ctx.until) {
            self.inject_until(began + at, &mut aimed, ctx).await;
            self.inject(fault, ctx);
        }
        self.inject_until(ctx.until, &mut aimed, ctx).await;
        drop(aimed);
        self.network.stall_transactions(0);
        self.disarm_fault();
        self.check_progress(ctx).await;
        self.inject_all(steps.map(|(_, fault)| fault), ctx);
        ctx.healed_at.get_or_init(Instant::now);
        while !clients.is_empty() {
            self.check_invariants();
            let pause = Instant::now() + CHECK_INTERVAL;
            while let Ok(Some(ended)) = tokio::time::timeout_at(pause, clients.join_next()).await {
                if let Err(error) = ended {
                    self.report_violation(format!("a client failed: {error}"));
                }
            }
        }
    }

    /// Checks the invariants until `moment`, and injects at once the faults that actors aim at a state.
    async fn inject_until(&mut self, moment: Instant, aimed: &mut mpsc::Receiver<Fault>, ctx: &WorkloadContext) {
        loop {
            let fault = tokio::select! {
                biased;
                Some(fault) = aimed.recv() => fault,
                () = self.check_until(moment) => return,
            };
            self.inject(fault, ctx);
        }
    }

    pub(super) fn inject_all(&mut self, faults: impl IntoIterator<Item = Fault>, ctx: &WorkloadContext) {
        for fault in faults {
            self.inject(fault, ctx);
        }
    }

    pub(super) fn inject(&mut self, fault: Fault, ctx: &WorkloadContext) {
        // First handle any power failure that has just happened.
        self.check_invariants();
        if fault.node().is_some_and(|node| !self.machines.contains_key(&node)) {
            return;
        }
        self.trace.event(format_args!("now: {fault}"));
        if matches!(fault, Fault::Clock(_, error) | Fault::ClockDrift(_, error) if error != 0) {
            for workload in &self.feed {
                workload.record_clock_fault();
            }
        }
        match fault {
            Fault::Crash(node) => self.crash(node),
            Fault::Restart(node) => self.start(node),
            Fault::Cut(cut, links) => self.network.cut(cut, links),
            Fault::CutLeader(cut, draw) => {
                if let Some((leader, ..)) = self.leader(draw) {
                    let links = around_leader(leader, &ctx.nodes(), draw);
                    self.trace.event(format_args!("node {leader} leads: {}", Fault::Cut(cut, links.clone())));
                    self.network.cut(cut, links);
                }
            }
            Fault::Hold(cut, pairs, traffic) => self.network.hold(cut, pairs, traffic),
            Fault::Release(cut, draw) => self.network.release(cut, draw),
            Fault::Throttle(cut, links, bytes_per_second) => self.network.throttle(cut, links, bytes_per_second),
            Fault::Heal(cut) => {
                self.disarm_fault();
                self.network.heal(cut);
            }
            Fault::HealAll => {
                self.disarm_fault();
                self.network.heal_all();
            }
            Fault::SetLinkFaults(link_faults) => self.network.set_link_faults(link_faults),
            Fault::Clock(node, ahead_ms) => self.machine(node).clock.set_ahead_ms(ahead_ms),
            Fault::ClockDrift(node, drift) => self.machine(node).clock.set_drift(drift),
            Fault::SlowDisk(node, sync_ms) => self.machine(node).disk.set_sync_ms(sync_ms),
            Fault::FailPowerAfter(node, store, operations) => {
                let machine = self.machine(node);
                machine.disk.fail_power_after(store, operations, machine.running.is_some());
            }
            Fault::CancelPowerFailure(node) => self.cancel_power_failure(node),
            Fault::FailDisk(node, part) => {
                let machine = self.machine(node);
                if machine.running.is_some() {
                    machine.disk.fail_next(part);
                }
            }
            Fault::ReplaceDisk(node) => {
                if self.machine(node).disk.has_failed() {
                    self.crash(node);
                }
            }
            Fault::DiskFull(node, is_full) => self.machine(node).disk.set_full(is_full),
            Fault::LowDisk(node, is_low) => self.machine(node).set_low_on_disk(is_low),
            Fault::CorruptJournal(node, draw) => {
                self.crash(node);
                let corrupted = self.machine(node).disk.corrupt_journal(&mut SimRng::new(draw, "rot"));
                self.trace.event(format_args!("node {node}: {corrupted:?}"));
            }
            Fault::DamageRows(node, draw) => self.damage_rows(node, draw),
            Fault::FailRebuilds(node, is_failing) => self.network.fail_rebuilds(node, is_failing),
            Fault::Pause(node, is_paused) => self.network.set_paused(node, is_paused),
            Fault::TransferLeader(draw, to) => self.transfer_leader(draw, to),
            Fault::TransferShard(shard, to) => self.transfer_shard(shard, to),
            Fault::Resign(node) => self.resign(node),
            Fault::LeadConsumed(node) => self.lead_consumed(node),
            Fault::Split(draw) => self.request_split(draw, ctx),
            Fault::ChangeMetadata => ctx.change_metadata.notify_one(),
            Fault::CrashMetadataLeader => {
                if let Some(leader) = self.leader_of(METADATA_SHARD) {
                    self.crash(leader);
                }
            }
            Fault::RestartAll => {
                self.disarm_fault();
                for id in self.machines.keys().copied().collect::<Vec<_>>() {
                    self.start(id);
                }
            }
            other => self.inject_membership_fault(other),
        }
    }

    /// Cancels a scheduled power failure. If it has already happened, crashes the machine.
    fn cancel_power_failure(&mut self, id: NodeId) {
        if self.machine(id).disk.is_out_of_power() {
            self.crash(id);
        }
        self.machine(id).disk.cancel_power_failure();
    }

    /// Starts a node, unless it is running or must stay down.
    pub(super) fn start(&mut self, id: NodeId) {
        if self.machine(id).running.is_some() || self.members.stopped.contains(&id) {
            return;
        }
        let boot_nonce = self.rng.any();
        let seed = self.rng.any();
        let boot = Boot::begin();
        let link = Link::new(id, boot.clone(), Arc::clone(&self.network));
        let has_lost_data = self.members.has_lost_data(id);
        let Some(opened) = self.open_disk(id, &boot, seed) else { return };
        let machine = self.machines.get_mut(&id).expect("the fault schedule names existing machines");
        if let (Some(known), Some(newest)) = (machine.last_map(), self.observer.newest_map())
            && known
                .serving_shards()
                .any(|row| newest.was_split(row.shard) && known.replica_on(row.shard, id).is_some())
        {
            self.trace.reach(RareState::MissedSplit);
        }
        let engine = opened.engine;
        let journal = opened.journal;
        self.background.spawn(Arc::clone(&journal).run(id, Arc::clone(&self.network)));
        let env = Env {
            engine: Arc::clone(&engine),
            journal: Arc::clone(&journal) as Arc<dyn Journal>,
            transport: Arc::new(link),
            clock: machine.clock.as_clock(),
            blocking: Blocking::inline(),
            idle_probe: high_load::idle_probe(self.scenario.high_load, seed, &self.observer.idle_waits),
            seed,
        };
        let mut config = node_config(id, opened.start, boot_nonce, machine.bootstrap.clone());
        config.map = machine.cached_map(&mut self.rng);
        config.timing = self.scenario.timing(id);
        let log_bytes = self.scenario.log_bytes;
        config.limits = SizeLimits {
            journal_bytes_max: log_bytes,
            follower_log_bytes_max: log_bytes,
            joining_log_bytes_max: log_bytes / 4,
            snapshot_chunk_bytes: 4 << 10,
            scan_page_rows: 3,
            ..self.scenario.size_limits()
        };
        let found = config.map.as_ref().map_or(0, |map| map.revision);
        self.trace.event(format_args!("node {id} starts with the map of revision {found}"));
        let node = match Node::new(env, config) {
            Ok(node) => node,
            Err(error) => return self.report_violation(format!("honest node {id} does not start: {error}")),
        };
        node.set_disk_reserve(DISK_RESERVE_BYTES);
        node.set_indexing(indexer::indexing(seed));
        let has_exited = Arc::new(AtomicBool::new(false));
        let node_ = Arc::clone(&node);
        let boot_ = boot.clone();
        self.network.connect(id, Arc::clone(&node), Arc::clone(&journal), boot.clone());
        machine.running =
            Some(Running { node: node_, boot: boot_, engine, journal, has_exited: Arc::clone(&has_exited) });
        machine.set_low_on_disk(machine.is_low_on_disk);
        let trace = self.trace.clone();
        let violations = Arc::clone(&self.violations);
        let disk = &self.machine(id).disk;
        let may_fail = disk.failure_probe();
        let is_full = disk.full_probe();
        // Open in the background, so that the next crash can interrupt it.
        self.background.spawn(async move {
            tokio::select! {
                biased;
                () = boot.ended() => {}
                opened = node.open() => match opened {
                    Ok(()) => trace.event(format_args!("node {id} runs")),
                    Err(StartError::Storage(StorageError::DiskFull(why))) if is_full() => {
                        trace.event(format_args!("node {id} ends, for its disk is full: {why}"));
                        has_exited.store(true, Ordering::SeqCst);
                    }
                    Err(error) if may_fail() || has_lost_data || has_exited.load(Ordering::SeqCst) => {
                        trace.event(format_args!("node {id} does not start: {error}"));
                    }
                    Err(error)
                        => report_violation(&trace, &violations, format!("honest node {id} does not start: {error}")),
                },
            }
        });
    }

    /// Opens the disk for a new boot. `None` if it is full or unreadable.
    fn open_disk(&mut self, id: NodeId, boot: &Boot, seed: u64) -> Option<OpenedDisk> {
        let known = self.observer.shards.iter();
        let shards: Vec<ShardSpec> =
            known.map(|(shard, keyspace)| ShardSpec { shard: *shard, keyspace: *keyspace }).collect();
        let machine = self.machines.get_mut(&id).expect("the fault schedule names existing machines");
        let now_ms = START_TIME_MS + self.started_at.elapsed().as_millis() as u64;
        let is_on_map = |shard, replica| self.observer.is_on_map(id, shard, replica);
        let interval_shards = self.observer.interval_shards();
        let opened = match machine.disk.open(&shards, &is_on_map, &interval_shards, boot.clone(), (seed, now_ms)) {
            Ok(opened) => opened,
            // Expected on a full disk: a later restart succeeds.
            Err(StorageError::DiskFull(why)) if machine.disk.is_full() => {
                self.trace.event(format_args!("node {id} does not start on a full disk: {why}"));
                return None;
            }
            Err(error) => {
                self.report_violation(format!("honest node {id} cannot open its disk: {error}"));
                return None;
            }
        };
        for event in &opened.events {
            self.trace.event(format_args!("node {id}: {event}"));
        }
        for violation in &opened.violations {
            report_violation(&self.trace, &self.violations, format!("node {id} lost power: {violation}"));
        }
        Some(opened)
    }

    /// Checks the invariants, then cuts the machine's power.
    pub(super) fn crash(&mut self, id: NodeId) {
        self.check_invariants();
        self.cut_power(id);
    }

    pub(super) fn cut_power(&mut self, id: NodeId) {
        let crash_seed = self.rng.any();
        let running = self.machines.get_mut(&id).and_then(|machine| machine.running.take());
        let newest = running.as_ref().map(|running| running.node.map());
        let found = newest.map(|map| self.observer.check_map(id, &map));
        for violation in found.into_iter().flatten() {
            self.report_violation(violation);
        }
        self.observer.on_crash(id);
        let Some(Running { node, boot, journal, .. }) = running else { return };
        if node.status().replicas.iter().any(|replica| replica.state.is_installing) {
            self.trace.reach(RareState::PowerLossInInstall);
        }
        if self.machine(id).disk.engine().has_unflushed_run() {
            self.trace.reach(RareState::PowerLossAfterIngestion);
        }
        let machine = self.machine(id);
        machine.cache_map(&node.map());
        boot.end();
        let last_durable = journal.last_synced();
        machine.disk.lose_power(crash_seed, last_durable);
        // Fail all pending journal operations, so that no task waits forever.
        journal.stop();
        self.network.disconnect(id);
        self.crashes.push((id, Instant::now()));
        self.background.spawn(async move { node.stop().await });
    }

    /// Stops a node gracefully.
    async fn stop(&mut self, id: NodeId) {
        self.network.set_paused(id, false);
        if let Some(Running { node, boot, has_exited, .. }) = self.machine(id).running.take() {
            has_exited.store(true, Ordering::SeqCst);
            node.stop().await;
            boot.end();
            self.network.disconnect(id);
        }
    }

    pub(super) async fn check_until(&mut self, moment: Instant) {
        while Instant::now() < moment {
            self.check_invariants();
            sleep_until(moment.min(Instant::now() + CHECK_INTERVAL)).await;
        }
    }

    pub(super) fn check_invariants(&mut self) {
        let ended = self.machines.iter().filter(|(_, machine)| {
            let has_exited = |running: &Running| running.has_exited.load(Ordering::SeqCst);
            machine.running.as_ref().is_some_and(|running| machine.disk.is_out_of_power() || has_exited(running))
        });
        for id in ended.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.trace.event(format_args!("the power of node {id} has failed, or it has ended by itself"));
            self.cut_power(id);
        }
        self.update_members();
        for machine in self.machines.values_mut() {
            if let Some(node) = machine.running.as_ref().map(|running| Arc::clone(&running.node)) {
                machine.cache_map(&node.map());
            }
        }
        let observed = self.machines.iter().filter_map(|(id, machine)| {
            let running = machine.running.as_ref()?;
            let node = &*running.node;
            let journal = &*running.journal;
            let has_failed = machine.disk.has_failed();
            let has_lost_data = self.members.has_lost_data(*id);
            let is_damaged = machine.disk.engine().is_damaged();
            Some(ObservedNode { id: *id, node, journal, has_failed, has_lost_data, is_damaged })
        });
        for violation in self.observer.check(observed, &self.network, &self.trace) {
            self.report_violation(violation);
        }
    }

    pub(super) async fn wait_until(&mut self, timeout: Duration, holds: fn(&World) -> bool) -> bool {
        let deadline = Instant::now() + timeout;
        while Instant::now() < deadline {
            self.check_invariants();
            if holds(self) {
                return true;
            }
            sleep(CHECK_INTERVAL).await;
        }
        false
    }

    pub(super) fn running(&self) -> impl Iterator<Item = (NodeId, &Arc<Node>)> {
        self.machines.iter().filter_map(|(id, machine)| Some((*id, &machine.running.as_ref()?.node)))
    }

    pub(super) fn machine(&mut self, id: NodeId) -> &mut Machine {
        self.machines.get_mut(&id).expect("the fault schedule names existing machines")
    }

    pub(super) fn report_violation(&self, violation: String) {
        report_violation(&self.trace, &self.violations, violation);
    }
}

/// Records a violation once: a persistent one is found at every check.
pub(super) fn report_violation(trace: &EventTrace, violations: &Mutex<Vec<String>>, violation: String) {
    let mut violations = violations.lock();
    if !violations.contains(&violation) {
        trace.event(format_args!("VIOLATION: {violation}"));
        violations.push(violation);
    }
}
