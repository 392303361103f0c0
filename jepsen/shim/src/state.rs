//! The shim's per-process state: the control page, the undo log and the tracked files.
//!
//! **Invariant.** The lock is held from before a record is written until its change is made. Pipes and sockets never
//! wait for it, because signal handlers write to pipes.

use crate::{
    layout::{
        Counter, DATA_VARIABLE, FOR_EVER, Fault, HELD, HOME_VARIABLE, LOG, MAGIC, PAGE_BYTES, PARAMETER, PARTS, Part,
        REMAINING, Unmodelled, Word,
    },
    record::{Inode, Record, VERSION},
    system,
};
use libc::{AT_FDCWD, c_char, c_int};
use std::{
    collections::BTreeMap,
    ffi::{CStr, CString},
    sync::{
        Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

static STATE: OnceLock<State> = OnceLock::new();

/// The state, if the shim is enabled in this process.
pub fn state() -> Option<&'static State> {
    STATE.get()
}

/// Runs when the library is loaded, before `main`.
extern "C" fn load() {
    if let Some(state) = State::open() {
        state.word(Word::Process as u64).store(u64::from(std::process::id()), Ordering::Release);
        state.word(Word::Starts as u64).fetch_add(1, Ordering::Relaxed);
        // This is the only place that sets it.
        let _ = STATE.set(state);
    }
    crate::clock::load();
}

// SAFETY: `.init_array` holds functions without arguments that are called once, like this one.
#[unsafe(link_section = ".init_array")]
#[used]
static LOAD: extern "C" fn() = load;

pub struct State {
    page: &'static [AtomicU64],
    data: Vec<u8>,
    held: Vec<u8>,
    log: c_int,
    is_recording: bool,
    inner: Mutex<Inner>,
    syncs: AtomicU64,
}

/// State guarded by the lock.
#[derive(Default)]
pub struct Inner {
    /// Opened files and directories in the data directory, by inode.
    tracked: BTreeMap<Inode, Part>,
    /// Held files, each with the directory whose sync releases it.
    held: Vec<(Inode, Inode)>,
}

/// A path in the data directory.
pub struct DataPath {
    /// The absolute path.
    pub path: CString,
    /// Which part it belongs to.
    pub part: Part,
}

impl DataPath {
    /// The last path component.
    pub fn name(&self) -> Vec<u8> {
        let path = self.path.to_bytes();
        path.iter().rposition(|byte| *byte == b'/').map_or(path, |slash| &path[slash + 1..]).to_vec()
    }

    /// The inode of the parent directory; 0 if it does not exist.
    pub fn directory(&self) -> Inode {
        let path = self.path.to_bytes();
        let end = path.iter().rposition(|byte| *byte == b'/').unwrap_or(0);
        CString::new(&path[..end]).ok().and_then(|path| system::stat_at(&path)).map_or(0, |found| found.st_ino)
    }
}

fn variable(name: &str) -> Option<Vec<u8>> {
    let name = CString::new(name).ok()?;
    // SAFETY: the name and the result are NUL-terminated, and nothing changes the environment this early.
    unsafe {
        let found = libc::getenv(name.as_ptr());
        (!found.is_null()).then(|| CStr::from_ptr(found).to_bytes().to_vec())
    }
}

fn join_path(directory: &[u8], name: &str) -> CString {
    // A path from the environment contains no NUL.
    CString::new([directory, b"/", name.as_bytes()].concat()).unwrap_or_default()
}

fn map(path: &CStr) -> Option<&'static [AtomicU64]> {
    // SAFETY: the path is NUL-terminated. The mapping is shared, one page long and never unmapped. Its words are
    // accessed only atomically, by this process and (through the file) by the harness.
    unsafe {
        let file = system::openat(AT_FDCWD, path.as_ptr(), libc::O_RDWR | libc::O_CLOEXEC, 0);
        if file < 0 {
            return None;
        }
        let bytes = PAGE_BYTES as usize;
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        let none = std::ptr::null_mut::<libc::c_void>();
        let page = libc::syscall(libc::SYS_mmap, none, bytes, protection, libc::MAP_SHARED, file, 0 as libc::off_t);
        system::close(file);
        let page = (page > 0).then_some(page as *const AtomicU64)?;
        Some(std::slice::from_raw_parts(page, bytes / 8))
    }
}

impl State {
    fn open() -> Option<State> {
        let home = variable(HOME_VARIABLE)?;
        let data = variable(DATA_VARIABLE)?;
        let page = map(&join_path(&home, crate::layout::CONTROL))?;
        if page[Word::Magic as usize].load(Ordering::Acquire) != MAGIC {
            return None;
        }
        let is_recording = page[Word::Recording as usize].load(Ordering::Acquire) == 1;
        let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_APPEND | libc::O_CLOEXEC;
        // SAFETY: the path is NUL-terminated.
        let log = unsafe { system::openat(AT_FDCWD, join_path(&home, LOG).as_ptr(), flags, 0o600) };
        let state = State {
            page,
            data,
            held: join_path(&home, HELD).into_bytes(),
            log,
            is_recording,
            inner: Mutex::default(),
            syncs: AtomicU64::new(u64::from(std::process::id()) << 32),
        };
        if is_recording && system::stat_of(log).is_some_and(|found| found.st_size == 0) {
            state.append(&[VERSION]);
        }
        Some(state)
    }

    fn word(&self, word: u64) -> &AtomicU64 {
        &self.page[word as usize]
    }

    /// Reads a word as a signed number.
    pub fn signed(&self, word: Word) -> i64 {
        self.word(word as u64).load(Ordering::Relaxed) as i64
    }

