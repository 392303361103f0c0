//! The `Kernel` trait: runs a query over chunks and returns partial aggregates or selected rows.
//!
//! - `scalar`: row at a time; the reference implementation.
//! - `cpu`: vectorized and multi-threaded, over cache-sized batches.
//! - `cuda`: on a GPU, with a kernel generated for the query.
//!
//! **Invariant.** The result does not depend on the kernel: counts, integer sums, extremes and sketches are equal, and
//! f64 results differ only by rounding: a kernel that cannot sum accurately leaves the scan to another. Each kernel is
//! bit-reproducible on any number of threads. [`suite`] checks this.

pub mod cpu;
#[cfg(feature = "gpu")]
pub mod cuda;
#[cfg(test)]
mod hostile_tests;
mod magnitudes;
pub mod offload;
mod row_scan;
#[cfg(any(test, feature = "gpu", feature = "suite"))]
pub(crate) mod sample;
pub mod scalar;
#[cfg(any(test, feature = "suite"))]
pub mod suite;

pub use cpu::Cpu;
pub use row_scan::{RowScan, TopN};
pub use scalar::Scalar;

use crate::{
    aggregate::{Partial, limits_for_memory},
    chunk::{Chunk, Selection},
    expr::{PruneResult, Query, QueryError, verdict},
    limits::Limits,
};
use std::sync::Arc;
use thiserror::Error;

/// What a scan touched.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    /// Rows scanned.
    pub rows: u64,
    /// Column bytes read.
    pub bytes: u64,
    /// Chunks skipped by zone map pruning.
    pub chunks_skipped: u64,
    /// Chunks scanned.
    pub chunks_read: u64,
}

impl Cost {
    /// Adds the cost of other chunks.
    pub(crate) fn include(&mut self, other: Cost) {
        self.rows += other.rows;
        self.bytes += other.bytes;
        self.chunks_skipped += other.chunks_skipped;
        self.chunks_read += other.chunks_read;
    }
}

/// A scan failed.
#[derive(Clone, Debug, Error)]
pub enum ScanError {
    /// The query fails on every kernel.
    #[error(transparent)]
    Query(#[from] QueryError),
    /// This kernel cannot run the query but another may: the device is missing, full or lost, or the query shape is
    /// unsupported.
    #[error("{0}")]
    Unable(String),
}

/// Filters, ranks, groups and aggregates chunks.
pub trait Kernel: Send + Sync {
    /// Its name, as in `--executor`.
    fn name(&self) -> &'static str;

    /// The bytes that a scan would first have to upload to the kernel's own memory.
    fn bytes_to_move(&self, _query: &Query, _chunks: &[Arc<Chunk>]) -> u64 {
        0
    }

    /// Its device, if it runs on one.
    fn offload(&self) -> Option<&dyn offload::Offload> {
        None
    }

    /// Aggregates the rows of `chunks`.
    ///
    /// # Errors
    /// [`ScanError::Query`] if the query fails on these rows; [`ScanError::Unable`] if the caller should fall back to
    /// another kernel.
    fn scan(&self, query: &Query, chunks: &[Arc<Chunk>], limits: &Limits) -> Result<(Partial, Cost), ScanError>;

    /// Like [`Kernel::scan`], with `bytes_max` of memory for each thread. By default only the number of groups counts.
    ///
    /// # Errors
    /// As [`Kernel::scan`]. Too little memory exceeds the limit `memory_max` or `groups_max`.
    fn scan_within(
        &self,
        query: &Query,
        chunks: &[Arc<Chunk>],
        limits: &Limits,
        bytes_max: usize,
    ) -> Result<(Partial, Cost), ScanError> {
        let groups_max = limits.groups_max.min(limits_for_memory(query, bytes_max).groups_max);
        self.scan(query, chunks, &Limits { groups_max, ..*limits })
    }

    /// For each of `chunks`, the rows that are not deleted and pass the filter.
    ///
    /// With a [`TopN`] it selects at least the top rows of all chunks together, and at most those of each chunk alone.
    ///
    /// # Errors
    /// As [`Kernel::scan`]. A filter that fails in any live row fails the scan, whatever the rank of that row.
    fn select_rows(&self, _scan: &RowScan, _chunks: &[Arc<Chunk>]) -> Result<(Vec<Selection>, Cost), ScanError> {
        Err(ScanError::Unable("no kernel for selecting rows".to_owned()))
    }
}

/// Zone map pruning: returns the chunks to scan, each with whether all its rows pass the filter, and the cost of the
/// scan.
#[must_use]
pub fn pruned<'a>(query: &Query, chunks: &'a [Arc<Chunk>]) -> (Vec<(&'a Arc<Chunk>, bool)>, Cost) {
    let columns = query.columns();
    let mut cost = Cost::default();
    let mut read = Vec::new();
    for chunk in chunks.iter().filter(|chunk| chunk.rows_alive() > 0) {
        let verdict = query.filter.as_ref().map_or(PruneResult::Always, |filter| verdict(filter, chunk));
        if verdict == PruneResult::Never {
            cost.chunks_skipped += 1;
            continue;
        }
        cost.chunks_read += 1;
        cost.rows += chunk.rows() as u64;
        cost.bytes += columns.iter().map(|column| chunk.columns()[*column].bytes() as u64).sum::<u64>();
        read.push((chunk, verdict == PruneResult::Always));
    }
    (read, cost)
}
