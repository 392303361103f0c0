//! Tests of power losses at each step of a split.

use super::{begin_split, check_rows, cluster_with_rows, is_sealed, letters, newest_map, wait_for_stage, write};
use crate::support::{TestCluster, WAIT_TIMEOUT};
use kvorum_api::ShardId;
use kvorum_consensus::metadata::{ClusterMap, ShardStage};
use std::time::Duration;
use tokio::time::{Instant, sleep};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Planned,
    Sealed,
    ChildLeads,
    ChildWritten,
    Ready,
}

/// Polls every millisecond, since the steps follow each other closely.
async fn reach(cluster: &TestCluster, step: Step, parent: ShardId, child: ShardId) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let is_reached = match step {
            Step::Planned => true,
            Step::Sealed => cluster.nodes.values().any(|node| is_sealed(node, parent)),
            Step::ChildLeads | Step::ChildWritten => cluster.leader(child).is_some(),
            Step::Ready => newest_map(cluster).shards[&child].stage == ShardStage::Ready,
        };
        if is_reached {
            return;
        }
        assert!(Instant::now() < deadline, "{step:?} was not reached");
        sleep(Duration::from_millis(1)).await;
    }
}

/// When all nodes fail, they restart with the map from before the plan.
#[tokio::test(start_paused = true)]
async fn split_finishes_after_a_power_loss_at_any_step() {
    let (mut cluster, mut parent) = cluster_with_rows(3).await;
    let mut rows = letters("old");
    let mut keys = ('b'..='z').map(|letter| letter.to_string());
    for step in [Step::Planned, Step::Sealed, Step::ChildLeads, Step::ChildWritten, Step::Ready] {
        for all_fail in [false, true] {
            let value = format!("{step:?} {all_fail}");
            write(&cluster, "z", &value).await;
            rows.insert("z".to_owned(), value.clone());
            let leader = cluster.wait_for_leader(parent).await;
            let before = ClusterMap::clone(&newest_map(&cluster));
            let (_, children) = begin_split(&cluster, parent, &keys.next().unwrap()).await;
            reach(&cluster, step, parent, children[1]).await;
            if step == Step::ChildWritten {
                write(&cluster, "y", &value).await;
                rows.insert("y".to_owned(), value);
            }
            if all_fail {
                cluster.network.cut(&[1, 2, 3]);
                for id in 1..=3 {
                    cluster.crash(id).await;
                    cluster.saved_maps.insert(id, before.clone());
                }
                cluster.network.heal();
            } else {
                cluster.crash(leader).await;
                wait_for_stage(&cluster, &children, ShardStage::Ready).await;
            }
            cluster.start_all().await;
            wait_for_stage(&cluster, &children, ShardStage::Ready).await;
            check_rows(&cluster, &rows).await;
            parent = children[1];
        }
    }
}

/// Cuts a member's power after each number of writes to its journal or its engine, from the plan on.
#[tokio::test(start_paused = true)]
async fn member_recovers_from_a_power_loss_between_any_two_writes() {
    for (is_engine, last_key) in [(false, 'q'), (true, 'f')] {
        let (mut cluster, mut parent) = cluster_with_rows(3).await;
        let mut rows = letters("old");
        let mut interrupted = 0;
        for (writes, key) in (0..).zip('b'..=last_key) {
            write(&cluster, "z", "before").await;
            let victim = cluster.wait_for_leader(parent).await;
            let (_, children) = begin_split(&cluster, parent, &key.to_string()).await;
            let machine = cluster.machines[&victim].clone();
            match is_engine {
                true => machine.engine.fail_after_operations(writes),
                false => machine.journal.fail_after_operations(2 * writes),
            }
            sleep(Duration::from_secs(1)).await;
            interrupted += u32::from(machine.engine.is_out_of_power() || machine.journal.is_out_of_power());
            cluster.crash(victim).await;
            machine.engine.cancel_power_loss();
            cluster.start(victim).await;
            wait_for_stage(&cluster, &children, ShardStage::Ready).await;
            write(&cluster, "z", &key.to_string()).await;
            rows.insert("z".to_owned(), key.to_string());
            check_rows(&cluster, &rows).await;
            parent = children[1];
        }
        assert!(interrupted > 2, "only {interrupted} splits were interrupted");
    }
}
