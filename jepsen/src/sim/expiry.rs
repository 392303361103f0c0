//! The expiry workload of runs with a wrong clock: writes with and without a time to live, touches, deletes and reads,
//! in both modes. The `expiry` checker judges its history by simulated true time.
//!
//! **Invariant.** A request is sent once, so each value is written at most once.

use super::{
    actors::{
        cp_client::{Client, SETTLE_TIMEOUT, WorkloadContext},
        request::Target,
    },
    feed::CP_KEYSPACE,
    history::Key,
    scenario::ap,
    verdict::{PROCESSES, run_checks_on_events},
};
use crate::{
    history::{Process, Record, RecordKind, Value},
    workload::Recorder,
};
use bytes::Bytes;
use kvorum_api::{Effect, KeyspaceId, Mode, ReadLevel, WriteAck};
use kvorum_consensus::RequestContext;
use kvorum_storage::{Condition, Operation, Outcome, WriteCommand};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

/// The file of its history.
pub const FILE: &str = "expiry.jsonl";

/// Above the ids of all other clients.
const FIRST_ID: u64 = 901;
const CLIENTS: u64 = 4;

/// So many keys are written at a time. Each second the oldest is left alone for good, and a new one begins.
const KEYS_WRITTEN: u64 = 6;

/// The longest outlasts the run, but not a clock that is hours wrong.
const TTLS_MS: [Option<u64>; 4] = [None, Some(2_500), Some(1_800_000), Some(1_800_000)];

enum Request {
    Write { value: String, ttl_ms: Option<u64>, ack: WriteAck },
    Delete { ack: WriteAck },
    Touch { ttl_ms: Option<u64>, ack: WriteAck },
    Read(ReadLevel),
}

/// The workload once it has started.
pub struct ExpiryWorkload {
    /// The client of the final reads.
    last: ExpiryClient,
}

struct ExpiryClient {
    client: Client,
    ap_keyspace: KeyspaceId,
    cp_keyspace: KeyspaceId,
    recorder: Arc<Recorder>,
    /// Each unknown outcome starts a new process.
    process: u64,
}

impl ExpiryWorkload {
    /// Starts the clients, if the scenario has a wrong clock.
    pub fn start(clients: &mut JoinSet<()>, seed: u64, ctx: &WorkloadContext) -> Option<Self> {
        let (node, _) = ctx.network.node(ctx.scenario.wrong_clock?.node)?;
        let map = node.map();
        let ap_keyspace = map.keyspace(ap::NAME)?.id;
        let cp_keyspace = map.keyspace(CP_KEYSPACE)?.id;
        let recorder = Arc::new(Recorder::in_memory(ctx.began));
        let client = |id| ExpiryClient {
            client: Client::new(id, seed, ctx.clone()),
            ap_keyspace,
            cp_keyspace,
            recorder: recorder.clone(),
            process: id * PROCESSES,
        };
        for id in FIRST_ID..FIRST_ID + CLIENTS {
            clients.spawn(client(id).run());
        }
        Some(ExpiryWorkload { last: client(FIRST_ID + CLIENTS) })
    }

    /// Reads every key in the healed cluster, and checks the history. Returns it.
    pub async fn finish(mut self, violations: &mut Vec<String>) -> Vec<Record> {
        let ctx = &self.last.client.ctx;
        let keys = (ctx.until - ctx.began).as_secs() + KEYS_WRITTEN;
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        for (mode, level) in [(Mode::Ap, ReadLevel::All), (Mode::Cp, ReadLevel::Linearizable)] {
            for number in 0..keys {
                while Instant::now() < deadline && !self.last.perform(mode, number, Request::Read(level)).await {
                    sleep(Duration::from_millis(20)).await;
                }
            }
        }
        if Instant::now() >= deadline {
            violations.push(format!("expiry: the final reads did not end within {SETTLE_TIMEOUT:?}"));
        }
        let history = self.last.recorder.finish().expect("a history in memory cannot fail");
        run_checks_on_events(history.clone(), &["expiry"], violations);
        history
    }
}

impl ExpiryClient {
    async fn run(mut self) {
        while Instant::now() < self.client.ctx.until {
            let mode = *self.client.rng.pick(&[Mode::Ap, Mode::Ap, Mode::Cp]);
            let request = self.next_request(mode);
            let oldest_written = self.client.ctx.began.elapsed().as_secs();
            let is_old_read = matches!(request, Request::Read(_)) && self.client.rng.hits(300);
            let first = if is_old_read { 0 } else { oldest_written };
            let number = self.client.rng.within(first..oldest_written + KEYS_WRITTEN);
            // The checker cannot tell when a touched key must have expired, so half of the keys get no touch.
            let number = if matches!(request, Request::Touch { .. }) { number | 1 } else { number };
            self.perform(mode, number, request).await;
            sleep(self.client.rng.millis(0..120)).await;
        }
    }

