//! Transactions and commands of more than 1,000 keys, as cache libraries send them.

use super::{DATABASES, Redis, scripts::request, start, strings};
use crate::cluster::Cluster;
use std::fmt::Write as _;

const KEYS_MAX: usize = 100_000;

#[tokio::test]
async fn large_transactions_are_atomic_up_to_their_limits() {
    let cluster = start(1).await;
    let node = &cluster.nodes[0];
    set_many_and_delete_pattern(&mut Redis::connect(node, 1), KEYS_MAX);
    set_many_and_delete_pattern(&mut Redis::connect(node, 0), 3_000);
    for db in [0, 1] {
        commands_of_many_keys(&mut Redis::connect(node, db), &mut Redis::connect(node, db));
    }
    limits(&mut Redis::connect(node, 0));
}

#[tokio::test]
async fn commands_of_many_large_values_work_and_stay_atomic() {
    let cluster = start(1).await;
    let node = &cluster.nodes[0];
    let value = "v".repeat(1_000_000);
    // Together the values exceed a reply.
    for db in [1, 2] {
        let mut redis = Redis::connect(node, db);
        for number in 0..70 {
            redis.expect(&format!("SET page:{number} {value} EXAT 4102444800"), "+OK");
        }
        redis.expect(&with_keys("EXISTS", 71, ""), ":70");
        redis.expect("EXPIRETIME page:0", ":4102444");
    }
    Redis::connect(node, 2).expect(&with_keys("DEL", 71, ""), ":70");

    let mut redis = Redis::connect(node, 1);
    redis.expect("MSET a 0 z 0", "+OK");
    let mut reader = Redis::connect(node, 1);
    let reply = std::thread::scope(|scope| {
        let read = scope.spawn(|| reader.call(&with_keys("MGET a z", 30, "")));
        let mut number = 0;
        while !read.is_finished() {
            number += 1;
            redis.expect(&format!("MSET a {number} z {number}"), "+OK");
        }
        read.join().unwrap()
    });
    let values = strings(&reply);
    assert!(values[0] == values[1] && values[2..] == [value.as_str(); 30], "{reply:.300}");
    assert_eq!(redis.exec(&for_each_key("UNLINK", 70, "")), format!("*70{}", " :1".repeat(70)));
}

/// Together the values exceed what a script or a `MULTI` may read.
#[tokio::test]
async fn scripts_and_multi_test_and_delete_large_values_without_reading_them() {
    const COUNT: usize = 70;
    let databases = DATABASES.replace("[redis]", "[redis]\nscript_time_max = \"60s\"");
    let cluster = Cluster::start_with(1, |_| format!("[limits]\nrequest_timeout_default = \"30s\"\n{databases}")).await;
    let value = "v".repeat(1_000_000);
    let fill = |db: usize| {
        let mut redis = Redis::connect(&cluster.nodes[0], db);
        for number in 0..COUNT {
            redis.expect(&format!("SET page:{number} {value} EXAT 4102444800"), "+OK");
        }
        redis.expect(&with_keys("SADD tag", COUNT, ""), ":");
        redis
    };
    let eval = |redis: &mut Redis, script: &str, keys: &str| {
        let script = format!("local pages = redis.call('smembers', 'tag') {script}");
        redis.send(request(&[vec!["EVAL", script.as_str()], keys.split(' ').collect()].concat()));
        redis.read()
    };
    let sum_of = |name: &str| {
        format!("local sum = 0 for _, page in ipairs(pages) do sum = sum + redis.call('{name}', page) end return sum")
    };

    let mut redis = fill(0);
    assert_eq!(eval(&mut redis, "return redis.call('exists', unpack(pages))", "0"), ":70");
    assert_eq!(eval(&mut redis, &sum_of("exists"), "0"), ":70");
    let value_after_head = "redis.call('exists', unpack(pages)) \
                            return {redis.call('expiretime', 'page:1'), redis.call('strlen', 'page:1'), \
                                    redis.pcall('rpush', 'page:2', 'x')}";
    let reply = eval(&mut redis, value_after_head, "0");
    assert!(reply.starts_with("*3 :4102444") && reply.contains(" :1000000 -WRONGTYPE"), "{reply}");
    // These values exceed one transaction, so they are confirmed by their versions.
    assert_eq!(eval(&mut redis, "return #redis.call('mget', unpack(pages, 1, 20))", "0"), ":20");
    let reply = eval(&mut redis, &sum_of("strlen"), "0");
    assert!(reply.starts_with("-ERR a script may read at most 64 MiB"), "{reply}");
    assert_eq!(eval(&mut redis, &sum_of("unlink"), "0"), ":70");
    redis.expect(&with_keys("EXISTS", COUNT, ""), ":0");

    let replace = "return {redis.call('del', unpack(pages)), redis.call('rpush', 'page:0', 'x')}";
    for keys in ["0".to_owned(), with_keys("70", COUNT, "")] {
        let mut redis = fill(1);
        assert_eq!(eval(&mut redis, replace, &keys), "*2 :70 :1");
        assert_eq!(redis.pipeline(&[with_keys("EXISTS", COUNT, "").as_str(), "LLEN page:0"]), [":1", ":1"]);
    }
    let commands = ["STRLEN page:0".to_owned(), with_keys("DEL", COUNT, ""), "SCARD tag".to_owned()];
    assert_eq!(fill(1).exec(&commands), "*3 :1000000 :70 :70");
}

