//! The state, steps and invariants of two-phase commit over three shards with one key each.
//!
//! A shard is one replicated log, so it applies commands one at a time and forgets nothing. A command that was sent may
//! be applied at any later time or never, and all but `Prepare` any number of times. A reply arrives at once or never;
//! a late one would only delay the next command. A command that meets a conflicting lock waits.
//!
//! Strict serializability is checked against `serial`, a store in which each transaction runs alone at the moment when
//! its primary commits it. That moment lies between the client's request and its answer.

use crate::explorer::Model;

const SHARDS: usize = 3;
const ATTEMPTS: usize = 3;

/// The rules of the protocol, each of which can be disabled to show that it is necessary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A participant locks what it reads, not only what it writes.
    ReadsAreLocked,
    /// The primary takes no locks, but waits for those of others.
    PrimaryWaitsForLocks,
    /// A plain read waits for an intent.
    PlainReadsWait,
    /// Abandoned attempts are resolved without their coordinator.
    ResolverRuns,
    /// The resolver follows the primary's commit record, if there is one.
    ResolverAsksPrimary,
    /// An abort leaves a record that refuses a late commit.
    AbortIsRecorded,
    /// That record is dropped only once the horizon refuses the attempt anyway.
    AbortIsKeptUntilHorizon,
    /// A commit record is dropped only once no participant has an intent.
    CommitIsKeptUntilResolved,
    /// A coordinator that has sent the commit command does not abort participants when it times out.
    CoordinatorAbortsOnlyBeforeCommit,
    /// The primary stores the first outcome of a request id.
    RequestsAreDeduplicated,
    /// A participant's failed condition goes to the primary too.
    FailureIsLogged,
    /// A stored outcome commits only the intents of the attempt that produced it.
    RepeatComparesAttempt,
    /// A prepare that may have been applied is not sent again under the same attempt id.
    PrepareIsAppliedOnce,
}

/// What a transaction does to a shard's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    Skip,
    Read,
    /// Reads the key and writes it with its own mark added.
    Add,
    /// Like `Add`, but the transaction fails if the key has a mark.
    Create,
}

impl Op {
    fn writes(self) -> bool {
        matches!(self, Op::Add | Op::Create)
    }
}

pub struct Setup {
    pub programs: [[Op; SHARDS]; 2],
    pub attempts: &'static [usize],
    pub without: Option<Rule>,
}

impl Setup {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn op(&self, attempt: usize, shard: usize) -> Op {
        self.programs[self.attempts[attempt]][shard]
    }

    fn primary(&self, attempt: usize) -> usize {
        (0..SHARDS).rfind(|shard| self.op(attempt, *shard) != Op::Skip).unwrap_or(0)
    }

    /// The value after the attempt's operation. Each transaction counts its marks in four bits.
    fn apply(&self, attempt: usize, shard: usize, value: u8) -> u8 {
        value + (u8::from(self.op(attempt, shard).writes()) << (4 * self.attempts[attempt]))
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Coordinator {
    #[default]
    Idle,
    /// Waits for the reply to the prepare command that was sent last.
    Preparing,
    Committing,
    /// Finished, timed out or crashed.
    Gone,
}

/// One coordinator's attempt at a transaction, with everything that shards store under its id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Attempt {
    coordinator: Coordinator,
    /// The shards to which a prepare command is on its way.
    prepares: [bool; SHARDS],
    /// What the coordinator was told that each participant read.
    reads: [u8; SHARDS],
    /// The commit command, once sent: whether the participants' conditions held.
    commit: Option<bool>,
    /// Whether a command to resolve by abort, and by commit, was sent.
    resolves: [bool; 2],
    /// The participants' locks, each with the value to write.
    locks: [Option<u8>; SHARDS],
    has_commit_record: bool,
    has_abort_record: bool,
    is_past_horizon: bool,
}

/// A step of one attempt; the numbers are shards.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    Begin,
    Prepare(usize),
    Commit,
    ResolveByCommit(usize),
    ResolveByAbort(usize),
    TimeOut,
    Crash,
    /// The resolver asks the primary to abort.
    Abort,
    DropAbortRecord,
    ForgetCommit,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct World {
    attempts: [Attempt; ATTEMPTS],
    rows: [u8; SHARDS],
    /// By transaction: the attempt that the primary finished first, and whether it committed.
    outcomes: [Option<(u8, bool)>; 2],
    /// By transaction: whether its client was told that it failed, and that it committed.
    answers: [[bool; 2]; 2],
    serial: [u8; SHARDS],
    commits: [u8; 2],
    has_stale_commit: bool,
}

impl Model for Setup {
    type World = World;
    /// An attempt and its step.
    type Step = (usize, Step);

