//! The writes of a history by key, and what the history proves about their order.
//!
//! ```text
//!   write n, delete     acknowledged when they end; the result may give their `position` (CP) or `seen` vector (AP)
//!   buffer n            a write-behind put, or with nil a delete: acknowledged by its session's next `flush`
//! ```
//!
//! Values are unique. Writes are acknowledged by a majority, so real time orders them in AP too.

use super::report::InvalidHistory;
use crate::history::{History, Operation, Rank, Value};
use std::collections::BTreeMap;

/// A put or delete that may have happened.
pub(super) struct Write<'a> {
    pub(super) operation: &'a Operation,
    pub(super) key: &'a str,
    /// `None` = a delete.
    pub(super) value: Option<i64>,
    pub(super) acked_ns: Option<u64>,
}

impl Write<'_> {
    pub(super) fn version(&self) -> Option<&Rank> {
        self.operation.receipt.as_ref()?.version.as_ref()
    }

    pub(super) fn shard(&self) -> Option<&str> {
        self.operation.receipt.as_ref()?.shard.as_deref()
    }

    /// Its index in a CP shard's log. The receipt of a repeated request gives only an upper bound.
    pub(super) fn exact_position(&self) -> Option<i64> {
        let result = &self.operation.result;
        result.field("position")?.as_int().filter(|_| result.field("repeated").is_none())
    }

    pub(super) fn is_acked_before(&self, time_ns: u64) -> bool {
        self.acked_ns.is_some_and(|acked_ns| acked_ns < time_ns)
    }

    /// Whether this write is proven to be newer than another one of its key.
    pub(super) fn supersedes(&self, other: &Write<'_>) -> bool {
        let this = self.operation;
        let that = other.operation;
        let is_in_one_buffer = this.name == "buffer" && that.name == "buffer" && this.session == that.session;
        match (self.version(), other.version()) {
            (Some(version), Some(other)) => version > other,
            _ if is_in_one_buffer => other.acked_ns.is_some() && that.id < this.id,
            _ => other.is_acked_before(this.invoked_ns),
        }
    }
}

/// The writes of each key, by invocation.
pub(super) struct Writes<'a>(pub(super) BTreeMap<&'a str, Vec<Write<'a>>>);

impl<'a> Writes<'a> {
    pub(super) fn of(history: &'a History) -> Result<Self, InvalidHistory> {
        let mut writes = BTreeMap::<_, Vec<_>>::new();
        let mut next_flush = BTreeMap::new();
        for operation in history.operations.iter().rev() {
            let acked_ns = match operation.name.as_str() {
                "write" | "delete" => operation.completed_ns(),
                "buffer" => next_flush.get(&operation.session).copied().flatten(),
                "flush" => {
                    next_flush.insert(&operation.session, operation.completed_ns());
                    continue;
                }
                _ => continue,
            };
            let key = operation.key.as_deref().ok_or_else(|| unfit(operation, "has no key"))?;
            let value = number(&operation.argument).ok_or_else(|| unfit(operation, "writes no number"))?;
            if operation.may_have_happened() {
                writes.entry(key).or_default().push(Write { operation, key, value, acked_ns });
            }
        }
        for writes in writes.values_mut() {
            writes.reverse();
        }
        Ok(Writes(writes))
    }

    /// The writes of a key that began before `time_ns`.
    pub(super) fn begun(&self, key: &str, time_ns: u64) -> &[Write<'a>] {
        let writes = self.0.get(key).map_or(&[][..], Vec::as_slice);
        &writes[..writes.partition_point(|write| write.operation.invoked_ns < time_ns)]
    }
}

/// A number or nil.
pub(super) fn number(value: &Value) -> Option<Option<i64>> {
    if value.is_nil() { Some(None) } else { value.as_int().map(Some) }
}

/// A version that is written as a list of numbers.
pub(super) fn rank(value: &Value) -> Option<Rank> {
    value.as_list()?.iter().map(|part| u64::try_from(part.as_int()?).ok()).collect::<Option<_>>().map(Rank)
}

pub(super) fn unfit(operation: &Operation, problem: &str) -> InvalidHistory {
    InvalidHistory(format!(
        "line {}: this {} {problem}: see docs/development/jepsen.md",
        operation.line, operation.name
    ))
}
