//! Waiting for transaction locks on a shard's leader, oldest request first.
//!
//! A request waits for the conflicting locks, and behind every older waiter whose locks would conflict with it. So a
//! request for many keys is not overtaken for ever by requests for few. A transaction keeps its age from shard to shard
//! and from attempt to attempt, so that it does not queue anew while it holds locks.
//!
//! A waiter that one lock has held up for long lets others pass until that lock is gone. Otherwise a transaction in
//! doubt would block every key that its waiters name.
//!
//! **Invariant.** The queue affects liveness only: `apply` checks the locks again.

use super::{
    group::Group,
    reservations::Reservations,
    split::refuse_write,
    state::GroupState,
    write::queue::{AppliedCommand, ProposalResult},
};
use crate::{
    replicator::{RequestContext, scan::to_read_error},
    shared::span,
};
use bytes::Bytes;
use kvorum_api::{Effect, ReadError, ReadLevel, Refused, Stamp, WriteError};
use kvorum_storage::{
    Command, CpShard, Outcome, StorageError, WriteCommand,
    txn::{Footprint, Hold, Key, Release, TxnCommand, TxnId, TxnOutcome},
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Semaphore, watch},
    time::{Instant, timeout_at},
};

/// How often a waiter checks that this replica still leads, and how long one lock may hold up those behind it.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The most commands with key ranges that a shard has in flight. Each is small in the log, but may read many rows on
/// every replica.
const RANGE_COMMANDS_MAX: usize = 4;

/// The most keys by which a waiter is indexed. A waiter with more keys is checked against every request instead.
const INDEXED_KEYS_MAX: u32 = 64;

/// The requests that wait for locks or are taking them.
pub(crate) struct LockQueue {
    waiters: Mutex<Waiters>,
    range_permits: Semaphore,
    pub(crate) reservations: Reservations,
    /// Batches of plain writes that are proposed and not applied yet.
    writes_in_flight: AtomicUsize,
}

impl Default for LockQueue {
    fn default() -> Self {
        LockQueue {
            waiters: Mutex::default(),
            range_permits: Semaphore::new(RANGE_COMMANDS_MAX),
            reservations: Reservations::default(),
            writes_in_flight: AtomicUsize::new(0),
        }
    }
}

/// When the request began, and a number that separates requests of the same age.
type Ticket = (Stamp, u64);

struct Waiter {
    footprint: Footprint,
    signal: watch::Sender<()>,
    /// The lock that this waiter has waited for in vain. Younger requests may pass the waiter until that lock is
    /// released.
    stalled_on: Option<Release>,
    /// Whether the waiter's command has been proposed to the log.
    is_proposed: bool,
}

impl Waiter {
    fn mark_proposed(&mut self) {
        self.is_proposed = true;
        if self.footprint.hold == Hold::Nothing {
            self.signal.send_replace(());
        }
    }

    /// Whether a younger request waits behind this one.
    fn holds_up(&self, younger: &Footprint) -> bool {
        let is_stalled = self.stalled_on.as_ref().is_some_and(|lock| !lock.has_fired());
        // A command that takes no locks is ordered by the log. It holds up only requests that take locks, and only
        // until it is proposed.
        let needs_no_turn = self.footprint.hold == Hold::Nothing && (self.is_proposed || younger.hold == Hold::Nothing);
        !is_stalled && !needs_no_turn && self.footprint.conflicts_with(younger)
    }
}

/// The waiters, indexed by key, so that a request of a few keys looks only at those that it may conflict with.
#[derive(Default)]
struct Waiters {
    all: BTreeMap<Ticket, Waiter>,
    by_key: BTreeSet<(Key, Ticket)>,
    /// The waiters with ranges or too many keys, which `by_key` does not list.
    unindexed: BTreeSet<Ticket>,
}

fn is_indexed(footprint: &Footprint) -> bool {
    !footprint.has_spans() && footprint.lock_count() <= INDEXED_KEYS_MAX
}

impl Waiters {
    fn insert(&mut self, footprint: Footprint, began: Stamp) -> Ticket {
        let same_age = self.all.range((began, 0)..=(began, u64::MAX)).next_back();
        let ticket = (began, same_age.map_or(0, |((_, last), _)| last + 1));
        if is_indexed(&footprint) {
            self.by_key.extend(footprint.keys().map(|key| (key.clone(), ticket)));
        } else {
            self.unindexed.insert(ticket);
        }
        let signal = watch::Sender::new(());
        self.all.insert(ticket, Waiter { footprint, signal, stalled_on: None, is_proposed: false });
        ticket
    }

