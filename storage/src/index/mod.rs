//! Local secondary indexes: their definition, and the trait through which the server extracts a row's term.
//!
//! A *term* is the canonical bytes of one field's value. Each CP replica maps a keyed hash of the term to the keys that
//! have it, in rows of its own. [`crate::cp_shard`] builds, maintains and reads them.
//!
//! **Invariant.** Nothing of an index is replicated or enters the rolling hash, so two builds may extract differently.

pub(crate) mod state;

use crate::record;
use std::{sync::Arc, time::Duration};
use thiserror::Error;

/// The term of every value of another type, and of every large hash, whose fields are not in its row. A lookup that
/// must not miss those adds it to its terms. No extractor may give it.
pub const OTHER_TERM: &[u8] = &[0xff];

/// An index, as the cluster map defines it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndexSpec {
    /// An index that is dropped and created again gets a new one.
    pub id: u64,
    /// The column name of a JSON field.
    pub field: String,
    /// The name of the type of the values that have a term.
    pub kind: String,
}

record!(IndexSpec { id, field, kind });

/// What a value has in the indexed field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extracted {
    /// A value of the index's type.
    Term,
    /// Any other value. It is listed under [`OTHER_TERM`].
    OtherType,
    /// Null, or no such field.
    Absent,
}

/// Finds the term of one index in values. The result must depend on the value alone.
pub trait TermExtractor: Send {
    /// Appends the term of `value`, if it has one, to the empty `term`.
    fn extract(&mut self, value: &[u8], term: &mut Vec<u8>) -> Extracted;
}

/// Makes the extractor of an index; `None` if this build does not know its type.
pub type NewExtractor = Arc<dyn Fn(&IndexSpec) -> Option<Box<dyn TermExtractor>> + Send + Sync>;

/// What a node needs to keep indexes.
#[derive(Clone)]
pub struct Indexing {
    pub new_extractor: NewExtractor,
    /// Must change whenever an extractor gives another result for some value. Stored indexes are then built again.
    pub extractor_version: u32,
    /// Random. The hash keys of new indexes are derived from it.
    pub secret: u128,
    /// The most rows that one step of a backfill reads. The shard's writes wait for a step.
    pub step_rows_max: usize,
    /// The pause between two steps.
    pub step_pause: Duration,
}

/// Why an index does not serve a read, which then scans. The message follows the name of the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum IndexRefusal {
    #[error("is not built yet on this replica")]
    NotBuilt,
    #[error("does not serve a snapshot after so many writes")]
    ManyChanges,
    #[error("does not serve a snapshot from before the shard's split")]
    BeforeSplit,
}

/// The rows of a replica that an index covers, including expired ones that are not removed yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IndexCounts {
    pub rows: u64,
    /// Those with a term.
    pub indexed: u64,
    /// Those with a value of another type.
    pub other_type: u64,
}

record!(IndexCounts { rows, indexed, other_type });

/// How far one replica has built an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexProgress {
    pub id: u64,
    pub is_ready: bool,
    pub counts: IndexCounts,
}

record!(IndexProgress { id, is_ready, counts });
