//! Segment: the keys and fields of up to 65,536 rows.
//!
//! **Invariant.** A segment is immutable.

use super::{
    decode::{ColumnSpec, Datum, Decoder, key_text},
    field::{Bitmap, ColumnBuilder, FieldBuilder, StoredField, bitmap_bytes, count_live, is_present},
    shapes::{Shape, Shapes, beginning, classify},
    star::HASH_MARK,
};
use crate::{
    chunk::{Cell, Chunk, Column, Selection},
    value::{Value, ValueType},
};
use std::sync::{Mutex, MutexGuard};

/// Typed columns that a segment caches, unless one query has more.
const TYPED_COLUMNS_MAX: usize = 64;

/// How the value of a row is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RowKind {
    /// As JSON, or as its schema says.
    Plain,
    /// As the JSON object of a hash. Its strings are typed as the cells of delimited text are.
    Hash,
    /// Not at all: it is the summary of a large hash, which may have any field.
    LargeHash,
    /// Not at all: it is the summary of another large collection.
    LargeArray,
}

impl RowKind {
    /// Whether the value is only a summary.
    #[must_use]
    pub fn is_summary(self) -> bool {
        matches!(self, RowKind::LargeHash | RowKind::LargeArray)
    }
}

/// Where a column of a query comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Key,
    /// The field with this index in the decoder. An index beyond the segment's fields is absent in every row.
    Field(usize),
}

/// The keys of a segment, concatenated.
#[derive(Debug, Default)]
pub struct Keys {
    bytes: Vec<u8>,
    ends: Vec<u32>,
}

impl Keys {
    fn push(&mut self, key: &[u8]) {
        self.bytes.extend_from_slice(key);
        self.ends.push(u32::try_from(self.bytes.len()).expect("the keys of one segment are shorter than 4 GiB"));
    }

    pub fn get(&self, row: usize) -> &[u8] {
        let start = row.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        &self.bytes[start as usize..self.ends[row] as usize]
    }

    fn memory(&self) -> usize {
        self.bytes.capacity() + self.ends.capacity() * 4
    }
}

/// The rows of a segment that is not sealed yet.
#[derive(Debug, Default)]
pub struct SegmentBuilder {
    pub rows: usize,
    pub keys: Keys,
    fields: Vec<FieldBuilder>,
    not_json: Bitmap,
    /// Small and large ones.
    hashes: Bitmap,
    /// The beginning of the key of each row whose value is a summary.
    summaries: Option<ColumnBuilder>,
    expiry: Option<ColumnBuilder>,
}

impl SegmentBuilder {
    /// Appends a row. Either all rows of a segment keep their key or none does.
    pub fn push(&mut self, decoder: &mut Decoder, key: &[u8], value: &[u8], keeps_key: bool) {
        let row = self.rows;
        let is_valid = decoder.decode(key, value, |column, datum| self.field(column).set(row, datum));
        if !is_valid {
            self.not_json.insert(row);
        }
        if keeps_key {
            self.keys.push(key);
        }
        self.rows += 1;
    }

    /// As [`SegmentBuilder::push`], for a row of any kind.
    #[inline]
    pub fn push_as(&mut self, decoder: &mut Decoder, key: &[u8], value: &[u8], kind: RowKind, keeps_key: bool) {
        if kind == RowKind::Plain {
            return self.push(decoder, key, value, keeps_key);
        }
        if kind.is_summary() {
            self.decode_summary(decoder, key);
        } else {
            self.decode_hash(decoder, key, value);
        }
        if kind != RowKind::LargeArray {
            self.hashes.insert(self.rows);
        }
        if keeps_key {
            self.keys.push(key);
        }
        self.rows += 1;
    }

    fn decode_hash(&mut self, decoder: &mut Decoder, key: &[u8], value: &[u8]) {
        let row = self.rows;
        let star = decoder.columns().iter().position(|column| matches!(column, ColumnSpec::Row));
        decoder.decode(key, value, |column, datum| match datum {
            Datum::Value(kind, Cell::Text(text)) if star == Some(column) => {
                self.field(column).set(row, Datum::Value(kind, Cell::Text(&format!("{text}{HASH_MARK}"))));
            }
            _ => self.field(column).set(row, datum),
        });
    }

