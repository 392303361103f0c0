//! GPU request loop: runs scans on the thread that owns the device.
//!
//! ```text
//!   plan ─▶ admit and evict ─▶ for each batch: upload what is not resident ─▶ launch ─▶ read the groups
//! ```
//!
//! **Invariant.** Resident columns and scratch space together stay within the budget. Scratch space is freed after
//! every request, whatever its outcome. The shared lock is never held during a call to the device, which may hang.
//! A device that is marked as lost is not called again, not even to free it.

use super::{
    Call, Code, Device, DeviceError, Request, Shared,
    group_table::GroupTable,
    image::{Batch, Image},
    plan::{Output, Plan},
    products::products,
    residency::{Buffer, ChunkBuffers, ColumnId, Input, Residency},
};
use crate::chunk::Chunk;
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::Ordering,
        mpsc::{Receiver, RecvTimeoutError, SyncSender},
    },
    time::Duration,
};

/// The most bytes per batch, which is assembled in host memory first.
const BATCH_BYTES_MAX: u64 = 32 << 20;

/// A quarter of the budget, but no more than this, is kept free of resident columns.
const SCRATCH_RESERVE_BYTES_MAX: u64 = 1 << 30;

/// The device and what is allocated on it.
pub(super) struct Engine {
    device: Box<dyn Device>,
    shared: Arc<Shared>,
    /// The initial budget. `budget` is lower while other processes hold device memory.
    budget_max: u64,
    budget: u64,
    /// Address and size in bytes of each allocation of the current request.
    scratch: Vec<(u64, u64)>,
    /// Bytes that the current request may still allocate as scratch space.
    scratch_free: u64,
}

/// A fifth of the memory is left to the driver, the kernels' code and other processes.
fn usable(bytes: u64) -> u64 {
    bytes / 5 * 4
}

fn scratch_reserve(budget: u64) -> u64 {
    (budget / 4).min(SCRATCH_RESERVE_BYTES_MAX)
}

impl Engine {
    pub fn new(mut device: Box<dyn Device>, shared: Arc<Shared>, budget: u64) -> Result<Engine, DeviceError> {
        let budget = budget.min(usable(device.free_bytes()?));
        let mut engine = Engine { device, shared, budget_max: budget, budget, scratch: Vec::new(), scratch_free: 0 };
        engine.set_budget(budget);
        Ok(engine)
    }

