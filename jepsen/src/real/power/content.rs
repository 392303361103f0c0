//! Models the effect of a power loss on one file's contents.
//!
//! Each sector, and the length, keeps its current value or reverts to its value before any write or truncation since
//! the last sync.
//!
//! After a failed sync the kernel marks the affected pages clean, so no later sync covers them unless they are written
//! again. See `Syncs` for overlapping syncs of which one fails.
//!
//! **Invariant.** Data covered by a successful sync is kept, unless a failed sync may have marked it clean first. Every
//! sector ends with a value that it really had.

use super::super::shim::record::{Inode, Record};
use rand::{RngExt as _, rngs::SmallRng};
use std::collections::{BTreeMap, BTreeSet};

/// The unit of atomic writes.
pub const SECTOR_BYTES: u64 = 512;

/// Which unsynced changes survive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Survival {
    Nothing,
    /// Any subset.
    Anything,
    /// A prefix of the changes, and any sectors of the next one.
    Prefix,
}

impl Survival {
    /// Picks a variant uniformly.
    pub fn draw(rng: &mut SmallRng) -> Self {
        match rng.random_range(0..3) {
            0 => Survival::Nothing,
            1 => Survival::Anything,
            _ => Survival::Prefix,
        }
    }
}

/// A write or length change that may be lost.
#[derive(Clone, Debug)]
struct Change {
    /// Its index in the log.
    at: usize,
    offset: u64,
    bytes: u64,
    old_length: u64,
    new_length: u64,
    before: Vec<u8>,
    /// Set after a failed sync: the sectors that may still be lost.
    abandoned: Option<BTreeSet<u64>>,
    /// Whether its length change may be lost too.
    has_length: bool,
}

/// The change that each version precedes. Skips the first version, which is the current one.
fn numbers<V>(versions: &[(usize, V)]) -> Vec<usize> {
    versions.iter().skip(1).map(|(number, _)| *number).collect()
}

impl Change {
    fn sectors(&self) -> BTreeSet<u64> {
        match &self.abandoned {
            Some(sectors) => sectors.clone(),
            None if self.bytes == 0 => BTreeSet::new(),
            None => (self.offset / SECTOR_BYTES..(self.offset + self.bytes).div_ceil(SECTOR_BYTES)).collect(),
        }
    }
}

/// The start and end of every completed sync, as log indexes.
///
/// A sync writes dirty sectors back and marks them clean even if that fails. The error is reported once, to one caller.
/// So if a failed sync F and a successful sync S of one file overlap:
///
/// - F may have taken any sector that was dirty before it *ended*, including those written after it began. These may be
///   lost even if a later sync succeeds, because that sync finds them clean.
/// - If S ends while F is running, S may have skipped sectors that F marked clean, while F's caller got the error. S
///   then guarantees nothing. The order in which they return does not matter: the error goes to the first to check for
///   it.
/// - If S ended before F began, the data it covers is on disk.
/// - Data written after F ended is dirty, and any S that begins later covers it.
///
/// A sync still running at the power loss is assumed not to have failed, because no caller saw an error.
///
/// This is the worst case for two callers that share an open file. A caller with its own open file gets the error too.
struct Syncs(BTreeMap<(Inode, u64), SyncSpan>);

/// One completed sync.
struct SyncSpan {
    begun: usize,
    ended: usize,
    is_ok: bool,
}

/// The effect of a completed sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// Everything before this log index is durable.
    Covered(usize),
    /// Lengths before this log index are durable, since a failed sync cannot affect them; contents may not be.
    LengthsOnly(usize),
    /// The dirty sectors are now marked clean without being durable.
    Failed,
}

impl Syncs {
    fn of(records: &[Record]) -> Self {
        let mut begun = BTreeMap::new();
        let mut spans = BTreeMap::new();
        for (at, record) in records.iter().enumerate() {
            match record {
                Record::SyncBegun { file, number } => {
                    begun.insert((*file, *number), at);
                }
                Record::SyncEnded { file, number, is_ok } => {
                    if let Some(begun) = begun.remove(&(*file, *number)) {
                        spans.insert((*file, *number), SyncSpan { begun, ended: at, is_ok: *is_ok });
                    }
                }
                _ => {}
            }
        }
        Syncs(spans)
    }

