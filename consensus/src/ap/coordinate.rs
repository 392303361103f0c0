//! Writes: stamped here, sent to all, answered when enough have them.
//!
//! ```text
//!   callers ──▶ queue ──together──▶ round { versions, dots } ─┬─▶ own log ──────────▶ ┐
//!        ▲                                                    └─▶ every other replica ┼─▶ tally ─▶ callers, one by one
//!        └── beaten by something newer? once more, above it    silent or lost? ─▶ its keys are owed
//! ```
//!
//! **Beaten.** The clocks of two nodes may differ by what is allowed, and so a write may get a lower stamp than one
//! that its caller has seen acknowledged. A quorum of the one and a quorum of the other share a replica, which says
//! so; the write is then made again above it, before anybody is told. Once is enough: what is newer than that came at
//! the same time.
//!
//! **Changes.** Who has a write counts only if it knows the same replicas (its epoch). Whoever knows newer ones says
//! so; the round is then counted once more, with the newer map.
//!
//! **Invariant.** A write that was refused before its round began has no effect and never will. One that was sent is
//! never taken back: whoever has missed it is owed it, whatever the caller was told.

use super::{
    caller::{Caller, Planned},
    log::{Appended, Merged},
    message::{Stored, Word},
    queue::{Answers, Asked, Joined, Wanted},
    replica::LeaderlessReplica,
    sets::Sets,
    tally::{Standing, Tally},
};
use crate::{
    gather::Gather,
    message::{CallError, MessageKind, Outgoing},
    peers::TRACE,
    replicator::RequestContext,
    transport::Lane,
};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use kvorum_api::{Actor, Dot, Effect, MergeRule, NodeId, Refused, ReplicaId, StartCount, Version, WriteError};
use kvorum_storage::{
    Condition, Entry, Operation, StorageError, WriteCommand,
    merging::{ApRecord, ApWrite},
    planted,
};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::{sync::OwnedSemaphorePermit, time::timeout};

/// A replica that has not answered within this is owed the write.
const STORE_PATIENCE: Duration = Duration::from_secs(2);

/// What is heard of a round.
enum Heard {
    Own(Merged),
    Other(ReplicaId, Result<Stored, String>),
}

/// How often a round is counted while the replicas change.
const COUNTS_MAX: usize = 3;

/// A round on its way.
struct Round {
    /// Its place in the own log.
    index: u64,
    /// The number of its first dot.
    first: u64,
    /// The record.
    bytes: Bytes,
    writes: Arc<Vec<(Bytes, Version)>>,
    callers: Vec<Caller>,
}

impl LeaderlessReplica {
    /// Decides writes for one caller.
    pub(super) async fn coordinate(&self, commands: Vec<WriteCommand>, context: RequestContext) -> Answers {
        if let Err(error) = self.may_coordinate(&context) {
            return vec![Err(error); commands.len()];
        }
        // What is stamped from now on is above it (rule T1); if it cannot be, the write would lose to what its caller
        // has seen.
        if let Err(ahead_ms) = self.shared.hlc.observe(context.stamp) {
            let max_ms = self.shared.timing.clock_offset_max.as_millis() as u64;
            return vec![Err(Refused::StampAhead { ahead_ms, max_ms }.into()); commands.len()];
        }
        // Also while the clock may not go on, because how far it is has not been noted yet.
        self.issued.observe(context.stamp);
        let wanted = Wanted { commands, ack: context.ack, trace: context.trace.into(), is_again: false };
        self.in_turn(wanted, context.timeout).await
    }

    async fn in_turn(&self, wanted: Wanted, deadline: Duration) -> Answers {
        let (count, shard) = (wanted.commands.len(), self.shard_id());
        let refuse = |error: WriteError| vec![Err(error); count];
        let Joined { ticket, answered, is_first } = match self.queue.join(wanted) {
            Ok(joined) => joined,
            Err(refused) => return refuse(refused.into()),
        };
        if is_first && let Some(me) = self.me.upgrade() {
            self.shared.tasks.spawn(me.serve());
        }
        match timeout(deadline, answered).await {
            Ok(Ok(answers)) => answers,
            Ok(Err(_)) => refuse(self.after_the_end(Effect::Unknown)),
            Err(_) => {
                let effect = if self.queue.withdraw(ticket) { Effect::None } else { Effect::Unknown };
                refuse(WriteError::DeadlineExceeded { shard, deadline, effect })
            }
        }
    }

