//! Rebuilds the replicas that have unreadable rows from their peers. They keep their ids, votes and logs.
//!
//! **Invariant.** A replica gives up rows only once it has received their replacement.

mod ap;
mod cp;
mod source;
mod wire;

pub(crate) use source::RowSource;

use super::{CpReplica, ReplicaRegistry};
use crate::{
    metadata::ClusterMap,
    net::peers::CallError,
    shared::{
        config::{METADATA_SHARD, ReplicaRow, ShardConfig},
        context::NodeContext,
    },
};
use kvorum_api::{GroupId, Mode, NodeId, ShardId, backoff::Backoff};
use kvorum_storage::{
    ColumnFamily, StorageError,
    cp_shard::ShardSpec,
    engine::{Integrity, integrity::ColumnRange},
    journal::NODE_GROUP,
    keys,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use thiserror::Error;
use tokio::time::Instant;

/// Between the attempts for one shard, each of which interrupts its replica.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));

#[derive(Debug, Error)]
pub(crate) enum RebuildError {
    #[error("it has no other replica: restore its keyspace from a backup, and purge the damaged one")]
    OnlyReplica,
    #[error("no other replica answers")]
    NoSource,
    #[error("its state is unreadable, so the node must be replaced: {0}")]
    State(StorageError),
    #[error("its log would bring back a deleted key, so the node must be replaced")]
    LostTombstone,
    #[error("node {0}: {1}")]
    Source(NodeId, Box<RebuildError>),
    #[error("the replica is behind the damaged one")]
    Behind,
    #[error("unknown replica")]
    UnknownReplica,
    #[error("unknown transfer")]
    UnknownTransfer,
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// The last attempt for a shard.
struct Attempt {
    failure: Option<RebuildError>,
    backoff: Backoff,
    retry_at: Instant,
}

/// Rebuilds the damaged replicas of a node, one at a time.
#[derive(Default)]
pub(crate) struct Rebuilder {
    attempts: BTreeMap<ShardId, Attempt>,
}

impl Rebuilder {
    /// Makes one attempt for each replica that needs one, and is due. Returns whether any needed one.
    pub(crate) async fn run(
        &mut self,
        registry: &ReplicaRegistry,
        map: &ClusterMap,
        integrity: &Arc<dyn Integrity>,
    ) -> bool {
        let holes_in = |ranges: Vec<ColumnRange>| {
            let integrity = integrity.clone();
            registry.context.env.blocking.run(move || integrity.holes_in(&ranges))
        };
        let mut damaged = Vec::new();
        for replica in registry.all() {
            let has_holes = !holes_in(own_ranges(&replica)).await.is_empty();
            // A pinned replica is without an instance only if that failed to start.
            let has_failed = replica.group().map_or(replica.assignment().is_pinned, |group| group.has_failed());
            if has_holes || has_failed || replica.is_suspended() {
                damaged.push(replica.shard_id());
                self.attempt(replica.shard_id(), cp::rebuild(&replica, has_holes)).await;
            }
        }
        for assignment in registry.assignments(map, Mode::Ap) {
            let config = &assignment.config;
            if let Some(hole) = holes_in(ap_ranges(config)).await.first() {
                damaged.push(config.shard);
                self.attempt(config.shard, ap::restore(registry, config, hole)).await;
                // A large hole takes many.
                self.attempts.retain(|shard, attempt| *shard != config.shard || attempt.failure.is_some());
            }
        }
        self.attempts.retain(|shard, _| damaged.contains(shard));
        !damaged.is_empty()
    }

    async fn attempt(&mut self, shard: ShardId, rebuild: impl Future<Output = Result<(), RebuildError>>) {
        let first = Attempt { failure: None, backoff: BACKOFF, retry_at: Instant::now() };
        let attempt = self.attempts.entry(shard).or_insert(first);
        if Instant::now() < attempt.retry_at {
            return;
        }
        attempt.failure = rebuild.await.err();
        match &attempt.failure {
            // An attempt without a source has interrupted nothing, so the next one need not wait.
            Some(RebuildError::NoSource) => return,
            Some(_) => {}
            None => tracing::info!(%shard, "rebuilt a damaged replica"),
        }
        attempt.retry_at = Instant::now() + attempt.backoff.next_delay();
    }

    /// Why replicas are still damaged.
    pub(crate) fn failures(&self) -> Vec<String> {
        let mut failures = Vec::new();
        for (shard, attempt) in &self.attempts {
            if let Some(error) = &attempt.failure {
                failures.push(format!("shard {shard} cannot be rebuilt: {error}"));
            }
        }
        failures
    }
}

/// The engine's ranges that a replica on this node has, or is about to inherit. `None` if it has data that `map` does
/// not account for, as after a start with an old map.
pub(crate) fn ranges_in_use(registry: &ReplicaRegistry, map: &ClusterMap) -> Option<Vec<ColumnRange>> {
    let mut by_shard = BTreeMap::new();
    for assignment in registry.assignments(map, Mode::Cp) {
        // A new replica has nothing here, and a hole may keep it from opening.
        if assignment.lineage.parent.is_some() {
            by_shard.insert(assignment.config.shard, cp_ranges(&assignment.config, true));
        }
    }
    for assignment in registry.assignments(map, Mode::Ap) {
        by_shard.insert(assignment.config.shard, ap_ranges(&assignment.config));
    }
    for replica in registry.all() {
        // The children of a split have its rows, and their own state, before the journal or the map may know them.
        if replica.shard.sealed().is_some() && !map.was_split(replica.shard_id()) {
            return None;
        }
        by_shard.insert(replica.shard_id(), own_ranges(&replica));
    }
    // The erase of a dropped shard reads its state, so it may be waiting for the salvage.
    for shard in registry.orphans(map).into_iter().map(ShardId::from) {
        if shard != METADATA_SHARD && !map.shards.contains_key(&shard) && !map.was_split(shard) {
            by_shard.entry(shard).or_default();
        }
    }
    let is_known = |group: GroupId| {
        group == NODE_GROUP || by_shard.contains_key(&group.into()) || registry.erased.lock().contains_key(&group)
    };
    if !registry.context.env.journal.groups().into_iter().all(is_known) {
        return None;
    }
    Some(by_shard.into_values().flatten().collect())
}

/// Whether a replica has holes that a member outside `lost` could fill. May block on disk I/O.
pub(crate) fn awaits_rebuild(replica: &CpReplica, lost: &BTreeSet<NodeId>) -> bool {
    let Some(integrity) = replica.context.env.engine.integrity().filter(|it| it.damage().is_some()) else {
        return false;
    };
    let others = other_members(&replica.context, &replica.assignment().config).unwrap_or_default();
    others.iter().any(|row| !lost.contains(&row.node)) && !integrity.holes_in(&own_ranges(replica)).is_empty()
}

fn own_ranges(replica: &CpReplica) -> Vec<ColumnRange> {
    let assignment = replica.assignment();
    cp_ranges(&assignment.config, replica.shard.sealed().is_none() && !assignment.lineage.is_rowless)
}

fn cp_ranges(config: &ShardConfig, has_rows: bool) -> Vec<ColumnRange> {
    let spec = ShardSpec { shard: config.shard, keyspace: config.keyspace };
    keys::shard_ranges(spec, has_rows.then_some(&config.settings.range)).collect()
}

fn ap_ranges(config: &ShardConfig) -> Vec<ColumnRange> {
    let rows = (ColumnFamily::Data, keys::data_range(config.keyspace, &config.settings.range));
    std::iter::once(rows).chain(keys::own_ranges(config.shard)).collect()
}

fn other_members(context: &NodeContext, config: &ShardConfig) -> Result<Vec<ReplicaRow>, RebuildError> {
    let others = config.replicas.iter().filter(|row| row.is_member() && row.node != context.me());
    let others: Vec<ReplicaRow> = others.copied().collect();
    if others.is_empty() { Err(RebuildError::OnlyReplica) } else { Ok(others) }
}
