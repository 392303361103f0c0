//! The import checkpoint: the longest prefix of the file whose rows all have an outcome.
//!
//! ```text
//!   chunks read   │ 1 ✓ │ 2 ✓ │ 3 … │ 4 ✓ │ 5 … │
//!                             ▲ checkpoint, saved next to the file; the rest is sent again
//! ```
//!
//! **Invariant.** The checkpoint never covers a row without an outcome. A resumed import resends puts in file order, so
//! the last row of a key still wins. A collection is one row, so a half-written one is written again from its start.
//!
//! All sorted rows are one chunk. Until that is complete, the checkpoint has the ranges of keys that are stored.

use super::rows::{Chunk, Row};
use crate::{
    commands::export::sidecar::Sidecar,
    exit::{Usage, print_stderr},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use flate2::Crc;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};
use tokio::time::Instant;

/// Format version of the checkpoint.
const FORMAT: u32 = 1;

/// Interval between checkpoints while the import makes progress.
const SAVE_INTERVAL: Duration = Duration::from_millis(200);

/// A position in a file's rows, with a summary of the rows before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportPosition {
    pub rows: u64,
    /// How many of them were rejected.
    pub rejected: u64,
    /// Checksum of the rows.
    pub checksum: u32,
}

#[derive(Debug, Serialize, Deserialize)]
struct CheckpointFile {
    format: u32,
    keyspace: String,
    keyspace_id: u32,
    /// Bytes of the file.
    file_bytes: u64,
    mark: ImportPosition,
    /// The keys, in base64, of collections that `--if-absent` has begun to write.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    unfinished: BTreeSet<String>,
    /// The keyspace's count of evictions before the first row.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    evictions: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sorted: Option<SortedProgress>,
}

/// How far the sorted rows at the start of a file are stored.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SortedProgress {
    /// Where the sorted rows end in the file.
    pub end: ImportPosition,
    /// How many of them have an outcome.
    pub rows: u64,
    /// The first and the last placement key of each range with an outcome.
    #[serde(with = "key_ranges")]
    ranges: BTreeMap<Bytes, Bytes>,
}

/// Ranges of keys as pairs in base64.
mod key_ranges {
    use base64::{Engine as _, prelude::BASE64_STANDARD};
    use bytes::Bytes;
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};
    use std::collections::BTreeMap;

    pub fn serialize<S: Serializer>(ranges: &BTreeMap<Bytes, Bytes>, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(ranges.iter().map(|(first, last)| [first, last].map(|key| BASE64_STANDARD.encode(key))))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeMap<Bytes, Bytes>, D::Error> {
        let decode = |key: &str| BASE64_STANDARD.decode(key).map(Bytes::from).map_err(D::Error::custom);
        let pairs = Vec::<[String; 2]>::deserialize(deserializer)?;
        pairs.iter().map(|[first, last]| Ok((decode(first)?, decode(last)?))).collect()
    }
}

/// What is imported. Resuming requires the same scope.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scope {
    pub keyspace: String,
    pub keyspace_id: u32,
    pub file_bytes: u64,
}

/// Tracks the rows in flight and saves checkpoints.
#[derive(Debug)]
pub struct Checkpointer {
    sidecar: Option<(Sidecar, Scope)>,
    state: Mutex<State>,
    /// Held while the file is written, which the reader and the lanes do.
    saving: Mutex<()>,
}

#[derive(Debug)]
struct State {
    window: Window,
    /// With the rows that had an outcome then.
    last_saved: Option<(Instant, u64)>,
    is_broken: bool,
    unfinished: BTreeSet<String>,
    evictions: Option<u64>,
    sorted: Option<SortedProgress>,
}

impl State {
    /// The progress of the sorted rows, unless the position is past them.
    fn unfinished_sorted(&self) -> Option<&SortedProgress> {
        self.sorted.as_ref().filter(|_| self.window.done.rows == 0)
    }

    fn rows_done(&self) -> u64 {
        self.unfinished_sorted().map_or(self.window.done.rows, |sorted| sorted.rows)
    }
}

