//! The state transitions of the model.

use super::{
    rules::{Limits, Rules},
    state::{Message, Mode, NODES, Replica, Set, World, Write, has},
};

/// The node that leaves in a move, and the one that joins.
const LEAVING: usize = 0;
const JOINING: usize = 3;

/// One step, as a trace shows it.
#[derive(Clone, Copy, Debug)]
#[expect(dead_code, reason = "the fields are only printed in traces")]
pub enum Step {
    Coordinate {
        node: usize,
        is_tombstone: bool,
    },
    /// The response may be lost.
    Deliver {
        message: Message,
        is_answered: bool,
    },
    Replay {
        from: usize,
        to: usize,
    },
    HandOver {
        from: usize,
        to: usize,
    },
    FullRepair {
        from: usize,
        to: usize,
    },
    Crash {
        node: usize,
    },
    /// A crash before the newest write was synced, although it may have been sent.
    PowerCut {
        node: usize,
    },
    Wipe {
        node: usize,
    },
    StartGcRound,
    SetGcFence {
        node: usize,
    },
    Confirm {
        node: usize,
    },
    AdoptWatermark {
        node: usize,
    },
    Collect {
        node: usize,
    },
    ChangeReplicas,
    EnterEpoch {
        node: usize,
    },
}

impl World {
    /// Whether a write is newer than another one.
    pub fn is_newer(&self, one: usize, other: usize, rules: &Rules) -> bool {
        let version = |write: usize| {
            let write = self.writes[write];
            let actor = if rules.ties_are_broken { (write.node, write.start) } else { (0, 0) };
            (write.stamp, actor)
        };
        version(one) > version(other)
    }

    /// Every possible step and its resulting state.
    pub fn next(&self, rules: &Rules, limits: &Limits) -> Vec<(Step, World)> {
        let mut next = Vec::new();
        for node in 0..NODES {
            self.steps_of(node, rules, limits, &mut next);
        }
        for message in &self.messages {
            for is_answered in [false, true] {
                let is_lost = !is_answered && matches!(message, Message::Replicate { .. } | Message::Replay { .. });
                if is_lost && self.losses == limits.losses {
                    continue;
                }
                if let Some(mut world) = self.deliver(*message, is_answered, rules) {
                    world.losses += u8::from(is_lost);
                    next.push((Step::Deliver { message: *message, is_answered }, world));
                }
            }
        }
        if limits.has_gc && self.watermark_target == 0 {
            let newest = self.writes.iter().map(|write| write.stamp).max();
            next.extend(newest.map(|stamp| (Step::StartGcRound, World { watermark_target: stamp, ..self.clone() })));
        }
        if limits.has_move && self.may_change() {
            let mut world = World { epoch: self.epoch + 1, ..self.clone() };
            if world.epoch == 1 {
                world.replicas[JOINING].mode = Mode::Rebuilding(0);
                world.replicas[JOINING].epoch = 1;
            }
            next.push((Step::ChangeReplicas, world));
        }
        next
    }

    fn steps_of(&self, node: usize, rules: &Rules, limits: &Limits, next: &mut Vec<(Step, World)>) {
        let replica = &self.replicas[node];
        if replica.mode == Mode::Absent {
            return;
        }
        if replica.epoch < self.epoch {
            next.push((Step::EnterEpoch { node }, self.enter_epoch(node)));
        }
        if replica.mode != Mode::Eligible {
            return;
        }
        if self.writes.len() < limits.writes && !(node == LEAVING && replica.epoch > 0) {
            let write = self.writes.len();
            let is_wanted = |kind: &bool| limits.script.is_none_or(|script| script[write] == (node, *kind));
            for is_tombstone in [false, true].into_iter().filter(is_wanted) {
                next.push((Step::Coordinate { node, is_tombstone }, self.coordinate(node, is_tombstone, limits)));
            }
        }
        if self.crashes < limits.crashes {
            next.push((Step::Crash { node }, self.crash(node, rules)));
        }
        if self.power_cuts < limits.power_cuts {
            next.extend(self.power_cut(node, rules).map(|world| (Step::PowerCut { node }, world)));
        }
        if self.wipes < limits.wipes && has(limits.wipeable, node) {
            next.push((Step::Wipe { node }, self.wipe(node)));
        }
        let is_other = |to: &usize| *to != node && self.replicas[*to].mode != Mode::Absent;
        for to in World::members(replica.epoch).filter(is_other) {
            self.sends(node, to, rules, limits, next);
        }
        let known_epoch = if rules.repair_waits_for_epoch { replica.epoch } else { self.epoch };
        for to in World::members(known_epoch).filter(is_other).filter(|_| self.full_repairs < limits.full_repairs) {
            next.push((Step::FullRepair { from: node, to }, self.full_repair(node, to)));
        }
        self.gc_steps(node, rules, next);
    }

