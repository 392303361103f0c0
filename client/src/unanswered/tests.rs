//! Tests of ack watermarks and the per-shard write window.

use super::*;
use proptest::prelude::*;

const A: ShardId = ShardId(1);
const B: ShardId = ShardId(2);

fn lowest(tracker: &InflightWrites, shard: ShardId) -> u64 {
    tracker.watermark(Some(shard)).lowest
}

#[test]
fn dropped_ticket_raises_watermark_above_it() {
    let tracker = InflightWrites::new();
    let orders: Arc<str> = "orders".into();
    assert_eq!(lowest(&tracker, A), 1);
    let (first, second) = (tracker.open_in(&orders, A).unwrap(), tracker.open_in(&orders, A).unwrap());
    assert_eq!((first.sequence(), second.sequence(), lowest(&tracker, A)), (1, 2, 1));
    drop(second);
    assert_eq!(tracker.watermark(Some(A)), AckWatermark { lowest: 1, abandoned: 2 }, "an older one is still open");
    drop(first);
    assert_eq!(tracker.watermark(Some(A)), AckWatermark { lowest: 3, abandoned: 2 });
}

#[test]
fn open_write_does_not_hold_back_other_shards() {
    let tracker = InflightWrites::new();
    let orders: Arc<str> = "orders".into();
    let held = tracker.open_unassigned();
    assert_eq!((lowest(&tracker, A), lowest(&tracker, B)), (1, 1), "unassigned: it may go to any shard");
    held.assign(&orders, A);
    let other = tracker.open_in(&orders, B).unwrap();
    assert_eq!((lowest(&tracker, A), lowest(&tracker, B), tracker.watermark(None).lowest), (1, 2, 1));
    other.complete();
    drop(other);
    assert_eq!(lowest(&tracker, B), 3, "answered");
}

#[test]
fn map_change_holds_all_watermarks_until_write_is_resent() {
    let tracker = InflightWrites::new();
    let (orders, carts): (Arc<str>, Arc<str>) = ("orders".into(), "carts".into());
    let moved = tracker.open_in(&orders, A).unwrap();
    let _other = tracker.open_in(&carts, ShardId(9)).unwrap();
    tracker.unassign("orders");
    assert_eq!((lowest(&tracker, A), lowest(&tracker, B), lowest(&tracker, ShardId(9))), (1, 1, 1));
    moved.assign(&orders, B);
    assert_eq!((lowest(&tracker, A), lowest(&tracker, B), lowest(&tracker, ShardId(9))), (3, 1, 2));
    // A copy may still be in flight to its former shard.
    assert_eq!(tracker.watermark(Some(A)).abandoned, 1);
    drop(tracker.open_unassigned());
    assert_eq!(tracker.watermark(Some(B)).abandoned, 3, "sent without a map: to any shard");
}

/// The outcome of an open write must not be evicted. Only writes to the same shard wait.
#[tokio::test]
async fn write_waits_until_full_window_advances() {
    let tracker = InflightWrites::with_window_max(4);
    let orders: Arc<str> = "orders".into();
    let held = tracker.open_in(&orders, A).unwrap();
    (0..3).for_each(|_| tracker.open_in(&orders, A).unwrap().complete());
    assert!(tracker.open_in(&orders, B).is_ok(), "another shard");
    let WindowFull(first) = tracker.open_in(&orders, A).unwrap_err();
    let WindowFull(second) = tracker.open_in(&orders, A).unwrap_err();
    held.complete();
    drop((first.ticket().await.unwrap(), second.ticket().await.unwrap()));
    assert!(tracker.open_in(&orders, A).is_ok());
    assert!(tracker.state.lock().windows.is_empty(), "completed writes leave no state");
}

