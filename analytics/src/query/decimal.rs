//! Exact decimals: constants, comparison, arithmetic, rounding and casts.
//!
//! A decimal is a scaled i64, which the kernels compute with, or else *wide*: text that sorts as the number does.
//!
//! Wide decimals are computed row by row, in 128 bits.
//!
//! **Invariant.** A result is exact, or fails, unless its operation gives a double for integers too, as `/` does.
//!
//! Constants and casts are *loose*: they are computed exactly, and become doubles only in the result of a
//! statement without decimal types, so that `n * 0.5` is a number for a caller that uses no decimals.

use super::{
    Arithmetic, Comparison, Expr, QueryError,
    translate::Translator,
    typed::{Translated, Typed},
};
use crate::{
    logical::{
        FLOAT_DIGITS, LogicalType, NARROW_PRECISION_MAX, PRECISION_MAX, format_decimal, parse_decimal, unscaled,
        wide_text,
    },
    text::quoted,
    value::{Value, ValueType, text_in},
};
use sqlparser::ast::Expr as Syntax;
use std::cmp::Ordering;

/// With at most this many digits after the point, an i64 holds 92 billion: enough to compute exactly even where the
/// precision does not rule out an overflow.
pub const ROOMY_SCALE_MAX: u8 = 8;

/// The digits of an i64.
const INTEGER_DIGITS: u8 = 19;

pub const OVERFLOW: &str = "a decimal has too many digits: round its operands, or cast one to double";

/// How digits are dropped.
#[derive(Clone, Copy)]
pub enum Rounding {
    HalfAway,
    Down,
    Up,
    TowardsZero,
}

/// A wide column as the product of an i64 and a constant. The kernels can sum it and compare it.
#[derive(Clone)]
pub struct Multiple {
    pub narrow: Expr,
    pub factor: i64,
}

/// The digits of an exact number before and after the point.
#[derive(Clone, Copy)]
struct Digits {
    whole: u8,
    scale: u8,
}

impl Digits {
    fn of(number: &Typed) -> Option<Digits> {
        match (number.logical, number.expr.constant()) {
            (LogicalType::Decimal { precision, scale }, _) => Some(Digits { whole: precision - scale, scale }),
            (LogicalType::I64, Some(Value::I64(number))) => Some(Digits { whole: count((*number).into()), scale: 0 }),
            (LogicalType::I64, _) => Some(Digits { whole: INTEGER_DIGITS, scale: 0 }),
            _ => None,
        }
    }

    fn covering(self, other: Digits) -> Digits {
        Digits { whole: self.whole.max(other.whole), scale: self.scale.max(other.scale) }
    }

    fn is_narrow(self) -> bool {
        self.whole + self.scale <= NARROW_PRECISION_MAX
    }

    fn logical(self) -> LogicalType {
        LogicalType::Decimal { precision: (self.whole + self.scale).clamp(1, PRECISION_MAX), scale: self.scale }
    }
}

fn count(number: i128) -> u8 {
    number.unsigned_abs().checked_ilog10().map_or(0, |log| log as u8 + 1)
}

fn power(exponent: u8) -> Option<i128> {
    10_i128.checked_pow(exponent.into())
}

pub fn scale_of(number: &Typed) -> u8 {
    if let LogicalType::Decimal { scale, .. } = number.logical { scale } else { 0 }
}

pub fn is_wide(number: &Typed) -> bool {
    number.is_decimal() && number.expr.kind() == ValueType::Text
}

/// Whether it is a decimal in any result.
fn is_strict(number: &Typed) -> bool {
    number.is_decimal() && !number.is_loose
}

/// Whether the result of these operands is strict: one is, and none is a loose decimal that is computed in 128 bits.
fn are_strict<'a>(operands: impl IntoIterator<Item = &'a Typed> + Copy) -> bool {
    let is_double = |operand: &Typed| operand.is_loose && is_wide(operand) && operand.expr.constant().is_none();
    operands.into_iter().any(is_strict) && !operands.into_iter().any(is_double)
}

