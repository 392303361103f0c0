//! Kernel benchmark cases: queries over 1 GiB columns, with each result checked against the CPU kernel.
//!
//! ```text
//!   64 random chunks ─copied─▶ as many as fill the columns ─▶ cold: moved and computed │ resident: rounds ─▶ table
//! ```
//!
//! **Invariant.** No two chunks share memory, because a device would serve a repeated column from its cache.

use super::{Failure, timed};
use kvorum_analytics::{
    chunk::{Chunk, Column, Selection, decode_chunk, encode_chunk},
    intern::mix,
    kernel::{Cpu, Kernel, ScanError},
    limits::{CHUNK_ROWS, Limits},
    query::{Query, Text},
    schema::Schema,
    value::{Value, ValueType},
};
use std::{
    io::{Write as _, stdout},
    sync::Arc,
    time::Duration,
};

/// The number of randomly generated chunks; the rest are copies.
const DISTINCT_CHUNKS: u64 = 64;

/// Unmeasured warm-up rounds.
const WARM_UP: usize = 3;

/// A column's name, its type, and a function from a random number to the value's bit pattern.
type ColumnSpec = (&'static str, ValueType, fn(u64) -> u64);

/// One benchmark query and the columns it needs.
pub struct Case {
    name: &'static str,
    columns: &'static [ColumnSpec],
    query_text: (&'static str, Option<&'static str>, Option<&'static str>),
    /// Bytes per row of the widest column, which gets the requested size.
    widest: f64,
    /// Bytes per row over all columns.
    bytes: f64,
}

fn number(random: u64) -> u64 {
    ((random >> 11) as f64 / (1_u64 << 53) as f64).to_bits()
}

/// A skewed distribution: small numbers are far more frequent than large ones.
fn skewed(random: u64, groups: u64) -> u64 {
    let share = (random >> 11) as f64 / (1_u64 << 53) as f64;
    ((groups as f64).powf(share) as u64).min(groups) - 1
}

const V: ColumnSpec = ("v", ValueType::F64, number);

#[rustfmt::skip]
pub const CASES: [Case; 14] = [
    Case { name: "sum of f64", columns: &[V], query_text: ("sum(v)", None, None), widest: 8.0, bytes: 8.0 },
    Case { name: "min and max of f64", columns: &[V],
           query_text: ("min(v), max(v)", None, None), widest: 8.0, bytes: 8.0 },
    Case { name: "filter (32 bits) 10 %, sum of f64", columns: &[("k", ValueType::I64, |random| random >> 33), V],
           query_text: ("sum(v)", Some("k < 214748364"), None), widest: 4.0, bytes: 12.0 },
    Case { name: "filter (32 bits) 50 %, sum of f64", columns: &[("k", ValueType::I64, |random| random >> 33), V],
           query_text: ("sum(v)", Some("k < 1073741824"), None), widest: 4.0, bytes: 12.0 },
    Case { name: "filter and sum, both raw i64",
        columns: &[("a", ValueType::I64, |random| random), ("b", ValueType::I64, mix)],
           query_text: ("sum(b)", Some("a < 0"), None), widest: 8.0, bytes: 16.0 },
    Case { name: "filter and sum, both packed to 4 bits",
           columns: &[("a", ValueType::I64, |random| random % 16), ("b", ValueType::I64, |random| random >> 8 & 15)],
           query_text: ("sum(b)", Some("a < 8"), None), widest: 0.5, bytes: 1.0 },
    Case { name: "filter and sum, both packed to 8 bits",
           columns: &[("a", ValueType::I64, |random| random % 256), ("b", ValueType::I64, |random| random >> 8 & 255)],
           query_text: ("sum(b)", Some("a < 128"), None), widest: 1.0, bytes: 2.0 },
    Case { name: "filter and sum, both packed to 16 bits",
           columns: &[("a", ValueType::I64, |random| random % 65_536),
               ("b", ValueType::I64, |random| random >> 16 & 65_535)],
           query_text: ("sum(b)", Some("a < 32768"), None), widest: 2.0, bytes: 4.0 },
    Case { name: "sum of f64 by 10 groups", columns: &[("g", ValueType::I64, |random| random % 10), V],
           query_text: ("sum(v)", None, Some("g")), widest: 8.0, bytes: 8.5 },
    Case { name: "sum of f64 by 10 skewed groups", columns: &[("g", ValueType::I64, |random| skewed(random, 10)), V],
           query_text: ("sum(v)", None, Some("g")), widest: 8.0, bytes: 8.5 },
    Case { name: "sum of f64 by 1,000 groups", columns: &[("g", ValueType::I64, |random| random % 1_000), V],
           query_text: ("sum(v)", None, Some("g")), widest: 8.0, bytes: 10.0 },
    Case { name: "sum of f64 by 1,000 skewed groups",
        columns: &[("g", ValueType::I64, |random| skewed(random, 1_000)), V],
           query_text: ("sum(v)", None, Some("g")), widest: 8.0, bytes: 10.0 },
    Case { name: "sum of f64 by 1,000,000 groups", columns: &[("g", ValueType::I64, |random| random % 1_000_000), V],
           query_text: ("sum(v)", None, Some("g")), widest: 8.0, bytes: 12.0 },
    Case { name: "sum of f64 by 1,000,000 skewed groups",
           columns: &[("g", ValueType::I64, |random| skewed(random, 1_000_000)), V],
           query_text: ("sum(v)", None, Some("g")), widest: 8.0, bytes: 12.0 },
];

/// A kernel that reports the duration of its last scan by its own clock, and its multiprocessor occupancy.
pub trait TimedKernel: Kernel {
    fn kernel_time(&self, wall_time: Duration) -> Result<(Duration, Option<f64>), Failure>;
}

impl TimedKernel for Cpu {
    fn kernel_time(&self, wall_time: Duration) -> Result<(Duration, Option<f64>), Failure> {
        Ok((wall_time, None))
    }
}

/// The measurements of one case.
pub struct Outcome {
    pub rows: usize,
    /// The first scan, including column upload and kernel compilation.
    pub cold: Duration,
    pub rounds: Vec<Duration>,
    pub wall_time: Vec<Duration>,
    pub occupancy: Option<f64>,
}

impl Case {
    fn schema(&self) -> Result<Schema, Failure> {
        Ok(Schema::of(self.columns.iter().map(|(name, kind, _)| (*name, *kind)))?)
    }

    /// Generates enough chunks for the widest column to hold `bytes` bytes.
    pub fn chunks(&self, bytes: usize) -> Result<Vec<Arc<Chunk>>, Failure> {
        let count = (bytes as f64 / self.widest / CHUNK_ROWS as f64).ceil().max(1.0) as u64;
        let column = |chunk: u64, index: u64, (_, kind, pattern): &ColumnSpec| {
            let random = |row: u64| mix(mix(chunk << 24 | index << 20) ^ row);
            let patterns = (0..CHUNK_ROWS as u64).map(|row| pattern(random(row))).collect();
            Column::of_patterns(*kind, patterns, Selection::all(CHUNK_ROWS))
        };
        let mut distinct = Vec::new();
        for chunk in 0..count.min(DISTINCT_CHUNKS) {
            let columns = (0..).zip(self.columns).map(|(index, of)| column(chunk, index, of)).collect();
            distinct.push(encode_chunk(&Chunk::new(chunk, CHUNK_ROWS, columns)));
        }
        let copies = (0..count).map(|index| &distinct[(index % DISTINCT_CHUNKS) as usize]);
        copies.map(|bytes| Ok(Arc::new(decode_chunk(bytes)?))).collect()
    }

    /// Checks the result of `kernel` against the CPU kernel, then times `rounds` scans.
    pub fn run(&self, kernel: &dyn TimedKernel, chunks: &[Arc<Chunk>], rounds: usize) -> Result<Outcome, Failure> {
        let (aggregates, filter, groups) = self.query_text;
        let limits = Limits::default();
        let query = Query::parse(Text { aggregates, filter, groups }, &self.schema()?, &limits)?;
        let scan = || -> Result<_, Failure> {
            let (scanned, wall_time) = timed(|| kernel.scan(&query, chunks, &limits));
            let (partial, _) = scanned.map_err(|error: ScanError| format!("{}: {error}", self.name))?;
            Ok((partial, wall_time, kernel.kernel_time(wall_time)?))
        };
        let (partial, cold, _) = scan()?;
        let (expected, _) = Cpu::default().scan(&query, chunks, &limits)?;
        let value = |state: &kvorum_analytics::aggregate::State| state.finish(&query.aggregates[0].function);
        for (group, other) in partial.groups().iter().zip(expected.groups()) {
            let found = value(&group.states[0]);
            let wanted = value(&other.states[0]);
            let is_same = match (&found, &wanted) {
                (Value::F64(found), Value::F64(wanted)) => (found - wanted).abs() <= 1e-9 * wanted.abs(),
                (found, wanted) => found == wanted,
            };
            if !is_same || group.key != other.key || partial.groups().len() != expected.groups().len() {
                return Err(format!("{}: {found:?} for {:?}, not {wanted:?}", self.name, group.key).into());
            }
        }
        let mut outcome = Outcome {
            rows: chunks.len() * CHUNK_ROWS,
            cold,
            rounds: Vec::new(),
            wall_time: Vec::new(),
            occupancy: None,
        };
        for round in 0..WARM_UP + rounds {
            let (_, wall_time, (kernel_time, occupancy)) = scan()?;
            if round >= WARM_UP {
                outcome.rounds.push(kernel_time);
                outcome.wall_time.push(wall_time);
                outcome.occupancy = occupancy;
            }
        }
        Ok(outcome)
    }

    /// Prints one table row. `peak` is the peak memory bandwidth in bytes per second.
    pub fn print(&self, outcome: &mut Outcome, peak: Option<f64>) -> Result<(), Failure> {
        outcome.rounds.sort();
        outcome.wall_time.sort();
        let bytes = outcome.rows as f64 * self.bytes;
        let row = Row { name: self.name, bytes, rounds: &outcome.rounds, peak, occupancy: outcome.occupancy };
        let median = outcome.rounds[outcome.rounds.len() / 2].as_secs_f64();
        let wall_time = outcome.wall_time[outcome.wall_time.len() / 2];
        let rate = outcome.rows as f64 / median / 1e6;
        row.print(&format!(
            "{rate:.0} | {:.2} | {:.0}",
            wall_time.as_secs_f64() * 1e3,
            outcome.cold.as_secs_f64() * 1e3
        ))
    }
}

/// The fields common to all table rows.
pub struct Row<'a> {
    pub name: &'a str,
    pub bytes: f64,
    /// Ascending.
    pub rounds: &'a [Duration],
    pub peak: Option<f64>,
    pub occupancy: Option<f64>,
}

impl Row<'_> {
    pub fn head() -> Result<(), Failure> {
        let names = "case | median ms [spread] | GB/s | of peak | occupancy | M rows/s | whole scan ms | first scan ms";
        Ok(writeln!(stdout(), "| {names} |\n|{}", "---|".repeat(8))?)
    }

    pub fn print(&self, more: &str) -> Result<(), Failure> {
        let milliseconds = |at: usize| self.rounds[at].as_secs_f64() * 1e3;
        let last = self.rounds.len() - 1;
        let rate = self.bytes / self.rounds[last / 2].as_secs_f64().max(1e-9);
        let percent = |share: Option<f64>| share.map_or("-".to_owned(), |share| format!("{:.0} %", share * 100.0));
        let name = self.name;
        let median = milliseconds(last / 2);
        let low = milliseconds(0);
        let high = milliseconds(last);
        let of_peak = percent(self.peak.map(|peak| rate / peak));
        let occupancy = percent(self.occupancy);
        let rate = rate / 1e9;
        let line =
            format!("| {name} | {median:.3} [{low:.3}, {high:.3}] | {rate:.0} | {of_peak} | {occupancy} | {more} |");
        writeln!(stdout(), "{line}")?;
        Ok(stdout().flush()?)
    }
}
