//! Admission control: a coordinator runs only as many transactions as finish in time, and refuses the rest before they
//! have any effect.
//!
//! By Little's law, a transaction takes about `T` if as many run at once as have finished in the last `T`. So each one
//! that finishes raises the limit by one, for a quarter of its time limit. After a stall the limit is at its minimum,
//! and doubles with each round trip.
//!
//! The others wait in a queue, oldest first. Once the oldest has waited long, the newest goes first (adaptive LIFO):
//! otherwise all would start with little time left.
//!
//! A transaction that waits for a lock, or for a shard that is down, uses no capacity and must not keep others out. It
//! stops counting if a much quicker one has overtaken it, or after [`COUNTED_FOR_MAX`].
//!
//! **Invariant.** A transaction that is admitted has at least half of its time left.

use super::TxnError;
use kvorum_api::Refused;
use parking_lot::Mutex;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};

/// The limit of a coordinator in which nothing has finished lately.
const RUNNING_MIN: usize = 32;

/// More would add conflicts, and no throughput.
const RUNNING_MAX: usize = 1_024;

/// Each holds a share of `requests_in_flight_max`, which other requests need too.
const WAITING_MAX: usize = 4_096;

/// The longest that a finished transaction raises the limit, whatever its time limit.
const CREDIT_TIME_MAX: Duration = Duration::from_secs(1);

/// The longest that a running transaction counts.
const COUNTED_FOR_MAX: Duration = Duration::from_secs(1);

/// A transaction is blocked if it has run this many times as long as one that overtook it, and for the minimum.
const BLOCKED_FACTOR: u32 = 4;
const BLOCKED_AFTER_MIN: Duration = Duration::from_millis(50);

/// Which transactions go first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    New,
    /// A later step of work that was admitted, such as taking a lock under a new lease. A refusal wastes the others.
    Continuation,
    /// It is not limited, because it frees what others wait for or keeps a lease alive.
    Exempt,
}

#[derive(Default)]
pub(super) struct Admission(Mutex<State>);

#[derive(Default)]
struct State {
    last_ticket: u64,
    /// When each transaction that counts was admitted, in that order.
    running: BTreeMap<u64, Instant>,
    /// The ticket of the last one that finished, and the age at which those before it are blocked.
    overtaken: (u64, Duration),
    /// When each raise of the limit ends.
    credits: BinaryHeap<Reverse<Instant>>,
    /// In the order of arrival.
    new: BTreeMap<u64, Waiter>,
    continuations: BTreeMap<u64, Waiter>,
}

struct Waiter {
    /// From then on the queue is a standing one.
    overdue_at: Instant,
    /// Gets its ticket among the running ones.
    admitted: oneshot::Sender<u64>,
}

/// A place in the queue, and then among the running transactions. It is given up on drop.
pub struct Slot {
    admission: Arc<Admission>,
    ticket: u64,
    admitted: oneshot::Receiver<u64>,
    admitted_at: Instant,
    credit_time: Duration,
    has_finished: bool,
}

impl State {
    fn next_ticket(&mut self) -> u64 {
        self.last_ticket += 1;
        self.last_ticket
    }

    fn limit(&self) -> usize {
        RUNNING_MIN + self.credits.len()
    }

    fn uncount_blocked(&mut self, now: Instant) {
        let (overtaker, blocked_after) = self.overtaken;
        let is_blocked = |(ticket, since): (&u64, &Instant)| {
            *since + COUNTED_FOR_MAX <= now || *ticket < overtaker && *since + blocked_after <= now
        };
        while self.running.first_key_value().is_some_and(is_blocked) {
            self.running.pop_first();
        }
    }

    fn next_waiter(&mut self, now: Instant) -> Option<Waiter> {
        let queue = if self.continuations.is_empty() { &mut self.new } else { &mut self.continuations };
        let is_standing = queue.first_key_value()?.1.overdue_at <= now;
        let (_, waiter) = if is_standing { queue.pop_last()? } else { queue.pop_first()? };
        Some(waiter)
    }

    /// Admits as many waiters as there is room for.
    fn dispatch(&mut self, now: Instant) {
        while self.credits.peek().is_some_and(|Reverse(ends_at)| *ends_at <= now) {
            self.credits.pop();
        }
        self.uncount_blocked(now);
        while self.running.len() < self.limit()
            && let Some(waiter) = self.next_waiter(now)
        {
            let ticket = self.next_ticket();
            if waiter.admitted.send(ticket).is_ok() {
                self.running.insert(ticket, now);
            }
        }
    }
}

impl Admission {
    /// Waits until a transaction may run. One that is exempt gets no slot.
    pub(super) async fn admit(
        self: &Arc<Self>,
        priority: Priority,
        deadline: Instant,
    ) -> Result<Option<Slot>, TxnError> {
        if priority == Priority::Exempt {
            return Ok(None);
        }
        let now = Instant::now();
        let time_limit = deadline.saturating_duration_since(now);
        let (sender, admitted) = oneshot::channel();
        let ticket = self.enqueue(priority, Waiter { overdue_at: now + time_limit / 4, admitted: sender }, now);
        let credit_time = CREDIT_TIME_MAX.min(time_limit / 4);
        let mut slot =
            Slot { admission: self.clone(), ticket, admitted, admitted_at: now, credit_time, has_finished: false };
        if let Ok(ticket) = slot.admitted.try_recv() {
            slot.ticket = ticket;
            return Ok(Some(slot));
        }
        let refuse_at = now + time_limit / 2;
        if let Ok(Ok(ticket)) = timeout_at(refuse_at, &mut slot.admitted).await {
            slot.ticket = ticket;
            slot.admitted_at = Instant::now();
            // After a pause of the process, the slot can come before the timer.
            if slot.admitted_at <= refuse_at {
                return Ok(Some(slot));
            }
        }
        let max = self.0.lock().limit() as u64;
        Err(Refused::Overloaded { limit: "running_transactions", max }.into())
    }

