//! # Chores: what a node does without being asked (invariant 11)
//!
//! ```text
//!   note         250 ms   the clock's bound, and the lives of the peers, are kept durable
//!   hello        250 ms   meets peers until all are met, then each every 500 ms: liveness and clocks
//!   liveness     100 ms   who was lost, who came back
//!   founding     250 ms   the first founder makes the founding membership (rule G8)
//!   watch        100 ms   poison, a suspect clock, an overdue sync: is this node fit to lead?
//!   fitness      100 ms   replicas stand for election, or hand leadership on, as the watch found
//!   expiry       250 ms   leaders log what is due (rule T3)
//!   retention    1 s      flushes, purges, trims the diary
//!   closing      500 ms   closes what nobody needs
//!   records      1 s      opens what has something due; logs wishes; tells which new shards are founded
//!   moving       2 s      a leader goes where the map wants it
//!   together     250 ms   replicas of ap shards get what they have missed
//!   map, reconcile, metadata: see `metadata/chores`
//! ```
//!
//! **Invariant.** A chore decides nothing by itself: decisions are pure functions (`hello`, `suspect`), chores carry
//! them out. Groups are served beside each other, so that one without a majority holds up nobody.

use crate::{
    hello::{BootstrapStep, bootstrap_step, should_initialize_shard},
    metadata::ShardStage,
    node::{HANDSHAKE_TIMEOUT, Node},
    peers::PeerState,
    suspect::{self, SkewCheck},
    worker::{StepResult, Workers},
};
use futures::future::{BoxFuture, join_all};
use kvorum_api::NodeId;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{sync::Notify, time::Instant};

/// Clocks heard longer ago than this do not count (rule T4).
const CLOCK_AGE_MAX: Duration = Duration::from_secs(10);

/// Between two hellos to one peer, once a majority is met.
const HANDSHAKE_INTERVAL: Duration = Duration::from_millis(500);

/// Hellos under way, and how the last one to each peer ended.
#[derive(Default)]
pub(crate) struct HandshakeTracker {
    state: Mutex<BTreeMap<NodeId, (bool, Option<String>)>>,
}

impl HandshakeTracker {
    /// Whether none is under way to `node`; from now on one is.
    fn begin(&self, node: NodeId) -> bool {
        let mut state = self.state.lock();
        let (is_in_flight, _) = state.entry(node).or_default();
        !std::mem::replace(is_in_flight, true)
    }

    fn end(&self, node: NodeId, failure: Option<String>) {
        self.state.lock().insert(node, (false, failure));
    }

    /// What went wrong last.
    fn last_errors(&self) -> StepResult {
        let failures: Vec<String> = self.state.lock().values().filter_map(|(_, failure)| failure.clone()).collect();
        if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
    }
}

