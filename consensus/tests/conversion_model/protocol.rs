//! The conversion of one key on two source replicas, with two pauses, a driver for each, and one crash.
//!
//! Clients put the key, delete it, and write it again after the swap. A row is the number of its last write, which the
//! target never compares. In CP the put has a request id, and the delete is a transaction that commits elsewhere.
//!
//! A fence is its epoch, and even epochs are closed. A driver goes on after its pause has ended, which stands for a
//! deposed leader and for late calls. A batch may arrive at any time, and again.

use crate::explorer::Model;

const PUT: u8 = 1;
const DELETE: u8 = 2;
const NEW_WRITE: u8 = 3;

/// The fence of each driver's pause.
const PAUSES: [u8; 2] = [2, 4];
/// The replica whose node runs the copier.
const COPIER: usize = 0;
const BATCHES_IN_TRANSIT_MAX: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Cp,
    Ap,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    EveryReplicaCloses,
    CloseIsDurable,
    /// For intents in CP, and for the other replicas' writes in AP.
    DrainWaits,
    BatchesAreOrdered,
    TargetIsSealed,
    SwapIsConditional,
    /// A copier that has drained, or starts on a closed replica, sends nothing under that fence.
    ClosedCopierIsSilent,
    OutcomesAreRecalled,
}

pub struct Setup {
    pub source: Mode,
    pub without: Option<Rule>,
    /// Reports a swap after every kind of trouble as a violation, to show that there is one.
    pub seeks_late_swap: bool,
}

