//! Report: how one run went, in a few lines.
//!
//! **Invariant.** Whoever reads the lines can tell what the run has shown, and what it has not.

use super::audit::TraceHash;
use crate::history::Record;
use std::{fmt, time::Duration};

/// How one run went.
#[derive(Debug)]
pub struct Report {
    /// Its seed.
    pub seed: u64,
    /// The hash of everything that happened.
    pub trace: TraceHash,
    /// What must not be; empty = the run passed.
    pub violations: Vec<String>,
    /// Operations with an outcome that is known.
    pub decided: usize,
    /// Operations whose outcome is unknown for ever.
    pub unknown: usize,
    /// The same, of the keyspace without leaders; `None` = there was none.
    pub ap_decided: Option<usize>,
    /// Changes that readers of diaries were handed.
    pub changes: usize,
    /// How often one of them took the whole map.
    pub resyncs: usize,
    /// Losses of power.
    pub crashes: usize,
    /// Groups that were seen to close.
    pub hibernations: usize,
    /// Closed groups that were seen to open.
    pub wakeups: usize,
    /// Convoys that waited for a scarce processor.
    pub idle_waits: usize,
    /// What the seed drew.
    pub scenario: String,
    /// What clients asked and were told, by file.
    pub histories: Vec<(&'static str, Vec<Record>)>,
    /// How long it lasted, simulated.
    pub simulated: Duration,
    /// How long that took.
    pub took: Duration,
    /// The newest events, for whoever must understand a violation.
    pub last_events: Vec<String>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = if self.violations.is_empty() { "ok" } else { "VIOLATION" };
        let Report { seed, decided, unknown, crashes, hibernations, wakeups, trace, scenario, .. } = self;
        write!(f, "seed {seed}: {decided} decided, {unknown} unknown, {} changes read", self.changes)?;
        if let Some(ap_decided) = self.ap_decided {
            write!(f, ", {ap_decided} decided without a leader")?;
        }
        match super::feed::answered(&self.histories) {
            0 => {}
            answered => write!(f, ", {answered} of watches, caches and aggregates")?,
        }
        write!(f, ", {} resyncs, {crashes} crashes, {hibernations} groups closed and {wakeups} opened", self.resyncs)?;
        if self.idle_waits > 0 {
            write!(f, ", {} convoys", self.idle_waits)?;
        }
        let (simulated, took) = (self.simulated.as_secs(), self.took.as_millis());
        write!(f, ", {simulated} s in {took} ms, trace {trace}: {verdict}\n  drawn: {scenario}")?;
        if self.decided == 0 {
            write!(f, "\n  vacuous: no operation of a client was decided")?;
        }
        if self.ap_decided == Some(0) {
            write!(f, "\n  vacuous: nothing was decided without a leader")?;
        }
        if self.changes == 0 {
            write!(f, "\n  diary: vacuous: no change was read, so nothing is shown of diaries")?;
        }
        self.violations.iter().try_for_each(|violation| write!(f, "\n  {violation}"))
    }
}

#[cfg(test)]
mod tests {
    use super::super::audit::EventTrace;
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn vacuous_run_is_marked() {
        let report = |decided, changes, ap_decided| Report {
            ap_decided,
            seed: 1,
            trace: EventTrace::new(false).hash(),
            violations: Vec::new(),
            decided,
            unknown: 0,
            changes,
            resyncs: 0,
            crashes: 0,
            hibernations: 0,
            wakeups: 0,
            idle_waits: 0,
            scenario: "3 nodes".to_owned(),
            histories: Vec::new(),
            simulated: Duration::ZERO,
            took: Duration::ZERO,
            last_events: Vec::new(),
        };
        assert!(!report(1, 1, None).to_string().contains("vacuous"));
        assert!(!report(1, 1, Some(1)).to_string().contains("vacuous"));
        assert!(report(1, 1, Some(0)).to_string().contains("nothing was decided without a leader"));
        assert!(report(1, 0, None).to_string().contains("diary: vacuous"));
        assert!(report(0, 1, None).to_string().contains("no operation of a client"));
    }
}
