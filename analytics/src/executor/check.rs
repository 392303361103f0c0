//! Self-check of a GPU: runs every kernel, compares its results with the CPU's, and reports bandwidth.
//!
//! Scans run over a small table with every encoding, missing values and deleted rows, and over tables of the size of
//! a small and of a large shard, each in one call as on a node. Those occupy the whole device, so a race between
//! threads would show.

use super::CallQueue;
use crate::{
    chunk::{Chunk, Column, Selection},
    correlate::Series,
    intern::mix,
    kernel::{
        Cost, Cpu, Kernel, RowScan, ScanError, TopN,
        cuda::{Cuda, Measured},
        offload::{CheckError, Offload as _},
        sample,
    },
    limits::{CHUNK_ROWS, Limits},
    query::{Query, Text},
    schema::Schema,
};
use std::{
    io::Write,
    sync::Arc,
    time::{Duration, Instant},
};

/// Chunks of the small shard: a million rows.
const SMALL_SHARD_CHUNKS: usize = 16;

/// Bytes of the budget for each row of the large table, so that a small device gets a small one.
const BUDGET_BYTES_PER_ROW: u64 = 512;

const SERIES: usize = 40;

/// A name, and a query's aggregates, filter and groups.
type Case = (&'static str, &'static str, Option<&'static str>, Option<&'static str>);

/// Over [`sample::chunks`].
const SMALL: [Case; 4] = [
    ("encodings", "count(byte), sum(wide), sum(sorted), sum(far), avg(few), min(x), max(at)", None, None),
    ("arithmetic", "sum(byte * half + 1), min(half // 3), max(abs(x) * 2 + y)", Some("x / byte > 1 or flag"), None),
    ("text", "count(), sum(y), max(wide)", Some("place like '%1%' and not name = 'JFK'"), Some("name, flag")),
    ("histogram", "histogram(y, 0, 1000, 7)", Some("half % 3 = 1"), None),
];

/// Over [`large_table`]: one for each kind of group memory.
const LARGE: [Case; 5] = [
    ("sum", "sum(v)", None, None),
    ("filter, min and max", "min(v), max(v)", Some("few < 5"), None),
    ("10 groups", "sum(v), min(v)", None, Some("few")),
    ("10,000 groups", "sum(v), max(v)", None, Some("many")),
    ("sparse groups", "count(), max(v)", None, Some("id")),
];

/// Checks a device, and writes one line for each kernel and case.
pub(crate) fn check(cuda: &Cuda, out: &mut dyn Write) -> Result<(), CheckError> {
    let stats = cuda.stats();
    writeln!(
        out,
        "device    {}\ncompiler  {}\nbudget    {} MiB",
        stats.name,
        stats.compiler,
        stats.budget_bytes >> 20
    )?;
    let rows = (stats.budget_bytes / BUDGET_BYTES_PER_ROW).clamp(1_024, CallQueue::ROWS_MAX as u64) as usize;
    let mut report = Report { out, checks: 0, failures: 0 };
    report.line("memory", "copy", transfer(cuda, Measured::Copy(rows * 8), rows * 16))?;
    report.line("memory", "upload", transfer(cuda, Measured::Upload(rows * 8), rows * 8))?;
    let embedded = cuda.with_embedded_kernel();
    let mut kernels = vec![("embedded", &embedded)];
    if cuda.generates_kernels() {
        kernels.push(("generated", cuda));
    }
    // Some columns have the same layout in both chunks, and some do not.
    let (schema, chunks) = sample::chunks(1, &[2_100, 65]);
    for (kind, cuda) in &kernels {
        for case in SMALL {
            report.line(kind, case.0, scan(cuda, &schema, &chunks, case).map(|_| "ok".to_owned()))?;
        }
    }
    let (schema, chunks) = large_table(rows);
    let mut sizes = vec![chunks.len().min(SMALL_SHARD_CHUNKS), chunks.len()];
    sizes.dedup();
    for size in sizes {
        let shard = &chunks[..size];
        writeln!(report.out, "shard     {} rows", rows.min(size * CHUNK_ROWS))?;
        for (kind, cuda) in &kernels {
            for case in LARGE {
                report.line(kind, case.0, scan(cuda, &schema, shard, case))?;
            }
            report.line(kind, "rows, 1 %", select(cuda, &schema, shard, Some("many < 100"), None))?;
            report.line(kind, "rows, top 100", select(cuda, &schema, shard, None, Some(TopN::new(0, 100))))?;
        }
    }
    report.line("embedded", "correlation", correlate(cuda, rows / SERIES))?;
    if report.failures > 0 {
        return Err(CheckError::Failed { failures: report.failures, checks: report.checks });
    }
    Ok(writeln!(report.out, "every kernel agrees with the CPU")?)
}

struct Report<'a> {
    out: &'a mut dyn Write,
    checks: usize,
    failures: usize,
}

impl Report<'_> {
    fn line(&mut self, kind: &str, case: &str, outcome: Result<String, String>) -> std::io::Result<()> {
        self.checks += 1;
        self.failures += usize::from(outcome.is_err());
        let text = outcome.unwrap_or_else(|reason| format!("FAILED: {reason}"));
        writeln!(self.out, "{kind:<10}{case:<21}{text}")?;
        self.out.flush()
    }
}

fn bandwidth(bytes: u64, took: Duration) -> String {
    format!("{:.1} GB/s", bytes as f64 / took.as_secs_f64().max(1e-9) / 1e9)
}

