//! Journal settings.

use super::BatchNumber;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalOptions {
    /// Bytes of a new segment. A record must fit into one; segments found on disk keep the size they have.
    pub segment_bytes: u64,
    /// Above this total size, the journal frees its oldest segment by copying its few live records forward.
    pub bytes_max: u64,
    /// Size of the cache of synced entries. Unsynced entries are always in memory.
    pub cache_bytes_max: usize,
    /// The size limit of a batch, so that the head of a long queue does not wait for its tail.
    pub batch_bytes_max: usize,
    /// New batches are numbered above this: the highest batch that any position in the engine refers to.
    pub resume_above: BatchNumber,
}

impl Default for JournalOptions {
    fn default() -> Self {
        JournalOptions {
            segment_bytes: 64 << 20,
            bytes_max: 512 << 20,
            cache_bytes_max: 16 << 20,
            batch_bytes_max: 4 << 20,
            resume_above: BatchNumber(0),
        }
    }
}

impl JournalOptions {
    /// Small segments, for simulations that start many nodes many times.
    #[must_use]
    pub fn small() -> Self {
        JournalOptions {
            segment_bytes: 4 << 20,
            bytes_max: 32 << 20,
            cache_bytes_max: 1 << 20,
            batch_bytes_max: 1 << 20,
            resume_above: BatchNumber(0),
        }
    }
}