/// A scaled number as a value of `kind`, if that holds it.
pub fn stored(number: i128, kind: ValueType) -> Option<Value> {
    match kind {
        ValueType::Text => (count(number) <= PRECISION_MAX).then(|| Value::Text(wide_text(number).into())),
        _ => i64::try_from(number).ok().map(Value::I64),
    }
}

fn constant(number: i128, scale: u8) -> Option<Typed> {
    let logical = LogicalType::decimal(count(number).max(scale).max(1), scale)?;
    Some(Typed::new(Expr::Constant(stored(number, logical.physical())?), logical).loose(true))
}

/// The constant that digits such as `-0.05` are; `None` beyond 38 digits.
pub fn literal(digits: &str) -> Option<Typed> {
    let scale = u8::try_from(digits.split_once('.').map_or(0, |(_, fraction)| fraction.len())).ok()?;
    Some(constant(parse_decimal(digits, scale)?, scale)?.loose(digits.contains('.')))
}

pub fn nearest_float(value: &Value, scale: u8) -> Value {
    let number = unscaled(value).and_then(|number| format_decimal(number, scale).parse().ok());
    number.map_or(Value::Missing, |number| Value::F64(Value::canonical(number)))
}

pub fn to_float(it: &Translator<'_>, number: Typed, syntax: &Syntax) -> Result<Expr, QueryError> {
    let scale = scale_of(&number);
    if let Some(value) = number.expr.constant() {
        return Ok(Expr::Constant(nearest_float(value, scale)));
    }
    let unit = Expr::Constant(Value::F64(10_f64.powi(scale.into())));
    if let Some(Multiple { narrow, factor }) = it.scope.multiple(&number.expr) {
        let factor = Expr::Constant(Value::F64(factor as f64));
        let scaled = it.operate(Arithmetic::Multiply, Expr::ToFloat(Box::new(narrow)), factor, syntax);
        return Ok(it.operate(Arithmetic::Divide, scaled, unit, syntax));
    }
    if !is_wide(&number) {
        return Ok(it.operate(Arithmetic::Divide, Expr::ToFloat(Box::new(number.expr)), unit, syntax));
    }
    it.apply(vec![number], ValueType::F64, syntax, move |values| Ok(nearest_float(&values[0], scale)))
}

/// The double that is written with the digits of a decimal; `None` if there is none.
pub fn exact_float(value: &Value, scale: u8) -> Option<Value> {
    let float = nearest_float(value, scale);
    let Value::F64(number) = float else { return Some(float) };
    (parse_decimal(&number.to_string(), scale) == unscaled(value)).then_some(float)
}

/// A decimal as a double, for an operation that has no exact form. One that would lose digits fails the query. A
/// constant with many digits after the point stands for a double anyway, and any other operand stays as it is.
pub fn checked_float(it: &Translator<'_>, operand: Typed, syntax: &Syntax) -> Translated {
    let logical @ LogicalType::Decimal { precision, scale } = operand.logical else { return Ok(operand) };
    if usize::from(precision) <= FLOAT_DIGITS || (operand.is_loose && scale > ROOMY_SCALE_MAX) {
        return it.float(operand, syntax).map(Typed::from);
    }
    it.map(vec![operand], LogicalType::F64, syntax, move |values| {
        exact_float(&values[0], scale).ok_or_else(|| {
            format!(
                "{} would lose digits as a double: cast it to double to allow that",
                quoted(&logical.text(&values[0]))
            )
        })
    })
}

