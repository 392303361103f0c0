//! Serves a coordinator's calls on the local replica of a shard, and keeps the timers of its transactions.

use super::{
    recall, snapshot_replica,
    wire::{Answer, Call, ShardError},
};
use crate::{
    cp::{Group, fence::announce_commit, lock_wait, service::refuse_outcome},
    metadata::MetadataService,
    replicas::{CpReplica, ReplicaRegistry, RequiredRole},
    replicator::RequestContext,
    shared::span,
};
use kvorum_api::{GroupId, LogPosition, ShardId, Stamp};
use kvorum_storage::{
    Command, CpShard, Outcome,
    backup::BackupCommand,
    codec::encode_outcomes,
    command::Previous,
    txn::{Footprint, Hold, Part, Pending, Step, StepResult, TxnCommand, TxnId, TxnOutcome, Verdict},
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// When this leader first saw a transaction, and when it was last renewed.
#[derive(Clone, Copy)]
pub(super) struct Timer {
    pub(super) first_seen: Instant,
    pub(super) renewed: Instant,
    pub(super) is_reservation: bool,
}

pub(crate) struct Participant {
    replicas: Arc<ReplicaRegistry>,
    metadata: Arc<MetadataService>,
    /// The resolver adds and removes them.
    pub(super) timers: Mutex<BTreeMap<(ShardId, TxnId), Timer>>,
}

impl Participant {
    pub(super) fn new(replicas: Arc<ReplicaRegistry>, metadata: Arc<MetadataService>) -> Self {
        Participant { replicas, metadata, timers: Mutex::default() }
    }

    pub(crate) fn replica(&self, shard: ShardId) -> Option<Arc<CpReplica>> {
        self.replicas.get(GroupId::from(shard))
    }

    /// The shards led here that have transactions or leases, or are frozen.
    pub(super) fn led_shards(&self) -> Vec<Arc<CpShard>> {
        let is_led = |replica: &CpReplica| replica.group().is_some_and(|group| group.core.is_leading());
        let active = self.replicas.active().into_iter();
        let has_work = |shard: &CpShard| shard.needs_leader() || shard.frozen_epoch().is_some();
        active.filter(|it| has_work(it.shard()) && is_led(it)).map(|it| it.shard().clone()).collect()
    }

    /// The replicas here that may have leases, whether they lead or not.
    pub(super) fn busy_shards(&self) -> Vec<Arc<CpShard>> {
        let shards = self.replicas.active().into_iter().map(|replica| replica.shard().clone());
        shards.filter(|shard| shard.needs_leader() && shard.sealed().is_none()).collect()
    }

    pub(super) async fn serve(&self, shard: ShardId, call: &Call, timeout: Duration) -> Result<Answer, ShardError> {
        let deadline = Instant::now() + timeout;
        let replica = self.replica(shard).ok_or(ShardError::NotLeader(None))?;
        let seal = || if call.reaches_retired() { None } else { replica.shard().sealed() };
        let sealed = match seal() {
            Some(sealed) => sealed,
            None => match self.answer_when_current(&replica, call, timeout).await {
                Err(ShardError::Unavailable(_) | ShardError::NotLeader(_)) if let Some(sealed) = seal() => sealed,
                result => return result,
            },
        };
        // The caller turns to the children at once.
        replica.wait_for_children(deadline.saturating_duration_since(Instant::now())).await;
        let [low, high] = sealed.children();
        Err(ShardError::Split(low, high))
    }

    /// A recall in a shard that still takes writes needs a read barrier first.
    async fn answer_when_current(
        &self,
        replica: &Arc<CpReplica>,
        call: &Call,
        timeout: Duration,
    ) -> Result<Answer, ShardError> {
        if matches!(call, Call::Recall(_, fence) if !fence.is_closed()) {
            let barrier = Call::Read(Arc::default());
            Box::pin(self.answer(replica, &barrier, timeout)).await?;
        }
        self.answer(replica, call, timeout).await
    }

    async fn answer(&self, replica: &Arc<CpReplica>, call: &Call, timeout: Duration) -> Result<Answer, ShardError> {
        let now = Instant::now();
        let shard = replica.shard_id();
        let is_leading = || replica.group().is_some_and(|group| group.core.is_leading());
        match call {
            Call::List if replica.is_hibernated() || is_leading() => return Ok(Answer::Pending(self.list(replica))),
            Call::Renew(id, only_reservation) if is_leading() => {
                self.renew(replica, &[*id], *only_reservation);
                return Ok(done());
            }
            Call::RenewAll(ids) if is_leading() => {
                self.renew(replica, ids, false);
                return Ok(done());
            }
            Call::List | Call::Renew(..) | Call::RenewAll(_) => return Err(ShardError::NotLeader(None)),
            Call::Snapshot(call) => {
                let map = self.metadata.map();
                let answer = Box::pin(snapshot_replica::serve(replica, &map, call, now + timeout)).await?;
                return Ok(Answer::Snapshot(answer));
            }
            Call::Recall(id, fence) => return recall::serve(replica, *id, *fence).await,
            Call::Propose(..) | Call::Backup(..) | Call::Read(_) => replica.hibernation.touch(),
        }
        if let Some(part) = part_of(call) {
            replica.context.load.count_part(shard, part, is_leading);
        }
        let active = replica.acquire_group(RequiredRole::Leader, timeout).await;
        let active = active.map_err(|error| replica.write_error(error, timeout))?;
        match call {
            Call::Propose(command, wait) => {
                let wait_until = now + timeout.min(wait.limit());
                let deadline = now + timeout;
                let group = &active.group;
                let applied = match &**command {
                    TxnCommand::Reserve { id, footprint } => {
                        lock_wait::reserve(group, *id, footprint, wait.began, wait_until, deadline).await?
                    }
                    // A leader keeps reservations in memory. Stored data may still have a logged one, which has a timer
                    // and needs a log entry to end.
                    TxnCommand::Release { id } if !self.has_timer(shard, *id) => {
                        group.lock_queue.reservations.release(*id);
                        return Ok(done());
                    }
                    _ => lock_wait::propose_txn(group, command.clone(), wait.began, wait_until, deadline).await?,
                };
                match applied.outcome {
                    // A drop needs to know what is left behind its freeze.
                    Outcome::Txn(_) if matches!(**command, TxnCommand::SetDropEpoch { .. }) => {
                        match replica.shard().sealed() {
                            Some(sealed) => Ok(Answer::SealedPending(self.list(replica), sealed.children().to_vec())),
                            None => Ok(Answer::Pending(self.list(replica))),
                        }
                    }
                    stored @ Outcome::Written { .. } if self.metadata.map().parent_of(shard).is_some() => {
                        Ok(Answer::StoredBatch(encode_outcomes(&[stored]), applied.position))
                    }
                    Outcome::Txn(outcome) => Ok(Answer::Outcome(*outcome, applied.position)),
                    other => Err(refuse_outcome(&active.group, &other).into()),
                }
            }
            Call::Backup(command, _) => {
                let left = timeout.saturating_sub(now.elapsed());
                let applied =
                    active.group.writes.propose(Command::Backup(command.clone()), left, span::current()).await?;
                if matches!(**command, BackupCommand::Fence { .. }) {
                    Box::pin(announce_commit(&active.group)).await;
                }
                match applied.outcome {
                    Outcome::Txn(outcome) => Ok(Answer::Outcome(*outcome, applied.position)),
                    other => Err(refuse_outcome(&active.group, &other).into()),
                }
            }
            Call::Read(part) => {
                let context = RequestContext { timeout: timeout.saturating_sub(now.elapsed()), ..Default::default() };
                let footprint = Footprint::of_steps(&part.steps, Hold::Nothing);
                let reservation = part.reservation;
                let has_checks =
                    part.steps.iter().any(|(_, step)| matches!(step, Step::Check(..) | Step::CheckSpan(..)));
                // The shard may remove a due row just after a check has seen it.
                let before = if has_checks { active.group.reads.first_expiry_ms() } else { None };
                let first_expiry = |(verdict, _): &(Verdict, LogPosition)| match verdict {
                    Ok(results) if !has_checks => results.iter().filter_map(first_expiry_ms).min(),
                    // A check does not return the rows that it has seen.
                    Ok(_) | Err(_) => before.into_iter().chain(active.group.reads.first_expiry_ms()).min(),
                };
                let owned = part.clone();
                let read = move |shard: &CpShard| shard.read_unless_locked(&owned);
                match lock_wait::read_unlocked(&active.group, footprint, reservation, &context, read, first_expiry)
                    .await
                {
                    Ok(((verdict, position), _)) => {
                        record_reads(&active.group, part, &verdict);
                        Ok(Answer::Outcome(TxnOutcome::Prepared { stamp: Stamp::default(), verdict }, position))
                    }
                    Err(error) => Err(ShardError::of_read(error)),
                }
            }
            Call::List | Call::Renew(..) | Call::RenewAll(_) | Call::Snapshot(_) | Call::Recall(..) => {
                unreachable!("answered above")
            }
        }
    }

    fn renew(&self, replica: &CpReplica, ids: &[TxnId], only_reservations: bool) {
        let now = Instant::now();
        let group = replica.group();
        for id in ids {
            if let Some(timer) = self.timers.lock().get_mut(&(replica.shard_id(), *id))
                && (timer.is_reservation || !only_reservations)
            {
                timer.renewed = now;
            }
            // Hibernation would drop the reservation with the group.
            if group.as_ref().is_some_and(|group| group.lock_queue.reservations.renew(*id)) {
                replica.hibernation.touch();
            }
        }
    }

    fn has_timer(&self, shard: ShardId, id: TxnId) -> bool {
        self.timers.lock().contains_key(&(shard, id))
    }

    fn list(&self, replica: &CpReplica) -> Vec<(Pending, u64)> {
        let mut parts = match replica.group() {
            Some(group) => group.lock_queue.reservations.list(),
            None => Vec::new(),
        };
        let shard = replica.shard();
        let timers = self.timers.lock();
        for pending in shard.pending_transactions() {
            let timer = timers.get(&(shard.spec().shard, pending.id));
            parts.push((pending, timer.map_or(0, |it| it.first_seen.elapsed().as_millis() as u64)));
        }
        parts
    }
}

/// When the first of the rows that a step returns expires.
fn first_expiry_ms(result: &StepResult) -> Option<u64> {
    match &result.found {
        Previous::Found(entry) => entry.expires_ms,
        _ => result.rows.iter().filter_map(|row| row.entry.expires_ms).min(),
    }
}

/// The steps that a call evaluates.
fn part_of(call: &Call) -> Option<&Part> {
    match call {
        Call::Read(part) => Some(part),
        Call::Propose(command, _) => match &**command {
            TxnCommand::Prepare { part, .. } => Some(part),
            TxnCommand::Commit(commit) => Some(&commit.part),
            _ => None,
        },
        _ => None,
    }
}

/// Counts the reads that have found their rows, if the shard evicts by use.
fn record_reads(group: &Group, part: &Part, verdict: &Verdict) {
    if !group.shard().evicts_by_use() {
        return;
    }
    let context = &group.core.context;
    let now_ms = context.hlc.physical_ms();
    let hits = verdict.iter().flatten().filter(|result| matches!(result.found, Previous::Found(_)));
    let hits: BTreeSet<u32> = hits.map(|result| result.at).collect();
    for (_, step) in part.steps.iter().filter(|(at, _)| hits.contains(at)) {
        group.shard().record_step(&context.uses, step, now_ms);
    }
}

fn done() -> Answer {
    Answer::Outcome(TxnOutcome::Done, LogPosition::default())
}
