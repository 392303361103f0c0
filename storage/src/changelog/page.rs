//! Changelog pages: the changes of one log entry, packed into one row (several if they are large).
//!
//! ```text
//!   shard · 49  ─▶  │ 2 │ count 3 │ change 47 │ change 48 │ change 49 │       keyed by its last seq
//!   shard · 50  ─▶  │ change 50 │                                            a single change has no header
//! ```
//!
//! An engine row costs far more than the hundred or so bytes of a change. A page is keyed by its last seq, so the first
//! row at or above a seq contains that seq.
//!
//! **Invariant.** Page boundaries depend only on the log entry, so all replicas write the same pages. Shards below
//! feature version 3 write only single-change pages.

use super::Change;
use crate::{
    codec::{Reader, Writer},
    error::StorageError,
};
use bytes::Bytes;

/// The page format this build writes. It differs from every change format, so the first byte identifies a page.
const FORMAT: u8 = 2;

/// A page ends with the change that takes it to this size.
const BYTES_MAX: usize = 16 << 10;

/// The feature version from which a page holds several changes. Log entries of a lower version are replayed with one
/// change in each page, so that all replicas store the same rows.
const MULTI_CHANGE_VERSION: u32 = 3;

/// Size of the header: format and count.
const HEADER_BYTES: usize = 5;

/// The least room that a page starts with, enough for about ten changes without images.
const RESERVED_BYTES: usize = 1000;

/// A page under construction.
#[derive(Debug, Default)]
pub(crate) struct Page {
    writer: Writer,
    count: usize,
}

impl Page {
    /// Adds a change and returns whether the page is now full.
    pub(crate) fn add(&mut self, change: &Change, feature_version: u32) -> bool {
        if self.count == 0 {
            self.writer = Writer::new(FORMAT, RESERVED_BYTES.max(HEADER_BYTES + 4 + change.encoded_bytes_max()));
            self.writer.count(0);
        }
        self.count += 1;
        self.writer.record(|writer| change.encode_into(writer));
        feature_version < MULTI_CHANGE_VERSION || self.writer.as_slice().len() >= BYTES_MAX
    }

    /// Returns the encoded row, or `None` if the page is empty, and resets the page.
    pub(crate) fn finish(&mut self) -> Option<Bytes> {
        let Page { mut writer, count } = std::mem::take(self);
        if count == 0 {
            return None;
        }
        writer.set_count(1, count);
        let start = if count == 1 { HEADER_BYTES + 4 } else { 0 };
        if writer.as_slice().len() < RESERVED_BYTES {
            // The write buffer counts a row's length, so the row must not hold on to the reserve.
            return Some(Bytes::copy_from_slice(&writer.as_slice()[start..]));
        }
        Some(writer.finish().slice(start..))
    }
}

/// Iterates over the changes of a stored page.
#[derive(Clone, Debug)]
pub(crate) struct PageReader {
    next_seq: u64,
    last_seq: u64,
    rest: Reader,
    is_single: bool,
}

impl PageReader {
    /// Opens the row stored under `last_seq`.
    pub(crate) fn open(last_seq: u64, row: Bytes) -> Result<Self, StorageError> {
        if row.first() != Some(&FORMAT) {
            return Ok(PageReader {
                next_seq: last_seq,
                last_seq,
                rest: Reader::without_format("change", row),
                is_single: true,
            });
        }
        let mut rest = Reader::open("page of changes", row, FORMAT)?;
        let count = rest.count(4)? as u64;
        if count < 2 || count > last_seq {
            return Err(rest.format_error(format!("{count} changes up to seq {last_seq}")));
        }
        Ok(PageReader { next_seq: last_seq + 1 - count, last_seq, rest, is_single: false })
    }

    pub(crate) fn next_seq(&self) -> u64 {
        self.next_seq
    }

    /// The next encoded change and its seq.
    pub(crate) fn next(&mut self) -> Result<Option<(u64, Bytes)>, StorageError> {
        if self.next_seq > self.last_seq {
            return if self.rest.is_at_end() {
                Ok(None)
            } else {
                Err(self.rest.format_error("trailing bytes after the last change"))
            };
        }
        let seq = self.next_seq;
        self.next_seq += 1;
        let change = if self.is_single { self.rest.rest() } else { self.rest.bytes()? };
        Ok(Some((seq, change)))
    }

    /// Decodes the last change.
    pub(crate) fn last(mut self) -> Result<Change, StorageError> {
        loop {
            let (seq, bytes) = self.next()?.expect("a page ends with its last change");
            if seq == self.last_seq {
                return Change::decode(seq, bytes);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{changelog::tests::any_change, mutate::raw_and_mutated};
    use proptest::prelude::*;

    fn page(changes: &[Change]) -> Bytes {
        let mut page = Page::default();
        for change in changes {
            page.add(change, MULTI_CHANGE_VERSION);
        }
        page.finish().unwrap()
    }

    fn read(last_seq: u64, row: Bytes) -> Result<Vec<Change>, StorageError> {
        let mut changes = PageReader::open(last_seq, row)?;
        let mut all = Vec::new();
        while let Some((seq, bytes)) = changes.next()? {
            all.push(Change::decode(seq, bytes)?);
        }
        Ok(all)
    }

    proptest! {
        #[test]
        fn page_round_trips(mut changes in proptest::collection::vec(any_change(), 1..5), first in 1u64..9) {
            (first..).zip(&mut changes).for_each(|(seq, change)| change.seq = seq);
            let last = changes.last().unwrap().clone();
            let row = page(&changes);
            prop_assert_eq!(PageReader::open(last.seq, row.clone()).unwrap().last().unwrap(), last.clone());
            prop_assert_eq!(read(last.seq, row).unwrap(), changes);
        }
    }

    #[test]
    fn single_change_page_has_no_header() {
        let change = crate::changelog::tests::sample();
        assert_eq!(page(std::slice::from_ref(&change)), change.encode());
    }

    #[test]
    fn page_ends_at_size_limit_or_after_each_change_on_old_versions() {
        let change = crate::changelog::tests::sample();
        let mut old = Page::default();
        assert!(old.add(&change, MULTI_CHANGE_VERSION - 1));
        let mut page = Page::default();
        let count = 1 + (0..).take_while(|_| !page.add(&change, MULTI_CHANGE_VERSION)).count();
        let per_change = 4 + change.encode().len();
        assert_eq!(count, (BYTES_MAX - HEADER_BYTES).div_ceil(per_change));
        assert_eq!(page.finish().unwrap().len(), HEADER_BYTES + count * per_change);
        assert_eq!(page.finish(), None, "the next one is empty");
    }

    #[test]
    fn format_2_golden_bytes() {
        let change = crate::changelog::tests::sample();
        let stored = change.encode();
        let length = u8::try_from(stored.len()).unwrap();
        let expected = [&[2, 0, 0, 0, 2, 0, 0, 0, length][..], &stored, &[0, 0, 0, length], &stored].concat();
        assert_eq!(page(&[change.clone(), change]), expected);
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let change = crate::changelog::tests::sample();
        let valid = page(&[change.clone(), change]);
        bolero::check!().with_iterations(2_000).with_max_len(300).for_each(|input: &[u8]| {
            for bytes in raw_and_mutated(&valid, input) {
                if let Ok(changes) = read(9, bytes.clone()) {
                    assert_eq!(page(&changes), bytes);
                }
            }
        });
    }
}
