//! Segment: up to 65,536 rows, with one column for each type that occurs in a field.
//!
//! **Invariant.** A segment is immutable. A row has a value in at most one of the columns of a field.

use super::{
    TypeCounts,
    decode::{Datum, Decoder, key_text},
    types::{TextClasses, classify},
};
use crate::{
    chunk::{Cell, Chunk, Column, Selection},
    intern::TextInterner,
    number::Number,
    result::text_of,
    timestamp,
    value::{Value, ValueType},
};
use std::sync::{Mutex, OnceLock};

/// Typed chunks that a segment caches.
const PROJECTIONS_MAX: usize = 8;

/// Where a column of a query comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Key,
    /// The field with this index in the decoder. An index beyond the segment's fields is absent in every row.
    Field(usize),
}

/// A growable bitmap.
#[derive(Debug, Default)]
pub struct Bitmap(Vec<u64>);

impl Bitmap {
    #[inline]
    pub fn insert(&mut self, row: usize) {
        if self.0.len() <= row / 64 {
            self.0.resize(row / 64 + 1, 0);
        }
        self.0[row / 64] |= 1 << (row % 64);
    }

    fn into_selection(mut self, rows: usize) -> Selection {
        self.0.resize(rows.div_ceil(64), 0);
        self.0.shrink_to_fit();
        Selection::of_words(self.0, rows).expect("only existing rows are inserted")
    }

    /// `None` if no bit is set.
    pub fn finish(self, rows: usize) -> Option<Selection> {
        (!self.0.is_empty()).then(|| self.into_selection(rows))
    }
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

/// Values of one type, at ascending rows; the rows in between are missing.
#[derive(Debug)]
struct ColumnBuilder {
    kind: ValueType,
    patterns: Vec<u64>,
    codes: Vec<u32>,
    texts: TextInterner,
    present: Bitmap,
}

impl ColumnBuilder {
    fn new(kind: ValueType) -> ColumnBuilder {
        let (patterns, codes, texts, present) = Default::default();
        ColumnBuilder { kind, patterns, codes, texts, present }
    }

    #[inline]
    fn set(&mut self, row: usize, cell: Cell<'_>) {
        match cell {
            Cell::Missing => {}
            Cell::Pattern(pattern) => {
                self.patterns.resize(row, 0);
                self.patterns.push(pattern);
                self.present.insert(row);
            }
            Cell::Text(text) => {
                let code = self.texts.intern(text);
                self.set_code(row, code);
            }
        }
    }

    #[inline]
    fn set_code(&mut self, row: usize, code: u32) {
        self.codes.resize(row, 0);
        self.codes.push(code);
        self.present.insert(row);
    }

    /// Copies `rows` of `column` to consecutive rows from `first` on.
    fn extend(&mut self, first: usize, column: &Column, rows: &[usize]) {
        let patterns = patterns_of(column);
        let present = rows.iter().zip(first..).filter(|(from, _)| is_present(column, **from));
        let Some((dictionary, _)) = column.dictionary() else {
            return present.for_each(|(from, to)| self.set(to, Cell::Pattern(patterns[*from])));
        };
        let mut codes = vec![None; dictionary.len()];
        for (from, to) in present {
            let old = patterns[*from] as usize;
            let code = *codes[old].get_or_insert_with(|| self.texts.intern(dictionary.get(old)));
            self.set_code(to, code);
        }
    }

    fn finish(mut self, rows: usize) -> Column {
        let present = self.present.into_selection(rows);
        if self.kind == ValueType::Text {
            self.codes.resize(rows, 0);
            return Column::of_codes(self.texts.texts(), &self.codes, present);
        }
        self.patterns.resize(rows, 0);
        Column::of_patterns(self.kind, self.patterns, present)
    }

