//! Frees deleted SST files gradually by truncating them.
//!
//! ```text
//!   compaction done ─▶ its inputs are opened ─▶ RocksDB unlinks them ─▶ no links left: truncate, 2 MiB at a time
//! ```
//!
//! A file system frees a file in one step and blocks every fsync on the disk meanwhile, including the journal's: on
//! ext4, 17 ms for 32 MiB and 3 ms for 4 MiB.
//!
//! **Invariant.** Only files with no links left are truncated. RocksDB unlinks a file after its last reader is done,
//! and it cannot be opened again. A crash leaks nothing, since the file system frees unlinked files.

use parking_lot::{Condvar, Mutex};
use std::{
    fs::{self, File, OpenOptions},
    mem,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

/// Bytes freed per truncation.
const TRUNCATE_BYTES: u64 = 2 << 20;

/// Files below this size are freed quickly enough.
const FILE_BYTES_MIN: u64 = 2 * TRUNCATE_BYTES;

/// The pause between passes over the watched files.
const PAUSE: Duration = Duration::from_millis(20);

/// A file that is still linked after this many checks is no longer watched: a long scan pins it, or it only moved to
/// another level.
const CHECKS_MAX: u32 = 1_500;

/// Files watched at once.
const WATCHED_MAX: usize = 256;

/// Each pass truncates once more per this many watched files, because a backlog holds space that RocksDB believes to be
/// free.
const FILES_PER_EXTRA_STEP: usize = 8;

/// Frees deleted files gradually on a background thread.
pub(super) struct FileDeleter {
    shared: Arc<DeleterState>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct DeleterState {
    state: Mutex<State>,
    condvar: Condvar,
}

#[derive(Default)]
struct State {
    watched: Vec<WatchedFile>,
    is_stopped: bool,
}

struct WatchedFile {
    path: PathBuf,
    file: File,
    checks: u32,
}

impl FileDeleter {
    pub(super) fn start() -> Self {
        let shared = Arc::new(DeleterState::default());
        let worker = Arc::clone(&shared);
        let thread = thread::Builder::new().name("engine-graves".to_owned()).spawn(move || worker.run());
        FileDeleter { shared, thread: Some(thread.expect("failed to spawn the file deleter thread")) }
    }

    /// Watches a file that is about to be deleted. Small files and those that cannot be opened are left to the file
    /// system.
    pub(super) fn watch(&self, path: &Path) {
        let Ok(file) = OpenOptions::new().write(true).open(path) else { return };
        if file.metadata().is_ok_and(|metadata| metadata.len() < FILE_BYTES_MIN) {
            return;
        }
        let mut state = self.shared.state.lock();
        if state.watched.len() < WATCHED_MAX {
            state.watched.push(WatchedFile { path: path.to_owned(), file, checks: 0 });
            self.shared.condvar.notify_one();
        }
    }
}

impl Drop for FileDeleter {
    fn drop(&mut self) {
        self.shared.state.lock().is_stopped = true;
        self.shared.condvar.notify_one();
        if let Some(thread) = self.thread.take() {
            // A panic in the thread was already printed; do not panic again in `drop`.
            let _ = thread.join();
        }
    }
}

impl DeleterState {
    fn run(&self) {
        loop {
            let mut state = self.state.lock();
            while state.watched.is_empty() && !state.is_stopped {
                self.condvar.wait(&mut state);
            }
            if state.is_stopped {
                return;
            }
            // Release the lock: RocksDB's threads must not wait for the file system.
            let mut watched = mem::take(&mut state.watched);
            drop(state);
            truncate_pass(&mut watched);
            let mut state = self.state.lock();
            state.watched.append(&mut watched);
            if !state.is_stopped {
                self.condvar.wait_for(&mut state, PAUSE);
            }
        }
    }
}

/// One pass: truncates within the pass's budget and drops finished files.
fn truncate_pass(watched: &mut Vec<WatchedFile>) {
    let mut steps = 1 + watched.len() / FILES_PER_EXTRA_STEP;
    watched.retain_mut(|watched| {
        while steps > 0 {
            match watched.step() {
                Progress::Linked => return true,
                Progress::Done => return false,
                Progress::Truncated => steps -= 1,
            }
        }
        true
    });
}

#[derive(PartialEq, Eq)]
enum Progress {
    /// The file is still linked.
    Linked,
    /// One chunk was freed.
    Truncated,
    /// Nothing more to do for this file.
    Done,
}

impl WatchedFile {
    fn step(&mut self) -> Progress {
        let Ok(metadata) = self.file.metadata() else { return Progress::Done };
        // Check both the link count and the path: truncating a live file would lose data.
        let exists = fs::metadata(&self.path).is_ok_and(|there| there.ino() == metadata.ino());
        if metadata.nlink() > 0 || exists {
            self.checks += 1;
            return if self.checks < CHECKS_MAX { Progress::Linked } else { Progress::Done };
        }
        let rest = metadata.len().saturating_sub(TRUNCATE_BYTES);
        if rest > 0 && self.file.set_len(rest).is_ok() { Progress::Truncated } else { Progress::Done }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(bytes: u64) -> (tempfile::TempDir, PathBuf) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("1.sst");
        File::create(&path).unwrap().set_len(bytes).unwrap();
        (directory, path)
    }

    fn watched(path: &Path) -> WatchedFile {
        WatchedFile { path: path.to_owned(), file: OpenOptions::new().write(true).open(path).unwrap(), checks: 0 }
    }

    #[test]
    fn linked_file_is_never_truncated() {
        let (_directory, path) = file(3 * TRUNCATE_BYTES);
        let mut watched = watched(&path);
        let checks = std::iter::repeat_with(|| watched.step()).take_while(|left| *left == Progress::Linked).count();
        assert_eq!(checks as u32, CHECKS_MAX - 1, "watching stops eventually");
        assert_eq!(fs::metadata(&path).unwrap().len(), 3 * TRUNCATE_BYTES);
    }

    #[test]
    fn unlinked_file_is_truncated_in_steps() {
        let (_directory, path) = file(3 * TRUNCATE_BYTES);
        let mut watched = watched(&path);
        fs::remove_file(&path).unwrap();
        for left in [2, 1] {
            assert!(watched.step() == Progress::Truncated);
            assert_eq!(watched.file.metadata().unwrap().len(), left * TRUNCATE_BYTES);
        }
        assert!(watched.step() == Progress::Done);
    }

    #[test]
    fn file_with_another_hard_link_is_not_truncated() {
        let (directory, path) = file(3 * TRUNCATE_BYTES);
        let other = directory.path().join("backup");
        fs::hard_link(&path, &other).unwrap();
        let mut watched = watched(&path);
        fs::remove_file(&path).unwrap();
        assert!(watched.step() == Progress::Linked);
        assert_eq!(fs::metadata(&other).unwrap().len(), 3 * TRUNCATE_BYTES);
    }

    #[test]
    fn deleted_file_is_truncated_even_while_open() {
        let (_directory, path) = file(5 * TRUNCATE_BYTES);
        let held = File::open(&path).unwrap();
        let deleter = FileDeleter::start();
        deleter.watch(&path);
        fs::remove_file(&path).unwrap();
        let is_truncated = (0..1_000).any(|_| {
            thread::park_timeout(Duration::from_millis(10));
            held.metadata().unwrap().len() <= TRUNCATE_BYTES
        });
        assert!(is_truncated);
    }
}
