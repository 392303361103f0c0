//! Picks the rows of one shard as of a time from its files, which it is given newest first.
//!
//! The newest change of a key up to that time decides it. A scan decides all other keys: one that it does not name is
//! absent, and one that it calls unchanged is looked up in the older files by the same rules.
//!
//! **Invariant.** Each key is returned at most once, so rows can be loaded in any order and more than once.

use super::manifest::{DataFile, FileKind};
use kvorum_api::{
    Version,
    proto::{BackupRow, backup_row::Kind},
};
use std::collections::BTreeSet;
use xxhash_rust::xxh3::xxh3_128;

/// Holds keys as their hashes.
pub struct Replay {
    time_ms: u64,
    /// Until the newest scan is passed: the keys that changes have decided.
    decided: BTreeSet<u128>,
    /// After that: the keys that are still looked for.
    wanted: Option<BTreeSet<u128>>,
    /// The keys that the current scan calls unchanged.
    unchanged: BTreeSet<u128>,
}

impl Replay {
    pub fn new(time_ms: u64) -> Self {
        Replay { time_ms, decided: BTreeSet::new(), wanted: None, unchanged: BTreeSet::new() }
    }

    /// The rows of a file that are to be restored.
    pub fn rows_of(&mut self, file: &DataFile, mut rows: Vec<BackupRow>) -> Vec<BackupRow> {
        if file.after_ms >= self.time_ms {
            return Vec::new();
        }
        let is_changes = file.kind == FileKind::Changes;
        if is_changes {
            rows.reverse();
        }
        rows.retain(|row| {
            let key = xxh3_128(&row.key);
            let decides = match &mut self.wanted {
                Some(wanted) => wanted.remove(&key),
                None if is_changes => written_ms(row) <= self.time_ms && self.decided.insert(key),
                None => !self.decided.contains(&key),
            };
            if decides && row.kind == Kind::Unchanged as i32 {
                self.unchanged.insert(key);
            }
            decides && row.kind == Kind::Present as i32
        });
        if file.kind == FileKind::ScanStart {
            self.decided = BTreeSet::new();
            self.wanted = Some(std::mem::take(&mut self.unchanged));
        }
        rows
    }

    /// How many keys were called unchanged and have no row.
    pub fn missing(&self) -> usize {
        self.wanted.as_ref().map_or(0, BTreeSet::len)
    }
}

fn written_ms(row: &BackupRow) -> u64 {
    row.version[..].try_into().map_or(0, |bytes| Version::from_bytes(bytes).stamp.ms())
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::Stamp;

    /// A row is a key and a sign: `a=` is unchanged, `a-5` was deleted at 5, `a+5` was written at 5.
    fn restored(time_ms: u64, files: &[(FileKind, u64, &str)]) -> String {
        let row = |text: &str| {
            let kind = [Kind::Present, Kind::Deleted, Kind::Unchanged]["+-=".find(&text[1..2]).unwrap()];
            let version = Version { stamp: Stamp::from_ms(text[2..].parse().unwrap_or(0)), ..Version::default() };
            let key = text[..1].to_owned().into();
            let version = version.to_bytes().to_vec().into();
            BackupRow { kind: kind.into(), key, version, values: vec![text.to_owned().into()], expires_ms: None }
        };
        let mut replay = Replay::new(time_ms);
        let mut values = Vec::new();
        for &(kind, after_ms, rows) in files.iter().rev() {
            let file = DataFile { path: String::new(), kind, after_ms, rows: 0, bytes: 0, checksum: String::new() };
            let rows = replay.rows_of(&file, rows.split_whitespace().map(row).collect());
            values.extend(rows.iter().map(|row| String::from_utf8_lossy(&row.values[0]).into_owned()));
        }
        assert_eq!(replay.missing(), 0);
        values.sort();
        values.join(" ")
    }

    #[test]
    fn newest_change_up_to_the_time_wins_and_scans_drop_what_they_omit() {
        let files = [
            (FileKind::ScanStart, 0, "a+1 b+1"),
            (FileKind::Scan, 0, "c+1 d+1"),
            (FileKind::Changes, 5, "a+6 b-7 a+8 e+9"),
            (FileKind::ScanStart, 10, "a= c+12"),
            (FileKind::Scan, 10, "e= f+13"),
            (FileKind::Changes, 20, "e-21 b+22"),
            (FileKind::ScanStart, 30, ""),
        ];
        assert_eq!(restored(5, &files), "a+1 b+1 c+1 d+1");
        assert_eq!(restored(7, &files), "a+6 c+1 d+1");
        assert_eq!(restored(10, &files), "a+8 c+1 d+1 e+9");
        assert_eq!(restored(20, &files), "a+8 c+12 e+9 f+13");
        assert_eq!(restored(30, &files), "a+8 b+22 c+12 f+13");
        assert_eq!(restored(40, &files), "");
    }
}
