//! Bounded keyspaces on real nodes: eviction, what is never evicted, the default time to live, and their settings.

use super::Redis;
use crate::{
    cluster::{
        Cluster, FAST_ELECTIONS, Kvd, WAIT_TIMEOUT, calls, first_data_replica, http,
        program::{Run, kvctl},
        wait_until,
    },
    flight,
    one_full_disk::FreeSpace,
};
use futures::future::try_join_all;
use kvorum_client::{
    Client, Effect, FailureKind, Options,
    cache::{CacheOptions, Strategy},
    txn::TxnError,
};
use serde_json::Value;
use std::{fs, ops::Range, path::Path, time::Duration};
use tonic::{Code, Request};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const DAY: Duration = Duration::from_secs(86_400);

/// A busy machine must not turn into an error reply.
const CONFIGURATION: &str =
    "[limits]\nrequest_timeout_default = \"30s\"\n[redis]\ndatabases = [\"default\", \"cache\"]\n";

/// How redis-py extends a lock. Tabs, because a space would end the word.
const EXTEND: &str = "if\tredis.call('get',KEYS[1])==ARGV[1]\tthen\treturn\tredis.call('pexpire',KEYS[1],900000)\tend";

/// A fixed-window rate limiter.
const HIT: &str = "if\tredis.call('incr',KEYS[1])==1\tthen\tredis.call('expire',KEYS[1],600)\tend\treturn\t1";

pub(super) async fn start(nodes: u64) -> Cluster {
    Cluster::start_with(nodes, |_| format!("{FAST_ELECTIONS}{CONFIGURATION}")).await
}

pub(super) async fn run(cluster: &Cluster, line: &str) -> Run {
    kvctl(cluster, &line.split(' ').chain(["--timeout", "30s"]).collect::<Vec<_>>()).await
}

pub(super) fn connect(cluster: &Cluster) -> Client {
    Client::new(cluster.endpoints(), Options { timeout: WAIT_TIMEOUT, ..Options::default() }).unwrap()
}

pub(super) async fn described(cluster: &Cluster, keyspace: &str) -> Value {
    run(cluster, &format!("keyspace describe {keyspace} -o json")).await.ok().json()["bound"].clone()
}

/// The sum of a metric's series on one node.
pub(super) fn metric(node: &Kvd, name: &str) -> u64 {
    // One attempt has only a few seconds.
    let (_, page) = (0..5).find_map(|_| http(node.ports.admin, "/metrics")).unwrap();
    let series = page.lines().filter(|line| line.split([' ', '{']).next() == Some(name));
    series.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

pub(super) fn info(redis: &mut Redis, field: &str) -> String {
    let text = redis.call("INFO memory stats");
    text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).unwrap().to_owned()
}

fn integer(redis: &mut Redis, command: &str) -> i64 {
    let reply = redis.call(command);
    reply[1..].parse().unwrap_or_else(|_| panic!("{command} gave {reply}"))
}

async fn count_keys(client: &Client, keyspace: &str) -> u64 {
    let mut entries = client.keyspace(keyspace).scan().keys_only().await.unwrap();
    let mut count = 0;
    while entries.next().await.unwrap().is_some() {
        count += 1;
    }
    count
}

/// Puts values of 1 KiB that `safe` may evict.
async fn put_all(client: &Client, keyspace: &str, prefix: &str, numbers: Range<u64>) {
    let keyspace = client.keyspace(keyspace);
    let value = "v".repeat(KIB as usize);
    let numbers: Vec<u64> = numbers.collect();
    for numbers in numbers.chunks(200) {
        let puts = numbers
            .iter()
            .map(|number| keyspace.put(format!("{prefix}{number}"), value.clone()).ttl(DAY).into_future());
        try_join_all(puts).await.unwrap();
    }
}

/// Sets values of 1 KiB that `safe` may evict. A write that a change of leaders leaves in doubt is repeated.
pub(super) fn set_all(redis: &mut Redis, prefix: &str, numbers: Range<u64>) {
    let value = "v".repeat(KIB as usize);
    let commands: Vec<String> = numbers.map(|number| format!("SET {prefix}{number} {value} EX 86400")).collect();
    for commands in commands.chunks(50) {
        for (command, reply) in commands.iter().zip(redis.pipeline(commands)) {
            assert!(!reply.starts_with("-OOM"), "{reply}");
            if reply != "+OK" {
                redis.wait_for(command, "+OK");
            }
        }
    }
}

