//! One open RocksDB database, and the damage that has been met in it.

use super::{
    error::{self, Health, engine_error},
    ffi,
    options::Tuning,
    write_batch::WriteBatch,
};
use crate::{engine::ColumnFamily, error::StorageError};
use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{BoundColumnFamily, DB, FlushOptions, IngestExternalFileOptions, ReadOptions, properties};
use self_cell::self_cell;
use std::{
    path::{Path, PathBuf},
    sync::{Arc, OnceLock, Weak},
    thread,
};

type Handles<'db> = [Arc<BoundColumnFamily<'db>>; ColumnFamily::ALL.len()];

self_cell!(
    /// The column family handles are cached, to avoid a lookup by name on every read.
    struct WithHandles {
        owner: DB,
        #[covariant]
        dependent: Handles,
    }
);

/// What reads and compactions have reported.
#[derive(Default)]
pub(super) struct Damage {
    pub(super) first: OnceLock<String>,
    /// Where the last failed read began.
    pub(super) failed_read: Mutex<Option<(ColumnFamily, Vec<u8>)>>,
    database: OnceLock<Weak<Database>>,
}

impl Damage {
    /// Records `message` if it is about an unreadable block of a table file, and returns whether it is.
    pub(super) fn record(&self, message: &str) -> bool {
        let is_bad_sector = message.contains("While pread") && message.contains("Input/output error");
        if !message.contains(".sst") || !(message.starts_with("Corruption: ") || is_bad_sector) {
            return false;
        }
        self.first.get_or_init(|| {
            tracing::error!(why = message, "corruption in engine");
            message.to_owned()
        });
        true
    }

    /// Ends compaction in the column family of the file that `message` names. RocksDB would repeat the failed one every
    /// second, and stall all writes to wait for it. Its own thread may not change options, so another does; if that
    /// fails, the next failed compaction tries again.
    pub(super) fn stop_compaction(&self, message: String) {
        let Some(database) = self.database.get().cloned() else { return };
        let stop = move || {
            let database = database.upgrade()?;
            let file = database.db().live_files().ok()?.into_iter().find(|file| message.contains(&file.name))?;
            let column = database.db().cf_handle(&file.column_family_name)?;
            database.db().set_options_cf(&column, &[("disable_auto_compactions", "true")]).ok()
        };
        drop(thread::Builder::new().name("engine-damage".to_owned()).spawn(stop));
    }
}

pub(super) struct Database {
    inner: WithHandles,
    /// The last batch, emptied. The allocator maps a large one anew, which costs a page fault for each page written.
    spare_batch: Mutex<Option<WriteBatch>>,
    spare_batch_bytes_max: usize,
    pub(super) damage: Arc<Damage>,
}

impl Database {
    pub(super) fn open(path: &Path, tuning: &Tuning, health: &Arc<Health>) -> Result<Arc<Self>, StorageError> {
        let damage = Arc::new(Damage::default());
        let options = tuning.database();
        ffi::configure(&options, Arc::clone(health), Arc::clone(&damage));
        let db = DB::open_cf_descriptors(&options, path, tuning.columns());
        let db = db.map_err(|error| error::open_error(path, &error))?;
        let inner = WithHandles::new(db, |db| {
            ColumnFamily::ALL
                .map(|column| db.cf_handle(column.name()).expect("every column was opened with the database"))
        });
        let spare_batch_bytes_max = tuning.spare_batch_bytes_max();
        let database = Arc::new(Database { inner, spare_batch: Mutex::default(), spare_batch_bytes_max, damage });
        database.damage.database.get_or_init(|| Arc::downgrade(&database));
        Ok(database)
    }

    pub(super) fn db(&self) -> &DB {
        self.inner.borrow_owner()
    }

