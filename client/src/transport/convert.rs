//! Converts operations and results between the client's types and their frame form.
//!
//! Response frames carry no keys: a previous entry takes its key from the request's operation.

use crate::kv::reply::{Entry, OperationResult, OperationStatus, version_from};
use bytes::Bytes;
use kvorum_api::{frame, proto};
use proto::{condition::Kind as ConditionKind, operation::Kind};

/// Returns `None` for an operation without a kind.
pub(crate) fn operation(operation: &proto::Operation) -> Option<frame::Operation> {
    Some(match operation.kind.as_ref()? {
        Kind::Put(put) => self::put(put),
        Kind::Delete(delete) => self::delete(delete),
        Kind::Increment(increment) => self::increment(increment),
        Kind::Touch(touch) => self::touch(touch),
        Kind::Edit(edit) => {
            frame::Operation::Edit { key: edit.key.clone(), changes: edit.changes.clone(), ttl_ms: edit.ttl_ms }
        }
        Kind::Add(add) => frame::Operation::Add { key: add.key.clone(), element: add.element.clone() },
        Kind::Remove(remove) => frame::Operation::Remove { key: remove.key.clone(), element: remove.element.clone() },
    })
}

pub(crate) fn put(put: &proto::Put) -> frame::Operation {
    frame::Operation::Put {
        key: put.key.clone(),
        value: put.value.clone(),
        ttl_ms: put.ttl_ms,
        condition: condition(put.condition.as_ref()),
        return_previous: put.return_previous,
    }
}

pub(crate) fn delete(delete: &proto::Delete) -> frame::Operation {
    frame::Operation::Delete {
        key: delete.key.clone(),
        condition: condition(delete.condition.as_ref()),
        return_previous: delete.return_previous,
    }
}

pub(crate) fn increment(increment: &proto::Increment) -> frame::Operation {
    frame::Operation::Increment {
        key: increment.key.clone(),
        delta: increment.delta,
        return_previous: increment.return_previous,
    }
}

pub(crate) fn touch(touch: &proto::Touch) -> frame::Operation {
    let if_version = touch.if_version.map(|version| version_from(Some(version)));
    frame::Operation::Touch { key: touch.key.clone(), ttl_ms: touch.ttl_ms, if_version }
}

fn condition(condition: Option<&proto::Condition>) -> frame::Condition {
    match condition.and_then(|condition| condition.kind.as_ref()) {
        None => frame::Condition::None,
        Some(ConditionKind::Absent(_)) => frame::Condition::Absent,
        Some(ConditionKind::Present(_)) => frame::Condition::Present,
        Some(ConditionKind::Value(value)) => frame::Condition::Value(value.clone()),
        Some(ConditionKind::Context(context)) => frame::Condition::Seen(context.clone()),
        Some(ConditionKind::Version(version)) => frame::Condition::Version(version_from(Some(*version))),
    }
}

pub(crate) fn entry(key: &Bytes, entry: frame::Entry) -> Entry {
    let frame::Entry { value, values, version, expires_ms } = entry;
    Entry { key: key.clone(), value, values, version, expires_ms }
}

pub(crate) fn result(key: &Bytes, result: frame::OperationResult) -> OperationResult {
    let status = match result.status {
        frame::OperationStatus::Applied => OperationStatus::Applied,
        frame::OperationStatus::ConditionFailed => OperationStatus::ConditionFailed,
        frame::OperationStatus::NotANumber => OperationStatus::NotANumber,
        frame::OperationStatus::Overflow => OperationStatus::Overflow,
        frame::OperationStatus::Skipped => OperationStatus::Skipped,
    };
    let (previous, previous_forgotten) = match result.previous {
        frame::Previous::None => (None, false),
        frame::Previous::Found(existing) => (Some(entry(key, existing)), false),
        frame::Previous::Forgotten(_) => (None, true),
    };
    OperationResult { status, previous, number: result.number, version: result.version, previous_forgotten }
}
