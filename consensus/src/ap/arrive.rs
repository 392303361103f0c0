//! Coming and going: the replicas of a leaderless shard change, and no write is lost.
//!
//! ```text
//!   the map names a newcomer ─▶ everybody sends it what is written from now on, and one after the other what there is
//!      newcomer: would you turn? ─▶ who must would ─▶ turn! ─▶ it covers what they covered then ─▶ done, says the map
//!
//!   one goes, and nobody comes ─▶ it coordinates no more ─▶ all others cover what it covers ─▶ done, says the map
//! ```
//!
//! Whoever has turned asks those to be as well (see [`Sets`]), and who goes coordinates nothing from then on.
//!
//! **Invariant.** Before a replica goes, another one covers everything that it ever acknowledged (rule M1); unless its
//! node was given up, and then what a quorum had acknowledged is there all the same.
//!
//! **Deliberately absent.** Who should come and go: the metadata. What is sent: `together`.

use super::{
    message::{Turn, decode_vector, encode_vector},
    replica::LeaderlessReplica,
    sets::Sets,
};
use crate::{
    groups::report,
    message::MessageKind,
    metadata::{ClusterMap, Ending, NodeState, OperatorRow, OperatorState, Origin, Standing, Study, Task},
    transport::Lane,
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{NodeId, ReplicaId, VersionVector};
use kvorum_storage::{
    merging::{ApRecord, DurableMarks},
    planted,
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// How long a question may take, and how long a replica waits for the map that it is about.
const PATIENCE: Duration = Duration::from_secs(3);

/// How long the last writes may take to come before a step is given up, to be tried again.
const LAST_PATIENCE: Duration = Duration::from_secs(10);
const LAST_PACE: Duration = Duration::from_millis(25);

/// Keys that a newcomer may still be owed when it is called ready: they come while the others turn.
const OWED_MAX: u64 = 1_000;

/// How long a newcomer listens to one who has fallen silent before it hears another.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// How far the change in which a replica takes part has come.
#[derive(Default)]
pub(super) struct Arrival {
    /// Whether a newcomer has everything that it is asked for.
    is_ready: AtomicBool,
    /// Held while a step is taken.
    step: tokio::sync::Mutex<()>,
    waits_for: Mutex<Option<String>>,
    /// Who tells a newcomer what there is, and when it was heard last: what three told at once would come three times.
    teller: Mutex<Option<(ReplicaId, Instant)>>,
}

impl Arrival {
    /// Whether a newcomer hears that one now.
    pub(super) fn listen_to(&self, replica: ReplicaId) -> Result<(), String> {
        let (mut teller, now) = (self.teller.lock(), Instant::now());
        match *teller {
            Some((other, heard)) if other != replica && now.duration_since(heard) < SILENCE_MAX => {
                Err(format!("replica {other} is telling it what there is: later"))
            }
            _ => {
                *teller = Some((replica, now));
                Ok(())
            }
        }
    }

    /// Something came from that one. If it is the one that is listened to, it may go on, or has told everything.
    pub(super) fn hears(&self, replica: ReplicaId, is_over: bool) {
        let mut teller = self.teller.lock();
        if teller.is_some_and(|(telling, _)| telling == replica) {
            *teller = (!is_over).then(|| (replica, Instant::now()));
        }
    }
}

/// What a replica does in a change.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    /// Others do it.
    None,
    /// It comes.
    Arrive,
    /// It goes, and nobody comes.
    Depart,
    /// It says that the change is over.
    End(Ending),
}

/// What is known of a change.
struct Change<'a> {
    operator: &'a OperatorRow,
    /// The first replica that is in, stays, and lives: it speaks for the others.
    speaker: Option<ReplicaId>,
    /// Whether whoever goes is waited for no more.
    is_given_up: bool,
}

impl Change<'_> {
    fn part_of(&self, me: ReplicaId) -> Part {
        let end = |ending| if self.speaker == Some(me) { Part::End(ending) } else { Part::None };
        if self.operator.state == OperatorState::Cancelling {
            return end(Ending::Cancelled);
        }
        match self.operator.task {
            Task::Lead(_) => end(Ending::Failed("replicas of an ap shard have no leader".to_owned())),
            Task::Change { add: Some((comes, _)), .. } => {
                if comes == me {
                    Part::Arrive
                } else {
                    Part::None
                }
            }
            Task::Change { add: None, remove: Some(_) } if self.is_given_up => end(Ending::Done),
            Task::Change { add: None, remove: Some((goes, _)) } => {
                if goes == me {
                    Part::Depart
                } else {
                    Part::None
                }
            }
            Task::Change { add: None, remove: None } => end(Ending::Done),
        }
    }
}

