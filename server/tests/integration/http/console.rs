//! The web console: its files and headers with `curl`, and its pages in headless Chromium.

use super::*;
use crate::cluster::{
    Cluster,
    certificates::{TestCa, write_identity},
    program::{kvctl, kvctl_json, program},
};
use kvorum_api::proto::BeginRestoreRequest;
use serde_json::json;
use std::{env, path::Path};

#[tokio::test]
async fn files_are_served_to_any_caller_under_a_strict_policy() {
    let cluster = Cluster::start(1).await;
    let curl = Curl::of(&cluster.nodes[0]);
    let link = curl.header("Sec-Fetch-Site", "cross-site");
    assert_eq!(link.get("/").is(302).header("location"), "console/");
    assert!(link.get("/console/").text().contains("app.js"));
    link.get("/v1/cluster").fails(403, "CROSS_ORIGIN");

    for file in Path::new(env!("CARGO_MANIFEST_DIR")).join("adapters/src/http/console").read_dir().unwrap() {
        let name = file.unwrap().file_name().into_string().unwrap().replace("index.html", "");
        if name == "mod.rs" {
            continue;
        }
        let reply = curl.get(&format!("/console/{name}")).is(200);
        let policy = reply.header("content-security-policy");
        let required = ["default-src 'none'", "frame-ancestors 'none'", "trusted-types 'none'"];
        assert!(required.iter().all(|part| policy.contains(part)) && !policy.contains("unsafe"), "{policy}");
        assert_eq!(reply.header("x-content-type-options"), "nosniff");
        let text = reply.text().replace("http://www.w3.org/2000/svg", "");
        assert!(!["innerHTML", "insertAdjacentHTML", "://"].iter().any(|part| text.contains(part)), "{name}");
    }
    for path in ["/console/mod.rs", "/console/../Cargo.toml", "/console/%2e%2e/"] {
        curl.get(path).fails(404, "UNKNOWN_ROUTE");
    }
    curl.put("/console/", "x").fails(404, "UNKNOWN_ROUTE");

    curl.put(&format!("{KEYS}/page"), "<script>").is(204);
    assert!(curl.get(&format!("{KEYS}/page")).header("content-security-policy").starts_with("sandbox"));
    let sample = curl.get("/v1/cluster").json();
    assert_eq!(sample["keyspaces"][0]["shards"][0]["health"], "healthy");
    let counts = sample["nodes"][0]["requests"].as_array().unwrap().iter();
    let counts: Value =
        counts.map(|it| json!([it["op"], it["count"], it["latency"].as_array().unwrap().last()])).collect();
    assert_eq!(counts, json!([["get", 1, 1], ["put", 1, 1]]));
}

#[tokio::test]
async fn routes_show_what_doctor_knows_and_the_size_of_one_row() {
    let cluster = Cluster::start(1).await;
    let curl = Curl::of(&cluster.nodes[0]);
    let destination = cluster.root().join("backups").display().to_string();
    kvctl(&cluster, &["backup", "create", &destination]).await.ok();
    kvctl(&cluster, &["keyspace", "create", "small"]).await.ok();
    kvctl(&cluster, &["-k", "small", "put", "key", "value"]).await.ok();
    let client = kvorum_client::Client::new(cluster.endpoints(), kvorum_client::Options::default()).unwrap();
    let restore = BeginRestoreRequest { name: "shop".to_owned(), ..Default::default() };
    let temporary = client.backups().begin_restore(restore).await.unwrap().name;

    let findings = crate::cluster::wait_until("the same warnings as doctor's, and no error", || async {
        let doctor = kvctl(&cluster, &["doctor", "-o", "json"]).await.json();
        let served = curl.get("/v1/findings").json()["findings"].take();
        // Free space changes between the two calls.
        let texts = |findings: &Value| -> Vec<String> {
            let stable = findings.as_array().unwrap().iter().filter(|it| it["check"] != "disk");
            stable
                .filter(|it| it["check"] != "open_files")
                .map(|it| format!("{} {}", it["message"], it["fix"]))
                .collect()
        };
        (doctor["errors"] == 0 && texts(&served) == texts(&doctor["findings"])).then_some(served)
    })
    .await;
    let of = |check: &str| findings.as_array().unwrap().iter().find(|it| it["check"] == check).unwrap();
    assert_eq!(of("backup")["message"], "there is no backup of keyspace small");
    let fix = of("restore")["fix"].as_str().unwrap();
    assert!(fix.contains("`kvctl backup restore` again") && fix.contains(&format!("drop {temporary}")), "{fix}");

    let backups = curl.get("/v1/backups").json();
    let states: Value =
        backups["keyspaces"].as_array().unwrap().iter().map(|it| json!([it["keyspace"], it["state"]])).collect();
    assert_eq!(states, json!([["default", "recent"], ["small", "none"]]));
    assert_eq!(backups["restores"][0]["target"], "shop");
    kvctl(&cluster, &["keyspace", "drop", &temporary, "--yes"]).await.ok();
    assert_eq!(curl.get("/v1/backups").json()["restores"], json!([]));

    let node = curl.get("/v1/nodes/1").json();
    assert!(node["settings"]["node.data"].is_string() && node["status"]["replicas"][0].is_object(), "{node}");
    curl.get("/v1/nodes/2").fails(404, "NOT_FOUND");
    assert_eq!(curl.get("/v1/events?category=backup").json()["events"][0]["message"], "backed up keyspace default");
    curl.get("/v1/events?category=nodes").fails(400, "INVALID");

    let shards = kvctl_json(&cluster, &["shard", "list", "-k", "small"]).await;
    assert!((8..200).contains(&shards["shards"][0]["bytes"].as_u64().unwrap()), "{shards}");
    let sample = curl.get("/v1/cluster").json();
    assert_eq!(sample["keyspaces"][0]["bytes"], 0);
    assert_eq!(sample["keyspaces"][1]["bytes"], shards["shards"][0]["bytes"]);
}

#[tokio::test]
#[ignore = "needs Chromium: ./dev console"]
async fn pages_work_in_a_browser() {
    crate::cluster::prerequisite("KVORUM_TEST_CHROMIUM");
    let ca = TestCa::new();
    let files = tempfile::tempdir().unwrap();
    let tls = ca.tls_config(files.path());
    write_identity(files.path(), "root", &ca.issue("root", &[]));
    let cluster = Cluster::start_with(3, |_| tls.clone()).await;
    let node = |node: &Kvd| json!({ "client": node.address(), "http": node.http_address(), "pid": node.pid() });
    let setup = json!({
        "kvctl": program(), "certificates": files.path(), "nodes": cluster.nodes.iter().map(node).collect::<Value>(),
    });
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/console/browser.cjs");
    let status = Command::new("node").arg(script).arg(setup.to_string()).status().expect("Node.js is installed");
    assert!(status.success());
}
