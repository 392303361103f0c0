//! Reads of the pages of collections, on any replica.
//!
//! **Invariant.** A page never changes, so a read needs neither a lock nor a position: it finds the page or nothing.

use super::CpShard;
use crate::{
    codec::pages::decode_page, engine::ColumnFamily, error::StorageError, keys::pages::Generation, pages::PageRead,
};
use bytes::Bytes;

impl CpShard {
    /// The pages that this replica has now. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, `Installing`, or `OutOfRange`.
    pub fn read_pages(&self, read: &PageRead) -> Result<Vec<Option<Bytes>>, StorageError> {
        self.unless_installing(|| {
            self.state.read().check_owns(&read.key)?;
            let pages = self.stored_pages(read)?;
            // A child of a split may have removed pages meanwhile.
            self.check_unsealed()?;
            Ok(pages)
        })
    }

    /// The pages that the engine has, whichever shard owns them.
    pub(super) fn stored_pages(&self, read: &PageRead) -> Result<Vec<Option<Bytes>>, StorageError> {
        let generation = Generation::of_read(self.spec.keyspace, read);
        read.answer(|id| self.engine.get(ColumnFamily::Locks, &generation.page_key(id))?.map(decode_page).transpose())
    }
}
