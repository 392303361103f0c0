//! What a comparison with Valkey cannot show of collections: random choices, cursors, limits and omitted writes.

use super::{Redis, differential::long_element, encode, start, strings};
use crate::cluster::Kvd;
use std::collections::BTreeSet;

const MEMBERS: u64 = 1_000;

#[tokio::test]
async fn collection_commands_keep_their_promises() {
    let cluster = start(1).await;
    let node = &cluster.nodes[0];
    let mut redis = Redis::connect(node, 0);
    let members: BTreeSet<String> = (0..MEMBERS).map(long_element).collect();
    let list = Vec::from_iter(members.iter().map(String::as_str));
    redis.expect(&format!("SADD set {}", list.join(" ")), ":1000");
    redis.expect(&format!("ZADD zset 1 {}", list.join(" 1 ")), ":1000");
    redis.expect(&format!("HSET hash {} 1", list.join(" 1 ")), ":1000");
    redis.expect(&format!("RPUSH list {}", list.join(" ")), ":1000");

    random_members_are_members(&mut redis, &members);
    inflating_arguments_are_refused(&mut redis);
    commands_without_effect_write_nothing(node, list[0]);
    counted_keys_are_tracked(node);
    scans_return_what_stays(&mut redis, &members);
}

fn random_members_are_members(redis: &mut Redis, members: &BTreeSet<String>) {
    for command in ["SRANDMEMBER set", "ZRANDMEMBER zset", "HRANDFIELD hash"] {
        let distinct = redis.call(&format!("{command} 300"));
        assert_eq!(BTreeSet::from_iter(strings(&distinct)).len(), 300);
        assert_ne!(distinct, redis.call(&format!("{command} 300")));
        let repeated = redis.call(&format!("{command} -3000"));
        assert_eq!(strings(&repeated).len(), 3_000);
        assert!(BTreeSet::from_iter(strings(&repeated)).len() > 500);
        assert!(strings(&distinct).into_iter().chain(strings(&repeated)).all(|member| members.contains(member)));
    }
    redis.expect("COPY set drained", ":1");
    let replies =
        redis.pipeline(&["SPOP drained", "SPOP drained 400", "SPOP drained 590", "SPOP drained 20"]).join(" ");
    let mut popped = strings(&replies);
    popped.sort_unstable();
    assert_eq!(popped, Vec::from_iter(members.iter().map(String::as_str)));
    assert_eq!(redis.pipeline(&["EXISTS drained", "SCARD set"]), [":0", ":1000"]);
}

fn inflating_arguments_are_refused(redis: &mut Redis) {
    for command in [
        "SRANDMEMBER set -9223372036854775807".to_owned(),
        "ZRANDMEMBER zset -1000000000000 WITHSCORES".to_owned(),
        "HRANDFIELD hash -2000000".to_owned(),
        format!("SUNION{}", " set".repeat(20_000)),
        format!("SORT list ALPHA{} STORE hash", " GET #".repeat(2_000)),
    ] {
        redis.expect(&command, "-ERR this needs more than 64 MiB");
    }
    assert_eq!(redis.pipeline(&["HLEN hash", "SRANDMEMBER none -1000000000000"]), [":1000", "*0"]);
}

fn commands_without_effect_write_nothing(node: &Kvd, member: &str) {
    let mut watcher = Redis::connect(node, 0);
    let mut other = Redis::connect(node, 0);
    other.expect("SET text x", "+OK");
    watcher.expect("WATCH set zset hash list none", "+OK");
    let commands = "SADD set M|SREM set x|SMOVE set set M|SMOVE set text M|SPOP set 0|ZADD zset 1 M|ZADD zset XX 1 x|\
                    ZADD zset 2 M x y|ZINCRBY zset 0 M|ZREMRANGEBYSCORE zset 5 9|ZPOPMIN zset 0|HSET hash M 1|\
                    HSETNX hash M 2|HDEL hash x|LSET list 0 M|LTRIM list 0 -1|LREM list 0 x|LPOP list 0|\
                    LINSERT list AFTER x y|LMOVE list list LEFT LEFT|RPOPLPUSH list text|LPUSHX none x|\
                    SINTERSTORE none set absent|ZADD none XX 1 x";
    other.pipeline(&Vec::from_iter(commands.replace(" M", &format!(" {member}")).split('|')));
    assert_eq!(watcher.pipeline(&["MULTI", "SET text y", "EXEC"])[2], "*1 +OK");
}

fn counted_keys_are_tracked(node: &Kvd) {
    let mut tracker = Redis::connect(node, 0);
    tracker.expect("HELLO 3", "%7");
    tracker.expect("CLIENT TRACKING ON", "+OK");
    tracker.expect("ZINTERCARD 2 zset second LIMIT 1", ":0");
    Redis::connect(node, 0).expect("ZADD second 1 x", ":1");
    tracker.send(encode("PING"));
    assert_eq!([tracker.read(), tracker.read()], [">2 $10 invalidate *1 $6 second", "+PONG"]);
}

/// Each step removes what it has returned, so the collections shrink into their rows during the scan.
fn scans_return_what_stays(redis: &mut Redis, members: &BTreeSet<String>) {
    for (scan, option, remove) in [
        ("SSCAN set", "", "SREM set"),
        ("ZSCAN zset", " NOSCORES", "ZREM zset"),
        ("HSCAN hash", " NOVALUES", "HDEL hash"),
    ] {
        let mut seen = BTreeSet::new();
        let mut cursor = "0".to_owned();
        for step in 0.. {
            let reply = redis.call(&format!("{scan} {cursor} COUNT 100{option}"));
            let words = strings(&reply);
            seen.extend(words[1..].iter().map(|word| (*word).to_owned()));
            redis.expect(&format!("{remove} x {}", words[1..].join(" ")), ":");
            words[0].clone_into(&mut cursor);
            if cursor == "0" {
                assert!(step > 1, "{scan} returned a large collection at once");
                break;
            }
        }
        assert_eq!(&seen, members, "{scan}");
    }
}

#[tokio::test]
async fn range_by_name_stays_within_its_bounds_when_scores_differ() {
    let cluster = super::start(1).await;
    let mut redis = super::Redis::connect(&cluster.nodes[0], 0);
    redis.expect("ZADD names 1 a 2 z 3 c 4 d 5 b", ":5");
    redis.expect("ZRANGEBYLEX names [c [d", "*2 $1 c $1 d");
    redis.expect("ZREVRANGEBYLEX names [d [c LIMIT 0 1", "*1 $1 d");
    redis.expect("ZLEXCOUNT names (d +", ":1");
    redis.expect("ZREMRANGEBYLEX names (d +", ":1");
    redis.expect("ZRANGEBYLEX names - +", "*4 $1 a $1 c $1 d $1 b");
}