    /// Only the columns that come from the key get a value.
    fn decode_summary(&mut self, decoder: &mut Decoder, key: &[u8]) {
        let row = self.rows;
        decoder.decode(key, &[], |column, datum| self.field(column).set(row, datum));
        self.summaries().set(row, Cell::Text(beginning(key_text(key, &mut String::new()))));
    }

    fn summaries(&mut self) -> &mut ColumnBuilder {
        self.summaries.get_or_insert_with(|| ColumnBuilder::new(ValueType::Text))
    }

    /// Appends a row that has no key and no field.
    pub fn push_blank(&mut self, keeps_key: bool) {
        if keeps_key {
            self.keys.push(&[]);
        }
        self.rows += 1;
    }

    /// Sets the expiry of the last row.
    pub fn set_expiry(&mut self, expires_ms: u64) {
        let row = self.rows - 1;
        self.expiry().set(row, Cell::Pattern(expires_ms.min(i64::MAX.cast_unsigned())));
    }

    fn expiry(&mut self) -> &mut ColumnBuilder {
        self.expiry.get_or_insert_with(|| ColumnBuilder::new(ValueType::I64))
    }

    #[inline]
    fn field(&mut self, index: usize) -> &mut FieldBuilder {
        if self.fields.len() <= index {
            self.fields.resize_with(index + 1, FieldBuilder::default);
        }
        &mut self.fields[index]
    }

    /// Appends `rows` of another segment.
    pub fn extend(&mut self, segment: &Segment, rows: &[usize]) {
        let first = self.rows;
        for (index, from) in segment.fields.iter().enumerate() {
            self.field(index).extend(first, from, rows);
        }
        self.not_json.extend(first, segment.not_json.as_ref(), rows);
        self.hashes.extend(first, segment.hashes.as_ref(), rows);
        let is_used = |column: &&Column| rows.iter().any(|row| is_present(column, *row));
        if let Some(summaries) = segment.summaries.as_ref().filter(is_used) {
            self.summaries().extend(first, summaries, rows);
        }
        if let Some(expiry) = segment.expiry.as_ref().filter(is_used) {
            self.expiry().extend(first, expiry, rows);
        }
        rows.iter().for_each(|row| self.keys.push(segment.keys.get(*row)));
        self.rows += rows.len();
    }

    pub fn memory(&self) -> usize {
        let fields: usize = self.fields.iter().map(FieldBuilder::memory).sum();
        let others: usize = self.expiry.iter().chain(&self.summaries).map(ColumnBuilder::memory).sum();
        fields + others + self.keys.memory()
    }

    pub fn finish(self) -> Segment {
        let SegmentBuilder { rows, mut keys, fields, not_json, hashes, summaries, expiry } = self;
        keys.bytes.shrink_to_fit();
        keys.ends.shrink_to_fit();
        let fields: Vec<StoredField> = fields.into_iter().map(|field| field.finish(rows)).collect();
        let not_json = not_json.finish(rows);
        let hashes = hashes.finish(rows);
        let summaries = summaries.map(|column| column.finish(rows));
        let expiry = expiry.map(|column| column.finish(rows));
        let memory = fields.iter().map(StoredField::memory).sum::<usize>()
            + expiry.as_ref().map_or(0, Column::bytes)
            + summaries.as_ref().map_or(0, Column::bytes)
            + bitmap_bytes(not_json.as_ref())
            + bitmap_bytes(hashes.as_ref())
            + keys.memory();
        Segment { rows, keys, fields, not_json, hashes, summaries, expiry, memory, typed: Mutex::default() }
    }
}

/// A field in the type that a query wanted.
#[derive(Debug)]
struct TypedColumn {
    source: Source,
    kind: ValueType,
    column: Column,
    /// Bytes that it does not share with the segment.
    memory: usize,
}

#[derive(Debug)]
pub struct Segment {
    pub rows: usize,
    pub keys: Keys,
    fields: Vec<StoredField>,
    not_json: Option<Selection>,
    hashes: Option<Selection>,
    summaries: Option<Column>,
    expiry: Option<Column>,
    memory: usize,
    /// Most recently used last. A converted column stays resident on a GPU only while it is here.
    typed: Mutex<Vec<TypedColumn>>,
}

