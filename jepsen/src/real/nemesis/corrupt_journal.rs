//! Journal corruption nemesis: flips bits in the write-ahead log of a stopped node.
//!
//! Only the oldest nine tenths of a segment's data are corrupted. At the very end, corruption looks like a torn write,
//! which a node may discard.
//!
//! **Invariant.** The node either refuses to start or recovers because it no longer needs those bytes. After a refusal
//! the bits are flipped back before the restart: permanent disk loss is a different fault.

use super::{Cluster, Nemesis, Observation, Outcome, count, details, pick_targets};
use crate::{history::Value, real::node::Readiness};
use anyhow::{Context, Result};
use futures::future::BoxFuture;
use rand::{RngExt as _, rngs::SmallRng, seq::IndexedRandom as _};
use std::{
    fs::{self, File, OpenOptions},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

/// Bytes flipped.
const BYTES: usize = 3;

/// Time for the node to become ready or exit.
const START_TIMEOUT: Duration = Duration::from_secs(8);

/// Corrupts the journal of one node.
pub struct CorruptJournal {
    target: String,
    rng: SmallRng,
    node: u64,
    is_held_down: bool,
    flipped: Vec<(PathBuf, u64, u8)>,
}

impl CorruptJournal {
    pub fn new(target: &str, rng: SmallRng) -> Self {
        CorruptJournal { target: target.to_owned(), rng, node: 0, is_held_down: false, flipped: Vec::new() }
    }

    fn flip(&mut self, data: &Path) -> Result<bool> {
        let mut segments: Vec<PathBuf> = files(data)?.into_iter().filter(|file| is_journal(file)).collect();
        segments.sort();
        for _ in 0..BYTES {
            let Some(file) = segments.choose(&mut self.rng) else { return Ok(false) };
            let used = used_bytes(file)?;
            if used < 10 {
                continue;
            }
            let at = self.rng.random_range(0..used / 10 * 9);
            let mask = 1 << self.rng.random_range(0..8);
            flip_at(file, at, mask)?;
            self.flipped.push((file.clone(), at, mask));
        }
        Ok(!self.flipped.is_empty())
    }
}

fn is_journal(file: &Path) -> bool {
    file.parent().and_then(Path::file_name).is_some_and(|directory| directory == "journal")
        && file.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"segment-"))
}

pub(super) fn files(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).with_context(|| directory.display().to_string())?.flatten() {
        let path = entry.path();
        if path.is_dir() {
            found.extend(files(&path)?);
        } else {
            found.push(path);
        }
    }
    Ok(found)
}

/// Segments are preallocated, so the data ends at the last non-zero byte before the copy of the sync marker.
fn used_bytes(file: &Path) -> Result<u64> {
    const SYNC_MARKER_BYTES: usize = 48;
    let mut bytes = fs::read(file)?;
    bytes.truncate(bytes.len().saturating_sub(SYNC_MARKER_BYTES));
    Ok(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1))
}

pub(super) fn flip_at(file: &Path, at: u64, mask: u8) -> Result<()> {
    let file: File = OpenOptions::new().read(true).write(true).open(file)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, at)?;
    file.write_all_at(&[byte[0] ^ mask], at)?;
    Ok(file.sync_all()?)
}

impl Nemesis for CorruptJournal {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            self.node = match pick_targets(&self.target, cluster, &mut self.rng) {
                Ok(nodes) => nodes[0],
                Err(reason) => return Ok(Outcome::Skipped(reason.to_string())),
            };
            cluster.node(self.node).kill()?;
            let data = cluster.node(self.node).data();
            if !self.flip(&data)? {
                cluster.launch(self.node)?;
                return Ok(Outcome::Skipped(format!("n{} has nothing in its journal", self.node)));
            }
            cluster.node(self.node).expect_exit("bits of its journal were flipped");
            cluster.launch(self.node)?;
            let readiness = cluster.node(self.node).readiness(START_TIMEOUT).await;
            let (effect, message) = match readiness {
                Readiness::Ready => ("recovered", String::new()),
                Readiness::Exited(last_line) => {
                    // Keep other faults from restarting it: it would refuse again.
                    cluster.node(self.node).hold_down(true);
                    self.is_held_down = true;
                    ("refused", last_line)
                }
                Readiness::NotReady(why) => {
                    return Ok(Outcome::Indeterminate(format!(
                        "n{} neither exited nor became ready: {why}",
                        self.node
                    )));
                }
            };
            let fields = [
                ("bytes", count(self.flipped.len() as u64)),
                ("effect", Value::from(effect)),
                ("said", Value::Text(message)),
            ];
            Ok(Outcome::Installed(details(&[self.node], fields)))
        })
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async move {
            if self.node == 0 {
                return Ok(details(&[], []).into());
            }
            let node = cluster.node(self.node);
            if node.is_running() || (node.is_held_down() && !self.is_held_down) {
                return Ok(details(&[], []).into());
            }
            cluster.node(self.node).kill()?;
            for (file, at, mask) in self.flipped.iter().rev() {
                flip_at(file, *at, *mask)?;
            }
            cluster.bring_back(&[self.node])?;
            Ok(details(&[self.node], [("flipped_back", Value::Bool(true))]).into())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flip_is_reversible_and_used_bytes_excludes_padding() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("segment");
        let sync_marker = [9_u8; 48];
        fs::write(&file, [&[7_u8, 7, 7, 0, 0, 0][..], &sync_marker[..]].concat()).unwrap();
        assert_eq!(used_bytes(&file).unwrap(), 3);
        flip_at(&file, 1, 4).unwrap();
        assert_eq!(fs::read(&file).unwrap()[..6], [7, 3, 7, 0, 0, 0]);
        flip_at(&file, 1, 4).unwrap();
        assert_eq!(fs::read(&file).unwrap()[1], 7);
    }
}
