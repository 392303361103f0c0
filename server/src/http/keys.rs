//! The routes of a single key: raw values, versions as entity tags, and preconditions.

use super::{
    body::{self, Response},
    json,
    problem::Problem,
    receipt,
    request::{Request, parse_token, token},
    routes::Handler,
    rpc, txn,
};
use crate::{frontend::kv::Write, observability::metrics::Op};
use bytes::Bytes;
use hyper::{
    HeaderMap, StatusCode,
    header::{ETAG, HeaderName, HeaderValue},
};
use kvorum_api::{
    MergeRule,
    frame::Failure,
    proto::{self, condition, operation::Kind, operation_result::Status},
};
use prost::Message as _;
use serde_json::json;
use tokio::time::Instant;
use tonic::Code;

const CONTEXT: HeaderName = HeaderName::from_static("kvorum-context");
const EXPIRES: HeaderName = HeaderName::from_static("kvorum-expires-ms");

fn key(request: &Request<'_>) -> Result<Bytes, Problem> {
    let key = request.capture(1)?;
    let is_known =
        |text: &str| if text == "base64url" { Ok(()) } else { Err("use base64url, or leave it out".to_owned()) };
    if request.parse("encoding", is_known)?.is_none() {
        return Ok(key.into_owned().into());
    }
    let decoded = parse_token(String::from_utf8_lossy(&key).trim_end_matches('='));
    decoded
        .map_err(|_| Problem::malformed("key", "is not base64url: encode it so, or leave out the parameter encoding"))
}

/// The merge rule of the keyspace that gave `receipt`.
fn merge_rule(request: &Request<'_>, receipt: &proto::Receipt) -> Result<MergeRule, Problem> {
    if receipt.mode == "cp" {
        return Ok(MergeRule::Lww);
    }
    let table = request.frontend().router.table();
    Ok(table.keyspace(&request.keyspace()?).map_or(MergeRule::Lww, |keyspace| keyspace.row.merge))
}

/// The state of a CRDT can change under one version, so it has no tag.
fn entity_tag(version: Option<proto::Version>, rule: MergeRule) -> Option<(HeaderName, HeaderValue)> {
    let version = version.filter(|_| rule == MergeRule::Lww)?;
    Some((ETAG, receipt::value(format!("\"{}\"", json::version(&version)))))
}

fn recorded<T>(request: &Request<'_>, op: Op, started: Instant, result: Result<T, Failure>) -> Result<T, Problem> {
    let code = result.as_ref().map_or_else(|failure| Code::from_i32(failure.code.into()), |_| Code::Ok);
    request.server.metrics.record(op, started.elapsed(), code);
    result.map_err(|failure| Problem::from(failure).with_http_names())
}

/// Whether a precondition of a read lists the tag; `None` if it is not given. Only `If-None-Match` takes weak tags.
fn lists(request: &Request<'_>, name: &str, tag: Option<&HeaderValue>) -> Result<Option<bool>, Problem> {
    let tag = tag.and_then(|tag| tag.to_str().ok()).map(|tag| tag.trim_matches('"'));
    let weak = if name == "If-None-Match" { "W/" } else { "" };
    let is_match =
        |listed: &str| listed == "*" || Some(listed.strip_prefix(weak).unwrap_or(listed).trim_matches('"')) == tag;
    Ok(request.parse_header(name, |text| Ok(text.to_owned()))?.map(|list| list.split(',').map(str::trim).any(is_match)))
}

pub async fn get(request: &Request<'_>) -> Result<Response, Problem> {
    let started = Instant::now();
    let session = request.session()?;
    let get = proto::GetRequest {
        header: Some(request.header(session.as_ref())?),
        key: key(request)?,
        level: request.level()?,
    };
    let reply = request.frontend().get(&request.caller, get, request.timeout()?).await;
    let reply = recorded(request, Op::Get, started, reply)?;
    let receipt = reply.receipt.unwrap_or_default();
    let rule = merge_rule(request, &receipt)?;
    let mut headers = receipt::headers(&receipt, session);
    headers.extend((rule == MergeRule::Siblings).then(|| (CONTEXT, receipt::value(token(&reply.context)))));
    let Some(entry) = reply.entry else {
        return Err(
            Problem::new(StatusCode::NOT_FOUND, "KEY_NOT_FOUND", "the key does not exist").with_headers(headers)
        );
    };
    headers.extend(entity_tag(entry.version, rule));
    headers.extend(entry.expires_ms.map(|ms| (EXPIRES, HeaderValue::from(ms))));
    if lists(request, "If-Match", headers.get(ETAG))? == Some(false) {
        return Err(not_applied(Status::ConditionFailed, StatusCode::PRECONDITION_FAILED).with_headers(headers));
    }
    if lists(request, "If-None-Match", headers.get(ETAG))? == Some(true) {
        return Ok(body::empty_response(StatusCode::NOT_MODIFIED, headers));
    }
    Ok(match rule {
        MergeRule::Siblings | MergeRule::Set => {
            body::json_response(&json!({ "values": json::of_values(&entry.values) }), headers)
        }
        MergeRule::Lww | MergeRule::Counter => body::response(body::BINARY, entry.value, headers),
    })
}

/// The error of a write that a shard evaluated and did not apply. `on_condition` is the status of a failed condition.
pub fn not_applied(status: Status, on_condition: StatusCode) -> Problem {
    let (status, reason, detail) = match status {
        Status::NotANumber => {
            (StatusCode::CONFLICT, "NOT_A_NUMBER", "the key's value is no decimal 64-bit integer: put one first")
        }
        Status::Overflow => (StatusCode::CONFLICT, "OVERFLOW", "the sum does not fit in 64 bits: add less"),
        _ => (on_condition, "CONDITION_FAILED", "the condition does not hold: read again, and decide anew"),
    };
    Problem::new(status, reason, detail)
}

