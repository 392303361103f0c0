//! A long-lived executor over the emulated device: residency, eviction, the kernel cache and fallback.

use super::{tests::open_or_skip, *};
use crate::{
    Value,
    chunk::Cell,
    executor::{Executor, Explain, KernelChoice},
    intern::mix,
    kernel::{Cpu, Scalar, suite},
    query::Text,
    schema::Schema,
    store::{RowId, Store},
};

const ROWS: u64 = 1_000;

/// Device bytes of column `n` in a chunk of [`ROWS`] rows.
const COLUMN_BYTES: u64 = (ROWS + 8) * 8;

/// A budget with room for four such columns, beside the quarter that is kept for scratch space.
const SMALL: u64 = COLUMN_BYTES * 6;

fn append(store: &mut Store, rows: u64) {
    for _ in 0..rows {
        let n = mix(store.rows() + 1);
        store.append([Cell::Pattern(n), Cell::Pattern(n % 5)]);
    }
}

fn store(chunks: u64) -> Store {
    let mut store = Store::new(Schema::parse("n:i64,g:i64").unwrap());
    for _ in 0..chunks {
        append(&mut store, ROWS);
        store.seal();
    }
    store
}

fn parse(store: &Store, aggregates: &str, groups: Option<&str>) -> Query {
    Query::parse(Text { aggregates, filter: None, groups }, store.schema(), &Limits::default()).unwrap()
}

struct Fixture {
    emulator: Emulator,
    cuda: Cuda,
    executor: Executor,
}

impl Fixture {
    fn new(budget_bytes: u64) -> Option<Fixture> {
        Fixture::with(Emulator::new(64 << 20), Settings { budget_bytes, ..Settings::default() })
    }

    fn with(emulator: Emulator, settings: Settings) -> Option<Fixture> {
        let cuda = open_or_skip(&emulator, settings)?;
        Some(Fixture { emulator, executor: Executor::new(Cpu::new(1), Ok(Arc::new(cuda.clone()))), cuda })
    }

    /// Runs a query and checks its answer against the scalar kernel.
    fn run(&self, store: &Store, query: &Query, choice: KernelChoice) -> Explain {
        let chunks = store.chunks();
        let limits = Limits::default();
        let execute =
            |choice| self.executor.execute((store.schema(), &chunks), query, choice, &limits, &Duration::default);
        let (answer, explain) = execute(choice).unwrap();
        let (expected, _) = Scalar.scan(query, &chunks, &limits).unwrap();
        assert_eq!(answer, crate::result::ResultSet::new(query, store.schema(), &expected));
        explain
    }

    fn sum(&self, store: &Store) -> Explain {
        self.run(store, &parse(store, "count(), sum(n)", None), KernelChoice::Cuda)
    }

    /// Sums on the device and returns how many columns were uploaded and evicted for it.
    fn traffic(&self, store: &Store) -> (u64, u64) {
        let before = self.cuda.stats();
        let explain = self.sum(store);
        assert_eq!(explain.executor, "cuda", "{explain:?}");
        let after = self.cuda.stats();
        assert_eq!(self.emulator.allocated_bytes(), after.resident_bytes, "only resident columns stay allocated");
        (after.uploads - before.uploads, after.evictions - before.evictions)
    }
}

pub(super) fn wait_until(condition: impl Fn() -> bool) {
    let is_met = (0..12_000).any(|_| {
        std::thread::park_timeout(Duration::from_millis(5));
        condition()
    });
    assert!(is_met, "timed out");
}

#[test]
fn only_delete_bitmaps_and_the_open_chunk_move_and_dropped_chunks_are_freed() {
    let Some(gpu) = Fixture::new(u64::MAX) else { return };
    let mut store = store(3);
    assert_eq!([gpu.traffic(&store), gpu.traffic(&store)], [(3, 0), (0, 0)]);
    for row in 0..300 {
        assert!(store.delete(RowId { chunk: 1, row }));
    }
    let before = gpu.cuda.stats();
    assert_eq!(gpu.traffic(&store), (0, 0));
    let after = gpu.cuda.stats();
    assert!(after.uploaded_bytes - before.uploaded_bytes < COLUMN_BYTES / 8, "{before:?} {after:?}");
    let bitmap_bytes = (ROWS.div_ceil(64) + 8) * 8;
    assert_eq!((after.hits - before.hits, after.resident_bytes), (3, 3 * COLUMN_BYTES + bitmap_bytes));
    for _ in 0..3 {
        append(&mut store, 10);
        assert_eq!(gpu.traffic(&store), (1, 0));
    }
    store.compact();
    assert_eq!(gpu.traffic(&store), (2, 0), "the rewritten chunk and the one that was open");
    assert_eq!(gpu.cuda.stats().resident_bytes, (store.rows() + 4 * 8) * 8);
    drop(store);
    wait_until(|| gpu.emulator.allocated_bytes() == 0);
    assert_eq!(gpu.cuda.stats().resident_bytes, 0);
}

