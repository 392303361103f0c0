//! Version checker: uses the versions in receipts to check a key's history without a search.
//!
//! - Linearizable reads and writes respect real time: one that begins after another has completed has no older version.
//! - No two writes share a version.
//! - A read returns the value that the write of its version wrote.
//! - A write that certainly failed is never read.
//!
//! **Invariant.** Only responses with a version in their receipt are checked. Deletes are not, because an absent key
//! has no version.

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report},
};
use crate::history::{History, Operation, Outcome, Rank, Value};
use kvorum_api::ReadLevel;
use std::collections::BTreeMap;

/// Checks every key of a history.
pub fn check(history: &History, _options: &Options) -> Result<Report, InvalidHistory> {
    let mut keys: BTreeMap<Option<&str>, Vec<&Operation>> = BTreeMap::new();
    for operation in &history.operations {
        keys.entry(operation.key.as_deref()).or_default().push(operation);
    }
    let mut findings = Vec::new();
    let mut checked = 0;
    for (key, operations) in keys {
        checked += operations.iter().filter(|operation| is_read(operation) && operation.receipt.is_some()).count();
        check_unique_versions(key, &operations, &mut findings);
        check_read_values(key, &operations, &mut findings);
        check_real_time_order(key, &operations, &mut findings);
    }
    Ok(Report::new("versions", Coverage::of(history, checked, "read with a receipt"), findings, Vec::new()))
}

/// The version that a successful operation wrote or read.
pub(super) fn version(operation: &Operation) -> Option<&Rank> {
    operation.receipt.as_ref().filter(|_| operation.is_ok()).and_then(|receipt| receipt.version.as_ref())
}

pub(super) fn is_read(operation: &Operation) -> bool {
    ["read", "get"].contains(&operation.name.as_str())
}

/// A CAS whose comparison failed wrote nothing; its version is the one that it read.
fn is_write(operation: &Operation) -> bool {
    !is_read(operation) && operation.result != Value::Bool(false)
}

/// The value that an operation tries to write, if known.
fn written_value(operation: &Operation) -> Option<&Value> {
    match operation.name.as_str() {
        "write" | "put" => Some(&operation.argument),
        "cas" => operation.argument.as_list().and_then(<[Value]>::last),
        _ => None,
    }
}

fn check_unique_versions(key: Option<&str>, operations: &[&Operation], findings: &mut Vec<Finding>) {
    let mut writers: BTreeMap<&Rank, &Operation> = BTreeMap::new();
    for operation in operations.iter().filter(|operation| is_write(operation)) {
        let Some(version) = version(operation) else { continue };
        if let Some(other) = writers.insert(version, operation) {
            let what = format!("two writes have version {version}: {other} and {operation}");
            findings.push(Finding::new(key, what, &[other.id, operation.id]));
        }
    }
}

fn check_read_values(key: Option<&str>, operations: &[&Operation], findings: &mut Vec<Finding>) {
    let writes = || operations.iter().filter(|operation| is_write(operation));
    let writers: BTreeMap<&Rank, &Operation> = writes().filter_map(|write| Some((version(write)?, *write))).collect();
    let failed = writes()
        .filter(|write| write.outcome == Outcome::Fail)
        .filter_map(|write| Some((written_value(write)?, *write)));
    let mut failed: BTreeMap<&Value, &Operation> = failed.collect();
    // A value that another write may have written does not prove that the failed one took effect.
    for write in writes().filter(|write| write.may_have_happened()) {
        written_value(write).map(|value| failed.remove(value));
    }
    for read in operations.iter().filter(|operation| is_read(operation) && operation.is_ok()) {
        if let Some(write) = failed.get(&read.result) {
            let what = format!("refused with proof, and happened: {read} shows what {write} wanted to write");
            findings.push(Finding::new(key, what, &[write.id, read.id]));
        }
        let Some(write) = version(read).and_then(|version| writers.get(version)) else { continue };
        if written_value(write).is_some_and(|value| *value != read.result) {
            let what = format!("wrong value: {read} shows another value than {write} wrote with the same version");
            findings.push(Finding::new(key, what, &[write.id, read.id]));
        }
        if read.precedes(write) {
            let what = format!("from the future: {read} shows what {write} had not begun to write");
            findings.push(Finding::new(key, what, &[write.id, read.id]));
        }
    }
}

