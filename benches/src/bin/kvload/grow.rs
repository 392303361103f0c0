//! A cluster that grows by a node and then loses one, under load that goes on.
//!
//! ```text
//!   three nodes, S shards, N bytes ─▶ rest ─▶ load at a fixed rate: "waking", "before"
//!     a fourth joins               ─▶ "growing"   until all hold about as many replicas, and no operator is open
//!                                  ─▶ "after"
//!     a founder is killed          ─▶ "healing"   until every shard has all its replicas again
//! ```
//!
//! **Invariant.** Bytes moved are what the newcomer received from its peers, everything included: snapshots, log, the
//! load that goes on. The least is what it holds in the end, as its engine reckons the size of rows. Both are asked of
//! it.

use crate::{
    accounting::{Usage, metric},
    drivers::{Driver, key},
    open_loop::{LoadSpec, OpenLoop, PhaseStats},
    peers::{Cluster, ClusterOptions},
    pin_generator,
};
use anyhow::{Context as _, Result, bail};
use clap::Args;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kvorum_api::proto;
use kvorum_benches::payload;
use kvorum_client::{Admin, Client, Cp, Keyspace, Options, operators::ListOperatorsRequest};
use serde::Serialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Bytes of a value that the cluster is filled with.
const VALUE_BYTES: u64 = 4 << 10;

/// Puts under way while it is filled.
const FILL_CONCURRENCY: usize = 64;

/// Between two looks at what is still being done.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Between two looks at everything that was done: such a list, and what every replica of a node holds, cost the nodes
/// several milliseconds each, and whoever waits behind them would be counted.
const FULL_LIST_INTERVAL: Duration = Duration::from_secs(10);

/// How many looks in a row must show nothing left to do.
const QUIET_POLLS: u32 = 6;

/// What is filled in is merged by the engines for a while, in bursts with pauses: nothing is measured before they have
/// used less than this share of a core for so long, ...
const IDLE: (f64, Duration) = (0.05, Duration::from_secs(15));

/// ... or this has passed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// How long the load goes on before it is measured.
const WARM_UP: Duration = Duration::from_secs(15);

/// What is measured.
#[derive(Args)]
pub struct GrowArguments {
    /// What the cluster holds, counted once, before it grows.
    #[arg(long, default_value_t = 1_024)]
    mib: u64,
    /// Shards it is spread over.
    #[arg(long, default_value_t = 64)]
    shards: u32,
    /// Operations a second meanwhile, half puts of 256 bytes, half linearizable gets of 4 KiB.
    #[arg(long, default_value_t = 200.0)]
    rate: f64,
    /// MiB a second of snapshots that a node sends, all of its groups together: balance.move_bytes_per_second; 0 = no
    /// limit.
    #[arg(long, default_value_t = 64)]
    pace_mib: u64,
    /// Moves at once, per node: balance.moves_per_node.
    #[arg(long, default_value_t = 2)]
    moves_per_node: u32,
    /// Seconds of the phases before and after.
    #[arg(long, default_value_t = 30.0)]
    seconds: f64,
    /// Seconds after which a silent node is replaced; 0 = none is killed.
    #[arg(long, default_value_t = 10)]
    replace_after: u32,
    /// How long growing and healing may take, each, in seconds.
    #[arg(long, default_value_t = 1_200)]
    patience: u64,
    /// The `kvd` to start; by default the one beside this program.
    #[arg(long)]
    kvd: Option<PathBuf>,
    /// Where data goes; by default the temporary directory.
    #[arg(long)]
    directory: Option<PathBuf>,
    /// Writes every operation to this file, as CSV: phase, when it was meant in ms, how long it took in us.
    #[arg(long)]
    samples: Option<PathBuf>,
    /// Do not pin: by default the servers share core 0 and the generator has core 1.
    #[arg(long)]
    unpinned: bool,
}

/// What came of it.
#[derive(Serialize)]
struct Results {
    mib: u64,
    shards: u32,
    pace_mib: u64,
    moves_per_node: u32,
    rate: f64,
    fill_seconds: f64,
    grown: GrowResults,
    /// Of the p99 before.
    growing_p99_ratio: f64,
    healed: Option<HealResults>,
    phases: Vec<PhaseStats>,
}

#[derive(Serialize)]
struct GrowResults {
    /// From the start of the process until nothing was left to do.
    seconds: f64,
    moves: usize,
    /// The least that makes the nodes hold about as many.
    moves_least: usize,
    bytes_received: u64,
    bytes_held: u64,
    bytes_ratio: f64,
    replicas: BTreeMap<u64, usize>,
}

#[derive(Serialize)]
struct HealResults {
    replace_after: u32,
    /// From the kill until every shard has all its replicas again and nothing is left to do; `replace_after` is in it.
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
            bail!("--replace-after is 1: 0 (nobody is killed), or 2 and more: a node that restarts is not lost");
        }
        Ok(())
    }
}

