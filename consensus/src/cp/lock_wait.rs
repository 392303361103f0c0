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

use super::{group::Group, state::GroupState, write::queue::AppliedCommand};
use crate::{
    replicator::{RequestContext, scan::to_read_error},
    span,
};
use kvorum_api::{Effect, ReadError, ReadLevel, Refused, Stamp, WriteError};
use kvorum_storage::{
    Command, CpShard, Outcome, StorageError, WriteCommand,
    txn::{Footprint, Hold, Release, TxnCommand, TxnId, TxnOutcome},
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    sync::{Semaphore, watch},
    time::{Instant, timeout_at},
};

/// How often a waiter checks that this replica still leads, and how long one lock may hold up those behind it.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Commands with ranges that a shard has in flight. Each is small in the log, but may read many rows on every replica.
const RANGE_COMMANDS_MAX: usize = 4;

/// The requests that wait for locks or are taking them.
pub(crate) struct LockQueue {
    waiters: Mutex<BTreeMap<Ticket, Waiter>>,
    range_permits: Semaphore,
}

impl Default for LockQueue {
    fn default() -> Self {
        LockQueue { waiters: Mutex::default(), range_permits: Semaphore::new(RANGE_COMMANDS_MAX) }
    }
}

/// When the request began, and a number that separates requests of the same age.
type Ticket = (Stamp, u64);

struct Waiter {
    footprint: Footprint,
    signal: watch::Sender<()>,
    /// The lock that it has waited for in vain.
    stalled_on: Option<Release>,
}

/// A place in the queue, given up on drop.
struct Place<'a> {
    queue: &'a LockQueue,
    ticket: Ticket,
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.queue.waiters.lock().remove(&self.ticket);
    }
}

impl LockQueue {
    fn join(&self, footprint: Footprint, began: Stamp) -> Place<'_> {
        let mut waiters = self.waiters.lock();
        let same_age = waiters.range((began, 0)..=(began, u64::MAX)).next_back();
        let ticket = (began, same_age.map_or(0, |((_, last), _)| last + 1));
        waiters.insert(ticket, Waiter { footprint, signal: watch::Sender::new(()), stalled_on: None });
        Place { queue: self, ticket }
    }
}

impl Place<'_> {
    /// The next thing to wait for. The holder of a reservation skips the queue, which may be waiting for it.
    fn blocker(&self, shard: &CpShard, reservation: Option<TxnId>) -> Option<Release> {
        let waiters = self.queue.waiters.lock();
        let own = &waiters[&self.ticket].footprint;
        let conflicts = |other: &&Waiter| {
            (own.hold, other.footprint.hold) != (Hold::Nothing, Hold::Nothing) && own.conflicts_with(&other.footprint)
        };
        let earlier = waiters.range(..self.ticket).rev().map(|(_, waiter)| waiter);
        let earlier = earlier.filter(|waiter| waiter.stalled_on.as_ref().is_none_or(Release::has_fired));
        let ahead = earlier.take_while(|_| reservation.is_none()).find(conflicts);
        ahead.map(|waiter| Release::of(&waiter.signal)).or_else(|| shard.blockers(own, reservation).pop())
    }

    /// Waits for its turn, or until this replica no longer leads. Returns false at `until`.
    async fn wait(&self, core: &GroupState, reservation: Option<TxnId>, until: Instant) -> bool {
        while let Some(blocker) = self.blocker(&core.store.shard, reservation)
            && core.is_leading()
        {
            let now = Instant::now();
            if now >= until {
                return false;
            }
            // Also while it waits in the queue, so that a line of waiters for one lock stalls at once.
            let lock = self.lock_ahead(&core.store.shard, reservation);
            if timeout_at(until.min(now + LEADER_CHECK_INTERVAL), blocker.wait()).await.is_err()
                && let Some(lock) = lock.filter(|lock| !lock.has_fired())
            {
                self.stall(lock);
            }
        }
        true
    }

    /// The oldest lock in its way.
    fn lock_ahead(&self, shard: &CpShard, reservation: Option<TxnId>) -> Option<Release> {
        shard.blockers(&self.queue.waiters.lock()[&self.ticket].footprint, reservation).into_iter().next()
    }

    fn stall(&self, lock: Release) {
        if let Some(waiter) = self.queue.waiters.lock().get_mut(&self.ticket) {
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

    fn deadline(self) -> Instant {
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
            let takes_locks = footprint.hold != Hold::Nothing;
            let has_spans = footprint.has_spans();
            let place = group.lock_queue.join(footprint, began);
            if !place.wait(&group.core, reservation, wait_until).await {
                let outcome = Outcome::Txn(Box::new(TxnOutcome::Locked));
                return Ok(AppliedCommand { outcome, position: group.core.applied() });
            }
            if has_spans {
                permit = timeout_at(deadline, group.lock_queue.range_permits.acquire()).await.ok();
                if permit.is_none() {
                    return Err(
                        Refused::Overloaded { limit: "range_commands_max", max: RANGE_COMMANDS_MAX as u64 }.into()
                    );
                }
            }
            // Until its locks are in the table, the place stands in for them.
            if takes_locks {
                held_place = Some(place);
            }
        }
        let applied = group.writes.propose(Command::Txn(command.clone()), left(deadline), span::current()).await?;
        drop((held_place, permit));
        let is_locked = matches!(&applied.outcome, Outcome::Txn(outcome) if **outcome == TxnOutcome::Locked);
        if !is_locked || Instant::now() >= wait_until {
            return Ok(applied);
        }
    }
}

