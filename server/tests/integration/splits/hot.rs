//! Hot shards and keys in `kvctl shard hot`, `top`, `doctor` and the library, for callers with different grants.

use crate::cluster::{
    Cluster, WAIT_TIMEOUT,
    certificates::{TestCa, write_identity},
    program::kvctl,
    wait_until,
};
use kvorum_api::{Permission, proto::Grant};
use kvorum_client::{
    Client, Options, Security,
    admin::hot::{HotShard, ListHotRequest},
};
use serde_json::json;
use std::time::Duration;

const CONFIG: &str = "[balance]\nenabled = false\nload_window = \"2s\"\nsplit_requests_per_second = 50\n";

const HOT_KEY: &str = "private/\u{1b}[2J";
const WARM_KEY: &str = "public/warm";

/// At this rate a window has over 60 samples. With only a dozen, the warm key can outrank the hot one.
const RANKED_READS_PER_SECOND_MIN: u64 = 2_000;

/// Runs `checks` while `requests` is repeated.
pub(super) async fn under_load<T>(mut requests: impl AsyncFnMut(), checks: impl Future<Output = T>) -> T {
    let repeat = async {
        loop {
            requests().await;
        }
    };
    tokio::select! {
        result = Box::pin(checks) => result,
        result = Box::pin(repeat) => result,
    }
}

/// Waits until `client` is shown a shard of the keyspace that `is_expected` accepts.
async fn until_shown(client: &Client, keyspace: &str, is_expected: impl Fn(&HotShard) -> bool) -> HotShard {
    wait_until("the shard's load", || async {
        let filter = ListHotRequest { keyspace: keyspace.to_owned(), limit: 0 };
        client.admin().hot_shards(filter).await.ok()?.shards.into_iter().find(&is_expected)
    })
    .await
}

/// Adds a user with one grant, and returns a token of it.
async fn token_with(root: &Client, name: &str, grant: Grant) -> String {
    let auth = root.auth();
    auth.add_role(name).await.unwrap();
    auth.grant(name, vec![grant]).await.unwrap();
    auth.add_user(name, &[name], None).await.unwrap();
    auth.create_token(Some(name), Duration::from_secs(3_600), Vec::new()).await.unwrap().secret
}

#[tokio::test]
async fn busiest_shards_and_keys_are_shown_to_those_who_may_read_them() {
    let ca = TestCa::new();
    let files = tempfile::tempdir().unwrap();
    let dir = files.path().display();
    let config = format!("{}\n{CONFIG}", ca.tls_config(files.path()));
    let identity = ca.issue("root", &[]);
    write_identity(files.path(), "root", &identity);
    let cluster = Cluster::start_with(3, |_| config.clone()).await;
    let connect = |security: Security| {
        let options = Options { timeout: WAIT_TIMEOUT, ..Options::default() };
        Client::new_secure(cluster.endpoints(), options, security.ca_pem(ca.pem())).unwrap()
    };
    let root = connect(Security::default().identity_pem(identity.0, identity.1));
    let credentials = format!("--cacert {dir}/ca.pem --cert {dir}/root.pem --key-file {dir}/root.key");
    let run = async |line: &str| {
        let line = format!("{credentials} {line}");
        kvctl(&cluster, &line.split(' ').collect::<Vec<_>>()).await
    };
    run("auth enable").await.ok();
    run("keyspace create shop --shard-by hash --shards 1").await.ok();
    run("keyspace create carts --mode ap --shards 1").await.ok();
    let tenant = token_with(&root, "tenant", Permission::Read.on("shop", "public/")).await;
    let tenant = connect(Security::default().token(&tenant));
    let monitor = token_with(&root, "watcher", Permission::Monitor.on("", "")).await;
    let monitor = connect(Security::default().token(&monitor));
    assert!(!run("doctor").await.out.contains("[hot_"), "the cluster is quiet");
    run("shard hot --limit 0").await.refused(&["--limit"]);
    run("shard hot -k unknown").await.code_is(3);

    let shop = root.keyspace("shop");
    let read_two_keys = async || drop(shop.get_many([HOT_KEY, HOT_KEY, HOT_KEY, WARM_KEY].repeat(16)).await);
    let checks = async {
        let is_known =
            |shard: &HotShard| shard.reads_per_second >= RANKED_READS_PER_SECOND_MIN && shard.keys.len() == 2;
        let shard = until_shown(&root, "shop", is_known).await;
        assert_eq!(shard.state, "hot_key", "{shard:?}");
        assert!(shard.keys[0].key == HOT_KEY && shard.writes_per_second == 0, "{shard:?}");
        let shard = until_shown(&tenant, "", |shard| shard.hidden_keys == 1 && !shard.keys.is_empty()).await;
        assert!(shard.keys.len() == 1 && shard.keys[0].key == WARM_KEY, "{shard:?}");
        assert_eq!(until_shown(&monitor, "", |shard| shard.hidden_keys == 2).await.keys, []);

        for command in ["shard hot", "top --interval 100ms"] {
            let text = run(command).await.ok().out;
            assert!(text.contains(r"private/\u{1b}[2J") && !text.contains('\u{1b}'), "{text}");
        }
        let listed = run("shard hot -k shop -o json").await.ok().json();
        assert_eq!(listed["shards"][0]["keys"][0]["key"], json!({ "utf8": HOT_KEY }), "{listed}");
        let report = wait_until("the finding", || async {
            let report = run("doctor").await.out;
            report.contains("[hot_key]: shard shop/").then_some(report)
        });
        let report = report.await;
        assert!(report.contains("near cache") && !report.contains("private/"), "{report}");
    };
    under_load(read_two_keys, checks).await;

    let read_all_keys = async || drop(shop.get_many((0..256).map(|number| format!("k{number}"))).await);
    let shard = under_load(read_all_keys, until_shown(&monitor, "shop", |shard| shard.state == "hot")).await;
    assert!(shard.advice.contains("kvctl keyspace alter shop --split auto"), "{shard:?}");

    let carts = root.keyspace("carts");
    let write = async || {
        drop(carts.put_many([("cart", "full"); 16]).await);
        let commits = (0..16).map(|_| root.transaction().put("shop", "total", "1").into_future());
        drop(futures::future::join_all(commits).await);
    };
    let checks = async {
        for (keyspace, key) in [("carts", "cart"), ("shop", "total")] {
            let is_written = |shard: &HotShard| shard.keys.iter().any(|it| it.key == key && it.writes_per_second > 0);
            until_shown(&root, keyspace, is_written).await;
        }
        let shown = tenant.admin().hot_shards(ListHotRequest::default()).await.unwrap();
        assert!(shown.nodes.is_empty() && shown.shards.iter().all(|shard| shard.keyspace == "shop"), "{shown:?}");
    };
    under_load(write, checks).await;
}