    /// Adds to a counter.
    pub fn count(&self, counter: Counter, more: u64) {
        self.word(counter as u64).fetch_add(more, Ordering::Relaxed);
    }

    /// Increments `part`'s counter, among the three that start at `first`.
    pub fn count_of(&self, first: Counter, part: Part) {
        self.word(Counter::word_of(first, part)).fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a call that cannot be undone.
    pub fn unmodelled(&self, kind: Unmodelled) {
        self.count(Counter::Unmodelled, 1);
        let first = self.word(Counter::UnmodelledKind as u64);
        let _ = first.compare_exchange(0, kind as u64, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Whether a fault is set for this part, used up or not.
    pub fn is_armed(&self, fault: Fault, part: Part) -> bool {
        let first = fault as u64;
        self.word(first).load(Ordering::Acquire) == 1
            && self.word(first + PARTS).load(Ordering::Relaxed) & part as u64 != 0
    }

    /// If the fault fires now, uses up one occurrence and returns its parameter.
    pub fn fires(&self, fault: Fault, part: Part) -> Option<u64> {
        if !self.is_armed(fault, part) {
            return None;
        }
        let first = fault as u64;
        let parameter = self.word(first + PARAMETER).load(Ordering::Relaxed);
        let one_less = |left: u64| match left {
            0 => None,
            FOR_EVER => Some(FOR_EVER),
            left => Some(left - 1),
        };
        let counted = self.word(first + REMAINING).try_update(Ordering::Relaxed, Ordering::Relaxed, one_less);
        counted.is_ok().then_some(parameter)
    }

    /// Resolves a path, if it is the data directory or inside it.
    ///
    /// # Safety
    /// `path` is null or NUL-terminated.
    pub unsafe fn resolve(&self, directory: c_int, path: *const c_char) -> Option<DataPath> {
        if path.is_null() {
            return None;
        }
        // SAFETY: guaranteed by the caller.
        let path = unsafe { CStr::from_ptr(path) }.to_bytes();
        let whole = match path.first() {
            Some(b'/') => path.to_vec(),
            _ => [&system::directory_path(directory)?, b"/".as_slice(), path].concat(),
        };
        let whole: Vec<u8> = whole.strip_suffix(b"/").unwrap_or(&whole).to_vec();
        let rest = whole.strip_prefix(self.data.as_slice())?;
        if !rest.is_empty() && rest[0] != b'/' {
            return None;
        }
        if rest.split(|byte| *byte == b'/').any(|name| name == b"..") {
            self.unmodelled(Unmodelled::Path);
        }
        let part = Part::of(rest);
        Some(DataPath { path: CString::new(whole).ok()?, part })
    }

    /// Whether the path is the data directory itself.
    pub fn is_data(&self, data_path: &DataPath) -> bool {
        data_path.path.to_bytes() == self.data.as_slice()
    }

    /// The inode and part of a file descriptor, if it is in the data directory.
    pub fn tracked(&self, file: c_int) -> Option<(Inode, Part)> {
        let found = system::stat_of(file)?;
        let kind = found.st_mode & libc::S_IFMT;
        if kind != libc::S_IFREG && kind != libc::S_IFDIR {
            return None;
        }
        let part = *self.lock().tracked.get(&found.st_ino)?;
        Some((found.st_ino, part))
    }

    /// Takes the lock that serializes file changes.
    pub fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether unsynced changes are logged.
    pub fn is_recording(&self) -> bool {
        self.is_recording
    }

    /// Writes an undo record. Call it under the lock, before making the change.
    pub fn record(&self, _inner: &mut Inner, record: &Record) {
        if self.is_recording {
            let mut bytes = Vec::new();
            record.encode(&mut bytes);
            self.append(&bytes);
        }
    }

    fn append(&self, bytes: &[u8]) {
        match system::append(self.log, bytes) {
            true => self.count(Counter::Records, 1),
            false => self.count(Counter::RecordFailures, 1),
        }
    }

    /// Keeps a file that is about to lose its name, until that directory is synced.
    pub fn hold(&self, inner: &mut Inner, path: &CStr, file: Inode, directory: Inode) {
        if !self.is_recording {
            return;
        }
        if !system::link(path, &join_path(&self.held, &file.to_string())) && system::errno() != libc::EEXIST {
            self.count(Counter::RecordFailures, 1);
        }
        inner.held.push((file, directory));
    }

    /// The held files that a sync of `directory` starting now will release.
    pub fn held_for(inner: &Inner, directory: Inode) -> Vec<Inode> {
        inner.held.iter().filter(|(_, of)| *of == directory).map(|(file, _)| *file).collect()
    }

    /// Moves the held files of a removed directory to its parent.
    pub fn reassign_held(inner: &mut Inner, from: Inode, to: Inode) {
        inner.held.iter_mut().filter(|(_, of)| *of == from).for_each(|(_, of)| *of = to);
    }

    /// Deletes held files after their directory was synced.
    pub fn release_held(&self, inner: &mut Inner, files: &[Inode]) {
        for file in files {
            system::unlink(&join_path(&self.held, &file.to_string()));
        }
        inner.held.retain(|(file, _)| !files.contains(file));
    }

    /// The next sync number, unique among all processes that write to this log.
    pub fn next_sync(&self) -> u64 {
        self.syncs.fetch_add(1, Ordering::Relaxed)
    }
}

impl Inner {
    /// Starts tracking an open file.
    pub fn track(&mut self, file: c_int, part: Part) -> Option<Inode> {
        let file = system::stat_of(file)?.st_ino;
        self.tracked.insert(file, part);
        Some(file)
    }
}
