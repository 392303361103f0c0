//! Tests of elections after a refused connection or silence.

use crate::support::{SHARD, Setup, TestCluster, wait_until};
use kvorum_api::{NodeId, ReadLevel};
use kvorum_consensus::{Lane, metadata::ClusterVersion, net::peers::MessageKind};
use kvorum_storage::cp_shard::FEATURE_VERSION;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A cluster with one active group, its leader and its followers.
async fn active_group(has_leases: bool) -> (TestCluster, u64, [u64; 2]) {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    cluster.change(|map| map.feature_version = ClusterVersion(FEATURE_VERSION)).await;
    set_leases(&cluster, has_leases).await;
    cluster.put_anywhere(SHARD, "k", "before").await;
    let leader = cluster.wait_for_leader(SHARD).await;
    (cluster, leader, [1 + leader % 3, 1 + (leader + 1) % 3])
}

async fn set_leases(cluster: &TestCluster, has_leases: bool) {
    cluster.change(|map| map.keyspaces.values_mut().for_each(|row| row.has_leases = has_leases)).await;
    let is_applied = |id| cluster.status(id, SHARD).state.settings.is_some_and(|it| it.has_leases == has_leases);
    wait_until("the setting is applied", || (1..=3).all(is_applied)).await;
    // The followers state their promises in their next replies.
    sleep(cluster.timing.heartbeat).await;
}

async fn time_until_write(cluster: &TestCluster, followers: [u64; 2]) -> Duration {
    let start = Instant::now();
    for follower in followers.into_iter().cycle().take(500) {
        if cluster.put(follower, SHARD, "k", "after").await.is_ok() {
            return start.elapsed();
        }
        sleep(Duration::from_millis(10)).await;
    }
    panic!("no follower was elected");
}

