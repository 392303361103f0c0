//! CP suite cases for the changelog: contents, readers and retention.

use super::{
    Case, Fixture,
    fixture::{TestReplica, bytes, delete, increment, put, put_ttl, settings},
};
use crate::{
    changelog::{ChangeKind, ChangesError},
    command::{ChangeImages, Command, Outcome, Settings, WriteCommand},
    cp_shard::{ScanRange, TrimResult},
    engine::{ColumnFamily, Direction, KeyRange},
};
use std::{
    collections::BTreeMap,
    future::Future,
    pin::pin,
    task::{Context, Poll, Waker},
};

pub(super) const CASES: &[Case] = &[
    ("every change is recorded once and in order", every_change_is_recorded_once_and_in_order),
    ("changes carry the principal", changes_carry_the_principal),
    ("images are kept as configured", images_are_kept_as_configured),
    ("a reader catches up and follows", a_reader_catches_up_and_follows),
    ("a reader ahead of the tail waits", a_reader_ahead_of_the_tail_waits),
    ("truncated reader gets an error and resyncs", truncated_reader_gets_an_error_and_resyncs),
    ("scan returns the changelog seq to resume from", scan_returns_the_changelog_seq_to_resume_from),
    ("changelog is trimmed by age and bytes", changelog_is_trimmed_by_age_and_bytes),
    ("pages are transparent to readers and trimming", pages_are_transparent_to_readers_and_trimming),
    ("trimming does a bounded amount", trimming_does_a_bounded_amount),
    ("trimming leaves replicated state unchanged", trimming_leaves_replicated_state_unchanged),
];

/// Whether a future is ready at once.
fn is_ready(future: impl Future) -> bool {
    matches!(pin!(future).poll(&mut Context::from_waker(Waker::noop())), Poll::Ready(_))
}

/// Also in a shard that has not logged the cluster's feature version yet.
fn changes_carry_the_principal(fixture: &mut dyn Fixture) {
    for feature_version in [3, crate::cp_shard::FEATURE_VERSION] {
        let mut replica = TestReplica::with_settings(fixture, Settings { feature_version, ..settings() });
        replica.write_ok(vec![put_ttl("a", "", 1)]);
        replica.time_ms += 100;
        let operations = vec![put("a", "1"), put("b", "2")];
        replica.apply(vec![Command::Write(WriteCommand { request: None, principal: Some("al".into()), operations })]);
        for change in replica.changes(1) {
            let is_of_al = change.seq > 1 && change.kind != ChangeKind::Expire;
            assert_eq!(change.principal, if is_of_al { "al" } else { "" }, "{change:?}");
        }
    }
}

fn every_change_is_recorded_once_and_in_order(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let id = replica.id(4, 9, 0);
    replica.request(id, vec![put("a", "1"), put("b", "1")]);
    replica.write_ok(vec![put("a", "2"), increment("n", 1)]);
    replica.write_ok(vec![delete("b")]);
    replica.write_ok(vec![delete("b")]);
    replica.write_ok(vec![put_ttl("c", "", 1)]);
    let up_to_ms = replica.time_ms + 1;
    assert_eq!(replica.apply(vec![Command::Maintain { up_to_ms }]), [Outcome::Maintained { removed: 1, more: false }]);
    let changes = replica.changes(1);
    let actual: Vec<_> = changes
        .iter()
        .map(|change| (change.seq, change.kind, std::str::from_utf8(&change.key).unwrap(), change.is_last_of_batch))
        .collect();
    use ChangeKind::{Expire, Insert, Modify, Remove};
    let expected = [
        (1, Insert, "a", false),
        (2, Insert, "b", true),
        (3, Modify, "a", false),
        (4, Insert, "n", true),
        (5, Remove, "b", true),
        (6, Insert, "c", true),
        (7, Expire, "c", true),
    ];
    assert_eq!(actual, expected);
    assert_eq!(changes[0].request, Some((4, 9)));
    assert_eq!(changes[2].request, None);
    assert_eq!(changes[2].time_ms, replica.time_ms);
    assert_eq!(changes[6].time_ms, up_to_ms);
    assert!(changes[..6].is_sorted_by(|left, right| left.version < right.version));
    assert_eq!(replica.state().change_next_seq, 8);
}

