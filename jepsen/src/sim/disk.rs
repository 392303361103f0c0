//! # Disk: what one machine keeps, and how it fails
//!
//! ```text
//!   node ──▶ journal ──▶ sectors          power lost ──▶ every unsynced sector keeps its new bytes or falls back
//!        └─▶ engine  ──▶ what is flushed              ──▶ everything else is gone
//!
//!   also: power that fails at the n-th durable step, a failing sync, write or flush, no room, rot
//! ```
//!
//! Rot is told from what was there before: a journal that opens all the same must say what the sound one says, one
//! that refuses is repaired by hand, as an operator would from a copy.
//!
//! **Invariant.** What a life was told is durable survives every crash; what it was not told may, or may not.
//!
//! **Deliberately absent.** Rot in the engine: its files carry the checksums of RocksDB, which stands elsewhere.

use super::{chance::SimRng, journal::SlowJournal, network::Boot};
use kvorum_api::{GroupId, ReplicaId, ShardId, StartCount};
use kvorum_storage::{
    CpShard, Engine, Journal as _, StorageError,
    engine::{self, Buffer, BufferOptions},
    journal::{self, BatchNumber, GroupState, JournalOptions, LogRecord, MemJournal},
    merging::{ApShard, ApShardSpec},
    shard::{Applied, ShardSpec},
};
use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

/// Where a failure is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskOp {
    /// A write of the journal.
    JournalWrite,
    /// A sync of the journal.
    JournalSync,
    /// A flush or an ingestion of the engine.
    EngineFlush,
}

/// Whose durable steps are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Store {
    /// The journal's writing operations.
    Journal,
    /// Flushes, ingestions and stages of the engine.
    Engine,
    /// The same, from the beginning of the next installation of a snapshot.
    Installation,
}

/// The disk of one machine.
pub struct SimDisk {
    engine: engine::mem::MemDisk,
    journal: journal::MemDisk,
    options: JournalOptions,
    /// How often a node was started on it; synced before the node serves.
    starts: u64,
    sync_ms: Arc<AtomicU64>,
    /// The last batch that an earlier life was told is durable.
    last_durable: BatchNumber,
    /// Whether something of it was made to fail in this life: a node on it may say so.
    has_failed: Arc<AtomicBool>,
    /// Whether there is room for nothing more.
    is_full: Arc<AtomicBool>,
    /// The journal as it was before it rotted.
    intact: Option<journal::MemDisk>,
    /// After how many operations of the journal the power fails in the next start, and of the engine from then on.
    fails_in_start: Option<u64>,
    fails_from_start: Option<u64>,
}

/// What a new life finds.
pub struct OpenedDisk {
    /// The engine as it was flushed.
    pub engine: Arc<dyn Engine>,
    /// The journal as it was synced, at least.
    pub journal: Arc<SlowJournal>,
    /// Which life this is.
    pub start: StartCount,
    /// What is worth telling.
    pub events: Vec<String>,
    /// What should never be found on a disk.
    pub violations: Vec<String>,
}

impl SimDisk {
    /// An empty disk that syncs in a millisecond.
    pub fn new(options: JournalOptions) -> Self {
        SimDisk {
            engine: engine::mem::MemDisk::new(),
            journal: journal::MemDisk::new(),
            options,
            starts: 0,
            sync_ms: Arc::new(AtomicU64::new(1)),
            last_durable: BatchNumber(0),
            has_failed: Arc::default(),
            is_full: Arc::default(),
            intact: None,
            fails_in_start: None,
            fails_from_start: None,
        }
    }

    /// A copy of what is on it now, as somebody makes one while the machine runs.
    pub fn image(&self) -> SimDisk {
        SimDisk {
            engine: self.engine.duplicate(),
            journal: uncapped_copy(&self.journal),
            starts: self.starts,
            last_durable: self.last_durable,
            intact: self.intact.as_ref().map(journal::MemDisk::image),
            ..SimDisk::new(self.options.clone())
        }
    }

    /// The last life that began on it.
    pub fn start(&self) -> StartCount {
        StartCount(self.starts)
    }

    /// Everything on it is gone.
    pub fn wipe(&mut self) {
        *self = SimDisk::new(self.options.clone());
    }

