//! Writes of keyspaces where the last writer does not simply win: each merge rule has verbs of its own.
//!
//! | rule | writes | a delete |
//! |---|---|---|
//! | `siblings` | put and delete, each with the context of what was read | replaces what was read by nothing |
//! | `counter` | increment | begins anew: what is seen of it counts no more |
//! | `set` | add and remove | removes every element that is seen |
//!
//! **Invariant.** What is not for a rule is refused with what is.

use super::{context, malformed};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, MergeRule, Refused, frame};
use kvorum_storage::{Condition, Operation};

/// What a write asks for besides its change, and which of it a rule can have.
struct WriteOptions {
    condition: frame::Condition,
    ttl_ms: Option<u64>,
    return_previous: bool,
}

/// One operation of a keyspace with a merge rule; `key` is its placement key, and the limits were checked.
///
/// # Errors
/// The rule has no such write.
pub fn operation(
    operation: frame::Operation,
    key: Bytes,
    keyspace: KeyspaceId,
    rule: MergeRule,
) -> Result<Operation, Refused> {
    let condition_of = |options: WriteOptions, key: &Bytes| options.condition(rule, keyspace, key);
    match (rule, operation) {
        (MergeRule::Siblings, frame::Operation::Put { value, condition, ttl_ms, return_previous, .. }) => {
            let condition = condition_of(WriteOptions { condition, ttl_ms, return_previous }, &key)?;
            Ok(Operation::Put { key, value, ttl_ms: None, condition, return_previous: false })
        }
        (rule, frame::Operation::Delete { condition, return_previous, .. }) if rule != MergeRule::Lww => {
            let condition = condition_of(WriteOptions { condition, ttl_ms: None, return_previous }, &key)?;
            Ok(Operation::Delete { key, condition, return_previous: false })
        }
        (MergeRule::Counter, frame::Operation::Increment { delta, return_previous, .. }) => {
            condition_of(WriteOptions { condition: frame::Condition::None, ttl_ms: None, return_previous }, &key)?;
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
    /// The condition of a write, if it asks for nothing that its rule has not.
    fn condition(self, rule: MergeRule, keyspace: KeyspaceId, key: &[u8]) -> Result<Condition, Refused> {
        if self.ttl_ms.is_some() {
            let problem =
                format!("is for keyspaces where the last writer wins, and this one merges by {rule}: leave it out");
            return Err(malformed("ttl_ms", problem));
        }
        if self.return_previous {
            let problem = "is not for an ap keyspace, where nobody knows what is replaced: read the key first";
            return Err(malformed("return_previous", problem));
        }
        match (rule, self.condition) {
            (MergeRule::Siblings, frame::Condition::Seen(seen)) => {
                context::decode(seen, keyspace, key).map(Condition::Seen)
            }
            (MergeRule::Siblings, frame::Condition::None) => {
                let problem = "is missing: a write replaces what its writer has read, and leaves the rest beside it. Read \
                               the key, and write with the context of that answer, also if nothing was found";
                Err(malformed("context", problem))
            }
            (_, frame::Condition::None) => Ok(Condition::Always),
            (rule, frame::Condition::Seen(_)) => {
                let problem =
                    format!("is for keyspaces that merge by siblings, and this one merges by {rule}: leave it out");
                Err(malformed("context", problem))
            }
            (_, _) => {
                let problem = "is not for an ap keyspace, whose replicas write before they agree: leave it out, or use a \
                               cp keyspace";
                Err(malformed("condition", problem))
            }
        }
    }
}

/// A write of another rule.
fn unsupported_operation(rule: MergeRule, operation: &frame::Operation) -> Refused {
    let (field, required_rule) = match operation {
        frame::Operation::Put { .. } | frame::Operation::Delete { .. } => ("put", "lww or siblings"),
        frame::Operation::Increment { .. } => ("increment", "counter, or a cp keyspace"),
        frame::Operation::Add { .. } => ("add", "set"),
        frame::Operation::Remove { .. } => ("remove", "set"),
    };
    let instead = match rule {
        MergeRule::Lww | MergeRule::Siblings => "put a value here",
        MergeRule::Counter => "increment the key, or delete it to begin anew",
        MergeRule::Set => "add and remove elements",
    };
    malformed(
        field,
        format!("is not for a keyspace that merges by {rule}: {instead}, or use one that merges by {required_rule}"),
    )
}