    fn enqueue(&self, priority: Priority, waiter: Waiter, now: Instant) -> u64 {
        let mut state = self.0.lock();
        let ticket = state.next_ticket();
        let queue = if priority == Priority::New { &mut state.new } else { &mut state.continuations };
        if queue.len() >= WAITING_MAX {
            queue.pop_first();
        }
        queue.insert(ticket, waiter);
        state.dispatch(now);
        ticket
    }

    /// Admits waiters in place of transactions that no longer count. Call it several times a second.
    pub(super) fn maintain(&self) {
        self.0.lock().dispatch(Instant::now());
    }
}

impl Slot {
    /// Ends a transaction that has its outcome.
    pub fn finish(mut self) {
        self.has_finished = true;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let now = Instant::now();
        let mut state = self.admission.0.lock();
        // It may have been admitted just as its caller left.
        let ticket = self.admitted.try_recv().unwrap_or(self.ticket);
        state.new.remove(&ticket);
        state.continuations.remove(&ticket);
        state.running.remove(&ticket);
        if self.has_finished {
            let took = now.saturating_duration_since(self.admitted_at);
            state.overtaken = (ticket, BLOCKED_AFTER_MIN.max(took * BLOCKED_FACTOR));
            if state.limit() < RUNNING_MAX {
                state.credits.push(Reverse(now + self.credit_time));
            }
        }
        state.dispatch(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use kvorum_api::Effect;
    use tokio::{
        sync::Semaphore,
        time::{sleep, sleep_until},
    };

    const TIME_LIMIT: Duration = Duration::from_secs(2);

    /// Runs `work` at `at_ms`. Returns its latency, or `None` if it was refused.
    async fn run(admission: &Arc<Admission>, priority: Priority, at_ms: u64, work: impl Future) -> Option<Duration> {
        sleep(Duration::from_millis(at_ms)).await;
        let began = Instant::now();
        match admission.admit(priority, began + TIME_LIMIT).await {
            Ok(slot) => {
                if timeout_at(began + TIME_LIMIT, work).await.is_ok()
                    && let Some(slot) = slot
                {
                    slot.finish();
                }
                Some(began.elapsed())
            }
            Err(error) => {
                assert_eq!(error.effect(), Effect::None);
                None
            }
        }
    }

    /// The server finishes 250 a second. It gets three times that for ten seconds, and then half.
    #[tokio::test(start_paused = true)]
    async fn overload_keeps_the_rate_and_ends_with_its_cause() {
        let admission = Arc::default();
        let server = Semaphore::new(1);
        let serve = || async {
            let _turn = server.acquire().await;
            sleep(Duration::from_millis(4)).await;
        };
        let arrivals = (0..7_500).map(|number| number * 4 / 3).chain((10_000..14_000).step_by(8));
        let latencies = join_all(arrivals.map(|at_ms| run(&admission, Priority::New, at_ms, serve()))).await;
        assert!(latencies.iter().flatten().all(|latency| *latency < TIME_LIMIT));
        assert!(latencies[..7_500].iter().flatten().count() >= 2_400);
        assert!(latencies.iter().rev().take(100).all(|latency| *latency == Some(Duration::from_millis(4))));
        assert!(admission.0.lock().running.is_empty());
    }

    /// Nine of ten go to a shard that is down.
    #[tokio::test(start_paused = true)]
    async fn blocked_transactions_keep_no_others_out() {
        let admission = Arc::default();
        let work = |number: u64| sleep(Duration::from_millis(if number.is_multiple_of(10) { 5 } else { 60_000 }));
        let all = (0..5_000).map(|number| run(&admission, Priority::New, number, async move { work(number).await }));
        assert!(join_all(all).await.iter().step_by(10).all(Option::is_some));
    }

    #[tokio::test(start_paused = true)]
    async fn burst_on_long_links_is_served() {
        let admission = Arc::default();
        let work = || async { sleep(Duration::from_millis(200)).await };
        let latencies = join_all((0..500).map(|_| run(&admission, Priority::New, 0, work()))).await;
        assert!(latencies.iter().all(Option::is_some));
    }

    #[tokio::test(start_paused = true)]
    async fn continuation_goes_first_and_exempt_one_does_not_wait() {
        let admission = Arc::default();
        let began = Instant::now();
        let stall = || sleep_until(began + Duration::from_millis(400));
        let slow = || async { sleep(Duration::from_millis(400)).await };
        let (_, _, continuation, exempt) = tokio::join!(
            join_all((0..RUNNING_MIN).map(|_| run(&admission, Priority::New, 0, stall()))),
            join_all((0..500).map(|_| run(&admission, Priority::New, 1, slow()))),
            run(&admission, Priority::Continuation, 100, async {}),
            run(&admission, Priority::Exempt, 100, async {}),
        );
        assert_eq!((continuation, exempt), (Some(Duration::from_millis(300)), Some(Duration::ZERO)));
    }
}
