//! Row decoder: finds the wanted fields of a JSON value in one pass, without building a tree.
//!
//! The parser only locates values; they are converted from their text afterwards. So whether a value is valid JSON
//! does not depend on which fields are wanted.
//!
//! A value that is not JSON has no fields. If it begins like an object, it is *malformed*, and its fields are unknown.
//! But `NaN` and `Infinity`, which Python writes, corrupt only their own field.
//!
//! **Invariant.** No key or value makes it panic. Of a field that occurs twice, the last occurrence counts.

use super::{KEY_COLUMN, STAR_COLUMN, VALUE_COLUMN, byte_range, flat, shapes::has_nanoseconds, table::COLUMNS_MAX};
use crate::{
    cell,
    chunk::Cell,
    intern::{TextInterner, Texts},
    logical::{FLOAT_DIGITS, LogicalType, compact, letters, parse_decimal, significant_digits},
    schema::{ColumnSource, Field},
    value::{Value, ValueType},
};
use serde::de::IgnoredAny;
use std::ops::Range;

/// Longest column name, including the path of a nested field.
pub const NAME_BYTES_MAX: usize = 256;

/// Objects nested more deeply are not looked into.
pub const DEPTH_MAX: usize = 16;

/// The longest array or object whose text a mirror keeps. Its fields are columns too, so it is a second copy.
const MIRRORED_DOCUMENT_BYTES_MAX: usize = 1_024;

/// A value that is not JSON is kept as text up to this length even where documents are not: it may be a number.
const PLAIN_TEXT_BYTES_MIN: usize = 64;

/// Distinct field names that are remembered besides the wanted ones.
const NAMES_MAX: usize = 1_024;

/// In the first rows all objects are looked into, so that a misspelled nested name gets a suggestion.
const SAMPLE_ROWS: u64 = 64;

/// Separates the parts of a key for the origin `key[N]`.
const KEY_SEPARATOR: u8 = b'/';

/// A column to decode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ColumnSpec {
    /// A JSON field whose values keep their own types.
    Inferred(String),
    /// A column whose values are converted to a declared type.
    Declared(Field, LogicalType),
    /// The whole value as JSON, from which `*` takes its fields.
    Row,
}

impl ColumnSpec {
    /// The type, unless the values decide it.
    pub fn fixed_type(&self) -> Option<LogicalType> {
        match self {
            ColumnSpec::Inferred(_) => self.is_key().then_some(LogicalType::Text),
            ColumnSpec::Declared(_, logical) => Some(*logical),
            ColumnSpec::Row => Some(LogicalType::Json),
        }
    }

    pub fn name(&self) -> &str {
        match self {
            ColumnSpec::Inferred(name) => name,
            ColumnSpec::Declared(field, _) => &field.name,
            ColumnSpec::Row => STAR_COLUMN,
        }
    }

    pub fn is_key(&self) -> bool {
        self.name() == KEY_COLUMN
    }

    /// Whether it is a part of a JSON object.
    pub fn is_field(&self) -> bool {
        self.reads_json() && self.name() != VALUE_COLUMN
    }

    pub fn reads_json(&self) -> bool {
        !self.is_key() && !matches!(self, ColumnSpec::Declared(field, _) if field.origin != ColumnSource::Field)
    }
}

