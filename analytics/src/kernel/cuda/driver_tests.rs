//! The shipped PTX and the driver code, through `cudarc` and the mock libcuda.
//!
//! A process loads its libraries once, so a test runs itself again for each case, with the mock on the library path.

use super::*;
use crate::{
    executor::{Executor, call_queue::tests::run_queued, check::check},
    intern::mix,
    kernel::{Cpu, Scalar, suite},
    keyspace::Table,
    query::Text,
};
use std::process::Command;

/// Versions of driver, device and NVRTC as 10 × major + minor, and what must hold with them.
type Case = ([u32; 3], fn());

/// As a version of NVRTC: the one that is installed instead of the mock.
const INSTALLED: u32 = 0;

/// Versions with which the embedded kernel runs, and with which generated ones do.
const EMBEDDED_KERNEL: [u32; 3] = [120, 75, 118];
const GENERATED_KERNELS: [u32; 3] = [139, 75, INSTALLED];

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

/// Runs each case in a child process, which finds it again by the name of the calling test.
fn run_on_mock(cases: &[Case]) {
    run_with_nvrtc_names(&nvrtc::LIBRARY_NAMES, cases);
}

/// The same, with a mock NVRTC under only these names.
fn run_with_nvrtc_names(names: &[&str], cases: &[Case]) {
    if let Ok(case) = std::env::var("MOCK_CASE") {
        return cases[case.parse::<usize>().unwrap()].1();
    }
    for (case, (versions, _)) in cases.iter().enumerate() {
        let Ok(driver) = MockDriver::new().inspect_err(|reason| println!("SKIPPED: {reason}")) else { return };
        if versions[2] != INSTALLED {
            names.iter().for_each(|name| driver.mock_nvrtc(name).unwrap());
        } else if let Err(reason) = nvrtc::Nvrtc::open() {
            return println!("SKIPPED: {reason}; .ci/run installs one");
        }
        let child = Command::new(std::env::current_exe().unwrap())
            .args([std::thread::current().name().unwrap(), "--exact", "--include-ignored", "--nocapture"])
            .env("LD_LIBRARY_PATH", driver.library_path())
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

/// Mirrors `counters` in `driver.cpp`.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
struct Counters {
    shared_contention_max: u64,
    shared_wide_additions: u64,
    global_contention_max: u64,
    shuffles: u64,
    contexts: u64,
    synchronizations: u64,
    pool_growths: u64,
    pool_bytes: u64,
    last_blocks: u64,
    last_shared_bytes: u64,
    launches: u64,
}

#[expect(unsafe_code, reason = "sound: the mock's function has this signature, and the device thread is idle")]
fn counters() -> Counters {
    unsafe { *cudarc::driver::sys::culib().get::<extern "C" fn() -> *const Counters>(b"kv_counters\0").unwrap()() }
}

#[test]
fn driver_device_and_nvrtc_versions_are_handled() {
    run_on_mock(&CASES);
}

#[test]
fn unusable_nvrtc_does_not_hide_a_usable_one() {
    fn case() {
        let compiler = open().unwrap().stats().compiler;
        assert!(compiler.starts_with("NVRTC 12."), "{compiler}");
    }
    if std::env::var("MOCK_CASE").is_err() && !nvrtc::Nvrtc::open().is_ok_and(|nvrtc| nvrtc.version.0 == 12) {
        return println!("SKIPPED: it needs NVRTC 12; .ci/run installs one");
    }
    // One that is too old, and one that is too new for the driver.
    run_with_nvrtc_names(&["libnvrtc.so", "libnvrtc.so.13"], &[([129, 75, 118], case), ([129, 75, 130], case)]);
}

#[test]
fn embedded_ptx_passes_the_suite() {
    run_on_mock(&[(EMBEDDED_KERNEL, || passes_the_suite("embedded kernel"))]);
}

#[test]
fn generated_ptx_passes_the_suite() {
    run_on_mock(&[(GENERATED_KERNELS, || passes_the_suite("NVRTC"))]);
}

#[test]
#[ignore = "takes long in the interpreter: ./dev gpu"]
fn selections_are_right_for_many_seeds() {
    fn case() {
        suite::check_row_seeds(&open().unwrap(), 40..200);
        assert_eq!(counters().shared_contention_max, 1);
    }
    run_on_mock(&[(EMBEDDED_KERNEL, case), (GENERATED_KERNELS, case)]);
}

#[test]
fn selections_pass_the_suite() {
    fn case() {
        let cuda = open().unwrap();
        suite::check_rows(&cuda);
        suite::check_row_seeds(&cuda, 0..40);
        // So many columns leave a thread one row.
        let (schema, chunks) = suite::chunks(1, &[2_100]);
        let scan = select_tests::top_ten(&schema, "half < id or x < few", "y");
        assert_eq!(cuda.select_rows(&scan, &chunks).unwrap().0, Scalar.select_rows(&scan, &chunks).unwrap().0);
        assert_eq!(counters().shared_contention_max, 1);
    }
    run_on_mock(&[(EMBEDDED_KERNEL, case), (GENERATED_KERNELS, case)]);
}

#[test]
fn each_launch_of_a_selection_covers_all_chunks_and_the_host_waits_once() {
    run_on_mock(&[(EMBEDDED_KERNEL, || {
        let cuda = open().unwrap();
        let (ranked, chunks) = select_tests::numbers(&[300; 20]);
        // A ranking clears its counts, counts eight bytes, and applies the last.
        for (scan, launches) in [(RowScan::new(ranked.filter.clone(), None), 1), (ranked, 11)] {
            let before = counters();
            cuda.select_rows(&scan, &chunks).unwrap();
            assert_eq!(counters().launches - before.launches, launches);
            assert_eq!(counters().synchronizations - before.synchronizations, 1);
        }
    })]);
}

#[test]
fn chunks_of_different_layouts_share_one_kernel_and_one_launch() {
    fn case() {
        let cuda = open().unwrap();
        let limits = Limits::default();
        // The short chunks have narrower numbers, shorter lists of values or none, and no deleted rows.
        let (schema, chunks) = suite::chunks(1, &[2_100, 1, 2, 3, 15, 200]);
        for (aggregates, groups) in [
            ("sum(id), sum(far)", None),
            ("max(at)", Some("place")),
            ("sum(wide), max(few), sum(sorted)", Some("flag")),
        ] {
            let query = Query::parse(Text { aggregates, filter: None, groups }, &schema, &limits).unwrap();
            // One chunk alone gets a kernel for its own layouts.
            for chunks in [&chunks[..], &chunks[..1]] {
                let launches = counters().launches;
                let (found, _) = cuda.scan(&query, chunks, &limits).unwrap();
                assert_eq!(found, Scalar.scan(&query, chunks, &limits).unwrap().0, "{aggregates}");
                assert_eq!(counters().launches - launches, 1, "{aggregates}");
            }
        }
        let (selections, _) = cuda.select_rows(&select_tests::top_ten(&schema, "id >= 0", "wide"), &chunks).unwrap();
        assert_eq!(selections.iter().map(Selection::count).sum::<u64>(), 10, "all chunks are ranked together");
    }
    run_on_mock(&[(EMBEDDED_KERNEL, case), (GENERATED_KERNELS, case)]);
}

fn passes_the_suite(compiler: &str) {
    let cuda = open().unwrap();
    assert!(cuda.stats().compiler.starts_with(compiler), "{:?}", cuda.stats());
    suite::check_shapes(&cuda);
    suite::check_repeats(&cuda, &cuda);
    // The operators that the suite leaves out.
    for (aggregates, filter) in [
        ("max(y % 3), min(y // 7), max(abs(x) - y), min(wide // far), max(wide % half)", "not (x <= y) or few >= 0.5"),
        ("sum(id - far), max(byte * 1.5e0), histogram(x, -10, 10, 5), count(at)", "x = few or x < y and byte <> 3"),
    ] {
        let text = Text { aggregates, filter: Some(filter), groups: None };
        assert_eq!(scan_with(&cuda, text).unwrap(), scan_with(&Scalar, text).unwrap());
    }
    assert_eq!(cuda.stats().lost, None);
}

#[test]
fn shared_atomics_are_not_contended_and_launches_fit_the_device() {
    fn case() {
        let cuda = open().unwrap();
        // Six groups of six words. Then 252 groups, which fit the 15 KiB of this device; then 756, which do not.
        for (groups, shared_bytes) in [("name", 6 * 48), ("byte", 252 * 48), ("byte, flag", 0)] {
            let text = Text { aggregates: "sum(wide), max(id)", filter: None, groups: Some(groups) };
            assert_eq!(scan_with(&cuda, text).unwrap(), scan_with(&Scalar, text).unwrap());
            let seen = counters();
            assert_eq!(seen.last_shared_bytes, shared_bytes, "{groups}");
            assert_eq!(seen.last_blocks, 2 * 3, "two multiprocessors hold three blocks each");
            assert_eq!((seen.shared_contention_max, seen.shared_wide_additions), (1, 0), "{groups}");
        }
    }
    run_on_mock(&[(EMBEDDED_KERNEL, case), (GENERATED_KERNELS, case)]);
}

#[test]
fn hot_keys_are_combined_in_the_warp_and_a_plain_sum_only_at_the_end() {
    fn case() {
        let cuda = open().unwrap();
        let shuffles = [100, 6_000].map(|rows| {
            let (schema, chunks) = suite::chunks(1, &[rows]);
            let text = Text { aggregates: "sum(wide)", filter: None, groups: None };
            let before = counters().shuffles;
            cuda.scan(&Query::parse(text, &schema, &Limits::default()).unwrap(), &chunks, &Limits::default()).unwrap();
            counters().shuffles - before
        });
        assert_eq!(shuffles[0], shuffles[1]);
        // A dense and a hashed table in global memory. One row in eleven has a missing key.
        for groups in ["byte, flag", "wide"] {
            let text = Text { aggregates: "sum(id), histogram(y, 0, 1000, 2)", filter: None, groups: Some(groups) };
            assert_eq!(scan_with(&cuda, text).unwrap(), scan_with(&Scalar, text).unwrap());
        }
        assert_eq!((counters().shared_contention_max, counters().global_contention_max), (0, 1));
    }
    run_on_mock(&[(EMBEDDED_KERNEL, case), (GENERATED_KERNELS, case)]);
}

#[test]
fn scratch_space_stays_pooled_and_a_scan_synchronizes_once() {
    run_on_mock(&[(EMBEDDED_KERNEL, || {
        let cuda = open_with_budget(200_000).unwrap();
        // More than stays resident, so batches are freed and allocated while launches are queued.
        let (schema, chunks) = suite::chunks(1, &[1_000; 32]);
        let text = Text { aggregates: "sum(wide)", filter: None, groups: None };
        let query = Query::parse(text, &schema, &Limits::default()).unwrap();
        let scan = |kernel: &dyn Kernel| format!("{:?}", kernel.scan(&query, &chunks, &Limits::default()).unwrap());
        // The second scan finds the pool sized for the resident columns.
        scan(&cuda);
        scan(&cuda);
        let before = counters();
        let uploads = cuda.stats().uploads;
        assert_eq!(scan(&cuda), scan(&Scalar));
        assert!(cuda.stats().uploads - uploads > 10, "{:?}", cuda.stats());
        assert_eq!(counters().synchronizations - before.synchronizations, 1);
        assert_eq!(counters().pool_growths, before.pool_growths);
        drop(cuda);
        assert_eq!(counters().pool_bytes, 0);
    })]);
}

/// A mirror of two segments, with 16 columns of 64 bits. `c0` has to be converted to f64, and one row is deleted.
fn wide_mirror() -> Table {
    let mut table = Table::new(None, 0);
    for row in 0..16_000_u64 {
        let field = |column: u64| match (column, row % 100) {
            (0, 0) => r#""c0":0.5"#.to_owned(),
            _ => format!(r#""c{column}":{}"#, mix(row * 16 + column) >> 20),
        };
        let fields: Vec<String> = (0..16).map(field).collect();
        table.put(row.to_string().as_bytes(), format!("{{{}}}", fields.join(",")).as_bytes(), None);
    }
    table.settle(0);
    table.delete(b"1");
    table
}

#[test]
fn twenty_different_queries_upload_under_a_hundredth_and_launch_once_each() {
    run_on_mock(&[(EMBEDDED_KERNEL, || {
        let cuda = open().unwrap();
        let executor = Executor::new(Cpu::new(1), Ok(Arc::new(cuda.clone())));
        let mut table = wide_mirror();
        let uploaded_bytes = |table: &Table, sql: &str| {
            let before = cuda.stats().uploaded_bytes;
            let launches = counters().launches;
            run_queued(&executor, table, sql);
            assert_eq!(counters().launches - launches, 1, "{sql}");
            cuda.stats().uploaded_bytes - before
        };
        let all: Vec<String> = (0..16).map(|column| format!("max(c{column})")).collect();
        uploaded_bytes(&table, &format!("select {}", all.join(", ")));
        let resident = cuda.stats().resident_bytes;
        let query = |n: usize| format!("select max(c{}) where c{} > {n}", n % 16, n / 2 + 3);
        let total: u64 = (0..20).map(|n| uploaded_bytes(&table, &query(n))).sum();
        assert!(total < resident / 100, "{total} of {resident} bytes");

        // Only the computed key is uploaded, with one bit for a row.
        let computed = uploaded_bytes(&table, "select max(c0) group by c1 % 2");
        assert!(computed < resident / 100, "{computed} of {resident} bytes");
        // The resident bitmap must not hide a later delete.
        table.delete(b"2");
        uploaded_bytes(&table, "select count(c1)");
    })]);
}

#[test]
fn self_check_finds_wrong_results() {
    run_on_mock(&[(EMBEDDED_KERNEL, || {
        let cuda = open_with_budget(1 << 20).unwrap();
        #[expect(unsafe_code, reason = "sound: the mock's function has this signature, and the device thread is idle")]
        unsafe {
            cudarc::driver::sys::culib().get::<extern "C" fn()>(b"kv_corrupt_downloads\0").unwrap()();
        }
        let mut report = Vec::new();
        let error = check(&cuda, &mut report).unwrap_err();
        let report = String::from_utf8(report).unwrap();
        assert!(error.to_string().contains("of 14 GPU checks failed"), "{error}\n{report}");
        assert!(report.contains("embedded  sum                  FAILED: sum(v) of []"), "{report}");
        assert!(report.contains("embedded  correlation          FAILED: a coefficient is"), "{report}");
    })]);
}

#[test]
fn dropping_the_last_handle_closes_the_device() {
    run_on_mock(&[(EMBEDDED_KERNEL, || {
        let cuda = open().unwrap();
        drop(cuda.clone());
        scan(&cuda).unwrap();
        assert_eq!(counters().contexts, 1);
        drop(cuda);
        assert_eq!(counters().contexts, 0);
    })]);
}

fn scan(kernel: &dyn Kernel) -> Result<String, ScanError> {
    scan_with(kernel, Text { aggregates: "count(), sum(wide)", filter: Some("byte < 99"), groups: Some("name") })
}

fn scan_with(kernel: &dyn Kernel, text: Text<'_>) -> Result<String, ScanError> {
    let (schema, chunks) = suite::chunks(1, &[2_000, 200]);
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
    assert_eq!(measured.occupancy, 0.75, "three blocks of 256 threads, of the device's 1,024");
}

fn kernel_fault_loses_the_device() {
    let cuda = open().unwrap();
    assert_eq!(scan(&cuda).unwrap_err().to_string(), "the GPU was lost: MOCK_ERROR_719");
    assert_eq!(cuda.stats().lost.as_deref(), Some("MOCK_ERROR_719"));
    let shared = Arc::downgrade(&cuda.shared);
    drop(cuda);
    executor_tests::wait_until(|| shared.strong_count() == 0);
    assert_eq!(counters().contexts, 1, "a lost device is not closed");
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
