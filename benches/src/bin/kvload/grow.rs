//! `kvload grow`: measures rebalancing under continuous load, as a cluster gains a node and then loses one.
//!
//! Three nodes are filled and left to go idle. A fixed-rate load then runs through these phases:
//!
//! - `waking`, then `before`: the baseline.
//! - `growing`: a fourth node joins, until replicas are balanced and no operator is open.
//! - `after`: the baseline with four nodes.
//! - `healing`: an initial member is killed, until every shard is fully replicated again.
//!
//! **Invariant.** Bytes moved are everything that the new node received from its peers: snapshots, log entries and the
//! ongoing load. The minimum is what it holds at the end, by its engine's estimate. The new node reports both.

use crate::{
    drivers::{Driver, key},
    open_loop::{LoadSpec, OpenLoop, PhaseStats},
    pin_generator,
    process_stats::{Usage, metric},
    targets::{Cluster, ClusterOptions},
};
use anyhow::{Context as _, Result, bail};
use clap::Args;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kvorum_api::proto;
use kvorum_benches::payload;
use kvorum_client::{Admin, Client, Cp, Keyspace, Options, admin::operators::ListOperatorsRequest};
use serde::Serialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// The value size of the initial data.
const VALUE_BYTES: u64 = 4 << 10;

/// Concurrent puts while loading the initial data.
const FILL_CONCURRENCY: usize = 64;

/// How often open operators are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often all operators are listed. That list, like a full node status, costs a node several milliseconds, which
/// would show up in request latency.
const FULL_LIST_INTERVAL: Duration = Duration::from_secs(10);

/// Consecutive polls that must show nothing left to do.
const QUIET_POLLS: u32 = 6;

/// The engines compact the initial data in bursts. Measurement starts once the servers use less than this fraction of a
/// core for this long.
const IDLE: (f64, Duration) = (0.05, Duration::from_secs(15));

/// The longest wait for the servers to go idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// How long the load runs before it is measured.
const WARM_UP: Duration = Duration::from_secs(15);

/// Arguments of `grow`.
#[derive(Args)]
pub struct GrowArguments {
    /// Data size in MiB, before replication.
    #[arg(long, default_value_t = 1_024)]
    mib: u64,
    /// Number of shards.
    #[arg(long, default_value_t = 64)]
    shards: u32,
    /// Operations per second: half 256-byte puts, half linearizable 4 KiB gets.
    #[arg(long, default_value_t = 200.0)]
    rate: f64,
    /// Snapshot send rate per node in MiB/s (balance.move_bytes_per_second); 0 is unlimited.
    #[arg(long, default_value_t = 64)]
    pace_mib: u64,
    /// Concurrent moves per node (balance.moves_per_node).
    #[arg(long, default_value_t = 2)]
    moves_per_node: u32,
    /// Duration of the `before` and `after` phases, in seconds.
    #[arg(long, default_value_t = 30.0)]
    seconds: f64,
    /// Seconds after which an unreachable node is replaced; 0 skips killing a node.
    #[arg(long, default_value_t = 10)]
    replace_after: u32,
    /// Timeout of the growing and healing phases, in seconds each.
    #[arg(long, default_value_t = 1_200)]
    patience: u64,
    /// Path of `kvd` (default: next to this program).
    #[arg(long)]
    kvd: Option<PathBuf>,
    /// Data directory (default: the temporary directory).
    #[arg(long)]
    directory: Option<PathBuf>,
    /// Write every operation to this CSV file: phase, scheduled time in ms, latency in us.
    #[arg(long)]
    samples: Option<PathBuf>,
    /// Do not pin to cores. By default the servers share core 0 and the generator uses core 1.
    #[arg(long)]
    unpinned: bool,
}

/// The JSON output.
#[derive(Serialize)]
struct Results {
    mib: u64,
    shards: u32,
    pace_mib: u64,
    moves_per_node: u32,
    rate: f64,
    fill_seconds: f64,
    grown: GrowResults,
    /// p99 latency while growing, relative to the `before` phase.
    growing_p99_ratio: f64,
    healed: Option<HealResults>,
    phases: Vec<PhaseStats>,
}

