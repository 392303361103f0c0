//! Admits and routes the calls of a frame, and groups them into one batch for each shard.

use super::{
    gets::{self, GETS_MAX, GetLevel},
    work::{AdmittedCall, Origin, Outcomes, Work},
    writes,
};
use crate::{
    access::{Authorizer, Caller},
    error::Error,
    frontend::{
        Cost, Deadline, Frontend, Intent, Locality, RequestHeader, ResolvedRequest,
        convert::{from_proto, routing},
        dispatch::{Mutations, WriteCall},
        pause::{self, HeldCall},
        request,
        router::{RoutingTable, ShardRoute},
        telemetry::RequestGroup,
        zone,
    },
    observability::metrics::Op,
};
use bytes::Bytes;
use kvorum_api::{
    ShardId, Stamp, WriteAck,
    frame::{Body, Call, Operation, Request, RequestIdSuffix},
};
use kvorum_consensus::{Replicator, shared::span::Span};
use kvorum_storage::{RequestId, WriteCommand};
use std::{collections::BTreeMap, slice, sync::Arc, time::Duration};
use tokio::time::Instant;

/// The result of starting a call or a batch.
pub enum StartResult {
    Refused { id: u64, error: Error },
    Work(Work),
}

/// Calls to one shard, collected before submission.
pub(super) struct ShardBatch<T> {
    pub(super) replicator: Arc<dyn Replicator>,
    pub(super) route: Arc<ShardRoute>,
    pub(super) calls: Vec<Option<AdmittedCall>>,
    pub(super) requests: Vec<T>,
}

/// Batches keyed by shard, epoch, and acknowledgement or read level.
#[derive(Default)]
struct ShardBatches {
    writes: BTreeMap<(ShardId, u64, WriteAck), ShardBatch<WriteCommand>>,
    gets: BTreeMap<(ShardId, u64, GetLevel), ShardBatch<Bytes>>,
}

/// The state shared by all calls of a frame.
pub(super) struct Frame<'a> {
    pub(super) frontend: &'a Arc<Frontend>,
    pub(super) authorizer: Authorizer<'a>,
    pub(super) resolved: Arc<ResolvedRequest>,
    client: u128,
    lowest_unanswered: u64,
    started: Instant,
    /// Whether the first-attempt stamps of all calls passed the clock check.
    stamps_valid: bool,
    /// The number of calls in the frame.
    calls: usize,
}

/// Waits for a routing table for a frame of `bytes` bytes whose keyspace this node does not know. The wait is admitted
/// as one request, and its duration is subtracted from the deadlines of the calls.
///
/// # Errors
/// As [`Frontend::admit`] and [`Frontend::table_with`].
pub async fn wait_for_table(
    frontend: &Frontend,
    caller: &Caller,
    request: &mut Request,
    bytes: usize,
) -> Result<Arc<RoutingTable>, Error> {
    let started = Instant::now();
    let intent = Intent::Read { keyspace: &request.keyspace, keys: &[] };
    let _pass = frontend.admit(&caller.authorizer()?, [intent], Cost::request(bytes))?;
    let shortest_ms = request.calls.iter().map(|call| call.deadline_ms).filter(|ms| *ms > 0).min();
    let timeout = shortest_ms.map_or(frontend.limits.request_timeout_default, |ms| Duration::from_millis(ms.into()));
    let table = frontend.table_with(&request.keyspace, timeout / 2).await?;
    let waited_ms = started.elapsed().as_millis() as u32;
    for call in request.calls.iter_mut().filter(|call| call.deadline_ms > 0) {
        call.deadline_ms = call.deadline_ms.saturating_sub(waited_ms).max(1);
    }
    Ok(table)
}

