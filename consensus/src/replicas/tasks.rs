//! Periodic tasks of the replica registry, called by the node's background workers.
//!
//! ```text
//!   100 ms   liveness   campaign for lost or suspected leaders; wake groups for returned followers
//!   500 ms   closing    hibernate idle groups; flush the engine for those that need it
//!   1 s      records    expiry in hibernated groups; settings changes; report ready shards
//!   1 s      retention  sweep undo rows below the floor; trim backlogs on a full disk; both also in hibernated groups
//!   2 s      moving     transfer leaders to their preferred nodes
//! ```
//!
//! **Invariant.** A round that runs more than once a second does work proportional to the active groups, not to all
//! replicas.

use super::{ReplicaRegistry, cp_replica::CpReplica, hibernate::policy::Waker};
use crate::{
    cp::{
        PROMISE_VERSION,
        failover::{self, Evidence},
        leadership,
        split::CHILD_START,
    },
    metadata::{ReplicaState, ShardStage},
    net::liveness::LivenessChanges,
    shared::worker::StepResult,
};
use futures::future::{BoxFuture, join_all};
use kvorum_api::{AdminError, NodeId, ShardId};
use kvorum_storage::StorageError;
use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// Reports initialized shards to the metadata service.
pub type ReadyReport = Arc<dyn Fn(Vec<ShardId>) -> BoxFuture<'static, Result<(), AdminError>> + Send + Sync>;

/// Maximum hibernations started per round.
const HIBERNATIONS_PER_ROUND_MAX: usize = 128;

/// Maximum groups woken per round.
const WAKES_PER_ROUND_MAX: usize = 64;

/// Maximum leader transfers started per round.
const TRANSFERS_PER_ROUND_MAX: usize = 32;

/// How long one round sweeps history. The rest is left to the next.
const SWEEP_TIME_LIMIT: Duration = Duration::from_secs(1);

/// How long a leader stays after a transfer failed, since each failure stops writes for an election timeout.
const TRANSFER_BACKOFF: Duration = Duration::from_secs(30);

impl ReplicaRegistry {
    /// Sets the callback that reports newly initialized shards led by this node.
    pub fn set_ready_report(&self, report: ReadyReport) {
        *self.report.lock() = Some(report);
    }

    /// Reacts to nodes that are suspected, were lost or came back.
    pub(crate) fn liveness_round(&self) {
        let peers = self.context.peers.peer_states();
        let LivenessChanges { lost, returned } = self.context.liveness.observe(&peers);
        for node in &lost {
            let has_exited = peers[node].has_exited;
            tracing::warn!(%node, has_exited, "lost a node");
            self.campaign_for_lost_leader(*node, if has_exited { Evidence::Exited } else { Evidence::Lost });
        }
        let suspected = self.suspicion.lock().observe(&peers, &self.context.timing);
        for node in suspected {
            tracing::info!(%node, "suspecting a silent node");
            self.campaign_for_lost_leader(node, Evidence::Suspected);
        }
        for node in &returned {
            tracing::info!(%node, "a node is responding");
            self.wake_lagging(*node);
        }
    }

    /// The nodes that lead the groups that are active here.
    pub(crate) fn active_leader_nodes(&self) -> BTreeSet<NodeId> {
        self.active().iter().filter_map(|replica| replica.node_of(replica.group()?.core.known_leader().1?)).collect()
    }

    /// Makes the followers of active groups led by a lost or suspected node campaign, one after the other.
    fn campaign_for_lost_leader(&self, lost: NodeId, evidence: Evidence) {
        for replica in self.active() {
            let Some(group) = replica.group() else { continue };
            let led_there = group.core.known_leader().1.and_then(|leader| replica.node_of(leader)) == Some(lost);
            if !led_there {
                continue;
            }
            let assignment = replica.assignment();
            // An older leader counts a follower towards its lease before that has learned that leases were switched on.
            let are_leases_known =
                assignment.is_pinned || assignment.config.settings.feature_version >= PROMISE_VERSION;
            if evidence == Evidence::Suspected && !are_leases_known {
                continue;
            }
            let mut survivors = assignment.config.replicas.iter().filter(|row| row.node != lost);
            let rank = survivors.position(|row| row.replica == replica.id()).unwrap_or(0);
            self.context.tasks.spawn(async move { failover::replace_leader(&group, rank as u32, evidence).await });
        }
    }

