//! Restores that are stopped, and finished by the same command.

use super::*;
use kvorum_api::proto;

/// The saved checkpoint of the only restore, once `is_reached` holds for it.
pub(crate) async fn checkpoint(client: &Client, is_reached: impl Fn(&Value) -> bool) -> Value {
    wait_until("the restore to get on", || async {
        let name = keyspace_names(client).await.into_iter().find(|name| name.starts_with("restoring-checkpoint-"))?;
        let entry = client.keyspace(&name).get("checkpoint").await.ok()?.entry?;
        Some(serde_json::from_slice(&entry.value).unwrap()).filter(&is_reached)
    })
    .await
}

fn loaded_rows(checkpoint: &Value, keyspace: &str) -> u64 {
    let shards = checkpoint["keyspaces"][keyspace]["shards"].as_array();
    shards.into_iter().flatten().map(|shard| shard["rows"].as_u64().unwrap()).sum()
}

#[tokio::test]
async fn killed_restore_is_continued_without_loading_again_and_counts_once() {
    let ((source, client), (target, restored)) = tokio::join!(start(1), start(1));
    let place = destination(&source);
    let admin = client.admin();
    admin.create_keyspace_from("carts", ap("lww").into()).await.unwrap();
    admin.create_keyspace_from("likes", ap("counter").into()).await.unwrap();
    fill(&client, "carts", 0..600, 1_000).await;
    fill(&client, "default", 0..50, 1_000).await;
    for number in 0..300 {
        client.keyspace("likes").counters().increment(format!("{number:0500}"), 7).await.unwrap();
    }
    kvctl(&source, &["backup", "create", &place]).await.ok();
    let restore = ["backup", "restore", &place];
    let slowly = |rate| Background::start(&target, &[&restore[..], &["--rate", rate]].concat(), &[]);

    let killed = slowly("200KiB");
    checkpoint(&restored, |saved| loaded_rows(saved, "carts") >= 100).await;
    drop(killed);
    // A row that is loaded again gets a new version. The first ones are behind the checkpoint.
    let carts = keyspace_names(&restored).await.into_iter().find(|name| name.starts_with("restoring-carts")).unwrap();
    let early = entries(&restored, &carts).await;
    assert!(early.len() < 600);
    let saved_rows = loaded_rows(&checkpoint(&restored, |_| true).await, "carts");

    let stopped = slowly("100KiB");
    checkpoint(&restored, |saved| loaded_rows(saved, "carts") > saved_rows).await;
    assert_eq!(stopped.terminate().await, 130);
    let killed = slowly("150KiB");
    checkpoint(&restored, |saved| loaded_rows(saved, "likes") > 0).await;
    drop(killed);

    let run = kvctl(&target, &restore).await.ok();
    assert!(run.err.contains("continuing the interrupted restore") && run.out.contains(": 950 rows"), "{run:?}");
    assert_eq!(keyspace_names(&restored).await, ["carts", "default", "likes"]);
    for name in ["carts", "default", "likes"] {
        assert!(content(&restored, name).await == content(&client, name).await, "{name}");
    }
    let kept = entries(&restored, "carts").await.into_iter().filter(|entry| early.contains(entry)).count();
    assert!(kept as u64 >= saved_rows, "{kept} rows were loaded once, and the checkpoint had {saved_rows}");
}

#[tokio::test]
async fn restore_that_has_named_some_keyspaces_is_finished_at_its_own_moment() {
    let ((source, client), (target, restored)) = tokio::join!(start(1), start(1));
    let place = destination(&source);
    client.admin().create_keyspace_from("orders", KeyspaceSpec::default().into()).await.unwrap();
    fill(&client, "default", 0..10, 1_000).await;
    fill(&client, "orders", 0..100, 1_000).await;
    let first = kvctl_json(&source, &["backup", "create", &place]).await;
    let orders = content(&client, "orders").await;

    // The name is taken while the restore runs, so it stops with everything loaded.
    let mut slow = Background::start(&target, &["backup", "restore", &place, "--rate", "50KiB"], &[]);
    checkpoint(&restored, |_| true).await;
    restored.keyspace("default").put("written-meanwhile", "").await.unwrap();
    assert_eq!(slow.exit_code().await, 5);
    assert_eq!(entries(&restored, "default").await.len(), 1);
    // As if it had been killed after its first name.
    let id = checkpoint(&restored, |_| true).await["keyspaces"]["orders"]["id"].as_u64().unwrap();
    restored.backups().finish_restore(id as u32, "orders".to_owned()).await.unwrap();
    restored.admin().drop_keyspace("default").await.unwrap();
    fill(&client, "orders", 0..1, 10).await;
    kvctl(&source, &["backup", "create", &place]).await.ok();

    let run = kvctl(&target, &["backup", "restore", &place, "-o", "json"]).await.ok();
    assert!(run.json()["backup"] == first["id"] && run.err.contains("newer data"), "{run:?}");
    assert_eq!(keyspace_names(&restored).await, ["default", "orders"]);
    assert!(content(&restored, "orders").await == orders);
    assert!(content(&restored, "default").await == content(&client, "default").await);
    assert_fails(kvctl(&target, &["backup", "restore", &place]).await, 5, &["never replaces"]);

    let copy = ["backup", "restore", &place, "-k", "orders", "--as", "copy"];
    let killed = Background::start(&target, &[&copy[..], &["--rate", "10KiB"]].concat(), &[]);
    checkpoint(&restored, |saved| loaded_rows(saved, "copy") > 0).await;
    drop(killed);
    let again = kvctl(&target, &[&copy[..], &["--restart"]].concat()).await.ok();
    assert!(again.err.contains("dropping what an interrupted restore"), "{again:?}");
    assert_eq!(keyspace_names(&restored).await, ["copy", "default", "orders"]);
}

#[tokio::test]
async fn empty_keyspaces_of_the_configuration_make_way_and_large_siblings_can_be_loaded_twice() {
    let configured = "[[keyspaces]]\nname = \"orders\"\n[[keyspaces]]\nname = \"spare\"\n";
    let ((source, client), target) = tokio::join!(start(1), Cluster::start_with(1, |_| configured.to_owned()));
    let restored = connect(&target);
    let place = destination(&source);
    client.admin().create_keyspace_from("orders", KeyspaceSpec::default().into()).await.unwrap();
    fill(&client, "orders", 0..3, 10).await;
    kvctl(&source, &["backup", "create", &place]).await.ok();
    kvctl(&target, &["backup", "restore", &place]).await.ok();
    assert_eq!(keyspace_names(&restored).await, ["default", "orders", "spare"]);
    assert_eq!(entries(&restored, "orders").await, entries(&client, "orders").await);

    let spec = KeyspaceSpec { shards: 1, value_bytes_max: 1_000, ..ap("siblings") };
    let settings = proto::BackupSettings { spec: Some(spec), options: None };
    let request = proto::BeginRestoreRequest { name: "drafts".into(), settings: Some(settings) };
    let drafts = restored.backups().begin_restore(request).await.unwrap();
    let values = vec![vec![7; 900].into()];
    let row = proto::BackupRow { key: "a".into(), version: vec![0; 24].into(), values, ..Default::default() };
    let load = proto::LoadRequest { shard: drafts.shards[0].id, rows: vec![row] };
    let address = target.nodes[0].address();
    wait_until("the shard", || async { restored.backups().load(&address, load.clone()).await.ok() }).await;
    restored.backups().load(&address, load).await.unwrap();
    assert_eq!(entries(&restored, &drafts.name).await[0].values.len(), 1);
}
