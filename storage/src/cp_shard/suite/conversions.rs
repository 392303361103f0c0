//! Cases for conversions: the fence, copied batches, and the recall of outcomes.

use super::{
    Case, Fixture,
    collections::{audit, commit, commit_command, page, paged},
    fixture::{BEGIN_MS, SPEC, TestReplica, bytes, increment, put, put_ttl, settings},
    history::{HOUR_MS, pass, transfer},
    splits::seal,
    transactions::{get, id, part, prepare, run, write},
};
use crate::{
    backup::{BackupCommand, CopiedRow, CopyBatch},
    command::{Command, Outcome, RequestExpiry, Settings},
    cp_shard::{CpShard, Row, ShardSpec},
    engine::{Batch, ColumnFamily, mem::MemEngine},
    entry::Entry,
    fence::{Fence, FenceLevel},
    history::{HistoryCommand, HoldName},
    keys::{self, MetaKind},
    pages::{CollectionPut, PageCounts, StoredPage},
    txn::{Key, Step, Table, TxnCommand, TxnOutcome, lease::LeaseId},
};
use bytes::Bytes;
use kvorum_api::{Actor, ShardId, Stamp, Version, collection::PageId};

pub(super) const CASES: &[Case] = &[
    ("fence_survives_a_crash_a_snapshot_and_a_split", fence_survives_a_crash_a_snapshot_and_a_split),
    ("closed_shard_only_answers_retries_and_resolves", closed_shard_only_answers_retries_and_resolves),
    ("read_only_shard_reads_and_expires", read_only_shard_reads_and_expires),
    ("floor_is_below_every_later_version", floor_is_below_every_later_version),
    ("stale_batch_changes_nothing", stale_batch_changes_nothing),
    ("loads_and_copies_see_earlier_rows_in_any_batching", loads_and_copies_see_earlier_rows_in_any_batching),
    ("checkpoint_stays_with_its_replica", checkpoint_stays_with_its_replica),
    ("copied_pages_follow_their_root", copied_pages_follow_their_root),
    ("recall_answers_as_a_retry_would", recall_answers_as_a_retry_would),
    ("highest_first_sent_survives_a_crash_and_a_snapshot", highest_first_sent_survives_a_crash_and_a_snapshot),
    ("leases_and_named_holds_block_a_conversion", leases_and_named_holds_block_a_conversion),
];

const READ_ONLY: Fence = Fence::new(1, FenceLevel::ReadOnly);
const CLOSED: Fence = Fence::new(2, FenceLevel::Closed);
const REOPENED: Fence = CLOSED.next(FenceLevel::Open);

const COPIED: TxnOutcome = TxnOutcome::Copied { missing: Vec::new() };

fn raise(replica: &mut TestReplica<'_>, fence: Fence, floor_ms: u64) {
    let command = BackupCommand::Fence { fence, floor: Stamp::from_ms(floor_ms) };
    assert_eq!(run(replica, Command::Backup(command.into())), TxnOutcome::Done);
}

/// An entry with a version from long ago.
fn entry(value: &str, expires_ms: Option<u64>) -> Entry {
    Entry::plain(Version { stamp: Stamp(1), actor: Actor::default() }, Some(bytes(value)), expires_ms)
}

/// A batch with the key `k`.
fn batch(number: u64, entry: Option<Entry>) -> CopyBatch {
    let rows = vec![CopiedRow { key: bytes("k"), entry, needs_root: false }];
    let sequence = Stamp::from_ms(BEGIN_MS).0 + number;
    CopyBatch { source: ShardId(50), epoch: CLOSED.epoch(), sequence, rows, pages: Vec::new() }
}

fn copy(replica: &mut TestReplica<'_>, batch: CopyBatch) -> TxnOutcome {
    run(replica, Command::Backup(BackupCommand::Copy { batch }.into()))
}

