//! CUDA backend: runs a query as one GPU kernel over all chunks.
//!
//! ```text
//!   caller         Query + chunks ─▶ plan: a generated kernel, or steps for the embedded one
//!                                      │ bounded queue
//!   device thread  engine: residency ─▶ upload ─▶ compile (cached) ─▶ launch ─▶ read
//!                                      │
//!   caller         Partial ◀── words ──┘
//! ```
//!
//! **Invariant.** Every failure, from a missing driver to a lost or hung device, is [`ScanError::Unable`] and never a
//! panic, so the executor can fall back. A lost device is not called again. The device accumulates only integers, so
//! results are bit-identical across runs.
//!
//! Sketches, variances and sums of f64 expressions are left to the CPU.

mod backoff;
mod device;
#[cfg(any(test, feature = "suite"))]
mod emulator;
mod engine;
mod group_table;
mod image;
mod kernel_cache;
mod keys;
mod layout;
#[cfg(any(test, feature = "suite"))]
mod mock;
mod nvrtc;
mod plan;
mod products;
mod program;
mod rank;
mod residency;
mod select;
mod shape;
mod source;

#[cfg(any(test, feature = "suite"))]
pub use emulator::Emulator;
#[cfg(any(test, feature = "suite"))]
pub use mock::MockDriver;
pub use nvrtc::compile_embedded;

use super::{
    Cost, Kernel, RowScan, ScanError,
    offload::{DeviceStats, Forecast, Offload, Unsupported},
    pruned,
};
use crate::{
    aggregate::Partial,
    chunk::{Chunk, Selection},
    expr::Query,
    limits::Limits,
};
use backoff::Backoff;
use engine::Engine;
use group_table::GroupTable;
use kernel_cache::KernelCache;
use plan::{Kernels, Output, Plan, Target};
use residency::{Residency, column_id};
use select::SelectPlan;
use source::CONSTANTS_MAX;
use std::{
    fmt,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU32, AtomicU64, Ordering},
        mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel},
    },
    time::Duration,
};
use thiserror::Error;

/// How long the driver may take to open a device.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

/// How long dropping the last handle waits for the device to be closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Limits and timeouts of one device.
#[derive(Clone, Copy, Debug)]
struct Settings {
    budget_bytes: u64,
    kernels_max: usize,
    /// Requests that may wait for the device.
    waiting_max: usize,
    /// How often an idle device frees the columns of dropped chunks.
    sweep_interval: Duration,
    /// A device that makes no progress for this long while a request waits is considered lost.
    stall_timeout: Duration,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            budget_bytes: u64::MAX,
            kernels_max: 256,
            waiting_max: 64,
            sweep_interval: Duration::from_secs(1),
            stall_timeout: Duration::from_secs(30),
        }
    }
}

/// The GPU kernel: a handle to the thread that owns the device. Any number of threads may use it at once.
///
/// Dropping the last handle waits until the device is closed, for at most five seconds.
#[derive(Clone)]
pub struct Cuda {
    requests: SyncSender<Request>,
    shared: Arc<Shared>,
    settings: Settings,
    name: String,
    target: Target,
    /// Declared after `requests`: the thread stops once the last sender is dropped.
    _thread: Arc<DeviceThread>,
}

/// Waits for the device thread when dropped, because a driver must not be called while the process exits.
struct DeviceThread {
    /// Disconnects when the thread has closed the device.
    closed: Mutex<Receiver<()>>,
    shared: Arc<Shared>,
}

impl Drop for DeviceThread {
    fn drop(&mut self) {
        // The thread of a lost device may hang, and makes no further call.
        if self.shared.check().is_err() {
            return;
        }
        let closed = self.closed.get_mut().unwrap_or_else(PoisonError::into_inner);
        if closed.recv_timeout(CLOSE_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            self.shared.mark_lost(&format!("it was not closed within {CLOSE_TIMEOUT:?}"));
        }
    }
}

/// What callers and the device thread share.
struct Shared {
    state: Mutex<State>,
    /// Requests that are running or waiting.
    pending: AtomicU32,
    /// Advances with every compilation, upload, launch and read.
    progress: AtomicU64,
}

