//! Converts a command into an operation on a CRDT state. It refuses what does not fit the merge rule, as the frontend
//! also does.

use bytes::Bytes;
use kvorum_api::{
    MergeRule, Refused, Version,
    frame::edit::{Action, Edit, Step},
};
use kvorum_storage::{
    Condition, Operation, WriteCommand,
    crdt::{CrdtOp, CrdtState},
};

/// What a command does to its key.
pub(super) struct CrdtCommand {
    pub(super) key: Bytes,
    pub(super) operation: CrdtOp,
    /// As a put's.
    pub(super) ttl_ms: Option<u64>,
    /// Whether `ttl_ms` replaces the key's expiry. Otherwise it applies only if the command starts the key.
    pub(super) sets_expiry: bool,
    /// As a touch's.
    pub(super) if_version: Option<Version>,
}

impl CrdtCommand {
    /// Whether it stores what a restore or a conversion has brought.
    pub(super) fn is_restored(&self) -> bool {
        matches!(self.operation, CrdtOp::AddAll(_) | CrdtOp::Assign(_))
    }

    /// Whether it needs free disk space.
    pub(super) fn adds(&self) -> bool {
        match &self.operation {
            CrdtOp::Replace { value, .. } => value.is_some(),
            CrdtOp::Edit(edit) => edit.steps.is_empty() || !edit.only_removes(),
            CrdtOp::Remove(_) | CrdtOp::Clear => false,
            CrdtOp::Add(_) | CrdtOp::AddAll(_) | CrdtOp::Increment(_) | CrdtOp::Touch | CrdtOp::Assign(_) => true,
        }
    }

    /// Whether its writer has found the key present.
    pub(super) fn has_seen_key(&self) -> bool {
        matches!(self.operation, CrdtOp::Touch | CrdtOp::Edit(Edit { has_seen_key: true, .. }))
    }
}

fn malformed(problem: String) -> Refused {
    Refused::Malformed { field: "operations", problem }
}

fn assignment(rule: MergeRule, key: Bytes, state: Option<Bytes>, ttl_ms: Option<u64>) -> Result<CrdtCommand, Refused> {
    let state = state.map(|state| CrdtState::decode(rule, state)).transpose();
    let state = state.map_err(|_| malformed(format!("has no state of the merge rule {rule}")))?;
    Ok(CrdtCommand {
        key,
        operation: CrdtOp::Assign(state.unwrap_or_default()),
        ttl_ms,
        sets_expiry: true,
        if_version: None,
    })
}

/// The command that makes a value equal to the one that a conversion copies.
pub(super) fn of_copy(rule: MergeRule, mut command: WriteCommand) -> Result<CrdtCommand, Refused> {
    match command.operations.pop() {
        Some(Operation::Put { key, value, ttl_ms, .. }) => assignment(rule, key, Some(value), ttl_ms),
        Some(Operation::Delete { key, .. }) => assignment(rule, key, None, None),
        _ => Err(malformed("has no copied row".to_owned())),
    }
}

/// Several puts of one key, which only a restore sends: the frontend refuses batches.
fn of_restored_values(operations: &[Operation]) -> Option<CrdtCommand> {
    let [Operation::Put { key, ttl_ms, .. }, _, ..] = operations else { return None };
    let value = |operation: &Operation| match operation {
        Operation::Put { key: other, value, .. } if other == key => Some(value.clone()),
        _ => None,
    };
    let operation = CrdtOp::AddAll(operations.iter().map(value).collect::<Option<_>>()?);
    Some(CrdtCommand { key: key.clone(), operation, ttl_ms: *ttl_ms, sets_expiry: true, if_version: None })
}

pub(super) fn of_write(rule: MergeRule, command: WriteCommand) -> Result<CrdtCommand, Refused> {
    use MergeRule::{Counter, Set, Siblings, Typed};
    if matches!(rule, Set | Siblings)
        && let Some(restored) = of_restored_values(&command.operations)
    {
        return Ok(restored);
    }
    let Ok([operation]) = <[Operation; 1]>::try_from(command.operations) else {
        return Err(malformed("an ap keyspace takes one operation at a time: send several writes".to_owned()));
    };
    let key = operation.key().clone();
    let keeping =
        |operation| CrdtCommand { key: key.clone(), operation, ttl_ms: None, sets_expiry: false, if_version: None };
    let setting = |operation, ttl_ms| CrdtCommand { ttl_ms, sets_expiry: true, ..keeping(operation) };
    Ok(match (rule, operation) {
        (_, Operation::Touch { ttl_ms, if_version, .. }) => {
            CrdtCommand { if_version, ..setting(CrdtOp::Touch, ttl_ms) }
        }
        (Counter | Typed, Operation::Increment { delta, return_previous: false, .. }) => {
            keeping(CrdtOp::Increment(delta))
        }
        (Counter | Set | Typed, Operation::Delete { condition: Condition::Always, return_previous: false, .. }) => {
            keeping(CrdtOp::Clear)
        }
        // Only a restore sends this: the frontend takes a causal context only for siblings.
        (Counter | Typed, Operation::Put { key, value, ttl_ms, condition: Condition::Seen(_), .. }) => {
            assignment(rule, key, Some(value), ttl_ms)?
        }
        (Set, Operation::Put { value, ttl_ms, condition: Condition::Always, return_previous: false, .. }) => {
            CrdtCommand { sets_expiry: ttl_ms.is_some(), ..setting(CrdtOp::Add(value), ttl_ms) }
        }
        (Set, Operation::Delete { condition: Condition::Value(element), return_previous: false, .. }) => {
            keeping(CrdtOp::Remove(element))
        }
        (Siblings, Operation::Put { value, ttl_ms, condition: Condition::Seen(seen), return_previous: false, .. }) => {
            setting(CrdtOp::Replace { seen, value: Some(value) }, ttl_ms)
        }
        (Siblings, Operation::Delete { condition: Condition::Seen(seen), return_previous: false, .. }) => {
            keeping(CrdtOp::Replace { seen, value: None })
        }
        (Typed, Operation::Put { value, ttl_ms, condition: Condition::Always, return_previous: false, .. }) => {
            let step = Step { name: Bytes::new(), action: Action::Put(value) };
            setting(CrdtOp::Edit(Edit::replacement(None, vec![step])), ttl_ms)
        }
        (Typed, Operation::Edit { changes, ttl_ms, .. }) => {
            let edit = Edit::decode(changes).map_err(|error| malformed(error.to_string()))?;
            CrdtCommand { sets_expiry: edit.sets_expiry, ..setting(CrdtOp::Edit(edit), ttl_ms) }
        }
        _ => return Err(malformed(format!("this operation is not supported by a keyspace that merges by {rule}"))),
    })
}
