//! One open RocksDB database, and the damage that has been met in it.

use super::{
    error::{self, Health, engine_error},
    ffi,
    options::Tuning,
};
use crate::{
    engine::{ColumnFamily, Edit},
    error::StorageError,
};
use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{
    BoundColumnFamily, DB, DEFAULT_COLUMN_FAMILY_NAME, FlushOptions, ReadOptions, WriteBatch, WriteOptions, properties,
};
use self_cell::self_cell;
use std::{
    path::Path,
    sync::{Arc, OnceLock, Weak},
    thread,
};

/// Per-row overhead in a write batch: kind, column family, lengths.
pub(super) const ROW_OVERHEAD_BYTES: usize = 12;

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
    write: WriteOptions,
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
        let mut write = WriteOptions::default();
        write.disable_wal(true);
        let database = Arc::new(Database { inner, write, damage });
        database.damage.database.get_or_init(|| Arc::downgrade(&database));
        Ok(database)
    }

    pub(super) fn db(&self) -> &DB {
        self.inner.borrow_owner()
    }

    pub(super) fn handle(&self, column: ColumnFamily) -> &Arc<BoundColumnFamily<'_>> {
        &self.inner.borrow_dependent()[column.slot()]
    }

    /// RocksDB's default column family, which holds the undo records of `runs`.
    pub(super) fn undo_handle(&self) -> Arc<BoundColumnFamily<'_>> {
        self.db().cf_handle(DEFAULT_COLUMN_FAMILY_NAME).expect("every database has it")
    }

    /// A batch of these edits.
    pub(super) fn batch_of<'a>(&self, edits: impl Iterator<Item = &'a Edit> + Clone) -> WriteBatch {
        let bytes = edits.clone().map(|edit| edit.bytes() + ROW_OVERHEAD_BYTES).sum();
        let mut batch = WriteBatch::with_capacity_bytes(bytes);
        for edit in edits {
            let column = self.handle(edit.column());
            match edit {
                Edit::Put(_, key, value) | Edit::PutNew(_, key, value) => batch.put_cf(column, key, value),
                Edit::Delete(_, key) => batch.delete_cf(column, key),
                Edit::DeleteRange(_, start, end) => batch.delete_range_cf(column, start, end),
            }
        }
        batch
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

    pub(super) fn write(&self, batch: WriteBatch) -> Result<(), StorageError> {
        self.db().write_opt(batch, &self.write).map_err(|error| engine_error("write", &error))
    }

    pub(super) fn flush(&self) -> Result<(), StorageError> {
        // A stopped database refuses this empty write at once. It would queue a flush and spend a second on failing it,
        // and it resumes only when that queue is empty.
        self.write(WriteBatch::default())?;
        let undo = self.undo_handle();
        let handles: Vec<_> = ColumnFamily::ALL.map(|column| self.handle(column)).into_iter().chain([&undo]).collect();
        self.db().flush_cfs_opt(&handles, &FlushOptions::default()).map_err(|error| engine_error("flush", &error))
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
