//! The reference model of the journal: logs as plain maps, with a snapshot after every record.

use bytes::Bytes;
use kvorum_api::GroupId;
use kvorum_storage::journal::{Completion, GroupState, Journal, LogRecord, MetaRecord, NODE_GROUP};
use kvorum_storage::{StorageError, journal::JournalOptions};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Everything that can be read from a journal.
pub type Snapshot = BTreeMap<GroupId, (GroupState, Vec<LogRecord>)>;

/// Reads a journal's current contents.
pub fn snapshot(journal: &dyn Journal) -> Snapshot {
    try_snapshot(journal).expect("a running disk reads")
}

fn try_snapshot(journal: &dyn Journal) -> Result<Snapshot, StorageError> {
    let entries = |group| journal.entries(group, 0..u64::MAX, usize::MAX);
    journal.groups().into_iter().map(|group| Ok((group, (journal.group(group), entries(group)?)))).collect()
}

/// Segments so small that a handful of records fills one.
pub fn tiny() -> JournalOptions {
    JournalOptions { segment_bytes: 2048, bytes_max: 6 << 10, cache_bytes_max: 200, ..JournalOptions::small() }
}

/// A journal operation.
#[derive(Clone, Debug)]
pub enum Op {
    Append { group: u64, count: u64, bytes: usize },
    TruncateAfter { group: u64, back: u64 },
    Purge { group: u64, ahead: u64 },
    Vote { group: u64 },
    Committed { group: u64 },
    Replica { group: u64 },
    InstallBegin { group: u64 },
    InstallDone { group: u64 },
    Remove { group: u64 },
    NodeState,
}

pub fn ops() -> impl Strategy<Value = Op> {
    let group = 1..4u64;
    prop_oneof![
        8 => (group.clone(), 1..4u64, 0..120usize).prop_map(|(group, count, bytes)| Op::Append { group, count, bytes }),
        2 => (group.clone(), 0..4u64).prop_map(|(group, back)| Op::TruncateAfter { group, back }),
        4 => (group.clone(), 0..6u64).prop_map(|(group, ahead)| Op::Purge { group, ahead }),
        2 => group.clone().prop_map(|group| Op::Vote { group }),
        1 => group.clone().prop_map(|group| Op::Committed { group }),
        1 => group.clone().prop_map(|group| Op::Replica { group }),
        1 => group.clone().prop_map(|group| Op::InstallBegin { group }),
        1 => group.clone().prop_map(|group| Op::InstallDone { group }),
        1 => group.prop_map(|group| Op::Remove { group }),
        1 => Just(Op::NodeState),
    ]
}

/// All snapshots so far, and the last one that was reported durable.
pub struct Model {
    history: Vec<Snapshot>,
    reported: Arc<AtomicUsize>,
    /// Makes every payload and meta record unique.
    unique: u64,
}

impl Model {
    pub fn new() -> Self {
        Model { history: vec![Snapshot::new()], reported: Arc::default(), unique: 0 }
    }

    fn now(&self) -> &Snapshot {
        self.history.last().unwrap()
    }

    fn unique(&mut self) -> Bytes {
        self.unique += 1;
        Bytes::from(format!("<{}>", self.unique))
    }

    /// Submits `op` to the journal and, if it is accepted, to the model.
    pub fn submit(&mut self, journal: &dyn Journal, op: &Op) -> Result<(), StorageError> {
        let (group, records) = self.records(op);
        if records.is_empty() {
            return Ok(());
        }
        let mut snapshots = Vec::new();
        for record in &records {
            let mut next = snapshots.last().unwrap_or(self.now()).clone();
            apply(&mut next, group, record);
            snapshots.push(next);
        }
        let reported = self.reported.clone();
        let upto = self.history.len() + snapshots.len() - 1;
        let done = Completion::Signal(Box::new(move |result| {
            if result.is_ok() {
                reported.fetch_max(upto, Ordering::SeqCst);
            }
        }));
        match records.into_iter().next().unwrap() {
            Record::Meta(meta) => journal.append_meta(group, meta, done)?,
            Record::Entry(first) => {
                let count = snapshots.len() as u64;
                let entry = |index| {
                    let (_, entries) = &snapshots.last().unwrap()[&group];
                    entries.iter().find(|entry| entry.index == index).unwrap().clone()
                };
                journal.append(group, (first.index..first.index + count).map(entry).collect(), done)?;
            }
        }
        self.history.extend(snapshots);
        match try_snapshot(journal) {
            Ok(found) => assert_eq!(&found, self.now(), "readable as soon as the call returns"),
            Err(error) => assert!(matches!(error, StorageError::Io { .. }), "{error}"),
        }
        Ok(())
    }

