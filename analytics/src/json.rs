//! Reads and writes the JSON text of documents, one level at a time, so that nesting costs no stack.
//!
//! **Invariant.** No text makes it panic. Of a field that occurs twice, the last occurrence counts.

use crate::{
    logical::LogicalType,
    number::Number,
    value::{Value, ValueType, text_in},
};
use serde::de::{Deserializer as _, MapAccess, Visitor};
use serde_json::value::RawValue;
use std::{borrow::Cow, cmp::Ordering, fmt};

/// Levels of arrays that sort by their elements; deeper ones sort as text.
const SORTED_DEPTH_MAX: usize = 8;

/// Steps of one path.
const STEPS_MAX: usize = 32;

/// The elements of an array.
pub fn elements(json: &str) -> Option<Vec<&str>> {
    let elements: Vec<&RawValue> = serde_json::from_str(json).ok()?;
    Some(elements.into_iter().map(RawValue::get).collect())
}

/// The fields of an object, in their order.
pub fn fields(json: &str) -> Option<Vec<(String, &str)>> {
    struct Fields;

    impl<'de> Visitor<'de> for Fields {
        type Value = Vec<(String, &'de str)>;

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            let mut fields = Vec::new();
            while let Some((name, value)) = map.next_entry::<String, &RawValue>()? {
                fields.push((name, value.get()));
            }
            Ok(fields)
        }
    }

    serde_json::Deserializer::from_str(json).deserialize_map(Fields).ok()
}

pub fn field<'a>(json: &'a str, name: &str) -> Option<&'a str> {
    fields(json)?.into_iter().rfind(|(known, _)| known == name).map(|(_, value)| value)
}

/// The element at an index from 0, or from the end if it is negative.
pub fn nth<'a>(elements: &[&'a str], index: i64) -> Option<&'a str> {
    let index = if index < 0 { index + elements.len() as i64 } else { index };
    elements.get(usize::try_from(index).ok()?).copied()
}

/// The value at a path: `$.a[0]`, `/a/0`, or the name of one field.
pub fn at_path<'a>(json: &'a str, path: &str) -> Result<Option<&'a str>, String> {
    let malformed = || {
        let path = crate::text::quoted(path);
        format!("{path} is no path like '$.items[0].name' of at most {STEPS_MAX} steps, without wildcards")
    };
    if path.matches(['.', '[', '/']).count() > STEPS_MAX && path.starts_with(['$', '/']) {
        return Err(malformed());
    }
    let mut found = Some(json);
    if let Some(pointer) = path.strip_prefix('/') {
        for step in pointer.split('/') {
            found = found.and_then(|json| match elements(json) {
                Some(elements) => elements.get(step.parse::<usize>().ok()?).copied(),
                None => field(json, &step.replace("~1", "/").replace("~0", "~")),
            });
        }
        return Ok(found);
    }
    let Some(mut rest) = path.strip_prefix('$') else { return Ok(field(json, path)) };
    while !rest.is_empty() {
        if let Some(index) = rest.strip_prefix('[') {
            let (index, after) = index.split_once(']').ok_or_else(malformed)?;
            let index: i64 = index.trim_start_matches('#').parse().map_err(|_| malformed())?;
            found = found.and_then(|json| nth(&elements(json)?, index));
            rest = after;
            continue;
        }
        let name = rest.strip_prefix('.').filter(|name| !name.starts_with('*')).ok_or_else(malformed)?;
        let (name, after) = match name.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"').ok_or_else(malformed)?,
            None => name.split_at(name.find(['.', '[']).filter(|end| *end > 0).unwrap_or(name.len())),
        };
        found = found.and_then(|json| field(json, name));
        rest = after;
    }
    Ok(found)
}

fn number(json: &str) -> Option<Value> {
    let number = Number::parse(json)?;
    Some(number.integer.map_or(Value::F64(Value::canonical(number.float)), Value::I64))
}

/// A string without its quotes and escapes, a fraction in its shortest form, and anything else as it is.
pub fn text(json: &str) -> Cow<'_, str> {
    match json.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        Some(plain) if !plain.contains('\\') => plain.into(),
        Some(_) => serde_json::from_str::<String>(json).map_or(json.into(), Cow::Owned),
        None => match Number::parse(json) {
            Some(number) if json.contains(['.', 'e', 'E']) => number.canonical().into(),
            _ => json.into(),
        },
    }
}

/// An element as a value of SQL, in which equal scalars have equal text.
pub fn element(json: Option<&str>) -> Value {
    let Some(json) = json.filter(|json| *json != "null") else { return Value::Missing };
    let text: Cow<'_, str> = match number(json) {
        Some(Value::F64(float)) if float.fract() == 0.0 && float.abs() < 1e15 => (float as i64).to_string().into(),
        Some(_) => text(json),
        None if json.starts_with('"') && json.contains('\\') => string(&text(json)).into(),
        None => json.into(),
    };
    Value::Text(text.into())
}

