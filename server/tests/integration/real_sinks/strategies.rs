//! Measures the strategies of `docs/guide/postgresql.md`: the same clients, directly and through each of them.

use super::{
    connect, contents,
    postgres::{Postgres, SINK_COLUMNS},
    run, wait_until_delivered,
};
use crate::cluster::Cluster;
use bytes::Bytes;
use futures::future::join_all;
use kvorum_client::cache::{Backend as _, CacheOptions, PostgresBackend, PostgresOptions, Strategy, WriteBehind};
use std::{cell::Cell, time::Duration};
use tokio::time::Instant;

const CLIENTS: usize = 64;
const KEYS: usize = 10_000;
/// Reads go to this many keys, which are loaded first.
const HOT_KEYS: usize = 1_000;
const PERIOD: Duration = Duration::from_secs(5);

fn value_of(call: usize) -> String {
    format!("{{\"note\": \"{call:088}\"}}")
}

/// Prints and returns the calls a second of [`CLIENTS`] clients, and prints the mean time of a single client's call.
/// An operation gets the number of its client, and of the call.
async fn measure(name: &str, operation: impl AsyncFn(usize, usize)) -> f64 {
    let mut rates = Vec::new();
    for (clients, period) in [(1, PERIOD / 5), (CLIENTS, PERIOD)] {
        let calls = Cell::new(0);
        let start = Instant::now();
        let client = async |client: usize| {
            while start.elapsed() < period {
                operation(client, calls.replace(calls.get() + 1)).await;
            }
        };
        join_all((0..clients).map(client)).await;
        rates.push(calls.get() as f64 / start.elapsed().as_secs_f64());
    }
    println!("| {name} | {:.0} | {:.1} µs |", rates[1], 1e6 / rates[0]);
    rates[1]
}

/// Returns the rate of writes.
async fn measure_direct(postgres: &Postgres) -> f64 {
    let upsert =
        "INSERT INTO products VALUES ($1, $2::text::jsonb) ON CONFLICT (key) DO UPDATE SET value = excluded.value";
    let mut sessions = Vec::new();
    let mut selects = Vec::new();
    let mut upserts = Vec::new();
    for _ in 0..CLIENTS {
        let session = postgres.session().await;
        selects.push(session.client.prepare("SELECT value::text FROM products WHERE key = $1").await.unwrap());
        upserts.push(session.client.prepare(upsert).await.unwrap());
        sessions.push(session);
    }
    measure("read: PostgreSQL directly", async |client: usize, call: usize| {
        sessions[client].client.query_one(&selects[client], &[&(call % HOT_KEYS).to_string()]).await.unwrap();
    })
    .await;
    measure("write: PostgreSQL directly", async |client: usize, call: usize| {
        sessions[client]
            .client
            .execute(&upserts[client], &[&(call % KEYS).to_string(), &value_of(call)])
            .await
            .unwrap();
    })
    .await
}

async fn measure_client_caches(backend: &PostgresBackend) {
    let open = async |strategy| backend.cache(CacheOptions::new(strategy, Duration::from_secs(1))).await.unwrap();
    let cache = open(Strategy::WriteThrough).await;
    for key in 0..HOT_KEYS {
        assert!(cache.get(key.to_string()).await.unwrap().value.is_some());
    }
    measure("read: a hit in the process", async |_, call: usize| {
        cache.get((call % HOT_KEYS).to_string()).await.unwrap();
    })
    .await;
    measure("read: a hit in the shared tier", async |_, call: usize| {
        backend.load(Bytes::from((call % HOT_KEYS).to_string())).await.unwrap();
    })
    .await;
    let unread = Cell::new(HOT_KEYS);
    measure("read: a miss in both", async |_, _| {
        backend.load(Bytes::from(unread.replace(unread.get() + 1).to_string())).await.unwrap();
    })
    .await;
    measure("write: write-through", async |_, call: usize| {
        cache.put((call % KEYS).to_string(), value_of(call)).await.unwrap();
    })
    .await;
    drop(cache);
    let buffered = open(Strategy::WriteBehind(WriteBehind::default().flush_timeout(Duration::from_secs(300)))).await;
    measure("write: write-behind in the process", async |_, call: usize| {
        buffered.put((call % KEYS).to_string(), value_of(call)).await.unwrap();
    })
    .await;
    let start = Instant::now();
    buffered.flush().await.unwrap();
    println!("the buffer was flushed {:.2?} after the last write", start.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement, which needs PostgreSQL: ./dev sinks"]
async fn rates_of_the_strategies() {
    let postgres = Postgres::create().await;
    let sql = postgres.session().await;
    let tables = format!(
        "CREATE TABLE products (key text PRIMARY KEY, value jsonb);
         INSERT INTO products SELECT n, '{}' FROM generate_series(0, {KEYS} - 1) n;
         CREATE TABLE orders (key text PRIMARY KEY, value jsonb, {SINK_COLUMNS})",
        value_of(0)
    );
    sql.run(&tables).await;
    let cluster = Cluster::start_with(3, |_| postgres.section("orders")).await;
    let client = connect(&cluster).await;
    run(&cluster, "keyspace create cache --max-bytes 64MiB").await;
    run(&cluster, "keyspace create orders --changes new").await;
    run(&cluster, "keyspace create plain").await;
    run(&cluster, "consumer create copy -k orders --from initial --sink orders").await;

    println!("| operation | a second, {CLIENTS} clients | mean time, 1 client |\n|---|---|---|");
    let direct = measure_direct(&postgres).await;
    let plain = client.keyspace("plain");
    measure("write: a keyspace without a sink", async |_, call: usize| {
        plain.put((call % KEYS).to_string(), value_of(call)).await.unwrap();
    })
    .await;
    let orders = client.keyspace("orders");
    let behind = measure("write: write-behind in the cluster", async |_, call: usize| {
        orders.put((call % KEYS).to_string(), value_of(call)).await.unwrap();
    })
    .await;
    let start = Instant::now();
    wait_until_delivered(&client, "copy").await;
    println!("the table was current {:.2?} after the last write", start.elapsed());
    assert!(sql.contents("orders").await == contents(&client, "orders").await);

    let options = PostgresOptions::new(postgres.url(), "products").timeout(Duration::from_secs(30));
    measure_client_caches(&PostgresBackend::connect(&client.keyspace("cache"), options).await.unwrap()).await;
    println!("write-behind in the cluster takes {:.1} times the writes of PostgreSQL directly", behind / direct);
}
