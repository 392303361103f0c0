//! Sinks: the systems that a node delivers changes to.
//!
//! A sink makes one attempt at one batch. Its caller orders the batches, sets the time limit, and tries again.
//!
//! **Invariant.** A sink reports success only after the receiver has confirmed every event of the batch.

mod amqp;
mod config;
mod error;
mod files;
mod http;
pub mod json;
mod kafka;
mod postgres;
mod tls;
mod webhook;

pub use config::{AmqpTarget, KafkaTarget, PostgresTarget, S3Target, Sasl, Secret, SecretSource, SinkConfig, Target};
pub use error::SinkError;

use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::consumer::Event;

/// The run of a consumer that events belong to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Source {
    /// Safe in a path and in a header.
    pub consumer: String,
    pub keyspace: String,
    /// Empty if the consumer gets all keys.
    pub prefix: Bytes,
    pub run: u64,
}

/// One attempt at consecutive events of one shard.
#[derive(Clone, Copy, Debug)]
pub struct Delivery<'a> {
    pub source: &'a Source,
    /// In order; never empty.
    pub events: &'a [Event],
    /// The time of this attempt, in Unix milliseconds.
    pub now_ms: u64,
}

/// A receiver of events. Calls for different shards run concurrently, and any call may be dropped before it ends.
pub trait Sink: Send + Sync {
    /// Returns once the receiver has all the events. After an error, it may have any of them.
    fn deliver<'a>(&'a self, delivery: Delivery<'a>) -> BoxFuture<'a, Result<(), SinkError>>;

    /// Whether the sink needs [`Sink::finish_scan`].
    fn needs_scan_end(&self) -> bool {
        false
    }

    /// Called once all shards have delivered the initial scan of the run, and again after errors and leader changes.
    fn finish_scan<'a>(&'a self, _source: &'a Source) -> BoxFuture<'a, Result<(), SinkError>> {
        Box::pin(async { Ok(()) })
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
        Target::Kafka(target) => Box::new(kafka::KafkaSink::new(config, target)?),
        Target::Amqp(target) => Box::new(amqp::AmqpSink::new(config, target)?),
        Target::Postgres(target) => Box::new(postgres::PostgresSink::new(config, target)?),
    })
}
