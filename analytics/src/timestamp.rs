//! Parses and formats timestamps, stored as microseconds since 1970-01-01T00:00:00Z.
//!
//! ```text
//!   2013-01-01T10:00:00Z    2013-01-01 10:00:00.123456    2013-01-01T12:00:00+02:00    2013-01-01
//! ```
//!
//! **Invariant.** A formatted timestamp parses back to the same number. Time zones are supported only as fixed offsets.

use chrono::format::{Parsed, StrftimeItems, parse_and_remainder};

const DAY_MICROS: i64 = 86_400_000_000;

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
