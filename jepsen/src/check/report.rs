//! The result of a check: verdict, findings and coverage.
//!
//! **Invariant.** A violation takes precedence over everything else. Hitting a limit gives unknown, never ok, and ok
//! requires evidence.

use super::{coverage::Coverage, txn::TxnOptions};
use crate::model::InvalidOperation;
use std::{fmt, time::Duration};

/// Whether a history satisfies the checked guarantee.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// Every result is explained.
    Ok,
    /// Nothing in the history could have been answered wrongly.
    Vacuous,
    /// A limit was reached before a decision.
    Unknown,
    /// The guarantee is proven violated.
    Violation,
}

impl Verdict {
    /// The verdict's name in output.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Verdict::Ok => "ok",
            Verdict::Violation => "violation",
            Verdict::Unknown => "unknown",
            Verdict::Vacuous => "vacuous",
        }
    }

    /// The process exit code. 2 is reserved for invalid histories and options.
    #[must_use]
    pub const fn exit_code(self) -> u8 {
        match self {
            Verdict::Ok => 0,
            Verdict::Violation => 1,
            Verdict::Unknown => 3,
            Verdict::Vacuous => 4,
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The settings of a check. Exceeding a limit makes the verdict unknown.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The memory limit of all searches together.
    pub memory_bytes_max: u64,
    /// The time limit of the whole check; `None` is unlimited.
    pub time_max: Option<Duration>,
    /// How many keys are searched at once.
    pub threads: usize,
    /// Configurations to explore while shrinking a violation. A lower limit gives a longer but still valid
    /// counterexample.
    pub shrink_tries_max: u64,
    /// What the checks of transactions require and assume.
    pub txn: TxnOptions,
}

impl Default for Options {
    fn default() -> Self {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let threads = threads.min(8);
        let txn = TxnOptions::default();
        Options { memory_bytes_max: 1 << 30, time_max: None, threads, shrink_tries_max: 500_000, txn }
    }
}

/// The role of an operation in a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Its recorded completion and result are part of the violation.
    Fact,
    /// Only its invocation matters: the violation holds whenever, and whether, it completed.
    Source,
}

/// One operation of a finding.
#[derive(Clone, Debug)]
pub struct Row {
    /// Its index in the history's operations.
    pub operation: usize,
    /// Its role in the finding.
    pub role: Role,
    /// The object's possible states right after it.
    pub states: Vec<String>,
}

/// One violation.
#[derive(Clone, Debug, Default)]
pub struct Finding {
    /// The key, if the violation concerns one.
    pub key: Option<String>,
    /// What is wrong, in one sentence.
    pub what: String,
    /// The object's possible states before the rows, if known from a search.
    pub before: Vec<String>,
    /// A minimal set of operations that shows the violation, in invocation order.
    pub rows: Vec<Row>,
    /// Why no order explains them.
    pub because: Vec<String>,
}

impl Finding {
    /// A finding that the given operations prove without a search.
    #[must_use]
    pub fn new(key: Option<&str>, what: String, operations: &[usize]) -> Self {
        let row = |operation: &usize| Row { operation: *operation, role: Role::Fact, states: Vec::new() };
        let mut rows: Vec<Row> = operations.iter().map(row).collect();
        rows.sort_by_key(|row| row.operation);
        rows.dedup_by_key(|row| row.operation);
        Finding { key: key.map(str::to_owned), what, rows, ..Finding::default() }
    }

    /// Makes it stand for `count` findings of its kind.
    #[must_use]
    pub fn counted(self, count: usize) -> Self {
        if count > 1 { Finding { what: format!("{} (and {} more)", self.what, count - 1), ..self } } else { self }
    }
}

/// A history does not fit a model: it has an unknown operation or a malformed value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidHistory(pub String);

impl From<InvalidOperation> for InvalidHistory {
    fn from(error: InvalidOperation) -> Self {
        InvalidHistory(error.to_string())
    }
}

/// The result of a check.
#[derive(Clone, Debug)]
pub struct Report {
    /// The check's name.
    pub model: String,
    /// The verdict.
    pub verdict: Verdict,
    /// Why it is not ok, one sentence each.
    pub reasons: Vec<String>,
    /// What the history gave the check to verify.
    pub coverage: Coverage,
    /// All violations found.
    pub findings: Vec<Finding>,
    /// The names of the anomalies found, for checks that have such names.
    pub anomalies: Vec<String>,
    /// What was not checked although the user may expect it, one sentence each.
    pub notes: Vec<String>,
}

impl Report {
    /// Derives the verdict from the findings, the limits that were hit, and the coverage.
    #[must_use]
    pub fn new(model: &str, coverage: Coverage, findings: Vec<Finding>, limits: Vec<String>) -> Self {
        let vacuous = coverage.vacuous();
        let (verdict, reasons) = if !findings.is_empty() {
            (Verdict::Violation, findings.iter().map(|finding| finding.what.clone()).collect())
        } else if !limits.is_empty() {
            (Verdict::Unknown, limits)
        } else if !vacuous.is_empty() {
            (Verdict::Vacuous, vacuous)
        } else {
            (Verdict::Ok, Vec::new())
        };
        Report { model: model.to_owned(), verdict, reasons, coverage, findings, anomalies: vec![], notes: vec![] }
    }
}
