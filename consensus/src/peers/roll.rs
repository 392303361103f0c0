//! The roll: every other node of the cluster, and how it looks from here.
//!
//! **Invariant.** A life that was once seen of a node is never forgotten, also while the node is none of the cluster:
//! node ids are not reused, so whoever comes back under one is judged by what it showed before (rule J7).

use super::MessageKind;
use crate::{
    envelope::{Envelope, EnvelopeForm, Refusal},
    health::Health,
    hello::{Handshake, majority},
    identity::{BootId, IdentityCheck, PastBoot, check_identity},
    message::CallError,
};
use kvorum_api::NodeId;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// How one other node looks from here.
#[derive(Clone, Debug, Default)]
pub struct PeerState {
    /// The highest life seen of it.
    pub boot: Option<BootId>,
    /// When it was last heard.
    pub last_contact: Option<Instant>,
    /// Its clock against ours, milliseconds, and when that was measured.
    pub clock: Option<(i64, Instant)>,
    /// Why we do not talk to it.
    pub refused: Option<String>,
    /// Its answer to our last hello, in this life of ours, and when it came.
    pub hello: Option<(Handshake, Instant)>,
    /// Since when it says that this node is none of its cluster.
    pub(super) rejects_us_since: Option<Instant>,
}

/// A cluster that a node has just joined learns of it one node after the other: only who says for longer than this that
/// it does not know this node counts against it.
const UNKNOWN_NODE_GRACE: Duration = Duration::from_secs(10);

/// Every other node of the cluster.
pub(super) struct PeerTable {
    pub(super) peers: BTreeMap<NodeId, PeerState>,
    /// The nodes that hold something; empty = nobody knows yet, and everybody counts.
    pub(super) holders: BTreeSet<NodeId>,
    /// Ids below this one were given: a node that is none of the cluster and has one was forgotten.
    pub(super) next_node: NodeId,
    /// Nodes that are lost for good: they are none of the cluster, whatever the map says.
    fenced: BTreeSet<NodeId>,
    /// What was seen of nodes that are none of the cluster now.
    departed: BTreeMap<NodeId, BootId>,
    /// Grows with every new life seen.
    pub(super) boots_revision: u64,
    /// Why this node was refused for good.
    pub(super) refused: Option<String>,
}

/// Why a message of a node is not taken.
pub(super) enum RejectReason {
    /// Its sender is none of the cluster.
    Unknown(String),
    /// Its sender was of the cluster, and will never be again.
    Removed(String),
    /// It may be taken once its sender has said hello.
    Unproven(String),
    /// Never.
    Refused(String),
}

/// The past lives that a hello shows, asked or answered.
fn boot_history(envelope: &Envelope) -> Option<Vec<PastBoot>> {
    let is_hello = MessageKind::from_number(envelope.kind) == Some(MessageKind::Handshake);
    let hello =
        (is_hello && envelope.form != EnvelopeForm::Refusal).then(|| Handshake::decode(&envelope.payload).ok())?;
    hello.map(|hello| hello.past_boots)
}

impl PeerTable {
    /// Knows `others`, and remembers the lives that an earlier life of this node has seen of anybody.
    pub(super) fn new(others: &BTreeSet<NodeId>, remembered: &BTreeMap<NodeId, BootId>) -> Self {
        let mut table = PeerTable {
            peers: BTreeMap::new(),
            holders: BTreeSet::new(),
            next_node: NodeId(0),
            fenced: BTreeSet::new(),
            departed: remembered.clone(),
            boots_revision: 0,
            refused: None,
        };
        table.set(others);
        table
    }

    /// The other nodes of whom a majority is asked.
    pub(super) fn quorum_nodes(&self) -> BTreeSet<NodeId> {
        let counts = |node: &NodeId| self.holders.is_empty() || self.holders.contains(node);
        self.peers.keys().copied().filter(counts).collect()
    }

    /// From now on these are none of the cluster, for ever.
    pub(super) fn fence(&mut self, lost: &BTreeSet<NodeId>) {
        self.fenced.extend(lost);
        let others = self.peers.keys().copied().collect();
        self.set(&others);
    }

    /// From now on these are the other nodes. Who is new is known by what was seen of it before; of who goes the life
    /// is kept.
    pub(super) fn set(&mut self, others: &BTreeSet<NodeId>) {
        let others = others - &self.fenced;
        let gone: Vec<_> = self.peers.keys().filter(|node| !others.contains(node)).copied().collect();
        for node in gone {
            let boot = self.peers.remove(&node).and_then(|peer| peer.boot);
            self.departed.extend(boot.map(|boot| (node, boot)));
        }
        for node in &others {
            let departed = &mut self.departed;
            self.peers
                .entry(*node)
                .or_insert_with(|| PeerState { boot: departed.remove(node), ..PeerState::default() });
        }
    }

