//! The YAML of an experiment file: its keys, and errors that name the line and the fix.

use super::probe::ClaimSpec;
use crate::real::{names, nemesis::NemesisSpec, node::NodeSetting};
use anyhow::{Result, anyhow};
use serde::{Deserialize, de::IgnoredAny};
use serde_saphyr::{Error, MessageFormatter as _, Spanned, UserMessageFormatter};
use std::{collections::BTreeMap, fmt};

/// How much of a line an error repeats.
const QUOTED_CHARS_MAX: usize = 100;

/// An experiment as written, before validation.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct File {
    pub name: String,
    pub about: String,
    #[serde(default = "three")]
    pub nodes: u64,
    #[serde(default)]
    pub joiners: u64,
    #[serde(default)]
    pub grown: bool,
    #[serde(default)]
    pub zones: Vec<String>,
    pub zone_delay: Option<String>,
    pub seconds: u64,
    #[serde(default = "five_seconds")]
    pub warm_up: String,
    #[serde(default = "five_seconds")]
    pub quiet: String,
    #[serde(default = "two_seconds")]
    pub deadline: String,
    #[serde(default)]
    pub overlap: bool,
    #[serde(default)]
    pub leases: bool,
    #[serde(default)]
    pub forward: bool,
    pub hibernate_after: Option<String>,
    #[serde(default)]
    pub settings: Vec<NodeSetting>,
    pub draw: Option<usize>,
    pub workloads: Vec<WorkloadSpec>,
    #[serde(default)]
    pub faults: Vec<NemesisSpec>,
    #[serde(default)]
    pub steady_state: Vec<ClaimSpec>,
    #[serde(default)]
    pub hypothesis: Vec<ClaimSpec>,
}

/// A workload as written.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WorkloadSpec {
    pub workload: String,
    pub clients: Option<u64>,
    pub rate: Option<f64>,
    #[serde(default)]
    pub always: bool,
}

fn three() -> u64 {
    3
}

fn two_seconds() -> String {
    "2s".to_owned()
}

fn five_seconds() -> String {
    "5s".to_owned()
}

impl File {
    /// Reads the keys and checks the kinds of their values.
    pub fn parse(text: &str) -> Result<Self> {
        serde_saphyr::from_str(text).map_err(|error: Error| {
            let explained = anyhow!(explain(error.without_snippet()));
            match error.location() {
                Some(location) => explained.context(quote_line(text, location.line())),
                None => explained,
            }
        })
    }
}

fn explain(error: &Error) -> String {
    match error {
        Error::InvalidScalar { ty: "boolean", .. } => "write true or false".to_owned(),
        Error::InvalidScalar { ty: "floating point", .. } | Error::NonFiniteFloat { .. } => {
            "write a number without a unit, such as 2.5".to_owned()
        }
        Error::InvalidScalar { .. } => "write a whole number without a sign or unit, such as 30".to_owned(),
        Error::DuplicateMappingKey { key, .. } => {
            format!("{} is given twice: remove one", key.as_deref().unwrap_or("a key").escape_debug())
        }
        Error::MultipleDocuments { .. } => {
            "a file holds one experiment: remove the ---, or move what follows it to another file".to_owned()
        }
        Error::SerdeUnknownField { field, expected, .. } => names::unknown("key", field, expected.iter().copied()),
        Error::SerdeMissingField { field, .. } => format!("the key {field} is missing: add it"),
        Error::NullIntoString { .. } => "a value is missing: write it after the colon".to_owned(),
        Error::Unexpected { expected: "sequence start", .. } => {
            "write a list: put a dash and a space before each entry".to_owned()
        }
        Error::Unexpected { expected: "mapping start", .. } => {
            "write keys with values, such as {workload: register, rate: 50}".to_owned()
        }
        Error::Unexpected { .. } => "write a single value, without brackets".to_owned(),
        Error::Eof { .. } => {
            "the file ends too early: an experiment needs name, about, seconds and workloads".to_owned()
        }
        Error::Budget { .. } => "the file is too large or too deeply nested to be an experiment".to_owned(),
        other => format!(
            "this is not valid YAML ({}): check the brackets and the indentation, which uses spaces, and put quotes \
             around text that has a colon",
            UserMessageFormatter.format_message(other)
        ),
    }
}

/// `line 3, "seconds: 30 s"`.
fn quote_line(text: &str, line: u64) -> String {
    let content = text.lines().nth((line as usize).saturating_sub(1)).unwrap_or_default().trim();
    let content: String = content.chars().take(QUOTED_CHARS_MAX).collect();
    if content.is_empty() { format!("line {line}") } else { format!("line {line}, {content:?}") }
}