    /// From now on a sync takes this long.
    pub fn set_sync_ms(&self, sync_ms: u64) {
        self.sync_ms.store(sync_ms, Ordering::SeqCst);
    }

    /// The power fails after this many durable operations; of a machine that is down, in its next start.
    pub fn fail_power_after(&mut self, store: Store, operations: u64, is_running: bool) {
        match store {
            Store::Installation => self.engine.fail_in_installation(operations),
            Store::Journal if !is_running => self.fails_in_start = Some(operations),
            Store::Engine if !is_running => self.fails_from_start = Some(operations),
            Store::Journal => self.journal.fail_after_operations(operations),
            Store::Engine => self.engine.fail_after_operations(operations),
        }
    }

    /// The power lasts.
    pub fn cancel_power_failure(&mut self) {
        (self.fails_in_start, self.fails_from_start) = (None, None);
        self.journal.cancel_power_loss();
        self.engine.cancel_power_loss();
    }

    /// Whether the power has failed by itself.
    pub fn is_out_of_power(&self) -> bool {
        self.journal.is_out_of_power() || self.engine.is_out_of_power()
    }

    /// The next operation of this kind fails.
    pub fn fail_next(&mut self, part: DiskOp) {
        self.has_failed.store(true, Ordering::SeqCst);
        match part {
            DiskOp::JournalWrite => self.journal.fail_next_write(),
            DiskOp::JournalSync => self.journal.fail_next_sync(),
            DiskOp::EngineFlush => self.engine.fail_next_flush(StorageError::Engine("a simulated failure".to_owned())),
        }
    }

    /// Whether something was made to fail in this life.
    pub fn has_failed(&self) -> bool {
        self.failure_probe()()
    }

