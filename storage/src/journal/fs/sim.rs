//! A simulated disk for the journal, with sector-level power loss.
//!
//! ```text
//!   write ──▶ sectors of 512 bytes, each with the bytes it had at the last sync ──sync──▶ durable
//!                        └──── lose_power: each one keeps the new bytes or falls back to the old ────┘
//! ```
//!
//! `MemDisk` is a cheap handle that outlives the journal opened on it, so a simulated node can restart on the same
//! disk.
//!
//! **Invariant.** Synced sectors change only through explicit fault injection. Directory operations persist in order:
//! if one is lost, so are all later ones, as on a journalling file system.

use super::{FileSystem, SegmentFile};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    io::{self, IoSlice},
    sync::Arc,
};

/// The unit of atomic writes.
pub const SECTOR_BYTES: u64 = 512;

/// A simulated disk with one directory.
#[derive(Clone, Default)]
pub struct MemDisk {
    disk: Arc<Mutex<Disk>>,
}

/// A change that was not synced when the power failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UnsyncedChange {
    /// A write to one sector.
    Sector {
        file: String,
        /// Zero-based.
        sector: u64,
    },
    /// A create, rename or remove. If one is lost, so are all later ones.
    Name {
        /// Zero-based position among the unsynced directory operations.
        change: usize,
    },
}

type FileId = u64;

#[derive(Clone, Default)]
struct Disk {
    files: BTreeMap<FileId, Content>,
    names: BTreeMap<String, FileId>,
    names_synced: BTreeMap<String, FileId>,
    /// The names after each change since the last sync of the directory.
    names_unsynced: Vec<BTreeMap<String, FileId>>,
    next_file: FileId,
    /// Incremented by every crash, which invalidates older handles.
    boot: u64,
    is_open: bool,
    is_stalled: bool,
    capacity_bytes: Option<u64>,
    failing_syncs: u32,
    failing_writes: u32,
    /// Write operations left until the power fails.
    operations_left: Option<u64>,
}

#[derive(Clone, Default)]
struct Content {
    bytes: Vec<u8>,
    /// What unsynced sectors held at the last sync.
    synced: BTreeMap<u64, Vec<u8>>,
}

impl Content {
    /// Saves the synced contents of the sectors in this range, unless they are saved already.
    fn touch(&mut self, from: u64, to: u64) {
        for sector in from / SECTOR_BYTES..to.div_ceil(SECTOR_BYTES) {
            let start = (sector * SECTOR_BYTES) as usize;
            let end = (start + SECTOR_BYTES as usize).min(self.bytes.len());
            self.synced.entry(sector).or_insert_with(|| self.bytes[start..end].to_vec());
        }
    }

    fn restore(&mut self, sector: u64, old: &[u8]) {
        let start = (sector * SECTOR_BYTES) as usize;
        self.bytes[start..start + old.len()].copy_from_slice(old);
    }
}

impl Disk {
    fn check_write(&mut self, boot: u64) -> io::Result<()> {
        self.check(boot)?;
        match &mut self.operations_left {
            Some(0) => Err(io::Error::other("the power has failed")),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn check(&self, boot: u64) -> io::Result<()> {
        let is_alive = boot == self.boot && self.operations_left != Some(0);
        if is_alive { Ok(()) } else { Err(io::Error::other("the power has failed")) }
    }

    fn record_directory_change(&mut self) {
        self.names_unsynced.push(self.names.clone());
    }

    fn crash(&mut self) {
        self.boot += 1;
        self.is_open = false;
        self.is_stalled = false;
        self.failing_syncs = 0;
        self.failing_writes = 0;
        self.operations_left = None;
        let names = &self.names;
        self.files.retain(|id, _| names.values().any(|named| named == id));
    }

    fn lose_power(&mut self, survives: &mut dyn FnMut(&UnsyncedChange) -> bool) {
        let mut names = std::mem::take(&mut self.names_synced);
        for (change, after) in std::mem::take(&mut self.names_unsynced).into_iter().enumerate() {
            if !survives(&UnsyncedChange::Name { change }) {
                break;
            }
            names = after;
        }
        self.names = names.clone();
        self.names_synced = names;
        let named: BTreeMap<FileId, String> = self.names.iter().map(|(name, id)| (*id, name.clone())).collect();
        for (id, content) in &mut self.files {
            let file = named.get(id).cloned().unwrap_or_default();
            for (sector, old) in std::mem::take(&mut content.synced) {
                if !survives(&UnsyncedChange::Sector { file: file.clone(), sector }) {
                    content.restore(sector, &old);
                }
            }
        }
        self.crash();
    }
}

impl MemDisk {
    /// An empty disk without limits.
    #[must_use]
    pub fn new() -> Self {
        MemDisk::default()
    }

    /// Simulates a power loss: `survives` decides which unsynced changes are kept. Invalidates open handles.
    pub fn lose_power(&self, mut survives: impl FnMut(&UnsyncedChange) -> bool) {
        self.disk.lock().lose_power(&mut survives);
    }

    /// Simulates a process crash: written data is kept, and open handles are invalidated.
    pub fn kill(&self) {
        self.disk.lock().crash();
    }

    /// After this many write operations, everything fails until [`MemDisk::lose_power`].
    pub fn fail_after_operations(&self, operations: u64) {
        self.disk.lock().operations_left = Some(operations);
    }

    /// Whether [`MemDisk::fail_after_operations`] has cut the power.
    #[must_use]
    pub fn is_out_of_power(&self) -> bool {
        self.disk.lock().operations_left == Some(0)
    }

    /// Cancels a scheduled power loss.
    pub fn cancel_power_loss(&self) {
        self.disk.lock().operations_left = None;
    }

    /// Makes the next sync fail, leaving its data unsynced.
    pub fn fail_next_sync(&self) {
        self.disk.lock().failing_syncs += 1;
    }

    /// The next write fails.
    pub fn fail_next_write(&self) {
        self.disk.lock().failing_writes += 1;
    }

    /// While stalled, a journal on this disk writes but does not sync.
    pub fn stall(&self, is_stalled: bool) {
        self.disk.lock().is_stalled = is_stalled;
    }

    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.disk.lock().is_stalled
    }

    /// Preallocating beyond this many bytes fails as on a full disk. `None`: no limit.
    pub fn set_capacity_bytes(&self, capacity_bytes: Option<u64>) {
        self.disk.lock().capacity_bytes = capacity_bytes;
    }

    /// Total size of all files.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.disk.lock().files.values().map(|content| content.bytes.len() as u64).sum()
    }

