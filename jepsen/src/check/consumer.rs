//! Consumers: every change is processed at least once, and for the first time in the order of its key.
//!
//! ```text
//!   start {from, prefix, may_be_lost} → run              creates or resets the consumer that its session names
//!   fetch, receive → [[id, run, key, kind, version, value, old], …]     what a worker or a sink has processed
//!   status → {run, state}                                state: `behind`, `drained` or `lost`
//!   read → value                                         from the store, with no staleness
//! ```
//!
//! A put without a version is a transaction's. If it is skipped, the next old value or the final read shows that.
//!
//! A batch counts when its operation ends, which is before it is acknowledged. A crashed worker has processed nothing.
//!
//! **Invariant.** Once a consumer is drained, a receiver that applies every batch as it is handed out holds
//! the keyspace's values.

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report},
    writes::{Write, Writes, number, rank, unfit},
};
use crate::history::{History, Operation, Rank, Value};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone)]
struct Event<'a> {
    batch: &'a Operation,
    id: &'a str,
    run: i64,
    key: &'a str,
    /// A row of the scan, not a change.
    is_initial: bool,
    version: Rank,
    /// `None` = the key was removed.
    value: Option<i64>,
    old: Option<i64>,
}

impl<'a> Event<'a> {
    fn parse(batch: &'a Operation, event: &'a Value) -> Option<Self> {
        let [id, run, key, kind, version, value, old] = event.as_list()? else { return None };
        Some(Event {
            batch,
            id: id.as_text()?,
            run: run.as_int()?,
            key: key.as_text()?,
            is_initial: kind.as_text()? == "initial",
            version: rank(version)?,
            value: number(value)?,
            old: number(old)?,
        })
    }

    /// Whether it was certainly handed out after `other` was processed. A sink's request may have been on its way.
    fn is_fetched_after(&self, other: &Event<'_>) -> bool {
        self.batch.name == "fetch" && other.batch.precedes(self.batch)
    }
}

/// What has been processed in one run of one consumer.
#[derive(Default)]
struct Run<'a> {
    /// `None` if the reply was lost. Nothing is then known about where the run began.
    start: Option<&'a Operation>,
    /// The last delivery of the highest version of each key.
    newest: BTreeMap<&'a str, Event<'a>>,
    /// The fetches that began after that delivery, and repeated an older version.
    reverted: BTreeMap<&'a str, &'a Operation>,
    processed: BTreeSet<(&'a str, Rank)>,
    by_id: BTreeMap<&'a str, (&'a str, Rank)>,
}

/// Judges the consumers of one keyspace, which keeps new and old values.
pub fn check(history: &History, _options: &Options) -> Result<Report, InvalidHistory> {
    let writes = Writes::of(history)?;
    let mut operations: Vec<&Operation> = history.operations.iter().filter(|operation| operation.is_ok()).collect();
    operations.sort_by_key(|operation| operation.ended_ns);
    let mut runs: BTreeMap<(String, i64), Run<'_>> = BTreeMap::new();
    for start in operations.iter().copied().filter(|operation| operation.name == "start") {
        let run = start.result.as_int().ok_or_else(|| unfit(start, "returns no run"))?;
        runs.entry((start.session_name(), run)).or_default().start = Some(start);
    }
    let mut last_reads = BTreeMap::new();
    let mut findings = Vec::new();
    let mut checked = 0;
    for operation in operations {
        let unreadable = || unfit(operation, "has an unreadable result");
        match operation.name.as_str() {
            "read" => {
                last_reads.insert(operation.key.as_deref().ok_or_else(|| unfit(operation, "has no key"))?, operation);
            }
            "fetch" | "receive" => {
                for event in operation.result.as_list().ok_or_else(unreadable)? {
                    let event = Event::parse(operation, event).ok_or_else(unreadable)?;
                    let run = runs.entry((operation.session_name(), event.run)).or_default();
                    findings.extend(run.process(event, &writes));
                }
            }
            "status" => {
                let run = operation.result.field("run").and_then(Value::as_int).ok_or_else(unreadable)?;
                let state = operation.result.field("state").and_then(Value::as_text).ok_or_else(unreadable)?;
                let run = runs.entry((operation.session_name(), run)).or_default();
                if state == "lost" && run.option("may_be_lost") == Some(&Value::Bool(false)) {
                    let what = format!("lost: {} was marked lost within its byte limit", operation.session_name());
                    findings.push(Finding::new(None, what, &[operation.id]));
                } else if state == "drained" {
                    checked += run.processed.len();
                    findings.extend(run.missed(operation, &writes, &last_reads));
                }
            }
            _ => {}
        }
    }
    Ok(Report::new("consumer", Coverage::of(history, checked, "event of a drained consumer"), findings, Vec::new()))
}

