//! Engine corruption nemesis: flips bits in the SST files of a stopped node.
//!
//! The node is killed, or stopped gracefully if it has not flushed yet. After the restart it refuses to start, or
//! serves and rebuilds the replicas with corrupt blocks.
//!
//! Bits are flipped in the first three quarters of a file, which hold the data blocks; filters and indexes follow. A
//! block's checksum is verified only when it is read, so corruption may be found late or never.
//!
//! **Invariant.** Corrupt data is never returned, which the workload checkers verify. A node that refuses to start must
//! name the file. At the end the bits are flipped back where they still exist: permanent disk loss is a different
//! fault.

use super::{Cluster, Nemesis, Observation, Outcome, corrupt_journal, count, details, pick_targets};
use crate::{
    history::Value,
    real::{fault_error::FaultError, fault_locks::FaultLock, node::Readiness},
};
use anyhow::Result;
use futures::future::BoxFuture;
use rand::{RngExt as _, rngs::SmallRng, seq::IndexedRandom as _};
use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Maximum number of files to corrupt.
const FILES: usize = 3;

/// Bytes corrupted per file.
const BYTES: u64 = 4;

/// Size of the window that contains them.
const WINDOW_BYTES: u64 = 64;

/// Files shorter than this hold no rows.
const FILE_BYTES_MIN: u64 = 256;

/// Timeout of a graceful stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// Time for the node to become ready or exit.
const START_TIMEOUT: Duration = Duration::from_secs(15);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Appears in the readiness response of a poisoned node.
const POISONED: &str = "poisoned";

/// A flipped byte.
#[derive(Clone, Debug)]
struct ByteFlip {
    file: PathBuf,
    inode: u64,
    at: u64,
    mask: u8,
    /// The byte's value after the flip.
    now: u8,
}

/// Corrupts the engine of one node.
pub struct CorruptEngine {
    target: String,
    rng: SmallRng,
    node: u64,
    is_held_down: bool,
    /// The node's crash count before the fault.
    crashes_before: usize,
    flipped: Vec<ByteFlip>,
}

impl CorruptEngine {
    pub fn new(target: &str, rng: SmallRng) -> Self {
        let target = target.to_owned();
        let flipped = Vec::new();
        CorruptEngine { target, rng, node: 0, is_held_down: false, crashes_before: 0, flipped }
    }

    fn flip(&mut self, files: &[PathBuf]) -> Result<()> {
        let hit: Vec<PathBuf> = files.sample(&mut self.rng, FILES).cloned().collect();
        for file in hit {
            let found = fs::metadata(&file)?;
            let start = self.rng.random_range(0..found.len() / 4 * 3);
            for _ in 0..BYTES {
                let at = (start + self.rng.random_range(0..WINDOW_BYTES)).min(found.len() - 1);
                let mask = 1 << self.rng.random_range(0..8);
                corrupt_journal::flip_at(&file, at, mask)?;
                self.flipped.push(ByteFlip { file: file.clone(), inode: found.ino(), at, mask, now: byte(&file, at)? });
            }
        }
        Ok(())
    }

    /// Undoes the flips that still exist, newest first, and returns their number.
    fn flip_back(&mut self) -> Result<u64> {
        let mut flipped_back = 0;
        for flipped in self.flipped.drain(..).rev() {
            let ByteFlip { file, inode, at, mask, now } = flipped;
            // A compaction may have replaced the file, or a power loss the byte.
            let is_same = fs::metadata(&file).is_ok_and(|found| found.ino() == inode);
            if is_same && byte(&file, at).is_ok_and(|found| found == now) {
                corrupt_journal::flip_at(&file, at, mask)?;
                flipped_back += 1;
            }
        }
        Ok(flipped_back)
    }

    /// Waits for the node's reaction. Returns the effect and the node's message.
    async fn reaction(
        &mut self,
        cluster: &mut Cluster,
        timeout: Duration,
    ) -> Result<(&'static str, String), FaultError> {
        let node = cluster.node(self.node);
        let until = Instant::now() + timeout;
        let readiness = loop {
            match node.readiness(Duration::ZERO).await {
                // A poisoned node never becomes ready.
                Readiness::NotReady(why) if !why.contains(POISONED) && Instant::now() < until => {
                    sleep(POLL_INTERVAL).await;
                }
                readiness => break readiness,
            }
        };
        match readiness {
            Readiness::Ready => Ok(("serves", node.find_log_line(CORRUPTION_LOG).unwrap_or_default())),
            Readiness::Exited(_) if node.check_exit().is_err() || node.crashes().len() == self.crashes_before => {
                // Another fault killed it.
                Ok(("is down", String::new()))
            }
            Readiness::Exited(last_line) => {
                // Keep other faults from restarting it: it would refuse again.
                node.hold_down(true);
                self.is_held_down = true;
                if !names_a_file(&last_line) {
                    node.record_violation(format!(
                        "exited after engine corruption without naming an SST file: {last_line}"
                    ));
                }
                Ok(("refused", last_line))
            }
            Readiness::NotReady(why) if why.contains(POISONED) => {
                let line = why.lines().find(|line| line.contains(POISONED)).unwrap_or_default();
                Ok(("promises nothing more", line.to_owned()))
            }
            Readiness::NotReady(why) => Err(FaultError::Stuck(self.node, why)),
        }
    }
}

