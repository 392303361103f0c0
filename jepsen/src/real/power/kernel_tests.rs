//! Property test of the model of overlapping syncs against a miniature page cache.
//!
//! A write dirties a sector. A running sync may write it back at any time, which marks it clean; it reaches the disk
//! only if that sync succeeds.

use super::*;
use proptest::prelude::*;
use rand::SeedableRng as _;

const SECTORS: u64 = 3;
const SYNCS: usize = 3;

#[derive(Clone, Debug)]
enum Step {
    Write(u64),
    /// Starts this sync, which will succeed or fail as given, or ends it if it is running.
    Sync(usize, bool),
    /// This sync, if running, writes one sector back.
    WriteBack(usize, u64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => (0..SECTORS).prop_map(Step::Write),
        4 => (0..SYNCS, prop::bool::weighted(0.6)).prop_map(|(sync, is_ok)| Step::Sync(sync, is_ok)),
        4 => (0..SYNCS, 0..SECTORS).prop_map(|(sync, sector)| Step::WriteBack(sync, sector)),
    ]
}

#[derive(Clone, Copy)]
struct RunningSync {
    number: u64,
    begun: usize,
    is_ok: bool,
}

/// A page cache and a disk. Each sector is filled with one byte: the number of its last write.
#[derive(Default)]
struct Kernel {
    log: Vec<Record>,
    cache: [u8; SECTORS as usize],
    disk: [u8; SECTORS as usize],
    is_dirty: [bool; SECTORS as usize],
    syncs: [Option<RunningSync>; SYNCS],
    ended: Vec<(RunningSync, usize)>,
    /// Log indexes of the writes to each sector.
    writes: [Vec<usize>; SECTORS as usize],
    number: u64,
}

impl Kernel {
    fn act(&mut self, step: &Step) {
        match *step {
            Step::Write(sector) => {
                let place = sector as usize;
                let before = vec![self.cache[place]; SECTOR_BYTES as usize];
                let offset = sector * SECTOR_BYTES;
                let old_length = SECTORS * SECTOR_BYTES;
                self.writes[place].push(self.log.len());
                self.log.push(Record::Write { file: 1, offset, bytes: SECTOR_BYTES, old_length, before });
                self.number += 1;
                self.cache[place] = self.number as u8;
                self.is_dirty[place] = true;
            }
            Step::WriteBack(sync, sector) => {
                if let Some(sync) = self.syncs[sync] {
                    self.write_back(sync, sector as usize);
                }
            }
            Step::Sync(place, is_ok) => match self.syncs[place].take() {
                None => {
                    self.number += 1;
                    self.syncs[place] = Some(RunningSync { number: self.number, begun: self.log.len(), is_ok });
                    self.log.push(Record::SyncBegun { file: 1, number: self.number });
                }
                Some(sync) => self.end(sync),
            },
        }
    }

    fn write_back(&mut self, sync: RunningSync, sector: usize) {
        if self.is_dirty[sector] {
            self.is_dirty[sector] = false;
            if sync.is_ok {
                self.disk[sector] = self.cache[sector];
            }
        }
    }

    /// Ends a sync. A successful one first writes back all dirty sectors; a failing one stops where it is.
    fn end(&mut self, sync: RunningSync) {
        if sync.is_ok {
            (0..SECTORS as usize).for_each(|sector| self.write_back(sync, sector));
        }
        self.ended.push((sync, self.log.len()));
        self.log.push(Record::SyncEnded { file: 1, number: sync.number, is_ok: sync.is_ok });
    }

    /// Whether a successful sync began after the sector's last write, and every failed sync ended before that write or
    /// began after that success.
    fn is_durable(&self, sector: usize) -> bool {
        let Some(written) = self.writes[sector].last() else { return true };
        let failed = |success_ended: usize| {
            let mut failed = self.ended.iter().filter(|(sync, _)| !sync.is_ok);
            failed.any(|(sync, ended)| ended > written && sync.begun < success_ended)
        };
        self.ended.iter().any(|(sync, ended)| sync.is_ok && sync.begun > *written && !failed(*ended))
    }

    fn now(&self) -> Vec<u8> {
        self.cache.iter().flat_map(|byte| [*byte; SECTOR_BYTES as usize]).collect()
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, ..ProptestConfig::default() })]

    /// The model never loses durable data, and its possible outcomes include the real disk contents.
    #[test]
    fn model_matches_page_cache_for_overlapping_syncs(
        steps in proptest::collection::vec(step(), 1..30), seed: u64,
    ) {
        let mut kernel = Kernel::default();
        steps.iter().for_each(|step| kernel.act(step));
        // The model assumes that a sync still running at the power loss has not failed, so end the failing ones first.
        let syncs = kernel.syncs.iter_mut();
        let failing: Vec<RunningSync> = syncs.filter_map(|sync| sync.take_if(|sync| !sync.is_ok)).collect();
        failing.into_iter().for_each(|sync| kernel.end(sync));
        let now = kernel.now();
        let changes = unsynced_changes(&kernel.log).remove(&1).unwrap_or_default();
        let versions = changes.versions(&now);
        for sector in 0..SECTORS as usize {
            let possible: Vec<u8> = match versions.get(&(sector as u64)) {
                None => vec![kernel.cache[sector]],
                Some(versions) => versions.iter().map(|(_, bytes)| bytes[0]).collect(),
            };
            prop_assert!(possible.contains(&kernel.disk[sector]), "{sector}: {possible:?}, {:?}", kernel.disk);
            if kernel.is_durable(sector) {
                prop_assert_eq!(possible, vec![kernel.cache[sector]], "sector {} was promised", sector);
            }
        }
        let mut rng = SmallRng::seed_from_u64(seed);
        for survives in [Survival::Nothing, Survival::Anything, Survival::Prefix] {
            for (sector, bytes) in changes.lose(&now, survives, &mut rng).sectors {
                prop_assert!(!kernel.is_durable(sector as usize), "{sector} {:?}", bytes[0]);
            }
        }
    }
}
