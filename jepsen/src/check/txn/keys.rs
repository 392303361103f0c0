//! Indexes the steps of a history's transactions by key.
//!
//! **Invariant.** Only committed transactions have reads. A value names the one transaction that may have written it.

use crate::{
    check::report::InvalidHistory,
    history::{Function, History, Operation, Step, Value},
};
use std::collections::BTreeMap;

/// A read or write of one key. An empty list is read as nil.
#[derive(Clone, Copy)]
pub struct Access<'a> {
    pub by: &'a Operation,
    pub is_write: bool,
    pub value: &'a Value,
}

/// Where a value came from.
#[derive(Clone, Copy)]
pub struct Write<'a> {
    pub by: &'a Operation,
    /// What the same transaction wrote to the key just before.
    pub previous: Option<&'a Value>,
    /// Whether it is the transaction's last write to the key.
    pub is_final: bool,
}

/// Everything that happened to one key.
pub struct Key<'a> {
    pub name: &'a Value,
    /// By transaction, then in program order.
    pub accesses: Vec<Access<'a>>,
    pub writes: BTreeMap<&'a Value, Write<'a>>,
}

impl<'a> Key<'a> {
    /// The accesses of each transaction.
    pub fn transactions(&self) -> impl Iterator<Item = &[Access<'a>]> {
        self.accesses.chunk_by(|a, b| a.by.id == b.by.id)
    }

    pub fn reads(&self) -> impl DoubleEndedIterator<Item = &Access<'a>> {
        self.accesses.iter().filter(|access| !access.is_write)
    }

    fn add_write(&mut self, by: &'a Operation, step: Step<'a>) -> Result<(), InvalidHistory> {
        let own = self.accesses.iter().rev().take_while(|access| access.by.id == by.id);
        let previous = own.filter(|access| access.is_write).map(|access| access.value).next();
        if let Some(write) = previous.and_then(|value| self.writes.get_mut(value)) {
            write.is_final &= write.by.id != by.id;
        }
        match self.writes.get(step.value).map(|write| write.by) {
            // A failed attempt may be repeated with the same values.
            Some(_) if !by.may_have_happened() => return Ok(()),
            Some(other) if other.may_have_happened() && (other.id != by.id || step.function == Function::Append) => {
                let line = by.line;
                let first = other.line;
                return Err(InvalidHistory(format!(
                    "line {line}: value: {step} repeats a write of line {first}: write each value to a key only once"
                )));
            }
            _ => {}
        }
        self.writes.insert(step.value, Write { by, previous, is_final: true });
        Ok(())
    }
}

/// Indexes a history whose writes all use `writing`.
pub fn index(history: &History, writing: Function) -> Result<Vec<Key<'_>>, InvalidHistory> {
    let mut keys: BTreeMap<&Value, Key> = BTreeMap::new();
    for by in &history.operations {
        for step in steps(by, writing)? {
            let new = || Key { name: step.key, accesses: Vec::new(), writes: BTreeMap::new() };
            let key = keys.entry(step.key).or_insert_with(new);
            let is_write = step.function != Function::Read;
            if is_write {
                key.add_write(by, step)?;
            }
            let is_empty = writing == Function::Append && !is_write && step.value.as_list() == Some(&[]);
            if is_write || by.is_ok() {
                key.accesses.push(Access { by, is_write, value: if is_empty { &Value::Nil } else { step.value } });
            }
        }
    }
    Ok(keys.into_values().collect())
}

/// The steps of the result if the transaction committed, otherwise those of the invocation.
fn steps(operation: &Operation, writing: Function) -> Result<Vec<Step<'_>>, InvalidHistory> {
    let Operation { line, name, argument, result, .. } = operation;
    let invalid = |reason: String| InvalidHistory(format!("line {line}: value: {reason}"));
    if let Some(key) = &operation.key {
        return Err(InvalidHistory(format!("line {line}: key: {key:?} on a transaction: name keys in its steps")));
    }
    let has_result = operation.is_ok() && !result.is_nil();
    let value = if has_result { result } else { argument };
    let expected = match writing {
        Function::Append => "[r key list] or [append key element]",
        Function::Read | Function::Write => "[r key value] or [w key value]",
    };
    let members = match value {
        Value::List(members) => members.as_slice(),
        Value::Nil if !operation.is_ok() => &[],
        _ => return Err(invalid(format!("{value} of {name} is not a list of steps {expected}"))),
    };
    let is_valid = |step: &Step| match step.function {
        Function::Read => writing == Function::Write || matches!(step.value, Value::Nil | Value::List(_)),
        function => function == writing && !step.value.is_nil(),
    };
    let parse = |member| match Step::parse(member).filter(is_valid) {
        Some(step) if step.function == Function::Read && operation.is_ok() && !has_result => {
            Err(invalid("the transaction reads, but its completion has no value: repeat the steps there".to_owned()))
        }
        Some(step) => Ok(step),
        None => Err(invalid(format!("{member} is not a step {expected}"))),
    };
    members.iter().map(parse).collect()
}
