//! Parses and formats timestamps, stored as microseconds since 1970-01-01T00:00:00Z.
//!
//! ```text
//!   2013-01-01T10:00:00Z    2013-01-01 10:00:00.123456    2013-01-01T12:00:00+02:00    2013-01-01
//! ```
//!
//! **Invariant.** A formatted timestamp parses back to the same number. Time zones are supported only as fixed offsets.

use chrono::format::{Parsed, StrftimeItems, parse_and_remainder};

/// Microseconds in a day.
pub const DAY_MICROS: i64 = 86_400_000_000;

/// Days since 1970-01-01 of a date of the proleptic Gregorian calendar (Hinnant, `days_from_civil`).
#[must_use]
pub fn days(year: i64, month: i64, day: i64) -> i64 {
    let year = if month <= 2 { year - 1 } else { year };
    let era = year.div_euclid(400);
    let year_of_era = year - era * 400;
    let day_of_year = (153 * (month + if month > 2 { -3 } else { 9 }) + 2) / 5 + day - 1;
    let day_of_era = year_of_era * 365 + year_of_era / 4 - year_of_era / 100 + day_of_year;
    era * 146_097 + day_of_era - 719_468
}

/// Year, month and day of a number of days since 1970-01-01 (Hinnant, `civil_from_days`).
#[must_use]
pub fn civil(days: i64) -> (i64, i64, i64) {
    let days = days + 719_468;
    let era = days.div_euclid(146_097);
    let day_of_era = days.rem_euclid(146_097);
    let year_of_era = (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let shifted_month = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * shifted_month + 2) / 5 + 1;
    let month = if shifted_month < 10 { shifted_month + 3 } else { shifted_month - 9 };
    let year = year_of_era + era * 400 + i64::from(month <= 2);
    (year, month, day)
}

/// Reads a timestamp or a date; `None` if the text is neither.
#[must_use]
pub fn parse(text: &str) -> Option<i64> {
    let bytes = text.as_bytes();
    let number = |from: usize, to: usize| digits(bytes.get(from..to)?);
    let at = |index: usize| bytes.get(index).copied();
    let year = number(0, 4)?;
    let month = number(5, 7)?;
    let day = number(8, 10)?;
    let is_date = at(4) == Some(b'-') && at(7) == Some(b'-') && (1..=12).contains(&month);
    if !is_date || civil(days(year, month, day)) != (year, month, day) {
        return None;
    }
    let midnight = days(year, month, day) * DAY_MICROS;
    if bytes.len() == 10 {
        return Some(midnight);
    }
    let hour = number(11, 13)?;
    let minute = number(14, 16)?;
    if !matches!(at(10), Some(b'T' | b't' | b' ')) || at(13) != Some(b':') || hour > 23 || minute > 59 {
        return None;
    }
    let (second, rest) = match at(16) {
        Some(b':') => (number(17, 19)?, 19),
        _ => (0, 16),
    };
    if second > 59 {
        return None;
    }
    let (micros, rest) = fraction(bytes, rest)?;
    let offset_minutes = offset(bytes.get(rest..)?)?;
    let seconds = (hour * 60 + minute - offset_minutes) * 60 + second;
    Some(midnight + seconds * 1_000_000 + micros)
}

fn digits(bytes: &[u8]) -> Option<i64> {
    bytes.iter().try_fold(0, |sum, byte| byte.is_ascii_digit().then(|| sum * 10 + i64::from(byte - b'0')))
}