    pub(super) fn handle(&self, column: ColumnFamily) -> &Arc<BoundColumnFamily<'_>> {
        &self.inner.borrow_dependent()[column.slot()]
    }

    pub(super) fn get(
        &self,
        column: ColumnFamily,
        key: &[u8],
        options: &ReadOptions,
    ) -> Result<Option<Bytes>, rocksdb::Error> {
        let value = self.db().get_pinned_cf_opt(self.handle(column), key, options)?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    /// An empty batch with room for `bytes`.
    pub(super) fn batch(&self, bytes: usize) -> WriteBatch {
        let spare = self.spare_batch.lock().take();
        match spare {
            Some(batch) if batch.reserved_bytes() >= bytes => batch,
            // Rounded up, so that a slightly larger batch fits too.
            Some(_) | None => WriteBatch::new(bytes.next_power_of_two()),
        }
    }

    pub(super) fn write(&self, mut batch: WriteBatch) -> Result<(), StorageError> {
        batch.drain_into(self.db())?;
        if batch.reserved_bytes() <= self.spare_batch_bytes_max {
            *self.spare_batch.lock() = Some(batch);
        }
        Ok(())
    }

    pub(super) fn flush(&self) -> Result<(), StorageError> {
        *self.spare_batch.lock() = None;
        // A stopped database refuses this empty write at once. It would queue a flush and spend a second on failing it,
        // and it resumes only when that queue is empty.
        WriteBatch::new(0).drain_into(self.db())?;
        let handles = ColumnFamily::ALL.map(|column| self.handle(column));
        self.db().flush_cfs_opt(&handles, &FlushOptions::default()).map_err(|error| engine_error("flush", &error))
    }

    /// Moves files into the database. It reads the files that they overlap first.
    pub(super) fn ingest(&self, column: ColumnFamily, paths: Vec<PathBuf>) -> Result<(), StorageError> {
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        options.set_snapshot_consistency(true);
        match self.db().ingest_external_file_cf_opts(self.handle(column), &options, paths) {
            Err(error) if self.damage.record(error.as_ref()) => Err(StorageError::Damaged(error.into_string())),
            ingested => ingested.map_err(|error| engine_error("ingest", &error)),
        }
    }

    /// Converts the error of a read that began at `key`.
    #[cold]
    pub(super) fn read_error(&self, column: ColumnFamily, key: &[u8], error: &rocksdb::Error) -> StorageError {
        if !self.damage.record(error.as_ref()) {
            return engine_error("read", error);
        }
        *self.damage.failed_read.lock() = Some((column, key.to_vec()));
        StorageError::Damaged(error.to_string())
    }

    pub(super) fn sum_over_columns(&self, property: &properties::PropName) -> u64 {
        let of = |column| self.db().property_int_value_cf(self.handle(column), property);
        // An unavailable property counts as 0.
        ColumnFamily::ALL.into_iter().filter_map(|column| of(column).ok().flatten()).sum()
    }

    /// Whether writes are throttled or stopped.
    pub(super) fn is_stalled(&self) -> bool {
        let is_set = |property| self.db().property_int_value(property).ok().flatten().unwrap_or_default() != 0;
        is_set(properties::IS_WRITE_STOPPED) || is_set(properties::ACTUAL_DELAYED_WRITE_RATE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::rocks::RocksOptions;

    #[test]
    fn batch_is_reused_empty_within_its_limit_until_a_flush() {
        let directory = tempfile::tempdir().unwrap();
        let tuning = Tuning::new(&RocksOptions::default());
        let database = Database::open(directory.path(), &tuning, &Arc::default()).unwrap();
        let mut batch = database.batch(1000);
        batch.put(database.handle(ColumnFamily::Data), b"k", b"v");
        database.write(batch).unwrap();

        let reused = database.batch(1);
        assert_eq!(reused.reserved_bytes(), 1024);
        database.write(reused).unwrap();
        assert_eq!(database.db().latest_sequence_number(), 1, "the put is written once");

        database.flush().unwrap();
        assert_eq!(database.batch(1).reserved_bytes(), 1);
        database.write(database.batch(tuning.spare_batch_bytes_max() + 1)).unwrap();
        assert_eq!(database.batch(1).reserved_bytes(), 1);
    }
}
