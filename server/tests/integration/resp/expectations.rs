//! What applications and tools expect of one Redis server, and must get from any node of a cluster.

use super::{Redis, encode, start, strings, tcp};
use crate::cluster::{Cluster, Kvd, program::kvctl};
use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};
use tokio::task::JoinSet;

const WRITE: [&str; 3] = ["MULTI", "SET result 1", "EXEC"];
const COMMITTED: &str = "*1 +OK";
const ABORTED: &str = "*-1";

#[tokio::test]
async fn cluster_behaves_as_one_server() {
    let mut cluster = start(3).await;
    info_counts_keys_and_lookups(&cluster.nodes[0]);
    for db in [0, 1] {
        watch_sees_every_change(&cluster, db);
        rewrites_keep_the_time_of_expiry(&cluster.nodes[db], db);
        own_writes_are_invalidated_before_the_next_reply(&cluster.nodes[db], db);
    }
    watch_sees_another_protocol(&cluster).await;
    far_times_are_accepted(&cluster.nodes[0]);
    keys_that_cannot_exist_are_absent(&cluster.nodes[0]);
    scan_goes_on_after_a_deleted_key(&cluster);

    let leader = cluster.leader().await;
    let survivor = &cluster.nodes[leader as usize % 3];
    let [mut quiet, mut disturbed, mut other] = [0; 3].map(|db| Redis::connect(survivor, db));
    quiet.expect("WATCH quiet", "+OK");
    disturbed.expect("WATCH disturbed", "+OK");
    other.expect("SET disturbed 1", "+OK");
    graceful_stop_gives_no_error(&mut cluster, leader).await;
    other.expect("DEL disturbed", ":1");
    assert_eq!([&quiet.pipeline(&WRITE)[2], &disturbed.pipeline(&WRITE)[2]], [COMMITTED, ABORTED]);
}

fn info_counts_keys_and_lookups(node: &Kvd) {
    let mut redis = Redis::connect(node, 1);
    redis.pipeline(&["MSET a 1 b 2", "SET c 3 EX 1000", "GET a", "GET none", "MGET b c none", "APPEND a 1"]);
    let info = redis.call("INFO stats memory clients");
    let field = |name: &str| -> u64 {
        let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        value.unwrap_or_else(|| panic!("no {name} in {info}")).parse().unwrap()
    };
    assert_eq!([field("keyspace_hits"), field("keyspace_misses"), field("blocked_clients")], [3, 2, 0]);
    assert!(field("total_commands_processed") >= 7 && field("total_connections_received") >= 1, "{info}");
    assert!(field("used_memory") > 1 << 20 && field("total_net_input_bytes") > 0, "{info}");
    redis.wait_until("INFO keyspace", |info| info.contains("# Keyspace\r\ndb1:keys=3,expires=1,avg_ttl="));
}

fn watch_sees_every_change(cluster: &Cluster, db: usize) {
    let mut watcher = Redis::connect(&cluster.nodes[0], db);
    let mut other = Redis::connect(&cluster.nodes[1], db);
    other.expect("SET present 1", "+OK");
    let cases: [(&[&str], &str); 7] = [
        (&["SET absent 1", "GET absent", "DEL absent"], ABORTED),
        (&["SET absent 1", "DEL absent"], ABORTED),
        (&["MULTI", "SET absent 1", "SET beside 1", "DEL absent", "EXEC"], ABORTED),
        (&["WATCH absent", "UNWATCH"], COMMITTED),
        (&["SET present 2", "SET present 1"], ABORTED),
        (&["DEL absent", "SET beside 2", "DEL beside", "GET present"], COMMITTED),
        (&["SET absent 1 PX 1"], ABORTED),
    ];
    for (commands, outcome) in cases {
        for transaction in [WRITE, ["MULTI", "UNWATCH", "EXEC"]] {
            watcher.expect("WATCH absent present", "+OK");
            other.pipeline(commands);
            watcher.wait_for("EXISTS absent", ":0");
            assert_eq!(watcher.pipeline(&transaction)[2], outcome, "{commands:?} and {transaction:?} in {db}");
        }
    }
}

async fn watch_sees_another_protocol(cluster: &Cluster) {
    let mut watcher = Redis::connect(&cluster.nodes[2], 0);
    watcher.expect("WATCH native", "+OK");
    kvctl(cluster, &["put", "native", "1"]).await.ok();
    kvctl(cluster, &["del", "native"]).await.ok();
    assert_eq!(watcher.pipeline(&WRITE)[2], ABORTED);
}

fn rewrites_keep_the_time_of_expiry(node: &Kvd, db: usize) {
    let mut redis = Redis::connect(node, db);
    redis.expect("SET window 1 PXAT 4102444800123", "+OK");
    let transaction = ["MULTI", "INCR window", "EXPIRE window 600 NX", "MSET w1 1 w2 2 w3 3", "EXEC"];
    let renames = ["RENAME window moved", "RENAME moved window"];
    for _ in 0..5 {
        redis.pipeline(&["INCRBYFLOAT window 1", "APPEND window 1", "SET window 1 KEEPTTL"]);
        redis.pipeline(&[&transaction[..], &renames[..]].concat());
    }
    assert_eq!(redis.pipeline(&["GET window", "PEXPIRETIME window"]), ["$1 2", ":4102444800123"]);
}

