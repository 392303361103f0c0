//! The soak test: a steady load through a kill, a rolling restart and a backup. `./dev soak` runs it.

use crate::cluster::{Cluster, calls, program::kvctl, wait_until};
use futures::{StreamExt as _, future::join_all, stream};
use kvorum_client::{Client, Options};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

const REQUESTS_PER_SECOND: u32 = 200;
const KEYS: u32 = 10_007;

/// A request counts towards availability if it succeeds within this.
const SLOW: Duration = Duration::from_secs(5);

/// Sends puts and linearizable gets at fixed times, whatever the answers take. Returns each one's latency from its
/// time, or `None` if it failed.
async fn load(client: &Client, began: Instant, length: Duration) -> Vec<Option<Duration>> {
    let keyspace = &client.keyspace("soak");
    let due = stream::iter(0..length.as_secs() as u32 * REQUESTS_PER_SECOND).then(|number| async move {
        let due = began + Duration::from_secs(number.into()) / REQUESTS_PER_SECOND;
        sleep_until(due).await;
        (number, due)
    });
    let send = |(number, due): (u32, Instant)| async move {
        let key = format!("key/{}", number % KEYS);
        let is_ok = match number % 2 {
            0 => keyspace.put(key, format!("{number:0256}")).await.is_ok(),
            _ => keyspace.get(key).await.is_ok(),
        };
        is_ok.then(|| due.elapsed())
    };
    due.map(send).buffer_unordered(10_000).collect().await
}

/// Waits until every node is ready and no shard lacks a replica.
async fn until_recovered(cluster: &Cluster) {
    wait_until("the cluster to recover", || async {
        let statuses = join_all(cluster.nodes.iter().map(|node| node.try_status())).await;
        statuses.iter().all(|status| status.as_ref().is_some_and(|it| it.ready && it.short.is_empty())).then_some(())
    })
    .await;
}

/// Returns how long the cluster took to be whole again once the killed node was started.
async fn events(cluster: &mut Cluster, began: Instant, length: Duration) -> Duration {
    sleep_until(began + length / 5).await;
    let leader = cluster.leader().await;
    cluster.node(leader).kill();
    sleep_until(began + length / 5 + length / 30).await;
    let restarted = Instant::now();
    cluster.node(leader).start();
    until_recovered(cluster).await;
    let recovery = restarted.elapsed();

    sleep_until(began + length / 2).await;
    for node in 1..=3 {
        assert!(cluster.node(node).stop().await.success());
        cluster.node(node).start();
        until_recovered(cluster).await;
    }

    sleep_until(began + length * 4 / 5).await;
    let destination = cluster.root().join("backups").display().to_string();
    kvctl(cluster, &["backup", "create", &destination]).await.ok();
    kvctl(cluster, &["backup", "verify", &destination]).await.ok();
    recovery
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes half an hour: ./dev soak"]
async fn service_goes_on_through_a_kill_a_rolling_restart_and_a_backup() {
    let minutes = std::env::var("KVORUM_TEST_SOAK_MINUTES").expect("./dev soak sets it");
    let length = Duration::from_secs(60 * minutes.parse::<u64>().unwrap());
    let mut cluster = Cluster::start(3).await;
    let client = Client::new(cluster.endpoints(), Options { timeout: SLOW, ..Options::default() }).unwrap();
    client.admin().create_keyspace_from("soak", calls::hash(8).unwrap().into()).await.unwrap();
    wait_until("every shard", || async { client.transaction().scan("soak", ..).await.ok() }).await;
    let began = Instant::now();
    let (results, recovery) = tokio::join!(load(&client, began, length), events(&mut cluster, began, length));

    let mut latencies: Vec<Duration> = results.iter().flatten().copied().collect();
    latencies.sort_unstable();
    let percent = |count: usize| 100.0 * count as f64 / results.len() as f64;
    let within = |limit: Duration| percent(latencies.partition_point(|latency| *latency <= limit));
    let p99 = latencies[latencies.len() * 99 / 100];
    let longest = latencies[latencies.len() - 1];
    println!("{} requests in {minutes} minutes", results.len());
    println!("availability, answered within {SLOW:?}: {:.3} % (target 99.99 %)", within(SLOW));
    println!("answered within 1s: {:.3} %; the longest took {longest:.2?}", within(Duration::from_secs(1)));
    println!("p99: {p99:.1?} (target 100ms)");
    println!("errors: {:.3} % (target 0.1 %)", percent(results.len() - latencies.len()));
    println!("from the killed node's start until the cluster is whole: {recovery:.1?} (target 5 minutes)");
    assert!(within(SLOW) > 90.0, "the cluster was mostly unavailable");
}