    fn remove(&mut self, ticket: Ticket) {
        if let Some(waiter) = self.all.remove(&ticket)
            && !self.unindexed.remove(&ticket)
        {
            for key in waiter.footprint.keys() {
                self.by_key.remove(&(key.clone(), ticket));
            }
        }
    }

    /// The youngest waiter before `end` for which `blocks` is true. `blocks` must imply a conflict with `own`, because
    /// the index skips waiters that share no key with `own`.
    fn youngest(&self, own: &Footprint, end: Ticket, blocks: impl Fn(&Waiter) -> bool) -> Option<&Waiter> {
        if !is_indexed(own) {
            return self.all.range(..end).rev().map(|(_, waiter)| waiter).find(|waiter| blocks(waiter));
        }
        let is_blocker = |ticket: &Ticket| blocks(&self.all[ticket]);
        let mut youngest = self.unindexed.range(..end).rev().copied().find(is_blocker);
        for key in own.keys() {
            let same_key = self.by_key.range((key.clone(), Ticket::default())..(key.clone(), end));
            youngest = youngest.max(same_key.rev().map(|(_, ticket)| *ticket).find(is_blocker));
        }
        youngest.map(|ticket| &self.all[&ticket])
    }
}

/// What a request takes when its turn comes.
#[derive(Clone, Copy)]
enum Claim {
    Nothing,
    Proposal,
    Reservation(TxnId),
}

/// Counts a batch of plain writes as in flight until it is dropped.
struct InFlight<'a>(&'a AtomicUsize);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// A place in the queue, given up on drop.
struct Place<'a> {
    queue: &'a LockQueue,
    ticket: Ticket,
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.queue.waiters.lock().remove(self.ticket);
    }
}

impl LockQueue {
    fn join(&self, footprint: Footprint, began: Stamp) -> Place<'_> {
        Place { queue: self, ticket: self.waiters.lock().insert(footprint, began) }
    }

    fn count_in_flight(&self) -> InFlight<'_> {
        self.writes_in_flight.fetch_add(1, Ordering::SeqCst);
        InFlight(&self.writes_in_flight)
    }
}

impl Place<'_> {
    /// Takes `claim`, or returns the next thing to wait for. Both happen under one lock: otherwise a reservation
    /// and a proposal could pass at once, and then wait for each other in the next shard.
    fn try_claim(&self, shard: &CpShard, reservation: Option<TxnId>, claim: Claim) -> Option<Release> {
        let mut waiters = self.queue.waiters.lock();
        if let Some(blocker) = self.blocker(&waiters, shard, reservation) {
            if let Some(own) = reservation {
                self.queue.reservations.yield_to_older(own, &waiters.all[&self.ticket].footprint);
            }
            return Some(blocker);
        }
        let waiter = waiters.all.get_mut(&self.ticket).expect("a place is in the queue until it is dropped");
        match claim {
            Claim::Nothing => {}
            Claim::Proposal => waiter.mark_proposed(),
            Claim::Reservation(id) => self.queue.reservations.insert(id, waiter.footprint.clone()),
        }
        None
    }

    /// The next thing that this request must wait for, if any. The holder of a reservation skips the queue, because the
    /// waiters ahead may be waiting for that reservation, which would be a deadlock.
    fn blocker(&self, waiters: &Waiters, shard: &CpShard, reservation: Option<TxnId>) -> Option<Release> {
        let own = &waiters.all[&self.ticket].footprint;
        if reservation.is_none()
            && let Some(ahead) = waiters.youngest(own, self.ticket, |other| other.holds_up(own))
        {
            return Some(Release::of(&ahead.signal));
        }
        // A reservation waits for every conflicting command that is already proposed, even a younger one. The log does
        // not order reservations, so that command would change the keys after the holder has read them.
        if own.hold == Hold::Reservation
            && let Some(proposed) = waiters
                .youngest(own, (Stamp(u64::MAX), u64::MAX), |it| it.is_proposed && it.footprint.conflicts_with(own))
        {
            return Some(Release::of(&proposed.signal));
        }
        self.queue.reservations.blocker(own, reservation).or_else(|| shard.blockers(own, reservation).pop())
    }

    /// Waits until it is this request's turn and takes `claim`, or until this replica no longer leads. Returns false if
    /// `until` passes first.
    async fn wait(&self, core: &GroupState, reservation: Option<TxnId>, claim: Claim, until: Instant) -> bool {
        while let Some(blocker) = self.try_claim(&core.store.shard, reservation, claim)
            && core.is_leading()
        {
            let now = Instant::now();
            if now >= until {
                return false;
            }
            // The lock is looked up even if the request waits behind another waiter. All waiters for one lock then
            // stall at the same time, and not one interval after another.
            let lock = self.lock_ahead(&core.store.shard, reservation);
            if timeout_at(until.min(now + LEADER_CHECK_INTERVAL), blocker.wait()).await.is_err()
                && let Some(lock) = lock.filter(|lock| !lock.has_fired())
            {
                self.stall(lock);
            }
        }
        true
    }

    /// The oldest lock that conflicts with this request, or else a conflicting reservation.
    fn lock_ahead(&self, shard: &CpShard, reservation: Option<TxnId>) -> Option<Release> {
        let waiters = self.queue.waiters.lock();
        let own = &waiters.all[&self.ticket].footprint;
        let lock = shard.blockers(own, reservation).into_iter().next();
        lock.or_else(|| self.queue.reservations.blocker(own, reservation))
    }

    fn mark_proposed(&self) {
        if let Some(waiter) = self.queue.waiters.lock().all.get_mut(&self.ticket) {
            waiter.mark_proposed();
        }
    }

    fn stall(&self, lock: Release) {
        if let Some(waiter) = self.queue.waiters.lock().all.get_mut(&self.ticket) {
            waiter.stalled_on = Some(lock);
            waiter.signal.send_replace(());
        }
    }
}

