//! Deletes the data of dropped shards that no longer have a replica.
//!
//! ```text
//!   all state and claimed rows   of each listed shard          ┐
//!   rows, undo rows and pages    of every dropped keyspace     ┴─▶ one batch ─▶ discard the stages ─▶ caller's flush
//! ```
//!
//! A node that learns only after a restart that a shard was dropped knows just its id, and perhaps not its range or
//! keyspace. A dropped keyspace has no live shard, so all its rows can go.
//!
//! **Invariant.** Live shards are untouched: changelog and state are keyed by shard, and rows are deleted only with
//! the state that claims them or with their whole keyspace. Idempotent, and durable with the engine's next flush.
//!
//! The caller decides from the cluster map what was dropped. A shard that still has a replica is removed by
//! [`CpShard::remove`](super::CpShard::remove), which also blocks access to it.

use super::{claims, kept_rows::placeholder};
use crate::{
    engine::{Batch, ColumnFamily, Engine},
    error::StorageError,
    keys,
};
use kvorum_api::{KeyspaceId, ShardId};

/// Leftover data of dropped shards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Orphans {
    /// Shards that were dropped.
    pub shards: Vec<ShardId>,
    /// The ids of their snapshot stages.
    pub stages: Vec<u64>,
}

impl Orphans {
    /// Deletes the data of these shards and the rows of the `dropped` keyspaces; durable with the engine's next flush.
    /// It reads no other keyspace, and unreadable rows do not stop it: their repair may be waiting for this erase.
    ///
    /// # Errors
    /// An engine error; retry.
    pub fn erase(&self, engine: &dyn Engine, dropped: &[KeyspaceId]) -> Result<(), StorageError> {
        let view = engine.view();
        let mut batch = Batch::new();
        for shard in &self.shards {
            claims::delete_shard(&*view, &mut batch, *shard, None)?;
            claims::delete_ranges(&*view, &mut batch, keys::own_ranges(placeholder(*shard)))?;
        }
        for keyspace in dropped {
            let columns = [ColumnFamily::Data, ColumnFamily::History, ColumnFamily::Locks];
            claims::delete_ranges(&*view, &mut batch, columns.map(|column| (column, keys::keyspace_range(*keyspace))))?;
        }
        if !batch.is_empty() {
            engine.write(&batch)?;
        }
        self.stages.iter().try_for_each(|stage| engine.discard_stage(*stage))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::mem::MemDisk;

    #[test]
    fn unreadable_rows_do_not_stop_the_erase() {
        let disk = MemDisk::new();
        let engine = disk.open();
        let key = |keyspace, key: &[u8]| keys::data_key(KeyspaceId(keyspace), key);
        let mut batch = Batch::new();
        for keyspace in 1..=3 {
            batch.put(ColumnFamily::Data, key(keyspace, b"row"), "value");
        }
        engine.write(&batch).unwrap();
        for keyspace in 1..=2 {
            disk.damage(ColumnFamily::Data, &key(keyspace, b"a"), &key(keyspace, b"b"));
        }
        Orphans::default().erase(&*engine, &[KeyspaceId(2), KeyspaceId(3)]).unwrap();
        let has_row = |keyspace| engine.get(ColumnFamily::Data, &key(keyspace, b"row")).unwrap().is_some();
        assert_eq!([1, 2, 3].map(has_row), [true, false, false]);
    }
}
