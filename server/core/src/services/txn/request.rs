//! The typed operations of a transaction: what each needs from its caller, and its validation.

use super::CollectionWrite;
use crate::{
    access::{Need, reveals_value},
    frontend::{
        Intent, KeyRange, RequestId,
        convert::{malformed, validate},
        operation_bytes,
    },
};
use bytes::Bytes;
use kvorum_api::{
    Permission, PlacementRange, Refused, Stamp, Version,
    frame::{Condition, Operation},
    limits::{
        KEY_BYTES_MAX, LARGE_TXN_OPERATIONS_MAX, TXN_BYTES_MAX, TXN_OPERATIONS_MAX, TXN_RANGES_MAX,
        large_txn_overhead_bytes,
    },
    proto,
};
use kvorum_consensus::{
    metadata::KeyspaceRow,
    txn::{Action, LeaseId, Note, PageRead, RangeCheck},
};
use std::{iter, slice, sync::Arc};

const SPLIT: &str = "split the transaction";

#[derive(Clone, Debug, Default)]
pub struct TxnRequest {
    pub operations: Vec<TxnOperation>,
    /// Without one, the coordinator makes its own for the retries within this request.
    pub id: Option<RequestId>,
    /// The token of a reservation, which the transaction releases.
    pub reservation: Option<Bytes>,
    /// The highest stamp that the caller has seen.
    pub stamp: Stamp,
    /// Lets an unconditional delete that asks for the previous entry return only its version.
    pub omits_deleted_values: bool,
    /// Its reads do not count as a use of their keys when a bounded keyspace chooses what to evict.
    pub is_inspection: bool,
    /// Makes it fail with a conflict after the pause of a conversion, when its caller may no longer want it.
    pub conflicts_with_pause: bool,
}

#[derive(Clone, Debug)]
pub struct TxnOperation {
    pub keyspace: String,
    pub step: Step,
}

#[derive(Clone, Debug)]
pub enum Step {
    /// Only a put can attach its key to a lease.
    Write {
        operation: Operation,
        lease: Option<u64>,
    },
    /// It becomes other steps before its transaction runs.
    Update(Box<proto::TxnUpdate>),
    Get(Bytes),
    /// As [`Action::Head`].
    Head(Bytes),
    Check {
        key: Bytes,
        condition: Condition,
    },
    /// A limit of 0 returns all rows.
    Scan {
        range: KeyRange,
        limit: u32,
    },
    /// Checks that a range is as the scan that gave `fingerprint` saw it.
    CheckRange {
        range: KeyRange,
        fingerprint: Bytes,
    },
    /// This and the next two are those of [`Action`].
    Watch(Bytes),
    CheckWatch {
        key: Bytes,
        marker: Version,
    },
    BreakWatches(Bytes),
    PutCollection(Box<CollectionWrite>),
    /// Only a node makes one: its request id is bound to no user.
    Note(Arc<Note>),
}

impl Step {
    pub(super) fn lease(&self) -> Option<u64> {
        match self {
            Step::Write { lease, .. } => *lease,
            _ => None,
        }
    }

    /// The key that a client's write or update changes.
    #[must_use]
    pub fn written_key(&self) -> Option<&Bytes> {
        match self {
            Step::Write { operation, .. } => Some(operation.key()),
            Step::Update(update) => Some(&update.key),
            _ => None,
        }
    }

    /// What counts against `txn_bytes_max`.
    fn data_bytes(&self) -> usize {
        match self {
            Step::Write { operation, .. } => operation_bytes(operation),
            Step::Update(update) => update.key.len() + update.changes.len(),
            Step::PutCollection(write) => write.bytes(),
            Step::Note(note) => note.key.len() + note.body.len(),
            Step::Check { key, condition: Condition::Value(value) } => key.len() + value.len(),
            Step::Get(key)
            | Step::Head(key)
            | Step::Check { key, .. }
            | Step::Watch(key)
            | Step::BreakWatches(key)
            | Step::CheckWatch { key, .. } => key.len(),
            Step::Scan { .. } | Step::CheckRange { .. } => 0,
        }
    }

    /// What counts against `txn_bytes_max` in a large transaction. The framing of its operations takes the room that
    /// a log entry otherwise has for the bounds of ranges, and for the two copies of a key that attach it to a lease.
    fn logged_bytes(&self) -> usize {
        match self {
            Step::Write { operation, lease: Some(_) } => self.data_bytes() + 2 * operation.key().len(),
            Step::Scan { range, .. } | Step::CheckRange { range, .. } => range.start.len() + range.end.len(),
            _ => self.data_bytes(),
        }
    }

