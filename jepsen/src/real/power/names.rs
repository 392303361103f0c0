//! Models the effect of a power loss on directory entries.
//!
//! In each directory, a prefix of the unsynced creates, renames and removals survives, as on a journaling file system.
//! Syncing a directory does not sync other directories, and syncing a file does not sync its name. That is all POSIX
//! guarantees, though real file systems do more.
//!
//! Directories are identified by inode, and inodes are reused, so [`renumber_reused_inodes`] first gives each use of an
//! inode its own number.
//!
//! **Invariant.** Changes covered by a directory's sync are kept. A rename across directories is lost in both or
//! neither. A deleted directory's records never affect a later one with its inode.

use super::super::shim::record::{Inode, Record};
use rand::{RngExt as _, rngs::SmallRng};
use std::collections::{BTreeMap, BTreeSet};

/// Synthetic inode numbers start here, above any real one.
const SYNTHETIC_INODE_BASE: Inode = 1 << 63;

/// Rewrites records so that a deleted directory does not share its inode with a later one. The last user of an inode
/// keeps it; earlier ones get synthetic numbers. Only references to directories change.
#[must_use]
pub fn renumber_reused_inodes(records: &[Record]) -> Vec<Record> {
    let mut reuses_left: BTreeMap<Inode, u64> = BTreeMap::new();
    for record in records {
        if let Record::Born { file } = record {
            *reuses_left.entry(*file).or_default() += 1;
        }
    }
    let mut former: BTreeMap<(Inode, u64), Inode> = BTreeMap::new();
    let mut syncs: BTreeMap<u64, Inode> = BTreeMap::new();
    let mut renumbered = records.to_vec();
    for record in &mut renumbered {
        let mut name = |number: &mut Inode| {
            if let Some(left) = reuses_left.get(number).copied().filter(|left| *left > 0) {
                let next = SYNTHETIC_INODE_BASE + former.len() as u64;
                *number = *former.entry((*number, left)).or_insert(next);
            }
        };
        match record {
            Record::Created { directory, .. } | Record::Linked { directory, .. } => name(directory),
            Record::Removed { directory, file, is_directory, .. } => {
                name(directory);
                if *is_directory {
                    name(file);
                }
            }
            Record::Renamed { from, to, .. } => {
                name(&mut from.0);
                name(&mut to.0);
            }
            Record::SyncBegun { file, number } => {
                name(file);
                syncs.insert(*number, *file);
            }
            // Use the inode that the sync began on, even if it has been reused since.
            Record::SyncEnded { file, number, .. } => *file = syncs.remove(number).unwrap_or(*file),
            Record::Born { file } => {
                reuses_left.entry(*file).and_modify(|left| *left -= 1);
            }
            Record::Write { .. } | Record::Length { .. } => {}
        }
    }
    renumbered
}

/// The directories that a record changes.
fn directories(record: &Record) -> Vec<Inode> {
    match record {
        Record::Created { directory, .. } | Record::Removed { directory, .. } | Record::Linked { directory, .. } => {
            vec![*directory]
        }
        Record::Renamed { from, to, .. } if from.0 == to.0 => vec![from.0],
        Record::Renamed { from, to, .. } => vec![from.0, to.0],
        Record::Write { .. }
        | Record::Length { .. }
        | Record::SyncBegun { .. }
        | Record::SyncEnded { .. }
        | Record::Born { .. } => Vec::new(),
    }
}

/// Log indexes of the unsynced changes, by directory.
fn unsynced(records: &[Record]) -> BTreeMap<Inode, Vec<usize>> {
    let mut open: BTreeMap<Inode, Vec<usize>> = BTreeMap::new();
    let mut begun = BTreeMap::new();
    for (at, record) in records.iter().enumerate() {
        for directory in directories(record) {
            open.entry(directory).or_default().push(at);
        }
        match record {
            Record::SyncBegun { number, .. } => {
                begun.insert(*number, at);
            }
            Record::SyncEnded { file, number, is_ok: true } => {
                if let Some(before) = begun.remove(number) {
                    mark_synced(records, &mut open, *file, before);
                }
            }
            _ => {}
        }
    }
    open
}

/// Marks a directory's changes as synced. A synced rename also syncs the earlier changes in its other directory.
fn mark_synced(records: &[Record], open: &mut BTreeMap<Inode, Vec<usize>>, directory: Inode, before: usize) {
    let mut to_mark = vec![(directory, before)];
    while let Some((directory, before)) = to_mark.pop() {
        let Some(changes) = open.get_mut(&directory) else { continue };
        let covered: Vec<usize> = changes.iter().copied().filter(|at| *at < before).collect();
        changes.retain(|at| *at >= before);
        for at in covered {
            let others = directories(&records[at]).into_iter().filter(|other| *other != directory);
            to_mark.extend(others.map(|other| (other, at + 1)));
        }
    }
}

