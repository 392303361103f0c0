//! Reads and prints the scores of sorted sets as Redis does. Pure.

use crate::reply::{Error, Reply};

pub const NOT_A_FLOAT: Error = Error::fixed("value is not a valid float");

/// Whole numbers up to this size are printed with all of their digits.
const WHOLE_MAX: f64 = (1_u64 << 62) as f64;

/// The nearest double, which is infinite or zero for a number beyond their range. `None` for NaN.
pub fn nearest(text: &[u8]) -> Option<f64> {
    let number: f64 = str::from_utf8(text).ok()?.parse().ok()?;
    if number.is_nan() { None } else { Some(number) }
}

/// As `nearest`, but also returns `None` for a number that is too large or too small for a double.
pub fn parse(text: &[u8]) -> Option<f64> {
    let number = nearest(text)?;
    if number.is_finite() && number != 0.0 {
        return Some(number);
    }
    let mut mantissa = text.iter().take_while(|byte| !byte.eq_ignore_ascii_case(&b'e'));
    if mantissa.any(|byte| (b'1'..=b'9').contains(byte)) { None } else { Some(number) }
}

/// The shortest text that reads as the same number. It has an exponent where Redis's has one.
pub fn text(number: f64) -> String {
    if number.is_infinite() || number == 0.0 {
        return number.to_string();
    }
    if number.fract() == 0.0 && number.abs() <= WHOLE_MAX {
        return (number as i64).to_string();
    }
    let scientific = format!("{number:e}");
    let (mantissa, exponent) = scientific.split_once('e').expect("a finite number has an exponent");
    let exponent: i32 = exponent.parse().expect("an exponent is an integer");
    let digits = mantissa.bytes().filter(u8::is_ascii_digit).count() as i32;
    // The power of ten of the last digit.
    let last_place = exponent + 1 - digits;
    if (-6..=7).contains(&last_place) || (-3..=3).contains(&exponent) {
        number.to_string()
    } else {
        format!("{mantissa}e{exponent:+}")
    }
}

pub fn reply(number: f64) -> Reply {
    Reply::Double(text(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubles_are_printed_as_in_valkey() {
        let texts = "0 -0 inf -inf 3 -0.1 0.000012 1.234e-5 1e-7 0.001234567 1.234567e-4 1234.12345678 \
                     1.23451234567e+4 1700000000.123456 4611686018427387904 9223372036854776000 1e+19 \
                     123456789012340000000 1.2345678901234e+21 5e-324";
        for expected in texts.split(' ') {
            assert_eq!(text(parse(expected.as_bytes()).unwrap()), expected);
        }
    }

    #[test]
    fn numbers_beyond_the_range_of_doubles_are_refused() {
        for refused in ["1e400", "-1e-400", "nan", "", " 1", "0x10"] {
            assert_eq!(parse(refused.as_bytes()), None, "{refused}");
        }
        assert_eq!(parse(b"0e999"), Some(0.0));
        assert_eq!(nearest(b"1e400"), Some(f64::INFINITY));
    }
}
