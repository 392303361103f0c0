//! What is asked, checked against the keyspace's limits, in placement keys.

use super::{asked::FullRequestId, malformed, merged};
use bytes::Bytes;
use kvorum_api::{Limits, MergeRule, Mode, ReadLevel, Refused, Sharding, WriteAck, capabilities, frame, limits};
use kvorum_consensus::metadata::KeyspaceRow;
use kvorum_storage::{Condition, Operation, RequestId, WriteCommand};

/// The placement key of a key.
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
        Some(0) => Err(malformed("ttl_ms", "is 0: leave it out for an entry that stays, or write at least 1")),
        Some(actual) if actual > limits::TTL_MS_MAX => Err(Refused::OverLimit {
            field: "ttl_ms",
            actual,
            limit: "ttl_ms_max",
            max: limits::TTL_MS_MAX,
            fix: "leave it out for an entry that stays",
        }),
        other => Ok(other),
    }
}

fn condition(condition: frame::Condition, limits: &Limits) -> Result<Condition, Refused> {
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
    let limits = &keyspace.limits;
    let key = placement(operation.key(), limits, keyspace.sharding)?;
    if keyspace.merge != MergeRule::Lww {
        if let frame::Operation::Put { value: new, .. } | frame::Operation::Add { element: new, .. } = &operation {
            value("value", new.clone(), limits)?;
        }
        return merged::operation(operation, key, keyspace.id, keyspace.merge);
    }
    Ok(match operation {
        frame::Operation::Put { value: new, ttl_ms: ttl, condition: expected, return_previous, .. } => Operation::Put {
            key,
            value: value("value", new, limits)?,
            ttl_ms: ttl_ms(ttl)?,
            condition: condition(expected, limits)?,
            return_previous,
        },
        frame::Operation::Delete { condition: expected, return_previous, .. } => {
            Operation::Delete { key, condition: condition(expected, limits)?, return_previous }
        }
        frame::Operation::Increment { delta, return_previous, .. } => {
            Operation::Increment { key, delta, return_previous }
        }
        frame::Operation::Add { .. } | frame::Operation::Remove { .. } => {
            return merged::operation(operation, key, keyspace.id, MergeRule::Lww);
        }
    })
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
        Operation::Increment { key, .. } => key.len(),
    }
}

fn returns_previous(operation: &Operation) -> bool {
    match operation {
        Operation::Put { return_previous, .. } | Operation::Delete { return_previous, .. } => *return_previous,
        // A number is small.
        Operation::Increment { .. } => false,
    }
}

/// One operation.
///
/// # Errors
/// A field is malformed or over its limit.
pub fn single(
    id: Option<FullRequestId>,
    requested: frame::Operation,
    keyspace: &KeyspaceRow,
) -> Result<WriteCommand, Refused> {
    let request = id.map(request_id).transpose()?;
    Ok(WriteCommand { request, operations: vec![operation(requested, keyspace)?] })
}