    pub(super) fn reveals_value(&self) -> bool {
        match self {
            Step::Write { operation, .. } => reveals_value(operation),
            Step::PutCollection(write) => reveals_value(&write.operation),
            _ => true,
        }
    }
}

impl TxnOperation {
    pub(super) fn intents(&self) -> impl Iterator<Item = Intent<'_>> + Clone {
        let keyspace = &self.keyspace;
        let mut second = None;
        let first = match &self.step {
            Step::Write { operation, .. } => Intent::Write { keyspace, operations: slice::from_ref(operation) },
            // The grants of a conditional put, without its quota.
            Step::PutCollection(write) if write.is_shrinking => {
                second = Some(Intent::Grant(self.need_to_read()));
                Intent::Data(Need { action: Permission::Write, ..self.need_to_read() })
            }
            // The put that it becomes is charged to the quota.
            Step::Update(_) => {
                second = Some(Intent::Grant(self.need_to_read()));
                Intent::Grant(Need { action: Permission::Write, ..self.need_to_read() })
            }
            Step::PutCollection(write) => Intent::Write { keyspace, operations: slice::from_ref(&write.operation) },
            Step::Note(_) => Intent::WriteSome(keyspace),
            _ => Intent::Data(self.need_to_read()),
        };
        iter::once(first).chain(second)
    }

    pub(super) fn need_to_read(&self) -> Need<'_> {
        match &self.step {
            Step::Write { operation, .. } => Need::read(&self.keyspace, operation.key()),
            Step::PutCollection(write) => Need::read(&self.keyspace, write.operation.key()),
            Step::Update(update) => Need::read(&self.keyspace, &update.key),
            Step::Note(note) => Need::read(&self.keyspace, &note.key),
            Step::Get(key)
            | Step::Head(key)
            | Step::Check { key, .. }
            | Step::Watch(key)
            | Step::BreakWatches(key)
            | Step::CheckWatch { key, .. } => Need::read(&self.keyspace, key),
            Step::Scan { range, .. } | Step::CheckRange { range, .. } => {
                Need::read_range(&self.keyspace, &range.start, &range.end)
            }
        }
    }

    fn bytes(&self) -> usize {
        let rest = match &self.step {
            Step::Scan { range, .. } => range.start.len() + range.end.len(),
            Step::CheckRange { range, fingerprint } => range.start.len() + range.end.len() + fingerprint.len(),
            step => step.data_bytes(),
        };
        self.keyspace.len() + rest
    }
}

/// The size of a transaction, for admission and for the default timeout.
#[must_use]
pub fn cost_bytes(operations: &[TxnOperation]) -> usize {
    let overhead = large_txn_overhead_bytes(operations.len().min(LARGE_TXN_OPERATIONS_MAX));
    operations.iter().map(TxnOperation::bytes).sum::<usize>() + overhead
}

pub(super) fn over_limit(
    field: &'static str,
    actual: usize,
    limit: &'static str,
    max: usize,
    fix: &'static str,
) -> Refused {
    Refused::OverLimit { field, actual: actual as u64, limit, max: max as u64, fix }
}

/// Refuses too many operations.
///
/// # Errors
/// There are more than a transaction takes.
pub fn check_count(count: usize) -> Result<(), Refused> {
    if count > LARGE_TXN_OPERATIONS_MAX {
        return Err(over_limit("operations", count, "txn_operations_max", LARGE_TXN_OPERATIONS_MAX, SPLIT));
    }
    Ok(())
}

/// Refuses too many operations, and what else only a large transaction can have too much of.
pub(super) fn check_size(operations: &[TxnOperation]) -> Result<(), Refused> {
    let steps = || operations.iter().map(|operation| &operation.step);
    // Each of these comes with another operation on its key, and the key counts once.
    let count =
        steps().filter(|step| !matches!(step, Step::CheckWatch { .. } | Step::BreakWatches(_) | Step::Note(_))).count();
    check_count(count)?;
    if count <= TXN_OPERATIONS_MAX {
        return Ok(());
    }
    let ranges = steps().filter(|step| matches!(step, Step::Scan { .. } | Step::CheckRange { .. })).count();
    if ranges > TXN_RANGES_MAX {
        return Err(over_limit("ranges", ranges, "txn_ranges_max", TXN_RANGES_MAX, "use fewer, wider ranges"));
    }
    let bytes = steps().map(Step::logged_bytes).sum();
    if bytes > TXN_BYTES_MAX {
        return Err(over_limit("operations", bytes, "txn_bytes_max", TXN_BYTES_MAX, SPLIT));
    }
    Ok(())
}

