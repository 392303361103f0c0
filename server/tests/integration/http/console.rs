//! The web console: its files and headers with `curl`, and its pages in headless Chromium.

use super::*;
use crate::cluster::{
    Cluster,
    certificates::{TestCa, write_identity},
    program::program,
};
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

    for file in Path::new(env!("CARGO_MANIFEST_DIR")).join("src/http/console").read_dir().unwrap() {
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
#[ignore = "needs Chromium: ./dev console"]
async fn pages_work_in_a_browser() {
    crate::cluster::prerequisite("KVORUM_TEST_CHROMIUM");
    let (ca, files) = (TestCa::new(), tempfile::tempdir().unwrap());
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