fn fence_survives_a_crash_a_snapshot_and_a_split(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    raise(&mut replica, READ_ONLY, 0);
    raise(&mut replica, Fence::default(), 0);
    assert_eq!(replica.apply(vec![Command::Configure(settings())]), [Outcome::Configured]);
    replica.engine.flush().unwrap();
    replica.lose_power();
    assert_eq!(replica.shard.fence(), READ_ONLY);
    assert_eq!(replica.write(vec![put("k", "v")]), Outcome::Fenced(READ_ONLY));

    let other = CpShard::open(MemEngine::fresh(), SPEC).unwrap();
    transfer(&replica.shard, &other);
    assert_eq!(other.fence(), READ_ONLY);

    replica.apply(vec![seal("m", 20)]);
    let child = CpShard::open(replica.engine.clone(), ShardSpec { shard: ShardId(21), ..SPEC }).unwrap();
    assert_eq!(child.fence(), READ_ONLY);
    assert!(replica.shard.recall(&replica.id(1, 1, 1)).is_err(), "the children have its request ids");
}

fn closed_shard_only_answers_retries_and_resolves(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let applied = replica.id(1, 1, 1);
    let refused = replica.id(1, 2, 1);
    let prepared = id(&replica, 100);
    replica.request(applied, vec![increment("n", 1)]);
    prepare(&mut replica, prepared, vec![write(put("k", "intent"))]);
    raise(&mut replica, CLOSED, 0);

    assert!(matches!(replica.request(applied, vec![increment("n", 1)]), Outcome::Written { repeated: true, .. }));
    assert_eq!(replica.request(refused, vec![increment("n", 1)]), Outcome::Fenced(CLOSED));
    let commands = vec![
        Command::from(commit_command(&replica, vec![get("n")])),
        Command::from(TxnCommand::Prepare { id: id(&replica, 101), primary: ShardId(99), part: part(vec![get("n")]) }),
        Command::Backup(BackupCommand::Barrier.into()),
        Command::Backup(BackupCommand::Load { rows: Vec::new() }.into()),
        Command::History(HistoryCommand::Keep { at: None, keep_ms: 1_000, name: None }),
    ];
    assert_eq!(replica.apply(commands), vec![Outcome::Fenced(CLOSED); 5]);
    let repeat = TxnCommand::Prepare {
        id: id(&replica, 102),
        primary: ShardId(99),
        part: part(vec![write(put("k", "intent"))]),
    };
    assert_eq!(run(&mut replica, repeat), TxnOutcome::Locked);
    run(&mut replica, TxnCommand::Resolve { id: prepared, commit: Some(prepared.0) });
    assert_eq!(replica.value("k").as_deref(), Some("intent"));

    replica.apply(vec![Command::Configure(Settings { fence: REOPENED, ..settings() })]);
    raise(&mut replica, CLOSED, 0);
    assert!(matches!(replica.request(refused, vec![increment("n", 1)]), Outcome::Written { repeated: false, .. }));
    assert_eq!(replica.value("n").as_deref(), Some("2"));
}

fn read_only_shard_reads_and_expires(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let version = replica.write_ok(vec![put("leased", "v"), put_ttl("brief", "v", 500)])[0].version.unwrap();
    raise(&mut replica, READ_ONLY, 0);
    let writing = commit_command(&replica, vec![write(put("k", "v"))]);
    assert_eq!(replica.apply(vec![writing.into()]), [Outcome::Fenced(READ_ONLY)]);
    commit(&mut replica, vec![get("brief"), Step::DeleteVersion(Key(Table::Data, bytes("leased")), version)]).unwrap();
    assert_eq!(replica.value("leased"), None);
    assert_eq!(pass(&mut replica, 1_000), Outcome::Maintained { removed: 1, more: false });
}

fn floor_is_below_every_later_version(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    assert_eq!(copy(&mut replica, batch(1, Some(entry("v", Some(BEGIN_MS + 100))))), COPIED);
    raise(&mut replica, REOPENED, BEGIN_MS + 200);
    assert_eq!(replica.value("k"), None, "it has expired in the source");

    raise(&mut replica, REOPENED, BEGIN_MS + HOUR_MS);
    let request = replica.id(1, 1, 1);
    let Outcome::Written { results, .. } = replica.request(request, vec![put("k", "v")]) else {
        panic!("a floor from a wrong clock must not make request ids too old");
    };
    assert!(results[0].version.unwrap().stamp > Stamp::from_ms(BEGIN_MS + HOUR_MS));
}

