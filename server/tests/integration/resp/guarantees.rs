//! What Valkey cannot be the model for: concurrency, failures, shards, AP keyspaces and Kvorum's limits.

use super::{DATABASES, Redis, start, strings};
use crate::{
    cluster::{Cluster, program::kvctl},
    one_full_disk::FreeSpace,
};
use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
};

#[tokio::test]
async fn deletes_through_a_returned_replica_find_the_keys_that_it_missed() {
    let mut cluster = start(3).await;
    cluster.node(3).stop().await;
    Redis::connect(&cluster.nodes[0], 2).expect("MSET a 1 b 2 c 3", "+OK");
    Redis::connect(&cluster.nodes[0], 3).expect("INCRBY hits 5", ":5");
    // Node 1 has the hints for node 3.
    cluster.node(1).stop().await;
    cluster.node(3).start();
    cluster.node(3).serving().await;
    Redis::connect(&cluster.nodes[2], 2).expect("DEL a", ":1");
    for (db, keyspace) in [(2, "ap"), (3, "counters")] {
        Redis::connect(&cluster.nodes[2], db).expect("FLUSHDB", "+OK");
        assert_eq!(kvctl(&cluster, &["-k", keyspace, "scan", "--level", "quorum", "-q"]).await.ok().out, "");
    }
}

#[tokio::test]
async fn deletes_continue_when_the_quorum_needs_a_full_replica() {
    let space = FreeSpace::plenty();
    let mut cluster = Cluster::start_with(3, |id| format!("{}{DATABASES}", space.configuration(id))).await;
    space.fill(&cluster.nodes[2], 1_000).await;
    Redis::connect(&cluster.nodes[1], 2).wait_for("MSET a 1 b 2 c 3", "+OK");
    cluster.node(1).stop().await;
    // The full replica lacks the keys, so it cannot list them.
    Redis::connect(&cluster.nodes[2], 2).expect("FLUSHDB", "-");
    let mut redis = Redis::connect(&cluster.nodes[1], 2);
    redis.expect("DEL a", ":1");
    redis.expect("FLUSHDB", "+OK");
    assert_eq!(kvctl(&cluster, &["-k", "ap", "scan", "--level", "quorum", "-q"]).await.ok().out, "");
}

#[tokio::test]
async fn local_quorum_deletes_need_no_other_zone() {
    let mut cluster = Cluster::prepare(tempfile::tempdir().unwrap(), 3);
    let zonal = "[redis]\ndatabases = [\"zonal\"]\n\
                 [[keyspaces]]\nname = \"zonal\"\nmode = \"ap\"\nwrite_ack = \"local_quorum\"\n";
    let mut configuration = cluster.configuration(zonal);
    for id in 1..=3 {
        configuration = configuration.replace(&format!("\nid = {id}\n"), &format!("\nid = {id}\nzone = \"z{id}\"\n"));
    }
    for node in &mut cluster.nodes {
        node.configure(&format!("zone = \"z{}\"\n{configuration}", node.id));
        node.start();
    }
    for node in &mut cluster.nodes {
        node.ready().await;
    }
    let mut redis = Redis::connect(&cluster.nodes[0], 0);
    redis.wait_for("MSET a 1 b 2", "+OK");
    cluster.node(2).kill();
    cluster.node(3).kill();
    redis.expect("DEL a", ":1");
    redis.expect("FLUSHDB", "+OK");
    redis.expect("DBSIZE", ":0");
}

#[tokio::test]
async fn commands_keep_their_promises_on_every_node() {
    let mut cluster = start(3).await;
    Redis::connect(&cluster.nodes[2], 0).expect("SET shared value", "+OK");
    assert_eq!(kvctl(&cluster, &["get", "shared"]).await.ok().out.trim(), "value");
    pipelines_are_seen_in_order(&cluster);
    hot_keys_lose_no_update(&cluster);
    watch_sees_another_connection(&cluster);
    cursors_work_on_any_node(&cluster);
    limits_are_named(&cluster);
    ap_keyspaces_refuse_what_needs_consensus(&cluster);
    let leader = cluster.leader().await;
    increments_count_once_across_a_leader_kill(&mut cluster, leader);
}

fn number(reply: &str) -> u64 {
    strings(reply).first().map_or(0, |text| text.trim_start_matches(':').parse().unwrap())
}