    fn outcome(&self, file: Inode, number: u64) -> Option<Outcome> {
        let span = self.0.get(&(file, number))?;
        let mut of_file = self.0.range((file, 0)..=(file, u64::MAX)).map(|(_, other)| other);
        let overlaps_failure = of_file.any(|other| !other.is_ok && (other.begun..other.ended).contains(&span.ended));
        Some(match (span.is_ok, overlaps_failure) {
            (false, _) => Outcome::Failed,
            (true, true) => Outcome::LengthsOnly(span.begun),
            (true, false) => Outcome::Covered(span.begun),
        })
    }
}

/// The changes to one file that may be lost.
#[derive(Clone, Debug, Default)]
pub struct UnsyncedChanges {
    changes: Vec<Change>,
}

/// Computes the unsynced changes of each file from the shim's log.
pub fn unsynced_changes(records: &[Record]) -> BTreeMap<Inode, UnsyncedChanges> {
    let mut by_file: BTreeMap<Inode, UnsyncedChanges> = BTreeMap::new();
    let syncs = Syncs::of(records);
    for (at, record) in records.iter().enumerate() {
        match record {
            Record::Write { file, offset, bytes, old_length, before } => {
                let new_length = (*old_length).max(offset + bytes);
                let range = (*offset, *bytes);
                by_file.entry(*file).or_default().push(at, range, (*old_length, new_length), before);
            }
            Record::Length { file, old_length, new_length, before } => {
                let least = (*old_length).min(*new_length);
                let most = (*old_length).max(*new_length);
                by_file.entry(*file).or_default().push(at, (least, most - least), (*old_length, *new_length), before);
            }
            Record::SyncEnded { file, number, .. } => {
                if let (Some(outcome), Some(changes_of_file)) = (syncs.outcome(*file, *number), by_file.get_mut(file)) {
                    changes_of_file.synced(outcome);
                }
            }
            Record::Born { file } => {
                by_file.remove(file);
            }
            Record::SyncBegun { .. }
            | Record::Created { .. }
            | Record::Removed { .. }
            | Record::Renamed { .. }
            | Record::Linked { .. } => {}
        }
    }
    by_file.retain(|_, changes_of_file| !changes_of_file.changes.is_empty());
    by_file
}

/// A file's state after the power loss.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileAfterLoss {
    pub length: u64,
    /// The reverted sectors, by number.
    pub sectors: BTreeMap<u64, Vec<u8>>,
    /// How many sectors could have been lost.
    pub unsynced_sectors: u64,
}

impl UnsyncedChanges {
    fn push(&mut self, at: usize, (offset, bytes): (u64, u64), (old_length, new_length): (u64, u64), before: &[u8]) {
        let before = before.to_vec();
        self.changes.push(Change {
            at,
            offset,
            bytes,
            old_length,
            new_length,
            before,
            abandoned: None,
            has_length: true,
        });
    }

    /// Applies a completed sync.
    fn synced(&mut self, outcome: Outcome) {
        let (from, overlaps_failure) = match outcome {
            Outcome::Failed => {
                // Every change seen so far was written before this sync ended.
                for change in &mut self.changes {
                    change.abandoned = Some(change.sectors());
                }
                return;
            }
            Outcome::LengthsOnly(from) => (from, true),
            Outcome::Covered(from) => (from, false),
        };
        for change in self.changes.iter_mut().filter(|change| change.at < from) {
            change.has_length = false;
        }
        if overlaps_failure {
            return;
        }
        let covered: Vec<(usize, BTreeSet<u64>)> = self
            .changes
            .iter()
            .filter(|change| change.at < from && change.abandoned.is_none())
            .map(|change| (change.at, change.sectors()))
            .collect();
        for change in self.changes.iter_mut().filter(|change| change.at < from) {
            let at = change.at;
            if let Some(sectors) = &mut change.abandoned {
                let later = covered.iter().filter(|(covering, _)| *covering > at);
                for (_, covered) in later {
                    sectors.retain(|sector| !covered.contains(sector));
                }
            }
        }
        self.changes
            .retain(|change| change.at >= from || change.abandoned.as_ref().is_some_and(|left| !left.is_empty()));
    }

