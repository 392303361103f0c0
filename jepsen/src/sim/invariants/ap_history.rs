//! The operation history of LWW clients, and its checks.
//!
//! - If W replicas held a version and a later read contacts R, with W + R > N, the read returns that version or a newer
//!   one.
//! - A session never reads a version older than one it has read or written.
//! - Every acknowledged or observed version, or a newer one, is present at the end.
//!
//! Replica counts are not comparable across a membership change. If there was one, the checks use the requested levels
//! instead: two quorums intersect, and a write held by a minority may vanish with a lost node.
//!
//! The checks are pure and return one message per violation. Replica state is checked by the dot invariants.

use bytes::Bytes;
use kvorum_api::{ReadLevel, Stamp, Version, WriteAck};
use std::{collections::BTreeMap, fmt, time::Duration};

/// An operation of an LWW client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApInvocation {
    /// Writes a unique value.
    Put(Bytes, WriteAck),
    Delete(WriteAck),
    Read(ReadLevel),
}

/// The result of an LWW operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApCompletion {
    /// The version written, and the number of replicas that have it.
    Written(Version, usize),
    /// The result of a read.
    Found(Option<(Version, Bytes)>),
    /// The request definitely had no effect.
    Nothing,
    /// The write may have been applied.
    Unknown,
}

/// What happened to the replica set during the run.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaHistory {
    /// The replication factor.
    pub count: usize,
    /// Whether a replica was added or removed.
    pub have_changed: bool,
    /// Whether a replica on an unresponsive node was replaced, so that reads may have missed its writes.
    pub had_replica_loss: bool,
    /// Whether a node lost its data or never returned. Otherwise every acknowledged write is there in the end.
    pub had_data_loss: bool,
    /// Whether the replicas span several zones.
    pub has_zones: bool,
    /// The GC watermark: tombstones below it may be gone.
    pub gc_watermark: Stamp,
}

/// One operation of one LWW client.
#[derive(Clone, Debug)]
pub struct ApOpRecord {
    pub client: u64,
    /// The key.
    pub name: Bytes,
    pub op: ApInvocation,
    /// Logical times of the invocation and the completion. No two events share one.
    pub ticks: (u64, u64),
    /// The same in simulated time since the workload began.
    pub times: (Duration, Duration),
    pub result: ApCompletion,
    /// The newest version of the key that the session had seen or written before.
    pub session_version: Option<Version>,
}

impl fmt::Display for ApOpRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ApOpRecord { client, name, op, ticks: (began, ended), result, .. } = self;
        write!(f, "AP client {client} [{began}..{ended}] {} {op:?} ─▶ {result:?}", String::from_utf8_lossy(name))
    }
}

impl ApOpRecord {
    /// The version that this operation shows to have existed at its completion.
    #[must_use]
    pub fn observed_version(&self) -> Option<Version> {
        match &self.result {
            ApCompletion::Written(version, _) => Some(*version),
            ApCompletion::Found(found) => found.as_ref().map(|(version, _)| *version),
            ApCompletion::Nothing | ApCompletion::Unknown => None,
        }
    }

    /// A lower bound on the replicas that held the observed version at completion.
    fn held_by(&self, replicas: ReplicaHistory) -> usize {
        let ack = match &self.op {
            ApInvocation::Put(_, ack) | ApInvocation::Delete(ack) => *ack,
            ApInvocation::Read(_) => return self.read_replicas(replicas),
        };
        match &self.result {
            ApCompletion::Written(_, durable) if !replicas.have_changed => *durable,
            ApCompletion::Written(..) if ack == WriteAck::LocalQuorum && replicas.has_zones => 1,
            ApCompletion::Written(..) => ack.needs(replicas.count),
            ApCompletion::Found(_) | ApCompletion::Nothing | ApCompletion::Unknown => 0,
        }
    }

