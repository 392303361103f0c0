//! The API's JSON conventions: strict and bounded parsing, and the forms of bytes, versions and entries.
//!
//! The members of an object in a response are sorted by name, so the structs here declare theirs in that order. What a
//! response holds many of is a struct, because building a [`Value`] costs several times as much as writing the text.

use super::problem::{Problem, shown};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use hyper::StatusCode;
use kvorum_api::{Version, collection::Descriptor, consumer::CollectionSummary, proto, units};
use kvorum_server_core::frontend::{AcceptedSummaries, convert::from_proto};
use serde::{Serialize, Serializer};
use serde_json::{Map, Value, value::RawValue};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::{Display, Write as _},
};

/// Members and elements of one document. Each takes far more memory as a tree than as text.
const VALUES_MAX: usize = 32_768;

/// `serde_json` parses the string of a member of this name as JSON, which would escape the count of values.
const RESERVED_NAME: &str = "$serde_json::private::RawValue";

/// Parses a request body, which must be an object. An empty body is refused, because a client can turn the increment of
/// a key with `..` into a POST without a body to any other path.
pub fn parse(body: &[u8]) -> Result<Object, Problem> {
    let body = without_byte_order_mark(body);
    if body.is_empty() {
        return Err(Problem::malformed("body", "is empty: send a JSON object, if only {}"));
    }
    Object::new(String::new(), parse_part(body)?)
}

/// Parses one value of a body.
pub fn parse_part(text: &[u8]) -> Result<Value, Problem> {
    let members = check_values(text, VALUES_MAX)?;
    let document = serde_json::from_slice(text)
        .map_err(|error| Problem::malformed("body", format!("{error}: send one JSON object")))?;
    if count_members(&document) != members {
        return Err(Problem::malformed("body", "has an object with two members of one name: keep one"));
    }
    Ok(document)
}

/// The text of a member that [`parse_part`] has found in an object.
pub fn member_text<'a>(object: &'a [u8], name: &str) -> Result<&'a str, Problem> {
    let members: BTreeMap<String, &RawValue> =
        serde_json::from_slice(without_byte_order_mark(object)).map_err(|error| Problem::malformed("body", error))?;
    Ok(members[name].get())
}

/// Refuses a text with more than `values_max` values without parsing it, and returns the number of its members.
pub fn check_values(text: &[u8], values_max: usize) -> Result<usize, Problem> {
    let (values, members) = count_punctuation(text)?;
    if values > values_max {
        let detail = format!("the body has more than {values_max} JSON values: send less in one request");
        return Err(Problem::over_limit(StatusCode::BAD_REQUEST, "json_values_max", values_max, detail));
    }
    Ok(members)
}

pub fn without_byte_order_mark(body: &[u8]) -> &[u8] {
    body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body)
}

/// Outside strings: the marks that begin a value, and the colons.
fn count_punctuation(text: &[u8]) -> Result<(usize, usize), Problem> {
    let mut values = 0;
    let mut colons = 0;
    let mut is_quoted = false;
    let mut string_start = 0;
    let mut bytes = text.iter().enumerate();
    while let Some((at, byte)) = bytes.next() {
        match (byte, is_quoted) {
            (b'"', false) => {
                is_quoted = true;
                string_start = at;
            }
            (b'"', true) => is_quoted = false,
            (b'\\', true) => _ = bytes.next(),
            (b',' | b'[' | b'{', false) => values += 1,
            (b':', false) => {
                colons += 1;
                let name = &text[string_start..at];
                string_start = at;
                if name.len() > RESERVED_NAME.len()
                    && serde_json::from_slice::<String>(name).is_ok_and(|name| name == RESERVED_NAME)
                {
                    return Err(Problem::malformed("body", format!("has a member named {RESERVED_NAME}: rename it")));
                }
            }
            _ => {}
        }
    }
    Ok((values, colons))
}

fn count_members(value: &Value) -> usize {
    match value {
        Value::Array(elements) => elements.iter().map(count_members).sum(),
        Value::Object(members) => members.len() + members.values().map(count_members).sum::<usize>(),
        _ => 0,
    }
}

