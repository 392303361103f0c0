//! Read-ahead for `apply`: a row that is not in memory is read together with those of the entry's next writes.
//!
//! **Invariant.** The read-ahead holds only rows of the shard's own range, as they were before the batch. Only that
//! batch changes these rows, so they are current for every key that the batch has not edited. The caller checks the
//! batch first.

use crate::{
    command::Command,
    engine::{ColumnFamily, Engine},
    error::StorageError,
    keys,
};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, PlacementRange};

/// The most rows held at once. RocksDB splits a larger multi-get into batches of this size.
const ROWS_MAX: usize = 32;

/// The rows of the last multi-get of one batch.
pub(super) struct ReadAhead<'a> {
    engine: &'a dyn Engine,
    keyspace: KeyspaceId,
    /// Placement keys, ascending.
    keys: Vec<Bytes>,
    /// The stored row of each key.
    rows: Vec<Option<Bytes>>,
}

impl<'a> ReadAhead<'a> {
    pub(super) fn new(engine: &'a dyn Engine, keyspace: KeyspaceId) -> Self {
        ReadAhead { engine, keyspace, keys: Vec::new(), rows: Vec::new() }
    }

    /// The engine's row of `key`, after which the `following` keys will be read. `range` is the shard's.
    pub(super) fn get<'k>(
        &mut self,
        key: &Bytes,
        following: impl Iterator<Item = &'k Bytes>,
        range: Option<&PlacementRange>,
    ) -> Result<Option<Bytes>, StorageError> {
        if let Ok(at) = self.keys.binary_search(key) {
            return Ok(self.rows[at].clone());
        }
        let mut wanted = vec![key.clone()];
        for next in following.take(ROWS_MAX - 1) {
            if range.is_some_and(|range| range.contains(next)) {
                wanted.push(next.clone());
            }
        }
        wanted.sort_unstable();
        wanted.dedup();
        let mut buffer = Vec::new();
        self.rows = self.engine.get_many(ColumnFamily::Data, &keys::data_keys(&mut buffer, self.keyspace, &wanted))?;
        self.keys = wanted;
        Ok(self.rows[self.keys.partition_point(|other| other < key)].clone())
    }
}

/// The keys of the plain writes at the start of `commands`, in order, from behind `key`.
pub(super) fn keys_after<'k>(key: &'k Bytes, commands: &'k [Command]) -> impl Iterator<Item = &'k Bytes> {
    let writes = commands.iter().map_while(|command| match command {
        Command::Write(write) => Some(&write.operations),
        _ => None,
    });
    writes.flatten().map(|operation| operation.key()).skip_while(move |other| *other != key).skip(1)
}
