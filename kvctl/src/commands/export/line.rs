//! The export format: one JSON object per entry, which `import` reads.
//!
//! ```text
//!   {"key":"greeting","value":"hello"}
//!   {"key_base64":"/wA=","value":"{\"n\":1}","expires_ms":1700000000000}
//!   {"key":"tags","values":["draft","rust"]}
//!   {"key":"queue","type":"list","part":1,"total":2,"elements":["a","b"]}
//! ```
//!
//! **Invariant.** Bytes round-trip exactly: as text if they are UTF-8, else as base64. Equal entries give equal lines.
//!
//! A counter is its decimal text. A set and siblings are `values`, all in base64 if one needs it.
//!
//! A collection takes one or more lines in a row, which differ only in `part` and `elements`. `total` counts the
//! elements of all of them.
//!
//! Versions are not exported: an imported entry gets a new one.

use super::elements;
use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use kvorum_api::{collection::Kind, limits};
use kvorum_client::collections::Element;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::borrow::Cow;

/// Maximum line length: the largest key and value with every byte JSON-escaped.
pub const LINE_BYTES_MAX: usize = 6 * (limits::VALUE_BYTES_CEILING + limits::KEY_BYTES_MAX) + 1_024;

/// JSON values in one line. Each takes far more memory parsed than as text. A set of the largest size has fewer.
const LINE_VALUES_MAX: usize = 750_000;

/// Bytes of the strings in one line: enough for a hash's largest field and value, in base64.
const LINE_TEXT_BYTES_MAX: usize = 3 * limits::VALUE_BYTES_CEILING;

/// One line of an export.
#[derive(Clone, Debug, PartialEq)]
pub struct ExportedEntry {
    pub key: Bytes,
    pub values: Values,
    /// Expiry in Unix milliseconds; `None` if it never expires.
    pub expires_ms: Option<u64>,
}

/// What a key holds.
#[derive(Clone, Debug, PartialEq)]
pub enum Values {
    One(Bytes),
    /// The elements of a set, or siblings; at least one.
    Several(Vec<Bytes>),
    Part(CollectionPart),
}

/// Some elements of a hash, set, sorted set, list or stream.
#[derive(Clone, Debug, PartialEq)]
pub struct CollectionPart {
    pub kind: Kind,
    /// From 1.
    pub number: u64,
    /// The elements in all parts.
    pub total: u64,
    /// At least one.
    pub elements: Vec<Element>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line<'a> {
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    key: Option<Cow<'a, str>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    key_base64: Option<Cow<'a, str>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    value: Option<Cow<'a, str>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    value_base64: Option<Cow<'a, str>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    values: Option<Vec<Cow<'a, str>>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    values_base64: Option<Vec<String>>,
    #[serde(rename = "type", borrow, default, skip_serializing_if = "Option::is_none")]
    kind: Option<Cow<'a, str>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    part: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    total: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    elements: Option<Box<RawValue>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    expires_ms: Option<u64>,
}

/// Appends an entry's line, including the newline.
pub fn push(text: &mut Vec<u8>, entry: &ExportedEntry) {
    let (key, key_base64) = encode(&entry.key);
    let mut line = Line { key, key_base64, expires_ms: entry.expires_ms, ..Line::default() };
    match &entry.values {
        Values::One(value) => (line.value, line.value_base64) = encode(value),
        Values::Several(values) => {
            line.values = values.iter().map(|value| std::str::from_utf8(value).ok().map(Cow::from)).collect();
            if line.values.is_none() {
                line.values_base64 = Some(values.iter().map(|value| BASE64_STANDARD.encode(value)).collect());
            }
        }
        Values::Part(part) => {
            line.kind = Some(part.kind.name().into());
            line.part = Some(part.number);
            line.total = Some(part.total);
            line.elements = Some(elements::encode(part.kind, &part.elements));
        }
    }
    serde_json::to_writer(&mut *text, &line).expect("serializing strings into a buffer cannot fail");
    text.push(b'\n');
}

pub fn parse(line: &[u8]) -> Result<ExportedEntry, String> {
    if line.len() > LINE_VALUES_MAX {
        check_size(line)?;
    }
    let line: Line<'_> = serde_json::from_slice(line).map_err(|error| {
        if error.is_eof() {
            return "the line is cut off: the export failed, or its file is truncated".to_owned();
        }
        format!("no line of an export: {error}; rows of another kind need --key")
    })?;
    let part = part_of(&line)?;
    let key = decode("key", line.key, line.key_base64)?;
    if let Some(part) = part {
        return Ok(ExportedEntry { key, values: Values::Part(part), expires_ms: line.expires_ms });
    }
    let has_value = line.value.is_some() || line.value_base64.is_some();
    let values = match (line.values, line.values_base64) {
        (None, None) => Values::One(decode("value", line.value, line.value_base64)?),
        (Some(texts), None) if !has_value => {
            Values::Several(texts.into_iter().map(|text| Bytes::from(text.into_owned())).collect())
        }
        (None, Some(encoded)) if !has_value => {
            let decoded = encoded.into_iter().map(|base64| decode("values", None, Some(base64.into())));
            Values::Several(decoded.collect::<Result<_, _>>()?)
        }
        _ => return Err("a line of an export has only one of value, value_base64, values and values_base64".to_owned()),
    };
    if values == Values::Several(Vec::new()) {
        return Err("the list of values is empty: leave the line out".to_owned());
    }
    Ok(ExportedEntry { key, values, expires_ms: line.expires_ms })
}

