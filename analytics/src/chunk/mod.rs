//! Columnar chunk: an immutable block of up to 65,536 rows.
//!
//! ```text
//!   chunk ─┬─ column origin    dictionary │ codes     │ validity │ zone
//!          ├─ column distance  base       │ numbers   │          │ zone
//!          └─ deleted: one bit a row, or none
//!
//!   builder ──seal──▶ Chunk ──codec──▶ bytes with a version and a checksum
//! ```
//!
//! **Invariant.** A sealed chunk never changes: deleting a row creates a new chunk that shares the columns. Its memory
//! layout is the same on the CPU and the GPU.

mod builder;
mod codec;
mod column;
mod dictionary;
mod encode;
pub mod packed;
mod selection;

pub use crate::cell::Cell;
pub use builder::Builder;
pub use codec::{DecodeError, decode_chunk, encode_chunk, read_chunks, write_chunks};
pub use column::{Column, Encoding, ZoneMap};
pub use dictionary::Dictionary;
pub use packed::{Lanes, Packed};
pub use selection::Selection;
pub(crate) use selection::set_bits;

use std::sync::Arc;

/// A sealed chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    id: u64,
    rows: usize,
    columns: Arc<[Column]>,
    deleted: Option<Arc<Selection>>,
}

impl Chunk {
    /// A chunk of columns of the same length.
    ///
    /// # Panics
    /// If their lengths differ.
    #[must_use]
    pub fn new(id: u64, rows: usize, columns: Vec<Column>) -> Chunk {
        assert!(columns.iter().all(|column| column.rows() == rows), "columns of one chunk have the same rows");
        Chunk { id, rows, columns: columns.into(), deleted: None }
    }

    /// The chunk's id within its store.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The number of rows, including deleted ones.
    #[must_use]
    pub fn rows(&self) -> usize {
        self.rows
    }

    /// The number of rows that are not deleted.
    #[must_use]
    pub fn rows_alive(&self) -> usize {
        self.rows - self.deleted.as_ref().map_or(0, |deleted| deleted.count() as usize)
    }

    /// The columns, in the order of the schema.
    #[must_use]
    pub fn columns(&self) -> &[Column] {
        &self.columns
    }

    /// The allocation of the delete bitmap. A GPU finds its copy of the bitmap by it.
    #[cfg(feature = "gpu")]
    pub(crate) fn shared_deleted(&self) -> Option<&Arc<Selection>> {
        self.deleted.as_ref()
    }

    /// Which rows are deleted; `None` = none.
    #[must_use]
    pub fn deleted(&self) -> Option<&Selection> {
        self.deleted.as_deref()
    }

    /// Returns a copy with `row` marked deleted; `None` if it already is.
    ///
    /// # Panics
    /// If there is no such row.
    #[must_use]
    pub fn without(&self, row: usize) -> Option<Chunk> {
        let mut deleted = self.deleted.as_deref().cloned().unwrap_or_else(|| Selection::none(self.rows));
        if deleted.contains(row) {
            return None;
        }
        deleted.insert(row);
        Some(Chunk { deleted: Some(Arc::new(deleted)), ..self.clone() })
    }

    /// Replaces the delete bitmap.
    ///
    /// # Panics
    /// If the bitmap has a different number of rows.
    #[must_use]
    pub fn with_deleted(self, deleted: Option<Arc<Selection>>) -> Chunk {
        assert!(deleted.as_ref().is_none_or(|deleted| deleted.rows() == self.rows), "expected one bit per row");
        Chunk { deleted, ..self }
    }

    /// Memory used, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.columns.iter().map(Column::bytes).sum::<usize>()
            + self.deleted.as_ref().map_or(0, |deleted| deleted.words().len() * 8)
    }
}
