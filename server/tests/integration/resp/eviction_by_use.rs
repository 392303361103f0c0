//! Eviction by use on real nodes: what stays in a full cache under each policy, and the hit ratio beside Valkey.

use super::{
    Redis,
    bounded::{connect, described, run, start},
    valkey::Valkey,
};
use crate::cluster::wait_until;
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};

/// Sends a command for each name, with the name for `{key}` and 1,000 bytes for `{value}`. All must succeed.
fn write_each(redis: &mut Redis, template: &str, names: impl IntoIterator<Item = impl ToString>) {
    let template = template.replace("{value}", &"v".repeat(1_000));
    let commands: Vec<String> = names.into_iter().map(|name| template.replace("{key}", &name.to_string())).collect();
    for commands in commands.chunks(20) {
        let replies = redis.pipeline(commands);
        assert!(replies.iter().all(|reply| reply.starts_with(['+', ':'])), "{template:.30} gave {replies:?}");
    }
}

/// By a scan, which uses no key.
fn count(redis: &mut Redis, pattern: &str) -> usize {
    super::strings(&redis.call(&format!("KEYS {pattern}"))).len()
}

#[tokio::test]
async fn keys_that_are_used_in_any_way_outlive_unused_ones_that_expire_later() {
    let cluster = start(1).await;
    run(&cluster, "keyspace create cache --max-bytes 256KiB").await.ok();
    let client = connect(&cluster);
    let mut redis = Redis::connect(&cluster.nodes[0], 1);
    let ways = ["get", "mget", "multi", "script", "library"];
    write_each(&mut redis, "SET hot:{key} {value} EX 600", ways);
    redis.pipeline(&["SET hot:counter 0 EX 600", "HSET hot:hash f 0", "EXPIRE hot:hash 600"]);
    for round in 0..30 {
        write_each(&mut redis, "SET cold:{key} {value} EX 86400", 20 * round..20 * (round + 1));
        redis.expect("GET hot:get", "$1000");
        redis.expect("MGET hot:mget absent", "*2 $1000");
        assert!(redis.exec(&["GET hot:multi", "SET written 1"]).starts_with("*2 $1000"));
        redis.expect("EVAL return\tredis.call('get',KEYS[1]) 1 hot:script", "$1000");
        assert!(client.keyspace("cache").get("hot:library").await.unwrap().entry.is_some());
        assert_eq!(redis.call("INCR hot:counter"), format!(":{}", round + 1));
        assert_eq!(redis.call("HINCRBY hot:hash f 1"), format!(":{}", round + 1));
    }
    assert_eq!(count(&mut redis, "cold:?"), 0);

    write_each(&mut redis, "SET session:{key} {value} EX 300", 0..10);
    write_each(&mut redis, "SET later:{key} {value} EX 86400", 0..20);
    run(&cluster, "keyspace alter cache --max-bytes 128KiB").await.ok();
    let used_bytes = async || described(&cluster, "cache").await["used_bytes"].as_u64();
    wait_until("the lower bound", async || used_bytes().await.filter(|bytes| *bytes <= 128 << 10)).await;
    assert_eq!([count(&mut redis, "hot:*"), count(&mut redis, "session:*")], [7, 10]);
}

/// With one replica of each shard, reads are local, forwarded, or logged in both shards, depending on the node.
#[tokio::test]
async fn inspected_keys_are_evicted_before_those_that_were_read() {
    let cluster = start(3).await;
    run(&cluster, "keyspace create cache --replicas 1 --shard-by hash:2 --max-bytes 1MiB").await.ok();
    let mut redis = Redis::connect(&cluster.nodes[0], 1);
    let names = |prefix: &str, count: usize| Vec::from_iter((0..count).map(|at| format!("{prefix}:{at}")));
    let cold = names("cold", 200);
    for keys in [&names("read", 10), &names("touched", 10), &cold] {
        write_each(&mut redis, "SET {key} {value} EX 600", keys);
    }
    for _ in 0..3 {
        write_each(&mut redis, "STRLEN {key}", names("read", 10));
    }
    for node in &cluster.nodes {
        let mut tool = Redis::connect(node, 1);
        tool.expect("CLIENT NO-TOUCH ON", "+OK");
        tool.expect(&format!("TOUCH {}", names("touched", 10).join(" ")), ":10");
    }
    for node in &cluster.nodes {
        let mut tool = Redis::connect(node, 1);
        for command in ["TYPE {key}", "TTL {key}", "EXISTS {key}"] {
            write_each(&mut tool, command, &cold);
        }
        tool.expect(&format!("EXISTS {}", cold.join(" ")), ":200");
        assert!(tool.exec(&Vec::from_iter(cold.iter().map(|key| format!("TYPE {key}")))).starts_with("*200"));
        tool.expect("CLIENT NO-TOUCH ON", "+OK");
        tool.expect(&format!("MGET {}", cold.join(" ")), "*200 $1000");
        let replies = tool.pipeline(&Vec::from_iter(cold.iter().map(|key| format!("GET {key}"))));
        assert!(replies.iter().all(|reply| reply.starts_with("$1000")));
    }
    run(&cluster, "keyspace alter cache --max-bytes 160KiB").await.ok();
    let used_bytes = async || described(&cluster, "cache").await["used_bytes"].as_u64();
    wait_until("the lower bound", async || used_bytes().await.filter(|bytes| *bytes <= 160 << 10)).await;
    assert_eq!([count(&mut redis, "read:*"), count(&mut redis, "touched:*")], [10, 10]);
}

