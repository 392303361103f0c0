//! One node boots with a clock that is hours wrong: no data is lost.

use crate::cluster::{
    Cluster, calls, http,
    program::{Run, kvctl, kvctl_at, kvctl_json},
    wait_until,
};
use kvorum_api::{Stamp, proto};
use std::time::{Duration, SystemTime};
use tokio::time::sleep;

const KEYS: usize = 12;

pub fn reboot_with_offset(cluster: &mut Cluster, id: u64, offset: &str) {
    reboot_with(cluster, id, offset, "");
}

/// Restarts a node with a clock offset, and with `extra` in its configuration.
pub fn reboot_with(cluster: &mut Cluster, id: u64, offset: &str, extra: &str) {
    let configuration = cluster.configuration(&format!("{extra}\n[fault]\nclock_offset = \"{offset}\"\n"));
    let node = cluster.node(id);
    if node.is_running() {
        node.kill();
    }
    node.configure(&configuration);
    node.start();
}

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

/// Stops nodes 1 and 2, and restarts node 3 with a clock that does not fit its last run.
pub async fn reboot_alone(cluster: &mut Cluster, offset: &str, extra: &str) {
    for id in [1, 2] {
        if cluster.node(id).is_running() {
            cluster.node(id).kill();
        }
    }
    reboot_with(cluster, 3, offset, extra);
    wait_until_degraded(cluster, 3, "clock_unconfirmed").await;
}

async fn is_degraded(cluster: &Cluster, id: u64, cause: &str) -> bool {
    let status = cluster.nodes[id as usize - 1].try_status().await;
    status.is_some_and(|status| status.degraded.iter().any(|why| why.starts_with(cause)))
}

async fn is_suspect(cluster: &Cluster, id: u64) -> bool {
    is_degraded(cluster, id, "clock_suspect").await
}

pub async fn wait_until_degraded(cluster: &Cluster, id: u64, cause: &str) {
    wait_until(cause, || async { is_degraded(cluster, id, cause).await.then_some(()) }).await;
}

/// Runs kvctl in the keyspace `logins`, with one node as its only endpoint.
async fn through(cluster: &Cluster, id: u64, arguments: &[&str]) -> Run {
    let endpoint = cluster.nodes[id as usize - 1].address();
    kvctl_at(&[endpoint], &[&["-k", "logins"], arguments].concat()).await
}

async fn value_through(cluster: &Cluster, id: u64, key: &str, level: &str) -> String {
    through(cluster, id, &["-o", "raw", "get", key, "--level", level]).await.ok().out.trim().to_owned()
}

/// Three nodes with the AP keyspace `logins`, in which `alice` has an hour to live.
async fn cluster_with_login() -> Cluster {
    let cluster = Cluster::start(3).await;
    kvctl(&cluster, &["keyspace", "create", "logins", "--mode", "ap"]).await.ok();
    kvctl(&cluster, &["-k", "logins", "put", "alice", "token", "--ttl", "1h", "--ack", "all"]).await.ok();
    cluster
}

/// Waits until a node writes with a version, and asserts that it is not from the future.
async fn assert_writes_in_the_present(cluster: &Cluster, id: u64, keyspace: &str) {
    let node = &cluster.nodes[id as usize - 1];
    let put = || async { node.kv().put(calls::put_in(keyspace, "probe", "1")).await.ok() };
    let version = wait_until("a write", put).await.into_inner().results[0].version.unwrap();
    let now_ms = now_ms();
    assert!(Stamp(version.stamp).ms() < now_ms + 10_000, "{version:?} at {now_ms}");
}

