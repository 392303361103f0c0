//! Numbers as they are written in files and in JSON strings.

use crate::value::{Value, ValueType};

/// Digits after a plus sign from which a number is taken for a telephone number.
const TELEPHONE_DIGITS: usize = 8;

/// A text that reads as a number.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Number {
    /// `None` if it has a fraction or an exponent, or exceeds 64 bits.
    pub integer: Option<i64>,
    pub float: f64,
    /// Whether it would lose digits as a number: `007`, `+4915112345678`, or an integer beyond 64 bits.
    pub is_code: bool,
}

impl Number {
    /// Reads `-12`, `+0.5`, `1e-5` or `inf`. NaN is not a number.
    #[inline]
    pub fn parse(text: &str) -> Option<Number> {
        let text = text.trim_ascii();
        let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
        let digits = unsigned.bytes().take_while(u8::is_ascii_digit).count();
        let is_infinite = unsigned.eq_ignore_ascii_case("inf") || unsigned.eq_ignore_ascii_case("infinity");
        if digits == 0 && !unsigned.starts_with('.') && !is_infinite {
            return None;
        }
        let is_whole = digits == unsigned.len();
        let integer: Option<i64> = if is_whole { text.parse().ok() } else { None };
        let float = match integer {
            Some(integer) => integer as f64,
            None => text.parse().ok().filter(|float: &f64| float.is_finite() || is_infinite)?,
        };
        let is_long = integer.is_none() || (text.starts_with('+') && digits >= TELEPHONE_DIGITS);
        Some(Number { integer, float, is_code: (digits > 1 && unsigned.starts_with('0')) || (is_whole && is_long) })
    }

    /// Whether it is an integer that an f64 may round.
    pub fn is_large(self) -> bool {
        self.integer.is_some_and(|integer| integer.unsigned_abs() > 1 << 53)
    }

    /// Its bits in a column of `kind`, if that can hold it.
    pub fn pattern(self, kind: ValueType) -> Option<u64> {
        match kind {
            ValueType::I64 => self.integer.map(i64::cast_unsigned),
            ValueType::F64 => Some(Value::canonical(self.float).to_bits()),
            ValueType::Bool | ValueType::Timestamp | ValueType::Text => None,
        }
    }

    /// The shortest text that reads as the same number.
    pub fn canonical(self) -> String {
        self.integer.map_or_else(|| format!("{:?}", Value::canonical(self.float)), |integer| integer.to_string())
    }
}

/// Rewrites `1,234.5` (`decimal` is a point) or `1.234,5` (a comma) as `1234.5`. Groups must have three digits.
pub fn without_separators(text: &str, decimal: char) -> Option<String> {
    let text = text.trim();
    let unsigned = text.strip_prefix(['-', '\u{2212}', '+']).unwrap_or(text);
    let sign = if text.starts_with(['-', '\u{2212}']) { "-" } else { "" };
    let (whole, fraction) = unsigned.split_once(decimal).map_or((unsigned, None), |(whole, rest)| (whole, Some(rest)));
    let separators = [if decimal == '.' { ',' } else { '.' }, '\u{a0}', '\u{202f}', '\'', '\u{2019}'];
    let mut groups = whole.split(separators);
    let mut plain = format!("{sign}{}", groups.next()?);
    let first_length = plain.len() - sign.len();
    for group in groups {
        let is_group = group.len() == 3 && group.bytes().all(|byte| byte.is_ascii_digit());
        (is_group && (1..=3).contains(&first_length) && !whole.starts_with('0')).then(|| plain.push_str(group))?;
    }
    if let Some(fraction) = fraction {
        plain = format!("{plain}.{fraction}");
    }
    Some(plain)
}

/// Rounds an f64 half to even; `None` if the result does not fit in an i64.
pub fn whole(number: f64) -> Option<i64> {
    let rounded = number.round_ties_even();
    // 2^63 itself does not fit, and is the first f64 that does not.
    (-9_223_372_036_854_775_808.0..9_223_372_036_854_775_808.0).contains(&rounded).then_some(rounded as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_told_from_numbers() {
        for number in ["0", "-7", "+5", "0.50", ".5", "1e-5", " 12 ", "-inf", "9223372036854775807"] {
            assert!(!Number::parse(number).unwrap().is_code, "{number}");
        }
        for code in ["007", "-01", "007.5", "+4915112345678", "9223372036854775808"] {
            assert!(Number::parse(code).unwrap().is_code, "{code}");
        }
        for text in ["", "-", ".", "NaN", "1e999", "1,5", "0x10", "1_000", "1e", "--1"] {
            assert_eq!(Number::parse(text), None, "{text}");
        }
    }

    #[test]
    fn separators_are_removed_only_between_groups_of_three() {
        assert_eq!(without_separators("-1,234,567.5", '.').unwrap(), "-1234567.5");
        assert_eq!(without_separators("\u{2212}1.234,5", ',').unwrap(), "-1234.5");
        assert_eq!(without_separators("1\u{a0}234", ',').unwrap(), "1234");
        for text in ["1,5", "1234,567", "0,123", ",123", "1,2345"] {
            assert_eq!(without_separators(text, '.'), None, "{text}");
        }
    }
}
