//! Transactions and leases. An operation has the members of a line of `kvctl txn`.

use super::{
    body::{self, Response},
    json::{self, ArrayText, Object},
    keys::not_applied,
    problem::Problem,
    request::{Request, parse_token, token},
    routes::Handler,
    rpc, scan,
};
use crate::frontend::convert::txn::check_count;
use hyper::{HeaderMap, StatusCode};
use kvorum_api::{
    Stamp,
    proto::{self, condition, txn_operation::Kind},
};
use prost::Message as _;
use serde_json::{Map, Value, json};

/// Longer than any keyspace name. Each operation gets a copy of the default.
const NAME_BYTES_MAX: usize = 255;

pub fn parse_lease(text: &str) -> Result<u64, String> {
    let id = u64::from_str_radix(text, 16).ok().filter(|id| *id != 0 && text.len() == 16 && !text.starts_with('+'));
    id.ok_or_else(|| "write the 16 hexadecimal digits that the grant returned".to_owned())
}

/// The condition among `given`; `None` if there are several.
pub fn one_condition(given: impl IntoIterator<Item = Option<condition::Kind>>) -> Option<Option<proto::Condition>> {
    let mut given = given.into_iter().flatten().map(|kind| proto::Condition { kind: Some(kind) });
    Some(given.next()).filter(|_| given.next().is_none())
}

fn condition(line: &mut Object) -> Result<Option<proto::Condition>, Problem> {
    let given = [
        line.flag("if_absent")?.then_some(condition::Kind::Absent(condition::Absent {})),
        line.flag("if_present")?.then_some(condition::Kind::Present(condition::Present {})),
        line.take("if_version", |value| json::parse_version(&json::string(value)?))?.map(condition::Kind::Version),
        line.take("if_value", json::bytes)?.map(condition::Kind::Value),
    ];
    one_condition(given).ok_or_else(|| line.malformed("op", "takes one of if_absent, if_present, if_version, if_value"))
}

fn keyspace(value: Value) -> Result<String, String> {
    Some(json::string(value)?)
        .filter(|name| name.len() <= NAME_BYTES_MAX)
        .ok_or_else(|| "is too long for a name".to_owned())
}

fn duration_ms(value: Value) -> Result<u64, String> {
    json::parse_duration_ms(&json::string(value)?)
}

fn range(line: &mut Object) -> Result<Option<proto::KeyRange>, Problem> {
    let range = scan::range(
        line.take("prefix", json::bytes)?,
        line.take("start", json::bytes)?,
        line.take("end", json::bytes)?,
    );
    range.map(Some).ok_or_else(|| line.malformed("prefix", scan::RANGE_CONFLICT))
}

fn operation(mut line: Object, default_keyspace: &str) -> Result<proto::TxnOperation, Problem> {
    let op = line.require("op", json::string)?;
    let mut lease = 0;
    let keyspace = line.take("keyspace", keyspace)?.unwrap_or_else(|| default_keyspace.to_owned());
    let kind = match op.as_str() {
        "put" => {
            let key = line.require("key", json::bytes)?;
            let value = line.require("value", json::bytes)?;
            lease = line.take("lease", |value| parse_lease(&json::string(value)?))?.unwrap_or(0);
            let ttl_ms = line.take("ttl", duration_ms)?;
            let condition = condition(&mut line)?;
            Kind::Put(proto::Put { key, value, ttl_ms, condition, return_previous: line.flag("prev")? })
        }
        "del" => {
            let key = line.require("key", json::bytes)?;
            let condition = condition(&mut line)?;
            Kind::Delete(proto::Delete { key, condition, return_previous: line.flag("prev")? })
        }
        "incr" => {
            let by =
                line.take("by", |value| value.as_i64().ok_or_else(|| "write a signed 64-bit integer".to_owned()))?;
            let key = line.require("key", json::bytes)?;
            Kind::Increment(proto::Increment { key, delta: by.unwrap_or(1), return_previous: line.flag("prev")? })
        }
        "get" => Kind::Get(proto::TxnGet { key: line.require("key", json::bytes)? }),
        "check" => match (line.require("key", json::bytes)?, condition(&mut line)?) {
            (_, None) => return Err(line.malformed("op", "needs one of if_absent, if_present, if_version, if_value")),
            (key, condition) => Kind::Check(proto::TxnCheck { key, condition }),
        },
        "scan" => {
            let limit = line.take("limit", json::unsigned)?;
            if limit == Some(0) {
                return Err(line.malformed("limit", "is 0: write at least 1, or leave it out"));
            }
            Kind::Scan(proto::TxnScan { range: range(&mut line)?, limit: limit.unwrap_or(0) })
        }
        "check_range" => {
            let fingerprint = line.require("fingerprint", |value| parse_token(&json::string(value)?))?;
            Kind::RangeCheck(proto::TxnRangeCheck { range: range(&mut line)?, fingerprint })
        }
        _ => return Err(line.malformed("op", "use put, del, incr, get, check, scan or check_range")),
    };
    line.finish().map(|()| proto::TxnOperation { keyspace, kind: Some(kind), lease })
}

