//! The metadata results of Flight SQL. There is no catalog, and one schema without a name, whose tables are keyspaces.
//!
//! **Invariant.** Each result is one batch with the protocol's names, types and nullability: ADBC compares all three,
//! and looks for a table only in the first batch.

use super::messages::TableFilter;
use arrow_array::{
    ArrayRef, BinaryArray, BooleanArray, Int32Array, RecordBatch, StringArray, UInt32Array, UnionArray,
    new_empty_array, new_null_array,
};
use arrow_schema::{DataType, Field, UnionFields};
use bytes::Bytes;
use std::sync::Arc;

const TABLE_TYPE: &str = "TABLE";

enum Info {
    Text(&'static str),
    Flag(bool),
    Choice(i32),
}

/// By the codes of the protocol's `SqlInfo`.
const SERVER_INFO: [(u32, Info); 12] = [
    (0, Info::Text("Kvorum")),
    (1, Info::Text(env!("CARGO_PKG_VERSION"))),
    (3, Info::Flag(true)),    // read-only
    (4, Info::Flag(true)),    // SQL
    (5, Info::Flag(false)),   // Substrait
    (8, Info::Choice(0)),     // no transactions
    (9, Info::Flag(false)),   // an action that cancels
    (10, Info::Flag(false)),  // ingestion
    (500, Info::Flag(false)), // DDL for catalogs
    (501, Info::Flag(false)), // DDL for schemas
    (502, Info::Flag(false)), // DDL for tables
    (504, Info::Text("\"")),  // the quote of identifiers
];

/// Each column has its name, its values, and whether it is nullable.
fn batch(columns: Vec<(&str, ArrayRef, bool)>) -> RecordBatch {
    RecordBatch::try_from_iter_with_nullable(columns).expect("the columns have one length")
}

fn repeated(text: &str, rows: usize) -> ArrayRef {
    Arc::new(StringArray::from(vec![text; rows]))
}

pub fn catalogs() -> RecordBatch {
    batch(vec![("catalog_name", repeated("", 0), false)])
}

pub fn table_types() -> RecordBatch {
    batch(vec![("table_type", repeated(TABLE_TYPE, 1), false)])
}

pub fn schemas(filter: &TableFilter) -> RecordBatch {
    let rows = usize::from(selects_schema(filter));
    let catalogs = new_null_array(&DataType::Utf8, rows);
    batch(vec![("catalog_name", catalogs, true), ("db_schema_name", repeated("", rows), false)])
}

/// `schemas` has the encoded Arrow schema of each table.
pub fn tables(names: Vec<String>, schemas: Option<Vec<Bytes>>) -> RecordBatch {
    let rows = names.len();
    let names: ArrayRef = Arc::new(StringArray::from(names));
    let mut columns = vec![
        ("catalog_name", new_null_array(&DataType::Utf8, rows), true),
        ("db_schema_name", repeated("", rows), true),
        ("table_name", names, false),
        ("table_type", repeated(TABLE_TYPE, rows), false),
    ];
    if let Some(schemas) = schemas {
        let schemas: ArrayRef = Arc::new(BinaryArray::from_iter_values(schemas));
        columns.push(("table_schema", schemas, false));
    }
    batch(columns)
}

/// What is known of `wanted`; everything if that is empty.
pub fn server_info(wanted: &[u32]) -> RecordBatch {
    let mut codes = Vec::new();
    let mut type_ids: Vec<i8> = Vec::new();
    let mut offsets: Vec<i32> = Vec::new();
    let mut texts = Vec::new();
    let mut flags = Vec::new();
    let mut choices = Vec::new();
    for (code, info) in SERVER_INFO.into_iter().filter(|(code, _)| wanted.is_empty() || wanted.contains(code)) {
        let type_id = match info {
            Info::Text(text) => {
                texts.push(text);
                0
            }
            Info::Flag(flag) => {
                flags.push(flag);
                1
            }
            Info::Choice(choice) => {
                choices.push(choice);
                3
            }
        };
        codes.push(code);
        offsets.push(type_ids.iter().filter(|earlier| **earlier == type_id).count() as i32);
        type_ids.push(type_id);
    }
    let map_keys = Field::new("key", DataType::Int32, false);
    let map_values = Field::new("value", DataType::new_list(DataType::Int32, true), true);
    let fields = [
        Field::new("string_value", DataType::Utf8, false),
        Field::new("bool_value", DataType::Boolean, false),
        Field::new("bigint_value", DataType::Int64, false),
        Field::new("int32_bitmask", DataType::Int32, false),
        Field::new("string_list", DataType::new_list(DataType::Utf8, true), false),
        Field::new_map("int32_to_int32_list_map", "entries", map_keys, map_values, false, false),
    ];
    let mut children: Vec<ArrayRef> = fields.iter().map(|field| new_empty_array(field.data_type())).collect();
    children[0] = Arc::new(StringArray::from(texts));
    children[1] = Arc::new(BooleanArray::from(flags));
    children[3] = Arc::new(Int32Array::from(choices));
    let fields: UnionFields = (0_i8..).zip(fields.map(Arc::new)).collect();
    let values = UnionArray::try_new(fields, type_ids.into(), Some(offsets.into()), children);
    let values: ArrayRef = Arc::new(values.expect("each offset lies within its child"));
    let codes: ArrayRef = Arc::new(UInt32Array::from(codes));
    batch(vec![("info_name", codes, false), ("value", values, false)])
}

fn selects_schema(filter: &TableFilter) -> bool {
    filter.catalog.is_empty() && filter.schema_pattern.bytes().all(|byte| byte == b'%')
}

/// The names that pass the filter, in order.
pub fn select_tables(filter: &TableFilter, mut names: Vec<String>) -> Vec<String> {
    let has_type = filter.table_types.is_empty() || filter.table_types.iter().any(|kind| kind == TABLE_TYPE);
    if !has_type || !selects_schema(filter) {
        return Vec::new();
    }
    let mut pattern = filter.name_pattern.as_deref().unwrap_or("%").as_bytes().to_vec();
    pattern.dedup_by(|next, previous| *next == b'%' && *previous == b'%');
    names.retain(|name| is_like(name.as_bytes(), &pattern));
    names.sort_unstable();
    names
}

/// SQL's `LIKE` for an ASCII name. It tracks the lengths of the name's prefixes that match the pattern so far. Each
/// byte but `%` raises the shortest, so without repeated `%` the name's length bounds the work.
fn is_like(name: &[u8], pattern: &[u8]) -> bool {
    let mut lengths = vec![0];
    for &wanted in pattern {
        let Some(&shortest) = lengths.first() else { return false };
        if wanted == b'%' {
            lengths = (shortest..=name.len()).collect();
            continue;
        }
        lengths.retain(|&length| length < name.len() && (wanted == b'_' || name[length] == wanted));
        for length in &mut lengths {
            *length += 1;
        }
    }
    lengths.contains(&name.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_names_are_matched_as_by_like() {
        let selected = |pattern: &str| {
            let filter = TableFilter { name_pattern: Some(pattern.to_owned()), ..TableFilter::default() };
            select_tables(&filter, ["abab", "ab", "b"].map(str::to_owned).to_vec()).join(" ")
        };
        for (pattern, names) in [("%%", "ab abab b"), ("%ab", "ab abab"), ("_b", "ab"), ("a%a_", "abab"), ("a", "")] {
            assert_eq!(selected(pattern), names, "{pattern}");
        }
        assert_eq!(selected(""), "");
        assert_eq!(selected(&"%_".repeat(100_000)), "");
    }
}
