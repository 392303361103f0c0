//! Puts and gets in the keyspace `carts`, until `default` has the key `stop`. Any error or stale read is a panic.
//!
//! It uses only the first release's API: `./dev compat kvctl` builds it with the client of each release.

use kvorum_client::{Client, Options, Transport};
use std::time::Duration;

/// Each has its number as its key, and counts its rounds in the value.
pub const WORKERS: usize = 8;

#[tokio::main]
async fn main() {
    run(std::env::args().skip(1).collect()).await;
}

pub async fn run(endpoints: Vec<String>) {
    let clients = [Transport::Stream, Transport::Unary].map(|transport| {
        // Above the test's `--pause-max`, as the default is above its default.
        let timeout = Duration::from_secs(30);
        let options = Options { timeout, attempt_timeout: timeout, transport, ..Options::default() };
        Client::new(endpoints.clone(), options).expect("the endpoints are valid")
    });
    let mut workers = Vec::new();
    for number in 0..WORKERS {
        workers.push(work(&clients[number % 2], number.to_string()));
    }
    let stop = futures::future::join_all(clients.iter().map(wait_for_stop));
    futures::future::select(futures::future::join_all(workers), stop).await;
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
