//! The AMQP sink against a RabbitMQ that is slow, has a full queue or an alarm, or rejects some messages.

use super::receivers::{RabbitMq, SECRET};
use crate::{
    cluster::WAIT_TIMEOUT,
    sinks::conformance::{self, Condition, Received, TestReceiver},
};
use amqprs::{
    FieldTable, FieldValue,
    channel::{BasicGetArguments, Channel, QueueDeclareArguments},
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::consumer::{Event, Image};
use kvorum_sinks::{AmqpTarget, Delivery, Outcome, Secret, Sink, SinkConfig, SinkError, Source, Target};
use parking_lot::Mutex;
use serde_json::Value;
use std::{io, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::Mutex as AsyncMutex,
    task::JoinSet,
    time::sleep,
};

/// Longer than the sink's timeout.
const DELAY: Duration = Duration::from_millis(700);

/// The class and method ids, which follow a frame's header of 7 bytes.
const BASIC_PUBLISH: &[u8] = &[0, 60, 0, 40];
const BASIC_ACK: &[u8] = &[0, 60, 0, 80];

type SharedCondition = Arc<Mutex<Option<Condition>>>;

/// A slow broker confirms late, and a throttling one stops reading.
async fn relay(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, condition: SharedCondition) -> io::Result<()> {
    let mut buffer = vec![0_u8; 1 << 20];
    loop {
        let length = from.read(&mut buffer).await?;
        if length == 0 {
            return Ok(());
        }
        let method = buffer[..length].get(7..11);
        let is_delayed = match *condition.lock() {
            Some(Condition::Slow) => method == Some(BASIC_ACK),
            Some(Condition::Throttling) => method == Some(BASIC_PUBLISH),
            _ => false,
        };
        if is_delayed {
            sleep(DELAY).await;
        }
        to.write_all(&buffer[..length]).await?;
    }
}

async fn proxy(listener: TcpListener, broker_port: u16, condition: SharedCondition) {
    let mut relays = JoinSet::new();
    while let Ok((socket, _)) = listener.accept().await {
        let (from_sink, to_sink) = socket.into_split();
        let (from_broker, to_broker) = TcpStream::connect(("127.0.0.1", broker_port)).await.unwrap().into_split();
        relays.spawn(relay(from_sink, to_broker, condition.clone()));
        relays.spawn(relay(from_broker, to_sink, condition.clone()));
    }
}

struct QueueReader {
    channel: Channel,
    events: Vec<Value>,
}

impl QueueReader {
    async fn drain(&mut self) {
        let mut arguments = BasicGetArguments::new("bounded");
        arguments.no_ack = true;
        while let Some((_, _, body)) = self.channel.basic_get(arguments.clone()).await.unwrap() {
            self.events.push(serde_json::from_slice(&body).unwrap());
        }
    }
}

async fn keep_reading(reader: Arc<AsyncMutex<QueueReader>>, condition: SharedCondition) {
    loop {
        reader.lock().await.drain().await;
        let is_full = *condition.lock() == Some(Condition::Full);
        sleep(if is_full { DELAY } else { Duration::from_millis(20) }).await;
    }
}

struct BoundedQueue {
    proxy_port: u16,
    condition: SharedCondition,
    reader: Arc<AsyncMutex<QueueReader>>,
}

impl TestReceiver for BoundedQueue {
    fn settings(&self) -> String {
        format!("kind = \"amqp\"\nurl = \"{}\"\nrouting_key = \"bounded\"", url(self.proxy_port))
    }

    async fn impose(&mut self, condition: Condition) -> bool {
        *self.condition.lock() = Some(condition);
        // It rejects by size and not by content, which has its own test.
        condition != Condition::Refusing
    }

    async fn received(&mut self) -> Received {
        let mut reader = self.reader.lock().await;
        reader.drain().await;
        let mut received = Received { events: reader.events.len(), ..Received::default() };
        for event in &reader.events {
            let value = event["value"].as_str().unwrap().to_owned();
            let previous = received.values.insert(event["key"].as_str().unwrap().to_owned(), value.clone());
            assert!(previous < Some(value), "{event} is repeated or out of order");
        }
        received
    }
}

fn url(port: u16) -> String {
    format!("amqp://kvorum:{SECRET}@127.0.0.1:{port}")
}

fn open_sink(broker: &RabbitMq) -> Box<dyn Sink> {
    let target = AmqpTarget { url: Secret(url(broker.port())), exchange: "amq.fanout".to_owned(), routing_key: None };
    let config = SinkConfig { ca_file: None, ..super::broker_tls::config(Target::Amqp(target), broker.ca_file()) };
    kvorum_sinks::open(&config).unwrap()
}

fn event(key: &str, value_bytes: usize) -> Event {
    let mut event = Event::default();
    event.key = Bytes::from(key.to_owned());
    event.new = Some(Image::new(Bytes::from("v".repeat(value_bytes)), event.version));
    event
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ: ./dev sinks"]
async fn bounded_queue_gets_each_event_once_and_in_order() {
    let broker = RabbitMq::create().await;
    let (_connection, channel) = broker.connect().await;
    let mut limits = FieldTable::new();
    limits.insert("x-max-length".try_into().unwrap(), FieldValue::I(50));
    limits.insert("x-overflow".try_into().unwrap(), FieldValue::from("reject-publish"));
    let declaration = QueueDeclareArguments::durable_client_named("bounded").arguments(limits).finish();
    channel.queue_declare(declaration).await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut queue = BoundedQueue {
        proxy_port: listener.local_addr().unwrap().port(),
        condition: Arc::default(),
        reader: Arc::new(AsyncMutex::new(QueueReader { channel, events: Vec::new() })),
    };
    let mut tasks = JoinSet::new();
    tasks.spawn(proxy(listener, broker.port(), queue.condition.clone()));
    tasks.spawn(keep_reading(queue.reader.clone(), queue.condition.clone()));
    Box::pin(conformance::check(&mut queue)).await;
}

#[tokio::test]
#[ignore = "needs RabbitMQ: ./dev sinks"]
async fn large_message_and_long_key_are_rejected_and_the_others_arrive_once() {
    let broker = RabbitMq::create_with("max_message_size = 2000\n").await;
    let sink = open_sink(&broker);
    let events = [event("a", 1), event("b", 1), event("c", 3_000), event(&"d".repeat(256), 1), event("e", 500)];
    let delivery = Delivery { source: &Source::default(), events: &events, now_ms: 1, timeout: WAIT_TIMEOUT };
    let outcomes = sink.deliver(delivery).await.unwrap().outcomes;
    use Outcome::{Done, Rejected};
    assert!(matches!(outcomes[..], [Done, Done, Rejected(_), Rejected(_), Done]), "{outcomes:?}");
    assert_eq!(broker.take_events().await.len(), 3);
}

#[tokio::test]
#[ignore = "needs RabbitMQ: ./dev sinks"]
async fn alarm_holds_at_most_eight_connections() {
    let broker = RabbitMq::create_with("disk_free_limit.absolute = 900000GB\n").await;
    let sink = open_sink(&broker);
    let sources: Vec<Source> =
        (0..12).map(|number| Source { consumer: format!("c{number}"), ..Source::default() }).collect();
    let events = [event("a", 1), event("b", 100_000), event("c", 200_000)];
    for _ in 0..3 {
        let timeout = Duration::from_secs(3);
        let calls = sources.iter().map(|source| sink.deliver(Delivery { source, events: &events, now_ms: 1, timeout }));
        for result in join_all(calls).await {
            let problem = match result {
                Ok(report) => report.problem.unwrap(),
                Err(SinkError::Failed(problem)) => problem,
                Err(error) => panic!("{error}"),
            };
            assert!(problem.contains("memory or disk space"), "{problem}");
        }
    }
    // One more declared the queue.
    assert!((2..=9).contains(&broker.logins()), "{} logins", broker.logins());
}
