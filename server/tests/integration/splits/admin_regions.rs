//! Regions and leader zones through a drain and a repair, with the balancer on.

use super::{admin::start_in_zones, client_of, run, shards_of};
use crate::cluster::{Cluster, wait_until};
use kvorum_api::proto::{ListOperatorsRequest, ShardDescription};

const FAST_BALANCER: &str = "[raft]\nheartbeat = \"100ms\"\nelection_min = \"400ms\"\nelection_max = \"800ms\"\n\
                             [balance]\nreplace_after = \"2s\"\nmoves_per_node = 8\n";

/// The only node outside the region.
const US_NODE: u64 = 1;

const PINNED: [&str; 3] = ["cp", "ap", "late"];

async fn eu_shard(cluster: &Cluster, keyspace: &str) -> Option<ShardDescription> {
    shards_of(cluster, keyspace).await.into_iter().find(|shard| shard.start == "eu/" && shard.end == Some("eu0".into()))
}

/// Waits until each region's shard has three settled replicas in the region, and none on `avoided`.
async fn wait_for_regions(cluster: &Cluster, avoided: u64) {
    for keyspace in PINNED {
        wait_until("the region's replicas", || async {
            let shard = eu_shard(cluster, keyspace).await?;
            let is_settled = shard.replicas.len() == 3 && shard.replicas.iter().all(|it| it.standing == "member");
            (is_settled && shard.replicas.iter().all(|it| ![US_NODE, avoided].contains(&it.node))).then_some(())
        })
        .await;
        let got = run(cluster, &format!("-k {keyspace} get eu/ann --timeout 30s")).await.ok();
        assert_eq!(got.out, "Paris\n", "{keyspace}");
    }
}

#[tokio::test]
#[ignore = "five nodes, a drain and a repair take half a minute: ./dev splits"]
async fn regions_and_leader_zones_hold_through_a_drain_and_a_repair() {
    let mut cluster = start_in_zones(&["us", "eu-a", "eu-a", "eu-b", "eu-b"], FAST_BALANCER).await;
    let admin = client_of(&cluster).admin();
    wait_until("all nodes to be seen alive", || async {
        admin.nodes().await.ok()?.iter().all(|node| node.liveness == "alive").then_some(())
    })
    .await;
    let mut pinned_shards = Vec::new();
    for (keyspace, ack) in [("cp", ""), ("ap", " --write-ack all")] {
        run(&cluster, &format!("keyspace create {keyspace} --mode {keyspace} --region eu/=eu-a,eu-b{ack}")).await.ok();
        let shard = eu_shard(&cluster, keyspace).await.unwrap();
        assert!(shard.replicas.iter().all(|replica| replica.node != US_NODE), "{shard:?}");
        pinned_shards.push(shard.id);
    }
    run(&cluster, "keyspace create late --leader-zone us").await.ok();
    assert_eq!(shards_of(&cluster, "late").await[0].leader_wish, US_NODE);
    for keyspace in PINNED {
        run(&cluster, &format!("-k {keyspace} put eu/ann Paris")).await.ok();
    }

    // A region that is added later splits the keyspace, and then moves the replica out of `us`.
    run(&cluster, "keyspace alter late --region eu/=eu-a,eu-b --leader-zone eu-b").await.ok();
    wait_for_regions(&cluster, US_NODE).await;
    wait_until("the leaders to be in their zone", || async {
        let listed = run(&cluster, "shard list -k late -o json").await.ok().json();
        listed["shards"].as_array()?.iter().all(|shard| shard["leader"] == 4 || shard["leader"] == 5).then_some(())
    })
    .await;

    let cp = eu_shard(&cluster, "cp").await.unwrap().replicas;
    let ap = eu_shard(&cluster, "ap").await.unwrap().replicas;
    let drained = cp.iter().find(|replica| ap.iter().any(|other| other.node == replica.node)).unwrap().node;
    run(&cluster, &format!("node drain {drained} --wait=60s")).await.ok();
    wait_for_regions(&cluster, drained).await;
    run(&cluster, &format!("node recommission {drained}")).await.ok();

    // The three others hold every shard of the region now.
    let dead = (2..=5).rfind(|node| *node != drained).unwrap();
    cluster.node(dead).kill();
    wait_for_regions(&cluster, dead).await;

    let operators = admin.operators(ListOperatorsRequest { all: true, ..Default::default() }).await.unwrap();
    for operator in operators.iter().filter(|operator| pinned_shards.contains(&operator.shard)) {
        assert_ne!(operator.to_node, Some(US_NODE), "{operator:?}");
    }
    for keyspace in PINNED {
        assert_eq!(admin.placement(keyspace).await.unwrap().misplaced, [], "{keyspace}");
    }
}
