//! Request sampling: which shards and keys a node serves most, over the last one or two windows.
//!
//! Requests are numbered as they arrive. One of each 64 is sampled, at a position that a hash of the block's number
//! selects, so a periodic workload cannot hide from the sample or dominate it. Each operation of a batch or transaction
//! is a request, so that the load does not depend on how clients and adapters group their work.
//!
//! **Invariant.** A request that is not sampled costs no lock, allocation or clock reading. A shard without a sample in
//! the last two windows takes no memory.

pub mod report;
mod sketch;

use crate::shared::config::METADATA_SHARD;
use bytes::Bytes;
use kvorum_api::ShardId;
use kvorum_storage::{
    WriteCommand,
    txn::{Key, Part, Step, Table},
};
use parking_lot::{Mutex, MutexGuard};
use report::{KeyLoad, LeaderLoad, ShardLoad, WindowLoad};
use sketch::ShardSketch;
use std::{
    cmp::Reverse,
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// One request of this many is sampled.
pub const SAMPLE_INTERVAL: u64 = 64;

/// A key with fewer samples may be a coincidence, and is not reported.
const KEY_SAMPLES_MIN: u64 = 3;

/// Keys in the report of one shard.
pub const KEYS_MAX: usize = 10;

/// Shards whose keys are in the report of one window.
const KEYED_SHARDS_MAX: usize = 256;

/// Settings of request sampling and of automatic splits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SplitConfig {
    /// The length of a sampling window, and the interval of the policy.
    pub window: Duration,
    /// A shard that serves fewer requests is neither hot nor split by load.
    pub requests_per_second: u64,
    /// Concurrent automatic splits in the cluster.
    pub splits_max: usize,
}

impl Default for SplitConfig {
    fn default() -> Self {
        SplitConfig { window: Duration::from_secs(10), requests_per_second: 1_000, splits_max: 2 }
    }
}

/// What a request does, and which replicas could have served it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Write,
    LeaderRead,
    /// A read that any replica serves, so that moving the leader does not move it.
    ReplicaRead,
}

/// The samples of one node.
pub(crate) struct LoadSampler {
    seed: u64,
    window: Duration,
    /// The number of the next request.
    requests: AtomicU64,
    windows: Mutex<Windows>,
}

struct Windows {
    /// When `current` began.
    started: Instant,
    current: BTreeMap<ShardId, ShardSketch>,
    previous: BTreeMap<ShardId, ShardSketch>,
}

impl LoadSampler {
    pub(crate) fn new(seed: u64, window: Duration) -> Self {
        let windows = Windows { started: Instant::now(), current: BTreeMap::new(), previous: BTreeMap::new() };
        LoadSampler { seed, window, requests: AtomicU64::new(0), windows: Mutex::new(windows) }
    }

    /// Counts writes. `is_served` is false on a replica that will redirect them, and is only called for a sample.
    #[inline]
    pub(crate) fn count_writes(&self, shard: ShardId, commands: &[WriteCommand], is_served: impl Fn() -> bool) {
        let count = commands.iter().map(|command| command.operations.len()).sum();
        self.pick(count, |index, random| {
            if let Some(operation) = commands.iter().flat_map(|command| command.operations.iter()).nth(index)
                && is_served()
            {
                self.record(shard, operation.key(), RequestKind::Write, random);
            }
        });
    }

    /// Counts gets. A `LeaderRead` counts only if `is_leading`, since other replicas redirect it.
    #[inline]
    pub(crate) fn count_reads(&self, shard: ShardId, keys: &[Bytes], kind: RequestKind, is_leading: impl Fn() -> bool) {
        self.pick(keys.len(), |index, random| {
            if kind == RequestKind::ReplicaRead || is_leading() {
                self.record(shard, &keys[index], kind, random);
            }
        });
    }

    /// Counts the steps of a shard's part of a transaction.
    pub(crate) fn count_part(&self, shard: ShardId, part: &Part, is_leading: impl Fn() -> bool) {
        self.pick(part.steps.len(), |index, random| {
            if let Some((key, kind)) = request_of(&part.steps[index].1)
                && is_leading()
            {
                self.record(shard, key, kind, random);
            }
        });
    }

