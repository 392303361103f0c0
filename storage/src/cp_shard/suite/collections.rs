//! CP suite cases for collections: page edits, garbage marks, the sweep, and pages in history, changes and restores.
//!
//! The root of a test collection lists its page ids, and a page's bytes follow from its id.

use super::{
    Case, Fixture,
    fixture::{SPEC, TestReplica, bytes, delete, increment, put, put_if, settings},
    history::{HOUR_MS, keeping, last, pass, sweep, transfer},
    ranges::everything,
    transactions::{id, part, prepare, run, write},
};
use crate::{
    backup::BackupCommand,
    bounds::row_bytes,
    changelog::{ChangeSource, RingBudget},
    command::{Command, Condition, OperationStatus, Outcome, Settings},
    cp_shard::{CpShard, Row, SWEPT_PER_COMMAND_MAX, ScanRange, orphans::Orphans},
    engine::{ColumnFamily, Direction, KeyRange, mem::MemDisk},
    entry::Entry,
    history::{FloorCause, HistoryRefusal, HistorySettings, Moment},
    keys::{self, pages::Generation},
    pages::{CollectionPut, PageCounts, PageRead, StoredPage},
    splice::{CollectionSplice, SpliceBase, delta::Piece},
    txn::{Cause, Commit, Key, Step, Table, TxnCommand, TxnOutcome, Verdict},
};
use bytes::Bytes;
use kvorum_api::{
    PlacementRange, Stamp,
    collection::{Descriptor, Kind, PageEdits, PageId, Paging},
};
use std::{collections::BTreeSet, sync::Arc};

pub(super) const CASES: &[Case] = &[
    ("pages_follow_their_root", pages_follow_their_root),
    ("every_removal_of_a_root_is_swept", every_removal_of_a_root_is_swept),
    ("sweep_is_bounded_and_continues_after_a_restart", sweep_is_bounded_and_continues_after_a_restart),
    ("edits_of_a_row_that_is_gone_are_refused", edits_of_a_row_that_is_gone_are_refused),
    ("splice_expands_only_against_its_base", splice_expands_only_against_its_base),
    ("splices_apply_alike_in_one_batch_and_after_a_snapshot", splices_apply_alike_in_one_batch_and_after_a_snapshot),
    ("string_operations_refuse_a_collection", string_operations_refuse_a_collection),
    ("intent_keeps_its_pages_and_blocks_no_page_read", intent_keeps_its_pages_and_blocks_no_page_read),
    ("moment_has_a_whole_collection_or_is_refused", moment_has_a_whole_collection_or_is_refused),
    ("changes_and_row_snapshots_give_the_pages", changes_and_row_snapshots_give_the_pages),
    ("load_stores_only_pages_that_have_a_root", load_stores_only_pages_that_have_a_root),
    ("pages_go_with_their_shard_or_keyspace", pages_go_with_their_shard_or_keyspace),
];

pub(crate) const PAGE_BYTES: usize = 40;

pub(crate) fn page(id: PageId) -> Bytes {
    id.to_be_bytes().repeat(PAGE_BYTES / 8).into()
}

/// The pages that an entry's root lists.
pub(crate) fn ids_of(entry: &Entry) -> Vec<PageId> {
    let root = entry.paging().map_or(&[][..], |paging| &paging.root);
    root.as_chunks().0.iter().map(|id| PageId::from_be_bytes(*id)).collect()
}

/// The unconditional put that takes a generation from the pages `before` to the pages `after`.
pub(crate) fn paged(key: &str, generation: u64, before: &[PageId], after: &[PageId]) -> CollectionPut {
    let root = after.iter().flat_map(|id| id.to_be_bytes()).collect();
    let paging = Paging { generation, page_bytes: (after.len() * PAGE_BYTES) as u64, root };
    let added = after.iter().filter(|id| !before.contains(id)).map(|id| (*id, page(*id))).collect();
    let removed = before.iter().filter(|id| !after.contains(id)).copied().collect();
    let descriptor = Descriptor { kind: Kind::List, count: after.len() as u64, paging: Some(paging) };
    CollectionPut {
        descriptor: Arc::new(descriptor),
        edits: Arc::new(PageEdits { added, removed }),
        ..small(key, "{}")
    }
}

