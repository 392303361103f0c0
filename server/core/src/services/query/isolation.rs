//! Makes a linearizable aggregate show one moment, at no cost where nothing is written.
//!
//! ```text
//!   each shard at its present ─▶ did one apply a write meanwhile? ── no ──▶ the answer
//!                                 └─ yes ─▶ open a snapshot ─▶ each shard at the snapshot ─▶ the answer
//! ```
//!
//! A shard's barrier waits for all that was acknowledged, and for the intents that it has. So if one shard shows a
//! write and another lacks an earlier one, or part of the same transaction, the first reports a write that is younger
//! than the query. A replica that has just started cannot tell. The pass is then repeated at the present, whose
//! receipts name exact positions.
//!
//! A snapshot costs log entries in every shard, so a lookup, which is over sooner, first tries the present again.
//!
//! **Invariant.** A linearizable answer is of one moment, unless the caller has asked for each shard at its own.

use super::{
    QueryFailure,
    access_path::is_lookup,
    coordinator::{self, AggregateResult, Shards},
    shard::{ShardRunner, Task},
};
use crate::error::{Error, Reason};
use kvorum_api::{KeyspaceId, ReadLevel, SnapshotId, proto};
use kvorum_consensus::{
    replicator::CommitAge,
    snapshot::{KeepAlive, Race, SnapshotError, TRANSIENT_KEEP},
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Snapshots that one query tries. Between two of them every shard has answered, so the next is likely to open.
const SNAPSHOT_ATTEMPTS_MAX: u32 = 3;

/// How long the hold of a query outlasts its last renewal. Every write stores an undo row meanwhile. An election may
/// take longer, so further attempts hold for [`TRANSIENT_KEEP`].
const FIRST_KEEP: Duration = Duration::from_secs(1);

/// Passes that are repeated at the present because a replica cannot tell whether it was written, or
/// because the query is a lookup: that is cheaper than opening a snapshot.
pub(super) const PRESENT_REPEATS_MAX: u32 = 2;

/// A keyspace whose last write is older than this is taken to have none running.
const QUIET_AFTER: Duration = Duration::from_secs(1);

/// Keyspaces whose last race a node remembers.
const RACES_MAX: usize = 1_024;

/// What the level of a read holds for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Across shards, because none was written meanwhile.
    Whole,
    /// Across shards, at this snapshot.
    Snapshot(SnapshotId),
    /// For each shard, as the caller or a weaker level asks.
    PerShard,
}

impl Scope {
    /// The snapshot that is read, if any.
    #[must_use]
    pub fn snapshot(&self) -> Option<&SnapshotId> {
        match self {
            Scope::Snapshot(id) => Some(id),
            Scope::Whole | Scope::PerShard => None,
        }
    }

    /// Its label in metrics.
    #[must_use]
    pub fn label(&self) -> &'static str {
        match self {
            Scope::Whole => "whole",
            Scope::Snapshot(_) => "snapshot",
            Scope::PerShard => "per_shard",
        }
    }
}

impl From<Scope> for proto::Scope {
    fn from(scope: Scope) -> Self {
        match scope {
            Scope::Whole => proto::Scope { across_shards: true, ..Default::default() },
            Scope::Snapshot(id) => proto::Scope {
                across_shards: true,
                snapshot: id.to_string(),
                time_ms: id.stamp.ms(),
                ..Default::default()
            },
            Scope::PerShard => proto::Scope::default(),
        }
    }
}

/// Opens snapshots of the keyspace of a query.
pub trait SnapshotSource: Sync {
    /// A transient snapshot of the present, which stays readable until about `keep` after the guard is dropped.
    fn open_snapshot(
        &self,
        keep: Duration,
    ) -> impl Future<Output = Result<(SnapshotId, KeepAlive), SnapshotError>> + Send;
}

/// As [`coordinator::aggregate`], and at a snapshot if a write makes that necessary. `starts_with_snapshot`
/// spares the first pass where that is likely.
///
/// # Errors
/// As [`coordinator::aggregate`]. Also if it needs a snapshot, and that is refused or lost.
pub async fn aggregate(
    runner: &Arc<ShardRunner>,
    shards: &(impl Shards + SnapshotSource),
    task: Task,
    starts_with_snapshot: bool,
) -> Result<(AggregateResult, Scope), QueryFailure> {
    if task.at.is_some() || task.level != ReadLevel::Linearizable {
        let scope = task.at.clone().map_or(Scope::PerShard, Scope::Snapshot);
        return Ok((coordinator::aggregate(runner, shards, task).await?, scope));
    }
    let mut needs_snapshot = starts_with_snapshot && shards.count() > 1 && !is_lookup(&task.plan);
    let mut has_raced = false;
    let mut attempts = 0;
    let mut present_repeats = 0;
    loop {
        let mut refusal = None;
        if needs_snapshot {
            let keep = if attempts == 0 { FIRST_KEEP } else { TRANSIENT_KEEP };
            let error = match shards.open_snapshot(keep).await {
                Ok((id, _keep_alive)) => {
                    match coordinator::aggregate(runner, shards, Task { at: Some(id.clone()), ..task.clone() }).await {
                        Ok(result) => return Ok((result, Scope::Snapshot(id))),
                        Err(QueryFailure::Snapshot(error)) => error,
                        Err(failure) => return Err(failure),
                    }
                }
                Err(error) => Error::from(error),
            };
            attempts += 1;
            if attempts == SNAPSHOT_ATTEMPTS_MAX || matches!(error.reason(), Reason::Malformed | Reason::DiskFull) {
                refusal = Some(QueryFailure::Snapshot(error).with_snapshot_advice());
            }
        }
        // A query that only expected a race may still find none.
        if has_raced && let Some(refusal) = refusal {
            return Err(refusal);
        }
        let result = coordinator::aggregate(runner, shards, task.clone()).await?;
        if result.race == Race::None {
            return Ok((result, Scope::Whole));
        }
        let is_worth_repeating = result.race == Race::Unknown || is_lookup(&task.plan);
        if is_worth_repeating && !needs_snapshot && present_repeats < PRESENT_REPEATS_MAX {
            present_repeats += 1;
            continue;
        }
        if let Some(refusal) = refusal {
            return Err(refusal);
        }
        has_raced = true;
        needs_snapshot = true;
    }
}

/// The keyspaces whose last aggregate on this node ran while a shard was written. Only a guess: a wrong one
/// costs a pass or a snapshot.
#[derive(Debug, Default)]
pub struct RaceCache(Mutex<BTreeMap<KeyspaceId, Instant>>);

impl RaceCache {
    /// Whether the next aggregate will probably need a snapshot. `write_ages` are those of the local replicas.
    pub fn expects_race(&self, keyspace: KeyspaceId, mut write_ages: impl Iterator<Item = CommitAge>) -> bool {
        let raced_at = self.0.lock().get(&keyspace).copied();
        let is_recent = |commit: CommitAge| commit.is_seen && commit.age < QUIET_AFTER;
        raced_at.is_some_and(|at| at.elapsed() < QUIET_AFTER || write_ages.any(is_recent))
    }

    /// Remembers how an aggregate went.
    pub fn remember(&self, keyspace: KeyspaceId, race: Race) {
        let mut races = self.0.lock();
        if races.len() > RACES_MAX {
            races.clear();
        }
        if race == Race::Seen {
            races.insert(keyspace, Instant::now());
        } else {
            races.remove(&keyspace);
        }
    }
}
