//! Paged scans. The node keeps nothing between pages: the continuation has the last key, and the snapshot if
//! there is one. A linearizable scan whose first page turns out not to be the last reads that again, in a snapshot.

use super::{
    body::{self, Response},
    continuation::Continuation,
    json::{self, ArrayText},
    problem::Problem,
    receipt,
    request::Request,
    token,
};
use bytes::Bytes;
use futures::{TryStreamExt as _, future::BoxFuture};
use hyper::HeaderMap;
use kvorum_api::{ReadAt, ReadLevel};
use kvorum_server_core::{
    frontend::{KeyRange, ScanRequest},
    services::{scan, snapshot::Moment},
};
use serde_json::json;
use std::time::Duration;

const ENTRIES_DEFAULT: u64 = 100;
const ENTRIES_MAX: u64 = 10_000;
/// A page ends with the entry that takes its text past this size.
const PAGE_BYTES: usize = 4 << 20;

/// Entries that are encoded before other requests get their turn.
const TURN_ENTRIES: u64 = 128;

/// How long a scan at a moment may pause between pages. Its snapshot is kept for twice that, so few pages renew it.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// A page that is read does not wait longer for the renewal.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The range of a `prefix`, or of `start` and `end`; `None` if both forms are given.
pub fn range(prefix: Option<Bytes>, start: Option<Bytes>, end: Option<Bytes>) -> Option<KeyRange> {
    match prefix {
        Some(_) if start.is_some() || end.is_some() => None,
        Some(prefix) => Some(KeyRange::of_prefix(prefix)),
        None => Some(KeyRange { start: start.unwrap_or_default(), end: end.unwrap_or_default() }),
    }
}

const FOREIGN_CONTINUATION: &str = "is damaged or of another scan: repeat the keyspace, bounds and direction of the \
                                    first page, or start again if the keyspace was converted since";

pub const RANGE_CONFLICT: &str = "is given together with start or end: keep one form";

pub fn parse_limit(text: &str) -> Result<u64, String> {
    let limit = text.parse().ok().filter(|limit| (1..=ENTRIES_MAX).contains(limit));
    limit.ok_or_else(|| format!("write 1 to {ENTRIES_MAX}, and follow the continuation for more"))
}

/// What a continuation is tied to.
fn identity_of(request: &Request<'_>, scan: &ScanRequest) -> ScanRequest {
    let mut identity = scan.clone();
    let table = request.frontend().router.table();
    if let Some(id) = table.keyspace(&scan.header.keyspace).ok().and_then(|keyspace| keyspace.converted_id()) {
        identity.header.keyspace = format!("{} {}", scan.header.keyspace, id.0);
    }
    identity
}

/// The result of one try at a page.
enum Attempt {
    Page(Response),
    /// The keyspace was converted while the scan opened.
    Converted,
    NeedsSnapshot,
}

pub async fn page(request: &Request<'_>) -> Result<Response, Problem> {
    let mut takes_snapshot = false;
    loop {
        let attempt: BoxFuture<'_, _> = Box::pin(try_page(request, takes_snapshot));
        match attempt.await? {
            Attempt::Page(response) => return Ok(response),
            Attempt::Converted => takes_snapshot = false,
            Attempt::NeedsSnapshot => takes_snapshot = true,
        }
    }
}

