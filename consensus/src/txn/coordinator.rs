//! The coordinator: two-phase commit, with one shard, the primary, as the last resource.
//!
//! ```text
//!   prepare the other shards ─▶ commit at the primary ─▶ reply ─▶ resolve the others ─▶ forget the commit record
//!     all at once without waiting; after a conflict one by one, waiting
//! ```
//!
//! Locks are waited for in the order of `parts` only, so transactions cannot deadlock. A reservation's holder may ask
//! for a key out of order; every wait therefore has a limit, which doubles with each attempt.
//!
//! **Invariant.** The coordinator keeps nothing durable. It aborts a participant on its own only if no commit of this
//! attempt can be applied; otherwise it asks the primary.

use super::{
    Reservation, TxnError,
    admission::admit,
    parts::Parts,
    plan::is_converted,
    recall::{Recall, stored_of},
    renewals::{RENEWAL_TIMEOUT, Renewals},
    residency::{PinnedOperations, request_id_of},
    router::{Delivery, Router},
    wire::{Answer, Call, ShardError, Wait},
};
use crate::{net::peers::TRACE, shared::span};
use futures::future::join_all;
use kvorum_admission::{Admission, Priority, Slot};
use kvorum_api::{Effect, KeyspaceId, LogPosition, ShardId, Stamp, Version, limits::TXN_BYTES_MAX};
use kvorum_storage::{
    Condition, Operation, RequestId,
    codec::decode_outcomes,
    command::Previous,
    fence::Fence,
    planted,
    txn::{
        Cause, Commit, Failure, FinalOutcome, Footprint, Hold, Part, Step, StepResult, TxnCommand, TxnId, TxnOutcome,
        Verdict, lease::LeaseId, without_large_values,
    },
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, timeout},
};

/// The first limit of a wait for locks.
const WAIT_MS_MIN: u64 = 1_000;

/// How long a command is retried in the background. After that the resolver takes over.
pub(crate) const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the search for a stored outcome may delay the refusal of a participant that has no room.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause before another attempt, unless the last one only met a lock.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The shards that return rows at once; each may return all that a transaction can read.
pub(crate) const READING_SHARDS_MAX: usize = 8;

/// A final outcome, with the position at which a session must read each shard to see it.
pub(crate) struct Outcome {
    pub(crate) finished: FinalOutcome,
    pub(crate) positions: BTreeMap<ShardId, LogPosition>,
    /// The outcome that a batch had before a split, within one shard. `finished` is then empty.
    pub(crate) stored_batch: Option<kvorum_storage::Outcome>,
}

/// Why the attempts with one plan have no outcome.
pub(super) struct Unfinished {
    /// Its effect does not cover `may_have_committed`.
    pub(super) error: TxnError,
    /// A shard of the plan that was split.
    pub(super) split: Option<ShardId>,
    pub(super) may_have_committed: bool,
}

impl From<TxnError> for Unfinished {
    fn from(error: TxnError) -> Self {
        Unfinished { error, split: None, may_have_committed: false }
    }
}

/// Why an attempt has no final outcome.
enum Interruption {
    Locked(ShardId),
    /// A resolver took it for abandoned.
    Aborted(ShardId),
    /// A drop of its keyspace is under way, and may still be cancelled.
    Frozen(ShardId),
    Shard(ShardId, ShardError),
}

impl Interruption {
    fn of(shard: ShardId, result: Result<Answer, ShardError>) -> Self {
        match result {
            Ok(Answer::Outcome(TxnOutcome::Locked, _)) => Interruption::Locked(shard),
            Ok(Answer::Outcome(TxnOutcome::Frozen, _)) => Interruption::Frozen(shard),
            Ok(_) => Interruption::Aborted(shard),
            Err(error) => Interruption::Shard(shard, error),
        }
    }

    /// The shard that has refused because it was split.
    fn split(&self) -> Option<ShardId> {
        match self {
            Interruption::Shard(shard, ShardError::Split(..)) => Some(*shard),
            _ => None,
        }
    }

