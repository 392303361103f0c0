//! Records a history as it happens.
//!
//! **Invariant.** All records use one monotonic clock that is read under the history's lock, so times never decrease.
//! An invocation is recorded before the request is sent.

use crate::history::{Process, Record, RecordKind, to_json};
use anyhow::{Context, Result};
use parking_lot::Mutex;
use std::{
    fs::File,
    io::{BufWriter, Write},
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::time::Instant;

/// Timing and outcome of one operation, for plots and probes.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    pub invoked_ns: u64,
    pub ended_ns: u64,
    pub kind: RecordKind,
    pub is_write: bool,
    /// Which shard acknowledged it.
    pub shard: Option<u64>,
    /// How many operations its client was meant to start meanwhile; at least 1.
    pub slots: u64,
}

impl Sample {
    /// Whether the operation succeeded.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.kind == RecordKind::Ok
    }
}

struct RecorderState {
    file: Box<dyn Write + Send>,
    records: Vec<Record>,
    samples: Vec<Sample>,
    failure: Option<std::io::Error>,
}

/// The writer of one history.
pub struct Recorder {
    begun: Instant,
    path: PathBuf,
    /// The mean time between two operations of one client.
    interval: Duration,
    state: Mutex<RecorderState>,
}

impl Recorder {
    /// Records into a file. Times count from `begun`.
    pub fn create(path: &Path, begun: Instant) -> Result<Self> {
        let file = BufWriter::new(File::create(path).with_context(|| path.display().to_string())?);
        Ok(Recorder::new(Box::new(file), path.to_owned(), begun))
    }

    /// Without a file.
    #[must_use]
    pub fn in_memory(begun: Instant) -> Self {
        Recorder::new(Box::new(std::io::sink()), PathBuf::new(), begun)
    }

    fn new(file: Box<dyn Write + Send>, path: PathBuf, begun: Instant) -> Self {
        let state = RecorderState { file, records: Vec::new(), samples: Vec::new(), failure: None };
        Recorder { begun, path, interval: Duration::MAX, state: Mutex::new(state) }
    }

    /// Sets the mean time between two operations of one client.
    #[must_use]
    pub fn with_interval(self, interval: Duration) -> Self {
        Recorder { interval, ..self }
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Appends a record with the current time and returns that time.
    pub fn write(&self, record: Record) -> u64 {
        self.put(record, |_| None)
    }

    /// Appends an operation's completion. One without an error is sampled as a success, even if it changed nothing.
    pub fn end(&self, record: Record, invoked_ns: u64, is_write: bool, shard: Option<u64>) {
        let kind = if record.error.is_none() { RecordKind::Ok } else { record.kind };
        self.put(record, |ended_ns| {
            let slots = Duration::from_nanos(ended_ns - invoked_ns).div_duration_f64(self.interval) as u64;
            Some(Sample { invoked_ns, ended_ns, kind, is_write, shard, slots: slots.max(1) })
        });
    }

    fn put(&self, record: Record, sample: impl FnOnce(u64) -> Option<Sample>) -> u64 {
        let mut state = self.state.lock();
        let time_ns = u64::try_from(self.begun.elapsed().as_nanos()).unwrap_or(u64::MAX);
        // Simulated time does not advance between events, and the checks need their order.
        let time_ns = state.records.last().map_or(time_ns, |last| time_ns.max(last.time_ns + 1));
        let record = Record { time_ns, ..record };
        if let Err(error) = writeln!(state.file, "{}", to_json(&record)) {
            state.failure.get_or_insert(error);
        }
        state.records.push(record);
        state.samples.extend(sample(time_ns));
        time_ns
    }

    /// Appends a nemesis event.
    pub fn record_fault(&self, name: &str, value: crate::history::Value) -> u64 {
        self.write(Record::new(0, Process::Nemesis, RecordKind::Info, name).with_value(value))
    }

    /// The samples after the first `known`.
    #[must_use]
    pub fn samples_from(&self, known: usize) -> Vec<Sample> {
        self.state.lock().samples.get(known..).unwrap_or_default().to_vec()
    }

    /// Flushes the file and returns all records. Call after all writers have finished.
    ///
    /// # Errors
    /// The file could not be written and is incomplete.
    pub fn finish(&self) -> Result<Vec<Record>> {
        let mut state = self.state.lock();
        let flushed = state.file.flush();
        match state.failure.take().map_or(flushed, Err) {
            Ok(()) => Ok(std::mem::take(&mut state.records)),
            Err(error) => Err(error).with_context(|| format!("{} cannot be written", self.path.display())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Format, History, load};

    #[tokio::test]
    async fn recorded_file_loads_as_a_history() {
        let directory = tempfile::tempdir().unwrap();
        let recorder = Recorder::create(&directory.path().join("history.jsonl"), Instant::now()).unwrap();
        let record = |kind| Record::new(0, Process::Client(1), kind, "read").with_key("x");
        let invoked_ns = recorder.write(record(RecordKind::Invoke));
        recorder.record_fault("kill", crate::history::Value::Nil);
        recorder.end(record(RecordKind::Ok), invoked_ns, false, Some(1));
        assert_eq!(recorder.samples_from(0).len(), 1);
        let records = recorder.finish().unwrap();
        assert_eq!(History::from_records(records).unwrap().operations.len(), 1);
        assert_eq!(load(recorder.path(), Format::Auto).unwrap().operations.len(), 1);
    }
}