/// The writer raises keys in one order and the reader reads them in the other, so no value may be below the one before.
fn pipelines_are_seen_in_order(cluster: &Cluster) {
    let mut writer = Redis::connect(&cluster.nodes[0], 1);
    let mut reader = Redis::connect(&cluster.nodes[1], 1);
    thread::scope(|scope| {
        let writing = scope.spawn(move || {
            for round in 1..=30 {
                let sets: Vec<String> = (0..12).map(|key| format!("SET order{key} {round}")).collect();
                assert_eq!(writer.pipeline(&sets), ["+OK"; 12]);
            }
        });
        for count in [3, 12].into_iter().cycle().take_while(|_| !writing.is_finished()) {
            let gets: Vec<String> = (0..count).rev().map(|key| format!("GET order{key}")).collect();
            let values: Vec<u64> = reader.pipeline(&gets).iter().map(|reply| number(reply)).collect();
            assert!(values.is_sorted(), "{values:?}");
        }
    });
}

fn hot_keys_lose_no_update(cluster: &Cluster) {
    let clients = cluster.nodes.iter().cycle().take(6).map(|node| Redis::connect(node, 1));
    thread::scope(|scope| {
        for mut redis in clients {
            scope.spawn(move || {
                for _ in 0..5 {
                    redis.expect("APPEND log x", ":");
                    let replies = redis.pipeline(&["MULTI", "INCR left", "INCR right", "INCR middle", "EXEC"]);
                    let sums = strings(&replies[4]);
                    assert!(sums.len() == 3 && sums.iter().all(|sum| *sum == sums[0]), "{replies:?}");
                }
            });
        }
    });
    let replies = Redis::connect(&cluster.nodes[0], 1).pipeline(&["STRLEN log", "GET left"]);
    assert_eq!(replies, [":30", "$2 30"]);
}

fn watch_sees_another_connection(cluster: &Cluster) {
    let mut watcher = Redis::connect(&cluster.nodes[0], 1);
    let mut other = Redis::connect(&cluster.nodes[2], 1);
    for (write, outcome) in [("SET seat taken", "*-1"), ("SET seat taken", "*-1"), ("GET seat", "*1 +OK")] {
        watcher.expect("WATCH seat", "+OK");
        other.call(write);
        assert_eq!(watcher.pipeline(&["MULTI", "SET ticket mine", "EXEC"])[2], outcome);
    }
    watcher.expect("SET brief 1 PX 30", "+OK");
    other.wait_for("SET brief 2 NX", "+OK");
    other.expect("TTL brief", ":-1");
    let sums =
        watcher.pipeline(&["INCRBYFLOAT f 0.1", "INCRBYFLOAT f 0.2", "INCRBYFLOAT f -1.3", "INCRBYFLOAT f 1e30"]);
    assert_eq!(sums, ["$3 0.1", "$3 0.3", "$2 -1", &format!("$31 1{}", "0".repeat(30))]);
}

fn cursors_work_on_any_node(cluster: &Cluster) {
    for db in [0, 1, 2] {
        let mut nodes: Vec<Redis> = cluster.nodes.iter().map(|node| Redis::connect(node, db)).collect();
        let keys: BTreeSet<String> = (0..60).map(|number| format!("a-long-common-prefix:{number}")).collect();
        nodes[0].pipeline(&keys.iter().map(|key| format!("SET {key} x")).collect::<Vec<_>>());
        nodes.iter_mut().for_each(|redis| redis.wait_for("KEYS a-long*", "*60"));
        for deletes in [false, true] {
            let mut cursor = "0".to_owned();
            let mut seen = Vec::new();
            for turn in 0.. {
                let redis = &mut nodes[turn % 3];
                let reply = redis.call(&format!("SCAN {cursor} MATCH a-long* COUNT 7"));
                let page = strings(&reply);
                seen.extend(page[1..].iter().map(|key| (*key).to_owned()));
                if deletes && page.len() > 1 {
                    redis.expect(&format!("DEL {}", page[1..].join(" ")), ":");
                }
                page[0].clone_into(&mut cursor);
                if cursor == "0" {
                    break;
                }
            }
            assert!(seen.len() == keys.len(), "a key was repeated in database {db}");
            assert_eq!(BTreeSet::from_iter(seen), keys);
        }
    }
}