    /// Number of replicas that a read reflects. After a membership change a single replica counts as none: it may have
    /// been removed without knowing.
    fn read_replicas(&self, replicas: ReplicaHistory) -> usize {
        match self.op {
            ApInvocation::Read(ReadLevel::Quorum) => replicas.count / 2 + 1,
            ApInvocation::Read(ReadLevel::All | ReadLevel::Bounded(_)) => replicas.count,
            ApInvocation::Read(_) => usize::from(!replicas.have_changed),
            ApInvocation::Put(..) | ApInvocation::Delete(_) => 0,
        }
    }

    /// The value written or read.
    fn value(&self) -> Option<&Bytes> {
        match (&self.op, &self.result) {
            (ApInvocation::Put(value, _), _) | (_, ApCompletion::Found(Some((_, value)))) => Some(value),
            _ => None,
        }
    }

    /// Whether this may be a delete that supersedes `version`.
    fn may_hide(&self, version: Version) -> bool {
        let may_be_newer = match self.result {
            ApCompletion::Written(deleted, _) => deleted >= version,
            ApCompletion::Unknown => true,
            ApCompletion::Found(_) | ApCompletion::Nothing => false,
        };
        matches!(self.op, ApInvocation::Delete(_)) && may_be_newer
    }
}

/// Checks a history. `held` is the final version of each key on all replicas, including tombstones.
#[must_use]
pub fn violations(records: &[ApOpRecord], replicas: ReplicaHistory, held: &BTreeMap<Bytes, Version>) -> Vec<String> {
    let mut names: BTreeMap<&Bytes, Vec<&ApOpRecord>> = BTreeMap::new();
    for record in records {
        names.entry(&record.name).or_default().push(record);
    }
    let mut found = Vec::new();
    check_unique_versions(records, &mut found);
    for (name, records) in names {
        let end = held.get(name).copied();
        let must_survive =
            |record: &&&ApOpRecord| !replicas.had_data_loss || record.held_by(replicas) > replicas.count / 2;
        let is_collected = |record: &&&ApOpRecord| {
            let hides = |version: Version| records.iter().any(|other| other.may_hide(version));
            end.is_none()
                && record
                    .observed_version()
                    .is_some_and(|version| version.stamp <= replicas.gc_watermark && hides(version))
        };
        let missing = records
            .iter()
            .filter(must_survive)
            .filter(|record| record.observed_version() > end && !is_collected(record));
        found
            .extend(missing.map(|record| format!("acknowledged or shown, and missing at the end ({end:?}): {record}")));
        for record in &records {
            check_session(record, &records, &mut found);
            check_quorum_overlap(record, &records, replicas, &mut found);
        }
    }
    found
}

/// A version identifies one write of one key, a write has one version, and a refused write is never visible.
fn check_unique_versions(records: &[ApOpRecord], found: &mut Vec<String>) {
    let mut writes: BTreeMap<Version, (&Bytes, Option<&Bytes>)> = BTreeMap::new();
    let mut versions: BTreeMap<&Bytes, Version> = BTreeMap::new();
    let refused = |record: &&ApOpRecord| record.result == ApCompletion::Nothing;
    let refused: Vec<&Bytes> = records.iter().filter(refused).filter_map(ApOpRecord::value).collect();
    for record in records {
        let (Some(version), value) = (record.observed_version(), record.value()) else { continue };
        let known = *writes.entry(version).or_insert((&record.name, value));
        if known != (&record.name, value) {
            found.push(format!("version {version:?} is {known:?}, too: {record}"));
        }
        if let Some(other) = value.and_then(|value| versions.insert(value, version)).filter(|it| *it != version) {
            found.push(format!("one put took effect twice, also as {other:?}: {record}"));
        }
        if value.is_some_and(|value| refused.contains(&value)) {
            found.push(format!("refused with proof, and there: {record}"));
        }
    }
}

/// Whether a read returned `version` or a newer one. An absent key counts if it may have been deleted since.
fn shows(read: &ApOpRecord, version: Version, records: &[&ApOpRecord]) -> bool {
    match &read.result {
        ApCompletion::Found(Some((found, _))) => *found >= version,
        ApCompletion::Found(None) => {
            records.iter().any(|other| other.ticks.0 < read.ticks.1 && other.may_hide(version))
        }
        ApCompletion::Written(..) | ApCompletion::Nothing | ApCompletion::Unknown => true,
    }
}

