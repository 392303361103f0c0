//! The user's text in messages: short, on one line, and without control characters.

/// The flag that declares a column's type.
pub fn schema_flag(name: &str, word: &str) -> String {
    format!("--schema '{}:{word}'", escaped(name, 60))
}

/// At most `chars_max` characters of `text`, with control characters escaped.
pub fn escaped(text: &str, chars_max: usize) -> String {
    let mut shown = String::new();
    for (count, letter) in text.chars().enumerate() {
        match letter {
            _ if count == chars_max => return shown + "…",
            _ if letter.is_control() => shown.extend(letter.escape_default()),
            _ => shown.push(letter),
        }
    }
    shown
}

/// A cell or a name, in backquotes.
pub fn quoted(text: &str) -> String {
    format!("`{}`", escaped(text, 60))
}
