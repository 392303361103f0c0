//! Session guarantee checker that uses only the values, which must be unique for each key.
//!
//! A write, or a read at `session` or `linearizable`, claims that its value is no older than any that its session has
//! seen under that key. Each claim is an edge between two values. The writes of a key have one order, so a cycle proves
//! that some session went back, whatever the versions in the receipts say.
//!
//! ```text
//!   session 1: write a, write b       a ──▶ b
//!   session 2: read b, read a         a ◀── b
//! ```
//!
//! **Invariant.** Absence is not unique, so each delete and each read of an absent key is a state of its own.

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report},
    writes::unfit,
};
use crate::history::{History, Operation, Value};
use kvorum_api::ReadLevel;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// What an operation wrote or found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum State<'a> {
    Present(&'a Value),
    /// With the id of the operation.
    Absent(usize),
}

/// Two operations of one session, of which the second must have the newer state.
type Claim<'a> = [&'a Operation; 2];

/// The claims about one key, by the state of their first operation.
type Claims<'a> = BTreeMap<State<'a>, Vec<Claim<'a>>>;

/// Checks every session of a history.
pub fn check(history: &History, _options: &Options) -> Result<Report, InvalidHistory> {
    let mut keys: BTreeMap<Option<&str>, Vec<&Operation>> = BTreeMap::new();
    let mut written = BTreeSet::new();
    for operation in history.operations.iter().filter(|operation| operation.may_have_happened()) {
        if !["read", "write", "delete"].contains(&operation.name.as_str()) {
            return Err(unfit(operation, "is no read, write or delete"));
        }
        if operation.name == "write" && !written.insert((&operation.key, &operation.argument)) {
            return Err(unfit(operation, "repeats a value"));
        }
        keys.entry(operation.key.as_deref()).or_default().push(operation);
    }
    let findings = keys.values().filter_map(|operations| check_key(operations)).collect();
    let checked = history.operations.iter().filter(|it| it.is_ok() && it.name == "read" && makes_claim(it)).count();
    Ok(Report::new("session-values", Coverage::of(history, checked, "read in a session"), findings, Vec::new()))
}

fn state_of(operation: &Operation) -> State<'_> {
    let value = if operation.name == "read" { &operation.result } else { &operation.argument };
    if value.is_nil() || operation.name == "delete" { State::Absent(operation.id) } else { State::Present(value) }
}

fn makes_claim(operation: &Operation) -> bool {
    matches!(operation.level, None | Some(ReadLevel::Session | ReadLevel::Linearizable))
}

/// The first violation among the operations of one key.
fn check_key(operations: &[&Operation]) -> Option<Finding> {
    let first_delete = operations.iter().find(|operation| operation.name == "delete");
    let mut claims = Claims::new();
    // For each session, its last operation with a claim and the weaker reads since.
    let mut sessions: BTreeMap<String, Vec<&Operation>> = BTreeMap::new();
    for operation in operations.iter().copied().filter(|operation| operation.is_ok()) {
        let key = operation.key.as_deref();
        let state = state_of(operation);
        let is_unwritten = matches!(state, State::Absent(_)) && first_delete.is_none_or(|it| operation.precedes(it));
        let seen = sessions.entry(operation.session_name()).or_default();
        for earlier in seen.extract_if(.., |earlier| makes_claim(operation) && earlier.precedes(operation)) {
            let before = state_of(earlier);
            if is_unwritten && matches!(before, State::Present(_)) {
                let what = format!("a session went back: {operation} after {earlier}, and nothing was deleted");
                return Some(Finding::new(key, what, &[earlier.id, operation.id]));
            }
            if before == state {
                continue;
            }
            if let Some(mut cycle) = path(&claims, state, before) {
                let opposite: Vec<String> = cycle.iter().map(|[first, then]| format!("{then} after {first}")).collect();
                let what = format!("a session went back: {operation} after {earlier}, but {}", opposite.join(", and "));
                cycle.push([earlier, operation]);
                let ids: BTreeSet<usize> = cycle.iter().flatten().map(|operation| operation.id).collect();
                return Some(Finding::new(key, what, &Vec::from_iter(ids)));
            }
            claims.entry(before).or_default().push([earlier, operation]);
        }
        seen.push(operation);
    }
    None
}

/// The shortest chain of claims by which `from` is older than `to`.
fn path<'a>(claims: &Claims<'a>, from: State<'a>, to: State<'a>) -> Option<Vec<Claim<'a>>> {
    let mut reached_by: BTreeMap<State<'a>, Claim<'a>> = BTreeMap::new();
    let mut queue = VecDeque::from([from]);
    while !reached_by.contains_key(&to) {
        for claim in claims.get(&queue.pop_front()?).into_iter().flatten() {
            let next = state_of(claim[1]);
            reached_by.entry(next).or_insert_with(|| {
                queue.push_back(next);
                *claim
            });
        }
    }
    let mut chain = Vec::new();
    let mut state = to;
    while state != from {
        let claim = reached_by[&state];
        chain.push(claim);
        state = state_of(claim[0]);
    }
    chain.reverse();
    Some(chain)
}

#[cfg(test)]
mod tests {
    use super::super::testing::history;
    use super::*;

    /// Each step is a client, an operation, its argument and its result.
    fn goes_back(steps: &str) -> bool {
        let line = |(index, step): (usize, &str)| format!("{}-{} {step}\n", 2 * index + 1, 2 * index + 2);
        let lines: String = steps.split("; ").enumerate().map(line).collect();
        !check(&history(&lines), &Options::default()).unwrap().findings.is_empty()
    }

    #[test]
    fn value_that_returns_is_found_although_its_version_rises() {
        assert!(goes_back("c1 read:x - 1 version=1; c1 read:x - 2 version=2; c1 read:x - 1 version=3"));
        assert!(goes_back("c1 read:x - 1; c1 delete:x - ok; c1 read:x - 1"));
        assert!(goes_back("c2 delete:x - ?; c1 read:x - 1; c1 read:x - null; c1 read:x - 1"));
    }

    #[test]
    fn sessions_agree_on_one_order() {
        assert!(goes_back("c1 write:x 1 ok; c1 write:x 2 ok; c2 read:x - 2; c2 read:x - 1"));
        assert!(!goes_back("c1 write:x 1 ok; c1 write:x 2 ok; c2 read:x - 1; c2 read:x - 1; c2 read:x - 2"));
        assert!(!goes_back("c1 write:x 1 ok; c3 write:x 2 ok; c2 read:x - 2; c2 read:x - 1"));
    }

    #[test]
    fn absence_after_a_value_needs_a_delete() {
        assert!(goes_back("c1 write:x 1 ok; c1 read:x - null; c2 delete:x - ok"));
        assert!(!goes_back("c1 read:x - null; c1 write:x 1 ok; c2 delete:x - ?; c1 read:x - null"));
    }

    #[test]
    fn weak_read_binds_later_reads_but_is_not_bound() {
        assert!(!goes_back("c1 write:x 1 ok; c1 write:x 2 ok; c1 read:x@one - 1"));
        assert!(goes_back("c1 write:x 1 ok; c1 write:x 2 ok; c2 read:x@one - 2; c2 read:x@session - 1"));
    }
}
