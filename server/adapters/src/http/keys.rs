//! The routes of a single key: raw values, versions as entity tags, and preconditions.

use super::{
    body::{self, Response},
    json, leases, precondition,
    problem::Problem,
    receipt,
    request::Request,
    routes::Handler,
    token, txn,
};
use bytes::Bytes;
use hyper::{
    HeaderMap, StatusCode,
    header::{ETAG, HeaderName, HeaderValue},
};
use kvorum_api::{
    MergeRule, Mode,
    collection::Descriptor,
    frame::{Condition, Operation},
    proto::{self, operation_result::Status},
};
use kvorum_server_core::{
    frontend::{
        GetRequest, WriteRequest,
        convert::{from_proto, to_proto},
    },
    services::{
        increment::TimesToLive,
        snapshot::point_read,
        txn::{Step, TxnOperation},
    },
};
use prost::Message as _;
use serde_json::{Value, json};

const CONTEXT: HeaderName = HeaderName::from_static("kvorum-context");
const COLLECTION: HeaderName = HeaderName::from_static("kvorum-collection");
const REPEATED: HeaderName = HeaderName::from_static("kvorum-repeated");
const EXPIRES: HeaderName = HeaderName::from_static("kvorum-expires-ms");

pub fn key(request: &Request<'_>) -> Result<Bytes, Problem> {
    if request.route.has_key_in_query() {
        return request.bytes("key")?.ok_or_else(|| Problem::malformed("key", "is missing: add ?key=KEY"));
    }
    let key = request.capture(1)?;
    let is_known =
        |text: &str| if text == "base64url" { Ok(()) } else { Err("use base64url, or leave it out".to_owned()) };
    if request.parse("encoding", is_known)?.is_none() {
        return Ok(key.into_owned().into());
    }
    let decoded = token::decode(String::from_utf8_lossy(&key).trim_end_matches('='));
    decoded
        .map_err(|_| Problem::malformed("key", "is not base64url: encode it so, or leave out the parameter encoding"))
}

