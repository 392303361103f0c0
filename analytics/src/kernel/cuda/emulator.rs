//! Emulator: a device that runs the CUDA sources on the CPU, for tests.
//!
//! The sources go through the C++ compiler `c++`, and a block is 256 fibers that synchronize as threads do
//! (`emulate.h`). Everything above the driver is the real code: planning, residency, eviction and fallback.
//!
//! ```
//! use kvorum_analytics::{executor::Executor, kernel::{Cpu, cuda::Emulator}};
//!
//! let emulator = Emulator::new(1 << 20);
//! let executor = Executor::new(Cpu::new(1), emulator.open_device());
//! emulator.lose_device(); // The next scan on it falls back to the CPU.
//! ```

use super::{Call, Code, Cuda, Device, DeviceError, EMBEDDED, Measured, Measurement, Settings, start};
use crate::kernel::Kernel;
use std::{
    collections::BTreeMap,
    process::Command,
    sync::{Arc, Condvar, Mutex, MutexGuard},
};

/// What memory holds before it is written and after it is freed.
const POISON: u64 = 0xDEAD_BEEF_DEAD_BEEF;

/// Blocks of a launch.
const BLOCKS: u32 = 3;

/// Words around every allocation that no kernel may write.
const FENCE: usize = 8;

/// Runs a kernel's blocks.
const HOST: &str = r#"
static const kv_call* kv_host_call;
extern "C" void kv_host(unsigned blocks, const kv_call* call) {
    kv_host_call = call;
    emu::launch(blocks, KV_THREADS, [] { KERNEL(*kv_host_call); });
}
"#;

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
    /// It runs the embedded kernel, as a machine without NVRTC does: one compilation of a second or two serves every
    /// query.
    #[must_use]
    pub fn new(memory_bytes: u64) -> Emulator {
        let control = Mutex::new(Control { memory_bytes, ..Control::default() });
        Emulator { control: Arc::new((control, Condvar::new())), has_compiler: false }
    }

    /// Compiles a kernel for each query shape, as a machine with NVRTC does.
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
        Command::new("c++").arg("--version").output().map_err(|error| format!("the emulator needs `c++`: {error}"))?;
        let emulator = self.clone();
        start(settings, || Ok(Box::new(Emulated { emulator, memory: BTreeMap::new(), kernels: BTreeMap::new() })))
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
    /// Allocations with their fences, in units of 16 bytes for the alignment, and their size in words.
    memory: BTreeMap<u64, (Vec<u128>, usize)>,
    /// The directory outlives the library, so that no later library gets the same path.
    kernels: BTreeMap<Code, (libloading::Library, tempfile::TempDir)>,
}

impl Emulated {
    fn words(&mut self, address: u64) -> &mut [u64] {
        let (memory, words) = self.memory.get_mut(&address).expect("the address is allocated");
        &mut bytemuck::cast_slice_mut(memory)[FENCE..FENCE + *words]
    }
}

fn compile(source: &str) -> Result<(libloading::Library, tempfile::TempDir), Box<dyn std::error::Error>> {
    let directory = tempfile::tempdir()?;
    let input = directory.path().join("kernel.cpp");
    let output = directory.path().join("kernel.so");
    std::fs::write(&input, format!("{}\n{source}\n{HOST}", include_str!("emulate.h")))?;
    let flags = ["-std=c++17", "-O1", "-ffp-contract=off", "-w", "-shared", "-fPIC", "-o"];
    let compiled = Command::new("c++").args(flags).arg(&output).arg(&input).output()?;
    assert!(compiled.status.success(), "{}\n{source}", String::from_utf8_lossy(&compiled.stderr));
    #[expect(unsafe_code, reason = "sound: a library we just wrote, without anything that runs when it is opened")]
    let library = unsafe { libloading::Library::new(output) }?;
    Ok((library, directory))
}

impl Device for Emulated {
    fn name(&self) -> String {
        "emulated device".to_owned()
    }

    fn compiler(&self) -> Result<String, String> {
        if self.emulator.has_compiler { Ok("c++".to_owned()) } else { Err("no compiler is emulated".to_owned()) }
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
        let mut memory = vec![u128::from(POISON) << 64 | u128::from(POISON); words.div_ceil(2) + FENCE];
        let address = memory.as_mut_ptr() as u64 + FENCE as u64 * 8;
        self.memory.insert(address, (memory, words));
        Ok(address)
    }

    fn write(&mut self, address: u64, words: &[u64]) -> Result<(), DeviceError> {
        drop(self.emulator.call()?);
        self.words(address)[..words.len()].copy_from_slice(words);
        Ok(())
    }

    fn load(&mut self, code: &Code) -> Result<(), DeviceError> {
        drop(self.emulator.call()?);
        let source = match code {
            Code::Generated(source) => format!("{source}\n#define KERNEL scan"),
            Code::Embedded(name) => format!("{EMBEDDED}\n#define KERNEL {name}"),
        };
        let kernel = compile(&source).map_err(|error| DeviceError::Kernel(error.to_string()))?;
        self.kernels.insert(code.clone(), kernel);
        Ok(())
    }

    fn unload(&mut self, code: &Code) {
        self.kernels.remove(code).expect("the kernel is loaded");
    }

    fn launch(&mut self, code: &Code, call: &Call) -> Result<(), DeviceError> {
        drop(self.emulator.call()?);
        #[expect(unsafe_code, reason = "sound: the function has this signature, and the addresses are our allocations")]
        let host = unsafe { self.kernels[code].0.get::<extern "C" fn(u32, *const Call)>(b"kv_host\0") };
        host.expect("every library defines it")(BLOCKS, call);
        Ok(())
    }

    fn read(&mut self, address: u64, words: usize) -> Result<Vec<u64>, DeviceError> {
        drop(self.emulator.call()?);
        Ok(self.words(address)[..words].to_vec())
    }

    fn free(&mut self, address: u64) {
        self.words(address).fill(POISON);
        let (memory, words) = self.memory.remove(&address).expect("the address is allocated");
        self.emulator.control().allocated_bytes -= words as u64 * 8;
        let is_intact = bytemuck::cast_slice::<_, u64>(&memory).iter().all(|word| *word == POISON);
        assert!(is_intact, "a kernel wrote outside its allocation");
    }

    fn measure(&mut self, _: Measured) -> Result<Measurement, DeviceError> {
        Err(DeviceError::Kernel("the emulator measures no time".to_owned()))
    }
}

impl Drop for Emulated {
    fn drop(&mut self) {
        self.emulator.control().allocated_bytes -=
            self.memory.values().map(|(_, words)| *words as u64 * 8).sum::<u64>();
    }
}
