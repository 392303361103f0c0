//! Recoveries: what was brought back after a majority was lost for good, as rows that one can look at (rule G9).
//!
//! ```text
//!   recovery ── lost nodes
//!            └─ per shard:  source, its replica that survived ──▶ heir, alone in a new group
//!                           nothing survived                  ──▶ heir, which begins empty
//! ```
//!
//! **Invariant.** A replica that is a source lives on in its heir: while the map names the heir, the source is not
//! erased, and the node that holds it gives the heir what it has. Nodes that were once called lost are never let in
//! again.

use super::{METADATA_SHARD, map::ClusterMap};
use kvorum_api::{LogPosition, NodeId, ReplicaId, ShardId, Stamp};
use std::{collections::BTreeSet, fmt};

/// Which recovery: when it was begun, and through which node. Of two, the later one counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecoveryId {
    /// When, by the clock of the node that was asked.
    pub stamp: Stamp,
    /// The node that was asked.
    pub node: NodeId,
}

/// One recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryRow {
    /// Which.
    pub id: RecoveryId,
    /// The nodes that a person called lost for good.
    pub lost: BTreeSet<NodeId>,
    /// Unix milliseconds.
    pub at_ms: u64,
    /// The revision of the map with it: an older copy may be of a history that ended with the lost nodes.
    pub revision: u64,
    /// What was brought back, by shard.
    pub shards: Vec<RecoveredShard>,
}

/// One shard that was brought back; shard 0 is the metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecoveredShard {
    /// Which.
    pub shard: ShardId,
    /// The replica that survived, and its node; `None` = nothing did, and the shard begins empty.
    pub source: Option<(ReplicaId, NodeId)>,
    /// The replica that took it over.
    pub successor: ReplicaId,
    /// The end of the survivor's log: all of it was kept.
    pub last: LogPosition,
    /// Up to here the survivor knew that entries were decided.
    pub committed: u64,
    /// The shard's logged time where the survivor stood, Unix milliseconds.
    pub written_ms: u64,
    /// Voters that the group had.
    pub voters: u32,
    /// How many of them were lost.
    pub lost: u32,
}

impl fmt::Display for RecoveryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{}", self.stamp.0, self.node)
    }
}

impl RecoveryRow {
    /// What became of one shard.
    fn recovered_shard(&self, shard: ShardId) -> Option<&RecoveredShard> {
        let index = self.shards.binary_search_by_key(&shard, |recovered| recovered.shard).ok()?;
        self.shards.get(index)
    }
}

impl ClusterMap {
    /// Nodes that were called lost for good: nobody talks to them any more.
    #[must_use]
    pub fn fenced_nodes(&self) -> BTreeSet<NodeId> {
        self.recoveries.values().flat_map(|row| row.lost.iter().copied()).collect()
    }

    /// The revision before which a copy of the map may be of another history.
    #[must_use]
    pub fn history_start(&self) -> u64 {
        self.recoveries.values().map(|row| row.revision).max().unwrap_or(0)
    }

    /// Whether a replica lives on in an heir that the map names.
    #[must_use]
    pub fn has_successor(&self, shard: ShardId, replica: ReplicaId) -> bool {
        let has_this_source =
            |recovered: &&RecoveredShard| recovered.source.is_some_and(|(source, _)| source == replica);
        let shards = self.recoveries.values().filter_map(|row| row.recovered_shard(shard)).filter(has_this_source);
        shards.into_iter().any(|recovered| self.replicas_of(shard).iter().any(|row| row.replica == recovered.successor))
    }

    /// The shards on a node of which a former replica has an heir there: shard, source, heir. The metadata's is taken
    /// over before any map says so.
    #[must_use]
    pub fn successors_on(&self, node: NodeId) -> Vec<(ShardId, ReplicaId, ReplicaId)> {
        let shards = self.recoveries.values().flat_map(|row| &row.shards);
        let here = shards.filter_map(|recovered| {
            let (source, _) = recovered.source.filter(|(_, on)| *on == node && recovered.shard != METADATA_SHARD)?;
            let is_named = self.replica_on(recovered.shard, node) == Some(recovered.successor);
            is_named.then_some((recovered.shard, source, recovered.successor))
        });
        here.collect()
    }
}
