//! Keyspaces that merge by `typed`: their refusals, their other readers, conversions, and both sides of a partition.

use super::{
    DATABASES, Redis,
    clients::script,
    start, strings,
    touches::{hours, run},
};
use crate::{
    backup::destination,
    cluster::{
        Cluster,
        demo::Demo,
        http, prerequisite,
        program::{kvctl, kvctl_at},
        wait_until_settled,
    },
    conversion::{convert_now, planned},
};
use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
    process::Stdio,
};

/// A cluster whose database 0 merges by `typed`, with relaxed conditions. Database 1 is CP.
pub(super) async fn start_typed(nodes: u64) -> Cluster {
    let databases = DATABASES.replacen("\"default\"", "\"typed\"", 1);
    let typed = "[[keyspaces]]\nname = \"typed\"\nmode = \"ap\"\nmerge = \"typed\"\nshard_by = \"hash:2\"";
    let settings = format!("[limits]\nrequest_timeout_default = \"30s\"\n{databases}{typed}\n");
    let cluster = Cluster::start_with(nodes, |_| settings.clone()).await;
    run(&cluster, "keyspace alter typed --conditions relaxed").await.ok();
    cluster
}

/// Gives each type a key. The sorted set is one that CP stores in pages.
fn fill(redis: &mut Redis) {
    let members: Vec<String> = (0..1_000).map(|number| format!("{number} member-{number:_>30}")).collect();
    redis.expect(&format!("ZADD large {}", members.join(" ")), ":1000");
    let commands =
        ["SET text hello EX 7200", "INCRBY visits 5", "HSET cart tea 2", "HINCRBY cart pot 1", "SADD tags b a"];
    assert_eq!(redis.pipeline(&commands), ["+OK", ":5", ":1", ":1", ":2"]);
    redis.expect("EXPIRE cart 3600", ":1");
    redis.send(b"*4\r\n$4\r\nHSET\r\n$6\r\nbinary\r\n$1\r\n\xff\r\n$1\r\nv\r\n");
    assert_eq!(redis.read(), ":1");
}

#[track_caller]
fn assert_filled(redis: &mut Redis) {
    let commands = ["GET text", "GET visits", "HMGET cart tea pot", "SISMEMBER tags b", "HVALS binary", "ZCARD large"];
    assert_eq!(redis.pipeline(&commands), ["$5 hello", "$1 5", "*2 $1 2 $1 1", ":1", "*1 $1 v", ":1000"]);
    assert_eq!(strings(&redis.call("ZRANGE large 700 700 WITHSCORES")), [&format!("member-{:_>30}", 700), "700"]);
    assert_eq!(["text", "cart", "tags"].map(|key| hours(redis, key)), [Some(2), Some(1), None]);
}

#[tokio::test]
async fn what_cannot_be_merged_is_refused_by_name() {
    let cluster = start_typed(1).await;
    run(&cluster, "keyspace alter typed --conditions exact --value-bytes-max 2KiB").await.ok();
    let mut redis = Redis::connect(&cluster.nodes[0], 0);
    assert_eq!(redis.exec(&["HINCRBY cart tea 2", "EXPIRE cart 3600", "HGET cart tea"]), "*3 :2 :1 $1 2");
    for command in
        ["SET k v NX", "HSETNX h f v", "SPOP s", "APPEND k x", "ZADD z GT 1 a", "RENAME cart b", "EVAL return(1) 0"]
    {
        let reply = redis.call(command);
        assert!(reply.starts_with("-ERR") && reply.contains("alter typed --conditions relaxed"), "{reply}");
    }
    assert!(redis.call("ZREMRANGEBYSCORE z -inf 5").contains("--conditions relaxed"));
    assert_eq!(redis.pipeline(&["SADD ranks 10 9", "SORT_RO ranks"]), [":2", "*2 $1 9 $2 10"]);
    assert!(redis.exec(&["INCR a", "INCR b"]).contains("MULTI of several keys"));
    for command in ["LPUSH l a", "LLEN l", "XADD x * f v", "BZPOPMIN z 1", "WATCH k"] {
        let reply = redis.call(command);
        assert!(reply.contains("needs consensus") && !reply.contains("relaxed"), "{reply}");
    }
    let mut lww = Redis::connect(&cluster.nodes[0], 2);
    assert!(lww.call("HSET h f v").contains("convert ap --merge typed"));

    redis.expect("SET word x", "+OK");
    redis.expect("INCR word", "-ERR value is not an integer");
    redis.expect("INCR cart", "-WRONGTYPE");
    redis.expect("SADD cart a", "-WRONGTYPE");
    let large = "v".repeat(1_500);
    let commands = [format!("HSET cart a {large}"), "HSET other f v".to_owned(), format!("HSET cart b {large}")];
    let replies = redis.pipeline(&commands);
    assert!(replies[..2] == [":1", ":1"] && replies[2].contains("value_bytes_max"), "{replies:?}");
    assert_eq!(redis.pipeline(&["HLEN cart", "DEL cart", "EXISTS cart"]), [":2", ":1", ":0"]);

    run(&cluster, "keyspace alter typed --conditions relaxed --default-ttl 2h").await.ok();
    redis.wait_until("INCR fresh", |_| true);
    redis.expect("SADD tags a", ":1");
    assert_eq!(redis.exec(&["SET fresh 1", "PERSIST fresh"]), "*2 +OK :0");
    assert_eq!(["fresh", "tags"].map(|key| hours(&mut redis, key)), [Some(2), None]);

    // A source stays if its target is refused.
    redis.expect(&format!("SADD full {}", "v".repeat(2_000)), ":1");
    redis.expect(&format!("SADD tags {large}"), ":1");
    assert!(redis.call(&format!("SMOVE tags full {large}")).contains("value_bytes_max"));
    redis.expect("SCARD tags", ":2");
}