    /// Chooses the state after the power loss, given the file's current contents `now`.
    pub fn lose(&self, now: &[u8], survives: Survival, rng: &mut SmallRng) -> FileAfterLoss {
        let torn = rng.random_range(0..=self.changes.len());
        // Chooses how many of the newest changes revert. For `Prefix`: all after the torn one, and possibly that one
        // too.
        let mut first_lost = |numbers: &[usize]| {
            let keeps_torn: bool = rng.random();
            match survives {
                Survival::Nothing => numbers.len(),
                Survival::Anything => rng.random_range(0..=numbers.len()),
                Survival::Prefix => {
                    numbers.iter().filter(|number| **number > torn || (**number == torn && !keeps_torn)).count()
                }
            }
        };
        let lengths = self.lengths(now.len() as u64);
        let (lost_from, length) = lengths[first_lost(&numbers(&lengths))];
        let versions = self.versions(now);
        let mut sectors = BTreeMap::new();
        for (sector, versions) in &versions {
            let numbers = numbers(versions);
            // A truncated range keeps its old blocks if the truncation is lost, and has only new ones if it survives.
            let truncations = numbers.iter().enumerate().filter(|(_, number)| self.changes[**number].is_truncation());
            let (lost, kept): (Vec<_>, Vec<_>) = truncations.partition(|(_, number)| **number >= lost_from);
            let least = lost.last().map_or(0, |(place, _)| place + 1);
            let most = kept.first().map_or(numbers.len(), |(place, _)| *place);
            let chosen = first_lost(&numbers).clamp(least, most.max(least));
            if chosen > 0 {
                sectors.insert(*sector, versions[chosen].1.clone());
            }
        }
        FileAfterLoss { length, sectors, unsynced_sectors: versions.len() as u64 }
    }

    /// The current length, then the length before each change, newest first.
    fn lengths(&self, now: u64) -> Vec<(usize, u64)> {
        let earlier = self.changes.iter().enumerate().rev();
        let earlier = earlier.filter(|(_, change)| change.has_length && change.old_length != change.new_length);
        std::iter::once((usize::MAX, now)).chain(earlier.map(|(n, change)| (n, change.old_length))).collect()
    }

    /// For each sector that may be lost: its current value, then its value before each change to it, newest first.
    fn versions(&self, now: &[u8]) -> BTreeMap<u64, Vec<(usize, Vec<u8>)>> {
        let most = self.changes.iter().map(|change| (change.offset + change.bytes).max(change.old_length)).max();
        let whole = most.unwrap_or(0).max(now.len() as u64).next_multiple_of(SECTOR_BYTES);
        let mut content = now.to_vec();
        content.resize(whole as usize, 0);
        let mut versions: BTreeMap<u64, Vec<(usize, Vec<u8>)>> = BTreeMap::new();
        for (number, change) in self.changes.iter().enumerate().rev() {
            for sector in change.sectors() {
                let range = (sector * SECTOR_BYTES) as usize..((sector + 1) * SECTOR_BYTES) as usize;
                let after = content[range.clone()].to_vec();
                change.undo(sector, &mut content[range.clone()]);
                if content[range.clone()] != after[..] {
                    let known = versions.entry(sector).or_insert_with(|| vec![(usize::MAX, after)]);
                    known.push((number, content[range].to_vec()));
                }
            }
        }
        versions
    }
}

impl Change {
    fn is_truncation(&self) -> bool {
        self.new_length < self.old_length
    }

