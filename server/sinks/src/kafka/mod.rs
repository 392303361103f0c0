//! The Kafka sink: one record for each event, acknowledged by all replicas that are in sync.
//!
//! A broker gets one request at a time, with one record batch for each of its partitions. It stores or refuses a record
//! batch as a whole, and a partition gets nothing more after a refusal that may pass. That keeps each key's order.
//!
//! **Invariant.** A key goes to the partition that Kafka's Java producer would choose.

mod connection;

use crate::{
    KafkaTarget, Outcome, SinkConfig, SinkError,
    broker::{Attempt, Message, Producer, SILENCE_MAX},
};
use connection::{Connection, Connector, failure};
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use rskafka::messenger::RequestError;
use rskafka::protocol::{
    error::Error as ProtocolError,
    messages::{
        MetadataRequest, MetadataRequestTopic, MetadataResponse, ProduceRequest, ProduceRequestPartitionData,
        ProduceRequestTopicData,
    },
    primitives::{Boolean, Int16, Int32, NullableString, Records, String_},
    record::{
        ControlBatchOrRecords, Record, RecordBatch, RecordBatchCompression, RecordBatchTimestampType, RecordHeader,
    },
};
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::Mutex as AsyncMutex,
    time::{Instant, sleep_until, timeout},
};

/// The topic's metadata is read again at this age, which finds partitions that were added.
const METADATA_AGE_MAX: Duration = Duration::from_secs(300);

/// How long a broker waits for its replicas. It is less than [`SILENCE_MAX`].
const REPLICATION_TIMEOUT_MS: i32 = 30_000;

/// Just below the default of Kafka's `message.max.bytes`.
const BATCH_BYTES_MAX: usize = 1_000_000;

/// An upper bound on a record's bytes beside its key, value and id.
const RECORD_OVERHEAD_BYTES: usize = 40;

/// The answer for each partition of a request; `None` if its records are stored.
type Answers = BTreeMap<i32, Option<ProtocolError>>;

pub struct KafkaProducer {
    target: KafkaTarget,
    connector: Connector,
    silence_max: Duration,
    /// By address. A request holds the lock.
    brokers: Mutex<BTreeMap<String, Arc<AsyncMutex<Broker>>>>,
    topic: Mutex<Option<Arc<Topic>>>,
    /// Rotates the brokers, so that a silent one is not always asked first.
    lookups: AtomicUsize,
    /// Lowered when a broker finds a record batch too large.
    batch_bytes_max: AtomicUsize,
}

#[derive(Default)]
struct Broker {
    /// A request takes it, and puts it back once it has the response.
    connection: Option<Connection>,
    throttled_until: Option<Instant>,
}

struct Topic {
    /// The address of each partition's leader, if it has one; never empty.
    leaders: Vec<Option<String>>,
    read_at: Instant,
}

/// The messages of one partition that have no outcome yet.
struct PartitionQueue<'a> {
    partition: i32,
    messages: Vec<&'a Message>,
    /// How many of them are in the current request.
    in_flight: usize,
    /// Set after an invalid record, which the response does not identify.
    sends_singly: bool,
}

impl KafkaProducer {
    pub fn new(config: &SinkConfig, target: &KafkaTarget) -> Result<Self, SinkError> {
        Ok(KafkaProducer {
            target: target.clone(),
            connector: Connector::new(config, target)?,
            silence_max: SILENCE_MAX.max(config.timeout),
            brokers: Mutex::default(),
            topic: Mutex::default(),
            lookups: AtomicUsize::new(0),
            batch_bytes_max: AtomicUsize::new(BATCH_BYTES_MAX),
        })
    }

    fn broker(&self, address: &str) -> Arc<AsyncMutex<Broker>> {
        self.brokers.lock().entry(address.to_owned()).or_default().clone()
    }

    async fn topic(&self) -> Result<Arc<Topic>, SinkError> {
        let cached = self.topic.lock().clone();
        if let Some(topic) = cached.filter(|topic| topic.read_at.elapsed() < METADATA_AGE_MAX) {
            return Ok(topic);
        }
        // The known leaders can answer while the configured brokers are down.
        let mut addresses = self.target.brokers.clone();
        addresses.extend(self.brokers.lock().keys().filter(|known| !self.target.brokers.contains(known)).cloned());
        let first = self.lookups.fetch_add(1, Ordering::Relaxed);
        let mut metadata = Err(SinkError::failed("brokers is empty: name at least one"));
        for offset in 0..addresses.len() {
            metadata = self.metadata(&addresses[(first + offset) % addresses.len()]).await;
            if metadata.is_ok() {
                break;
            }
        }
        let topic = Arc::new(Topic::new(&self.target.topic, &metadata?)?);
        self.brokers.lock().retain(|address, broker| {
            Arc::strong_count(broker) > 1 || topic.leaders.iter().flatten().any(|leader| leader == address)
        });
        *self.topic.lock() = Some(topic.clone());
        Ok(topic)
    }