/// An encoded `TransactRequest`, with the request id of the idempotency key.
pub fn request(request: &Request<'_>, operations: Vec<proto::TxnOperation>) -> Result<Vec<u8>, Problem> {
    let transact = proto::TransactRequest { operations, ..Default::default() };
    Ok(proto::TransactRequest { request_id: request.request_id(&transact)?, ..transact }.encode_to_vec())
}

pub async fn transact(request: &Request<'_>) -> Result<Response, Problem> {
    let mut document = json::parse(&request.body)?;
    let keyspace = document.take("keyspace", keyspace)?.unwrap_or_else(|| "default".to_owned());
    let lines = document.require("operations", json::array)?;
    document.finish()?;
    check_count(lines.len())?;
    let parse = |(index, line)| operation(Object::new(format!("operations[{index}]"), line)?, &keyspace);
    let operations = lines.into_iter().enumerate().map(parse).collect::<Result<Vec<_>, _>>()?;
    let call = rpc::call(request, request.route.call, self::request(request, operations.clone())?);
    let reply: proto::TransactReply = call.await.map_err(Problem::with_http_names)?;
    if let Some(failure) = reply.failure {
        let current = failure.current.as_ref().map(|entry| kept(entry, failure.value_forgotten));
        let problem = not_applied(failure.status(), StatusCode::CONFLICT).with("index", failure.operation);
        return Err(problem.with("current", current).with("repeated", reply.repeated_request));
    }
    let mut results = ArrayText::default();
    operations.iter().zip(reply.results).for_each(|(operation, outcome)| results.push(&result(operation, outcome)));
    let sessions: Map<_, _> = reply.session_tokens.iter().map(|(name, it)| (name.clone(), token(it).into())).collect();
    let version = reply.version.as_ref().map(json::version);
    let transaction = version.is_some().then_some(reply.transaction);
    let rest = json!({
        "transaction": transaction, "version": version, "repeated": reply.repeated_request, "sessions": sessions,
    });
    Ok(body::response(body::JSON, results.into_member("results", &rest), HeaderMap::new()))
}

fn kept(entry: &proto::Entry, is_forgotten: bool) -> Value {
    let mut document = json::of_entry(entry, !is_forgotten);
    if is_forgotten {
        document["value_forgotten"] = true.into();
    }
    document
}

fn result(operation: &proto::TxnOperation, result: proto::TxnResult) -> Value {
    let entry = result.entry.as_ref().map(|entry| kept(entry, result.value_forgotten));
    let (status, mut document) = match (&operation.kind, entry) {
        (Some(Kind::Get(_)), Some(entry)) => ("found", entry),
        (Some(Kind::Get(get)), None) => ("absent", json!({ "key": json::of_bytes(&get.key) })),
        (Some(Kind::Check(_) | Kind::RangeCheck(_)), _) => ("passed", json!({})),
        (Some(Kind::Scan(_)), _) => {
            let proto::TxnRangeCheck { range, fingerprint } = result.range_check.unwrap_or_default();
            let range = range.unwrap_or_default();
            let mut document = json!({ "check": {
                "op": "check_range", "keyspace": operation.keyspace, "fingerprint": token(&fingerprint),
                "start": json::of_bytes(&range.start), "end": json::of_bytes(&range.end),
            }});
            document["entries"] = result.entries.iter().map(|entry| json::of_entry(entry, true)).collect();
            ("scanned", document)
        }
        (_, previous) => ("applied", previous.into_iter().map(|entry| ("previous", entry)).collect()),
    };
    document["status"] = status.into();
    result.number.into_iter().for_each(|number| document["number"] = number.into());
    document
}

fn lease_json(lease: &proto::Lease) -> Value {
    json!({
        "id": format!("{:016x}", lease.id),
        "ttl_ms": lease.ttl_ms,
        "owner": Some(&lease.owner).filter(|owner| !owner.is_empty()),
        "renewed_ms": Stamp(lease.renewed.unwrap_or_default().stamp).ms(),
    })
}

/// Grants, keeps alive or revokes a lease.
pub async fn lease(request: &Request<'_>) -> Result<Response, Problem> {
    let keyspace = request.keyspace()?;
    let message = if request.route.handler == Handler::GrantLease {
        let mut document = json::parse(&request.body)?;
        let ttl_ms = document.require("ttl", duration_ms)?;
        document.finish()?;
        proto::GrantLeaseRequest { keyspace, ttl_ms }.encode_to_vec()
    } else {
        let id = parse_lease(&String::from_utf8_lossy(&request.capture(1)?));
        proto::LeaseRequest { keyspace, id: id.map_err(|problem| Problem::malformed("lease", problem))? }
            .encode_to_vec()
    };
    let lease = rpc::call(request, request.route.call, message).await.map_err(Problem::with_http_names)?;
    Ok(body::json_response(&lease_json(&lease), HeaderMap::new()))
}

pub async fn list_leases(request: &Request<'_>) -> Result<Response, Problem> {
    let message = proto::ListLeasesRequest { keyspace: request.keyspace()? }.encode_to_vec();
    let reply: proto::ListLeasesReply = rpc::call(request, request.route.call, message).await?;
    let leases = reply.leases.iter().map(lease_json).collect::<Value>();
    Ok(body::json_response(&Value::from_iter([("leases", leases)]), HeaderMap::new()))
}
