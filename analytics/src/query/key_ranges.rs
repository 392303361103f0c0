//! Derives from a filter the ranges of keys that it can match.
//!
//! **Invariant.** The ranges hold every key that passes the filter, also one that is not UTF-8 and is compared in its
//! escaped form.

use super::{
    Comparison, Statement,
    syntax::{bare, call_of, column_name, comparison_of, digits_of, string_of},
};
use crate::{
    schema::KEY_COLUMN,
    timestamp::{self, DAY_MICROS},
    value::Value,
};
use sqlparser::ast::{BinaryOperator, DataType, Expr as Syntax, InTarget, UnaryOperator, Value as Literal};

/// An upper bound that is longer than this limits nothing.
const BOUND_BYTES_MAX: usize = 1_024;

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
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && self.end.as_deref().is_none_or(|end| key < end)
    }

    fn intersection(&self, other: &KeyRange) -> KeyRange {
        let end = self.end.iter().chain(&other.end).min().cloned();
        KeyRange { start: self.start.clone().max(other.start.clone()), end }
    }
}

/// Ascending and disjoint; `None` = any key.
type Ranges = Option<Vec<KeyRange>>;

pub(crate) fn of_statement(statement: &Statement) -> Ranges {
    let ranges = intersection(of_condition(&statement.filter.as_ref()?.syntax, false), between_bounds(statement))?;
    // A condition such as `_key LIKE '%a'` selects nothing in advance.
    if ranges == [KeyRange::default()] { None } else { Some(ranges) }
}

/// Whether the filter has only conditions on the key, such that the matching rows are the first of the ranges.
pub(crate) fn is_exact(statement: &Statement) -> bool {
    exact_conjuncts(statement) == statement.conjuncts().len()
}

/// How many conditions of the filter hold for every UTF-8 key that is in the ranges and below the [`upper_bound`].
pub(crate) fn exact_conjuncts(statement: &Statement) -> usize {
    statement.conjuncts().into_iter().filter(|it| is_expressed(it, true)).count()
}

/// The lowest text above which a condition of the filter excludes all keys.
pub(crate) fn upper_bound(statement: &Statement) -> Option<String> {
    let bound = |syntax: &Syntax| match syntax {
        Syntax::BinaryOp { left, op, right } => match comparison_of(op)? {
            Comparison::Less | Comparison::LessOrEqual if is_key(left) => literal(right),
            Comparison::Greater | Comparison::GreaterOrEqual if is_key(right) => literal(left),
            _ => None,
        },
        Syntax::Between { expr, negated: false, high, .. } if is_key(expr) => literal(high),
        _ => None,
    };
    statement.conjuncts().into_iter().filter_map(bound).min()
}

/// The highest text below which a condition of the filter excludes all keys.
fn lower_bound(statement: &Statement) -> Option<String> {
    let bound = |syntax: &Syntax| match syntax {
        Syntax::BinaryOp { left, op, right } => match comparison_of(op)? {
            Comparison::Greater | Comparison::GreaterOrEqual if is_key(left) => literal(right),
            Comparison::Less | Comparison::LessOrEqual if is_key(right) => literal(left),
            _ => None,
        },
        Syntax::Between { expr, negated: false, low, .. } if is_key(expr) => literal(low),
        _ => None,
    };
    statement.conjuncts().into_iter().filter_map(bound).max()
}

/// The keys that begin with what the two bounds of the filter share, as every text between those does. An upper bound
/// alone admits keys that are not UTF-8 from far above it, which would take a query out of its partition.
fn between_bounds(statement: &Statement) -> Ranges {
    let low = lower_bound(statement)?;
    let high = upper_bound(statement)?;
    let pairs = low.chars().zip(high.chars());
    let shared: String = pairs.take_while(|(one, other)| one == other).map(|(letter, _)| letter).collect();
    Some(vec![keys_like(&shared, true)])
}

