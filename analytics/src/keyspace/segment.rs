//! Segment: the keys and fields of up to 65,536 rows.
//!
//! **Invariant.** A segment is immutable.

use super::{
    decode::{ColumnSpec, Datum, Decoder, Located, key_text},
    field::{Bitmap, ColumnBuilder, FieldBuilder, StoredField, bitmap_bytes, is_present},
    shapes::{Shape, Shapes},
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

    /// The value of a row of this kind, unless it is only a summary.
    #[must_use]
    pub fn readable(self, value: &[u8]) -> Option<&[u8]> {
        if self.is_summary() { None } else { Some(value) }
    }
}

/// The kinds of rows whose value cannot be read. A plain one is a malformed object.
const UNREAD_KINDS: [RowKind; 3] = [RowKind::Plain, RowKind::LargeHash, RowKind::LargeArray];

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
    hashes: Bitmap,
    /// In the order of [`UNREAD_KINDS`].
    unread: [Bitmap; 3],
    expiry: Option<ColumnBuilder>,
}

impl SegmentBuilder {
    /// Appends a row.
    pub fn push(&mut self, decoder: &mut Decoder, key: &[u8], value: &[u8], kind: RowKind) {
        let located = decoder.locate(kind.readable(value));
        self.push_located(decoder, key, &located, kind);
    }

    /// Appends the row that `decoder` has just located.
    #[inline]
    pub fn push_located(&mut self, decoder: &Decoder, key: &[u8], located: &Located<'_>, kind: RowKind) {
        let row = self.rows;
        let is_marked = |column: usize| kind == RowKind::Hash && matches!(decoder.columns()[column], ColumnSpec::Row);
        decoder.read_all(key, located, |column, datum| match datum {
            Datum::Value(kind, Cell::Text(text)) if is_marked(column) => {
                self.field(column).set(row, Datum::Value(kind, Cell::Text(&format!("{text}{HASH_MARK}"))));
            }
            _ => self.field(column).set(row, datum),
        });
        match kind {
            RowKind::Plain if located.is_malformed => self.unread[0].insert(row),
            RowKind::Plain => {}
            RowKind::Hash => self.hashes.insert(row),
            RowKind::LargeHash => self.unread[1].insert(row),
            RowKind::LargeArray => self.unread[2].insert(row),
        }
        self.keys.push(key);
        self.rows += 1;
    }

    /// Appends a row that has no key and no field.
    pub fn push_blank(&mut self) {
        self.keys.push(&[]);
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
        for (unread, from) in self.unread.iter_mut().zip(&segment.unread) {
            unread.extend(first, from.as_ref(), rows);
        }
        self.hashes.extend(first, segment.hashes.as_ref(), rows);
        let is_used = |column: &&Column| rows.iter().any(|row| is_present(column, *row));
        if let Some(expiry) = segment.expiry.as_ref().filter(is_used) {
            self.expiry().extend(first, expiry, rows);
        }
        rows.iter().for_each(|row| self.keys.push(segment.keys.get(*row)));
        self.rows += rows.len();
    }

    pub fn memory(&self) -> usize {
        let fields: usize = self.fields.iter().map(FieldBuilder::memory).sum();
        fields + self.expiry.as_ref().map_or(0, ColumnBuilder::memory) + self.keys.memory()
    }

    pub fn finish(self) -> Segment {
        let SegmentBuilder { rows, mut keys, fields, hashes, unread, expiry } = self;
        keys.bytes.shrink_to_fit();
        keys.ends.shrink_to_fit();
        let fields: Vec<StoredField> = fields.into_iter().map(|field| field.finish(rows)).collect();
        let hashes = hashes.finish(rows);
        let unread = unread.map(|rows_of_kind| rows_of_kind.finish(rows));
        let expiry = expiry.map(|column| column.finish(rows));
        let memory = fields.iter().map(StoredField::memory).sum::<usize>()
            + expiry.as_ref().map_or(0, Column::bytes)
            + unread.iter().map(|rows| bitmap_bytes(rows.as_ref())).sum::<usize>()
            + bitmap_bytes(hashes.as_ref())
            + keys.memory();
        Segment { rows, keys, fields, hashes, unread, expiry, memory, typed: Mutex::default() }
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
    hashes: Option<Selection>,
    /// In the order of [`UNREAD_KINDS`].
    unread: [Option<Selection>; 3],
    expiry: Option<Column>,
    memory: usize,
    /// Most recently used last. A converted column stays resident on a GPU only while it is here.
    typed: Mutex<Vec<TypedColumn>>,
}

impl Segment {
    pub fn live_rows(&self, deleted: Option<&Selection>) -> u64 {
        self.rows as u64 - deleted.map_or(0, Selection::count)
    }

    fn key_of(&self, row: usize) -> String {
        key_text(self.keys.get(row), &mut String::new()).to_owned()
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
            field.tally(deleted, &|row| self.key_of(row), shapes);
            if let Some(hashes) = &self.hashes {
                shapes.add_count(Shape::Cell, field.count_texts(hashes, deleted));
            }
        }
    }

    /// Adds the rows of this kind whose value cannot be read, and that are not deleted, to `shapes`.
    pub fn tally_unread(&self, kind: RowKind, deleted: Option<&Selection>, shape: Shape, shapes: &mut Shapes) {
        let rows = UNREAD_KINDS.iter().position(|other| *other == kind).and_then(|index| self.unread[index].as_ref());
        shapes.add_rows(shape, rows, deleted, &|row| self.key_of(row));
    }

    /// The rows whose value cannot be read, each with its kind.
    pub fn unread_rows(&self) -> impl Iterator<Item = (usize, RowKind)> {
        let of_kinds = self.unread.iter().zip(UNREAD_KINDS);
        of_kinds.flat_map(|(rows, kind)| rows.iter().flat_map(Selection::iter).map(move |row| (row, kind)))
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