impl LeaderlessReplica {
    /// What the change in which this copy has a part waits for.
    #[must_use]
    pub fn waits_for(&self) -> Option<String> {
        self.arrival.waits_for.lock().clone()
    }

    /// Whether this copy may answer for the shard: a newcomer once it has everything.
    pub fn is_ready(&self) -> bool {
        self.standing() != Standing::Joining || self.arrival.is_ready.load(Ordering::Acquire)
    }

    /// Whether this copy coordinates no more, because it goes.
    pub(super) fn has_left(&self) -> bool {
        self.standing() == Standing::Leaving && self.has_turned()
    }

    /// Takes the next step of the change of this shard, if it is this copy's.
    pub(crate) async fn take_part(&self, study: &Study, map: &ClusterMap) {
        self.give_up(map.operator_of(self.shard_id()).and_then(|operator| self.given_up(map, operator)));
        let Ok(_one_at_a_time) = self.arrival.step.try_lock() else { return };
        let taken = match map.operator_of(self.shard_id()) {
            Some(operator) => self.take_step(study, map, operator).await,
            None => Ok(()),
        };
        *self.arrival.waits_for.lock() = taken.err();
    }

    async fn take_step(&self, study: &Study, map: &ClusterMap, operator: &OperatorRow) -> Result<(), String> {
        let is_lost = |node: NodeId| self.shared.liveness.is_lost(node);
        let rows = map.replicas_of(self.shard_id());
        let speaks = rows.iter().find(|row| row.standing == Standing::Member && !is_lost(row.node));
        let goes = operator.task.removed();
        let is_given_up = self.given_up(map, operator).is_some();
        let speaker = speaks.or_else(|| rows.iter().find(|row| row.is_in())).map(|row| row.replica);
        let ending = match (Change { operator, speaker, is_given_up }).part_of(self.id) {
            Part::None => return Ok(()),
            Part::Arrive => {
                self.arrive(goes.map(|(replica, _)| replica).filter(|_| !is_given_up)).await?;
                Ending::Done
            }
            Part::Depart => {
                self.depart().await?;
                Ending::Done
            }
            Part::End(ending) => ending,
        };
        // An old copy of the map must not carry out what was cancelled.
        let fresh = study.fresh_map(PATIENCE).await?;
        match fresh.operator_of(self.shard_id()) {
            Some(newest) if newest == operator => report(study, operator, ending).await,
            _ => Ok(()),
        }
    }

    /// The replica that goes without having told what it has, because its node is lost for good.
    fn given_up(&self, map: &ClusterMap, operator: &OperatorRow) -> Option<ReplicaId> {
        let (replica, node) = operator.task.removed()?;
        let is_to_go = map.nodes.get(&node).is_none_or(|row| row.state == NodeState::Forgetting);
        let is_given_up = self.shared.liveness.is_lost(node) && (is_to_go || operator.origin == Origin::Repair);
        is_given_up.then_some(replica)
    }

    /// Has those who must turn, and waits until this copy covers what they covered then.
    async fn arrive(&self, goes: Option<ReplicaId>) -> Result<(), String> {
        let sets = Sets::of(&self.config(), self.id);
        let would = self.turn(&sets, false).await;
        let ready = can_go_on(&sets, goes, &would)?;
        let turned = self.turn(&sets, true).await;
        can_go_on(&sets, goes, &turned)?;
        let mut wanted = VersionVector::new();
        turned.values().flatten().for_each(|covered| wanted.join(covered));
        let (shard, replica) = (self.shard_id(), self.id);
        tracing::info!(%shard, %replica, turned = ready.len(), "is ready: the others ask it");
        self.cover(&wanted).await?;
        self.arrival.is_ready.store(true, Ordering::Release);
        Ok(())
    }