/// Logged by a node that detects engine corruption.
const CORRUPTION_LOG: &str = "corruption in engine";

fn names_a_file(last_line: &str) -> bool {
    last_line.contains(".sst")
}

fn byte(file: &Path, at: u64) -> io::Result<u8> {
    let mut byte = [0];
    File::open(file)?.read_exact_at(&mut byte, at)?;
    Ok(byte[0])
}

/// The engine's SST files, sorted by name.
pub(super) fn sst_files(data: &Path) -> Result<Vec<PathBuf>> {
    let mut found = corrupt_journal::files(&data.join("engine"))?;
    found.retain(|file| file.extension().is_some_and(|kind| kind == "sst"));
    found.retain(|file| fs::metadata(file).is_ok_and(|found| found.len() >= FILE_BYTES_MIN));
    found.sort();
    Ok(found)
}

impl Nemesis for CorruptEngine {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            let hit = match pick_targets(&self.target, cluster, &mut self.rng) {
                Ok(nodes) => nodes[0],
                Err(reason) => return Ok(Outcome::Skipped(reason.to_string())),
            };
            if let Err(reason) = cluster.lock_fault(&[hit], FaultLock::Engine) {
                return Ok(Outcome::Skipped(reason.to_string()));
            }
            self.node = hit;
            let data = cluster.node(hit).data();
            let needs_flush = sst_files(&data)?.is_empty();
            match needs_flush {
                true => cluster.node(hit).stop_gracefully(STOP_TIMEOUT).await?,
                false => cluster.node(hit).kill()?,
            };
            let files = sst_files(&data)?;
            if files.is_empty() {
                cluster.node(hit).unlock_fault(FaultLock::Engine);
                cluster.launch(hit)?;
                self.node = 0;
                return Ok(Outcome::Skipped(format!("n{hit} has no SST file, even after a graceful stop")));
            }
            self.flip(&files)?;
            self.crashes_before = cluster.node(hit).crashes().len();
            cluster.launch(hit)?;
            let (effect, message) = match self.reaction(cluster, START_TIMEOUT).await {
                Ok(reaction) => reaction,
                Err(why) => return Ok(Outcome::Indeterminate(why.to_string())),
            };
            let fields = [
                ("bytes", count(self.flipped.len() as u64)),
                ("of_files", count(files.len() as u64)),
                ("stopped_in_order", Value::Bool(needs_flush)),
                ("effect", Value::from(effect)),
                ("said", Value::Text(message)),
            ];
            Ok(Outcome::Installed(details(&[hit], fields)))
        })
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async move {
            if self.node == 0 {
                return Ok(details(&[], []).into());
            }
            // The node may have hit the corruption meanwhile.
            let is_refused = self.is_held_down;
            let (effect, message) = match self.reaction(cluster, Duration::ZERO).await {
                Ok((_, message)) if is_refused => ("refused", message),
                Ok(reaction) => reaction,
                Err(why) => ("neither refuses nor serves", why.to_string()),
            };
            let node = cluster.node(self.node);
            node.kill()?;
            let flipped_back = self.flip_back()?;
            node.unlock_fault(FaultLock::Engine);
            // If another fault holds the node down, that fault restarts it.
            if self.is_held_down || !node.is_held_down() {
                cluster.bring_back(&[self.node])?;
            }
            let fields = [
                ("effect", Value::from(effect)),
                ("said", Value::Text(message)),
                ("flipped_back", count(flipped_back)),
            ];
            Ok(details(&[self.node], fields).into())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng as _;

    #[test]
    fn flips_are_undone_unless_file_was_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let database = directory.path().join("engine/db");
        fs::create_dir_all(&database).unwrap();
        let rows: Vec<u8> = (0..=255).cycle().take(4_000).collect();
        let [kept, replaced, short] = ["000010.sst", "000011.sst", "000012.sst"].map(|name| database.join(name));
        for file in [&kept, &replaced] {
            fs::write(file, &rows).unwrap();
        }
        fs::write(&short, b"no rows").unwrap();
        fs::write(database.join("MANIFEST-000004"), &rows).unwrap();
        let files = sst_files(directory.path()).unwrap();
        assert_eq!(files, [kept.clone(), replaced.clone()]);
        let mut nemesis = CorruptEngine::new("one", SmallRng::seed_from_u64(5));
        nemesis.flip(&files).unwrap();
        for file in &files {
            let found = fs::read(file).unwrap();
            let differing: Vec<usize> = (0..rows.len()).filter(|at| found[*at] != rows[*at]).collect();
            assert!((1..=BYTES as usize).contains(&differing.len()), "{differing:?}");
            assert!(differing.iter().all(|at| *at < 3_000 + WINDOW_BYTES as usize), "{differing:?}");
        }
        let new = replaced.with_extension("new");
        fs::write(&new, b"of another file").unwrap();
        fs::rename(&new, &replaced).unwrap();
        assert_eq!(nemesis.flip_back().unwrap(), BYTES);
        assert_eq!(fs::read(&kept).unwrap(), rows);
        assert_eq!(fs::read(&replaced).unwrap(), b"of another file");
    }

    #[test]
    fn refusal_must_name_an_sst_file() {
        let named =
            "kvd: corruption in engine at byte 0: open: Bad table magic number in /n1/data/engine/db/000012.sst";
        assert!(names_a_file(named));
        assert!(!names_a_file("kvd: engine: open: something is wrong"));
    }
}