/// A request's time limit, and when it began to run. An error names the limit, not what was left of it.
#[derive(Clone, Copy)]
pub(crate) struct TimeLimit {
    started: Instant,
    limit: Duration,
}

impl TimeLimit {
    pub(crate) fn starting_now(limit: Duration) -> Self {
        TimeLimit { started: Instant::now(), limit }
    }

    pub(crate) fn deadline(self) -> Instant {
        self.started + self.limit
    }
}

fn left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

/// Proposes a transaction command once its keys are free. The outcome is `Locked` if they are not by `wait_until`.
pub(crate) async fn propose_txn(
    group: &Group,
    command: Arc<TxnCommand>,
    began: Stamp,
    wait_until: Instant,
    deadline: Instant,
) -> Result<AppliedCommand, WriteError> {
    let reservation = command.part().and_then(|part| part.reservation);
    loop {
        let mut held_place = None;
        let mut permit = None;
        if let Some(footprint) = command.footprint() {
            let has_spans = footprint.has_spans();
            let place = group.lock_queue.join(footprint, began);
            if !place.wait(&group.core, reservation, Claim::Proposal, wait_until).await {
                return Ok(unlogged(group, TxnOutcome::Locked));
            }
            if has_spans {
                permit = timeout_at(deadline, group.lock_queue.range_permits.acquire()).await.ok();
                if permit.is_none() {
                    return Err(
                        Refused::Overloaded { limit: "range_commands_max", max: RANGE_COMMANDS_MAX as u64 }.into()
                    );
                }
            }
            // The place is kept until the command is applied. Its locks are not in the lock table before that, so only
            // the place holds conflicting requests back.
            held_place = Some(place);
        }
        let applied = group.writes.propose(Command::Txn(command.clone()), left(deadline), span::current()).await?;
        drop((held_place, permit));
        let is_locked = matches!(&applied.outcome, Outcome::Txn(outcome) if **outcome == TxnOutcome::Locked);
        if !is_locked || Instant::now() >= wait_until {
            return Ok(applied);
        }
    }
}

/// Runs `work` while no transaction holds a lock and no request is given one. `None` if locks remain at `wait_until`.
/// A reservation that outlasts the wait is overruled, since it promises nothing.
pub(super) async fn with_whole_shard<T>(
    group: &Group,
    wait_until: Instant,
    work: impl Future<Output = T>,
) -> Option<T> {
    let place = group.lock_queue.join(Footprint::whole_shard(), group.core.context.hlc.now());
    if !place.wait(&group.core, None, Claim::Proposal, wait_until).await && group.shard().has_locks() {
        return None;
    }
    place.mark_proposed();
    Some(work.await)
}

/// An outcome that the leader gives without a log entry.
fn unlogged(group: &Group, outcome: TxnOutcome) -> AppliedCommand {
    AppliedCommand { outcome: outcome.into(), position: group.core.applied() }
}