#[tokio::test]
async fn policy_changes_on_a_full_keyspace_and_replacing_rows_evicts_none() {
    let cluster = start(1).await;
    run(&cluster, "keyspace create cache --max-bytes 64KiB").await.ok();
    let mut redis = Redis::connect(&cluster.nodes[0], 1);
    let large = "v".repeat(40_000);
    write_each(&mut redis, "SET plain:{key} {value}", 0..10);
    write_each(&mut redis, "SET added:{key} {value} NX EX 600", 0..5);
    for _ in 0..2 {
        redis.expect(&format!("SET large {large} EX 600"), "+OK");
    }
    assert_eq!(described(&cluster, "cache").await["evictions"], 0);
    redis.expect("DEL large", ":1");
    write_each(&mut redis, "SET added:{key} {value} NX EX 600", 5..48);
    let page = format!("SET page {} EX 600", &large[..20_000]);
    redis.expect(&page, "-OOM");

    run(&cluster, "keyspace alter cache --eviction volatile-lru").await.ok();
    redis.wait_for(&page, "+OK");
    write_each(&mut redis, "SET added:{key} {value} NX EX 600", 50..150);
    assert_eq!(count(&mut redis, "plain:*"), 10);
    let too_large = format!("HSET whole f {}", "v".repeat(56_000));
    redis.expect(&too_large, "-OOM");

    run(&cluster, "keyspace alter cache --eviction allkeys-lru").await.ok();
    redis.wait_for(&too_large, ":1");
    write_each(&mut redis, "HSET hash:{key} f {value}", 0..200);
    assert!((1..64).contains(&count(&mut redis, "hash:*")));
}

const KEYS: usize = 50_000;
const ROUNDS: usize = 4_000;
const READS_PER_ROUND: usize = 50;

/// Cache-aside with zipf keys and three times to live. Every `shift_rounds`, other keys become the popular ones.
/// Returns the hit ratio after the first quarter, and the average number of rows.
fn cache_aside(redis: &mut Redis, shift_rounds: usize) -> (f64, usize) {
    let mut total = 0.0;
    let mut cumulative = Vec::new();
    for rank in 1..=KEYS {
        total += (rank as f64).powf(-0.99);
        cumulative.push(total);
    }
    let mut random = SmallRng::seed_from_u64(1);
    let value = "v".repeat(1_000);
    let mut misses = 0;
    let mut sizes = Vec::new();
    redis.expect("FLUSHDB", "+OK");
    for round in 0..ROUNDS {
        let mut keys = Vec::new();
        for _ in 0..READS_PER_ROUND {
            let point = total * f64::from(random.next_u32()) / f64::from(u32::MAX);
            keys.push(cumulative.partition_point(|sum| *sum < point) + round / shift_rounds * KEYS);
        }
        let gets: Vec<String> = keys.iter().map(|key| format!("GET k{key:06}")).collect();
        let missed = keys.iter().zip(redis.pipeline(&gets)).filter(|(_, reply)| reply == "$-1");
        let sets: Vec<String> =
            missed.map(|(key, _)| format!("SET k{key:06} {value} EX {}", [600, 3_600, 86_400][*key % 3])).collect();
        assert!(redis.pipeline(&sets).iter().all(|reply| reply == "+OK"));
        if round >= ROUNDS / 4 {
            misses += sets.len();
            if round.is_multiple_of(100) {
                sizes.push(redis.call("DBSIZE")[1..].parse::<usize>().unwrap());
            }
        }
    }
    let reads = (ROUNDS - ROUNDS / 4) * READS_PER_ROUND;
    (1.0 - misses as f64 / reads as f64, sizes.iter().sum::<usize>() / sizes.len())
}

#[tokio::test]
#[ignore = "compares hit ratios over millions of reads: ./dev cache"]
async fn hit_ratio_is_at_least_that_of_valkey_with_as_many_rows() {
    let cluster = start(1).await;
    run(&cluster, "keyspace alter default --max-bytes 3MiB").await.ok();
    run(&cluster, "keyspace create cache --shard-by hash:4 --leaders spread --max-bytes 3MiB").await.ok();
    let valkey = Valkey::start(&cluster);
    let mut reference = valkey.connect().await;
    reference.expect("CONFIG SET maxmemory-policy allkeys-lru", "+OK");
    for (case, db, shift_rounds) in [("one shard", 0, ROUNDS), ("four shards", 1, ROUNDS), ("shifting", 0, ROUNDS / 4)]
    {
        let (ours, rows) = cache_aside(&mut Redis::connect(&cluster.nodes[0], db), shift_rounds);
        // Valkey's limit includes its own overhead, so it is raised until as many rows fit.
        let mut memory = 1_000 * rows;
        let (theirs, their_rows) = loop {
            reference.expect(&format!("CONFIG SET maxmemory {memory}"), "+OK");
            let (ratio, held) = cache_aside(&mut reference, shift_rounds);
            if held >= rows {
                break (ratio, held);
            }
            memory += 1_100 * (rows - held + 10);
        };
        println!("{case}: hit ratio {ours:.3} with {rows} rows; Valkey {theirs:.3} with {their_rows}");
        assert!(ours >= theirs, "{case}");
    }
}
