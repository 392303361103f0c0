//! What the libraries that are written in Rust share: their arguments, results and errors.

use crate::limits::{Abort, Limits};
use mlua::{Lua, LuaString, MultiValue, Value};

/// Of nested tables in JSON or MessagePack.
pub const DEPTH_MAX: usize = 1_000;
/// What one call may return, as in Lua 5.1.
const RESULTS_MAX: usize = 8_000;

pub enum Error {
    /// The script can catch it.
    Invalid(String),
    Aborted(mlua::Error),
}

impl From<mlua::Error> for Error {
    fn from(error: mlua::Error) -> Self {
        Error::Aborted(error)
    }
}

pub type Result<T> = std::result::Result<T, Error>;
pub type LibraryFunction = fn(&Invocation<'_>) -> Result<Vec<Value>>;

pub fn invalid(problem: &str) -> Error {
    Error::Invalid(problem.to_owned())
}

/// One call of a library's function. Positions count from 1.
pub struct Invocation<'a> {
    pub lua: &'a Lua,
    pub limits: &'a Limits,
    pub name: &'static str,
    pub arguments: MultiValue,
}

impl Invocation<'_> {
    pub fn bad_argument(&self, position: usize, why: &str) -> Error {
        Error::Invalid(format!("bad argument #{position} to '{}' ({why})", self.name))
    }

    pub fn string(&self, position: usize) -> Result<LuaString> {
        self.lua.coerce_string(self.value(position))?.ok_or_else(|| self.wrong_type(position, "string"))
    }

    pub fn number(&self, position: usize) -> Result<f64> {
        self.lua.coerce_number(self.value(position))?.ok_or_else(|| self.wrong_type(position, "number"))
    }

    pub fn integer_or(&self, position: usize, default: i64) -> Result<i64> {
        if self.value(position).is_nil() { Ok(default) } else { Ok(self.number(position)? as i64) }
    }

    fn value(&self, position: usize) -> Value {
        self.arguments.get(position - 1).cloned().unwrap_or(Value::Nil)
    }

    fn wrong_type(&self, position: usize, expected: &str) -> Error {
        let found = self.arguments.get(position - 1).map_or("no value", Value::type_name);
        self.bad_argument(position, &format!("{expected} expected, got {found}"))
    }
}

pub fn add_result(results: &mut Vec<Value>, value: Value) -> Result<()> {
    if results.len() == RESULTS_MAX {
        return Err(Error::Invalid(format!("a call returns at most {RESULTS_MAX} values: unpack fewer at a time")));
    }
    results.push(value);
    Ok(())
}

/// A string that is being built, within the memory limit of the run.
pub struct Output<'a> {
    limits: &'a Limits,
    bytes: Vec<u8>,
}

impl<'a> Output<'a> {
    pub fn new(limits: &'a Limits) -> Self {
        Output { limits, bytes: Vec::new() }
    }

    pub fn position(&self) -> usize {
        self.bytes.len()
    }

    /// Also fails if the run must end.
    pub fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.limits.check()?;
        if self.bytes.len() + bytes.len() > self.limits.memory_bytes_max {
            return Err(self.limits.abort(Abort::Memory).into());
        }
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    pub fn into_results(self, lua: &Lua) -> Result<Vec<Value>> {
        Ok(vec![Value::String(lua.create_string(self.bytes)?)])
    }
}
