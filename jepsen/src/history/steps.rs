//! The steps of a transaction in Elle's notation: `[["r", "x", [1]], ["append", "x", 2], ["w", "y", 3]]`.

use super::value::Value;
use std::fmt;

/// A longer list is shown by its last members.
const SHOWN_MEMBERS_MAX: usize = 40;

/// What a step does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Function {
    /// `r`: reads a register or a whole list.
    Read,
    /// `w`: overwrites a register.
    Write,
    /// `append`: adds an element to the end of a list.
    Append,
}

/// One read or write of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step<'a> {
    /// What it does.
    pub function: Function,
    /// The key.
    pub key: &'a Value,
    /// What it writes, or what it read. The reads of an invocation have nil.
    pub value: &'a Value,
}

impl<'a> Step<'a> {
    /// Parses one step. A read may leave out its value.
    #[must_use]
    pub fn parse(step: &'a Value) -> Option<Self> {
        let (name, key, value) = match step.as_list()? {
            [name, key] => (name, key, &Value::Nil),
            [name, key, value] => (name, key, value),
            _ => return None,
        };
        let function = match name.as_text()? {
            "r" => Function::Read,
            "w" => Function::Write,
            "append" => Function::Append,
            _ => return None,
        };
        Some(Step { function, key, value })
    }

    /// The steps of a transaction; `None` if the value is anything else, or has no steps.
    #[must_use]
    pub fn all(value: &'a Value) -> Option<Vec<Self>> {
        value.as_list().filter(|steps| !steps.is_empty())?.iter().map(Step::parse).collect()
    }
}

/// Formats as `r x [1 2]` or `append x 3`.
impl fmt::Display for Step<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self.function {
            Function::Read => "r",
            Function::Write => "w",
            Function::Append => "append",
        };
        write!(f, "{name} {} ", self.key.to_name())?;
        match self.value.as_list().filter(|members| members.len() > SHOWN_MEMBERS_MAX) {
            Some(members) => {
                let last: Vec<String> =
                    members[members.len() - SHOWN_MEMBERS_MAX..].iter().map(Value::to_string).collect();
                write!(f, "[… {}]", last.join(" "))
            }
            None => write!(f, "{}", self.value),
        }
    }
}
