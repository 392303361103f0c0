//! Logical types: dates, times, intervals, decimals and documents, stored in the five physical types.
//!
//! Kernels see only [`ValueType`]. The logical type says how a stored value is read from text and written as text.
//!
//! **Invariant.** [`LogicalType::parse`] reads what [`LogicalType::text`] writes, and never rounds a decimal.

use crate::{
    cell::{self, Cell},
    format::{json_of, text_of},
    timestamp,
    value::{Value, ValueType},
};
use serde::de::IgnoredAny;
use serde_json::Value as Json;
use std::{borrow::Cow, fmt};

/// Microseconds of a day.
pub const DAY_MICROS: i64 = 86_400_000_000;

/// The most digits of a decimal.
pub const PRECISION_MAX: u8 = 38;

/// The most digits of a decimal that is stored as an integer.
pub const NARROW_PRECISION_MAX: u8 = 18;

/// Every decimal of at most this many digits survives a round trip through an f64.
pub(crate) const FLOAT_DIGITS: usize = 15;

/// What the values of a column mean.
///
/// ```
/// use kvorum_analytics::{LogicalType, Value};
///
/// let price = LogicalType::from_word("decimal(9,2)").unwrap();
/// assert_eq!(price.parse("12.5"), Some(Value::I64(1250)));
/// assert_eq!(price.text(&Value::I64(1250)), "12.50");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum LogicalType {
    /// 64-bit integers.
    I64,
    /// 64-bit floats.
    F64,
    /// True or false.
    Bool,
    /// Microseconds since 1970-01-01T00:00:00Z.
    Timestamp,
    /// UTF-8 text.
    Text,
    /// A day, stored as the timestamp of its midnight.
    Date,
    /// A time of day, stored as microseconds since midnight.
    Time,
    /// A duration, stored as microseconds.
    Interval,
    /// An exact number, stored as an integer that is scaled by 10^`scale`; see also [`LogicalType::is_wide`].
    Decimal {
        /// Digits in all, from 1 to [`PRECISION_MAX`].
        precision: u8,
        /// Digits after the point, at most `precision`.
        scale: u8,
    },
    /// A JSON value, usually an array or an object, stored as compact text.
    Json,
}

impl From<ValueType> for LogicalType {
    fn from(kind: ValueType) -> LogicalType {
        match kind {
            ValueType::I64 => LogicalType::I64,
            ValueType::F64 => LogicalType::F64,
            ValueType::Bool => LogicalType::Bool,
            ValueType::Timestamp => LogicalType::Timestamp,
            ValueType::Text => LogicalType::Text,
        }
    }
}

impl fmt::Display for LogicalType {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LogicalType::Date => formatter.write_str("date"),
            LogicalType::Time => formatter.write_str("time"),
            LogicalType::Interval => formatter.write_str("interval"),
            LogicalType::Decimal { precision, scale } => write!(formatter, "decimal({precision},{scale})"),
            LogicalType::Json => formatter.write_str("json"),
            plain => formatter.write_str(plain.physical().word()),
        }
    }
}

impl LogicalType {
    /// The type in which a column stores it.
    #[must_use]
    pub fn physical(self) -> ValueType {
        match self {
            LogicalType::Decimal { .. } if self.is_wide() => ValueType::Text,
            LogicalType::I64 | LogicalType::Time | LogicalType::Interval | LogicalType::Decimal { .. } => {
                ValueType::I64
            }
            LogicalType::F64 => ValueType::F64,
            LogicalType::Bool => ValueType::Bool,
            LogicalType::Timestamp | LogicalType::Date => ValueType::Timestamp,
            LogicalType::Text | LogicalType::Json => ValueType::Text,
        }
    }

    /// Whether it is one of the five physical types.
    #[must_use]
    pub fn is_physical(self) -> bool {
        self == self.physical().into()
    }

    /// Whether it is a decimal of more than 18 digits. A column stores those as text that sorts as the numbers do;
    /// [`unscaled`] reads it.
    #[must_use]
    pub fn is_wide(self) -> bool {
        matches!(self, LogicalType::Decimal { precision, .. } if precision > NARROW_PRECISION_MAX)
    }

    /// Its name in a schema and on the wire.
    #[must_use]
    pub fn word(self) -> String {
        self.to_string()
    }

