//! `SELECT *` over a keyspace: the shards return whole values, and their fields become columns at the end.
//!
//! **Invariant.** The columns and their types are those of the sample. The rows of the result can only add a column or
//! widen a type.

use super::{
    KEY_COLUMN, STAR_COLUMN, Sample, VALUE_COLUMN, View, Warning,
    decode::{ColumnSpec, Decoder, NAME_BYTES_MAX, with_finite_numbers},
    flat::for_each_field,
    losses::{ColumnUse, settle},
    plan::{COLUMNS_MAX, limit},
    segment::{RowKind, SegmentBuilder, Source},
    shapes::Shapes,
    typing::{Declaration, Evidence},
};
use crate::{limits::CHUNK_ROWS, logical::LogicalType, query::QueryError, result::ResultSet, value::Value};
use sqlparser::{
    dialect::DuckDbDialect,
    keywords::Keyword,
    tokenizer::{Token, Tokenizer},
};
use std::{collections::BTreeMap, sync::Arc};

/// Rows times fields of a result; about 512 MiB.
const CELLS_MAX: usize = 1 << 24;

/// Follows the whole value of a hash, so that its fields are typed here as they are on a shard. Compact JSON never ends
/// with it.
pub(super) const HASH_MARK: char = ' ';

/// The columns that `*` must be parsed as, so that [`super::Plan::complete`] can replace them by the rows' fields.
#[must_use]
pub fn star_columns() -> Vec<String> {
    vec![KEY_COLUMN.to_owned(), STAR_COLUMN.to_owned()]
}

/// Whether a statement with `*` groups or orders by its columns, which must then be named before it runs.
#[must_use]
pub fn star_needs_names(text: &str) -> bool {
    let mut tokens = Tokenizer::new(&DuckDbDialect, text).tokenize().unwrap_or_default();
    tokens.retain(|token| !matches!(token, Token::Whitespace(_)));
    let keyword = |token: &Token| if let Token::Word(word) = token { word.keyword } else { Keyword::NoKeyword };
    let mut depth = 0_usize;
    let mut is_in_order = false;
    for (before, token) in tokens.iter().zip(tokens.iter().skip(1)) {
        match (keyword(before), keyword(token), token) {
            (Keyword::SELECT, Keyword::DISTINCT, _) | (Keyword::GROUP | Keyword::BY, Keyword::BY | Keyword::ALL, _) => {
                return true;
            }
            (Keyword::ORDER, Keyword::BY, _) => is_in_order = true,
            (_, Keyword::LIMIT, _) => is_in_order = false,
            (_, _, Token::LParen) => depth += 1,
            (_, _, Token::RParen) => depth = depth.saturating_sub(1),
            (Keyword::BY, _, Token::Number(..)) => return true,
            (_, _, Token::Number(..)) if is_in_order && depth == 0 && *before == Token::Comma => return true,
            _ => {}
        }
    }
    false
}

/// How the rows use the name of a field.
#[derive(Clone, Copy, Debug)]
struct FieldUse {
    /// Among the names, in the order of their first occurrence.
    position: usize,
    /// Whether some row has fields within it.
    has_fields: bool,
    /// Whether some row has another value there.
    has_value: bool,
}

/// The fields of some values.
#[derive(Clone, Debug, Default)]
pub(super) struct Fields {
    uses: BTreeMap<String, FieldUse>,
    /// Whether some value is no object.
    has_plain_values: bool,
}