/// The value of one column in one row.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Datum<'a> {
    Null,
    Value(ValueType, Cell<'a>),
    /// A value that lost digits, and how it was written.
    Rounded(ValueType, u64, &'a str),
    /// A whole number like `7.0` in a declared i64 column.
    Whole(i64),
    /// An array or an object: its compact text, or only its first character.
    Document(&'a str),
    /// A value that does not convert to the declared type, or to any.
    Misfit(&'a str),
    /// Besides the value: the row has its dotted name twice, as in `{"a.b":1,"a":{"b":2}}`.
    Ambiguous,
}

/// A value in which a [`Decoder`] has found its columns.
#[derive(Clone, Copy, Debug, Default)]
pub struct Located<'v> {
    /// `None` for a row that has only a key.
    value: Option<&'v [u8]>,
    /// The text that the spans of the columns lie in.
    text: &'v str,
    is_json: bool,
    /// Whether it begins like an object, and no field of it can be read.
    pub is_malformed: bool,
}

/// What to do with a field name.
#[derive(Clone, Copy, Debug, Default)]
struct Action {
    column: Option<usize>,
    /// Whether a wanted column is nested in it.
    descend: bool,
    /// The name that followed it the last time.
    successor: usize,
}

#[derive(Debug, Default)]
pub struct Decoder {
    columns: Vec<ColumnSpec>,
    /// Columns that come from the key or from fixed byte offsets.
    positional: Vec<usize>,
    /// Columns that hold the whole value.
    value_columns: Vec<usize>,
    /// For each column, the longest array or object whose text is kept.
    document_bytes_max: Vec<usize>,
    reads_json: bool,
    /// Whether every new field becomes a column.
    discovers: bool,
    /// Whether a field was left out because of [`COLUMNS_MAX`].
    has_overflowed: bool,
    names: TextInterner,
    actions: Vec<Action>,
    names_max: usize,
    /// The name of the last field. Rows usually list their fields in the same order, so its successor is tried before
    /// hashing.
    last_name: usize,
    rows: u64,
    path: String,
    /// Where each column's JSON text lies in the current row; empty if it is absent.
    spans: Vec<Range<usize>>,
    found: Vec<usize>,
    /// The columns with a dotted name that the current row has twice.
    ambiguous: Vec<usize>,
    /// The current row with numbers in place of `NaN` and `Infinity`; empty if it has none.
    patched: String,
}

impl Decoder {
    /// Decodes exactly these columns, each with whether the text of its arrays and objects is needed.
    pub fn new(columns: impl IntoIterator<Item = (ColumnSpec, bool)>) -> Decoder {
        let mut decoder = Decoder::default();
        for (column, needs_documents) in columns {
            decoder.add_column(column, if needs_documents { usize::MAX } else { 0 });
        }
        decoder.names_max = decoder.actions.len() + NAMES_MAX;
        decoder
    }

    /// Decodes every field, up to [`COLUMNS_MAX`] columns.
    pub fn discovering() -> Decoder {
        let mut decoder = Decoder { discovers: true, ..Decoder::default() };
        decoder.add_column(ColumnSpec::Inferred(VALUE_COLUMN.to_owned()), 0);
        decoder
    }

    fn add_column(&mut self, column: ColumnSpec, document_bytes_max: usize) {
        let index = self.columns.len();
        let name = column.name();
        self.reads_json |= column.reads_json();
        if !column.reads_json() {
            self.positional.extend((!column.is_key()).then_some(index));
        } else if name == VALUE_COLUMN || column == ColumnSpec::Row {
            self.value_columns.push(index);
        } else {
            for (dot, _) in name.match_indices('.').filter(|_| !self.discovers).collect::<Vec<_>>() {
                self.action_mut(&name[..dot]).descend = true;
            }
            self.action_mut(name).column = Some(index);
        }
        self.columns.push(column);
        self.document_bytes_max.push(document_bytes_max);
        self.spans.push(0..0);
    }

    fn action_mut(&mut self, name: &str) -> &mut Action {
        let id = self.names.intern(name) as usize;
        self.actions.resize(self.names.texts().len(), Action::default());
        &mut self.actions[id]
    }

    pub fn columns(&self) -> &[ColumnSpec] {
        &self.columns
    }

    /// Whether every field that was ever seen has a column.
    pub fn has_all_fields(&self) -> bool {
        self.discovers && !self.has_overflowed
    }

    /// Field names that were wanted or seen.
    pub fn names(&self) -> &Texts {
        self.names.texts()
    }

    /// Finds the columns in a value. `None` stands for a row that has only a key.
    pub fn locate<'v>(&mut self, value: Option<&'v [u8]>) -> Located<'v> {
        self.clear();
        let Some(bytes) = value.filter(|_| self.reads_json) else { return Located { value, ..Located::default() } };
        self.rows += 1;
        let text = json_text(bytes).unwrap_or_default();
        let is_json =
            if text.starts_with('{') { self.walk_row(text) } else { serde_json::from_str::<IgnoredAny>(text).is_ok() };
        let is_malformed = !is_json && looks_like_object(bytes) && !self.walk_patched(text);
        Located { value, text, is_json, is_malformed }
    }

    /// Returns whether the object is JSON.
    fn walk_row(&mut self, object: &str) -> bool {
        self.path.clear();
        let is_json = self.walk(object, object, 0).is_ok();
        if !is_json {
            self.clear();
        }
        is_json
    }

    /// Returns whether the object is JSON but for `NaN` and `Infinity`.
    #[cold]
    fn walk_patched(&mut self, object: &str) -> bool {
        let Some(patched) = with_finite_numbers(object).filter(|patched| self.walk_row(patched)) else { return false };
        self.patched = patched;
        true
    }

    /// Calls `emit` with the value of a JSON column, if the last row that was located has one.
    #[inline]
    pub fn read(&self, row: &Located<'_>, column: usize, emit: impl FnOnce(Datum<'_>)) {
        let spec = &self.columns[column];
        let span = self.spans[column].clone();
        let bytes_max = self.document_bytes_max[column];
        if span.is_empty() {
            if self.value_columns.contains(&column) {
                read_whole(spec, row, bytes_max, emit);
            }
        } else if self.is_patched(row, column) {
            emit(Datum::Misfit(&row.text[span]));
        } else {
            read_column(spec, &row.text[span], bytes_max, emit);
        }
    }

    /// Whether the column has `NaN` or `Infinity` in the last row that was located.
    #[inline]
    fn is_patched(&self, row: &Located<'_>, column: usize) -> bool {
        let span = &self.spans[column];
        !self.patched.is_empty() && self.patched[span.clone()] != row.text[span.clone()]
    }

    /// Calls `emit` for each column that the last row that was located has.
    pub fn read_all(&self, key: &[u8], row: &Located<'_>, mut emit: impl FnMut(usize, Datum<'_>)) {
        for &column in self.found.iter().chain(&self.value_columns) {
            self.read(row, column, |datum| emit(column, datum));
        }
        for &column in &self.ambiguous {
            emit(column, Datum::Ambiguous);
        }
        for &column in &self.positional {
            positional(&self.columns[column], key, row.value.unwrap_or_default(), |datum| emit(column, datum));
        }
    }

    /// Looks for the columns in one object of `row`. `self.path` holds the object's name and a dot.
    fn walk(&mut self, row: &str, object: &str, depth: usize) -> serde_json::Result<()> {
        let prefix = self.path.len();
        flat::members(object, |name, raw| {
            let action = if depth == 0 { self.look_up(name) } else { self.look_up_nested(prefix, name) };
            if let Some(column) = action.column {
                let start = raw.as_ptr().addr() - row.as_ptr().addr();
                self.set(column, start..start + raw.len());
            }
            if action.descend && depth < DEPTH_MAX && raw.starts_with('{') {
                self.path.truncate(prefix);
                self.path.push_str(name);
                self.path.push('.');
                // The text was validated; only a name with an unpaired surrogate fails here.
                let _ = self.walk(row, raw, depth + 1);
            }
        })
    }

    fn look_up_nested(&mut self, prefix: usize, name: &str) -> Action {
        let mut path = std::mem::take(&mut self.path);
        path.truncate(prefix);
        path.push_str(name);
        let action = self.look_up(&path);
        self.path = path;
        action
    }

    fn clear(&mut self) {
        self.ambiguous.clear();
        self.patched.clear();
        for column in self.found.drain(..) {
            self.spans[column] = 0..0;
        }
    }

    fn set(&mut self, column: usize, span: Range<usize>) {
        let earlier = std::mem::replace(&mut self.spans[column], span);
        if earlier.is_empty() {
            self.found.push(column);
        } else if earlier != self.spans[column] && self.columns[column].name().contains('.') {
            self.ambiguous.push(column);
        }
    }

    /// The action for the field with this full name.
    #[inline]
    fn look_up(&mut self, name: &str) -> Action {
        let predicted = self.actions.get(self.last_name).map(|action| action.successor);
        let id = match predicted.filter(|id| self.names.texts().get(*id) == name) {
            Some(id) => Some(id),
            None if name.len() > NAME_BYTES_MAX => return Action::default(),
            None => self.names.find(name).map(|id| id as usize).or_else(|| self.learn_name(name)),
        };
        let action = id.map_or_else(Action::default, |id| {
            self.actions[std::mem::replace(&mut self.last_name, id)].successor = id;
            self.actions[id]
        });
        Action { descend: action.descend || self.discovers || self.rows <= SAMPLE_ROWS, ..action }
    }

    #[cold]
    fn learn_name(&mut self, name: &str) -> Option<usize> {
        let is_wanted = self.discovers && name != KEY_COLUMN && name != VALUE_COLUMN;
        if is_wanted && self.columns.len() >= COLUMNS_MAX {
            self.has_overflowed = true;
            return None;
        }
        if is_wanted {
            self.add_column(ColumnSpec::Inferred(name.to_owned()), MIRRORED_DOCUMENT_BYTES_MAX);
        } else if self.actions.len() < self.names_max {
            self.action_mut(name);
        } else {
            return None;
        }
        Some(self.actions.len() - 1)
    }
}