fn transfer(cuda: &Cuda, what: Measured, bytes: usize) -> Result<String, String> {
    let measured = cuda.measure(what)?;
    let rate = bandwidth(bytes as u64, measured.took);
    match what {
        Measured::Copy(_) => Ok(format!("ok  {rate}, of a peak of {:.0} GB/s", measured.peak / 1e9)),
        _ => Ok(format!("ok  {rate}")),
    }
}

fn large_table(rows: usize) -> (Schema, Vec<Arc<Chunk>>) {
    let schema = Schema::parse("v:f64,few:i64,many:i64,id:i64").expect("the schema is valid");
    let patterns: [fn(u64) -> u64; 4] = [
        |random| ((random >> 11) as f64 / 1e12).to_bits(),
        |random| random % 10,
        |random| (random >> 8) % 10_000,
        |random| mix(random % 1_000),
    ];
    let mut chunks = Vec::new();
    for first in (0..rows).step_by(CHUNK_ROWS) {
        let random: Vec<u64> = (first..rows.min(first + CHUNK_ROWS)).map(|row| mix(row as u64 + 1)).collect();
        let columns = schema.fields().iter().zip(patterns).map(|(field, pattern)| {
            Column::of_patterns(field.kind, random.iter().copied().map(pattern).collect(), Selection::all(random.len()))
        });
        chunks.push(Arc::new(Chunk::new(chunks.len() as u64, random.len(), columns.collect())));
    }
    (schema, chunks)
}

fn parse(schema: &Schema, text: Text<'_>) -> Result<Query, String> {
    Query::parse(text, schema, &Limits::default()).map_err(|error| error.to_string())
}

/// Makes a call twice, and reports on the second, which finds its kernel compiled and its columns resident: the
/// bandwidth by the device's clock, and how long the caller waited.
fn timed<T>(cuda: &Cuda, call: impl Fn() -> Result<(T, Cost), ScanError>) -> Result<(T, String), String> {
    call().map_err(|error| error.to_string())?;
    // Discards the times of earlier launches.
    cuda.measure(Measured::Launches)?;
    #[expect(clippy::disallowed_methods, reason = "the check of a real device is never simulated")]
    let started = Instant::now();
    let (output, cost) = call().map_err(|error| error.to_string())?;
    let milliseconds = started.elapsed().as_secs_f64() * 1e3;
    let rate = bandwidth(cost.bytes, cuda.measure(Measured::Launches)?.took);
    Ok((output, format!("ok  {rate}, {milliseconds:.2} ms for the whole call")))
}

/// Compares an aggregate with the CPU's.
fn scan(cuda: &Cuda, schema: &Schema, chunks: &[Arc<Chunk>], case: Case) -> Result<String, String> {
    let (_, aggregates, filter, groups) = case;
    let limits = Limits::default();
    let query = parse(schema, Text { aggregates, filter, groups })?;
    let (expected, _) = Cpu::default().scan(&query, chunks, &limits).map_err(|error| error.to_string())?;
    let (found, line) = timed(cuda, || cuda.scan(&query, chunks, &limits))?;
    match sample::difference(&query, &found, &expected) {
        Some(difference) => Err(difference),
        None => Ok(line),
    }
}

/// Compares selected rows with the CPU's.
fn select(
    cuda: &Cuda,
    schema: &Schema,
    chunks: &[Arc<Chunk>],
    filter: Option<&str>,
    top: Option<TopN>,
) -> Result<String, String> {
    let scan = RowScan::new(parse(schema, Text { aggregates: "count()", filter, groups: None })?.filter, top);
    let (expected, _) = Cpu::default().select_rows(&scan, chunks).map_err(|error| error.to_string())?;
    let (found, line) = timed(cuda, || cuda.select_rows(&scan, chunks))?;
    // A kernel may select more than the top.
    let chosen = |selections: &[Selection]| {
        let mut rows: Vec<(usize, usize)> = Vec::new();
        for (chunk, selection) in selections.iter().enumerate() {
            rows.extend(selection.iter().map(|row| (chunk, row)));
        }
        if let Some(top) = top {
            let value = |(chunk, row): (usize, usize)| chunks[chunk].columns()[top.column].get(row);
            rows.sort_by(|one, other| top.compare(&value(*one), &value(*other)));
            rows.truncate(top.rows);
        }
        rows
    };
    if chosen(&found) == chosen(&expected) { Ok(line) } else { Err("it selects other rows than the CPU".to_owned()) }
}

fn correlate(cuda: &Cuda, rows: usize) -> Result<String, String> {
    let column = |series: usize| (0..rows).map(|row| (mix((series * rows + row) as u64) >> 40) as f64).collect();
    let series = Series::new((0..SERIES).map(column).collect()).map_err(|error| error.to_string())?;
    cuda.measure(Measured::Launches)?;
    let found = series.matrix_on(cuda, 0, rows)?;
    let took = cuda.measure(Measured::Launches)?.took;
    for (found, expected) in found.coefficients().iter().zip(series.matrix(0, rows, 1).coefficients()) {
        if found.is_nan() || (found - expected).abs() > 1e-9 {
            return Err(format!("a coefficient is {found}, not {expected}"));
        }
    }
    Ok(format!("ok  {}", bandwidth((SERIES * rows * 8) as u64, took)))
}