    /// The inverse of [`LogicalType::word`].
    #[must_use]
    pub fn from_word(word: &str) -> Option<LogicalType> {
        match word {
            "date" => return Some(LogicalType::Date),
            "time" => return Some(LogicalType::Time),
            "interval" => return Some(LogicalType::Interval),
            "json" => return Some(LogicalType::Json),
            _ => {}
        }
        let Some(digits) = word.strip_prefix("decimal(") else {
            return ValueType::ALL.into_iter().find(|kind| kind.word() == word).map(LogicalType::from);
        };
        let (precision, scale) = digits.strip_suffix(')')?.split_once(',')?;
        LogicalType::decimal(precision.trim().parse().ok()?, scale.trim().parse().ok()?)
    }

    /// A decimal type; `None` unless `scale <= precision` and the precision is from 1 to [`PRECISION_MAX`].
    #[must_use]
    pub fn decimal(precision: u8, scale: u8) -> Option<LogicalType> {
        let is_valid = (1..=PRECISION_MAX).contains(&precision) && scale <= precision;
        is_valid.then_some(LogicalType::Decimal { precision, scale })
    }

    /// The stored value that `text` stands for; `None` if the type cannot hold it.
    #[must_use]
    pub fn parse(self, text: &str) -> Option<Value> {
        Some(match self.read(text, &mut String::new())? {
            Cell::Missing => Value::Missing,
            Cell::Pattern(pattern) => Value::of_pattern(self.physical(), pattern),
            Cell::Text(text) => Value::Text(text.into()),
        })
    }

    /// As [`LogicalType::parse`]. `scratch` holds stored text that differs from `text`.
    #[inline]
    pub(crate) fn read<'a>(self, text: &'a str, scratch: &'a mut String) -> Option<Cell<'a>> {
        let number = match self {
            LogicalType::Date => timestamp::parse(text.trim()).filter(|micros| micros % DAY_MICROS == 0)?,
            LogicalType::Time => parse_clock(text.trim()).filter(|micros| *micros <= DAY_MICROS)?,
            LogicalType::Interval => parse_interval(text.trim())?,
            LogicalType::Decimal { precision, scale } => {
                let number = parse_decimal(text, scale)?;
                if number.unsigned_abs() >= 10_u128.checked_pow(precision.into())? {
                    return None;
                }
                if self.is_wide() {
                    *scratch = wide_text(number);
                    return Some(Cell::Text(scratch));
                }
                i64::try_from(number).ok()?
            }
            LogicalType::Json => {
                serde_json::from_str::<IgnoredAny>(text).ok()?;
                return Some(match compact(text) {
                    Cow::Borrowed(text) => Cell::Text(text),
                    Cow::Owned(text) => {
                        *scratch = text;
                        Cell::Text(scratch)
                    }
                });
            }
            plain => return cell::read(plain.physical(), text),
        };
        Some(Cell::Pattern(number.cast_unsigned()))
    }

    /// A stored value as in a table or in CSV. Null is empty.
    #[must_use]
    pub fn text(self, value: &Value) -> String {
        match (self, value) {
            (LogicalType::Date, Value::Timestamp(micros)) => {
                let (year, month, day) = timestamp::civil(micros.div_euclid(DAY_MICROS));
                format!("{year:04}-{month:02}-{day:02}")
            }
            (LogicalType::Time, Value::I64(micros)) => format_clock(i128::from(*micros)),
            (LogicalType::Interval, Value::I64(micros)) => format_interval(i128::from(*micros)),
            (LogicalType::Interval, Value::Wide(micros)) => format_interval(*micros),
            (LogicalType::Decimal { scale, .. }, _) => match unscaled(value) {
                Some(number) => format_decimal(number, scale),
                None => text_of(value),
            },
            _ => text_of(value),
        }
    }

    /// A stored value in JSON. A decimal or a document whose digits a JSON parser would round is a string.
    #[must_use]
    pub fn json(self, value: &Value) -> Json {
        if self.is_physical() || matches!(value, Value::Missing | Value::List(_) | Value::F64(_)) {
            return json_of(value);
        }
        let text = self.text(value);
        let is_exact = match self {
            LogicalType::Decimal { .. } => significant_digits(&text) <= FLOAT_DIGITS,
            LogicalType::Json => !has_long_number(&text),
            _ => false,
        };
        if is_exact && let Ok(parsed) = serde_json::from_str(&text) {
            return parsed;
        }
        Json::String(text)
    }
}

