//! The initial rows of a watch of whole transactions, read at one snapshot.

use super::{
    Event, Watch,
    cursor::{InitialRows, Scope},
};
use crate::{ClientError, Cp, Entry, Failure, FailureKind, Keyspace, ScanStream};
use kvorum_api::{KeyFilter, ShardId};
use std::time::Duration;
use tokio::time::sleep;

const RETRY_PAUSE: Duration = Duration::from_millis(200);

pub(super) struct RowReader {
    keyspace: Keyspace<Cp>,
    filter: KeyFilter,
    keys_only: bool,
    position: InitialRows,
    /// `None` for a single key, and after a failure.
    scan: Option<ScanStream>,
}

impl RowReader {
    /// Starts the scan, which from then on renews the snapshot.
    pub(super) async fn open(watch: &Watch, position: InitialRows) -> Result<Self, ClientError> {
        let keyspace = Keyspace::new(watch.reading.inner.clone(), &watch.reading.keyspace);
        let mut reader = RowReader {
            keyspace: keyspace.with_timeout(watch.reading.timeout),
            filter: watch.filter.clone(),
            keys_only: watch.keys_only,
            position,
            scan: None,
        };
        if reader.filter.is_prefix {
            reader.start_scan().await.map_err(explain)?;
        }
        Ok(reader)
    }

    pub(super) fn position(&self) -> &InitialRows {
        &self.position
    }

    /// The next row. After an error it continues where it was.
    pub(super) async fn next(&mut self) -> Result<Option<Entry>, ClientError> {
        let row = if self.filter.is_prefix {
            self.next_of_scan().await?
        } else if self.position.after.is_empty() {
            self.keyspace.get(self.filter.key.clone()).at(self.position.snapshot.clone()).await?.entry
        } else {
            None
        };
        if let Some(row) = &row {
            self.position.after = row.key.clone();
        }
        Ok(row)
    }

    /// The notice for an error of [`RowReader::next`] that may pass.
    pub(super) fn stall(&mut self, error: ClientError, scope: &Scope) -> Result<Event, ClientError> {
        self.scan = None;
        match error {
            ClientError::Failed(failure)
                if matches!(failure.kind, FailureKind::Unavailable | FailureKind::Throttled) =>
            {
                let named = failure.metadata("shard").and_then(|shard| shard.parse().ok()).map(ShardId);
                let shard = named.or(scope.shards.first().map(|shard| shard.id)).unwrap_or(ShardId(0));
                Ok(Event::Stalled(shard, failure))
            }
            error => Err(explain(error)),
        }
    }

    async fn next_of_scan(&mut self) -> Result<Option<Entry>, ClientError> {
        loop {
            if let Some(scan) = &mut self.scan {
                return scan.next().await;
            }
            sleep(RETRY_PAUSE).await;
            self.start_scan().await?;
        }
    }

    async fn start_scan(&mut self) -> Result<(), ClientError> {
        let InitialRows { snapshot, after } = self.position.clone();
        let mut scan = self.keyspace.scan().prefix(self.filter.key.clone()).full_scan().after(after).at(snapshot);
        if self.keys_only {
            scan = scan.keys_only();
        }
        self.scan = Some(scan.await?);
        Ok(())
    }
}

/// The caller never named the snapshot, so its loss is put in the watch's terms.
fn explain(error: ClientError) -> ClientError {
    match error {
        ClientError::Failed(failure) if failure.is_snapshot_not_found() || failure.is_history_unavailable() => {
            let message = format!(
                "the rest of the initial rows is no longer kept: start again with the initial rows, without a cursor \
                 ({})",
                failure.message
            );
            Failure { message, ..*failure }.into()
        }
        error => error,
    }
}
