//! Reads the operations of `kvctl batch` and `kvctl txn` from JSON Lines, one per line.
//!
//! ```text
//!   {"op":"put", "key":"a", "value":"1", "ttl":"30s", "if_absent":true}
//!   {"op":"put", "key":{"b64":"/wA="}, "value":{"utf8":"x"}, "if_value":"old", "prev":true}
//!   {"op":"del", "key":"b", "if_version":"116139213283328000-1-1"}
//!   {"op":"incr", "key":"n", "by":-5}
//!   {"op":"touch", "key":"session", "ttl":"1h"}
//!   {"op":"update", "key":"kettle", "update":{"add":{"stock":-1}}}
//!   {"op":"get", "keyspace":"stock", "key":"kettle"}
//!   {"op":"check", "key":"c", "if_present":true}
//! ```

use super::import::name_of;
use crate::{
    args::{Globals, parse},
    exit::Usage,
};
use anyhow::Context as _;
use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use kvorum_analytics::reader::decode_text;
use kvorum_client::{Condition, Delete, Increment, Operation, Put, Refused, Touch, txn::Update};
use serde::{
    Deserialize, Deserializer,
    de::{Error as _, IgnoredAny},
};
use serde_json::value::RawValue;
use std::{
    fs::File,
    io::{self, Read as _},
    path::Path,
};

/// Maximum input size: enough for the largest batch, including base64 and field names.
const TEXT_BYTES_MAX: u64 = 32 << 20;

/// One operation.
#[derive(Debug)]
pub struct Line {
    /// In the file, from 1.
    pub number: usize,
    pub keyspace: Option<String>,
    pub key: Bytes,
    pub action: Action,
}

#[derive(Clone, Debug)]
pub enum Action {
    Write(Operation),
    Update(Update),
    Get,
    Check(Condition),
}

impl Line {
    /// Its own keyspace, or else that of the command line.
    pub fn keyspace_or<'a>(&'a self, globals: &'a Globals) -> &'a str {
        self.keyspace.as_deref().unwrap_or(&globals.keyspace)
    }
}

#[derive(Debug, Deserialize)]
#[serde(tag = "op", rename_all = "lowercase", deny_unknown_fields, expecting = "a JSON object with an op and a key")]
enum Fields {
    Put {
        keyspace: Option<String>,
        key: Text,
        value: Text,
        ttl: Option<String>,
        #[serde(default)]
        if_absent: bool,
        #[serde(default)]
        if_present: bool,
        #[serde(default, deserialize_with = "operand")]
        if_version: Option<String>,
        #[serde(default, deserialize_with = "operand")]
        if_value: Option<Text>,
        #[serde(default)]
        prev: bool,
    },
    Del {
        keyspace: Option<String>,
        key: Text,
        #[serde(default)]
        if_absent: bool,
        #[serde(default)]
        if_present: bool,
        #[serde(default, deserialize_with = "operand")]
        if_version: Option<String>,
        #[serde(default, deserialize_with = "operand")]
        if_value: Option<Text>,
        #[serde(default)]
        prev: bool,
    },
    Incr {
        keyspace: Option<String>,
        key: Text,
        #[serde(default = "one")]
        by: i64,
        #[serde(default)]
        prev: bool,
    },
    Touch {
        keyspace: Option<String>,
        key: Text,
        ttl: Option<String>,
        #[serde(default)]
        persist: bool,
    },
    Update {
        keyspace: Option<String>,
        key: Text,
        #[serde(rename = "update")]
        _update: IgnoredAny,
        ttl: Option<String>,
    },
    Get {
        keyspace: Option<String>,
        key: Text,
    },
    Check {
        keyspace: Option<String>,
        key: Text,
        #[serde(default)]
        if_absent: bool,
        #[serde(default)]
        if_present: bool,
        #[serde(default, deserialize_with = "operand")]
        if_version: Option<String>,
        #[serde(default, deserialize_with = "operand")]
        if_value: Option<Text>,
    },
}

/// The changes of an update as they were written. A tagged enum would round their numbers.
#[derive(Deserialize)]
struct Changes<'a> {
    #[serde(borrow)]
    update: &'a RawValue,
}

fn one() -> i64 {
    1
}

/// Refuses `null`, which a program writes when it passes on the version or value of an absent key. Without its
/// condition, the write would replace that of another client.
fn operand<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    let problem = "a condition is null: write \"if_absent\":true for a key that must not exist, or leave it out";
    Option::deserialize(deserializer)?.map(Some).ok_or_else(|| D::Error::custom(problem))
}

/// Plain text, or bytes as kvctl prints them.
#[derive(Debug, Deserialize)]
#[serde(untagged, deny_unknown_fields)]
#[serde(expecting = "a key or value is a string in quotes, or an object with utf8 or b64")]
enum Text {
    Plain(String),
    Utf8 { utf8: String },
    Base64 { b64: String },
}

