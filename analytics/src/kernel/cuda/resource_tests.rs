//! Registers and spills of the kernels, as NVIDIA's assembler reports them.

use super::{layout::shared_bytes_max, nvrtc::Nvrtc, plan::Kernels, *};
use crate::{
    executor::{Executor, KernelChoice},
    kernel::{Cpu, sample, suite},
    load::Dataset,
    query::{Bindings, Statement, Text},
    reader::ReadOptions,
};
use std::{collections::BTreeSet, path::Path, process::Command};

/// With the shared memory of a T4, the smallest.
fn target() -> Target {
    Target { kernels: Kernels::Generated, shared_bytes_max: shared_bytes_max(64 << 10) }
}

/// A kernel's name or query, its source, and the most registers that it may use.
type Case = (String, String, u32);

/// Four blocks of 256 threads fit a multiprocessor, or two, or one.
const LIGHT: u32 = 64;
const MEDIUM: u32 = 128;
const HEAVY: u32 = 255;

fn generated(plan: Plan) -> String {
    match plan.code {
        Code::Generated(source) => source,
        Code::Embedded(name) => panic!("{name} is not generated"),
    }
}

/// Every kind of group memory, and ungrouped queries with many words.
fn shapes() -> Vec<Case> {
    let (schema, chunks) = suite::chunks(1, &[3_000, 1]);
    let fifteen = "count(byte), sum(byte), min(byte), max(byte), sum(half), min(half), max(half), min(wide), max(wide), \
                   min(x), max(x), min(y), max(y), min(at), count(name)";
    let more = format!("{fifteen}, sum(y), sum(few), sum(wide), sum(far)");
    let queries = [
        ("sum(half)", Some("byte < 40"), None, LIGHT),
        ("count(), sum(y)", None, Some("name, flag"), LIGHT),
        ("sum(y)", None, Some("byte, place"), LIGHT),
        ("sum(y)", None, Some("wide"), LIGHT),
        ("histogram(y, 0, 1000, 7)", None, Some("wide, x, name"), MEDIUM),
        ("sum(y), avg(few), min(x), max(x)", Some("byte < 40"), None, MEDIUM),
        ("sum(byte), sum(half), sum(wide), sum(far), sum(sorted)", Some("id > 5"), None, MEDIUM),
        ("sum(byte * half + 1), avg(sorted)", Some("x / byte > 1 and not name = 'JFK'"), None, MEDIUM),
        (fifteen, None, None, HEAVY),
        (&more, None, None, HEAVY),
    ];
    let mut cases = Vec::new();
    for (aggregates, filter, groups, registers_max) in queries {
        let text = Text { aggregates, filter, groups };
        let query = Query::parse(text, &schema, &Limits::default()).unwrap();
        let plan = Plan::new(&query, &[&chunks[0]], target()).unwrap();
        cases.push((format!("{text:?}"), generated(plan), registers_max));
    }
    // A chunk of one row has other layouts.
    for groups in [None, Some("wide")] {
        let text = Text { aggregates: "sum(half)", filter: None, groups };
        let query = Query::parse(text, &schema, &Limits::default()).unwrap();
        let plan = Plan::new(&query, &[&chunks[0], &chunks[1]], target()).unwrap();
        cases.push((format!("mixed layouts, {text:?}"), generated(plan), MEDIUM));
    }
    // Selections with four, two and one rows a thread.
    for (filter, registers_max) in
        [("x < 1", LIGHT), ("x / byte > 1 and name <> 'JFK'", MEDIUM), ("wide % half > id or x < few", MEDIUM)]
    {
        let plan = Plan::of_filter(&select_tests::top_ten(&schema, filter, "y"), &[&chunks[0]], target()).unwrap();
        cases.push((filter.to_owned(), generated(plan), registers_max));
    }
    cases
}

/// Prints what the assembler's log says of each kernel, and returns the lines of those that spill or exceed the limit.
fn violations(name: &str, arch: &str, log: &str, registers_max: u32) -> Vec<String> {
    assert!(log.contains("Compiling entry function"), "{name} for {arch}: {log}");
    let mut found = Vec::new();
    for report in log.split("Compiling entry function '").skip(1) {
        let number = |unit: &str| {
            let (before, _) = report.split_once(unit).unwrap_or_else(|| panic!("no{unit} in {report}"));
            before.rsplit(' ').next().unwrap().parse::<u32>().unwrap()
        };
        let kernel = report.split('\'').next().unwrap();
        let registers = number(" registers");
        let spilled = number(" bytes spill stores");
        let line = format!("{arch} {registers:>3} registers {spilled:>3} bytes spilled  {kernel}: {name}");
        println!("{line}");
        if spilled > 0 || registers > registers_max {
            found.push(line);
        }
    }
    found
}

