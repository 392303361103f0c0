//! The copier of one source shard: scans the local replica into the target, compares the two, and follows its changes.
//!
//! A change only names a key. The copier sends that key's *current* row, or its absence. It takes one step at a time,
//! so the last batch with a key has the row that was read last, and the target needs no versions or tombstones.
//! Replaying changes is harmless, which lets a checkpoint lag.
//!
//! The changes of keys that the scan has yet to reach are skipped, which keeps their range empty in the target, so that
//! it can ingest them. A copier that has resumed skips none: it may have sent rows beyond its checkpoint.
//!
//! The row of a paged collection goes before its pages. If the target has that generation, a change sends only the
//! pages that it names; otherwise all. A crash can leave a row without some pages, so the second pass, which follows
//! every start, sends them all again. A typed target gets such a collection whole, with every change.
//!
//! **Invariant.** Between steps, a key that the scan has passed is equal in both keyspaces, or is in a change that is
//! still to be read. After a drain, or a start on a closed replica, nothing is sent until the replica reopens.

use super::{
    attempt::{COPY_STEP_PERMITS, CopierState, Stage},
    checkpoint::{Checkpoint, claim_target},
    local::LocalReplica,
    piece_size::PieceSize,
    rows::{self, ChangedKeys, PIECE_BYTES, PageTask, WantedPages},
    sender::Sender,
    wire::{Capacity, Failure},
};
use crate::changes::feed::Subscription;
use bytes::Bytes;
use kvorum_api::backoff;
use kvorum_storage::{Entry, backup::CopiedRow, cp_shard::Row, fence::Fence, planted};
use parking_lot::MutexGuard;
use std::{
    collections::{BTreeSet, VecDeque},
    convert::Infallible,
    time::Duration,
};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

const CHANGES_BYTES_MAX: usize = 1 << 20;

/// Changes have priority over the scan. After this many change steps a pass gets one step, so that steady writes cannot
/// starve it.
const CHANGE_STEPS_IN_A_ROW: usize = 3;

const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);

/// The copier cancels the conversion after this many failures, which take about 10 minutes. The driver's stall timer
/// would not do so: each failed read restarts the comparison, and the driver counts its steps as progress.
const FAILURES_MAX: u32 = 30;
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// Runs the copier until its task is aborted, or until a failure that makes the driver restart or cancel the
/// conversion.
pub(super) async fn run(sender: Sender) {
    let estimated_bytes = sender.node.estimate_bytes(&sender.attempt.map, sender.shard, Bytes::new()).await;
    sender.handle.state.lock().estimated_bytes = estimated_bytes;
    let mut resumed = None;
    let mut failures = 0;
    loop {
        let failure = match Box::pin(Copier::open(&sender, resumed.clone())).await {
            Ok(mut copier) => {
                let Err(failure) = Box::pin(copier.copy()).await;
                resumed = Some(copier.checkpoint);
                failures += 1;
                if failures < FAILURES_MAX {
                    failure
                } else {
                    Failure::Cancel(format!("the copy of shard {} failed {failures} times: {failure}", sender.shard))
                }
            }
            Err(failure) => failure,
        };
        let is_final = !matches!(failure, Failure::Retry(_));
        sender.handle.state.lock().obstacle = Some(failure);
        if is_final {
            return;
        }
        sleep(backoff::delay(RETRY_INTERVAL, BACKOFF_MAX, failures)).await;
    }
}

struct Copier<'a> {
    sender: &'a Sender,
    replica: LocalReplica,
    /// The replica's count of snapshot installs, read before the replica caught up.
    install_count: u64,
    feed: Subscription,
    /// The progress of the copy, as far as the target has acknowledged it.
    checkpoint: Checkpoint,
    /// Whether the target may have rows beyond `checkpoint.scan_from`.
    has_resumed: bool,
    piece_size: PieceSize,
    /// Where the second pass continues; `None` after its end.
    compare_from: Option<Bytes>,
    /// The keys whose rows differ in the target. A key is removed when a change of that key explains the difference.
    suspects: BTreeSet<Bytes>,
}

/// Why pages are sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Pass,
    Change,
}

