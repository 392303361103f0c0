//! # Faults: what goes wrong in a simulated world
//!
//! **Invariant.** A fault is a value, and says itself in one line: it is printed before it happens, and when it does.
//!
//! **Deliberately absent.** When each happens: that is the `plan`.

use super::{
    disk::{DiskOp, Store},
    moving::Loss,
    network::LinkFaults,
};
use kvorum_api::NodeId;
use std::{collections::BTreeSet, fmt};

/// Links from a node to another one.
pub type Links = BTreeSet<(NodeId, NodeId)>;

/// Which of several cuts that are in force at the same time.
pub type CutId = u32;

/// One change of the world.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The node's machine loses power: what was not synced survives by chance, sector by sector.
    Crash(NodeId),
    /// Power is back: the node starts from what its disk holds.
    Restart(NodeId),
    /// These directed links are cut until they are mended, besides those that others have cut.
    Cut(CutId, Links),
    /// Whoever leads some shard is cut off from its peers, not from clients; the number says which shard.
    CutLeader(CutId, u64),
    /// What was cut under this number is whole again.
    Heal(CutId),
    /// All links are whole.
    HealAll,
    /// How the network treats messages from now on.
    SetLinkFaults(LinkFaults),
    /// The machine's clock is this far ahead of the truth from now on.
    Clock(NodeId, i64),
    /// The machine's clock gains this much in a thousand from now on.
    ClockDrift(NodeId, i64),
    /// The machine's power fails after so many durable operations; if it is down, in the middle of its next start.
    FailPowerAfter(NodeId, Store, u64),
    /// The power of the machine lasts.
    CancelPowerFailure(NodeId),
    /// The next operation of this kind on the machine's disk fails.
    FailDisk(NodeId, DiskOp),
    /// If something of the machine's disk was made to fail, it loses power: the next life finds it sound.
    ReplaceDisk(NodeId),
    /// The machine's disk has no room for another segment, or has room again.
    DiskFull(NodeId, bool),
    /// The machine loses power, and bits of its journal flip; the number says which.
    CorruptJournal(NodeId, u64),
    /// The machine gets no turns, or its turns again.
    Pause(NodeId, bool),
    /// A sync of the machine's disk takes this long from now on, milliseconds.
    SlowDisk(NodeId, u64),
    /// An operator moves the leader of some shard to this node; the number says of which.
    TransferLeader(u64, NodeId),
    /// Somebody asks for a change of the metadata right now.
    ChangeMetadata,
    /// Whoever leads the metadata loses power.
    CrashMetadataLeader,
    /// Power is back wherever it was lost.
    RestartAll,
    /// A new machine asks to be let in.
    Join,
    /// Somebody copies the disk of a machine as it is now.
    TakeImage(NodeId),
    /// A machine loses what it had.
    LoseData(NodeId, Loss),
    /// Whoever leads a shard that is being changed loses power; the number says which shard.
    CrashLeaderInChange(u64),
    /// Whoever is to hold a new replica loses power; the number says of which shard.
    CrashNewReplica(u64),
    /// Whoever leads a shard that is being changed is cut off from its peers, alone or with the newcomer.
    CutLeaderInChange(CutId, u64),
}

