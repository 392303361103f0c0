//! Sequential model of a counter: `increment` (by one or by its argument, optionally returning the new value) and
//! `read`.
//!
//! For histories too concurrent to search, `check/counter.rs` checks bounds instead.

use super::{InvalidOperation, Model, invalid_value, unknown_operation};
use crate::history::{Operation, Outcome, Value};

/// An integer counter that starts at 0.
#[derive(Clone, Copy, Debug, Default)]
pub struct CounterModel;

/// A call on a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CounterCall {
    /// A read that returned this value.
    Read(i64),
    /// An increment, and the new value if it was returned.
    Add(i64, Option<i64>),
}

/// The amount of an `increment`.
pub fn step_of(operation: &Operation) -> Result<i64, InvalidOperation> {
    match &operation.argument {
        Value::Nil => Ok(1),
        Value::Int(step) => Ok(*step),
        other => Err(invalid_value(operation, other, "a number")),
    }
}

/// The number in an operation's result; `None` for nil, which a read treats as 0.
pub fn number_of(operation: &Operation) -> Result<Option<i64>, InvalidOperation> {
    match &operation.result {
        Value::Nil => Ok(None),
        Value::Int(number) => Ok(Some(*number)),
        other => Err(invalid_value(operation, other, "a number")),
    }
}

impl Model for CounterModel {
    type State = i64;
    type Call = CounterCall;

    fn initial(&self) -> i64 {
        0
    }

    fn call(&self, operation: &Operation) -> Result<Option<CounterCall>, InvalidOperation> {
        let is_known = operation.outcome == Outcome::Ok;
        Ok(match (operation.name.as_str(), operation.outcome) {
            (_, Outcome::Fail) | ("read" | "get", Outcome::Unknown) => None,
            ("read" | "get", Outcome::Ok) => Some(CounterCall::Read(number_of(operation)?.unwrap_or(0))),
            // Jepsen's `add` echoes its argument; only `increment` returns the new value.
            ("add", _) => Some(CounterCall::Add(step_of(operation)?, None)),
            ("increment", _) => {
                let returned = if is_known { number_of(operation)? } else { None };
                Some(CounterCall::Add(step_of(operation)?, returned))
            }
            _ => return Err(unknown_operation(operation, "increment, add, read, get")),
        })
    }

    fn step(&self, state: &i64, call: &CounterCall) -> Option<i64> {
        match call {
            CounterCall::Read(number) => (state == number).then_some(*state),
            CounterCall::Add(step, returned) => {
                let next = state.checked_add(*step)?;
                returned.is_none_or(|returned| returned == next).then_some(next)
            }
        }
    }

    fn is_read(&self, call: &CounterCall) -> bool {
        matches!(call, CounterCall::Read(_))
    }

    fn describe(&self, state: &i64) -> String {
        state.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::{super::testing::operation, *};

    #[test]
    fn increments_add_and_return_the_new_value() {
        let call = |operation: &Operation| CounterModel.call(operation).unwrap().unwrap();
        let returned = call(&operation("increment", Value::Nil, Outcome::Ok, 5.into()));
        assert_eq!((CounterModel.step(&4, &returned), CounterModel.step(&5, &returned)), (Some(5), None));
        let by_three = call(&operation("add", 3.into(), Outcome::Ok, 3.into()));
        assert_eq!(CounterModel.step(&4, &by_three), Some(7));
        assert_eq!(CounterModel.step(&i64::MAX, &by_three), None, "no wrapping");
        assert_eq!(CounterModel.step(&0, &call(&operation("read", Value::Nil, Outcome::Ok, Value::Nil))), Some(0));
    }
}
