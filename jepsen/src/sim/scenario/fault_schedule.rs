//! The fault schedule of a run.
//!
//! A seed first selects a subset of fault kinds, because a run with few kinds reaches states that a run with all of
//! them hides. Faults may overlap, begin together, or stay to the end.
//!
//! **Invariant.** The schedule is a pure function of the seed and is printed before the run. It ends by healing every
//! fault, so the cluster must recover.

use super::{
    Scenario,
    faults::{CutId, Fault, Links, around, between, healing, outbound},
    features::Feature,
};
use crate::sim::env::{
    disk::{DiskOp, Store},
    holds::{Direction, Traffic},
    network::LinkFaults,
    rng::SimRng,
};
use kvorum_api::NodeId;
use kvorum_consensus::Lane;
use std::{fmt, time::Duration};

/// When each fault is injected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultSchedule {
    /// The fault kinds that this run uses.
    kinds: Vec<Kind>,
    /// Maximum time between two faults.
    interval_ms_max: u64,
    /// Sorted by time.
    pub steps: Vec<(Duration, Fault)>,
}

impl fmt::Display for FaultSchedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kinds: Vec<String> = self.kinds.iter().map(|kind| format!("{kind:?}")).collect();
        write!(f, "a fault every {} ms at most: {}", self.interval_ms_max, kinds.join(" "))
    }
}

/// The fault kinds that a seed chooses from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    CrashOne,
    CrashAll,
    Isolate,
    IsolateLeader,
    OneWay,
    Pair,
    Ring,
    Weather,
    Clock,
    ClockDrift,
    SlowDisk,
    FailingPower,
    FailingDisk,
    FullDisk,
    Rot,
    Pause,
    Move,
    CrashMetadataLeader,
    HoldLane,
    LateReplies,
    SlowLink,
    LowDisk,
}

const KINDS: [Kind; 22] = [
    Kind::CrashOne,
    Kind::CrashAll,
    Kind::Isolate,
    Kind::IsolateLeader,
    Kind::OneWay,
    Kind::Pair,
    Kind::Ring,
    Kind::Weather,
    Kind::Clock,
    Kind::ClockDrift,
    Kind::SlowDisk,
    Kind::FailingPower,
    Kind::FailingDisk,
    Kind::FullDisk,
    Kind::Rot,
    Kind::Pause,
    Kind::Move,
    Kind::CrashMetadataLeader,
    Kind::HoldLane,
    Kind::LateReplies,
    Kind::SlowLink,
    Kind::LowDisk,
];

/// Share of faults that last for several election timeouts.
const LONG_PER_MILLE: u32 = 300;

/// Share of faults that begin together with a second one.
const PAIRED_PER_MILLE: u32 = 150;

/// Share of faults in the second half of a run that stay until progress has been checked.
const LASTING_PER_MILLE: u32 = 150;

/// Share of runs with power failures during snapshot installs.
const FAILING_INSTALLATIONS_PER_MILLE: u32 = 300;

/// First cut id of faults aimed at membership changes. Other cuts count from 1.
const FIRST_TARGETED_CUT: CutId = 1_000_000;

/// The cut that makes a leader transfer fail.
const TRANSFER_CUT: CutId = 3_000_000;

