//! A history record: one invocation, completion or nemesis event.
//!
//! ```text
//!   {"time_ns":12,"process":3,"kind":"invoke","operation":"read","key":"x","level":"session"}
//!   {"time_ns":19,"process":3,"kind":"ok","operation":"read","key":"x","value":4,
//!    "receipt":{"level":"session","within_ms":20,"version":[7,1],"shard":"s1","position":[2,40],"node":"n2"}}
//!   {"time_ns":30,"process":"nemesis","kind":"info","operation":"partition","value":{"phase":"start"}}
//! ```
//!
//! **Invariant.** `fail` means that the operation did not and never will take effect. A client that cannot prove that
//! records `info`.

use super::value::Value;
use kvorum_api::{Effect, ReadLevel};
use std::{fmt, time::Duration};

/// The type of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecordKind {
    /// An operation begins.
    Invoke,
    /// It completed and took effect.
    Ok,
    /// It completed and certainly did not take effect.
    Fail,
    /// Indeterminate: it may take effect at any later time, or never. For the nemesis, an action that it took.
    Info,
}

impl RecordKind {
    /// The kind's name in files.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            RecordKind::Invoke => "invoke",
            RecordKind::Ok => "ok",
            RecordKind::Fail => "fail",
            RecordKind::Info => "info",
        }
    }

    /// Parses a kind's name.
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        [RecordKind::Invoke, RecordKind::Ok, RecordKind::Fail, RecordKind::Info]
            .into_iter()
            .find(|kind| kind.as_str() == word)
    }
}

/// The process that a record belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Process {
    /// A client: one operation at a time.
    Client(u64),
    /// The fault injector.
    Nemesis,
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Process::Client(number) => write!(f, "{number}"),
            Process::Nemesis => f.write_str("nemesis"),
        }
    }
}

/// A version or a log position, compared lexicographically.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank(pub Vec<u64>);

impl fmt::Display for Rank {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let numbers: Vec<String> = self.0.iter().map(u64::to_string).collect();
        f.write_str(&numbers.join("."))
    }
}

/// The guarantees that a response reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Receipt {
    /// Reads: the level delivered.
    pub level: Option<ReadLevel>,
    /// Reads: the staleness bound. Absent means unknown, never fresh.
    pub within_ms: Option<u64>,
    /// Version of the entry read or written, if there is one.
    pub version: Option<Rank>,
    /// The shard that responded.
    pub shard: Option<String>,
    /// The log position of the responding replica.
    pub position: Option<Rank>,
    /// The node that responded.
    pub node: Option<String>,
}

/// One event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The time, from one monotonic clock shared by all processes.
    pub time_ns: u64,
    /// The client or the nemesis.
    pub process: Process,
    /// The type of event.
    pub kind: RecordKind,
    /// The operation name: `read`, `write`, `cas`, …
    pub operation: String,
    /// The key, if any.
    pub key: Option<String>,
    /// The arguments of an invocation, or the result of a completion.
    pub value: Value,
    /// The read level that an invocation requests.
    pub level: Option<ReadLevel>,
    /// The error, if any.
    pub error: Option<String>,
    /// The error's effect, which overrides `kind`: `fail` with an unknown effect is treated as `info`.
    pub effect: Option<Effect>,
    /// The response's receipt.
    pub receipt: Option<Receipt>,
    /// The session name. A client that continues as a new process keeps it.
    pub session: Option<String>,
}

impl Record {
    /// A record with only the required fields.
    #[must_use]
    pub fn new(time_ns: u64, process: Process, kind: RecordKind, operation: &str) -> Self {
        Record {
            time_ns,
            process,
            kind,
            operation: operation.to_owned(),
            key: None,
            value: Value::Nil,
            level: None,
            error: None,
            effect: None,
            receipt: None,
            session: None,
        }
    }

    /// Sets the key.
    #[must_use]
    pub fn with_key(self, key: &str) -> Self {
        Record { key: Some(key.to_owned()), ..self }
    }

    /// Sets the arguments or result.
    #[must_use]
    pub fn with_value(self, value: impl Into<Value>) -> Self {
        Record { value: value.into(), ..self }
    }
}

/// Parses a read level as written in receipts and on the command line: `session`, `bounded(250ms)`.
#[must_use]
pub fn parse_level(word: &str) -> Option<ReadLevel> {
    let plain = [
        ReadLevel::Linearizable,
        ReadLevel::Session,
        ReadLevel::Local,
        ReadLevel::One,
        ReadLevel::Quorum,
        ReadLevel::All,
    ];
    if let Some(level) = plain.into_iter().find(|level| level.as_str() == word) {
        return Some(level);
    }
    let bound = word.strip_prefix("bounded(")?.strip_suffix("ms)")?;
    Some(ReadLevel::Bounded(Duration::from_millis(bound.parse().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_levels_round_trip() {
        for level in [ReadLevel::Linearizable, ReadLevel::All, ReadLevel::Bounded(Duration::from_millis(250))] {
            assert_eq!(parse_level(&level.to_string()), Some(level));
        }
        assert_eq!(parse_level("bounded"), None);
        assert_eq!(parse_level("bounded(-1ms)"), None);
    }

    #[test]
    fn ranks_compare_lexicographically() {
        assert!(Rank(vec![2, 9]) < Rank(vec![10]));
        assert!(Rank(vec![2, 9]) < Rank(vec![2, 10]));
    }
}
