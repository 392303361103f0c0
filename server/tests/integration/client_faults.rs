//! The client under partial failure, on real nodes: a dead shard, a full keyspace, a pause, the replacement of all
//! nodes, the end of a runtime, cancelled scans, and extreme options.

use crate::cluster::{Cluster, WAIT_TIMEOUT, program::kvctl, wait_until};
use futures::StreamExt as _;
use kvorum_client::{
    Client, Cp, Keyspace, Options, ReadLevel, Transport,
    admin::KeyspaceSpec,
    cache::{CacheError, CacheOptions, NearCache, Source, Strategy, WriteBehind},
    txn::{TransactOptions, TxnError},
    watch::{Event, WatchStream},
};
use rustix::process::Signal;
use std::time::Duration;
use tokio::{
    runtime::Builder,
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};

const CONFIG: &str = "[raft]\nheartbeat = \"100ms\"\nelection_min = \"400ms\"\nelection_max = \"800ms\"\n\
                      [balance]\nenabled = false\n";
const BOUND: Duration = Duration::from_millis(500);

fn client_of(endpoints: Vec<String>) -> Client {
    Client::new(endpoints, Options { timeout: WAIT_TIMEOUT, ..Options::default() }).unwrap()
}

async fn start(nodes: u64, spec: KeyspaceSpec) -> (Cluster, Keyspace<Cp>) {
    let cluster = Cluster::start_with(nodes, |_| CONFIG.to_owned()).await;
    let client = client_of(cluster.endpoints());
    client.admin().create_keyspace_from("app", spec.into()).await.unwrap();
    (cluster, client.keyspace("app"))
}

async fn write_behind(keyspace: &Keyspace<Cp>, options: WriteBehind) -> NearCache {
    keyspace.near_cache(CacheOptions::new(Strategy::WriteBehind(options), BOUND)).await.unwrap()
}

