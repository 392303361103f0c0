//! Measures consumers on three nodes: the delay to a webhook, the rate of draining, and the CPU that they add to a put.
//!
//! `./dev sinks` runs these tests. They print their figures, and assert only that every change arrives.

use crate::cluster::{Cluster, wait_until};
use axum::{Router, body::Bytes, extract::DefaultBodyLimit, routing::post};
use futures::{StreamExt as _, stream};
use kvorum_client::{Client, Options, admin::KeyspaceSpec, consumer::ConsumerSpec};
use parking_lot::Mutex;
use serde_json::Value;
use std::{collections::BTreeMap, fs, net::Ipv4Addr, ops::Range, sync::Arc, time::Duration};
use tokio::{
    net::TcpListener,
    task::JoinSet,
    time::{Instant, sleep_until},
};

const VALUE: [u8; 100] = [b'x'; 100];
const WRITERS: usize = 64;
const ROUNDS: u64 = 3;

/// The unit of times in `/proc/PID/stat`.
const TICK: Duration = Duration::from_millis(10);

/// When the event of each key first arrived. A key is a number.
type Arrivals = Arc<Mutex<BTreeMap<u64, Instant>>>;

/// When a put was sent and acknowledged.
type Puts = BTreeMap<u64, (Instant, Instant)>;

/// A cluster with keyspaces of one shard: `hooked` has a webhook, `pulled` a worker, `new` and `keys` no consumer.
struct Bench {
    cluster: Cluster,
    client: Client,
    arrivals: Arrivals,
    next_key: u64,
    _receivers: JoinSet<()>,
}

fn note(arrivals: &Arrivals, keys: impl Iterator<Item = u64>) {
    let now = Instant::now();
    let mut arrivals = arrivals.lock();
    for key in keys {
        arrivals.entry(key).or_insert(now);
    }
}

async fn serve_webhook(listener: TcpListener, arrivals: Arrivals) {
    let receive = move |body: Bytes| async move {
        let body: Value = serde_json::from_slice(&body).unwrap();
        let events = body["events"].as_array().unwrap();
        note(&arrivals, events.iter().map(|event| event["key"].as_str().unwrap().parse().unwrap()));
    };
    let router = Router::new().route("/", post(receive)).layer(DefaultBodyLimit::disable());
    axum::serve(listener, router).await.unwrap();
}

async fn pull(client: Client, arrivals: Arrivals) {
    let consumer = client.consumer("pulled");
    loop {
        let batch = consumer.next_batch().await.unwrap();
        note(&arrivals, batch.events.iter().map(|event| str::from_utf8(&event.key).unwrap().parse().unwrap()));
        consumer.ack(&batch.token).await.unwrap();
    }
}

impl Bench {
    async fn start() -> Bench {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let secret = "whsec_MDEyMzQ1Njc4OWFiY2RlZg==";
        let sink = format!("[sinks.hook]\nkind = \"webhook\"\nurl = \"http://{address}/\"\nsecret = \"{secret}\"\n");
        let cluster = Cluster::start_with(3, |_| sink.clone()).await;
        let options = Options { timeout: Duration::from_secs(30), ..Options::default() };
        let client = Client::new(cluster.endpoints(), options).unwrap();
        let admin = client.admin();
        for (name, changes) in [("hooked", "new"), ("pulled", "new"), ("new", "new"), ("keys", "keys")] {
            let spec = KeyspaceSpec { changes: changes.to_owned(), ..KeyspaceSpec::default() };
            admin.create_keyspace_from(name, spec.into()).await.unwrap();
        }
        let mut hooked = ConsumerSpec::new("hooked", "hooked");
        hooked.sink = Some("hook".to_owned());
        admin.create_consumer(hooked).await.unwrap();
        admin.create_consumer(ConsumerSpec::new("pulled", "pulled")).await.unwrap();
        let arrivals = Arrivals::default();
        let mut receivers = JoinSet::new();
        receivers.spawn(serve_webhook(listener, arrivals.clone()));
        receivers.spawn(pull(client.clone(), arrivals.clone()));
        Bench { cluster, client, arrivals, next_key: 0, _receivers: receivers }
    }

    fn new_keys(&mut self, count: u64) -> Range<u64> {
        self.next_key += count;
        self.next_key - count..self.next_key
    }

