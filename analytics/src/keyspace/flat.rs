//! Splits a JSON object into its members. A fast path takes objects as programs write them, without indentation.
//!
//! **Invariant.** What the fast path accepts is valid JSON. It decides nothing about the rest, which goes to
//! `serde_json`.

use super::decode::NAME_BYTES_MAX;
use serde::de::{Deserializer, Error as _, MapAccess, Visitor};
use serde_json::value::RawValue;
use std::{fmt, ops::Range};

/// Levels of arrays and objects that the fast path follows.
const DEPTH_MAX: usize = 32;

/// Levels of objects whose fields have names.
const NAMED_DEPTH_MAX: usize = 16;

/// Calls `member` with the name and the JSON text of each member of an object. The first members may be reported twice,
/// in the same order, and some may be reported before an error.
#[inline]
pub fn members<'a>(object: &'a str, mut member: impl FnMut(&str, &'a str)) -> serde_json::Result<()> {
    if scan(object, |name, span| member(name, &object[span])).is_some() {
        return Ok(());
    }
    let mut parser = serde_json::Deserializer::from_str(object);
    parser.deserialize_map(Members(&mut member))?;
    parser.end()
}

/// Calls `field` with the name and the JSON text of each field of an object, and of the objects within it under names
/// like `user.age`. A field may be reported more than once; the last time counts.
///
/// # Errors
/// The text is not a JSON object; `field` may have been called by then.
pub fn for_each_field<'a>(text: &'a str, mut field: impl FnMut(&str, &'a str)) -> Result<(), serde_json::Error> {
    if !text.starts_with('{') {
        return Err(serde_json::Error::custom("not a JSON object"));
    }
    visit(text, "", 0, &mut field)
        .map_err(|error| serde_json::Error::custom(format!("not JSON: {}", error.to_string().replace(" line 1 ", " "))))
}

fn visit<'a>(
    object: &'a str,
    prefix: &str,
    depth: usize,
    field: &mut impl FnMut(&str, &'a str),
) -> serde_json::Result<()> {
    let mut path = prefix.to_owned();
    members(object, |name, json| {
        let name = if depth == 0 {
            name
        } else {
            path.truncate(prefix.len());
            path.push_str(name);
            &path
        };
        field(name, json);
        if json.starts_with('{') && depth < NAMED_DEPTH_MAX && name.len() < NAME_BYTES_MAX {
            // The text was validated; only a name with an unpaired surrogate fails here.
            let _ = visit(json, &format!("{name}."), depth + 1, field);
        }
    })
}

struct Members<'a, 'f>(&'f mut dyn FnMut(&str, &'a str));

/// The name of a member, which is copied only if it has an escape.
#[derive(serde::Deserialize)]
#[serde(transparent)]
struct Name<'a>(#[serde(borrow)] std::borrow::Cow<'a, str>);

impl<'a> Visitor<'a> for Members<'a, '_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some((name, value)) = map.next_entry::<Name<'a>, &RawValue>()? {
            (self.0)(&name.0, value.get());
        }
        Ok(())
    }
}

/// The fast path of [`members`]; `None` if it does not apply.
#[inline]
fn scan(text: &str, mut field: impl FnMut(&str, Range<usize>)) -> Option<()> {
    let bytes = text.as_bytes();
    if bytes == b"{}" {
        return Some(());
    }
    let mut at = after(bytes, 0, b'{')?;
    loop {
        let name_end = name_end(bytes, at)?;
        let start = after(bytes, name_end, b':')?;
        let end = value_end(bytes, start, 0)?;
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

/// The position after the string without escapes that starts at `at`.
#[inline]
fn name_end(bytes: &[u8], at: usize) -> Option<usize> {
    if *bytes.get(at)? != b'"' {
        return None;
    }
    let end = next_special(bytes, at + 1)?;
    (bytes[end] == b'"').then_some(end + 1)
}

/// The position after the string whose opening quote is at `at`.
#[inline]
fn string_end(bytes: &[u8], mut at: usize) -> Option<usize> {
    at += 1;
    loop {
        at = next_special(bytes, at)?;
        at += match &bytes[at..] {
            [b'"', ..] => return Some(at + 1),
            [b'\\', b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't', ..] => 2,
            [b'\\', b'u', rest @ ..] if rest.get(..4)?.iter().all(u8::is_ascii_hexdigit) => 6,
            _ => return None,
        };
    }
}

/// The position of the first quote, backslash or control character from `at` on.
#[inline]
fn next_special(bytes: &[u8], mut at: usize) -> Option<usize> {
    const ONES: u64 = u64::from_ne_bytes([1; 8]);
    // Eight bytes at a time: the lowest set bit marks the first quote, backslash or control character.
    while let Some(word) = bytes[at..].first_chunk().map(|word| u64::from_le_bytes(*word)) {
        let below = |word: u64, bound: u8| word.wrapping_sub(ONES * u64::from(bound)) & !word;
        let equal = |byte: u8| below(word ^ (ONES * u64::from(byte)), 1);
        let special = (equal(b'"') | equal(b'\\') | below(word, b' ')) & (ONES * 0x80);
        if special != 0 {
            return Some(at + special.trailing_zeros() as usize / 8);
        }
        at += 8;
    }
    Some(at + bytes[at..].iter().position(|byte| matches!(byte, b'"' | b'\\' | ..b' '))?)
}

/// The position after the array or object that starts at `at` and ends with `close`.
fn nested_end(bytes: &[u8], mut at: usize, close: u8, depth: usize) -> Option<usize> {
    at += 1;
    if depth == DEPTH_MAX {
        return None;
    }
    if *bytes.get(at)? == close {
        return Some(at + 1);
    }
    loop {
        if close == b'}' {
            at = after(bytes, name_end(bytes, at)?, b':')?;
        }
        let end = value_end(bytes, at, depth + 1)?;
        match after(bytes, end, b',') {
            Some(next) => at = next,
            None => return (*bytes.get(end)? == close).then_some(end + 1),
        }
    }
}

/// The position after the value that starts at `at`.
#[inline]
fn value_end(bytes: &[u8], at: usize, depth: usize) -> Option<usize> {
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
        b'[' => nested_end(bytes, at, b']', depth),
        b'{' => nested_end(bytes, at, b'}', depth),
        first => {
            let at = at + usize::from(first == b'-');
            let end = if *bytes.get(at)? == b'0' { at + 1 } else { digits_end(at)? };
            let end = if bytes.get(end) == Some(&b'.') { digits_end(end + 1)? } else { end };
            match &bytes[end..] {
                [b'e' | b'E', b'+' | b'-', ..] => digits_end(end + 2),
                [b'e' | b'E', ..] => digits_end(end + 1),
                _ => Some(end),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::{Map, Value};

    const ROW: &str =
        r#"{"a":-10.25e-2, "long name é":"some \"longer\" t\u00e9xt","":[0, {"x":[]}],"n":null,"t": true,"f":{}}"#;

    fn fields(text: &str) -> Option<Map<String, Value>> {
        let mut spans = Vec::new();
        scan(text, |name, span| spans.push((name.to_owned(), span)))?;
        serde_json::from_str::<serde::de::IgnoredAny>(text).unwrap();
        let mut fields = Map::new();
        for (name, span) in spans {
            // A number may be out of range.
            fields.insert(name, serde_json::from_str(&text[span]).ok()?);
        }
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
            edits in prop::collection::vec((0..90_usize, 0..3_usize, r#"["\\,:{}\[\] .eé0-1\t-]{0,2}"#), 1..3),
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
