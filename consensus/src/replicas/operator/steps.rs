//! Chooses an operator's next step, as a pure function of the operator and the Raft membership.
//!
//! ```text
//!   add a learner ─▶ wait until it has caught up ─▶ transfer leadership if the leader is being removed
//!        ─▶ change the voters: joint, then uniform ─▶ committed: done
//! ```
//!
//! **Invariant.** No progress is stored: any leader, after any crash, derives the same step. A joint configuration is
//! completed before anything else, and entered only with responsive voters. An operator is done only when a uniform
//! configuration is committed.

use crate::{
    cp::MembershipView,
    metadata::{OperatorResult, OperatorRow, OperatorState, Task},
    net::handshake::majority,
};
use kvorum_api::{NodeId, ReplicaId};
use kvorum_storage::planted;
use std::collections::BTreeSet;

/// Maximum lag, in entries, of a learner that is promoted. It catches up while the change commits.
pub const LAG_MAX: u64 = 1_024;

/// What to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperatorStep {
    /// Add this replica as a learner.
    AddLearner(ReplicaId),
    /// Change to these voters, through a joint configuration.
    ChangeVoters(BTreeSet<ReplicaId>),
    /// Remove this learner.
    RemoveLearner(ReplicaId),
    /// The leader is being removed, so it first transfers leadership to another voter.
    StepDown,
    /// Transfer leadership to the replica on this node.
    TransferLeader(NodeId),
    /// Nothing can be done now, for this reason.
    Wait(String),
    /// The operator has ended. Report the result to the metadata service.
    End(OperatorResult),
}

/// The next step of an operator.
#[must_use]
pub fn next_step(operator: &OperatorRow, leader_node: NodeId, view: &MembershipView) -> OperatorStep {
    let [voters] = view.voters.as_slice() else {
        if planted!("joint-left-open") {
            return OperatorStep::End(OperatorResult::Done);
        }
        // Complete an unfinished joint configuration.
        let target = view.voters.last().cloned().unwrap_or_default();
        return OperatorStep::ChangeVoters(target);
    };
    if !view.is_committed {
        return OperatorStep::Wait("the newest membership is not committed yet".to_owned());
    }
    let is_cancelled = operator.state == OperatorState::Cancelling;
    match operator.task {
        Task::Lead(node) if node == leader_node => OperatorStep::End(OperatorResult::Done),
        Task::Lead(_) if is_cancelled => OperatorStep::End(OperatorResult::Cancelled),
        Task::Lead(node) => OperatorStep::TransferLeader(node),
        // `split` executes it, and it changes no membership.
        Task::Split { .. } => OperatorStep::Wait("the shard is being sealed".to_owned()),
        Task::Change { add, remove } => {
            let add = add.map(|(replica, _)| replica);
            let remove = remove.map(|(replica, _)| replica);
            if is_cancelled { roll_back(voters, add, remove, view) } else { advance(voters, add, remove, view) }
        }
    }
}

/// The next step for a group without an operator: completes a joint configuration, or removes a learner that is not in
/// the map. Such a learner would prevent hibernation forever.
#[must_use]
pub fn cleanup_step(view: &MembershipView, in_map: &BTreeSet<ReplicaId>) -> Option<OperatorStep> {
    match view.voters.as_slice() {
        [_] if view.is_committed => {
            view.learners.difference(in_map).next().map(|stray| OperatorStep::RemoveLearner(*stray))
        }
        [_] => None,
        _ if planted!("joint-left-open") => None,
        _ => view.voters.last().cloned().map(OperatorStep::ChangeVoters),
    }
}

/// Changes the voters to `target`, unless too few of them respond. A joint configuration needs a majority of both sets,
/// so entering it with unresponsive voters could leave the group without a leader.
fn change_voters(target: BTreeSet<ReplicaId>, view: &MembershipView) -> OperatorStep {
    let is_voter = |replica: &ReplicaId| view.voters.iter().any(|voters| voters.contains(replica));
    if let Some(silent) = target.iter().find(|replica| !is_voter(replica) && !view.responsive.contains(replica)) {
        return OperatorStep::Wait(format!("replica {silent} has stopped responding"));
    }
    let responsive = target.intersection(&view.responsive).count();
    if responsive < majority(target.len()) {
        return OperatorStep::Wait(format!(
            "of the {} voters after the change, only {responsive} respond",
            target.len()
        ));
    }
    OperatorStep::ChangeVoters(target)
}