fn check_real_time_order(key: Option<&str>, operations: &[&Operation], findings: &mut Vec<Finding>) {
    let has_deletes = operations.iter().any(|operation| operation.name == "delete");
    let is_linearizable = |operation: &&&Operation| {
        let level = matches!(operation.level, None | Some(ReadLevel::Linearizable));
        level && operation.is_ok() && (version(operation).is_some() || (read_absent(operation) && !has_deletes))
    };
    let mut by_end: Vec<&Operation> = operations.iter().filter(is_linearizable).copied().collect();
    by_end.sort_by_key(|operation| operation.ended_ns);
    let mut ended = by_end.into_iter().peekable();
    let mut newest: Option<&Operation> = None;
    for operation in operations.iter().filter(is_linearizable) {
        while let Some(earlier) = ended.next_if(|earlier| earlier.precedes(operation)) {
            if newest.is_none_or(|newest| version(earlier) > version(newest)) {
                newest = Some(earlier);
            }
        }
        let Some(newest) = newest else { continue };
        let is_older = match is_write(operation) {
            true => version(operation) <= version(newest),
            false => version(operation) < version(newest),
        };
        if is_older && newest.id != operation.id {
            let describe = |operation| version(operation).map_or("nothing there".to_owned(), Rank::to_string);
            let what = format!(
                "went back: {operation} ({}) began after {newest} ({}) had ended",
                describe(operation),
                describe(newest)
            );
            findings.push(Finding::new(key, what, &[newest.id, operation.id]));
        }
    }
}

/// A read with a receipt that found no entry.
fn read_absent(operation: &Operation) -> bool {
    is_read(operation) && operation.result.is_nil() && operation.receipt.is_some()
}

#[cfg(test)]
mod tests {
    use super::super::testing::{history, reasons};
    use super::*;

    fn findings_of(lines: &str) -> String {
        reasons(check(&history(lines), &Options::default()).unwrap()).join("\n")
    }

    #[test]
    fn increasing_versions_pass() {
        let fine = "1-4 c1 write:x 1 ok version=5\n2-6 c2 write:x 2 ok version=4\n7-8 c3 read:x - 1 version=5\n\
                    9-10 c1 cas:x [9,3] false version=5\n9-12 c2 write:x 7 ?";
        assert_eq!(findings_of(fine), "");
    }

    #[test]
    fn version_anomalies_are_detected() {
        let write = "1-2 c1 write:x 1 ok version=5\n3-4 c1 write:x 2 ok version=6";
        assert!(findings_of(&format!("{write}\n5-6 c2 read:x - 1 version=5")).contains("went back"));
        assert!(findings_of(&format!("{write}\n5-6 c2 read:x - null version=")).contains("went back"));
        assert!(findings_of(&format!("{write}\n5-6 c2 write:x 3 ok version=5")).contains("two writes have version 5"));
        assert!(
            findings_of(&format!("{write}\n5-6 c2 write:x 3 ok version=4\n7-8 c2 read:x - 2 version=6"))
                .contains("went back")
        );
        assert!(findings_of(&format!("{write}\n5-6 c2 read:x - 9 version=6")).contains("wrong value"));
        let denied = format!("{write}\n5-6 c2 write:x 3 fail\n7-8 c3 read:x - 3 version=7");
        assert!(findings_of(&denied).contains("refused with proof"));
        let future = "1-2 c1 read:x - 1 version=5\n3-4 c2 write:x 1 ok version=5";
        assert!(findings_of(future).contains("from the future"));
    }
}
