//! Converts between a shard's backup pages and the records, pages and cursors of the backup protocol.

use crate::frontend::router::{Keyspace, ShardRoute};
use bytes::Bytes;
use kvorum_api::{
    MergeRule, Mode, Refused, ShardId, Sharding, Stamp, Version, VersionVector,
    collection::Descriptor,
    limits::{KEY_BYTES_MAX, VALUE_BYTES_CEILING},
    proto::{self, BackupPageFlag, BackupRecord, backup_page, backup_record::Kind},
};
use kvorum_collections::Collection;
use kvorum_consensus::copy::backup::{Coverage, Page, Position, Record, RestoredRow, ScanPosition};
use kvorum_storage::{cp_shard::Row, pages::StoredPage};
use prost::Message as _;
use std::sync::Arc;

/// A restored version that is more than a hundred years ahead is damaged.
const STAMP_AHEAD_MS_MAX: u64 = 100 * 365 * 24 * 3_600 * 1_000;

/// A restored collection that claims more bytes of pages is damaged, and could overflow a shard's count.
const COLLECTION_BYTES_MAX: u64 = 1 << 44;

/// A reader's position. Backups store it, so fields may be added and never change.
#[derive(Clone, PartialEq, prost::Message)]
struct Cursor {
    /// After an unsafe recovery the shard's history is another.
    #[prost(uint32, tag = 1)]
    incarnation: u32,
    #[prost(message, required, tag = 2)]
    covered: CursorCoverage,
    #[prost(bytes = "bytes", tag = 3)]
    scan_after: Bytes,
    #[prost(message, optional, tag = 4)]
    scan_covers: Option<CursorCoverage>,
    #[prost(uint64, optional, tag = 5)]
    next_seq: Option<u64>,
    #[prost(uint64, tag = 6)]
    created_ms: u64,
    /// Set while the scan is within the pages of `scan_after`.
    #[prost(fixed64, optional, tag = 7)]
    scan_generation: Option<u64>,
    #[prost(fixed64, optional, tag = 8)]
    scan_page: Option<u64>,
    /// The child of a split that a recovery has undone may have the incarnation of its recovered parent.
    #[prost(fixed64, optional, tag = 9)]
    shard: Option<u64>,
}