    /// Writes one key each `interval`, whether or not the last is acknowledged; without one, as fast as it can.
    async fn write(&self, keyspace: &str, keys: Range<u64>, interval: Option<Duration>) -> Puts {
        let keyspace = &self.client.keyspace(keyspace);
        let began = Instant::now();
        let first = keys.start;
        let due = |key: u64| async move {
            if let Some(interval) = interval {
                sleep_until(began + interval * (key - first) as u32).await;
            }
            key
        };
        let put = |key: u64| async move {
            let sent = Instant::now();
            keyspace.put(key.to_string(), VALUE.to_vec()).await.unwrap();
            (key, (sent, Instant::now()))
        };
        let writers = if interval.is_some() { 10_000 } else { WRITERS };
        stream::iter(keys).then(due).map(put).buffer_unordered(writers).collect().await
    }

    /// Waits for the events of all these keys, and returns when the last one came.
    async fn last_arrival(&self, keys: Range<u64>) -> Instant {
        let all = || {
            let arrivals = self.arrivals.lock();
            // The first test is cheap, so that polling does not disturb the measurement.
            if !arrivals.contains_key(&(keys.end - 1)) || arrivals.range(keys.clone()).count() < keys.clone().count() {
                return None;
            }
            arrivals.range(keys.clone()).map(|(_, at)| *at).max()
        };
        wait_until("every event", || std::future::ready(all())).await
    }

    fn cpu_of_nodes(&self) -> Duration {
        let mut ticks = 0;
        for node in &self.cluster.nodes {
            let stat = fs::read_to_string(format!("/proc/{}/stat", node.pid())).unwrap();
            let times = stat.rsplit(") ").next().unwrap().split(' ').skip(11).take(2);
            ticks += times.map(|ticks| ticks.parse::<u32>().unwrap()).sum::<u32>();
        }
        TICK * ticks
    }
}

fn percentiles(mut delays: Vec<Duration>) -> String {
    delays.sort();
    let at = |percent: usize| delays[(delays.len() - 1) * percent / 100];
    format!("p50 {:.1?}, p99 {:.1?}, max {:.1?}", at(50), at(99), at(100))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement: ./dev sinks"]
async fn delay_of_an_event_at_a_thousand_changes_a_second() {
    let mut bench = Bench::start().await;
    for round in 0..=ROUNDS {
        for keyspace in ["hooked", "pulled"] {
            let keys = bench.new_keys(if round == 0 { 1_000 } else { 10_000 });
            let puts = bench.write(keyspace, keys.clone(), Some(Duration::from_millis(1))).await;
            bench.last_arrival(keys).await;
            if round == 0 {
                continue;
            }
            // The commit lies between the two moments of its put.
            let arrivals = bench.arrivals.lock();
            let from_sent = puts.iter().map(|(key, (sent, _))| arrivals[key] - *sent).collect();
            let from_acked = puts.iter().map(|(key, (_, acked))| arrivals[key] - *acked).collect();
            println!("{keyspace}: from the put {}; from its reply {}", percentiles(from_sent), percentiles(from_acked));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement: ./dev sinks"]
async fn rate_at_which_a_backlog_drains() {
    const CHANGES: u64 = 100_000;
    let mut bench = Bench::start().await;
    let admin = bench.client.admin();
    for _ in 0..ROUNDS {
        for name in ["hooked", "pulled"] {
            admin.pause_consumer(name).await.unwrap();
            let keys = bench.new_keys(CHANGES);
            let began = Instant::now();
            bench.write(name, keys.clone(), None).await;
            let written = CHANGES as f64 / began.elapsed().as_secs_f64();
            let resumed = Instant::now();
            admin.resume_consumer(name).await.unwrap();
            let drained = CHANGES as f64 / (bench.last_arrival(keys).await - resumed).as_secs_f64();
            println!("{name}: written at {written:.0}/s, drained at {drained:.0}/s: {:.1} times", drained / written);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement: ./dev sinks"]
async fn cpu_that_a_consumer_adds_to_a_put() {
    let mut bench = Bench::start().await;
    let loads = [("64 writers", 50_000, None), ("1,000 puts/s", 4_000, Some(Duration::from_millis(1)))];
    for (load, count, interval) in loads {
        for _ in 0..ROUNDS {
            let mut line = format!("{load}, CPU of all nodes per put:");
            let mut baseline_us = None;
            for keyspace in ["new", "keys", "hooked", "pulled"] {
                let keys = bench.new_keys(count);
                let before = bench.cpu_of_nodes();
                bench.write(keyspace, keys.clone(), interval).await;
                if matches!(keyspace, "hooked" | "pulled") {
                    bench.last_arrival(keys).await;
                }
                let us = (bench.cpu_of_nodes() - before).as_secs_f64() * 1e6 / count as f64;
                let percent = (us / *baseline_us.get_or_insert(us) - 1.0) * 100.0;
                line.push_str(&format!("  {keyspace} {us:.0} µs ({percent:+.0} %)"));
            }
            println!("{line}");
        }
    }
}
