//! Portions: what two replicas compare when they walk through all they have.
//!
//! ```text
//!   one replica      a b c d │ e f g h │ i j          portion(start, 4): where it ends, and its digest
//!   the other one    a b c d │ e   g h │ i j          digest(range): the same over its own rows
//!                                 ▲ versions(range) on both sides say which rows differ
//! ```
//!
//! **Invariant.** Two replicas that hold the same entries in a range have the same digest of it, tombstones and expired
//! included, except what their floor has passed: whether that is still there is each one's own. An [`EntryDigest`] says
//! which entry it is, so keys and imprints say everything.
//!
//! **Deliberately absent.** Digests kept with the data: vectors say whether a walk is due at all.

use super::ApShard;
use crate::{
    engine::{ColumnFamily, Cursor, Direction},
    entry::{Entry, EntryDigest},
    error::StorageError,
    keys, planted,
};
use bytes::Bytes;
use kvorum_api::{PlacementRange, Stamp};
use xxhash_rust::xxh3::Xxh3;

/// Bytes of rows after which a portion ends: they are all read for it.
const RANGE_BYTES_MAX: usize = 2 << 20;

/// Some rows that follow one another, in short.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeDigest {
    /// The first placement key it speaks of.
    pub start: Bytes,
    /// The first one beyond; `None` = it was the last portion.
    pub end: Option<Bytes>,
    /// How many rows there are.
    pub rows: u32,
    /// Over their keys and imprints.
    pub digest: u64,
    /// Of all of them, keys and entries.
    pub bytes: usize,
}

/// Some rows that follow one another, as one replica has them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanPage {
    /// What was looked at: these are all of the rows in it.
    pub range: PlacementRange,
    /// Keys and entries in placement order, without what the floor has passed.
    pub rows: Vec<(Bytes, Entry)>,
    /// Over them, as [`ApShard::digest`] has it.
    pub digest: u64,
}

impl ApShard {
    /// The first rows of a range, or the last ones with `reverse`: at most `rows_max`, at least one unless there is
    /// none, all from one view. May wait for the disk.
    ///
    /// # Errors
    /// The engine's, or `Installing`.
    pub fn scan_page(&self, range: &PlacementRange, reverse: bool, rows_max: usize) -> Result<ScanPage, StorageError> {
        let mut range = self.spec.range.intersection(range);
        let direction = if reverse { Direction::Reverse } else { Direction::Forward };
        let cursor = self.view()?.cursor(ColumnFamily::Data, self.rows(&range), direction);
        let mut versions = DigestCursor { rows: cursor, gc_watermark: self.marks().gc_watermark, bytes: 0 };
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
        rows.iter().for_each(|(key, entry)| digest.add(key, entry.digest()));
        Ok(ScanPage { range, rows, digest: digest.hash.digest() })
    }

    /// The portion that begins at a placement key: at most `rows_max` rows, at least one. May wait for the disk.
    ///
    /// # Errors
    /// The engine's, or `Installing`.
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

    /// How many rows a range has here, and the digest of their keys and imprints; beyond `rows_max` neither is looked
    /// for. May wait for the disk.
    ///
    /// # Errors
    /// The engine's, or `Installing`.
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

    /// The first `rows_max` keys of a range and the imprints of their entries. May wait for the disk.
    ///
    /// # Errors
    /// The engine's, or `Installing`.
    pub fn versions(&self, range: &PlacementRange, rows_max: usize) -> Result<Vec<(Bytes, EntryDigest)>, StorageError> {
        let mut versions = self.digest_cursor(range)?;
        let mut found = Vec::new();
        while found.len() < rows_max {
            let Some(row) = versions.next()? else { break };
            found.push(row);
        }
        Ok(found)
    }

    fn digest_cursor(&self, range: &PlacementRange) -> Result<DigestCursor, StorageError> {
        let gc_watermark = self.marks().gc_watermark;
        Ok(DigestCursor {
            rows: self.view()?.cursor(ColumnFamily::Data, self.rows(range), Direction::Forward),
            gc_watermark,
            bytes: 0,
        })
    }
}

/// Keys and imprints of rows.
struct DigestCursor {
    rows: Box<dyn Cursor>,
    /// What may be forgotten is passed over.
    gc_watermark: Stamp,
    /// Of the rows read so far.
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
            if planted!("bug-digest-ignores-deletes") && entry.value.is_none() {
                continue;
            }
            if entry.gc_due() > self.gc_watermark {
                return Ok(Some((keys::placement_key(&key), entry)));
            }
        }
        Ok(None)
    }
}

/// A digest under way.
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
    }

    fn finish(self, start: Bytes, end: Option<Bytes>, bytes: usize) -> RangeDigest {
        RangeDigest { start, end, rows: self.rows, digest: self.hash.digest(), bytes }
    }
}