/// The unconditional put of a hash without pages.
pub(crate) fn small(key: &str, value: &str) -> CollectionPut {
    CollectionPut {
        key: bytes(key),
        value: bytes(value),
        descriptor: Arc::new(Descriptor { kind: Kind::Hash, count: 1, paging: None }),
        edits: Arc::default(),
        ttl_ms: None,
        condition: Condition::Always,
    }
}

pub(crate) fn step(put: CollectionPut) -> Step {
    Step::PutCollection(Arc::new(put))
}

/// The splice that removes the first of a stored collection's many pages, and adds one after the last.
pub(super) fn rotation(shard: &CpShard, key: &str) -> Step {
    let entry = shard.get(key.as_bytes()).unwrap().entry.unwrap();
    let before = ids_of(&entry);
    let after: Vec<PageId> = before.iter().map(|id| id + 1).collect();
    let condition = Condition::Version(entry.version);
    let put = CollectionPut { condition, ..paged(key, entry.generation().unwrap(), &before, &after) };
    let descriptor = Descriptor::clone(entry.collection.as_deref().unwrap());
    let base = SpliceBase { value: entry.value.unwrap(), descriptor, pages: vec![(before[0], page(before[0]))] };
    Step::SpliceCollection(Arc::new(CollectionSplice::of(&put, &base).unwrap()))
}

/// The command that commits steps in this shard alone.
pub(crate) fn commit_command(replica: &TestReplica<'_>, steps: Vec<Step>) -> TxnCommand {
    let number = replica.log.len() as u64;
    TxnCommand::Commit(Commit {
        id: id(replica, number),
        request: Some(replica.id(77, number, number)),
        part: part(steps),
        participants: Vec::new(),
        after: Stamp::default(),
        others: Ok(Vec::new()),
    })
}

pub(super) fn commit(replica: &mut TestReplica<'_>, steps: Vec<Step>) -> Verdict {
    let command = commit_command(replica, steps);
    match run(replica, command) {
        TxnOutcome::Finished(finished) => finished.verdict,
        other => panic!("{other:?}"),
    }
}

pub(super) fn put_ok(replica: &mut TestReplica<'_>, put: CollectionPut) {
    commit(replica, vec![step(put)]).unwrap();
}

fn rows_of(shard: &CpShard, column: ColumnFamily, range: KeyRange) -> Vec<(Bytes, Bytes)> {
    let mut cursor = shard.engine.view().cursor(column, range, Direction::Forward);
    std::iter::from_fn(|| cursor.next().unwrap()).collect()
}

/// The stored rows, even if expired.
pub(crate) fn stored_rows(shard: &CpShard) -> Vec<Row> {
    let rows = rows_of(shard, ColumnFamily::Data, keys::keyspace_range(SPEC.keyspace));
    let row = |(key, value)| Row { key: keys::placement_key(&key), entry: Entry::decode(value).unwrap() };
    rows.into_iter().map(row).collect()
}

/// Checks that each root has exactly its pages, that all others are marked, and that the counts equal a recount.
pub(crate) fn audit(shard: &CpShard) -> PageCounts {
    let all = PlacementRange::all();
    let pages = rows_of(shard, ColumnFamily::Locks, keys::pages_range(SPEC.keyspace, &all));
    let marks = rows_of(shard, ColumnFamily::Locks, keys::pages::mark_range(SPEC.keyspace, &all));
    let counts = PageCounts { pages: pages.len() as u64, marks: marks.len() as u64 };
    assert_eq!(shard.state().pages, counts);
    let mut unowned: BTreeSet<Bytes> = pages.into_iter().map(|(key, _)| key).collect();
    let rows = stored_rows(shard);
    for Row { key, entry } in &rows {
        let Some(number) = entry.generation() else { continue };
        for id in ids_of(entry) {
            let page_key = Generation { keyspace: SPEC.keyspace, key, number }.page_key(id);
            assert!(unowned.remove(&page_key), "{key:?} has lost page {id}");
        }
    }
    for (mark_key, _) in marks {
        let (key, number) = keys::pages::parse_mark_key(&mark_key).unwrap();
        let marked = Generation { keyspace: SPEC.keyspace, key: &key, number }.pages_from(0);
        unowned.retain(|page_key| !marked.contains(page_key));
    }
    assert!(unowned.is_empty(), "pages without a root or a mark: {unowned:?}");
    if let Some(usage) = shard.state().usage.filter(|usage| !usage.is_counting()) {
        assert_eq!(usage.bytes, rows.iter().map(|row| row_bytes(&row.key, Some(&row.entry))).sum::<u64>());
    }
    counts
}