/// Waits until all replicas hold the same, which must be most of the bound and no more. Returns their evictions.
async fn agreed_evictions(cluster: &Cluster, max_bytes: u64) -> u64 {
    wait_until("replicas that agree", async || {
        let mut all = Vec::new();
        for node in &cluster.nodes {
            let used = metric(node, "kv_keyspace_used_bytes");
            assert!(used <= max_bytes, "node {} holds {used} bytes", node.id);
            all.push((used, metric(node, "kv_keyspace_evictions_total")));
        }
        let (used, evictions) = all[0];
        (used > max_bytes / 2 && all.iter().all(|other| *other == all[0])).then_some(evictions)
    })
    .await
}

#[tokio::test]
async fn cache_keeps_its_size_its_locks_and_its_queues_across_a_kill() {
    const BOUND: u64 = 256 * KIB;
    let mut cluster = start(3).await;
    run(&cluster, "keyspace update default --max-bytes 256KiB").await.ok();
    let client = connect(&cluster);
    let leader = cluster.leader().await;
    let mut redis = Redis::connect(cluster.node(leader % 3 + 1), 0);
    for acquire in ["SET lock me NX PX 600000", "SET extended me NX PX 600000", "SET untimed me NX"] {
        redis.wait_until(acquire, |reply| reply == "+OK" || reply == "$-1");
    }
    redis.wait_for(&format!("EVAL {EXTEND} 1 extended me"), ":1");
    redis.wait_for(&format!("EVAL {HIT} 1 hits"), ":1");
    redis.wait_for("RPUSH jobs first", ":");
    redis.wait_for("INCR job-id", ":");
    redis.wait_for("SET setting 1", "+OK");
    redis.wait_for("SET tracked 1 EX 86400", "+OK");
    let mut tracker = Redis::connect(cluster.node(leader), 0);
    tracker.pipeline(&["HELLO 3", "CLIENT TRACKING ON"]);
    tracker.wait_for("GET tracked", "$1 1");
    let options = CacheOptions::new(Strategy::ReadThrough, Duration::from_secs(600));
    let near = client.keyspace("default").near_cache(options).await.unwrap();
    assert!(near.get("tracked").await.unwrap().value.is_some());

    put_all(&client, "default", "a", 0..1_000).await;
    redis.write_until_evicted("tracked");
    assert!(tracker.read().starts_with(">2 $10 invalidate"));
    wait_until("the near cache's miss", async || near.get("tracked").await.ok()?.value.is_none().then_some(())).await;
    assert!(agreed_evictions(&cluster, BOUND).await > 0);

    cluster.node(leader).kill();
    set_all(&mut redis, "b", 0..1_000);
    cluster.node(leader).start();
    cluster.node(leader).ready().await;
    put_all(&client, "default", "c", 0..500).await;
    let evictions = agreed_evictions(&cluster, BOUND).await;
    assert!(evictions >= 2_500 - BOUND / KIB, "{evictions}");

    for node in &cluster.nodes {
        let mut redis = Redis::connect(node, 0);
        redis.wait_for("MGET lock extended untimed a0 b0", "*5 $2 me $2 me $2 me $-1 $-1");
        redis.wait_for("EXISTS hits job-id setting", ":3");
        redis.wait_for("LINDEX jobs 0", "$5 first");
        redis.wait_for("STRLEN c499", ":1024");
        redis.expect("CONFIG GET maxmemory*", "*4 $9 maxmemory $6 262144 $16 maxmemory-policy $12 volatile-lru");
        assert_eq!(info(&mut redis, "maxmemory"), "262144");
        assert_eq!(info(&mut redis, "maxmemory_policy"), "volatile-lru");
        assert_eq!(info(&mut redis, "kvorum_eviction"), "safe");
        assert_eq!(info(&mut redis, "evicted_keys"), evictions.to_string());
        assert_eq!(info(&mut redis, "used_memory"), metric(node, "kv_keyspace_used_bytes").to_string());
    }
    let keys = count_keys(&client, "default").await;
    assert!((BOUND / KIB / 2..=BOUND / KIB).contains(&keys), "{keys} keys");
}

