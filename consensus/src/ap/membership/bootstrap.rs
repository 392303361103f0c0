//! Membership changes of an AP shard: bootstraps a joining replica and drains a leaving one without losing writes.
//!
//! Adding a replica:
//! - Once the map lists it, members send it all new writes and, one member at a time, their existing data.
//! - It checks that enough members are ready, then requests that they enter the joint quorum. If the keyspace is set
//!   up for zones, they must also meet every local quorum of its own zone.
//! - It waits until it covers the version vectors they had at that point, and reports the operator done.
//!
//! Removing without a replacement: the replica stops coordinating, waits until all others cover its version vector, and
//! reports the operator done. If its node is lost, a member does so in its place, once a majority of the new set covers
//! what the survivors had on entering the joint quorum.
//!
//! A replica in the joint state also requires a quorum of the new set (see [`JointQuorum`]); a leaving one stops
//! coordinating.
//!
//! **Invariant.** Before a replica is removed, another one covers everything it ever acknowledged. If its node is
//! lost, writes acknowledged by a quorum still survive, and `departure` brings the others if the node returns.
//!
//! The metadata service decides which replicas move; `anti_entropy` transfers the data.

use super::joint_quorum::JointQuorum;
use crate::{
    ap::{
        async_durability::RestartRecovery,
        codec::{EnterJoint, decode_vector, encode_vector},
        error::ApError,
        replica_core::ReplicaCore,
    },
    metadata::report_operator_result,
    metadata::{
        ClusterMap, MetadataService, NodeState, OperatorResult, OperatorRow, OperatorState, Origin, ReplicaState, Task,
    },
    net::{message::MessageKind, transport::Lane},
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{Feature, NodeId, ReplicaId, VersionVector, WriteAck};
use kvorum_storage::{ap_shard::DurableMarks, planted};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Timeout of one RPC, and of waiting for the map it refers to.
const RPC_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a joining replica waits for the remaining writes before the step fails and is retried.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Hints that may still be pending for a joining replica that is considered caught up. They are replayed while the
/// members enter the joint quorum.
const PENDING_HINTS_MAX: u64 = 1_000;

/// How long a joining replica waits for an idle bootstrap source before it accepts another.
const SOURCE_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The replica streaming its data to this joining one, and its last activity. Only one streams at a time, to avoid
/// duplicate transfers.
#[derive(Default)]
pub(crate) struct BootstrapSource(Mutex<Option<(ReplicaId, Instant)>>);

impl BootstrapSource {
    /// Accepts `replica` as the bootstrap source unless another one is active.
    pub(crate) fn accept(&self, replica: ReplicaId) -> Result<(), ApError> {
        let mut source = self.0.lock();
        let now = Instant::now();
        match *source {
            Some((other, last_seen)) if other != replica && now.duration_since(last_seen) < SOURCE_IDLE_TIMEOUT => {
                Err(ApError::OtherSource(other))
            }
            _ => {
                *source = Some((replica, now));
                Ok(())
            }
        }
    }

    /// Records a message from `replica`. If it is the current source, extends its turn or, if `is_done`, ends it.
    pub(crate) fn record_activity(&self, replica: ReplicaId, is_done: bool) {
        let mut source = self.0.lock();
        if source.is_some_and(|(current, _)| current == replica) {
            *source = (!is_done).then(|| (replica, Instant::now()));
        }
    }
}

/// This replica's role in a membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ReconfigRole {
    /// Another replica drives the change.
    None,
    /// This replica is being added.
    Join,
    /// This replica is being removed without a replacement.
    Leave,
    /// This replica removes a lost one without a replacement.
    RemoveLost,
    /// This replica reports the operator's result.
    Finish(OperatorResult),
}

/// The inputs that decide a replica's role.
struct Change<'a> {
    operator: &'a OperatorRow,
    /// The first live member that stays. It reports results on behalf of the others.
    reporter: Option<ReplicaId>,
    /// Whether the leaving replica's node is permanently lost, so that it is not waited for.
    is_abandoned: bool,
}

