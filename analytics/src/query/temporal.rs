//! Translation of intervals, and of arithmetic on dates, timestamps and times of day.
//!
//! An interval is a number of microseconds. Months have no fixed length, so they exist only in `time ± interval`.

use super::{
    Arithmetic, Expr, QueryError, functions,
    syntax::{bare, string_of},
    translate::Translator,
    typed::{Translated, Typed, integer_in},
};
use crate::{
    logical::LogicalType::{self, Date, I64, Interval, Time, Timestamp},
    timestamp::{self, DAY_MICROS, Unit},
    value::Value,
};
use sqlparser::ast::{self, Expr as Syntax};

/// The functions that this file translates.
pub const NAMES: &str = "now today current_date current_timestamp current_time localtimestamp get_current_timestamp \
    time_bucket to_weeks to_days to_hours to_minutes to_seconds to_milliseconds to_microseconds";

/// Buckets count from Monday, 2000-01-03, or from 2000-01-01 if they are months.
const BUCKET_ORIGIN: i64 = 10_959 * DAY_MICROS;

fn integer(number: i64) -> Expr {
    Expr::Constant(Value::I64(number))
}

/// The microseconds of a temporal value.
pub fn micros(operand: Typed) -> Expr {
    match operand.expr {
        Expr::Constant(Value::Timestamp(micros)) => integer(micros),
        expr if operand.logical.physical() == I64.physical() => expr,
        expr => Expr::Micros(Box::new(expr)),
    }
}

/// The months of an interval, if it has some, and the rest.
fn parts(it: &Translator<'_>, interval: &ast::Interval, syntax: &Syntax) -> Result<(Option<Expr>, Typed), QueryError> {
    let malformed =
        || it.mismatch(format!("`{syntax}` is no interval like interval 7 day or interval '1.5 hours'"), syntax);
    if interval.last_field.is_some() {
        return Err(malformed());
    }
    let unit = interval.leading_field.as_ref().map(ToString::to_string).unwrap_or_default();
    if let Some(text) = string_of(&interval.value) {
        let (months, micros) = timestamp::parse_months_and_micros(&format!("{text} {unit}")).ok_or_else(malformed)?;
        return Ok(((months != 0).then(|| integer(months)), Typed::new(integer(micros), Interval)));
    }
    let count = it.as_number(it.expr(&interval.value)?, syntax)?;
    match Unit::named(&unit).filter(|_| count.logical == I64).ok_or_else(malformed)? {
        _ if count.is_null() => Ok((None, count)),
        Unit::Months(step) => {
            let months = it.operate(Arithmetic::Multiply, count.expr, integer(step), syntax);
            Ok((Some(months), Typed::new(integer(0), Interval)))
        }
        Unit::Micros(step) => {
            Ok((None, Typed::new(it.operate(Arithmetic::Multiply, count.expr, integer(step), syntax), Interval)))
        }
    }
}

pub fn interval(it: &Translator<'_>, interval: &ast::Interval, syntax: &Syntax) -> Translated {
    match parts(it, interval, syntax)? {
        (None, fixed) => Ok(fixed),
        _ => Err(
            it.mismatch(format!("`{syntax}` has no fixed length: add it to a date or timestamp, or use days"), syntax)
        ),
    }
}

/// `left ± right` where the syntax shows an interval; `None` for other operands.
#[inline(never)]
pub fn shift(
    it: &Translator<'_>,
    operator: Arithmetic,
    left: &Syntax,
    right: &Syntax,
    syntax: &Syntax,
) -> Result<Option<Typed>, QueryError> {
    let (time, interval, written) = match (bare(left), bare(right)) {
        (_, Syntax::Interval(interval)) => (left, interval, right),
        (Syntax::Interval(interval), _) if operator == Arithmetic::Add => (right, interval, left),
        _ => return Ok(None),
    };
    let mut moved = it.as_temporal(it.expr(time)?, Timestamp, time)?;
    let (months, fixed) = parts(it, interval, written)?;
    if !(moved.is_instant() || moved.is_null() || (moved.is_temporal() && months.is_none())) {
        return Err(it.mismatch(format!("`{time}` is {}, not a timestamp", moved.logical), time));
    }
    if let Some(months) = months {
        let months = it.operate(operator, integer(0), months, syntax);
        moved = functions::builtin(it, "add_interval", vec![moved, months.into(), Typed::of_text("month")], syntax)?;
    }
    if moved.is_null() || fixed.is_null() {
        return Ok(Some(Typed::null()));
    }
    arithmetic(it, operator, &moved, &fixed, syntax)
}

