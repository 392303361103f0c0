//! Keeps the indexes of a shard in step with its rows, within one batch.

use super::LocalIndex;
use crate::{
    engine::{Batch, ColumnFamily},
    entry::Entry,
    index::{Extracted, IndexCounts, OTHER_TERM, state::Stage},
    keys, planted,
};
use bytes::Bytes;
use kvorum_api::{LogPosition, ShardId, collection::Kind};

/// What indexes see of a row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Content<'a> {
    /// A string, or the JSON of a collection or of its summary.
    Value(&'a [u8]),
    LargeHash,
}

impl<'a> Content<'a> {
    pub(super) fn of(entry: &'a Entry) -> Option<Self> {
        match &entry.collection {
            Some(descriptor) if descriptor.kind == Kind::Hash && descriptor.paging.is_some() => {
                Some(Content::LargeHash)
            }
            Some(_) | None => entry.value.as_deref().map(Content::Value),
        }
    }
}

/// What an index holds for one stored row.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Indexed {
    NoRow,
    Absent,
    OtherType(u64),
    Hash(u64),
}

/// The indexes as they will be once the batch is written.
pub(crate) struct IndexWriter {
    shard: ShardId,
    pub(super) indexes: Vec<LocalIndex>,
    /// The hashes whose index rows the batch edits.
    pub(super) changed_hashes: Vec<u64>,
    /// A reusable buffer.
    term: Vec<u8>,
}

impl IndexWriter {
    pub(super) fn new(shard: ShardId, indexes: Vec<LocalIndex>) -> Self {
        IndexWriter { shard, indexes, changed_hashes: Vec::new(), term: Vec::new() }
    }

    /// Edits the index rows of a key whose stored entry changes. An expired entry counts until it is removed.
    pub(crate) fn change_row(&mut self, batch: &mut Batch, key: &[u8], before: Option<&Entry>, after: Option<&Entry>) {
        let before = before.and_then(Content::of);
        let after = after.and_then(Content::of);
        if before == after {
            return;
        }
        for at in 0..self.indexes.len() {
            let stage = &self.indexes[at].state.stage;
            if planted!("index-misses-write-in-build") && *stage != Stage::Ready {
                continue;
            }
            // The backfill finds the other keys as they are by then.
            if stage.covers(key) {
                self.change_value(at, batch, key, before, after);
            }
        }
    }

    /// Edits the rows of the index at `at`, and only if the term changes.
    pub(super) fn change_value(
        &mut self,
        at: usize,
        batch: &mut Batch,
        key: &[u8],
        before: Option<Content<'_>>,
        after: Option<Content<'_>>,
    ) {
        let index = &mut self.indexes[at];
        let before = classify(index, before, &mut self.term);
        let after = classify(index, after, &mut self.term);
        if before == after {
            return;
        }
        if planted!("index-keeps-old-term") && matches!((before, after), (Indexed::Hash(_), Indexed::Hash(_))) {
            return;
        }
        count(&mut index.state.counts, before, -1);
        count(&mut index.state.counts, after, 1);
        let id = index.state.id();
        if let Indexed::Hash(hash) | Indexed::OtherType(hash) = before {
            batch.delete(ColumnFamily::Meta, keys::index_key(self.shard, id, hash, key));
            self.changed_hashes.push(hash);
        }
        if let Indexed::Hash(hash) | Indexed::OtherType(hash) = after {
            batch.put(ColumnFamily::Meta, keys::index_key(self.shard, id, hash, key), Bytes::from_static(keys::MARKER));
            self.changed_hashes.push(hash);
        }
    }

    /// Has every index built again, because the shard's range changes.
    pub(crate) fn restart(&mut self) {
        for index in &mut self.indexes {
            index.state.restart();
        }
    }

    /// Adds the states to the batch, which leaves the shard at `position`.
    pub(crate) fn put_states(&mut self, batch: &mut Batch, position: Option<LogPosition>) {
        for index in &mut self.indexes {
            index.state.position = position;
            batch.put(ColumnFamily::Meta, keys::index_state_key(self.shard, index.state.id()), index.state.encode());
        }
    }
}

fn classify(index: &LocalIndex, content: Option<Content<'_>>, term: &mut Vec<u8>) -> Indexed {
    let other_type = || Indexed::OtherType(index.state.definition.hash(OTHER_TERM));
    let value = match content {
        None => return Indexed::NoRow,
        Some(Content::LargeHash) => return other_type(),
        Some(Content::Value(value)) => value,
    };
    term.clear();
    let extracted = index.extractor.lock().extract(value, term);
    match extracted {
        Extracted::Term => Indexed::Hash(index.state.definition.hash(term)),
        Extracted::OtherType => other_type(),
        Extracted::Absent => Indexed::Absent,
    }
}

fn count(counts: &mut IndexCounts, row: Indexed, change: i64) {
    match row {
        Indexed::NoRow => return,
        Indexed::Absent => {}
        Indexed::OtherType(_) => counts.other_type = counts.other_type.saturating_add_signed(change),
        Indexed::Hash(_) => counts.indexed = counts.indexed.saturating_add_signed(change),
    }
    counts.rows = counts.rows.saturating_add_signed(change);
}