pub(crate) fn read_of(key: &str, generation: u64, ids: &[PageId]) -> PageRead {
    PageRead { key: bytes(key), generation, ids: ids.to_vec(), bytes_max: u32::MAX }
}

fn pages_follow_their_root(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    put_ok(&mut replica, paged("k", 5, &[], &[1, 2]));
    put_ok(&mut replica, paged("k", 5, &[1, 2], &[2, 3]));
    let read = read_of("k", 5, &[1, 2, 3]);
    assert_eq!(replica.shard.read_pages(&read).unwrap(), [None, Some(page(2)), Some(page(3))]);
    assert_eq!(replica.shard.read_pages(&read_of("k", 6, &[2])).unwrap(), [None]);
    let limited = PageRead { bytes_max: 1, ..read_of("k", 5, &[2, 3]) };
    assert_eq!(replica.shard.read_pages(&limited).unwrap(), [Some(page(2))]);

    let touch = Step::Touch(Key(Table::Data, bytes("k")));
    let edits = [paged("k", 5, &[2, 3], &[3, 4, 5]), paged("k", 5, &[3, 4, 5], &[5, 6])].map(step);
    commit(&mut replica, vec![edits[0].clone(), touch.clone(), edits[1].clone(), touch]).unwrap();
    assert_eq!(ids_of(&replica.shard.get(b"k").unwrap().entry.unwrap()), [5, 6]);
    assert_eq!(audit(&replica.shard), PageCounts { pages: 2, marks: 0 });
    assert_eq!(replica.state().next_due_ms(), None);
}

fn every_removal_of_a_root_is_swept(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    for key in ["deleted", "overwritten", "small", "renewed", "edited and deleted"] {
        put_ok(&mut replica, paged(key, 5, &[], &[1, u64::MAX]));
    }
    for key in ["expired", "expired and overwritten"] {
        put_ok(&mut replica, CollectionPut { ttl_ms: Some(10), ..paged(key, 5, &[], &[1, 2]) });
    }
    replica.time_ms += 10;
    replica.write_ok(vec![delete("deleted"), put("overwritten", "v"), put("expired and overwritten", "v")]);
    put_ok(&mut replica, small("small", "{}"));
    put_ok(&mut replica, paged("renewed", 6, &[], &[1]));
    let edit = step(paged("edited and deleted", 5, &[1, u64::MAX], &[3]));
    commit(&mut replica, vec![edit, write(delete("edited and deleted"))]).unwrap();
    commit(&mut replica, vec![step(paged("brief", 5, &[], &[1])), write(put("brief", "v"))]).unwrap();
    assert_eq!(audit(&replica.shard), PageCounts { pages: 15, marks: 6 });
    assert_eq!(replica.state().next_due_ms(), Some(0));
    assert_eq!(pass(&mut replica, 0), Outcome::Maintained { removed: 1, more: false });
    assert_eq!(audit(&replica.shard), PageCounts { pages: 1, marks: 0 });
    assert_eq!(replica.state().next_due_ms(), None);
}

fn sweep_is_bounded_and_continues_after_a_restart(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let ids: Vec<PageId> = (0..SWEPT_PER_COMMAND_MAX as u64 + 10).collect();
    put_ok(&mut replica, paged("k", 5, &[], &ids));
    replica.write_ok(vec![delete("k")]);
    assert_eq!(pass(&mut replica, 0), Outcome::Maintained { removed: 0, more: true });
    replica.engine.flush().unwrap();
    replica.lose_power();
    assert_eq!(audit(&replica.shard), PageCounts { pages: 10, marks: 1 });
    assert_eq!(pass(&mut replica, 0), Outcome::Maintained { removed: 0, more: false });
    assert_eq!(audit(&replica.shard), PageCounts::default());
}