/// Reads until one entry has been served for longer than the bound, which only progress marks allow.
async fn until_proven_by_marks(cache: &NearCache, key: &str) {
    let mut loaded = Instant::now();
    let proven = async {
        while loaded.elapsed() < 2 * BOUND {
            if !cache.get(key).await.is_ok_and(|reply| reply.source == Source::Cache) {
                loaded = Instant::now();
            }
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(WAIT_TIMEOUT, proven).await.expect("no lasting hit");
}

async fn until_changed(watch: &mut WatchStream, key: &str) {
    let changed =
        async { while !matches!(watch.next().await.unwrap().unwrap(), Event::Change(change) if change.key == key) {} };
    timeout(WAIT_TIMEOUT, changed).await.expect("no event");
}

#[tokio::test]
async fn cache_reads_and_writes_healthy_shards_while_one_is_dead() {
    let spec = KeyspaceSpec { shard_by: "hash".to_owned(), shards: 3, replicas: 1, ..KeyspaceSpec::default() };
    let (mut cluster, keyspace) = start(3, spec).await;
    let mut dead = Vec::new();
    let mut healthy = Vec::new();
    let keys: Vec<String> = (0..600).map(|number| format!("k{number}")).collect();
    for (key, written) in keys.iter().zip(keyspace.put_many(keys.iter().map(|key| (key, "old"))).await) {
        if written.unwrap().receipt.node.0 == 3 { dead.push(key) } else { healthy.push(key) }
    }
    let endless = write_behind(&keyspace, WriteBehind::default().flush_timeout(10 * WAIT_TIMEOUT)).await;
    cluster.node(3).kill();

    for key in dead.iter().chain(&healthy) {
        endless.put(*key, "new").await.unwrap();
    }
    let is_stored = || async { (endless.stats().pending_writes == dead.len() as u64).then_some(()) };
    wait_until("the writes to healthy shards", is_stored).await;
    assert!(keyspace.get_many(healthy.clone()).await.into_iter().all(|reply| reply.unwrap().values() == ["new"]));
    until_proven_by_marks(&endless, healthy[0]).await;

    let impatient = keyspace.clone().with_timeout(Duration::from_secs(3));
    let late = write_behind(&impatient, WriteBehind::default().flush_timeout(Duration::from_secs(5))).await;
    for key in &keys {
        late.put(key, "new").await.unwrap();
    }
    let flushed = timeout(WAIT_TIMEOUT / 2, late.flush()).await.unwrap();
    assert!(matches!(flushed, Err(CacheError::Unflushed { count, .. }) if count == dead.len() as u64), "{flushed:?}");
    assert!(late.failed_writes().take().iter().all(|write| dead.iter().any(|key| write.key == **key)));
    until_proven_by_marks(&late, healthy[0]).await;

    cluster.node(3).start();
    endless.flush().await.unwrap();
    until_proven_by_marks(&late, dead[0]).await;
    keyspace.put(dead[0], "newest").await.unwrap();
    sleep(BOUND).await;
    assert_eq!(late.get(dead[0]).await.unwrap().value, Some("newest".into()));
}

#[tokio::test]
async fn write_behind_hands_back_puts_over_the_quota_and_stores_the_delete() {
    let (cluster, keyspace) = start(1, KeyspaceSpec::default()).await;
    keyspace.put("large", vec![7; 64 << 10]).await.unwrap();
    kvctl(&cluster, &["quota", "set", "keyspace", "app", "16KiB"]).await.ok();
    wait_until("the quota", || async { keyspace.put("more", "x").await.err() }).await;
    let cache = write_behind(&keyspace, WriteBehind::default().flush_timeout(10 * WAIT_TIMEOUT)).await;
    for number in 0..100 {
        cache.put(format!("more{number}"), "x").await.unwrap();
    }
    cache.delete("large").await.unwrap();
    timeout(WAIT_TIMEOUT, cache.flush()).await.unwrap().unwrap_err();
    assert!(cache.failed_writes().take().iter().all(|write| write.value.is_some() && !write.error.is_retryable()));
    assert!(keyspace.get("large").await.unwrap().entry.is_none());
}

#[tokio::test]
async fn write_behind_stores_the_delete_behind_puts_that_wait_for_disk_space() {
    let directory = tempfile::tempdir().unwrap();
    let free = directory.path().join("free");
    std::fs::write(&free, "100000000000").unwrap();
    let config = format!("{CONFIG}[fault]\ndisk_free_from = \"{}\"\n", free.display());
    let cluster = Cluster::start_with(1, |_| config.clone()).await;
    let client = client_of(cluster.endpoints());
    client.admin().create_keyspace_from("app", KeyspaceSpec::default().into()).await.unwrap();
    let keyspace = client.keyspace("app");
    keyspace.put("old", "x").await.unwrap();
    let cache = write_behind(&keyspace, WriteBehind::default().flush_timeout(10 * WAIT_TIMEOUT)).await;

    std::fs::write(&free, "1000").unwrap();
    let is_full = || async {
        let error = keyspace.put("more", "x").timeout(BOUND).await.err()?;
        (error.failure()?.reason == "DISK_FULL").then_some(())
    };
    wait_until("the full disk", is_full).await;
    for number in 0..100 {
        cache.put(format!("more{number}"), "x").await.unwrap();
    }
    cache.delete("old").await.unwrap();
    wait_until("the delete", || async { keyspace.get("old").await.unwrap().entry.is_none().then_some(()) }).await;

    std::fs::write(&free, "100000000000").unwrap();
    timeout(WAIT_TIMEOUT, cache.flush()).await.unwrap().unwrap();
    assert_eq!(keyspace.get("more99").await.unwrap().values(), ["x"]);
}

#[tokio::test]
async fn bulk_call_ends_while_the_node_is_paused_and_its_results_block_nothing() {
    let (mut cluster, keyspace) = start(1, KeyspaceSpec::default()).await;
    keyspace.put("warm", "x").await.unwrap();
    let pairs = |count| (0..count).map(|number: u32| (format!("k{number}"), "x"));
    let impatient = keyspace.clone().with_timeout(Duration::from_secs(1));
    cluster.node(1).signal(Signal::STOP);
    let held = timeout(WAIT_TIMEOUT / 3, impatient.put_many(pairs(30_000))).await;
    cluster.node(1).signal(Signal::CONT);
    let held = held.expect("each window waited for a timeout of its own");
    assert!(held.iter().all(Result::is_err) && held[0].as_ref().is_err_and(|error| error.request_id().is_some()));
    assert!(keyspace.put_many(pairs(2_000)).await.iter().all(Result::is_ok));
    drop(held);
}

#[tokio::test]
async fn watch_cache_and_lease_outlive_the_replacement_of_all_nodes() {
    let (mut cluster, _) = start(1, KeyspaceSpec::default()).await;
    let first_node = cluster.endpoints();
    let handle = || client_of(first_node.clone()).keyspace("app");
    let mut watch = handle().watch_prefix("").await.unwrap();
    let cache = handle().near_cache(CacheOptions::new(Strategy::ReadThrough, BOUND)).await.unwrap();
    let lock = handle().lock("lock").ttl(Duration::from_secs(15)).await.unwrap();
    let of_other_runtime = handle();
    let open_and_shut_down = move || {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { of_other_runtime.watch_prefix("").await.unwrap() })
    };
    let mut moved_watch = spawn_blocking(open_and_shut_down).await.unwrap();
    handle().put("before", "1").await.unwrap();
    until_changed(&mut moved_watch, "before").await;

    let successor = cluster.join().await;
    kvctl(&cluster, &["node", "drain", "1", "--wait", "--timeout", "60s"]).await.ok();
    // Two refresh intervals.
    sleep(Duration::from_secs(4)).await;
    cluster.node(1).kill();

    client_of(vec![cluster.node(successor).address()]).keyspace("app").put("after", "1").await.unwrap();
    until_changed(&mut watch, "after").await;
    until_changed(&mut moved_watch, "after").await;
    until_proven_by_marks(&cache, "after").await;
    assert!(lock.keeper().extended_beyond(lock.keeper().valid_until()).await.is_some());
}

#[tokio::test]
async fn client_outlives_the_runtime_of_its_first_calls() {
    let (cluster, writer) = start(1, KeyspaceSpec::default()).await;
    for is_dropped in [true, false] {
        let keyspace = client_of(cluster.endpoints()).keyspace("app");
        let first = keyspace.clone();
        let first_calls = move || {
            let runtime = Builder::new_current_thread().enable_all().build().unwrap();
            let watch = runtime.block_on(async {
                first.put("a", "1").await.unwrap();
                first.scan().await.unwrap().next().await.unwrap();
                first.watch("b").await.unwrap()
            });
            (watch, (!is_dropped).then_some(runtime))
        };
        let (mut watch, idle_runtime) = spawn_blocking(first_calls).await.unwrap();
        keyspace.put("a", "2").await.unwrap();
        assert_eq!(keyspace.scan().await.unwrap().next().await.unwrap().unwrap().value, "2");
        let mut later_watch = keyspace.watch("b").await.unwrap();
        writer.put("b", "1").await.unwrap();
        until_changed(&mut later_watch, "b").await;
        until_changed(&mut watch, "b").await;
        spawn_blocking(move || drop(idle_runtime)).await.unwrap();
    }
}

#[tokio::test]
async fn client_replaces_a_stream_whose_runtime_is_idle() {
    let (cluster, _) = start(1, KeyspaceSpec::default()).await;
    let options = Options { timeout: WAIT_TIMEOUT, ..Options::default() };
    // The channel belongs to this runtime, and the stream to the one that makes the first get.
    let keyspace = Client::connect(cluster.endpoints(), options).await.unwrap().keyspace("app");
    let first = keyspace.clone();
    let first_get = move || {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { first.get("a").await.unwrap() });
        runtime
    };
    let idle_runtime = spawn_blocking(first_get).await.unwrap();
    let written = keyspace.put("a", "1").await;
    idle_runtime.shutdown_background();
    written.unwrap();
}

