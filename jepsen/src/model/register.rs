//! Sequential model of a register: `read` (`get`), `write` (`put`), `delete`, and `cas` with `[from to]`.
//!
//! A completed `cas` swapped unless its result is `false`, which shows that the register did not hold `from`. An
//! unwritten key holds nil.
//!
//! **Invariant.** A read that returns nil observed an absent key; a read without a result carries no information.

use super::{InvalidOperation, Model, invalid_value, unknown_operation};
use crate::history::{Operation, Outcome, Value};

/// A compare-and-swap register.
#[derive(Clone, Debug, Default)]
pub struct RegisterModel {
    /// The initial value.
    pub initial: Value,
}

/// A call on a register.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegisterCall {
    /// A read that returned this value.
    Read(Value),
    /// A write of this value.
    Write(Value),
    /// A successful CAS from the first value to the second.
    Swap(Value, Value),
    /// A failed CAS: the register did not hold this value.
    Differs(Value),
    /// An indeterminate CAS: swaps if the register holds the first value.
    MaybeSwap(Value, Value),
}

impl RegisterModel {
    /// The two values of a `cas`.
    fn pair(operation: &Operation) -> Result<(Value, Value), InvalidOperation> {
        match operation.argument.as_list() {
            Some([from, to]) => Ok((from.clone(), to.clone())),
            _ => Err(invalid_value(operation, &operation.argument, "[from to]")),
        }
    }
}

impl Model for RegisterModel {
    type State = Value;
    type Call = RegisterCall;

    fn initial(&self) -> Value {
        self.initial.clone()
    }

    fn call(&self, operation: &Operation) -> Result<Option<RegisterCall>, InvalidOperation> {
        if operation.outcome == Outcome::Fail {
            return Ok(None);
        }
        let is_known = operation.outcome == Outcome::Ok;
        Ok(match operation.name.as_str() {
            "read" | "get" => is_known.then(|| RegisterCall::Read(operation.result.clone())),
            "write" | "put" => Some(RegisterCall::Write(operation.argument.clone())),
            "delete" => Some(RegisterCall::Write(Value::Nil)),
            "cas" => {
                let (from, to) = Self::pair(operation)?;
                Some(match (is_known, &operation.result) {
                    (false, _) => RegisterCall::MaybeSwap(from, to),
                    (true, Value::Bool(false)) => RegisterCall::Differs(from),
                    (true, _) => RegisterCall::Swap(from, to),
                })
            }
            _ => return Err(unknown_operation(operation, "read, get, write, put, delete, cas")),
        })
    }

    fn step(&self, state: &Value, call: &RegisterCall) -> Option<Value> {
        match call {
            RegisterCall::Read(value) => (state == value).then(|| state.clone()),
            RegisterCall::Write(value) => Some(value.clone()),
            RegisterCall::Swap(from, to) => (state == from).then(|| to.clone()),
            RegisterCall::Differs(from) => (state != from).then(|| state.clone()),
            RegisterCall::MaybeSwap(from, to) => Some(if state == from { to.clone() } else { state.clone() }),
        }
    }

    fn is_read(&self, call: &RegisterCall) -> bool {
        matches!(call, RegisterCall::Read(_) | RegisterCall::Differs(_))
    }

    fn may_explain(&self, call: &RegisterCall, kept: &[RegisterCall]) -> bool {
        let (RegisterCall::Write(written) | RegisterCall::Swap(_, written) | RegisterCall::MaybeSwap(_, written)) =
            call
        else {
            return false;
        };
        kept.iter().any(|other| match other {
            RegisterCall::Read(needed) | RegisterCall::Swap(needed, _) | RegisterCall::MaybeSwap(needed, _) => {
                written == needed
            }
            RegisterCall::Differs(from) => written != from,
            RegisterCall::Write(_) => false,
        })
    }

    fn describe(&self, state: &Value) -> String {
        state.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::{super::testing::operation, *};

    fn pair(from: i64, to: i64) -> Value {
        Value::List(vec![from.into(), to.into()])
    }

    fn after(state: Value, operation: &Operation) -> Option<Value> {
        let model = RegisterModel::default();
        model.step(&state, &model.call(operation).unwrap().unwrap())
    }

    #[test]
    fn read_returns_the_current_value() {
        let read = operation("read", Value::Nil, Outcome::Ok, 3.into());
        assert_eq!(after(3.into(), &read), Some(3.into()));
        assert_eq!(after(4.into(), &read), None);
        let nothing = operation("get", Value::Nil, Outcome::Ok, Value::Nil);
        assert_eq!(after(Value::Nil, &nothing), Some(Value::Nil));
        assert_eq!(after(3.into(), &nothing), None, "nil is an answer");
        assert_eq!(after(4.into(), &operation("delete", Value::Nil, Outcome::Ok, Value::Nil)), Some(Value::Nil));
    }

    #[test]
    fn cas_outcomes_constrain_the_state() {
        let swapped = operation("cas", pair(1, 2), Outcome::Ok, Value::Nil);
        assert_eq!((after(1.into(), &swapped), after(3.into(), &swapped)), (Some(2.into()), None));
        let differed = operation("cas", pair(1, 2), Outcome::Ok, Value::Bool(false));
        assert_eq!((after(1.into(), &differed), after(3.into(), &differed)), (None, Some(3.into())));
        let unknown = operation("cas", pair(1, 2), Outcome::Unknown, Value::Nil);
        assert_eq!((after(1.into(), &unknown), after(3.into(), &unknown)), (Some(2.into()), Some(3.into())));
    }

    #[test]
    fn failed_operations_and_unanswered_reads_are_ignored() {
        let model = RegisterModel::default();
        assert_eq!(model.call(&operation("write", 1.into(), Outcome::Fail, Value::Nil)), Ok(None));
        assert_eq!(model.call(&operation("read", Value::Nil, Outcome::Unknown, Value::Nil)), Ok(None));
        assert!(
            model
                .call(&operation("push", 1.into(), Outcome::Ok, Value::Nil))
                .unwrap_err()
                .to_string()
                .contains("\"push\"")
        );
        assert!(
            model
                .call(&operation("cas", 1.into(), Outcome::Ok, Value::Nil))
                .unwrap_err()
                .to_string()
                .contains("[from to]")
        );
    }
}
