//! CP suite cases for request deduplication: a request id is executed at most once.

use super::{
    Case, Fixture,
    fixture::{TestReplica, bytes, increment, put, put_if, settings},
};
use crate::{
    command::{Command, Condition, Operation, Outcome, Previous, RequestExpiry, RequestId, Settings},
    engine::{ColumnFamily, Direction},
    keys::{self, MetaKind},
};
use kvorum_api::Stamp;

pub(super) const CASES: &[Case] = &[
    ("a repeated request gets its first outcome", a_repeated_request_gets_its_first_outcome),
    ("large previous value is not stored", large_previous_value_is_not_stored),
    ("sequence below the ack watermark is rejected", sequence_below_the_ack_watermark_is_rejected),
    ("an old id is refused, executed or not", an_old_id_is_refused_executed_or_not),
    ("outcome limit raises the watermark", outcome_limit_raises_the_watermark),
    ("longer window does not revive old ids", longer_window_does_not_revive_old_ids),
    ("idle clients are evicted in bounded steps", idle_clients_are_evicted_in_bounded_steps),
    ("active client is not evicted", active_client_is_not_evicted),
    ("duplicates within one batch are detected", duplicates_within_one_batch_are_detected),
];

const TOO_OLD: Outcome = Outcome::RequestIdExpired { why: RequestExpiry::TooOld };
const BELOW_WATERMARK: Outcome = Outcome::RequestIdExpired { why: RequestExpiry::BelowWatermark };

fn repeated(outcome: Outcome) -> Outcome {
    match outcome {
        Outcome::Written { applied, repeated: false, results } => Outcome::Written { applied, repeated: true, results },
        other => panic!("{other:?}"),
    }
}

/// How many rows of a kind the shard has.
fn rows_of(replica: &TestReplica<'_>, kind: MetaKind) -> usize {
    let range = keys::meta_range(kind, replica.shard.spec().shard);
    let mut cursor = replica.engine.view().cursor(ColumnFamily::Meta, range, Direction::Forward);
    std::iter::from_fn(|| cursor.next().unwrap()).count()
}

fn a_repeated_request_gets_its_first_outcome(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let applied = replica.id(1, 5, 1);
    let failed = replica.id(1, 6, 1);
    let operation = Operation::Increment { key: bytes("n"), delta: 1, return_previous: true };
    let first = replica.request(applied, vec![operation.clone()]);
    let absent = put_if("n", "", Condition::Absent);
    let refused = replica.request(failed, vec![absent.clone()]);
    assert!(matches!(refused, Outcome::Written { applied: false, .. }));
    replica.write_ok(vec![Operation::Delete { key: bytes("n"), condition: Condition::Always, return_previous: false }]);
    for _ in 0..2 {
        let state = replica.state();
        assert_eq!(replica.request(applied, vec![operation.clone()]), repeated(first.clone()));
        assert_eq!(replica.request(failed, vec![absent.clone()]), repeated(refused.clone()), "a failure is stored too");
        assert_eq!(replica.value("n"), None);
        assert_eq!(replica.state().last_version, state.last_version);
        replica.engine.flush().unwrap();
        replica.lose_power();
    }
    let other_client = replica.id(2, 5, 1);
    assert!(matches!(replica.request(other_client, vec![operation]), Outcome::Written { repeated: false, .. }));
}

fn large_previous_value_is_not_stored(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let limit = kvorum_api::limits::OUTCOME_VALUE_BYTES_MAX;
    for (sequence, bytes_count) in [(1, limit), (2, limit + 1)] {
        let version = replica.write_ok(vec![put("a", &"x".repeat(bytes_count))])[0].version.unwrap();
        let operation = |value: &str| {
            let condition = Condition::Always;
            Operation::Put { key: bytes("a"), value: bytes(value), ttl_ms: None, condition, return_previous: true }
        };
        let id = replica.id(1, sequence, 1);
        let first = replica.request(id, vec![operation("y")]);
        let Outcome::Written { results, .. } = &first else { panic!() };
        assert!(matches!(&results[0].previous, Previous::Found(entry) if entry.version == version));
        let Outcome::Written { results, repeated: true, .. } = replica.request(id, vec![operation("y")]) else {
            panic!()
        };
        let is_omitted = results[0].previous == Previous::VersionOnly(version);
        assert_eq!(is_omitted, bytes_count > limit);
        assert!(results[0].version.is_some());
    }
}