    /// Waits until this copy covers that: the others send it.
    async fn cover(&self, wanted: &VersionVector) -> Result<(), String> {
        let deadline = Instant::now() + LAST_PATIENCE;
        while !self.shard.vector().covers(wanted) && !planted!("bug-newcomer-too-early") {
            if Instant::now() >= deadline {
                return Err(format!(
                    "it covers {}, and the others covered {wanted}: it is sent the rest",
                    self.shard.vector()
                ));
            }
            sleep(LAST_PACE).await;
        }
        Ok(())
    }

    /// Asks everybody who is in whether they would turn, or to do so. Gives what each covers, or why not.
    async fn turn(&self, sets: &Sets, is_meant: bool) -> BTreeMap<ReplicaId, Result<VersionVector, String>> {
        let asked = Turn { epoch: sets.epoch, is_meant }.encode();
        let config = self.config();
        let others = config.replicas.iter().filter(|row| row.is_in() && row.replica != self.id);
        let answers = others.map(|row| {
            let answer = self.send(MessageKind::Turn, Lane::Control, row.seat(), asked.clone(), PATIENCE);
            async move {
                let answer = answer.await.map_err(|error| error.to_string());
                (row.replica, answer.and_then(|answer| decode_vector(answer).map_err(|error| error.to_string())))
            }
        });
        join_all(answers).await.into_iter().collect()
    }

    /// Coordinates nothing any more, and waits until all others cover what this copy covers.
    async fn depart(&self) -> Result<(), String> {
        self.turn_here(self.config().settings.epoch).await?;
        let (own, others) = (self.shard.vector(), self.others());
        for (replica, node) in others {
            let theirs = self.compare((replica, node), &own).await;
            if !theirs.map_err(|why| format!("node {node} must have everything first: {why}"))?.covers(&own) {
                return Err(format!("replica {replica} on node {node} is sent what it lacks"));
            }
        }
        Ok(())
    }

    /// Answers a newcomer.
    pub(super) async fn answer_turn(&self, from: ReplicaId, payload: Bytes) -> Result<Bytes, String> {
        let Turn { epoch, is_meant } = Turn::decode(payload).map_err(|error| error.to_string())?;
        self.hear_of(epoch, PATIENCE / 2).await;
        let known = self.config().settings.epoch;
        if known != epoch {
            return Err(format!("replica {} is in epoch {known}, and this is about {epoch}", self.id));
        }
        let debt = self.shard.state().hints.get(&from).copied().unwrap_or_default();
        if debt.needs_full_repair || debt.keys > OWED_MAX {
            return Err(format!("replica {} on node {} still sends what it has", self.id, self.shared.me()));
        }
        if !self.is_whole() {
            return Err(format!("replica {} is told what it lost", self.id));
        }
        if is_meant {
            self.turn_here(epoch).await?;
        }
        Ok(encode_vector(&self.shard.vector()))
    }

    /// From now on this copy says in each answer that those to be are asked, too. Durable, and merged.
    async fn turn_here(&self, epoch: u64) -> Result<(), String> {
        self.bind(DurableMarks { joint_epoch: epoch, ..DurableMarks::default() }).await
    }

    /// Binds this copy to something. No write is on its way to the own log meanwhile: those that come afterwards know
    /// of it, and those that were before are covered once this returns.
    pub(super) async fn bind(&self, marks: DurableMarks) -> Result<(), String> {
        let mut joined = self.shard.marks();
        joined.join(marks);
        if joined == self.shard.marks() {
            // It may have been merged before it is durable.
            return self.log.sync().await.map_err(|error| error.to_string());
        }
        let _quiet =
            self.rounds.acquire_many(super::replica::ROUNDS_MAX as u32).await.map_err(|error| error.to_string())?;
        let merge = ApRecord { marks, ..ApRecord::default() };
        let bytes = merge.encode();
        self.keep(merge, bytes).await.map_err(|error| error.to_string())?;
        self.log.sync().await.map_err(|error| error.to_string())
    }
}