/// A value as text, without the white space that JSON allows around it.
#[inline]
pub fn json_text(value: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(value).ok()?;
    match value {
        [b'{', .., b'}'] => Some(text),
        _ => Some(text.trim_matches([' ', '\t', '\n', '\r'])),
    }
}

/// Whether a value is meant as a JSON object, also behind a byte order mark.
#[inline]
pub fn looks_like_object(value: &[u8]) -> bool {
    value.strip_prefix("\u{feff}".as_bytes()).unwrap_or(value).trim_ascii_start().starts_with(b"{")
}

/// The text with a number of the same length in place of each `NaN` and `Infinity`; `None` if it has neither.
pub fn with_finite_numbers(text: &str) -> Option<String> {
    let mut patched: Option<String> = None;
    for ((at, _), (_, is_in_string)) in text.char_indices().zip(letters(text)) {
        for (word, number) in [("NaN", "0e0"), ("Infinity", "0e000000")] {
            if !is_in_string && text[at..].starts_with(word) {
                patched.get_or_insert_with(|| text.to_owned()).replace_range(at..at + word.len(), number);
            }
        }
    }
    patched
}

/// Reads valid JSON as a column has it.
#[inline]
pub fn read_column(spec: &ColumnSpec, raw: &str, document_bytes_max: usize, emit: impl FnOnce(Datum<'_>)) {
    match spec {
        ColumnSpec::Inferred(_) => infer(raw, document_bytes_max, emit),
        ColumnSpec::Declared(_, logical) => convert(raw, *logical, emit),
        ColumnSpec::Row => convert(raw, LogicalType::Json, emit),
    }
}

/// Reads a column that holds the whole value.
fn read_whole(spec: &ColumnSpec, row: &Located<'_>, document_bytes_max: usize, emit: impl FnOnce(Datum<'_>)) {
    let Some(value) = row.value else { return };
    if row.is_json {
        return read_column(spec, row.text, document_bytes_max, emit);
    }
    let mut scratch = String::new();
    let text = key_text(value, &mut scratch);
    match spec {
        ColumnSpec::Inferred(_) if text.len() > document_bytes_max.max(PLAIN_TEXT_BYTES_MIN) => {
            emit(Datum::Misfit(text))
        }
        ColumnSpec::Inferred(_) => emit(Datum::Value(ValueType::Text, Cell::Text(text))),
        ColumnSpec::Declared(_, logical) => read(text, *logical, emit),
        ColumnSpec::Row => emit(Datum::Value(ValueType::Text, Cell::Text(&row_text(value)))),
    }
}