    fn after_the_end(&self, effect: Effect) -> WriteError {
        match self.shared.health.causes().poisoned {
            Some(why) => WriteError::Poisoned { why, effect },
            None => {
                let why = self.ended().unwrap_or("the node is stopping").to_owned();
                WriteError::Stopped { shard: self.shard_id(), why, effect }
            }
        }
    }

    /// This copy comes or goes, and others coordinate.
    fn elsewhere(&self) -> WriteError {
        let why = "its replica on this node is being moved: ask another node".to_owned();
        WriteError::Stopped { shard: self.shard_id(), why, effect: Effect::None }
    }

    /// What can be known before anything is written.
    fn may_coordinate(&self, context: &RequestContext) -> Result<(), WriteError> {
        if self.ended().is_some() {
            return Err(self.after_the_end(Effect::None));
        }
        if !self.shared.health.is_clear() {
            let causes = self.shared.health.causes();
            if let Some(why) = causes.poisoned {
                return Err(WriteError::Poisoned { why, effect: Effect::None });
            }
            // Rule T4: what it stamps would win over, or lose to, what others write after it.
            if let Some(why) = causes.clock_suspect {
                return Err(WriteError::ClockSuspect { why });
            }
        }
        let (shard, config) = (self.shard_id(), self.config());
        if let Some(why) = self.shared.peers.doubt() {
            let why = format!("a peer doubts who this node is, ask another node: {why}");
            return Err(WriteError::Stopped { shard, why, effect: Effect::None });
        }
        if let Some(known) = context.epoch.filter(|known| *known < config.settings.epoch) {
            let why = format!("the asker knows epoch {known}");
            return Err(WriteError::StaleEpoch { shard, epoch: config.settings.epoch, why });
        }
        if self.has_left() || self.standing() == crate::metadata::Standing::Joining {
            return Err(self.elsewhere());
        }
        if !self.is_whole() {
            let why = "its replica on this node has begun anew and is told what it lost: ask another node".to_owned();
            return Err(WriteError::Stopped { shard, why, effect: Effect::None });
        }
        let others = self.others();
        let living =
            others.iter().filter(|(_, node)| !self.shared.liveness.is_lost(*node)).map(|(replica, _)| *replica);
        let living: BTreeSet<ReplicaId> = living.chain([self.id]).collect();
        let (ack, sets) = (context.ack, Sets::of(&config, self.id));
        let sets = sets.asked_for(ack);
        if !sets.are_enough(&living, |replicas| ack.needs(replicas), false) {
            let living = sets.count(&living);
            return Err(WriteError::TooFewReplicas { shard, ack, living, replicas: sets.len() });
        }
        Ok(())
    }

    /// Begins one round after the other until nobody waits. One task at a time does.
    async fn serve(self: Arc<Self>) {
        let mut gather = Gather::default();
        loop {
            while gather.waits(self.queue.length()) {
                tokio::task::yield_now().await;
            }
            let Ok(turn) = self.rounds.clone().acquire_owned().await else { return };
            let budget = self.shared.budget;
            let asked = self.queue.take(budget.proposal_commands_max, budget.proposal_bytes_max);
            if asked.is_empty() {
                return;
            }
            gather.went(asked.len());
            self.begin_round(asked, turn).await;
        }
    }

    /// Gives versions and dots, and has the own log take them: from here on the writes have happened.
    async fn begin_round(self: &Arc<Self>, asked: Vec<Asked>, turn: OwnedSemaphorePermit) {
        if self.has_left() {
            let refused =
                |asked: Asked| drop(asked.answer.send(vec![Err(self.elsewhere()); asked.wanted.commands.len()]));
            return asked.into_iter().for_each(refused);
        }
        let traces = asked.iter().map(|asked| asked.wanted.trace.clone());
        let trace = traces.into_iter().find(|trace| !trace.is_empty()).unwrap_or_default();
        let (rule, epoch) = (self.config().merging.rule, self.config().settings.epoch);
        let (merge, callers) = match rule {
            MergeRule::Lww => self.plan(asked),
            rule => self.plan_joined(rule, asked).await,
        };
        let merge = ApRecord { epoch, ..merge };
        let Some(last) = merge.writes.last().map(|write| write.entry.version.stamp) else {
            return callers.into_iter().for_each(|caller| caller.fail(|_| unreachable!("nothing was planned")));
        };
        let writes: Vec<_> = merge.writes.iter().map(|write| (write.key.clone(), write.entry.version)).collect();
        let bytes = merge.encode();
        let first = merge.first.map_or(0, |first| first.number);
        let is_joined = merge.writes.iter().any(|write| write.entry.rule != MergeRule::Lww);
        let ahead = is_joined.then(|| merge.writes.clone());
        match self.log.append(merge, bytes.clone()).await {
            Ok(appended) => {
                self.observe(last);
                ahead.into_iter().for_each(|writes| self.ahead.add(appended.index, writes));
                self.issued.give(writes.len());
                let round = Round { index: appended.index, first, bytes, writes: Arc::new(writes), callers };
                self.shared.tasks.spawn(TRACE.scope(trace, self.clone().converse(round, (appended, turn))));
            }
            // Neither the versions nor the dots were seen by anybody: the next round has them.
            Err(error) => {
                let error = self.not_taken(error);
                callers.into_iter().for_each(|caller| caller.fail(|_| error.clone()));
            }
        }
    }

