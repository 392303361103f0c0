//! Checks snapshots and reads in the past: each answer is the state of one moment, and the right one.
//!
//! Keys form groups, and a write puts one unique value into all keys of its group, or deletes them. An acknowledged
//! write reports its stamp, so a read at a stamp has one correct answer. Transfers keep each keyspace's accounts at a
//! total of 0.
//!
//! | operation | key | argument | result |
//! |---|---|---|---|
//! | `write` | group | `keys` with their keyspaces, `value`, `ttl_ms` | `stamp`; `seen`, the rows that it read |
//! | `transfer` | keyspace | `from`, `to`, `amount` | `stamp` |
//! | `configure` | keyspace | `keep_ms`, `bytes_max` | |
//! | `open` | | `keep_ms` | `snapshot`, `stamp` |
//! | `renew`, `release` | | `snapshot`, `keep_ms` | |
//! | one of [`PATHS`] | keyspace | `stamp` and `snapshot`; nothing for the present | `views`: `stamp` and `rows` |
//!
//! A result may instead have `refused`, which must be justified, or `unsupported` or `per_shard`.

mod refusals;
mod writes;

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report, Verdict},
};
use crate::{
    history::{History, Operation, Value},
    model::unknown_operation,
};
use std::collections::BTreeMap;
use writes::{Group, Moment, Writes};

/// The operations that read a whole keyspace.
const PATHS: [&str; 9] = ["get", "scan", "txn", "aggregate", "mirror", "export", "flight", "flight-sql", "watch"];

fn number(value: &Value, field: &str) -> Option<u64> {
    value.field(field)?.as_int()?.try_into().ok()
}

/// When the clocks stopped being right, if they did.
fn first_clock_fault_ns(history: &History) -> Option<u64> {
    history.faults.iter().filter(|fault| fault.name.starts_with("clock")).map(|fault| fault.from_ns).min()
}

/// What a read showed of one key.
#[derive(Clone, Copy)]
struct Observation<'a> {
    operation: &'a Operation,
    key: &'a str,
    value: Option<i64>,
}

struct Checker<'a> {
    writes: &'a Writes<'a>,
    clock_fault_ns: Option<u64>,
    /// When an `open` first returned each stamp.
    opened_ns: BTreeMap<u64, u64>,
    /// The first observation of each group and account at each stamp.
    answers: BTreeMap<(u64, &'a str), Observation<'a>>,
    /// The first finding of each anomaly, and their number.
    found: BTreeMap<&'static str, (Finding, usize)>,
}

/// Checks a history of the operations above.
pub fn check(history: &History, _: &Options) -> Result<Report, InvalidHistory> {
    let writes = Writes::of(history)?;
    let mut checker = Checker::new(history, &writes);
    let mut views_by_path = BTreeMap::<&str, usize>::new();
    for operation in &history.operations {
        match operation.name.as_str() {
            "write" => checker.check_dependencies(operation),
            "open" => checker.check_present(operation, number(&operation.result, "stamp")),
            "transfer" | "configure" | "renew" | "release" => {}
            path if PATHS.contains(&path) => *views_by_path.entry(path).or_default() += checker.check_read(operation),
            _ => return Err(unknown_operation(operation, "write, transfer, open, scan and the other reads").into()),
        }
        if let Some(why) = operation.result.field("refused")
            && let Some(promise) = refusals::broken_promise(history, &writes, operation)
        {
            let what = format!("was refused with {why}, although #{} keeps its moment", promise.id);
            checker.report("needless-refusal", operation, what, Some(promise));
        }
    }
    let anomalies = checker.found.keys().map(|name| (*name).to_owned()).collect();
    let findings = checker.found.into_values().map(|(finding, count)| finding.counted(count)).collect();
    let coverage = Coverage::of(history, views_by_path.values().sum(), "read of one moment");
    let mut report = Report { anomalies, ..Report::new("snapshot", coverage, findings, Vec::new()) };
    for (path, views) in views_by_path {
        if views == 0 && report.verdict <= Verdict::Vacuous {
            report.verdict = Verdict::Vacuous;
            report.reasons.push(format!("no {path:?} was answered from one moment"));
        }
    }
    Ok(report)
}

impl<'a> Checker<'a> {
    fn new(history: &'a History, writes: &'a Writes<'a>) -> Self {
        let mut opened_ns = BTreeMap::new();
        for open in history.operations.iter().filter(|operation| operation.name == "open") {
            if let Some(stamp) = number(&open.result, "stamp")
                && let Some(completed_ns) = open.completed_ns()
            {
                let first_ns = opened_ns.entry(stamp).or_insert(completed_ns);
                *first_ns = completed_ns.min(*first_ns);
            }
        }
        let clock_fault_ns = first_clock_fault_ns(history);
        Checker { writes, clock_fault_ns, opened_ns, answers: BTreeMap::new(), found: BTreeMap::new() }
    }