    fn memory(&self) -> usize {
        self.patterns.capacity() * 8 + self.codes.capacity() * 4 + self.texts.texts().bytes() * 2
    }
}

fn patterns_of(column: &Column) -> Vec<u64> {
    let mut patterns = vec![0; column.rows()];
    column.patterns(0, &mut patterns);
    patterns
}

fn is_present(column: &Column, row: usize) -> bool {
    column.present().is_none_or(|present| present.contains(row))
}

#[derive(Debug, Default)]
struct FieldBuilder {
    columns: Vec<ColumnBuilder>,
    others: Bitmap,
    nulls: Bitmap,
}

impl FieldBuilder {
    #[inline]
    fn column(&mut self, kind: ValueType) -> &mut ColumnBuilder {
        let index = self.columns.iter().position(|column| column.kind == kind).unwrap_or_else(|| {
            self.columns.push(ColumnBuilder::new(kind));
            self.columns.len() - 1
        });
        &mut self.columns[index]
    }
}

/// The rows of a segment that is not sealed yet.
#[derive(Debug, Default)]
pub struct SegmentBuilder {
    pub rows: usize,
    pub keys: Keys,
    fields: Vec<FieldBuilder>,
    not_json: Bitmap,
    expiry: Option<ColumnBuilder>,
}

impl SegmentBuilder {
    /// Appends a row. Either all rows of a segment keep their key or none does.
    pub fn push(&mut self, decoder: &mut Decoder, key: &[u8], value: &[u8], keeps_key: bool) {
        let row = self.rows;
        let is_valid = decoder.decode(key, value, |column, datum| {
            let field = self.field(column);
            match datum {
                Datum::Null => field.nulls.insert(row),
                Datum::Other => field.others.insert(row),
                Datum::Value(kind, cell) => field.column(kind).set(row, cell),
            }
        });
        if !is_valid {
            self.not_json.insert(row);
        }
        if keeps_key {
            self.keys.push(key);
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
        let copy = |from: &Option<Selection>, to: &mut Bitmap| {
            let Some(from) = from else { return };
            rows.iter().zip(first..).filter(|(row, _)| from.contains(**row)).for_each(|(_, row)| to.insert(row));
        };
        let is_used = |column: &&Column| rows.iter().any(|row| is_present(column, *row));
        for (index, from) in segment.fields.iter().enumerate() {
            let to = self.field(index);
            for column in from.columns.iter().filter(is_used) {
                to.column(column.kind()).extend(first, column, rows);
            }
            copy(&from.others, &mut to.others);
            copy(&from.nulls, &mut to.nulls);
        }
        copy(&segment.not_json, &mut self.not_json);
        if let Some(expiry) = segment.expiry.as_ref().filter(is_used) {
            self.expiry().extend(first, expiry, rows);
        }
        rows.iter().for_each(|row| self.keys.push(segment.keys.get(*row)));
        self.rows += rows.len();
    }

    pub fn memory(&self) -> usize {
        let columns = self.fields.iter().flat_map(|field| &field.columns).chain(&self.expiry);
        columns.map(ColumnBuilder::memory).sum::<usize>() + self.keys.memory()
    }

    pub fn finish(self) -> Segment {
        let SegmentBuilder { rows, mut keys, fields, not_json, expiry } = self;
        keys.bytes.shrink_to_fit();
        keys.ends.shrink_to_fit();
        let finish = |field: FieldBuilder| StoredField {
            columns: field.columns.into_iter().map(|column| column.finish(rows)).collect(),
            others: field.others.finish(rows),
            nulls: field.nulls.finish(rows),
            classes: OnceLock::new(),
        };
        let fields: Vec<StoredField> = fields.into_iter().map(finish).collect();
        let not_json = not_json.finish(rows);
        let expiry = expiry.map(|column| column.finish(rows));
        let memory = fields.iter().map(StoredField::memory).sum::<usize>()
            + expiry.as_ref().map_or(0, Column::bytes)
            + bitmap_bytes(not_json.as_ref())
            + keys.memory();
        Segment { rows, keys, fields, not_json, expiry, memory, projections: Mutex::default() }
    }
}

pub fn bitmap_bytes(bitmap: Option<&Selection>) -> usize {
    bitmap.map_or(0, |bitmap| bitmap.words().len() * 8)
}

#[derive(Debug)]
struct StoredField {
    columns: Vec<Column>,
    others: Option<Selection>,
    nulls: Option<Selection>,
    /// Of the text column; computed on first use.
    classes: OnceLock<TextClasses>,
}

/// The values of `columns` as one column of `kind`; no two of them have a value in the same row. What does not convert
/// is missing.
pub fn convert(columns: &[Column], kind: ValueType, rows: usize) -> Column {
    let mut patterns = vec![0; rows];
    let mut present = Selection::none(rows);
    let mut texts = TextInterner::default();
    for column in columns {
        let mut from_text = |text: &str| match kind {
            ValueType::Text => Some(u64::from(texts.intern(text))),
            ValueType::Timestamp => timestamp::parse(text).map(i64::cast_unsigned),
            _ => Number::parse(text)?.pattern(kind),
        };
        let entries = column.dictionary().into_iter().flat_map(|(dictionary, _)| dictionary.iter());
        let entries: Vec<Option<u64>> = entries.map(&mut from_text).collect();
        for (row, pattern) in column.present_patterns() {
            let converted = match (column.kind(), kind) {
                (ValueType::Text, _) => entries[pattern as usize],
                (from, ValueType::Text) => from_text(&text_of(&Value::of_pattern(from, pattern))),
                (ValueType::I64, ValueType::F64) => Some((pattern.cast_signed() as f64).to_bits()),
                (from, to) => (from == to).then_some(pattern),
            };
            if let Some(converted) = converted {
                patterns[row] = converted;
                present.insert(row);
            }
        }
    }
    match kind {
        ValueType::Text => {
            Column::of_codes(texts.texts(), &patterns.iter().map(|it| *it as u32).collect::<Vec<_>>(), present)
        }
        kind => Column::of_patterns(kind, patterns, present),
    }
}

impl StoredField {
    fn column(&self, kind: ValueType) -> Option<&Column> {
        self.columns.iter().find(|column| column.kind() == kind)
    }