/// An upper bound also admits keys above it, so it must not be one of several alternatives.
fn is_expressed(syntax: &Syntax, admits_bounds: bool) -> bool {
    let may_have_escape = |text: &str| text.contains("\\x") || text.trim_end_matches('%').ends_with('\\');
    let is_plain = |operand| literal(operand).is_some_and(|text| !may_have_escape(&text));
    let is_bounded = || of_condition(syntax, false).is_some();
    match bare(syntax) {
        Syntax::BinaryOp { left, op: BinaryOperator::Or, right } => {
            is_expressed(left, false) && is_expressed(right, false)
        }
        Syntax::BinaryOp { left, op, right } => {
            (admits_bounds || *op == BinaryOperator::Eq) && (is_plain(left) || is_plain(right)) && is_bounded()
        }
        Syntax::Between { negated: false, low, high, .. } => {
            let is_short = literal(high).is_some_and(|text| text.len() < BOUND_BYTES_MAX);
            admits_bounds && is_plain(low) && is_plain(high) && is_short && is_bounded()
        }
        Syntax::In { target: InTarget::List(list), .. } => list.iter().all(is_plain) && is_bounded(),
        Syntax::Like { negated: false, pattern, .. } => {
            let is_prefix = literal(pattern).is_some_and(|text| !text.trim_end_matches('%').contains(['%', '_']));
            is_prefix && is_plain(pattern) && is_bounded()
        }
        other => {
            call_of(other).is_some_and(|(_, arguments)| arguments.into_iter().skip(1).all(is_plain)) && is_bounded()
        }
    }
}

/// The keys for which the condition can be true, or false if `is_negated`.
fn of_condition(syntax: &Syntax, is_negated: bool) -> Ranges {
    match bare(syntax) {
        Syntax::UnaryOp { op: UnaryOperator::Not, expr } => of_condition(expr, !is_negated),
        Syntax::BinaryOp { left, op: op @ (BinaryOperator::And | BinaryOperator::Or), right } => {
            let left = of_condition(left, is_negated);
            let right = of_condition(right, is_negated);
            if (*op == BinaryOperator::And) == is_negated { union([left, right]) } else { intersection(left, right) }
        }
        other => of_test(other, is_negated),
    }
}

#[inline(never)]
fn of_test(syntax: &Syntax, is_negated: bool) -> Ranges {
    match syntax {
        Syntax::BinaryOp { left, op, right } => {
            let operator = comparison_of(op)?;
            let operator = if is_negated { opposite(operator) } else { operator };
            match (is_key(left), is_key(right)) {
                (true, _) => compared(operator, right),
                (_, true) => compared(operator.mirrored(), left),
                _ => None,
            }
        }
        Syntax::Between { expr, negated, low, high } if is_key(expr) && *negated == is_negated => {
            intersection(compared(Comparison::GreaterOrEqual, low), compared(Comparison::LessOrEqual, high))
        }
        Syntax::Between { expr, low, high, .. } if is_key(expr) => {
            union([compared(Comparison::Less, low), compared(Comparison::Greater, high)])
        }
        Syntax::In { expr, target: InTarget::List(list), negated, global: false }
            if is_key(expr) && *negated == is_negated =>
        {
            union(list.iter().map(|item| compared(Comparison::Equal, item)))
        }
        Syntax::Like { negated, any: false, expr, pattern, escape_char: None } if is_key(expr) => {
            let pattern = literal(pattern)?;
            let prefix = pattern.split(['%', '_']).next()?;
            let is_prefix = prefix.len() < pattern.len();
            if *negated == is_negated {
                Some(vec![keys_like(prefix, is_prefix)])
            } else if pattern.trim_end_matches('%') == prefix {
                all_but(prefix, is_prefix)
            } else {
                None
            }
        }
        _ => match call_of(syntax)? {
            (name, arguments) if matches!(&*name, "starts_with" | "prefix") && arguments.len() == 2 => {
                let prefix = literal(arguments[1]).filter(|_| is_key(arguments[0]))?;
                if is_negated { all_but(&prefix, true) } else { Some(vec![keys_like(&prefix, true)]) }
            }
            _ => None,
        },
    }
}