/// A session reads nothing older than what it has read or written, and its writes supersede that.
fn check_session(record: &ApOpRecord, records: &[&ApOpRecord], found: &mut Vec<String>) {
    let Some(session_version) = record.session_version else { return };
    if record.op == ApInvocation::Read(ReadLevel::Session) && !shows(record, session_version, records) {
        found.push(format!("a session that had seen {session_version:?} went back: {record}"));
    }
    if matches!(record.result, ApCompletion::Written(version, _) if version <= session_version) {
        found.push(format!("a session had seen {session_version:?}, and its write loses to that: {record}"));
    }
}

/// A read whose replicas overlap those of an earlier operation must reflect it.
fn check_quorum_overlap(read: &ApOpRecord, records: &[&ApOpRecord], replicas: ReplicaHistory, found: &mut Vec<String>) {
    if !matches!(read.result, ApCompletion::Found(_)) {
        return;
    }
    let overlaps = |earlier: &&&ApOpRecord| {
        let held_by = earlier.held_by(replicas);
        let read_replicas = read.read_replicas(replicas);
        let must_survive = !replicas.had_replica_loss || held_by > replicas.count / 2;
        earlier.ticks.1 < read.ticks.0 && must_survive && held_by + read_replicas > replicas.count
    };
    let newest = records.iter().filter(overlaps).max_by_key(|earlier| earlier.observed_version());
    let Some((newest, version)) = newest.and_then(|newest| Some((newest, newest.observed_version()?))) else { return };
    if !shows(read, version, records) {
        found.push(format!("went back: {read} began after {newest} had completed"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::Actor;

    fn version(stamp: u64) -> Version {
        Version { stamp: Stamp(stamp), actor: Actor::default() }
    }

    fn record(began: u64, op: ApInvocation, result: ApCompletion) -> ApOpRecord {
        ApOpRecord {
            client: 1,
            name: "k".into(),
            op,
            ticks: (began, began + 1),
            times: Default::default(),
            result,
            session_version: None,
        }
    }

    fn put(began: u64, value: &'static str, stamp: u64, durable: usize) -> ApOpRecord {
        record(began, ApInvocation::Put(value.into(), WriteAck::One), ApCompletion::Written(version(stamp), durable))
    }

    fn read(began: u64, level: ReadLevel, found: Option<(u64, &'static str)>) -> ApOpRecord {
        let found = found.map(|(stamp, value)| (version(stamp), value.into()));
        record(began, ApInvocation::Read(level), ApCompletion::Found(found))
    }

    const STABLE: ReplicaHistory = ReplicaHistory {
        count: 3,
        have_changed: false,
        had_replica_loss: false,
        had_data_loss: false,
        has_zones: false,
        gc_watermark: Stamp(0),
    };

    fn run_check(records: &[ApOpRecord], end: u64) -> String {
        run_check_with(STABLE, records, end)
    }

    fn run_check_with(replicas: ReplicaHistory, records: &[ApOpRecord], end: u64) -> String {
        violations(records, replicas, &BTreeMap::from([("k".into(), version(end))])).join("\n")
    }

    #[test]
    fn only_deletes_below_watermark_may_be_collected() {
        let run_check = |deletes, watermark| {
            let delete = record(3, ApInvocation::Delete(WriteAck::One), ApCompletion::Written(version(6), 1));
            let records = [put(1, "a", 5, 1)].into_iter().chain([delete].into_iter().filter(|_| deletes));
            violations(
                &records.collect::<Vec<_>>(),
                ReplicaHistory { gc_watermark: Stamp(watermark), ..STABLE },
                &BTreeMap::new(),
            )
            .len()
        };
        assert_eq!([run_check(true, 6), run_check(false, 6), run_check(true, 4)], [0, 1, 2]);
    }

    #[test]
    fn minority_write_may_vanish_with_lost_replica() {
        let after_loss = ReplicaHistory { have_changed: true, had_replica_loss: true, had_data_loss: true, ..STABLE };
        let at =
            |ack, durable| record(1, ApInvocation::Put("a".into(), ack), ApCompletion::Written(version(5), durable));
        assert_eq!(run_check_with(after_loss, &[at(WriteAck::One, 2)], 4), "");
        assert!(run_check_with(after_loss, &[at(WriteAck::Quorum, 2)], 4).contains("missing at the end"));
        let returned = ReplicaHistory { had_data_loss: false, ..after_loss };
        assert!(run_check_with(returned, &[at(WriteAck::One, 1)], 4).contains("missing at the end"));
        let moved = ReplicaHistory { have_changed: true, ..STABLE };
        assert!(run_check_with(moved, &[at(WriteAck::One, 1)], 4).contains("missing at the end"));
        let seen = [at(WriteAck::One, 3), read(5, ReadLevel::One, None)];
        assert_eq!(run_check_with(moved, &seen, 5), "", "three had it, and the one asked may be new");
        let seen = [at(WriteAck::Quorum, 2), read(5, ReadLevel::Quorum, None)];
        assert!(run_check_with(moved, &seen, 5).contains("went back"));
    }

    #[test]
    fn lost_write_reused_version_and_rejected_write_are_detected() {
        assert_eq!(run_check(&[put(1, "a", 5, 1)], 5), "");
        assert!(run_check(&[put(1, "a", 5, 1)], 4).contains("missing at the end"));
        assert!(run_check(&[put(1, "a", 5, 1), put(3, "b", 5, 1)], 5).contains("is (b\"k\", Some(b\"a\")), too"));
        let refused = record(1, ApInvocation::Put("a".into(), WriteAck::One), ApCompletion::Nothing);
        assert!(run_check(&[refused, read(3, ReadLevel::One, Some((5, "a")))], 5).contains("refused with proof"));
    }

    #[test]
    fn read_must_reflect_write_when_replica_sets_overlap() {
        for (durable, level, must_see) in [
            (1, ReadLevel::Quorum, false),
            (2, ReadLevel::Quorum, true),
            (1, ReadLevel::All, true),
            (2, ReadLevel::One, false),
            (3, ReadLevel::One, true),
        ] {
            let records = [put(1, "a", 5, 1), put(3, "b", 6, durable), read(5, level, Some((5, "a")))];
            assert_eq!(run_check(&records, 6).contains("went back"), must_see, "{durable} and {level}");
            let records = [put(1, "b", 6, durable), read(5, level, None)];
            assert_eq!(run_check(&records, 6).contains("went back"), must_see, "{durable} and {level}, nothing there");
        }
        let seen = [put(1, "a", 5, 1), read(3, ReadLevel::Quorum, Some((5, "a"))), read(5, ReadLevel::Quorum, None)];
        assert!(run_check(&seen, 5).contains("went back"), "a quorum read repairs a quorum");
    }

    #[test]
    fn delete_may_hide_older_versions() {
        let delete = |result| record(2, ApInvocation::Delete(WriteAck::One), result);
        let check_after = |result| run_check(&[put(1, "a", 5, 3), delete(result), read(5, ReadLevel::One, None)], 9);
        assert_eq!(check_after(ApCompletion::Written(version(6), 1)), "");
        assert_eq!(check_after(ApCompletion::Unknown), "");
        assert!(check_after(ApCompletion::Written(version(4), 1)).contains("went back"));
        assert!(check_after(ApCompletion::Nothing).contains("went back"));
    }

    #[test]
    fn session_guarantee_violations_are_detected() {
        let seen = |record: ApOpRecord| ApOpRecord { session_version: Some(version(5)), ..record };
        assert!(run_check(&[seen(read(1, ReadLevel::Session, Some((4, "a"))))], 5).contains("went back"));
        assert_eq!(run_check(&[seen(read(1, ReadLevel::One, Some((4, "a"))))], 5), "");
        assert_eq!(run_check(&[seen(read(1, ReadLevel::Session, Some((5, "a"))))], 5), "");
        assert!(run_check(&[seen(put(1, "b", 4, 1))], 5).contains("loses to that"));
    }
}
