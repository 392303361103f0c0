//! Simulated clients of the LWW keyspace. They write, delete and read through any node, and never retry a write.
//! Some use every level, in sessions. The others share registers that they use only at `quorum` and `all`. One more
//! touches all those keys, which must not show in any value.
//!
//! **Invariant.** A client that drops its stamp starts a new session, because its writes are no longer guaranteed to
//! supersede its earlier ones.

use super::{
    bootstrap::shard_in,
    cp_client::{Client, WorkloadContext},
    crdt_client,
    request::Target,
};
use crate::sim::{
    history::Key,
    invariants::{
        ap_acks::Epochs,
        ap_history::{ApCompletion, ApInvocation, ApOpRecord},
        ap_values::REGISTER_PREFIX,
    },
    scenario::{
        ap::{ApScenario, NAME},
        ap_faults,
    },
};
use bytes::Bytes;
use kvorum_api::{Effect, KeyspaceId, ReadError, ReadLevel, ShardId, Version, WriteAck, WriteError};
use kvorum_consensus::{
    Replicator, RequestContext,
    replicator::{ReadResult, WriteResult},
};
use kvorum_storage::{Condition, Entry, Operation, Outcome, WriteCommand, cp_shard::ScanRange};
use std::{ops::Range, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

/// Id of the first AP client; CP clients have lower ids.
const FIRST_ID: u64 = 101;

/// The numbers of the clients that use the registers.
const REGISTER_CLIENTS: Range<u64> = 50..53;

/// The number of the client that touches keys.
const TOUCHING_CLIENT: u64 = 53;

/// A register with deletes takes a search to check, so it is used only for this long.
const REGISTER_SECONDS: u64 = 4;

/// Share of operations that start a new session.
const NEW_SESSIONS_PER_MILLE: u32 = 20;

/// A client of the LWW keyspace.
pub struct ApClient {
    client: Client,
    keyspace: KeyspaceId,
    shard: ShardId,
    scenario: ApScenario,
}

/// Spawns the scenario's LWW clients, CRDT clients and AP nemesis.
pub fn spawn_clients(tasks: &mut JoinSet<()>, seed: u64, ctx: &WorkloadContext) {
    crdt_client::spawn_clients(tasks, seed, ctx);
    if ctx.scenario.leaderless.as_ref().is_some_and(|scenario| scenario.has_nemesis) {
        tasks.spawn(ap_faults::run(seed, ctx.clone()));
    }
    let numbers = 0..ctx.scenario.leaderless.as_ref().map_or(0, |scenario| scenario.clients);
    for actor in numbers.filter_map(|number| ApClient::new(number, seed, ctx)) {
        tasks.spawn(actor.run(ApClient::next_op));
    }
    for actor in REGISTER_CLIENTS.filter_map(|number| ApClient::new(number, seed, ctx)) {
        tasks.spawn(actor.run(ApClient::next_register_op));
    }
    if let Some(actor) = ApClient::new(TOUCHING_CLIENT, seed, ctx) {
        tasks.spawn(actor.keep_touching());
    }
}

impl ApClient {
    /// `None` if the keyspace does not exist.
    pub fn new(number: u64, seed: u64, ctx: &WorkloadContext) -> Option<Self> {
        let scenario = ctx.scenario.leaderless.clone()?;
        let known = |id| shard_in(&ctx.network.node(id)?.0.map(), NAME).map(|row| (row.keyspace, row.shard));
        let (keyspace, shard) = ctx.nodes().into_iter().find_map(known)?;
        Some(ApClient { client: Client::new(FIRST_ID + number, seed, ctx.clone()), keyspace, shard, scenario })
    }

    async fn run(mut self, next_op: fn(&mut Self) -> (Bytes, ApInvocation)) {
        while Instant::now() < self.client.ctx.until {
            let (name, op) = next_op(&mut self);
            self.perform(name, op).await;
            sleep(self.client.rng.millis(0..self.scenario.think_ms_max)).await;
        }
    }

    /// Touches without a time to live, so that the other clients' history needs no expiry.
    async fn keep_touching(mut self) {
        while Instant::now() < self.client.ctx.until {
            let (name, _) = if self.client.rng.hits(500) { self.next_op() } else { self.next_register_op() };
            let key = Key { keyspace: self.keyspace, name };
            let ack = *self.client.rng.pick(&WriteAck::ALL);
            let ack = if self.scenario.interval_ms.is_some() { ack.max(WriteAck::Quorum) } else { ack };
            if let Some(Target { boot, replicator, placement, context, .. }) =
                self.client.pick_target(&key, false).await
            {
                let operations = vec![Operation::Touch { key: placement, ttl_ms: None, if_version: None }];
                let command = WriteCommand { request: None, principal: None, operations };
                let is_answered = tokio::select! {
                    biased;
                    () = boot.ended() => false,
                    written = replicator.write(command, RequestContext { ack, ..context }) => written.is_ok(),
                };
                self.client.ctx.trace.event(format_args!("a touch of {key} at {ack} is answered: {is_answered}"));
            }
            sleep(self.client.rng.millis(0..2 * self.scenario.think_ms_max)).await;
        }
    }

    /// Retries a write until all replicas acknowledge it. Call after all faults are healed.
    pub(crate) async fn write_to_all(&mut self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        while Instant::now() < deadline {
            let value = Bytes::from(format!("last-{}", self.client.sequence));
            if let ApCompletion::Written(..) = self.perform("k0".into(), ApInvocation::Put(value, WriteAck::All)).await
            {
                return true;
            }
            sleep(Duration::from_millis(100)).await;
        }
        false
    }

    fn next_op(&mut self) -> (Bytes, ApInvocation) {
        let rng = &mut self.client.rng;
        let name = Bytes::from(format!("k{}", rng.within(0..self.scenario.keys)));
        let ack = *rng.pick(&WriteAck::ALL);
        let bound = rng.millis(1..2_500);
        let ack = if self.scenario.interval_ms.is_some() { ack.max(WriteAck::Quorum) } else { ack };
        let op = match rng.within(0..20) {
            0..=7 => ApInvocation::Put(Bytes::from(format!("g{}-{}", self.client.id, self.client.sequence)), ack),
            8..=9 => ApInvocation::Delete(ack),
            10..=13 => ApInvocation::Read(ReadLevel::Session),
            14..=16 => ApInvocation::Read(ReadLevel::Quorum),
            17 => ApInvocation::Read(ReadLevel::All),
            18 => ApInvocation::Read(ReadLevel::Bounded(bound)),
            _ => ApInvocation::Read(ReadLevel::One),
        };
        (name, op)
    }

    fn next_register_op(&mut self) -> (Bytes, ApInvocation) {
        let client = &mut self.client;
        // Its stamp would order its writes, and so hide a coordinator that fails to.
        client.stamp = None;
        let has_deletes = client.rng.hits(400);
        let number = if has_deletes { 1 + client.ctx.began.elapsed().as_secs() / REGISTER_SECONDS } else { 0 };
        let (ack, level) =
            if client.rng.hits(100) { (WriteAck::All, ReadLevel::All) } else { (WriteAck::Quorum, ReadLevel::Quorum) };
        let op = match client.rng.within(0..10) {
            0 if has_deletes => ApInvocation::Delete(ack),
            0..=3 => ApInvocation::Put(Bytes::from(format!("g{}-{}", client.id, client.sequence)), ack),
            _ => ApInvocation::Read(level),
        };
        (Bytes::from(format!("{REGISTER_PREFIX}{number}")), op)
    }

    async fn perform(&mut self, name: Bytes, op: ApInvocation) -> ApCompletion {
        let client = &mut self.client;
        if client.stamp.is_none() || client.rng.hits(NEW_SESSIONS_PER_MILLE) {
            client.sessions.remove(&self.keyspace);
        }
        client.sequence += 1;
        let key = Key { keyspace: self.keyspace, name: name.clone() };
        let session_version = client.session_version(&key);
        let began = client.ctx.tick();
        let began_at = Instant::now();
        client.ctx.trace.event(format_args!("AP client {} invokes {op:?} of {key}", client.id));
        let target = client.pick_target(&key, false).await;
        // A stamp from a clock too far ahead is not propagated, so such a write may win over later ones.
        let is_above = |session_version: &Version| {
            target.as_ref().is_some_and(|target| target.context.stamp >= session_version.stamp)
        };
        let session_version =
            session_version.filter(|session_version| matches!(op, ApInvocation::Read(_)) || is_above(session_version));
        let result = match target {
            Some(target) => self.send(&key, &op, target).await,
            None => ApCompletion::Nothing,
        };
        let client = &mut self.client;
        client.ctx.trace.event(format_args!("AP client {} gets {result:?}", client.id));
        let ticks = (began, client.ctx.tick());
        let times = (began_at - client.ctx.began, client.ctx.began.elapsed());
        let record = ApOpRecord { client: client.id, name, op, ticks, times, result: result.clone(), session_version };
        if let (Some(version), Some(session)) = (record.observed_version(), client.sessions.get_mut(&self.keyspace)) {
            let newest = session.seen.entry(record.name.clone()).or_insert(version);
            *newest = (*newest).max(version);
        }
        client.ctx.ap_history.lock().push(record);
        result
    }

    async fn send(&mut self, key: &Key, op: &ApInvocation, target: Target) -> ApCompletion {
        let client = &mut self.client;
        let Target { node, boot, replicator, placement, context } = target;
        let context = RequestContext { timeout: client.rng.millis(300..5_000), ..context };
        let (operation, ack) = match op {
            ApInvocation::Read(level) => {
                let read = read(&*replicator, client.sequence, placement, *level, context);
                let found = tokio::select! {
                    biased;
                    () = boot.ended() => return ApCompletion::Nothing,
                    found = read => found,
                };
                if !client.response_arrives(node, &boot).await {
                    return ApCompletion::Nothing;
                }
                return match found {
                    Ok(found) => {
                        let dot = found.entry.as_ref().and_then(Entry::dot);
                        if dot.is_some_and(|dot| !found.receipt.seen.has(dot)) {
                            let violation =
                                format!("the session token of a read of {key} omits the write that it shows");
                            client.ctx.report_violation(violation);
                        }
                        client.apply_receipt(key, &found.receipt);
                        ApCompletion::Found(found.entry.and_then(|entry| Some((entry.version, entry.value?))))
                    }
                    Err(error) => {
                        client.ctx.trace.event(format_args!("AP client {} read error: {error}", client.id));
                        ApCompletion::Nothing
                    }
                };
            }
            ApInvocation::Put(value, ack) => (put(placement, value.clone()), *ack),
            ApInvocation::Delete(ack) => {
                let condition = Condition::Always;
                (Operation::Delete { key: placement, condition, return_previous: false }, *ack)
            }
        };
        let stored_key = operation.key().clone();
        let epochs = Epochs::of(&client.ctx, self.shard);
        let command = WriteCommand { request: None, principal: None, operations: vec![operation] };
        let written = tokio::select! {
            biased;
            () = boot.ended() => return ApCompletion::Unknown,
            written = replicator.write(command, RequestContext { ack, ..context }) => written,
        };
        if let Ok(written) = &written {
            let stored = (&stored_key, version_of(&written.outcome));
            let violation = epochs.violation(&client.ctx, ack, stored, &written.receipt);
            if let Some(violation) = violation {
                client.ctx.report_violation(violation);
            }
        }
        if !client.response_arrives(node, &boot).await {
            return ApCompletion::Unknown;
        }
        self.check_write(key, ack, written)
    }

    fn check_write(&mut self, key: &Key, ack: WriteAck, written: Result<WriteResult, WriteError>) -> ApCompletion {
        let client = &mut self.client;
        match written {
            Ok(written) => {
                client.apply_receipt(key, &written.receipt);
                let durable = written.receipt.durable_replicas as usize;
                let counts_all_zones = ack != WriteAck::LocalQuorum || self.scenario.zones.len() == 1;
                if counts_all_zones
                    && self.scenario.interval_ms.is_none()
                    && durable < ack.needs(self.scenario.replicas as usize)
                {
                    client.ctx.report_violation(format!("a write at {ack} was answered when {durable} had it"));
                }
                ApCompletion::Written(version_of(&written.outcome), durable)
            }
            Err(error) => {
                client.ctx.trace.event(format_args!("AP client {} write error: {error}", client.id));
                match error.effect() {
                    Effect::None => ApCompletion::Nothing,
                    Effect::Unknown => ApCompletion::Unknown,
                }
            }
        }
    }
}

/// Reads a key in each of the ways that promise `level`, by turns.
async fn read(
    replicator: &dyn Replicator,
    turn: u64,
    key: Bytes,
    level: ReadLevel,
    context: RequestContext,
) -> Result<ReadResult, ReadError> {
    let asks_peers = matches!(level, ReadLevel::Quorum | ReadLevel::All);
    match turn % 6 {
        0 if asks_peers => {
            let range = ScanRange { end: Some([&key[..], b"\0"].concat().into()), ..ScanRange::default() };
            let mut rows = replicator.scan(range, level, context).await?;
            let mut entry = None;
            while let Some(last) = rows.next(usize::MAX, usize::MAX).await?.pop() {
                if last.key == key {
                    entry = Some(last.entry);
                }
            }
            Ok(ReadResult { entry, receipt: rows.receipt().clone() })
        }
        // As a query does.
        1 if asks_peers => {
            replicator.read_barrier(level, context.clone()).await?;
            let found = replicator.get(key.clone(), ReadLevel::One, context.clone()).await?;
            if replicator.confirm_local_reads(level, context.clone()).await {
                return Ok(found);
            }
            replicator.get(key, level, context).await
        }
        0 | 2 | 4 => replicator.get(key, level, context).await,
        _ => replicator.get_many(vec![key], level, context).await.into_per_key().remove(0),
    }
}

fn put(key: Bytes, value: Bytes) -> Operation {
    Operation::Put { key, value, ttl_ms: None, condition: Condition::Always, return_previous: false }
}

fn version_of(outcome: &Outcome) -> Version {
    match outcome {
        Outcome::Written { results, .. } => results[0].version.expect("an applied write has a version"),
        other => unreachable!("a blind write was answered with {other:?}"),
    }
}
