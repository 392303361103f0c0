//! What gossip does for a cluster of real nodes, and that the cluster works without it.
//!
//! With `KVORUM_TEST_CUT_GOSSIP` set, gossip is cut from the start, and every test but the one for blocked UDP fails.

use crate::{
    cluster::{
        Cluster, Kvd, calls,
        program::{kvctl, kvctl_at, kvctl_json},
        wait_until,
    },
    one_full_disk::FreeSpace,
};
use kvorum_api::proto::{self, read_level::Kind};
use rustix::process::Signal;
use serde_json::Value;
use std::{fs, path::PathBuf};
use tempfile::TempDir;

const EARLY_REPAIR: &str = "starting a full repair: gossiped digests stay different";
const TIMED_REPAIR: &str = "starting a full repair: the peer has long been behind";

/// Three nodes whose gossip and free space a test controls.
struct Fixture {
    cluster: Cluster,
    space: FreeSpace,
    switches: TempDir,
    is_cut: bool,
}

impl Fixture {
    async fn start() -> Fixture {
        Fixture::start_with(std::env::var_os("KVORUM_TEST_CUT_GOSSIP").is_some()).await
    }

    async fn start_with(is_cut: bool) -> Fixture {
        let space = FreeSpace::plenty();
        let switches = tempfile::tempdir().unwrap();
        let configuration = |id| {
            if is_cut {
                fs::write(switch(&switches, id), "").unwrap();
            }
            let cut_by = format!("gossip_cut_by = \"{}\"\n", switch(&switches, id).display());
            format!("[balance]\nenabled = false\n[limits]\nscans_max = 1\n{}{cut_by}", space.configuration(id))
        };
        let cluster = Cluster::start_with(3, configuration).await;
        Fixture { cluster, space, switches, is_cut }
    }

    /// Adds a node without replicas.
    async fn join(&mut self) {
        let mut node = self.cluster.prepare_joiner();
        let cut_by = switch(&self.switches, node.id);
        if self.is_cut {
            fs::write(&cut_by, "").unwrap();
        }
        node.configure(&format!(
            "{}[fault]\ngossip_cut_by = \"{}\"\n",
            crate::cluster::small_config(),
            cut_by.display()
        ));
        node.start();
        node.ready().await;
        self.cluster.nodes.push(node);
    }

    fn node(&self, id: u64) -> &Kvd {
        &self.cluster.nodes[id as usize - 1]
    }

    async fn create_ap_keyspace(&self) {
        let flags = ["keyspace", "create", "carts", "--mode", "ap", "--shard-by", "hash:1"];
        kvctl(&self.cluster, &flags).await.ok();
        kvctl(&self.cluster, &["-k", "carts", "put", "a", "1", "--ack", "all"]).await.ok();
    }

    /// Leaves node 3 without a write that node 2 has, and whose only hint is on node 1, which is dead.
    async fn lose_the_only_hint(&mut self) {
        self.create_ap_keyspace().await;
        self.cluster.node(3).kill();
        self.node(1).kv().put(calls::put_in("carts", "missed", "v")).await.unwrap();
        self.cluster.node(1).kill();
        self.cluster.node(3).start();
        wait_until("the repair of node 3", || async {
            self.node(3).kv().get(read_one("missed")).await.ok()?.into_inner().entry
        })
        .await;
    }
}

fn switch(switches: &TempDir, id: u64) -> PathBuf {
    switches.path().join(id.to_string())
}

fn read_one(key: &str) -> proto::GetRequest {
    proto::GetRequest { header: calls::header_of("carts"), ..calls::get_at(key, Kind::One) }
}

/// The replica that a node without one names to a client that routes by itself.
async fn named_replica(node: &Kvd) -> Option<u64> {
    let mut request = read_one("a");
    request.header.as_mut()?.epoch = u64::MAX;
    calls::refusal(node.kv().get(request).await).metadata.get("leader")?.parse().ok()
}

/// Waits until `entry` neither names `avoided` nor forwards reads to it.
async fn wait_until_avoided(entry: &Kvd, avoided: u64) {
    wait_until("requests to avoid the node", || async {
        named_replica(entry).await.filter(|named| *named != avoided)?;
        for _ in 0..20 {
            let receipt = entry.kv().get(read_one("a")).await.ok()?.into_inner().receipt?;
            if receipt.node == avoided {
                return None;
            }
        }
        Some(())
    })
    .await;
}

async fn wait_until_named(entry: &Kvd, replica: u64) {
    wait_until("the node to be named again", || async { named_replica(entry).await.filter(|named| *named == replica) })
        .await;
}

/// What `kvctl cluster status` has from gossip on the node at `address`.
async fn gossip_on(cluster: &Cluster, address: &str) -> Value {
    let status = kvctl_json(cluster, &["cluster", "status"]).await;
    let node = status["nodes"].as_array().unwrap().iter().find(|node| node["address"] == address);
    node.unwrap()["gossip"].clone()
}

async fn wait_for_liveness(cluster: &Cluster, address: &str, liveness: &str) -> Value {
    let probe = || async { Some(gossip_on(cluster, address).await).filter(|gossip| gossip["liveness"] == liveness) };
    wait_until("the liveness in the status", probe).await
}

