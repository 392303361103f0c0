//! The moment that a restore gives, and what it says about the data that this leaves out.

use super::*;

async fn number(client: &Client, keyspace: &str) -> i64 {
    str::from_utf8(&entries(client, keyspace).await[0].value).unwrap().parse().unwrap()
}

#[tokio::test]
async fn keyspaces_that_are_restored_one_by_one_fit_together() {
    let (cluster, client) = start(1).await;
    let place = destination(&cluster);
    for (name, shards) in [("checking", 4), ("savings", 1)] {
        let spec = KeyspaceSpec { changes: "new".into(), ..calls::hash(shards).unwrap() };
        client.admin().create_keyspace_from(name, spec.into()).await.unwrap();
    }
    let transfer = async || {
        client.transaction().increment("checking", "money", -1).increment("savings", "money", 1).await.unwrap();
    };
    transfer().await;
    let transfers = async {
        loop {
            transfer().await;
        }
    };
    let backup = async {
        let backup = Background::start(&cluster, &["backup", "create", &place, "--continuous"], &[]);
        finished(&place, 1).await;
        assert_eq!(backup.terminate().await, 0);
    };
    tokio::select! {
        () = transfers => {}
        () = backup => {}
    }
    let mut times = Vec::new();
    for name in ["checking", "savings"] {
        let copy = format!("{name}-copy");
        let restored = kvctl_json(&cluster, &["backup", "restore", &place, "-k", name, "--as", &copy]).await;
        times.push(restored["time"].clone());
    }
    assert_eq!(times[0], times[1]);
    assert_eq!(number(&client, "checking-copy").await + number(&client, "savings-copy").await, 0);
}

#[tokio::test]
async fn restore_names_the_newer_data_that_an_unavailable_keyspace_holds_back() {
    let ((mut source, client), (target, restored)) = tokio::join!(start(3), start(1));
    let place = destination(&source);
    client
        .admin()
        .create_keyspace_from("scratch", KeyspaceSpec { replicas: 1, ..KeyspaceSpec::default() }.into())
        .await
        .unwrap();
    let holder = client.admin().keyspaces(&["scratch"]).await.unwrap()[0].shards[0].replicas[0].node;
    let default = client.keyspace("default");
    default.put("state", "1").await.unwrap();
    let backup = Background::start(&source, &["backup", "create", &place, "--continuous"], &[]);
    finished(&place, 1).await;
    source.node(holder).kill();
    let down_ms = default.put("state", "2").await.unwrap().receipt.stamp.ms();
    wait_until("the backup of scratch to fall behind", || async {
        (client.stamp().await.ok()?.ms() > down_ms + 2_500).then_some(())
    })
    .await;
    assert_eq!(backup.terminate().await, 7);

    let refused = kvctl(&target, &["backup", "restore", &place]).await;
    assert_fails(refused, 2, &["backup of scratch (", "newer data of default (", "--allow-partial"]);
    assert_eq!(keyspace_names(&restored).await, ["default"]);
    let whole = kvctl(&target, &["backup", "restore", &place, "--allow-partial", "-o", "json"]).await.ok();
    assert!(whole.json()["newer_in_backup"]["default"].is_string(), "{whole:?}");
    assert_eq!(number(&restored, "default").await, 1);
    let alone = kvctl(&target, &["backup", "restore", &place, "-k", "default", "--as", "newest"]).await.ok();
    assert!(alone.err.contains("backup of scratch (") && alone.err.contains("--at"), "{alone:?}");
    assert_eq!(number(&restored, "newest").await, 2);
}

/// A backup has the settings of its end, so an earlier moment may hold more than its bound.
#[tokio::test]
async fn restore_that_evicts_rows_fails_unless_that_is_allowed() {
    let (cluster, client) = start(1).await;
    let place = destination(&cluster);
    kvctl(&cluster, &["keyspace", "create", "pages", "--changes", "new"]).await.ok();
    fill(&client, "pages", 0..40, 50_000).await;
    let first = kvctl_json(&cluster, &["backup", "create", &place, "-k", "pages"]).await;
    kvctl(&cluster, &["keyspace", "alter", "pages", "--max-bytes", "1MiB", "--eviction", "allkeys-lru"]).await.ok();
    let second = kvctl_json(&cluster, &["backup", "create", &place, "-k", "pages", "--incremental"]).await;

    let at = first["times"][0]["to"].as_str().unwrap();
    let restore = ["backup", "restore", &place, "--as", "copy", "--backup", second["id"].as_str().unwrap(), "--at", at];
    assert_fails(kvctl(&cluster, &restore).await, 2, &["has evicted", "--allow-partial"]);
    let accepted = kvctl_json(&cluster, &[&restore[..], &["--allow-partial"]].concat()).await;
    assert!(accepted["evicted_rows"].as_u64() > Some(0), "{accepted}");
    assert_eq!(keyspace_names(&client).await, ["copy", "default", "pages"]);
}
