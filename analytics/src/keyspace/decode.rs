//! Row decoder: finds the wanted fields of a JSON value in one pass, without building a tree.
//!
//! The parser only locates values; they are converted from their text afterwards. So whether a value is valid JSON
//! does not depend on which fields are wanted.
//!
//! **Invariant.** No key or value makes it panic. Of a field that occurs twice, the last occurrence counts.

use super::{KEY_COLUMN, VALUE_COLUMN, flat, table::COLUMNS_MAX};
use crate::{
    chunk::Cell,
    intern::{TextInterner, Texts},
    load::{cells, key_value},
    result::json_of,
    schema::{ColumnSource, Field},
    value::{Value, ValueType},
};
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;
use std::{fmt, ops::Range};

/// Longest column name, including the path of a nested field.
pub const NAME_BYTES_MAX: usize = 256;

/// Objects nested more deeply are not looked into.
const DEPTH_MAX: usize = 16;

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
    Declared(Field),
}

impl ColumnSpec {
    pub fn name(&self) -> &str {
        match self {
            ColumnSpec::Inferred(name) => name,
            ColumnSpec::Declared(field) => &field.name,
        }
    }

    pub fn is_key(&self) -> bool {
        self.name() == KEY_COLUMN
    }

    pub fn reads_json(&self) -> bool {
        !self.is_key() && !matches!(self, ColumnSpec::Declared(field) if field.origin != ColumnSource::Field)
    }
}

/// The value of one column in one row.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Datum<'a> {
    Null,
    /// An object, an array, or a value that does not convert to the declared type.
    Other,
    Value(ValueType, Cell<'a>),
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
    value_column: Option<usize>,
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
}

impl Decoder {
    /// Decodes exactly these columns.
    pub fn new(columns: impl IntoIterator<Item = ColumnSpec>) -> Decoder {
        let mut decoder = Decoder::default();
        columns.into_iter().for_each(|column| decoder.add_column(column));
        decoder.names_max = decoder.actions.len() + NAMES_MAX;
        decoder
    }

    /// Decodes every field, up to [`COLUMNS_MAX`] columns.
    pub fn discovering() -> Decoder {
        Decoder { discovers: true, ..Decoder::new([ColumnSpec::Inferred(VALUE_COLUMN.to_owned())]) }
    }

    fn add_column(&mut self, column: ColumnSpec) {
        let index = self.columns.len();
        let name = column.name();
        self.reads_json |= column.reads_json();
        if !column.reads_json() {
            self.positional.extend((!column.is_key()).then_some(index));
        } else if name == VALUE_COLUMN {
            self.value_column = Some(index);
        } else {
            for (dot, _) in name.match_indices('.').filter(|_| !self.discovers).collect::<Vec<_>>() {
                self.action_mut(&name[..dot]).descend = true;
            }
            self.action_mut(name).column = Some(index);
        }
        self.columns.push(column);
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

    /// Calls `emit` for each column that the row has. Returns false if JSON was expected and the value is not JSON.
    pub fn decode(&mut self, key: &[u8], value: &[u8], mut emit: impl FnMut(usize, Datum<'_>)) -> bool {
        let text = self.locate(value);
        for &column in &self.found {
            let raw = &text.unwrap_or_default()[self.spans[column].clone()];
            convert(raw, &self.columns[column], |datum| emit(column, datum));
        }
        for &column in &self.positional {
            emit(column, positional(&self.columns[column], key, value));
        }
        text.is_some() || !self.reads_json
    }

    /// Fills `spans` and `found`. Returns the value as text if it was parsed and is JSON.
    fn locate<'v>(&mut self, value: &'v [u8]) -> Option<&'v str> {
        self.clear();
        if !self.reads_json {
            return None;
        }
        self.rows += 1;
        self.path.clear();
        let text = std::str::from_utf8(value).ok()?.trim_matches([' ', '\t', '\n', '\r']);
        let is_flat = flat::scan(text, |name, span| {
            if let Some(column) = self.look_up(name).column {
                self.set(column, span);
            }
        });
        let parsed = if is_flat.is_some() {
            Ok(())
        } else if text.starts_with('{') {
            self.clear();
            ObjectVisitor { decoder: self, row: text, depth: 0 }.parse(text)
        } else {
            serde_json::from_str::<IgnoredAny>(text).map(drop)
        };
        if parsed.is_err() {
            self.clear();
            return None;
        }
        if let Some(column) = self.value_column {
            self.set(column, 0..text.len());
        }
        Some(text)
    }

    fn clear(&mut self) {
        for column in self.found.drain(..) {
            self.spans[column] = 0..0;
        }
    }

    fn set(&mut self, column: usize, span: Range<usize>) {
        if std::mem::replace(&mut self.spans[column], span).is_empty() {
            self.found.push(column);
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
            self.add_column(ColumnSpec::Inferred(name.to_owned()));
        } else if self.actions.len() < self.names_max {
            self.action_mut(name);
        } else {
            return None;
        }
        Some(self.actions.len() - 1)
    }
}