/// The merge rule of the keyspace that gave `receipt`.
fn merge_rule(request: &Request<'_>, receipt: &proto::Receipt) -> Result<MergeRule, Problem> {
    if receipt.mode == Mode::Cp.as_str() {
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

pub async fn get(request: &Request<'_>) -> Result<Response, Problem> {
    let summaries = request.summaries()?;
    let get = GetRequest { header: request.header()?, key: key(request)?, level: request.level()? };
    let reply = match request.at()? {
        None => request.frontend().get(&request.caller, get).await?,
        Some(at) => {
            request.caller.include_call("Kv/Get.at");
            Box::pin(point_read::get(request.frontend(), &request.caller, get, &at)).await?
        }
    };
    // The response to HEAD has no value that could be mistaken, and its headers describe the collection.
    if request.route.method != "HEAD" {
        summaries.check_entries(&reply.entry)?;
    }
    let scope = reply.scope;
    let receipt = reply.receipt.unwrap_or_default();
    let rule = merge_rule(request, &receipt)?;
    let mut headers = receipt::headers(request, &receipt);
    if let Some(scope) = &scope {
        receipt::add_snapshot(&mut headers, scope);
    }
    if rule == MergeRule::Siblings {
        headers.insert(CONTEXT, receipt::value(token::encode(&reply.context)));
    }
    let Some(entry) = reply.entry else {
        let detail = if scope.is_some() { "the key did not exist at that moment" } else { "the key does not exist" };
        return Err(Problem::new(StatusCode::NOT_FOUND, "KEY_NOT_FOUND", detail).with_headers(headers));
    };
    headers.extend(entity_tag(entry.version, rule));
    headers.extend(entry.expires_ms.map(|ms| (EXPIRES, HeaderValue::from(ms))));
    let descriptor = entry.descriptor();
    if let Some(Descriptor { kind, count, paging }) = &descriptor {
        let is_summary = u8::from(paging.is_some());
        headers.insert(COLLECTION, receipt::value(format!("type={kind}, count={count}, summary=?{is_summary}")));
    }
    if precondition::lists(request, "If-Match", headers.get(ETAG))? == Some(false) {
        return Err(
            Problem::not_applied(Status::ConditionFailed, StatusCode::PRECONDITION_FAILED).with_headers(headers)
        );
    }
    if precondition::lists(request, "If-None-Match", headers.get(ETAG))? == Some(true) {
        return Ok(body::empty_response(StatusCode::NOT_MODIFIED, headers));
    }
    Ok(match rule {
        _ if descriptor.is_some() => body::response(body::JSON, entry.value, headers),
        MergeRule::Siblings | MergeRule::Set => {
            body::json_response(&json!({ "values": json::of_values(&entry.values) }), headers)
        }
        MergeRule::Lww | MergeRule::Counter | MergeRule::Typed => body::response(body::BINARY, entry.value, headers),
    })
}

/// A change of fields, of a set, or of the key's expiry.
fn patch(request: &Request<'_>, key: Bytes) -> Result<Step, Problem> {
    let mut body = json::parse(&request.body)?;
    let is_update = body.take("update", Ok)?.is_some();
    let add = body.take("add", json::bytes)?;
    let remove = body.take("remove", json::bytes)?;
    let ttl_ms = body.take("ttl", json::duration_ms)?;
    let persists = body.flag("persist")?;
    body.finish()?;
    let operation = match (is_update, add, remove, ttl_ms, persists) {
        (true, None, None, None, false) => {
            let changes = json::member_text(&request.body, "update")?.to_owned();
            return Ok(Step::Update(Box::new(proto::TxnUpdate { key, changes, ttl_ms: None })));
        }
        (false, Some(element), None, None, false) => Operation::Add { key, element },
        (false, None, Some(element), None, false) => Operation::Remove { key, element },
        (false, None, None, Some(_), false) | (false, None, None, None, true) => {
            Operation::Touch { key, ttl_ms, if_version: None }
        }
        _ => {
            return Err(Problem::malformed("body", "write one member: update, ttl, persist, or a set's add or remove"));
        }
    };
    Ok(Step::Write { operation, lease: None })
}

fn step(request: &Request<'_>, condition: Condition) -> Result<Step, Problem> {
    let key = key(request)?;
    let return_previous = false;
    let operation = match request.route.handler {
        Handler::Put => {
            let ttl_ms = request.parse("ttl", json::parse_duration_ms)?;
            Operation::Put { key, value: request.body.clone(), ttl_ms, condition, return_previous }
        }
        Handler::Increment => {
            let read = |text: &str| text.parse().map_err(|_| "write a signed 64-bit integer".to_owned());
            let missing = || Problem::malformed("increment", "is missing: add ?increment=1, or store a value with PUT");
            let delta = request.parse("increment", read)?.ok_or_else(missing)?;
            let min = request.parse("min", read)?;
            let max = request.parse("max", read)?;
            if min.is_some() || max.is_some() {
                let ttl_ms = request.parse("ttl", json::parse_duration_ms)?;
                let update = proto::TxnUpdate { ttl_ms, ..proto::TxnUpdate::increment(key, delta, min, max) };
                return Ok(Step::Update(Box::new(update)));
            }
            Operation::Increment { key, delta, return_previous }
        }
        Handler::Patch => return patch(request, key),
        _ => Operation::Delete { key, condition, return_previous },
    };
    Ok(Step::Write { operation, lease: request.parse("lease", leases::parse_id)? })
}

/// What a shard made of a write.
struct Outcome {
    status: Status,
    /// The version that was written, or else the current one.
    version: Option<proto::Version>,
    number: Option<i64>,
    /// The entry after an update, or `null` if the key stays absent.
    updated: Option<Value>,
    is_repeated: bool,
    rule: MergeRule,
    headers: HeaderMap,
}

pub async fn write(request: &Request<'_>) -> Result<Response, Problem> {
    let mut conditions = precondition::of_write(request)?;
    let mut next = 0;
    // A shard checks one version. If that fails, it names the current one, which the list may have too.
    let outcome = loop {
        let outcome = apply(request, step(request, conditions.swap_remove(next))?).await?;
        let current = outcome.version.map(|version| Condition::Version(from_proto::version(&version)));
        match conditions.iter().position(|condition| Some(condition) == current.as_ref()) {
            Some(index) if outcome.status == Status::ConditionFailed => next = index,
            _ => break outcome,
        }
    };
    let is_applied = outcome.status == Status::Applied;
    let mut headers = outcome.headers;
    if outcome.is_repeated {
        headers.insert(REPEATED, HeaderValue::from_static("true"));
    }
    if !is_applied || request.route.handler != Handler::Delete {
        headers.extend(entity_tag(outcome.version, outcome.rule));
    }
    if !is_applied && request.route.handler == Handler::Patch && outcome.updated.is_none() {
        return Err(
            Problem::new(StatusCode::NOT_FOUND, "KEY_NOT_FOUND", "the key does not exist").with_headers(headers)
        );
    }
    if !is_applied {
        return Err(Problem::not_applied(outcome.status, StatusCode::PRECONDITION_FAILED).with_headers(headers));
    }
    Ok(match (request.route.handler, outcome.updated) {
        (Handler::Increment, _) => body::json_response(&json!({ "number": outcome.number }), headers),
        (_, Some(entry)) => body::json_response(&json!({ "entry": entry }), headers),
        _ => body::empty_response(StatusCode::NO_CONTENT, headers),
    })
}

async fn apply(request: &Request<'_>, step: Step) -> Result<Outcome, Problem> {
    let Step::Write { operation, lease: None } = step else {
        return apply_in_transaction(request, step, &TimesToLive::new()).await;
    };
    if request.route.handler == Handler::Increment
        && let Some(ttl_ms) = request.parse("ttl", json::parse_duration_ms)?
    {
        let ttls = TimesToLive::from([(0, ttl_ms)]);
        return apply_in_transaction(request, Step::Write { operation, lease: None }, &ttls).await;
    }
    let header = request.header()?;
    let ack = request.ack()?;
    let id = request.request_id(|| to_proto::operation(operation.clone()).encode_to_vec())?;
    let write = WriteRequest { id, ack, ..WriteRequest::new(header, vec![operation]) };
    let reply = to_proto::write_reply(request.frontend().write(&request.caller, write).await?);
    let receipt = reply.receipt.unwrap_or_default();
    let result = reply.results.into_iter().next().unwrap_or_default();
    let current = result.previous.as_ref().and_then(|entry| entry.version);
    Ok(Outcome {
        status: result.status(),
        version: if reply.applied { result.version.or(receipt.version) } else { current },
        number: result.number,
        updated: None,
        is_repeated: reply.repeated_request,
        rule: merge_rule(request, &receipt)?,
        headers: receipt::headers(request, &receipt),
    })
}

/// Only a transaction can attach a key to a lease, update it in place, or give an increment a time to live.
async fn apply_in_transaction(request: &Request<'_>, step: Step, ttls: &TimesToLive) -> Result<Outcome, Problem> {
    if request.ack()?.is_some() {
        return Err(Problem::malformed(
            "ack",
            "is for ap keyspaces, which take no lease, no update, and no ttl or bound on an increment: leave it out",
        ));
    }
    let is_update = matches!(step, Step::Update(_));
    let summaries = request.summaries()?;
    let reply = txn::run(request, vec![TxnOperation { keyspace: request.keyspace()?, step }], ttls).await?;
    let entry =
        |result: &proto::TxnResult| Some(txn::entry_json(result.entry.as_ref()?, result.value_forgotten, summaries));
    for token in reply.session_tokens.values() {
        request.observe(token);
    }
    let mut outcome = Outcome {
        status: Status::Applied,
        version: reply.version,
        number: reply.results.first().and_then(|result| result.number),
        updated: is_update.then(|| reply.results.first().and_then(entry).into()),
        is_repeated: reply.repeated_request,
        rule: MergeRule::Lww,
        headers: HeaderMap::new(),
    };
    if let Some(failure) = reply.failure {
        outcome.status = failure.status();
        outcome.version = failure.current.and_then(|entry| entry.version);
    }
    Ok(outcome)
}
