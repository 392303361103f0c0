//! The operation history of CRDT clients, and its checks.
//!
//! - An acknowledged element is present at the end, unless a client that may have seen it removed it.
//! - With the same exception, a quorum read returns every element acknowledged by a quorum before the read began.
//! - An element whose write was definitely refused never appears.
//! - An element that a quorum acknowledged is gone for good once a later removal is acknowledged by a quorum.
//!
//! A counter shows only the sum of its increments, which must lie between the sum of those that must be included and
//! the sum of those that may be. The checks are pure and return one message per violation.

use bytes::Bytes;
use kvorum_api::{MergeRule, ReadLevel, WriteAck};
use std::collections::{BTreeMap, BTreeSet};

/// An operation of a CRDT client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CrdtInvocation {
    /// Adds a unique element. For siblings, it replaces the given elements of an earlier read.
    Add(Bytes, BTreeSet<Bytes>, WriteAck),
    /// Removes an element from a set.
    Remove(Bytes, WriteAck),
    /// Deletes a set or a counter.
    Clear(WriteAck),
    /// Increments a counter.
    Count(i64, WriteAck),
    Read(ReadLevel),
}

/// The result of a CRDT operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CrdtCompletion {
    /// The write was acknowledged.
    Written,
    /// The elements that a read returned.
    Found(BTreeSet<Bytes>),
    /// The request definitely had no effect.
    Nothing,
    /// The write may have been applied.
    Unknown,
}

/// One operation of one CRDT client.
#[derive(Clone, Debug)]
pub struct CrdtOpRecord {
    /// The key.
    pub name: Bytes,
    pub op: CrdtInvocation,
    pub result: CrdtCompletion,
    /// Logical times of the invocation and the completion.
    pub ticks: (u64, u64),
}

impl CrdtOpRecord {
    fn ack(&self) -> Option<WriteAck> {
        match &self.op {
            CrdtInvocation::Add(_, _, ack)
            | CrdtInvocation::Remove(_, ack)
            | CrdtInvocation::Clear(ack)
            | CrdtInvocation::Count(_, ack) => Some(*ack),
            CrdtInvocation::Read(_) => None,
        }
    }

    /// Whether the write must survive. If a replica was lost, only quorum writes must.
    fn must_survive(&self, had_replica_loss: bool) -> bool {
        let is_quorum = self.ack().is_some_and(|ack| ack >= WriteAck::Quorum);
        self.result == CrdtCompletion::Written && (is_quorum || !had_replica_loss)
    }

    /// Whether this removes what `write` adds, provided that it has seen it.
    fn targets(&self, write: &CrdtOpRecord) -> bool {
        match (&self.op, &write.op) {
            (CrdtInvocation::Remove(removed, _), CrdtInvocation::Add(element, ..)) => removed == element,
            (CrdtInvocation::Clear(_), _) => true,
            _ => false,
        }
    }

    /// Whether this may have removed what `write` added. A removal without an answer may run at any later time.
    fn may_cancel(&self, write: &CrdtOpRecord) -> bool {
        let may_have_seen = self.result == CrdtCompletion::Unknown || write.ticks.0 < self.ticks.1;
        self.targets(write) && self.result != CrdtCompletion::Nothing && may_have_seen
    }

    /// Whether this must have removed what `write` added.
    fn must_cancel(&self, write: &CrdtOpRecord) -> bool {
        let has_quorum = |it: &CrdtOpRecord| it.result == CrdtCompletion::Written && it.ack() >= Some(WriteAck::Quorum);
        self.targets(write) && has_quorum(self) && has_quorum(write) && write.ticks.1 < self.ticks.0
    }

    /// Whether `read` must reflect this write.
    fn must_be_visible_to(&self, read: &CrdtOpRecord) -> bool {
        let is_before = self.ticks.1 < read.ticks.0;
        let asks_all = matches!(read.op, CrdtInvocation::Read(ReadLevel::All));
        is_before && self.result == CrdtCompletion::Written && (asks_all || self.ack() >= Some(WriteAck::Quorum))
    }
}