impl Node {
    /// Starts every chore. They end with the node, or when `workers` stop.
    pub(crate) fn start_tasks(self: &Arc<Self>, workers: &Workers) {
        let quarter = Duration::from_millis(250);
        let start = |name, interval, wake: Arc<Notify>, step: fn(Arc<Node>) -> BoxFuture<'static, StepResult>| {
            let node: Weak<Node> = Arc::downgrade(self);
            workers.start(name, interval, wake, move || node.upgrade().map(step));
        };
        start("note", quarter, self.hard_state.wake(), |node| Box::pin(node.persist_hard_state()));
        start("watch", Duration::from_millis(100), Arc::default(), |node| Box::pin(node.check_eligibility()));
        start("fitness", Duration::from_millis(100), Arc::default(), |node| Box::pin(node.apply_eligibility()));
        start("hello", quarter, Arc::default(), |node| Box::pin(node.run_handshakes()));
        start("founding", quarter, Arc::default(), |node| Box::pin(node.bootstrap_groups()));
        start("expiry", quarter, Arc::default(), |node| Box::pin(node.expire()));
        start("retention", Duration::from_secs(1), Arc::default(), |node| Box::pin(node.run_retention()));
        start("liveness", Duration::from_millis(100), Arc::default(), |node| Box::pin(node.check_liveness()));
        start("closing", Duration::from_millis(500), Arc::default(), |node| Box::pin(node.hibernate_idle()));
        start("records", Duration::from_secs(1), Arc::default(), |node| Box::pin(node.check_replica_records()));
        start("moving", Duration::from_secs(2), Arc::default(), |node| Box::pin(node.transfer_to_preferred_leaders()));
        start("together", quarter, Arc::default(), |node| Box::pin(node.run_ap_repair()));
        self.start_metadata_tasks(workers);
    }

    async fn persist_hard_state(self: Arc<Self>) -> StepResult {
        self.hard_state.persist_if_due(&self.hlc, &self.peers).await.map_err(|error| error.to_string())
    }

    /// Says hello to every peer whose answer is missing or has aged.
    async fn run_handshakes(self: Arc<Self>) -> StepResult {
        if self.peers.rejection().is_some() {
            return Ok(());
        }
        let now = Instant::now();
        let mine = self.handshake();
        let is_bootstrapping = mine.groups.values().any(|held| held.is_pristine);
        for (node, seen) in self.peers.peer_states() {
            let is_due = is_bootstrapping
                || seen.hello.is_none()
                || seen.clock.is_none_or(|(_, at)| now.duration_since(at) >= HANDSHAKE_INTERVAL);
            // At once and beside each other: a peer that does not answer must not hold up those who do.
            if is_due && self.handshakes.begin(node) {
                let (this, mine) = (self.clone(), mine.clone());
                self.replicas.context.tasks.spawn(async move {
                    let result = this.peers.handshake(node, &mine, HANDSHAKE_TIMEOUT).await;
                    this.handshakes.end(node, result.err().map(|error| format!("node {node}: {error}")));
                    this.admit_if_known();
                });
            }
        }
        self.handshakes.last_errors()
    }

    /// Initializes the new groups for which that is this node's task (rule G8).
    async fn bootstrap_groups(self: Arc<Self>) -> StepResult {
        let handshakes = self.peers.handshakes();
        let mut failures = Vec::new();
        for replica in self.replicas.active() {
            let (assignment, group) = (replica.assignment(), replica.group_id());
            if assignment.stage != ShardStage::Creating || replica.has_log() {
                continue;
            }
            let (initial_members, me) = (&assignment.config.initial_members, self.config.node);
            let is_lost = |node| self.liveness().is_lost(node);
            let step = match assignment.is_pinned {
                true => bootstrap_step(group, replica.is_pristine(), initial_members, me, &handshakes),
                false if should_initialize_shard(group, initial_members, me, &handshakes, is_lost) => {
                    BootstrapStep::Initialize
                }
                false => BootstrapStep::Done,
            };
            match step {
                BootstrapStep::Done => {}
                BootstrapStep::Initialize if !replica.is_pristine() => replica.initialize_after_vote(),
                BootstrapStep::Wait(why) => failures.push(format!("group {group}: {why}")),
                BootstrapStep::Initialize => {
                    tracing::info!(%group, "founds the group");
                    let initialized = replica.run_if_active(async |group| group.initialize().await).await;
                    // One that fails holds up none behind it.
                    failures.extend(initialized.and_then(Result::err).map(|error| error.to_string()));
                }
            }
        }
        if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
    }

    /// Whether this node is fit to lead, and what keeps it from it.
    async fn check_eligibility(self: Arc<Self>) -> StepResult {
        let journal = self.env.journal.status();
        if let Some(why) = journal.poisoned {
            self.health.poison(format!("journal: {why}"));
        }
        if let Some(error) = self.env.engine.background_error() {
            self.health.poison(format!("engine: {error}"));
        }
        let timing = self.config.timing;
        let offset_max_ms = timing.clock_offset_max.as_millis() as u64;
        let check_skew =
            |after| suspect::check_skew(self.node_count(), &self.clock_offsets_ms(CLOCK_AGE_MAX, after), offset_max_ms);
        let clock = check_skew(None);
        // Rule T5: whoever was heard before the leap says nothing about it.
        if let Some(jumped_at) = self.guarded_clock.jumped_at()
            && matches!(check_skew(Some(jumped_at)), SkewCheck::Trusted(_))
        {
            self.guarded_clock.accept_jump();
        }
        self.health.set_clock_suspect(match clock {
            SkewCheck::Suspect(ahead_ms) => Some(suspect::skew_message(ahead_ms, offset_max_ms)),
            SkewCheck::TooFewSamples | SkewCheck::Trusted(_) => None,
        });
        // Rule J6: whoever cannot sync for a whole lease cannot lead.
        let pending = Duration::from_micros(journal.sync_pending_us);
        let sync_overdue =
            (pending > timing.election_max).then(|| format!("the journal has been syncing for {pending:?}"));

        let seen = self.peers.peer_states();
        let is_full = |seen: &PeerState| seen.hello.as_ref().is_some_and(|(hello, _)| hello.is_disk_full);
        let full_peers: BTreeSet<NodeId> =
            seen.iter().filter(|(_, seen)| is_full(seen)).map(|(node, _)| *node).collect();
        // Lost peers matter only while some disk is full.
        let is_any_full = !full_peers.is_empty() || self.health.causes().disk_full.is_some();
        let lost_peers = seen.keys().copied().filter(|node| is_any_full && self.liveness().is_lost(*node)).collect();
        self.health.set_unavailable_peers(full_peers, lost_peers);

        let causes = self.health.causes();
        let full_since = {
            let mut eligibility = self.eligibility.lock();
            let since = causes.disk_full.as_ref().map(|_| eligibility.full_since.unwrap_or_else(Instant::now));
            eligibility.full_since = since;
            since
        };
        let is_eligible = causes.poisoned.is_none()
            && causes.clock_suspect.is_none()
            && !causes.draining
            && sync_overdue.is_none()
            && full_since.is_none_or(|since| !self.has_peer_with_space(since));
        let mut eligibility = self.eligibility.lock();
        eligibility.clock = clock;
        eligibility.sync_overdue = sync_overdue;
        eligibility.is_eligible = is_eligible;
        Ok(())
    }

    /// Has the groups act on what the watch found. A chore of its own: handing leadership over takes its time, and the
    /// watch must not.
    async fn apply_eligibility(self: Arc<Self>) -> StepResult {
        let (is_eligible, was_electable) = {
            let mut eligibility = self.eligibility.lock();
            let is_eligible = eligibility.is_eligible;
            (is_eligible, std::mem::replace(&mut eligibility.is_electable, is_eligible))
        };
        if is_eligible && was_electable {
            return Ok(());
        }
        if is_eligible != was_electable {
            tracing::warn!(is_eligible, causes = ?self.health.causes(), "fitness to lead changed");
        }
        // Repeated for as long as it lasts: a follower that lags now may be able to lead later.
        self.replicas.set_electable(is_eligible).await;
        Ok(())
    }

    /// Whether leadership can go where writes are possible. When every disk is full, somebody must still lead, or
    /// nobody could delete anything (rule S5); disks that fill up together must not pass leadership around, so a peer
    /// counts only if it has said that it has room well after this node ran out of it.
    fn has_peer_with_space(&self, full_since: Instant) -> bool {
        let seen = self.peers.peer_states();
        seen.values()
            .filter_map(|seen| seen.hello.as_ref())
            .filter(|(hello, _)| !hello.is_disk_full && !hello.is_poisoned)
            .any(|(_, at)| at.elapsed() <= CLOCK_AGE_MAX && *at >= full_since + HANDSHAKE_INTERVAL)
    }

    async fn expire(self: Arc<Self>) -> StepResult {
        let active = self.replicas.active();
        join_all(active.iter().map(|replica| replica.run_if_active(async |group| group.expire_due().await))).await;
        Ok(())
    }

    async fn run_retention(self: Arc<Self>) -> StepResult {
        let active = self.replicas.active();
        join_all(active.iter().map(|replica| replica.run_if_active(async |group| group.run_retention().await))).await;
        let mut failures = Vec::new();
        for replica in self.replicas.ap_replicas() {
            failures.extend(replica.run_retention().await.err());
        }
        if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
    }

    /// Has the replicas of ap shards meet those from whom they differ.
    async fn run_ap_repair(self: Arc<Self>) -> StepResult {
        if self.health.is_poisoned() {
            return Ok(());
        }
        let replicas = self.replicas.ap_replicas();
        replicas.iter().for_each(|replica| {
            replica.run_repair_round();
            replica.advance_gc_watermark();
        });
        let failures: Vec<String> = replicas.iter().flat_map(|replica| replica.repair_errors()).collect();
        if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
    }

    async fn check_liveness(self: Arc<Self>) -> StepResult {
        self.replicas.liveness_round();
        Ok(())
    }

    async fn hibernate_idle(self: Arc<Self>) -> StepResult {
        self.replicas.hibernation_round(self.config.timing.hibernate_after).await
    }

    async fn check_replica_records(self: Arc<Self>) -> StepResult {
        self.replicas.maintenance_round().await
    }

    async fn transfer_to_preferred_leaders(self: Arc<Self>) -> StepResult {
        if self.eligibility.lock().is_eligible {
            self.replicas.leader_placement_round().await;
        }
        Ok(())
    }
}
