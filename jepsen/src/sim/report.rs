//! The summary of one simulation run.
//!
//! A run that exercised too little is marked as vacuous.

use super::{
    conversion, expiry, feed,
    rare_states::{LINE_PREFIX, StateCounts},
    snapshot,
    trace::TraceHash,
    txn,
};
use crate::history::{Record, RecordKind};
use std::{fmt, time::Duration};

/// The result of one run.
#[derive(Debug)]
pub struct Report {
    pub seed: u64,
    /// Hash of all events.
    pub trace: TraceHash,
    /// Empty if the run passed.
    pub violations: Vec<String>,
    /// CP operations with a definite result.
    pub decided: usize,
    /// CP operations with an unknown result.
    pub unknown: usize,
    /// AP operations with a definite result; `None` without an AP keyspace.
    pub ap_decided: Option<usize>,
    /// Changes delivered to changelog readers.
    pub changes: usize,
    /// Resyncs of changelog readers.
    pub resyncs: usize,
    /// Power losses.
    pub crashes: usize,
    /// Observed hibernations of replicas.
    pub hibernations: usize,
    /// Observed wake-ups of replicas.
    pub wakeups: usize,
    /// Cross-shard batches that waited for the CPU to become idle.
    pub idle_waits: usize,
    /// Index lookups that found rows and were compared with a scan.
    pub index_lookups: usize,
    /// Shards that were split; `None` if the scenario has no splits.
    pub splits: Option<usize>,
    /// How often each rare state occurred.
    pub reached: StateCounts,
    /// Description of the scenario and the fault schedule.
    pub scenario: String,
    /// Client histories, by file name.
    pub histories: Vec<(&'static str, Vec<Record>)>,
    /// Simulated duration.
    pub simulated: Duration,
    /// Wall-clock duration.
    pub took: Duration,
    /// The last trace events, for debugging a violation.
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
        for (specs, what) in [
            (&feed::SPECS[..], "watches, caches and aggregates"),
            (&txn::SPECS, "transactions and locks"),
            (&snapshot::SPECS, "snapshots"),
            (&feed::consumer::SPECS, "consumers"),
        ] {
            match feed::answered(specs, &self.histories) {
                0 => {}
                answered => write!(f, ", {answered} of {what}")?,
            }
        }
        for (name, what) in [(expiry::FILE, "expiry"), (conversion::REGISTER_FILE, "converted registers")] {
            if let Some((_, history)) = self.histories.iter().find(|(file, _)| *file == name) {
                write!(f, ", {} of {what}", history.iter().filter(|record| record.kind == RecordKind::Ok).count())?;
            }
        }
        write!(f, ", {} resyncs, {crashes} crashes, {hibernations} groups closed and {wakeups} opened", self.resyncs)?;
        if self.idle_waits > 0 {
            write!(f, ", {} cross-shard batches", self.idle_waits)?;
        }
        if self.index_lookups > 0 {
            write!(f, ", {} index lookups", self.index_lookups)?;
        }
        if let Some(splits) = self.splits {
            write!(f, ", {splits} splits")?;
        }
        let simulated = self.simulated.as_secs();
        let took = self.took.as_millis();
        write!(f, ", {simulated} s in {took} ms, trace {trace}: {verdict}\n  drawn: {scenario}")?;
        if !self.reached.is_empty() {
            write!(f, "\n{LINE_PREFIX}{}", self.reached)?;
        }
        if self.decided == 0 {
            write!(f, "\n  vacuous: no operation of a client was decided")?;
        }
        if self.ap_decided == Some(0) {
            write!(f, "\n  vacuous: nothing was decided without a leader")?;
        }
        if self.splits == Some(0) {
            write!(f, "\n  splits: vacuous: no shard was split")?;
        }
        if self.changes == 0 {
            write!(f, "\n  changelog: vacuous: no change was read, so changelogs were not checked")?;
        }
        self.violations.iter().try_for_each(|violation| write!(f, "\n  {violation}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::trace::EventTrace;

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
            index_lookups: 0,
            splits: None,
            reached: StateCounts::default(),
            scenario: "3 nodes".to_owned(),
            histories: Vec::new(),
            simulated: Duration::ZERO,
            took: Duration::ZERO,
            last_events: Vec::new(),
        };
        assert!(!report(1, 1, None).to_string().contains("vacuous"));
        assert!(!report(1, 1, Some(1)).to_string().contains("vacuous"));
        assert!(report(1, 1, Some(0)).to_string().contains("nothing was decided without a leader"));
        assert!(report(1, 0, None).to_string().contains("changelog: vacuous"));
        assert!(report(0, 1, None).to_string().contains("no operation of a client"));
    }
}
