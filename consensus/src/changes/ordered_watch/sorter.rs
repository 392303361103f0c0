//! Sorts a shard's changes by version in bounded memory, as an external merge sort over the changelog.
//!
//! The changelog is in log order, where a participant's part of a transaction can come any time after writes with
//! larger versions. Each *run* of changes is read once to learn its smallest commit. What does not fit in memory is
//! read again when its turn comes.
//!
//! An expiry has no version. It follows every write that precedes it in the log, and otherwise takes its logged time,
//! but precedes the next write.
//!
//! **Invariant.** A run's commits below its `unloaded` key are in memory or were returned, and the others are neither.

use crate::changes::feed::{Change, ChangeKind, WatchSpec};
use kvorum_api::{
    ShardId, Stamp, Version,
    ordered_watch::{CommitOrder, OrderedPosition, ShardCommit},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

/// An expiry whose logged time is further ahead of the clock does not wait for that time.
const EXPIRY_AHEAD_MS_MAX: u64 = 1_000;

/// What the caller of [`Sorter::next`] does next.
#[derive(Debug)]
pub(super) enum Step {
    Commit(ShardCommit<Change>),
    /// Read these changes again, and pass them to [`Sorter::reload`].
    Reload(Range<u64>),
    /// Everything up to the resolved stamp was returned.
    Done,
}

/// The commits of one watch that were read and not returned yet.
pub(super) struct Sorter {
    shard: ShardId,
    spec: WatchSpec,
    /// What was delivered before this sorter began.
    begin: OrderedPosition,
    after: CommitOrder,
    expiry_seq: u64,
    /// The first change that was not read.
    next_seq: u64,
    /// The largest write that was read.
    highest: CommitOrder,
    writes: Queue,
    expiries: Queue,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SortKey {
    /// For an expiry, the largest write before it in the log.
    order: CommitOrder,
    /// Of its last change, as is `time_ms`.
    seq: u64,
    time_ms: u64,
}

type Commits = Vec<(SortKey, Vec<Change>)>;

/// The commits of some changes.
struct Selection {
    writes: Commits,
    expiries: Commits,
    highest: CommitOrder,
}

/// A priority queue that keeps only its smallest commits in memory.
struct Queue {
    /// By their first seq.
    runs: BTreeMap<u64, Run>,
    /// The `unloaded` key of each run that has one.
    unloaded: BTreeSet<(SortKey, u64)>,
    /// With the first seq of their run.
    loaded: BTreeMap<SortKey, (u64, Vec<Change>)>,
    bytes: usize,
    bytes_max: usize,
}

#[derive(Clone, Copy)]
struct Run {
    end_seq: u64,
    /// The largest write before the run.
    highest: CommitOrder,
    /// Its commits in memory.
    loaded: usize,
    unloaded: Option<SortKey>,
}

impl Sorter {
    /// Keeps about `bytes_max` of writes in memory, and as much of expiries.
    pub(super) fn new(shard: ShardId, spec: WatchSpec, begin: OrderedPosition, bytes_max: usize) -> Self {
        Sorter {
            shard,
            spec,
            begin,
            after: begin.after,
            expiry_seq: begin.expiry_seq,
            next_seq: begin.next_seq,
            highest: CommitOrder::default(),
            writes: Queue::new(bytes_max),
            expiries: Queue::new(bytes_max),
        }
    }

    pub(super) fn next_seq(&self) -> u64 {
        self.next_seq
    }

    /// Moves over changes of which none matches.
    pub(super) fn skip_to(&mut self, next_seq: u64) {
        self.next_seq = self.next_seq.max(next_seq);
    }

    /// The position after the commits that were returned.
    pub(super) fn position(&self) -> OrderedPosition {
        let runs = self.writes.runs.keys().take(1).chain(self.expiries.runs.keys().take(1));
        let next_seq = runs.copied().min().unwrap_or(self.next_seq);
        OrderedPosition { after: self.after, start: self.begin.start, next_seq, expiry_seq: self.expiry_seq }
    }

    /// Adds the whole batches from [`Sorter::next_seq`] up to `end_seq`.
    pub(super) fn push<'a>(&mut self, end_seq: u64, changes: impl Iterator<Item = &'a Change>) {
        let run = Run { end_seq, highest: self.highest, loaded: 0, unloaded: None };
        let Selection { writes, expiries, highest } = self.select(self.highest, changes);
        self.writes.add(self.next_seq, run, writes);
        self.expiries.add(self.next_seq, run, expiries);
        self.highest = highest;
        self.next_seq = end_seq;
    }

    /// Takes the changes that [`Step::Reload`] asked for.
    pub(super) fn reload<'a>(&mut self, first_seq: u64, changes: impl Iterator<Item = &'a Change>) {
        let Some(run) = self.writes.runs.get(&first_seq).or(self.expiries.runs.get(&first_seq)) else { return };
        let Selection { writes, expiries, .. } = self.select(run.highest, changes);
        self.writes.reload(first_seq, writes);
        self.expiries.reload(first_seq, expiries);
    }

    /// The stamp that must be resolved for the next commit, if there is one.
    pub(super) fn next_stamp(&self, now_ms: u64) -> Option<Stamp> {
        self.first(now_ms).map(|(order, _)| order.version.stamp)
    }

    /// The next commit up to `resolved`. Every write up to that stamp must have been pushed.
    pub(super) fn next(&mut self, resolved: Stamp, now_ms: u64) -> Step {
        let Some((order, is_expiry)) = self.first(now_ms).filter(|(order, _)| order.version.stamp <= resolved) else {
            self.after = self.after.max(CommitOrder::end_of(resolved));
            return Step::Done;
        };
        let queue = if is_expiry { &mut self.expiries } else { &mut self.writes };
        match queue.pop() {
            Err(seqs) => Step::Reload(seqs),
            Ok((key, changes)) if is_expiry => {
                self.expiry_seq = key.seq + 1;
                Step::Commit(ShardCommit { order, expiry_seq: Some(key.seq), changes })
            }
            Ok((_, changes)) => {
                self.after = self.after.max(order);
                Step::Commit(ShardCommit { order, expiry_seq: None, changes })
            }
        }
    }

    /// The place of the next commit, and whether it is an expiry.
    fn first(&self, now_ms: u64) -> Option<(CommitOrder, bool)> {
        let write = self.writes.first().map(|key| key.order);
        let Some(expiry) = self.expiries.first().filter(|expiry| write.is_none_or(|write| expiry.order < write)) else {
            return write.map(|order| (order, false));
        };
        let mut version = expiry.order.version;
        if expiry.time_ms <= now_ms + EXPIRY_AHEAD_MS_MAX {
            version = version.max(Version { stamp: Stamp::from_ms(expiry.time_ms), ..Version::default() });
        }
        if let Some(write) = write {
            version = version.min(write.version);
        }
        Some((CommitOrder { version, ..CommitOrder::default() }, true))
    }

    /// Groups the matching changes that were not delivered before.
    fn select<'a>(&self, highest: CommitOrder, changes: impl Iterator<Item = &'a Change>) -> Selection {
        let mut selection = Selection { writes: Vec::new(), expiries: Vec::new(), highest };
        let mut batch = Vec::new();
        for change in changes {
            if self.spec.filter.matches(&self.spec.sharding.key(&change.key)) {
                batch.push(change.clone());
            }
            if !change.is_last_of_batch || batch.is_empty() {
                continue;
            }
            let batch = std::mem::take(&mut batch);
            let key = |order| SortKey { order, seq: change.seq, time_ms: change.time_ms };
            // An expiry that a write has found is in the batch of that write, and never its last change.
            if change.kind == ChangeKind::Expire {
                let start = self.begin.start;
                let is_before_start = change.version.stamp <= start && change.time_ms <= start.ms();
                if change.seq >= self.begin.expiry_seq && !is_before_start {
                    selection.expiries.push((key(selection.highest), batch));
                }
                continue;
            }
            let order = self.order_of(change);
            selection.highest = selection.highest.max(order);
            if order > self.begin.after {
                selection.writes.push((key(order), batch));
            }
        }
        selection
    }

    fn order_of(&self, last: &Change) -> CommitOrder {
        let version = last.version;
        match last.transaction {
            Some(id) => CommitOrder { version, transaction: Some(id.0), shard: 0, seq: 0 },
            None => CommitOrder { version, transaction: None, shard: self.shard.0, seq: last.seq },
        }
    }
}