fn fraction(bytes: &[u8], from: usize) -> Option<(i64, usize)> {
    if bytes.get(from) != Some(&b'.') {
        return Some((0, from));
    }
    let length = bytes[from + 1..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    if length == 0 || length > 9 {
        return None;
    }
    let kept = length.min(6);
    let value = digits(&bytes[from + 1..from + 1 + kept])?;
    Some((value * 10_i64.pow(6 - kept as u32), from + 1 + length))
}

/// Minutes east of UTC: `Z`, `UTC`, `+02`, `+0200` or `+02:00`, also after a space.
fn offset(bytes: &[u8]) -> Option<i64> {
    let (sign, hours, minutes): (_, &[u8], &[u8]) = match bytes.strip_prefix(b" ").unwrap_or(bytes) {
        [] | [b'Z' | b'z'] | b"UTC" | b"GMT" => return Some(0),
        [sign, rest @ ..] if rest.len() == 5 && rest[2] == b':' => (sign, &rest[..2], &rest[3..]),
        [sign, rest @ ..] if rest.len() == 2 || rest.len() == 4 => (sign, &rest[..2], &rest[2..]),
        _ => return None,
    };
    let minutes = digits(hours)? * 60 + digits(minutes)?;
    match sign {
        b'+' => Some(minutes),
        b'-' => Some(-minutes),
        _ => None,
    }
}

/// Reads a timestamp in a `strftime` format. A time of day may follow a format without one; without an offset it is
/// UTC.
#[must_use]
pub fn parse_as(text: &str, format: &str) -> Option<i64> {
    const TIMES: [&str; 6] =
        [" %H:%M", " %H:%M:%S%.f", " %I:%M %p", " %I:%M:%S %p", " %H:%M:%S%.f %#z", "T%H:%M:%S%.f"];
    let mut parsed = Parsed::new();
    let rest = parse_and_remainder(&mut parsed, text, StrftimeItems::new(format)).ok()?;
    if !rest.is_empty() {
        parsed = TIMES.iter().find_map(|time| {
            let mut timed = parsed.clone();
            chrono::format::parse(&mut timed, rest, StrftimeItems::new(time)).ok().map(|()| timed)
        })?;
    }
    if parsed.timestamp().is_none() {
        // Default the absent fields. A setter fails without effect if the text gave a value.
        let _ = parsed.set_minute(0);
        let _ = parsed.hour_mod_12().is_none().then(|| parsed.set_hour(0));
        let _ = (parsed.month().is_some() && parsed.day().is_none()).then(|| parsed.set_day(1));
    }
    let offset = parsed.offset().unwrap_or(0);
    let local = parsed.to_naive_datetime_with_offset(offset).ok()?;
    local.and_utc().timestamp_micros().checked_sub(i64::from(offset) * 1_000_000)
}

/// Formats a timestamp in UTC, with microseconds only if they are not zero.
#[must_use]
pub fn format(micros: i64) -> String {
    let date = civil(micros.div_euclid(DAY_MICROS));
    let rest = micros.rem_euclid(DAY_MICROS);
    let seconds = rest / 1_000_000;
    let fraction = rest % 1_000_000;
    let hour = seconds / 3_600;
    let minute = seconds / 60 % 60;
    let second = seconds % 60;
    let (year, month, day) = date;
    let whole = format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}");
    if fraction == 0 { format!("{whole}Z") } else { format!("{whole}.{fraction:06}Z") }
}

/// Formats the day of a timestamp: `2013-07-04`.
#[must_use]
pub fn format_date(micros: i64) -> String {
    let (year, month, day) = civil(micros.div_euclid(DAY_MICROS));
    format!("{year:04}-{month:02}-{day:02}")
}

/// Reads a time of day such as `09:30` or `09:30:00.25` as microseconds since midnight.
#[must_use]
pub fn parse_time(text: &str) -> Option<i64> {
    parse_clock(text).filter(|micros| *micros < DAY_MICROS)
}

/// Reads `H:MM[:SS[.fraction]]` with any number of hours.
fn parse_clock(text: &str) -> Option<i64> {
    let (hours, rest) = text.split_once(':').filter(|(hours, _)| (1..=10).contains(&hours.len()))?;
    let bytes = rest.as_bytes();
    let minute = digits(bytes.get(..2)?)?;
    let (second, micros, end) = match bytes.get(2) {
        Some(b':') => {
            let second = digits(bytes.get(3..5)?)?;
            let (micros, end) = fraction(bytes, 5)?;
            (second, micros, end)
        }
        _ => (0, 0, 2),
    };
    if end != bytes.len() || minute > 59 || second > 59 {
        return None;
    }
    let seconds = (digits(hours.as_bytes())? * 60 + minute) * 60 + second;
    seconds.checked_mul(1_000_000)?.checked_add(micros)
}