/// Generates the schedule of `seed` for a run of `length`.
#[must_use]
pub fn schedule_faults(seed: u64, scenario: &Scenario, nodes: &[NodeId], length: Duration) -> FaultSchedule {
    let mut rng = SimRng::new(seed, "faults");
    let share = *rng.pick(&[150, 300, 500]);
    let mut kinds: Vec<Kind> = KINDS.into_iter().filter(|_| rng.hits(share)).collect();
    if scenario.wrong_clock.is_some() {
        kinds.retain(|kind| !matches!(kind, Kind::Clock | Kind::ClockDrift));
    }
    if scenario.has(Feature::LargeValues) {
        kinds.extend([Kind::LateReplies, Kind::SlowLink]);
    }
    if kinds.is_empty() {
        kinds.push(Kind::CrashOne);
    }
    let mut interval_ms_max = *rng.pick(&[1_500, 3_000, 3_000, 8_000]);
    if scenario.has(Feature::ConversionsOnly) {
        // A conversion pauses only while every node is up, and then meets faults of its own.
        interval_ms_max *= 8;
    }
    let mut builder = ScheduleBuilder { steps: Vec::new(), nodes, rng, cuts: 0 };
    let mut at = builder.rng.millis(1_000..3_000);
    while at < length {
        let is_long = builder.rng.hits(LONG_PER_MILLE);
        let lasts = builder.rng.millis(if is_long { 3_000..10_000 } else { 200..5_000 });
        let is_lasting = at > length / 2 && builder.rng.hits(LASTING_PER_MILLE);
        let end = if is_lasting { length } else { (at + lasts).min(length) };
        let kind = *builder.rng.pick(&kinds);
        builder.add(kind, at, end);
        if builder.rng.hits(PAIRED_PER_MILLE) {
            let second = *builder.rng.pick(&kinds);
            builder.add(second, at, end);
        }
        // The next fault may begin before this one ends.
        at += builder.rng.millis(200..interval_ms_max);
    }
    builder.steps.extend(failing_installations(seed, nodes, length));
    builder.steps.extend(failing_transfers(seed, nodes, length));
    builder
        .steps
        .extend(scenario.membership.iter().flat_map(|membership| membership.steps(seed, length, FIRST_TARGETED_CUT)));
    if let Some(wrong_clock) = scenario.wrong_clock {
        builder.steps.extend(wrong_clock.steps(seed, nodes, length));
    }
    if let Some(splits) = scenario.splits {
        builder.steps.extend(splits.steps(seed, nodes, length));
    }
    if let Some(consumers) = scenario.consumers {
        builder.steps.extend(consumers.steps(seed, nodes, length));
    }
    if scenario.has(Feature::Damage) {
        builder.steps.extend(super::damage::steps(seed, nodes, length));
    }
    FaultSchedule { kinds, interval_ms_max, steps: builder.finish(length) }
}

/// In some runs, fails the power during each node's next snapshot install, which other power failures would hit only by
/// luck. Uses its own random stream, so other runs are unaffected.
fn failing_installations(seed: u64, nodes: &[NodeId], length: Duration) -> Vec<(Duration, Fault)> {
    let mut rng = SimRng::new(seed, "installations");
    let mut steps = Vec::new();
    if !rng.hits(FAILING_INSTALLATIONS_PER_MILLE) {
        return steps;
    }
    for node in nodes {
        let mut at = rng.millis(500..3_000);
        while at < length {
            steps.push((at, Fault::FailPowerAfter(*node, Store::Installation, rng.within(1..4))));
            at += rng.millis(3_000..8_000);
            // Restart the node in case its power failed.
            steps.push((at, Fault::Restart(*node)));
        }
    }
    steps
}

/// In seeds that end in 7, a leader with a stalled disk is cut off as it hands over, while it still waits to apply
/// what the followers have committed.
fn failing_transfers(seed: u64, nodes: &[NodeId], length: Duration) -> Vec<(Duration, Fault)> {
    let mut rng = SimRng::new(seed, "transfers");
    let mut steps = Vec::new();
    let mut at = rng.millis(1_000..4_000);
    while seed % 10 == 7 && at < length {
        let node = *rng.pick(nodes);
        let cut_at = at + rng.millis(200..500);
        steps.push((at, Fault::SlowDisk(node, rng.within(2_500..3_500))));
        steps.push((cut_at, Fault::Cut(TRANSFER_CUT, around(node, nodes))));
        steps.push((cut_at, Fault::Resign(node)));
        steps.push((cut_at, Fault::SlowDisk(node, 1)));
        steps.push((cut_at + rng.millis(2_000..3_000), Fault::Heal(TRANSFER_CUT)));
        at += rng.millis(6_000..9_000);
    }
    steps
}

/// Draws one direction of one lane.
pub(in crate::sim) fn one_lane(rng: &mut SimRng) -> Traffic {
    Traffic {
        lane: Some(*rng.pick(&[Lane::Control, Lane::Control, Lane::Data, Lane::Data, Lane::Bulk])),
        direction: Some(*rng.pick(&[Direction::Requests, Direction::Replies])),
    }
}

/// A schedule under construction.
struct ScheduleBuilder<'a> {
    steps: Vec<(Duration, Fault)>,
    nodes: &'a [NodeId],
    rng: SimRng,
    cuts: CutId,
}

