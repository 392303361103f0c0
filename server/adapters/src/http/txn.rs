//! Transactions. An operation has the members of a line of `kvctl txn`, and a few more.

use super::{
    body::{self, Response},
    json::{self, ArrayText, Object},
    leases,
    problem::Problem,
    receipt,
    request::Request,
    scan, token,
};
use hyper::{HeaderMap, StatusCode};
use kvorum_api::{
    frame::{Condition, Operation},
    limits::{LARGE_TXN_OPERATIONS_MAX, TXN_OPERATIONS_MAX},
    proto,
};
use kvorum_server_core::{
    frontend::{AcceptedSummaries, KeyRange},
    services::{
        increment::{self, TimesToLive},
        txn::{self, Step, TxnOperation, TxnRequest},
    },
};
use serde::Deserialize;
use serde_json::{Map, Value, json, value::RawValue};
use std::borrow::Cow;

/// Longer than any keyspace name. Each operation gets a copy of the default.
const NAME_BYTES_MAX: usize = 255;

/// The members of an operation that may be any JSON.
const VALUE_MEMBERS: [&str; 3] = ["value", "if_value", "update"];

/// The members of an operation that are conditions.
pub const CONDITION_MEMBERS: [&str; 4] = ["if_absent", "if_present", "if_version", "if_value"];

/// JSON values of a whole transaction: enough for the most operations, each with every member.
const VALUES_MAX: usize = 16 * LARGE_TXN_OPERATIONS_MAX;

/// Returns the body with an empty list of operations, and the text of each. They are parsed one at a time, because a
/// tree of all would take many times the memory of the body. A malformed body is returned as it is.
fn split_operations(body: &[u8]) -> Result<(Cow<'_, [u8]>, Vec<&RawValue>), Problem> {
    #[derive(Deserialize)]
    struct RawBody<'a> {
        #[serde(borrow)]
        operations: &'a RawValue,
    }
    let body = json::without_byte_order_mark(body);
    json::check_values(body, VALUES_MAX)?;
    if let Ok(RawBody { operations }) = serde_json::from_slice(body)
        && let Ok(lines) = serde_json::from_str(operations.get())
    {
        let start = operations.get().as_ptr().addr() - body.as_ptr().addr();
        let end = start + operations.get().len();
        return Ok(([&body[..start], b"[]", &body[end..]].concat().into(), lines));
    }
    Ok((body.into(), Vec::new()))
}

/// Parses an operation, and replaces each value that is a JSON document by its text. Printing it again would round its
/// numbers and sort its members.
fn parse_operation(index: usize, text: &RawValue) -> Result<Object, Problem> {
    let mut line = json::parse_part(text.get().as_bytes())?;
    for name in VALUE_MEMBERS {
        if json::is_document(&line[name]) {
            line[name] = json::member_text(text.get().as_bytes(), name)?.into();
        }
    }
    Object::new(format!("operations[{index}]"), line)
}

fn condition(line: &mut Object) -> Result<Condition, Problem> {
    for name in CONDITION_MEMBERS {
        line.refuse_null(name, "write \"if_absent\": true for a key that must not exist, or leave the member out")?;
    }
    let mut given = Vec::new();
    if line.flag("if_absent")? {
        given.push(Condition::Absent);
    }
    if line.flag("if_present")? {
        given.push(Condition::Present);
    }
    if let Some(version) = line.take("if_version", |value| json::parse_version(&json::string(value)?))? {
        given.push(Condition::Version(version));
    }
    if let Some(value) = line.take("if_value", json::bytes)? {
        given.push(Condition::Value(value));
    }
    if given.len() > 1 {
        return Err(line.malformed("op", "takes one of if_absent, if_present, if_version, if_value"));
    }
    Ok(given.pop().unwrap_or(Condition::None))
}

fn keyspace(value: Value) -> Result<String, String> {
    let name = json::string(value)?;
    if name.len() > NAME_BYTES_MAX {
        return Err("is too long for a name".to_owned());
    }
    Ok(name)
}

pub fn range(line: &mut Object) -> Result<KeyRange, Problem> {
    let prefix = line.take("prefix", json::bytes)?;
    let start = line.take("start", json::bytes)?;
    let end = line.take("end", json::bytes)?;
    scan::range(prefix, start, end).ok_or_else(|| line.malformed("prefix", scan::RANGE_CONFLICT))
}