    /// Wakes groups that hibernated while `returned` was down, since it may lag. Their leader does this.
    fn wake_lagging(&self, returned: NodeId) {
        for replica in self.all() {
            let lags =
                replica.hibernation.state().skipped.iter().any(|skipped| replica.node_of(*skipped) == Some(returned));
            if lags
                && replica.group().is_none()
                && let Waker::Here(mode) = replica.waker()
            {
                replica.spawn_wake(mode);
            }
        }
    }

    /// Starts hibernating idle groups.
    pub(crate) async fn hibernation_round(&self, idle_after: Duration) -> StepResult {
        let flushed = self.context.flush_if_requested().await.map_err(Into::into);
        if idle_after.is_zero() || self.context.health.is_poisoned() {
            return flushed;
        }
        let idle = self.active().into_iter().filter(|replica| {
            let assignment = replica.assignment();
            let is_ours = replica.group().is_some_and(|group| group.core.is_leading());
            let is_idle = replica.hibernation.is_due(idle_after);
            let may_hibernate = !assignment.is_pinned && !assignment.has_operator && replica.is_settled();
            is_ours && may_hibernate && is_idle && !replica.shard.needs_leader() && !replica.shard.state().has_cleanup()
        });
        for replica in idle.take(HIBERNATIONS_PER_ROUND_MAX) {
            let instances = self.instances.clone();
            self.context.tasks.spawn(async move {
                let Ok(_permit) = instances.hibernate_permits.acquire().await else { return };
                if let Err(why) = replica.try_hibernate().await {
                    tracing::debug!(shard = %replica.shard_id(), %why, "the group cannot hibernate yet");
                }
            });
        }
        flushed
    }

    /// Wakes hibernated groups that have work to do, updates settings, and reports ready shards.
    pub(crate) async fn maintenance_round(&self) -> StepResult {
        let now_ms = self.context.hlc.physical_ms();
        let hibernated = self.all().into_iter().filter(|replica| replica.is_hibernated());
        let mut woken = 0;
        for replica in hibernated {
            if woken == WAKES_PER_ROUND_MAX {
                break;
            }
            if has_work_for_leader(&replica, now_ms) && replica.wake_in_turn() {
                woken += 1;
            }
        }
        let active = self.active();
        join_all(active.iter().map(|replica| replica.settings.propose(replica))).await;
        self.report_ready(&active).await
    }

    /// Removes undo rows that no read can need, a step for each shard in turn. It wakes none. Returns the failures.
    pub(crate) async fn sweep_history(&self) -> Vec<String> {
        let until = Instant::now() + SWEEP_TIME_LIMIT;
        let mut failures = Vec::new();
        let mut waiting: VecDeque<_> = self.all().into_iter().filter(|it| it.shard.needs_history_sweep()).collect();
        while let Some(replica) = waiting.pop_front() {
            let shard = replica.shard.clone();
            match self.context.env.blocking.maintenance().run(move || shard.sweep_history()).await {
                Ok(true) if Instant::now() < until => waiting.push_back(replica),
                Ok(_) | Err(StorageError::Installing) => {}
                Err(error) => failures.push(format!("sweeping the history of shard {}: {error}", replica.shard_id())),
            }
        }
        failures
    }

    /// On a full disk, trims the backlogs of consumers that may be lost. It wakes no shard, and does not go through the
    /// log, which a full follower refuses. Returns the failures.
    pub(crate) async fn trim_backlogs(&self) -> Vec<String> {
        let mut failures = Vec::new();
        if self.context.health.causes().disk_full.is_none() {
            return failures;
        }
        let bytes_max = self.context.health.changelog_bytes_max(self.context.size_limits.change_bytes_max);
        let until = Instant::now() + SWEEP_TIME_LIMIT;
        let mut waiting: VecDeque<_> = self.all().into_iter().filter(|it| it.shard.has_consumers()).collect();
        while let Some(replica) = waiting.pop_front() {
            let shard = replica.shard.clone();
            match self.context.env.blocking.maintenance().run(move || shard.trim_backlogs(bytes_max)).await {
                Ok(trimmed) if trimmed.more && Instant::now() < until => waiting.push_back(replica),
                Ok(_) | Err(StorageError::Installing) => {}
                Err(error) => failures.push(format!("trimming the backlogs of shard {}: {error}", replica.shard_id())),
            }
        }
        failures
    }

