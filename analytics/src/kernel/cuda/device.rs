//! CUDA driver backend, through `cudarc`, loaded on first use.
//!
//! ```text
//!   pinned │ buffer 1 │ ─copy stream─▶ device memory ─event─▶ compute stream: launch
//!          │ buffer 2 │               one buffer is filled while the other one is transferred
//! ```
//!
//! `cudarc` panics on a missing symbol. So the driver's version is checked first, and only functions of CUDA 12.0 are
//! called. The bindings are those of CUDA 13, which know the newer error codes.
//!
//! **Invariant.** A `Driver` is created and used by one thread. A launch waits for all earlier uploads, and a free
//! for all earlier launches. Both wait on the device; the host waits once for a scan, when it reads the output.

use super::{
    Call, Code, Device, DeviceError, Measured, Measurement,
    group_table::COMPACT,
    layout::shared_bytes_max,
    nvrtc::{Nvrtc, OLDEST_ARCH},
    plan::{Kernels, Target},
};
use crate::kernel::offload::NO_DRIVER;
use cudarc::{
    driver::{
        CudaContext, CudaEvent, CudaFunction, CudaModule, CudaSlice, CudaStream, DevicePtr as _, DeviceRepr,
        DriverError, LaunchConfig, PinnedHostSlice, PushKernelArg as _,
        sys::{self, CUdevice_attribute as Attribute},
    },
    nvrtc::Ptx,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// The kernels of [`super::EMBEDDED`], as `kernel-bench ptx` compiled them.
pub const PTX: &str = include_str!("embedded.ptx");

/// CUDA 12.0, as reported by `cuDriverGetVersion`.
const DRIVER_VERSION_MIN: i32 = 12_000;

const CAPABILITY_MIN: (i32, i32) = (7, 5);

/// Words of one pinned buffer: 4 MiB.
const STAGING_WORDS: usize = 512 << 10;

/// Words of the largest column of a chunk.
const COLUMN_WORDS: usize = crate::limits::CHUNK_ROWS;

/// Threads per block. The kernel sources assume this value.
pub const THREADS: u32 = 256;

/// Launches whose times are kept for [`Measured::Launches`].
const TIMES_MAX: usize = 1_024;

/// Compiled and loaded on open, to check that NVRTC and the driver are compatible.
const PROBE: &str = "extern \"C\" __global__ void scan() {}";

#[expect(unsafe_code, reason = "sound: words in the order of `kv_call`, without padding")]
unsafe impl DeviceRepr for Call {}

/// A device and its driver.
pub struct Driver {
    context: Arc<CudaContext>,
    compute: Arc<CudaStream>,
    staging: Staging,
    memory: BTreeMap<u64, CudaSlice<u64>>,
    kernels: BTreeMap<Code, CudaFunction>,
    embedded: Option<Arc<CudaModule>>,
    /// The compiler and its target, or why there is none.
    compiler: Result<(Nvrtc, String), String>,
    /// Begin and end of each launch.
    times: Vec<(CudaEvent, CudaEvent)>,
    /// Blocks of the last kernel that fit a multiprocessor.
    last_blocks: u32,
    multiprocessors: u32,
    shared_bytes_max: usize,
    /// Whether a launch was queued since the copy stream last waited for the compute stream.
    has_launched: bool,
    /// `None` on a device without stream-ordered allocation.
    pool: Option<Pool>,
}

/// The device's default memory pool, which `cudarc` allocates from.
struct Pool {
    handle: sys::CUmemoryPool,
    /// Every synchronization returns unused memory to the system while the pool holds more than this, used or not.
    release_threshold: u64,
}

#[expect(unsafe_code, reason = "sound: the default pool lives as long as its device, and these attributes are u64")]
impl Pool {
    fn of(context: &CudaContext) -> Result<Pool, DriverError> {
        let mut handle = std::ptr::null_mut();
        unsafe { sys::cuDeviceGetDefaultMemPool(&raw mut handle, context.cu_device()) }.result()?;
        Ok(Pool { handle, release_threshold: 0 })
    }

    fn set_release_threshold(&mut self, bytes: u64) -> Result<(), DriverError> {
        self.release_threshold = bytes;
        let attribute = sys::CUmemPool_attribute::CU_MEMPOOL_ATTR_RELEASE_THRESHOLD;
        unsafe { sys::cuMemPoolSetAttribute(self.handle, attribute, (&raw mut self.release_threshold).cast()) }.result()
    }

    fn unused_bytes(&self) -> Result<u64, DriverError> {
        let get = |attribute| {
            let mut bytes = 0_u64;
            unsafe { sys::cuMemPoolGetAttribute(self.handle, attribute, (&raw mut bytes).cast()) }.result()?;
            Ok::<_, DriverError>(bytes)
        };
        let reserved = get(sys::CUmemPool_attribute::CU_MEMPOOL_ATTR_RESERVED_MEM_CURRENT)?;
        Ok(reserved.saturating_sub(get(sys::CUmemPool_attribute::CU_MEMPOOL_ATTR_USED_MEM_CURRENT)?))
    }
}

/// The copy stream and the pinned buffers through which every upload passes.
struct Staging {
    stream: Arc<CudaStream>,
    buffers: [PinnedHostSlice<u64>; 2],
    /// Words used of the first buffer, which is being filled.
    filled: usize,
    /// Completes when the second buffer has been transferred.
    transferred: Option<CudaEvent>,
}

impl Staging {
    fn new(context: &Arc<CudaContext>) -> Result<Staging, DriverError> {
        #[expect(
            unsafe_code,
            reason = "sound: any content is valid words, and they are written before they are copied"
        )]
        let buffers = unsafe { [context.alloc_pinned(STAGING_WORDS)?, context.alloc_pinned(STAGING_WORDS)?] };
        Ok(Staging { stream: context.new_stream()?, buffers, filled: 0, transferred: None })
    }

    /// Starts a transfer to the beginning of `target`. Waits only when both buffers are full.
    fn upload(&mut self, words: &[u64], target: &mut CudaSlice<u64>) -> Result<(), DriverError> {
        let mut done = 0;
        while done < words.len() {
            if self.filled == STAGING_WORDS {
                if let Some(other) = self.transferred.replace(timestamp(&self.stream)?) {
                    other.synchronize()?;
                }
                self.buffers.swap(0, 1);
                self.filled = 0;
            }
            let count = (words.len() - done).min(STAGING_WORDS - self.filled);
            let staged = &mut self.buffers[0].as_mut_slice()?[self.filled..self.filled + count];
            staged.copy_from_slice(&words[done..done + count]);
            self.stream.memcpy_htod(&*staged, &mut target.slice_mut(done..done + count))?;
            self.filled += count;
            done += count;
        }
        Ok(())
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        // A transfer may still read the buffers. If this fails, the device is lost and reads nothing.
        let _ = self.stream.synchronize();
    }
}

