//! C API calls for what the safe RocksDB binding lacks: a background-error listener, disabling automatic resume and
//! flush on close, allocator tuning, size estimates that include memtables, and paced file writes and deletes that do
//! not stall other fsyncs.
//!
//! ```text
//!   RocksDB thread ──on_background_error(state, reason, status)──▶ Health.fail(status as text)
//!                  ├─on_flush_begin, on_compaction_begin─▶ the thread yields the CPU to others (`sched`)
//!                  └─on_compaction_completed(state, database, job)─▶ FileDeleter.watch(each input)
//! ```
//!
//! **Invariant.** The state passed to RocksDB is one [`ErrorListener`], freed only by the listener's destructor.
//!
//! The other callbacks are unused: stalls and sizes are polled.

#![expect(
    unsafe_code,
    reason = "the event listener, some options, estimates, writing back and the allocator's settings exist in C only"
)]

use super::{
    database::Damage,
    error::{Health, from_message},
    file_deleter::FileDeleter,
    options::SYNC_CHUNK_BYTES,
};
use crate::{engine::KeyRange, error::StorageError, runtime::sched};
use librocksdb_sys as ffi;
use rocksdb::{AsColumnFamilyRef, AsRawPtr, DB, Options};
use std::{
    ffi::{CStr, CString, OsStr, c_char, c_void},
    fs::File,
    ops::Range,
    os::{fd::AsRawFd as _, unix::ffi::OsStrExt as _},
    path::Path,
    ptr, slice,
    sync::{Arc, Once},
};

/// The state of the RocksDB event listener.
struct ErrorListener {
    health: Arc<Health>,
    damage: Arc<Damage>,
    deleter: FileDeleter,
}

/// RocksDB's `BackgroundErrorReason`: `kFlush`, `kCompaction` and `kFlushNoWAL`.
const REASON_FLUSH: u32 = 0;
const REASON_COMPACTION: u32 = 1;
const REASON_FLUSH_NO_WAL: u32 = 5;

/// Blocks of at least this size are returned to the OS when freed.
#[cfg(target_env = "gnu")]
const RETURNED_BLOCK_BYTES: i32 = 128 * 1024;

/// Pins glibc's mmap threshold so that large blocks are returned to the OS. By default the threshold rises after the
/// first large free, and an idle node then keeps the memory of long-flushed write buffers.
pub(super) fn return_freed_memory() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        #[cfg(target_env = "gnu")]
        // SAFETY: `mallopt` takes two integers, locks what it changes, and refuses unknown parameters. A failure only
        // costs memory, so the result is ignored.
        unsafe {
            libc::mallopt(libc::M_MMAP_THRESHOLD, RETURNED_BLOCK_BYTES);
        }
    });
}

/// Writes a file range to disk in small synchronous chunks, so that a later fsync has little left to write and does not
/// stall others. Only a hint: it guarantees no durability.
#[cfg(target_os = "linux")]
pub(super) fn write_back(file: &File, range: Range<u64>) {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    for begin in range.clone().step_by(SYNC_CHUNK_BYTES as usize) {
        let bytes = SYNC_CHUNK_BYTES.min(range.end - begin);
        // SAFETY: the descriptor is open for this call, which only affects when pages are written. A failure only costs
        // time, so the result is ignored.
        unsafe {
            libc::sync_file_range(file.as_raw_fd(), begin as i64, bytes as i64, flags);
        }
    }
}

/// Other systems have no such hint.
#[cfg(not(target_os = "linux"))]
pub(super) fn write_back(_file: &File, _range: Range<u64>) {}

