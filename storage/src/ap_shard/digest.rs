//! Range digests for anti-entropy: what two replicas compare in a full repair.
//!
//! ```text
//!   one replica      a b c d │ e f g h │ i j          next_range_digest(start, 4): its end and its digest
//!   the other one    a b c d │ e   g h │ i j          digest(range): the same over its own rows
//!                                 ▲ versions(range) on both sides shows which rows differ
//! ```
//!
//! **Invariant.** Replicas that hold the same entries in a range compute the same digest. It includes tombstones and
//! expired entries, except those that the GC watermark has passed, which a replica may or may not have removed. An
//! [`EntryDigest`] identifies an entry, so hashing keys and entry digests is enough.
//!
//! Digests are computed on demand and not stored: version vectors decide whether a full repair is needed.

use super::{ApShard, DurableMarks};
use crate::{
    engine::{ColumnFamily, Cursor, Direction},
    entry::{Entry, EntryDigest},
    error::StorageError,
    keys, planted,
};
use bytes::Bytes;
use kvorum_api::PlacementRange;
use xxhash_rust::xxh3::Xxh3;

/// A range ends after this many bytes of rows, since all of them must be read.
const RANGE_BYTES_MAX: usize = 2 << 20;

/// A key range and the digest of its rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeDigest {
    /// The first placement key (inclusive).
    pub start: Bytes,
    /// The end (exclusive); `None` for the last range.
    pub end: Option<Bytes>,
    pub rows: u32,
    /// A hash of the keys and entry digests.
    pub digest: u64,
    /// Total size of the keys and entries.
    pub bytes: usize,
}

/// One replica's rows for a page of a quorum scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanPage {
    /// The range that `rows` covers completely.
    pub range: PlacementRange,
    /// Keys and entries in placement order, without collectable ones.
    pub rows: Vec<(Bytes, Entry)>,
    /// The digest of `rows`, as [`ApShard::digest`] computes it.
    pub digest: u64,
}

/// Readable rows of a damaged replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadablePage {
    pub versions: Vec<(Bytes, EntryDigest)>,
    /// Where the next page begins; `None` after the last.
    pub next: Option<Bytes>,
}

