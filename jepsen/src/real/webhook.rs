//! The receiver of the nodes' webhook sink. It is down for a part of the time, and otherwise is slow, throttles,
//! fails, or rejects some events until they are replayed.
//!
//! **Invariant.** It notes a batch as processed before it answers. A rejected event counts once it has come alone.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kvorum_api::{
    Actor, NodeId, ShardId, Stamp, StartCount, Version,
    consumer::{Event, Image},
};
use parking_lot::Mutex;
use serde_json::Value;
use std::{net::IpAddr, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufStream},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{Instant, sleep},
};

/// The sink's name in the nodes' configuration.
pub const SINK: &str = "harness";

/// It closes every connection unread in the last `DOWN_SECONDS` of each period.
const PERIOD_SECONDS: u64 = 10;
const DOWN_SECONDS: u64 = 3;

/// The nodes' timeout, and an answer that comes after it.
const SINK_TIMEOUT_MS: u64 = 500;
const LATE: Duration = Duration::from_millis(700);

/// One request in so many is answered late, one fails, one is throttled, and one is processed without an answer.
const FAULT_PERIOD: u64 = 15;

/// The time that it needs for an event, so that a large batch times out.
const EVENT_TIME: Duration = Duration::from_millis(2);

/// One throttled request in so many is answered with `Retry-After`.
const RETRY_AFTER_PERIOD: u64 = 8;

/// It rejects the values that this divides.
const REJECTED_DIVISOR: i64 = 13;

const REQUEST_BYTES_MAX: usize = 8 << 20;

#[derive(Default)]
struct Received {
    processed: Vec<Event>,
    rejected: Vec<Event>,
    accepts_all: bool,
}

/// A running receiver; it stops when it is dropped.
pub struct Webhook {
    url: String,
    received: Arc<Mutex<Received>>,
    _listener: JoinSet<()>,
}

impl Webhook {
    /// Listens on a free port of the harness's own address.
    pub async fn start(address: IpAddr) -> Result<Self> {
        let listener = TcpListener::bind((address, 0)).await.context("the webhook cannot listen")?;
        let url = format!("http://{}/events", listener.local_addr()?);
        let received = Arc::default();
        let mut task = JoinSet::new();
        task.spawn(accept(listener, Arc::clone(&received)));
        Ok(Webhook { url, received, _listener: task })
    }

    /// Its section of a node's configuration.
    #[must_use]
    pub fn config(&self) -> String {
        format!(
            "\n[sinks.{SINK}]\nkind = \"webhook\"\nurl = \"{}\"\nsecret = \"whsec_MDEyMzQ1Njc4OWFiY2RlZg==\"\n\
             timeout = \"{SINK_TIMEOUT_MS}ms\"\nbackoff_max = \"300ms\"\n",
            self.url
        )
    }

    /// The events that it has processed since the last call, in order.
    #[must_use]
    pub fn take_processed(&self) -> Vec<Event> {
        std::mem::take(&mut self.received.lock().processed)
    }

    /// Ends its faults and rejections, for a replay.
    pub fn accept_all(&self) {
        self.received.lock().accepts_all = true;
    }

    /// The events that must end in the dead-letter keyspace.
    #[must_use]
    pub fn rejected(&self) -> Vec<Event> {
        self.received.lock().rejected.clone()
    }
}

async fn accept(listener: TcpListener, received: Arc<Mutex<Received>>) {
    let began = Instant::now();
    let mut connections = JoinSet::new();
    for number in 0..u64::MAX {
        let Ok((stream, _)) = listener.accept().await else { continue };
        while connections.try_join_next().is_some() {}
        let is_up = began.elapsed().as_secs() % PERIOD_SECONDS < PERIOD_SECONDS - DOWN_SECONDS;
        if is_up || received.lock().accepts_all {
            // A request that breaks off or cannot be read is not processed, which the check notices if it lasts.
            connections.spawn(serve(stream, number, Arc::clone(&received)));
        }
    }
}

/// Serves one request.
async fn serve(stream: TcpStream, number: u64, received: Arc<Mutex<Received>>) -> Result<()> {
    let mut stream = BufStream::new(stream);
    let body: Value = serde_json::from_slice(&read_body(&mut stream).await?)?;
    let accepts_all = received.lock().accepts_all;
    let mut events = Vec::new();
    for event in body["events"].as_array().context("no events")? {
        events.push(parse_event(event, accepts_all).context("an unreadable event")?);
    }
    let work = EVENT_TIME * events.len() as u32;
    let status = match number % FAULT_PERIOD {
        _ if accepts_all => process(events, &received),
        3 => {
            sleep(LATE).await;
            process(events, &received)
        }
        7 => "503 Service Unavailable",
        11 => {
            process(events, &received);
            return Ok(());
        }
        13 if number.is_multiple_of(RETRY_AFTER_PERIOD) => "429 Too Many Requests\r\nretry-after: 1",
        13 => "429 Too Many Requests",
        _ => {
            let status = process(events, &received);
            sleep(work).await;
            status
        }
    };
    stream.write_all(format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n").as_bytes()).await?;
    Ok(stream.shutdown().await?)
}

/// Returns the status of the answer.
fn process(events: Vec<Event>, received: &Mutex<Received>) -> &'static str {
    let mut received = received.lock();
    if received.accepts_all || !events.iter().any(is_rejected) {
        received.processed.extend(events);
        return "200 OK";
    }
    if let [event] = &events[..] {
        received.processed.push(event.clone());
        received.rejected.push(event.clone());
    }
    "422 Unprocessable Content"
}

fn is_rejected(event: &Event) -> bool {
    let Some(image) = &event.new else { return false };
    String::from_utf8_lossy(&image.value).parse::<i64>().is_ok_and(|value| value % REJECTED_DIVISOR == 0)
}

async fn read_body(stream: &mut BufStream<TcpStream>) -> Result<Vec<u8>> {
    let mut length = 0;
    loop {
        let mut line = String::new();
        ensure!(stream.read_line(&mut line).await? > 0, "the request broke off");
        if line == "\r\n" {
            break;
        }
        if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse()?;
        }
    }
    ensure!(length <= REQUEST_BYTES_MAX, "the request has {length} bytes");
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    Ok(body)
}

fn parse_event(json: &Value, is_replay: bool) -> Option<Event> {
    let bytes = |member: &str| Some(Bytes::from(json[member].as_str()?.to_owned()));
    let mut event = Event::default();
    event.run = json["run"].as_u64()?;
    event.shard = ShardId(json["shard"].as_u64()?);
    event.seq = json["seq"].as_u64();
    event.key = bytes("key")?;
    event.kind = json["kind"].as_str()?.parse().ok()?;
    event.version = parse_version(json["version"].as_str()?)?;
    event.new = bytes("value").map(|value| Image::new(value, event.version));
    event.old = bytes("previous").map(|value| Image::new(value, Version::default()));
    // A replay follows a letter with the current state of its key, whose id depends on the letter's.
    let is_state = is_replay && event.seq.is_none();
    if is_state || json["id"] == event.id() { Some(event) } else { None }
}

fn parse_version(text: &str) -> Option<Version> {
    let mut numbers = text.split('-');
    let mut next = || numbers.next()?.parse::<u64>().ok();
    let stamp = Stamp(next()?);
    Some(Version { stamp, actor: Actor { node: NodeId(next()?), start: StartCount(next()?) } })
}
