//! Request validation: checks operations against the keyspace's limits and mode, and converts keys to placement keys.

use super::{crdt, malformed};
use bytes::Bytes;
use kvorum_api::{
    Expiry, Feature, Limits, MergeRule, Mode, ReadLevel, Refused, Sharding, WriteAck, capabilities,
    frame::{
        self,
        edit::{Action, Edit},
    },
    limits,
};
use kvorum_consensus::metadata::{ClusterMap, KeyspaceRow};
use kvorum_storage::{Condition, Operation, RequestId, WriteCommand};

/// The earliest absolute expiry that a `ttl_ms` may encode, in the year 2001. Without this bound, a time to live just
/// above `i64::MAX`, meant as "for ever", would be read as a time in 1970.
const EXPIRES_MS_MIN: u64 = 1_000_000_000_000;

/// Validates a key and returns its placement key.
///
/// # Errors
/// The key is empty or too long.
pub fn placement(key: &Bytes, limits: &Limits, sharding: Sharding) -> Result<Bytes, Refused> {
    match key.len() {
        0 => Err(Refused::KeyEmpty),
        actual if actual > limits.key_bytes_max => Err(Refused::OverLimit {
            field: "key",
            actual: actual as u64,
            limit: "key_bytes_max",
            max: limits.key_bytes_max as u64,
            fix: "use a shorter key, or move a part of it into the value",
        }),
        _ => Ok(sharding.placement_key(key)),
    }
}

fn value(field: &'static str, value: Bytes, limits: &Limits) -> Result<Bytes, Refused> {
    if value.len() > limits.value_bytes_max {
        return Err(Refused::OverLimit {
            field,
            actual: value.len() as u64,
            limit: "value_bytes_max",
            max: limits.value_bytes_max as u64,
            fix: "split the value, or raise keyspaces.value_bytes_max",
        });
    }
    Ok(value)
}

fn ttl_ms(ttl_ms: Option<u64>) -> Result<Option<u64>, Refused> {
    match ttl_ms {
        Some(0) => Err(malformed("ttl_ms", "is 0: leave it out for an entry that never expires, or write at least 1")),
        Some(actual) if matches!(Expiry::from_ttl_ms(actual), Expiry::At(EXPIRES_MS_MIN..=limits::EXPIRES_MS_MAX)) => {
            Ok(ttl_ms)
        }
        Some(actual) if actual > limits::TTL_MS_MAX => Err(Refused::OverLimit {
            field: "ttl_ms",
            actual,
            limit: "ttl_ms_max",
            max: limits::TTL_MS_MAX,
            fix: "leave it out for an entry that never expires",
        }),
        other => Ok(other),
    }
}

/// The default time to live of an AP keyspace that merges by lww. Any other shard applies its default itself.
fn ap_default_ttl_ms(keyspace: &KeyspaceRow) -> Option<u64> {
    let ttl_ms = keyspace.options.bound.default_ttl_ms;
    if keyspace.mode == Mode::Ap && ttl_ms > 0 { Some(ttl_ms) } else { None }
}

/// Refuses an operation that a node of the last release could not read.
pub(crate) fn check_finalized(operation: &frame::Operation, map: &ClusterMap) -> Result<(), Refused> {
    if let frame::Operation::Touch { .. } = operation {
        Feature::Touches.require(map.feature_version.0).map_err(|refusal| refusal.malformed("touch"))?;
    }
    Ok(())
}

pub(crate) fn condition(condition: frame::Condition, limits: &Limits) -> Result<Condition, Refused> {
    Ok(match condition {
        frame::Condition::None => Condition::Always,
        frame::Condition::Absent => Condition::Absent,
        frame::Condition::Present => Condition::Present,
        frame::Condition::Version(version) => Condition::Version(version),
        frame::Condition::Value(expected) => Condition::Value(value("condition.value", expected, limits)?),
        frame::Condition::Seen(_) => {
            let problem = "is for ap keyspaces that merge by siblings: leave it out";
            return Err(malformed("context", problem));
        }
    })
}