impl ScheduleBuilder<'_> {
    fn add(&mut self, kind: Kind, at: Duration, end: Duration) {
        let node = *self.rng.pick(self.nodes);
        let (fault, undo) = match kind {
            Kind::CrashOne => (Fault::Crash(node), Fault::Restart(node)),
            Kind::CrashAll => return self.crash_all(at, end),
            Kind::Isolate | Kind::OneWay | Kind::Pair | Kind::Ring => {
                let links = self.links(kind, node);
                let cut = self.cut();
                (Fault::Cut(cut, links), Fault::Heal(cut))
            }
            Kind::IsolateLeader => {
                let cut = self.cut();
                (Fault::CutLeader(cut, self.rng.any() >> 32), Fault::Heal(cut))
            }
            Kind::HoldLane => {
                let pairs = self.links(Kind::OneWay, node);
                let traffic = one_lane(&mut self.rng);
                return self.hold(pairs, traffic, at, end);
            }
            Kind::LateReplies => {
                // The replies that are under way when a node is cut off reach it later.
                let replies = Traffic { lane: None, direction: Some(Direction::Replies) };
                self.hold(outbound(node, self.nodes), replies, at, end);
                let cut_at = end.min(at + self.rng.millis(0..800));
                let cut = self.cut();
                self.steps.push((cut_at, Fault::Cut(cut, around(node, self.nodes))));
                return self.steps.push((end, Fault::Heal(cut)));
            }
            Kind::SlowLink => {
                let links = self.links(Kind::OneWay, node);
                let cut = self.cut();
                (Fault::Throttle(cut, links, *self.rng.pick(&[32 << 10, 512 << 10, 2 << 20])), Fault::Heal(cut))
            }
            Kind::LowDisk => (Fault::LowDisk(node, true), Fault::LowDisk(node, false)),
            Kind::Move => {
                let transferee = *self.rng.pick(self.nodes);
                (
                    Fault::TransferLeader(self.rng.any() >> 32, node),
                    Fault::TransferLeader(self.rng.any() >> 32, transferee),
                )
            }
            Kind::CrashMetadataLeader => {
                // Crash during a metadata change.
                self.steps.push((at, Fault::ChangeMetadata));
                self.steps.push((at + self.rng.millis(0..30), Fault::CrashMetadataLeader));
                (Fault::ChangeMetadata, Fault::RestartAll)
            }
            Kind::Weather => (Fault::SetLinkFaults(self.link_faults()), Fault::SetLinkFaults(LinkFaults::NONE)),
            Kind::Clock => {
                let far = self.rng.hits(300);
                let ahead_ms = if far { 10_000 } else { self.rng.within(0..200) as i64 };
                let ahead_ms = if self.rng.hits(500) { -ahead_ms } else { ahead_ms };
                (Fault::Clock(node, ahead_ms), Fault::Clock(node, 0))
            }
            Kind::ClockDrift => {
                let drift = self.rng.within(0..200) as i64 - 100;
                (Fault::ClockDrift(node, drift), Fault::Clock(node, 0))
            }
            Kind::FailingPower => return self.fail_power(node, at, end),
            Kind::FailingDisk => {
                let part = *self.rng.pick(&[DiskOp::JournalWrite, DiskOp::JournalSync, DiskOp::EngineFlush]);
                self.steps.push((end, Fault::ReplaceDisk(node)));
                (Fault::FailDisk(node, part), Fault::Restart(node))
            }
            Kind::FullDisk => (Fault::DiskFull(node, true), Fault::DiskFull(node, false)),
            Kind::Rot => (Fault::CorruptJournal(node, self.rng.any() >> 32), Fault::Restart(node)),
            Kind::Pause => (Fault::Pause(node, true), Fault::Pause(node, false)),
            Kind::SlowDisk => {
                if self.rng.hits(400) {
                    // Crash during a slow sync.
                    let lasts = (end - at).as_millis().max(1) as u64;
                    self.steps.push((at + self.rng.millis(0..lasts), Fault::Crash(node)));
                    self.steps.push((end, Fault::Restart(node)));
                }
                (Fault::SlowDisk(node, self.rng.within(5..2_500)), Fault::SlowDisk(node, 1))
            }
        };
        self.steps.push((at, fault));
        self.steps.push((end, undo));
    }

    /// Holds traffic, and from a random moment on releases it piece by piece.
    fn hold(&mut self, pairs: Links, traffic: Traffic, at: Duration, end: Duration) {
        let cut = self.cut();
        self.steps.push((at, Fault::Hold(cut, pairs, traffic)));
        let mut release_at = at + self.rng.millis(100..4_000);
        while release_at < end {
            self.steps.push((release_at, Fault::Release(cut, self.rng.any() >> 32)));
            release_at += self.rng.millis(10..300);
        }
        self.steps.push((end, Fault::Heal(cut)));
    }

    /// Fails the power at a random durable operation, possibly also during the restart.
    fn fail_power(&mut self, node: NodeId, at: Duration, end: Duration) {
        if self.rng.hits(400) {
            // After some downtime the node may install a snapshot; fail the power during that.
            self.steps.push((at, Fault::Crash(node)));
            self.steps.push((end, Fault::FailPowerAfter(node, Store::Engine, self.rng.within(1..10))));
            self.steps.push((end, Fault::Restart(node)));
            return self.steps.push((end + self.rng.millis(500..4_000), Fault::Restart(node)));
        }
        let store = *self.rng.pick(&[Store::Journal, Store::Journal, Store::Engine]);
        let operations = match store {
            Store::Journal => self.rng.within(1..60),
            Store::Engine | Store::Installation => self.rng.within(1..8),
        };
        self.steps.push((at, Fault::FailPowerAfter(node, store, operations)));
        let middle = at + (end - at) / 2;
        if self.rng.hits(300) {
            self.steps.push((middle, Fault::FailPowerAfter(node, Store::Journal, self.rng.within(1..12))));
        }
        self.steps.push((end, Fault::Restart(node)));
    }

    fn crash_all(&mut self, at: Duration, end: Duration) {
        for node in self.nodes {
            self.steps.push((at, Fault::Crash(*node)));
            self.steps.push((end + self.rng.millis(0..500), Fault::Restart(*node)));
        }
    }

    fn cut(&mut self) -> CutId {
        self.cuts += 1;
        self.cuts
    }

    fn links(&mut self, kind: Kind, node: NodeId) -> Links {
        let others: Vec<NodeId> = self.nodes.iter().copied().filter(|other| *other != node).collect();
        let other = *self.rng.pick(&others);
        // Partition shapes that need more than three nodes.
        if self.nodes.len() > 3 && kind != Kind::OneWay && self.rng.hits(500) {
            return self.large_cluster_links(kind, node, &others);
        }
        match kind {
            Kind::Pair => [(node, other), (other, node)].into(),
            // Cut one link, all inbound links, or all outbound links.
            Kind::OneWay => match self.rng.within(0..3) {
                0 => [(node, other)].into(),
                1 => others.iter().map(|other| (*other, node)).collect(),
                _ => others.iter().map(|other| (node, *other)).collect(),
            },
            // Each node reaches only the next one.
            Kind::Ring => {
                let next = |at: usize| self.nodes[(at + 1) % self.nodes.len()];
                let cut_from = |(at, from): (usize, &NodeId)| {
                    let from = *from;
                    let deaf = self.nodes.iter().filter(move |to| **to != from && **to != next(at));
                    deaf.map(move |to| (from, *to)).collect::<Vec<_>>()
                };
                self.nodes.iter().enumerate().flat_map(cut_from).collect()
            }
            _ => around(node, self.nodes),
        }
    }

    /// Two sides joined by a bridge node, a bidirectional ring, or a minority of two.
    fn large_cluster_links(&mut self, kind: Kind, node: NodeId, others: &[NodeId]) -> Links {
        let at = self.rng.within(0..others.len() as u64) as usize;
        let companion = others[at];
        let bridge = others[(at + 1) % others.len()];
        let side = [node, companion];
        match kind {
            Kind::Pair => {
                let is_cut = |(from, to): &(NodeId, NodeId)| *from != bridge && *to != bridge;
                between(&side, self.nodes).into_iter().filter(is_cut).collect()
            }
            Kind::Ring => {
                let count = self.nodes.len();
                let is_far = |left: usize, right: usize| (2..=count - 2).contains(&left.abs_diff(right));
                let far = |left| (0..count).filter(move |right| is_far(left, *right)).map(move |right| (left, right));
                (0..count).flat_map(far).map(|(left, right)| (self.nodes[left], self.nodes[right])).collect()
            }
            _ => between(&side, self.nodes),
        }
    }

    fn link_faults(&mut self) -> LinkFaults {
        LinkFaults {
            lost_per_mille: self.rng.within(0..200) as u32,
            duplicated_per_mille: self.rng.within(0..100) as u32,
            late_per_mille: self.rng.within(0..100) as u32,
            delay_ms_max: self.rng.within(1..60),
        }
    }

    /// Appends the steps that heal all faults, and sorts the schedule.
    fn finish(self, length: Duration) -> Vec<(Duration, Fault)> {
        let ScheduleBuilder { mut steps, nodes, .. } = self;
        // No fault may follow the healing.
        steps.retain(|(at, _)| *at < length);
        steps.extend(healing(nodes).into_iter().map(|fault| (length, fault)));
        steps.sort_by_key(|(at, _)| *at);
        steps
    }
}

