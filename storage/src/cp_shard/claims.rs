//! The claims of the CP shards in an engine: which rows each stored state owns, whether its shard is open or not.
//!
//! A split writes the state of both children before anything else on the node names them. So only the engine can tell
//! which rows are taken.
//!
//! **Invariant.** Erasing a shard deletes the rows that its own stored state claims, and no others. A sealed state
//! claims none.

use super::{ShardSpec, ShardState};
use crate::{
    codec::field,
    engine::{Batch, ColumnFamily, Direction, Engine, KeyRange, View},
    error::StorageError,
    keys::{self, MetaKind},
    planted,
};
use kvorum_api::{KeyspaceId, PlacementRange, ShardId};

/// The format of the keyspace row.
const FORMAT: u8 = 1;

/// The rows that a shard's stored state owns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    pub shard: ShardId,
    /// `None` if the shard has applied no `Configure` at feature version 5, and is no child of a split.
    pub keyspace: Option<KeyspaceId>,
    pub range: PlacementRange,
}

/// The claims of all configured shards that are not sealed, by ascending id. May block on disk I/O.
///
/// # Errors
/// An engine error or an unknown format.
pub fn claims(engine: &dyn Engine) -> Result<Vec<Claim>, StorageError> {
    in_view(&*engine.view())
}

pub(super) fn in_view(view: &dyn View) -> Result<Vec<Claim>, StorageError> {
    let mut states = view.cursor(ColumnFamily::Meta, KeyRange::prefix([MetaKind::State as u8]), Direction::Forward);
    let mut claims = Vec::new();
    while let Some((key, record)) = states.next()? {
        let shard = keys::shard_of(&key);
        if let Some(range) = ShardState::of_record(record)?.range() {
            claims.push(Claim { shard, keyspace: stored_keyspace(view, shard)?, range: range.clone() });
        }
    }
    Ok(claims)
}

/// Deletes a shard's state and the rows that it claims. `keyspace` is used if the state has none; without either, the
/// rows stay.
pub(super) fn delete_shard(
    view: &dyn View,
    batch: &mut Batch,
    shard: ShardId,
    keyspace: Option<KeyspaceId>,
) -> Result<(), StorageError> {
    if let Some(keyspace) = stored_keyspace(view, shard)?.or(keyspace)
        && let Some(record) = view.get(ColumnFamily::Meta, &keys::meta_key(MetaKind::State, shard))?
    {
        let mut state = ShardState::of_record(record)?;
        if planted!("late-parent-erases-rows") {
            state.sealed = None;
        }
        if let Some(range) = state.range() {
            delete_ranges(view, batch, keys::placed_ranges(keyspace, range))?;
        }
    }
    delete_ranges(view, batch, keys::own_ranges(shard))
}

/// Empty ranges are skipped: a range tombstone would force later ingested files into an upper level, from where they
/// would have to be compacted down.
pub(super) fn delete_ranges(
    view: &dyn View,
    batch: &mut Batch,
    ranges: impl IntoIterator<Item = (ColumnFamily, KeyRange)>,
) -> Result<(), StorageError> {
    for (column, range) in ranges {
        let may_have_rows = match view.cursor(column, range.clone(), Direction::Forward).next() {
            Err(StorageError::Damaged(_)) => true,
            first => first?.is_some(),
        };
        if may_have_rows {
            let end = range.end.expect("the last shard and the last keyspace are reserved");
            batch.delete_range(column, range.start, end);
        }
    }
    Ok(())
}

/// Records which keyspace a shard's range is in.
pub(super) fn put_keyspace(batch: &mut Batch, spec: ShardSpec) {
    let key = keys::meta_key(MetaKind::Keyspace, spec.shard);
    batch.put(ColumnFamily::Meta, key, field::encode(FORMAT, &spec.keyspace));
}

fn stored_keyspace(view: &dyn View, shard: ShardId) -> Result<Option<KeyspaceId>, StorageError> {
    match view.get(ColumnFamily::Meta, &keys::meta_key(MetaKind::Keyspace, shard))? {
        Some(record) => Ok(Some(field::decode("keyspace of a shard", record, FORMAT)?)),
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{engine::Edit, golden::golden};

    #[test]
    fn keyspace_row_golden_bytes() {
        let mut batch = Batch::new();
        put_keyspace(&mut batch, ShardSpec { shard: ShardId(2), keyspace: KeyspaceId(3) });
        assert_eq!(batch.edits(), [Edit::Put(ColumnFamily::Meta, golden("18 u64:2"), golden("1 u32:3"))]);
    }
}
