//! Writes a value of a physical type as text or as JSON.

use crate::{timestamp, value::Value};
use serde_json::{Value as Json, json};

/// Formats a value for text and CSV output.
#[must_use]
pub fn text_of(value: &Value) -> String {
    match value {
        Value::I64(number) => number.to_string(),
        Value::Wide(number) => number.to_string(),
        Value::F64(number) => format_number(*number),
        Value::Bool(flag) => flag.to_string(),
        Value::Timestamp(micros) => timestamp::format(*micros),
        Value::Text(text) => text.to_string(),
        Value::List(_) => json_of(value).to_string(),
        Value::Missing => String::new(),
    }
}

/// The shortest text that reads back as the same number.
fn format_number(number: f64) -> String {
    if number.is_nan() { "NaN".to_owned() } else { format!("{number:?}") }
}

/// Formats a value for JSON output. An integer beyond 64 bits is a string, because parsers would round it.
pub fn json_of(value: &Value) -> Json {
    match value {
        Value::I64(number) => json!(number),
        Value::Wide(number) => json!(number.to_string()),
        // JSON has no NaN or infinities. They are written as strings because null means missing.
        Value::F64(number) if !number.is_finite() => json!(format_number(*number)),
        Value::F64(number) => json!(number),
        Value::Bool(flag) => json!(flag),
        Value::Timestamp(micros) => json!(timestamp::format(*micros)),
        Value::Text(text) => json!(text.as_ref()),
        Value::List(values) => values.iter().map(json_of).collect(),
        Value::Missing => Json::Null,
    }
}
