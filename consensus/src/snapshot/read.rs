//! Reads at a snapshot: from the local replica of one shard, or as a transaction from any replica of several.
//!
//! **Invariant.** A shard whose last version is below the snapshot's stamp first logs a barrier at it, so that no later
//! write can change what was read.

use super::{
    SnapshotError, SnapshotReader,
    error::{Wanted, explain},
    moment::{check_id, cp_keyspace},
    shards::{self, Denial},
};
use crate::{
    replicas::{CpReplica, hibernate::reads::ShardRead},
    replicator::{Replicator as _, RequestContext, scan::to_read_error},
    txn::{
        Action, Reply, Request,
        coordinator::{Coordinator, Outcome, READING_SHARDS_MAX},
        parts::Parts,
        plan::Plan,
        router::Router,
        snapshot_replica::{check_listed, check_moment, pin},
        snapshot_wire::{SnapshotAnswer, SnapshotCall},
        wire::Call,
    },
};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use kvorum_api::{
    KeyspaceId, LogPosition, PlacementRange, ReadError, ReadLevel, Refused, ShardId, SnapshotId, Stamp,
    limits::TXN_BYTES_MAX,
};
use kvorum_storage::{
    command::Previous,
    cp_shard::{KeyVersions, PastView, VersionsPage},
    history::{HistoryCommand, HistoryRefusal, Moment},
    txn::{Cause, Failure, FinalOutcome, Footprint, Part, StepResult, Verdict},
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

fn moment_of(id: &SnapshotId) -> Moment {
    Moment { stamp: id.stamp, hold: id.hold }
}

/// Only the keyspaces that are read count: the caller may have no grant on the id's others.
fn wanted<'a>(id: &SnapshotId, keyspaces: &'a [KeyspaceId]) -> Wanted<'a> {
    Wanted { keyspaces, stamp: Some(id.stamp) }
}

fn local_replica(router: &Router, shard: ShardId) -> Result<Arc<CpReplica>, SnapshotError> {
    let map = router.map();
    if let Some(row) = map.shards.get(&shard) {
        cp_keyspace(&map, row.keyspace)?;
    }
    let replica = router.participant.replica(shard).ok_or(ReadError::NotLeader { shard, leader: None })?;
    check_listed(&replica, &map)?;
    Ok(replica)
}

async fn raise_to(router: &Router, shard: ShardId, stamp: Stamp, deadline: Instant) -> Result<Stamp, Denial> {
    let grant = shards::log(router, shard, HistoryCommand::AtLeast { stamp, hold: None }, deadline).await?;
    Ok(grant.stamp)
}

pub(super) async fn advance(
    router: &Router,
    shard: ShardId,
    stamp: Stamp,
    deadline: Instant,
) -> Result<Stamp, SnapshotError> {
    match raise_to(router, shard, stamp, deadline).await {
        Ok(stamp) => Ok(stamp),
        Err(denial) => Err(explain(router, denial, Wanted { keyspaces: &[], stamp: Some(stamp) }, deadline).await),
    }
}

pub(super) async fn open_reader(
    router: &Router,
    id: &SnapshotId,
    shard: ShardId,
    context: RequestContext,
) -> Result<SnapshotReader, SnapshotError> {
    let deadline = Instant::now() + context.timeout;
    let replica = local_replica(router, shard)?;
    let keyspaces = [replica.shard.spec().keyspace];
    check_id(router, id, &keyspaces)?;
    let read = ShardRead { replica: &replica, level: ReadLevel::Linearizable, context: &context };
    read.refuse_stale_epoch()?;
    let _ = router.context.hlc.observe(context.stamp);
    let footprint = context.keys.clone().unwrap_or_else(|| Arc::new(Footprint::of_scan(PlacementRange::all())));
    let view = match pin_local(router, &replica, moment_of(id), &footprint, deadline).await {
        Ok(view) => view,
        Err(denial) => return Err(Box::pin(explain(router, denial, wanted(id, &keyspaces), deadline)).await),
    };
    let receipt = read.receipt(view.position().unwrap_or_default(), None);
    Ok(SnapshotReader { view, stamp: id.stamp, receipt })
}

async fn pin_local(
    router: &Router,
    replica: &CpReplica,
    moment: Moment,
    footprint: &Footprint,
    deadline: Instant,
) -> Result<PastView, Denial> {
    let shard = replica.shard_id();
    let mut pinned = pin(replica, moment, footprint, deadline).await.map_err(SnapshotError::Read)?;
    if matches!(pinned, Err(HistoryRefusal::NotReached)) {
        Box::pin(raise_to(router, shard, moment.stamp, deadline)).await?;
        pinned = Box::pin(pin(replica, moment, footprint, deadline)).await.map_err(SnapshotError::Read)?;
    }
    pinned.map_err(|refusal| Denial::Refused(shard, refusal))
}

