//! Read access to the pages of large collections in a CP replica.

use super::scan::to_read_error;
use bytes::Bytes;
use kvorum_api::ReadError;
use kvorum_storage::{Blocking, CpShard, pages::PageRead};
use std::sync::Arc;

/// Reads the pages that a replica has now. A page never changes, so it needs no read level.
#[derive(Clone)]
pub struct PageReader {
    pub(crate) shard: Arc<CpShard>,
    pub(crate) blocking: Blocking,
}

impl PageReader {
    /// The pages of a prefix of the ids, as far as `bytes_max` allows; `None` for one that this replica lacks.
    ///
    /// # Errors
    /// The engine's, or the replica is installing a snapshot or was removed.
    pub async fn read(&self, read: PageRead) -> Result<Vec<Option<Bytes>>, ReadError> {
        let shard = self.shard.clone();
        let pages = self.blocking.run(move || shard.read_pages(&read)).await;
        pages.map_err(|error| to_read_error(self.shard.spec().shard, error))
    }
}
