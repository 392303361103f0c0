//! Tests that only answers to a round's own requests confirm a read.

use super::fixture::{GroupCluster, followers_of};
use kvorum_api::ReadLevel;
use kvorum_consensus::net::peers::MessageKind;
use std::time::Duration;
use tokio::time::sleep;

#[tokio::test(start_paused = true)]
async fn late_acknowledgements_of_a_write_do_not_confirm_a_deposed_leader() {
    let cluster = GroupCluster::bootstrapped().await;
    let old = cluster.leader().await;
    cluster.put(old, "k", "old").await.unwrap();
    assert_eq!(cluster.value("k").await.as_deref(), Some("old"));
    sleep(Duration::from_secs(1)).await;
    *cluster.net.data_timeout_extension.lock() = Duration::from_secs(10);
    cluster.net.delay_replies(MessageKind::Append, Duration::from_millis(3_500));
    let read = async {
        sleep(Duration::from_millis(10)).await;
        cluster.net.heal();
        for follower in followers_of(old) {
            cluster.net.delay(old, follower, Duration::from_secs(60));
            cluster.net.delay(follower, old, Duration::from_secs(60));
        }
        cluster.eventually("a successor leads", || cluster.leader_now() != Some(old)).await;
        cluster.put(cluster.leader().await, "k", "new").await.unwrap();
        cluster.get(old, "k", ReadLevel::Linearizable).await
    };
    let (written, read) = tokio::join!(cluster.put(old, "large", "value"), read);
    assert!(written.is_ok(), "the late acknowledgements arrived: {written:?}");
    assert!(read.is_err(), "{read:?}");
}

#[tokio::test(start_paused = true)]
async fn read_asks_every_voter_when_the_fastest_falls_silent() {
    for position in 0..2 {
        let cluster = GroupCluster::bootstrapped().await;
        let leader = cluster.leader().await;
        cluster.get(leader, "k", ReadLevel::Linearizable).await.unwrap();
        cluster.net.delay(leader, followers_of(leader)[position], Duration::from_secs(60));
        cluster.net.delay(leader, followers_of(leader)[1 - position], Duration::from_millis(700));
        cluster.get(leader, "k", ReadLevel::Linearizable).await.unwrap();
    }
}
