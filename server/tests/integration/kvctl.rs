//! End-to-end tests of `kvctl` against real nodes: output and exit codes as a script sees them.
//!
//! Output formats and rarer failures are tested against a fake cluster in `kvctl/tests`.

use crate::cluster::{
    Cluster, FAST_ELECTIONS,
    program::{kvctl, kvctl_at, kvctl_json, program},
    wait_until,
};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// The key template that `dev up` uses for flights.
const FLIGHT: &str = "{time_hour}/{carrier}{flight}/{origin}";

async fn three_nodes() -> Cluster {
    let cluster = Cluster::start_with(3, |_| FAST_ELECTIONS.to_owned()).await;
    cluster.leader().await;
    cluster
}

/// The keys that a scan returns, in order.
async fn keys(cluster: &Cluster, arguments: &[&str]) -> Vec<String> {
    let run = kvctl(cluster, &[&["scan", "--keys-only", "-o", "raw"], arguments].concat()).await.ok();
    run.out.lines().map(str::to_owned).collect()
}

#[tokio::test]
async fn put_get_delete_and_ttl_work_with_receipts() {
    let cluster = three_nodes().await;
    let put = kvctl_json(&cluster, &["put", "greeting", "hello"]).await;
    assert_eq!((&put["applied"], &put["repeated"]), (&json!(true), &json!(false)));
    let receipt = &put["receipt"];
    assert_eq!((&receipt["mode"], &receipt["ack"]), (&json!("cp"), &json!("majority")), "{put}");
    assert!((2..=3).contains(&receipt["durable_replicas"].as_u64().unwrap()), "{put}");

    let got = kvctl_json(&cluster, &["get", "greeting"]).await;
    assert_eq!((&got["found"], &got["value"]), (&json!(true), &json!({ "utf8": "hello" })), "{got}");
    assert_eq!(got["version"], put["version"]);
    let receipt = &got["receipt"];
    assert_eq!((&receipt["mode"], &receipt["level"]), (&json!("cp"), &json!("linearizable")), "{got}");
    assert!(receipt["position"]["index"].as_u64() >= put["receipt"]["position"]["index"].as_u64(), "{got}");
    assert!((1..=3).contains(&receipt["node"].as_u64().unwrap()));

    let text = kvctl(&cluster, &["get", "greeting"]).await.ok();
    assert_eq!(text.out, "hello\n");
    kvctl(&cluster, &["del", "greeting"]).await.ok();
    let gone = kvctl(&cluster, &["get", "greeting", "-o", "json"]).await;
    assert_eq!((gone.code, &gone.json()["found"]), (3, &json!(false)));
    assert_eq!(kvctl(&cluster, &["get", "never there"]).await.code, 3);
    // The key expires without any further write.
    kvctl(&cluster, &["put", "fleeting", "v", "--ttl", "500ms"]).await.ok();
    wait_until("the key to be gone", || async {
        let run = kvctl(&cluster, &["get", "fleeting"]).await;
        assert!([0, 3].contains(&run.code), "{run:?}");
        (run.code == 3).then_some(())
    })
    .await;
}

