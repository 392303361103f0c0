//! `INFO`, with the fields that monitoring tools read.

use super::server::REDIS_VERSION;
use crate::{
    Server,
    commands::keyword,
    engine::client::Client,
    publication::Kind,
    reply::{Reply, Result},
    store::Store,
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::proto::BoundDescription;
use kvorum_server_core::{access::Need, os::process, services::bounds};
use std::{collections::BTreeSet, sync::atomic::Ordering, time::Duration};

const SECTIONS: [&str; 10] =
    ["Server", "Clients", "Memory", "Persistence", "Stats", "Replication", "CPU", "Cluster", "Kvorum", "Keyspace"];

/// How long `INFO` waits for other nodes to report what a bounded keyspace holds. The wait is short, because client
/// libraries send `INFO` when they connect.
const USAGE_TIMEOUT: Duration = Duration::from_millis(500);

pub async fn info(client: &mut Client, args: &[Bytes]) -> Result {
    let wanted: BTreeSet<String> = args[1..].iter().map(keyword).collect();
    let wants_all = wanted.is_empty() || ["all", "default", "everything"].iter().any(|word| wanted.contains(*word));
    let needs_bound = wants_all || wanted.contains("memory") || wanted.contains("stats");
    let bound = if needs_bound { bound_of(&client.store, client.db).await? } else { None };
    let mut sections = Vec::new();
    for name in SECTIONS {
        if wants_all || wanted.contains(&name.to_lowercase()) {
            sections.push(format!("# {name}\n{}", section(&client.store, client.db, name, bound.as_ref()).await?));
        }
    }
    Ok(Reply::Verbatim(sections.join("\n").replace('\n', "\r\n")))
}

/// What the database holds, if it has a bound and the caller may list it.
async fn bound_of(store: &Store, db: usize) -> Result<Option<BoundDescription>> {
    let frontend = &store.server.frontend;
    let name = &store.server.databases[db];
    let table = frontend.router.table();
    let Ok(keyspace) = table.keyspace(name) else { return Ok(None) };
    if keyspace.row.options.bound.bytes_max == 0 || !store.caller.authorizer()?.lists(name) {
        return Ok(None);
    }
    Ok(Some(bounds::describe(frontend, &keyspace.row, USAGE_TIMEOUT).await))
}

async fn section(store: &Store, db: usize, name: &str, bound: Option<&BoundDescription>) -> Result<String> {
    let server = &*store.server;
    Ok(match name {
        "Server" => identity(server),
        "Clients" => format!(
            "connected_clients:{}\nblocked_clients:{}\npubsub_clients:{}\n",
            server.connections.load(Ordering::Relaxed),
            server.blocking.count(),
            server.broker.registry.subscriber_count(),
        ),
        "Memory" => memory(bound, server.eviction_policy(db)),
        "Persistence" => "loading:0\nrdb_bgsave_in_progress:0\naof_enabled:1\naof_rewrite_in_progress:0\n".to_owned(),
        "Stats" => statistics(server, bound),
        "Replication" => "role:master\nconnected_slaves:0\n".to_owned(),
        "CPU" => {
            let times = process::cpu_times();
            format!("used_cpu_sys:{:.6}\nused_cpu_user:{:.6}\n", times.system.as_secs_f64(), times.user.as_secs_f64())
        }
        "Cluster" => "cluster_enabled:0\n".to_owned(),
        "Kvorum" => databases(store)?,
        "Keyspace" => key_counts(store).await?,
        _ => unreachable!("every section has an arm"),
    })
}

fn identity(server: &Server) -> String {
    let uptime = server.started.elapsed().as_secs();
    format!(
        "redis_version:{REDIS_VERSION}\nserver_name:kvorum\nkvorum_version:{}\nredis_mode:standalone\n\
         process_id:{}\nuptime_in_seconds:{uptime}\nuptime_in_days:{}\n",
        env!("CARGO_PKG_VERSION"),
        std::process::id(),
        uptime / 86_400,
    )
}

/// With a bound, `used_memory` is what counts towards it. Otherwise it is the memory of the whole process.
fn memory(bound: Option<&BoundDescription>, policy: &str) -> String {
    let resident = process::resident_bytes();
    let used = bound.map_or(resident, |bound| bound.used_bytes);
    let settings = bound.and_then(|bound| bound.settings.as_ref());
    let max_bytes = settings.map_or(0, |settings| settings.max_bytes);
    let mebibytes = |bytes: u64| bytes as f64 / f64::from(1_u32 << 20);
    let mut text = format!(
        "used_memory:{used}\nused_memory_human:{:.2}M\nused_memory_rss:{resident}\nmaxmemory:{max_bytes}\n\
         maxmemory_human:{:.2}M\nmaxmemory_policy:{policy}\n",
        mebibytes(used),
        mebibytes(max_bytes),
    );
    if let Some(bound) = bound {
        let uncounted = bound.unreachable_shards.len() + bound.shards.iter().filter(|shard| shard.counting).count();
        let eviction = settings.and_then(|settings| settings.eviction.as_deref()).unwrap_or("safe");
        text += &format!("uncounted_shards:{uncounted}\nkvorum_eviction:{eviction}\n");
    }
    text
}

/// With a bound, the evictions, hits and misses are those of the keyspace, on all nodes and in all protocols.
fn statistics(server: &Server, bound: Option<&BoundDescription>) -> String {
    let statistics = &server.statistics;
    let registry = &server.broker.registry;
    let fields = [
        ("total_connections_received", statistics.connections.get()),
        ("total_commands_processed", statistics.commands.get()),
        ("instantaneous_ops_per_sec", statistics.commands_per_second(server.started)),
        ("total_net_input_bytes", statistics.input_bytes.get()),
        ("total_net_output_bytes", statistics.output_bytes.get()),
        ("evicted_keys", bound.map_or(0, |bound| bound.evictions)),
        ("keyspace_hits", bound.map_or_else(|| statistics.hits.get(), |bound| bound.hits)),
        ("keyspace_misses", bound.map_or_else(|| statistics.misses.get(), |bound| bound.misses)),
        ("pubsub_channels", registry.name_count(Kind::Channel) as u64),
        ("pubsub_patterns", registry.name_count(Kind::Pattern) as u64),
        ("pubsubshard_channels", registry.name_count(Kind::Shard) as u64),
    ];
    fields.map(|(name, value)| format!("{name}:{value}\n")).concat()
}

fn databases(store: &Store) -> Result<String> {
    let authorizer = store.caller.authorizer()?;
    let frontend = &store.server.frontend;
    let table = frontend.router.table();
    let mut text = format!("node:{}\n", frontend.id);
    for (number, db) in store.numbering.assigned() {
        let name = &store.server.databases[db];
        if authorizer.sees(name) {
            let mode = table.keyspace(name).map_or("missing".to_owned(), |keyspace| keyspace.row.mode.to_string());
            text += &format!("database{number}:keyspace={name},mode={mode}\n");
        }
    }
    Ok(text)
}

/// As in Redis, an empty database has no line.
async fn key_counts(store: &Store) -> Result<String> {
    let server = &*store.server;
    let databases = countable_databases(store)?;
    let mut counts = Vec::new();
    for (_, db) in &databases {
        counts.push(server.key_counts.get(&server.frontend, &server.databases[*db]));
    }
    let counts = join_all(counts).await;
    let unfinished = counts.iter().filter(|count| !count.is_finished).count();
    let mut text = String::new();
    for ((number, _), count) in databases.into_iter().zip(counts) {
        if count.keys > 0 {
            text +=
                &format!("db{number}:keys={},expires={},avg_ttl={}\n", count.keys, count.expires, count.mean_ttl_ms());
        }
    }
    if unfinished > 0 {
        text += &format!("unfinished_counts:{unfinished}\n");
    }
    Ok(text)
}

/// The databases that exist, and that the caller may monitor or read in full, each after its number.
fn countable_databases(store: &Store) -> Result<Vec<(usize, usize)>> {
    let authorizer = store.caller.authorizer()?;
    let table = store.server.frontend.router.table();
    let mut databases = Vec::new();
    for (number, db) in store.numbering.assigned() {
        let name = &store.server.databases[db];
        let is_allowed = authorizer.allows(Need::MONITOR) || authorizer.allows(Need::read(name, b""));
        if is_allowed && table.keyspace(name).is_ok() {
            databases.push((number, db));
        }
    }
    Ok(databases)
}
