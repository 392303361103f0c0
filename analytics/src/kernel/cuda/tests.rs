//! Tests of the CUDA kernels without a GPU. Built by a C++ compiler for the CPU, they must pass the kernel suite; built
//! by NVRTC, they must fit the device's resources.

use super::*;
use crate::{kernel::suite, query::Text, schema::Schema};
use nvrtc::Nvrtc;

/// Register spill allowed per thread, in bytes.
const SPILLED_BYTES_MAX: u32 = 32;

/// Opens an emulator, unless there is no C++ compiler.
pub(super) fn open_or_skip(emulator: &Emulator, settings: Settings) -> Option<Cuda> {
    emulator.open_with(settings).inspect_err(|reason| println!("SKIPPED: {reason}")).ok()
}

fn emulated(has_compiler: bool) -> Option<Cuda> {
    let emulator = Emulator::new(64 << 20);
    open_or_skip(&if has_compiler { emulator.with_compiler() } else { emulator }, Settings::default())
}

#[test]
fn generated_kernels_pass_the_suite_on_the_emulator() {
    let Some(cuda) = emulated(true) else { return };
    suite::check_shapes(&cuda);
    suite::check_repeats(&cuda, &cuda);
    assert_eq!(cuda.stats().lost, None);
}

#[test]
fn embedded_kernel_passes_the_suite_without_nvrtc() {
    let Some(cuda) = emulated(false) else { return };
    suite::check_shapes(&cuda);
    suite::check_repeats(&cuda, &cuda);
    assert_eq!(cuda.stats().lost, None);
}

#[test]
fn dot_products_match_plain_loop() {
    let Some(cuda) = emulated(true) else { return };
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
    let Some(cuda) = emulated(true) else { return };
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
    let Some(cuda) = emulated(true) else { return };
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

/// Generated sources that cover every kind of group memory.
fn sources() -> Vec<(&'static str, String)> {
    let (schema, chunks): (Schema, _) = suite::chunks(1, &[3_000]);
    let queries = [
        ("filter and sum", "sum(y)", Some("byte < 40"), None),
        ("packed filter and sum", "sum(half)", Some("byte < 40"), None),
        ("min and max", "min(x), max(wide)", None, None),
        ("eleven groups", "count(), sum(y)", None, Some("name, flag")),
        ("hundreds of groups", "count(), sum(byte)", None, Some("byte, flag")),
        ("many groups", "sum(y)", None, Some("byte, place")),
        ("arithmetic", "sum(byte * half + 1), avg(sorted)", Some("x / byte > 1 and not name = 'JFK'"), None),
    ];
    let write = |(name, aggregates, filter, groups)| {
        let query = Query::parse(Text { aggregates, filter, groups }, &schema, &Limits::default()).unwrap();
        let mut plan = Plan::new(&query, &[&chunks[0]], true).unwrap();
        let Code::Generated(source) = plan.passes.remove(0).code else { panic!("{name} has no generated kernel") };
        (name, source)
    };
    queries.into_iter().map(write).collect()
}

/// The resource usage that the assembler reports for one kernel.
struct Resources {
    kernel: String,
    registers: u32,
    spilled: u32,
    shared: u32,
}

fn resources(log: &str) -> Vec<Resources> {
    let of_kernel = |report: &str| {
        let number = |before: &str| {
            let end = report.find(before)?;
            let digits = report[..end].trim_end().rsplit(|letter: char| !letter.is_ascii_digit()).next()?;
            digits.parse::<u32>().ok()
        };
        Resources {
            kernel: report.split('\'').next().unwrap_or_default().to_owned(),
            registers: number(" registers").expect("the report says how many registers"),
            spilled: number(" bytes spill stores").unwrap_or(0),
            shared: number(" bytes smem").unwrap_or(0),
        }
    };
    log.split("Compiling entry function '").skip(1).map(of_kernel).collect()
}

/// Target architectures, with the shared memory (KiB) and warps per multiprocessor.
const DEVICES: [(&str, u32, u32); 3] = [("sm_75", 64, 32), ("sm_80", 164, 64), ("sm_90", 228, 64)];

/// The fraction of a multiprocessor's warps that can be active. It is limited by registers (allocated in multiples of 8
/// per thread) and by shared memory (each block reserves an extra 1 KiB).
fn occupancy(registers: u32, shared: u32, (shared_kib, warps): (u32, u32)) -> f64 {
    let by_registers = 65_536 / (registers.next_multiple_of(8).max(8) * 256);
    let by_shared = shared_kib * 1_024 / (shared + 1_024);
    f64::from((by_registers.min(by_shared) * 8).min(warps)) / f64::from(warps)
}

#[test]
fn kernels_compile_for_every_target_with_enough_occupancy() {
    let Ok(nvrtc) = Nvrtc::open().inspect_err(|reason| println!("SKIPPED: {reason}; .ci/run installs one")) else {
        return;
    };
    let embedded = ("embedded", EMBEDDED.to_owned());
    for (name, source) in sources().into_iter().chain([embedded]) {
        for (arch, shared_kib, warps) in DEVICES {
            let compiled = nvrtc.compile(&source, arch, &["--ptxas-options=-v"]);
            let (cubin, log) = compiled.unwrap_or_else(|log| panic!("{name} for {arch}:\n{log}\n{source}"));
            assert!(cubin.starts_with(b"\x7fELF"), "{name} for {arch} is not machine code");
            let kernels = resources(&log);
            assert!(!kernels.is_empty(), "{log}");
            for Resources { kernel, registers, spilled, shared } in kernels {
                let occupancy = occupancy(registers, shared, (shared_kib, warps));
                println!(
                    "{name}, {kernel}, {arch}: {registers} registers, {shared} bytes shared, {spilled} spilled, \
                     occupancy {:.0} %",
                    occupancy * 100.0
                );
                // A few bytes used once per tile may spill; more only in compute-bound kernels.
                let is_arithmetic = name == "arithmetic" || kernel == "interpret";
                assert!(is_arithmetic || spilled <= SPILLED_BYTES_MAX, "{name}, {kernel} for {arch}: {log}");
                // Shared-memory groups are sized for the larger shared memory of compute capability 9.0.
                let is_laid_out = arch == "sm_90" || shared == 0;
                let resources = format!("{registers} registers, {shared} bytes shared");
                assert!(!is_laid_out || occupancy >= 0.6, "{name}, {kernel} for {arch}: {resources}");
            }
        }
    }
    let fresh = compile_embedded().unwrap();
    if compiler(&fresh) == compiler(device::PTX) {
        assert!(fresh == device::PTX, "embedded.ptx is not what its sources compile to: {REGENERATE_HINT}");
    } else {
        println!(
            "embedded.ptx is not compared: it is from {:?}, this is {:?}",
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
    for kernel in ["interpret", "multiply", "gather"] {
        assert!(device::PTX.contains(&format!(".entry {kernel}(")), "{kernel} is not in embedded.ptx");
    }
}
