//! # History: what the clients asked, what they were told, and what must be true of it
//!
//! Every applied write has a version, and versions of one key grow in the order in which writes took effect. So each
//! key can be judged by itself, without searching for an order:
//!
//! ```text
//!   real time   ├── put a ──┤      ├── read ──┤            a was acknowledged before the read began:
//!   versions        v7                  v≥7                the read must show v7 or newer
//! ```
//!
//! **Invariant.** Pure: a history in, sentences out. No sentence, no violation.
//!
//! **Deliberately absent.** Operations over several keys, deletes (a deleted key has no version to compare), what reads
//! below linearizable promise (`freshness`), and whatever the checks of [`crate::check`] say (`verdict`).

use super::freshness;
use bytes::Bytes;
use kvorum_api::{KeyspaceId, ReadLevel, Receipt, Version};
use parking_lot::Mutex;
use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

/// One key of one keyspace. The number of a dropped keyspace never comes back.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// The key in it.
    pub name: Bytes,
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.keyspace, String::from_utf8_lossy(&self.name))
    }
}

/// What all clients asked and were told.
pub type Records = Arc<Mutex<Vec<Record>>>;

/// What a client asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Invocation {
    /// Set the key to a value that nobody else writes.
    Put(Bytes),
    /// The same, for a little while only.
    Lend(Bytes),
    /// Add one.
    Increment,
    /// Set the key if it is in the version that was seen with this value (`None`: if it is absent).
    Swap(Option<(Version, Bytes)>, Bytes),
    /// A read.
    Read(ReadLevel),
}

/// What the client was told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Completion {
    /// The write happened: its version, and of an increment the new number.
    Applied(Version, Option<i64>),
    /// The condition failed: nothing happened.
    Failed,
    /// The read found this.
    Found(Option<(Version, Bytes)>),
    /// Every attempt was refused with proof that nothing happened.
    NotDone,
    /// It may have happened, at most once.
    Unknown,
}

/// One operation of one client. Moments are counted, not timed: two events never share one.
#[derive(Clone, Debug)]
pub struct Record {
    /// Whose.
    pub client: u64,
    /// Which key.
    pub key: Key,
    /// What was asked.
    pub op: Invocation,
    /// When the first attempt of a write began, or the attempt of a read that was answered.
    pub invoked: u64,
    /// When the answer came.
    pub completed: u64,
    /// The same two, by the clock on the wall of the world.
    pub at: (Duration, Duration),
    /// What was told.
    pub result: Completion,
    /// Reads that say how old their answer may be: this old.
    pub staleness: Option<Duration>,
    /// Session reads: the newest version of the key that the session had seen.
    pub session_version: Option<Version>,
    /// What the reply said about itself.
    pub receipt: Option<Receipt>,
    /// The name of the session.
    pub session: Option<String>,
}

impl Record {
    /// What everybody has: who asked what, from which moment to which, by which clock, and what was told.
    #[must_use]
    pub fn new(
        (client, key, op): (u64, Key, Invocation),
        (invoked, completed): (u64, u64),
        at: (Duration, Duration),
        (result, receipt): (Completion, Option<Receipt>),
    ) -> Self {
        let (staleness, session_version, session) = (None, None, None);
        Record { client, key, op, invoked, completed, at, result, staleness, session_version, receipt, session }
    }

    /// The version it wrote, if it is known to have written.
    fn written(&self) -> Option<Version> {
        match self.result {
            Completion::Applied(version, _) => Some(version),
            Completion::Failed | Completion::Found(_) | Completion::NotDone | Completion::Unknown => None,
        }
    }

    /// The newest version it proves to have existed when it completed.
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
        let (began, ended) = (self.at.0.as_millis(), self.at.1.as_millis());
        write!(f, "client {client} [{invoked}..{completed}, {began}..{ended} ms] {key} {op:?} ─▶ {result:?}")
    }
}

/// What cannot be true of an honest store. `final_reads`: linearizable reads of every key at the end.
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
        freshness::check(&records, &mut found);
        if let Some(end) = ends.get(key) {
            check_no_lost_writes(&records, end.observed_version(), &mut found);
        }
    }
    found
}

/// What completed before something else began must not be newer than it.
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
        let at = (Duration::from_millis(ticks.0), Duration::from_millis(ticks.1));
        let key = Key { keyspace: KeyspaceId(1), name: Bytes::from_static(b"k") };
        Record::new((1, key, op), ticks, at, (result, None))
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