#[tokio::test]
async fn watch_connection_of_an_idle_runtime_is_replaced_for_callers_that_give_up_early() {
    let (_cluster, keyspace) = start(1, KeyspaceSpec::default()).await;
    keyspace.put("a", "1").await.unwrap();
    let first = keyspace.clone();
    let first_watch = move || {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { drop(first.watch("a").await.unwrap()) });
        runtime
    };
    let idle_runtime = spawn_blocking(first_watch).await.unwrap();
    let time_limit = Options::default().attempt_timeout / 4;
    wait_until("a watch", || async { timeout(time_limit, keyspace.watch("a")).await.ok()?.ok() }).await;
    idle_runtime.shutdown_background();
}

fn options_with(time: Duration, size: usize) -> [Options; 9] {
    let base = Options { timeout: Duration::from_millis(500), ..Options::default() };
    [
        Options { timeout: time, ..base.clone() },
        Options { attempt_timeout: time, ..base.clone() },
        Options { connect_timeout: time, ..base.clone() },
        Options { backoff_min: time, ..base.clone() },
        Options { backoff_max: time, ..base.clone() },
        Options { avoid: time, ..base.clone() },
        Options { slow: time, ..base.clone() },
        Options { in_flight_operations_max: size, ..base.clone() },
        Options { in_flight_bytes_max: size, ..base },
    ]
}