#[derive(Serialize)]
struct GrowResults {
    /// From the start of the new node until the cluster was balanced.
    seconds: f64,
    moves: usize,
    /// The fewest moves that balance the replica counts.
    moves_least: usize,
    bytes_received: u64,
    bytes_held: u64,
    bytes_ratio: f64,
    replicas: BTreeMap<u64, usize>,
}

#[derive(Serialize)]
struct HealResults {
    replace_after: u32,
    /// From the kill until every shard is fully replicated and no operator is open. Includes `replace_after`.
    seconds: f64,
    replicas_made: usize,
    replicas: BTreeMap<u64, usize>,
}

impl GrowArguments {
    fn check(&self) -> Result<()> {
        if !(1..=1 << 16).contains(&self.mib) {
            bail!("--mib is {}: 1 to 65,536", self.mib);
        }
        if !(1..=4_096).contains(&self.shards) {
            bail!("--shards is {}: 1 to 4,096", self.shards);
        }
        if !(1.0..=100_000.0).contains(&self.rate) || !(1.0..=600.0).contains(&self.seconds) {
            bail!("--rate is {} and --seconds {}: 1 to 100,000 and 1 to 600", self.rate, self.seconds);
        }
        if self.replace_after == 1 {
            bail!(
                "--replace-after is 1: use 0 (kill no node) or at least 2, so that a restarting node is not replaced"
            );
        }
        Ok(())
    }
}

/// Runs the benchmark.
pub async fn run(arguments: GrowArguments) -> Result<()> {
    arguments.check()?;
    if let Some(path) = &arguments.samples {
        // Fail now rather than after the run.
        std::fs::File::create(path).with_context(|| format!("--samples {} cannot be written", path.display()))?;
    }
    let root = arguments.directory.clone().unwrap_or_else(std::env::temp_dir);
    let core = if arguments.unpinned { None } else { Some(pin_generator()?) };
    let replace_after = if arguments.replace_after == 0 { 600 } else { arguments.replace_after };
    let extra_config = format!(
        "[balance]\nmove_bytes_per_second = \"{}MiB\"\nmoves_per_node = {}\nreplace_after = \"{replace_after}s\"\n",
        arguments.pace_mib, arguments.moves_per_node,
    );
    let setting = ClusterOptions::three(arguments.kvd.clone(), core, &root);
    let mut cluster = Cluster::kvorum(&setting, arguments.shards, &extra_config).await?;
    let client = Client::connect(cluster.endpoints.clone(), Options::default()).await?;
    let admin = client.admin();
    let keyspace = client.keyspace("load");
    let keys = (arguments.mib << 20) / VALUE_BYTES;
    progress(&format!("loading {} MiB into {} shards", arguments.mib, arguments.shards));
    let started = Instant::now();
    fill(&keyspace, keys).await?;
    let fill_seconds = started.elapsed().as_secs_f64();

    // Compaction of the initial data is not typical load, so wait for it.
    progress(&format!(
        "servers idle after {:.0} s",
        wait_until_idle(&cluster.target(Driver::Stream).server_pids).await?.as_secs_f64()
    ));
    let pause = Duration::from_secs_f64(arguments.seconds);
    let spec =
        LoadSpec { keyspace: keyspace.with_timeout(REQUEST_TIMEOUT), rate: arguments.rate, keys, value_bytes: 256 };
    // The first requests wake all hibernated shards at once, which is excluded from the baseline.
    let load = OpenLoop::begin(spec, "waking");
    sleep(WARM_UP).await;
    load.enter("before");
    sleep(pause).await;
    progress("a fourth node joins");
    load.enter("growing");
    let timeout = Duration::from_secs(arguments.patience);
    let grown = grow(&mut cluster, &admin, (&setting, &extra_config), timeout).await?;
    progress(&format!("grown after {:.1} s", grown.seconds));
    load.enter("after");
    sleep(pause).await;
    let healed = match arguments.replace_after {
        0 => None,
        replace_after => {
            progress("killing an initial member");
            load.enter("healing");
            let healed = heal(&mut cluster, &admin, replace_after, timeout).await?;
            progress(&format!("healed after {:.1} s", healed.seconds));
            Some(healed)
        }
    };
    let phases = load.end(REQUEST_TIMEOUT, arguments.samples.as_deref()).await?;
    let p99 = |name: &str| phases.iter().find(|stats| stats.phase == name).map_or(0, |stats| stats.p99_us) as f64;
    let growing_p99_ratio = p99("growing") / p99("before").max(1.0);
    let GrowArguments { mib, shards, pace_mib, moves_per_node, rate, .. } = arguments;
    let results =
        Results { mib, shards, pace_mib, moves_per_node, rate, fill_seconds, grown, growing_p99_ratio, healed, phases };
    println!("{}", serde_json::to_string_pretty(&results)?);
    Ok(())
}