fn step(op: &str, line: &mut Object) -> Result<Step, Problem> {
    match op {
        "put" => {
            let key = line.require("key", json::bytes)?;
            let value = line.require("value", json::bytes)?;
            let lease = line.take("lease", |value| leases::parse_id(&json::string(value)?))?;
            let ttl_ms = line.take("ttl", json::duration_ms)?;
            let condition = condition(line)?;
            let operation = Operation::Put { key, value, ttl_ms, condition, return_previous: line.flag("prev")? };
            Ok(Step::Write { operation, lease })
        }
        "del" => {
            let key = line.require("key", json::bytes)?;
            let condition = condition(line)?;
            let operation = Operation::Delete { key, condition, return_previous: line.flag("prev")? };
            Ok(Step::Write { operation, lease: None })
        }
        "incr" => {
            let by =
                line.take("by", |value| value.as_i64().ok_or_else(|| "write a signed 64-bit integer".to_owned()))?;
            let key = line.require("key", json::bytes)?;
            let operation = Operation::Increment { key, delta: by.unwrap_or(1), return_previous: line.flag("prev")? };
            Ok(Step::Write { operation, lease: None })
        }
        "touch" => {
            let key = line.require("key", json::bytes)?;
            let ttl_ms = line.take("ttl", json::duration_ms)?;
            if line.flag("persist")? == ttl_ms.is_some() {
                return Err(line.malformed("op", "needs one of ttl, persist"));
            }
            Ok(Step::Write { operation: Operation::Touch { key, ttl_ms, if_version: None }, lease: None })
        }
        "update" => {
            let key = line.require("key", json::bytes)?;
            let changes = line.require("update", json::string)?;
            Ok(Step::Update(Box::new(proto::TxnUpdate { key, changes, ttl_ms: line.take("ttl", json::duration_ms)? })))
        }
        "get" => Ok(Step::Get(line.require("key", json::bytes)?)),
        "check" => {
            let key = line.require("key", json::bytes)?;
            let condition = condition(line)?;
            if condition == Condition::None {
                return Err(line.malformed("op", "needs one of if_absent, if_present, if_version, if_value"));
            }
            Ok(Step::Check { key, condition })
        }
        "scan" => {
            let limit = line.take("limit", json::unsigned)?;
            if limit == Some(0) {
                return Err(line.malformed("limit", "is 0: write at least 1, or leave it out"));
            }
            Ok(Step::Scan { range: range(line)?, limit: limit.unwrap_or(0) })
        }
        "check_range" => {
            let fingerprint = line.require("fingerprint", |value| token::decode(&json::string(value)?))?;
            Ok(Step::CheckRange { range: range(line)?, fingerprint })
        }
        _ => Err(line.malformed("op", "use put, del, incr, touch, update, get, check, scan or check_range")),
    }
}

/// Runs operations as one transaction, under the request's idempotency key.
pub async fn run(
    request: &Request<'_>,
    operations: Vec<TxnOperation>,
    ttls: &TimesToLive,
) -> Result<proto::TransactReply, Problem> {
    let id = request.request_id(|| {
        let mut bytes = txn::encode(&operations);
        for (index, ttl_ms) in ttls {
            bytes.extend(format!("\n{index} {ttl_ms}").bytes());
        }
        bytes
    })?;
    Ok(increment::transact(request.txn_call()?, TxnRequest { operations, id, ..TxnRequest::default() }, ttls).await?)
}

