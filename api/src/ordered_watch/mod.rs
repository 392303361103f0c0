//! Watches in version order: what a shard sends, and the merge that joins the shards' parts into whole transactions.
//!
//! A *commit* is what a shard applies at once: its part of a transaction, an atomic batch, a plain write or an expiry.
//! A stamp is *resolved* once every write up to it has been sent. `docs/internals/watch.md` has the argument.

mod merge;
mod wire;

pub use merge::{Commit, Merge};

use crate::{Stamp, Version};

/// A commit's place in the order. The parts of a transaction have the same; two shards can issue the same version, so
/// the other fields break ties.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct CommitOrder {
    /// The version of its last change.
    pub version: Version,
    pub transaction: Option<Version>,
    /// 0 for a transaction or an expiry, as is `seq`.
    pub shard: u64,
    pub seq: u64,
}

impl CommitOrder {
    /// The place after every write up to `stamp`, and before all others.
    #[must_use]
    pub fn end_of(stamp: Stamp) -> Self {
        let version = Version { stamp: Stamp(stamp.0.saturating_add(1)), ..Version::default() };
        CommitOrder { version, ..CommitOrder::default() }
    }

    /// The largest stamp whose writes all come before this place.
    #[must_use]
    pub fn resolved(&self) -> Stamp {
        Stamp(self.version.stamp.0.saturating_sub(1))
    }
}

/// One commit of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardCommit<T> {
    pub order: CommitOrder,
    /// Its seq, if it is an expiry. An expiry has no version of its own, so its place may differ between replicas.
    pub expiry_seq: Option<u64>,
    pub changes: Vec<T>,
}

/// How far a watch has come in one shard. It is valid on every replica of that shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OrderedPosition {
    /// The writes up to here were delivered.
    pub after: CommitOrder,
    /// Where the watch began. What had expired by then is not reported.
    pub start: Stamp,
    /// No change below this seq is still to come.
    pub next_seq: u64,
    /// The expiries below this seq were delivered, and no others.
    pub expiry_seq: u64,
}

/// The next commits of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OrderedUpdate<T> {
    /// In order; may be empty.
    pub commits: Vec<ShardCommit<T>>,
    /// The position after them.
    pub position: OrderedPosition,
    /// No later update has a write up to this stamp.
    pub resolved: Stamp,
}

/// The fields of an [`OrderedPosition`] that differ between shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardSeqs {
    pub next_seq: u64,
    pub expiry_seq: u64,
}

impl From<&OrderedPosition> for ShardSeqs {
    fn from(position: &OrderedPosition) -> Self {
        ShardSeqs { next_seq: position.next_seq, expiry_seq: position.expiry_seq }
    }
}

/// How far a watch has come in all its shards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MergePosition {
    pub after: CommitOrder,
    pub start: Stamp,
    pub shards: Vec<ShardSeqs>,
}

impl MergePosition {
    /// The earliest start from which shards at these positions deliver every transaction whole.
    #[must_use]
    pub fn of(shards: &[OrderedPosition]) -> Self {
        let after = shards.iter().map(|shard| shard.after).max().unwrap_or_default();
        MergePosition { after, start: after.resolved(), shards: shards.iter().map(ShardSeqs::from).collect() }
    }

    /// The start that follows the rows of a snapshot, which must be younger than this position.
    #[must_use]
    pub fn after_snapshot(self, stamp: Stamp) -> Self {
        MergePosition { after: CommitOrder::end_of(stamp), start: stamp, ..self }
    }

    /// Where one shard continues.
    #[must_use]
    pub fn shard(&self, index: usize) -> OrderedPosition {
        let ShardSeqs { next_seq, expiry_seq } = self.shards[index];
        OrderedPosition { after: self.after, start: self.start, next_seq, expiry_seq }
    }
}
