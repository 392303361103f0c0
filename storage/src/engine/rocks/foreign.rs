//! What the safe interface of RocksDB leaves out: to hear of background errors, not to retry after one, not to flush at
//! closing, to give the memory of flushed write buffers back, to estimate what is not flushed yet, and to write and
//! delete files without holding up those who sync others.
//!
//! ```text
//!   RocksDB thread ──on_background_error(state, reason, status)──▶ Health.fail(status as text)
//!                  ├─on_flush_begin, on_compaction_begin─▶ it stands back (`turns`)
//!                  └─on_compaction_completed(state, database, job)─▶ Graves.expect(each input)
//! ```
//!
//! **Invariant.** The state handed to RocksDB is one [`ErrorListener`], given back by the listener's destructor and by
//! nothing else.
//!
//! **Deliberately absent.** The other callbacks: stalls and sizes are polled, they need not be heard at once.

#![expect(
    unsafe_code,
    reason = "the event listener, three options, estimates, writing back and the allocator's settings exist in C only"
)]

use super::{
    failure::{Health, from_message},
    graves::FileDeleter,
    options::SYNC_CHUNK_BYTES,
};
use crate::{engine::KeyRange, error::StorageError, turns};
use librocksdb_sys as ffi;
use rocksdb::{AsColumnFamilyRef, AsRawPtr, DB, Options};
use std::{
    ffi::{CStr, OsStr, c_char, c_void},
    fs::File,
    ops::Range,
    os::{fd::AsRawFd as _, unix::ffi::OsStrExt as _},
    path::Path,
    ptr, slice,
    sync::{Arc, Once},
};

/// Who is told what RocksDB does by itself.
struct ErrorListener {
    health: Arc<Health>,
    deleter: FileDeleter,
}

/// RocksDB's `BackgroundErrorReason::kCompaction`.
const REASON_COMPACTION: u32 = 1;

/// Blocks from this size on go back to the system when they are freed.
#[cfg(target_env = "gnu")]
const RETURNED_BLOCK_BYTES: i32 = 128 * 1024;

/// Makes the allocator that RocksDB uses return large blocks when they are freed. By default it raises its own limit
/// with the first large block, and then an idle node keeps the memory of write buffers it flushed long ago.
pub(super) fn return_freed_memory() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        #[cfg(target_env = "gnu")]
        // SAFETY: `mallopt` takes two integers, locks what it changes, and refuses what it does not know. A refusal
        // costs memory only, so its answer is not needed.
        unsafe {
            libc::mallopt(libc::M_MMAP_THRESHOLD, RETURNED_BLOCK_BYTES);
        }
    });
}

/// Puts a range of a file on the disk, a portion at a time: each has arrived before the next one leaves. A hint, which
/// promises nothing: a sync of the whole file later finds little left that would hold up others.
#[cfg(target_os = "linux")]
pub(super) fn write_back(file: &File, range: Range<u64>) {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    for begin in range.clone().step_by(SYNC_CHUNK_BYTES as usize) {
        let bytes = SYNC_CHUNK_BYTES.min(range.end - begin);
        // SAFETY: the descriptor is open for this call, which changes nothing but when pages are written. A refusal
        // costs time only, so its answer is not needed.
        unsafe {
            libc::sync_file_range(file.as_raw_fd(), begin as i64, bytes as i64, flags);
        }
    }
}

/// Other systems have no such hint.
#[cfg(not(target_os = "linux"))]
pub(super) fn write_back(_file: &File, _range: Range<u64>) {}

/// Makes every database opened with `options` report its background errors to `health`, never retry after one by
/// itself, never flush at closing (only a flush that was asked for makes anything durable), and never have more than a
/// portion of a file on its way to the disk.
pub(super) fn configure(options: &Options, health: Arc<Health>) {
    let state = Box::into_raw(Box::new(ErrorListener { health, deleter: FileDeleter::start() })).cast::<c_void>();
    // SAFETY: the pointer is that of a live `Options`, used within this call only; the setters copy their argument. The
    // listener takes `state` (one witness, released in `release`) and ten functions that live as long as the
    // program; `rocksdb_options_add_eventlistener` takes the listener, so that it is freed with the last of the options
    // and the databases that share it, and the destructor runs once.
    unsafe {
        let options = options.as_raw_ptr();
        ffi::rocksdb_options_set_max_bgerror_resume_count(options, 0);
        ffi::rocksdb_options_set_avoid_flush_during_shutdown(options, 1);
        ffi::rocksdb_options_set_strict_bytes_per_sync(options, 1);
        let listener = ffi::rocksdb_eventlistener_create(
            state,
            Some(release),
            Some(on_flush_begin),
            Some(ignore_flush),
            Some(on_compaction_begin),
            Some(on_compaction_completed),
            Some(ignore_subcompaction),
            Some(ignore_subcompaction),
            Some(ignore_ingestion),
            Some(on_background_error),
            Some(ignore_stall),
            Some(ignore_memtable),
        );
        ffi::rocksdb_options_add_eventlistener(options, listener);
    }
}

