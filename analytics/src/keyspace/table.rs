//! Table: the columns of a set of keyed rows that change; the data structure of a columnar mirror.
//!
//! ```text
//!   put ─▶ open rows ──seal──▶ small segments ──compact──▶ large segments
//!    └─ index: key ─▶ (segment, row); an overwritten or deleted row is marked in its segment's delete bitmap
//! ```
//!
//! The index stores four bytes a row and compares against the keys in the segments.
//!
//! **Invariant.** The index holds exactly the rows that are not marked deleted. A [`View`] never changes.

use super::{
    KEY_COLUMN, Plan, View,
    decode::{ColumnSpec, Decoder},
    field::{Bitmap, StoredField, bitmap_bytes},
    segment::{RowKind, Segment, SegmentBuilder, Source},
};
use crate::{chunk::Selection, intern::Texts, limits::CHUNK_ROWS, schema::Schema};
use hashbrown::HashTable;
use std::{cmp::Reverse, sync::Arc};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Columns of a table with an inferred schema. Further fields are not stored.
pub const COLUMNS_MAX: usize = 256;

/// The open rows are sealed at this many rows, or this many bytes of keys and values.
const OPEN_ROWS_MAX: usize = 8_192;
const OPEN_BYTES_MAX: usize = 8 << 20;

/// Compaction does not build segments larger than this.
const SEGMENT_BYTES_MAX: usize = 64 << 20;

/// A segment's slot in the upper half, the row in the lower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RowId(u32);

impl RowId {
    fn new(slot: usize, row: usize) -> RowId {
        RowId(u32::try_from(slot * CHUNK_ROWS + row).expect("a table has at most 65,536 segments"))
    }

    fn split(self) -> (usize, usize) {
        (self.0 as usize / CHUNK_ROWS, self.0 as usize % CHUNK_ROWS)
    }
}

#[derive(Clone, Debug)]
struct Sealed {
    segment: Arc<Segment>,
    /// Copied on write while a view holds it.
    deleted: Option<Arc<Selection>>,
    live: usize,
    /// No live row expires before this.
    next_expiry: Option<u64>,
}

impl Sealed {
    fn new(builder: SegmentBuilder, deleted: Bitmap) -> Sealed {
        let segment = builder.finish();
        let deleted = deleted.finish(segment.rows).map(Arc::new);
        let live = segment.live_rows(deleted.as_deref()) as usize;
        let next_expiry = segment.first_expiry();
        Sealed { segment: Arc::new(segment), deleted, live, next_expiry }
    }

    fn is_live(&self, row: usize) -> bool {
        self.deleted.as_ref().is_none_or(|deleted| !deleted.contains(row))
    }

    fn delete(&mut self, row: usize) {
        if self.is_live(row) {
            let rows = self.segment.rows;
            Arc::make_mut(self.deleted.get_or_insert_with(|| Arc::new(Selection::none(rows)))).insert(row);
            self.live -= 1;
        }
    }
}

#[derive(Debug)]
struct Segments {
    /// `None`: free, or reserved for the open rows.
    slots: Vec<Option<Sealed>>,
    open: SegmentBuilder,
    open_slot: usize,
    open_deleted: Bitmap,
    open_bytes: usize,
}

impl Segments {
    fn key(&self, id: RowId) -> &[u8] {
        let (slot, row) = id.split();
        self.slots[slot].as_ref().map_or(&self.open.keys, |sealed| &sealed.segment.keys).get(row)
    }

    fn mark_deleted(&mut self, id: RowId) {
        let (slot, row) = id.split();
        match &mut self.slots[slot] {
            Some(sealed) => sealed.delete(row),
            None => self.open_deleted.insert(row),
        }
    }

    fn free_slot(&mut self) -> usize {
        let free = (0..self.slots.len()).find(|slot| self.slots[*slot].is_none() && *slot != self.open_slot);
        free.unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        })
    }

    fn sealed(&self) -> impl Iterator<Item = (usize, &Sealed)> {
        self.slots.iter().enumerate().filter_map(|(slot, sealed)| Some((slot, sealed.as_ref()?)))
    }
}

