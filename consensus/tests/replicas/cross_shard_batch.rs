//! Tests of cross-shard batching on a node that leads many busy shards.

use super::context;
use crate::support::{Setup, TestCluster, keyspace_of, wait_until};
use futures::future::join_all;
use kvorum_api::{NodeId, ReadLevel, SessionToken, ShardId};
use kvorum_consensus::{
    Replicator as _, RequestContext,
    net::peers::MessageKind,
    node::{SizeLimits, Timing},
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const MS: Duration = Duration::from_millis(1);

/// The five of fifteen shards that node 1 leads: four under load, and one more.
const LED: [ShardId; 5] = [ShardId(3), ShardId(6), ShardId(9), ShardId(12), ShardId(15)];

/// Puts per caller.
const PUTS: u32 = 100;

/// A cluster whose CPUs become idle after `idle_after`, and where node 2 is nearer to node 1 than node 3 is.
async fn start_cluster(idle_after: Duration) -> TestCluster {
    let cluster = TestCluster::bootstrapped_with(Setup::Shards(15), |cluster| {
        cluster.machines.values_mut().for_each(|machine| machine.idle_after = idle_after);
    })
    .await;
    wait_until("leaders are on their preferred nodes", || LED.iter().all(|shard| cluster.leader(*shard) == Some(1)))
        .await;
    assert!(LED.iter().all(|shard| cluster.map.lock().shards[shard].preferred_leader == NodeId(1)));
    cluster.network.delay(1, 3, 3 * MS);
    cluster
}

/// Runs four callers per shard, each at its own pace. Returns the longest put latency.
async fn run_load(cluster: &TestCluster) -> Duration {
    let caller = |number: u32| async move {
        let mut longest = Duration::ZERO;
        for put in 0..PUTS {
            sleep((number + put * number / 3) % 4 * MS).await;
            let start = Instant::now();
            cluster
                .put(1, LED[number as usize % 4], &format!("key {number}"), &put.to_string())
                .await
                .expect("node 1 leads");
            longest = longest.max(start.elapsed());
        }
        longest
    };
    join_all((0..16).map(caller)).await.into_iter().max().expect("there are callers")
}

#[tokio::test(start_paused = true)]
async fn cpu_bound_node_sends_fewer_appends_and_converges() {
    let mut appends = Vec::new();
    for idle_after in [Duration::ZERO, 4 * MS] {
        let cluster = start_cluster(idle_after).await;
        let before = cluster.network.departed(MessageKind::Append);
        let longest = run_load(&cluster).await;
        appends.push(cluster.network.departed(MessageKind::Append) - before);
        assert!(longest <= 8 * MS + 2 * idle_after, "a put took {longest:?} with the CPU idle after {idle_after:?}");
        // No heartbeat is needed for the last commits.
        sleep(Timing::default().lazy_follower_delay_max + 10 * MS).await;
        assert!(LED.iter().all(|shard| cluster.is_converged(*shard)));
    }
    assert!(appends[1] < appends[0] * 2 / 3, "{appends:?} appends");
}

/// The follower that gets every entry at once applies them one generation at a time.
#[tokio::test(start_paused = true)]
async fn followers_learn_commits_once_per_generation() {
    let cluster = start_cluster(4 * MS).await;
    let watch = async {
        sleep(100 * MS).await;
        let mut applied = Vec::new();
        let mut lag_max = 0;
        for _ in 0..300 {
            sleep(MS).await;
            let [leader, near] = [1, 2].map(|id| cluster.status(id, LED[0]).state.applied.position.unwrap().index);
            lag_max = lag_max.max(leader - near);
            applied.push(near);
        }
        applied.dedup();
        (applied, lag_max)
    };
    let ((applied, lag_max), _) = tokio::join!(watch, run_load(&cluster));
    let entries = applied[applied.len() - 1] - applied[0];
    assert!(entries > 3 * applied.len() as u64 && applied.len() > 7, "{applied:?}");
    assert!(lag_max < 10, "{lag_max} entries behind");
}

#[tokio::test(start_paused = true)]
async fn follower_read_does_not_wait_for_next_generation() {
    for follower in [2, 3] {
        let cluster = start_cluster(4 * MS).await;
        let shard = LED[0];
        let reading = async {
            sleep(100 * MS).await;
            let mut longest = Duration::ZERO;
            for _ in 0..20 {
                let written = cluster.put(1, shard, "k", "v").await.unwrap();
                let start = Instant::now();
                let session = SessionToken::of(keyspace_of(shard), &written.receipt);
                let context = RequestContext { session: Some(session), ..context() };
                cluster.replica(follower, shard).get("k".into(), ReadLevel::Session, context).await.unwrap();
                longest = longest.max(start.elapsed());
            }
            longest
        };
        let (longest, _) = tokio::join!(reading, run_load(&cluster));
        assert!(longest < 14 * MS, "a reader waited {longest:?} at node {follower}");
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_follower_costs_one_delay_during_batching() {
    let cluster = start_cluster(4 * MS).await;
    let stall = async {
        sleep(200 * MS).await;
        cluster.network.delay(1, 2, 700 * MS);
    };
    let ((), longest) = tokio::join!(stall, run_load(&cluster));
    assert!(longest < Timing::default().lazy_follower_delay_max + 30 * MS, "a put took {longest:?}");
}

#[tokio::test(start_paused = true)]
async fn full_proposal_does_not_wait_for_a_batch() {
    let cluster = start_cluster(4 * MS).await;
    let longest_put = async |bytes| {
        let value = "v".repeat(bytes);
        let mut longest = Duration::ZERO;
        for _ in 0..5 {
            sleep(7 * MS).await;
            let start = Instant::now();
            cluster.put(1, LED[4], "k", &value).await.unwrap();
            longest = longest.max(start.elapsed());
        }
        longest
    };
    let puts = async {
        sleep(100 * MS).await;
        (longest_put(SizeLimits::default().proposal_bytes_max).await, longest_put(1).await)
    };
    let ((whole, small), _) = tokio::join!(puts, run_load(&cluster));
    assert!(whole < small, "a whole proposal took {whole:?}, a small one {small:?}");
}

#[tokio::test(start_paused = true)]
async fn followers_acking_batches_get_no_heartbeats() {
    let mut heartbeats = Vec::new();
    for idle_after in [Duration::ZERO, 4 * MS] {
        let cluster = start_cluster(idle_after).await;
        // Only the shards under load should be active.
        for shard in 1..=15 {
            cluster.wait_hibernated(ShardId(shard)).await;
        }
        let counting = async {
            // Heartbeats are skipped only once every follower has acknowledged a batch.
            sleep(Timing::default().heartbeat / 2).await;
            let sent = || *cluster.network.on_control_lane.lock() - cluster.network.departed(MessageKind::Handshake);
            let before = sent();
            sleep(Timing::default().heartbeat).await;
            sent() - before
        };
        heartbeats.push(tokio::join!(counting, run_load(&cluster)).0);
    }
    assert!(heartbeats[0] > 0 && heartbeats[1] == 0, "{heartbeats:?} heartbeats");
}