#[test]
fn reused_chunks_evict_the_least_recently_used_and_one_shot_chunks_evict_nothing() {
    let Some(gpu) = Fixture::new(SMALL) else { return };
    let old = store(2);
    let recent = store(2);
    let new = store(2);
    assert_eq!([gpu.traffic(&old), gpu.traffic(&recent)], [(2, 0), (2, 0)]);
    for _ in 0..3 {
        assert_eq!(gpu.traffic(&store(3)), (3, 0));
    }
    assert_eq!([gpu.traffic(&old), gpu.traffic(&recent)], [(0, 0), (0, 0)]);
    assert_eq!([gpu.traffic(&new), gpu.traffic(&new), gpu.traffic(&new)], [(2, 0), (2, 2), (0, 0)]);
    assert_eq!([gpu.traffic(&recent), gpu.traffic(&old)], [(0, 0), (2, 0)]);
}

#[test]
fn shards_that_exceed_the_budget_are_streamed_without_thrashing() {
    // The device has no memory beyond the budget and its own fifth.
    let Some(gpu) = Fixture::with(Emulator::new(SMALL / 4 * 5), Settings::default()) else { return };
    let shards = [store(3), store(3), store(9)];
    assert_eq!(shards.each_ref().map(|shard| gpu.traffic(shard)), [(3, 0), (3, 0), (9, 0)]);
    for _ in 0..2 {
        assert_eq!(shards.each_ref().map(|shard| gpu.traffic(shard)), [(0, 0), (2, 0), (9, 0)]);
    }
    let mut wide = store(0);
    append(&mut wide, 10 * ROWS);
    let explain = gpu.sum(&wide);
    assert!(explain.fallbacks[0].contains(&format!("GPU memory budget of {SMALL} bytes")), "{explain:?}");
    assert_eq!(gpu.traffic(&shards[0]), (0, 0));
}

#[test]
fn columns_of_every_encoding_can_be_streamed() {
    let Some(gpu) = Fixture::new(200 * COLUMN_BYTES) else { return };
    let filler = store(150);
    let (schema, chunks) = suite::chunks(1, &[2_100, 65, 700]);
    gpu.traffic(&filler);
    let aggregates = "sum(wide), sum(sorted), sum(far), max(few), min(x), count(flag)";
    let text = Text { aggregates, filter: Some("place like '%1%'"), groups: Some("name") };
    let query = Query::parse(text, &schema, &Limits::default()).unwrap();
    assert_eq!(gpu.run(&Store::of_chunks(schema, chunks), &query, KernelChoice::Cuda).executor, "cuda");
    assert_eq!(gpu.cuda.stats().resident_bytes, 150 * COLUMN_BYTES, "the filler leaves no room");
}

#[test]
fn budget_follows_the_memory_that_other_processes_leave() {
    let Some(gpu) = Fixture::new(u64::MAX) else { return };
    let first = store(8);
    let second = store(2);
    let budget = gpu.cuda.stats().budget_bytes;
    gpu.traffic(&first);
    gpu.emulator.set_memory_bytes(8 * COLUMN_BYTES + 100);
    assert_eq!(gpu.sum(&second).fallbacks, ["cuda: the GPU is out of memory"]);
    assert_eq!(gpu.cuda.stats().evictions, 4);
    assert_eq!(gpu.traffic(&second).0, 2);
    gpu.emulator.set_memory_bytes(64 << 20);
    gpu.traffic(&first);
    assert_eq!((gpu.traffic(&first), gpu.cuda.stats().budget_bytes), ((0, 0), budget));
}

