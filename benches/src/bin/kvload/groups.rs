//! `kvload groups`: measures the cost of many Raft groups.
//!
//! - Idle: creates N shards, writes to each, waits until all hibernate, and measures memory and CPU.
//! - Wake-up: the latency of the first put and the first linearizable get in a hibernated shard, one at a time.
//! - Busy: puts per second of 64 clients on 1 shard and on 16, alternately.
//!
//! **Invariant.** First requests are measured only after all shards were seen hibernated on every node.

use crate::{
    case::{CaseResult, CaseSpec},
    drivers::Driver,
    load::Load,
    pin_generator,
    process_stats::Usage,
    targets::{Cluster, ClusterOptions},
    workload::Workload,
};
use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use clap::Args;
use hdrhistogram::Histogram;
use kvorum_api::{PlacementRange, Sharding, proto};
use kvorum_benches::payload;
use kvorum_client::{Client, Cp, Keyspace, Options};
use serde::Serialize;
use std::{path::PathBuf, time::Duration};
use tokio::time::{Instant, sleep};

/// The keyspaces for the idle and the busy measurements.
const MANY: &str = "many";
const BUSY: &str = "busy";

/// The metadata shard, which never hibernates.
const METADATA: u64 = 0;

/// How long shards may take to bootstrap or to hibernate.
const TIMEOUT: Duration = Duration::from_secs(180);

/// Arguments of `groups`.
#[derive(Args)]
pub struct GroupsArguments {
    /// Number of shards, each on three nodes; 0 runs only the busy measurement.
    #[arg(long, default_value_t = 1_000)]
    groups: u32,
    /// Seconds over which idle CPU is measured.
    #[arg(long, default_value_t = 20.0)]
    seconds: f64,
    /// Number of hibernated shards in which the first put and the first linearizable get are timed.
    #[arg(long, default_value_t = 200)]
    first: usize,
    /// Number of busy shards to compare with one; 0 skips this measurement.
    #[arg(long, default_value_t = 16)]
    busy: u32,
    /// Repetitions of the busy cases, three seconds each.
    #[arg(long, default_value_t = 5)]
    repetitions: usize,
    /// Path of `kvd` (default: next to this program).
    #[arg(long)]
    kvd: Option<PathBuf>,
    /// Data directory (default: the temporary directory).
    #[arg(long)]
    directory: Option<PathBuf>,
    /// Do not pin to cores. By default the servers share core 0 and the generator uses core 1.
    #[arg(long)]
    unpinned: bool,
}

/// The JSON output.
#[derive(Debug, Serialize)]
struct Results {
    one_shard: Option<BusyResults>,
    busy_shards: Option<BusyResults>,
    #[serde(flatten)]
    idle: Option<IdleResults>,
}

/// Throughput of 64 clients: median, minimum, maximum.
#[derive(Debug, Serialize)]
struct BusyResults {
    puts_per_second: [f64; 3],
    /// Over all three servers. More reliable than puts per second on a shared machine.
    puts_per_server_cpu_second: [f64; 3],
}

impl BusyResults {
    fn of(results: &[CaseResult]) -> BusyResults {
        let spread = |metric: fn(&CaseResult) -> f64| {
            let mut values: Vec<f64> = results.iter().map(metric).collect();
            values.sort_by(f64::total_cmp);
            [values[values.len() / 2], values[0], values[values.len() - 1]]
        };
        BusyResults {
            puts_per_second: spread(|result| result.operations_per_second),
            puts_per_server_cpu_second: spread(|result| result.operations_per_server_cpu_second.unwrap_or_default()),
        }
    }
}

/// The cost of idle shards and the latency of their first request.
#[derive(Debug, Serialize)]
struct IdleResults {
    groups: u32,
    replicas: u64,
    resident_bytes_before: u64,
    resident_bytes_idle: u64,
    /// The total growth of the three processes, divided by the number of replicas.
    resident_bytes_per_replica: f64,
    /// Fraction of one core over all three processes: before the shards exist, and with all of them hibernated.
    idle_cpu_before: f64,
    idle_cpu: f64,
    first_put: Latency,
    first_get: Latency,
}