impl Checkpointer {
    /// Starts at `from`. Without a sidecar no checkpoints are saved.
    pub fn begin(sidecar: Option<(Sidecar, Scope)>, from: ImportPosition) -> Self {
        let state = State {
            window: Window::begin(from),
            last_saved: None,
            is_broken: false,
            unfinished: BTreeSet::new(),
            evictions: None,
            sorted: None,
        };
        Checkpointer { sidecar, state: Mutex::new(state), saving: Mutex::new(()) }
    }

    /// Takes over the unfinished collections of an interrupted import, if its checkpoint has this scope.
    pub fn inherit_unfinished(&self) {
        let Some((sidecar, scope)) = &self.sidecar else { return };
        if let Ok(Some(saved)) = sidecar.read::<CheckpointFile>()
            && saved.keyspace_id == scope.keyspace_id
            && saved.file_bytes == scope.file_bytes
        {
            self.state.lock().unfinished = saved.unfinished;
        }
    }

    /// The keyspace's count of evictions when the import first began. It is `now` unless a checkpoint has it.
    pub fn evictions_at_start(&self, now: u64, is_resumed: bool) -> u64 {
        let sidecar = self.sidecar.as_ref().filter(|_| is_resumed);
        let saved = sidecar.and_then(|(sidecar, _)| sidecar.read::<CheckpointFile>().ok()??.evictions);
        *self.state.lock().evictions.insert(saved.unwrap_or(now))
    }

    /// Durably notes that a key is about to hold a part of its collection. Blocks on disk I/O.
    pub fn begin_collection(&self, key: &[u8]) {
        self.state.lock().unfinished.insert(BASE64_STANDARD.encode(key));
        self.save();
    }

    pub fn is_unfinished(&self, key: &[u8]) -> bool {
        self.state.lock().unfinished.contains(&BASE64_STANDARD.encode(key))
    }

    pub fn end_collection(&self, key: &[u8]) {
        self.state.lock().unfinished.remove(&BASE64_STANDARD.encode(key));
    }

    /// Loads the position of an interrupted import.
    pub fn load(sidecar: &Sidecar, scope: &Scope) -> anyhow::Result<(ImportPosition, Option<SortedProgress>)> {
        let Some(saved) = sidecar.read::<CheckpointFile>()? else { return Ok((ImportPosition::default(), None)) };
        let problem = if saved.format != FORMAT {
            "was written by another version of kvctl"
        } else if saved.keyspace_id != scope.keyspace_id {
            "is for a dropped keyspace of the same name"
        } else if saved.file_bytes != scope.file_bytes {
            "is for a file of another length: the input was changed"
        } else {
            return Ok((saved.mark, saved.sorted));
        };
        let path = sidecar.path().display();
        Err(Usage(format!("{path} {problem}. Omit --resume to start over")).into())
    }

    /// Registers a chunk that ends at row `rows`, and tags its rows with the chunk's number.
    pub fn read(&self, chunk: &mut Chunk, rows: u64, checksum: u32) {
        let mut state = self.state.lock();
        let number = state.window.read(rows, checksum, chunk.rows.len(), chunk.bad.len() as u64);
        for row in &mut chunk.rows {
            row.chunk = number;
        }
    }

    /// Continues the sorted rows of an interrupted import.
    pub fn resume_sorted(&self, progress: Option<SortedProgress>) {
        self.state.lock().sorted = progress;
    }

    /// Where the sorted rows of the interrupted import end.
    pub fn sorted_end(&self) -> Option<ImportPosition> {
        Some(self.state.lock().sorted.as_ref()?.end)
    }

    /// Registers the `remaining` sorted rows up to `end` as one chunk, and returns its number. The ranges of an
    /// interrupted import count only if it has sorted the same rows.
    pub fn read_sorted(&self, end: ImportPosition, remaining: usize) -> u64 {
        let mut state = self.state.lock();
        let resumed = state.sorted.take().filter(|sorted| sorted.end.rows == end.rows);
        let sorted = resumed.unwrap_or_else(|| SortedProgress { end, ..SortedProgress::default() });
        let number = state.window.read(end.rows, end.checksum, remaining, sorted.end.rejected);
        state.sorted = Some(sorted);
        number
    }

