//! The typed operations of a transaction: what each needs from its caller, and its validation.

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
    PlacementRange, Refused, Stamp, Version,
    frame::{Condition, Operation},
    limits::{KEY_BYTES_MAX, TXN_BYTES_MAX, TXN_OPERATIONS_MAX},
};
use kvorum_consensus::{
    metadata::KeyspaceRow,
    txn::{Action, LeaseId, RangeCheck},
};
use std::slice;

#[derive(Clone, Debug, Default)]
pub struct TxnRequest {
    pub operations: Vec<TxnOperation>,
    /// Without one, the coordinator makes its own for the retries within this request.
    pub id: Option<RequestId>,
    /// The token of a reservation, which the transaction releases.
    pub reservation: Option<Bytes>,
    /// The highest stamp that the caller has seen.
    pub stamp: Stamp,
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
    Get(Bytes),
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
}

impl Step {
    pub(super) fn lease(&self) -> Option<u64> {
        match self {
            Step::Write { lease, .. } => *lease,
            _ => None,
        }
    }

    /// What counts against `txn_bytes_max`.
    fn data_bytes(&self) -> usize {
        match self {
            Step::Write { operation, .. } => operation_bytes(operation),
            Step::Check { key, condition: Condition::Value(value) } => key.len() + value.len(),
            Step::Get(key)
            | Step::Check { key, .. }
            | Step::Watch(key)
            | Step::BreakWatches(key)
            | Step::CheckWatch { key, .. } => key.len(),
            Step::Scan { .. } | Step::CheckRange { .. } => 0,
        }
    }

    pub(super) fn reveals_value(&self) -> bool {
        match self {
            Step::Write { operation, .. } => reveals_value(operation),
            _ => true,
        }
    }
}

impl TxnOperation {
    pub(super) fn intent(&self) -> Intent<'_> {
        match &self.step {
            Step::Write { operation, .. } => {
                Intent::Write { keyspace: &self.keyspace, operations: slice::from_ref(operation) }
            }
            _ => Intent::Data(self.need_to_read()),
        }
    }

    pub(super) fn need_to_read(&self) -> Need<'_> {
        match &self.step {
            Step::Write { operation, .. } => Need::read(&self.keyspace, operation.key()),
            Step::Get(key)
            | Step::Check { key, .. }
            | Step::Watch(key)
            | Step::BreakWatches(key)
            | Step::CheckWatch { key, .. } => Need::read(&self.keyspace, key),
            Step::Scan { range, .. } | Step::CheckRange { range, .. } => {
                Need::read_range(&self.keyspace, &range.start, &range.end)
            }
        }
    }

    /// Its size, for admission and for the default timeout.
    pub(super) fn bytes(&self) -> usize {
        let rest = match &self.step {
            Step::Scan { range, .. } => range.start.len() + range.end.len(),
            Step::CheckRange { range, fingerprint } => range.start.len() + range.end.len() + fingerprint.len(),
            step => step.data_bytes(),
        };
        self.keyspace.len() + rest
    }
}

/// Refuses too many operations.
///
/// # Errors
/// There are more than a transaction takes.
pub fn check_count(count: usize) -> Result<(), Refused> {
    if count <= TXN_OPERATIONS_MAX {
        return Ok(());
    }
    let actual = count as u64;
    let max = TXN_OPERATIONS_MAX as u64;
    Err(Refused::OverLimit {
        field: "operations",
        actual,
        limit: "txn_operations_max",
        max,
        fix: "split the transaction",
    })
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
        Step::Get(wanted) => Action::Get(key(wanted)?),
        Step::Check { key: wanted, condition } => Action::Check(key(wanted)?, validate::condition(condition, limits)?),
        Step::Watch(wanted) => Action::Watch(key(wanted)?),
        Step::BreakWatches(wanted) => Action::BreakWatches(key(wanted)?),
        Step::CheckWatch { key: wanted, marker } => Action::CheckWatch(key(wanted)?, marker),
        Step::Scan { range: bounds, limit } => Action::Scan(range(bounds)?, limit),
        Step::CheckRange { range: bounds, fingerprint } => {
            Action::CheckRange(RangeCheck { range: range(bounds)?, fingerprint })
        }
    };
    if *bytes > TXN_BYTES_MAX {
        let actual = *bytes as u64;
        let max = TXN_BYTES_MAX as u64;
        return Err(Refused::OverLimit {
            field: "operations",
            actual,
            limit: "txn_bytes_max",
            max,
            fix: "split the transaction",
        });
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
        Action::Get(key)
        | Action::Check(key, _)
        | Action::Watch(key)
        | Action::BreakWatches(key)
        | Action::CheckWatch(key, _) => key.clone(),
        Action::Scan(..) | Action::CheckRange(_) => Bytes::new(),
    }
}
