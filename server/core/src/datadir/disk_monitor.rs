//! Free disk space monitor: refuses new data below a low-water mark, and deletes a ballast file when the disk is nearly
//! full.
//!
//! ```text
//!   free ──── low_water ─── min(low_water, ballast) ──── 0
//!    normal       │  new data refused  │  ballast deleted: room for votes, deletes, compaction
//! ```
//!
//! The mark is `low_water` plus what the engine's next flush and compaction may need. Below it, the engine is flushed
//! and compacted, so that deletes free their space, and followers may use the upper half of `low_water` to catch up
//! with deletes. A flush that finds no space also counts as a full disk, until one succeeds.
//!
//! **Invariant.** Writes resume at the next check that finds enough space; no restart is needed.

use kvorum_consensus::{Env, Node};
use kvorum_storage::{Engine, StorageError};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::{
    task::{JoinSet, spawn_blocking},
    time::sleep,
};

const BALLAST: &str = "ballast";

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Within this distance above `low_water`, checks run ten times as often: writers could fill it in one interval.
const NEAR_BYTES: u64 = 2 << 30;

/// What a flush needs besides the bytes of its rows.
const FLUSH_MARGIN_BYTES: u64 = 16 << 20;

/// Monitors the free space of one data directory.
#[derive(Debug)]
pub struct DiskMonitor {
    directory: PathBuf,
    free_from: Option<PathBuf>,
    low_water: u64,
    ballast: u64,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskReport {
    /// Bytes free for this process.
    pub free: u64,
    /// Why new data is refused; `None` if there is enough space.
    pub full: Option<String>,
    /// Bytes that followers may write to catch up with deletes.
    pub reserve: u64,
}

/// What to do about the ballast.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BallastStep {
    Keep,
    Release,
    Allocate,
}

impl DiskMonitor {
    /// Watches `directory`. `free_from` is a file that holds the number of free bytes, for tests.
    #[must_use]
    pub fn new(directory: &Path, free_from: Option<PathBuf>, low_water: u64, ballast: u64) -> Self {
        DiskMonitor { directory: directory.to_owned(), free_from, low_water, ballast }
    }

    /// Deletes the ballast if space is low; never allocates it. Called at startup, because opening the identity file,
    /// engine and journal needs some free space.
    ///
    /// # Errors
    /// An I/O error.
    pub fn release_ballast_if_low(&self) -> io::Result<()> {
        let path = self.directory.join(BALLAST);
        match ballast_step(self.free()?, self.low_water, self.ballast, path.exists()) {
            BallastStep::Keep | BallastStep::Allocate => Ok(()),
            BallastStep::Release => {
                tracing::warn!(bytes = self.ballast, "disk nearly full; deleting the ballast file");
                fs::remove_file(&path)
            }
        }
    }

    /// Formats a storage error, adding the free space and the remedy if the disk is full.
    #[must_use]
    pub fn explain(&self, failure: &StorageError) -> String {
        let free = self.free().map_or_else(|error| error.to_string(), |free| format!("{free} bytes are free there"));
        match failure {
            StorageError::DiskFull(_) => format!(
                "{failure}; {free}, and the ballast is already deleted: make room on the file system of {} and start \
                 again",
                self.directory.display()
            ),
            _ => failure.to_string(),
        }
    }

    /// Checks the disk once and updates the node's disk-full state. Returns the free bytes and whether the disk is
    /// full.
    pub async fn check(self: &Arc<Self>, env: &Env, node: &Node) -> (u64, bool) {
        let disk = self.clone();
        let engine = env.engine.clone();
        // Not on the node's blocking pool, whose threads may all be waiting for space.
        let polled = spawn_blocking(move || disk.poll_engine(&*engine)).await;
        let report = match polled.unwrap_or_else(|error| Err(io::Error::other(error))) {
            Ok(report) => report,
            // Not taken as full, which would purge dropped keyspaces. A write that finds no space fails by itself.
            Err(error) => {
                tracing::warn!(%error, directory = %self.directory.display(), "could not check the free space");
                return (0, node.is_disk_full());
            }
        };
        let is_full = report.full.is_some();
        crate::observability::metrics::disk(report.free, is_full);
        node.set_disk_reserve(report.reserve);
        node.set_disk_full(report.full);
        (report.free, is_full)
    }

    /// Checks the disk until dropped, and frees space while it is full.
    pub async fn run(self: Arc<Self>, env: Env, node: Arc<Node>) {
        let mut reclaiming = JoinSet::new();
        loop {
            let (free, is_full) = self.check(&env, &node).await;
            while reclaiming.try_join_next().is_some() {}
            if is_full && reclaiming.is_empty() {
                let blocking = env.blocking.clone();
                let engine = env.engine.clone();
                reclaiming.spawn(async move { blocking.maintenance().run(move || reclaim(&*engine, free)).await });
            }
            let is_near = !is_full && free < self.low_water.saturating_add(NEAR_BYTES);
            sleep(if is_near { CHECK_INTERVAL / 10 } else { CHECK_INTERVAL }).await;
        }
    }

    /// As [`DiskMonitor::poll`], except that an engine without space gets the ballast's, whatever is measured.
    fn poll_engine(&self, engine: &dyn Engine) -> io::Result<DiskReport> {
        if !engine.is_out_of_space() {
            return self.poll(engine.scratch_space_bytes());
        }
        let ballast = self.directory.join(BALLAST);
        if ballast.exists() {
            fs::remove_file(ballast)?;
        }
        let free = self.free()?;
        let why = format!("{} of {} free, and a flush is waiting for space", mib(free), self.directory.display());
        Ok(DiskReport { free, full: Some(why), reserve: 0 })
    }

