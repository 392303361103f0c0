//! A user's text in messages and logs.

/// Quotes and escapes as JSON does.
pub fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