impl Change<'_> {
    fn role_of(&self, me: ReplicaId) -> ReconfigRole {
        let end = |result| if self.reporter == Some(me) { ReconfigRole::Finish(result) } else { ReconfigRole::None };
        if self.operator.state == OperatorState::Cancelling {
            return end(OperatorResult::Cancelled);
        }
        match self.operator.task {
            Task::Lead(_) => end(OperatorResult::Failed("replicas of an ap shard have no leader".to_owned())),
            Task::Split { .. } => end(OperatorResult::Failed("an ap shard does not split".to_owned())),
            Task::Change { add: Some((joining, _)), .. } => {
                if joining == me {
                    ReconfigRole::Join
                } else {
                    ReconfigRole::None
                }
            }
            Task::Change { add: None, remove: Some(_) } if self.is_abandoned => {
                if self.reporter == Some(me) {
                    ReconfigRole::RemoveLost
                } else {
                    ReconfigRole::None
                }
            }
            Task::Change { add: None, remove: Some((leaving, _)) } => {
                if leaving == me {
                    ReconfigRole::Leave
                } else {
                    ReconfigRole::None
                }
            }
            Task::Change { add: None, remove: None } => end(OperatorResult::Done),
        }
    }
}

/// One replica's part in the membership changes of its shard.
pub(crate) struct Reconfiguration {
    core: Arc<ReplicaCore>,
    restart: Arc<RestartRecovery>,
    /// Held while a step runs.
    step_lock: tokio::sync::Mutex<()>,
    /// Why the last step failed.
    pub(crate) blocked_reason: Mutex<Option<String>>,
    pub(crate) source: BootstrapSource,
}

impl Reconfiguration {
    pub(crate) fn new(core: Arc<ReplicaCore>, restart: Arc<RestartRecovery>) -> Self {
        Reconfiguration {
            core,
            restart,
            step_lock: tokio::sync::Mutex::default(),
            blocked_reason: Mutex::default(),
            source: BootstrapSource::default(),
        }
    }

    /// Runs the next step of the membership change that the map plans for this shard (its operator), if this replica
    /// is the one that carries the change out.
    pub(crate) async fn drive(&self, metadata: &MetadataService, map: &ClusterMap) {
        let operator = map.operator_of(self.core.shard_id());
        let mut abandoned = BTreeSet::new();
        if let Some(replica) = operator.and_then(|operator| self.abandoned_replica(map, operator)) {
            abandoned.insert(replica);
            // The other lost replicas that are being forgotten are removed only after this operator, so waiting for
            // them would block it for ever.
            for row in map.replicas_of(self.core.shard_id()) {
                if is_being_forgotten(map, row.node) && self.core.node.liveness.is_lost(row.node) {
                    abandoned.insert(row.replica);
                }
            }
        }
        self.restart.set_abandoned(abandoned);
        let Ok(_one_at_a_time) = self.step_lock.try_lock() else { return };
        let step_result = match operator {
            Some(operator) => self.step(metadata, map, operator).await,
            None => Ok(()),
        };
        *self.blocked_reason.lock() = step_result.err().map(|error| error.to_string());
    }