/// How the uses of a column may read it besides its own type. Like the type, this follows from its values alone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Readings {
    /// No row has the column.
    pub is_absent: bool,
    /// It has no value but null, and takes whatever type a use needs.
    pub is_untyped: bool,
    /// The type of a text column in arithmetic and beside numbers.
    pub number: Option<ValueType>,
    /// Whether `ORDER BY` and `<` use `number`.
    pub sorts_as_number: bool,
    /// Whether `min`, `max` and the like use `number`.
    pub has_numeric_extremes: bool,
    /// The type of a text column where a date, timestamp, time or interval is needed.
    pub time: Option<LogicalType>,
    /// Whether `ORDER BY`, `min`, `max` and comparisons with a string that parses as one use `time`.
    pub sorts_as_time: bool,
    /// Whether a text column may be a condition.
    pub is_bool: bool,
    /// Whether some values of a text column are arrays or objects.
    pub has_documents: bool,
}

/// The stored form of a wide decimal.
pub(crate) fn wide_text(number: i128) -> String {
    format!("{:032x}", (number ^ i128::MIN).cast_unsigned())
}

/// The scaled integer of a decimal, in any of the forms in which columns and results hold it.
#[must_use]
pub fn unscaled(value: &Value) -> Option<i128> {
    match value {
        Value::I64(number) => Some(i128::from(*number)),
        Value::Wide(number) => Some(*number),
        Value::Text(text) => Some(u128::from_str_radix(text, 16).ok()?.cast_signed() ^ i128::MIN),
        _ => None,
    }
}

/// Reads `-12.50` or `1e-5` as an integer scaled by 10^`scale`; `None` if that would drop a digit or overflow.
#[must_use]
pub fn parse_decimal(text: &str, scale: u8) -> Option<i128> {
    let text = text.trim();
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    let (mantissa, exponent) = match unsigned.split_once(['e', 'E']) {
        Some((mantissa, exponent)) => (mantissa, exponent.parse::<i16>().ok()?),
        None => (unsigned, 0),
    };
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    if whole.is_empty() && fraction.is_empty() {
        return None;
    }
    // The digits before the point, once it has moved by the exponent and the scale.
    let mut kept = whole.len() as i64 + i64::from(exponent) + i64::from(scale);
    let mut number: i128 = 0;
    for letter in whole.chars().chain(fraction.chars()) {
        let digit = letter.to_digit(10)?;
        if kept > 0 {
            number = number.checked_mul(10)?.checked_add(digit.into())?;
            kept -= 1;
        } else if digit != 0 {
            return None;
        }
    }
    if number != 0 && kept > 0 {
        number = number.checked_mul(10_i128.checked_pow(u32::try_from(kept).ok()?)?)?;
    }
    Some(if text.starts_with('-') { -number } else { number })
}

/// Writes a scaled integer with `scale` digits after the point.
#[must_use]
pub fn format_decimal(number: i128, scale: u8) -> String {
    let scale = usize::from(scale);
    let digits = format!("{:0width$}", number.unsigned_abs(), width = scale + 1);
    let (whole, fraction) = digits.split_at(digits.len() - scale);
    let sign = if number < 0 { "-" } else { "" };
    let point = if scale > 0 { "." } else { "" };
    format!("{sign}{whole}{point}{fraction}")
}

/// The digits of a number from the first to the last that is not zero.
pub(crate) fn significant_digits(number: &str) -> usize {
    let mantissa = number.split(['e', 'E']).next().unwrap_or(number);
    mantissa.trim_matches(['-', '+', '0', '.']).bytes().filter(u8::is_ascii_digit).count()
}

/// Reads `9:30`, `09:30:00` or `120:00:00.5` as microseconds. Digits beyond those are cut, as in a timestamp.
fn parse_clock(text: &str) -> Option<i64> {
    let (hours, rest) = text.split_once(':')?;
    let (minutes, seconds) = rest.split_once(':').unwrap_or((rest, "00"));
    let (seconds, fraction) = seconds.split_once('.').unwrap_or((seconds, "0"));
    let sexagesimal = |digits: &str| unsigned(digits).filter(|number| digits.len() == 2 && *number < 60);
    let seconds = sexagesimal(minutes)? * 60 + sexagesimal(seconds)?;
    unsigned(hours)?.checked_mul(3_600_000_000)?.checked_add(seconds * 1_000_000 + fraction_micros(fraction)?)
}

fn unsigned(digits: &str) -> Option<i64> {
    if digits.bytes().all(|byte| byte.is_ascii_digit()) { digits.parse().ok() } else { None }
}

fn fraction_micros(digits: &str) -> Option<i64> {
    let missing = 9_usize.checked_sub(digits.len())?;
    Some(unsigned(digits)? * 10_i64.pow(missing as u32) / 1_000)
}

