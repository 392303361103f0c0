//! Copies an engine and a journal into others, to change how they are stored. Nothing else may use either meanwhile.
//!
//! **Invariant.** The source is only read, and the target is durable on return.

use crate::{
    engine::{Batch, ColumnFamily, Direction, Engine, KeyRange},
    error::StorageError,
    journal::{Completion, Journal, MetaRecord},
};
use kvorum_api::GroupId;
use std::sync::mpsc;

/// The size of one write to the target.
const CHUNK_BYTES: usize = 1 << 20;

/// Copies all rows, in key order. After an interruption it continues behind the last row that `to` has kept, so `from`
/// must not have changed. Stages are not copied. `progress` gets the bytes of each write.
///
/// # Errors
/// Either engine's.
pub fn rows(from: &dyn Engine, to: &dyn Engine, progress: &mut dyn FnMut(usize)) -> Result<(), StorageError> {
    for column in ColumnFamily::ALL {
        let last = to.view().cursor(column, KeyRange::all(), Direction::Reverse).next()?;
        let start = last.map(|(key, _)| [&key[..], &[0]].concat()).unwrap_or_default();
        let mut cursor = from.view().cursor(column, KeyRange { start, end: None }, Direction::Forward);
        let mut batch = Batch::new();
        while let Some((key, value)) = cursor.next()? {
            batch.put(column, key, value);
            if batch.bytes() >= CHUNK_BYTES {
                progress(batch.bytes());
                to.write_consuming(std::mem::take(&mut batch))?;
            }
        }
        to.write_consuming(batch)?;
    }
    to.flush()
}

/// Copies the live records of every group into an empty journal. Blocks while they are synced.
///
/// # Errors
/// Either journal's.
pub fn records(from: &dyn Journal, to: &dyn Journal) -> Result<(), StorageError> {
    let groups = from.groups();
    for &group in &groups {
        let state = from.group(group);
        let metas = [
            state.replica.map(MetaRecord::Replica),
            state.vote.map(MetaRecord::Vote),
            state.committed.map(MetaRecord::Committed),
            state.purged.map(|(index, log_id)| MetaRecord::Purged { index, log_id }),
            state.installing.map(MetaRecord::InstallBegin),
            state.node_state.map(MetaRecord::NodeState),
        ];
        for meta in metas.into_iter().flatten() {
            to.append_meta(group, meta, Completion::None)?;
        }
        let Some((mut next, last)) = state.entries else { continue };
        while next <= last {
            let entries = from.entries(group, next..last + 1, CHUNK_BYTES)?;
            next += entries.len() as u64;
            to.append(group, entries, Completion::None)?;
            wait_until_durable(to, group)?;
        }
    }
    groups.into_iter().try_for_each(|group| wait_until_durable(to, group))
}

fn wait_until_durable(journal: &dyn Journal, group: GroupId) -> Result<(), StorageError> {
    let (sender, receiver) = mpsc::sync_channel(1);
    journal.when_durable(group, u64::MAX, Box::new(move |result| drop(sender.send(result))));
    receiver.recv().map_err(|_| StorageError::Stopped)?.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        cipher::tests::Runs,
        engine::{
            Encrypted,
            mem::{MemDisk as EngineDisk, MemEngine},
        },
        journal::{JournalOptions, LogRecord, MemDisk, MemJournal, NODE_GROUP},
    };
    use bytes::Bytes;
    use std::{iter, sync::Arc};

    fn all_rows(engine: &dyn Engine) -> [Vec<(Bytes, Bytes)>; 5] {
        ColumnFamily::ALL.map(|column| {
            let mut cursor = engine.view().cursor(column, KeyRange::all(), Direction::Forward);
            iter::from_fn(|| cursor.next().unwrap()).collect()
        })
    }

    #[test]
    fn copy_of_rows_resumes_after_a_power_loss() {
        let from = MemEngine::fresh();
        let disk = EngineDisk::new();
        let runs = Runs::default();
        let mut batch = Batch::new();
        for column in [ColumnFamily::Data, ColumnFamily::Meta] {
            (0..3).for_each(|length| batch.put(column, vec![0; length], vec![length as u8; CHUNK_BYTES]));
        }
        from.write(&batch).unwrap();
        // Each run keeps one row, and fails at the next.
        let failures = (0..10).take_while(|_| {
            let to = Encrypted::<Arc<dyn Engine>>::new(disk.open(), runs.start());
            let mut writes = 0;
            let copied = rows(&*from, &to, &mut |_| {
                writes += 1;
                if writes == 2 {
                    to.flush().unwrap();
                    disk.fail_next_write(StorageError::Stopped);
                }
            });
            disk.lose_power();
            copied.is_err()
        });
        assert_eq!(failures.count(), 5);
        assert!(all_rows(&Encrypted::<Arc<dyn Engine>>::new(disk.open(), runs.start())) == all_rows(&*from));
    }

    #[test]
    fn copy_of_a_journal_has_every_group_and_is_durable() {
        let disk = MemDisk::new();
        let runs = Runs::default();
        let from = MemJournal::open(MemDisk::new(), JournalOptions::small()).unwrap();
        let entries = (1..=5).map(|index| LogRecord { index, term: 2, payload: "marker".repeat(80_000).into() });
        from.append(GroupId(1), entries.collect(), Completion::None).unwrap();
        let metas = [
            (GroupId(1), MetaRecord::Purged { index: 2, log_id: "p".into() }),
            (GroupId(1), MetaRecord::Vote("v".into())),
            (GroupId(2), MetaRecord::Replica(7)),
            (GroupId(2), MetaRecord::InstallBegin("marker".into())),
            (NODE_GROUP, MetaRecord::NodeState("n".into())),
            (NODE_GROUP, MetaRecord::Committed("c".into())),
        ];
        metas.into_iter().for_each(|(group, meta)| from.append_meta(group, meta, Completion::None).unwrap());
        let open = || MemJournal::open_with(disk.clone(), JournalOptions::small(), Some(runs.start())).unwrap();
        let to = open();
        records(&*from, &*to).unwrap();
        disk.lose_power(|_| false);
        let contents = |journal: &dyn Journal| {
            let of = |group| (group, journal.group(group), journal.entries(group, 0..9, usize::MAX).unwrap());
            journal.groups().into_iter().map(of).collect::<Vec<_>>()
        };
        assert!(contents(&*open()) == contents(&*from));
        assert!(disk.files().iter().all(|name| !disk.read(name).unwrap().windows(6).any(|bytes| bytes == b"marker")));
        assert!(matches!(MemJournal::open(disk, JournalOptions::small()), Err(StorageError::Encryption(_))));
    }
}
