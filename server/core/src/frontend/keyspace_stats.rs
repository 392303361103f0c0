//! Metrics by keyspace.
//!
//! **Invariant.** The counters live in the routing table, not in the global recorder, which never forgets a counter. So
//! a dropped keyspace leaves no series, and a name that does not exist creates none.

use super::router::RoutingTable;
use crate::{memory::SizeEstimate, observability::metrics::Op};
use kvorum_api::ShardId;
use kvorum_storage::{
    engine::{Engine, ReadSource},
    record,
};
use std::{
    collections::BTreeMap,
    fmt::Write as _,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

/// The upper bounds of the latency buckets, in microseconds. There are fewer than in the node's histograms, because
/// every keyspace has its own series.
const BUCKETS_US: [u64; 9] = [500, 1_000, 2_500, 10_000, 25_000, 100_000, 250_000, 1_000_000, 5_000_000];

const KINDS: [&str; 2] = ["read", "write"];

const CACHE_RESULTS: [(&str, ReadSource); 4] = [
    ("hit", ReadSource::Cache),
    ("negative_hit", ReadSource::NegativeEntry),
    ("buffer_hit", ReadSource::WriteBuffer),
    ("miss", ReadSource::Engine),
];

/// How a request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Ok,
    /// Redirected, invalid, denied, in conflict, or abandoned by its caller.
    Refused,
    /// The cluster could not serve it.
    Error,
}

/// The requests of one keyspace that reached this node.
#[derive(Debug, Default)]
pub struct KeyspaceStats {
    /// Reads, then writes.
    kinds: [KindStats; 2],
    /// The estimated size of what one get returns.
    pub value_size: SizeEstimate,
    /// The estimated size of what one read returns in a transaction with a scan.
    pub range_size: SizeEstimate,
    hits: AtomicU64,
    misses: AtomicU64,
}

/// The hits and misses of key reads, counted only while the keyspace has a size bound.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lookups {
    pub(crate) hits: u64,
    pub(crate) misses: u64,
}

record!(Lookups { hits, misses });

#[derive(Debug, Default)]
struct KindStats {
    /// The count of each latency bucket, not cumulative. The last bucket has no upper bound.
    buckets: [AtomicU64; BUCKETS_US.len() + 1],
    sum_us: AtomicU64,
    /// By [`Outcome`].
    outcomes: [AtomicU64; 3],
}

impl KeyspaceStats {
    /// Counts requests that ended together.
    pub fn record(&self, op: Op, outcome: Outcome, elapsed: Duration, count: u64) {
        let stats = &self.kinds[usize::from(!matches!(op, Op::Get | Op::Scan))];
        let us = elapsed.as_micros() as u64;
        stats.outcomes[outcome as usize].fetch_add(count, Relaxed);
        // Refusals such as redirects are immediate. They are left out of the histogram, where they would hide the
        // latency of real work.
        if outcome != Outcome::Refused {
            let mut bucket = 0;
            while bucket < BUCKETS_US.len() && us > BUCKETS_US[bucket] {
                bucket += 1;
            }
            stats.buckets[bucket].fetch_add(count, Relaxed);
            stats.sum_us.fetch_add(us * count, Relaxed);
        }
    }

    /// Counts a client's reads of a bounded keyspace. The reads that prepare a write do not count.
    pub fn add_lookups(&self, hits: usize, misses: usize) {
        self.hits.fetch_add(hits as u64, Relaxed);
        self.misses.fetch_add(misses as u64, Relaxed);
    }

    pub(crate) fn lookups(&self) -> Lookups {
        Lookups { hits: self.hits.load(Relaxed), misses: self.misses.load(Relaxed) }
    }

    /// All requests since the node started.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.kinds.iter().flat_map(|stats| &stats.outcomes).map(|count| count.load(Relaxed)).sum()
    }
}

/// The series of one metric in the Prometheus text format.
pub(crate) struct Family {
    name: &'static str,
    pub(crate) text: String,
}

