//! Field storage: the values of one field in up to 65,536 rows, with one column for each type that occurs.
//!
//! **Invariant.** A row has a value in at most one of the columns of a field, or is a document, a misfit or null.

use super::{
    decode::Datum,
    shapes::{Class, PlaceOf, Shape, Shapes, beginning, classify},
};
use crate::{
    chunk::{Cell, Column, Selection},
    intern::TextInterner,
    number::Number,
    result::text_of,
    timestamp,
    value::{Value, ValueType},
};
use std::sync::OnceLock;

/// What stands for an array or an object whose text is not kept. Neither is valid JSON.
const PLACEHOLDERS: [&str; 2] = ["[", "{"];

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

    /// Copies `rows` of `from` to consecutive rows from `first` on.
    pub fn extend(&mut self, first: usize, from: Option<&Selection>, rows: &[usize]) {
        let Some(from) = from else { return };
        for (row, to) in rows.iter().zip(first..) {
            if from.contains(*row) {
                self.insert(to);
            }
        }
    }

    /// `None` if no bit is set.
    pub fn finish(self, rows: usize) -> Option<Selection> {
        (!self.0.is_empty()).then(|| self.into_selection(rows))
    }
}

pub fn bitmap_bytes(bitmap: Option<&Selection>) -> usize {
    bitmap.map_or(0, |bitmap| bitmap.words().len() * 8)
}

/// Values of one type, at ascending rows; the rows in between are missing.
#[derive(Debug)]
pub struct ColumnBuilder {
    kind: ValueType,
    patterns: Vec<u64>,
    codes: Vec<u32>,
    texts: TextInterner,
    present: Bitmap,
}

impl ColumnBuilder {
    pub fn new(kind: ValueType) -> ColumnBuilder {
        let (patterns, codes, texts, present) = Default::default();
        ColumnBuilder { kind, patterns, codes, texts, present }
    }