/// Arithmetic in which a temporal value takes part; `None` if the types have none.
pub fn arithmetic(
    it: &Translator<'_>,
    operator: Arithmetic,
    left: &Typed,
    right: &Typed,
    syntax: &Syntax,
) -> Result<Option<Typed>, QueryError> {
    use Arithmetic::{Add, Divide, DivideWhole, Multiply, Subtract};
    let of_micros = |operator| it.operate(operator, micros(left.clone()), micros(right.clone()), syntax);
    let moved = |unit: i64, logical| {
        let unit = if operator == Add { unit } else { -unit };
        it.map(vec![left.clone(), right.clone()], logical, syntax, move |values| {
            let moved =
                integer_in(&values[1]).checked_mul(unit).and_then(|step| step.checked_add(integer_in(&values[0])));
            let moved = moved.ok_or("a time is out of range")?;
            Ok(if logical == Time { Value::I64(moved.rem_euclid(DAY_MICROS)) } else { Value::Timestamp(moved) })
        })
    };
    Ok(Some(match (left.logical, operator, right.logical) {
        (Date, Subtract, Date) => it.operate(DivideWhole, of_micros(Subtract), integer(DAY_MICROS), syntax).into(),
        (Date | Timestamp, Subtract, Date | Timestamp)
        | (Time, Subtract, Time)
        | (Interval, Add | Subtract, Interval) => Typed::new(of_micros(operator), Interval),
        (Date, Add | Subtract, I64) => moved(DAY_MICROS, Date)?,
        (Date | Timestamp, Add | Subtract, Interval) | (Date, Add, Time) => moved(1, Timestamp)?,
        (Time, Add | Subtract, Interval) => moved(1, Time)?,
        (I64 | Time, Add, Date) | (Interval, Add, Date | Timestamp | Time) => {
            return arithmetic(it, Add, right, left, syntax);
        }
        (_, Multiply, Interval) if left.is_number() => return arithmetic(it, Multiply, right, left, syntax),
        (Interval, Divide, Interval) => {
            let [one, other] = [left, right].map(|side| it.float(side.expr.clone().into(), syntax));
            it.operate(Divide, one?, other?, syntax).into()
        }
        (Interval, Multiply, I64) => Typed::new(of_micros(Multiply), Interval),
        (Interval, Multiply | Divide, _) if right.is_number() => {
            let factor = it.float(right.clone(), syntax)?;
            // `(b - a) / 1e6` asks for seconds, and not for a millionth of the interval.
            if operator == Divide && matches!(factor, Expr::Constant(Value::F64(it)) if it != 0.0 && it % 1e3 == 0.0) {
                return Ok(None);
            }
            it.map(vec![left.clone(), factor.into()], Interval, syntax, move |values| {
                let length = integer_in(&values[0]) as f64;
                let scaled = match values[1] {
                    Value::F64(factor) if operator == Multiply => length * factor,
                    Value::F64(divisor) if divisor != 0.0 => length / divisor,
                    _ => return Ok(Value::Missing),
                };
                crate::number::whole(scaled).map(Value::I64).ok_or_else(|| "an interval is out of range".to_owned())
            })?
        }
        _ => return Ok(None),
    }))
}

