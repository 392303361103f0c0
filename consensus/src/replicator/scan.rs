//! The row stream of a scan over one shard snapshot. Pages are read on the blocking pool.

use crate::replicator::Rows;
use futures::future::BoxFuture;
use kvorum_api::{ReadError, Receipt, ShardId};
use kvorum_storage::{
    Blocking, StorageError,
    cp_shard::{Row, Scan},
};

/// Returns the next page, given limits on bytes and rows. An empty page is the end.
pub(crate) type RowPages = Box<dyn FnMut(usize, usize) -> Result<Vec<Row>, StorageError> + Send>;

pub(crate) fn row_pages(mut scan: Scan) -> RowPages {
    Box::new(move |bytes_max, rows_max| scan.next(bytes_max, rows_max))
}

/// Reads the pages of one scan: those of a short one as a request's, and all later ones in the background.
pub(crate) struct PagePool {
    blocking: Blocking,
    pages: u64,
}

impl PagePool {
    /// One page of rows, and the empty one that ends a scan.
    const FOREGROUND_PAGES: u64 = 2;

    pub(crate) fn new(blocking: Blocking) -> Self {
        PagePool { blocking, pages: 0 }
    }

    pub(crate) async fn run<T: Send + 'static>(&mut self, read: impl FnOnce() -> T + Send + 'static) -> T {
        if self.pages == Self::FOREGROUND_PAGES {
            self.blocking = self.blocking.background();
        }
        self.pages += 1;
        self.blocking.run(read).await
    }
}

/// Rows of one shard at one position.
pub(crate) struct ShardRows {
    shard: ShardId,
    blocking: PagePool,
    receipt: Receipt,
    /// Taken while a page is read; stays `None` after a failure.
    pages: Option<RowPages>,
}

impl ShardRows {
    pub(crate) fn new(pages: RowPages, shard: ShardId, blocking: Blocking, receipt: Receipt) -> Self {
        ShardRows { shard, blocking: PagePool::new(blocking), receipt, pages: Some(pages) }
    }
}

impl Rows for ShardRows {
    fn receipt(&self) -> &Receipt {
        &self.receipt
    }

    fn next(&mut self, bytes_max: usize, rows_max: usize) -> BoxFuture<'_, Result<Vec<Row>, ReadError>> {
        Box::pin(async move {
            let Some(mut pages) = self.pages.take() else {
                let why = "an earlier page of this scan failed".to_owned();
                return Err(ReadError::Storage { shard: self.shard, why });
            };
            let (pages, rows) = self
                .blocking
                .run(move || {
                    let rows = pages(bytes_max, rows_max);
                    (pages, rows)
                })
                .await;
            let rows = rows.map_err(|error| to_read_error(self.shard, error))?;
            self.pages = Some(pages);
            Ok(rows)
        })
    }
}

/// Converts a storage error into the read error for the client.
pub(crate) fn to_read_error(shard: ShardId, error: StorageError) -> ReadError {
    match error {
        StorageError::Installing => ReadError::Installing { shard },
        StorageError::OutOfRange { epoch } => {
            ReadError::StaleEpoch { shard, epoch, why: "the key is not this shard's".to_owned() }
        }
        StorageError::Stopped => ReadError::Stopped { shard, why: error.to_string() },
        StorageError::Io { .. }
        | StorageError::Corrupt { .. }
        | StorageError::Damaged(_)
        | StorageError::Encryption(_)
        | StorageError::Poisoned(_)
        | StorageError::DiskFull(_)
        | StorageError::Engine(_)
        | StorageError::Refused(_)
        | StorageError::UnknownFormat { .. } => ReadError::Storage { shard, why: error.to_string() },
    }
}