fn edits_of_a_row_that_is_gone_are_refused(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    put_ok(&mut replica, paged("k", 5, &[], &[1]));
    let edits = paged("k", 5, &[], &[2]).edits;
    for steps in [
        vec![step(CollectionPut { condition: Condition::Absent, ..paged("k", 5, &[1], &[2]) })],
        vec![step(paged("absent", 5, &[1], &[2]))],
        vec![step(paged("absent", 5, &[1], &[1, 2]))],
        vec![write(delete("k")), step(paged("k", 5, &[], &[2]))],
        vec![step(CollectionPut { edits, ..small("k", "{}") })],
    ] {
        assert_eq!(commit(&mut replica, steps).unwrap_err().cause, Cause::Condition);
    }
    assert_eq!(audit(&replica.shard), PageCounts { pages: 1, marks: 0 });
}

fn splice_expands_only_against_its_base(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let ids: Vec<PageId> = (1..=100).collect();
    let old = paged("k", 5, &[], &ids[..99]);
    put_ok(&mut replica, old.clone());
    let condition = Condition::Version(stored_rows(&replica.shard)[0].entry.version);
    let edits = Arc::new(PageEdits { added: vec![(100, page(1))], removed: vec![1] });
    let new = CollectionPut { condition, edits, ..paged("k", 5, &ids[..99], &ids[1..]) };
    let descriptor = Descriptor::clone(&old.descriptor);
    let base = SpliceBase { value: old.value.clone(), descriptor, pages: vec![(1, page(1))] };
    let valid = CollectionSplice::of(&new, &base).unwrap();
    let splice = |splice: CollectionSplice| Step::SpliceCollection(Arc::new(splice));
    let copies = |count, length| {
        let pieces = vec![Piece { literal: Bytes::new(), start: 0, length }; count];
        vec![splice(CollectionSplice { pieces, ..valid.clone() })]
    };
    for steps in [
        vec![splice(CollectionSplice { key: bytes("absent"), ..valid.clone() })],
        vec![splice(CollectionSplice { base_pages: vec![2], ..valid.clone() })],
        vec![splice(CollectionSplice { base_pages: vec![200], ..valid.clone() })],
        vec![Step::Touch(Key(Table::Data, bytes("k"))), splice(valid.clone())],
        copies(1, 10_000),
        copies(10_000, 500),
    ] {
        assert_eq!(commit(&mut replica, steps).unwrap_err().cause, Cause::Condition);
    }
    assert_eq!(commit(&mut replica, copies(100, u32::MAX)).unwrap_err().cause, Cause::TooManyBytes);
    replica.engine.flush().unwrap();
    commit(&mut replica, vec![splice(valid.clone())]).unwrap();
    assert_eq!(commit(&mut replica, vec![splice(valid)]).unwrap_err().cause, Cause::Condition);
    replica.lose_power();
    replica.replay(2);
    assert_eq!(stored_rows(&replica.shard)[0].entry.collection, Some(new.descriptor));
    assert_eq!(replica.shard.read_pages(&read_of("k", 5, &[1, 100])).unwrap(), [None, Some(page(1))]);
    assert_eq!(audit(&replica.shard), PageCounts { pages: 99, marks: 0 });
}

fn splices_apply_alike_in_one_batch_and_after_a_snapshot(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    put_ok(&mut replica, paged("k", 5, &[], &Vec::from_iter(0..100)));
    let splice = rotation(&replica.shard, "k");
    let aborted = id(&replica, 100);
    prepare(&mut replica, aborted, vec![splice.clone()]);
    run(&mut replica, TxnCommand::Resolve { id: aborted, commit: None });
    commit(&mut replica, vec![splice]).unwrap();

    replica.time_ms += 1_000;
    let splice = rotation(&replica.shard, "k");
    let committed = id(&replica, 101);
    prepare(&mut replica, committed, vec![splice.clone()]);
    let installed = CpShard::open(MemDisk::new().open(), SPEC).unwrap();
    transfer(&replica.shard, &installed);
    let transferred = replica.log.len();
    run(&mut replica, TxnCommand::Resolve { id: committed, commit: Some(committed.0) });
    assert_eq!(commit(&mut replica, vec![splice]).unwrap_err().cause, Cause::Condition);
    let splice = rotation(&replica.shard, "k");
    commit(&mut replica, vec![splice]).unwrap();

    installed.apply(&replica.log[transferred..]).unwrap();
    // Here every base is in the unwritten batch.
    let batched = CpShard::open(MemDisk::new().open(), SPEC).unwrap();
    batched.apply(&replica.log).unwrap();
    for shard in [&replica.shard, &installed, &batched] {
        assert_eq!(shard.applied_hash(), replica.shard.applied_hash());
        assert_eq!(ids_of(&stored_rows(shard)[0].entry), Vec::from_iter(3..103_u64));
        assert_eq!(audit(shard), PageCounts { pages: 100, marks: 0 });
    }
}

