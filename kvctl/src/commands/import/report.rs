//! Import reporting: progress, rejected rows and the final summary.

use super::{
    duplicates::{Duplicates, Repeats},
    is_json,
    rows::{Bad, Chunk, Row},
};
use crate::{
    commands::analytics::warn,
    exit::print_stderr,
    output::{Output, escaped},
    overwrite,
};
use anyhow::{Context as _, anyhow, bail};
use indicatif::{HumanBytes, HumanCount, ProgressBar, ProgressDrawTarget, ProgressStyle};
use parking_lot::Mutex;
use serde_json::json;
use std::{
    fs::File,
    io::{BufWriter, Write as _},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// Rejected rows that are shown; the rest is counted.
const SHOWN_MAX: u64 = 10;

/// What an import reads, for its progress and for naming a row.
pub enum Input {
    /// Rows are named by their line.
    File { bytes_total: Option<u64>, bytes_read: Arc<AtomicU64> },
    /// Rows are named by their key.
    Redis { keys: u64 },
}

pub struct Report {
    bar: ProgressBar,
    input: Input,
    started: Instant,
    rows: AtomicU64,
    imported: AtomicU64,
    bytes: AtomicU64,
    expired: AtomicU64,
    existed: AtomicU64,
    rejections: Mutex<Rejections>,
    duplicates: Mutex<Duplicates>,
}

struct Rejections {
    count: u64,
    file: Option<BufWriter<File>>,
    file_error: Option<std::io::Error>,
}

/// The totals of an import.
#[derive(Debug)]
pub struct Summary {
    pub rows: u64,
    pub imported: u64,
    pub rejected: u64,
    /// The rows whose key an earlier one had.
    pub repeats: std::io::Result<Repeats>,
    /// Rows that had already expired and were not stored.
    pub expired: u64,
    /// Rows that `--if-absent` left out.
    pub existed: u64,
    /// Rows that the keyspace evicted meanwhile; `None` if they were not counted.
    pub evicted: Option<u64>,
    /// Bytes of keys and values stored.
    pub bytes: u64,
    pub elapsed: Duration,
}

impl Report {
    pub fn start(output: &Output, input: Input, errors: Option<&Path>) -> anyhow::Result<Self> {
        // Hidden where stderr is no terminal.
        let target = if output.quiet { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() };
        let (total, template) = match &input {
            Input::File { bytes_total: None, .. } => (None, "{msg} {spinner} {bytes} {bytes_per_sec}"),
            Input::File { bytes_total, .. } => (*bytes_total, "{msg} {wide_bar} {percent}% {bytes_per_sec} {eta}"),
            Input::Redis { keys } => (Some(*keys), "{msg} {wide_bar} {percent}% {eta}"),
        };
        let bar = ProgressBar::with_draw_target(total, target);
        bar.set_style(ProgressStyle::with_template(template).context("progress bar")?);
        let create = |path| {
            if overwrite::is_stream(path) { File::options().append(true).open(path) } else { File::create(path) }
        };
        let file = errors.map(|path| create(path).with_context(|| format!("cannot write {}", path.display())));
        let file = file.transpose()?.map(BufWriter::new);
        Ok(Report {
            bar,
            input,
            started: Instant::now(),
            rows: AtomicU64::new(0),
            imported: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            expired: AtomicU64::new(0),
            existed: AtomicU64::new(0),
            rejections: Mutex::new(Rejections { count: 0, file, file_error: None }),
            duplicates: Mutex::default(),
        })
    }

    /// Counts a chunk that was read, and reports its invalid rows.
    pub fn read(&self, chunk: &Chunk) {
        self.rows.fetch_add(chunk.len() as u64, Ordering::Relaxed);
        self.rejected(chunk.bad.iter().cloned());
        self.bar.set_position(match &self.input {
            Input::File { bytes_read, .. } => bytes_read.load(Ordering::Relaxed),
            Input::Redis { .. } => self.rows.load(Ordering::Relaxed),
        });
    }

    /// Takes back the count of a row that was read, because an interrupted import has stored it.
    pub fn skip_row(&self) {
        self.rows.fetch_sub(1, Ordering::Relaxed);
    }

    /// Says that the rows which are read now are sorted, and not stored yet.
    pub fn begin_sorting(&self) {
        self.bar.set_message("sorting");
    }

    /// Has the bar show how much of this many bytes of sorted rows is stored.
    pub fn begin_sorted(&self, bytes: u64) {
        self.bar.set_length(bytes);
        self.bar.reset();
    }

    pub fn advance_sorted(&self, bytes: u64) {
        self.bar.inc(bytes);
    }

    /// Has the bar show the position in the file again.
    pub fn end_sorted(&self) {
        if let Input::File { bytes_total: Some(bytes_total), bytes_read } = &self.input {
            self.bar.set_length(*bytes_total);
            self.bar.set_position(bytes_read.load(Ordering::Relaxed));
            self.bar.reset_eta();
        }
    }

    /// Notes the keys of a chunk, to find those that repeat.
    pub fn add_keys(&self, chunk: &Chunk) {
        let mut duplicates = self.duplicates.lock();
        for row in &chunk.rows {
            duplicates.add(&row.key, row.line);
        }
    }

    pub fn warn(&self, text: &str) {
        self.bar.suspend(|| warn(text));
    }

    /// Counts rows that were stored durably.
    pub fn stored<'a>(&self, rows: impl IntoIterator<Item = &'a Row>) {
        let mut count = 0_u64;
        let mut bytes = 0_usize;
        for row in rows {
            count += 1;
            bytes += row.bytes();
        }
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        let imported = self.imported.fetch_add(count, Ordering::Relaxed) + count;
        self.bar.set_message(format!("{} rows", HumanCount(imported)));
    }

    pub fn expired(&self, rows: usize) {
        self.expired.fetch_add(rows as u64, Ordering::Relaxed);
    }

    pub fn existed(&self) {
        self.existed.fetch_add(1, Ordering::Relaxed);
    }

    /// Reports a row that the cluster does not take.
    pub fn rejected_row(&self, row: &Row, problem: String) {
        let text = if row.collection.is_some() || matches!(self.input, Input::Redis { .. }) {
            escaped(&row.key)
        } else {
            String::from_utf8_lossy(row.values.first().unwrap_or(&row.value)).chars().take(200).collect()
        };
        self.rejected([Bad { line: row.line, problem, text }]);
    }

    fn rejected(&self, bad: impl IntoIterator<Item = Bad>) {
        let mut rejections = self.rejections.lock();
        for bad in bad {
            rejections.count += 1;
            if rejections.count <= SHOWN_MAX {
                let name = match self.input {
                    Input::File { .. } => format!("line {}", bad.line),
                    Input::Redis { .. } => format!("key \"{:.200}\"", bad.text),
                };
                self.bar.suspend(|| print_stderr(&format!("{name}: {}", bad.problem)));
            }
            let line = json!({ "line": bad.line, "problem": bad.problem, "text": bad.text });
            if let Some(file) = &mut rejections.file
                && let Err(error) = writeln!(file, "{line}")
            {
                rejections.file_error = Some(error);
            }
        }
    }

    /// Fails if the file of `--errors` lacks rejected rows.
    pub fn check_errors_file(&self) -> anyhow::Result<()> {
        self.rejections.lock().file_error.take().map_or(Ok(()), Err).context("the file of --errors is incomplete")
    }

    pub fn finish(&self) -> Summary {
        self.bar.finish_and_clear();
        let mut rejections = self.rejections.lock();
        if rejections.count > SHOWN_MAX {
            let rest = rejections.count - SHOWN_MAX;
            print_stderr(&format!("and {rest} more rejected rows: --errors FILE writes all of them"));
        }
        if let Some(Err(error)) = rejections.file.as_mut().map(BufWriter::flush) {
            rejections.file_error = Some(error);
        }
        Summary {
            repeats: std::mem::take(&mut *self.duplicates.lock()).count(),
            evicted: None,
            rows: self.rows.load(Ordering::Relaxed),
            imported: self.imported.load(Ordering::Relaxed),
            rejected: rejections.count,
            expired: self.expired.load(Ordering::Relaxed),
            existed: self.existed.load(Ordering::Relaxed),
            bytes: self.bytes.load(Ordering::Relaxed),
            elapsed: self.started.elapsed(),
        }
    }
}