#[tokio::test]
async fn conditions_increments_batches_and_scans_work() {
    let cluster = three_nodes().await;
    kvctl(&cluster, &["put", "state", "a"]).await.ok();
    kvctl(&cluster, &["cas", "state", "a", "b"]).await.ok();
    let failed = kvctl(&cluster, &["cas", "state", "a", "c"]).await;
    assert_eq!(failed.code, 4, "{failed:?}");
    assert_eq!(kvctl(&cluster, &["put", "state", "c", "--if-absent"]).await.code, 4);
    assert_eq!(kvctl(&cluster, &["get", "state"]).await.ok().out, "b\n");

    assert_eq!(kvctl_json(&cluster, &["incr", "visits"]).await["number"], json!(1));
    assert_eq!(kvctl_json(&cluster, &["incr", "visits", "41"]).await["number"], json!(42));
    assert_eq!(kvctl_json(&cluster, &["incr", "visits", "-50"]).await["number"], json!(-8));
    let not_a_number = kvctl(&cluster, &["incr", "state"]).await;
    assert_eq!(not_a_number.code, 4, "{not_a_number:?}");

    let file = cluster.root().join("batch.jsonl");
    let batch = |condition: &str| {
        format!(
            "{{\"op\":\"put\",\"key\":\"m/2\",\"value\":\"2\"}}\n{{\"op\":\"put\",\"key\":\"m/10\",\"value\":\"10\"}}\n\
             {{\"op\":\"incr\",\"key\":\"visits\",\"by\":1}}\n\
             {{\"op\":\"del\",\"key\":\"state\",\"if_value\":\"{condition}\"}}\n"
        )
    };
    let path = file.to_str().unwrap();
    fs::write(&file, batch("not that")).unwrap();
    assert_eq!(kvctl(&cluster, &["batch", path]).await.code, 4);
    assert_eq!(keys(&cluster, &[]).await, ["state", "visits"], "a batch is atomic");
    assert_eq!(kvctl(&cluster, &["get", "visits"]).await.ok().out, "-8\n");
    fs::write(&file, batch("b")).unwrap();
    let applied = kvctl_json(&cluster, &["batch", path]).await;
    assert_eq!(applied["results"].as_array().unwrap().len(), 4, "{applied}");

    kvctl(&cluster, &["put", "m/1", "1"]).await.ok();
    assert_eq!(keys(&cluster, &[]).await, ["m/1", "m/10", "m/2", "visits"]);
    assert_eq!(keys(&cluster, &["--prefix", "m/", "--reverse", "--limit", "2"]).await, ["m/2", "m/10"]);
    assert_eq!(keys(&cluster, &["--start", "m/10", "--end", "visits"]).await, ["m/10", "m/2"]);
}

#[tokio::test]
async fn status_shows_every_node_one_leader_and_equal_replicas() {
    let cluster = three_nodes().await;
    kvctl(&cluster, &["put", "k", "v"]).await.ok();
    // One endpoint suffices: the others are found through it.
    let one = &cluster.endpoints()[..1];
    let nodes = wait_until("the replicas to reach the same index", || async {
        let status = kvctl_at(one, &["cluster", "status", "-o", "json"]).await.ok().json();
        let nodes = status["nodes"].as_array().unwrap().clone();
        let applied: BTreeSet<u64> =
            nodes.iter().filter_map(|node| node["replicas"][0]["applied_index"].as_u64()).collect();
        let all_reachable = nodes.len() == 3 && nodes.iter().all(|node| node["reachable"] == json!(true));
        (all_reachable && applied.len() == 1).then_some(nodes)
    })
    .await;
    let ids: BTreeSet<u64> = nodes.iter().filter_map(|node| node["node"].as_u64()).collect();
    assert_eq!(ids, BTreeSet::from([1, 2, 3]));
    let roles: Vec<&str> = nodes.iter().filter_map(|node| node["replicas"][0]["role"].as_str()).collect();
    assert_eq!(roles.iter().filter(|role| **role == "leader").count(), 1, "{roles:?}");
    let hashes: BTreeSet<&str> = nodes.iter().filter_map(|node| node["replicas"][0]["rolling_hash"].as_str()).collect();
    assert_eq!(hashes.len(), 1, "replicas at one index hold the same: {hashes:?}");
    let table = kvctl_at(one, &["status"]).await.ok();
    assert_eq!(table.out.lines().count(), 4, "a header and three rows: {}", table.out);
    assert!(cluster.endpoints().iter().all(|address| table.out.contains(address)), "{}", table.out);
}

#[tokio::test]
async fn sample_is_imported_and_read_back() {
    let cluster = three_nodes().await;
    let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("../data/flights-sample.csv.gz");
    let import = ["import", sample.to_str().unwrap(), "--key", FLIGHT, "--null", "NA"];
    let summary = kvctl_json(&cluster, &import).await;
    let rows = summary["rows"].as_u64().unwrap();
    assert!(rows > 5_000 && summary["imported"] == json!(rows) && summary["rejected"] == json!(0), "{summary}");
    let found = keys(&cluster, &[]).await;
    assert_eq!(found.len() as u64, rows);
    assert!(found.is_sorted(), "a scan is in key order");
    let first = kvctl_json(&cluster, &["get", "2013-01-01T10:00:00Z/UA1545/EWR"]).await;
    let flight: Value = serde_json::from_str(first["value"]["utf8"].as_str().unwrap()).unwrap();
    assert_eq!(
        (&flight["dest"], &flight["dep_time"], &flight["tailnum"]),
        (&json!("IAH"), &json!(517), &json!("N14228"))
    );
    // Importing again produces the same keys.
    assert_eq!(kvctl_json(&cluster, &import).await["imported"], json!(rows));
    assert_eq!(keys(&cluster, &[]).await.len() as u64, rows);
}

