//! Failure detector: tracks which nodes are alive, from their handshake responses.
//!
//! ```text
//!   unknown ──responds────────▶ alive ──silent too long, exited, poisoned, restarted──▶ lost
//!                                 ▲                                                      │
//!                                 └───────────────────────responds───────────────────────┘
//! ```
//!
//! A poisoned node responds only to handshakes, so it counts as lost until it restarts. A periodic task sends the
//! handshakes.
//!
//! **Invariant.** Liveness is a hint, never a proof. Raft stays safe if it is wrong.

use super::peers::PeerState;
use kvorum_api::{NodeId, StartCount};
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// A node that has not responded to a handshake for longer than this is lost.
pub const SILENCE_MAX: Duration = Duration::from_secs(2);

/// How long a node must have been alive before leaders move to it, by its number of recent losses from one on. The
/// first wait is short, so that a rolling restart stays quick.
const UPTIMES_MIN: [Duration; 4] =
    [Duration::from_secs(5), Duration::from_secs(20), Duration::from_secs(80), Duration::from_secs(240)];

/// A node's losses are forgotten once it has been alive this long without a break.
const LOSSES_KEPT_FOR: Duration = Duration::from_secs(600);

/// A node's liveness, as seen from this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeLiveness {
    /// It responds.
    Alive {
        /// The start of its current uninterrupted uptime.
        since: Instant,
    },
    /// It is silent, refuses connections, is poisoned, or has just restarted.
    Lost,
    /// This process has not run long enough to decide.
    Unknown,
}

/// Changes since the previous observation.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LivenessChanges {
    /// Nodes that were lost. A restart counts as one loss.
    pub lost: Vec<NodeId>,
    /// Nodes that started responding.
    pub returned: Vec<NodeId>,
}

/// The liveness of all other nodes.
pub struct Liveness {
    me: NodeId,
    started_at: Instant,
    known: Mutex<BTreeMap<NodeId, NodeEntry>>,
}

#[derive(Clone, Copy)]
struct NodeEntry {
    start: Option<StartCount>,
    liveness: NodeLiveness,
    /// How often it was alive and then lost, with less than [`LOSSES_KEPT_FOR`] of uptime between.
    losses: usize,
}

impl Liveness {
    /// Starts with every other node unknown.
    #[must_use]
    pub fn new(me: NodeId) -> Self {
        Liveness { me, started_at: Instant::now(), known: Mutex::default() }
    }