#[tokio::test]
async fn import_reports_the_rows_that_it_evicted() {
    let cluster = start(1).await;
    run(&cluster, "keyspace create cache --max-bytes 64KiB --eviction allkeys-lru").await.ok();
    let client = connect(&cluster);
    let folder = tempfile::TempDir::new().unwrap();
    let path = folder.path().join("rows.csv");
    let rows: Vec<String> = (0..2_000).map(|id| id.to_string()).collect();
    fs::write(&path, format!("id\n{}\n", rows.join("\n"))).unwrap();
    let import = format!("-k cache import {} --key {{id}} --batch 32 -o json", path.display());
    let first = run(&cluster, &import).await;
    assert!(first.code == 1 && first.err.contains("imported rows may be missing"), "{first:?}");
    assert_eq!(first.json()["evicted"], 2_000 - count_keys(&client, "cache").await);
    run(&cluster, &format!("{import} --lenient")).await.ok();

    run(&cluster, "keyspace alter cache --max-bytes 1MiB").await.ok();
    let second = run(&cluster, &import).await.ok();
    assert_eq!(second.json()["evicted"], 0, "{second:?}");
}

#[tokio::test]
async fn write_is_refused_in_every_protocol_when_nothing_can_be_evicted() {
    let cluster = start(1).await;
    let node = &cluster.nodes[0];
    run(&cluster, "keyspace create cache --max-bytes 64KiB").await.ok();
    let mut redis = Redis::connect(node, 1);
    let field = "f".repeat(KIB as usize);
    let stored = (0..64).take_while(|number| redis.call(&format!("HSET h{number} f {field}")) == ":1").count();
    assert!((50..64).contains(&stored), "{stored} hashes");
    redis.expect(&format!("HSET more f {field}{field}"), "-OOM");

    let large = "v".repeat(8 * KIB as usize);
    let refused = calls::refusal(node.kv().put(calls::put_in("cache", "large", &large)).await);
    assert_eq!((refused.code, refused.reason.as_str()), (Code::ResourceExhausted, "OUT_OF_MEMORY"));
    assert_eq!((refused.effect(), refused.metadata["retry"].as_str()), ("none", "never"));
    let client = connect(&cluster);
    let put = client.keyspace("cache").put("large", large.clone()).await.unwrap_err();
    let across = client.transaction().put("default", "other", "1").put("cache", "large", large.clone());
    for error in [TxnError::from(put), across.await.unwrap_err()] {
        let failure = error.failure().unwrap();
        assert_eq!(failure.reason, "OUT_OF_MEMORY");
        assert_eq!((failure.kind, failure.effect), (FailureKind::Request, Effect::None));
    }
    assert!(client.keyspace("default").get("other").await.unwrap().entry.is_none());
    let loaded = flight::put_row(node.channel(), "cache", Request::new(["large", large.as_str()])).await;
    assert_eq!(calls::refusal(loaded).reason, "OUT_OF_MEMORY");
    assert!(metric(node, "kv_consensus_out_of_memory_total") >= 4);

    // The writes of one pipeline share a log entry, and only the one that does not fit fails.
    redis.expect("DEL h0", ":1");
    let replies = redis.pipeline(&["SET a 1", &format!("SET large {large}"), "HSET b f 1", "SET c 1", "EXISTS a b c"]);
    assert!(replies[1].starts_with("-OOM") && replies[1].contains("allkeys-lru"), "{replies:?}");
    assert_eq!([&replies[0], &replies[2], &replies[3], &replies[4]], ["+OK", ":1", "+OK", ":3"]);

    redis.expect("DEL h1 h2 h3 h4 h5 h6 h7 h8 h9", ":9");
    redis.expect(&format!("SET large {large}"), "+OK");
    redis.expect("EXISTS h10", ":1");
    assert!(client.keyspace("cache").grant_lease(WAIT_TIMEOUT).await.unwrap_err().to_string().contains("no leases"));

    Box::pin(strings_get_the_default_time_to_live(&cluster)).await;
}