impl<'a> Run<'a> {
    fn option(&self, name: &str) -> Option<&'a Value> {
        self.start?.argument.field(name)
    }

    fn begins_at(&self, from: &str) -> bool {
        self.option("from").and_then(Value::as_text) == Some(from)
    }

    fn wants(&self, key: &str) -> bool {
        key.starts_with(self.option("prefix").and_then(Value::as_text).unwrap_or_default())
    }

    /// Whether a write must have an event that has not been processed. A delete of an absent key need not have one.
    fn lacks(&self, write: &Write<'a>) -> bool {
        let (Some(start), Some(version)) = (self.start, write.version()) else { return false };
        let is_due = write.value.is_some() && self.wants(write.key) && start.precedes(write.operation);
        is_due && !self.processed.contains(&(write.key, version.clone()))
    }

    fn process(&mut self, event: Event<'a>, writes: &Writes<'a>) -> Option<Finding> {
        let before = self.newest.get(event.key).cloned();
        let problem = self.problem_of(&event, before.as_ref(), writes);
        self.processed.insert((event.key, event.version.clone()));
        self.by_id.insert(event.id, (event.key, event.version.clone()));
        if before.as_ref().is_none_or(|before| before.version <= event.version) {
            self.newest.insert(event.key, event.clone());
            self.reverted.remove(event.key);
        } else if before.as_ref().is_some_and(|before| event.is_fetched_after(before)) {
            self.reverted.insert(event.key, event.batch);
        }
        let Event { batch, id, key, version, .. } = event;
        let what = format!("{}: {} got event {id} of {key} at version {version}", problem?, batch.session_name());
        Some(Finding::new(Some(key), what, &[before.map_or(batch.id, |before| before.batch.id), batch.id]))
    }

    fn problem_of(&self, event: &Event<'a>, before: Option<&Event<'a>>, writes: &Writes<'a>) -> Option<&'static str> {
        let begun = writes.begun(event.key, event.batch.ended_ns?);
        let is_source =
            |write: &&Write<'_>| write.value == event.value && write.version().is_none_or(|it| *it == event.version);
        let Some(source) = begun.iter().filter(is_source).max_by_key(|write| write.version().is_some()) else {
            return Some("never written");
        };
        if !self.wants(event.key) {
            return Some("outside the prefix");
        }
        if self.by_id.get(event.id).is_some_and(|(key, version)| *key != event.key || *version != event.version) {
            return Some("one id for two events");
        }
        if event.is_initial {
            // A slow worker may process an old page late, but no old page may be handed out.
            if before.is_some_and(|newer| newer.version > event.version && event.is_fetched_after(newer)) {
                return Some("older row after newer");
            }
            return None;
        }
        if self.processed.contains(&(event.key, event.version.clone())) {
            return None;
        }
        // A transaction is acknowledged before its changes are logged, so they may follow a later start.
        let precedes = |start: &Operation| source.version().is_some() && source.is_acked_before(start.invoked_ns);
        if self.begins_at("now") && self.start.is_some_and(precedes) {
            return Some("from before the start");
        }
        if before.is_some_and(|before| before.version > event.version) {
            return Some("older after newer");
        }
        if begun.iter().any(|write| write.version().is_some_and(|it| *it < event.version) && self.lacks(write)) {
            return Some("skipped an earlier change");
        }
        // Old values also reveal a skipped delete, or a skipped write of unknown outcome.
        if before.is_some_and(|before| before.value != event.old) {
            return Some("does not follow from the previous event");
        }
        None
    }

    /// The writes and reads from before `status` that the run does not reflect.
    fn missed(&self, status: &Operation, writes: &Writes<'a>, reads: &BTreeMap<&str, &Operation>) -> Vec<Finding> {
        let mut missed = Vec::new();
        for write in writes.0.values().flatten() {
            if write.is_acked_before(status.invoked_ns) && self.lacks(write) {
                missed.push(write.operation);
            }
        }
        for (key, read) in reads {
            if read.precedes(status) && self.wants(key) && self.is_behind(key, read, writes) {
                missed.push(*read);
            }
        }
        let finding = |missed: &Operation| {
            let what = format!("missed: {} is drained without {missed}", status.session_name());
            Finding::new(missed.key.as_deref(), what, &[missed.id, status.id])
        };
        let mut findings: Vec<Finding> = missed.into_iter().map(finding).collect();
        for (&key, fetch) in &self.reverted {
            let what = format!("ends at an older value: {} got {key} again, but not its newest", status.session_name());
            findings.push(Finding::new(Some(key), what, &[fetch.id, status.id]));
        }
        findings
    }

    /// Whether a read has seen a later state of a key than the events show.
    fn is_behind(&self, key: &str, read: &Operation, writes: &Writes<'a>) -> bool {
        let version = read.receipt.as_ref().and_then(|receipt| receipt.version.as_ref());
        let version = version.filter(|_| !read.result.is_nil());
        match (self.newest.get(key), version) {
            (Some(newest), Some(version)) => *version > newest.version,
            (Some(newest), None) => {
                let earlier = writes.begun(key, read.invoked_ns);
                let is_put = |write: &Write<'_>| write.value == newest.value && write.is_acked_before(read.invoked_ns);
                newest.value.is_some() && (newest.batch.precedes(read) || earlier.iter().any(is_put))
            }
            // A key that was deleted before the scan has no event.
            (None, Some(_)) => self.begins_at("initial") && self.start.is_some_and(|start| start.precedes(read)),
            (None, None) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::testing::history;

    const WRITES: &str = "1-2 c1 write:x 1 ok version=1
        5-6 c1 write:x 2 ok version=2
        7-8 c1 write:y 3 ok version=3
        9-10 c1 write:x 4 ok version=4";

    /// The event of the write with this value.
    fn event(value: i64) -> String {
        let key = if value == 3 { "y" } else { "x" };
        let old = match value {
            2 => "1",
            4 => "2",
            _ => "null",
        };
        format!(r#"["e{value}",7,"{key}","modify",[{value}],{value},{old}]"#)
    }

    /// The findings of a consumer that processes these events one by one, and is then in `state`.
    fn findings(from: &str, more: &str, events: &[String], state: &str) -> String {
        let start = format!(r#"3-4 c2 start {{"from":"{from}","prefix":"","may_be_lost":false}} 7 session=a"#);
        let mut lines = format!("{WRITES}\n{start}\n{more}\n");
        for (index, event) in events.iter().enumerate() {
            let at = 20 + 2 * index;
            lines.push_str(&format!("{at}-{} c2 fetch - [{event}] session=a\n", at + 1));
        }
        lines.push_str(&format!(r#"90-91 c2 status - {{"run":7,"state":"{state}"}} session=a"#));
        let found = check(&history(&lines), &Options::default()).unwrap().findings;
        found.iter().filter_map(|finding| finding.what.split(':').next()).collect::<Vec<_>>().join(",")
    }

    #[test]
    fn changes_may_repeat_but_come_first_in_the_order_of_their_key() {
        for (values, expected) in [
            (&[2, 3, 4][..], ""),
            (&[3, 2, 4, 2, 3, 4], ""),
            (&[2, 3, 4, 2], "ends at an older value"),
            (&[2, 4], "missed"),
            (&[3, 4, 2, 4], "skipped an earlier change,older after newer"),
            (&[1, 2, 3, 4], "from before the start"),
            (&[2, 3, 4, 5], "never written"),
        ] {
            let events: Vec<String> = values.iter().copied().map(event).collect();
            assert_eq!(findings("now", "", &events, "drained"), expected, "{values:?}");
        }
    }

    #[test]
    fn reads_and_old_values_reveal_skipped_writes_of_unknown_outcome() {
        let mut events = vec![event(2), event(3), event(4)];
        let unknown = "11-12 c3 write:x 5 ?\n13-14 c1 read:x - 5 version=5";
        assert_eq!(findings("now", unknown, &events, "drained"), "missed");
        assert_eq!(findings("now", "11-12 c3 delete:x - ?\n13-14 c1 read:x - ok", &events, "drained"), "missed");
        events.push(r#"["e6",7,"x","modify",[6],6,5]"#.to_owned());
        let later = "11-12 c3 write:x 5 ?\n13-14 c1 write:x 6 ok version=6";
        assert_eq!(findings("now", later, &events, "drained"), "does not follow from the previous event");
    }

    #[test]
    fn transaction_may_follow_the_start_but_must_not_be_skipped() {
        let early = r#"["t",7,"z","insert",[9],9,null]"#.to_owned();
        let mut events = vec![early, event(2), event(3), event(4)];
        assert_eq!(findings("now", "0-1 c3 write:z 9 ok", &events, "drained"), "");
        events.push(r#"["e6",7,"x","modify",[6],6,5]"#.to_owned());
        let skipped = "0-1 c3 write:z 9 ok\n11-12 c3 write:x 5 ok\n13-14 c1 write:x 6 ok version=6";
        assert_eq!(findings("now", skipped, &events, "drained"), "does not follow from the previous event");
    }

    #[test]
    fn scan_must_not_go_back_or_leave_a_row_out() {
        let row = r#"["r",7,"x","initial",[1],1,null]"#.to_owned();
        assert_eq!(findings("initial", "", &[row.clone(), event(2), event(3), event(4)], "drained"), "");
        assert_eq!(findings("initial", "", &[event(2), row, event(3), event(4)], "drained"), "older row after newer");
        let untouched = "0-1 c3 write:z 9 ok version=9\n13-14 c1 read:z - 9 version=9";
        assert_eq!(findings("initial", untouched, &[event(2), event(3), event(4)], "drained"), "missed");
        assert_eq!(findings("now", untouched, &[event(2), event(3), event(4)], "drained"), "");
    }

    #[test]
    fn reused_id_and_needless_loss_are_violations() {
        let reused = [event(2), event(3).replace("e3", "e2")];
        assert_eq!(findings("now", "", &reused, "behind"), "one id for two events");
        assert_eq!(findings("now", "", &[], "lost"), "lost");
    }
}