impl Segment {
    pub fn live_rows(&self, deleted: Option<&Selection>) -> u64 {
        self.rows as u64 - deleted.map_or(0, Selection::count)
    }

    pub fn not_json(&self, deleted: Option<&Selection>) -> u64 {
        self.not_json.as_ref().map_or(0, |rows| count_live(rows, deleted))
    }

    /// `None` for the key, and for a field that no row has.
    pub fn field(&self, source: Source) -> Option<&StoredField> {
        match source {
            Source::Key => None,
            Source::Field(index) => self.fields.get(index),
        }
    }

    /// Adds the rows that are not deleted to `shapes`.
    pub fn tally(&self, source: Source, deleted: Option<&Selection>, shapes: &mut Shapes) {
        if source == Source::Key {
            shapes.add_count(Shape::Text, self.live_rows(deleted));
        } else if let Some(field) = self.field(source) {
            field.tally(deleted, shapes);
            if let Some(hashes) = &self.hashes {
                shapes.add_count(Shape::Cell, field.count_texts(hashes, deleted));
            }
        }
    }

    /// Adds the keys of the summaries that are not deleted to `shapes`, as texts.
    pub fn tally_summaries(&self, deleted: Option<&Selection>, shapes: &mut Shapes) {
        let Some(summaries) = &self.summaries else { return };
        for class in classify(summaries, |_| Shape::Text) {
            class.tally(deleted, shapes);
        }
    }

    pub fn is_large_hash(&self, row: usize) -> bool {
        let is_summary = self.summaries.as_ref().is_some_and(|summaries| is_present(summaries, row));
        is_summary && self.hashes.as_ref().is_some_and(|hashes| hashes.contains(row))
    }

    /// These columns with these types. Values that do not convert are missing, and so are the keys of `deleted`.
    pub fn chunk(&self, wanted: &[(Source, ValueType)], deleted: Option<&Selection>) -> Chunk {
        let columns = wanted.iter().map(|(source, kind)| match source {
            // Caching it would double the memory of the segment.
            Source::Key => self.key_column(deleted),
            Source::Field(_) => self.typed_column(*source, *kind),
        });
        let chunk = Chunk::new(0, self.rows, columns.collect());
        let mut cache = self.cache();
        let excess = cache.len().saturating_sub(TYPED_COLUMNS_MAX.max(wanted.len()));
        cache.drain(..excess);
        chunk
    }

    fn cache(&self) -> MutexGuard<'_, Vec<TypedColumn>> {
        self.typed.lock().expect("nothing panics under the lock")
    }

    fn typed_column(&self, source: Source, kind: ValueType) -> Column {
        let find = |cache: &mut [TypedColumn]| {
            let index = cache.iter().position(|cached| cached.source == source && cached.kind == kind)?;
            cache[index..].rotate_left(1);
            cache.last().map(|cached| cached.column.clone())
        };
        if let Some(column) = find(self.cache().as_mut_slice()) {
            return column;
        }
        let (column, memory) = match self.field(source) {
            Some(field) => field.column(kind, self.rows),
            None => StoredField::default().column(kind, self.rows),
        };
        let mut cache = self.cache();
        // Another query may have converted it meanwhile.
        if let Some(column) = find(cache.as_mut_slice()) {
            return column;
        }
        cache.push(TypedColumn { source, kind, column: column.clone(), memory });
        column
    }

    fn key_column(&self, deleted: Option<&Selection>) -> Column {
        let mut built = ColumnBuilder::new(ValueType::Text);
        let mut scratch = String::new();
        for row in (0..self.rows).filter(|row| deleted.is_none_or(|deleted| !deleted.contains(*row))) {
            built.set(row, Cell::Text(key_text(self.keys.get(row), &mut scratch)));
        }
        built.finish(self.rows)
    }

    /// The earliest expiry of any row, deleted ones included.
    pub fn first_expiry(&self) -> Option<u64> {
        self.expiry.as_ref().and_then(|column| Value::pattern(&column.zone().min))
    }

    /// The rows that expire, with the time.
    pub fn expiries(&self) -> impl Iterator<Item = (usize, u64)> {
        self.expiry.iter().flat_map(Column::present_patterns)
    }

    pub fn memory(&self) -> usize {
        self.memory + self.cache().iter().map(|cached| cached.memory).sum::<usize>()
    }
}
