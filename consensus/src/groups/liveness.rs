//! # Liveness: which nodes are there, as far as this one has heard
//!
//! ```text
//!   unknown ──hello answered──▶ alive ──silent for too long, poisoned, or a new life──▶ lost
//!                                 ▲                                                      │
//!                                 └────────────────────hello answered────────────────────┘
//! ```
//!
//! A node that says it is poisoned answers hellos and nothing else: to its groups it is lost, until its next life.
//!
//! **Invariant.** A hint, never a proof (invariant 7): whoever acts on it may be wrong, and Raft is right all the same.
//!
//! **Deliberately absent.** Sending the hellos: that is a chore.

use crate::peers::PeerState;
use kvorum_api::{NodeId, StartCount};
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// A node that has not answered a hello for longer is lost.
pub const SILENCE_MAX: Duration = Duration::from_secs(2);

/// How a node looks from here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeLiveness {
    /// It answers.
    Alive {
        /// Since when, without a break.
        since: Instant,
    },
    /// It does not answer, it is poisoned, or it began a new life a moment ago.
    Lost,
    /// This process has not lived long enough to say.
    Unknown,
}

/// What changed since somebody looked last.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LivenessChanges {
    /// Nodes that were lost. One that began a new life was lost once.
    pub lost: Vec<NodeId>,
    /// Nodes that answer, and did not when somebody looked last.
    pub returned: Vec<NodeId>,
}

/// Every other node.
pub struct Liveness {
    me: NodeId,
    started_at: Instant,
    known: Mutex<BTreeMap<NodeId, NodeEntry>>,
}

#[derive(Clone, Copy)]
struct NodeEntry {
    start: Option<StartCount>,
    liveness: NodeLiveness,
}

impl Liveness {
    /// Knows nobody yet.
    #[must_use]
    pub fn new(me: NodeId) -> Self {
        Liveness { me, started_at: Instant::now(), known: Mutex::default() }
    }

