//! The error of opening a node or one of its replicas.

use kvorum_api::ShardId;
use kvorum_storage::StorageError;
use thiserror::Error;

/// Why a node failed to start.
#[derive(Debug, Error)]
pub enum StartError {
    /// Its storage could not be opened.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// A shard's group could not be started.
    #[error("group of shard {shard}: {why}")]
    Group {
        /// The shard.
        shard: ShardId,
        /// The underlying error.
        why: String,
    },
}
