//! Clients of the converted keyspace. Each attempt resolves the name in its node's map, as the frontend does.
//!
//! They use registers at the strongest level of either mode, counters where the keyspace has increments, and keys that
//! are written once, in AP to one replica, and read only at the end. A request is not held while its node's map says
//! paused: one that was routed just before is not either, so the replicas alone must keep it safe.
//!
//! **Invariant.** A write that may have happened is repeated only under its request id, and so never in AP.

use super::{Shared, weakest_level};
use crate::{
    history::{Process, Record, RecordKind, Value},
    sim::{
        actors::{
            cp_client::{Client, SETTLE_TIMEOUT},
            request::Target,
        },
        history::Key,
        rare_states::RareState,
        scenario::{LETTERS, conversions::NAME, features::Feature},
        verdict::time_ns,
    },
    workload::value_of,
};
use bytes::Bytes;
use kvorum_api::{Effect, KeyspaceId, MergeRule, Mode, NodeId, ReadError, ReadLevel, Stamp, WriteAck, WriteError};
use kvorum_consensus::{Node, RequestContext, WriteResult, metadata::KeyspaceRow, txn::needs_recall};
use kvorum_storage::{Condition, Operation, Outcome, RequestId, WriteCommand};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};

const OPERATION_TIMEOUT: Duration = Duration::from_secs(5);

/// A register is written for two such periods. Then it rests, so that a lost write stays visible.
const TURN_MS: u64 = 1_500;

/// Share of the CP writes during a conversion whose reply is lost, and whose retry is late.
const LOST_REPLY_PER_MILLE: u32 = 200;

#[derive(Clone, Copy, Debug)]
enum Request {
    /// With its acknowledgement in AP.
    Put(i64, WriteAck),
    Delete,
    Increment,
    /// With its level in AP. In CP it is linearizable.
    Read(ReadLevel),
    /// A read of one replica. Only the keyspace that answers is checked.
    WeakRead,
}

enum Attempt {
    Done(Value),
    /// Had no effect.
    Refused,
    /// Had no effect, and this keyspace cannot take the request.
    Unsupported,
    /// May have happened; a retry finds out.
    InDoubt,
    /// May have happened, and must not be repeated.
    Unknown,
}

/// A replica, and what its node's map says of the name.
struct Route {
    target: Target,
    node: Arc<Node>,
    row: KeyspaceRow,
    key: Key,
}

pub(super) fn is_counter(name: &str) -> bool {
    name.ends_with("-count")
}

fn has_increments(row: &KeyspaceRow) -> bool {
    row.mode == Mode::Cp || row.merge == MergeRule::Counter
}

pub(super) struct ConversionClient {
    client: Client,
    shared: Arc<Shared>,
    /// What the name stood for on the last node that was asked.
    keyspace: KeyspaceId,
}

impl ConversionClient {
    pub(super) fn new(id: u64, seed: u64, shared: Arc<Shared>) -> Self {
        ConversionClient { client: Client::new(id, seed, shared.ctx.clone()), keyspace: shared.row().id, shared }
    }

    /// Runs until the workload ends. A pause makes it write at once, so that its write races the fence.
    pub(super) async fn run(mut self) {
        while Instant::now() < self.shared.ctx.until {
            let think_ms_max = if self.shared.row().is_converting() { 200 } else { 500 };
            let think = self.client.rng.millis(0..think_ms_max);
            let is_racing = timeout(think, self.shared.paused.notified()).await.is_ok();
            let (name, request) = self.draw_request(is_racing);
            self.perform(&name, request).await;
        }
    }

    /// Reads each key from all replicas, and writes a few. Returns the first for which that fails.
    pub(super) async fn first_unserved(&mut self, keys: BTreeSet<String>) -> Option<String> {
        let mut requests: Vec<_> = keys.into_iter().map(|key| (key, Request::Read(ReadLevel::All))).collect();
        for letter in LETTERS {
            if has_increments(&self.shared.row()) {
                requests.push((format!("{letter}-count"), Request::Increment));
            } else {
                requests.push((format!("{letter}-last"), Request::Delete));
            }
        }
        for (name, request) in requests {
            let deadline = Instant::now() + SETTLE_TIMEOUT;
            while self.perform(&name, request).await != RecordKind::Ok {
                if Instant::now() >= deadline {
                    return Some(name);
                }
                sleep(Duration::from_millis(100)).await;
            }
        }
        None
    }