    /// Whether the sorted rows with this placement key have an outcome.
    pub fn has_sorted(&self, key: &Bytes) -> bool {
        let state = self.state.lock();
        let range = state.sorted.as_ref().and_then(|sorted| sorted.ranges.range::<Bytes, _>(..=key).next_back());
        range.is_some_and(|(_, last)| key <= last)
    }

    /// Records that the sorted rows from `first` to `last` have an outcome, `new_rows` of them for the first time.
    pub fn complete_sorted(&self, first: &Bytes, last: &Bytes, new_rows: u64) {
        let State { sorted: Some(sorted), window, .. } = &mut *self.state.lock() else { return };
        // After a split, the range of an interrupted import may begin below `first`.
        let covering = sorted.ranges.range::<Bytes, _>(..=first).next_back().filter(|(_, end)| first <= *end);
        let start = covering.map_or(first, |(start, _)| start).clone();
        let end = sorted.ranges.entry(start).or_default();
        *end = last.max(end).clone();
        sorted.rows += new_rows;
        if let Some(chunk) = window.pending.front() {
            sorted.end.rejected = chunk.rejected;
        }
    }

    /// How many rows a resumed import would not send again.
    pub fn rows_done(&self) -> u64 {
        self.state.lock().rows_done()
    }

    /// Records that these rows have an outcome.
    pub fn complete(&self, rows: &[Row], rejected: bool) {
        let mut state = self.state.lock();
        for row in rows {
            state.window.complete(row.chunk, rejected);
        }
    }

    /// The position up to which every row has an outcome.
    pub fn completed(&self) -> ImportPosition {
        self.state.lock().window.done
    }

    /// Saves a checkpoint if one is due. Blocks on disk I/O.
    pub fn save_if_due(&self) {
        let is_due = {
            let state = self.state.lock();
            state.last_saved.is_none_or(|(at, rows)| at.elapsed() >= SAVE_INTERVAL && rows != state.rows_done())
        };
        if is_due {
            self.save();
        }
    }

    /// Saves a checkpoint. After a failure it warns once, and the import continues without checkpoints.
    pub fn save(&self) {
        let Some((sidecar, scope)) = &self.sidecar else { return };
        let _saving = self.saving.lock();
        let state = self.state.lock();
        let mark = state.window.done;
        let unfinished = state.unfinished.clone();
        let evictions = state.evictions;
        let sorted = state.unfinished_sorted().cloned();
        let rows_done = state.rows_done();
        if (rows_done == 0 && unfinished.is_empty()) || state.is_broken {
            return;
        }
        drop(state);
        let Scope { keyspace, keyspace_id, file_bytes } = scope.clone();
        let written = sidecar.write(&CheckpointFile {
            format: FORMAT,
            keyspace,
            keyspace_id,
            file_bytes,
            mark,
            unfinished,
            evictions,
            sorted,
        });
        let mut state = self.state.lock();
        state.last_saved = Some((Instant::now(), rows_done));
        if let Err(error) = written {
            state.is_broken = true;
            print_stderr(&format!("warning: {error:#}: if interrupted, this import cannot be resumed"));
        }
    }

    pub fn can_resume(&self) -> bool {
        self.sidecar.is_some() && !self.state.lock().is_broken
    }

    /// Removes the checkpoint after a complete import.
    pub fn remove(&self) -> anyhow::Result<()> {
        match &self.sidecar {
            Some((sidecar, _)) => sidecar.remove(),
            None => Ok(()),
        }
    }
}

/// A running checksum of the rows.
#[derive(Debug, Default)]
pub struct Checksum(Crc);

impl Checksum {
    pub fn add(&mut self, chunk: &Chunk) {
        for row in &chunk.rows {
            for part in [&row.key, &row.value].into_iter().chain(&row.values) {
                self.0.update(&(part.len() as u64).to_be_bytes());
                self.0.update(part);
            }
            if let Some(collection) = &row.collection {
                self.0.update(&[collection.elements.kind as u8]);
                self.0.update(&collection.elements.checksum().to_be_bytes());
            }
        }
        for bad in &chunk.bad {
            self.0.update(&bad.line.to_be_bytes());
            self.0.update(bad.text.as_bytes());
        }
    }

