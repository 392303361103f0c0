//! The fast path of the row decoder: objects of scalars without escapes, which is what most rows are.
//!
//! **Invariant.** What it accepts is valid JSON. It decides nothing about the rest, which goes to `serde_json`.

use std::ops::Range;

/// Calls `field` with the name and the span of the value of each field. `None` if `text` is not such an object;
/// `field` may have been called by then.
#[inline]
pub fn scan(text: &str, mut field: impl FnMut(&str, Range<usize>)) -> Option<()> {
    let bytes = text.as_bytes();
    let mut at = after(bytes, 0, b'{')?;
    loop {
        let name_end = string_end(bytes, at)?;
        let start = after(bytes, name_end, b':')?;
        let end = scalar_end(bytes, start)?;
        field(&text[at + 1..name_end - 1], start..end);
        match after(bytes, end, b',') {
            Some(next) => at = next,
            None => return (bytes[end..] == *b"}").then_some(()),
        }
    }
}

/// The position after `expected` and at most one space.
#[inline]
fn after(bytes: &[u8], at: usize, expected: u8) -> Option<usize> {
    (*bytes.get(at)? == expected).then(|| at + 1 + usize::from(bytes.get(at + 1) == Some(&b' ')))
}

/// The position after the string that starts at `at`.
#[inline]
fn string_end(bytes: &[u8], at: usize) -> Option<usize> {
    const ONES: u64 = u64::from_ne_bytes([1; 8]);
    if *bytes.get(at)? != b'"' {
        return None;
    }
    let mut at = at + 1;
    // Eight bytes at a time: the lowest set bit marks the first quote, backslash or control character.
    while let Some(word) = bytes[at..].first_chunk().map(|word| u64::from_le_bytes(*word)) {
        let below = |word: u64, bound: u8| word.wrapping_sub(ONES * u64::from(bound)) & !word;
        let equal = |byte: u8| below(word ^ (ONES * u64::from(byte)), 1);
        let special = (equal(b'"') | equal(b'\\') | below(word, b' ')) & (ONES * 0x80);
        if special != 0 {
            at += special.trailing_zeros() as usize / 8;
            break;
        }
        at += 8;
    }
    at += bytes[at..].iter().position(|byte| matches!(byte, b'"' | b'\\' | ..b' '))?;
    (bytes[at] == b'"').then_some(at + 1)
}

/// The position after the scalar that starts at `at`. Exponents are left to the slow path.
#[inline]
fn scalar_end(bytes: &[u8], at: usize) -> Option<usize> {
    let literal = |word: &[u8]| bytes[at..].starts_with(word).then_some(at + word.len());
    let digits_end = |at: usize| {
        let count = bytes[at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
        (count > 0).then_some(at + count)
    };
    match *bytes.get(at)? {
        b'"' => string_end(bytes, at),
        b'n' => literal(b"null"),
        b't' => literal(b"true"),
        b'f' => literal(b"false"),
        first => {
            let at = at + usize::from(first == b'-');
            let end = if *bytes.get(at)? == b'0' { at + 1 } else { digits_end(at)? };
            if bytes.get(end) == Some(&b'.') { digits_end(end + 1) } else { Some(end) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::{Map, Value};

    const ROW: &str = r#"{"a":-10.25, "long name é":"some longer text","":0,"n":null,"t": true,"f":false}"#;

    fn fields(text: &str) -> Option<Map<String, Value>> {
        let mut fields = Map::new();
        scan(text, |name, span| drop(fields.insert(name.to_owned(), serde_json::from_str(&text[span]).unwrap())))?;
        Some(fields)
    }

    #[test]
    fn ordinary_row_takes_the_fast_path() {
        assert_eq!(fields(ROW), serde_json::from_str(ROW).ok());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5_000))]
        #[test]
        fn whatever_it_accepts_serde_json_reads_the_same(
            edits in prop::collection::vec((0..70_usize, 0..3_usize, r#"["\\,:{} .eé0-1\t-]{0,2}"#), 1..3),
        ) {
            let mut text: Vec<char> = ROW.chars().collect();
            for (at, removed, inserted) in edits {
                text.splice(at..at + removed, inserted.chars());
            }
            let text: String = text.into_iter().collect();
            if let Some(fields) = fields(&text) {
                prop_assert_eq!(Some(fields), serde_json::from_str(&text).ok());
            }
        }
    }
}