    /// Pauses before the next attempt with the same plan, or returns the error if there is none.
    async fn pause(self, deadline: Instant) -> Result<(), TxnError> {
        let is_final = matches!(&self, Interruption::Shard(_, error) if error.is_final());
        if !is_final && Instant::now() + RETRY_PAUSE < deadline {
            if !matches!(self, Interruption::Locked(_)) {
                sleep(RETRY_PAUSE).await;
            }
            return Ok(());
        }
        let why = match self {
            Interruption::Locked(shard) => {
                format!("a key in shard {shard} was locked until the deadline: `kvctl txn list` shows by what")
            }
            Interruption::Aborted(shard) => format!("shard {shard} took the transaction for abandoned"),
            Interruption::Frozen(shard) => {
                format!(
                    "the keyspace of shard {shard} is being dropped: try again if `kvctl keyspace list` still shows it"
                )
            }
            Interruption::Shard(shard, error) => return Err(error.into_txn_error(shard)),
        };
        Err(TxnError::Unavailable { why, effect: Effect::None })
    }
}

/// A committed transaction whose participants must be told.
pub(super) struct CommitDecision {
    pub(super) id: TxnId,
    pub(super) version: Version,
    pub(super) participants: Vec<ShardId>,
    /// The primary, if its commit record is to be dropped once all participants know.
    pub(super) forget_at: Option<ShardId>,
}

/// One attempt at a transaction.
struct Attempt<'a> {
    id: TxnId,
    parts: &'a Parts,
    primary: ShardId,
    /// The shards to prepare, in order.
    participants: &'a [ShardId],
    pinned: &'a PinnedOperations,
    request: Option<RequestId>,
    deadline: Instant,
    /// How long after the deadline it may wait for the outcome of its commit.
    overtime: Option<Duration>,
    wait: Wait,
    /// The shards that may hold its locks.
    locked: Vec<ShardId>,
    positions: BTreeMap<ShardId, LogPosition>,
    /// Whether a commit was sent that may have been applied, or may still be.
    is_in_doubt: bool,
    stored_batch: Option<kvorum_storage::Outcome>,
}

pub(crate) struct Coordinator {
    pub(crate) router: Router,
    pub(super) admission: Arc<Admission>,
    pub(super) renewals: Renewals,
    last_stamp: Mutex<Stamp>,
    /// Request ids for transactions that come without one. Each client id serves one transaction at a time, so that a
    /// slow one never falls below its watermark.
    idle_ids: Mutex<Vec<(u128, u64)>>,
    /// Commit records that are no longer needed, by primary.
    pub(super) forgettable: Mutex<BTreeMap<ShardId, Vec<TxnId>>>,
    /// The ended leases whose keys this node is deleting.
    pub(super) cleanups: Mutex<BTreeSet<(KeyspaceId, LeaseId)>>,
}

impl Coordinator {
    pub(super) fn new(router: Router) -> Self {
        Coordinator {
            router,
            admission: Arc::default(),
            renewals: Renewals::default(),
            last_stamp: Mutex::default(),
            idle_ids: Mutex::default(),
            forgettable: Mutex::default(),
            cleanups: Mutex::default(),
        }
    }

    pub(crate) fn new_id(&self) -> TxnId {
        // The clock repeats a stamp while it waits at its persisted bound.
        let mut last = self.last_stamp.lock();
        *last = self.router.context.hlc.now().max(last.next());
        TxnId(Version { stamp: *last, actor: self.router.context.actor })
    }