    /// Reverts this change in one sector.
    fn undo(&self, sector: u64, content: &mut [u8]) {
        let start = sector * SECTOR_BYTES;
        let from = self.offset.max(start);
        let to = (self.offset + self.bytes).min(start + SECTOR_BYTES);
        for at in from..to {
            let old = self.before.get((at - self.offset) as usize).copied().unwrap_or(0);
            content[(at - start) as usize] = old;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng as _;

    fn write(offset: u64, bytes: u64, old_length: u64, before: &[u8]) -> Record {
        Record::Write { file: 1, offset, bytes, old_length, before: before.to_vec() }
    }

    fn sync(number: u64, is_ok: bool) -> [Record; 2] {
        [Record::SyncBegun { file: 1, number }, Record::SyncEnded { file: 1, number, is_ok }]
    }

    fn lost(records: &[Record], now: &[u8]) -> FileAfterLoss {
        let mut rng = SmallRng::seed_from_u64(1);
        unsynced_changes(records)[&1].lose(now, Survival::Nothing, &mut rng)
    }

    #[test]
    fn write_after_sync_start_is_not_covered() {
        let first = write(0, 512, 0, &[]);
        let second = write(512, 512, 512, &[]);
        let [begun, ended] = sync(7, true);
        let left = lost(&[first.clone(), begun.clone(), second, ended.clone()], &[7; 1024]);
        assert_eq!((left.length, left.sectors), (512, BTreeMap::from([(1, vec![0; 512])])));
        assert!(unsynced_changes(&[first, begun, ended]).is_empty());
    }

    #[test]
    fn later_sync_does_not_cover_pages_of_a_failed_sync() {
        let mut records = vec![write(0, 512, 1024, &[1; 512])];
        records.extend(sync(1, false));
        records.push(write(512, 512, 1024, &[2; 512]));
        records.extend(sync(2, true));
        let left = lost(&records, &[9; 1024]);
        assert_eq!((left.length, left.sectors), (1024, BTreeMap::from([(0, vec![1; 512])])));
        // A new write makes the sector dirty again.
        records.push(write(0, 10, 1024, &[9; 10]));
        records.extend(sync(3, true));
        assert!(unsynced_changes(&records).is_empty());
    }

    #[test]
    fn sync_overlapping_a_failed_sync_covers_nothing() {
        let first = || write(0, 512, 1024, &[1; 512]);
        let [begun, ended] = sync(1, true);
        let [failed_begun, failed_ended] = sync(2, false);
        let later = || write(512, 512, 1024, &[2; 512]);
        let taken = FileAfterLoss { length: 1024, sectors: BTreeMap::from([(0, vec![1; 512])]), unsynced_sectors: 1 };
        // The order of starts and ends does not matter.
        for order in [
            [&begun, &failed_begun, &failed_ended, &ended],
            [&begun, &failed_begun, &ended, &failed_ended],
            [&failed_begun, &begun, &failed_ended, &ended],
            [&failed_begun, &begun, &ended, &failed_ended],
        ] {
            let records: Vec<Record> = std::iter::once(first()).chain(order.into_iter().cloned()).collect();
            assert_eq!(lost(&records, &[9; 1024]), taken, "{order:?}");
        }
        // The successful sync ended before the failed one began.
        let [succeeded, failed] = [[begun.clone(), ended.clone()], [failed_begun.clone(), failed_ended.clone()]];
        let records: Vec<Record> = std::iter::once(first()).chain(succeeded).chain(failed).collect();
        assert!(unsynced_changes(&records).is_empty());
        // A write during the failing sync may be lost too.
        let records = [failed_begun, first(), failed_ended, later(), begun, ended];
        assert_eq!(lost(&records, &[9; 1024]), taken);
    }

    #[test]
    fn lost_truncation_restores_the_tail() {
        let cut = Record::Length { file: 1, old_length: 700, new_length: 100, before: vec![5; 600] };
        let left = lost(&[cut], &[4; 100]);
        assert_eq!(left.length, 700);
        assert_eq!((left.sectors[&0][99], left.sectors[&0][100], left.sectors[&1][187]), (4, 5, 5));
    }
}

#[cfg(test)]
#[path = "kernel_tests.rs"]
mod kernel_tests;