/// Makes one call of each kind, and returns whether all of them succeeded.
async fn call_everything(client: &Client) -> bool {
    let keyspace = client.keyspace("app");
    let outcomes = [
        keyspace.put("k", "v").await.is_ok(),
        keyspace.put_many([("k", "v")]).await[0].is_ok(),
        keyspace.get_many(["k"]).await[0].is_ok(),
        keyspace.scan().await.is_ok(),
        keyspace.watch("k").await.is_ok(),
        keyspace.grant_kept_lease(Duration::from_secs(1)).await.is_ok(),
        client.transaction().put("app", "k", "v").await.is_ok(),
        client.admin().keyspaces(&[]).await.is_ok(),
    ];
    outcomes.iter().all(|is_ok| *is_ok)
}

#[tokio::test]
async fn extreme_client_options_do_not_panic() {
    let (cluster, _) = start(1, KeyspaceSpec::default()).await;
    let smallest = options_with(Duration::ZERO, 0).map(async |options| {
        call_everything(&Client::new(cluster.endpoints(), options).unwrap()).await;
    });
    futures::future::join_all(smallest).await;

    // An endpoint that refuses connections brings in the breaker and the backoff.
    let endpoints = [vec![cluster.prepare_joiner().address()], cluster.endpoints()].concat();
    for options in options_with(Duration::MAX, usize::MAX) {
        for transport in [Transport::Stream, Transport::Unary] {
            let options = Options { timeout: options.timeout.max(WAIT_TIMEOUT), transport, ..options.clone() };
            let client = Client::connect(endpoints.clone(), options.clone()).await.unwrap();
            assert!(call_everything(&client).await, "{options:?}");
        }
    }
}

#[tokio::test]
async fn largest_call_options_mean_no_limit_or_are_refused() {
    const MAX: Duration = Duration::MAX;
    let (cluster, keyspace) = start(1, KeyspaceSpec::default()).await;
    let client = client_of(cluster.endpoints());
    keyspace.put("k", "{}").timeout(MAX).await.unwrap();
    keyspace.get("k").level(ReadLevel::Bounded(MAX)).timeout(MAX).await.unwrap();
    keyspace.scan().limit(u64::MAX).timeout(MAX).await.unwrap().next().await.unwrap();
    keyspace.aggregate("count(*)").limit(u64::MAX).timeout(MAX).await.unwrap();
    client.admin().with_timeout(MAX).keyspaces(&[]).await.unwrap();
    client.transaction().put("app", "k", "v").timeout(MAX).await.unwrap();
    let conflicting = async |txn: kvorum_client::txn::Txn| {
        if txn.get("app", "k").await?.is_some_and(|value| value == "v") {
            keyspace.put("k", "changed").await?;
        }
        txn.put("app", "k", "last");
        Ok::<(), TxnError>(())
    };
    assert_eq!(client.transact_with(TransactOptions::default().timeout(MAX), conflicting).await.unwrap().attempts, 2);

    let unlimited = keyspace.clone().with_timeout(MAX);
    unlimited.lock("lock").wait(MAX).await.unwrap().release().await.unwrap();
    unlimited.put("k", "v").ttl(MAX).await.unwrap_err();
    for ttl in [Duration::ZERO, MAX] {
        unlimited.lock("lock").ttl(ttl).await.unwrap_err();
    }
    let behind = WriteBehind::default().flush_bytes(usize::MAX).flush_concurrency(usize::MAX);
    let options = CacheOptions::new(Strategy::WriteBehind(behind.buffer_bytes_max(usize::MAX)), BOUND);
    let cache = unlimited.near_cache(options.bytes_max(u64::MAX).loads_max(usize::MAX).idle_after(MAX)).await.unwrap();
    cache.put("k", "cached").await.unwrap();
    cache.flush().await.unwrap();
    assert_eq!(cache.get_at("k", ReadLevel::Bounded(MAX)).await.unwrap().value, Some("cached".into()));
}

/// The frames that were in flight when a scan was dropped must not count against the connection that scans share.
#[tokio::test]
async fn scans_that_end_early_do_not_interrupt_another() {
    const ROWS: usize = 400;
    let (_cluster, app) = start(1, KeyspaceSpec::default()).await;
    // More than the flow-control window and the server's buffers hold, so that the long scan stays open.
    for number in 0..ROWS {
        app.put(format!("k{number:03}"), vec![b'v'; 20 << 10]).await.unwrap();
    }
    let mut long_scan = app.scan().await.unwrap();

    let read_first_row = async |_| {
        let mut scan = app.scan().limit(2).await.unwrap();
        assert_eq!(scan.next().await.unwrap().unwrap().key, "k000");
    };
    futures::stream::iter(0..6_000).for_each_concurrent(16, read_first_row).await;

    let mut rows = 0;
    while long_scan.next().await.unwrap().is_some() {
        rows += 1;
    }
    assert_eq!(rows, ROWS);
}
