//! A model of touches and garbage collection: two replicas of one key, a put, and two touches or deletes after it.
//!
//! There is one GC round. A stamp or a time of expiry is therefore either *early*, at or below that round's fence, or
//! not. A touch may have read any entry that was ever written, however long ago.

use super::explorer::{Model, assert_violates, explore};

const NODES: usize = 2;
const WRITES: usize = 3;

/// The rules that can be left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// A touched entry is ordered by the version of its value first.
    TouchKeepsVersion,
    /// An entry for an absent key is ignored if its value is below the watermark, even if its touch is not.
    AbsentKeyTestsValue,
    /// An entry that expires below its coordinator's fence is not touched.
    ExpiredIsNotTouched,
    /// Nor is a value below the fence that the coordinator lacks.
    UnknownIsNotTouched,
    /// A touched entry is collected only after the second pass.
    TouchedWaitsForSecondPass,
    /// The first pass, too, needs every node to have started before the fence.
    FirstPassChecksBoots,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Put,
    Delete,
    Touch,
}

/// A write, which is also the entry that it makes. The put is the first, and a touch has its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Write {
    kind: Kind,
    is_early: bool,
    expires_early: bool,
}

/// The row and the version vector, as a bit for each write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Stored {
    held: Option<usize>,
    covered: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Replica {
    stored: Stored,
    /// What a power cut goes back to. A replica syncs before a repair, and in every step of the GC.
    synced: Stored,
    is_clock_late: bool,
    has_booted_late: bool,
    /// The passes in which it has reported its vector. From the first on it has the fence.
    reports: u8,
    /// The passes whose watermark it has.
    watermarks: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct World {
    writes: [Option<Write>; WRITES],
    replicas: [Replica; NODES],
    /// The passes that have ended.
    passes: u8,
    /// The vectors that were reported in the current pass.
    required: u8,
    has_lost_power: bool,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// A touch has read the entry of the write `read`.
    Coordinate {
        node: usize,
        write: Write,
        read: usize,
    },
    /// A coordinator's message arrives.
    Deliver {
        write: usize,
        to: usize,
    },
    FullRepair {
        to: usize,
    },
    Report(usize),
    EndPass,
    AdoptWatermark(usize),
    Collect(usize),
    PowerCut(usize),
}

struct TouchModel {
    without: Option<Rule>,
    /// A run has either a third write or a power cut, which keeps the search short.
    has_power_cut: bool,
}

impl World {
    fn write(&self, index: usize) -> Write {
        self.writes[index].expect("it was written")
    }

    /// Whether the key is there for good if a replica holds this entry.
    fn lives(&self, held: Option<usize>) -> bool {
        held.map(|held| self.write(held)).is_some_and(|write| write.kind != Kind::Delete && !write.expires_early)
    }
}

impl TouchModel {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// Orders entries. Every delete is newer than the put.
    fn rank(&self, world: &World, index: usize) -> (bool, bool, usize) {
        let write = world.write(index);
        let is_newer_value = write.kind == Kind::Delete && self.has(Rule::TouchKeepsVersion);
        (is_newer_value, !write.is_early, index)
    }

    fn newest(&self, world: &World, held: Option<usize>, other: usize) -> usize {
        held.filter(|held| self.rank(world, *held) > self.rank(world, other)).unwrap_or(other)
    }

    fn merge(&self, world: &mut World, node: usize, index: usize) {
        let replica = world.replicas[node];
        let write = world.write(index);
        let tests_value = write.kind == Kind::Touch && self.has(Rule::AbsentKeyTestsValue);
        let is_early = if tests_value { world.write(0).is_early } else { write.is_early };
        if replica.stored.held.is_some() || replica.watermarks == 0 || !is_early {
            world.replicas[node].stored.held = Some(self.newest(world, replica.stored.held, index));
        }
        world.replicas[node].stored.covered |= 1 << index;
        world.replicas[node].is_clock_late |= !write.is_early;
    }

    fn may_touch(&self, world: &World, replica: &Replica, read: usize) -> bool {
        if world.write(read).kind == Kind::Delete {
            return false;
        }
        let newest = world.write(self.newest(world, replica.stored.held, read));
        let has_expired = newest.expires_early || world.write(read).expires_early;
        let is_unknown = replica.stored.held.is_none() && world.write(0).is_early;
        let is_refused =
            has_expired && self.has(Rule::ExpiredIsNotTouched) || is_unknown && self.has(Rule::UnknownIsNotTouched);
        replica.reports == 0 || !is_refused
    }

    fn coordinate(&self, mut world: World, node: usize, write: Write, read: usize) -> Option<World> {
        let index = world.writes[..WRITES - usize::from(self.has_power_cut)].iter().position(Option::is_none)?;
        let replica = world.replicas[node];
        let follows_late_write = write.kind != Kind::Put && !world.writes[read]?.is_early;
        if (write.kind == Kind::Put) != (index == 0)
            || write.is_early && (replica.is_clock_late || follows_late_write)
            || write.kind == Kind::Touch && !self.may_touch(&world, &replica, read)
        {
            return None;
        }
        world.writes[index] = Some(write);
        self.merge(&mut world, node, index);
        Some(world)
    }

    fn is_collectable(&self, world: &World, replica: &Replica) -> Option<bool> {
        let write = world.write(replica.stored.held?);
        let waits = write.kind == Kind::Touch && self.has(Rule::TouchedWaitsForSecondPass);
        Some(write.is_early && !world.lives(replica.stored.held) && replica.watermarks > u8::from(waits))
    }

    fn try_step(&self, mut world: World, step: Step) -> Option<World> {
        let passes = world.passes;
        let synced_node = match step {
            Step::Coordinate { node, write, read } => return self.coordinate(world, node, write, read),
            Step::Deliver { write, to } => {
                if !world.writes[write]?.is_early || world.replicas[to].reports == 0 {
                    self.merge(&mut world, to, write);
                }
                return Some(world);
            }
            Step::FullRepair { to } => {
                let sent = world.replicas[1 - to].stored;
                if let Some(held) = sent.held {
                    self.merge(&mut world, to, held);
                }
                world.replicas[to].stored.covered |= sent.covered;
                1 - to
            }
            Step::PowerCut(node) if self.has_power_cut && !world.has_lost_power => {
                let replica = &mut world.replicas[node];
                replica.stored = replica.synced;
                replica.has_booted_late = replica.is_clock_late;
                world.has_lost_power = true;
                return Some(world);
            }
            Step::EndPass => {
                let is_ready = |it: &Replica| it.reports > passes && world.required & !it.stored.covered == 0;
                world.replicas.iter().all(is_ready).then_some(())?;
                for replica in &mut world.replicas {
                    replica.synced = replica.stored;
                }
                return Some(World { passes: passes + 1, required: 0, ..world });
            }
            Step::Report(node) if passes < 2 && world.replicas[node].reports == passes => {
                let replica = &mut world.replicas[node];
                if replica.has_booted_late && (passes == 1 || self.has(Rule::FirstPassChecksBoots)) {
                    return None;
                }
                replica.reports += 1;
                replica.is_clock_late = true;
                world.required |= replica.stored.covered;
                node
            }
            Step::AdoptWatermark(node) if world.replicas[node].watermarks < passes => {
                world.replicas[node].watermarks = passes;
                node
            }
            Step::Collect(node) if self.is_collectable(&world, &world.replicas[node])? => {
                world.replicas[node].stored.held = None;
                node
            }
            Step::PowerCut(_) | Step::Report(_) | Step::AdoptWatermark(_) | Step::Collect(_) => return None,
        };
        world.replicas[synced_node].synced = world.replicas[synced_node].stored;
        Some(world)
    }
}

impl Model for TouchModel {
    type World = World;
    type Step = Step;

    fn start(&self) -> World {
        World::default()
    }

    fn steps(&self) -> Vec<Step> {
        let mut steps = vec![Step::EndPass];
        for node in 0..NODES {
            steps.extend([Step::Report(node), Step::AdoptWatermark(node), Step::Collect(node), Step::PowerCut(node)]);
            steps.push(Step::FullRepair { to: node });
            steps.extend((0..WRITES).map(|write| Step::Deliver { write, to: node }));
            for (is_early, expires_early) in [(true, true), (true, false), (false, false)] {
                let write = |kind| Write { kind, is_early, expires_early };
                steps.extend([0, 1].map(|read| Step::Coordinate { node, write: write(Kind::Touch), read }));
                if node == 0 {
                    steps.push(Step::Coordinate { node, write: write(Kind::Put), read: 0 });
                }
                if !expires_early {
                    steps.push(Step::Coordinate { node, write: write(Kind::Delete), read: 0 });
                }
            }
        }
        steps
    }

    fn step(&self, world: World, step: Step) -> World {
        self.try_step(world, step).unwrap_or(world)
    }

    fn is_fault(step: Step) -> bool {
        matches!(step, Step::Coordinate { .. } | Step::Deliver { .. } | Step::PowerCut(_))
    }

    fn violation(&self, world: &World, is_final: bool) -> Option<&'static str> {
        if !is_final {
            return None;
        }
        let [lives, lives_on_other] = world.replicas.map(|replica| world.lives(replica.stored.held));
        let written = || (0..WRITES).filter(|index| world.writes[*index].is_some());
        let is_deleted = written().any(|index| world.write(index).kind == Kind::Delete);
        let last = written().max_by_key(|index| self.rank(world, *index));
        if lives != lives_on_other {
            Some("the replicas differ for good")
        } else if world.has_lost_power {
            None
        } else if lives && is_deleted {
            Some("a deleted key is back")
        } else if !lives && !is_deleted && world.lives(last) {
            Some("a touch is lost")
        } else {
            None
        }
    }
}

#[test]
fn touches_converge_and_undo_no_delete() {
    for has_power_cut in [false, true] {
        let states = explore(&TouchModel { without: None, has_power_cut }).unwrap();
        assert!(states > 10_000, "only {states} states");
    }
}

#[test]
fn every_rule_of_touches_is_necessary() {
    for (rule, has_power_cut, expected) in [
        (Rule::TouchKeepsVersion, false, "a deleted key is back"),
        (Rule::AbsentKeyTestsValue, false, "a deleted key is back"),
        (Rule::ExpiredIsNotTouched, false, "the replicas differ"),
        (Rule::TouchedWaitsForSecondPass, false, "the replicas differ"),
        (Rule::UnknownIsNotTouched, true, "the replicas differ"),
        (Rule::FirstPassChecksBoots, true, "the replicas differ"),
    ] {
        assert_violates(&TouchModel { without: Some(rule), has_power_cut }, rule, expected);
    }
}