    fn first_wait(&self) -> Wait {
        Wait { limit_ms: WAIT_MS_MIN, began: self.router.context.hlc.now() }
    }

    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.router.context.tasks.spawn(TRACE.scope(span::current(), work));
    }

    /// A request id for a transaction that writes and has none.
    pub(super) fn lend_request_id(&self) -> RequestId {
        let fresh = request_id_of(self.new_id());
        let (client, sequence) = self.idle_ids.lock().pop().unwrap_or((fresh.client, 1));
        RequestId { client, sequence, lowest_unanswered: sequence, ..fresh }
    }

    /// Takes back a lent id whose transaction has an outcome.
    pub(super) fn return_request_id(&self, request: RequestId) {
        self.idle_ids.lock().push((request.client, request.sequence + 1));
    }

    /// Runs a transaction to its outcome, as far as one plan can. One that writes needs a request id.
    pub(super) async fn run(
        self: &Arc<Self>,
        parts: Parts,
        request: Option<RequestId>,
        slot: Option<Slot>,
        deadline: Instant,
        overtime: Option<Duration>,
    ) -> Result<Outcome, Unfinished> {
        if parts.len() == 1 {
            return run_in(slot, Box::pin(self.retry(&parts, request, deadline, overtime))).await;
        }
        // A task of its own, so that a caller that goes away leaves no locks behind.
        let (sender, receiver) = oneshot::channel();
        let me = self.clone();
        self.spawn(async move {
            drop(sender.send(run_in(slot, Box::pin(me.retry(&parts, request, deadline, overtime))).await))
        });
        receiver.await.map_err(|_| stopping(Effect::Unknown))?
    }

    async fn retry(
        self: &Arc<Self>,
        parts: &Parts,
        request: Option<RequestId>,
        deadline: Instant,
        overtime: Option<Duration>,
    ) -> Result<Outcome, Unfinished> {
        let (primary, participants) = parts.roles();
        let pinned = if parts.len() > 1 && request.is_some() {
            PinnedOperations::of(&self.router.map(), parts, primary)
        } else {
            PinnedOperations::default()
        };
        let mut wait = self.first_wait();
        let mut may_have_committed = false;
        let mut is_parallel = participants.len() > 1;
        let mut split = None;
        let error = loop {
            let mut attempt = Attempt {
                id: self.new_id(),
                parts,
                primary,
                participants: &participants,
                pinned: &pinned,
                request,
                deadline,
                overtime,
                wait,
                locked: Vec::new(),
                positions: BTreeMap::new(),
                is_in_doubt: false,
                stored_batch: None,
            };
            let interruption = match self.attempt(&mut attempt, is_parallel).await {
                Ok(finished) => {
                    let is_repeat = finished.id != attempt.id;
                    let mut outcome = self.finish(attempt, finished).await?;
                    if is_repeat && parts.len() > 1 {
                        let map = self.router.map();
                        let recall = Recall { coordinator: self, map: &map, deadline };
                        Box::pin(recall.pinned_results(parts, &mut outcome.finished)).await?;
                    }
                    return Ok(outcome);
                }
                Err(interruption) => interruption,
            };
            may_have_committed |= attempt.is_in_doubt && request.is_some();
            self.abandon(attempt);
            let map = self.router.map();
            if let Some(dropped) = parts.shards().into_iter().find(|shard| map.drop_of(*shard).is_some()) {
                let has_successor = is_converted(&map, map.shards[&dropped].keyspace);
                let error = if has_successor { ShardError::Paused } else { ShardError::Dropped };
                break error.into_txn_error(dropped);
            }
            if is_parallel {
                // That attempt waited for no lock. The next one does, shard by shard.
                is_parallel = false;
            } else {
                if matches!(interruption, Interruption::Locked(_)) && parts[&primary].reservation.is_some() {
                    break TxnError::Conflict;
                }
                wait = wait.doubled();
            }
            split = interruption.split();
            if let Err(error) = interruption.pause(deadline).await {
                break error;
            }
        };
        Err(Unfinished { error, split, may_have_committed })
    }

    async fn attempt(&self, attempt: &mut Attempt<'_>, is_parallel: bool) -> Result<FinalOutcome, Interruption> {
        let id = attempt.id;
        let primary = attempt.primary;
        let others = attempt.participants;
        if others.is_empty() {
            return match attempt.request {
                Some(_) => self.commit(attempt, Stamp::default(), Ok(Vec::new())).await,
                None => self.read(attempt).await,
            };
        }
        let work = async {
            let (after, verdict) = match self.prepare(attempt, others, is_parallel).await {
                Err(refusal @ Interruption::Shard(_, ShardError::ReadOnly)) => {
                    let stored = Box::pin(self.stored_outcome(attempt)).await;
                    return stored.map_err(|error| Interruption::Shard(primary, error))?.ok_or(refusal);
                }
                Err(refusal @ Interruption::Shard(_, ShardError::DiskFull(_) | ShardError::BacklogFull)) => {
                    // The primary's disk may be full too. If it does not answer, the refusal names the cause.
                    let time_left = attempt.deadline.saturating_duration_since(Instant::now());
                    let lookup = Box::pin(self.stored_outcome(attempt));
                    return match timeout(LOOKUP_TIMEOUT.min(time_left / 2), lookup).await {
                        Ok(Ok(Some(finished))) => Ok(finished),
                        Ok(Err(error)) => Err(Interruption::Shard(primary, error)),
                        Ok(Ok(None)) | Err(_) => Err(refusal),
                    };
                }
                prepared => prepared?,
            };
            // A repeated request may fail a condition just because it has committed. Only the primary knows.
            if let Err(failure) = &verdict
                && (attempt.request.is_none() || planted!("repeat-skips-primary"))
                && !may_fail_before(&attempt.parts[&primary], failure)
            {
                return Ok(FinalOutcome { id, version: None, repeated: false, verdict });
            }
            self.commit(attempt, after, verdict).await
        };
        self.while_renewing(id, others, work).await
    }

    /// The outcome of an earlier attempt with the same request id. A read-only participant refuses only once that
    /// attempt holds no lock there, so it is decided by now, or cannot commit. After another refusal `None` proves
    /// nothing.
    async fn stored_outcome(&self, attempt: &mut Attempt<'_>) -> Result<Option<FinalOutcome>, ShardError> {
        let Attempt { id, parts, primary, request: Some(request), deadline, .. } = *attempt else { return Ok(None) };
        let recall = Call::Recall(request, Fence::default());
        let finished = match stored_of(self.router.call(primary, &recall, deadline).await.result)? {
            None => return Ok(None),
            Some(kvorum_storage::Outcome::Txn(ref outcome)) if let TxnOutcome::Finished(finished) = &**outcome => {
                finished.clone()
            }
            Some(stored @ kvorum_storage::Outcome::Written { .. }) if parts.is_batch() => {
                attempt.stored_batch = Some(stored);
                FinalOutcome { id, version: None, repeated: true, verdict: Ok(Vec::new()) }
            }
            Some(_) => {
                let why = "its outcome is no longer stored, or it was used for another kind of request";
                return Err(ShardError::RequestIdExpired(why.to_owned()));
            }
        };
        // From here on, an error must not claim that the request had no effect.
        attempt.is_in_doubt = true;
        let barrier = Call::Read(Arc::default());
        if let Answer::Outcome(_, position) = self.router.call(primary, &barrier, deadline).await.result? {
            attempt.positions.insert(primary, position);
        }
        Ok(Some(finished))
    }

    async fn read(&self, attempt: &mut Attempt<'_>) -> Result<FinalOutcome, Interruption> {
        let call = Call::Read(Arc::new(attempt.parts[&attempt.primary].clone()));
        match self.router.call(attempt.primary, &call, attempt.deadline).await.result {
            Ok(Answer::Outcome(TxnOutcome::Prepared { verdict, .. }, position)) => {
                attempt.positions.insert(attempt.primary, position);
                Ok(FinalOutcome { id: attempt.id, version: None, repeated: false, verdict })
            }
            other => Err(Interruption::of(attempt.primary, other)),
        }
    }

    /// Returns the highest prepare stamp and the joint verdict. After a failure it asks only the shards in which an
    /// earlier operation may fail, since the first failure is the one to report.
    async fn prepare(
        &self,
        attempt: &mut Attempt<'_>,
        shards: &[ShardId],
        is_parallel: bool,
    ) -> Result<(Stamp, Verdict), Interruption> {
        let Attempt { id, parts, primary, pinned, deadline, wait, .. } = *attempt;
        let wait = if is_parallel { Wait { limit_ms: 0, ..wait } } else { wait };
        let returns_rows = parts.values().flat_map(|part| &part.steps).any(|(_, step)| step.returns_rows());
        let at_once = if !is_parallel {
            1
        } else if returns_rows {
            READING_SHARDS_MAX
        } else {
            shards.len()
        };
        let mut after = Stamp::default();
        let mut results = Vec::new();
        let mut bytes_read = 0;
        let mut first_failure: Option<Failure> = None;
        let matters = |shard: &ShardId, failure: Option<&Failure>| match failure {
            Some(failure) => may_fail_before(&parts[shard], failure),
            None => true,
        };
        for shards in shards.chunks(at_once) {
            let shards: Vec<ShardId> =
                shards.iter().copied().filter(|it| matters(it, first_failure.as_ref())).collect();
            let prepare = |shard: &ShardId| {
                let command = TxnCommand::Prepare { id, primary, part: pinned.part_to_prepare(&parts[shard], id) };
                self.propose(*shard, command, wait, deadline)
            };
            let deliveries = join_all(shards.iter().map(prepare)).await;
            let mut failures = Vec::from_iter(first_failure.take());
            let mut interruptions = Vec::new();
            for (shard, delivery) in shards.iter().zip(deliveries) {
                match delivery.result {
                    Ok(Answer::Outcome(TxnOutcome::Prepared { stamp, verdict }, position)) => {
                        after = after.max(stamp);
                        attempt.positions.insert(*shard, position);
                        match verdict {
                            Ok(passed) => {
                                attempt.locked.push(*shard);
                                bytes_read += passed.iter().map(StepResult::bytes).sum::<usize>();
                                results.extend(passed);
                            }
                            // A part that fails takes no locks.
                            Err(failure) => failures.push(failure),
                        }
                    }
                    other => {
                        if delivery.has_unknown_try {
                            attempt.locked.push(*shard);
                        }
                        interruptions.push((*shard, Interruption::of(*shard, other)));
                    }
                }
            }
            if bytes_read > TXN_BYTES_MAX
                && let Some(last) = results.last()
            {
                failures.push(Failure { at: last.at, cause: Cause::TooManyBytes, found: Previous::NotRequested });
            }
            first_failure = failures.into_iter().min_by_key(|failure| failure.at);
            if first_failure.is_some() {
                results.clear();
                bytes_read = 0;
            }
            for (shard, interruption) in interruptions.into_iter().rev() {
                if matters(&shard, first_failure.as_ref()) {
                    return Err(interruption);
                }
            }
        }
        match first_failure {
            Some(failure) => Ok((after, Err(failure))),
            None => Ok((after, Ok(results))),
        }
    }

    async fn commit(
        &self,
        attempt: &mut Attempt<'_>,
        after: Stamp,
        others: Verdict,
    ) -> Result<FinalOutcome, Interruption> {
        let Attempt { id, parts, primary, request, .. } = *attempt;
        let mut participants = attempt.locked.clone();
        participants.retain(|shard| request.is_some() && learns_stamp(&parts[shard]));
        let mut stored = if request.is_some() { without_large_values(&others) } else { Ok(Vec::new()) };
        attempt.pinned.strip(&mut stored);
        let part = if attempt.participants.contains(&primary) {
            // It holds its locks already. As if it had reserved them, it skips the queue, which may be waiting for it.
            Part { reservation: Some(id), ..Part::default() }
        } else {
            parts[&primary].clone()
        };
        let commit = Commit { id, request, part, participants, after, others: stored };
        let (mut finished, position) = match self.propose_commit(attempt, commit).await {
            Ok(Answer::Outcome(TxnOutcome::Finished(finished), position)) => (finished, position),
            Ok(Answer::StoredBatch(outcome, position)) => {
                attempt.stored_batch =
                    Some(stored_batch(parts, outcome).map_err(|it| Interruption::Shard(primary, it))?);
                attempt.positions.insert(primary, position);
                return Ok(FinalOutcome { id, version: None, repeated: true, verdict: Ok(Vec::new()) });
            }
            other => return Err(Interruption::of(primary, other)),
        };
        attempt.positions.insert(primary, position);
        if finished.id == id {
            finished.repeated = false;
            match (&mut finished.verdict, others) {
                // The full values replace those that were cut for the log.
                (Ok(results), Ok(others)) if request.is_some() => {
                    let replaced: BTreeSet<u32> = others.iter().map(|other| other.at).collect();
                    results.retain(|result| !replaced.contains(&result.at));
                    results.extend(others);
                }
                (Ok(results), Ok(others)) => results.extend(others),
                (Err(failure), Err(other)) if other.at <= failure.at => *failure = other,
                (Err(_), _) => {}
                // The commit of a read-only transaction does not carry the others' verdict.
                (Ok(_), Err(other)) => finished.verdict = Err(other),
            }
        }
        Ok(finished)
    }

    /// Sends the commit to the primary, and again during the attempt's overtime if a backlog leaves it in doubt.
    async fn propose_commit(&self, attempt: &mut Attempt<'_>, commit: Commit) -> Result<Answer, ShardError> {
        let call = Call::Propose(Arc::new(TxnCommand::Commit(commit)), attempt.wait);
        let sent_at = Instant::now();
        loop {
            let Delivery { result, has_unknown_try } = self.router.call(attempt.primary, &call, attempt.deadline).await;
            attempt.is_in_doubt |= has_unknown_try;
            let is_unanswered = has_unknown_try && result.as_ref().is_err_and(|error| !error.is_final());
            let may_repeat = is_unanswered && attempt.request.is_some() && self.admission.has_finished_since(sent_at);
            match attempt.overtime.take() {
                Some(overtime) if may_repeat => attempt.deadline += overtime,
                Some(_) | None => return result,
            }
        }
    }

    /// Tells the participants the outcome.
    async fn finish(self: &Arc<Self>, attempt: Attempt<'_>, finished: FinalOutcome) -> Result<Outcome, TxnError> {
        let Attempt { id, parts, primary, participants, deadline, locked, mut positions, stored_batch, .. } = attempt;
        let abort = TxnCommand::Resolve { id, commit: None };
        let version = match finished.version {
            Some(version) if parts.len() > 1 => version,
            // It failed, only read, or has no other shard.
            _ => {
                self.spawn_broadcast(locked, abort);
                return Ok(Outcome { finished, positions, stored_batch });
            }
        };
        // Otherwise an earlier attempt with this request id committed, and no lock of this attempt is needed.
        let has_committed = finished.id == id;
        let is_told = |shard: &ShardId| learns_stamp(&parts[shard]);
        let needless_locks = locked.into_iter().filter(|shard| !has_committed || !is_told(shard)).collect();
        self.spawn_broadcast(needless_locks, abort);

        let participants: Vec<ShardId> = participants.iter().copied().filter(is_told).collect();
        // A request id may have been reused for other shards, so only the attempt that committed drops the record.
        let forget_at = if has_committed { Some(primary) } else { None };
        let mut decision = CommitDecision { id: finished.id, version, participants, forget_at };
        let map = self.router.map();
        let keyspace_of = |shard: &ShardId| map.extent_of(*shard).map(|(keyspace, _)| keyspace);
        let writers: Vec<ShardId> = decision.participants.iter().copied().filter(|it| parts[it].writes()).collect();
        if !has_committed || writers.iter().any(|shard| keyspace_of(shard) != keyspace_of(&primary)) {
            // The commit record goes with the primary's keyspace if that is dropped, so another keyspace must not need
            // it after the reply. A repeated request learns the positions this way.
            decision.participants.retain(|shard| !writers.contains(shard));
            let for_writers = CommitDecision { id: finished.id, version, participants: writers, forget_at: None };
            match self.complete(&for_writers, deadline).await {
                Ok(resolved) => positions.extend(resolved),
                Err(error) => {
                    let why = format!("the transaction has committed, but is not complete: {error}");
                    return Err(TxnError::Unavailable { why, effect: Effect::Unknown });
                }
            }
        }
        if has_committed {
            let me = self.clone();
            let deadline = Instant::now() + BACKGROUND_TIMEOUT;
            self.spawn(async move { drop(me.complete(&decision, deadline).await) });
        }
        Ok(Outcome { finished, positions, stored_batch })
    }

    /// Frees the locks of an attempt that has no final outcome.
    fn abandon(self: &Arc<Self>, attempt: Attempt<'_>) {
        let Attempt { id, primary, locked, is_in_doubt, request, .. } = attempt;
        let may_commit = is_in_doubt && request.is_some();
        if !may_commit || planted!("abort-after-unknown-commit") {
            self.spawn_broadcast(locked, TxnCommand::Resolve { id, commit: None });
        } else if !locked.is_empty() {
            let me = self.clone();
            self.spawn(async move { me.settle(id, primary, &locked).await });
        }
    }

    /// Aborts a transaction at its primary unless it has committed, and resolves `shards` accordingly.
    pub(super) async fn settle(&self, id: TxnId, primary: ShardId, shards: &[ShardId]) {
        let deadline = Instant::now() + BACKGROUND_TIMEOUT;
        let mut answer = self.propose(primary, TxnCommand::Abort { id }, Wait::default(), deadline).await.result;
        // A dropped shard answers until it is purged, but a forced drop has given up on one that does not.
        if answer.is_err() && self.router.map().drop_of(primary).is_some_and(|dropped| dropped.is_forced) {
            tracing::warn!(transaction = %id, %primary, "aborting a transaction whose decision went with a forced drop");
            answer = Err(ShardError::Dropped);
        }
        let commit = match answer {
            Ok(Answer::Outcome(TxnOutcome::Decided(commit), _)) => commit,
            Err(ShardError::Dropped) => {
                // A primary that does not know of the drop yet may still commit. An abort record in each participant
                // keeps that from being reported as a success.
                let deadline = Instant::now() + BACKGROUND_TIMEOUT;
                let recorded = self.broadcast(shards, &TxnCommand::Abort { id }, deadline).await;
                if recorded.iter().any(|it| !matches!(it.result, Ok(_) | Err(ShardError::Dropped))) {
                    return;
                }
                None
            }
            _ => return,
        };
        self.broadcast(shards, &TxnCommand::Resolve { id, commit }, Instant::now() + BACKGROUND_TIMEOUT).await;
    }

    /// Resolves the participants of a committed transaction; then the primary can drop its record. Returns their
    /// positions.
    pub(super) async fn complete(
        &self,
        decision: &CommitDecision,
        deadline: Instant,
    ) -> Result<Vec<(ShardId, LogPosition)>, TxnError> {
        if planted!("decision-forgotten-early") {
            self.forget(decision);
        }
        let participants = &decision.participants;
        let resolve = TxnCommand::Resolve { id: decision.id, commit: Some(decision.version) };
        let deliveries = self.broadcast(participants, &resolve, deadline).await;
        let mut positions = Vec::with_capacity(participants.len());
        for (shard, delivery) in participants.iter().zip(deliveries) {
            match delivery.result {
                Ok(Answer::Outcome(TxnOutcome::Aborted, _)) => {
                    let why = format!("shard {shard} aborted its part, because another keyspace of it was dropped");
                    return Err(TxnError::Unavailable { why, effect: Effect::Unknown });
                }
                Ok(Answer::Outcome(_, position)) => positions.push((*shard, position)),
                Ok(_) | Err(ShardError::Dropped) => {}
                Err(error) => return Err(error.into_txn_error(*shard)),
            }
        }
        self.forget(decision);
        Ok(positions)
    }

    /// Queues the commit record for the resolver's next round, which drops it.
    fn forget(&self, decision: &CommitDecision) {
        if let Some(primary) = decision.forget_at {
            self.forgettable.lock().entry(primary).or_default().push(decision.id);
        }
    }

    /// Takes a reservation in every shard, in order.
    pub(super) async fn reserve(self: &Arc<Self>, parts: Parts, deadline: Instant) -> Result<Reservation, Unfinished> {
        let slot = admit(&self.admission, Priority::Continuation, &parts.shards(), deadline).await?;
        let (sender, receiver) = oneshot::channel();
        let me = self.clone();
        self.spawn(async move {
            let result = run_in(Some(slot), me.take_reservation(&parts, deadline)).await;
            // The caller has gone, so it will never release the reservation.
            if let Err(Ok(Reservation { id, shards })) = sender.send(result) {
                me.spawn_broadcast(shards, TxnCommand::Release { id });
            }
        });
        receiver.await.map_err(|_| stopping(Effect::None))?
    }

    async fn take_reservation(self: &Arc<Self>, parts: &Parts, deadline: Instant) -> Result<Reservation, Unfinished> {
        let shards = parts.shards();
        let mut wait = self.first_wait();
        loop {
            let id = self.new_id();
            wait = wait.doubled();
            let work = async {
                for (index, shard) in shards.iter().enumerate() {
                    let footprint = Footprint::of_steps(&parts[shard].steps, Hold::Reservation);
                    match self.propose(*shard, TxnCommand::Reserve { id, footprint }, wait, deadline).await.result {
                        Ok(Answer::Outcome(TxnOutcome::Done, _)) => {}
                        other => return Err((index, Interruption::of(*shard, other))),
                    }
                }
                Ok(())
            };
            let Err((last, interruption)) = self.while_renewing(id, &shards, work).await else {
                let mut shards = shards.clone();
                shards.sort_unstable();
                return Ok(Reservation { id, shards });
            };
            self.spawn_broadcast(shards[..=last].to_vec(), TxnCommand::Release { id });
            let split = interruption.split();
            interruption.pause(deadline).await.map_err(|error| Unfinished {
                error,
                split,
                may_have_committed: false,
            })?;
        }
    }

    async fn while_renewing<T>(&self, id: TxnId, shards: &[ShardId], work: impl Future<Output = T>) -> T {
        let _registration = self.renewals.register(id, shards);
        work.await
    }

    pub(super) async fn renew_reservation(&self, Reservation { id, shards }: &Reservation) {
        let call = Call::Renew(*id, true);
        let deadline = Instant::now() + RENEWAL_TIMEOUT;
        join_all(shards.iter().map(|shard| self.router.call(*shard, &call, deadline))).await;
    }

    async fn propose(&self, shard: ShardId, command: TxnCommand, wait: Wait, deadline: Instant) -> Delivery {
        self.router.call(shard, &Call::Propose(Arc::new(command), wait), deadline).await
    }

    async fn broadcast(&self, shards: &[ShardId], command: &TxnCommand, deadline: Instant) -> Vec<Delivery> {
        join_all(shards.iter().map(|shard| self.propose(*shard, command.clone(), Wait::default(), deadline))).await
    }

    pub(super) fn spawn_broadcast(self: &Arc<Self>, shards: Vec<ShardId>, command: TxnCommand) {
        if !shards.is_empty() {
            let me = self.clone();
            let deadline = Instant::now() + BACKGROUND_TIMEOUT;
            self.spawn(async move { drop(me.broadcast(&shards, &command, deadline).await) });
        }
    }
}

