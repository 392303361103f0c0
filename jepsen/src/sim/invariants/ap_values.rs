//! Checks the history of the LWW clients by its values, with the standard checkers: quorum registers are linearizable,
//! and no session goes back.

use super::ap_history::{ApCompletion, ApInvocation, ApOpRecord};
use crate::{
    history::{Process, Record, RecordKind, Value},
    sim::verdict::{run_checks_on_events, time_ns},
    workload::value_of,
};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// The prefix of the keys that are read and written only at `quorum` and `all`.
pub const REGISTER_PREFIX: &str = "register-";

/// Runs the linearizability checker on the registers.
pub fn check_registers<'a>(records: impl Iterator<Item = &'a ApOpRecord>, found: &mut Vec<String>) {
    let records: Vec<&ApOpRecord> = records.filter(|it| it.name.starts_with(REGISTER_PREFIX.as_bytes())).collect();
    let shown: BTreeSet<&Bytes> = records.iter().filter_map(|record| value_read(record)).collect();
    let mut events = Vec::new();
    for record in records {
        // An unknown put that no read shows explains nothing, and would double the search.
        let is_unread = matches!(&record.op, ApInvocation::Put(value, _) if !shown.contains(value));
        if !is_unread || record.result != ApCompletion::Unknown {
            events.extend(events_of(record).map(|event| Record { level: None, ..event }));
        }
    }
    run(events, "register", found);
}

/// Runs the session checker. Where a record is bound by nothing that its client saw before, a new session begins.
pub fn check_sessions(records: &[ApOpRecord], found: &mut Vec<String>) {
    let mut session_starts = BTreeMap::new();
    let mut events = Vec::new();
    for record in records {
        let start = session_starts.entry((record.client, &record.name)).or_insert(record.ticks.0);
        if record.session_version.is_none() {
            *start = record.ticks.0;
        }
        events.extend(events_of(record).map(|event| Record { session: Some(start.to_string()), ..event }));
    }
    run(events, "session-values", found);
}

fn run(mut events: Vec<Record>, check: &str, found: &mut Vec<String>) {
    events.sort_by_key(|event| event.time_ns);
    run_checks_on_events(events, &[check], found);
}

fn value_read(record: &ApOpRecord) -> Option<&Bytes> {
    if let ApCompletion::Found(Some((_, value))) = &record.result { Some(value) } else { None }
}

/// The invocation and the completion. Each operation is a process of its own, as one with an unknown outcome must be.
fn events_of(record: &ApOpRecord) -> [Record; 2] {
    let (name, value, level) = match &record.op {
        ApInvocation::Put(value, _) => ("write", value_of(value), None),
        ApInvocation::Delete(_) => ("delete", Value::Nil, None),
        ApInvocation::Read(level) => ("read", Value::Nil, Some(*level)),
    };
    let kind = match record.result {
        ApCompletion::Written(..) | ApCompletion::Found(_) => RecordKind::Ok,
        ApCompletion::Nothing => RecordKind::Fail,
        ApCompletion::Unknown => RecordKind::Info,
    };
    let key = String::from_utf8_lossy(&record.name);
    let event = |time_ns, kind| Record::new(time_ns, Process::Client(record.ticks.0), kind, name).with_key(&key);
    let result = value_read(record).map_or(Value::Nil, |value| value_of(value));
    [
        Record { value, level, ..event(time_ns(record.times.0, record.ticks.0), RecordKind::Invoke) },
        Record { value: result, ..event(time_ns(record.times.1, record.ticks.1), kind) },
    ]
}