#[tokio::test]
async fn node_that_boots_ahead_erases_no_key_with_a_time_to_live() {
    let mut cluster = Cluster::start(3).await;
    kvctl(&cluster, &["keyspace", "create", "logins", "--mode", "ap", "--shard-by", "hash:6"]).await.ok();
    for number in 0..KEYS {
        let key = format!("user{number}");
        kvctl(&cluster, &["-k", "logins", "put", &key, "token", "--ttl", "1h", "--ack", "all"]).await.ok();
    }
    reboot_with_offset(&mut cluster, 1, "2h");
    wait_until("a suspect clock", || async { is_suspect(&cluster, 1).await.then_some(()) }).await;
    // Long enough for a round of collection that fails at the start to be repeated.
    sleep(Duration::from_secs(13)).await;
    reboot_with_offset(&mut cluster, 1, "0ms");
    let rows = wait_until("a scan of all replicas", || async {
        let run = kvctl(&cluster, &["-k", "logins", "-o", "raw", "scan", "--keys-only", "--level", "all"]).await;
        (run.code == 0).then(|| run.out.lines().count())
    })
    .await;
    assert_eq!(rows, KEYS);
}

#[tokio::test]
async fn slow_clock_is_not_trusted_when_another_node_stops() {
    let mut cluster = Cluster::start(3).await;
    kvctl(&cluster, &["keyspace", "create", "logins", "--mode", "ap"]).await.ok();
    reboot_with_offset(&mut cluster, 3, "-2h");
    wait_until("a suspect clock", || async { is_suspect(&cluster, 3).await.then_some(()) }).await;
    cluster.node(2).kill();
    wait_until("the last sample of node 2 to age", || async {
        let offset_ms = cluster.nodes[0].status().await.clock_offset_ms?;
        (offset_ms > 3_600_000).then_some(())
    })
    .await;
    assert!(is_suspect(&cluster, 3).await && !is_suspect(&cluster, 1).await);

    let report = kvctl(&cluster, &["doctor"]).await.out;
    let clock_lines: Vec<&str> = report.lines().filter(|line| line.contains("clock_skew")).collect();
    for node in ["node 1", "node 3"] {
        assert!(clock_lines.iter().any(|line| line.contains(node)), "{report}");
    }
    kvctl(&cluster, &["-k", "logins", "put", "alice", "token", "--ttl", "1h"]).await.ok();
    let healthy = [cluster.nodes[0].address()];
    let read = kvctl_at(&healthy, &["-k", "logins", "-o", "raw", "get", "alice", "--level", "quorum"]).await.ok();
    assert_eq!(read.out.trim(), "token");
}

#[tokio::test]
async fn node_that_boots_ahead_hides_no_key_and_is_not_ready() {
    let mut cluster = cluster_with_login().await;
    reboot_with_offset(&mut cluster, 1, "2h");
    // From the moment that it accepts a connection, and by gRPC without routing.
    let request = proto::GetRequest { header: calls::header_of("logins"), ..calls::get("alice") };
    let get = || async { cluster.nodes[0].kv().get(request.clone()).await.ok() };
    assert!(wait_until("a read", get).await.into_inner().entry.is_some());
    wait_until_degraded(&cluster, 1, "clock_suspect").await;
    let (code, why) = http(cluster.nodes[0].ports.admin, "/readyz").unwrap();
    assert!(code == 503 && why.contains("clock_suspect"), "{code} {why}");

    for level in ["one", "quorum", "all"] {
        assert_eq!(value_through(&cluster, 1, "alice", level).await, "token");
        assert!(through(&cluster, 1, &["scan", "--level", level]).await.ok().out.contains("alice"));
    }
    let counted = through(&cluster, 1, &["query", "SELECT count(*) FROM logins", "--as", "csv"]).await.ok();
    assert_eq!(counted.out.lines().last(), Some("1"));
    let backup = cluster.root().join("backup").display().to_string();
    through(&cluster, 1, &["backup", "create", &backup]).await.ok();
    through(&cluster, 2, &["backup", "restore", &backup, "--as", "copy"]).await.ok();
    kvctl(&cluster, &["-k", "copy", "get", "alice", "--level", "quorum"]).await.ok();
}