    fn sends(&self, from: usize, to: usize, rules: &Rules, limits: &Limits, next: &mut Vec<(Step, World)>) {
        let sender = &self.replicas[from];
        let hint = sender.hints[to];
        if let (Some(held), 1.., true) = (sender.held, hint, self.replays < limits.replays) {
            let mut world = World { replays: self.replays + 1, ..self.clone() };
            let from_start = sender.start;
            let to_start = self.replicas[to].start;
            world.send(Message::Replay { from, from_start, to, to_start, held, hints: hint });
            next.push((Step::Replay { from, to }, world));
        }
        if (hint == 0 || sender.held.is_none()) && self.hand_overs < limits.hand_overs {
            let own = self.writes.iter().enumerate().filter(|(_, write)| write.node == from);
            let own = own.fold(0, |dots, (dot, _)| dots | 1 << dot);
            let own = if rules.hands_over_logged { own & sender.logged } else { own };
            let dots = if rules.hands_over_own { sender.covered & own } else { sender.covered };
            let mut world = World { hand_overs: self.hand_overs + 1, ..self.clone() };
            world.send(Message::HandOver { to, to_start: self.replicas[to].start, dots });
            next.push((Step::HandOver { from, to }, world));
        }
    }

    fn full_repair(&self, from: usize, to: usize) -> World {
        let mut world = World { full_repairs: self.full_repairs + 1, ..self.clone() };
        let sender = &self.replicas[from];
        let to_start = self.replicas[to].start;
        let held = sender.held;
        let dots = sender.covered;
        let watermark = sender.watermark;
        let gc_fence = sender.gc_fence;
        world.send(Message::FullRepair { from, to, to_start, held, dots, watermark, gc_fence });
        world
    }

    fn send(&mut self, message: Message) {
        if let Err(index) = self.messages.binary_search(&message) {
            self.messages.insert(index, message);
        }
    }

    fn coordinate(&self, node: usize, is_tombstone: bool, limits: &Limits) -> World {
        let mut world = self.clone();
        let dot = world.writes.len();
        // Recorded only if a power cut may restore it, because it would distinguish otherwise equal states.
        let hint = if limits.power_cuts > 0 { self.replicas[node].hints } else { [0; NODES] };
        let before = (self.replicas[node].held, self.replicas[node].covered, hint);
        let held_stamp = before.0.map_or(0, |held| self.writes[held].stamp);
        let replica = &mut world.replicas[node];
        let stamp = replica.clock.max(replica.gc_fence).max(replica.watermark).max(held_stamp) + 1;
        replica.clock = stamp;
        replica.held = Some(dot);
        replica.covered |= 1 << dot;
        replica.logged |= 1 << dot;
        replica.own_writes += 1;
        let start = replica.start;
        let epoch = replica.epoch;
        let own_writes = replica.own_writes;
        let others: Vec<usize> = World::members(epoch).filter(|to| *to != node).collect();
        for to in &others {
            replica.hints[*to] = own_writes;
        }
        let stored_by = 1 << node;
        let is_acknowledged = false;
        let write = Write { stamp, node, start, is_tombstone, before, epoch, stored_by, is_acknowledged };
        world.writes.push(write);
        for to in others {
            world.send(Message::Replicate { write: dot, to, to_start: self.replicas[to].start });
        }
        world
    }

    fn crash(&self, node: usize, rules: &Rules) -> World {
        let mut world = World { crashes: self.crashes + 1, ..self.clone() };
        world.replicas[node].start += 1;
        if !rules.hints_survive_crashes {
            world.replicas[node].hints = [0; NODES];
        }
        world
    }

