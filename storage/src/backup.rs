//! The commands with which a backup marks a moment in a CP shard, and a restore loads rows into one.

use crate::{cp_shard::Row, pages::StoredPage};

/// A command of a backup or a restore. Needs feature version 4.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupCommand {
    /// Every version assigned or prepared after it is in a later millisecond than those before it.
    Barrier,
    /// Stores the rows whose keys are absent, with their versions.
    Load { rows: Vec<Row> },
    /// Stores the pages whose rows are loaded and have their generation. Needs feature version 5.
    LoadPages { pages: Vec<StoredPage> },
}
