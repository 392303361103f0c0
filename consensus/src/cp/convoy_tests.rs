//! Convoys against a processor whose lulls come when they are told to.

use super::*;
use futures::future::join_all;
use tokio::time::sleep;

const MS: Duration = Duration::from_millis(1);

/// A lull that never comes.
const NEVER: Duration = Duration::from_secs(60);

/// Convoys of a node with a crowd of busy shards, whose processor takes `lull` to come to one.
fn crowded(lull: Duration, timing: Timing) -> (Arc<Convoys>, Vec<Busy>) {
    let scarce = Processor::new(move |_| Box::pin(sleep(lull)));
    let convoys = Convoys::new(if lull.is_zero() { Processor::idle() } else { scarce }, &timing);
    let busy = (0..CROWD).map(|_| convoys.busy()).collect();
    (convoys, busy)
}

/// The same after many convoys, each answered after 5 ms.
async fn running(lull: Duration) -> (Arc<Convoys>, Vec<Busy>) {
    let (convoys, busy) = crowded(lull, Timing::default());
    for _ in 0..60 {
        travel(&convoys, 100, 5 * MS).await;
    }
    (convoys, busy)
}

/// One entry from boarding to its answer, `takes` after it has left; gives how long it waited.
async fn travel(convoys: &Arc<Convoys>, commands: usize, takes: Duration) -> Duration {
    let (place, waited) = board(convoys, 0).await;
    place.carries(commands);
    sleep(takes).await;
    waited
}

/// Boards after so many milliseconds; gives the place, and when it left, counted from now.
async fn board(convoys: &Arc<Convoys>, after_ms: u32) -> (Place, Duration) {
    let began = Instant::now();
    sleep(after_ms * MS).await;
    (convoys.board().await, began.elapsed())
}

#[tokio::test(start_paused = true)]
async fn whoever_comes_before_the_lull_leaves_together() {
    let (convoys, _busy) = running(3 * MS).await;
    let left = join_all([0, 1, 2].map(|after_ms| board(&convoys, after_ms))).await;
    assert!(left.iter().all(|(place, at)| place.number == 61 && *at == 3 * MS));
    left[0].0.carries(100);
    let answered = async {
        sleep(5 * MS).await;
        drop(left);
    };
    let ((), (next, at)) = tokio::join!(answered, board(&convoys, 0));
    assert_eq!((next.number, at), (62, 8 * MS), "after the answers, and a lull");
}

#[tokio::test(start_paused = true)]
async fn nobody_waits_without_a_crowd_or_with_time_to_spare() {
    let (convoys, mut busy) = crowded(3 * MS, Timing::default());
    assert!(convoys.are_wanted());
    busy.pop();
    assert!(!convoys.are_wanted());
    let (convoys, _busy) = crowded(3 * MS, Timing { convoy_wait_max: Duration::ZERO, ..Timing::default() });
    assert!(!convoys.are_wanted());

    let (convoys, _busy) = crowded(Duration::ZERO, Timing::default());
    let (_unanswered, at) = board(&convoys, 0).await;
    assert_eq!((at, convoys.are_wanted(), convoys.leg()), (Duration::ZERO, false, None));
    sleep(CALM_FOR).await;
    assert!(convoys.are_wanted(), "it is asked again");
    assert_eq!(board(&convoys, 0).await.1, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn convoys_end_when_the_crowd_has_gone() {
    let (convoys, busy) = running(2 * MS).await;
    drop(busy);
    for _ in 0..THIN_MAX {
        assert!(convoys.are_wanted());
        travel(&convoys, 100, 5 * MS).await;
    }
    assert!(!convoys.are_wanted());
}

/// Rule G23.
#[tokio::test(start_paused = true)]
async fn an_entry_without_an_answer_or_a_processor_without_a_lull_holds_nobody_for_long() {
    let (convoys, _busy) = running(2 * MS).await;
    let (never_answered, _) = board(&convoys, 0).await;
    never_answered.carries(100);
    assert_eq!(travel(&convoys, 100, 5 * MS).await, (LULLS_FOR_ANSWERS + 1) * 2 * MS);
    assert_eq!(travel(&convoys, 100, 5 * MS).await, 2 * MS, "it is waited for once");

    let (convoys, _busy) = crowded(NEVER, Timing::default());
    assert_eq!(travel(&convoys, 100, 5 * MS).await, MS, "one look, as short as a timer can be");
    assert_eq!(travel(&convoys, 100, 40 * MS).await, 5 * MS, "as long as the last one took");
    assert_eq!(travel(&convoys, 7, 40 * MS).await, Timing::default().convoy_wait_max);
    assert_eq!(travel(&convoys, 7, 40 * MS).await, 7 * WAIT_PER_COMMAND, "few commands wait little");
}

#[tokio::test(start_paused = true)]
async fn another_sees_the_convoy_off_when_the_first_goes_away() {
    let (convoys, _busy) = running(3 * MS).await;
    let (gone, (place, at)) = tokio::join!(timeout(2 * MS, convoys.board()), board(&convoys, 1));
    assert!(gone.is_err());
    assert_eq!((place.number, at), (61, 5 * MS));
}

#[tokio::test(start_paused = true)]
async fn legs_are_several_convoys_long_and_end_with_them() {
    let (convoys, _busy) = running(2 * MS).await;
    let first = convoys.leg().unwrap();
    for _ in 0..12 {
        travel(&convoys, 100, 5 * MS).await;
    }
    assert_eq!(convoys.leg(), Some(first + 3), "four convoys of 7 ms are two thirds of a rest");
    sleep(2 * Timing::default().convoy_wait_max).await;
    assert_eq!(convoys.leg(), None);
}
