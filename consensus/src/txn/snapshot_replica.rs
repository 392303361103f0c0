//! What one replica does for snapshots: logs barriers as the leader, and pins views in the past in any role.
//!
//! **Invariant.** A view at T is pinned only after the replica's last version has reached T, and then only once no
//! intent on the keys read can commit at or below T. Every later write is above T.

use super::{
    snapshot_wire::{Floor, ShardHistory, SnapshotAnswer, SnapshotCall},
    wire::ShardError,
};
use crate::{
    cp::{
        fence::check_readable,
        lock_wait::{TimeLimit, wait_for_intents},
        service::refuse_outcome,
    },
    metadata::ClusterMap,
    replicas::{CpReplica, RequiredRole},
    replicator::{Replicator as _, RequestContext, scan::to_read_error},
    shared::{context::NodeContext, span},
};
use kvorum_api::{PlacementRange, ReadError, ReadLevel, Stamp};
use kvorum_storage::{
    Command, Outcome,
    cp_shard::{PastView, ShardState},
    history::{FloorCause, History, HistoryCommand, HistoryRefusal, Moment},
    planted,
    txn::{Footprint, Hold, Pending, PendingState, TxnOutcome},
};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout_at};

/// How long a replica tries to catch up before it sends the reader to another.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Two leaders' clocks may be off in opposite directions.
const OFFSETS_AHEAD_MAX: u64 = 2;

pub(super) async fn serve(
    replica: &CpReplica,
    map: &ClusterMap,
    call: &SnapshotCall,
    deadline: Instant,
) -> Result<SnapshotAnswer, ShardError> {
    match call {
        SnapshotCall::Log(command) => log(replica, map, command, deadline).await,
        SnapshotCall::Read(moment, part) => {
            check_listed(replica, map).map_err(ShardError::of_read)?;
            let footprint = Footprint::of_steps(&part.steps, Hold::Nothing);
            let view = match pin(replica, *moment, &footprint, deadline).await.map_err(ShardError::of_read)? {
                Ok(view) => view,
                Err(refusal) => return Ok(SnapshotAnswer::Refused(refusal)),
            };
            let position = view.position().unwrap_or_default();
            let part = part.clone();
            let verdict = replica.context.env.blocking.run(move || view.evaluate(&part)).await;
            let verdict = verdict.map_err(|error| ShardError::Unavailable(error.to_string()))?;
            Ok(SnapshotAnswer::Read(verdict, position))
        }
        SnapshotCall::Status => status(replica, deadline).await.map(SnapshotAnswer::Status),
        SnapshotCall::CatchUp => {
            catch_up(replica, deadline).await.map(|()| SnapshotAnswer::Done).map_err(ShardError::of_read)
        }
    }
}

pub(crate) fn time_left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

/// A replica that the map has dropped or replaced no longer learns that a snapshot has ended.
pub(crate) fn check_listed(replica: &CpReplica, map: &ClusterMap) -> Result<(), ReadError> {
    let shard = replica.shard_id();
    if map.replica_on(shard, replica.context.me()) != Some(replica.id()) {
        return Err(ReadError::NotLeader { shard, leader: None });
    }
    match replica.stop_reason() {
        Some(why) => Err(ReadError::Stopped { shard, why }),
        None => Ok(()),
    }
}

async fn log(
    replica: &CpReplica,
    map: &ClusterMap,
    command: &HistoryCommand,
    deadline: Instant,
) -> Result<SnapshotAnswer, ShardError> {
    let timeout = time_left(deadline);
    replica.hibernation.touch();
    let active = replica.acquire_group(RequiredRole::Leader, timeout).await;
    let active = active.map_err(|error| replica.write_error(error, timeout))?;
    let group = &active.group;
    let stamp = match command {
        HistoryCommand::Keep { at: Some(stamp), .. } | HistoryCommand::AtLeast { stamp, .. } => *stamp,
        // A hold that is taken while the logged time is ahead would last until that time has come.
        HistoryCommand::Keep { at: None, .. } => {
            let state = replica.shard.state();
            state.last_version.stamp.max(Stamp::from_ms(state.logged_time_ms))
        }
        HistoryCommand::Renew { .. }
        | HistoryCommand::Release { .. }
        | HistoryCommand::Reset
        | HistoryCommand::EndTransient => Stamp::default(),
    };
    if group.core.is_leading() && is_in_future(&replica.context, stamp) {
        return Ok(SnapshotAnswer::Refused(HistoryRefusal::Future));
    }
    let installs = replica.shard.install_count();
    let logged = Command::History(command.clone());
    let applied = group.writes.propose(logged, time_left(deadline), span::current()).await?;
    let Outcome::Txn(outcome) = applied.outcome else { return Err(refuse_outcome(group, &applied.outcome).into()) };
    let mut grant = match *outcome {
        TxnOutcome::History(Ok(grant)) => grant,
        TxnOutcome::History(Err(refusal)) => return Ok(SnapshotAnswer::Refused(refusal)),
        other => return Err(ShardError::Unavailable(format!("a barrier got the outcome {other:?}"))),
    };
    if matches!(command, HistoryCommand::Keep { at: None, .. }) {
        if has_intent_of_other_keyspace(replica, map) {
            let all = Footprint::of_scan(PlacementRange::all());
            let time = TimeLimit::starting_now(time_left(deadline));
            wait_for_intents(&group.core, all, time).await.map_err(ShardError::of_read)?;
        }
        // This covers the commits that were resolved since the barrier was applied.
        grant.stamp = grant.stamp.max(replica.shard.state().last_version.stamp);
        // A rebuild may have gone back to before the intents and those commits.
        if replica.shard.install_count() != installs {
            return Err(ShardError::Unavailable("the replica has installed a snapshot meanwhile".to_owned()));
        }
        // Expiry is judged by the snapshot's time, so one in the future would hide live keys.
        if is_in_future(&replica.context, grant.stamp) {
            return Ok(SnapshotAnswer::Refused(HistoryRefusal::Future));
        }
    }
    Ok(SnapshotAnswer::Granted(grant))
}