    fn draw_request(&mut self, is_racing: bool) -> (String, Request) {
        let ctx = &self.shared.ctx;
        let row = self.shared.row();
        let rng = &mut self.client.rng;
        let letter = *rng.pick(&LETTERS);
        let is_read = !is_racing && rng.hits(450);
        let read = if rng.hits(200) { Request::WeakRead } else { Request::Read(ReadLevel::Quorum) };
        if row.merge == MergeRule::Counter || (has_increments(&row) && rng.hits(300)) {
            return (format!("{letter}-count"), if is_read { read } else { Request::Increment });
        }
        let turn = ctx.began.elapsed().as_millis() as u64 / TURN_MS;
        let register = format!("{letter}-r{}", turn + rng.within(0..2));
        if is_read {
            return (register, read);
        }
        let value = ctx.tick().cast_signed();
        if rng.hits(if is_racing { 600 } else { 150 }) {
            let may_lose_replica = ctx.scenario.membership.is_some() || ctx.scenario.has(Feature::Damage);
            let ack = if may_lose_replica { WriteAck::Quorum } else { WriteAck::One };
            return (format!("{letter}-once{value}"), Request::Put(value, ack));
        }
        (register, if rng.hits(300) { Request::Delete } else { Request::Put(value, WriteAck::Quorum) })
    }

    /// Runs one operation with its retries, and records it.
    async fn perform(&mut self, name: &str, request: Request) -> RecordKind {
        let shared = Arc::clone(&self.shared);
        let ctx = &shared.ctx;
        let tick = ctx.tick();
        let invoked_ns = time_ns(ctx.began.elapsed(), tick);
        let deadline = Instant::now() + OPERATION_TIMEOUT;
        self.client.sequence += 1;
        self.client.first_sent = Stamp::default();
        ctx.trace.event(format_args!("client {} invokes {request:?} of {name}", self.client.id));
        let mut kind = RecordKind::Fail;
        let mut result = Value::Nil;
        let mut backoff_ms = 1;
        while Instant::now() < deadline {
            match Box::pin(self.attempt(name, request, kind == RecordKind::Info)).await {
                Attempt::Done(value) => {
                    kind = RecordKind::Ok;
                    result = value;
                    break;
                }
                Attempt::Refused => {}
                Attempt::Unsupported => break,
                Attempt::InDoubt => kind = RecordKind::Info,
                Attempt::Unknown => {
                    kind = RecordKind::Info;
                    break;
                }
            }
            sleep(self.client.rng.millis(0..backoff_ms)).await;
            backoff_ms = u64::min(2 * backoff_ms, 300);
        }
        ctx.trace.event(format_args!("client {} gets {kind:?} {result}", self.client.id));
        let (operation, argument) = match request {
            Request::Put(value, _) => ("write", Value::Int(value)),
            Request::Delete => ("delete", Value::Nil),
            Request::Increment => ("increment", Value::Int(1)),
            Request::Read(_) => ("read", Value::Nil),
            Request::WeakRead => return kind,
        };
        // Each operation is a process of its own, as one with an unknown outcome must be.
        let event = |at_ns, kind| Record::new(at_ns, Process::Client(tick), kind, operation).with_key(name);
        shared.operations.lock().push([
            Record { value: argument, ..event(invoked_ns, RecordKind::Invoke) },
            Record { value: result, ..event(time_ns(ctx.began.elapsed(), ctx.tick()), kind) },
        ]);
        kind
    }

    async fn attempt(&mut self, name: &str, request: Request, is_in_doubt: bool) -> Attempt {
        let Some(route) = self.route(name).await else { return Attempt::Refused };
        let row = &route.row;
        let key = route.target.placement.clone();
        let condition = Condition::Always;
        let return_previous = false;
        let (operation, ack) = match request {
            Request::WeakRead => return self.read(&route, weakest_level(row.mode)).await,
            Request::Read(_) if row.mode == Mode::Cp => return self.read(&route, ReadLevel::Linearizable).await,
            Request::Read(level) => return self.read(&route, level).await,
            _ if is_in_doubt && row.mode == Mode::Ap => return Attempt::Unsupported,
            Request::Increment if !has_increments(row) => return Attempt::Unsupported,
            Request::Increment => (Operation::Increment { key, delta: 1, return_previous }, WriteAck::Quorum),
            _ if row.merge == MergeRule::Counter => return Attempt::Unsupported,
            Request::Delete => (Operation::Delete { key, condition, return_previous }, WriteAck::Quorum),
            Request::Put(value, ack) => {
                let value = Bytes::from(value.to_string());
                (Operation::Put { key, value, ttl_ms: None, condition, return_previous }, ack)
            }
        };
        self.write(&route, operation, ack).await
    }

