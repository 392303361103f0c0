//! What readers and the leader ask of a CP shard's lock table.

use super::{
    CpShard, Scan, ScanRange,
    apply::{
        overlay::BatchOverlay,
        steps::{evaluate_steps, is_in_range},
    },
};
use crate::{
    command::RequestId,
    engine::ColumnFamily,
    entry::Entry,
    error::StorageError,
    keys, planted,
    txn::{
        Footprint, Hold, Part, Pending, Release, Step, Table, TxnId, Verdict,
        lease::{Checkpoint, LeaseId},
    },
};
use kvorum_api::{LogPosition, Stamp};

impl CpShard {
    /// Whether any transaction holds a lock here. No I/O. It is true while reads fail with `Installing`, because the
    /// lock table may then be older than what a reader has seen.
    #[must_use]
    pub fn has_locks(&self) -> bool {
        self.unless_installing(|| Ok(self.txns.has_locks())).unwrap_or(true)
    }

    /// The locks that conflict with `footprint` now, except the reservation `own`.
    #[must_use]
    pub fn blockers(&self, footprint: &Footprint, own: Option<TxnId>) -> Vec<Release> {
        let is_read = || footprint.hold == Hold::Nothing && footprint.keys.iter().all(|(_, is_write)| !is_write);
        if !self.has_locks() || planted!("read-ignores-intent") && is_read() {
            return Vec::new();
        }
        let time_ms = self.state.read().logged_time_ms;
        self.txns.read().blockers(footprint, own, time_ms)
    }

    /// The intents that a read of `footprint` at `stamp` must wait for. Ask once the last version has reached `stamp`:
    /// whatever is prepared from then on commits above it.
    #[must_use]
    pub fn blockers_at(&self, footprint: &Footprint, stamp: Stamp) -> Vec<Release> {
        if !self.has_locks() {
            return Vec::new();
        }
        self.txns.read().blockers_at(footprint, stamp)
    }

    /// As [`CpShard::scan`], or `None` if `footprint` has an intent. May block on disk I/O.
    ///
    /// # Errors
    /// As [`CpShard::scan`].
    pub fn scan_unless_locked(&self, range: ScanRange, footprint: &Footprint) -> Result<Option<Scan>, StorageError> {
        if let Some(phase) = self.txns.unlocked_phase() {
            let scan = self.scan(range.clone())?;
            if self.txns.unlocked_phase() == Some(phase) {
                return Ok(Some(scan));
            }
        }
        let _writer = self.writer.lock();
        self.blockers(footprint, None).is_empty().then(|| self.scan(range)).transpose()
    }

    /// Evaluates a read-only part at the applied position, or returns `None` if it meets an intent. May block on disk
    /// I/O.
    ///
    /// # Errors
    /// An engine error, `Installing`, or `OutOfRange`.
    pub fn read_unless_locked(&self, part: &Part) -> Result<Option<(Verdict, LogPosition)>, StorageError> {
        // Pages never change, so a read of them alone need not hold up the writer.
        let reads_rows = part.steps.iter().any(|(_, step)| !matches!(step, Step::ReadPages(_)));
        let _writer = reads_rows.then(|| self.writer.lock());
        self.unless_installing(|| self.evaluate_read(part))
    }

    fn evaluate_read(&self, part: &Part) -> Result<Option<(Verdict, LogPosition)>, StorageError> {
        let state = self.state();
        state.check_unsealed()?;
        if let Some(settings) = state.settings.as_ref().filter(|settings| !is_in_range(&part.steps, &settings.range)) {
            return Err(StorageError::OutOfRange { epoch: settings.epoch });
        }
        if !self.blockers(&Footprint::of_steps(&part.steps, Hold::Nothing), None).is_empty() {
            return Ok(None);
        }
        let evaluated = evaluate_steps(&mut BatchOverlay::new(&*self.engine), self.spec, &state, 0, &part.steps)?;
        // A read of pages alone does not keep a split out.
        self.check_unsealed()?;
        Ok(Some((evaluated.verdict, state.applied.position.unwrap_or_default())))
    }

    /// Whether the outcome of a request is stored, so that a retry of it needs no lock. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error.
    pub fn has_outcome(&self, request: &RequestId) -> Result<bool, StorageError> {
        let row = keys::outcome_key(self.spec.shard, request.client, request.sequence);
        Ok(self.engine.get(ColumnFamily::Meta, &row)?.is_some())
    }

    /// The reservations, prepared transactions and commit records.
    #[must_use]
    pub fn pending_transactions(&self) -> Vec<Pending> {
        self.txns.read().pending()
    }

    /// The placement keys that a prepared transaction is about to write.
    #[must_use]
    pub fn intent_keys(&self, id: TxnId) -> Vec<bytes::Bytes> {
        let records = self.txns.read();
        let intents = records.get(id).into_iter().flat_map(|prepared| &prepared.intents);
        intents.filter(|intent| intent.key.0 == Table::Data).map(|intent| intent.key.1.clone()).collect()
    }

    /// The row of every lease, with whether it is live or has ended.
    #[must_use]
    pub fn leases(&self) -> Vec<(LeaseId, bool, Entry)> {
        let records = self.txns.read();
        let row =
            |(key, entry): (&bytes::Bytes, &Entry)| LeaseId::of_row(key).map(|(id, live)| (id, live, entry.clone()));
        records.leases.iter().filter_map(row).collect()
    }

    /// The drop epoch, if the shard is frozen.
    #[must_use]
    pub fn frozen_epoch(&self) -> Option<u64> {
        let state = self.state.read();
        state.is_frozen().then_some(state.drop_epoch)
    }

    /// The last checkpoint of the leases' ages; empty if there was none.
    ///
    /// # Errors
    /// Its row is malformed.
    pub fn lease_checkpoint(&self) -> Result<Checkpoint, StorageError> {
        let row = self.txns.read().lease_checkpoint.clone();
        row.map_or_else(|| Ok(Checkpoint::default()), Checkpoint::decode)
    }

    /// Whether it has transactions or leases, which end only while a leader is awake.
    #[must_use]
    pub fn needs_leader(&self) -> bool {
        self.txns.read().needs_leader()
    }
}