    /// The highest life seen of every node, be it of the cluster or not.
    pub(super) fn boots(&self) -> BTreeMap<NodeId, BootId> {
        let present = self.peers.iter().filter_map(|(node, peer)| Some((*node, peer.boot?)));
        self.departed.iter().map(|(node, boot)| (*node, *boot)).chain(present).collect()
    }

    /// Judges the life that a message of a node of this cluster shows, and remembers it.
    pub(super) fn verify(&mut self, envelope: &Envelope) -> Result<(), RejectReason> {
        let mut is_new = false;
        let past = boot_history(envelope);
        let from = envelope.from;
        let is_removed = from < self.next_node || self.fenced.contains(&from);
        let peer = self.peers.get_mut(&from).ok_or_else(|| match is_removed {
            true => RejectReason::Removed(removed_message(from)),
            false => RejectReason::Unknown(not_in_cluster_message(from)),
        })?;
        match check_identity(envelope.from, peer.boot, envelope.boot, past.as_deref()) {
            IdentityCheck::Known(boot) => peer.boot = Some(boot),
            // A node refuses others also before its life is durable: it may never remember to have lived it.
            IdentityCheck::NewBoot(_) if envelope.form == EnvelopeForm::Refusal => {}
            IdentityCheck::Unproven(why) => {
                // Asks it for another hello, which proves it; the one at hand is of a former life.
                peer.hello = None;
                return Err(RejectReason::Unproven(why));
            }
            IdentityCheck::NewBoot(boot) => {
                peer.boot = Some(boot);
                // What it held and promised in its former life says nothing about this one.
                peer.hello = None;
                is_new = true;
            }
            IdentityCheck::Refused(why) => {
                peer.refused = Some(why.clone());
                return Err(RejectReason::Refused(why));
            }
        }
        peer.last_contact = Some(Instant::now());
        peer.refused = None;
        self.boots_revision += u64::from(is_new);
        Ok(())
    }

    /// A peer and this node are not of one cluster. One of them is wrong: the one that stands alone. That a peer does
    /// not know this node may also mean that it has not heard yet.
    pub(super) fn on_membership_rejection(
        &mut self,
        to: NodeId,
        refusal: Refusal,
        why: String,
        health: &Health,
    ) -> CallError {
        let now = Instant::now();
        // Ids only grow and are never given twice: who knows of a later one than ours, and not of us, knows for good.
        if refusal == Refusal::Forgotten {
            self.reject_permanently(health, why.clone());
            return CallError::Unreachable(why);
        }
        if let Some(peer) = self.peers.get_mut(&to) {
            peer.refused = Some(why.clone());
            peer.rejects_us_since.get_or_insert(now);
        }
        let grace = if refusal == Refusal::UnknownNode { UNKNOWN_NODE_GRACE } else { Duration::ZERO };
        let rejects_us =
            |peer: &&PeerState| peer.rejects_us_since.is_some_and(|since| now.duration_since(since) >= grace);
        if self.peers.values().filter(rejects_us).count() >= majority(self.peers.len() + 1) {
            self.reject_permanently(health, why.clone());
        }
        CallError::Unreachable(why)
    }

    pub(super) fn reject_permanently(&mut self, health: &Health, why: String) {
        tracing::error!(why, "this node was refused by its peers");
        health.poison(format!("refused by its peers: {why}"));
        self.refused.get_or_insert(why);
    }
}

/// What is said about a node that is not on the roll.
pub(super) fn not_in_cluster_message(node: NodeId) -> String {
    format!("node {node} is not in this cluster")
}

