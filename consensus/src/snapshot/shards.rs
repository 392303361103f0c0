//! Sends snapshot calls to the shards of some keyspaces, a bounded number at once.

use super::SnapshotError;
use crate::{
    metadata::ClusterMap,
    txn::{
        router::Router,
        snapshot_wire::{ShardHistory, SnapshotAnswer, SnapshotCall},
        wire::{Answer, Call, ShardError},
    },
};
use futures::{Stream, StreamExt as _, stream};
use kvorum_api::{KeyspaceId, ShardId};
use kvorum_storage::history::{HistoryCommand, HistoryGrant, HistoryRefusal};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// Shards that one request calls at once.
pub(super) const CALLS_MAX: usize = 64;

/// How long a shard has to report its status before it counts as unreachable.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a shard did not do what was asked.
#[derive(Debug)]
pub(super) enum Denial {
    Refused(ShardId, HistoryRefusal),
    Failed(SnapshotError),
    Split(ShardId),
}

impl From<SnapshotError> for Denial {
    fn from(error: SnapshotError) -> Self {
        Denial::Failed(error)
    }
}

/// The shards of those of the keyspaces, which must be ascending, that are not dropped.
pub(super) fn live_shards(map: &ClusterMap, keyspaces: &[KeyspaceId]) -> Vec<ShardId> {
    let is_live = |keyspace| map.keyspaces.get(keyspace).is_some_and(|row| !row.is_dropped());
    let rows = map.serving_shards().filter(|row| keyspaces.binary_search(&row.keyspace).is_ok());
    rows.filter(|row| is_live(&row.keyspace)).map(|row| row.shard).collect()
}

/// Calls a shard until it answers, across leader changes.
pub(super) async fn call(
    router: &Router,
    shard: ShardId,
    call: SnapshotCall,
    deadline: Instant,
) -> Result<SnapshotAnswer, Denial> {
    let result = router.call(shard, &Call::Snapshot(Arc::new(call)), deadline).await.result;
    answer_of(shard, result)
}

pub(super) fn answer_of(shard: ShardId, result: Result<Answer, ShardError>) -> Result<SnapshotAnswer, Denial> {
    match result {
        Ok(Answer::Snapshot(SnapshotAnswer::Refused(refusal))) => Err(Denial::Refused(shard, refusal)),
        Ok(Answer::Snapshot(answer)) => Ok(answer),
        Ok(_) => Err(wrong_answer(shard)),
        Err(ShardError::Split(..)) => Err(Denial::Split(shard)),
        Err(error) => Err(SnapshotError::from(error.into_txn_error(shard)).into()),
    }
}

pub(super) fn wrong_answer(shard: ShardId) -> Denial {
    SnapshotError::Unavailable { why: format!("shard {shard} gave an answer of the wrong kind") }.into()
}

pub(super) async fn log(
    router: &Router,
    shard: ShardId,
    command: HistoryCommand,
    deadline: Instant,
) -> Result<HistoryGrant, Denial> {
    grant_of(shard, call(router, shard, SnapshotCall::Log(command), deadline).await)
}

fn grant_of(shard: ShardId, answer: Result<SnapshotAnswer, Denial>) -> Result<HistoryGrant, Denial> {
    match answer? {
        SnapshotAnswer::Granted(grant) => Ok(grant),
        _ => Err(wrong_answer(shard)),
    }
}

/// Logs a command in each shard, and yields the results as they come. Children take the place of a shard that was
/// split: they have its holds.
pub(super) fn log_each<'a>(
    router: &'a Router,
    shards: Vec<ShardId>,
    command: &'a HistoryCommand,
    deadline: Instant,
) -> impl Stream<Item = (ShardId, Result<HistoryGrant, Denial>)> + Send + Unpin + 'a {
    let log_one = move |shard| async move {
        let call = Call::Snapshot(Arc::new(SnapshotCall::Log(command.clone())));
        let mut grants = Vec::new();
        for (shard, result) in router.call_successors(shard, &call, deadline).await {
            grants.push((shard, grant_of(shard, answer_of(shard, result))));
        }
        stream::iter(grants)
    };
    stream::iter(shards).map(log_one).buffer_unordered(CALLS_MAX).flatten()
}

/// Logs a command in each shard, and stops at the first that does not grant it.
pub(super) async fn log_all(
    router: &Router,
    shards: Vec<ShardId>,
    command: &HistoryCommand,
    deadline: Instant,
) -> Result<Vec<(ShardId, HistoryGrant)>, Denial> {
    let mut grants = Vec::with_capacity(shards.len());
    let mut results = log_each(router, shards, command, deadline);
    while let Some((shard, result)) = results.next().await {
        grants.push((shard, result?));
    }
    Ok(grants)
}

/// What each shard keeps, as the answers come; `None` if it gives none.
pub(super) fn status_of_each(
    router: &Router,
    shards: Vec<ShardId>,
    deadline: Instant,
) -> impl Stream<Item = (ShardId, Option<ShardHistory>)> + Send + Unpin + '_ {
    let ask = move |shard| async move {
        let call = Call::Snapshot(Arc::new(SnapshotCall::Status));
        let mut histories = Vec::new();
        for (shard, result) in router.call_successors(shard, &call, deadline.min(Instant::now() + STATUS_TIMEOUT)).await
        {
            match result {
                Ok(Answer::Snapshot(SnapshotAnswer::Status(history))) => histories.push((shard, Some(history))),
                _ => histories.push((shard, None)),
            }
        }
        stream::iter(histories)
    };
    stream::iter(shards).map(ask).buffer_unordered(CALLS_MAX).flatten()
}
