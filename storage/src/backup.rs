//! The commands with which a backup marks a moment in a CP shard, and a restore or a conversion loads rows into one.

use crate::{cp_shard::Row, entry::Entry, fence::Fence, pages::StoredPage};
use bytes::Bytes;
use kvorum_api::{ShardId, Stamp};

/// A command of a backup, a restore or a conversion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupCommand {
    /// Every version assigned or prepared after it is in a later millisecond than those before it.
    Barrier,
    /// Stores the rows whose keys are absent, with their versions.
    Load { rows: Vec<Row> },
    /// Stores the pages whose rows are loaded and have their generation.
    LoadPages { pages: Vec<StoredPage> },
    /// Replaces and deletes rows. The outcome is `Copied`, or `Aborted` if the batch is stale.
    Copy { batch: CopyBatch },
    /// Raises the shard's fence, and makes every later version higher than `floor`.
    Fence { fence: Fence, floor: Stamp },
}

impl BackupCommand {
    /// Whether it stores rows or pages.
    #[must_use]
    pub fn is_load(&self) -> bool {
        !matches!(self, BackupCommand::Barrier | BackupCommand::Fence { .. })
    }
}

/// The current rows of some keys of one source shard, for one shard of a conversion's target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyBatch {
    pub source: ShardId,
    /// The epoch of the source replica's fence. The batch is stale if the target's is higher.
    pub epoch: u64,
    /// A recent stamp. The batch is stale after one of the same source with a higher sequence.
    pub sequence: u64,
    pub rows: Vec<CopiedRow>,
    /// Applied after the rows, if their row has their generation. An empty page is removed.
    pub pages: Vec<StoredPage>,
}

/// What one key of a conversion's target must hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopiedRow {
    /// The placement key in the target.
    pub key: Bytes,
    /// `None` deletes the row.
    pub entry: Option<Entry>,
    /// Only its changed pages are sent, so it is skipped and reported unless the stored row has its generation.
    pub needs_root: bool,
}