impl Queue {
    fn new(bytes_max: usize) -> Self {
        Queue { runs: BTreeMap::new(), unloaded: BTreeSet::new(), loaded: BTreeMap::new(), bytes: 0, bytes_max }
    }

    fn first(&self) -> Option<SortKey> {
        let loaded = self.loaded.keys().next();
        loaded.into_iter().chain(self.unloaded.first().map(|(key, _)| key)).min().copied()
    }

    fn add(&mut self, first_seq: u64, run: Run, commits: Commits) {
        if commits.is_empty() {
            return;
        }
        self.runs.insert(first_seq, Run { loaded: run.loaded + commits.len(), ..run });
        for (key, changes) in commits {
            self.bytes += bytes_of(&changes);
            self.loaded.insert(key, (first_seq, changes));
        }
        while self.bytes > self.bytes_max && self.loaded.len() > 1 {
            self.unload_last();
        }
    }

    fn reload(&mut self, first_seq: u64, mut commits: Commits) {
        let Some(run) = self.runs.get(&first_seq).copied() else { return };
        let Some(from) = run.unloaded else { return };
        self.unloaded.remove(&(from, first_seq));
        commits.retain(|(key, _)| *key >= from);
        self.add(first_seq, Run { unloaded: None, ..run }, commits);
    }