#[derive(Debug, Serialize)]
struct Latency {
    count: u64,
    p50_us: u64,
    p99_us: u64,
    max_us: u64,
}

/// Runs the benchmark.
pub async fn run(arguments: GroupsArguments) -> Result<()> {
    if arguments.groups == 0 && arguments.busy == 0 {
        bail!("--groups 0 and --busy 0 leave nothing to measure");
    }
    if arguments.first == 0 || !(1.0..=600.0).contains(&arguments.seconds) {
        bail!("--first is at least 1, --seconds is 1 to 600");
    }
    let root = arguments.directory.clone().unwrap_or_else(std::env::temp_dir);
    let core = if arguments.unpinned { None } else { Some(pin_generator()?) };
    let cluster = Cluster::kvorum(&ClusterOptions::three(arguments.kvd.clone(), core, &root), 1, "").await?;
    let client = Client::connect(cluster.endpoints.clone(), Options::default()).await?;
    let pids = cluster.target(Driver::Stream).server_pids;
    let (one_shard, busy_shards) = match arguments.busy {
        0 => (None, None),
        shards => {
            create(&client, BUSY, shards).await?;
            let (one, many) = busy(&cluster, arguments.repetitions.max(1)).await?;
            (Some(one), Some(many))
        }
    };
    let idle = match arguments.groups {
        0 => None,
        _ => Some(measure_idle(&client, &pids, &arguments).await?),
    };
    println!("{}", serde_json::to_string_pretty(&Results { one_shard, busy_shards, idle })?);
    Ok(())
}

/// Measures the cost of idle shards and the latency of waking them.
async fn measure_idle(client: &Client, pids: &[u32], arguments: &GroupsArguments) -> Result<IdleResults> {
    wait_until_hibernated(client).await?;
    let (resident_bytes_before, idle_cpu_before) = idle(pids, arguments.seconds).await?;
    let keys = create(client, MANY, arguments.groups).await?;
    let keyspace = client.keyspace(MANY);
    let long_timeout = keyspace.clone().with_timeout(TIMEOUT);
    // One core bootstraps and wakes them all, so write in batches.
    for some in keys.chunks(64) {
        for written in long_timeout.put_many(some.iter().map(|key| (key.clone(), payload(256, 1)))).await {
            written?;
        }
    }
    wait_until_hibernated(client).await?;
    let (resident_bytes_idle, idle_cpu) = idle(pids, arguments.seconds).await?;
    let first_put = first(client, &keys, arguments.first, async |key| put(&keyspace, key).await).await?;
    let first_get = first(client, &keys, arguments.first, async |key| get(&keyspace, key).await).await?;
    let replicas = 3 * u64::from(arguments.groups);
    let grown = resident_bytes_idle.saturating_sub(resident_bytes_before);
    Ok(IdleResults {
        groups: arguments.groups,
        replicas,
        resident_bytes_before,
        resident_bytes_idle,
        resident_bytes_per_replica: grown as f64 / replicas as f64,
        idle_cpu_before,
        idle_cpu,
        first_put,
        first_get,
    })
}

async fn put(keyspace: &Keyspace<Cp>, key: Bytes) -> Result<()> {
    Ok(keyspace.put(key, payload(256, 2)).await.map(drop)?)
}

async fn get(keyspace: &Keyspace<Cp>, key: Bytes) -> Result<()> {
    keyspace.get(key).await?.entry.context("a written key is missing").map(drop)
}

