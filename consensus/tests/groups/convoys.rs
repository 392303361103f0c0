//! Many busy shards that one node leads, with a scarce processor and without: rule G23.

use crate::{
    groups::town::{Town, context, keyspace_of},
    support::wait_until,
};
use futures::future::join_all;
use kvorum_api::{NodeId, ReadLevel, SessionToken, ShardId};
use kvorum_consensus::{
    Replicator as _, RequestContext,
    node::{Budget, Timing},
    peers::MessageKind,
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const MS: Duration = Duration::from_millis(1);

/// Of fifteen shards, those that node 1 leads: four for the crowd, and one more.
const LED: [ShardId; 5] = [ShardId(3), ShardId(6), ShardId(9), ShardId(12), ShardId(15)];

/// Puts of one caller.
const PUTS: u32 = 100;

/// A town in which node 2 is nearer to node 1 than node 3 is, and whose processors take `lull` to come to one.
async fn town(lull: Duration) -> Town {
    let mut town = Town::empty(15).await;
    town.machines.values_mut().for_each(|machine| machine.lull = lull);
    town.found().await;
    wait_until("leaders are where they are wished", || LED.iter().all(|shard| town.leader(*shard) == Some(1))).await;
    assert!(LED.iter().all(|shard| town.map.lock().shards[shard].leader_wish == NodeId(1)));
    town.wire.delay(1, 3, 3 * MS);
    town
}

/// Four callers a shard, each at its own pace; gives the longest that a put took.
async fn crowd(town: &Town) -> Duration {
    let caller = |number: u32| async move {
        let mut longest = Duration::ZERO;
        for put in 0..PUTS {
            sleep((number + put * number / 3) % 4 * MS).await;
            let began = Instant::now();
            town.put(1, LED[number as usize % 4], &format!("key {number}"), &put.to_string())
                .await
                .expect("node 1 leads");
            longest = longest.max(began.elapsed());
        }
        longest
    };
    join_all((0..16).map(caller)).await.into_iter().max().expect("there are callers")
}

#[tokio::test(start_paused = true)]
async fn on_a_scarce_processor_the_same_puts_take_fewer_messages_and_every_replica_gets_them() {
    let mut appends = Vec::new();
    for lull in [Duration::ZERO, 4 * MS] {
        let town = town(lull).await;
        let before = town.wire.departed(MessageKind::Append);
        let longest = crowd(&town).await;
        appends.push(town.wire.departed(MessageKind::Append) - before);
        assert!(longest <= 8 * MS + 2 * lull, "a put took {longest:?} with lulls after {lull:?}");
        // No heartbeat is needed for the last commits.
        sleep(Timing::default().follower_rest_max + 10 * MS).await;
        assert!(LED.iter().all(|shard| town.is_converged(*shard)));
    }
    assert!(appends[1] < appends[0] * 2 / 3, "{appends:?} appends");
}

/// The follower that gets every entry at once applies them a leg at a time.
#[tokio::test(start_paused = true)]
async fn followers_hear_of_commits_once_a_leg() {
    let town = town(4 * MS).await;
    let watch = async {
        sleep(100 * MS).await;
        let (mut applied, mut lag_max) = (Vec::new(), 0);
        for _ in 0..300 {
            sleep(MS).await;
            let [leader, near] = [1, 2].map(|id| town.status(id, LED[0]).state.applied.position.unwrap().index);
            lag_max = lag_max.max(leader - near);
            applied.push(near);
        }
        applied.dedup();
        (applied, lag_max)
    };
    let ((applied, lag_max), _) = tokio::join!(watch, crowd(&town));
    let entries = applied[applied.len() - 1] - applied[0];
    assert!(entries > 3 * applied.len() as u64 && applied.len() > 7, "{applied:?}");
    assert!(lag_max < 10, "{lag_max} entries behind");
}

#[tokio::test(start_paused = true)]
async fn a_reader_at_a_follower_waits_for_no_leg() {
    for follower in [2, 3] {
        let (town, shard) = (town(4 * MS).await, LED[0]);
        let reading = async {
            sleep(100 * MS).await;
            let mut longest = Duration::ZERO;
            for _ in 0..20 {
                let (written, began) = (town.put(1, shard, "k", "v").await.unwrap(), Instant::now());
                let session = SessionToken::of(keyspace_of(shard), &written.receipt);
                let context = RequestContext { session: Some(session), ..context() };
                town.replica(follower, shard).get("k".into(), ReadLevel::Session, context).await.unwrap();
                longest = longest.max(began.elapsed());
            }
            longest
        };
        let (longest, _) = tokio::join!(reading, crowd(&town));
        assert!(longest < 14 * MS, "a reader waited {longest:?} at node {follower}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_stalls_under_convoys_costs_one_rest() {
    let town = town(4 * MS).await;
    let stall = async {
        sleep(200 * MS).await;
        town.wire.delay(1, 2, 700 * MS);
    };
    let ((), longest) = tokio::join!(stall, crowd(&town));
    assert!(longest < Timing::default().follower_rest_max + 30 * MS, "a put took {longest:?}");
}

#[tokio::test(start_paused = true)]
async fn a_whole_proposal_waits_for_no_convoy() {
    let town = town(4 * MS).await;
    let longest_put = async |bytes| {
        let (value, mut longest) = ("v".repeat(bytes), Duration::ZERO);
        for _ in 0..5 {
            sleep(7 * MS).await;
            let began = Instant::now();
            town.put(1, LED[4], "k", &value).await.unwrap();
            longest = longest.max(began.elapsed());
        }
        longest
    };
    let puts = async {
        sleep(100 * MS).await;
        (longest_put(Budget::default().proposal_bytes_max).await, longest_put(1).await)
    };
    let ((whole, small), _) = tokio::join!(puts, crowd(&town));
    assert!(whole < small, "a whole proposal took {whole:?}, a small one {small:?}");
}

#[tokio::test(start_paused = true)]
async fn followers_that_answer_convoys_get_no_heartbeats() {
    let mut heartbeats = Vec::new();
    for lull in [Duration::ZERO, 4 * MS] {
        let town = town(lull).await;
        // Only the shards of the crowd are to be open.
        for shard in 1..=15 {
            town.wait_closed(ShardId(shard)).await;
        }
        let counting = async {
            // A heartbeat is left out only once every follower has answered a convoy.
            sleep(Timing::default().heartbeat / 2).await;
            let before = *town.wire.on_control_lane.lock();
            sleep(Timing::default().heartbeat).await;
            *town.wire.on_control_lane.lock() - before
        };
        heartbeats.push(tokio::join!(counting, crowd(&town)).0);
    }
    assert!(heartbeats[0] > 0 && heartbeats[1] == 0, "{heartbeats:?} heartbeats");
}