#[tokio::test]
async fn backup_through_a_fast_clock_does_not_stay_the_newest() {
    let mut cluster = cluster_with_login().await;
    let backup = cluster.root().join("backup").display().to_string();
    reboot_with_offset(&mut cluster, 1, "2h");
    wait_until_degraded(&cluster, 1, "clock_suspect").await;
    through(&cluster, 1, &["backup", "create", &backup]).await.ok();
    reboot_with_offset(&mut cluster, 1, "0ms");
    cluster.node(1).ready().await;
    assert_writes_in_the_present(&cluster, 1, "logins").await;
    through(&cluster, 1, &["put", "alice", "new"]).await.ok();
    through(&cluster, 1, &["backup", "create", &backup]).await.ok();
    through(&cluster, 1, &["backup", "restore", &backup, "--as", "copy"]).await.ok();
    let restored = kvctl(&cluster, &["-k", "copy", "-o", "raw", "get", "alice", "--level", "quorum"]).await.ok();
    assert_eq!(restored.out.trim(), "new");
}

#[tokio::test]
async fn lone_replica_with_a_fast_clock_serves_one_and_leaves_no_future_versions() {
    let mut cluster = cluster_with_login().await;
    reboot_alone(&mut cluster, "2h", "").await;
    assert_eq!(value_through(&cluster, 3, "alice", "one").await, "token");
    for key in ["changed", "removed"] {
        through(&cluster, 3, &["put", key, "alone", "--ack", "one"]).await.ok();
    }

    cluster.node(3).kill();
    cluster.node(1).start();
    cluster.node(2).start();
    cluster.node(1).ready().await;
    cluster.node(2).ready().await;
    through(&cluster, 1, &["put", "changed", "later"]).await.ok();
    through(&cluster, 1, &["del", "removed"]).await.ok();
    reboot_with_offset(&mut cluster, 3, "0ms");
    cluster.node(3).ready().await;
    assert_eq!(value_through(&cluster, 3, "changed", "all").await, "later");
    assert_eq!(through(&cluster, 3, &["get", "removed", "--level", "all"]).await.code, 3);
    assert_writes_in_the_present(&cluster, 3, "logins").await;
}

/// So small an error passes for a restart, and the node's HLC follows it until the others refute it.
#[tokio::test]
async fn two_clocks_that_disagree_are_both_suspect_until_a_majority_decides() {
    let mut cluster = cluster_with_login().await;
    cluster.node(1).kill();
    cluster.node(2).kill();
    reboot_with_offset(&mut cluster, 3, "2m");
    cluster.node(1).start();
    for id in [1, 3] {
        wait_until_degraded(&cluster, id, "clock_suspect").await;
    }
    let report = kvctl(&cluster, &["doctor"]).await.out;
    for node in ["node 1", "node 3"] {
        assert!(report.lines().any(|line| line.contains("clock_skew") && line.contains(node)), "{report}");
    }
    let refused = through(&cluster, 3, &["get", "alice", "--level", "one", "--timeout", "1s"]).await;
    assert!(refused.code != 0 && refused.err.contains("clock"), "{refused:?}");

    reboot_with_offset(&mut cluster, 3, "0ms");
    cluster.node(3).ready().await;
    assert_writes_in_the_present(&cluster, 3, "logins").await;
}

#[tokio::test]
async fn single_node_expires_keys_after_a_long_stop() {
    let mut cluster = Cluster::start(1).await;
    kvctl(&cluster, &["keyspace", "create", "logins", "--mode", "ap"]).await.ok();
    for keyspace in ["logins", "default"] {
        kvctl_json(&cluster, &["-k", keyspace, "put", "alice", "token", "--ttl", "1h"]).await;
    }
    reboot_with_offset(&mut cluster, 1, "2h");
    cluster.node(1).ready().await;
    for keyspace in ["logins", "default"] {
        assert_eq!(kvctl(&cluster, &["-k", keyspace, "get", "alice"]).await.code, 3, "{keyspace}");
    }
}

