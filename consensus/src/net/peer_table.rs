//! The peer table: the identity and state of every other node.
//!
//! **Invariant.** A node's recorded boot is never dropped, even while the node is outside the cluster. Node ids are not
//! reused, so a returning node is checked against its earlier boot.

use super::{
    envelope::{Envelope, EnvelopeForm, Refusal},
    fencing::{BootId, IdentityCheck, PastBoot, check_identity, rolled_back_message},
    handshake::{Handshake, majority},
    message::CallError,
    peers::MessageKind,
};
use crate::shared::health::Health;
use kvorum_api::NodeId;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// What this node knows of one peer.
#[derive(Clone, Debug, Default)]
pub struct PeerState {
    /// Its latest known boot.
    pub boot: Option<BootId>,
    /// When its last message arrived.
    pub last_contact: Option<Instant>,
    /// Its clock offset in milliseconds, and when that was measured.
    pub clock: Option<(i64, Instant)>,
    /// What its wall clock showed at an instant, in Unix milliseconds. Unlike the offset, it outlasts a local jump.
    pub time: Option<(u64, Instant)>,
    /// The round trip of handshakes. It falls at once and rises slowly, so that a busy moment does not count.
    pub(super) round_trip: Duration,
    /// Why this node does not talk to it.
    pub refused: Option<String>,
    /// Its last handshake response in this run, and when that arrived.
    pub hello: Option<(Handshake, Instant)>,
    /// Whether it has refused a connection since that response, so that its process has probably ended.
    pub has_exited: bool,
    /// Whether it has answered with an older journal than it had shown before the request was sent. A restart does not
    /// clear this, since its batch numbers may have caught up by then.
    pub(super) is_rolled_back: bool,
    /// Since when it has refused this node as not a member of its cluster.
    pub(super) rejects_us_since: Option<Instant>,
}

/// Members learn of a newly joined node one by one, so "unknown node" refusals count only after this long.
const UNKNOWN_NODE_GRACE: Duration = Duration::from_secs(10);

/// All other nodes of the cluster.
pub(super) struct PeerTable {
    pub(super) peers: BTreeMap<NodeId, PeerState>,
    /// The nodes that hold replicas; empty = unknown, so all nodes count.
    pub(super) holders: BTreeSet<NodeId>,
    /// Ids below this were allocated. A non-member with such an id was removed.
    pub(super) next_node: NodeId,
    /// Nodes that are permanently excluded, regardless of the map.
    fenced: BTreeSet<NodeId>,
    /// The last boots of nodes that are not members now.
    departed: BTreeMap<NodeId, BootId>,
    /// Incremented with every new boot seen.
    pub(super) boots_revision: u64,
    /// Why this node was refused permanently.
    pub(super) refused: Option<String>,
}

/// Why a peer's message is refused.
pub(super) enum RejectReason {
    /// The sender is not a member.
    Unknown(String),
    /// The sender was permanently removed.
    Removed(String),
    /// The sender's boot needs a handshake first.
    Unproven(String),
    /// The sender's identity is invalid.
    Refused(String),
}

/// The earlier boots listed in a handshake request or response.
fn boot_history(envelope: &Envelope) -> Option<Vec<PastBoot>> {
    let is_hello = MessageKind::from_number(envelope.kind) == Some(MessageKind::Handshake);
    let hello =
        (is_hello && envelope.form != EnvelopeForm::Refusal).then(|| Handshake::decode(&envelope.payload).ok())?;
    hello.map(|hello| hello.past_boots)
}

impl PeerTable {
    /// `remembered` holds the peer boots recorded by an earlier run.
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

    /// The other nodes that count towards a majority.
    pub(super) fn quorum_nodes(&self) -> BTreeSet<NodeId> {
        let counts = |node: &NodeId| self.holders.is_empty() || self.holders.contains(node);
        self.peers.keys().copied().filter(counts).collect()
    }

    /// Permanently excludes these nodes.
    pub(super) fn fence(&mut self, lost: &BTreeSet<NodeId>) {
        self.fenced.extend(lost);
        let others = self.peers.keys().copied().collect();
        self.set(&others);
    }

