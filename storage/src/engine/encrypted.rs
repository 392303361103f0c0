//! The engine of a directory whose encryption [covers](crate::cipher::Coverage) only values, and not keys.
//!
//! It belongs below the write buffer and the row cache, so that a cached read decrypts nothing and a row is encrypted
//! once per write-back.
//!
//! **Invariant.** Every value in the inner engine and its stages is ciphertext, so no value has to be told from
//! plaintext by its bytes.

use super::{
    CachedRead, ColumnFamily, Cursor, Direction, Edit, Engine, EngineStats, IngestWriter, Integrity, KeyRange, RowRef,
    StageManifest, View,
};
use crate::{
    cipher::{Cipher, OVERHEAD_BYTES, Place},
    error::StorageError,
};
use bytes::Bytes;
use std::sync::Arc;

/// An engine, view or stage whose values are encrypted.
pub struct Encrypted<T> {
    inner: T,
    cipher: Arc<Cipher>,
}

impl<T> Encrypted<T> {
    /// `inner` must be empty, or have been written only through this type.
    pub fn new(inner: T, cipher: Arc<Cipher>) -> Self {
        Encrypted { inner, cipher }
    }

    fn decrypt(&self, column: ColumnFamily, key: &[u8], stored: Option<Bytes>) -> Result<Option<Bytes>, StorageError> {
        stored.map(|stored| self.cipher.decrypt(Place::Row(column, key), stored)).transpose()
    }
}

impl Engine for Encrypted<Arc<dyn Engine>> {
    fn get(&self, column: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.decrypt(column, key, self.inner.get(column, key)?)
    }

    fn get_many(&self, column: ColumnFamily, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StorageError> {
        let values = self.inner.get_many(column, keys)?;
        keys.iter().zip(values).map(|(key, stored)| self.decrypt(column, key, stored)).collect()
    }

    fn get_cached(&self, column: ColumnFamily, key: &[u8]) -> Result<CachedRead, StorageError> {
        match self.inner.get_cached(column, key)? {
            CachedRead::Known(stored) => self.decrypt(column, key, stored).map(CachedRead::Known),
            CachedRead::WouldBlock => Ok(CachedRead::WouldBlock),
        }
    }

    fn get_persisted(&self, column: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.decrypt(column, key, self.inner.get_persisted(column, key)?)
    }

    fn view(&self) -> Arc<dyn View> {
        Arc::new(Encrypted::new(self.inner.view(), self.cipher.clone()))
    }

    fn write_edits(&self, edits: &[Edit]) -> Result<(), StorageError> {
        let encrypt = |edit: &Edit| {
            let mut edit = edit.clone();
            if let Edit::Put(column, key, value) | Edit::PutNew(column, key, value) = &mut edit {
                *value = self.cipher.encrypt(Place::Row(*column, key), value);
            }
            edit
        };
        self.inner.write_edits(&edits.iter().map(encrypt).collect::<Vec<_>>())
    }

    /// The write-back path: all values share one allocation.
    fn write_rows(&self, rows: &[RowRef<'_>]) -> Result<(), StorageError> {
        let stored_bytes = |row: &RowRef<'_>| row.2.map_or(0, |value| value.len() + OVERHEAD_BYTES);
        let mut all = Vec::with_capacity(rows.iter().map(stored_bytes).sum());
        for &(column, key, value) in rows {
            if let Some(value) = value {
                self.cipher.encrypt_into(Place::Row(column, key), value, &mut all);
            }
        }
        let mut all = Bytes::from(all);
        let values: Vec<Bytes> = rows.iter().map(|row| all.split_to(stored_bytes(row))).collect();
        let rows =
            rows.iter().zip(&values).map(|(&(column, key, value), stored)| (column, key, value.and(Some(stored))));
        self.inner.write_rows(&rows.collect::<Vec<_>>())
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.inner.flush()
    }

    fn stage(&self, id: u64) -> Result<Box<dyn IngestWriter>, StorageError> {
        Ok(Box::new(Encrypted::new(self.inner.stage(id)?, self.cipher.clone())))
    }

    fn verify_stage(&self, manifest: &StageManifest) -> Result<(), StorageError> {
        self.inner.verify_stage(manifest)
    }

    fn ingest(&self, manifest: &StageManifest) -> Result<(), StorageError> {
        self.inner.ingest(manifest)
    }

    fn stages(&self) -> Result<Vec<u64>, StorageError> {
        self.inner.stages()
    }

    fn discard_stage(&self, id: u64) -> Result<(), StorageError> {
        self.inner.discard_stage(id)
    }

    fn background_error(&self) -> Option<StorageError> {
        self.inner.background_error()
    }

    fn set_wait_for_space(&self, is_enabled: bool) {
        self.inner.set_wait_for_space(is_enabled);
    }

    fn is_out_of_space(&self) -> bool {
        self.inner.is_out_of_space()
    }

    fn scratch_space_bytes(&self) -> u64 {
        self.inner.scratch_space_bytes()
    }

    fn reclaim(&self) {
        self.inner.reclaim();
    }

    fn integrity(&self) -> Option<Arc<dyn Integrity>> {
        self.inner.integrity()
    }

    fn stats(&self) -> EngineStats {
        self.inner.stats()
    }

    fn estimate(&self, column: ColumnFamily, ranges: &[KeyRange]) -> Vec<u64> {
        self.inner.estimate(column, ranges)
    }
}

impl View for Encrypted<Arc<dyn View>> {
    fn get(&self, column: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.decrypt(column, key, self.inner.get(column, key)?)
    }

    fn cursor(&self, column: ColumnFamily, range: KeyRange, direction: Direction) -> Box<dyn Cursor> {
        Box::new(Encrypted::new((column, self.inner.cursor(column, range, direction)), self.cipher.clone()))
    }
}

impl Cursor for Encrypted<(ColumnFamily, Box<dyn Cursor>)> {
    fn next(&mut self) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        let (column, cursor) = &mut self.inner;
        let Some((key, stored)) = cursor.next()? else { return Ok(None) };
        let value = self.cipher.decrypt(Place::Row(*column, &key), stored)?;
        Ok(Some((key, value)))
    }
}

impl IngestWriter for Encrypted<Box<dyn IngestWriter>> {
    fn put(&mut self, column: ColumnFamily, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        self.inner.put(column, key, &self.cipher.encrypt(Place::Row(column, key), value))
    }