#[tokio::test(start_paused = true)]
async fn exited_leader_is_replaced_without_an_election_timeout() {
    for is_hibernated in [false, true] {
        let (mut cluster, mut leader, _) = active_group(false).await;
        if is_hibernated {
            leader = cluster.wait_hibernated(SHARD).await;
        }
        let followers = [1 + leader % 3, 1 + (leader + 1) % 3];
        cluster.crash(leader).await;
        cluster.network.refuse_connections(leader, &followers);
        let took = time_until_write(&cluster, followers).await;
        // The followers of a hibernated group must first be woken.
        let limit = Duration::from_millis(if is_hibernated { 500 } else { 200 });
        assert!(took < limit, "hibernated: {is_hibernated}, {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn silent_leader_is_replaced_within_a_second() {
    let (cluster, leader, followers) = active_group(false).await;
    cluster.network.cut(&[leader]);
    let took = time_until_write(&cluster, followers).await;
    assert!(took > 2 * cluster.timing.heartbeat && took < Duration::from_secs(1), "{took:?}");
    assert!(cluster.get(leader, SHARD, "k", ReadLevel::Linearizable).await.is_err(), "its value is outdated");
}

/// Makes campaigns that begin within 10 ms of each other split the vote.
fn delay_votes(cluster: &TestCluster, [one, other]: [u64; 2]) {
    let delay = Duration::from_millis(10);
    cluster.network.delay(one, other, delay);
    cluster.network.delay(other, one, delay);
    cluster.network.delay_replies(MessageKind::PreVote, delay);
}

/// In one of the two orders, the follower that waits longer notices the failure earlier by just as much.
#[tokio::test(start_paused = true)]
async fn split_vote_is_not_repeated() {
    let mut terms_used = Vec::new();
    for first in 0..2 {
        let (mut cluster, leader, mut followers) = active_group(false).await;
        followers.sort_unstable();
        let term = cluster.status(leader, SHARD).term;
        delay_votes(&cluster, followers);
        cluster.crash(leader).await;
        cluster.network.refuse_connections(leader, &[followers[first]]);
        sleep(Duration::from_millis(50)).await;
        cluster.network.refuse_connections(leader, &[followers[1 - first]]);
        let took = time_until_write(&cluster, followers).await;
        assert!(took < cluster.timing.election_min, "{took:?}");
        terms_used.push(cluster.status(followers[0], SHARD).term - term);
    }
    assert_eq!(terms_used.iter().max(), Some(&2), "{terms_used:?}");
}

/// The leader fails at each point between two heartbeat slots, in which all followers check their timers.
#[tokio::test(start_paused = true)]
async fn election_timers_do_not_split_an_early_vote() {
    for offset_ms in (0..250).step_by(15) {
        let (mut cluster, leader, followers) = active_group(false).await;
        sleep(Duration::from_millis(offset_ms)).await;
        let term = cluster.status(leader, SHARD).term;
        delay_votes(&cluster, followers);
        cluster.crash(leader).await;
        cluster.network.refuse_connections(leader, &followers);
        time_until_write(&cluster, followers).await;
        assert_eq!(cluster.status(followers[0], SHARD).term, term + 1, "after {offset_ms} ms");
    }
}

/// As in a crash loop, the leader's node answers handshakes between refusals. Unfit followers have only their timers.
#[tokio::test(start_paused = true)]
async fn repeated_refusals_do_not_postpone_the_election_timer() {
    let (cluster, leader, followers) = active_group(false).await;
    let pre_votes = cluster.network.arrived(MessageKind::PreVote);
    for follower in followers {
        cluster.replica(follower, SHARD).group().unwrap().set_electable(false).await;
        cluster.network.delay(leader, follower, Duration::from_secs(100));
    }
    wait_until("a follower campaigns", || {
        for follower in followers {
            if cluster.nodes[&follower].liveness().is_alive(NodeId(leader)) {
                cluster.network.refuse_connections(leader, &[follower]);
            }
        }
        cluster.network.arrived(MessageKind::PreVote) > pre_votes
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn silence_does_not_end_a_promise_that_a_lease_relies_on() {
    let (cluster, leader, followers) = active_group(true).await;
    cluster.network.cut(&[leader]);
    assert!(time_until_write(&cluster, followers).await >= cluster.timing.election_max - cluster.timing.heartbeat);
}

/// The first follower must have renewed its promise by the time that the second one campaigns.
#[tokio::test(start_paused = true)]
async fn followers_that_suspect_their_leader_in_turn_cause_no_election() {
    let (cluster, leader, followers) = active_group(false).await;
    let term = cluster.status(leader, SHARD).term;
    for follower in followers {
        let pre_votes = cluster.network.arrived(MessageKind::PreVote);
        cluster.network.cut_pair(leader, follower);
        sleep(Duration::from_secs(1)).await;
        assert!(cluster.network.arrived(MessageKind::PreVote) > pre_votes, "node {follower} has campaigned");
        cluster.network.heal();
        sleep(2 * cluster.timing.heartbeat).await;
    }
    cluster.put(leader, SHARD, "k", "v").await.unwrap();
    assert!((1..=3).all(|id| cluster.status(id, SHARD).term == term));
}

#[tokio::test(start_paused = true)]
async fn slow_append_is_not_silence() {
    let (cluster, leader, followers) = active_group(false).await;
    let pre_votes = cluster.network.arrived(MessageKind::PreVote);
    for follower in followers {
        cluster.network.delay_lane(leader, follower, Lane::Data, Duration::from_millis(950));
    }
    cluster.put(leader, SHARD, "k", "v").await.unwrap();
    assert_eq!(cluster.network.arrived(MessageKind::PreVote), pre_votes);
}

/// The stall ends before a leader would hand over.
#[tokio::test(start_paused = true)]
async fn slow_disk_is_not_silence() {
    for positions in [0..1, 1..3, 0..3] {
        let (cluster, leader, followers) = active_group(false).await;
        let nodes = [leader, followers[0], followers[1]];
        let slow = &nodes[positions];
        let term = cluster.status(leader, SHARD).term;
        let pre_votes = cluster.network.arrived(MessageKind::PreVote);
        for id in slow {
            cluster.machines[id].journal.stall(true);
        }
        let resume = async {
            sleep(Duration::from_millis(1_200)).await;
            for id in slow {
                cluster.machines[id].journal.stall(false);
                cluster.journals[id].run();
            }
        };
        tokio::join!(cluster.put(leader, SHARD, "k", "v"), resume).0.unwrap();
        assert_eq!(cluster.network.arrived(MessageKind::PreVote), pre_votes, "slow: {slow:?}");
        assert_eq!(cluster.status(leader, SHARD).term, term, "slow: {slow:?}");
    }
}

/// The delays begin at each point between two regular handshakes, which alone would leave too long a gap.
#[tokio::test(start_paused = true)]
async fn leader_with_late_heartbeats_is_probed_and_not_suspected() {
    for offset_ms in (0..750).step_by(75) {
        let (cluster, leader, followers) = active_group(false).await;
        sleep(Duration::from_millis(offset_ms)).await;
        let pre_votes = cluster.network.arrived(MessageKind::PreVote);
        for follower in followers {
            cluster.network.delay(leader, follower, Duration::from_millis(950));
            cluster.network.delay_replies_from(leader, follower, Duration::from_millis(190));
        }
        sleep(cluster.timing.election_max).await;
        assert_eq!(cluster.network.arrived(MessageKind::PreVote), pre_votes, "after {offset_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn silence_ends_no_promise_below_the_minimum_version() {
    let cluster = TestCluster::bootstrapped_with(Setup::Shards(1), |cluster| {
        cluster.map.lock().feature_version = ClusterVersion(5);
    })
    .await;
    cluster.put_anywhere(SHARD, "k", "before").await;
    let leader = cluster.wait_for_leader(SHARD).await;
    cluster.network.cut(&[leader]);
    assert!(time_until_write(&cluster, [1 + leader % 3, 1 + (leader + 1) % 3]).await >= cluster.timing.election_min);
}

#[tokio::test(start_paused = true)]
async fn refusal_seen_by_a_minority_causes_no_election() {
    let (cluster, leader, followers) = active_group(false).await;
    let term = cluster.status(leader, SHARD).term;
    cluster.network.cut_pair(leader, followers[0]);
    cluster.network.refuse_connections(leader, &followers[..1]);
    for _ in 0..30 {
        cluster.put(leader, SHARD, "k", "v").await.unwrap();
        sleep(Duration::from_millis(100)).await;
    }
    assert!((1..=3).all(|id| cluster.status(id, SHARD).term == term));
}

/// The leader is alive behind a firewall that rejects, and serves reads from its lease.
#[tokio::test(start_paused = true)]
async fn refusal_does_not_end_a_promise_that_a_lease_relies_on() {
    let (cluster, leader, followers) = active_group(true).await;
    cluster.network.cut(&[leader]);
    cluster.network.refuse_connections(leader, &followers);
    assert!(cluster.get(leader, SHARD, "k", ReadLevel::Linearizable).await.is_ok(), "the lease is in force");
    assert!(time_until_write(&cluster, followers).await >= cluster.timing.election_min);
}

/// A follower cannot tell whether its leader has applied the change yet.
#[tokio::test(start_paused = true)]
async fn promise_is_kept_after_leases_are_switched_off() {
    let (cluster, leader, followers) = active_group(true).await;
    set_leases(&cluster, false).await;
    cluster.put(leader, SHARD, "k", "v").await.unwrap();
    cluster.network.cut(&[leader]);
    cluster.network.refuse_connections(leader, &followers);
    assert!(time_until_write(&cluster, followers).await >= cluster.timing.election_min);
}