fn stale_batch_changes_nothing(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let put = |number| batch(number, Some(entry("v", Some(BEGIN_MS + HOUR_MS))));
    assert_eq!(copy(&mut replica, batch(1, Some(entry("old", None)))), COPIED);
    for _ in 0..2 {
        assert_eq!(copy(&mut replica, put(2)), COPIED);
        assert_eq!(replica.shard.get(b"k").unwrap().entry, put(2).rows[0].entry);
    }
    assert_eq!(copy(&mut replica, batch(4, None)), COPIED);
    assert_eq!((replica.changes(1).len(), replica.state().next_expiry_ms), (3, None));
    replica.engine.flush().unwrap();
    replica.lose_power();
    assert_eq!(copy(&mut replica, put(3)), TxnOutcome::Aborted);
    assert_eq!(copy(&mut replica, CopyBatch { source: ShardId(51), ..batch(1, None) }), COPIED);

    raise(&mut replica, REOPENED, 0);
    assert_eq!(copy(&mut replica, put(5)), TxnOutcome::Aborted);
    assert_eq!(copy(&mut replica, CopyBatch { epoch: REOPENED.epoch(), ..batch(7, None) }), COPIED);
    // The shard forgets the source's sequence only once its batches are too old.
    pass(&mut replica, HOUR_MS);
    assert_eq!(copy(&mut replica, CopyBatch { epoch: REOPENED.epoch(), ..put(6) }), TxnOutcome::Aborted);
    assert_eq!(replica.value("k"), None);
}

fn loads_and_copies_see_earlier_rows_in_any_batching(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put("k40", "written")]);
    replica.engine.flush().unwrap();

    // Keys repeat within one multi-get, and across several.
    let mut loaded = Vec::new();
    let mut copied = Vec::new();
    for (at, number) in [7, 7].into_iter().chain(0..70).chain([31, 7]).enumerate() {
        let key = bytes(&format!("k{number}"));
        loaded.push(Row { key: key.clone(), entry: entry(&at.to_string(), None) });
        copied.push(CopiedRow { key, entry: None, needs_root: false });
    }
    let load = Command::Backup(BackupCommand::Load { rows: loaded }.into());
    for _ in 0..2 {
        assert_eq!(run(&mut replica, load.clone()), TxnOutcome::Done);
        assert_eq!(replica.changes(1).len(), 70);
    }
    assert_eq!(replica.value("k7").as_deref(), Some("0"));
    assert_eq!(replica.value("k40").as_deref(), Some("written"));

    // It equals the row that was read ahead, which the batch has deleted since.
    copied.push(CopiedRow { key: bytes("k69"), entry: Some(entry("71", None)), needs_root: false });
    assert_eq!(copy(&mut replica, CopyBatch { rows: copied, ..batch(1, None) }), COPIED);
    assert_eq!(replica.changes(1).len(), 70 + 70 + 1);
    assert_eq!(replica.value("k69").as_deref(), Some("71"));

    let expected = replica.contents();
    for batch_size in [2, 3] {
        replica.lose_power();
        replica.replay(batch_size);
        assert_eq!(replica.contents(), expected);
    }
}

fn checkpoint_stays_with_its_replica(fixture: &mut dyn Fixture) {
    let replica = TestReplica::new(fixture);
    let key = keys::meta_key(MetaKind::CopyCheckpoint, SPEC.shard);
    let checkpoint = |shard: &CpShard| shard.engine.get(ColumnFamily::Meta, &key).unwrap();
    let mut batch = Batch::new();
    batch.put(ColumnFamily::Meta, key.clone(), bytes("checkpoint"));
    replica.engine.write(&batch).unwrap();
    let other = CpShard::open(MemEngine::fresh(), SPEC).unwrap();
    transfer(&replica.shard, &other);
    assert_eq!((checkpoint(&replica.shard), checkpoint(&other)), (Some(bytes("checkpoint")), None));
    replica.shard.remove(None, &[]).unwrap();
    assert_eq!(checkpoint(&replica.shard), None);
}

/// The batch that takes the collection `k` from the pages `before` to the pages `after`.
fn edit(number: u64, generation: u64, before: &[PageId], after: &[PageId]) -> CopyBatch {
    let CollectionPut { descriptor, edits, .. } = paged("k", generation, before, after);
    let stored = |id, content| StoredPage { key: bytes("k"), generation, id, bytes: content };
    let mut batch = batch(number, Some(Entry { collection: Some(descriptor), ..entry("{}", None) }));
    batch.rows[0].needs_root = !before.is_empty();
    batch.pages.extend(edits.added.iter().map(|(id, _)| stored(*id, page(*id))));
    batch.pages.extend(edits.removed.iter().map(|id| stored(*id, Bytes::new())));
    batch
}

