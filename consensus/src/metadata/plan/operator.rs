//! Plans the creation, cancellation and completion of operators. Pure, like all of [`plan`](super).
//!
//! Creating one allocates a replica id and marks replicas as joining or leaving. Completion makes that final;
//! cancellation or failure reverts it.
//!
//! **Invariant.** A shard has at most one open operator. A replica leaves the map only after the shard's leader (in AP,
//! its replacement) has reported it removed, and the last one never does.

use super::{
    PlanBuilder,
    conversion::check_shard_not_converting,
    departed::{check_may_depart, leaves_writes_behind, still_departed},
    keyspace_spec::invalid,
    metadata_replicas,
    node::unknown_node,
    split::already_split,
};
use crate::{
    metadata::{
        METADATA_SHARD, OperatorSpec,
        model::{
            ClusterMap, NO_NODE, NodeState, ReplicaRow, ReplicaState, Row, RowEdit, RowKey, ShardRow, ShardStage,
            operator::{OperatorResult, OperatorRow, OperatorState, Origin, Task},
        },
    },
    net::handshake::majority,
};
use kvorum_api::{AdminError, Feature, KeyspaceId, Mode, NodeId, OperatorId, ReplicaId, ShardId};
use kvorum_storage::planted;
use std::collections::BTreeSet;

/// How many finished operators are kept for inspection.
pub const FINISHED_MAX: usize = 256;

/// Maximum length of an operator's cause.
const CAUSE_BYTES_MAX: usize = 512;

/// What an operator is to do, and why.
#[derive(Clone, Copy)]
pub(crate) struct OperatorRequest<'a> {
    pub(crate) shard: ShardId,
    pub(crate) spec: OperatorSpec,
    pub(crate) origin: Origin,
    pub(crate) cause: &'a str,
}

