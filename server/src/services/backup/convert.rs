//! Converts between a shard's backup pages and the rows, pages and cursors of `backup.proto`.

use crate::frontend::router::{Keyspace, ShardRoute};
use bytes::Bytes;
use kvorum_api::{
    MergeRule, Refused, Sharding, Stamp, Version, VersionVector,
    limits::{KEY_BYTES_MAX, VALUE_BYTES_CEILING},
    proto::{self, backup_page, backup_row::Kind},
};
use kvorum_consensus::backup::{Coverage, Page, Position, Record, RestoredRow};
use prost::Message as _;

/// A restored version that is more than a hundred years ahead is damaged.
const STAMP_AHEAD_MS_MAX: u64 = 100 * 365 * 24 * 3_600 * 1_000;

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
}

/// What a cursor belongs to.
#[derive(Clone, Copy)]
pub struct Origin {
    pub sharding: Sharding,
    pub incarnation: u32,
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

fn encode_cursor(position: &Position, Origin { incarnation, created_ms, .. }: Origin) -> Bytes {
    let covered = |coverage: &Coverage| {
        let mut vector = Vec::new();
        coverage.vector.encode_into(&mut vector);
        CursorCoverage { stamp: coverage.stamp.0, vector }
    };
    let (scan_after, scan_covers) = position.scan.as_ref().map(|(after, it)| (after.clone(), covered(it))).unzip();
    let scan_after = scan_after.unwrap_or_default();
    let next_seq = position.next_seq;
    let covered = covered(&position.covered);
    Cursor { incarnation, covered, scan_after, scan_covers, next_seq, created_ms }.encode_to_vec().into()
}

/// The position of a cursor; the start if it is empty or of another incarnation.
pub fn position(cursor: Bytes, origin: Origin) -> Result<Position, Refused> {
    let coverage = |CursorCoverage { stamp, vector }| {
        Some(Coverage { stamp: Stamp(stamp), vector: VersionVector::decode_from(&mut &vector[..])? })
    };
    let decode = || {
        let cursor = Cursor::decode(cursor.clone()).ok().filter(|it| it.created_ms == origin.created_ms)?;
        if cursor.incarnation != origin.incarnation {
            return Some(Position::default());
        }
        let scan = match cursor.scan_covers {
            Some(covered) => Some((cursor.scan_after, coverage(covered)?)),
            None => None,
        };
        Some(Position { covered: coverage(cursor.covered)?, scan, next_seq: cursor.next_seq })
    };
    let problem = || "is not of a backup of this cluster: make a full backup".to_owned();
    let position = if cursor.is_empty() { Some(Position::default()) } else { decode() };
    position.ok_or_else(|| Refused::Malformed { field: "cursor", problem: problem() })
}

pub fn page(page: Page, position: &Position, origin: Origin) -> proto::BackupPage {
    let (kind, records, resolved_ms) = match page {
        Page::Scan { records, is_first: true } => (backup_page::Kind::ScanStart, records, 0),
        Page::Scan { records, is_first: false } => (backup_page::Kind::Scan, records, 0),
        Page::Changes { records, has_gaps: false } => (backup_page::Kind::Changes, records, 0),
        Page::Changes { records, has_gaps: true } => (backup_page::Kind::ChangesWithGaps, records, 0),
        Page::Resolved(stamp) => (backup_page::Kind::Resolved, Vec::new(), stamp.ms()),
    };
    let rows = proto::BackupRows { rows: records.into_iter().map(|record| row(record, origin.sharding)).collect() };
    proto::BackupPage {
        kind: kind.into(),
        row_count: rows.rows.len() as u32,
        rows: rows.encode_to_vec().into(),
        resolved_ms,
        cursor: encode_cursor(position, origin),
    }
}

fn row(record: Record, sharding: Sharding) -> proto::BackupRow {
    let (kind, key, version, values, expires_ms) = match record {
        Record::Unchanged(key) => (Kind::Unchanged, key, None, Vec::new(), None),
        Record::Deleted(key, version) => (Kind::Deleted, key, Some(version), Vec::new(), None),
        Record::Present(row) => {
            let entry = row.entry;
            let values = entry.crdt().map(|state| state.visible_values(entry.rule));
            let values = values.unwrap_or_else(|| entry.value.into_iter().collect());
            (Kind::Present, row.key, Some(entry.version), values, entry.expires_ms)
        }
    };
    let version = version.map_or_else(Bytes::new, |version| Bytes::copy_from_slice(&version.to_bytes()));
    proto::BackupRow { kind: kind.into(), key: sharding.key(&key), version, values, expires_ms }
}

/// Checks a row of a `Load` request.
pub fn restored_row(
    row: proto::BackupRow,
    keyspace: &Keyspace,
    route: &ShardRoute,
    now_ms: u64,
) -> Result<RestoredRow, Refused> {
    let malformed = |problem: &str| Refused::Malformed { field: "rows", problem: format!("has a row {problem}") };
    let version = <[u8; Version::BYTES]>::try_from(&row.version[..]).map(Version::from_bytes).ok();
    let version = version.filter(|version| version.stamp.ms() < now_ms + STAMP_AHEAD_MS_MAX);
    let version = version.ok_or_else(|| malformed("without a valid version"))?;
    if row.kind != Kind::Present as i32 || !(1..=KEY_BYTES_MAX).contains(&row.key.len()) {
        return Err(malformed("that is not present, or whose key is empty or too long"));
    }
    if row.values.iter().any(|value| value.len() > VALUE_BYTES_CEILING) {
        return Err(malformed("whose value is too long"));
    }
    let key = keyspace.row.sharding.placement_key(&row.key);
    if !route.row.range.contains(&key) {
        return Err(malformed("of another shard"));
    }
    let mut values = row.values;
    // Several siblings are loaded by one operation that replaces equal values, so that a batch can be repeated.
    if let [only] = &values[..]
        && keyspace.row.merge == MergeRule::Siblings
    {
        values.push(only.clone());
    }
    Ok(RestoredRow { key, version, values, expires_ms: row.expires_ms })
}
