//! The routes of locks and elections. A name is never part of the path, where clients would normalize it.

use super::{
    body::{self, Response},
    json, leases,
    problem::Problem,
    request::Request,
};
use futures::FutureExt as _;
use hyper::HeaderMap;
use kvorum_api::{proto, units};
use kvorum_server_core::services::txn::lock;
use serde_json::{Value, json};

fn lease_id(value: Value) -> Result<u64, String> {
    leases::parse_id(&json::string(value)?)
}

/// Unlike other durations, a wait may be zero.
fn wait_ms(value: Value) -> Result<u64, String> {
    match value.as_str().map(units::duration) {
        Some(Ok(wait)) if wait.is_zero() => Ok(0),
        _ => json::duration_ms(value),
    }
}

fn held(reply: &proto::LockReply) -> Response {
    body::json_response(&json!({ "token": reply.token, "key": json::of_bytes(&reply.key) }), HeaderMap::new())
}

pub async fn acquire(request: &Request<'_>) -> Result<Response, Problem> {
    let mut document = json::parse(&request.body)?;
    let message = proto::LockRequest {
        keyspace: request.keyspace()?,
        name: document.require("name", json::bytes)?,
        lease: document.require("lease", lease_id)?,
        wait_ms: document.take("wait", wait_ms)?,
        value: document.take("value", json::bytes)?.unwrap_or_default(),
        after_token: document.take("after_token", json::unsigned::<u64>)?.unwrap_or_default(),
        keeps_place: false,
    };
    document.finish()?;
    let mut stop = request.server.stop.clone();
    let stopped = async move { super::stopped(&mut stop).await };
    Ok(held(&lock::acquire(&request.txn_call()?, message, stopped.boxed()).await?))
}

pub async fn release(request: &Request<'_>) -> Result<Response, Problem> {
    let mut document = json::parse(&request.body)?;
    let message = proto::UnlockRequest {
        keyspace: request.keyspace()?,
        name: document.require("name", json::bytes)?,
        lease: document.require("lease", lease_id)?,
        token: document.require("token", json::unsigned::<u64>)?,
    };
    document.finish()?;
    let reply = lock::release(&request.txn_call()?, message).await?;
    Ok(body::json_response(&json!({ "released": reply.released }), HeaderMap::new()))
}

pub async fn proclaim(request: &Request<'_>) -> Result<Response, Problem> {
    let mut document = json::parse(&request.body)?;
    let message = proto::ProclaimRequest {
        keyspace: request.keyspace()?,
        name: document.require("name", json::bytes)?,
        lease: document.require("lease", lease_id)?,
        token: document.require("token", json::unsigned::<u64>)?,
        value: document.require("value", json::bytes)?,
    };
    document.finish()?;
    Ok(held(&lock::proclaim(&request.txn_call()?, message).await?))
}

pub async fn leader(request: &Request<'_>) -> Result<Response, Problem> {
    let name = request.bytes("name")?.unwrap_or_default();
    let message = proto::GetLeaderRequest { keyspace: request.keyspace()?, name };
    let leader = lock::leader(&request.txn_call()?, message).await?;
    let reply = match leader.token {
        0 => json!({ "token": null, "value": null }),
        token => json!({ "token": token, "value": json::of_bytes(&leader.value) }),
    };
    Ok(body::json_response(&reply, HeaderMap::new()))
}
