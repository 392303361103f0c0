//! What a conversion asks of a CP shard: its fence, what cannot be copied, and the outcomes of earlier requests.

use super::{CpShard, apply::dedup};
use crate::{
    command::{Outcome, RequestId},
    entry::Entry,
    error::StorageError,
    fence::Fence,
};
use std::sync::atomic::Ordering;

impl CpShard {
    /// The fence as of the last applied entry. One atomic load. Reads do not check it: their callers do.
    #[inline]
    #[must_use]
    pub fn fence(&self) -> Fence {
        Fence(self.fence.load(Ordering::SeqCst))
    }

    /// Changes when a snapshot install begins or ends. An install may replace the rows with older ones.
    #[must_use]
    pub fn install_count(&self) -> u64 {
        self.installs.count()
    }

    /// What a retry of the request would be answered with: its stored outcome, or `RequestIdExpired`. `None` if it was
    /// never applied here. Changes nothing. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, `Installing`, or `OutOfRange` if the shard has split.
    pub fn recall(&self, request: &RequestId) -> Result<Option<Outcome>, StorageError> {
        let _writer = self.writer.lock();
        self.read_outcome(request)
    }

    /// The stored outcome of a request. Unlike [`CpShard::recall`] it does not wait for `apply`, which a full disk can
    /// block. So `None` proves nothing, and an outcome may be ahead of the applied position. May block on disk I/O.
    #[must_use]
    pub fn try_recall(&self, request: &RequestId) -> Option<Outcome> {
        self.read_outcome(request).ok()?.filter(|it| !matches!(it, Outcome::RequestIdExpired { .. }))
    }

    fn read_outcome(&self, request: &RequestId) -> Result<Option<Outcome>, StorageError> {
        self.unless_installing(|| {
            let state = self.state();
            state.check_unsealed()?;
            dedup::recall(&*self.engine, self.spec.shard, &state, request)
        })
    }

    /// Up to `count_max` of the clients that have sent request ids here, in order from `from` on. May block on disk
    /// I/O.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn clients(&self, from: u128, count_max: usize) -> Result<Vec<u128>, StorageError> {
        self.unless_installing(|| dedup::scan_clients(&*self.engine, self.spec.shard, from, count_max))
    }

    /// No request id with a later `first_sent` was executed here. Only the first call after an open or an install reads
    /// rows, and writes go on meanwhile.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn first_sent_ms_max(&self) -> Result<u64, StorageError> {
        self.unless_installing(|| {
            let installs = Some(self.install_count());
            let is_scanned = self.writer.lock().scanned_at == installs;
            let stored_ms = if is_scanned { 0 } else { dedup::scan_first_sent_ms(&*self.engine, self.spec.shard)? };
            let mut table = self.writer.lock();
            table.scanned_at = installs;
            table.first_sent_ms_max = table.first_sent_ms_max.max(stored_ms);
            // The ids of evicted clients are below the horizon.
            Ok(table.first_sent_ms_max.max(self.state().request_horizon_ms))
        })
    }

    /// Whether a row is protected from eviction as a lock: by its flag, or as a string from before the bound. No I/O.
    #[must_use]
    pub fn is_lock(&self, entry: &Entry) -> bool {
        self.state.read().usage.as_ref().map_or(entry.is_protected, |usage| usage.locks.is_lock(entry))
    }

    /// What the shard has that a copy would lose, as a plural noun and how to remove it. No I/O.
    #[must_use]
    pub fn conversion_blocker(&self) -> Option<&'static str> {
        if !self.leases().is_empty() {
            return Some("leases or locks (revoke them, or let them expire)");
        }
        if self.state.read().history.as_ref().is_some_and(|history| !history.named_holds().is_empty()) {
            return Some("named snapshots (release what `kvctl snapshot list` shows)");
        }
        if self.has_consumers() {
            return Some("consumers (remove what `kvctl consumer list` shows)");
        }
        None
    }
}
