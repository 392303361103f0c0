//! Query executor: chooses a kernel for each scan, runs it and reports its cost.
//!
//! The caller names the kernel, or the cost model picks it. If a kernel cannot run (no driver, out of memory, device
//! lost), the next one takes over; fallbacks are counted and the first is logged.
//!
//! One executor serves a whole process and any number of threads. [`Executor::on_demand`] opens the GPU driver only
//! when a query requests it or it is expected to pay off. [`Executor::stats`] returns the metrics that a server
//! exports. The caller supplies the clock.
//!
//! **Invariant.** The choice of a kernel changes at most the rounding of an f64 result. Requesting an unavailable
//! kernel by name is an error; a kernel that fails during a scan is replaced.

pub(crate) mod call_queue;
#[cfg(feature = "gpu")]
pub(crate) mod check;
mod cost;
mod device;
mod memory;
#[cfg(test)]
mod row_tests;

pub use crate::kernel::offload::{CheckError, DeviceStats};
pub use call_queue::CallQueue;
pub use cost::{Estimate, Rates};

use crate::{
    aggregate::Partial,
    chunk::Chunk,
    kernel::{
        Cost, Cpu, Kernel, RowScan, Scalar, ScanError,
        offload::{Forecast, Unsupported},
        pruned,
    },
    keyspace::{BoundQuery, View},
    limits::Limits,
    query::{
        Program, Query, QueryError,
        rows::{DeferredColumn, KernelInput, RowReader, cpu_steps, deferred_key},
    },
    result::ResultSet,
    schema::Schema,
    value::Value,
};
use cost::CostModel;
use device::LazyDevice;
use memory::WorkingMemory;
use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};
use thiserror::Error;

/// Which kernel runs a query.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KernelChoice {
    /// The cheapest available kernel.
    #[default]
    Auto,
    /// The GPU.
    Cuda,
    /// The vectorized CPU kernel.
    Cpu,
    /// The row-at-a-time reference kernel.
    Scalar,
}

/// A query could not be executed.
#[derive(Debug, Error)]
pub enum ExecuteError {
    /// The query is invalid or exceeds a limit.
    #[error(transparent)]
    Query(#[from] QueryError),
    /// The requested kernel is unavailable.
    #[error("--executor {name}: {reason}")]
    NotThere {
        /// The kernel's name.
        name: &'static str,
        /// Why it is unavailable.
        reason: String,
    },
}

/// How a query was executed.
#[derive(Clone, Debug)]
pub struct Explain {
    /// The kernel that produced the result.
    pub executor: &'static str,
    /// Why the first kernel tried was chosen.
    pub reason: String,
    /// What it read.
    pub cost: Cost,
    /// The duration of each stage.
    pub stages: Vec<(&'static str, Duration)>,
    /// Kernels that were tried first and failed, with the reason.
    pub fallbacks: Vec<String>,
}

/// A monotonic clock: the time since an arbitrary origin.
pub type Clock<'a> = &'a dyn Fn() -> Duration;

/// Cumulative statistics of an executor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExecutorStats {
    /// Counter: scans run on the GPU.
    pub device_scans: u64,
    /// Counter: scans run on the CPU, by either of its kernels.
    pub cpu_scans: u64,
    /// Counter: fallbacks from one kernel to another.
    pub fallbacks: u64,
    /// The GPU; `None` if there is none or it has not been opened.
    pub device: Option<DeviceStats>,
}

/// Chooses a kernel for each scan and runs it.
pub struct Executor {
    memory: WorkingMemory,
    cpu: Cpu,
    device: LazyDevice,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    model: CostModel,
    /// Time that an open and warm device is estimated to have saved while the driver was not open.
    forgone: Duration,
    stats: ExecutorStats,
}

/// What a kernel is chosen for.
#[derive(Clone, Copy)]
struct Work<'a> {
    query: &'a Query,
    /// Set if it selects rows. Then `query` only gives the filter and the columns.
    rows: Option<&'a RowScan>,
    chunks: &'a [Arc<Chunk>],
}

