//! NVRTC: NVIDIA's run-time compiler, loaded on first use.

use cudarc::nvrtc::{result, sys};
use std::ffi::CString;

/// The oldest architecture that the kernels support. Its PTX runs on every later one.
pub const OLDEST_ARCH: &str = "compute_75";

/// No fused multiply-add, so that f64 results round as on the CPU.
const OPTIONS: [&str; 2] = ["--fmad=false", "--std=c++17"];

/// The library, in a version that has every function used here.
#[derive(Clone, Copy, Debug)]
pub struct Nvrtc {
    pub version: (i32, i32),
}

impl Nvrtc {
    pub fn open() -> Result<Nvrtc, String> {
        let mut major = 0;
        let mut minor = 0;
        #[expect(unsafe_code, reason = "sound: it opens a library, and every NVRTC writes two integers here")]
        unsafe {
            if !sys::is_culib_present() {
                return Err("no NVRTC on this machine (libnvrtc.so is not on the library path)".to_owned());
            }
            sys::nvrtcVersion(&raw mut major, &raw mut minor).result().map_err(|error| error.to_string())?;
        }
        if major < 12 {
            return Err(format!("NVRTC {major}.{minor} is too old, 12.0 or later is needed"));
        }
        Ok(Nvrtc { version: (major, minor) })
    }

    /// Compiles to a cubin for `sm_XY`, or to NUL-terminated PTX for `compute_XY`. Returns it with the compiler's log.
    pub fn compile(self, source: &str, arch: &str, more_options: &[&str]) -> Result<(Vec<u8>, String), String> {
        let source = CString::new(source).map_err(|error| error.to_string())?;
        let program = result::create_program(&source, None).map_err(|error| error.to_string())?;
        let target = format!("--gpu-architecture={arch}");
        let options = [&OPTIONS[..], &[&target], more_options].concat();
        #[expect(
            unsafe_code,
            reason = "sound: the program is destroyed once, at the end, and the cubin's buffer has the size it reports"
        )]
        let (image, log) = unsafe {
            let image = result::compile_program(program, &options).and_then(|()| {
                if !arch.starts_with("sm_") {
                    return result::get_ptx(program).map(|ptx| bytemuck::cast_slice(&ptx).to_vec());
                }
                let mut size = 0;
                sys::nvrtcGetCUBINSize(program, &raw mut size).result()?;
                let mut cubin = vec![0_u8; size];
                sys::nvrtcGetCUBIN(program, cubin.as_mut_ptr().cast()).result().map(|()| cubin)
            });
            let log = result::get_program_log(program).unwrap_or_default();
            let _ = result::destroy_program(program);
            (image, log)
        };
        let log = String::from_utf8_lossy(bytemuck::cast_slice(&log)).trim_end_matches(['\0', '\n']).to_owned();
        match image {
            Ok(image) => Ok((image, log)),
            Err(error) => Err(format!("{:?}: {log}", error.0)),
        }
    }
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
