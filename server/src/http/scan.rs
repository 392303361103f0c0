//! Paged scans. The node keeps nothing between pages: the continuation is the last key and a checksum.

use super::{
    body::{self, Response},
    json::{self, ArrayText},
    problem::Problem,
    receipt,
    request::Request,
    token,
};
use crate::{
    frontend::{KeyRange, ScanRequest},
    services::scan,
};
use bytes::Bytes;
use futures::TryStreamExt as _;
use serde_json::json;

const ENTRIES_DEFAULT: u64 = 100;
const ENTRIES_MAX: u64 = 10_000;
/// A page ends with the entry that takes its text past this size.
const PAGE_BYTES: usize = 4 << 20;

/// The range of a `prefix`, or of `start` and `end`; `None` if both forms are given.
pub fn range(prefix: Option<Bytes>, start: Option<Bytes>, end: Option<Bytes>) -> Option<KeyRange> {
    match prefix {
        Some(_) if start.is_some() || end.is_some() => None,
        Some(prefix) => Some(KeyRange::of_prefix(prefix)),
        None => Some(KeyRange { start: start.unwrap_or_default(), end: end.unwrap_or_default() }),
    }
}

pub const RANGE_CONFLICT: &str = "is given together with start or end: keep one form";

/// Ties a continuation to its scan, because in another it would silently skip keys.
fn checksum(scan: &ScanRequest, after: &[u8]) -> [u8; 4] {
    // Nodes of every release must agree on this text.
    let fields = (Some(&scan.header.keyspace), &scan.range.start[..], &scan.range.end[..], scan.reverse, after);
    crc32fast::hash(format!("{fields:?}").as_bytes()).to_be_bytes()
}

fn parse_limit(text: &str) -> Result<u64, String> {
    let limit = text.parse().ok().filter(|limit| (1..=ENTRIES_MAX).contains(limit));
    limit.ok_or_else(|| format!("write 1 to {ENTRIES_MAX}, and follow the continuation for more"))
}

pub async fn page(request: &Request<'_>) -> Result<Response, Problem> {
    let session = request.session()?;
    let limit = request.parse("limit", parse_limit)?.unwrap_or(ENTRIES_DEFAULT);
    let prefix = request.bytes("prefix")?;
    // A prefix means the same in hash order. `start` and `end` suggest key order, so they need the parameter.
    let full_scan = request.parse("full_scan", json::parse_flag)?.unwrap_or(prefix.is_some());
    let range = range(prefix, request.bytes("start")?, request.bytes("end")?);
    let range = range.ok_or_else(|| Problem::malformed("prefix", RANGE_CONFLICT))?;
    let mut scan = ScanRequest {
        header: request.header(&session)?,
        range,
        // One more entry shows whether there is a next page.
        limit: limit + 1,
        level: request.level(&session)?,
        keys_only: request.flag("keys_only")?,
        reverse: request.flag("reverse")?,
        full_scan,
        ..Default::default()
    };
    if let Some(continuation) = request.parse("continuation", token::decode)? {
        if continuation.split_first_chunk::<4>().is_none_or(|(sum, after)| *sum != checksum(&scan, after)) {
            let problem = "is damaged or of another scan: repeat the keyspace, bounds and direction of the first page";
            return Err(Problem::malformed("continuation", problem));
        }
        scan.after = continuation.slice(4..);
    }
    let mut replies = scan::open(request.frontend(), &request.caller, scan.clone()).await?;
    let mut entries = ArrayText::default();
    let mut count = 0;
    let mut receipts = Vec::new();
    let mut last = Bytes::new();
    let continuation = 'replies: loop {
        let Some(reply) = replies.try_next().await? else { break None };
        receipts.extend(reply.receipt);
        for entry in reply.entries {
            if count == limit || entries.bytes() > PAGE_BYTES {
                break 'replies Some(token::encode(&[&checksum(&scan, &last), &last[..]].concat()));
            }
            entries.push(&json::of_entry(&entry, !scan.keys_only));
            count += 1;
            last = entry.key;
        }
    };
    let (receipts, headers) = receipt::of_shards(request, session, &receipts);
    let text = entries.into_member("entries", &json!({ "continuation": continuation, "receipts": receipts }));
    Ok(body::response(body::JSON, text, headers))
}