#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// The next write, at this source replica.
    Write(usize),
    Resolve,
    /// The replica applies the log, or gets the other one's row.
    CatchUp(usize),
    /// The replica, or in CP the log, learns the map's next fence.
    FollowMap(usize),
    Crash(usize),
    Send,
    /// The batch at this place in transit arrives, and its reply is lost.
    Arrive(usize),
    /// The newest batch arrives, and the copier gets the reply.
    Acknowledge,
    Pause,
    /// After the last pause, it cancels.
    Resume,
    Cancel,
    Close {
        driver: usize,
        replica: usize,
    },
    Drain(usize),
    Seal(usize),
    Swap(usize),
    WriteTarget,
    /// The put is retried at the target, which asks this replica for its outcome.
    Retry(usize),
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Shard {
    fence: u8,
    row: u8,
    has_intent: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Copier {
    /// The last row that the target acknowledged.
    checkpoint: u8,
    flushed_checkpoint: u8,
    /// Whether it waits for the reply to the newest batch.
    is_waiting: bool,
    /// It sends only under a higher fence.
    silent_through: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Batch {
    epoch: u8,
    row: u8,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    #[default]
    Closing,
    Drained,
    Sealed,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Driver {
    stage: Stage,
    has_closed: [bool; 2],
    /// The newest write that a replica has reported.
    highest: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Done,
    Cancelled,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct World {
    map_fence: u8,
    end: Option<End>,
    /// The result of the whole CP log.
    log: Shard,
    replicas: [Shard; 2],
    disks: [Shard; 2],
    copier: Copier,
    /// By sequence number, newest first.
    batches: [Option<Batch>; BATCHES_IN_TRANSIT_MAX],
    drivers: [Driver; 2],
    target: Shard,
    /// The target's clock is slow, so its versions exceed only this write.
    floor: u8,
    /// The last write that the source acknowledged.
    acknowledged: u8,
    has_new_write: bool,
    has_repeated_put: bool,
    has_crashed: bool,
}

fn is_closed(fence: u8) -> bool {
    PAUSES.contains(&fence)
}

impl Setup {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn write(&self, world: &mut World, replica: usize) {
        let shard = if self.source == Mode::Cp { &mut world.log } else { &mut world.replicas[replica] };
        if is_closed(shard.fence) || world.acknowledged == DELETE {
            return;
        }
        world.acknowledged += 1;
        if self.source == Mode::Cp && world.acknowledged == DELETE {
            shard.has_intent = true;
        } else {
            shard.row = world.acknowledged;
        }
    }

    fn crash(&self, world: &mut World, replica: usize) {
        world.has_crashed = true;
        match self.source {
            Mode::Cp => world.replicas[replica] = world.disks[replica],
            // Its rows are in its log, which it replays before it opens.
            Mode::Ap => world.replicas[replica].fence = world.disks[replica].fence,
        }
        if replica == COPIER {
            let fence = world.replicas[COPIER].fence;
            world.copier.checkpoint = world.copier.flushed_checkpoint;
            world.copier.is_waiting = false;
            world.copier.silent_through = if is_closed(fence) { fence } else { 0 };
        }
        // There is no second crash, so states that differ only on disk are the same.
        world.disks = Default::default();
        world.copier.flushed_checkpoint = 0;
    }

    fn may_send(&self, world: &World) -> bool {
        world.replicas[COPIER].fence > world.copier.silent_through || !self.has(Rule::ClosedCopierIsSilent)
    }

    fn send(&self, world: &mut World) {
        let Shard { fence, row, .. } = world.replicas[COPIER];
        let batch = Some(Batch { epoch: fence, row });
        let is_under_way = world.copier.is_waiting && world.batches[0] == batch;
        if self.may_send(world) && row != world.copier.checkpoint && !is_under_way {
            // The oldest is lost.
            world.batches.rotate_right(1);
            world.batches[0] = batch;
            world.copier.is_waiting = true;
        }
    }

    /// Returns whether the target stored the batch.
    fn load(&self, world: &mut World, place: usize) -> bool {
        let Some(batch) = world.batches[place].filter(|batch| batch.epoch >= world.target.fence) else { return false };
        world.target.row = batch.row;
        if self.has(Rule::BatchesAreOrdered) {
            // These would be refused from now on.
            world.batches[place..].fill(None);
        }
        if place == 0 {
            world.copier.is_waiting = false;
        }
        true
    }

    fn close(&self, world: &mut World, driver: usize, replica: usize) {
        let fence = PAUSES[driver];
        if world.map_fence < fence || world.drivers[driver].has_closed[replica] {
            return;
        }
        if self.source == Mode::Cp {
            world.log.fence = world.log.fence.max(fence);
            world.replicas[replica] = world.log;
        }
        let shard = &mut world.replicas[replica];
        shard.fence = shard.fence.max(fence);
        if self.has(Rule::CloseIsDurable) && !world.has_crashed {
            match self.source {
                Mode::Cp => world.disks[replica] = *shard,
                Mode::Ap => world.disks[replica].fence = shard.fence,
            }
            if replica == COPIER {
                world.copier.flushed_checkpoint = world.copier.checkpoint;
            }
        }
        let state = &mut world.drivers[driver];
        state.has_closed[replica] = true;
        if self.source == Mode::Ap {
            state.highest = state.highest.max(shard.row);
        }
    }

    fn drain(&self, world: &mut World, driver: usize) {
        let state = world.drivers[driver];
        let local = world.replicas[COPIER];
        let are_closed =
            if self.has(Rule::EveryReplicaCloses) { state.has_closed == [true; 2] } else { state.has_closed[COPIER] };
        let is_complete = match self.source {
            Mode::Cp => !local.has_intent,
            Mode::Ap => local.row >= state.highest,
        };
        let has_waited = is_complete || !self.has(Rule::DrainWaits);
        let has_sent = self.may_send(world) && world.copier.checkpoint == local.row;
        if state.stage == Stage::Closing && are_closed && has_waited && has_sent {
            world.drivers[driver] = Driver { stage: Stage::Drained, highest: state.highest.max(local.row), ..state };
            world.copier.silent_through = world.copier.silent_through.max(PAUSES[driver]);
        }
    }
}

impl Model for Setup {
    type World = World;
    type Step = Step;

    fn start(&self) -> World {
        let open = Shard { fence: 1, ..Shard::default() };
        World { map_fence: 1, log: open, replicas: [open; 2], disks: [open; 2], ..World::default() }
    }

    fn steps(&self) -> Vec<Step> {
        let mut steps = vec![Step::Resolve, Step::Send, Step::Acknowledge, Step::Pause, Step::Resume, Step::Cancel];
        steps.extend((0..BATCHES_IN_TRANSIT_MAX).map(Step::Arrive));
        for replica in 0..2 {
            steps.extend([Step::Write, Step::CatchUp, Step::FollowMap, Step::Crash, Step::Retry].map(|it| it(replica)));
        }
        for driver in 0..2 {
            steps.extend([0, 1].map(|replica| Step::Close { driver, replica }));
            steps.extend([Step::Drain(driver), Step::Seal(driver), Step::Swap(driver)]);
        }
        steps.push(Step::WriteTarget);
        steps
    }

    fn step(&self, mut world: World, step: Step) -> World {
        let is_cp = self.source == Mode::Cp;
        let is_running = world.end.is_none();
        let is_done = world.end == Some(End::Done);
        let is_paused = is_closed(world.map_fence);
        match step {
            Step::Write(replica) => self.write(&mut world, replica),
            Step::Resolve if world.log.has_intent => world.log = Shard { row: DELETE, has_intent: false, ..world.log },
            Step::CatchUp(replica) if is_cp => world.replicas[replica] = world.log,
            Step::CatchUp(replica) => world.replicas[replica].row = world.replicas[0].row.max(world.replicas[1].row),
            Step::FollowMap(replica) => {
                let shard = if is_cp { &mut world.log } else { &mut world.replicas[replica] };
                shard.fence = world.map_fence.min(shard.fence + 1);
            }
            Step::Crash(replica) if !world.has_crashed => self.crash(&mut world, replica),
            Step::Send => self.send(&mut world),
            Step::Arrive(place) => {
                self.load(&mut world, place);
            }
            Step::Acknowledge => {
                let is_acknowledged = world.copier.is_waiting && self.load(&mut world, 0);
                if is_acknowledged {
                    world.copier.checkpoint = world.target.row;
                }
            }
            Step::Pause if is_running && !is_paused => world.map_fence += 1,
            Step::Resume if is_running && world.map_fence == PAUSES[0] => {
                world.map_fence += 1;
                if self.has(Rule::SwapIsConditional) {
                    // Merges many states: this driver may now seal at any time, and a late close acts as `FollowMap`.
                    world.drivers[0] = Driver { stage: Stage::Drained, has_closed: [true; 2], highest: 0 };
                }
            }
            Step::Resume | Step::Cancel if is_running && is_paused => {
                world.map_fence += 1;
                world.end = Some(End::Cancelled);
            }
            Step::Close { driver, replica } => self.close(&mut world, driver, replica),
            Step::Drain(driver) => self.drain(&mut world, driver),
            Step::Seal(driver) if world.drivers[driver].stage == Stage::Drained => {
                world.drivers[driver].stage = Stage::Sealed;
                if self.has(Rule::TargetIsSealed) {
                    world.target.fence = world.target.fence.max(PAUSES[driver] + 1);
                    world.floor = world.floor.max(std::mem::take(&mut world.drivers[driver].highest));
                }
            }
            Step::Swap(driver) if is_running && world.drivers[driver].stage == Stage::Sealed => {
                let is_current = world.map_fence == PAUSES[driver];
                if is_current || !self.has(Rule::SwapIsConditional) {
                    world.end = Some(End::Done);
                }
            }
            Step::WriteTarget if is_done && !world.has_new_write => {
                world.target.row = NEW_WRITE;
                world.has_new_write = true;
            }
            Step::Retry(replica)
                if is_done && world.log.row >= PUT && world.replicas[replica].fence == world.map_fence =>
            {
                world.has_repeated_put = world.replicas[replica].row < PUT || !self.has(Rule::OutcomesAreRecalled);
            }
            _ => {}
        }
        if world.end == Some(End::Cancelled) {
            // The target is purged. Calls to close may still arrive.
            let World { map_fence, end, log, replicas, disks, acknowledged, has_crashed, .. } = world;
            return World { map_fence, end, log, replicas, disks, acknowledged, has_crashed, ..World::default() };
        }
        world
    }

    /// Without these steps the states form no cycle, so every run reaches a final state.
    fn is_fault(step: Step) -> bool {
        matches!(step, Step::Crash(_) | Step::Arrive(_) | Step::Cancel)
    }

    fn violation(&self, world: &World, is_final: bool) -> Option<&'static str> {
        let is_done = world.end == Some(End::Done);
        let newest = if world.has_new_write { NEW_WRITE } else { world.acknowledged };
        let is_source_back = world.replicas.iter().all(|shard| !is_closed(shard.fence) && shard.row == newest);
        let had_trouble = world.has_crashed && world.map_fence == PAUSES[1] && world.acknowledged == DELETE;
        if is_done && world.target.row != newest {
            Some("a write is lost")
        } else if world.has_repeated_put {
            Some("a write is applied twice")
        } else if world.has_new_write && world.replicas.iter().any(|shard| !is_closed(shard.fence)) {
            Some("an old shard serves reads after a new write")
        } else if world.has_new_write && world.floor < world.acknowledged {
            Some("a version goes back")
        } else if is_final && !is_done && (world.end.is_none() || !is_source_back) {
            Some("the conversion does not end")
        } else if self.seeks_late_swap && is_done && had_trouble {
            Some("swapped")
        } else {
            None
        }
    }
}
