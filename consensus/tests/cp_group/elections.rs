//! Tests that a connected majority gets a leader and keeps it, while a fault lasts.

use super::fixture::{GroupCluster, context, followers_of, put};
use kvorum_api::{ReadError, ReadLevel, WriteError};
use kvorum_consensus::{
    Lane, Replicator as _, net::peers::MessageKind, node::Timing, replicator::Role, shared::health::TimeBasis,
};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Fails unless one of `nodes` commits a write within this many maximum election timeouts.
pub(super) async fn assert_commits_within(cluster: &GroupCluster, nodes: &[u64], timeouts: u32) {
    let deadline = Instant::now() + timeouts * Timing::default().election_max;
    for node in nodes.iter().cycle() {
        if let Ok(Ok(_)) = timeout(Duration::from_millis(100), cluster.put(*node, "k", "after")).await {
            return;
        }
        assert!(Instant::now() < deadline, "no write within {timeouts} election timeouts");
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn idle_group_keeps_its_leader_and_term() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let term = cluster.group(leader).status().term;
    let pre_votes = cluster.net.departed(MessageKind::PreVote);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(cluster.leader_now(), Some(leader));
    assert_eq!(cluster.group(leader).status().term, term);
    assert_eq!(cluster.net.departed(MessageKind::PreVote), pre_votes);
}

#[tokio::test(start_paused = true)]
async fn idle_leader_with_a_long_round_trip_does_not_resign() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let term = cluster.group(leader).status().term;
    cluster.net.delay_replies(MessageKind::Append, Duration::from_millis(700));
    sleep(Duration::from_secs(30)).await;
    assert_eq!(cluster.group(leader).status().term, term);
}

/// Its heartbeats still arrive, and keep the followers from voting.
#[tokio::test(start_paused = true)]
async fn leader_that_gets_no_replies_resigns() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    for follower in followers_of(leader) {
        cluster.net.cut_one_way(follower, leader);
    }
    assert_commits_within(&cluster, &followers_of(leader), 10).await;
    let successor = cluster.leader().await;
    let term = cluster.group(successor).status().term;
    cluster.net.heal();
    cluster.converged().await;
    assert_eq!(cluster.group(successor).status().term, term, "its return causes no election");
}

#[tokio::test(start_paused = true)]
async fn leader_whose_entries_do_not_arrive_resigns_and_lets_another_win() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    for follower in followers_of(leader) {
        cluster.net.delay_lane(leader, follower, Lane::Data, Duration::from_secs(600));
    }
    assert!(timeout(Duration::from_millis(100), cluster.put(leader, "k", "stuck")).await.is_err());
    assert_commits_within(&cluster, &followers_of(leader), 10).await;
    // It is caught up again, and has the id that is preferred among equals.
    cluster.converged().await;
    assert!(cluster.group(cluster.leader().await).transfer_leadership(Duration::from_secs(5)).await);
    assert_ne!(cluster.leader().await, leader);
}

#[tokio::test(start_paused = true)]
async fn former_leader_starts_no_term_while_only_its_lane_for_entries_works() {
    let election_max = Timing::default().election_max;
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let followers = followers_of(leader);
    cluster.net.cut(&[1, 2, 3]);
    assert!(!matches!(timeout(Duration::from_millis(100), cluster.put(leader, "k", "stuck")).await, Ok(Ok(_))));
    sleep(10 * election_max).await;
    let term = cluster.group(leader).status().term;
    cluster.net.heal();
    cluster.net.cut_pair(followers[0], followers[1]);
    for follower in followers {
        cluster.net.delay_lane(leader, follower, Lane::Control, Duration::from_secs(600));
    }
    sleep(20 * election_max).await;
    assert_eq!(cluster.group(leader).status().term, term);
    cluster.net.heal();
    assert_commits_within(&cluster, &[1, 2, 3], 10).await;
}

#[tokio::test(start_paused = true)]
async fn transfer_waits_for_a_late_follower_instead_of_taking_one_that_declines() {
    let timing = Timing::default();
    for time_limit in [Duration::ZERO, 2 * timing.election_max] {
        let cluster = GroupCluster::bootstrapped().await;
        let leader = cluster.leader().await;
        let [declining, late] = followers_of(leader);
        cluster.running[&declining].health.set_broken_link(Some("it does not reach node 4".to_owned()));
        cluster.converged().await;
        // Below the timeout of an append.
        cluster.net.delay_lane(leader, late, Lane::Data, timing.heartbeat.mul_f64(3.5));
        cluster.put(leader, "k", "v").await.unwrap();
        sleep(timing.heartbeat.mul_f64(2.5)).await;
        cluster.group(leader).transfer_leadership(time_limit).await;
        sleep(timing.heartbeat).await;
        assert_eq!(cluster.leader().await, if time_limit.is_zero() { declining } else { late });
    }
}

/// No successor would be faster, and each would commit its empty first entry and so never back off.
#[tokio::test(start_paused = true)]
async fn leader_with_a_slow_link_stays_beside_a_full_follower() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let term = cluster.group(leader).status().term;
    let [full, slow] = followers_of(leader);
    cluster.running[&full].health.set_disk_full(Some("10 MiB left".into()));
    cluster.group(full).set_electable(false).await;
    *cluster.net.data_timeout_extension.lock() = Duration::from_secs(10);
    cluster.net.delay_lane(leader, slow, Lane::Data, Duration::from_secs(5));
    for _ in 0..3 {
        cluster.group(leader).write(put("k", "v"), context(20_000)).await.unwrap();
    }
    assert_eq!(cluster.group(leader).status().term, term);
}

