//! Pairs invocations with their completions to form operations.
//!
//! - `ok`: took effect once, between invocation and completion.
//! - `fail`: did not take effect.
//! - `info`, or no completion: may take effect at any later time, or never.
//!
//! **Invariant.** An indeterminate operation is never closed. An error's `Effect`, not the record's kind, decides the
//! outcome.

use super::{
    error::Malformed,
    record::{Process, Receipt, Record, RecordKind},
    steps::Step,
    validate::Validator,
    value::Value,
};
use kvorum_api::{Effect, ReadLevel};
use std::{collections::BTreeMap, fmt};

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It took effect between invocation and completion.
    Ok,
    /// It had no effect and never will.
    Fail,
    /// Indeterminate: it may or may not take effect.
    Unknown,
}

/// An invocation and its completion.
#[derive(Clone, Debug)]
pub struct Operation {
    /// Its index in the history, in invocation order.
    pub id: usize,
    /// The line of its invocation.
    pub line: usize,
    /// The client process.
    pub process: u64,
    /// The session, if named.
    pub session: Option<String>,
    /// The operation name: `read`, `write`, `cas`, …
    pub name: String,
    /// The key, if any.
    pub key: Option<String>,
    /// The arguments.
    pub argument: Value,
    /// The requested read level.
    pub level: Option<ReadLevel>,
    /// When it was invoked.
    pub invoked_ns: u64,
    /// When the client stopped waiting, if it did. Bounds the time of effect only if the outcome is known.
    pub ended_ns: Option<u64>,
    /// The outcome.
    pub outcome: Outcome,
    /// The result that the client received.
    pub result: Value,
    /// The error, if any.
    pub error: Option<String>,
    /// The response's receipt.
    pub receipt: Option<Receipt>,
}

impl Operation {
    /// The moment before which it took effect, if there is one.
    #[must_use]
    pub fn completed_ns(&self) -> Option<u64> {
        if self.outcome == Outcome::Ok { self.ended_ns } else { None }
    }

    /// Whether it took effect for certain.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.outcome == Outcome::Ok
    }

    /// Whether it may have taken effect.
    #[must_use]
    pub fn may_have_happened(&self) -> bool {
        self.outcome != Outcome::Fail
    }

    /// Whether it completed successfully before `other` was invoked.
    #[must_use]
    pub fn precedes(&self, other: &Operation) -> bool {
        self.completed_ns().is_some_and(|completed_ns| completed_ns < other.invoked_ns)
    }

    /// The name of its session, which defaults to the process.
    #[must_use]
    pub fn session_name(&self) -> String {
        self.session.clone().unwrap_or_else(|| format!("client {}", self.process))
    }
}

/// Formats as `write 3 on x → ok`.
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)?;
        let steps = Step::all(&self.result).filter(|_| self.is_ok()).or_else(|| Step::all(&self.argument));
        if let Some(steps) = &steps {
            write!(f, " {}", steps.iter().map(Step::to_string).collect::<Vec<_>>().join(", "))?;
        } else if !self.argument.is_nil() {
            write!(f, " {}", self.argument)?;
        }
        if let Some(key) = &self.key {
            write!(f, " on {key}")?;
        }
        match self.outcome {
            Outcome::Ok if steps.is_some() => f.write_str(" → ok"),
            Outcome::Ok if !self.argument.is_nil() && (self.result.is_nil() || self.result == self.argument) => {
                f.write_str(" → ok")
            }
            Outcome::Ok => write!(f, " → {}", self.result),
            Outcome::Fail => write!(f, " → failed: {}", self.error.as_deref().unwrap_or("no reason given")),
            Outcome::Unknown => write!(f, " → unknown: {}", self.error.as_deref().unwrap_or("no answer")),
        }
    }
}

/// A fault injected by the nemesis, with its time interval.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// Its name: `partition`, `kill`, …
    pub name: String,
    /// Details recorded by the nemesis.
    pub value: Value,
    /// When it started.
    pub from_ns: u64,
    /// When it ended; `None` if it lasts to the end of the history.
    pub until_ns: Option<u64>,
}

/// A complete history, ready to be checked.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// In invocation order.
    pub operations: Vec<Operation>,
    /// In order of their start.
    pub faults: Vec<Fault>,
    /// The time of the last record.
    pub end_ns: u64,
    /// Whether only completions were recorded, so that the times say nothing about concurrency.
    pub lacks_invocations: bool,
    /// Whether it was read from another tool's format.
    pub is_foreign: bool,
}

impl History {
    /// Builds a history from records in order, numbering their lines from 1.
    pub fn from_records(records: impl IntoIterator<Item = Record>) -> Result<History, Malformed> {
        let mut builder = HistoryBuilder::default();
        for (at, record) in records.into_iter().enumerate() {
            builder.push(at + 1, record)?;
        }
        Ok(builder.finish())
    }
}

/// Builds a history incrementally by pairing invocations and completions.
#[derive(Default)]
pub struct HistoryBuilder {
    validator: Validator,
    open: BTreeMap<u64, usize>,
    history: History,
}

impl HistoryBuilder {
    /// Validates and adds the next record.
    pub fn push(&mut self, line: usize, record: Record) -> Result<(), Malformed> {
        self.validator.validate(line, &record)?;
        self.history.end_ns = record.time_ns;
        match (record.process, record.kind) {
            (Process::Nemesis, _) => self.record_fault(record),
            (Process::Client(process), RecordKind::Invoke) => {
                self.open.insert(process, self.history.operations.len());
                self.begin(line, process, record);
            }
            (Process::Client(process), _) => {
                // In a history of completions only, each is an instantaneous operation.
                let at = self.open.remove(&process).unwrap_or_else(|| {
                    self.begin(line, process, record.clone());
                    self.history.operations.len() - 1
                });
                complete(&mut self.history.operations[at], record);
            }
        }
        Ok(())
    }