struct State {
    residency: Residency,
    kernels: KernelCache,
    backoff: Backoff,
    is_compiling: bool,
    stats: DeviceStats,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        // A panic of the device thread must end in a fallback, not in a panic of every query.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails if the device is lost.
    fn check(&self) -> Result<(), String> {
        self.lock().stats.lost.clone().map_or(Ok(()), |reason| Err(DeviceError::Lost(reason).to_string()))
    }

    /// Marks the device as lost and returns the error for callers. The first reason is kept.
    fn mark_lost(&self, reason: &str) -> String {
        let mut state = self.lock();
        let first = state.stats.lost.get_or_insert_with(|| {
            tracing::error!(reason, "GPU lost; the CPU answers all queries until the process is restarted");
            reason.to_owned()
        });
        DeviceError::Lost(first.clone()).to_string()
    }
}

/// Work for the device thread, and where the result goes.
enum Request {
    Scan { plan: Arc<Plan>, groups_max: usize, reply: SyncSender<Result<Output, String>> },
    Select { plan: Arc<SelectPlan>, reply: SyncSender<Result<Vec<u64>, String>> },
    Products { columns: Vec<Vec<f64>>, reply: SyncSender<Result<Vec<f64>, String>> },
    Measure { what: Measured, reply: SyncSender<Result<Measurement, String>> },
}

/// A device operation to be timed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measured {
    /// The kernels launched since the last measurement.
    Launches,
    /// A device-to-device copy of this many bytes.
    Copy(usize),
    /// A host-to-device upload of this many bytes.
    Upload(usize),
}

/// The result of a device measurement.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Measurement {
    /// The duration, by the device's clock.
    pub took: Duration,
    /// The last kernel's occupancy: the fraction of a multiprocessor's warps that can be active.
    pub occupancy: f64,
    /// Peak memory bandwidth, in bytes per second.
    pub peak: f64,
}

/// The arguments of a kernel launch. Mirrors `kv_call` in `prelude.cu`.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call {
    table: u64,
    chunks: u64,
    out: u64,
    error: u64,
    kept_words: u64,
    slots: u64,
    constants: [u64; CONSTANTS_MAX],
}

impl Call {
    fn new([table, chunks, out, error]: [u64; 4], constants: &[u64]) -> Call {
        let mut call = Call { table, chunks, out, error, kept_words: 0, slots: 0, constants: [0; CONSTANTS_MAX] };
        call.constants[..constants.len()].copy_from_slice(constants);
        call
    }
}

/// Which kernel to launch.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Code {
    /// The function `scan` of this generated source.
    Generated(String),
    /// A function of [`EMBEDDED`].
    Embedded(&'static str),
}

/// The source of the precompiled kernels.
pub(crate) const EMBEDDED: &str = concat!(
    include_str!("prelude.cu"),
    include_str!("groups.cu"),
    include_str!("group_table.cu"),
    include_str!("interpreter.cu"),
    include_str!("rank.cu"),
    include_str!("products.cu")
);

/// Why a device did not complete a request.
#[derive(Debug, Error)]
enum DeviceError {
    #[error("the GPU is out of memory")]
    OutOfMemory,
    #[error("{bytes} bytes of scratch space do not fit into what is left of the GPU memory budget of {budget} bytes")]
    OverBudget { bytes: u64, budget: u64 },
    /// One kernel cannot be compiled or loaded; the device still works.
    #[error("no usable kernel: {0}")]
    Kernel(String),
    #[error("the GPU was lost: {0}")]
    Lost(String),
}

