//! Session guarantee checker, based on key versions and shard positions.
//!
//! ```text
//!   write x v7 ──▶ read x ≥ v7            read your writes
//!   read x v7  ──▶ read x ≥ v7            monotonic reads
//!   write x v7 ──▶ write x > v7           monotonic writes
//!   read x v7  ──▶ write x > v7           writes follow reads
//!   reply at position 40 ──▶ read at level session at position ≥ 40 of the same shard
//! ```
//!
//! A session is named in the history; by default it is the process. An absent key has no version and sorts first, so
//! deletes are not supported.
//!
//! **Invariant.** Only reads whose level guarantees it (`session`, `linearizable`, `quorum`, `all`, or no level) must
//! reflect what the session has seen. Other reads still add to it.

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report},
};
use crate::history::{History, Operation, Rank};
use kvorum_api::ReadLevel;
use std::collections::BTreeMap;

/// The newest version or position that a session has seen, per key or shard, and the operation that saw it.
type SessionMarks<'a> = BTreeMap<(String, String), (Option<Rank>, &'a Operation)>;

/// Checks every session of a history.
pub fn check(history: &History, _options: &Options) -> Result<Report, InvalidHistory> {
    let mut versions = SessionMarks::new();
    let mut positions = SessionMarks::new();
    let mut findings = Vec::new();
    let mut checked = 0;
    let completed = history.operations.iter().filter(|operation| operation.is_ok());
    // A session has one operation in flight at a time, so invocation order is session order.
    for operation in completed.filter(|operation| operation.receipt.is_some()) {
        checked += 1;
        check_versions(&mut versions, operation, &mut findings);
        check_positions(&mut positions, operation, &mut findings);
    }
    Ok(Report::new("sessions", Coverage::of(history, checked, "reply with a receipt"), findings, Vec::new()))
}

fn is_read(operation: &Operation) -> bool {
    ["read", "get"].contains(&operation.name.as_str())
}

fn has_session_guarantee(operation: &Operation) -> bool {
    match operation.level {
        None | Some(ReadLevel::Session | ReadLevel::Linearizable | ReadLevel::Quorum | ReadLevel::All) => true,
        Some(ReadLevel::Bounded(_) | ReadLevel::Local | ReadLevel::One) => false,
    }
}

fn check_versions<'a>(seen: &mut SessionMarks<'a>, operation: &'a Operation, findings: &mut Vec<Finding>) {
    let Some(receipt) = &operation.receipt else { return };
    let Some(key) = &operation.key else { return };
    // A write without a version is skipped. A read without one found the key absent.
    if receipt.version.is_none() && !(is_read(operation) && operation.result.is_nil()) {
        return;
    }
    let session_key = (operation.session_name(), key.clone());
    let Some((before, earlier)) = seen.get(&session_key) else {
        seen.insert(session_key, (receipt.version.clone(), operation));
        return;
    };
    let is_broken = if is_read(operation) {
        has_session_guarantee(operation) && receipt.version < *before
    } else {
        receipt.version <= *before
    };
    if is_broken && earlier.precedes(operation) {
        let guarantee = match (is_read(earlier), is_read(operation)) {
            (false, true) => "read your writes",
            (true, true) => "monotonic reads",
            (false, false) => "monotonic writes",
            (true, false) => "writes follow reads",
        };
        let what =
            format!("{guarantee}: {operation} ({}) after {earlier} ({})", describe(&receipt.version), describe(before));
        findings.push(Finding::new(Some(key), what, &[earlier.id, operation.id]));
    }
    if receipt.version > *before {
        seen.insert(session_key, (receipt.version.clone(), operation));
    }
}

fn check_positions<'a>(seen: &mut SessionMarks<'a>, operation: &'a Operation, findings: &mut Vec<Finding>) {
    let Some(receipt) = &operation.receipt else { return };
    let (Some(shard), Some(position)) = (&receipt.shard, &receipt.position) else { return };
    let session_key = (operation.session_name(), shard.clone());
    let position = Some(position.clone());
    let Some((before, earlier)) = seen.get(&session_key) else {
        seen.insert(session_key, (position, operation));
        return;
    };
    if is_read(operation) && has_session_guarantee(operation) && position < *before && earlier.precedes(operation) {
        let at = describe(&position);
        let what = format!(
            "a session went back on shard {shard}: {operation} at {at} after {earlier} at {}",
            describe(before)
        );
        findings.push(Finding::new(operation.key.as_deref(), what, &[earlier.id, operation.id]));
    }
    if position > *before {
        seen.insert(session_key, (position, operation));
    }
}

fn describe(rank: &Option<Rank>) -> String {
    rank.as_ref().map_or("nothing there".to_owned(), Rank::to_string)
}

#[cfg(test)]
mod tests {
    use super::super::testing::{history, reasons};
    use super::*;

    fn findings_of(lines: &str) -> Vec<String> {
        reasons(check(&history(lines), &Options::default()).unwrap())
    }

    #[test]
    fn each_session_guarantee_is_checked_by_versions() {
        assert!(
            findings_of("1-2 c1 write:x 1 ok version=7\n3-4 c1 read:x - 1 version=7\n5-6 c2 read:x - null version=")
                .is_empty()
        );
        let cases = [
            ("1-2 c1 write:x 1 ok version=7\n3-4 c1 read:x - 0 version=6", "read your writes"),
            ("1-2 c1 read:x - 1 version=7\n3-4 c1 read:x - null version=", "monotonic reads"),
            ("1-2 c1 write:x 1 ok version=7\n3-4 c1 write:x 2 ok version=7", "monotonic writes"),
            ("1-2 c1 read:x - 1 version=7\n3-4 c1 write:x 2 ok version=5", "writes follow reads"),
        ];
        for (lines, guarantee) in cases {
            assert!(findings_of(lines)[0].starts_with(guarantee), "{guarantee}: {:?}", findings_of(lines));
        }
    }

    #[test]
    fn session_position_regression_is_detected() {
        let back = "1-2 c1 write:x 1 ok shard=s position=2.40\n3-4 c1 read:y - 1 shard=s position=2.39";
        assert!(findings_of(back)[0].starts_with("a session went back on shard s"));
        assert!(findings_of(&back.replace("read:y -", "read:y@local -")).is_empty(), "a local read promises nothing");
        let elsewhere = "1-2 c1 write:x 1 ok shard=s position=40\n3-4 c1 read:y - 1 shard=t position=1";
        assert!(findings_of(elsewhere).is_empty());
    }

    #[test]
    fn named_session_spans_processes() {
        let moved = "1-2 c1 write:x 1 ok version=7 session=a\n3-4 c2 read:x - 0 version=6 session=a";
        assert!(findings_of(moved)[0].starts_with("read your writes"));
        assert!(findings_of(&moved.replace("6 session=a", "6 session=b")).is_empty());
    }
}