#[tokio::test]
async fn status_shows_what_gossip_knows_of_killed_and_stopped_nodes() {
    let Fixture { mut cluster, space, switches: _switches, .. } = Fixture::start().await;
    let addresses = cluster.endpoints();
    space.fill(&cluster.nodes[2], 1_000).await;
    for node in &cluster.nodes {
        let client = kvorum_client::Client::connect([node.address()], Default::default()).await.unwrap();
        wait_until("the full disk in each view", || async {
            let view = client.admin().gossip_view(&node.address()).await.unwrap();
            view.nodes.iter().any(|seen| seen.node == 3 && seen.condition.is_some_and(|it| it.disk_full)).then_some(())
        })
        .await;
    }
    cluster.node(3).kill();
    assert!(cluster.node(2).stop().await.success());

    let killed = wait_for_liveness(&cluster, &addresses[2], "dead").await;
    assert!(killed["node"] == 3 && killed["disk_full"] == true && killed["draining"] == false, "{killed}");
    assert!(killed["map_revision"].as_u64() > Some(0) && killed["heard_ms_ago"].as_u64() >= Some(2_000), "{killed}");
    assert_eq!(wait_for_liveness(&cluster, &addresses[1], "dead").await["draining"], true);
    let table = kvctl(&cluster, &["cluster", "status"]).await.ok().out;
    let has_row = |line: &str| [&addresses[2], "dead", "s ago", "disk_full"].iter().all(|part| line.contains(*part));
    assert!(table.lines().any(has_row), "{table}");
}

#[tokio::test]
async fn requests_avoid_a_node_that_gossip_calls_full_busy_or_dead() {
    let mut fixture = Fixture::start().await;
    fixture.create_ap_keyspace().await;
    for row in 0..32 {
        fixture.node(1).kv().put(calls::put_in("carts", format!("row{row}"), vec![7; 512 << 10])).await.unwrap();
    }
    fixture.join().await;
    let entry = fixture.node(4);
    // Of equal replicas, the first in the map is named.
    let client = kvorum_client::Client::connect([entry.address()], Default::default()).await.unwrap();
    let keyspaces = client.admin().keyspaces(&[]).await.unwrap();
    let id = keyspaces.iter().find(|keyspace| keyspace.name == "carts").unwrap().shards[0].replicas[0].node;
    let first = fixture.node(id);
    wait_until_named(entry, id).await;

    fixture.space.fill(first, 1_000).await;
    wait_until_avoided(entry, id).await;
    fixture.space.set(id, 1 << 40);
    wait_until_named(entry, id).await;

    // A scan that is not read keeps the node at its `scans_max`, but only for 5 seconds.
    let level = read_one("a").level;
    let scan = proto::ScanRequest { header: calls::header_of("carts"), level, ..calls::scan() };
    let mut unread = first.kv().scan(scan.clone()).await.unwrap();
    let mut avoided = Box::pin(wait_until_avoided(entry, id));
    while tokio::time::timeout(std::time::Duration::from_secs(5), &mut avoided).await.is_err() {
        drop(unread);
        unread = wait_until("a new scan", || async { first.kv().scan(scan.clone()).await.ok() }).await;
    }
    drop(unread);
    wait_until_named(entry, id).await;

    // Its handshakes go on, so only gossip's failure detector can tell.
    fs::write(switch(&fixture.switches, id), "").unwrap();
    wait_until_avoided(entry, id).await;
}

#[tokio::test]
async fn newer_map_is_fetched_from_a_peer_while_the_metadata_group_is_out_of_reach() {
    let mut fixture = Fixture::start().await;
    fixture.join().await;
    fixture.join().await;
    fixture.cluster.node(5).kill();
    kvctl(&fixture.cluster, &["keyspace", "create", "late"]).await.ok();
    let knows_keyspace = async |node: &Kvd| {
        node.try_status().await?;
        let listed = kvctl_at(&[node.address()], &["keyspace", "list", "--timeout", "1s"]).await;
        listed.out.contains("late").then_some(())
    };
    wait_until("the map on node 4", || knows_keyspace(fixture.node(4))).await;
    let revision = fixture.node(4).status().await.map_revision;
    for id in 1..=3 {
        fixture.node(id).signal(Signal::STOP);
    }
    fixture.cluster.node(5).start();
    let late = fixture.node(5);
    wait_until("the map on node 5", || async { late.try_status().await.filter(|it| it.map_revision >= revision) })
        .await;
    assert!(late.log_count("fetched the newer cluster map that gossip announced") > 0, "{}", late.log_tail());
}

#[tokio::test]
async fn digests_that_stay_different_start_anti_entropy() {
    let mut fixture = Fixture::start().await;
    fixture.lose_the_only_hint().await;
    assert_eq!((fixture.node(2).log_count(EARLY_REPAIR), fixture.node(2).log_count(TIMED_REPAIR)), (1, 0));
}

#[tokio::test]
async fn cluster_works_with_udp_blocked() {
    let mut fixture = Fixture::start_with(true).await;
    fixture.lose_the_only_hint().await;
    assert_eq!((fixture.node(2).log_count(EARLY_REPAIR), fixture.node(2).log_count(TIMED_REPAIR)), (0, 1));
    fixture.join().await;
    let entry = [fixture.node(4).address()];
    kvctl_at(&entry, &["put", "k", "v", "--timeout", "30s"]).await.ok();
    fixture.node(4).kv().put(calls::put_in("carts", "forwarded", "v")).await.unwrap();
    wait_until("the note on blocked UDP", || async {
        kvctl_at(&entry, &["cluster", "status"]).await.ok().err.contains("open UDP").then_some(())
    })
    .await;
}