#[cfg(test)]
mod tests {
    use super::super::faults::around_leader;
    use super::*;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn plain(seed: u64) -> Scenario {
        Scenario { membership: None, wrong_clock: None, ..Scenario::new(seed) }
    }

    #[test]
    fn schedule_is_repeatable_and_heals_all_faults() {
        for seed in 0..50 {
            let length = Duration::from_secs(20);
            let first = schedule_faults(seed, &plain(seed), &NODES, length);
            assert_eq!(first, schedule_faults(seed, &plain(seed), &NODES, length));
            for node in NODES {
                let newest = first.steps.iter().rev().find_map(|(_, fault)| match fault {
                    Fault::Crash(crashed) if *crashed == node => Some(false),
                    Fault::CrashMetadataLeader => Some(false),
                    Fault::Restart(started) if *started == node => Some(true),
                    _ => None,
                });
                assert_eq!(newest, Some(true), "seed {seed}: node {node} stays down");
            }
            let link = first
                .steps
                .iter()
                .rev()
                .find(|(_, fault)| matches!(fault, Fault::Cut(..) | Fault::CutLeader(..) | Fault::HealAll));
            assert_eq!(link.map(|(_, fault)| fault), Some(&Fault::HealAll), "seed {seed}");
        }
    }

    #[test]
    fn every_partition_shape_is_generated() {
        let schedules: Vec<FaultSchedule> =
            (0..50).map(|seed| schedule_faults(seed, &plain(seed), &NODES, Duration::from_secs(20))).collect();
        let faults = || schedules.iter().flat_map(|schedule| &schedule.steps).map(|(_, fault)| fault);
        let cuts: Vec<&Links> =
            faults().filter_map(|fault| if let Fault::Cut(_, links) = fault { Some(links) } else { None }).collect();
        for (links, what) in [(1, "one link"), (2, "a pair, or one way"), (3, "a ring"), (4, "a node alone")] {
            assert!(cuts.iter().any(|cut| cut.len() == links), "{what}");
        }
        assert!(faults().any(|fault| matches!(fault, Fault::CutLeader(..))));
    }