/// A value as [`ColumnSpec::Row`] holds it: JSON and whatever begins like an object stay, and the rest is a string.
pub fn row_text(value: &[u8]) -> String {
    let is_kept = |text: &&str| text.starts_with('{') || serde_json::from_str::<IgnoredAny>(text).is_ok();
    match json_text(value).filter(is_kept) {
        Some(text) => text.to_owned(),
        None => serde_json::Value::from(key_text(value, &mut String::new())).to_string(),
    }
}

/// Calls `read` with the content of a valid JSON string; `None` if an escape is no character.
#[inline]
fn unquoted(raw: &str, read: impl FnOnce(Option<&str>)) {
    let content = &raw[1..raw.len() - 1];
    if content.as_bytes().contains(&b'\\') {
        read(serde_json::from_str::<String>(raw).ok().as_deref());
    } else {
        read(Some(content));
    }
}

/// Gives a valid JSON value its own type.
#[inline]
pub fn infer(raw: &str, document_bytes_max: usize, emit: impl FnOnce(Datum<'_>)) {
    match raw.as_bytes()[0] {
        b'n' => emit(Datum::Null),
        b'"' => unquoted(raw, |text| {
            emit(text.map_or(Datum::Misfit(raw), |text| Datum::Value(ValueType::Text, Cell::Text(text))));
        }),
        b'{' | b'[' if raw.len() > document_bytes_max => emit(Datum::Document(&raw[..1])),
        b'{' | b'[' => emit(Datum::Document(&compact(raw))),
        first @ (b't' | b'f') => emit(Datum::Value(ValueType::Bool, Cell::Pattern(u64::from(first == b't')))),
        _ => emit(number(raw)),
    }
}

#[inline]
fn number(raw: &str) -> Datum<'_> {
    if let Ok(integer) = raw.parse::<i64>() {
        return Datum::Value(ValueType::I64, Cell::Pattern(integer.cast_unsigned()));
    }
    if !raw.bytes().any(|byte| matches!(byte, b'.' | b'e' | b'E')) {
        // A long id would lose digits as a float.
        return Datum::Value(ValueType::Text, Cell::Text(raw));
    }
    // Programs write an f64 with up to 17 digits.
    let is_long = raw.len() > FLOAT_DIGITS + 3 && significant_digits(raw) > FLOAT_DIGITS + 2;
    match cell::read(ValueType::F64, raw) {
        Some(Cell::Pattern(pattern)) if is_long => Datum::Rounded(ValueType::F64, pattern, raw),
        Some(cell) => Datum::Value(ValueType::F64, cell),
        None => Datum::Misfit(raw),
    }
}

