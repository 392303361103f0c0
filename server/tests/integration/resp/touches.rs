//! Changes of an expiry through each interface and in both modes, the default time to live in AP, and `--conditions`.

use super::{Redis, start};
use crate::{
    backup::{connect, destination},
    cluster::{
        Cluster,
        program::{Run, kvctl, kvctl_json},
    },
};
use futures::TryStreamExt as _;
use kvorum_client::{Touch, txn::TxnError, watch::Event};
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3_600);

pub(super) async fn run(cluster: &Cluster, command: &str) -> Run {
    kvctl(cluster, &command.split(' ').collect::<Vec<_>>()).await
}

/// The time to live of a key in hours, rounded; `None` if it has none.
pub(super) fn hours(redis: &mut Redis, key: &str) -> Option<i64> {
    let seconds: i64 = redis.call(&format!("TTL {key}"))[1..].parse().unwrap();
    assert!(seconds >= -1, "{key} is absent");
    (seconds >= 0).then_some((seconds + 1_800) / 3_600)
}

#[tokio::test]
async fn expiry_changes_alike_in_both_modes() {
    let cluster = start(3).await;
    run(&cluster, "keyspace alter ap --changes").await.ok();
    let client = connect(&cluster);
    for (db, name) in [(1, "sharded"), (2, "ap")] {
        let mut redis = Redis::connect(&cluster.nodes[0], db);
        let mut other = Redis::connect(&cluster.nodes[1], db);
        let commands = ["SET k v", "EXPIRE k 3600", "EXPIRE absent 10", "PERSIST absent"];
        assert_eq!(redis.pipeline(&commands), ["+OK", ":1", ":0", ":0"]);
        assert_eq!(hours(&mut other, "k"), Some(1));
        assert_eq!(other.pipeline(&["GETEX k EX 7200", "SET k w KEEPTTL"]), ["$1 v", "+OK"]);
        assert_eq!((hours(&mut redis, "k"), redis.call("GET k")), (Some(2), "$1 w".to_owned()));
        assert_eq!(redis.exec(&["SET k x", "EXPIRE k 10800", "GET k"]), "*3 +OK :1 $1 x");
        assert_eq!(hours(&mut other, "k"), Some(3));

        let keyspace = client.keyspace(name);
        let mut watch = keyspace.watch("k").await.unwrap();
        let version = keyspace.get("k").await.unwrap().entry.unwrap().version;
        assert!(keyspace.touch("k", 4 * HOUR).await.unwrap().found);
        assert!(!keyspace.touch("absent", HOUR).await.unwrap().found);
        assert_eq!(hours(&mut redis, "k"), Some(4));
        let entry = keyspace.get("k").await.unwrap().entry.unwrap();
        assert_eq!((&entry.value[..], entry.version == version), (&b"x"[..], name == "ap"));
        // A replica of an AP keyspace may still report the writes from before the watch.
        while !matches!(watch.try_next().await.unwrap(), Some(Event::Change(change))
            if change.version == entry.version && change.touch.is_some() == (name == "ap"))
        {}

        run(&cluster, &format!("-k {name} touch k --persist")).await.ok();
        assert_eq!(hours(&mut redis, "k"), None);
        run(&cluster, &format!("-k {name} touch k --ttl 5h")).await.ok();
        assert_eq!(hours(&mut redis, "k"), Some(5));
        assert_eq!(run(&cluster, &format!("-k {name} touch absent --ttl 5h")).await.code, 3);
        assert_eq!(redis.pipeline(&["EXPIRE k -1", "GET k"]), [":1", "$-1"]);
    }
    run(&cluster, "touch k").await.refused(&["--ttl"]);
    let mut counters = Redis::connect(&cluster.nodes[0], 3);
    counters.expect("INCR k", ":1");
    run(&cluster, "-k counters touch k --ttl 1h").await.ok();
    assert_eq!((counters.call("INCR k"), hours(&mut counters, "k")), (":2".to_owned(), Some(1)));

    let mut redis = Redis::connect(&cluster.nodes[0], 1);
    let members: Vec<String> = (0..2_000).map(|number| format!("member-{number:_>40}")).collect();
    redis.expect(&format!("SADD large {}", members.join(" ")), ":2000");
    assert!(client.keyspace("sharded").touch("large", HOUR).await.unwrap().found);
    let touch = |key| client.transaction().put("default", "a", "1").operation("sharded", Touch::new(key, 2 * HOUR));
    assert!(matches!(touch("absent").await, Err(TxnError::NotCommitted(_))));
    touch("large").await.unwrap();
    assert_eq!(hours(&mut redis, "large"), Some(2));
    redis.expect(&format!("SISMEMBER large {}", members[1_234]), ":1");
}

#[tokio::test]
async fn default_ttl_and_conditions_outlast_conversions_and_restores() {
    let cluster = start(1).await;
    let mut redis = Redis::connect(&cluster.nodes[0], 2);
    for command in ["SET k v NX", "GETDEL k", "SET k v GET", "EXPIRE k 10 GT"] {
        let reply = redis.call(command);
        assert!(reply.starts_with("-ERR") && reply.contains("alter ap --conditions relaxed"), "{reply}");
    }
    run(&cluster, "keyspace alter ap --conditions loose").await.refused(&["exact or relaxed"]);
    run(&cluster, "keyspace alter ap --default-ttl 2h --conditions relaxed").await.ok();
    for mode in ["cp", "ap"] {
        let commands = ["SET k 1 NX", "SET k 2 NX", "GETDEL k", "SET k 3 EX 18000", "PERSIST k", "SET plain 4"];
        assert_eq!(redis.pipeline(&commands), ["+OK", "$-1", "$1 1", "+OK", ":1", "+OK"]);
        assert_eq!([hours(&mut redis, "k"), hours(&mut redis, "plain")], [Some(2); 2]);
        redis.expect("EXPIRE k 10 NX", ":0");
        assert_eq!(redis.exec(&["DEL k", "EXPIRE plain 25200"]), "*2 :1 :1");
        run(&cluster, &format!("keyspace convert ap --mode {mode} --yes")).await.ok();
        assert_eq!(hours(&mut redis, "plain"), Some(7));
    }
    assert!(redis.exec(&["APPEND plain x"]).starts_with("-ERR APPEND needs consensus"));

    let place = destination(&cluster);
    run(&cluster, &format!("-k ap backup create {place}")).await.ok();
    redis.expect("EXPIRE plain 36000", ":1");
    run(&cluster, &format!("-k ap backup create {place}")).await.ok();
    run(&cluster, &format!("-k ap backup restore {place} --as copy")).await.ok();
    let client = connect(&cluster);
    let expiry = async |name| client.keyspace(name).get("plain").await.unwrap().entry.unwrap().expires_ms.unwrap();
    assert!(expiry("copy").await.abs_diff(expiry("ap").await) < 600_000, "an increment has the touch");
    let described = kvctl_json(&cluster, &["keyspace", "describe", "copy"]).await;
    assert_eq!(described["options"]["conditions"], "relaxed");
    assert_eq!(described["bound"]["default_ttl_ms"], 7_200_000);
}