#[tokio::test]
async fn import_reports_bad_rows_by_line_and_imports_the_rest() {
    let cluster = three_nodes().await;
    let file = cluster.root().join("rows.jsonl");
    fs::write(&file, "{\"id\":1}\nnonsense\n{\"id\":3}\n{\"name\":\"no id\"}\n{\"id\":5}\n").unwrap();
    let import = kvctl(&cluster, &["import", file.to_str().unwrap(), "--key", "row/{id}"]).await;
    assert_eq!(import.code, 1, "{import:?}");
    let named: Vec<&str> = import.err.lines().filter_map(|line| line.split_once(": ")).map(|(name, _)| name).collect();
    assert_eq!(named.iter().filter(|name| name.starts_with("line ")).collect::<Vec<_>>(), [&"line 2", &"line 4"]);
    assert!(import.err.contains("3 imported, 2 rejected"), "{import:?}");
    assert_eq!(keys(&cluster, &[]).await, ["row/1", "row/3", "row/5"]);
}

#[tokio::test]
async fn import_fails_if_rows_share_a_key() {
    let cluster = Cluster::start(1).await;
    let path = file(&cluster, "orders.csv");
    fs::write(&path, "customer,item\nada,kettle\nbob,toaster\nada,teapot\n").unwrap();
    let import = ["import", &path, "--key", "{customer}"];
    let run = kvctl(&cluster, &import).await;
    assert!(run.code == 1 && run.err.contains("line 4 has the key of line 2"), "{run:?}");
    assert_eq!(kvctl_json(&cluster, &[&import[..], &["--allow-duplicates"]].concat()).await["replaced"], 1);
    assert!(kvctl(&cluster, &["get", "ada"]).await.ok().out.contains("teapot"));
}

