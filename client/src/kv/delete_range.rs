//! Range deletes: list the keys a page at a time, and delete each. They are not atomic.

use super::{into_bytes::IntoBytes, keyspace::Keyspace, operation::Delete, scan::Scan};
use crate::error::ClientError;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use kvorum_api::{MergeRule, ReadLevel, Refused, WriteAck, prefix_end};

/// Keys of one scan, so that none stays open for long.
#[doc(hidden)]
pub const DELETE_PAGE_KEYS: u64 = 4_096;
const CONCURRENT_DELETES_MAX: usize = 256;

/// Checks the bounds of a range delete. No bound is more likely an unset variable than a request for all keys.
#[doc(hidden)]
pub fn check_deleted_range(start: &[u8], end: &[u8]) -> Result<(), Refused> {
    let problem = match (start, end) {
        ([], []) => "is empty: give a prefix or a bound, or drop the keyspace to remove every key",
        (_, [_, ..]) if end < start => "ends below its start: swap the bounds",
        _ => return Ok(()),
    };
    Err(Refused::Malformed { field: "range", problem: problem.to_owned() })
}

impl<M> Keyspace<M> {
    /// Deletes the keys that begin with `prefix`, as [`Keyspace::delete_range`] does, and returns their number.
    ///
    /// # Errors
    /// The prefix is empty, or a scan or a delete failed.
    pub async fn delete_prefix(&self, prefix: impl IntoBytes) -> Result<u64, ClientError> {
        let prefix = prefix.into_bytes();
        let end = prefix_end(&prefix).unwrap_or_default();
        self.delete_range(prefix, end).await
    }

    /// Deletes the keys from `start` up to, but not including, `end`, and returns their number. An empty bound is open.
    ///
    /// The keys are listed at the handle's read level and deleted one by one, so one written meanwhile may stay.
    /// A keyspace that is sharded by hash is read whole, unless the range is within one partition.
    ///
    /// # Errors
    /// Both bounds are empty, `end` is below `start`, or a scan or a delete failed. Call again for the rest.
    pub async fn delete_range(&self, start: impl IntoBytes, end: impl IntoBytes) -> Result<u64, ClientError> {
        self.delete_range_with(start.into_bytes(), end.into_bytes(), None).await
    }

    /// For the Python package only: as [`Keyspace::delete_range`], with an acknowledgement level.
    #[doc(hidden)]
    pub async fn delete_range_with(&self, start: Bytes, end: Bytes, ack: Option<WriteAck>) -> Result<u64, ClientError> {
        check_deleted_range(&start, &end)?;
        let mut count = 0;
        let mut after = Bytes::new();
        loop {
            let keys =
                self.scan().start(start.clone()).end(end.clone()).full_scan().after(after).keys_to_delete().await?;
            self.delete_listed(&keys, None, ack).await?;
            count += keys.len() as u64;
            match keys.last() {
                Some(last) if keys.len() as u64 == DELETE_PAGE_KEYS => after = last.clone(),
                _ => return Ok(count),
            }
        }
    }

    /// For `kvctl` only: deletes keys that a scan at `level` has listed.
    #[doc(hidden)]
    pub async fn delete_listed(
        &self,
        keys: &[Bytes],
        level: Option<ReadLevel>,
        ack: Option<WriteAck>,
    ) -> Result<(), ClientError> {
        let inner = self.read_context().inner;
        let has_siblings =
            inner.pool.cache.read(self.name(), |map| map.merge == MergeRule::Siblings.as_str()) == Some(true);
        let delete = |key: Bytes| async move {
            let mut operation = Delete::new(key.clone());
            if has_siblings {
                // A delete of siblings names what it removes.
                let get = self.get(key);
                let get = if let Some(level) = level { get.level(level) } else { get };
                operation = operation.with_context(get.await?.context);
            }
            let mut write = self.write(operation);
            write.context.ack = ack;
            write.await
        };
        let mut deletes = stream::iter(keys.to_vec()).map(delete).buffer_unordered(CONCURRENT_DELETES_MAX);
        while let Some(deleted) = deletes.next().await {
            // The request id is left out, because it is the range that is repeated and not one delete.
            deleted.map_err(|error| error.failure().cloned().map_or(error, ClientError::from))?;
        }
        Ok(())
    }
}

impl Scan {
    /// For `kvctl` only: the first [`DELETE_PAGE_KEYS`] keys.
    #[doc(hidden)]
    pub async fn keys_to_delete(self) -> Result<Vec<Bytes>, ClientError> {
        // A snapshot would be refused on a full disk, which a delete must be able to empty.
        let mut rows = self.per_shard().keys_only().limit(DELETE_PAGE_KEYS).await?;
        let mut keys = Vec::new();
        while let Some(entry) = rows.next().await? {
            keys.push(entry.key);
        }
        Ok(keys)
    }
}