/// Checks a history. `held` is the final value of each key. `had_replica_loss` means that a replica on an unresponsive
/// node was replaced, so reads may have missed the writes that only it had. With `had_data_loss` those may be gone.
#[must_use]
pub fn violations(
    rule: MergeRule,
    records: &[CrdtOpRecord],
    held: &BTreeMap<Bytes, BTreeSet<Bytes>>,
    had_replica_loss: bool,
    had_data_loss: bool,
) -> Vec<String> {
    let mut names: BTreeMap<&Bytes, Vec<&CrdtOpRecord>> = BTreeMap::new();
    for record in records.iter() {
        names.entry(&record.name).or_default().push(record);
    }
    let mut found = Vec::new();
    let none = BTreeSet::new();
    for (name, records) in names {
        let key = String::from_utf8_lossy(name);
        let end = held.get(name).unwrap_or(&none);
        let wrong = check_value(rule, &records, end, &|record| record.must_survive(had_data_loss));
        found.extend(wrong.into_iter().map(|what| format!("{key}: {what} at the end")));
        for read in &records {
            let (CrdtInvocation::Read(level @ (ReadLevel::Quorum | ReadLevel::All)), CrdtCompletion::Found(shown)) =
                (&read.op, &read.result)
            else {
                continue;
            };
            // A read cannot reflect writes invoked after it completed.
            let began: Vec<&CrdtOpRecord> =
                records.iter().copied().filter(|record| record.ticks.0 < read.ticks.1).collect();
            let wrong = check_value(rule, &began, shown, &|record| {
                record.must_survive(had_replica_loss) && record.must_be_visible_to(read)
            });
            found.extend(wrong.into_iter().map(|what| format!("{key}: {what} at {level}, {:?}", read.ticks)));
        }
    }
    found
}