/// `left // right` as a double. It is computed on integers, because `0.3 // 0.1` would be 2 on doubles.
fn whole_quotient(it: &Translator<'_>, left: &Typed, right: &Typed, syntax: &Syntax) -> Translated {
    let scales = [left, right].map(scale_of);
    let scale = scales[0].max(scales[1]);
    it.map(vec![left.clone(), right.clone()], LogicalType::F64, syntax, move |values| {
        let side = |side: usize| rescaled(unscaled(&values[side])?, scales[side], scale, Rounding::HalfAway);
        let (dividend, divisor) = side(0).zip(side(1)).ok_or_else(|| OVERFLOW.to_owned())?;
        match dividend.checked_div(divisor) {
            Some(quotient) => exact_float(&Value::Wide(quotient), 0).ok_or_else(|| OVERFLOW.to_owned()),
            None => Ok(Value::F64(Value::canonical(dividend as f64 / 0.0))),
        }
    })
}

/// A narrow number with more digits after the point.
fn scaled_up(it: &Translator<'_>, number: Typed, scale: u8, syntax: &Syntax) -> Expr {
    match scale - scale_of(&number) {
        0 => number.expr,
        more => {
            it.operate(Arithmetic::Multiply, number.expr, Expr::Constant(Value::I64(10_i64.pow(more.into()))), syntax)
        }
    }
}

fn rescaled(number: i128, from: u8, to: u8, rounding: Rounding) -> Option<i128> {
    if to >= from {
        return number.checked_mul(power(to - from)?);
    }
    let unit = power(from - to)?;
    let rest = number % unit;
    let is_moved = match rounding {
        Rounding::HalfAway => rest.abs() >= unit / 2,
        Rounding::Down => rest < 0,
        Rounding::Up => rest > 0,
        Rounding::TowardsZero => false,
    };
    Some(number / unit + if is_moved { rest.signum() } else { 0 })
}

/// Compares a [`Multiple`] with a constant in the kernels, by dividing both: `n * 1.5 >= 4` is `n > 2`.
fn compare_multiple(it: &Translator<'_>, operator: Comparison, left: &Typed, right: &Typed) -> Option<Expr> {
    let Multiple { narrow, factor } = it.scope.multiple(&left.expr).filter(|multiple| multiple.factor > 0)?;
    let scale = scale_of(left).max(scale_of(right));
    let factor = rescaled(factor.into(), scale_of(left), scale, Rounding::Down)?;
    let bound = rescaled(unscaled(right.expr.constant()?)?, scale_of(right), scale, Rounding::Down)?;
    let operator = match operator {
        _ if bound % factor == 0 => operator,
        Comparison::Greater | Comparison::GreaterOrEqual => Comparison::Greater,
        Comparison::Less | Comparison::LessOrEqual => Comparison::LessOrEqual,
        Comparison::Equal | Comparison::NotEqual => return None,
    };
    let quotient = Expr::Constant(stored(bound.div_euclid(factor), ValueType::I64)?);
    Some(Expr::Compare { operator, left: Box::new(narrow), right: Box::new(quotient) })
}

/// The comparison of two numbers of which one is a decimal; `None` if they compare as doubles.
pub fn compare(
    it: &Translator<'_>,
    operator: Comparison,
    left: &Typed,
    right: &Typed,
    syntax: &Syntax,
) -> Result<Option<Expr>, QueryError> {
    let (Some(one), Some(other)) = (Digits::of(left), Digits::of(right)) else { return Ok(None) };
    let digits = one.covering(other);
    let is_stored_alike = one.scale == other.scale && left.expr.kind() == right.expr.kind();
    let is_constant = right.expr.constant().is_some();
    // A constant can be scaled now, whatever the precision of the other side.
    let fits = digits.is_narrow() || (is_constant && one.scale >= other.scale && other.whole + one.scale <= 18);
    if !is_wide(left) && !is_wide(right) && (fits || is_stored_alike) {
        let [left, right] = [left, right].map(|side| Box::new(scaled_up(it, side.clone(), digits.scale, syntax)));
        return Ok(Some(Expr::Compare { operator, left, right }));
    }
    if let Some(comparison) = compare_multiple(it, operator, left, right) {
        return Ok(Some(comparison));
    }
    // No integer lies between a short constant and its double.
    let is_short = usize::from(other.whole + other.scale) <= FLOAT_DIGITS;
    if left.logical == LogicalType::I64 && is_constant && right.is_loose && is_short {
        return Ok(None);
    }
    let exact = it.apply(vec![left.clone(), right.clone()], ValueType::Bool, syntax, move |values| {
        let [left, right] = [0, 1].map(|side| unscaled(&values[side]).unwrap_or_default());
        let widened = |number, scale| rescaled(number, scale, digits.scale, Rounding::HalfAway);
        // Only the side with the smaller scale can overflow, and then its sign decides.
        let order: Ordering = match (widened(left, one.scale), widened(right, other.scale)) {
            (Some(left), Some(right)) => left.cmp(&right),
            (None, _) => left.cmp(&0),
            (_, None) => 0.cmp(&right),
        };
        Ok(Value::Bool(operator.holds(order)))
    });
    exact.map(Some)
}

