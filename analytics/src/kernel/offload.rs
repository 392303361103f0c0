//! Offload: what a kernel with its own memory reports to the executor, for the cost model and for metrics.

use super::RowScan;
use crate::{chunk::Chunk, expr::Query};
use std::sync::Arc;

/// Why no device opens on a machine without a driver. Unlike other failures it is expected, and final.
pub(crate) const NO_DRIVER: &str = "no NVIDIA driver on this machine (libcuda.so.1 is not there)";

/// Why the check of a GPU did not pass.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CheckError {
    /// No device could be opened.
    #[error("no usable GPU: {0}")]
    NoDevice(String),
    /// Kernels failed, or their results differ from the CPU's.
    #[error("{failures} of {checks} GPU checks failed: do not run queries on this device")]
    Failed {
        /// The checks that failed.
        failures: usize,
        /// All checks.
        checks: usize,
    },
    /// The report could not be written.
    #[error("cannot write the report: {0}")]
    Output(#[from] std::io::Error),
}

/// Why a device cannot run a query.
#[derive(Debug, thiserror::Error)]
pub enum Unsupported {
    #[error("no kernel for {0}")]
    Feature(String),
    #[error("more than {0} rows in one scan")]
    TooManyRows(u64),
    #[error("{0}")]
    Device(String),
}

/// A kernel that runs on a device.
pub trait Offload {
    /// What the device would have to do before it could scan. Counts as one request for each kernel it lacks.
    ///
    /// # Errors
    /// Why the device cannot run this query.
    fn forecast(&self, query: &Query, chunks: &[Arc<Chunk>]) -> Result<Forecast, Unsupported>;

    /// As [`Offload::forecast`], for selecting rows.
    ///
    /// # Errors
    /// Why the device cannot run this scan.
    fn forecast_rows(&self, _scan: &RowScan, _chunks: &[Arc<Chunk>]) -> Result<Forecast, Unsupported> {
        Err(Unsupported::Feature("selecting rows".to_owned()))
    }

    /// Records that the CPU ran this scan instead, so that later forecasts know which columns are reused.
    fn record_cpu_scan(&self, query: &Query, chunks: &[Arc<Chunk>]);

    /// Current statistics. Does not wait for the device.
    fn stats(&self) -> DeviceStats;
}

/// The setup that a scan needs on a device.
///
/// An amortized figure divides each part by the number of scans that have needed it, this one included. Setup is
/// therefore paid once the scans so far would have repaid it (the ski rental rule), and in full by a one-shot scan.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Forecast {
    /// Bytes to upload.
    pub upload_bytes: u64,
    /// The same, amortized. Bytes that would not stay resident count in full.
    pub upload_bytes_amortized: u64,
    /// Bytes of output to read back.
    pub download_bytes: u64,
    /// Launches after the first.
    pub extra_launches: usize,
    /// Kernels to compile.
    pub compilations: u32,
    /// The same, amortized.
    pub compilations_amortized: f64,
    /// Requests that are running on the device or waiting for it.
    pub requests_ahead: u32,
    /// Whether the scan would have to wait for another scan's compilation.
    pub is_compiling: bool,
}

/// Statistics of a device. Counters start at zero when it is opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeviceStats {
    /// The model, as the driver names it.
    pub name: String,
    /// What compiles kernels, or why the embedded kernel is used.
    pub compiler: String,
    /// Why the device is no longer used; `None` while it works.
    pub lost: Option<String>,
    /// Gauge: bytes that may be allocated on the device, resident columns and scratch space together.
    pub budget_bytes: u64,
    /// Gauge: bytes of resident columns.
    pub resident_bytes: u64,
    /// Gauge: compiled kernels in the cache.
    pub kernels: u64,
    /// Counter: columns of chunks that a scan found resident.
    pub hits: u64,
    /// Counter: columns of chunks that were uploaded, to stay resident or for one scan.
    pub uploads: u64,
    /// Counter: all bytes sent to the device, delete bitmaps and address tables included.
    pub uploaded_bytes: u64,
    /// Counter: columns of live chunks that were removed to make room.
    pub evictions: u64,
    /// Counter: kernels compiled or loaded, successfully or not.
    pub compilations: u64,
}