fn operation(operation: frame::Operation, keyspace: &KeyspaceRow) -> Result<Operation, Refused> {
    placed(operation, keyspace, keyspace.sharding)
}

/// Validates an operation of a transaction, which keeps the user's key.
pub(crate) fn unplaced(operation: frame::Operation, keyspace: &KeyspaceRow) -> Result<Operation, Refused> {
    placed(operation, keyspace, Sharding::Range)
}

fn placed(operation: frame::Operation, keyspace: &KeyspaceRow, sharding: Sharding) -> Result<Operation, Refused> {
    let limits = &keyspace.limits;
    let key = placement(operation.key(), limits, sharding)?;
    if keyspace.merge != MergeRule::Lww {
        check_crdt_limits(&operation, limits)?;
        return crdt::operation(operation, key, keyspace.id, keyspace.merge);
    }
    Ok(match operation {
        frame::Operation::Put { value: new, ttl_ms: ttl, condition: expected, return_previous, .. } => Operation::Put {
            key,
            value: value("value", new, limits)?,
            ttl_ms: ttl_ms(ttl)?.or(ap_default_ttl_ms(keyspace)),
            condition: condition(expected, limits)?,
            return_previous,
        },
        frame::Operation::Delete { condition: expected, return_previous, .. } => {
            Operation::Delete { key, condition: condition(expected, limits)?, return_previous }
        }
        frame::Operation::Increment { delta, return_previous, .. } => {
            Operation::Increment { key, delta, return_previous }
        }
        frame::Operation::Touch { ttl_ms: ttl, if_version, .. } => {
            Operation::Touch { key, ttl_ms: ttl_ms(ttl)?.or(ap_default_ttl_ms(keyspace)), if_version }
        }
        frame::Operation::Add { .. } | frame::Operation::Remove { .. } | frame::Operation::Edit { .. } => {
            return crdt::operation(operation, key, keyspace.id, MergeRule::Lww);
        }
    })
}

/// Checks the strings and the time to live of a CRDT write. Its coordinator checks the size of a whole collection.
fn check_crdt_limits(operation: &frame::Operation, limits: &Limits) -> Result<(), Refused> {
    if let frame::Operation::Put { value: new, .. } | frame::Operation::Add { element: new, .. } = operation {
        value("value", new.clone(), limits)?;
    }
    if let frame::Operation::Edit { changes, .. } = operation {
        for step in Edit::decode(changes.clone()).map_err(|error| malformed("changes", error.to_string()))?.steps {
            if let Action::Put(new) = step.action {
                value("value", new, limits)?;
            }
        }
    }
    if let frame::Operation::Put { ttl_ms: ttl, .. }
    | frame::Operation::Touch { ttl_ms: ttl, .. }
    | frame::Operation::Edit { ttl_ms: ttl, .. } = operation
    {
        ttl_ms(*ttl)?;
    }
    Ok(())
}

fn operation_bytes(operation: &Operation) -> usize {
    let condition_bytes = |condition: &Condition| match condition {
        Condition::Value(value) => value.len(),
        Condition::Always | Condition::Absent | Condition::Present | Condition::Version(_) => 0,
        Condition::Seen(seen) => seen.encoded_bytes(),
    };
    match operation {
        Operation::Put { key, value, condition, .. } => key.len() + value.len() + condition_bytes(condition),
        Operation::Delete { key, condition, .. } => key.len() + condition_bytes(condition),
        Operation::Increment { key, .. } | Operation::Touch { key, .. } => key.len(),
        Operation::Edit { key, changes, .. } => key.len() + changes.len(),
    }
}

fn returns_previous(operation: &Operation) -> bool {
    match operation {
        Operation::Put { return_previous, .. } | Operation::Delete { return_previous, .. } => *return_previous,
        // The previous value of an increment is a small number.
        Operation::Increment { .. } | Operation::Touch { .. } | Operation::Edit { .. } => false,
    }
}