impl From<DriverError> for DeviceError {
    fn from(error: DriverError) -> DeviceError {
        match error.0 {
            sys::CUresult::CUDA_ERROR_OUT_OF_MEMORY => DeviceError::OutOfMemory,
            // Most other errors are sticky: the context stays unusable until the process ends.
            _ => DeviceError::Lost(text(error)),
        }
    }
}

fn text(error: DriverError) -> String {
    let name = error.error_name().map(|name| name.to_string_lossy().into_owned());
    name.unwrap_or_else(|_| format!("CUDA error {}", error.0 as u32))
}

fn check_driver_version() -> Result<(), String> {
    let mut version = 0;
    #[expect(unsafe_code, reason = "sound: it opens a library, and every driver writes one integer here")]
    unsafe {
        if !sys::is_culib_present() {
            return Err(NO_DRIVER.to_owned());
        }
        sys::cuDriverGetVersion(&raw mut version).result().map_err(open_failed)?;
    }
    if version < DRIVER_VERSION_MIN {
        let major = version / 1_000;
        let minor = version % 1_000 / 10;
        return Err(format!("the NVIDIA driver supports CUDA {major}.{minor}; 12.0 is needed (driver 525 or later)"));
    }
    Ok(())
}

fn open_failed(error: DriverError) -> String {
    format!("the NVIDIA driver cannot open a device: {}", text(error))
}

