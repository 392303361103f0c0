//! The calls of one frame of a stream. Its writes and gets are batched per shard, except for gets that may have to wait
//! for a transaction. They are never forwarded: a client that sends frames routes by itself.
//!
//! **Invariant.** Every call gets one response: it is refused immediately, completes, or times out. Its admission is
//! released at that point.

use super::{
    AcceptedSummaries, Cost, Deadline, Frontend, Intent, Locality, Pass, RequestHeader, ResolvedRequest,
    convert::{from_proto, response, routing},
    dispatch::{Mutations, Write, WriteCall},
    pause::{self, HeldCall, PauseEnd},
    recall, request,
    router::{Keyspace, RoutingTable, ShardRoute},
    telemetry::{RequestGroup, counts_lookups, within},
    zone,
};
use crate::{
    access::{Authorizer, Caller},
    error::Error,
    memory::Charge,
    observability::metrics::{Op, code_of},
};
use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use kvorum_api::{
    MergeRule, Mode, ReadLevel, Refused, ShardId, Stamp, WriteAck, WriteError,
    frame::{Body, Call, Operation, Outcome, Request, RequestIdSuffix, Response, WireReceipt},
};
use kvorum_consensus::{Replicator, RequestContext, WriteResult, replicator::MultiGetResult, span::Span};
use kvorum_storage::{Entry, RequestId, WriteCommand};
use std::{collections::BTreeMap, slice, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout_at};

/// Maximum gets per batch. A batch of large values has fewer.
pub const GETS_MAX: usize = 32;

/// A call that has passed the gate.
pub struct AdmittedCall {
    /// The id chosen by the client.
    pub id: u64,
    op: Op,
    /// The call's encoded size in the frame; 0 if the call is held.
    pub bytes: usize,
    /// Whether the call is held by a conversion, usually until its pause ends. A held call does not count against the
    /// limits of its stream, so that it cannot block the calls to other keyspaces on that stream.
    pub is_held: bool,
    /// When its frame was read.
    started: Instant,
    deadline: Deadline,
    /// The key of a get, for error messages. It is empty for a write.
    key: Bytes,
    _pass: Pass,
}

/// A shard's results. Responses are built lazily, one at a time, to stay in the CPU cache.
enum Outcomes {
    Each(Box<dyn ExactSizeIterator<Item = Result<Outcome, Error>> + Send>),
    /// Plain values that share one receipt, apart from their versions.
    Values(Vec<Option<Entry>>, Box<WireReceipt>),
}

/// Outcomes, and the memory of their values if those are large.
type ChargedOutcomes = (Outcomes, Option<Charge>);

/// What the calls of one unit of work have in common.
struct Origin {
    /// The frame's header, with the trace context of `span`.
    resolved: Arc<ResolvedRequest>,
    shard: ShardId,
    span: Span,
}

/// Calls that completed or timed out, with their outcomes.
pub struct Completion {
    origin: Origin,
    /// `None` for a call that was already answered.
    calls: Vec<Option<AdmittedCall>>,
    outcomes: Outcomes,
    _charge: Option<Charge>,
    /// The calls that are still pending.
    pending: Option<Work>,
}

/// The writes, or the gets, of one frame that were submitted to one shard as a batch.
pub struct Work {
    origin: Origin,
    /// In submission order; `None` for a call that was already answered.
    calls: Vec<Option<AdmittedCall>>,
    future: BoxFuture<'static, ChargedOutcomes>,
}

/// The result of starting a call or a batch.
pub enum StartResult {
    Refused { id: u64, error: Error },
    Work(Work),
}

/// Calls to one shard, collected before submission.
struct ShardBatch<T> {
    replicator: Arc<dyn Replicator>,
    route: Arc<ShardRoute>,
    calls: Vec<Option<AdmittedCall>>,
    requests: Vec<T>,
}

/// The level of a get, and whether it stands for `local_quorum`.
type GetLevel = (ReadLevel, bool);

