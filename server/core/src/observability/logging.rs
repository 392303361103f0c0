//! Logging to stderr, as text or JSON, through a bounded queue and a dedicated thread.
//!
//! **Invariant.** Log lines contain ids and sizes, never keys or values. If stderr is slow, full or closed, lines are
//! dropped and counted; logging never blocks or stops the node.

use crate::config::{ConfigError, Log, LogFormat};
use metrics::counter;
use std::{
    io::{self, IsTerminal as _, Write},
    sync::mpsc::{self, SyncSender},
    thread,
    time::Duration,
};
use tracing_subscriber::{
    EnvFilter, Layer as _, Registry, fmt, layer::SubscriberExt as _, reload, util::SubscriberInitExt as _,
};

const QUEUED_LINES_MAX: usize = 8_192;
/// How long the process waits for its last lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

enum Message {
    Line(Vec<u8>),
    Flush(SyncSender<()>),
}

#[derive(Clone)]
struct Queue(SyncSender<Message>);

/// Each event arrives in one call.
impl Write for Queue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.0.try_send(Message::Line(line.to_vec())).is_err() {
            count_dropped_line();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn count_dropped_line() {
    counter!("kv_server_log_dropped_total").increment(1);
}

/// The logger of the process. Dropping it waits briefly for the queued lines.
pub struct Logger {
    queue: Queue,
    filter: reload::Handle<EnvFilter, Registry>,
}

impl Logger {
    /// Starts logging.
    ///
    /// # Errors
    /// The filter is invalid, or logging has been started already.
    pub fn start(log: &Log) -> Result<Logger, ConfigError> {
        let failed = |error: &dyn std::error::Error| ConfigError::invalid("log", format!("cannot be started: {error}"));
        let (filter_layer, filter) = reload::Layer::new(parse_filter(&log.filter)?);
        let (sender, messages) = mpsc::sync_channel(QUEUED_LINES_MAX);
        let write = move || {
            for message in messages {
                match message {
                    Message::Line(line) => io::stderr().write_all(&line).unwrap_or_else(|_| count_dropped_line()),
                    Message::Flush(done) => drop(done),
                }
            }
        };
        thread::Builder::new().name("kv-log".to_owned()).spawn(write).map_err(|error| failed(&error))?;
        let queue = Queue(sender);
        let is_terminal = io::stderr().is_terminal();
        let writer = queue.clone();
        let lines = fmt::layer().with_writer(move || writer.clone());
        let lines = match log.format {
            LogFormat::Text => lines.with_ansi(is_terminal).boxed(),
            LogFormat::Auto if is_terminal => lines.boxed(),
            LogFormat::Auto | LogFormat::Json => lines.json().flatten_event(true).with_current_span(true).boxed(),
        };
        tracing_subscriber::registry().with(filter_layer).with(lines).try_init().map_err(|error| failed(&error))?;
        Ok(Logger { queue, filter })
    }

    /// Replaces the filter.
    ///
    /// # Errors
    /// It is invalid; the old one stays.
    pub fn set_filter(&self, filter: &str) -> Result<(), ConfigError> {
        let reloaded = self.filter.reload(parse_filter(filter)?);
        reloaded.map_err(|error| ConfigError::invalid("log.filter", error.to_string()))
    }

    /// Queues a raw line that is not a log event.
    pub fn write_line(&self, line: &str) {
        let _ = self.queue.clone().write_all(format!("{line}\n").as_bytes());
    }
}

impl Drop for Logger {
    fn drop(&mut self) {
        let (done, flushed) = mpsc::sync_channel(0);
        let _ = self.queue.0.try_send(Message::Flush(done));
        let _ = flushed.recv_timeout(FLUSH_TIMEOUT);
    }
}

fn parse_filter(filter: &str) -> Result<EnvFilter, ConfigError> {
    EnvFilter::try_new(filter)
        .map_err(|error| ConfigError::invalid("log.filter", format!("{filter:?} is not a valid filter: {error}")))
}