/// The part of an experiment that a validation error is about. It is the error's context.
#[derive(Clone, Copy, Debug)]
pub enum Place {
    /// A top-level key.
    Key(&'static str),
    /// An entry of a top-level list, by index.
    Entry(&'static str, usize),
}

impl fmt::Display for Place {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Place::Key(key) | Place::Entry(key, _)) = self;
        formatter.write_str(key)
    }
}

/// Where the entries of the lists are.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Entries {
    settings: Vec<Spanned<IgnoredAny>>,
    workloads: Vec<Spanned<IgnoredAny>>,
    faults: Vec<Spanned<IgnoredAny>>,
    steady_state: Vec<Spanned<IgnoredAny>>,
    hypothesis: Vec<Spanned<IgnoredAny>>,
}

impl Place {
    /// An error about this place.
    pub fn error(self, problem: String) -> anyhow::Error {
        anyhow!(problem).context(self)
    }

    /// `None` if the file leaves the key to its default.
    fn line(self, text: &str) -> Option<u64> {
        match self {
            Place::Key(key) => {
                let keys: BTreeMap<String, Spanned<IgnoredAny>> = serde_saphyr::from_str(text).ok()?;
                Some(keys.get(key)?.referenced.line())
            }
            Place::Entry(key, index) => {
                let entries: Entries = serde_saphyr::from_str(text).ok()?;
                let list = match key {
                    "workloads" => entries.workloads,
                    "settings" => entries.settings,
                    "faults" => entries.faults,
                    "steady_state" => entries.steady_state,
                    _ => entries.hypothesis,
                };
                Some(list.get(index)?.referenced.line())
            }
        }
    }
}

/// Adds the line of its [`Place`] to a validation error.
pub fn locate(error: anyhow::Error, text: &str) -> anyhow::Error {
    match error.downcast_ref::<Place>().and_then(|place| place.line(text)) {
        Some(line) => error.context(format!("line {line}")),
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use crate::experiment::Experiment;

    const GOOD: &str = "name: one\nabout: x\nseconds: 10\nworkloads:\n  - {workload: register}\n";

    #[test]
    fn mistakes_are_explained_with_their_line() {
        for (more, line, fix) in [
            ("nodes: 3 nodes\n", 6, "write a whole number"),
            ("nodes: -3\n", 6, "write a whole number"),
            ("overlap: maybe\n", 6, "write true or false"),
            ("seconds: 5\n", 6, "seconds is given twice"),
            ("nods: 3\n", 6, "did you mean nodes"),
            ("---\nname: second\n", 7, "a file holds one experiment"),
            ("faults: kill\n", 6, "write a list"),
            ("faults: [kill]\n", 6, "write keys with values"),
            ("faults:\n  - {fault: kill, hold: 1s}\n", 7, "the key every is missing"),
            ("settings:\n- {node: 4, key: raft.heartbeat, value: 1s}\n", 7, "write 1 to 3"),
            ("quiet: [2s]\n", 6, "write a single value"),
            ("quiet: a: b\n", 6, "put quotes around text that has a colon"),
            ("\nquiet: 2\n", 7, "write 250ms, 2s or 1m"),
            ("  - {workload: set, rate: fast}\n", 6, "write a number"),
            ("  - {workload: set, rate: 1e-300}\n", 6, "write 0.001 to 100000"),
            ("  - {workload: set}\n  - {workload: register}\n", 7, "named twice"),
            ("joiners: 18446744073709551615\n", 6, "at most 6 fit"),
            ("faults:\n- {fault: kill, every: 1s, hold: 1s}\n- fault: kil\n  every: 1s\n  hold: 1s\n", 8, "mean kill"),
            ("hypothesis:\n- {probe: p99_ms, below: 5}\n- {probe: p50_ms}\n", 8, "below or above"),
        ] {
            let refused = format!("{:#}", Experiment::parse(&format!("{GOOD}{more}")).err().unwrap());
            assert!(refused.starts_with(&format!("line {line}")) && refused.contains(fix), "{more:?}: {refused}");
        }
    }

    #[test]
    fn file_saved_on_windows_and_spaces_in_durations_are_accepted() {
        let text = format!("\u{feff}{GOOD}faults: [{{fault: kill, every: 1 s, hold: 1s .. 2s}}]\n");
        let experiment = Experiment::parse(&text.replace('\n', "\r\n")).unwrap();
        assert_eq!(experiment.faults[0].hold.end().as_secs(), 2);
    }
}
