//! What a restore brings back: every kind of keyspace, increments, points in time, and the stored fixture.

use super::*;
use crate::cluster::http;
use kvorum_client::{
    Security,
    admin::{KeyspaceOptions, KeyspaceSettings},
    auth::{Action, grant},
};

const KEYSPACES: [&str; 6] = ["orders", "ranges", "carts", "likes", "tags", "drafts"];
const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/backup-1");

/// Creates `KEYSPACES` with a little of everything, and a user.
async fn populate(client: &Client) {
    let admin = client.admin();
    let auth = client.auth();
    let century = 99 * 365 * 24 * HOUR;
    let ranges = KeyspaceSpec { split_at: vec!["m".into()], changes: "new".into(), ..KeyspaceSpec::default() };
    admin.create_keyspace_from("orders", calls::hash(4).unwrap().into()).await.unwrap();
    admin
        .create_keyspace_from(
            "ranges",
            KeyspaceSettings::from(ranges).options(KeyspaceOptions::default().columnar(true)),
        )
        .await
        .unwrap();
    for (name, merge) in [("carts", "lww"), ("likes", "counter"), ("tags", "set"), ("drafts", "siblings")] {
        admin.create_keyspace_from(name, ap(merge).into()).await.unwrap();
    }
    let writes = client.transaction().put("orders", "1", "new").put("orders", "2", "new");
    writes.put("ranges", "a", r#"{"n":1}"#).put("ranges", "z", "").await.unwrap();
    client.keyspace("orders").put(&b"\0\xff"[..], &b"\xfe\n"[..]).ttl(century).await.unwrap();
    let [carts, likes, tags, drafts] = ["carts", "likes", "tags", "drafts"].map(|name| client.keyspace(name));
    let carts = carts.leaderless();
    carts.put("expires", "milk").ttl(century).await.unwrap();
    for key in ["kept", "changed", "gone"] {
        carts.put(key, "eggs").await.unwrap();
        likes.counters().increment(key, -7).await.unwrap();
        let unseen = drafts.siblings().get(key).await.unwrap().context;
        for value in ["red", "green"] {
            tags.sets().add(key, value).await.unwrap();
            drafts.siblings().put(key, value, unseen.clone()).await.unwrap();
        }
    }
    auth.add_role("reader").await.unwrap();
    auth.grant("reader", vec![grant(Action::Read, "orders", "")]).await.unwrap();
    auth.add_user("ada", &["reader"], Some("correct horse battery")).await.unwrap();
}

/// Changes and deletes keys in every mode and merge rule.
async fn change(client: &Client) {
    client.transaction().put("orders", "1", "paid").delete("orders", "2").put("ranges", "b", "{}").await.unwrap();
    let [carts, likes, tags, drafts] = ["carts", "likes", "tags", "drafts"].map(|name| client.keyspace(name));
    let carts = carts.leaderless();
    carts.put("changed", "tea").await.unwrap();
    carts.delete("gone").await.unwrap();
    likes.counters().increment("changed", 10).await.unwrap();
    likes.counters().reset("gone").await.unwrap();
    tags.sets().remove("changed", "red").await.unwrap();
    tags.sets().clear("gone").await.unwrap();
    let seen = drafts.siblings().get("changed").await.unwrap().context;
    drafts.siblings().put("changed", "blue", seen).await.unwrap();
}

async fn assert_same(left: &Client, right: &Client) {
    for name in KEYSPACES {
        let expected = content(left, name).await;
        assert!(!expected.is_empty());
        assert_eq!(content(right, name).await, expected, "{name}");
        let spec = async |client: &Client| {
            let spec = client.admin().keyspaces(&[name]).await.unwrap().remove(0).spec.unwrap();
            KeyspaceSpec { replicas: 0, ..spec }
        };
        assert_eq!(spec(right).await, spec(left).await);
    }
    assert_eq!(right.auth().describe().await.unwrap(), left.auth().describe().await.unwrap());
}

#[tokio::test]
async fn everything_is_restored_into_a_smaller_cluster() {
    let ((source, client), (target, restored)) = tokio::join!(start(3), start(1));
    let place = destination(&source);
    populate(&client).await;
    kvctl(&source, &["backup", "create", &place]).await.ok();
    change(&client).await;
    let lease = client.keyspace("default").grant_lease(HOUR).await.unwrap();
    client.keyspace("default").put("lock", "held").lease(lease.id).await.unwrap();
    client.keyspace("default").put("plain", "1").await.unwrap();
    client.admin().protect_keyspace("orders", true).await.unwrap();
    let made = kvctl_json(&source, &["backup", "create", &place, "--incremental"]).await;
    assert!(made["parent"].is_string(), "{made}");
    assert!(kvctl(&source, &["backup", "verify", &place]).await.ok().out.starts_with("ok: 2 backups"));
    wait_until("the metric", || async {
        let (_, page) = http(source.nodes[1].ports.admin, "/metrics")?;
        page.contains("kv_backup_age_seconds{keyspace=\"orders\"}").then_some(())
    })
    .await;

    let default = restored.keyspace("default");
    default.put("in-use", "").await.unwrap();
    assert_fails(kvctl(&target, &["backup", "restore", &place]).await, 5, &["kvctl keyspace drop default"]);
    assert_eq!(keyspace_names(&restored).await, ["default"]);
    default.delete("in-use").await.unwrap();
    let run = kvctl(&target, &["backup", "restore", &place]).await.ok();
    assert!(run.err.contains("had 3 replicas, and gets 1") && run.out.contains("1 user, 1 role"), "{run:?}");
    assert_same(&client, &restored).await;
    assert_eq!(entries(&restored, "orders").await, entries(&client, "orders").await, "versions and expiry");
    assert_eq!(content(&restored, "default").await.len(), 1, "the leased key is left out");
    assert_eq!(restored.admin().keyspace_options().await.unwrap()["ranges"].columnar, Some(true));
    assert_eq!(restored.admin().drops().await.unwrap().protected, ["orders"]);
    let ada = Security::default().password("ada", "correct horse battery");
    let ada = Client::new_secure(target.endpoints(), Options::default(), ada).unwrap();
    assert_eq!(ada.auth().who_am_i().await.unwrap().user, "ada");
    let likes = restored.keyspace("likes").counters();
    assert_eq!(likes.increment("changed", 1).await.unwrap().number, 4);
}

/// With `KVORUM_WRITE_FIXTURE` set, it first writes a fixture that does not exist yet.
#[tokio::test]
async fn backup_of_format_1_is_restored() {
    let ((source, client), (target, restored)) = tokio::join!(start(1), start(1));
    let key = format!("{FIXTURE}/key");
    let place = format!("{FIXTURE}/backups");
    let is_new = std::env::var_os("KVORUM_WRITE_FIXTURE").is_some() && !Path::new(&place).exists();
    let create = ["backup", "create", &place, "--incremental", "--backup-key-file", &key];
    populate(&client).await;
    if is_new {
        kvctl(&source, &create).await.ok();
    }
    change(&client).await;
    if is_new {
        kvctl(&source, &create).await.ok();
    }
    kvctl(&target, &["backup", "restore", &place, "--backup-key-file", &key]).await.ok();
    assert_same(&client, &restored).await;
}

#[tokio::test]
async fn increment_is_small_with_or_without_a_changelog() {
    let (mut cluster, client) = start(1).await;
    client.admin().create_keyspace_from("carts", ap("lww").into()).await.unwrap();
    let place = destination(&cluster);
    let backup = async |cluster: &Cluster| kvctl_json(cluster, &["backup", "create", &place, "--incremental"]).await;
    for name in ["default", "carts"] {
        fill(&client, name, 0..2_000, 1_000).await;
    }
    let full = backup(&cluster).await["bytes"].as_u64().unwrap();
    for is_trimmed in [false, true] {
        for name in ["default", "carts"] {
            fill(&client, name, (0..2_000).step_by(100), 1_000).await;
        }
        let key = format!("key/00000{}", 1 + u8::from(is_trimmed));
        client.keyspace("default").delete(&*key).await.unwrap();
        client.keyspace("carts").leaderless().delete(&*key).await.unwrap();
        if is_trimmed {
            let config = cluster.configuration("").replace("[storage]\n", "[storage]\nchange_bytes_max = \"1B\"\n");
            let node = cluster.node(1);
            node.kill();
            node.configure(&config);
            node.start();
            node.ready().await;
            wait_until("the changelog to be trimmed", || async {
                let status = cluster.nodes[0].status().await;
                crate::cluster::first_data_replica(&status).filter(|it| it.change_oldest_seq > 2_030).map(drop)
            })
            .await;
        }
        let bytes = backup(&cluster).await["bytes"].as_u64().unwrap();
        assert!(bytes * 100 <= full * 3, "{bytes} of {full} bytes");
        for name in ["default", "carts"] {
            let copy = format!("{name}-{is_trimmed}");
            kvctl(&cluster, &["backup", "restore", &place, "-k", name, "--as", &copy]).await.ok();
            assert!(content(&client, &copy).await == content(&client, name).await, "{copy}");
            client.admin().drop_keyspace(&copy).await.unwrap();
        }
    }
    kvctl(&cluster, &["backup", "create", &place]).await.ok();
    let pruned = kvctl_json(&cluster, &["backup", "prune", &place, "--keep", "1ms"]).await;
    assert_eq!((pruned["deleted"].as_array().unwrap().len(), fs::read_dir(&place).unwrap().count()), (3, 1));
    kvctl(&cluster, &["backup", "verify", &place]).await.ok();
}

#[tokio::test]
async fn dropped_keyspace_comes_back_as_of_any_moment() {
    let (cluster, client) = start(1).await;
    let place = destination(&cluster);
    client.admin().create_keyspace_from("orders", calls::hash(2).unwrap().into()).await.unwrap();
    client.admin().create_keyspace_from("carts", ap("lww").into()).await.unwrap();
    let backup = Background::start(&cluster, &["backup", "create", &place, "--continuous"], &[]);
    finished(&place, 1).await;
    // The time of a write, once the clock has passed it.
    let after = async |written: kvorum_client::Written| {
        let time_ms = written.receipt.version.unwrap().stamp.ms();
        wait_until("the clock", || async { (client.stamp().await.ok()?.ms() > time_ms).then_some(()) }).await;
        time_ms
    };
    let orders = client.keyspace("orders");
    let carts = client.keyspace("carts").leaderless();
    let mut moments = Vec::new();
    for value in ["new", "paid", "shipped"] {
        after(carts.put("1", value).await.unwrap()).await;
        moments.push((after(orders.put("1", value).await.unwrap()).await, value));
    }
    let last_ms = moments[2].0;
    wait_until("a second to pass", || async {
        let now = orders.put("clock", "").await.unwrap().receipt.stamp;
        (now.ms() > last_ms + 1_000).then_some(())
    })
    .await;
    client.admin().drop_keyspace("orders").await.unwrap();
    for (time_ms, value) in moments.into_iter().rev() {
        for name in ["orders", "carts"] {
            let copy = format!("{name}-{value}");
            kvctl(&cluster, &["backup", "restore", &place, "-k", name, "--as", &copy, "--at", &time_text(time_ms)])
                .await
                .ok();
            assert_eq!(entries(&client, &copy).await[0].value, value, "{copy}");
        }
    }
    let early = kvctl(&cluster, &["backup", "restore", &place, "-k", "orders", "--at", "2020-01-01T00:00:00Z"]).await;
    assert_fails(early, 3, &["no backup of keyspace \"orders\" as of 2020", "the nearest times"]);
    assert_eq!(backup.terminate().await, 0);
    kvctl(&cluster, &["backup", "restore", &place, "-k", "orders"]).await.ok();
    assert_eq!(entries(&client, "orders").await[0].value, "shipped");
    kvctl(&cluster, &["backup", "verify", &place]).await.ok();
}

#[tokio::test]
async fn schedule_makes_new_full_backups_and_prunes_the_old() {
    let (cluster, client) = start(1).await;
    client.keyspace("default").put("a", "1").await.unwrap();
    for (name, flags) in [("every", &["--every", "100ms"][..]), ("continuous", &["--continuous", "--full-every", "1s"])]
    {
        let place = format!("{}-{name}", destination(&cluster));
        let backup =
            Background::start(&cluster, &[&["backup", "create", &place, "--keep", "1ms"], flags].concat(), &[]);
        let first = finished(&place, 1).await.remove(0);
        wait_until("the first backup to be pruned", || async {
            finished(&place, 1).await.iter().all(|backup| backup["id"] != first["id"]).then_some(())
        })
        .await;
        assert_eq!(backup.terminate().await, 0);
        kvctl(&cluster, &["backup", "restore", &place, "-k", "default", "--as", name]).await.ok();
        assert_eq!(content(&client, name).await, content(&client, "default").await);
    }
}
