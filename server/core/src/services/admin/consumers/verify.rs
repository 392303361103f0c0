//! Compares a consumer's table with its keyspace, one page in each call.
//!
//! The two order their keys differently, so there are two passes: the keyspace's rows are looked up in the table, and
//! then the table's rows in the keyspace. A row that differs may only be on its way. So the call waits until the
//! consumer has delivered all that was written before, and looks at the table again.
//!
//! **Invariant.** A key is reported only if the table lacks a state that was delivered and is still current, or holds
//! one whose deletion was delivered.

use super::Definition;
use crate::{
    access::Need,
    error::Error,
    frontend::{
        KeyRange, MultiGetRequest, RequestHeader, ScanRequest,
        convert::{from_proto, malformed},
    },
    services::{admin::AdminCall, scan},
};
use bytes::Bytes;
use futures::StreamExt as _;
use kvorum_api::{
    ReadLevel, ShardId, Version,
    consumer::{ConsumerId, ConsumerState, ShardStatus},
    proto::{TableDifference, VerifyConsumerReply, VerifyConsumerRequest},
};
use kvorum_sinks::{Comparison, SinkError, Source, Table, TableRow};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep, timeout};

const PAGE_ROWS_MAX: usize = 2_000;
const PAGE_BYTES_MAX: usize = 4 << 20;

/// Keys that are read at once, each with its value.
const GETS_MAX: usize = 32;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// A cursor is one of these, and the last key of that pass.
const KEYSPACE_PASS: u8 = 1;
const TABLE_PASS: u8 = 2;

/// Why a page has no result.
#[derive(Debug, thiserror::Error)]
enum PageError {
    #[error("{}", .0.message())]
    Cluster(Error),
    #[error(transparent)]
    Sink(#[from] SinkError),
    #[error("the table is behind, and the consumer is {0}: verify again when `kvctl consumer describe` shows no lag")]
    Behind(ConsumerState),
}

impl From<Error> for PageError {
    fn from(error: Error) -> Self {
        PageError::Cluster(error)
    }
}

pub async fn verify(call: &AdminCall, request: VerifyConsumerRequest) -> Result<VerifyConsumerReply, Error> {
    let deadline = call.deadline();
    let Definition { row, keyspace, is_keyspace_dropped } = Definition::find_fresh(call, &request.name).await?;
    call.caller.authorizer()?.require(Need::read(&keyspace, &row.prefix))?;
    if is_keyspace_dropped {
        return Err(malformed("name", "is a consumer of a dropped keyspace: undrop that first").into());
    }
    let outlet = call.context.sinks.outlet_of(&row).map_err(|why| malformed("name", format!("has no table: {why}")))?;
    let table = outlet.table().ok_or_else(|| malformed("name", "has no table: only a PostgreSQL sink has one"))?;
    let without_result = |problem: String| VerifyConsumerReply { problem, ..VerifyConsumerReply::default() };
    let verifier = Verifier {
        call,
        id: row.id,
        source: Source { consumer: row.name, keyspace, prefix: row.prefix, run: row.run, lease: 0 },
        table,
        waits_until: Instant::now() + deadline.time_left() * 2 / 3,
    };
    match timeout(deadline.time_left(), Box::pin(verifier.page(request.cursor))).await {
        Ok(Ok(reply)) => Ok(reply),
        Ok(Err(PageError::Cluster(error))) => Err(error),
        Ok(Err(error)) => Ok(without_result(error.to_string())),
        Err(_) => Ok(without_result("a page was not compared in time: give a longer timeout".to_owned())),
    }
}

struct Verifier<'a> {
    call: &'a AdminCall,
    id: ConsumerId,
    source: Source,
    table: &'a dyn Table,
    waits_until: Instant,
}

