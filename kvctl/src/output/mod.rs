//! Output formatting: data goes to stdout, everything else to stderr.
//!
//! **Invariant.** stdout carries only data, in the requested format. A closed pipe ends the command quietly.

pub(crate) mod collection;
pub(crate) mod dry_run;
pub(crate) mod node_status;
pub(crate) mod sample;
pub(crate) mod table;
pub(crate) mod time_left;

use crate::{
    args::{Cli, OutputFormat, parse::LOCAL_QUORUM},
    exit::print_stderr,
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use clap::CommandFactory as _;
use kvorum_api::{Mode, snapshot};
use kvorum_client::{Entry, OperationResult, OperationStatus, ReadLevel, ReadScope, Receipt, WriteAck, Written};
use serde_json::{Map, Value, json};
use std::{
    fmt::Write as _,
    io::{self, BufWriter, IsTerminal as _, StdoutLock, Write},
    process::ExitCode,
    sync::LazyLock,
};
use thiserror::Error;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

/// Whether a person reads stdout. A program needs keys and values unchanged.
static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());

/// The reader closed stdout.
#[derive(Debug, Error)]
#[error("the reader of stdout is gone")]
pub struct OutputClosed;

/// How to print.
#[derive(Clone, Copy, Debug)]
pub struct Output {
    pub format: OutputFormat,
    pub quiet: bool,
}

