//! Snapshots of CP keyspaces, and reads in the past. `docs/internals/snapshots.md` has the rules.
//!
//! ```text
//!   open   each shard: start recording, return the last stamp ─▶ T = the largest ─▶ each shard below T: rise to T
//!   read   any replica: reach T ─▶ wait for the intents that may commit at or below T ─▶ rows and undo rows
//! ```
//!
//! This is the side of the caller. `txn/snapshot_replica.rs` answers it on each replica.
//!
//! **Invariant.** A read at a snapshot gets the one answer of that moment, or is refused.

mod commit_age;
mod error;
mod holds;
mod keep_alive;
mod metrics;
mod moment;
mod open;
mod read;
mod reader;
mod shards;
mod shared_open;

pub use commit_age::{Race, race_during};
pub use error::SnapshotError;
pub use holds::{HistoryStatus, SnapshotList};
pub use keep_alive::KeepAlive;
pub use reader::{SnapshotReader, SnapshotScan};

use crate::{
    replicator::{ReadResult, RequestContext, Rows},
    txn::{Action, Reply, coordinator::Coordinator, router::Router},
};
use bytes::Bytes;
use keep_alive::Renewals;
use kvorum_api::{KeyspaceId, PlacementRange, ReadAt, ShardId, SnapshotId, Stamp};
use kvorum_storage::{
    cp_shard::{KeyVersions, ScanRange, VersionsPage},
    txn::Footprint,
};
use shared_open::SharedOpens;
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// How long the snapshot of a single read is held without a renewal.
pub const TRANSIENT_KEEP: Duration = Duration::from_secs(30);

/// A snapshot to open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenRequest {
    pub keyspaces: Vec<KeyspaceId>,
    /// The present, or a moment that is still kept.
    pub at: ReadAt,
    pub keep: Duration,
    /// `None` opens a transient snapshot. The owner of a named one is empty without access control.
    pub owner: Option<String>,
}

/// A snapshot that is held.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    pub id: SnapshotId,
    /// Unix milliseconds.
    pub expires_ms: u64,
    pub owner: String,
}

/// A node's snapshot service. It authorizes nothing. Keys are placement keys, except in an [`Action`].
#[derive(Clone)]
pub struct Snapshots {
    coordinator: Arc<Coordinator>,
    shared_opens: Arc<SharedOpens>,
    renewals: Arc<Renewals>,
}

impl Snapshots {
    pub(crate) fn new(coordinator: Arc<Coordinator>) -> Self {
        Snapshots { coordinator, shared_opens: Arc::default(), renewals: Arc::default() }
    }

    fn router(&self) -> &Router {
        &self.coordinator.router
    }

    /// Opens a snapshot. One of the present has every write that was acknowledged before the call.
    ///
    /// # Errors
    /// The request is invalid or over a limit, its moment is not kept, a disk is full or a shard does not answer.
    pub async fn open(&self, request: OpenRequest, time_limit: Duration) -> Result<SnapshotInfo, SnapshotError> {
        let deadline = Instant::now() + time_limit;
        open::check_keep(request.keep)?;
        let keyspaces = moment::check_keyspaces(&self.router().map(), &request.keyspaces)?;
        let request = OpenRequest { keyspaces, ..request };
        if request.owner.is_some() || request.at != ReadAt::NewSnapshot {
            return open::run(&self.coordinator, &request, deadline).await;
        }
        self.shared_opens.open(&self.coordinator, &request, deadline).await
    }

    /// The id under which a read of `keyspaces` finds its moment. Only [`ReadAt::NewSnapshot`] takes a hold, for
    /// [`TRANSIENT_KEEP`].
    ///
    /// # Errors
    /// As [`Snapshots::open`]. That the moment is no longer kept shows only when it is read.
    pub async fn resolve(
        &self,
        at: &ReadAt,
        keyspaces: &[KeyspaceId],
        time_limit: Duration,
    ) -> Result<SnapshotId, SnapshotError> {
        if let Some(id) = moment::resolve(self.router(), at, keyspaces, Instant::now() + time_limit).await? {
            return Ok(id);
        }
        let request = OpenRequest { keyspaces: keyspaces.to_vec(), at: at.clone(), keep: TRANSIENT_KEEP, owner: None };
        Ok(self.open(request, time_limit).await?.id)
    }

    /// Keeps a snapshot for at least `keep` from now. An id without a hold gets a transient one.
    ///
    /// # Errors
    /// It has ended, `keep` is over the limit, or a shard does not answer.
    pub async fn renew(
        &self,
        id: &SnapshotId,
        keep: Duration,
        time_limit: Duration,
    ) -> Result<SnapshotInfo, SnapshotError> {
        open::check_keep(keep)?;
        holds::renew(self.router(), id, keep, Instant::now() + time_limit).await
    }

    /// Renews a transient hold at the id's stamp in the background, beginning soon unless it `is_held`. A named
    /// snapshot is left to its owner. If the hold is lost, reads are refused.
    #[must_use]
    pub fn keep_alive(&self, id: &SnapshotId, is_held: bool) -> KeepAlive {
        self.renewals.join(&self.coordinator, id, TRANSIENT_KEEP, is_held)
    }

