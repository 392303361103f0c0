//! Online salvage: copies a database with a damaged file into a new one, and switches to that.
//!
//! RocksDB can neither compact a file with a bad block nor drop it alone. So the rows are copied in small steps, while
//! every write goes to both databases. A step excludes writes and reads the newest rows, so the two are equal wherever
//! a step has been. A step that meets a bad block searches for the next key that can be read, and notes the keys in
//! between as a hole. A range delete makes both databases equal in its range without a read, and so closes a hole.
//!
//! The last steps read the copy's files back: its disk has failed once, and some rows may have no other replica.
//!
//! Without space for a copy the steps only search for holes. Newer rows then hide the bad block from most reads.
//!
//! **Invariant.** The copy equals the database outside `pending` and `holes`. It replaces the database only if nothing
//! is pending and no hole is in use. Until then nothing depends on it, and a restart deletes it.

use super::{
    database::Database,
    error::{Health, engine_error},
    ingest::io_error,
    layout,
    options::Tuning,
    verify,
};
use crate::{
    engine::{
        ColumnFamily, Edit, KeyRange,
        integrity::{ColumnRange, Integrity, RangeSet, TableFile},
    },
    error::StorageError,
};
use arc_swap::ArcSwap;
use kvorum_api::text;
use parking_lot::{Mutex, RwLock};
use rocksdb::{DBRawIterator, ReadOptions, WriteBatch, properties};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

/// The bytes of rows in one step. Writes wait meanwhile.
const STEP_BYTES: usize = 1 << 20;

/// The end of a hole is exact in this many bytes. Longer common prefixes make holes larger than they need be.
const SEARCHED_KEY_BYTES: usize = 48;

/// The engine's current database, and its salvage.
pub(super) struct Databases {
    pub(super) current: ArcSwap<Database>,
    pub(super) health: Arc<Health>,
    pub(super) tuning: Tuning,
    pub(super) directory: PathBuf,
    /// Held by every write.
    state: Mutex<State>,
    /// Shared by the ingests that run without `state`. A copy begins only between them.
    ingests: RwLock<()>,
}

#[derive(Default)]
struct State {
    salvage: Option<Salvage>,
    copies_begun: u64,
    /// Replaced databases and abandoned copies.
    retired: Vec<Arc<Database>>,
}

struct Salvage {
    copy: Option<Arc<Database>>,
    /// The next step takes the first.
    pending: RangeSet,
    holes: RangeSet,
    /// The copy's files that are still to be read back. They are listed once nothing is pending.
    unverified: Option<Vec<TableFile>>,
}

impl Databases {
    pub(super) fn open(directory: &Path, tuning: Tuning) -> Result<Self, StorageError> {
        let health = Arc::new(Health::default());
        let current = ArcSwap::new(Database::open(&layout::settle(directory)?, &tuning, &health)?);
        layout::remove(&directory.join(verify::SCRATCH))?;
        let directory = directory.to_owned();
        Ok(Databases { current, health, tuning, directory, state: Mutex::default(), ingests: RwLock::default() })
    }

    /// Runs `change` on the current database, and then on its copy. `edits` must have the change's range deletes.
    pub(super) fn change(
        &self,
        edits: &[Edit],
        change: impl Fn(&Database) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let mut state = self.state.lock();
        self.health.check()?;
        change(&self.current.load())?;
        let Some(salvage) = &mut state.salvage else { return Ok(()) };
        for edit in edits {
            if let Edit::DeleteRange(column, start, end) = edit {
                let deleted = (*column, KeyRange::new(&start[..], Some(&end[..])));
                salvage.pending.remove(&deleted);
                salvage.holes.remove(&deleted);
            }
        }
        if let Some(Err(error)) = salvage.copy.as_deref().map(change) {
            tracing::warn!(%error, "a write to the copy of the damaged engine failed; the copy begins again");
            state.abandon_copy();
        }
        Ok(())
    }

    /// As [`Databases::change`] for an ingest. That takes several syncs, for which writes wait only during a copy.
    pub(super) fn ingest(&self, ingest: impl Fn(&Database) -> Result<(), StorageError>) -> Result<(), StorageError> {
        let _ingesting = self.ingests.read();
        if self.state.lock().copy().is_some() {
            return self.change(&[], ingest);
        }
        ingest(&self.current.load_full())
    }

    /// Runs `ingest` on the current database, and keeps a copy from beginning meanwhile. `None` if there is a copy.
    pub(super) fn ingest_unless_copying<T>(&self, ingest: impl FnOnce(&Database) -> T) -> Option<T> {
        let _ingesting = self.ingests.read();
        if self.state.lock().copy().is_some() {
            return None;
        }
        Some(ingest(&self.current.load_full()))
    }

    pub(super) fn free_bytes(&self) -> Result<u64, StorageError> {
        let disk =
            rustix::fs::statvfs(&self.directory).map_err(|why| io_error("stat", &self.directory, &why.into()))?;
        Ok(disk.f_bavail * disk.f_frsize)
    }