    pub(super) fn not_taken(&self, error: StorageError) -> WriteError {
        match error {
            StorageError::DiskFull(why) => WriteError::DiskFull { why },
            StorageError::Stopped => self.after_the_end(Effect::None),
            error => WriteError::Poisoned { why: error.to_string(), effect: Effect::None },
        }
    }

    /// The name of the next write that is coordinated here.
    pub(super) fn next_dot(&self) -> Dot {
        let own = self.shared.actor;
        let start = if planted!("bug-dot-issued-twice") { StartCount(1) } else { own.start };
        Dot { actor: Actor { start, ..own }, number: self.issued.next_dot() }
    }

    /// The record of a round, and who waits for which write of it.
    fn plan(&self, asked: Vec<Asked>) -> (ApRecord, Vec<Caller>) {
        let (first, now_ms) = (self.next_dot(), self.shared.hlc.physical_ms());
        let (actor, is_full) = (first.actor, self.shared.health.causes().disk_full);
        let (mut stamp, mut writes) = (self.next_stamp(), Vec::<ApWrite>::new());
        let callers = asked.into_iter().map(|Asked { wanted, answer, .. }| {
            let planned = wanted.commands.into_iter().map(|command| {
                let ApWrite { key, entry } = self.write_of(command, now_ms, is_full.as_ref())?;
                let (place, version) = (writes.len() as u32, Version { stamp, actor });
                stamp = stamp.next();
                let number = first.number + u64::from(place);
                writes.push(ApWrite { key, entry: Entry { version, number, ..entry } });
                Ok(Planned { place, version, dot: number, number: None })
            });
            Caller { ack: wanted.ack, is_again: wanted.is_again, writes: planned.collect(), answer }
        });
        let callers = callers.collect();
        (ApRecord { first: Some(first), writes, ..ApRecord::default() }, callers)
    }

    /// The entry that a command asks for, without its version. What a leaderless shard cannot do, the door refuses; it
    /// is refused here as well.
    fn write_of(&self, command: WriteCommand, now_ms: u64, full: Option<&String>) -> Result<ApWrite, WriteError> {
        let refuse = |problem: &str| Refused::Malformed { field: "operations", problem: problem.to_owned() };
        let [operation] = <[Operation; 1]>::try_from(command.operations)
            .map_err(|_| refuse("an ap keyspace takes one operation at a time: send several writes"))?;
        let (key, value, expires_ms) = match operation {
            Operation::Put { key, value, ttl_ms, condition: Condition::Always, return_previous: false } => {
                (key, Some(value), ttl_ms.map(|ttl_ms| now_ms.saturating_add(ttl_ms)))
            }
            Operation::Delete { key, condition: Condition::Always, return_previous: false } => (key, None, None),
            Operation::Put { .. } | Operation::Delete { .. } | Operation::Increment { .. } => {
                return Err(
                    refuse("an ap keyspace takes blind puts and deletes: use a cp keyspace for the rest").into()
                );
            }
        };
        if let Some(why) = full.filter(|_| value.is_some()) {
            return Err(WriteError::DiskFull { why: why.clone() });
        }
        self.check_key(&key)?;
        let (version, rule) = (Version::default(), MergeRule::Lww);
        Ok(ApWrite { key, entry: Entry { version, value, expires_ms, number: 0, rule } })
    }

    pub(super) fn check_key(&self, key: &[u8]) -> Result<(), WriteError> {
        if self.shard.spec().range.contains(key) {
            return Ok(());
        }
        let (shard, epoch) = (self.shard_id(), self.config().settings.epoch);
        Err(WriteError::StaleEpoch { shard, epoch, why: "a key of the write is not this shard's".into() })
    }

