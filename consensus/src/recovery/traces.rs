//! Collects what a surviving node knows of recent transactions: from each replica's changelog, its lock table and the
//! end of its log.
//!
//! **Invariant.** The work and the reply are bounded. Each replica says how far back its traces are complete.

use crate::cp::storage::force_new_group::visit_unapplied_proposals;
use bytes::Bytes;
use kvorum_api::ShardId;
use kvorum_storage::{
    Command, CpShard, Journal, StorageError, record,
    txn::{Part, PendingState, Step, Table, TxnCommand, TxnId},
};
use std::{collections::BTreeMap, ops::ControlFlow};

/// Changes that a node reads, and transactions that it reports from them.
const CHANGES_MAX: usize = 200_000;
const TRACES_MAX: usize = 10_000;

/// Keys that are reported of one transaction in one shard, and how much of each.
const KEYS_MAX: usize = 4;
const KEY_BYTES_MAX: usize = 128;

/// The time of a transaction that a shard has not finished: it counts however old it is.
pub(super) const UNFINISHED_MS: u64 = u64::MAX;

/// The logged times to examine, in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Window {
    pub(super) from_ms: u64,
    pub(super) to_ms: u64,
}

/// One shard's part of a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Trace {
    /// When it was logged here, or [`UNFINISHED_MS`].
    pub(super) time_ms: u64,
    /// Whether it is prepared here, and still needs the decision.
    pub(super) is_in_doubt: bool,
    pub(super) primary: Option<ShardId>,
    /// Some of the placement keys that it writes.
    pub(super) keys: Vec<Bytes>,
}

/// The traces in one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ReplicaTraces {
    pub(super) shard: ShardId,
    /// The replica has every write that was acknowledged before this time; 0 = unknown.
    pub(super) fresh_ms: u64,
    /// The traces are complete from this time on.
    pub(super) complete_from_ms: u64,
    pub(super) traces: Vec<(TxnId, Trace)>,
}

record!(Window { from_ms, to_ms });
record!(Trace { time_ms, is_in_doubt, primary, keys });
record!(ReplicaTraces { shard, fresh_ms, complete_from_ms, traces });

impl Trace {
    fn add_key(&mut self, key: &[u8]) {
        let key = &key[..key.len().min(KEY_BYTES_MAX)];
        if self.keys.len() < KEYS_MAX && self.keys.iter().all(|known| known != key) {
            self.keys.push(Bytes::copy_from_slice(key));
        }
    }

    fn add_writes(&mut self, part: &Part) {
        for (_, step) in &part.steps {
            match step {
                Step::Write(Table::Data, operation) => self.add_key(operation.key()),
                Step::PutCollection(put) => self.add_key(&put.key),
                Step::SpliceCollection(splice) => self.add_key(&splice.key),
                _ => {}
            }
        }
    }
}

/// Shares one node's limits among its replicas.
pub(super) struct Collector<'a> {
    journal: &'a dyn Journal,
    window: Window,
    replicas_left: usize,
    changes_left: usize,
    traces_left: usize,
}

impl<'a> Collector<'a> {
    pub(super) fn new(journal: &'a dyn Journal, window: Window, replicas: usize) -> Self {
        Collector { journal, window, replicas_left: replicas, changes_left: CHANGES_MAX, traces_left: TRACES_MAX }
    }

    /// May block on disk I/O.
    pub(super) fn collect(&mut self, store: &CpShard, fresh_ms: u64) -> Result<ReplicaTraces, StorageError> {
        let shard = store.spec().shard;
        // Taken first, so that an entry that is applied meanwhile is seen twice and not missed.
        let applied = store.state().applied.position;
        let mut traces = BTreeMap::new();
        let complete_from_ms = self.read_changelog(store, &mut traces)?;
        read_lock_table(store, &mut traces);
        visit_unapplied_proposals(self.journal, store, applied, |proposal| {
            for command in &proposal.commands {
                if let Command::Txn(command) = command {
                    read_command(shard, proposal.time_ms, command, &mut traces);
                }
            }
        })?;
        Ok(ReplicaTraces { shard, fresh_ms, complete_from_ms, traces: traces.into_iter().collect() })
    }

    fn read_changelog(&mut self, store: &CpShard, traces: &mut BTreeMap<TxnId, Trace>) -> Result<u64, StorageError> {
        let changes_max = self.changes_left / self.replicas_left.max(1);
        let traces_max = self.traces_left / self.replicas_left.max(1);
        let mut changes = 0;
        let complete_from_ms = store.visit_changes_backwards(self.window.from_ms..=self.window.to_ms, |change| {
            if changes == changes_max || traces.len() == traces_max {
                return ControlFlow::Break(());
            }
            changes += 1;
            if let Some(id) = change.transaction {
                let trace = traces.entry(id).or_default();
                trace.time_ms = change.time_ms;
                // Only the primary's changes carry the request.
                trace.primary = change.request.map(|_| store.spec().shard);
                trace.add_key(&change.key);
            }
            ControlFlow::Continue(())
        })?;
        self.replicas_left = self.replicas_left.saturating_sub(1);
        self.changes_left -= changes;
        self.traces_left -= traces.len();
        Ok(complete_from_ms)
    }
}

fn read_lock_table(store: &CpShard, traces: &mut BTreeMap<TxnId, Trace>) {
    for pending in store.pending_transactions() {
        let keys = store.intent_keys(pending.id);
        let (primary, is_in_doubt) = match pending.state {
            PendingState::Prepared { primary } if !keys.is_empty() => (primary, true),
            PendingState::Committed { .. } => (store.spec().shard, false),
            PendingState::Prepared { .. } | PendingState::Reserved => continue,
        };
        let trace = traces.entry(pending.id).or_default();
        trace.time_ms = UNFINISHED_MS;
        trace.is_in_doubt = is_in_doubt;
        trace.primary = Some(primary);
        for key in keys.iter() {
            trace.add_key(key);
        }
    }
}

/// Takes a command that is not applied yet for a success, which can only add a suspect.
fn read_command(shard: ShardId, time_ms: u64, command: &TxnCommand, traces: &mut BTreeMap<TxnId, Trace>) {
    match command {
        TxnCommand::Prepare { id, primary, part } if part.writes() => {
            let mut trace =
                Trace { time_ms: UNFINISHED_MS, is_in_doubt: true, primary: Some(*primary), keys: Vec::new() };
            trace.add_writes(part);
            traces.insert(*id, trace);
        }
        TxnCommand::Commit(commit) if !commit.participants.is_empty() => {
            let mut trace = Trace { time_ms, is_in_doubt: false, primary: Some(shard), keys: Vec::new() };
            trace.add_writes(&commit.part);
            traces.insert(commit.id, trace);
        }
        TxnCommand::Resolve { id, commit } if traces.get(id).is_some_and(|trace| trace.is_in_doubt) => {
            if let Some(trace) = traces.remove(id)
                && commit.is_some()
            {
                traces.insert(*id, Trace { time_ms, is_in_doubt: false, ..trace });
            }
        }
        _ => {}
    }
}