    /// A copy needs room for the rows, and for its compactions.
    fn check_space(&self) -> Result<(), StorageError> {
        let needed = self.current.load().sum_over_columns(properties::LIVE_SST_FILES_SIZE) / 2 * 3;
        if self.free_bytes()? < needed {
            return Err(StorageError::DiskFull(format!("a copy of the damaged engine needs {}", text::size(needed))));
        }
        Ok(())
    }

    /// Begins or abandons the copy.
    fn set_copying(&self, may_copy: bool) -> Result<(), StorageError> {
        let mut state = self.state.lock();
        // After a failed commit, the copy may be the database that a restart opens.
        self.health.check()?;
        if !may_copy {
            state.abandon_copy();
        } else if state.copy().is_none() && self.check_space().is_ok() {
            state.copies_begun += 1;
            let path = layout::copy_path(&self.directory, state.copies_begun);
            drop(state);
            let copy =
                Database::open(&path, &self.tuning, &self.health).inspect_err(|_| drop(layout::remove(&path)))?;
            let _no_ingest = self.ingests.write();
            self.state.lock().salvage = Some(Salvage::new(Some(copy)));
        }
        Ok(())
    }

    /// Reads back the copy's next file while writes go on, and returns its size. Damage is recorded in the copy.
    fn verify_step(&self, copy: &Database, unverified: Option<Vec<TableFile>>) -> Result<Option<usize>, StorageError> {
        let mut files = match unverified {
            Some(files) => files,
            None => copy.flush().and_then(|()| table_files(copy))?,
        };
        let next = files.pop();
        if let Some(file) = &next {
            let directory = copy.db().path();
            let path = directory.join(file.name.trim_start_matches('/'));
            match verify::verify_file(&path, &directory.join(verify::SCRATCH), &self.tuning, &copy.damage) {
                Ok(()) | Err(StorageError::Damaged(_)) => {}
                Err(error @ StorageError::Io { operation: "link", .. }) => {
                    tracing::warn!(%error, "without hard links, the copy of the damaged engine is not verified");
                }
                Err(error) => return Err(error),
            }
        }
        if let Some(salvage) = &mut self.state.lock().salvage {
            salvage.unverified = Some(files);
        }
        Ok(next.map(|file| file.bytes as usize))
    }
}

impl State {
    fn copy(&self) -> Option<Arc<Database>> {
        self.salvage.as_ref()?.copy.clone()
    }

    fn abandon_copy(&mut self) {
        if let Some(copy) = self.salvage.as_mut().and_then(|salvage| salvage.copy.take()) {
            self.retired.push(copy);
        }
    }

    fn is_complete(&self, in_use: &[ColumnRange]) -> bool {
        let Some(Salvage { pending, holes, unverified: Some(files), .. }) = &self.salvage else { return false };
        pending.0.is_empty() && files.is_empty() && in_use.iter().all(|range| holes.within(range).is_empty())
    }
}

impl Salvage {
    fn new(copy: Option<Arc<Database>>) -> Self {
        let everything = ColumnFamily::ALL.map(|column| (column, KeyRange::all()));
        Salvage { copy, pending: RangeSet(everything.into()), holes: RangeSet::default(), unverified: None }
    }

    /// Continues at `key`, so that a hole which a read has met is found at once.
    fn prefer(&mut self, column: ColumnFamily, key: Vec<u8>) {
        let found = self.pending.0.iter().find(|(own, range)| *own == column && range.contains(&key));
        let Some((_, range)) = found else { return };
        let rest = (column, KeyRange { start: key, end: range.end.clone() });
        self.pending.remove(&rest);
        self.pending.0.insert(0, rest);
    }

    fn step(&mut self, database: &Database) -> Result<Option<usize>, StorageError> {
        let Some((column, range)) = self.pending.0.first().cloned() else { return Ok(None) };
        let mut rows = seek(database, column, &range);
        let mut batch = WriteBatch::default();
        let mut unread = range.clone();
        let mut bytes = 0;
        while bytes < STEP_BYTES
            && let Some((key, value)) = rows.item()
        {
            if let Some(copy) = &self.copy {
                batch.put_cf(copy.handle(column), key, value);
            }
            bytes += key.len() + value.len();
            unread.start = [key, &[0]].concat();
            rows.next();
        }
        if let Some(copy) = &self.copy {
            copy.write(batch)?;
        }
        let end = match rows.status() {
            Ok(()) if rows.valid() => Some(unread.start),
            Ok(()) => range.end,
            Err(error) if !database.damage.record(error.as_ref()) => return Err(engine_error("salvage", &error)),
            // The next step meets the block with its seek, as `holes_in` will.
            Err(_) if bytes > 0 => Some(unread.start),
            Err(_) => {
                let hole = unread.intersection(&KeyRange::new([], next_readable(database, column, &unread)));
                self.holes.0.push((column, hole.clone()));
                hole.end
            }
        };
        self.pending.remove(&(column, KeyRange { start: range.start, end }));
        Ok(Some(bytes))
    }
}