impl PlanBuilder<'_> {
    pub(crate) fn operate(
        &mut self,
        request: OperatorRequest<'_>,
        now_ms: u64,
        lost: &BTreeSet<NodeId>,
    ) -> Result<(), AdminError> {
        let OperatorRequest { shard, spec, origin, cause } = request;
        if !matches!(spec, OperatorSpec::Lead(_)) {
            check_shard_not_converting(self.map, shard)?;
        }
        let checker = OperatorCheck::of(self.map, shard, lost)?;
        checker.check(spec, origin)?;
        let mut add = |node| {
            let replica = self.counters.next_replica;
            if !planted!("replica-id-reused") {
                self.counters.next_replica = ReplicaId(replica.0 + 1);
            }
            (replica, node)
        };
        let task = match spec {
            OperatorSpec::Lead(node) => Task::Lead(node),
            OperatorSpec::Move { from, to } => Task::Change { add: Some(add(to)), remove: checker.replica_on(from) },
            OperatorSpec::Add(to) => Task::Change { add: Some(add(to)), remove: None },
            OperatorSpec::Remove(from) => Task::Change { add: None, remove: checker.replica_on(from) },
        };
        let mut replicas = checker.replicas.to_vec();
        for row in replicas.iter_mut().filter(|row| Some(row.address()) == task.removed()) {
            row.state = ReplicaState::Leaving;
        }
        let joining = |(replica, node)| ReplicaRow { replica, node, state: ReplicaState::Joining };
        replicas.extend(task.added().map(joining));
        if planted!("dropped-too-early") {
            replicas.retain(|row| row.state != ReplicaState::Leaving);
        }
        self.start_operator(shard, task, origin, cause, now_ms);
        self.put_replicas(shard, replicas, None, None, false);
        self.prune_finished();
        Ok(())
    }

    pub(super) fn start_operator(&mut self, shard: ShardId, task: Task, origin: Origin, cause: &str, now_ms: u64) {
        let id = self.counters.next_operator;
        self.counters.next_operator = OperatorId(id.0 + 1);
        self.operator = Some(id);
        let mut cause = cause.to_owned();
        cause.truncate(cause.floor_char_boundary(CAUSE_BYTES_MAX));
        let state = OperatorState::Running;
        self.put(Row::Operator(OperatorRow { id, shard, task, origin, cause, state, created_ms: now_ms, ended_ms: 0 }));
    }

    /// Marks an operator for rollback. Fails if it has already finished.
    pub(crate) fn cancel(&mut self, operator: OperatorId) -> Result<(), AdminError> {
        let Some(row) = self.map.operators.get(&operator) else {
            return Err(AdminError::NotFound { what: format!("operator {operator}: kvctl operator list shows them") });
        };
        self.operator = Some(operator);
        match row.state {
            OperatorState::Running => {
                self.put(Row::Operator(OperatorRow { state: OperatorState::Cancelling, ..row.clone() }));
                Ok(())
            }
            OperatorState::Cancelling => Ok(()),
            OperatorState::Done | OperatorState::Cancelled | OperatorState::Failed(_) => {
                let problem = format!("operator {operator} has ended ({}): ask for the reverse instead", row.state);
                Err(invalid("operator", problem))
            }
        }
    }

    /// Records an operator's reported result. Does nothing if it is already finished or gone.
    pub(crate) fn finish_operator(&mut self, operator: OperatorId, result: &OperatorResult, now_ms: u64) {
        let Some(row) = self.map.operators.get(&operator).filter(|row| row.is_open()) else { return };
        self.operator = Some(operator);
        if matches!(row.task, Task::Split { .. }) {
            self.finish_split(row, result, now_ms);
            return;
        }
        let added = row.task.added();
        let removed = row.task.removed();
        let is_done = *result == OperatorResult::Done;
        let mut replicas = self.map.replicas_of(row.shard).to_vec();
        let mut gone = if is_done { removed } else { added };
        let mut state = result.state();
        if matches!(&replicas[..], [last] if Some(last.address()) == gone) && !planted!("recovery-keeps-ap-operator") {
            gone = None;
            state = OperatorState::Failed("it would have removed the shard's last replica".to_owned());
        }
        replicas.retain(|replica| Some(replica.address()) != gone);
        for replica in replicas.iter_mut().filter(|replica| [added, removed].contains(&Some(replica.address()))) {
            replica.state = ReplicaState::Member;
        }
        let preferred_leader = self.map.shards.get(&row.shard).and_then(|shard| {
            // Set only on success, so that a cancelled transfer changes nothing.
            if let (Task::Lead(node), true) = (&row.task, is_done) {
                return Some(*node);
            }
            let is_gone = gone.is_some_and(|(_, node)| node == shard.preferred_leader);
            let others = || replicas.iter().find(|replica| replica.is_member()).map(|replica| replica.node);
            if is_gone { added.filter(|_| is_done).map(|(_, node)| node).or_else(others) } else { None }
        });
        self.put(Row::Operator(OperatorRow { state, ended_ms: now_ms, ..row.clone() }));
        let is_pinned = row.origin == Origin::User && matches!(row.task, Task::Lead(_));
        let departed = gone.filter(|(_, node)| {
            let is_recorded = self.map.has(Feature::DepartedReplicas) && !planted!("departed-replica-erased");
            is_done && is_recorded && leaves_writes_behind(self.map, row.shard, *node, row.origin)
        });
        self.put_replicas(row.shard, replicas, departed, preferred_leader, is_pinned);
    }

    /// Fails the open operators of a dropped keyspace.
    pub(crate) fn end_operators_of(&mut self, keyspace: KeyspaceId, now_ms: u64) {
        let map = self.map;
        let is_of = |row: &&OperatorRow| map.shards.get(&row.shard).is_some_and(|shard| shard.keyspace == keyspace);
        for row in map.operators.values().filter(|row| row.is_open()).filter(is_of) {
            let state = OperatorState::Failed("its keyspace was dropped".to_owned());
            self.put(Row::Operator(OperatorRow { state, ended_ms: now_ms, ..row.clone() }));
        }
    }

    /// `is_pinned` applies to a new preferred leader. Without one, the shard keeps its leader and its pin.
    fn put_replicas(
        &mut self,
        shard: ShardId,
        replicas: Vec<ReplicaRow>,
        departed: Option<(ReplicaId, NodeId)>,
        preferred_leader: Option<NodeId>,
        is_pinned: bool,
    ) {
        if shard == METADATA_SHARD {
            if replicas != self.map.metadata {
                self.put(Row::Metadata(replicas));
            }
            return;
        }
        let Some(row) = self.map.shards.get(&shard) else { return };
        // In AP, a new replica set is a new epoch, because acknowledgements count only within one epoch.
        let is_new_epoch = self.map.mode_of(shard) == Mode::Ap && replicas != row.replicas;
        let epoch = row.epoch + u64::from(is_new_epoch);
        let is_leader_pinned = if preferred_leader.is_some() { is_pinned } else { row.is_leader_pinned };
        let preferred_leader = preferred_leader.unwrap_or(row.preferred_leader);
        let mut changed = ShardRow { replicas, epoch, preferred_leader, is_leader_pinned, ..row.clone() };
        changed.departed.extend(departed);
        if changed != *row {
            self.put(Row::Shard(changed));
        }
    }

    /// Removes the oldest finished operators beyond the limit.
    pub(super) fn prune_finished(&mut self) {
        let finished: Vec<OperatorId> =
            self.map.operators.values().filter(|row| !row.is_open()).map(|row| row.id).collect();
        let excess = finished.len().saturating_sub(FINISHED_MAX);
        self.edits.extend(finished.into_iter().take(excess).map(|id| RowEdit::Remove(RowKey::Operator(id))));
    }
}