    /// Serves requests until the last handle is dropped or the device is lost.
    pub fn run(mut self, requests: Receiver<Request>, sweep_interval: Duration) {
        while self.shared.check().is_ok() {
            match requests.recv_timeout(sweep_interval) {
                Ok(Request::Scan { plan, groups_max, reply }) => {
                    self.serve(&reply, move |engine| engine.scan(&plan, groups_max))
                }
                Ok(Request::Select { plan, reply }) => self.serve(&reply, move |engine| plan.run(engine)),
                Ok(Request::Products { columns, reply }) => self.serve(&reply, |engine| products(engine, &columns)),
                Ok(Request::Measure { what, reply }) => self.serve(&reply, |engine| engine.device()?.measure(what)),
                Err(RecvTimeoutError::Timeout) => {
                    if let Err(error) = self.sweep() {
                        self.recover(&error);
                    }
                }
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }
        self.shared.lock().residency = Residency::default();
        if self.shared.check().is_err() {
            self.device.abandon();
        }
    }

    /// The device, unless it is lost. A caller may have given it up while a call was hanging.
    fn device(&mut self) -> Result<&mut dyn Device, DeviceError> {
        match &self.shared.lock().stats.lost {
            Some(reason) => Err(DeviceError::Lost(reason.clone())),
            None => Ok(self.device.as_mut()),
        }
    }

    fn free(&mut self, address: u64) {
        if let Ok(device) = self.device() {
            device.free(address);
        }
    }

    fn serve<T>(
        &mut self,
        reply: &SyncSender<Result<T, String>>,
        work: impl FnOnce(&mut Engine) -> Result<T, DeviceError>,
    ) {
        let outcome = self.sweep().and_then(|()| work(self));
        if let Err(DeviceError::Lost(reason)) = &outcome {
            self.shared.mark_lost(reason);
        }
        self.free_scratch(0);
        if let Err(error) = &outcome {
            self.recover(error);
        }
        // The caller may have timed out.
        let _ = reply.send(outcome.map_err(|error| error.to_string()));
    }

    fn recover(&mut self, error: &DeviceError) {
        match error {
            DeviceError::Lost(reason) => drop(self.shared.mark_lost(reason)),
            DeviceError::OutOfMemory => {
                if let Err(DeviceError::Lost(reason)) = self.fit_budget() {
                    self.shared.mark_lost(&reason);
                }
            }
            DeviceError::OverBudget { .. } | DeviceError::Kernel(_) => {}
        }
    }

    /// Frees the columns of dropped chunks, and restores a lowered budget as far as memory allows.
    fn sweep(&mut self) -> Result<(), DeviceError> {
        let dropped = self.shared.lock().residency.remove_dropped();
        dropped.into_iter().for_each(|address| self.free(address));
        if self.budget < self.budget_max {
            self.fit_budget()?;
        }
        let resident = self.shared.lock().residency.bytes();
        self.scratch_free = self.budget - resident;
        let pooled = resident + scratch_reserve(self.budget);
        self.device()?.keep_pooled(pooled)
    }

    /// Sets the budget from the memory that other processes have left.
    fn fit_budget(&mut self) -> Result<(), DeviceError> {
        let resident = self.shared.lock().residency.bytes();
        let budget = self.budget_max.min(usable(resident + self.device()?.free_bytes()?));
        self.set_budget(budget);
        Ok(())
    }

    fn set_budget(&mut self, budget: u64) {
        self.budget = budget;
        let mut state = self.shared.lock();
        let evicted = state.residency.set_limit(budget - scratch_reserve(budget));
        state.stats.budget_bytes = budget;
        state.stats.evictions += evicted.len() as u64;
        drop(state);
        evicted.into_iter().for_each(|address| self.free(address));
    }

    fn scan(&mut self, plan: &Plan, groups_max: usize) -> Result<Output, DeviceError> {
        let admitted = self.admit(plan);
        GroupTable::new(plan).aggregate(self, groups_max, |engine, call| {
            engine.run_batches(plan, &admitted, call, |engine, batch| engine.launch(&plan.code, &batch))
        })
    }

    /// The scratch space that a scan's output may take, which leaves room for its batches.
    pub fn output_bytes_max(&self) -> u64 {
        self.scratch_free - (self.scratch_free / 2).min(BATCH_BYTES_MAX)
    }

    /// Evicts to make room for the columns that this scan makes resident, and returns those columns.
    pub fn admit(&mut self, plan: &Plan) -> BTreeSet<ColumnId> {
        let chunks = plan.chunks();
        let mut state = self.shared.lock();
        let admission = state.residency.admission(&chunks, &plan.columns);
        state.residency.record_use(&chunks, &plan.columns);
        let evicted: Vec<u64> = admission.victims.iter().map(|id| state.residency.evict(*id)).collect();
        state.stats.evictions += evicted.len() as u64;
        self.scratch_free = self.budget - state.residency.bytes() - admission.admitted_bytes;
        drop(state);
        evicted.into_iter().for_each(|address| self.free(address));
        admission.admitted
    }

    /// Has `launch` start the batches in order, with the plan's kernel loaded. Each is uploaded while the previous one
    /// runs.
    pub fn run_batches(
        &mut self,
        plan: &Plan,
        admitted: &BTreeSet<ColumnId>,
        mut call: Call,
        mut launch: impl FnMut(&mut Engine, Call) -> Result<(), DeviceError>,
    ) -> Result<(), DeviceError> {
        call.constants[..plan.constants.len()].copy_from_slice(&plan.constants);
        if let Some(program) = &plan.program {
            call.constants[0] = self.upload_scratch(program)?;
        }
        let kept = self.scratch.len();
        let batch_bytes_max =
            self.pooled_free().max(scratch_reserve(self.budget) / 2).min(self.scratch_free).min(BATCH_BYTES_MAX);
        let mut batch = Batch::default();
        for chunk in &plan.chunks {
            let next = Batch::of_chunk(plan, chunk, &self.buffers(chunk, &plan.columns, admitted)?);
            if batch.chunks > 0 && batch.bytes() + next.bytes() > batch_bytes_max {
                let full = self.prepare_batch(std::mem::take(&mut batch), &plan.code, call, kept)?;
                launch(self, full)?;
            }
            batch.append(next);
        }
        let last = self.prepare_batch(batch, &plan.code, call, kept)?;
        launch(self, last)?;
        self.free_scratch(kept);
        Ok(())
    }

    /// Scratch space that is left within the reserve, which stays in the driver's pool between requests.
    fn pooled_free(&self) -> u64 {
        let used: u64 = self.scratch.iter().map(|(_, bytes)| bytes).sum();
        scratch_reserve(self.budget).saturating_sub(used).min(self.scratch_free)
    }

    /// Loads the kernel, uploads a batch and returns its call. If scratch space is short, first frees all allocations
    /// but the first `kept`.
    fn prepare_batch(&mut self, batch: Batch, code: &Code, call: Call, kept: usize) -> Result<Call, DeviceError> {
        self.load(code)?;
        if batch.bytes() > self.pooled_free() {
            self.free_scratch(kept);
        }
        let address = self.allocate_scratch(batch.bytes() as usize / 8)?;
        let chunks = batch.chunks as u64;
        let (words, table) = batch.finish(address);
        self.write(address, &words)?;
        Ok(Call { table, chunks, ..call })
    }

    /// Finds the resident inputs of a chunk, and uploads those that were just admitted.
    fn buffers(
        &mut self,
        chunk: &Chunk,
        columns: &[usize],
        admitted: &BTreeSet<ColumnId>,
    ) -> Result<ChunkBuffers, DeviceError> {
        let mut buffers = ChunkBuffers { deleted: None, columns: Vec::new() };
        for index in columns {
            buffers.columns.push(self.resident(Input::Column(&chunk.columns()[*index]), admitted)?);
        }
        if let Some(bitmap) = chunk.shared_deleted() {
            buffers.deleted = self.resident(Input::Deleted(bitmap), admitted)?;
        }
        Ok(buffers)
    }

    fn resident(&mut self, input: Input<'_>, admitted: &BTreeSet<ColumnId>) -> Result<Option<Buffer>, DeviceError> {
        let id = input.id();
        let is_column = matches!(input, Input::Column(_));
        let mut state = self.shared.lock();
        if let Some(buffer) = state.residency.get(id) {
            state.stats.hits += u64::from(is_column);
            return Ok(Some(buffer));
        }
        state.stats.uploads += u64::from(is_column);
        drop(state);
        if !admitted.contains(&id) {
            return Ok(None);
        }
        let mut image = Image::default();
        let offsets = image.push_input(input);
        let address = self.device()?.allocate(image.words.len())?;
        self.write(address, &image.words).inspect_err(|_| self.free(address))?;
        let buffer = Buffer { address, bytes: image.words.len() as u64 * 8, offsets };
        self.shared.lock().residency.insert(id, buffer);
        Ok(Some(buffer))
    }

    /// Compiles a kernel unless it is cached.
    pub fn load(&mut self, code: &Code) -> Result<(), DeviceError> {
        let mut state = self.shared.lock();
        if let Some(outcome) = state.kernels.get(code) {
            return outcome.map_err(DeviceError::Kernel);
        }
        state.stats.compilations += 1;
        state.is_compiling = true;
        drop(state);
        let loaded = self.device().and_then(|device| device.load(code));
        self.shared.progress.fetch_add(1, Ordering::Relaxed);
        self.shared.lock().is_compiling = false;
        let outcome = match &loaded {
            Ok(()) => Ok(()),
            Err(DeviceError::Kernel(reason)) => Err(reason.clone()),
            Err(_) => return loaded,
        };
        let evicted = self.shared.lock().kernels.insert(code, outcome);
        if let Some(code) = evicted {
            self.device()?.unload(&code);
        }
        loaded
    }

    /// Launches a kernel that [`Engine::load`] has just loaded.
    pub fn launch(&mut self, code: &Code, call: &Call) -> Result<(), DeviceError> {
        self.shared.progress.fetch_add(1, Ordering::Relaxed);
        self.device()?.launch(code, call)
    }

    /// Allocates memory that lasts until the end of the request.
    pub fn allocate_scratch(&mut self, words: usize) -> Result<u64, DeviceError> {
        let bytes = words.max(1) as u64 * 8;
        if bytes > self.scratch_free {
            return Err(DeviceError::OverBudget { bytes, budget: self.budget });
        }
        let address = self.device()?.allocate(words.max(1))?;
        self.scratch.push((address, bytes));
        self.scratch_free -= bytes;
        Ok(address)
    }

    pub fn upload_scratch(&mut self, words: &[u64]) -> Result<u64, DeviceError> {
        let address = self.allocate_scratch(words.len())?;
        self.write(address, words)?;
        Ok(address)
    }

    /// Frees all scratch allocations but the first `kept`.
    pub fn free_scratch(&mut self, kept: usize) {
        for (address, bytes) in self.scratch.split_off(kept) {
            self.free(address);
            self.scratch_free += bytes;
        }
    }

    pub fn write(&mut self, address: u64, words: &[u64]) -> Result<(), DeviceError> {
        self.shared.progress.fetch_add(1, Ordering::Relaxed);
        self.device()?.write(address, words)?;
        self.shared.lock().stats.uploaded_bytes += words.len() as u64 * 8;
        Ok(())
    }

    pub fn read(&mut self, address: u64, words: usize) -> Result<Vec<u64>, DeviceError> {
        self.shared.progress.fetch_add(1, Ordering::Relaxed);
        self.device()?.read(address, words)
    }
}
