//! Updates in place. The node reads each value, changes it, and commits the result as a put, so no replica parses JSON.
//!
//! ```text
//!   reserve the keys ─▶ read ─▶ change ─▶ commit if the rows are as they were read; else again
//! ```
//!
//! **Invariant.** A repeated request applies nothing twice, and gets its first outcome. Every attempt is sent, even if
//! a condition on a field is false, and all have the same [`SLOTS`]. So a stored outcome can be read without knowing
//! what the first copy saw. A stored conflict leads every copy to the same next request id.

mod changes;
mod document;
mod path;

use super::{
    Step, TxnCall, TxnOperation, TxnRequest, cost_bytes,
    optimistic::{self, Attempt, Optimistic},
    request::{self, over_limit},
};
use crate::{
    access::{Authorizer, Need},
    error::{Error, RETRY_LATER, Reason},
    frontend::{
        GetRequest, RequestHeader, RequestId,
        convert::{from_proto, malformed},
    },
};
use bytes::Bytes;
use changes::{Changes, Rejection};
use futures::{StreamExt as _, stream};
use kvorum_api::{
    Effect, Expiry, Permission, ReadLevel, Refused,
    frame::{Condition, Operation},
    limits::{TXN_BYTES_MAX, TXN_UPDATES_MAX, UPDATE_BYTES_MAX},
    proto,
};
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use tokio::{task::yield_now, time::Instant};

const READS_AT_ONCE: usize = 8;

/// The operations that stand for one update.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Slot {
    /// Fails if the row is no longer the one that was read.
    Unchanged,
    /// Fails if the value has the wrong shape or size.
    Shape,
    /// Fails if a condition of the update is false.
    Condition,
    Write,
    /// Returns the new entry.
    Read,
}

const SLOTS: [Slot; 5] = [Slot::Unchanged, Slot::Shape, Slot::Condition, Slot::Write, Slot::Read];

/// A transaction that has updates.
struct Updating<'a> {
    call: &'a TxnCall<'a>,
    request: &'a TxnRequest,
    /// By the index of their operation.
    updates: BTreeMap<usize, (&'a proto::TxnUpdate, Changes<'a>)>,
    /// The limit of its keyspace, for each update.
    value_bytes_max: BTreeMap<usize, usize>,
    /// Gets of the keys that it reserves.
    keys: Vec<TxnOperation>,
    /// That of the running attempt. It is released even if the caller goes away.
    reservation: Option<Bytes>,
    /// Of the next attempt.
    id: Option<RequestId>,
    deadline: Instant,
}

/// What an update has made of the row that it read.
struct Evaluation {
    /// Holds while the row is unchanged.
    unchanged: Condition,
    ttl_ms: Option<u64>,
    value: Result<Option<Bytes>, Rejection>,
}

pub(super) async fn transact(call: &TxnCall<'_>, request: TxnRequest) -> Result<proto::TransactReply, Error> {
    let started = Instant::now();
    let operations = &request.operations;
    request::check_size(operations)?;
    let open = call.admit(operations.iter().flat_map(TxnOperation::intents), cost_bytes(operations))?;
    let updates = parse(&request).await?;
    let mut value_bytes_max = BTreeMap::new();
    for index in updates.keys() {
        value_bytes_max
            .insert(*index, open.cp_keyspace(&operations[*index].keyspace).await?.row.limits.value_bytes_max);
    }
    let keys = operations.iter().filter_map(|operation| to_reserve(operation, &open.authorizer)).collect();
    let timeout = open.timeout;
    // Each request of an attempt passes the gate by itself.
    drop(open);
    let deadline = started + timeout;
    let mut updating = Updating {
        call,
        request: &request,
        updates,
        value_bytes_max,
        keys,
        reservation: None,
        id: request.id,
        deadline,
    };
    optimistic::run(&mut updating, timeout.saturating_sub(started.elapsed())).await.unwrap_or_else(|| {
        Err(Error::new(
            Reason::TxnUnavailable,
            "other writers changed the keys during every attempt: try again",
            RETRY_LATER,
        ))
    })
}

/// Keys that are only read are reserved too, or two transactions could each wait for the other's reservation.
fn to_reserve(operation: &TxnOperation, authorizer: &Authorizer<'_>) -> Option<TxnOperation> {
    let key = match &operation.step {
        Step::Get(key) | Step::Check { key, .. } => key,
        step => step.written_key()?,
    };
    let get = TxnOperation { keyspace: operation.keyspace.clone(), step: Step::Get(key.clone()) };
    authorizer.allows(Need { action: Permission::Write, ..operation.need_to_read() }).then_some(get)
}