    async fn route(&mut self, name: &str) -> Option<Route> {
        let key = Key { keyspace: self.keyspace, name: Bytes::from(name.to_owned()) };
        // A session would order the writes where the keyspace itself must.
        self.client.sessions.clear();
        let target = self.client.pick_target(&key, true).await;
        let asked = target.as_ref().map_or(self.client.default_node, |target| target.node);
        let (node, _) = self.shared.ctx.network.node(asked)?;
        let row = node.metadata().routing_map().keyspace(NAME)?.clone();
        self.keyspace = row.id;
        if row.mode == Mode::Ap {
            self.client.switch_node();
        }
        if row.id != key.keyspace {
            return None;
        }
        Some(Route { target: target?, node, row, key })
    }

    fn redirect(&mut self, route: &Route, leader: Option<NodeId>) {
        self.client.leaders.remove(&route.key);
        match leader {
            Some(leader) => self.client.default_node = leader,
            None => self.client.switch_node(),
        }
    }

    async fn read(&mut self, route: &Route, level: ReadLevel) -> Attempt {
        let Route { target, row, .. } = route;
        let is_swapped = row.id < self.shared.row().id;
        let get = target.replicator.get(target.placement.clone(), level, target.context.clone());
        let found = match target.boot.run(get).await {
            None => return Attempt::Refused,
            Some(Ok(found)) => found,
            Some(Err(error)) => {
                self.shared.ctx.trace.event(format_args!("client {} read error: {error}", self.client.id));
                match error {
                    ReadError::NotLeader { leader: Some(hint), .. } => self.redirect(route, Some(hint.node)),
                    _ => self.redirect(route, None),
                }
                return Attempt::Refused;
            }
        };
        if !self.client.response_arrives(target.node, &target.boot).await {
            return Attempt::Refused;
        }
        if is_swapped {
            self.shared.report_old_read(target.node, row.id);
        }
        let value = found.entry.and_then(|entry| match entry.crdt() {
            Some(state) => state.visible_values(row.merge).pop(),
            None => entry.value,
        });
        Attempt::Done(value.map_or(Value::Nil, |value| value_of(&value)))
    }

    async fn write(&mut self, route: &Route, operation: Operation, ack: WriteAck) -> Attempt {
        let Route { target, node, row, key } = route;
        let is_cp = row.mode == Mode::Cp;
        let mut command = WriteCommand { request: None, principal: None, operations: vec![operation] };
        let mut context = RequestContext { ack, ..target.context.clone() };
        if is_cp {
            if self.client.first_sent == Stamp::default() {
                self.client.first_sent = context.stamp;
            }
            let first_sent = self.client.first_sent;
            if node.observe(first_sent).is_err() {
                self.redirect(route, None);
                return Attempt::Refused;
            }
            context.stamp = context.stamp.max(first_sent);
            let client = u128::from(self.client.id);
            let sequence = self.client.sequence;
            command.request = Some(RequestId { client, sequence, first_sent, lowest_unanswered: sequence });
        }
        let unanswered = if is_cp { Attempt::InDoubt } else { Attempt::Unknown };
        let sent = Box::pin(recall_or_write(&self.shared, route, command, context));
        let Some(outcome) = target.boot.run(sent).await else { return unanswered };
        if !self.client.response_arrives(target.node, &target.boot).await {
            return unanswered;
        }
        let written = match outcome {
            Ok(written) => written,
            Err(error) => {
                self.shared.ctx.trace.event(format_args!("client {} write error: {error}", self.client.id));
                match &error {
                    WriteError::RequestIdExpired { .. } => return Attempt::Unknown,
                    WriteError::NotLeader { leader: Some(hint), .. } => self.redirect(route, Some(hint.node)),
                    _ => self.redirect(route, None),
                }
                return if error.effect() == Effect::None { Attempt::Refused } else { unanswered };
            }
        };
        if is_cp && row.is_converting() && self.client.rng.hits(LOST_REPLY_PER_MILLE) {
            sleep(self.client.rng.millis(0..1_500)).await;
            return Attempt::InDoubt;
        }
        self.client.apply_receipt(key, &written.receipt);
        match written.outcome {
            _ if !is_cp => Attempt::Done(Value::Nil),
            Outcome::Written { results, .. } => {
                Attempt::Done(results.first().and_then(|result| result.number).map_or(Value::Nil, Value::Int))
            }
            Outcome::RequestIdExpired { .. } => Attempt::Unknown,
            other => {
                self.shared.ctx.report_violation(format!("conversion: a write was answered with {other:?}"));
                Attempt::Unknown
            }
        }
    }
}

async fn recall_or_write(
    shared: &Shared,
    route: &Route,
    command: WriteCommand,
    context: RequestContext,
) -> Result<WriteResult, WriteError> {
    if needs_recall(&route.row, command.request.as_ref())
        && let Some(written) = route.node.transactions().recall_write(route.row.id, &command, context.timeout).await?
    {
        shared.ctx.trace.reach(RareState::RecalledWrite);
        return Ok(written);
    }
    route.target.replicator.write(command, context).await
}