/// Refuses a line that would take too much memory once it is parsed.
fn check_size(json: &[u8]) -> Result<(), String> {
    let mut values = 0;
    let mut text_bytes = 0;
    let mut is_quoted = false;
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        text_bytes += usize::from(is_quoted);
        match (byte, is_quoted) {
            (b'"', _) => is_quoted = !is_quoted,
            // An escape counts as one byte.
            (b'\\', true) => {
                if bytes.next() == Some(&b'u') {
                    bytes.nth(3);
                }
            }
            (b',' | b'[' | b'{', false) => values += 1,
            _ => {}
        }
    }
    if values > LINE_VALUES_MAX {
        return Err(format!("the line has more than the limit of {LINE_VALUES_MAX} values: split it into parts"));
    }
    if text_bytes > LINE_TEXT_BYTES_MAX {
        return Err(format!("the strings of the line exceed the limit of {LINE_TEXT_BYTES_MAX} bytes"));
    }
    Ok(())
}

/// `None` if the line is not a collection's.
fn part_of(line: &Line<'_>) -> Result<Option<CollectionPart>, String> {
    if line.kind.is_none() && line.part.is_none() && line.total.is_none() && line.elements.is_none() {
        return Ok(None);
    }
    let has_value = line.value.is_some() || line.value_base64.is_some();
    let has_values = line.values.is_some() || line.values_base64.is_some();
    let (Some(name), Some(number), Some(total), Some(json), false) =
        (&line.kind, line.part, line.total, &line.elements, has_value || has_values)
    else {
        let problem = "a collection's line has type, part, total and elements, and no value; rows of another kind \
                       need --key";
        return Err(problem.to_owned());
    };
    let kind =
        Kind::from_name(name).ok_or_else(|| format!("type: {name:.40} is not hash, set, zset, list or stream"))?;
    if number == 0 {
        return Err("part: the first part is 1, not 0".to_owned());
    }
    Ok(Some(CollectionPart { kind, number, total, elements: elements::decode(kind, json)? }))
}

fn encode(bytes: &[u8]) -> (Option<Cow<'_, str>>, Option<Cow<'_, str>>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.into()), None),
        Err(_) => (None, Some(BASE64_STANDARD.encode(bytes).into())),
    }
}