/// Creates a keyspace with `shards` shards and returns one key in each.
async fn create(client: &Client, name: &str, shards: u32) -> Result<Vec<Bytes>> {
    let spec = proto::KeyspaceSpec { shard_by: "hash".to_owned(), shards, ..proto::KeyspaceSpec::default() };
    let admin = client.admin().with_timeout(TIMEOUT);
    admin.create_keyspace_from(name, spec.into()).await?;
    let until = Instant::now() + TIMEOUT;
    let created = loop {
        let created = admin.keyspaces(&[name]).await?.pop().context("the new keyspace is not listed")?;
        if created.shards.iter().all(|shard| shard.state == "ready") {
            break created;
        }
        if Instant::now() > until {
            bail!("the shards of {name} were not ready within {TIMEOUT:?}");
        }
        sleep(Duration::from_millis(200)).await;
    };
    let ranges: Vec<PlacementRange> = created
        .shards
        .iter()
        .map(|shard| PlacementRange { start: shard.start.clone(), end: shard.end.clone() })
        .collect();
    let mut keys: Vec<Option<Bytes>> = vec![None; ranges.len()];
    let mut missing = keys.len();
    for number in 0_u64.. {
        if missing == 0 {
            break;
        }
        let key = Bytes::from(format!("key-{number}"));
        let placement = Sharding::Hash.placement_key(&key);
        let index = ranges.iter().position(|range| range.contains(&placement)).context("the shards leave a gap")?;
        if keys[index].is_none() {
            keys[index] = Some(key);
            missing -= 1;
        }
    }
    Ok(keys.into_iter().flatten().collect())
}

/// Waits until every data shard is hibernated on every node.
pub async fn wait_until_hibernated(client: &Client) -> Result<()> {
    let until = Instant::now() + TIMEOUT;
    loop {
        let mut open = 0;
        for report in client.admin().node_status().await {
            let status = report.status.map_err(|failure| anyhow!("{}: {failure}", report.address))?;
            let is_open = |one: &&proto::ReplicaStatus| one.shard != METADATA && one.role != "closed";
            open += status.replicas.iter().filter(is_open).count();
        }
        match open {
            0 => return Ok(()),
            _ if Instant::now() > until => bail!("{open} replicas had not hibernated after {TIMEOUT:?}"),
            _ => sleep(Duration::from_millis(500)).await,
        }
    }
}

/// The resident bytes and CPU use (fraction of one core) of idle processes.
async fn idle(pids: &[u32], seconds: f64) -> Result<(u64, f64)> {
    let before = Usage::of(pids)?;
    let started = Instant::now();
    sleep(Duration::from_secs_f64(seconds)).await;
    let after = Usage::of(pids)?;
    let cpu = (after.cpu - before.cpu).as_secs_f64() / started.elapsed().as_secs_f64();
    Ok((after.resident_bytes, cpu))
}

/// Times one request in each of `count` hibernated shards.
async fn first(
    client: &Client,
    keys: &[Bytes],
    count: usize,
    request: impl AsyncFn(Bytes) -> Result<()>,
) -> Result<Latency> {
    wait_until_hibernated(client).await?;
    let mut latency = Histogram::<u64>::new_with_bounds(1, 60_000_000, 3)?;
    // Spread over the whole keyspace, and therefore over the leaders.
    for key in keys.iter().step_by((keys.len() / count).max(1)).take(count) {
        let started = Instant::now();
        request(key.clone()).await?;
        latency.saturating_record(started.elapsed().as_micros() as u64);
    }
    Ok(Latency {
        count: latency.len(),
        p50_us: latency.value_at_quantile(0.5),
        p99_us: latency.value_at_quantile(0.99),
        max_us: latency.max(),
    })
}

/// Measures puts on one shard and on many, alternately.
async fn busy(cluster: &Cluster, repetitions: usize) -> Result<(BusyResults, BusyResults)> {
    let spec = CaseSpec {
        workload: Workload::plain("put")?,
        load: Load::Closed { clients: 64 },
        warm_up: Duration::from_secs(1),
        measured: Duration::from_secs(3),
    };
    let mut one = Vec::new();
    let mut many = Vec::new();
    for _ in 0..repetitions {
        for (keyspace, results) in [("load", &mut one), (BUSY, &mut many)] {
            let mut target = cluster.target(Driver::Unary);
            target.keyspace = keyspace.to_owned();
            let result = CaseResult::measure(&target, &spec).await?;
            result.check()?;
            results.push(result);
        }
    }
    Ok((BusyResults::of(&one), BusyResults::of(&many)))
}
