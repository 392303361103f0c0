//! `kvload cache`: each cache strategy and each row cache policy under zipf, and the cost of one hit.
//!
//! Three nodes share one core, and the clients share one near cache on another. The rows are measured in turn, so a
//! slow phase of the machine affects them alike. A failed request ends the run.

use crate::{
    case::preload,
    drivers::{Driver, REQUEST_TIMEOUT, Values, key},
    pin_generator,
    suite::stats::{Spread, format_value},
    targets::{Cluster, ClusterOptions},
    workload::{Mix, Request, RequestGenerator, Workload},
};
use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use clap::Args;
use hdrhistogram::Histogram;
use kvorum_client::{
    Client, Cp, Keyspace, Options,
    admin::{KeyspaceOptions, KeyspaceRowCache, RowCachePolicy},
    cache::{CacheOptions, Lookup, NearCache, Record, Source, Strategy, WriteBehind},
};
use std::{hint::black_box, path::PathBuf, sync::Arc, time::Duration};
use tokio::{
    task::{JoinSet, coop::consume_budget},
    time::{Instant, sleep},
};

const KEYSPACE: &str = "load";
/// Keys of the single-caller measurement, which all fit into the cache.
const HIT_KEYS: usize = 1_000;

#[derive(Args)]
pub struct CacheArguments {
    /// The share of writes: ycsb-a has 50 %, ycsb-b 5 %, ycsb-c none.
    #[arg(long, default_value = "ycsb-b", value_parser = ["ycsb-a", "ycsb-b", "ycsb-c"])]
    workload: String,
    /// Different keys, with values of 256 bytes.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    keys: u64,
    /// Size of the near cache and of each node's row cache, MiB.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..=4_096))]
    cache_mib: u64,
    /// Staleness bound of the near cache, milliseconds.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..=3_600_000))]
    staleness_ms: u64,
    /// Clients, each with one request under way.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=512))]
    clients: u32,
    /// Seconds that each row is measured, after as many of warm-up.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Runs of each row, in turn.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    repetitions: u32,
    /// The `kvd` to start; by default the one beside this program.
    #[arg(long)]
    kvd: Option<PathBuf>,
    /// Where data goes; by default the temporary directory.
    #[arg(long)]
    directory: Option<PathBuf>,
}

/// One row of the table, and its runs.
struct Row {
    name: String,
    guarantee: &'static str,
    policy: RowCachePolicy,
    near_cache: Option<CacheOptions>,
    samples: Vec<Sample>,
}

struct Sample {
    reads_per_second: f64,
    writes_per_second: f64,
    read_p99_us: f64,
    write_p99_us: f64,
    hit_percent: f64,
}

/// Latencies in nanoseconds.
struct Latencies {
    reads: Histogram<u64>,
    writes: Histogram<u64>,
}

/// The keyspace, perhaps behind a near cache.
#[derive(Clone)]
struct Store {
    keyspace: Keyspace<Cp>,
    cache: Option<NearCache>,
}

struct Bench {
    client: Client,
    workload: Workload,
    keys: Arc<[Bytes]>,
    clients: usize,
    duration: Duration,
}

pub async fn run(arguments: CacheArguments) -> Result<()> {
    let core = pin_generator().ok();
    let root = arguments.directory.clone().unwrap_or_else(std::env::temp_dir);
    let storage = format!("[storage]\nrow_cache = \"{}MiB\"\n", arguments.cache_mib);
    let cluster = Cluster::kvorum(&ClusterOptions::three(arguments.kvd.clone(), core, &root), 1, &storage).await?;
    let workload = Workload { keys: arguments.keys, ..Workload::plain(&arguments.workload)? };
    preload(&cluster.target(Driver::Stream), &workload).await?;
    let options = Options { timeout: REQUEST_TIMEOUT, ..Options::default() };
    let bench = Bench {
        client: Client::connect(cluster.endpoints.clone(), options).await?,
        workload,
        keys: (0..workload.keys).map(key).collect(),
        clients: arguments.clients as usize,
        duration: Duration::from_secs(arguments.seconds),
    };
    let options = |strategy| {
        CacheOptions::new(strategy, Duration::from_millis(arguments.staleness_ms)).bytes_max(arguments.cache_mib << 20)
    };
    let mut rows = rows(options);
    let mut hits = Vec::new();
    let mut remote_gets = Vec::new();
    for repetition in 1..=arguments.repetitions {
        for row in &mut rows {
            eprintln!("run {repetition} of {}: {}", arguments.repetitions, row.name);
            row.samples.push(bench.measure(row).await?);
        }
        hits.push(bench.hit_ns(options(Strategy::ReadThrough)).await?);
        remote_gets.push(bench.remote_get_ns().await?);
    }
    print_table(&rows, workload.kind);
    let hit = Spread::of(hits);
    let remote_get = Spread::of(remote_gets);
    println!(
        "\nOne caller, ns: a hit {}; a remote get {}; ratio {}",
        hit.text(),
        remote_get.text(),
        remote_get.ratio_text(&hit)
    );
    Ok(())
}

