//! Slow and broken links: a transfer that moves is not repeated, and a third node relays around a cut.

use crate::cluster::{
    Cluster, WAIT_TIMEOUT,
    program::{kvctl, kvctl_at},
    proxy::Proxy,
    wait_until,
};
use futures::{StreamExt as _, TryStreamExt as _};
use kvorum_client::{Client, Options, Routing};
use std::{collections::BTreeSet, fs};

/// A cluster whose nodes advertise the ports of proxies.
pub struct ProxiedCluster {
    pub cluster: Cluster,
    pub clients: Vec<Proxy>,
    pub peers: Vec<Proxy>,
}

async fn start(count: u64) -> ProxiedCluster {
    start_with(count, "").await
}

pub async fn start_with(count: u64, extra: &str) -> ProxiedCluster {
    let mut cluster = Cluster::prepare(tempfile::tempdir().unwrap(), count);
    let mut configuration = cluster.configuration(&format!("[balance]\nenabled = false\n{extra}"));
    let mut clients = Vec::new();
    let mut peers = Vec::new();
    for node in &cluster.nodes {
        for (port, proxies) in [(node.ports.client, &mut clients), (node.ports.peer, &mut peers)] {
            let proxy = Proxy::start(port).await;
            configuration = configuration.replace(&format!(":{port}\""), &format!(":{}\"", proxy.port));
            proxies.push(proxy);
        }
    }
    for node in &mut cluster.nodes {
        node.configure(&configuration);
        node.start();
    }
    for node in &mut cluster.nodes {
        node.ready().await;
    }
    ProxiedCluster { cluster, clients, peers }
}

fn client_of(proxy: &Proxy) -> Client {
    Client::new([proxy.address()], Options { timeout: WAIT_TIMEOUT, ..Options::default() }).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn import_and_large_reply_cross_a_slow_link_once() {
    const BYTES: usize = 1_000_000;
    let ProxiedCluster { cluster, clients, peers: _peers } = start(1).await;
    let proxy = &clients[0];
    let data = client_of(proxy).keyspace("default");
    data.put("large", vec![7; BYTES]).await.unwrap();
    proxy.link.lock().bytes_per_second = Some(250_000);

    proxy.link.lock().bytes = 0;
    assert_eq!(data.get("large").await.unwrap().values()[0].len(), BYTES);
    assert!((BYTES..BYTES * 3 / 2).contains(&proxy.bytes()), "{} bytes", proxy.bytes());

    let file = cluster.root().join("rows.csv");
    let rows: String = (0..200).map(|id| format!("{id},{}\n", "v".repeat(BYTES / 200))).collect();
    fs::write(&file, format!("id,text\n{rows}")).unwrap();
    proxy.link.lock().bytes = 0;
    kvctl_at(&[proxy.address()], &["import", file.to_str().unwrap(), "--key", "{id}"]).await.ok();
    assert!((BYTES..BYTES * 3 / 2).contains(&proxy.bytes()), "{} bytes", proxy.bytes());
    proxy.link.lock().bytes_per_second = None;
    for reply in data.get_many((0..200).map(|id| id.to_string())).await {
        assert!(reply.unwrap().entry.is_some());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retried_write_crosses_a_slow_peer_link_once() {
    const BYTES: usize = 1_000_000;
    let ProxiedCluster { cluster: _cluster, clients, peers } = start(3).await;
    let data = client_of(&clients[0]).keyspace("default");
    let leader = data.put("small", "v").await.unwrap().receipt.node.0 as usize - 1;
    let follower = &peers[(leader + 1) % 3];
    follower.link.lock().bytes = 0;
    for proxy in &peers {
        proxy.link.lock().bytes_per_second = Some(80_000);
    }
    let end_limit_after_retry = async {
        wait_until("the retry", || async { (clients[leader].bytes() > 2 * BYTES).then_some(()) }).await;
        let passed = follower.bytes();
        wait_until("more of the entry", || async { (follower.bytes() > passed + BYTES / 10).then_some(()) }).await;
        follower.link.lock().bytes_per_second = None;
    };
    let (written, ()) = tokio::join!(data.put("large", vec![7; BYTES]).into_future(), end_limit_after_retry);
    written.unwrap();
    // It follows every copy of the large entry.
    data.put("small", "w").await.unwrap();
    assert!((BYTES..2 * BYTES).contains(&follower.bytes()), "{} bytes", follower.bytes());
}

#[tokio::test(flavor = "multi_thread")]
async fn only_replica_behind_a_broken_link_is_reached_through_a_relay() {
    let ProxiedCluster { cluster, clients, peers } = start(3).await;
    for mode in ["cp", "ap"] {
        let create = ["keyspace", "create", mode, "--mode", mode, "--shard-by", "hash:6", "--replicas", "1"];
        kvctl(&cluster, &create).await.ok();
    }
    let node = &cluster.nodes[0];
    let client = client_of(&clients[0]).with_routing(Routing::Endpoints);
    let keys: Vec<String> = (0..32).map(|number| format!("k{number}")).collect();
    let serves_every_key = async |value: &'static str| {
        for data in ["cp", "ap"].map(|name| client.keyspace(name)) {
            let mut nodes = BTreeSet::new();
            for key in &keys {
                nodes.insert(wait_until("a put", || async { data.put(key, value).await.ok() }).await.receipt.node.0);
                assert_eq!(data.get(key).await.unwrap().values(), [value]);
            }
            assert!(nodes.contains(&2));
            let rows: Vec<_> = data.scan().await.unwrap().into_stream().try_collect().await.unwrap();
            assert_eq!(rows.len(), keys.len());
        }
        let watch = client.keyspace("cp").watch_prefix("").await.unwrap();
        keys.iter().fold(client.transaction(), |txn, key| txn.put("cp", key, "together")).await.unwrap();
        let changes = watch.take(keys.len()).try_collect::<Vec<_>>();
        tokio::time::timeout(WAIT_TIMEOUT, changes).await.unwrap().unwrap();
    };
    let wait_until_broken = async |expected: bool| {
        wait_until("the state of the link", || async {
            let is_broken = node.status().await.degraded.iter().any(|why| why.starts_with("broken_link"));
            (is_broken == expected).then_some(())
        })
        .await;
    };
    Box::pin(serves_every_key("direct")).await;

    for (from, to) in [(0, 1), (1, 0)] {
        clients[to].link.lock().cut_off = Some(cluster.nodes[from].pid());
        peers[to].link.lock().cut_off = Some(cluster.nodes[from].pid());
    }
    Box::pin(serves_every_key("relayed")).await;
    wait_until_broken(true).await;

    for proxy in clients.iter().chain(&peers) {
        proxy.link.lock().cut_off = None;
    }
    wait_until_broken(false).await;
    Box::pin(serves_every_key("healed")).await;
}
