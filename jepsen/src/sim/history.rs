//! The operation history of CP clients, and its per-key version checks.
//!
//! Every applied write has a version, and the versions of a key grow in the order in which the writes took effect. So
//! each key can be checked on its own, without searching for an order:
//!
//! ```text
//!   real time   ├── put a ──┤      ├── read ──┤            a was acknowledged before the read began:
//!   versions        v7                  v≥7                the read must show v7 or newer
//! ```
//!
//! The check is pure and returns one message per violation. It does not cover multi-key operations or deletes (a
//! deleted key has no version). The staleness invariant checks weaker reads, and `verdict` runs the checkers of
//! [`crate::check`].

use super::invariants::staleness;
use bytes::Bytes;
use kvorum_api::{KeyspaceId, ReadLevel, Receipt, Version};
use parking_lot::Mutex;
use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

/// A key in a keyspace. Ids of dropped keyspaces are never reused.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    pub keyspace: KeyspaceId,
    pub name: Bytes,
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.keyspace, String::from_utf8_lossy(&self.name))
    }
}

/// The shared history of all clients.
pub type Records = Arc<Mutex<Vec<Record>>>;

/// An operation that a client invokes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Invocation {
    /// Writes a unique value.
    Put(Bytes),
    /// A `Put` with a short TTL.
    Lend(Bytes),
    /// Adds one.
    Increment,
    /// Compare-and-set on the version that was read with this value; `None` requires an absent key.
    Swap(Option<(Version, Bytes)>, Bytes),
    Read(ReadLevel),
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Completion {
    /// The write was applied: its version and, for an increment, the new value.
    Applied(Version, Option<i64>),
    /// The condition failed, so nothing was written.
    Failed,
    /// The result of a read.
    Found(Option<(Version, Bytes)>),
    /// Every attempt definitely had no effect.
    NotDone,
    /// The write was applied at most once.
    Unknown,
}

/// One operation of one client. Logical times come from a counter, so no two events share one.
#[derive(Clone, Debug)]
pub struct Record {
    pub client: u64,
    pub key: Key,
    pub op: Invocation,
    /// Logical time of a write's first attempt, or of a read's successful attempt.
    pub invoked: u64,
    /// Logical time of the response.
    pub completed: u64,
    /// The same two in simulated time.
    pub at: (Duration, Duration),
    pub result: Completion,
    /// The staleness bound that the read reported, if any.
    pub staleness: Option<Duration>,
    /// For session reads: the newest version of the key that the session had seen.
    pub session_version: Option<Version>,
    pub receipt: Option<Receipt>,
    pub session: Option<String>,
}

impl Record {
    /// A record for tests, whose logical times are also its simulated times in milliseconds.
    #[cfg(test)]
    pub(super) fn example(client: u64, key: Key, op: Invocation, ticks: (u64, u64), result: Completion) -> Self {
        Record {
            client,
            key,
            op,
            invoked: ticks.0,
            completed: ticks.1,
            at: (Duration::from_millis(ticks.0), Duration::from_millis(ticks.1)),
            result,
            staleness: None,
            session_version: None,
            receipt: None,
            session: None,
        }
    }

    /// The version written, if the write is known to be applied.
    fn written(&self) -> Option<Version> {
        match self.result {
            Completion::Applied(version, _) => Some(version),
            Completion::Failed | Completion::Found(_) | Completion::NotDone | Completion::Unknown => None,
        }
    }

    /// The version that this operation shows to have existed at its completion.
    pub(super) fn observed_version(&self) -> Option<Version> {
        match &self.result {
            Completion::Found(Some((version, _))) => Some(*version),
            _ => self.written(),
        }
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Record { client, key, invoked, completed, op, result, .. } = self;
        let began = self.at.0.as_millis();
        let ended = self.at.1.as_millis();
        write!(f, "client {client} [{invoked}..{completed}, {began}..{ended} ms] {key} {op:?} ─▶ {result:?}")
    }
}

/// Checks a history. `final_reads` are linearizable reads of every key at the end of the run.
#[must_use]
pub fn violations(history: &[Record], final_reads: &[Record]) -> Vec<String> {
    let mut keys: BTreeMap<&Key, Vec<&Record>> = BTreeMap::new();
    for record in history {
        keys.entry(&record.key).or_default().push(record);
    }
    let ends: BTreeMap<&Key, &Record> = final_reads.iter().map(|record| (&record.key, record)).collect();
    let mut found = Vec::new();
    for (key, records) in keys {
        check_real_time_order(&records, &mut found);
        staleness::check(&records, &mut found);
        if let Some(end) = ends.get(key) {
            check_no_lost_writes(&records, end.observed_version(), &mut found);
        }
    }
    found
}

