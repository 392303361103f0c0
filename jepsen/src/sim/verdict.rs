//! Converts the CP history of a simulation to the standard format and runs the checkers on it.
//!
//! Many events share a simulated millisecond, so their logical time is added as nanoseconds. Staleness bounds are
//! widened by one millisecond, so that this does not strengthen any claim.
//!
//! **Invariant.** The verdict equals that of `jepsen check` on the written files.

use super::history::{Completion, Invocation, Key, Record};
use crate::{
    check::{self, Options, Verdict},
    history::{self, History, Process, RecordKind, Value},
    workload::{receipt_of, value_of},
};
use bytes::Bytes;
use kvorum_api::ReadLevel;
use std::{collections::BTreeMap, time::Duration};

/// Process ids per client. Each unknown outcome starts a new process.
pub(super) const PROCESSES: u64 = 1_000_000;

/// Findings reported per checker.
const FINDINGS_MAX: usize = 3;

const REGISTER_CHECKS: &[&str] = &["cas-register", "versions"];

const COUNTER_CHECKS: &[&str] = &["counter", "linearizable-counter", "versions"];

const COMMON_CHECKS: &[&str] = &["sessions", "receipts"];

/// Runs the checkers and returns their violations.
#[must_use]
pub fn check_history(records: &[Record], final_reads: &[Record]) -> Vec<String> {
    let all: Vec<&Record> = records.iter().chain(final_reads).collect();
    let mut found = Vec::new();
    run_checks(&registers(&all), REGISTER_CHECKS, &mut found);
    run_checks(&counters(&all), COUNTER_CHECKS, &mut found);
    run_checks(&all, COMMON_CHECKS, &mut found);
    found
}

/// The operations on registers.
fn registers<'a>(records: &[&'a Record]) -> Vec<&'a Record> {
    records.iter().copied().filter(|record| !is_counter(&record.key)).collect()
}

/// The operations on counters, without reads that may be stale: the counter checker ignores read levels.
fn counters<'a>(records: &[&'a Record]) -> Vec<&'a Record> {
    let is_bound = |record: &&Record| match record.op {
        Invocation::Read(level) => level == ReadLevel::Linearizable,
        _ => true,
    };
    records.iter().copied().filter(|record| is_counter(&record.key)).filter(is_bound).collect()
}

/// The history files: all operations, registers only, and counters only.
#[must_use]
pub fn files(records: &[Record], final_reads: &[Record]) -> Vec<(&'static str, Vec<history::Record>)> {
    let all: Vec<&Record> = records.iter().chain(final_reads).collect();
    let to_events = |records: &[&Record]| to_events(records.iter().copied());
    vec![
        ("history.jsonl", to_events(&all)),
        ("registers.jsonl", to_events(&registers(&all))),
        ("counters.jsonl", to_events(&counters(&all))),
    ]
}

/// Converts records to history events, in time order.
fn to_events<'a>(records: impl IntoIterator<Item = &'a Record>) -> Vec<history::Record> {
    let mut ordered: Vec<&Record> = records.into_iter().collect();
    ordered.sort_by_key(|record| record.invoked);
    let mut generations: BTreeMap<u64, u64> = BTreeMap::new();
    let mut events = Vec::new();
    for record in ordered {
        let generation = generations.entry(record.client).or_default();
        let process = Process::Client(record.client * PROCESSES + *generation);
        *generation += u64::from(record.result == Completion::Unknown);
        events.push((record.invoked, invoke_event(record, process)));
        events.push((record.completed, completion_event(record, process)));
    }
    events.sort_by_key(|(tick, _)| *tick);
    events.into_iter().map(|(_, event)| event).collect()
}

fn run_checks(records: &[&Record], checks: &[&str], found: &mut Vec<String>) {
    run_checks_on_events(to_events(records.iter().copied()), checks, found);
}

/// Runs the named checkers on a history and appends their violations.
pub(super) fn run_checks_on_events(events: Vec<history::Record>, checks: &[&str], found: &mut Vec<String>) {
    let history = match History::from_records(events) {
        Ok(history) => history,
        Err(error) => return found.push(format!("the history of the simulation is malformed: {error}")),
    };
    let options = Options { threads: 1, memory_bytes_max: 128 << 20, ..Options::default() };
    for name in checks {
        let check = check::find(name).expect("the simulation names checks that exist");
        match (check.run)(&history, &options) {
            Err(unfit) => found.push(format!("{name}: {unfit}")),
            Ok(report) if report.verdict == Verdict::Violation => {
                let findings = report.findings.iter().take(FINDINGS_MAX);
                found.extend(findings.map(|finding| format!("{name}: {}", finding.what)));
            }
            // An abandoned search proves nothing.
            Ok(report) if report.verdict == Verdict::Unknown => {
                found.push(format!("{name}: unknown: {}", report.reasons.join("; ")));
            }
            // Valid, or too few operations to decide.
            Ok(_) => {}
        }
    }
}

fn is_counter(key: &Key) -> bool {
    key.name.get(2) == Some(&b'n')
}

pub(super) fn time_ns(at: Duration, tick: u64) -> u64 {
    at.as_millis() as u64 * 1_000_000 + tick
}

fn encode_value(key: &Key, value: &Bytes) -> Value {
    if is_counter(key) { value_of(value) } else { Value::Text(String::from_utf8_lossy(value).into_owned()) }
}