/// To a node, a stop of two hours is the same as a clock that is two hours ahead.
#[tokio::test]
async fn lone_replica_takes_a_time_to_live_unless_its_clock_is_behind() {
    let mut cluster = cluster_with_login().await;
    let put = ["put", "bob", "token", "--ttl", "1h", "--ack", "one"];
    reboot_alone(&mut cluster, "-2h", "").await;
    let refused = through(&cluster, 3, &[&put[..], &["--timeout", "2s"]].concat()).await;
    assert!(refused.code != 0 && refused.err.contains("clock"), "{refused:?}");
    reboot_alone(&mut cluster, "2h", "").await;
    through(&cluster, 3, &put).await.ok();

    for id in [1, 2] {
        reboot_with_offset(&mut cluster, id, "2h");
    }
    for id in [1, 2, 3] {
        cluster.node(id).ready().await;
    }
    assert_eq!(value_through(&cluster, 1, "bob", "all").await, "token");
    assert_eq!(through(&cluster, 1, &["get", "alice", "--level", "all"]).await.code, 3);
}

#[tokio::test]
async fn lone_replica_deletes_once_the_operator_trusts_its_clock() {
    let mut cluster = cluster_with_login().await;
    reboot_alone(&mut cluster, "10m", "").await;
    let refused = through(&cluster, 3, &["del", "alice", "--ack", "one", "--timeout", "2s"]).await;
    assert!(refused.code != 0 && refused.err.contains("node.trust_clock_at_boot"), "{refused:?}");

    let configuration = cluster.configuration("[fault]\nclock_offset = \"10m\"\n");
    cluster.node(3).kill();
    cluster.node(3).configure(&format!("trust_clock_at_boot = true\n{configuration}"));
    cluster.node(3).start();
    wait_until("the node", || cluster.nodes[2].try_status()).await;
    through(&cluster, 3, &["del", "alice", "--ack", "one"]).await.ok();
    assert_eq!(through(&cluster, 3, &["get", "alice", "--level", "one"]).await.code, 3);
}

#[tokio::test]
async fn node_that_does_not_know_the_time_judges_no_stamp() {
    let mut cluster = cluster_with_login().await;
    reboot_alone(&mut cluster, "2h", "").await;
    let mut kv = cluster.nodes[2].kv();
    let stamp = Stamp::from_ms(now_ms() + 7_200_000).0;
    let put = |keyspace: &str, ack: &str| {
        let keyspace = keyspace.to_owned();
        let header = proto::RequestHeader { keyspace, stamp, write_ack: ack.to_owned(), ..Default::default() };
        proto::PutRequest { header: Some(header), ..calls::put("bob", "token") }
    };
    kv.put(put("logins", "one")).await.unwrap();
    assert_eq!(calls::refusal(kv.put(put("default", "")).await).reason, "CLOCK_SUSPECT");

    let handshake = |keyspace: &str, stamp| proto::HandshakeRequest { stamp, keyspaces: vec![keyspace.to_owned()] };
    kv.handshake(handshake("logins", 0)).await.unwrap();
    kv.handshake(handshake("default", stamp)).await.unwrap();
    assert_eq!(calls::refusal(kv.handshake(handshake("default", 0)).await).reason, "CLOCK_SUSPECT");
}

#[tokio::test]
async fn node_that_returns_after_a_long_stop_accepts_a_correct_stamp_at_once() {
    let mut cluster = Cluster::start(3).await;
    cluster.node(3).kill();
    for id in [1, 2] {
        reboot_with_offset(&mut cluster, id, "2h");
    }
    cluster.node(1).ready().await;
    cluster.node(2).ready().await;
    reboot_with_offset(&mut cluster, 3, "2h");
    let put = || async {
        let stamp = Stamp::from_ms(now_ms() + 7_200_000).0;
        let header = proto::RequestHeader { keyspace: "default".to_owned(), stamp, ..Default::default() };
        let request = proto::PutRequest { header: Some(header), ..calls::put("bob", "token") };
        let result = cluster.nodes[2].kv().put(request).await;
        if let Err(status) = &result {
            assert_ne!(status.code(), tonic::Code::InvalidArgument, "{status:?}");
        }
        result.ok()
    };
    wait_until("a write", put).await;
}

