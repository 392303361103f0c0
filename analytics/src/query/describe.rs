//! `DESCRIBE`: rewritten to a `SELECT`, whose result gives the names and types.

use crate::limits::Limits;
use sqlparser::{
    dialect::DuckDbDialect,
    keywords::Keyword,
    tokenizer::{Token, Tokenizer},
};

/// Has the columns of a table, and no row.
pub const DESCRIBED_SELECT: &str = "SELECT * LIMIT 0";

/// The `SELECT` to run for `DESCRIBE`, `DESCRIBE table` or `DESCRIBE SELECT …`; `None` for other text.
/// [`crate::result::ResultSet::description`] turns its result into the answer.
#[must_use]
pub fn described_select(text: &str) -> Option<String> {
    if text.len() > Limits::default().query_bytes_max || !text.to_ascii_lowercase().contains("describe") {
        return None;
    }
    let tokens = Tokenizer::new(&DuckDbDialect, text).with_unescape(false).tokenize().ok()?;
    let [Token::Word(first), rest @ ..] = trimmed(&tokens) else { return None };
    if first.keyword != Keyword::DESCRIBE {
        return None;
    }
    let rest = trimmed(rest);
    let subject: String = rest.iter().map(Token::to_string).collect();
    Some(match rest {
        [] => DESCRIBED_SELECT.to_owned(),
        [Token::Word(word), ..] if word.keyword == Keyword::SELECT => subject,
        _ => format!("SELECT * FROM {subject} LIMIT 0"),
    })
}

fn trimmed(mut tokens: &[Token]) -> &[Token] {
    while let [Token::Whitespace(_), rest @ ..] | [rest @ .., Token::Whitespace(_) | Token::SemiColon] = tokens {
        tokens = rest;
    }
    tokens
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_describe_is_rewritten() {
        for (text, select) in [
            ("describe;", Some("SELECT * LIMIT 0")),
            ("-- a\nDESCRIBE \"a-b\"; -- b", Some("SELECT * FROM \"a-b\" LIMIT 0")),
            ("DESCRIBE 'it''s.csv'", Some("SELECT * FROM 'it''s.csv' LIMIT 0")),
            ("DESCRIBE SELECT a -- b\n+ 1.50", Some("SELECT a -- b\n\n+ 1.50")),
            ("SELECT 'describe'", None),
            ("described", None),
        ] {
            assert_eq!(described_select(text).as_deref(), select, "{text}");
        }
    }
}
