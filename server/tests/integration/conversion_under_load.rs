//! Gets and puts of the client library, over both of its transports, while their keyspace is converted.

use crate::{
    backup::connect,
    cluster::{Cluster, program::kvctl, wait_until},
    conversion::convert_now,
};
use futures::future::{join_all, select};
use kvorum_client::{Client, Options, Transport};
use std::time::Duration;

/// Each worker has its number as its key, and counts its rounds in the value.
const WORKERS: usize = 8;

#[tokio::test]
async fn gets_and_puts_go_on_through_conversions() {
    let cluster = Cluster::start(3).await;
    kvctl(&cluster, &["keyspace", "create", "carts", "--shard-by", "range"]).await.ok();
    let client = connect(&cluster);
    let convert = async {
        wait_for_more_rounds(&client).await;
        for change in ["--shard-by hash:2", "--mode ap", "--shard-by hash:3", "--mode cp"] {
            println!("converting with {change}");
            convert_now(&cluster, &format!("carts {change}")).await;
            wait_for_more_rounds(&client).await;
        }
        client.keyspace("default").put("stop", "now").await.unwrap();
    };
    tokio::join!(Box::pin(run_workers(&cluster)), Box::pin(convert));
}

/// Puts and gets in the keyspace `carts`, until `default` has the key `stop`. Any error or stale read is a panic.
async fn run_workers(cluster: &Cluster) {
    let clients = [Transport::Stream, Transport::Unary].map(|transport| {
        // The timeout must outlast a conversion's pause, which `convert_now` limits to ten seconds.
        let timeout = Duration::from_secs(30);
        let options = Options { timeout, attempt_timeout: timeout, transport, ..Options::default() };
        Client::new(cluster.endpoints(), options).expect("the endpoints are valid")
    });
    let mut workers = Vec::new();
    for number in 0..WORKERS {
        workers.push(work(&clients[number % 2], number.to_string()));
    }
    let stop = join_all(clients.iter().map(wait_for_stop));
    select(join_all(workers), stop).await;
}

async fn work(client: &Client, key: String) {
    let carts = client.keyspace("carts");
    for round in 1..u64::MAX {
        carts.put(key.clone(), round.to_string()).await.expect("puts go on");
        let entry = carts.get(key.clone()).await.expect("gets go on").entry.expect("the key was put");
        assert_eq!(entry.value, round.to_string(), "worker {key} reads its write");
    }
}

/// Also keeps a second keyspace in use, whose handshakes race with those for `carts`.
async fn wait_for_stop(client: &Client) {
    let control = client.keyspace("default");
    while control.get("stop").await.expect("other keyspaces go on").entry.is_none() {}
}

async fn wait_for_more_rounds(client: &Client) {
    for worker in 0..WORKERS {
        let before = rounds_of(client, worker).await;
        wait_until("more rounds", || async { (rounds_of(client, worker).await > before + 2).then_some(()) }).await;
    }
}

async fn rounds_of(client: &Client, worker: usize) -> u64 {
    let reply = client.keyspace("carts").get(worker.to_string()).await.unwrap();
    reply.entry.map_or(0, |entry| String::from_utf8_lossy(&entry.value).parse().unwrap())
}
