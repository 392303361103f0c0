//! The routes that read or delete several keys, each on its own. Unlike a transaction, they work in both modes.

use super::{
    body::{self, Response},
    json::{self, ArrayText},
    problem::Problem,
    request::Request,
    txn,
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use hyper::HeaderMap;
use kvorum_api::{
    MergeRule,
    frame::{Condition, Operation},
};
use kvorum_server_core::{
    error::Error,
    frontend::{GetRequest, MultiGetRequest, ScanRequest, WriteRequest, convert::to_proto},
    services::scan,
};
use serde_json::json;

/// The keys that one request reads or deletes.
const KEYS_MAX: usize = 1_000;
const CONCURRENT_DELETES_MAX: usize = 64;

pub async fn get(request: &Request<'_>) -> Result<Response, Problem> {
    let summaries = request.summaries()?;
    let mut body = json::parse(&request.body)?;
    let keys: Vec<Bytes> = body.require("keys", |keys| json::array(keys)?.into_iter().map(json::bytes).collect())?;
    if !(1..=KEYS_MAX).contains(&keys.len()) {
        return Err(body.malformed("keys", &format!("has {} keys: give 1 to {KEYS_MAX}", keys.len())));
    }
    body.finish()?;
    let get = MultiGetRequest { header: request.header()?, keys: &keys, level: request.level()? };
    let reply = request.frontend().get_many(&request.caller, get).await?;
    for token in &reply.seen {
        request.observe(&token.encode());
    }
    let found = reply.entries.iter().flatten().count();
    let mut entries = ArrayText::default();
    for (key, entry) in keys.into_iter().zip(reply.entries) {
        let entry = entry.map(|entry| to_proto::entry(key, entry));
        summaries.check_entries(&entry)?;
        entries.push(&entry.as_ref().map(|entry| json::of_entry(entry, true, summaries)));
    }
    Ok(body::response(body::JSON, entries.into_member("entries", &json!({ "found": found })), HeaderMap::new()))
}

/// Deletes the first keys of a range. The caller repeats the request while there are more.
pub async fn delete_range(request: &Request<'_>) -> Result<Response, Problem> {
    let mut body = json::parse(&request.body)?;
    let range = txn::range(&mut body)?;
    body.finish()?;
    kvorum_client::check_deleted_range(&range.start, &range.end).map_err(Error::from)?;
    request.caller.include_call("Kv/Scan");
    let listing = ScanRequest {
        header: request.header()?,
        range,
        limit: KEYS_MAX as u64 + 1,
        level: request.level()?,
        keys_only: true,
        full_scan: true,
        // A snapshot would be refused on a full disk, which a delete must be able to empty.
        per_shard: true,
        ..Default::default()
    };
    let mut replies = scan::open(request.frontend(), &request.caller, listing).await?;
    let mut keys = Vec::new();
    while let Some(reply) = replies.try_next().await? {
        keys.extend(reply.entries.into_iter().map(|entry| entry.key));
    }
    drop(replies);
    let more = keys.len() > KEYS_MAX;
    keys.truncate(KEYS_MAX);
    let deleted = keys.len();
    let table = request.frontend().router.table();
    let has_siblings = table.keyspace(&request.keyspace()?).is_ok_and(|it| it.row.merge == MergeRule::Siblings);
    let deletes = stream::iter(keys).map(|key| delete(request, key, has_siblings));
    deletes.buffer_unordered(CONCURRENT_DELETES_MAX).try_collect::<()>().await?;
    Ok(body::json_response(&json!({ "deleted": deleted, "more": more }), HeaderMap::new()))
}

async fn delete(request: &Request<'_>, key: Bytes, has_siblings: bool) -> Result<(), Problem> {
    let frontend = request.frontend();
    let mut condition = Condition::None;
    if has_siblings {
        let get = GetRequest { header: request.header()?, key: key.clone(), level: request.level()? };
        condition = Condition::Seen(frontend.get(&request.caller, get).await?.context);
    }
    let operation = Operation::Delete { key, condition, return_previous: false };
    let write = WriteRequest { ack: request.ack()?, ..WriteRequest::new(request.header()?, vec![operation]) };
    let reply = to_proto::write_reply(frontend.write(&request.caller, write).await?);
    request.observe(&reply.receipt.unwrap_or_default().session_token);
    Ok(())
}