/// Batches keyed by shard, epoch, and acknowledgement or read level.
#[derive(Default)]
struct ShardBatches {
    writes: BTreeMap<(ShardId, u64, WriteAck), ShardBatch<WriteCommand>>,
    gets: BTreeMap<(ShardId, u64, GetLevel), ShardBatch<Bytes>>,
}

/// The state shared by all calls of a frame.
struct Frame<'a> {
    frontend: &'a Arc<Frontend>,
    authorizer: Authorizer<'a>,
    resolved: Arc<ResolvedRequest>,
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
        emit(StartResult::Work(frame.submit_writes(writes, epoch, ack)));
    }
    for ((_, epoch, level), gets) in gets {
        emit(StartResult::Work(frame.submit_gets(gets, epoch, level)));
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
                    return Ok(Some(self.submit_gets(alone, call.epoch, level)));
                }
                let gets = batches.gets.entry(batch_key).or_insert_with(|| new_batch(self.calls.min(GETS_MAX)));
                gets.add(admitted, routed.key);
                let count = gets.calls.len();
                let is_full = count == GETS_MAX || self.resolved.keyspace.stats.value_size.fills_batch(count);
                let full = if is_full { batches.gets.remove(&batch_key) } else { None };
                return Ok(full.map(|gets| self.submit_gets(gets, call.epoch, level)));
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
            return Ok(Some(self.submit_transaction(admitted, write)));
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
        let bytes = call.size();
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
    fn origin(&self, op: Op, route: &ShardRoute) -> Origin {
        let (resolved, span) = match self.frontend.telemetry.sample(self.authorizer.caller, op, &self.resolved) {
            None => (self.resolved.clone(), Span::default()),
            Some((span, trace)) => {
                (Arc::new(ResolvedRequest { trace, ..ResolvedRequest::clone(&self.resolved) }), span)
            }
        };
        Origin { resolved, shard: route.row.shard, span }
    }

    fn submit_writes(&self, writes: ShardBatch<WriteCommand>, epoch: u64, ack: WriteAck) -> Work {
        let origin = self.origin(writes.calls.iter().flatten().next().map_or(Op::Batch, |call| call.op), &writes.route);
        let context = RequestContext { ack, ..origin.resolved.context(&writes.route, epoch, writes.max_timeout()) };
        let ShardBatch { replicator, requests, calls, .. } = writes;
        let resolved = self.resolved.clone();
        let convert = &resolved.keyspace.row.options.convert;
        let mut conversion = None;
        if convert.conversion.is_some() || !convert.predecessors.is_empty() {
            let first = calls.iter().flatten().map(|call| call.deadline.expires_at).min();
            let expires_at = first.expect("a batch has a call");
            conversion = Some(ConversionWrites { frontend: self.frontend.clone(), shard: origin.shard, expires_at });
        }
        let future = async move {
            let writing: BoxFuture<'_, _> = match conversion {
                None => replicator.write_many(requests, context),
                Some(writes) => Box::pin(writes.run(&resolved.keyspace, &*replicator, requests, context)),
            };
            let results = writing.await.into_iter();
            let outcomes = results.map(move |written| {
                let written = written.and_then(|written| response::written(written, resolved.keyspace_id()));
                written.map_err(|error| routing::write_error(error, &resolved.table))
            });
            (Outcomes::Each(Box::new(outcomes)), None)
        };
        Work { origin, calls, future: Box::pin(future) }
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

    /// Submits a batch across shards.
    #[cold]
    fn submit_transaction(&self, call: AdmittedCall, write: Write) -> Work {
        let origin = self.origin(call.op, &write.route);
        let resolved = origin.resolved.clone();
        let deadline = call.deadline;
        let node = self.frontend.node.clone();
        let future = async move {
            let written = write.run(&node, &resolved, deadline).await;
            let outcome = written.map_err(|error| routing::write_error(error, &resolved.table));
            (Outcomes::Each(Box::new(std::iter::once(outcome))), None)
        };
        Work { origin, calls: vec![Some(call)], future: Box::pin(future) }
    }

    fn submit_gets(&self, gets: ShardBatch<Bytes>, epoch: u64, (level, is_local_quorum): GetLevel) -> Work {
        let origin = self.origin(Op::Get, &gets.route);
        let context =
            RequestContext { is_local_quorum, ..origin.resolved.context(&gets.route, epoch, gets.max_timeout()) };
        let ShardBatch { replicator, requests, calls, .. } = gets;
        let resolved = self.resolved.clone();
        let account = self.frontend.account(self.authorizer.caller).clone();
        let is_counted = counts_lookups(self.authorizer.caller, &resolved.keyspace);
        let future = async move {
            let count = requests.len();
            let value_size = &resolved.keyspace.stats.value_size;
            let reserved = match account.reserve(count * value_size.bytes(), context.timeout).await {
                Ok(reserved) => reserved,
                Err(refused) => return refuse_all(count, refused),
            };
            // The keys are needed only to build the causal contexts of siblings.
            let keys = if resolved.keyspace.row.merge == MergeRule::Siblings { requests.clone() } else { Vec::new() };
            let read = replicator.get_many(requests, level, context).await;
            let bytes = value_bytes(&read);
            let succeeded = match &read {
                MultiGetResult::SharedReceipt { .. } => count,
                MultiGetResult::PerKey(results) => results.iter().flatten().count(),
            };
            if succeeded > 0 {
                value_size.record(succeeded, bytes);
            }
            if is_counted {
                let hits = hit_count(&read);
                resolved.keyspace.stats.add_lookups(hits, succeeded - hits);
            }
            let charge = match account.settle(reserved, count, bytes) {
                Ok(charge) => charge,
                Err(refused) => return refuse_all(count, refused),
            };
            let read = match read {
                MultiGetResult::SharedReceipt { entries, receipt } if resolved.keyspace.row.merge == MergeRule::Lww => {
                    let wire_receipt = WireReceipt { keyspace: resolved.keyspace_id(), receipt };
                    return (Outcomes::Values(entries, Box::new(wire_receipt)), charge);
                }
                read => read.into_per_key(),
            };
            let outcomes = read.into_iter().enumerate().map(move |(index, read)| match read {
                Ok(found) => Ok(response::found(found, keys.get(index).map_or(&[], |key| key), &resolved.keyspace.row)),
                Err(error) => Err(routing::read_error(error, &resolved.table)),
            });
            (Outcomes::Each(Box::new(outcomes)), charge)
        };
        let future = within(&origin.resolved.trace, Box::pin(future));
        Work { origin, calls, future }
    }
}