/// About how many bytes lie in each of these ranges of a column, in files and in write buffers. What cannot be
/// estimated counts as nothing.
pub(super) fn estimate(db: &DB, column: &impl AsColumnFamilyRef, ranges: &[KeyRange]) -> Vec<u64> {
    let starts: Vec<_> = ranges.iter().map(|range| range.start.as_ptr().cast::<c_char>()).collect();
    let start_bytes: Vec<usize> = ranges.iter().map(|range| range.start.len()).collect();
    // A range without an end reaches to the end of the column, where no key of ours lies.
    let ends: Vec<&[u8]> = ranges.iter().map(|range| range.end.as_deref().unwrap_or(&[0xff; 16])).collect();
    let end_pointers: Vec<_> = ends.iter().map(|end| end.as_ptr().cast::<c_char>()).collect();
    let end_bytes: Vec<usize> = ends.iter().map(|end| end.len()).collect();
    let mut sizes = vec![0_u64; ranges.len()];
    let flags =
        ffi::rocksdb_size_approximation_flags_include_memtable | ffi::rocksdb_size_approximation_flags_include_files;
    let mut message: *mut c_char = ptr::null_mut();
    // SAFETY: database and column are alive for this call; the five arrays have as many elements as there are ranges,
    // and each pointer is of as many bytes as the array beside it says. A message is a C string that we own and free.
    unsafe {
        ffi::rocksdb_approximate_sizes_cf_with_flags(
            db.as_raw_ptr(),
            column.inner(),
            ranges.len() as i32,
            starts.as_ptr(),
            start_bytes.as_ptr(),
            end_pointers.as_ptr(),
            end_bytes.as_ptr(),
            flags as u8,
            sizes.as_mut_ptr(),
            &raw mut message,
        );
        if !message.is_null() {
            ffi::rocksdb_free(message.cast::<c_void>());
            sizes.fill(0);
        }
    }
    sizes
}

/// Marks every file above the last level for compaction.
pub(super) fn suggest_compaction(db: &DB, column: &impl AsColumnFamilyRef) {
    let mut message: *mut c_char = ptr::null_mut();
    // SAFETY: database and column are alive for this call, and null keys mean the whole column. A message is a C string
    // that we own and free; the caller asks again anyway.
    unsafe {
        let all = ptr::null();
        ffi::rocksdb_suggest_compact_range_cf(db.as_raw_ptr(), column.inner(), all, 0, all, 0, &raw mut message);
        ffi::rocksdb_free(message.cast::<c_void>());
    }
}

unsafe extern "C" fn release(state: *mut c_void) {
    // SAFETY: `state` came from `Box::into_raw` in `configure`, and RocksDB destroys a listener once.
    drop(unsafe { Box::from_raw(state.cast::<ErrorListener>()) });
}

/// Called before the files that went into a compaction are deleted.
unsafe extern "C" fn on_compaction_completed(
    state: *mut c_void,
    _: *mut ffi::rocksdb_t,
    job: *const ffi::rocksdb_compactionjobinfo_t,
) {
    // SAFETY: `state` is the witness that `release` gives back, alive while the listener is, and `Sync`, as RocksDB
    // calls from threads of its own. `job` is valid for this call, and so are the names in it, each of as many bytes as
    // it says.
    unsafe {
        let listener = &*state.cast_const().cast::<ErrorListener>();
        for at in 0..ffi::rocksdb_compactionjobinfo_input_files_count(job) {
            let mut bytes = 0;
            let name = ffi::rocksdb_compactionjobinfo_input_file_at(job, at, &raw mut bytes);
            let name = slice::from_raw_parts(name.cast::<u8>(), bytes);
            listener.deleter.watch(Path::new(OsStr::from_bytes(name)));
        }
    }
}

unsafe extern "C" fn on_background_error(state: *mut c_void, reason: u32, status: *mut ffi::rocksdb_status_ptr_t) {
    let mut message: *mut c_char = ptr::null_mut();
    // SAFETY: `state` is the witness that `release` gives back, alive while the listener is, and `Sync`, as RocksDB
    // calls from threads of its own. `status` is valid for this call; its text is a C string that we own and free.
    let (health, text) = unsafe {
        ffi::rocksdb_status_ptr_get_error(status, &raw mut message);
        let text = if message.is_null() {
            format!("unknown background error, reason {reason}")
        } else {
            let text = CStr::from_ptr(message).to_string_lossy().into_owned();
            ffi::rocksdb_free(message.cast::<c_void>());
            text
        };
        (&(*state.cast_const().cast::<ErrorListener>()).health, text)
    };
    match from_message("background work", &text) {
        StorageError::DiskFull(why) if reason == REASON_COMPACTION => {
            tracing::debug!(why, "compaction is retried");
            // SAFETY: `status` is valid for this call. Resetting it tells RocksDB to go on as if nothing had failed.
            unsafe { ffi::rocksdb_reset_status(status) };
        }
        error => drop(health.fail(error)),
    }
}

/// Called on the thread that flushes, which is one of RocksDB's.
unsafe extern "C" fn on_flush_begin(_: *mut c_void, _: *mut ffi::rocksdb_t, _: *const ffi::rocksdb_flushjobinfo_t) {
    turns::mark_thread_as_background();
}

/// Called on the thread that compacts. With a lower priority it would get next to nothing of a busy processor: files
/// would pile up, every write would look into all of them, and in the end RocksDB would stall.
unsafe extern "C" fn on_compaction_begin(
    _: *mut c_void,
    _: *mut ffi::rocksdb_t,
    _: *const ffi::rocksdb_compactionjobinfo_t,
) {
    turns::mark_thread_as_background();
}

unsafe extern "C" fn ignore_flush(_: *mut c_void, _: *mut ffi::rocksdb_t, _: *const ffi::rocksdb_flushjobinfo_t) {}

unsafe extern "C" fn ignore_subcompaction(_: *mut c_void, _: *const ffi::rocksdb_subcompactionjobinfo_t) {}

unsafe extern "C" fn ignore_ingestion(
    _: *mut c_void,
    _: *mut ffi::rocksdb_t,
    _: *const ffi::rocksdb_externalfileingestioninfo_t,
) {
}

unsafe extern "C" fn ignore_stall(_: *mut c_void, _: *const ffi::rocksdb_writestallinfo_t) {}

unsafe extern "C" fn ignore_memtable(_: *mut c_void, _: *const ffi::rocksdb_memtableinfo_t) {}
