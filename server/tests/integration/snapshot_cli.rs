//! Snapshots and history through `kvctl`, against a real node.

use crate::cluster::{
    Cluster,
    program::{kvctl, kvctl_json},
    wait_until,
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use kvorum_api::snapshot::time_text;
use serde_json::{Value, json};
use std::fs;

/// Far in the future.
const EXPIRES_MS: u64 = 4_000_000_000_000;

/// Writes a file in the cluster's directory, and returns its path.
fn file(cluster: &Cluster, name: &str, text: &str) -> String {
    let path = cluster.root().join(name);
    fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

/// Stores `value` under the keys `k0` to `k<count - 1>`, of which every tenth expires.
async fn fill(cluster: &Cluster, keyspace: &str, count: usize, value: &str) {
    let mut lines = String::new();
    for number in 0..count {
        let expires_ms = if number % 10 == 0 { Some(EXPIRES_MS) } else { None };
        lines += &format!("{}\n", json!({ "key": format!("k{number}"), "value": value, "expires_ms": expires_ms }));
    }
    kvctl(cluster, &["-k", keyspace, "import", &file(cluster, "rows.jsonl", &lines)]).await.ok();
}

#[tokio::test]
async fn reads_and_exports_stay_at_a_snapshot_or_say_that_they_do_not() {
    let cluster = Cluster::start(1).await;
    kvctl(&cluster, &["keyspace", "create", "bank", "--shard-by", "hash:4", "--leaders=spread"]).await.ok();
    fill(&cluster, "bank", 20, "5").await;
    let before = kvctl(&cluster, &["-k", "bank", "export"]).await.ok();
    assert!(before.err.contains("across shards") && !before.err.contains("warning"), "{before:?}");
    let created = kvctl(&cluster, &["snapshot", "create", "-k", "bank", "-k", "default"]).await.ok();
    let id = created.out.trim_end();
    fill(&cluster, "bank", 30, "1").await;

    let at = async |arguments: &[&str]| kvctl(&cluster, &[&["-k", "bank"], arguments, &["--at", id]].concat()).await;
    assert_eq!(at(&["get", "k1"]).await.ok().out, "5\n");
    assert_eq!(at(&["get", "k25"]).await.code, 3);
    assert_eq!(at(&["get", "k1", "-o", "json"]).await.json()["scope"]["snapshot"], id);
    assert_eq!(at(&["scan", "--values-only"]).await.ok().out, "5\n".repeat(20));
    assert_eq!(at(&["scan", "--values-only", "--where", "_value > 2"]).await.ok().out, "5\n".repeat(20));
    assert_eq!(at(&["aggregate", "sum(_value) as total", "--as", "csv"]).await.ok().out, "total\n100\n");
    assert_eq!(at(&["query", "SELECT * FROM bank", "--as", "csv"]).await.ok().out.lines().count(), 21);
    assert_eq!(at(&["export"]).await.ok().out, before.out);
    let read = file(&cluster, "read.jsonl", "{\"op\":\"get\",\"key\":\"k1\"}\n");
    assert_eq!(at(&["txn", &read, "-o", "raw"]).await.ok().out, "k1\t5\n");
    let write = file(&cluster, "write.jsonl", "{\"op\":\"del\",\"key\":\"k1\"}\n");
    at(&["txn", &write]).await.refused(&["line 1 writes"]);
    assert!(kvctl(&cluster, &["-k", "bank", "scan"]).await.ok().err.contains("across shards"));
    assert!(kvctl(&cluster, &["-k", "bank", "scan", "--per-shard"]).await.ok().err.contains("per shard"));
    assert!(kvctl(&cluster, &["-k", "bank", "scan", "--snapshot"]).await.ok().err.contains("across shards"));

    let listed = kvctl_json(&cluster, &["snapshot", "list"]).await;
    assert_eq!((listed["snapshots"].as_array().unwrap().len(), &listed["snapshots"][0]["id"]), (1, &json!(id)));
    assert_eq!(listed["snapshots"][0]["keyspaces"].as_array().unwrap().len(), 2);
    kvctl(&cluster, &["snapshot", "renew", id, "--keep", "1h"]).await.ok();
    Box::pin(resume_before_and_after_release(&cluster, id, &before.out)).await;
    at(&["get", "k1"]).await.code_is(2);
    kvctl(&cluster, &["snapshot", "renew", id]).await.code_is(3);
    kvctl(&cluster, &["snapshot", "release", id]).await.ok();
}

/// `whole` is the export of `bank` at the snapshot, which this releases.
async fn resume_before_and_after_release(cluster: &Cluster, id: &str, whole: &str) {
    let first = whole.split_inclusive('\n').next().unwrap();
    let first_key = serde_json::from_str::<Value>(first).unwrap()["key"].as_str().unwrap().to_owned();
    let keyspace_id = kvctl_json(cluster, &["keyspace", "describe", "bank"]).await["id"].clone();
    let resume = async |mut checkpoint: Value, flags: &[&str]| {
        checkpoint["scope"] = json!({ "keyspace": "bank", "keyspace_id": keyspace_id, "start": "", "end": "" });
        checkpoint["rows"] = json!(1);
        checkpoint["bytes"] = json!(first.len());
        checkpoint["last_key"] = json!(BASE64_STANDARD.encode(&first_key));
        checkpoint["format"] = json!(3);
        let path = file(cluster, "out.jsonl", "the last good export");
        file(cluster, "out.jsonl.partial", first);
        file(cluster, "out.jsonl.resume", &checkpoint.to_string());
        let run = kvctl(cluster, &[&["-k", "bank", "export", &path, "--resume"], flags].concat()).await;
        (run, fs::read_to_string(&path).unwrap())
    };
    let default = json!({ "snapshot": id });
    let requested = json!({ "snapshot": id, "at": "-60000ms" });
    for (checkpoint, flags) in [(&default, &[][..]), (&requested, &[][..]), (&requested, &["--at", "-1m"][..])] {
        let (run, exported) = resume(checkpoint.clone(), flags).await;
        assert!(!run.ok().err.contains("warning"));
        assert_eq!(exported, whole);
    }
    resume(requested.clone(), &["--at", "-2m"]).await.0.refused(&["was begun with --at"]);

    kvctl(cluster, &["snapshot", "release", id]).await.ok();
    resume(requested, &[]).await.0.refused(&["--overwrite"]);
    let (run, exported) = resume(default.clone(), &[]).await;
    run.refused(&["--overwrite", "--per-shard"]);
    assert_eq!(exported, "the last good export");
    resume(json!({}), &[]).await.0.refused(&["without a snapshot", "--per-shard"]);
    for checkpoint in [default, json!({})] {
        let (run, exported) = resume(checkpoint, &["--per-shard"]).await;
        assert!(run.ok().err.contains("the level holds per shard"));
        assert!(exported.contains("\"value\":\"1\""), "{exported}");
    }
}

#[tokio::test]
async fn history_brings_back_deleted_keys_and_its_setting_survives_dump_and_restore() {
    let cluster = Cluster::start(1).await;
    kvctl(&cluster, &["keyspace", "create", "carts", "--mode", "ap", "--history", "1h"]).await.refused(&["mode cp"]);
    kvctl(&cluster, &["keyspace", "create", "shop", "--shard-by", "hash:4", "--history", "24h"]).await.ok();
    let shop = async |arguments: &[&str]| kvctl(&cluster, &[&["-k", "shop"], arguments].concat()).await;
    fill(&cluster, "shop", 1_000, "good").await;
    let good = shop(&["export"]).await.ok().out;
    assert_eq!(good.matches(&EXPIRES_MS.to_string()).count(), 100, "an import keeps the time of expiry");
    let time_ms = async || shop(&["get", "k1", "--snapshot", "-o", "json"]).await.json()["scope"]["time_ms"].as_u64();
    let good_ms = time_ms().await.unwrap();
    // A read at a time sees all of its millisecond.
    wait_until("a later millisecond", || async {
        shop(&["put", "other", "x"]).await.ok();
        time_ms().await.filter(|now_ms| *now_ms > good_ms + 1)
    })
    .await;
    shop(&["del", "--prefix", "k", "--full-scan"]).await.ok();
    shop(&["put", "k1", "newer\u{1b}"]).await.ok();

    let versions = shop(&["history", "k1", "-o", "json"]).await.ok().json();
    let values: Vec<&Value> = versions["versions"].as_array().unwrap().iter().map(|it| &it["value"]["utf8"]).collect();
    assert_eq!(values[..3], [&json!("newer\u{1b}"), &Value::Null, &json!("good")]);
    assert!(shop(&["history", "k1"]).await.ok().out.contains("newer\\u{1b}"));
    assert_eq!(shop(&["history", "never"]).await.code, 3);
    shop(&["get", "k1", "--at", "-2d"]).await.code_is(2);

    let past = shop(&["export", "--prefix", "k", "--full-scan", "--at", &time_text(good_ms)]).await.ok().out;
    assert_eq!(past, good);
    let past = file(&cluster, "past.jsonl", &past);
    let missing = shop(&["import", &past, "--if-absent", "-o", "json"]).await.ok().json();
    assert_eq!((&missing["imported"], &missing["existed"]), (&json!(999), &json!(1)));
    assert_eq!(shop(&["get", "k1", "-o", "raw"]).await.ok().out, "newer\u{1b}");
    shop(&["import", &past]).await.ok();
    assert_eq!(shop(&["export", "--prefix", "k", "--full-scan"]).await.ok().out, good);

    Box::pin(check_setting(&cluster)).await;
}

async fn check_setting(cluster: &Cluster) {
    let history = async |name: &str| kvctl_json(cluster, &["keyspace", "describe", name]).await["history"].clone();
    assert!(history("shop").await["oldest_ms"].is_u64());
    let dump = kvctl(cluster, &["dump"]).await.ok().out;
    assert!(dump.contains("24h"), "{dump}");
    let path = file(cluster, "cluster.yaml", &dump.replace("24h", "2h").replace("1GiB", "64MiB"));
    kvctl(cluster, &["apply", "-f", &path]).await.ok();
    kvctl(cluster, &["diff", "-f", &path, "--exit-code"]).await.ok();

    let backups = cluster.root().join("backups");
    let backups = backups.to_str().unwrap();
    kvctl(cluster, &["backup", "create", backups, "-k", "shop"]).await.ok();
    kvctl(cluster, &["backup", "restore", backups, "-k", "shop", "--as", "copy"]).await.ok();
    let restored = history("copy").await;
    assert_eq!((&restored["keep_ms"], &restored["bytes_max"]), (&json!(7_200_000), &json!(64 << 20)));
    kvctl(cluster, &["keyspace", "alter", "copy", "--history", "off"]).await.ok();
    assert_eq!(history("copy").await["keep_ms"], 0);
}
