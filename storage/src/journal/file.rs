//! The journal on real files.
//!
//! ```text
//!   callers ──lock──▶ queue ──notify──▶ one OS thread: pwritev, fdatasync, run completions
//! ```
//!
//! One thread owns the files and does all writing; callers read entries themselves. A lock file keeps other processes
//! out of the directory.
//!
//! **Invariant.** A caller blocks on the disk in only two cases: it reads an entry that is not cached, or its records
//! exceed the preallocated space while more is being prepared.

use super::{
    BatchNumber, Completion, GroupState, Journal, JournalOptions, JournalStatus, LogRecord, MetaRecord,
    format::record::RecordBody,
    fs::{FileSystem, SegmentFile},
    handle::Shared,
    recovery,
    state::{NoSpace, State},
    write::{Step, Writer, prealloc::RETRY_INTERVAL},
};
use crate::{cipher::Cipher, error::StorageError};
use kvorum_api::GroupId;
use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::io::{Errno, pwritev};
use std::{
    fs::{File, OpenOptions, TryLockError},
    io::{self, IoSlice},
    ops::Range,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

/// The name of the lock file.
const LOCK: &str = "lock";

/// How long the writer waits for a next batch, whose header would record that this one is synced, before it writes an
/// empty batch as a sync marker. Until then, corruption in this batch would look like a torn tail.
const SYNC_MARKER_DELAY: Duration = Duration::from_millis(10);

/// A journal in a directory.
pub struct FileJournal {
    signals: Arc<Signals>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// What callers and the thread share.
struct Signals {
    shared: Arc<Shared>,
    /// Something was queued, or the journal stops.
    work: Condvar,
    /// Signalled after the writer has tried to preallocate space.
    space: Condvar,
}

impl FileJournal {
    /// Opens the journal in `dir`, creating the directory if needed, and rewrites its last segment.
    ///
    /// # Errors
    /// Another process has it open, I/O fails, or synced data is corrupt (the error names the file and offset).
    pub fn open(dir: &Path, options: JournalOptions) -> Result<Arc<FileJournal>, StorageError> {
        FileJournal::open_with(dir, options, None)
    }

    /// Like [`FileJournal::open`]; with a cipher, entries are stored encrypted.
    ///
    /// # Errors
    /// Also if the journal was written with a cipher and is opened without one, or the reverse.
    pub fn open_with(
        dir: &Path,
        options: JournalOptions,
        cipher: Option<Arc<Cipher>>,
    ) -> Result<Arc<FileJournal>, StorageError> {
        let fs = Directory::open(dir)?;
        let writer = recovery::open(Box::new(fs), options, cipher)?;
        let shared = writer.shared.clone();
        let signals = Arc::new(Signals { shared, work: Condvar::new(), space: Condvar::new() });
        let thread_signals = signals.clone();
        let thread = thread::Builder::new().name("journal".to_owned()).spawn(move || thread_signals.run(writer));
        let thread = thread.map_err(|why| StorageError::io("start a thread", dir.display().to_string(), &why))?;
        Ok(Arc::new(FileJournal { signals, thread: Mutex::new(Some(thread)) }))
    }

    fn shared(&self) -> &Shared {
        &self.signals.shared
    }

    fn submit(&self, group: GroupId, contents: Vec<RecordBody>, done: Completion) -> Result<(), StorageError> {
        self.shared().submit(group, contents, done, &|state, no_space| self.wait_for_space(state, no_space))?;
        self.wake();
        Ok(())
    }

    /// Wakes the writer thread if a sync is due.
    fn wake(&self) {
        if self.shared().state.lock().is_due() {
            self.signals.work.notify_one();
        }
    }

    fn wait_for_space(&self, state: &mut MutexGuard<'_, State>, no_space: NoSpace) -> Result<(), StorageError> {
        let is_writer =
            self.thread.lock().as_ref().is_some_and(|writer| writer.thread().id() == thread::current().id());
        if let Some(why) = &state.space.full {
            return Err(StorageError::DiskFull(why.clone()));
        }
        if is_writer {
            // Called from a completion: the writer thread cannot wait for itself.
            return Err(StorageError::DiskFull("no preallocated journal segment is ready".to_owned()));
        }
        state.space.spares_wanted = state.space.spares_wanted.max(no_space.spares);
        self.signals.work.notify_one();
        if self.signals.space.wait_for(state, RETRY_INTERVAL).timed_out() {
            // Do not block the caller on a stalled disk. The queue has reached its limit, so refuse the write.
            return Err(StorageError::DiskFull(
                "the disk is too slow: no preallocated journal segment is ready".to_owned(),
            ));
        }
        Ok(())
    }
}

impl Signals {
    fn run(&self, mut writer: Writer) {
        loop {
            if writer.unsynced() == 0 {
                // On a shared core, more appends then join the batch.
                std::thread::yield_now();
            }
            let step = writer.step();
            if step == Step::Idle && self.shared.state.lock().check_open().is_ok() {
                writer.prepare(false);
            }
            let needs_spares = writer.needs_spares();
            self.space.notify_all();
            let mut state = self.shared.state.lock();
            if state.poisoned.is_some() {
                while !state.is_stopped {
                    self.work.wait(&mut state);
                }
                break;
            }
            let has_work = state.is_due() || state.space.spares_wanted > 0 && !state.is_stopped;
            if step == Step::Synced && !has_work && !needs_spares && !writer.has_more() && !state.is_stopped {
                self.work.wait_for(&mut state, SYNC_MARKER_DELAY);
            }
            if step != Step::Idle || has_work {
                continue;
            }
            if state.is_stopped {
                break;
            }
            match (needs_spares, &state.space.full) {
                (true, None) => {}
                (true, Some(_)) => {
                    self.work.wait_for(&mut state, RETRY_INTERVAL);
                }
                (false, _) => self.work.wait(&mut state),
            }
        }
        writer.finish();
        drop(writer);
        self.shared.release();
        self.space.notify_all();
    }
}

impl Journal for FileJournal {
    fn append(&self, group: GroupId, entries: Vec<LogRecord>, done: Completion) -> Result<(), StorageError> {
        if entries.is_empty() {
            self.shared().submit_empty(group, done)?;
            self.wake();
            return Ok(());
        }
        self.submit(group, entries.into_iter().map(RecordBody::Entry).collect(), done)
    }

    fn append_meta(&self, group: GroupId, mark: MetaRecord, done: Completion) -> Result<(), StorageError> {
        self.submit(group, vec![self.shared().meta_body(group, mark)], done)
    }

    fn entries(&self, group: GroupId, range: Range<u64>, bytes_max: usize) -> Result<Vec<LogRecord>, StorageError> {
        self.shared().entries(group, range, bytes_max)
    }

    fn group(&self, group: GroupId) -> GroupState {
        self.shared().group(group)
    }

    fn groups(&self) -> Vec<GroupId> {
        self.shared().state.lock().index.groups()
    }

    fn when_durable(
        &self,
        group: GroupId,
        index: u64,
        done: Box<dyn FnOnce(Result<BatchNumber, StorageError>) + Send>,
    ) {
        self.shared().when_durable(group, index, done);
        self.wake();
    }

    fn last_synced(&self) -> BatchNumber {
        self.shared().last_synced()
    }

    fn oldest_held_by(&self) -> Option<(GroupId, u64)> {
        self.shared().state.lock().oldest_held_by()
    }

    fn status(&self) -> JournalStatus {
        self.shared().state.lock().status()
    }

    fn stop(&self) {
        self.shared().state.lock().is_stopped = true;
        self.signals.work.notify_one();
        let Some(thread) = self.thread.lock().take() else { return };
        // A completion may hold the last reference. The thread then exits without being joined.
        if thread.thread().id() != thread::current().id() && thread.join().is_err() {
            tracing::error!("the journal's thread has panicked");
        }
    }
}

impl Drop for FileJournal {
    fn drop(&mut self) {
        self.stop();
    }
}

/// A locked directory of the real file system.
struct Directory {
    path: PathBuf,
    handle: File,
    /// Closing it releases the lock.
    _lock: File,
}

impl Directory {
    fn open(path: &Path) -> Result<Directory, StorageError> {
        let io = |operation, why: &io::Error| StorageError::io(operation, path.display().to_string(), why);
        std::fs::create_dir_all(path).map_err(|why| io("create", &why))?;
        let handle = File::open(path).map_err(|why| io("open", &why))?;
        let lock = OpenOptions::new().create(true).truncate(false).write(true).open(path.join(LOCK));
        let lock = lock.map_err(|why| io("lock", &why))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let why = "another process has it open".to_owned();
                return Err(StorageError::Io { operation: "lock", path: path.display().to_string(), why });
            }
            Err(TryLockError::Error(why)) => return Err(io("lock", &why)),
        }
        if let Some(parent) = path.canonicalize().ok().as_deref().and_then(Path::parent) {
            File::open(parent).and_then(|parent| parent.sync_all()).map_err(|why| io("sync", &why))?;
        }
        Ok(Directory { path: path.to_owned(), handle, _lock: lock })
    }
}