    async fn metadata(&self, address: &str) -> Result<MetadataResponse, SinkError> {
        let mut broker = self.broker(address).lock_owned().await;
        let connection = self.connector.reuse_or_open(broker.connection.take(), address).await?;
        let request = MetadataRequest {
            topics: Some(vec![MetadataRequestTopic { name: String_(self.target.topic.clone()) }]),
            allow_auto_topic_creation: Some(Boolean(false)),
        };
        let mut response = connection.messenger.request(request).await;
        if matches!(response, Err(RequestError::WriteError(_))) {
            // Before version 4 the request has no such flag, and naming the topic could create it.
            let all_topics = MetadataRequest { topics: None, allow_auto_topic_creation: None };
            response = connection.messenger.request(all_topics).await;
        }
        let response = response.map_err(|error| failure(address, &error))?;
        broker.connection = Some(connection);
        Ok(response)
    }

    async fn produce(&self, messages: &[Message], attempt: &Attempt) -> Result<(), SinkError> {
        let topic = attempt.cancellable(Box::pin(self.topic())).await??;
        let mut by_partition: BTreeMap<usize, Vec<&Message>> = BTreeMap::new();
        for message in messages {
            by_partition.entry(partition_of(&message.key, topic.leaders.len())).or_default().push(message);
        }
        let mut result = Ok(());
        let mut by_leader: BTreeMap<&str, Vec<PartitionQueue<'_>>> = BTreeMap::new();
        for (partition, messages) in by_partition {
            let queue = PartitionQueue { partition: partition as i32, messages, in_flight: 0, sends_singly: false };
            match topic.leaders[partition].as_deref() {
                Some(leader) => by_leader.entry(leader).or_default().push(queue),
                None => result = Err(SinkError::Failed(format!("Kafka's partition {partition} has no leader"))),
            }
        }
        let mut drains = Vec::new();
        for (leader, queues) in by_leader {
            drains.push(self.drain(leader, queues, attempt));
        }
        let drained = join_all(drains).await;
        for leader_result in drained {
            result = result.and(leader_result);
        }
        if result.is_err() {
            // A leader may have changed.
            *self.topic.lock() = None;
        }
        result
    }

    /// Sends to one broker until each of its partitions is finished or has failed.
    async fn drain(
        &self,
        address: &str,
        mut queues: Vec<PartitionQueue<'_>>,
        attempt: &Attempt,
    ) -> Result<(), SinkError> {
        let mut result = Ok(());
        while !queues.is_empty() {
            let mut batches = Vec::new();
            for queue in &mut queues {
                batches.push(queue.next_batch(self.batch_bytes_max.load(Ordering::Relaxed), attempt.now_ms));
            }
            let answers = Box::pin(self.request(address, batches, attempt)).await?;
            for queue in &mut queues {
                if let Err(error) = queue.apply(&answers, &self.batch_bytes_max, attempt) {
                    queue.messages.clear();
                    result = Err(error);
                }
            }
            queues.retain(|queue| !queue.messages.is_empty());
        }
        result
    }

    async fn request(
        &self,
        address: &str,
        partition_data: Vec<ProduceRequestPartitionData>,
        attempt: &Attempt,
    ) -> Result<Answers, SinkError> {
        let mut broker = attempt.cancellable(self.broker(address).lock_owned()).await?;
        if let Some(until) = broker.throttled_until.filter(|until| *until > Instant::now()) {
            attempt.throttle(until);
            attempt.cancellable(sleep_until(until)).await?;
        }
        let opening = self.connector.reuse_or_open(broker.connection.take(), address);
        let connection = attempt.cancellable(opening).await??;
        let request = ProduceRequest {
            transactional_id: NullableString(None),
            acks: Int16(-1),
            timeout_ms: Int32(REPLICATION_TIMEOUT_MS),
            topic_data: vec![ProduceRequestTopicData { name: String_(self.target.topic.clone()), partition_data }],
        };
        let response = timeout(self.silence_max, connection.messenger.request(request)).await;
        let response = response.map_err(|error| failure(address, &error))?.map_err(|error| failure(address, &error))?;
        broker.connection = Some(connection);
        let throttle_ms = response.throttle_time_ms.map_or(0, |time| time.0.max(0));
        let until = Instant::now() + Duration::from_millis(throttle_ms as u64);
        broker.throttled_until = Some(until);
        attempt.throttle(until);
        let partitions = response.responses.into_iter().flat_map(|topic| topic.partition_responses);
        Ok(partitions.map(|partition| (partition.index.0, partition.error)).collect())
    }
}

