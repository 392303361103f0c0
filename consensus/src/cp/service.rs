//! The `Replicator` implementation of an active Raft group: writes, reads and scans of one CP shard.
//!
//! **Invariant.** Every reply carries a receipt of the guarantee it met. A level that this replica cannot prove is
//! refused, never weakened.

use super::{
    group::Group,
    lock_wait::{TimeLimit, propose_unlocked, propose_writes, read_unlocked},
    split::refuse_write,
    state::{GroupState, RaftRole},
    types::Metrics,
    write::queue::AppliedCommand,
};
use crate::replicator::{
    MultiGetResult, ReadResult, ReplicaStatus, Replicator, RequestContext, Role, Rows, WriteResult, get_each,
    scan::{ShardRows, row_pages, to_read_error},
};
use crate::shared::context::NodeContext;
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use kvorum_api::{
    LogPosition, Mode, PlacementRange, ReadError, ReadLevel, Receipt, Refused, ShardId, Version, VersionVector,
    WriteError,
};
use kvorum_storage::{
    CpShard, Outcome, StorageError, WriteCommand,
    command::RequestExpiry,
    cp_shard::{GetResult, Lookup, ScanRange, ShardState},
    txn::Footprint,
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
    let time = TimeLimit::starting_now(context.timeout);
    let mut results = match group.core.refuse_stale_epoch(&context) {
        Some((epoch, why)) => {
            let shard = group.core.shard_id();
            vec![Err(WriteError::StaleEpoch { shard, epoch, why }); commands.len()]
        }
        None => propose_writes(group, commands, context.timeout, &context.trace.into()).await,
    };
    if results.iter().any(|result| matches!(result, Ok(AppliedCommand { outcome: Outcome::Locked(_), .. }))) {
        let retries = results.into_iter().map(|result| async move {
            match result {
                Ok(AppliedCommand { outcome: Outcome::Locked(write), .. }) => {
                    propose_unlocked(group, *write, time).await
                }
                other => other,
            }
        });
        results = join_all(retries).await;
    }
    results.into_iter().map(|result| result.and_then(|applied| to_write_result(group, applied))).collect()
}

fn to_write_result(
    group: &Group,
    AppliedCommand { outcome, position }: AppliedCommand,
) -> Result<WriteResult, WriteError> {
    let Outcome::Written { results, .. } = &outcome else {
        return Err(refuse_outcome(group, &outcome));
    };
    let version = results.iter().filter_map(|result| result.version).max();
    let receipt = Receipt { durable_replicas: group.core.majority(), ..receipt(group, position, version, None) };
    Ok(WriteResult { outcome, receipt })
}

/// The error for a write or a transaction command that was not evaluated, or for which there is no room.
pub(crate) fn refuse_outcome(group: &Group, outcome: &Outcome) -> WriteError {
    let shard = group.core.shard_id();
    if matches!(outcome, Outcome::RequestIdExpired { why: RequestExpiry::TooOld })
        && let Some(why) = log_ahead_reason(&group.core.context, shard, &group.core.store.shard.state())
    {
        return WriteError::RequestIdExpired { why };
    }
    let why = match outcome {
        Outcome::RequestIdExpired { why: RequestExpiry::TooOld } => "it was first sent before the deduplication window",
        Outcome::RequestIdExpired { why: RequestExpiry::BelowWatermark } => {
            "it is below the client's acknowledged watermark or the oldest request that the shard remembers"
        }
        Outcome::OutOfRange { epoch } => {
            if let Some(sealed) = group.shard().sealed() {
                return refuse_write(shard, &sealed);
            }
            let why = "a key of the write is outside this shard's range".to_owned();
            return WriteError::StaleEpoch { shard, epoch: *epoch, why };
        }
        Outcome::OutOfMemory => return Refused::OutOfMemory { shard }.into(),
        Outcome::Fenced(fence) => return fence.write_error(shard).expect("an open fence refuses nothing"),
        Outcome::Written { .. } | Outcome::Txn(_) => "it was used for another kind of request",
        Outcome::Maintained { .. } | Outcome::Configured | Outcome::ConfigureRefused { .. } | Outcome::Locked(_) => {
            unreachable!("not the final outcome of a request")
        }
    };
    WriteError::RequestIdExpired { why: why.to_owned() }
}

