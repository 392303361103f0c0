//! The faults that the simulator can inject.
//!
//! **Invariant.** A fault is a plain value that prints as one line, once in the schedule and once when it is injected.

use super::membership::Loss;
use crate::sim::env::{
    disk::{DiskOp, Store},
    holds::Traffic,
    network::LinkFaults,
};
use kvorum_api::{NodeId, ShardId};
use std::{collections::BTreeSet, fmt};

/// A set of directed links, as (from, to).
pub type Links = BTreeSet<(NodeId, NodeId)>;

/// Identifies one of several simultaneous cuts, holds and bandwidth limits.
pub type CutId = u32;

/// One fault, or the end of one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The machine loses power. Each unsynced sector survives at random.
    Crash(NodeId),
    /// The node restarts from its disk.
    Restart(NodeId),
    /// Cuts these directed links until healed, in addition to other cuts.
    Cut(CutId, Links),
    /// Isolates a shard leader from its peers but not from clients. The number selects the shard.
    CutLeader(CutId, u64),
    /// Holds traffic on the connections of these (caller, callee) pairs until it is released or healed.
    Hold(CutId, Links, Traffic),
    /// Lets some held messages pass. The number selects them.
    Release(CutId, u64),
    /// Limits these directed links to this many bytes per second, until healed.
    Throttle(CutId, Links, u64),
    /// Heals one cut, hold or bandwidth limit.
    Heal(CutId),
    /// Heals all of them.
    HealAll,
    /// Sets message loss, duplication and delay.
    SetLinkFaults(LinkFaults),
    /// Sets the machine's clock offset, in milliseconds.
    Clock(NodeId, i64),
    /// Sets the machine's clock drift, in parts per thousand.
    ClockDrift(NodeId, i64),
    /// The power fails after this many durable operations; during the next start if the machine is down.
    FailPowerAfter(NodeId, Store, u64),
    /// Cancels a scheduled power failure.
    CancelPowerFailure(NodeId),
    /// The next operation of this kind on the machine's disk fails.
    FailDisk(NodeId, DiskOp),
    /// Crashes the machine if a disk failure was injected. The next boot finds a working disk.
    ReplaceDisk(NodeId),
    /// Sets whether the disk is too full for another segment.
    DiskFull(NodeId, bool),
    /// Sets whether free space is below the low-water mark, so that the node is unfit to lead.
    LowDisk(NodeId, bool),
    /// Crashes the machine and flips a bit in its journal. The number seeds the position.
    CorruptJournal(NodeId, u64),
    /// Makes rows of one of the node's replicas unreadable. The number selects them.
    DamageRows(NodeId, u64),
    /// Sets whether the node's requests for the rows of a damaged replica fail.
    FailRebuilds(NodeId, bool),
    /// Pauses or resumes the machine.
    Pause(NodeId, bool),
    /// Sets the disk's sync latency, in milliseconds.
    SlowDisk(NodeId, u64),
    /// Transfers a shard's leadership to this node. The number selects the shard.
    TransferLeader(u64, NodeId),
    /// Transfers this shard's leadership to this node.
    TransferShard(ShardId, NodeId),
    /// The node begins to transfer every leadership that it has.
    Resign(NodeId),
    /// Transfers the leadership of every shard of the consumers' keyspace to this node.
    LeadConsumed(NodeId),
    /// Triggers a metadata change now.
    ChangeMetadata,
    /// The metadata leader loses power.
    CrashMetadataLeader,
    /// Restarts every node that is down.
    RestartAll,
    /// A new machine joins.
    Join,
    /// Takes an image of the machine's disk.
    TakeImage(NodeId),
    /// The machine loses its data.
    LoseData(NodeId, Loss),
    /// Crashes the leader of a shard during a membership change. The number selects the stage.
    CrashLeaderInChange(u64),
    /// Crashes the node of the new replica during a membership change. The number selects the stage.
    CrashNewReplica(u64),
    /// Isolates the leader of a shard during a membership change, alone or with the new replica.
    CutLeaderInChange(CutId, u64),
    /// Requests the split of a shard. The number selects the shard and the key.
    Split(u64),
}

