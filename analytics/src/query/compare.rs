//! Translation of comparisons, `IN` and `LIKE`.
//!
//! A test of a text column against constants runs once per dictionary entry.

use super::{
    Comparison, Expr, QueryError, StringPredicate,
    computed::cast,
    decimal, documents, patterns,
    syntax::string_of,
    translate::{Operand, Translator, negated_if},
    typed::{Translated, Typed, parse},
};
use crate::{
    limits::Limits,
    logical::LogicalType::{self, Bool, Json, Text},
    number::Number,
    value::{Value, ValueType, text_in},
};
use sqlparser::ast::Expr as Syntax;
use std::{cmp::Ordering, collections::BTreeSet};

/// From this length on, a search in a set, row by row, beats one kernel comparison for each item.
const SET_ITEMS_MIN: usize = 512;

/// Null, with the type of a condition.
pub fn unknown_truth() -> Expr {
    Expr::And(Box::new(Expr::Constant(Value::Missing)), Box::new(Expr::Constant(Value::Missing)))
}

pub fn compare(
    it: &Translator<'_>,
    operator: Comparison,
    left: &Syntax,
    right: &Syntax,
    syntax: &Syntax,
) -> Result<Expr, QueryError> {
    let one = Operand { typed: it.expr(left)?, syntax: left };
    let other = Operand { typed: it.expr(right)?, syntax: right };
    // A constant goes to the right, and of two constants the text.
    if one.typed.expr.constant().is_some() && (other.typed.expr.constant().is_none() || one.typed.logical == Text) {
        return of_operands(it, operator.mirrored(), other, one, syntax);
    }
    of_operands(it, operator, one, other, syntax)
}

/// Brings two operands to one type, and compares them.
///
/// A null makes the result unknown. A document is compared by the rules of documents, unless it can be read as the
/// number beside it. Otherwise each side is converted to what the other suggests, as text beside a date is. Numbers
/// with a decimal among them are compared exactly where that is possible, and other mixed numbers as floats.
#[inline(never)]
fn of_operands(
    it: &Translator<'_>,
    operator: Comparison,
    left: Operand<'_>,
    right: Operand<'_>,
    syntax: &Syntax,
) -> Result<Expr, QueryError> {
    let Operand { typed: one, syntax: left } = left;
    let Operand { typed: other, syntax: right } = right;
    if one.is_null() || other.is_null() {
        return Ok(unknown_truth());
    }
    let is_json = |side: &Typed, beside: &Typed| {
        side.logical == Json && !(beside.is_number() && it.readings(side).number.is_some())
    };
    if is_json(&one, &other) {
        return documents::compare(it, operator, one, other, syntax);
    }
    if is_json(&other, &one) {
        return documents::compare(it, operator.mirrored(), other, one, syntax);
    }
    let [mut one, mut other] = aligned(it, operator, one, other, left, right)?;
    if one.is_number() && other.is_number() {
        if (one.is_decimal() || other.is_decimal())
            && let Some(exact) = decimal::compare(it, operator, &one, &other, syntax)?
        {
            return Ok(exact);
        }
        let exact =
            with_long_integer(operator, &one, &other).or_else(|| with_long_integer(operator.mirrored(), &other, &one));
        if let Some(exact) = exact {
            return Ok(exact);
        }
        if one.logical != other.logical {
            one = it.float(one, left)?.into();
            other = it.float(other, right)?.into();
        }
    }
    match (one.logical, other.logical) {
        (Text, Text) => return texts(it, operator, &one.expr, &other.expr, syntax),
        (Bool, Bool) => match (operator, other.expr.constant()) {
            (Comparison::Equal, Some(Value::Bool(flag))) => return Ok(negated_if(!flag, one.expr)),
            (Comparison::NotEqual, Some(Value::Bool(flag))) => return Ok(negated_if(*flag, one.expr)),
            _ => {
                one = it.as_integer(one, left)?;
                other = it.as_integer(other, right)?;
            }
        },
        (first, second) if first == second || (one.is_instant() && other.is_instant()) => {}
        (first, second) => {
            let message = format!("`{left}` is {first} and `{right}` is {second}: they do not compare");
            return Err(it.mismatch(message, syntax));
        }
    }
    Ok(Expr::Compare { operator, left: Box::new(one.expr), right: Box::new(other.expr) })
}

