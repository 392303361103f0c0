//! What is done for groups unasked, a round at a time, called by the node's chores.
//!
//! ```text
//!   100 ms   liveness   who was lost, who came back: elections, and followers that lag
//!   500 ms   closing    what is idle is closed, what waits for a flush gets it
//!   1 s      records    what is due in closed groups; settings that differ from the wish; shards that are ready
//!   2 s      moving     one leader goes where the map wants it
//! ```
//!
//! **Invariant.** The work of a round that comes more often than once a second grows with the groups that are open, not
//! with those that are held.

use super::{
    ReplicaRegistry,
    decide::{WakeMode, Waker, wakes_for_expiry},
    liveness::{LivenessChanges, NodeLiveness},
    replica::{CpReplica, campaign_until_elected},
};
use crate::{cp::Group, metadata::ShardStage};
use futures::future::{BoxFuture, join_all};
use kvorum_api::{NodeId, ShardId};
use kvorum_storage::command::Settings;
use std::{sync::Arc, time::Duration};

/// Tells the metadata which shards are founded.
pub type ReadyReport = Arc<dyn Fn(Vec<ShardId>) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Groups that one round begins to close: the rest comes with the next.
const HIBERNATIONS_PER_ROUND_MAX: usize = 128;

/// Closed groups that one round opens.
const WAKES_PER_ROUND_MAX: usize = 64;

/// Between the elections of the followers of a lost leader, by their place among the replicas.
const STAGGER: Duration = Duration::from_millis(50);

/// A node must have answered for that long before leaders move to it.
const UPTIME_MIN: Duration = Duration::from_secs(5);

impl ReplicaRegistry {
    /// Whom to tell that shards led here are founded.
    pub fn set_ready_report(&self, report: ReadyReport) {
        *self.report.lock() = Some(report);
    }

    /// Acts on who was lost and who came back.
    pub(crate) fn liveness_round(&self) {
        let LivenessChanges { lost, returned } = self.context.liveness.observe(&self.context.peers.peer_states());
        for node in &lost {
            tracing::warn!(%node, "lost a node");
            self.campaign_for_lost_leader(*node);
        }
        for node in &returned {
            tracing::info!(%node, "a node answers");
            self.wake_lagging(*node);
        }
        for replica in self.active() {
            if replica.group().is_some_and(|group| group.is_stuck_in_transfer()) {
                replica.spawn_restart();
            }
        }
    }

    /// Open groups that a lost node led: the followers stand as its lease ends, one after the other.
    fn campaign_for_lost_leader(&self, lost: NodeId) {
        for replica in self.active() {
            let Some(group) = replica.group() else { continue };
            let led_there = group.known_leader().1.and_then(|leader| replica.node_of(leader)) == Some(lost);
            if !led_there {
                continue;
            }
            let assignment = replica.assignment();
            let rank = assignment.config.replicas.iter().position(|row| row.replica == replica.id()).unwrap_or(0);
            let time_limit = 2 * self.context.timing.election_max;
            self.context.tasks.spawn(async move {
                tokio::time::sleep(STAGGER * rank as u32).await;
                campaign_until_elected(&group, time_limit).await;
            });
        }
    }

    /// Groups closed without a node that is back now: it may lag (rule G2). Their leader opens them.
    fn wake_lagging(&self, returned: NodeId) {
        for replica in self.all() {
            let lags =
                replica.hibernated_state().skipped.iter().any(|skipped| replica.node_of(*skipped) == Some(returned));
            if lags
                && replica.group().is_none()
                && let Waker::Here(mode) = replica.waker()
            {
                replica.spawn_wake(mode);
            }
        }
    }

    /// Begins to close what nobody has needed for a while.
    pub(crate) async fn hibernation_round(&self, idle_after: Duration) -> Result<(), String> {
        let flushed = self.context.flush_if_requested().await;
        if idle_after.is_zero() || self.context.health.is_poisoned() {
            return flushed;
        }
        let idle = self.active().into_iter().filter(|replica| {
            let assignment = replica.assignment();
            let is_ours = replica.group().is_some_and(|group| group.is_leading());
            let is_idle = replica.idle_for() >= idle_after && replica.may_request_hibernate();
            let may_hibernate =
                !assignment.is_pinned && !assignment.has_operator && assignment.stage == ShardStage::Ready;
            is_ours && may_hibernate && is_idle
        });
        for replica in idle.take(HIBERNATIONS_PER_ROUND_MAX) {
            let context = self.context.clone();
            self.context.tasks.spawn(async move {
                let Ok(_permit) = context.hibernate_permits.acquire().await else { return };
                if let Err(why) = replica.try_hibernate().await {
                    tracing::debug!(shard = %replica.shard_id(), why, "stays open");
                }
            });
        }
        flushed
    }