/// What is said to a node that was forgotten.
fn removed_message(node: NodeId) -> String {
    format!(
        "node {node} was forgotten by its cluster, and its number is never given again: to come back as a new node, start \
         it on an empty data directory with --join HOST:PORT --cluster-key FILE"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use kvorum_api::{ClusterId, GroupId, ReplicaId, Stamp, StartCount};
    use kvorum_storage::journal::BatchNumber;
    use tokio::time::advance;

    fn boot(start: u64) -> BootId {
        BootId { start: StartCount(start), boot_nonce: start * 10, last_synced: BatchNumber(start) }
    }

    fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().map(|id| NodeId(*id)).collect()
    }

    fn append_of(node: u64, start: u64) -> Envelope {
        Envelope {
            form: EnvelopeForm::Request,
            cluster: ClusterId([7; 16]),
            from: NodeId(node),
            to: NodeId(1),
            boot: boot(start),
            stamp: Stamp(0),
            physical_ms: 0,
            group: GroupId(1),
            from_replica: ReplicaId(1),
            to_replica: ReplicaId(2),
            kind: MessageKind::Append as u8,
            trace: Bytes::new(),
            payload: Bytes::new(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn added_node_is_accepted_and_removed_node_is_not() {
        let mut table = PeerTable::new(&nodes(&[2]), &BTreeMap::new());
        assert!(matches!(table.verify(&append_of(3, 1)), Err(RejectReason::Unknown(_))));
        table.set(&nodes(&[2, 3]));
        assert!(table.verify(&append_of(3, 1)).is_ok());
        table.set(&nodes(&[2]));
        assert!(matches!(table.verify(&append_of(3, 1)), Err(RejectReason::Unknown(_))));
    }

    /// Rule J7: ids are never given twice, so whoever was forgotten is told so, and one that is told believes it.
    #[tokio::test(start_paused = true)]
    async fn removed_node_is_rejected_at_once() {
        let mut table = PeerTable::new(&nodes(&[2]), &BTreeMap::new());
        table.next_node = NodeId(4);
        assert!(
            matches!(table.verify(&append_of(3, 1)), Err(RejectReason::Removed(why)) if why.contains("node 3 was forgotten"))
        );
        assert!(matches!(table.verify(&append_of(4, 1)), Err(RejectReason::Unknown(_))), "it may be about to come");
        let health = Health::default();
        table.on_membership_rejection(NodeId(2), Refusal::Forgotten, "forgotten".to_owned(), &health);
        assert_eq!(table.refused.as_deref(), Some("forgotten"));
    }

    /// Rule G9: also a map that names it does not bring it back.
    #[tokio::test(start_paused = true)]
    async fn fenced_node_stays_removed_even_if_the_map_lists_it() {
        let mut table = PeerTable::new(&nodes(&[2, 3]), &BTreeMap::new());
        assert!(table.verify(&append_of(3, 1)).is_ok());
        table.fence(&nodes(&[3]));
        table.set(&nodes(&[2, 3]));
        assert!(matches!(table.verify(&append_of(3, 1)), Err(RejectReason::Removed(_))));
        assert_eq!(table.quorum_nodes(), nodes(&[2]), "nobody waits for it");
        assert!(table.boots().contains_key(&NodeId(3)));
    }

    /// Rule J7: leaving and coming back is no way to be forgotten, in this life or a later one.
    #[tokio::test(start_paused = true)]
    async fn boot_of_departed_node_stays_recorded() {
        let mut table = PeerTable::new(&nodes(&[2, 3]), &BTreeMap::new());
        assert!(table.verify(&append_of(3, 5)).is_ok());
        table.set(&nodes(&[2]));
        assert_eq!(table.boots(), BTreeMap::from([(NodeId(3), boot(5))]));
        let mut later = PeerTable::new(&nodes(&[2]), &table.boots());
        assert_eq!(later.boots(), table.boots());
        for table in [&mut table, &mut later] {
            table.set(&nodes(&[2, 3]));
            assert!(matches!(table.verify(&append_of(3, 4)), Err(RejectReason::Refused(_))), "an emptied directory");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unknown_node_rejection_is_permanent_only_after_grace_period() {
        let health = Health::default();
        let mut table = PeerTable::new(&nodes(&[1, 2]), &BTreeMap::new());
        let mut reject_by_both = |refusal| {
            for node in [1, 2] {
                table.on_membership_rejection(NodeId(node), refusal, "unknown".to_owned(), &health);
            }
            table.refused.is_some()
        };
        assert!(!reject_by_both(Refusal::UnknownNode));
        advance(UNKNOWN_NODE_GRACE / 2).await;
        assert!(!reject_by_both(Refusal::UnknownNode));
        advance(UNKNOWN_NODE_GRACE).await;
        assert!(reject_by_both(Refusal::UnknownNode), "they still do not know it");
    }

    #[tokio::test(start_paused = true)]
    async fn majority_of_another_cluster_rejects_at_once() {
        let health = Health::default();
        let mut table = PeerTable::new(&nodes(&[1, 2]), &BTreeMap::new());
        table.on_membership_rejection(NodeId(1), Refusal::WrongCluster, "another".to_owned(), &health);
        assert_eq!(table.refused, None, "one of three");
        table.on_membership_rejection(NodeId(2), Refusal::WrongCluster, "another".to_owned(), &health);
        assert!(table.refused.is_some());
    }
}