/// Compares a double with a constant integer that lies between two doubles, which rounding would make equal to one.
fn with_long_integer(operator: Comparison, double: &Typed, constant: &Typed) -> Option<Expr> {
    let (LogicalType::F64, LogicalType::I64, Some(&Value::I64(integer))) =
        (double.logical, constant.logical, constant.expr.constant())
    else {
        return None;
    };
    let nearest = integer as f64;
    let below = match (nearest as i128).cmp(&integer.into()) {
        Ordering::Equal => return None,
        Ordering::Less => nearest,
        Ordering::Greater => nearest.next_down(),
    };
    // The last two hold for no double and for every one, and are unknown for null.
    let (operator, bound) = match operator {
        Comparison::Less | Comparison::LessOrEqual => (Comparison::LessOrEqual, below),
        Comparison::Greater | Comparison::GreaterOrEqual => (Comparison::Greater, below),
        Comparison::Equal => (Comparison::Less, f64::NEG_INFINITY),
        Comparison::NotEqual => (Comparison::GreaterOrEqual, f64::NEG_INFINITY),
    };
    let right = Box::new(Expr::Constant(Value::F64(bound)));
    Some(Expr::Compare { operator, left: Box::new(double.expr.clone()), right })
}

/// Converts each side to what the other one suggests.
fn aligned(
    it: &Translator<'_>,
    operator: Comparison,
    mut one: Typed,
    mut other: Typed,
    left: &Syntax,
    right: &Syntax,
) -> Result<[Typed; 2], QueryError> {
    let is_order = !matches!(operator, Comparison::Equal | Comparison::NotEqual);
    if let Some(text) = other.constant_text() {
        let time = it.readings(&one).time.filter(|_| it.readings(&one).sorts_as_time);
        let time = time.map(|time| if time == LogicalType::Date { LogicalType::Timestamp } else { time });
        if let Some(time) = time.filter(|time| time.parse(text).is_some()) {
            one = it.as_temporal(one, time, left)?;
        } else if one.logical == Bool {
            let flag = cast(&Value::Text(text.into()), ValueType::Bool);
            other = flag.or_else(|| parse(text, Bool)).map_or(other, Typed::from);
        } else if one.is_number() {
            other = it.number(text.trim()).unwrap_or(other);
        } else if one.logical == Text && is_order && Number::parse(text).is_some() {
            it.record(&one, Text);
        }
    } else if (one.logical, other.logical) == (Text, Text) && is_order {
        let [first, second] = [&one, &other].map(|side| it.readings(side));
        if (first.sorts_as_number && second.sorts_as_number) || (first.sorts_as_time && second.sorts_as_time) {
            return Ok([it.as_ordered(one, false, left)?, it.as_ordered(other, false, right)?]);
        }
        it.record(&one, Text);
        it.record(&other, Text);
    }
    // Integers within documents keep all their digits.
    if one.is_dynamic() && matches!(other.expr.constant(), Some(Value::I64(number)) if number.unsigned_abs() > 1 << 53)
    {
        one = it.read_dynamic(one, other.logical, left)?;
    }
    // Zero is the same in every unit.
    if one.logical == LogicalType::Interval && matches!(other.expr.constant(), Some(Value::I64(0))) {
        other = Typed::new(other.expr, LogicalType::Interval);
    } else if other.is_number() {
        one = it.as_number(one, left)?;
    } else if one.is_number() {
        other = it.as_number(other, right)?;
    } else {
        one = it.as_type_of(one, &other, left)?;
        other = it.as_type_of(other, &one, right)?;
    }
    Ok([one, other])
}

fn texts(
    it: &Translator<'_>,
    operator: Comparison,
    left: &Expr,
    right: &Expr,
    syntax: &Syntax,
) -> Result<Expr, QueryError> {
    match (left, right) {
        (Expr::Column { index, .. }, Expr::Constant(Value::Text(text))) => {
            Ok(Expr::Text { column: *index, test: StringPredicate::Compare(operator, text.to_string()) })
        }
        (Expr::Column { index: left, .. }, Expr::Column { index: right, .. }) => {
            Ok(Expr::TextCompare { operator, left: *left, right: *right })
        }
        (Expr::Constant(left), Expr::Constant(right)) => {
            Ok(Expr::Constant(Value::Bool(operator.holds(left.cmp(right)))))
        }
        _ => Err(it.unknown(syntax)),
    }
}

