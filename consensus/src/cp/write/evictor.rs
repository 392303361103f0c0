//! Eviction by use on a shard's leader: walks the rows for the coldest, and proposes `Evict`.
//!
//! A write that does not fit runs the eviction itself. The group's evictor task evicts ahead of the writes, shrinks the
//! shard to a lowered share, and measures how cold the rows are.
//!
//! **Invariant.** Nothing runs without a request, and any step may be cancelled. A failure refuses no write: apply then
//! evicts by expiry.

use super::path::WritePath;
use crate::cp::state::GroupState;
use bytes::Bytes;
use kvorum_storage::{
    Outcome,
    command::Command,
    cp_shard::Room,
    eviction::{ColdRows, Page, Victim, Walk},
};
use parking_lot::Mutex;
use std::{mem, sync::Arc, time::Duration};
use tokio::{
    sync::Notify,
    task::yield_now,
    time::{Instant, timeout_at},
};

const EVICT_TIMEOUT: Duration = Duration::from_secs(5);

/// An eviction for writes frees this fraction of the share more than it must, so that one `Evict` entry makes room for
/// many writes.
const SLACK_DIVISOR: u64 = 32;
const SLACK_BYTES_MAX: u64 = 1 << 20;

/// The task keeps this fraction of the share free, so that writes need not wait. A margin below the minimum would not
/// last for one commit, so a small shard has none.
const MARGIN_DIVISOR: u64 = 128;
const MARGIN_BYTES_MIN: u64 = 64 << 10;

/// The first walk begins when the free bytes have fallen to this many margins.
const FIRST_WALK_MARGINS: u64 = 8;

/// A shard with a margin is *sparse* if less than this fraction of its bytes is evictable. Its walks read far more than
/// they list, so each is followed by a pause, and no write waits for one.
const SPARSE_DIVISOR: u64 = 16;

/// A walk that found too little is not repeated for this many times its duration, nor within the minimum.
const PAUSE_WALKS: u32 = 20;
const PAUSE_MIN: Duration = Duration::from_millis(100);

/// The pause after a walk that only measures, as a multiple of its duration and as a minimum. The next measurement also
/// waits for a quarter of the coldest rows' age.
const MEASURE_WALKS: u32 = 100;
const MEASURE_INTERVAL_MIN: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
enum Goal {
    /// This many bytes are free. Nothing is evicted if that cannot be reached.
    Free(u64),
    /// The shard is within its share, or as near as it can be.
    Shrunk,
}

/// What the task is asked to do.
#[derive(Default)]
struct Requests {
    shrink: bool,
    free_bytes: u64,
    measure: bool,
}

#[derive(Default)]
struct Schedule {
    requests: Requests,
    /// True from the time a write times out waiting for an eviction until the task has caught up. Writes do not wait
    /// for evictions meanwhile.
    is_behind: bool,
    /// Whether the last walk found the shard sparse: see [`SPARSE_DIVISOR`].
    is_sparse: bool,
    /// No walk for an eviction begins before this.
    paused_until: Option<Instant>,
    /// The earliest time of the next walk that only measures; `None` before the first walk.
    next_measurement: Option<Instant>,
}

impl Schedule {
    fn pause_after(&mut self, walk: Duration) {
        self.paused_until = Some(Instant::now() + PAUSE_MIN.max(PAUSE_WALKS * walk));
    }
}

#[derive(Default)]
struct Search {
    walk: Walk,
    cold: ColdRows,
}

#[derive(Default)]
pub(crate) struct Evictor {
    search: tokio::sync::Mutex<Search>,
    schedule: Mutex<Schedule>,
    requested: Notify,
}

/// The group's task. Runs until it is aborted.
pub(crate) async fn run_evictor(writes: Arc<WritePath>) {
    loop {
        writes.evictor.requested.notified().await;
        Box::pin(writes.evictor.serve_requests(&writes)).await;
    }
}

pub(super) fn slack_bytes(room: Room) -> u64 {
    SLACK_BYTES_MAX.min(room.share / SLACK_DIVISOR)
}

fn has_margin(share: u64) -> bool {
    share / MARGIN_DIVISOR >= MARGIN_BYTES_MIN
}

impl Evictor {
    pub(super) fn request_shrink(&self) {
        self.request(|requests| requests.shrink = true);
    }

    /// Lets walks begin again at once. Called after new settings, under which other rows may be evictable.
    pub(super) fn end_pause(&self) {
        self.schedule.lock().paused_until = None;
    }

    /// Has the ages of the rows measured, unless the last measurement is recent.
    pub(crate) fn request_measurement(&self) {
        self.request(|requests| requests.measure = true);
    }

    /// Requests an eviction or a first walk before writes have to wait for one. `free_bytes` is what the shard will
    /// have free after its admitted writes.
    pub(super) fn keep_margin(&self, room: Room, free_bytes: u64, may_evict: impl FnOnce() -> bool) {
        let margin = room.share / MARGIN_DIVISOR;
        if !has_margin(room.share) || free_bytes > FIRST_WALK_MARGINS * margin {
            return;
        }
        let has_walked = self.schedule.lock().next_measurement.is_some();
        if room.free < margin && may_evict() {
            self.request(|requests| requests.free_bytes = margin);
        } else if !has_walked {
            self.request_measurement();
        }
    }

    pub(super) fn is_worth_waiting_for(&self, room: Room) -> bool {
        let schedule = self.schedule.lock();
        !(schedule.is_behind || (schedule.is_sparse && has_margin(room.share)))
    }

