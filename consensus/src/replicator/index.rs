//! Read access to the local indexes of a CP replica.

use super::scan::to_read_error;
use bytes::Bytes;
use kvorum_api::ReadError;
use kvorum_storage::{
    CpShard,
    cp_shard::{IndexScan, PastView, ScanRange},
    index::{IndexRefusal, IndexSpec},
};
use std::sync::Arc;

/// Looks up terms in the rows of a replica. Pass a read barrier first, for the level.
#[derive(Clone)]
pub struct IndexReader(pub(crate) Arc<CpShard>);

impl IndexReader {
    /// Whether the replica has built the index at this moment. No I/O.
    #[must_use]
    pub fn is_ready(&self, index: &IndexSpec) -> bool {
        self.0.is_index_ready(index)
    }

    /// The rows of `range` that may have one of `terms`, all from one position; `None` if the replica has not built the
    /// index. Call it where waiting for the disk is allowed.
    ///
    /// # Errors
    /// The engine's, or the replica is installing a snapshot or was removed.
    pub fn lookup(
        &self,
        index: &IndexSpec,
        terms: &[Bytes],
        range: &ScanRange,
    ) -> Result<Option<IndexScan>, ReadError> {
        self.0.lookup(index, terms, range).map_err(|error| to_read_error(self.0.spec().shard, error))
    }

    /// As [`IndexReader::lookup`], in this replica's view at a snapshot.
    ///
    /// # Errors
    /// The engine's.
    pub fn lookup_at(
        &self,
        past: &PastView,
        index: &IndexSpec,
        terms: &[Bytes],
        range: &ScanRange,
    ) -> Result<Result<IndexScan, IndexRefusal>, ReadError> {
        self.0.lookup_at(past, index, terms, range).map_err(|error| to_read_error(self.0.spec().shard, error))
    }
}
