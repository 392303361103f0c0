//! Admission control: only as many transactions run as finish in time, and the rest is refused without effect. A
//! coordinator limits all that reach it. A client limits its own too, because a refusal costs a node about a quarter of
//! a transaction.
//!
//! By Little's law, a transaction takes about `T` if as many run at once as have finished in the last `T`. So each one
//! that finishes earns a *credit*, which raises the limit by one for the target latency. After a stall the limit is at
//! its minimum, and doubles with each round trip.
//!
//! The others wait in a queue, oldest first. Once the oldest has waited long, the newest goes first (adaptive LIFO):
//! otherwise all would start with little time left.
//!
//! A transaction that waits for a lock, or for a shard that is down, uses no capacity and must not keep others out. So
//! each *lane*, which is a hash of a transaction's shards, may always run one more than it has credits. And a
//! transaction stops counting if later ones finish much sooner, or if none has finished for a second.
//!
//! **Invariant.** A transaction that is admitted has at least half of its time left.

use parking_lot::Mutex;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};

/// The name of the limit in errors.
pub const LIMIT: &str = "running_transactions";

/// The default limit while nothing has finished lately.
const RUNNING_MIN: usize = 32;

/// More would add conflicts, and no throughput.
const RUNNING_MAX: usize = 1_024;

/// On a node, each holds a share of `requests_in_flight_max`, which other requests need too.
const WAITING_MAX: usize = 4_096;

/// The latency that the limit aims at, unless that is more than a quarter of the time limit.
const TARGET_LATENCY: Duration = Duration::from_millis(250);

/// The longest that a credit lasts, on slow links.
const CREDIT_TIME_MAX: Duration = Duration::from_secs(1);

/// If none finishes for this long, the transactions that have run all that time are blocked.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// When a waiter first checks whether running transactions have stopped counting. The interval doubles from there.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(125);

/// A transaction that was overtaken is blocked once it has run this many times the mean latency, and for the minimum.
const BLOCKED_FACTOR: u32 = 4;
const BLOCKED_AFTER_MIN: Duration = Duration::from_millis(50);

/// The mean latency is a moving average over about this many transactions.
const LATENCY_SAMPLES: u32 = 32;

const LANES: u64 = 64;

/// How long the lowest latency is remembered at least.
const QUICKEST_FOR: Duration = Duration::from_secs(10);

/// A transaction was not admitted within half of its time limit.
#[derive(Clone, Copy, Debug)]
pub struct Refusal {
    /// The limit at that moment.
    pub max: usize,
    /// Whether others have finished lately. If not, the cause may be an outage instead of load.
    pub has_progress: bool,
    /// How long it was in the queue.
    pub waited: Duration,
}

/// Which transactions go first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// The first step of its work.
    New,
    /// A later step of work that was admitted, such as taking a lock under a new lease, or the repeat of a transaction
    /// whose outcome is unknown. A refusal would waste the earlier steps, or leave the doubt.
    Continuation,
    /// It never waits, because it frees what others wait for or keeps a lease alive. It counts against new ones, so
    /// that no more leases are granted than can be served.
    Exempt,
}

/// The limit of one coordinator or client.
#[derive(Debug)]
pub struct Admission(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    running_min: usize,
    last_ticket: u64,
    /// The transactions that count, in the order of their admission.
    running: BTreeMap<u64, Running>,
    /// How many of those are exempt.
    exempt: usize,
    lanes: BTreeMap<u64, Lane>,
    /// The lowest recent latency, and when it may be forgotten.
    quickest: Option<(Duration, Instant)>,
    /// `None` until a transaction has finished that was not exempt.
    progress: Option<Progress>,
    /// When each credit ends, and its lane.
    credits: BinaryHeap<Reverse<(Instant, u64)>>,
    /// In the order of arrival.
    new: BTreeMap<u64, Waiter>,
    continuations: BTreeMap<u64, Waiter>,
}

#[derive(Debug, Default)]
struct Lane {
    running: usize,
    credits: usize,
    /// The tickets of its waiters.
    waiting: BTreeSet<u64>,
}

impl Lane {
    fn has_room(&self) -> bool {
        self.running <= self.credits
    }
}

/// The last transaction that has finished, and the mean latency.
#[derive(Clone, Copy, Debug)]
struct Progress {
    ticket: u64,
    finished_at: Instant,
    mean_latency: Duration,
}

#[derive(Debug)]
struct Running {
    since: Instant,
    lane: u64,
    priority: Priority,
}

#[derive(Debug)]
struct Waiter {
    lane: u64,
    priority: Priority,
    /// From then on the queue is a standing one.
    overdue_at: Instant,
    /// Gets its ticket among the running ones.
    admitted: oneshot::Sender<u64>,
}