fn opposite(operator: Comparison) -> Comparison {
    match operator {
        Comparison::Equal => Comparison::NotEqual,
        Comparison::NotEqual => Comparison::Equal,
        Comparison::Less => Comparison::GreaterOrEqual,
        Comparison::LessOrEqual => Comparison::Greater,
        Comparison::Greater => Comparison::LessOrEqual,
        Comparison::GreaterOrEqual => Comparison::Less,
    }
}

fn compared(operator: Comparison, operand: &Syntax) -> Ranges {
    if constant(operand).is_some_and(|value| value.is_missing()) {
        return Some(Vec::new());
    }
    let text = literal(operand)?;
    let key = matching(text.as_bytes(), false);
    match operator {
        Comparison::Equal => Some(vec![keys_like(&text, false)]),
        Comparison::NotEqual => all_but(&text, false),
        // A key's text is never above its bytes.
        Comparison::GreaterOrEqual => Some(vec![KeyRange { end: None, ..key }]),
        Comparison::Greater => Some(vec![KeyRange { start: key.end?, end: None }]),
        Comparison::LessOrEqual => below(&text, key.end?),
        Comparison::Less => below(&text, key.start),
    }
}

pub(crate) fn is_key(syntax: &Syntax) -> bool {
    matches!(bare(syntax), Syntax::Identifier(name) if name.value == KEY_COLUMN)
}

/// Constant text, also if it is joined from texts and integers.
fn literal(syntax: &Syntax) -> Option<String> {
    let piece = |piece| match constant(piece) {
        Some(Value::I64(number)) => Some(number.to_string()),
        _ => literal(piece),
    };
    match bare(syntax) {
        Syntax::BinaryOp { left, op: BinaryOperator::StringConcat, right } => Some(piece(left)? + &piece(right)?),
        other => match call_of(other) {
            Some((name, arguments)) if name == "concat" => arguments.into_iter().map(piece).collect(),
            _ => string_of(other).map(str::to_owned),
        },
    }
}

/// The value of a literal.
fn constant(syntax: &Syntax) -> Option<Value> {
    let number = |digits: &str| match digits.parse() {
        Ok(integer) => Some(Value::I64(integer)),
        Err(_) if digits.contains(['.', 'e', 'E']) => digits.parse().ok().map(Value::canonical).map(Value::F64),
        Err(_) => None,
    };
    match bare(syntax) {
        Syntax::UnaryOp { op: UnaryOperator::Minus, expr } => number(&format!("-{}", digits_of(expr)?)),
        Syntax::TypedString(typed) => {
            let Literal::SingleQuotedString(text) = &typed.value.value else { return None };
            let micros = timestamp::parse(text)?;
            let past_midnight = if typed.data_type == DataType::Date { micros.rem_euclid(DAY_MICROS) } else { 0 };
            Some(Value::Timestamp(micros - past_midnight))
        }
        Syntax::Value(value) => match &value.value {
            Literal::Number(digits, _) => number(digits),
            Literal::SingleQuotedString(text) => Some(Value::Text(text.as_str().into())),
            Literal::Boolean(flag) => Some(Value::Bool(*flag)),
            Literal::Null => Some(Value::Missing),
            _ => None,
        },
        _ => None,
    }
}

