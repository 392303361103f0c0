//! The `Replicator` implementation of an active Raft group: writes, reads and scans of one CP shard.
//!
//! **Invariant.** Every reply carries a receipt of the guarantee it met. A level that this replica cannot prove is
//! rejected, never weakened.

use super::{
    group::Group,
    state::{GroupState, RaftRole},
    types::Metrics,
    write::queue::AppliedCommand,
};
use crate::replicator::{
    ReadResult, ReplicaStatus, Replicator, RequestContext, Role, Rows, WriteResult,
    scan::{ShardRows, row_pages, to_read_error},
};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::{LogPosition, Mode, ReadError, ReadLevel, Receipt, Version, VersionVector, WriteError};
use kvorum_storage::{
    Outcome, StorageError, WriteCommand,
    command::{Command, RequestExpiry},
    cp_shard::{GetResult, Lookup, ScanRange},
};
use openraft::ServerState;
use std::time::Duration;
use tracing::Instrument as _;

async fn write_batch(
    group: &Group,
    commands: Vec<WriteCommand>,
    context: RequestContext,
) -> Vec<Result<WriteResult, WriteError>> {
    // The frontend has validated the stamp. All later stamps will exceed it.
    let _ = group.core.context.hlc.observe(context.stamp);
    let commands: Vec<_> = commands.into_iter().map(Command::Write).collect();
    let results = match group.core.reject_stale_epoch(&context) {
        Some((epoch, why)) => {
            let shard = group.core.shard_id();
            vec![Err(WriteError::StaleEpoch { shard, epoch, why }); commands.len()]
        }
        None => group.writes.propose_many(commands, context.timeout, &context.trace.into()).await,
    };
    results.into_iter().map(|result| result.and_then(|applied| to_write_result(group, applied))).collect()
}

fn to_write_result(group: &Group, applied: AppliedCommand) -> Result<WriteResult, WriteError> {
    let AppliedCommand { outcome, position } = applied;
    match &outcome {
        Outcome::RequestIdExpired { why } => {
            let why = match why {
                RequestExpiry::TooOld => "it was first sent before the deduplication window",
                RequestExpiry::BelowWatermark => {
                    "it is below the client's acknowledged watermark or the oldest request that the shard \
                     remembers"
                }
            };
            Err(WriteError::RequestIdExpired { why: why.to_owned() })
        }
        Outcome::Written { results, .. } => {
            let version = results.iter().filter_map(|result| result.version).max();
            let receipt = Receipt {
                level: None,
                durable_replicas: group.core.majority(),
                at_risk: None,
                ..receipt(group, position, version, None)
            };
            Ok(WriteResult { outcome, receipt })
        }
        Outcome::OutOfRange { epoch } => {
            let why = "a key of the write is outside this shard's range".to_owned();
            Err(WriteError::StaleEpoch { shard: group.core.shard_id(), epoch: *epoch, why })
        }
        Outcome::Expired { .. } | Outcome::Configured | Outcome::ConfigureRefused { .. } => {
            unreachable!("a write command yields a write outcome")
        }
    }
}

/// Reads a key from the cache, or else on the blocking pool.
async fn look_up_key(group: &Group, key: Bytes) -> Result<GetResult, StorageError> {
    match group.shard().get_cached(&key)? {
        Lookup::Known(result) => Ok(result),
        Lookup::WouldBlock => {
            let shard = group.shard().clone();
            group.core.context.env.blocking.run(move || shard.get(&key)).await
        }
    }
}

/// The tracing span of a request. Never includes keys or values.
fn span(group: &Group, operation: &'static str, context: &RequestContext) -> tracing::Span {
    let (shard, replica) = (group.core.shard_id(), group.core.replica);
    tracing::debug_span!("cp", %shard, %replica, operation, trace = %context.trace)
}

fn receipt(group: &Group, position: LogPosition, version: Option<Version>, staleness: Option<Duration>) -> Receipt {
    let GroupState { context, config, .. } = &*group.core;
    Receipt {
        mode: Mode::Cp,
        level: None,
        shard: config.shard,
        epoch: group.core.epoch(),
        incarnation: config.incarnation,
        node: context.actor.node,
        version,
        position,
        staleness,
        durable_replicas: 0,
        at_risk: None,
        stamp: context.hlc.now_advertised(),
        ack: None,
        seen: VersionVector::new(),
    }
}

