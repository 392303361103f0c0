//! Evaluates a transaction that has scripts: hands it to the pool, serves its fetches, and ends it at its time limit.
//!
//! **Invariant.** A result that no commit will check, an error too, comes from one state of the database.

use super::{
    count_failure,
    interpreter::{Event, Job, KILLED, Wanted},
    pool::{BUSY, THREADS_MAX},
    reads::{Reads, likely_keys},
};
use crate::{
    engine::{evaluation::Evaluation, transaction::Transaction},
    pages::PageReads,
    reply::{Code, Error, Result},
    store::Store,
    view::Fetched,
};
use bytes::Bytes;
use kvorum_api::Mode;
use kvorum_consensus::txn::yield_if_large;
use kvorum_server_core::{
    frontend::Cost,
    services::txn::optimistic::{self, Optimistic as _},
};
use parking_lot::Mutex;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior, interval_at, timeout},
};

/// A run's time is counted in ticks, so that a pause of the whole node does not count.
const TICK: Duration = Duration::from_millis(50);
/// A run that has taken this long is slow.
const SLOW: Duration = Duration::from_millis(250);
/// The most slow runs on a node, which leaves threads for ordinary scripts.
const SLOW_RUNS_MAX: usize = THREADS_MAX / 2;
/// How long a script's thread waits for a fetch. After that the run is abandoned to free the thread, and the script
/// starts again once the fetch is done.
const FETCH_WAIT_MAX: Duration = Duration::from_millis(100);

/// The stop flags of slow runs, each with the id space of its user.
#[derive(Default)]
pub struct SlowRuns(Mutex<Vec<(u128, Arc<AtomicBool>)>>);

impl SlowRuns {
    fn admit(&self, user: u128, stop: &Arc<AtomicBool>) -> Result<()> {
        let mut runs = self.0.lock();
        runs.retain(|(_, stop)| !stop.load(Ordering::Relaxed));
        if runs.len() == SLOW_RUNS_MAX {
            let message = format!("{SLOW_RUNS_MAX} slow scripts are running on this node: wait, or send SCRIPT KILL");
            return Err(Error { code: Code::TryAgain, message: message.into() });
        }
        runs.push((user, stop.clone()));
        Ok(())
    }

    /// Stops those of one user, or all. Returns whether there was one.
    pub fn stop(&self, only_user: Option<u128>) -> bool {
        let mut has_stopped = false;
        for (user, stop) in self.0.lock().iter() {
            if only_user.is_none_or(|only| only == *user) {
                has_stopped |= !stop.swap(true, Ordering::Relaxed);
            }
        }
        has_stopped
    }
}

