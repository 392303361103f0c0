//! The peer handshake, and the bootstrap decisions that depend on it.
//!
//! ```text
//!   node                      peer
//!    │──── handshake ─────────▶│   verifies the sender; persists a new boot id before responding
//!    │◀─── handshake ──────────│   or refuses it, so a wiped directory is detected before it votes
//!    │   once a majority responded (itself included), replicas may vote, append and campaign
//! ```
//!
//! Payload, version 2, integers big-endian: `format = 2 (1) │ flags (1): 1 disk full, 2 poisoned │ groups (2) │ per
//! group: group (8), replica (8), flags (1): 1 pristine │ per past boot of the directory, oldest first, to the
//! end: start count, boot nonce, last batch recovered (8 each)`. Request and response have the same format. The boot
//! history proves the sender's identity (see `fencing`).
//!
//! Version 3, from feature version 6, has a [`HealthReport`] before the groups' rows: `sync time in ms (4) │ peers
//! reached (2) │ flags (1): 1 fit, 2 degraded`.
//!
//! **Invariant.** A handshake is always answered, even by a node that may not vote yet. Otherwise nodes that start
//! together would wait for each other.

use super::fencing::PastBoot;
use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use kvorum_api::{GroupId, NodeId, ReplicaId, StartCount};
use kvorum_storage::journal::BatchNumber;
use std::{collections::BTreeMap, time::Duration};
use thiserror::Error;

const FORMAT: u8 = 2;
const FORMAT_WITH_REPORT: u8 = 3;

/// Bytes of a health report.
const REPORT_BYTES: usize = 7;

/// Bytes of one group.
const GROUP_BYTES: usize = 17;

/// Bytes of one past boot.
const BOOT_BYTES: usize = 24;

/// What a node reports about itself in a handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Handshake {
    /// Whether it refuses writes for lack of space.
    pub is_disk_full: bool,
    /// Whether it is poisoned: it still responds, but its groups must treat it as down.
    pub is_poisoned: bool,
    /// The replicas it holds, by group.
    pub groups: BTreeMap<GroupId, HeldReplica>,
    /// The earlier boots of its data directory, oldest first.
    pub past_boots: Vec<PastBoot>,
    /// `None` from a node of release 0.1.1 that has no cluster map yet.
    pub report: Option<HealthReport>,
}

/// How well a node makes progress, for the others to compare themselves with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HealthReport {
    /// How long its syncs take at present. It travels in whole milliseconds.
    pub sync_time: Duration,
    /// How many other nodes answer it directly.
    pub peers_reached: u16,
    /// Whether it is eligible to lead, and its disk is not slow.
    pub is_fit: bool,
    /// Whether it declines leaderships.
    pub is_degraded: bool,
}

impl HealthReport {
    fn put(&self, bytes: &mut BytesMut) {
        bytes.put_u32(u32::try_from(self.sync_time.as_millis()).unwrap_or(u32::MAX));
        bytes.put_u16(self.peers_reached);
        bytes.put_u8(u8::from(self.is_fit) | u8::from(self.is_degraded) << 1);
    }

    fn read(mut bytes: &[u8]) -> Self {
        let sync_time = Duration::from_millis(bytes.get_u32().into());
        let peers_reached = bytes.get_u16();
        let flags = bytes.get_u8();
        HealthReport { sync_time, peers_reached, is_fit: flags & 1 != 0, is_degraded: flags & 2 != 0 }
    }
}

/// One replica, as its node describes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldReplica {
    /// Its id.
    pub replica: ReplicaId,
    /// Whether it has never voted, logged or applied anything.
    pub is_pristine: bool,
}

/// A malformed handshake, or one that is still missing.
#[derive(Debug, PartialEq, Eq, Error)]
pub enum HandshakeError {
    #[error("a handshake of {0} bytes is too short")]
    Short(usize),
    #[error("handshake of format {0}: this build knows formats {FORMAT} and {FORMAT_WITH_REPORT}")]
    Format(u8),
    #[error("a handshake of {groups} groups has {bytes} bytes of groups and boots")]
    Length { groups: usize, bytes: usize },
    #[error("replica is empty but its group is bootstrapped; waiting for node {0} to confirm that it was not wiped")]
    MayBeWiped(NodeId),
}

