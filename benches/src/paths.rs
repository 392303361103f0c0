//! The hot paths of reads and writes, each as a repeatable closure.
//!
//! - `benches/paths.rs` times a round (`./dev bench parts paths`).
//! - `tests/instructions.rs` counts its instructions and fails at 5 % above the recorded count.
//!
//! **Invariant.** A path is set up outside its rounds, does no disk I/O, never waits and runs on one thread. `kvload`
//! measures sockets, the runtime and the disk.

use crate::{RECORD_BYTES, TIME_MS, VALUE_BYTES, payload, proposal, put, put_with_request_id};
use bytes::Bytes;
use kvorum_api::{
    Actor, ClusterId, Dot, GroupId, KeyspaceId, LogPosition, NodeId, PlacementRange, ReplicaId, ShardId, Sharding,
    Stamp, StartCount, Version, VersionVector,
};
use kvorum_consensus::{
    metadata::{BootstrapConfig, ClusterMap, KeyspaceSpec, NodeRow, plan},
    net::{
        envelope::{Envelope, EnvelopeForm},
        fencing::BootId,
    },
};
use kvorum_server_core::frontend::router::Router;
use kvorum_storage::{
    ApShard, CpShard, Engine, Entry, Journal,
    ap_shard::{ApRecord, ApShardSpec, ApWrite},
    codec::{decode_proposal, encode_proposal},
    command::{ChangeImages, Command, Settings},
    cp_shard::{FEATURE_VERSION, LogPayload, LoggedEntry, ShardSpec},
    engine::{Buffer, BufferOptions, mem::MemEngine},
    journal::{BatchNumber, Completion, JournalOptions, LogRecord, MemDisk, MemJournal},
};
use std::{hint::black_box, sync::Arc};

/// Commands, records or writes per round.
const BATCH: u64 = 16;

/// The number of preloaded rows.
const ROWS: u64 = 1_000;

/// One iteration of a hot path.
pub type Round = Box<dyn FnMut()>;