/// Buffered stdout that distinguishes a closed pipe from other errors.
pub struct Stdout(BufWriter<StdoutLock<'static>>);

impl Stdout {
    pub fn new() -> Self {
        Stdout(BufWriter::with_capacity(64 << 10, io::stdout().lock()))
    }

    pub fn write(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        self.0.write_all(bytes).map_err(closed_or_error)
    }

    pub fn line(&mut self, text: &str) -> anyhow::Result<()> {
        self.write(text.as_bytes())?;
        self.write(b"\n")
    }

    pub fn json(&mut self, value: &Value) -> anyhow::Result<()> {
        self.line(&json_text(value))
    }

    pub fn flush(&mut self) -> anyhow::Result<()> {
        self.0.flush().map_err(closed_or_error)
    }
}

/// JSON allows DEL and the C1 control characters as they are; a terminal acts on them.
pub fn json_text(value: &Value) -> String {
    let text = value.to_string();
    if !text.contains(char::is_control) {
        return text;
    }
    let shown = |it: char| if it.is_control() { format!("\\u{:04x}", u32::from(it)) } else { it.to_string() };
    text.chars().map(shown).collect()
}

pub fn closed_or_error(error: io::Error) -> anyhow::Error {
    if error.kind() == io::ErrorKind::BrokenPipe { OutputClosed.into() } else { error.into() }
}

/// Writes one manual page for each command.
pub fn write_manual(directory: &std::path::Path) -> anyhow::Result<ExitCode> {
    clap_mangen::generate_to(Cli::command(), directory)
        .map_err(|error| anyhow::anyhow!("cannot write into {}: {error}", directory.display()))?;
    Ok(ExitCode::SUCCESS)
}

impl Output {
    pub fn new(format: OutputFormat, quiet: bool) -> Self {
        Output { format, quiet }
    }

    /// One JSON document.
    pub fn json(&self, value: &Value) -> anyhow::Result<()> {
        self.line(&json_text(value))
    }

    /// One line for people.
    pub fn line(&self, text: &str) -> anyhow::Result<()> {
        self.raw(format!("{text}\n").as_bytes())
    }

    /// One value, which is all that the command prints. It is escaped only for a terminal.
    pub fn value(&self, value: &[u8]) -> anyhow::Result<()> {
        if self.format == OutputFormat::Raw {
            return self.raw(value);
        }
        if *IS_TERMINAL {
            return self.line(&escaped(value));
        }
        // A value that came from a text file or a binary file goes back into one unchanged.
        match str::from_utf8(value) {
            Ok(text) if !text.ends_with('\n') => self.line(text),
            _ => self.raw(value),
        }
    }

    /// Bytes as they are. A closed pipe is ignored, so that the command ends with its own exit code.
    pub fn raw(&self, bytes: &[u8]) -> anyhow::Result<()> {
        let mut stdout = Stdout::new();
        match stdout.write(bytes).and_then(|()| stdout.flush()) {
            Err(error) if error.is::<OutputClosed>() => Ok(()),
            written => written,
        }
    }

    /// Prints a receipt on stderr, in table format only.
    pub fn receipt(&self, receipt: &Receipt) {
        if self.format == OutputFormat::Table && !self.quiet {
            print_stderr(&receipt_text(receipt));
        }
    }

    /// Prints on stderr what a read's level holds for, as a receipt is.
    pub fn scope(&self, scope: &ReadScope) {
        if self.format == OutputFormat::Table && !self.quiet {
            print_stderr(&scope_text(scope));
        }
    }

    pub fn version(&self) -> anyhow::Result<ExitCode> {
        let version = env!("CARGO_PKG_VERSION");
        match self.format {
            OutputFormat::Json => {
                self.json(&json!({ "name": "kvctl", "version": version, "commit": crate::COMMIT }))?
            }
            OutputFormat::Table | OutputFormat::Raw => self.line(&format!("kvctl {}", *crate::VERSION))?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Keys and values as JSON: `{"utf8": …}` where they are text, else `{"b64": …}`.
pub fn bytes_json(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => json!({ "utf8": text }),
        Err(_) => json!({ "b64": BASE64_STANDARD.encode(bytes) }),
    }
}

/// Keys and values for display, with control characters and invalid UTF-8 escaped.
pub fn escaped(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match letter {
                '\\' => text.push_str("\\\\"),
                '\n' => text.push_str("\\n"),
                '\r' => text.push_str("\\r"),
                '\t' => text.push_str("\\t"),
                control if control.is_control() => text.extend(control.escape_unicode()),
                other => text.push(other),
            }
        }
        for byte in chunk.invalid() {
            write!(text, "\\x{byte:02x}").expect("writing to a string cannot fail");
        }
    }
    text
}

/// A key or value within a line of stdout. For a program it is escaped only if it would break the line or is not text.
pub fn field(bytes: &[u8]) -> String {
    match str::from_utf8(bytes) {
        Ok(text) if !*IS_TERMINAL && !text.contains(char::is_control) => text.to_owned(),
        _ => escaped(bytes),
    }
}

/// For JSON, where a text that the protocol leaves empty is null.
pub fn non_empty(text: &str) -> Option<&str> {
    if text.is_empty() { None } else { Some(text) }
}

/// For JSON, where a number that the protocol leaves at 0 is null.
pub fn non_zero(number: u64) -> Option<u64> {
    if number == 0 { None } else { Some(number) }
}

pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Unix milliseconds in RFC 3339, to the second.
pub fn time_text(unix_ms: u64) -> String {
    let time = OffsetDateTime::from_unix_timestamp((unix_ms / 1000) as i64).ok();
    time.and_then(|time| time.format(&Rfc3339).ok()).unwrap_or_else(|| "after 9999".to_owned())
}

pub fn entry_json(entry: &Entry) -> Value {
    let mut document = json!({
        "key": bytes_json(&entry.key),
        "value": null,
        "version": entry.version.to_string(),
        "expires_ms": entry.expires_ms,
    });
    collection::add_value(&mut document, ["collection", "value"], entry);
    if collection::has_several_values(entry) {
        document["values"] = entry.values.iter().map(|value| bytes_json(value)).collect();
    }
    document
}

/// The level of a read. [`ReadLevel`] lacks `local_quorum`, so such a receipt has neither a level nor an ack.
pub fn receipt_level(receipt: &Receipt) -> Option<String> {
    match receipt.level {
        None if receipt.mode == Mode::Ap && receipt.ack.is_none() => Some(LOCAL_QUORUM.to_owned()),
        level => level.map(|level| level.to_string()),
    }
}

/// A receipt as JSON, without the fields that do not apply. Stamps are strings, because they exceed JSON's integer
/// precision.
pub fn receipt_json(receipt: &Receipt) -> Value {
    let mut fields = Map::new();
    fields.insert("mode".to_owned(), json!(receipt.mode.as_str()));
    if let Some(level) = receipt_level(receipt) {
        fields.insert("level".to_owned(), json!(level));
    }
    if receipt.durable_replicas > 0 || receipt.at_risk.is_some() {
        fields.insert("ack".to_owned(), json!(receipt.ack.map_or("majority", WriteAck::as_str)));
        fields.insert("durable_replicas".to_owned(), json!(receipt.durable_replicas));
    }
    if let Some(at_risk) = receipt.at_risk {
        fields.insert("at_risk_ms".to_owned(), json!(at_risk.as_millis() as u64));
    }
    fields.insert("shard".to_owned(), json!(receipt.shard.0));
    fields.insert("epoch".to_owned(), json!(receipt.epoch));
    fields.insert("node".to_owned(), json!(receipt.node.0));
    if let Some(version) = receipt.version {
        fields.insert("version".to_owned(), json!(version.to_string()));
    }
    if receipt.mode == Mode::Cp {
        let position = json!({ "term": receipt.position.term, "index": receipt.position.index });
        fields.insert("position".to_owned(), position);
    }
    if let Some(staleness) = receipt.staleness {
        fields.insert("staleness_ms".to_owned(), json!(staleness.as_millis() as u64));
    }
    fields.insert("stamp".to_owned(), json!(receipt.stamp.0.to_string()));
    Value::Object(fields)
}

fn receipt_text(receipt: &Receipt) -> String {
    let mut parts = vec![receipt.mode.to_string()];
    parts.extend(receipt_level(receipt));
    if let Some(level) = receipt.level {
        match (receipt.staleness, receipt.mode) {
            (Some(staleness), _) => parts.push(format!("no older than {} ms", staleness.as_millis())),
            // A read at a snapshot names its time instead.
            (None, Mode::Cp) if level == ReadLevel::Linearizable => {}
            (None, Mode::Cp) => parts.push("staleness unknown".to_owned()),
            // In AP the read level is the whole guarantee.
            (None, Mode::Ap) => {}
        }
    }
    parts.extend(receipt.ack.map(|ack| format!("ack {ack}")));
    if receipt.durable_replicas > 0 {
        let plural = if receipt.durable_replicas == 1 { "" } else { "s" };
        parts.push(format!("durable on {} replica{plural}", receipt.durable_replicas));
    }
    parts.extend(receipt.at_risk.map(|at_risk| format!("in memory, durable within {} ms", at_risk.as_millis())));
    if let Some(version) = receipt.version {
        parts.push(format!("version {version}"));
    }
    parts.push(format!("node {}", receipt.node));
    if receipt.mode == Mode::Cp {
        parts.push(format!("position {}", receipt.position));
    }
    parts.join(" · ")
}

pub fn scope_json(scope: &ReadScope) -> Value {
    json!({
        "across_shards": scope.across_shards,
        "snapshot": scope.snapshot.as_ref().map(ToString::to_string),
        "time_ms": scope.time_ms,
    })
}

pub fn scope_text(scope: &ReadScope) -> String {
    let mut parts =
        vec![format!("the level holds {}", if scope.across_shards { "across shards" } else { "per shard" })];
    parts.extend(scope.time_ms.map(|time_ms| format!("as of {}", snapshot::time_text(time_ms))));
    parts.extend(scope.snapshot.as_ref().map(ToString::to_string));
    parts.join(" · ")
}

/// The response to a single-operation write, as JSON.
pub fn single_json(applied: bool, written: &Written) -> Value {
    let mut fields = Map::new();
    fields.insert("applied".to_owned(), json!(applied));
    if let (Some(result), [_]) = (written.results.first(), &written.results[..]) {
        fields.extend(result_fields(result));
    }
    fields.extend(write_fields(written));
    Value::Object(fields)
}

/// The response to a batch, as JSON.
pub fn batch_json(applied: bool, written: &Written) -> Value {
    let results: Vec<Value> = written.results.iter().map(|result| Value::Object(result_fields(result))).collect();
    let mut fields = Map::new();
    fields.insert("applied".to_owned(), json!(applied));
    fields.insert("results".to_owned(), json!(results));
    fields.extend(write_fields(written));
    Value::Object(fields)
}

fn write_fields(written: &Written) -> Map<String, Value> {
    let mut fields = Map::new();
    fields.insert("repeated".to_owned(), json!(written.repeated));
    fields.insert("request_id".to_owned(), json!(written.request_id.map(|id| id.to_string())));
    fields.insert("receipt".to_owned(), receipt_json(&written.receipt));
    fields
}

fn result_fields(result: &OperationResult) -> Map<String, Value> {
    let mut fields = Map::new();
    fields.insert("status".to_owned(), json!(status_word(result.status)));
    if let Some(version) = result.version {
        fields.insert("version".to_owned(), json!(version.to_string()));
    }
    if let Some(number) = result.number {
        fields.insert("number".to_owned(), json!(number));
    }
    if let Some(previous) = &result.previous {
        fields.insert("previous".to_owned(), entry_json(previous));
    }
    if result.previous_forgotten {
        fields.insert("previous_forgotten".to_owned(), json!(true));
    }
    fields
}

pub fn status_word(status: OperationStatus) -> &'static str {
    match status {
        OperationStatus::Applied => "applied",
        OperationStatus::ConditionFailed => "condition_failed",
        OperationStatus::NotANumber => "not_a_number",
        OperationStatus::Overflow => "overflow",
        OperationStatus::Skipped => "skipped",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_client::{LogPosition, NodeId, ShardId, Stamp, Version};
    use proptest::prelude::*;

    #[test]
    fn ap_receipt_shows_replica_count_and_no_position() {
        let receipt = Receipt {
            mode: Mode::Ap,
            level: None,
            ack: Some(WriteAck::Quorum),
            shard: ShardId(3),
            epoch: 1,
            incarnation: 0,
            node: NodeId(2),
            version: Some(Version::default()),
            position: LogPosition::default(),
            seen: kvorum_api::VersionVector::new(),
            staleness: None,
            durable_replicas: 2,
            at_risk: None,
            stamp: Stamp(9),
        };
        let version = Version::default();
        let expected = format!("ap · ack quorum · durable on 2 replicas · version {version} · node 2");
        assert_eq!(receipt_text(&receipt), expected);
        let document = receipt_json(&receipt);
        assert_eq!((&document["ack"], &document["durable_replicas"]), (&json!("quorum"), &json!(2)));
        assert_eq!(document.get("position"), None);
        let read = Receipt { level: Some(ReadLevel::One), ack: None, durable_replicas: 0, ..receipt };
        assert!(receipt_text(&read).starts_with("ap · one · version"));
    }

    #[test]
    fn bytes_are_utf8_where_possible() {
        assert_eq!(bytes_json("grüß".as_bytes()), json!({ "utf8": "grüß" }));
        assert_eq!(bytes_json(&[0xff, 0]), json!({ "b64": "/wA=" }));
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(escaped("a\tb\nc\\ü\u{1b}[2J".as_bytes()), "a\\tb\\nc\\\\ü\\u{1b}[2J");
        assert_eq!(escaped(&[b'a', 0xff, b'b']), "a\\xffb");
    }

    proptest! {
        #[test]
        fn escaped_text_has_no_control_characters(bytes: Vec<u8>) {
            prop_assert!(escaped(&bytes).chars().all(|letter| !letter.is_control()));
        }
    }
}
