//! The types that a Parquet file declares, as logical types.

use crate::{keyspace::typing::Declaration, logical::LogicalType};
use arrow_schema::{DataType, TimeUnit};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use parquet::{
    basic::{ConvertedType, LogicalType as Annotation, Repetition, Type as Physical},
    file::metadata::FileMetaData,
    schema::types::{Type, TypePtr},
};
use std::collections::BTreeMap;

/// Parquet has no duration. Arrow's writers store an integer, and the unit in a schema of their own.
#[derive(Default)]
pub struct Durations(Vec<(TypePtr, i128)>);

impl Durations {
    pub fn of(metadata: &FileMetaData) -> Durations {
        let mut pairs = metadata.key_value_metadata().into_iter().flatten();
        let encoded = pairs.find(|pair| pair.key == "ARROW:schema").and_then(|pair| pair.value.as_ref());
        let bytes = encoded.and_then(|text| STANDARD.decode(text).ok()).unwrap_or_default();
        // The library panics on some types that it does not know.
        let parsed = std::panic::catch_unwind(|| arrow_ipc::convert::try_schema_from_ipc_buffer(&bytes));
        let Ok(Ok(schema)) = parsed else { return Durations::default() };
        let mut units = Vec::new();
        for field in schema.fields() {
            push_leaves(field.data_type(), &mut units);
        }
        let columns = metadata.schema_descr().columns();
        if columns.len() != units.len() {
            return Durations::default();
        }
        Durations(
            columns.iter().zip(units).filter_map(|(column, unit)| Some((column.self_type_ptr(), unit?))).collect(),
        )
    }

    /// The nanoseconds of one unit, if the leaf is a duration.
    pub fn unit_nanos(&self, leaf: &Type) -> Option<i128> {
        self.0.iter().find(|(duration, _)| std::ptr::eq(&**duration, leaf)).map(|(_, unit)| *unit)
    }
}

/// Appends the unit in nanoseconds of each leaf that is a duration, and `None` for each other.
fn push_leaves(data_type: &DataType, units: &mut Vec<Option<i128>>) {
    match data_type {
        DataType::Struct(fields) => fields.iter().for_each(|field| push_leaves(field.data_type(), units)),
        DataType::List(field)
        | DataType::LargeList(field)
        | DataType::FixedSizeList(field, _)
        | DataType::Map(field, _) => push_leaves(field.data_type(), units),
        DataType::Duration(TimeUnit::Second) => units.push(Some(1_000_000_000)),
        DataType::Duration(TimeUnit::Millisecond) => units.push(Some(1_000_000)),
        DataType::Duration(TimeUnit::Microsecond) => units.push(Some(1_000)),
        DataType::Duration(TimeUnit::Nanosecond) => units.push(Some(1)),
        _ => units.push(None),
    }
}

pub fn fields_of(schema: Option<&Type>) -> &[TypePtr] {
    schema.filter(|schema| schema.is_group()).map_or(&[], Type::get_fields)
}

pub fn is_repeated(schema: &Type) -> bool {
    let info = schema.get_basic_info();
    info.has_repetition() && info.repetition() == Repetition::REPEATED
}

/// Adds the columns within `group` that are outside lists and maps, with names like `user.age`.
pub fn declare(group: &Type, prefix: &str, durations: &Durations, columns: &mut BTreeMap<String, Declaration>) {
    for field in fields_of(Some(group)).iter().filter(|field| !is_repeated(field)) {
        let name = format!("{prefix}{}", field.name());
        if field.is_group() {
            declare(field, &format!("{name}."), durations, columns);
        } else {
            columns.insert(name, declaration(field, durations));
        }
    }
}

fn declaration(leaf: &Type, durations: &Durations) -> Declaration {
    let info = leaf.get_basic_info();
    Declaration::Fixed(match (info.logical_type_ref(), info.converted_type(), leaf.get_physical_type()) {
        _ if durations.unit_nanos(leaf).is_some() => LogicalType::Interval,
        // A column of nulls has no type, and no type holds every unsigned integer.
        (Some(Annotation::Unknown), ..) | (_, ConvertedType::UINT_64, _) => return Declaration::Values,
        (_, ConvertedType::DECIMAL, _) => {
            let digits = u8::try_from(leaf.get_precision()).ok().zip(u8::try_from(leaf.get_scale()).ok());
            let logical = digits.and_then(|(precision, scale)| LogicalType::decimal(precision, scale));
            return logical.map_or(Declaration::Values, Declaration::Fixed);
        }
        (_, ConvertedType::DATE, _) => LogicalType::Date,
        (Some(Annotation::Time(_)), ..) | (_, ConvertedType::TIME_MILLIS | ConvertedType::TIME_MICROS, _) => {
            LogicalType::Time
        }
        (Some(Annotation::Timestamp(_)), ..)
        | (_, ConvertedType::TIMESTAMP_MILLIS | ConvertedType::TIMESTAMP_MICROS, _)
        | (.., Physical::INT96) => LogicalType::Timestamp,
        (.., Physical::BOOLEAN) => LogicalType::Bool,
        (.., Physical::INT32 | Physical::INT64) => LogicalType::I64,
        (Some(Annotation::Float16), ..) | (.., Physical::FLOAT | Physical::DOUBLE) => LogicalType::F64,
        (.., Physical::BYTE_ARRAY | Physical::FIXED_LEN_BYTE_ARRAY) => return Declaration::Strings,
    })
}