impl Work<'_> {
    fn selects_all(&self) -> bool {
        self.rows.is_some_and(|scan| scan.filter.is_none() && scan.top.is_none())
    }
}

/// The kernel to try first, and why.
struct Decision<'a> {
    kernel: &'a dyn Kernel,
    reason: String,
    /// Set if the cost model chose the device.
    forecast: Option<Forecast>,
}

impl Executor {
    /// A call over at most this many rows never waits for memory.
    pub const LIGHT_ROWS_MAX: usize = 16;

    /// With a CPU and a device that is already open, or the reason why there is none.
    #[must_use]
    pub fn new(cpu: Cpu, device: Result<Arc<dyn Kernel>, String>) -> Executor {
        let executor = Executor::on_demand(cpu, || device);
        // Scans report a failure.
        let _ = executor.device.get_or_open();
        executor
    }

    /// With a CPU and a device that `open` opens, at most once: for [`KernelChoice::Cuda`], or when
    /// [`KernelChoice::Auto`] expects it to repay opening, compiling and uploading. A process that runs one small query
    /// never loads the driver.
    ///
    /// ```
    /// use kvorum_analytics::{executor::{Executor, open_device}, kernel::Cpu};
    ///
    /// let executor = Executor::on_demand(Cpu::default(), open_device);
    /// assert_eq!(executor.stats().device, None);
    /// ```
    #[must_use]
    pub fn on_demand(cpu: Cpu, open: impl FnOnce() -> Result<Arc<dyn Kernel>, String> + Send + 'static) -> Executor {
        let mut open = Some(open);
        let once = move || open.take().map_or_else(|| Err("opening the GPU panicked".to_owned()), |open| open());
        Executor {
            cpu,
            device: LazyDevice::new(Box::new(once), None),
            memory: WorkingMemory::unlimited(),
            state: Mutex::default(),
        }
    }

    /// Like [`Executor::on_demand`], for a process that runs for long. If `open` fails, the reason is logged. Unless
    /// the machine has no driver, a scan that wants the device a minute or more later by `clock` calls `open` again.
    #[must_use]
    pub fn with_retries(
        cpu: Cpu,
        open: impl FnMut() -> Result<Arc<dyn Kernel>, String> + Send + 'static,
        clock: impl Fn() -> Duration + Send + Sync + 'static,
    ) -> Executor {
        Executor {
            cpu,
            device: LazyDevice::new(Box::new(open), Some(Box::new(clock))),
            memory: WorkingMemory::unlimited(),
            state: Mutex::default(),
        }
    }

    /// Limits the memory of the calls that up to `threads` threads make at once. A call that needs more than its share
    /// waits for the others to end, and one that needs more than `bytes` fails as in [`Kernel::scan_within`].
    #[must_use]
    pub fn with_memory(self, bytes: usize, threads: usize) -> Executor {
        Executor { memory: WorkingMemory::new(bytes, threads), ..self }
    }

    /// With all cores, and a GPU on demand.
    #[must_use]
    pub fn detect() -> Executor {
        Executor::on_demand(Cpu::default(), open_device)
    }

    /// The number of fallbacks from one kernel to another.
    #[must_use]
    pub fn fallbacks(&self) -> u64 {
        self.state().stats.fallbacks
    }

    /// Current statistics. Neither opens the device nor waits for it.
    #[must_use]
    pub fn stats(&self) -> ExecutorStats {
        ExecutorStats { device: self.device_stats(), ..self.state().stats.clone() }
    }

    fn device_stats(&self) -> Option<DeviceStats> {
        Some(self.device.get()?.ok()?.offload()?.stats())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic while the lock is held")
    }

    /// Executes a query.
    ///
    /// # Errors
    /// If the query fails on these rows, or the requested kernel is unavailable.
    pub fn execute(
        &self,
        (schema, chunks): (&Schema, &[Arc<Chunk>]),
        query: &Query,
        choice: KernelChoice,
        limits: &Limits,
        clock: Clock<'_>,
    ) -> Result<(ResultSet, Explain), ExecuteError> {
        let (partial, mut explain) = self.execute_partial(chunks, query, choice, limits, clock)?;
        let scanned = clock();
        let answer = ResultSet::new(query, schema, &partial);
        explain.stages.push(("finish", clock().saturating_sub(scanned)));
        Ok((answer, explain))
    }