/// The row of a shard on which an operator may start, as far as its stage decides that.
pub(super) fn settled_shard(map: &ClusterMap, shard: ShardId) -> Result<&ShardRow, AdminError> {
    let Some(row) = map.shards.get(&shard) else {
        if map.was_split(shard) {
            return Err(already_split(map, shard));
        }
        return Err(AdminError::NotFound { what: format!("shard {shard}: kvctl shard list shows them") });
    };
    let state = match row.stage {
        ShardStage::Ready => return Ok(row),
        ShardStage::Retired if map.has_ready_children(shard) => return Ok(row),
        ShardStage::Retired => "has been split, and its halves are still starting",
        ShardStage::Creating => "is still being created",
        ShardStage::Pending | ShardStage::Starting => "is a half of a split that is still under way",
    };
    Err(invalid("shard", format!("shard {shard} {state}: try again in a moment")))
}

/// Refuses a shard that has an open operator.
pub(super) fn check_idle(map: &ClusterMap, shard: ShardId) -> Result<(), AdminError> {
    let Some(OperatorRow { id, task, .. }) = map.operator_of(shard) else { return Ok(()) };
    let problem = format!(
        "operator {id} ({task}) is under way on shard {shard}: wait for it (kvctl operator show {id}), or cancel it \
         (kvctl operator cancel {id})"
    );
    Err(invalid("shard", problem))
}

pub(super) fn check_live_majority(shard: ShardId, nodes: &[NodeId], lost: &BTreeSet<NodeId>) -> Result<(), AdminError> {
    let dead: Vec<NodeId> = nodes.iter().copied().filter(|node| lost.contains(node)).collect();
    if nodes.len() - dead.len() >= majority(nodes.len()) {
        return Ok(());
    }
    let problem = format!(
        "shard {shard} would need {} of nodes {} to agree, and {} do not answer: start one of them first",
        majority(nodes.len()),
        names(nodes),
        names(&dead)
    );
    Err(invalid("shard", problem))
}

/// Validates a requested change of one shard.
struct OperatorCheck<'a> {
    map: &'a ClusterMap,
    shard: ShardId,
    replicas: &'a [ReplicaRow],
    /// The shard's configured replica count.
    desired_replicas: usize,
    lost: &'a BTreeSet<NodeId>,
}

