//! Tests of gray failures: a slow disk or a broken link costs leaderships, and not the service.

use super::{ap_membership::carts, commands::hash};
use crate::support::{TestCluster, context, put, wait_until};
use kvorum_api::{Effect, NodeId, ReadLevel, Retry, ShardId, WriteAck};
use kvorum_consensus::{Replicator as _, RequestContext, node::Timing, replicator::Role};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const REACTION_MAX: Duration = Duration::from_secs(15);

impl TestCluster {
    fn is_degraded(&self, id: u64, cause: &str) -> bool {
        self.nodes[&id].status().degraded.iter().any(|why| why.starts_with(cause))
    }

    /// Lets each of these nodes sync once in every `period`, until `work` ends.
    pub(super) async fn with_slow_disks(&self, ids: &[u64], period: Duration, work: impl Future<Output = ()>) {
        let set_stalled = |is_stalled: bool| {
            for id in ids {
                self.machines[id].journal.stall(is_stalled);
                self.journals[id].run();
            }
        };
        let slow_syncs = async {
            loop {
                set_stalled(true);
                sleep(period).await;
                set_stalled(false);
            }
        };
        tokio::select! {
            biased;
            () = slow_syncs => {}
            () = work => {}
        }
        set_stalled(false);
    }

    async fn leader_after(&self, shard: ShardId, is_expected: impl Fn(u64) -> bool) -> u64 {
        wait_until("the expected leader", || self.leader_of(shard).is_some_and(&is_expected)).await;
        self.leader_of(shard).expect("it was just seen")
    }