/// A place in the queue, and then among the running transactions. It is given up on drop.
#[derive(Debug)]
pub struct Slot {
    admission: Arc<Admission>,
    ticket: u64,
    admitted: oneshot::Receiver<u64>,
    asked_at: Instant,
    admitted_at: Instant,
    lane: u64,
    priority: Priority,
    target_latency: Duration,
    has_finished: bool,
}

impl State {
    fn next_ticket(&mut self) -> u64 {
        self.last_ticket += 1;
        self.last_ticket
    }

    fn limit(&self) -> usize {
        self.running_min + self.credits.len()
    }

    fn lane(&mut self, lane: u64) -> &mut Lane {
        self.lanes.entry(lane).or_default()
    }

    fn recent_progress(&self, now: Instant) -> Option<Progress> {
        self.progress.filter(|progress| now < progress.finished_at + SILENCE_MAX)
    }

    /// Ends the credits that are due, and stops counting the blocked transactions.
    fn expire(&mut self, now: Instant) {
        while let Some(Reverse((ends_at, lane))) = self.credits.peek().copied()
            && ends_at <= now
        {
            self.credits.pop();
            self.lane(lane).credits -= 1;
        }
        let (overtaker, blocked_after) = match self.recent_progress(now) {
            Some(progress) => (progress.ticket, BLOCKED_AFTER_MIN.max(progress.mean_latency * BLOCKED_FACTOR)),
            None => (u64::MAX, SILENCE_MAX),
        };
        while let Some((&ticket, oldest)) = self.running.first_key_value()
            && ticket < overtaker
            && oldest.since + blocked_after <= now
        {
            self.uncount(ticket);
        }
    }

    fn start(&mut self, waiter: Waiter, now: Instant) {
        let Waiter { lane, priority, admitted, .. } = waiter;
        let ticket = self.next_ticket();
        if admitted.send(ticket).is_ok() {
            self.running.insert(ticket, Running { since: now, lane, priority });
            self.exempt += usize::from(priority == Priority::Exempt);
            self.lane(lane).running += 1;
        }
    }

    fn uncount(&mut self, ticket: u64) {
        if let Some(Running { lane, priority, .. }) = self.running.remove(&ticket) {
            self.exempt -= usize::from(priority == Priority::Exempt);
            self.lane(lane).running -= 1;
        }
    }

    /// Counts a latency, and returns the lowest recent one. A backlog raises all latencies as a slow link does, so the
    /// lowest may rise only while so few transactions run that there can be no backlog.
    fn quickest(&mut self, took: Duration, now: Instant) -> Duration {
        let is_busy = self.limit() > 2 * self.running_min;
        let known = self.quickest.filter(|(quickest, until)| *quickest < took && (now < *until || is_busy));
        self.quickest.insert(known.unwrap_or((took, now + QUICKEST_FOR))).0
    }

    fn record_finish(&mut self, slot: &Slot, ticket: u64, now: Instant) {
        let took = now.saturating_duration_since(slot.admitted_at);
        // A keep-alive is much quicker than other transactions even when none is blocked.
        if slot.priority != Priority::Exempt {
            let before = self.recent_progress(now).map_or(took, |progress| progress.mean_latency);
            let mean_latency = (before * (LATENCY_SAMPLES - 1) + took) / LATENCY_SAMPLES;
            self.progress = Some(Progress { ticket, finished_at: now, mean_latency });
        }
        // Where even the quickest is slow, the cause is a link or a disk, and a lower limit would not help.
        let credit_time = slot.target_latency.max(self.quickest(took, now) * 3 / 2).min(CREDIT_TIME_MAX);
        if self.limit() < RUNNING_MAX {
            self.credits.push(Reverse((now + credit_time, slot.lane)));
            self.lane(slot.lane).credits += 1;
        }
    }

    fn take_waiter(&mut self, ticket: u64) -> Option<Waiter> {
        let waiter = self.new.remove(&ticket).or_else(|| self.continuations.remove(&ticket))?;
        self.lane(waiter.lane).waiting.remove(&ticket);
        Some(waiter)
    }

    /// The next waiter for which there is room.
    fn next_waiter(&mut self, now: Instant) -> Option<Waiter> {
        let may_start_new = !self.new.is_empty() && self.running.len() < self.limit();
        let may_continue = !self.continuations.is_empty() && self.running.len() - self.exempt < self.limit();
        // While none finishes, the continuations may all be blocked, so they get only every other slot.
        let has_continued = self.running.last_key_value().is_some_and(|(_, last)| last.priority != Priority::New);
        let is_turn_of_new = has_continued && self.recent_progress(now).is_none();
        let queue = if may_start_new && (is_turn_of_new || !may_continue) {
            &self.new
        } else if may_continue {
            &self.continuations
        } else {
            return None;
        };
        let (oldest, waiter) = queue.first_key_value()?;
        let ticket = if waiter.overdue_at <= now { *queue.last_key_value()?.0 } else { *oldest };
        self.take_waiter(ticket)
    }

