//! Watches as server-sent events.
//!
//! An `EventSource` gives up for good at any status but 200. So a client that reconnects by itself is told of a
//! passing failure inside the stream.
//!
//! **Invariant.** An id is the cursor after everything that was sent, so `Last-Event-ID` resumes without a gap.

use super::{
    body::{self, Budget, Content, Response},
    change::{ChangeJson, TransactionJson},
    json,
    problem::Problem,
    request::Request,
    token,
};
use bytes::Bytes;
use futures::{
    FutureExt as _, StreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use hyper::{
    HeaderMap, StatusCode,
    header::{ACCEPT, HeaderValue},
    http::request::Parts,
};
use kvorum_api::{Refused, Retry, snapshot::time_text, units};
use kvorum_client::watch::{Cursor, Event, WatchEvents};
use kvorum_server_core::{
    frontend::{AcceptedSummaries, Frontend, Pass},
    memory::Charge,
    services::watch::{self, WatchFailure, WatchRequest},
};
use serde::Serialize;
use serde_json::json;
use std::{fmt::Write as _, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};

const LAST_EVENT_ID: &str = "Last-Event-ID";

/// A comment after so much silence keeps proxies from closing the stream, and reveals a client that is gone.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// How often a quiet watch sends its id, if that has moved. An old one would fall out of the changelog.
const ID_INTERVAL: Duration = Duration::from_secs(3);
/// The pause before the node, or the client, tries again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Bytes of events after which a chunk is sent even though more are ready.
const CHUNK_BYTES: usize = 8 << 10;
/// A longer id is compressed: by default nginx allows 8 KiB for a line of a request's head.
const PLAIN_ID_BYTES_MAX: usize = 7_000;

/// The body of a watch's response.
struct EventStream {
    follower: Follower,
    /// Completes with the error that ends the stream, or with `None` at its timeout.
    end: BoxFuture<'static, Option<Problem>>,
    budget: Budget,
    /// For the events that arrive until the next chunk is asked for.
    read_ahead: Charge,
    _pass: Pass,
}

/// Opens a watch, and turns its events into text.
struct Follower {
    frontend: Arc<Frontend>,
    wanted: WatchRequest,
    /// `None` until the watch is established.
    watch: Option<Box<dyn WatchEvents>>,
    /// Whether to keep trying when a shard is unavailable at the start. A watch from now must not: its client may take
    /// the response for that moment, and would miss the changes in between.
    is_persistent: bool,
    writer: EventWriter,
}

#[derive(Default)]
struct EventWriter {
    text: String,
    /// The cursor of the last id.
    cursor: Option<Cursor>,
    summaries: AcceptedSummaries,
}

fn shortened(id: String) -> String {
    if id.len() > PLAIN_ID_BYTES_MAX { token::compress(&id).unwrap_or(id) } else { id }
}

fn problem_of(failure: WatchFailure) -> Problem {
    match failure {
        WatchFailure::Truncated { oldest, message } => {
            Problem::new(StatusCode::GONE, "WATCH_TRUNCATED", message).with("oldest", shortened(oldest))
        }
        WatchFailure::Failed(error) => error.into(),
    }
}

/// Whether the client is one that reconnects by itself.
pub fn reconnects(head: &Parts) -> bool {
    let is_event_stream = |accept: &HeaderValue| accept.as_bytes().starts_with(b"text/event-stream");
    head.headers.contains_key(LAST_EVENT_ID) || head.headers.get(ACCEPT).is_some_and(is_event_stream)
}

/// The start of a stream without a `ready`. It repeats the client's id, which an event without one may clear.
fn preamble(head: &Parts) -> String {
    let mut text = format!("retry: {}\n", RETRY_DELAY.as_millis());
    if let Some(Ok(id)) = head.headers.get(LAST_EVENT_ID).map(HeaderValue::to_str) {
        _ = writeln!(text, "id: {id}");
    }
    text
}

fn failure_event(mut problem: Problem) -> String {
    format!("event: failure\ndata: {}\n", String::from_utf8_lossy(&problem.text()))
}

/// A stream that only reports `problem`, after which the client connects again.
pub fn retry_later(head: &Parts, problem: Problem) -> Response {
    response(stream::iter([Bytes::from(preamble(head) + &failure_event(problem))]).boxed())
}

fn response(events: BoxStream<'static, Bytes>) -> Response {
    let mut headers = HeaderMap::new();
    // Otherwise nginx holds events back until its buffer is full.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    body::response("text/event-stream; charset=utf-8", Bytes::new(), headers).map(|_| Content::Events(events))
}

fn parse_start(text: &str) -> Result<String, String> {
    if text.is_empty() { Err("is empty: leave it out".to_owned()) } else { token::expand(text) }
}

fn parse(request: &Request<'_>) -> Result<WatchRequest, Problem> {
    let (key, prefix) = match (request.bytes("key")?, request.bytes("prefix")?) {
        (Some(_), Some(_)) => return Err(Problem::malformed("key", "is given together with prefix: keep one")),
        (Some(key), None) => (key, false),
        (None, prefix) => (prefix.unwrap_or_default(), true),
    };
    // A client that reconnects repeats its URL, and adds the header.
    let from = request.parse_header(LAST_EVENT_ID, parse_start)?.or(request.parse("from", parse_start)?);
    Ok(WatchRequest {
        keyspace: request.keyspace()?,
        key,
        prefix,
        from: from.unwrap_or_default(),
        initial: request.flag("initial")?,
        previous: request.flag("prev")?,
        keys_only: request.flag("keys_only")?,
        allow_missing_values: request.flag("allow_missing_values")?,
        transactions: request.flag("transactions")?,
        resolved_every: request.parse("resolved_every", |text| units::duration(text).map_err(|it| it.to_string()))?,
    })
}

pub async fn open(request: &Request<'_>) -> Result<Response, Problem> {
    let wanted = parse(request)?;
    let duration = request.timeout()?.unwrap_or(Duration::MAX);
    let frontend = request.frontend().clone();
    let caller = request.caller.clone();
    let pass = watch::admit(&frontend, &caller, &wanted)?;
    let writer = EventWriter { summaries: request.summaries()?, ..EventWriter::default() };
    let is_from_now = matches!(wanted.from.as_str(), "" | "now") && !wanted.initial;
    let is_persistent = reconnects(request.head) && !is_from_now;
    let mut follower = Follower { frontend, wanted, watch: None, is_persistent, writer };
    let mut stop = request.server.stop.clone();
    tokio::select! {
        opened = follower.open() => opened.map_err(problem_of)?,
        () = super::stopped(&mut stop) => return Err(Refused::Draining.into()),
    }
    let mut first = follower.writer.take();
    if follower.watch.is_none() {
        first.insert_str(0, &preamble(request.head));
    }
    let end = async move {
        tokio::select! {
            denial = caller.revoked() => Some(Problem::from(denial)),
            () = super::stopped(&mut stop) => Some(Problem::from(Refused::Draining)),
            () = sleep(duration) => None,
        }
    };
    let read_ahead = request.frontend().account(&request.caller).charge(0);
    let events =
        EventStream { follower, read_ahead, end: end.boxed(), budget: request.server.responses.clone(), _pass: pass };
    let rest = stream::unfold(Some(events), |events| async move { Some(events?.next_chunk().await) });
    Ok(response(stream::iter([Bytes::from(first)]).chain(rest).boxed()))
}

impl EventStream {
    /// The next chunk, and the stream unless that chunk is its last.
    async fn next_chunk(mut self) -> (Bytes, Option<Self>) {
        self.read_ahead.resize(0);
        let written = tokio::select! {
            biased;
            problem = &mut self.end => {
                self.follower.write_id_if_moved();
                let last = self.follower.writer.take() + &problem.map(failure_event).unwrap_or_default();
                return (last.into(), None);
            }
            written = self.follower.write_next() => written,
        };
        let text = self.follower.writer.take();
        if let Err(failure) = written {
            return ((text + &failure_event(problem_of(failure))).into(), None);
        }
        self.read_ahead.resize(watch::READ_AHEAD_BYTES);
        match self.budget.hold(text.into()) {
            Ok(chunk) => (chunk, Some(self)),
            Err(refused) => (failure_event(refused.into()).into(), None),
        }
    }
}

impl Follower {
    /// Writes `ready`, or `stalled` if it must be called again.
    async fn open(&mut self) -> Result<(), WatchFailure> {
        // Boxed, so that an idle watch is small.
        match Box::pin(watch::open_admitted(&self.frontend, self.wanted.clone())).await {
            Ok(watch) => {
                self.writer.event("ready", Some(watch.cursor()), &json!({ "trimmed": watch.is_history_trimmed() }));
                self.watch = Some(watch);
            }
            Err(WatchFailure::Failed(error)) if self.is_persistent && error.retry() != Retry::Never => {
                let shard = error.detail("shard").and_then(|shard| shard.parse::<u64>().ok());
                self.writer.event("stalled", None, &json!({ "shard": shard, "detail": error.message() }));
            }
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    /// Waits for something to write, and adds the changes that are ready behind it.
    async fn write_next(&mut self) -> Result<(), WatchFailure> {
        let started = Instant::now();
        loop {
            let Some(watch) = &mut self.watch else {
                sleep(RETRY_DELAY).await;
                return self.open().await;
            };
            match timeout(ID_INTERVAL, watch.next()).await {
                Ok(event) => {
                    self.writer.watch_event(event.expect("a watch ends only after an error")?, &**watch);
                    if self.writer.text.len() < CHUNK_BYTES && watch.has_buffered_change() {
                        continue;
                    }
                }
                Err(_) if started.elapsed() >= KEEPALIVE_INTERVAL => self.writer.text.push_str(":\n\n"),
                Err(_) => self.write_id_if_moved(),
            }
            if !self.writer.text.is_empty() {
                return Ok(());
            }
        }
    }

    /// A block without data is no event, but a client remembers its id.
    fn write_id_if_moved(&mut self) {
        let Some(cursor) = self.watch.as_ref().map(|watch| watch.cursor()) else { return };
        if self.writer.cursor.as_ref() != Some(&cursor) {
            self.writer.id(cursor);
            self.writer.text.push('\n');
        }
    }
}

impl EventWriter {
    fn take(&mut self) -> String {
        std::mem::take(&mut self.text)
    }

    fn id(&mut self, cursor: Cursor) {
        let id = shortened(cursor.to_string());
        _ = writeln!(self.text, "id: {id}");
        self.cursor = Some(cursor);
    }

    /// A change has no `name`.
    fn event(&mut self, name: &str, cursor: Option<Cursor>, data: &impl Serialize) {
        if !name.is_empty() {
            _ = writeln!(self.text, "event: {name}");
        }
        if let Some(cursor) = cursor {
            self.id(cursor);
        }
        _ = writeln!(self.text, "data: {}\n", json::encode(data));
    }

    fn watch_event(&mut self, event: Event, watch: &dyn WatchEvents) {
        match event {
            Event::Change(change) => {
                let data = ChangeJson::new(&change, self.summaries);
                self.event("", Some(change.cursor.clone()), &data);
            }
            Event::Transaction(transaction) => {
                let data = TransactionJson::new(&transaction, self.summaries);
                self.event("transaction", Some(transaction.cursor.clone()), &data);
            }
            Event::Resolved(resolved) => {
                let data = json!({ "time": time_text(resolved.time_ms), "time_ms": resolved.time_ms });
                self.event("resolved", Some(resolved.cursor), &data);
            }
            Event::SnapshotDone => self.event("snapshot_done", Some(watch.cursor()), &json!({})),
            Event::Stalled(shard, failure) => {
                let data = json!({ "shard": shard.0, "detail": failure.to_string() });
                self.event("stalled", Some(watch.cursor()), &data);
            }
            _ => {}
        }
    }
}
