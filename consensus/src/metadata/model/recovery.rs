//! Recovery rows: the record of each unsafe recovery after a majority was permanently lost.
//!
//! For each shard, a successor replica starts a new single-member group, with the data of a surviving source replica or
//! empty.
//!
//! **Invariant.** While the map lists a successor, its source is not destroyed, and the source's node hands its data
//! over. Nodes declared lost are never admitted again.

use super::ClusterMap;
use crate::metadata::METADATA_SHARD;
use bytes::Bytes;
use kvorum_api::{LogPosition, Mode, NodeId, ReplicaId, ShardId, Stamp};
use kvorum_storage::{record, txn::TxnId};
use std::{collections::BTreeSet, fmt};

/// Identifies a recovery by its start time and coordinating node. The later of two wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecoveryId {
    /// The start time, by the coordinator's clock.
    pub stamp: Stamp,
    /// The coordinating node.
    pub node: NodeId,
}

/// One recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryRow {
    /// Its id.
    pub id: RecoveryId,
    /// The nodes that an administrator declared permanently lost.
    pub lost: BTreeSet<NodeId>,
    /// Unix milliseconds.
    pub at_ms: u64,
    /// The first map revision that includes it. An older copy may belong to the abandoned history.
    pub revision: u64,
    /// The recovered shards, sorted by id.
    pub shards: Vec<RecoveredShard>,
    /// `None` before feature version 5.
    pub torn: Option<TornTransactions>,
}

/// The transactions that a recovery may have left half applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TornTransactions {
    /// Newest first.
    pub transactions: Vec<TornTransaction>,
    /// How many older ones did not fit.
    pub omitted: u64,
    /// The shards whose changes could not be read far enough back.
    pub unexamined: Vec<ShardId>,
}

/// A transaction that may be half applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTransaction {
    pub id: TxnId,
    /// The first few shards that may have lost their part.
    pub shards: Vec<ShardId>,
    /// Some of the keys that it writes, as far as the survivors know them.
    pub keys: Vec<(ShardId, Bytes)>,
}

record!(TornTransactions { transactions, omitted, unexamined });
record!(TornTransaction { id, shards, keys });

/// One recovered shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecoveredShard {
    /// The shard; 0 is the metadata group.
    pub shard: ShardId,
    /// The surviving replica and its node; `None` if the shard restarts empty.
    pub source: Option<(ReplicaId, NodeId)>,
    /// The replica that took over; 0 if the survivors of an AP shard continue.
    pub successor: ReplicaId,
    /// The end of the survivor's log, all of which was kept.
    pub last: LogPosition,
    /// The survivor's commit index.
    pub committed: u64,
    /// The shard's logged time on the survivor, in Unix milliseconds.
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
    fn recovered_shard(&self, shard: ShardId) -> Option<&RecoveredShard> {
        let index = self.shards.binary_search_by_key(&shard, |recovered| recovered.shard).ok()?;
        self.shards.get(index)
    }
}

impl ClusterMap {
    /// Nodes declared permanently lost. No node communicates with them any more.
    #[must_use]
    pub fn fenced_nodes(&self) -> BTreeSet<NodeId> {
        self.recoveries.values().flat_map(|row| row.lost.iter().copied()).collect()
    }

    /// Whether this is an AP replica on a fenced node. It is removed even without a replacement, because writes at
    /// `all` and tombstone collection would wait for it for ever.
    #[must_use]
    pub fn is_fenced_ap_replica(&self, shard: ShardId, node: NodeId) -> bool {
        self.mode_of(shard) == Mode::Ap && self.recoveries.values().any(|row| row.lost.contains(&node))
    }

    /// The revision before which a copy of the map may belong to an abandoned history.
    #[must_use]
    pub fn history_start(&self) -> u64 {
        self.recoveries.values().map(|row| row.revision).max().unwrap_or(0)
    }

    /// Whether the map lists a successor of this replica.
    #[must_use]
    pub fn has_successor(&self, shard: ShardId, replica: ReplicaId) -> bool {
        let has_this_source =
            |recovered: &&RecoveredShard| recovered.source.is_some_and(|(source, _)| source == replica);
        let shards = self.recoveries.values().filter_map(|row| row.recovered_shard(shard)).filter(has_this_source);
        shards.into_iter().any(|recovered| self.replicas_of(shard).iter().any(|row| row.replica == recovered.successor))
    }

    /// The `(shard, source, successor)` takeovers on a node. Excludes the metadata group, which is taken over before
    /// any map records it.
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