/// Whether a transaction may have committed in a shard that the snapshot does not ask for its last stamp.
fn has_intent_of_other_keyspace(replica: &CpReplica, map: &ClusterMap) -> bool {
    let own = replica.shard.spec().keyspace;
    let is_foreign = |pending: &Pending| match &pending.state {
        PendingState::Prepared { primary } => map.shards.get(primary).is_none_or(|row| row.keyspace != own),
        PendingState::Reserved | PendingState::Committed { .. } => false,
    };
    replica.shard.has_locks() && replica.shard.pending_transactions().iter().any(is_foreign)
}

fn is_in_future(context: &NodeContext, stamp: Stamp) -> bool {
    let ahead_ms_max = OFFSETS_AHEAD_MAX * context.timing.clock_offset_max.as_millis() as u64;
    stamp.ms() > context.hlc.physical_ms() + ahead_ms_max
}

/// The time by which holds expire. Logged time alone stands still in an idle shard.
fn hold_time_ms(context: &NodeContext, state: &ShardState) -> u64 {
    match context.health.time_doubt() {
        Some(_) => state.logged_time_ms,
        None => state.logged_time_ms.max(context.hlc.physical_ms()),
    }
}

/// Whether the applied state has the moment. No I/O.
pub(crate) fn check_moment(replica: &CpReplica, moment: Moment) -> Result<(), HistoryRefusal> {
    let state = replica.shard.state();
    let mut holds = state.history.iter().flat_map(|history| history.named_holds());
    if let Some(hold) = holds.find(|hold| Some(hold.name.id) == moment.hold)
        && hold.expires_ms <= hold_time_ms(&replica.context, &state)
    {
        return Err(HistoryRefusal::NoHold);
    }
    state.check_moment(moment)
}

/// Pins a view at the moment. A replica that already has it neither wakes nor asks another. A refusal holds for the
/// whole shard; after `NotReached` the caller logs a barrier and calls again.
pub(crate) async fn pin(
    replica: &CpReplica,
    moment: Moment,
    footprint: &Footprint,
    deadline: Instant,
) -> Result<Result<PastView, HistoryRefusal>, ReadError> {
    check_readable(&replica.shard)?;
    let pinned = pin_unless_refused(replica, moment, footprint, deadline).await;
    if !matches!(pinned, Ok(Ok(_))) {
        // The children of a sealed shard may have the moment.
        replica.shard.check_unsealed().map_err(|error| to_read_error(replica.shard_id(), error))?;
    }
    pinned
}

async fn pin_unless_refused(
    replica: &CpReplica,
    mut moment: Moment,
    footprint: &Footprint,
    deadline: Instant,
) -> Result<Result<PastView, HistoryRefusal>, ReadError> {
    let shard_id = replica.shard_id();
    if planted!("snapshot-served-early") && check_moment(replica, moment) == Err(HistoryRefusal::NotReached) {
        moment = Moment { stamp: replica.shard.state().last_version.stamp, hold: None };
    }
    match check_moment(replica, moment) {
        Ok(()) => {}
        // The floor never falls.
        Err(refusal @ HistoryRefusal::BelowFloor { .. }) => return Ok(Err(refusal)),
        // The entry that begins or renews the hold may not be applied here yet.
        Err(_) => {
            Box::pin(catch_up(replica, deadline)).await?;
            if let Err(refusal) = check_moment(replica, moment) {
                return Ok(Err(refusal));
            }
        }
    }
    let view = loop {
        let installs = replica.shard.begin_read().map_err(|error| to_read_error(shard_id, error))?;
        if replica.shard.has_locks() && !planted!("snapshot-ignores-intents") {
            Box::pin(pass_intents(replica, footprint, moment.stamp, deadline)).await?;
        }
        let shard = replica.shard.clone();
        let view = replica.context.env.blocking.run(move || shard.read_at(moment)).await;
        let view = view.map_err(|error| to_read_error(shard_id, error))?;
        // A rebuild may have removed an intent that the replay of the log has brought back.
        if replica.shard.install_count() == installs {
            break view;
        }
    };
    if view.is_ok() {
        metrics::counter!("kv_history_reads_total").increment(1);
    }
    Ok(view)
}

