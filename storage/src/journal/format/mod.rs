//! The on-disk format of the write-ahead log: segments, batches and records.

pub(crate) mod record;
pub(crate) mod segment;