impl Replicator for Group {
    fn write_many(
        &self,
        commands: Vec<WriteCommand>,
        context: RequestContext,
    ) -> BoxFuture<'_, Vec<Result<WriteResult, WriteError>>> {
        let span = span(self, "write", &context);
        Box::pin(write_batch(self, commands, context).instrument(span))
    }

    fn get(
        &self,
        key: Bytes,
        level: ReadLevel,
        context: RequestContext,
    ) -> BoxFuture<'_, Result<ReadResult, ReadError>> {
        let span = span(self, level.as_str(), &context);
        let found = async move {
            let look_up = || async {
                let result = look_up_key(self, key.clone()).await;
                result.map_err(|error| to_read_error(self.core.shard_id(), error))
            };
            let (GetResult { entry, position }, staleness) = self.reads.read(level, &context, look_up).await?;
            let version = entry.as_ref().map(|entry| entry.version);
            let receipt =
                Receipt { level: Some(level), ..receipt(self, position.unwrap_or_default(), version, staleness) };
            Ok(ReadResult { entry, receipt })
        };
        Box::pin(found.instrument(span))
    }

    fn scan(
        &self,
        range: ScanRange,
        level: ReadLevel,
        context: RequestContext,
    ) -> BoxFuture<'_, Result<Box<dyn Rows>, ReadError>> {
        let span = span(self, level.as_str(), &context);
        let rows = async move {
            let look_up = || async {
                let (shard, range) = (self.shard().clone(), range.clone());
                let scan = self.core.context.env.blocking.run(move || shard.scan(range)).await;
                scan.map_err(|error| to_read_error(self.core.shard_id(), error))
            };
            let (scan, staleness) = self.reads.read(level, &context, look_up).await?;
            let blocking = self.core.context.env.blocking.clone();
            let position = scan.position().unwrap_or_default();
            let receipt = Receipt { level: Some(level), ..receipt(self, position, None, staleness) };
            Ok(Box::new(ShardRows::new(row_pages(scan), self.core.shard_id(), blocking, receipt)) as Box<dyn Rows>)
        };
        Box::pin(rows.instrument(span))
    }

    fn read_barrier(&self, level: ReadLevel, context: RequestContext) -> BoxFuture<'_, Result<Receipt, ReadError>> {
        Box::pin(async move {
            let staleness = self.reads.barrier(level, &context).await?;
            Ok(Receipt { level: Some(level), ..receipt(self, self.core.applied(), None, staleness) })
        })
    }

    fn status(&self) -> ReplicaStatus {
        let journal = self.core.store.journal.group(self.core.group);
        let metrics = self.core.with_metrics(Metrics::clone);
        let index = |log_id: Option<super::types::LogId>| log_id.map_or(0, |log_id| log_id.index);
        let role = match (self.core.role(), metrics.as_ref().map(|metrics| metrics.state)) {
            (RaftRole::Stopped { .. }, _) | (_, None | Some(ServerState::Shutdown)) => Role::Stopped,
            (_, Some(ServerState::Leader)) => Role::Leader,
            (_, Some(ServerState::Follower)) => Role::Follower,
            (_, Some(ServerState::Candidate)) => Role::Candidate,
            (_, Some(ServerState::Learner)) => Role::Learner,
        };
        let leader = match self.core.role() {
            RaftRole::Leader { .. } => Some(self.core.context.actor.node),
            RaftRole::Follower { leader } => leader.and_then(|leader| self.core.node_of(leader)),
            RaftRole::Stopped { .. } => None,
        };
        ReplicaStatus {
            shard: self.core.shard_id(),
            replica: self.core.replica,
            role,
            term: metrics.as_ref().map_or(0, |metrics| metrics.current_term),
            leader,
            blocked_reason: None,
            differs: self.core.store.hash_history.difference(),
            last_log_index: metrics.as_ref().and_then(|metrics| metrics.last_log_index).unwrap_or(0),
            committed_index: metrics.as_ref().map_or(0, |metrics| index(metrics.local_committed)),
            flushed_index: self.core.store.cached_flushed_index(),
            purged_index: journal.purged.map_or(0, |(index, _)| index),
            staleness: self.core.local_staleness(),
            state: self.shard().state(),
            repair: None,
        }
    }
}
