//! `kernel-bench`: a standalone benchmark of the CPU and GPU scan kernels.
//!
//! ```text
//!   kernel-bench device [--mib N] [--rounds N]   every case on a GPU, as a table: columns of 1,024 MiB, 20 rounds
//!   kernel-bench cases [--mib N] [--rounds N]    the same cases on the CPU
//!   kernel-bench serve DIR                       columns from DIR/*.bin; reads one case per line, prints result and
//!                                                time; driven by `analytics/bench/compare.py`
//!   kernel-bench load FILE                       load time of a file and the size of its chunks
//!   kernel-bench correlate FILE                  the matrix of FILE's columns, against a plain loop
//!   kernel-bench matrix FILE [--rounds N]        the median time to correlate 200 series of f64, stored one after the
//!                                                other; driven by `analytics/bench/correlate.py`
//!   kernel-bench ptx                             compiles the embedded kernels: analytics/src/kernel/cuda/embedded.ptx
//! ```
//!
//! `--threads N` sets the number of CPU threads (default 1). The binary links only this crate: no RocksDB, no network.
//!
//! **Invariant.** Times cover a whole scan through the `Kernel` trait, from chunks in memory to the final result.
//! Device-clock times are reported in addition, never instead.

mod cases;
mod columns;
#[cfg(feature = "gpu")]
mod device;

use cases::{CASES, Row};
use columns::Columns;
use kvorum_analytics::{
    correlate::{Measure, Series, matrix_by_loop},
    kernel::{Cpu, Kernel as _, RowScan, TopN},
    limits::Limits,
    load::Dataset,
    query::{Query, Text},
    reader::ReadOptions,
    value::{Value, ValueType},
};
use std::{
    io::{BufRead as _, Write as _, stdin, stdout},
    path::Path,
    process::ExitCode,
    time::{Duration, Instant},
};

type Failure = Box<dyn std::error::Error>;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match run(&arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ignored = writeln!(std::io::stderr(), "error: {error}");
            ExitCode::from(2)
        }
    }
}

fn run(arguments: &[String]) -> Result<(), Failure> {
    let mut threads = 1;
    let mut mib = 1_024;
    let mut rounds = 20;
    let mut words = Vec::new();
    let mut rest = arguments.iter();
    while let Some(word) = rest.next() {
        let option = match word.as_str() {
            "--threads" => &mut threads,
            "--mib" => &mut mib,
            "--rounds" => &mut rounds,
            _ => {
                words.push(word.as_str());
                continue;
            }
        };
        let number = rest.next().and_then(|text| text.parse().ok()).filter(|number| *number > 0);
        *option = number.ok_or_else(|| format!("{word} takes a number above zero"))?;
    }
    match words[..] {
        ["device"] => on_device(mib << 20, rounds),
        ["cases"] => on_cpu(&Cpu::new(threads), mib << 20, rounds),
        ["serve", directory] => serve(Path::new(directory), threads),
        ["correlate", file] => correlate(Path::new(file), threads),
        ["matrix", file] => measure_matrix(Path::new(file), threads, rounds),
        ["load", file] => measure_load(Path::new(file)),
        ["ptx"] => print_ptx(),
        _ => Err("kernel-bench device | cases | serve DIR | correlate FILE | matrix FILE | load FILE | ptx".into()),
    }
}

#[cfg(feature = "gpu")]
fn on_device(bytes: usize, rounds: usize) -> Result<(), Failure> {
    device::measure(bytes, rounds)
}

#[cfg(feature = "gpu")]
fn print_ptx() -> Result<(), Failure> {
    Ok(write!(stdout(), "{}", kvorum_analytics::kernel::cuda::compile_embedded()?)?)
}

#[cfg(not(feature = "gpu"))]
fn on_device(_: usize, _: usize) -> Result<(), Failure> {
    Err("built without the feature `gpu`".into())
}

#[cfg(not(feature = "gpu"))]
fn print_ptx() -> Result<(), Failure> {
    Err("built without the feature `gpu`".into())
}

