//! The storage error type.

use thiserror::Error;

/// An I/O failure or invalid stored data. `Clone`, so that every waiter gets a copy.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum StorageError {
    /// A system call failed.
    #[error("{operation} of {path}: {why}")]
    Io { operation: &'static str, path: String, why: String },
    /// Synced data no longer matches what was written.
    #[error("corruption in {file} at byte {offset}: {why}")]
    Corrupt {
        file: String,
        offset: u64,
        /// What was found, and what to do.
        why: String,
    },
    /// A block of one of the engine's table files is unreadable. Other rows and all writes are unaffected.
    #[error("corruption in engine: {0}")]
    Damaged(String),
    /// An earlier write or sync failed. The node acknowledges no writes until it is restarted.
    #[error("poisoned: {0}")]
    Poisoned(String),
    /// Not enough free space for this kind of write.
    #[error("disk_full: {0}")]
    DiskFull(String),
    /// Any other engine error.
    #[error("engine: {0}")]
    Engine(String),
    /// A key for encryption at rest is missing or does not fit. The text names the cause and the fix.
    #[error("{0}")]
    Encryption(String),
    /// Bytes whose format this build does not know.
    #[error("unknown format of {what}: {found}")]
    UnknownFormat {
        /// The kind of record.
        what: &'static str,
        found: String,
    },
    /// Data from another node was invalid. Local state is unaffected.
    #[error("refused: {0}")]
    Refused(String),
    /// The shard is being rebuilt from a snapshot.
    #[error("installing a snapshot")]
    Installing,
    /// The key is outside the shard's range.
    #[error("the key is outside this shard's range in epoch {epoch}")]
    OutOfRange {
        /// The shard's epoch.
        epoch: u64,
    },
    /// The writer has stopped.
    #[error("stopped")]
    Stopped,
}

impl StorageError {
    /// An I/O error with its context.
    #[must_use]
    pub fn io(operation: &'static str, path: impl Into<String>, why: &std::io::Error) -> Self {
        if is_out_of_space(why) {
            return StorageError::DiskFull(format!("{operation} of {}: {why}", path.into()));
        }
        StorageError::Io { operation, path: path.into(), why: why.to_string() }
    }
}

/// Whether the file system is full, or the user's quota on it is used up.
pub(crate) fn is_out_of_space(error: &std::io::Error) -> bool {
    matches!(error.kind(), std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exhausted_quota_is_a_full_disk() {
        let error = StorageError::io("prepare", "journal", &std::io::ErrorKind::QuotaExceeded.into());
        assert!(matches!(error, StorageError::DiskFull(_)), "{error}");
    }
}