/// Reserves keys once they are free. The outcome is `Locked` if they are not by `wait_until`.
pub(crate) async fn reserve(
    group: &Group,
    id: TxnId,
    footprint: &Footprint,
    began: Stamp,
    wait_until: Instant,
    deadline: Instant,
) -> Result<AppliedCommand, WriteError> {
    let queue = &group.lock_queue;
    let place = queue.join(footprint.clone(), began);
    if !place.wait(&group.core, None, Claim::Reservation(id), wait_until).await {
        return Ok(unlogged(group, TxnOutcome::Locked));
    }
    if !group.core.is_leading() {
        queue.reservations.release(id);
        return Err(WriteError::NotLeader { shard: group.core.shard_id(), leader: None });
    }
    if let Some(sealed) = group.shard().sealed() {
        queue.reservations.release(id);
        return Err(refuse_write(group.core.shard_id(), &sealed));
    }
    if group.shard().fence().is_closed() {
        queue.reservations.release(id);
        return Err(WriteError::Paused { shard: group.core.shard_id() });
    }
    drop(place);
    // Plain writes in flight may still change the reserved keys, and their keys are not tracked. So the reservation
    // waits until a no-op command has followed them through the log. Otherwise a steady writer could change a key after
    // every read of the holder.
    if queue.writes_in_flight.load(Ordering::SeqCst) > 0 {
        let nothing = Command::from(TxnCommand::Forget { ids: Vec::new() });
        if let Err(error) = group.writes.propose(nothing, left(deadline), span::current()).await {
            queue.reservations.release(id);
            return Err(error);
        }
    }
    Ok(unlogged(group, TxnOutcome::Done))
}

/// Proposes plain writes. One that meets a reservation is not proposed, and has the outcome `Locked`.
pub(super) async fn propose_writes(
    group: &Group,
    writes: Vec<WriteCommand>,
    time_limit: Duration,
    trace: &Bytes,
) -> Vec<ProposalResult> {
    let queue = &group.lock_queue;
    let _in_flight = queue.count_in_flight();
    if !queue.reservations.may_have_any() {
        return group.writes.propose_many(writes.into_iter().map(Command::Write).collect(), time_limit, trace).await;
    }
    let mut free = Vec::new();
    let mut held_back = Vec::new();
    for (at, write) in writes.into_iter().enumerate() {
        match queue.reservations.blocker(&Footprint::of_write(&write), None) {
            Some(_) => held_back.push((at, write)),
            None => free.push(Command::Write(write)),
        }
    }
    let mut results = Vec::new();
    if !free.is_empty() {
        results = group.writes.propose_many(free, time_limit, trace).await;
    }
    for (at, write) in held_back {
        let outcome = Outcome::Locked(Box::new(write));
        results.insert(at, Ok(AppliedCommand { outcome, position: group.core.applied() }));
    }
    results
}

/// Proposes a write again that was refused as `Locked`. Waits for its keys before each try, until a try meets no lock
/// or the time limit passes.
pub(super) async fn propose_unlocked(
    group: &Group,
    mut write: WriteCommand,
    time: TimeLimit,
) -> Result<AppliedCommand, WriteError> {
    let deadline = time.deadline();
    let began = group.core.context.hlc.now();
    // A reservation holds a write back before deduplication sees it. The retry of a write that was already applied must
    // not wait for the reservation, so it is proposed at once and gets its stored outcome.
    if let Some(request) = write.request
        && group.lock_queue.reservations.may_have_any()
    {
        let store = group.shard().clone();
        if let Ok(true) = group.core.context.env.blocking.run(move || store.has_outcome(&request)).await {
            match group.writes.propose(Command::Write(write), left(deadline), span::current()).await? {
                AppliedCommand { outcome: Outcome::Locked(again), .. } => write = *again,
                applied => return Ok(applied),
            }
        }
    }
    loop {
        let place = group.lock_queue.join(Footprint::of_write(&write), began);
        if !place.wait(&group.core, None, Claim::Proposal, deadline).await || left(deadline).is_zero() {
            let shard = group.core.shard_id();
            return Err(WriteError::DeadlineExceeded { shard, deadline: time.limit, effect: Effect::None });
        }
        match group.writes.propose(Command::Write(write), left(deadline), span::current()).await? {
            AppliedCommand { outcome: Outcome::Locked(again), .. } => write = *again,
            applied => return Ok(applied),
        }
    }
}