    fn report(&mut self, anomaly: &'static str, operation: &Operation, what: String, other: Option<&Operation>) {
        let operations: Vec<usize> = other.into_iter().chain([operation]).map(|operation| operation.id).collect();
        let finding = Finding::new(None, format!("{anomaly}: #{} {what}", operation.id), &operations);
        self.found.entry(anomaly).or_insert((finding, 0)).1 += 1;
    }

    fn moment(&self, operation: &'a Operation, stamp: Option<u64>) -> Moment<'a> {
        let ended_ns = operation.ended_ns.unwrap_or(u64::MAX);
        let opened_ns = stamp.and_then(|stamp| self.opened_ns.get(&stamp)).copied();
        let fixed_ns = ended_ns.min(opened_ns.unwrap_or(u64::MAX));
        let are_clocks_right = self.clock_fault_ns.is_none_or(|fault_ns| ended_ns < fault_ns);
        Moment { operation, stamp, fixed_ns, are_clocks_right }
    }

    /// What a transaction read must be the state just before its stamp, or a snapshot could show a write without one
    /// that it depends on.
    fn check_dependencies(&mut self, write: &'a Operation) {
        let Some(Value::Map(seen)) = write.result.field("seen") else { return };
        let Some(stamp) = number(&write.result, "stamp") else { return };
        let moment = self.moment(write, Some(stamp.saturating_sub(1)));
        for (key, value) in seen {
            if let Some(group) = self.writes.group_of(key)
                && let Err(mismatch) = group.explain(value.as_int(), &moment)
            {
                let what = format!("read {value} for {key} and committed at {stamp}, but {}", mismatch.why);
                self.report("dependency-order", write, what, mismatch.write);
            }
        }
    }

    /// The stamp of the present lies after every acknowledged write, and before every later one.
    fn check_present(&mut self, operation: &Operation, stamp: Option<u64>) {
        let Some(stamp) = stamp else { return };
        for (write, written) in self.writes.acknowledged(operation.key.as_deref()) {
            if written > stamp && write.precedes(operation) {
                let what = format!("got stamp {stamp}, but #{} was acknowledged before it with {written}", write.id);
                self.report("stale-snapshot", operation, what, Some(write));
            } else if written <= stamp && operation.precedes(write) {
                let what = format!("got stamp {stamp}, but #{} began after it and got {written}", write.id);
                self.report("late-write", operation, what, Some(write));
            }
        }
    }

    /// Returns the number of views that count for its path.
    fn check_read(&mut self, read: &'a Operation) -> usize {
        let views = read.result.field("views").and_then(Value::as_list).unwrap_or_default();
        let requested = number(&read.argument, "stamp");
        for view in views {
            let answered = number(view, "stamp");
            match (requested, answered) {
                (None, _) => self.check_present(read, answered),
                (Some(requested), Some(answered)) if requested != answered => {
                    self.report("wrong-moment", read, format!("named stamp {requested} and got {answered}"), None);
                }
                (Some(_), _) => {}
            }
            let moment = self.moment(read, requested.or(answered));
            self.check_view(&moment, view);
        }
        // A query that had to scan the rows says nothing about the mirror.
        if read.result.field("scanned").is_some() { 0 } else { views.len() }
    }

    fn check_view(&mut self, moment: &Moment<'a>, view: &Value) {
        let operation = moment.operation;
        let keyspace = operation.key.as_deref().unwrap_or_default();
        let observe = |key: &'a str| {
            let value = view.field("rows").and_then(|rows| rows.field(key)).and_then(Value::as_int);
            Observation { operation, key, value }
        };
        let writes = self.writes;
        let mut total = 0;
        for account in writes.accounts(keyspace).map(observe) {
            total += i128::from(account.value.unwrap_or(0));
            self.check_repeated(moment, account.key, account);
        }
        if total != 0 {
            self.report("wrong-total", operation, format!("read a total of {total}, not 0"), None);
        }
        for (name, group) in &writes.groups {
            // A watch reports an expiry when the row is removed, and not at its time.
            if !(operation.name == "watch" && group.expires()) {
                let rows: Vec<Observation<'a>> = group.keys_in(keyspace).map(observe).collect();
                self.check_group(moment, name, group, &rows);
            }
        }
    }