pub async fn transact(request: &Request<'_>) -> Result<Response, Problem> {
    let (rest, lines) = split_operations(&request.body)?;
    let mut document = json::parse(&rest)?;
    let default_keyspace = document.take("keyspace", keyspace)?.unwrap_or_else(|| "default".to_owned());
    document.require("operations", json::array)?;
    document.finish()?;
    txn::check_count(lines.len())?;
    let mut operations = Vec::new();
    let mut ttls = TimesToLive::new();
    for (index, line) in lines.into_iter().enumerate() {
        yield_now_and_then(index).await;
        let mut line = parse_operation(index, line)?;
        let op = line.require("op", json::string)?;
        let keyspace = line.take("keyspace", keyspace)?.unwrap_or_else(|| default_keyspace.clone());
        operations.push(TxnOperation { keyspace, step: step(&op, &mut line)? });
        if op == "incr"
            && let Some(ttl_ms) = line.take("ttl", json::duration_ms)?
        {
            ttls.insert(index, ttl_ms);
        }
        line.finish()?;
    }
    let summaries = request.summaries()?;
    let mut reply = match request.at()? {
        None => run(request, operations.clone(), &ttls).await?,
        Some(at) => {
            request.caller.include_call("Txn/Transact.at");
            let id = request.request_id(Vec::new)?;
            let transaction = TxnRequest { operations: operations.clone(), id, ..TxnRequest::default() };
            request.txn_call()?.transact_at(transaction, &at).await?
        }
    };
    // A transaction that writes has committed, so its results leave the summary out instead.
    if !operations.iter().any(|it| it.step.written_key().is_some()) {
        summaries.check_entries(reply.results.iter().flat_map(|result| result.entry.iter().chain(&result.entries)))?;
    }
    let scope = reply.scope.take();
    let mut sessions = Map::new();
    for (keyspace, token) in &reply.session_tokens {
        let text = request.sessions.lock().observe(token).and_then(|session| session.text(request.session_bytes_max()));
        sessions.insert(keyspace.clone(), text.into());
    }
    if let Some(failure) = reply.failure {
        let current = failure.current.as_ref().map(|entry| entry_json(entry, failure.value_forgotten, summaries));
        let problem = Problem::not_applied(failure.status(), StatusCode::CONFLICT).with("index", failure.operation);
        return Err(problem
            .with("current", current)
            .with("repeated", reply.repeated_request)
            .with("sessions", sessions));
    }
    let mut results = ArrayText::default();
    for (index, (operation, result)) in operations.iter().zip(reply.results).enumerate() {
        yield_now_and_then(index).await;
        results.push(&result_json(operation, result, summaries));
    }
    let version = reply.version.as_ref().map(json::version);
    let transaction = if version.is_some() { Some(reply.transaction) } else { None };
    let mut rest = json!({
        "transaction": transaction, "version": version, "repeated": reply.repeated_request, "sessions": sessions,
    });
    if let Some(scope) = &scope {
        rest["scope"] = receipt::scope(scope);
    }
    Ok(body::response(body::JSON, results.into_member("results", &rest), HeaderMap::new()))
}

/// Lets other tasks run while the operations of a large transaction are converted.
async fn yield_now_and_then(index: usize) {
    if index > 0 && index.is_multiple_of(TXN_OPERATIONS_MAX) {
        tokio::task::yield_now().await;
    }
}

pub fn entry_json(entry: &proto::Entry, is_forgotten: bool, summaries: AcceptedSummaries) -> Value {
    let mut document = json!(json::of_entry(entry, !is_forgotten, summaries));
    if is_forgotten {
        document["value_forgotten"] = true.into();
    }
    document
}

fn result_json(operation: &TxnOperation, result: proto::TxnResult, summaries: AcceptedSummaries) -> Value {
    let entry = result.entry.as_ref().map(|entry| entry_json(entry, result.value_forgotten, summaries));
    let (status, mut document) = match (&operation.step, entry) {
        (Step::Get(_), Some(entry)) => ("found", entry),
        (Step::Update(_), Some(entry)) => ("applied", entry),
        (Step::Get(key), None) => ("absent", json!({ "key": json::of_bytes(key) })),
        (Step::Check { .. } | Step::CheckRange { .. }, _) => ("passed", json!({})),
        (Step::Scan { .. }, _) => {
            let proto::TxnRangeCheck { range, fingerprint } = result.range_check.unwrap_or_default();
            let range = range.unwrap_or_default();
            let mut document = json!({ "check": {
                "op": "check_range", "keyspace": operation.keyspace, "fingerprint": token::encode(&fingerprint),
                "start": json::of_bytes(&range.start), "end": json::of_bytes(&range.end),
            }});
            document["entries"] = result.entries.iter().map(|entry| entry_json(entry, false, summaries)).collect();
            ("scanned", document)
        }
        (_, Some(previous)) => ("applied", json!({ "previous": previous })),
        (_, None) => ("applied", json!({})),
    };
    document["status"] = status.into();
    if let Some(number) = result.number {
        document["number"] = number.into();
    }
    document
}