impl Producer for KafkaProducer {
    const TIMEOUT_ADVICE: &'static str = "check Kafka's brokers and quotas, or raise the sink's timeout";

    fn send<'a>(&'a self, messages: &'a [Message], attempt: &'a Attempt) -> BoxFuture<'a, Result<(), SinkError>> {
        Box::pin(self.produce(messages, attempt))
    }
}

impl Topic {
    fn new(name: &str, metadata: &MetadataResponse) -> Result<Self, SinkError> {
        let Some(topic) = metadata.topics.iter().find(|it| it.name.0 == name && !it.partitions.is_empty()) else {
            return Err(SinkError::Failed(format!("Kafka has no topic {name:?} that this user may see: create it")));
        };
        let mut leaders = vec![None; topic.partitions.len()];
        for partition in &topic.partitions {
            if let Some(leader) = leaders.get_mut(partition.partition_index.0 as usize) {
                let broker = metadata.brokers.iter().find(|broker| broker.node_id == partition.leader_id);
                *leader = broker.map(|broker| format!("{}:{}", broker.host.0, broker.port.0));
            }
        }
        Ok(Topic { leaders, read_at: Instant::now() })
    }
}

impl PartitionQueue<'_> {
    /// The first messages that fit in `bytes_max`, and at least one.
    fn next_batch(&mut self, bytes_max: usize, now_ms: u64) -> ProduceRequestPartitionData {
        let mut records = Vec::new();
        let mut bytes = 0;
        for (offset, message) in self.messages.iter().enumerate() {
            bytes += record_bytes(message);
            if offset > 0 && (self.sends_singly || bytes > bytes_max) {
                break;
            }
            records.push(Record {
                timestamp_delta: 0,
                offset_delta: offset as i32,
                key: Some(message.key.to_vec()),
                value: Some(message.body.clone()),
                headers: vec![RecordHeader { key: "kvorum-id".to_owned(), value: message.id.clone().into_bytes() }],
            });
        }
        self.in_flight = records.len();
        let batch = RecordBatch {
            base_offset: 0,
            partition_leader_epoch: 0,
            last_offset_delta: records.len() as i32 - 1,
            // Not the event's time: Kafka's retention would delete the records of an old backlog at once.
            first_timestamp: now_ms as i64,
            max_timestamp: now_ms as i64,
            producer_id: -1,
            producer_epoch: -1,
            base_sequence: -1,
            records: ControlBatchOrRecords::Records(records),
            compression: RecordBatchCompression::NoCompression,
            is_transactional: false,
            timestamp_type: RecordBatchTimestampType::CreateTime,
        };
        ProduceRequestPartitionData { index: Int32(self.partition), records: Records(vec![batch]) }
    }

    /// Records the outcome of the messages in flight, or prepares to send them in smaller batches.
    fn apply(&mut self, answers: &Answers, bytes_max: &AtomicUsize, attempt: &Attempt) -> Result<(), SinkError> {
        use ProtocolError::{InvalidRecord, MessageTooLarge, RecordListTooLarge};
        let partition = self.partition;
        let Some(answer) = answers.get(&partition) else {
            return Err(SinkError::Failed(format!("Kafka did not answer for partition {partition}")));
        };
        let outcome = match *answer {
            None => Outcome::Done,
            Some(cause @ (MessageTooLarge | RecordListTooLarge | InvalidRecord)) if self.in_flight == 1 => {
                Outcome::Rejected(format!("Kafka answered {cause}"))
            }
            Some(MessageTooLarge | RecordListTooLarge) => {
                let bytes: usize = self.messages[..self.in_flight].iter().copied().map(record_bytes).sum();
                bytes_max.fetch_min(bytes / 2, Ordering::Relaxed);
                return Ok(());
            }
            Some(InvalidRecord) => {
                self.sends_singly = true;
                return Ok(());
            }
            Some(cause) => return Err(SinkError::Failed(format!("Kafka answered {cause} for partition {partition}"))),
        };
        for message in self.messages.drain(..self.in_flight) {
            attempt.record(&message.id, outcome.clone());
        }
        Ok(())
    }
}

fn record_bytes(message: &Message) -> usize {
    message.key.len() + message.body.len() + message.id.len() + RECORD_OVERHEAD_BYTES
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