/// What a cursor belongs to.
#[derive(Clone, Copy)]
pub struct Origin {
    pub shard: ShardId,
    pub sharding: Sharding,
    pub incarnation: u32,
    /// The incarnation of the oldest ancestor that the shard continues without an unsafe recovery; else its own.
    pub oldest_incarnation: u32,
    /// Of the keyspace. A cluster that is built again from the same configuration has the same ids.
    pub created_ms: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct CursorCoverage {
    #[prost(fixed64, tag = 1)]
    stamp: u64,
    #[prost(bytes = "vec", tag = 2)]
    vector: Vec<u8>,
}

fn encode_cursor(position: &Position, Origin { shard, incarnation, created_ms, .. }: Origin) -> Bytes {
    let covered = |coverage: &Coverage| {
        let mut vector = Vec::new();
        coverage.vector.encode_into(&mut vector);
        CursorCoverage { stamp: coverage.stamp.0, vector }
    };
    let mut cursor = Cursor {
        incarnation,
        covered: covered(&position.covered),
        next_seq: position.next_seq,
        created_ms,
        shard: Some(shard.0),
        ..Cursor::default()
    };
    if let Some(scan) = &position.scan {
        cursor.scan_after = scan.key.clone();
        cursor.scan_covers = Some(covered(&scan.coverage));
        (cursor.scan_generation, cursor.scan_page) = scan.page.unzip();
    }
    cursor.encode_to_vec().into()
}

/// The position of a cursor; the start if it is empty or of another history. `lineage` is the shard and its ancestors.
pub fn position(cursor: Bytes, origin: Origin, lineage: &[ShardId]) -> Result<Position, Refused> {
    let coverage = |CursorCoverage { stamp, vector }| {
        Some(Coverage { stamp: Stamp(stamp), vector: VersionVector::decode_from(&mut &vector[..])? })
    };
    let decode = || {
        let cursor = Cursor::decode(cursor.clone()).ok().filter(|it| it.created_ms == origin.created_ms)?;
        let is_foreign = cursor.shard.is_some_and(|shard| !lineage.contains(&ShardId(shard)));
        if is_foreign || !(origin.oldest_incarnation..=origin.incarnation).contains(&cursor.incarnation) {
            return Some(Position::default());
        }
        let page = cursor.scan_generation.zip(cursor.scan_page);
        let scan = match cursor.scan_covers {
            Some(covered) => Some(ScanPosition { key: cursor.scan_after, page, coverage: coverage(covered)? }),
            None => None,
        };
        Some(Position { covered: coverage(cursor.covered)?, scan, next_seq: cursor.next_seq })
    };
    let problem = || "is not of a backup of this cluster: make a full backup".to_owned();
    let position = if cursor.is_empty() { Some(Position::default()) } else { decode() };
    position.ok_or_else(|| Refused::Malformed { field: "cursor", problem: problem() })
}

/// A page that has only its kind.
pub fn notice(kind: BackupPageFlag) -> proto::BackupPage {
    proto::BackupPage { kind: kind.into(), ..Default::default() }
}

pub fn page(page: Page, position: &Position, origin: Origin) -> proto::BackupPage {
    let (kind, records, resolved_ms) = match page {
        Page::Scan { records, is_first: true } => (backup_page::Kind::ScanStart, records, 0),
        Page::Scan { records, is_first: false } => (backup_page::Kind::Scan, records, 0),
        Page::Changes { records, has_gaps: false } => (backup_page::Kind::Changes, records, 0),
        Page::Changes { records, has_gaps: true } => (backup_page::Kind::ChangesWithGaps, records, 0),
        Page::Resolved(stamp) => (backup_page::Kind::Resolved, Vec::new(), stamp.ms()),
        Page::End => return notice(BackupPageFlag::End),
    };
    let mut kind = i32::from(kind);
    let mut row_count = 0;
    let mut encoded = proto::BackupRecords::default();
    for record in records {
        let mut record = record_of(record);
        record.key = origin.sharding.key(&record.key);
        if matches!(record.kind(), Kind::Collection | Kind::Page | Kind::RemovedPages) {
            kind |= i32::from(BackupPageFlag::Collections);
        }
        if is_stream(&record) {
            kind |= i32::from(BackupPageFlag::Streams);
        }
        if !matches!(record.kind(), Kind::Page | Kind::RemovedPages) {
            row_count += 1;
        }
        encoded.records.push(record);
    }
    let rows = encoded.encode_to_vec().into();
    proto::BackupPage { kind, row_count, rows, resolved_ms, cursor: encode_cursor(position, origin) }
}

fn is_stream(record: &BackupRecord) -> bool {
    Descriptor::decode(record.collection.clone()).is_some_and(|descriptor| descriptor.is_stream())
}

/// Its key is still the placement key.
fn record_of(record: Record) -> BackupRecord {
    let new = |kind: Kind, key: Bytes, version: Version| {
        let version = Bytes::copy_from_slice(&version.to_bytes());
        BackupRecord { kind: kind.into(), key, version, ..BackupRecord::default() }
    };
    match record {
        Record::Unchanged(key) => BackupRecord { kind: Kind::Unchanged.into(), key, ..BackupRecord::default() },
        Record::Deleted(key, version) => new(Kind::Deleted, key, version),
        Record::Present(Row { key, entry }) => {
            let entry = entry.into_shown();
            // A restore to a time goes by this version, so it must be that of the write which set the expiry.
            let mut record = new(Kind::Present, key, entry.last_write());
            record.expires_ms = entry.expires_ms;
            record.is_protected = entry.is_protected;
            if let Some(descriptor) = &entry.collection {
                record.set_kind(Kind::Collection);
                record.collection = descriptor.encode();
            }
            record.values = match entry.crdt() {
                Some(state) => state.visible_values(entry.rule),
                None => entry.value.into_iter().collect(),
            };
            record
        }
        Record::Page(StoredPage { key, generation, id, bytes }, version) => {
            let values = if bytes.is_empty() { Vec::new() } else { vec![bytes] };
            BackupRecord { generation, page: id, values, ..new(Kind::Page, key, version) }
        }
        Record::RemovedPages { key, version, generation, ids } => {
            BackupRecord { generation, removed: ids, ..new(Kind::RemovedPages, key, version) }
        }
    }
}

/// Converts a row of `Backup/Load`, the call with which a restore sends plain rows.
pub fn record_of_row(row: proto::BackupRow) -> Result<BackupRecord, Refused> {
    let proto::BackupRow { kind, key, version, values, expires_ms } = row;
    if kind != Kind::Present as i32 {
        return Err(malformed("that is not present"));
    }
    Ok(BackupRecord { kind, key, version, values, expires_ms, ..BackupRecord::default() })
}

/// What one request loads.
#[derive(Default)]
pub struct Load {
    pub rows: Vec<RestoredRow>,
    pub pages: Vec<StoredPage>,
}

/// Checks the records of a request to load a shard.
pub fn load(records: Vec<BackupRecord>, keyspace: &Keyspace, route: &ShardRoute, now_ms: u64) -> Result<Load, Refused> {
    let mut load = Load::default();
    for record in records {
        if !(1..=KEY_BYTES_MAX).contains(&record.key.len()) {
            return Err(malformed("whose key is empty or too long"));
        }
        if record.values.iter().any(|value| value.len() > VALUE_BYTES_CEILING) {
            return Err(malformed("whose value is too long"));
        }
        let key = keyspace.row.sharding.placement_key(&record.key);
        if !route.row.range.contains(&key) {
            return Err(malformed("of another shard"));
        }
        let is_cp = keyspace.row.mode == Mode::Cp;
        match Kind::try_from(record.kind) {
            Ok(Kind::Present) => load.rows.push(restored_row(key, record, keyspace.row.merge, now_ms)?),
            Ok(Kind::Collection) if is_cp || keyspace.row.merge == MergeRule::Typed => {
                let collection = Some(Arc::new(descriptor_of(&record)?));
                load.rows.push(RestoredRow { collection, ..restored_row(key, record, keyspace.row.merge, now_ms)? });
            }
            Ok(Kind::Page) if is_cp => {
                let bytes = match &record.values[..] {
                    [bytes] if !bytes.is_empty() => bytes.clone(),
                    _ => return Err(malformed("that is a page without exactly one value")),
                };
                load.pages.push(StoredPage { key, generation: record.generation, id: record.page, bytes });
            }
            Ok(Kind::Collection | Kind::Page) => return Err(malformed("of a collection, which needs a CP keyspace")),
            _ => return Err(malformed("that is not present")),
        }
    }
    Ok(load)
}

fn restored_row(key: Bytes, record: BackupRecord, rule: MergeRule, now_ms: u64) -> Result<RestoredRow, Refused> {
    let BackupRecord { version, mut values, expires_ms, is_protected, .. } = record;
    let version = <[u8; Version::BYTES]>::try_from(&version[..]).map(Version::from_bytes).ok();
    let version = version.filter(|version| version.stamp.ms() < now_ms + STAMP_AHEAD_MS_MAX);
    let version = version.ok_or_else(|| malformed("without a valid version"))?;
    // Several siblings are loaded by one operation that replaces equal values, so that none is stored twice.
    if let [only] = &values[..]
        && rule == MergeRule::Siblings
    {
        values.push(only.clone());
    }
    Ok(RestoredRow { key, version, values, expires_ms, collection: None, is_protected })
}

fn descriptor_of(record: &BackupRecord) -> Result<Descriptor, Refused> {
    let invalid = || malformed("that is not a valid collection");
    let descriptor = Descriptor::decode(record.collection.clone()).ok_or_else(invalid)?;
    let page_bytes = descriptor.paging.as_ref().map_or(0, |paging| paging.page_bytes);
    let is_empty = descriptor.count == 0 && !descriptor.is_stream();
    if is_empty || page_bytes > COLLECTION_BYTES_MAX {
        return Err(invalid());
    }
    match &record.values[..] {
        [value] if !value.is_empty() && Collection::open(value, &descriptor).is_ok() => Ok(descriptor),
        _ => Err(invalid()),
    }
}

fn malformed(problem: &str) -> Refused {
    Refused::Malformed { field: "rows", problem: format!("has a row {problem}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_of_a_forgotten_shard_starts_a_scan() {
        let shard = ShardId(3);
        let origin = Origin { shard, sharding: Sharding::Range, incarnation: 1, oldest_incarnation: 1, created_ms: 5 };
        let saved = Position { next_seq: Some(7), ..Position::default() };
        let read = |lineage: [u64; 2]| position(encode_cursor(&saved, origin), origin, &lineage.map(ShardId)).unwrap();
        assert_eq!(read([9, 3]), saved);
        assert_eq!(read([9, 2]), Position::default());
    }
}
