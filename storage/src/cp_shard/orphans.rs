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
    engine::{Batch, ColumnFamily, Direction, Engine, KeyRange, View},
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
    /// Deletes the data of these shards and the rows of every keyspace for which `is_dropped` is true; durable with the
    /// engine's next flush. Costs one seek per keyspace with rows.
    ///
    /// # Errors
    /// An engine error; retry.
    pub fn erase(&self, engine: &dyn Engine, is_dropped: impl Fn(KeyspaceId) -> bool) -> Result<(), StorageError> {
        let view = engine.view();
        let mut batch = Batch::new();
        for shard in &self.shards {
            claims::delete_shard(&*view, &mut batch, *shard, None)?;
            claims::delete_ranges(&*view, &mut batch, keys::own_ranges(placeholder(*shard)))?;
        }
        for column in [ColumnFamily::Data, ColumnFamily::History, ColumnFamily::Locks] {
            for keyspace in keyspaces(&*view, column)?.into_iter().filter(|keyspace| is_dropped(*keyspace)) {
                remove(&mut batch, column, keys::keyspace_range(keyspace));
            }
        }
        if !batch.is_empty() {
            engine.write(&batch)?;
        }
        self.stages.iter().try_for_each(|stage| engine.discard_stage(*stage))
    }
}

/// Keyspaces that have rows in `column`, found by seeking from one to the next.
fn keyspaces(view: &dyn View, column: ColumnFamily) -> Result<Vec<KeyspaceId>, StorageError> {
    let mut found = Vec::new();
    let mut rest = KeyRange::all();
    while let Some(key) = first_key(view, column, rest)? {
        let keyspace = keys::keyspace_of(&key);
        found.push(keyspace);
        let Some(next) = keys::keyspace_range(keyspace).end else { break };
        rest = KeyRange { start: next, end: None };
    }
    Ok(found)
}

fn first_key(view: &dyn View, column: ColumnFamily, range: KeyRange) -> Result<Option<bytes::Bytes>, StorageError> {
    Ok(view.cursor(column, range, Direction::Forward).next()?.map(|(key, _)| key))
}

fn remove(batch: &mut Batch, column: ColumnFamily, range: KeyRange) {
    let end = range.end.expect("the last shard and the last keyspace are reserved");
    batch.delete_range(column, range.start, end);
}
