//! The Kafka sink against a mock of one broker, which speaks ApiVersions 3, Metadata 4 and Produce 3.

use super::conformance::{self, Condition, POISON, Received, TestReceiver};
use bytes::{Buf as _, BufMut as _};
use parking_lot::Mutex;
use rskafka::protocol::{
    primitives::Records,
    record::{ControlBatchOrRecords, Record},
    traits::ReadType as _,
};
use serde_json::Value;
use std::{collections::BTreeMap, io, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::sleep,
};

const PRODUCE: i16 = 0;
const METADATA: i16 = 3;

const MESSAGE_TOO_LARGE: i16 = 10;
const STORAGE_ERROR: i16 = 56;
const INVALID_RECORD: i16 = 87;

/// Longer than the sink's timeout.
const DELAY: Duration = Duration::from_millis(700);

#[derive(Default)]
struct State {
    partitions: i32,
    batch_records_max: usize,
    condition: Option<Condition>,
    connections: usize,
    /// Since the condition was imposed.
    batches: usize,
    /// The records that were stored, or were in a batch with an invalid one.
    processed: usize,
    /// Each key's values, in the order in which they were stored.
    stored: BTreeMap<String, Vec<String>>,
}

impl State {
    fn metadata(&self, port: u16, response: &mut Vec<u8>) {
        // No throttle time, and one broker, with the id 1.
        put_numbers(response, &[0, 1, 1]);
        put_text(response, "127.0.0.1");
        response.put_i32(i32::from(port));
        put_text(response, "rack");
        put_text(response, "cluster");
        // The controller, and one topic, which has no error and is not internal.
        put_numbers(response, &[1, 1]);
        response.put_i16(0);
        put_text(response, "orders");
        response.put_u8(0);
        response.put_i32(self.partitions);
        for partition in 0..self.partitions {
            // No error, the leader, and two empty lists of replicas.
            response.put_i16(0);
            put_numbers(response, &[partition, 1, 0, 0]);
        }
    }

    fn produce(&mut self, mut request: &[u8], response: &mut Vec<u8>) {
        skip_text(&mut request);
        assert_eq!(request.get_i16(), -1, "all replicas acknowledge");
        // The timeout, and one topic.
        request.advance(8);
        skip_text(&mut request);
        let partitions = request.get_i32();
        response.put_i32(1);
        put_text(response, "orders");
        response.put_i32(partitions);
        for _ in 0..partitions {
            response.put_i32(request.get_i32());
            let batch = Records::read(&mut request).unwrap().0.remove(0);
            let ControlBatchOrRecords::Records(records) = batch.records else { panic!("a control batch") };
            response.put_i16(self.append(&records));
            // The offset and the time.
            response.put_bytes(0, 16);
        }
        response.put_i32(if self.condition == Some(Condition::Throttling) { 100 } else { 0 });
    }

    /// Returns the error code.
    fn append(&mut self, records: &[Record]) -> i16 {
        if records.len() > self.batch_records_max {
            return MESSAGE_TOO_LARGE;
        }
        self.batches += 1;
        if self.condition == Some(Condition::Full) && self.batches % 3 == 1 {
            return STORAGE_ERROR;
        }
        self.processed += records.len();
        let events: Vec<Value> =
            records.iter().map(|record| serde_json::from_slice(record.value.as_ref().unwrap()).unwrap()).collect();
        if events.iter().any(|event| event["value"] == POISON) {
            return INVALID_RECORD;
        }
        for event in events {
            let values = self.stored.entry(event["key"].as_str().unwrap().to_owned()).or_default();
            values.push(event["value"].as_str().unwrap().to_owned());
        }
        0
    }
}

fn put_numbers(response: &mut Vec<u8>, numbers: &[i32]) {
    response.extend(numbers.iter().flat_map(|number| number.to_be_bytes()));
}

fn put_text(response: &mut Vec<u8>, text: &str) {
    response.put_i16(text.len() as i16);
    response.put_slice(text.as_bytes());
}

fn skip_text(request: &mut &[u8]) {
    let length = request.get_i16().max(0);
    request.advance(length as usize);
}

fn api_versions(response: &mut Vec<u8>) {
    // No error, and a compact array of two. Each entry and the whole end with no tagged fields.
    response.put_slice(&[0, 0, 3]);
    for (api, version) in [(PRODUCE, 3), (METADATA, 4)] {
        response.put_i16(api);
        response.put_slice(&[0, version, 0, version, 0]);
    }
    response.put_bytes(0, 5);
}

async fn serve(mut socket: TcpStream, state: Arc<Mutex<State>>) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let port = socket.local_addr()?.port();
    let mut has_produced = false;
    loop {
        let length = socket.read_u32().await?;
        let mut frame = vec![0_u8; length as usize];
        socket.read_exact(&mut frame).await?;
        let mut request = &frame[..];
        let api = request.get_i16();
        request.advance(2);
        let mut response = request.get_i32().to_be_bytes().to_vec();
        skip_text(&mut request);
        match api {
            PRODUCE => state.lock().produce(request, &mut response),
            METADATA => state.lock().metadata(port, &mut response),
            _ => api_versions(&mut response),
        }
        // A handshake that timed out on a busy machine is not counted.
        if api == PRODUCE && !has_produced {
            has_produced = true;
            state.lock().connections += 1;
        }
        if api == PRODUCE && state.lock().condition == Some(Condition::Slow) {
            sleep(DELAY).await;
        }
        socket.write_u32(response.len() as u32).await?;
        socket.write_all(&response).await?;
    }
}

struct MockBroker {
    port: u16,
    state: Arc<Mutex<State>>,
    _acceptor: JoinSet<()>,
}

impl MockBroker {
    async fn start(partitions: i32, batch_records_max: usize) -> MockBroker {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let state = Arc::new(Mutex::new(State { partitions, batch_records_max, ..State::default() }));
        let shared = state.clone();
        let mut acceptor = JoinSet::new();
        acceptor.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((socket, _)) = listener.accept().await {
                connections.spawn(serve(socket, shared.clone()));
            }
        });
        MockBroker { port, state, _acceptor: acceptor }
    }
}

impl TestReceiver for MockBroker {
    fn settings(&self) -> String {
        format!("kind = \"kafka\"\nbrokers = [\"127.0.0.1:{}\"]\ntopic = \"orders\"", self.port)
    }

    async fn impose(&mut self, condition: Condition) -> bool {
        let mut state = self.state.lock();
        state.condition = Some(condition);
        state.batches = 0;
        true
    }

    async fn received(&mut self) -> Received {
        let state = self.state.lock();
        let mut values = BTreeMap::new();
        for (key, stored) in &state.stored {
            assert!(stored.is_sorted_by(|left, right| left < right), "{key} is repeated or out of order: {stored:?}");
            values.insert(key.clone(), stored.last().unwrap().clone());
        }
        Received { values, events: state.processed }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn kafka_stores_each_event_once_and_its_partitions_share_a_connection() {
    let mut broker = MockBroker::start(200, usize::MAX).await;
    Box::pin(conformance::check(&mut broker)).await;
    // A metadata request that times out on a busy machine replaces the connection.
    let connections = broker.state.lock().connections;
    assert!(connections <= 4, "{connections} connections");
}

#[tokio::test(flavor = "multi_thread")]
async fn kafka_with_a_small_message_limit_gets_smaller_batches() {
    let mut broker = MockBroker::start(2, 50).await;
    Box::pin(conformance::check(&mut broker)).await;
}