    /// Admits the waiters of a lane that has room of its own, even if those of blocked lanes came earlier.
    fn dispatch_lane(&mut self, lane: u64, now: Instant) {
        while self.lane(lane).has_room()
            && let Some(ticket) = self.lane(lane).waiting.first().copied()
            && let Some(waiter) = self.take_waiter(ticket)
        {
            self.start(waiter, now);
        }
    }

    /// Admits as many waiters as there is room for.
    fn dispatch(&mut self, now: Instant) {
        self.expire(now);
        while let Some(waiter) = self.next_waiter(now) {
            self.start(waiter, now);
        }
    }
}

impl Default for Admission {
    fn default() -> Self {
        Admission::with_minimum(RUNNING_MIN)
    }
}

impl Admission {
    /// A limit that always lets `running_min` run. Work that is dearer than one transaction needs a lower minimum.
    #[must_use]
    pub fn with_minimum(running_min: usize) -> Self {
        Admission(Mutex::new(State { running_min, ..State::default() }))
    }

    /// Waits until a transaction on the shards with these ids may run.
    ///
    /// # Errors
    /// There was no room for half of `time_limit`, or the queue has overflowed.
    pub async fn admit(
        self: &Arc<Self>,
        priority: Priority,
        shards: impl IntoIterator<Item = u64>,
        time_limit: Duration,
    ) -> Result<Slot, Refusal> {
        let asked_at = Instant::now();
        let (sender, admitted) = oneshot::channel();
        let lane = shards.into_iter().fold(0, |hash, shard| (hash * 11 + shard % LANES) % LANES);
        let waiter = Waiter { lane, priority, overdue_at: asked_at + time_limit / 4, admitted: sender };
        let mut slot = Slot {
            admission: self.clone(),
            ticket: self.enqueue(waiter, asked_at),
            admitted,
            asked_at,
            admitted_at: asked_at,
            lane,
            priority,
            target_latency: TARGET_LATENCY.min(time_limit / 4),
            has_finished: false,
        };
        if let Ok(ticket) = slot.admitted.try_recv() {
            slot.ticket = ticket;
            return Ok(slot);
        }
        let refuse_at = asked_at + time_limit / 2;
        let ticket = self.wait(&mut slot.admitted, refuse_at).await;
        let now = Instant::now();
        if let Some(ticket) = ticket {
            slot.ticket = ticket;
            slot.admitted_at = now;
            // After a pause of the process, the slot can come before the timer.
            if now <= refuse_at {
                return Ok(slot);
            }
        }
        drop(slot);
        let state = self.0.lock();
        Err(Refusal { max: state.limit(), has_progress: state.recent_progress(now).is_some(), waited: now - asked_at })
    }

    /// Whether a transaction has finished after `since`. A delay is then a backlog, and not an outage.
    #[must_use]
    pub fn has_finished_since(&self, since: Instant) -> bool {
        self.0.lock().progress.is_some_and(|progress| progress.finished_at > since)
    }

    fn enqueue(&self, waiter: Waiter, now: Instant) -> u64 {
        let mut state = self.0.lock();
        state.dispatch(now);
        let ticket = state.next_ticket();
        if waiter.priority == Priority::Exempt || state.lane(waiter.lane).has_room() {
            state.start(waiter, now);
            return ticket;
        }
        state.lane(waiter.lane).waiting.insert(ticket);
        let queue = if waiter.priority == Priority::New { &mut state.new } else { &mut state.continuations };
        queue.insert(ticket, waiter);
        if queue.len() > WAITING_MAX
            && let Some((&oldest, _)) = queue.first_key_value()
        {
            state.take_waiter(oldest);
        }
        state.dispatch(now);
        ticket
    }

    /// Returns a waiter's ticket among the running ones. While nothing arrives or finishes, only the waiters' own
    /// checks can notice that others have stopped counting.
    async fn wait(&self, admitted: &mut oneshot::Receiver<u64>, until: Instant) -> Option<u64> {
        let mut interval = CHECK_INTERVAL_MIN;
        loop {
            match timeout_at(until.min(Instant::now() + interval), &mut *admitted).await {
                Ok(ticket) => return ticket.ok(),
                Err(_) if Instant::now() >= until => return None,
                Err(_) => self.0.lock().dispatch(Instant::now()),
            }
            interval = SILENCE_MAX.min(interval * 2);
        }
    }
}

