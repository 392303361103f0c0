//! Snapshot install: replaces a shard's data with a staged snapshot.
//!
//! ```text
//!   InstallBegin is durable ─▶ remove every row ─▶ ingest, durably ─▶ position, bounds, flush ─▶ InstallDone
//!                                     ▲                                        │
//!                                     └────────── power lost anywhere ─────────┘
//! ```
//!
//! It deletes both the replica's current range and the snapshot's. A replica without settings has only the rows of an
//! interrupted install, and other shards of the keyspace must stay untouched.
//!
//! A sealed replica has no range, and neither has its snapshot. The rows of a replica that installs one are
//! [kept](kept_rows) for the children.
//!
//! **Invariant.** The install is idempotent: a retry reaches the same state whatever an interrupted attempt left. The
//! shard serves nothing until one succeeds. The caller journals `InstallBegin` before and `InstallDone` after.

use super::receive::StagedSnapshot;
use crate::{
    changelog::page::PageReader,
    cp_shard::{
        CpShard, claims,
        kept_rows::{self, RangePart},
        state::ShardState,
    },
    engine::{Batch, ColumnFamily, Direction},
    error::StorageError,
    keys::{self, MetaKind},
};
use kvorum_api::PlacementRange;

impl CpShard {
    /// Replaces the shard's data with a staged snapshot. Idempotent. The caller makes `InstallBegin` durable before and
    /// writes `InstallDone` after. Reads and applies are refused during the install and after a failed one.
    ///
    /// # Errors
    /// An engine error, a stage that fails verification, or `Refused` for rows that a sealed shard has given up.
    ///
    /// # Panics
    /// If the snapshot is of another shard.
    pub fn install(&self, staged: &StagedSnapshot) -> Result<(), StorageError> {
        assert_eq!(staged.spec, self.spec, "a snapshot is installed into its own shard");
        let mut dedup = self.writer.lock();
        if staged.range.is_some() && self.sealed().is_some() {
            let shard = self.spec.shard;
            return Err(StorageError::Refused(format!(
                "shard {shard} has split, and the snapshot is from before that"
            )));
        }
        self.begin_installing();
        self.engine.verify_stage(&staged.manifest)?;
        let mut kept = Vec::new();
        if staged.range.is_none()
            && let Some(range) = ShardState::stored_in(&*self.engine.view(), self.spec)?.range()
        {
            kept.push(RangePart { range: range.clone(), shard: Some(kept_rows::placeholder(self.spec.shard)) });
        }
        self.remove_rows(staged.range.as_ref(), &kept)?;
        self.engine.ingest(&staged.manifest)?;
        self.write_local_records(staged)?;
        dedup.clear();
        let state = self.load()?;
        self.push_to_ring(Vec::new(), &state);
        self.publish(state);
        self.installs.end_write();
        Ok(())
    }

    /// Deletes all of the shard's data but the rows that `parts` keep, and the rows in `range`. One batch, so that the
    /// rows go together with the settings that name their range. Durable with the next flush or ingest.
    pub(crate) fn remove_rows(&self, range: Option<&PlacementRange>, parts: &[RangePart]) -> Result<(), StorageError> {
        let view = self.engine.view();
        let mut batch = Batch::new();
        kept_rows::pass_on(&*view, &mut batch, self.spec, parts)?;
        if let Some(range) = range
            && self.sealed().is_none()
        {
            claims::delete_ranges(&*view, &mut batch, keys::placed_ranges(self.spec.keyspace, range))?;
        }
        self.engine.write(&batch)
    }

    /// Writes the replica-local records that a snapshot does not carry. The position is written last, so its presence
    /// proves that the install is complete.
    fn write_local_records(&self, staged: &StagedSnapshot) -> Result<(), StorageError> {
        let view = self.engine.view();
        let mut state = ShardState::stored_in(&*view, self.spec)?;
        state.applied = staged.applied.clone();
        // This replica's changelog is the pages that the snapshot carried for consumers, if any.
        state.change_oldest_seq = state.change_next_seq;
        state.change_bytes = 0;
        let mut pages = view.cursor(ColumnFamily::Changes, keys::changes_from(self.spec.shard, 0), Direction::Forward);
        // A seek in an empty range may still read the damaged block that this install replaces.
        let has_pages = staged.manifest.files.iter().any(|file| file.column == ColumnFamily::Changes);
        while has_pages && let Some((key, row)) = pages.next()? {
            state.change_bytes += (key.len() + row.len()) as u64;
            let first_seq = PageReader::open(keys::change_seq(&key), row)?.next_seq();
            state.change_oldest_seq = state.change_oldest_seq.min(first_seq);
        }
        let mut batch = Batch::new();
        kept_rows::pass_on_placeholder(&*view, &mut batch, self.spec, &kept_rows::children_of(&state))?;
        batch.put(ColumnFamily::Meta, keys::meta_key(MetaKind::Position, self.spec.shard), state.applied.encode());
        state.put_changelog_bounds_into(&mut batch, self.spec.shard);
        self.engine.write(&batch)?;
        self.engine.flush()
    }
}