/// Finds a target for which NVRTC's output loads.
///
/// A cubin comes first, because a driver refuses the PTX of an NVRTC newer than itself. PTX serves devices newer than
/// the NVRTC.
fn probe_compiler(
    nvrtc: Nvrtc,
    context: &Arc<CudaContext>,
    (major, minor): (i32, i32),
) -> Result<(Nvrtc, String), String> {
    let probe = |arch: String| {
        let (image, _) = nvrtc.compile(PROBE, &arch, &[])?;
        context.load_module(Ptx::from_binary(image)).and_then(|module| module.load_function("scan")).map_err(text)?;
        Ok((nvrtc, arch))
    };
    probe(format!("sm_{major}{minor}")).or_else(|_: String| probe(OLDEST_ARCH.to_owned())).map_err(|reason| {
        format!("NVRTC {}.{} does not work with this driver: {reason}", nvrtc.version.0, nvrtc.version.1)
    })
}

impl Driver {
    pub fn open() -> Result<Driver, String> {
        check_driver_version()?;
        if CudaContext::device_count().map_err(open_failed)? == 0 {
            return Err("the NVIDIA driver finds no device".to_owned());
        }
        let context = CudaContext::new(0).map_err(open_failed)?;
        let (major, minor) = context.compute_capability().map_err(open_failed)?;
        if (major, minor) < CAPABILITY_MIN {
            return Err(format!("the device has compute capability {major}.{minor}; 7.5 or later is needed"));
        }
        Driver::new(context, (major, minor)).map_err(open_failed)
    }

    fn new(context: Arc<CudaContext>, capability: (i32, i32)) -> Result<Driver, DriverError> {
        #[expect(
            unsafe_code,
            reason = "sound: one thread uses the context, every launch waits for the copies it needs by an event of \
                      ours, and the device is the context's own"
        )]
        unsafe {
            context.disable_event_tracking();
            // Wait without spinning. `CudaContext::set_blocking_synchronize` needs CUDA 12.1.
            let flags = sys::CUctx_flags::CU_CTX_SCHED_BLOCKING_SYNC as u32;
            sys::cuDevicePrimaryCtxSetFlags_v2(context.cu_device(), flags).result()?;
        }
        let processors = context.attribute(Attribute::CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT)?;
        let shared_bytes = context.attribute(Attribute::CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_MULTIPROCESSOR)?;
        Ok(Driver {
            compute: context.new_stream()?,
            staging: Staging::new(&context)?,
            memory: BTreeMap::new(),
            kernels: BTreeMap::new(),
            embedded: None,
            compiler: Nvrtc::find(|nvrtc| probe_compiler(nvrtc, &context, capability)),
            times: Vec::new(),
            last_blocks: 0,
            multiprocessors: u32::try_from(processors).unwrap_or(1),
            shared_bytes_max: shared_bytes_max(usize::try_from(shared_bytes).unwrap_or(0)),
            has_launched: false,
            pool: if context.has_async_alloc() { Some(Pool::of(&context)?) } else { None },
            context,
        })
    }

    fn embedded(&mut self) -> Result<Arc<CudaModule>, DriverError> {
        if let Some(module) = &self.embedded {
            return Ok(module.clone());
        }
        let module = self.context.load_module(Ptx::from_src(PTX))?;
        Ok(self.embedded.insert(module).clone())
    }

    /// Peak memory bandwidth in bytes per second: double data rate times the bus width.
    fn peak(&self) -> Result<f64, DriverError> {
        let kilohertz = self.context.attribute(Attribute::CU_DEVICE_ATTRIBUTE_MEMORY_CLOCK_RATE)?;
        let bits = self.context.attribute(Attribute::CU_DEVICE_ATTRIBUTE_GLOBAL_MEMORY_BUS_WIDTH)?;
        Ok(f64::from(kilohertz) * 1e3 * 2.0 * f64::from(bits) / 8.0)
    }

    fn occupancy(&self) -> Result<f64, DriverError> {
        let threads_max = self.context.attribute(Attribute::CU_DEVICE_ATTRIBUTE_MAX_THREADS_PER_MULTIPROCESSOR)?;
        Ok(f64::from(self.last_blocks * THREADS) / f64::from(threads_max))
    }

    fn time_copy(&self, words: usize) -> Result<Duration, DriverError> {
        let stream = &self.staging.stream;
        let from = stream.alloc_zeros::<u64>(words)?;
        let mut to = stream.alloc_zeros::<u64>(words)?;
        let begin = timestamp(stream)?;
        stream.memcpy_dtod(&from, &mut to)?;
        elapsed(&begin, &timestamp(stream)?)
    }

    /// Uploads as scans do: column by column, through the pinned buffers.
    fn time_upload(&mut self, words: usize) -> Result<Duration, DriverError> {
        let column = vec![1; COLUMN_WORDS];
        let mut target = self.staging.stream.alloc_zeros::<u64>(COLUMN_WORDS)?;
        let begin = timestamp(&self.staging.stream)?;
        for first in (0..words).step_by(COLUMN_WORDS) {
            self.staging.upload(&column[..COLUMN_WORDS.min(words - first)], &mut target)?;
        }
        elapsed(&begin, &timestamp(&self.staging.stream)?)
    }
}