    async fn report_ready(&self, active: &[Arc<CpReplica>]) -> StepResult {
        let ready = active.iter().filter(|replica| {
            let assignment = replica.assignment();
            let has_started = match assignment.stage {
                ShardStage::Creating => !assignment.is_pinned && replica.shard().state().settings.is_some(),
                // A replica accepts an entry only on top of a flushed state, so a majority has one.
                ShardStage::Starting => replica.shard().state().applied.position > Some(CHILD_START),
                ShardStage::Ready | ShardStage::Pending | ShardStage::Retired => false,
            };
            has_started && replica.group().is_some_and(|group| group.core.is_leading())
        });
        let ready: Vec<ShardId> = ready.map(|replica| replica.shard_id()).collect();
        let report = self.report.lock().clone();
        match report {
            Some(report) if !ready.is_empty() => Ok(report(ready).await?),
            Some(_) | None => Ok(()),
        }
    }

    /// On a degraded node: transfers leaderships to nodes that are not, where one is caught up.
    pub(crate) async fn shed_leaderships(&self) {
        // A node that answers calls but cannot make any is not degraded, and cannot win either.
        let mut connected = self.context.peers.handshakes();
        let own_reach = self.context.liveness.alive_count(&self.context.env.transport.relayed_nodes());
        connected.retain(|_, hello| hello.report.is_some_and(|report| usize::from(report.peers_reached) >= own_reach));
        let connected = &connected;
        let shed = |replica: Arc<CpReplica>| async move {
            let Some(group) = replica.group().filter(|group| group.core.is_leading()) else { return };
            if group.core.transferring_since().is_some() || group.core.has_transfer_failed_within(TRANSFER_BACKOFF) {
                return;
            }
            let Some(_permit) = replica.gate.try_enter() else { return };
            let assignment = replica.assignment();
            // Not to a replica that is leaving, which would hand it back.
            let members = assignment.config.replicas.iter().filter(|row| row.state == ReplicaState::Member);
            let mut targets: Vec<_> =
                members.filter(|row| connected.contains_key(&row.node)).map(|row| row.replica).collect();
            // Shards begin with different targets, so that their leaders spread.
            let first = (replica.shard_id().0 as usize).checked_rem(targets.len()).unwrap_or(0);
            targets.rotate_left(first);
            for target in targets {
                if leadership::transfer_leader_to(&group, target).await {
                    return;
                }
            }
        };
        join_all(self.active().into_iter().map(shed)).await;
    }

    /// Transfers leaderships to their preferred nodes, if those are stable and caught up.
    pub(crate) async fn leader_placement_round(&self) {
        let mut transfers = 0;
        for replica in self.active() {
            let assignment = replica.assignment();
            let (Some(group), Some(preferred)) = (replica.group(), assignment.preferred_leader) else { continue };
            // A transfer would lengthen the pause of a split, and a retired shard has no load to spread.
            if matches!(assignment.stage, ShardStage::Pending | ShardStage::Starting | ShardStage::Retired) {
                continue;
            }
            let is_stable = self.context.liveness.is_stable(preferred);
            if preferred == self.context.me() || !is_stable || !group.core.is_leading() || assignment.has_operator {
                continue;
            }
            if group.core.has_transfer_failed_within(TRANSFER_BACKOFF) {
                continue;
            }
            let transferee = assignment.config.replica_on(preferred);
            let Some(_permit) = replica.gate.try_enter() else { continue };
            if let Some(transferee) = transferee
                && leadership::transfer_leader_to(&group, transferee).await
            {
                transfers += 1;
            }
            if transfers == TRANSFERS_PER_ROUND_MAX {
                return;
            }
        }
    }
}

/// Whether a hibernated replica has work that only a leader can do.
fn has_work_for_leader(replica: &CpReplica, now_ms: u64) -> bool {
    let is_due = replica.hibernation.next_due_ms().is_some_and(|due_ms| due_ms <= now_ms);
    // A node whose clock is ahead would wake the group again and again for keys that have not expired.
    is_due && replica.context.health.time_doubt().is_none()
        || replica.shard.needs_leader()
        || replica.has_unapplied_entries()
        || replica.settings.may_differ() && replica.settings.to_propose(replica).is_some()
}