    /// Scans `chunks` and returns the aggregate states, which merge with those of other shards.
    ///
    /// Blocks until the scan is done. Any number of threads may call it at once.
    ///
    /// # Errors
    /// As [`Executor::execute`].
    pub fn execute_partial(
        &self,
        chunks: &[Arc<Chunk>],
        query: &Query,
        choice: KernelChoice,
        limits: &Limits,
        clock: Clock<'_>,
    ) -> Result<(Partial, Explain), ExecuteError> {
        self.memory.run(chunks.iter().map(|chunk| chunk.rows()).sum(), |bytes| {
            let work = Work { query, rows: None, chunks };
            self.run(work, choice, clock, |kernel| kernel.scan_within(query, chunks, limits, bytes))
        })
    }

    /// Runs a statement over `chunks`, and returns what [`Program::finish`] takes. If it has no aggregates, the kernel
    /// selects rows, and only those are fetched.
    ///
    /// # Errors
    /// As [`Executor::execute`].
    pub fn execute_program(
        &self,
        program: &Program,
        chunks: &[Arc<Chunk>],
        choice: KernelChoice,
        limits: &Limits,
        clock: Clock<'_>,
    ) -> Result<(Partial, Explain), ExecuteError> {
        let (partial, mut explain) = self.execute_reader(RowReader::new(program, chunks), choice, limits, clock)?;
        if let Some(note) = note_of(&cpu_steps(program, None)) {
            explain.reason = format!("{}; {note}", explain.reason);
        }
        Ok((partial, explain))
    }

    /// As [`Executor::execute_program`], over rows of a keyspace. [`describe_cpu_steps`] names what no kernel ran.
    ///
    /// # Errors
    /// As [`Executor::execute`].
    pub fn execute_view(
        &self,
        bound: &BoundQuery,
        view: &View,
        choice: KernelChoice,
        limits: &Limits,
        clock: Clock<'_>,
    ) -> Result<(Partial, Explain), ExecuteError> {
        with_reader(bound, view, |reader| self.execute_reader(reader, choice, limits, clock))
    }

    fn execute_reader(
        &self,
        reader: RowReader<'_>,
        choice: KernelChoice,
        limits: &Limits,
        clock: Clock<'_>,
    ) -> Result<(Partial, Explain), ExecuteError> {
        let program = reader.program;
        if !program.selects_rows() {
            let prepared = reader.chunks.iter().map(|chunk| program.prepare(chunk)).collect::<Result<Vec<_>, _>>()?;
            return self.execute_partial(&prepared, program.query(), choice, limits, clock);
        }
        let KernelInput { scan, chunks } = reader.kernel_input()?;
        let query = scan.as_query();
        let work = Work { query: &query, rows: Some(&scan), chunks: &chunks };
        let (selections, mut explain) = self.run(work, choice, clock, |kernel| kernel.select_rows(&scan, &chunks))?;
        if choice == KernelChoice::Cuda && work.selects_all() {
            let steps = cpu_steps(program, reader.deferred.map(|deferred| deferred.index));
            explain.fallbacks.extend(steps.iter().map(|step| format!("cuda: no kernel for {step}")));
        }
        let scanned = clock();
        let rows = reader.chunks.iter().map(|chunk| chunk.rows()).sum();
        let partial = self.memory.run(rows, |bytes| Ok(reader.fetch(selections.clone(), limits, bytes)?))?;
        explain.stages.push(("fetch", clock().saturating_sub(scanned)));
        Ok((partial, explain))
    }