/// An object whose members are taken one by one, so that any other can be refused. A `null` member is taken as
/// absent.
#[derive(Default)]
pub struct Object {
    /// Its place in the body, such as `operations[2]`; empty for the body itself.
    path: String,
    /// Those that are not `null`.
    pub members: Map<String, Value>,
    nulls: BTreeSet<String>,
    expected: Vec<String>,
}

/// Converts a value, or says what to write instead.
pub type Reader<T> = fn(Value) -> Result<T, String>;

impl Object {
    pub fn new(path: String, value: Value) -> Result<Self, Problem> {
        match value {
            Value::Object(mut members) => {
                let nulls = members.iter().filter(|(_, it)| it.is_null()).map(|(name, _)| name.clone()).collect();
                members.retain(|_, member| !member.is_null());
                Ok(Object { path, members, nulls, expected: Vec::new() })
            }
            _ => Err(Problem::malformed(if path.is_empty() { "body" } else { &path }, "write a JSON object")),
        }
    }

    pub fn path_of(&self, name: &str) -> String {
        if self.path.is_empty() { name.to_owned() } else { format!("{}.{name}", self.path) }
    }

    pub fn malformed(&self, name: &str, problem: &str) -> Problem {
        Problem::malformed(&self.path_of(name), problem)
    }

    pub fn take<T>(&mut self, name: &str, read: Reader<T>) -> Result<Option<T>, Problem> {
        self.expected.push(name.to_owned());
        self.nulls.remove(name);
        self.members.remove(name).map(read).transpose().map_err(|problem| self.malformed(name, &problem))
    }

    /// Refuses `null` in a member that restricts a request. It is mostly an unset variable of the caller, who did not
    /// mean to lift the restriction. Call this before the member is taken.
    pub fn refuse_null(&self, name: &str, fix: &str) -> Result<(), Problem> {
        if self.nulls.contains(name) { Err(self.malformed(name, &format!("is null: {fix}"))) } else { Ok(()) }
    }

    pub fn require<T>(&mut self, name: &str, read: Reader<T>) -> Result<T, Problem> {
        self.take(name, read)?.ok_or_else(|| self.malformed(name, "is missing: add it"))
    }

    pub fn flag(&mut self, name: &str) -> Result<bool, Problem> {
        Ok(self.take(name, boolean)?.unwrap_or(false))
    }

    /// Refuses a member that was not taken.
    pub fn finish(self) -> Result<(), Problem> {
        let Some(name) = self.members.keys().chain(&self.nulls).next() else { return Ok(()) };
        let fix = if self.expected.is_empty() {
            "leave it out".to_owned()
        } else {
            format!("use {}", self.expected.join(", "))
        };
        let path = if self.path.is_empty() { "body" } else { &self.path };
        Err(Problem::malformed(path, format!("has the unknown member {}: {fix}", shown(name))))
    }
}

pub fn string(value: Value) -> Result<String, String> {
    if let Value::String(text) = value { Ok(text) } else { Err("write a string".to_owned()) }
}

pub fn boolean(value: Value) -> Result<bool, String> {
    value.as_bool().ok_or_else(|| "write true or false".to_owned())
}

pub fn array(value: Value) -> Result<Vec<Value>, String> {
    if let Value::Array(elements) = value { Ok(elements) } else { Err("write an array".to_owned()) }
}

pub fn unsigned<T: TryFrom<u64>>(value: Value) -> Result<T, String> {
    let number = value.as_u64().and_then(|number| T::try_from(number).ok());
    number.ok_or_else(|| format!("write a whole number from 0, of at most {} bits", 8 * size_of::<T>()))
}

/// A string, `{"utf8": …}` or `{"b64": …}`.
pub fn bytes(value: Value) -> Result<Bytes, String> {
    let form = match value {
        Value::String(text) => return Ok(text.into()),
        Value::Object(members) if members.len() == 1 => members.into_iter().next(),
        _ => None,
    };
    match form {
        Some((name, Value::String(text))) if name == "utf8" => Ok(text.into()),
        Some((name, Value::String(text))) if name == "b64" => {
            BASE64.decode(text).map(Bytes::from).map_err(|_| "b64 is not valid: write padded base64".to_owned())
        }
        _ => Err("write a string, or {\"b64\": BASE64} for other bytes".to_owned()),
    }
}