/// A hot path: its name and its setup function.
pub type Path = (&'static str, fn() -> Round);

/// Every hot path.
pub const PATHS: &[Path] = &[
    ("client::batch", client_batch),
    ("router::route", router_route),
    ("codec::proposal", codec_proposal),
    ("codec::envelope", codec_envelope),
    ("journal::append", journal_append),
    ("shard::apply", shard_apply),
    ("shard::get", shard_get),
    ("merging::merge", ap_merge),
    ("merging::digest", ap_digest),
];

/// Queues 16 puts in the client and batches them into one frame.
fn client_batch() -> Round {
    let puts: Vec<_> = (0..BATCH).map(|row| (format!("row/{row:012}").into(), payload(VALUE_BYTES, row))).collect();
    Box::new(move || assert_eq!(black_box(kvorum_client::bench::batch(&puts)).len(), 1, "they share a frame"))
}

/// Routes 16 keys from the keyspace name to one of 256 shards.
fn router_route() -> Round {
    let node = NodeRow::of_this_build(NodeId(1), "node:1".to_owned(), "node:2".to_owned(), String::new(), 0);
    let spec = KeyspaceSpec { sharding: Some(Sharding::Hash), shards: Some(256), ..KeyspaceSpec::default() };
    let bootstrap = BootstrapConfig { nodes: vec![node], keyspaces: vec![("orders".to_owned(), spec)] };
    let mut map = ClusterMap { revision: 1, ..ClusterMap::default() };
    plan::plan_bootstrap(&bootstrap, TIME_MS)
        .expect("an ordinary cluster")
        .edits
        .into_iter()
        .for_each(|edit| map.apply(edit));
    let router = Router::new(NodeId(1), Arc::new(|_| None));
    router.update(&Arc::new(map));
    let keys: Vec<Bytes> = (0..BATCH).map(|row| format!("row/{row:012}").into()).collect();
    Box::new(move || {
        for key in &keys {
            let table = router.table();
            let keyspace = table.keyspace(black_box("orders")).expect("the keyspace exists");
            black_box(keyspace.shard_of(&keyspace.row.sharding.placement_key(key)));
        }
    })
}

/// 16 puts, encoded as a leader does and decoded as every replica does.
fn codec_proposal() -> Round {
    let proposal = proposal((0..BATCH).map(put).collect());
    Box::new(move || {
        let bytes = encode_proposal(black_box(&proposal));
        black_box(decode_proposal(bytes)).expect("the encoding is valid");
    })
}

/// Encodes and decodes a peer message.
fn codec_envelope() -> Round {
    let envelope = Envelope {
        form: EnvelopeForm::Request,
        cluster: ClusterId([7; 16]),
        from: NodeId(1),
        to: NodeId(2),
        boot: BootId { start: StartCount(1), boot_nonce: 1, last_synced: BatchNumber(1) },
        stamp: Stamp::from_ms(TIME_MS),
        physical_ms: TIME_MS,
        group: GroupId(1),
        from_replica: ReplicaId(1),
        to_replica: ReplicaId(2),
        kind: 1,
        trace: Bytes::new(),
        payload: payload(RECORD_BYTES, 1),
    };
    Box::new(move || {
        let bytes = black_box(&envelope).encode();
        black_box(Envelope::decode(&bytes)).expect("the encoding is valid");
    })
}

/// Appends 16 records as one batch to an in-memory journal.
fn journal_append() -> Round {
    let journal = MemJournal::open(MemDisk::new(), JournalOptions::default()).expect("an empty disk opens");
    let mut next = 1;
    Box::new(move || {
        let indexes = next..next + BATCH;
        next += BATCH;
        let records =
            indexes.map(|index| LogRecord { index, term: 1, payload: payload(RECORD_BYTES, index) }).collect();
        journal.append(GroupId(1), records, Completion::None).expect("an in-memory append succeeds");
    })
}

fn buffered() -> Arc<dyn Engine> {
    Arc::new(Buffer::inline(MemEngine::fresh(), BufferOptions { memtable_bytes: 64 << 20, row_bytes: 1 << 20 }))
}

fn log_entry(index: u64, commands: Vec<Command>) -> LoggedEntry {
    let position = LogPosition { term: 1, index };
    LoggedEntry { position, batch: BatchNumber(index), payload: LogPayload::Commands(proposal(commands)) }
}

/// A shard with rows, and the index of its next entry.
fn shard() -> (Arc<CpShard>, u64) {
    let shard = CpShard::open(buffered(), ShardSpec { shard: ShardId(1), keyspace: KeyspaceId(1) });
    let shard = shard.expect("an empty engine opens");
    let settings = Settings {
        feature_version: FEATURE_VERSION,
        images: ChangeImages::New,
        request_window_ms: 600_000,
        request_outcomes_max: 1_024,
        range: PlacementRange::all(),
        epoch: 1,
        has_leases: false,
        history: Default::default(),
        bounds: Default::default(),
        fence: Default::default(),
    };
    let config = log_entry(1, vec![Command::Configure(settings)]);
    let rows = log_entry(2, (0..ROWS).map(put).collect());
    shard.apply(&[config, rows]).expect("ordinary writes apply");
    (shard, 3)
}

/// Applies 16 requests of one client, each overwriting an existing row.
fn shard_apply() -> Round {
    let (shard, mut index) = shard();
    let mut sequence = 0;
    Box::new(move || {
        let commands =
            (sequence..sequence + BATCH).map(|sequence| put_with_request_id(sequence % ROWS, sequence)).collect();
        shard.apply(&[log_entry(index, commands)]).expect("ordinary writes apply");
        index += 1;
        sequence += BATCH;
    })
}

/// Reads one existing row.
fn shard_get() -> Round {
    let (shard, _) = shard();
    let mut row = 0;
    Box::new(move || {
        row = (row + 1) % ROWS;
        black_box(shard.get_cached(format!("row/{row:012}").as_bytes())).expect("memory can be read");
    })
}

/// An AP shard with rows, the index of its next record, and the number of the next write.
fn ap_shard() -> (Arc<ApShard>, u64, u64) {
    let spec =
        ApShardSpec { shard: ShardId(1), keyspace: KeyspaceId(1), range: PlacementRange::all(), node: NodeId(1) };
    let shard = ApShard::open(buffered(), spec).expect("an empty engine opens");
    shard.merge(&[(1, record(1, ROWS))]).expect("ordinary writes merge");
    (shard, 2, ROWS + 1)
}

/// A record of `count` writes by node 1, numbered from `number`.
fn record(number: u64, count: u64) -> ApRecord {
    let actor = Actor { node: NodeId(1), start: StartCount(1) };
    let write = |number: u64| {
        let version = Version { stamp: Stamp(Stamp::from_ms(TIME_MS).0 + number), actor };
        let value = Some(payload(VALUE_BYTES, number));
        let entry = Entry { number, ..Entry::plain(version, value, None) };
        ApWrite { key: format!("row/{:012}", number % ROWS).into(), entry }
    };
    let writes = (number..number + count).map(write).collect();
    ApRecord { first: Some(Dot { actor, number }), writes, covered: VersionVector::default(), ..ApRecord::default() }
}

/// Merges 16 writes, each newer than the existing row.
fn ap_merge() -> Round {
    let (shard, mut index, mut number) = ap_shard();
    Box::new(move || {
        shard.merge(&[(index, record(number, BATCH))]).expect("ordinary writes merge");
        index += 1;
        number += BATCH;
    })
}

/// The anti-entropy digest of a thousand rows.
fn ap_digest() -> Round {
    let (shard, ..) = ap_shard();
    Box::new(move || {
        black_box(shard.digest(&PlacementRange::all(), u32::MAX)).expect("memory can be read");
    })
}
