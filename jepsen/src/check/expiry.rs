//! Expiry checker: no key goes before its time, and no acknowledged write or delete is without effect.
//!
//! Time is that of the history, so no node's clock has a say. A `write` has the value `{value, ttl_ms, ack}` with a
//! `value` that is unique for its key, and a `delete` has `{ack}`; `ttl_ms` and `ack` are optional. A `touch` has
//! `{ttl_ms, ack}`, and fails if the key is absent. A `read` returns the value or nil.
//!
//! Without `ack` and `level`, an operation counts as one at a quorum. A write with
//! `may_be_late` need not expire in time: a lone replica may have taken its deadline from a fast clock.
//!
//! **Invariant.** A read must reflect an update only if their replicas overlap. An indeterminate update can explain
//! every later read of its key, so a workload should move on to fresh keys.

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report},
};
use crate::history::{History, Operation, Value};
use kvorum_api::ReadLevel;
use std::collections::BTreeMap;

/// Two clocks that are both accepted as right differ by up to this.
const SKEW_NS: u64 = 1_000_000_000;

/// A time to live is a minimum, but a key that is read this long after it did not expire.
const LATE_NS: u64 = 30_000_000_000;

/// How many replicas an operation involves.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Replicas {
    One,
    Quorum,
    All,
}

/// A write, delete or touch that may have happened.
struct Update<'a> {
    operation: &'a Operation,
    /// `None` for a delete or a touch.
    value: Option<&'a Value>,
    is_touch: bool,
    ttl_ns: Option<u64>,
    replicas: Replicas,
}

impl<'a> Update<'a> {
    fn parse(operation: &'a Operation) -> Result<Self, InvalidHistory> {
        let invalid = |problem: &str| InvalidHistory(format!("line {}: {problem}", operation.line));
        let field = |name| operation.argument.field(name).filter(|value| !value.is_nil());
        let value = match operation.name.as_str() {
            "write" => Some(field("value").ok_or_else(|| invalid("value: a write needs a map with a `value`"))?),
            "delete" | "touch" => None,
            _ => return Err(invalid("operation: expected read, write, delete or touch")),
        };
        let ttl_ns = match field("ttl_ms") {
            None => None,
            Some(Value::Int(ms)) if *ms > 0 => Some(ms.unsigned_abs().saturating_mul(1_000_000)),
            Some(_) => return Err(invalid("value: `ttl_ms` must be a positive number")),
        };
        let replicas = match field("ack").map(Value::to_name).as_deref() {
            Some("one") => Replicas::One,
            Some("quorum") | None => Replicas::Quorum,
            Some("all") => Replicas::All,
            Some(_) => return Err(invalid("value: `ack` must be one, quorum or all")),
        };
        Ok(Update { operation, value, is_touch: operation.name == "touch", ttl_ns, replicas })
    }

    /// Whether `read` must return this update or a newer one.
    fn must_show_in(&self, read: &Operation) -> bool {
        let asked = match read.level {
            Some(ReadLevel::All) => Replicas::All,
            Some(ReadLevel::Quorum | ReadLevel::Linearizable) | None => Replicas::Quorum,
            Some(_) => Replicas::One,
        };
        let overlaps = matches!(
            (self.replicas, asked),
            (Replicas::All, _) | (_, Replicas::All) | (Replicas::Quorum, Replicas::Quorum)
        );
        overlaps && self.operation.precedes(read)
    }

    /// Whether this update must win over `earlier`, or for a touch over its expiry. Quorums order their updates,
    /// and clocks order the others. A put at `one` promises nothing: a lone replica takes it without knowing the time.
    fn supersedes(&self, earlier: &Update<'_>) -> bool {
        let Some(completed_ns) = earlier.operation.completed_ns() else { return false };
        if self.replicas == Replicas::One && self.value.is_some() {
            return false;
        }
        let is_by_clock = self.replicas == Replicas::One || earlier.replicas == Replicas::One;
        // A touch at `one` may have found any value. No touch replaces a delete.
        let is_delete = earlier.value.is_none() && !earlier.is_touch;
        if (self.is_touch || earlier.is_touch) && (is_by_clock || is_delete) {
            return false;
        }
        let margin_ns = if is_by_clock { SKEW_NS } else { 0 };
        completed_ns.saturating_add(margin_ns) < self.operation.invoked_ns
    }