/// Validates a single-operation write.
///
/// # Errors
/// A field is malformed or over its limit.
pub fn single(
    id: Option<RequestId>,
    requested: frame::Operation,
    keyspace: &KeyspaceRow,
) -> Result<WriteCommand, Refused> {
    let request = id.map(request_id).transpose()?;
    Ok(WriteCommand { request, principal: None, operations: vec![operation(requested, keyspace)?] })
}

/// Refuses a batch of plain puts above the keyspace's limit while a node of the last release could refuse its retry.
pub(crate) fn check_large_batch(map: &ClusterMap, keyspace: &KeyspaceRow, operations: usize) -> Result<(), Refused> {
    if map.has(Feature::IngestedRuns) {
        return Ok(());
    }
    Err(too_many_operations(operations, keyspace.limits.batch_operations_max))
}

fn too_many_operations(actual: usize, max: usize) -> Refused {
    Refused::OverLimit {
        field: "operations",
        actual: actual as u64,
        limit: "batch_operations_max",
        max: max as u64,
        fix: "send several batches",
    }
}

fn is_plain_put(operation: &frame::Operation) -> bool {
    matches!(operation, frame::Operation::Put { condition: frame::Condition::None, return_previous: false, .. })
}

/// Validates an atomic batch.
///
/// # Errors
/// There are none or too many, or a field is malformed or over its limit.
pub fn batch(
    id: Option<RequestId>,
    requested: Vec<frame::Operation>,
    keyspace: &KeyspaceRow,
) -> Result<WriteCommand, Refused> {
    let limits = &keyspace.limits;
    if requested.is_empty() {
        return Err(malformed("operations", "is empty: a batch has at least one operation"));
    }
    let operations_max = if requested.len() > limits.batch_operations_max && requested.iter().all(is_plain_put) {
        limits::BATCH_PLAIN_PUTS_MAX
    } else {
        limits.batch_operations_max
    };
    if requested.len() > operations_max {
        return Err(too_many_operations(requested.len(), operations_max));
    }
    // A single operation is bounded by its own limits; its condition may hold a second value of the largest size.
    let is_single = requested.len() == 1;
    let request = id.map(request_id).transpose()?;
    let operations = requested.into_iter().map(|one| operation(one, keyspace)).collect::<Result<Vec<_>, _>>()?;
    let bytes: usize = operations.iter().map(operation_bytes).sum();
    if !is_single && bytes > limits.batch_bytes_max {
        return Err(Refused::OverLimit {
            field: "operations",
            actual: bytes as u64,
            limit: "batch_bytes_max",
            max: limits.batch_bytes_max as u64,
            fix: "send several batches",
        });
    }
    // Previous values are known only at apply time, too late to refuse the batch, so assume the largest size.
    let returning_previous = operations.iter().filter(|operation| returns_previous(operation)).count();
    if !is_single && returning_previous * limits.value_bytes_max > limits::BATCH_PREVIOUS_BYTES_MAX {
        return Err(Refused::OverLimit {
            field: "return_previous",
            actual: (returning_previous * limits.value_bytes_max) as u64,
            limit: "batch_previous_bytes_max",
            max: limits::BATCH_PREVIOUS_BYTES_MAX as u64,
            fix: "ask for fewer previous values in one batch (each counts as keyspaces.value_bytes_max)",
        });
    }
    Ok(WriteCommand { request, principal: None, operations })
}

pub(crate) fn request_id(id: RequestId) -> Result<RequestId, Refused> {
    if id.sequence == 0 {
        return Err(malformed("request_id.sequence", "is 0: the first request of a client is number 1"));
    }
    if id.lowest_unanswered > id.sequence {
        let problem = "is above request_id.sequence: this request itself is unanswered";
        return Err(malformed("request_id.lowest_unanswered", problem));
    }
    if id.first_sent.0 == 0 {
        let problem = "is missing: write the client's stamp at the first attempt, which the handshake starts";
        return Err(malformed("request_id.first_sent", problem));
    }
    Ok(id)
}

