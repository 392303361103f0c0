//! Splits in the map: their commands, the record that each leaves, and the lineage of shards.
//!
//! ```text
//!              Begin            seal reported      ShardsReady      RemoveParent
//!   parent     Ready            Retired            Retired          only its SplitRow
//!   children   Pending          Starting           Ready            Ready
//! ```
//!
//! **Invariant.** A shard id names one range for ever. One change of the map retires a parent and starts both children.

use super::{
    ClusterMap, Row, RowEdit, ShardRow, ShardStage,
    operator::{OperatorRow, OperatorState, Origin},
};
use crate::metadata::shares;
use bytes::Bytes;
use kvorum_api::{KeyspaceId, NodeId, PlacementRange, ReplicaId, ShardId};
use kvorum_storage::{record, tagged};

/// A split that has happened. It outlives the parent's row, because cursors, tokens and backups still name the parent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitRow {
    /// The shard that was split.
    pub shard: ShardId,
    pub keyspace: KeyspaceId,
    /// The range that it had.
    pub range: PlacementRange,
    /// Its incarnation when it was sealed.
    pub incarnation: u32,
    /// The shard that it was split from.
    pub parent: Option<ShardId>,
    /// The lower half, then the upper one.
    pub children: [ShardId; 2],
    /// When the seal was recorded, in Unix milliseconds; 0 in [`ClusterMap::after_seal`].
    pub sealed_ms: u64,
    /// A replica of the retired shard with at least this id was added after the seal, and never had its rows.
    pub next_replica: ReplicaId,
}

/// Asks for a split of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitRequest {
    pub shard: ShardId,
    /// The first placement key of the upper half. `None` is the middle of a hash shard.
    pub at: Option<Bytes>,
    pub origin: Origin,
    /// A human-readable reason.
    pub cause: String,
}

/// A split as its sealed parent recorded it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostSplit {
    pub shard: ShardId,
    /// The first placement key of the upper half.
    pub at: Bytes,
    /// The lower and the upper half, each with its initial members.
    pub children: Vec<(ShardId, Vec<(ReplicaId, NodeId)>)>,
}

/// A change of the map that concerns splits. All but `Begin` are idempotent.
///
/// A seal or a cancellation is reported as the result of the operator, and started children with `ShardsReady`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SplitCommand {
    /// Gives the nodes notice that the keyspace may split.
    Allow(KeyspaceId),
    /// Records that every node with a replica of the keyspace has the notice that was given at this serial.
    Confirm { keyspace: KeyspaceId, serial: u64 },
    /// Creates the operator and both children.
    Begin(SplitRequest),
    /// Removes a retired shard that has nothing left to answer for.
    RemoveParent(ShardId),
    /// Records a split again that an unsafe recovery of the metadata has lost.
    Restore(LostSplit),
}

record!(LostSplit { shard, at, children });
record!(SplitRequest { shard, at, origin, cause });
tagged!(SplitCommand {
    1 => Allow { 0: keyspace },
    2 => Confirm { keyspace, serial },
    3 => Begin { 0: request },
    4 => RemoveParent { 0: shard },
    5 => Restore { 0: split },
});

impl ShardRow {
    /// Whether requests for its range are routed to it.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        matches!(self.stage, ShardStage::Creating | ShardStage::Starting | ShardStage::Ready)
    }
}

impl ClusterMap {
    /// The shards of all keyspaces, without pending children and retired parents.
    pub fn serving_shards(&self) -> impl Iterator<Item = &ShardRow> + Clone {
        self.shards.values().filter(|row| row.is_serving())
    }

    /// Whether the shard was retired by a split, even if its row has been removed since.
    #[must_use]
    pub fn was_split(&self, shard: ShardId) -> bool {
        self.splits.contains_key(&shard)
    }

    /// Whether a shard of the keyspace has been split, or is being split.
    #[must_use]
    pub fn has_splits(&self, keyspace: KeyspaceId) -> bool {
        self.shards.values().any(|row| row.keyspace == keyspace && row.parent.is_some())
    }

    /// The keyspace and range of a shard, also of a retired one that has been removed.
    #[must_use]
    pub fn extent_of(&self, shard: ShardId) -> Option<(KeyspaceId, &PlacementRange)> {
        match self.shards.get(&shard) {
            Some(row) => Some((row.keyspace, &row.range)),
            None => self.splits.get(&shard).map(|split| (split.keyspace, &split.range)),
        }
    }