impl Statement {
    /// For each condition `column = constant` or `column IN (constants)` that every matching row satisfies: the name,
    /// and the constants as they are written, without nulls.
    #[must_use]
    pub fn equalities(&self) -> Vec<(String, Vec<Value>)> {
        let equality = |column, constants: &[Syntax]| {
            let mut values: Vec<Value> = Vec::new();
            for syntax in constants {
                values.push(constant(syntax).or_else(|| literal(syntax).map(|text| Value::Text(text.into())))?);
            }
            values.retain(|value| !value.is_missing());
            Some((column_name(bare(column))?.value, values))
        };
        let of_conjunct = |syntax| match bare(syntax) {
            Syntax::BinaryOp { left, op: BinaryOperator::Eq, right } => {
                equality(left, std::slice::from_ref(right)).or_else(|| equality(right, std::slice::from_ref(left)))
            }
            Syntax::In { expr, target: InTarget::List(list), negated: false, global: false } => equality(expr, list),
            _ => None,
        };
        self.conjuncts().into_iter().filter_map(of_conjunct).collect()
    }
}

/// The keys whose text is `text`, or starts with it. `\x` may stand for an escaped byte.
fn keys_like(text: &str, is_prefix: bool) -> KeyRange {
    let open_end = text.strip_suffix('\\').filter(|_| is_prefix);
    match text.split_once("\\x").map(|(before, _)| before).or(open_end) {
        Some(before) => matching(before.as_bytes(), true),
        None => matching(text.as_bytes(), is_prefix),
    }
}

fn all_but(text: &str, is_prefix: bool) -> Ranges {
    let KeyRange { start, end } = matching(text.as_bytes(), is_prefix);
    let after = end.map(|start| KeyRange { start, end: None });
    union([Some([KeyRange { start: Vec::new(), end: Some(start) }].into_iter().chain(after).collect())])
}

/// The range of one UTF-8 key, or of the keys that start with it.
pub(crate) fn matching(key: &[u8], is_prefix: bool) -> KeyRange {
    let end = if is_prefix {
        // The last byte of UTF-8 is never 0xff.
        key.split_last().map(|(last, rest)| [rest, &[last + 1]].concat())
    } else {
        Some([key, &[0]].concat())
    };
    KeyRange { start: key.to_vec(), end }
}

/// The keys before `end`, and those that are not UTF-8 and whose text may be below `text`.
fn below(text: &str, end: Vec<u8>) -> Ranges {
    if text.len() >= BOUND_BYTES_MAX {
        return None;
    }
    let mut ranges = vec![KeyRange { start: Vec::new(), end: Some(end) }];
    // An escaped byte sorts as a backslash, and so below a later letter that the byte itself is above.
    for (at, _) in text.char_indices().filter(|(_, letter)| *letter >= '\\') {
        let prefix = &text.as_bytes()[..at];
        ranges.push(KeyRange { start: [prefix, &[0x80]].concat(), end: matching(prefix, true).end });
    }
    union([Some(ranges)])
}

fn union(alternatives: impl IntoIterator<Item = Ranges>) -> Ranges {
    let mut ranges = alternatives.into_iter().collect::<Option<Vec<_>>>()?.concat();
    ranges.retain(|range| range.contains(&range.start));
    ranges.sort_by(|one, other| one.start.cmp(&other.start));
    let mut merged: Vec<KeyRange> = Vec::new();
    for range in ranges {
        match merged.last_mut() {
            Some(last) if last.end.as_ref().is_none_or(|end| range.start <= *end) => {
                last.end = last.end.take().zip(range.end).map(|(one, other)| one.max(other));
            }
            _ => merged.push(range),
        }
    }
    Some(merged)
}