fn event(record: &Record, process: Process, kind: RecordKind) -> history::Record {
    let name = match record.op {
        Invocation::Put(_) | Invocation::Lend(_) => "write",
        Invocation::Increment => "increment",
        Invocation::Swap(..) => "cas",
        Invocation::Read(_) => "read",
    };
    let session = record.session.clone();
    let is_begin = kind == RecordKind::Invoke;
    let (at, tick) = if is_begin { (record.at.0, record.invoked) } else { (record.at.1, record.completed) };
    let event = history::Record::new(time_ns(at, tick), process, kind, name).with_key(&record.key.to_string());
    history::Record { session, ..event }
}

fn invoke_event(record: &Record, process: Process) -> history::Record {
    let value = match &record.op {
        Invocation::Put(value) | Invocation::Lend(value) => encode_value(&record.key, value),
        Invocation::Increment => Value::Int(1),
        Invocation::Swap(seen, value) => {
            let seen = seen.as_ref().map_or(Value::Nil, |(_, seen)| encode_value(&record.key, seen));
            Value::List(vec![seen, encode_value(&record.key, value)])
        }
        Invocation::Read(_) => Value::Nil,
    };
    let level = match record.op {
        Invocation::Read(ReadLevel::Bounded(bound)) => Some(ReadLevel::Bounded(bound + Duration::from_millis(1))),
        Invocation::Read(level) => Some(level),
        _ => None,
    };
    history::Record { value, level, ..event(record, process, RecordKind::Invoke) }
}

fn completion_event(record: &Record, process: Process) -> history::Record {
    let (kind, value) = match &record.result {
        Completion::Applied(_, number) => (RecordKind::Ok, number.map_or(Value::Nil, Value::Int)),
        Completion::Failed => (RecordKind::Ok, Value::Bool(false)),
        Completion::Found(found) => {
            (RecordKind::Ok, found.as_ref().map_or(Value::Nil, |(_, value)| encode_value(&record.key, value)))
        }
        Completion::NotDone => (RecordKind::Fail, Value::Nil),
        Completion::Unknown => (RecordKind::Info, Value::Nil),
    };
    let receipt = record.receipt.as_ref().map(|receipt| {
        let converted = receipt_of(receipt);
        let level = match converted.level {
            Some(ReadLevel::Bounded(bound)) => Some(ReadLevel::Bounded(bound + Duration::from_millis(1))),
            level => level,
        };
        history::Receipt { level, within_ms: converted.within_ms.map(|within_ms| within_ms + 1), ..converted }
    });
    history::Record { value, receipt, ..event(record, process, kind) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{Actor, KeyspaceId, Stamp, Version};

    fn record(client: u64, ticks: (u64, u64), name: &'static str, op: Invocation, result: Completion) -> Record {
        let key = Key { keyspace: KeyspaceId(1), name: Bytes::from_static(name.as_bytes()) };
        Record::example(client, key, op, ticks, result)
    }

    fn version(stamp: u64) -> Version {
        Version { stamp: Stamp(stamp), actor: Actor::default() }
    }

    fn put(client: u64, ticks: (u64, u64), value: &'static str, result: Completion) -> Record {
        record(client, ticks, "b-r0", Invocation::Put(Bytes::from_static(value.as_bytes())), result)
    }

    fn read(ticks: (u64, u64), name: &'static str, value: &'static str) -> Record {
        let found = Some((version(1), Bytes::from_static(value.as_bytes())));
        record(9, ticks, name, Invocation::Read(ReadLevel::Linearizable), Completion::Found(found))
    }

    fn violations(records: &[Record]) -> String {
        check_history(records, &[]).join("\n")
    }

    #[test]
    fn non_linearizable_register_history_is_detected() {
        let first = put(1, (1, 2), "a", Completion::Applied(version(1), None));
        let second = put(2, (3, 4), "b", Completion::Unknown);
        let old = read((5, 6), "b-r0", "a");
        assert_eq!(
            violations(&[first.clone(), second.clone(), old.clone()]),
            "",
            "the write of b may take effect at any time"
        );
        let back = read((9, 10), "b-r0", "a");
        let seen = read((7, 8), "b-r0", "b");
        assert!(violations(&[first, second, old, seen, back]).contains("cas-register"));
    }

    #[test]
    fn lost_update_and_visible_rejected_write_are_detected() {
        let swap = |client, ticks, value: &'static str| {
            let op =
                Invocation::Swap(Some((version(1), Bytes::from_static(b"a"))), Bytes::from_static(value.as_bytes()));
            record(client, ticks, "b-r0", op, Completion::Applied(version(2), None))
        };
        let first = put(1, (1, 2), "a", Completion::Applied(version(1), None));
        assert!(violations(&[first.clone(), swap(2, (3, 6), "b"), swap(3, (4, 7), "c")]).contains("cas-register"));
        let denied = put(2, (3, 4), "b", Completion::NotDone);
        assert!(violations(&[first, denied, read((5, 6), "b-r0", "b")]).contains("cas-register"));
    }

    #[test]
    fn duplicated_or_lost_increment_is_detected() {
        let add = |ticks, number| {
            record(1, ticks, "b-n0", Invocation::Increment, Completion::Applied(version(1), Some(number)))
        };
        assert_eq!(violations(&[add((1, 2), 1), read((3, 4), "b-n0", "1")]), "");
        assert!(violations(&[add((1, 2), 1), read((3, 4), "b-n0", "2")]).contains("counter"));
        assert!(violations(&[add((1, 2), 1), add((3, 4), 2), read((5, 6), "b-n0", "1")]).contains("counter"));
        let maybe = record(1, (3, 4), "b-n0", Invocation::Increment, Completion::Unknown);
        assert_eq!(violations(&[add((1, 2), 1), maybe, read((5, 6), "b-n0", "2")]), "");
    }
}