    /// Whether the map has allocated this id and knows nothing of it: the shard was purged, or its id was skipped by an
    /// unsafe recovery.
    #[must_use]
    pub fn has_forgotten(&self, shard: ShardId) -> bool {
        shard < self.counters.next_shard && self.extent_of(shard).is_none()
    }

    /// The shard that this one was split from.
    #[must_use]
    pub fn parent_of(&self, shard: ShardId) -> Option<ShardId> {
        match self.shards.get(&shard) {
            Some(row) => row.parent,
            None => self.splits.get(&shard)?.parent,
        }
    }

    /// Every shard that this one descends from, the nearest first.
    #[must_use]
    pub fn ancestors_of(&self, shard: ShardId) -> Vec<ShardId> {
        std::iter::successors(self.parent_of(shard), |ancestor| self.parent_of(*ancestor)).collect()
    }

    /// The ancestors that are retired and still have a row, the oldest first.
    #[must_use]
    pub fn retired_ancestors(&self, shard: ShardId) -> Vec<&ShardRow> {
        let rows = self.ancestors_of(shard).into_iter().rev().filter_map(|ancestor| self.shards.get(&ancestor));
        rows.filter(|row| row.stage == ShardStage::Retired).collect()
    }

    /// The shards that serve this one's range now, in placement order. None for an unknown or pending shard.
    #[must_use]
    pub fn serving_descendants(&self, shard: ShardId) -> Vec<&ShardRow> {
        let mut serving = Vec::new();
        let mut unvisited = vec![shard];
        while let Some(next) = unvisited.pop() {
            if let Some(split) = self.splits.get(&next) {
                unvisited.extend(split.children.iter().rev());
            } else if let Some(row) = self.shards.get(&next).filter(|row| row.is_serving()) {
                serving.push(row);
            }
        }
        serving
    }

    /// The lower and the upper half of a split that is planned, and not yet reported as sealed.
    #[must_use]
    pub fn pending_children(&self, parent: ShardId) -> Option<[&ShardRow; 2]> {
        let [low, high] = self.shards.get(&parent).filter(|row| row.is_serving())?.children?;
        Some([self.shards.get(&low)?, self.shards.get(&high)?])
    }

    /// Whether the shard is retired, and its children no longer need its log to start.
    #[must_use]
    pub fn has_ready_children(&self, parent: ShardId) -> bool {
        let is_starting = |child| self.shards.get(child).is_some_and(|row| row.stage == ShardStage::Starting);
        self.splits.get(&parent).is_some_and(|split| !split.children.iter().any(is_starting))
    }

    /// This map as it will be once the seal of `parent` is reported, but at the same revision. `None` unless a split of
    /// it is planned.
    #[must_use]
    pub fn after_seal(&self, parent: ShardId) -> Option<ClusterMap> {
        let rows = self.rows_after_seal(parent, 0)?;
        let mut map = self.clone();
        for row in rows {
            map.apply(RowEdit::Put(row));
        }
        Some(map)
    }

    /// The rows that the seal of `parent` changes.
    pub(in crate::metadata) fn rows_after_seal(&self, parent: ShardId, now_ms: u64) -> Option<Vec<Row>> {
        let [low, high] = self.pending_children(parent)?;
        let row = self.shards.get(&parent)?;
        let split = SplitRow {
            shard: parent,
            keyspace: row.keyspace,
            range: row.range.clone(),
            incarnation: row.incarnation,
            parent: row.parent,
            children: [low.shard, high.shard],
            sealed_ms: now_ms,
            next_replica: self.counters.next_replica,
        };
        let mut rows = vec![
            Row::Split(split),
            Row::Shard(ShardRow { stage: ShardStage::Retired, ..row.clone() }),
            Row::Shard(ShardRow { stage: ShardStage::Starting, ..low.clone() }),
            Row::Shard(ShardRow { stage: ShardStage::Starting, ..high.clone() }),
        ];
        if let Some(operator) = self.operator_of(parent) {
            rows.push(Row::Operator(OperatorRow { state: OperatorState::Done, ended_ms: now_ms, ..operator.clone() }));
        }
        if let Some(keyspace) = self.keyspaces.get(&row.keyspace) {
            let changed = shares::pass_on(self, keyspace, row);
            if changed != *keyspace {
                rows.push(Row::Keyspace(changed));
            }
        }
        Some(rows)
    }
}
