//! The `Replicator` implementation of an AP replica.

use super::{changelog, read::barrier, replica::ApReplica};
use crate::{
    feed::{Subscription, check_majority},
    replicator::{MultiGetResult, ReadResult, ReplicaStatus, Replicator, RequestContext, Rows, WriteResult},
};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::{Mode, ReadError, ReadLevel, Receipt, WriteError};
use kvorum_storage::{WriteCommand, cp_shard::ScanRange};
use tracing::Instrument as _;

impl ApReplica {
    /// The span carries ids and the operation name, never keys or values.
    fn span(&self, operation: &'static str, context: &RequestContext) -> tracing::Span {
        let (shard, replica) = (self.shard_id(), self.id());
        tracing::debug_span!("ap", %shard, %replica, operation, trace = %context.trace)
    }
}

impl Replicator for ApReplica {
    fn write_many(
        &self,
        commands: Vec<WriteCommand>,
        context: RequestContext,
    ) -> BoxFuture<'_, Vec<Result<WriteResult, WriteError>>> {
        let span = self.span("write", &context);
        Box::pin(self.coordinate(commands, context).instrument(span))
    }

    fn get(
        &self,
        key: Bytes,
        level: ReadLevel,
        context: RequestContext,
    ) -> BoxFuture<'_, Result<ReadResult, ReadError>> {
        let span = self.span(level.as_str(), &context);
        Box::pin(self.read(key, level, context).instrument(span))
    }

    fn get_many(&self, keys: Vec<Bytes>, level: ReadLevel, context: RequestContext) -> BoxFuture<'_, MultiGetResult> {
        let span = self.span(level.as_str(), &context);
        Box::pin(self.read_many(keys, level, context).instrument(span))
    }

    fn scan(
        &self,
        range: ScanRange,
        level: ReadLevel,
        context: RequestContext,
    ) -> BoxFuture<'_, Result<Box<dyn Rows>, ReadError>> {
        let span = self.span("scan", &context);
        Box::pin(self.scan_range(range, level, context).instrument(span))
    }

    fn read_barrier(&self, level: ReadLevel, context: RequestContext) -> BoxFuture<'_, Result<Receipt, ReadError>> {
        Box::pin(async move { barrier::read_barrier(self, level, &context).await })
    }

    fn subscribe(&self) -> BoxFuture<'_, Result<Subscription, ReadError>> {
        Box::pin(async {
            self.check_may_read(ReadLevel::One, &RequestContext::default())?;
            changelog::configure(self).await.map_err(|error| self.read_error(error))?;
            Subscription::open(self.shard.clone(), self.shared.clone(), self.shard_id(), Mode::Ap).await
        })
    }

    fn check_feed(&self) -> Result<(), ReadError> {
        self.check_may_read(ReadLevel::One, &RequestContext::default())?;
        if let Some(why) = self.shared.health.causes().poisoned {
            return Err(ReadError::Stopped { shard: self.shard_id(), why });
        }
        check_majority(&self.shared, &self.config())
    }

    fn status(&self) -> ReplicaStatus {
        self.describe()
    }
}