/// Proposes a write that met a lock again, until it meets none.
pub(super) async fn propose_unlocked(
    group: &Group,
    mut write: WriteCommand,
    time: TimeLimit,
) -> Result<AppliedCommand, WriteError> {
    let deadline = time.deadline();
    let began = group.core.context.hlc.now();
    loop {
        let place = group.lock_queue.join(Footprint::of_write(&write), began);
        if !place.wait(&group.core, None, deadline).await || left(deadline).is_zero() {
            let shard = group.core.shard_id();
            return Err(WriteError::DeadlineExceeded { shard, deadline: time.limit, effect: Effect::None });
        }
        drop(place);
        match group.writes.propose(Command::Write(write), left(deadline), span::current()).await? {
            AppliedCommand { outcome: Outcome::Locked(again), .. } => write = *again,
            applied => return Ok(applied),
        }
    }
}

/// A linearizable read of several rows at a moment when none has an intent; `read` returns `None` if one has. Unlike
/// a read of one row, it cannot pass a newer intent: it might then show a write that followed that transaction.
pub(crate) async fn read_unlocked<T: Send + 'static>(
    group: &Group,
    footprint: Footprint,
    reservation: Option<TxnId>,
    context: &RequestContext,
    read: impl Fn(&CpShard) -> Result<Option<T>, StorageError> + Clone + Send + Sync + 'static,
) -> Result<(T, Option<Duration>), ReadError> {
    let shard = group.core.shard_id();
    let deadline = Instant::now() + context.timeout;
    let look_up = || async {
        let store = group.shard().clone();
        let read = read.clone();
        group.core.context.env.blocking.run(move || read(&store)).await.map_err(|error| to_read_error(shard, error))
    };
    let mut place = None;
    loop {
        let remaining = RequestContext { timeout: left(deadline), ..context.clone() };
        if let (Some(found), staleness) = group.reads.read(ReadLevel::Linearizable, &remaining, look_up).await? {
            return Ok((found, staleness));
        }
        let place = place.get_or_insert_with(|| group.lock_queue.join(footprint.clone(), group.core.context.hlc.now()));
        if !place.wait(&group.core, reservation, deadline).await || left(deadline).is_zero() {
            return Err(ReadError::DeadlineExceeded { shard, deadline: context.timeout });
        }
    }
}

/// Waits for the intents that exist now, on any replica. A later one belongs to a transaction that commits after the
/// read's proof, so the read may come before it.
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