    /// Sends a round to everybody, tells callers as soon as enough have it, and owes it to whoever does not answer.
    async fn converse(self: Arc<Self>, mut round: Round, own: (Appended, OwnedSemaphorePermit)) {
        let (mut own, mut resolved) = (Some(own), BTreeSet::new());
        for counted in 1.. {
            let (tally, newest) = self.count(&mut round, own.take(), &mut resolved).await;
            let may_change = counted < COUNTS_MAX && newest > tally.epoch();
            if round.callers.is_empty() || !may_change || !self.hear_of(newest, STORE_PATIENCE).await {
                round.callers.drain(..).for_each(|caller| self.tell(caller, &tally));
                break;
            }
            // With the newer epoch in it, so that whoever is behind it waits.
            if let Ok(merge) = ApRecord::decode(round.bytes.clone()) {
                round.bytes = ApRecord { epoch: self.config().settings.epoch, ..merge }.encode();
            }
        }
        // Whoever came meanwhile was not sent it, and a walk may have passed it.
        for (replica, _) in self.others() {
            if !resolved.contains(&replica) {
                self.owe(replica, round.index, round.writes.clone()).await;
            }
        }
    }

    /// Counts once who has a round. Callers that cannot be told yet, because somebody knows a newer map, stay; who has
    /// it, or is owed it, is resolved. Gives what was counted, and the newest epoch that was heard of.
    async fn count(
        self: &Arc<Self>,
        round: &mut Round,
        own: Option<(Appended, OwnedSemaphorePermit)>,
        resolved: &mut BTreeSet<ReplicaId>,
    ) -> (Tally, u64) {
        let (config, others) = (self.config(), self.others());
        let mut tally = Tally::new(Sets::of(&config, self.id), self.id);
        let (index, epoch) = (round.index, tally.epoch());
        let mut newest = epoch;
        // What is owed must be in the rows: a walk covers nothing else.
        let (mut missed, mut beaten, mut unseen) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
        let mut heard: FuturesUnordered<BoxFuture<'_, Heard>> = FuturesUnordered::new();
        let (appended, mut turn) = own.unzip();
        match appended {
            Some(appended) if !planted!("bug-own-copy-not-awaited") => {
                heard.push(appended.merged().map(Heard::Own).boxed());
            }
            Some(_) | None => tally.own(self.has_turned()),
        }
        heard.extend(others.into_iter().map(|seat| self.store_there(seat, round.bytes.clone()).boxed()));
        while let Some(news) = heard.next().await {
            match news {
                Heard::Own(Ok(_)) => {
                    self.ahead.merged(index);
                    drop(turn.take());
                    tally.own(self.has_turned());
                }
                Heard::Own(Err(error)) => {
                    // What was sent may live on elsewhere; this node promises nothing any more.
                    let why = error.to_string();
                    let lost = |_| WriteError::Poisoned { why: why.clone(), effect: Effect::Unknown };
                    round.callers.drain(..).for_each(|caller| caller.fail(lost));
                    drop(turn.take());
                }
                Heard::Other(replica, Ok(Stored { word, beaten: newer })) => {
                    newer.iter().for_each(|newer| self.observe(newer.by));
                    unseen.extend(newer.iter().filter(|newer| newer.is_concurrent).map(|newer| newer.position));
                    self.abroad.add(self.shared.actor, round.first, round.writes.len());
                    beaten.extend(newer.into_iter().map(|newer| newer.position));
                    self.settle(replica, index);
                    resolved.insert(replica);
                    newest = newest.max(word.epoch);
                    self.weigh(&mut tally, replica, word);
                }
                Heard::Other(replica, Err(why)) => {
                    tally.missed(replica, why);
                    missed.push(replica);
                }
            }
            let decided = round.callers.extract_if(.., |caller| match tally.standing(caller.ack) {
                Standing::Reached => true,
                Standing::Failed => newest <= epoch,
                Standing::Open => false,
            });
            for caller in decided.collect::<Vec<_>>() {
                if tally.standing(caller.ack) == Standing::Reached && caller.is_beaten(&beaten) {
                    // Made once more, it wins.
                    let own: BTreeSet<u32> = caller.writes.iter().flatten().map(|planned| planned.place).collect();
                    unseen.retain(|place| !own.contains(place));
                    let again = self.clone().write_again(caller, tally.clone(), beaten.clone(), round.bytes.clone());
                    self.shared.tasks.spawn(again);
                } else {
                    self.tell(caller, &tally);
                }
            }
            // Nobody waits for the noting of a debt: until then the log has it.
            if tally.has_own() && round.callers.is_empty() {
                self.owe_all(&mut missed, round, resolved).await;
            }
        }
        if tally.has_own() {
            self.owe_all(&mut missed, round, resolved).await;
        }
        self.lose(unseen.into_iter().filter_map(|place| Some(round.writes.get(place as usize)?.1)));
        (tally, newest)
    }