impl<'a> Copier<'a> {
    async fn open(sender: &'a Sender, mut resumed: Option<Checkpoint>) -> Result<Self, Failure> {
        let Sender { node, attempt, shard, .. } = sender;
        let replica = node.replica(*shard)?;
        let install_count = replica.install_count();
        if replica.fence().is_closed() {
            return Err(Failure::Retry(format!("the copier of shard {shard} waits for the end of a pause")));
        }
        match &replica {
            // After a crash or a rebuild the replica may be older than what was sent from it.
            LocalReplica::Cp(cp) => {
                replica.catch_up(BARRIER_TIMEOUT).await?;
                // The bound decides which rows are protected, and both passes must agree on that.
                let has_bound = attempt.source.options.bound.bytes_max > 0;
                if cp.shard().state().usage.is_some() != has_bound {
                    return Err(Failure::Retry(format!("shard {shard} has not applied the change of its bound yet")));
                }
            }
            LocalReplica::Ap(ap) if ap.config().ap.changes.is_none() => {
                return Err(Failure::Retry(format!("shard {shard} keeps no changelog yet")));
            }
            LocalReplica::Ap(_) => {}
        }
        let mut feed = replica.replicator().subscribe().await?;
        // With interval durability, a crash may have lost writes that were copied.
        if resumed.is_none() && attempt.source.interval_ms == 0 {
            resumed = node.checkpoints.load(*shard, attempt.target.id).await?;
        }
        let has_resumed = resumed.is_some();
        let checkpoint = match resumed {
            Some(checkpoint) => {
                // An AP source needs both the seq and the vector to resume, so the earlier position is used. Its
                // changelog may have begun anew, which invalidates the seq, and a change may leave the vector as it
                // was.
                let Checkpoint { next_seq, vector, .. } = checkpoint.clone();
                let located = feed.blocking(move |source| source.locate(next_seq, &vector)).await?;
                feed.seek(located.next_seq.min(next_seq));
                checkpoint
            }
            None => {
                claim_target(node, attempt).await?;
                let head = feed.skip_to_head();
                Checkpoint {
                    target: attempt.target.id,
                    scan_from: Some(Bytes::new()),
                    copied_bytes: 0,
                    next_seq: head.next_seq,
                    vector: head.vector,
                }
            }
        };
        Ok(Copier {
            sender,
            replica,
            install_count,
            feed,
            checkpoint,
            has_resumed,
            piece_size: PieceSize::default(),
            compare_from: Some(Bytes::new()),
            suspects: BTreeSet::new(),
        })
    }