    /// Evicts until `bytes` are free, and returns whether they are. At the deadline the task takes over.
    pub(super) async fn make_room(&self, writes: &WritePath, bytes: u64, deadline: Instant) -> bool {
        if let Ok(is_free) = timeout_at(deadline, self.reach(writes, Goal::Free(bytes))).await {
            return is_free;
        }
        self.schedule.lock().is_behind = true;
        self.request(|requests| requests.free_bytes = requests.free_bytes.max(bytes));
        false
    }

    fn request(&self, add: impl FnOnce(&mut Requests)) {
        add(&mut self.schedule.lock().requests);
        self.requested.notify_one();
    }

    fn is_paused(&self) -> bool {
        self.schedule.lock().paused_until.is_some_and(|until| Instant::now() < until)
    }

    async fn serve_requests(&self, writes: &WritePath) {
        let requests = mem::take(&mut self.schedule.lock().requests);
        if requests.shrink {
            self.reach(writes, Goal::Shrunk).await;
        }
        if requests.free_bytes > 0 {
            self.reach(writes, Goal::Free(requests.free_bytes)).await;
        }
        self.schedule.lock().is_behind = false;
        if requests.measure && led_room(&writes.core).is_some() {
            let mut search = self.search.lock().await;
            let is_due = self.schedule.lock().next_measurement.is_none_or(|at| at <= Instant::now());
            if is_due {
                self.walk(&writes.core, &mut search).await;
            }
        }
    }

    /// Walks and evicts until `goal` is reached, and returns whether it is. Gives up when the list from a new walk has
    /// removed no row.
    async fn reach(&self, writes: &WritePath, goal: Goal) -> bool {
        let core = &*writes.core;
        let shard = &core.store.shard;
        let mut search = self.search.lock().await;
        // The duration of the last walk, or `None` once a row from its list has been removed.
        let mut fresh_walk: Option<Duration> = None;
        while let Some(room) = led_room(core) {
            let bytes = match goal {
                Goal::Shrunk if room.excess == 0 => return true,
                Goal::Shrunk => room.excess,
                Goal::Free(bytes) if bytes <= room.free => return true,
                Goal::Free(bytes) => {
                    let missing = room.excess + bytes - room.free;
                    if missing <= search.cold.evictable_bytes { missing + slack_bytes(room) } else { 0 }
                }
            };
            let victims = search.cold.take(&core.context.uses, shard.spec().keyspace, bytes, fresh_walk.is_some());
            if !victims.is_empty() {
                let now_ms = core.context.hlc.physical_ms();
                if let Some(ages) = search.cold.ages(now_ms) {
                    shard.set_measured_ages(now_ms, Some(ages));
                }
                match propose(writes, victims).await {
                    None => return false,
                    Some(0) => {}
                    Some(_) => fresh_walk = None,
                }
            } else if let Some(took) = fresh_walk {
                self.schedule.lock().pause_after(took);
                if matches!(goal, Goal::Shrunk) {
                    // An `Evict` without victims makes apply select rows by expiry. Apply thereby records that nothing
                    // is left to evict, which lets the group hibernate.
                    propose(writes, Vec::new()).await;
                }
                return false;
            } else if self.is_paused() {
                return false;
            } else {
                let took = self.walk(core, &mut search).await;
                fresh_walk = Some(took);
                let mut schedule = self.schedule.lock();
                if schedule.is_sparse && matches!(goal, Goal::Free(_)) {
                    schedule.pause_after(took);
                }
            }
        }
        false
    }

    /// Replaces the list of cold rows, by an empty one if the rows cannot be read. Returns how long it took.
    async fn walk(&self, core: &GroupState, search: &mut Search) -> Duration {
        let started = Instant::now();
        search.cold = loop {
            let (range, now_ms) = search.walk.next_page(core.context.hlc.physical_ms());
            let shard = core.store.shard.clone();
            let context = core.context.clone();
            match core.context.env.blocking.run(move || Page::read(&shard, &context.uses, range, now_ms)).await {
                Ok(page) => match search.walk.add(page) {
                    Some(cold) => break cold,
                    None => yield_now().await,
                },
                Err(error) => {
                    core.store.poison_if_fatal(&error);
                    tracing::debug!(shard = %core.shard_id(), %error, "could not read the rows to evict");
                    search.walk = Walk::default();
                    break ColdRows::default();
                }
            }
        };
        let took = started.elapsed();
        let now_ms = core.context.hlc.physical_ms();
        let ages = search.cold.ages(now_ms);
        core.store.shard.set_measured_ages(now_ms, ages);
        let age = Duration::from_millis(ages.map_or(0, |ages| now_ms - ages.oldest_ms));
        let interval = MEASURE_INTERVAL_MIN.max(MEASURE_WALKS * took).max(age / 4);
        let fill = core.store.shard.bound_fill();
        let mut schedule = self.schedule.lock();
        schedule.next_measurement = Some(started + interval);
        schedule.is_sparse = has_margin(fill.share) && search.cold.evictable_bytes < fill.used / SPARSE_DIVISOR;
        took
    }
}

fn led_room(core: &GroupState) -> Option<Room> {
    core.store.shard.room().filter(|_| core.is_leading())
}

/// Returns how many rows were evicted, or `None` if the proposal failed.
async fn propose(writes: &WritePath, victims: Vec<Victim>) -> Option<u32> {
    let commands = vec![Command::Evict(victims)];
    let result = writes.submit(commands, EVICT_TIMEOUT, Duration::ZERO, &Bytes::new()).await.pop()?;
    match result.map(|applied| applied.outcome) {
        Ok(Outcome::Maintained { removed, .. }) => Some(removed),
        Ok(_) => None,
        Err(error) => {
            tracing::debug!(shard = %writes.core.shard_id(), %error, "could not propose an eviction");
            None
        }
    }
}
