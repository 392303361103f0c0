//! `kvload watch`: what watches cost the servers, beside etcd.
//!
//! Three members share one core. Watchers of one prefix are spread over a few connections to the leader, and a writer
//! puts at a fixed rate. A run ends when every watcher has every event; all CPU time of the servers counts, that of the
//! puts too.

use crate::{
    drivers::{CONNECTIONS_MAX, Driver, channel, etcd::interface as etcd},
    pin_generator,
    process_stats::Usage,
    suite::stats::Spread,
    targets::{Cluster, ClusterOptions, System},
};
use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use clap::Args;
use futures::{
    StreamExt as _, TryStreamExt as _,
    future::try_join_all,
    stream::{self, BoxStream, FuturesUnordered},
};
use kvorum_client::{Client, Options, watch::Event};
use std::{path::PathBuf, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};

const PREFIX: &str = "watched/";
const VALUE_BYTES: usize = 256;
/// How long the watchers may take after the last put.
const CATCH_UP_MAX: Duration = Duration::from_secs(120);

#[derive(Args)]
pub struct WatchArguments {
    /// Watchers of the prefix.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    watchers: u32,
    /// Puts a second.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// Seconds of each run.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=600))]
    seconds: u32,
    /// Runs of each system, in turn.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    repetitions: u32,
    /// Watches of keys that are never written, whose memory is measured in Kvorum.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    idle: u32,
    /// The `etcd` to compare with; by default the one on the path, if there is one.
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// The `kvd` to start; by default the one beside this program.
    #[arg(long)]
    kvd: Option<PathBuf>,
    /// Where data goes; by default the temporary directory.
    #[arg(long)]
    directory: Option<PathBuf>,
}