    /// Sets the other nodes. Recorded boots are restored for nodes that return and kept for those that leave.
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

    /// The latest boot seen of every node, member or not.
    pub(super) fn boots(&self) -> BTreeMap<NodeId, BootId> {
        let present = self.peers.iter().filter_map(|(node, peer)| Some((*node, peer.boot?)));
        self.departed.iter().map(|(node, boot)| (*node, *boot)).chain(present).collect()
    }

    /// Verifies and records the boot id in a message.
    pub(super) fn verify(&mut self, envelope: &Envelope) -> Result<(), RejectReason> {
        let mut is_new = false;
        let past = boot_history(envelope);
        let from = envelope.from;
        let is_removed = from < self.next_node || self.fenced.contains(&from);
        let peer = self.peers.get_mut(&from).ok_or_else(|| match is_removed {
            true => RejectReason::Removed(removed_message(from)),
            false => RejectReason::Unknown(not_in_cluster_message(from)),
        })?;
        let check = if peer.is_rolled_back {
            IdentityCheck::Refused(rolled_back_message(from))
        } else {
            check_identity(from, peer.boot, envelope.boot, past.as_deref())
        };
        match check {
            IdentityCheck::Known(boot) => peer.boot = Some(boot),
            // A node may send refusals before its boot is durable, so it might not remember this boot later.
            IdentityCheck::NewBoot(_) if envelope.form == EnvelopeForm::Refusal => {}
            IdentityCheck::Unproven(why) => {
                // The recorded handshake is from an earlier boot. Clearing it triggers a new one.
                peer.hello = None;
                return Err(RejectReason::Unproven(why));
            }
            IdentityCheck::NewBoot(boot) => {
                peer.boot = Some(boot);
                // The handshake of an earlier boot proves nothing about this one.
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

    /// Handles a peer's claim that this node is not in its cluster. The side without a majority is wrong. "Unknown
    /// node" may also mean that the peer's map is out of date.
    pub(super) fn on_membership_rejection(
        &mut self,
        to: NodeId,
        refusal: Refusal,
        why: String,
        health: &Health,
    ) -> CallError {
        let now = Instant::now();
        // Ids only grow and are never reused, so a peer that knows a later id but not this one is authoritative.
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

/// The message for a node that is not a member.
pub(super) fn not_in_cluster_message(node: NodeId) -> String {
    format!("node {node} is not in this cluster")
}

/// The message for a node that was removed.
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

    /// Ids are never reused, so a removed node is notified and accepts the notice from a single peer.
    #[tokio::test(start_paused = true)]
    async fn removed_node_is_rejected_at_once() {
        let mut table = PeerTable::new(&nodes(&[2]), &BTreeMap::new());
        table.next_node = NodeId(4);
        assert!(matches!(
            table.verify(&append_of(3, 1)), Err(RejectReason::Removed(why)) if why.contains("node 3 was forgotten")
        ));
        assert!(matches!(table.verify(&append_of(4, 1)), Err(RejectReason::Unknown(_))), "it may be about to join");
        let health = Health::default();
        table.on_membership_rejection(NodeId(2), Refusal::Forgotten, "forgotten".to_owned(), &health);
        assert_eq!(table.refused.as_deref(), Some("forgotten"));
    }

    #[tokio::test(start_paused = true)]
    async fn fenced_node_stays_removed_even_if_the_map_lists_it() {
        let mut table = PeerTable::new(&nodes(&[2, 3]), &BTreeMap::new());
        assert!(table.verify(&append_of(3, 1)).is_ok());
        table.fence(&nodes(&[3]));
        table.set(&nodes(&[2, 3]));
        assert!(matches!(table.verify(&append_of(3, 1)), Err(RejectReason::Removed(_))));
        assert_eq!(table.quorum_nodes(), nodes(&[2]), "it does not count towards a majority");
        assert!(table.boots().contains_key(&NodeId(3)));
    }

    /// Leaving and rejoining does not erase the boot record, even across a restart.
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