fn advance(
    voters: &BTreeSet<ReplicaId>,
    add: Option<ReplicaId>,
    remove: Option<ReplicaId>,
    view: &MembershipView,
) -> OperatorStep {
    let missing = add.filter(|add| !voters.contains(add));
    if let Some(add) = missing {
        if !view.learners.contains(&add) {
            return OperatorStep::AddLearner(add);
        }
        match view.lag {
            None => return OperatorStep::Wait(format!("replica {add} has not responded yet")),
            Some(lag) if lag > LAG_MAX => return OperatorStep::Wait(format!("replica {add} is {lag} entries behind")),
            Some(_) => {}
        }
    }
    let surplus = remove.filter(|remove| voters.contains(remove));
    if missing.is_none() && surplus.is_none() {
        return OperatorStep::End(OperatorResult::Done);
    }
    let with: BTreeSet<ReplicaId> = voters.iter().copied().chain(missing).collect();
    match surplus {
        // A sole voter must add another voter before it can transfer leadership.
        Some(remove) if remove == view.me && voters.len() == 1 && missing.is_some() => change_voters(with, view),
        Some(remove) if remove == view.me && voters.len() == 1 => {
            OperatorStep::End(OperatorResult::Failed(format!("replica {remove} is the only one")))
        }
        Some(remove) if remove == view.me => OperatorStep::StepDown,
        surplus => change_voters(with.into_iter().filter(|voter| Some(*voter) != surplus).collect(), view),
    }
}