fn images_are_kept_as_configured(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let table =
        [(ChangeImages::Keys, false, false), (ChangeImages::New, true, false), (ChangeImages::NewAndOld, true, true)];
    for (images, has_new, has_old) in table {
        replica.apply(vec![Command::Configure(Settings { images, ..settings() })]);
        let seq = replica.state().change_next_seq;
        replica.write_ok(vec![put("a", "old")]);
        replica.write_ok(vec![put("a", "new")]);
        replica.write_ok(vec![delete("a")]);
        let changes = replica.changes(seq);
        let value = |entry: &Option<crate::Entry>| entry.as_ref().map(|entry| entry.value.clone().unwrap());
        assert_eq!((value(&changes[0].new), value(&changes[0].old)), (has_new.then(|| bytes("old")), None));
        let expected = (has_new.then(|| bytes("new")), has_old.then(|| bytes("old")));
        assert_eq!((value(&changes[1].new), value(&changes[1].old)), expected);
        assert_eq!((value(&changes[2].new), value(&changes[2].old)), (None, has_old.then(|| bytes("new"))));
    }
}

fn a_reader_catches_up_and_follows(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    for number in 0..10 {
        replica.write_ok(vec![put(&format!("k{number}"), "")]);
    }
    let mut reader = replica.shard.changes(1);
    let mut seqs = Vec::new();
    loop {
        let changes = reader.read(usize::MAX, 3).unwrap();
        assert!(changes.len() <= 3);
        if changes.is_empty() {
            break;
        }
        seqs.extend(changes.iter().map(|change| change.seq));
    }
    assert_eq!(seqs, (1..=10).collect::<Vec<_>>());
    assert!(!is_ready(reader.wait()), "nothing more");
    replica.write_ok(vec![put("later", ""), put("latest", "")]);
    assert!(is_ready(reader.wait()));
    assert_eq!(reader.read(0, usize::MAX).unwrap().len(), 1, "an oversized change is returned alone");
    assert!(is_ready(reader.wait()));
    assert_eq!(reader.read(usize::MAX, usize::MAX).unwrap()[0].key, "latest");
    assert_eq!(reader.next_seq(), 13);
}

fn a_reader_ahead_of_the_tail_waits(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let mut reader = replica.shard.changes(3);
    for number in 1..=3 {
        assert!(!is_ready(reader.wait()), "it has seen {} changes elsewhere", 2);
        assert_eq!(reader.read(usize::MAX, usize::MAX).unwrap(), []);
        replica.write_ok(vec![put(&format!("k{number}"), "")]);
    }
    assert!(is_ready(reader.wait()));
    assert_eq!(reader.read(usize::MAX, usize::MAX).unwrap()[0].key, "k3");
}

fn truncated_reader_gets_an_error_and_resyncs(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    for number in 0..10 {
        replica.write_ok(vec![put(&format!("k{number}"), "")]);
    }
    let mut reader = replica.shard.changes(2);
    assert_eq!(replica.shard.trim_changelog(u64::MAX, 0).unwrap().changes, 10);
    let error = reader.read(usize::MAX, usize::MAX).unwrap_err();
    assert_eq!(error, ChangesError::Truncated { oldest: 11 });
    let mut resync = reader.resync().unwrap();
    assert_eq!((resync.next_seq, resync.position), (11, replica.state().applied.position));
    replica.write_ok(vec![delete("k3"), put("after", "")]);
    let rows = resync.scan.next(usize::MAX, usize::MAX).unwrap();
    assert_eq!(rows.len(), 10, "the map as it was at that moment");
    let keys: Vec<_> = reader.read(usize::MAX, usize::MAX).unwrap().into_iter().map(|change| change.key).collect();
    assert_eq!(keys, ["k3", "after"], "and everything after it");
}

/// This is how a node starts following the cluster map: a scan at one position, then each later change once.
fn scan_returns_the_changelog_seq_to_resume_from(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, Settings { images: ChangeImages::New, ..settings() });
    replica.write_ok(vec![put("a", "1"), put("b", "1")]);
    let mut scan = replica.shard.scan(ScanRange::default()).unwrap();
    let position = replica.state().applied.position;
    replica.write_ok(vec![put("a", "2"), put("c", "2")]);
    replica.write_ok(vec![delete("b")]);
    let mut rows: BTreeMap<_, _> =
        scan.next(usize::MAX, usize::MAX).unwrap().into_iter().map(|row| (row.key, row.entry)).collect();
    assert_eq!((scan.position(), scan.change_next_seq(), rows.len()), (position, 3, 2));
    let changes = replica.changes(scan.change_next_seq());
    assert_eq!(changes.iter().map(|change| change.seq).collect::<Vec<_>>(), [3, 4, 5]);
    assert_eq!(changes.iter().map(|change| change.is_last_of_batch).collect::<Vec<_>>(), [false, true, true]);
    for change in changes {
        match change.new {
            Some(entry) => rows.insert(change.key, entry),
            None => rows.remove(&change.key),
        };
    }
    let now = replica.shard.scan(ScanRange::default()).unwrap().next(usize::MAX, usize::MAX).unwrap();
    assert_eq!(rows, now.into_iter().map(|row| (row.key, row.entry)).collect());
    // The next seq is also known after a restart.
    replica.engine.flush().unwrap();
    replica.lose_power();
    assert_eq!(replica.shard.scan(ScanRange::default()).unwrap().change_next_seq(), 6);
}