impl Fields {
    /// The same with the fields of more values.
    pub fn with<'a>(mut self, values: impl Iterator<Item = &'a str>) -> Result<Fields, QueryError> {
        for value in values.map(|value| value.trim_end_matches(HASH_MARK)) {
            if !value.starts_with('{') {
                self.has_plain_values = true;
            } else if for_each_field(value, |name, json| self.add(name, json)).is_err()
                && let Some(patched) = with_finite_numbers(value)
            {
                // The plan refuses a malformed object where a query reads it.
                let _ = for_each_field(&patched, |name, json| self.add(name, json));
            }
            if self.uses.len() > COLUMNS_MAX {
                return Err(limit("the fields of `*`", "columns_max", COLUMNS_MAX));
            }
        }
        if self.uses.keys().any(|name| name.len() > NAME_BYTES_MAX) {
            return Err(limit("the bytes of a column name", "name_bytes_max", NAME_BYTES_MAX));
        }
        Ok(self)
    }

    fn add(&mut self, name: &str, json: &str) {
        let has_fields = json.starts_with('{') && json != "{}";
        let has_value = !json.starts_with(['{', 'n']);
        if let Some(known) = self.uses.get_mut(name) {
            known.has_fields |= has_fields;
            known.has_value |= has_value;
        } else {
            self.uses.insert(name.to_owned(), FieldUse { position: self.uses.len(), has_fields, has_value });
        }
    }

    /// The names in the order of their first occurrence. An object is shown by the fields within it.
    fn names(&self) -> Vec<String> {
        let mut shown: Vec<_> = self.uses.iter().filter(|(_, uses)| uses.has_value || !uses.has_fields).collect();
        shown.sort_by_key(|(_, uses)| uses.position);
        shown.into_iter().map(|(name, _)| name.clone()).collect()
    }

    /// Whether `*` begins with the key and the whole value, without which some rows would show nothing.
    fn shows_values(&self) -> bool {
        self.has_plain_values || self.uses.is_empty()
    }

    /// The columns of `*`.
    pub fn columns(&self) -> Vec<String> {
        let whole = [KEY_COLUMN, VALUE_COLUMN].map(str::to_owned).into_iter().filter(|_| self.shows_values());
        whole.chain(self.names()).collect()
    }
}

/// A column of the expanded result.
#[derive(Clone)]
struct Expanded {
    name: String,
    logical: Option<LogicalType>,
    values: Vec<Value>,
    /// The column of the result that it is a copy of.
    source: Option<usize>,
}

/// A result whose stars are replaced.
pub(super) struct Expansion {
    pub result: ResultSet,
    /// For each of its columns, that of the earlier result; `None` for a field of `*`.
    pub sources: Vec<Option<usize>>,
    pub warnings: Vec<Warning>,
}

/// Replaces each pair of [`star_columns`] by the fields of the sample, of the result's rows and of the schema.
pub(super) fn expand(result: &ResultSet, sample: &Sample, declared: &[ColumnSpec]) -> Result<Expansion, QueryError> {
    let names = result.names();
    let is_star = |index: usize| names[index] == KEY_COLUMN && names.get(index + 1).is_some_and(|it| it == STAR_COLUMN);
    let copied = |index: usize| Expanded {
        name: names[index].clone(),
        logical: result.types()[index],
        values: result.rows().iter().map(|row| row[index].clone()).collect(),
        source: Some(index),
    };
    let mut columns = Vec::new();
    let mut warnings = Vec::new();
    let mut index = 0;
    while index < names.len() {
        if !is_star(index) {
            columns.push(copied(index));
            index += 1;
            continue;
        }
        let rows: Vec<_> = result.rows().iter().map(|row| (document(&row[index]), document(&row[index + 1]))).collect();
        let mut fields = sample.fields()?.clone().with(rows.iter().map(|(_, value)| *value))?;
        for spec in declared.iter().filter(|spec| spec.is_field()) {
            fields.add(spec.name(), "0");
        }
        let specs: Vec<ColumnSpec> = fields.names().into_iter().map(|name| spec_of(name, declared)).collect();
        if (columns.len() + specs.len()) * rows.len() > CELLS_MAX {
            return Err(limit("the rows times the fields of `*`", "star_cells_max", CELLS_MAX));
        }
        warnings.clear();
        if fields.shows_values() {
            // The fields show an object already.
            let shown = |value| if specs.is_empty() || !str::starts_with(value, '{') { value } else { "null" };
            let spec = [spec_of(VALUE_COLUMN.to_owned(), declared)];
            let sampled = decode(spec.clone(), sample.texts().map(|value| ("", shown(value)))).profile();
            let view = decode(spec.clone(), rows.iter().map(|(key, value)| (*key, shown(value))));
            columns.push(copied(index));
            columns.extend(typed(&spec, &view, &sampled.shapes, &mut warnings)?);
        }
        let sampled = sample.profile(&specs.iter().collect::<Vec<_>>());
        let mut decoded = typed(&specs, &decode(specs.clone(), rows.into_iter()), &sampled.shapes, &mut warnings)?;
        // A field may have the name of the key column, which hides it.
        if let Some(key) = decoded.iter_mut().find(|column| column.name == KEY_COLUMN) {
            *key = copied(index);
        }
        columns.append(&mut decoded);
        index += 2;
    }
    let mut rows = vec![Vec::new(); result.rows().len()];
    let names = columns.iter().map(|column| column.name.clone()).collect();
    let types = columns.iter().map(|column| column.logical).collect();
    let sources = columns.iter().map(|column| column.source).collect();
    for column in columns {
        rows.iter_mut().zip(column.values).for_each(|(row, value)| row.push(value));
    }
    Ok(Expansion { result: ResultSet::of_rows(names, rows).with_types(types), sources, warnings })
}