/// Records a timing event on a stream. A thread that waits for it sleeps; by default it would spin.
fn timestamp(stream: &CudaStream) -> Result<CudaEvent, DriverError> {
    stream.record_event(Some(sys::CUevent_flags::CU_EVENT_BLOCKING_SYNC))
}

fn elapsed(begin: &CudaEvent, end: &CudaEvent) -> Result<Duration, DriverError> {
    type ElapsedTime = unsafe extern "C" fn(*mut f32, sys::CUevent, sys::CUevent) -> sys::CUresult;
    end.synchronize()?;
    let mut milliseconds = 0.0;
    // `CudaEvent::elapsed_ms` calls the second version of this function, which needs CUDA 12.8.
    #[expect(unsafe_code, reason = "sound: this is the function's signature, and both events are alive")]
    unsafe {
        let function = sys::culib().get::<ElapsedTime>(b"cuEventElapsedTime\0");
        let function = function.map_err(|_| DriverError(sys::CUresult::CUDA_ERROR_NOT_FOUND))?;
        function(&raw mut milliseconds, begin.cu_event(), end.cu_event()).result()?;
    }
    Ok(Duration::from_secs_f64(f64::from(milliseconds.max(0.0)) / 1e3))
}

impl Drop for Driver {
    fn drop(&mut self) {
        // After a failed request a launch may still be queued. If this fails, the device is lost and runs nothing.
        let _ = self.compute.synchronize();
        // The pool outlives the context. It shrinks when `Staging` synchronizes.
        self.memory.clear();
        if let Some(pool) = &mut self.pool {
            let _ = pool.set_release_threshold(0);
        }
    }
}

impl Device for Driver {
    fn name(&self) -> String {
        self.context.name().unwrap_or_else(|_| "unnamed device".to_owned())
    }

    fn compiler(&self) -> Result<String, String> {
        let (Nvrtc { version: (major, minor), .. }, arch) = self.compiler.clone()?;
        Ok(format!("NVRTC {major}.{minor} for {arch}"))
    }

    fn target(&self) -> Target {
        let kernels = if self.compiler.is_ok() { Kernels::Generated } else { Kernels::Embedded };
        Target { kernels, shared_bytes_max: self.shared_bytes_max }
    }

    fn keep_pooled(&mut self, bytes: u64) -> Result<(), DeviceError> {
        let Some(pool) = self.pool.as_mut().filter(|pool| pool.release_threshold != bytes) else { return Ok(()) };
        let is_lower = bytes < pool.release_threshold;
        pool.set_release_threshold(bytes)?;
        if is_lower {
            // The pool shrinks only at a synchronization, and an idle device has none.
            self.staging.stream.synchronize()?;
        }
        Ok(())
    }

    fn abandon(self: Box<Self>) {
        std::mem::forget(self);
    }

    fn free_bytes(&mut self) -> Result<u64, DeviceError> {
        // Frees are ordered on the copy stream and count only once it has reached them.
        self.staging.stream.synchronize()?;
        let pooled = self.pool.as_ref().map_or(Ok(0), Pool::unused_bytes)?;
        Ok(self.context.mem_get_info()?.0 as u64 + pooled)
    }