/// Whether a value is other JSON than the forms of [`bytes()`], and not `null`.
pub fn is_document(value: &Value) -> bool {
    match value {
        Value::Null | Value::String(_) => false,
        Value::Object(members) if members.len() == 1 => !members.contains_key("utf8") && !members.contains_key("b64"),
        _ => true,
    }
}

/// A flag in a URL. Python writes `True`, and PHP `1`.
pub fn parse_flag(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        _ => Err("write true or false".to_owned()),
    }
}

/// A duration above zero, in milliseconds.
pub fn parse_duration_ms(text: &str) -> Result<u64, String> {
    if text.len() > 64 {
        return Err("is too long: write a time such as 30s".to_owned());
    }
    let duration = units::positive_duration(text).map_err(|error| error.to_string())?;
    // In a time to live, the top bit would make it a Unix time.
    Ok(duration.as_millis().min(i64::MAX as u128) as u64)
}

pub fn duration_ms(value: Value) -> Result<u64, String> {
    parse_duration_ms(value.as_str().ok_or("write a string with a unit, such as \"30s\"")?)
}

pub fn parse_version(text: &str) -> Result<Version, String> {
    let mut numbers = text.splitn(3, '-').map(|part| part.parse().unwrap_or(0));
    let [stamp, node, start] = [(); 3].map(|()| numbers.next().unwrap_or(0));
    let version = from_proto::version(&proto::Version { stamp, node, start });
    if version.to_string() != text {
        return Err(format!("{} is no version: pass one as a response gave it", shown(text)));
    }
    Ok(version)
}

pub fn version(version: &proto::Version) -> String {
    from_proto::version(version).to_string()
}

/// The string that `T` displays as.
pub struct Text<T>(pub T);

impl<T: Display> Serialize for Text<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

#[derive(Serialize)]
#[serde(untagged)]
pub enum BytesJson<'a> {
    Null,
    Utf8(&'a str),
    Binary { b64: String },
}

/// A string if the bytes are UTF-8, else `{"b64": …}`.
pub fn of_bytes(bytes: &[u8]) -> BytesJson<'_> {
    match str::from_utf8(bytes) {
        Ok(text) => BytesJson::Utf8(text),
        Err(_) => BytesJson::Binary { b64: BASE64.encode(bytes) },
    }
}

pub fn of_values(values: &[Bytes]) -> Vec<BytesJson<'_>> {
    values.iter().map(|value| of_bytes(value)).collect()
}

#[derive(Serialize)]
pub struct CollectionJson {
    count: u64,
    summary: bool,
    r#type: &'static str,
}

pub fn of_collection(summary: CollectionSummary) -> CollectionJson {
    CollectionJson { count: summary.count, summary: summary.is_summary, r#type: summary.kind.name() }
}

/// The members that show what a key holds. Those that are `None` or empty are left out.
#[derive(Default)]
pub struct Contents<'a> {
    pub collection: Option<CollectionJson>,
    pub value: Option<BytesJson<'a>>,
    pub values: Vec<BytesJson<'a>>,
}

impl<'a> Contents<'a> {
    /// A collection has its JSON as the value, unless that is a summary which the caller did not ask for.
    pub fn new(value: &'a [u8], values: &'a [Bytes], summaries: AcceptedSummaries) -> Self {
        let mut contents = Contents::default();
        match Descriptor::of(value, values) {
            Some(descriptor) => {
                contents.collection = Some(of_collection(CollectionSummary::from(&descriptor)));
                if summaries.shows_value(&descriptor) {
                    contents.value = Some(of_bytes(value));
                }
            }
            None if values.is_empty() => contents.value = Some(of_bytes(value)),
            None => contents.values = of_values(values),
        }
        contents
    }
}

