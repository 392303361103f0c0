//! Admission control: a coordinator runs only as many transactions as finish in time, and refuses the rest before they
//! have any effect.
//!
//! By Little's law, a transaction takes about `T` if as many run at once as have finished in the last `T`. So each one
//! that finishes raises the limit by one, for a quarter of its time limit or [`TARGET_LATENCY_MAX`]. After a stall the
//! limit is at its minimum, and doubles with each round trip.
//!
//! The others wait in a queue, oldest first. Once the oldest has waited long, the newest goes first (adaptive LIFO):
//! otherwise all would start with little time left.
//!
//! A transaction that waits for a lock, or for a shard that is down, uses no capacity and must not keep others out. It
//! stops counting if a much quicker one has overtaken it, or after [`COUNTED_FOR_MAX`]. To make overtaking possible,
//! one transaction may always run in each *lane*, which is a hash of its shards.
//!
//! **Invariant.** A transaction that is admitted has at least half of its time left.

use super::TxnError;
use kvorum_api::{Effect, Refused, ShardId};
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

/// The latency that the limit aims at, however long the time limit.
const TARGET_LATENCY_MAX: Duration = Duration::from_millis(500);

/// The longest that a finished transaction raises the limit, on slow links. It must be below [`COUNTED_FOR_MAX`], or
/// slow transactions would stop counting as fast as new ones arrive, and the backlog would grow without bound.
const CREDIT_TIME_MAX: Duration = Duration::from_millis(750);

/// The longest that a running transaction counts.
const COUNTED_FOR_MAX: Duration = Duration::from_secs(1);

/// A transaction is blocked if it has run this many times as long as one that overtook it, and for the minimum.
const BLOCKED_FACTOR: u32 = 4;
const BLOCKED_AFTER_MIN: Duration = Duration::from_millis(50);

const LANES: u64 = 64;

/// How long the lowest latency is remembered.
const QUICKEST_FOR: Duration = Duration::from_secs(10);

const LIMIT: &str = "running_transactions";

/// Which transactions go first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    New,
    /// A later step of work that was admitted, such as taking a lock under a new lease, or the repeat of a transaction
    /// whose outcome is unknown. A refusal would waste the earlier steps, or leave the doubt.
    Continuation,
    /// It never waits, because it frees what others wait for or keeps a lease alive. It counts all the same, so that
    /// no more leases are granted than can be served.
    Exempt,
}

#[derive(Default)]
pub(super) struct Admission(Mutex<State>);

#[derive(Default)]
struct State {
    last_ticket: u64,
    /// When each transaction that counts was admitted, in that order, and its lane.
    running: BTreeMap<u64, (Instant, u64)>,
    /// How many of those each lane has.
    lanes: BTreeMap<u64, usize>,
    /// The lowest recent latency, and when it is forgotten.
    quickest: Option<(Duration, Instant)>,
    /// The ticket of the last one that finished, and the age at which those before it are blocked.
    overtaken: (u64, Duration),
    last_finished: Option<Instant>,
    /// When each raise of the limit ends.
    credits: BinaryHeap<Reverse<Instant>>,
    /// In the order of arrival.
    new: BTreeMap<u64, Waiter>,
    continuations: BTreeMap<u64, Waiter>,
}

struct Waiter {
    lane: u64,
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
    priority: Priority,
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
        let is_blocked = |(ticket, (since, _)): &(&u64, &(Instant, u64))| {
            *since + COUNTED_FOR_MAX <= now || **ticket < overtaker && *since + blocked_after <= now
        };
        while let Some(ticket) = self.running.first_key_value().filter(is_blocked).map(|(ticket, _)| *ticket) {
            self.uncount(ticket);
        }
    }

    fn start(&mut self, waiter: Waiter, now: Instant) {
        let ticket = self.next_ticket();
        if waiter.admitted.send(ticket).is_ok() {
            self.running.insert(ticket, (now, waiter.lane));
            *self.lanes.entry(waiter.lane).or_default() += 1;
        }
    }

    fn uncount(&mut self, ticket: u64) {
        if let Some((_, lane)) = self.running.remove(&ticket) {
            self.lanes.entry(lane).and_modify(|count| *count -= 1);
        }
    }

    /// Counts a latency, and returns the lowest recent one.
    fn quickest(&mut self, took: Duration, now: Instant) -> Duration {
        let known = self.quickest.filter(|(quickest, until)| *quickest < took && now < *until);
        self.quickest.insert(known.unwrap_or((took, now + QUICKEST_FOR))).0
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
            self.start(waiter, now);
        }
    }
}

impl Admission {
    /// Waits until a transaction may run.
    pub(super) async fn admit(
        self: &Arc<Self>,
        priority: Priority,
        shards: &[ShardId],
        deadline: Instant,
    ) -> Result<Slot, TxnError> {
        let now = Instant::now();
        let time_limit = deadline.saturating_duration_since(now);
        let (sender, admitted) = oneshot::channel();
        let lane = shards.iter().fold(0, |hash, shard| (hash * 11 + shard.0 % LANES) % LANES);
        let ticket = self.enqueue(priority, Waiter { lane, overdue_at: now + time_limit / 4, admitted: sender }, now);
        let credit_time = TARGET_LATENCY_MAX.min(time_limit / 4);
        let mut slot = Slot {
            admission: self.clone(),
            ticket,
            admitted,
            admitted_at: now,
            priority,
            credit_time,
            has_finished: false,
        };
        if let Ok(ticket) = slot.admitted.try_recv() {
            slot.ticket = ticket;
            return Ok(slot);
        }
        let refuse_at = now + time_limit / 2;
        if let Ok(Ok(ticket)) = timeout_at(refuse_at, &mut slot.admitted).await {
            slot.ticket = ticket;
            slot.admitted_at = Instant::now();
            // After a pause of the process, the slot can come before the timer.
            if slot.admitted_at <= refuse_at {
                return Ok(slot);
            }
        }
        Err(self.refusal())
    }