/// Waits for the intents on `footprint` that may commit at or below `stamp`.
async fn pass_intents(
    replica: &CpReplica,
    footprint: &Footprint,
    stamp: Stamp,
    deadline: Instant,
) -> Result<(), ReadError> {
    let time_limit = time_left(deadline);
    let resolved = async {
        // Looks again after each, since installing a Raft snapshot signals every lock, also those that remain.
        while let Some(blocker) = replica.shard.blockers_at(footprint, stamp).pop() {
            blocker.wait().await;
        }
    };
    // A lazy or hibernated follower gets the resolution sooner if it asks, and one that is cut off never gets it.
    let cut_off = async {
        loop {
            if let Err(error) = catch_up(replica, deadline).await {
                return error;
            }
            tokio::time::sleep(replica.context.timing.heartbeat).await;
        }
    };
    tokio::select! {
        biased;
        resolved = timeout_at(deadline, resolved) => {
            resolved.map_err(|_| ReadError::DeadlineExceeded { shard: replica.shard_id(), deadline: time_limit })
        }
        error = cut_off => Err(error),
    }
}

fn barrier_context(timeout: Duration) -> RequestContext {
    let keys = Some(Arc::new(Footprint::of_steps(&[], Hold::Nothing)));
    RequestContext { timeout, keys, ..RequestContext::default() }
}

/// Applies all that is committed. A follower that cannot do so soon redirects to its leader.
async fn catch_up(replica: &CpReplica, deadline: Instant) -> Result<(), ReadError> {
    let context = barrier_context(CATCH_UP_TIMEOUT.min(time_left(deadline)));
    match replica.read_barrier(ReadLevel::Linearizable, context).await {
        Ok(_) => Ok(()),
        Err(error @ (ReadError::DeadlineExceeded { .. } | ReadError::NoQuorum { .. })) if Instant::now() < deadline => {
            match replica.status().leader {
                Some(leader) if leader == replica.context.me() => Err(error),
                leader => {
                    let leader = leader.and_then(|node| replica.context.leader_hint(node));
                    Err(ReadError::NotLeader { shard: replica.shard_id(), leader })
                }
            }
        }
        Err(error) => Err(error),
    }
}

/// Does not count as use, so that a console that polls keeps no shard awake.
async fn status(replica: &CpReplica, deadline: Instant) -> Result<ShardHistory, ShardError> {
    if !replica.is_hibernated_and_current() {
        let timeout = time_left(deadline);
        let active = replica.acquire_group(RequiredRole::Leader, timeout).await;
        let active = active.map_err(|error| replica.write_error(error, timeout))?;
        let context = barrier_context(time_left(deadline));
        active.group.reads.barrier(ReadLevel::Linearizable, &context).await.map_err(ShardError::of_read)?;
    }
    Ok(local_history(replica))
}

/// What this replica has applied.
pub(crate) fn local_history(replica: &CpReplica) -> ShardHistory {
    let state = replica.shard.state();
    let settings = state.settings.as_ref().map(|settings| settings.history).unwrap_or_default();
    let mut status = ShardHistory { changed_ms: settings.changed_ms, ..ShardHistory::default() };
    if let Some(history) = &state.history {
        let now_ms = hold_time_ms(&replica.context, &state);
        status.floor = Some(lasting_floor(history, settings.keep_ms, now_ms));
        status.bytes = history.bytes();
        status.holds = history.named_holds().iter().filter(|hold| hold.expires_ms > now_ms).cloned().collect();
    }
    status
}

/// The floor as it will be after the next entry, since that of an idle shard stands still.
fn lasting_floor(history: &History, keep_ms: u64, now_ms: u64) -> Floor {
    let aged = Stamp::from_ms(now_ms.saturating_sub(keep_ms));
    let is_held =
        history.transient_expiry_ms(aged).is_some() || history.named_holds().iter().any(|hold| hold.stamp <= aged);
    if keep_ms > 0 && aged > history.floor() && !is_held {
        return Floor { stamp: aged, cause: FloorCause::Age };
    }
    Floor { stamp: history.floor(), cause: history.floor_cause() }
}