fn limits_are_named(cluster: &Cluster) {
    let mut redis = Redis::connect(&cluster.nodes[1], 1);
    let long_key = format!("SET {} x", "k".repeat(5_000));
    let large = format!("SET large {}", "v".repeat(1_100_000));
    let replies = redis.pipeline(&["SET one 1", "SET \"\" x", "INCR one", &long_key, "DEL one", &large]);
    assert_eq!([&replies[0], &replies[2], &replies[4]], ["+OK", ":2", ":1"]);
    for (index, cause) in [(1, "empty"), (3, "key_bytes_max"), (5, "value_bytes_max")] {
        assert!(replies[index].starts_with("-ERR") && replies[index].contains(cause), "{}", replies[index]);
    }
    let many = |suffix: &str| (0..1_500).map(|key| format!(" many{key}{suffix}")).collect::<String>();
    redis.pipeline(&(0..1_500).map(|key| format!("SET many{key} x")).collect::<Vec<_>>());
    assert_eq!(strings(&redis.call(&format!("MGET{}", many("")))), ["x"; 1_500]);
    redis.expect(&format!("DEL{}", many("")), ":1500");
    redis.expect("SETRANGE large 500000000 x", "-ERR string exceeds maximum allowed size");
    redis.expect("SETRANGE large 1000000 x", ":1000001");
    redis.expect("LCS large large", "-ERR this needs more than 64 MiB");
    redis.expect(&format!("MGET{}", " large".repeat(100)), "-ERR the reply would exceed 64 MiB");
    redis.expect("GEOADD g 1 1 m", "-ERR unknown command 'GEOADD': Kvorum does not support geospatial indexes");
    redis.expect("FCALL x 0", "-ERR unknown command 'FCALL': Kvorum does not support functions");
    assert!(redis.pipeline(&["MULTI", "SET one 1", "KEYS *", "EXEC"])[3].starts_with("-EXECABORT"));
    assert_eq!(redis.pipeline(&["FLUSHDB", "DBSIZE", "RANDOMKEY", "WAIT 1 0"]), ["+OK", ":0", "$-1", ":1"]);
    assert_eq!(redis.pipeline(&["WAIT 2 100", "WAITAOF 1 1 0"]), [":1", "*2 :1 :1"]);
    for command in ["WAIT 2 0", "WAITAOF 1 2 0"] {
        redis.expect(command, "-ERR a write to sharded is acknowledged with fewer copies");
    }
}

fn ap_keyspaces_refuse_what_needs_consensus(cluster: &Cluster) {
    for (node, db) in [(0, 2), (0, 5), (1, 5), (2, 5)] {
        let mut redis = Redis::connect(&cluster.nodes[node], db);
        let commands =
            ["SET k 1", "SET k 2", "GET k", "MSET k 3 j 4", "MGET k j", "DEL k j i", "GET k", "SETEX k 99 x"];
        assert_eq!(redis.pipeline(&commands), ["+OK", "+OK", "$1 2", "+OK", "*2 $1 3 $1 4", ":2", "$-1", "+OK"]);
        assert!(number(&redis.call("TTL k")) > 0);
        for command in ["SET k 1 NX", "APPEND k x", "GETDEL k", "RENAME k j", "WATCH k", "INCR k"] {
            let reply = redis.call(command).to_lowercase();
            assert!(reply.starts_with("-err") && reply.contains("ap keyspace"), "{command}: {reply}");
        }
        assert!(redis.exec(&["SET k 5", "SET j 5"]).starts_with("-ERR MULTI of several keys needs consensus"));
        assert_eq!(redis.pipeline(&["GET k", "FLUSHDB", "DBSIZE"]), ["$1 x", "+OK", ":0"]);
    }
    let mut counters = Redis::connect(&cluster.nodes[0], 3);
    assert_eq!(counters.pipeline(&["INCR n", "INCRBY n 5", "DECR n", "GET n"]), [":1", ":6", ":5", "$1 5"]);
    Redis::connect(&cluster.nodes[1], 3).wait_for("GET n", "$1 5");
    Redis::connect(&cluster.nodes[0], 4).expect("GET k", "-ERR keyspace siblings merges by siblings");
}