/// Reads `2 days 03:00:00`, `5 minutes` or `PT300S`. Months and years have no fixed length and are refused.
fn parse_interval(text: &str) -> Option<i64> {
    if text.starts_with('P') || text.starts_with("-P") {
        return parse_iso_interval(text);
    }
    let mut words = text.split_ascii_whitespace();
    let mut total = None;
    while let Some(word) = words.next() {
        let amount = word.strip_prefix('-').unwrap_or(word);
        let micros = match parse_clock(amount) {
            Some(micros) => micros,
            None => unsigned(amount)?.checked_mul(unit_micros(words.next()?)?)?,
        };
        let signed = if word.starts_with('-') { -micros } else { micros };
        total = Some(signed.checked_add(total.unwrap_or(0))?);
    }
    total
}

fn unit_micros(unit: &str) -> Option<i64> {
    let unit = unit.to_ascii_lowercase();
    match unit.strip_suffix('s').unwrap_or(&unit) {
        "week" => Some(7 * DAY_MICROS),
        "day" => Some(DAY_MICROS),
        "hour" => Some(3_600_000_000),
        "minute" => Some(60_000_000),
        "second" => Some(1_000_000),
        "millisecond" => Some(1_000),
        "microsecond" => Some(1),
        _ => None,
    }
}

/// Reads a duration of ISO 8601 in days, hours, minutes and seconds, such as `-P1DT2H3M4.5S`.
pub(crate) fn parse_iso_interval(text: &str) -> Option<i64> {
    let body = text.strip_prefix('-').unwrap_or(text).strip_prefix('P')?;
    let (days, mut rest) = body.split_once('T').unwrap_or((body, ""));
    if days.is_empty() && rest.is_empty() {
        return None;
    }
    let mut total = if days.is_empty() { 0 } else { unsigned(days.strip_suffix('D')?)?.checked_mul(DAY_MICROS)? };
    for (letter, micros) in [('H', 3_600_000_000), ('M', 60_000_000)] {
        if let Some((amount, after)) = rest.split_once(letter) {
            total = total.checked_add(unsigned(amount)?.checked_mul(micros)?)?;
            rest = after;
        }
    }
    if !rest.is_empty() {
        let seconds = rest.strip_suffix('S')?;
        let (seconds, fraction) = seconds.split_once('.').unwrap_or((seconds, "0"));
        total =
            total.checked_add(unsigned(seconds)?.checked_mul(1_000_000)?)?.checked_add(fraction_micros(fraction)?)?;
    }
    Some(if text.starts_with('-') { -total } else { total })
}

/// Writes nanoseconds as a duration of ISO 8601, such as `PT300S`: the form in which an interval is stored in JSON.
pub(crate) fn format_iso_interval(nanos: i128) -> String {
    let sign = if nanos < 0 { "-" } else { "" };
    format!("{sign}PT{}S", format_decimal(nanos.abs(), 9).trim_end_matches('0').trim_end_matches('.'))
}

/// A decimal as a JSON value. It is a string if a reader could take it for a rounded f64 without noticing.
pub(crate) fn decimal_json(number: i128, scale: u8) -> String {
    let text = format_decimal(number, scale);
    let is_doubtful = scale > 0 && (FLOAT_DIGITS + 1..=FLOAT_DIGITS + 2).contains(&significant_digits(&text));
    let is_kept = |float: f64| parse_decimal(&float.to_string(), scale) == Some(number);
    if is_doubtful && !text.parse().is_ok_and(is_kept) { format!("\"{text}\"") } else { text }
}

fn format_clock(micros: i128) -> String {
    let sign = if micros < 0 { "-" } else { "" };
    let seconds = micros.unsigned_abs() / 1_000_000;
    let fraction = micros.unsigned_abs() % 1_000_000;
    let whole = format!("{sign}{:02}:{:02}:{:02}", seconds / 3_600, seconds / 60 % 60, seconds % 60);
    if fraction == 0 { whole } else { format!("{whole}.{fraction:06}").trim_end_matches('0').to_owned() }
}

fn format_interval(micros: i128) -> String {
    let days = micros / i128::from(DAY_MICROS);
    let rest = micros % i128::from(DAY_MICROS);
    let unit = if days.abs() == 1 { "day" } else { "days" };
    match (days, rest) {
        (0, _) => format_clock(rest),
        (_, 0) => format!("{days} {unit}"),
        _ => format!("{days} {unit} {}", format_clock(rest)),
    }
}

/// Each character of JSON text, and whether it belongs to a string.
pub(crate) fn letters(json: &str) -> impl Iterator<Item = (char, bool)> {
    let mut is_in_string = false;
    let mut is_escaped = false;
    json.chars().map(move |letter| {
        if is_escaped {
            is_escaped = false;
        } else if letter == '\\' {
            is_escaped = true;
        } else if letter == '"' {
            is_in_string = !is_in_string;
        }
        (letter, is_in_string)
    })
}

