//! Watches as server-sent events.
//!
//! **Invariant.** The id of an event is the cursor right after it, so `Last-Event-ID` resumes without a gap.

use super::{
    body::{self, Budget, Content, Response},
    json,
    problem::Problem,
    request::Request,
};
use crate::services::watch::{self, Watch, WatchFailure, WatchRequest};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream};
use hyper::{HeaderMap, StatusCode};
use kvorum_api::Refused;
use kvorum_client::watch::{Change, Event, Image, WatchStream};
use serde_json::{Value, json};
use std::{fmt::Write as _, time::Duration};
use tokio::time::sleep;

/// A comment after so much silence keeps proxies from closing the stream, and reveals a client that is gone.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Bytes of events after which a chunk is sent even though more are ready.
const CHUNK_BYTES: usize = 8 << 10;

struct Events {
    watch: Watch,
    /// Completes with the error that ends the stream, or with `None` at its timeout.
    end: BoxFuture<'static, Option<Problem>>,
    budget: Budget,
}

pub async fn open(request: &Request<'_>) -> Result<Response, Problem> {
    let (key, prefix) = match (request.bytes("key")?, request.bytes("prefix")?) {
        (Some(_), Some(_)) => return Err(Problem::malformed("key", "is given together with prefix: keep one")),
        (Some(key), None) => (key, false),
        (None, prefix) => (prefix.unwrap_or_default(), true),
    };
    let text = |text: &str| {
        if text.is_empty() { Err("is empty: leave it out".to_owned()) } else { Ok(text.to_owned()) }
    };
    // A client that reconnects repeats its URL, and adds the header.
    let from = request.parse_header("Last-Event-ID", text)?.or(request.parse("from", text)?).unwrap_or_default();
    let initial = request.flag("initial")?;
    let previous = request.flag("prev")?;
    let keys_only = request.flag("keys_only")?;
    let wanted = WatchRequest { keyspace: request.keyspace()?, key, prefix, from, initial, previous, keys_only };
    let timeout = request.timeout()?;
    let budget = request.server.responses.clone();
    let caller = request.caller.clone();
    let draining = request.frontend().wait_for_drain();
    let watch = watch::open(request.frontend(), &caller, wanted).await?;
    let mut first = String::new();
    write_event(&mut first, "ready", &watch.events, json!({ "trimmed": watch.events.is_history_trimmed() }));
    let end = async move {
        tokio::select! {
            denial = caller.revoked() => Some(denial.into()),
            () = draining => Some(Refused::Draining.into()),
            () = sleep(timeout.unwrap_or(Duration::MAX)) => None,
        }
    };
    let rest = stream::unfold(Some(Events { watch, end: end.boxed(), budget }), |events| async move {
        let mut events = events?;
        match events.next_chunk().await {
            Ok(chunk) => Some((chunk?, Some(events))),
            Err(mut problem) => Some(([b"event: failure\ndata: ", &problem.text()[..], b"\n"].concat().into(), None)),
        }
    });
    let events = stream::iter([Bytes::from(first)]).chain(rest).boxed();
    Ok(body::response("text/event-stream", Bytes::new(), HeaderMap::new()).map(|_| Content::Events(events)))
}

impl From<WatchFailure> for Problem {
    fn from(failure: WatchFailure) -> Self {
        match failure {
            WatchFailure::Truncated { oldest, message } => {
                Problem::new(StatusCode::GONE, "WATCH_TRUNCATED", message).with("oldest", oldest)
            }
            WatchFailure::Failed(error) => error.into(),
        }
    }
}

impl Events {
    /// Waits for an event, and adds the changes that are ready behind it. `None` ends the stream.
    async fn next_chunk(&mut self) -> Result<Option<Bytes>, Problem> {
        let mut text = String::new();
        loop {
            let event = tokio::select! {
                biased;
                end = &mut self.end => match end {
                    Some(problem) => return Err(problem),
                    None => return Ok(None),
                },
                event = self.watch.events.next() => event,
                () = sleep(KEEPALIVE_INTERVAL) => return Ok(Some((text + ":\n\n").into())),
            };
            match event.transpose().map_err(WatchFailure::from)? {
                None => return Ok(None),
                Some(Event::Change(change)) => {
                    _ = write!(text, "id: {}\ndata: {}\n\n", change.cursor, json::encode(&change_json(&change)));
                }
                Some(Event::SnapshotDone) => write_event(&mut text, "snapshot_done", &self.watch.events, json!({})),
                Some(Event::Stalled(shard, failure)) => {
                    let data = json!({ "shard": shard.0, "detail": failure.to_string() });
                    write_event(&mut text, "stalled", &self.watch.events, data);
                }
                Some(_) => continue,
            }
            if text.len() >= CHUNK_BYTES || !self.watch.events.has_buffered_change() {
                return Ok(Some(self.budget.hold(text.into())?));
            }
        }
    }
}

fn write_event(text: &mut String, name: &str, watch: &WatchStream, data: Value) {
    _ = write!(text, "event: {name}\nid: {}\ndata: {}\n\n", watch.cursor(), json::encode(&data));
}

fn change_json(change: &Change) -> Value {
    let mut document = json!({
        "kind": change.kind.to_string(),
        "key": json::of_bytes(&change.key),
        "version": change.version.to_string(),
        "expires_ms": change.entry.entry().and_then(|entry| entry.expires_ms),
        "initial": change.is_initial,
    });
    for (name, text) in [("principal", &change.principal), ("transaction", &change.transaction)] {
        if !text.is_empty() {
            document[name] = text.as_str().into();
        }
    }
    for (image, [value, values, not_kept]) in [
        (&change.entry, ["value", "values", "value_not_kept"]),
        (&change.previous, ["previous", "previous_values", "previous_not_kept"]),
    ] {
        match image {
            Image::Present(entry) if entry.values.is_empty() => document[value] = json::of_bytes(&entry.value),
            Image::Present(entry) => document[values] = json::of_values(&entry.values),
            Image::Absent => document[value] = Value::Null,
            Image::NotKept => document[not_kept] = true.into(),
            _ => {}
        }
    }
    document
}
