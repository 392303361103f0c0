//! Derives from a filter the ranges of keys that it can match.
//!
//! **Invariant.** The ranges hold every key that passes the filter, also one that is not UTF-8 and is compared in its
//! escaped form.

use super::{
    Statement,
    syntax::{call_of, string_of},
};
use crate::keyspace::KEY_COLUMN;
use sqlparser::ast::{BinaryOperator, Expr as Syntax};

/// Beyond this, an intersection keeps one of its sides.
const RANGES_MAX: usize = 1_024;

/// A range of keys; by default all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyRange {
    /// Inclusive.
    pub start: Vec<u8>,
    /// Exclusive; `None` = no end.
    pub end: Option<Vec<u8>>,
}

impl KeyRange {
    fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && self.end.as_deref().is_none_or(|end| key < end)
    }

    fn intersection(&self, other: &KeyRange) -> KeyRange {
        let end = self.end.iter().chain(&other.end).min().cloned();
        KeyRange { start: self.start.clone().max(other.start.clone()), end }
    }
}

/// `None` = any key.
type Ranges = Option<Vec<KeyRange>>;

pub(crate) fn of_statement(statement: &Statement) -> Ranges {
    if statement.items.iter().any(|item| item.alias.as_deref() == Some(KEY_COLUMN)) {
        return None;
    }
    of_condition(&statement.filter.as_ref()?.syntax)
}

fn of_condition(syntax: &Syntax) -> Ranges {
    match syntax {
        Syntax::Nested(inner) => of_condition(inner),
        Syntax::BinaryOp { left, op: BinaryOperator::And, right } => {
            intersection(of_condition(left), of_condition(right))
        }
        Syntax::BinaryOp { left, op: BinaryOperator::Or, right } => {
            Some([of_condition(left)?, of_condition(right)?].concat())
        }
        Syntax::BinaryOp { left, op, right } => {
            let is_key_left = is_key(left);
            if !is_key_left && !is_key(right) {
                return None;
            }
            let text = literal(if is_key_left { right } else { left })?;
            match op {
                BinaryOperator::Eq => Some(vec![matching(text.as_bytes(), false)]),
                BinaryOperator::Lt | BinaryOperator::LtEq if is_key_left => at_most(text),
                BinaryOperator::Gt | BinaryOperator::GtEq if !is_key_left => at_most(text),
                BinaryOperator::Lt | BinaryOperator::LtEq | BinaryOperator::Gt | BinaryOperator::GtEq => at_least(text),
                _ => None,
            }
        }
        Syntax::Between { expr, negated: false, low, high } if is_key(expr) => {
            intersection(literal(low).and_then(at_least), literal(high).and_then(at_most))
        }
        Syntax::InList { expr, list, negated: false } if is_key(expr) => {
            list.iter().map(|item| Some(matching(literal(item)?.as_bytes(), false))).collect()
        }
        Syntax::Like { negated: false, any: false, expr, pattern, escape_char: None } if is_key(expr) => {
            let prefix = literal(pattern)?.split(['%', '_']).next()?;
            Some(vec![matching(prefix.as_bytes(), true)])
        }
        _ => match call_of(syntax)? {
            (name, arguments) if name == "starts_with" && arguments.len() == 2 && is_key(arguments[0]) => {
                Some(vec![matching(literal(arguments[1])?.as_bytes(), true)])
            }
            _ => None,
        },
    }
}

fn is_key(syntax: &Syntax) -> bool {
    matches!(syntax, Syntax::Identifier(name) if name.value == KEY_COLUMN)
}

/// A text with a backslash may stand for an escaped byte.
fn literal(syntax: &Syntax) -> Option<&str> {
    string_of(syntax).filter(|text| !text.contains('\\'))
}

fn matching(key: &[u8], is_prefix: bool) -> KeyRange {
    let end = if is_prefix {
        // The last byte of UTF-8 is never 0xff.
        key.split_last().map(|(last, rest)| [rest, &[last + 1]].concat())
    } else {
        Some([key, &[0]].concat())
    };
    KeyRange { start: key.to_vec(), end }
}

fn at_least(text: &str) -> Ranges {
    text.is_ascii().then(|| vec![KeyRange { start: text.as_bytes().to_vec(), end: None }])
}

fn at_most(text: &str) -> Ranges {
    if !text.is_ascii() || text.len() >= RANGES_MAX {
        return None;
    }
    let mut ranges = vec![KeyRange { end: matching(text.as_bytes(), false).end, ..KeyRange::default() }];
    // An escaped byte sorts as a backslash, and so below a later letter that the byte itself is above.
    for (at, _) in text.bytes().enumerate().filter(|(_, letter)| *letter > b'\\') {
        let prefix = &text.as_bytes()[..at];
        ranges.push(KeyRange { start: [prefix, &[0x80]].concat(), end: matching(prefix, true).end });
    }
    Some(ranges)
}

fn intersection(left: Ranges, right: Ranges) -> Ranges {
    match (left, right) {
        (Some(left), Some(right)) if left.len() * right.len() <= RANGES_MAX => {
            let shared = left.iter().flat_map(|one| right.iter().map(|other| one.intersection(other)));
            Some(shared.filter(|range| range.contains(&range.start)).collect())
        }
        (left, right) => left.or(right),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::query::Clauses;

    #[test]
    fn ranges_hold_the_keys_that_can_match() {
        let keys: [&[u8]; 5] = [b"a", b"b", b"b/1", b"c", b"\xff"];
        for (filter, expected) in [
            ("_key = 'b'", ".x..."),
            ("'b' = _key or (_key = 'c')", ".x.x."),
            ("_key in ('a', 'c') and n > 1", "x..x."),
            ("_key like 'b%1'", ".xx.."),
            ("starts_with(_key, 'b/')", "..x.."),
            ("_key between 'b' and 'b/2'", ".xx.x"),
            ("'b' < _key", ".xxxx"),
            ("_key <= 'b'", "xx..x"),
            ("_key = 'a' and _key = 'b'", "....."),
            ("_key = 'a' or n > 1", "xxxxx"),
            ("not _key = 'a'", "xxxxx"),
            ("_key not in ('a')", "xxxxx"),
            (r"_key = '\xff'", "xxxxx"),
        ] {
            let clauses = Clauses { aggregates: "count()", filter, ..Clauses::default() };
            let ranges = of_statement(&Statement::of_clauses(clauses, Statement::TERMS_MAX).unwrap());
            let ranges = ranges.unwrap_or_else(|| vec![KeyRange::default()]);
            let held = keys.map(|key| if ranges.iter().any(|range| range.contains(key)) { 'x' } else { '.' });
            assert_eq!(String::from_iter(held), expected, "{filter}");
        }
    }
}