async fn parse(request: &TxnRequest) -> Result<BTreeMap<usize, (&proto::TxnUpdate, Changes<'_>)>, Refused> {
    if request.reservation.is_some() {
        return Err(malformed("reservation", "is set on a transaction with an update, which reserves its own keys"));
    }
    let steps = || request.operations.iter().map(|operation| &operation.step);
    let count = steps().filter(|step| matches!(step, Step::Update(_))).count();
    if count > TXN_UPDATES_MAX {
        return Err(over_limit("operations", count, "txn_updates_max", TXN_UPDATES_MAX, "split the transaction"));
    }
    let mut written = BTreeSet::new();
    let mut updates = BTreeMap::new();
    for (index, TxnOperation { keyspace, step }) in request.operations.iter().enumerate() {
        let is_first_write = step.written_key().is_some_and(|key| written.insert((keyspace, key)));
        let Step::Update(update) = step else { continue };
        if !is_first_write {
            return Err(malformed("update", "follows another write to its key: make one operation of the two"));
        }
        if update.changes.len() > UPDATE_BYTES_MAX {
            let fix = "put the whole value instead";
            return Err(over_limit("update", update.changes.len(), "update_bytes_max", UPDATE_BYTES_MAX, fix));
        }
        if update.ttl_ms == Some(0) {
            return Err(malformed("ttl_ms", "is 0: leave it out, or write at least 1"));
        }
        let changes = Changes::parse(&update.changes).map_err(|problem| malformed("update", problem))?;
        updates.insert(index, (&**update, changes));
        yield_now().await;
    }
    Ok(updates)
}

/// The new value. `bytes` counts what the transaction reads and writes.
fn change(
    changes: &Changes<'_>,
    entry: Option<&proto::Entry>,
    value_bytes_max: usize,
    bytes: &mut usize,
) -> Result<Option<Bytes>, Rejection> {
    let check = |actual: usize, limit: &'static str, max: usize, fix: &'static str| {
        if actual > max { Err(Rejection::OverLimit(over_limit("value", actual, limit, max, fix))) } else { Ok(()) }
    };
    if entry.is_some_and(|entry| entry.descriptor().is_some()) {
        let problem = "the key holds a collection of the Redis protocol: change it with its commands";
        return Err(Rejection::WrongType(problem.to_owned()));
    }
    let old = entry.map(|entry| &entry.value[..]);
    let old_bytes = old.map_or(0, <[u8]>::len);
    check(old_bytes, "update_bytes_max", UPDATE_BYTES_MAX, "put the whole value instead")?;
    *bytes += old_bytes;
    check(*bytes, "txn_bytes_max", TXN_BYTES_MAX, "update fewer keys")?;
    let value = changes.apply(old)?;
    let new_bytes = value.as_ref().map_or(0, String::len);
    check(new_bytes, "value_bytes_max", value_bytes_max, "split the value")?;
    *bytes += new_bytes.saturating_sub(old_bytes);
    check(*bytes, "txn_bytes_max", TXN_BYTES_MAX, "update fewer keys")?;
    Ok(value.map(Bytes::from))
}

impl Evaluation {
    fn of(update: &proto::TxnUpdate, entry: Option<&proto::Entry>, value: Result<Option<Bytes>, Rejection>) -> Self {
        let Some(entry) = entry else {
            return Evaluation { unchanged: Condition::Absent, ttl_ms: update.ttl_ms, value };
        };
        let unchanged = Condition::Version(from_proto::version(&entry.version.unwrap_or_default()));
        Evaluation { unchanged, ttl_ms: Expiry::own_ms(entry.expires_ms).map(|ms| Expiry::At(ms).ttl_ms()), value }
    }

    fn step(&self, slot: Slot, key: Bytes) -> Step {
        let write = |operation| Step::Write { operation, lease: None };
        match (slot, &self.value) {
            (Slot::Shape, Err(Rejection::WrongType(_) | Rejection::OverLimit(_)))
            | (Slot::Condition, Err(Rejection::Condition)) => {
                let is_absent = self.unchanged == Condition::Absent;
                Step::Check { key, condition: if is_absent { Condition::Present } else { Condition::Absent } }
            }
            (Slot::Unchanged | Slot::Shape | Slot::Condition, _) => {
                Step::Check { key, condition: self.unchanged.clone() }
            }
            (Slot::Write, Ok(Some(value))) => {
                // As an increment does, it keeps the protection of a row from eviction, and gives a new one none.
                let condition =
                    if self.unchanged == Condition::Absent { Condition::None } else { self.unchanged.clone() };
                write(Operation::Put {
                    key,
                    value: value.clone(),
                    ttl_ms: self.ttl_ms,
                    condition,
                    return_previous: false,
                })
            }
            // This changes nothing. As a write, it makes the same shard keep the outcome as a put would.
            (Slot::Write, _) => write(Operation::Delete { key, condition: Condition::Absent, return_previous: false }),
            (Slot::Read, _) => Step::Get(key),
        }
    }
}

