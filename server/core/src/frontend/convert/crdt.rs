//! Validates writes to CRDT keyspaces. Each merge rule supports its own operations:
//!
//! | rule | writes | a delete |
//! |---|---|---|
//! | `siblings` | put and delete, each with the context of what was read | removes the siblings that were read |
//! | `counter` | increment | resets the observed increments |
//! | `set` | add and remove | removes every observed element |
//! | `typed` | put, increment and edit | removes all that was observed |
//!
//! Each also takes a touch.
//!
//! **Invariant.** An unsupported operation is refused with an error that names the supported ones.

use super::{causal_context, malformed};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, MergeRule, Refused, frame};
use kvorum_storage::{Condition, Operation};

/// The options of a write, which not every merge rule supports.
struct WriteOptions {
    condition: frame::Condition,
    return_previous: bool,
}

/// Converts an operation for a CRDT keyspace. `key` is the placement key; limits are already checked.
///
/// # Errors
/// The merge rule does not support the operation.
pub fn operation(
    operation: frame::Operation,
    key: Bytes,
    keyspace: KeyspaceId,
    rule: MergeRule,
) -> Result<Operation, Refused> {
    let condition_of = |options: WriteOptions, key: &Bytes| options.condition(rule, keyspace, key);
    match (rule, operation) {
        (
            MergeRule::Siblings | MergeRule::Typed,
            frame::Operation::Put { value, condition, ttl_ms, return_previous, .. },
        ) => {
            let condition = condition_of(WriteOptions { condition, return_previous }, &key)?;
            Ok(Operation::Put { key, value, ttl_ms, condition, return_previous: false })
        }
        (_, frame::Operation::Touch { ttl_ms, if_version, .. }) => Ok(Operation::Touch { key, ttl_ms, if_version }),
        (MergeRule::Typed, frame::Operation::Edit { changes, ttl_ms, .. }) => {
            Ok(Operation::Edit { key, changes, ttl_ms })
        }
        (rule, frame::Operation::Delete { condition, return_previous, .. }) if rule != MergeRule::Lww => {
            let condition = condition_of(WriteOptions { condition, return_previous }, &key)?;
            Ok(Operation::Delete { key, condition, return_previous: false })
        }
        (MergeRule::Counter | MergeRule::Typed, frame::Operation::Increment { delta, return_previous, .. }) => {
            condition_of(WriteOptions { condition: frame::Condition::None, return_previous }, &key)?;
            Ok(Operation::Increment { key, delta, return_previous: false })
        }
        (MergeRule::Set, frame::Operation::Add { element, .. }) => {
            let condition = Condition::Always;
            Ok(Operation::Put { key, value: element, ttl_ms: None, condition, return_previous: false })
        }
        (MergeRule::Set, frame::Operation::Remove { element, .. }) => {
            Ok(Operation::Delete { key, condition: Condition::Value(element), return_previous: false })
        }
        (rule, operation) => Err(unsupported_operation(rule, &operation)),
    }
}

impl WriteOptions {
    /// Checks the options against the merge rule and returns the write's condition.
    fn condition(self, rule: MergeRule, keyspace: KeyspaceId, key: &[u8]) -> Result<Condition, Refused> {
        if self.return_previous {
            let problem = "is not supported in an ap keyspace, where the replaced value is unknown: read the key first";
            return Err(malformed("return_previous", problem));
        }
        match (rule, self.condition) {
            (MergeRule::Siblings, frame::Condition::Seen(seen)) => {
                causal_context::decode(seen, keyspace, key).map(Condition::Seen)
            }
            (MergeRule::Siblings, frame::Condition::None) => {
                let problem = "is missing: a write replaces only the siblings that its client has read. Read the key, and write \
                     with the context of that response, even if nothing was found";
                Err(malformed("context", problem))
            }
            (_, frame::Condition::None) => Ok(Condition::Always),
            (rule, frame::Condition::Seen(_)) => {
                let problem =
                    format!("is for keyspaces that merge by siblings, and this one merges by {rule}: leave it out");
                Err(malformed("context", problem))
            }
            (_, _) => {
                let problem = "is not supported in an ap keyspace, whose replicas write without consensus: leave it out, or use \
                     a cp keyspace";
                Err(malformed("condition", problem))
            }
        }
    }
}

/// The error for an operation that belongs to another merge rule.
fn unsupported_operation(rule: MergeRule, operation: &frame::Operation) -> Refused {
    let (field, required_rule) = match operation {
        frame::Operation::Put { .. } | frame::Operation::Delete { .. } => ("put", "lww, typed or siblings"),
        frame::Operation::Increment { .. } => ("increment", "counter or typed, or a cp keyspace"),
        frame::Operation::Touch { .. } | frame::Operation::Edit { .. } => ("edit", "typed"),
        frame::Operation::Add { .. } => ("add", "set"),
        frame::Operation::Remove { .. } => ("remove", "set"),
    };
    let instead = match rule {
        MergeRule::Lww | MergeRule::Siblings => "put a value here",
        MergeRule::Counter => "increment the key, or delete it to reset it",
        MergeRule::Set => "add and remove elements",
        MergeRule::Typed => "use the Redis commands SADD and SREM",
    };
    malformed(
        field,
        format!("is not for a keyspace that merges by {rule}: {instead}, or use one that merges by {required_rule}"),
    )
}
