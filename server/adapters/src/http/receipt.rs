//! Receipts and session tokens, as response headers and as JSON.

use super::request::Request;
use hyper::{
    HeaderMap,
    header::{HeaderName, HeaderValue},
};
use kvorum_api::{
    proto::{Receipt, Scope},
    snapshot::time_text,
};
use serde_json::{Value, json};
use std::fmt::Write as _;

const RECEIPT: HeaderName = HeaderName::from_static("kvorum-receipt");
const SESSION: HeaderName = HeaderName::from_static("kvorum-session");

/// Room for all headers of a response.
const HEADERS_CAPACITY: usize = 12;

/// For text that the node made of ASCII.
pub fn value(text: String) -> HeaderValue {
    HeaderValue::try_from(text).expect("printable ASCII")
}

/// The numbers that a receipt has.
fn numbers(receipt: &Receipt) -> impl Iterator<Item = (&'static str, u64)> {
    let all = [
        ("durable_replicas", if receipt.ack.is_empty() { None } else { Some(receipt.durable_replicas.into()) }),
        ("at_risk_ms", receipt.at_risk_ms),
        ("staleness_ms", receipt.staleness_ms),
        ("shard", Some(receipt.shard)),
        ("epoch", Some(receipt.epoch)),
        ("node", Some(receipt.node)),
        ("term", receipt.position.map(|position| position.term)),
        ("index", receipt.position.map(|position| position.index)),
    ];
    all.into_iter().filter_map(|(name, number)| Some((name, number?)))
}

/// The level of a read, or the acknowledgement of a write.
fn guarantee(receipt: &Receipt) -> (&'static str, String) {
    match receipt.level.is_empty() {
        true => ("ack", receipt.ack.clone()),
        // As the `level` parameter spells it, which is also a token of a structured field.
        false => ("level", receipt.level.replace('(', ":").replace(')', "")),
    }
}

/// The receipt as a dictionary (RFC 9651). It joins the request's session.
pub fn headers(request: &Request<'_>, receipt: &Receipt) -> HeaderMap {
    let (name, word) = guarantee(receipt);
    let mut text = String::with_capacity(128);
    _ = write!(text, "mode={}, {name}={word}", receipt.mode);
    for (name, number) in numbers(receipt) {
        _ = write!(text, ", {name}={number}");
    }
    request.observe(&receipt.session_token);
    let mut headers = HeaderMap::with_capacity(HEADERS_CAPACITY);
    headers.insert(RECEIPT, value(text));
    headers
}

/// Names the snapshot of a get in its receipt.
pub fn add_snapshot(headers: &mut HeaderMap, scope: &Scope) {
    let receipt = headers.get(RECEIPT).and_then(|receipt| receipt.to_str().ok()).unwrap_or_default();
    let text = format!("{receipt}, across_shards, snapshot={}, time_ms={}", scope.snapshot, scope.time_ms);
    headers.insert(RECEIPT, value(text));
}

/// What the receipts of a read hold for.
pub fn scope(scope: &Scope) -> Value {
    let mut document = json!({ "across_shards": scope.across_shards });
    if !scope.snapshot.is_empty() {
        document["snapshot"] = scope.snapshot.as_str().into();
        document["time"] = time_text(scope.time_ms).into();
        document["time_ms"] = scope.time_ms.into();
    }
    document
}

/// The request's session, merged with the tokens of its replies.
pub fn session_header(request: &Request<'_>) -> Option<(HeaderName, HeaderValue)> {
    let text = request.sessions.lock().of_response()?.text(request.session_bytes_max())?;
    Some((SESSION, value(text)))
}

/// The receipts of several shards. They join the request's session.
pub fn of_shards(request: &Request<'_>, receipts: &[Receipt]) -> Value {
    let document = |receipt: &Receipt| {
        let (name, word) = guarantee(receipt);
        let mut document = json!({ "mode": receipt.mode, name: word });
        for (name, number) in numbers(receipt) {
            document[name] = number.into();
        }
        document
    };
    for receipt in receipts {
        request.observe(&receipt.session_token);
    }
    receipts.iter().map(document).collect()
}