    fn records(&mut self, op: &Op) -> (GroupId, Vec<Record>) {
        let known = |group| self.now().get(&GroupId(group)).cloned().unwrap_or_default();
        let (group, meta) = match *op {
            Op::Append { group, count, bytes } => {
                let (state, entries) = known(group);
                let purged = state.purged.as_ref().map(|(index, _)| *index);
                let next = entries.last().map(|entry| entry.index).or(purged).map_or(1, |last| last + 1);
                let payload = Bytes::from([&self.unique()[..], &vec![b'.'; bytes]].concat());
                let entry = |index| LogRecord { index, term: self.unique, payload: payload.clone() };
                return (GroupId(group), (next..next + count).map(entry).map(Record::Entry).collect());
            }
            Op::TruncateAfter { group, back } => match known(group).1.last() {
                Some(last) => (group, MetaRecord::TruncatedAfter(last.index.checked_sub(back))),
                None => return (GroupId(group), Vec::new()),
            },
            Op::Purge { group, ahead } => {
                let (state, entries) = known(group);
                let from = state.purged.map_or(0, |(index, _)| index);
                let index = entries.first().map_or(from, |first| first.index - 1) + ahead;
                (group, MetaRecord::Purged { index: index.max(from), log_id: self.unique() })
            }
            Op::Vote { group } => (group, MetaRecord::Vote(self.unique())),
            Op::Committed { group } => (group, MetaRecord::Committed(self.unique())),
            Op::InstallBegin { group } => (group, MetaRecord::InstallBegin(self.unique())),
            Op::InstallDone { group } => (group, MetaRecord::InstallDone),
            Op::Remove { group } => (group, MetaRecord::ReplicaRemoved),
            Op::NodeState => (NODE_GROUP.0, MetaRecord::NodeState(self.unique())),
            Op::Replica { group } => {
                let _ = self.unique();
                (group, MetaRecord::Replica(self.unique))
            }
        };
        (GroupId(group), vec![Record::Meta(meta)])
    }

    /// The index of the latest snapshot equal to `found`, if that includes everything reported durable.
    pub fn matching(&self, found: &Snapshot) -> Option<usize> {
        let reported = self.reported.load(Ordering::SeqCst);
        let position = self.history[reported..].iter().rposition(|snapshot| snapshot == found)?;
        Some(reported + position)
    }

    /// The index of the last snapshot.
    pub fn last(&self) -> usize {
        self.history.len() - 1
    }

    /// Whether this entry was ever in the log of `group`.
    pub fn was_written(&self, group: GroupId, entry: &LogRecord) -> bool {
        self.history.iter().filter_map(|snapshot| snapshot.get(&group)).any(|(_, entries)| entries.contains(entry))
    }

    /// Drops the durability reports, for damage that recovery cannot detect.
    pub fn clear_reports(&self) {
        self.reported.store(0, Ordering::SeqCst);
    }

    /// Continues from the state that recovery found.
    pub fn resume(&mut self, found: Snapshot) {
        self.history = vec![found];
        self.reported = Arc::default();
    }
}

enum Record {
    Entry(LogRecord),
    Meta(MetaRecord),
}

fn apply(snapshot: &mut Snapshot, group: GroupId, record: &Record) {
    let (state, entries) = snapshot.entry(group).or_default();
    match record {
        Record::Entry(entry) => entries.push(entry.clone()),
        Record::Meta(MetaRecord::Vote(bytes)) => state.vote = Some(bytes.clone()),
        Record::Meta(MetaRecord::Committed(bytes)) => state.committed = Some(bytes.clone()),
        Record::Meta(MetaRecord::NodeState(bytes)) => state.node_state = Some(bytes.clone()),
        Record::Meta(MetaRecord::Replica(id)) => state.replica = Some(*id),
        Record::Meta(MetaRecord::InstallBegin(bytes)) => state.installing = Some(bytes.clone()),
        Record::Meta(MetaRecord::InstallDone) => state.installing = None,
        Record::Meta(MetaRecord::Purged { index, log_id }) => {
            state.purged = Some((*index, log_id.clone()));
            entries.retain(|entry| entry.index > *index);
        }
        Record::Meta(MetaRecord::TruncatedAfter(last)) => entries.retain(|entry| Some(entry.index) <= *last),
        Record::Meta(MetaRecord::ReplicaRemoved) => {
            *state = GroupState::default();
            entries.clear();
        }
    }
    state.entries = entries.first().zip(entries.last()).map(|(first, last)| (first.index, last.index));
    if *state == GroupState::default() {
        snapshot.remove(&group);
    }
}