fn changelog_is_trimmed_by_age_and_bytes(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    for number in 0..10 {
        replica.write_ok(vec![put(&format!("k{number}"), "value")]);
        replica.time_ms += 100;
    }
    let state = replica.state();
    let per_change = state.change_bytes / 10;
    assert_eq!(replica.shard.trim_changelog(u64::MAX, u64::MAX).unwrap(), TrimResult::default());
    // The last was written 0 ms ago by logged time, the first 900 ms ago.
    let by_age = replica.shard.trim_changelog(750, u64::MAX).unwrap();
    assert_eq!(by_age, TrimResult { changes: 2, bytes: 2 * per_change, more: false });
    let by_bytes = replica.shard.trim_changelog(u64::MAX, 5 * per_change).unwrap();
    assert_eq!(by_bytes, TrimResult { changes: 3, bytes: 3 * per_change, more: false });
    let state = replica.state();
    assert_eq!((state.change_oldest_seq, state.change_bytes), (6, 5 * per_change));
    assert_eq!(replica.changes(6).len(), 5);
    replica.engine.flush().unwrap();
    replica.lose_power();
    assert_eq!(replica.state(), state);
    assert_eq!(replica.changes(6).len(), 5);
}

/// One entry's changes share a page. A reader may start and stop anywhere in it, and it is trimmed by its newest
/// change.
fn pages_are_transparent_to_readers_and_trimming(fixture: &mut dyn Fixture) {
    for feature_version in [2, crate::cp_shard::FEATURE_VERSION] {
        let mut replica = TestReplica::with_settings(fixture, Settings { feature_version, ..settings() });
        for round in 0..3 {
            replica.write_ok((0..7).map(|number| put(&format!("k{number}"), &round.to_string())).collect());
            replica.time_ms += 100;
        }
        let all = replica.changes(1);
        assert_eq!(all.iter().map(|change| change.seq).collect::<Vec<_>>(), (1..=21).collect::<Vec<_>>());
        for from in 1..=21 {
            let mut reader = replica.shard.changes(from);
            let parts = [reader.read(usize::MAX, 3).unwrap(), reader.read(0, 9).unwrap()];
            let expected = all[from as usize - 1..].iter().take(3 + 1).cloned().collect::<Vec<_>>();
            assert_eq!(parts.concat(), expected, "from {from} on");
        }
        let mut cursor = replica.engine.view().cursor(ColumnFamily::Changes, KeyRange::all(), Direction::Forward);
        let rows = std::iter::from_fn(|| cursor.next().unwrap()).count();
        assert_eq!(rows, if feature_version < 3 { 21 } else { 3 }, "feature version {feature_version}");
        let bytes = replica.state().change_bytes;
        let trimmed = replica.shard.trim_changelog(150, u64::MAX).unwrap();
        assert_eq!((trimmed.changes, bytes - trimmed.bytes), (7, replica.state().change_bytes));
        assert_eq!(replica.shard.changes(7).read(1, 1), Err(ChangesError::Truncated { oldest: 8 }));
        assert_eq!(replica.changes(8), all[7..]);
    }
}

fn trimming_does_a_bounded_amount(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    for _ in 0..5 {
        replica.write_ok((0..1_000).map(|number| put(&format!("k{number}"), "")).collect());
    }
    let first = replica.shard.trim_changelog(u64::MAX, 0).unwrap();
    assert!((4_096..5_000).contains(&first.changes) && first.more, "up to the end of a page: {first:?}");
    let second = replica.shard.trim_changelog(u64::MAX, 0).unwrap();
    assert_eq!((second.changes, second.more), (5_000 - first.changes, false));
    assert_eq!(replica.state().change_bytes, 0);
}

fn trimming_leaves_replicated_state_unchanged(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put("a", "1"), put("b", "2")]);
    let before = replica.contents();
    replica.shard.trim_changelog(0, 0).unwrap();
    assert_eq!(replica.contents(), before);
}