/// Memory of 64-bit words, and kernel launches over it. Implemented by the driver and by the emulator.
trait Device {
    fn name(&self) -> String;
    /// Describes the compiler for `Code::Generated`, or why there is none.
    fn compiler(&self) -> Result<String, String>;
    fn target(&self) -> Target;
    /// Keeps freed memory for reuse while it and the allocations together take at most `bytes`.
    fn keep_pooled(&mut self, _bytes: u64) -> Result<(), DeviceError> {
        Ok(())
    }
    /// Gives up a lost device without calling it.
    fn abandon(self: Box<Self>) {}
    /// Memory that no process has allocated.
    fn free_bytes(&mut self) -> Result<u64, DeviceError>;
    /// Returns the address of new memory.
    fn allocate(&mut self, words: usize) -> Result<u64, DeviceError>;
    /// Fills an allocation from its beginning. May return before the transfer completes; launches wait for it.
    fn write(&mut self, address: u64, words: &[u64]) -> Result<(), DeviceError>;
    /// Compiles a kernel and keeps it until it is unloaded.
    fn load(&mut self, code: &Code) -> Result<(), DeviceError>;
    fn unload(&mut self, code: &Code);
    /// Starts a loaded kernel.
    fn launch(&mut self, code: &Code, call: &Call) -> Result<(), DeviceError>;
    /// Waits for all launches, and reads an allocation from its beginning.
    fn read(&mut self, address: u64, words: usize) -> Result<Vec<u64>, DeviceError>;
    /// Frees an allocation once all earlier launches have run. May return before that.
    fn free(&mut self, address: u64);
    fn measure(&mut self, what: Measured) -> Result<Measurement, DeviceError>;
}

/// Opens the first device, with a budget of four fifths of its free memory.
///
/// # Errors
/// Why there is no usable device.
pub fn open() -> Result<Cuda, String> {
    open_with_budget(u64::MAX)
}

/// Like [`open`], and allocates at most `bytes` on the device.
///
/// # Errors
/// Why there is no usable device.
pub fn open_with_budget(bytes: u64) -> Result<Cuda, String> {
    start(Settings { budget_bytes: bytes, ..Settings::default() }, || Ok(Box::new(device::Driver::open()?)))
}

/// Starts the thread that owns a device. The device is created there, because its context is bound to a thread.
fn start(
    settings: Settings,
    create: impl FnOnce() -> Result<Box<dyn Device>, String> + Send + 'static,
) -> Result<Cuda, String> {
    let (requests, received) = sync_channel(settings.waiting_max);
    let (report, opened) = sync_channel(1);
    let kernels = KernelCache::new(settings.kernels_max);
    let state = State {
        residency: Residency::default(),
        kernels,
        backoff: Backoff::default(),
        is_compiling: false,
        stats: DeviceStats::default(),
    };
    let shared = Arc::new(Shared { state: Mutex::new(state), pending: AtomicU32::new(0), progress: AtomicU64::new(0) });
    let for_engine = shared.clone();
    let (closing, closed) = sync_channel(0);
    let work = move || {
        let engine = create().and_then(|device| {
            let description = (device.name(), device.compiler(), device.target());
            let engine = Engine::new(device, for_engine, settings.budget_bytes).map_err(|error| error.to_string())?;
            Ok((engine, description))
        });
        match engine {
            Ok((engine, description)) => {
                let _ = report.send(Ok(description));
                engine.run(received, settings.sweep_interval);
            }
            Err(reason) => drop(report.send(Err(reason))),
        }
        drop(closing);
    };
    std::thread::Builder::new().name("cuda".to_owned()).spawn(work).map_err(|error| error.to_string())?;
    let (name, compiler, target) = opened.recv_timeout(OPEN_TIMEOUT).map_err(|error| match error {
        RecvTimeoutError::Timeout => format!("the NVIDIA driver did not open a device within {OPEN_TIMEOUT:?}"),
        RecvTimeoutError::Disconnected => "the NVIDIA driver lacks a function of CUDA 12.0".to_owned(),
    })??;
    let compiler = compiler.unwrap_or_else(|reason| format!("embedded kernel: {reason}"));
    let mut state = shared.lock();
    tracing::info!(device = name, compiler, budget_bytes = state.stats.budget_bytes, "GPU opened");
    state.stats.name = name.clone();
    state.stats.compiler = compiler;
    drop(state);
    let thread = Arc::new(DeviceThread { closed: Mutex::new(closed), shared: shared.clone() });
    Ok(Cuda { requests, shared, settings, name, target, _thread: thread })
}

impl fmt::Debug for Cuda {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Cuda").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Cuda {
    /// The device's name.
    #[must_use]
    pub fn device_name(&self) -> &str {
        &self.name
    }

    /// Whether it compiles a kernel for each query.
    pub(crate) fn generates_kernels(&self) -> bool {
        self.target.kernels == Kernels::Generated
    }