async fn strings_get_the_default_time_to_live(cluster: &Cluster) {
    let node = &cluster.nodes[0];
    let mut redis = Redis::connect(node, 1);
    redis.expect("TTL large", ":-1");
    run(cluster, "keyspace alter cache --max-bytes off --default-ttl 1h").await.ok();
    redis.expect("CONFIG GET maxmemory*", "*4 $9 maxmemory $1 0 $16 maxmemory-policy $10 noeviction");
    let client = connect(cluster);
    node.kv().put(calls::put_in("cache", "unary", "v")).await.unwrap();
    client.keyspace("cache").put("framed", "v").await.unwrap();
    client.transaction().put("cache", "txn", "v").await.unwrap();
    flight::put_row(node.channel(), "cache", Request::new(["flight", "v"])).await.unwrap();
    redis.pipeline(&["SET redis v", "INCR counter", "SET own v EX 86400", "RPUSH list v"]);
    for key in ["unary", "framed", "txn", "flight", "redis", "counter"] {
        assert!((3_000..=3_601).contains(&integer(&mut redis, &format!("TTL {key}"))), "{key}");
    }
    assert!(integer(&mut redis, "TTL own") > 80_000);
    redis.expect("TTL list", ":-1");

    run(cluster, "keyspace alter cache --default-ttl off").await.ok();
    assert_eq!(redis.pipeline(&["SET redis v", "TTL redis"]), ["+OK", ":-1"]);
    assert_eq!(described(cluster, "cache").await, Value::Null);
}

#[tokio::test]
async fn existing_rows_are_bounded_also_while_hibernated_or_on_a_full_disk() {
    let space = FreeSpace::plenty();
    let mut cluster = Cluster::start_with(1, |id| space.configuration(id)).await;
    cluster.node(1).kill();
    cluster.node(1).hibernate_after = "1s";
    cluster.node(1).start();
    cluster.node(1).ready().await;
    let node = &cluster.nodes[0];
    let mut redis = Redis::connect(node, 0);
    // More rows than one step counts.
    for batch in 0..10 {
        let commands: Vec<String> = (0..500).map(|number| format!("SET k{batch}-{number} v EX 86400")).collect();
        assert!(redis.pipeline(&commands).iter().all(|reply| reply == "+OK"));
    }
    redis.expect("SET kept v", "+OK");
    redis.expect(&format!("RPUSH jobs{}", format!(" {}", "j".repeat(100)).repeat(400)), ":400");
    let shrunk_to = async |max_bytes: u64| {
        let is_shrunk = async || {
            let bound = described(&cluster, "default").await;
            bound["shards"][0]["counting"] == false && bound["used_bytes"].as_u64().unwrap() <= max_bytes
        };
        wait_until("the bound", async || is_shrunk().await.then_some(())).await;
    };

    run(&cluster, "keyspace alter default --max-bytes 256KiB").await.ok();
    shrunk_to(256 * KIB).await;
    let is_hibernated = async || first_data_replica(&node.status().await).is_some_and(|it| it.role == "closed");
    wait_until("hibernation", async || is_hibernated().await.then_some(())).await;
    run(&cluster, "keyspace alter default --max-bytes 128KiB").await.ok();
    shrunk_to(128 * KIB).await;
    assert_eq!(redis.pipeline(&["TTL kept", "LLEN jobs"]), [":-1", ":400"]);

    assert!(metric(node, "kv_storage_collection_pages") > 0);
    space.fill(node, 1_000).await;
    redis.wait_for("DEL jobs", ":");
    wait_until("the sweep", async || (metric(node, "kv_storage_collection_pages") == 0).then_some(())).await;
    run(&cluster, "keyspace alter default --max-bytes 64KiB").await.ok();
    shrunk_to(64 * KIB).await;
    let keys = count_keys(&connect(&cluster), "default").await;
    assert!((500..=1_024).contains(&keys), "{keys} keys");
}

