//! Simulated power loss: rewrites a killed node's data directory to a state that a real disk could have.
//!
//! The shim's log lists every change. [`names`] undoes directory changes, newest first, restoring deleted files from
//! `held/`. [`content`] reverts sectors and lengths. Afterwards the log and `held/` are emptied, because everything
//! left counts as synced.
//!
//! **Invariant.** Data covered by a completed sync survives; a random part of the rest does.
//!
//! Bit flips are separate faults: `flip-journal` and `flip-engine` in [`super::nemesis`].

pub mod content;
pub mod names;

use super::shim::{
    layout::{HELD, LOG},
    record::{Inode, Record, VERSION},
};
use anyhow::{Context, Result, bail};
use content::{SECTOR_BYTES, Survival, UnsyncedChanges};
use rand::rngs::SmallRng;
use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::{self, OpenOptions},
    io,
    os::unix::{
        ffi::OsStrExt as _,
        fs::{FileExt as _, MetadataExt as _},
    },
    path::{Path, PathBuf},
};

/// Statistics of one power loss.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LossStats {
    /// Sectors whose content was not synced.
    pub unsynced_sectors: u64,
    /// Sectors that were reverted.
    pub sectors: u64,
    /// Files whose length was reverted.
    pub lengths: u64,
    /// Directory changes that were not synced.
    pub unsynced_names: u64,
    /// Directory changes that were undone.
    pub names: u64,
}

impl LossStats {
    pub fn add(&mut self, other: &LossStats) {
        self.unsynced_sectors += other.unsynced_sectors;
        self.sectors += other.sectors;
        self.lengths += other.lengths;
        self.unsynced_names += other.unsynced_names;
        self.names += other.names;
    }
}

/// Discards all or a random part of the unsynced changes under `data`. `home` contains the shim's log.
pub fn lose(data: &Path, home: &Path, loses_all: bool, rng: &mut SmallRng) -> Result<LossStats> {
    let records = read_log(&home.join(LOG))?;
    let of_names = names::renumber_reused_inodes(&records);
    let (undone, unsynced) = names::lose(&of_names, loses_all, rng);
    let mut tree = Tree { data: data.to_owned(), held: home.join(HELD), paths: BTreeMap::new() };
    for at in &undone {
        tree.undo(&of_names[*at]).with_context(|| format!("{:?} cannot be undone", records[*at]))?;
    }
    let mut lost = LossStats { unsynced_names: unsynced as u64, names: undone.len() as u64, ..LossStats::default() };
    tree.scan()?;
    for (file, changes) in content::unsynced_changes(&records) {
        let Some(path) = tree.paths.get(&file).filter(|path| path.is_file()) else { continue };
        let survives = if loses_all { Survival::Nothing } else { Survival::draw(rng) };
        let of_file = lose_content(path, &changes, survives, rng);
        lost.add(&of_file.with_context(|| path.display().to_string())?);
    }
    fs::write(home.join(LOG), [VERSION])?;
    fs::remove_dir_all(home.join(HELD)).and_then(|()| fs::create_dir(home.join(HELD)))?;
    Ok(lost)
}

/// Truncates a record that a killed process left incomplete, which would otherwise misalign the next process's records.
/// The log must have no writer.
pub fn truncate_torn_record(home: &Path) -> Result<()> {
    let path = home.join(LOG);
    let file = match OpenOptions::new().read(true).write(true).open(&path) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened.with_context(|| path.display().to_string())?,
    };
    let length = file.metadata()?.len();
    let mut valid_bytes = length.min(1);
    loop {
        let mut record_bytes = [0; 4];
        if valid_bytes == 0 || length - valid_bytes < 4 {
            break;
        }
        file.read_exact_at(&mut record_bytes, valid_bytes)?;
        let next = valid_bytes + 4 + u64::from(u32::from_be_bytes(record_bytes));
        if next > length {
            break;
        }
        valid_bytes = next;
    }
    if valid_bytes < length {
        file.set_len(valid_bytes)?;
    }
    Ok(())
}

/// Reads the log, ignoring an incomplete last record.
fn read_log(path: &Path) -> Result<Vec<Record>> {
    let bytes = fs::read(path).with_context(|| path.display().to_string())?;
    let Some((version, mut rest)) = bytes.split_first() else { return Ok(Vec::new()) };
    if *version != VERSION {
        bail!("{} is of version {version}: the shim is not of this build", path.display());
    }
    let mut records = Vec::new();
    while let Some(record) = Record::decode(&mut rest).map_err(|why| anyhow::anyhow!("{}: {why}", path.display()))? {
        records.push(record);
    }
    Ok(records)
}