#[tokio::test(start_paused = true)]
async fn resigned_leader_does_not_win_through_a_voter_that_its_entries_cannot_reach() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let [lagging, cut_off] = followers_of(leader);
    cluster.net.delay_lane(leader, lagging, Lane::Data, Duration::from_secs(600));
    cluster.put(leader, "last", "write").await.unwrap();
    // Late pre-votes of the only other replica that can win give the former leader a head start.
    cluster.net.delay(cut_off, lagging, Duration::from_millis(400));
    cluster.net.cut_pair(leader, cut_off);
    sleep(10 * Timing::default().election_max).await;
    cluster.put(cut_off, "k", "after").await.expect("the other two have elected it");
}

#[tokio::test(start_paused = true)]
async fn unfit_replica_with_the_longest_log_wins_logs_no_time_and_hands_over() {
    let mut cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let [unfit, behind] = followers_of(leader);
    cluster.running[&unfit].health.set_time_basis(TimeBasis::Estimated);
    cluster.group(unfit).set_electable(false).await;
    cluster.net.cut_pair(leader, behind);
    cluster.put(leader, "last", "write").await.unwrap();
    cluster.crash(leader).await;

    assert_eq!(cluster.leader().await, unfit);
    let write = cluster.put(unfit, "k", "v").await;
    assert!(matches!(write, Err(WriteError::ClockSuspect { .. })), "{write:?}");
    let read = cluster.get(unfit, "last", ReadLevel::Linearizable).await;
    assert!(matches!(read, Err(ReadError::ClockSuspect { .. })), "{read:?}");
    // The node repeats this while it is unfit.
    cluster.group(unfit).set_electable(false).await;
    assert_commits_within(&cluster, &[behind], 1).await;
    assert_eq!(cluster.value("last").await.as_deref(), Some("write"));
}

#[tokio::test(start_paused = true)]
async fn fit_replica_is_elected_before_an_unfit_one() {
    for position in 0..2 {
        let mut cluster = GroupCluster::bootstrapped().await;
        let leader = cluster.leader().await;
        let unfit = followers_of(leader)[position];
        cluster.group(unfit).set_electable(false).await;
        cluster.crash(leader).await;
        assert_ne!(cluster.leader().await, unfit);
    }
}

#[tokio::test(start_paused = true)]
async fn votes_that_take_longer_than_the_election_timeout_elect_a_leader() {
    let mut cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    cluster.net.delay_replies(MessageKind::Vote, Duration::from_millis(2_500));
    cluster.crash(leader).await;
    assert_commits_within(&cluster, &followers_of(leader), 10).await;
}

#[tokio::test(start_paused = true)]
async fn transfer_between_slow_disks_takes_one_term_once_a_vote_has_shown_their_speed() {
    let cluster = GroupCluster::bootstrapped().await;
    let slow_syncs = async {
        loop {
            for (node, disk) in &cluster.disks {
                disk.journal.stall(true);
                sleep(Duration::from_millis(600)).await;
                disk.journal.stall(false);
                cluster.running[node].journal.run();
                disk.journal.stall(true);
            }
        }
    };
    let transfers = async {
        let mut terms = Vec::new();
        for _ in 0..4 {
            let leader = cluster.group(cluster.leader().await);
            while leader.write(put("k", "v"), context(20_000)).await.is_err() {
                sleep(Duration::from_millis(100)).await;
            }
            terms.push(leader.status().term);
            leader.transfer_leadership(Duration::from_secs(20)).await;
            sleep(Duration::from_secs(60)).await;
        }
        terms
    };
    tokio::select! {
        () = slow_syncs => {}
        terms = transfers => assert_eq!(terms[3], terms[1] + 2, "{terms:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn leadership_does_not_go_to_a_replica_that_lacks_committed_entries() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let [lagging, unfit] = followers_of(leader);
    cluster.group(unfit).set_electable(false).await;
    cluster.net.delay_lane(leader, lagging, Lane::Data, Duration::from_secs(20));
    cluster.put(leader, "k", "v").await.unwrap();
    sleep(2 * Timing::default().heartbeat).await;
    assert!(!cluster.group(leader).transfer_leadership(Duration::from_millis(300)).await);
    cluster.put(leader, "k", "v").await.expect("writes go on");
    cluster.net.heal();
    assert!(cluster.group(leader).transfer_leadership(Duration::from_secs(5)).await);
    assert_eq!(cluster.leader().await, lagging);
}

#[tokio::test(start_paused = true)]
async fn lost_transfer_request_costs_one_election() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    cluster.net.lose_requests(MessageKind::TransferLeader, u32::MAX);
    cluster.group(leader).transfer_leadership(Duration::from_millis(100)).await;
    assert_eq!(cluster.group(leader).status().role, Role::Leader);
    assert!(cluster.put(leader, "k", "v").await.is_err());
    assert_commits_within(&cluster, &[1, 2, 3], 2).await;
}

#[tokio::test(start_paused = true)]
async fn resigned_leader_takes_leadership_back_if_no_other_replica_can() {
    let mut cluster = GroupCluster::bootstrapped().await;
    let resigned = cluster.leader().await;
    for follower in followers_of(resigned) {
        cluster.net.delay_lane(resigned, follower, Lane::Data, Duration::from_secs(600));
    }
    assert!(timeout(Duration::from_millis(100), cluster.put(resigned, "k", "stuck")).await.is_err());
    assert_commits_within(&cluster, &followers_of(resigned), 10).await;
    cluster.net.heal();
    cluster.converged().await;
    let leader = cluster.leader().await;
    cluster.crash(6 - leader - resigned).await;
    sleep(Timing::default().election_max).await;
    assert!(cluster.group(leader).transfer_leadership(Duration::from_secs(2)).await);
    assert_commits_within(&cluster, &[resigned], 1).await;
}