    /// A handle to the same device that runs only the embedded kernel.
    pub(crate) fn with_embedded_kernel(&self) -> Cuda {
        Cuda { target: Target { kernels: Kernels::Embedded, ..self.target }, ..self.clone() }
    }

    /// The dot product of every pair of columns, as a row-major matrix. The columns must be finite and of equal length.
    ///
    /// # Errors
    /// If the device fails; the message gives the reason.
    pub fn products(&self, columns: Vec<Vec<f64>>) -> Result<Vec<f64>, String> {
        self.submit(|reply| Request::Products { columns, reply })
    }

    /// Times a device operation.
    ///
    /// # Errors
    /// If the device fails; the message gives the reason.
    pub fn measure(&self, what: Measured) -> Result<Measurement, String> {
        self.submit(|reply| Request::Measure { what, reply })
    }

    /// Queues a request and waits for its result for as long as the device makes progress.
    fn submit<T>(&self, request: impl FnOnce(SyncSender<Result<T, String>>) -> Request) -> Result<T, String> {
        const STOPPED: &str = "the device thread has stopped";
        let Settings { waiting_max, stall_timeout, .. } = self.settings;
        self.shared.check()?;
        let (reply, result) = sync_channel(1);
        self.requests.try_send(request(reply)).map_err(|error| match error {
            TrySendError::Full(_) => format!("the GPU is busy: {waiting_max} requests are waiting for it"),
            TrySendError::Disconnected(_) => self.shared.mark_lost(STOPPED),
        })?;
        self.shared.pending.fetch_add(1, Ordering::Relaxed);
        let outcome = loop {
            let progress = self.shared.progress.load(Ordering::Relaxed);
            match result.recv_timeout(stall_timeout) {
                Ok(outcome) => break outcome,
                Err(RecvTimeoutError::Timeout) if self.shared.progress.load(Ordering::Relaxed) != progress => {}
                Err(RecvTimeoutError::Timeout) => {
                    break Err(self.shared.mark_lost(&format!("no progress for {stall_timeout:?}")));
                }
                Err(RecvTimeoutError::Disconnected) => break Err(self.shared.mark_lost(STOPPED)),
            }
        };
        self.shared.pending.fetch_sub(1, Ordering::Relaxed);
        outcome
    }

    fn plan(&self, query: &Query, chunks: &[&Arc<Chunk>]) -> Result<Plan, Unsupported> {
        self.shared.check().map_err(Unsupported::Device)?;
        Plan::new(query, chunks, self.target)
    }

    /// `embedded` is one of the further kernels that the scan needs: they are compiled when the first is loaded.
    fn forecast_plan(
        &self,
        plan: &Plan,
        embedded: Option<&Code>,
        download_bytes: u64,
    ) -> Result<Forecast, Unsupported> {
        let scan = (!plan.chunks.is_empty()).then_some(&plan.code);
        let mut state = self.shared.lock();
        let admission = state.residency.admission(&plan.chunks(), &plan.columns);
        let mut forecast = Forecast {
            upload_bytes: admission.upload_bytes,
            upload_bytes_amortized: admission.upload_bytes_amortized,
            download_bytes,
            requests_ahead: self.shared.pending.load(Ordering::Relaxed),
            is_compiling: state.is_compiling,
            ..Forecast::default()
        };
        for code in scan.into_iter().chain(embedded) {
            if let Some(outcome) = state.kernels.get(code) {
                outcome.map_err(|reason| Unsupported::Device(DeviceError::Kernel(reason).to_string()))?;
            } else {
                forecast.compilations += 1;
                forecast.compilations_amortized += 1.0 / f64::from(state.kernels.request(code));
            }
        }
        Ok(forecast)
    }
}

/// The chunks that zone maps do not rule out.
fn chunks_to_read<'a>(query: &Query, chunks: &'a [Arc<Chunk>]) -> (Vec<&'a Arc<Chunk>>, Cost) {
    let (read, cost) = pruned(query, chunks);
    (read.into_iter().map(|(chunk, _)| chunk).collect(), cost)
}

