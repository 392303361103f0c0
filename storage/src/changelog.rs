//! The per-shard changelog, for change data capture.
//!
//! ```text
//!      oldest                      next
//!        ▼                           ▼
//!   ░░░░ 41 42 43 44 45 46 47 48 49 (50)        stored in pages, in the same batch as the writes
//!   ▲          ▲                     ▲
//!   Truncated  a reader catches up   and follows
//! ```
//!
//! Only `apply` writes it. A reader holds just a seq, so a slow reader costs nothing. A reader whose position was
//! trimmed gets the oldest retained seq ([`ChangesError::Truncated`]) and restarts from a full scan
//! ([`ChangeReader::resync`]).
//!
//! **Invariant.** In CP the record with seq *n* is the same on every replica, so a reader can resume on another one.
//! Retention is local to each replica.
//!
//! Subscribers that keep up read the in-memory ring instead ([`ChangeSource`]), which has full images and needs no
//! engine snapshot.

pub(crate) mod page;
pub mod reader;
mod ring;
mod source;

pub use reader::{ChangeReader, ChangesError, Resync};
pub(crate) use ring::RingSlot;
pub use ring::{ChangeBatch, Changes, RingBudget, RingMiss, RingReader};
pub use source::{ChangeSource, Point, RowSnapshot, SourceError};

use crate::{
    codec::{Reader, Writer, field::Field},
    command::ChangeImages,
    entry::Entry,
    error::StorageError,
    pages::PageChange,
    txn::TxnId,
};
use bytes::Bytes;
use kvorum_api::{Stamp, Version};
use std::sync::Arc;

/// The format of changes this build writes.
const FORMAT: u8 = 1;

const IS_LAST_OF_BATCH: u8 = 1;
const HAS_REQUEST: u8 = 2;
const HAS_NEW: u8 = 4;
const HAS_OLD: u8 = 8;
const HAS_TRANSACTION: u8 = 16;
const HAS_PAGES: u8 = 32;
const IS_EVICTED: u8 = 64;
const HAS_TOUCH: u8 = 128;

/// The kind of a change. The numbers are stored on disk: append only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ChangeKind {
    /// The key was created.
    Insert = 1,
    /// An existing key was overwritten.
    Modify = 2,
    /// The key was deleted.
    Remove = 3,
    /// The key's TTL expired, or the key was evicted.
    Expire = 4,
    /// AP: a delete of a key that this replica did not hold. A subscriber may have it from another replica.
    RemoveAbsent = 5,
}

/// One change to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// Position in the changelog.
    pub seq: u64,
    /// Set on the last change of a command. Nothing else marks atomic batches.
    pub is_last_of_batch: bool,
    pub kind: ChangeKind,
    /// The placement key.
    pub key: Bytes,
    /// The version written, or the version of the expired entry.
    pub version: Version,
    /// The client and its sequence, if the command had a request id.
    pub request: Option<(u128, u64)>,
    /// The authenticated writer, in UTF-8. Empty if there was none, for an expiry, and for an AP row from repair.
    pub principal: Bytes,
    /// The transaction that wrote it.
    pub transaction: Option<TxnId>,
    /// The shard's logged time.
    pub time_ms: u64,
    /// The new entry, if the shard keeps new images.
    pub new: Option<Entry>,
    /// The previous entry, if the shard keeps old images.
    pub old: Option<Entry>,
    /// The edits of a collection's pages. A generation that loses its root is not listed.
    pub pages: Option<Arc<PageChange>>,
    /// For an eviction, the stamp at which the entry went. Its own expiry had not come.
    pub evicted: Option<Stamp>,
    /// [`Entry::touch`] of the new entry, also if the shard keeps no images.
    pub touch: Option<Arc<Version>>,
}

/// A command's principal as a [`Change`] holds it.
pub(crate) fn principal_bytes(principal: Option<&str>) -> Bytes {
    principal.map_or_else(Bytes::new, |principal| Bytes::copy_from_slice(principal.as_bytes()))
}

impl Change {
    /// Whether `row` has the version and the touch that this change wrote.
    #[must_use]
    pub fn has_versions_of(&self, row: &Entry) -> bool {
        row.version == self.version && row.touch == self.touch
    }

