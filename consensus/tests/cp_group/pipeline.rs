//! Several appends to one follower under way at once.

use crate::cp_group::{reads_levels::having_seen, world::World};
use futures::future::join_all;
use kvorum_api::ReadLevel;
use kvorum_consensus::{Replicator as _, node::Timing, peers::MessageKind};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// One way to the followers; the way back takes a millisecond.
const FAR: Duration = Duration::from_millis(50);

async fn far_away() -> (World, u64) {
    let mut world = World::new();
    world.budget.proposals_in_flight_max = 16;
    world.start_all().await;
    world.found().await;
    let leader = world.leader().await;
    for follower in (1..=3).filter(|node| *node != leader) {
        world.net.delay(leader, follower, FAR);
    }
    // One write at the new pace: the links are answering.
    world.put(leader, "first", "1").await.unwrap();
    (world, leader)
}

/// How long each of `count` writes took that came 10 ms after each other.
async fn staggered(world: &World, leader: u64, count: u64) -> Vec<Duration> {
    let writes = (0..count).map(|number| async move {
        sleep(Duration::from_millis(10 * number)).await;
        let began = Instant::now();
        world.put(leader, &format!("key {number}"), "v").await.unwrap();
        began.elapsed()
    });
    join_all(writes).await
}

/// A write does not wait for the round trip of the one before it.
#[tokio::test(start_paused = true)]
async fn writes_over_a_long_way_take_one_round_trip_each() {
    let (world, leader) = far_away().await;
    let began = Instant::now();
    let latencies = staggered(&world, leader, 40).await;
    let slowest = latencies.iter().max().unwrap();
    assert!(*slowest < FAR + FAR / 2, "one round trip is 51 ms, a write took {slowest:?}");
    assert!(began.elapsed() < 12 * FAR, "40 round trips one after the other are 2 s: {:?}", began.elapsed());
    world.converged().await;
}

/// What was sent after an append that got lost finds a gap; it is sent again, and nothing is lost.
#[tokio::test(start_paused = true)]
async fn an_append_lost_in_the_middle_is_repaired() {
    let (world, leader) = far_away().await;
    let losing = async {
        for _ in 0..4 {
            sleep(Duration::from_millis(75)).await;
            world.net.lose_requests(MessageKind::Append, 1);
        }
    };
    let (_, latencies) = tokio::join!(losing, staggered(&world, leader, 40));
    assert_eq!(latencies.len(), 40);
    world.net.heal();
    world.converged().await;
    for number in 0..40 {
        assert_eq!(world.value(&format!("key {number}")).await.as_deref(), Some("v"));
    }
}

/// Answers that get lost cost time, and nothing else.
#[tokio::test(start_paused = true)]
async fn answers_lost_in_the_middle_are_repaired() {
    let (world, leader) = far_away().await;
    let losing = async {
        for _ in 0..4 {
            sleep(Duration::from_millis(75)).await;
            world.net.lose_replies(MessageKind::Append, 2);
        }
    };
    let (_, latencies) = tokio::join!(losing, staggered(&world, leader, 40));
    assert_eq!(latencies.len(), 40);
    world.net.heal();
    world.converged().await;
}

/// A group that has been busy for a while: its leader, the nearer follower and the other one.
async fn busy() -> (World, [u64; 3]) {
    let world = World::founded().await;
    let leader = world.leader().await;
    let near = world.follower_of(leader);
    let far = 6 - leader - near;
    world.net.delay(leader, far, Duration::from_millis(2));
    one_by_one(&world, leader, 50).await;
    (world, [leader, near, far])
}

/// How long each of `count` writes took that waited for each other, the longest first.
async fn one_by_one(world: &World, leader: u64, count: usize) -> Vec<Duration> {
    let mut took = Vec::new();
    for _ in 0..count {
        took.extend(staggered(world, leader, 1).await);
    }
    took.sort_by(|one, other| other.cmp(one));
    took
}

/// Rule G22.
#[tokio::test(start_paused = true)]
async fn a_follower_that_is_not_needed_gets_everything_in_fewer_messages() {
    let (world, [leader, near, far]) = busy().await;
    let before = [near, far].map(|to| world.net.sent(leader, to));
    let took = one_by_one(&world, leader, 200).await;
    let (to_near, to_far) = (world.net.sent(leader, near) - before[0], world.net.sent(leader, far) - before[1]);
    assert!(to_near >= 200 && to_far < 50, "{to_near} and {to_far} messages");
    assert!(took[0] < Duration::from_millis(10), "nobody waits for a rest: {:?}", took[0]);
    world.converged().await;
}

/// Rule G22.
#[tokio::test(start_paused = true)]
async fn a_needed_follower_that_stalls_costs_one_write_one_rest() {
    let (world, [leader, near, _]) = busy().await;
    world.net.delay(leader, near, Duration::from_millis(700));
    let (took, usual) = (one_by_one(&world, leader, 400).await, Duration::from_millis(10));
    assert!(took[0] < Timing::default().follower_rest_max + usual && took[1] < usual, "{:?}", &took[..3]);
}

/// Rule G22.
#[tokio::test(start_paused = true)]
async fn a_follower_at_which_sessions_wait_does_not_rest() {
    let (world, [leader, _, far]) = busy().await;
    let reading = async {
        let mut longest = Duration::ZERO;
        for _ in 0..20 {
            let (written, began) = (world.put(leader, "k", "v").await.unwrap(), Instant::now());
            world.group(far).get("k".into(), ReadLevel::Session, having_seen(&written.receipt, 1_000)).await.unwrap();
            longest = longest.max(began.elapsed());
        }
        longest
    };
    let (longest, _) = tokio::join!(reading, one_by_one(&world, leader, 300));
    assert!(longest < Duration::from_millis(12), "a reader waited {longest:?}");
}
