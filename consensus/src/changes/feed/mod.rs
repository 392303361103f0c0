//! The change feed of a replica: the one interface through which watches, caches and mirrors learn what changed.
//!
//! ```text
//!   snapshot ──▶ read_live (the in-memory ring, full images) ──▶ wait ──▶ read_live …
//!                    │ Behind
//!                    ├──▶ read (the stored changelog, until the ring is reached again)
//!                    └──▶ snapshot
//! ```
//!
//! The feed of a shard that was split ends with [`FeedError::Split`], and those of its children continue its seqs.
//!
//! **Invariant.** A subscriber sees each change of its replica once and in order, or an error. It never slows a writer
//! and never keeps a shard from hibernating.

mod watch;

pub use kvorum_storage::changelog::{Change, ChangeBatch, ChangeKind, Changes, Point};
pub use watch::{ShardWatch, WatchEvent, WatchSpec, WatchStart, WatchUpdate};

use crate::{Replicator, replicator::scan::to_read_error, shared::context::NodeContext};
use kvorum_api::{Mode, ReadError, ShardId};
use kvorum_storage::{
    StorageError,
    changelog::{ChangeSource, RingMiss, RingReader, RowSnapshot, SourceError},
    cp_shard::ScanRange,
};
use std::{sync::Arc, time::Duration};
use thiserror::Error;

/// A replica that lacks acknowledged writes for longer than this is trailing, and its subscribers move to another.
pub const TRAILING_MAX: Duration = Duration::from_secs(1);

/// Why a subscriber gets no changes.
#[derive(Clone, Debug, Error)]
pub enum FeedError {
    /// The next change is no longer in memory.
    #[error("the subscriber fell behind the in-memory changes")]
    Behind,
    /// The next change is no longer stored; the changelog starts at this point.
    #[error("the changelog no longer reaches back that far")]
    Truncated(Point),
    /// The shard is sealed: it has no rows and no further change.
    #[error("the shard was split")]
    Split,
    /// The replica cannot serve.
    #[error(transparent)]
    Unavailable(#[from] ReadError),
}

/// A position in the changes of one replica. Get one from [`crate::Replicator::subscribe`].
pub struct Subscription {
    source: Arc<dyn ChangeSource>,
    reader: RingReader,
    context: Arc<NodeContext>,
    shard: ShardId,
    mode: Mode,
}

impl Subscription {
    /// Starts at the replica's newest change.
    pub(crate) async fn open(
        source: Arc<dyn ChangeSource>,
        context: Arc<NodeContext>,
        shard: ShardId,
        mode: Mode,
    ) -> Result<Self, ReadError> {
        let reader = match source.try_attach() {
            Some(reader) => reader,
            None => {
                let source = source.clone();
                let budget = context.ring_budget.clone();
                let attached = context.env.blocking.run(move || source.attach(&budget)).await;
                attached.map_err(|error| to_read_error(shard, error))?
            }
        };
        Ok(Subscription { source, reader, context, shard, mode })
    }

    /// The seq of the change it reads next.
    #[must_use]
    pub fn next_seq(&self) -> u64 {
        self.reader.next_seq()
    }

    /// The replica's current position. After a read barrier, a subscriber that has read up to here satisfies its level.
    #[must_use]
    pub fn head(&self) -> Point {
        self.reader.head()
    }

    /// Whether the replica has applied a split. Its head is then final.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.head().is_sealed
    }

    /// Waits until a read would return a change or an error. Cancel-safe.
    pub async fn wait(&self) {
        self.reader.wait().await;
    }

    /// The next whole batches from memory, with full images, about `bytes_max` of them. Never waits. `end` is exact:
    /// the rows at that point are the rows before plus these changes.
    ///
    /// # Errors
    /// [`FeedError::Behind`], [`FeedError::Split`], or the replica was removed.
    pub fn read_live(&mut self, bytes_max: usize) -> Result<Changes, FeedError> {
        match self.reader.read(bytes_max, u64::MAX) {
            Ok(changes) => unless_ended(changes),
            Err(RingMiss::Behind(_)) => Err(FeedError::Behind),
            Err(RingMiss::Closed) => Err(self.removed()),
        }
    }

    /// Skips every change so far, and returns the point from which it continues.
    pub fn skip_to_head(&mut self) -> Point {
        let head = self.head();
        self.reader.seek(head.next_seq);
        head
    }