    /// Runs and counts one scan.
    fn run<T>(
        &self,
        work: Work<'_>,
        choice: KernelChoice,
        clock: Clock<'_>,
        call: impl Fn(&dyn Kernel) -> Result<(T, Cost), ScanError>,
    ) -> Result<(T, Explain), ExecuteError> {
        let (output, explain) = self.dispatch(work, choice, clock, call)?;
        if explain.executor == "cuda" {
            self.state().stats.device_scans += 1;
        } else {
            self.state().stats.cpu_scans += 1;
        }
        Ok((output, explain))
    }

    /// Like `run`, but returns `None` instead of scanning on the CPU.
    fn run_on_device<T>(
        &self,
        work: Work<'_>,
        choice: KernelChoice,
        clock: Clock<'_>,
        call: impl Fn(&dyn Kernel) -> Result<(T, Cost), ScanError>,
    ) -> Result<(Option<T>, Explain), ExecuteError> {
        let (output, explain) = self.dispatch(work, choice, clock, |kernel| match kernel.name() {
            "cuda" => call(kernel).map(|(output, cost)| (Some(output), cost)),
            _ => Ok((None, Cost::default())),
        })?;
        self.state().stats.device_scans += u64::from(output.is_some());
        Ok((output, explain))
    }

    /// Chooses a kernel, passes it to `call`, and records what that took.
    fn dispatch<T>(
        &self,
        work: Work<'_>,
        choice: KernelChoice,
        clock: Clock<'_>,
        call: impl Fn(&dyn Kernel) -> Result<(T, Cost), ScanError>,
    ) -> Result<(T, Explain), ExecuteError> {
        let start = clock();
        let Decision { kernel, reason, forecast } = self.choose(work, choice)?;
        let chosen = clock();
        let mut fallbacks = Vec::new();
        let (output, cost, executor) = self.scan(kernel, call, &mut fallbacks)?;
        let took = clock().saturating_sub(chosen);
        let mut state = self.state();
        match (executor, forecast) {
            _ if !fallbacks.is_empty() => {}
            (_, Some(forecast)) => state.model.observe_device(cost.bytes, &forecast, took),
            ("cpu", None) => state.model.rates.observe(executor, (cost.bytes, 0), took, self.cpu.threads()),
            _ => {}
        }
        let stages = vec![("choose", chosen.saturating_sub(start)), ("scan", took)];
        Ok((output, Explain { executor, reason, cost, stages, fallbacks }))
    }