    fn check_group(&mut self, moment: &Moment<'a>, name: &'a str, group: &Group<'a>, rows: &[Observation<'a>]) {
        let Some(first) = rows.first() else { return };
        if let Some(other) = rows.iter().find(|other| other.value != first.value) {
            return self.report("torn-write", moment.operation, format!("read {first} and {other}"), None);
        }
        self.check_repeated(moment, name, *first);
        if let Err(mismatch) = group.explain(first.value, moment) {
            let what = format!("read {first}, but {}", mismatch.why);
            self.report(mismatch.anomaly, moment.operation, what, mismatch.write);
        }
    }

    /// All reads at one stamp agree on a key, and on the keys of a group in different keyspaces.
    fn check_repeated(&mut self, moment: &Moment<'a>, name: &'a str, row: Observation<'a>) {
        let Some(stamp) = moment.stamp else { return };
        let first = *self.answers.entry((stamp, name)).or_insert(row);
        if first.value != row.value {
            let anomaly = if first.key == row.key { "changed-answer" } else { "torn-write" };
            let what = format!("read {row} at stamp {stamp}, and #{} read {first}", first.operation.id);
            self.report(anomaly, row.operation, what, Some(first.operation));
        }
    }
}

impl std::fmt::Display for Observation<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} for {}", self.value.map_or(Value::Nil, Value::Int), self.key)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::testing::history, *};
    use crate::history::Fault;

    /// Group `g` has `a` and `b` in keyspace `k`, and `c` in `l`. It holds 1 from stamp 10, and 2 from stamp 20.
    const WRITES: &str = r#"
        1-2 c1 write:g {"keys":{"a":"k","b":"k","c":"l"},"value":1} {"stamp":10}
        5-6 c1 write:g {"keys":{"a":"k","b":"k","c":"l"},"value":2} {"stamp":20}
        5-6 c2 transfer:k {"from":"x","to":"y","amount":3} {"stamp":21}"#;

    fn report(history: &History) -> Report {
        check(history, &Options::default()).unwrap()
    }

    fn anomalies(lines: &str) -> Vec<String> {
        report(&history(&format!("{WRITES}\n{lines}"))).anomalies
    }

    fn scan_at(stamp: u64, rows: &str) -> String {
        format!(r#"7-8 c3 scan:k {{"stamp":{stamp}}} {{"views":[{{"rows":{{{rows}}}}}]}}"#)
    }

    #[test]
    fn each_stamp_has_one_correct_answer() {
        for (stamp, rows) in [(9, ""), (10, r#""a":1,"b":1"#), (21, r#""a":2,"b":2,"x":-3,"y":3"#)] {
            assert_eq!(report(&history(&format!("{WRITES}\n{}", scan_at(stamp, rows)))).verdict, Verdict::Ok);
        }
        assert_eq!(anomalies(&scan_at(20, r#""a":1,"b":1"#)), ["missing-write"]);
        assert_eq!(anomalies(&scan_at(10, "")), ["missing-write"]);
        assert_eq!(anomalies(&scan_at(19, r#""a":2,"b":2"#)), ["future-write"]);
        assert_eq!(anomalies(&scan_at(19, r#""a":7,"b":7"#)), ["garbage-read"]);
        assert_eq!(anomalies(r#"7-8 c3 scan:k {"stamp":9} {"views":[{"stamp":8,"rows":{}}]}"#), ["wrong-moment"]);
    }

    #[test]
    fn part_of_a_transaction_is_found_unless_the_caller_was_told() {
        assert_eq!(anomalies(&scan_at(20, r#""a":2,"b":1"#)), ["torn-write"]);
        assert_eq!(anomalies(r#"7-8 c3 aggregate:k - {"views":[{"rows":{"a":2,"b":2,"x":-3}}]}"#), ["wrong-total"]);
        assert!(anomalies(r#"7-8 c3 aggregate:k - {"per_shard":"unfinalized"}"#).is_empty());
    }

    #[test]
    fn reads_at_one_stamp_agree_on_a_write_of_unknown_outcome() {
        let unknown = r#"3-4 c4 write:g {"keys":{"a":"k","b":"k","c":"l"},"value":3} ?"#;
        let first = scan_at(20, r#""a":3,"b":3"#);
        let then = |read: &str| anomalies(&format!("{unknown}\n{first}\n9-10 c3 {read}"));
        assert!(then(r#"get:l {"stamp":20} {"views":[{"rows":{"c":3}}]}"#).is_empty());
        assert_eq!(then(r#"get:l {"stamp":20} {"views":[{"rows":{"c":2}}]}"#), ["torn-write"]);
        assert_eq!(then(r#"get:k {"stamp":20} {"views":[{"rows":{"a":2,"b":2}}]}"#), ["changed-answer"]);
    }

    #[test]
    fn present_lies_between_earlier_and_later_writes() {
        assert!(anomalies(r#"3-4 c3 open {"keep_ms":9} {"snapshot":"s","stamp":15}"#).is_empty());
        assert_eq!(anomalies(r#"3-4 c3 open {"keep_ms":9} {"snapshot":"s","stamp":9}"#), ["stale-snapshot"]);
        assert_eq!(anomalies(r#"3-4 c3 open {"keep_ms":9} {"snapshot":"s","stamp":20}"#), ["late-write"]);
        assert_eq!(anomalies(r#"7-8 c3 export:l - {"views":[{"rows":{"c":1}}]}"#), ["missing-write"]);
        assert_eq!(anomalies(r#"3-4 c3 export:l - {"views":[{"rows":{"c":2}}]}"#), ["future-write"]);
    }

    #[test]
    fn write_must_follow_what_it_read_and_precede_what_overwrote_that() {
        let write = |seen: u64, stamp: u64| {
            let result = format!(r#"{{"stamp":{stamp},"seen":{{"a":{seen}}}}}"#);
            anomalies(&format!(r#"3-8 c3 write:h {{"keys":{{"d":"k"}},"value":9}} {result}"#))
        };
        assert!(write(1, 15).is_empty() && write(2, 25).is_empty());
        assert_eq!(write(1, 25), ["dependency-order"]);
        assert_eq!(write(2, 15), ["dependency-order"]);
    }

    #[test]
    fn row_is_absent_only_after_a_delete_or_its_time_to_live() {
        let at = |ms| kvorum_api::Stamp::from_ms(ms).0;
        let absent_at = |ms, more: &str| {
            let put = r#"1-2 c1 write:e {"keys":{"e":"k"},"value":1,"ttl_ms":2000}"#;
            report(&history(&format!("{put} {{\"stamp\":{}}}\n{more}\n{}", at(1_000), scan_at(at(ms), "")))).anomalies
        };
        assert!(absent_at(3_000, "").is_empty());
        assert_eq!(absent_at(1_500, ""), ["missing-write"]);
        assert!(absent_at(1_500, r#"3-4 c1 write:e {"keys":{"e":"k"}} ?"#).is_empty());
    }

    #[test]
    fn refusal_within_the_keep_needs_an_excuse() {
        let open = r#"1-2 c1 open {"keep_ms":5000} {"snapshot":"s","stamp":1}"#;
        let refused = |at_ms: u64, more: &str| {
            let at_ns = at_ms * 1_000_000;
            let read = r#"scan:k {"snapshot":"s","stamp":1} {"refused":"gone"}"#;
            history(&format!("{open}\n{more}\n{at_ns}-{} c2 {read}", at_ns + 1))
        };
        let is_needless = |history: &History| report(history).anomalies == ["needless-refusal"];
        assert!(is_needless(&refused(1_000, "")));
        assert!(!is_needless(&refused(6_000, "")));
        assert!(is_needless(&refused(6_000, r#"3-4 c1 renew {"snapshot":"s","keep_ms":9000} ok"#)));
        assert!(!is_needless(&refused(1_000, r#"3-4 c1 release {"snapshot":"s"} ?"#)));
        assert!(!is_needless(&refused(1_000, r#"3-4 c1 configure:k {"keep_ms":1,"bytes_max":9} ?"#)));
        let mut skewed = refused(1_000, "");
        skewed.faults.push(Fault { name: "clock-offset".to_owned(), value: Value::Nil, from_ns: 9, until_ns: None });
        assert!(!is_needless(&skewed));
        assert_eq!(anomalies(r#"7-8 c3 scan:k - {"refused":"gone"}"#), ["needless-refusal"]);
    }

    #[test]
    fn refusal_within_the_history_is_needless() {
        let refused = |stamp: u64, at_s: u64| {
            let lines = format!(
                r#"1-2 c1 configure:k {{"keep_ms":5000}} ok
                1000000000-1000000001 c1 transfer:k {{"from":"x","to":"y","amount":1}} {{"stamp":10}}
                {at_s}000000000-{at_s}000000001 c1 get:k {{"stamp":{stamp}}} {{"refused":"gone"}}"#
            );
            report(&history(&lines)).anomalies
        };
        assert_eq!(refused(10, 2), ["needless-refusal"]);
        assert!(refused(10, 7).is_empty() && refused(9, 2).is_empty() && refused(11, 2).is_empty());
    }

    #[test]
    fn path_without_a_whole_answer_is_vacuous() {
        let verdict = |more: &str| report(&history(&format!("{WRITES}\n{}\n{more}", scan_at(9, "")))).verdict;
        assert_eq!(verdict(r#"9-10 c3 flight:k - {"per_shard":"unfinalized"}"#), Verdict::Vacuous);
        assert_eq!(verdict(r#"9-10 c3 mirror:l - {"views":[{"rows":{"c":2}}],"scanned":true}"#), Verdict::Vacuous);
        assert_eq!(report(&history(WRITES)).verdict, Verdict::Vacuous);
    }
}
