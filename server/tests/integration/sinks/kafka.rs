//! The Kafka sink against a mock of three brokers, which speak ApiVersions 3, Metadata 4, Produce 3 and SASL.

use super::{
    IMPATIENT, Shop,
    conformance::{self, Condition, POISON, Received, TestReceiver},
    receiver::SECRET,
    sasl::Login,
};
use crate::cluster::wait_until;
use bytes::{Buf as _, BufMut as _};
use futures::future::join_all;
use kvorum_api::consumer::{ConsumerState, Start};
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
const SASL_HANDSHAKE: i16 = 17;
const API_VERSIONS: i16 = 18;
const SASL_AUTHENTICATE: i16 = 36;

const NOT_LEADER: i16 = 6;
const MESSAGE_TOO_LARGE: i16 = 10;
const STORAGE_ERROR: i16 = 56;
const AUTHENTICATION_FAILED: i16 = 58;
const INVALID_RECORD: i16 = 87;

/// Longer than the sink's timeout.
const DELAY: Duration = Duration::from_millis(700);

/// Kafka's Java producer gives these the partitions 0, 2 and 3 of four.
const KEYS: [&str; 3] = ["21", "foobar", "abc"];

#[derive(Default)]
struct State {
    /// By broker id.
    ports: Vec<u16>,
    /// The broker of each partition, or -1.
    leaders: Vec<i32>,
    /// A broker that closes each connection at its next request.
    failed: Option<i32>,
    mechanism: Option<&'static str>,
    batch_records_max: usize,
    condition: Option<Condition>,
    connections: usize,
    /// Since the condition was imposed.
    batches: usize,
    /// The records that were stored, or were in a batch with an invalid one.
    processed: usize,
    /// Each key's values, in the order in which they were stored.
    stored: BTreeMap<String, Vec<String>>,
    /// By key.
    partitions: BTreeMap<String, i32>,
}

impl State {
    fn metadata(&self, response: &mut Vec<u8>) {
        // No throttle time.
        put_numbers(response, &[0, self.ports.len() as i32]);
        for (broker, port) in self.ports.iter().enumerate() {
            response.put_i32(broker as i32);
            put_text(response, "127.0.0.1");
            response.put_i32(i32::from(*port));
            put_text(response, "rack");
        }
        put_text(response, "cluster");
        // The controller, and one topic, which has no error and is not internal.
        put_numbers(response, &[1, 1]);
        response.put_i16(0);
        put_text(response, "orders");
        response.put_u8(0);
        response.put_i32(self.leaders.len() as i32);
        // Kafka lists partitions in any order.
        for (partition, leader) in self.leaders.iter().enumerate().rev() {
            // No error, the leader, and two empty lists of replicas.
            response.put_i16(0);
            put_numbers(response, &[partition as i32, *leader, 0, 0]);
        }
    }

