//! Merges the records of several nodes into one bounded list, and folds similar records into one event.
//!
//! **Invariant.** The result does not depend on the order of the records, so every node lists the same.

use kvorum_api::{
    proto::{ClusterEvent, EventRecord},
    text::named,
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

/// The first word of each kind of event.
pub const CATEGORIES: [&str; 9] =
    ["node", "leader", "move", "split", "keyspace", "backup", "restore", "upgrade", "recovery"];

/// Records of each category, so that thousands of elections do not push out the failure that caused them.
const RECORDS_MAX: usize = 1_000;

/// The longest gap between records that are folded into one event.
const FOLD_GAP_MS_MAX: u64 = 10_000;

pub(super) fn category(record: &EventRecord) -> &str {
    record.kind.split('_').next().unwrap_or_default()
}

/// One record for each event, with the time at which a node first saw it; the newest first.
#[must_use]
pub fn merge(mut records: Vec<EventRecord>) -> Vec<EventRecord> {
    records.sort_by(|a, b| (&a.key, a.last, a.time_ms, &a.text).cmp(&(&b.key, b.last, b.time_ms, &b.text)));
    let mut merged: Vec<EventRecord> = Vec::new();
    for record in records {
        match merged.last_mut() {
            Some(known) if known.key == record.key && record.first <= known.last => {
                // The spans are intersected: the wide one of a node that was away must not join two events.
                known.first = known.first.max(record.first);
                known.time_ms = known.time_ms.min(record.time_ms);
                known.seen_by.extend(record.seen_by);
                known.seen_by.sort_unstable();
                known.seen_by.dedup();
            }
            _ => merged.push(record),
        }
    }
    merged.sort_by_key(|record| Reverse(record.time_ms));
    let mut counts = [0; CATEGORIES.len() + 1];
    merged.retain(|record| {
        // The categories of a newer build share the last count.
        let index = CATEGORIES.iter().position(|known| *known == category(record)).unwrap_or(CATEGORIES.len());
        counts[index] += 1;
        counts[index] <= RECORDS_MAX
    });
    merged
}

/// Records that differ only in their subjects.
struct Group<'a> {
    newest: &'a EventRecord,
    oldest_ms: u64,
    subjects: BTreeSet<&'a str>,
    keyspaces: BTreeSet<&'a str>,
}

impl Group<'_> {
    fn accepts(&self, record: &EventRecord) -> bool {
        !record.subject.is_empty()
            && self.oldest_ms.saturating_sub(record.time_ms) <= FOLD_GAP_MS_MAX
            && !self.subjects.contains(record.subject.as_str())
    }

    fn event(&self) -> ClusterEvent {
        let record = self.newest;
        let mut message = record.text.clone();
        if !record.subject.is_empty() {
            let noun = if category(record) == "backup" { "keyspace" } else { "shard" };
            message = format!("{message} {}", named(noun, &Vec::from_iter(&self.subjects)));
        }
        if !record.seen_by.is_empty() {
            message = format!("{message}, as seen from {}", named("node", &record.seen_by));
        }
        ClusterEvent {
            time_ms: record.time_ms,
            kind: record.kind.clone(),
            message,
            nodes: record.nodes.clone(),
            keyspaces: self.keyspaces.iter().filter(|name| !name.is_empty()).map(|name| (*name).to_owned()).collect(),
        }
    }
}

/// The events of merged records, the newest first. The elections after a failure become one event for each new leader.
#[must_use]
pub fn fold(records: &[EventRecord]) -> Vec<ClusterEvent> {
    let mut groups: Vec<Group<'_>> = Vec::new();
    let mut oldest_by_text: BTreeMap<&str, usize> = BTreeMap::new();
    for record in records {
        let open = oldest_by_text.get(record.text.as_str()).copied().filter(|index| groups[*index].accepts(record));
        let index = open.unwrap_or(groups.len());
        if open.is_none() {
            groups.push(Group { newest: record, oldest_ms: 0, subjects: BTreeSet::new(), keyspaces: BTreeSet::new() });
            oldest_by_text.insert(&record.text, index);
        }
        let group = &mut groups[index];
        group.oldest_ms = record.time_ms;
        group.subjects.insert(&record.subject);
        group.keyspaces.insert(&record.keyspace);
    }
    groups.iter().map(Group::event).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::events::record;

    fn seen(kind: &str, span: [u64; 2], time_ms: u64) -> EventRecord {
        EventRecord { first: span[0], last: span[1], time_ms, ..record(kind.to_owned(), kind, kind.to_owned()) }
    }

    fn times(records: &[EventRecord]) -> Vec<u64> {
        records.iter().map(|record| record.time_ms).collect()
    }

    #[test]
    fn node_that_was_away_adds_no_event_and_joins_none() {
        let altered = |span, time_ms| seen("keyspace_altered", span, time_ms);
        let mut records =
            vec![altered([21, 21], 100), altered([20, 22], 101), altered([41, 41], 200), altered([11, 50], 900)];
        let merged = merge(records.clone());
        assert_eq!(times(&merged), [200, 100]);
        records.reverse();
        assert_eq!(merge(records), merged);
        assert_eq!(merge([merged.clone(), merged.clone()].concat()), merged);
    }

    #[test]
    fn one_category_does_not_push_out_another() {
        let elections = (1..=5_000).map(|term| seen("leader_changed", [term, term], term));
        let merged = merge(elections.chain([seen("node_down", [0, 0], 0)]).collect());
        assert_eq!(merged.len(), RECORDS_MAX + 1);
        assert_eq!(merged[0].time_ms, 5_000);
        assert_eq!(merged[RECORDS_MAX].kind, "node_down");
    }

    #[test]
    fn close_records_with_different_subjects_are_one_event() {
        let backup = |name: &str, time_ms| EventRecord {
            subject: name.to_owned(),
            time_ms,
            ..record(String::new(), "backup_done", "backed up".to_owned())
        };
        let events = fold(&[backup("b", 90_000), backup("a", 89_000), backup("a", 88_000), backup("c", 1_000)]);
        let messages: Vec<&str> = events.iter().map(|event| event.message.as_str()).collect();
        assert_eq!(messages, ["backed up keyspaces a, b", "backed up keyspace a", "backed up keyspace c"]);
    }
}
