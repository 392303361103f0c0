//! The metrics page and the slow-request log.

use super::{connect, dashboard_queries, load, page, start, sum};
use crate::cluster::{Cluster, Kvd, calls, program::kvctl, wait_until};
use futures::future::join_all;
use rustix::process::Signal;
use serde_json::Value;
use std::collections::BTreeSet;

/// Exported only with TLS or with a sink, whose tests check them.
const OPTIONAL: [&str; 2] = ["kv_server_certificate_expiry_timestamp_seconds", "kv_consumer_dead_letters"];

#[tokio::test]
async fn every_metric_has_help_and_rules_and_dashboard_name_only_exported_ones() {
    let cluster = start("").await;
    load(&connect(&cluster).await, "k").await;
    kvctl(&cluster, &["backup", "create", cluster.root().join("backup").to_str().unwrap()]).await.ok();
    kvctl(&cluster, &["keyspace", "alter", "default", "--changes", "new"]).await.ok();
    kvctl(&cluster, &["consumer", "create", "mailer", "-k", "default"]).await.ok();
    kvctl(&cluster, &["keyspace", "create", "cache", "--max-bytes", "1MiB"]).await.ok();
    let text = dashboard_queries().join(" ") + include_str!("../../../../deploy/monitoring/alerts.yml");
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    let named: BTreeSet<_> = words.filter(|word| word.starts_with("kv_")).collect();
    assert!(named.len() > 30, "{named:?}");
    let pages = || cluster.nodes.iter().map(page).collect::<String>();
    for name in named.into_iter().filter(|name| !OPTIONAL.contains(name)) {
        let has_it = |pages: String| pages.lines().any(|line| line.split([' ', '{']).next() == Some(name));
        wait_until(name, || async { has_it(pages()).then_some(()) }).await;
    }
    let pages = pages();
    let lines: Vec<_> = pages.lines().collect();
    for (index, name) in
        lines.iter().enumerate().filter_map(|(index, line)| Some((index, line.strip_prefix("# TYPE ")?)))
    {
        let help = format!("# HELP {} ", name.split(' ').next().unwrap());
        assert!(index > 0 && lines[index - 1].starts_with(&help), "docs/reference/metrics.md has no row for {name}");
    }
    assert!(
        pages.contains("# HELP kv_consensus_hash_mismatches_total replicas that differ at the same log position\n")
    );

    // The write reaches the leader through a follower.
    let written = "kv_keyspace_requests_total{keyspace=\"default\",kind=\"write\",outcome=\"ok\"}";
    let follower = &cluster.nodes[cluster.leader().await as usize % 3];
    follower.kv().put(calls::put("k", "v")).await.unwrap();
    assert_eq!(sum(&cluster.nodes.iter().map(page).collect::<String>(), written), sum(&pages, written) + 1.0);
}

#[tokio::test]
async fn keyspaces_have_few_series_which_go_with_them() {
    const COUNT: usize = 500;
    let keyspaces: String = (0..COUNT).map(|number| format!("[[keyspaces]]\nname = \"k{number}\"\n\n")).collect();
    let cluster = Cluster::start_with(1, |_| keyspaces.clone()).await;
    let client = connect(&cluster).await;
    let node = &cluster.nodes[0];
    let uses = (0..COUNT).map(|number| client.keyspace(&format!("k{number}"))).map(|keyspace| async move {
        keyspace.put("key", vec![7; 1_000]).await.unwrap();
        keyspace.get("key").await.unwrap();
    });
    join_all(uses).await;
    calls::refusal(node.kv().put(calls::put_in("k7", "", "v")).await);
    calls::refusal(node.kv().put(calls::put_in("unknown", "k", "v")).await);
    let before = page(node);
    assert!(before.matches("{keyspace=").count() <= 35 * (COUNT + 1) && !before.contains("keyspace=\"unknown\""));
    assert_eq!(before.matches("{keyspace=\"k7\"").count(), 35);
    let of_k7 = |name: &str, labels: &str| sum(&before, &format!("kv_keyspace_{name}{{keyspace=\"k7\"{labels}"));
    assert_eq!(of_k7("requests_total", ",kind=\"read\",outcome=\"ok\""), 1.0);
    assert_eq!(of_k7("requests_total", ",kind=\"write\",outcome=\"ok\""), 1.0);
    assert!(of_k7("requests_total", ",kind=\"write\",outcome=\"refused\"") >= 1.0);
    assert!(of_k7("request_seconds_sum", "") > 0.0 && sum(&before, "kv_keyspace_stored_bytes") > 0.0);

    client.admin().drop_keyspace("k7").await.unwrap();
    let is_gone = || async { Some(page(node)).filter(|page| !page.contains("keyspace=\"k7\"")) };
    let after = wait_until("the series to go", is_gone).await;
    assert_eq!(after.matches("{keyspace=\"k8\"").count(), 35, "a new map keeps the counters of the others");
}

#[tokio::test]
async fn slow_requests_are_logged_without_data_and_within_a_rate() {
    const TRACE_ID: &str = "0af7651916cd43dd8448eb211c80319c";
    let mut cluster = Cluster::prepare(tempfile::tempdir().unwrap(), 3);
    let config = cluster
        .configuration("[limits]\nrequest_timeout_default = \"600ms\"")
        .replace("format = \"text\"", "format = \"json\"\nslow_request = \"100ms\"");
    for node in &mut cluster.nodes {
        node.configure(&config);
        node.start();
    }
    join_all(cluster.nodes.iter_mut().map(Kvd::ready)).await;
    connect(&cluster).await.keyspace("default").put("k", "v").await.unwrap();
    let id = cluster.leader().await;
    let leader = &cluster.nodes[id as usize - 1];
    cluster.nodes.iter().filter(|node| node.id != id).for_each(|node| node.signal(Signal::STOP));
    let put = || async {
        let mut request = tonic::Request::new(calls::put("secret-key", "secret-value"));
        request.metadata_mut().insert("traceparent", format!("00-{TRACE_ID}-b7ad6b7169203331-00").parse().unwrap());
        leader.kv().put(request).await.unwrap_err()
    };
    join_all((0..60).map(|_| put())).await;

    let read_log = || std::fs::read_to_string(leader.directory.join("kvd.log")).unwrap();
    let log = wait_until("a slow request", || async { Some(read_log()).filter(|log| log.contains(TRACE_ID)) }).await;
    let line: Value = serde_json::from_str(log.lines().find(|line| line.contains(TRACE_ID)).unwrap()).unwrap();
    let texts = ["message", "op", "keyspace", "caller", "trace_id"].map(|field| line[field].as_str().unwrap());
    assert_eq!(texts, ["slow request", "put", "default", "anonymous", TRACE_ID]);
    assert!(line["shard"] == 1 && line["duration_ms"].as_u64().unwrap() >= 100, "{line}");
    assert!(!log.contains("secret-"), "{log}");
    let page = page(leader);
    assert!((leader.log_count("slow request") as f64) < sum(&page, "kv_server_slow_requests_total"), "{log}");
    assert!(sum(&page, "kv_keyspace_requests_total{keyspace=\"default\",kind=\"write\",outcome=\"error\"}") > 0.0);
}
