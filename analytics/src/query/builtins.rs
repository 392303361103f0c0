//! Built-in scalar functions: their signatures and their values. Results follow DuckDB's; time is UTC.
//!
//! A function is applied only to arguments that have its parameter types and are not null.

use crate::{
    timestamp::{self, DAY_MICROS, Unit},
    value::{
        Value,
        ValueType::{self, Bool, F64, I64, Text, Timestamp},
    },
};
use chrono::{DateTime, Datelike as _, Months, NaiveDate, NaiveDateTime, Timelike as _};
use std::{collections::BTreeSet, fmt::Write as _};

/// Characters that `lpad` and `rpad` fill up to at most.
const PAD_MAX: usize = 1_024;

/// Bytes that `replace` may grow a text to.
const GROWN_BYTES_MAX: usize = 64 << 10;

/// One signature of a function.
#[derive(Debug)]
pub struct Builtin {
    /// Its names, separated by spaces.
    names: &'static str,
    pub parameters: &'static [ValueType],
    pub result: ValueType,
    /// `None` if the function is not defined for these values.
    pub apply: fn(&[Value]) -> Option<Value>,
}

/// The signatures of a function, integers before floats.
pub fn named(name: &str) -> impl Iterator<Item = &'static Builtin> {
    BUILTINS.iter().filter(move |builtin| builtin.names.split(' ').any(|known| known == name))
}

pub fn names() -> impl Iterator<Item = &'static str> {
    BUILTINS.iter().flat_map(|builtin| builtin.names.split(' '))
}

/// Refuses to make a text longer by `growth` bytes if the result would be too long.
pub fn check_growth(text: &str, growth: usize) -> Result<(), String> {
    if growth > 0 && text.len() + growth > GROWN_BYTES_MAX {
        return Err(format!("a text would grow beyond {GROWN_BYTES_MAX} bytes"));
    }
    Ok(())
}

const fn of(names: &'static str, parameters: &'static [ValueType], result: ValueType, apply: Apply) -> Builtin {
    Builtin { names, parameters, result, apply }
}

type Apply = fn(&[Value]) -> Option<Value>;

