//! The state, steps and invariants of one transaction whose client repeats it while a shard splits.
//!
//! Keys 0 to 3 lie in the shards 0, 1, 1 and 2. Shard 1 splits into 3 and 4. The transaction adds one to two keys.
//! Each attempt is routed by the map from before or after the seal, and its commands are applied at any later time.
//! `txn_model` checks the commit protocol itself.

use crate::Model;

const KEYS: usize = 4;
const SHARDS: usize = 5;
const ATTEMPTS: usize = 3;
const PARENT: usize = 1;
const SHARD_BEFORE: [usize; KEYS] = [0, PARENT, PARENT, 2];
const SHARD_AFTER: [usize; KEYS] = [0, 3, 4, 2];

pub const PARENT_IS_PRIMARY: [usize; 2] = [0, 2];
pub const PARENT_IS_PARTICIPANT: [usize; 2] = [1, 3];
pub const ACROSS_CHILDREN: [usize; 2] = [1, 2];

/// The rules of the protocol, each of which can be disabled to show that it is necessary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Both children inherit the outcomes of request ids.
    RequestIdsAreCopied,
    /// The primary is the shard of the last key, not the one with the highest id.
    PrimaryIsLastByRange,
    /// The seal waits until the shard has no locks.
    SealWaitsForLocks,
    /// A sealed shard refuses prepares and commits.
    SealedShardRefusesWrites,
    /// A commit that the sealed parent refused is not sent to a child; a new attempt begins.
    AttemptKeepsItsPrimary,
    /// The parent stays in the map while it has commit records, since a missing primary means an abort.
    ParentOutlivesCommitRecords,
    /// A sealed shard still decides the attempts of which it is the primary.
    SealedShardAnswersAbort,
}

pub struct Setup {
    /// In ascending order.
    pub keys: [usize; 2],
    pub without: Option<Rule>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    #[default]
    Idle,
    Preparing,
    Committing,
    Done,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Attempt {
    phase: Phase,
    is_routed_to_children: bool,
    /// The participant has an intent.
    is_locked: bool,
    /// What the primary that the lock names has recorded.
    has_commit_record: bool,
    has_abort_record: bool,
}

/// A key, and the shard to which an attempt sends it.
#[derive(Clone, Copy)]
struct Part {
    key: usize,
    shard: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct World {
    attempts: [Attempt; ATTEMPTS],
    /// As the shards that serve show them.
    rows: [u8; KEYS],
    /// By shard: whether it has the outcome of the request id.
    outcomes: [bool; SHARDS],
    commits: u8,
    is_sealed: bool,
    is_parent_removed: bool,
}

/// The numbers are attempts.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    Seal,
    RemoveParent,
    BeginWithOldMap(usize),
    BeginWithNewMap(usize),
    Prepare(usize),
    Commit(usize),
    /// The participant asks the primary to abort, and follows its answer.
    Resolve(usize),
    Forget(usize),
}

impl Setup {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// The participant's part and the primary's. They may be in one shard.
    fn parts(&self, attempt: &Attempt) -> [Part; 2] {
        let shards = if attempt.is_routed_to_children { SHARD_AFTER } else { SHARD_BEFORE };
        let mut parts = self.keys.map(|key| Part { key, shard: shards[key] });
        if !self.has(Rule::PrimaryIsLastByRange) {
            parts.sort_by_key(|part| part.shard);
        }
        parts
    }

    fn refuses(&self, world: &World, shard: usize) -> bool {
        shard == PARENT && (world.is_parent_removed || (world.is_sealed && self.has(Rule::SealedShardRefusesWrites)))
    }

    fn is_locked(&self, world: &World, key: usize) -> bool {
        world.attempts.iter().any(|attempt| {
            let [participant, _] = self.parts(attempt);
            attempt.is_locked && participant.key == key && world.serves(participant.shard)
        })
    }

    fn seal(&self, world: &mut World) {
        if self.has(Rule::SealWaitsForLocks) && (self.is_locked(world, 1) || self.is_locked(world, 2)) {
            return;
        }
        world.is_sealed = true;
        for child in [3, 4] {
            world.outcomes[child] = world.outcomes[PARENT] && self.has(Rule::RequestIdsAreCopied);
        }
    }