impl Fault {
    /// The machine it happens to, if it is one that it names.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        match self {
            Fault::Crash(node)
            | Fault::Restart(node)
            | Fault::Clock(node, _)
            | Fault::ClockDrift(node, _)
            | Fault::FailPowerAfter(node, ..)
            | Fault::CancelPowerFailure(node)
            | Fault::FailDisk(node, _)
            | Fault::ReplaceDisk(node)
            | Fault::DiskFull(node, _)
            | Fault::CorruptJournal(node, _)
            | Fault::Pause(node, _)
            | Fault::SlowDisk(node, _)
            | Fault::TakeImage(node)
            | Fault::LoseData(node, _) => Some(*node),
            Fault::Cut(..)
            | Fault::CutLeader(..)
            | Fault::Heal(_)
            | Fault::HealAll
            | Fault::SetLinkFaults(_)
            | Fault::TransferLeader(..)
            | Fault::ChangeMetadata
            | Fault::CrashMetadataLeader
            | Fault::RestartAll
            | Fault::Join
            | Fault::CrashLeaderInChange(_)
            | Fault::CrashNewReplica(_)
            | Fault::CutLeaderInChange(..) => None,
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Crash(node) => write!(f, "node {node} loses power"),
            Fault::Restart(node) => write!(f, "node {node} starts again"),
            Fault::Cut(cut, links) => {
                let links: Vec<String> = links.iter().map(|(from, to)| format!("{from}▶{to}")).collect();
                write!(f, "cut {cut}: {}", links.join(" "))
            }
            Fault::CutLeader(cut, draw) => write!(f, "cut {cut}: leader {draw} from its peers"),
            Fault::Heal(cut) => write!(f, "cut {cut} is mended"),
            Fault::HealAll => write!(f, "all links are whole"),
            Fault::SetLinkFaults(link_faults) => write!(
                f,
                "weather: {} ‰ lost, {} ‰ doubled, {} ‰ late, {} ms",
                link_faults.lost_per_mille,
                link_faults.duplicated_per_mille,
                link_faults.late_per_mille,
                link_faults.delay_ms_max
            ),
            Fault::Clock(node, ahead_ms) => write!(f, "clock of node {node} is {ahead_ms} ms ahead"),
            Fault::ClockDrift(node, drift) => write!(f, "clock of node {node} gains {drift} ‰"),
            Fault::FailPowerAfter(node, store, operations) => {
                write!(f, "the power of node {node} fails after {operations} operations of its {store:?}")
            }
            Fault::CancelPowerFailure(node) => write!(f, "the power of node {node} lasts"),
            Fault::FailDisk(node, part) => write!(f, "the next {part:?} of node {node} fails"),
            Fault::ReplaceDisk(node) => write!(f, "the disk of node {node} is sound"),
            Fault::DiskFull(node, true) => write!(f, "the disk of node {node} is full"),
            Fault::DiskFull(node, false) => write!(f, "the disk of node {node} has room"),
            Fault::CorruptJournal(node, draw) => write!(f, "node {node} loses power, and its journal rots {draw}"),
            Fault::Pause(node, true) => write!(f, "node {node} is paused"),
            Fault::Pause(node, false) => write!(f, "node {node} goes on"),
            Fault::SlowDisk(node, sync_ms) => write!(f, "a sync on node {node} takes {sync_ms} ms"),
            Fault::TransferLeader(draw, node) => write!(f, "an operator moves leader {draw} to node {node}"),
            Fault::ChangeMetadata => write!(f, "the metadata is changed"),
            Fault::CrashMetadataLeader => write!(f, "who leads the metadata loses power"),
            Fault::RestartAll => write!(f, "every node that is down starts again"),
            Fault::Join => write!(f, "a new machine asks to be let in"),
            Fault::TakeImage(node) => write!(f, "the disk of node {node} is copied"),
            Fault::LoseData(node, Loss::Wiped) => write!(f, "the directory of node {node} is emptied"),
            Fault::LoseData(node, Loss::Restored) => write!(f, "the copy of node {node}'s disk is put back"),
            Fault::LoseData(node, Loss::Left) => write!(f, "node {node} is gone for good"),
            Fault::CrashLeaderInChange(draw) => write!(f, "who leads changed shard {draw} loses power"),
            Fault::CrashNewReplica(draw) => write!(f, "the newcomer of changed shard {draw} loses power"),
            Fault::CutLeaderInChange(cut, draw) => {
                write!(f, "cut {cut}: who leads changed shard {draw} from its peers")
            }
        }
    }
}

/// Both directions between a node and all others.
pub fn around(node: NodeId, nodes: &[NodeId]) -> Links {
    between(&[node], nodes)
}

/// Both directions between one side and all others.
pub fn between(side: &[NodeId], nodes: &[NodeId]) -> Links {
    let others = || nodes.iter().filter(|other| !side.contains(other));
    side.iter().flat_map(|node| others().flat_map(|other| [(*node, *other), (*other, *node)])).collect()
}

/// A leader and, where there are more than three nodes, every other time a companion: still a minority.
pub fn around_leader(leader: NodeId, nodes: &[NodeId], draw: u64) -> Links {
    let others: Vec<NodeId> = nodes.iter().copied().filter(|other| *other != leader).collect();
    if nodes.len() > 3 && draw % 2 == 1 {
        return between(&[leader, others[(draw / 2) as usize % others.len()]], nodes);
    }
    around(leader, nodes)
}
