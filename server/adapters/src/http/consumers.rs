//! The route that fetches a consumer's batch. Its events have the JSON that sinks deliver. The other routes of
//! consumers are admin routes.

use super::{
    body::{self, Response},
    json,
    problem::Problem,
    request::Request,
};
use hyper::HeaderMap;
use kvorum_api::proto;
use kvorum_server_core::services::admin::consumers::worker;
use serde_json::{Value, json};

pub async fn fetch(request: &Request<'_>) -> Result<Response, Problem> {
    let mut document = json::parse(&request.body)?;
    let fetch = proto::FetchBatchRequest {
        name: String::from_utf8_lossy(&request.capture(0)?).into_owned(),
        events_max: document.take("events_max", json::unsigned::<u64>)?,
        wait_ms: document.take("wait", json::duration_ms)?.unwrap_or(0),
        lease_ms: document.take("lease", json::duration_ms)?,
    };
    document.finish()?;
    let call = request.admin_call()?;
    let reply = match worker::next_batch(&call, &fetch).await? {
        Some(batch) => {
            let events: Value = batch.events.iter().map(kvorum_sinks::json::event).collect();
            json!({ "token": batch.token.to_string(), "events": events })
        }
        None => json!({ "token": null, "events": [] }),
    };
    Ok(body::json_response(&reply, HeaderMap::new()))
}