fn condition(request: &Request<'_>) -> Result<Option<proto::Condition>, Problem> {
    let if_match = request.parse_header("If-Match", |text| match text {
        "*" => Ok(condition::Kind::Present(condition::Present {})),
        tag => json::parse_version(tag.trim_matches('"'))
            .map(condition::Kind::Version)
            .map_err(|_| "write * or one ETag, as a response gave it".to_owned()),
    })?;
    let if_none_match = request.parse_header("If-None-Match", |text| match text {
        "*" => Ok(condition::Kind::Absent(condition::Absent {})),
        _ => Err("a write takes only *: use If-Match for a version".to_owned()),
    })?;
    let context = request.parse_header("Kvorum-Context", parse_token)?.map(condition::Kind::Context);
    txn::one_condition([if_match, if_none_match, context])
        .ok_or_else(|| Problem::malformed("If-Match", "give only one of If-Match, If-None-Match and Kvorum-Context"))
}

fn set_change(request: &Request<'_>, key: Bytes) -> Result<Kind, Problem> {
    let mut body = json::parse(&request.body)?;
    let given = (body.take("add", json::bytes)?, body.take("remove", json::bytes)?);
    body.finish()?;
    match given {
        (Some(element), None) => Ok(Kind::Add(proto::Add { key, element })),
        (None, Some(element)) => Ok(Kind::Remove(proto::Remove { key, element })),
        _ => Err(Problem::malformed("body", "write one member, add or remove, with the element")),
    }
}

fn operation(request: &Request<'_>) -> Result<(Op, Kind), Problem> {
    let key = key(request)?;
    let condition = condition(request)?;
    let return_previous = false;
    Ok(match request.route.handler {
        Handler::Put => {
            let ttl_ms = request.parse("ttl", json::parse_duration_ms)?;
            (Op::Put, Kind::Put(proto::Put { key, value: request.body.clone(), ttl_ms, condition, return_previous }))
        }
        Handler::Increment => {
            let read = |text: &str| text.parse().map_err(|_| "write a signed 64-bit integer".to_owned());
            let missing = || Problem::malformed("increment", "is missing: add ?increment=1, or store a value with PUT");
            let delta = request.parse("increment", read)?.ok_or_else(missing)?;
            (Op::Increment, Kind::Increment(proto::Increment { key, delta, return_previous }))
        }
        Handler::ChangeSet => (Op::Batch, set_change(request, key)?),
        _ => (Op::Delete, Kind::Delete(proto::Delete { key, condition, return_previous })),
    })
}

pub async fn write(request: &Request<'_>) -> Result<Response, Problem> {
    let started = Instant::now();
    let session = request.session()?;
    let (op, kind) = operation(request)?;
    let header = request.header(session.as_ref())?;
    if let (Some(lease), Kind::Put(put)) = (request.parse("lease", txn::parse_lease)?, &kind) {
        return put_with_lease(request, header, put.clone(), lease).await;
    }
    let operation = proto::Operation { kind: Some(kind) };
    let bytes = header.encoded_len() + operation.encoded_len();
    let request_id = request.request_id(&operation)?;
    let write = Write { op, bytes, header: Some(header), request_id, operations: vec![operation] };
    let reply = request.frontend().write(&request.caller, write, request.timeout()?).await;
    let reply = recorded(request, op, started, reply)?;
    let receipt = reply.receipt.unwrap_or_default();
    let result = reply.results.into_iter().next().unwrap_or_default();
    let rule = merge_rule(request, &receipt)?;
    let mut headers = receipt::headers(&receipt, session);
    headers.extend(repeated(reply.repeated_request));
    if !reply.applied {
        headers.extend(entity_tag(result.previous.as_ref().and_then(|entry| entry.version), rule));
        return Err(not_applied(result.status(), StatusCode::PRECONDITION_FAILED).with_headers(headers));
    }
    headers.extend(entity_tag(result.version.or(receipt.version).filter(|_| op != Op::Delete), rule));
    Ok(match op {
        Op::Increment => body::json_response(&json!({ "number": result.number }), headers),
        _ => body::empty_response(StatusCode::NO_CONTENT, headers),
    })
}

fn repeated(is_repeated: bool) -> Option<(HeaderName, HeaderValue)> {
    is_repeated.then(|| (receipt::REPEATED, HeaderValue::from_static("true")))
}

/// Only a transaction can attach a key to a lease.
async fn put_with_lease(
    request: &Request<'_>,
    header: proto::RequestHeader,
    put: proto::Put,
    lease: u64,
) -> Result<Response, Problem> {
    if !header.write_ack.is_empty() {
        return Err(Problem::malformed("ack", "is for ap keyspaces, which have no leases: leave it out"));
    }
    let kind = Some(proto::txn_operation::Kind::Put(put));
    let transact = txn::request(request, vec![proto::TxnOperation { keyspace: header.keyspace, kind, lease }])?;
    let reply: proto::TransactReply =
        rpc::call(request, "Txn/Transact", transact).await.map_err(Problem::with_http_names)?;
    let mut headers: HeaderMap =
        receipt::session_header(request.session()?, reply.session_tokens.values().map(|token| &token[..]));
    headers.extend(repeated(reply.repeated_request));
    if let Some(failure) = reply.failure {
        headers.extend(entity_tag(failure.current.as_ref().and_then(|entry| entry.version), MergeRule::Lww));
        return Err(not_applied(failure.status(), StatusCode::PRECONDITION_FAILED).with_headers(headers));
    }
    headers.extend(entity_tag(reply.version, MergeRule::Lww));
    Ok(body::empty_response(StatusCode::NO_CONTENT, headers))
}