    fn memory(&self) -> usize {
        let columns = self.columns.iter().map(|column| column.bytes() + size_of::<Column>());
        let bitmaps = bitmap_bytes(self.others.as_ref()) + bitmap_bytes(self.nulls.as_ref());
        size_of::<StoredField>() + columns.sum::<usize>() + bitmaps
    }
}

/// A cached typed chunk.
#[derive(Debug)]
struct TypedChunk {
    columns: Vec<(Source, ValueType)>,
    chunk: Chunk,
    /// Bytes that it does not share with the segment.
    memory: usize,
}

#[derive(Debug)]
pub struct Segment {
    pub rows: usize,
    pub keys: Keys,
    fields: Vec<StoredField>,
    not_json: Option<Selection>,
    expiry: Option<Column>,
    memory: usize,
    /// Most recently used last. Reusing a chunk is what keeps its columns resident on a GPU.
    projections: Mutex<Vec<TypedChunk>>,
}

impl Segment {
    /// Rows in `rows` (`None`: all) that are not deleted.
    fn count(&self, rows: Option<&Selection>, deleted: Option<&Selection>) -> u64 {
        match (rows, deleted) {
            (Some(rows), Some(deleted)) => {
                rows.words().iter().zip(deleted.words()).map(|(row, gone)| u64::from((row & !gone).count_ones())).sum()
            }
            (Some(rows), None) => rows.count(),
            (None, deleted) => self.rows as u64 - deleted.map_or(0, Selection::count),
        }
    }

    pub fn live_rows(&self, deleted: Option<&Selection>) -> u64 {
        self.count(None, deleted)
    }

    pub fn not_json(&self, deleted: Option<&Selection>) -> u64 {
        self.not_json.as_ref().map_or(0, |rows| self.count(Some(rows), deleted))
    }

    pub fn type_counts(&self, source: Source, deleted: Option<&Selection>) -> TypeCounts {
        let field = match source {
            Source::Key => return TypeCounts { texts: self.live_rows(deleted), ..TypeCounts::default() },
            Source::Field(index) => self.fields.get(index),
        };
        let Some(field) = field else { return TypeCounts::default() };
        let values = |kind| field.column(kind).map_or(0, |column| self.count(column.present(), deleted));
        let marked = |rows: &Option<Selection>| rows.as_ref().map_or(0, |rows| self.count(Some(rows), deleted));
        let classes = field.classes.get_or_init(|| field.column(ValueType::Text).map(classify).unwrap_or_default());
        let texts = TypeCounts::of_texts(values(ValueType::Text), classes, |rows| self.count(Some(rows), deleted));
        TypeCounts {
            integers: values(ValueType::I64),
            floats: values(ValueType::F64),
            booleans: values(ValueType::Bool),
            timestamps: values(ValueType::Timestamp) + texts.timestamps,
            others: marked(&field.others),
            nulls: marked(&field.nulls),
            ..texts
        }
    }

    /// These columns with these types. Values that do not convert are missing.
    pub fn chunk(&self, wanted: &[(Source, ValueType)]) -> Chunk {
        let cache = || self.projections.lock().expect("nothing panics under the lock");
        {
            let mut cache = cache();
            if let Some(index) = cache.iter().position(|cached| cached.columns == wanted) {
                let chunk = cache[index].chunk.clone();
                cache[index..].rotate_left(1);
                return chunk;
            }
        }
        let (columns, sizes): (Vec<Column>, Vec<usize>) = wanted.iter().map(|column| self.column(*column)).unzip();
        let chunk = Chunk::new(0, self.rows, columns);
        // A key column would double the memory of the segment.
        if wanted.iter().all(|(source, _)| *source != Source::Key) {
            let mut cache = cache();
            if cache.len() == PROJECTIONS_MAX {
                cache.remove(0);
            }
            cache.push(TypedChunk { columns: wanted.to_vec(), chunk: chunk.clone(), memory: sizes.iter().sum() });
        }
        chunk
    }

    /// A typed column, and the bytes that it does not share with the segment.
    fn column(&self, (source, kind): (Source, ValueType)) -> (Column, usize) {
        let mut built = ColumnBuilder::new(kind);
        let column = match source {
            Source::Key => {
                let mut scratch = String::new();
                (0..self.rows).for_each(|row| built.set(row, Cell::Text(key_text(self.keys.get(row), &mut scratch))));
                built.finish(self.rows)
            }
            Source::Field(index) => match self.fields.get(index).map_or(&[][..], |field| &field.columns) {
                [stored] if stored.kind() == kind => return (stored.clone(), bitmap_bytes(stored.present())),
                columns => convert(columns, kind, self.rows),
            },
        };
        let bytes = column.bytes();
        (column, bytes)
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
        let cache = self.projections.lock().expect("nothing panics under the lock");
        self.memory + cache.iter().map(|cached| cached.memory).sum::<usize>()
    }
}