impl Summary {
    /// Fails if rows were lost because another row has their key.
    pub fn check_duplicates(&self) -> anyhow::Result<()> {
        let repeats = self.repeats.as_ref().map_err(|error| {
            anyhow!("cannot check for repeated keys: {error}: set TMPDIR to a folder with space, or --allow-duplicates")
        })?;
        let Some([earlier, later]) = repeats.first_lines else { return Ok(()) };
        bail!(
            "only one row of each key is stored, and line {later} has the key of line {earlier} ({} in all). \
             Make the keys differ, as with more columns in --key, or accept that with --allow-duplicates",
            HumanCount(repeats.count)
        )
    }

    fn replaced(&self) -> Option<u64> {
        Some(self.repeats.as_ref().ok()?.count)
    }

    fn rows_per_second(&self) -> f64 {
        self.imported as f64 / self.elapsed.as_secs_f64().max(0.001)
    }

    /// On stderr for people, on stdout for programs.
    pub fn print(&self, output: &Output) -> anyhow::Result<()> {
        if is_json(output) {
            return output.json(&json!({
                "rows": self.rows,
                "imported": self.imported,
                "rejected": self.rejected,
                "replaced": self.replaced(),
                "expired": self.expired,
                "existed": self.existed,
                "evicted": self.evicted,
                "bytes": self.bytes,
                "seconds": self.elapsed.as_secs_f64(),
                "rows_per_second": self.rows_per_second(),
            }));
        }
        let replaced = self.replaced().filter(|count| *count > 0).map(HumanCount);
        print_stderr(&format!(
            "{} rows: {} imported, {} rejected{}{}{}; {} of keys and values in {:.1} s, {} rows/s",
            HumanCount(self.rows),
            HumanCount(self.imported),
            HumanCount(self.rejected),
            replaced.map(|count| format!(", {count} with the key of an earlier row")).unwrap_or_default(),
            if self.expired > 0 { format!(", {} expired", HumanCount(self.expired)) } else { String::new() },
            if self.existed > 0 { format!(", {} existed", HumanCount(self.existed)) } else { String::new() },
            HumanBytes(self.bytes),
            self.elapsed.as_secs_f64(),
            HumanCount(self.rows_per_second() as u64),
        ));
        Ok(())
    }
}