    /// How long this process has listened.
    #[must_use]
    pub fn age(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// How a node looks. This one is always alive.
    #[must_use]
    pub fn of(&self, node: NodeId) -> NodeLiveness {
        if node == self.me {
            return NodeLiveness::Alive { since: self.started_at };
        }
        let known = self.known.lock().get(&node).map(|known| known.liveness);
        known.unwrap_or_else(|| self.silent_node_liveness())
    }

    /// Whether a node answers.
    #[must_use]
    pub fn is_alive(&self, node: NodeId) -> bool {
        matches!(self.of(node), NodeLiveness::Alive { .. })
    }

    /// Whether a node is lost.
    #[must_use]
    pub fn is_lost(&self, node: NodeId) -> bool {
        self.of(node) == NodeLiveness::Lost
    }

    /// Takes in what has been heard.
    pub fn observe(&self, seen: &BTreeMap<NodeId, PeerState>) -> LivenessChanges {
        let observations = seen.iter().map(|(node, seen)| {
            let responded_at =
                seen.hello.as_ref().filter(|(hello, _)| !hello.is_poisoned).map(|(_, responded_at)| *responded_at);
            let is_poisoned = seen.hello.as_ref().is_some_and(|(hello, _)| hello.is_poisoned);
            (*node, seen.boot.map(|boot| boot.start), responded_at, is_poisoned)
        });
        let mut changes = LivenessChanges::default();
        let mut known = self.known.lock();
        known.retain(|node, _| seen.contains_key(node));
        for (node, start, responded_at, is_poisoned) in observations {
            let before = known.get(&node).copied().unwrap_or(NodeEntry { start, liveness: NodeLiveness::Unknown });
            let has_restarted = before.start.is_some() && before.start != start;
            let is_responsive = responded_at.is_some_and(|responded_at| responded_at.elapsed() <= SILENCE_MAX);
            let boot = match (is_responsive, before.liveness) {
                (true, NodeLiveness::Alive { since }) if !has_restarted => NodeLiveness::Alive { since },
                (true, _) => NodeLiveness::Alive { since: Instant::now() },
                (false, NodeLiveness::Unknown) if !is_poisoned => self.silent_node_liveness(),
                (false, _) => NodeLiveness::Lost,
            };
            if has_restarted || (boot == NodeLiveness::Lost && before.liveness != NodeLiveness::Lost) {
                changes.lost.push(node);
            }
            if is_responsive && (has_restarted || !matches!(before.liveness, NodeLiveness::Alive { .. })) {
                changes.returned.push(node);
            }
            known.insert(node, NodeEntry { start, liveness: boot });
        }
        changes
    }

    fn silent_node_liveness(&self) -> NodeLiveness {
        if self.started_at.elapsed() > SILENCE_MAX { NodeLiveness::Lost } else { NodeLiveness::Unknown }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{hello::Handshake, identity::BootId as DirectoryLife};
    use kvorum_storage::journal::BatchNumber;

    const NODE: NodeId = NodeId(2);

    fn seen(start: u64, responded_at: Option<Instant>) -> BTreeMap<NodeId, PeerState> {
        let boot = DirectoryLife { start: StartCount(start), boot_nonce: start, last_synced: BatchNumber(0) };
        let hello = responded_at.map(|at| (Handshake::default(), at));
        let mut seen = PeerState::default();
        (seen.boot, seen.hello) = (Some(boot), hello);
        BTreeMap::from([(NODE, seen)])
    }

    #[tokio::test(start_paused = true)]
    async fn silent_node_is_lost() {
        let liveness = Liveness::new(NodeId(1));
        assert_eq!(liveness.of(NODE), NodeLiveness::Unknown);
        let responded_at = Instant::now();
        let returned = LivenessChanges { returned: vec![NODE], ..LivenessChanges::default() };
        assert_eq!(liveness.observe(&seen(1, Some(responded_at))), returned);
        assert_eq!(liveness.of(NODE), NodeLiveness::Alive { since: responded_at });
        tokio::time::advance(SILENCE_MAX).await;
        assert_eq!(liveness.observe(&seen(1, Some(responded_at))), LivenessChanges::default());
        tokio::time::advance(Duration::from_millis(1)).await;
        let lost = LivenessChanges { lost: vec![NODE], ..LivenessChanges::default() };
        assert_eq!(liveness.observe(&seen(1, Some(responded_at))), lost);
        assert_eq!(liveness.observe(&seen(1, Some(responded_at))), LivenessChanges::default(), "said once");
        assert!(liveness.is_lost(NODE));
        assert_eq!(liveness.observe(&seen(1, Some(Instant::now()))), returned);
    }

    /// A node that was restarted between two looks was lost: its replicas lead nothing any more.
    #[tokio::test(start_paused = true)]
    async fn restart_counts_as_one_loss() {
        let liveness = Liveness::new(NodeId(1));
        liveness.observe(&seen(1, Some(Instant::now())));
        tokio::time::advance(Duration::from_millis(100)).await;
        let both = LivenessChanges { lost: vec![NODE], returned: vec![NODE] };
        assert_eq!(liveness.observe(&seen(2, Some(Instant::now()))), both);
        assert_eq!(liveness.of(NODE), NodeLiveness::Alive { since: Instant::now() });
        assert_eq!(liveness.observe(&seen(2, Some(Instant::now()))), LivenessChanges::default());
    }

    /// It says so itself: nobody waits for it to fall silent, and nobody waits for it as long as it lives.
    #[tokio::test(start_paused = true)]
    async fn poisoned_node_is_lost_although_it_responds() {
        let poisoned = || {
            let mut seen = seen(1, Some(Instant::now()));
            let hello = Handshake { is_poisoned: true, ..Handshake::default() };
            seen.get_mut(&NODE).unwrap().hello = Some((hello, Instant::now()));
            seen
        };
        let liveness = Liveness::new(NodeId(1));
        liveness.observe(&seen(1, Some(Instant::now())));
        let lost = LivenessChanges { lost: vec![NODE], ..LivenessChanges::default() };
        assert_eq!(liveness.observe(&poisoned()), lost);
        assert_eq!(liveness.observe(&poisoned()), LivenessChanges::default(), "said once");
        assert!(liveness.is_lost(NODE));
        let returned = liveness.observe(&seen(2, Some(Instant::now()))).returned;
        assert_eq!(returned, [NODE], "its next life");
        let newcomer = Liveness::new(NodeId(1));
        assert_eq!(newcomer.observe(&poisoned()), lost, "also if it was never heard before");
    }

    #[tokio::test(start_paused = true)]
    async fn node_that_never_responded_is_lost_after_timeout() {
        let liveness = Liveness::new(NodeId(1));
        assert_eq!(liveness.observe(&seen(1, None)), LivenessChanges::default());
        tokio::time::advance(SILENCE_MAX + Duration::from_millis(1)).await;
        assert_eq!(liveness.observe(&seen(1, None)).lost, [NODE]);
        assert!(liveness.is_alive(NodeId(1)), "itself it never loses");
    }
}