/// A linearizable read of several rows at a moment when none has an intent; `read` returns `None` if one has. Unlike
/// a read of one row, it cannot pass a newer intent: it might then show a write that followed that transaction.
/// `first_expiry` gives the earliest time at which a row of the result may expire.
pub(crate) async fn read_unlocked<T: Send + 'static>(
    group: &Group,
    footprint: Footprint,
    reservation: Option<TxnId>,
    context: &RequestContext,
    read: impl Fn(&CpShard) -> Result<Option<T>, StorageError> + Clone + Send + Sync + 'static,
    first_expiry: impl Fn(&T) -> Option<u64> + Send + Sync,
) -> Result<(T, Option<Duration>), ReadError> {
    let shard = group.core.shard_id();
    let deadline = Instant::now() + context.timeout;
    let read_rows = || async {
        let store = group.shard().clone();
        let read = read.clone();
        group.core.context.env.blocking.run(move || read(&store)).await.map_err(|error| to_read_error(shard, error))
    };
    let look_up = || async {
        let found = read_rows().await?;
        let expires_ms = found.as_ref().and_then(&first_expiry);
        let Some(time_ms) = group.reads.time_to_log(ReadLevel::Linearizable, expires_ms) else { return Ok(found) };
        Box::pin(group.reads.log_time(time_ms, deadline)).await?;
        read_rows().await
    };
    let mut place = None;
    loop {
        let remaining = RequestContext { timeout: left(deadline), ..context.clone() };
        if let (Some(found), staleness) = group.reads.read(ReadLevel::Linearizable, &remaining, look_up).await? {
            return Ok((found, staleness));
        }
        let place = place.get_or_insert_with(|| group.lock_queue.join(footprint.clone(), group.core.context.hlc.now()));
        if !place.wait(&group.core, reservation, Claim::Nothing, deadline).await || left(deadline).is_zero() {
            return Err(ReadError::DeadlineExceeded { shard, deadline: context.timeout });
        }
    }
}

/// Waits for the intents on `footprint` that exist now. This works on any replica. A later intent belongs to a
/// transaction that commits after the read's proof, so the read may be ordered before that transaction.
pub(crate) async fn wait_for_intents(
    core: &GroupState,
    footprint: Footprint,
    time: TimeLimit,
) -> Result<(), ReadError> {
    for blocker in core.store.shard.blockers(&footprint, None) {
        let expired = |_| ReadError::DeadlineExceeded { shard: core.shard_id(), deadline: time.limit };
        timeout_at(time.deadline(), blocker.wait()).await.map_err(expired)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::Version;
    use kvorum_storage::{cp_shard::suite::SPEC, engine::mem::MemEngine};

    fn footprint(hold: Hold) -> Footprint {
        let mut footprint = Footprint::of_get(Bytes::from_static(b"key"));
        footprint.hold = hold;
        footprint
    }

    #[test]
    fn request_looks_only_at_waiters_that_may_conflict() {
        let mut waiters = Waiters::default();
        let same_key = waiters.insert(footprint(Hold::Locks), Stamp(1));
        let whole_shard = waiters.insert(Footprint::whole_shard(), Stamp(2));
        for number in 3..1_000 {
            waiters.insert(Footprint::of_get(number.to_string().into()), Stamp(number));
        }
        let looks = |waiters: &Waiters| {
            let count = std::cell::Cell::new(0);
            waiters.youngest(&footprint(Hold::Locks), (Stamp(1_000), 0), |_| {
                count.set(count.get() + 1);
                false
            });
            count.get()
        };
        assert_eq!(looks(&waiters), 2);
        waiters.remove(same_key);
        waiters.remove(whole_shard);
        assert_eq!(looks(&waiters), 0);
    }

    /// The second request is older, so the order of the queue does not stop it. Only the claim of the first does.
    #[tokio::test(start_paused = true)]
    async fn reservation_and_proposal_never_both_pass() {
        let shard = CpShard::open(MemEngine::fresh(), SPEC).unwrap();
        let id = TxnId(Version::default());
        let claim = |hold| if hold == Hold::Reservation { Claim::Reservation(id) } else { Claim::Proposal };
        for (first, second) in [(Hold::Locks, Hold::Reservation), (Hold::Reservation, Hold::Locks)] {
            let queue = LockQueue::default();
            let younger = queue.join(footprint(first), Stamp(2));
            assert!(younger.try_claim(&shard, None, claim(first)).is_none());
            let older = queue.join(footprint(second), Stamp(1));
            assert!(older.try_claim(&shard, None, claim(second)).is_some());
            drop(younger);
            queue.reservations.release(id);
            assert!(older.try_claim(&shard, None, claim(second)).is_none());
        }
    }
}