fn table_files(database: &Database) -> Result<Vec<TableFile>, StorageError> {
    let files = database.db().live_files().map_err(|error| engine_error("list", &error))?;
    Ok(files.into_iter().map(|file| TableFile { name: file.name, bytes: file.size as u64 }).collect())
}

fn seek<'a>(database: &'a Database, column: ColumnFamily, range: &KeyRange) -> DBRawIterator<'a> {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    if let Some(end) = &range.end {
        options.set_iterate_upper_bound(end.clone());
    }
    let mut rows = database.db().raw_iterator_cf_opt(database.handle(column), options);
    rows.seek(&range.start);
    rows
}

/// A key above the start of `range` at which a seek succeeds, by binary search on its bits: the first such key, unless
/// the search meets another bad block. It may lie beyond the range.
fn next_readable(database: &Database, column: ColumnFamily, range: &KeyRange) -> Option<Vec<u8>> {
    let mut rest = KeyRange { start: vec![0xff; SEARCHED_KEY_BYTES], end: range.end.clone() };
    if rest.start <= range.start {
        return None;
    }
    for bit in 0..8 * SEARCHED_KEY_BYTES {
        let mut lower = rest.clone();
        lower.start[bit / 8] &= !(0x80 >> (bit % 8));
        if lower.start > range.start && (lower.is_empty() || seek(database, column, &lower).status().is_ok()) {
            rest = lower;
        }
    }
    Some(rest.start)
}

impl Integrity for Databases {
    fn damage(&self) -> Option<String> {
        self.current.load().damage.first.get().cloned()
    }

    fn table_files(&self) -> Result<Vec<TableFile>, StorageError> {
        table_files(&self.current.load())
    }

    fn verify_file(&self, file: &TableFile) -> Result<(), StorageError> {
        let database = self.current.load_full();
        // After a salvage, the name may be that of a file which is still being written.
        if !self.table_files()?.contains(file) {
            return Ok(());
        }
        let path = database.db().path().join(file.name.trim_start_matches('/'));
        verify::verify_file(&path, &self.directory.join(verify::SCRATCH), &self.tuning, &database.damage)
    }

    fn salvage_step(&self, may_copy: bool) -> Result<Option<usize>, StorageError> {
        let database = self.current.load_full();
        self.set_copying(may_copy)?;
        let mut state = self.state.lock();
        let salvage = state.salvage.get_or_insert_with(|| Salvage::new(None));
        if let Some(copy) = salvage.copy.clone() {
            if copy.damage.first.get().is_some() {
                state.abandon_copy();
                return Ok(None);
            }
            if copy.is_stalled() {
                return Ok(None);
            }
            if salvage.pending.0.is_empty() {
                let unverified = salvage.unverified.clone();
                drop(state);
                return self.verify_step(&copy, unverified);
            }
        }
        if let Some((column, key)) = database.damage.failed_read.lock().take() {
            salvage.prefer(column, key);
        }
        salvage.step(&database)
    }

    fn holes_in(&self, ranges: &[ColumnRange]) -> Vec<ColumnRange> {
        let mut state = self.state.lock();
        let Some(salvage) = &mut state.salvage else { return Vec::new() };
        let database = self.current.load();
        let mut holes = Vec::new();
        for range in ranges {
            for part in salvage.holes.within(range) {
                if seek(&database, part.0, &part.1).status().is_err() {
                    holes.push(part);
                } else {
                    // A hole is an upper bound, and a read error may pass.
                    salvage.holes.remove(&part);
                    salvage.pending.0.insert(0, part);
                }
            }
        }
        holes
    }

    fn finish_salvage(&self, in_use: &[ColumnRange]) -> Result<bool, StorageError> {
        let Some(copy) = self.state.lock().copy() else { return self.check_space().map(|()| false) };
        if !self.state.lock().is_complete(in_use) {
            return Ok(false);
        }
        // The first flush leaves little for the second, which writes wait for.
        copy.flush()?;
        let mut state = self.state.lock();
        if !state.is_complete(in_use) || state.copy().is_none_or(|newest| !Arc::ptr_eq(&newest, &copy)) {
            return Ok(false);
        }
        self.health.check()?;
        copy.flush()?;
        if copy.damage.first.get().is_some() {
            state.abandon_copy();
            return Ok(false);
        }
        // After a failure it is unknown which of the two a restart opens, so neither may take further writes.
        layout::commit(&self.directory, copy.db().path()).map_err(|error| self.health.fail(error))?;
        state.salvage = None;
        state.retired.push(self.current.swap(copy));
        Ok(true)
    }

    fn delete_retired(&self) -> Result<bool, StorageError> {
        let unused: Vec<_> = self.state.lock().retired.extract_if(.., |it| Arc::strong_count(it) == 1).collect();
        for database in unused {
            let path = database.db().path().to_owned();
            drop(database);
            layout::remove(&path)?;
        }
        Ok(self.state.lock().retired.is_empty())
    }
}
