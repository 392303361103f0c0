//! Caches: bounded staleness, read-your-writes, and flushed write-behind data.
//!
//! ```text
//!   get at bounded(d) → {value, version, source, staleness_ms}     through the cache of its session
//!   read              → value                                      from the store, with no staleness
//! ```
//!
//! **Invariant.** An answer is not superseded by a write that was acknowledged before the staleness it claims, or
//! that went through the same cache earlier.

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report},
    writes::{Write, Writes, number, rank, unfit},
};
use crate::history::{History, Operation, Rank, Value};
use kvorum_api::ReadLevel;

struct Answer<'a> {
    operation: &'a Operation,
    key: &'a str,
    value: Option<i64>,
    version: Option<Rank>,
    staleness_ms: u64,
}

/// Judges the reads of a history.
pub fn check(history: &History, _options: &Options) -> Result<Report, InvalidHistory> {
    let writes = Writes::of(history)?;
    let mut findings = Vec::new();
    let mut hits = 0;
    let is_read = |operation: &&Operation| operation.is_ok() && matches!(operation.name.as_str(), "get" | "read");
    for operation in history.operations.iter().filter(is_read) {
        let answer = Answer::of(operation).ok_or_else(|| unfit(operation, "has no key or an unreadable result"))?;
        hits += usize::from(operation.result.field("source").and_then(Value::as_text) == Some("cache"));
        findings.extend(answer.judge(&writes));
    }
    Ok(Report::new("cache", Coverage::of(history, hits, "cache hit"), findings, Vec::new()))
}

impl<'a> Answer<'a> {
    fn of(operation: &'a Operation) -> Option<Self> {
        let key = operation.key.as_deref()?;
        let result = &operation.result;
        if operation.name == "read" {
            let version = operation.receipt.as_ref().and_then(|receipt| receipt.version.clone());
            return Some(Answer { operation, key, value: number(result)?, version, staleness_ms: 0 });
        }
        let value = number(result.field("value")?)?;
        let version = result.field("version").and_then(rank);
        let staleness_ms = u64::try_from(result.field("staleness_ms")?.as_int()?).ok()?;
        Some(Answer { operation, key, value, version, staleness_ms })
    }

    fn judge(&self, writes: &Writes<'_>) -> Option<Finding> {
        let read = self.operation;
        let finding = |what, others: &[usize]| Some(Finding::new(Some(self.key), what, &[others, &[read.id]].concat()));
        if matches!(read.level, Some(ReadLevel::Bounded(bound)) if u128::from(self.staleness_ms) > bound.as_millis()) {
            return finding(format!("staler than its bound: {read}"), &[]);
        }
        let writes = writes.begun(self.key, read.ended_ns?);
        let due: Vec<&Write<'_>> = writes.iter().rev().filter(|write| self.must_reflect(write)).collect();
        // An absent key may be the initial state.
        let mut missed = match (self.value, due.first()) {
            (None, None) => return None,
            (None, Some(newest)) => Some(*newest),
            (Some(_), _) => None,
        };
        for source in writes.iter().rev().filter(|write| write.value == self.value) {
            // An AP write may be stored under two versions, so that of the answer counts.
            let is_newer = |write: &&&Write<'_>| match (write.version(), &self.version) {
                (Some(version), Some(shown)) if self.value.is_some() => version > shown,
                _ => write.supersedes(source),
            };
            let newer = due.iter().find(is_newer)?;
            missed = missed.or(Some(newer));
        }
        match missed {
            Some(write) => finding(format!("stale: {read} misses {}", write.operation), &[write.operation.id]),
            None => finding(format!("never written: {read}"), &[]),
        }
    }

    fn must_reflect(&self, write: &Write<'_>) -> bool {
        let read = self.operation;
        let is_own = read.session.is_some() && write.operation.session == read.session;
        is_own && write.acked_ns.is_some() && write.operation.precedes(read)
            || write.is_acked_before(read.invoked_ns.saturating_sub(self.staleness_ms.saturating_mul(1_000_000)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::testing::history;

    #[track_caller]
    fn assert_finds(lines: &str, expected: &str) {
        let found = check(&history(lines), &Options::default()).unwrap().findings;
        let kinds: Vec<&str> = found.iter().filter_map(|finding| finding.what.split(':').next()).collect();
        assert_eq!(kinds.join(","), expected, "{found:?}");
    }

    fn get(at_ms: u64, value: &str, staleness_ms: u64, session: &str) -> String {
        let from = at_ms * 1_000_000;
        let result = format!(r#"{{"value":{value},"staleness_ms":{staleness_ms}}}"#);
        format!("{from}-{} c9 get:x@bounded(50ms) - {result} session={session}\n", from + 1)
    }

    #[test]
    fn old_value_is_allowed_only_within_the_claimed_staleness_and_for_other_caches() {
        let writes = "1-2 c1 write:x 1 ok session=a\n3-4 c1 write:x 2 ok session=a\n";
        for (read, expected) in [
            (get(10, "1", 20, "b"), ""),
            (get(10, "null", 20, "b"), ""),
            (get(30, "1", 20, "b"), "stale"),
            (get(30, "null", 20, "b"), "stale"),
            (get(10, "1", 20, "a"), "stale"),
            (get(10, "2", 60, "b"), "staler than its bound"),
            (get(10, "3", 20, "b"), "never written"),
        ] {
            assert_finds(&format!("{writes}{read}"), expected);
        }
    }

    #[test]
    fn buffered_write_is_due_only_after_a_successful_flush() {
        let buffered = "1-2 c1 buffer:x 1 ok session=a\n3-4 c1 buffer:x 2 ok session=a\n";
        for (rest, expected) in [
            ("5-6 c2 read:x - null\n7-8 c1 flush - ok session=a\n9-10 c2 read:x - 2", ""),
            ("5-6 c1 flush - ? session=a\n7-8 c3 flush - ok session=a\n9-10 c2 read:x - null", ""),
            ("5-6 c1 flush - ok session=a\n7-8 c2 read:x - null", "stale"),
            ("5-6 c1 flush - ok session=a\n7-8 c2 read:x - 1", "stale"),
        ] {
            assert_finds(&format!("{buffered}{rest}"), expected);
        }
    }
}