    /// An independent copy of the current contents, synced or not, like a backup of a running node.
    #[must_use]
    pub fn image(&self) -> MemDisk {
        let mut disk = self.disk.lock().clone();
        disk.lose_power(&mut |_| true);
        MemDisk { disk: Arc::new(Mutex::new(disk)) }
    }

    /// Names of all files.
    #[must_use]
    pub fn files(&self) -> Vec<String> {
        self.disk.lock().names.keys().cloned().collect()
    }

    /// The bytes of a file.
    #[must_use]
    pub fn read(&self, name: &str) -> Option<Vec<u8>> {
        let disk = self.disk.lock();
        disk.files.get(disk.names.get(name)?).map(|content| content.bytes.clone())
    }

    /// Corrupts a file in place.
    ///
    /// # Panics
    /// If there is no such file.
    pub fn damage(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut disk = self.disk.lock();
        let id = *disk.names.get(name).expect("the file to damage must exist");
        let content = disk.files.get_mut(&id).expect("a name belongs to a file");
        change(&mut content.bytes);
        let length = content.bytes.len() as u64;
        content.synced.retain(|sector, old| sector * SECTOR_BYTES + old.len() as u64 <= length);
    }

    /// Locks the disk for one journal; `None` if it is locked already.
    pub(crate) fn try_lock(&self) -> Option<MemFileSystem> {
        let mut disk = self.disk.lock();
        let is_free = !std::mem::replace(&mut disk.is_open, true);
        is_free.then(|| MemFileSystem { disk: self.disk.clone(), boot: disk.boot })
    }
}

/// One journal's exclusive handle to the disk.
pub(crate) struct MemFileSystem {
    disk: Arc<Mutex<Disk>>,
    boot: u64,
}

impl Drop for MemFileSystem {
    fn drop(&mut self) {
        let mut disk = self.disk.lock();
        if disk.boot == self.boot {
            disk.is_open = false;
        }
    }
}

fn missing(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("{name} does not exist"))
}

impl MemFileSystem {
    fn handle(&self, id: FileId) -> Arc<dyn SegmentFile> {
        Arc::new(MemFile { disk: self.disk.clone(), id, boot: self.boot })
    }
}

