//! A node is ready when it has what it missed, and only its own faults make it unready.

use crate::cluster::{Cluster, Kvd, WAIT_TIMEOUT, calls, http, program::kvctl_at, wait_until};
use kvorum_api::proto::{self, read_level::Kind};
use kvorum_client::{Client, Options};
use rustix::process::Signal;
use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
    time::Duration,
};
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};

/// The balancer is off, because it wakes idle shards to move their leaders.
const KEYSPACES: &str = r#"
[balance]
enabled = false
[redis]
databases = ["default", "carts"]
[[keyspaces]]
name = "carts"
mode = "ap"
[[keyspaces]]
name = "unsynced"
mode = "ap"
durability = "interval:100ms"
[[keyspaces]]
name = "idle"
shard_by = "hash:10"
"#;

const ROWS: usize = 100;

/// Writes the rows of `default` and `carts` through nodes 1 and 2.
async fn write_rows(cluster: &Cluster, value: &str) {
    let client = Client::new(cluster.endpoints().into_iter().take(2), Options::default()).unwrap();
    for row in 0..ROWS {
        client.keyspace("default").with_timeout(WAIT_TIMEOUT).put(format!("row{row}"), value.to_owned()).await.unwrap();
        cluster.nodes[0].kv().put(calls::put_in("carts", format!("row{row}"), value)).await.unwrap();
    }
}

async fn local_value(node: &Kvd, keyspace: &str, key: &str) -> Option<String> {
    let level = if keyspace == "carts" { Kind::One } else { Kind::Local };
    let request = proto::GetRequest { header: calls::header_of(keyspace), ..calls::get_at(key, level) };
    let entry = node.kv().get(request).await.unwrap().into_inner().entry?;
    Some(String::from_utf8_lossy(&entry.value).into_owned())
}

async fn assert_has_rows(node: &Kvd, value: &str) {
    for row in (0..ROWS).rev() {
        for keyspace in ["default", "carts"] {
            let found = local_value(node, keyspace, &format!("row{row}")).await;
            assert_eq!(found.as_deref(), Some(value), "row {row} of {keyspace}");
        }
    }
}

async fn wait_hibernated(nodes: &[Kvd]) {
    for node in nodes {
        wait_until("the shards to hibernate", || async {
            let replicas = node.status().await.replicas;
            let is_asleep = |it: &proto::ReplicaStatus| it.shard == 0 || it.role == "closed" || it.role == "replica";
            replicas.iter().all(is_asleep).then_some(())
        })
        .await;
    }
}

/// A shard that is woken after a restart holds an election, which raises its term.
async fn idle_terms(node: &Kvd) -> Vec<u64> {
    node.status().await.replicas.iter().filter(|it| it.keyspace == "idle").map(|it| it.term).collect()
}

#[tokio::test]
async fn returned_node_is_ready_only_with_what_it_missed() {
    let mut cluster = Cluster::prepare(tempfile::tempdir().unwrap(), 3);
    let configuration = cluster.configuration(KEYSPACES);
    for node in &mut cluster.nodes {
        node.configure(&configuration);
        node.hibernate_after = "1s";
        node.start();
    }
    for node in &mut cluster.nodes {
        node.ready().await;
    }
    wait_hibernated(&cluster.nodes).await;
    let terms = idle_terms(&cluster.nodes[0]).await;
    assert_eq!(terms.len(), 10);

    cluster.node(3).kill();
    write_rows(&cluster, "while down").await;
    let others = [cluster.node(1).address(), cluster.node(2).address()];
    kvctl_at(&others, &["keyspace", "create", "late"]).await.ok();
    kvctl_at(&others, &["-k", "late", "put", "key", "value"]).await.ok();
    wait_hibernated(&cluster.nodes[..2]).await;
    // After a restart, no leader remembers that node 3 lags.
    for node in &mut cluster.nodes[..2] {
        node.kill();
    }
    cluster.nodes.iter_mut().for_each(Kvd::start);
    cluster.node(3).ready().await;
    assert_eq!(local_value(&cluster.nodes[2], "late", "key").await.as_deref(), Some("value"));
    assert_has_rows(&cluster.nodes[2], "while down").await;
    // A replica refuses writes until it is repaired. The other two may still be in repair, and then make no quorum.
    if let Err(status) = cluster.node(3).kv().put(calls::put_in("unsynced", "after", "the crash")).await {
        assert!(status.message().contains("1 of 3 replicas have the write"), "{status:?}");
    }
    for node in &mut cluster.nodes {
        node.ready().await;
        assert_eq!(idle_terms(node).await, terms, "an idle shard was woken");
    }
    cluster.node(3).kv().put(calls::put_in("unsynced", "after", "all are ready")).await.unwrap();

    cluster.node(3).signal(Signal::STOP);
    tokio::time::sleep(Duration::from_secs(3)).await;
    write_rows(&cluster, "while paused").await;
    cluster.node(3).signal(Signal::CONT);
    cluster.node(3).ready().await;
    assert_has_rows(&cluster.nodes[2], "while paused").await;
}