/// Counts of delivered events, and how many the stream must deliver for each put.
type Deliveries = (BoxStream<'static, Result<usize>>, usize);

pub async fn run(arguments: WatchArguments) -> Result<()> {
    let core = pin_generator().ok();
    let root = arguments.directory.clone().unwrap_or_else(std::env::temp_dir);
    let kvorum = Cluster::kvorum(&ClusterOptions::three(arguments.kvd.clone(), core, &root), 1, "").await?;
    let idle_bytes = idle_bytes(&kvorum, arguments.idle).await?;
    println!("{} idle watches: {:.1} MiB in the servers", arguments.idle, idle_bytes as f64 / f64::from(1 << 20));
    let version = System::Etcd.version(arguments.etcd.as_deref());
    let etcd = match (&version, &arguments.etcd) {
        (Some(_), program) => {
            Some(Cluster::of_system(System::Etcd, &ClusterOptions::three(program.clone(), core, &root)).await?)
        }
        (None, Some(program)) => bail!("--etcd {}: it does not run", program.display()),
        (None, None) => None,
    };
    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    for _ in 0..arguments.repetitions {
        ours.push(measure_kvorum(&kvorum, &arguments).await?);
        if let Some(etcd) = &etcd {
            theirs.push(measure_etcd(etcd, &arguments).await?);
        }
    }
    let ours = Spread::of(ours);
    println!("events per server CPU second, {} watchers, {} puts a second:", arguments.watchers, arguments.rate);
    println!("  Kvorum {}", ours.text());
    match version {
        Some(version) => {
            let theirs = Spread::of(theirs);
            println!("  {version} {}\n  ratio {}", theirs.text(), ours.ratio_text(&theirs));
        }
        None => println!("  etcd is left out; to install it: {}", System::Etcd.install_command()),
    }
    Ok(())
}

async fn connect(cluster: &Cluster) -> Result<Client> {
    Ok(Client::connect(cluster.endpoints.clone(), Options::default()).await?)
}

async fn idle_bytes(cluster: &Cluster, count: u32) -> Result<u64> {
    let keyspace = connect(cluster).await?.keyspace("load");
    let pids = cluster.target(Driver::Unary).server_pids;
    let _first = keyspace.watch("idle").await?;
    sleep(Duration::from_secs(1)).await;
    let before = Usage::of(&pids)?.resident_bytes;
    let watches = stream::iter(0..count).map(|number| keyspace.watch(format!("idle/{number}")).into_future());
    let _watches: Vec<_> = watches.buffer_unordered(64).try_collect().await?;
    sleep(Duration::from_secs(1)).await;
    Ok(Usage::of(&pids)?.resident_bytes.saturating_sub(before))
}

async fn measure_kvorum(cluster: &Cluster, arguments: &WatchArguments) -> Result<f64> {
    let clients = try_join_all((0..CONNECTIONS_MAX).map(|_| connect(cluster))).await?;
    let mut deliveries: Vec<Deliveries> = Vec::new();
    for client in clients.iter().cycle().take(arguments.watchers as usize) {
        let watch = client.keyspace("load").watch_prefix(PREFIX).allow_missing_values().await?;
        deliveries.push((watch.map(|event| Ok(usize::from(matches!(event?, Event::Change(_))))).boxed(), 1));
    }
    let keyspace = connect(cluster).await?.keyspace("load");
    measure(cluster, arguments, deliveries, async |key, value| Ok(keyspace.put(key, value).await.map(drop)?)).await
}

async fn measure_etcd(cluster: &Cluster, arguments: &WatchArguments) -> Result<f64> {
    let target = cluster.target(crate::drivers::Driver::Etcd);
    let leader = target.leader().await?;
    let mut deliveries = Vec::<Deliveries>::new();
    for connection in 0..CONNECTIONS_MAX {
        let watchers = (connection..arguments.watchers as usize).step_by(CONNECTIONS_MAX).count();
        let create = etcd::WatchCreateRequest { key: PREFIX.into(), range_end: PREFIX.replace('/', "0").into() };
        let requests = stream::repeat(etcd::WatchRequest { create_request: Some(create) }).take(watchers);
        let mut client = etcd::watch_client::WatchClient::new(channel(&leader, &target.security)?);
        let mut replies = client.watch(requests.chain(stream::pending())).await?.into_inner();
        for _ in 0..watchers {
            ensure!(replies.message().await?.is_some_and(|reply| reply.created), "etcd did not create a watch");
        }
        deliveries.push((replies.map(|reply| Ok(reply?.events.len())).boxed(), watchers));
    }
    let kv = etcd::kv_client::KvClient::new(channel(&leader, &target.security)?);
    let put = async |key, value| Ok(kv.clone().put(etcd::PutRequest { key, value }).await.map(drop)?);
    measure(cluster, arguments, deliveries, put).await
}

/// Events delivered for each CPU second of the servers.
async fn measure(
    cluster: &Cluster,
    arguments: &WatchArguments,
    deliveries: Vec<Deliveries>,
    put: impl AsyncFn(Bytes, Bytes) -> Result<()>,
) -> Result<f64> {
    let puts = arguments.rate * arguments.seconds;
    let pids = cluster.target(Driver::Unary).server_pids;
    let mut watchers = JoinSet::new();
    for (mut counts, per_put) in deliveries {
        watchers.spawn(async move {
            let mut delivered = 0;
            while delivered < per_put * puts as usize {
                delivered += counts.try_next().await?.context("a watch ended early")?;
            }
            // Returned, so that closing it is not measured.
            anyhow::Ok((delivered, counts))
        });
    }
    let before = Usage::of(&pids)?.cpu;
    let start = Instant::now();
    let put = &put;
    let mut pending = FuturesUnordered::new();
    for number in 0..puts {
        pending.push(put(format!("{PREFIX}{}", number % 1_000).into(), vec![b'v'; VALUE_BYTES].into()));
        let due = start + Duration::from_secs(1) * (number + 1) / arguments.rate;
        let finish = async {
            while pending.try_next().await?.is_some() {}
            anyhow::Ok(())
        };
        tokio::time::timeout_at(due, finish).await.unwrap_or(Ok(()))?;
        sleep_until(due).await;
    }
    pending.try_collect::<()>().await?;
    let ended = timeout(CATCH_UP_MAX, watchers.join_all()).await.context("the watchers did not get every event")?;
    let cpu = Usage::of(&pids)?.cpu - before;
    let delivered: usize = ended.into_iter().map(|ended| Ok(ended?.0)).sum::<Result<_>>()?;
    ensure!(delivered == puts as usize * arguments.watchers as usize, "{delivered} events for {puts} puts");
    Ok(delivered as f64 / cpu.as_secs_f64())
}