/// Checks one value of a key. `is_required` selects the writes that it must reflect.
fn check_value(
    rule: MergeRule,
    records: &[&CrdtOpRecord],
    shown: &BTreeSet<Bytes>,
    is_required: &dyn Fn(&CrdtOpRecord) -> bool,
) -> Vec<String> {
    let is_removal = |it: &&CrdtOpRecord| matches!(it.op, CrdtInvocation::Remove(..) | CrdtInvocation::Clear(_));
    let removals: Vec<&CrdtOpRecord> = records.iter().copied().filter(is_removal).collect();
    let may_be_removed = |write: &CrdtOpRecord| removals.iter().any(|removal| removal.may_cancel(write));
    let must_be_removed =
        |write: &CrdtOpRecord| removals.iter().any(|removal| is_required(removal) && removal.must_cancel(write));
    if rule == MergeRule::Counter {
        let sum = |is_in: &dyn Fn(&CrdtOpRecord) -> bool| {
            let counted = records.iter().filter(|record| is_in(record)).filter_map(|record| match record.op {
                CrdtInvocation::Count(delta, _) => Some(delta),
                CrdtInvocation::Add(..)
                | CrdtInvocation::Remove(..)
                | CrdtInvocation::Clear(_)
                | CrdtInvocation::Read(_) => None,
            });
            counted.sum::<i64>()
        };
        let shown = shown.first().and_then(|shown| std::str::from_utf8(shown).ok()?.parse().ok()).unwrap_or(0);
        let least = sum(&|record| is_required(record) && !may_be_removed(record));
        let most = sum(&|record| record.result != CrdtCompletion::Nothing && !must_be_removed(record));
        let is_wrong = !(least..=most).contains(&shown);
        return is_wrong.then(|| format!("{shown} is counted, and {least} to {most} were")).into_iter().collect();
    }
    // A client that replaced an element may have seen it.
    let is_replaced = |element: &Bytes| {
        records.iter().filter(|record| record.result != CrdtCompletion::Nothing).any(|record| match &record.op {
            CrdtInvocation::Add(_, seen, _) => seen.contains(element),
            CrdtInvocation::Remove(..)
            | CrdtInvocation::Clear(_)
            | CrdtInvocation::Count(..)
            | CrdtInvocation::Read(_) => false,
        })
    };
    let mut found = Vec::new();
    for record in records {
        let CrdtInvocation::Add(element, seen, _) = &record.op else { continue };
        let text = String::from_utf8_lossy(element);
        if rule == MergeRule::Siblings && is_required(record) {
            let back = seen.intersection(shown).map(|back| String::from_utf8_lossy(back));
            found.extend(back.map(|back| format!("{back} was replaced by {text} and is there again")));
        }
        if is_required(record) && !shown.contains(element) && !is_replaced(element) && !may_be_removed(record) {
            found.push(format!("{text} was added and is missing"));
        }
        if shown.contains(element) && must_be_removed(record) {
            found.push(format!("{text} was removed and is there"));
        }
        if record.result == CrdtCompletion::Nothing && shown.contains(element) {
            found.push(format!("{text} was refused with proof and is there"));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACK: WriteAck = WriteAck::Quorum;

    fn record(at: u64, op: CrdtInvocation, result: CrdtCompletion) -> CrdtOpRecord {
        CrdtOpRecord { name: "k".into(), op, result, ticks: (at, at + 1) }
    }

    fn set(elements: &[&'static str]) -> BTreeSet<Bytes> {
        elements.iter().map(|element| Bytes::from(*element)).collect()
    }

    fn add(at: u64, element: &'static str, seen: &[&'static str], result: CrdtCompletion) -> CrdtOpRecord {
        record(at, CrdtInvocation::Add(element.into(), set(seen), ACK), result)
    }

    fn violation_count(rule: MergeRule, records: &[CrdtOpRecord], end: &[&'static str]) -> usize {
        violations(rule, records, &BTreeMap::from([("k".into(), set(end))]), false, false).len()
    }

    #[test]
    fn added_element_is_present_unless_seen_and_removed() {
        let adds = [
            add(1, "a", &[], CrdtCompletion::Written),
            add(3, "b", &[], CrdtCompletion::Unknown),
            add(5, "c", &[], CrdtCompletion::Nothing),
        ];
        let violation_count =
            |more: &[CrdtOpRecord], end| violation_count(MergeRule::Set, &[&adds[..], more].concat(), end);
        assert_eq!(
            [
                violation_count(&[], &["a"]),
                violation_count(&[], &["a", "b"]),
                violation_count(&[], &[]),
                violation_count(&[], &["a", "c"])
            ],
            [0, 0, 1, 1]
        );
        let removed = |result| record(7, CrdtInvocation::Remove("a".into(), ACK), result);
        assert_eq!(
            [
                violation_count(&[removed(CrdtCompletion::Unknown)], &[]),
                violation_count(&[removed(CrdtCompletion::Nothing)], &[])
            ],
            [0, 1]
        );
        let replaced = [add(7, "d", &["a"], CrdtCompletion::Written)];
        assert_eq!([violation_count(&replaced, &["d"]), violation_count(&replaced, &["a"])], [0, 1]);
    }

    #[test]
    fn replaced_sibling_does_not_reappear() {
        let replaced = |result| [add(1, "a", &[], CrdtCompletion::Written), add(3, "b", &["a"], result)];
        let violation_count =
            |result, end: &[&'static str]| violation_count(MergeRule::Siblings, &replaced(result), end);
        assert_eq!(
            [violation_count(CrdtCompletion::Written, &["b"]), violation_count(CrdtCompletion::Written, &["a", "b"])],
            [0, 1]
        );
        assert_eq!(violation_count(CrdtCompletion::Unknown, &["a"]), 0);
    }

    #[test]
    fn counter_lies_between_acknowledged_and_possible_sums() {
        let count = |at, delta, result| record(at, CrdtInvocation::Count(delta, ACK), result);
        let counts = [
            count(1, 2, CrdtCompletion::Written),
            count(3, 5, CrdtCompletion::Unknown),
            count(5, 100, CrdtCompletion::Nothing),
        ];
        let violation_count = |end| violation_count(MergeRule::Counter, &counts, &[end]);
        assert_eq!(["1", "2", "7", "8"].map(violation_count), [1, 0, 0, 1]);
    }

    #[test]
    fn acknowledged_removal_covers_earlier_quorum_writes() {
        let written = |at, op| record(at, op, CrdtCompletion::Written);
        let removed = |op| [add(1, "a", &[], CrdtCompletion::Written), written(3, op)];
        let removals =
            [CrdtInvocation::Remove("a".into(), ACK), CrdtInvocation::Clear(ACK), CrdtInvocation::Clear(WriteAck::One)];
        assert_eq!(removals.map(|op| violation_count(MergeRule::Set, &removed(op), &["a"])), [1, 1, 0]);
        let reset = [
            written(1, CrdtInvocation::Count(100, ACK)),
            written(3, CrdtInvocation::Clear(ACK)),
            written(5, CrdtInvocation::Count(2, ACK)),
        ];
        assert_eq!(["0", "2", "102"].map(|end| violation_count(MergeRule::Counter, &reset, &[end])), [1, 0, 1]);
    }

    #[test]
    fn quorum_read_reflects_quorum_writes() {
        let read = |at, level, shown: &[&'static str]| {
            record(at, CrdtInvocation::Read(level), CrdtCompletion::Found(set(shown)))
        };
        let violation_count =
            |read| violation_count(MergeRule::Set, &[add(1, "a", &[], CrdtCompletion::Written), read], &["a"]);
        assert_eq!(violation_count(read(3, ReadLevel::Quorum, &[])), 1);
        assert_eq!(violation_count(read(3, ReadLevel::Quorum, &["a"])), 0);
        assert_eq!(
            [violation_count(read(3, ReadLevel::One, &[])), violation_count(read(0, ReadLevel::Quorum, &[]))],
            [0, 0]
        );
        let alone = [
            record(1, CrdtInvocation::Add("a".into(), set(&[]), WriteAck::One), CrdtCompletion::Written),
            read(3, ReadLevel::All, &[]),
        ];
        let found = |was_replaced, is_lost| violations(MergeRule::Set, &alone, &BTreeMap::new(), was_replaced, is_lost);
        assert_eq!([found(false, false).len(), found(true, false).len(), found(true, true).len()], [2, 1, 0]);
    }
}