    fn finish(self: Box<Self>) -> Result<StageManifest, StorageError> {
        self.inner.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        cipher::tests::Runs,
        engine::{
            Batch,
            mem::MemDisk,
            suite::{self, Damage, Fixture},
        },
    };

    struct EncryptedFixture {
        disk: MemDisk,
        runs: Runs,
        engine: Encrypted<Arc<dyn Engine>>,
    }

    impl EncryptedFixture {
        fn new() -> Self {
            let disk = MemDisk::new();
            let runs = Runs::default();
            EncryptedFixture { engine: Encrypted::new(disk.open(), runs.start()), disk, runs }
        }
    }

    impl Fixture for EncryptedFixture {
        fn engine(&self) -> &dyn Engine {
            &self.engine
        }

        fn lose_power(&mut self) {
            self.disk.lose_power();
            self.reopen();
        }

        fn reopen(&mut self) {
            self.engine = Encrypted::new(self.disk.open(), self.runs.start());
        }

        fn break_disk(&mut self) {
            self.disk.fail_next_flush(StorageError::Engine("broken by a test".to_owned()));
        }

        fn damage_stage_file(&mut self, id: u64, name: &str, damage: Damage<'_>) {
            assert!(self.disk.damage_stage_file(id, name, damage));
        }

        fn remove_stage_file(&mut self, id: u64, name: &str) {
            assert!(self.disk.remove_stage_file(id, name));
        }
    }

    #[test]
    fn encrypted_engine_passes_the_engine_suite() {
        suite::run_cases(EncryptedFixture::new);
    }

    #[test]
    fn every_way_to_write_encrypts() {
        let engine = EncryptedFixture::new().engine;
        let column = ColumnFamily::Data;
        let value = Bytes::from("marker");
        let mut batch = Batch::new();
        batch.put(column, "a", value.clone());
        batch.put_new(column, "b", value.clone());
        batch.put(column, "deleted", value.clone());
        engine.write_consuming(batch).unwrap();
        let [c, deleted, e] = ["c", "deleted", "e"].map(Bytes::from);
        engine.write_rows(&[(column, &c, Some(&value)), (column, &deleted, None), (column, &e, Some(&value))]).unwrap();
        let mut stage = engine.stage(1).unwrap();
        stage.put(column, b"f", &value).unwrap();
        engine.ingest(&stage.finish().unwrap()).unwrap();
        assert_eq!(engine.get(column, &deleted).unwrap(), None);
        for key in [b"a", b"b", b"c", b"e", b"f"] {
            assert_eq!(engine.get(column, key).unwrap().unwrap(), value);
            assert!(!engine.inner.get(column, key).unwrap().unwrap().windows(6).any(|bytes| bytes == value));
        }
    }
}