    /// Loses the node's newest write if it was not acknowledged as durable. Its dot is not reused, because the next
    /// boot is a new actor.
    fn power_cut(&self, node: usize, rules: &Rules) -> Option<World> {
        let held = self.replicas[node].held?;
        let write = self.writes[held];
        let is_newest = (write.node, write.start) == (node, self.replicas[node].start);
        // The journal loses only its tail, so this must be the last record.
        let is_last = self.replicas[node].covered == write.before.1 | 1 << held;
        if !is_newest || !is_last || write.stored_by != 1 << node {
            return None;
        }
        let mut world = World { power_cuts: self.power_cuts + 1, ..self.crash(node, rules) };
        world.crashes = self.crashes;
        let replica = &mut world.replicas[node];
        (replica.held, replica.covered, replica.hints) = write.before;
        replica.logged &= !(1 << held);
        world.writes[held].stored_by = 0;
        Some(world)
    }

    /// The node loses everything but its identity. An unfinished GC round must be confirmed again.
    fn wipe(&self, node: usize) -> World {
        let mut world = World { wipes: self.wipes + 1, ..self.clone() };
        let replica = &mut world.replicas[node];
        let start = replica.start + 1;
        let epoch = replica.epoch;
        *replica = Replica { start, epoch, mode: Mode::Rebuilding(0), ..World::new().replicas[0] };
        if !world.is_round_over {
            world.replicas.iter_mut().for_each(|replica| replica.has_confirmed = false);
        }
        world
    }

    fn gc_steps(&self, node: usize, rules: &Rules, next: &mut Vec<(Step, World)>) {
        let replica = &self.replicas[node];
        let wanted = self.watermark_target;
        let members = || World::members(self.epoch);
        if wanted > 0 && !replica.has_reported && !self.is_round_over {
            let mut world = self.clone();
            let reported = self.writes.iter().enumerate().filter(|(dot, write)| {
                let is_own = write.node == node && write.start == replica.start;
                let has_ended = write.start != self.replicas[write.node].start;
                let is_reported = is_own || (rules.reports_old_boots && has_ended);
                has(replica.covered, *dot) && write.stamp <= wanted && is_reported
            });
            world.replicas[node].reported = reported.fold(0, |dots, (dot, _)| dots | 1 << dot);
            world.replicas[node].gc_fence = wanted;
            world.replicas[node].has_reported = true;
            next.push((Step::SetGcFence { node }, world));
        }
        let have_reported = members().all(|member| self.replicas[member].has_reported);
        let reported: Set = members().fold(0, |reported, member| reported | self.replicas[member].reported);
        if wanted > 0 && have_reported && !replica.has_confirmed && reported & !replica.covered == 0 {
            let mut world = self.clone();
            world.replicas[node].has_confirmed = true;
            let confirmed = members().filter(|member| world.replicas[*member].has_confirmed).count();
            world.is_round_over |= confirmed == if rules.all_confirm { members().count() } else { 2 };
            next.push((Step::Confirm { node }, world));
        }
        let may_adopt = replica.has_confirmed || !rules.all_confirm;
        if self.is_round_over && may_adopt && replica.watermark < wanted {
            let mut world = self.clone();
            world.replicas[node].watermark = wanted;
            next.push((Step::AdoptWatermark { node }, world));
        }
        let is_collectable =
            |held: usize| self.writes[held].is_tombstone && self.writes[held].stamp <= replica.watermark;
        if let Some(held) = replica.held.filter(|held| is_collectable(*held)) {
            let mut world = self.clone();
            world.replicas[node].held = None;
            let is_first = self.collected.is_none_or(|former| self.is_newer(held, former, &Rules::ALL));
            world.collected = if is_first { Some(held) } else { self.collected };
            next.push((Step::Collect { node }, world));
        }
    }

    /// Merges an entry into a replica, if it is newer.
    pub fn merge(&mut self, node: usize, entry: usize, rules: &Rules) {
        let replica = self.replicas[node];
        let is_taken = match replica.held {
            Some(held) => self.is_newer(entry, held, rules),
            None if replica.mode == Mode::Eligible && rules.absent_is_older => {
                self.writes[entry].stamp > replica.watermark
            }
            None => true,
        };
        let replica = &mut self.replicas[node];
        replica.covered |= 1 << entry;
        if is_taken {
            replica.held = Some(entry);
        }
    }