#[tokio::test]
async fn bound_is_declared_in_a_file_follows_the_busy_range_and_refuses_bad_settings() {
    let cluster = start(1).await;
    let path = cluster.root().join("cluster.yaml").display().to_string();
    let apply = async |text: &str| {
        fs::write(&path, text).unwrap();
        run(&cluster, &format!("apply -f {path}")).await
    };
    let cache = "cache: {split-at: [m], value-bytes-max: 4KiB, max-bytes: 512KiB, default-ttl: 7d}";
    apply(&format!("keyspaces:\n  carts: {{mode: ap}}\n  {cache}\n")).await.ok();
    let dump = run(&cluster, "dump").await.ok().out;
    assert!(dump.contains("512KiB") && dump.contains("7d"), "{dump}");
    assert_eq!(apply(&dump).await.ok().out, "no changes\n");
    apply("keyspaces:\n  cache: {max-bytes: 100KiB}\n").await.refused(&["at least 128KiB"]);

    let client = connect(&cluster);
    let mut redis = Redis::connect(&cluster.nodes[0], 1);
    let mut fill_until = async |prefix: &str, shard: usize, share_min: u64| {
        let deadline = tokio::time::Instant::now() + WAIT_TIMEOUT;
        for round in 0.. {
            set_all(&mut redis, prefix, 100 * round..100 * (round + 1));
            let description = client.admin().describe_bound("cache").await.unwrap();
            if description.shards[shard].used_bytes >= share_min {
                return;
            }
            assert!(tokio::time::Instant::now() < deadline, "{description:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    fill_until("a", 0, 350 * KIB).await;
    fill_until("z", 1, 150 * KIB).await;
    let text = run(&cluster, "keyspace describe cache").await.ok().out;
    assert!(text.contains("at most 512.0 KiB, default TTL 7d") && text.contains("EVICTED"), "{text}");

    run(&cluster, "keyspace alter carts --max-bytes 1MiB").await.refused(&["mode cp"]);
    run(&cluster, "keyspace create other --mode ap --max-bytes 1MiB").await.refused(&["--max-bytes", "mode cp"]);
    run(&cluster, "keyspace create other --shard-by hash:8 --max-bytes 64KiB").await.refused(&["at least 512KiB"]);
    run(&cluster, "keyspace alter cache --max-bytes 0").await.refused(&["or off"]);
    run(&cluster, "keyspace alter cache --default-ttl 60").await.refused(&["no unit"]);
    run(&cluster, "keyspace describe other").await.code_is(3);
    let lease = client.keyspace("default").grant_lease(Duration::from_secs(600)).await.unwrap();
    run(&cluster, "keyspace alter default --max-bytes 1MiB").await.refused(&["kvctl lease list"]);
    client.keyspace("default").revoke_lease(lease.id).await.unwrap();
    run(&cluster, "keyspace alter default --max-bytes 1MiB").await.ok();
}

fn directory_bytes(path: &Path) -> u64 {
    let mut bytes = 0;
    for entry in fs::read_dir(path).unwrap().flatten() {
        // The engine may delete a file meanwhile.
        let Ok(metadata) = entry.metadata() else { continue };
        bytes += if metadata.is_dir() { directory_bytes(&entry.path()) } else { metadata.len() };
    }
    bytes
}

#[tokio::test]
#[ignore = "writes 1 GiB: ./dev cache"]
async fn keyspace_of_64_mib_takes_1_gib_and_stays_at_its_size() {
    use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};
    const VALUE_BYTES: u64 = 16 * KIB;
    const AT_ONCE: u64 = 64;
    let cluster = start(1).await;
    let node = &cluster.nodes[0];
    run(&cluster, "keyspace create cache --shard-by hash:4 --max-bytes 64MiB --eviction allkeys-lru").await.ok();
    let client = connect(&cluster);
    let cache = client.keyspace("cache");
    let mut random = SmallRng::seed_from_u64(1);
    let mut engine_bytes_max = 0;
    for round in 0..1_024 * MIB / VALUE_BYTES / AT_ONCE {
        let mut puts = Vec::new();
        for number in 0..AT_ONCE {
            // Random, so that the engine cannot compress it.
            let mut value = vec![0; VALUE_BYTES as usize];
            random.fill_bytes(&mut value);
            puts.push(cache.put(format!("k{round}-{number}"), value).into_future());
        }
        try_join_all(puts).await.unwrap();
        if round % 16 == 0 {
            assert!(metric(node, "kv_keyspace_used_bytes") <= 64 * MIB);
            engine_bytes_max = engine_bytes_max.max(metric(node, "kv_storage_engine_disk_bytes"));
        }
    }
    let evictions = agreed_evictions(&cluster, 64 * MIB).await;
    let keys = count_keys(&client, "cache").await;
    assert_eq!(keys + evictions, 1_024 * MIB / VALUE_BYTES);
    assert!(keys * VALUE_BYTES <= 64 * MIB, "{keys} keys");
    let journal = directory_bytes(&node.data().join("journal"));
    let rest = directory_bytes(&node.data()) - journal;
    println!("{keys} keys; bytes of the engine: at most {engine_bytes_max}, now {rest}; of the journal: {journal}");
    assert!(engine_bytes_max < 512 * MIB, "the engine held {engine_bytes_max} bytes");
}