pub(super) async fn transact(
    coordinator: &Coordinator,
    id: &SnapshotId,
    actions: Vec<(KeyspaceId, Action)>,
    deadline: Instant,
) -> Result<Reply, SnapshotError> {
    let router = &coordinator.router;
    let mut keyspaces: Vec<KeyspaceId> = actions.iter().map(|(keyspace, _)| *keyspace).collect();
    keyspaces.sort_unstable();
    keyspaces.dedup();
    check_id(router, id, &keyspaces)?;
    let only_reads = |action: &Action| match action {
        Action::Get(_)
        | Action::Head(_)
        | Action::Check(..)
        | Action::Scan(..)
        | Action::CheckRange(_)
        | Action::ReadPages(_) => true,
        Action::Write(..)
        | Action::PutCollection(_)
        | Action::SpliceCollection(_)
        | Action::Watch(_)
        | Action::Note(_)
        | Action::CheckWatch(..)
        | Action::BreakWatches(_) => false,
    };
    if !actions.iter().all(|(_, action)| only_reads(action)) {
        let problem = "a transaction at a snapshot can only read: write in one of the present".to_owned();
        return Err(Refused::Malformed { field: "operations", problem }.into());
    }
    let request = Request { actions, ..Request::default() };
    loop {
        let map = router.map();
        let Plan { parts, layout } = Plan::of_request(&map, &request)?;
        let denial = match read_parts(coordinator, moment_of(id), parts, deadline).await {
            Ok(outcome) => return Ok(layout.reply(&request.actions, outcome, router.context.hlc.now_advertised())?),
            Err(denial) => denial,
        };
        match denial {
            Denial::Split(shard) if router.wait_for_split(shard, deadline).await => {}
            denial => return Err(explain(router, denial, wanted(id, &keyspaces), deadline).await),
        }
    }
}

async fn read_parts(
    coordinator: &Coordinator,
    moment: Moment,
    parts: Parts,
    deadline: Instant,
) -> Result<Outcome, Denial> {
    let router = &coordinator.router;
    let read = |(shard, part)| async move { (shard, read_part(router, shard, moment, part, deadline).await) };
    let mut answers = stream::iter(parts.into_parts()).map(read).buffered(READING_SHARDS_MAX);
    let mut verdict = Ok(Vec::new());
    let mut positions = BTreeMap::new();
    while let Some((shard, answer)) = answers.next().await {
        let (own, position) = answer?;
        verdict = join(verdict, own);
        positions.insert(shard, position);
    }
    let finished = FinalOutcome { id: coordinator.new_id(), version: None, repeated: false, verdict };
    Ok(Outcome { finished, positions, stored_batch: None })
}

/// The results of both, or the failure that comes first in the transaction.
fn join(left: Verdict, right: Verdict) -> Verdict {
    match (left, right) {
        (Ok(mut results), Ok(more)) => {
            results.extend(more);
            let bytes_read: usize = results.iter().map(StepResult::bytes).sum();
            match results.last() {
                Some(last) if bytes_read > TXN_BYTES_MAX => {
                    Err(Failure { at: last.at, cause: Cause::TooManyBytes, found: Previous::NotRequested })
                }
                _ => Ok(results),
            }
        }
        (Err(left), Err(right)) if right.at < left.at => Err(right),
        (Err(failure), _) | (_, Err(failure)) => Err(failure),
    }
}

async fn read_part(
    router: &Router,
    shard: ShardId,
    moment: Moment,
    part: Part,
    deadline: Instant,
) -> Result<(Verdict, LogPosition), Denial> {
    let call = SnapshotCall::Read(moment, Arc::new(part));
    let mut answer = call_any_replica(router, shard, moment, &call, deadline).await;
    if matches!(answer, Err(Denial::Refused(_, HistoryRefusal::NotReached))) {
        raise_to(router, shard, moment.stamp, deadline).await?;
        answer = call_any_replica(router, shard, moment, &call, deadline).await;
    }
    match answer? {
        SnapshotAnswer::Read(verdict, position) => Ok((verdict, position)),
        _ => Err(shards::wrong_answer(shard)),
    }
}

/// The local replica if it has the moment; else the leader, and failing that the others in turn.
async fn call_any_replica(
    router: &Router,
    shard: ShardId,
    moment: Moment,
    call: &SnapshotCall,
    deadline: Instant,
) -> Result<SnapshotAnswer, Denial> {
    if router.participant.replica(shard).is_some_and(|replica| check_moment(&replica, moment).is_ok()) {
        let call = Call::Snapshot(Arc::new(call.clone()));
        let result = router.try_node(router.context.me(), shard, &call, Duration::ZERO, deadline).await;
        if result.is_ok() {
            return shards::answer_of(shard, result);
        }
    }
    shards::call(router, shard, call.clone(), deadline).await
}

pub(super) async fn key_history(
    router: &Router,
    shard: ShardId,
    key: Bytes,
    page: VersionsPage,
    context: RequestContext,
) -> Result<KeyVersions, SnapshotError> {
    let replica = local_replica(router, shard)?;
    let keys = Some(Arc::new(Footprint::of_get(key.clone())));
    replica.read_barrier(ReadLevel::Linearizable, RequestContext { keys, ..context }).await?;
    let versions = router.context.env.blocking.run(move || replica.shard.key_versions(&key, page)).await;
    Ok(versions.map_err(|error| to_read_error(shard, error))?)
}