    async fn step(&self, metadata: &MetadataService, map: &ClusterMap, operator: &OperatorRow) -> Result<(), ApError> {
        let is_lost = |node: NodeId| self.core.node.liveness.is_lost(node);
        let rows = map.replicas_of(self.core.shard_id());
        let live_member = rows.iter().find(|row| row.state == ReplicaState::Member && !is_lost(row.node));
        let leaving = operator.task.removed();
        let is_abandoned = self.abandoned_replica(map, operator).is_some();
        let reporter = live_member.or_else(|| rows.iter().find(|row| row.is_member())).map(|row| row.replica);
        let result = match (Change { operator, reporter, is_abandoned }).role_of(self.core.id) {
            ReconfigRole::None => return Ok(()),
            ReconfigRole::Join => {
                let predecessor = if is_abandoned { None } else { leaving.map(|(replica, _)| replica) };
                self.join_shard(map, operator, predecessor).await?;
                OperatorResult::Done
            }
            ReconfigRole::RemoveLost if planted!("survivors-not-compared") => OperatorResult::Done,
            ReconfigRole::RemoveLost => {
                self.wait_for_survivors().await?;
                OperatorResult::Done
            }
            // Removing the last replica would lose the shard's data. The cluster map refuses this too.
            ReconfigRole::Leave if self.core.others().is_empty() && !planted!("recovery-keeps-ap-operator") => {
                OperatorResult::Failed("no other replica is left to hand over to".to_owned())
            }
            ReconfigRole::Leave => {
                self.leave_shard().await?;
                OperatorResult::Done
            }
            ReconfigRole::Finish(result) => result,
        };
        // Check a fresh map, so that a stale one cannot complete a cancelled operator.
        let fresh = metadata.fresh_map(RPC_TIMEOUT).await.map_err(|error| ApError::Metadata(error.into()))?;
        // A hand-over is valid only in the epoch in which it was checked. A recovery may have started a new epoch
        // meanwhile, and then the result is not reported.
        let epoch_in = |map: &ClusterMap| map.shards.get(&operator.shard).map(|row| row.epoch);
        if epoch_in(&fresh) != epoch_in(map) {
            return Ok(());
        }
        match fresh.operator_of(self.core.shard_id()) {
            Some(newest) if newest == operator => report_operator_result(metadata, operator, result)
                .await
                .map_err(|error| ApError::Metadata(error.into())),
            _ => Ok(()),
        }
    }

    /// The replica being removed without handing over its data first, because its node is lost.
    fn abandoned_replica(&self, map: &ClusterMap, operator: &OperatorRow) -> Option<ReplicaId> {
        let (replica, node) = operator.task.removed()?;
        let is_being_removed = is_being_forgotten(map, node);
        // A replica that a repair replaces is abandoned only if the map can record it as departed. Otherwise the map
        // would drop the replica, and its node would erase writes that no other replica has.
        let may_depart = operator.origin == Origin::Repair && map.has(Feature::DepartedReplicas);
        let is_abandoned = self.core.node.liveness.is_lost(node) && (is_being_removed || may_depart);
        is_abandoned.then_some(replica)
    }

    /// Moves enough members into the joint quorum, then waits until this replica covers their version vectors as of
    /// that point.
    async fn join_shard(
        &self,
        map: &ClusterMap,
        operator: &OperatorRow,
        leaving: Option<ReplicaId>,
    ) -> Result<(), ApError> {
        let quorum = JointQuorum::of(&self.core.config(), self.core.id);
        let prepared = self.request_enter_joint(&quorum, false).await;
        let ready = check_ready_quorum(&quorum, leaving, &prepared)?;
        self.check_ready_zone(map, operator, &ready)?;
        let committed = self.request_enter_joint(&quorum, true).await;
        let ready = check_ready_quorum(&quorum, leaving, &committed)?;
        self.check_ready_zone(map, operator, &ready)?;
        let mut wanted = VersionVector::new();
        for covered in committed.values().flatten() {
            wanted.join(covered);
        }
        let shard = self.core.shard_id();
        let replica = self.core.id;
        tracing::info!(
            %shard, %replica, committed = ready.len(),
            "joint quorum entered; the joining replica now receives quorum requests"
        );
        self.wait_until_covered(&wanted).await?;
        self.core.has_caught_up.store(true, Ordering::Release);
        Ok(())
    }

