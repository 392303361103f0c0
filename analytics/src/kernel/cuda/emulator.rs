//! Emulator: a device that runs the kernels' PTX in an interpreter, for tests.
//!
//! Everything above the driver is the real code: planning, residency, eviction and fallback. It loads no driver, so a
//! process may have any number of emulators beside a real device. [`super::MockDriver`] tests the driver code too.
//!
//! ```
//! use kvorum_analytics::{executor::Executor, kernel::{Cpu, cuda::Emulator}};
//!
//! let emulator = Emulator::new(1 << 20);
//! let executor = Executor::new(Cpu::new(1), emulator.open_device());
//! emulator.lose_device(); // The next scan on it falls back to the CPU.
//! ```

use super::{
    Call, Code, Cuda, Device, DeviceError, Measured, Measurement, Settings,
    device::PTX,
    layout::shared_bytes_max,
    mock::{Interpreter, Memory},
    nvrtc::{Nvrtc, OLDEST_ARCH},
    plan::{Kernels, Target},
    start,
};
use crate::kernel::Kernel;
use std::{
    collections::BTreeMap,
    sync::{Arc, Condvar, Mutex, MutexGuard},
};

/// Blocks of a launch.
const BLOCKS: u64 = 3;

/// Shared memory of a multiprocessor, as in an A100.
const SHARED_BYTES: usize = 164 << 10;

/// Opens an emulated device and injects faults into it. Clones control the same device.
#[derive(Clone, Debug)]
pub struct Emulator {
    control: Arc<(Mutex<Control>, Condvar)>,
    has_compiler: bool,
}

#[derive(Debug, Default)]
struct Control {
    memory_bytes: u64,
    allocated_bytes: u64,
    /// Calls that succeed before the device is lost.
    calls_left: Option<u64>,
    is_hung: bool,
}

impl Emulator {
    /// A device with this much memory, of which the budget is four fifths.
    ///
    /// It runs the embedded kernel, as a machine without NVRTC does.
    #[must_use]
    pub fn new(memory_bytes: u64) -> Emulator {
        let control = Mutex::new(Control { memory_bytes, ..Control::default() });
        Emulator { control: Arc::new((control, Condvar::new())), has_compiler: false }
    }

    /// Compiles a kernel for each query shape, as a machine with NVRTC does.
    ///
    /// Where NVRTC is not installed, kernels are still generated, cached and counted, but the embedded one runs.
    #[must_use]
    pub fn with_compiler(self) -> Emulator {
        Emulator { has_compiler: true, ..self }
    }

    /// Starts the device.
    ///
    /// # Errors
    /// If there is no C++ compiler.
    pub fn open(&self) -> Result<Cuda, String> {
        self.open_with(Settings::default())
    }

    /// The same, as [`crate::executor::Executor::new`] takes it.
    ///
    /// # Errors
    /// If there is no C++ compiler.
    pub fn open_device(&self) -> Result<Arc<dyn Kernel>, String> {
        Ok(Arc::new(self.open()?))
    }

    pub(super) fn open_with(&self, settings: Settings) -> Result<Cuda, String> {
        let nvrtc = if self.has_compiler { Nvrtc::open().ok() } else { None };
        self.open_with_nvrtc(settings, nvrtc)
    }

    pub(super) fn open_with_nvrtc(&self, settings: Settings, nvrtc: Option<Nvrtc>) -> Result<Cuda, String> {
        let interpreter = Interpreter::get()?;
        let emulator = self.clone();
        let device = Emulated { emulator, interpreter, nvrtc, memory: Memory::default(), kernels: BTreeMap::new() };
        start(settings, || Ok(Box::new(device)))
    }

    /// Makes every further call to the device fail.
    pub fn lose_device(&self) {
        self.lose_device_after(0);
    }

    /// Loses the device after so many more allocations, transfers, compilations and launches.
    pub fn lose_device_after(&self, calls: u64) {
        self.control().calls_left = Some(calls);
    }

    /// While set, calls to the device block.
    pub fn set_hung(&self, is_hung: bool) {
        self.control().is_hung = is_hung;
        self.control.1.notify_all();
    }

    /// Changes the memory size, as another process does by allocating or freeing.
    pub fn set_memory_bytes(&self, bytes: u64) {
        self.control().memory_bytes = bytes;
    }

    /// Bytes allocated now, by the device's own count.
    #[must_use]
    pub fn allocated_bytes(&self) -> u64 {
        self.control().allocated_bytes
    }