fn rows(options: impl Fn(Strategy) -> CacheOptions) -> Vec<Row> {
    let remote = [RowCachePolicy::Off, RowCachePolicy::WriteAround, RowCachePolicy::WriteThrough].map(|policy| Row {
        name: format!("no near cache, row cache {policy}"),
        guarantee: "linearizable",
        policy,
        near_cache: None,
        samples: Vec::new(),
    });
    let near = [
        ("cache-aside", options(Strategy::CacheAside)),
        ("read-through", options(Strategy::ReadThrough)),
        ("read-through, refresh-ahead", options(Strategy::ReadThrough).refresh_ahead(true)),
        ("write-through", options(Strategy::WriteThrough)),
        ("write-behind", options(Strategy::WriteBehind(WriteBehind::default()))),
    ];
    let near = near.map(|(name, options)| Row {
        name: name.to_owned(),
        guarantee: "bounded, read your writes",
        policy: RowCachePolicy::default(),
        near_cache: Some(options),
        samples: Vec::new(),
    });
    remote.into_iter().chain(near).collect()
}

fn print_table(rows: &[Row], kind: &Mix) {
    println!("{}, zipf; medians, and the range of reads/s:\n", kind.name);
    println!("| strategy | guarantee | reads/s | writes/s | read p99 µs | write p99 µs | hit % | a crash can lose |");
    println!("|---|---|--:|--:|--:|--:|--:|---|");
    for row in rows {
        let spread = |figure: fn(&Sample) -> f64| Spread::of(row.samples.iter().map(figure).collect());
        let median = |figure| format_value(spread(figure).median);
        let is_buffered = row.near_cache.as_ref().is_some_and(|near| matches!(near.strategy, Strategy::WriteBehind(_)));
        println!(
            "| {} | {} | {} | {} | {} | {} | {} | {} |",
            row.name,
            row.guarantee,
            spread(|sample| sample.reads_per_second).text(),
            median(|sample| sample.writes_per_second),
            median(|sample| sample.read_p99_us),
            median(|sample| sample.write_p99_us),
            median(|sample| sample.hit_percent),
            if is_buffered { "writes not yet flushed" } else { "nothing" },
        );
    }
}

impl Bench {
    async fn measure(&self, row: &Row) -> Result<Sample> {
        self.set_policy(row.policy).await?;
        let keyspace = self.client.keyspace(KEYSPACE);
        let cache = match row.near_cache.clone() {
            Some(options) => Some(keyspace.near_cache(options).await?),
            None => None,
        };
        let store = Store { keyspace, cache };
        // Other seeds than the warm-up's: replaying its keys would inflate the hit ratio.
        let first_seed = 2 * self.clients * row.samples.len();
        self.drive(&store, first_seed).await?;
        let (hits_before, reads_before) = self.hits_and_reads(&store).await?;
        let began = Instant::now();
        let latencies = self.drive(&store, first_seed + self.clients).await?;
        let seconds = began.elapsed().as_secs_f64();
        let (hits, reads) = self.hits_and_reads(&store).await?;
        Ok(Sample {
            reads_per_second: latencies.reads.len() as f64 / seconds,
            writes_per_second: latencies.writes.len() as f64 / seconds,
            read_p99_us: latencies.reads.value_at_quantile(0.99) as f64 / 1e3,
            write_p99_us: latencies.writes.value_at_quantile(0.99) as f64 / 1e3,
            hit_percent: 100.0 * (hits - hits_before) as f64 / (reads - reads_before).max(1) as f64,
        })
    }

    /// Runs the clients, then flushes, so that write-behind is charged for all its writes.
    async fn drive(&self, store: &Store, first_seed: usize) -> Result<Latencies> {
        let chooser = RequestGenerator::new(self.workload, self.clients);
        let values = Values::of(self.workload.value_bytes);
        let end = Instant::now() + self.duration;
        let mut clients = JoinSet::new();
        for seed in first_seed..first_seed + self.clients {
            let store = store.clone();
            let keys = self.keys.clone();
            let mut chooser = chooser.of_client(seed);
            clients.spawn(async move {
                let mut latencies = Latencies::new()?;
                loop {
                    // Hits never wait, and the cache's tasks run on this thread.
                    consume_budget().await;
                    let request = chooser.next();
                    let began = Instant::now();
                    let histogram = match request {
                        _ if began >= end => return anyhow::Ok(latencies),
                        Request::Get(numbers) => {
                            ensure!(store.get(&keys[numbers[0] as usize]).await?, "a stored key was not found");
                            &mut latencies.reads
                        }
                        Request::Put(numbers) => {
                            store.put(&keys[numbers[0] as usize], values.next_value()).await?;
                            &mut latencies.writes
                        }
                        other => bail!("a cache cannot serve {other:?}"),
                    };
                    histogram.saturating_record(began.elapsed().as_nanos() as u64);
                }
            });
        }
        let mut all = Latencies::new()?;
        while let Some(joined) = clients.join_next().await {
            let latencies = joined??;
            all.reads.add(latencies.reads)?;
            all.writes.add(latencies.writes)?;
        }
        if let Some(cache) = &store.cache {
            cache.flush().await?;
        }
        Ok(all)
    }