/// Arithmetic on two numbers of which one is a decimal; `None` if it is that of doubles.
pub fn arithmetic(
    it: &Translator<'_>,
    operator: Arithmetic,
    left: &Typed,
    right: &Typed,
    syntax: &Syntax,
) -> Result<Option<Typed>, QueryError> {
    let (Some(one), Some(other)) = (Digits::of(left), Digits::of(right)) else { return Ok(None) };
    let digits = match operator {
        Arithmetic::Multiply => Digits { whole: one.whole + other.whole, scale: one.scale + other.scale },
        Arithmetic::Add | Arithmetic::Subtract => {
            Digits { whole: one.whole.max(other.whole) + 1, ..one.covering(other) }
        }
        Arithmetic::Remainder => one.covering(other),
        Arithmetic::Divide => return Ok(None),
        Arithmetic::DivideWhole => return whole_quotient(it, left, right, syntax).map(Some),
    };
    let scales = if operator == Arithmetic::Multiply { [one.scale, other.scale] } else { [digits.scale; 2] };
    let is_strict = are_strict([left, right]);
    let compute = move |first: &Value, second: &Value| {
        let first = rescaled(unscaled(first)?, one.scale, scales[0], Rounding::HalfAway)?;
        let second = rescaled(unscaled(second)?, other.scale, scales[1], Rounding::HalfAway)?;
        match operator {
            Arithmetic::Add => first.checked_add(second),
            Arithmetic::Subtract => first.checked_sub(second),
            Arithmetic::Multiply => first.checked_mul(second),
            _ => first.checked_rem(second),
        }
    };
    if let (Some(first), Some(second)) = (left.expr.constant(), right.expr.constant())
        && let Some(folded) = compute(first, second).and_then(|number| constant(number, digits.scale))
    {
        return Ok(Some(folded.loose(!is_strict)));
    }
    let has_room = !is_wide(left) && !is_wide(right) && digits.scale <= ROOMY_SCALE_MAX;
    // The risk of an overflow pays only where the kernels would do all of the work.
    let prefers_kernels = it.is_of_schema(&left.expr) && it.is_of_schema(&right.expr);
    if digits.is_narrow() || (is_strict && has_room && prefers_kernels) {
        let first = scaled_up(it, left.clone(), scales[0], syntax);
        let second = scaled_up(it, right.clone(), scales[1], syntax);
        return Ok(Some(Typed::new(it.operate(operator, first, second, syntax), digits.logical()).loose(!is_strict)));
    }
    if digits.scale <= PRECISION_MAX {
        let wide = it.apply(vec![left.clone(), right.clone()], ValueType::Text, syntax, move |values| {
            if operator == Arithmetic::Remainder && unscaled(&values[1]) == Some(0) {
                return Ok(Value::Missing);
            }
            let number = compute(&values[0], &values[1]);
            number.and_then(|number| stored(number, ValueType::Text)).ok_or_else(|| OVERFLOW.to_owned())
        })?;
        for (side, beside) in [(left, right), (right, left)] {
            if let (Arithmetic::Multiply, Some(&Value::I64(factor))) = (operator, beside.expr.constant())
                && !is_wide(side)
            {
                it.scope.note_multiple(&wide, Multiple { narrow: side.expr.clone(), factor });
            }
        }
        return Ok(Some(Typed::new(wide, digits.logical()).loose(!is_strict)));
    }
    Err(it.mismatch(OVERFLOW.to_owned(), syntax))
}