impl Verifier<'_> {
    async fn page(&self, cursor: Bytes) -> Result<VerifyConsumerReply, PageError> {
        match cursor.first().copied() {
            None => self.keyspace_page(Bytes::new()).await,
            Some(KEYSPACE_PASS) => self.keyspace_page(cursor.slice(1..)).await,
            Some(TABLE_PASS) => self.table_page(&cursor[1..]).await,
            Some(_) => Err(PageError::Cluster(malformed("cursor", "is not that of an earlier reply").into())),
        }
    }

    async fn keyspace_page(&self, after: Bytes) -> Result<VerifyConsumerReply, PageError> {
        let rows = self.scan(after).await?;
        let cursor = match rows.last() {
            Some(last) => cursor_of(KEYSPACE_PASS, &last.key),
            None => cursor_of(TABLE_PASS, &[]),
        };
        let mut reply = VerifyConsumerReply { cursor, keys: rows.len() as u64, ..VerifyConsumerReply::default() };
        let comparisons = self.table.compare(&rows).await?;
        let mut suspects = Vec::new();
        for (row, comparison) in rows.into_iter().zip(comparisons) {
            if comparison != Comparison::Equal {
                suspects.push(row);
            }
        }
        let comparisons = self.compare_after_delivery(&suspects).await?;
        let versions = self.current_versions(&suspects).await?;
        for ((row, comparison), version) in suspects.into_iter().zip(comparisons).zip(versions) {
            let kind = match comparison {
                Comparison::Equal => continue,
                Comparison::Missing => "missing",
                Comparison::OtherVersion => "outdated",
                Comparison::OtherValue => "altered",
            };
            if version == Some(row.version) {
                reply.differences.push(TableDifference { key: row.key, kind: kind.to_owned() });
            } else {
                reply.changed += 1;
            }
        }
        Ok(reply)
    }

    async fn table_page(&self, after: &[u8]) -> Result<VerifyConsumerReply, PageError> {
        let page = self.table.page_after(after).await?;
        let cursor = page.last.map(|last| cursor_of(TABLE_PASS, &last)).unwrap_or_default();
        let mut reply = VerifyConsumerReply { cursor, ..VerifyConsumerReply::default() };
        let versions = self.current_versions(&page.rows).await?;
        let mut suspects = Vec::new();
        for (row, version) in page.rows.into_iter().zip(versions) {
            if version.is_none() || !row.key.starts_with(&self.source.prefix) {
                suspects.push(row);
            }
        }
        let comparisons = self.compare_after_delivery(&suspects).await?;
        for (row, comparison) in suspects.into_iter().zip(comparisons) {
            // No sink writes the zero version, so such a row is extra for as long as it is there.
            let is_foreign = row.version == Version::default() && comparison != Comparison::Missing;
            if comparison == Comparison::Equal || is_foreign {
                reply.differences.push(TableDifference { key: row.key, kind: "extra".to_owned() });
            }
        }
        Ok(reply)
    }

    fn header(&self) -> RequestHeader {
        RequestHeader { timeout: self.call.timeout, ..RequestHeader::of(self.source.keyspace.clone()) }
    }

    async fn scan(&self, after: Bytes) -> Result<Vec<TableRow>, Error> {
        let request = ScanRequest {
            header: self.header(),
            range: KeyRange::of_prefix(self.source.prefix.clone()),
            after,
            limit: PAGE_ROWS_MAX as u64,
            level: Some(ReadLevel::Linearizable),
            full_scan: true,
            per_shard: true,
            ..ScanRequest::default()
        };
        let mut replies = Box::pin(scan::open(&self.call.context.frontend, &self.call.caller, request)).await?;
        let mut rows = Vec::new();
        let mut bytes = 0;
        while bytes < PAGE_BYTES_MAX {
            let Some(reply) = replies.next().await else { break };
            for entry in reply?.entries {
                bytes += entry.key.len() + entry.value.len();
                let is_summary = entry.descriptor().is_some_and(|descriptor| descriptor.paging.is_some());
                let version = from_proto::version(&entry.version.unwrap_or_default());
                let value = if is_summary { None } else { Some(entry.value) };
                rows.push(TableRow { key: entry.key, version, value });
            }
        }
        Ok(rows)
    }

    async fn current_versions(&self, rows: &[TableRow]) -> Result<Vec<Option<Version>>, Error> {
        let mut versions = Vec::new();
        for chunk in rows.chunks(GETS_MAX) {
            let keys: Vec<Bytes> = chunk.iter().map(|row| row.key.clone()).collect();
            let request = MultiGetRequest { header: self.header(), keys: &keys, level: Some(ReadLevel::Linearizable) };
            let reply = Box::pin(self.call.frontend().get_many(&self.call.caller, request)).await?;
            versions.extend(reply.entries.into_iter().map(|entry| entry.map(|entry| entry.version)));
        }
        Ok(versions)
    }

    async fn compare_after_delivery(&self, rows: &[TableRow]) -> Result<Vec<Comparison>, PageError> {
        if rows.is_empty() {
            return Ok(Vec::new());
        }
        let consumers = self.call.frontend().node.consumers();
        let mut heads = BTreeMap::new();
        loop {
            let status = Box::pin(consumers.status(self.id, STATUS_TIMEOUT)).await;
            let shards = status.map_err(Error::from)?;
            // The consumer may have been reset meanwhile.
            let run = self.call.frontend().node.map().consumers.get(&self.id).map_or(0, |row| row.run);
            let source = Source { run, ..self.source.clone() };
            if has_reached(&shards, &mut heads) && self.table.is_swept(&source).await? {
                return Ok(self.table.compare(rows).await?);
            }
            let state = shards.iter().map(|shard| shard.state).max().unwrap_or_default();
            if Instant::now() >= self.waits_until || matches!(state, ConsumerState::Paused | ConsumerState::Lost) {
                return Err(PageError::Behind(state));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Whether every shard has delivered its scan, and the changes that it had when it first reported.
fn has_reached(shards: &[ShardStatus], heads: &mut BTreeMap<ShardId, u64>) -> bool {
    let mut has_reached = !shards.is_empty();
    for shard in shards {
        if shard.is_scanning || matches!(shard.state, ConsumerState::Lost | ConsumerState::Waiting) {
            has_reached = false;
        } else {
            has_reached &= shard.next_seq >= *heads.entry(shard.shard).or_insert(shard.next_seq + shard.lag_changes);
        }
    }
    has_reached
}

fn cursor_of(pass: u8, key: &[u8]) -> Bytes {
    Bytes::from([&[pass][..], key].concat())
}