impl Family {
    pub(crate) fn new(name: &'static str, kind: &str) -> Family {
        Family { name, text: format!("# TYPE {name} {kind}\n") }
    }

    pub(crate) fn add(&mut self, suffix: &str, labels: impl std::fmt::Display, value: impl std::fmt::Display) {
        // Writing to a string cannot fail.
        let _ = writeln!(self.text, "{}{suffix}{{{labels}}} {value}", self.name);
    }

    fn add_histogram(&mut self, labels: &str, stats: &KindStats) {
        let bounds = BUCKETS_US.iter().map(|us| (*us as f64 / 1e6).to_string()).chain(["+Inf".to_owned()]);
        let mut count = 0;
        for (bound, bucket) in bounds.zip(&stats.buckets) {
            count += bucket.load(Relaxed);
            self.add("_bucket", format_args!("{labels},le=\"{bound}\""), count);
        }
        self.add("_sum", labels, stats.sum_us.load(Relaxed) as f64 / 1e6);
        self.add("_count", labels, count);
    }
}

/// Renders the metrics of every keyspace. `sizes` has the bytes of this node's replicas.
#[must_use]
pub fn render(table: &RoutingTable, engine: &dyn Engine, sizes: &BTreeMap<ShardId, u64>, now_ms: u64) -> String {
    let mut requests = Family::new("kv_keyspace_requests_total", "counter");
    let mut seconds = Family::new("kv_keyspace_request_seconds", "histogram");
    let mut lookups = Family::new("kv_keyspace_lookups_total", "counter");
    let mut stored = Family::new("kv_keyspace_stored_bytes", "gauge");
    let mut cache_reads = Family::new("kv_storage_row_cache_reads_total", "counter");
    let mut backup_time = Family::new("kv_backup_last_success_timestamp_seconds", "gauge");
    let mut backup_age = Family::new("kv_backup_age_seconds", "gauge");
    let mut backup_continuous = Family::new("kv_backup_continuous", "gauge");
    for keyspace in table.keyspaces() {
        // Names consist of `a-z 0-9 -`, so they need no escaping.
        let label = format!("keyspace=\"{}\"", keyspace.row.name);
        for (kind, stats) in KINDS.iter().zip(&keyspace.stats.kinds) {
            let counts = stats.outcomes.each_ref().map(|count| count.load(Relaxed));
            if counts != [0; 3] {
                let labels = format!("{label},kind=\"{kind}\"");
                for (outcome, count) in ["ok", "refused", "error"].into_iter().zip(counts) {
                    requests.add("", format_args!("{labels},outcome=\"{outcome}\""), count);
                }
                seconds.add_histogram(&labels, stats);
            }
        }
        if keyspace.is_bounded() {
            let Lookups { hits, misses } = keyspace.stats.lookups();
            lookups.add("", format_args!("{label},result=\"hit\""), hits);
            lookups.add("", format_args!("{label},result=\"miss\""), misses);
        }
        let held = keyspace.shards().iter().filter_map(|route| sizes.get(&route.row.shard).copied());
        if let Some(bytes) = held.reduce(u64::saturating_add) {
            stored.add("", &label, bytes);
        }
        if let backup_ms @ 1.. = keyspace.row.options.backup_ms {
            backup_time.add("", &label, backup_ms as f64 / 1e3);
            backup_age.add("", &label, now_ms.saturating_sub(backup_ms) as f64 / 1e3);
            backup_continuous.add("", &label, u8::from(keyspace.row.options.is_backup_continuous));
        }
        if let Some(cache) = engine.row_cache().map(|cache| cache.keyspace(keyspace.row.id)) {
            for (result, source) in CACHE_RESULTS {
                cache_reads.add("", format_args!("{label},result=\"{result}\""), cache.reads(source));
            }
        }
    }
    [requests, seconds, lookups, stored, cache_reads, backup_time, backup_age, backup_continuous]
        .map(|family| family.text)
        .join("\n")
}