    fn unload_last(&mut self) {
        let Some((key, (first_seq, changes))) = self.loaded.pop_last() else { return };
        self.bytes -= bytes_of(&changes);
        let run = self.runs.get_mut(&first_seq).expect("a run stays while it has commits");
        run.loaded -= 1;
        if let Some(later) = run.unloaded.replace(key) {
            self.unloaded.remove(&(later, first_seq));
        }
        self.unloaded.insert((key, first_seq));
    }

    /// The first commit, or the run to read for it. The queue must not be empty.
    fn pop(&mut self) -> Result<(SortKey, Vec<Change>), Range<u64>> {
        if let Some((key, first_seq)) = self.unloaded.first()
            && self.first() == Some(*key)
        {
            return Err(*first_seq..self.runs[first_seq].end_seq);
        }
        let (key, (first_seq, changes)) = self.loaded.pop_first().expect("the queue is not empty");
        self.bytes -= bytes_of(&changes);
        let run = self.runs.get_mut(&first_seq).expect("a run stays while it has commits");
        run.loaded -= 1;
        if run.loaded == 0 && run.unloaded.is_none() {
            self.runs.remove(&first_seq);
        }
        Ok((key, changes))
    }
}

pub(super) fn bytes_of(changes: &[Change]) -> usize {
    changes.iter().map(Change::memory_bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use kvorum_api::{KeyFilter, Sharding};
    use kvorum_storage::txn::TxnId;
    use proptest::prelude::*;

    const NOW_MS: u64 = 1_000_000;

    fn version(ms: u64) -> Version {
        Version { stamp: Stamp::from_ms(ms), ..Version::default() }
    }

    /// A changelog whose first seq is 1.
    #[derive(Default)]
    struct Log(Vec<Change>);

    impl Log {
        fn add(&mut self, kind: ChangeKind, key: &'static str, ms: u64) -> &mut Change {
            self.0.push(Change {
                seq: self.0.len() as u64 + 1,
                is_last_of_batch: true,
                kind,
                key: key.into(),
                version: version(ms),
                request: None,
                principal: Bytes::new(),
                transaction: None,
                time_ms: ms,
                new: None,
                old: None,
                pages: None,
                evicted: None,
                touch: None,
            });
            self.0.last_mut().unwrap()
        }

        fn range(&self, seqs: Range<u64>) -> impl Iterator<Item = &Change> {
            self.0[seqs.start as usize - 1..seqs.end as usize - 1].iter()
        }

        /// A sorter of the prefix `a` that has read the rest of the log, in runs of three batches.
        fn sorter(&self, begin: OrderedPosition, bytes_max: usize) -> Sorter {
            let filter = KeyFilter::new("a".into(), true);
            let spec = WatchSpec { filter, sharding: Sharding::Range, wants_values: true };
            let mut sorter = Sorter::new(ShardId(1), spec, begin, bytes_max);
            let last = self.0.iter().filter(|change| change.is_last_of_batch && change.seq >= begin.next_seq);
            for ends in last.map(|change| change.seq + 1).collect::<Vec<_>>().chunks(3) {
                let end_seq = ends[ends.len() - 1];
                sorter.push(end_seq, self.range(sorter.next_seq()..end_seq));
            }
            sorter
        }

        /// The next commit's millisecond and seqs.
        fn next(&self, sorter: &mut Sorter, resolved_ms: u64) -> Option<(u64, Vec<u64>)> {
            loop {
                match sorter.next(Stamp::from_ms(resolved_ms), NOW_MS) {
                    Step::Commit(ShardCommit { order, changes, .. }) => {
                        return Some((order.version.stamp.ms(), changes.iter().map(|change| change.seq).collect()));
                    }
                    Step::Reload(seqs) => sorter.reload(seqs.start, self.range(seqs)),
                    Step::Done => return None,
                }
            }
        }

        fn all(&self, sorter: &mut Sorter, resolved_ms: u64) -> Vec<(u64, Vec<u64>)> {
            std::iter::from_fn(|| self.next(sorter, resolved_ms)).collect()
        }
    }

    fn from_begin() -> OrderedPosition {
        OrderedPosition { next_seq: 1, ..OrderedPosition::default() }
    }

    #[test]
    fn batch_has_its_last_version_even_if_that_key_is_not_watched() {
        let mut log = Log::default();
        log.add(ChangeKind::Insert, "a1", 10).is_last_of_batch = false;
        log.add(ChangeKind::Insert, "b", 12);
        log.add(ChangeKind::Insert, "a2", 11).transaction = Some(TxnId(version(1)));
        let mut sorter = log.sorter(from_begin(), usize::MAX);
        assert_eq!(log.all(&mut sorter, 11), [(11, vec![3])]);
        assert_eq!(log.all(&mut sorter, 12), [(12, vec![1])]);
    }

    #[test]
    fn expiry_takes_its_time_between_the_writes_around_it() {
        let mut log = Log::default();
        log.add(ChangeKind::Insert, "a1", 10);
        log.add(ChangeKind::Expire, "a1", 10).time_ms = 40;
        log.add(ChangeKind::Insert, "a1", 30);
        log.add(ChangeKind::Expire, "a1", 30).time_ms = 50;
        let mut sorter = log.sorter(from_begin(), usize::MAX);
        assert_eq!(log.all(&mut sorter, 49), [(10, vec![1]), (30, vec![2]), (30, vec![3])]);
        assert_eq!(sorter.next_stamp(NOW_MS), Some(Stamp::from_ms(50)));
        assert_eq!(log.all(&mut sorter, 50), [(50, vec![4])]);

        let start = Stamp::from_ms(45);
        let after_snapshot = OrderedPosition { after: CommitOrder::end_of(start), start, ..from_begin() };
        assert_eq!(log.all(&mut log.sorter(after_snapshot, usize::MAX), 50), [(50, vec![4])]);
    }

    proptest! {
        #[test]
        fn order_is_the_same_with_little_memory_and_across_resumes(
            steps in prop::collection::vec((0..5u8, 1..200u64, any::<bool>()), 1..60),
            bytes_max in 0..4_000usize,
        ) {
            let mut log = Log::default();
            for (place, (kind, delay_ms, _)) in steps.iter().enumerate() {
                let ms = 1_000 + 10 * place as u64;
                match kind {
                    0 => log.add(ChangeKind::Expire, "a", 1).time_ms = ms,
                    1 | 2 => log.add(ChangeKind::Modify, "a", ms - delay_ms).transaction = Some(TxnId(version(ms))),
                    _ => {
                        log.add(ChangeKind::Modify, "a", ms - 1).is_last_of_batch = false;
                        log.add(ChangeKind::Modify, if *kind == 3 { "a" } else { "b" }, ms);
                    }
                }
            }
            let expected = log.all(&mut log.sorter(from_begin(), usize::MAX), NOW_MS);
            prop_assert_eq!(expected.len(), steps.len());
            prop_assert!(expected.is_sorted_by_key(|(ms, _)| *ms));

            let mut sorter = log.sorter(from_begin(), bytes_max);
            for ((_, seqs), (_, _, resumes)) in expected.into_iter().zip(steps) {
                prop_assert!(sorter.writes.bytes <= bytes_max || sorter.writes.loaded.len() == 1);
                prop_assert_eq!(log.next(&mut sorter, NOW_MS).map(|(_, seqs)| seqs), Some(seqs));
                if resumes {
                    sorter = log.sorter(sorter.position(), bytes_max);
                }
            }
            prop_assert_eq!(log.next(&mut sorter, NOW_MS), None);
            prop_assert_eq!(sorter.position().next_seq, log.0.len() as u64 + 1);
        }
    }
}
