//! Tests of the kernels' PTX on the emulator. `driver_tests.rs` runs the conformance suite, through the driver code.

use super::*;
use crate::{kernel::suite, query::Text};

/// Opens an emulator, unless there is no C++ compiler.
pub(super) fn open_or_skip(emulator: &Emulator, settings: Settings) -> Option<Cuda> {
    emulator.open_with(settings).inspect_err(|reason| println!("SKIPPED: {reason}")).ok()
}

fn emulated() -> Option<Cuda> {
    open_or_skip(&Emulator::new(64 << 20), Settings::default())
}

#[test]
fn dot_products_match_plain_loop() {
    let Some(cuda) = emulated() else { return };
    for (count, rows) in [(2, 1), (5, 300), (33, 1_000), (70, 257)] {
        let number =
            |column: usize, row: usize| (crate::intern::mix((column * 9_973 + row) as u64) % 2_001) as f64 - 1e3;
        let columns: Vec<Vec<f64>> = (0..count).map(|c| (0..rows).map(|row| number(c, row)).collect()).collect();
        let products = cuda.products(columns.clone()).unwrap();
        for (one, left) in columns.iter().enumerate() {
            for (other, right) in columns.iter().enumerate() {
                // Integers of this size sum exactly.
                let expected: f64 = left.iter().zip(right).map(|(left, right)| left * right).sum();
                assert_eq!(products[one * count + other], expected, "{count} × {rows}: {one}, {other}");
            }
        }
    }
}

#[test]
fn gpu_correlation_matrix_matches_cpu() {
    let Some(cuda) = emulated() else { return };
    let number = |column: usize, row: usize| match crate::intern::mix((column * 9_973 + row) as u64) {
        gap if column == 3 && gap.is_multiple_of(13) => f64::NAN,
        random => (random % 2_001) as f64 / 7.0 + row as f64 * (column % 3) as f64,
    };
    let columns = (0..40).map(|column| (0..500).map(|row| number(column, row)).collect()).collect();
    let series = crate::correlate::Series::new(columns).unwrap();
    let on_gpu = series.matrix_on(&cuda, 100, 300).unwrap();
    let on_cpu = series.matrix(100, 300, 1);
    for (on_gpu, on_cpu) in on_gpu.coefficients().iter().zip(on_cpu.coefficients()) {
        assert!((on_gpu - on_cpu).abs() < 1e-12, "{on_gpu} {on_cpu}");
    }
}

#[test]
fn resident_columns_are_not_uploaded_again() {
    let Some(cuda) = emulated() else { return };
    let (schema, chunks) = suite::chunks(1, &[3_000, 200]);
    let parse_query = |aggregates| {
        let text = Text { aggregates, filter: None, groups: None };
        Query::parse(text, &schema, &Limits::default()).unwrap()
    };
    let some = parse_query("sum(half)");
    let others = parse_query("sum(half), sum(y)");
    let all = cuda.bytes_to_move(&others, &chunks);
    assert_eq!(cuda.bytes_to_move(&some, &chunks), 2 * 3_000 + 2 * 200, "two bytes per row");
    cuda.scan(&some, &chunks, &Limits::default()).unwrap();
    assert_eq!(cuda.bytes_to_move(&some, &chunks), 0);
    assert_eq!(cuda.bytes_to_move(&others, &chunks), all - 6_400);
}

#[test]
fn open_without_driver_returns_an_error() {
    match open() {
        Ok(cuda) => assert!(!cuda.device_name().is_empty()),
        Err(reason) => assert!(reason.contains("driver") || reason.contains("capability"), "{reason}"),
    }
}

#[test]
fn embedded_ptx_is_what_nvrtc_makes_of_its_sources() {
    let Ok(_) = nvrtc::Nvrtc::open().inspect_err(|reason| println!("SKIPPED: {reason}")) else { return };
    let fresh = compile_embedded().unwrap();
    if compiler(&fresh) == compiler(device::PTX) {
        assert!(fresh == device::PTX, "embedded.ptx is not what its sources compile to: {REGENERATE_HINT}");
    } else {
        println!(
            "SKIPPED: embedded.ptx is not compared: it is from {:?}, this is {:?}",
            compiler(device::PTX),
            compiler(&fresh)
        );
    }
}

/// The compiler version line of a PTX file.
fn compiler(ptx: &str) -> Option<&str> {
    ptx.lines().find(|line| line.contains("Cuda compilation tools"))
}

/// How to regenerate `embedded.ptx`.
const REGENERATE_HINT: &str =
    "with NVRTC 12.0, cargo run -p kvorum-analytics --bin kernel-bench ptx and replace the file";

/// Detects a stale `embedded.ptx` even without NVRTC.
#[test]
fn embedded_ptx_matches_its_sources() {
    let hash = format!("{:016x}", crate::intern::text_hash(EMBEDDED));
    assert!(device::PTX.contains(&hash), "embedded.ptx lacks the hash {hash} of its sources: {REGENERATE_HINT}");
    assert!(device::PTX.contains(".version 8.0\n.target sm_75\n"), "CUDA 12.0 must load it on a T4: {REGENERATE_HINT}");
    for kernel in ["interpret", "clear_groups", "compact_groups", "rank_rows", "multiply", "gather"] {
        assert!(device::PTX.contains(&format!(".entry {kernel}(")), "{kernel} is not in embedded.ptx");
    }
}
