//! The resolver: each leader finishes the transactions in its shard whose coordinator or client has gone silent,
//! and ends the freeze of a drop that was cancelled or undone.
//!
//! **Invariant.** A timeout only starts the question; the primary's log answers it.

use super::{
    coordinator::{BACKGROUND_TIMEOUT, CommitDecision, Coordinator},
    participant::Timer,
};
use crate::cp::reservations::{ABANDONED_AFTER, RESERVATION_AGE_MAX};
use kvorum_api::ShardId;
use kvorum_storage::{
    CpShard,
    txn::{Pending, PendingState, TxnCommand},
};
use std::{collections::BTreeMap, sync::Arc};
use tokio::time::Instant;

/// Starts resolving what is overdue in these shards, and drops the commit records that this node is done with.
pub(super) fn run_round(coordinator: &Arc<Coordinator>, led: &[Arc<CpShard>]) {
    let now = Instant::now();
    let mut timers = coordinator.router.participant.timers.lock();
    let mut current = BTreeMap::new();
    for store in led {
        let shard = store.spec().shard;
        end_outdated_freeze(coordinator, store);
        for pending in store.pending_transactions() {
            let key = (shard, pending.id);
            let is_reservation = pending.state == PendingState::Reserved;
            // A primary that was prepared too lists the transaction twice.
            let known = timers.get(&key).copied();
            let mut timer = known.unwrap_or(Timer { first_seen: now, renewed: now, is_reservation });
            let is_too_old = is_reservation && now - timer.first_seen > RESERVATION_AGE_MAX;
            if is_too_old || now.saturating_duration_since(timer.renewed) >= ABANDONED_AFTER {
                timer.renewed = now;
                resolve(coordinator, shard, pending);
            }
            current.insert(key, timer);
        }
    }
    *timers = current;
    drop(timers);
    for (primary, ids) in std::mem::take(&mut *coordinator.forgettable.lock()) {
        coordinator.spawn_broadcast(vec![primary], TxnCommand::Forget { ids });
    }
    coordinator.router.leaders.forget_dropped_shards(&coordinator.router.map());
}

fn end_outdated_freeze(coordinator: &Arc<Coordinator>, store: &CpShard) {
    let Some(frozen_in) = store.frozen_epoch() else { return };
    let spec = store.spec();
    let epoch = coordinator.router.map().keyspaces.get(&spec.keyspace).map_or(0, |row| row.options.drop.epoch);
    if epoch > frozen_in {
        coordinator.spawn_broadcast(vec![spec.shard], TxnCommand::SetDropEpoch { epoch });
    }
}

fn resolve(coordinator: &Arc<Coordinator>, shard: ShardId, Pending { id, state, .. }: Pending) {
    tracing::debug!(%shard, transaction = %id, ?state, "resolving an abandoned transaction");
    metrics::counter!("kv_consensus_abandoned_transactions_total").increment(1);
    let me = coordinator.clone();
    match state {
        PendingState::Reserved => coordinator.spawn_broadcast(vec![shard], TxnCommand::Release { id }),
        PendingState::Prepared { primary } => coordinator.spawn(async move { me.settle(id, primary, &[shard]).await }),
        PendingState::Committed { version, participants } => coordinator.spawn(async move {
            let decision = CommitDecision { id, version, participants, forget_at: Some(shard) };
            drop(me.complete(&decision, Instant::now() + BACKGROUND_TIMEOUT).await);
        }),
    }
}