/// Why a shard refuses even new request ids, if a fast clock has left its logged time that far in the future.
pub(crate) fn log_ahead_reason(context: &NodeContext, shard: ShardId, state: &ShardState) -> Option<String> {
    let wait_ms = state.request_horizon_ms.saturating_sub(context.hlc.physical_ms());
    if wait_ms == 0 || !context.health.is_clock_confirmed() {
        return None;
    }
    Some(format!(
        "shard {shard} was written while the clock was ahead, and its logged time cannot go back: it refuses \
         transactions and writes with a request id for another {} min",
        wait_ms.div_ceil(60_000)
    ))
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

/// Like [`look_up_key`] for each key, with at most one visit to the blocking pool.
async fn look_up_keys(group: &Group, keys: &[Bytes], is_inspection: bool) -> Vec<Result<GetResult, StorageError>> {
    let mut results = Vec::with_capacity(keys.len());
    let mut missed = Vec::new();
    for (index, key) in keys.iter().enumerate() {
        // After one miss the pool reads the rest, since a miss here costs half as much as the read itself.
        let lookup = if missed.is_empty() { group.shard().get_cached(key) } else { Ok(Lookup::WouldBlock) };
        results.push(lookup.map(|lookup| match lookup {
            Lookup::Known(result) => result,
            Lookup::WouldBlock => {
                missed.push((index, key.clone()));
                GetResult::default()
            }
        }));
    }
    if !missed.is_empty() {
        let shard = group.shard().clone();
        let read = move || missed.into_iter().map(|(index, key)| (index, shard.get(&key))).collect::<Vec<_>>();
        for (index, result) in group.core.context.env.blocking.run(read).await {
            results[index] = result;
        }
    }
    if group.shard().evicts_by_use() && !is_inspection {
        for (key, result) in keys.iter().zip(&results) {
            group.core.context.record_read(group.shard(), key, result.as_ref().is_ok_and(|it| it.entry.is_some()));
        }
    }
    results
}

fn expiry_of(result: &Result<GetResult, StorageError>) -> Option<u64> {
    result.as_ref().ok()?.entry.as_ref()?.expires_ms
}

/// Reads several keys under one proof of the level.
async fn read_batch(
    group: &Group,
    keys: &[Bytes],
    level: ReadLevel,
    context: &RequestContext,
) -> Result<MultiGetResult, ReadError> {
    let time = TimeLimit::starting_now(context.timeout);
    let look_up = || async {
        let mut is_current = true;
        for key in keys {
            is_current &= group.reads.pass_intents(level, || Footprint::of_get(key.clone()), time).await?;
        }
        let mut results = look_up_keys(group, keys, context.is_inspection).await;
        if let Some(time_ms) = group.reads.time_to_log(level, results.iter().filter_map(expiry_of).min()) {
            Box::pin(group.reads.log_time(time_ms, time.deadline())).await?;
            results = look_up_keys(group, keys, context.is_inspection).await;
        }
        Ok((results, is_current))
    };
    let ((results, is_current), staleness) = group.reads.read(level, context, look_up).await?;
    let position_of = |result: &Result<GetResult, _>| result.as_ref().ok().map(|it| it.position.unwrap_or_default());
    let position = results.first().and_then(position_of).unwrap_or_default();
    let receipt = Receipt { level: Some(level), ..receipt(group, position, None, staleness.filter(|_| is_current)) };
    if results.iter().all(|result| position_of(result) == Some(position)) {
        let entries = results.into_iter().flatten().map(|result| result.entry).collect();
        return Ok(MultiGetResult::SharedReceipt { entries, receipt });
    }
    let read = |result: Result<GetResult, StorageError>| {
        let GetResult { entry, position } = result.map_err(|error| to_read_error(group.core.shard_id(), error))?;
        let version = entry.as_ref().map(|entry| entry.version);
        let position = position.unwrap_or_default();
        Ok(ReadResult { entry, receipt: Receipt { version, position, ..receipt.clone() } })
    };
    Ok(MultiGetResult::PerKey(results.into_iter().map(read).collect()))
}

/// The tracing span of a request. Never includes keys or values.
fn span(group: &Group, operation: &'static str, context: &RequestContext) -> tracing::Span {
    let shard = group.core.shard_id();
    let replica = group.core.replica;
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
            let time = TimeLimit::starting_now(context.timeout);
            let look_up = || async {
                let is_current = self.reads.pass_intents(level, || Footprint::of_get(key.clone()), time).await?;
                let mut result = look_up_key(self, key.clone()).await;
                if let Some(time_ms) = self.reads.time_to_log(level, expiry_of(&result)) {
                    Box::pin(self.reads.log_time(time_ms, time.deadline())).await?;
                    result = look_up_key(self, key.clone()).await;
                }
                Ok((result.map_err(|error| to_read_error(self.core.shard_id(), error))?, is_current))
            };
            let ((GetResult { entry, position }, is_current), staleness) =
                self.reads.read(level, &context, look_up).await?;
            self.core.context.record_read(self.shard(), &key, entry.is_some() && !context.is_inspection);
            let staleness = staleness.filter(|_| is_current);
            let version = entry.as_ref().map(|entry| entry.version);
            let receipt =
                Receipt { level: Some(level), ..receipt(self, position.unwrap_or_default(), version, staleness) };
            Ok(ReadResult { entry, receipt })
        };
        Box::pin(found.instrument(span))
    }

    fn get_many(&self, keys: Vec<Bytes>, level: ReadLevel, context: RequestContext) -> BoxFuture<'_, MultiGetResult> {
        if self.shard().has_locks() {
            return get_each(self, keys, level, context);
        }
        let span = span(self, level.as_str(), &context);
        let found = async move {
            let found = read_batch(self, &keys, level, &context).await;
            found.unwrap_or_else(|error| MultiGetResult::PerKey(vec![Err(error); keys.len()]))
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
            let footprint = || match &context.keys {
                Some(keys) => Footprint::clone(keys),
                None => Footprint::of_scan(PlacementRange { start: range.start.clone(), end: range.end.clone() }),
            };
            let time = TimeLimit::starting_now(context.timeout);
            let look_up = || async {
                let is_current = self.reads.pass_intents(level, footprint, time).await?;
                let shard = self.shard().clone();
                let range = range.clone();
                let scan = self.core.context.env.blocking.run(move || shard.scan(range)).await;
                Ok((scan.map_err(|error| to_read_error(self.core.shard_id(), error))?, is_current))
            };
            let (scan, staleness) = if level == ReadLevel::Linearizable {
                let range = range.clone();
                let keys = footprint();
                let read = move |shard: &CpShard| shard.scan_unless_locked(range.clone(), &keys);
                // The earliest expiry is read both before and after the scan, because the shard may remove a due row
                // just after the scan has pinned it.
                let before = self.reads.first_expiry_ms();
                let first_expiry = |_: &_| before.into_iter().chain(self.reads.first_expiry_ms()).min();
                read_unlocked(self, footprint(), None, &context, read, first_expiry).await?
            } else {
                let ((scan, is_current), staleness) = self.reads.read(level, &context, look_up).await?;
                (scan, staleness.filter(|_| is_current))
            };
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