/// Runs it.
pub async fn run(arguments: GrowArguments) -> Result<()> {
    arguments.check()?;
    if let Some(path) = &arguments.samples {
        // Said now and not after the run.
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
    let (admin, keyspace) = (client.admin(), client.keyspace("load"));
    let keys = (arguments.mib << 20) / VALUE_BYTES;
    progress(&format!("fills {} MiB into {} shards", arguments.mib, arguments.shards));
    let started = Instant::now();
    fill(&keyspace, keys).await?;
    let fill_seconds = started.elapsed().as_secs_f64();

    // What the engine still has to do with what was filled in is not what callers see every day.
    progress(&format!(
        "rests after {:.0} s",
        wait_until_idle(&cluster.target(Driver::Stream).server_pids).await?.as_secs_f64()
    ));
    let pause = Duration::from_secs_f64(arguments.seconds);
    let spec =
        LoadSpec { keyspace: keyspace.with_timeout(REQUEST_TIMEOUT), rate: arguments.rate, keys, value_bytes: 256 };
    // Shards that rest are opened by their first request, and all of them at once take a moment.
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
            progress("a founder is killed");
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
        let (long_timeout, value) = (&long_timeout, payload(VALUE_BYTES as usize, number));
        async move { long_timeout.put(key(number), value).await.map(drop) }
    };
    stream::iter(0..keys).map(put).buffer_unordered(FILL_CONCURRENCY).try_collect::<()>().await?;
    Ok(())
}

/// Waits until the servers have nothing left to do; gives how long that took.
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
    progress("the servers are still at work: what is measured first is not what a quiet cluster does");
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
    let new_node = statuses.iter().map(|status| status.node).max().context("there are four")?;
    let held = statuses.iter().filter(|status| status.node == new_node).flat_map(|status| &status.replicas);
    let held: Vec<u64> = held.filter(|replica| replica.shard != 0).filter_map(|replica| replica.bytes).collect();
    let address = cluster.metrics.last().context("it was started just now")?;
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

/// A cluster that has nothing left to do.
struct Balanced {
    statuses: Vec<proto::NodeStatusReply>,
    /// Until the first of the quiet looks.
    seconds: f64,
    /// Replicas of data that were made meanwhile.
    moves: usize,
}

/// Waits until the living nodes are as wanted and no operator is open, several looks in a row; `before` is the last
/// operator there was when it `started`.
async fn wait_until_balanced(
    admin: &Admin,
    (started, before): (Instant, u64),
    timeout: Duration,
    is_as_wanted: impl Fn(&[proto::NodeStatusReply]) -> bool,
) -> Result<Balanced> {
    let (mut quiet, mut first, mut moved) = (0, 0.0, BTreeSet::new());
    let mut reviewed = started;
    loop {
        let open = admin.operators(ListOperatorsRequest::default()).await;
        let is_over = open.as_ref().is_ok_and(Vec::is_empty);
        // Only the last few hundred that have ended are kept, so all are noted as they end.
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
            (quiet, first) = (1, started.elapsed().as_secs_f64());
        } else {
            quiet += 1;
        }
        if quiet == QUIET_POLLS {
            return Ok(Balanced { statuses, seconds: first, moves: moved.len() });
        }
        if late {
            let blocked: Vec<&String> = statuses.iter().flat_map(|status| &status.held_up).collect();
            let waits = open.map(|open| open.into_iter().map(|one| (one.cause, one.waits_for)).collect::<Vec<_>>());
            bail!("not settled within {timeout:?}: {:?}, {blocked:?}, {waits:?}", replicas(&statuses));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Replicas of data on each node.
fn replicas(statuses: &[proto::NodeStatusReply]) -> BTreeMap<u64, usize> {
    let of = |status: &proto::NodeStatusReply| status.replicas.iter().filter(|replica| replica.shard != 0).count();
    statuses.iter().map(|status| (status.node, of(status))).collect()
}

fn is_even(replicas: &BTreeMap<u64, usize>) -> bool {
    let (least, most) = (replicas.values().min(), replicas.values().max());
    least.zip(most).is_some_and(|(least, most)| most - least <= 1)
}

async fn all_operators(admin: &Admin) -> Result<Vec<proto::OperatorDescription>> {
    Ok(admin.operators(ListOperatorsRequest { all: true, ..ListOperatorsRequest::default() }).await?)
}

async fn last_operator(admin: &Admin) -> Result<u64> {
    Ok(all_operators(admin).await?.iter().map(|operator| operator.id).max().unwrap_or(0))
}

/// Whether a replica of data was made on another node by it.
fn is_move(operator: &proto::OperatorDescription) -> bool {
    operator.shard != 0 && operator.state == "done" && operator.task != "lead" && operator.to_node.is_some()
}