    /// Numbers `count` requests, and calls `sample` with the index of each that is sampled and with random bits.
    #[inline]
    fn pick(&self, count: usize, sample: impl Fn(usize, u64)) {
        let first = self.requests.fetch_add(count as u64, Ordering::Relaxed);
        let end = first + count as u64;
        let mut block = first - first % SAMPLE_INTERVAL;
        while block < end {
            let random = mix(self.seed.wrapping_add(block));
            let sampled = block + random % SAMPLE_INTERVAL;
            if (first..end).contains(&sampled) {
                sample((sampled - first) as usize, random / SAMPLE_INTERVAL);
            }
            block += SAMPLE_INTERVAL;
        }
    }

    #[cold]
    fn record(&self, shard: ShardId, key: &[u8], kind: RequestKind, random: u64) {
        if shard != METADATA_SHARD {
            self.windows().current.entry(shard).or_default().add(key, kind, mix(random));
        }
    }

    /// The windows, without those that are over.
    fn windows(&self) -> MutexGuard<'_, Windows> {
        let mut windows = self.windows.lock();
        let age = windows.started.elapsed();
        if age >= 2 * self.window {
            *windows = Windows { started: Instant::now(), current: BTreeMap::new(), previous: BTreeMap::new() };
        } else if age >= self.window {
            windows.previous = std::mem::take(&mut windows.current);
            windows.started += self.window;
        }
        windows
    }

    /// The recent load of every shard that has any, the busiest first. Of the shards that `wants_keys` accepts, the
    /// first `limit` come with their keys.
    pub(crate) fn recent(&self, limit: usize, wants_keys: impl Fn(ShardId) -> bool) -> Vec<ShardLoad> {
        let windows = self.windows();
        let mut sketches: BTreeMap<ShardId, Vec<&ShardSketch>> = BTreeMap::new();
        for (shard, sketch) in windows.previous.iter().chain(&windows.current) {
            sketches.entry(*shard).or_default().push(sketch);
        }
        let both = self.window + windows.started.elapsed();
        let span_of = |shard: ShardId| if windows.previous.contains_key(&shard) { both } else { self.window };
        let mut loads = Vec::new();
        for (shard, sketches) in &sketches {
            let reads = rate(sketches.iter().map(|sketch| sketch.reads).sum(), span_of(*shard));
            let writes = rate(sketches.iter().map(|sketch| sketch.writes).sum(), span_of(*shard));
            loads.push(ShardLoad { shard: *shard, reads, writes, keys: Vec::new() });
        }
        loads.sort_by_key(|load| Reverse(load.requests()));
        for load in loads.iter_mut().filter(|load| wants_keys(load.shard)).take(limit) {
            load.keys = top_keys(&sketches[&load.shard], span_of(load.shard));
        }
        loads
    }

    /// The last complete window, with the rate of each leader that `is_wanted` accepts and the keys of the busiest.
    pub(crate) fn last_window(&self, is_wanted: impl Fn(ShardId) -> bool) -> WindowLoad {
        let windows = self.windows();
        let mut other_samples: u64 = windows.previous.values().map(|sketch| sketch.reads + sketch.writes).sum();
        let mut wanted: Vec<_> = windows.previous.iter().filter(|(shard, _)| is_wanted(**shard)).collect();
        wanted.retain(|(_, sketch)| sketch.leader_requests > 0);
        wanted.sort_by_key(|(_, sketch)| Reverse(sketch.leader_requests));
        let mut leaders = Vec::new();
        for (rank, (shard, sketch)) in wanted.into_iter().enumerate() {
            other_samples -= sketch.leader_requests;
            let requests = rate(sketch.leader_requests, self.window);
            let keys = if rank < KEYED_SHARDS_MAX { sketch.reservoir.clone() } else { Vec::new() };
            leaders.push(LeaderLoad { shard: *shard, requests, keys });
        }
        WindowLoad { other_requests: rate(other_samples, self.window), leaders, cpu_percent: 0 }
    }
}

fn top_keys(sketches: &[&ShardSketch], span: Duration) -> Vec<KeyLoad> {
    let mut keys = report::merge_keys(sketches.iter().flat_map(|sketch| sketch.top_keys()));
    keys.retain(|key| key.requests() >= KEY_SAMPLES_MIN);
    for key in &mut keys {
        key.reads = rate(key.reads, span);
        key.writes = rate(key.writes, span);
    }
    keys
}