    /// The same question, for who cannot hold the disk.
    pub fn failure_probe(&self) -> impl Fn() -> bool + Send + 'static {
        let (has_failed, journal, engine) = (Arc::clone(&self.has_failed), self.journal.clone(), self.engine.clone());
        move || has_failed.load(Ordering::SeqCst) || journal.is_out_of_power() || engine.is_out_of_power()
    }

    /// Whether there is room for nothing more.
    pub fn is_full(&self) -> bool {
        self.full_probe()()
    }

    /// The same question, for who cannot hold the disk.
    pub fn full_probe(&self) -> impl Fn() -> bool + Send + 'static {
        let is_full = Arc::clone(&self.is_full);
        move || is_full.load(Ordering::SeqCst)
    }

    /// There is room for nothing more, or for everything.
    pub fn set_full(&mut self, is_full: bool) {
        self.is_full.store(is_full, Ordering::SeqCst);
        self.journal.set_capacity_bytes(is_full.then(|| self.journal.used_bytes()));
    }

    /// Flips bits of the journal of a machine that is down. Says where.
    pub fn corrupt_journal(&mut self, rng: &mut SimRng) -> Option<String> {
        let files = self.journal.files();
        let name = files.get(rng.within(0..files.len().max(1) as u64) as usize)?;
        let bytes = self.journal.read(name)?;
        // Bytes that nobody has written yet say nothing.
        let written: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
        let at = *written.get(rng.within(0..written.len().max(1) as u64) as usize)?;
        let flipped = 1u8 << rng.within(0..8);
        if self.intact.is_none() {
            self.intact = Some(self.journal.image());
        }
        self.journal.damage(name, |bytes| bytes[at] ^= flipped);
        Some(format!("{name} rots at byte {at}"))
    }

    /// Begins a new life on what survived. `shards`: every shard that ever was. `is_on_map`: whether the newest map
    /// knows this replica of it, or without one, any here.
    ///
    /// # Errors
    /// What is found on the disk cannot be read. An honest node never sees this.
    pub fn open(
        &mut self,
        shards: &[ShardSpec],
        is_on_map: &dyn Fn(ShardId, Option<ReplicaId>) -> bool,
        boot: Boot,
        (seed, now_ms): (u64, u64),
    ) -> Result<OpenedDisk, StorageError> {
        self.starts = StartCount(self.starts).next(now_ms).0;
        self.has_failed.store(false, Ordering::SeqCst);
        let (mut events, mut violations) = (Vec::new(), Vec::new());
        // With layers of any size, from one for every batch to one that never fills.
        let options =
            BufferOptions { memtable_bytes: (seed % 6) as usize * 3_000, row_bytes: (seed % 2) as usize * 20_000 };
        let engine: Arc<dyn Engine> = Arc::new(Buffer::inline(self.engine.open(), options));
        if let Some(operations) = self.fails_from_start.take() {
            self.engine.fail_after_operations(operations);
        }
        let (mut applied_by_shard, mut leaderless) = (Vec::new(), Vec::new());
        for spec in shards {
            if let Some(spec) = ApShardSpec::stored(&*engine, spec.shard)? {
                leaderless.push(ApShard::open(engine.clone(), spec)?);
                continue;
            }
            applied_by_shard.push((spec.shard, CpShard::open(engine.clone(), *spec)?.state().applied));
        }
        let resume_above = applied_by_shard.iter().map(|(_, applied)| applied.batch).max().unwrap_or_default();
        let options = JournalOptions { resume_above, ..self.options.clone() };
        if let Some(intact) = self.intact.take() {
            match self.check_corruption(&intact, &options)? {
                CorruptionOutcome::Harmless => events.push("the rot is harmless".to_owned()),
                CorruptionOutcome::Repaired(why) => events.push(format!("the journal is put back: {why}")),
                CorruptionOutcome::Undetected(what) => violations.push(format!("rot was not seen: {what}")),
            }
        }
        let journal = self.open_journal(&options, seed, &mut events)?;
        let synced = journal.status().last_synced;
        if synced < self.last_durable {
            violations.push(format!(
                "batch {} was told to be durable, and the journal ends at {}",
                self.last_durable.0, synced.0
            ));
        }
        for (shard, applied) in applied_by_shard {
            let group = journal.group(GroupId::from(shard));
            // What went is erased before its log is forgotten, and power may be lost in between.
            let found = match is_on_map(shard, group.replica.map(ReplicaId)) {
                true => check_cp_recovery(&group, &applied),
                false => check_dropped_shard(&group, &applied),
            };
            violations.extend(found.map(|what| format!("shard {shard}: {what}")));
        }
        for rows in leaderless {
            let shard = rows.spec().shard;
            let found = check_ap_recovery(&journal.group(shard.into()), rows.merged(), rows.flushed()?);
            violations.extend(found.map(|what| format!("shard {shard}, which has no leader: {what}")));
        }
        let journal = Arc::new(SlowJournal::new(journal, boot, Arc::clone(&self.sync_ms)));
        Ok(OpenedDisk { engine, journal, start: StartCount(self.starts), events, violations })
    }

    /// Power may be lost while a journal recovers; then it recovers once more.
    fn open_journal(
        &mut self,
        options: &JournalOptions,
        seed: u64,
        events: &mut Vec<String>,
    ) -> Result<Arc<MemJournal>, StorageError> {
        if let Some(operations) = self.fails_in_start.take() {
            self.journal.fail_after_operations(operations);
            let opened = MemJournal::open_stepped(self.journal.clone(), options.clone());
            events.push(format!("power fails while the journal recovers: {:?}", opened.err()));
            self.tear_unsynced(&mut SimRng::new(seed, "sectors of a start"));
        }
        MemJournal::open_stepped(self.journal.clone(), options.clone())
    }

    /// Compares what a journal that has rotted says with what the sound one says.
    fn check_corruption(
        &mut self,
        intact: &journal::MemDisk,
        options: &JournalOptions,
    ) -> Result<CorruptionOutcome, StorageError> {
        // What a journal says has nothing to do with whether there is room for more.
        let expected = MemJournal::open_stepped(uncapped_copy(intact), options.clone())?;
        let corrupted = MemJournal::open_stepped(uncapped_copy(&self.journal), options.clone());
        let outcome = match corrupted {
            Err(error @ StorageError::Corrupt { .. }) => CorruptionOutcome::Repaired(error.to_string()),
            Err(other) => return Ok(CorruptionOutcome::Undetected(format!("it is answered with {other}"))),
            Ok(corrupted) if journal_contents(&corrupted)? == journal_contents(&expected)? => {
                match corrupted.last_synced() {
                    // Peers would take it for an older copy (rule J7): the number that a start counts on from is gone.
                    synced if synced < self.last_durable => {
                        CorruptionOutcome::Repaired(format!("it counts its batches from {}", synced.0))
                    }
                    _ => CorruptionOutcome::Harmless,
                }
            }
            Ok(corrupted) => {
                // Entries and marks alike: what counts is the batch that held them.
                let kept = journal::contents(&corrupted.disk().image())?;
                let held = journal::contents(&expected.disk().image())?;
                let mut lost = held.into_iter().filter(|(batch, records)| kept.get(batch) != Some(records));
                match lost.next() {
                    // Rule J1: rot inside the very last batch that was synced looks like a torn tail.
                    Some((batch, groups)) if batch < self.last_durable => CorruptionOutcome::Undetected(format!(
                        "batch {} is gone with what it held of groups {groups:?}, of {} that were told to be durable",
                        batch.0, self.last_durable.0
                    )),
                    Some((batch, _)) => CorruptionOutcome::Repaired(format!("it was cut in batch {}", batch.0)),
                    None => CorruptionOutcome::Undetected("no batch is gone, and it says something else".to_owned()),
                }
            }
        };
        if !matches!(outcome, CorruptionOutcome::Harmless) {
            self.journal = uncapped_copy(intact);
            self.set_full(self.is_full());
        }
        Ok(outcome)
    }

    /// The machine crashes. Sometimes only the process does, sometimes nothing that was not synced survives, mostly
    /// some sectors do and some do not. `told`: the last batch that the life was told is durable.
    pub fn lose_power(&mut self, seed: u64, last_durable: BatchNumber) {
        self.last_durable = self.last_durable.max(last_durable);
        self.engine.lose_power();
        self.tear_unsynced(&mut SimRng::new(seed, "sectors"));
    }

    fn tear_unsynced(&self, rng: &mut SimRng) {
        match rng.within(0..4) {
            0 => self.journal.kill(),
            1 => self.journal.lose_power(|_| false),
            _ => self.journal.lose_power(|_| rng.hits(500)),
        }
    }
}