impl Text {
    fn bytes(self) -> Result<Bytes, String> {
        match self {
            Text::Plain(text) | Text::Utf8 { utf8: text } => Ok(text.into()),
            Text::Base64 { b64 } => {
                BASE64_STANDARD.decode(b64).map(Bytes::from).map_err(|error| format!("b64: {error}"))
            }
        }
    }
}

/// The conditions of a line, of which at most one may be given.
struct Conditions {
    if_absent: bool,
    if_present: bool,
    if_version: Option<String>,
    if_value: Option<Text>,
}

impl Conditions {
    fn one(self) -> Result<Option<Condition>, String> {
        let mut given = Vec::new();
        if self.if_absent {
            given.push(Condition::Absent);
        }
        if self.if_present {
            given.push(Condition::Present);
        }
        if let Some(version) = self.if_version {
            given.push(Condition::Version(parse::version(&version)?));
        }
        if let Some(value) = self.if_value {
            given.push(Condition::Value(value.bytes()?));
        }
        if given.len() > 1 {
            return Err("give one of if_absent, if_present, if_version, if_value".to_owned());
        }
        Ok(given.pop())
    }
}

/// Returns the operations and the size of the input.
pub fn read(path: &Path) -> anyhow::Result<(Vec<Line>, usize)> {
    let input: Box<dyn io::Read> = if path.as_os_str() == "-" {
        Box::new(io::stdin().lock())
    } else {
        Box::new(File::open(path).with_context(|| format!("cannot open {}", path.display()))?)
    };
    let mut bytes = Vec::new();
    input
        .take(TEXT_BYTES_MAX + 1)
        .read_to_end(&mut bytes)
        .with_context(|| format!("cannot read {}", path.display()))?;
    if bytes.len() as u64 > TEXT_BYTES_MAX {
        return Err(Usage(format!("the input is longer than {TEXT_BYTES_MAX} bytes: split it")).into());
    }
    let text =
        decode_text(&bytes).map_err(|error| Usage(format!("{}: line {}: {error}", name_of(path), error.line)))?;
    Ok((parse_all(&text).map_err(Usage)?, text.len()))
}

fn parse_all(text: &str) -> Result<Vec<Line>, String> {
    let mut lines = Vec::new();
    for (text, number) in text.split('\n').zip(1..) {
        // Each of several joined files may begin with a byte order mark.
        let text = text.trim_start_matches('\u{feff}');
        if !text.trim().is_empty() {
            lines.push(Line { number, ..parse(text).map_err(|problem| format!("line {number}: {problem}"))? });
        }
    }
    Ok(lines)
}

fn json_problem(error: serde_json::Error) -> String {
    let text = error.to_string().replace(" at line 1 column ", " at column ");
    if error.is_data() { text } else { format!("{text}: write one JSON object on each line") }
}