#[tokio::test]
async fn null_condition_is_refused() {
    let cluster = Cluster::start(1).await;
    kvctl(&cluster, &["put", "seat", "ada"]).await.ok();
    let path = file(&cluster, "book.jsonl");
    fs::write(&path, r#"{"op":"put","key":"seat","value":"bob","if_version":null}"#).unwrap();
    for command in ["txn", "batch"] {
        kvctl(&cluster, &[command, &path]).await.refused(&["line 1", "null", "if_absent"]);
    }
    kvctl(&cluster, &["put", "seat", "bob", "--if-version", ""]).await.refused(&["--if-version"]);
    assert_eq!(kvctl(&cluster, &["get", "seat"]).await.ok().out, "ada\n");
}

#[tokio::test]
async fn invalid_request_exits_with_2_and_names_the_problem() {
    let cluster = three_nodes().await;
    kvctl(&cluster, &["-k", "nowhere", "get", "k"]).await.refused(&["unknown keyspace", "nowhere", "default"]);
    kvctl(&cluster, &["get", "k", "--fast"]).await.refused(&["--fast"]);
    kvctl(&cluster, &["get", "k", "--request-id", "1.1.1"]).await.refused(&["request-id"]);
    kvctl(&cluster, &["put", "", "v"]).await.refused(&["key is empty", "4096"]);
    let longest = "k".repeat(4_096);
    kvctl(&cluster, &["put", &longest, "v"]).await.ok();
    let too_long = kvctl(&cluster, &["put", &format!("{longest}k"), "v"]).await;
    too_long.refused(&["key", "4097", "key_bytes_max", "4096"]);
    let file = cluster.root().join("value");
    let value = format!("@{}", file.display());
    fs::write(&file, vec![b'v'; 1 << 20]).unwrap();
    kvctl(&cluster, &["put", "large", &value]).await.ok();
    fs::write(&file, vec![b'v'; (1 << 20) + 1]).unwrap();
    let too_large = kvctl(&cluster, &["put", "too large", &value]).await;
    too_large.refused(&["value", "1048577", "value_bytes_max", "1048576"]);
    let level = kvctl(&cluster, &["get", "k", "--level", "quorum"]).await;
    level.refused(&["level quorum", "linearizable"]);
    assert_eq!(keys(&cluster, &[]).await, [longest, "large".to_owned()], "what was refused is not there");
}

/// With two of three nodes down, exit codes are accurate and `local` reads succeed; service resumes when the nodes
/// return.
#[tokio::test]
async fn exit_codes_are_accurate_without_quorum() {
    let mut cluster = three_nodes().await;
    kvctl(&cluster, &["put", "k", "v"]).await.ok();
    let alive = cluster.leader().await;
    for id in (1..=3).filter(|id| *id != alive) {
        cluster.node(id).kill();
    }
    let put = kvctl(&cluster, &["put", "lonely", "v", "--timeout", "2s"]).await;
    assert!([6, 7].contains(&put.code), "{put:?}");
    assert_eq!(put.code == 7, put.err.contains("--request-id"), "an unknown outcome explains how to retry: {put:?}");
    let get = kvctl(&cluster, &["get", "k", "--timeout", "2s"]).await;
    assert_eq!(get.code, 6, "{get:?}");
    let local = kvctl_json(&cluster, &["get", "k", "--level", "local"]).await;
    assert_eq!(local["value"], json!({ "utf8": "v" }));
    assert_eq!(local["receipt"]["level"], json!("local"), "{local}");
    assert!(local["receipt"]["staleness_ms"].is_u64(), "a former leader reports its staleness: {local}");
    let status = kvctl_json(&cluster, &["cluster", "status"]).await;
    let reachable: Vec<bool> =
        status["nodes"].as_array().unwrap().iter().map(|node| node["reachable"] == json!(true)).collect();
    assert_eq!((reachable.len(), reachable.iter().filter(|reachable| **reachable).count()), (3, 1), "{status}");

    for id in (1..=3).filter(|id| *id != alive) {
        cluster.node(id).start();
    }
    wait_until("a put to succeed again", || async {
        (kvctl(&cluster, &["put", "together", "v"]).await.code == 0).then_some(())
    })
    .await;
    assert_eq!(kvctl(&cluster, &["get", "together"]).await.ok().out, "v\n");
}

/// A file under the cluster's root, as an argument.
fn file(cluster: &Cluster, name: &str) -> String {
    cluster.root().join(name).display().to_string()
}

#[tokio::test]
async fn export_import_export_round_trips() {
    let cluster = three_nodes().await;
    let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("../data/flights-sample.csv.gz");
    for name in ["one", "two"] {
        let created = kvctl_json(&cluster, &["keyspace", "create", name, "--shard-by", "hash:8"]).await;
        let shards = created["shards"].as_array().unwrap();
        assert_eq!(shards.len(), 8, "{created}");
        assert!(shards.iter().all(|shard| shard["state"] == json!("ready")), "{created}");
    }
    let import = ["-k", "one", "import", sample.to_str().unwrap(), "--key", FLIGHT, "--null", "NA"];
    let rows = kvctl_json(&cluster, &import).await["imported"].as_u64().unwrap();
    let binary = cluster.root().join("binary.jsonl");
    fs::write(&binary, "{\"key_base64\":\"/wA=\",\"value_base64\":\"gA==\"}\n").unwrap();
    kvctl(&cluster, &["-k", "one", "import", binary.to_str().unwrap()]).await.ok();

    let first = file(&cluster, "one.jsonl");
    let second = file(&cluster, "two.jsonl");
    assert_eq!(kvctl_json(&cluster, &["-k", "one", "export", &first]).await["rows"], json!(rows + 1));
    let imported = kvctl_json(&cluster, &["-k", "two", "import", &first]).await;
    assert_eq!((&imported["imported"], &imported["rejected"]), (&json!(rows + 1), &json!(0)), "{imported}");
    kvctl(&cluster, &["-k", "two", "export", &second]).await.ok();
    assert!(fs::read(&first).unwrap() == fs::read(&second).unwrap(), "the exports are identical");
    let text = fs::read_to_string(&second).unwrap();
    assert!(text.contains("{\"key_base64\":\"/wA=\",\"value_base64\":\"gA==\"}\n"));
    assert!(!Path::new(&format!("{second}.resume")).exists() && !Path::new(&format!("{first}.two.import")).exists());

    kvctl(&cluster, &["-k", "one", "export", "--prefix", "2013"]).await.refused(&["--full-scan"]);
    kvctl(&cluster, &["keyspace", "create", "one"]).await.code_is(5);
    kvctl(&cluster, &["keyspace", "drop", "one"]).await.refused(&["--yes"]);
    kvctl(&cluster, &["keyspace", "drop", "one", "--yes"]).await.ok();
    kvctl(&cluster, &["keyspace", "describe", "one"]).await.code_is(3);
    kvctl(&cluster, &["-k", "one", "get", "k"]).await.refused(&["unknown keyspace"]);
}

/// A killed export resumes from its checkpoint and produces the same bytes as an uninterrupted one, gzipped or not,
/// including expiry times. A complete export is replaced only with `--overwrite`.
#[tokio::test]
async fn killed_export_resumes() {
    let cluster = three_nodes().await;
    let rows = file(&cluster, "rows.jsonl");
    let filler = "x".repeat(1_000);
    let text: String = (0..9_000).map(|row| format!("{{\"id\":\"{row:05}\",\"f\":\"{filler}\"}}\n")).collect();
    fs::write(&rows, text).unwrap();
    kvctl(&cluster, &["import", &rows, "--key", "{id}"]).await.ok();
    kvctl(&cluster, &["put", "00000-fleeting", "v", "--ttl", "1h"]).await.ok();
    for name in ["export.jsonl", "export.jsonl.gz"] {
        let once = file(&cluster, &format!("once-{name}"));
        let path = file(&cluster, name);
        assert_eq!(kvctl_json(&cluster, &["export", &once]).await["rows"], json!(9_001));
        interrupt_export(&cluster, &path).await;
        kvctl(&cluster, &["export", &path]).await.refused(&["--resume", "--overwrite"]);
        let resumed = kvctl(&cluster, &["export", &path, "--resume", "-o", "json"]).await.ok();
        let added = resumed.json()["rows"].as_u64().unwrap();
        assert!(added < 9_001 && resumed.err.contains("resuming after"), "{resumed:?}");
        assert!(fs::read(&once).unwrap() == fs::read(&path).unwrap(), "{name}: same bytes as an uninterrupted export");
        assert!(!Path::new(&format!("{path}.resume")).exists(), "a complete export has no checkpoint");
        kvctl(&cluster, &["export", &path]).await.refused(&["--overwrite"]);
        kvctl(&cluster, &["export", &path, "--overwrite", "--prefix", "00000"]).await.ok();
        assert!(fs::read(&path).unwrap().len() < fs::read(&once).unwrap().len());
        kvctl(&cluster, &["export", &path, "--overwrite"]).await.ok();
        assert!(fs::read(&once).unwrap() == fs::read(&path).unwrap());
    }
    let plain = fs::read_to_string(file(&cluster, "export.jsonl")).unwrap();
    let expiring = plain.lines().find(|line| line.contains("fleeting")).unwrap();
    assert!(expiring.contains("\"expires_ms\":"), "{expiring}");
    kvctl(&cluster, &["keyspace", "create", "copy"]).await.ok();
    let imported = kvctl_json(&cluster, &["-k", "copy", "import", &file(&cluster, "export.jsonl.gz")]).await;
    assert_eq!((&imported["imported"], &imported["rejected"]), (&json!(9_001), &json!(0)), "{imported}");
    let copied = kvctl(&cluster, &["-k", "copy", "export", "--prefix", "00000-"]).await.ok();
    assert!(copied.out.contains("\"expires_ms\":"), "{copied:?}");
}

/// Kills exports into `path` until one dies after a checkpoint but before finishing.
pub(crate) async fn interrupt_export(cluster: &Cluster, path: &str) {
    let checkpoint = PathBuf::from(format!("{path}.resume"));
    let checkpointed_rows = || {
        let checkpoint: Value = serde_json::from_slice(&fs::read(&checkpoint).ok()?).ok()?;
        checkpoint["rows"].as_u64().filter(|rows| *rows > 0)
    };
    wait_until("a kill to hit an export in the middle", || async {
        let mut command = Command::new(program());
        command.env_clear().env("KVCTL_ENDPOINTS", cluster.endpoints().join(","));
        command.args(["export", path, "--overwrite", "-q"]).stdin(Stdio::null()).stderr(Stdio::null());
        let mut child = command.spawn().unwrap();
        while checkpointed_rows().is_none() && child.try_wait().unwrap().is_none() {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
        // It may have been faster than the kill.
        drop(child.kill());
        child.wait().unwrap();
        checkpointed_rows().map(drop)
    })
    .await;
}

/// A killed import resumes from its checkpoint, and no row is missing.
#[tokio::test]
async fn killed_import_resumes() {
    let cluster = three_nodes().await;
    let path = file(&cluster, "rows.csv");
    let rows: String = (0..6_000).map(|row| format!("{row},{}\n", row * 7)).collect();
    fs::write(&path, format!("id,n\n{rows}")).unwrap();
    let import = ["import", path.as_str(), "--key", "{id}", "--batch", "1", "--concurrency", "2"];
    let mut command = Command::new(program());
    command.env_clear().env("KVCTL_ENDPOINTS", cluster.endpoints().join(",")).args(import);
    let mut child = command.stdin(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let checkpoint = cluster.root().join("rows.csv.default.import");
    wait_until("the import's checkpoint", || async { checkpoint.exists().then_some(()) }).await;
    child.kill().unwrap();
    assert!(!child.wait().unwrap().success(), "it was in the middle");

    let changed = file(&cluster, "changed");
    fs::rename(&path, &changed).unwrap();
    fs::write(&path, format!("id,n\n{}", rows.replacen("0,0", "0,1", 1))).unwrap();
    kvctl(&cluster, &[&import[..], &["--resume"]].concat()).await.code_is(2);
    fs::rename(&changed, &path).unwrap();

    let resumed = kvctl(&cluster, &["import", &path, "--key", "{id}", "--resume", "-o", "json"]).await.ok();
    let sent = resumed.json()["imported"].as_u64().unwrap();
    assert!(sent > 0 && sent < 6_000 && resumed.err.contains("resuming after"), "{resumed:?}");
    assert!(!checkpoint.exists(), "a complete import has no checkpoint");
    assert_eq!(keys(&cluster, &[]).await.len(), 6_000);
    assert_eq!(kvctl(&cluster, &["get", "5999"]).await.ok().out, "{\"id\":5999,\"n\":41993}\n");
}

#[tokio::test]
async fn admin_commands_show_the_cluster_and_transfer_a_leader() {
    let cluster = three_nodes().await;
    kvctl(&cluster, &["keyspace", "create", "names", "--split-at", "g", "--split-at", "p"]).await.ok();
    let nodes = kvctl_json(&cluster, &["node", "list"]).await;
    assert_eq!(nodes["nodes"].as_array().unwrap().len(), 3, "{nodes}");
    let starts = nodes["nodes"].as_array().unwrap().iter().map(|node| &node["start_count"]);
    assert!(starts.clone().all(|starts| *starts == json!(1)), "a node reports its peers' start counts: {nodes}");
    let shards = kvctl_json(&cluster, &["shard", "list", "-k", "names"]).await;
    let shards = shards["shards"].as_array().unwrap();
    assert_eq!(shards.len(), 3, "{shards:?}");
    assert_eq!((&shards[0]["end"], &shards[1]["start"]), (&json!({ "utf8": "g" }), &json!({ "utf8": "g" })));
    let shard = shards[1]["id"].as_u64().unwrap().to_string();
    let leader = shards[1]["leader"].as_u64().unwrap();
    let other = (1..=3).find(|node| *node != leader).unwrap().to_string();
    let moved = kvctl_json(&cluster, &["shard", "transfer-leader", &shard, "--to", &other]).await;
    assert_eq!(moved["leader"].to_string(), other, "{moved}");
    let described = kvctl_json(&cluster, &["shard", "describe", &shard]).await;
    assert_eq!(described["fact"].as_array().unwrap().len(), 3, "{described}");
    assert!(kvctl(&cluster, &["keyspace", "describe", "names"]).await.ok().out.contains("g..p"));
    assert!(kvctl(&cluster, &["workers", "--node", "1"]).await.ok().out.contains("WORKER"));
    assert_eq!(kvctl_json(&cluster, &["node", "status", "2"]).await["nodes"][0]["node"], json!(2));
    kvctl(&cluster, &["node", "status", "9"]).await.code_is(3);
    kvctl(&cluster, &["shard", "describe", "999"]).await.code_is(3);
    let capabilities = kvctl_json(&cluster, &["keyspace", "capabilities"]).await;
    assert!(capabilities["capabilities"].as_array().unwrap().len() > 5, "{capabilities}");

    let refused = |flags: &'static [&str]| [&["keyspace", "create", "odd"], flags].concat();
    kvctl(&cluster, &refused(&["--mode", "eventual"])).await.refused(&["use cp (linearizable) or ap"]);
    kvctl(&cluster, &refused(&["--write-ack", "one"])).await.refused(&["--mode ap"]);
    kvctl(&cluster, &refused(&["--replicas", "5"])).await.refused(&["replicas"]);
    kvctl(&cluster, &["keyspace", "create", "No Such Name"]).await.refused(&["name"]);
}

/// A token from one node is honoured on another, and rejected for another keyspace.
#[tokio::test]
async fn session_continues_across_processes_and_nodes() {
    let cluster = three_nodes().await;
    let session = file(&cluster, "session");
    let endpoints = cluster.endpoints();
    for round in 0..10 {
        let one = &endpoints[round % 3..=round % 3];
        let other = &endpoints[(round + 1) % 3..=(round + 1) % 3];
        let value = round.to_string();
        kvctl_at(one, &["put", "k", &value, "--session", &session]).await.ok();
        let read = kvctl_at(other, &["get", "k", "--session", &session, "-o", "json"]).await.ok().json();
        assert_eq!(read["value"], json!({ "utf8": value }), "{read}");
        assert_eq!(read["receipt"]["level"], json!("session"), "{read}");
    }
    kvctl(&cluster, &["keyspace", "create", "other"]).await.ok();
    kvctl(&cluster, &["-k", "other", "get", "k", "--session", &session]).await.refused(&["session_token"]);
    let token = fs::read(&session).unwrap();
    let foreign = kvctl(&cluster, &["-k", "other", "put", "k", "v", "--session", &session]).await;
    foreign.refused(&["error: session_token", "number 1", "for other"]);
    assert_eq!(kvctl(&cluster, &["-k", "other", "get", "k"]).await.code, 3, "nothing was written");
    assert_eq!(fs::read(&session).unwrap(), token);
    kvctl(&cluster, &["get", "k", "--level", "session"]).await.refused(&["--session FILE"]);
}

#[test]
fn bash_completions_are_valid_syntax() {
    let output = Command::new(program()).args(["completions", "bash"]).output().unwrap();
    assert!(output.status.success());
    let folder = tempfile::tempdir().unwrap();
    let script = folder.path().join("kvctl.bash");
    fs::write(&script, output.stdout).unwrap();
    assert!(Command::new("bash").arg("-n").arg(&script).status().unwrap().success());
}

#[tokio::test]
async fn programs_and_upgrade_status_name_the_version_and_the_commit() {
    let cluster = Cluster::start(3).await;
    let own = kvctl_json(&cluster, &["version"]).await;
    assert_eq!(own["version"], env!("CARGO_PKG_VERSION"));
    // `./dev` sets it, in a checkout.
    let version = match std::env::var("KVORUM_COMMIT") {
        Ok(commit) => format!("{} ({commit})", env!("CARGO_PKG_VERSION")),
        Err(_) => env!("CARGO_PKG_VERSION").to_owned(),
    };
    assert!(kvctl(&cluster, &["--version"]).await.ok().out.starts_with(&format!("kvctl {version}")));
    let printed = crate::cluster::kvd().arg("--version").output().unwrap().stdout;
    assert!(String::from_utf8(printed).unwrap().starts_with(&format!("kvd {version}")));
    wait_until("every node to announce its build", || async {
        let status = kvctl(&cluster, &["cluster", "upgrade", "status"]).await.ok();
        (status.out.matches(&version).count() == 3).then_some(())
    })
    .await;
}