    /// Owes a round to those who have missed it.
    async fn owe_all(&self, missed: &mut Vec<ReplicaId>, round: &Round, resolved: &mut BTreeSet<ReplicaId>) {
        for replica in missed.drain(..) {
            if resolved.insert(replica) {
                self.owe(replica, round.index, round.writes.clone()).await;
            }
        }
    }

    /// Sends a record to another replica.
    async fn store_there(&self, seat: (ReplicaId, NodeId), record: Bytes) -> Heard {
        let answer = self.send(MessageKind::Store, Lane::Data, seat, record, STORE_PATIENCE).await;
        let stored = answer.map_err(|error| error.to_string());
        Heard::Other(seat.0, stored.and_then(|answer| Stored::decode(answer).map_err(|error| error.to_string())))
    }

    /// Whoever has a write counts in its own epoch alone.
    fn weigh(&self, tally: &mut Tally, replica: ReplicaId, word: Word) {
        if word.epoch == tally.epoch() || planted!("bug-epochs-mixed") {
            tally.confirmed(replica, word.has_turned);
        } else {
            let why = format!("replica {replica} has it, and knows the replicas of epoch {}", word.epoch);
            tally.missed(replica, why);
        }
    }

    /// Makes the writes of a caller that were beaten once more, above what beat them, and then answers. Boxed,
    /// because it begins a round as the one that called it.
    fn write_again(
        self: Arc<Self>,
        caller: Caller,
        tally: Tally,
        beaten: BTreeSet<u32>,
        record: Bytes,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Ok(record) = ApRecord::decode(record) else { return self.tell(caller, &tally) };
            let now_ms = self.shared.hlc.physical_ms();
            let own = caller.writes.iter().flatten().map(|planned| planned.place);
            let again =
                own.filter(|place| beaten.contains(place)).filter_map(|place| record.writes.get(place as usize));
            let commands = again.map(|write| command_of(write, now_ms)).collect();
            let wanted = Wanted { commands, ack: caller.ack, trace: Bytes::new(), is_again: true };
            let mut again = self.in_turn(wanted, 2 * STORE_PATIENCE).await.into_iter();
            let seen = self.seen_by_writer(&caller.writes);
            let answers = caller.writes.into_iter().map(|write| match write {
                Ok(planned) if beaten.contains(&planned.place) => {
                    again.next().expect("each that was beaten is answered again")
                }
                Ok(planned) => Ok(self.written(caller.ack, planned, &seen, &tally)),
                Err(refused) => Err(refused),
            });
            let _ = caller.answer.send(answers.collect());
        })
    }

    /// One message to another replica; whoever is lost is not waited for.
    pub(super) async fn send(
        &self,
        kind: MessageKind,
        lane: Lane,
        (to_replica, to): (ReplicaId, NodeId),
        payload: Bytes,
        patience: Duration,
    ) -> Result<Bytes, CallError> {
        if self.shared.liveness.is_lost(to) {
            return Err(CallError::Unreachable(format!("node {to} is lost")));
        }
        let (group, from_replica) = (self.group_id(), self.id);
        let message = Outgoing { to, lane, group, from_replica, to_replica, kind, payload, timeout: patience };
        self.shared.peers.call(message).await
    }
}

/// A write, as a client asks for it.
fn command_of(write: &ApWrite, now_ms: u64) -> WriteCommand {
    let (key, condition, return_previous) = (write.key.clone(), Condition::Always, false);
    let operation = match write.entry.value.clone() {
        Some(value) => {
            let ttl_ms = write.entry.expires_ms.map(|expires_ms| expires_ms.saturating_sub(now_ms).max(1));
            Operation::Put { key, value, ttl_ms, condition, return_previous }
        }
        None => Operation::Delete { key, condition, return_previous },
    };
    WriteCommand { request: None, operations: vec![operation] }
}