/// An operation must not be ordered before one that completed before it began.
fn check_real_time_order(records: &[&Record], found: &mut Vec<String>) {
    let mut by_end: Vec<&&Record> = records.iter().filter(|record| record.observed_version().is_some()).collect();
    by_end.sort_by_key(|record| record.completed);
    let is_linearizable = |record: &&&Record| match (&record.op, &record.result) {
        (_, Completion::NotDone | Completion::Unknown | Completion::Failed) => false,
        (Invocation::Read(level), _) => *level == ReadLevel::Linearizable,
        _ => true,
    };
    let mut by_start: Vec<&&Record> = records.iter().filter(is_linearizable).collect();
    by_start.sort_by_key(|record| record.invoked);
    let mut ended = by_end.into_iter().peekable();
    let mut newest: Option<&Record> = None;
    for record in by_start {
        while let Some(earlier) = ended.next_if(|earlier| earlier.completed < record.invoked) {
            if newest.is_none_or(|newest| earlier.observed_version() > newest.observed_version()) {
                newest = Some(earlier);
            }
        }
        let Some(newest) = newest else { continue };
        let is_older = match record.written() {
            Some(version) => Some(version) <= newest.observed_version(),
            None => record.observed_version() < newest.observed_version(),
        };
        if is_older {
            found.push(format!("went back: {record} began after {newest} had completed"));
        }
    }
}

fn check_no_lost_writes(records: &[&Record], end: Option<Version>, found: &mut Vec<String>) {
    for record in records {
        if record.observed_version() > end {
            found.push(format!("acknowledged or shown, and missing at the end ({end:?}): {record}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{Actor, Stamp};

    fn version(stamp: u64) -> Version {
        Version { stamp: Stamp(stamp), actor: Actor::default() }
    }

    fn record(ticks: (u64, u64), op: Invocation, result: Completion) -> Record {
        let key = Key { keyspace: KeyspaceId(1), name: Bytes::from_static(b"k") };
        Record::example(1, key, op, ticks, result)
    }

    fn put(ticks: (u64, u64), value: &'static str, stamp: u64) -> Record {
        record(ticks, Invocation::Put(Bytes::from_static(value.as_bytes())), Completion::Applied(version(stamp), None))
    }

    fn found(stamp: u64, value: &'static str) -> Option<(Version, Bytes)> {
        Some((version(stamp), Bytes::from_static(value.as_bytes())))
    }

    fn read(ticks: (u64, u64), what: Option<(Version, Bytes)>) -> Record {
        record(ticks, Invocation::Read(ReadLevel::Linearizable), Completion::Found(what))
    }

    fn run_check(history: &[Record], end: Option<(Version, Bytes)>) -> String {
        violations(history, &[read((100, 101), end)]).join("\n")
    }

    #[test]
    fn valid_history_passes() {
        let swap = |value: &'static str| Invocation::Swap(found(5, "a"), Bytes::from_static(value.as_bytes()));
        let history = [
            put((1, 4), "a", 5),
            put((2, 6), "b", 4),
            read((7, 8), found(5, "a")),
            record((9, 10), swap("c"), Completion::Applied(version(9), None)),
            record((9, 11), swap("d"), Completion::Failed),
            record((9, 12), Invocation::Put(Bytes::from_static(b"e")), Completion::Unknown),
        ];
        assert_eq!(run_check(&history, found(9, "c")), "");
        assert_eq!(run_check(&history, found(12, "e")), "");
    }

    #[test]
    fn lost_write_is_detected() {
        assert!(run_check(&[put((1, 2), "a", 5)], None).contains("missing at the end"));
    }

    #[test]
    fn stale_read_is_detected() {
        let history = [put((1, 2), "a", 5), put((3, 4), "b", 6), read((5, 6), found(5, "a"))];
        assert!(run_check(&history, found(6, "b")).contains("went back"));
        let history = [put((1, 2), "a", 5), read((5, 6), None)];
        assert!(run_check(&history, found(5, "a")).contains("went back"));
    }

    #[test]
    fn write_ordered_before_its_predecessor_is_detected() {
        let history = [put((1, 2), "a", 5), put((3, 4), "b", 4)];
        assert!(run_check(&history, found(5, "a")).contains("went back"));
    }
}
