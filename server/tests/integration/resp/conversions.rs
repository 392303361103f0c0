//! Redis clients during conversions: they see a delay, and no error.

use super::{Redis, encode, strings};
use crate::{
    cluster::{Cluster, program::kvctl, wait_until},
    conversion::convert_now,
};
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

/// A busy machine must not turn into an error reply.
const SETTINGS: &str = "[balance]\nenabled = false\n[limits]\nrequest_timeout_default = \"30s\"\n";

/// Repeats `round` on a connection to each node during the conversions. It gets the node's id, and its number from 1.
async fn convert_under_load(cluster: &Cluster, conversions: &[&str], round: fn(&mut Redis, u64, u64)) {
    let mut clients = Vec::new();
    for node in &cluster.nodes {
        let id = node.id;
        let mut redis = Redis::connect(node, 0);
        redis.wait_for("SET awake x", "+OK");
        let rounds = Arc::new(AtomicU64::new(0));
        let counter = Arc::downgrade(&rounds);
        let task = tokio::task::spawn_blocking(move || {
            while let Some(rounds) = counter.upgrade() {
                round(&mut redis, id, rounds.fetch_add(1, Ordering::Relaxed) + 1);
            }
        });
        clients.push((rounds, task));
    }
    for arguments in conversions {
        convert_now(cluster, arguments).await;
        for (rounds, task) in &clients {
            let before = rounds.load(Ordering::Relaxed);
            let has_gone_on = || task.is_finished() || rounds.load(Ordering::Relaxed) > before + 3;
            wait_until("more rounds", || std::future::ready(has_gone_on().then_some(()))).await;
        }
    }
    for (rounds, task) in clients {
        drop(rounds);
        task.await.unwrap();
    }
}

#[tokio::test]
async fn commands_at_the_leader_apply_once_across_reshardings_and_strings_go_on_across_modes() {
    let cluster = Cluster::start_with(3, |_| SETTINGS.to_owned()).await;
    let reshardings = ["default --shard-by hash:2", "default --shard-by range"];
    convert_under_load(&cluster, &reshardings, |redis, id, number| {
        let count = format!(":{number}");
        assert_eq!(redis.call(&format!("RPUSH list{id} {number}")), count);
        assert_eq!(redis.call(&format!("APPEND text{id} x")), count);
        assert_eq!(redis.pipeline(&[format!("INCR a{id}"), format!("INCR b{id}")]), [count.as_str(); 2]);
        assert_eq!(redis.call(&format!("LLEN list{id}")), count);
    })
    .await;

    Redis::connect(&cluster.nodes[0], 0).expect("FLUSHDB", "+OK");
    convert_under_load(&cluster, &["default --mode ap", "default --mode cp"], |redis, id, number| {
        let value = number.to_string();
        redis.expect(&format!("MSET a{id} {value} b{id} {value}"), "+OK");
        assert_eq!(strings(&redis.call(&format!("GET a{id}"))), [value.as_str()]);
        assert_eq!(strings(&redis.call(&format!("MGET a{id} b{id}"))), [value.as_str(); 2]);
        redis.expect("DEL absent", ":0");
    })
    .await;
}

#[tokio::test]
async fn increments_and_collections_apply_once_across_conversions_to_typed_and_back() {
    let cluster = Cluster::start_with(3, |_| SETTINGS.to_owned()).await;
    let conversions = ["default --mode ap --merge typed", "default --shard-by hash:2", "default --mode cp"];
    convert_under_load(&cluster, &conversions, |redis, id, number| {
        let count = format!(":{number}");
        assert_eq!(redis.call(&format!("INCR n{id}")), count);
        let commands =
            [format!("HINCRBY a{id} f 1"), format!("HINCRBY b{id} f 1"), format!("SADD s{id} {number:_>300}")];
        assert_eq!(redis.pipeline(&commands), [count.as_str(), count.as_str(), ":1"]);
        assert_eq!(redis.call(&format!("SCARD s{id}")), count);
        assert_eq!(redis.exec(&[format!("HINCRBY m{id} f 1"), format!("EXPIRE m{id} 3600")]), format!("*2 {count} :1"));
    })
    .await;
}

#[tokio::test]
async fn cursor_watch_tracking_and_blocked_pop_notice_a_resharding() {
    let cluster = Cluster::start_with(1, |_| SETTINGS.to_owned()).await;
    let [mut redis, mut watcher, mut tracker, mut worker] = [(); 4].map(|()| Redis::connect(&cluster.nodes[0], 0));
    for number in 0..40 {
        redis.wait_for(&format!("SET k{number} v"), "+OK");
    }
    let first_page = redis.call("SCAN 0 COUNT 5");
    watcher.expect("WATCH k1", "+OK");
    tracker.expect("HELLO 3", "%");
    tracker.expect("CLIENT TRACKING ON", "+OK");
    tracker.expect("GET k2", "$1 v");
    worker.send(encode("BLPOP jobs 0"));

    convert_now(&cluster, "default --shard-by hash:2").await;
    let first_page = strings(&first_page);
    let rest = redis.call(&format!("SCAN {} COUNT 100", first_page[0]));
    let rest = strings(&rest);
    assert_eq!(first_page[1..].iter().chain(&rest[1..]).collect::<BTreeSet<_>>().len(), 40);
    assert!(tracker.read().contains("invalidate"));
    redis.expect("SET k1 changed", "+OK");
    assert_eq!(watcher.exec(&["SET k1 lost"]), "*-1");
    redis.expect("RPUSH jobs j", ":1");
    assert_eq!(strings(&worker.read()), ["jobs", "j"]);
}

#[tokio::test]
async fn read_only_keyspace_refuses_only_the_writes_of_a_pipeline() {
    let cluster = Cluster::start_with(1, |_| SETTINGS.to_owned()).await;
    let mut redis = Redis::connect(&cluster.nodes[0], 0);
    redis.wait_for("SET k v", "+OK");
    redis.expect("RPUSH jobs j", ":1");
    kvctl(&cluster, &["keyspace", "alter", "default", "--read-only", "--timeout", "30s"]).await.ok();
    let replies = redis.pipeline(&["LPOP jobs", "LLEN jobs", "APPEND k x", "STRLEN k", "DEL k", "EXISTS k"]);
    for at in [0, 2, 4] {
        assert!(replies[at].starts_with("-ERR") && replies[at].contains("read-only"), "{replies:?}");
        assert_eq!(replies[at + 1], ":1");
    }
}