    /// Whether the key may be absent because of this update at `time_ns`.
    fn may_remove_by(&self, time_ns: u64) -> bool {
        let invoked_ns = self.operation.invoked_ns;
        match self.ttl_ns {
            _ if self.value.is_none() && !self.is_touch => invoked_ns <= time_ns,
            Some(ttl_ns) => invoked_ns.saturating_add(ttl_ns.saturating_sub(SKEW_NS)) <= time_ns,
            None => false,
        }
    }
}

/// Checks a history of writes, deletes and reads.
pub fn check(history: &History, _options: &Options) -> Result<Report, InvalidHistory> {
    let mut updates: BTreeMap<Option<&str>, Vec<Update<'_>>> = BTreeMap::new();
    for operation in history.operations.iter().filter(|operation| operation.name != "read") {
        let update = Update::parse(operation)?;
        if operation.may_have_happened() {
            updates.entry(operation.key.as_deref()).or_default().push(update);
        }
    }
    let mut findings: BTreeMap<Option<&str>, Finding> = BTreeMap::new();
    let mut checked = 0;
    for read in history.operations.iter().filter(|operation| operation.name == "read" && operation.is_ok()) {
        let key = read.key.as_deref();
        let updates = updates.get(&key).map_or(&[][..], Vec::as_slice);
        let required: Vec<&Update<'_>> = updates.iter().filter(|update| update.must_show_in(read)).collect();
        if !required.is_empty() {
            checked += 1;
        }
        let finding = match read.result {
            Value::Nil => check_absent(read, updates, &required),
            _ => check_present(read, updates, &required),
        };
        if let Some(finding) = finding {
            findings.entry(key).or_insert(finding);
        }
    }
    let coverage = Coverage::of(history, checked, "read after an acknowledged write or delete");
    Ok(Report::new("expiry", coverage, findings.into_values().collect(), Vec::new()))
}

fn check_absent(read: &Operation, updates: &[Update<'_>], required: &[&Update<'_>]) -> Option<Finding> {
    let ended_ns = read.ended_ns?;
    let write = required.iter().rev().find(|update| update.value.is_some())?;
    let is_superseded = |update: &Update<'_>| required.iter().any(|later| later.supersedes(update));
    if updates.iter().any(|update| update.may_remove_by(ended_ns) && !is_superseded(update)) {
        return None;
    }
    let age_ms = (ended_ns - write.operation.invoked_ns) / 1_000_000;
    let what = format!("a key went before its time: it is absent {age_ms} ms after {}", write.operation);
    Some(Finding::new(read.key.as_deref(), what, &[write.operation.id, read.id]))
}

fn check_present(read: &Operation, updates: &[Update<'_>], required: &[&Update<'_>]) -> Option<Finding> {
    let key = read.key.as_deref();
    let Some(write) = updates.iter().find(|update| update.value == Some(&read.result)) else {
        return Some(Finding::new(key, format!("{read} returned what was never written"), &[read.id]));
    };
    if let Some(later) = required.iter().find(|later| !later.is_touch && later.supersedes(write)) {
        let what = format!("{} is without effect: the older {} was read afterwards", later.operation, read.result);
        return Some(Finding::new(key, what, &[write.operation.id, later.operation.id, read.id]));
    }
    let may_be_late = matches!(write.operation.argument.field("may_be_late"), Some(Value::Bool(true)));
    if may_be_late || updates.iter().any(|update| update.is_touch) {
        return None;
    }
    let due_ns = write.operation.completed_ns()?.saturating_add(write.ttl_ns?);
    if read.invoked_ns <= due_ns.saturating_add(LATE_NS) {
        return None;
    }
    let late_ms = (read.invoked_ns - due_ns) / 1_000_000;
    let what = format!("a key did not expire: {} was read {late_ms} ms after its time", write.operation);
    Some(Finding::new(key, what, &[write.operation.id, read.id]))
}

