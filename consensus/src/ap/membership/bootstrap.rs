//! Membership changes of an AP shard: bootstraps a joining replica and drains a leaving one without losing writes.
//!
//! Adding a replica:
//! - Once the map lists it, members send it all new writes and, one member at a time, their existing data.
//! - It checks that enough members are ready, then asks them to enter the joint quorum.
//! - It waits until it covers the version vectors they had at that point, and reports the operator done.
//!
//! Removing without a replacement: the replica stops coordinating, waits until all others cover its version vector, and
//! reports the operator done.
//!
//! A replica in the joint state also requires a quorum of the new set (see [`JointQuorum`]); a leaving one stops
//! coordinating.
//!
//! **Invariant.** Before a replica is removed, another one covers everything it ever acknowledged. If its node is
//! permanently lost, writes acknowledged by a quorum still survive.
//!
//! The metadata service decides which replicas move; `anti_entropy` transfers the data.

use super::joint_quorum::JointQuorum;
use crate::{
    ap::{
        codec::{EnterJoint, decode_vector, encode_vector},
        replica::ApReplica,
    },
    metadata::{
        ClusterMap, MetadataService, NodeState, OperatorResult, OperatorRow, OperatorState, Origin, ReplicaState, Task,
        report_operator_result,
    },
    net::{message::MessageKind, transport::Lane},
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{NodeId, ReplicaId, VersionVector};
use kvorum_storage::{
    ap_shard::{ApRecord, DurableMarks},
    planted,
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, Ordering},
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

/// Progress of the membership change that this replica takes part in.
#[derive(Default)]
pub(crate) struct ReconfigState {
    /// Whether a joining replica has caught up and may serve reads.
    is_ready: AtomicBool,
    /// Held while a step runs.
    step_lock: tokio::sync::Mutex<()>,
    blocked_reason: Mutex<Option<String>>,
    /// The replica streaming its data to this joining one, and its last activity. Only one streams at a time, to avoid
    /// duplicate transfers.
    source: Mutex<Option<(ReplicaId, Instant)>>,
}

impl ReconfigState {
    /// Accepts `replica` as the bootstrap source unless another one is active.
    pub(crate) fn accept_source(&self, replica: ReplicaId) -> Result<(), String> {
        let (mut source, now) = (self.source.lock(), Instant::now());
        match *source {
            Some((other, last_seen)) if other != replica && now.duration_since(last_seen) < SOURCE_IDLE_TIMEOUT => {
                Err(format!("replica {other} is already streaming to this replica: retry later"))
            }
            _ => {
                *source = Some((replica, now));
                Ok(())
            }
        }
    }

    /// Records a message from `replica`. If it is the current source, extends its turn or, if `is_done`, ends it.
    pub(crate) fn record_source_activity(&self, replica: ReplicaId, is_done: bool) {
        let mut source = self.source.lock();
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
            Task::Change { add: Some((joining, _)), .. } => {
                if joining == me {
                    ReconfigRole::Join
                } else {
                    ReconfigRole::None
                }
            }
            Task::Change { add: None, remove: Some(_) } if self.is_abandoned => end(OperatorResult::Done),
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

impl ApReplica {
    /// What this replica's membership change is waiting for, if anything.
    #[must_use]
    pub fn blocked_reason(&self) -> Option<String> {
        self.reconfig.blocked_reason.lock().clone()
    }

    /// Whether this replica may serve reads. A joining replica may once it has caught up.
    pub fn is_ready(&self) -> bool {
        self.replica_state() != ReplicaState::Joining || self.reconfig.is_ready.load(Ordering::Acquire)
    }

    /// Whether this replica is leaving and has stopped coordinating.
    pub(crate) fn has_left(&self) -> bool {
        self.replica_state() == ReplicaState::Leaving && self.is_joint()
    }

    /// Runs the next step of this shard's operator, if this replica drives it.
    pub(crate) async fn drive_reconfig(&self, metadata: &MetadataService, map: &ClusterMap) {
        self.set_abandoned(map.operator_of(self.shard_id()).and_then(|operator| self.abandoned_replica(map, operator)));
        let Ok(_one_at_a_time) = self.reconfig.step_lock.try_lock() else { return };
        let step_result = match map.operator_of(self.shard_id()) {
            Some(operator) => self.reconfig_step(metadata, map, operator).await,
            None => Ok(()),
        };
        *self.reconfig.blocked_reason.lock() = step_result.err();
    }

    async fn reconfig_step(
        &self,
        metadata: &MetadataService,
        map: &ClusterMap,
        operator: &OperatorRow,
    ) -> Result<(), String> {
        let is_lost = |node: NodeId| self.shared.liveness.is_lost(node);
        let rows = map.replicas_of(self.shard_id());
        let live_member = rows.iter().find(|row| row.state == ReplicaState::Member && !is_lost(row.node));
        let leaving = operator.task.removed();
        let is_abandoned = self.abandoned_replica(map, operator).is_some();
        let reporter = live_member.or_else(|| rows.iter().find(|row| row.is_member())).map(|row| row.replica);
        let result = match (Change { operator, reporter, is_abandoned }).role_of(self.id) {
            ReconfigRole::None => return Ok(()),
            ReconfigRole::Join => {
                self.join_shard(leaving.map(|(replica, _)| replica).filter(|_| !is_abandoned)).await?;
                OperatorResult::Done
            }
            ReconfigRole::Leave => {
                self.leave_shard().await?;
                OperatorResult::Done
            }
            ReconfigRole::Finish(result) => result,
        };
        // Check a fresh map, so that a stale one cannot complete a cancelled operator.
        let fresh = metadata.fresh_map(RPC_TIMEOUT).await.map_err(|error| error.to_string())?;
        match fresh.operator_of(self.shard_id()) {
            Some(newest) if newest == operator => {
                report_operator_result(metadata, operator, result).await.map_err(|error| error.to_string())
            }
            _ => Ok(()),
        }
    }

    /// The replica being removed without handing over its data, because its node is permanently lost.
    fn abandoned_replica(&self, map: &ClusterMap, operator: &OperatorRow) -> Option<ReplicaId> {
        let (replica, node) = operator.task.removed()?;
        let is_being_removed = map.nodes.get(&node).is_none_or(|row| row.state == NodeState::Forgetting);
        let is_abandoned =
            self.shared.liveness.is_lost(node) && (is_being_removed || operator.origin == Origin::Repair);
        is_abandoned.then_some(replica)
    }

    /// Moves enough members into the joint quorum, then waits until this replica covers their version vectors as of
    /// that point.
    async fn join_shard(&self, leaving: Option<ReplicaId>) -> Result<(), String> {
        let quorum = JointQuorum::of(&self.config(), self.id);
        let prepared = self.request_enter_joint(&quorum, false).await;
        let ready = check_ready_quorum(&quorum, leaving, &prepared)?;
        let committed = self.request_enter_joint(&quorum, true).await;
        check_ready_quorum(&quorum, leaving, &committed)?;
        let mut wanted = VersionVector::new();
        committed.values().flatten().for_each(|covered| wanted.join(covered));
        let (shard, replica) = (self.shard_id(), self.id);
        tracing::info!(%shard, %replica, committed = ready.len(), "joint quorum entered; the joining replica now receives quorum requests");
        self.wait_until_covered(&wanted).await?;
        self.reconfig.is_ready.store(true, Ordering::Release);
        Ok(())
    }

    /// Waits until repair has brought the local version vector up to `wanted`.
    async fn wait_until_covered(&self, wanted: &VersionVector) -> Result<(), String> {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        while !self.shard.vector().covers(wanted) && !planted!("bug-newcomer-too-early") {
            if Instant::now() >= deadline {
                return Err(format!("catching up: the replica has {} and needs {wanted}", self.shard.vector()));
            }
            sleep(CATCH_UP_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Asks every current replica to enter the joint quorum, or (without `commit`) whether it could. Returns each one's
    /// version vector or error.
    async fn request_enter_joint(
        &self,
        quorum: &JointQuorum,
        commit: bool,
    ) -> BTreeMap<ReplicaId, Result<VersionVector, String>> {
        let request = EnterJoint { epoch: quorum.epoch, commit }.encode();
        let config = self.config();
        let others = config.replicas.iter().filter(|row| row.is_member() && row.replica != self.id);
        let responses = others.map(|row| {
            let response =
                self.send(MessageKind::EnterJoint, Lane::Control, row.address(), request.clone(), RPC_TIMEOUT);
            async move {
                let response = response.await.map_err(|error| error.to_string());
                (row.replica, response.and_then(|response| decode_vector(response).map_err(|error| error.to_string())))
            }
        });
        join_all(responses).await.into_iter().collect()
    }

    /// Stops coordinating and checks that all other replicas cover the local version vector.
    async fn leave_shard(&self) -> Result<(), String> {
        self.enter_joint(self.config().settings.epoch).await?;
        let (own, others) = (self.shard.vector(), self.others());
        for (replica, node) in others {
            let theirs = self.fetch_vector((replica, node), &own).await;
            if !theirs.map_err(|why| format!("node {node} must catch up first: {why}"))?.covers(&own) {
                return Err(format!("replica {replica} on node {node} is still catching up"));
            }
        }
        Ok(())
    }

    /// Handles a joining replica's request to enter the joint quorum.
    pub(crate) async fn handle_enter_joint(&self, from: ReplicaId, payload: Bytes) -> Result<Bytes, String> {
        let EnterJoint { epoch, commit } = EnterJoint::decode(payload).map_err(|error| error.to_string())?;
        self.wait_for_epoch(epoch, RPC_TIMEOUT / 2).await;
        let known = self.config().settings.epoch;
        if known != epoch {
            return Err(format!("replica {} is in epoch {known}, but the request is for epoch {epoch}", self.id));
        }
        let hints = self.shard.state().hints.get(&from).copied().unwrap_or_default();
        if hints.needs_full_repair || hints.keys > PENDING_HINTS_MAX {
            return Err(format!("replica {} on node {} is still streaming its data", self.id, self.shared.me()));
        }
        if !self.is_quorum_eligible() {
            return Err(format!("replica {} is being repaired after an unclean restart", self.id));
        }
        if commit {
            self.enter_joint(epoch).await?;
        }
        Ok(encode_vector(&self.shard.vector()))
    }

    /// Durably enters the joint state. From now on every response states that a quorum of the new set is required too.
    async fn enter_joint(&self, epoch: u64) -> Result<(), String> {
        self.persist_marks(DurableMarks { joint_epoch: epoch, ..DurableMarks::default() }).await
    }

    /// Persists `marks` while no write round is in flight to the local log. Later rounds see the marks, and earlier
    /// ones are in the version vector when this returns.
    pub(crate) async fn persist_marks(&self, marks: DurableMarks) -> Result<(), String> {
        let mut merged = self.shard.marks();
        merged.join(marks);
        if merged == self.shard.marks() {
            // The marks may have been applied before they were synced.
            return self.log.sync().await.map_err(|error| error.to_string());
        }
        let _no_writes = self
            .rounds
            .acquire_many(crate::ap::replica::INFLIGHT_ROUNDS_MAX as u32)
            .await
            .map_err(|error| error.to_string())?;
        let record = ApRecord { marks, ..ApRecord::default() };
        let bytes = record.encode();
        self.persist_record(record, bytes).await.map_err(|error| error.to_string())?;
        self.log.sync().await.map_err(|error| error.to_string())
    }
}

/// Checks that a majority of the old set is ready, including the leaving replica unless it was abandoned.
fn check_ready_quorum(
    quorum: &JointQuorum,
    leaving: Option<ReplicaId>,
    responses: &BTreeMap<ReplicaId, Result<VersionVector, String>>,
) -> Result<BTreeSet<ReplicaId>, String> {
    let ready: BTreeSet<ReplicaId> =
        responses.iter().filter(|(_, response)| response.is_ok()).map(|(replica, _)| *replica).collect();
    let why_not = |replica: &ReplicaId| responses.get(replica).and_then(|response| response.as_ref().err());
    if let Some(leaving) = leaving.filter(|leaving| !ready.contains(leaving)) {
        let why = why_not(&leaving).map_or("no answer", String::as_str);
        return Err(format!("leaving replica {leaving} has not handed over all its data: {why}"));
    }
    if !quorum.is_old_majority(&ready) {
        let why: Vec<&str> =
            responses.values().filter_map(|response| response.as_ref().err()).map(String::as_str).collect();
        return Err(format!("a majority has not finished streaming to the new replica: {}", why.join("; ")));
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
        let (mine, other) = (address(4), address(1));
        let running = || OperatorState::Running;
        assert_eq!(role(Task::Change { add: mine, remove: other }, running(), 2, false), ReconfigRole::Join);
        assert_eq!(role(Task::Change { add: other, remove: mine }, running(), 4, false), ReconfigRole::None);
        assert_eq!(role(Task::Change { add: None, remove: mine }, running(), 2, false), ReconfigRole::Leave);
        assert_eq!(role(Task::Change { add: None, remove: other }, running(), 4, false), ReconfigRole::None);
        assert_eq!(
            role(Task::Change { add: None, remove: other }, running(), 4, true),
            ReconfigRole::Finish(OperatorResult::Done)
        );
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
                |replica| if ready.contains(&replica) { Ok(VersionVector::new()) } else { Err("silent".to_owned()) };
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
        let arrival = ReconfigState::default();
        assert!(arrival.accept_source(ReplicaId(1)).is_ok() && arrival.accept_source(ReplicaId(1)).is_ok());
        assert!(arrival.accept_source(ReplicaId(2)).is_err());
        arrival.record_source_activity(ReplicaId(2), true);
        assert!(arrival.accept_source(ReplicaId(2)).is_err());
        arrival.record_source_activity(ReplicaId(1), true);
        assert!(arrival.accept_source(ReplicaId(2)).is_ok());
        tokio::time::advance(SOURCE_IDLE_TIMEOUT / 2).await;
        arrival.record_source_activity(ReplicaId(2), false);
        tokio::time::advance(SOURCE_IDLE_TIMEOUT / 2).await;
        assert!(arrival.accept_source(ReplicaId(1)).is_err());
        tokio::time::advance(SOURCE_IDLE_TIMEOUT).await;
        assert!(arrival.accept_source(ReplicaId(1)).is_ok(), "an idle source must not block others");
    }
}