/// Valid JSON without the white space between its tokens.
pub(crate) fn compact(json: &str) -> Cow<'_, str> {
    if json.bytes().all(|byte| byte > b' ') {
        return Cow::Borrowed(json);
    }
    letters(json).filter(|(letter, is_in_string)| *is_in_string || *letter > ' ').map(|(letter, _)| letter).collect()
}

/// Whether valid JSON has a number that neither a 64-bit integer nor an f64 holds.
fn has_long_number(json: &str) -> bool {
    let outside: String = letters(json).map(|(letter, is_in_string)| if is_in_string { ' ' } else { letter }).collect();
    let is_long = |token: &str| match token.contains(['.', 'e', 'E']) {
        true => significant_digits(token) > FLOAT_DIGITS + 2,
        false => token.len() > 18 && token.parse::<i64>().is_err() && token.parse::<u64>().is_err(),
    };
    outside.split([' ', '"', ',', ':', '[', ']', '{', '}']).any(is_long)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    fn of(word: &str) -> LogicalType {
        LogicalType::from_word(word).unwrap()
    }

    #[test]
    fn words_round_trip() {
        for word in ["i64", "timestamp", "date", "time", "interval", "json", "decimal(18,2)", "decimal(38,38)"] {
            assert_eq!(of(word).word(), word);
        }
        for word in ["", "decimal", "decimal(0,0)", "decimal(39,0)", "decimal(2,3)", "decimal(9)", "Date"] {
            assert_eq!(LogicalType::from_word(word), None, "{word}");
        }
    }

    #[test]
    fn values_are_read_and_written() {
        for (word, text, written) in [
            ("date", "2013-07-04T00:00:00Z", "2013-07-04"),
            ("time", "9:30", "09:30:00"),
            ("time", "09:30:00.250000999", "09:30:00.25"),
            ("interval", "PT300S", "00:05:00"),
            ("interval", "-P1DT2H3M4.5S", "-1 day -02:03:04.5"),
            ("interval", "1 week 24 hours", "8 days"),
            ("decimal(5,2)", "-1.5", "-1.50"),
            ("decimal(5,2)", "1200e-3", "1.20"),
            ("decimal(38,18)", "1.000000000000000001", "1.000000000000000001"),
            ("json", r#"{"a b": [1, "\" "]}"#, r#"{"a b":[1,"\" "]}"#),
        ] {
            assert_eq!(of(word).text(&of(word).parse(text).unwrap()), written);
        }
        for (word, text) in [
            ("date", "2013-07-04T10:00:00Z"),
            ("time", "25:00"),
            ("time", "09:60"),
            ("interval", "P1M"),
            ("interval", "5"),
            ("interval", ""),
            ("decimal(5,2)", "1.005"),
            ("decimal(5,2)", "1000"),
            ("decimal(5,2)", "."),
            ("json", "{"),
        ] {
            assert_eq!(of(word).parse(text), None, "{text} as {word}");
        }
    }

    #[test]
    fn json_output_keeps_every_digit() {
        let written = |word, text| of(word).json(&of(word).parse(text).unwrap());
        assert_eq!(written("decimal(38,18)", "1.5"), json!(1.5));
        assert_eq!(written("decimal(38,18)", "1.000000000000000001"), json!("1.000000000000000001"));
        assert_eq!(written("json", r#"["123456789012345678901"]"#), json!(["123456789012345678901"]));
        assert_eq!(written("json", "[123456789012345678901]"), json!("[123456789012345678901]"));
    }

    proptest! {
        #[test]
        fn intervals_round_trip(micros in -i64::MAX..i64::MAX) {
            let text = LogicalType::Interval.text(&Value::I64(micros));
            prop_assert_eq!(LogicalType::Interval.parse(&text), Some(Value::I64(micros)));
        }

        #[test]
        fn wide_decimals_sort_as_numbers(one: i128, other: i128) {
            let stored = |number: i128| of("decimal(38,7)").parse(&format_decimal(number / 2, 7)).unwrap();
            prop_assert_eq!(unscaled(&stored(one)), Some(one / 2));
            prop_assert_eq!(stored(one).cmp(&stored(other)), (one / 2).cmp(&(other / 2)));
        }

        #[test]
        fn parse_never_panics(text in "[-+0-9:.eEPTDHMSé days]{0,24}") {
            for word in ["date", "time", "interval", "decimal(38,2)", "json"] {
                let _ = of(word).parse(&text);
            }
        }
    }
}