/// The next request raises the watermark above an abandoned one, so that a late copy is refused.
fn sequence_below_the_ack_watermark_is_rejected(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let first = replica.id(1, 1, 1);
    let second = replica.id(1, 2, 1);
    let dropped = replica.id(1, 3, 1);
    replica.request(first, vec![increment("n", 1)]);
    replica.request(second, vec![increment("n", 1)]);
    assert_eq!(rows_of(&replica, MetaKind::Outcome), 2);
    let next = replica.id(1, 4, 2);
    replica.request(next, vec![increment("n", 1)]);
    assert_eq!(rows_of(&replica, MetaKind::Outcome), 2, "outcomes below the watermark are dropped");
    assert_eq!(replica.request(first, vec![increment("n", 1)]), BELOW_WATERMARK);
    assert!(matches!(replica.request(second, vec![increment("n", 1)]), Outcome::Written { repeated: true, .. }));
    let after = replica.id(1, 5, 4);
    replica.request(after, vec![increment("n", 1)]);
    assert_eq!(replica.request(dropped, vec![increment("n", 1)]), BELOW_WATERMARK, "never executed, and never will be");
    let contradiction = replica.id(1, 6, 7);
    assert_eq!(replica.request(contradiction, vec![increment("n", 1)]), BELOW_WATERMARK);
    assert_eq!(replica.value("n").as_deref(), Some("4"));
}

fn an_old_id_is_refused_executed_or_not(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let window_ms = settings().request_window_ms;
    let executed = replica.id(1, 1, 1);
    let never = replica.id(1, 2, 1);
    replica.request(executed, vec![increment("n", 1)]);
    replica.time_ms += window_ms;
    assert!(matches!(replica.request(executed, vec![increment("n", 1)]), Outcome::Written { repeated: true, .. }));
    replica.time_ms += 1;
    assert_eq!(replica.request(executed, vec![increment("n", 1)]), TOO_OLD);
    assert_eq!(replica.request(never, vec![increment("n", 1)]), TOO_OLD);
    replica.time_ms -= window_ms;
    assert_eq!(replica.request(never, vec![increment("n", 1)]), TOO_OLD, "by logged time, which never goes back");
    assert_eq!(replica.value("n").as_deref(), Some("1"));
}

fn outcome_limit_raises_the_watermark(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, Settings { request_outcomes_max: 3, ..settings() });
    let ids: Vec<RequestId> = [4, 1, 2, 3].map(|sequence| replica.id(1, sequence, 0)).to_vec();
    for id in &ids {
        replica.request(*id, vec![increment("n", 1)]);
    }
    assert_eq!(replica.value("n").as_deref(), Some("4"));
    assert_eq!(rows_of(&replica, MetaKind::Outcome), 3);
    assert_eq!(replica.request(ids[1], vec![increment("n", 1)]), BELOW_WATERMARK, "the lowest was evicted");
    let late = replica.id(1, 0, 0);
    assert_eq!(replica.request(late, vec![increment("n", 1)]), BELOW_WATERMARK, "and whatever is below it");
    for id in [ids[0], ids[2], ids[3]] {
        assert!(matches!(replica.request(id, vec![increment("n", 1)]), Outcome::Written { repeated: true, .. }));
    }
    assert_eq!(replica.value("n").as_deref(), Some("4"));
}