/// Formats microseconds as `09:30:00`, with a fraction only if it is not zero.
#[must_use]
pub fn format_time(micros: i64) -> String {
    let sign = if micros < 0 { "-" } else { "" };
    let seconds = micros.unsigned_abs() / 1_000_000;
    let fraction = format!(".{:06}", micros.unsigned_abs() % 1_000_000);
    let fraction = fraction.trim_end_matches('0').trim_end_matches('.');
    format!("{sign}{:02}:{:02}:{:02}{fraction}", seconds / 3_600, seconds / 60 % 60, seconds % 60)
}

/// A unit of time.
pub(crate) enum Unit {
    Months(i64),
    Micros(i64),
}

impl Unit {
    pub fn named(name: &str) -> Option<Unit> {
        let name = name.to_ascii_lowercase();
        Some(match name.strip_suffix('s').unwrap_or(&name) {
            "year" => Unit::Months(12),
            "quarter" => Unit::Months(3),
            "month" | "mon" => Unit::Months(1),
            "week" => Unit::Micros(7 * DAY_MICROS),
            "day" => Unit::Micros(DAY_MICROS),
            "hour" => Unit::Micros(3_600_000_000),
            "minute" | "min" => Unit::Micros(60_000_000),
            "second" | "sec" => Unit::Micros(1_000_000),
            "millisecond" => Unit::Micros(1_000),
            "microsecond" => Unit::Micros(1),
            _ => return None,
        })
    }
}

/// Reads `2 days 3 hours`, `1.5 hours` or `1 day 02:30:00` as microseconds. Months have no fixed length.
#[must_use]
pub fn parse_interval(text: &str) -> Option<i64> {
    parse_months_and_micros(text).filter(|(months, _)| *months == 0).map(|(_, micros)| micros)
}

/// As [`parse_interval`], with months and years too.
pub(crate) fn parse_months_and_micros(text: &str) -> Option<(i64, i64)> {
    let mut months = 0_i64;
    let mut micros = 0_i64;
    let mut words = text.split_whitespace().peekable();
    words.peek()?;
    while let Some(word) = words.next() {
        if word.contains(':') {
            let clock = parse_clock(word.strip_prefix('-').unwrap_or(word))?;
            micros = micros.checked_add(if word.starts_with('-') { -clock } else { clock })?;
            continue;
        }
        match (Unit::named(words.next()?)?, word.parse::<i64>()) {
            (Unit::Months(step), count) => months = months.checked_add(count.ok()?.checked_mul(step)?)?,
            (Unit::Micros(step), Ok(count)) => micros = micros.checked_add(count.checked_mul(step)?)?,
            (Unit::Micros(step), Err(_)) => {
                micros = micros.checked_add(crate::number::whole(word.parse::<f64>().ok()? * step as f64)?)?;
            }
        }
    }
    Some((months, micros))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn known_timestamps_are_parsed() {
        assert_eq!(parse("1970-01-01"), Some(0));
        assert_eq!(parse("2013-01-01T10:00:00Z"), Some(1_357_034_400_000_000));
        assert_eq!(parse("2013-01-01 10:00:00.5"), Some(1_357_034_400_500_000));
        assert_eq!(parse("2013-01-01T12:00+02:00"), Some(1_357_034_400_000_000));
        assert_eq!(parse("1969-12-31T23:59:59Z"), Some(-1_000_000));
        for text in
            ["2013-01-01 12:00:00+02", "2013-01-01T05:00:00-0500", "2013-01-01 11:00:00 +0100", "2013-01-01 10:00 UTC"]
        {
            assert_eq!(parse(text), Some(1_357_034_400_000_000), "{text}");
        }
        assert_eq!(parse_as("1/1/2013 10:00 AM", "%m/%d/%Y"), Some(1_357_034_400_000_000));
        for text in ["", "2013", "2013-02-30", "2013-13-01", "2013-01-01T25:00:00", "2013-01-01T10:00:00X", "NA"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn format_and_parse_round_trip(micros in -62_000_000_000_000_000_i64..253_000_000_000_000_000) {
            prop_assert_eq!(parse(&format(micros)), Some(micros), "{}", format(micros));
        }

        #[test]
        fn parse_never_panics(text: String) {
            let _ = parse(&text);
        }
    }
}