    /// The rows of a range now; the subscription continues right after them. AP leaves out what has expired by this
    /// node's clock. Read the rows where waiting for the disk is allowed.
    ///
    /// # Errors
    /// The engine's, or the replica is installing a snapshot, is sealed or was removed.
    pub async fn snapshot(&mut self, range: ScanRange) -> Result<RowSnapshot, FeedError> {
        let snapshot = self.pin_rows(range).await?;
        self.reader.seek(snapshot.point.next_seq);
        Ok(snapshot)
    }

    /// Continues at another change, which may be ahead of this replica.
    pub fn seek(&mut self, next_seq: u64) {
        self.reader.seek(next_seq);
    }

    pub(crate) async fn pin_rows(&self, range: ScanRange) -> Result<RowSnapshot, FeedError> {
        let now_ms = self.context.hlc.physical_ms();
        match self.blocking(move |source| Ok(source.row_snapshot(&range, now_ms)?)).await {
            Ok(snapshot) if snapshot.point.is_sealed => Err(FeedError::Split),
            Err(_) if self.is_sealed() => Err(FeedError::Split),
            pinned => pinned,
        }
    }

    /// The next changes below the batch boundary `until_seq`, from memory or else from the stored changelog.
    pub(crate) async fn read(&mut self, bytes_max: usize, until_seq: u64) -> Result<Changes, FeedError> {
        let until_seq = match self.reader.read(bytes_max, until_seq) {
            Ok(changes) => return unless_ended(changes),
            Err(RingMiss::Closed) => return Err(self.removed()),
            Err(RingMiss::Behind(ring_start)) => ring_start.min(until_seq),
        };
        let from_seq = self.next_seq();
        let changes = self.blocking(move |source| source.read_stored(from_seq, until_seq, bytes_max)).await?;
        self.reader.seek(changes.end.next_seq);
        Ok(changes)
    }

    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        job: impl FnOnce(&dyn ChangeSource) -> Result<T, SourceError> + Send + 'static,
    ) -> Result<T, FeedError> {
        self.run_on(&self.context.env.blocking, job).await
    }

    /// As [`Subscription::blocking`] for a page of a bulk read, which yields to requests.
    pub(crate) async fn background<T: Send + 'static>(
        &self,
        job: impl FnOnce(&dyn ChangeSource) -> Result<T, SourceError> + Send + 'static,
    ) -> Result<T, FeedError> {
        self.run_on(&self.context.env.blocking.background(), job).await
    }

    async fn run_on<T: Send + 'static>(
        &self,
        pool: &kvorum_storage::Blocking,
        job: impl FnOnce(&dyn ChangeSource) -> Result<T, SourceError> + Send + 'static,
    ) -> Result<T, FeedError> {
        let source = self.source.clone();
        // Boxed, so that an idle subscriber's future stays small.
        Box::pin(pool.run(move || job(&*source))).await.map_err(|error| match error {
            SourceError::Truncated(oldest) => FeedError::Truncated(oldest),
            SourceError::Storage(error) => self.unreadable(error),
        })
    }

    fn unreadable(&self, error: StorageError) -> FeedError {
        to_read_error(self.shard, error).into()
    }

    fn removed(&self) -> FeedError {
        ReadError::Stopped { shard: self.shard, why: "its replica on this node was removed".to_owned() }.into()
    }
}

fn unless_ended(changes: Changes) -> Result<Changes, FeedError> {
    if changes.end.is_sealed && changes.batches.is_empty() { Err(FeedError::Split) } else { Ok(changes) }
}

/// Whether a replica has applied a split. It then passes no read barrier, and needs none: it has every change.
pub async fn is_sealed(replica: &dyn Replicator) -> bool {
    replica.subscribe().await.is_ok_and(|subscription| subscription.is_sealed())
}

/// Fails if this node reaches no majority of the shard's replicas: it may then miss changes without noticing.
pub(crate) fn check_majority(
    context: &NodeContext,
    config: &crate::shared::config::ShardConfig,
) -> Result<(), ReadError> {
    let lost = config.holders().filter(|node| context.liveness.is_lost(*node)).count();
    match config.holders().count() {
        all if lost > 0 && 2 * lost >= all => {
            let why = format!("node {} reaches only {} of its {all} replicas", context.me(), all - lost);
            Err(ReadError::NoQuorum { shard: config.shard, why })
        }
        _ => Ok(()),
    }
}
