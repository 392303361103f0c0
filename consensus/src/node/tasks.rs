//! A node's periodic background tasks. The names are those shown by `kvctl workers`.
//!
//! ```text
//!   note         250 ms   persists the HLC bound and the peers' boot ids
//!   hello        250 ms   handshakes with new peers, then with each every 500 ms (liveness, clocks)
//!   liveness     100 ms   reacts to peers going down or coming back
//!   founding     250 ms   the first initial member bootstraps a new group
//!   watch        100 ms   checks leader eligibility: poison, clock skew, overdue sync
//!   fitness      100 ms   enables elections or transfers leadership accordingly
//!   expiry       250 ms   leaders propose the expiry of due keys
//!   retention    1 s      flushes, purges logs, trims the changelog
//!   closing      500 ms   hibernates idle groups
//!   records      1 s      wakes groups with work due, proposes settings, reports bootstrapped shards
//!   moving       2 s      transfers leadership to the preferred leader
//!   together     250 ms   anti-entropy and tombstone GC of AP shards
//!   map, reconcile, metadata: see `metadata/service/tasks`
//! ```
//!
//! Decisions are pure functions (`handshake`, `skew`); the tasks only carry them out. Groups are handled concurrently,
//! so that one without a majority does not delay the others.

use crate::{
    clock::skew::{self, SkewCheck},
    metadata::ShardStage,
    net::{
        handshake::{BootstrapStep, bootstrap_step, should_initialize_shard},
        peers::PeerState,
    },
    node::{HANDSHAKE_TIMEOUT, Node},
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

/// Clock samples older than this are ignored by skew detection.
const CLOCK_AGE_MAX: Duration = Duration::from_secs(10);

/// Interval between handshakes with one peer, once bootstrap is over.
const HANDSHAKE_INTERVAL: Duration = Duration::from_millis(500);

/// Per peer: whether a handshake is in flight, and the last error.
#[derive(Default)]
pub(crate) struct HandshakeTracker {
    state: Mutex<BTreeMap<NodeId, (bool, Option<String>)>>,
}

impl HandshakeTracker {
    /// Marks a handshake with `node` as in flight. Returns false if one already is.
    fn begin(&self, node: NodeId) -> bool {
        let mut state = self.state.lock();
        let (is_in_flight, _) = state.entry(node).or_default();
        !std::mem::replace(is_in_flight, true)
    }

    fn end(&self, node: NodeId, failure: Option<String>) {
        self.state.lock().insert(node, (false, failure));
    }

    fn last_errors(&self) -> StepResult {
        let failures: Vec<String> = self.state.lock().values().filter_map(|(_, failure)| failure.clone()).collect();
        if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
    }
}

impl Node {
    /// Starts all periodic tasks. They end when the node is dropped or `workers` stop.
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

    /// Starts a handshake with every peer whose last one is missing or old.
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
            // Concurrently, so that an unresponsive peer does not delay the others.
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

    /// Initializes the new groups that this node is responsible for bootstrapping.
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
                    tracing::info!(%group, "bootstrapping the group");
                    let initialized = replica.run_if_active(async |group| group.initialize().await).await;
                    // A failure must not block the remaining groups.
                    failures.extend(initialized.and_then(Result::err).map(|error| error.to_string()));
                }
            }
        }
        if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
    }

    /// Determines whether this node is eligible to lead, and if not, why.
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
            |after| skew::check_skew(self.node_count(), &self.clock_offsets_ms(CLOCK_AGE_MAX, after), offset_max_ms);
        let clock = check_skew(None);
        // Adopt a clock jump only if peer samples taken after it confirm the new time.
        if let Some(jumped_at) = self.guarded_clock.jumped_at()
            && matches!(check_skew(Some(jumped_at)), SkewCheck::Trusted(_))
        {
            self.guarded_clock.accept_jump();
        }
        self.health.set_clock_suspect(match clock {
            SkewCheck::Suspect(ahead_ms) => Some(skew::skew_message(ahead_ms, offset_max_ms)),
            SkewCheck::TooFewSamples | SkewCheck::Trusted(_) => None,
        });
        // A node whose sync takes longer than a lease must not lead.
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

    /// Applies the result of the eligibility check to the groups. A separate task, because leader transfers are slow
    /// and must not delay the check.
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
            tracing::warn!(is_eligible, causes = ?self.health.causes(), "leader eligibility changed");
        }
        // Repeated while ineligible: a follower that lags now may be able to take over later.
        self.replicas.set_electable(is_eligible).await;
        Ok(())
    }

    /// Whether leadership can move to a node with free space. If all disks are full, some node must still lead so that
    /// deletes work. A peer counts only if it reported free space well after this node filled up, so that disks filling
    /// together do not bounce leadership.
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
            failures.extend(replica.run_retention().await.err().map(|error| error.to_string()));
        }
        if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
    }

    /// Runs anti-entropy and tombstone GC for all AP replicas.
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