/// A part of a time of day or of an interval, in which 24 hours are a day.
fn part(it: &Translator<'_>, name: &str, operand: Typed, syntax: &Syntax) -> Option<Translated> {
    let (unit, count) = match name {
        "epoch" => {
            let seconds = it.float(operand.expr.into(), syntax);
            let million = Expr::Constant(Value::F64(1e6));
            return Some(seconds.map(|micros| it.operate(Arithmetic::Divide, micros, million, syntax).into()));
        }
        "day" if operand.logical == Interval => (DAY_MICROS, i64::MAX),
        "hour" => (3_600_000_000, 24),
        "minute" => (60_000_000, 60),
        "second" => (1_000_000, 60),
        "millisecond" => (1_000, 60_000),
        "microsecond" => (1, 60_000_000),
        "epoch_ms" => (1_000, i64::MAX),
        "epoch_us" => (1, i64::MAX),
        _ => return None,
    };
    let units = it.operate(Arithmetic::DivideWhole, operand.expr, integer(unit), syntax);
    Some(Ok(it.operate(Arithmetic::Remainder, units, integer(count), syntax).into()))
}

/// `time_bucket(interval 15 minute, at)`
pub fn bucket(it: &Translator<'_>, width: &Syntax, time: &Syntax, syntax: &Syntax) -> Translated {
    let (months, fixed) = match bare(width) {
        Syntax::Interval(interval) => parts(it, interval, width)?,
        _ => (None, it.as_temporal(it.expr(width)?, Interval, width)?),
    };
    let time = it.as_temporal(it.expr(time)?, Timestamp, time)?;
    let (months, step) = match (months.unwrap_or(integer(0)), fixed.expr) {
        (Expr::Constant(Value::I64(months @ 0..)), Expr::Constant(Value::I64(step @ 0..)))
            if (months == 0) != (step == 0) && fixed.logical == Interval && (time.is_instant() || time.is_null()) =>
        {
            (months, step)
        }
        _ => {
            return Err(
                it.mismatch("`time_bucket` takes a constant, positive interval and a timestamp".to_owned(), syntax)
            );
        }
    };
    let logical = if step % DAY_MICROS == 0 { time.logical } else { Timestamp };
    it.map(vec![time], logical, syntax, move |values| {
        let micros = integer_in(&values[0]);
        let start = if months == 0 {
            micros.checked_sub(BUCKET_ORIGIN).and_then(|since| micros.checked_sub(since.rem_euclid(step)))
        } else {
            let (year, month, _) = timestamp::civil(micros.div_euclid(DAY_MICROS));
            let first =
                i32::try_from(((year - 2_000) * 12 + month - 1).div_euclid(months) * months).ok().map(i64::from);
            first.and_then(|it| {
                timestamp::days(2_000 + it.div_euclid(12), it.rem_euclid(12) + 1, 1).checked_mul(DAY_MICROS)
            })
        };
        start.map(Value::Timestamp).ok_or_else(|| "a time is out of range".to_owned())
    })
}

/// A call that reads the clock, makes an interval, or takes a part of a time or interval; `None` for any other.
pub fn call(it: &Translator<'_>, name: &str, operands: &[Typed], syntax: &Syntax) -> Option<Translated> {
    let constant = |value, logical: LogicalType| Some(Ok(Typed::new(Expr::Constant(value), logical)));
    let now = it.context.statement.now;
    match (name, operands) {
        ("now" | "current_timestamp" | "localtimestamp" | "get_current_timestamp", []) => {
            constant(Value::Timestamp(now?), Timestamp)
        }
        ("today" | "current_date", []) => constant(Value::Timestamp(now? - now?.rem_euclid(DAY_MICROS)), Date),
        ("current_time", []) => constant(Value::I64(now?.rem_euclid(DAY_MICROS)), Time),
        (_, [count]) if name.starts_with("to_") && count.is_number() => match Unit::named(&name[3..])? {
            Unit::Micros(_) if count.is_null() => Some(Ok(Typed::null())),
            Unit::Micros(step) => {
                arithmetic(it, Arithmetic::Multiply, &Typed::new(integer(step), Interval), count, syntax).transpose()
            }
            Unit::Months(_) => None,
        },
        (_, [operand]) if matches!(operand.logical, Time | Interval) => part(it, name, operand.clone(), syntax),
        ("epoch" | "day" | "hour" | "minute" | "second", [operand])
            if matches!(it.readings(operand).time, Some(Time | Interval)) =>
        {
            it.as_temporal(operand.clone(), Time, syntax)
                .map_or_else(|error| Some(Err(error)), |time| part(it, name, time, syntax))
        }
        _ => None,
    }
}