    fn allocate(&mut self, words: usize) -> Result<u64, DeviceError> {
        #[expect(unsafe_code, reason = "sound: any content is valid words, and they are written before they are read")]
        let memory = unsafe { self.staging.stream.alloc::<u64>(words) }?;
        let address = memory.device_ptr(&self.staging.stream).0;
        self.memory.insert(address, memory);
        Ok(address)
    }

    fn write(&mut self, address: u64, words: &[u64]) -> Result<(), DeviceError> {
        Ok(self.staging.upload(words, self.memory.get_mut(&address).expect("the address is allocated"))?)
    }

    fn load(&mut self, code: &Code) -> Result<(), DeviceError> {
        let kernel = match code {
            Code::Generated(source) => {
                let (nvrtc, arch) = self.compiler.clone().map_err(DeviceError::Kernel)?;
                let (image, _) = nvrtc.compile(source, &arch, &[]).map_err(DeviceError::Kernel)?;
                self.context.load_module(Ptx::from_binary(image)).and_then(|module| module.load_function("scan"))
            }
            Code::Embedded(name) => self.embedded().and_then(|module| module.load_function(name)),
        };
        let kernel = kernel.map_err(|error| match DeviceError::from(error) {
            // If the context still works, the driver has only rejected this kernel.
            DeviceError::Lost(reason) if self.context.synchronize().is_ok() => DeviceError::Kernel(reason),
            error => error,
        })?;
        self.kernels.insert(code.clone(), kernel);
        Ok(())
    }

    fn unload(&mut self, code: &Code) {
        // A launch may still run it. If this fails, the next call reports the lost device.
        let _ = self.compute.synchronize();
        self.kernels.remove(code);
    }

    fn launch(&mut self, code: &Code, call: &Call) -> Result<(), DeviceError> {
        let kernel = &self.kernels[code];
        self.compute.join(&self.staging.stream)?;
        let shared_bytes = call.kept_words as usize * 8;
        // Blocks loop over the tiles, so more than are resident at once would only run as a second, partial wave.
        let blocks = kernel.occupancy_max_active_blocks_per_multiprocessor(THREADS, shared_bytes, None)?.max(1);
        // A scan reports the occupancy of the kernel that reads its rows.
        if *code != COMPACT {
            self.last_blocks = blocks;
        }
        let grid_dim = (self.multiprocessors * blocks, 1, 1);
        let config = LaunchConfig { grid_dim, block_dim: (THREADS, 1, 1), shared_mem_bytes: shared_bytes as u32 };
        self.has_launched = true;
        let begin = timestamp(&self.compute)?;
        let mut arguments = self.compute.launch_builder(kernel);
        arguments.arg(call);
        #[expect(
            unsafe_code,
            reason = "sound: every kernel takes one `kv_call`; its addresses are allocations that are freed only \
                      after the launch, and the table says how many rows each one holds"
        )]
        unsafe { arguments.launch(config) }?;
        if self.times.len() >= TIMES_MAX {
            self.times.clear();
        }
        self.times.push((begin, timestamp(&self.compute)?));
        Ok(())
    }

    fn measure(&mut self, what: Measured) -> Result<Measurement, DeviceError> {
        let took = match what {
            Measured::Launches => {
                let times = std::mem::take(&mut self.times);
                times.iter().map(|(begin, end)| elapsed(begin, end)).sum::<Result<Duration, _>>()?
            }
            Measured::Copy(bytes) => self.time_copy(bytes / 8)?,
            Measured::Upload(bytes) => self.time_upload(bytes / 8)?,
        };
        Ok(Measurement { took, occupancy: self.occupancy()?, peak: self.peak()? })
    }

    fn read(&mut self, address: u64, words: usize) -> Result<Vec<u64>, DeviceError> {
        let out = self.compute.clone_dtoh(&self.memory[&address].slice(..words))?;
        self.compute.synchronize()?;
        self.has_launched = false;
        Ok(out)
    }

    fn free(&mut self, address: u64) {
        // A launch may still read it, and the free is ordered on the copy stream.
        if self.has_launched && self.staging.stream.join(&self.compute).is_err() {
            // The next call reports the lost device.
            return;
        }
        self.has_launched = false;
        self.memory.remove(&address);
    }
}