impl Slot {
    /// How long it was in the queue.
    #[must_use]
    pub fn waited(&self) -> Duration {
        self.admitted_at - self.asked_at
    }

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
        state.take_waiter(ticket);
        state.uncount(ticket);
        if self.has_finished {
            state.record_finish(self, ticket, now);
        }
        state.dispatch(now);
        state.dispatch_lane(self.lane, now);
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
        let slot = admission.admit(priority, [], TIME_LIMIT).await.ok()?;
        if timeout_at(began + TIME_LIMIT, work).await.is_ok() {
            slot.finish();
        }
        Some(began.elapsed())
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
                let slot = admission.admit(priority, [], 5 * TIME_LIMIT).await.ok()?;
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

    /// Each second, 100 go to a shard that is down, and 100 to one that is far away. Keep-alives finish meanwhile.
    #[tokio::test(start_paused = true)]
    async fn outage_of_one_shard_leaves_room_for_a_slow_one() {
        let admission = Arc::<Admission>::default();
        let caller = async |number: u64| {
            sleep(Duration::from_millis(number / 3 * 10)).await;
            let shard = number % 3;
            let priority = if shard == 2 { Priority::Exempt } else { Priority::New };
            let Ok(slot) = admission.admit(priority, [shard], TIME_LIMIT).await else { return shard == 0 };
            let work = sleep(Duration::from_millis([60_000, 200, 1][shard as usize]));
            if tokio::time::timeout(TIME_LIMIT, work).await.is_ok() {
                slot.finish();
            }
            true
        };
        assert!(join_all((0..3_000).map(caller)).await[900..].iter().all(|is_served| *is_served));
    }

    #[tokio::test(start_paused = true)]
    async fn rare_transaction_passes_a_flood_for_another_shard_whose_callers_are_sent_elsewhere() {
        let admission = Arc::<Admission>::default();
        let admit = |shard| {
            let admission = admission.clone();
            async move { admission.admit(Priority::New, [shard], TIME_LIMIT).await }
        };
        let began = Instant::now();
        let rare = async {
            sleep(Duration::from_millis(100)).await;
            assert!(admit(2).await.is_ok());
            began.elapsed()
        };
        let (flood, admitted_after) = tokio::join!(join_all((0..500).map(|_| admit(1))), rare);
        assert_eq!(admitted_after, Duration::from_millis(100));
        assert!(matches!(flood[250], Err(Refusal { has_progress: false, .. })));
    }

    /// The backlog has no deadline, so it is served oldest first.
    #[tokio::test(start_paused = true)]
    async fn waiters_of_a_healthy_lane_pass_the_backlog_of_a_blocked_one() {
        let admission = Arc::<Admission>::default();
        let admit = |shard| admission.admit(Priority::New, [shard], 1_000 * TIME_LIMIT);
        let healthy = async || {
            let slot = admit(2).await.unwrap();
            sleep(Duration::from_millis(5)).await;
            slot.finish();
        };
        let began = Instant::now();
        tokio::select! {
            biased;
            _ = join_all((0..2_000).map(|_| admit(1))) => panic!("the backlog has not ended"),
            _ = async {
                sleep(Duration::from_millis(10)).await;
                join_all((0..3).map(|_| healthy())).await
            } => assert_eq!(began.elapsed(), Duration::from_millis(20)),
        }
    }

    /// A hundred reservations a second wait for a locked key.
    #[tokio::test(start_paused = true)]
    async fn blocked_continuations_do_not_take_every_slot() {
        let admission = Arc::default();
        let work = |millis| async move { sleep(Duration::from_millis(millis)).await };
        let (_, healthy) = tokio::join!(
            join_all((0..1_000).map(|number| run(&admission, Priority::Continuation, number * 10, work(60_000)))),
            join_all((30..90).map(|number| run(&admission, Priority::New, number * 100, work(5)))),
        );
        let served = healthy.iter().flatten().count();
        assert!(served >= 50, "{served} of 60");
    }

    /// No transaction arrives or finishes that could make room for the waiters.
    #[tokio::test(start_paused = true)]
    async fn waiters_start_when_all_others_are_blocked() {
        let admission = Arc::<Admission>::default();
        let admit = || admission.admit(Priority::New, [], 5 * TIME_LIMIT);
        let slots = join_all((0..2 * RUNNING_MIN).map(|_| admit())).await;
        assert!(slots.iter().all(|slot| slot.as_ref().is_ok_and(|slot| slot.waited() < 2 * SILENCE_MAX)));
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