    /// Measures free space and allocates or deletes the ballast as needed. `scratch_space_bytes` is the space the
    /// engine may need for flush and compaction. May block.
    ///
    /// # Errors
    /// An I/O error.
    pub fn poll(&self, work_bytes: u64) -> io::Result<DiskReport> {
        let free = self.free()?;
        let path = self.directory.join(BALLAST);
        match ballast_step(free, self.low_water, self.ballast, path.exists()) {
            BallastStep::Keep => {}
            BallastStep::Release => fs::remove_file(&path)?,
            BallastStep::Allocate => self.allocate_ballast(&path)?,
        }
        let full = (free < self.low_water.saturating_add(work_bytes)).then(|| {
            let free = mib(free);
            let low_water = mib(self.low_water);
            let work = mib(work_bytes);
            format!("{free} of {} free, low_water is {low_water} and compaction needs {work}", self.directory.display())
        });
        let reserve = free.saturating_sub(work_bytes).saturating_sub(self.low_water / 2);
        Ok(DiskReport { free, full, reserve })
    }

    fn allocate_ballast(&self, path: &Path) -> io::Result<()> {
        let allocated = File::create(path).and_then(|file| {
            fallocate(&file, FallocateFlags::empty(), 0, self.ballast).map_err(io::Error::from)?;
            // ZFS reports success and reserves nothing.
            if file.metadata()?.blocks() * 512 < self.ballast {
                tracing::warn!("this file system cannot reserve space, so the ballast frees none: raise low_water");
            }
            file.sync_all()
        });
        // If the space cannot be reserved, remove the file rather than keep a ballast that frees nothing.
        allocated.or_else(|error| match error.kind() {
            io::ErrorKind::Unsupported | io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                fs::remove_file(path)
            }
            _ => Err(error),
        })
    }

    fn free(&self) -> io::Result<u64> {
        if let Some(file) = &self.free_from {
            let text = fs::read_to_string(file)?;
            return text
                .trim()
                .parse()
                .map_err(|_| io::Error::other(format!("{} does not contain a number", file.display())));
        }
        let space = statvfs(&self.directory).map_err(io::Error::from)?;
        Ok(space.f_bavail * space.f_frsize)
    }
}

/// Flushes the deletes if there is space for that, and compacts them with the rows that they remove.
fn reclaim(engine: &dyn Engine, free: u64) {
    // An engine that is out of space already needs a flush to find out that it has resumed.
    let should_flush = engine.is_out_of_space() || free > engine.stats().memory_bytes + FLUSH_MARGIN_BYTES;
    // The engine records a flush failure, which poisons the node.
    if should_flush && engine.flush().is_ok() {
        engine.reclaim();
    }
}

/// Uses hysteresis so that allocating the ballast never makes the disk full again.
fn ballast_step(free: u64, low_water: u64, ballast: u64, exists: bool) -> BallastStep {
    match exists {
        _ if ballast == 0 && !exists => BallastStep::Keep,
        true if ballast == 0 || free < low_water.min(ballast) => BallastStep::Release,
        false if free > low_water + 2 * ballast => BallastStep::Allocate,
        true | false => BallastStep::Keep,
    }
}

fn mib(bytes: u64) -> String {
    format!("{} MiB", bytes >> 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn ballast_is_released_and_reallocated_with_hysteresis() {
        assert_eq!(ballast_step(1_000 * MIB, 256 * MIB, 64 * MIB, false), BallastStep::Allocate);
        assert_eq!(ballast_step(300 * MIB, 256 * MIB, 64 * MIB, false), BallastStep::Keep);
        assert_eq!(ballast_step(100 * MIB, 256 * MIB, 64 * MIB, true), BallastStep::Keep);
        assert_eq!(ballast_step(63 * MIB, 256 * MIB, 64 * MIB, true), BallastStep::Release);
        assert_eq!(ballast_step(127 * MIB, 256 * MIB, 64 * MIB, false), BallastStep::Keep);
        assert_eq!(ballast_step(1_000 * MIB, 256 * MIB, 0, true), BallastStep::Release);
        assert_eq!(ballast_step(1_000 * MIB, 256 * MIB, 0, false), BallastStep::Keep);
    }

    #[test]
    fn disk_full_is_reported_and_clears_when_space_returns() {
        let root = tempfile::tempdir().unwrap();
        let free = root.path().join("free");
        let monitor = DiskMonitor::new(root.path(), Some(free.clone()), 256 * MIB, MIB);
        fs::write(&free, "1073741824").unwrap();
        assert_eq!(monitor.poll(0).unwrap().full, None);
        assert_eq!(fs::metadata(root.path().join(BALLAST)).unwrap().len(), MIB);
        fs::write(&free, "1000").unwrap();
        let full = monitor.poll(0).unwrap().full.expect("full");
        assert!(full.contains("low_water is 256 MiB"), "{full}");
        assert!(!root.path().join(BALLAST).exists());
        fs::write(&free, "1073741824").unwrap();
        assert_eq!(monitor.poll(0).unwrap().full, None);
        assert!(monitor.poll(900 * MIB).unwrap().full.is_some_and(|why| why.ends_with("compaction needs 900 MiB")));
    }

    #[test]
    fn free_space_is_read_from_the_file_system() {
        let root = tempfile::tempdir().unwrap();
        let monitor = DiskMonitor::new(root.path(), None, 0, 0);
        assert!(monitor.poll(0).unwrap().free > 0);
    }
}