    /// Looks at every record: what is due, and what the map wishes otherwise.
    pub(crate) async fn maintenance_round(&self) -> Result<(), String> {
        let now_ms = self.context.hlc.physical_ms();
        let hibernated =
            self.all().into_iter().filter(|replica| replica.group().is_none() && replica.stop_reason().is_none());
        let mut woken = 0;
        for replica in hibernated {
            if woken == WAKES_PER_ROUND_MAX {
                break;
            }
            if let Some(mode) = self.wake_mode_if_needed(&replica, now_ms) {
                replica.spawn_wake(mode);
                woken += 1;
            }
        }
        let active = self.active();
        join_all(active.iter().map(|replica| replica.apply_desired_settings())).await;
        self.report_ready(&active).await
    }

    /// How a closed group is opened that has something to do, if it is for this node to open it.
    fn wake_mode_if_needed(&self, replica: &CpReplica, now_ms: u64) -> Option<WakeMode> {
        let is_due = replica.hibernated_state.lock().next_expiry_ms.is_some_and(|due_ms| due_ms <= now_ms);
        if is_due {
            let assignment = replica.assignment();
            let members: Vec<(NodeId, NodeLiveness)> =
                assignment.config.holders().map(|node| (node, self.context.liveness.of(node))).collect();
            let is_mine = wakes_for_expiry(replica.last_known_leader(), &members, self.context.me());
            let waker = replica.waker();
            return match waker {
                Waker::Here(mode) if is_mine => Some(mode),
                Waker::Here(_) | Waker::Elsewhere(_) => None,
            };
        }
        // A leader alone: others would only learn that they are not.
        if !replica.may_differ_from_spec() || !replica.was_last_leader() || !replica.differs_from_spec() {
            return None;
        }
        match replica.waker() {
            Waker::Here(mode) => Some(mode),
            Waker::Elsewhere(_) => None,
        }
    }

    async fn report_ready(&self, active: &[Arc<CpReplica>]) -> Result<(), String> {
        let ready = active.iter().filter(|replica| {
            let is_creating = {
                let assignment = replica.assignment();
                assignment.stage == ShardStage::Creating && !assignment.is_pinned
            };
            let is_led_here = replica.group().is_some_and(|group| group.is_leading());
            is_creating && is_led_here && replica.shard().state().settings.is_some()
        });
        let ready: Vec<ShardId> = ready.map(|replica| replica.shard_id()).collect();
        let report = self.report.lock().clone();
        match report {
            Some(report) if !ready.is_empty() => report(ready).await,
            Some(_) | None => Ok(()),
        }
    }

    /// Moves one leader to the node that the map names, if that node is well and up to date.
    pub(crate) async fn leader_placement_round(&self) {
        for replica in self.active() {
            let assignment = replica.assignment();
            let (Some(group), Some(preferred)) = (replica.group(), assignment.preferred_leader) else { continue };
            let is_stable = match self.context.liveness.of(preferred) {
                NodeLiveness::Alive { since } => since.elapsed() >= UPTIME_MIN,
                NodeLiveness::Lost | NodeLiveness::Unknown => false,
            };
            if preferred == self.context.me() || !is_stable || !group.is_leading() || assignment.has_operator {
                continue;
            }
            let transferee = assignment.config.replica_on(preferred);
            let Some(_permit) = replica.gate.try_enter() else { continue };
            if let Some(transferee) = transferee
                && group.transfer_leader_to(transferee).await
            {
                return;
            }
        }
    }
}

impl CpReplica {
    fn was_last_leader(&self) -> bool {
        self.hibernated_state.lock().leader == Some(self.id)
    }

    fn differs_from_spec(&self) -> bool {
        let assignment = self.assignment();
        // An older copy of the map knows of an older behaviour; behaviours are not taken back.
        let is_not_newer = |settings: &Settings| settings.feature_version <= assignment.config.settings.feature_version;
        let settings = self.shard.state().settings.filter(is_not_newer);
        let differs = settings.is_some_and(|settings| settings != assignment.config.settings);
        self.record_spec_check(&assignment, differs);
        differs
    }

    /// Has the leader log the settings that the map wishes (rule C1).
    async fn apply_desired_settings(&self) {
        let Some((_permit, group)) = self.gate.try_enter().zip(self.group()) else { return };
        if group.is_leading() && self.differs_from_spec() {
            let desired = self.assignment().config.settings.clone();
            if let Err(error) = group.configure(desired).await {
                tracing::debug!(shard = %self.shard_id(), %error, "could not log the settings that are wished for");
            }
        }
    }

    /// Does one round of a chore on the group, if it is open and is not being closed.
    pub(crate) async fn run_if_active<T>(&self, work: impl AsyncFnOnce(Arc<Group>) -> T) -> Option<T> {
        let (_permit, group) = self.gate.try_enter().zip(self.group())?;
        Some(work(group).await)
    }
}