/// The writes of a frame to one shard, during a conversion or soon after one.
struct ConversionWrites {
    frontend: Arc<Frontend>,
    shard: ShardId,
    expires_at: Instant,
}

impl ConversionWrites {
    /// Runs the writes, and repeats those that the shard refused as paused once the shard reopens. This node's map may
    /// not show the pause yet. The refusal is not returned at once, because a client that resends a write keeps its
    /// request id after the swap, and an AP keyspace refuses ids.
    async fn run(
        self,
        keyspace: &Keyspace,
        replicator: &dyn Replicator,
        commands: Vec<WriteCommand>,
        mut context: RequestContext,
    ) -> Vec<Result<WriteResult, WriteError>> {
        let node = &self.frontend.node;
        let shard_deadline = Instant::now() + context.timeout;
        let mut results = recall::write_many(node, &keyspace.row, replicator, commands.clone(), context.clone()).await;
        loop {
            let paused: Vec<usize> = (0..results.len()).filter(|index| is_paused(&results[*index])).collect();
            if paused.is_empty() {
                return results;
            }
            let end = self.frontend.wait_out_pause(keyspace, self.expires_at).await;
            if !matches!(end, PauseEnd::Reopened) {
                for index in paused {
                    results[index] = Err(end.error(self.shard, commands[index].request.is_some()));
                }
                return results;
            }
            context.timeout = shard_deadline.saturating_duration_since(Instant::now());
            let again: Vec<WriteCommand> = paused.iter().map(|index| commands[*index].clone()).collect();
            let repeated = recall::write_many(node, &keyspace.row, replicator, again, context.clone()).await;
            for (index, result) in paused.into_iter().zip(repeated) {
                results[index] = result;
            }
        }
    }
}