impl Handshake {
    /// Encodes the handshake.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let count = u16::try_from(self.groups.len()).expect("a node holds fewer than 65,536 replicas");
        let rows_bytes = self.groups.len() * GROUP_BYTES + self.past_boots.len() * BOOT_BYTES;
        let mut bytes = BytesMut::with_capacity(4 + REPORT_BYTES + rows_bytes);
        bytes.put_u8(if self.report.is_some() { FORMAT_WITH_REPORT } else { FORMAT });
        bytes.put_u8(u8::from(self.is_disk_full) | u8::from(self.is_poisoned) << 1);
        bytes.put_u16(count);
        if let Some(report) = &self.report {
            report.put(&mut bytes);
        }
        for (group, held) in &self.groups {
            bytes.put_u64(group.0);
            bytes.put_u64(held.replica.0);
            bytes.put_u8(u8::from(held.is_pristine));
        }
        for boot in &self.past_boots {
            bytes.put_u64(boot.start.0);
            bytes.put_u64(boot.boot_nonce);
            bytes.put_u64(boot.recovered_batch.0);
        }
        bytes.freeze()
    }

    /// Decodes a handshake.
    ///
    /// # Errors
    /// A description of what is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, HandshakeError> {
        let [format, flags, high, low, rows @ ..] = bytes else {
            return Err(HandshakeError::Short(bytes.len()));
        };
        let (report, rows) = match (*format, rows.split_at_checked(REPORT_BYTES)) {
            (FORMAT, _) => (None, rows),
            (FORMAT_WITH_REPORT, Some((report, rows))) => (Some(HealthReport::read(report)), rows),
            (FORMAT_WITH_REPORT, None) => return Err(HandshakeError::Short(bytes.len())),
            (other, _) => return Err(HandshakeError::Format(other)),
        };
        let count = usize::from(u16::from_be_bytes([*high, *low]));
        let split =
            rows.split_at_checked(count * GROUP_BYTES).filter(|(_, boots)| boots.len().is_multiple_of(BOOT_BYTES));
        let Some((rows, boots)) = split else {
            return Err(HandshakeError::Length { groups: count, bytes: rows.len() });
        };
        let word = |row: &[u8], at: usize| u64::from_be_bytes(row[at..at + 8].try_into().expect("eight bytes"));
        let groups = rows.as_chunks::<GROUP_BYTES>().0.iter().map(|row| {
            (GroupId(word(row, 0)), HeldReplica { replica: ReplicaId(word(row, 8)), is_pristine: row[16] & 1 == 1 })
        });
        let past_boots = boots.as_chunks::<BOOT_BYTES>().0.iter().map(|row| PastBoot {
            start: StartCount(word(row, 0)),
            boot_nonce: word(row, 8),
            recovered_batch: BatchNumber(word(row, 16)),
        });
        let is_disk_full = flags & 1 != 0;
        let is_poisoned = flags & 2 != 0;
        Ok(Handshake { is_disk_full, is_poisoned, groups: groups.collect(), past_boots: past_boots.collect(), report })
    }
}

/// The smallest majority of `nodes`.
#[must_use]
pub const fn majority(nodes: usize) -> usize {
    nodes / 2 + 1
}

/// Whether a node's replicas may take part: it and the peers that answered its handshake during this boot form a
/// majority.
#[must_use]
pub fn has_met_majority(nodes: usize, responded: usize) -> bool {
    responded + 1 >= majority(nodes)
}

/// Checks whether a replica may answer votes and appends, in addition to the node-wide checks.
///
/// An empty replica of an already bootstrapped group may have been wiped. Any other initial member could be the one
/// that knows its previous boot, so *all* of them must have completed a handshake first.
///
/// # Errors
/// Names the node it is waiting for.
pub fn check_may_participate(
    group: GroupId,
    is_pristine: bool,
    initial_members: &[(ReplicaId, NodeId)],
    me: NodeId,
    handshakes: &BTreeMap<NodeId, Handshake>,
) -> Result<(), HandshakeError> {
    let is_bootstrapped_elsewhere =
        handshakes.values().filter_map(|handshake| handshake.groups.get(&group)).any(|held| !held.is_pristine);
    if !is_pristine || !is_bootstrapped_elsewhere {
        return Ok(());
    }
    let missing = initial_members.iter().find(|(_, node)| *node != me && !handshakes.contains_key(node));
    match missing {
        None => Ok(()),
        Some((_, node)) => Err(HandshakeError::MayBeWiped(*node)),
    }
}

/// The next action of the bootstrap task for one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapStep {
    /// This replica writes the initial membership now.
    Initialize,
    /// An initial member is not ready yet.
    Wait(String),
    /// The group is already bootstrapped, or another replica is responsible.
    Done,
}

