//! Simulated clients of the CRDT keyspace. Each adds unique elements and never retries.
//!
//! Some keys of sets and counters take turns: each is written briefly, deleted, and left alone for long enough to be
//! collected.
//!
//! **Invariant.** A client removes single elements only if it has read them.

use super::{
    cp_client::{Client, WorkloadContext},
    request::Target,
};
use crate::sim::{
    history::Key,
    invariants::crdt_history::{CrdtCompletion, CrdtInvocation, CrdtOpRecord},
    scenario::crdt::{NAME, elements_of, keyspace_rule_of, rule_of},
};
use bytes::Bytes;
use kvorum_api::{
    Effect, KeyspaceId, MergeRule, ReadLevel, VersionVector, WriteAck,
    collection::Kind,
    frame::edit::{Action, Edit, Step},
};
use kvorum_consensus::{RequestContext, replicator::ReadResult};
use kvorum_storage::{Condition, Entry, Operation, WriteCommand};
use std::{collections::BTreeSet, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

/// Id of the first CRDT client; all other clients have lower ids.
const FIRST_ID: u64 = 201;

const CLIENTS: u64 = 2;
const KEYS: u64 = 3;

/// The keys that take turns, the length of a turn, and its part before the deletes.
const ROTATING_KEYS: u64 = 4;
const TURN_MS: u64 = 1_500;
const TURN_WRITES_MS: u64 = 900;

/// A client of the CRDT keyspace.
pub struct CrdtClient {
    client: Client,
    keyspace: KeyspaceId,
    rule: MergeRule,
    keyspace_rule: MergeRule,
    /// The last read: its key, its elements and its causal context.
    seen: Option<(Bytes, BTreeSet<Bytes>, VersionVector)>,
}

/// Spawns the CRDT clients, if the keyspace exists.
pub fn spawn_clients(tasks: &mut JoinSet<()>, seed: u64, ctx: &WorkloadContext) {
    for actor in (0..CLIENTS).filter_map(|number| CrdtClient::new(number, seed, ctx)) {
        tasks.spawn(actor.run());
    }
}

impl CrdtClient {
    fn new(number: u64, seed: u64, ctx: &WorkloadContext) -> Option<Self> {
        let known = |id| ctx.network.node(id)?.0.map().keyspace(NAME).map(|row| row.id);
        let keyspace = ctx.nodes().into_iter().find_map(known)?;
        let client = Client::new(FIRST_ID + number, seed, ctx.clone());
        Some(CrdtClient { client, keyspace, rule: rule_of(seed), keyspace_rule: keyspace_rule_of(seed), seen: None })
    }

    async fn run(mut self) {
        let think_ms_max =
            self.client.ctx.scenario.leaderless.as_ref().map_or(100, |scenario| 2 * scenario.think_ms_max);
        while Instant::now() < self.client.ctx.until {
            self.client.sequence += 1;
            let (name, op) = self.next_op();
            self.perform(name, op).await;
            sleep(self.client.rng.millis(0..think_ms_max)).await;
        }
    }

    fn next_op(&mut self) -> (Bytes, CrdtInvocation) {
        let rng = &mut self.client.rng;
        let elapsed_ms = self.client.ctx.began.elapsed().as_millis() as u64;
        let is_rotating = self.rule != MergeRule::Siblings && rng.hits(400);
        let name = Bytes::from(match is_rotating {
            true => format!("r{}", elapsed_ms / TURN_MS % ROTATING_KEYS),
            false => format!("t{}", rng.within(0..KEYS)),
        });
        let ack = *rng.pick(&WriteAck::ALL);
        let element = Bytes::from(format!("c{}-{}", self.client.id, self.client.sequence));
        let level = *rng.pick(&[ReadLevel::One, ReadLevel::Quorum, ReadLevel::Quorum, ReadLevel::All]);
        if rng.within(0..5) < 2 {
            return (name, CrdtInvocation::Read(level));
        }
        if is_rotating && elapsed_ms % TURN_MS >= TURN_WRITES_MS {
            return (name, CrdtInvocation::Clear(ack));
        }
        let op = match (self.rule, &self.seen) {
            (MergeRule::Counter, _) => CrdtInvocation::Count(1 + rng.within(0..9) as i64, ack),
            (MergeRule::Set, Some((seen, elements, _))) if rng.hits(300) && !elements.is_empty() => {
                let seen = seen.clone();
                let elements = elements.iter().cloned().collect::<Vec<_>>();
                return (seen, CrdtInvocation::Remove(rng.pick(&elements).clone(), ack));
            }
            (MergeRule::Siblings, Some((seen, elements, _))) if rng.hits(700) => {
                return (seen.clone(), CrdtInvocation::Add(element, elements.clone(), ack));
            }
            _ => CrdtInvocation::Add(element, BTreeSet::new(), ack),
        };
        (name, op)
    }

    async fn perform(&mut self, name: Bytes, op: CrdtInvocation) {
        let key = Key { keyspace: self.keyspace, name: name.clone() };
        let began = self.client.ctx.tick();
        self.client.ctx.trace.event(format_args!("CRDT client {} invokes {op:?} of {key}", self.client.id));
        let result = match self.client.pick_target(&key, false).await {
            Some(target) => self.send(&key, &op, target).await,
            None => CrdtCompletion::Nothing,
        };
        self.client.ctx.trace.event(format_args!("CRDT client {} gets {result:?}", self.client.id));
        let ticks = (began, self.client.ctx.tick());
        self.client.ctx.crdt_history.lock().push(CrdtOpRecord { name, op, result, ticks });
    }

    async fn send(&mut self, key: &Key, op: &CrdtInvocation, target: Target) -> CrdtCompletion {
        let Target { node, boot, replicator, placement, context } = target;
        let context = RequestContext { timeout: self.client.rng.millis(300..5_000), ..context };
        let Some((operation, ack)) = self.operation(key, placement.clone(), op) else {
            let CrdtInvocation::Read(level) = op else { unreachable!("only a read has no write operation") };
            let found = tokio::select! {
                biased;
                () = boot.ended() => return CrdtCompletion::Nothing,
                found = replicator.get(placement, *level, context) => found,
            };
            return match found {
                Ok(found) if self.client.response_arrives(node, &boot).await => self.on_read(key, found),
                Ok(_) => CrdtCompletion::Nothing,
                Err(error) => {
                    self.client.ctx.trace.event(format_args!("CRDT client {} read error: {error}", self.client.id));
                    CrdtCompletion::Nothing
                }
            };
        };
        let command = WriteCommand { request: None, principal: None, operations: vec![operation] };
        let written = tokio::select! {
            biased;
            () = boot.ended() => return CrdtCompletion::Unknown,
            written = replicator.write(command, RequestContext { ack, ..context }) => written,
        };
        if !self.client.response_arrives(node, &boot).await {
            return CrdtCompletion::Unknown;
        }
        match written {
            Ok(written) => {
                self.client.apply_receipt(key, &written.receipt);
                CrdtCompletion::Written
            }
            Err(error) => {
                self.client.ctx.trace.event(format_args!("CRDT client {} write error: {error}", self.client.id));
                if error.effect() == Effect::None { CrdtCompletion::Nothing } else { CrdtCompletion::Unknown }
            }
        }
    }

    fn on_read(&mut self, key: &Key, on_read: ReadResult) -> CrdtCompletion {
        self.client.apply_receipt(key, &on_read.receipt);
        let state = on_read.entry.as_ref().and_then(Entry::crdt).unwrap_or_default();
        let elements = elements_of(&state, self.keyspace_rule);
        self.seen = Some((key.name.clone(), elements.clone(), state.context().clone()));
        CrdtCompletion::Found(elements)
    }

    /// The write to send, or `None` for a read.
    fn operation(&self, key: &Key, placement: Bytes, op: &CrdtInvocation) -> Option<(Operation, WriteAck)> {
        let condition = Condition::Always;
        let return_previous = false;
        let name = &key.name;
        let key = placement;
        let is_typed = self.keyspace_rule == MergeRule::Typed;
        let edit = |member: &Bytes, action| {
            let edit =
                Edit { kind: Some(Kind::Set), steps: vec![Step { name: member.clone(), action }], ..Edit::default() };
            Operation::Edit { key: key.clone(), changes: edit.encode(), ttl_ms: None }
        };
        Some(match op {
            CrdtInvocation::Add(element, _, ack) if is_typed => (edit(element, Action::Put(Bytes::new())), *ack),
            CrdtInvocation::Remove(element, ack) if is_typed => (edit(element, Action::Remove), *ack),
            CrdtInvocation::Add(element, replaced, ack) => {
                let seen = self.seen.as_ref().filter(|(seen, elements, _)| seen == name && elements == replaced);
                let condition = match self.rule {
                    MergeRule::Siblings => {
                        let context = seen.filter(|_| !replaced.is_empty()).map(|(_, _, context)| context.clone());
                        Condition::Seen(context.unwrap_or_default())
                    }
                    _ => condition,
                };
                (Operation::Put { key, value: element.clone(), ttl_ms: None, condition, return_previous }, *ack)
            }
            CrdtInvocation::Remove(element, ack) => {
                (Operation::Delete { key, condition: Condition::Value(element.clone()), return_previous }, *ack)
            }
            CrdtInvocation::Clear(ack) => (Operation::Delete { key, condition, return_previous }, *ack),
            CrdtInvocation::Count(delta, ack) => (Operation::Increment { key, delta: *delta, return_previous }, *ack),
            CrdtInvocation::Read(_) => return None,
        })
    }
}

/// Retries a write until all replicas acknowledge it. Call after all faults are healed.
pub async fn write_to_all(seed: u64, ctx: &WorkloadContext, timeout: Duration) -> bool {
    let Some(mut actor) = CrdtClient::new(CLIENTS, seed, ctx) else { return true };
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        actor.client.sequence += 1;
        let element = Bytes::from(format!("last-{}", actor.client.sequence));
        let op = match actor.rule {
            MergeRule::Counter => CrdtInvocation::Count(1, WriteAck::All),
            _ => CrdtInvocation::Add(element, BTreeSet::new(), WriteAck::All),
        };
        actor.perform("last".into(), op).await;
        if ctx.crdt_history.lock().last().is_some_and(|record| record.result == CrdtCompletion::Written) {
            return true;
        }
        sleep(Duration::from_millis(100)).await;
    }
    false
}
