//! Paged scans. The node keeps nothing between pages: the continuation is the last key and a checksum.

use super::{
    body::{self, Response},
    json::{self, ArrayText},
    problem::Problem,
    receipt,
    request::{Request, parse_token, token},
    rpc,
};
use bytes::Bytes;
use kvorum_api::proto;
use prost::Message as _;
use serde_json::json;

const ENTRIES_DEFAULT: u64 = 100;
const ENTRIES_MAX: u64 = 10_000;
/// A page ends with the entry that takes its text past this size.
const PAGE_BYTES: usize = 4 << 20;

/// The range of a `prefix`, or of `start` and `end`; `None` if both forms are given.
pub fn range(prefix: Option<Bytes>, start: Option<Bytes>, end: Option<Bytes>) -> Option<proto::KeyRange> {
    let Some(prefix) = prefix else {
        return Some(proto::KeyRange { start: start.unwrap_or_default(), end: end.unwrap_or_default() });
    };
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX);
    let after = last.map(|last| Bytes::from([&prefix[..last], &[prefix[last] + 1]].concat()));
    start.or(end).is_none().then(|| proto::KeyRange { start: prefix, end: after.unwrap_or_default() })
}

pub const RANGE_CONFLICT: &str = "is given together with start or end: keep one form";

/// Ties a continuation to its scan, because in another it would silently skip keys.
fn checksum(scan: &proto::ScanRequest, after: &[u8]) -> [u8; 4] {
    let keyspace = scan.header.as_ref().map(|header| header.keyspace.as_str());
    crc32fast::hash(format!("{:?}", (keyspace, &scan.start[..], &scan.end[..], scan.reverse, after)).as_bytes())
        .to_be_bytes()
}

fn parse_limit(text: &str) -> Result<u64, String> {
    let limit = text.parse().ok().filter(|limit| (1..=ENTRIES_MAX).contains(limit));
    limit.ok_or_else(|| format!("write 1 to {ENTRIES_MAX}, and follow the continuation for more"))
}

pub async fn page(request: &Request<'_>) -> Result<Response, Problem> {
    let session = request.session()?;
    let limit = request.parse("limit", parse_limit)?.unwrap_or(ENTRIES_DEFAULT);
    let range = range(request.bytes("prefix")?, request.bytes("start")?, request.bytes("end")?);
    let proto::KeyRange { start, end } = range.ok_or_else(|| Problem::malformed("prefix", RANGE_CONFLICT))?;
    let mut scan = proto::ScanRequest {
        header: Some(request.header(session.as_ref())?),
        start,
        end,
        // One more entry shows whether there is a next page.
        limit: limit + 1,
        level: request.level()?,
        keys_only: request.flag("keys_only")?,
        reverse: request.flag("reverse")?,
        full_scan: request.flag("full_scan")?,
        ..Default::default()
    };
    if let Some(continuation) = request.parse("continuation", parse_token)? {
        if continuation.split_first_chunk::<4>().is_none_or(|(sum, after)| *sum != checksum(&scan, after)) {
            let problem = "is damaged or of another scan: repeat the keyspace, bounds and direction of the first page";
            return Err(Problem::malformed("continuation", problem));
        }
        scan.after = continuation.slice(4..);
    }
    let mut replies =
        rpc::open(request, request.route.call, scan.encode_to_vec()).await.map_err(Problem::with_http_names)?;
    let mut entries = ArrayText::default();
    let mut count = 0;
    let mut receipts = Vec::new();
    let mut last = Bytes::new();
    let continuation = 'replies: loop {
        let Some(reply) = replies.next::<proto::ScanReply>().await? else { break None };
        receipts.extend(reply.receipt);
        for entry in reply.entries {
            if count == limit || entries.bytes() > PAGE_BYTES {
                break 'replies Some(token(&[&checksum(&scan, &last), &last[..]].concat()));
            }
            entries.push(&json::of_entry(&entry, !scan.keys_only));
            count = count + 1;
            last = entry.key;
        }
    };
    let (receipts, headers) = receipt::of_shards(&receipts, session);
    let text = entries.into_member("entries", &json!({ "continuation": continuation, "receipts": receipts }));
    Ok(body::response(body::JSON, text, headers))
}