/// Stops a run when its supervisor no longer waits for it.
#[derive(Default)]
struct StopOnDrop(Arc<AtomicBool>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns what the commands do, and the state that they have seen.
///
/// The keys that the scripts are likely to read are fetched first. A script then runs on a thread of the pool, and
/// pauses for each other key while this task fetches it. If a fetch is slow the thread is given back, and the script
/// starts again with all that was fetched so far. Large values are not fetched for a command such as `DEL`. If another
/// command then needs one, and finds that the key has changed, the script starts again too.
///
/// Keys that were fetched one by one need not come from one state. A result with writes is valid all the same, because
/// its commit checks every read. Any other result of several reads, an error too, is confirmed: everything is read
/// again at a snapshot, and if a version differs the scripts run again on that snapshot. The same holds for any row
/// that the leader has read without a read round. In AP nothing is confirmed, and writes are logged as edits.
pub async fn read_and_evaluate(
    transaction: &mut Transaction<'_>,
    pages: &mut PageReads,
    reservation: &mut Option<Bytes>,
    mode: Mode,
) -> Result<(Evaluation, Fetched)> {
    if !transaction.store.server.scripts.is_enabled {
        return Err(Error::fixed("scripts are switched off on this node: set redis.scripts = true to run them"));
    }
    let deadline = Instant::now() + transaction.store.timeout();
    let mut keys = likely_keys(transaction.store, transaction.db, transaction.commands, mode).await?;
    keys.extend(transaction.watched_keys());
    if keys.is_empty() {
        // A script without keys to fetch is counted against the user's rate here. For any other script, the fetch is
        // counted.
        let store = &*transaction.store;
        store.server.frontend.admit(&store.caller.authorizer()?, [], Cost::RateOnly)?;
    }
    let user = transaction.store.caller.authorizer()?.id_space();
    let changes = transaction.store.server.scripts.replication.prepare(user, transaction.commands).await;
    yield_if_large(transaction.commands.len()).await;
    // With watched keys, rows are not read locally, because a stale row would wrongly break a watch.
    let mut reads = Reads::new(mode, transaction.may_read_locally() && transaction.watched_keys().next().is_none());
    reads.prefetch(transaction.store, keys).await?;
    loop {
        let result = run(transaction, &mut reads, pages, reservation.clone(), deadline).await;
        if let Some(result) = result.transpose() {
            let mut is_valid = match &result {
                _ if mode == Mode::Ap => true,
                Ok(evaluation) => evaluation.has_writes() || reads.is_consistent(Some(evaluation)),
                Err(error) if error.code == Code::TryAgain || *error == KILLED || transaction.is_combined() => true,
                Err(_) => {
                    reads.drop_unanswered();
                    reads.is_consistent(None)
                }
            };
            if !is_valid {
                is_valid = reads.confirm(transaction.store, reservation.as_ref()).await?;
                optimistic::release(&transaction.call(), reservation);
            }
            if is_valid {
                transaction.store.server.scripts.replication.publish(&changes).await;
                return Ok((result?, reads.into_fetched()));
            }
        }
        if Instant::now() >= deadline {
            return Err(Error::coded(Code::TryAgain, "its keys were slow to read, or kept changing: send it again"));
        }
    }
}

/// Returns as [`Reads::fetch`] does.
async fn fetch(
    store: &mut Store,
    reads: &mut Reads,
    pages: &mut PageReads,
    wanted: Wanted,
    reservation: Option<Bytes>,
) -> Result<Option<Fetched>> {
    match wanted {
        Wanted::Rows(rows) => reads.fetch(store, rows, reservation).await,
        Wanted::Pages(wanted) => {
            let pages = pages.fetch(store, &reads.fetched.entries, wanted).await?;
            Ok(Some(Fetched { pages, ..Fetched::default() }))
        }
    }
}

/// Runs the commands once. `None` if the run was given up because of its fetches, and must be repeated.
async fn run(
    transaction: &mut Transaction<'_>,
    reads: &mut Reads,
    pages: &mut PageReads,
    reservation: Option<Bytes>,
    deadline: Instant,
) -> Result<Option<Evaluation>> {
    let store = &*transaction.store;
    let server = store.server.clone();
    let scripts = &server.scripts;
    let user = store.caller.authorizer()?.id_space();
    let stop = StopOnDrop::default();
    let has_started = Arc::new(AtomicBool::new(false));
    let (sender, mut events) = mpsc::channel(1);
    let local_reader = reads.local_reader(store);
    let job = Job {
        local_reader: local_reader.clone(),
        commands: transaction.commands.to_vec(),
        db: transaction.db,
        numbering: store.numbering.clone(),
        now_ms: store.now_ms(),
        time_doubt: store.check_time(|| true).err(),
        is_tracking: store.is_tracking,
        logs_edits: reads.mode == Mode::Ap,
        user,
        seed: server.random(),
        fetched: Fetched { pages: pages.fetched.clone(), ..reads.fetched.clone() },
        cache: scripts.replication.cache.clone(),
        large_runs: scripts.large_runs.clone(),
        has_started: has_started.clone(),
        stop: stop.0.clone(),
        events: sender,
    };
    scripts.pool.submit(Box::new(move |sandbox| job.run(sandbox)))?;
    scripts.runs.increment(1);
    let mut ticks = interval_at(Instant::now() + TICK, TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut running = Duration::ZERO;
    let mut has_fetched = false;
    loop {
        let event = tokio::select! {
            event = events.recv() => Some(event.ok_or(Error::fixed("the script's thread failed: see the node's log"))?),
            _ = ticks.tick() => None,
        };
        if let Some(reader) = &local_reader {
            reads.add_local(reader);
            reads.check_limits()?;
        }
        match event {
            Some(Event::Done(result)) => {
                let mut evaluation = (*result)?;
                evaluation.add_watches(transaction.watched_keys());
                return Ok(Some(evaluation));
            }
            Some(Event::Fetch(wanted, answer)) => {
                let mut fetch = Box::pin(fetch(transaction.store, reads, pages, wanted, reservation.clone()));
                let Ok(fetched) = timeout(FETCH_WAIT_MAX, &mut fetch).await else {
                    drop((stop, answer));
                    fetch.await?;
                    return Ok(None);
                };
                let Some(fetched) = fetched? else { return Ok(None) };
                drop(answer.send(fetched));
                has_fetched = true;
            }
            None if has_started.load(Ordering::Relaxed) => {
                running += TICK;
                pages.note_progress();
                if transaction.is_combined() && running >= SLOW.min(scripts.time_max) {
                    return Err(Error::fixed("slow scripts run one by one"));
                }
                if running > scripts.time_max {
                    count_failure("time");
                    let limit = format!("redis.script_time_max ({:?})", scripts.time_max);
                    return Err(Error::new(format!("the script exceeded {limit}, and wrote nothing: split its work")));
                }
                if running == SLOW
                    && let Err(refusal) = scripts.slow_runs.admit(user, &stop.0)
                {
                    // The next run keeps what this one has fetched, so it gets further.
                    return if has_fetched { Ok(None) } else { Err(refusal) };
                }
            }
            None if Instant::now() >= deadline => return Err(BUSY),
            None => {}
        }
    }
}