    fn choose(&self, work: Work<'_>, choice: KernelChoice) -> Result<Decision<'_>, ExecuteError> {
        let selects_all = work.selects_all();
        let kernel: &dyn Kernel = match choice {
            KernelChoice::Auto if selects_all => &self.cpu,
            KernelChoice::Auto => return Ok(self.choose_by_cost(work)),
            KernelChoice::Scalar => &Scalar,
            KernelChoice::Cpu => &self.cpu,
            KernelChoice::Cuda => {
                self.device.get_or_open().map_err(|reason| ExecuteError::NotThere { name: "cuda", reason })?
            }
        };
        if selects_all && matches!(choice, KernelChoice::Auto | KernelChoice::Cuda) {
            let reason = "nothing for a GPU to filter or rank".to_owned();
            return Ok(Decision { kernel: &self.cpu, reason, forecast: None });
        }
        Ok(Decision { kernel, reason: "it was asked for".to_owned(), forecast: None })
    }

    fn choose_by_cost(&self, work: Work<'_>) -> Decision<'_> {
        let Work { query, chunks, .. } = work;
        let on_cpu = |reason| Decision { kernel: &self.cpu, reason, forecast: None };
        let opened = self.device.get();
        if let Some(Err(reason)) = &opened {
            return on_cpu(format!("no GPU: {reason}"));
        }
        if let Some(reason) = self.device_stats().and_then(|stats| stats.lost) {
            return on_cpu(format!("the GPU was lost: {reason}"));
        }
        let bytes = pruned(query, chunks).1.bytes;
        let threads = self.cpu.threads();
        let mut state = self.state();
        state.model.relax();
        let model = state.model;
        let warm = model.estimate(bytes, &Forecast::default(), threads);
        if opened.is_none() {
            let mut cold = model.rates.estimate(bytes, bytes, threads);
            cold.device += cost::OPEN + model.compile;
            if cold.device >= cold.cpu + state.forgone {
                state.forgone += warm.cpu.saturating_sub(warm.device);
                return on_cpu(format!("GPU not opened; {cold}"));
            }
        }
        drop(state);
        // Planning for the device is skipped where even resident columns would not help.
        if !warm.is_device_faster() {
            return on_cpu(warm.to_string());
        }
        let device = match self.device.get_or_open() {
            Ok(device) => device,
            Err(reason) => return on_cpu(format!("no GPU: {reason}")),
        };
        let forecast = match forecast(device, work) {
            Ok(forecast) => forecast,
            Err(reason) => return on_cpu(format!("not on the GPU: {reason}")),
        };
        let estimate = model.estimate(bytes, &forecast, threads);
        if estimate.is_device_faster() {
            return Decision { kernel: device, reason: estimate.to_string(), forecast: Some(forecast) };
        }
        if let Some(offload) = device.offload() {
            offload.record_cpu_scan(query, chunks);
        }
        on_cpu(estimate.to_string())
    }

    /// Tries `first`, then the CPU kernel, then the scalar one.
    fn scan<T>(
        &self,
        first: &dyn Kernel,
        call: impl Fn(&dyn Kernel) -> Result<(T, Cost), ScanError>,
        fallbacks: &mut Vec<String>,
    ) -> Result<(T, Cost, &'static str), ExecuteError> {
        let rest: [&dyn Kernel; 2] = [&self.cpu, &Scalar];
        for kernel in std::iter::once(first).chain(rest.into_iter().filter(|kernel| kernel.name() != first.name())) {
            match call(kernel) {
                Ok((output, cost)) => return Ok((output, cost, kernel.name())),
                Err(ScanError::Query(error)) => return Err(error.into()),
                Err(ScanError::Unable(reason)) => {
                    let mut state = self.state();
                    state.stats.fallbacks += 1;
                    if state.stats.fallbacks == 1 {
                        tracing::warn!(kernel = kernel.name(), reason, "scan fell back; later ones are only counted");
                    }
                    fallbacks.push(format!("{}: {reason}", kernel.name()));
                }
            }
        }
        unreachable!("the scalar kernel runs last and supports every query")
    }
}

/// Names the steps of a query that run row by row on the CPU whichever kernel is chosen, if it has any.
#[must_use]
pub fn describe_cpu_steps(bound: &BoundQuery, view: &View) -> Option<String> {
    note_of(&cpu_steps(&bound.program, view.key_column()))
}

fn note_of(steps: &[&str]) -> Option<String> {
    if steps.is_empty() { None } else { Some(format!("row by row on the CPU: {}", steps.join(", "))) }
}

fn with_reader<T>(bound: &BoundQuery, view: &View, call: impl FnOnce(RowReader<'_>) -> T) -> T {
    let program = &bound.program;
    let Some(index) = deferred_key(program, view.key_column()) else {
        return call(RowReader::new(program, &view.chunks(&bound.kinds)));
    };
    let chunks = view.without_column(index).chunks(&bound.kinds);
    let read = |chunk: usize, row: usize| Value::Text(view.key(chunk, row, &mut String::new()).into());
    call(RowReader { program, chunks: &chunks, deferred: Some(DeferredColumn { index, read: &read }) })
}

/// A kernel that makes no forecast is charged its full upload.
fn forecast(device: &dyn Kernel, work: Work<'_>) -> Result<Forecast, Unsupported> {
    let Work { query, rows, chunks } = work;
    if let Some(offload) = device.offload() {
        return match rows {
            Some(scan) => offload.forecast_rows(scan, chunks),
            None => offload.forecast(query, chunks),
        };
    }
    let upload_bytes = device.bytes_to_move(query, chunks);
    Ok(Forecast { upload_bytes, upload_bytes_amortized: upload_bytes, ..Forecast::default() })
}

/// Opens the first GPU, with a budget of four fifths of its free memory.
///
/// # Errors
/// Why there is no usable GPU.
pub fn open_device() -> Result<Arc<dyn Kernel>, String> {
    open_device_with_budget(u64::MAX)
}

/// Like [`open_device`], and allocates at most `bytes` on the GPU.
///
/// # Errors
/// Why there is no usable GPU.
#[cfg(feature = "gpu")]
pub fn open_device_with_budget(bytes: u64) -> Result<Arc<dyn Kernel>, String> {
    Ok(Arc::new(crate::kernel::cuda::open_with_budget(bytes)?))
}

/// Stub for builds without GPU support.
///
/// # Errors
/// Always.
#[cfg(not(feature = "gpu"))]
pub fn open_device_with_budget(_bytes: u64) -> Result<Arc<dyn Kernel>, String> {
    Err("built without the feature `gpu`".to_owned())
}

/// Opens the first GPU, compares the results of every kernel with the CPU's, and writes a line for each, with the
/// bandwidth it reached.
///
/// # Errors
/// If there is no usable GPU, a check fails, or `out` does.
#[cfg(feature = "gpu")]
pub fn check_device(out: &mut dyn std::io::Write) -> Result<(), CheckError> {
    check::check(&crate::kernel::cuda::open().map_err(CheckError::NoDevice)?, out)
}

/// For builds without GPU support.
///
/// # Errors
/// Always.
#[cfg(not(feature = "gpu"))]
pub fn check_device(_out: &mut dyn std::io::Write) -> Result<(), CheckError> {
    Err(CheckError::NoDevice("built without the feature `gpu`".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{kernel::suite, query::Text};

    /// A device that fails every scan.
    struct Broken;

    impl Kernel for Broken {
        fn name(&self) -> &'static str {
            "cuda"
        }

        fn scan(&self, _: &Query, _: &[Arc<Chunk>], _: &Limits) -> Result<(Partial, Cost), ScanError> {
            Err(ScanError::Unable("the device was lost".to_owned()))
        }
    }

    fn run_query(executor: &Executor, choice: KernelChoice) -> Result<(ResultSet, Explain), ExecuteError> {
        let (schema, chunks) = suite::chunks(1, &[3_000]);
        let text = Text { aggregates: "count(), sum(byte)", filter: None, groups: Some("name") };
        let query = Query::parse(text, &schema, &Limits::default()).unwrap();
        executor.execute((&schema, &chunks), &query, choice, &Limits::default(), &|| Duration::ZERO)
    }

    #[test]
    fn failing_device_falls_back_with_same_result_and_is_counted() {
        let executor = Executor::new(Cpu::new(1), Ok(Arc::new(Broken)));
        let (answer, explain) = run_query(&executor, KernelChoice::Cuda).unwrap();
        assert_eq!((explain.executor, executor.fallbacks()), ("cpu", 1));
        assert_eq!(explain.fallbacks, ["cuda: the device was lost"]);
        let (expected, _) = run_query(&executor, KernelChoice::Scalar).unwrap();
        assert_eq!(answer, expected);
    }

    #[test]
    fn auto_does_not_open_the_driver_for_one_query_and_cuda_does() {
        let executor = Executor::on_demand(Cpu::new(1), || Err("opened".to_owned()));
        let (_, explain) = run_query(&executor, KernelChoice::Auto).unwrap();
        assert!(explain.reason.starts_with("GPU not opened"), "{explain:?}");
        assert!(executor.device.get().is_none());
        assert_eq!(run_query(&executor, KernelChoice::Cuda).unwrap_err().to_string(), "--executor cuda: opened");
    }

    #[test]
    fn unavailable_kernel_is_an_error_only_if_requested() {
        let executor = Executor::new(Cpu::new(1), Err("no driver".to_owned()));
        let error = run_query(&executor, KernelChoice::Cuda).unwrap_err().to_string();
        assert_eq!(error, "--executor cuda: no driver");
        let (_, explain) = run_query(&executor, KernelChoice::Auto).unwrap();
        assert_eq!((explain.executor, explain.reason.as_str()), ("cpu", "no GPU: no driver"));
    }
}
