//! What a bounded keyspace shows its users, on real nodes: no time to live, its eviction policy and its hit ratio.

use super::{
    Redis,
    bounded::{connect, described, info, metric, run, set_all, start},
};
use crate::{backup::destination, cluster::calls};
use std::fs;

/// Sets a limiter's window only if it has none. Tabs, because a space would end the word.
const LIMIT: &str = "redis.call('incr',KEYS[1])\treturn\tredis.call('expire',KEYS[1],600,'NX')";

fn assert_no_time_to_live(redis: &mut Redis) {
    let limit = format!("EVAL {LIMIT} 1 n");
    let steps = [
        ("SET a 1", "+OK"),
        ("PERSIST a", ":0"),
        ("EXPIRE a 600 XX", ":0"),
        ("EXPIRE a 600 NX", ":1"),
        ("EXPIRE a 600 NX", ":0"),
        ("PERSIST a", ":1"),
        ("EXPIRE a 600 GT", ":0"),
        ("GETEX a EX 600", "$1 1"),
        ("GETEX a PERSIST", "$1 1"),
        ("SET a 2 KEEPTTL", "+OK"),
        ("INCR a", ":3"),
        ("APPEND a 0", ":2"),
        ("RENAME a z", "+OK"),
        ("COPY z b", ":1"),
        ("TTL b", ":-1"),
        ("PEXPIRETIME z", ":-1"),
        ("INCR n", ":1"),
        (limit.as_str(), ":1"),
        (limit.as_str(), ":0"),
        ("DEL b n z", ":3"),
    ];
    for (command, reply) in steps {
        assert_eq!(redis.call(command), reply, "{command}");
    }
}

#[tokio::test]
async fn every_node_shows_no_time_to_live_and_the_hits_of_all_protocols() {
    let cluster = start(3).await;
    // With one replica, two nodes must forward.
    run(&cluster, "keyspace create cache --replicas 1 --split-at m --max-bytes 1MiB").await.ok();
    let client = connect(&cluster);
    let cache = client.keyspace("cache");
    cache.put("k", "v").await.unwrap();
    assert_eq!(cache.get("k").await.unwrap().entry.unwrap().expires_ms, None);
    assert!(cache.get("absent").await.unwrap().entry.is_none());
    client.keyspace("default").get("absent").await.unwrap();
    for node in &cluster.nodes {
        node.kv().get(calls::get_from("cache", "k")).await.unwrap();
        let mut redis = Redis::connect(node, 1);
        redis.expect("GET k", "$1 v");
        redis.expect("HGET absent f", "$-1");
        redis.expect("APPEND log x", ":");
    }
    let bound = described(&cluster, "cache").await;
    assert_eq!([bound["hits"].as_u64(), bound["misses"].as_u64()], [Some(7), Some(4)]);
    assert_eq!(cluster.nodes.iter().map(|node| metric(node, "kv_keyspace_lookups_total")).sum::<u64>(), 11);
    // `INFO` does not wait for a slow node.
    let has_all = |text: &str| text.contains("keyspace_hits:7\r\nkeyspace_misses:4\r\n");
    Redis::connect(&cluster.nodes[0], 1).wait_until("INFO stats", has_all);

    for node in &cluster.nodes {
        assert_no_time_to_live(&mut Redis::connect(node, 1));
    }
}

#[tokio::test]
async fn policy_survives_cluster_files_and_backups() {
    let cluster = start(1).await;
    run(&cluster, "keyspace create cache --eviction allkeys-lru").await.refused(&["max-bytes"]);
    run(&cluster, "keyspace create cache --mode ap --eviction allkeys-lru").await.refused(&["mode cp"]);
    run(&cluster, "keyspace create cache --max-bytes 1MiB --eviction lfu").await.refused(&["volatile-ttl"]);
    run(&cluster, "keyspace alter default --eviction noeviction").await.refused(&["max-bytes"]);
    run(&cluster, "keyspace alter default --max-bytes 1MiB --eviction noeviction").await.ok();
    let mut redis = Redis::connect(&cluster.nodes[0], 0);
    redis.expect("CONFIG GET maxmemory-policy", "*2 $16 maxmemory-policy $10 noeviction");
    set_all(&mut redis, "k", 0..100);

    let path = cluster.root().join("cluster.yaml").display().to_string();
    let apply = async |text: &str| {
        fs::write(&path, text).unwrap();
        run(&cluster, &format!("apply -f {path}")).await
    };
    let dump = run(&cluster, "dump").await.ok().out;
    assert_eq!(apply(&dump).await.ok().out, "no changes\n");
    run(&cluster, "keyspace alter default --max-bytes off").await.ok();
    apply("keyspaces:\n  default: {eviction: volatile-lru}\n").await.refused(&["max-bytes"]);
    assert!(run(&cluster, "keyspace alter default --max-bytes 1MiB").await.ok().out.contains("eviction safe"));
    apply(&dump).await.ok();
    assert_eq!(info(&mut redis, "maxmemory_policy"), "noeviction");

    let place = destination(&cluster);
    run(&cluster, &format!("-k default backup create {place}")).await.ok();
    run(&cluster, &format!("-k default backup restore {place} --as cache")).await.ok();
    assert_eq!(described(&cluster, "cache").await["eviction"], "noeviction");
}

#[tokio::test]
async fn policy_survives_a_split() {
    let cluster = start(1).await;
    run(&cluster, "keyspace create cache --max-bytes 1MiB --eviction noeviction").await.ok();
    let mut redis = Redis::connect(&cluster.nodes[0], 1);
    set_all(&mut redis, "a", 0..100);
    set_all(&mut redis, "z", 0..100);
    let parent = described(&cluster, "cache").await["shards"][0]["id"].as_u64().unwrap();
    run(&cluster, &format!("shard split cache/{parent} --at m")).await.ok();
    assert_eq!(described(&cluster, "cache").await["eviction"], "noeviction");
    set_all(&mut redis, "a", 100..101);
    set_all(&mut redis, "z", 100..101);

    redis.wait_for("DBSIZE", ":202");
    run(&cluster, "keyspace alter cache --max-bytes 128KiB --eviction safe").await.ok();
    redis.wait_until("DBSIZE", |reply| reply[1..].parse::<u64>().is_ok_and(|keys| keys < 128));
}
