//! The routes of leases.

use super::{
    body::{self, Response},
    json,
    problem::Problem,
    request::Request,
};
use hyper::HeaderMap;
use kvorum_api::{Stamp, proto};
use serde_json::{Value, json};

pub fn parse_id(text: &str) -> Result<u64, String> {
    match u64::from_str_radix(text, 16) {
        Ok(id) if id != 0 && text.len() == 16 && !text.starts_with('+') => Ok(id),
        _ => Err("write the 16 hexadecimal digits that the grant returned".to_owned()),
    }
}

fn id_in_path(request: &Request<'_>) -> Result<u64, Problem> {
    parse_id(&String::from_utf8_lossy(&request.capture(1)?)).map_err(|problem| Problem::malformed("lease", problem))
}

fn lease_json(lease: &proto::Lease) -> Value {
    let owner = if lease.owner.is_empty() { None } else { Some(&lease.owner) };
    json!({
        "id": format!("{:016x}", lease.id),
        "ttl_ms": lease.ttl_ms,
        "owner": owner,
        "renewed_ms": Stamp(lease.renewed.unwrap_or_default().stamp).ms(),
    })
}

pub async fn grant(request: &Request<'_>) -> Result<Response, Problem> {
    let mut document = json::parse(&request.body)?;
    let ttl_ms = document.require("ttl", json::duration_ms)?;
    document.finish()?;
    let lease = request.txn_call()?.grant_lease(&request.keyspace()?, ttl_ms).await?;
    Ok(body::json_response(&lease_json(&lease), HeaderMap::new()))
}

pub async fn keep_alive(request: &Request<'_>) -> Result<Response, Problem> {
    let lease = request.txn_call()?.keep_lease_alive(&request.keyspace()?, id_in_path(request)?).await?;
    Ok(body::json_response(&lease_json(&lease), HeaderMap::new()))
}

pub async fn revoke(request: &Request<'_>) -> Result<Response, Problem> {
    json::parse(&request.body)?.finish()?;
    let lease = request.txn_call()?.revoke_lease(&request.keyspace()?, id_in_path(request)?).await?;
    Ok(body::json_response(&lease_json(&lease), HeaderMap::new()))
}

pub async fn list(request: &Request<'_>) -> Result<Response, Problem> {
    let leases = request.txn_call()?.list_leases(&request.keyspace()?).await?;
    let leases: Value = leases.iter().map(lease_json).collect();
    Ok(body::json_response(&json!({ "leases": leases }), HeaderMap::new()))
}