/// Admits, routes and submits the calls of a frame in order. Results are emitted as they arise, before later calls are
/// examined. `zone` is the one that the caller names. `table` has the keyspace, or is from [`wait_for_table`].
pub fn start_calls(
    frontend: &Arc<Frontend>,
    caller: &Caller,
    zone: Option<Arc<str>>,
    request: Request,
    table: Result<Arc<RoutingTable>, Error>,
    mut emit: impl FnMut(StartResult),
) {
    let started = Instant::now();
    let newest = request.calls.iter().map(first_sent).max().unwrap_or_default();
    let refuse = |id: u64, op: Op, error: Error| {
        frontend.metrics.record(op, started.elapsed(), error.code());
        StartResult::Refused { id, error }
    };
    let open = || -> Result<_, Error> {
        let table = table?;
        let authorizer = caller.authorizer()?;
        // Visibility is checked before the lookup, whose error would otherwise reveal which keyspaces exist to a caller
        // without a grant.
        authorizer.require_visible(&request.keyspace)?;
        let mut header = RequestHeader {
            keyspace: request.keyspace,
            stamp: request.stamp,
            epoch: request.calls.first().map_or(0, |call| call.epoch),
            trace: request.traceparent,
            session: from_proto::session(&request.session_token)?,
            locality: Locality { zone, is_local_quorum: false },
            ..RequestHeader::default()
        };
        if header.session.is_some() && request.calls.iter().any(|call| !matches!(call.body, Body::Get { .. })) {
            header.include_session_stamp();
        }
        Ok((authorizer, frontend.resolve_in(table, &header)?))
    };
    let (authorizer, mut resolved) = match open() {
        Ok(opened) => opened,
        Err(error) => {
            for call in &request.calls {
                emit(refuse(call.id, op_of(&call.body), error.clone()));
            }
            return;
        }
    };
    let stamps_valid = frontend.advance_clock(newest).is_ok();
    if stamps_valid {
        resolved.stamp = resolved.stamp.max(newest);
    }
    let frame = Frame {
        frontend,
        authorizer,
        resolved: Arc::new(resolved),
        client: request.client,
        lowest_unanswered: request.lowest_unanswered,
        started,
        stamps_valid,
        calls: request.calls.len(),
    };
    let mut batches = ShardBatches::default();
    for call in request.calls {
        let id = call.id;
        let op = op_of(&call.body);
        match frame.prepare(call, &mut batches) {
            Ok(Some(get)) => emit(StartResult::Work(get)),
            Ok(None) => {}
            Err(error) => {
                let keyspace = &*frame.resolved.keyspace;
                let trace = &*frame.resolved.trace;
                let elapsed = started.elapsed();
                let group = RequestGroup { caller, op, keyspace, shard: None, trace, elapsed, count: 1 };
                frontend.telemetry.record(group, &mut Span::default(), Some(&error));
                emit(refuse(id, op, error));
            }
        }
    }
    let ShardBatches { writes, gets } = batches;
    for ((_, epoch, ack), writes) in writes {
        emit(StartResult::Work(writes::submit(&frame, writes, epoch, ack)));
    }
    for ((_, epoch, level), gets) in gets {
        emit(StartResult::Work(gets::submit(&frame, gets, epoch, level)));
    }
}

fn first_sent(call: &Call) -> Stamp {
    match &call.body {
        Body::Get { .. } => Stamp::default(),
        Body::Single { request, .. } | Body::Batch { request, .. } => {
            request.map_or(Stamp::default(), |parts| parts.first_sent)
        }
    }
}

fn op_of(body: &Body) -> Op {
    match body {
        Body::Get { .. } => Op::Get,
        Body::Single { operation, .. } => request::op_of(operation),
        Body::Batch { .. } => Op::Batch,
    }
}