/// Walks the fields of one object, whose path is in `decoder.path`.
struct ObjectVisitor<'a> {
    decoder: &'a mut Decoder,
    row: &'a str,
    depth: usize,
}

impl ObjectVisitor<'_> {
    fn parse(self, object: &str) -> serde_json::Result<()> {
        let mut parser = serde_json::Deserializer::from_str(object);
        parser.deserialize_map(self)?;
        parser.end()
    }
}

impl<'de> Visitor<'de> for ObjectVisitor<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let ObjectVisitor { decoder, row, depth } = self;
        let prefix = decoder.path.len();
        while let Some(action) = map.next_key_seed(NameVisitor { decoder, prefix })? {
            if action.column.is_none() && !action.descend {
                map.next_value::<IgnoredAny>()?;
                continue;
            }
            let raw = map.next_value::<&RawValue>()?.get();
            if let Some(column) = action.column {
                let start = raw.as_ptr().addr() - row.as_ptr().addr();
                decoder.set(column, start..start + raw.len());
            }
            if action.descend && depth < DEPTH_MAX && raw.starts_with('{') {
                decoder.path.push('.');
                // The text was validated above; only a name with an unpaired surrogate fails here.
                let _ = ObjectVisitor { decoder, row, depth: depth + 1 }.parse(raw);
            }
        }
        Ok(())
    }
}

struct NameVisitor<'a> {
    decoder: &'a mut Decoder,
    prefix: usize,
}

impl<'de> DeserializeSeed<'de> for NameVisitor<'_> {
    type Value = Action;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Action, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for NameVisitor<'_> {
    type Value = Action;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a field name")
    }

    #[inline]
    fn visit_str<E>(self, name: &str) -> Result<Action, E> {
        let mut path = std::mem::take(&mut self.decoder.path);
        path.truncate(self.prefix);
        path.push_str(name);
        let action = self.decoder.look_up(&path);
        self.decoder.path = path;
        Ok(action)
    }
}

/// Converts the text of a valid JSON value.
#[inline]
fn convert(raw: &str, column: &ColumnSpec, emit: impl FnOnce(Datum<'_>)) {
    let declared = if let ColumnSpec::Declared(field) = column { Some(field.kind) } else { None };
    let read = |kind, text| cells::read(kind, text).map_or(Datum::Other, |cell| Datum::Value(kind, cell));
    let unescaped;
    emit(match (raw.as_bytes()[0], declared) {
        (b'n', _) => Datum::Null,
        (b'"', _) if !raw.contains('\\') => read(declared.unwrap_or(ValueType::Text), &raw[1..raw.len() - 1]),
        (b'"', _) => {
            unescaped = serde_json::from_str::<String>(raw);
            unescaped.as_ref().map_or(Datum::Other, |text| read(declared.unwrap_or(ValueType::Text), text))
        }
        (_, Some(kind)) => read(kind, raw),
        (b'{' | b'[', None) => Datum::Other,
        (b't' | b'f', None) => read(ValueType::Bool, raw),
        (_, None) => match raw.parse::<i64>() {
            Ok(number) => Datum::Value(ValueType::I64, Cell::Pattern(number.cast_unsigned())),
            // A long id would lose digits as a float.
            Err(_) if !raw.contains(['.', 'e', 'E']) => read(ValueType::Text, raw),
            Err(_) => read(ValueType::F64, raw),
        },
    });
}

fn positional<'a>(column: &ColumnSpec, key: &'a [u8], value: &'a [u8]) -> Datum<'a> {
    let ColumnSpec::Declared(field) = column else { return Datum::Null };
    let cell = match field.origin {
        ColumnSource::Field => Some(Cell::Missing),
        ColumnSource::KeyPart(part) => key_value::key_part(field, key, KEY_SEPARATOR, part),
        ColumnSource::Bytes { offset, width } => key_value::fixed(field, value, (offset, width)),
    };
    match cell {
        None => Datum::Other,
        Some(Cell::Missing) => Datum::Null,
        Some(cell) => Datum::Value(field.kind, cell),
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
    /// The object. Fields are copied as they are stored; absent ones are `null`.
    pub fn apply(&mut self, key: &[u8], value: &[u8]) -> String {
        let text = self.0.locate(value).unwrap_or_default();
        let mut object = String::from("{");
        for (index, column) in self.0.columns.iter().enumerate() {
            if index > 0 {
                object.push(',');
            }
            object.push_str(&serde_json::Value::from(column.name()).to_string());
            object.push(':');
            let raw = &text[self.0.spans[index].clone()];
            if !raw.is_empty() {
                object.push_str(raw);
                continue;
            }
            let value = match positional(column, key, value) {
                _ if column.is_key() => Value::Text(key_text(key, &mut String::new()).into()),
                Datum::Value(_, Cell::Text(text)) => Value::Text(text.into()),
                Datum::Value(kind, Cell::Pattern(pattern)) => Value::of_pattern(kind, pattern),
                Datum::Value(_, Cell::Missing) | Datum::Null | Datum::Other => Value::Missing,
            };
            object.push_str(&json_of(&value).to_string());
        }
        object + "}"
    }
}