/// Alternatives as one decimal type; `None` if they are doubles.
pub fn unify(it: &Translator<'_>, operands: &[Typed], syntax: &Syntax) -> Result<Option<Vec<Typed>>, QueryError> {
    let mut digits = Digits { whole: 0, scale: 0 };
    for operand in operands.iter().filter(|operand| !operand.is_null()) {
        let Some(more) = Digits::of(operand) else { return Ok(None) };
        digits = digits.covering(more);
    }
    let is_strict = are_strict(operands);
    let fits = |own: Digits| own.scale == digits.scale || Digits { scale: digits.scale, ..own }.is_narrow();
    let all_fit = operands.iter().filter(|operand| !operand.is_null()).filter_map(Digits::of).all(fits);
    let has_room = all_fit && !operands.iter().any(is_wide);
    let convert = |operand: &Typed| {
        let expr = match operand.clone() {
            null if null.is_null() => return Ok(null),
            narrow if has_room => scaled_up(it, narrow, digits.scale, syntax),
            wide => rescale(it, wide, digits.scale, Rounding::HalfAway, ValueType::Text, syntax)?,
        };
        Ok(Typed::new(expr, digits.logical()).loose(!is_strict))
    };
    operands.iter().map(convert).collect::<Result<_, _>>().map(Some)
}

fn rescale(
    it: &Translator<'_>,
    number: Typed,
    scale: u8,
    rounding: Rounding,
    kind: ValueType,
    syntax: &Syntax,
) -> Result<Expr, QueryError> {
    let from = scale_of(&number);
    it.apply(vec![number], kind, syntax, move |values| {
        let number = unscaled(&values[0]).and_then(|number| rescaled(number, from, scale, rounding));
        number.and_then(|number| stored(number, kind)).ok_or_else(|| OVERFLOW.to_owned())
    })
}

/// A decimal with at most `scale` digits after the point.
pub fn round(it: &Translator<'_>, number: Typed, scale: u8, rounding: Rounding, syntax: &Syntax) -> Translated {
    let LogicalType::Decimal { precision, scale: from } = number.logical else { return Ok(number) };
    if scale >= from {
        return Ok(number);
    }
    let is_loose = number.is_loose;
    // A sum of narrow decimals may exceed 64 bits.
    let kind = if precision == PRECISION_MAX { ValueType::Text } else { number.expr.kind() };
    let rounded = rescale(it, number, scale, rounding, kind, syntax)?;
    Ok(Typed::new(rounded, LogicalType::Decimal { precision, scale }).loose(is_loose))
}

/// A decimal as a whole number that ends in `zeros` zeros.
pub fn round_whole(it: &Translator<'_>, number: Typed, zeros: u64, rounding: Rounding, syntax: &Syntax) -> Translated {
    let Some(Digits { whole, scale }) = Digits::of(&number) else { return Ok(number) };
    let logical = Digits { whole: whole + 1, scale: 0 }.logical();
    let rounded = it.map(vec![number], logical, syntax, move |values| {
        let number = match u8::try_from(zeros) {
            Ok(zeros) if zeros <= whole => unscaled(&values[0])
                .and_then(|number| rescaled(number, scale + zeros, 0, rounding))
                .and_then(|number| rescaled(number, 0, zeros, rounding)),
            _ => Some(0),
        };
        number.and_then(|number| stored(number, logical.physical())).ok_or_else(|| OVERFLOW.to_owned())
    });
    Ok(rounded?.loose(true))
}

