//! Benchmark of `CpShard::apply` per command, in batches of 1, 16 and 256: on the in-memory engine, on the write buffer
//! in front of it (the cost of Kvorum's own code) and, with the feature `rocks`, on RocksDB alone.

use criterion::{BatchSize, BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use kvorum_api::{KeyspaceId, LogPosition, ShardId};
use kvorum_benches::{proposal, put_with_request_id};
use kvorum_storage::{
    CpShard, Engine,
    command::{ChangeImages, Command, Settings},
    cp_shard::{FEATURE_VERSION, LogPayload, LoggedEntry, ShardSpec},
    engine::{Buffer, BufferOptions, mem::MemEngine},
    journal::BatchNumber,
};
use std::sync::Arc;

/// The size of the key set. Keys are overwritten repeatedly, as in a store in steady state.
const ROWS: u64 = 100_000;

/// Applied entries between two flushes, as the journal's limit would force them.
const ENTRIES_PER_FLUSH: u64 = 50_000;

/// Generates consecutive log entries.
#[derive(Default)]
struct Log {
    index: u64,
    row: u64,
}

impl Log {
    fn entry(&mut self, commands: Vec<Command>) -> LoggedEntry {
        self.index += 1;
        LoggedEntry {
            position: LogPosition { term: 1, index: self.index },
            batch: BatchNumber(self.index),
            payload: LogPayload::Commands(proposal(commands)),
        }
    }

    fn initial_config(&mut self) -> LoggedEntry {
        let settings = Settings {
            feature_version: FEATURE_VERSION,
            images: ChangeImages::New,
            request_window_ms: 600_000,
            request_outcomes_max: 1_024,
            range: kvorum_api::PlacementRange::all(),
            epoch: 1,
            has_leases: false,
            history: Default::default(),
            bounds: Default::default(),
            fence: Default::default(),
        };
        self.entry(vec![Command::Configure(settings)])
    }

    fn puts(&mut self, count: u64) -> LoggedEntry {
        let first = self.row;
        self.row += count;
        self.entry((first..first + count).map(|row| put_with_request_id(row * 7_919 % ROWS, row)).collect())
    }
}

fn apply(criterion: &mut Criterion, engine_name: &str, open: &dyn Fn() -> Arc<dyn Engine>) {
    let mut group = criterion.benchmark_group(format!("shard::apply/{engine_name}"));
    for batch in [1_u64, 16, 256] {
        let engine = open();
        let spec = ShardSpec { shard: ShardId(1), keyspace: KeyspaceId(1) };
        let shard = CpShard::open(Arc::clone(&engine), spec).expect("an empty engine opens");
        let mut log = Log::default();
        shard.apply(&[log.initial_config()]).expect("the initial configuration applies");
        group.throughput(Throughput::Elements(batch));
        group.bench_function(BenchmarkId::from_parameter(format!("batch={batch}")), |bencher| {
            // Building the entry is the leader's work, so it is not timed. Criterion runs a group of setups and then
            // their routines in the same order, which preserves log order.
            bencher.iter_batched(
                || log.puts(batch),
                |entry| {
                    let index = entry.position.index;
                    let outcomes = shard.apply(&[entry]).expect("an ordinary write applies");
                    if index.is_multiple_of(ENTRIES_PER_FLUSH) {
                        engine.flush().expect("the flush succeeds");
                    }
                    outcomes
                },
                BatchSize::SmallInput,
            );
        });
    }
    group.finish();
}

fn over_memory(criterion: &mut Criterion) {
    apply(criterion, "mem", &|| MemEngine::fresh());
}

fn over_buffer(criterion: &mut Criterion) {
    let options = BufferOptions { memtable_bytes: 1 << 20, row_bytes: 4 << 20 };
    apply(criterion, "buffer", &|| Arc::new(Buffer::inline(MemEngine::fresh(), options)));
}

#[cfg(feature = "rocks")]
fn over_rocksdb(criterion: &mut Criterion) {
    use kvorum_storage::engine::rocks::{RocksEngine, RocksOptions};

    let directory = tempfile::tempdir().expect("a temporary directory");
    let number = std::cell::Cell::new(0);
    apply(criterion, "rocks", &|| {
        number.set(number.get() + 1);
        let path = directory.path().join(number.get().to_string());
        Arc::new(RocksEngine::open(&path, &RocksOptions::default()).expect("an empty directory opens"))
    });
}

#[cfg(feature = "rocks")]
criterion_group!(applies, over_memory, over_buffer, over_rocksdb);
#[cfg(not(feature = "rocks"))]
criterion_group!(applies, over_memory, over_buffer);
criterion_main!(applies);