impl FileSystem for MemFileSystem {
    fn names(&self) -> io::Result<Vec<String>> {
        let disk = self.disk.lock();
        disk.check(self.boot)?;
        Ok(disk.names.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn SegmentFile>> {
        let disk = self.disk.lock();
        disk.check(self.boot)?;
        let id = *disk.names.get(name).ok_or_else(|| missing(name))?;
        Ok(self.handle(id))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn SegmentFile>> {
        let mut disk = self.disk.lock();
        disk.check_write(self.boot)?;
        disk.next_file += 1;
        let id = disk.next_file;
        disk.files.insert(id, Content::default());
        disk.names.insert(name.to_owned(), id);
        disk.record_directory_change();
        Ok(self.handle(id))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut disk = self.disk.lock();
        disk.check_write(self.boot)?;
        let id = disk.names.remove(from).ok_or_else(|| missing(from))?;
        let old = disk.names.insert(to.to_owned(), id);
        assert!(old.is_none(), "{to} must not exist");
        disk.record_directory_change();
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut disk = self.disk.lock();
        disk.check_write(self.boot)?;
        disk.names.remove(name).ok_or_else(|| missing(name))?;
        disk.record_directory_change();
        Ok(())
    }

    fn sync_directory(&self) -> io::Result<()> {
        let mut disk = self.disk.lock();
        disk.check_write(self.boot)?;
        disk.names_unsynced.clear();
        disk.names_synced = disk.names.clone();
        let Disk { files, names, .. } = &mut *disk;
        files.retain(|id, _| names.values().any(|named| named == id));
        Ok(())
    }

    fn path(&self, name: &str) -> String {
        format!("memory/{name}")
    }
}

/// A file of a [`MemFileSystem`].
struct MemFile {
    disk: Arc<Mutex<Disk>>,
    id: FileId,
    boot: u64,
}

impl SegmentFile for MemFile {
    fn length(&self) -> io::Result<u64> {
        let disk = self.disk.lock();
        disk.check(self.boot)?;
        Ok(disk.files.get(&self.id).ok_or_else(|| missing("the file"))?.bytes.len() as u64)
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        let disk = self.disk.lock();
        disk.check(self.boot)?;
        let bytes = &disk.files.get(&self.id).ok_or_else(|| missing("the file"))?.bytes;
        let from = bytes.len().min(offset as usize);
        let count = into.len().min(bytes.len() - from);
        into[..count].copy_from_slice(&bytes[from..from + count]);
        Ok(count)
    }

    fn write_at(&self, offset: u64, parts: &mut [IoSlice<'_>]) -> io::Result<()> {
        let mut disk = self.disk.lock();
        disk.check_write(self.boot)?;
        if disk.failing_writes > 0 {
            disk.failing_writes -= 1;
            return Err(io::Error::other("injected write failure"));
        }
        let content = disk.files.get_mut(&self.id).ok_or_else(|| missing("the file"))?;
        let bytes: u64 = parts.iter().map(|part| part.len() as u64).sum();
        assert!(offset + bytes <= content.bytes.len() as u64, "the journal writes only into preallocated space");
        content.touch(offset, offset + bytes);
        let mut at = offset as usize;
        for part in parts {
            content.bytes[at..at + part.len()].copy_from_slice(part);
            at += part.len();
        }
        Ok(())
    }

    fn preallocate(&self, from: u64, to: u64) -> io::Result<()> {
        let mut disk = self.disk.lock();
        disk.check_write(self.boot)?;
        let used: u64 = disk.files.values().map(|content| content.bytes.len() as u64).sum();
        if disk.capacity_bytes.is_some_and(|capacity| used + (to - from) > capacity) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is full"));
        }
        let content = disk.files.get_mut(&self.id).ok_or_else(|| missing("the file"))?;
        assert_eq!(content.bytes.len() as u64, from, "preallocation continues at the end of the file");
        content.bytes.resize(to as usize, 0);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut disk = self.disk.lock();
        disk.check_write(self.boot)?;
        if disk.failing_syncs > 0 {
            disk.failing_syncs -= 1;
            return Err(io::Error::other("injected sync failure"));
        }
        disk.files.get_mut(&self.id).ok_or_else(|| missing("the file"))?.synced.clear();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(disk: &MemDisk) -> MemFileSystem {
        let fs = disk.try_lock().unwrap();
        let file = fs.create("a").unwrap();
        file.preallocate(0, 2048).unwrap();
        file.sync().unwrap();
        fs.sync_directory().unwrap();
        file.write_at(500, &mut [IoSlice::new(&[1; 20]), IoSlice::new(&[2; 20])]).unwrap();
        fs
    }

    #[test]
    fn each_unsynced_sector_keeps_the_new_bytes_or_the_old() {
        for kept in 0..2 {
            let disk = MemDisk::new();
            let fs = written(&disk);
            let mut candidates = Vec::new();
            disk.lose_power(|unsynced| {
                candidates.push(unsynced.clone());
                *unsynced == UnsyncedChange::Sector { file: "a".into(), sector: kept }
            });
            assert_eq!(candidates.len(), 2);
            let bytes = disk.read("a").unwrap();
            assert_eq!((bytes[500] == 1, bytes[530] == 2), (kept == 0, kept == 1));
            assert!(fs.names().is_err(), "a power loss invalidates open handles");
        }
    }

    #[test]
    fn kill_keeps_writes_but_leaves_them_unsynced() {
        let disk = MemDisk::new();
        let _fs = written(&disk);
        disk.kill();
        assert_eq!(disk.read("a").unwrap()[530], 2);
        disk.lose_power(|_| false);
        assert_eq!(disk.read("a").unwrap()[530], 0);
    }

    #[test]
    fn lost_rename_loses_all_later_ones() {
        let disk = MemDisk::new();
        let fs = written(&disk);
        fs.rename("a", "b").unwrap();
        fs.rename("b", "c").unwrap();
        disk.lose_power(|unsynced| *unsynced == UnsyncedChange::Name { change: 1 });
        assert_eq!(disk.files(), ["a"]);
    }

    #[test]
    fn only_one_journal_can_lock_the_disk() {
        let disk = MemDisk::new();
        let fs = disk.try_lock().unwrap();
        assert!(disk.try_lock().is_none());
        drop(fs);
        assert!(disk.try_lock().is_some());
    }
}