#[derive(Serialize)]
pub struct EntryJson<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    collection: Option<CollectionJson>,
    expires_ms: Option<u64>,
    key: BytesJson<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<BytesJson<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    values: Vec<BytesJson<'a>>,
    version: Option<Text<Version>>,
}

pub fn of_entry(entry: &proto::Entry, has_value: bool, summaries: AcceptedSummaries) -> EntryJson<'_> {
    let Contents { collection, value, values } = if has_value || entry.descriptor().is_some() {
        Contents::new(&entry.value, &entry.values, summaries)
    } else {
        Contents::default()
    };
    let version = entry.version.as_ref().map(from_proto::version).map(Text);
    EntryJson { collection, expires_ms: entry.expires_ms, key: of_bytes(&entry.key), value, values, version }
}

/// One line of JSON. DEL and the C1 controls are escaped too, because a terminal acts on them.
pub fn encode(value: &impl Serialize) -> String {
    let text = serde_json::to_string(value).expect("a JSON value has a text");
    // The first bytes of the control characters that JSON can hold unescaped. Searching bytes is faster than decoding.
    if !b"\t\n\r\x7f\xc2".iter().any(|byte| text.as_bytes().contains(byte)) {
        return text;
    }
    let mut escaped = String::with_capacity(text.len());
    for letter in text.chars() {
        if letter.is_control() {
            _ = write!(escaped, "\\u{:04x}", u32::from(letter));
        } else {
            escaped.push(letter);
        }
    }
    escaped
}

/// An array that is encoded as it grows, so that its size is known and it never exists as a tree.
#[derive(Default)]
pub struct ArrayText(String);

impl ArrayText {
    pub fn push(&mut self, element: &impl Serialize) {
        if !self.0.is_empty() {
            self.0.push(',');
        }
        self.0.push_str(&encode(element));
    }

    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    /// The text of `object`, which must have a member, with this array added as `name`.
    pub fn into_member(self, name: &str, object: &Value) -> String {
        format!("{{\"{name}\":[{}],{}\n", self.0, &encode(object)[1..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn entry_has_sorted_members() {
        let version = Some(proto::Version { stamp: 1, node: 2, start: 3 });
        let key = Bytes::from_static(b"\xff");
        let mut entry = proto::Entry { key, value: "v".into(), version, expires_ms: None, values: Vec::new() };
        let text = |entry: &proto::Entry, has_value| encode(&of_entry(entry, has_value, AcceptedSummaries::None));
        assert_eq!(text(&entry, true), r#"{"expires_ms":null,"key":{"b64":"/w=="},"value":"v","version":"1-2-3"}"#);
        assert_eq!(text(&entry, false), r#"{"expires_ms":null,"key":{"b64":"/w=="},"version":"1-2-3"}"#);
        entry.value = Bytes::new();
        entry.values = vec!["a".into(), "b".into()];
        entry.expires_ms = Some(9);
        assert_eq!(text(&entry, true), r#"{"expires_ms":9,"key":{"b64":"/w=="},"values":["a","b"],"version":"1-2-3"}"#);
    }

    #[test]
    fn fuzz_any_body_is_parsed_or_refused() {
        bolero::check!().with_iterations(2_000).with_max_len(64).for_each(|input: &[u8]| {
            let marks = input.iter().map(|byte| b"{}[]\":,\\a1 "[usize::from(*byte) % 11]).collect::<Vec<_>>();
            drop((parse(input), parse(&marks), parse_version(&String::from_utf8_lossy(input))));
        });
    }

    #[test]
    fn fuzz_bytes_round_trip_and_print_no_control_character() {
        bolero::check!().with_iterations(2_000).with_max_len(16).for_each(|input: &[u8]| {
            let name = String::from_utf8_lossy(input).into_owned();
            let text = encode(&json!({ name.clone(): of_bytes(input) }));
            assert!(!text.contains(char::is_control), "{text:?}");
            assert_eq!(parse(text.as_bytes()).unwrap().require(&name, bytes).unwrap(), input);
        });
    }
}