/// A copy of a disk, with room for more.
fn uncapped_copy(disk: &journal::MemDisk) -> journal::MemDisk {
    let copy = disk.image();
    copy.set_capacity_bytes(None);
    copy
}

/// Everything that a journal says of its groups: marks, bounds, and every entry.
fn journal_contents(journal: &MemJournal) -> Result<Vec<(GroupId, GroupState, Vec<LogRecord>)>, StorageError> {
    let of_group = |group| {
        let state = journal.group(group);
        let range = state.entries.map_or(0..0, |(first, last)| first..last + 1);
        let entries = if range.is_empty() { Vec::new() } else { journal.entries(group, range, usize::MAX)? };
        Ok((group, state, entries))
    };
    journal.groups().into_iter().map(of_group).collect()
}

/// What became of rot.
enum CorruptionOutcome {
    /// Nothing that counts was there.
    Harmless,
    /// The journal refused, or cut no more than its last batch; the sound one is back.
    Repaired(String),
    /// It was believed. The sound one is back.
    Undetected(String),
}

/// What journal and engine must agree on after any crash (rules J2, S2), unless an installation is to be repeated.
fn check_cp_recovery(journal: &GroupState, applied: &Applied) -> Option<String> {
    if journal.installing.is_some() {
        return None;
    }
    let applied = applied.position.map_or(0, |position| position.index);
    let purged = journal.purged.as_ref().map_or(0, |(index, _)| *index);
    let last = journal.entries.map_or(purged, |(_, last)| last);
    if purged > applied {
        return Some(format!("the log is forgotten up to {purged}, and only {applied} is flushed"));
    }
    (applied > last).then(|| format!("the engine is at {applied}, ahead of the journal, which ends at {last}"))
}

/// The same of a shard without a leader, whose log is also what it owes.
fn check_ap_recovery(journal: &GroupState, merged: u64, flushed: u64) -> Option<String> {
    let purged = journal.purged.as_ref().map_or(0, |(index, _)| *index);
    let last = journal.entries.map_or(purged, |(_, last)| last);
    if purged > flushed {
        return Some(format!("the log is forgotten up to {purged}, and needed from {flushed} on"));
    }
    (merged > last).then(|| format!("the rows are at {merged}, ahead of the log, which ends at {last}"))
}