impl<'a> OperatorCheck<'a> {
    fn of(map: &'a ClusterMap, shard: ShardId, lost: &'a BTreeSet<NodeId>) -> Result<Self, AdminError> {
        let desired_replicas = if shard == METADATA_SHARD {
            metadata_replicas(map.nodes.values().filter(|row| row.state == NodeState::Active).count())
        } else {
            let row = settled_shard(map, shard)?;
            map.keyspaces.get(&row.keyspace).map_or(1, |keyspace| keyspace.replicas as usize)
        };
        check_idle(map, shard)?;
        Ok(OperatorCheck { map, shard, replicas: map.replicas_of(shard), desired_replicas, lost })
    }

    fn replica_on(&self, node: NodeId) -> Option<(ReplicaId, NodeId)> {
        self.replicas.iter().find(|row| row.node == node).map(ReplicaRow::address)
    }

    fn holders(&self) -> Vec<NodeId> {
        self.replicas.iter().map(|row| row.node).collect()
    }

    fn check(&self, spec: OperatorSpec, origin: Origin) -> Result<(), AdminError> {
        let shard = self.shard;
        let count = self.replicas.len();
        let may_shrink = origin == Origin::Drain && count > 1 && self.map.drop_of(shard).is_some();
        if let OperatorSpec::Move { from, .. } | OperatorSpec::Remove(from) = spec {
            check_may_depart(self.map, shard, from, origin)?;
        }
        match spec {
            OperatorSpec::Move { from, to } => {
                self.check_holds("from", from)?;
                self.check_target(from, to)?;
                if origin == Origin::User {
                    self.check_zones(from, to)?;
                }
                self.check_majority(Some(from), Some(to))
            }
            OperatorSpec::Add(to) if count < self.desired_replicas => {
                self.check_target(NO_NODE, to)?;
                self.check_majority(None, Some(to))
            }
            OperatorSpec::Add(_) => {
                let problem = format!("shard {shard} has all of its {count} replicas: move one instead");
                Err(invalid("shard", problem))
            }
            OperatorSpec::Remove(from)
                if count > self.desired_replicas || may_shrink || self.map.is_fenced_ap_replica(shard, from) =>
            {
                self.check_holds("from", from)?;
                self.check_majority(Some(from), None)
            }
            OperatorSpec::Remove(_) => {
                let problem = format!(
                    "shard {shard} has {count} replicas and should have {}: move one instead of removing it",
                    self.desired_replicas
                );
                Err(invalid("shard", problem))
            }
            OperatorSpec::Lead(_) if self.map.mode_of(shard) == Mode::Ap => {
                let problem =
                    format!("shard {shard} is of an ap keyspace: any of its replicas takes writes, none leads");
                Err(invalid("shard", problem))
            }
            OperatorSpec::Lead(node) => {
                self.check_holds("to", node)?;
                self.check_leader_zone(node)?;
                self.check_available("to", node)
            }
        }
    }

    fn check_holds(&self, field: &'static str, node: NodeId) -> Result<(), AdminError> {
        if self.replica_on(node).is_some() {
            return Ok(());
        }
        let holders = names(&self.holders());
        Err(invalid(field, format!("node {node} holds no replica of shard {}: nodes {holders} do", self.shard)))
    }