static BUILTINS: &[Builtin] = &[
    of("round floor ceil ceiling trunc", &[I64], I64, |it| Some(it[0].clone())),
    of("round", &[F64], F64, |it| float(number(&it[0]).round())),
    of("round", &[I64, I64], I64, |it| round_integer(integer(&it[0]), integer(&it[1])).map(Value::I64)),
    of("round", &[F64, I64], F64, |it| float(round_float(number(&it[0]), integer(&it[1])))),
    of("floor", &[F64], F64, |it| float(number(&it[0]).floor())),
    of("ceil ceiling", &[F64], F64, |it| float(number(&it[0]).ceil())),
    of("trunc", &[F64], F64, |it| float(number(&it[0]).trunc())),
    of("sign", &[F64], I64, |it| whole(i64::from(number(&it[0]) > 0.0) - i64::from(number(&it[0]) < 0.0))),
    of("sqrt", &[F64], F64, |it| float(Some(number(&it[0])).filter(|x| *x >= 0.0 || x.is_nan())?.sqrt())),
    of("ln", &[F64], F64, |it| float(positive(&it[0])?.ln())),
    of("log log10", &[F64], F64, |it| float(positive(&it[0])?.log10())),
    of("log", &[F64, F64], F64, |it| float(positive(&it[1])?.log10() / positive(&it[0])?.log10())),
    of("log2", &[F64], F64, |it| float(positive(&it[0])?.log2())),
    of("exp", &[F64], F64, |it| float(number(&it[0]).exp())),
    of("pow power", &[F64, F64], F64, |it| float(number(&it[0]).powf(number(&it[1])))),
    of("isnan", &[F64], Bool, |it| Some(Value::Bool(number(&it[0]).is_nan()))),
    of("isfinite", &[F64], Bool, |it| Some(Value::Bool(number(&it[0]).is_finite()))),
    of("lower lcase", &[Text], Text, |it| string(&text(&it[0]).to_lowercase())),
    of("upper ucase", &[Text], Text, |it| string(&text(&it[0]).to_uppercase())),
    of("length len char_length", &[Text], I64, |it| whole(length(text(&it[0])))),
    of("reverse", &[Text], Text, |it| string(&text(&it[0]).chars().rev().collect::<String>())),
    of("trim", &[Text], Text, |it| string(text(&it[0]).trim_matches(' '))),
    of("ltrim", &[Text], Text, |it| string(text(&it[0]).trim_start_matches(' '))),
    of("rtrim", &[Text], Text, |it| string(text(&it[0]).trim_end_matches(' '))),
    of("trim", &[Text, Text], Text, |it| string(text(&it[0]).trim_matches(is_among(text(&it[1]))))),
    of("ltrim", &[Text, Text], Text, |it| string(text(&it[0]).trim_start_matches(is_among(text(&it[1]))))),
    of("rtrim", &[Text, Text], Text, |it| string(text(&it[0]).trim_end_matches(is_among(text(&it[1]))))),
    of("substr substring", &[Text, I64], Text, |it| substring(text(&it[0]), integer(&it[1]), i64::MAX)),
    of("substr substring", &[Text, I64, I64], Text, |it| substring(text(&it[0]), integer(&it[1]), integer(&it[2]))),
    of("left", &[Text, I64], Text, |it| slice(text(&it[0]), 0, kept(it))),
    of("right", &[Text, I64], Text, |it| slice(text(&it[0]), length(text(&it[0])) - kept(it), i64::MAX)),
    of("replace", &[Text, Text, Text], Text, |it| replace(text(&it[0]), text(&it[1]), text(&it[2]))),
    of("lpad", &[Text, I64, Text], Text, |it| padding(it).and_then(|(kept, fill)| string(&(fill + &kept)))),
    of("rpad", &[Text, I64, Text], Text, |it| padding(it).and_then(|(kept, fill)| string(&(kept + &fill)))),
    of("split_part", &[Text, Text, I64], Text, |it| split_part(text(&it[0]), text(&it[1]), integer(&it[2]))),
    of("contains", &[Text, Text], Bool, |it| Some(Value::Bool(text(&it[0]).contains(text(&it[1]))))),
    of("starts_with prefix", &[Text, Text], Bool, |it| Some(Value::Bool(text(&it[0]).starts_with(text(&it[1]))))),
    of("ends_with suffix", &[Text, Text], Bool, |it| Some(Value::Bool(text(&it[0]).ends_with(text(&it[1]))))),
    of("strpos instr", &[Text, Text], I64, |it| {
        whole(text(&it[0]).find(text(&it[1])).map_or(0, |at| length(&text(&it[0])[..at]) + 1))
    }),
    of("quarter", &[Timestamp], I64, |it| whole(time(&it[0])?.month0() / 3 + 1)),
    of("week weekofyear", &[Timestamp], I64, |it| whole(time(&it[0])?.iso_week().week())),
    of("isoyear", &[Timestamp], I64, |it| whole(time(&it[0])?.iso_week().year())),
    of("dayofyear doy", &[Timestamp], I64, |it| whole(time(&it[0])?.ordinal())),
    of("dayofmonth", &[Timestamp], I64, |it| whole(time(&it[0])?.day())),
    of("dayofweek dow weekday", &[Timestamp], I64, |it| whole(time(&it[0])?.weekday().num_days_from_sunday())),
    of("isodow", &[Timestamp], I64, |it| whole(time(&it[0])?.weekday().number_from_monday())),
    of("minute", &[Timestamp], I64, |it| whole(time(&it[0])?.minute())),
    of("second", &[Timestamp], I64, |it| whole(time(&it[0])?.second())),
    of("epoch", &[Timestamp], F64, |it| float(integer(&it[0]) as f64 / 1e6)),
    of("epoch_ms", &[Timestamp], I64, |it| whole(integer(&it[0]).div_euclid(1_000))),
    of("epoch_ms", &[I64], Timestamp, |it| integer(&it[0]).checked_mul(1_000).map(Value::Timestamp)),
    of("epoch_us", &[Timestamp], I64, |it| whole(integer(&it[0]))),
    of("to_timestamp", &[F64], Timestamp, |it| crate::number::whole(number(&it[0]) * 1e6).map(Value::Timestamp)),
    of("dayname", &[Timestamp], Text, |it| strftime(&it[0], "%A")),
    of("monthname", &[Timestamp], Text, |it| strftime(&it[0], "%B")),
    of("strftime", &[Timestamp, Text], Text, |it| strftime(&it[0], text(&it[1]))),
    of("strptime", &[Text, Text], Timestamp, |it| {
        timestamp::parse_as(text(&it[0]), text(&it[1])).map(Value::Timestamp)
    }),
    of("date", &[Timestamp], Timestamp, |it| truncate("day", &it[0])),
    of("last_day", &[Timestamp], Timestamp, |it| add(&add(&truncate("month", &it[0])?, 1, "month")?, -1, "day")),
    of("date_trunc datetrunc", &[Text, Timestamp], Timestamp, |it| truncate(text(&it[0]), &it[1])),
    of("date_diff datediff", &[Text, Timestamp, Timestamp], I64, |it| difference(text(&it[0]), &it[1], &it[2])),
    of("make_date", &[I64, I64, I64], Timestamp, |it| {
        let part = |index: usize| u32::try_from(integer(&it[index])).ok();
        midnight(NaiveDate::from_ymd_opt(integer(&it[0]).try_into().ok()?, part(1)?, part(2)?)?)
    }),
    of("add_interval", &[Timestamp, I64, Text], Timestamp, |it| add(&it[0], integer(&it[1]), text(&it[2]))),
    of("pi", &[], F64, |_| float(std::f64::consts::PI)),
    of("cbrt", &[F64], F64, |it| float(number(&it[0]).cbrt())),
    of("sin", &[F64], F64, |it| float(number(&it[0]).sin())),
    of("cos", &[F64], F64, |it| float(number(&it[0]).cos())),
    of("tan", &[F64], F64, |it| float(number(&it[0]).tan())),
    of("asin", &[F64], F64, |it| float(Some(number(&it[0])).filter(|x| x.abs() <= 1.0 || x.is_nan())?.asin())),
    of("acos", &[F64], F64, |it| float(Some(number(&it[0])).filter(|x| x.abs() <= 1.0 || x.is_nan())?.acos())),
    of("atan", &[F64], F64, |it| float(number(&it[0]).atan())),
    of("atan2", &[F64, F64], F64, |it| float(number(&it[0]).atan2(number(&it[1])))),
    of("radians", &[F64], F64, |it| float(number(&it[0]).to_radians())),
    of("degrees", &[F64], F64, |it| float(number(&it[0]).to_degrees())),
    of("isinf", &[F64], Bool, |it| Some(Value::Bool(number(&it[0]).is_infinite()))),
    of("strlen", &[Text], I64, |it| whole(text(&it[0]).len() as i64)),
    of("repeat", &[Text, I64], Text, |it| {
        let times = integer(&it[1]).max(0) as usize;
        check_growth("", text(&it[0]).len().checked_mul(times)?).ok()?;
        string(&text(&it[0]).repeat(times))
    }),
    of("yearweek", &[Timestamp], I64, |it| {
        let week = time(&it[0])?.iso_week();
        whole(i64::from(week.year()) * 100 + i64::from(week.week()))
    }),
    of("decade", &[Timestamp], I64, |it| whole(time(&it[0])?.year() / 10)),
    of("millisecond", &[Timestamp], I64, |it| whole(integer(&it[0]).rem_euclid(60_000_000) / 1_000)),
    of("microsecond", &[Timestamp], I64, |it| whole(integer(&it[0]).rem_euclid(60_000_000))),
    of("make_timestamp", &[I64, I64, I64, I64, I64, F64], Timestamp, |it| {
        let part = |index: usize| u32::try_from(integer(&it[index])).ok();
        let day = NaiveDate::from_ymd_opt(integer(&it[0]).try_into().ok()?, part(1)?, part(2)?)?;
        let micros = crate::number::whole(number(&it[5]) * 1e6).filter(|micros| (0..60_000_000).contains(micros))?;
        Some(Value::Timestamp(day.and_hms_opt(part(3)?, part(4)?, 0)?.and_utc().timestamp_micros() + micros))
    }),
    of("try_strptime", &[Text, Text], Timestamp, |it| {
        Some(timestamp::parse_as(text(&it[0]), text(&it[1])).map_or(Value::Missing, Value::Timestamp))
    }),
];

