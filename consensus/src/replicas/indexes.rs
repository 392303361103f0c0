//! Builds and removes the local indexes of this node's CP replicas, as their assignments say. It wakes no group.
//!
//! **Invariant.** One step runs at a time, so a build takes at most one thread and holds up one shard's writes.

use super::{CpReplica, ReplicaRegistry};
use crate::shared::worker::{StepResult, join_failures};
use kvorum_storage::{StorageError, index::Indexing};
use std::{collections::VecDeque, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// How long one round builds before it looks for new and dropped indexes again.
const BUILD_TIME_LIMIT: Duration = Duration::from_millis(500);

/// Passes the indexes of a replica's assignment to its shard.
pub(super) async fn set_indexes(replica: &CpReplica) {
    let assignment = replica.assignment();
    let Some(indexing) = replica.context.indexing.get() else { return };
    if replica.shard.has_indexes(&assignment.indexes) {
        return;
    }
    let shard = replica.shard.clone();
    let indexing = indexing.clone();
    replica.context.env.blocking.run(move || shard.set_indexes(&assignment.indexes, &indexing)).await;
}

impl ReplicaRegistry {
    /// Removes dropped indexes, and builds the others with a step for each shard in turn. A full disk pauses the
    /// builds.
    pub(crate) async fn index_round(&self) -> StepResult {
        let Some(indexing) = self.context.indexing.get() else { return Ok(()) };
        if self.context.health.is_poisoned() {
            return Ok(());
        }
        let mut failures = Vec::new();
        let mut building = VecDeque::new();
        for replica in self.all() {
            set_indexes(&replica).await;
            if replica.shard.has_unused_indexes() {
                let shard = replica.shard.clone();
                let removed = self.context.env.blocking.maintenance().run(move || shard.remove_unused_indexes()).await;
                note_failure(&replica, removed, &mut failures);
            }
            if replica.shard.needs_index_build() {
                building.push_back(replica);
            }
        }
        self.build_in_turn(building, indexing, &mut failures).await;
        join_failures(failures)
    }

    async fn build_in_turn(
        &self,
        mut building: VecDeque<Arc<CpReplica>>,
        indexing: &Indexing,
        failures: &mut Vec<String>,
    ) {
        let until = Instant::now() + BUILD_TIME_LIMIT;
        let rows_max = indexing.step_rows_max;
        while let Some(replica) = building.pop_front() {
            if self.context.health.causes().disk_full.is_some() {
                failures.push("index builds are paused, because the disk is full".to_owned());
                return;
            }
            if Instant::now() >= until {
                self.index_work.notify_one();
                return;
            }
            // After an unsafe recovery, its rows are its successor's.
            if replica.stop_reason().is_some() {
                continue;
            }
            let shard = replica.shard.clone();
            let built = self.context.env.blocking.maintenance().run(move || shard.build_indexes(rows_max)).await;
            if built.is_ok() && replica.shard.needs_index_build() {
                sleep(indexing.step_pause).await;
                building.push_back(replica);
            } else {
                note_failure(&replica, built, failures);
            }
        }
    }
}

fn note_failure(replica: &CpReplica, result: Result<(), StorageError>, failures: &mut Vec<String>) {
    match result {
        Ok(()) | Err(StorageError::Installing) => {}
        Err(error) => failures.push(format!("the indexes of shard {}: {error}", replica.shard_id())),
    }
}