/// The requests a second that `samples` stand for.
fn rate(samples: u64, span: Duration) -> u64 {
    ((samples * SAMPLE_INTERVAL) as f64 / span.as_secs_f64()).round() as u64
}

/// The user's key that a step reads or writes, and which of the two it does.
fn request_of(step: &Step) -> Option<(&Bytes, RequestKind)> {
    match step {
        Step::Write(Table::Data, operation) => Some((operation.key(), RequestKind::Write)),
        Step::PutCollection(put) => Some((&put.key, RequestKind::Write)),
        Step::SpliceCollection(splice) => Some((&splice.key, RequestKind::Write)),
        Step::Get(Key(Table::Data, key))
        | Step::Head(Key(Table::Data, key))
        | Step::Inspect(Key(Table::Data, key), _)
        | Step::Check(Key(Table::Data, key), _) => Some((key, RequestKind::LeaderRead)),
        Step::ReadPages(read) => Some((&read.key, RequestKind::LeaderRead)),
        _ => None,
    }
}

/// Spreads a counter over all bits, by two rounds of Fibonacci hashing.
#[inline]
pub(crate) fn mix(number: u64) -> u64 {
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
    let once = number.wrapping_mul(GOLDEN_RATIO);
    let twice = (once ^ (once >> 32)).wrapping_mul(GOLDEN_RATIO);
    twice ^ (twice >> 32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    const WINDOW: Duration = Duration::from_secs(10);
    const SHARD: ShardId = ShardId(7);

    /// Reads `keys` in turn, in batches of 24.
    fn read_in_turn(sampler: &LoadSampler, keys: usize, requests: usize, kind: RequestKind) {
        let keys: Vec<Bytes> = (0..requests).map(|number| format!("k{}", number % keys).into()).collect();
        for batch in keys.chunks(24) {
            sampler.count_reads(SHARD, batch, kind, || true);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn periodic_workload_is_sampled_evenly() {
        for period in [2, 8] {
            let sampler = LoadSampler::new(1, WINDOW);
            read_in_turn(&sampler, period, 128_000, RequestKind::LeaderRead);
            let [load] = &sampler.recent(1, |_| true)[..] else { panic!("one shard has load") };
            assert_eq!((load.reads, load.writes, load.keys.len()), (12_800, 0, period));
            let even = load.reads / period as u64;
            assert!(load.keys.iter().all(|key| key.reads.abs_diff(even) < even / 4), "{load:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn load_is_forgotten_after_two_windows() {
        let sampler = LoadSampler::new(1, WINDOW);
        read_in_turn(&sampler, 1, 6_400, RequestKind::LeaderRead);
        read_in_turn(&sampler, 1, 3_200, RequestKind::ReplicaRead);
        assert_eq!(sampler.last_window(|_| true), WindowLoad::default(), "the window is not complete");
        advance(WINDOW).await;
        let window = sampler.last_window(|_| true);
        assert_eq!((window.leaders[0].requests, window.other_requests), (640, 320));
        assert_eq!(sampler.last_window(|_| false), WindowLoad { other_requests: 960, ..WindowLoad::default() });
        assert_eq!(sampler.recent(0, |_| true), [ShardLoad { shard: SHARD, reads: 960, writes: 0, keys: Vec::new() }]);
        advance(WINDOW).await;
        assert_eq!(sampler.recent(1, |_| true), []);
    }

    #[tokio::test(start_paused = true)]
    async fn window_has_the_rate_of_every_leader_and_the_keys_of_the_busiest() {
        let sampler = LoadSampler::new(1, WINDOW);
        for shard in 1..=2_000 {
            sampler.record(ShardId(shard), b"k", RequestKind::Write, shard);
        }
        advance(WINDOW).await;
        let window = sampler.last_window(|_| true);
        assert_eq!((window.leaders.len(), window.other_requests), (2_000, 0));
        assert_eq!(window.leaders.iter().filter(|leader| !leader.keys.is_empty()).count(), KEYED_SHARDS_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn redirected_reads_are_not_counted() {
        let sampler = LoadSampler::new(1, WINDOW);
        sampler.count_reads(SHARD, &vec![Bytes::from("k"); 640], RequestKind::LeaderRead, || false);
        assert_eq!(sampler.recent(1, |_| true), []);
    }
}
