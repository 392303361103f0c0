//! Sequential models: the specifications that linearizability is checked against.
//!
//! `call` converts an operation to a call, and `step` applies it to a state or refuses it. A model has no notion of
//! time, clients or keys: [`crate::check`] splits a history by key and searches for an order that the model allows. To
//! add a model, implement [`Model`] and add it to the registry of checks.
//!
//! **Invariant.** `step` is pure. An indeterminate call steps as if it happened; the search decides whether it did.

mod counter;
mod kv;
mod mutex;
mod register;
mod set;

pub use counter::{CounterModel, number_of, step_of};
pub use kv::KvModel;
pub use mutex::MutexModel;
pub use register::{RegisterCall, RegisterModel};
pub use set::{SetModel, elements};

use crate::history::{Operation, Value};
use std::hash::Hash;

/// A sequential object.
pub trait Model: Sync {
    /// The object's state.
    type State: Clone + Eq + Ord + Hash + Send + Sync;
    /// An operation, as far as it matters to the state.
    type Call: Clone + Send + Sync;

    /// The initial state.
    fn initial(&self) -> Self::State;

    /// Converts an operation to a call. `None` if it carries no information: a failed operation, or a read without a
    /// result. Fails if the model does not support the operation.
    fn call(&self, operation: &Operation) -> Result<Option<Self::Call>, InvalidOperation>;

    /// The state after the call; `None` if the call cannot have happened in this state.
    fn step(&self, state: &Self::State, call: &Self::Call) -> Option<Self::State>;

    /// Whether the call never changes the state.
    fn is_read(&self, call: &Self::Call) -> bool;

    /// Whether the indeterminate `call` could help to explain one of `kept`. Returning true is always safe; returning
    /// false gives shorter counterexamples.
    fn may_explain(&self, _call: &Self::Call, _kept: &[Self::Call]) -> bool {
        true
    }

    /// The approximate memory of a memoized state, in bytes.
    fn state_bytes(&self, _state: &Self::State) -> u64 {
        128
    }

    /// Formats a state for reports.
    fn describe(&self, state: &Self::State) -> String;
}

/// An operation that a model does not support.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidOperation {
    #[error("line {line}: operation: {name:?} is none of {known}")]
    Unknown { line: usize, name: String, known: &'static str },
    #[error("line {line}: value: {value} of {name} is not {expected}")]
    Value { line: usize, name: String, value: Value, expected: &'static str },
}

pub(crate) fn unknown_operation(operation: &Operation, known: &'static str) -> InvalidOperation {
    InvalidOperation::Unknown { line: operation.line, name: operation.name.clone(), known }
}

pub(crate) fn invalid_value(operation: &Operation, value: &Value, expected: &'static str) -> InvalidOperation {
    InvalidOperation::Value { line: operation.line, name: operation.name.clone(), value: value.clone(), expected }
}

#[cfg(test)]
pub(crate) mod testing {
    //! Operations for tests of models.

    use super::{Operation, Value};
    use crate::history::Outcome;

    pub fn operation(name: &str, argument: Value, outcome: Outcome, result: Value) -> Operation {
        Operation {
            id: 0,
            line: 1,
            process: 1,
            session: None,
            name: name.to_owned(),
            key: None,
            argument,
            level: None,
            invoked_ns: 1,
            ended_ns: Some(2),
            outcome,
            result,
            error: None,
            receipt: None,
        }
    }
}
