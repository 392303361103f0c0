//! The terms whose index rows may still be in the write buffer.
//!
//! The buffer has no order, so a range read must first write it back, for all shards of the node. A lookup of a term
//! that is not listed here skips that.
//!
//! **Invariant.** A term with an index row that was written after the last noted write-back is reported as buffered.

use hashbrown::HashMap;

/// About as many rows as one write-back carries anyway.
const HASHES_MAX: usize = 4_096;

/// Batches are numbered by the shard's batch counter after them.
#[derive(Default)]
pub(super) struct BufferedTerms {
    /// The last batch that changed the rows of each hash.
    batches: HashMap<u64, u64>,
    /// The last batch whose hashes are not all listed.
    unlisted: Option<u64>,
}

impl BufferedTerms {
    pub(super) fn add(&mut self, hashes: &[u64], batch: u64) {
        if self.batches.len() + hashes.len() > HASHES_MAX {
            self.add_all(batch);
            return;
        }
        self.batches.extend(hashes.iter().map(|hash| (*hash, batch)));
    }

    /// Notes a batch that may have changed any term.
    pub(super) fn add_all(&mut self, batch: u64) {
        self.batches.clear();
        self.unlisted = Some(batch);
    }

    /// Frees the list.
    pub(super) fn forget(&mut self) {
        let last = std::mem::take(&mut self.batches).into_values().max();
        self.unlisted = self.unlisted.max(last);
    }

    pub(super) fn may_contain_any(&self, hashes: &[u64]) -> bool {
        self.unlisted.is_some() || hashes.iter().any(|hash| self.batches.contains_key(hash))
    }

    /// Notes that the batches up to `batch` are written back.
    pub(super) fn written_back(&mut self, batch: u64) {
        self.batches.retain(|_, last| *last > batch);
        self.unlisted = self.unlisted.filter(|last| *last > batch);
    }
}
