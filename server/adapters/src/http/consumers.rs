//! The route that fetches a consumer's batch. Its events have the JSON that sinks deliver. The other routes of
//! consumers are admin routes.

use super::{
    body::{self, Response},
    json::{self, ArrayText, BytesJson, CollectionJson, Text},
    problem::Problem,
    request::Request,
};
use hyper::HeaderMap;
use kvorum_api::{Version, consumer::Event, proto};
use kvorum_server_core::services::admin::consumers::worker;
use serde::Serialize;
use serde_json::json;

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
    let batch = worker::next_batch(&call, &fetch).await?;
    let mut events = ArrayText::default();
    for event in batch.iter().flat_map(|batch| &batch.events) {
        events.push(&EventJson::new(event));
    }
    let rest = json!({ "token": batch.map(|batch| batch.token.to_string()) });
    Ok(body::response(body::JSON, events.into_member("events", &rest), HeaderMap::new()))
}

/// The members that an [`Event`] serializes to, sorted by name as in the other responses.
#[derive(Serialize)]
struct EventJson<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    collection: Option<CollectionJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_ms: Option<u64>,
    id: String,
    initial: bool,
    key: BytesJson<'a>,
    keyspace: &'a str,
    kind: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<BytesJson<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous_collection: Option<CollectionJson>,
    #[serde(skip_serializing_if = "str::is_empty")]
    principal: &'a str,
    run: u64,
    seq: Option<u64>,
    shard: u64,
    time_ms: u64,
    #[serde(skip_serializing_if = "str::is_empty")]
    transaction: &'a str,
    value: Option<BytesJson<'a>>,
    version: Text<Version>,
}

impl<'a> EventJson<'a> {
    fn new(event: &'a Event) -> Self {
        let new = event.new.as_ref();
        let old = event.old.as_ref();
        EventJson {
            collection: new.and_then(|image| image.collection).map(json::of_collection),
            expires_ms: new.and_then(|image| image.expires_ms),
            id: event.id(),
            initial: event.is_initial(),
            key: json::of_bytes(&event.key),
            keyspace: &event.keyspace,
            kind: event.kind.as_str(),
            previous: old.map(|image| json::of_bytes(&image.value)),
            previous_collection: old.and_then(|image| image.collection).map(json::of_collection),
            principal: &event.principal,
            run: event.run,
            seq: event.seq,
            shard: event.shard.0,
            time_ms: event.time_ms,
            transaction: &event.transaction,
            value: new.map(|image| json::of_bytes(&image.value)),
            version: Text(event.version),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_has_the_members_that_sinks_deliver_in_sorted_order() {
        let document = json!({
            "keyspace": "k", "kind": "modify", "key": { "b64": "/w==" }, "value": "{}", "previous": "[]",
            "collection": { "type": "hash", "count": 900, "summary": true },
            "previous_collection": { "type": "list", "count": 1, "summary": false },
            "expires_ms": 9, "version": "4-5-6", "time_ms": 8, "run": 1, "shard": 2, "seq": 3,
            "principal": "ann", "transaction": "t",
        });
        for event in [kvorum_sinks::json::parse_event(&document).unwrap(), Event::default()] {
            assert_eq!(json::encode(&EventJson::new(&event)), json::encode(&kvorum_sinks::json::event(&event)));
        }
    }
}
