//! Simulated disk of one machine, with fault injection.
//!
//! On power loss each unsynced journal sector keeps either its new or its old bytes, and the engine keeps only what was
//! flushed. Other faults: power failure at the n-th durable operation; a failed sync, write or flush; a full disk; bit
//! flips in the journal.
//!
//! A corrupted journal is compared with a copy taken before the corruption. If it opens, its contents must match the
//! copy. If it refuses to open, the copy is restored, as an administrator would do.
//!
//! **Invariant.** Data reported as durable survives every crash; other data may or may not.
//!
//! Engine corruption is not simulated: RocksDB's checksums cover it, and RocksDB does not run here.

use super::{journal::SlowJournal, network::Boot, rng::SimRng};
use kvorum_api::{GroupId, LogPosition, ReplicaId, ShardId, StartCount};
use kvorum_storage::{
    CpShard, Engine, Journal as _, StorageError,
    ap_shard::{ApShard, ApShardSpec},
    cp_shard::{AppliedState, ShardSpec},
    engine::{self, Buffer, BufferOptions},
    journal::{self, BatchNumber, GroupState, JournalOptions, LogRecord, MemJournal},
};
use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

/// The kind of disk operation to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskOp {
    JournalWrite,
    JournalSync,
    /// A flush or an ingestion of the engine.
    EngineFlush,
}

/// Which durable operations count down to a power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Store {
    /// Journal writes.
    Journal,
    /// Flushes, ingestions and stages of the engine.
    Engine,
    /// As `Engine`, counted from the start of the next snapshot install.
    Installation,
}

/// The disk of one machine.
pub struct SimDisk {
    engine: engine::mem::MemDisk,
    journal: journal::MemDisk,
    options: JournalOptions,
    /// The start count; durable before the node serves.
    starts: u64,
    sync_ms: Arc<AtomicU64>,
    /// The last batch reported as durable to an earlier boot.
    last_durable: BatchNumber,
    /// Whether a failure was injected during this boot, in which case the node may report one.
    has_failed: Arc<AtomicBool>,
    is_full: Arc<AtomicBool>,
    /// The journal before it was corrupted.
    intact: Option<journal::MemDisk>,
    /// Journal operations until the power fails during the next start. The next field counts engine operations from
    /// that start on.
    fails_in_start: Option<u64>,
    fails_from_start: Option<u64>,
}

/// The storage that a node finds when it boots.
pub struct OpenedDisk {
    /// The engine with its flushed contents.
    pub engine: Arc<dyn Engine>,
    /// The journal with at least its synced contents.
    pub journal: Arc<SlowJournal>,
    pub start: StartCount,
    /// Events for the trace.
    pub events: Vec<String>,
    /// Invariant violations found on the disk.
    pub violations: Vec<String>,
}

impl SimDisk {
    #[must_use]
    pub fn engine(&self) -> &engine::mem::MemDisk {
        &self.engine
    }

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

    /// Copies the current contents, like a backup of a running machine.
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

    /// The start count of the last boot.
    pub fn start(&self) -> StartCount {
        StartCount(self.starts)
    }

    /// Erases the disk.
    pub fn wipe(&mut self) {
        *self = SimDisk::new(self.options.clone());
    }

    pub fn sync_ms(&self) -> u64 {
        self.sync_ms.load(Ordering::SeqCst)
    }

    pub fn set_sync_ms(&self, sync_ms: u64) {
        self.sync_ms.store(sync_ms, Ordering::SeqCst);
    }

    /// Schedules a power failure after this many durable operations. If the machine is down, counting begins with its
    /// next start.
    pub fn fail_power_after(&mut self, store: Store, operations: u64, is_running: bool) {
        match store {
            Store::Installation => self.engine.fail_in_installation(operations),
            Store::Journal if !is_running => self.fails_in_start = Some(operations),
            Store::Engine if !is_running => self.fails_from_start = Some(operations),
            Store::Journal => self.journal.fail_after_operations(operations),
            Store::Engine => self.engine.fail_after_operations(operations),
        }
    }