fn far_times_are_accepted(node: &Kvd) {
    for db in [0, 2] {
        let mut redis = Redis::connect(node, db);
        for (option, time) in [
            ("EXAT 9999999999", ":9999999999000"),
            ("EXAT 253402300799", ":253402300799000"),
            ("PXAT 9223372036854775807", ":253402300799999"),
            ("EX 999999999999", ":253402300799999"),
        ] {
            assert_eq!(redis.pipeline(&[&format!("SET far 1 {option}"), "PEXPIRETIME far"]), ["+OK", time]);
        }
        redis.expect("SET far 1 EX 9999999999", "+OK");
    }
}

fn keys_that_cannot_exist_are_absent(node: &Kvd) {
    let mut redis = Redis::connect(node, 1);
    let keys = format!("\"\" real {}", "k".repeat(5_000));
    redis.expect("SET real 1", "+OK");
    for (command, reply) in [("MGET", "*3 $-1 $1 1 $-1"), ("EXISTS", ":1"), ("WATCH", "+OK"), ("DEL", ":1")] {
        redis.expect(&format!("{command} {keys}"), reply);
    }
    assert_eq!(redis.pipeline(&["GET \"\"", "DEL \"\""]), ["$-1", ":0"]);
}

fn own_writes_are_invalidated_before_the_next_reply(node: &Kvd, db: usize) {
    let mut tracker = Redis::connect(node, db);
    let mut pooled = Redis::connect(node, db);
    tracker.expect("HELLO 3", "%7");
    tracker.expect("CLIENT TRACKING ON", "+OK");
    let invalidation = ">2 $10 invalidate *1 $3 own";
    for write in ["SET own 1", "INCR own", "APPEND own 1", "MSET own 1 o1 1 o2 2 o3 3", "DEL own o1 o2 o3"] {
        // The second read is of the same pipeline as the write, and must be tracked again.
        tracker.send(["GET own", write, "GET own"].map(encode).concat());
        let replies = [0; 4].map(|_| tracker.read());
        assert_eq!(replies[2], invalidation, "{write}: {replies:?}");
        pooled.expect("SET own 5", "+OK");
        tracker.send(encode("PING"));
        assert_eq!([tracker.read(), tracker.read()], [invalidation, "+PONG"], "after {write}");
    }
}

fn scan_goes_on_after_a_deleted_key(cluster: &Cluster) {
    for db in [0, 1] {
        let mut pool: Vec<Redis> = cluster.nodes.iter().map(|node| Redis::connect(node, db)).collect();
        pool[0].pipeline(&(0..40).map(|number| format!("SET job:{number} x")).collect::<Vec<_>>());
        let mut cursor = "0".to_owned();
        let mut seen = 0;
        for turn in 0.. {
            let reply = pool[turn % 3].call(&format!("SCAN {cursor} MATCH job:* COUNT 7"));
            let page = strings(&reply);
            seen += page.len() - 1;
            if let Some(last) = page[1..].last() {
                pool[0].expect(&format!("DEL {last}"), ":1");
            }
            page[0].clone_into(&mut cursor);
            if cursor == "0" {
                break;
            }
        }
        assert_eq!(seen, 40, "in database {db}");
    }
}

/// Sends pipelines until the node closes the connection or `is_over`, and returns the first error reply.
fn first_error(socket: TcpStream, key: usize, is_over: &AtomicBool) -> Option<String> {
    let commands = format!("SET busy{key} 1\r\nEXISTS busy{key}\r\nEXPIRE busy{key} 60\r\nTYPE busy{key}\r\n");
    let mut replies = BufReader::new(&socket).lines();
    while !is_over.load(Ordering::Relaxed) {
        (&socket).write_all(commands.as_bytes()).ok()?;
        for _ in 0..4 {
            let reply = replies.next()?.ok()?;
            if reply.starts_with('-') {
                return Some(reply);
            }
        }
    }
    None
}

async fn graceful_stop_gives_no_error(cluster: &mut Cluster, stopped: u64) {
    let is_over = Arc::new(AtomicBool::new(false));
    let mut clients = JoinSet::new();
    for (key, node) in cluster.nodes.iter().cycle().take(9).enumerate() {
        let socket = tcp(node);
        let is_over = is_over.clone();
        clients.spawn_blocking(move || first_error(socket, key, &is_over));
    }
    let keys: String = (0..9).map(|key| format!(" busy{key}")).collect();
    Redis::connect(&cluster.nodes[0], 0).wait_for(&format!("EXISTS{keys}"), ":9");
    let status = cluster.node(stopped).stop().await;
    is_over.store(true, Ordering::Relaxed);
    let errors: Vec<String> = clients.join_all().await.into_iter().flatten().collect();
    assert!(status.success() && errors.is_empty(), "{status}: {errors:?}");
}
