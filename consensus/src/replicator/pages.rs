//! Read access to the pages of large collections in a CP replica.

use super::scan::to_read_error;
use bytes::Bytes;
use kvorum_api::{ReadError, collection::PageId};
use kvorum_storage::{Blocking, CpShard, StorageError, pages::PageRead};
use std::sync::Arc;

/// Reads the pages that a replica has now. A page never changes, so it needs no read level.
#[derive(Clone)]
pub struct PageReader {
    pub(crate) shard: Arc<CpShard>,
    pub(crate) blocking: Blocking,
}

impl PageReader {
    /// The pages with these ids, in their order; `None` for one that this replica lacks. `key` is a placement key.
    ///
    /// # Errors
    /// The engine's, or the replica is installing a snapshot or was removed.
    pub async fn read(&self, key: Bytes, generation: u64, ids: Vec<PageId>) -> Result<Vec<Option<Bytes>>, ReadError> {
        let shard = self.shard.clone();
        let read_all = move || {
            let mut pages = Vec::with_capacity(ids.len());
            let mut read = PageRead { key, generation, ids, bytes_max: u32::MAX };
            while !read.ids.is_empty() {
                let found = shard.read_pages(&read)?;
                read.ids.drain(..found.len());
                pages.extend(found);
            }
            Ok::<_, StorageError>(pages)
        };
        self.blocking.run(read_all).await.map_err(|error| to_read_error(self.shard.spec().shard, error))
    }
}