    /// Opens a transient snapshot of the present, which ends about `keep` after the guard is dropped.
    ///
    /// # Errors
    /// As [`Snapshots::open`].
    pub async fn open_guarded(
        &self,
        keyspace: KeyspaceId,
        keep: Duration,
        time_limit: Duration,
    ) -> Result<(SnapshotId, KeepAlive), SnapshotError> {
        let request = OpenRequest { keyspaces: vec![keyspace], at: ReadAt::NewSnapshot, keep, owner: None };
        let id = self.open(request, time_limit).await?.id;
        let guard = self.renewals.join(&self.coordinator, &id, keep, true);
        Ok((id, guard))
    }

    /// Ends a named snapshot, and returns whether it existed. Safe to repeat.
    ///
    /// # Errors
    /// It is of another cluster, or a shard does not answer.
    pub async fn release(&self, id: &SnapshotId, time_limit: Duration) -> Result<bool, SnapshotError> {
        holds::release(self.router(), id, Instant::now() + time_limit).await
    }

    /// The owner and the expiry of a named snapshot.
    ///
    /// # Errors
    /// It has ended or is not named, or no shard that answers has it.
    pub async fn describe(&self, id: &SnapshotId, time_limit: Duration) -> Result<SnapshotInfo, SnapshotError> {
        holds::describe(self.router(), id, Instant::now() + time_limit).await
    }

    /// The named snapshots that include any of these keyspaces. Wakes no shard.
    ///
    /// # Errors
    /// This node does not know one of the keyspaces. Shards that do not answer are part of the result.
    pub async fn list(&self, keyspaces: &[KeyspaceId], time_limit: Duration) -> Result<SnapshotList, SnapshotError> {
        moment::check_known(&self.router().map(), keyspaces)?;
        Ok(holds::list(self.router(), keyspaces, Instant::now() + time_limit).await)
    }

    /// What the shards of a keyspace keep. Wakes no shard.
    ///
    /// # Errors
    /// It is not a CP keyspace.
    pub async fn history_status(
        &self,
        keyspace: KeyspaceId,
        time_limit: Duration,
    ) -> Result<HistoryStatus, SnapshotError> {
        holds::history_status(self.router(), keyspace, Instant::now() + time_limit).await
    }

    /// Waits until the keyspace's shards have the history settings of this node's map, or the time is nearly up.
    pub async fn wait_for_history_settings(&self, keyspace: KeyspaceId, time_limit: Duration) {
        holds::wait_for_settings(self.router(), keyspace, Instant::now() + time_limit / 2).await;
    }

    /// Logs a barrier without a hold. Every later write and prepare in the shard is above the stamp that it returns,
    /// which is at least `at_least`. An intent that exists may still commit below it.
    ///
    /// # Errors
    /// The stamp is in the future, or the shard does not answer.
    pub async fn advance(&self, shard: ShardId, at_least: Stamp, time_limit: Duration) -> Result<Stamp, SnapshotError> {
        read::advance(self.router(), shard, at_least, Instant::now() + time_limit).await
    }

    /// Waits until the local replica can serve the snapshot for `context.keys`, and pins a view of it.
    ///
    /// # Errors
    /// The snapshot has ended, or this replica cannot serve it.
    pub async fn reader(
        &self,
        id: &SnapshotId,
        shard: ShardId,
        context: RequestContext,
    ) -> Result<SnapshotReader, SnapshotError> {
        Box::pin(read::open_reader(self.router(), id, shard, context)).await
    }

    /// Reads one key from the local replica.
    ///
    /// # Errors
    /// As [`Snapshots::reader`].
    pub async fn get(
        &self,
        id: &SnapshotId,
        shard: ShardId,
        key: Bytes,
        context: RequestContext,
    ) -> Result<ReadResult, SnapshotError> {
        let keys = Some(Arc::new(Footprint::of_get(key.clone())));
        let reader = self.reader(id, shard, RequestContext { keys, ..context }).await?;
        Ok(self.router().context.env.blocking.run(move || reader.into_result(&key)).await?)
    }

    /// Reads a range from the local replica.
    ///
    /// # Errors
    /// As [`Snapshots::reader`].
    pub async fn scan(
        &self,
        id: &SnapshotId,
        shard: ShardId,
        range: ScanRange,
        mut context: RequestContext,
    ) -> Result<Box<dyn Rows>, SnapshotError> {
        let bounds = PlacementRange { start: range.start.clone(), end: range.end.clone() };
        context.keys.get_or_insert_with(|| Arc::new(Footprint::of_scan(bounds)));
        let reader = self.reader(id, shard, context).await?;
        Ok(reader.into_rows(range, self.router().context.env.blocking.clone()).await)
    }

    /// Runs a read-only transaction without locks, on any replica of each shard.
    ///
    /// # Errors
    /// It writes or is over a limit, the snapshot has ended, or a shard does not answer.
    pub async fn transact(
        &self,
        id: &SnapshotId,
        actions: Vec<(KeyspaceId, Action)>,
        time_limit: Duration,
    ) -> Result<Reply, SnapshotError> {
        read::transact(&self.coordinator, id, actions, Instant::now() + time_limit).await
    }

    /// The versions of a key, newest first, from the local replica. The newest is linearizable.
    ///
    /// # Errors
    /// The cluster has no history yet, or this replica cannot serve it.
    pub async fn key_history(
        &self,
        shard: ShardId,
        key: Bytes,
        page: VersionsPage,
        context: RequestContext,
    ) -> Result<KeyVersions, SnapshotError> {
        read::key_history(self.router(), shard, key, page, context).await
    }
}
