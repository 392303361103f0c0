//! Monotonic reads checker: each client must see each key's versions (or, without versions, its numbers) never
//! decrease.
//!
//! **Invariant.** Only successive reads of one client are compared; two clients may see different points in time.

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report},
};
use crate::history::{History, Operation, Rank, Value};
use std::collections::BTreeMap;

/// What a read observed, in comparable form. Absent sorts first. Versions and numbers never occur on the same key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Observation {
    Absent,
    Number(i64),
    Version(Rank),
}

/// Checks a history whose keys only increase.
pub fn check(history: &History, _options: &Options) -> Result<Report, InvalidHistory> {
    let mut seen: BTreeMap<(u64, Option<&str>), (&Operation, Observation)> = BTreeMap::new();
    let mut findings = Vec::new();
    let mut checked = 0;
    for operation in history.operations.iter().filter(|operation| operation.is_ok()) {
        if !["read", "get"].contains(&operation.name.as_str()) {
            continue;
        }
        checked += 1;
        let observed = observed_by(operation)?;
        let key = operation.key.as_deref();
        let client_key = (operation.process, key);
        if let Some((earlier, before)) = seen.get(&client_key)
            && observed < *before
        {
            let what = format!("client {} went back: {operation} after {earlier}", operation.process);
            findings.push(Finding::new(key, what, &[earlier.id, operation.id]));
            continue;
        }
        seen.insert(client_key, (operation, observed));
    }
    Ok(Report::new("monotonic-reads", Coverage::of(history, checked, "read that was answered"), findings, Vec::new()))
}

fn observed_by(operation: &Operation) -> Result<Observation, InvalidHistory> {
    if let Some(version) = operation.receipt.as_ref().and_then(|receipt| receipt.version.clone()) {
        return Ok(Observation::Version(version));
    }
    match &operation.result {
        Value::Nil => Ok(Observation::Absent),
        Value::Int(number) => Ok(Observation::Number(*number)),
        other => {
            Err(InvalidHistory(format!("line {}: value: {other} has no version and is not a number", operation.line)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{history, reasons};
    use super::*;

    #[test]
    fn non_monotonic_read_is_detected() {
        let findings_of = |lines: &str| reasons(check(&history(lines), &Options::default()).unwrap());
        assert!(findings_of("1-2 c1 read - 1\n3-4 c2 read - 0\n5-6 c1 read - 1\n7-8 c1 read - 2").is_empty());
        assert!(findings_of("1-2 c1 read - 2\n5-6 c1 read - 1")[0].starts_with("client 1 went back"));
        assert!(findings_of("1-2 c1 read - 2\n5-6 c1 read - null")[0].starts_with("client 1 went back"));
        let versions = "1-2 c1 read - \"b\" version=2\n5-6 c1 read - \"a\" version=1";
        assert!(findings_of(versions)[0].starts_with("client 1 went back"));
    }
}
