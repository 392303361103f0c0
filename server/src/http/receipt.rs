//! Receipts and session tokens, as response headers and as JSON.

use super::{request::Request, session::Session};
use hyper::{
    HeaderMap,
    header::{HeaderName, HeaderValue},
};
use kvorum_api::{
    proto::{ReadScope, Receipt},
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

/// The receipt as a dictionary (RFC 9651), and the session that follows from it.
pub fn headers(request: &Request<'_>, session: Session, receipt: &Receipt) -> HeaderMap {
    let (name, word) = guarantee(receipt);
    let mut text = String::with_capacity(128);
    _ = write!(text, "mode={}, {name}={word}", receipt.mode);
    for (name, number) in numbers(receipt) {
        _ = write!(text, ", {name}={number}");
    }
    let mut headers = session_header(request, session, [&receipt.session_token[..]]);
    headers.insert(RECEIPT, value(text));
    headers
}

/// Names the snapshot of a get in its receipt.
pub fn add_snapshot(headers: &mut HeaderMap, scope: &ReadScope) {
    let receipt = headers.get(RECEIPT).and_then(|receipt| receipt.to_str().ok()).unwrap_or_default();
    let text = format!("{receipt}, across_shards, snapshot={}, time_ms={}", scope.snapshot, scope.time_ms);
    headers.insert(RECEIPT, value(text));
}

/// What the receipts of a read hold for.
pub fn scope(scope: &ReadScope) -> Value {
    let mut document = json!({ "across_shards": scope.across_shards });
    if !scope.snapshot.is_empty() {
        document["snapshot"] = scope.snapshot.as_str().into();
        document["time"] = time_text(scope.time_ms).into();
        document["time_ms"] = scope.time_ms.into();
    }
    if !scope.warning.is_empty() {
        document["warning"] = scope.warning.as_str().into();
    }
    document
}

/// The request's session, merged with the tokens of its replies.
pub fn session_header<'a>(
    request: &Request<'_>,
    mut session: Session,
    tokens: impl IntoIterator<Item = &'a [u8]>,
) -> HeaderMap {
    for token in tokens {
        session.add(token);
    }
    let mut headers = HeaderMap::with_capacity(HEADERS_CAPACITY);
    if let Some(text) = session.text(request.session_bytes_max()) {
        headers.insert(SESSION, value(text));
    }
    headers
}

/// The receipts of several shards, and the headers of their response.
pub fn of_shards(request: &Request<'_>, session: Session, receipts: &[Receipt]) -> (Value, HeaderMap) {
    let document = |receipt: &Receipt| {
        let (name, word) = guarantee(receipt);
        let mut document = json!({ "mode": receipt.mode, name: word });
        for (name, number) in numbers(receipt) {
            document[name] = number.into();
        }
        document
    };
    let headers = session_header(request, session, receipts.iter().map(|receipt| &receipt.session_token[..]));
    (receipts.iter().map(document).collect(), headers)
}
