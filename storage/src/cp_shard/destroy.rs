//! Deletes all of a shard's data from the engine.
//!
//! ```text
//!   block all access ─▶ remove every row ─▶ discard its stages ─▶ the caller flushes, once for all shards
//!          ▲                                         │
//!          └───────── power lost anywhere ───────────┘
//! ```
//!
//! **Invariant.** Idempotent, like an install: the rows and the settings that name their range are deleted in one
//! batch, so an interrupted attempt leaves all or nothing. Other shards of the keyspace are untouched.
//!
//! The caller journals the removal first and repeats the call after a crash until it has succeeded and the engine is
//! flushed. There is no flush here, because each one creates small files that the engine must soon compact.

use super::{
    CpShard,
    consumers::ConsumerWriter,
    kept_rows::{self, RangePart},
    snapshot::receive::StagedSnapshot,
};
use crate::{engine::Batch, error::StorageError, txn::table::Records};

impl CpShard {
    /// Deletes the shard's rows, pages, history, changelog, replicated state and position, and the snapshot `stages`.
    /// `open_install` is the install of an open `InstallBegin`, which may have ingested rows that nothing else records.
    /// Idempotent, and durable with the engine's next flush. From the start of the call this handle always returns
    /// `Installing`; a shard opened afterwards is empty.
    ///
    /// # Errors
    /// An engine error; retry.
    pub fn remove(&self, open_install: Option<&StagedSnapshot>, stages: &[u64]) -> Result<(), StorageError> {
        self.remove_keeping(&[], open_install, stages)
    }

    /// As [`CpShard::remove`], for a shard that has split into `parts`. If this replica missed that, they keep its
    /// rows.
    ///
    /// # Errors
    /// An engine error; retry.
    pub fn remove_keeping(
        &self,
        parts: &[RangePart],
        open_install: Option<&StagedSnapshot>,
        stages: &[u64],
    ) -> Result<(), StorageError> {
        let mut dedup = self.writer.lock();
        self.begin_installing();
        dedup.clear();
        self.txns.replace(Records::default());
        self.consumers.publish(ConsumerWriter::default());
        if let Some(ring) = self.ring.get() {
            ring.close();
        }
        match open_install.and_then(|open_install| open_install.range.as_ref()) {
            // The install may have ingested only some of its files.
            Some(range) => self.remove_rows(Some(range), &[])?,
            None => self.remove_rows(None, parts)?,
        }
        let mut batch = Batch::new();
        kept_rows::pass_on_placeholder(&*self.engine.view(), &mut batch, self.spec, parts)?;
        if !batch.is_empty() {
            self.engine.write(&batch)?;
        }
        for stage in stages.iter() {
            self.engine.discard_stage(*stage)?;
        }
        // Wake changelog readers so that they get the error.
        self.tail.send_replace(u64::MAX);
        Ok(())
    }
}
