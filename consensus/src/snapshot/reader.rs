//! A replica's pinned view at a snapshot, and its scans.

use crate::replicator::{
    ReadResult, Rows,
    scan::{PagePool, to_read_error},
};
use futures::future::BoxFuture;
use kvorum_api::{ReadError, Receipt, ShardId, Stamp};
use kvorum_storage::{
    Blocking, Entry,
    cp_shard::{PastScan, PastView, Row, ScanRange},
};

/// One shard at a snapshot. It pins an engine view, and needs no hold. Its methods may block on disk I/O.
#[derive(Clone)]
pub struct SnapshotReader {
    pub(super) view: PastView,
    pub(super) stamp: Stamp,
    pub(super) receipt: Receipt,
}

impl SnapshotReader {
    #[must_use]
    pub fn receipt(&self) -> &Receipt {
        &self.receipt
    }

    #[must_use]
    pub fn stamp(&self) -> Stamp {
        self.stamp
    }

    #[must_use]
    pub fn view(&self) -> &PastView {
        &self.view
    }

    /// The entry of a placement key.
    ///
    /// # Errors
    /// An engine error, or the key is another shard's.
    pub fn get(&self, key: &[u8]) -> Result<Option<Entry>, ReadError> {
        self.view.get(key).map_err(|error| to_read_error(self.receipt.shard, error))
    }

    #[must_use]
    pub fn scan(&self, range: &ScanRange) -> SnapshotScan {
        SnapshotScan { shard: self.receipt.shard, scan: self.view.scan(range) }
    }

    pub(super) fn into_result(self, key: &[u8]) -> Result<ReadResult, ReadError> {
        let entry = self.get(key)?;
        let version = entry.as_ref().map(|entry| entry.version);
        Ok(ReadResult { entry, receipt: Receipt { version, ..self.receipt } })
    }

    pub(super) async fn into_rows(self, range: ScanRange, blocking: Blocking) -> Box<dyn Rows> {
        let receipt = self.receipt.clone();
        let scan = blocking.run(move || self.scan(&range)).await;
        Box::new(SnapshotRows { blocking: PagePool::new(blocking), receipt, scan: Some(scan) })
    }
}

/// The rows of a range at a snapshot.
pub struct SnapshotScan {
    shard: ShardId,
    scan: PastScan,
}

impl SnapshotScan {
    /// The next rows, up to `bytes_max` and `rows_max` but at least one; empty at the end. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error.
    pub fn next(&mut self, bytes_max: usize, rows_max: usize) -> Result<Vec<Row>, ReadError> {
        loop {
            if let Some(rows) = self.step(bytes_max, rows_max)? {
                return Ok(rows);
            }
        }
    }

    /// As `next` with bounded work; `None` if it has only skipped rows that were written after the snapshot.
    fn step(&mut self, bytes_max: usize, rows_max: usize) -> Result<Option<Vec<Row>>, ReadError> {
        match self.scan.next(bytes_max, rows_max).map_err(|error| to_read_error(self.shard, error))? {
            Some(rows) if rows.is_empty() => Ok(None),
            page => Ok(Some(page.unwrap_or_default())),
        }
    }
}

struct SnapshotRows {
    blocking: PagePool,
    receipt: Receipt,
    /// Taken while a page is read; stays `None` after a failure.
    scan: Option<SnapshotScan>,
}

impl Rows for SnapshotRows {
    fn receipt(&self) -> &Receipt {
        &self.receipt
    }

    fn next(&mut self, bytes_max: usize, rows_max: usize) -> BoxFuture<'_, Result<Vec<Row>, ReadError>> {
        Box::pin(async move {
            while let Some(mut scan) = self.scan.take() {
                let (page, scan) = self.blocking.run(move || (scan.step(bytes_max, rows_max), scan)).await;
                let page = page?;
                self.scan = Some(scan);
                if let Some(rows) = page {
                    return Ok(rows);
                }
            }
            Err(ReadError::Storage { shard: self.receipt.shard, why: "an earlier page of this scan failed".to_owned() })
        })
    }
}