fn integer(value: &Value) -> i64 {
    if let Value::I64(number) | Value::Timestamp(number) = value { *number } else { 0 }
}

fn number(value: &Value) -> f64 {
    if let Value::F64(number) = value { *number } else { f64::NAN }
}

fn positive(value: &Value) -> Option<f64> {
    Some(number(value)).filter(|number| *number > 0.0 || number.is_nan())
}

fn text(value: &Value) -> &str {
    if let Value::Text(text) = value { text } else { "" }
}

fn time(value: &Value) -> Option<NaiveDateTime> {
    DateTime::from_timestamp_micros(integer(value)).map(|time| time.naive_utc())
}

fn whole(number: impl Into<i64>) -> Option<Value> {
    Some(Value::I64(number.into()))
}

fn float(number: f64) -> Option<Value> {
    Some(Value::F64(Value::canonical(number)))
}

fn string(text: &str) -> Option<Value> {
    Some(Value::Text(text.into()))
}

/// Tests for one of `characters` in logarithmic time, because both operands of `trim` can be long.
fn is_among(characters: &str) -> impl Fn(char) -> bool {
    let set: BTreeSet<char> = characters.chars().collect();
    move |character| set.contains(&character)
}

fn round_float(number: f64, digits: i64) -> f64 {
    let scale = 10_f64.powi(digits.unsigned_abs().min(308) as i32);
    let rounded = if digits < 0 { (number / scale).round() * scale } else { (number * scale).round() / scale };
    if rounded.is_finite() { rounded } else { number }
}

