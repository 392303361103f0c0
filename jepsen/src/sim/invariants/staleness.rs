//! Checks the guarantees of session and bounded-staleness reads.
//!
//! - A read must reflect every write that was acknowledged more than its staleness bound before the read began.
//! - A session read must return at least the newest version that the session has seen.
//!
//! The check is pure. Unlike any node, it knows the true time and all responses.

use crate::sim::history::{Completion, Invocation, Record};
use kvorum_api::{ReadLevel, Version};

/// Checks the reads of one key.
pub fn check(records: &[&Record], violations: &mut Vec<String>) {
    check_monotonic_sessions(records, violations);
    check_staleness_bounds(records, violations);
}

fn check_monotonic_sessions(records: &[&Record], violations: &mut Vec<String>) {
    for record in records {
        if matches!(record.result, Completion::Found(_)) && record.observed_version() < record.session_version {
            violations
                .push(format!("a session went back: it had seen {:?}, and then: {record}", record.session_version));
        }
    }
}

/// A read that reports a staleness bound must reflect everything acknowledged before that bound. A version seen by a
/// session or local read does not count as acknowledged: a follower may apply a write before the leader does.
fn check_staleness_bounds(records: &[&Record], violations: &mut Vec<String>) {
    let is_acknowledged = |record: &&&Record| match record.op {
        Invocation::Read(level) => level == ReadLevel::Linearizable,
        _ => true,
    };
    let acknowledged = records.iter().filter(is_acknowledged);
    let mut proofs: Vec<(&Record, Version)> =
        acknowledged.filter_map(|record| Some((*record, record.observed_version()?))).collect();
    proofs.sort_by_key(|(record, _)| record.at.1);
    // The newest acknowledged version over time.
    let mut newest: Vec<(&Record, Version)> = Vec::new();
    for (record, version) in proofs {
        if newest.last().is_none_or(|(_, known)| version > *known) {
            newest.push((record, version));
        }
    }
    for record in records {
        if !matches!(record.result, Completion::Found(_)) {
            continue;
        }
        if let Invocation::Read(ReadLevel::Bounded(bound)) = record.op
            && record.staleness.is_none_or(|within| within > bound)
        {
            violations.push(format!("weaker than requested, within {:?}: {record}", record.staleness));
        }
        let Some(within) = record.staleness else { continue };
        let known = newest.partition_point(|(proof, _)| proof.at.1 + within < record.at.0);
        let Some((proof, version)) = known.checked_sub(1).map(|at| newest[at]) else { continue };
        if record.observed_version() < Some(version) {
            violations.push(format!("staler than reported, within {within:?}: {record} misses {proof}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::history::Key;
    use bytes::Bytes;
    use kvorum_api::{Actor, KeyspaceId, Stamp};
    use std::time::Duration;

    fn version(stamp: u64) -> Version {
        Version { stamp: Stamp(stamp), actor: Actor::default() }
    }

    fn record(at_ms: (u64, u64), op: Invocation, result: Completion) -> Record {
        let key = Key { keyspace: KeyspaceId(1), name: Bytes::from_static(b"k") };
        Record::example(1, key, op, at_ms, result)
    }

    fn put(at_ms: (u64, u64), stamp: u64) -> Record {
        record(at_ms, Invocation::Put(Bytes::from_static(b"v")), Completion::Applied(version(stamp), None))
    }

    fn bounded(at_ms: (u64, u64), bound_ms: u64, stamp: Option<u64>) -> Record {
        let bound = Duration::from_millis(bound_ms);
        let result = Completion::Found(stamp.map(|stamp| (version(stamp), Bytes::from_static(b"v"))));
        Record { staleness: Some(bound), ..record(at_ms, Invocation::Read(ReadLevel::Bounded(bound)), result) }
    }

    fn run_check(records: &[&Record]) -> String {
        let mut violations = Vec::new();
        check(records, &mut violations);
        violations.join("\n")
    }

    #[test]
    fn read_older_than_its_bound_is_detected() {
        let first = put((1, 10), 5);
        let second = put((20, 30), 6);
        assert_eq!(run_check(&[&first, &second, &bounded((100, 105), 70, Some(5))]), "", "30 was not before 100 - 70");
        assert!(run_check(&[&first, &second, &bounded((101, 105), 70, Some(5))]).contains("staler than reported"));
        assert!(run_check(&[&first, &bounded((101, 105), 70, None)]).contains("staler than reported"));
    }

    #[test]
    fn missing_or_wider_reported_bound_is_detected() {
        let claims_more = Record { staleness: Some(Duration::from_millis(71)), ..bounded((1, 2), 70, None) };
        assert!(run_check(&[&claims_more]).contains("weaker than requested"));
        let claims_nothing = Record { staleness: None, ..bounded((1, 2), 70, None) };
        assert!(run_check(&[&claims_nothing]).contains("weaker than requested"));
    }

    #[test]
    fn non_monotonic_session_read_is_detected() {
        let result = Completion::Found(Some((version(5), Bytes::from_static(b"v"))));
        let read = record((1, 2), Invocation::Read(ReadLevel::Session), result);
        let seen = |stamp| Record { session_version: Some(version(stamp)), ..read.clone() };
        assert_eq!(run_check(&[&seen(5)]), "");
        assert!(run_check(&[&seen(6)]).contains("went back"));
    }
}