/// Chooses the lost changes. Returns their log indexes, newest first, and the number of unsynced changes.
pub fn lose(records: &[Record], loses_all: bool, rng: &mut SmallRng) -> (Vec<usize>, usize) {
    let open = unsynced(records);
    let all: BTreeSet<usize> = open.values().flatten().copied().collect();
    let mut lost = BTreeSet::new();
    let mut to_lose: Vec<(Inode, usize)> = Vec::new();
    for (directory, changes) in &open {
        let kept = if loses_all { 0 } else { rng.random_range(0..=changes.len()) };
        to_lose.extend(changes.get(kept).map(|first| (*directory, *first)));
    }
    while let Some((directory, first)) = to_lose.pop() {
        for at in open[&directory].iter().copied().filter(|at| *at >= first) {
            if lost.insert(at) {
                let others = directories(&records[at]).into_iter().filter(|other| *other != directory);
                to_lose.extend(others.map(|other| (other, at)));
            }
        }
    }
    (lost.into_iter().rev().collect(), all.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng as _;

    fn created(directory: Inode, name: &str) -> Record {
        Record::Created { directory, name: name.into(), is_directory: false }
    }

    fn moved(from: Inode, to: Inode) -> Record {
        Record::Renamed { from: (from, "a".into()), to: (to, "b".into()), file: 9, replaced: 0 }
    }

    fn synced(file: Inode, number: u64) -> [Record; 2] {
        [Record::SyncBegun { file, number }, Record::SyncEnded { file, number, is_ok: true }]
    }

    fn lose_all(records: &[Record]) -> Vec<usize> {
        lose(records, true, &mut SmallRng::seed_from_u64(0)).0
    }

    #[test]
    fn directory_sync_does_not_cover_earlier_user_of_its_inode() {
        let born = Record::Born { file: 7 };
        let [begun, ended] = synced(7, 5);
        let gone = Record::Removed { directory: 1, name: "old".into(), file: 7, is_directory: true };
        let records = [created(7, "a"), gone, created(1, "new"), born, created(7, "b"), begun, ended];
        assert_eq!(lose_all(&renumber_reused_inodes(&records)), [2, 1, 0], "b is durable in the new directory");
        assert_eq!(lose_all(&records), [2, 1], "without renumbering, a would count as durable too");
    }

    #[test]
    fn last_user_of_an_inode_keeps_its_number() {
        let born = || Record::Born { file: 7 };
        let renumbered = renumber_reused_inodes(&[
            created(7, "a"),
            born(),
            created(7, "b"),
            born(),
            created(7, "c"),
            created(8, "d"),
        ]);
        let numbers: Vec<Inode> = renumbered.iter().flat_map(directories).collect();
        assert_eq!(numbers, [SYNTHETIC_INODE_BASE, SYNTHETIC_INODE_BASE + 1, 7, 8]);
        // A sync that outlives its directory still belongs to it.
        let [begun, ended] = synced(7, 5);
        let renumbered = renumber_reused_inodes(&[begun, born(), ended]);
        assert!(matches!(renumbered[2], Record::SyncEnded { file: SYNTHETIC_INODE_BASE, .. }), "{renumbered:?}");
    }

    #[test]
    fn sync_covers_one_directory_up_to_its_start() {
        let [begun, ended] = synced(1, 5);
        let records = [created(1, "a"), created(2, "b"), begun, created(1, "c"), ended];
        assert_eq!(lose_all(&records), [3, 1]);
    }

    #[test]
    fn cross_directory_rename_is_synced_by_either_and_lost_in_both() {
        let [begun, ended] = synced(2, 5);
        let records = [created(1, "x"), moved(1, 2), created(1, "y"), begun, ended];
        assert_eq!(lose_all(&records), [2], "the rename also syncs earlier changes in its source directory");
        let records = [created(1, "x"), moved(1, 2), created(2, "y")];
        for seed in 0..50 {
            let (lost, all) = lose(&records, false, &mut SmallRng::seed_from_u64(seed));
            assert!([&[2, 1, 0][..], &[2, 1], &[2], &[]].contains(&lost.as_slice()), "{lost:?}");
            assert_eq!(all, 3);
        }
    }
}
