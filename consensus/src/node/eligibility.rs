//! Leader eligibility: a node that is poisoned, draining, or has a suspect clock or a slow or full disk is unfit to
//! lead. Its replicas campaign last, and hand their leadership to one that is fit.

use super::{
    clock_monitor::{CLOCK_AGE_MAX, ClockMonitor},
    handshakes::HANDSHAKE_INTERVAL,
};
use crate::{net::peers::PeerState, replicas::ReplicaRegistry, shared::context::NodeContext};
use kvorum_api::NodeId;
use parking_lot::Mutex;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::Instant;

/// The result of the last leader-eligibility check.
pub(super) struct Eligibility {
    /// Whether this node may lead.
    pub(super) is_eligible: bool,
    /// The value last applied to the replicas.
    pub(super) is_electable: bool,
    pub(super) sync_overdue: Option<String>,
    /// When the disk became full.
    full_since: Option<Instant>,
}

/// Decides whether this node may lead.
pub(super) struct EligibilityMonitor {
    context: Arc<NodeContext>,
    pub(super) state: Mutex<Eligibility>,
}

impl EligibilityMonitor {
    pub(super) fn new(context: Arc<NodeContext>) -> Self {
        let state = Eligibility { is_eligible: true, is_electable: true, sync_overdue: None, full_since: None };
        EligibilityMonitor { context, state: Mutex::new(state) }
    }

    pub(super) fn is_eligible(&self) -> bool {
        self.state.lock().is_eligible
    }

    /// Determines whether this node is eligible to lead, and if not, why.
    pub(super) fn check(&self, clock: &ClockMonitor) {
        let journal = self.context.env.journal.status();
        if let Some(why) = journal.poisoned {
            self.context.health.poison(format!("journal: {why}"));
        }
        if let Some(error) = self.context.env.engine.background_error() {
            self.context.health.poison(format!("engine: {error}"));
        }
        let timing = self.context.timing;
        // A node whose sync takes longer than a lease must not lead.
        let pending = Duration::from_micros(journal.sync_pending_us);
        let sync_overdue =
            (pending > timing.election_max).then(|| format!("the journal has been syncing for {pending:?}"));

        let seen = self.context.peers.peer_states();
        let is_full = |seen: &PeerState| seen.hello.as_ref().is_some_and(|(hello, _)| hello.is_disk_full);
        let full_peers: BTreeSet<NodeId> =
            seen.iter().filter(|(_, seen)| is_full(seen)).map(|(node, _)| *node).collect();
        // Lost peers matter only while some disk is full.
        let is_any_full = !full_peers.is_empty() || self.context.health.causes().disk_full.is_some();
        let lost_peers =
            seen.keys().copied().filter(|node| is_any_full && self.context.liveness.is_lost(*node)).collect();
        self.context.health.set_unavailable_peers(full_peers, lost_peers);

        let causes = self.context.health.causes();
        let full_since = {
            let mut eligibility = self.state.lock();
            let since = causes.disk_full.as_ref().map(|_| eligibility.full_since.unwrap_or_else(Instant::now));
            eligibility.full_since = since;
            since
        };
        let is_eligible = causes.poisoned.is_none()
            && causes.clock_suspect.is_none()
            && clock.is_time_known()
            && !causes.draining
            && sync_overdue.is_none()
            && full_since.is_none_or(|since| !self.has_peer_with_space(since));
        let mut eligibility = self.state.lock();
        eligibility.sync_overdue = sync_overdue;
        eligibility.is_eligible = is_eligible;
    }

    /// Applies the result of the eligibility check to the groups. A separate task, because leader transfers are slow
    /// and must not delay the check.
    pub(super) async fn apply(&self, replicas: &ReplicaRegistry) {
        let (is_eligible, was_electable) = {
            let mut eligibility = self.state.lock();
            let is_eligible = eligibility.is_eligible;
            (is_eligible, std::mem::replace(&mut eligibility.is_electable, is_eligible))
        };
        if is_eligible && was_electable {
            return;
        }
        if is_eligible != was_electable {
            tracing::warn!(is_eligible, causes = ?self.context.health.causes(), "leader eligibility changed");
        }
        // Repeated while ineligible: a follower that lags now may be able to take over later.
        replicas.set_electable(is_eligible).await;
    }

    /// Whether leadership can move to a node with free space. If all disks are full, some node must still lead so that
    /// deletes work. A peer counts only if it reported free space well after this node filled up, so that disks filling
    /// together do not bounce leadership.
    fn has_peer_with_space(&self, full_since: Instant) -> bool {
        let seen = self.context.peers.peer_states();
        seen.values()
            .filter_map(|seen| seen.hello.as_ref())
            .filter(|(hello, _)| !hello.is_disk_full && !hello.is_poisoned)
            .any(|(_, at)| at.elapsed() <= CLOCK_AGE_MAX && *at >= full_since + HANDSHAKE_INTERVAL)
    }
}