fn longer_window_does_not_revive_old_ids(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let window_ms = settings().request_window_ms;
    let id = replica.id(1, 1, 1);
    replica.request(id, vec![increment("n", 1)]);
    replica.time_ms += 2 * window_ms;
    replica.write_ok(vec![put("other", "")]);
    assert_eq!(rows_of(&replica, MetaKind::Client), 0, "the client is evicted");
    replica.apply(vec![Command::Configure(Settings { request_window_ms: 10 * window_ms, ..settings() })]);
    assert_eq!(replica.request(id, vec![increment("n", 1)]), TOO_OLD);
    assert_eq!(replica.value("n").as_deref(), Some("1"));
}

/// A client's watermark is kept until all its ids are too old.
fn idle_clients_are_evicted_in_bounded_steps(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, Settings { request_outcomes_max: 1_000, ..settings() });
    for sequence in 0..600 {
        let id = replica.id(1, sequence, 0);
        replica.request(id, vec![put("a", "")]);
    }
    for client in 2..50 {
        let id = replica.id(client, 1, 0);
        replica.request(id, vec![put("a", "")]);
    }
    let old = replica.id(1, 599, 0);
    replica.time_ms += settings().request_window_ms + 60_000;
    replica.write_ok(vec![put("a", "")]);
    assert_eq!(rows_of(&replica, MetaKind::Client), 49, "an in-flight request may still arrive");
    replica.time_ms += 1;
    let mut rows_before = rows_of(&replica, MetaKind::Outcome);
    let mut entries = 0;
    while rows_of(&replica, MetaKind::Client) > 0 {
        assert_eq!(
            replica.request(old, vec![increment("n", 1)]),
            TOO_OLD,
            "not executed while the client is partly evicted"
        );
        let rows = rows_of(&replica, MetaKind::Outcome);
        assert!(rows_before - rows <= 256, "{rows_before} to {rows} rows in one entry");
        rows_before = rows;
        entries += 1;
    }
    assert!((3..6).contains(&entries), "{entries}");
    for kind in [MetaKind::Client, MetaKind::Outcome, MetaKind::ClientAge] {
        assert_eq!(rows_of(&replica, kind), 0, "{kind:?}");
    }
    assert_eq!(replica.value("n"), None);
}

fn active_client_is_not_evicted(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    for sequence in 0..40 {
        let id = replica.id(1, sequence, 0);
        assert!(matches!(replica.request(id, vec![increment("n", 1)]), Outcome::Written { repeated: false, .. }));
        assert_eq!(rows_of(&replica, MetaKind::Client), 1);
        assert_eq!(rows_of(&replica, MetaKind::ClientAge), 1, "indexed once");
        assert!(matches!(replica.request(id, vec![increment("n", 1)]), Outcome::Written { repeated: true, .. }));
        replica.time_ms += settings().request_window_ms / 3;
    }
    assert_eq!(replica.value("n").as_deref(), Some("40"));
    // A stamp ahead of the logged time keeps the client for as long as that id is valid.
    let ahead_ms = replica.time_ms + 500_000;
    let ahead = RequestId { first_sent: Stamp::from_ms(ahead_ms), ..replica.id(9, 1, 0) };
    replica.request(ahead, vec![increment("n", 1)]);
    replica.time_ms = ahead_ms + settings().request_window_ms;
    assert!(matches!(replica.request(ahead, vec![increment("n", 1)]), Outcome::Written { repeated: true, .. }));
}

fn duplicates_within_one_batch_are_detected(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let request = Some(replica.id(1, 1, 1));
    let write = Command::Write(crate::WriteCommand { request, principal: None, operations: vec![increment("n", 1)] });
    let entries = [replica.log(vec![write.clone(), write.clone()]), replica.log(vec![write])];
    let outcomes = replica.shard.apply(&entries).unwrap();
    let first = outcomes[0][0].clone();
    assert_eq!(outcomes, [vec![first.clone(), repeated(first.clone())], vec![repeated(first)]]);
    assert_eq!(replica.value("n").as_deref(), Some("1"));
}
