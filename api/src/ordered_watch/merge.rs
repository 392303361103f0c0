//! The k-way merge of the shards' sorted commits.
//!
//! **Invariant.** A commit is returned only when no shard can still send an earlier write, or another part of it. The
//! merge holds at most one update of each shard.

use super::{CommitOrder, MergePosition, OrderedUpdate, ShardCommit, ShardSeqs};
use crate::{Stamp, Version};
use std::collections::VecDeque;

/// A whole transaction, an atomic batch, a plain write or an expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Commit<T> {
    /// Never below that of an earlier commit.
    pub version: Version,
    pub transaction: Option<Version>,
    /// Shard by shard.
    pub changes: Vec<T>,
}

/// Joins the updates of a watch's shards.
#[derive(Debug)]
pub struct Merge<T> {
    inputs: Vec<Input<T>>,
    position: MergePosition,
    wanted: Stamp,
}

/// What is left of a shard's last update.
#[derive(Debug)]
struct Input<T> {
    commits: VecDeque<ShardCommit<T>>,
    /// This and `resolved` hold once `commits` is empty.
    end: ShardSeqs,
    resolved: Stamp,
}

impl<T> Merge<T> {
    /// Each shard must continue from [`MergePosition::shard`].
    #[must_use]
    pub fn new(position: MergePosition) -> Self {
        let input = |end: &ShardSeqs| Input { commits: VecDeque::new(), end: *end, resolved: Stamp::default() };
        Merge { inputs: position.shards.iter().map(input).collect(), position, wanted: Stamp::default() }
    }

    /// Resumes after the last commit that was returned.
    #[must_use]
    pub fn position(&self) -> &MergePosition {
        &self.position
    }

    /// Every write up to this stamp was returned.
    #[must_use]
    pub fn resolved(&self) -> Stamp {
        self.position.after.resolved()
    }

    /// The stamp that all shards must resolve for the merge to go on. It never falls.
    #[must_use]
    pub fn wanted(&self) -> Stamp {
        self.wanted
    }

    /// Whether the shard's last update is used up.
    #[must_use]
    pub fn needs_update(&self, index: usize) -> bool {
        self.inputs[index].commits.is_empty()
    }

    /// Adds a shard's next update.
    pub fn push(&mut self, index: usize, update: OrderedUpdate<T>) {
        let input = &mut self.inputs[index];
        input.commits.extend(update.commits);
        input.end = ShardSeqs::from(&update.position);
        input.resolved = input.resolved.max(update.resolved);
        if input.commits.is_empty() {
            self.position.shards[index] = input.end;
        }
    }

    /// Replaces a shard that was split by `children` that continue where it ended. Its last update must be used up.
    pub fn split(&mut self, index: usize, children: usize) {
        let Input { end, resolved, .. } = self.inputs[index];
        let child = || Input { commits: VecDeque::new(), end, resolved };
        self.inputs.splice(index..=index, std::iter::repeat_with(child).take(children));
        self.position.shards.splice(index..=index, std::iter::repeat_n(end, children));
    }

    /// The next commit, or `None` if that needs another update.
    pub fn pop(&mut self) -> Option<Commit<T>> {
        let first = self.inputs.iter().filter_map(|input| input.commits.front()).map(|commit| commit.order).min();
        let resolved = self.inputs.iter().filter(|input| input.commits.is_empty()).map(|input| input.resolved).min();
        if let Some(first) = first
            && resolved.is_none_or(|resolved| first.version.stamp <= resolved)
        {
            return Some(self.take(first));
        }
        if let Some(resolved) = resolved {
            self.position.after = self.position.after.max(CommitOrder::end_of(resolved));
        }
        // Raised only once the last request is used up, and then for all that waits, so that it takes few barriers.
        if first.is_some_and(|first| first.version.stamp > self.wanted) {
            let last = self.inputs.iter().filter_map(|input| input.commits.back());
            self.wanted = last.map(|commit| commit.order.version.stamp).fold(self.wanted, Stamp::max);
        }
        None
    }