    fn control(&self) -> MutexGuard<'_, Control> {
        self.control.0.lock().expect("no panic while the lock is held")
    }

    /// Applies the injected faults to one call.
    fn call(&self) -> Result<MutexGuard<'_, Control>, DeviceError> {
        let control = self.control.1.wait_while(self.control(), |control| control.is_hung);
        let mut control = control.expect("no panic while the lock is held");
        if let Some(calls) = &mut control.calls_left {
            *calls = calls.checked_sub(1).ok_or_else(|| DeviceError::Lost("injected fault".to_owned()))?;
        }
        Ok(control)
    }
}

struct Emulated {
    emulator: Emulator,
    interpreter: &'static Interpreter,
    nvrtc: Option<Nvrtc>,
    memory: Memory,
    /// The PTX and the name of each loaded kernel.
    kernels: BTreeMap<Code, (String, &'static str)>,
}

impl Device for Emulated {
    fn name(&self) -> String {
        "emulated device".to_owned()
    }

    fn compiler(&self) -> Result<String, String> {
        match self.nvrtc {
            Some(Nvrtc { version: (major, minor), .. }) => Ok(format!("NVRTC {major}.{minor} for {OLDEST_ARCH}")),
            None if self.emulator.has_compiler => Ok("emulated, without NVRTC".to_owned()),
            None => Err("no compiler is emulated".to_owned()),
        }
    }

    fn target(&self) -> Target {
        let kernels = match self.nvrtc {
            Some(_) => Kernels::Generated,
            None if self.emulator.has_compiler => Kernels::Substituted,
            None => Kernels::Embedded,
        };
        Target { kernels, shared_bytes_max: shared_bytes_max(SHARED_BYTES) }
    }

    fn free_bytes(&mut self) -> Result<u64, DeviceError> {
        let control = self.emulator.control();
        Ok(control.memory_bytes.saturating_sub(control.allocated_bytes))
    }

    fn allocate(&mut self, words: usize) -> Result<u64, DeviceError> {
        let mut control = self.emulator.call()?;
        if control.allocated_bytes + words as u64 * 8 > control.memory_bytes {
            return Err(DeviceError::OutOfMemory);
        }
        control.allocated_bytes += words as u64 * 8;
        Ok(self.memory.allocate(words))
    }

    fn write(&mut self, address: u64, words: &[u64]) -> Result<(), DeviceError> {
        drop(self.emulator.call()?);
        self.memory.words(address)[..words.len()].copy_from_slice(words);
        Ok(())
    }

    fn load(&mut self, code: &Code) -> Result<(), DeviceError> {
        drop(self.emulator.call()?);
        let kernel = match (code, self.nvrtc) {
            (Code::Generated(source), Some(nvrtc)) => {
                let (ptx, _) = nvrtc.compile(source, OLDEST_ARCH, &[]).map_err(DeviceError::Kernel)?;
                (String::from_utf8_lossy(&ptx).trim_end_matches('\0').to_owned(), "scan")
            }
            (Code::Generated(_), None) => (PTX.to_owned(), "interpret"),
            (Code::Embedded(name), _) => (PTX.to_owned(), *name),
        };
        self.kernels.insert(code.clone(), kernel);
        Ok(())
    }

    fn unload(&mut self, code: &Code) {
        self.kernels.remove(code).expect("the kernel is loaded");
    }

    fn launch(&mut self, code: &Code, call: &Call) -> Result<(), DeviceError> {
        drop(self.emulator.call()?);
        let (ptx, name) = &self.kernels[code];
        if let Err(fault) = self.interpreter.run((ptx, name), BLOCKS, call, &mut self.memory) {
            panic!("the kernel `{name}` faulted: {fault}");
        }
        Ok(())
    }

    fn read(&mut self, address: u64, words: usize) -> Result<Vec<u64>, DeviceError> {
        drop(self.emulator.call()?);
        Ok(self.memory.words(address)[..words].to_vec())
    }

    fn free(&mut self, address: u64) {
        self.emulator.control().allocated_bytes -= self.memory.free(address);
    }

    fn measure(&mut self, _: Measured) -> Result<Measurement, DeviceError> {
        Err(DeviceError::Kernel("the emulator measures no time".to_owned()))
    }
}

impl Drop for Emulated {
    fn drop(&mut self) {
        self.emulator.control().allocated_bytes -= self.memory.bytes();
    }
}