    fn start(&self) -> World {
        World::default()
    }

    fn steps(&self) -> Vec<(usize, Step)> {
        use Step::*;
        let by_shard = (0..SHARDS).flat_map(|shard| [Prepare(shard), ResolveByCommit(shard), ResolveByAbort(shard)]);
        let steps = [Begin, Commit, TimeOut, Crash, Abort, DropAbortRecord, ForgetCommit].into_iter().chain(by_shard);
        steps.flat_map(|step| (0..self.attempts.len()).map(move |id| (id, step))).collect()
    }

    fn step(&self, world: World, (id, step): (usize, Step)) -> World {
        world.step(self, id, step)
    }

    fn is_fault(_: (usize, Step)) -> bool {
        false
    }

    fn violation(&self, world: &World, is_final: bool) -> Option<&'static str> {
        world.violation(self, is_final)
    }
}

impl World {
    /// The world after a step; unchanged if the step is not possible.
    fn step(mut self, setup: &Setup, id: usize, step: Step) -> World {
        let attempt = &mut self.attempts[id];
        let is_waiting = matches!(attempt.coordinator, Coordinator::Preparing | Coordinator::Committing);
        match step {
            Step::Begin if attempt.coordinator == Coordinator::Idle => self.send_next(setup, id, 0),
            Step::Prepare(shard) if attempt.prepares[shard] => self.prepare(setup, id, shard),
            Step::Commit => self.commit(setup, id),
            Step::ResolveByCommit(shard) if attempt.resolves[1] => {
                if let Some(value) = attempt.locks[shard].take().filter(|_| setup.op(id, shard).writes()) {
                    self.rows[shard] = value;
                }
            }
            Step::ResolveByAbort(shard) if attempt.resolves[0] => attempt.locks[shard] = None,
            Step::TimeOut if is_waiting => {
                attempt.resolves[0] |= attempt.commit.is_none() || !setup.has(Rule::CoordinatorAbortsOnlyBeforeCommit);
                attempt.coordinator = Coordinator::Gone;
            }
            Step::Crash if is_waiting => attempt.coordinator = Coordinator::Gone,
            Step::Abort if attempt.coordinator != Coordinator::Idle && setup.has(Rule::ResolverRuns) => {
                let is_committed = attempt.has_commit_record && setup.has(Rule::ResolverAsksPrimary);
                attempt.has_abort_record |=
                    !is_committed && !attempt.is_past_horizon && setup.has(Rule::AbortIsRecorded);
                attempt.resolves[usize::from(is_committed)] = true;
            }
            Step::DropAbortRecord if attempt.has_abort_record => {
                attempt.has_abort_record = false;
                attempt.is_past_horizon = setup.has(Rule::AbortIsKeptUntilHorizon);
            }
            Step::ForgetCommit => {
                let has_intent = (0..SHARDS).any(|at| attempt.locks[at].is_some() && setup.op(id, at).writes());
                attempt.has_commit_record &= has_intent && setup.has(Rule::CommitIsKeptUntilResolved);
            }
            _ => {}
        }
        self
    }

    /// Sends a prepare command to the next participant from `shard` on, or else the commit command.
    fn send_next(&mut self, setup: &Setup, id: usize, shard: usize) {
        let attempt = &mut self.attempts[id];
        match (shard..setup.primary(id)).find(|shard| setup.op(id, *shard) != Op::Skip) {
            Some(shard) => (attempt.coordinator, attempt.prepares[shard]) = (Coordinator::Preparing, true),
            None => (attempt.coordinator, attempt.commit) = (Coordinator::Committing, Some(true)),
        }
    }

    fn is_blocked(&self, setup: &Setup, id: usize, shard: usize) -> bool {
        let conflicts = |other: usize| setup.op(id, shard).writes() || setup.op(other, shard).writes();
        (0..ATTEMPTS).any(|other| self.attempts[other].locks[shard].is_some() && conflicts(other))
    }