/// Several operations that happen together or not at all.
///
/// # Errors
/// There are none or too many, or a field is malformed or over its limit.
pub fn batch(
    id: Option<FullRequestId>,
    requested: Vec<frame::Operation>,
    keyspace: &KeyspaceRow,
) -> Result<WriteCommand, Refused> {
    let limits = &keyspace.limits;
    if requested.is_empty() {
        return Err(malformed("operations", "is empty: a batch has at least one operation"));
    }
    if requested.len() > limits.batch_operations_max {
        return Err(Refused::OverLimit {
            field: "operations",
            actual: requested.len() as u64,
            limit: "batch_operations_max",
            max: limits.batch_operations_max as u64,
            fix: "send several batches",
        });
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
    // What was there before is known only when it is too late to refuse.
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
    Ok(WriteCommand { request, operations })
}

fn request_id(id: FullRequestId) -> Result<RequestId, Refused> {
    if id.parts.sequence == 0 {
        return Err(malformed("request_id.sequence", "is 0: the first request of a client is number 1"));
    }
    if id.ack_watermark > id.parts.sequence {
        let problem = "is above request_id.sequence: this request itself is unanswered";
        return Err(malformed("request_id.lowest_unanswered", problem));
    }
    if id.parts.first_sent.0 == 0 {
        let problem = "is missing: write the client's stamp at the first attempt, which the handshake starts";
        return Err(malformed("request_id.first_sent", problem));
    }
    Ok(RequestId {
        client: id.client,
        sequence: id.parts.sequence,
        first_sent: id.parts.first_sent,
        lowest_unanswered: id.ack_watermark,
    })
}

/// The acknowledgement of a write: the keyspace's own unless it names one.
///
/// # Errors
/// There is nothing to choose in CP.
pub fn write_ack(requested: Option<WriteAck>, keyspace: &KeyspaceRow) -> Result<WriteAck, Refused> {
    match (keyspace.mode, requested) {
        (Mode::Cp, Some(ack)) => {
            let problem = format!("is {ack}, and a cp keyspace acknowledges by a majority, always: leave it out");
            Err(malformed("write_ack", problem))
        }
        (Mode::Ap, Some(ack)) if keyspace.interval_ms > 0 && ack < WriteAck::Quorum => {
            let problem = format!(
                "is {ack}, and this keyspace acknowledges from memory (durability interval): that takes a quorum or all"
            );
            Err(malformed("write_ack", problem))
        }
        (Mode::Cp | Mode::Ap, requested) => Ok(requested.unwrap_or(keyspace.write_ack)),
    }
}

/// Whether a mode has such writes: in AP replicas act before they agree, so nothing can depend on what is there.
///
/// # Errors
/// It has not; the refusal says what to do instead.
pub fn check_write_supported(command: &WriteCommand, keyspace: &KeyspaceRow) -> Result<(), Refused> {
    if keyspace.mode == Mode::Cp {
        return Ok(());
    }
    let refuse = |field, problem: &str| Err(malformed(field, format!("{problem}, or use a cp keyspace")));
    if command.request.is_some() {
        return refuse(
            "request_id",
            "is given, and an ap keyspace remembers no outcome that could be told again: leave it out",
        );
    }
    let [operation] = &command.operations[..] else {
        return refuse("operations", "is a batch, and an ap keyspace has no atomic ones: send each by itself");
    };
    if keyspace.merge != MergeRule::Lww {
        // Its rule was asked when the operation was read.
        return Ok(());
    }
    let (condition, return_previous) = match operation {
        Operation::Put { condition, return_previous, .. } | Operation::Delete { condition, return_previous, .. } => {
            (condition, *return_previous)
        }
        Operation::Increment { .. } => {
            let problem = "is not for an ap keyspace that merges by lww, where two may count at once: put a value, use one \
                           that merges by counter";
            return refuse("increment", problem);
        }
    };
    if *condition != Condition::Always {
        return refuse("condition", "is not for an ap keyspace, whose replicas write before they agree: leave it out");
    }
    if return_previous {
        return refuse(
            "return_previous",
            "is not for an ap keyspace, where nobody knows what is replaced: read the key first",
        );
    }
    Ok(())
}

/// The level of a read: the keyspace's own unless it names one.
///
/// # Errors
/// The keyspace's mode does not honour it, or it is a bound of nothing.
pub fn read_level(requested: Option<ReadLevel>, keyspace: &KeyspaceRow) -> Result<ReadLevel, Refused> {
    let Some(level) = requested else { return Ok(keyspace.read_level) };
    check_level_supported(level, keyspace.mode)?;
    match level {
        ReadLevel::Bounded(bound) if bound.is_zero() => {
            let freshest = if keyspace.mode == Mode::Cp { ReadLevel::Linearizable } else { ReadLevel::All };
            let problem = format!("is 0: write how old an answer may be, or ask for {freshest}");
            Err(malformed("level.staleness_ms_max", problem))
        }
        level => Ok(level),
    }
}

/// Whether a mode serves a level.
///
/// # Errors
/// It does not; the refusal names those it does.
pub fn check_level_supported(level: ReadLevel, mode: Mode) -> Result<(), Refused> {
    match capabilities::offer_of_level(level, mode).is_served() {
        true => Ok(()),
        false => Err(Refused::LevelNotOffered { level, mode, offered: mode.levels() }),
    }
}
