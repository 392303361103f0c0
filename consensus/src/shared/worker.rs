//! Runs named periodic background tasks and tracks their status.
//!
//! A worker runs one step at a time. It shows as failed until a step succeeds, and its last failure stays in the status
//! with its age.
//!
//! **Invariant.** Every background task of a node is listed here, and none outlives [`Workers::stop`].

use crate::shared::status::{WorkerFailure, WorkerStatus};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{Notify, watch},
    task::JoinSet,
    time::{Instant, sleep},
};

/// Minimum time between log lines of one worker, since the error text for a dead peer varies between attempts.
const LOG_INTERVAL_MIN: Duration = Duration::from_secs(30);

/// The result of one step. A failure is only logged and shown, so it may be of any type.
pub type StepResult = Result<(), Box<dyn std::error::Error + Send + Sync>>;

/// The result of a step that continued after these failures.
pub(crate) fn join_failures(failures: Vec<String>) -> StepResult {
    if failures.is_empty() { Ok(()) } else { Err(failures.join("; ").into()) }
}

/// The background tasks of one node.
pub struct Workers {
    tasks: Mutex<JoinSet<()>>,
    states: Mutex<Vec<Arc<Mutex<WorkerState>>>>,
    is_stopping: watch::Sender<bool>,
}

/// The status of one worker.
struct WorkerState {
    name: &'static str,
    is_running: bool,
    runs: u64,
    /// Whether the last step failed.
    is_failing: bool,
    /// The most recent failure and its time.
    failure: Option<(String, Instant)>,
    /// The failure that was logged last, and when.
    logged: Option<(String, Instant)>,
}

impl Default for Workers {
    fn default() -> Self {
        Workers {
            tasks: Mutex::new(JoinSet::new()),
            states: Mutex::new(Vec::new()),
            is_stopping: watch::Sender::new(false),
        }
    }
}

impl Workers {
    /// Runs `step` every `interval`, or at once when `wake` is notified, until it returns `None` or the workers stop.
    pub fn start(
        &self,
        name: &'static str,
        interval: Duration,
        wake: Arc<Notify>,
        mut step: impl FnMut() -> Option<BoxFuture<'static, StepResult>> + Send + 'static,
    ) {
        let worker = Arc::new(Mutex::new(WorkerState::new(name)));
        self.states.lock().push(Arc::clone(&worker));
        let mut is_stopping = self.is_stopping.subscribe();
        let work = async move {
            while let Some(running) = step() {
                worker.lock().is_running = true;
                let outcome = running.await;
                if let Some(why) = worker.lock().record(outcome) {
                    tracing::warn!(worker = name, why, "background task failed");
                }
                tokio::select! {
                    biased;
                    () = wake.notified() => {}
                    () = sleep(interval) => {}
                }
            }
        };
        self.tasks.lock().spawn(async move {
            tokio::select! {
                biased;
                // Stopping cancels a running step, so steps must be cancel-safe.
                _ = is_stopping.wait_for(|is_stopping| *is_stopping) => {}
                () = work => {}
            }
        });
    }

    pub fn status(&self) -> Vec<WorkerStatus> {
        self.states.lock().iter().map(|worker| worker.lock().status()).collect()
    }

    /// Stops all tasks and waits for them.
    pub async fn stop(&self) {
        self.is_stopping.send_replace(true);
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        while tasks.join_next().await.is_some() {}
    }
}

impl WorkerState {
    fn new(name: &'static str) -> Self {
        WorkerState { name, is_running: false, runs: 0, is_failing: false, failure: None, logged: None }
    }

    /// Records a step's result. Returns the failure if it should be logged: when it begins or its text changes, and at
    /// most once in [`LOG_INTERVAL_MIN`].
    fn record(&mut self, outcome: StepResult) -> Option<String> {
        self.runs += 1;
        self.is_running = false;
        self.is_failing = outcome.is_err();
        let is_recent = |(_, at): &(String, Instant)| at.elapsed() < LOG_INTERVAL_MIN;
        let Err(why) = outcome.map_err(|error| error.to_string()) else {
            self.logged.take_if(|logged| !is_recent(logged));
            return None;
        };
        self.failure = Some((why.clone(), Instant::now()));
        if self.logged.as_ref().is_some_and(|logged| is_recent(logged) || logged.0 == why) {
            return None;
        }
        self.logged.clone_from(&self.failure);
        Some(why)
    }

