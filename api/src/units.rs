//! Parses durations and sizes with units, such as `250ms` and `64MiB`, for every program of the workspace.
//!
//! **Invariant.** A duration without a unit is rejected, because `30` could mean seconds or milliseconds.

use std::time::Duration;
use thiserror::Error;

type Units = &'static [(&'static str, u64)];

/// Units of a duration, with their length in milliseconds.
const DURATION_UNITS: Units = &[("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("d", 24 * 3_600_000)];

/// Binary and decimal size units, with their length in bytes.
const SIZE_UNITS: Units = &[
    ("B", 1),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
    ("kB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
];

const DURATION_EXAMPLE: &str = "\"250ms\", \"5s\" or \"24h\"";
const NANOS_PER_MILLI: u32 = 1_000_000;

/// Why a text is not a duration or a size.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum UnitError {
    #[error("{text:?} does not begin with a whole number: write {example}")]
    NoNumber { text: String, example: &'static str },
    #[error("{text:?} has no unit (one of {known}): write {example}")]
    NoUnit { text: String, known: String, example: &'static str },
    #[error("{text:?} has the unknown unit {unit:?} (use one of {known}): write {example}")]
    UnknownUnit { text: String, unit: String, known: String, example: &'static str },
    #[error("{0:?} is too large")]
    TooLarge(String),
    #[error("{0:?} is not a whole number of milliseconds")]
    TooPrecise(String),
    #[error("a {0} must be greater than 0")]
    Zero(&'static str),
}

/// Reads a duration to the nanosecond: a decimal number and one of `ms s m h d`.
pub fn precise_duration(text: &str) -> Result<Duration, UnitError> {
    let (number, unit_ms) = split(text, &['.'], DURATION_UNITS, DURATION_EXAMPLE)?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let Ok(fraction) = format!("0.{fraction}").parse::<f64>() else {
        return Err(UnitError::NoNumber { text: text.to_owned(), example: DURATION_EXAMPLE });
    };
    let nanos = (fraction * unit_ms as f64 * f64::from(NANOS_PER_MILLI)).round();
    let duration = Duration::from_millis(scale(text, whole, unit_ms)?) + Duration::from_nanos(nanos as u64);
    u64::try_from(duration.as_millis()).map(|_| duration).map_err(|_| UnitError::TooLarge(text.to_owned()))
}

/// Reads a duration of whole milliseconds, the resolution of the protocol: a shorter one would be sent as 0.
pub fn duration(text: &str) -> Result<Duration, UnitError> {
    let duration = precise_duration(text)?;
    let is_whole = duration.subsec_nanos().is_multiple_of(NANOS_PER_MILLI);
    if is_whole { Ok(duration) } else { Err(UnitError::TooPrecise(text.to_owned())) }
}

/// Like [`duration`], but rejects 0.
pub fn positive_duration(text: &str) -> Result<Duration, UnitError> {
    Some(duration(text)?).filter(|duration| !duration.is_zero()).ok_or(UnitError::Zero("time"))
}

/// Reads a size: a whole number and one of `B KiB MiB GiB TiB kB MB GB TB`.
pub fn size(text: &str) -> Result<u64, UnitError> {
    let (number, unit_bytes) = split(text, &[], SIZE_UNITS, "\"64MiB\" or \"4096B\"")?;
    scale(text, number, unit_bytes)
}

/// Reads a size on a command line: like [`size`], but a bare number means bytes, and 0 is rejected.
pub fn positive_size(text: &str) -> Result<u64, UnitError> {
    let text = text.trim().strip_prefix('+').unwrap_or(text.trim());
    Some(text.parse().or_else(|_| size(text))?).filter(|bytes| *bytes > 0).ok_or(UnitError::Zero("size"))
}

/// Returns the leading number, made of digits and `marks`, and the length of the unit that follows it.
fn split<'a>(text: &'a str, marks: &[char], units: Units, example: &'static str) -> Result<(&'a str, u64), UnitError> {
    let end = text.find(|letter: char| !letter.is_ascii_digit() && !marks.contains(&letter));
    let (number, unit) = text.split_at(end.unwrap_or(text.len()));
    if number.trim_matches(marks).is_empty() {
        return Err(UnitError::NoNumber { text: text.to_owned(), example });
    }
    let unit = unit.trim_start();
    if let Some((_, length)) = units.iter().find(|(name, _)| *name == unit) {
        return Ok((number, *length));
    }
    let text = text.to_owned();
    let known = units.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
    Err(match unit {
        "" => UnitError::NoUnit { text, known, example },
        unit => UnitError::UnknownUnit { text, unit: unit.to_owned(), known, example },
    })
}

fn scale(text: &str, digits: &str, length: u64) -> Result<u64, UnitError> {
    let number = if digits.is_empty() { Some(0) } else { digits.parse::<u64>().ok() };
    number.and_then(|number| number.checked_mul(length)).ok_or_else(|| UnitError::TooLarge(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn durations_have_a_unit() {
        for (text, ms) in [("250ms", 250), ("2 h", 7_200_000), ("1.1s", 1_100), (".5m", 30_000), ("1d", 86_400_000)] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for bad in ["", "5", "s", ".s", "1.2.3s", "-5s", "NaNs", "99999999999999999999s", "18446744073709551615d"] {
            assert!(precise_duration(bad).is_err(), "{bad:?}");
        }
        assert_eq!(precise_duration("0.5ms"), Ok(Duration::from_micros(500)));
        assert_eq!(duration("0.5ms"), Err(UnitError::TooPrecise("0.5ms".to_owned())));
        assert_eq!((duration("0s"), positive_duration("0s")), (Ok(Duration::ZERO), Err(UnitError::Zero("time"))));
    }

    #[test]
    fn sizes_have_a_binary_or_decimal_unit() {
        assert_eq!((size("64MiB"), size("1GB"), size("3 KiB")), (Ok(64 << 20), Ok(1_000_000_000), Ok(3_072)));
        assert_eq!((positive_size("512"), positive_size("1KiB")), (Ok(512), Ok(1_024)));
        for bad in ["", "MiB", "5XB", "1.5GiB", "0", "0B", "-1", "18446744073709551615KiB"] {
            assert!(positive_size(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn errors_say_what_to_write() {
        let missing = duration("30").unwrap_err().to_string();
        assert!(missing.contains("has no unit") && missing.contains("\"250ms\""), "{missing}");
        let error_of = |text| size(text).unwrap_err().to_string();
        assert!(error_of("64mb").contains("unknown unit \"mb\" (use one of B, KiB, MiB"));
        assert!(error_of("64").contains("has no unit"));
        assert!(error_of("MiB").contains("whole number"));
        assert!(error_of("99999999TiB").contains("too large"));
    }

    proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in ".{0,20}|[0-9.]{0,24} ?(ms|d|B|TiB)") {
            let _ = (duration(&text), positive_size(&text));
        }
    }
}
