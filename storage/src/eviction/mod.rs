//! How a leader chooses the least used rows of a bounded shard. `docs/internals/bounds.md` has the whole mechanism.
//!
//! **Invariant.** All of this is a hint in one node's memory. Apply depends only on the logged [`Victim`]s, and checks
//! each of them.

mod use_table;
mod walk;

use crate::record;
use bytes::Bytes;
use kvorum_api::Version;
pub use use_table::UseTable;
pub use walk::{ColdRows, Page, Walk};

/// A row to evict, unless it has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Victim {
    /// Its placement key.
    pub key: Bytes,
    pub version: Version,
}

record!(Victim { key, version });