    /// Leaves out the images that the shard does not keep.
    #[must_use]
    pub(crate) fn with_images(mut self, images: ChangeImages) -> Self {
        match images {
            ChangeImages::Keys => {
                self.new = None;
                self.old = None;
            }
            ChangeImages::New => self.old = None,
            ChangeImages::NewAndOld => {}
        }
        self
    }

    /// Encodes the change as it is stored in a `page`.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::with_capacity(self.encoded_bytes_max());
        self.encode_into(&mut writer);
        writer.finish()
    }

    /// Approximate memory use.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.encoded_bytes_max() + self.pages.as_ref().map_or(0, |pages| pages.edits.bytes())
    }

    /// Upper bound of the size of [`Change::encode`]'s output.
    fn encoded_bytes_max(&self) -> usize {
        let image_bytes = |image: &Option<Entry>| image.as_ref().map_or(0, |entry| 4 + entry.encoded_bytes());
        let transaction = self.transaction.map_or(0, |_| Version::BYTES);
        let pages =
            self.pages.as_ref().map_or(0, |pages| 16 + 8 * (pages.edits.added.len() + pages.edits.removed.len()));
        let touch = if self.touch.is_some() { Version::BYTES } else { 0 };
        let optional = transaction + pages + self.evicted.map_or(0, |_| 8) + touch;
        67 + optional + self.principal.len() + self.key.len() + image_bytes(&self.new) + image_bytes(&self.old)
    }

    fn encode_into(&self, writer: &mut Writer) {
        writer.u8(FORMAT);
        let flag = |bit, is_set| if is_set { bit } else { 0 };
        writer.u8(flag(IS_LAST_OF_BATCH, self.is_last_of_batch)
            | flag(HAS_REQUEST, self.request.is_some())
            | flag(HAS_NEW, self.new.is_some())
            | flag(HAS_OLD, self.old.is_some())
            | flag(HAS_TRANSACTION, self.transaction.is_some())
            | flag(HAS_PAGES, self.pages.is_some())
            | flag(IS_EVICTED, self.evicted.is_some())
            | flag(HAS_TOUCH, self.touch.is_some()));
        writer.u8(self.kind as u8);
        writer.version(self.version);
        writer.u64(self.time_ms);
        if let Some((client, sequence)) = self.request {
            writer.u128(client);
            writer.u64(sequence);
        }
        if let Some(id) = self.transaction {
            writer.version(id.0);
        }
        writer.bytes(&self.principal);
        writer.bytes(&self.key);
        for entry in [&self.new, &self.old].into_iter().flatten() {
            entry.encode_into(writer);
        }
        if let Some(pages) = &self.pages {
            pages.put(writer);
        }
        if let Some(stamp) = self.evicted {
            stamp.put(writer);
        }
        if let Some(touch) = &self.touch {
            writer.version(**touch);
        }
    }

    /// The reverse of [`Change::encode`].
    ///
    /// # Errors
    /// Unknown format or malformed bytes.
    pub fn decode(seq: u64, bytes: Bytes) -> Result<Self, StorageError> {
        let mut reader = Reader::open("change", bytes, FORMAT)?;
        let flags = reader.u8()?;
        let kind = match reader.u8()? {
            1 => ChangeKind::Insert,
            2 => ChangeKind::Modify,
            3 => ChangeKind::Remove,
            4 => ChangeKind::Expire,
            5 => ChangeKind::RemoveAbsent,
            other => return Err(reader.format_error(format!("kind {other}"))),
        };
        let version = reader.version()?;
        let time_ms = reader.u64()?;
        let request = if flags & HAS_REQUEST != 0 { Some((reader.u128()?, reader.u64()?)) } else { None };
        let transaction = if flags & HAS_TRANSACTION != 0 { Some(TxnId(reader.version()?)) } else { None };
        let principal = reader.bytes()?;
        let key = reader.bytes()?;
        let new = if flags & HAS_NEW != 0 { Some(Entry::decode(reader.bytes()?)?) } else { None };
        let old = if flags & HAS_OLD != 0 { Some(Entry::decode(reader.bytes()?)?) } else { None };
        let pages = if flags & HAS_PAGES != 0 { Some(Field::get(&mut reader)?) } else { None };
        let evicted = if flags & IS_EVICTED != 0 { Some(reader.stamp()?) } else { None };
        let touch = if flags & HAS_TOUCH != 0 { Some(Arc::new(reader.version()?)) } else { None };
        reader.end()?;
        let is_last_of_batch = flags & IS_LAST_OF_BATCH != 0;
        Ok(Change {
            seq,
            is_last_of_batch,
            kind,
            key,
            version,
            request,
            principal,
            transaction,
            time_ms,
            new,
            old,
            pages,
            evicted,
            touch,
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::{entry::tests::any_entry, mutate::raw_and_mutated};
    use kvorum_api::{Actor, NodeId, Stamp, StartCount};
    use proptest::prelude::*;

    pub(crate) fn any_change() -> impl Strategy<Value = Change> {
        let kind = prop_oneof![
            Just(ChangeKind::Insert),
            Just(ChangeKind::Modify),
            Just(ChangeKind::Remove),
            Just(ChangeKind::Expire),
            Just(ChangeKind::RemoveAbsent),
        ];
        let bytes = || proptest::collection::vec(any::<u8>(), 0..9).prop_map(Bytes::from);
        let head = (any::<u64>(), any::<bool>(), kind, bytes(), any_entry());
        let tail = (any::<Option<(u128, u64)>>(), bytes(), any::<u64>());
        let images = (proptest::option::of(any_entry()), proptest::option::of(any_entry()));
        (head, tail, images).prop_map(
            |((seq, is_last_of_batch, kind, key, entry), (request, principal, time_ms), (new, old))| Change {
                seq,
                is_last_of_batch,
                transaction: None,
                kind,
                key,
                version: entry.version,
                request,
                principal,
                time_ms,
                new,
                old,
                pages: None,
                evicted: None,
                touch: entry.touch,
            },
        )
    }

    proptest! {
        #[test]
        fn change_round_trips(change in any_change()) {
            let bytes = change.encode();
            prop_assert!(bytes.len() <= change.encoded_bytes_max());
            prop_assert_eq!(Change::decode(change.seq, bytes).unwrap(), change);
        }

        #[test]
        fn corrupt_change_never_panics(change in any_change(), at in any::<prop::sample::Index>(), bit in 0..8u32) {
            let mut bytes = change.encode().to_vec();
            let at = at.index(bytes.len());
            bytes[at] ^= 1 << bit;
            let bytes = Bytes::from(bytes);
            if let Ok(read) = Change::decode(1, bytes.clone()) {
                prop_assert_eq!(read.encode(), bytes);
            }
        }
    }

    /// A change with every optional field set.
    pub(crate) fn sample() -> Change {
        let version = Version::default();
        let entry = |value: &'static str| Some(Entry::plain(version, Some(value.into()), Some(3)));
        Change {
            seq: 9,
            is_last_of_batch: true,
            transaction: None,
            kind: ChangeKind::Modify,
            key: "key".into(),
            version,
            request: Some((4, 5)),
            principal: "principal".into(),
            time_ms: 6,
            new: entry("new"),
            old: entry("old"),
            pages: None,
            evicted: None,
            touch: None,
        }
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let sample = sample().encode();
        bolero::check!().with_iterations(2_000).with_max_len(160).for_each(|input: &[u8]| {
            for bytes in raw_and_mutated(&sample, input) {
                if let Ok(change) = Change::decode(9, bytes.clone()) {
                    assert_eq!(change.encode(), bytes);
                }
            }
        });
    }

    #[test]
    fn format_1_golden_bytes() {
        let version = Version { stamp: Stamp(1), actor: Actor { node: NodeId(2), start: StartCount(3) } };
        let change = Change {
            seq: 9,
            is_last_of_batch: true,
            transaction: None,
            kind: ChangeKind::Insert,
            key: "k".into(),
            version,
            request: Some((4, 5)),
            principal: Bytes::new(),
            time_ms: 6,
            new: Some(Entry::plain(version, Some("v".into()), None)),
            old: None,
            pages: None,
            evicted: None,
            touch: None,
        };
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            1, 7, 1,
            0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,
            0, 0, 0, 0, 0, 0, 0, 6,
            0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 4,  0, 0, 0, 0, 0, 0, 0, 5,
            0, 0, 0, 0,  0, 0, 0, 1, b'k',
            0, 0, 0, 27,  1, 1,
            0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,  b'v',
        ];
        assert_eq!(change.encode(), fixture);
        assert_eq!(Change::decode(9, Bytes::from_static(fixture)).unwrap(), change);
    }
}