    /// Cancels any scheduled power failure.
    pub fn cancel_power_failure(&mut self) {
        self.fails_in_start = None;
        self.fails_from_start = None;
        self.journal.cancel_power_loss();
        self.engine.cancel_power_loss();
    }

    /// Whether a scheduled power failure has happened.
    pub fn is_out_of_power(&self) -> bool {
        self.journal.is_out_of_power() || self.engine.is_out_of_power()
    }

    /// Makes the next operation of this kind fail.
    pub fn fail_next(&mut self, part: DiskOp) {
        self.has_failed.store(true, Ordering::SeqCst);
        match part {
            DiskOp::JournalWrite => self.journal.fail_next_write(),
            DiskOp::JournalSync => self.journal.fail_next_sync(),
            DiskOp::EngineFlush => self.engine.fail_next_flush(StorageError::Engine("a simulated failure".to_owned())),
        }
    }

    /// Whether a failure was injected during this boot.
    pub fn has_failed(&self) -> bool {
        self.failure_probe()()
    }

    /// `has_failed` as a closure, for tasks that cannot borrow the disk.
    pub fn failure_probe(&self) -> impl Fn() -> bool + Send + 'static {
        let has_failed = Arc::clone(&self.has_failed);
        let journal = self.journal.clone();
        let engine = self.engine.clone();
        move || has_failed.load(Ordering::SeqCst) || journal.is_out_of_power() || engine.is_out_of_power()
    }

    pub fn is_full(&self) -> bool {
        self.full_probe()()
    }

    /// `is_full` as a closure, for tasks that cannot borrow the disk.
    pub fn full_probe(&self) -> impl Fn() -> bool + Send + 'static {
        let is_full = Arc::clone(&self.is_full);
        move || is_full.load(Ordering::SeqCst)
    }

    /// Caps the journal at its current size, or removes the cap.
    pub fn set_full(&mut self, is_full: bool) {
        self.is_full.store(is_full, Ordering::SeqCst);
        self.journal.set_capacity_bytes(is_full.then(|| self.journal.used_bytes()));
    }

    /// Flips one bit in the journal of a stopped machine and returns its location.
    pub fn corrupt_journal(&mut self, rng: &mut SimRng) -> Option<String> {
        let files = self.journal.files();
        let name = files.get(rng.within(0..files.len().max(1) as u64) as usize)?;
        let bytes = self.journal.read(name)?;
        // Skip bytes that were never written.
        let written: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
        let at = *written.get(rng.within(0..written.len().max(1) as u64) as usize)?;
        let flipped = 1u8 << rng.within(0..8);
        if self.intact.is_none() {
            self.intact = Some(self.journal.image());
        }
        self.journal.damage(name, |bytes| bytes[at] ^= flipped);
        Some(format!("{name} rots at byte {at}"))
    }

    /// Opens the surviving data for a new boot. `shards` lists every shard that ever existed. `is_on_map` returns
    /// whether the newest map has the given replica of a shard or, for `None`, any replica on this node.
    /// `interval_shards` are the AP shards that apply writes before they are synced.
    ///
    /// # Errors
    /// The disk cannot be read. This never happens to a correct node.
    pub fn open(
        &mut self,
        shards: &[ShardSpec],
        is_on_map: &dyn Fn(ShardId, Option<ReplicaId>) -> bool,
        interval_shards: &[ShardId],
        boot: Boot,
        (seed, now_ms): (u64, u64),
    ) -> Result<OpenedDisk, StorageError> {
        self.starts = StartCount(self.starts).next(now_ms).0;
        self.has_failed.store(false, Ordering::SeqCst);
        let mut events = Vec::new();
        let mut violations = Vec::new();
        // Vary the memtable size, from one per batch to one that never fills.
        let options =
            BufferOptions { memtable_bytes: (seed % 6) as usize * 3_000, row_bytes: (seed % 2) as usize * 20_000 };
        let engine: Arc<dyn Engine> = Arc::new(Buffer::inline(self.engine.open(), options));
        if let Some(operations) = self.fails_from_start.take() {
            self.engine.fail_after_operations(operations);
        }
        let mut applied_by_shard = Vec::new();
        let mut leaderless = Vec::new();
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
                "batch {} was reported durable, and the journal ends at {}",
                self.last_durable.0, synced.0
            ));
        }
        for (shard, applied) in applied_by_shard {
            let group = journal.group(GroupId::from(shard));
            // A seal writes the state of a child, whose log begins only when it is opened.
            let is_inherited = applied.position == Some(LogPosition { term: 0, index: 1 });
            if is_inherited && applied.batch == BatchNumber::default() && group.purged.is_none() {
                continue;
            }
            // A removed replica's data is erased before its log, and the power may fail in between.
            let found = match is_on_map(shard, group.replica.map(ReplicaId)) {
                true => check_cp_recovery(&group, &applied),
                false => check_dropped_shard(&group, &applied),
            };
            violations.extend(found.map(|what| format!("shard {shard}: {what}")));
        }
        for rows in leaderless {
            let shard = rows.spec().shard;
            // A peer that awaits a full repair needs no hints from the log.
            let hinted = rows.state().hints.into_values().filter(|peer| !peer.needs_full_repair);
            let flushed = hinted.map(|peer| peer.acked_index).fold(rows.merged(), u64::min);
            // With interval durability the rows may be ahead of the log, which recovery handles.
            let merged = if interval_shards.contains(&shard) { 0 } else { rows.merged() };
            let found = check_ap_recovery(&journal.group(shard.into()), merged, flushed);
            violations.extend(found.map(|what| format!("shard {shard}, which has no leader: {what}")));
        }
        let journal = Arc::new(SlowJournal::new(journal, boot, Arc::clone(&self.sync_ms)));
        Ok(OpenedDisk { engine, journal, start: StartCount(self.starts), events, violations })
    }

    /// Opens the journal. If the power fails during recovery, recovers a second time.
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

    /// Compares the corrupted journal with the intact copy.
    fn check_corruption(
        &mut self,
        intact: &journal::MemDisk,
        options: &JournalOptions,
    ) -> Result<CorruptionOutcome, StorageError> {
        // Use copies without a size cap: free space must not affect the comparison.
        let expected = MemJournal::open_stepped(uncapped_copy(intact), options.clone())?;
        let corrupted = MemJournal::open_stepped(uncapped_copy(&self.journal), options.clone());
        let outcome = match corrupted {
            Err(error @ StorageError::Corrupt { .. }) => CorruptionOutcome::Repaired(error.to_string()),
            Err(other) => return Ok(CorruptionOutcome::Undetected(format!("it is answered with {other}"))),
            Ok(corrupted) if journal_contents(&corrupted)? == journal_contents(&expected)? => {
                match corrupted.last_synced() {
                    // The batch counter went back, so peers would refuse the node as restored from an older copy.
                    synced if synced < self.last_durable => {
                        CorruptionOutcome::Repaired(format!("it counts its batches from {}", synced.0))
                    }
                    _ => CorruptionOutcome::Harmless,
                }
            }
            Ok(corrupted) => {
                // Compare whole batches, which covers both entries and meta records.
                let kept = journal::contents(&corrupted.disk().image())?;
                let held = journal::contents(&expected.disk().image())?;
                let mut lost = held.into_iter().filter(|(batch, records)| kept.get(batch) != Some(records));
                match lost.next() {
                    // Corruption is indistinguishable from a torn tail only in the last synced batch.
                    Some((batch, groups)) if batch < self.last_durable => CorruptionOutcome::Undetected(format!(
                        "batch {} is gone with what it held of groups {groups:?}, of {} that were reported durable",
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

    /// Crashes the machine. At random, only the process dies, or all unsynced sectors are lost, or (most often) some of
    /// them. `last_durable` is the last batch reported as durable to this boot.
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

/// A copy of a disk without a size cap.
fn uncapped_copy(disk: &journal::MemDisk) -> journal::MemDisk {
    let copy = disk.image();
    copy.set_capacity_bytes(None);
    copy
}

/// The state and all entries of every group in a journal.
fn journal_contents(journal: &MemJournal) -> Result<Vec<(GroupId, GroupState, Vec<LogRecord>)>, StorageError> {
    let of_group = |group| {
        let state = journal.group(group);
        let range = state.entries.map_or(0..0, |(first, last)| first..last + 1);
        let entries = if range.is_empty() { Vec::new() } else { journal.entries(group, range, usize::MAX)? };
        Ok((group, state, entries))
    };
    journal.groups().into_iter().map(of_group).collect()
}

/// Outcome of a journal corruption.
enum CorruptionOutcome {
    /// No live data was affected.
    Harmless,
    /// The journal refused to open or dropped only its last batch. The intact copy was restored.
    Repaired(String),
    /// The corruption went undetected. The intact copy was restored.
    Undetected(String),
}

/// Checks after a crash that the log is not purged beyond the flushed state and that the engine is not ahead of the
/// log. Skipped if a snapshot install will be repeated.
fn check_cp_recovery(journal: &GroupState, applied: &AppliedState) -> Option<String> {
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

/// The same check for an AP shard, whose log also holds its pending hints.
fn check_ap_recovery(journal: &GroupState, merged: u64, flushed: u64) -> Option<String> {
    let purged = journal.purged.as_ref().map_or(0, |(index, _)| *index);
    let last = journal.entries.map_or(purged, |(_, last)| last);
    if purged > flushed {
        return Some(format!("the log is forgotten up to {purged}, and needed from {flushed} on"));
    }
    (merged > last).then(|| format!("the rows are at {merged}, ahead of the log, which ends at {last}"))
}

/// Checks that a dropped shard's data does not outlive its log: without the log it would never be cleaned up.
fn check_dropped_shard(journal: &GroupState, applied: &AppliedState) -> Option<String> {
    let is_left = *journal == GroupState::default() && applied.position.is_some();
    is_left.then(|| format!("its log is forgotten, and the engine still holds it at {:?}", applied.position))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::journal::{Completion, MetaRecord};

    /// A disk with one durable batch per vote, and a copy of its journal after each.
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

    /// The outcome if corruption makes the journal look like its earlier copy `believed`.
    fn outcome_of(votes: &[&'static str], believed: usize) -> CorruptionOutcome {
        let (mut disk, copies) = disk_with_votes(votes);
        let intact = disk.journal.image();
        disk.journal = copies[believed].image();
        let options = disk.options.clone();
        disk.check_corruption(&intact, &options).unwrap()
    }

    /// Only the last batch may be mistaken for a torn tail.
    #[test]
    fn corruption_that_loses_only_votes_is_detected() {
        let votes = ["a", "b", "c"];
        assert!(matches!(outcome_of(&votes, 2), CorruptionOutcome::Harmless));
        assert!(matches!(outcome_of(&votes, 1), CorruptionOutcome::Repaired(_)), "the last batch");
        let CorruptionOutcome::Undetected(what) = outcome_of(&votes, 0) else {
            panic!("the loss of two durable votes was not reported")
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

    /// The comparison and the restore must also work on a full disk.
    #[test]
    fn corruption_is_checked_on_full_disk() {
        let (mut disk, copies) = disk_with_votes(&["a", "b", "c"]);
        disk.set_full(true);
        disk.intact = Some(disk.journal.image());
        disk.journal = copies[0].image();
        disk.set_full(true);
        let intact = disk.intact.take().unwrap();
        let options = disk.options.clone();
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
            // The chosen file may be empty.
            corrupted += usize::from(disk.corrupt_journal(&mut SimRng::new(draw, "rot")).is_some());
            let opened = disk.open(&[], &|_, _| true, &[], Boot::begin(), (draw, 0)).unwrap();
            assert_eq!(opened.violations, Vec::<String>::new());
            let vote = opened.journal.group(GroupId(1)).vote;
            assert_eq!(vote, Some("c".into()));
            disk.lose_power(draw, opened.journal.last_synced());
        }
        assert!(corrupted > 3, "{corrupted} of 40");
    }
}
