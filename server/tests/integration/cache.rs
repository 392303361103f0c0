//! Near caches on real nodes: the examples, the staleness bound under faults, write-behind, and bad input.

#[path = "../../../client/examples/cache_aside.rs"]
#[allow(dead_code, reason = "its `main` is not called")]
mod cache_aside;
#[path = "../../../client/examples/read_through.rs"]
#[allow(dead_code, reason = "its `main` is not called")]
mod read_through;
#[path = "../../../client/examples/write_behind.rs"]
#[allow(dead_code, reason = "its `main` is not called")]
mod write_behind;
#[path = "../../../client/examples/write_through.rs"]
#[allow(dead_code, reason = "its `main` is not called")]
mod write_through;

use crate::cluster::{Cluster, FAST_ELECTIONS, WAIT_TIMEOUT, calls, wait_until};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_client::{
    Client, Cp, Effect, Keyspace, Options, ReadLevel,
    admin::KeyspaceSpec,
    cache::{CacheError, CacheOptions, NearCache, Record, Source, Strategy, WriteBehind},
};
use rustix::process::Signal;
use std::{fmt::Debug, time::Duration};
use tokio::time::{Instant, sleep};

const BOUND: Duration = Duration::from_millis(300);

async fn connect(cluster: &Cluster) -> Client {
    Client::connect(cluster.endpoints(), Options { timeout: WAIT_TIMEOUT, ..Options::default() }).await.unwrap()
}

async fn start(nodes: u64) -> (Cluster, Client) {
    let cluster = Cluster::start_with(nodes, |_| FAST_ELECTIONS.to_owned()).await;
    let client = connect(&cluster).await;
    (cluster, client)
}

fn cp() -> KeyspaceSpec {
    KeyspaceSpec { shard_by: "hash".to_owned(), shards: 2, ..KeyspaceSpec::default() }
}

fn ap() -> KeyspaceSpec {
    KeyspaceSpec { mode: "ap".to_owned(), changes: "keys".to_owned(), ..cp() }
}

async fn create(client: &Client, name: &str, spec: KeyspaceSpec) -> Keyspace<Cp> {
    calls::create_spread(&client.admin(), name, spec).await.unwrap();
    client.keyspace(name)
}

async fn open(keyspace: &Keyspace<Cp>, strategy: Strategy) -> NearCache {
    keyspace.near_cache(CacheOptions::new(strategy, BOUND)).await.unwrap()
}

/// Reads until one entry has been served for longer than the bound, which only progress marks allow.
async fn until_proven_by_marks(cache: &NearCache, key: &str) -> Option<Bytes> {
    let began = Instant::now();
    let mut loaded = Instant::now();
    loop {
        assert!(began.elapsed() < WAIT_TIMEOUT, "no lasting hit: {:?}", cache.stats());
        match cache.get(key).await {
            Ok(reply) if reply.source == Source::Cache && loaded.elapsed() > 2 * BOUND => return reply.value,
            Ok(reply) if reply.source == Source::Cache => {}
            _ => loaded = Instant::now(),
        }
        sleep(Duration::from_millis(10)).await;
    }
}

#[track_caller]
fn assert_refused<T: Debug>(result: Result<T, CacheError>, part: &str) {
    let error = result.unwrap_err();
    assert!(error.to_string().contains(part) && error.effect() == Effect::None, "{error}");
}

#[tokio::test]
async fn examples_do_what_they_show() {
    let (_cluster, client) = start(1).await;
    cache_aside::run(&client).await.unwrap();
    read_through::run(&client).await.unwrap();
    write_through::run(&client).await.unwrap();
    write_behind::run(&client).await.unwrap();
}

