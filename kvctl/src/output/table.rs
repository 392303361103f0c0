//! Borderless text tables.

use comfy_table::{Table, presets};

pub fn table<const N: usize>(header: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(header);
    table.add_rows(rows);
    table.trim_fmt()
}

/// The value, or `-` if there is none.
pub fn or_dash<T: ToString>(value: Option<T>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// The text, or `-` if it is empty.
pub fn text_or_dash(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { text.to_owned() }
}

/// A staleness in milliseconds, or `unknown`.
pub fn staleness_text(staleness_ms: Option<u64>) -> String {
    staleness_ms.map_or_else(|| "unknown".to_owned(), |staleness| format!("{staleness} ms"))
}