impl Updating<'_> {
    async fn read(&self, index: usize) -> Result<(usize, Option<proto::Entry>), Error> {
        let TxnCall { frontend, caller, timeout, trace, .. } = self.call();
        let header = RequestHeader { timeout, trace, ..RequestHeader::of(&self.request.operations[index].keyspace) };
        let get = GetRequest { header, key: self.updates[&index].0.key.clone(), level: Some(ReadLevel::Linearizable) };
        Ok((index, frontend.get(caller, get).await?.entry))
    }

    async fn evaluate(&self) -> Result<BTreeMap<usize, Evaluation>, Error> {
        let reads: Vec<_> = self.updates.keys().map(|index| Box::pin(self.read(*index))).collect();
        let mut reads = stream::iter(reads).buffer_unordered(READS_AT_ONCE);
        let mut evaluations = BTreeMap::new();
        let key_bytes: usize = self.updates.values().map(|(update, _)| SLOTS.len() * update.key.len()).sum();
        let mut bytes = cost_bytes(&self.request.operations) + key_bytes;
        while let Some((index, entry)) = reads.next().await.transpose()? {
            let (update, changes) = &self.updates[&index];
            let value = change(changes, entry.as_ref(), self.value_bytes_max[&index], &mut bytes);
            evaluations.insert(index, Evaluation::of(update, entry.as_ref(), value));
            yield_now().await;
        }
        Ok(evaluations)
    }

    /// For each operation of an attempt, the index of the caller's, and its slot if that is an update.
    fn layout(&self) -> Vec<(usize, Option<Slot>)> {
        let mut layout = Vec::new();
        for index in 0..self.request.operations.len() {
            if self.updates.contains_key(&index) {
                layout.extend(SLOTS.map(|slot| (index, Some(slot))));
            } else {
                layout.push((index, None));
            }
        }
        layout
    }

    /// Returns `None` after a conflict.
    async fn commit(&mut self) -> Result<Option<proto::TransactReply>, Error> {
        let mut evaluations = self.evaluate().await?;
        let layout = self.layout();
        let operation = |&(index, slot): &(usize, Option<Slot>)| {
            let TxnOperation { keyspace, step } = &self.request.operations[index];
            let step = match slot {
                Some(slot) => evaluations[&index].step(slot, self.updates[&index].0.key.clone()),
                None => step.clone(),
            };
            TxnOperation { keyspace: keyspace.clone(), step }
        };
        let operations = layout.iter().map(operation).collect();
        let request = TxnRequest { operations, id: self.id, reservation: self.reservation.clone(), ..*self.request };
        let mut reply = match self.call().commit(request).await {
            Err(error) if error.is(&Reason::TxnConflict) && error.effect() == Effect::None => return Ok(None),
            reply => reply?,
        };
        // The transaction has released it.
        self.reservation = None;
        if let Some(failure) = &mut reply.failure
            && let Some(&(index, slot)) = layout.get(failure.operation as usize)
        {
            failure.operation = index as u32;
            if slot == Some(Slot::Unchanged) {
                self.id = self.id.map(next_id);
                return Ok(None);
            }
            if slot == Some(Slot::Shape) {
                let problem = match evaluations.remove(&index).map(|evaluation| evaluation.value) {
                    Some(Err(Rejection::WrongType(problem))) => problem,
                    Some(Err(Rejection::OverLimit(refused))) => return Err(refused.into()),
                    _ => "the value did not fit the update when this request was first sent".to_owned(),
                };
                let place =
                    if layout.len() > SLOTS.len() { format!("operation {}: ", index + 1) } else { String::new() };
                return Err(Refused::WrongType { problem: place + &problem }.into());
            }
        }
        let result = |(result, (_, slot)): (proto::TxnResult, _)| match slot {
            None => Some(result),
            Some(Slot::Read) => Some(proto::TxnResult { number: result.entry.as_ref().and_then(integer), ..result }),
            Some(_) => None,
        };
        reply.results = reply.results.into_iter().zip(layout).filter_map(result).collect();
        Ok(Some(reply))
    }

    fn release(&mut self) {
        optimistic::release(self.call, &mut self.reservation);
    }
}

impl Drop for Updating<'_> {
    fn drop(&mut self) {
        self.release();
    }
}

impl Optimistic for Updating<'_> {
    type Output = Result<proto::TransactReply, Error>;

    fn call(&self) -> TxnCall<'_> {
        let timeout = Some(self.deadline.saturating_duration_since(Instant::now()));
        TxnCall { timeout, trace: self.call.trace.clone(), ..*self.call }
    }

    /// A conflict would cost a log entry, and a reservation costs none.
    fn contended_keys(&self) -> Vec<TxnOperation> {
        self.keys.clone()
    }

    async fn attempt(&mut self, reservation: &mut Option<Bytes>) -> Attempt<Self::Output> {
        self.reservation = reservation.take();
        let outcome = self.commit().await.transpose();
        self.release();
        outcome.map_or_else(|| Attempt::Conflict(self.keys.clone()), Attempt::Done)
    }
}

fn integer(entry: &proto::Entry) -> Option<i64> {
    str::from_utf8(&entry.value).ok()?.parse().ok()
}

/// The id of the attempt after a stored conflict. The client's next sequence number belongs to its next request.
fn next_id(id: RequestId) -> RequestId {
    let hash = Sha256::new().chain_update(id.client.to_be_bytes()).chain_update(id.sequence.to_be_bytes()).finalize();
    let client = u128::from_be_bytes(*hash.first_chunk().expect("a SHA-256 has 32 bytes"));
    RequestId { client, sequence: 1, lowest_unanswered: 1, ..id }
}