fn intersection(left: Ranges, right: Ranges) -> Ranges {
    let (Some(ones), Some(others)) = (&left, &right) else { return left.or(right) };
    let mut shared = Vec::new();
    for one in ones {
        let first = others.partition_point(|other| other.end.as_ref().is_some_and(|end| *end <= one.start));
        let overlaps = others[first..].iter().map(|other| one.intersection(other));
        shared.extend(overlaps.take_while(|range| range.contains(&range.start)));
    }
    Some(shared)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::query::{Bindings, Clauses};
    use proptest::prelude::*;

    #[test]
    fn ranges_hold_the_keys_that_can_match() {
        let keys: [&[u8]; 5] = [b"a", b"b", b"b/1", b"c", b"\xff"];
        for (filter, expected) in [
            ("_key = 'b'", ".x..."),
            ("'b' = _key or (_key = 'c')", ".x.x."),
            ("_key in ('a', 'c') and n > 1", "x..x."),
            ("_key like 'b%1'", ".xx.."),
            ("starts_with(_key, 'b/')", "..x.."),
            ("_key between 'b' and 'b/2'", ".xx.."),
            ("_key > 'b/' and 'b/2' > _key", "..x.."),
            ("_key between 'A' and 'b'", "xx..x"),
            ("'b' < _key", "..xxx"),
            ("_key <= 'b'", "xx..x"),
            (r"_key > 'b\a'", "...xx"),
            ("_key = 'a' and _key = 'b'", "....."),
            ("_key = 'a' or n > 1", "xxxxx"),
            ("not _key = 'a'", ".xxxx"),
            ("not (_key < 'b' or _key >= 'c')", ".xx.x"),
            ("_key not like 'b%'", "x..xx"),
            ("_key like 'b'", ".x..."),
            ("_key = 'b/' || 1", "..x.."),
            ("_key in ('a', null)", "x...."),
            ("_key not in ('a')", "xxxxx"),
            (r"_key = '\xff'", "xxxxx"),
        ] {
            let clauses = Clauses { aggregates: "count()", filter, ..Clauses::default() };
            let ranges =
                of_statement(&Statement::of_clauses(clauses, Statement::TERMS_MAX, &Bindings::default()).unwrap());
            let ranges = ranges.unwrap_or_else(|| vec![KeyRange::default()]);
            let held = keys.map(|key| if ranges.iter().any(|range| range.contains(key)) { 'x' } else { '.' });
            assert_eq!(String::from_iter(held), expected, "{filter}");
        }
    }

    proptest! {
        #[test]
        fn two_bounds_never_lose_a_key(
            key in prop::collection::vec(prop::sample::select(&b"A\\\\axf\xc3\xa9\xff"[..]), 1..4),
            cut in 0..8_usize,
        ) {
            let pieces = key.utf8_chunks().map(|it| format!("{}{}", it.valid(), it.invalid().escape_ascii()));
            let shown: String = pieces.collect();
            let low: String = shown.chars().take(cut).collect();
            let sql = format!("select 1 where _key between '{low}' and '{shown}'");
            let statement = Statement::parse(&sql, &[], &Bindings::default()).unwrap();
            let is_held = of_statement(&statement).is_none_or(|ranges| ranges.iter().any(|it| it.contains(&key)));
            prop_assert!(is_held, "{sql}");
        }

        #[test]
        fn ranges_never_lose_a_key(
            key in prop::collection::vec(prop::sample::select(&b"A\\\\axf\xc3\xa9\xff"[..]), 0..4),
            text in r"(A|\\|a|x|f|é|\\xff|\\xc3){0,3}",
            operator in prop::sample::select(&["=", "<>", "<", "<=", ">", ">="][..]),
        ) {
            let pieces = key.utf8_chunks().map(|it| format!("{}{}", it.valid(), it.invalid().escape_ascii()));
            let shown: String = pieces.collect();
            let order = shown.cmp(&text);
            let passes = match operator {
                "<>" => order.is_ne(),
                _ => operator.contains(if order.is_lt() { '<' } else if order.is_gt() { '>' } else { '=' }),
            };
            let prefix = format!("starts_with(_key, '{text}')");
            let comparison = format!("_key {operator} '{text}'");
            for (filter, passes) in [(comparison, passes), (prefix, shown.starts_with(&text))] {
                let filter = if passes { filter } else { format!("not {filter}") };
                let sql = format!("select 1 where {filter}");
                let statement = Statement::parse(&sql, &[], &Bindings::default()).unwrap();
                let is_held = of_statement(&statement).is_none_or(|ranges| ranges.iter().any(|it| it.contains(&key)));
                prop_assert!(is_held, "{filter} loses {shown}");
            }
        }
    }
}