fn increments_count_once_across_a_leader_kill(cluster: &mut Cluster, leader: u64) {
    let survivors: Vec<_> = cluster.nodes.iter().filter(|node| node.id != leader).collect();
    let mut clients: Vec<Redis> = survivors.iter().cycle().take(5).map(|node| Redis::connect(node, 0)).collect();
    let mut observer = clients.remove(0);
    let is_over = &AtomicBool::new(false);
    let unknown = &AtomicU64::new(0);
    let count = move |mut redis: Redis| {
        let mut sums = Vec::new();
        while !is_over.load(Ordering::Relaxed) {
            for reply in redis.pipeline(&["INCR hits"; 3]) {
                match reply.split(' ').next().unwrap() {
                    "-UNKNOWN" => drop(unknown.fetch_add(1, Ordering::Relaxed)),
                    "-TRYAGAIN" => {}
                    sum => sums.push(number(sum)),
                }
            }
        }
        sums
    };
    let mut hits = || Some(observer.call("GET hits")).filter(|reply| reply.starts_with('$')).map(|it| number(&it));
    let sums: Vec<u64> = thread::scope(|scope| {
        let counting: Vec<_> = clients.into_iter().map(|redis| scope.spawn(move || count(redis))).collect();
        while hits() < Some(100) {}
        cluster.node(leader).kill();
        let after_kill = std::iter::repeat_with(&mut hits).flatten().next().unwrap();
        while hits() < Some(after_kill + 100) {}
        is_over.store(true, Ordering::Relaxed);
        counting.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    let acknowledged = sums.len() as u64;
    let total = hits().unwrap();
    assert_eq!(BTreeSet::from_iter(&sums).len(), sums.len(), "two increments returned the same sum");
    assert!((acknowledged..=acknowledged + unknown.load(Ordering::Relaxed)).contains(&total), "{acknowledged} {total}");
}

#[tokio::test]
async fn node_with_a_fast_clock_keeps_times_to_live() {
    let mut cluster = super::start(3).await;
    for db in [0, 2] {
        Redis::connect(&cluster.nodes[1], db).expect("SET old 1 EX 3600", "+OK");
    }
    crate::clocks::reboot_with(&mut cluster, 1, "2h", super::DATABASES);
    crate::clocks::wait_until_degraded(&cluster, 1, "clock_suspect").await;
    for db in [0, 2] {
        let mut redis = Redis::connect(&cluster.nodes[0], db);
        redis.wait_for("TTL old", ":35");
        redis.expect("GET old", "$1 1");
        redis.expect("KEYS *", "*1 $3 old");
        redis.wait_for("SET new 1 EX 600", "+OK");
        Redis::connect(&cluster.nodes[1], db).wait_for("TTL new", ":59");
    }
}

#[tokio::test]
async fn lone_replica_refuses_only_commands_that_need_the_time() {
    let mut cluster = super::start(3).await;
    kvctl(&cluster, &["keyspace", "create", "lone", "--mode", "ap", "--read-level", "one", "--redis-db", "6"])
        .await
        .ok();
    kvctl(&cluster, &["-k", "lone", "put", "old", "1", "--ttl", "1h", "--ack", "all"]).await.ok();
    crate::clocks::reboot_alone(&mut cluster, "2h", DATABASES).await;
    let mut redis = Redis::connect(&cluster.nodes[2], 6);
    redis.expect("MGET old", "*1 $1 1");
    redis.expect("EXISTS old", ":1");
    redis.expect("TTL old", "-TRYAGAIN clock_suspect");
    Redis::connect(&cluster.nodes[2], 0).expect("SET new 1", "-TRYAGAIN clock_suspect");
}

/// The keys are due by the clock of node 3 from the start, and by the other clocks a moment later.
#[tokio::test]
async fn key_that_a_node_with_a_fast_clock_finds_absent_stays_absent() {
    let offset = |id| if id == 3 { "[fault]\nclock_offset = \"300ms\"\n" } else { "" };
    let cluster = Cluster::start_with(3, |id| format!("{}{DATABASES}", offset(id))).await;
    let mut exact = Redis::connect(&cluster.nodes[0], 1);
    let mut fast = Redis::connect(&cluster.nodes[2], 1);
    fast.wait_for("DBSIZE", ":0");
    for key in 0..8 {
        for command in ["DEL #", "EXISTS #", "EVAL return(redis.call('exists',KEYS[1])) 1 #"] {
            exact.expect(&format!("SET {key} v PX 280"), "+OK");
            let reply = fast.exec(&[command.replace('#', &key.to_string())]);
            if reply == "*1 :0" || command.starts_with("DEL") {
                exact.expect(&format!("EXPIRE {key} 3600"), ":0");
            }
        }
    }
}

#[tokio::test]
async fn no_command_finds_a_key_after_its_time() {
    let cluster = start(1).await;
    let mut redis = Redis::connect(&cluster.nodes[0], 0);
    for (command, absent) in [
        ("GET k", "$-1"),
        ("MGET k other", "*2 $-1 $-1"),
        ("PTTL k", ":-2"),
        ("KEYS *", "*0"),
        ("EVAL return(redis.call('keys','k*')) 0", "*0"),
        ("PERSIST k", ":0"),
    ] {
        redis.expect("SET k v PX 5", "+OK");
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        redis.expect(command, absent);
    }
}
