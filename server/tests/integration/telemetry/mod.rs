//! Metrics, the slow-request log, traces, and the alert rules and dashboard of `deploy/monitoring`.

mod metrics;
mod prometheus;
mod traces;

use crate::cluster::{Cluster, Kvd, WAIT_TIMEOUT, http_within, program::kvctl};
use kvorum_client::{Client, Options};

/// Three nodes with the keyspaces `default` and `ap`.
async fn start(config: &str) -> Cluster {
    let cluster = Cluster::start_with(3, |_| config.to_owned()).await;
    kvctl(&cluster, &["keyspace", "create", "ap", "--mode", "ap"]).await.ok();
    cluster
}

fn page(node: &Kvd) -> String {
    http_within(node.ports.admin, "/metrics", WAIT_TIMEOUT).unwrap().1
}

/// The sum of the series that start with `prefix`.
fn sum(page: &str, prefix: &str) -> f64 {
    let lines = page.lines().filter(|line| line.starts_with(prefix));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
}

async fn connect(cluster: &Cluster) -> Client {
    let options = Options { timeout: crate::cluster::WAIT_TIMEOUT, ..Options::default() };
    Client::connect(cluster.endpoints(), options).await.unwrap()
}

/// Writes and reads a key in both keyspaces.
async fn load(client: &Client, key: &str) {
    let cp = client.keyspace("default");
    let ap = client.keyspace("ap").leaderless();
    cp.put(key, "value").await.unwrap();
    ap.put(key, "value").await.unwrap();
    cp.get(key).await.unwrap();
    ap.get(key).await.unwrap();
}

fn dashboard_queries() -> Vec<String> {
    let dashboard = include_str!("../../../../deploy/monitoring/dashboard.json");
    let dashboard: serde_json::Value = serde_json::from_str(dashboard).unwrap();
    let targets = dashboard["panels"].as_array().unwrap().iter().filter_map(|panel| panel["targets"].as_array());
    targets.flatten().map(|target| target["expr"].as_str().unwrap().to_owned()).collect()
}
