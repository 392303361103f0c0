//! TLS and passwords towards brokers: RabbitMQ's own, and a TLS proxy in front of the mock of Kafka.

use super::receivers::{KafkaMock, RabbitMq, SECRET};
use crate::cluster::{WAIT_TIMEOUT, certificates::TestCa};
use bytes::Bytes;
use kvorum_api::consumer::{Event, Image};
use kvorum_sinks::{
    AmqpTarget, Delivery, KafkaTarget, Sasl, Secret, SecretSource, SinkConfig, SinkError, Source, Target,
};
use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use serde_json::Value;
use std::{fs, io, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;

const WRONG_SECRET: &str = "not-the-secret";

pub fn config(target: Target, ca_file: PathBuf) -> SinkConfig {
    SinkConfig {
        target,
        user: None,
        secret: None,
        ca_file: Some(ca_file),
        timeout: WAIT_TIMEOUT,
        batch_events_max: 1_000,
        batch_interval: Duration::ZERO,
        backoff_max: Duration::from_secs(1),
    }
}

fn with_login(config: &SinkConfig, password: &str) -> SinkConfig {
    let secret = SecretSource::Inline(Secret(password.to_owned()));
    SinkConfig { user: Some("kvorum".to_owned()), secret: Some(secret), ..config.clone() }
}

/// Delivers one batch with the keys 0 to 99, of 1 MB in all.
async fn deliver(config: &SinkConfig) -> Result<(), SinkError> {
    let mut events = Vec::new();
    for number in 0..100 {
        let mut event = Event::default();
        event.key = Bytes::from(number.to_string());
        event.new = Some(Image::new(Bytes::from("v".repeat(10_000)), event.version));
        events.push(event);
    }
    let sink = kvorum_sinks::open(config).unwrap();
    let delivery = Delivery { source: &Source::default(), events: &events, now_ms: 1, timeout: WAIT_TIMEOUT };
    timeout(WAIT_TIMEOUT, sink.deliver(delivery)).await.expect("the attempt ends").map(drop)
}

async fn assert_fails(config: &SinkConfig, text: &str) {
    let outcome = deliver(config).await;
    let Err(SinkError::Failed(message)) = &outcome else { panic!("{outcome:?} is not a failure with {text:?}") };
    println!("{message}");
    assert!(message.contains(text) && !message.contains(SECRET) && !message.contains(WRONG_SECRET), "{message}");
}

fn assert_one_batch(events: &[Value]) {
    let mut keys: Vec<u32> = events.iter().map(|event| event["key"].as_str().unwrap().parse().unwrap()).collect();
    keys.sort_unstable();
    assert_eq!(keys, (0..100).collect::<Vec<u32>>());
}

#[tokio::test]
#[ignore = "needs RabbitMQ: ./dev sinks"]
async fn rabbitmq_takes_events_only_with_a_trusted_certificate_and_the_password() {
    let broker = RabbitMq::create().await;
    let target = AmqpTarget { url: Secret(broker.tls_url()), exchange: "amq.fanout".to_owned(), routing_key: None };
    let good = with_login(&config(Target::Amqp(target), broker.ca_file()), SECRET);
    assert_fails(&with_login(&good, WRONG_SECRET), "check url, user and password").await;
    assert_fails(&SinkConfig { ca_file: None, ..good.clone() }, "set ca_file").await;
    deliver(&good).await.unwrap();
    assert_one_batch(&broker.take_events().await);

    // While it waits for confirms, the sink writes to flush TLS. That must not disturb the broker.
    let sink = kvorum_sinks::open(&good).unwrap();
    let source = Source::default();
    let events = [Event::default()];
    let delivery = Delivery { source: &source, events: &events, now_ms: 1, timeout: WAIT_TIMEOUT };
    sink.deliver(delivery).await.unwrap();
    broker.pause();
    let resume = async {
        sleep(Duration::from_millis(500)).await;
        broker.resume();
    };
    let (outcome, ()) = tokio::join!(sink.deliver(delivery), resume);
    outcome.unwrap();
    timeout(WAIT_TIMEOUT, sink.deliver(delivery)).await.expect("confirms keep their numbers").unwrap();
    assert_eq!(broker.take_events().await.len(), 3);
}

#[tokio::test]
#[ignore = "needs kcat: ./dev sinks"]
async fn kafka_takes_events_only_with_a_trusted_certificate() {
    let mock = KafkaMock::start().await;
    let directory = tempfile::tempdir().unwrap();
    let ca = TestCa::new();
    let ca_file = directory.path().join("ca.pem");
    fs::write(&ca_file, ca.pem()).unwrap();
    let mut proxies = JoinSet::new();
    let mut behind_proxy = async |certified_host: &str| {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let brokers = vec![listener.local_addr().unwrap().to_string()];
        proxies.spawn(proxy(listener, acceptor(&ca, certified_host), mock.address.parse().unwrap()));
        let target = KafkaTarget { brokers, topic: "orders".to_owned(), uses_tls: true, sasl: Sasl::ScramSha512 };
        config(Target::Kafka(target), ca_file.clone())
    };
    let good = behind_proxy("127.0.0.1").await;
    assert_fails(&behind_proxy("other.invalid").await, "use a host name that it has").await;
    assert_fails(&SinkConfig { ca_file: None, ..good.clone() }, "set ca_file").await;
    // The mock has no SASL, and the sink does not go on without it.
    assert_fails(&with_login(&good, SECRET), "Sasl handshake failed").await;
    deliver(&good).await.unwrap();
    assert_one_batch(&mock.events());
}

fn acceptor(ca: &TestCa, host: &str) -> TlsAcceptor {
    let (certificate, key) = ca.issue("broker", &[host]);
    let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
    #[allow(deprecated, reason = "as in the server")]
    let builder = ServerConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    TlsAcceptor::from(Arc::new(builder.with_single_cert(chain, key).unwrap()))
}

async fn proxy(listener: TcpListener, acceptor: TlsAcceptor, broker: SocketAddr) {
    let mut connections = JoinSet::new();
    while let Ok((socket, _)) = listener.accept().await {
        connections.spawn(relay(socket, acceptor.clone(), broker));
    }
}

/// Passes on each request and its response, in which the proxy's address replaces the broker's.
async fn relay(socket: TcpStream, acceptor: TlsAcceptor, broker: SocketAddr) -> io::Result<()> {
    let advertised = encoded(broker);
    let own = encoded(socket.local_addr()?);
    let mut client = Box::pin(acceptor.accept(socket)).await?;
    let mut server = TcpStream::connect(broker).await?;
    loop {
        let request = read_frame(&mut client).await?;
        server.write_all(&request).await?;
        let mut response = read_frame(&mut server).await?;
        if let Some(at) = response.windows(advertised.len()).position(|window| window == advertised) {
            response[at..at + own.len()].copy_from_slice(&own);
        }
        client.write_all(&response).await?;
        client.flush().await?;
    }
}

/// A host and a port as Kafka's metadata has them.
fn encoded(address: SocketAddr) -> Vec<u8> {
    let mut bytes = address.ip().to_string().into_bytes();
    bytes.extend(u32::from(address.port()).to_be_bytes());
    bytes
}

/// A message with its length.
async fn read_frame(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await?;
    let mut frame = length.to_be_bytes().to_vec();
    frame.resize(4 + length as usize, 0);
    stream.read_exact(&mut frame[4..]).await?;
    Ok(frame)
}