/// Refuses what a transaction at a moment cannot honour.
pub(super) fn check_read_only(request: &TxnRequest) -> Result<(), Refused> {
    if request.operations.is_empty() {
        return Err(malformed("operations", "is empty: a transaction at a moment needs something to read"));
    }
    let only_reads =
        |step: &Step| matches!(step, Step::Get(_) | Step::Check { .. } | Step::Scan { .. } | Step::CheckRange { .. });
    if let Some(index) = request.operations.iter().position(|operation| !only_reads(&operation.step)) {
        let problem = format!("has a write at index {index}, and the past cannot change: write in another transaction");
        return Err(malformed("operations", problem));
    }
    if request.id.is_some() {
        return Err(malformed("request_id", "is set on a read at a moment, which is safe to repeat: leave it out"));
    }
    if request.reservation.is_some() {
        return Err(malformed("reservation", "is set on a read at a moment, which takes no locks: leave it out"));
    }
    Ok(())
}

/// Validates an operation against its keyspace, and adds its size to `bytes`.
///
/// # Errors
/// A field, or the transaction so far, is over its limit.
pub(super) fn action(step: Step, keyspace: &KeyspaceRow, bytes: &mut usize) -> Result<Action, Refused> {
    let limits = &keyspace.limits;
    let key = |key: Bytes| validate::placement(&key, limits, kvorum_api::Sharding::Range);
    *bytes += step.data_bytes();
    let action = match step {
        Step::Write { operation, lease } => Action::Write(validate::unplaced(operation, keyspace)?, lease.map(LeaseId)),
        Step::Update(_) => return Err(malformed("update", "cannot be reserved: name its key")),
        Step::PutCollection(write) => write.validate(keyspace)?,
        Step::Get(wanted) => Action::Get(key(wanted)?),
        Step::Head(wanted) => Action::Head(key(wanted)?),
        Step::Check { key: wanted, condition } => Action::Check(key(wanted)?, validate::condition(condition, limits)?),
        Step::Note(note) => Action::Note(note),
        Step::Watch(wanted) => Action::Watch(key(wanted)?),
        Step::BreakWatches(wanted) => Action::BreakWatches(key(wanted)?),
        Step::CheckWatch { key: wanted, marker } => Action::CheckWatch(key(wanted)?, marker),
        Step::Scan { range: bounds, limit } => Action::Scan(range(bounds)?, limit),
        Step::CheckRange { range: bounds, fingerprint } => {
            Action::CheckRange(RangeCheck { range: range(bounds)?, fingerprint })
        }
    };
    if *bytes > TXN_BYTES_MAX {
        return Err(over_limit("operations", *bytes, "txn_bytes_max", TXN_BYTES_MAX, SPLIT));
    }
    Ok(action)
}

fn range(range: KeyRange) -> Result<PlacementRange, Refused> {
    let KeyRange { start, end } = &range;
    // The range after a key of the largest size starts one byte later.
    if start.len().max(end.len()) > KEY_BYTES_MAX + 1 {
        return Err(malformed(
            "range",
            format!("has a bound longer than any key: keys have at most {KEY_BYTES_MAX} bytes"),
        ));
    }
    if !end.is_empty() && end < start {
        return Err(malformed("range", "ends before it starts: swap start and end"));
    }
    Ok(PlacementRange { end: range.upper_bound(), start: range.start })
}

/// The key of an action; empty for a range.
#[must_use]
pub(super) fn key_of(action: &Action) -> Bytes {
    match action {
        Action::Write(operation, _) => operation.key().clone(),
        Action::PutCollection(put) => put.key.clone(),
        Action::SpliceCollection(splice) => splice.key.clone(),
        Action::Get(key)
        | Action::Head(key)
        | Action::ReadPages(PageRead { key, .. })
        | Action::Check(key, _)
        | Action::Watch(key)
        | Action::BreakWatches(key)
        | Action::CheckWatch(key, _) => key.clone(),
        Action::Scan(..) | Action::CheckRange(_) | Action::Note(_) => Bytes::new(),
    }
}