/// Keyed rows in columns.
#[derive(Debug)]
pub struct Table {
    decoder: Decoder,
    segments: Segments,
    index: HashTable<RowId>,
    seed: u64,
    names: Arc<Texts>,
}

impl Table {
    /// An empty table of the declared columns, or of every field. `seed` seeds the hash of keys.
    #[must_use]
    pub fn new(schema: Option<&Schema>, seed: u64) -> Table {
        let decoder = match schema {
            Some(_) => Decoder::new(super::plan::declarations(schema).into_iter().map(|column| (column, false))),
            None => Decoder::discovering(),
        };
        let (open, open_deleted) = Default::default();
        let segments = Segments { slots: vec![None], open, open_slot: 0, open_deleted, open_bytes: 0 };
        Table { decoder, segments, index: HashTable::new(), seed, names: Arc::default() }
    }

    /// Inserts or replaces a row.
    pub fn put(&mut self, key: &[u8], value: &[u8], expires_ms: Option<u64>) {
        self.put_as(key, value, RowKind::Plain, expires_ms);
    }

    /// As [`Table::put`], for a row of any kind.
    pub fn put_as(&mut self, key: &[u8], value: &[u8], kind: RowKind, expires_ms: Option<u64>) {
        let Table { decoder, segments, index, seed, .. } = self;
        let id = RowId::new(segments.open_slot, segments.open.rows);
        segments.open.push(decoder, key, value, kind);
        segments.open_bytes += key.len() + value.len();
        if let Some(expires_ms) = expires_ms {
            segments.open.set_expiry(expires_ms);
        }
        let hash = xxh3_64_with_seed(key, *seed);
        match index.find_mut(hash, |id| segments.key(*id) == key) {
            Some(entry) => segments.mark_deleted(std::mem::replace(entry, id)),
            None => drop(index.insert_unique(hash, id, |id| xxh3_64_with_seed(segments.key(*id), *seed))),
        }
        if segments.open.rows == OPEN_ROWS_MAX || segments.open_bytes >= OPEN_BYTES_MAX {
            self.seal();
        }
    }

    /// Removes a row, if it exists.
    pub fn delete(&mut self, key: &[u8]) {
        let found = self.index.find_entry(xxh3_64_with_seed(key, self.seed), |id| self.segments.key(*id) == key);
        if let Ok(entry) = found {
            self.segments.mark_deleted(entry.remove().0);
        }
    }

    /// Whether [`Table::settle`] has nothing to do.
    #[must_use]
    pub fn is_settled(&self, now_ms: u64) -> bool {
        self.segments.open.rows == 0 && self.next_expiry().is_none_or(|next| next > now_ms)
    }

    /// No sealed row expires before this time.
    #[must_use]
    pub fn next_expiry(&self) -> Option<u64> {
        self.segments.sealed().filter_map(|(_, sealed)| sealed.next_expiry).min()
    }

    /// Seals the open rows and removes the rows that have expired at `now_ms`.
    pub fn settle(&mut self, now_ms: u64) {
        self.settle_with(now_ms, |_, _| {});
    }

    /// As [`Table::settle`], and passes the key and the expiry time of each row that it removes to `on_expired`.
    pub fn settle_with(&mut self, now_ms: u64, on_expired: impl FnMut(&[u8], u64)) {
        self.seal();
        self.remove_expired(now_ms, on_expired);
    }

    fn seal(&mut self) {
        let segments = &mut self.segments;
        if segments.open.rows > 0 {
            let sealed = Sealed::new(std::mem::take(&mut segments.open), std::mem::take(&mut segments.open_deleted));
            segments.slots[segments.open_slot] = Some(sealed);
            segments.open_slot = segments.free_slot();
            segments.open_bytes = 0;
        }
        if self.names.len() != self.decoder.names().len() {
            self.names = Arc::new(self.decoder.names().clone());
        }
    }