/// How long a request of the load may take before it counts as failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

fn progress(what: &str) {
    eprintln!("{what}");
}

async fn fill(keyspace: &Keyspace<Cp>, keys: u64) -> Result<()> {
    let long_timeout = keyspace.clone().with_timeout(Duration::from_secs(60));
    let put = |number: u64| {
        let long_timeout = &long_timeout;
        let value = payload(VALUE_BYTES as usize, number);
        async move { long_timeout.put(key(number), value).await.map(drop) }
    };
    stream::iter(0..keys).map(put).buffer_unordered(FILL_CONCURRENCY).try_collect::<()>().await?;
    Ok(())
}

/// Waits until the servers are idle and returns how long that took.
async fn wait_until_idle(pids: &[u32]) -> Result<Duration> {
    let (share_max, pause) = IDLE;
    let started = Instant::now();
    while started.elapsed() < IDLE_TIMEOUT {
        let before = Usage::of(pids)?.cpu;
        sleep(pause).await;
        if (Usage::of(pids)?.cpu.saturating_sub(before)).as_secs_f64() < share_max * pause.as_secs_f64() {
            return Ok(started.elapsed());
        }
    }
    progress("the servers are still busy: the first measurements will include background work");
    Ok(started.elapsed())
}

async fn grow(
    cluster: &mut Cluster,
    admin: &Admin,
    (setting, extra_config): (&ClusterOptions, &str),
    timeout: Duration,
) -> Result<GrowResults> {
    let started = Instant::now();
    let before = last_operator(admin).await?;
    cluster.join(setting, extra_config)?;
    let has_joined = |statuses: &[proto::NodeStatusReply]| statuses.len() == 4 && is_even(&replicas(statuses));
    let Balanced { statuses, seconds, moves } =
        wait_until_balanced(admin, (started, before), timeout, has_joined).await?;
    let new_node = statuses.iter().map(|status| status.node).max().context("no node reported its status")?;
    let held = statuses.iter().filter(|status| status.node == new_node).flat_map(|status| &status.replicas);
    let held: Vec<u64> = held.filter(|replica| replica.shard != 0).filter_map(|replica| replica.bytes).collect();
    let address = cluster.metrics.last().context("the new node has no metrics address")?;
    let bytes_received = metric(address, "kv_server_peer_bytes_total{direction=\"in\"}").await?;
    let all: usize = replicas(&statuses).values().sum();
    let bytes_held = held.iter().sum::<u64>();
    Ok(GrowResults {
        seconds,
        moves,
        moves_least: all / statuses.len(),
        bytes_received,
        bytes_held,
        bytes_ratio: bytes_received as f64 / bytes_held.max(1) as f64,
        replicas: replicas(&statuses),
    })
}