#[test]
fn lost_device_falls_back_is_reported_and_is_not_used_again() {
    let warm = store(2);
    let cold = store(2);
    // Lost before the scan, while a column is uploaded, and when the output is read.
    for calls in [0, 3, 9] {
        let Some(gpu) = Fixture::new(u64::MAX) else { return };
        gpu.traffic(&warm);
        gpu.emulator.lose_device_after(calls);
        for store in [&cold, &warm] {
            let explain = gpu.sum(store);
            assert_eq!(explain.executor, "cpu");
            assert_eq!(explain.fallbacks, ["cuda: the GPU was lost: injected fault"]);
            // From here on, a call to the device would never return.
            gpu.emulator.set_hung(true);
        }
        let explain = gpu.run(&warm, &parse(&warm, "sum(n)", None), KernelChoice::Auto);
        assert!(explain.fallbacks.is_empty() && explain.reason.contains("the GPU was lost"), "{explain:?}");
        let stats = gpu.executor.stats();
        assert_eq!((stats.device_scans, stats.cpu_scans, stats.fallbacks), (1, 3, 2));
        let device = stats.device.unwrap();
        assert_eq!((device.lost.as_deref(), device.resident_bytes), (Some("injected fault"), 0));
        wait_until(|| gpu.emulator.allocated_bytes() == 0);
    }
}

#[test]
fn hung_device_is_given_up() {
    let settings = Settings { stall_timeout: Duration::from_millis(20), ..Settings::default() };
    let Some(gpu) = Fixture::with(Emulator::new(1 << 20), settings) else { return };
    gpu.emulator.set_hung(true);
    assert_eq!(gpu.sum(&store(1)).fallbacks, ["cuda: the GPU was lost: no progress for 20ms"]);
    gpu.emulator.lose_device();
    gpu.emulator.set_hung(false);
}

#[test]
fn concurrent_scans_share_the_device_and_overflow_to_the_cpu() {
    let settings = Settings { budget_bytes: SMALL, waiting_max: 4, ..Settings::default() };
    let Some(gpu) = Fixture::with(Emulator::new(1 << 20), settings) else { return };
    let shards: Vec<Store> = (1..=6).map(store).collect();
    gpu.emulator.set_hung(true);
    let fallbacks: Vec<String> = std::thread::scope(|scope| {
        let scans: Vec<_> = shards.iter().map(|shard| scope.spawn(|| gpu.sum(shard))).collect();
        wait_until(|| gpu.executor.fallbacks() > 0);
        gpu.emulator.set_hung(false);
        scans.into_iter().flat_map(|scan| scan.join().unwrap().fallbacks).collect()
    });
    assert!(fallbacks.iter().all(|reason| reason == "cuda: the GPU is busy: 4 requests are waiting for it"));
    assert!(gpu.executor.stats().device_scans >= 4, "{fallbacks:?}");
}

#[test]
fn kernel_cache_is_bounded_and_serves_a_growing_number_of_groups() {
    check_kernel_cache(None);
    if let Ok(nvrtc) = nvrtc::Nvrtc::open() {
        check_kernel_cache(Some(nvrtc));
    }
}

fn check_kernel_cache(nvrtc: Option<nvrtc::Nvrtc>) {
    let settings = Settings { kernels_max: 2, ..Settings::default() };
    let emulator = Emulator::new(1 << 20).with_compiler();
    let opened = emulator.open_with_nvrtc(settings, nvrtc);
    let Ok(cuda) = opened.inspect_err(|reason| println!("SKIPPED: {reason}")) else { return };
    let gpu = Fixture { emulator, executor: Executor::new(Cpu::new(1), Ok(Arc::new(cuda.clone()))), cuda };
    let mut store = store(1);
    let compilations = |store: &Store, aggregates| {
        assert_eq!(gpu.run(store, &parse(store, aggregates, Some("g")), KernelChoice::Cuda).executor, "cuda");
        gpu.cuda.stats().compilations
    };
    let queries = ["sum(n)", "min(n)", "sum(n)", "max(n)", "sum(n)", "min(n)"];
    assert_eq!(queries.map(|aggregates| compilations(&store, aggregates)), [1, 2, 2, 3, 3, 4]);
    assert_eq!(gpu.cuda.stats().kernels, 2);
    (0..ROWS).for_each(|row| _ = store.append([Cell::Pattern(mix(row)), Cell::Pattern(row % 7)]));
    assert_eq!(compilations(&store, "sum(n)"), 4);
}

