//! A RocksDB write batch that can be used again after a write. The safe binding frees its batch with each write.
//!
//! **Invariant.** The pointer is that of one live batch, which only this value uses, and frees when it is dropped.

#![expect(unsafe_code, reason = "only the C API writes a batch without consuming it")]

use super::error::from_message;
use crate::error::StorageError;
use librocksdb_sys as ffi;
use rocksdb::{AsColumnFamilyRef, AsRawPtr, DB};
use std::{
    ffi::{CStr, c_char, c_void},
    ptr,
};

pub(super) struct WriteBatch {
    inner: *mut ffi::rocksdb_writebatch_t,
    reserved_bytes: usize,
}

// SAFETY: a batch is plain memory that belongs to no thread, and every call on it takes `&mut self`.
unsafe impl Send for WriteBatch {}

impl WriteBatch {
    pub(super) fn new(reserved_bytes: usize) -> Self {
        // SAFETY: the call takes only integers. The zeros mean no size limit, no checksums and no timestamps.
        let inner = unsafe { ffi::rocksdb_writebatch_create_with_params(reserved_bytes, 0, 0, 0) };
        WriteBatch { inner, reserved_bytes }
    }

    pub(super) fn reserved_bytes(&self) -> usize {
        self.reserved_bytes
    }

    pub(super) fn put(&mut self, column: &impl AsColumnFamilyRef, key: &[u8], value: &[u8]) {
        // SAFETY: the column family and both slices outlive this call, which copies from them.
        unsafe {
            ffi::rocksdb_writebatch_put_cf(
                self.inner,
                column.inner(),
                key.as_ptr().cast(),
                key.len(),
                value.as_ptr().cast(),
                value.len(),
            );
        }
    }

    pub(super) fn delete(&mut self, column: &impl AsColumnFamilyRef, key: &[u8]) {
        // SAFETY: the column family and the key outlive this call, which copies from them.
        unsafe { ffi::rocksdb_writebatch_delete_cf(self.inner, column.inner(), key.as_ptr().cast(), key.len()) };
    }

    pub(super) fn delete_range(&mut self, column: &impl AsColumnFamilyRef, start: &[u8], end: &[u8]) {
        // SAFETY: the column family and both slices outlive this call, which copies from them.
        unsafe {
            ffi::rocksdb_writebatch_delete_range_cf(
                self.inner,
                column.inner(),
                start.as_ptr().cast(),
                start.len(),
                end.as_ptr().cast(),
                end.len(),
            );
        }
    }

    /// Writes the edits atomically, without the write-ahead log. The batch is empty afterwards, also after an error.
    pub(super) fn drain_into(&mut self, db: &DB) -> Result<(), StorageError> {
        let mut message: *mut c_char = ptr::null_mut();
        // SAFETY: the database outlives this call and keeps no reference to the batch. The options are created and
        // destroyed within it. An error message is a C string that we own and free.
        unsafe {
            let options = ffi::rocksdb_writeoptions_create();
            ffi::rocksdb_writeoptions_disable_WAL(options, 1);
            ffi::rocksdb_write(db.as_raw_ptr(), options, self.inner, &raw mut message);
            ffi::rocksdb_writeoptions_destroy(options);
            ffi::rocksdb_writebatch_clear(self.inner);
            if message.is_null() {
                return Ok(());
            }
            let error = from_message("write", &CStr::from_ptr(message).to_string_lossy());
            ffi::rocksdb_free(message.cast::<c_void>());
            Err(error)
        }
    }
}

impl Drop for WriteBatch {
    fn drop(&mut self) {
        // SAFETY: the batch was created in `new`, and is destroyed only here.
        unsafe { ffi::rocksdb_writebatch_destroy(self.inner) };
    }
}
