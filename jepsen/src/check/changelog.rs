//! Changelog checker (`changelog`): verifies the order and completeness of the changes that readers received.
//!
//! `read-changes` returns a list of `[seq, key, version]`, and its key names the shard. An expiry is `[seq, key,
//! version, "expire"]`, with the version of the expired entry.
//!
//! - Per reader, sequence numbers have no gaps. A `resync` operation starts afresh.
//! - Per key, versions increase. An expiry may repeat the newest version but not an older one.
//! - Across readers, the same sequence number of a shard is the same change.
//!
//! **Invariant.** A reader may receive a change again after reconnecting, but may never miss one.

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report},
};
use crate::history::{History, Operation, Rank, Value};
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq)]
struct Change {
    seq: u64,
    key: String,
    version: Rank,
    is_expiry: bool,
}

#[derive(Default)]
struct Changelog<'a> {
    /// The last sequence number that each reader received.
    readers: BTreeMap<String, (u64, &'a Operation)>,
    /// The change at each sequence number, and the first operation that returned it.
    changes: BTreeMap<u64, (Change, &'a Operation)>,
}

/// Checks the changelog of every shard in a history.
pub fn check(history: &History, _options: &Options) -> Result<Report, InvalidHistory> {
    let mut changelogs: BTreeMap<Option<&str>, Changelog<'_>> = BTreeMap::new();
    let mut findings = Vec::new();
    let mut checked = 0;
    for operation in history.operations.iter().filter(|operation| operation.is_ok()) {
        let shard = operation.key.as_deref();
        let changelog = changelogs.entry(shard).or_default();
        match operation.name.as_str() {
            "read-changes" => {
                let changes = changes(operation)?;
                checked += changes.len();
                check_reader(changelog, operation, &changes, &mut findings);
            }
            "resync" => {
                changelog.readers.remove(&operation.session_name());
            }
            _ => {}
        }
    }
    for (shard, changelog) in &changelogs {
        check_versions_increase(*shard, changelog, &mut findings);
    }
    Ok(Report::new("changelog", Coverage::of(history, checked, "change that was handed out"), findings, Vec::new()))
}

fn changes(operation: &Operation) -> Result<Vec<Change>, InvalidHistory> {
    let invalid = |value: &Value| {
        let line = operation.line;
        InvalidHistory(format!(
            "line {line}: value: {value} of read-changes is not a list of [seq, key, version (, \"expire\")]"
        ))
    };
    let number = |value: &Value| value.as_int().and_then(|number| u64::try_from(number).ok());
    let rank = |value: &Value| match value {
        Value::List(numbers) => numbers.iter().map(number).collect::<Option<Vec<u64>>>().map(Rank),
        one => number(one).map(|number| Rank(vec![number])),
    };
    let change = |value: &Value| {
        let (seq, key, version, is_expiry) = match value.as_list()? {
            [seq, key, version] => (seq, key, version, false),
            [seq, key, version, kind] if kind.as_text() == Some("expire") => (seq, key, version, true),
            _ => return None,
        };
        Some(Change { seq: number(seq)?, key: key.as_text()?.to_owned(), version: rank(version)?, is_expiry })
    };
    let result = match &operation.result {
        Value::Nil => return Ok(Vec::new()),
        result => result.as_list().ok_or_else(|| invalid(result))?,
    };
    result.iter().map(|value| change(value).ok_or_else(|| invalid(value))).collect()
}

fn check_reader<'a>(
    changelog: &mut Changelog<'a>,
    operation: &'a Operation,
    changes: &[Change],
    findings: &mut Vec<Finding>,
) {
    let shard = operation.key.as_deref();
    let reader = operation.session_name();
    for (at, change) in changes.iter().enumerate() {
        let seq = change.seq;
        if let Some((last, earlier)) = changelog.readers.get(&reader).copied() {
            if seq > last + 1 {
                let what = format!("a gap: {reader} was handed seq {seq} after {last}");
                findings.push(Finding::new(shard, what, &[earlier.id, operation.id]));
            } else if at > 0 && seq != last + 1 {
                let what = format!("out of order: {reader} was handed seq {seq} after {last} in one reply");
                findings.push(Finding::new(shard, what, &[operation.id]));
            }
        }
        changelog.readers.insert(reader.clone(), (seq, operation));
        match changelog.changes.get(&seq) {
            None => {
                changelog.changes.insert(seq, (change.clone(), operation));
            }
            Some((known, other)) if known != change => {
                let what = format!(
                    "two changes have seq {seq}: {} {} and {} {}",
                    known.key, known.version, change.key, change.version
                );
                findings.push(Finding::new(shard, what, &[other.id, operation.id]));
            }
            Some(_) => {}
        }
    }
}

