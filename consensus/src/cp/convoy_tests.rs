//! Convoys against a processor whose lulls come when they are told to.

use super::*;
use futures::future::join_all;
use tokio::time::sleep;

const MS: Duration = Duration::from_millis(1);

/// A lull that never comes.
const NEVER: Duration = Duration::from_secs(60);

/// Convoys of a node with a crowd of busy shards, whose processor takes `idle_after` to come to one.
fn busy_batcher(idle_after: Duration, timing: Timing) -> (Arc<CrossShardBatcher>, Vec<BusyShardGuard>) {
    let slow_probe = IdleProbe::new(move |_| Box::pin(sleep(idle_after)));
    let batcher = CrossShardBatcher::new(if idle_after.is_zero() { IdleProbe::idle() } else { slow_probe }, &timing);
    let busy = (0..BUSY_SHARDS_MIN).map(|_| batcher.mark_busy()).collect();
    (batcher, busy)
}

/// The same after many convoys, each answered after 5 ms.
async fn warmed_up_batcher(idle_after: Duration) -> (Arc<CrossShardBatcher>, Vec<BusyShardGuard>) {
    let (batcher, busy) = busy_batcher(idle_after, Timing::default());
    for _ in 0..60 {
        run_entry(&batcher, 100, 5 * MS).await;
    }
    (batcher, busy)
}

/// One entry from boarding to its answer, `latency` after it has left; gives how long it waited.
async fn run_entry(batcher: &Arc<CrossShardBatcher>, commands: usize, latency: Duration) -> Duration {
    let (slot, waited) = join_batch(batcher, 0).await;
    slot.add_commands(commands);
    sleep(latency).await;
    waited
}

/// Boards after so many milliseconds; gives the place, and when it left, counted from now.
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
    assert_eq!((next.number, at), (62, 8 * MS), "after the answers, and a lull");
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
    assert!(batcher.should_batch(), "it is asked again");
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

/// Rule G23.
#[tokio::test(start_paused = true)]
async fn wait_is_bounded_with_stuck_entry_or_saturated_cpu() {
    let (batcher, _busy) = warmed_up_batcher(2 * MS).await;
    let (stuck, _) = join_batch(&batcher, 0).await;
    stuck.add_commands(100);
    assert_eq!(run_entry(&batcher, 100, 5 * MS).await, (COMPLETION_WAIT_FACTOR + 1) * 2 * MS);
    assert_eq!(run_entry(&batcher, 100, 5 * MS).await, 2 * MS, "it is waited for once");

    let (batcher, _busy) = busy_batcher(NEVER, Timing::default());
    assert_eq!(run_entry(&batcher, 100, 5 * MS).await, MS, "one look, as short as a timer can be");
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
    assert_eq!(batcher.generation(), Some(first + 3), "four convoys of 7 ms are two thirds of a rest");
    sleep(2 * Timing::default().cross_shard_batch_delay_max).await;
    assert_eq!(batcher.generation(), None);
}