/// Holds `slot` until `work` has ended. Only an outcome raises the coordinator's limit.
async fn run_in<T>(slot: Option<Slot>, work: impl Future<Output = Result<T, Unfinished>>) -> Result<T, Unfinished> {
    let outcome = work.await?;
    if let Some(slot) = slot {
        slot.finish();
    }
    Ok(outcome)
}

/// Decodes the outcome that the primary has stored for a plain write with the request id.
fn stored_batch(parts: &Parts, encoded: bytes::Bytes) -> Result<kvorum_storage::Outcome, ShardError> {
    if !parts.is_batch() {
        return Err(ShardError::RequestIdExpired("it was used for another kind of request".to_owned()));
    }
    let outcome = decode_outcomes(encoded).ok().and_then(|mut outcomes| outcomes.pop());
    outcome.ok_or_else(|| ShardError::Unknown("its stored outcome is unreadable".to_owned()))
}

/// Whether a participant is told the commit's stamp. One that only read needs it too: a later write there depends on
/// the transaction, and with a lower stamp a snapshot or a backup would show it first.
fn learns_stamp(part: &Part) -> bool {
    part.writes() || !planted!("reader-stamp-skipped")
}

/// Whether a part has a condition or an increment that comes before the operation that failed.
fn may_fail_before(part: &Part, failure: &Failure) -> bool {
    let may_fail = |step: &Step| match step {
        Step::Write(_, Operation::Put { condition, .. } | Operation::Delete { condition, .. }) => {
            *condition != Condition::Always
        }
        Step::Write(_, Operation::Increment { .. } | Operation::Touch { .. } | Operation::Edit { .. }) => true,
        Step::Check(..) | Step::Touch(_) | Step::CheckSpan(..) | Step::Note(_) => true,
        Step::PutCollection(put) => put.condition != Condition::Always,
        Step::SpliceCollection(_) => true,
        Step::Get(_)
        | Step::Head(_)
        | Step::Inspect(..)
        | Step::ReadPages(_)
        | Step::DeleteVersion(..)
        | Step::Scan(..)
        | Step::Attach(..)
        | Step::Ensure(_)
        | Step::Remove(_) => false,
    };
    part.steps.iter().any(|(at, step)| *at < failure.at && may_fail(step))
}

fn stopping(effect: Effect) -> TxnError {
    TxnError::Unavailable { why: "the node is stopping".to_owned(), effect }
}
