//! Well-formedness checks of a history: time never goes backwards, each process has one operation in flight, and
//! completions match their invocations.
//!
//! It keeps state only for operations in flight, so a history of any length can be streamed.

use super::{
    error::Malformed,
    record::{Process, Record, RecordKind},
};
use std::collections::BTreeMap;

/// An operation in flight.
struct InFlight {
    line: usize,
    operation: String,
    key: Option<String>,
}

/// Refuses records that contradict earlier ones.
#[derive(Default)]
pub struct Validator {
    open: BTreeMap<u64, InFlight>,
    time_ns: u64,
    /// Histories from other tools may have only completions, with nothing to match them against.
    has_invocations: bool,
    records: usize,
}

impl Validator {
    /// Validates the next record.
    pub fn validate(&mut self, line: usize, record: &Record) -> Result<(), Malformed> {
        if record.time_ns < self.time_ns {
            let reason = format!("{} is before {}, the time of an earlier line", record.time_ns, self.time_ns);
            return Err(Malformed::new(line, "time_ns", reason));
        }
        self.time_ns = record.time_ns;
        let Process::Client(process) = record.process else { return Ok(()) };
        let is_first = self.records == 0;
        self.records += 1;
        if record.kind == RecordKind::Invoke {
            if !is_first && !self.has_invocations {
                return Err(Malformed::new(line, "kind", "the first invocation comes after completions"));
            }
            self.has_invocations = true;
            return self.begin(line, process, record);
        }
        if self.has_invocations { self.end(line, process, record) } else { Ok(()) }
    }

    /// Whether there were completions, but no invocations.
    #[must_use]
    pub fn lacks_invocations(&self) -> bool {
        self.records > 0 && !self.has_invocations
    }

    fn begin(&mut self, line: usize, process: u64, record: &Record) -> Result<(), Malformed> {
        let open = InFlight { line, operation: record.operation.clone(), key: record.key.clone() };
        match self.open.insert(process, open) {
            None => Ok(()),
            Some(open) => {
                let reason = format!("{process} has {} of line {} in flight", open.operation, open.line);
                Err(Malformed::new(line, "process", reason))
            }
        }
    }

    fn end(&mut self, line: usize, process: u64, record: &Record) -> Result<(), Malformed> {
        let Some(open) = self.open.remove(&process) else {
            let reason = format!("{process} completes {} and has nothing in flight", record.operation);
            return Err(Malformed::new(line, "process", reason));
        };
        if open.operation != record.operation {
            let reason =
                format!("{} completes what line {} invoked as {}", record.operation, open.line, open.operation);
            return Err(Malformed::new(line, "operation", reason));
        }
        if record.key.is_some() && record.key != open.key {
            let name = |key: &Option<String>| key.clone().unwrap_or_else(|| "no key".to_owned());
            let reason = format!("{} completes line {} on {}", name(&record.key), open.line, name(&open.key));
            return Err(Malformed::new(line, "key", reason));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(time_ns: u64, kind: RecordKind, operation: &str) -> Record {
        Record::new(time_ns, Process::Client(1), kind, operation).with_key("x")
    }

    fn error_of(records: &[Record]) -> String {
        let mut validator = Validator::default();
        for (at, record) in records.iter().enumerate() {
            if let Err(malformed) = validator.validate(at + 1, record) {
                return malformed.to_string();
            }
        }
        String::new()
    }

    #[test]
    fn process_has_one_operation_in_flight() {
        let twice = [record(1, RecordKind::Invoke, "read"), record(2, RecordKind::Invoke, "write")];
        assert_eq!(error_of(&twice), "line 2: process: 1 has read of line 1 in flight");
    }

    #[test]
    fn completion_must_match_its_invocation() {
        let begin = record(1, RecordKind::Invoke, "read");
        let end = record(2, RecordKind::Ok, "read");
        assert_eq!(error_of(&[begin.clone(), end.clone()]), "");
        let other = record(2, RecordKind::Ok, "write");
        assert_eq!(error_of(&[begin.clone(), other]), "line 2: operation: write completes what line 1 invoked as read");
        let elsewhere = end.clone().with_key("y");
        assert_eq!(error_of(&[begin.clone(), elsewhere]), "line 2: key: y completes line 1 on x");
        let again = error_of(&[begin, end.clone(), end]);
        assert_eq!(again, "line 3: process: 1 completes read and has nothing in flight");
    }

    #[test]
    fn time_must_not_go_backwards() {
        let back = [record(5, RecordKind::Invoke, "read"), record(4, RecordKind::Ok, "read")];
        assert_eq!(error_of(&back), "line 2: time_ns: 4 is before 5, the time of an earlier line");
    }

    #[test]
    fn completions_only_is_valid_but_late_invocations_are_not() {
        let ends = [record(1, RecordKind::Ok, "txn"), record(2, RecordKind::Fail, "txn")];
        assert_eq!(error_of(&ends), "");
        let mixed = [record(1, RecordKind::Ok, "txn"), record(2, RecordKind::Invoke, "txn")];
        assert!(error_of(&mixed).contains("the first invocation comes after completions"));
    }
}