fn copied_pages_follow_their_root(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let missing = TxnOutcome::Copied { missing: vec![bytes("k")] };
    assert_eq!(copy(&mut replica, edit(1, 5, &[1], &[1, 2])), missing);
    assert_eq!((replica.value("k"), audit(&replica.shard)), (None, PageCounts::default()));
    assert_eq!(copy(&mut replica, edit(2, 5, &[], &[1, 2])), COPIED);
    for _ in 0..2 {
        assert_eq!(copy(&mut replica, edit(3, 5, &[1, 2], &[2, 3, 4])), COPIED);
        assert_eq!(audit(&replica.shard), PageCounts { pages: 3, marks: 0 });
    }
    assert_eq!(copy(&mut replica, edit(4, 6, &[7], &[8])), missing);
    assert_eq!(copy(&mut replica, edit(5, 6, &[], &[8])), COPIED);
    assert_eq!(audit(&replica.shard), PageCounts { pages: 4, marks: 1 });
    assert_eq!(copy(&mut replica, batch(6, None)), COPIED);
    pass(&mut replica, 1);
    assert_eq!(audit(&replica.shard), PageCounts::default());
}

fn recall_answers_as_a_retry_would(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let request = replica.id(1, 5, 4);
    let expired = |why| Some(Outcome::RequestIdExpired { why });
    replica.request(request, vec![increment("n", 1)]);
    raise(&mut replica, CLOSED, 0);
    for unknown in [replica.id(1, 4, 4), replica.id(1, 6, 6), replica.id(2, 5, 4)] {
        assert_eq!(replica.shard.recall(&unknown).unwrap(), None);
    }
    let recalled = replica.shard.recall(&request).unwrap();
    assert_eq!(recalled, Some(replica.request(request, vec![increment("n", 1)])));
    {
        // Another entry is being applied.
        let _writer = replica.shard.writer.lock();
        assert_eq!(replica.shard.batches.write(|_| replica.shard.try_recall(&request)), recalled);
    }
    assert_eq!(replica.shard.try_recall(&replica.id(1, 3, 3)), None);
    assert_eq!(replica.shard.recall(&replica.id(1, 3, 3)).unwrap(), expired(RequestExpiry::BelowWatermark));
    pass(&mut replica, HOUR_MS);
    assert_eq!(replica.shard.recall(&request).unwrap(), expired(RequestExpiry::TooOld));
}

fn highest_first_sent_survives_a_crash_and_a_snapshot(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let other = CpShard::open(MemEngine::fresh(), SPEC).unwrap();
    let ahead_ms = BEGIN_MS + HOUR_MS;
    assert!(replica.shard.first_sent_ms_max().unwrap() < ahead_ms && other.first_sent_ms_max().unwrap() < ahead_ms);
    let mut request = replica.id(1, 5, 5);
    request.first_sent = Stamp::from_ms(ahead_ms);
    replica.request(request, vec![increment("n", 1)]);
    assert_eq!(replica.shard.first_sent_ms_max().unwrap(), ahead_ms);
    replica.engine.flush().unwrap();
    replica.lose_power();
    assert_eq!(replica.shard.first_sent_ms_max().unwrap(), ahead_ms);
    transfer(&replica.shard, &other);
    assert_eq!(other.first_sent_ms_max().unwrap(), ahead_ms);
}

fn leases_and_named_holds_block_a_conversion(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let keep = |name| Command::History(HistoryCommand::Keep { at: None, keep_ms: 1_000, name });
    replica.apply(vec![keep(None)]);
    assert_eq!(replica.shard.conversion_blocker(), None);
    replica.apply(vec![keep(Some(HoldName { id: 1, owner: None, keyspaces: Vec::new() }))]);
    assert!(replica.shard.conversion_blocker().unwrap().contains("snapshots"));
    commit(&mut replica, vec![Step::Ensure(LeaseId(1).live_row())]).unwrap();
    assert!(replica.shard.conversion_blocker().unwrap().contains("leases"));
}