    /// Removes the sealed rows that have expired at `now_ms`.
    pub fn expire(&mut self, now_ms: u64) {
        self.remove_expired(now_ms, |_, _| {});
    }

    fn remove_expired(&mut self, now_ms: u64, mut on_expired: impl FnMut(&[u8], u64)) {
        for slot in 0..self.segments.slots.len() {
            let Some(sealed) = &mut self.segments.slots[slot] else { continue };
            if sealed.next_expiry.is_none_or(|next| next > now_ms) {
                continue;
            }
            let segment = sealed.segment.clone();
            let live = segment.expiries().filter(|(row, _)| sealed.is_live(*row));
            let (expired, rest): (Vec<_>, Vec<_>) = live.partition(|(_, expires_ms)| *expires_ms <= now_ms);
            sealed.next_expiry = rest.iter().map(|(_, expires_ms)| *expires_ms).min();
            for (row, expires_ms) in expired {
                self.delete(segment.keys.get(row));
                on_expired(segment.keys.get(row), expires_ms);
            }
        }
    }

    /// The sealed rows; call [`Table::settle`] first to include all rows.
    ///
    /// # Errors
    /// The name of a column of the plan that the table does not store, or stores without the documents that the plan
    /// needs.
    pub fn view<'p>(&self, plan: &'p Plan) -> Result<View, &'p str> {
        let live = self.segments.sealed().filter(|(_, sealed)| sealed.live > 0);
        let parts: Vec<_> = live.map(|(_, sealed)| (sealed.segment.clone(), sealed.deleted.clone())).collect();
        let mut sources = Vec::new();
        for (wanted, needs_documents) in plan.specs().zip(plan.needs_documents()) {
            let source = self.source(wanted).ok_or(wanted.name())?;
            let mut fields = parts.iter().filter_map(|(segment, _)| segment.field(source));
            let is_whole_value = matches!(wanted, ColumnSpec::Inferred(_)) && !wanted.is_field();
            let lacks_text = |field: &StoredField| field.lacks_documents() || (is_whole_value && field.has_misfits());
            if needs_documents && fields.any(lacks_text) {
                return Err(wanted.name());
            }
            sources.push(source);
        }
        Ok(View { parts, sources, names: self.names.clone() })
    }

    fn source(&self, wanted: &ColumnSpec) -> Option<Source> {
        let columns = self.decoder.columns();
        match columns.iter().position(|spec| spec.name() == wanted.name()) {
            _ if wanted.name() == KEY_COLUMN => Some(Source::Key),
            Some(index) => (columns[index] == *wanted).then_some(Source::Field(index)),
            None if self.decoder.has_all_fields() && matches!(wanted, ColumnSpec::Inferred(_)) => {
                Some(Source::Field(usize::MAX))
            }
            None => None,
        }
    }

    /// As [`Table::view`], without the rows of `keys` and those that have expired at `at_ms`. The table keeps them.
    ///
    /// # Errors
    /// As [`Table::view`].
    pub fn view_without<'p>(&self, plan: &'p Plan, keys: &[impl AsRef<[u8]>], at_ms: u64) -> Result<View, &'p str> {
        let mut slots = self.segments.slots.clone();
        for key in keys.iter().map(AsRef::as_ref) {
            let found = self.index.find(xxh3_64_with_seed(key, self.seed), |id| self.segments.key(*id) == key);
            if let Some((slot, row)) = found.map(|id| id.split())
                && let Some(sealed) = &mut slots[slot]
            {
                sealed.delete(row);
            }
        }
        for sealed in slots.iter_mut().flatten().filter(|sealed| sealed.next_expiry.is_some_and(|next| next <= at_ms)) {
            let segment = sealed.segment.clone();
            for (row, _) in segment.expiries().filter(|(_, expires_ms)| *expires_ms <= at_ms) {
                sealed.delete(row);
            }
        }
        let live = slots.into_iter().flatten().filter(|sealed| sealed.live > 0);
        Ok(View { parts: live.map(|sealed| (sealed.segment, sealed.deleted)).collect(), ..self.view(plan)? })
    }

    /// Whether [`Table::compact`] has something to do.
    #[must_use]
    pub fn needs_compaction(&self, is_idle: bool) -> bool {
        !self.compaction_inputs(is_idle).is_empty()
    }

    /// Rewrites one segment of which a third is deleted, or merges small ones; more eagerly if `is_idle`. Returns
    /// whether it did anything.
    pub fn compact(&mut self, is_idle: bool) -> bool {
        let inputs = self.compaction_inputs(is_idle);
        if inputs.is_empty() {
            return false;
        }
        let target = self.segments.free_slot();
        let mut merged = SegmentBuilder::default();
        for slot in inputs {
            let input = self.segments.slots[slot].take().expect("inputs are sealed");
            let rows: Vec<usize> = (0..input.segment.rows).filter(|row| input.is_live(*row)).collect();
            for (from, to) in rows.iter().zip(merged.rows..) {
                let hash = xxh3_64_with_seed(input.segment.keys.get(*from), self.seed);
                let entry = self.index.find_mut(hash, |id| *id == RowId::new(slot, *from));
                *entry.expect("live rows are indexed") = RowId::new(target, to);
            }
            merged.extend(&input.segment, &rows);
        }
        if merged.rows > 0 {
            self.segments.slots[target] = Some(Sealed::new(merged, Bitmap::default()));
        }
        if self.index.len() < self.index.capacity() / 4 {
            self.index.shrink_to_fit(|id| xxh3_64_with_seed(self.segments.key(*id), self.seed));
        }
        true
    }

    /// Size-tiered: a segment is rewritten only with enough smaller ones, so a row is copied a bounded number of times.
    fn compaction_inputs(&self, is_idle: bool) -> Vec<usize> {
        let is_sparse = |sealed: &Sealed| sealed.live * 3 <= sealed.segment.rows * 2;
        if let Some((slot, _)) = self.segments.sealed().find(|(_, sealed)| is_sparse(sealed)) {
            return vec![slot];
        }
        let is_small =
            |sealed: &Sealed| sealed.live <= CHUNK_ROWS / 2 && sealed.segment.memory() < SEGMENT_BYTES_MAX / 2;
        let mut small: Vec<(usize, &Sealed)> = self.segments.sealed().filter(|(_, sealed)| is_small(sealed)).collect();
        small.sort_by_key(|(_, sealed)| Reverse(sealed.live));
        let mut smaller: usize = small.iter().map(|(_, sealed)| sealed.live).sum();
        let first = small.iter().position(|(_, sealed)| {
            smaller -= sealed.live;
            if is_idle { sealed.live <= smaller * 4 } else { sealed.live * 3 <= smaller }
        });
        let mut rows = 0;
        let mut bytes = 0;
        let fits = |(_, sealed): &&(usize, &Sealed)| {
            rows += sealed.live;
            bytes += sealed.segment.memory();
            rows <= CHUNK_ROWS && bytes <= SEGMENT_BYTES_MAX
        };
        let inputs: Vec<usize> =
            small[first.unwrap_or(small.len())..].iter().take_while(fits).map(|(slot, _)| *slot).collect();
        if inputs.len() > 1 { inputs } else { Vec::new() }
    }

    /// Rows that are not deleted.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.index.len() as u64
    }

    /// Bytes of memory: columns, keys, index and delete bitmaps.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let sealed = self.segments.sealed().map(|(_, it)| it.segment.memory() + bitmap_bytes(it.deleted.as_deref()));
        (sealed.sum::<usize>() + self.segments.open.memory() + self.index.allocation_size()) as u64
    }
}