async fn try_page(request: &Request<'_>, takes_snapshot: bool) -> Result<Attempt, Problem> {
    let limit = request.parse("limit", parse_limit)?.unwrap_or(ENTRIES_DEFAULT);
    let summaries = request.summaries()?;
    let prefix = request.bytes("prefix")?;
    // A prefix means the same in hash order. `start` and `end` suggest key order, so they need the parameter.
    let full_scan = request.parse("full_scan", json::parse_flag)?.unwrap_or(prefix.is_some());
    let range = range(prefix, request.bytes("start")?, request.bytes("end")?);
    let range = range.ok_or_else(|| Problem::malformed("prefix", RANGE_CONFLICT))?;
    let mut scan = ScanRequest {
        header: request.header()?,
        range,
        // One more entry shows whether there is a next page.
        limit: limit + 1,
        level: request.level()?,
        keys_only: request.flag("keys_only")?,
        reverse: request.flag("reverse")?,
        full_scan,
        per_shard: request.flag("per_shard")?,
        ..Default::default()
    };
    let mut at = request.at()?;
    let is_named = at.is_some();
    let mut held_until_ms = 0;
    let identity = identity_of(request, &scan);
    if let Some(bytes) = request.parse("continuation", token::decode)? {
        let Some(continuation) = Continuation::decode(&bytes, &identity) else {
            return Err(Problem::malformed("continuation", FOREIGN_CONTINUATION));
        };
        at = continued_at(&continuation, at)?;
        held_until_ms = continuation.held_until_ms;
        scan.after = continuation.after;
        // The first page has decided whether the scan has a snapshot.
        scan.per_shard = true;
    }
    if at.is_some() {
        request.caller.include_call("Kv/Scan.at");
    }
    if takes_snapshot {
        at = Some(ReadAt::NewSnapshot);
    }
    let advise = |error| match at {
        Some(ReadAt::NewSnapshot) if takes_snapshot => scan::advise_per_shard(error),
        Some(_) if !is_named => scan::advise_if_lost(error),
        _ => error,
    };
    let opened = scan::open_at(request.frontend(), &request.caller, scan.clone(), at.as_ref()).await;
    let (mut replies, moment) = opened.map_err(advise)?;
    if identity_of(request, &scan).header.keyspace != identity.header.keyspace {
        return Ok(Attempt::Converted);
    }
    let mut entries = ArrayText::default();
    let mut count: u64 = 0;
    let mut receipts = Vec::new();
    let mut last = Bytes::new();
    let has_more = 'replies: loop {
        let Some(reply) = replies.try_next().await.map_err(advise)? else { break false };
        if let Some(receipt) = reply.receipt {
            // A later receipt of a shard covers the earlier ones.
            receipts.pop_if(|earlier: &mut kvorum_api::proto::Receipt| earlier.shard == receipt.shard);
            receipts.push(receipt);
        }
        for entry in reply.entries {
            if count == limit || entries.bytes() > PAGE_BYTES {
                break 'replies true;
            }
            if !scan.keys_only {
                summaries.check_entries([&entry])?;
            }
            entries.push(&json::of_entry(&entry, !scan.keys_only, summaries));
            count += 1;
            last = entry.key;
            if count.is_multiple_of(TURN_ENTRIES) {
                tokio::task::yield_now().await;
            }
        }
    };
    drop(replies);
    let is_linearizable = receipts.iter().any(|receipt| receipt.level == ReadLevel::Linearizable.to_string());
    if has_more && moment.is_none() && is_linearizable && !scan.per_shard {
        return Ok(Attempt::NeedsSnapshot);
    }
    let scope = receipt::scope(&moment.as_ref().map(Moment::scope).unwrap_or_default());
    let mut continuation = None;
    if has_more {
        if let Some(moment) = &moment {
            held_until_ms = hold_for_next_page(request, moment, held_until_ms).await;
        }
        let snapshot = moment.map(|moment| moment.id);
        continuation = Some(Continuation { after: last, snapshot, held_until_ms }.encode(&identity));
    }
    let receipts = receipt::of_shards(request, &receipts);
    let rest = json!({ "continuation": continuation, "receipts": receipts, "scope": scope });
    Ok(Attempt::Page(body::response(body::JSON, entries.into_member("entries", &rest), HeaderMap::new())))
}

/// The moment of a later page is that of the first. A caller may repeat `at` unchanged, also as `now` or an age.
fn continued_at(continuation: &Continuation, at: Option<ReadAt>) -> Result<Option<ReadAt>, Problem> {
    let is_same = match (&continuation.snapshot, &at) {
        (Some(first), Some(ReadAt::Snapshot(id))) => first == id,
        (Some(first), Some(ReadAt::UnixMs(ms))) => first.stamp.ms() == *ms,
        (Some(_), _) | (None, None) => true,
        (None, Some(_)) => false,
    };
    if !is_same {
        return Err(Problem::malformed("at", "is not that of the first page: repeat that, or start the scan again"));
    }
    Ok(continuation.snapshot.clone().map(ReadAt::Snapshot))
}

/// Returns until when the moment is kept. If it cannot be kept, this page is still right, and a later one is refused.
async fn hold_for_next_page(request: &Request<'_>, moment: &Moment, held_until_ms: u64) -> u64 {
    let now_ms = request.frontend().node.stamp().ms();
    let pause_ms = PAUSE_MAX.as_millis() as u64;
    if held_until_ms >= now_ms + pause_ms {
        return held_until_ms;
    }
    match moment.extend(request.frontend(), 2 * PAUSE_MAX, RENEWAL_TIMEOUT).await {
        Ok(()) => now_ms + 2 * pause_ms,
        Err(_) => held_until_ms,
    }
}
