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

use super::{CpShard, consumers::ConsumerWriter, snapshot::receive::StagedSnapshot};
use crate::{error::StorageError, txn::table::Records};

impl CpShard {
    /// Deletes the shard's rows, pages, history, changelog, replicated state and position, and the snapshot `stages`.
    /// `open_install` is the install of an open `InstallBegin`, which may have ingested rows that nothing else records.
    /// Idempotent, and durable with the engine's next flush. From the start of the call this handle always returns
    /// `Installing`; a shard opened afterwards is empty.
    ///
    /// # Errors
    /// An engine error; retry.
    pub fn remove(&self, open_install: Option<&StagedSnapshot>, stages: &[u64]) -> Result<(), StorageError> {
        let mut dedup = self.writer.lock();
        self.begin_installing();
        dedup.clear();
        self.txns.replace(Records::default());
        self.consumers.publish(ConsumerWriter::default());
        if let Some(ring) = self.ring.get() {
            ring.close();
        }
        self.remove_rows(open_install.and_then(|open_install| open_install.range.as_ref()))?;
        for stage in stages.iter() {
            self.engine.discard_stage(*stage)?;
        }
        // Wake changelog readers so that they get the error.
        self.tail.send_replace(u64::MAX);
        Ok(())
    }
}