impl Frame<'_> {
    /// Admits and routes a call. Returns work for a call that runs alone or a full batch of gets; otherwise adds the
    /// call to its shard's batch.
    fn prepare(&self, call: Call, batches: &mut ShardBatches) -> Result<Option<Work>, Error> {
        let mut admitted = self.admit(&call)?;
        if !self.stamps_valid {
            self.frontend.advance_clock(first_sent(&call))?;
        }
        let table = &*self.resolved.table;
        let (parts, mutations) = match call.body {
            Body::Get { key, .. } if pause::must_wait(&self.resolved.keyspace, call.epoch) => {
                return Ok(Some(self.hold(admitted, &key, None, call.epoch)));
            }
            Body::Get { key, level } => {
                let routed = self.frontend.prepare_get(&self.resolved, &key, level, call.epoch);
                let routed = routed.map_err(|error| routing::read_error(error, table))?;
                admitted.key = key;
                let level = (routed.level, zone::is_local_read(&self.resolved, level));
                let batch_key = (routed.route.row.shard, call.epoch, level);
                let new_batch = |calls| ShardBatch::new(routed.replicator.clone(), routed.route.clone(), calls);
                if routed.replicator.has_locks() {
                    let mut alone = new_batch(1);
                    alone.add(admitted, routed.key);
                    return Ok(Some(gets::submit(self, alone, call.epoch, level)));
                }
                let gets = batches.gets.entry(batch_key).or_insert_with(|| new_batch(self.calls.min(GETS_MAX)));
                gets.add(admitted, routed.key);
                let count = gets.calls.len();
                let is_full = count == GETS_MAX || self.resolved.keyspace.stats.value_size.fills_batch(count);
                let full = if is_full { batches.gets.remove(&batch_key) } else { None };
                return Ok(full.map(|gets| gets::submit(self, gets, call.epoch, level)));
            }
            Body::Single { request, operation } => (request, Mutations::Single(operation)),
            Body::Batch { request, operations } => (request, Mutations::Batch(operations)),
        };
        let id = parts.map(|parts| self.request_id(parts, mutations.as_slice()));
        if pause::must_hold_write(&self.resolved.keyspace, call.epoch, id.is_some()) {
            let operations = mutations.as_slice();
            let key = operations.first().map(Operation::key).cloned().unwrap_or_default();
            return Ok(Some(self.hold(admitted, &key, id.map(|id| (id, operations.to_vec())), call.epoch)));
        }
        let author = self.authorizer.author();
        let write_call = WriteCall { id, mutations, author, epoch: call.epoch, ack: call.ack };
        let write = self.frontend.prepare_write(&self.resolved, write_call);
        let write = write.map_err(|error| routing::write_error(error, table))?;
        if write.spans_shards {
            return Ok(Some(writes::submit_transaction(self, admitted, write)));
        }
        let writes = batches.writes.entry((write.route.row.shard, write.epoch, write.ack));
        writes
            .or_insert_with(|| ShardBatch::new(write.replicator, write.route, self.calls.min(GETS_MAX)))
            .add(admitted, write.command);
        Ok(None)
    }

    fn admit(&self, call: &Call) -> Result<AdmittedCall, Error> {
        let keyspace = &self.resolved.keyspace.row.name;
        let intent = match &call.body {
            Body::Get { key, .. } => Intent::Read { keyspace, keys: slice::from_ref(key) },
            Body::Single { operation, .. } => Intent::Write { keyspace, operations: slice::from_ref(operation) },
            Body::Batch { operations, .. } => Intent::Write { keyspace, operations },
        };
        let mut bytes = call.size();
        if let Body::Batch { operations, .. } = &call.body {
            bytes += kvorum_api::limits::large_txn_overhead_bytes(operations.len());
        }
        let timeout = match call.deadline_ms {
            0 => None,
            ms => Some(Duration::from_millis(ms.into())),
        };
        Ok(AdmittedCall {
            id: call.id,
            op: op_of(&call.body),
            bytes,
            started: self.started,
            deadline: Deadline::new(self.started, timeout, bytes, &self.frontend.limits),
            is_held: false,
            key: Bytes::new(),
            _pass: self.frontend.admit(&self.authorizer, [intent], Cost::request(bytes))?,
        })
    }

    fn request_id(&self, suffix: RequestIdSuffix, operations: &[Operation]) -> RequestId {
        RequestId {
            client: self.authorizer.bind_client(self.client, operations),
            sequence: suffix.sequence,
            first_sent: suffix.first_sent,
            lowest_unanswered: self.lowest_unanswered,
        }
    }

    /// Starts the span of a unit of work, if it is traced.
    pub(super) fn origin(&self, op: Op, route: &ShardRoute) -> Origin {
        let (resolved, span) = match self.frontend.telemetry.sample(self.authorizer.caller, op, &self.resolved) {
            None => (self.resolved.clone(), Span::default()),
            Some((span, trace)) => {
                (Arc::new(ResolvedRequest { trace, ..ResolvedRequest::clone(&self.resolved) }), span)
            }
        };
        Origin { resolved, shard: route.row.shard, span }
    }

    /// Answers a call that a conversion keeps from being routed. Unless [`Frontend::hold_call`] has its final answer,
    /// the call is refused when the hold ends, and its client repeats it.
    #[cold]
    fn hold(&self, call: AdmittedCall, key: &Bytes, write: Option<(RequestId, Vec<Operation>)>, epoch: u64) -> Work {
        let keyspace = self.resolved.keyspace.clone();
        let shard = keyspace.shard_of_key(key);
        let frontend = self.frontend.clone();
        let deadline = call.deadline;
        let future = async move {
            let HeldCall { end, answer } = frontend.hold_call(&keyspace, epoch, write, deadline).await;
            let outcome = answer.unwrap_or_else(|| Err(end.error(shard, false).into()));
            (Outcomes::Each(Box::new(std::iter::once(outcome))), None)
        };
        Work {
            origin: Origin { resolved: self.resolved.clone(), shard, span: Span::default() },
            calls: vec![Some(AdmittedCall { bytes: 0, is_held: true, ..call })],
            future: Box::pin(future),
        }
    }
}

impl<T> ShardBatch<T> {
    /// `calls` is the capacity to reserve.
    fn new(replicator: Arc<dyn Replicator>, route: Arc<ShardRoute>, calls: usize) -> Self {
        ShardBatch { replicator, route, calls: Vec::with_capacity(calls), requests: Vec::with_capacity(calls) }
    }

    fn add(&mut self, call: AdmittedCall, request: T) {
        self.calls.push(Some(call));
        self.requests.push(request);
    }

    /// The shard gets the longest timeout in the batch; calls with shorter ones time out in the frontend.
    pub(super) fn max_timeout(&self) -> Duration {
        self.calls.iter().flatten().map(|call| call.deadline.shard_timeout).max().unwrap_or_default()
    }
}