    fn status(&self) -> WorkerStatus {
        // Failed takes precedence over running, or a worker that retries at once would never show as failed.
        let state = match (self.is_failing, self.is_running) {
            (true, _) => "failed",
            (false, true) => "running",
            (false, false) => "idle",
        };
        let last_failure = self.failure.as_ref().map(|(why, at)| WorkerFailure { why: why.clone(), ago: at.elapsed() });
        WorkerStatus { name: self.name, state, runs: self.runs, last_failure }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn worker_runs_periodically_and_reports_failure() {
        let workers = Workers::default();
        let mut runs = 0;
        workers.start("expiry", Duration::from_secs(1), Arc::default(), move || {
            runs += 1;
            let outcome = if runs == 2 { Err("shard 1: no leader".into()) } else { Ok(()) };
            Some(Box::pin(async move { outcome }))
        });
        sleep(Duration::from_millis(500)).await;
        assert_eq!((workers.status()[0].runs, workers.status()[0].state), (1, "idle"));
        sleep(Duration::from_secs(1)).await;
        assert_eq!((workers.status()[0].runs, workers.status()[0].state), (2, "failed"));
        let failed = |ago| Some(WorkerFailure { why: "shard 1: no leader".to_owned(), ago });
        assert_eq!(workers.status()[0].last_failure, failed(Duration::from_millis(500)));
        sleep(Duration::from_secs(1)).await;
        assert_eq!((workers.status()[0].runs, workers.status()[0].state), (3, "idle"));
        assert_eq!(workers.status()[0].last_failure, failed(Duration::from_millis(1_500)), "it has succeeded since");
    }

    #[tokio::test(start_paused = true)]
    async fn failure_is_logged_on_change_and_rate_limited() {
        let mut worker = WorkerState::new("hello");
        let mut is_logged = |outcome: Result<(), &str>| worker.record(outcome.map_err(Into::into)).is_some();
        assert_eq!(
            [Ok(()), Err("a"), Err("b"), Ok(()), Err("a")].map(&mut is_logged),
            [false, true, false, false, false]
        );
        sleep(LOG_INTERVAL_MIN).await;
        assert_eq!([Err("a"), Err("b")].map(&mut is_logged), [false, true]);
        sleep(LOG_INTERVAL_MIN).await;
        assert_eq!([Ok(()), Err("b")].map(&mut is_logged), [false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_worker_shows_as_failed_while_retrying() {
        let workers = Workers::default();
        let mut runs = 0;
        workers.start("reconcile", Duration::ZERO, Arc::default(), move || {
            runs += 1;
            let outcome = if runs < 4 { Err("engine".into()) } else { Ok(()) };
            Some(Box::pin(async move {
                sleep(Duration::from_secs(1)).await;
                outcome
            }))
        });
        sleep(Duration::from_millis(500)).await;
        assert_eq!(workers.status()[0].state, "running");
        for _ in 0..3 {
            sleep(Duration::from_secs(1)).await;
            assert_eq!(workers.status()[0].state, "failed");
        }
        sleep(Duration::from_secs(2)).await;
        assert_eq!(workers.status()[0].state, "running", "nothing wrong any more");
    }

    #[tokio::test(start_paused = true)]
    async fn worker_can_be_woken() {
        let workers = Workers::default();
        let wake = Arc::new(Notify::new());
        workers.start("note", Duration::from_secs(3_600), Arc::clone(&wake), || Some(Box::pin(async { Ok(()) })));
        sleep(Duration::from_millis(1)).await;
        wake.notify_one();
        sleep(Duration::from_millis(1)).await;
        assert_eq!(workers.status()[0].runs, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn stop_cancels_a_stuck_step() {
        let workers = Workers::default();
        workers.start("stuck", Duration::from_secs(1), Arc::default(), || Some(Box::pin(std::future::pending())));
        sleep(Duration::from_secs(5)).await;
        assert_eq!(workers.status()[0].state, "running");
        workers.stop().await;
    }
}
