//! A brute-force linearizability checker for registers, without optimizations, used as the reference.
//!
//! An operation may come next if no remaining operation ended before it began.

use kvorum_jepsen::history::{History, Operation, Outcome, Value};
use std::collections::BTreeSet;

/// Whether each key's operations have a valid linearization.
pub fn is_linearizable(history: &History) -> bool {
    let keys: BTreeSet<Option<&str>> = history.operations.iter().map(|operation| operation.key.as_deref()).collect();
    keys.into_iter().all(|key| {
        let is_relevant = |operation: &&Operation| match operation.outcome {
            Outcome::Ok => true,
            Outcome::Fail => false,
            Outcome::Unknown => operation.name != "read",
        };
        let on_key = history.operations.iter().filter(|operation| operation.key.as_deref() == key);
        let operations: Vec<&Operation> = on_key.filter(is_relevant).collect();
        let left = vec![true; operations.len()];
        has_order(&operations, left, Value::Nil, &mut BTreeSet::new())
    })
}

fn has_order(
    operations: &[&Operation],
    left: Vec<bool>,
    value: Value,
    tried: &mut BTreeSet<(Vec<bool>, Value)>,
) -> bool {
    let remaining: Vec<usize> = (0..operations.len()).filter(|at| left[*at]).collect();
    if remaining.iter().all(|at| !operations[*at].is_ok()) {
        return true;
    }
    if !tried.insert((left.clone(), value.clone())) {
        return false;
    }
    remaining.iter().any(|at| {
        let may_come_next = remaining.iter().all(|other| !operations[*other].precedes(operations[*at]));
        let Some(next) = apply(operations[*at], &value).filter(|_| may_come_next) else { return false };
        let mut left = left.clone();
        left[*at] = false;
        has_order(operations, left, next, tried)
    })
}

fn apply(operation: &Operation, value: &Value) -> Option<Value> {
    match operation.name.as_str() {
        "read" => (operation.result == *value).then(|| value.clone()),
        "write" => Some(operation.argument.clone()),
        "cas" => {
            let [from, to] = operation.argument.as_list().unwrap() else { panic!("a swap has two values") };
            let swaps = from == value;
            let reported = match operation.result {
                Value::Bool(swapped) => Some(swapped),
                _ => operation.is_ok().then_some(true),
            };
            if reported.is_some_and(|swapped| swapped != swaps) {
                return None;
            }
            Some(if swaps { to.clone() } else { value.clone() })
        }
        other => panic!("a register has no {other}"),
    }
}