fn check_versions_increase(shard: Option<&str>, changelog: &Changelog<'_>, findings: &mut Vec<Finding>) {
    let mut newest: BTreeMap<&str, (&Change, &Operation)> = BTreeMap::new();
    for (change, operation) in changelog.changes.values() {
        if let Some((before, earlier)) = newest.insert(&change.key, (change, operation))
            && (change.version < before.version || change.version == before.version && !change.is_expiry)
        {
            let what = format!(
                "a version went back: {} has {} at seq {} and {} at seq {}",
                change.key, before.version, before.seq, change.version, change.seq
            );
            findings.push(Finding::new(shard, what, &[earlier.id, operation.id]));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{history, reasons};
    use super::*;

    fn findings_of(lines: &str) -> Vec<String> {
        reasons(check(&history(lines), &Options::default()).unwrap())
    }

    const FIRST: &str = r#"1-2 c1 read-changes:s - [[5,"x",[1,1]],[6,"y",[1,2]]]"#;

    #[test]
    fn changelog_without_gaps_passes() {
        let again = r#"3-4 c1 read-changes:s - [[6,"y",[1,2]],[7,"x",[2,1]]]"#;
        assert!(findings_of(&format!("{FIRST}\n{again}")).is_empty(), "redelivery after a reconnect is allowed");
        let resynced = "3-4 c1 resync:s - ok\n5-6 c1 read-changes:s - [[90,\"x\",[9,1]]]";
        assert!(findings_of(&format!("{FIRST}\n{resynced}")).is_empty());
    }

    #[test]
    fn expiry_carries_the_version_of_the_expired_entry() {
        let then = |line: &str| findings_of(&format!("{FIRST}\n3-4 {line}")).join("\n");
        assert_eq!(then(r#"c1 read-changes:s - [[7,"x",[1,1],"expire"],[8,"x",[3,1]]]"#), "");
        assert!(then(r#"c1 read-changes:s - [[7,"x",[1,0],"expire"]]"#).starts_with("a version went back: x has 1.1"));
        assert!(then(r#"c1 read-changes:s - [[7,"x",[1,1],"expire"],[8,"x",[1,1]]]"#).contains("went back"));
        assert!(check(&history(r#"1-2 c1 read-changes:s - [[7,"x",[1,1],"gone"]]"#), &Options::default()).is_err());
    }

    #[test]
    fn gaps_reordering_conflicts_and_old_versions_are_detected() {
        let then = |line: &str| findings_of(&format!("{FIRST}\n3-4 {line}")).join("\n");
        assert!(then(r#"c1 read-changes:s - [[8,"x",[2,1]]]"#).starts_with("a gap: client 1 was handed seq 8 after 6"));
        assert!(then(r#"c2 read-changes:s - [[7,"x",[2,1]],[7,"x",[2,1]]]"#).starts_with("out of order"));
        assert!(then(r#"c2 read-changes:s - [[6,"z",[1,2]]]"#).starts_with("two changes have seq 6"));
        assert!(then(r#"c2 read-changes:s - [[7,"x",[1,1]]]"#).starts_with("a version went back: x has 1.1 at seq 5"));
        assert!(check(&history("1-2 c1 read-changes:s - [7]"), &Options::default()).is_err());
    }
}