impl ApShard {
    /// The first rows of a range, or the last with `reverse`, from one view: at most `rows_max`, and at least one if
    /// there is any. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn scan_page(&self, range: &PlacementRange, reverse: bool, rows_max: usize) -> Result<ScanPage, StorageError> {
        let mut range = self.spec.range.intersection(range);
        let direction = if reverse { Direction::Reverse } else { Direction::Forward };
        let cursor = self.view()?.cursor(ColumnFamily::Data, self.rows(&range), direction);
        let mut versions = DigestCursor { rows: cursor, marks: self.marks(), bytes: 0 };
        let mut rows: Vec<(Bytes, Entry)> = Vec::new();
        while let Some((key, entry)) = versions.next_entry()? {
            if !rows.is_empty() && (rows.len() >= rows_max || versions.bytes > RANGE_BYTES_MAX) {
                match reverse {
                    // The first key above it.
                    true => range.start = [&key[..], &[0]].concat().into(),
                    false => range.end = Some(key),
                }
                break;
            }
            rows.push((key, entry));
        }
        if reverse {
            rows.reverse();
        }
        let mut digest = DigestBuilder::default();
        for (key, entry) in rows.iter() {
            digest.add(key, entry.digest());
        }
        Ok(ScanPage { range, rows, digest: digest.hash.digest() })
    }

    /// Digests the range that starts at a placement key and has at most `rows_max` rows, but at least one. May block on
    /// disk I/O.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn next_range_digest(&self, start: &[u8], rows_max: usize) -> Result<RangeDigest, StorageError> {
        let start = Bytes::copy_from_slice(start);
        let mut versions = self.digest_cursor(&PlacementRange { start: start.clone(), end: None })?;
        let mut digest = DigestBuilder::default();
        while let Some((key, entry_digest)) = versions.next()? {
            let is_full = digest.rows as usize >= rows_max || versions.bytes > RANGE_BYTES_MAX;
            if is_full && digest.rows > 0 {
                return Ok(digest.finish(start, Some(key), versions.bytes));
            }
            digest.add(&key, entry_digest);
        }
        Ok(digest.finish(start, None, versions.bytes))
    }

    /// The row count and digest of a range, stopping after `rows_max` rows. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn digest(&self, range: &PlacementRange, rows_max: u32) -> Result<(u32, u64), StorageError> {
        let mut versions = self.digest_cursor(range)?;
        let mut digest = DigestBuilder::default();
        while digest.rows < rows_max
            && let Some((key, entry_digest)) = versions.next()?
        {
            digest.add(&key, entry_digest);
        }
        Ok((digest.rows, digest.hash.digest()))
    }

    /// The first `rows_max` keys of a range with their entry digests. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn versions(&self, range: &PlacementRange, rows_max: usize) -> Result<Vec<(Bytes, EntryDigest)>, StorageError> {
        let mut versions = self.digest_cursor(range)?;
        let mut found = Vec::new();
        while found.len() < rows_max {
            let Some(row) = versions.next()? else { break };
            found.push(row);
        }
        Ok(found)
    }

    /// As [`ApShard::versions`] from the placement key `start` on, but the page ends at a hole, and the next one begins
    /// behind that. May block on disk I/O.
    ///
    /// # Errors
    /// `Damaged` until the engine has found where the hole ends; another engine error, or `Installing`.
    pub fn readable_versions(&self, start: Bytes, rows_max: usize) -> Result<ReadablePage, StorageError> {
        let mut rest = PlacementRange { start, end: None };
        let mut cursor = self.digest_cursor(&rest)?;
        let mut versions: Vec<(Bytes, EntryDigest)> = Vec::new();
        let damage = loop {
            match cursor.next() {
                Ok(None) => return Ok(ReadablePage { versions, next: None }),
                Ok(Some((key, _))) if versions.len() >= rows_max => {
                    return Ok(ReadablePage { versions, next: Some(key) });
                }
                Ok(Some(row)) => versions.push(row),
                Err(error @ StorageError::Damaged(_)) => break error,
                Err(error) => return Err(error),
            }
        };
        if let Some((last, _)) = versions.last() {
            rest.start = last.clone();
        }
        let rest = self.rows(&rest);
        let shard_end = rest.end.clone();
        let holes = self.engine.integrity().map(|integrity| integrity.holes_in(&[(ColumnFamily::Data, rest)]));
        let first =
            holes.into_iter().flatten().map(|(_, hole)| hole).min_by(|left, right| left.start.cmp(&right.start));
        let end = first.ok_or(damage)?.end.filter(|end| Some(end) != shard_end.as_ref());
        Ok(ReadablePage { versions, next: end.map(|end| keys::placement_key(&end.into())) })
    }

    fn digest_cursor(&self, range: &PlacementRange) -> Result<DigestCursor, StorageError> {
        let marks = self.marks();
        Ok(DigestCursor {
            rows: self.view()?.cursor(ColumnFamily::Data, self.rows(range), Direction::Forward),
            marks,
            bytes: 0,
        })
    }
}

/// Iterates over keys and their entry digests.
struct DigestCursor {
    rows: Box<dyn Cursor>,
    /// Entries that are collectable at these watermarks are skipped.
    marks: DurableMarks,
    /// Bytes read so far.
    bytes: usize,
}

impl DigestCursor {
    fn next(&mut self) -> Result<Option<(Bytes, EntryDigest)>, StorageError> {
        Ok(self.next_entry()?.map(|(key, entry)| (key, entry.digest())))
    }

    fn next_entry(&mut self) -> Result<Option<(Bytes, Entry)>, StorageError> {
        while let Some((key, row)) = self.rows.next()? {
            self.bytes += key.len() + row.len();
            let entry = Entry::decode(row)?;
            if planted!("digest-ignores-deletes") && entry.value.is_none() {
                continue;
            }
            if !entry.is_collectable(&self.marks) {
                return Ok(Some((keys::placement_key(&key), entry)));
            }
        }
        Ok(None)
    }
}

#[derive(Default)]
struct DigestBuilder {
    rows: u32,
    hash: Xxh3,
}

impl DigestBuilder {
    fn add(&mut self, key: &[u8], entry_digest: EntryDigest) {
        self.rows += 1;
        self.hash.update(&(key.len() as u64).to_be_bytes());
        self.hash.update(key);
        self.hash.update(&entry_digest.version.to_bytes());
        if entry_digest.context_hash != 0 {
            self.hash.update(&entry_digest.context_hash.to_be_bytes());
        }
        if let Some(touch) = entry_digest.touch {
            self.hash.update(&touch.to_bytes());
        }
    }

    fn finish(self, start: Bytes, end: Option<Bytes>, bytes: usize) -> RangeDigest {
        RangeDigest { start, end, rows: self.rows, digest: self.hash.digest(), bytes }
    }
}