#[cfg(test)]
mod tests {
    use super::super::testing::{reasons, records};
    use super::*;
    use crate::history::Record;

    /// The times of `lines` are seconds.
    fn verdict(lines: &[&str]) -> String {
        let records = records(&lines.join("\n")).into_iter();
        let records = records.map(|record| Record { time_ns: record.time_ns * 1_000_000_000, ..record });
        reasons(check(&History::from_records(records).unwrap(), &Options::default()).unwrap()).join("\n")
    }

    const WRITE: &str = r#"1-2 c1 write:k {"value":1,"ttl_ms":60000} ok"#;

    #[test]
    fn key_may_go_only_at_its_time_or_by_a_delete() {
        assert!(verdict(&[WRITE, "10-11 c1 read:k - null"]).contains("before its time"));
        assert_eq!(verdict(&[WRITE, "10-11 c1 read:k - 1", "60-61 c1 read:k - null"]), "");
        assert_eq!(verdict(&[WRITE, "3-4 c2 delete:k - ?", "10-11 c1 read:k - null"]), "");
        assert!(verdict(&[WRITE, "3-4 c2 delete:k - fail", "10-11 c1 read:k - null"]).contains("before its time"));
        assert!(verdict(&[WRITE, "100-101 c1 read:k - 1"]).contains("did not expire"));
    }

    #[test]
    fn touch_replaces_the_expiry_and_undoes_no_delete() {
        let touch = r#"3-4 c2 touch:k {"ttl_ms":600000} ok"#;
        assert!(verdict(&[WRITE, touch, "100-101 c1 read:k - null"]).contains("before its time"));
        assert_eq!(verdict(&[WRITE, touch, "100-101 c1 read:k - 1", "700-701 c1 read:k - null"]), "");
        let delete = "3-4 c1 delete:k - ok";
        let late_touch = r#"5-6 c2 touch:k {"ttl_ms":600000} ok"#;
        assert!(verdict(&[WRITE, delete, late_touch, "7-8 c1 read:k - 1"]).contains("without effect"));
    }

    #[test]
    fn write_that_may_be_late_must_not_be_early() {
        let write = r#"1-2 c1 write:k {"value":1,"ttl_ms":60000,"may_be_late":true} ok"#;
        assert_eq!(verdict(&[write, "100-101 c1 read:k - 1"]), "");
        assert!(verdict(&[write, "10-11 c1 read:k - null"]).contains("before its time"));
    }

    #[test]
    fn acknowledged_update_must_have_an_effect() {
        assert!(verdict(&[WRITE, "3-4 c1 delete:k - ok", "5-6 c1 read:k - 1"]).contains("without effect"));
        let alone = r#"1-2 c1 write:k {"value":1,"ack":"one"} ok"#;
        let later = r#"5-6 c1 write:k {"value":2} ok"#;
        assert!(verdict(&[alone, later, "7-8 c1 read:k - 1"]).contains("without effect"));
        assert_eq!(verdict(&[alone, later, "7-8 c1 read:k - 2"]), "");
    }

    #[test]
    fn only_overlapping_replicas_oblige() {
        let delete = r#"5-6 c1 delete:k {"ack":"one"} ok"#;
        assert_eq!(verdict(&[WRITE, delete, "7-8 c1 read:k@quorum - 1"]), "");
        assert!(verdict(&[WRITE, delete, "7-8 c1 read:k@all - 1"]).contains("without effect"));
        assert!(verdict(&[WRITE, "7-8 c1 read:k@one - null"]).contains("nothing to judge"));
    }
}
