//! Paging through ranges of keys, with seeks past the keys that an `ORDER BY _key … LIMIT` excludes.
//!
//! **Invariant.** The rows do not depend on where pages end, and only the last page is empty.

use super::{
    access_path::Pager,
    shard::{LocalShard, PAGE_BYTES, PAGE_ROWS, is_lock_row, shown_value, user_key},
};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_analytics::{keyspace::KeyLimit, query::KeyRange};
use kvorum_api::{ReadError, ReadLevel, Receipt, Sharding};
use kvorum_consensus::replicator::Rows;
use kvorum_storage::cp_shard::{Row, ScanRange};
use std::collections::VecDeque;

/// Rows of one local read under a limit. Up to this many are read in vain before each seek.
const LIMITED_READ_ROWS: usize = 32;

/// A position in the ranges that are left to read.
pub(super) struct SpanCursor {
    /// In scan order.
    spans: VecDeque<ScanRange>,
    /// Whether the next read continues the first span.
    is_started: bool,
    /// Only if the spans are in key order: with range sharding, or within one partition.
    limit: Option<KeyLimit>,
    sharding: Sharding,
}

impl SpanCursor {
    pub fn new(spans: Vec<ScanRange>, limit: Option<KeyLimit>, sharding: Sharding) -> Self {
        SpanCursor { spans: spans.into(), is_started: false, limit, sharding }
    }

    /// `read` starts the span that it is given, or else continues the last one.
    pub fn into_pager(
        mut self,
        mut read: impl FnMut(Option<&ScanRange>, usize, usize) -> Result<Vec<Row>, ReadError> + Send + 'static,
    ) -> Pager {
        let rows_max = if self.limit.is_some() { LIMITED_READ_ROWS } else { PAGE_ROWS };
        Box::new(move || {
            let mut page: Vec<Row> = Vec::new();
            let mut bytes = 0;
            while !self.spans.is_empty() && page.len() < PAGE_ROWS && bytes < PAGE_BYTES {
                let mut rows = read(self.span_to_start(), PAGE_BYTES - bytes, rows_max.min(PAGE_ROWS - page.len()))?;
                self.advance(&mut rows);
                bytes += rows.iter().map(Row::bytes).sum::<usize>();
                page.extend(rows);
            }
            Ok(page)
        })
    }

    fn span_to_start(&self) -> Option<&ScanRange> {
        if self.is_started { None } else { self.spans.front() }
    }

    /// Moves past the rows of one read, and removes those that the limit excludes.
    fn advance(&mut self, rows: &mut Vec<Row>) {
        self.is_started = !rows.is_empty();
        if rows.is_empty() {
            self.spans.pop_front();
        }
        let Some(limit) = &mut self.limit else { return };
        let Some(hash) = rows.last().map(|row| row.key.slice(..self.sharding.prefix_bytes())) else { return };
        let mut excluded = None;
        rows.retain(|row| {
            let key = user_key(self.sharding, &row.key);
            excluded = limit.excluded_range(key);
            if excluded.is_none() && !is_lock_row(&row.entry) {
                let (value, kind) = shown_value(&row.entry);
                limit.count(key, &value, kind);
            }
            excluded.is_none()
        });
        // That of the last row.
        if let Some(excluded) = excluded {
            self.skip(&hash, &excluded);
        }
    }

    /// Continues beyond a range that has the last row. `hash` is what the placement keys have in front of the keys.
    fn skip(&mut self, hash: &[u8], excluded: &KeyRange) {
        let placed = |key: &[u8]| Bytes::from([hash, key].concat());
        self.is_started = false;
        while let Some(mut span) = self.spans.pop_front() {
            if span.reverse {
                span.end = span.end.into_iter().chain([placed(&excluded.start)]).min();
            } else {
                let Some(end) = &excluded.end else { continue };
                span.start = span.start.max(placed(end));
            }
            if span.end.as_ref().is_none_or(|end| span.start < *end) {
                self.spans.push_front(span);
                return;
            }
        }
    }
}

/// A scan with read repair. It seeks by starting another.
pub(super) struct RepairingScan {
    shard: LocalShard,
    level: ReadLevel,
    cursor: SpanCursor,
    scan: Box<dyn Rows>,
    /// Covers the rows of all scans.
    receipt: Receipt,
}

impl RepairingScan {
    pub async fn open(
        shard: &LocalShard,
        level: ReadLevel,
        range: ScanRange,
        limit: Option<KeyLimit>,
    ) -> Result<Self, ReadError> {
        let scan = shard.replicator.scan(range.clone(), level, shard.context.clone()).await?;
        let cursor = SpanCursor { is_started: true, ..SpanCursor::new(vec![range], limit, shard.sharding) };
        let receipt = scan.receipt().clone();
        Ok(RepairingScan { shard: shard.clone(), level, cursor, scan, receipt })
    }
}

impl Rows for RepairingScan {
    fn receipt(&self) -> &Receipt {
        &self.receipt
    }

    fn next(&mut self, bytes_max: usize, rows_max: usize) -> BoxFuture<'_, Result<Vec<Row>, ReadError>> {
        Box::pin(async move {
            let mut rows: Vec<Row> = Vec::new();
            while rows.is_empty() && !self.cursor.spans.is_empty() {
                if let Some(span) = self.cursor.span_to_start().cloned() {
                    self.scan = self.shard.replicator.scan(span, self.level, self.shard.context.clone()).await?;
                }
                rows = self.scan.next(bytes_max, rows_max).await?;
                self.receipt.seen.join(&self.scan.receipt().seen);
                self.cursor.advance(&mut rows);
            }
            Ok(rows)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_analytics::{
        keyspace::Plan,
        query::{Bindings, Statement},
    };
    use kvorum_api::Version;
    use kvorum_storage::Entry;

    #[test]
    fn limit_reads_about_its_rows_from_storage() {
        for (prefix, clauses, first) in [
            ("e", "ORDER BY _key", 0),
            ("e", "ORDER BY _key DESC", 19_999),
            ("ключ", "ORDER BY _key", 0),
            ("ключ", "WHERE _key <= 'ключ05000!' ORDER BY _key DESC", 5_000),
        ] {
            let sql = format!("SELECT _key {clauses} LIMIT 1000");
            let statement = Statement::parse(&sql, &[], &Bindings::default()).unwrap();
            let limit = Plan::new(statement, &[], None).unwrap().with_ordered_keys().key_limit().cloned().unwrap();
            let keys: Vec<Bytes> = (0..20_000).map(|number| format!("{prefix}{number:05}").into()).collect();
            let first_key = keys[first].clone();
            let whole = ScanRange { reverse: limit.is_descending(), ..ScanRange::default() };
            let mut rest: Vec<Bytes> = Vec::new();
            let mut rows_read = 0;
            let mut pager =
                SpanCursor::new(vec![whole], Some(limit), Sharding::Range).into_pager(move |span, _, rows_max| {
                    if let Some(span) = span {
                        rest.clone_from(&keys);
                        rest.retain(|key| span.start <= *key && span.end.as_ref().is_none_or(|end| key < end));
                        if span.reverse {
                            rest.reverse();
                        }
                    }
                    let count = rows_max.min(rest.len());
                    rows_read += count;
                    assert!(rows_read <= 1_200, "{sql}");
                    let entry = Entry::plain(Version::default(), Some(Bytes::new()), None);
                    Ok(rest.drain(..count).map(|key| Row { key, entry: entry.clone() }).collect())
                });
            let page = pager().unwrap();
            assert_eq!((page.len(), &page[0].key), (1_000, &first_key));
            assert!(pager().unwrap().is_empty());
        }
    }
}
