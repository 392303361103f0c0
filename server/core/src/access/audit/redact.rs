//! Redacts the keys and prefixes in the text of an audit event.
//!
//! A denial or a grant names them as [`Need`](crate::access::Need) prints them: `read on "KEY" in keyspace "NAME"`.

const AFTER_KEY: &str = " in keyspace ";
const HIDDEN: &str = "(hidden)";

/// Every quoted string is skipped whole, so that no name can be mistaken for the text around a key.
pub(super) fn without_keys(text: &str) -> String {
    let mut redacted = String::new();
    let mut rest = text;
    while let Some(start) = rest.find('"') {
        let (before, from_quote) = rest.split_at(start);
        let (quoted, after) = from_quote.split_at(quoted_length(from_quote));
        redacted.push_str(before);
        redacted.push_str(if after.starts_with(AFTER_KEY) { HIDDEN } else { quoted });
        rest = after;
    }
    redacted + rest
}

/// The length of the quoted string that `text` begins with, including its quotes.
fn quoted_length(text: &str) -> usize {
    let mut is_escaped = false;
    for (at, byte) in text.bytes().enumerate().skip(1) {
        if byte == b'"' && !is_escaped {
            return at + 1;
        }
        is_escaped = byte == b'\\' && !is_escaped;
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{access::Need, text::quoted};

    #[test]
    fn key_of_a_need_is_hidden_whatever_it_and_the_names_contain() {
        for odd in ["plain", "a\"b", "a\\", "é on ", "\" in keyspace \""] {
            let user = quoted(odd);
            let text = format!("user {user} lacks {}: ask", Need::read("shop", odd.as_bytes()));
            assert_eq!(without_keys(&text), format!("user {user} lacks read on (hidden) in keyspace \"shop\": ask"));
        }
        let whole = Need::read("shop", b"").to_string();
        assert_eq!(without_keys(&whole), whole);
    }
}