    /// Of the near cache, or without one of the row caches.
    async fn hits_and_reads(&self, store: &Store) -> Result<(u64, u64)> {
        if let Some(stats) = store.cache.as_ref().map(NearCache::stats) {
            let hits = stats.hits + stats.pending_hits;
            return Ok((hits, hits + stats.misses));
        }
        let nodes = self.row_caches().await?;
        let hits = nodes.iter().map(|node| node.hits + node.negative_hits).sum();
        Ok((hits, hits + nodes.iter().map(|node| node.buffer_hits + node.misses).sum::<u64>()))
    }

    async fn row_caches(&self) -> Result<Vec<KeyspaceRowCache>> {
        let mut caches = Vec::new();
        for node in self.client.admin().row_cache_stats().await {
            let node = node.map_err(kvorum_client::ClientError::from)?;
            caches.extend(node.keyspaces.into_iter().filter(|stats| stats.keyspace == KEYSPACE));
        }
        Ok(caches)
    }

    async fn set_policy(&self, policy: RowCachePolicy) -> Result<()> {
        let options = KeyspaceOptions::default().row_cache(policy);
        let began = Instant::now();
        self.client.admin().alter_keyspace(KEYSPACE, options.into()).await?;
        while self.row_caches().await?.iter().any(|node| node.policy != policy) {
            ensure!(began.elapsed() < REQUEST_TIMEOUT, "not every node has switched its row cache to {policy}");
            sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// The mean time of a hit. Passes over the keys in which a mark came too late, and a read missed, do not count.
    async fn hit_ns(&self, options: CacheOptions) -> Result<f64> {
        let cache = self.client.keyspace(KEYSPACE).near_cache(options).await?;
        let began = Instant::now();
        let keys = &self.keys[..HIT_KEYS.min(self.keys.len())];
        let mut hits = 0;
        let mut took = Duration::ZERO;
        while hits == 0 || began.elapsed() < self.duration {
            ensure!(
                began.elapsed() < self.duration + 3 * REQUEST_TIMEOUT,
                "no pass without a miss: raise --staleness-ms"
            );
            let pass_began = Instant::now();
            let mut has_missed = false;
            for key in keys {
                has_missed |= black_box(cache.get(key).await?).source != Source::Cache;
            }
            if !has_missed {
                hits += keys.len();
                took += pass_began.elapsed();
            }
            tokio::task::yield_now().await;
        }
        Ok(took.as_nanos() as f64 / hits as f64)
    }

    /// The mean time of a linearizable get of the same keys, one at a time, on the thread of the connections.
    async fn remote_get_ns(&self) -> Result<f64> {
        let keyspace = self.client.keyspace(KEYSPACE);
        let keys = self.keys.clone();
        let duration = self.duration;
        let mut caller = JoinSet::new();
        caller.spawn(async move {
            let began = Instant::now();
            let mut gets = 0;
            while began.elapsed() < duration {
                keyspace.get(&keys[gets % HIT_KEYS.min(keys.len())]).await?;
                gets += 1;
            }
            Ok(began.elapsed().as_nanos() as f64 / gets as f64)
        });
        caller.join_next().await.expect("one task was spawned")?
    }
}

impl Latencies {
    fn new() -> Result<Self> {
        let histogram = Histogram::new_with_bounds(1, 600_000_000_000, 2)?;
        Ok(Latencies { reads: histogram.clone(), writes: histogram })
    }
}

impl Store {
    /// Whether the key was found.
    async fn get(&self, key: &Bytes) -> Result<bool> {
        let Some(cache) = &self.cache else { return Ok(self.keyspace.get(key).await?.entry.is_some()) };
        if cache.options().strategy != Strategy::CacheAside {
            return Ok(cache.get(key).await?.value.is_some());
        }
        match cache.lookup(key)? {
            Lookup::Hit(reply) => Ok(reply.value.is_some()),
            Lookup::Miss(fill) => {
                let record = Record::try_from(self.keyspace.get(key).await?)?;
                fill.insert(&record);
                Ok(record.value.is_some())
            }
        }
    }

    async fn put(&self, key: &Bytes, value: Bytes) -> Result<()> {
        match &self.cache {
            Some(cache) => cache.put(key, value).await?,
            None => drop(self.keyspace.put(key, value).await?),
        }
        Ok(())
    }
}