    fn prepare(&self, world: &mut World, id: usize) {
        let [participant, primary] = self.parts(&world.attempts[id]);
        if participant.shard == primary.shard {
            world.attempts[id].phase = Phase::Committing;
        } else if self.refuses(world, participant.shard) {
            world.attempts[id].phase = Phase::Done;
        } else if !self.is_locked(world, participant.key) {
            world.attempts[id].is_locked = true;
            world.attempts[id].phase = Phase::Committing;
        }
    }

    fn commit(&self, world: &mut World, id: usize) {
        let [participant, mut primary] = self.parts(&world.attempts[id]);
        if self.is_locked(world, primary.key) {
            return;
        }
        world.attempts[id].phase = Phase::Done;
        let is_rerouted = self.refuses(world, primary.shard);
        if is_rerouted {
            if self.has(Rule::AttemptKeepsItsPrimary) {
                return;
            }
            primary.shard = SHARD_AFTER[primary.key];
        } else if world.attempts[id].has_abort_record {
            return;
        }
        if world.outcomes[primary.shard] {
            return;
        }
        world.outcomes[primary.shard] = true;
        world.commits += 1;
        world.write(primary);
        if participant.shard == primary.shard {
            world.write(participant);
        } else {
            world.attempts[id].has_commit_record = !is_rerouted;
        }
    }

    fn resolve(&self, world: &mut World, id: usize) {
        let [participant, primary] = self.parts(&world.attempts[id]);
        let is_missing = primary.shard == PARENT && world.is_parent_removed;
        if !world.serves(primary.shard) && !is_missing && !self.has(Rule::SealedShardAnswersAbort) {
            return;
        }
        world.attempts[id].is_locked = false;
        if world.attempts[id].has_commit_record && !is_missing {
            world.write(participant);
        } else {
            world.attempts[id].has_abort_record = true;
        }
    }
}

impl World {
    fn serves(&self, shard: usize) -> bool {
        shard != PARENT || !self.is_sealed
    }

    /// A write to the sealed parent is in no child's log, and so is lost.
    fn write(&mut self, part: Part) {
        if self.serves(part.shard) {
            self.rows[part.key] += 1;
        }
    }
}

impl Model for Setup {
    type World = World;
    type Step = Step;

    fn start(&self) -> World {
        World::default()
    }

    fn steps(&self) -> Vec<Step> {
        use Step::*;
        let mut steps = vec![Seal, RemoveParent];
        for id in 0..ATTEMPTS {
            steps.extend([BeginWithOldMap(id), BeginWithNewMap(id), Prepare(id), Commit(id), Resolve(id), Forget(id)]);
        }
        steps
    }

    fn step(&self, mut world: World, step: Step) -> World {
        match step {
            Step::Seal if !world.is_sealed => self.seal(&mut world),
            Step::RemoveParent if world.is_sealed => {
                let is_needed = |attempt: &Attempt| attempt.has_commit_record && self.parts(attempt)[1].shard == PARENT;
                if !world.attempts.iter().any(is_needed) || !self.has(Rule::ParentOutlivesCommitRecords) {
                    world.is_parent_removed = true;
                }
            }
            Step::BeginWithOldMap(id) if world.attempts[id].phase == Phase::Idle => {
                world.attempts[id].phase = Phase::Preparing;
            }
            Step::BeginWithNewMap(id) if world.attempts[id].phase == Phase::Idle && world.is_sealed => {
                world.attempts[id].phase = Phase::Preparing;
                world.attempts[id].is_routed_to_children = true;
            }
            Step::Prepare(id) if world.attempts[id].phase == Phase::Preparing => self.prepare(&mut world, id),
            Step::Commit(id) if world.attempts[id].phase == Phase::Committing => self.commit(&mut world, id),
            Step::Resolve(id) if world.attempts[id].is_locked => self.resolve(&mut world, id),
            Step::Forget(id) if !world.attempts[id].is_locked => world.attempts[id].has_commit_record = false,
            _ => {}
        }
        world
    }

    fn is_fault(_: Step) -> bool {
        false
    }

    fn violation(&self, world: &World, is_final: bool) -> Option<&'static str> {
        if world.commits > 1 {
            return Some("committed twice");
        }
        for key in self.keys {
            // A reader waits for an intent, and can read any other key at any time.
            if !self.is_locked(world, key) && world.rows[key] != world.commits {
                return Some("not atomic");
            }
        }
        if is_final && world.attempts.iter().any(|attempt| attempt.is_locked) {
            return Some("a lock is left");
        }
        None
    }
}
