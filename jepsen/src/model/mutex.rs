//! Sequential model of a mutex without owners: `acquire` needs it free, and `release` needs it held.

use super::{InvalidOperation, Model, unknown_operation};
use crate::history::Operation;

/// A mutex that starts free. The state, and a call, say whether it is held afterwards.
#[derive(Clone, Copy, Debug, Default)]
pub struct MutexModel;

impl Model for MutexModel {
    type State = bool;
    type Call = bool;

    fn initial(&self) -> bool {
        false
    }

    fn call(&self, operation: &Operation) -> Result<Option<bool>, InvalidOperation> {
        let acquires = match operation.name.as_str() {
            "acquire" => true,
            "release" => false,
            _ => return Err(unknown_operation(operation, "acquire, release")),
        };
        Ok(operation.may_have_happened().then_some(acquires))
    }

    fn step(&self, is_held: &bool, acquires: &bool) -> Option<bool> {
        (is_held != acquires).then_some(*acquires)
    }

    fn is_read(&self, _acquires: &bool) -> bool {
        false
    }

    fn describe(&self, is_held: &bool) -> String {
        if *is_held { "held" } else { "free" }.to_owned()
    }
}