    fn produce(&mut self, broker: i32, mut request: &[u8], response: &mut Vec<u8>) {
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
            let partition = request.get_i32();
            response.put_i32(partition);
            let batch = Records::read(&mut request).unwrap().0.remove(0);
            let ControlBatchOrRecords::Records(records) = batch.records else { panic!("a control batch") };
            let is_leader = self.leaders[partition as usize] == broker;
            response.put_i16(if is_leader { self.append(partition, &records) } else { NOT_LEADER });
            // The offset and the time.
            response.put_bytes(0, 16);
        }
        response.put_i32(if self.condition == Some(Condition::Throttling) { 100 } else { 0 });
    }

    /// Returns the error code.
    fn append(&mut self, partition: i32, records: &[Record]) -> i16 {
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
        for (record, event) in records.iter().zip(events) {
            assert_eq!(record.headers[0].key, "kvorum-id");
            assert_eq!(record.headers[0].value, event["id"].as_str().unwrap().as_bytes());
            let key = String::from_utf8(record.key.clone().unwrap()).unwrap();
            self.partitions.insert(key.clone(), partition);
            let values = self.stored.entry(key).or_default();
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
    // No error, and a compact array of four. Each entry and the whole end with no tagged fields.
    response.put_slice(&[0, 0, 5]);
    for (api, version) in [(PRODUCE, 3), (METADATA, 4), (SASL_HANDSHAKE, 1), (SASL_AUTHENTICATE, 0)] {
        response.put_i16(api);
        response.put_slice(&[0, version, 0, version, 0]);
    }
    response.put_bytes(0, 5);
}

fn authenticate(login: &mut Login, request: &[u8], response: &mut Vec<u8>) {
    let reply = login.step(str::from_utf8(&request[4..]).unwrap());
    response.put_i16(if reply.is_some() { 0 } else { AUTHENTICATION_FAILED });
    put_text(response, "");
    let reply = reply.unwrap_or_default();
    response.put_i32(reply.len() as i32);
    response.put_slice(reply.as_bytes());
}

async fn serve(mut socket: TcpStream, broker: i32, state: Arc<Mutex<State>>) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let mut login = Login::new(state.lock().mechanism);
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
        if state.lock().failed == Some(broker) {
            return Ok(());
        }
        match api {
            API_VERSIONS => api_versions(&mut response),
            SASL_HANDSHAKE => {
                // No error, and one mechanism.
                response.put_i16(0);
                response.put_i32(1);
                put_text(&mut response, login.mechanism.unwrap());
            }
            SASL_AUTHENTICATE => authenticate(&mut login, request, &mut response),
            PRODUCE if login.is_complete => state.lock().produce(broker, request, &mut response),
            METADATA if login.is_complete => state.lock().metadata(&mut response),
            _ => return Ok(()),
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

struct MockKafka {
    state: Arc<Mutex<State>>,
    _acceptors: JoinSet<()>,
}

impl MockKafka {
    async fn start(leaders: Vec<i32>, batch_records_max: usize) -> MockKafka {
        let state = Arc::new(Mutex::new(State { leaders, batch_records_max, ..State::default() }));
        let mut acceptors = JoinSet::new();
        for broker in 0..3 {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            state.lock().ports.push(listener.local_addr().unwrap().port());
            let shared = state.clone();
            acceptors.spawn(async move {
                let mut connections = JoinSet::new();
                while let Ok((socket, _)) = listener.accept().await {
                    connections.spawn(serve(socket, broker, shared.clone()));
                }
            });
        }
        MockKafka { state, _acceptors: acceptors }
    }

    async fn until_stored(&self, values: &[&str]) {
        wait_until(&format!("each key to have {values:?}"), || async {
            let state = self.state.lock();
            KEYS.iter().all(|key| state.stored.get(*key).is_some_and(|stored| stored[..] == *values)).then_some(())
        })
        .await;
    }
}

impl TestReceiver for MockKafka {
    fn settings(&self) -> String {
        format!("kind = \"kafka\"\nbrokers = [\"127.0.0.1:{}\"]\ntopic = \"orders\"", self.state.lock().ports[0])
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
    let mut broker = MockKafka::start(vec![0; 200], usize::MAX).await;
    Box::pin(conformance::check(&mut broker)).await;
    // A metadata request that times out on a busy machine replaces the connection.
    let connections = broker.state.lock().connections;
    assert!(connections <= 4, "{connections} connections");
}

#[tokio::test(flavor = "multi_thread")]
async fn kafka_with_a_small_message_limit_gets_smaller_batches() {
    let mut broker = MockKafka::start(vec![0, 1], 20).await;
    Box::pin(conformance::check(&mut broker)).await;
}

async fn put_keys(shop: &Shop, value: &str) {
    join_all(KEYS.iter().map(|key| shop.put(key, value))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kafka_leaders_move_and_the_configured_broker_fails() {
    let kafka = MockKafka::start(vec![0, 0, 1, 2], usize::MAX).await;
    let shop = Shop::start(1, 1, &format!("[sinks.stream]\n{}\n{IMPATIENT}", kafka.settings())).await;
    put_keys(&shop, "1").await;
    shop.create("copy", "stream", |spec| spec.start = Start::Initial).await;
    kafka.until_stored(&["1"]).await;
    shop.until_drained("copy").await;
    assert_eq!(KEYS.map(|key| kafka.state.lock().partitions[key]), [0, 2, 3]);

    // One leader stays, one moves, and one is being elected.
    kafka.state.lock().leaders = vec![0, 0, 2, -1];
    put_keys(&shop, "2").await;
    put_keys(&shop, "3").await;
    shop.until_state("copy", ConsumerState::Retrying, "partition 3 has no leader").await;
    kafka.state.lock().leaders = vec![0, 0, 2, 1];
    kafka.until_stored(&["1", "2", "3"]).await;

    kafka.state.lock().failed = Some(0);
    kafka.state.lock().leaders = vec![1, 1, 2, 1];
    put_keys(&shop, "4").await;
    shop.until_drained("copy").await;
    kafka.until_stored(&["1", "2", "3", "4"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kafka_sink_logs_in_to_each_broker_and_reports_a_wrong_password() {
    let mut clusters = Vec::new();
    let mut sections = Vec::new();
    for mechanism in ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"] {
        let kafka = MockKafka::start(vec![0, 0, 1, 2], usize::MAX).await;
        kafka.state.lock().mechanism = Some(mechanism);
        let name = mechanism.to_lowercase();
        let settings = format!("{}\nsasl = \"{name}\"\nuser = \"kvorum\"", kafka.settings());
        sections.push(format!("[sinks.{name}]\n{settings}\nsecret = \"{SECRET}\"\n"));
        sections.push(format!("[sinks.wrong-{name}]\n{settings}\nsecret = \"not-{SECRET}\"\n"));
        clusters.push((name, kafka));
    }
    let shop = Shop::start(1, 1, &sections.concat()).await;
    put_keys(&shop, "1").await;
    for (name, kafka) in &clusters {
        let wrong = format!("wrong-{name}");
        shop.create(&wrong, &wrong, |spec| spec.start = Start::Initial).await;
        shop.until_state(&wrong, ConsumerState::Retrying, "check user, secret and sasl").await;
        shop.create(name, name, |spec| spec.start = Start::Initial).await;
        kafka.until_stored(&["1"]).await;
    }
}