fn on_cpu(cpu: &Cpu, bytes: usize, rounds: usize) -> Result<(), Failure> {
    writeln!(stdout(), "processor, {} threads; columns of {} MiB\n", cpu.threads(), bytes >> 20)?;
    Row::head()?;
    for case in &CASES {
        let chunks = case.chunks(bytes)?;
        case.print(&mut case.run(cpu, &chunks, rounds)?, None)?;
    }
    Ok(())
}

fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    #[expect(clippy::disallowed_methods, reason = "a benchmark measures time; nothing is simulated here")]
    let start = Instant::now();
    let result = work();
    (result, start.elapsed())
}

/// The aggregates, filter and groups of a named query.
fn query_by_name(name: &str) -> Option<(&'static str, Option<&'static str>, Option<&'static str>)> {
    Some(match name {
        "sum" => ("sum(v)", None, None),
        "min_max" => ("min(v), max(v)", None, None),
        "filter_10" => ("sum(v)", Some("k < 214748364"), None),
        "filter_50" => ("sum(v)", Some("k < 1073741824"), None),
        "raw_filter_50" => ("sum(raw)", Some("key < 0"), None),
        "packed_4" => ("sum(b4)", Some("a4 < 8"), None),
        "packed_8" => ("sum(b8)", Some("a8 < 128"), None),
        "packed_16" => ("sum(b16)", Some("a16 < 32768"), None),
        "group_16" => ("sum(v)", None, Some("g16")),
        "group_10000" => ("sum(v)", None, Some("g10000")),
        "group_sparse" => ("sum(v)", None, Some("sparse")),
        _ => return None,
    })
}

/// The scan of a case that returns values of `column`: 1 % of them, or the largest 100.
fn row_scan_by_name(name: &str, columns: &Columns, column: usize) -> Result<RowScan, Failure> {
    if name == "top_100" {
        let mut top = TopN::new(column, 100);
        top.is_descending = true;
        return Ok(RowScan::new(None, Some(top)));
    }
    let text = Text { aggregates: "count()", filter: Some("k < 21474836"), groups: None };
    Ok(RowScan::new(Query::parse(text, columns.schema(), &Limits::default())?.filter, None))
}

/// Selects rows and fetches their values of an f64 column, in order if the scan ranks by it.
fn fetch(cpu: &Cpu, scan: &RowScan, columns: &Columns, column: usize) -> Result<Vec<f64>, Failure> {
    let (selections, _) = cpu.select_rows(scan, columns.chunks())?;
    let mut values = Vec::new();
    for (chunk, selected) in columns.chunks().iter().zip(&selections) {
        // With the positions known, the cache misses overlap.
        let rows: Vec<usize> = selected.iter().collect();
        let column = &chunk.columns()[column];
        values.extend(rows.iter().map(|row| f64::from_bits(column.pattern(*row))));
    }
    if let Some(top) = scan.top {
        values.sort_unstable_by(|one, other| top.compare(&Value::F64(*one), &Value::F64(*other)));
        values.truncate(top.rows);
    }
    Ok(values)
}

fn serve(directory: &Path, threads: usize) -> Result<(), Failure> {
    let columns = Columns::read(directory)?;
    let cpu = Cpu::new(threads);
    let limits = Limits::default();
    writeln!(stdout(), "ready")?;
    for line in stdin().lock().lines() {
        let name = line?;
        let (seconds, answer) = match name.as_str() {
            "bandwidth" => {
                let (sum, took) = timed(|| columns.read_all(threads));
                (took, sum.to_string())
            }
            "loop_filter_50" => {
                let (sum, took) = timed(|| columns.plain_loop(1_073_741_824));
                (took, sum.to_string())
            }
            "select_1" | "top_100" => {
                let column = columns.schema().find("v").ok_or("no column `v`")?;
                let scan = row_scan_by_name(&name, &columns, column)?;
                let (values, took) = timed(|| fetch(&cpu, &scan, &columns, column));
                let values = values?;
                (took, format!("[{:?},{}]", values.iter().sum::<f64>(), values.len()))
            }
            name => {
                let (aggregates, filter, groups) = query_by_name(name).ok_or_else(|| format!("no case `{name}`"))?;
                let query = Query::parse(Text { aggregates, filter, groups }, columns.schema(), &limits)?;
                let (result, took) = timed(|| cpu.scan(&query, columns.chunks(), &limits));
                let (partial, _) = result?;
                // A result that every compared engine can produce: the sum over all groups, and the group count.
                let total: f64 = partial
                    .groups()
                    .iter()
                    .map(|group| match group.states[0].finish(&query.aggregates[0].function) {
                        Value::F64(number) => number,
                        Value::I64(number) => number as f64,
                        Value::Wide(number) => number as f64,
                        _ => 0.0,
                    })
                    .sum();
                (took, format!("[{total:?},{}]", partial.groups().len()))
            }
        };
        writeln!(stdout(), "{{\"seconds\":{},\"answer\":{answer}}}", seconds.as_secs_f64())?;
        stdout().flush()?;
    }
    Ok(())
}