    fn check_target(&self, from: NodeId, node: NodeId) -> Result<(), AdminError> {
        if self.replica_on(node).is_some() {
            let free = self.free();
            let problem = match free.is_empty() {
                true => format!("node {node} holds a replica of shard {} already, and so does every other", self.shard),
                false => format!("node {node} holds a replica of shard {} already: take {}", self.shard, names(&free)),
            };
            return Err(invalid("to", problem));
        }
        self.check_available("to", node)?;
        if self.map.shards.get(&self.shard).is_some_and(|row| row.departed_on(node).is_some()) {
            return Err(still_departed("to", self.shard, node));
        }
        let zone = self.map.zone_of(node);
        if let Some(zones) = self.map.zone_counts_of(self.shard)
            && !self.map.has_room_in_zone(self.shard, from, node)
        {
            let problem = format!(
                "node {node} is in zone {zone:?}, and shard {} keeps its replicas as {}: take a node in the zone that \
                 would lack one",
                self.shard,
                zones.replicas_text()
            );
            return Err(invalid("to", problem));
        }
        let Some(region) = self.map.region_of(self.shard).filter(|region| !region.has_zone(zone)) else {
            return Ok(());
        };
        let problem = format!(
            "node {node} is in zone {zone:?}, and shard {} is in the region {region}: take a node in one of its zones, \
             or alter the region",
            self.shard
        );
        Err(invalid("to", problem))
    }

    /// Refuses a leader outside the leader zone while one inside is available: the balancer would move it back.
    fn check_leader_zone(&self, node: NodeId) -> Result<(), AdminError> {
        let Some(zone) = self.map.leader_zone_of(self.shard) else { return Ok(()) };
        let mut inside = self.holders();
        inside.retain(|holder| self.map.zone_of(*holder) == zone && self.check_available("to", *holder).is_ok());
        if inside.is_empty() || inside.contains(&node) {
            return Ok(());
        }
        let problem = format!(
            "node {node} is outside the keyspace's leader zone {zone:?}: take node {}, or alter --leader-zone",
            names(&inside)
        );
        Err(invalid("to", problem))
    }

    /// Checks that a node is up and active, so that it may receive a replica or lead.
    fn check_available(&self, field: &'static str, node: NodeId) -> Result<(), AdminError> {
        let Some(row) = self.map.nodes.get(&node) else {
            return Err(unknown_node(self.map, node));
        };
        match row.state {
            NodeState::Active if self.lost.contains(&node) => {
                Err(invalid(field, format!("node {node} does not answer: start it, or take another one")))
            }
            NodeState::Active => Ok(()),
            NodeState::Draining | NodeState::Forgetting => {
                let problem =
                    format!("node {node} is being drained: take another one, or kvctl node recommission {node}");
                Err(invalid(field, problem))
            }
        }
    }

    /// Nodes that could take a replica.
    fn free(&self) -> Vec<NodeId> {
        let is_free = |node: &NodeId| self.replica_on(*node).is_none() && self.check_available("to", *node).is_ok();
        self.map.nodes.keys().copied().filter(is_free).filter(|node| self.map.may_hold(self.shard, *node)).collect()
    }

    /// Refuses a user's move that would reduce zone spread when a better target exists.
    fn check_zones(&self, from: NodeId, to: NodeId) -> Result<(), AdminError> {
        let zone = |node: NodeId| self.map.zone_of(node);
        let remaining_zones: BTreeSet<&str> =
            self.holders().into_iter().filter(|node| *node != from).map(zone).collect();
        let loses_one = !remaining_zones.contains(zone(from)) && remaining_zones.contains(zone(to));
        let better: Vec<NodeId> =
            self.free().into_iter().filter(|node| !remaining_zones.contains(zone(*node))).collect();
        if loses_one && !better.is_empty() {
            let problem = format!(
                "node {to} is in zone {:?}, where shard {} has a replica already: take node {}, or one replica less \
                 survives the loss of that zone",
                zone(to),
                self.shard,
                names(&better)
            );
            return Err(invalid("to", problem));
        }
        Ok(())
    }

    /// A change needs a live majority of both the old and the new replica set.
    fn check_majority(&self, from: Option<NodeId>, to: Option<NodeId>) -> Result<(), AdminError> {
        let before = self.holders();
        let after: Vec<NodeId> = before.iter().copied().filter(|node| Some(*node) != from).chain(to).collect();
        check_live_majority(self.shard, &before, self.lost)?;
        check_live_majority(self.shard, &after, self.lost)
    }
}

pub(super) fn names(nodes: &[NodeId]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