    /// Checks that the members in this zone that are not ready do not form a local quorum, unless all of them are
    /// abandoned or forgotten. Such a quorum could hold writes that this replica lacks, and could go on acknowledging
    /// more.
    fn check_ready_zone(
        &self,
        map: &ClusterMap,
        operator: &OperatorRow,
        ready: &BTreeSet<ReplicaId>,
    ) -> Result<(), ApError> {
        let config = self.core.config();
        if !map.keyspaces.get(&config.keyspace).is_some_and(|row| row.options.zones.is_zonal()) {
            return Ok(());
        }
        let zone = JointQuorum::of(&config, self.core.id).for_ack(WriteAck::LocalQuorum).into_owned();
        let missing: BTreeSet<ReplicaId> = zone.all().filter(|replica| !ready.contains(replica)).collect();
        if !zone.is_old_majority(&missing) {
            return Ok(());
        }
        let abandoned = self.abandoned_replica(map, operator);
        for row in config.replicas.iter().filter(|row| row.is_member() && missing.contains(&row.replica)) {
            let is_forgotten = is_being_forgotten(map, row.node) && self.core.node.liveness.is_lost(row.node);
            if !is_forgotten && abandoned != Some(row.replica) {
                return Err(ApError::ZoneNotReady(row.node));
            }
        }
        Ok(())
    }

