//! An open sink with the limits on its calls: how many run at once, when and for how long, and what errors show.

use super::{rolling_upgrade::KnownTables, schedule::BACKOFF_MIN, table_switch::OwnRuns};
use futures::{FutureExt as _, future::BoxFuture};
use kvorum_api::{backoff::Backoff, consumer::Event};
use kvorum_sinks::{Delivery, Outcome, Report, Sink, SinkConfig, SinkError, Source, Table};
use metrics::{Counter, counter};
use parking_lot::Mutex;
use std::{panic::AssertUnwindSafe, path::Path, time::Duration};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, timeout},
};

/// Concurrent calls of one sink on one node.
const CALLS_MAX: usize = 8;

/// The longest pause that a receiver can ask for.
const WAIT_MAX: Duration = Duration::from_secs(3_600);

/// The time after its timeout in which a sink can still return partial results.
const GRACE_MAX: Duration = Duration::from_secs(1);

/// An error may quote the receiver, which can say anything.
const MESSAGE_CHARS_MAX: usize = 400;

pub struct Outlet {
    pub name: String,
    pub config: SinkConfig,
    pub dead_letters: Counter,
    pub(super) known_tables: KnownTables,
    pub(super) own_runs: OwnRuns,
    sink: Box<dyn Sink>,
    calls: Semaphore,
    /// The end of the pause that the receiver has asked for.
    resume_at: Mutex<Instant>,
    delivered: Counter,
    failures: Counter,
}

/// The right to make one call.
pub struct Turn<'a> {
    outlet: &'a Outlet,
    _permit: SemaphorePermit<'a>,
}

impl Outlet {
    pub fn open(name: &str, config: &SinkConfig, data_directory: &Path) -> Result<Self, SinkError> {
        Ok(Outlet {
            name: name.to_owned(),
            config: config.clone(),
            known_tables: KnownTables::new(data_directory),
            own_runs: OwnRuns::default(),
            sink: kvorum_sinks::open(config)?,
            calls: Semaphore::new(CALLS_MAX),
            resume_at: Mutex::new(Instant::now()),
            delivered: counter!("kv_server_sink_events_total", "sink" => name.to_owned()),
            failures: counter!("kv_server_sink_failures_total", "sink" => name.to_owned()),
            dead_letters: counter!("kv_server_sink_dead_letters_total", "sink" => name.to_owned()),
        })
    }

    pub fn needs_scan_end(&self) -> bool {
        self.sink.needs_scan_end()
    }

    pub fn table(&self) -> Option<&dyn Table> {
        self.sink.table()
    }

    pub fn wants_current_row(&self) -> bool {
        self.sink.wants_current_row()
    }

    /// What is left of the pause that the receiver has asked for. It applies to all shards and consumers.
    pub fn wait_left(&self) -> Duration {
        self.resume_at.lock().saturating_duration_since(Instant::now())
    }

    pub fn backoff(&self) -> Backoff {
        Backoff::new(BACKOFF_MIN.min(self.config.backoff_max), self.config.backoff_max)
    }

    pub async fn turn(&self) -> Turn<'_> {
        Turn { outlet: self, _permit: self.calls.acquire().await.expect("the semaphore is never closed") }
    }
}

impl Turn<'_> {
    /// The report has an outcome for each event, and a problem exactly if some are to be retried. The error is a
    /// rejection only for several events.
    pub async fn deliver(self, source: &Source, events: &[Event], now_ms: u64) -> Result<Report, SinkError> {
        let outlet = self.outlet;
        let delivery = Delivery { source, events, now_ms, timeout: outlet.config.timeout };
        let mut report = match self.call(outlet.sink.deliver(delivery)).await {
            Err(SinkError::Rejected(why)) if events.len() == 1 => return Ok(Report::new(vec![Outcome::Rejected(why)])),
            result => result?,
        };
        report.outcomes.resize(events.len(), Outcome::Retry);
        let mut done: usize = 0;
        for outcome in &mut report.outcomes {
            match outcome {
                Outcome::Done => done += 1,
                Outcome::Retry => {}
                Outcome::Conflict(why) | Outcome::Rejected(why) => *why = printable(why),
            }
        }
        outlet.delivered.increment(done as u64);
        if done < events.len() {
            outlet.failures.increment(1);
        }
        let problem = report.problem.take();
        if report.outcomes.contains(&Outcome::Retry) {
            report.problem = Some(printable(problem.as_deref().unwrap_or("the receiver did not take every event")));
        }
        let mut resume_at = outlet.resume_at.lock();
        *resume_at = (Instant::now() + report.wait.min(WAIT_MAX)).max(*resume_at);
        Ok(report)
    }

    pub async fn finish_scan(self, source: &Source) -> Result<(), SinkError> {
        self.call(self.outlet.sink.finish_scan(source)).await
    }

    pub async fn start_run(self, source: &Source) -> Result<(), SinkError> {
        let Some(table) = self.outlet.table() else { return Ok(()) };
        self.call(table.start_run(source)).await
    }

    pub async fn has_lost_rows(self, source: &Source) -> Result<bool, SinkError> {
        let Some(table) = self.outlet.table() else { return Ok(false) };
        self.call(table.has_lost_rows(source)).await
    }

    pub(super) async fn call<T>(&self, call: BoxFuture<'_, Result<T, SinkError>>) -> Result<T, SinkError> {
        let Outlet { name, config, failures, .. } = self.outlet;
        let time_limit = config.timeout + GRACE_MAX.min(config.timeout / 4);
        // Client libraries panic on some answers that they do not expect.
        let error = match timeout(time_limit, AssertUnwindSafe(call).catch_unwind()).await {
            Ok(Ok(Ok(value))) => return Ok(value),
            Ok(Ok(Err(SinkError::TimedOut(message)))) => SinkError::TimedOut(printable(&message)),
            Ok(Ok(Err(SinkError::Failed(message)))) => SinkError::Failed(printable(&message)),
            Ok(Ok(Err(SinkError::Rejected(message)))) => SinkError::Rejected(printable(&message)),
            Ok(Err(_)) => SinkError::failed("the sink's client library failed: see the node's log"),
            Err(_) => SinkError::TimedOut(format!("no answer within {:?} (sinks.{name}.timeout)", config.timeout)),
        };
        failures.increment(1);
        Err(error)
    }
}

/// One short line.
fn printable(message: &str) -> String {
    message.chars().take(MESSAGE_CHARS_MAX).map(|it| if it.is_control() { ' ' } else { it }).collect()
}