fn is_paused(result: &Result<WriteResult, WriteError>) -> bool {
    result.as_ref().is_err_and(WriteError::is_paused)
}

fn hit_count(read: &MultiGetResult) -> usize {
    match read {
        MultiGetResult::SharedReceipt { entries, .. } => entries.iter().flatten().count(),
        MultiGetResult::PerKey(results) => results.iter().flatten().filter(|read| read.entry.is_some()).count(),
    }
}

fn value_bytes(read: &MultiGetResult) -> usize {
    let bytes = |entry: &Entry| entry.value.as_ref().map_or(0, Bytes::len);
    match read {
        MultiGetResult::SharedReceipt { entries, .. } => entries.iter().flatten().map(bytes).sum(),
        MultiGetResult::PerKey(results) => results.iter().flatten().flat_map(|read| &read.entry).map(bytes).sum(),
    }
}

#[cold]
fn refuse_all(count: usize, refused: Refused) -> ChargedOutcomes {
    (Outcomes::Each(Box::new(std::iter::repeat_n(Error::from(refused), count).map(Err))), None)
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
    fn max_timeout(&self) -> Duration {
        self.calls.iter().flatten().map(|call| call.deadline.shard_timeout).max().unwrap_or_default()
    }
}

impl Work {
    /// The number of unanswered calls that are not held.
    #[must_use]
    pub fn calls(&self) -> usize {
        self.calls.iter().flatten().filter(|call| !call.is_held).count()
    }

    /// The size of the unanswered calls.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.calls.iter().flatten().map(|call| call.bytes).sum()
    }

    /// Returns the completion of gets that are ready without waiting, as is usual when one replica serves them.
    /// Otherwise returns the work, which the caller continues with [`Work::run`].
    pub fn try_complete_now(mut self) -> Result<Completion, Work> {
        let is_read = self.calls.iter().flatten().next().is_some_and(|call| call.op == Op::Get);
        if is_read && let Some(outcomes) = (&mut self.future).now_or_never() {
            return Ok(self.into_completion(outcomes));
        }
        Err(self)
    }

    /// Waits until at least one call completes or times out.
    pub async fn run(mut self) -> Completion {
        let first = self.calls.iter().flatten().map(|call| call.deadline.expires_at).min();
        let first = first.expect("a pending batch has an unanswered call");
        match timeout_at(first, &mut self.future).await {
            Ok(outcomes) => self.into_completion(outcomes),
            Err(_) => self.expire_overdue(),
        }
    }

    fn into_completion(self, (outcomes, charge): ChargedOutcomes) -> Completion {
        Completion { origin: self.origin, calls: self.calls, outcomes, _charge: charge, pending: None }
    }

    /// Fails the calls whose deadline has passed; the effect of such a write is unknown.
    fn expire_overdue(mut self) -> Completion {
        let now = Instant::now();
        let mut calls = Vec::new();
        let mut outcomes = Vec::new();
        // The span ends with the first timeout.
        let span = std::mem::take(&mut self.origin.span);
        let origin = Origin { resolved: self.origin.resolved.clone(), shard: self.origin.shard, span };
        for slot in &mut self.calls {
            if let Some(call) = slot.take_if(|call| call.deadline.expires_at <= now) {
                let error = if call.op == Op::Get {
                    call.deadline.read_error(origin.shard).into()
                } else {
                    call.deadline.write_error(origin.shard).into()
                };
                calls.push(Some(call));
                outcomes.push(Err(error));
            }
        }
        let is_finished = self.calls.iter().all(Option::is_none);
        let outcomes = Outcomes::Each(Box::new(outcomes.into_iter()));
        let pending = if is_finished { None } else { Some(self) };
        Completion { origin, calls, outcomes, _charge: None, pending }
    }
}

impl Completion {
    /// Takes the work that is still pending, so that it can go on before these calls are answered.
    pub fn take_pending(&mut self) -> Option<Work> {
        self.pending.take()
    }