fn ping(node: &Kvd, db: usize) -> String {
    let mut socket = TcpStream::connect(node.redis_address()).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    write!(socket, "SELECT {db}\r\nPING\r\n").unwrap();
    BufReader::new(socket).lines().nth(1).unwrap().unwrap()
}

async fn wait_for_health(node: &Kvd, service: &str, expected: ServingStatus) {
    wait_until("gRPC health", || async {
        let request = HealthCheckRequest { service: service.to_owned() };
        let reply = HealthClient::new(node.channel()).check(request).await.ok()?.into_inner();
        (reply.status() == expected).then_some(())
    })
    .await;
}

#[tokio::test]
async fn failing_shards_leave_a_node_ready_and_a_lost_majority_does_so_only_for_ap() {
    let mut cluster = Cluster::start_with(5, |_| KEYSPACES.to_owned()).await;
    let endpoints = cluster.endpoints();
    let mut creating = tokio::task::JoinSet::new();
    creating
        .spawn(async move { kvctl_at(&endpoints, &["keyspace", "create", "new", "--shard-by", "hash:8"]).await.ok() });
    while creating.try_join_next().transpose().unwrap().is_none() {
        assert_eq!(http(cluster.nodes[0].ports.admin, "/readyz").unwrap(), (200, "ready\n".to_owned()));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }

    // The two other nodes of one of node 1's shards.
    let mut holders = Vec::new();
    let shard = cluster.nodes[0].status().await.replicas.iter().find(|it| it.keyspace == "idle").unwrap().shard;
    for node in &mut cluster.nodes[1..] {
        if node.status().await.replicas.iter().any(|it| it.shard == shard) {
            holders.push(node.id);
        }
    }
    for id in [1, holders[0], holders[1]] {
        cluster.node(id).kill();
    }
    cluster.node(1).start();
    for node in cluster.nodes.iter_mut().filter(|node| !holders.contains(&node.id)) {
        node.ready().await;
    }
    assert_eq!(ping(&cluster.nodes[0], 0), "+PONG");
    wait_for_health(&cluster.nodes[0], "", ServingStatus::Serving).await;

    let third = (2..=5).find(|id| !holders.contains(id)).unwrap();
    cluster.node(third).kill();
    let node = &cluster.nodes[0];
    wait_for_health(node, "", ServingStatus::NotServing).await;
    let (code, why) = http(node.ports.admin, "/readyz").unwrap();
    assert_eq!((code, why.as_str()), (503, "cut_off: 2 of 5 nodes live, as seen from here\n"));
    assert!(ping(node, 0).starts_with("-LOADING this node is not ready"));
    assert_eq!(http(node.ports.admin, "/readyz?mode=ap").unwrap().0, 200);
    assert_eq!(ping(node, 1), "+PONG");
    wait_for_health(node, "ap", ServingStatus::Serving).await;
    assert_eq!(http(node.ports.admin, "/readyz?mode=AP").unwrap().0, 400);

    cluster.node(third).start();
    cluster.node(1).ready().await;
    assert_eq!(ping(&cluster.nodes[0], 0), "+PONG");
}