/// Returns the acknowledgement level of a write: the requested one, else the keyspace's default.
///
/// # Errors
/// A level is requested in a CP keyspace, or one below quorum with interval durability.
pub fn write_ack(requested: Option<WriteAck>, keyspace: &KeyspaceRow) -> Result<WriteAck, Refused> {
    match (keyspace.mode, requested) {
        (Mode::Cp, Some(ack)) => {
            let problem = format!("is {ack}, but a cp keyspace always acknowledges by a majority: leave it out");
            Err(malformed("write_ack", problem))
        }
        (Mode::Ap, Some(ack)) if keyspace.interval_ms > 0 && ack < WriteAck::Quorum => {
            let problem = format!(
                "is {ack}, but this keyspace acknowledges from memory (interval durability): use quorum or all"
            );
            Err(malformed("write_ack", problem))
        }
        (Mode::Cp | Mode::Ap, requested) => Ok(requested.unwrap_or(keyspace.write_ack)),
    }
}

/// Checks that the keyspace's mode supports the write. AP replicas apply writes without consensus, so a write cannot
/// depend on the current value.
///
/// # Errors
/// The write is not supported; the error suggests an alternative.
pub fn check_write_supported(command: &WriteCommand, keyspace: &KeyspaceRow) -> Result<(), Refused> {
    if keyspace.mode == Mode::Cp {
        return Ok(());
    }
    let refuse = |field, problem: &str| Err(malformed(field, format!("{problem}, or use a cp keyspace")));
    if command.request.is_some() {
        return refuse(
            "request_id",
            "is not supported in an ap keyspace, which does not deduplicate requests: leave it out",
        );
    }
    let [operation] = &command.operations[..] else {
        return refuse(
            "operations",
            "is a batch, which an ap keyspace does not support: send the operations separately",
        );
    };
    if keyspace.merge != MergeRule::Lww {
        // `crdt::operation` has already checked the operation against the merge rule.
        return Ok(());
    }
    let (condition, return_previous) = match operation {
        Operation::Put { condition, return_previous, .. } | Operation::Delete { condition, return_previous, .. } => {
            (condition, *return_previous)
        }
        // `crdt::operation` has already refused an edit.
        Operation::Touch { .. } | Operation::Edit { .. } => return Ok(()),
        Operation::Increment { .. } => {
            let problem = "is not supported in an ap keyspace that merges by lww, where concurrent increments would be lost: \
                 put a value, use one that merges by counter or typed";
            return refuse("increment", problem);
        }
    };
    if *condition != Condition::Always {
        return refuse(
            "condition",
            "is not supported in an ap keyspace, whose replicas write without consensus: leave it out",
        );
    }
    if return_previous {
        return refuse(
            "return_previous",
            "is not supported in an ap keyspace, where the replaced value is unknown: read the key first",
        );
    }
    Ok(())
}

/// Returns the level of a read: the requested one, else the keyspace's default.
///
/// # Errors
/// The keyspace's mode does not support the level, or the staleness bound is zero.
pub fn read_level(requested: Option<ReadLevel>, keyspace: &KeyspaceRow) -> Result<ReadLevel, Refused> {
    let Some(level) = requested else { return Ok(keyspace.read_level) };
    check_level_supported(level, keyspace.mode)?;
    match level {
        ReadLevel::Bounded(bound) if bound.is_zero() => {
            let freshest = if keyspace.mode == Mode::Cp { ReadLevel::Linearizable } else { ReadLevel::All };
            let problem = format!("is 0: set a staleness bound above 0, or use {freshest}");
            Err(malformed("level.staleness_ms_max", problem))
        }
        level => Ok(level),
    }
}

/// Checks that a mode supports a read level.
///
/// # Errors
/// It does not; the error lists the supported levels.
pub fn check_level_supported(level: ReadLevel, mode: Mode) -> Result<(), Refused> {
    match capabilities::offer_of_level(level, mode).is_served() {
        true => Ok(()),
        false => Err(Refused::LevelNotOffered { level, mode, offered: mode.levels() }),
    }
}
