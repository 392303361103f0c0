//! A transaction whose deciding shard is down blocks its own keys and no others.

use crate::{
    cluster::{Cluster, FAST_ELECTIONS, calls, program::kvctl_at, wait_until},
    transaction_watch::{next_event, next_transaction},
};
use futures::StreamExt as _;
use kvorum_client::{Client, Options, admin::KeyspaceSpec, watch::Event};
use rustix::process::Signal;
use std::time::Duration;

/// A cluster in which the key `locked` of the keyspace `data` waits for a decision of `scratch`, whose only node is
/// dead.
pub struct InDoubt {
    pub cluster: Cluster,
    /// Starts from a live node.
    pub client: Client,
    pub primary: u64,
}

impl InDoubt {
    pub async fn start() -> InDoubt {
        let mut cluster = Cluster::start_with(3, |_| format!("{FAST_ELECTIONS}[balance]\nenabled = false\n")).await;
        let options = || Options { timeout: Duration::from_secs(30), ..Options::default() };
        let client = Client::new(cluster.endpoints(), options()).unwrap();
        let admin = client.admin();
        admin.create_keyspace_from("data", calls::hash(1).unwrap().into()).await.unwrap();
        admin
            .create_keyspace_from("scratch", KeyspaceSpec { replicas: 1, ..KeyspaceSpec::default() }.into())
            .await
            .unwrap();
        let primary = client.keyspace("scratch").put("k", "old").await.unwrap().receipt.node.0;
        let live = cluster.node(primary % 3 + 1);
        let client = Client::new([live.address()], options()).unwrap();
        let url = format!("http://{}/v1/transactions?timeout=1s", live.http_address());
        client.keyspace("data").put("other", "1").await.unwrap();
        let shard = client.keyspace("data").put("locked", "old").await.unwrap().receipt.shard.to_string();
        let to = live.id.to_string();
        // It fails if that node leads already.
        kvctl_at(&[live.address()], &["shard", "transfer-leader", &shard, "--to", &to, "--wait"]).await;

        // Over HTTP the live node coordinates. Its commit goes unanswered, so it cannot abort on its own.
        cluster.node(primary).signal(Signal::STOP);
        let body = r#"{"operations": [{"op": "put", "keyspace": "data", "key": "locked", "value": "new"},
                                      {"op": "put", "keyspace": "scratch", "key": "k", "value": "new"}]}"#;
        let mut curl = std::process::Command::new("curl");
        curl.args(["-q", "-sS", "--noproxy", "*", "-H", "Content-Type: application/json", "-d", body, &url]);
        let answer = curl.output().unwrap();
        cluster.node(primary).kill();
        let pending = client.transactions(Some("data")).await.unwrap().transactions;
        assert_eq!(pending.len(), 1, "{answer:?}");
        InDoubt { cluster, client, primary }
    }
}

#[tokio::test]
async fn transaction_in_doubt_blocks_only_its_own_keys() {
    let InDoubt { mut cluster, client, primary } = InDoubt::start().await;
    let live = [cluster.node(primary % 3 + 1).address()];
    let count = |filter: &str| format!("SELECT count(*) FROM data WHERE {filter}");
    for arguments in [
        &["watch", "other", "--initial", "--count", "1"][..],
        &["watch", "--prefix", "oth", "--initial", "--count", "1"],
        &["scan", "--prefix", "oth", "--full-scan"],
        &["query", &count("_key = 'other'")],
        &["query", &count("_key LIKE 'o%' OR _key IN ('a', 'b')")],
    ] {
        let run = kvctl_at(&live, &[&["-k", "data", "--timeout", "30s"], arguments].concat()).await.ok();
        assert!(run.out.contains('1'), "{run:?}");
    }
    for arguments in
        [&["get", "locked"][..], &["query", &count("_key >= 'l'")], &["scan", "--prefix", "l", "--full-scan"]]
    {
        let run = kvctl_at(&live, &[&["-k", "data", "--timeout", "1s"], arguments].concat()).await;
        assert_ne!(run.code, 0, "{run:?}");
    }

    // A watch from now on starts even if it covers the key, and requests that wait for the key let others pass.
    client
        .admin()
        .create_keyspace_from("later", KeyspaceSpec { replicas: 1, ..KeyspaceSpec::default() }.into())
        .await
        .unwrap();
    let mut watch = client.keyspace("data").watch_prefix("").await.unwrap();
    let data = client.keyspace("data").with_timeout(Duration::from_secs(3));
    let mut whole = data.watch_prefix("").transactions().await.unwrap();
    let mut beside = data.watch("other").transactions().await.unwrap();
    let waiting =
        client.transaction().put("data", "locked", "x").put("data", "other", "x").timeout(Duration::from_secs(60));
    let scanning = client.keyspace("data").scan().timeout(Duration::from_secs(60));
    let passing = async {
        for _ in 0..5 {
            client.transaction().put("data", "other", "2").put("later", "a", "2").await.unwrap();
        }
    };
    tokio::select! {
        biased;
        _ = waiting.into_future() => panic!("the locked key was written"),
        _ = scanning.into_future() => panic!("the locked key was read"),
        () = passing => {}
    }
    watch.next().await.unwrap().unwrap();
    next_transaction(&mut beside).await;
    let stalled = next_event(&mut whole).await;
    assert!(matches!(&stalled, Event::Stalled(_, why) if why.message.contains("undecided")), "{stalled:?}");

    cluster.node(primary).start();
    next_transaction(&mut whole).await;
    wait_until("the decision", || async { client.keyspace("data").get("locked").await.ok() }).await;
}
