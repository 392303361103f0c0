//! Picks the rows and pages of one shard as of a time from its files, which it is given newest first.
//!
//! The newest change of a key up to that time decides it. A scan decides all other keys: one that it does not name is
//! absent, and one that it calls unchanged is looked up in the older files by the same rules.
//!
//! **Invariant.** Each key and each page is returned at most once, so they can be loaded more than once, and in any
//! order that has a collection's row before its pages.

use super::{
    destination::Destination,
    manifest::{DataFile, FileKind, ShardFiles},
    pages::{CollectionError, PagePicker},
};
use crate::output::escaped;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kvorum_api::{
    Version,
    collection::Descriptor,
    proto::{BackupRecord, backup_record::Kind},
};
use std::collections::BTreeSet;
use xxhash_rust::xxh3::xxh3_128;

/// Reads the files of a shard, newest first, and gives `take` the records of each that are to be restored. Returns how
/// many keys were called unchanged and have no row. Fails with a `Damage` if a collection lacks pages.
pub async fn read<F: Future<Output = anyhow::Result<()>>>(
    destination: &Destination,
    shard: &ShardFiles<'_>,
    time_ms: u64,
    mut take: impl FnMut(Vec<BackupRecord>) -> F,
) -> anyhow::Result<usize> {
    let files = &shard.files;
    let mut replay = Replay::new(time_ms);
    let mut contents = stream::iter(files).map(|file| destination.get_records(file)).buffered(2);
    for file in files {
        let Some(mut records) = contents.try_next().await? else { break };
        records.retain(|record| shard.holds(&record.key));
        let records = replay.records_of(file, records).map_err(|error| destination.damage(&file.path, error))?;
        take(records).await?;
    }
    let oldest = files.last().map_or("", |file| &file.path);
    Ok(replay.finish().map_err(|error| destination.damage(oldest, error))?)
}

/// Holds keys as their hashes.
struct Replay {
    time_ms: u64,
    /// Until the newest scan is passed: the keys that changes have decided.
    decided: BTreeSet<u128>,
    /// After that: the keys that are still looked for.
    wanted: Option<BTreeSet<u128>>,
    /// The keys that the current scan calls unchanged.
    unchanged: BTreeSet<u128>,
    pages: PagePicker,
}

impl Replay {
    fn new(time_ms: u64) -> Self {
        let pages = PagePicker::default();
        Replay { time_ms, decided: BTreeSet::new(), wanted: None, unchanged: BTreeSet::new(), pages }
    }

    /// The records of a file that are to be restored.
    fn records_of(
        &mut self,
        file: &DataFile,
        mut records: Vec<BackupRecord>,
    ) -> Result<Vec<BackupRecord>, CollectionError> {
        if file.after_ms >= self.time_ms {
            return Ok(Vec::new());
        }
        // Other scans keep their order, in which the checkpoint of an older kvctl counts.
        if file.kind == FileKind::Changes || file.has_collections {
            records.reverse();
        }
        self.pages.begin_file(file);
        let mut picked = Vec::with_capacity(records.len());
        for record in records {
            if self.pick(file, &record)? {
                picked.push(record);
            }
        }
        if file.kind == FileKind::ScanStart {
            self.decided = BTreeSet::new();
            self.wanted = Some(std::mem::take(&mut self.unchanged));
            self.pages.end_scan()?;
        }
        Ok(picked)
    }

    fn pick(&mut self, file: &DataFile, record: &BackupRecord) -> Result<bool, CollectionError> {
        if file.kind == FileKind::Changes && self.wanted.is_none() && written_ms(record) > self.time_ms {
            return Ok(false);
        }
        let key = xxh3_128(&record.key);
        match record.kind() {
            Kind::Present => return Ok(self.decide(key, file)),
            Kind::Collection if self.decide(key, file) => return self.pick_collection(key, file, record),
            Kind::Page => return Ok(self.pages.pick(key, record, file)),
            Kind::RemovedPages => self.pages.note_removed(key, record),
            Kind::Unchanged => {
                self.pages.note_unchanged(key);
                if self.decide(key, file) {
                    self.unchanged.insert(key);
                }
            }
            Kind::Deleted => {
                self.decide(key, file);
            }
            Kind::Collection => {}
        }
        Ok(false)
    }

    /// Whether this is the newest record of the key's row.
    fn decide(&mut self, key: u128, file: &DataFile) -> bool {
        match &mut self.wanted {
            Some(wanted) => wanted.remove(&key),
            None if file.kind == FileKind::Changes => self.decided.insert(key),
            None => !self.decided.contains(&key),
        }
    }

    fn pick_collection(&mut self, key: u128, file: &DataFile, row: &BackupRecord) -> Result<bool, CollectionError> {
        let descriptor = Descriptor::decode(row.collection.clone());
        let descriptor = descriptor.ok_or_else(|| CollectionError::Descriptor(escaped(&row.key)))?;
        if row.expires_ms.is_some_and(|expires_ms| expires_ms <= self.time_ms) {
            return Ok(false);
        }
        if let Some(paging) = &descriptor.paging {
            self.pages.open(key, row, paging, file)?;
        }
        Ok(true)
    }