    /// Writes for a minute, and checks that no election takes place.
    async fn assert_stable_leader(&self, shard: ShardId) {
        let leader = self.leader_after(shard, |_| true).await;
        let term = self.status(leader, shard).term;
        for _ in 0..60 {
            self.put(leader, shard, "k", "v").await.expect("the leader commits");
            sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(self.status(leader, shard).term, term);
    }
}

#[tokio::test(start_paused = true)]
async fn leadership_leaves_a_slow_disk_and_returns_after_its_recovery() {
    let (cluster, shard) = TestCluster::with_shard(3, hash(1)).await;
    let preferred = cluster.nodes[&1].map().shards[&shard].preferred_leader.0;
    let slow = cluster.leader_after(shard, |leader| leader == preferred).await;
    let began = Instant::now();
    let while_slow = async {
        cluster.leader_after(shard, |leader| leader != slow).await;
        assert!(began.elapsed() < REACTION_MAX, "{:?}", began.elapsed());
        cluster.assert_stable_leader(shard).await;
        assert!((1..=3).all(|id| cluster.is_degraded(id, "slow_disk") == (id == slow)));
    };
    cluster.with_slow_disks(&[slow], Duration::from_millis(700), while_slow).await;
    cluster.leader_after(shard, |leader| leader == slow).await;
    assert_eq!(cluster.nodes[&slow].status().degraded, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn no_node_is_degraded_if_all_disks_are_slow() {
    let (cluster, shard) = TestCluster::with_shard(3, hash(1)).await;
    let preferred = cluster.nodes[&1].map().shards[&shard].preferred_leader.0;
    cluster.leader_after(shard, |leader| leader == preferred).await;
    let while_slow = async {
        cluster.assert_stable_leader(shard).await;
        assert!((1..=3).all(|id| !cluster.is_degraded(id, "slow_disk")));
    };
    cluster.with_slow_disks(&[1, 2, 3], Duration::from_millis(300), while_slow).await;
}

#[tokio::test(start_paused = true)]
async fn leader_elected_on_slow_disks_resigns_in_the_usual_time_after_their_recovery() {
    let (cluster, shard) = TestCluster::with_shard(3, hash(1)).await;
    let preferred = cluster.nodes[&1].map().shards[&shard].preferred_leader.0;
    cluster.leader_after(shard, |leader| leader == preferred).await;
    let others = [preferred % 3 + 1, (preferred + 1) % 3 + 1];
    let leads = |id: &u64| cluster.status(*id, shard).role == Role::Leader;
    let while_slow = async {
        // The preferred node stays cut off, because its return would cause an election on fast disks.
        for other in others {
            cluster.network.cut_pair(preferred, other);
        }
        wait_until("a successor", || others.iter().any(leads)).await;
    };
    cluster.with_slow_disks(&others, Duration::from_millis(900), while_slow).await;
    let leader = others.into_iter().find(leads).expect("it was just seen");
    let election_max = Timing::default().election_max;
    sleep(election_max).await;
    cluster.put(leader, shard, "k", "v").await.expect("the leader commits");

    cluster.network.cut_pair(others[0], others[1]);
    let began = Instant::now();
    wait_until("the resignation", || !leads(&leader)).await;
    // The last answer counts for one timeout, and the leader stays for two more.
    assert!(began.elapsed() < 4 * election_max, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn leadership_moves_to_the_node_that_both_ends_of_a_broken_link_reach() {
    let (cluster, shard) = TestCluster::with_shard(3, hash(1)).await;
    let leader = cluster.leader_after(shard, |_| true).await;
    let other_end = leader % 3 + 1;
    let third = other_end % 3 + 1;
    cluster.network.cut_pair(leader, other_end);
    let began = Instant::now();
    cluster.leader_after(shard, |leader| leader == third).await;
    assert!(began.elapsed() < REACTION_MAX, "{:?}", began.elapsed());
    cluster.assert_stable_leader(shard).await;
    for id in 1..=3 {
        assert_eq!(cluster.is_degraded(id, "broken_link"), id != third);
        let applied = |id| cluster.status(id, shard).state.applied.position;
        assert_eq!(applied(id), applied(third));
    }
    cluster.network.heal();
    wait_until("the recovery", || (1..=3).all(|id| !cluster.is_degraded(id, "broken_link"))).await;
}

#[tokio::test(start_paused = true)]
async fn slow_node_coordinates_only_the_ap_writes_that_need_it() {
    let (mut cluster, shard) = TestCluster::with_shard(3, carts(3)).await;
    wait_until("the shard is held", || cluster.ap_holders(shard).len() == 3).await;
    let replica = cluster.nodes[&1].replicas().ap_replica(shard).unwrap();
    let while_slow = async {
        wait_until("the verdict", || cluster.is_degraded(1, "slow_disk")).await;
        let at_quorum = RequestContext { ack: WriteAck::Quorum, ..context(5_000) };
        let refusal = replica.write(put("k", "v", None), at_quorum).await.unwrap_err();
        assert_eq!((refusal.effect(), refusal.retry()), (Effect::None, Retry::Elsewhere), "{refusal}");
        assert!(cluster.put_through(2, shard, "k", WriteAck::Quorum).await);
        assert!(cluster.has(1, shard, "k", ReadLevel::Quorum).await);
        assert!(cluster.put_through(1, shard, "k", WriteAck::All).await);
    };
    cluster.with_slow_disks(&[1], Duration::from_millis(700), while_slow).await;

    cluster.stop(3).await;
    wait_until("the loss is seen", || cluster.nodes[&1].liveness().is_lost(NodeId(3))).await;
    sleep(Duration::from_millis(200)).await;
    assert!(cluster.put_through(1, shard, "k", WriteAck::Quorum).await);
}

#[tokio::test(start_paused = true)]
async fn concurrent_writes_to_a_distant_majority_take_about_one_round_trip() {
    const ROUND_TRIP: Duration = Duration::from_millis(150);
    let (cluster, shard) = TestCluster::with_shard(3, hash(1)).await;
    for (from, to) in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
        cluster.network.delay(from, to, ROUND_TRIP);
    }
    sleep(REACTION_MAX).await;
    let leader = cluster.leader_after(shard, |_| true).await;
    let replica = &cluster.nodes[&leader].replica(shard).unwrap();
    let write = |number: u64| async move {
        sleep(Duration::from_millis(7 * number)).await;
        let started = Instant::now();
        replica.write(put("k", "v", None), context(5_000)).await.unwrap();
        started.elapsed()
    };
    let alone = write(0).await.min(write(0).await);
    let mean = futures::future::join_all((0..300).map(write)).await.iter().sum::<Duration>() / 300;
    assert!(alone >= ROUND_TRIP && mean < alone * 11 / 10, "{mean:?} for {alone:?} alone");
}