#[test]
fn auto_opens_the_device_and_moves_a_query_there_once_repeats_would_have_paid_for_it() {
    let emulator = Emulator::new(64 << 20);
    if open_or_skip(&emulator, Settings::default()).is_none() {
        return;
    }
    let executor = Executor::on_demand(Cpu::new(1), move || emulator.open_device());
    let mut store = store(0);
    append(&mut store, 3 * crate::limits::CHUNK_ROWS as u64);
    let chunks = store.chunks();
    let query = parse(&store, "min(n)", None);
    // By this clock every scan takes 10 ms, so the model learns that the CPU is slow.
    let now = std::cell::Cell::new(Duration::ZERO);
    let clock = || now.replace(now.get() + Duration::from_millis(10));
    let run =
        |query| executor.execute_partial(&chunks, query, KernelChoice::Auto, &Limits::default(), &clock).unwrap().1;
    let unopened = (0..500).take_while(|_| run(&query).reason.starts_with("GPU not opened")).count();
    let on_cpu = (0..500).take_while(|_| run(&query).executor == "cpu").count();
    assert!((40..100).contains(&unopened) && (10..40).contains(&on_cpu), "{unopened}, {on_cpu}");
    assert_eq!(run(&query).executor, "cuda");
    let unsupported = parse(&store, "approx_median(n)", None);
    assert!(run(&unsupported).reason.starts_with("not on the GPU: no kernel for"));
    let stats = executor.stats();
    assert_eq!((stats.fallbacks, stats.device.unwrap().uploads), (0, 3));
}

#[test]
fn forecast_amortizes_only_what_will_stay_resident() {
    let Some(gpu) = Fixture::new(SMALL) else { return };
    let store = store(6);
    let chunks = store.chunks();
    let query = parse(&store, "sum(n)", None);
    assert_eq!(gpu.cuda.forecast(&query, &chunks).unwrap().upload_bytes_amortized, 6 * COLUMN_BYTES);
    (0..3).for_each(|_| gpu.cuda.record_cpu_scan(&query, &chunks));
    let forecast = gpu.cuda.forecast(&query, &chunks).unwrap();
    assert_eq!((forecast.upload_bytes, forecast.upload_bytes_amortized), (6 * COLUMN_BYTES, 3 * COLUMN_BYTES));
    assert_eq!((forecast.compilations, forecast.compilations_amortized), (1, 0.5));
}

#[test]
fn deleted_outlier_costs_a_float_sum_no_precision() {
    let Some(gpu) = Fixture::new(u64::MAX) else { return };
    let mut store = Store::new(Schema::parse("x:f64").unwrap());
    let places = [1e200, 1.5, 2.25].map(|x: f64| store.append([Cell::Pattern(x.to_bits())]));
    store.seal();
    store.delete(places[0]);
    let query = parse(&store, "sum(x)", None);
    let (partial, _) = gpu.cuda.scan(&query, &store.chunks(), &Limits::default()).unwrap();
    assert_eq!(partial.groups()[0].states[0].finish(&query.aggregates[0].function), Value::F64(3.75));
}

#[test]
fn forecast_declines_a_sum_that_was_inaccurate_for_a_while() {
    let Some(gpu) = Fixture::new(u64::MAX) else { return };
    let [mut store, other] = [-1e9, 1e9].map(|last: f64| {
        let mut store = Store::new(Schema::parse("x:f64").unwrap());
        for x in [1e9, 0.1, last] {
            store.append([Cell::Pattern(x.to_bits())]);
        }
        store.seal();
        store
    });
    let query = parse(&store, "sum(x)", None);
    assert!(gpu.cuda.forecast(&query, &store.chunks()).is_ok());
    assert_eq!(gpu.run(&store, &query, KernelChoice::Cuda).executor, "cpu");
    assert!(gpu.cuda.forecast(&query, &other.chunks()).is_ok());
    assert!(gpu.cuda.forecast(&parse(&store, "max(x)", None), &store.chunks()).is_ok());
    store.append([Cell::Pattern(1e9_f64.to_bits())]);
    let chunks = store.chunks();
    assert!((0..backoff::SKIPS).all(|_| gpu.cuda.forecast(&query, &chunks).is_err()));
    assert!(gpu.cuda.forecast(&query, &chunks).is_ok());
}
