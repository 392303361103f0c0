//! Judges the refusal of a read at a moment, or of a renewal.
//!
//! A moment must be readable while its snapshot is held, or the keyspace's history covers it. A wrong clock or a byte
//! limit may end both early.

use super::{first_clock_fault_ns, number, writes::Writes};
use crate::history::{History, Operation};

/// Covers stamps that are ahead of the clocks, and the time for settings to reach a shard.
const SLACK_NS: u64 = 500_000_000;

/// The operation that promised to keep what was refused, if there is one.
pub(super) fn broken_promise<'a>(
    history: &'a History,
    writes: &Writes<'a>,
    refused: &'a Operation,
) -> Option<&'a Operation> {
    let ended_ns = refused.ended_ns?;
    let earlier = history.operations.iter().take_while(|operation| operation.invoked_ns <= ended_ns);
    let mut configurations = earlier
        .clone()
        .filter(|operation| operation.name == "configure" && (refused.key.is_none() || operation.key == refused.key));
    let has_clock_fault = first_clock_fault_ns(history).is_some_and(|fault_ns| fault_ns <= ended_ns);
    let has_byte_limit = configurations.clone().any(|configure| configure.argument.field("bytes_max").is_some());
    if has_clock_fault || has_byte_limit || refused.name == "open" {
        return None;
    }
    let lasts = |from: &Operation, promise: &Operation| {
        let keep_ns = number(&promise.argument, "keep_ms").unwrap_or(0).saturating_mul(1_000_000);
        ended_ns.saturating_add(SLACK_NS) < from.invoked_ns.saturating_add(keep_ns)
    };
    if let Some(snapshot) = refused.argument.field("snapshot") {
        let mut uses = earlier.filter(|operation| {
            [&operation.argument, &operation.result].iter().any(|value| value.field("snapshot") == Some(snapshot))
        });
        if uses.clone().any(|operation| operation.name == "release") {
            return None;
        }
        return uses.find(|hold| is_granted(hold) && hold.precedes(refused) && lasts(hold, hold));
    }
    // A read of the present takes its own snapshot.
    let Some(stamp) = number(&refused.argument, "stamp") else { return Some(refused) };
    let configure = configurations.find(|configure| is_granted(configure))?;
    let recorded_from_ns = configure.completed_ns()?.saturating_add(SLACK_NS);
    let acknowledged = || writes.acknowledged(refused.key.as_deref());
    let is_past = acknowledged().any(|(write, written)| written >= stamp && write.precedes(refused));
    let is_kept = acknowledged()
        .any(|(write, written)| written <= stamp && write.invoked_ns > recorded_from_ns && lasts(write, configure));
    if is_past && is_kept { Some(configure) } else { None }
}

fn is_granted(operation: &Operation) -> bool {
    operation.is_ok() && ["refused", "unsupported"].iter().all(|field| operation.result.field(field).is_none())
}
