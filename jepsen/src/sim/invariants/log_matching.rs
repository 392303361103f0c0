//! Raft's log matching invariant: entries with the same index and term are identical, and so are all before them.
//!
//! Reads the journals directly and keeps its observations across restarts. An entry is read once, and again only after
//! a truncation before it.

use kvorum_api::{GroupId, NodeId};
use kvorum_storage::{Journal, journal::NODE_GROUP};
use std::collections::{BTreeMap, BTreeSet};

/// An entry as first observed.
#[derive(Clone, Copy)]
struct Entry {
    hash: u64,
    /// Term of the preceding entry, if it was present.
    before: Option<u64>,
    node: NodeId,
}

/// All log entries observed so far.
#[derive(Default)]
pub struct LogMatchingChecker {
    /// By group, index and term.
    entries: BTreeMap<(GroupId, u64, u64), Entry>,
    /// Term by index of the entries that each node holds.
    held: BTreeMap<(NodeId, GroupId), BTreeMap<u64, u64>>,
    /// AP groups, whose replicas have independent logs.
    ignored: BTreeSet<GroupId>,
}

impl LogMatchingChecker {
    /// Checks the new entries of a journal and returns the violations.
    pub fn check(&mut self, node: NodeId, journal: &dyn Journal) -> Vec<String> {
        let mut violations = Vec::new();
        for group in journal.groups().into_iter().filter(|group| *group != NODE_GROUP) {
            if self.ignored.contains(&group) {
                continue;
            }
            self.check_group(node, group, journal, &mut violations);
        }
        violations
    }

    /// Excludes an AP group from the check.
    pub fn ignore(&mut self, group: GroupId) {
        self.ignored.insert(group);
    }

    /// Resets a crashed node: its unsynced entries may be replaced by others.
    pub fn on_crash(&mut self, id: NodeId) {
        self.held.retain(|(node, _), _| *node != id);
    }

    fn check_group(&mut self, node: NodeId, group: GroupId, journal: &dyn Journal, violations: &mut Vec<String>) {
        let held = self.held.entry((node, group)).or_default();
        let Some((first, last)) = journal.group(group).entries else { return held.clear() };
        // Drop entries that are gone: a snapshot may have replaced them.
        *held = held.split_off(&first);
        held.split_off(&(last + 1));
        let mut fresh = Vec::new();
        for index in (first..=last).rev() {
            // Read errors are left to the node to report.
            let Ok(records) = journal.entries(group, index..index + 1, usize::MAX) else { return };
            let Some(record) = records.into_iter().next() else { return };
            if held.get(&index) == Some(&record.term) {
                break;
            }
            held.insert(index, record.term);
            fresh.push(record);
        }
        for record in fresh {
            let index = record.index;
            let term = record.term;
            let before = index.checked_sub(1).and_then(|before| held.get(&before)).copied();
            let hash = xxhash_rust::xxh3::xxh3_64(&record.payload);
            let known = self.entries.entry((group, index, term)).or_insert(Entry { hash, before, node });
            known.before = known.before.or(before);
            let differs = known.hash != hash || before.is_some_and(|before| known.before != Some(before));
            if differs {
                let other = known.node;
                violations.push(format!(
                    "group {group} has two entries {index} of term {term}, or two logs before it: \
                     nodes {other} and {node}"
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::journal::{Completion, JournalOptions, LogRecord, MemDisk, MemJournal};

    fn append(journal: &MemJournal, index: u64, term: u64, payload: &'static str) {
        let records = vec![LogRecord { index, term, payload: payload.into() }];
        journal.append(GroupId(1), records, Completion::None).unwrap();
    }

    #[test]
    fn diverging_logs_are_detected() {
        let journal = || MemJournal::open(MemDisk::new(), JournalOptions::small()).unwrap();
        let left = journal();
        let right = journal();
        let mut logs = LogMatchingChecker::default();
        append(&left, 1, 1, "a");
        append(&left, 2, 2, "b");
        append(&right, 1, 1, "a");
        assert!(logs.check(NodeId(1), &*left).is_empty() && logs.check(NodeId(2), &*right).is_empty());
        append(&right, 2, 2, "c");
        assert_eq!(logs.check(NodeId(2), &*right).len(), 1, "two entries with one index and term");
        let other = journal();
        append(&other, 1, 2, "x");
        append(&other, 2, 2, "b");
        assert_eq!(logs.check(NodeId(3), &*other).len(), 1, "the same entry with a different predecessor");
    }
}
