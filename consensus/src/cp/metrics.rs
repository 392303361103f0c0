//! Metrics of the Raft groups. None has labels.

use kvorum_storage::{
    Outcome,
    txn::{Cause, TxnOutcome},
};
use metrics::counter;

/// A log entry with `commands` commands was proposed.
pub(crate) fn proposed(commands: usize) {
    counter!("kv_consensus_proposals_total").increment(1);
    counter!("kv_consensus_commands_total").increment(commands as u64);
}

/// A command that was proposed here had this outcome.
pub(crate) fn evaluated(outcome: &Outcome) {
    let is_out_of_memory = match outcome {
        Outcome::OutOfMemory => true,
        Outcome::Txn(outcome) => failure_cause(outcome) == Some(Cause::OutOfMemory),
        _ => false,
    };
    if is_out_of_memory {
        counter!("kv_consensus_out_of_memory_total").increment(1);
    }
}

fn failure_cause(outcome: &TxnOutcome) -> Option<Cause> {
    let verdict = match outcome {
        TxnOutcome::Prepared { verdict, .. } => verdict,
        TxnOutcome::Finished(finished) => &finished.verdict,
        _ => return None,
    };
    verdict.as_ref().err().map(|failure| failure.cause)
}

/// Counts one batch of proposals of several shards that were held back and are now sent together.
pub(crate) fn batch_released() {
    counter!("kv_consensus_cross_shard_batches_total").increment(1);
}

/// A ReadIndex round started for `readers` reads.
pub(crate) fn read_round(readers: usize) {
    counter!("kv_consensus_read_rounds_total").increment(1);
    counter!("kv_consensus_round_reads_total").increment(readers as u64);
}

/// Entries were applied as one batch.
pub(crate) fn applied(entries: usize) {
    counter!("kv_consensus_apply_batches_total").increment(1);
    counter!("kv_consensus_applied_entries_total").increment(entries as u64);
}

/// A snapshot was sent to a follower and installed there.
pub(crate) fn snapshot_sent() {
    counter!("kv_consensus_snapshots_sent_total").increment(1);
}

/// A snapshot was installed here.
pub(crate) fn snapshot_installed() {
    counter!("kv_consensus_snapshots_installed_total").increment(1);
}

/// The consistency check found a diverged replica.
pub(crate) fn difference_found() {
    counter!("kv_consensus_hash_mismatches_total").increment(1);
}

/// Leadership was transferred to the replica named in the cluster map, or away from a degraded node.
pub(crate) fn leader_transferred() {
    counter!("kv_consensus_leaders_moved_total").increment(1);
}

/// This replica became leader.
pub(crate) fn election_won() {
    counter!("kv_consensus_elections_won_total").increment(1);
}
