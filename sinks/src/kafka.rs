//! The Kafka sink: one record for each event, acknowledged by all replicas that are in sync.
//!
//! **Invariant.** A key goes to the partition that Kafka's Java producer would choose.

use crate::{Delivery, KafkaTarget, Sasl, Sink, SinkConfig, SinkError, json, tls};
use chrono::DateTime;
use futures::future::{BoxFuture, try_join_all};
use parking_lot::Mutex;
use rskafka::{
    BackoffConfig,
    client::{
        ClientBuilder, Credentials, SaslConfig,
        error::{Error, ProtocolError},
        partition::{Compression, PartitionClient, UnknownTopicHandling},
    },
    record::Record,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// A session is replaced at this age, which finds partitions that were added.
const SESSION_AGE_MAX: Duration = Duration::from_secs(300);

/// How long the library repeats a request, as after a change of a partition's leader. Then the cause is reported.
const RETRY_DEADLINE: Duration = Duration::from_millis(500);

pub struct KafkaSink {
    target: KafkaTarget,
    tls: Option<Arc<rustls::ClientConfig>>,
    sasl: Option<SaslConfig>,
    /// Shared by all deliveries, since each partition takes a connection.
    session: Mutex<Option<Arc<Session>>>,
}

struct Session {
    /// By partition number; never empty.
    partitions: Vec<PartitionClient>,
    opened: Instant,
}

/// Ends the session unless it is forgotten, because a delivery that fails or is dropped may leave a dead connection.
struct SessionReset<'a>(&'a Mutex<Option<Arc<Session>>>);

impl Drop for SessionReset<'_> {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}

impl KafkaSink {
    pub fn new(config: &SinkConfig, target: &KafkaTarget) -> Result<Self, SinkError> {
        let sasl = match (config.user.clone(), config.read_secret()?) {
            (None, None) => None,
            (Some(user), Some(password)) => {
                let credentials = Credentials::new(user, password);
                Some(match target.sasl {
                    Sasl::Plain => SaslConfig::Plain(credentials),
                    Sasl::ScramSha256 => SaslConfig::ScramSha256(credentials),
                    Sasl::ScramSha512 => SaslConfig::ScramSha512(credentials),
                })
            }
            _ => return Err(SinkError::failed("set user together with secret_file or secret, or none of them")),
        };
        let tls = match (target.uses_tls, config.ca_file.as_deref()) {
            (true, ca_file) => Some(Arc::new(tls::client_config(ca_file)?)),
            (false, None) => None,
            (false, Some(_)) => return Err(SinkError::failed("ca_file needs tls = true")),
        };
        Ok(KafkaSink { target: target.clone(), tls, sasl, session: Mutex::new(None) })
    }

    async fn session(&self) -> Result<Arc<Session>, SinkError> {
        let current = self.session.lock().clone();
        if let Some(session) = current.filter(|session| session.opened.elapsed() < SESSION_AGE_MAX) {
            return Ok(session);
        }
        let session = Arc::new(Box::pin(self.connect()).await?);
        *self.session.lock() = Some(session.clone());
        Ok(session)
    }

    async fn connect(&self) -> Result<Session, SinkError> {
        let backoff = BackoffConfig { deadline: Some(RETRY_DEADLINE), ..BackoffConfig::default() };
        let mut builder = ClientBuilder::new(self.target.brokers.clone()).client_id("kvorum").backoff_config(backoff);
        if let Some(tls) = &self.tls {
            builder = builder.tls_config(tls.clone());
        }
        if let Some(sasl) = &self.sasl {
            builder = builder.sasl_config(sasl.clone());
        }
        let client = builder.build().await.map_err(classify)?;
        let name = &self.target.topic;
        let topics = client.list_topics().await.map_err(classify)?;
        let Some(topic) = topics.iter().find(|topic| topic.name == *name && !topic.partitions.is_empty()) else {
            return Err(SinkError::Failed(format!("Kafka has no topic {name:?} that this user may see: create it")));
        };
        let mut opening = Vec::new();
        for partition in &topic.partitions {
            opening.push(client.partition_client(name.clone(), *partition, UnknownTopicHandling::Error));
        }
        let partitions = try_join_all(opening).await.map_err(classify)?;
        Ok(Session { partitions, opened: Instant::now() })
    }

    async fn produce(&self, delivery: Delivery<'_>) -> Result<(), SinkError> {
        let session = self.session().await?;
        // Not the event's time: Kafka's retention would delete the records of an old backlog at once.
        let timestamp = DateTime::from_timestamp_millis(delivery.now_ms as i64).unwrap_or_default();
        let mut by_partition: BTreeMap<usize, Vec<Record>> = BTreeMap::new();
        for event in delivery.events {
            let record = Record {
                key: Some(event.key.to_vec()),
                value: Some(json::event_line(event)),
                headers: BTreeMap::from([("kvorum-id".to_owned(), event.id().into_bytes())]),
                timestamp,
            };
            by_partition.entry(partition_of(&event.key, session.partitions.len())).or_default().push(record);
        }
        let mut requests = Vec::new();
        for (partition, records) in by_partition {
            requests.push(session.partitions[partition].produce(records, Compression::NoCompression));
        }
        let reset = SessionReset(&self.session);
        let produced = try_join_all(requests).await.map(drop).map_err(classify);
        if !matches!(produced, Err(SinkError::Failed(_))) {
            std::mem::forget(reset);
        }
        produced
    }
}

impl Sink for KafkaSink {
    fn deliver<'a>(&'a self, delivery: Delivery<'a>) -> BoxFuture<'a, Result<(), SinkError>> {
        Box::pin(self.produce(delivery))
    }
}

fn classify(error: Error) -> SinkError {
    use ProtocolError::{InvalidRecord, MessageTooLarge, RecordListTooLarge};
    match error {
        Error::ServerError {
            protocol_error: cause @ (MessageTooLarge | RecordListTooLarge | InvalidRecord), ..
        } => SinkError::Rejected(format!("Kafka answered {cause}")),
        other => SinkError::caused("Kafka failed", &other),
    }
}

fn partition_of(key: &[u8], partitions: usize) -> usize {
    (murmur2(key) & 0x7fff_ffff) as usize % partitions
}

/// MurmurHash2, with Kafka's seed.
fn murmur2(key: &[u8]) -> u32 {
    const SEED: u32 = 0x9747_b28c;
    const FACTOR: u32 = 0x5bd1_e995;
    let mut hash = SEED ^ key.len() as u32;
    let (words, tail) = key.as_chunks::<4>();
    for word in words {
        let mixed = u32::from_le_bytes(*word).wrapping_mul(FACTOR);
        hash = hash.wrapping_mul(FACTOR) ^ (mixed ^ (mixed >> 24)).wrapping_mul(FACTOR);
    }
    if !tail.is_empty() {
        let mut word = [0; 4];
        word[..tail.len()].copy_from_slice(tail);
        hash = (hash ^ u32::from_le_bytes(word)).wrapping_mul(FACTOR);
    }
    hash = (hash ^ (hash >> 13)).wrapping_mul(FACTOR);
    hash ^ (hash >> 15)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_is_that_of_the_java_producer() {
        assert_eq!(murmur2(b"21") as i32, -973_932_308);
        assert_eq!(murmur2(b"foobar") as i32, -790_332_482);
        assert_eq!(murmur2(b"abc") as i32, 479_470_107);
    }
}
