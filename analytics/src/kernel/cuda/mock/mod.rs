//! Test stand-ins for a GPU: a PTX interpreter, and a mock `libcuda` that runs it.
//!
//! Both are one C++ library, because a process under test must load the mock as its driver. `c++` takes seconds to
//! compile it and each test is a process, so the result is cached beside the test program.
//!
//! **Invariant.** An unknown instruction, an access out of bounds or to freed memory, and a barrier that some threads
//! never reach are faults that name their cause. None is ever skipped.

use super::{Call, device::THREADS};
use std::{
    ffi::{CStr, CString, OsString, c_char},
    io,
    path::Path,
    process::Command,
    sync::LazyLock,
};
use tempfile::{NamedTempFile, TempDir};
use xxhash_rust::xxh3::xxh3_64;

const SOURCE: &str = concat!(include_str!("instructions.h"), include_str!("interpreter.h"), include_str!("driver.cpp"));

/// `nodelete`: `cudarc` opens and closes a library to see whether it exists.
const FLAGS: [&str; 7] = ["-std=c++17", "-O1", "-ffp-contract=off", "-w", "-shared", "-fPIC", "-Wl,-z,nodelete"];

/// The first name that `cudarc` tries, so the mock hides an installed driver.
const LIBRARY_NAME: &str = "libcuda.so";

/// What memory holds before it is written.
const POISON: u64 = 0xDEAD_BEEF_DEAD_BEEF;

/// The layout of device addresses; the same as in `instructions.h`.
const OFFSET_BITS: u32 = 36;
const FIRST_ALLOCATION: usize = 4;

static LIBRARY: LazyLock<io::Result<Vec<u8>>> = LazyLock::new(read_or_compile);

fn read_or_compile() -> io::Result<Vec<u8>> {
    let hash = xxh3_64(format!("{FLAGS:?}{SOURCE}").as_bytes());
    let cached = std::env::current_exe()?.with_file_name(format!("mock-cuda-{hash:016x}"));
    if let Ok(library) = std::fs::read(&cached) {
        return Ok(library);
    }
    let library = compile()?;
    // The directory may be read-only.
    let _ = write_atomically(&cached, &library);
    Ok(library)
}

fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = NamedTempFile::new_in(path.parent().expect("a file is in a directory"))?;
    std::fs::write(file.path(), bytes)?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}

fn compile() -> io::Result<Vec<u8>> {
    let directory = tempfile::tempdir()?;
    let input = directory.path().join("mock.cpp");
    let output = directory.path().join("mock.so");
    std::fs::write(&input, SOURCE)?;
    let compiled = Command::new("c++").args(FLAGS).arg("-o").arg(&output).arg(&input).output()?;
    assert!(compiled.status.success(), "{}", String::from_utf8_lossy(&compiled.stderr));
    std::fs::read(output)
}

/// A directory with a mock NVIDIA driver, for a child process to load. It lasts as long as this value.
///
/// The mock has one device, of compute capability 7.5 and with `MOCK_MEMORY_MIB` of memory (default 64). It runs the
/// embedded PTX, and NVRTC's if that is installed. A fault in a kernel aborts the process.
#[derive(Debug)]
pub struct MockDriver {
    directory: TempDir,
}

impl MockDriver {
    /// Writes the driver.
    ///
    /// # Errors
    /// If there is no C++ compiler, or no temporary directory.
    pub fn new() -> io::Result<MockDriver> {
        let library =
            LIBRARY.as_ref().map_err(|error| io::Error::other(format!("the mock GPU needs `c++`: {error}")))?;
        let directory = tempfile::tempdir()?;
        std::fs::write(directory.path().join(LIBRARY_NAME), library)?;
        Ok(MockDriver { directory })
    }