async fn heal(cluster: &mut Cluster, admin: &Admin, replace_after: u32, timeout: Duration) -> Result<HealResults> {
    let before = last_operator(admin).await?;
    let started = Instant::now();
    cluster.kill(0)?;
    let all: usize = {
        let reports = admin.keyspaces(&["load"]).await?;
        reports.iter().map(|keyspace| 3 * keyspace.shards.len()).sum()
    };
    let healed = |statuses: &[proto::NodeStatusReply]| {
        statuses.len() == 3
            && statuses.iter().all(|status| status.short.is_empty())
            && replicas(statuses).values().sum::<usize>() == all
    };
    let Balanced { statuses, seconds, moves } = wait_until_balanced(admin, (started, before), timeout, healed).await?;
    Ok(HealResults { replace_after, seconds, replicas_made: moves, replicas: replicas(&statuses) })
}

/// The state of a cluster that has finished rebalancing.
struct Balanced {
    statuses: Vec<proto::NodeStatusReply>,
    /// Until the first of the quiet polls.
    seconds: f64,
    /// Data replicas created in the meantime.
    moves: usize,
}

/// Waits until `is_as_wanted` holds and no operator is open, for several polls in a row. `before` is the id of the last
/// operator that existed at the start.
async fn wait_until_balanced(
    admin: &Admin,
    (started, before): (Instant, u64),
    timeout: Duration,
    is_as_wanted: impl Fn(&[proto::NodeStatusReply]) -> bool,
) -> Result<Balanced> {
    let mut quiet = 0;
    let mut first = 0.0;
    let mut moved = BTreeSet::new();
    let mut reviewed = started;
    loop {
        let open = admin.operators(ListOperatorsRequest::default()).await;
        let is_over = open.as_ref().is_ok_and(Vec::is_empty);
        // Only the last few hundred finished operators are kept, so collect them periodically.
        if (is_over || reviewed.elapsed() >= FULL_LIST_INTERVAL)
            && let Ok(all) = all_operators(admin).await
        {
            reviewed = Instant::now();
            moved.extend(all.iter().filter(|operator| operator.id > before && is_move(operator)).map(|one| one.id));
        }
        let late = started.elapsed() > timeout;
        let reports = if is_over || late { admin.node_status().await } else { Vec::new() };
        let statuses: Vec<proto::NodeStatusReply> =
            reports.into_iter().filter_map(|report| report.status.ok()).collect();
        let is_quiet = is_over && is_as_wanted(&statuses);
        if !is_quiet {
            quiet = 0;
        } else if quiet == 0 {
            quiet = 1;
            first = started.elapsed().as_secs_f64();
        } else {
            quiet += 1;
        }
        if quiet == QUIET_POLLS {
            return Ok(Balanced { statuses, seconds: first, moves: moved.len() });
        }
        if late {
            let blocked: Vec<&String> = statuses.iter().flat_map(|status| &status.held_up).collect();
            let waits = open.map(|open| open.into_iter().map(|one| (one.cause, one.waits_for)).collect::<Vec<_>>());
            bail!("not balanced within {timeout:?}: {:?}, {blocked:?}, {waits:?}", replicas(&statuses));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The number of data replicas on each node.
fn replicas(statuses: &[proto::NodeStatusReply]) -> BTreeMap<u64, usize> {
    let of = |status: &proto::NodeStatusReply| status.replicas.iter().filter(|replica| replica.shard != 0).count();
    statuses.iter().map(|status| (status.node, of(status))).collect()
}

fn is_even(replicas: &BTreeMap<u64, usize>) -> bool {
    let least = replicas.values().min();
    let most = replicas.values().max();
    least.zip(most).is_some_and(|(least, most)| most - least <= 1)
}

async fn all_operators(admin: &Admin) -> Result<Vec<proto::OperatorDescription>> {
    Ok(admin.operators(ListOperatorsRequest { all: true, ..ListOperatorsRequest::default() }).await?)
}

async fn last_operator(admin: &Admin) -> Result<u64> {
    Ok(all_operators(admin).await?.iter().map(|operator| operator.id).max().unwrap_or(0))
}

/// Whether the operator created a data replica on another node.
fn is_move(operator: &proto::OperatorDescription) -> bool {
    operator.shard != 0 && operator.state == "done" && operator.task != "lead" && operator.to_node.is_some()
}
