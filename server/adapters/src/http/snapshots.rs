//! The routes of named snapshots.

use super::{
    body::{self, Response},
    json,
    problem::Problem,
    request::{Request, parse_at},
};
use hyper::HeaderMap;
use kvorum_api::{proto, snapshot::time_text};
use kvorum_server_core::services::admin::snapshots;
use serde_json::{Value, json};

fn id_in_path(request: &Request<'_>) -> Result<String, Problem> {
    Ok(String::from_utf8_lossy(&request.capture(0)?).into_owned())
}

fn names(value: Value) -> Result<Vec<String>, String> {
    json::array(value)?.into_iter().map(json::string).collect()
}

fn snapshot_json(snapshot: &proto::SnapshotInfo) -> Value {
    let owner = if snapshot.owner.is_empty() { None } else { Some(&snapshot.owner) };
    json!({
        "id": snapshot.id,
        "keyspaces": snapshot.keyspaces,
        "time": time_text(snapshot.time_ms),
        "time_ms": snapshot.time_ms,
        "expires_ms": snapshot.expires_ms,
        "owner": owner,
    })
}

pub async fn create(request: &Request<'_>) -> Result<Response, Problem> {
    let mut document = json::parse(&request.body)?;
    let create = proto::CreateSnapshotRequest {
        keyspaces: document.take("keyspaces", names)?.unwrap_or_default(),
        keep_ms: document.take("keep", json::duration_ms)?.unwrap_or(0),
        at: document.take("at", |value| parse_at(&json::string(value)?))?.as_ref().map(proto::PointInTime::from),
        transient: document.flag("transient")?,
        stamp: 0,
    };
    document.finish()?;
    let snapshot = snapshots::create(&request.admin_call()?, create).await?;
    Ok(body::json_response(&snapshot_json(&snapshot), HeaderMap::new()))
}

pub async fn renew(request: &Request<'_>) -> Result<Response, Problem> {
    let mut document = json::parse(&request.body)?;
    let keep_ms = document.require("keep", json::duration_ms)?;
    document.finish()?;
    let renew = proto::RenewSnapshotRequest { id: id_in_path(request)?, keep_ms };
    let snapshot = snapshots::renew(&request.admin_call()?, renew).await?;
    Ok(body::json_response(&snapshot_json(&snapshot), HeaderMap::new()))
}

pub async fn release(request: &Request<'_>) -> Result<Response, Problem> {
    json::parse(&request.body)?.finish()?;
    let reply =
        snapshots::release(&request.admin_call()?, proto::ReleaseSnapshotRequest { id: id_in_path(request)? }).await?;
    Ok(body::json_response(&json!({ "existed": reply.existed }), HeaderMap::new()))
}

pub async fn list(request: &Request<'_>) -> Result<Response, Problem> {
    let keyspaces = request.parse("keyspace", |name| Ok(name.to_owned()))?.into_iter().collect();
    let reply = snapshots::list(&request.admin_call()?, proto::ListSnapshotsRequest { keyspaces }).await?;
    let snapshots: Value = reply.snapshots.iter().map(snapshot_json).collect();
    let document = json!({ "snapshots": snapshots, "unreachable_shards": reply.unreachable_shards });
    Ok(body::json_response(&document, HeaderMap::new()))
}