fn parse(text: &str) -> Result<Line, String> {
    if text.trim_start().starts_with('[') {
        return Err("an array: write one JSON object on each line".to_owned());
    }
    let line = |keyspace, key: Bytes, action| {
        if key.is_empty() { Err(Refused::KeyEmpty.to_string()) } else { Ok(Line { number: 0, keyspace, key, action }) }
    };
    match serde_json::from_str(text).map_err(json_problem)? {
        Fields::Put { keyspace, key, value, ttl, if_absent, if_present, if_version, if_value, prev } => {
            let key = key.bytes()?;
            let mut put = Put::new(&key, value.bytes()?);
            if let Some(ttl) = ttl {
                put = put.ttl(parse::duration(&ttl).map_err(|error| error.to_string())?);
            }
            if let Some(condition) = (Conditions { if_absent, if_present, if_version, if_value }).one()? {
                put = put.condition(condition);
            }
            line(keyspace, key, Action::Write(if prev { put.return_previous() } else { put }.into()))
        }
        Fields::Del { keyspace, key, if_absent, if_present, if_version, if_value, prev } => {
            let key = key.bytes()?;
            let mut delete = Delete::new(&key);
            if let Some(condition) = (Conditions { if_absent, if_present, if_version, if_value }).one()? {
                delete = delete.condition(condition);
            }
            line(keyspace, key, Action::Write(if prev { delete.return_previous() } else { delete }.into()))
        }
        Fields::Incr { keyspace, key, by, prev } => {
            let key = key.bytes()?;
            let increment = Increment::new(&key, by);
            line(keyspace, key, Action::Write(if prev { increment.return_previous() } else { increment }.into()))
        }
        Fields::Touch { keyspace, key, ttl, persist } => {
            let key = key.bytes()?;
            let touch = match (ttl, persist) {
                (Some(ttl), false) => Touch::new(&key, parse::duration(&ttl).map_err(|error| error.to_string())?),
                (None, true) => Touch::persist(&key),
                _ => return Err("a touch needs one of ttl, persist".to_owned()),
            };
            line(keyspace, key, Action::Write(touch.into()))
        }
        Fields::Update { keyspace, key, ttl, .. } => {
            let key = key.bytes()?;
            let mut update = Update::new(&key, serde_json::from_str::<Changes<'_>>(text).map_err(json_problem)?.update);
            if let Some(ttl) = ttl {
                update = update.ttl(parse::duration(&ttl).map_err(|error| error.to_string())?);
            }
            line(keyspace, key, Action::Update(update))
        }
        Fields::Get { keyspace, key } => line(keyspace, key.bytes()?, Action::Get),
        Fields::Check { keyspace, key, if_absent, if_present, if_version, if_value } => {
            let condition = Conditions { if_absent, if_present, if_version, if_value }.one()?;
            let missing = "a check needs a condition: add one of if_absent, if_present, if_version, if_value";
            line(keyspace, key.bytes()?, Action::Check(condition.ok_or(missing)?))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn documented_lines_parse() {
        let lines = [
            r#"{"op":"put", "key":"a", "value":"1", "ttl":"30s", "if_absent":true}"#,
            r#"{"op":"put", "key":{"b64":"/wA="}, "value":{"utf8":"x"}, "if_value":"old", "prev":true}"#,
            r#"{"op":"del", "key":"b", "if_version":"116139213283328000-1-1"}"#,
            r#"{"op":"incr", "key":"n", "by":-5}"#,
            r#"{"op":"incr", "key":"n"}"#,
            r#"{"op":"get", "keyspace":"stock", "key":"kettle"}"#,
            r#"{"op":"check", "key":"c", "if_present":true}"#,
        ];
        for line in lines {
            assert!(parse(line).is_ok(), "{line}: {:?}", parse(line));
        }
    }

    #[test]
    fn invalid_lines_are_rejected() {
        let lines = [
            r#"{"op":"put", "key":"a"}"#,
            r#"{"op":"put", "key":"a", "value":"1", "tttl":"30s"}"#,
            r#"{"op":"put", "key":"a", "value":"1", "ttl":"30"}"#,
            r#"{"op":"del", "key":"a", "if_absent":true, "if_present":true}"#,
            r#"{"op":"put", "key":{"b64":"?"}, "value":"1"}"#,
            r#"{"op":"drop", "key":"a"}"#,
            r#"{"op":"put", "key":"a", "value":"1", "if_version":null}"#,
            r#"{"op":"put", "key":"a", "value":"1", "if_version":""}"#,
            r#"{"op":"put", "key":"a", "value":"1", "if_absent":null}"#,
            r#"{"op":"put", "key":"a", "value":"1", "if_verison":null}"#,
            r#"{"op":"del", "key":"a", "if_value":null}"#,
            r#"{"op":"check", "key":"a", "if_absent":false}"#,
            r#"{"op":"get", "key":"a", "if_present":true}"#,
            "put a 1",
        ];
        for line in lines {
            assert!(parse(line).is_err(), "{line}");
        }
    }

    #[test]
    fn files_from_windows_are_read_or_refused_with_the_cause() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.jsonl");
        let keys = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            let (lines, _) = read(&path).map_err(|error| error.to_string())?;
            Ok::<Vec<_>, String>(lines.into_iter().map(|line| (line.number, line.key)).collect())
        };
        let text = "\u{feff}{\"op\":\"get\",\"key\":\"é\"}\r\n\r\n{\"op\":\"get\",\"key\":\"b\"}";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), &utf16] {
            assert_eq!(keys(bytes).unwrap(), [(1, "é".into()), (3, "b".into())]);
        }
        for (bytes, line) in [(&utf16[2..], 1), (&b"\n{\"op\":\"get\",\"key\":\"\xe9\"}"[..], 2)] {
            let expected = format!("a.jsonl: line {line}: this is not text in UTF-8: save the file as UTF-8");
            assert!(keys(bytes).unwrap_err().ends_with(&expected));
        }
    }

    /// A line that parses has a known operation and a key.
    #[test]
    fn fuzz_line_is_rejected_or_is_an_operation() {
        let valid = [
            r#"{"op":"put","key":"a","value":"1","ttl":"30s","if_absent":true}"#,
            r#"{"op":"put","key":{"b64":"/wA="},"value":{"utf8":"x"},"if_value":"old","prev":true}"#,
            r#"{"op":"del","key":"b","if_version":"116139213283328000-1-1"}"#,
            r#"{"op":"incr","key":"n","by":-5}"#,
        ];
        bolero::check!().with_iterations(3_000).with_max_len(40).for_each(|input: &[u8]| {
            let index = input.first().map_or(0, |byte| usize::from(*byte) % valid.len());
            let rest = input.get(1..).unwrap_or_default();
            for bytes in [input.to_vec(), crate::args::fuzz::mutate(valid[index], rest)] {
                let line = String::from_utf8_lossy(&bytes);
                if parse(&line).is_ok() {
                    let read: serde_json::Value = serde_json::from_str(&line).unwrap();
                    let op = read["op"].as_str().unwrap();
                    assert!(["put", "del", "incr", "get", "check"].contains(&op) && !read["key"].is_null(), "{line}");
                }
            }
        });
    }

    proptest! {
        #[test]
        fn parser_never_panics(line in ".*") {
            let _ = parse(&line);
        }
    }
}
