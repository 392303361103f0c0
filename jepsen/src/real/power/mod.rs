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
    collections::{BTreeMap, BTreeSet},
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
    let mut tree =
        Tree { data: data.to_owned(), held: home.join(HELD), paths: BTreeMap::new(), recreated: BTreeSet::new() };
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
    /// The new inodes of the directories whose removal was undone. In the log, such a number means another directory.
    recreated: BTreeSet<Inode>,
}

impl Tree {
    fn scan(&mut self) -> io::Result<()> {
        // A removed directory that was recreated has a new inode, so keep the entry for its old one.
        self.paths.retain(|_, path| path.is_dir());
        let mut to_visit = vec![self.data.clone()];
        while let Some(path) = to_visit.pop() {
            let Ok(found) = fs::symlink_metadata(&path) else { continue };
            if found.is_dir() {
                to_visit.extend(fs::read_dir(&path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?);
            }
            if !self.recreated.contains(&found.ino()) {
                self.paths.insert(found.ino(), path);
            }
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
                    self.recreated.insert(fs::metadata(&path)?.ino());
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
mod tests {
    use super::*;
    use proptest::prelude::*;
    use rand::SeedableRng as _;

    const FILES: u8 = 4;

    #[test]
    fn recreated_directory_is_not_taken_for_an_earlier_one_with_its_inode() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().to_owned();
        let directory = fs::metadata(&data).unwrap().ino();
        let mut tree = Tree { held: data.join(HELD), data, paths: BTreeMap::new(), recreated: BTreeSet::new() };
        tree.undo(&Record::Removed { directory, name: b"db".into(), file: 1, is_directory: true }).unwrap();
        let reused = fs::metadata(root.path().join("db")).unwrap().ino();
        assert_eq!(tree.path_of(reused, b"x").unwrap(), None);
        assert_eq!(tree.path_of(1, b"x").unwrap(), Some(root.path().join("db/x")));
    }

    #[derive(Clone, Debug)]
    enum FileOp {
        Write { name: u8, offset: u16, bytes: u16, fill: u8 },
        Truncate { name: u8, length: u16 },
        Sync { name: u8 },
        Create { name: u8 },
        Remove { name: u8 },
        Rename { from: u8, to: u8 },
        SyncDirectory,
    }

    fn op() -> impl Strategy<Value = FileOp> {
        let name = || 0..FILES;
        prop_oneof![
            4 => (name(), 0..3000_u16, 1..1500_u16, 1..=255_u8)
                .prop_map(|(name, offset, bytes, fill)| FileOp::Write { name, offset, bytes, fill }),
            1 => (name(), 0..3000_u16).prop_map(|(name, length)| FileOp::Truncate { name, length }),
            2 => name().prop_map(|name| FileOp::Sync { name }),
            2 => name().prop_map(|name| FileOp::Create { name }),
            1 => name().prop_map(|name| FileOp::Remove { name }),
            1 => (name(), name()).prop_map(|(from, to)| FileOp::Rename { from, to }),
            1 => Just(FileOp::SyncDirectory),
        ]
    }

    type Names = BTreeMap<String, usize>;

    /// The fake program and its model of what is synced.
    struct Program {
        data: PathBuf,
        home: PathBuf,
        log: Vec<u8>,
        syncs: u64,
        /// For each file ever created, its versions since its last sync, oldest first.
        contents: Vec<Vec<Vec<u8>>>,
        /// The directory's listings since its last sync, oldest first.
        names: Vec<Names>,
        held: Vec<Inode>,
    }

    impl Program {
        fn new(root: &Path) -> Self {
            let data = root.join("data");
            let home = root.join("shim");
            fs::create_dir(&data).unwrap();
            fs::create_dir_all(home.join(HELD)).unwrap();
            let contents = Vec::new();
            let names = vec![Names::new()];
            let held = Vec::new();
            Program { data, home, log: vec![VERSION], syncs: 0, contents, names, held }
        }

        fn path(&self, name: &str) -> PathBuf {
            self.data.join(name)
        }

        fn inode(&self, name: &str) -> Inode {
            fs::metadata(self.path(name)).unwrap().ino()
        }

        fn directory(&self) -> Inode {
            fs::metadata(&self.data).unwrap().ino()
        }

        fn record(&mut self, record: &Record) {
            record.encode(&mut self.log);
        }

        fn now(&self) -> Names {
            self.names.last().unwrap().clone()
        }

        fn hold(&mut self, name: &str) {
            let file = self.inode(name);
            let held = self.home.join(HELD).join(file.to_string());
            if !held.exists() {
                fs::hard_link(self.path(name), held).unwrap();
            }
            self.held.push(file);
        }

        /// Changes a file's contents and logs the record that `change` returns.
        fn change(&mut self, name: &str, change: impl FnOnce(&mut Vec<u8>) -> Record) {
            let mut content = fs::read(self.path(name)).unwrap();
            let record = change(&mut content);
            self.record(&record);
            let file = OpenOptions::new().write(true).open(self.path(name)).unwrap();
            file.set_len(content.len() as u64).unwrap();
            file.write_all_at(&content, 0).unwrap();
            let object = self.now()[name];
            self.contents[object].push(content);
        }

        fn synced(&mut self, file: Inode) {
            self.syncs += 1;
            let number = self.syncs;
            self.record(&Record::SyncBegun { file, number });
            self.record(&Record::SyncEnded { file, number, is_ok: true });
        }

        fn act(&mut self, op: &FileOp) {
            let text = |name: &u8| format!("f{name}");
            let names = self.now();
            let exists = |name: &u8| names.contains_key(&text(name));
            match op {
                FileOp::Write { name, offset, bytes, fill } if exists(name) => {
                    self.write(&text(name), *offset as usize, (*offset + *bytes) as usize, *fill);
                }
                FileOp::Truncate { name, length } if exists(name) => {
                    let file = self.inode(&text(name));
                    self.change(&text(name), |content| {
                        let old_length = content.len() as u64;
                        let new_length = u64::from(*length);
                        let before = content.get(*length as usize..).unwrap_or_default().to_vec();
                        content.resize(*length as usize, 0);
                        Record::Length { file, old_length, new_length, before }
                    });
                }
                FileOp::Sync { name } if exists(name) => {
                    self.synced(self.inode(&text(name)));
                    let versions = &mut self.contents[names[&text(name)]];
                    versions.drain(..versions.len() - 1);
                }
                FileOp::Create { name } if !exists(name) => self.create(&text(name)),
                FileOp::Remove { name } if exists(name) => self.remove(&text(name)),
                FileOp::Rename { from, to } if from != to && exists(from) => self.rename(&text(from), &text(to)),
                FileOp::SyncDirectory => {
                    self.synced(self.directory());
                    for file in std::mem::take(&mut self.held) {
                        ignore_not_found(fs::remove_file(self.home.join(HELD).join(file.to_string()))).unwrap();
                    }
                    self.names = vec![names];
                }
                _ => {}
            }
        }

        fn write(&mut self, name: &str, from: usize, to: usize, fill: u8) {
            let file = self.inode(name);
            self.change(name, |content| {
                let old_length = content.len();
                let before = content[from.min(old_length)..to.min(old_length)].to_vec();
                content.resize(old_length.max(to), 0);
                content[from..to].fill(fill);
                let offset = from as u64;
                let bytes = (to - from) as u64;
                Record::Write { file, offset, bytes, old_length: old_length as u64, before }
            });
        }

        fn create(&mut self, name: &str) {
            let directory = self.directory();
            let is_directory = false;
            self.record(&Record::Created { directory, name: name.into(), is_directory });
            fs::write(self.path(name), b"").unwrap();
            self.record(&Record::Born { file: self.inode(name) });
            let mut names = self.now();
            names.insert(name.to_owned(), self.contents.len());
            self.contents.push(vec![Vec::new()]);
            self.names.push(names);
        }

        fn remove(&mut self, name: &str) {
            self.hold(name);
            let directory = self.directory();
            let file = self.inode(name);
            let is_directory = false;
            self.record(&Record::Removed { directory, name: name.into(), file, is_directory });
            fs::remove_file(self.path(name)).unwrap();
            let mut names = self.now();
            names.remove(name);
            self.names.push(names);
        }

        fn rename(&mut self, from: &str, to: &str) {
            let mut names = self.now();
            let mut replaced = 0;
            if names.contains_key(to) {
                replaced = self.inode(to);
                self.hold(to);
            }
            let directory = self.directory();
            let file = self.inode(from);
            self.record(&Record::Renamed {
                from: (directory, from.into()),
                to: (directory, to.into()),
                file,
                replaced,
            });
            fs::rename(self.path(from), self.path(to)).unwrap();
            let object = names.remove(from).unwrap();
            names.insert(to.to_owned(), object);
            self.names.push(names);
        }

        fn lose(&self, loses_all: bool, seed: u64) -> LossStats {
            fs::write(self.home.join(LOG), &self.log).unwrap();
            lose(&self.data, &self.home, loses_all, &mut SmallRng::seed_from_u64(seed)).unwrap()
        }

        fn found(&self) -> BTreeMap<String, Vec<u8>> {
            let entries = fs::read_dir(&self.data).unwrap().map(|entry| entry.unwrap());
            let found =
                entries.map(|entry| (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap()));
            found.collect()
        }
    }

    /// Whether the length and every sector of `found` each match some version.
    fn is_of(versions: &[Vec<u8>], found: &[u8]) -> bool {
        let sector = |content: &[u8], number: usize| {
            let mut bytes = content.get(number * 512..).unwrap_or_default().to_vec();
            bytes.truncate(512);
            bytes.resize(512, 0);
            bytes
        };
        let is_known = |number: usize| {
            let here = (found.len() - number * 512).min(512);
            versions.iter().any(|version| sector(version, number)[..here] == found[number * 512..][..here])
        };
        versions.iter().any(|version| version.len() == found.len()) && (0..found.len().div_ceil(512)).all(is_known)
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

        #[test]
        fn synced_data_survives_and_the_rest_is_a_past_version(
            ops in proptest::collection::vec(op(), 1..40), loses_all: bool, seed: u64,
        ) {
            let root = tempfile::tempdir().unwrap();
            let mut program = Program::new(root.path());
            ops.iter().for_each(|op| program.act(op));
            program.lose(loses_all, seed);
            let found = program.found();
            let contents = &program.contents;
            let is_kept = |names: &Names| {
                let are_there = names.keys().eq(found.keys());
                are_there && names.iter().all(|(name, object)| is_of(&contents[*object], &found[name]))
            };
            prop_assert!(program.names.iter().any(is_kept), "{found:?}");
            if loses_all {
                prop_assert!(program.names[0].keys().eq(found.keys()));
                for (name, object) in &program.names[0] {
                    prop_assert_eq!(&found[name], &contents[*object][0]);
                }
            }
            // A second power loss changes nothing.
            let again = lose(&program.data, &program.home, loses_all, &mut SmallRng::seed_from_u64(seed)).unwrap();
            prop_assert_eq!(again, LossStats::default());
            prop_assert_eq!(found, program.found());
        }

    }

    /// `one/a` is synced. Then `one` is removed with its contents, and `two` reuses its inode and is synced.
    #[test]
    fn removed_directory_is_restored_despite_inode_reuse() {
        let root = tempfile::tempdir().unwrap();
        let mut program = Program::new(root.path());
        let [one, two] = ["one", "two"].map(|name| root.path().join("data").join(name));
        fs::create_dir(&two).unwrap();
        fs::write(two.join("x"), b"new").unwrap();
        // Inode reuse cannot be forced, so the log pretends that `one` had the inode of `two`.
        let data = program.directory();
        let number = fs::metadata(&two).unwrap().ino();
        let x = fs::metadata(two.join("x")).unwrap().ino();
        let held = program.home.join(HELD).join("held");
        fs::write(&held, b"old").unwrap();
        let a = fs::metadata(&held).unwrap().ino();
        fs::rename(&held, held.with_file_name(a.to_string())).unwrap();
        let made = |directory, name: &str, is_directory| Record::Created { directory, name: name.into(), is_directory };
        let gone = |directory, name: &str, file, is_directory| {
            let name = name.into();
            Record::Removed { directory, name, file, is_directory }
        };
        let born = |file| Record::Born { file };
        let in_it = |program: &mut Program| program.synced(number);
        [made(data, "one", true), born(number), made(number, "a", false), born(a)]
            .iter()
            .for_each(|r| program.record(r));
        program.synced(a);
        in_it(&mut program);
        program.synced(data);
        let rest = [
            gone(number, "a", a, false),
            gone(data, "one", number, true),
            made(data, "two", true),
            born(number),
            made(number, "x", false),
            born(x),
        ];
        rest.iter().for_each(|record| program.record(record));
        in_it(&mut program);
        program.lose(true, 1);
        assert_eq!(fs::read(one.join("a")).unwrap(), b"old");
        assert!(!two.exists());
    }

    fn one_of_each() -> Vec<Record> {
        let name = b"a".to_vec();
        let directory = 3;
        vec![
            Record::Write { file: 1, offset: 2, bytes: 3, old_length: 4, before: vec![5] },
            Record::Length { file: 1, old_length: 2, new_length: 3, before: vec![] },
            Record::SyncBegun { file: 1, number: 2 },
            Record::SyncEnded { file: 1, number: 2, is_ok: true },
            Record::Created { directory, name: name.clone(), is_directory: false },
            Record::Born { file: 9 },
            Record::Removed { directory, name: name.clone(), file: 9, is_directory: true },
            Record::Renamed { from: (3, name.clone()), to: (4, name.clone()), file: 9, replaced: 0 },
            Record::Linked { directory, name, file: 9 },
        ]
    }

    /// Decoded records re-encode to the same bytes, and truncating a torn record keeps the same records.
    #[test]
    fn fuzz_record_decoding_round_trips_or_fails() {
        let mut valid = Vec::new();
        one_of_each().iter().for_each(|record| record.encode(&mut valid));
        let home = tempfile::tempdir().unwrap();
        bolero::check!().with_iterations(1_000).with_max_len(120).for_each(|input: &[u8]| {
            for bytes in kvorum_storage::mutate::raw_and_mutated(&valid, input) {
                let mut rest = &bytes[..];
                let mut read = Vec::new();
                while let Ok(Some(record)) = Record::decode(&mut rest) {
                    read.push(record);
                }
                let mut written = Vec::new();
                read.iter().for_each(|record| record.encode(&mut written));
                assert_eq!(written, bytes[..bytes.len() - rest.len()]);
                fs::write(home.path().join(LOG), [&[VERSION], &bytes[..]].concat()).unwrap();
                truncate_torn_record(home.path()).unwrap();
                if let Ok(repaired) = read_log(&home.path().join(LOG)) {
                    assert_eq!(repaired, read);
                    assert_eq!(names::renumber_reused_inodes(&repaired).len(), read.len());
                }
            }
        });
    }

    #[test]
    fn decoding_stops_at_an_incomplete_record() {
        let mut log = Vec::new();
        one_of_each().iter().for_each(|record| record.encode(&mut log));
        for cut in 0..log.len() {
            let mut rest = &log[..cut];
            let mut read = Vec::new();
            while let Some(record) = Record::decode(&mut rest).unwrap() {
                read.push(record);
            }
            assert!(one_of_each().starts_with(&read) && read.len() < one_of_each().len());
        }
        assert!(Record::decode(&mut [0, 0, 0, 1, 99].as_slice()).is_err(), "no such kind");
    }

    #[test]
    fn records_appended_after_a_torn_tail_are_readable() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join(LOG);
        truncate_torn_record(home.path()).unwrap();
        assert!(!path.exists(), "a missing log is not created");
        let mut log = vec![VERSION];
        one_of_each().iter().for_each(|record| record.encode(&mut log));
        let later = Record::Born { file: 77 };
        for cut in 0..=log.len() {
            fs::write(&path, &log[..cut]).unwrap();
            truncate_torn_record(home.path()).unwrap();
            let mut next = fs::read(&path).unwrap();
            // As the shim does when it is loaded.
            if next.is_empty() {
                next.push(VERSION);
            }
            later.encode(&mut next);
            fs::write(&path, &next).unwrap();
            let mut read = read_log(&path).unwrap();
            assert_eq!(read.pop().as_ref(), Some(&later), "cut at {cut}");
            assert!(one_of_each().starts_with(&read), "cut at {cut}");
            assert_eq!(read.len() == one_of_each().len(), cut == log.len());
        }
    }

    #[test]
    fn record_format_1_golden_bytes() {
        let fixture =
            [0, 0, 0, 25, 5, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 4, b'd', b'a', b't', b'a'];
        let record = Record::Created { directory: 3, name: b"data".to_vec(), is_directory: true };
        assert_eq!(Record::decode(&mut fixture.as_slice()), Ok(Some(record.clone())));
        let mut written = Vec::new();
        record.encode(&mut written);
        assert_eq!(written, fixture);
    }

    #[test]
    fn log_of_another_version_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        let mut program = Program::new(root.path());
        program.log = vec![VERSION + 1];
        fs::write(program.home.join(LOG), &program.log).unwrap();
        let refused = lose(&program.data, &program.home, true, &mut SmallRng::seed_from_u64(1)).unwrap_err();
        assert!(refused.to_string().contains("not of this build"), "{refused}");
    }
}