    fn take(&mut self, order: CommitOrder) -> Commit<T> {
        let mut changes = Vec::new();
        for (input, seqs) in self.inputs.iter_mut().zip(&mut self.position.shards) {
            if input.commits.front().is_none_or(|commit| commit.order != order) {
                continue;
            }
            let commit = input.commits.pop_front().expect("it has a first commit");
            changes.extend(commit.changes);
            if let Some(seq) = commit.expiry_seq {
                seqs.expiry_seq = seq.saturating_add(1);
            }
            if input.commits.is_empty() {
                *seqs = input.end;
            }
            if order.transaction.is_none() {
                break;
            }
        }
        // An expiry may arrive after its time was resolved, and then takes the present place.
        self.position.after = self.position.after.max(order);
        Commit { version: self.position.after.version, transaction: order.transaction, changes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ordered_watch::OrderedPosition;

    fn version(stamp: u64) -> Version {
        Version { stamp: Stamp(stamp), ..Version::default() }
    }

    fn part(stamp: u64, id: u64, change: char) -> ShardCommit<char> {
        let order = CommitOrder { version: version(stamp), transaction: Some(version(id)), shard: 0, seq: 0 };
        ShardCommit { order, expiry_seq: None, changes: vec![change] }
    }

    fn update(commits: Vec<ShardCommit<char>>, resolved: u64, next_seq: u64) -> OrderedUpdate<char> {
        let position = OrderedPosition { next_seq, ..OrderedPosition::default() };
        OrderedUpdate { commits, position, resolved: Stamp(resolved) }
    }

    fn merge_of(shards: usize) -> Merge<char> {
        Merge::new(MergePosition::of(&vec![OrderedPosition::default(); shards]))
    }

    fn popped(merge: &mut Merge<char>) -> Vec<String> {
        std::iter::from_fn(|| merge.pop()).map(|commit| commit.changes.into_iter().collect()).collect()
    }

    #[test]
    fn transaction_waits_for_every_shard_and_arrives_whole() {
        let mut merge = merge_of(3);
        merge.push(0, update(vec![part(5, 1, 'a'), part(5, 2, 'c'), part(9, 3, 'e')], 9, 4));
        merge.push(1, update(vec![part(5, 1, 'b')], 4, 2));
        assert!(popped(&mut merge).is_empty());
        assert_eq!((merge.wanted(), merge.needs_update(0), merge.needs_update(2)), (Stamp(9), false, true));

        merge.push(2, update(Vec::new(), 7, 1));
        assert_eq!(popped(&mut merge), ["ab"], "the second shard may have more with stamp 5");
        merge.push(1, update(vec![part(5, 2, 'd')], 9, 3));
        assert_eq!(popped(&mut merge), ["cd"]);
        assert_eq!(merge.resolved(), Stamp(7));
        let next_seqs: Vec<u64> = merge.position().shards.iter().map(|shard| shard.next_seq).collect();
        assert_eq!(next_seqs, [0, 3, 1], "a position does not pass a commit that waits");
    }

    #[test]
    fn transaction_after_a_split_waits_for_both_children() {
        let mut merge = merge_of(2);
        merge.push(0, update(vec![part(3, 1, 'a')], 4, 2));
        merge.push(1, update(vec![part(5, 2, 'd')], 9, 6));
        assert_eq!(popped(&mut merge), ["a"]);
        merge.split(0, 2);
        assert_eq!([0, 1].map(|child| merge.position().shard(child).next_seq), [2, 2]);
        merge.push(0, update(vec![part(5, 2, 'b')], 9, 3));
        assert!(popped(&mut merge).is_empty());
        merge.push(1, update(vec![part(5, 2, 'c')], 9, 3));
        assert_eq!(popped(&mut merge), ["bcd"]);
    }

    #[test]
    fn late_expiries_keep_versions_in_order_and_stay_apart() {
        let mut merge = merge_of(2);
        for index in 0..2 {
            merge.push(index, update(Vec::new(), 8, 1));
        }
        assert_eq!(merge.pop(), None);
        let order = CommitOrder::end_of(Stamp(2));
        let expiry = |change| ShardCommit { order, expiry_seq: Some(6), changes: vec![change] };
        merge.push(0, update(vec![expiry('a'), part(12, 1, 'c')], 12, 8));
        merge.push(1, update(vec![expiry('b')], 8, 7));
        assert_eq!(merge.pop(), Some(Commit { version: version(9), transaction: None, changes: vec!['a'] }));
        assert_eq!(merge.position().shard(0).expiry_seq, 7);
        assert_eq!(popped(&mut merge), ["b"]);
    }
}