#[tokio::test]
async fn racing_writers_converge_in_every_cache_in_both_modes() {
    let (cluster, client) = start(3).await;
    let other = connect(&cluster).await;
    let race = async |name: &str, spec| {
        let keyspace = create(&client, name, spec).await;
        let caches = [
            open(&keyspace, Strategy::WriteThrough).await,
            open(&other.keyspace(name), Strategy::WriteThrough).await,
            open(&keyspace, Strategy::ReadThrough).await,
            open(&keyspace, Strategy::WriteBehind(WriteBehind::default().flush_interval(Duration::ZERO))).await,
        ];
        let keys: Vec<String> = (0..20).map(|number| format!("key{number}")).collect();
        for key in &keys {
            let write = async |(number, cache): (usize, &NearCache)| {
                cache.get(key).await.unwrap();
                if key.ends_with(&number.to_string()) {
                    cache.delete(key).await.unwrap();
                } else {
                    cache.put(key, number.to_string()).await.unwrap();
                }
                cache.flush().await.unwrap();
            };
            join_all(caches.iter().enumerate().map(write)).await;
        }
        // From here on, an entry that missed an invalidation would be served on the word of the marks.
        join_all(caches.iter().map(|cache| until_proven_by_marks(cache, "absent"))).await;
        let level = if name == "cp" { ReadLevel::Linearizable } else { ReadLevel::All };
        for key in &keys {
            let stored = keyspace.get(key).level(level).await.unwrap().entry.map(|entry| entry.value);
            for cache in &caches {
                assert_eq!(cache.get(key).await.unwrap().value, stored, "{name} {key} {:?}", cache.options().strategy);
            }
        }
    };
    tokio::join!(race("cp", cp()), race("ap", ap()));
}

#[tokio::test]
async fn no_hit_outlives_the_bound_while_nodes_are_paused_or_killed() {
    let (mut cluster, client) = start(3).await;
    let writer = create(&client, "k", cp()).await;
    writer.put("a", "1").await.unwrap();
    let reader = connect(&cluster).await.keyspace("k").with_timeout(Duration::from_secs(1));
    let options = CacheOptions::new(Strategy::ReadThrough, BOUND);
    let cache = wait_until("a cache", || async { reader.near_cache(options.clone()).await.ok() }).await;
    assert_eq!(until_proven_by_marks(&cache, "a").await, Some("1".into()));

    cluster.nodes.iter().for_each(|node| node.signal(Signal::STOP));
    sleep(BOUND + Duration::from_millis(50)).await;
    let cut_off = cache.get("a").await;
    cluster.nodes.iter().for_each(|node| node.signal(Signal::CONT));
    assert!(cut_off.is_err(), "{cut_off:?}");

    for node in 1..=3 {
        until_proven_by_marks(&cache, "a").await;
        cluster.node(node).kill();
        let value = Bytes::from(format!("without node {node}"));
        writer.put("a", &value).await.unwrap();
        sleep(BOUND).await;
        assert_eq!(wait_until("a read", || async { cache.get("a").await.ok() }).await.value, Some(value));
        cluster.node(node).start();
        cluster.node(node).ready().await;
    }
    assert_eq!(cache.stats().resets, 0, "the watch resumes without a gap");
}

#[tokio::test]
async fn entries_expire_and_a_recreated_keyspace_starts_empty() {
    let (_cluster, client) = start(1).await;
    let expire = async |name: &str, spec| {
        let keyspace = create(&client, name, spec).await;
        let ttl = Duration::from_millis(1_500);
        let cache = keyspace.near_cache(CacheOptions::new(Strategy::WriteThrough, WAIT_TIMEOUT)).await.unwrap();
        keyspace.put("loaded", "1").ttl(ttl).await.unwrap();
        cache.put_with_ttl("written", "1", ttl).await.unwrap();
        let expired = Instant::now() + ttl + Duration::from_millis(5);
        for key in ["loaded", "written"] {
            cache.get(key).await.unwrap();
            let reply = cache.get(key).await.unwrap();
            assert!(reply.source == Source::Cache || Instant::now() + ttl / 2 > expired, "{name} {key}");
        }
        tokio::time::sleep_until(expired).await;
        for key in ["loaded", "written"] {
            let reply = cache.get(key).await.unwrap();
            assert!(reply.value.is_none() || reply.source == Source::Backend, "{name} {key}");
        }
    };
    tokio::join!(expire("cp", cp()), expire("ap", ap()));

    let cache = open(&client.keyspace("cp"), Strategy::WriteThrough).await;
    cache.put("a", "of the old keyspace").await.unwrap();
    cache.put("b", "1").await.unwrap();
    cache.delete("b").await.unwrap();
    until_proven_by_marks(&cache, "a").await;
    assert_eq!(cache.stats().invalidations, 1, "only the delete evicts, and no echo of an own write");
    client.admin().drop_keyspace("cp").await.unwrap();
    wait_until("the reset", || async { (cache.stats().resets > 0).then_some(()) }).await;
    assert_refused(cache.get("a").await, "cp");
    create(&client, "cp", ap()).await;
    assert_eq!(until_proven_by_marks(&cache, "a").await, None);
}