/// Converts a valid JSON value to a declared type.
#[inline]
pub fn convert(raw: &str, logical: LogicalType, emit: impl FnOnce(Datum<'_>)) {
    match raw.as_bytes()[0] {
        b'n' => emit(Datum::Null),
        _ if logical == LogicalType::Json => emit(Datum::Value(ValueType::Text, Cell::Text(&compact(raw)))),
        b'"' => unquoted(raw, |text| match text {
            Some(text) => read(text, logical, emit),
            None => emit(Datum::Misfit(raw)),
        }),
        _ => read(raw, logical, emit),
    }
}

#[inline]
fn read(text: &str, logical: LogicalType, emit: impl FnOnce(Datum<'_>)) {
    let has_clock = matches!(logical, LogicalType::Timestamp | LogicalType::Time | LogicalType::Interval);
    let mut scratch = String::new();
    emit(match logical.read(text, &mut scratch) {
        Some(Cell::Pattern(pattern)) if has_clock && has_nanoseconds(text) => {
            Datum::Rounded(logical.physical(), pattern, text)
        }
        Some(cell) => Datum::Value(logical.physical(), cell),
        None if logical == LogicalType::I64 => {
            let whole = parse_decimal(text, 0).and_then(|number| i64::try_from(number).ok());
            whole.map_or(Datum::Misfit(text), Datum::Whole)
        }
        None => Datum::Misfit(text),
    });
}

/// Reads a column that comes from the key or from fixed byte offsets.
fn positional(column: &ColumnSpec, key: &[u8], value: &[u8], emit: impl FnOnce(Datum<'_>)) {
    let ColumnSpec::Declared(field, logical) = column else { return emit(Datum::Null) };
    match field.origin {
        ColumnSource::Field => emit(Datum::Null),
        ColumnSource::KeyPart(part) => match key.split(|byte| *byte == KEY_SEPARATOR).nth(usize::from(part)) {
            None => emit(Datum::Null),
            Some(bytes) => match std::str::from_utf8(bytes) {
                Ok(text) => read(text, *logical, emit),
                Err(_) => emit(Datum::Misfit(key_text(bytes, &mut String::new()))),
            },
        },
        ColumnSource::Bytes { offset, width } => match byte_range::read(field, value, offset, width) {
            None => emit(Datum::Misfit(key_text(&value[offset as usize..][..width as usize], &mut String::new()))),
            Some(Cell::Missing) => emit(Datum::Null),
            Some(cell) => emit(Datum::Value(field.kind, cell)),
        },
    }
}

/// A key as text; bytes that are not UTF-8 are written as `\xNN`.
pub fn key_text<'a>(key: &'a [u8], scratch: &'a mut String) -> &'a str {
    if let Ok(text) = std::str::from_utf8(key) {
        return text;
    }
    scratch.clear();
    for chunk in key.utf8_chunks() {
        scratch.push_str(chunk.valid());
        scratch.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    scratch
}

/// Builds the JSON object of the selected columns of a row. From [`super::Plan::projection`].
#[derive(Debug)]
pub struct Projection(pub(super) Decoder);

impl Projection {
    /// The object. Fields are copied as they are stored; absent ones are `null`. `value` is `None` for a
    /// large collection.
    pub fn apply(&mut self, key: &[u8], value: Option<&[u8]>) -> String {
        let row = self.0.locate(value);
        let mut object = String::from("{");
        for (index, column) in self.0.columns.iter().enumerate() {
            if index > 0 {
                object.push(',');
            }
            object.push_str(&serde_json::Value::from(column.name()).to_string());
            object.push(':');
            if let (Some(value), true) = (value, self.0.value_columns.contains(&index)) {
                let quoted = || serde_json::Value::from(key_text(value, &mut String::new())).to_string();
                object.push_str(&if row.is_json { row.text.to_owned() } else { quoted() });
                continue;
            }
            let raw = &row.text[self.0.spans[index].clone()];
            if !raw.is_empty() {
                let is_null = column.fixed_type().is_some() && self.0.is_patched(&row, index);
                object.push_str(if is_null { "null" } else { raw });
                continue;
            }
            let mut stored = Value::Missing;
            positional(column, key, value.unwrap_or_default(), |datum| {
                stored = match datum {
                    _ if column.is_key() => Value::Text(key_text(key, &mut String::new()).into()),
                    Datum::Value(_, Cell::Text(text)) => Value::Text(text.into()),
                    Datum::Value(kind, Cell::Pattern(pattern)) | Datum::Rounded(kind, pattern, _) => {
                        Value::of_pattern(kind, pattern)
                    }
                    _ => Value::Missing,
                };
            });
            object.push_str(&column.fixed_type().unwrap_or(LogicalType::Text).json(&stored).to_string());
        }
        object + "}"
    }
}