/// A caller that writes again right after its response must not take the room it just freed.
#[tokio::test]
async fn waiting_writes_proceed_in_fifo_order() {
    let tracker = InflightWrites::with_window_max(2);
    let orders: Arc<str> = "orders".into();
    let held = [(); 2].map(|()| tracker.open_in(&orders, A).unwrap());
    let [unpolled, cancelled, third, fourth] = [(); 4].map(|()| tracker.open_in(&orders, A).unwrap_err().0);
    drop(cancelled);
    drop(held);
    let third = third.ticket().await.unwrap();
    let WindowFull(last) = tracker.open_in(&orders, A).unwrap_err();
    third.complete();
    assert_eq!(lowest(&tracker, A), 3, "an unpolled waiter holds its slot");
    drop(unpolled);
    drop((fourth.ticket().await.unwrap(), last.ticket().await.unwrap()));
    assert!(tracker.state.lock().open.is_empty() && tracker.state.lock().windows.is_empty());
}

#[tokio::test]
async fn map_change_cancels_waiters() {
    let tracker = InflightWrites::with_window_max(1);
    let orders: Arc<str> = "orders".into();
    let _held = tracker.open_in(&orders, A).unwrap();
    let WindowFull(waiting) = tracker.open_in(&orders, A).unwrap_err();
    tracker.unassign("orders");
    assert!(waiting.ticket().await.is_none());
}

proptest! {
    #[test]
    fn window_never_exceeds_its_limit(
        steps in prop::collection::vec((0..8_u8, any::<u8>(), 1..3_u64), 1..300),
    ) {
        let tracker = InflightWrites::with_window_max(5);
        let orders: Arc<str> = "orders".into();
        let mut open: Vec<(Ticket, u64)> = Vec::new();
        let mut sent: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
        for (step, which, shard) in steps {
            let at = usize::from(which) % open.len().max(1);
            match step {
                0..=4 => if let Ok(ticket) = tracker.open_in(&orders, ShardId(shard)) {
                    sent.entry(shard).or_default().insert(ticket.sequence());
                    open.push((ticket, shard));
                },
                5 | 6 if !open.is_empty() => drop(open.swap_remove(at)),
                7 => {
                    // The map was refreshed and is unchanged.
                    tracker.unassign("orders");
                    if let Some((ticket, shard)) = open.get(at) {
                        ticket.assign(&orders, ShardId(*shard));
                    }
                }
                _ => {}
            }
            for (shard, sent) in &sent {
                let own = open.iter().filter(|(_, assigned)| assigned == shard);
                let oldest = own.map(|(ticket, _)| ticket.sequence()).min();
                let in_window = oldest.map_or(0, |oldest| sent.range(oldest..).count());
                prop_assert!(in_window <= 5, "{in_window} in shard {shard}");
            }
        }
        open.clear();
        prop_assert!(tracker.state.lock().windows.is_empty());
    }

    #[test]
    fn watermark_never_passes_a_sequence_that_may_be_sent(
        steps in prop::collection::vec((0..6_u8, any::<u8>(), 1..4_u64), 1..200),
    ) {
        let tracker = InflightWrites::new();
        let orders: Arc<str> = "orders".into();
        let mut open: Vec<(Ticket, Option<u64>)> = Vec::new();
        let mut given = 0;
        for (step, which, shard) in steps {
            let at = usize::from(which) % open.len().max(1);
            match step {
                0 | 1 => {
                    open.push((tracker.open_unassigned(), None));
                    given += 1;
                }
                2 | 3 if !open.is_empty() => {
                    open[at].0.assign(&orders, ShardId(shard));
                    open[at].1 = Some(shard);
                }
                4 if !open.is_empty() => drop(open.swap_remove(at)),
                5 => {
                    tracker.unassign("orders");
                    open.iter_mut().for_each(|(_, shard)| *shard = None);
                }
                _ => {}
            }
            for shard in 1..4 {
                let may_go = open.iter().filter(|(_, assigned)| assigned.is_none_or(|assigned| assigned == shard));
                let expected = may_go.map(|(ticket, _)| ticket.sequence()).min().unwrap_or(given + 1);
                prop_assert_eq!(lowest(&tracker, ShardId(shard)), expected);
            }
            let all = open.iter().map(|(ticket, _)| ticket.sequence()).min().unwrap_or(given + 1);
            prop_assert_eq!(tracker.watermark(None).lowest, all);
        }
    }
}
