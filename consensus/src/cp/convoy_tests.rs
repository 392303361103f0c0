//! Tests of cross-shard batching with a fake CPU idle probe.

use super::*;
use futures::future::join_all;
use tokio::time::sleep;

const MS: Duration = Duration::from_millis(1);

/// An idle time for a CPU that never becomes idle.
const NEVER: Duration = Duration::from_secs(60);

/// A batcher with enough busy shards, whose CPU becomes idle after `idle_after`.
fn busy_batcher(idle_after: Duration, timing: Timing) -> (Arc<CrossShardBatcher>, Vec<BusyShardGuard>) {
    let slow_probe = IdleProbe::new(move |_| Box::pin(sleep(idle_after)));
    let batcher = CrossShardBatcher::new(if idle_after.is_zero() { IdleProbe::idle() } else { slow_probe }, &timing);
    let busy = (0..BUSY_SHARDS_MIN).map(|_| batcher.mark_busy()).collect();
    (batcher, busy)
}

/// Like `busy_batcher`, after 60 batches that each took 5 ms.
async fn warmed_up_batcher(idle_after: Duration) -> (Arc<CrossShardBatcher>, Vec<BusyShardGuard>) {
    let (batcher, busy) = busy_batcher(idle_after, Timing::default());
    for _ in 0..60 {
        run_entry(&batcher, 100, 5 * MS).await;
    }
    (batcher, busy)
}

/// Runs one entry that completes `latency` after its release. Returns how long it waited for the release.
async fn run_entry(batcher: &Arc<CrossShardBatcher>, commands: usize, latency: Duration) -> Duration {
    let (slot, waited) = join_batch(batcher, 0).await;
    slot.add_commands(commands);
    sleep(latency).await;
    waited
}

/// Joins a batch after `after_ms`. Returns the slot and the release time, measured from now.
async fn join_batch(batcher: &Arc<CrossShardBatcher>, after_ms: u32) -> (BatchSlot, Duration) {
    let start = Instant::now();
    sleep(after_ms * MS).await;
    (batcher.wait_for_batch().await, start.elapsed())
}

#[tokio::test(start_paused = true)]
async fn entries_arriving_before_cpu_idle_share_a_batch() {
    let (batcher, _busy) = warmed_up_batcher(3 * MS).await;
    let released = join_all([0, 1, 2].map(|after_ms| join_batch(&batcher, after_ms))).await;
    assert!(released.iter().all(|(slot, at)| slot.number == 61 && *at == 3 * MS));
    released[0].0.add_commands(100);
    let completion = async {
        sleep(5 * MS).await;
        drop(released);
    };
    let ((), (next, at)) = tokio::join!(completion, join_batch(&batcher, 0));
    assert_eq!((next.number, at), (62, 8 * MS), "released after the last batch completed and the CPU went idle");
}

#[tokio::test(start_paused = true)]
async fn no_wait_with_few_shards_or_idle_cpu() {
    let (batcher, mut busy) = busy_batcher(3 * MS, Timing::default());
    assert!(batcher.should_batch());
    busy.pop();
    assert!(!batcher.should_batch());
    let (batcher, _busy) =
        busy_batcher(3 * MS, Timing { cross_shard_batch_delay_max: Duration::ZERO, ..Timing::default() });
    assert!(!batcher.should_batch());

    let (batcher, _busy) = busy_batcher(Duration::ZERO, Timing::default());
    let (_pending, at) = join_batch(&batcher, 0).await;
    assert_eq!((at, batcher.should_batch(), batcher.generation()), (Duration::ZERO, false, None));
    sleep(PROBE_BACKOFF).await;
    assert!(batcher.should_batch(), "the CPU is probed again");
    assert_eq!(join_batch(&batcher, 0).await.1, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn batching_stops_when_shards_go_idle() {
    let (batcher, busy) = warmed_up_batcher(2 * MS).await;
    drop(busy);
    for _ in 0..SPARSE_BATCHES_MAX {
        assert!(batcher.should_batch());
        run_entry(&batcher, 100, 5 * MS).await;
    }
    assert!(!batcher.should_batch());
}

#[tokio::test(start_paused = true)]
async fn wait_is_bounded_with_stuck_entry_or_saturated_cpu() {
    let (batcher, _busy) = warmed_up_batcher(2 * MS).await;
    let (stuck, _) = join_batch(&batcher, 0).await;
    stuck.add_commands(100);
    assert_eq!(run_entry(&batcher, 100, 5 * MS).await, (COMPLETION_WAIT_FACTOR + 1) * 2 * MS);
    assert_eq!(run_entry(&batcher, 100, 5 * MS).await, 2 * MS, "a stuck entry delays only one batch");

    let (batcher, _busy) = busy_batcher(NEVER, Timing::default());
    assert_eq!(run_entry(&batcher, 100, 5 * MS).await, MS, "one probe, at timer resolution");
    assert_eq!(run_entry(&batcher, 100, 40 * MS).await, 5 * MS, "as long as the last one took");
    assert_eq!(run_entry(&batcher, 7, 40 * MS).await, Timing::default().cross_shard_batch_delay_max);
    assert_eq!(run_entry(&batcher, 7, 40 * MS).await, 7 * WAIT_PER_COMMAND, "few commands wait little");
}

#[tokio::test(start_paused = true)]
async fn batch_is_released_when_first_waiter_is_cancelled() {
    let (batcher, _busy) = warmed_up_batcher(3 * MS).await;
    let (cancelled, (slot, at)) = tokio::join!(timeout(2 * MS, batcher.wait_for_batch()), join_batch(&batcher, 1));
    assert!(cancelled.is_err());
    assert_eq!((slot.number, at), (61, 5 * MS));
}

#[tokio::test(start_paused = true)]
async fn generations_span_several_batches_and_end_with_batching() {
    let (batcher, _busy) = warmed_up_batcher(2 * MS).await;
    let first = batcher.generation().unwrap();
    for _ in 0..12 {
        run_entry(&batcher, 100, 5 * MS).await;
    }
    assert_eq!(
        batcher.generation(),
        Some(first + 3),
        "four batches of 7 ms cover two thirds of the lazy follower delay"
    );
    sleep(2 * Timing::default().cross_shard_batch_delay_max).await;
    assert_eq!(batcher.generation(), None);
}