/// A command with `count` keys, each followed by `suffix`.
fn with_keys(name: &str, count: usize, suffix: &str) -> String {
    let mut command = name.to_owned();
    for number in 0..count {
        write!(command, " page:{number}{suffix}").unwrap();
    }
    command
}

/// One command for each of `count` keys.
fn for_each_key(name: &str, count: usize, suffix: &str) -> Vec<String> {
    (0..count).map(|number| format!("{name} page:{number}{suffix}")).collect()
}

fn set_many_and_delete_pattern(redis: &mut Redis, count: usize) {
    let mut commands = for_each_key("EXPIRE", count, " 3600");
    commands.insert(0, with_keys("MSET", count, " x"));
    let reply = redis.exec(&commands);
    assert!(reply == format!("*{} +OK{}", count + 1, " :1".repeat(count)), "{reply:.300}");
    redis.expect(&format!("PERSIST page:{}", count - 1), ":1");
    redis.expect("DEL page:0", ":1");
    let reply = redis.exec(&for_each_key("DEL", count, ""));
    assert!(reply == format!("*{count} :0{}", " :1".repeat(count - 1)), "{reply:.300}");
    redis.expect("DBSIZE", ":0");
}

fn commands_of_many_keys(redis: &mut Redis, other: &mut Redis) {
    const COUNT: usize = 2_500;
    let watch = with_keys("WATCH", COUNT, "");
    redis.expect(&watch, "+OK");
    other.pipeline(&["SET page:2499 x", "DEL page:2499"]);
    assert_eq!(redis.exec(&for_each_key("INCR", COUNT, "")), "*-1");
    for sum in [" :1", " :2"] {
        redis.expect(&watch, "+OK");
        let reply = redis.exec(&for_each_key("INCR", COUNT, ""));
        assert!(reply == format!("*{COUNT}{}", sum.repeat(COUNT)), "{reply:.300}");
    }

    // The last value is refused, so none is written.
    redis.expect(&format!("{} wide {}", with_keys("MSET", COUNT, " x"), "v".repeat(2 << 20)), "-ERR value");
    assert!(strings(&redis.call(&with_keys("MGET", COUNT, ""))) == ["2"; COUNT]);
    redis.expect(&with_keys("MSET", COUNT, " x"), "+OK");
    redis.expect(&with_keys("EXISTS", COUNT + 1, ""), ":2500");
    redis.expect(&with_keys("DEL", COUNT + 1, ""), ":2500");
}

fn limits(redis: &mut Redis) {
    let reply = redis.call(&with_keys("MSET", KEYS_MAX + 1, " x"));
    assert!(reply.starts_with("-ERR") && reply.contains("txn_operations_max is 100000"), "{reply}");

    // More than a transaction can read: `MGET` reads in parts, and a delete reads no value.
    let value = format!(" {}", "v".repeat(12_000));
    let reply = redis.exec(&for_each_key("SET", 1_500, &value));
    assert!(reply.starts_with("-ERR") && reply.contains("txn_bytes_max"), "{reply:.300}");
    redis.pipeline(&for_each_key("SET", 1_500, &value));
    redis.expect(&with_keys("MGET", 1_500, ""), "*1500 $12000 v");
    assert!(redis.exec(&for_each_key("DEL", 1_500, "")) == format!("*1500{}", " :1".repeat(1_500)));
}