    /// The value of `LD_LIBRARY_PATH` for the child: the mock, then this process's own path.
    #[must_use]
    pub fn library_path(&self) -> OsString {
        let mut path = self.directory.path().as_os_str().to_owned();
        if let Some(inherited) = std::env::var_os("LD_LIBRARY_PATH").filter(|inherited| !inherited.is_empty()) {
            path.push(":");
            path.push(inherited);
        }
        path
    }

    /// Adds an NVRTC library of this name, which has a version and compiles to nothing.
    #[cfg(test)]
    pub(super) fn mock_nvrtc(&self, name: &str) -> io::Result<()> {
        std::os::unix::fs::symlink(LIBRARY_NAME, self.directory.path().join(name))
    }
}

/// Device memory for the interpreter. An address is never used twice.
#[derive(Default)]
pub(super) struct Memory {
    allocations: Vec<Option<Vec<u64>>>,
}

impl Memory {
    pub fn allocate(&mut self, words: usize) -> u64 {
        self.allocations.push(Some(vec![POISON; words]));
        ((FIRST_ALLOCATION + self.allocations.len() - 1) as u64) << OFFSET_BITS
    }

    pub fn words(&mut self, address: u64) -> &mut [u64] {
        self.slot(address).as_mut().expect("the address is allocated")
    }

    /// Returns the bytes that were freed.
    pub fn free(&mut self, address: u64) -> u64 {
        self.slot(address).take().expect("the address is allocated").len() as u64 * 8
    }

    pub fn bytes(&self) -> u64 {
        self.allocations.iter().flatten().map(|words| words.len() as u64 * 8).sum()
    }

    fn slot(&mut self, address: u64) -> &mut Option<Vec<u64>> {
        &mut self.allocations[(address >> OFFSET_BITS) as usize - FIRST_ALLOCATION]
    }
}

/// Mirrors `Allocation` in `instructions.h`.
#[repr(C)]
struct Allocation {
    data: *mut u64,
    bytes: usize,
}

/// Mirrors `Launch` in `interpreter.h`.
#[repr(C)]
struct Launch {
    blocks: u64,
    threads: u64,
    dynamic_shared_bytes: u64,
    param: Allocation,
    allocations: *const Allocation,
    allocation_count: usize,
}

/// The interpreter, loaded into this process without its driver being used.
pub(super) struct Interpreter {
    library: libloading::Library,
}