pub fn in_list(it: &Translator<'_>, expr: &Syntax, list: &[Syntax], syntax: &Syntax) -> Result<Expr, QueryError> {
    let operand = it.expr(expr)?;
    let is_text = operand.logical == Text && !it.readings(&operand).sorts_as_time;
    if list.is_empty() {
        return Ok(Expr::Constant(Value::Bool(false)));
    }
    if list.len() >= SET_ITEMS_MIN {
        let items = list.iter().map(|item| it.expr(item)).collect::<Result<Vec<Typed>, _>>()?;
        let logical = items[0].logical;
        let value = |item: Typed| item.expr.constant().filter(|_| item.logical == logical && !item.is_null()).cloned();
        let set: Option<BTreeSet<Value>> = items.into_iter().map(value).collect();
        let operand = if logical == LogicalType::I64 { it.as_number(operand.clone(), expr)? } else { operand.clone() };
        let is_alike = operand.logical == logical && (is_text || logical == LogicalType::I64);
        if let Some(set) = set.filter(|_| is_alike) {
            return it.apply(vec![operand], ValueType::Bool, syntax, move |values| {
                Ok(Value::Bool(set.contains(&values[0])))
            });
        }
    }
    let texts: Option<Vec<String>> = list.iter().map(|item| string_of(item).map(str::to_owned)).collect();
    if let (Some(texts), Expr::Column { index, .. }, true) = (texts, operand.expr, is_text) {
        return Ok(Expr::Text { column: index, test: StringPredicate::In(texts) });
    }
    let mut tests = Vec::new();
    for item in list {
        tests.push(compare(it, Comparison::Equal, expr, item, syntax)?);
    }
    any_of(tests).ok_or_else(|| it.mismatch("an empty list".to_owned(), syntax))
}

/// Joins tests in a tree of logarithmic depth, so that a long list is not a deep expression.
fn any_of(mut tests: Vec<Expr>) -> Option<Expr> {
    if tests.len() > 1 {
        let right = tests.split_off(tests.len() / 2);
        return Some(Expr::Or(Box::new(any_of(tests)?), Box::new(any_of(right)?)));
    }
    tests.pop()
}

pub fn like(
    it: &Translator<'_>,
    expr: &Syntax,
    pattern: &Syntax,
    escape: Option<&Syntax>,
    ignores_case: bool,
    syntax: &Syntax,
) -> Translated {
    let text = it.as_text(it.expr(expr)?, expr)?;
    let wanted = it.expr(pattern)?;
    // Matching takes text × pattern steps, and a parameter can be longer than a query.
    let limit_value = Limits::default().query_bytes_max;
    if wanted.constant_text().is_some_and(|pattern| pattern.len() > limit_value) {
        return Err(QueryError::Limit { what: "the bytes of a pattern", limit: "query_bytes_max", limit_value });
    }
    match (&text.expr, wanted.constant_text(), escape) {
        (_, _, Some(escape)) => patterns::like_with_escape(it, text, wanted, it.expr(escape)?, ignores_case, syntax),
        (Expr::Column { index, .. }, Some(pattern), _) if text.logical == Text => {
            let test = StringPredicate::Like { pattern: pattern.to_owned(), ignores_case };
            Ok(Expr::Text { column: *index, test }.into())
        }
        _ if text.logical == Text || text.is_null() => {
            it.map(vec![text, it.text_operand(wanted, pattern)?], Bool, syntax, move |values| {
                let most = patterns::PATTERN_BYTES_MAX;
                if text_in(&values[1]).len() > most {
                    return Err(format!("the bytes of a pattern exceed the limit pattern_bytes_max ({most})"));
                }
                let test = StringPredicate::Like { pattern: text_in(&values[1]).to_owned(), ignores_case };
                Ok(Value::Bool(test.holds(text_in(&values[0]))))
            })
        }
        (_, Some(_), _) => Err(it.mismatch(format!("`like` takes a text column, `{expr}` is {}", text.logical), expr)),
        _ => Err(it.mismatch(format!("`like` takes a constant pattern, not `{pattern}`"), pattern)),
    }
}