    /// Returns the history. Operations still in flight remain indeterminate.
    #[must_use]
    pub fn finish(self) -> History {
        History { lacks_invocations: self.validator.lacks_invocations(), ..self.history }
    }

    fn begin(&mut self, line: usize, process: u64, record: Record) {
        self.history.operations.push(Operation {
            id: self.history.operations.len(),
            line,
            process,
            session: record.session,
            name: record.operation,
            key: record.key,
            argument: record.value,
            level: record.level,
            invoked_ns: record.time_ns,
            ended_ns: None,
            outcome: Outcome::Unknown,
            result: Value::Nil,
            error: None,
            receipt: None,
        });
    }

    /// A `start` and a `stop` with the same name form an interval; any other fault is instantaneous.
    fn record_fault(&mut self, record: Record) {
        let (name, phase) = fault_phase(&record);
        let from_ns = record.time_ns;
        let value = record.value;
        match phase {
            Phase::Start => self.history.faults.push(Fault { name, value, from_ns, until_ns: None }),
            Phase::Instant => self.history.faults.push(Fault { name, value, from_ns, until_ns: Some(from_ns) }),
            Phase::Stop => {
                let is_open = |fault: &&mut Fault| fault.until_ns.is_none() && (fault.name == name || name.is_empty());
                for fault in self.history.faults.iter_mut().filter(is_open) {
                    fault.until_ns = Some(from_ns);
                }
            }
        }
    }
}

enum Phase {
    Start,
    Stop,
    Instant,
}

/// Native records have `"value": {"phase": "start"}`; Jepsen's are named `:start-partition`, or just `:start` and
/// `:stop`.
fn fault_phase(record: &Record) -> (String, Phase) {
    match record.value.field("phase").and_then(Value::as_text) {
        Some("start") => return (record.operation.clone(), Phase::Start),
        Some("stop") => return (record.operation.clone(), Phase::Stop),
        _ => {}
    }
    let rest = |prefix: &str| Some(record.operation.strip_prefix(prefix)?.trim_start_matches('-').to_owned());
    match (rest("start"), rest("stop")) {
        (Some(name), _) => (name, Phase::Start),
        (None, Some(name)) => (name, Phase::Stop),
        (None, None) => (record.operation.clone(), Phase::Instant),
    }
}

fn complete(operation: &mut Operation, record: Record) {
    operation.ended_ns = Some(record.time_ns);
    operation.outcome = match (record.kind, record.effect) {
        (RecordKind::Ok, _) => Outcome::Ok,
        (RecordKind::Fail | RecordKind::Info, Some(Effect::None)) | (RecordKind::Fail, None) => Outcome::Fail,
        (RecordKind::Fail, Some(Effect::Unknown)) | (RecordKind::Info | RecordKind::Invoke, _) => Outcome::Unknown,
    };
    operation.result = record.value;
    operation.error = record.error;
    operation.receipt = record.receipt;
    operation.session = operation.session.take().or(record.session);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(kind: RecordKind, effect: Option<Effect>) -> Operation {
        let begin = Record::new(1, Process::Client(1), RecordKind::Invoke, "write").with_key("x").with_value(3);
        let end = Record { effect, ..Record::new(4, Process::Client(1), kind, "write") };
        History::from_records([begin, end]).unwrap().operations.remove(0)
    }

    #[test]
    fn error_effect_decides_the_outcome() {
        assert_eq!(pair(RecordKind::Fail, None).outcome, Outcome::Fail);
        assert_eq!(pair(RecordKind::Fail, Some(Effect::Unknown)).outcome, Outcome::Unknown);
        assert_eq!(pair(RecordKind::Info, Some(Effect::None)).outcome, Outcome::Fail);
        assert_eq!(pair(RecordKind::Info, None).outcome, Outcome::Unknown);
        assert_eq!(pair(RecordKind::Info, None).completed_ns(), None, "its time-out does not close it");
        assert_eq!(pair(RecordKind::Ok, None).completed_ns(), Some(4));
    }

    #[test]
    fn operation_in_flight_at_the_end_is_indeterminate() {
        let begin = Record::new(1, Process::Client(1), RecordKind::Invoke, "write").with_value(3);
        let history = History::from_records([begin]).unwrap();
        assert_eq!((history.operations[0].outcome, history.operations[0].ended_ns), (Outcome::Unknown, None));
    }

    #[test]
    fn faults_last_from_start_to_stop() {
        let nemesis = |time_ns, name: &str| Record::new(time_ns, Process::Nemesis, RecordKind::Info, name);
        let phase = |word: &str| Value::Map(BTreeMap::from([("phase".to_owned(), Value::from(word))]));
        let records = [
            nemesis(1, "start-partition"),
            nemesis(2, "kill"),
            nemesis(3, "pause").with_value(phase("start")),
            nemesis(4, "stop-partition"),
            nemesis(6, "pause").with_value(phase("stop")),
            nemesis(7, "start-loss"),
        ];
        let history = History::from_records(records).unwrap();
        let spans: Vec<_> = history.faults.iter().map(|f| (f.name.as_str(), f.from_ns, f.until_ns)).collect();
        let expected = [("partition", 1, Some(4)), ("kill", 2, Some(2)), ("pause", 3, Some(6)), ("loss", 7, None)];
        assert_eq!(spans, expected);
    }
}