impl FileSystem for Directory {
    fn names(&self) -> io::Result<Vec<String>> {
        let names = std::fs::read_dir(&self.path)?;
        names.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn SegmentFile>> {
        let file = OpenOptions::new().read(true).write(true).open(self.path.join(name))?;
        let length = AtomicU64::new(file.metadata()?.len());
        Ok(Arc::new(PreallocatedFile { file, length }))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn SegmentFile>> {
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(self.path.join(name))?;
        Ok(Arc::new(PreallocatedFile { file, length: AtomicU64::new(0) }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.path.join(name))
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.handle.sync_all()
    }

    fn path(&self, name: &str) -> String {
        self.path.join(name).display().to_string()
    }
}

/// The page size. A partial write of an uncached page makes the kernel read the page first.
const PAGE_BYTES: usize = 4096;

/// Bytes of zeros written at once.
const ZEROS_BYTES: usize = 1 << 20;

/// Zeros up to the end of a page.
const ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// Turns direct I/O on or off for a file.
#[cfg(target_os = "linux")]
fn set_direct_io(file: &File, is_direct: bool) -> io::Result<()> {
    use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
    let mut flags = fcntl_getfl(file)?;
    flags.set(OFlags::DIRECT, is_direct);
    Ok(fcntl_setfl(file, flags)?)
}

/// Direct I/O is supported only on Linux.
#[cfg(not(target_os = "linux"))]
fn set_direct_io(_: &File, is_direct: bool) -> io::Result<()> {
    if is_direct { Err(io::ErrorKind::Unsupported.into()) } else { Ok(()) }
}

fn write_zeros(file: &File, from: u64, to: u64) -> io::Result<()> {
    let buffer = vec![0; ZEROS_BYTES + PAGE_BYTES];
    // Direct I/O needs a page-aligned buffer.
    let zeros = &buffer[buffer.as_ptr().align_offset(PAGE_BYTES)..][..ZEROS_BYTES];
    let mut at = from;
    while at < to {
        let count = zeros.len().min((to - at) as usize);
        file.write_all_at(&zeros[..count], at)?;
        at += count as u64;
    }
    Ok(())
}

/// A file that is written only within its preallocated length.
struct PreallocatedFile {
    file: File,
    /// Cached to avoid `stat`. Once its timestamps were read, a file gets a fine-grained one on the next write, which
    /// on some file systems costs an extra write per sync.
    length: AtomicU64,
}

impl SegmentFile for PreallocatedFile {
    fn length(&self) -> io::Result<u64> {
        Ok(self.length.load(Ordering::Acquire))
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        let mut read = 0;
        while read < into.len() {
            match self.file.read_at(&mut into[read..], offset + read as u64) {
                Ok(0) => break,
                Ok(count) => read += count,
                Err(why) if why.kind() == io::ErrorKind::Interrupted => {}
                Err(why) => return Err(why),
            }
        }
        Ok(read)
    }

    fn write_at(&self, offset: u64, parts: &mut [IoSlice<'_>]) -> io::Result<()> {
        let end = offset + parts.iter().map(|part| part.len() as u64).sum::<u64>();
        // Pad to the end of the page so that the kernel need not read it first.
        let page_end = end.next_multiple_of(PAGE_BYTES as u64).min(self.length()?);
        let rest = IoSlice::new(&ZEROS[..page_end.saturating_sub(end) as usize]);
        let mut parts: Vec<IoSlice<'_>> = parts.iter().copied().chain([rest]).collect();
        let mut parts = &mut parts[..];
        IoSlice::advance_slices(&mut parts, 0);
        let mut at = offset;
        while !parts.is_empty() {
            match pwritev(&self.file, parts, at) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => {
                    IoSlice::advance_slices(&mut parts, count);
                    at += count as u64;
                }
                Err(Errno::INTR) => {}
                Err(why) => return Err(why.into()),
            }
        }
        Ok(())
    }

    fn preallocate(&self, from: u64, to: u64) -> io::Result<()> {
        // Use direct I/O where possible: cached zeros would evict useful pages, and caching a page costs more than
        // writing it.
        let written = set_direct_io(&self.file, true).and_then(|()| write_zeros(&self.file, from, to));
        set_direct_io(&self.file, false)?;
        match written {
            Err(why) if matches!(why.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => {
                write_zeros(&self.file, from, to)?;
                self.sync()?;
            }
            written => written?,
        }
        self.length.store(to, Ordering::Release);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}