    /// Whether a transaction has finished after `since`. A delay is then a backlog, and not an outage of this node.
    pub(super) fn has_finished_since(&self, since: Instant) -> bool {
        self.0.lock().last_finished.is_some_and(|finished| finished > since)
    }

    /// A node on which nothing finishes may be cut off, so its callers must try another and not wait for it.
    fn refusal(&self) -> TxnError {
        let max = self.0.lock().limit();
        if max > RUNNING_MIN {
            return Refused::Overloaded { limit: LIMIT, max: max as u64 }.into();
        }
        let why = format!("the node is at its limit {LIMIT} of {max}, and none has finished lately: try another node");
        TxnError::Unavailable { why, effect: Effect::None }
    }

    fn enqueue(&self, priority: Priority, waiter: Waiter, now: Instant) -> u64 {
        let mut state = self.0.lock();
        let ticket = state.next_ticket();
        if priority == Priority::Exempt || state.lanes.get(&waiter.lane).is_none_or(|count| *count == 0) {
            state.start(waiter, now);
            return ticket;
        }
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
        state.uncount(ticket);
        if self.has_finished {
            let took = now.saturating_duration_since(self.admitted_at);
            state.last_finished = Some(now);
            // A keep-alive is much quicker than other transactions even when none is blocked.
            if self.priority != Priority::Exempt {
                state.overtaken = (ticket, BLOCKED_AFTER_MIN.max(took * BLOCKED_FACTOR));
            }
            // Where even the quickest is slow, the cause is a link or a disk, and a lower limit would not help.
            let credit_time = self.credit_time.max(state.quickest(took, now) * 3 / 2).min(CREDIT_TIME_MAX);
            if state.limit() < RUNNING_MAX {
                state.credits.push(Reverse(now + credit_time));
            }
        }
        state.dispatch(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use tokio::{
        sync::Semaphore,
        time::{sleep, sleep_until},
    };

    const TIME_LIMIT: Duration = Duration::from_secs(2);

    /// Runs `work` at `at_ms`. Returns its latency, or `None` if it was refused.
    async fn run(admission: &Arc<Admission>, priority: Priority, at_ms: u64, work: impl Future) -> Option<Duration> {
        sleep(Duration::from_millis(at_ms)).await;
        let began = Instant::now();
        match admission.admit(priority, &[], began + TIME_LIMIT).await {
            Ok(slot) => {
                if timeout_at(began + TIME_LIMIT, work).await.is_ok() {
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

    /// The server finishes 250 steps a second, and each admitted caller needs four: three times what it can serve.
    #[tokio::test(start_paused = true)]
    async fn long_time_limits_and_exempt_steps_build_no_backlog() {
        let admission = Arc::<Admission>::default();
        let server = Semaphore::new(1);
        let caller = async |number: u64| {
            sleep(Duration::from_micros(number * 5_333)).await;
            for priority in [Priority::New, Priority::Exempt, Priority::Exempt, Priority::Exempt] {
                let slot = admission.admit(priority, &[], Instant::now() + 5 * TIME_LIMIT).await.ok()?;
                let _turn = server.acquire().await;
                sleep(Duration::from_millis(4)).await;
                slot.finish();
            }
            Some(())
        };
        let began = Instant::now();
        let served = join_all((0..3_750).map(caller)).await.into_iter().flatten().count();
        assert!(served >= 1_200, "{served}");
        // The callers arrive for 20 s, and the last may wait for 5 s.
        assert!(began.elapsed() < Duration::from_secs(28), "{:?}", began.elapsed());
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
    async fn rare_transaction_passes_a_flood_for_another_shard_whose_callers_are_sent_elsewhere() {
        let admission = Arc::<Admission>::default();
        let admit = |shard| {
            let admission = admission.clone();
            async move { admission.admit(Priority::New, &[ShardId(shard)], Instant::now() + TIME_LIMIT).await }
        };
        let began = Instant::now();
        let rare = async {
            sleep(Duration::from_millis(100)).await;
            assert!(admit(2).await.is_ok());
            began.elapsed()
        };
        let (flood, admitted_after) = tokio::join!(join_all((0..500).map(|_| admit(1))), rare);
        assert_eq!(admitted_after, Duration::from_millis(100));
        assert!(matches!(flood[250], Err(TxnError::Unavailable { effect: Effect::None, .. })));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_links_do_not_cap_the_rate() {
        let admission = Arc::default();
        let work = || async { sleep(Duration::from_millis(800)).await };
        let latencies = join_all((0..6_000).map(|number| run(&admission, Priority::New, number * 5, work()))).await;
        assert!(latencies[4_000..].iter().all(Option::is_some));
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
            run(&admission, Priority::Exempt, 100, slow()),
        );
        assert_eq!((continuation, exempt), (Some(Duration::from_millis(300)), Some(Duration::from_millis(400))));
    }
}