    fn deliver(&self, message: Message, is_answered: bool, rules: &Rules) -> Option<World> {
        let mut world = self.clone();
        match message {
            Message::Replicate { write, to, to_start } => {
                if self.replicas[to].start != to_start && rules.writes_check_boot {
                    return None;
                }
                self.store(write, to, is_answered, rules, &mut world)?;
            }
            Message::Replay { from, from_start, to, to_start, held, hints: hint } => {
                let is_for_this_boot = self.replicas[to].start == to_start || !rules.writes_check_boot;
                if self.replicas[to].mode == Mode::Absent || !is_for_this_boot {
                    return None;
                }
                world.merge(to, held, rules);
                if !rules.replay_merges {
                    world.replicas[to].held = Some(held);
                }
                let is_response_accepted = world.replicas[from].start == from_start || !rules.responses_check_boot;
                let pending_hint = &mut world.replicas[from].hints[to];
                if is_answered && is_response_accepted && (*pending_hint == hint || !rules.hint_version_is_checked) {
                    *pending_hint = 0;
                }
            }
            Message::HandOver { to, to_start, dots } => {
                let replica = &mut world.replicas[to];
                let is_for_this_boot = replica.start == to_start || !rules.repair_checks_boot;
                if is_answered || replica.mode != Mode::Eligible || !is_for_this_boot {
                    return None;
                }
                replica.covered |= dots;
            }
            Message::FullRepair { from, to, to_start, held, dots, watermark, gc_fence } => {
                let replica = self.replicas[to];
                let is_for_this_boot = replica.start == to_start || !rules.repair_checks_boot;
                if is_answered || !is_for_this_boot || replica.mode == Mode::Absent {
                    return None;
                }
                if let Some(held) = held {
                    world.merge(to, held, rules);
                }
                world.replicas[to].covered |= dots;
                if let Mode::Rebuilding(exchanged) = replica.mode {
                    world.rebuild(to, exchanged | 1 << from, (watermark, gc_fence), rules);
                }
            }
        }
        (world != *self).then_some(world)
    }

    fn store(&self, write: usize, to: usize, is_answered: bool, rules: &Rules, world: &mut World) -> Option<()> {
        let stored = self.writes[write];
        let receiver = self.replicas[to];
        let bar = if rules.fence_rejects_remote_writes { receiver.gc_fence } else { 0 };
        let is_late = receiver.mode == Mode::Eligible && stored.stamp <= bar.max(receiver.watermark);
        if receiver.mode == Mode::Absent || is_late {
            return None;
        }
        world.merge(to, write, rules);
        let coordinator = &mut world.replicas[stored.node];
        if !is_answered || coordinator.start != stored.start {
            return Some(());
        }
        let is_last = |former: &Write| former.node == stored.node;
        let nth = self.writes[..=write].iter().filter(|former| is_last(former)).count() as u8;
        if coordinator.hints[to] == nth || !rules.hint_version_is_checked {
            coordinator.hints[to] = 0;
        }
        // A joining replica counts for the new set even before it has caught up.
        let is_new = to == JOINING && stored.epoch == 1;
        let counts = receiver.mode == Mode::Eligible || is_new || !rules.rebuilding_is_excluded;
        if counts && (receiver.epoch == stored.epoch || !rules.epochs_are_compared) {
            let written = &mut world.writes[write];
            written.stored_by |= 1 << to;
            written.is_acknowledged |= World::is_quorum(written.stored_by, written.epoch);
        }
        Some(())
    }

    /// Records a full repair of a rebuilding replica, which counts again once all peers have done one.
    fn rebuild(&mut self, node: usize, exchanged: Set, (watermark, gc_fence): (u8, u8), rules: &Rules) {
        let is_left_out = |other: usize| other == LEAVING && node == JOINING && !rules.joining_covers_leaving;
        let epoch = self.replicas[node].epoch;
        let mut others = World::members(epoch)
            .filter(|other| *other != node && self.replicas[*other].mode != Mode::Absent && !is_left_out(*other));
        let is_eligible = match rules.rebuilt_from_all {
            true => others.all(|other| has(exchanged, other)),
            false => true,
        };
        let replica = &mut self.replicas[node];
        replica.watermark = replica.watermark.max(watermark);
        replica.gc_fence = replica.gc_fence.max(gc_fence);
        replica.has_reported |= gc_fence > 0 && !rules.rebuilt_reports_again;
        replica.mode = if is_eligible { Mode::Eligible } else { Mode::Rebuilding(exchanged) };
    }

    fn may_change(&self) -> bool {
        match self.epoch {
            0 => true,
            1 => self.replicas[JOINING].mode == Mode::Eligible,
            _ => false,
        }
    }

    fn enter_epoch(&self, node: usize) -> World {
        let mut world = self.clone();
        let replica = &mut world.replicas[node];
        replica.epoch += 1;
        if node == LEAVING && replica.epoch == 2 {
            replica.mode = Mode::Absent;
        }
        world
    }
}
