//! Named states that few runs reach, and how often a run or a campaign reached each.
//!
//! A check proves nothing about a state that never occurs, so a large campaign that misses one is vacuous.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, fmt};

/// Begins the line of a run's report that lists its states.
pub const LINE_PREFIX: &str = "  reached: ";

/// A state in which bugs hide. Reports spell it in kebab case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RareState {
    /// A leader got the reply to an append after its successor had committed.
    ReplyToDeposedLeader,
    /// A linearizable read was open on a leader after its successor had committed.
    ReadOnDeposedLeader,
    /// A reply was in time only because its lane's backlog had extended the timeout.
    ReplyInExtendedTimeout,
    /// A read was served on a lease, with no new answer of a majority.
    LeaseRead,
    /// A shard committed in a new term while the faults stayed.
    ElectionUnderLastingFault,
    /// The same, while every sync took over a second.
    ElectionWithSlowDisks,
    /// The same, while a node was short of disk space.
    ElectionBesideLowDisk,
    /// The target of a leader transfer was checked.
    LeaderTransfer,
    /// A leader was seen with two voter sets.
    JointConsensus,
    /// A replica installed a snapshot.
    SnapshotInstall,
    /// The power failed while a snapshot was being installed.
    PowerLossInInstall,
    /// A replica ingested a run of rows as a table file.
    IngestedRun,
    /// The power failed after that, and before the next flush.
    PowerLossAfterIngestion,
    /// A node returned with a shard that had split meanwhile.
    MissedSplit,
    /// A cross-shard batch waited for the CPU.
    CrossShardBatch,
    /// A changelog reader had to scan again.
    ChangelogResync,
    /// A cluster was recovered from a minority of its nodes.
    UnsafeRecovery,
    /// A survivor lost power during an unsafe recovery.
    InterruptedRecovery,
    /// Rows of a replica became unreadable.
    DamagedRows,
    /// An AP replica was replaced while its node did not answer.
    DepartedReplica,
    /// A conversion changed only the shards of a keyspace.
    Resharding,
    /// A CP keyspace became AP.
    ConversionToAp,
    /// An AP keyspace became CP.
    ConversionToCp,
    /// The pause of a conversion ended without a swap.
    ResumedConversion,
    /// A conversion ended without a swap.
    CancelledConversion,
    /// A retry after a swap got its outcome from an old shard.
    RecalledWrite,
}

impl fmt::Display for RareState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no variant is skipped").get_name())
    }
}

/// Counts by the name of a state: of occurrences in one run, or of seeds in several.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateCounts(BTreeMap<String, u64>);

impl StateCounts {
    pub fn add(&mut self, state: RareState, count: u64) {
        if count > 0 {
            *self.0.entry(state.to_string()).or_default() += count;
        }
    }

    /// Counts one seed for each state in its printed report.
    pub fn add_report(&mut self, report: &str) {
        let Some(line) = report.lines().find_map(|line| line.strip_prefix(LINE_PREFIX)) else { return };
        for (name, _) in line.split(", ").filter_map(|entry| entry.split_once(' ')) {
            *self.0.entry(name.to_owned()).or_default() += 1;
        }
    }

    pub fn merge(&mut self, other: &StateCounts) {
        for (name, count) in &other.0 {
            *self.0.entry(name.clone()).or_default() += count;
        }
    }

    #[must_use]
    pub fn of(&self, state: RareState) -> u64 {
        self.0.get(&state.to_string()).copied().unwrap_or(0)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The names of the states that were never reached.
    #[must_use]
    pub fn missing(&self) -> Vec<String> {
        RareState::value_variants().iter().filter(|state| self.of(**state) == 0).map(RareState::to_string).collect()
    }
}

impl fmt::Display for StateCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries: Vec<String> = self.0.iter().map(|(name, count)| format!("{name} {count}")).collect();
        f.write_str(&entries.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_report_counts_once_for_each_of_its_states() {
        let mut run = StateCounts::default();
        run.add(RareState::LeaseRead, 40);
        run.add(RareState::MissedSplit, 2);
        run.add(RareState::UnsafeRecovery, 0);
        let mut seeds = StateCounts::default();
        seeds.add_report(&format!("seed 1: ok\n{LINE_PREFIX}{run}\n"));
        assert_eq!(seeds.to_string(), "lease-read 1, missed-split 1");
        assert!(seeds.missing().contains(&"unsafe-recovery".to_owned()));
    }
}