    /// Records the calls, passes each its response, and returns the work that is still pending.
    pub fn respond(
        self,
        frontend: &Frontend,
        caller: &Caller,
        summaries: AcceptedSummaries,
        mut respond: impl FnMut(&AdmittedCall, Result<&Response, Error>),
    ) -> Option<Work> {
        let Frontend { telemetry, metrics, .. } = frontend;
        let now = Instant::now();
        let mut respond = |call: &AdmittedCall, response: Result<&Response, Error>| {
            // Successful gets are recorded together, below. Writes may be of different kinds.
            if call.op != Op::Get || response.is_err() {
                metrics.record(call.op, now.duration_since(call.started), code_of(&response));
            }
            respond(call, response);
        };
        let Origin { resolved, shard, mut span } = self.origin;
        let keyspace = &*resolved.keyspace;
        let shard = Some(shard);
        let trace = &*resolved.trace;
        let group = |call: &AdmittedCall, count| RequestGroup {
            caller,
            op: call.op,
            keyspace,
            shard,
            trace,
            elapsed: now.duration_since(call.started),
            count,
        };
        // The calls of a frame share their start time, so all successful ones are recorded as one group.
        let mut succeeded = self.calls.iter().flatten().count() as u64;
        let mut record_failure = |call: &AdmittedCall, error: &Error| {
            succeeded -= 1;
            // The first failure ends the span.
            telemetry.record(group(call, 1), &mut std::mem::take(&mut span), Some(error));
        };
        match self.outcomes {
            Outcomes::Each(outcomes) => {
                for (call, mut outcome) in unanswered(&self.calls, outcomes) {
                    if let Ok(result) = &mut outcome
                        && let Err(refused) = summaries.screen_outcome(result, &call.key)
                    {
                        outcome = Err(refused.into());
                    }
                    match outcome {
                        Ok(outcome) => respond(call, Ok(&Response { id: call.id, outcome })),
                        Err(mut error) => {
                            // An AP keyspace does not deduplicate writes, so the error must not promise that a retry is
                            // safe. Only a held call can have a request id there, from before a conversion.
                            if keyspace.row.mode == Mode::Ap && !call.is_held {
                                error = error.without_deduplication();
                            }
                            record_failure(call, &error);
                            respond(call, Err(error));
                        }
                    }
                }
            }
            // One response struct is reused for all calls, because the struct is as large as most values.
            Outcomes::Values(entries, wire_receipt) => {
                let outcome = Outcome::Found { delivered: *wire_receipt, entry: None, context: Bytes::new() };
                let mut response = Response { id: 0, outcome };
                for (call, stored) in unanswered(&self.calls, entries.into_iter()) {
                    if let Some(Entry { collection: Some(descriptor), .. }) = &stored
                        && let Err(refused) = summaries.check(&call.key, descriptor)
                    {
                        let error = Error::from(refused);
                        record_failure(call, &error);
                        respond(call, Err(error));
                        continue;
                    }
                    if let Outcome::Found { delivered: wire_receipt, entry, .. } = &mut response.outcome {
                        wire_receipt.receipt.version = stored.as_ref().map(|stored| stored.version);
                        *entry = response::live_entry(stored);
                    }
                    response.id = call.id;
                    respond(call, Ok(&response));
                }
            }
        }
        if succeeded > 0
            && let Some(call) = self.calls.iter().flatten().next()
        {
            telemetry.record(group(call, succeeded), &mut span, None);
            if call.op == Op::Get {
                metrics.record_successes(Op::Get, now.duration_since(call.started), succeeded);
            }
        }
        self.pending
    }
}

/// Pairs each unanswered call with its result.
fn unanswered<T>(
    calls: &[Option<AdmittedCall>],
    results: impl ExactSizeIterator<Item = T>,
) -> impl Iterator<Item = (&AdmittedCall, T)> {
    assert_eq!(results.len(), calls.len(), "a shard returns one result per request");
    calls.iter().zip(results).filter_map(|(call, results)| Some((call.as_ref()?, results)))
}