    fn state(&self) -> MutexGuard<'_, CopierState> {
        self.sender.handle.state.lock()
    }

    /// Fails if the replica has installed a snapshot since the copier opened it. Call this after each read, because a
    /// rebuild may install older rows, and then replay changes that the feed has already passed.
    fn check_not_replaced(&self) -> Result<(), Failure> {
        if self.replica.install_count() == self.install_count {
            return Ok(());
        }
        Err(Failure::Retry(format!("a replica of shard {} has installed a snapshot", self.sender.shard)))
    }

    fn stage(&self) -> Stage {
        match (&self.checkpoint.scan_from, &self.compare_from) {
            (Some(_), _) => Stage::Copying,
            (None, Some(_)) => Stage::Comparing,
            (None, None) => Stage::Following,
        }
    }

    fn publish(&self) {
        let mut state = self.state();
        state.stage = self.stage();
        state.copied_bytes = self.checkpoint.copied_bytes;
        state.obstacle = None;
    }

    async fn copy(&mut self) -> Result<Infallible, Failure> {
        let sender = self.sender;
        let mut saved = self.checkpoint.clone();
        sender.node.checkpoints.save(sender.shard, saved.clone()).await?;
        sender.node.checkpoints.flush().await?;
        let mut saved_at = Instant::now();
        loop {
            self.publish();
            for _ in 0..CHANGE_STEPS_IN_A_ROW {
                self.follow().await?;
                if self.lag() == 0 {
                    break;
                }
            }
            let is_following = self.stage() == Stage::Following;
            let is_paced = self.state().is_paced();
            let requested = self.state().drain_requested;
            if is_following && requested.is_closed() && requested == self.replica.fence() {
                self.drain(requested).await?;
            } else if !is_following && !is_paced {
                self.advance_pass().await?;
            } else if self.lag() == 0 {
                self.idle(is_paced).await;
            }
            if saved_at.elapsed() >= CHECKPOINT_INTERVAL && saved != self.checkpoint {
                saved.clone_from(&self.checkpoint);
                sender.node.checkpoints.save(sender.shard, saved.clone()).await?;
                saved_at = Instant::now();
                self.estimate_total().await;
            }
        }
    }

    /// Scales what is copied by the share of the disk space that it takes. The disk has the rows compressed, so its
    /// sizes alone would promise an early end.
    async fn estimate_total(&self) {
        let Sender { node, attempt, shard, .. } = self.sender;
        let Some(unscanned) = self.checkpoint.scan_from.clone() else { return };
        let whole_bytes = node.estimate_bytes(&attempt.map, *shard, Bytes::new()).await;
        let scanned_bytes = whole_bytes.saturating_sub(node.estimate_bytes(&attempt.map, *shard, unscanned).await);
        if scanned_bytes > 0 {
            let total = self.checkpoint.copied_bytes as f64 * whole_bytes as f64 / scanned_bytes as f64;
            self.state().estimated_bytes = total as u64;
        }
    }

    fn lag(&self) -> u64 {
        self.feed.head().next_seq.saturating_sub(self.feed.next_seq())
    }

    async fn idle(&self, is_paced: bool) {
        let mut until = Instant::now() + CHECKPOINT_INTERVAL;
        if is_paced {
            until = until.min(self.state().paced_until.unwrap_or(until));
        }
        self.state().behind_since = None;
        tokio::select! {
            biased;
            () = self.feed.wait() => {}
            () = self.sender.handle.wake.notified() => {}
            () = sleep_until(until) => {}
        }
    }

    /// Copies the next changes, if there are any.
    async fn follow(&mut self) -> Result<(), Failure> {
        let sender = self.sender;
        self.state().behind_since.get_or_insert_with(Instant::now);
        let _permit = sender.attempt.change_permits.acquire().await;
        let read_at = Instant::now();
        let head_seq = self.feed.head().next_seq;
        let changes = self.feed.read(CHANGES_BYTES_MAX, u64::MAX).await?;
        self.check_not_replaced()?;
        let changed = rows::changed_keys(&changes);
        let unscanned = self.checkpoint.scan_from.as_ref().filter(|_| !self.has_resumed);
        let is_scanned = |key: &&Bytes| unscanned.is_none_or(|unscanned| *key < unscanned);
        let mut keys: VecDeque<Bytes> = changed.keys().filter(is_scanned).cloned().collect();
        let to = Capacity::of(&sender.attempt.target);
        while !keys.is_empty() {
            let read = self.feed.blocking(move |source| Ok((rows::read_rows(source, &mut keys, to)?, keys)));
            let (current, rest) = read.await?;
            self.check_not_replaced()?;
            keys = rest;
            self.send_changed(current, &changed).await?;
        }
        self.suspects.retain(|key| !changed.contains_key(key));
        self.checkpoint.next_seq = self.feed.next_seq();
        self.checkpoint.vector = changes.end.vector;
        self.state().lag_changes = self.lag();
        if self.feed.next_seq() >= head_seq {
            self.state().behind_since = Some(read_at);
        }
        Ok(())
    }

    async fn send_changed(&self, mut current: Vec<CopiedRow>, changed: &ChangedKeys) -> Result<(), Failure> {
        if planted!("copy-skips-deletes") {
            current.retain(|row| row.entry.is_some());
        }
        for row in &mut current {
            row.entry = row.entry.take().map(|entry| self.convert(entry)).transpose()?;
        }
        let missing = self.sender.send(&current, Vec::new()).await?;
        let mut roots = Vec::new();
        let mut tasks = VecDeque::new();
        for row in &current {
            if missing.contains(&row.key) {
                roots.push(CopiedRow { needs_root: false, ..row.clone() });
                continue;
            }
            for &(generation, id) in &changed[&row.key] {
                if row.entry.as_ref().and_then(Entry::generation) == Some(generation) {
                    tasks.push_back(PageTask { key: row.key.clone(), generation, wanted: WantedPages::One(id) });
                }
            }
        }
        self.sender.send(&roots, Vec::new()).await?;
        tasks.extend(all_pages(&roots));
        self.send_pages(tasks, Cause::Change).await?;
        if self.replica.fence().is_closed() {
            let differing = self.sender.differing(&current).await?;
            self.require_none(&differing)?;
        }
        Ok(())
    }

    fn convert(&self, mut entry: Entry) -> Result<Entry, Failure> {
        if let LocalReplica::Cp(replica) = &self.replica {
            entry.is_protected = replica.shard().is_lock(&entry);
        }
        let attempt = &self.sender.attempt;
        rows::convert(entry, attempt.source.mode, Capacity::of(&attempt.target), attempt.target.merge)
    }

    async fn send_pages(&self, mut tasks: VecDeque<PageTask>, cause: Cause) -> Result<(), Failure> {
        while !tasks.is_empty() {
            let read = self.feed.blocking(move |source| Ok((rows::read_pages(source, &mut tasks)?, tasks)));
            let (pages, rest) = read.await?;
            self.check_not_replaced()?;
            tasks = rest;
            if cause == Cause::Pass {
                self.charge(pages.iter().map(|page| page.bytes.len()).sum());
            }
            self.sender.send(&[], pages).await?;
            if !tasks.is_empty() {
                self.state().steps += 1;
                if cause == Cause::Pass {
                    self.wait_for_rate().await;
                }
            }
        }
        Ok(())
    }

    async fn wait_for_rate(&self) {
        let until = self.state().paced_until.unwrap_or_else(Instant::now);
        let _ = timeout_at(until, self.sender.handle.wake.notified()).await;
    }

    /// Counts bytes that a pass sends, and sets the time at which the rate allows the next.
    fn charge(&self, bytes: usize) {
        let now = Instant::now();
        let mut state = self.state();
        let seconds = self.sender.attempt.rate_share().map_or(0.0, |rate| bytes as f64 / rate as f64);
        if self.stage() == Stage::Copying {
            state.copied_bytes += bytes as u64;
        }
        let until = state.paced_until.unwrap_or(now).max(now) + Duration::from_secs_f64(seconds);
        state.paced_until = Some(until);
    }

    /// Copies or compares the next rows.
    async fn advance_pass(&mut self) -> Result<(), Failure> {
        let sender = self.sender;
        let is_copying = self.stage() == Stage::Copying;
        let _permit = sender.attempt.scan_permits.acquire_many(if is_copying { COPY_STEP_PERMITS } else { 1 }).await;
        let start = self.checkpoint.scan_from.as_ref().or(self.compare_from.as_ref()).cloned().unwrap_or_default();
        let bytes_max = match sender.attempt.rate_share() {
            _ if !is_copying => PIECE_BYTES,
            Some(rate) => self.piece_size.bytes().min(rate as usize),
            None => self.piece_size.bytes(),
        };
        let to = Capacity::of(&sender.attempt.target);
        let scan = self.feed.background(move |source| Ok(rows::scan_for(source, start, bytes_max, to)?));
        let (scanned, next_start) = scan.await?;
        self.check_not_replaced()?;
        let bytes: usize = scanned.iter().map(Row::bytes).sum();
        let mut piece = Vec::with_capacity(scanned.len());
        for Row { key, entry } in scanned {
            piece.push(CopiedRow { key, entry: Some(self.convert(entry)?), needs_root: false });
        }
        if is_copying {
            self.charge(bytes);
            let sent_at = Instant::now();
            sender.send(&piece, Vec::new()).await?;
            self.piece_size.record(sent_at.elapsed());
        } else {
            self.suspects = sender.differing(&piece).await?;
            if !self.suspects.is_empty() {
                self.follow_to_head().await?;
                self.require_none(&self.suspects)?;
            }
        }
        self.send_pages(all_pages(&piece), Cause::Pass).await?;
        if is_copying {
            self.checkpoint.scan_from = next_start;
            self.checkpoint.copied_bytes = sender.handle.state.lock().copied_bytes;
        } else {
            self.compare_from = next_start;
        }
        self.state().steps += 1;
        Ok(())
    }

    fn require_none(&self, differing: &BTreeSet<Bytes>) -> Result<(), Failure> {
        if differing.is_empty() {
            return Ok(());
        }
        Err(Failure::Cancel(format!(
            "{} rows of shard {} differ from their copies: run `kvctl doctor`, and convert again",
            differing.len(),
            self.sender.shard
        )))
    }

    /// Copies every change whose row could be read before this call.
    async fn follow_to_head(&mut self) -> Result<(), Failure> {
        let head_seq = self.feed.blocking(|source| Ok(source.next_seq())).await?;
        self.check_not_replaced()?;
        while self.feed.next_seq() < head_seq {
            let before = self.feed.next_seq();
            self.follow().await?;
            if self.feed.next_seq() == before {
                return Err(Failure::Retry(format!("the changes of shard {} cannot be read", self.sender.shard)));
            }
        }
        Ok(())
    }

    async fn drain(&mut self, fence: Fence) -> Result<(), Failure> {
        self.follow_to_head().await?;
        self.state().drained = fence;
        while self.replica.fence() <= fence {
            sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    }
}

fn all_pages(rows: &[CopiedRow]) -> VecDeque<PageTask> {
    let mut tasks = VecDeque::new();
    for row in rows {
        if let Some(generation) = row.entry.as_ref().and_then(Entry::generation) {
            tasks.push_back(PageTask { key: row.key.clone(), generation, wanted: WantedPages::AllFrom(0) });
        }
    }
    tasks
}