/// What must not be of a shard that was dropped: without its log nobody would ever find the rest.
fn check_dropped_shard(journal: &GroupState, applied: &Applied) -> Option<String> {
    let is_left = *journal == GroupState::default() && applied.position.is_some();
    is_left.then(|| format!("its log is forgotten, and the engine still holds it at {:?}", applied.position))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::journal::{Completion, MetaRecord};

    /// A disk whose journal was told that these marks are durable, one batch each, and its copy after each.
    fn disk_with_votes(votes: &[&'static str]) -> (SimDisk, Vec<journal::MemDisk>) {
        let mut disk = SimDisk::new(JournalOptions::small());
        let journal = MemJournal::open(disk.journal.clone(), disk.options.clone()).unwrap();
        let mut copies = Vec::new();
        for vote in votes {
            let (done, synced) = std::sync::mpsc::channel();
            let done = Completion::Signal(Box::new(move |result| done.send(result).unwrap()));
            journal.append_meta(GroupId(1), MetaRecord::Vote((*vote).into()), done).unwrap();
            assert_eq!(synced.recv().unwrap(), Ok(()));
            copies.push(journal.disk().image());
            disk.last_durable = journal.last_synced();
        }
        (disk, copies)
    }

    /// What becomes of a journal that, after rot, believes to be an earlier one of itself.
    fn outcome_of(votes: &[&'static str], believed: usize) -> CorruptionOutcome {
        let (mut disk, copies) = disk_with_votes(votes);
        let intact = disk.journal.image();
        disk.journal = copies[believed].image();
        let options = disk.options.clone();
        disk.check_corruption(&intact, &options).unwrap()
    }

    /// Rule J1: the very last batch may be taken for a torn tail, no other.
    #[test]
    fn corruption_that_loses_only_votes_is_detected() {
        let votes = ["a", "b", "c"];
        assert!(matches!(outcome_of(&votes, 2), CorruptionOutcome::Harmless));
        assert!(matches!(outcome_of(&votes, 1), CorruptionOutcome::Repaired(_)), "the last batch");
        let CorruptionOutcome::Undetected(what) = outcome_of(&votes, 0) else {
            panic!("two votes that were told to be durable are gone")
        };
        assert!(what.contains("is gone with what it held of groups"), "{what}");
    }

    #[test]
    fn ap_log_must_cover_pending_hints_and_rows() {
        let journal = |purged: u64, last: u64| GroupState {
            purged: Some((purged, Default::default())),
            entries: Some((purged + 1, last)),
            ..GroupState::default()
        };
        assert_eq!(check_ap_recovery(&journal(3, 6), 5, 3), None);
        assert!(check_ap_recovery(&journal(4, 6), 5, 3).unwrap().contains("forgotten up to 4"));
        assert!(check_ap_recovery(&journal(3, 4), 5, 3).unwrap().contains("ahead of the log"));
    }

    /// A disk without room for more still has a journal to judge, and to put back.
    #[test]
    fn corruption_is_checked_on_full_disk() {
        let (mut disk, copies) = disk_with_votes(&["a", "b", "c"]);
        disk.set_full(true);
        disk.intact = Some(disk.journal.image());
        disk.journal = copies[0].image();
        disk.set_full(true);
        let (intact, options) = (disk.intact.take().unwrap(), disk.options.clone());
        let outcome = disk.check_corruption(&intact, &options).unwrap();
        assert!(matches!(outcome, CorruptionOutcome::Undetected(_)), "two votes are gone");
        assert!(disk.is_full() && MemJournal::open(uncapped_copy(&disk.journal), disk.options.clone()).is_ok());
    }

    #[test]
    fn bit_flip_among_votes_is_rejected_and_restored() {
        let (mut disk, _) = disk_with_votes(&["a", "b", "c"]);
        disk.journal.kill();
        let mut corrupted = 0;
        for draw in 0..40 {
            // It may fall on a file in which nothing was ever written.
            corrupted += usize::from(disk.corrupt_journal(&mut SimRng::new(draw, "rot")).is_some());
            let opened = disk.open(&[], &|_, _| true, Boot::begin(), (draw, 0)).unwrap();
            assert_eq!(opened.violations, Vec::<String>::new());
            let vote = opened.journal.group(GroupId(1)).vote;
            assert_eq!(vote, Some("c".into()));
            disk.lose_power(draw, opened.journal.last_synced());
        }
        assert!(corrupted > 3, "{corrupted} of 40");
    }
}
