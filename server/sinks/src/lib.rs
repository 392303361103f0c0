//! Sinks: the systems that a node delivers changes to.
//!
//! A sink makes one attempt at one batch. Its caller orders the batches, sets the time limit, and tries again.
//!
//! **Invariant.** A sink reports an event as done only after the receiver has confirmed it.

mod amqp;
mod broker;
mod config;
mod error;
mod files;
mod http;
pub mod json;
mod kafka;
mod outcome;
mod postgres;
mod table;
mod tls;
mod webhook;

pub use config::{AmqpTarget, KafkaTarget, PostgresTarget, S3Target, Sasl, Secret, SecretSource, SinkConfig, Target};
pub use error::SinkError;
pub use outcome::{Outcome, Report};
pub use table::{Comparison, CurrentRow, RowReader, Table, TablePage, TableRow};

use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::consumer::Event;
use sha2::{Digest as _, Sha256};
use std::time::Duration;

/// The run of a consumer that events belong to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Source {
    /// Safe in a path and in a header.
    pub consumer: String,
    pub keyspace: String,
    /// Empty if the consumer gets all keys.
    pub prefix: Bytes,
    pub run: u64,
    /// Differs each time a batch is handed out; 0 outside a batch.
    pub lease: u64,
}

/// One attempt at events of one shard.
#[derive(Clone, Copy, Debug)]
pub struct Delivery<'a> {
    pub source: &'a Source,
    /// In order, possibly with gaps; never empty.
    pub events: &'a [Event],
    /// The time of this attempt, in Unix milliseconds.
    pub now_ms: u64,
    /// A sink that has partial results returns them within this time. The caller drops the call a little later.
    pub timeout: Duration,
}

/// A receiver of events. Calls for different shards run concurrently, and any call may be dropped before it ends.
pub trait Sink: Send + Sync {
    /// Returns an outcome for each event. After an error, it may have any of them.
    fn deliver<'a>(&'a self, delivery: Delivery<'a>) -> BoxFuture<'a, Result<Report, SinkError>>;

    /// Whether the receiver keeps only the latest state of a key. After a conflict, and in a replay, it then gets the
    /// key's current row, or its deletion, in place of the old event.
    fn wants_current_row(&self) -> bool {
        false
    }

    /// Whether the sink needs [`Sink::finish_scan`].
    fn needs_scan_end(&self) -> bool {
        false
    }

    /// Called once all shards have delivered the initial scan of the run, and again after errors and leader changes.
    fn finish_scan<'a>(&'a self, _source: &'a Source) -> BoxFuture<'a, Result<(), SinkError>> {
        Box::pin(async { Ok(()) })
    }

    /// `None` unless the receiver holds one row for each key.
    fn table(&self) -> Option<&dyn Table> {
        None
    }
}

/// Checks the settings and reads the files that they name. It does not contact the receiver.
///
/// # Errors
/// A message that names the setting and the fix.
pub fn open(config: &SinkConfig) -> Result<Box<dyn Sink>, SinkError> {
    Ok(match &config.target {
        Target::Webhook { url } => Box::new(webhook::WebhookSink::new(config, &url.0)?),
        Target::Directory { path } => Box::new(files::FileSink::in_directory(path)),
        Target::S3(target) => Box::new(files::FileSink::in_bucket(config, target)?),
        Target::Kafka(target) => Box::new(broker::BrokerSink::new(kafka::KafkaProducer::new(config, target)?)),
        Target::Amqp(target) => Box::new(broker::BrokerSink::new(amqp::AmqpProducer::new(config, target)?)),
        Target::Postgres(target) => Box::new(postgres::PostgresSink::new(config, target)?),
    })
}

/// The first half of the content's SHA-256 in hexadecimal, so that a repeated delivery gets the same name.
fn content_id(content: &[u8]) -> String {
    format!("{:x}", Bytes::copy_from_slice(&Sha256::digest(content)[..16]))
}
