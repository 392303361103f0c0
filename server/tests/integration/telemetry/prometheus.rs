//! The alert rules and the dashboard, in a real Prometheus that scrapes a real cluster.

use super::{connect, dashboard_queries, load, start};
use crate::cluster::{Cluster, Ports, http, program::kvctl, wait_until};
use serde_json::Value;
use std::{
    fs::{self, File},
    io::Write as _,
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};
use tokio::time::sleep;

struct Prometheus {
    child: Child,
    port: u16,
}

impl Prometheus {
    /// Starts it with the shipped configuration, but for the cluster's ports and shorter intervals.
    fn start(programs: &Path, cluster: &Cluster) -> Prometheus {
        let root = cluster.root();
        let port = Ports::free().admin;
        let mut config = include_str!("../../../../deploy/monitoring/prometheus.yml").replace("15s", "1s");
        for node in &cluster.nodes {
            config = config.replace(&format!(":730{}\"", node.id), &format!(":{}\"", node.ports.admin));
        }
        fs::write(root.join("prometheus.yml"), config).unwrap();
        fs::write(root.join("alerts.yml"), include_str!("../../../../deploy/monitoring/alerts.yml")).unwrap();
        let mut command = Command::new(programs.join("prometheus"));
        command.current_dir(root).args(["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"]);
        command.arg(format!("--web.listen-address=127.0.0.1:{port}"));
        Prometheus { child: command.stderr(File::create(root.join("prometheus.log")).unwrap()).spawn().unwrap(), port }
    }

    /// The series of an instant query; none until Prometheus is ready.
    fn query(&self, query: &str) -> Vec<Value> {
        let query: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let Some((200, body)) = http(self.port, &format!("/api/v1/query?query={query}")) else { return Vec::new() };
        // A long body is sent in chunks, with lines that give their sizes.
        let body = if body.starts_with('{') { body } else { body.split("\r\n").skip(1).step_by(2).collect() };
        serde_json::from_str::<Value>(&body).unwrap()["data"]["result"].as_array().unwrap().clone()
    }

    async fn expect(&self, query: &str) {
        let has_data = || self.query(query).iter().any(|series| series["value"][1] != "NaN");
        wait_until(query, || async { has_data().then_some(()) }).await;
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[tokio::test]
#[ignore = "needs Prometheus: ./dev monitoring"]
async fn dashboard_has_data_and_a_killed_node_fires_its_alert() {
    let programs = crate::cluster::prerequisite("KVORUM_TEST_PROMETHEUS");
    let mut cluster = start("").await;
    let prometheus = Prometheus::start(&programs, &cluster);
    let client = connect(&cluster).await;
    load(&client, "first").await;
    kvctl(&cluster, &["backup", "create", cluster.root().join("backup").to_str().unwrap()]).await.ok();
    kvctl(&cluster, &["keyspace", "alter", "default", "--max-bytes", "64MiB"]).await.ok();
    let loading = async {
        for number in 0..u64::MAX {
            load(&client, &format!("k{number}")).await;
            sleep(Duration::from_millis(5)).await;
        }
    };
    let querying = async {
        for query in dashboard_queries() {
            let query = query.replace("$job", "kvorum").replace("$keyspace", ".*").replace("$__rate_interval", "1m");
            prometheus.expect(&query).await;
        }
    };
    tokio::select! { () = loading => {}, () = querying => {} }
    assert_eq!(prometheus.query("ALERTS{alertstate=\"firing\"}"), Vec::<Value>::new());

    let mut check = Command::new(Path::new(&programs).join("promtool"));
    let mut check = check.args(["check", "metrics"]).stdin(Stdio::piped()).spawn().unwrap();
    check.stdin.take().unwrap().write_all(super::page(&cluster.nodes[0]).as_bytes()).unwrap();
    assert!(check.wait().unwrap().success(), "promtool finds fault with the metrics page");

    cluster.node(3).kill();
    for name in ["NodeDown", "PeerUnreachable", "ShardsUnderReplicated"] {
        prometheus.expect(&format!("ALERTS{{alertname=\"Kvorum{name}\"}}")).await;
    }
    // In two steps, since the rule waits as long as one wait may take.
    prometheus.expect("time() - ALERTS_FOR_STATE{alertname=\"KvorumNodeDown\"} > 30").await;
    let down = "alertname=\"KvorumNodeDown\",alertstate=\"firing\"";
    let port = cluster.node(3).ports.admin;
    prometheus.expect(&format!("ALERTS{{{down},instance=\"127.0.0.1:{port}\"}}")).await;
    assert_eq!(prometheus.query(&format!("ALERTS{{{down}}}")).len(), 1);
}