    fn next_request(&mut self, mode: Mode) -> Request {
        self.client.sequence += 1;
        let value = format!("e{}-{}", self.client.id, self.client.sequence);
        let rng = &mut self.client.rng;
        let (ack, level) = match mode {
            Mode::Cp => (WriteAck::Quorum, ReadLevel::Linearizable),
            Mode::Ap => (
                *rng.pick(&[WriteAck::One, WriteAck::Quorum, WriteAck::All]),
                *rng.pick(&[ReadLevel::One, ReadLevel::Quorum, ReadLevel::All]),
            ),
        };
        match rng.within(0..12) {
            0..=3 => Request::Write { value, ttl_ms: *rng.pick(&TTLS_MS), ack },
            4 => Request::Delete { ack },
            5 | 6 => Request::Touch { ttl_ms: *rng.pick(&TTLS_MS), ack },
            _ => Request::Read(level),
        }
    }

    /// Sends a request to one node and records it. Returns whether it succeeded.
    async fn perform(&mut self, mode: Mode, number: u64, request: Request) -> bool {
        let keyspace = if mode == Mode::Ap { self.ap_keyspace } else { self.cp_keyspace };
        let key = Key { keyspace, name: Bytes::from(format!("e{number}")) };
        let Some(target) = self.client.pick_target(&key, false).await else { return false };
        let is_wrong_clock = self.client.ctx.scenario.wrong_clock.is_some_and(|wrong| wrong.node == target.node);
        let may_be_late = mode == Mode::Ap && is_wrong_clock;
        let invocation = request.invocation(Process::Client(self.process), may_be_late).with_key(&key.to_string());
        self.recorder.write(invocation.clone());
        let node = target.node;
        let boot = target.boot.clone();
        let sent = tokio::select! {
            biased;
            () = boot.ended() => Err(Effect::Unknown),
            sent = request.send(target) => sent,
        };
        let outcome = if self.client.response_arrives(node, &boot).await { sent } else { Err(Effect::Unknown) };
        let name = &invocation.operation;
        let argument = &invocation.value;
        self.client.ctx.trace.event(format_args!("expiry: {name} {argument} of {key} at node {node}: {outcome:?}"));
        let (kind, value) = match outcome {
            Ok(value) => (RecordKind::Ok, value),
            Err(Effect::None) => (RecordKind::Fail, Value::Nil),
            Err(Effect::Unknown) => (RecordKind::Info, Value::Nil),
        };
        self.recorder.write(Record { kind, value, level: None, ..invocation });
        if kind == RecordKind::Info {
            self.process += 1;
        }
        kind == RecordKind::Ok
    }
}

impl Request {
    fn invocation(&self, process: Process, may_be_late: bool) -> Record {
        let record = |name| Record::new(0, process, RecordKind::Invoke, name);
        let with_ack = |ack: &WriteAck| BTreeMap::from([("ack".to_owned(), Value::Text(ack.to_string()))]);
        match self {
            Request::Write { value, ttl_ms, ack } => {
                let mut fields = with_ack(ack);
                fields.insert("value".to_owned(), Value::Text(value.clone()));
                fields.insert("ttl_ms".to_owned(), ttl_ms.map_or(Value::Nil, |ttl_ms| Value::Int(ttl_ms as i64)));
                fields.insert("may_be_late".to_owned(), Value::Bool(may_be_late));
                record("write").with_value(Value::Map(fields))
            }
            Request::Delete { ack } => record("delete").with_value(Value::Map(with_ack(ack))),
            Request::Touch { ttl_ms, ack } => {
                let mut fields = with_ack(ack);
                fields.insert("ttl_ms".to_owned(), ttl_ms.map_or(Value::Nil, |ttl_ms| Value::Int(ttl_ms as i64)));
                record("touch").with_value(Value::Map(fields))
            }
            Request::Read(level) => Record { level: Some(*level), ..record("read") },
        }
    }

    /// Returns what a read found, and nil for a write.
    async fn send(self, target: Target) -> Result<Value, Effect> {
        let Target { replicator, placement: key, context, .. } = target;
        let condition = Condition::Always;
        let (operation, ack) = match self {
            Request::Read(level) => {
                let found = replicator.get(key, level, context).await.map_err(|_| Effect::None)?;
                let value = found.entry.and_then(|entry| entry.value);
                return Ok(value.map_or(Value::Nil, |value| Value::Text(String::from_utf8_lossy(&value).into_owned())));
            }
            Request::Write { value, ttl_ms, ack } => {
                (Operation::Put { key, value: value.into(), ttl_ms, condition, return_previous: false }, ack)
            }
            Request::Delete { ack } => (Operation::Delete { key, condition, return_previous: false }, ack),
            Request::Touch { ttl_ms, ack } => (Operation::Touch { key, ttl_ms, if_version: None }, ack),
        };
        let command = WriteCommand { request: None, principal: None, operations: vec![operation] };
        match replicator.write(command, RequestContext { ack, ..context }).await {
            Ok(written) if matches!(written.outcome, Outcome::Written { applied: false, .. }) => Err(Effect::None),
            Ok(_) => Ok(Value::Nil),
            Err(error) => Err(error.effect()),
        }
    }
}
