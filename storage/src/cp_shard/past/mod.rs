//! Reads of a CP shard at a moment in its past.
//!
//! **Invariant.** Rows, undo rows, floor and holds come from one engine view, and expiry is judged by the moment's own
//! millisecond. So a read at one moment gives the same answer on every replica and at any later time, or is refused.
//!
//! The caller first waits for the intents that may commit at or below the moment:
//! [`CpShard::blockers_at`](super::CpShard::blockers_at).

mod scan;
mod sweep;
pub(super) mod versions;

pub use scan::PastScan;
pub(super) use sweep::HistorySweeper;
pub use versions::{KeyVersion, KeyVersions, VersionsPage};

use super::{
    ScanRange, ShardSpec, ShardState,
    apply::steps::{RowSource, evaluate_steps, is_in_range},
};
use crate::{
    codec::{
        history::{decode_undo, decode_undo_index},
        pages::decode_page,
    },
    engine::{ColumnFamily, Direction, View},
    entry::Entry,
    error::StorageError,
    history::{HistoryRefusal, Moment},
    index::IndexRefusal,
    keys::{self, pages::Generation},
    pages::PageRead,
    txn::{Key, Part, Table, Target, Verdict},
};
use bytes::Bytes;
use kvorum_api::{LogPosition, PlacementRange, Stamp};
use scan::PastCursor;
use std::{collections::BTreeSet, sync::Arc};

/// The memory of a set of changed keys, and that of a key in it without its own bytes.
const CHANGED_BYTES_MAX: usize = 4 << 20;
const CHANGED_KEY_BYTES: usize = 64;

/// A shard as it was at one stamp. It pins an engine view, so its holder must bound its life.
#[derive(Clone)]
pub struct PastView {
    pub(super) view: Arc<dyn View>,
    spec: ShardSpec,
    stamp: Stamp,
    /// The state in the view, with the moment's time as its logged time.
    state: ShardState,
}

impl PastView {
    /// The shard at a moment, from a view and the state that was read from it.
    pub(super) fn new(
        view: Arc<dyn View>,
        spec: ShardSpec,
        mut state: ShardState,
        at: Moment,
    ) -> Result<Self, HistoryRefusal> {
        state.check_moment(at)?;
        state.logged_time_ms = at.stamp.ms();
        Ok(PastView { view, spec, stamp: at.stamp, state })
    }

    /// The applied position of the engine view, which is at or after the moment.
    #[must_use]
    pub fn position(&self) -> Option<LogPosition> {
        self.state.applied.position
    }

    /// The seq of the first change that the engine view lacks.
    #[must_use]
    pub fn change_next_seq(&self) -> u64 {
        self.state.change_next_seq
    }

    /// The entry that a placement key had, unless it had expired. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, or `OutOfRange`.
    pub fn get(&self, key: &[u8]) -> Result<Option<Entry>, StorageError> {
        self.state.check_owns(key)?;
        Ok(self.stored(key)?.filter(|entry| !entry.is_expired_at(self.stamp.ms())))
    }

    /// The pages of a row that the moment has, even if they were removed since. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, or `OutOfRange`.
    pub fn read_pages(&self, read: &PageRead) -> Result<Vec<Option<Bytes>>, StorageError> {
        self.state.check_owns(&read.key)?;
        let generation = Generation::of_read(self.spec.keyspace, read);
        read.answer(|id| {
            let mut stored = self.view.get(ColumnFamily::Locks, &generation.page_key(id))?;
            if stored.is_none() {
                let range = generation.undo_range_above(id, self.stamp);
                stored = self.view.cursor(ColumnFamily::History, range, Direction::Forward).next()?.map(|row| row.1);
            }
            stored.map(decode_page).transpose()
        })
    }

    /// Scans the part of `range` that the shard owns.
    #[must_use]
    pub fn scan(&self, range: &ScanRange) -> PastScan {
        let requested = PlacementRange { start: range.start.clone(), end: range.end.clone() };
        let bounds = match self.state.range() {
            Some(own) => own.intersection(&requested),
            None => PlacementRange { start: Bytes::new(), end: Some(Bytes::new()) },
        };
        let direction = if range.reverse { Direction::Reverse } else { Direction::Forward };
        PastScan::new(PastCursor::new(self, &bounds, direction), range.keys_only)
    }