impl Fault {
    /// The node that the fault names, if any.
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
            | Fault::LowDisk(node, _)
            | Fault::CorruptJournal(node, _)
            | Fault::DamageRows(node, _)
            | Fault::FailRebuilds(node, _)
            | Fault::Pause(node, _)
            | Fault::SlowDisk(node, _)
            | Fault::Resign(node)
            | Fault::LeadConsumed(node)
            | Fault::TakeImage(node)
            | Fault::LoseData(node, _) => Some(*node),
            Fault::Cut(..)
            | Fault::CutLeader(..)
            | Fault::Hold(..)
            | Fault::Release(..)
            | Fault::Throttle(..)
            | Fault::Heal(_)
            | Fault::HealAll
            | Fault::SetLinkFaults(_)
            | Fault::TransferLeader(..)
            | Fault::TransferShard(..)
            | Fault::ChangeMetadata
            | Fault::CrashMetadataLeader
            | Fault::RestartAll
            | Fault::Join
            | Fault::CrashLeaderInChange(_)
            | Fault::CrashNewReplica(_)
            | Fault::CutLeaderInChange(..)
            | Fault::Split(_) => None,
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Crash(node) => write!(f, "node {node} loses power"),
            Fault::Restart(node) => write!(f, "node {node} starts again"),
            Fault::Cut(cut, links) => write!(f, "cut {cut}: {}", arrows(links)),
            Fault::Hold(cut, pairs, traffic) => write!(f, "cut {cut} holds {traffic:?} of calls {}", arrows(pairs)),
            Fault::Release(cut, draw) => write!(f, "cut {cut} releases messages {draw}"),
            Fault::Throttle(cut, links, rate) => write!(f, "cut {cut} limits {} to {rate} bytes/s", arrows(links)),
            Fault::LowDisk(node, true) => write!(f, "node {node} is below its low-water mark"),
            Fault::LowDisk(node, false) => write!(f, "node {node} is above its low-water mark"),
            Fault::CutLeader(cut, draw) => write!(f, "cut {cut}: leader {draw} from its peers"),
            Fault::Heal(cut) => write!(f, "cut {cut} is mended"),
            Fault::HealAll => write!(f, "all links are whole"),
            Fault::SetLinkFaults(link_faults) => write!(
                f,
                "link faults: {} ‰ lost, {} ‰ doubled, {} ‰ late, {} ms",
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
            Fault::DamageRows(node, draw) => write!(f, "rows {draw} of node {node} become unreadable"),
            Fault::FailRebuilds(node, true) => write!(f, "the rebuilds of node {node} fail"),
            Fault::FailRebuilds(node, false) => write!(f, "the rebuilds of node {node} work"),
            Fault::Pause(node, true) => write!(f, "node {node} is paused"),
            Fault::Pause(node, false) => write!(f, "node {node} resumes"),
            Fault::SlowDisk(node, sync_ms) => write!(f, "a sync on node {node} takes {sync_ms} ms"),
            Fault::TransferLeader(draw, node) => write!(f, "an operator moves leader {draw} to node {node}"),
            Fault::TransferShard(shard, node) => write!(f, "an operator lets node {node} lead shard {shard}"),
            Fault::Resign(node) => write!(f, "an operator moves all leaders away from node {node}"),
            Fault::LeadConsumed(node) => write!(f, "an operator moves the consumers' leaders to node {node}"),
            Fault::ChangeMetadata => write!(f, "the metadata is changed"),
            Fault::CrashMetadataLeader => write!(f, "who leads the metadata loses power"),
            Fault::RestartAll => write!(f, "every node that is down starts again"),
            Fault::Join => write!(f, "a new machine requests to join"),
            Fault::TakeImage(node) => write!(f, "the disk of node {node} is copied"),
            Fault::LoseData(node, Loss::Wiped) => write!(f, "the directory of node {node} is emptied"),
            Fault::LoseData(node, Loss::Restored) => write!(f, "the copy of node {node}'s disk is put back"),
            Fault::LoseData(node, Loss::Left) => write!(f, "node {node} is gone for good"),
            Fault::CrashLeaderInChange(draw) => write!(f, "who leads changed shard {draw} loses power"),
            Fault::CrashNewReplica(draw) => write!(f, "the newcomer of changed shard {draw} loses power"),
            Fault::CutLeaderInChange(cut, draw) => {
                write!(f, "cut {cut}: who leads changed shard {draw} from its peers")
            }
            Fault::Split(draw) => write!(f, "an operator splits shard {draw}"),
        }
    }
}

fn arrows(links: &Links) -> String {
    links.iter().map(|(from, to)| format!("{from}▶{to}")).collect::<Vec<_>>().join(" ")
}

/// The links from a node to all others.
pub fn outbound(node: NodeId, nodes: &[NodeId]) -> Links {
    around(node, nodes).into_iter().filter(|(from, _)| *from == node).collect()
}

/// The steps that end every fault on these nodes.
pub fn healing(nodes: &[NodeId]) -> Vec<Fault> {
    let mut steps = vec![Fault::HealAll, Fault::SetLinkFaults(LinkFaults::NONE)];
    for node in nodes.iter().copied() {
        steps.extend([Fault::Clock(node, 0), Fault::SlowDisk(node, 1), Fault::DiskFull(node, false)]);
        steps.extend([Fault::LowDisk(node, false), Fault::Pause(node, false), Fault::CancelPowerFailure(node)]);
        steps.extend([Fault::ReplaceDisk(node), Fault::Restart(node)]);
    }
    // Also restarts replacement machines, which may not be in `nodes`.
    steps.push(Fault::RestartAll);
    steps
}

/// The links, in both directions, between a node and all others.
pub fn around(node: NodeId, nodes: &[NodeId]) -> Links {
    between(&[node], nodes)
}

/// The links, in both directions, between `side` and all other nodes.
pub fn between(side: &[NodeId], nodes: &[NodeId]) -> Links {
    let others = || nodes.iter().filter(|other| !side.contains(other));
    side.iter().flat_map(|node| others().flat_map(|other| [(*node, *other), (*other, *node)])).collect()
}

/// Isolates a leader. With more than three nodes, an odd `draw` adds a second node to its side, which is still a
/// minority.
pub fn around_leader(leader: NodeId, nodes: &[NodeId], draw: u64) -> Links {
    let others: Vec<NodeId> = nodes.iter().copied().filter(|other| *other != leader).collect();
    if nodes.len() > 3 && draw % 2 == 1 {
        return between(&[leader, others[(draw / 2) as usize % others.len()]], nodes);
    }
    around(leader, nodes)
}