fn string_operations_refuse_a_collection(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    put_ok(&mut replica, small("k", "1"));
    let swap = put_if("k", "2", Condition::Value(bytes("1")));
    for (operation, status) in
        [(increment("k", 1), OperationStatus::WrongType), (swap, OperationStatus::ConditionFailed)]
    {
        let Outcome::Written { results, .. } = replica.write(vec![operation]) else { panic!("not evaluated") };
        assert_eq!(results[0].status, status);
    }
    let attach = Step::Attach(Key(Table::Data, bytes("k")), 9);
    for steps in [vec![write(increment("k", 1))], vec![step(small("k", "2")), attach]] {
        assert_eq!(commit(&mut replica, steps).unwrap_err().cause, Cause::WrongType);
    }
    replica.write_ok(vec![put("k", "1"), increment("k", 1)]);
    assert_eq!(replica.shard.get(b"k").unwrap().entry.unwrap().collection, None);
}

fn intent_keeps_its_pages_and_blocks_no_page_read(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    put_ok(&mut replica, CollectionPut { ttl_ms: Some(10), ..paged("k", 5, &[], &[1, 2]) });
    let committed = id(&replica, 100);
    let aborted = id(&replica, 101);
    prepare(&mut replica, committed, vec![step(paged("k", 5, &[1, 2], &[2, 3]))]);
    prepare(&mut replica, aborted, vec![step(paged("other", 5, &[], &[1]))]);
    let read = part(vec![Step::ReadPages(read_of("k", 5, &[1, 3]))]);
    let (verdict, _) = replica.shard.read_unless_locked(&read).unwrap().unwrap();
    assert_eq!(verdict.unwrap()[0].pages, [Some(page(1)), None]);

    // The row expires while it is locked, and the commit still keeps its generation.
    pass(&mut replica, 10);
    replica.engine.flush().unwrap();
    replica.lose_power();
    let other = CpShard::open(MemDisk::new().open(), SPEC).unwrap();
    transfer(&replica.shard, &other);
    run(&mut replica, TxnCommand::Resolve { id: committed, commit: Some(committed.0) });
    run(&mut replica, TxnCommand::Resolve { id: aborted, commit: None });
    other.apply(&replica.log[replica.log.len() - 2..]).unwrap();
    assert_eq!(other.applied_hash(), replica.shard.applied_hash());
    for shard in [&replica.shard, &other] {
        assert_eq!(ids_of(&shard.get(b"k").unwrap().entry.unwrap()), [2, 3]);
        assert_eq!(audit(shard), PageCounts { pages: 2, marks: 0 });
    }
}