/// Whether enough are ready for a newcomer: a majority of those that are in, and who goes, unless it was given up.
fn can_go_on(
    sets: &Sets,
    goes: Option<ReplicaId>,
    answers: &BTreeMap<ReplicaId, Result<VersionVector, String>>,
) -> Result<BTreeSet<ReplicaId>, String> {
    let ready: BTreeSet<ReplicaId> =
        answers.iter().filter(|(_, answer)| answer.is_ok()).map(|(replica, _)| *replica).collect();
    let why_not = |replica: &ReplicaId| answers.get(replica).and_then(|answer| answer.as_ref().err());
    if let Some(goes) = goes.filter(|goes| !ready.contains(goes)) {
        let why = why_not(&goes).map_or("no answer", String::as_str);
        return Err(format!("replica {goes}, which goes, has not told everything: {why}"));
    }
    if !sets.is_majority_before(&ready) {
        let why: Vec<&str> = answers.values().filter_map(|answer| answer.as_ref().err()).map(String::as_str).collect();
        return Err(format!("a majority has not told it everything yet: {}", why.join("; ")));
    }
    Ok(ready)
}

#[cfg(test)]
mod tests {
    use super::{super::sets::tests::sets, *};
    use kvorum_api::{OperatorId, ShardId};

    const ME: ReplicaId = ReplicaId(4);

    fn part(task: Task, state: OperatorState, speaker: u64, is_given_up: bool) -> Part {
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
        Change { operator: &operator, speaker: Some(ReplicaId(speaker)), is_given_up }.part_of(ME)
    }

    #[test]
    fn whoever_comes_or_goes_does_it_and_one_speaks_for_the_others() {
        let seat = |replica: u64| Some((ReplicaId(replica), NodeId(replica)));
        let (mine, other) = (seat(4), seat(1));
        let running = || OperatorState::Running;
        assert_eq!(part(Task::Change { add: mine, remove: other }, running(), 2, false), Part::Arrive);
        assert_eq!(part(Task::Change { add: other, remove: mine }, running(), 4, false), Part::None);
        assert_eq!(part(Task::Change { add: None, remove: mine }, running(), 2, false), Part::Depart);
        assert_eq!(part(Task::Change { add: None, remove: other }, running(), 4, false), Part::None);
        assert_eq!(part(Task::Change { add: None, remove: other }, running(), 4, true), Part::End(Ending::Done));
        assert_eq!(part(Task::Change { add: None, remove: other }, running(), 2, true), Part::None);
        let cancelling = || OperatorState::Cancelling;
        assert_eq!(part(Task::Change { add: mine, remove: other }, cancelling(), 2, false), Part::None);
        assert_eq!(
            part(Task::Change { add: other, remove: mine }, cancelling(), 4, false),
            Part::End(Ending::Cancelled)
        );
        assert!(matches!(part(Task::Lead(NodeId(1)), running(), 4, false), Part::End(Ending::Failed(_))));
    }

    #[test]
    fn a_newcomer_needs_a_majority_and_whoever_goes() {
        let moving = sets(2, &[1, 2, 3], &[2, 3, 4]);
        let answers = |ready: &[u64]| {
            let answer =
                |replica| if ready.contains(&replica) { Ok(VersionVector::new()) } else { Err("silent".to_owned()) };
            (1..=3).map(|replica| (ReplicaId(replica), answer(replica))).collect::<BTreeMap<_, _>>()
        };
        let can = |goes: Option<u64>, ready: &[u64]| can_go_on(&moving, goes.map(ReplicaId), &answers(ready)).is_ok();
        assert!(can(Some(1), &[1, 2]) && can(None, &[2, 3]));
        assert!(!can(Some(1), &[2, 3]), "what only it has would be lost");
        assert!(!can(Some(1), &[1]) && !can(None, &[2]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_newcomer_listens_to_one_at_a_time() {
        let arrival = Arrival::default();
        assert!(arrival.listen_to(ReplicaId(1)).is_ok() && arrival.listen_to(ReplicaId(1)).is_ok());
        assert!(arrival.listen_to(ReplicaId(2)).is_err());
        arrival.hears(ReplicaId(2), true);
        assert!(arrival.listen_to(ReplicaId(2)).is_err());
        arrival.hears(ReplicaId(1), true);
        assert!(arrival.listen_to(ReplicaId(2)).is_ok());
        tokio::time::advance(SILENCE_MAX / 2).await;
        arrival.hears(ReplicaId(2), false);
        tokio::time::advance(SILENCE_MAX / 2).await;
        assert!(arrival.listen_to(ReplicaId(1)).is_err());
        tokio::time::advance(SILENCE_MAX).await;
        assert!(arrival.listen_to(ReplicaId(1)).is_ok(), "whoever falls silent holds up nobody");
    }
}
