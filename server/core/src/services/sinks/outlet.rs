//! An open sink with the limits on its calls: how many run at once, how long each takes, and what its errors show.

use futures::{FutureExt as _, future::BoxFuture};
use kvorum_api::backoff::Backoff;
use kvorum_sinks::{Delivery, Sink, SinkConfig, SinkError, Source};
use metrics::{Counter, counter};
use std::{panic::AssertUnwindSafe, time::Duration};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::timeout,
};

/// Concurrent calls of one sink on one node.
const CALLS_MAX: usize = 8;

const BACKOFF_MIN: Duration = Duration::from_millis(50);

/// An error may quote the receiver, which can say anything.
const MESSAGE_CHARS_MAX: usize = 400;

pub struct Outlet {
    pub name: String,
    pub config: SinkConfig,
    pub dead_letters: Counter,
    sink: Box<dyn Sink>,
    calls: Semaphore,
    delivered: Counter,
    failures: Counter,
}

/// The right to make one call.
pub struct Turn<'a> {
    outlet: &'a Outlet,
    _permit: SemaphorePermit<'a>,
}

impl Outlet {
    pub fn open(name: &str, config: &SinkConfig) -> Result<Self, SinkError> {
        Ok(Outlet {
            name: name.to_owned(),
            config: config.clone(),
            sink: kvorum_sinks::open(config)?,
            calls: Semaphore::new(CALLS_MAX),
            delivered: counter!("kv_server_sink_events_total", "sink" => name.to_owned()),
            failures: counter!("kv_server_sink_failures_total", "sink" => name.to_owned()),
            dead_letters: counter!("kv_server_sink_dead_letters_total", "sink" => name.to_owned()),
        })
    }

    pub fn needs_scan_end(&self) -> bool {
        self.sink.needs_scan_end()
    }

    pub fn backoff(&self) -> Backoff {
        Backoff::new(BACKOFF_MIN.min(self.config.backoff_max), self.config.backoff_max)
    }

    pub async fn turn(&self) -> Turn<'_> {
        Turn { outlet: self, _permit: self.calls.acquire().await.expect("the semaphore is never closed") }
    }
}

impl Turn<'_> {
    pub async fn deliver(self, delivery: Delivery<'_>) -> Result<(), SinkError> {
        self.call(self.outlet.sink.deliver(delivery)).await?;
        self.outlet.delivered.increment(delivery.events.len() as u64);
        Ok(())
    }

    pub async fn finish_scan(self, source: &Source) -> Result<(), SinkError> {
        self.call(self.outlet.sink.finish_scan(source)).await
    }

    async fn call(&self, call: BoxFuture<'_, Result<(), SinkError>>) -> Result<(), SinkError> {
        let Outlet { name, config, failures, .. } = self.outlet;
        // Client libraries panic on some answers that they do not expect.
        let error = match timeout(config.timeout, AssertUnwindSafe(call).catch_unwind()).await {
            Ok(Ok(Ok(()))) => return Ok(()),
            Ok(Ok(Err(SinkError::Failed(message)))) => SinkError::Failed(printable(&message)),
            Ok(Ok(Err(SinkError::Rejected(message)))) => SinkError::Rejected(printable(&message)),
            Ok(Err(_)) => SinkError::failed("the sink's client library failed: see the node's log"),
            Err(_) => SinkError::Failed(format!("no answer within {:?} (sinks.{name}.timeout)", config.timeout)),
        };
        failures.increment(1);
        Err(error)
    }
}

/// One short line.
fn printable(message: &str) -> String {
    message.chars().take(MESSAGE_CHARS_MAX).map(|it| if it.is_control() { ' ' } else { it }).collect()
}