#[tokio::test]
async fn joined_node_without_replicas_disputes_a_wrong_clock() {
    let mut cluster = Cluster::start(1).await;
    kvctl(&cluster, &["put", "alice", "token", "--ttl", "1h"]).await.ok();
    cluster.join().await;
    for offset in ["2h", "0ms"] {
        // Without the list of initial members, which the joined node is not one of.
        let joined = cluster.nodes.pop().unwrap();
        reboot_with_offset(&mut cluster, 1, offset);
        cluster.nodes.push(joined);
        if offset == "2h" {
            wait_until_degraded(&cluster, 1, "clock_suspect").await;
        }
    }
    cluster.node(1).ready().await;
    kvctl(&cluster, &["get", "alice"]).await.ok();
}

#[tokio::test]
async fn sole_voter_expires_nothing_by_an_unconfirmed_clock() {
    let mut cluster = Cluster::start(3).await;
    kvctl(&cluster, &["keyspace", "create", "solo", "--replicas", "1"]).await.ok();
    kvctl(&cluster, &["-k", "solo", "put", "alice", "token", "--ttl", "220s"]).await.ok();
    let mut holder = 0_u64;
    for id in [1, 2, 3] {
        if cluster.node(id).status().await.replicas.iter().any(|replica| replica.keyspace == "solo") {
            holder = id;
        }
        cluster.node(id).kill();
    }
    reboot_with_offset(&mut cluster, holder, "4m");
    wait_until("the node", || cluster.nodes[holder as usize - 1].try_status()).await;
    // Long enough for an election and a round of expiry.
    sleep(Duration::from_secs(6)).await;
    cluster.node(holder).kill();
    for id in [1, 2, 3] {
        reboot_with_offset(&mut cluster, id, "0ms");
    }
    cluster.node(holder).ready().await;
    kvctl(&cluster, &["-k", "solo", "get", "alice"]).await.ok();
}

#[tokio::test]
async fn single_node_names_the_fast_clock_that_its_log_remembers() {
    let mut cluster = Cluster::start(1).await;
    reboot_with_offset(&mut cluster, 1, "2h");
    cluster.node(1).ready().await;
    kvctl(&cluster, &["put", "alice", "token"]).await.ok();
    reboot_with_offset(&mut cluster, 1, "0ms");
    cluster.node(1).ready().await;
    let refused = kvctl(&cluster, &["put", "alice", "new"]).await;
    assert!(refused.code != 0 && refused.err.contains("while the clock was ahead"), "{refused:?}");
    let report = kvctl(&cluster, &["doctor"]).await.out;
    assert!(report.lines().any(|line| line.contains("clock_skew") && line.contains("log_ahead")), "{report}");
}

/// To kvctl, a cluster that is two hours behind is the same as its own clock being two hours ahead.
#[tokio::test]
async fn prune_keeps_what_is_recent_by_the_cluster_clock() {
    let mut cluster = Cluster::start_with(1, |_| "[fault]\nclock_offset = \"-2h\"\n".to_owned()).await;
    let backup = cluster.root().join("backup").display().to_string();
    for value in ["old", "new"] {
        kvctl(&cluster, &["put", "alice", value]).await.ok();
        kvctl(&cluster, &["backup", "create", &backup]).await.ok();
    }
    let prune = ["backup", "prune", &backup, "--keep", "1h"];
    assert_eq!(kvctl_json(&cluster, &prune).await["deleted"].as_array().unwrap().len(), 0);
    cluster.node(1).kill();
    assert_eq!(kvctl_json(&cluster, &prune).await["deleted"].as_array().unwrap().len(), 1);
}