impl Interpreter {
    pub fn get() -> Result<&'static Interpreter, String> {
        static LOADED: LazyLock<Result<Interpreter, String>> = LazyLock::new(|| {
            let driver = MockDriver::new().map_err(|error| error.to_string())?;
            #[expect(unsafe_code, reason = "sound: a library we just wrote, which only initializes its own variables")]
            let library = unsafe { libloading::Library::new(driver.directory.path().join(LIBRARY_NAME)) };
            Ok(Interpreter { library: library.map_err(|error| error.to_string())? })
        });
        LOADED.as_ref().map_err(String::clone)
    }

    /// Runs the kernel `name` of a module. The error is its fault.
    pub fn run(&self, (ptx, name): (&str, &str), blocks: u64, call: &Call, memory: &mut Memory) -> Result<(), String> {
        type Run = unsafe extern "C" fn(*const c_char, *const c_char, *const Launch) -> *const c_char;
        let ptx = CString::new(ptx).map_err(|error| error.to_string())?;
        let name = CString::new(name).map_err(|error| error.to_string())?;
        let allocation = |words: &mut Option<Vec<u64>>| match words {
            Some(words) => Allocation { data: words.as_mut_ptr(), bytes: words.len() * 8 },
            None => Allocation { data: std::ptr::null_mut(), bytes: 0 },
        };
        let allocations: Vec<Allocation> = memory.allocations.iter_mut().map(allocation).collect();
        let mut call = *call;
        let launch = Launch {
            blocks,
            threads: u64::from(THREADS),
            dynamic_shared_bytes: call.kept_words * 8,
            param: Allocation { data: (&raw mut call).cast(), bytes: size_of::<Call>() },
            allocations: allocations.as_ptr(),
            allocation_count: allocations.len(),
        };
        #[expect(unsafe_code, reason = "sound: this is its signature, and it stays within the memory it is given")]
        unsafe {
            let run = self.library.get::<Run>(b"kv_run\0").map_err(|error| error.to_string())?;
            let fault = run(ptx.as_ptr(), name.as_ptr(), &raw const launch);
            if fault.is_null() { Ok(()) } else { Err(CStr::from_ptr(fault).to_string_lossy().into_owned()) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs instructions that find a live allocation of 256 words in `%rd1`, a freed one in `%rd2`, and the thread's
    /// number in `%r1`. Returns the first word of the live one.
    fn run(interpreter: &Interpreter, body: &str) -> Result<u64, String> {
        let mut memory = Memory::default();
        let live = memory.allocate(256);
        let freed = memory.allocate(256);
        memory.words(live).fill(0);
        memory.free(freed);
        let ptx = format!(
            ".entry test(.param .align 8 .b8 call[{}]) {{ .reg .b64 %rd<9>; .reg .b32 %r<9>; .reg .pred %p<9>;
             .shared .align 8 .b8 kept[64]; .local .align 8 .b8 stack[16];
             ld.param.u64 %rd1, [call]; ld.param.u64 %rd2, [call+16]; mov.u32 %r1, %tid.x; {body} ret; }}",
            size_of::<Call>()
        );
        interpreter.run((&ptx, "test"), 2, &Call::new([live, 0, freed, 0], &[]), &mut memory)?;
        Ok(memory.words(live)[0])
    }

    #[test]
    fn interpreter_runs_every_thread_and_names_each_fault() {
        let Ok(interpreter) = Interpreter::get().inspect_err(|reason| println!("SKIPPED: {reason}")) else { return };
        let sum = "cvt.u64.u32 %rd3, %r1; bar.sync 0; atom.global.add.u64 %rd4, [%rd1], %rd3;";
        assert_eq!(run(interpreter, sum), Ok(2 * (0..256).sum::<u64>()));
        let shuffle = "shfl.sync.bfly.b32 %r2, %r1, 1, 31, -1;";
        let skip = |threads: u32, body: &str| format!("setp.lt.u32 %p1, %r1, {threads}; @%p1 bra END; {body} END:");
        let late = format!("{} bra BACK;", skip(5, &format!("BACK: {shuffle} ret;")));
        assert_eq!(run(interpreter, &late), Ok(0), "five lanes reach the shuffle by a backward branch");
        for (body, fault) in [
            (skip(256, "sin.approx.f32 %r2, %r1;"), "unknown instruction sin.approx.f32"),
            ("add.sat.s32 %r2, %r1, 1;".to_owned(), "unknown instruction add.sat.s32"),
            ("mov.u32 %r2, %clock;".to_owned(), "unknown operand %clock"),
            ("ld.global.u64 %rd3, [%rd1+2048];".to_owned(), "out of bounds: byte 2048 of an allocation"),
            ("st.global.u64 [%rd1+-8], 1;".to_owned(), "out of bounds"),
            ("st.shared.u64 [kept+64], 1;".to_owned(), "out of bounds: byte 64 of shared memory"),
            ("st.local.u64 [stack+16], 1;".to_owned(), "out of bounds: byte 16 of local memory"),
            ("ld.global.v2.u64 {%rd3, %rd4}, [%rd1+8];".to_owned(), "misaligned access"),
            ("ld.global.u64 %rd3, [%rd2];".to_owned(), "use after free"),
            (skip(5, "bar.sync 0;"), "divergent barrier: some lanes"),
            (skip(5, shuffle), "divergent barrier: some lanes"),
            (skip(64, "bar.sync 0;"), "divergent barrier: the warps"),
        ] {
            let outcome = run(interpreter, &body);
            assert!(outcome.as_ref().is_err_and(|found| found.starts_with(fault)), "{body}: {outcome:?}");
        }
    }
}
