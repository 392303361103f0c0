//! NVRTC: NVIDIA's run-time compiler, loaded on first use.
//!
//! `cudarc`'s bindings are not used, because they keep the first library that they find, even an unusable one.

use libloading::Library;
use std::{
    ffi::{CString, c_char, c_int, c_void},
    ptr,
    sync::OnceLock,
};

/// The libraries to try, in order. The name without a version is often a link into an old toolkit.
pub const LIBRARY_NAMES: [&str; 3] = ["libnvrtc.so.13", "libnvrtc.so.12", "libnvrtc.so"];

/// The oldest architecture that the kernels support. Its PTX runs on every later one.
pub const OLDEST_ARCH: &str = "compute_75";

/// No fused multiply-add, so that f64 results round as on the CPU.
const OPTIONS: [&str; 2] = ["--fmad=false", "--std=c++17"];

// The types of `nvrtc.h`. Every function returns zero on success.
type Program = *mut c_void;
type Text = *const c_char;
type Version = unsafe extern "C" fn(*mut c_int, *mut c_int) -> c_int;
type Create = unsafe extern "C" fn(*mut Program, Text, Text, c_int, *const Text, *const Text) -> c_int;
type Compile = unsafe extern "C" fn(Program, c_int, *const Text) -> c_int;
type GetSize = unsafe extern "C" fn(Program, *mut usize) -> c_int;
type Get = unsafe extern "C" fn(Program, *mut u8) -> c_int;
type Destroy = unsafe extern "C" fn(*mut Program) -> c_int;

/// The library, in a version that has every function used here.
#[derive(Clone, Copy, Debug)]
pub struct Nvrtc {
    pub version: (i32, i32),
    library: &'static Library,
}

#[expect(
    unsafe_code,
    reason = "sound: each function has its type of `nvrtc.h`, a library is never unloaded, a program is destroyed once \
              and last, and a buffer has the size that NVRTC reports"
)]
impl Nvrtc {
    pub fn open() -> Result<Nvrtc, String> {
        Nvrtc::find(Ok)
    }

    /// What `probe` makes of the first installed library that it accepts, or why the first one was not usable.
    pub fn find<T>(probe: impl Fn(Nvrtc) -> Result<T, String>) -> Result<T, String> {
        static LIBRARIES: [OnceLock<Option<Library>>; 3] = [const { OnceLock::new() }; 3];
        let mut failure = None;
        for (name, library) in LIBRARY_NAMES.into_iter().zip(&LIBRARIES) {
            let Some(library) = library.get_or_init(|| unsafe { Library::new(name) }.ok()) else { continue };
            match Nvrtc::of(library).and_then(&probe) {
                Ok(found) => return Ok(found),
                Err(reason) => failure = failure.or(Some(reason)),
            }
        }
        let missing = "no NVRTC on this machine (libnvrtc.so.12 or .13 is not on the library path)";
        Err(failure.unwrap_or_else(|| missing.to_owned()))
    }

    fn of(library: &'static Library) -> Result<Nvrtc, String> {
        let mut major = 0;
        let mut minor = 0;
        check(unsafe { Nvrtc::function::<Version>(library, "Version")?(&raw mut major, &raw mut minor) })?;
        if major < 12 {
            return Err(format!("NVRTC {major}.{minor} is too old, 12.0 or later is needed"));
        }
        Ok(Nvrtc { version: (major, minor), library })
    }

    /// `F` must be the type of the function.
    unsafe fn function<F: Copy>(library: &Library, name: &str) -> Result<F, String> {
        match unsafe { library.get::<F>(format!("nvrtc{name}").as_str()) } {
            Ok(function) => Ok(*function),
            Err(_) => Err(format!("the NVRTC library lacks nvrtc{name}")),
        }
    }

    /// Copies the `PTX`, `CUBIN` or `ProgramLog` of a program, which must be alive.
    unsafe fn output(self, program: Program, name: &str) -> Result<Vec<u8>, String> {
        let get_size: GetSize = unsafe { Nvrtc::function(self.library, &format!("Get{name}Size")) }?;
        let get: Get = unsafe { Nvrtc::function(self.library, &format!("Get{name}")) }?;
        let mut size = 0;
        check(unsafe { get_size(program, &raw mut size) })?;
        let mut bytes = vec![0; size];
        check(unsafe { get(program, bytes.as_mut_ptr()) })?;
        Ok(bytes)
    }

    /// Compiles to a cubin for `sm_XY`, or to NUL-terminated PTX for `compute_XY`. Returns it with the compiler's log.
    pub fn compile(self, source: &str, arch: &str, more_options: &[&str]) -> Result<(Vec<u8>, String), String> {
        let text = |text: &str| CString::new(text).map_err(|error| error.to_string());
        let source = text(source)?;
        let target = format!("--gpu-architecture={arch}");
        let options = [&OPTIONS[..], &[&target], more_options].concat();
        let options = options.into_iter().map(text).collect::<Result<Vec<_>, _>>()?;
        let pointers: Vec<Text> = options.iter().map(|option| option.as_ptr()).collect();
        let format = if arch.starts_with("sm_") { "CUBIN" } else { "PTX" };
        let (image, log) = unsafe {
            let create: Create = Nvrtc::function(self.library, "CreateProgram")?;
            let compile: Compile = Nvrtc::function(self.library, "CompileProgram")?;
            let destroy: Destroy = Nvrtc::function(self.library, "DestroyProgram")?;
            let mut program = ptr::null_mut();
            check(create(&raw mut program, source.as_ptr(), ptr::null(), 0, ptr::null(), ptr::null()))?;
            let compiled = check(compile(program, pointers.len() as c_int, pointers.as_ptr()));
            let image = compiled.and_then(|()| self.output(program, format));
            let log = self.output(program, "ProgramLog").unwrap_or_default();
            destroy(&raw mut program);
            (image, log)
        };
        let log = String::from_utf8_lossy(&log).trim_end_matches(['\0', '\n']).to_owned();
        match image {
            Ok(image) => Ok((image, log)),
            Err(error) => Err(format!("{error}: {log}")),
        }
    }
}

fn check(status: c_int) -> Result<(), String> {
    if status == 0 { Ok(()) } else { Err(format!("NVRTC error {status}")) }
}

/// Compiles the embedded kernels to PTX for every supported device.
///
/// A driver accepts PTX only up to its own CUDA version, so the checked-in file is made with NVRTC 12.0.
///
/// # Errors
/// If there is no NVRTC, or it refuses them.
pub fn compile_embedded() -> Result<String, String> {
    let (ptx, _) = Nvrtc::open()?.compile(super::EMBEDDED, OLDEST_ARCH, &[])?;
    let ptx = String::from_utf8_lossy(&ptx);
    // The hash identifies the sources, so that the file can be checked where there is no compiler.
    Ok(format!("// {:016x}\n{}", crate::intern::text_hash(super::EMBEDDED), ptx.trim_end_matches('\0')))
}