fn document(value: &Value) -> &str {
    if let Value::Text(text) = value { text } else { "null" }
}

fn spec_of(name: String, declared: &[ColumnSpec]) -> ColumnSpec {
    let spec = declared.iter().find(|spec| spec.name() == name && spec.reads_json());
    spec.cloned().unwrap_or(ColumnSpec::Inferred(name))
}

/// These columns of rows that are given as their key and the text of [`ColumnSpec::Row`].
pub(super) fn decode<'a>(
    specs: impl IntoIterator<Item = ColumnSpec>,
    rows: impl Iterator<Item = (&'a str, &'a str)>,
) -> View {
    let mut decoder = Decoder::new(specs.into_iter().map(|spec| (spec, true)));
    let mut parts = Vec::new();
    let mut rows = rows.peekable();
    while rows.peek().is_some() {
        let mut builder = SegmentBuilder::default();
        for (key, value) in rows.by_ref().take(CHUNK_ROWS) {
            let kind = if value.ends_with(HASH_MARK) { RowKind::Hash } else { RowKind::Plain };
            builder.push(&mut decoder, key.as_bytes(), value.as_bytes(), kind);
        }
        parts.push((Arc::new(builder.finish()), None));
    }
    let sources = (0..decoder.columns().len()).map(Source::Field).collect();
    View { parts, sources, names: Arc::default() }
}

/// The columns of `view`, typed and checked as in any other query. `sampled` has their shapes in the sample.
fn typed(
    specs: &[ColumnSpec],
    view: &View,
    sampled: &[Shapes],
    warnings: &mut Vec<Warning>,
) -> Result<Vec<Expanded>, QueryError> {
    let profile = view.profile();
    let mut columns = Vec::new();
    for (index, spec) in specs.iter().enumerate() {
        let declaration = spec.fixed_type().map_or(Declaration::Values, Declaration::Fixed);
        let mut shapes = sampled[index].clone();
        shapes.add(profile.shapes(index));
        let column_type = Evidence::new(declaration, &shapes).column_type(false);
        let uses = ColumnUse { name: spec.name(), declaration, column_type, conversions: &[], is_only_tried: false };
        warnings.extend(settle(uses.losses(profile.shapes(index)), spec.fixed_type().is_some())?);
        let mut values = Vec::new();
        for chunk in view.columns([index]).typed_chunks(&[column_type]) {
            values.extend((0..chunk.rows()).map(|row| chunk.columns()[0].get(row)));
        }
        let logical = (!column_type.readings.is_untyped).then_some(column_type.logical);
        columns.push(Expanded { name: spec.name().to_owned(), logical, values, source: None });
    }
    Ok(columns)
}