fn lose_content(
    path: &Path,
    changes: &UnsyncedChanges,
    survives: Survival,
    rng: &mut SmallRng,
) -> io::Result<LossStats> {
    let now = fs::read(path)?;
    let left = changes.lose(&now, survives, rng);
    let file = OpenOptions::new().write(true).open(path)?;
    file.set_len(left.length)?;
    for (sector, bytes) in &left.sectors {
        let start = sector * SECTOR_BYTES;
        let reaches = left.length.saturating_sub(start).min(SECTOR_BYTES) as usize;
        file.write_all_at(&bytes[..reaches], start)?;
    }
    Ok(LossStats {
        unsynced_sectors: left.unsynced_sectors,
        sectors: left.sectors.len() as u64,
        lengths: u64::from(left.length != now.len() as u64),
        ..LossStats::default()
    })
}

/// The current paths of files and directories, by inode.
struct Tree {
    data: PathBuf,
    held: PathBuf,
    paths: BTreeMap<Inode, PathBuf>,
}

impl Tree {
    fn scan(&mut self) -> io::Result<()> {
        // A removed directory that was recreated has a new inode, so keep the entry for its old one. If the new inode
        // is that of a directory whose creation was undone, no older record refers to that directory.
        self.paths.retain(|_, path| path.is_dir());
        let mut to_visit = vec![self.data.clone()];
        while let Some(path) = to_visit.pop() {
            let Ok(found) = fs::symlink_metadata(&path) else { continue };
            if found.is_dir() {
                to_visit.extend(fs::read_dir(&path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?);
            }
            self.paths.insert(found.ino(), path);
        }
        Ok(())
    }

    /// The current path of a directory entry; `None` if the directory no longer exists.
    fn path_of(&mut self, directory: Inode, name: &[u8]) -> io::Result<Option<PathBuf>> {
        let is_there = |path: &PathBuf| fs::symlink_metadata(path).is_ok_and(|found| found.is_dir());
        if !self.paths.get(&directory).is_some_and(is_there) {
            self.scan()?;
        }
        Ok(self.paths.get(&directory).filter(|path| is_there(path)).map(|path| path.join(OsStr::from_bytes(name))))
    }

    fn undo(&mut self, record: &Record) -> io::Result<()> {
        match record {
            Record::Created { directory, name, is_directory } => match self.path_of(*directory, name)? {
                Some(path) if *is_directory => ignore_not_found(fs::remove_dir_all(path)),
                Some(path) => ignore_not_found(fs::remove_file(path)),
                None => Ok(()),
            },
            Record::Linked { directory, name, .. } => match self.path_of(*directory, name)? {
                Some(path) => ignore_not_found(fs::remove_file(path)),
                None => Ok(()),
            },
            Record::Removed { directory, name, file, is_directory } => match self.path_of(*directory, name)? {
                Some(path) if path.exists() => Ok(()),
                Some(path) if *is_directory => {
                    fs::create_dir(&path)?;
                    self.paths.insert(*file, path);
                    Ok(())
                }
                Some(path) => self.restore(*file, &path),
                None => Ok(()),
            },
            Record::Renamed { from, to, file, replaced } => {
                let (Some(old), Some(new)) = (self.path_of(from.0, &from.1)?, self.path_of(to.0, &to.1)?) else {
                    return Ok(());
                };
                // The rename was logged but never executed.
                let is_done = fs::symlink_metadata(&new).is_ok_and(|found| found.ino() == *file || found.is_dir());
                if !is_done || old.exists() {
                    return Ok(());
                }
                fs::rename(&new, &old)?;
                if old.is_dir() {
                    self.paths.clear();
                }
                if *replaced == 0 { Ok(()) } else { self.restore(*replaced, &new) }
            }
            Record::Write { .. }
            | Record::Length { .. }
            | Record::SyncBegun { .. }
            | Record::SyncEnded { .. }
            | Record::Born { .. } => Ok(()),
        }
    }

    /// Links a file from `held/` back into the tree.
    fn restore(&self, file: Inode, path: &Path) -> io::Result<()> {
        fs::hard_link(self.held.join(file.to_string()), path)
    }
}

fn ignore_not_found(done: io::Result<()>) -> io::Result<()> {
    match done {
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done,
    }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