/// Configures `options` so that the database reports background errors to `health`, resumes by itself only after a
/// full disk, never flushes on close (only an explicit flush makes data durable), and has at most one chunk of a file
/// in flight to the disk.
pub(super) fn configure(options: &Options, health: Arc<Health>, damage: Arc<Damage>) {
    let state =
        Box::into_raw(Box::new(ErrorListener { health, damage, deleter: FileDeleter::start() })).cast::<c_void>();
    // SAFETY: the pointer is that of a live `Options`, used within this call only; the setters copy their argument. The
    // listener takes `state` (one `ErrorListener`, freed in `release`) and ten static functions.
    // `rocksdb_options_add_eventlistener` takes ownership of the listener, so it is freed with the last options or
    // database that shares it, and the destructor runs once.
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

/// Estimates the bytes in each range, in SST files and memtables. Returns zeros on error.
pub(super) fn estimate(db: &DB, column: &impl AsColumnFamilyRef, ranges: &[KeyRange]) -> Vec<u64> {
    let starts: Vec<_> = ranges.iter().map(|range| range.start.as_ptr().cast::<c_char>()).collect();
    let start_bytes: Vec<usize> = ranges.iter().map(|range| range.start.len()).collect();
    // An open-ended range ends at a key above all of ours.
    let ends: Vec<&[u8]> = ranges.iter().map(|range| range.end.as_deref().unwrap_or(&[0xff; 16])).collect();
    let end_pointers: Vec<_> = ends.iter().map(|end| end.as_ptr().cast::<c_char>()).collect();
    let end_bytes: Vec<usize> = ends.iter().map(|end| end.len()).collect();
    let mut sizes = vec![0_u64; ranges.len()];
    let flags =
        ffi::rocksdb_size_approximation_flags_include_memtable | ffi::rocksdb_size_approximation_flags_include_files;
    let mut message: *mut c_char = ptr::null_mut();
    // SAFETY: the database and column family outlive this call. The five arrays have one element per range, and each
    // key pointer is valid for the matching length. An error message is a C string that we own and free.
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
    // SAFETY: the database and column family outlive this call, and null keys mean the whole key range. An error
    // message is a C string that we own and free; the caller retries anyway.
    unsafe {
        let all = ptr::null();
        ffi::rocksdb_suggest_compact_range_cf(db.as_raw_ptr(), column.inner(), all, 0, all, 0, &raw mut message);
        ffi::rocksdb_free(message.cast::<c_void>());
    }
}

/// Verifies the checksums of a table file of another database, and moves it into the empty `db`.
pub(super) fn ingest_verified(db: &DB, path: &Path) -> Result<(), Box<dyn std::error::Error>> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let paths = [path.as_ptr()];
    let mut message: *mut c_char = ptr::null_mut();
    // SAFETY: the database and the one path outlive this call, and the options are created and destroyed within it. An
    // error message is a C string that we own and free.
    unsafe {
        let options = ffi::rocksdb_ingestexternalfileoptions_create();
        ffi::rocksdb_ingestexternalfileoptions_set_move_files(options, 1);
        ffi::rocksdb_ingestexternalfileoptions_set_allow_db_generated_files(options, 1);
        ffi::rocksdb_ingestexternalfileoptions_set_verify_checksums_before_ingest(options, 1);
        ffi::rocksdb_ingest_external_file(db.as_raw_ptr(), paths.as_ptr(), 1, options, &raw mut message);
        ffi::rocksdb_ingestexternalfileoptions_destroy(options);
        if message.is_null() {
            return Ok(());
        }
        let text = CStr::from_ptr(message).to_string_lossy().into_owned();
        ffi::rocksdb_free(message.cast::<c_void>());
        Err(text.into())
    }
}

unsafe extern "C" fn release(state: *mut c_void) {
    // SAFETY: `state` came from `Box::into_raw` in `configure`, and RocksDB destroys a listener once.
    drop(unsafe { Box::from_raw(state.cast::<ErrorListener>()) });
}

/// Called before a compaction's input files are deleted.
unsafe extern "C" fn on_compaction_completed(
    state: *mut c_void,
    _: *mut ffi::rocksdb_t,
    job: *const ffi::rocksdb_compactionjobinfo_t,
) {
    // SAFETY: `state` is the `ErrorListener` that `release` frees. It lives as long as the listener and is `Sync`, as
    // RocksDB calls from its own threads. `job` and its file names, each of the reported length, are valid for this
    // call.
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
    // SAFETY: `state` is the `ErrorListener` that `release` frees. It lives as long as the listener and is `Sync`, as
    // RocksDB calls from its own threads. `status` is valid for this call; its text is a C string that we own and free.
    let (ErrorListener { health, damage, .. }, text) = unsafe {
        ffi::rocksdb_status_ptr_get_error(status, &raw mut message);
        let text = if message.is_null() {
            format!("unknown background error, reason {reason}")
        } else {
            let text = CStr::from_ptr(message).to_string_lossy().into_owned();
            ffi::rocksdb_free(message.cast::<c_void>());
            text
        };
        (&*state.cast_const().cast::<ErrorListener>(), text)
    };
    if reason == REASON_COMPACTION && damage.record(&text) {
        damage.stop_compaction(text);
        // SAFETY: `status` is valid for this call. Resetting it makes RocksDB ignore the error, and keep the inputs.
        return unsafe { ffi::rocksdb_reset_status(status) };
    }
    // RocksDB resumes a flush only after ENOSPC, but a compaction can always be repeated.
    let error = match reason {
        REASON_COMPACTION if text.contains("quota exceeded") => StorageError::DiskFull(text),
        _ => from_message("background work", &text),
    };
    match error {
        StorageError::DiskFull(why) if reason == REASON_COMPACTION => {
            tracing::debug!(why, "compaction ran out of disk space; it will be retried");
            // SAFETY: `status` is valid for this call. Resetting it makes RocksDB ignore the error.
            unsafe { ffi::rocksdb_reset_status(status) };
        }
        // The status stays set: resetting it would cancel RocksDB's recovery, which flushes again once there is space.
        StorageError::DiskFull(why) if matches!(reason, REASON_FLUSH | REASON_FLUSH_NO_WAL) => {
            health.record_out_of_space(&why);
        }
        error => drop(health.fail(error)),
    }
}

/// Called on RocksDB's flush thread.
unsafe extern "C" fn on_flush_begin(_: *mut c_void, _: *mut ffi::rocksdb_t, _: *const ffi::rocksdb_flushjobinfo_t) {
    sched::mark_thread_as_background();
}

/// Called on the compaction thread. Its priority is not lowered: on a busy CPU it would starve, files would pile up,
/// every write would search them all, and RocksDB would stall.
unsafe extern "C" fn on_compaction_begin(
    _: *mut c_void,
    _: *mut ffi::rocksdb_t,
    _: *const ffi::rocksdb_compactionjobinfo_t,
) {
    sched::mark_thread_as_background();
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