fn measure_load(path: &Path) -> Result<(), Failure> {
    for _ in 0..5 {
        let (loaded, took) = timed(|| Dataset::read(path, &ReadOptions::default(), None));
        let dataset = loaded?;
        let store = dataset.store();
        writeln!(stdout(), "{} rows in {took:?}, {} bytes of columns", store.rows(), store.bytes())?;
    }
    // Peak resident memory, where the OS reports it.
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let peak = status.lines().find(|line| line.starts_with("VmHWM")).unwrap_or("VmHWM: not known");
    Ok(writeln!(stdout(), "{peak}")?)
}

fn measure_matrix(path: &Path, threads: usize, rounds: usize) -> Result<(), Failure> {
    const SERIES: usize = 200;
    let numbers: Vec<f64> = std::fs::read(path)?.as_chunks().0.iter().copied().map(f64::from_le_bytes).collect();
    if numbers.is_empty() || !numbers.len().is_multiple_of(SERIES) {
        return Err(format!("{} does not hold {SERIES} series of the same length", path.display()).into());
    }
    let series = Series::new(numbers.chunks(numbers.len() / SERIES).map(<[f64]>::to_vec).collect())?;
    let matrix = || series.matrix(0, series.rows(), threads);
    let total: f64 = matrix().coefficients().iter().sum();
    let mut times: Vec<Duration> = (0..rounds).map(|_| timed(matrix).1).collect();
    times.sort();
    Ok(writeln!(stdout(), "{{\"seconds\":{},\"total\":{total}}}", times[rounds / 2].as_secs_f64())?)
}

fn correlate(path: &Path, threads: usize) -> Result<(), Failure> {
    let dataset = Dataset::read(path, &ReadOptions::default(), None)?;
    let store = dataset.store();
    let fields = store.schema().fields().iter().enumerate();
    let columns: Vec<(usize, &str)> = fields
        .filter(|(_, field)| matches!(field.kind, ValueType::I64 | ValueType::F64))
        .map(|(index, field)| (index, field.name.as_str()))
        .collect();
    let series = Series::of_chunks(&store.chunks(), &columns)?.measured(Measure::Returns);
    let wide: Vec<Vec<f64>> =
        (0..200).map(|place| series.column(place % series.len())[place..place + 252].to_vec()).collect();
    for (name, series) in [("as loaded", series), ("200 × 252", Series::new(wide)?)] {
        let rows = series.rows();
        let mut fast = Vec::new();
        let mut plain = Vec::new();
        for _ in 0..9 {
            let (matrix, took) = timed(|| series.matrix(0, rows, threads));
            fast.push(took);
            let (expected, took) = timed(|| matrix_by_loop(&series, 0, rows));
            plain.push(took);
            let pairs = matrix.coefficients().iter().zip(expected.coefficients());
            if pairs.into_iter().any(|(one, other)| (one - other).abs() > 1e-9) {
                return Err("the optimized matrix differs from the plain loop".into());
            }
        }
        fast.sort();
        plain.sort();
        let ratio = plain[4].as_secs_f64() / fast[4].as_secs_f64();
        let series = series.len();
        let fast = fast[4];
        let plain = plain[4];
        writeln!(stdout(), "{name}: {series} series, {rows} rows: {fast:?}, plain loop {plain:?}: {ratio:.1}×")?;
    }
    Ok(())
}
