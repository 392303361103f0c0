//! Tests of the loader, which writes the rows that a conversion copies.

use super::fixture::{ApCluster, delete};
use crate::support::{BEGIN_MS, increment};
use bytes::Bytes;
use kvorum_api::{Actor, Dot, MergeRule, NodeId, ShardId, Stamp, StartCount, Version, WriteAck};
use kvorum_consensus::{ap::LoadError, net::peers::MessageKind};
use kvorum_storage::{
    Entry,
    backup::{CopiedRow, CopyBatch},
    crdt::{CrdtOp, CrdtState, CrdtWrite},
    fence::{Fence, FenceLevel},
};
use std::time::Duration;
use tokio::time::sleep;

const TIMEOUT: Duration = Duration::from_secs(5);

/// A source's entry after each number was written concurrently; `None` if there is none.
fn source_entry(rule: MergeRule, numbers: &[i64]) -> Option<Entry> {
    let entries = numbers.iter().zip(1..).map(|(number, node)| {
        let actor = Actor { node: NodeId(node), start: StartCount(1) };
        let version = Version { stamp: Stamp(2), actor };
        let text = Bytes::from(number.to_string());
        let change = match rule {
            MergeRule::Lww => return Entry::plain(version, Some(text), Some(BEGIN_MS + 3_600_000)),
            MergeRule::Counter | MergeRule::Typed => CrdtOp::Increment(*number),
            MergeRule::Set | MergeRule::Siblings => CrdtOp::Add(text),
        };
        let mut state = CrdtState::default();
        state.change(CrdtWrite::timeless(rule, Dot { actor, number: 1_000 }), change).expect("one number fits");
        Entry::from_crdt(rule, version, 1_000, &state)
    });
    entries.reduce(Entry::merge)
}

fn batch(rule: MergeRule, sequence: u64, numbers: &[i64]) -> CopyBatch {
    let row = CopiedRow { key: "k".into(), entry: source_entry(rule, numbers), needs_root: false };
    CopyBatch { source: ShardId(9), epoch: 1, sequence, rows: vec![row], pages: Vec::new() }
}

async fn load(cluster: &ApCluster, batch: CopyBatch) -> Result<(), LoadError> {
    cluster.replica(1).load_copy(batch, cluster.machines[&1].starts, TIMEOUT).await
}

/// The values and the expiry that a read returns.
fn visible(entry: Option<Entry>) -> Option<(Vec<Bytes>, Option<u64>)> {
    let entry = entry.filter(|entry| !entry.is_deleted())?;
    let values = match entry.crdt() {
        Some(state) => state.visible_values(entry.rule),
        None => entry.value.into_iter().collect(),
    };
    Some((values, entry.expires_ms))
}

#[track_caller]
fn assert_all_hold(cluster: &ApCluster, rule: MergeRule, numbers: &[i64]) {
    for id in 1..=3 {
        let held = cluster.entries(id).remove(&b"k"[..]);
        assert_eq!(visible(held), visible(source_entry(rule, numbers)), "{rule} on node {id}");
    }
}

#[tokio::test(start_paused = true)]
async fn repeated_loads_leave_the_value_of_the_source_under_every_merge_rule() {
    for rule in MergeRule::ALL {
        let cluster = ApCluster::with_merge_rule(rule).await;
        let mut sequence = 0;
        for numbers in [&[1, 2][..], &[2, 5, 7], &[], &[0], &[i64::MAX, i64::MAX], &[-3]] {
            cluster.network.lose_replies(MessageKind::Replicate, 1);
            let _ = load(&cluster, batch(rule, sequence + 1, numbers)).await;
            sequence += 2;
            load(&cluster, batch(rule, sequence, numbers)).await.unwrap();
            assert_all_hold(&cluster, rule, numbers);
        }
        cluster.wait_converged().await;
        assert_eq!(cluster.replica(2).shard().vector().actors().count(), 1, "the source's dots are not copied");
    }
}

#[tokio::test(start_paused = true)]
async fn loaded_counter_takes_increments_and_resets() {
    let rule = MergeRule::Counter;
    let cluster = ApCluster::with_merge_rule(rule).await;
    load(&cluster, batch(rule, 1, &[30, 10])).await.unwrap();
    for expected in [42, 2] {
        for id in [1, 2] {
            cluster.write(id, increment("k", None), WriteAck::All).await.unwrap();
        }
        assert_all_hold(&cluster, rule, &[expected]);
        cluster.write(3, delete("k"), WriteAck::All).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn late_batch_is_refused_and_a_seal_waits_for_a_running_one() {
    let rule = MergeRule::Lww;
    let cluster = ApCluster::start_lww().await;
    load(&cluster, batch(rule, 5, &[])).await.unwrap();
    assert!(matches!(load(&cluster, batch(rule, 4, &[1])).await, Err(LoadError::Retry(_))));
    assert!(matches!(load(&cluster, batch(MergeRule::Set, 6, &[1])).await, Err(LoadError::Retry(_))));
    assert_all_hold(&cluster, rule, &[]);

    cluster.network.delay(1, 2, Duration::from_millis(100));
    let seal = async {
        sleep(Duration::from_millis(50)).await;
        cluster.replica(1).raise_fence(Fence::new(3, FenceLevel::ReadOnly), Stamp(0)).await.unwrap();
        assert_all_hold(&cluster, rule, &[2]);
    };
    let from_other_source = CopyBatch { source: ShardId(8), ..batch(rule, 1, &[2]) };
    let (loaded, ()) = tokio::join!(load(&cluster, from_other_source), seal);
    loaded.unwrap();
    assert!(matches!(load(&cluster, batch(rule, 7, &[3])).await, Err(LoadError::Retry(_))));
    assert_all_hold(&cluster, rule, &[2]);
    // The pause has failed, and the source is open again.
    load(&cluster, CopyBatch { epoch: 3, ..batch(rule, 8, &[4]) }).await.unwrap();
    assert_all_hold(&cluster, rule, &[4]);
}

#[tokio::test(start_paused = true)]
async fn restarted_loader_refuses_earlier_batches_and_all_crdt_values() {
    for (rule, expected) in [(MergeRule::Lww, Ok(())), (MergeRule::Counter, Err(LoadError::Restart))] {
        let mut cluster = ApCluster::with_merge_rule(rule).await;
        load(&cluster, batch(rule, 2, &[2])).await.unwrap();
        cluster.crash(1).await;
        cluster.start(1).await;
        sleep(Duration::from_secs(5)).await;
        let late = cluster.replica(1).load_copy(batch(rule, 1, &[1]), 1, TIMEOUT).await;
        assert_eq!(late, Err(LoadError::WrongStart(2)));
        assert_all_hold(&cluster, rule, &[2]);
        assert_eq!(load(&cluster, batch(rule, 3, &[3])).await, expected);
    }
}