    #[inline]
    pub fn set(&mut self, row: usize, cell: Cell<'_>) {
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
    pub fn extend(&mut self, first: usize, column: &Column, rows: &[usize]) {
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

    pub fn finish(mut self, rows: usize) -> Column {
        let present = self.present.into_selection(rows);
        if self.kind == ValueType::Text {
            self.codes.resize(rows, 0);
            return Column::of_codes(self.texts.texts(), &self.codes, present);
        }
        self.patterns.resize(rows, 0);
        Column::of_patterns(self.kind, self.patterns, present)
    }

    pub fn memory(&self) -> usize {
        self.patterns.capacity() * 8 + self.codes.capacity() * 4 + self.texts.texts().bytes() * 2
    }
}

fn patterns_of(column: &Column) -> Vec<u64> {
    let mut patterns = vec![0; column.rows()];
    column.patterns(0, &mut patterns);
    patterns
}

pub fn is_present(column: &Column, row: usize) -> bool {
    column.present().is_none_or(|present| present.contains(row))
}

/// The texts that a field keeps beside its scalars.
#[derive(Clone, Copy)]
enum Aside {
    /// Arrays and objects, or one of [`PLACEHOLDERS`].
    Documents,
    /// Examples of values that do not convert.
    Misfits,
    /// Examples of values that lost digits.
    Rounded,
    /// The digits of each [`Datum::Whole`].
    Wholes,
}

#[derive(Debug, Default)]
pub struct FieldBuilder {
    columns: Vec<ColumnBuilder>,
    /// Indexed by [`Aside`].
    asides: [Option<Box<ColumnBuilder>>; 4],
    /// The rows with a null, and those with an ambiguous value.
    marks: [Bitmap; 2],
}

impl FieldBuilder {
    /// Sets a row after all rows that were set before.
    #[inline]
    pub fn set(&mut self, row: usize, datum: Datum<'_>) {
        match datum {
            Datum::Value(kind, cell) => self.column(kind).set(row, cell),
            Datum::Null => self.marks[0].insert(row),
            Datum::Ambiguous => self.marks[1].insert(row),
            Datum::Document(text) => self.aside(Aside::Documents as usize).set(row, Cell::Text(text)),
            Datum::Misfit(text) => self.aside(Aside::Misfits as usize).set(row, Cell::Text(beginning(text))),
            Datum::Whole(number) => self.aside(Aside::Wholes as usize).set(row, Cell::Text(&number.to_string())),
            Datum::Rounded(kind, pattern, text) => {
                self.column(kind).set(row, Cell::Pattern(pattern));
                self.aside(Aside::Rounded as usize).set(row, Cell::Text(beginning(text)));
            }
        }
    }

    #[inline]
    fn column(&mut self, kind: ValueType) -> &mut ColumnBuilder {
        let index = self.columns.iter().position(|column| column.kind == kind).unwrap_or_else(|| {
            self.columns.push(ColumnBuilder::new(kind));
            self.columns.len() - 1
        });
        &mut self.columns[index]
    }

    fn aside(&mut self, index: usize) -> &mut ColumnBuilder {
        self.asides[index].get_or_insert_with(|| Box::new(ColumnBuilder::new(ValueType::Text)))
    }

    /// Copies `rows` of `from` to consecutive rows from `first` on.
    pub fn extend(&mut self, first: usize, from: &StoredField, rows: &[usize]) {
        let is_used = |column: &&Column| rows.iter().any(|row| is_present(column, *row));
        for column in from.columns.iter().filter(is_used) {
            self.column(column.kind()).extend(first, column, rows);
        }
        for (index, aside) in from.asides.iter().enumerate() {
            if let Some(column) = aside.as_deref().filter(is_used) {
                self.aside(index).extend(first, column, rows);
            }
        }
        for (marked, from) in self.marks.iter_mut().zip(&from.marks) {
            marked.extend(first, from.as_ref(), rows);
        }
    }

    pub fn memory(&self) -> usize {
        let asides = self.asides.iter().filter_map(Option::as_deref);
        self.columns.iter().chain(asides).map(ColumnBuilder::memory).sum()
    }

    pub fn finish(self, rows: usize) -> StoredField {
        let documents = self.asides[Aside::Documents as usize].as_ref();
        let lacks_documents = documents.is_some_and(|it| PLACEHOLDERS.iter().any(|text| it.texts.find(text).is_some()));
        StoredField {
            lacks_documents,
            columns: self.columns.into_iter().map(|column| column.finish(rows)).collect(),
            asides: self.asides.map(|aside| aside.map(|column| Box::new(column.finish(rows)))),
            marks: self.marks.map(|marked| marked.finish(rows)),
            classes: OnceLock::new(),
        }
    }
}

#[derive(Debug, Default)]
pub struct StoredField {
    columns: Vec<Column>,
    /// Indexed by [`Aside`].
    asides: [Option<Box<Column>>; 4],
    /// The rows with a null, and those with an ambiguous value.
    marks: [Option<Selection>; 2],
    /// Computed on first use.
    classes: OnceLock<Vec<Class>>,
    lacks_documents: bool,
}

impl From<Column> for StoredField {
    fn from(column: Column) -> StoredField {
        StoredField { columns: vec![column], ..StoredField::default() }
    }
}

impl StoredField {
    fn aside(&self, aside: Aside) -> Option<&Column> {
        self.asides[aside as usize].as_deref()
    }

    /// Adds the rows that are not deleted to `shapes`.
    pub fn tally(&self, deleted: Option<&Selection>, place_of: PlaceOf<'_>, shapes: &mut Shapes) {
        for class in self.classes.get_or_init(|| self.classify()) {
            class.tally(deleted, place_of, shapes);
        }
        let [nulls, ambiguous] = &self.marks;
        shapes.add_count(Shape::Null, nulls.as_ref().map_or(0, |rows| count_live(rows, deleted)));
        shapes.add_rows(Shape::Ambiguous, ambiguous.as_ref(), deleted, place_of);
    }

    /// Sets the entry of each row that has a value to what `map` makes of that value.
    pub fn map_values<T: Copy>(&self, out: &mut [T], map: impl Fn(Datum<'_>) -> T) {
        for column in &self.columns {
            map_column(column, out, |cell| map(Datum::Value(column.kind(), cell)));
        }
        for aside in [Aside::Documents, Aside::Misfits, Aside::Wholes] {
            let Some(column) = self.aside(aside) else { continue };
            map_column(column, out, |cell| match (aside, cell) {
                (Aside::Documents, Cell::Text(text)) => map(Datum::Document(text)),
                (Aside::Wholes, Cell::Text(digits)) => map(digits.parse().map_or(Datum::Null, Datum::Whole)),
                _ => map(Datum::Misfit("")),
            });
        }
    }

    /// How many of `rows` are not deleted, and have a string.
    pub fn count_texts(&self, rows: &Selection, deleted: Option<&Selection>) -> u64 {
        let Some(column) = self.columns.iter().find(|column| column.kind() == ValueType::Text) else { return 0 };
        let mut texts = rows.clone();
        if let Some(present) = column.present() {
            for (word, mask) in texts.words_mut().iter_mut().zip(present.words()) {
                *word &= mask;
            }
        }
        count_live(&texts, deleted)
    }

    fn classify(&self) -> Vec<Class> {
        let mut classes: Vec<Class> = self.columns.iter().flat_map(|it| classify(it, Shape::of_text)).collect();
        if let Some(documents) = self.aside(Aside::Documents) {
            classes
                .extend(classify(documents, |text| if text.starts_with('[') { Shape::Array } else { Shape::Object }));
        }
        for (aside, shape) in
            [(Aside::Misfits, Shape::Misfit), (Aside::Rounded, Shape::Rounded), (Aside::Wholes, Shape::Whole)]
        {
            if let Some(column) = self.aside(aside) {
                classes.extend(classify(column, |_| shape));
            }
        }
        classes
    }

    /// Whether only the beginning of some value was kept.
    pub fn has_misfits(&self) -> bool {
        self.aside(Aside::Misfits).is_some()
    }

    /// Whether the text of some array or object was not kept.
    pub fn lacks_documents(&self) -> bool {
        self.lacks_documents
    }

    /// The values as one column, and the bytes that it does not share with the field. What does not convert is missing.
    /// Text holds arrays and objects too, and an i64 holds `7.0`.
    pub fn column(&self, kind: ValueType, rows: usize) -> (Column, usize) {
        let mut columns: Vec<&Column> = self.columns.iter().collect();
        match kind {
            ValueType::Text => columns.extend(self.aside(Aside::Documents)),
            ValueType::I64 => columns.extend(self.aside(Aside::Wholes)),
            _ => {}
        }
        if let [stored] = columns[..]
            && stored.kind() == kind
        {
            return (stored.clone(), 0);
        }
        let column = convert(&columns, kind, rows);
        let bytes = column.bytes();
        (column, bytes)
    }

    pub fn memory(&self) -> usize {
        let columns = self.columns.iter().chain(self.asides.iter().filter_map(Option::as_deref));
        let columns: usize = columns.map(|column| column.bytes() + size_of::<Column>()).sum();
        let marks: usize = self.marks.iter().map(|marked| bitmap_bytes(marked.as_ref())).sum();
        size_of::<StoredField>() + columns + marks
    }
}

/// Maps each entry of a dictionary once.
fn map_column<T: Copy>(column: &Column, out: &mut [T], map: impl Fn(Cell<'_>) -> T) {
    let entries: Option<Vec<T>> =
        column.dictionary().map(|(texts, _)| texts.iter().map(|text| map(Cell::Text(text))).collect());
    for (row, pattern) in column.present_patterns() {
        out[row] = match &entries {
            Some(entries) => entries[pattern as usize],
            None => map(Cell::Pattern(pattern)),
        };
    }
}

/// How many of `rows` are not deleted.
pub fn count_live(rows: &Selection, deleted: Option<&Selection>) -> u64 {
    let Some(deleted) = deleted else { return rows.count() };
    rows.words().iter().zip(deleted.words()).map(|(row, gone)| u64::from((row & !gone).count_ones())).sum()
}

/// The values of `columns` as one column of `kind`; no two of them have a value in the same row. What does not convert
/// is missing.
pub fn convert(columns: &[&Column], kind: ValueType, rows: usize) -> Column {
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