#[tokio::test]
async fn other_protocols_queries_backups_and_exports_read_typed_keys() {
    let cluster = start_typed(3).await;
    fill(&mut Redis::connect(&cluster.nodes[0], 0));
    assert_filled(&mut Redis::connect(&cluster.nodes[1], 0));
    assert_eq!(run(&cluster, "-k typed get cart -o raw").await.ok().out, r#"{"pot":"1","tea":"2"}"#);
    assert_eq!(
        http(cluster.nodes[2].ports.http, "/v1/keyspaces/typed/keys/tags"),
        Some((200, r#"["a","b"]"#.to_owned()))
    );
    let query = ["query", "SELECT tea + pot AS items FROM typed WHERE _key = 'cart'", "-o", "json"];
    assert!(kvctl(&cluster, &query).await.ok().out.contains('3'));
    assert!(run(&cluster, "-k typed incr visits 0").await.ok().out.starts_with('5'));

    let place = destination(&cluster);
    run(&cluster, &format!("-k typed backup create {place}")).await.ok();
    run(&cluster, &format!("-k typed backup restore {place} --as restored --mode ap")).await.ok();
    run(&cluster, &format!("-k typed backup restore {place} --as restored-cp --mode cp")).await.ok();
    let file = cluster.root().join("typed.jsonl");
    fs::write(&file, run(&cluster, "-k typed export").await.ok().out).unwrap();
    run(&cluster, "keyspace create imported --mode ap --merge typed").await.ok();
    run(&cluster, &format!("-k imported import {}", file.display())).await.ok();
    for (keyspace, db) in ["restored", "restored-cp", "imported"].into_iter().zip(10..) {
        run(&cluster, &format!("keyspace alter {keyspace} --redis-db {db}")).await.ok();
        let mut redis = Redis::connect(&cluster.nodes[0], 0);
        redis.wait_for(&format!("SELECT {db}"), "+OK");
        assert_filled(&mut redis);
    }
}

#[tokio::test]
async fn conversions_carry_the_types_both_ways_and_refuse_lists_by_name() {
    let cluster = start(3).await;
    let mut redis = Redis::connect(&cluster.nodes[0], 1);
    fill(&mut redis);
    let to_typed = "keyspace convert sharded --mode ap --merge typed --yes";
    planned(&cluster, "sharded --mode ap --merge typed").await;
    redis.expect("RPUSH jobs a", ":1");
    run(&cluster, to_typed).await.refused(&["it has a list", "SCAN 0 TYPE list"]);
    redis.expect("DEL jobs", ":1");
    run(&cluster, "keyspace convert sharded --mode ap --yes").await.refused(&["--merge typed"]);
    run(&cluster, "keyspace alter sharded --value-bytes-max 40KiB").await.ok();
    run(&cluster, to_typed).await.refused(&["zset of 1000 elements", "--value-bytes-max"]);
    run(&cluster, "keyspace alter sharded --value-bytes-max 1MiB").await.ok();
    for conversion in ["sharded --mode ap --merge typed", "sharded --mode cp"] {
        convert_now(&cluster, conversion).await;
        assert_filled(&mut redis);
        assert_eq!(
            redis.pipeline(&["INCR visits", "DECR visits", "ZADD large 5 x", "ZREM large x"]),
            [":6", ":5", ":1", ":1"]
        );
    }
    assert_filled(&mut redis);

    for (keyspace, db, write) in [("ap", 2, "SET k 5 EX 3600"), ("counters", 3, "INCRBY k 5")] {
        let mut redis = Redis::connect(&cluster.nodes[0], db);
        redis.call(write);
        convert_now(&cluster, &format!("{keyspace} --merge typed")).await;
        assert_eq!(redis.pipeline(&["INCR k", "HSET h f v"]), [":6", ":1"]);
        assert_eq!(hours(&mut redis, "k").is_some(), db == 2);
    }
}

fn connect_to_demo(demo: &Demo, node: u16) -> Redis {
    let mut redis = Redis::over(TcpStream::connect(("127.0.0.1", demo.base_port + 400 + node)).unwrap());
    redis.expect("SELECT 1", "+OK");
    redis
}

#[tokio::test]
async fn commands_on_both_sides_of_a_partition_are_merged() {
    let mut demo = Demo::start(Stdio::piped()).await;
    let alter = |level| ["keyspace", "alter", "demo-ap", "--write-ack", level, "--read-level", level];
    kvctl_at(&demo.endpoints(), &alter("all")).await.ok();
    let [mut left, mut right] = [1, 3].map(|node| connect_to_demo(&demo, node));
    let before =
        ["SADD s a b", "HSET h n 5 gone 1", "ZADD z 1 a", "SET price 10.50", "SET dead v", "SET kept v EX 3600"];
    assert_eq!(left.pipeline(&before), [":2", ":2", ":1", "+OK", "+OK", "+OK"]);
    kvctl_at(&demo.endpoints(), &alter("one")).await.ok();
    demo.command("cut 3").await;
    let ours =
        ["SREM s a b", "HDEL h n gone", "ZINCRBY z 2 a", "INCRBYFLOAT price 0.1", "DEL dead", "EXPIRE kept 7200"];
    assert_eq!(left.pipeline(&ours), [":2", ":2", "$1 3", "$4 10.6", ":1", ":1"]);
    let theirs =
        ["SADD s a", "HINCRBY h n 2", "ZINCRBY z 4 a", "INCRBYFLOAT price 0.2", "EXPIRE dead 60", "SET kept w KEEPTTL"];
    assert_eq!(right.pipeline(&theirs), [":0", ":7", "$1 5", "$4 10.7", ":1", "+OK"]);
    demo.command("restore 3").await;
    kvctl_at(&demo.endpoints(), &alter("all")).await.ok();
    let reads = ["SMEMBERS s", "HGETALL h", "ZSCORE z a", "GET price", "EXISTS dead", "GET kept"];
    for (read, expected) in reads.into_iter().zip(["*1 $1 a", "*2 $1 n $1 2", "$1 7", "$4 10.8", ":0", "$1 w"]) {
        left.wait_for(read, expected);
        right.wait_for(read, expected);
    }
    assert_eq!(hours(&mut right, "kept"), Some(2));
}

#[tokio::test]
#[ignore = "needs Flask-Session and limits: ./dev test installs them"]
async fn shop_serves_across_both_conversions_and_a_partition_and_has_every_item() {
    let mut demo = Demo::start(Stdio::piped()).await;
    let endpoints = demo.endpoints();
    let kvctl = async |line: &str| kvctl_at(&endpoints, &line.split(' ').collect::<Vec<_>>()).await;
    let convert = async |arguments: &str| {
        let plan = format!("keyspace convert shop {arguments} --dry-run");
        wait_until_settled("every replica to be up", || async { (kvctl(&plan).await.code == 0).then_some(()) }).await;
        kvctl(&format!("keyspace convert shop {arguments} --pause-max 10s --yes")).await.ok();
    };
    kvctl("keyspace create shop --conditions relaxed --redis-db 2").await.ok();
    let mut shop = script(&prerequisite("KVORUM_TEST_PYTHON"), "libraries/shop_in_either_mode.py");
    shop.args((1..=3).map(|node| format!("redis://127.0.0.1:{}/2", demo.base_port + 400 + node)));
    let mut shop = shop.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut answers = shop.stdin.take().unwrap();
    for line in BufReader::new(shop.stdout.take().unwrap()).lines() {
        match line.unwrap().as_str() {
            "to ap" => convert("--mode ap --merge typed --write-ack one --read-level one").await,
            "to cp" => convert("--mode cp").await,
            command => drop(demo.command(command).await),
        }
        answers.write_all(b"done\n").unwrap();
    }
    assert!(shop.wait().unwrap().success());
}
