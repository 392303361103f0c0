//! The driver code against a mock libcuda and libnvrtc (`mock_driver.cpp`), for each combination of versions.
//!
//! A process loads its libraries once, so the test runs itself again for each case, with the mock on the library path.

use super::*;
use crate::{
    kernel::{Scalar, suite},
    query::Text,
};
use std::process::Command;

/// Versions of driver, device and NVRTC as 10 × major + minor, and what must hold with them.
type Case = ([u32; 3], fn());

const CASES: [Case; 9] = [
    ([118, 86, 120], || refused("the NVIDIA driver supports CUDA 11.8; 12.0 is needed (driver 525 or later)")),
    ([120, 70, 120], || refused("the device has compute capability 7.0; 7.5 or later is needed")),
    ([120, 75, 118], || embedded_kernel_answers("NVRTC 11.8 is too old")),
    ([124, 89, 130], || embedded_kernel_answers("NVRTC 13.0 does not work with this driver")),
    // The driver would refuse this NVRTC's PTX.
    ([130, 90, 135], || compiles_with("NVRTC 13.5 for sm_90")),
    ([122, 87, 122], || compiles_with("NVRTC 12.2 for sm_87")),
    // This NVRTC does not know the device.
    ([130, 120, 120], || compiles_with("NVRTC 12.0 for compute_75")),
    ([120, 75, 120], kernel_fault_loses_the_device),
    ([120, 75, 120], uploads_survive_the_reuse_of_pinned_buffers),
];

#[test]
fn driver_device_and_nvrtc_versions_are_handled() {
    if let Ok(case) = std::env::var("MOCK_CASE") {
        return CASES[case.parse::<usize>().unwrap()].1();
    }
    let directory = tempfile::tempdir().unwrap();
    let source = directory.path().join("mock.cpp");
    let library = directory.path().join("libcuda.so");
    std::fs::write(&source, [include_str!("emulate.h"), EMBEDDED, include_str!("mock_driver.cpp")].concat()).unwrap();
    let flags = ["-std=c++17", "-ffp-contract=off", "-w", "-shared", "-fPIC", "-o"];
    let Ok(compiled) = Command::new("c++").args(flags).arg(&library).arg(&source).output() else {
        return println!("SKIPPED: the mock driver needs `c++`");
    };
    assert!(compiled.status.success(), "{}", String::from_utf8_lossy(&compiled.stderr));
    // These are the first names that cudarc tries, so the mock hides an installed driver.
    std::os::unix::fs::symlink(&library, directory.path().join("libnvrtc.so")).unwrap();
    for (case, (versions, _)) in CASES.iter().enumerate() {
        let child = Command::new(std::env::current_exe().unwrap())
            .args(["driver_device_and_nvrtc_versions_are_handled", "--nocapture"])
            .env("LD_LIBRARY_PATH", directory.path())
            .env("MOCK_CASE", case.to_string())
            .envs(["MOCK_DRIVER", "MOCK_CAPABILITY", "MOCK_NVRTC"].into_iter().zip(versions.map(|it| it.to_string())))
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&child.stdout);
        let stderr = String::from_utf8_lossy(&child.stderr);
        let has_passed = child.status.success() && stdout.contains("1 passed") && !stderr.contains("panicked");
        assert!(has_passed, "case {case}, {versions:?}: {}\n{stdout}\n{stderr}", child.status);
    }
}

fn scan(kernel: &dyn Kernel) -> Result<String, ScanError> {
    let (schema, chunks) = suite::chunks(1, &[700, 200]);
    let text = Text { aggregates: "count(), sum(wide)", filter: Some("byte < 99"), groups: Some("name") };
    let query = Query::parse(text, &schema, &Limits::default()).unwrap();
    kernel.scan(&query, &chunks, &Limits::default()).map(|(partial, _)| format!("{partial:?}"))
}

fn refused(reason: &str) {
    assert_eq!(open().unwrap_err(), reason);
}

fn compiles_with(compiler: &str) {
    assert_eq!(open().unwrap().stats().compiler, compiler);
}

fn embedded_kernel_answers(reason: &str) {
    let cuda = open_with_budget(1 << 20).unwrap();
    let stats = cuda.stats();
    assert!(stats.compiler.starts_with(&format!("embedded kernel: {reason}")), "{stats:?}");
    assert_eq!(stats.budget_bytes, 1 << 20);
    assert_eq!(scan(&cuda).unwrap(), scan(&Scalar).unwrap());
    let measured = cuda.measure(Measured::Launches).unwrap();
    assert!(!measured.took.is_zero());
    assert_eq!(measured.occupancy, 0.5, "two blocks of 256 threads, of the device's 1,024");
}

fn kernel_fault_loses_the_device() {
    let cuda = open().unwrap();
    assert_eq!(scan(&cuda).unwrap_err().to_string(), "the GPU was lost: MOCK_ERROR_719");
    assert_eq!(cuda.stats().lost.as_deref(), Some("MOCK_ERROR_719"));
}

fn uploads_survive_the_reuse_of_pinned_buffers() {
    let mut driver = device::Driver::open().unwrap();
    // 20 MiB through two buffers of 4 MiB, in pieces that straddle their ends.
    let pieces: Vec<Vec<u64>> = (0..40).map(|piece| (piece << 32..).take(65_001).collect()).collect();
    let addresses: Vec<u64> = pieces.iter().map(|piece| driver.allocate(piece.len()).unwrap()).collect();
    pieces.iter().zip(&addresses).for_each(|(piece, address)| driver.write(*address, piece).unwrap());
    // Waits for the copy stream.
    driver.free_bytes().unwrap();
    for (piece, address) in pieces.iter().zip(addresses) {
        assert!(driver.read(address, piece.len()).unwrap() == *piece);
    }
}