/// A wide decimal as the integers `low` and `high` of `low + high × 2^64`, which the kernels can sum.
pub fn halves(it: &Translator<'_>, wide: &Expr, syntax: &Syntax) -> Result<Vec<Expr>, QueryError> {
    let half = |is_high: bool| {
        it.apply(vec![wide.clone().into()], ValueType::I64, syntax, move |values| {
            let number = unscaled(&values[0]).unwrap_or_default();
            let low = number as i64;
            Ok(Value::I64(if is_high { ((number - i128::from(low)) >> 64) as i64 } else { low }))
        })
    };
    Ok(vec![half(false)?, half(true)?])
}

/// Digits with a fraction of any length beyond `scale`, rounded to that.
fn parse_rounded(text: &str, scale: u8) -> Option<i128> {
    let (kept, dropped) = text.split_at_checked(text.find('.')? + 1 + usize::from(scale))?;
    if kept.contains(['e', 'E']) || !dropped.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let away = if text.starts_with('-') { -1 } else { 1 };
    parse_decimal(kept, scale)?.checked_add(if dropped >= "5" { away } else { 0 })
}

/// The absolute value of a wide decimal.
pub fn wide_absolute(it: &Translator<'_>, number: Typed, syntax: &Syntax) -> Translated {
    let Typed { logical, is_loose, .. } = number;
    let absolute = it.apply(vec![number], ValueType::Text, syntax, |values| {
        Ok(unscaled(&values[0]).and_then(|number| stored(number.abs(), ValueType::Text)).unwrap_or(Value::Missing))
    });
    Ok(Typed::new(absolute?, logical).loose(is_loose))
}

/// A number or a text as a decimal, or a decimal as an integer. Halves are rounded away from zero.
pub fn cast(it: &Translator<'_>, operand: Typed, target: LogicalType, is_try: bool, syntax: &Syntax) -> Translated {
    let (precision, scale) = match target {
        LogicalType::Decimal { precision, scale } => (precision, scale),
        _ => (INTEGER_DIGITS, 0),
    };
    let source = operand.logical;
    let from = scale_of(&operand);
    // The power is computed in integers, because `powi` rounds more than once.
    let unit = 10_i128.pow(scale.into()) as f64;
    let is_strict = is_strict(&operand) || (source == LogicalType::Text && target.is_wide());
    // More digits before the point do not make an i64 wide.
    let stays_narrow =
        operand.is_decimal() && !is_wide(&operand) && scale <= ROOMY_SCALE_MAX && operand.source.is_some();
    let kind = if stays_narrow && scale <= from { ValueType::I64 } else { target.physical() };
    let converted = it.apply(vec![operand], kind, syntax, move |values| {
        let of_float = |number: f64| number.is_finite().then(|| (number * unit).round() as i128);
        let number = match (source, &values[0]) {
            (_, Value::F64(number)) => of_float(*number),
            (LogicalType::Text, value) => {
                let text = text_in(value).trim();
                let exact = (scale..=PRECISION_MAX).find_map(|from| Some((parse_decimal(text, from)?, from)));
                match exact {
                    Some((number, from)) => rescaled(number, from, scale, Rounding::HalfAway),
                    None => parse_rounded(text, scale).or_else(|| {
                        text.parse().ok().and_then(of_float).filter(|number| usize::from(count(*number)) < FLOAT_DIGITS)
                    }),
                }
            }
            (_, value) => unscaled(value).and_then(|number| rescaled(number, from, scale, Rounding::HalfAway)),
        };
        match number.filter(|number| count(*number) <= precision).and_then(|number| stored(number, kind)) {
            Some(value) => Ok(value),
            None if is_try => Ok(Value::Missing),
            None => {
                Err(format!("{} cannot be cast to {target}; try_cast makes it null", quoted(&source.text(&values[0]))))
            }
        }
    });
    Ok(Typed::new(converted?, target).loose(!is_strict && target != LogicalType::I64))
}