pub fn string(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// A stored value of type `logical` as JSON.
pub fn of_value(value: &Value, logical: LogicalType) -> String {
    match logical {
        _ if value.is_missing() => "null".to_owned(),
        LogicalType::Json | LogicalType::Decimal { .. } => logical.text(value),
        _ => logical.json(value).to_string(),
    }
}

pub fn array(elements: impl IntoIterator<Item = String>) -> Value {
    Value::Text(format!("[{}]", elements.into_iter().collect::<Vec<_>>().join(",")).into())
}

/// A stored value to compare JSON values with. A document is read once, however many comparisons follow.
pub struct Comparand<'a> {
    pub value: &'a Value,
    pub logical: LogicalType,
    sort_key: String,
}

impl<'a> Comparand<'a> {
    pub fn new(value: &'a Value, logical: LogicalType) -> Comparand<'a> {
        let sort_key = if logical == LogicalType::Json { sort_key(text_in(value)) } else { String::new() };
        Comparand { value, logical, sort_key }
    }
}

/// The order of a JSON value and a stored one; `None` if the first does not convert to the type of the second.
pub fn compare(json: &str, other: &Comparand<'_>) -> Option<Ordering> {
    let converted = match other.logical {
        LogicalType::Json => return Some(sort_key(json).cmp(&other.sort_key)),
        LogicalType::I64 | LogicalType::F64 => number(&text(json))?,
        LogicalType::Date => LogicalType::Timestamp.parse(&text(json))?,
        logical => logical.parse(&text(json))?,
    };
    Some(converted.cmp(other.value))
}

/// A text that sorts as the value does: booleans, numbers, strings, arrays by their elements, objects, and null.
pub fn sort_key(json: &str) -> String {
    let mut key = String::new();
    push_sort_key(&mut key, json, 0);
    key
}

fn push_sort_key(key: &mut String, json: &str, depth: usize) {
    if let Some(number) = Number::parse(json) {
        // Integers that round to the same double are told apart by what the rounding dropped.
        let dropped = number.integer.map_or(0, |integer| (i128::from(integer) - number.float as i128) as i64);
        let parts = [Value::F64(number.float), Value::I64(dropped)].map(|part| ordered_bits(&part).unwrap_or(0));
        key.push_str(&format!("2{:016x}{:016x}", parts[0], parts[1]));
    } else if let Some(elements) = elements(json).filter(|_| depth < SORTED_DEPTH_MAX) {
        key.push('4');
        elements.into_iter().for_each(|element| push_sort_key(key, element, depth + 1));
        key.push('0');
    } else {
        key.push(match json.as_bytes().first() {
            Some(b't' | b'f') => '1',
            Some(b'"') => '3',
            Some(b'n') => '6',
            _ => '5',
        });
        key.push_str(&text(json).replace('\0', "\0\u{1}"));
        key.push_str("\0\0");
    }
}

/// Bits that sort as the value does among those of its type; `None` for text and null.
pub fn ordered_bits(value: &Value) -> Option<u64> {
    const SIGN: u64 = 1 << 63;
    let bits = value.pattern()?;
    Some(if matches!(value, Value::F64(_)) && bits & SIGN != 0 { !bits } else { bits ^ SIGN })
}

/// Gives a result column of elements the type that all of them have, and returns that type.
pub fn narrow(rows: &mut [Vec<Value>], column: usize) -> Option<LogicalType> {
    let mut kinds = Vec::new();
    let mut has_large = false;
    for value in rows.iter().map(|row| &row[column]).filter(|value| !value.is_missing()) {
        let json = text_in(value);
        let kind = match Number::parse(json) {
            Some(number) if number.is_code => return Some(LogicalType::Json),
            Some(number) => {
                has_large |= number.is_large();
                if number.integer.is_some() { ValueType::I64 } else { ValueType::F64 }
            }
            None if json.starts_with('"') => ValueType::Text,
            None if json == "true" || json == "false" => ValueType::Bool,
            None => return Some(LogicalType::Json),
        };
        if !kinds.contains(&kind) {
            kinds.push(kind);
        }
    }
    kinds.sort_unstable();
    let logical = match kinds[..] {
        [] => return None,
        [kind] => kind.into(),
        [ValueType::I64, ValueType::F64] if !has_large => LogicalType::F64,
        _ => return Some(LogicalType::Json),
    };
    for value in rows.iter_mut().map(|row| &mut row[column]).filter(|value| !value.is_missing()) {
        *value = logical.parse(&text(text_in(value))).unwrap_or(Value::Missing);
    }
    Some(logical)
}