    /// Evaluates a part that only reads rows. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, `OutOfRange`, or `Refused` if the part writes or uses the lease table, which has no history.
    pub fn evaluate(&self, part: &Part) -> Result<Verdict, StorageError> {
        let reads_rows = |target: Target<'_>| match target {
            Target::Row { table, is_write, .. } => table == Table::Data && !is_write,
            Target::Span(span) => span.table == Table::Data,
            Target::Pages(_) => true,
        };
        if !part.steps.iter().all(|(_, step)| reads_rows(step.target())) {
            return Err(StorageError::Refused("a transaction in the past can only read keys".to_owned()));
        }
        if let Some(settings) = &self.state.settings
            && !is_in_range(&part.steps, &settings.range)
        {
            return Err(StorageError::OutOfRange { epoch: settings.epoch });
        }
        Ok(evaluate_steps(&mut { self }, self.spec, &self.state, 0, &part.steps)?.verdict)
    }

    /// The placement keys of `range` that have changed since the moment, unless the shard has written more than
    /// `undo_rows_max` undo rows since then.
    pub(super) fn changed_keys(
        &self,
        range: &PlacementRange,
        undo_rows_max: u64,
    ) -> Result<Result<BTreeSet<Bytes>, IndexRefusal>, StorageError> {
        let mut changed = BTreeSet::new();
        let Some(own) = self.state.range().filter(|_| self.has_changed()) else { return Ok(Ok(changed)) };
        // This leaves out the undo rows of pages.
        let wanted = keys::history_range(self.spec.keyspace, &own.intersection(range));
        let later = keys::undo_index_from(self.spec.shard, self.stamp.next());
        let mut undo_index = self.view.cursor(ColumnFamily::Meta, later, Direction::Forward);
        let mut undo_rows = 0;
        let mut bytes = 0;
        while let Some((_, value)) = undo_index.next()? {
            let listed = decode_undo_index(value)?;
            // It stands for the undo rows that the shard has inherited.
            if listed.is_empty() {
                return Ok(Err(IndexRefusal::BeforeSplit));
            }
            undo_rows += listed.len() as u64;
            for undo_key in listed {
                if wanted.contains(&undo_key)
                    && let Some(key) = keys::undo_placement_key(&undo_key)
                    && changed.insert(key)
                {
                    bytes += undo_key.len() + CHANGED_KEY_BYTES;
                }
            }
            if undo_rows > undo_rows_max || bytes > CHANGED_BYTES_MAX {
                return Ok(Err(IndexRefusal::ManyChanges));
            }
        }
        Ok(Ok(changed))
    }

    /// The row that a key had, even if expired.
    fn stored(&self, key: &[u8]) -> Result<Option<Entry>, StorageError> {
        if let Some(undo) = self.first_undo_above(key)? {
            return decode_undo(undo);
        }
        self.view.get(ColumnFamily::Data, &keys::data_key(self.spec.keyspace, key))?.map(Entry::decode).transpose()
    }

    /// The value of the key's first undo row above the moment.
    fn first_undo_above(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if !self.has_changed() {
            return Ok(None);
        }
        let range = keys::undo_range_above(self.spec.keyspace, key, self.stamp);
        Ok(self.view.cursor(ColumnFamily::History, range, Direction::Forward).next()?.map(|(_, value)| value))
    }

    /// Whether any row has changed since the moment.
    fn has_changed(&self) -> bool {
        self.state.history.as_ref().is_some_and(|history| history.has_changes_above(self.stamp))
    }
}

impl RowSource for &PastView {
    type Cursor = PastCursor;

    fn row(&self, _: ShardSpec, key: &Key) -> Result<Option<Entry>, StorageError> {
        self.stored(&key.1)
    }

    fn pages(&self, _: ShardSpec, read: &PageRead) -> Result<Vec<Option<Bytes>>, StorageError> {
        self.read_pages(read)
    }

    fn rows(&mut self, _: ShardSpec, _: Table, bounds: &PlacementRange) -> PastCursor {
        PastCursor::new(self, bounds, Direction::Forward)
    }

    fn next_row(&mut self, cursor: &mut PastCursor) -> Result<Option<(Bytes, Entry)>, StorageError> {
        while let Some((key, stored)) = cursor.next()? {
            if let Some(entry) = stored {
                return Ok(Some((key, entry)));
            }
        }
        Ok(None)
    }
}