#[tokio::test]
async fn write_behind_survives_a_restart_and_hands_back_what_an_outage_refuses() {
    let (mut cluster, client) = start(1).await;
    let keyspace = create(&client, "k", cp()).await;
    let patient = open(&keyspace, Strategy::WriteBehind(WriteBehind::default().flush_timeout(WAIT_TIMEOUT))).await;
    let short = WriteBehind::default().flush_timeout(Duration::from_millis(300)).buffer_timeout(Duration::ZERO);
    let hasty = open(&keyspace, Strategy::WriteBehind(short.buffer_bytes_max(1 << 10))).await;

    cluster.node(1).kill();
    for number in 0..300 {
        patient.put(format!("key{}", number % 100), number.to_string()).await.unwrap();
    }
    hasty.put("lost", vec![1; 600]).await.unwrap();
    assert_refused(hasty.put("no room", vec![1; 600]).await, "buffer_bytes_max");
    assert!(matches!(hasty.flush().await, Err(CacheError::Unflushed { count: 1, .. })));
    let failed = hasty.failed_writes().take();
    assert_eq!(
        (failed.len(), &failed[0].key[..], failed[0].value.clone()),
        (1, &b"lost"[..], Some(vec![1; 600].into()))
    );
    assert_eq!(patient.get("key7").await.unwrap().value, Some("207".into()));

    cluster.node(1).start();
    patient.flush().await.unwrap();
    for (number, reply) in keyspace.get_many((0..100).map(|number| format!("key{number}"))).await.iter().enumerate() {
        assert_eq!(reply.as_ref().unwrap().values(), [(200 + number).to_string()]);
    }
}

#[tokio::test]
async fn bad_input_is_refused_with_its_cause() {
    let (_cluster, client) = start(1).await;
    let options = || CacheOptions::new(Strategy::WriteBehind(WriteBehind::default()), BOUND);
    assert_refused(client.keyspace("nowhere").near_cache(options()).await, "nowhere");
    let silent = create(&client, "silent", KeyspaceSpec { changes: String::new(), ..ap() }).await;
    assert_refused(silent.leaderless().near_cache(options()).await, "--changes");
    for merge in ["counter", "set", "siblings"] {
        let keyspace = create(&client, merge, KeyspaceSpec { merge: merge.to_owned(), ..ap() }).await;
        assert_refused(keyspace.near_cache(options()).await, &format!("merges by {merge}"));
    }

    let keyspace = create(&client, "k", KeyspaceSpec { value_bytes_max: 1_024, ..cp() }).await;
    assert_refused(keyspace.clone().with_level(ReadLevel::Linearizable).near_cache(options()).await, "linearizable");
    assert_refused(keyspace.session().near_cache(options()).await, "session");
    assert_refused(Record::try_from(keyspace.get("a").level(ReadLevel::Local).await.unwrap()), "may be stale");
    let tighter = keyspace.clone().with_level(ReadLevel::Bounded(BOUND / 2));
    let cache = tighter.near_cache_of_prefix("p/", options()).await.unwrap();
    assert_eq!(cache.options().staleness_max, BOUND / 2);
    assert_refused(cache.get_at("p/a", ReadLevel::Linearizable).await, "read the keyspace directly");
    assert_refused(cache.get("\x1b[2J").await, "\"\\x1b[2J\" is outside this cache's prefix");
    assert_refused(cache.put("q/a", "1").await, "outside");
    assert_refused(cache.delete("").await, "empty");
    assert_refused(cache.put("p/a", vec![0; 1_025]).await, "value_bytes_max");
    assert_eq!(cache.stats().pending_writes, 0);
}
