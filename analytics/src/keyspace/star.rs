//! `SELECT *` over a keyspace: the shards return whole values, and their fields become columns at the end.
//!
//! **Invariant.** The columns and their types depend only on the rows of the result.

use super::{
    KEY_COLUMN, STAR_COLUMN, VALUE_COLUMN, View, Warning,
    decode::{ColumnSpec, Decoder, NAME_BYTES_MAX},
    flat::for_each_field,
    plan::{COLUMNS_MAX, Plan, limit},
    segment::{RowKind, SegmentBuilder, Source},
    typing::{Declaration, Evidence},
};
use crate::{
    intern::TextInterner, limits::CHUNK_ROWS, logical::LogicalType, query::QueryError, result::ResultSet, value::Value,
};
use sqlparser::{
    dialect::DuckDbDialect,
    keywords::Keyword,
    tokenizer::{Token, Tokenizer},
};
use std::sync::Arc;

/// Rows times fields of a result; about 512 MiB.
const CELLS_MAX: usize = 1 << 24;

/// Follows the whole value of a hash, so that its fields are typed here as they are on a shard. Compact JSON never ends
/// with it.
pub(super) const HASH_MARK: char = ' ';

/// The columns that `*` must be parsed as, so that [`super::Plan::expand_star`] can replace them by the rows' fields.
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

/// A column of the expanded result.
#[derive(Clone)]
struct Expanded {
    name: String,
    logical: Option<LogicalType>,
    values: Vec<Value>,
}

/// Replaces each pair of [`star_columns`] by the fields of the result's rows.
pub fn expand(result: &ResultSet, plan: &Plan) -> Result<(ResultSet, Vec<Warning>), QueryError> {
    let names = result.names();
    let is_star = |index: usize| names[index] == KEY_COLUMN && names.get(index + 1).is_some_and(|it| it == STAR_COLUMN);
    let copied = |index: usize| Expanded {
        name: names[index].clone(),
        logical: result.types()[index],
        values: result.rows().iter().map(|row| row[index].clone()).collect(),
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
        let values: Vec<&str> = result.rows().iter().map(|row| document(&row[index + 1])).collect();
        let fields = field_names(&values)?;
        if (columns.len() + fields.len()) * values.len() > CELLS_MAX {
            return Err(limit("the rows times the fields of `*`", "star_cells_max", CELLS_MAX));
        }
        warnings.clear();
        if fields.is_empty() || values.iter().any(|value| !value.starts_with('{')) {
            let is_shown = |value: &str| fields.is_empty() || !value.starts_with('{');
            let plain: Vec<&str> = values.iter().map(|value| if is_shown(value) { *value } else { "null" }).collect();
            columns.push(copied(index));
            columns.extend(decode(&[VALUE_COLUMN.to_owned()], &plain, plan, &mut warnings));
        }
        let mut decoded = decode(&fields, &values, plan, &mut warnings);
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
    for column in columns {
        rows.iter_mut().zip(column.values).for_each(|(row, value)| row.push(value));
    }
    Ok((ResultSet::of_rows(names, rows).with_types(types), warnings))
}

fn document(value: &Value) -> &str {
    if let Value::Text(text) = value { text } else { "null" }
}

/// The fields in the order of their first occurrence. An object is shown by the fields within it.
fn field_names(values: &[&str]) -> Result<Vec<String>, QueryError> {
    let mut names = TextInterner::default();
    // For each name: whether some row has fields within it, and whether some row has another value there.
    let mut uses: Vec<(bool, bool)> = Vec::new();
    for value in values {
        // A value that is no object has no fields.
        let _ = for_each_field(value.trim_end_matches(HASH_MARK), |name, json| {
            let id = names.intern(name) as usize;
            uses.resize(names.texts().len(), (false, false));
            match json {
                "null" | "{}" => {}
                _ if json.starts_with('{') => uses[id].0 = true,
                _ => uses[id].1 = true,
            }
        });
        if uses.len() > COLUMNS_MAX {
            return Err(limit("the fields of `*`", "columns_max", COLUMNS_MAX));
        }
    }
    if names.texts().iter().any(|name| name.len() > NAME_BYTES_MAX) {
        return Err(limit("the bytes of a column name", "name_bytes_max", NAME_BYTES_MAX));
    }
    let shown = names.texts().iter().zip(uses).filter(|(_, (has_fields, has_value))| *has_value || !has_fields);
    Ok(shown.map(|(name, _)| name.to_owned()).collect())
}

/// The columns `names` of JSON values, typed as in any other query.
fn decode(names: &[String], values: &[&str], plan: &Plan, warnings: &mut Vec<Warning>) -> Vec<Expanded> {
    let spec = |name: &String| {
        let declared = plan.declarations.iter().find(|spec| spec.name() == name && spec.reads_json());
        (declared.cloned().unwrap_or_else(|| ColumnSpec::Inferred(name.clone())), true)
    };
    let mut decoder = Decoder::new(names.iter().map(spec));
    let mut parts = Vec::new();
    for values in values.chunks(CHUNK_ROWS) {
        let mut builder = SegmentBuilder::default();
        for value in values {
            let kind = if value.ends_with(HASH_MARK) { RowKind::Hash } else { RowKind::Plain };
            builder.push_as(&mut decoder, &[], value.as_bytes(), kind, false);
        }
        parts.push((Arc::new(builder.finish()), None));
    }
    let sources = (0..names.len()).map(Source::Field).collect();
    let view = View { parts, sources, names: Arc::default() };
    let profile = view.profile();
    let mut columns = Vec::new();
    for (index, spec) in decoder.columns().iter().enumerate() {
        let declaration = spec.fixed_type().map_or(Declaration::Values, Declaration::Fixed);
        let evidence = Evidence { name: spec.name(), declaration, shapes: profile.shapes(index) };
        let column_type = evidence.column_type(false);
        warnings.extend(evidence.warnings(column_type, &[]));
        if plan.is_typed_by_index(spec.name()) {
            warnings.extend(evidence.index_warning(false));
        }
        let mut values = Vec::new();
        for chunk in view.columns([index]).typed_chunks(&[column_type]) {
            values.extend((0..chunk.rows()).map(|row| chunk.columns()[0].get(row)));
        }
        let logical = (!column_type.readings.is_untyped).then_some(column_type.logical);
        columns.push(Expanded { name: spec.name().to_owned(), logical, values });
    }
    columns
}
