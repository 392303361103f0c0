//! The versions of a key that its keyspace's history keeps.

use super::{
    body::{self, Response},
    json::{self, ArrayText},
    keys,
    problem::Problem,
    request::Request,
    scan, token,
};
use hyper::HeaderMap;
use kvorum_server_core::services::snapshot::point_read::{self, VersionsRequest};
use serde_json::json;

pub async fn versions(request: &Request<'_>) -> Result<Response, Problem> {
    let read_continuation = |text: &str| match <[u8; 8]>::try_from(&token::decode(text)?[..]) {
        Ok(bytes) => Ok(u64::from_be_bytes(bytes)),
        Err(_) => Err("is not of a list of versions: pass the one of the previous page".to_owned()),
    };
    let summaries = request.summaries()?;
    let page = VersionsRequest {
        header: request.header()?,
        key: keys::key(request)?,
        limit: request.parse("limit", scan::parse_limit)?.unwrap_or(0) as u32,
        before: request.parse("continuation", read_continuation)?.unwrap_or(0),
    };
    let reply = point_read::versions(request.frontend(), &request.caller, page).await?;
    summaries.check_entries(reply.versions.iter().filter_map(|version| version.entry.as_ref()))?;
    let mut versions = ArrayText::default();
    for version in &reply.versions {
        let entry = version.entry.as_ref().map(|entry| json::of_entry(entry, true, summaries));
        let from_ms = if version.from_ms == 0 { None } else { Some(version.from_ms) };
        versions.push(&json!({ "entry": entry, "from_ms": from_ms, "until_ms": version.until_ms }));
    }
    let continuation = if reply.next == 0 { None } else { Some(token::encode(&reply.next.to_be_bytes())) };
    let rest = json!({ "continuation": continuation, "oldest_ms": reply.oldest_ms });
    Ok(body::response(body::JSON, versions.into_member("versions", &rest), HeaderMap::new()))
}