    /// How many keys were called unchanged and have no row.
    fn finish(self) -> Result<usize, CollectionError> {
        self.pages.finish()?;
        Ok(self.wanted.as_ref().map_or(0, BTreeSet::len))
    }
}

fn written_ms(row: &BackupRecord) -> u64 {
    row.version[..].try_into().map_or(0, |bytes| Version::from_bytes(bytes).stamp.ms())
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{
        Stamp,
        collection::{self, Paging},
    };

    /// A record is a key, a sign and a time: `a=` is unchanged, `a-5` was deleted at 5, `a+5` was written at 5.
    /// Of generation 1, `a*5,1,2` is a row with two pages, `a>5,1,2` adds page 2, and `a<5,1,2` removes it.
    fn record(text: &str) -> BackupRecord {
        let kinds = [Kind::Present, Kind::Deleted, Kind::Unchanged, Kind::Collection, Kind::Page, Kind::RemovedPages];
        let kind = kinds["+-=*><".find(&text[1..2]).expect("a sign")];
        let number = |at: usize| text[2..].split(',').nth(at).and_then(|it| it.parse::<u64>().ok()).unwrap_or(0);
        let version = Version { stamp: Stamp::from_ms(number(0)), ..Version::default() };
        let paging = Paging { generation: number(1), page_bytes: number(2) * 7, root: "root".into() };
        BackupRecord {
            kind: kind.into(),
            key: text[..1].to_owned().into(),
            version: version.to_bytes().to_vec().into(),
            values: vec![text.to_owned().into()],
            collection: Descriptor { kind: collection::Kind::List, count: 1, paging: Some(paging) }.encode(),
            generation: number(1),
            page: number(2),
            removed: vec![number(2)],
            ..BackupRecord::default()
        }
    }

    fn replayed(time_ms: u64, files: &[(FileKind, u64, &str)]) -> Result<String, CollectionError> {
        let mut replay = Replay::new(time_ms);
        let mut values = Vec::new();
        for &(kind, after_ms, text) in files.iter().rev() {
            let path = String::new();
            let has_collections = text.contains(['*', '>', '<']);
            let file = DataFile {
                path,
                kind,
                after_ms,
                rows: 0,
                bytes: 0,
                checksum: String::new(),
                has_collections,
                has_streams: false,
            };
            let records = replay.records_of(&file, text.split_whitespace().map(record).collect())?;
            values.extend(records.iter().map(|record| String::from_utf8_lossy(&record.values[0]).into_owned()));
        }
        assert_eq!(replay.finish()?, 0);
        values.sort();
        Ok(values.join(" "))
    }

    fn restored(time_ms: u64, files: &[(FileKind, u64, &str)]) -> String {
        replayed(time_ms, files).expect("the collections are whole")
    }

    #[test]
    fn collection_gets_the_pages_that_its_generation_had_at_the_time() {
        let files = [
            (FileKind::ScanStart, 0, "a>1,1,1 a>1,1,2 a*1,1,2 b>1,1,1"),
            (FileKind::Scan, 0, "b*1,1,1 c>1,1,1 c*1,1,1"),
            (FileKind::Changes, 2, "a>3,1,3 a<3,1,1 a*3,1,2 b>4,2,1 b*4,2,1 c+4"),
            (FileKind::ScanStart, 5, "a= b= c="),
            (FileKind::Changes, 6, "a>7,1,4 a<7,1,3 a*7,1,2 b-7"),
        ];
        assert_eq!(restored(2, &files), "a*1,1,2 a>1,1,1 a>1,1,2 b*1,1,1 b>1,1,1 c*1,1,1 c>1,1,1");
        assert_eq!(restored(3, &files), "a*3,1,2 a>1,1,2 a>3,1,3 b*1,1,1 b>1,1,1 c*1,1,1 c>1,1,1");
        assert_eq!(restored(6, &files), "a*3,1,2 a>1,1,2 a>3,1,3 b*4,2,1 b>4,2,1 c+4");
        assert_eq!(restored(7, &files), "a*7,1,2 a>1,1,2 a>7,1,4 c+4");
    }

    #[test]
    fn scan_that_overlaps_changes_gives_no_page_twice_and_no_removed_one() {
        let files = [
            (FileKind::ScanStart, 0, "a>1,1,1 a>2,1,2 a>2,1,3 a*2,1,3"),
            (FileKind::Changes, 0, "a>2,1,2 a>2,1,3 a*2,1,3"),
            (FileKind::Changes, 3, "a<4,1,2 a*4,1,2"),
        ];
        assert_eq!(restored(4, &files), "a*4,1,2 a>1,1,1 a>2,1,3");
    }

    #[test]
    fn page_that_only_an_older_scan_has_does_not_replace_a_missing_one() {
        let files = [(FileKind::ScanStart, 0, "a>1,1,1 a*1,1,1"), (FileKind::ScanStart, 2, "a>3,1,2 a*3,1,2")];
        assert_eq!(replayed(4, &files), Err(CollectionError::Pages { key: "a".into(), found: 7, expected: 14 }));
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