    pub fn sum(&self) -> u32 {
        self.0.sum()
    }
}

/// Chunks that were read and are not checkpointed yet. Pure.
#[derive(Debug)]
struct Window {
    done: ImportPosition,
    /// The number of the first pending chunk.
    first: u64,
    pending: VecDeque<PendingChunk>,
}

#[derive(Debug)]
struct PendingChunk {
    rows: u64,
    checksum: u32,
    rejected: u64,
    /// Rows without an outcome.
    remaining: usize,
}

impl Window {
    fn begin(done: ImportPosition) -> Self {
        Window { done, first: 0, pending: VecDeque::new() }
    }

    fn read(&mut self, rows: u64, checksum: u32, remaining: usize, rejected: u64) -> u64 {
        let number = self.first + self.pending.len() as u64;
        self.pending.push_back(PendingChunk { rows, checksum, rejected, remaining });
        self.advance();
        number
    }

    fn complete(&mut self, chunk: u64, rejected: bool) {
        let index = chunk.checked_sub(self.first).and_then(|index| usize::try_from(index).ok());
        let pending = index.and_then(|index| self.pending.get_mut(index));
        let pending = pending.expect("a chunk stays until all its rows have an outcome");
        pending.remaining -= 1;
        pending.rejected += u64::from(rejected);
        self.advance();
    }

    fn advance(&mut self) {
        while let Some(first) = self.pending.pop_front_if(|first| first.remaining == 0) {
            let rejected = self.done.rejected + first.rejected;
            self.done = ImportPosition { rows: first.rows, rejected, checksum: first.checksum };
            self.first += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tempfile::TempDir;

    #[test]
    fn checkpoint_is_tied_to_its_file_and_keyspace() {
        let folder = TempDir::new().unwrap();
        let sidecar = Sidecar::beside(&folder.path().join("a.csv"), "orders.import");
        let scope = Scope { keyspace: "orders".to_owned(), keyspace_id: 7, file_bytes: 90 };
        assert_eq!(Checkpointer::load(&sidecar, &scope).unwrap().0, ImportPosition::default());
        let mark = ImportPosition { rows: 5, rejected: 1, checksum: 9 };
        Checkpointer::begin(Some((sidecar.clone(), scope.clone())), mark).save();
        assert_eq!(Checkpointer::load(&sidecar, &scope).unwrap().0, mark);
        for other in [Scope { keyspace_id: 8, ..scope.clone() }, Scope { file_bytes: 91, ..scope }] {
            assert!(Checkpointer::load(&sidecar, &other).unwrap_err().is::<Usage>());
        }
    }

    proptest! {
        #[test]
        fn checkpoint_never_passes_a_row_without_outcome(
            chunks in proptest::collection::vec((0..4_usize, 0..3_u64), 1..12),
            order in proptest::collection::vec(any::<(u16, bool)>(), 64),
        ) {
            let mut window = Window::begin(ImportPosition::default());
            let mut rows = 0;
            // Rows that have no outcome yet: the chunk, and where it begins.
            let mut remaining = Vec::new();
            for (good, bad) in chunks {
                let begin = rows;
                rows += good as u64 + bad;
                let number = window.read(rows, rows as u32, good, bad);
                remaining.extend(std::iter::repeat_n((number, begin), good));
            }
            for (pick, rejected) in order {
                let first_without = remaining.iter().map(|(_, begin)| *begin).min();
                prop_assert!(window.done.rows <= first_without.unwrap_or(rows));
                prop_assert_eq!(u64::from(window.done.checksum), window.done.rows);
                if remaining.is_empty() {
                    prop_assert_eq!(window.done.rows, rows);
                    break;
                }
                let (number, _) = remaining.swap_remove(usize::from(pick) % remaining.len());
                window.complete(number, rejected);
            }
        }
    }
}