    /// In the ring of five every node sees a majority, and no two see the same one.
    #[test]
    fn every_five_node_partition_shape_is_generated() {
        let nodes: Vec<NodeId> = (1..=5).map(NodeId).collect();
        let schedules: Vec<FaultSchedule> =
            (0..100).map(|seed| schedule_faults(seed, &plain(seed), &nodes, Duration::from_secs(20))).collect();
        let cuts = schedules.iter().flat_map(|schedule| &schedule.steps).filter_map(|(_, fault)| match fault {
            Fault::Cut(_, links) => Some(links),
            _ => None,
        });
        let cuts: Vec<&Links> = cuts.collect();
        for (links, what) in [(2, "a pair"), (4, "one way"), (8, "a node alone, or two sides and a bridge")] {
            assert!(cuts.iter().any(|cut| cut.len() == links), "{what}");
        }
        assert!(cuts.iter().any(|cut| cut.len() == 12), "a minority of two");
        assert!(cuts.iter().any(|cut| cut.len() == 15), "a ring that hears one other");
        let inbound = |cut: &Links, to: &NodeId| nodes.iter().filter(|from| !cut.contains(&(**from, *to))).count();
        let is_ring = |cut: &&&Links| cut.len() == 10 && nodes.iter().all(|to| inbound(cut, to) == 3);
        assert!(cuts.iter().any(|cut| is_ring(&cut)), "a ring of majorities");
        let bridge = |cut: &&&Links| cut.len() == 8 && nodes.iter().any(|to| inbound(cut, to) == 5);
        assert!(cuts.iter().any(|cut| bridge(&cut)), "two sides and a bridge");
    }

    #[test]
    fn leader_is_isolated_in_a_minority() {
        let nodes: Vec<NodeId> = (1..=5).map(NodeId).collect();
        let sizes: Vec<usize> = (0..8).map(|draw| around_leader(NodeId(2), &nodes, draw).len()).collect();
        assert_eq!(sizes, [8, 12, 8, 12, 8, 12, 8, 12]);
        assert!((0..8).all(|draw| around_leader(NodeId(2), &NODES, draw) == around(NodeId(2), &NODES)));
    }
}
