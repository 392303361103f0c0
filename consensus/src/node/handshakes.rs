//! Handshakes with peers, and the bootstrap of new groups that they make safe.
//!
//! The decisions are pure functions in `net/handshake`.
//!
//! **Invariant.** A handshake is answered only after the sender's boot id is durable.

use super::Node;
use crate::{
    metadata::ShardStage,
    net::{
        envelope::Refusal,
        handshake::{BootstrapStep, Handshake, HeldReplica, bootstrap_step, should_initialize_shard},
        peers::VerifiedRequest,
        suspicion::PROBE_AFTER,
    },
    shared::worker::{StepResult, join_failures},
};
use bytes::Bytes;
use kvorum_api::NodeId;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Timeout of a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval between handshakes with one peer, once bootstrap is over.
pub(super) const HANDSHAKE_INTERVAL: Duration = Duration::from_millis(500);

/// Per peer: whether a handshake is in flight, and the last error.
#[derive(Default)]
pub(super) struct HandshakeTracker {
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

    /// Forgets the nodes that have left the cluster: no later handshake would clear their errors.
    fn retain(&self, is_peer: impl Fn(&NodeId) -> bool) {
        self.state.lock().retain(|node, _| is_peer(node));
    }

    fn last_errors(&self) -> StepResult {
        let failures: Vec<String> = self.state.lock().values().filter_map(|(_, failure)| failure.clone()).collect();
        join_failures(failures)
    }
}

/// This node's handshake message.
fn handshake(node: &Node) -> Handshake {
    // Only groups that are being bootstrapped are listed, so the message stays small with many groups.
    let creating = node.replicas.creating();
    let groups = creating
        .iter()
        .map(|replica| (replica.group_id(), HeldReplica { replica: replica.id(), is_pristine: replica.is_pristine() }));
    Handshake {
        is_disk_full: node.context.health.causes().disk_full.is_some(),
        is_poisoned: node.context.health.is_poisoned(),
        groups: groups.collect(),
        past_boots: node.hard_state.boot_history().past.clone(),
        report: Some(node.health_report()),
    }
}

/// Starts a handshake with every peer whose last one is missing or old, and with leaders that have fallen quiet.
pub(super) async fn run_handshakes(node: Arc<Node>) -> StepResult {
    if node.context.peers.rejection().is_some() {
        return Ok(());
    }
    let now = Instant::now();
    let mine = handshake(&node);
    let is_bootstrapping = mine.groups.values().any(|held| held.is_pristine);
    let leaders = node.replicas.active_leader_nodes();
    let peers = node.context.peers.peer_states();
    node.handshakes.retain(|peer| peers.contains_key(peer));
    for (peer, seen) in peers {
        let is_due = is_bootstrapping
            || seen.hello.is_none()
            || (leaders.contains(&peer) && seen.last_contact.is_some_and(|at| now.duration_since(at) > PROBE_AFTER))
            || seen.clock.is_none_or(|(_, at)| now.duration_since(at) >= HANDSHAKE_INTERVAL);
        // Concurrently, so that an unresponsive peer does not delay the others.
        if is_due && node.handshakes.begin(peer) {
            let this = node.clone();
            let mine = mine.clone();
            node.context.tasks.spawn(async move {
                let result = this.context.peers.handshake(peer, &mine, HANDSHAKE_TIMEOUT).await;
                this.handshakes.end(peer, result.err().map(|error| format!("node {peer}: {error}")));
                // First, so that a node that boots with a wrong clock never acts on it.
                this.clock.check();
                this.context.peers.admit_if_known();
            });
        }
    }
    node.handshakes.last_errors()
}

/// Initializes the new groups that this node is responsible for bootstrapping.
pub(super) async fn bootstrap_groups(node: Arc<Node>) -> StepResult {
    let handshakes = node.context.peers.handshakes();
    let mut failures = Vec::new();
    for replica in node.replicas.active() {
        let assignment = replica.assignment();
        let group = replica.group_id();
        if assignment.stage != ShardStage::Creating || replica.has_log() {
            continue;
        }
        let initial_members = &assignment.config.initial_members;
        let me = node.context.me();
        let is_lost = |peer| node.context.liveness.is_lost(peer);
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
    join_failures(failures)
}

/// Responds only once the sender's boot id is durable, so that a later wipe of its data directory is detected.
pub(super) async fn handle_handshake(node: &Node, request: &VerifiedRequest) -> Bytes {
    if !node.reconciler.is_open() {
        return node.context.peers.refuse(request, Refusal::NotNow, "this node is starting".to_owned());
    }
    let (_, revision) = node.context.peers.boots();
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, node.hard_state.wait_persisted(revision)).await {
        Ok(()) => node.context.peers.reply(request, handshake(node).encode()),
        Err(_) => {
            let why = "this node cannot persist the identities of its peers".to_owned();
            node.context.peers.refuse(request, Refusal::NotNow, why)
        }
    }
}
