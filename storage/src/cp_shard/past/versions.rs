//! Lists the versions of one key, newest first: its current row, then what each of its undo rows replaced.

use crate::{
    codec::history::decode_undo,
    cp_shard::ShardState,
    engine::{ColumnFamily, Direction, KeyRange, View},
    entry::Entry,
    error::StorageError,
    history::History,
    keys,
};
use kvorum_api::{KeyspaceId, Stamp};

/// Which versions to list. A page has at least one, if there is any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionsPage {
    /// To continue: the `next` of the last page.
    pub before: Option<Stamp>,
    pub versions_max: usize,
    /// Of values.
    pub bytes_max: usize,
}

/// What a key held for a while.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyVersion {
    /// `None` = the key did not exist. An entry may have expired before `until`.
    pub entry: Option<Entry>,
    /// The first stamp at which a read finds it; `None` = at or below the floor.
    pub from: Option<Stamp>,
    /// The stamp of the change that replaced it; `None` = it is current.
    pub until: Option<Stamp>,
}

/// One page of a key's versions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyVersions {
    /// Newest first.
    pub versions: Vec<KeyVersion>,
    /// Set if there are older ones.
    pub next: Option<Stamp>,
    /// The shard's floor; `None` if it records nothing.
    pub floor: Option<Stamp>,
}

pub(crate) fn list(
    view: &dyn View,
    state: &ShardState,
    keyspace: KeyspaceId,
    key: &[u8],
    page: VersionsPage,
) -> Result<KeyVersions, StorageError> {
    let floor = state.history.as_ref().map(History::floor);
    let mut range = match floor {
        Some(floor) => keys::undo_range_above(keyspace, key, floor),
        None => KeyRange::new([], Some([])),
    };
    if let (Some(before), Some(_)) = (page.before, floor) {
        range.end = Some(keys::undo_range_above(keyspace, key, before).start);
    }
    let mut undo_rows = view.cursor(ColumnFamily::History, range, Direction::Reverse);
    let mut next_undo = || -> Result<Option<KeyVersion>, StorageError> {
        let Some((key, value)) = undo_rows.next()? else { return Ok(None) };
        Ok(Some(KeyVersion { entry: decode_undo(value)?, from: None, until: Some(keys::undo_stamp(&key)) }))
    };
    let mut upcoming = match page.before {
        Some(_) => next_undo()?,
        None => {
            let entry = view.get(ColumnFamily::Data, &keys::data_key(keyspace, key))?.map(Entry::decode).transpose()?;
            Some(KeyVersion { entry, from: None, until: None })
        }
    };
    let mut versions = Vec::new();
    let mut bytes = 0;
    while let Some(mut version) = upcoming {
        bytes += version.entry.as_ref().map_or(0, Entry::value_bytes);
        if !versions.is_empty() && (versions.len() >= page.versions_max || bytes > page.bytes_max) {
            return Ok(KeyVersions { versions, next: version.until, floor });
        }
        upcoming = next_undo()?;
        version.from = upcoming.as_ref().and_then(|older| older.until);
        versions.push(version);
    }
    Ok(KeyVersions { versions, next: None, floor })
}