impl Kernel for Cuda {
    fn name(&self) -> &'static str {
        "cuda"
    }

    fn bytes_to_move(&self, query: &Query, chunks: &[Arc<Chunk>]) -> u64 {
        let (chunks, _) = chunks_to_read(query, chunks);
        let columns = query.columns();
        let state = self.shared.lock();
        let missing = |chunk: &Arc<Chunk>| {
            let missing = columns.iter().filter(|index| state.residency.get(column_id(chunk, **index)).is_none());
            missing.map(|index| chunk.columns()[*index].bytes() as u64).sum::<u64>()
        };
        chunks.into_iter().map(missing).sum()
    }

    fn scan(&self, query: &Query, chunks: &[Arc<Chunk>], limits: &Limits) -> Result<(Partial, Cost), ScanError> {
        let (read, cost) = chunks_to_read(query, chunks);
        if read.is_empty() {
            self.shared.check().map_err(ScanError::Unable)?;
            return Ok((Partial::new(query), cost));
        }
        let plan = Arc::new(self.plan(query, &read).map_err(|why| ScanError::Unable(why.to_string()))?);
        let output = self.submit(|reply| Request::Scan { plan: plan.clone(), groups_max: limits.groups_max, reply });
        let partial = plan.finish(query, output.map_err(ScanError::Unable)?, limits);
        if matches!(partial, Err(ScanError::Unable(_))) {
            self.shared.lock().backoff.start(query, chunks);
        }
        Ok((partial?, cost))
    }

    fn select_rows(&self, scan: &RowScan, chunks: &[Arc<Chunk>]) -> Result<(Vec<Selection>, Cost), ScanError> {
        self.shared.check().map_err(ScanError::Unable)?;
        let (read, cost) = chunks_to_read(&scan.as_query(), chunks);
        if read.is_empty() {
            return Ok((chunks.iter().map(|chunk| Selection::none(chunk.rows())).collect(), cost));
        }
        let plan =
            Arc::new(SelectPlan::new(scan, &read, self.target).map_err(|why| ScanError::Unable(why.to_string()))?);
        let output = self.submit(|reply| Request::Select { plan: plan.clone(), reply }).map_err(ScanError::Unable)?;
        Ok((plan.finish(&output, chunks)?, cost))
    }

    fn offload(&self) -> Option<&dyn Offload> {
        Some(self)
    }
}

impl Offload for Cuda {
    fn forecast(&self, query: &Query, chunks: &[Arc<Chunk>]) -> Result<Forecast, Unsupported> {
        if self.shared.lock().backoff.skip(query, chunks) {
            return Err(Unsupported::Device("a recent scan had too many groups or an inaccurate sum".to_owned()));
        }
        let (chunks, _) = chunks_to_read(query, chunks);
        let plan = self.plan(query, &chunks)?;
        let table = GroupTable::new(&plan);
        self.forecast_plan(&plan, table.is_compacted().then_some(&group_table::CLEAR), table.download_bytes())
    }

    fn forecast_rows(&self, scan: &RowScan, chunks: &[Arc<Chunk>]) -> Result<Forecast, Unsupported> {
        self.shared.check().map_err(Unsupported::Device)?;
        let (chunks, _) = chunks_to_read(&scan.as_query(), chunks);
        let plan = SelectPlan::new(scan, &chunks, self.target)?;
        let mut forecast = self.forecast_plan(&plan.filter, plan.ranking_kernel(), plan.output_words() as u64 * 8)?;
        forecast.extra_launches = plan.ranking_launches();
        Ok(forecast)
    }

    fn record_cpu_scan(&self, query: &Query, chunks: &[Arc<Chunk>]) {
        let (chunks, _) = chunks_to_read(query, chunks);
        let mut state = self.shared.lock();
        if state.stats.lost.is_none() {
            state.residency.record_use(&chunks, &query.columns());
        }
    }

    fn stats(&self) -> DeviceStats {
        let state = self.shared.lock();
        let stats = state.stats.clone();
        if stats.lost.is_some() {
            return DeviceStats { budget_bytes: 0, ..stats };
        }
        DeviceStats { resident_bytes: state.residency.bytes(), kernels: state.kernels.loaded(), ..stats }
    }
}

#[cfg(test)]
mod driver_tests;
#[cfg(test)]
mod executor_tests;
#[cfg(test)]
mod group_tests;
#[cfg(test)]
mod resource_tests;
#[cfg(test)]
mod select_tests;
#[cfg(test)]
mod tests;