fn moment_has_a_whole_collection_or_is_refused(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, keeping(HOUR_MS));
    put_ok(&mut replica, paged("k", 5, &[], &[1, 2]));
    let moment = Moment { stamp: last(&replica), hold: None };
    put_ok(&mut replica, paged("k", 5, &[1, 2], &[2, 3]));
    replica.write_ok(vec![delete("k")]);
    pass(&mut replica, 0);
    assert_eq!(audit(&replica.shard), PageCounts::default());
    let other = CpShard::open(MemDisk::new().open(), SPEC).unwrap();
    transfer(&replica.shard, &other);
    for shard in [&replica.shard, &other] {
        let past = shard.read_at(moment).unwrap().unwrap();
        assert_eq!(ids_of(&past.get(b"k").unwrap().unwrap()), [1, 2]);
        let results = past.evaluate(&part(vec![Step::ReadPages(read_of("k", 5, &[1, 2]))])).unwrap().unwrap();
        assert_eq!(results[0].pages, [Some(page(1)), Some(page(2))]);
    }
    pass(&mut replica, 2 * HOUR_MS);
    assert_eq!(sweep(&replica), 0);

    // The root's undo row fits into the limit, and the swept pages do not.
    let history = HistorySettings { keep_ms: HOUR_MS, bytes_max: 4_096, changed_ms: 1 };
    replica.apply(vec![Command::Configure(Settings { history, ..settings() })]);
    put_ok(&mut replica, paged("k", 6, &[], &Vec::from_iter(0..100)));
    let moment = Moment { stamp: last(&replica), hold: None };
    replica.write_ok(vec![delete("k")]);
    assert!(replica.shard.read_at(moment).unwrap().is_ok());
    pass(&mut replica, 0);
    let refusal = replica.shard.read_at(moment).unwrap().err();
    assert!(matches!(refusal, Some(HistoryRefusal::BelowFloor { cause: FloorCause::Bytes, .. })), "{refusal:?}");
    assert_eq!(sweep(&replica), 0);
}

fn changes_and_row_snapshots_give_the_pages(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    put_ok(&mut replica, CollectionPut { ttl_ms: Some(10), ..paged("expired", 4, &[], &[7]) });
    replica.time_ms += 10;
    put_ok(&mut replica, paged("k", 5, &[], &[1, 2]));
    let mut snapshot = replica.shard.row_snapshot(&ScanRange::default(), 0).unwrap();
    let mut ring = replica.shard.attach(&RingBudget::new(1 << 20)).unwrap();
    let edit = paged("k", 5, &[1, 2], &[2, 3]);
    put_ok(&mut replica, edit.clone());

    snapshot.keep_expired_roots();
    assert_eq!(snapshot.next(usize::MAX, usize::MAX).unwrap().len(), 2);
    assert_eq!(snapshot.pages(b"k", 5, 0, 1).unwrap(), [(1, page(1))]);
    assert_eq!(snapshot.pages(b"k", 5, 2, usize::MAX).unwrap(), [(2, page(2))]);
    let recent = ring.read(usize::MAX, u64::MAX).unwrap();
    assert_eq!(recent.iter().next().unwrap().pages.as_ref().unwrap().edits, edit.edits);
    let stored = replica.changes(snapshot.point.next_seq).remove(0).pages.unwrap();
    assert_eq!(stored.generation, 5);
    assert_eq!(*stored.edits, PageEdits { added: vec![(3, Bytes::new())], removed: vec![1] });
}

fn load_stores_only_pages_that_have_a_root(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let CollectionPut { key, value, descriptor, .. } = paged("k", 5, &[], &[1, 2]);
    let entry = Entry { collection: Some(descriptor), ..Entry::plain(id(&replica, 0).0, Some(value), None) };
    run(&mut replica, Command::Backup(BackupCommand::Load { rows: vec![Row { key, entry }] }.into()));
    let stored = |(key, generation, id)| StoredPage { key: bytes(key), generation, id, bytes: page(id) };
    let pages = [("k", 5, 1), ("k", 6, 3), ("absent", 5, 1), ("k", 5, 2)].map(stored).to_vec();
    for _ in 0..2 {
        assert_eq!(
            run(&mut replica, Command::Backup(BackupCommand::LoadPages { pages: pages.clone() }.into())),
            TxnOutcome::Done
        );
        assert_eq!(audit(&replica.shard), PageCounts { pages: 2, marks: 0 });
    }
}

fn pages_go_with_their_shard_or_keyspace(fixture: &mut dyn Fixture) {
    for is_orphan in [false, true] {
        let mut replica = TestReplica::with_settings(fixture, keeping(HOUR_MS));
        put_ok(&mut replica, paged("k", 5, &[], &[1]));
        put_ok(&mut replica, paged("k", 5, &[1], &[2]));
        put_ok(&mut replica, paged("k", 6, &[], &[3]));
        if is_orphan {
            Orphans { shards: vec![SPEC.shard], stages: Vec::new() }.erase(&*replica.engine, &[SPEC.keyspace]).unwrap();
        } else {
            replica.shard.remove(None, &[]).unwrap();
        }
        replica.engine.flush().unwrap();
        assert_eq!(everything(&replica), []);
    }
}