#[test]
fn kernels_compile_to_machine_code_without_spills() {
    let Ok(nvrtc) = Nvrtc::open().inspect_err(|reason| println!("SKIPPED: {reason}; .ci/run installs one")) else {
        return;
    };
    let mut found = Vec::new();
    for (name, source, registers_max) in shapes().into_iter().chain([("embedded".into(), EMBEDDED.into(), MEDIUM)]) {
        for arch in ["sm_75", "sm_90"] {
            let compiled = nvrtc.compile(&source, arch, &["--ptxas-options=-v"]);
            let (cubin, log) = compiled.unwrap_or_else(|log| panic!("{name} for {arch}:\n{log}\n{source}"));
            assert!(cubin.starts_with(b"\x7fELF"), "{name} for {arch} is not machine code");
            found.extend(violations(&name, arch, &log, registers_max));
        }
    }
    assert!(found.is_empty(), "{found:#?}");
}

/// A device that keeps the sources of its kernels, and compares what they compute on the emulator with the CPU.
struct Recorder {
    sources: Mutex<Vec<String>>,
    cuda: Cuda,
}

impl Kernel for Recorder {
    fn name(&self) -> &'static str {
        "cuda"
    }

    fn scan(&self, query: &Query, chunks: &[Arc<Chunk>], limits: &Limits) -> Result<(Partial, Cost), ScanError> {
        let expected = Cpu::new(1).scan(query, chunks, limits)?;
        if let Ok(plan) = Plan::new(query, &chunks.iter().collect::<Vec<_>>(), target()) {
            self.sources.lock().unwrap().push(generated(plan));
            let (found, _) = self.cuda.scan(query, chunks, limits).unwrap();
            assert_eq!(sample::difference(query, &found, &expected.0), None, "{query:?}");
        }
        Ok(expected)
    }

    fn select_rows(&self, scan: &RowScan, chunks: &[Arc<Chunk>]) -> Result<(Vec<Selection>, Cost), ScanError> {
        if let Ok(plan) = Plan::of_filter(scan, &chunks.iter().collect::<Vec<_>>(), target()) {
            self.sources.lock().unwrap().push(generated(plan));
        }
        self.cuda.select_rows(scan, chunks)
    }
}

/// The kernels of the analyst queries over the flights sample.
fn analyst_queries() -> Vec<Case> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let statements = std::fs::read_to_string(root.join("tests/flights/statements.sql")).unwrap();
    let mut flights =
        Dataset::read(&root.join("../data/flights-sample.csv.gz"), &ReadOptions::default(), None).unwrap();
    let recorder =
        Arc::new(Recorder { sources: Mutex::default(), cuda: Emulator::new(1 << 30).with_compiler().open().unwrap() });
    let executor = Executor::new(Cpu::new(1), Ok(recorder.clone()));
    let mut cases = Vec::new();
    for text in statements.lines() {
        let statement = Statement::parse(text, flights.names(), &Bindings::default()).unwrap();
        flights.check(&statement).unwrap();
        flights.run(&statement, (&executor, KernelChoice::Cuda), usize::MAX, &Duration::default).unwrap();
        cases.extend(recorder.sources.lock().unwrap().drain(..).map(|source| (text.to_owned(), source, MEDIUM)));
    }
    println!("{} queries have {} kernels; the CPU answers the rest", statements.lines().count(), cases.len());
    assert!(cases.len() >= 30, "only {} kernels", cases.len());
    cases
}

#[test]
#[ignore = "needs NVRTC and ptxas: ./dev gpu"]
fn analyst_queries_assemble_for_every_architecture_without_spills() {
    let ptxas = std::env::var("KVORUM_TEST_PTXAS").expect("KVORUM_TEST_PTXAS names NVIDIA's ptxas");
    let nvrtc = Nvrtc::open().unwrap();
    let mut modules = vec![("embedded.ptx".to_owned(), device::PTX.to_owned(), MEDIUM)];
    let mut seen = BTreeSet::new();
    for (name, source, registers_max) in analyst_queries().into_iter().chain(shapes()) {
        if seen.insert(source.clone()) {
            let (ptx, _) = nvrtc.compile(&source, nvrtc::OLDEST_ARCH, &[]).unwrap();
            modules.push((name, String::from_utf8_lossy(&ptx).replace('\0', ""), registers_max));
        }
    }
    let directory = tempfile::tempdir().unwrap();
    let mut found = Vec::new();
    for (name, ptx, registers_max) in modules {
        std::fs::write(directory.path().join("kernel.ptx"), ptx).unwrap();
        for arch in ["sm_75", "sm_80", "sm_86", "sm_89", "sm_90", "sm_100", "sm_120"] {
            let arguments = ["--verbose", "--warning-as-error", "--fmad=false", "--gpu-name", arch, "kernel.ptx"];
            let output = Command::new(&ptxas).args(arguments).current_dir(directory.path()).output().unwrap();
            let log = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{name} for {arch}: {log}");
            found.extend(violations(&name, arch, &log, registers_max));
        }
    }
    assert!(found.is_empty(), "{found:#?}");
}
