//! Tests of `--leaders auto` on whole nodes: failures among five nodes, hibernation, and a transaction's round trips.

use super::commands::run_command;
use crate::support::{Setup, TestCluster, put, wait_until};
use kvorum_api::ShardId;
use kvorum_consensus::{
    metadata::{KeyspaceSpec, LeaderMode, MetadataCommand, ShardStage},
    txn::{Action, Request},
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const NO_HIBERNATION: Duration = Duration::from_secs(3_600);

/// A cluster with one keyspace of four shards, whose leaders are in place.
async fn with_auto_leaders(nodes: u64, hibernate_after: Duration) -> (TestCluster, Vec<ShardId>) {
    let configure = |cluster: &mut TestCluster| {
        cluster.limits.balance.is_enabled = true;
        cluster.timing.hibernate_after = hibernate_after;
    };
    let cluster = TestCluster::bootstrapped_with(Setup::Metadata(nodes), configure).await;
    let split_at = vec!["g".into(), "n".into(), "t".into()];
    let mut spec = KeyspaceSpec { split_at, replicas: Some(3), ..KeyspaceSpec::default() };
    spec.options.layout.leaders = Some(LeaderMode::Auto);
    let create = MetadataCommand::CreateKeyspace { name: "orders".to_owned(), spec };
    let made = run_command(&cluster.nodes[&1], create).await.expect("a new name");
    cluster.wait_for_revision(made.revision).await;
    wait_for_preferred_leaders(&cluster).await;
    let shards = cluster.nodes[&1].map().shards.keys().copied().collect();
    (cluster, shards)
}

async fn wait_for_preferred_leaders(cluster: &TestCluster) {
    let are_in_place = || {
        let map = cluster.nodes.values().next().expect("a node runs").map();
        let mut rows = map.shards.values();
        rows.all(|row| row.stage == ShardStage::Ready && cluster.leader(row.shard) == Some(row.preferred_leader.0))
    };
    wait_until("the preferred leaders", are_in_place).await;
}

/// After time to react, every shard commits without an election, for longer than the balancer tries a transfer.
async fn assert_stable_service(cluster: &TestCluster, shards: &[ShardId]) {
    sleep(Duration::from_secs(20)).await;
    let mut leaders = Vec::new();
    for shard in shards {
        let leader = cluster.wait_for_leader(*shard).await;
        leaders.push((*shard, leader, cluster.status(leader, *shard).term));
    }
    for _ in 0..12 {
        for ((shard, leader, term), key) in leaders.iter().copied().zip(["a", "h", "o", "u"]) {
            cluster.put(leader, shard, key, "v").await.expect("the leader commits");
            assert_eq!(cluster.status(leader, shard).term, term);
        }
        sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn leaders_gather_again_after_their_node_crashes() {
    let (mut cluster, shards) = with_auto_leaders(5, NO_HIBERNATION).await;
    let leader = cluster.wait_for_leader(shards[0]).await;
    cluster.crash(leader).await;
    wait_for_preferred_leaders(&cluster).await;
    assert_stable_service(&cluster, &shards).await;
}

#[tokio::test(start_paused = true)]
async fn leaders_stay_away_from_a_slow_disk_until_it_recovers() {
    let (cluster, shards) = with_auto_leaders(5, NO_HIBERNATION).await;
    let slow = cluster.wait_for_leader(shards[0]).await;
    let while_slow = async {
        assert_stable_service(&cluster, &shards).await;
        assert!(shards.iter().all(|shard| cluster.leader(*shard) != Some(slow)));
    };
    cluster.with_slow_disks(&[slow], Duration::from_millis(700), while_slow).await;
    wait_for_preferred_leaders(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn leaders_come_to_rest_beside_a_broken_link() {
    let (cluster, shards) = with_auto_leaders(5, NO_HIBERNATION).await;
    let leader = cluster.wait_for_leader(shards[0]).await;
    let map = cluster.nodes[&1].map();
    let follower = map.shards[&shards[0]].replicas.iter().find(|row| row.node.0 != leader).unwrap();
    cluster.network.cut_pair(leader, follower.node.0);
    assert_stable_service(&cluster, &shards).await;
    cluster.network.heal();
    wait_for_preferred_leaders(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn load_reports_wake_no_shard() {
    let (cluster, shards) = with_auto_leaders(3, Duration::from_secs(10)).await;
    let are_hibernated = || shards.iter().all(|shard| cluster.is_hibernated(*shard));
    wait_until("hibernation", are_hibernated).await;
    for _ in 0..25 {
        sleep(Duration::from_secs(1)).await;
        assert!(are_hibernated());
    }
}

#[tokio::test(start_paused = true)]
async fn transaction_over_two_shards_takes_two_round_trips() {
    const ROUND_TRIP: Duration = Duration::from_millis(60);
    let (cluster, shards) = with_auto_leaders(3, NO_HIBERNATION).await;
    for (from, to) in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
        cluster.network.delay(from, to, ROUND_TRIP);
    }
    let leader = cluster.wait_for_leader(shards[0]).await;
    let node = &cluster.nodes[&leader];
    let keyspace = node.map().shards[&shards[0]].keyspace;
    let write = |key: String| (keyspace, Action::Write(put(&key, "1", None).operations.remove(0), None));
    let mut times = Vec::new();
    for number in 0..5 {
        // The previous transaction is resolved meanwhile.
        sleep(Duration::from_secs(2)).await;
        let actions = vec![write(format!("a{number}")), write(format!("z{number}"))];
        let request = Request { actions, ..Request::default() };
        let started = Instant::now();
        let reply = node.transactions().transact(request, Duration::from_secs(10)).await.unwrap();
        times.push(started.elapsed());
        assert!(reply.version.is_some());
    }
    times.sort();
    assert_eq!(times[2].as_millis() / ROUND_TRIP.as_millis(), 2, "{times:?}");
}