/// Rolls back a cancelled change. Once the voters have fully changed, it is too late.
fn roll_back(
    voters: &BTreeSet<ReplicaId>,
    add: Option<ReplicaId>,
    remove: Option<ReplicaId>,
    view: &MembershipView,
) -> OperatorStep {
    let has_added = add.filter(|add| voters.contains(add));
    let has_removed = remove.is_some_and(|remove| !voters.contains(&remove));
    match (has_added, add) {
        // The old replica is already removed.
        (_, _) if has_removed => OperatorStep::End(OperatorResult::Done),
        (Some(_), _) if remove.is_none() => OperatorStep::End(OperatorResult::Done),
        (Some(added), _) if added == view.me => OperatorStep::StepDown,
        (Some(added), _) => change_voters(voters.iter().copied().filter(|voter| *voter != added).collect(), view),
        (None, Some(add)) if view.learners.contains(&add) => OperatorStep::RemoveLearner(add),
        (None, _) => OperatorStep::End(OperatorResult::Cancelled),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{
        BootstrapConfig, ClusterMap, KeyspaceSpec, MetadataCommand, NodeRow, OperatorSpec, Origin, ReplicaState,
        plan::{plan, plan_bootstrap},
    };
    use kvorum_api::{OperatorId, ShardId, Sharding};
    use proptest::{prelude::*, sample::Index, test_runner::TestRunner};
    use std::collections::BTreeMap;

    const NEW: ReplicaId = ReplicaId(9);
    const HERE: NodeId = NodeId(1);

    fn set(ids: &[u64]) -> BTreeSet<ReplicaId> {
        ids.iter().copied().map(ReplicaId).collect()
    }

    fn operator(task: Task) -> OperatorRow {
        OperatorRow {
            id: OperatorId(1),
            shard: ShardId(1),
            task,
            origin: Origin::User,
            cause: String::new(),
            state: OperatorState::Running,
            created_ms: 0,
            ended_ms: 0,
        }
    }

    fn change(add: Option<u64>, remove: Option<u64>) -> OperatorRow {
        let member = |id| (ReplicaId(id), NodeId(id));
        operator(Task::Change { add: add.map(member), remove: remove.map(member) })
    }

    fn view(me: u64, voters: &[&[u64]], learners: &[u64], lag: Option<u64>) -> MembershipView {
        let voters: Vec<_> = voters.iter().map(|voters| set(voters)).collect();
        let responsive = voters.iter().flatten().copied().chain(set(learners)).collect();
        MembershipView { me: ReplicaId(me), voters, learners: set(learners), is_committed: true, lag, responsive }
    }

    #[test]
    fn move_adds_learner_then_changes_voters() {
        let operator = change(Some(9), Some(1));
        let next = |view: MembershipView| next_step(&operator, HERE, &view);
        assert_eq!(next(view(2, &[&[1, 2, 3]], &[], None)), OperatorStep::AddLearner(NEW));
        assert!(
            matches!(next(view(2, &[&[1, 2, 3]], &[9], None)), OperatorStep::Wait(_)),
            "the learner has not responded yet"
        );
        assert!(matches!(next(view(2, &[&[1, 2, 3]], &[9], Some(LAG_MAX + 1))), OperatorStep::Wait(_)), "it is behind");
        assert_eq!(next(view(2, &[&[1, 2, 3]], &[9], Some(LAG_MAX))), OperatorStep::ChangeVoters(set(&[2, 3, 9])));
        assert_eq!(next(view(1, &[&[1, 2, 3]], &[9], Some(0))), OperatorStep::StepDown, "the leader is being removed");
        assert_eq!(next(view(2, &[&[1, 2, 3], &[2, 3, 9]], &[], Some(0))), OperatorStep::ChangeVoters(set(&[2, 3, 9])));
        assert_eq!(next(view(2, &[&[2, 3, 9]], &[], Some(0))), OperatorStep::End(OperatorResult::Done));
        let uncommitted = MembershipView { is_committed: false, ..view(2, &[&[2, 3, 9]], &[], Some(0)) };
        assert!(
            matches!(next(uncommitted), OperatorStep::Wait(_)),
            "nothing is erased before the new voters are committed"
        );
    }

    #[test]
    fn sole_voter_adds_another_before_leaving() {
        let operator = change(Some(9), Some(1));
        let next = |view: MembershipView| next_step(&operator, HERE, &view);
        assert_eq!(next(view(1, &[&[1]], &[9], Some(0))), OperatorStep::ChangeVoters(set(&[1, 9])));
        assert_eq!(next(view(1, &[&[1, 9]], &[], Some(0))), OperatorStep::StepDown);
        assert_eq!(next(view(9, &[&[1, 9]], &[], Some(0))), OperatorStep::ChangeVoters(set(&[9])));
        let alone = next_step(&change(None, Some(1)), HERE, &view(1, &[&[1]], &[], None));
        assert!(matches!(alone, OperatorStep::End(OperatorResult::Failed(_))), "{alone:?}");
    }

    #[test]
    fn cancelled_change_rolls_back_until_voters_have_changed() {
        let operator = OperatorRow { state: OperatorState::Cancelling, ..change(Some(9), Some(1)) };
        let next = |view: MembershipView| next_step(&operator, HERE, &view);
        assert_eq!(next(view(2, &[&[1, 2, 3]], &[], None)), OperatorStep::End(OperatorResult::Cancelled));
        assert_eq!(next(view(2, &[&[1, 2, 3]], &[9], None)), OperatorStep::RemoveLearner(NEW));
        assert_eq!(
            next(view(2, &[&[1, 2, 3], &[2, 3, 9]], &[], None)),
            OperatorStep::ChangeVoters(set(&[2, 3, 9])),
            "too late"
        );
        assert_eq!(next(view(2, &[&[2, 3, 9]], &[], None)), OperatorStep::End(OperatorResult::Done));
        assert_eq!(next(view(1, &[&[1, 9]], &[], None)), OperatorStep::ChangeVoters(set(&[1])));
        assert_eq!(next(view(9, &[&[1, 9]], &[], None)), OperatorStep::StepDown);
    }

    /// A joint configuration needs both majorities, so it is not entered with unresponsive voters.
    #[test]
    fn voters_change_only_if_new_replica_and_new_majority_respond() {
        let operator = change(Some(9), Some(1));
        let caught_up = || view(2, &[&[1, 2, 3]], &[9], Some(0));
        let next = |responsive: &[u64]| {
            next_step(&operator, HERE, &MembershipView { responsive: set(responsive), ..caught_up() })
        };
        assert_eq!(next(&[1, 2, 9]), OperatorStep::ChangeVoters(set(&[2, 3, 9])));
        assert!(matches!(next(&[1, 2, 3]), OperatorStep::Wait(_)), "it had caught up, and died");
        let dead = OperatorRow { state: OperatorState::Cancelling, ..change(Some(9), Some(1)) };
        let undo = |responsive: &[u64]| {
            next_step(&dead, HERE, &MembershipView { responsive: set(responsive), ..view(1, &[&[1, 9]], &[], None) })
        };
        assert_eq!(undo(&[1]), OperatorStep::ChangeVoters(set(&[1])));
        let shrink = |responsive: &[u64]| {
            next_step(
                &change(None, Some(1)),
                HERE,
                &MembershipView { responsive: set(responsive), ..view(2, &[&[1, 2, 3]], &[], None) },
            )
        };
        assert!(matches!(shrink(&[1, 2]), OperatorStep::Wait(_)), "the two that are left need each other");
        assert_eq!(shrink(&[2, 3]), OperatorStep::ChangeVoters(set(&[2, 3])));
        // A joint configuration is completed regardless of who responds.
        let joint = MembershipView { responsive: set(&[2]), ..view(2, &[&[1, 2, 3], &[2, 3, 9]], &[], None) };
        assert_eq!(next_step(&operator, HERE, &joint), OperatorStep::ChangeVoters(set(&[2, 3, 9])));
    }

    /// The leader removes a learner left by an operator that has ended.
    #[test]
    fn learner_not_in_the_map_is_removed() {
        let in_map = set(&[1, 2, 3]);
        assert_eq!(cleanup_step(&view(1, &[&[1, 2, 3]], &[], None), &in_map), None);
        assert_eq!(cleanup_step(&view(1, &[&[1, 2, 3]], &[9], None), &in_map), Some(OperatorStep::RemoveLearner(NEW)));
        assert_eq!(cleanup_step(&view(1, &[&[1, 2, 3]], &[9], None), &set(&[1, 2, 3, 9])), None, "it is in the map");
        let uncommitted = MembershipView { is_committed: false, ..view(1, &[&[1, 2, 3]], &[9], None) };
        assert_eq!(cleanup_step(&uncommitted, &in_map), None);
        let joint = view(1, &[&[1, 2, 3], &[2, 3, 9]], &[], None);
        assert_eq!(cleanup_step(&joint, &in_map), Some(OperatorStep::ChangeVoters(set(&[2, 3, 9]))));
    }

    #[test]
    fn leader_operator_transfers_or_ends() {
        let lead = operator(Task::Lead(NodeId(2)));
        let at = |node| next_step(&lead, NodeId(node), &view(1, &[&[1, 2, 3]], &[], None));
        assert_eq!((at(2), at(1)), (OperatorStep::End(OperatorResult::Done), OperatorStep::TransferLeader(NodeId(2))));
        let cancelled = OperatorRow { state: OperatorState::Cancelling, ..lead.clone() };
        let step = next_step(&cancelled, NodeId(1), &view(1, &[&[1, 2, 3]], &[], None));
        assert_eq!(step, OperatorStep::End(OperatorResult::Cancelled));
    }

    /// A model of a group's membership, without a log. A step can be applied fully or halfway.
    #[derive(Clone, Debug, PartialEq, Eq)]
    struct Model {
        voters: Vec<BTreeSet<ReplicaId>>,
        learners: BTreeSet<ReplicaId>,
    }

    impl Model {
        fn take(&mut self, step: &OperatorStep, is_half: bool) {
            match step {
                OperatorStep::AddLearner(learner) => drop(self.learners.insert(*learner)),
                OperatorStep::RemoveLearner(learner) => drop(self.learners.remove(learner)),
                OperatorStep::ChangeVoters(target) => {
                    let last = self.voters.last().cloned().unwrap();
                    self.learners.retain(|learner| !target.contains(learner));
                    let is_plain = self.voters.len() == 1 && last != *target;
                    self.voters = if is_half && is_plain { vec![last, target.clone()] } else { vec![target.clone()] };
                }
                OperatorStep::StepDown
                | OperatorStep::TransferLeader(_)
                | OperatorStep::Wait(_)
                | OperatorStep::End(_) => {}
            }
        }
    }

    proptest! {
        /// With changing leaders, half-finished steps and cancellation, the operator ends in the old or the new
        /// membership, and no step changes more than one voter.
        #[test]
        fn every_operator_ends_under_any_leaders(
            replicas in 1..6_u64, has_add in any::<bool>(), has_remove in any::<bool>(),
            rounds in proptest::collection::vec((any::<Index>(), any::<bool>(), 0..12_u8), 60),
        ) {
            let before: BTreeSet<ReplicaId> = (1..=replicas).map(ReplicaId).collect();
            let add = has_add.then_some(9);
            let remove = has_remove.then_some(1);
            let mut operator = change(add, remove);
            let mut model = Model { voters: vec![before.clone()], learners: BTreeSet::new() };
            let mut ended = None;
            for (leader, is_half, dice) in rounds {
                if dice == 0 {
                    operator.state = OperatorState::Cancelling;
                }
                let voters: Vec<ReplicaId> = model.voters.iter().flatten().copied().collect();
                // Any voter may be the leader.
                let me = *leader.get(&voters);
                let lag = model.learners.contains(&NEW).then_some(0);
                let responsive = voters.iter().copied().chain(model.learners.iter().copied()).collect();
                let voters = model.voters.clone();
                let learners = model.learners.clone();
                let view = MembershipView { me, voters, learners, is_committed: true, lag, responsive };
                let step = next_step(&operator, HERE, &view);
                if let OperatorStep::End(ending) = &step {
                    ended = Some(ending.clone());
                    break;
                }
                if let (OperatorStep::ChangeVoters(target), [alone]) = (&step, model.voters.as_slice()) {
                    prop_assert!(target.difference(alone).count() <= 1 && alone.difference(target).count() <= 1);
                    prop_assert!(!target.is_empty());
                }
                model.take(&step, is_half);
            }
            let ended = ended.expect("sixty steps are enough for anything");
            prop_assert_eq!(model.voters.len(), 1, "a joint configuration is finished");
            let voters = &model.voters[0];
            let mut after = before.clone();
            after.extend(add.map(ReplicaId));
            after.retain(|voter| Some(voter.0) != remove);
            match ended {
                OperatorResult::Done => prop_assert_eq!(voters, &after),
                OperatorResult::Cancelled => prop_assert_eq!(voters, &before),
                OperatorResult::Failed(_) => prop_assert!(replicas == 1 && add.is_none() && remove.is_some()),
            }
            prop_assert!(model.learners.is_empty());
        }
    }

    const SHARD: ShardId = ShardId(1);
    const NODES: u64 = 6;

    /// The safety checks on deciding and executing a step. A test shows that each one is necessary.
    #[derive(Clone, Copy, Debug)]
    struct Guards {
        /// The operator is read from the metadata group, not from a cached map.
        is_map_fresh: bool,
        /// A majority has confirmed the leader after the map was read.
        is_leader_confirmed: bool,
        /// A step is not executed if the membership changed since it was decided.
        is_membership_compared: bool,
    }

    const GUARDED: Guards = Guards { is_map_fresh: true, is_leader_confirmed: true, is_membership_compared: true };

    /// A replica that leads or believes it does.
    struct Leader {
        me: ReplicaId,
        term: u64,
        /// The group as it was when this leader was deposed; `None` = it still leads.
        stale_view: Option<(Model, u64)>,
        /// One step at a time.
        step: Stage,
    }

    /// A leader's progress on its current step.
    enum Stage {
        Idle,
        /// It has read the operator and the map's replicas.
        Informed(Option<OperatorRow>, BTreeSet<ReplicaId>),
        /// It has decided on a step, under this membership version.
        Decided(OperatorStep, Option<OperatorId>, u64),
    }

    /// Six nodes and one shard on three of them. The map uses the real planner, and the group the real steps.
    struct Simulation {
        guards: Guards,
        map: ClusterMap,
        /// All earlier maps.
        old_maps: Vec<ClusterMap>,
        group: Model,
        /// Grows with every change of the membership.
        version: u64,
        /// Every replica ever created, and its node.
        nodes_by_replica: BTreeMap<ReplicaId, NodeId>,
        leaders: Vec<Leader>,
        /// Operator results that have not reached the metadata group yet.
        late: Vec<MetadataCommand>,
        /// Steps that timed out but may still take effect, with their term and membership version.
        timed_out: Vec<(OperatorStep, u64, u64)>,
    }

    /// One simulation event.
    #[derive(Clone, Debug)]
    enum Event {
        /// An administrator requests a move or a leader transfer.
        Request { from: u64, to: u64, is_lead: bool },
        /// An administrator cancels the operator.
        Cancel,
        /// Another voter becomes leader. The previous leader may not notice.
        Elect(Index),
        /// A current or deposed leader advances its step: it reads the map, decides with only some replicas responding,
        /// or executes. It may crash before or during the step, or before its report arrives.
        Drive { leader: Index, map: Index, responsive: u64, fault: u8 },
        /// A delayed report arrives, and a timed-out step takes effect.
        Deliver(Index),
    }

    fn event() -> impl Strategy<Value = Event> {
        let drive = (any::<Index>(), any::<Index>(), any::<u64>(), 0..8_u8);
        prop_oneof![
            2 => (1..=NODES, 1..=NODES, 0..4_u8).prop_map(|(from, to, lead)|
                Event::Request { from, to, is_lead: lead == 0 }),
            1 => Just(Event::Cancel),
            2 => any::<Index>().prop_map(Event::Elect),
            20 => drive.prop_map(|(leader, map, responsive, fault)| Event::Drive { leader, map, responsive, fault }),
            2 => any::<Index>().prop_map(Event::Deliver),
        ]
    }

    impl Simulation {
        fn new(guards: Guards) -> Self {
            let address = |id: u64, port: u16| format!("node-{id}:{port}");
            let node = |id| NodeRow::of_this_build(NodeId(id), address(id, 1), address(id, 2), String::new(), 0);
            let spec = KeyspaceSpec {
                sharding: Some(Sharding::Hash),
                shards: Some(1),
                replicas: Some(3),
                ..KeyspaceSpec::default()
            };
            let bootstrap = BootstrapConfig {
                nodes: (1..=NODES).map(node).collect(),
                keyspaces: vec![("orders".to_owned(), spec)],
            };
            let mut map = ClusterMap::default();
            plan_bootstrap(&bootstrap, 0).unwrap().edits.into_iter().for_each(|edit| map.apply(edit));
            let nodes_by_replica: BTreeMap<ReplicaId, NodeId> =
                map.shards[&SHARD].initial_members.iter().copied().collect();
            let group = Model { voters: vec![nodes_by_replica.keys().copied().collect()], learners: BTreeSet::new() };
            let first =
                Leader { me: *nodes_by_replica.keys().next().unwrap(), term: 1, stale_view: None, step: Stage::Idle };
            let leaders = vec![first];
            let old_maps = Vec::new();
            let late = Vec::new();
            let timed_out = Vec::new();
            let mut sim =
                Simulation { guards, map, old_maps, group, version: 0, nodes_by_replica, leaders, late, timed_out };
            sim.change(&MetadataCommand::ShardsReady { shards: vec![SHARD] });
            sim
        }

        fn change(&mut self, command: &MetadataCommand) -> Option<OperatorId> {
            let plan = plan(&self.map, command, 0, &BTreeSet::new()).ok()?;
            self.old_maps.push(self.map.clone());
            plan.edits.into_iter().for_each(|edit| self.map.apply(edit));
            plan.operator
        }

        fn request(&mut self, spec: OperatorSpec) {
            let cause = "a test asks for it".to_owned();
            let command = MetadataCommand::Operate { shard: SHARD, spec, origin: Origin::User, cause };
            let Some(operator) = self.change(&command) else { return };
            if let Some((replica, node)) = self.map.operators[&operator].task.added() {
                assert_eq!(self.nodes_by_replica.insert(replica, node), None, "no id is given twice");
            }
        }

        fn term(&self) -> u64 {
            self.leaders.last().map_or(0, |leader| leader.term)
        }

        fn elect(&mut self, chosen: Index) {
            let voters: Vec<ReplicaId> = self.group.voters.iter().flatten().copied().collect();
            let me = *chosen.get(&voters);
            let term = self.term() + 1;
            for former in self.leaders.iter_mut().filter(|leader| leader.stale_view.is_none()) {
                former.stale_view = Some((self.group.clone(), self.version));
            }
            self.leaders.retain(|leader| leader.me != me);
            self.leaders.push(Leader { me, term, stale_view: None, step: Stage::Idle });
        }

        /// Advances a leader's step by one stage.
        fn drive(&mut self, leader: usize, map: Option<Index>, responsive: impl Fn(ReplicaId) -> bool, fault: u8) {
            let current = self.term();
            let guards = self.guards;
            let Leader { me, term, stale_view, step } = &mut self.leaders[leader];
            let me = *me;
            let is_current = *term == current;
            match std::mem::replace(step, Stage::Idle) {
                Stage::Idle => {
                    let is_old = |_: &Index| !guards.is_map_fresh && !self.old_maps.is_empty();
                    let map = map.filter(is_old).map_or(&self.map, |map| map.get(&self.old_maps));
                    let in_map = map.replicas_of(SHARD).iter().map(|row| row.replica).collect();
                    *step = Stage::Informed(map.operator_of(SHARD).cloned(), in_map);
                }
                Stage::Informed(operator, in_map) => {
                    if guards.is_leader_confirmed && !is_current {
                        return;
                    }
                    let (group, version) = stale_view.clone().unwrap_or_else(|| (self.group.clone(), self.version));
                    let added =
                        operator.as_ref().and_then(|operator| operator.task.added()).map(|(replica, _)| replica);
                    let lag = added.filter(|added| group.learners.contains(added)).map(|_| 0);
                    let responsive = self
                        .nodes_by_replica
                        .keys()
                        .copied()
                        .filter(|replica| *replica == me || responsive(*replica))
                        .collect();
                    let view = MembershipView {
                        me,
                        voters: group.voters,
                        learners: group.learners,
                        is_committed: true,
                        lag,
                        responsive,
                    };
                    let next = match &operator {
                        Some(operator) => Some(next_step(operator, self.nodes_by_replica[&me], &view)),
                        None => cleanup_step(&view, &in_map),
                    };
                    if let Some(next) = next {
                        *step = Stage::Decided(next, operator.map(|operator| operator.id), version);
                    }
                }
                Stage::Decided(OperatorStep::End(ending), Some(operator), _) => {
                    let report = MetadataCommand::OperatorEnded { operator, result: ending };
                    match fault {
                        0 => self.late.push(report),
                        _ => drop(self.change(&report)),
                    }
                }
                Stage::Decided(_, _, _) if fault == 1 => {}
                Stage::Decided(next, _, version) if fault == 3 => {
                    let term = *term;
                    self.timed_out.push((next, term, version));
                }
                Stage::Decided(next, _, version) => {
                    let term = *term;
                    self.take(&next, (term, version), fault == 2);
                }
            }
        }

        /// Applies a step if it was decided under the current term and membership. A deposed leader's entries never
        /// commit.
        fn take(&mut self, step: &OperatorStep, (term, version): (u64, u64), is_half: bool) {
            if term == self.term() && (version == self.version || !self.guards.is_membership_compared) {
                let before = self.group.clone();
                self.group.take(step, is_half);
                self.version += u64::from(before != self.group);
            }
        }

        fn apply_event(&mut self, event: Event) {
            match event {
                Event::Request { to, is_lead: true, .. } => self.request(OperatorSpec::Lead(NodeId(to))),
                Event::Request { from, to, .. } => {
                    self.request(OperatorSpec::Move { from: NodeId(from), to: NodeId(to) })
                }
                Event::Cancel => {
                    let open = self.map.operator_of(SHARD).map(|operator| operator.id);
                    open.and_then(|operator| self.change(&MetadataCommand::CancelOperator { operator }));
                }
                Event::Elect(chosen) => self.elect(chosen),
                Event::Drive { leader, map, responsive, fault } => {
                    let leader = leader.index(self.leaders.len());
                    self.drive(leader, Some(map), |replica| responsive >> (replica.0 % 64) & 1 == 1, fault);
                }
                Event::Deliver(late) => {
                    if !self.late.is_empty() {
                        let report = self.late.remove(late.index(self.late.len()));
                        self.change(&report);
                    }
                    if !self.timed_out.is_empty() {
                        let (step, term, version) = self.timed_out.remove(late.index(self.timed_out.len()));
                        self.take(&step, (term, version), false);
                    }
                }
            }
        }

        /// Every voter must be in the map at all times, or its node would erase it.
        fn is_safe(&self) -> bool {
            let in_map = self.map.replicas_of(SHARD);
            self.group.voters.iter().flatten().all(|voter| in_map.iter().any(|row| row.replica == *voter))
        }

        /// Runs without faults, with the leader changing between steps.
        fn run_to_completion(&mut self, elected: &[Index]) {
            for chosen in elected {
                self.elect(*chosen);
                for _ in 0..3 {
                    self.drive(self.leaders.len() - 1, None, |_| true, 7);
                }
            }
            for report in std::mem::take(&mut self.late) {
                self.change(&report);
            }
        }
    }

    fn scenario() -> impl Strategy<Value = (Vec<Event>, Vec<Index>)> {
        (proptest::collection::vec(event(), 1..240), proptest::collection::vec(any::<Index>(), 80))
    }

    proptest! {
        /// Operators are requested and cancelled. Leaders crash in any step, continue after being deposed, reach only
        /// some replicas and report late. Every voter is always in the map, and in the end the voters equal the map's
        /// replicas.
        #[test]
        fn voters_converge_to_the_map_under_any_faults((events, elected) in scenario()) {
            let mut sim = Simulation::new(GUARDED);
            for event in events {
                sim.apply_event(event.clone());
                prop_assert!(sim.is_safe(), "{:?}: {:?} vote", event, sim.group);
            }
            sim.run_to_completion(&elected);
            prop_assert!(sim.map.operator_of(SHARD).is_none(), "{:?}", sim.map.operators);
            let replicas = sim.map.replicas_of(SHARD);
            prop_assert!(replicas.iter().all(|row| row.state == ReplicaState::Member) && replicas.len() == 3);
            let in_map: BTreeSet<ReplicaId> = replicas.iter().map(|row| row.replica).collect();
            prop_assert_eq!(&sim.group.voters, &vec![in_map]);
            prop_assert!(sim.group.learners.is_empty());
            let nodes: BTreeSet<NodeId> = replicas.iter().map(|row| row.node).collect();
            prop_assert_eq!(nodes.len(), 3, "each on a node of its own");
        }
    }

    /// Without any one guard, the same scenarios violate safety.
    #[test]
    fn each_guard_is_necessary_for_safety() {
        for guards in [
            Guards { is_map_fresh: false, ..GUARDED },
            Guards { is_leader_confirmed: false, ..GUARDED },
            Guards { is_membership_compared: false, ..GUARDED },
        ] {
            let mut runner = TestRunner::new_with_rng(
                proptest::test_runner::Config {
                    cases: 65_536,
                    failure_persistence: None,
                    max_shrink_iters: 0,
                    ..<_>::default()
                },
                proptest::test_runner::TestRng::deterministic_rng(proptest::test_runner::RngAlgorithm::ChaCha),
            );
            let result = runner.run(&scenario(), |(events, _)| {
                let mut sim = Simulation::new(guards);
                for event in events {
                    sim.apply_event(event);
                    prop_assert!(sim.is_safe());
                }
                Ok(())
            });
            assert!(result.is_err(), "{guards:?} caused no violation in 65,536 scenarios");
        }
    }
}