fn decode(field: &str, text: Option<Cow<'_, str>>, base64: Option<Cow<'_, str>>) -> Result<Bytes, String> {
    match (text, base64) {
        (Some(text), None) => Ok(Bytes::from(text.into_owned())),
        (None, Some(base64)) => BASE64_STANDARD
            .decode(base64.as_bytes())
            .map(Bytes::from)
            .map_err(|error| format!("{field}_base64: {error}")),
        _ => Err(format!("a line of an export has one of {field} and {field}_base64; rows of another kind need --key")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn line(key: &'static [u8], value: &'static [u8], expires_ms: Option<u64>) -> String {
        let mut text = Vec::new();
        push(&mut text, &ExportedEntry { key: key.into(), values: Values::One(value.into()), expires_ms });
        String::from_utf8(text).unwrap()
    }

    /// Exports are kept for years, so the format must not change.
    #[test]
    fn line_format_golden_bytes() {
        assert_eq!(line(b"greeting", b"hello", None), "{\"key\":\"greeting\",\"value\":\"hello\"}\n");
        let binary = "{\"key_base64\":\"/wA=\",\"value\":\"{\\\"n\\\":1}\",\"expires_ms\":1700000000000}\n";
        assert_eq!(line(&[0xff, 0], b"{\"n\":1}", Some(1_700_000_000_000)), binary);
        assert_eq!(line(b"k", &[0x80], None), "{\"key\":\"k\",\"value_base64\":\"gA==\"}\n");
    }

    #[test]
    fn several_values_golden_bytes() {
        let lines = [
            (vec![Bytes::new(), "b".into()], "{\"key\":\"k\",\"values\":[\"\",\"b\"]}\n"),
            (vec!["a".into(), vec![0x80].into()], "{\"key\":\"k\",\"values_base64\":[\"YQ==\",\"gA==\"]}\n"),
        ];
        for (values, expected) in lines {
            let entry = ExportedEntry { key: "k".into(), values: Values::Several(values), expires_ms: None };
            let mut text = Vec::new();
            push(&mut text, &entry);
            assert_eq!(text, expected.as_bytes());
            assert_eq!(parse(&text), Ok(entry));
        }
    }

    #[test]
    fn collection_golden_bytes() {
        let element =
            |name: &'static [u8], value: &'static str, score| Element { name: name.into(), value: value.into(), score };
        let scores = vec![element(b"a", "", f64::NEG_INFINITY), element(b"b", "", 0.1 + 0.2)];
        let lines = [
            (Kind::List, vec![element(b"", "", 0.0), element(b"\x80", "", 0.0)], r#"["",{"base64":"gA=="}]"#),
            (Kind::Set, vec![element(b"a", "", 0.0)], r#"["a"]"#),
            (Kind::Hash, vec![element(b"\x80", "v", 0.0)], r#"[[{"base64":"gA=="},"v"]]"#),
            (Kind::SortedSet, scores, r#"[["a","-inf"],["b",0.30000000000000004]]"#),
        ];
        for (kind, elements, json) in lines {
            let values = Values::Part(CollectionPart { kind, number: 2, total: 9, elements });
            let entry = ExportedEntry { key: "k".into(), values, expires_ms: Some(5) };
            let mut text = Vec::new();
            push(&mut text, &entry);
            let expected =
                format!(r#"{{"key":"k","type":"{kind}","part":2,"total":9,"elements":{json},"expires_ms":5}}"#);
            assert_eq!(String::from_utf8_lossy(&text), expected + "\n");
            assert_eq!(parse(&text), Ok(entry));
        }
    }

    #[test]
    fn invalid_lines_are_rejected() {
        let lines = [
            r#"{"key":"a"}"#,
            r#"{"value":"a"}"#,
            r#"{"key":"a","key_base64":"YQ==","value":"b"}"#,
            r#"{"key":"a","value":"b","ttl":5}"#,
            r#"{"key":1,"value":"b"}"#,
            r#"{"key_base64":"?","value":"b"}"#,
            r#"{"key":"a","value":"b","expires_ms":-1}"#,
            r#"{"key":"a","values":[]}"#,
            r#"{"key":"a","value":"b","values":["b"]}"#,
            r#"{"key":"a","values":["b"],"values_base64":["YQ=="]}"#,
            r#"{"key":"a","values_base64":["?"]}"#,
            r#"{"key":"a","type":"list","value":"b"}"#,
            r#"{"key":"a","type":"stream","part":1,"total":1,"elements":["b"]}"#,
            r#"{"key":"a","type":"list","part":0,"total":1,"elements":["b"]}"#,
            r#"{"key":"a","type":"list","part":1,"total":1,"elements":[]}"#,
            r#"{"key":"a","type":"hash","part":1,"total":1,"elements":["b"]}"#,
            r#"{"key":"a","type":"zset","part":1,"total":1,"elements":[["b","nan"]]}"#,
            r#"["a","b"]"#,
            "a,b",
        ];
        for line in lines {
            assert!(parse(line.as_bytes()).is_err(), "{line}");
        }
    }

    #[test]
    fn line_that_is_too_large_is_refused_before_it_is_parsed() {
        let items = "\"\",".repeat(LINE_VALUES_MAX);
        assert!(parse(format!(r#"{{"key":"a","values":[{items}""]}}"#).as_bytes()).unwrap_err().contains("limit"));
        assert!(parse(serde_json::json!({ "key": "a", "value": items }).to_string().as_bytes()).is_ok());
        let long = format!(r#"{{"key":"a","value":"{}"}}"#, "x".repeat(LINE_TEXT_BYTES_MAX));
        assert!(parse(long.as_bytes()).unwrap_err().contains("limit"));
    }

    #[test]
    fn fuzz_line_is_rejected_or_round_trips() {
        let valid = r#"{"key_base64":"/wA=","value":"{\"n\":1}","expires_ms":1700000000000}"#;
        bolero::check!().with_iterations(3_000).with_max_len(40).for_each(|input: &[u8]| {
            for line in [input.to_vec(), crate::args::fuzz::mutate(valid, input)] {
                let Ok(entry) = parse(&line) else { continue };
                let mut again = Vec::new();
                push(&mut again, &entry);
                assert_eq!(parse(&again), Ok(entry));
            }
        });
    }

    proptest! {
        #[test]
        fn any_bytes_round_trip(
            key in proptest::collection::vec(any::<u8>(), 0..60),
            value in proptest::collection::vec(any::<u8>(), 0..200),
            text in "\\PC*|[\\x00-\\x7f]*",
            expires_ms: Option<u64>,
        ) {
            for value in [Bytes::from(value), Bytes::from(text)] {
                let entry = ExportedEntry { key: key.clone().into(), values: Values::One(value.clone()), expires_ms };
                let mut line = Vec::new();
                push(&mut line, &entry);
                prop_assert!(line.len() <= 6 * (entry.key.len() + value.len()) + 1_024);
                prop_assert_eq!(line.iter().filter(|byte| **byte == b'\n').count(), 1, "one line per entry");
                prop_assert_eq!(parse(&line).unwrap(), entry);
            }
        }

        #[test]
        fn parser_never_panics(line: Vec<u8>) {
            let _ = parse(&line);
        }
    }
}
