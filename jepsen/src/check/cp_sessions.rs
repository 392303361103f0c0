//! Checks the sessions of a CP keyspace by unique values alone, so it needs and trusts no receipt.
//!
//! CP writes are linearizable. A value is therefore older than another if its write was acknowledged before the other's
//! began, or if the session itself has seen it replaced. An absent key is older than any value, so deletes are not
//! supported.
//!
//! **Invariant.** A read is reported only if no order of the writes explains it.

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report},
};
use crate::history::{History, Operation};
use std::collections::BTreeMap;

/// What one session has seen of one key.
struct Seen<'a> {
    /// The last write that it saw.
    current: &'a Operation,
    /// Of the writes that it saw, the one that began last, with the operation that saw it.
    latest: (&'a Operation, &'a Operation),
    /// By the id of each write that it saw replaced, the operation that saw that.
    replaced: BTreeMap<usize, &'a Operation>,
}

impl<'a> Seen<'a> {
    /// An operation that has seen something newer than `write`, which is `None` for an absent key.
    fn witness_against(&self, write: Option<&Operation>) -> Option<&'a Operation> {
        let (latest, witness) = self.latest;
        match write {
            Some(write) if !write.precedes(latest) => self.replaced.get(&write.id).copied(),
            Some(_) | None => Some(witness),
        }
    }

    fn add(&mut self, write: &'a Operation, by: &'a Operation) {
        if write.id != self.current.id {
            self.replaced.insert(self.current.id, by);
            self.current = write;
        }
        if write.invoked_ns > self.latest.0.invoked_ns {
            self.latest = (write, by);
        }
    }
}

/// Checks a history of `read` and `write`.
pub fn check(history: &History, _options: &Options) -> Result<Report, InvalidHistory> {
    let mut writes = BTreeMap::new();
    for write in history.operations.iter().filter(|it| it.name == "write" && it.may_have_happened()) {
        writes.insert((&write.key, write.argument.to_string()), write);
    }
    let mut sessions: BTreeMap<_, Seen<'_>> = BTreeMap::new();
    let mut findings = Vec::new();
    let mut checked = 0;
    // A session has one operation in flight at a time, so invocation order is session order.
    for operation in history.operations.iter().filter(|operation| operation.is_ok()) {
        let key = operation.key.as_deref();
        let write = match operation.name.as_str() {
            "write" => Some(operation),
            "read" => {
                checked += 1;
                writes.get(&(&operation.key, operation.result.to_string())).copied()
            }
            _ => continue,
        };
        let session = (operation.session_name(), key);
        if write.is_none() && !operation.result.is_nil() {
            findings.push(Finding::new(key, format!("no write explains {operation}"), &[operation.id]));
        } else if let Some(witness) = sessions.get(&session).and_then(|seen| seen.witness_against(write)) {
            let guarantee = if witness.name == "write" { "read your writes" } else { "monotonic reads" };
            let what = format!("{guarantee}: {operation} after {witness}");
            findings.push(Finding::new(key, what, &[witness.id, operation.id]));
        } else if let Some(write) = write {
            let first = Seen { current: write, latest: (write, operation), replaced: BTreeMap::new() };
            sessions.entry(session).or_insert(first).add(write, operation);
        }
    }
    Ok(Report::new("cp-sessions", Coverage::of(history, checked, "read"), findings, Vec::new()))
}

#[cfg(test)]
mod tests {
    use super::{
        super::testing::{history, reasons},
        *,
    };

    fn findings_after_writes(lines: &str) -> Vec<String> {
        let writes = "1-2 c1 write:x 1 ok\n3-4 c1 write:x 2 ok\n3-4 c2 write:x 3 ?";
        reasons(check(&history(&format!("{writes}\n{lines}")), &Options::default()).unwrap())
    }

    #[test]
    fn session_may_lag_but_never_goes_back() {
        let lagging = "5-6 c3 read:x - null\n7-8 c3 read:x - 1\n9-10 c3 read:x - 3\n11-12 c3 read:x - 2";
        assert!(findings_after_writes(lagging).is_empty());
        for (lines, expected) in [
            ("5-6 c1 read:x - 1", "read your writes"),
            ("5-6 c3 read:x - 1\n7-8 c3 read:x - null", "monotonic reads"),
            ("5-6 c3 read:x - 3\n7-8 c3 read:x - 1", "monotonic reads"),
            ("5-6 c3 read:x - 3\n7-8 c3 read:x - 2\n9-10 c3 read:x - 3", "monotonic reads"),
            ("5-6 c3 read:x - 4", "no write explains"),
        ] {
            assert!(findings_after_writes(lines)[0].starts_with(expected), "{lines}");
        }
    }
}
