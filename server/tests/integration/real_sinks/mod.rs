//! Sinks and caches against PostgreSQL, RabbitMQ, MinIO and librdkafka's mock of Kafka. `./dev sinks` runs them.

mod broker_tls;
mod outage;
mod postgres;
mod postgres_cache;
mod postgres_recovery;
mod postgres_sink;
mod postgres_table;
mod rabbitmq;
mod receivers;
mod strategies;

use crate::cluster::{Cluster, WAIT_TIMEOUT, program::kvctl, wait_until};
use kvorum_client::{Client, Options, consumer::ConsumerState};
use std::collections::BTreeMap;

/// The keys and values of a keyspace, or of a copy of it.
type Contents = BTreeMap<String, String>;

async fn connect(cluster: &Cluster) -> Client {
    Client::connect(cluster.endpoints(), Options { timeout: WAIT_TIMEOUT, ..Options::default() }).await.unwrap()
}

/// Runs `kvctl` with the words of a line, and asserts success.
async fn run(cluster: &Cluster, line: &str) {
    let arguments: Vec<&str> = line.split_whitespace().collect();
    kvctl(cluster, &arguments).await.ok();
}

async fn contents(client: &Client, keyspace: &str) -> Contents {
    let mut scan = client.keyspace(keyspace).scan().full_scan().await.unwrap();
    let mut contents = Contents::new();
    while let Some(entry) = scan.next().await.unwrap() {
        contents.insert(String::from_utf8_lossy(&entry.key).into(), String::from_utf8_lossy(&entry.value).into());
    }
    contents
}

async fn wait_for_state(client: &Client, consumer: &str, state: ConsumerState, text: &str) {
    wait_until(&format!("{consumer} to be {state} with {text:?}"), || async {
        let status = client.admin().describe_consumer(consumer).await.ok()?;
        (status.state() == state && status.message().contains(text)).then_some(())
    })
    .await;
}

async fn wait_until_delivered(client: &Client, consumer: &str) {
    wait_until(&format!("{consumer} to deliver everything"), || async {
        let status = client.admin().describe_consumer(consumer).await.ok()?;
        (status.state() == ConsumerState::Active && status.lag_changes() == 0).then_some(())
    })
    .await;
}