    fn prepare(&mut self, setup: &Setup, id: usize, shard: usize) {
        if self.is_blocked(setup, id, shard) {
            return;
        }
        let op = setup.op(id, shard);
        let value = self.rows[shard];
        let attempt = &mut self.attempts[id];
        let holds = op != Op::Create || value == 0;
        attempt.prepares[shard] = !setup.has(Rule::PrepareIsAppliedOnce);
        if holds && (op.writes() || setup.has(Rule::ReadsAreLocked)) {
            attempt.locks[shard] = Some(setup.apply(id, shard, value));
        }
        if attempt.coordinator != Coordinator::Preparing || attempt.prepares[shard + 1..].contains(&true) {
            return;
        }
        attempt.reads[shard] = value;
        if holds {
            self.send_next(setup, id, shard + 1);
        } else if setup.has(Rule::FailureIsLogged) {
            attempt.coordinator = Coordinator::Committing;
            attempt.commit = Some(false);
        } else {
            self.finish(setup, id, Some(false), false);
        }
    }

    fn commit(&mut self, setup: &Setup, id: usize) {
        let txn = setup.attempts[id];
        let primary = setup.primary(id);
        let mut attempt = self.attempts[id];
        let Some(others_hold) = attempt.commit else { return };
        if let Some((first, has_committed)) = self.outcomes[txn].filter(|_| setup.has(Rule::RequestsAreDeduplicated)) {
            let is_own = usize::from(first) == id || !setup.has(Rule::RepeatComparesAttempt);
            return self.finish(setup, id, Some(has_committed), has_committed && is_own);
        }
        if attempt.has_abort_record || attempt.is_past_horizon {
            return self.finish(setup, id, None, false);
        }
        if self.is_blocked(setup, id, primary) && setup.has(Rule::PrimaryWaitsForLocks) {
            return;
        }
        let holds = others_hold && (setup.op(id, primary) != Op::Create || self.rows[primary] == 0);
        self.outcomes[txn] = Some((id as u8, holds));
        if holds {
            attempt.reads[primary] = self.rows[primary];
            self.rows[primary] = setup.apply(id, primary, self.rows[primary]);
            self.attempts[id].has_commit_record = true;
            self.commits[txn] += 1;
            for shard in (0..SHARDS).filter(|shard| setup.op(id, *shard) != Op::Skip) {
                self.has_stale_commit |= attempt.reads[shard] != self.serial[shard];
                self.serial[shard] = setup.apply(id, shard, self.serial[shard]);
            }
        }
        self.finish(setup, id, Some(holds), holds);
    }

    /// The coordinator, if it still waits, answers its client and resolves its participants.
    fn finish(&mut self, setup: &Setup, id: usize, answer: Option<bool>, commits: bool) {
        let attempt = &mut self.attempts[id];
        if std::mem::replace(&mut attempt.coordinator, Coordinator::Gone) != Coordinator::Gone {
            attempt.resolves[usize::from(commits)] = true;
            if let Some(has_committed) = answer {
                self.answers[setup.attempts[id]][usize::from(has_committed)] = true;
            }
        }
    }

    /// The first invariant that does not hold. `is_final` says that no step is possible.
    fn violation(&self, setup: &Setup, is_final: bool) -> Option<&'static str> {
        let holders = |shard: usize| (0..ATTEMPTS).filter(move |id| self.attempts[*id].locks[shard].is_some());
        // A plain reader may read any shard in any state, so it needs no steps of its own.
        let is_readable = |at| !(setup.has(Rule::PlainReadsWait) && holders(at).any(|id| setup.op(id, at).writes()));
        let is_wrong = |txn: usize| self.answers[txn][usize::from(self.commits[txn] == 0)];
        let checks = [
            ("committed twice", self.commits.iter().any(|commits| *commits > 1)),
            ("not atomic", (0..SHARDS).any(|shard| is_readable(shard) && self.rows[shard] != self.serial[shard])),
            ("not serializable", self.has_stale_commit),
            ("a client got a wrong outcome", (0..2).any(is_wrong)),
            ("a lock is left", is_final && (0..SHARDS).any(|shard| holders(shard).next().is_some())),
        ];
        checks.into_iter().find(|(_, is_violated)| *is_violated).map(|(name, _)| name)
    }
}
