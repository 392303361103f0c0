//! The plan of a CP shard's split, and the record that it leaves in the parent.
//!
//! ```text
//!   parent  [start, end) ── Seal ──▶ sealed: no rows, only its decisions and its changelog
//!                             ├────▶ first child   [start, key)
//!                             └────▶ second child  [key, end)
//! ```
//!
//! No row moves. `docs/internals/splits.md` lists what the children inherit.
//!
//! **Invariant.** One batch ends the parent's claim on the rows and writes the state of both children. For one
//! operator, a shard applies a `Seal` or a `CancelSplit` that finds no seal, never both.

use bytes::Bytes;
use kvorum_api::{LogPosition, OperatorId, PlacementRange, ShardId};

/// The feature version that a shard must have applied before it is sealed. From this version on, its `Configure`
/// records the shard's keyspace, without which the rows of a sealed shard could not be claimed by its children.
pub const SPLIT_VERSION: u32 = 5;

/// A command of a split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SplitCommand {
    /// Hands the shard's range to two children, unless a transaction holds anything.
    Seal(SplitPlan),
    /// Makes sure that no `Seal` of this or an earlier operator is applied, unless one was.
    CancelSplit { operator: OperatorId },
}

/// One of the two shards that a split creates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChildPlan {
    pub shard: ShardId,
    /// Above the parent's.
    pub epoch: u64,
    /// Its first applied position. Its log continues from there.
    pub position: LogPosition,
    /// Its first membership, as the consensus crate encodes it.
    pub membership: Bytes,
}

/// Where a shard splits, and into which shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitPlan {
    pub operator: OperatorId,
    /// The first placement key of the second child.
    pub key: Bytes,
    /// In the order of their ranges.
    pub children: [ChildPlan; 2],
}

impl SplitPlan {
    /// The ranges of the children, given the parent's.
    pub(crate) fn ranges_in(&self, parent: &PlacementRange) -> [PlacementRange; 2] {
        [
            PlacementRange { start: parent.start.clone(), end: Some(self.key.clone()) },
            PlacementRange { start: self.key.clone(), end: parent.end.clone() },
        ]
    }
}

/// The record of a shard that has split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sealed {
    pub plan: SplitPlan,
    /// The log index of the `Seal`.
    pub index: u64,
    /// The seq of the shard's last change; 0 if it had none.
    pub last_seq: u64,
}

impl Sealed {
    #[must_use]
    pub fn children(&self) -> [ShardId; 2] {
        [self.plan.children[0].shard, self.plan.children[1].shard]
    }

    /// The epoch that a router needs to find the children.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.plan.children[0].epoch.max(self.plan.children[1].epoch)
    }
}

/// Why a `Seal` can never be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SplitRefusal {
    #[error("the split was cancelled")]
    Cancelled,
    #[error("the split key is outside the shard or at its start; choose a key inside it")]
    KeyOutside,
    #[error("the children need two new shard ids and an epoch above the parent's")]
    InvalidChildren,
}

/// What a child has still to derive from its rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rebuild {
    /// The first placement key that the expiry index may lack; `None` once it is complete.
    pub(crate) unindexed: Option<Bytes>,
    /// The engine key of the first page that is not counted; `None` once all are.
    pub(crate) uncounted_page: Option<Bytes>,
}

impl Rebuild {
    pub(crate) fn is_done(&self) -> bool {
        self.unindexed.is_none() && self.uncounted_page.is_none()
    }
}