    /// Waits until repair has brought the local version vector up to `wanted`.
    async fn wait_until_covered(&self, wanted: &VersionVector) -> Result<(), ApError> {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        while !self.core.shard.vector().covers(wanted) && !planted!("newcomer-too-early") {
            if Instant::now() >= deadline {
                return Err(ApError::CatchingUp { has: self.core.shard.vector(), needs: wanted.clone() });
            }
            sleep(CATCH_UP_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Requests that every current replica enter the joint quorum, or (without `commit`) checks whether it could.
    /// Returns each one's version vector or error.
    async fn request_enter_joint(
        &self,
        quorum: &JointQuorum,
        commit: bool,
    ) -> BTreeMap<ReplicaId, Result<VersionVector, ApError>> {
        let request = EnterJoint { epoch: quorum.epoch, commit }.encode();
        let config = self.core.config();
        let others = config.replicas.iter().filter(|row| row.is_member() && row.replica != self.core.id);
        let responses =
            others.map(|row| {
                let response =
                    self.core.send(MessageKind::EnterJoint, Lane::Control, row.address(), request.clone(), RPC_TIMEOUT);
                async move {
                    (row.replica, response.await.map_err(ApError::from).and_then(|bytes| Ok(decode_vector(bytes)?)))
                }
            });
        join_all(responses).await.into_iter().collect()
    }

    /// Stops coordinating and checks that all other replicas cover the local version vector.
    async fn leave_shard(&self) -> Result<(), ApError> {
        self.enter_joint(self.core.config().settings.epoch).await?;
        let others = self.core.others();
        if let Some((replica, node)) = others.iter().find(|(replica, _)| self.core.shard.has_overflow_for(*replica)) {
            return Err(ApError::PeerCatchingUp(*replica, *node));
        }
        let own = self.core.shard.vector();
        for (replica, node) in others {
            let theirs = self.core.fetch_vector((replica, node), &own).await;
            if !theirs.map_err(|error| ApError::PeerUnchecked(node, Box::new(error)))?.covers(&own) {
                return Err(ApError::PeerCatchingUp(replica, node));
            }
        }
        Ok(())
    }

    /// Waits until every write that a quorum of the old set acknowledged is on a majority of the new one. Otherwise two
    /// removals in a row could leave such a write on one replica of three.
    async fn wait_for_survivors(&self) -> Result<(), ApError> {
        let quorum = JointQuorum::of(&self.core.config(), self.core.id);
        if !self.core.is_quorum_eligible() {
            return Err(ApError::BeingRepaired(self.core.id));
        }
        self.enter_joint(quorum.epoch).await?;
        let mut wanted = VersionVector::new();
        let mut entered = BTreeSet::from([self.core.id]);
        for (replica, response) in self.request_enter_joint(&quorum, true).await {
            if let Ok(covered) = response {
                wanted.join(&covered);
                entered.insert(replica);
            }
        }
        // At least half of the old set must have entered the joint quorum. Such a half intersects every majority, so
        // its vectors include every write that a quorum acknowledged.
        if 2 * quorum.count(&entered) < quorum.len() {
            return Err(ApError::SurvivorsDiffer);
        }
        // A peer for which this replica has an overflow may lack rows that the local vector omits, so covering the
        // vector proves nothing about that peer. This replica may have received such rows without their dots, or
        // trimmed the dots itself.
        let unproven: Vec<ReplicaId> = quorum.all().filter(|peer| self.core.shard.has_overflow_for(*peer)).collect();
        wanted.join(&self.core.shard.vector());
        self.wait_until_covered(&wanted).await?;
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let mut covering = BTreeSet::from([self.core.id]);
        while !quorum.is_new_majority(&covering) {
            if Instant::now() >= deadline {
                return Err(ApError::SurvivorsDiffer);
            }
            sleep(CATCH_UP_POLL_INTERVAL).await;
            for (replica, response) in self.request_enter_joint(&quorum, false).await {
                if !unproven.contains(&replica) && response.is_ok_and(|covered| covered.covers(&wanted)) {
                    covering.insert(replica);
                }
            }
        }
        Ok(())
    }

    /// Handles a request to enter the joint quorum.
    pub(crate) async fn handle_enter_joint(&self, from: ReplicaId, payload: Bytes) -> Result<Bytes, ApError> {
        let EnterJoint { epoch, commit } = EnterJoint::decode(payload)?;
        self.core.wait_for_epoch(epoch, RPC_TIMEOUT / 2).await;
        let known = self.core.config().settings.epoch;
        if known != epoch {
            return Err(ApError::EpochMismatch { replica: self.core.id, known, requested: epoch });
        }
        let hints = self.core.shard.state().hints.get(&from).copied().unwrap_or_default();
        if hints.needs_full_repair || hints.keys > PENDING_HINTS_MAX {
            return Err(ApError::StillStreaming(self.core.id, self.core.node.me()));
        }
        if !self.core.is_quorum_eligible() {
            return Err(ApError::BeingRepaired(self.core.id));
        }
        if commit {
            self.enter_joint(epoch).await?;
        }
        if self.core.shard.has_overflow_for(from) {
            return Err(ApError::StillStreaming(self.core.id, self.core.node.me()));
        }
        Ok(encode_vector(&self.core.shard.vector()))
    }

    /// Durably enters the joint state. From now on every response states that a quorum of the new set is required too.
    async fn enter_joint(&self, epoch: u64) -> Result<(), ApError> {
        Ok(self.core.persist_marks(DurableMarks { joint_epoch: epoch, ..DurableMarks::default() }).await?)
    }
}

fn is_being_forgotten(map: &ClusterMap, node: NodeId) -> bool {
    map.nodes.get(&node).is_none_or(|row| row.state == NodeState::Forgetting)
}

/// Checks that a majority of the old set is ready, including the leaving replica unless it was abandoned.
fn check_ready_quorum(
    quorum: &JointQuorum,
    leaving: Option<ReplicaId>,
    responses: &BTreeMap<ReplicaId, Result<VersionVector, ApError>>,
) -> Result<BTreeSet<ReplicaId>, ApError> {
    let ready: BTreeSet<ReplicaId> =
        responses.iter().filter(|(_, response)| response.is_ok()).map(|(replica, _)| *replica).collect();
    let why_not = |replica: &ReplicaId| responses.get(replica).and_then(|response| response.as_ref().err());
    if let Some(leaving) = leaving.filter(|leaving| !ready.contains(leaving)) {
        let why = why_not(&leaving).map_or("no answer".to_owned(), ApError::to_string);
        return Err(ApError::NotHandedOver(leaving, why));
    }
    if !quorum.is_old_majority(&ready) {
        let errors = responses.values().filter_map(|response| response.as_ref().err());
        return Err(ApError::NoReadyMajority(errors.map(ApError::to_string).collect()));
    }
    Ok(ready)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ap::membership::joint_quorum::tests::quorum_of;
    use kvorum_api::{OperatorId, ShardId};

    const ME: ReplicaId = ReplicaId(4);

    fn role(task: Task, state: OperatorState, reporter: u64, is_abandoned: bool) -> ReconfigRole {
        let operator = OperatorRow {
            id: OperatorId(1),
            shard: ShardId(1),
            task,
            origin: Origin::User,
            cause: String::new(),
            state,
            created_ms: 0,
            ended_ms: 0,
        };
        Change { operator: &operator, reporter: Some(ReplicaId(reporter)), is_abandoned }.role_of(ME)
    }

    #[test]
    fn joining_or_leaving_replica_drives_change_and_one_member_reports() {
        let address = |replica: u64| Some((ReplicaId(replica), NodeId(replica)));
        let mine = address(4);
        let other = address(1);
        let running = || OperatorState::Running;
        assert_eq!(role(Task::Change { add: mine, remove: other }, running(), 2, false), ReconfigRole::Join);
        assert_eq!(role(Task::Change { add: other, remove: mine }, running(), 4, false), ReconfigRole::None);
        assert_eq!(role(Task::Change { add: None, remove: mine }, running(), 2, false), ReconfigRole::Leave);
        assert_eq!(role(Task::Change { add: None, remove: other }, running(), 4, false), ReconfigRole::None);
        assert_eq!(role(Task::Change { add: None, remove: other }, running(), 4, true), ReconfigRole::RemoveLost);
        assert_eq!(role(Task::Change { add: None, remove: other }, running(), 2, true), ReconfigRole::None);
        let cancelling = || OperatorState::Cancelling;
        assert_eq!(role(Task::Change { add: mine, remove: other }, cancelling(), 2, false), ReconfigRole::None);
        assert_eq!(
            role(Task::Change { add: other, remove: mine }, cancelling(), 4, false),
            ReconfigRole::Finish(OperatorResult::Cancelled)
        );
        assert!(matches!(
            role(Task::Lead(NodeId(1)), running(), 4, false),
            ReconfigRole::Finish(OperatorResult::Failed(_))
        ));
    }

    #[test]
    fn join_needs_majority_and_leaving_replica() {
        let moving = quorum_of(2, &[1, 2, 3], &[2, 3, 4]);
        let responses = |ready: &[u64]| {
            let response =
                |replica| if ready.contains(&replica) { Ok(VersionVector::new()) } else { Err(ApError::ShuttingDown) };
            (1..=3).map(|replica| (ReplicaId(replica), response(replica))).collect::<BTreeMap<_, _>>()
        };
        let can = |leaving: Option<u64>, ready: &[u64]| {
            check_ready_quorum(&moving, leaving.map(ReplicaId), &responses(ready)).is_ok()
        };
        assert!(can(Some(1), &[1, 2]) && can(None, &[2, 3]));
        assert!(!can(Some(1), &[2, 3]), "writes held only by the leaving replica would be lost");
        assert!(!can(Some(1), &[1]) && !can(None, &[2]));
    }

    #[tokio::test(start_paused = true)]
    async fn joining_replica_accepts_one_source_at_a_time() {
        let source = BootstrapSource::default();
        assert!(source.accept(ReplicaId(1)).is_ok() && source.accept(ReplicaId(1)).is_ok());
        assert!(source.accept(ReplicaId(2)).is_err());
        source.record_activity(ReplicaId(2), true);
        assert!(source.accept(ReplicaId(2)).is_err());
        source.record_activity(ReplicaId(1), true);
        assert!(source.accept(ReplicaId(2)).is_ok());
        tokio::time::advance(SOURCE_IDLE_TIMEOUT / 2).await;
        source.record_activity(ReplicaId(2), false);
        tokio::time::advance(SOURCE_IDLE_TIMEOUT / 2).await;
        assert!(source.accept(ReplicaId(1)).is_err());
        tokio::time::advance(SOURCE_IDLE_TIMEOUT).await;
        assert!(source.accept(ReplicaId(1)).is_ok(), "an idle source must not block others");
    }
}