    /// How long this detector has run.
    #[must_use]
    pub fn age(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// A node's liveness. The local node is always alive.
    #[must_use]
    pub fn of(&self, node: NodeId) -> NodeLiveness {
        if node == self.me {
            return NodeLiveness::Alive { since: self.started_at };
        }
        let known = self.known.lock().get(&node).map(|known| known.liveness);
        known.unwrap_or_else(|| self.silent_node_liveness())
    }

    /// Whether a node responds.
    #[must_use]
    pub fn is_alive(&self, node: NodeId) -> bool {
        matches!(self.of(node), NodeLiveness::Alive { .. })
    }

    /// Whether another node has been alive for long enough to be given leaderships. Each loss of a leader's node
    /// interrupts its shards until an election, so the wait grows for a node that keeps failing.
    #[must_use]
    pub fn is_stable(&self, node: NodeId) -> bool {
        let Some(NodeEntry { liveness: NodeLiveness::Alive { since }, losses, .. }) =
            self.known.lock().get(&node).copied()
        else {
            return false;
        };
        since.elapsed() >= UPTIMES_MIN[losses.clamp(1, UPTIMES_MIN.len()) - 1]
    }

    /// Whether another node has failed repeatedly, and is not stable yet.
    #[must_use]
    pub fn is_flapping(&self, node: NodeId) -> bool {
        let has_failed_again = self.known.lock().get(&node).is_some_and(|known| known.losses > 1);
        has_failed_again && !self.is_stable(node)
    }

    /// How many other nodes respond, apart from `excluded`.
    #[must_use]
    pub fn alive_count(&self, excluded: &[NodeId]) -> usize {
        let is_alive = |known: &NodeEntry| matches!(known.liveness, NodeLiveness::Alive { .. });
        self.known.lock().iter().filter(|(node, known)| is_alive(known) && !excluded.contains(node)).count()
    }

    /// Whether a node is lost.
    #[must_use]
    pub fn is_lost(&self, node: NodeId) -> bool {
        self.of(node) == NodeLiveness::Lost
    }

    /// Updates liveness from the peer table and returns what changed.
    pub fn observe(&self, seen: &BTreeMap<NodeId, PeerState>) -> LivenessChanges {
        let observations = seen.iter().map(|(node, seen)| {
            let hello = seen.hello.as_ref().filter(|(hello, _)| !hello.is_poisoned && !seen.has_exited);
            let responded_at = hello.map(|(_, responded_at)| *responded_at);
            let is_poisoned = seen.hello.as_ref().is_some_and(|(hello, _)| hello.is_poisoned);
            let is_responsive = responded_at.is_some_and(|responded_at| responded_at.elapsed() <= SILENCE_MAX);
            (*node, seen.boot.map(|boot| boot.start), is_responsive, is_poisoned)
        });
        // If all of several peers fall silent together, the fault is probably this node's, and is not held against
        // them.
        let is_heard = |peer: &PeerState| peer.hello.as_ref().is_some_and(|(_, at)| at.elapsed() <= SILENCE_MAX / 2);
        let is_isolated = seen.len() > 1 && !seen.values().any(is_heard);
        let mut changes = LivenessChanges::default();
        let mut known = self.known.lock();
        known.retain(|node, _| seen.contains_key(node));
        for (node, start, is_responsive, is_poisoned) in observations {
            let unknown = NodeEntry { start, liveness: NodeLiveness::Unknown, losses: 0 };
            let before = known.get(&node).copied().unwrap_or(unknown);
            let has_restarted = before.start.is_some() && before.start != start;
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
            let losses = match before.liveness {
                NodeLiveness::Alive { since } if !is_isolated && (has_restarted || !is_responsive) => {
                    if since.elapsed() < LOSSES_KEPT_FOR { before.losses + 1 } else { 1 }
                }
                _ => before.losses,
            };
            known.insert(node, NodeEntry { start, liveness: boot, losses });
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
    use crate::net::{fencing::BootId as DirectoryBoot, handshake::Handshake};
    use kvorum_storage::journal::BatchNumber;

    const NODE: NodeId = NodeId(2);

    fn seen(start: u64, responded_at: Option<Instant>) -> BTreeMap<NodeId, PeerState> {
        let boot = DirectoryBoot { start: StartCount(start), boot_nonce: start, last_synced: BatchNumber(0) };
        let hello = responded_at.map(|at| (Handshake::default(), at));
        let seen = PeerState { boot: Some(boot), hello, ..PeerState::default() };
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
        assert_eq!(liveness.observe(&seen(1, Some(responded_at))), LivenessChanges::default(), "reported once");
        assert!(liveness.is_lost(NODE));
        assert_eq!(liveness.observe(&seen(1, Some(Instant::now()))), returned);
    }

    /// A node that restarted between two observations was lost: its replicas no longer lead.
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

    /// The node reports it itself, so it is lost at once and stays lost until it restarts.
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
        assert_eq!(liveness.observe(&poisoned()), LivenessChanges::default(), "reported once");
        assert!(liveness.is_lost(NODE));
        let returned = liveness.observe(&seen(2, Some(Instant::now()))).returned;
        assert_eq!(returned, [NODE], "it restarted");
        let newcomer = Liveness::new(NodeId(1));
        assert_eq!(newcomer.observe(&poisoned()), lost, "also on first contact");
    }

    #[tokio::test(start_paused = true)]
    async fn node_that_keeps_failing_takes_longer_to_be_stable() {
        let liveness = Liveness::new(NodeId(1));
        liveness.observe(&seen(1, Some(Instant::now())));
        let seconds_after_a_loss = async || {
            liveness.observe(&seen(1, None));
            liveness.observe(&seen(1, Some(Instant::now())));
            let returned_at = Instant::now();
            let is_flapping = liveness.is_flapping(NODE);
            while !liveness.is_stable(NODE) {
                tokio::time::advance(Duration::from_secs(1)).await;
            }
            assert_eq!(is_flapping, returned_at.elapsed() > UPTIMES_MIN[0]);
            assert!(!liveness.is_flapping(NODE));
            returned_at.elapsed().as_secs()
        };
        for expected in [5, 20, 80, 240, 240] {
            assert_eq!(seconds_after_a_loss().await, expected);
        }
        tokio::time::advance(LOSSES_KEPT_FOR).await;
        assert_eq!(seconds_after_a_loss().await, 5);
    }

    #[tokio::test(start_paused = true)]
    async fn node_that_never_responded_is_lost_after_timeout() {
        let liveness = Liveness::new(NodeId(1));
        assert_eq!(liveness.observe(&seen(1, None)), LivenessChanges::default());
        tokio::time::advance(SILENCE_MAX + Duration::from_millis(1)).await;
        assert_eq!(liveness.observe(&seen(1, None)).lost, [NODE]);
        assert!(liveness.is_alive(NodeId(1)), "the local node is always alive");
    }
}