fn round_integer(number: i64, digits: i64) -> Option<i64> {
    let number = i128::from(number);
    let scale = 10_i128.pow(digits.min(0).unsigned_abs().min(30) as u32);
    ((number + number.signum() * (scale / 2)) / scale * scale).try_into().ok()
}

fn length(text: &str) -> i64 {
    text.chars().count() as i64
}

/// The characters from `start` up to `end`, counted from 0.
fn slice(text: &str, start: i64, end: i64) -> Option<Value> {
    string(&text.chars().take(end.max(0) as usize).skip(start.max(0) as usize).collect::<String>())
}

/// The characters that `left` and `right` keep: a negative count leaves that many out.
fn kept(arguments: &[Value]) -> i64 {
    let length = length(text(&arguments[0]));
    let count = integer(&arguments[1]);
    if count < 0 { (length + count).max(0) } else { count.min(length) }
}

/// `from` counts from 1, or from the end if negative; a negative `count` goes backwards.
fn substring(text: &str, from: i64, count: i64) -> Option<Value> {
    let start = if from < 0 { length(text) + from } else { from - 1 };
    let end = start.saturating_add(count);
    slice(text, start.min(end), start.max(end))
}

fn replace(text: &str, from: &str, to: &str) -> Option<Value> {
    if from.is_empty() {
        return string(text);
    }
    let growth = text.matches(from).count() * to.len().saturating_sub(from.len());
    (growth == 0 || text.len() + growth <= GROWN_BYTES_MAX).then(|| Value::Text(text.replace(from, to).into()))
}

/// The text cut to the width, and what fills the rest.
fn padding(arguments: &[Value]) -> Option<(String, String)> {
    let width = Some(integer(&arguments[1]).max(0) as usize).filter(|width| *width <= PAD_MAX)?;
    let kept: String = text(&arguments[0]).chars().take(width).collect();
    let fill = text(&arguments[2]).chars().cycle().take(width - kept.chars().count()).collect();
    Some((kept, fill))
}

fn split_part(text: &str, separator: &str, position: i64) -> Option<Value> {
    let mut parts = text.split(separator).filter(|part| !(separator.is_empty() && part.is_empty()));
    let part = match position {
        1.. => parts.nth(position as usize - 1),
        _ => {
            let parts: Vec<&str> = parts.collect();
            parts.len().checked_add_signed(position as isize).and_then(|index| parts.get(index).copied())
        }
    };
    string(part.unwrap_or_default())
}

fn strftime(value: &Value, format: &str) -> Option<Value> {
    let mut text = String::new();
    let format = format.replace("%f", "%6f").replace("%g", "%3f");
    write!(text, "{}", time(value)?.and_utc().format(&format)).ok()?;
    (text.len() <= GROWN_BYTES_MAX).then(|| Value::Text(text.into()))
}

fn midnight(date: NaiveDate) -> Option<Value> {
    Some(Value::Timestamp(date.and_hms_opt(0, 0, 0)?.and_utc().timestamp_micros()))
}

fn months_since_year_0(value: &Value) -> Option<i64> {
    time(value).map(|time| i64::from(time.year()) * 12 + i64::from(time.month0()))
}

fn truncate(unit: &str, value: &Value) -> Option<Value> {
    match Unit::named(unit)? {
        Unit::Months(step) => {
            let months = months_since_year_0(value)?.div_euclid(step) * step;
            midnight(NaiveDate::from_ymd_opt(months.div_euclid(12) as i32, months.rem_euclid(12) as u32 + 1, 1)?)
        }
        // Weeks begin on Monday, and 1970 began on a Thursday.
        Unit::Micros(step) => {
            let past = integer(value).checked_add(3 * DAY_MICROS)?.rem_euclid(step);
            integer(value).checked_sub(past).map(Value::Timestamp)
        }
    }
}

/// The unit boundaries between two timestamps; for weeks, the days divided by seven.
fn difference(unit: &str, from: &Value, to: &Value) -> Option<Value> {
    whole(match Unit::named(unit)? {
        Unit::Months(step) => months_since_year_0(to)?.div_euclid(step) - months_since_year_0(from)?.div_euclid(step),
        Unit::Micros(step) => {
            let tick = step.min(DAY_MICROS);
            integer(to).div_euclid(tick).checked_sub(integer(from).div_euclid(tick))? / (step / tick)
        }
    })
}

fn add(value: &Value, count: i64, unit: &str) -> Option<Value> {
    Some(Value::Timestamp(match Unit::named(unit)? {
        Unit::Micros(step) => integer(value).checked_add(count.checked_mul(step)?)?,
        Unit::Months(step) => {
            let time = time(value)?;
            let months = Months::new(count.checked_mul(step)?.unsigned_abs().try_into().ok()?);
            let moved = if count < 0 { time.checked_sub_months(months) } else { time.checked_add_months(months) };
            moved?.and_utc().timestamp_micros()
        }
    }))
}