/// Decides the bootstrap step for the groups that a cluster starts with. Only the first initial member initializes, and
/// only while all are pristine, so one that returns with a wiped directory never does it again.
#[must_use]
pub fn bootstrap_step(
    group: GroupId,
    is_pristine: bool,
    initial_members: &[(ReplicaId, NodeId)],
    me: NodeId,
    handshakes: &BTreeMap<NodeId, Handshake>,
) -> BootstrapStep {
    if !is_pristine || initial_members.first().is_none_or(|(_, node)| *node != me) {
        return BootstrapStep::Done;
    }
    for (replica, node) in initial_members.iter().skip(1) {
        let Some(peer_handshake) = handshakes.get(node) else {
            return BootstrapStep::Wait(format!("node {node} has not answered"));
        };
        match peer_handshake.groups.get(&group) {
            Some(held) if held.replica != *replica => {
                return BootstrapStep::Wait(format!("node {node} holds replica {}, not {replica}", held.replica));
            }
            Some(held) if held.is_pristine => {}
            Some(_) => return BootstrapStep::Done,
            None => return BootstrapStep::Wait(format!("node {node} does not hold the group")),
        }
    }
    BootstrapStep::Initialize
}

/// Whether this node should initialize a new shard of a running cluster now: it is the first live initial member, and
/// the live ones all hold the group and form a majority. All write the same first entry, so it is safe if several do;
/// the conditions only avoid needless elections.
#[must_use]
pub fn should_initialize_shard(
    group: GroupId,
    initial_members: &[(ReplicaId, NodeId)],
    me: NodeId,
    handshakes: &BTreeMap<NodeId, Handshake>,
    is_lost: impl Fn(NodeId) -> bool,
) -> bool {
    let live: Vec<_> = initial_members.iter().filter(|(_, node)| *node == me || !is_lost(*node)).collect();
    let holds = |(replica, node): &&(ReplicaId, NodeId)| {
        handshakes
            .get(node)
            .and_then(|handshake| handshake.groups.get(&group))
            .is_some_and(|held| held.replica == *replica)
    };
    live.len() >= majority(initial_members.len()) && live[0].1 == me && live[1..].iter().all(holds)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::mutate::raw_and_mutated;
    use proptest::prelude::*;

    const GROUP: GroupId = GroupId(7);
    const INITIAL_MEMBERS: [(ReplicaId, NodeId); 3] =
        [(ReplicaId(11), NodeId(1)), (ReplicaId(12), NodeId(2)), (ReplicaId(13), NodeId(3))];

    fn handshake(replica: u64, is_pristine: bool) -> Handshake {
        let held = HeldReplica { replica: ReplicaId(replica), is_pristine };
        Handshake { groups: BTreeMap::from([(GROUP, held)]), ..Handshake::default() }
    }

    #[test]
    fn version_2_golden_bytes() {
        let mut bytes = vec![2, 1, 0, 1, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 12, 1];
        bytes.extend([3_u64, 4, 5].into_iter().flat_map(u64::to_be_bytes));
        let past_boots = vec![PastBoot { start: StartCount(3), boot_nonce: 4, recovered_batch: BatchNumber(5) }];
        let expected = Handshake { is_disk_full: true, past_boots, ..handshake(12, true) };
        assert_eq!(Handshake::decode(&bytes), Ok(expected.clone()));
        assert_eq!(expected.encode(), bytes.as_slice());
        bytes[1] = 2;
        let poisoned = Handshake { is_disk_full: false, is_poisoned: true, ..expected };
        assert_eq!(Handshake::decode(&bytes), Ok(poisoned.clone()));
        assert_eq!(poisoned.encode(), bytes.as_slice());
    }

    #[test]
    fn version_3_golden_bytes() {
        let bytes = [3, 0, 0, 1, 0, 0, 1, 2, 0, 4, 2, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 12, 1];
        let sync_time = Duration::from_millis(258);
        let report = HealthReport { sync_time, peers_reached: 4, is_fit: false, is_degraded: true };
        let expected = Handshake { report: Some(report), ..handshake(12, true) };
        assert_eq!(Handshake::decode(&bytes), Ok(expected.clone()));
        assert_eq!(expected.encode(), bytes.as_slice());
        assert_eq!(Handshake::decode(&bytes[..10]), Err(HandshakeError::Short(10)));
    }

    #[test]
    fn first_initial_member_initializes_when_all_are_pristine() {
        let mut handshakes = BTreeMap::from([(NodeId(2), handshake(12, true))]);
        assert!(matches!(
            bootstrap_step(GROUP, true, &INITIAL_MEMBERS, NodeId(1), &handshakes),
            BootstrapStep::Wait(_)
        ));
        handshakes.insert(NodeId(3), handshake(13, true));
        assert_eq!(bootstrap_step(GROUP, true, &INITIAL_MEMBERS, NodeId(1), &handshakes), BootstrapStep::Initialize);
        assert_eq!(bootstrap_step(GROUP, false, &INITIAL_MEMBERS, NodeId(1), &handshakes), BootstrapStep::Done);
        assert_eq!(bootstrap_step(GROUP, true, &INITIAL_MEMBERS, NodeId(2), &handshakes), BootstrapStep::Done);
    }

    #[test]
    fn wiped_first_member_never_initializes() {
        let handshakes = BTreeMap::from([(NodeId(2), handshake(12, false)), (NodeId(3), handshake(13, true))]);
        assert_eq!(bootstrap_step(GROUP, true, &INITIAL_MEMBERS, NodeId(1), &handshakes), BootstrapStep::Done);
    }

    #[test]
    fn bootstrap_waits_for_member_with_wrong_replica_id() {
        let handshakes = BTreeMap::from([(NodeId(2), handshake(99, true)), (NodeId(3), handshake(13, true))]);
        assert!(matches!(
            bootstrap_step(GROUP, true, &INITIAL_MEMBERS, NodeId(1), &handshakes),
            BootstrapStep::Wait(_)
        ));
    }

    #[test]
    fn first_live_member_initializes_shard_with_majority() {
        let handshakes = BTreeMap::from([(NodeId(3), handshake(13, false))]);
        let initializes = |me, lost: &[u64]| {
            should_initialize_shard(GROUP, &INITIAL_MEMBERS, NodeId(me), &handshakes, |node| lost.contains(&node.0))
        };
        assert!(initializes(1, &[2]) && initializes(2, &[1]));
        assert!(!initializes(1, &[]), "node 2 is up and does not hold the group yet");
        assert!(!initializes(2, &[]) && !initializes(1, &[2, 3]));
    }

    #[test]
    fn empty_replica_of_bootstrapped_group_waits_for_all_members() {
        let mut handshakes = BTreeMap::from([(NodeId(2), handshake(12, false))]);
        assert!(check_may_participate(GROUP, true, &INITIAL_MEMBERS, NodeId(1), &handshakes).is_err());
        assert!(check_may_participate(GROUP, false, &INITIAL_MEMBERS, NodeId(1), &handshakes).is_ok());
        handshakes.insert(NodeId(3), handshake(13, true));
        assert!(check_may_participate(GROUP, true, &INITIAL_MEMBERS, NodeId(1), &handshakes).is_ok());
    }

    #[test]
    fn a_majority_counts_the_node_itself() {
        assert!(has_met_majority(1, 0));
        assert!(!has_met_majority(2, 0));
        assert!(!has_met_majority(3, 0));
        assert!(has_met_majority(3, 1));
        assert!(!has_met_majority(5, 1));
        assert!(has_met_majority(5, 2));
    }

    proptest! {
        #[test]
        fn any_handshake_round_trips(
            (is_disk_full, is_poisoned) in any::<(bool, bool)>(),
            groups in proptest::collection::btree_map(any::<u64>(), (any::<u64>(), any::<bool>()), 0..20),
            past_boots in proptest::collection::vec(any::<[u64; 3]>(), 0..9),
        ) {
            let past_boots = past_boots.into_iter().map(|[start, boot_nonce, found]| {
                PastBoot { start: StartCount(start), boot_nonce, recovered_batch: BatchNumber(found) }
            });
            let past_boots = past_boots.collect();
            let groups = groups
                .into_iter()
                .map(|(group, (replica, is_pristine))| {
                    (GroupId(group), HeldReplica { replica: ReplicaId(replica), is_pristine })
                })
                .collect();
            let handshake = Handshake { is_disk_full, is_poisoned, groups, past_boots, report: None };
            prop_assert_eq!(Handshake::decode(&handshake.encode()), Ok(handshake));
        }
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let past_boots = vec![PastBoot { start: StartCount(3), boot_nonce: 4, recovered_batch: BatchNumber(5) }];
        let valid = Handshake { past_boots, ..handshake(12, true) }.encode();
        bolero::check!().with_iterations(2_000).with_max_len(100).for_each(|input: &[u8]| {
            let of_formats = [FORMAT, FORMAT_WITH_REPORT].map(|format| Bytes::from([&[format], input].concat()));
            for bytes in raw_and_mutated(&valid, input).into_iter().chain(of_formats) {
                if let Ok(handshake) = Handshake::decode(&bytes) {
                    assert_eq!(Handshake::decode(&handshake.encode()), Ok(handshake));
                }
            }
        });
    }
}
