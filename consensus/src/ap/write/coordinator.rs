//! Write coordinator: assigns versions, replicates to all replicas and responds once enough have acknowledged.
//!
//! Queued requests are batched into a round, which gets versions and dots and goes to the local log and to every other
//! replica in parallel. A replica that does not acknowledge gets a hint (hinted handoff). If a timeout would fail a
//! request that has time left, the same round is sent and counted again.
//!
//! **Order.** An LWW write above `one` first waits for a `version_round`. It then gets one stamp, and is never written
//! again: a newer entry that it meets on a replica is of a concurrent write. With `WriteOrder::Clock` there is no such
//! round, and the clocks decide.
//!
//! **Membership changes.** An acknowledgement counts only if it carries the coordinator's epoch. If a replica reports a
//! newer one, the round is counted again with the newer map.
//!
//! **Invariant.** A write refused before its round started never takes effect. A write that was sent is never rolled
//! back: replicas that missed it get a hint, whatever the response to the client.

use super::{
    ack_timeout::AckTimeouts,
    ack_tracker::{AckStatus, AckTracker},
    crdt::{CrdtPlanner, PendingEntries},
    lww,
    queue::{ObservedEntries, QueueHandle, QueuedWrite, WriteQueue, WriteRequest, WriteResults},
    state_read,
    version_round::VersionRound,
    waiter::Waiter,
};
use crate::{
    ap::{
        codec::{ReplicateResponse, ReplyHeader},
        error::ApError,
        log::{AppendedRecord, ApplyResult},
        membership::joint_quorum::JointQuorum,
        replica_core::{Peer, ReplicaCore, others},
    },
    metadata::ReplicaState,
    net::{
        message::{CallError, MessageKind},
        peers::TRACE,
        transport::Lane,
    },
    replicator::RequestContext,
    shared::{batching::BatchDelay, span::Span},
};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use kvorum_api::{
    Actor, Dot, Effect, MergeRule, Refused, ReplicaId, SessionToken, StartCount, Version, WriteAck, WriteError,
    WriteOrder,
};
use kvorum_storage::{Entry, Operation, StorageError, WriteCommand, ap_shard::ApRecord, planted};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::{
    sync::{OwnedSemaphorePermit, oneshot},
    time::{Instant, timeout},
};

/// A replica that has not responded within this time gets a hint, unless [`AckTimeouts`] allows it more.
pub(super) const REPLICATE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a version round waits for the one before it, so that more writes share it. Over longer links they overlap.
const VERSION_ROUND_DELAY_MAX: Duration = Duration::from_millis(2);

/// The result of writing a round to one replica.
enum RoundEvent {
    Local(ApplyResult),
    Remote(ReplicaId, Result<ReplicateResponse, ApError>),
}

/// The maximum number of times that a round is counted again because the membership has changed.
const EPOCH_CHANGES_MAX: usize = 2;

/// A batch of writes in flight.
struct Round {
    /// Its index in the local log.
    index: u64,
    /// The counter of its first dot.
    first: u64,
    /// The encoded record.
    bytes: Bytes,
    writes: Arc<Vec<(Bytes, Version)>>,
    waiters: Vec<Waiter>,
    /// Ends once every replica has responded or got a hint.
    _span: Span,
}

/// Coordinates the client writes that arrive at one replica.
pub(crate) struct WriteCoordinator {
    core: Arc<ReplicaCore>,
    pub(crate) queue: WriteQueue,
    pending_entries: PendingEntries,
    ack_timeouts: AckTimeouts,
    has_crdts: bool,
}

impl WriteCoordinator {
    pub(crate) fn new(core: Arc<ReplicaCore>) -> Self {
        let queue = WriteQueue::new(core.node.size_limits.queue_bytes_max);
        let has_crdts = core.config().ap.rule != MergeRule::Lww;
        WriteCoordinator {
            core,
            queue,
            pending_entries: PendingEntries::default(),
            ack_timeouts: AckTimeouts::default(),
            has_crdts,
        }
    }

    /// Coordinates the writes of one request. `observed` has the entries that its touches apply to.
    pub(crate) async fn coordinate(
        self: &Arc<Self>,
        mut commands: Vec<WriteCommand>,
        observed: ObservedEntries,
        context: RequestContext,
    ) -> WriteResults {
        if let Some(error) = self.fence_error() {
            return vec![Err(error); commands.len()];
        }
        self.core.node.health.wait_for_clock_check(context.timeout).await;
        if let Err(error) = self.check_may_coordinate(&context) {
            return vec![Err(error); commands.len()];
        }
        // New stamps must exceed the client's. If the clock cannot advance that far, refuse: the write would lose to
        // data the client has already seen.
        if let Err(ahead_ms) = self.core.node.hlc.observe(context.stamp) {
            let max_ms = self.core.node.timing.clock_offset_max.as_millis() as u64;
            return vec![Err(Refused::StampAhead { ahead_ms, max_ms }.into()); commands.len()];
        }
        // The allocator observes the stamp too, because the HLC cannot advance while its upper bound is not yet
        // persisted.
        self.core.allocator.observe(context.stamp);
        if let Some(session) = &context.session
            && let Err(error) = self.follow_session(session)
        {
            return vec![Err(error); commands.len()];
        }
        if commands.iter().any(|command| command.principal.is_some()) && self.core.config().ap.changes.is_none() {
            // Only a changelog stores principals, so without one they are dropped before they enlarge the record.
            for command in commands.iter_mut() {
                command.principal = None;
            }
        }
        let ack = context.ack;
        let trace = context.trace.into();
        // A touch has to exceed only the entry that it has read.
        let mut operations = commands.iter().flat_map(|command| &command.operations);
        let needs_version_round =
            self.needs_version_round(ack) && operations.any(|operation| !matches!(operation, Operation::Touch { .. }));
        let began = Instant::now();
        let mut request = WriteRequest { commands, ack, trace, needs_version_round, observed, is_copy: false, began };
        let mut time_left = context.timeout;
        if self.has_crdts && ack != WriteAck::One {
            let shard = self.core.shard_id();
            let late = WriteError::DeadlineExceeded { shard, deadline: time_left, effect: Effect::None };
            let read = timeout(time_left, Box::pin(state_read::read(&self.core, &request))).await;
            match read.unwrap_or(Err(late)) {
                Ok(observed) => {
                    for (key, entry) in observed {
                        let touched = request.observed.remove(&key);
                        request.observed.insert(key, touched.into_iter().fold(entry, Entry::merge));
                    }
                }
                Err(error) => return vec![Err(error); request.commands.len()],
            }
            time_left = time_left.saturating_sub(began.elapsed());
        }
        if planted!("put-stamped-twice") && needs_version_round {
            return Box::pin(self.write_again_if_superseded(request, time_left)).await;
        }
        self.enqueue_and_wait(request, time_left).await
    }

    /// Makes new stamps exceed the versions that a session has seen, where a wrong clock has put those ahead of the
    /// time. Neither the clock nor the request's stamp orders such versions.
    fn follow_session(&self, session: &SessionToken) -> Result<(), WriteError> {
        let shard = self.core.shard_id();
        let Some(floor) = session.version_floor(shard, self.core.config.load().incarnation) else { return Ok(()) };
        if self.core.node.hlc.observe(floor).is_ok() {
            self.core.allocator.observe(floor);
            return Ok(());
        }
        self.core.allocator.observe(self.core.shard.highest());
        if self.core.allocator.observe_unverified(floor, Instant::now()) {
            return Ok(());
        }
        let why = "the session has seen versions from a clock that was ahead, and the replica on this node lacks \
                   them: ask another node, or begin a new session";
        Err(WriteError::Stopped { shard, why: why.to_owned(), effect: Effect::None })
    }

    /// Writes the rows that a conversion copies, to all replicas, also if they are read-only.
    pub(crate) async fn write_copies(
        self: &Arc<Self>,
        commands: Vec<WriteCommand>,
        time_left: Duration,
    ) -> Result<(), WriteError> {
        let ack = WriteAck::All;
        self.check_may_coordinate(&RequestContext { ack, ..RequestContext::default() })?;
        let needs_version_round = self.needs_version_round(ack);
        let observed = ObservedEntries::new();
        let request = WriteRequest {
            commands,
            ack,
            trace: Bytes::new(),
            needs_version_round,
            observed,
            is_copy: true,
            began: Instant::now(),
        };
        for result in self.enqueue_and_wait(request, time_left).await {
            result?;
        }
        Ok(())
    }

    fn needs_version_round(&self, ack: WriteAck) -> bool {
        let config = self.core.config.load();
        let is_ordered_by_quorum =
            !self.has_crdts && ack != WriteAck::One && config.ap.write_order == WriteOrder::Quorum;
        is_ordered_by_quorum && config.replicas.len() > 1 && !planted!("version-round-skipped")
    }

    /// The planted bug `put-stamped-twice`.
    async fn write_again_if_superseded(self: &Arc<Self>, request: WriteRequest, time_left: Duration) -> WriteResults {
        let observed = request.observed.clone();
        let again = WriteRequest { commands: request.commands.clone(), trace: Bytes::new(), observed, ..request };
        let results = self.enqueue_and_wait(request, time_left).await;
        if let [Ok(written)] = &results[..]
            && let Ok(Some(stored)) = self.core.get_entry(again.commands[0].operations[0].key().clone()).await
            && Some(stored.version) > written.receipt.version
            && let Some(Ok(rewritten)) = self.enqueue_and_wait(again, time_left).await.pop()
        {
            return vec![Ok(rewritten)];
        }
        results
    }

    async fn enqueue_and_wait(self: &Arc<Self>, request: WriteRequest, deadline: Duration) -> WriteResults {
        let command_count = request.commands.len();
        let needs_version_round = request.needs_version_round;
        let shard = self.core.shard_id();
        let refuse = |error: WriteError| vec![Err(error); command_count];
        let QueueHandle { ticket, response_rx, is_first } = match self.queue.push(request, Instant::now() + deadline) {
            Ok(joined) => joined,
            Err(refused) => return refuse(refused.into()),
        };
        if is_first && needs_version_round {
            self.core.node.tasks.spawn(self.clone().send_version_rounds());
        } else if is_first {
            self.core.node.tasks.spawn(self.clone().run_rounds());
        }
        match timeout(deadline, response_rx).await {
            Ok(Ok(results)) => results,
            Ok(Err(_)) => refuse(stopped_error(&self.core, Effect::Unknown)),
            Err(_) => {
                let effect = if self.queue.withdraw(ticket) { Effect::None } else { Effect::Unknown };
                refuse(WriteError::DeadlineExceeded { shard, deadline, effect })
            }
        }
    }

    /// The error for a joining or leaving replica, which does not coordinate.
    fn moving_error(&self) -> WriteError {
        let why = "its replica on this node is being moved: ask another node".to_owned();
        WriteError::Stopped { shard: self.core.shard_id(), why, effect: Effect::None }
    }

    pub(super) fn fence_error(&self) -> Option<WriteError> {
        self.core.fence().write_error(self.core.shard_id())
    }

    /// Checks that can refuse a request before anything is written.
    pub(super) fn check_may_coordinate(&self, context: &RequestContext) -> Result<(), WriteError> {
        if self.core.stop_reason().is_some() {
            return Err(stopped_error(&self.core, Effect::None));
        }
        if !self.core.node.health.is_clear() {
            let causes = self.core.node.health.causes();
            if let Some(why) = causes.poisoned {
                return Err(WriteError::Poisoned { why, effect: Effect::None });
            }
            // With a skewed clock, this node's writes could wrongly win or lose against writes from other nodes.
            if let Some(why) = self.core.node.health.clock_refusal() {
                return Err(WriteError::ClockSuspect { why });
            }
        }
        let shard = self.core.shard_id();
        let config = self.core.config();
        if let Some(why) = self.core.node.peers.identity_doubt() {
            let why = format!("a peer disputes this node's identity, ask another node: {why}");
            return Err(WriteError::Stopped { shard, why, effect: Effect::None });
        }
        if let Some(known) = context.epoch.filter(|known| *known < config.settings.epoch) {
            let why = format!("the request has epoch {known}");
            return Err(WriteError::StaleEpoch { shard, epoch: config.settings.epoch, why });
        }
        if self.core.has_left() || self.core.replica_state() == ReplicaState::Joining {
            return Err(self.moving_error());
        }
        if !self.core.is_quorum_eligible() {
            return Err(unrepaired_error(&self.core));
        }
        let others = self.core.others();
        let live =
            others.iter().filter(|(_, node)| !self.core.node.liveness.is_lost(*node)).map(|(replica, _)| *replica);
        let live: BTreeSet<ReplicaId> = live.chain([self.core.id]).collect();
        let ack = context.ack;
        let quorum = JointQuorum::of(&config, self.core.id);
        let quorum = quorum.for_ack(ack);
        if ack == WriteAck::LocalQuorum
            && quorum.len() > 1
            && let Some(why) = self.core.node.peers.local_quorum_refusal()
        {
            return Err(WriteError::Stopped { shard, why, effect: Effect::None });
        }
        if !quorum.is_quorum(&live, |replicas| ack.needs(replicas), false) {
            let live = quorum.count(&live);
            return Err(WriteError::TooFewReplicas { shard, ack, living: live, replicas: quorum.len() });
        }
        // A coordinator waits for its own disk, except under interval durability. So a node with a slow disk sends the
        // write elsewhere if its healthy peers form a quorum.
        if self.core.node.health.has_slow_disk() && !self.core.is_async_durable() {
            let fit_peers = self.core.node.health.causes().fit_peers;
            let fit = config.replicas.iter().filter(|row| row.state == ReplicaState::Member);
            let fit = fit.filter(|row| fit_peers.contains(&row.node)).map(|row| row.replica).collect();
            if quorum.is_quorum(&fit, |replicas| ack.needs(replicas), false) {
                let why = "its disk is slow, ask another node".to_owned();
                return Err(WriteError::Stopped { shard, why, effect: Effect::None });
            }
        }
        Ok(())
    }

    /// Sends version rounds until no request waits for one. Only one task runs this at a time.
    async fn send_version_rounds(self: Arc<Self>) {
        let mut batch_delay = BatchDelay::default();
        loop {
            while batch_delay.should_yield(self.queue.unsent_length()) {
                tokio::task::yield_now().await;
            }
            batch_delay.record_batch(self.queue.unsent_length());
            let Some(round) = self.queue.start_version_round() else { return };
            let (running, ended) = oneshot::channel();
            self.core.node.tasks.spawn(self.clone().run_version_round(round, running));
            let _ = timeout(VERSION_ROUND_DELAY_MAX, ended).await;
        }
    }

    async fn run_version_round(self: Arc<Self>, round: VersionRound, running: oneshot::Sender<()>) {
        let result = round.run(&self.core).await;
        let is_consumer = self.queue.end_version_round(&round, &result);
        drop(running);
        if is_consumer {
            self.run_rounds().await;
        }
    }

    /// Starts write rounds until the queue is empty. Only one task runs this at a time.
    async fn run_rounds(self: Arc<Self>) {
        let mut batch_delay = BatchDelay::default();
        loop {
            while batch_delay.should_yield(self.queue.length()) {
                tokio::task::yield_now().await;
            }
            let Ok(permit) = self.core.rounds.clone().acquire_owned().await else { return };
            let budget = self.core.node.size_limits;
            let queued = self.queue.take(budget.proposal_commands_max, budget.proposal_bytes_max);
            if queued.is_empty() {
                return;
            }
            batch_delay.record_batch(queued.len());
            self.begin_round(queued, permit).await;
        }
    }

    /// Assigns versions and dots and appends the record to the local log. From then on the writes cannot be undone.
    async fn begin_round(self: &Arc<Self>, mut queued: Vec<QueuedWrite>, permit: OwnedSemaphorePermit) {
        if self.core.has_left() {
            for write in queued {
                write.refuse(self.moving_error());
            }
            return;
        }
        if let Some(error) = self.fence_error()
            && !planted!("fence-misses-queued-write")
        {
            for write in queued.extract_if(.., |write| !write.request.is_copy) {
                write.refuse(error.clone());
            }
            if queued.is_empty() {
                return;
            }
        }
        if self.core.shard.may_be_damaged() {
            queued = Box::pin(self.refuse_damaged_keys(queued)).await;
            if queued.is_empty() {
                return;
            }
        }
        let (mut span, trace) = Span::shared("ap.replicate", queued.iter().map(|queued| &queued.request.trace));
        span.number("kvorum.shard", self.core.shard_id().0);
        let rule = self.core.config().ap.rule;
        let epoch = self.core.config().settings.epoch;
        let (ap_record, waiters) = match rule {
            MergeRule::Lww => lww::plan(&self.core, queued).await,
            rule => CrdtPlanner::new(&self.core, &self.pending_entries, rule).plan(queued, &self.queue).await,
        };
        let ap_record = ApRecord { epoch, ..ap_record };
        let Some(last) = ap_record.writes.last().map(|write| write.entry.last_write().stamp) else {
            for waiter in waiters {
                waiter.fail(|_| unreachable!("nothing was planned"));
            }
            return;
        };
        let writes = ap_record.writes.iter().map(|write| (write.key.clone(), write.entry.last_write()));
        let writes: Vec<_> = writes.collect();
        let bytes = ap_record.encode();
        let first = ap_record.first.map_or(0, |first| first.number);
        let is_crdt = ap_record.writes.iter().any(|write| write.entry.rule != MergeRule::Lww);
        let pending = is_crdt.then(|| ap_record.writes.clone());
        match self.core.log.append(ap_record, bytes.clone(), trace.clone()).await {
            Ok(appended) => {
                self.core.observe(last);
                if let Some(writes) = pending {
                    self.pending_entries.add(appended.index, writes);
                }
                self.core.allocator.advance(writes.len());
                let round =
                    Round { index: appended.index, first, bytes, writes: Arc::new(writes), waiters, _span: span };
                self.core.node.tasks.spawn(TRACE.scope(trace, self.clone().replicate_round(round, appended, permit)));
            }
            // The versions and dots never left this node, so the next round reuses them.
            Err(error) => {
                span.fail("storage");
                let error = append_error(&self.core, error);
                for waiter in waiters {
                    waiter.fail(|_| error.clone());
                }
            }
        }
    }

    /// Refuses the requests that write to an unreadable row, whose record would hold up the log. Returns the others.
    async fn refuse_damaged_keys(&self, queued: Vec<QueuedWrite>) -> Vec<QueuedWrite> {
        let mut readable = Vec::with_capacity(queued.len());
        for write in queued {
            let operations = write.request.commands.iter().flat_map(|command| &command.operations);
            let keys = operations.map(|operation| operation.key().clone()).collect();
            match self.core.look_up_all(keys).await {
                Err(damage @ StorageError::Damaged(_)) => write.refuse(append_error(&self.core, damage)),
                Ok(_) | Err(_) => readable.push(write),
            }
        }
        readable
    }

    /// Sends a round to all replicas, responds to each waiter once enough have acknowledged, and records hints for
    /// those that do not.
    async fn replicate_round(
        self: Arc<Self>,
        mut round: Round,
        appended: AppendedRecord,
        permit: OwnedSemaphorePermit,
    ) {
        let mut own = Some((appended, permit));
        let mut resolved = BTreeSet::new();
        let mut epoch_changes = 0;
        let mut time_max = None;
        loop {
            let (acks, newest) = self.count_acks(&mut round, own.take(), time_max, &mut resolved).await;
            if round.waiters.is_empty() {
                break;
            }
            let is_given_up = if newest > acks.epoch() {
                epoch_changes += 1;
                time_max = None;
                epoch_changes > EPOCH_CHANGES_MAX || !self.core.wait_for_epoch(newest, REPLICATE_TIMEOUT).await
            } else {
                for waiter in round.waiters.extract_if(.., |waiter| waiter.time_for_resend().is_zero()) {
                    waiter.respond(&self.core, &acks);
                }
                time_max = round.waiters.iter().map(Waiter::time_for_resend).min();
                time_max.is_none() || self.core.stop_reason().is_some() || self.core.node.health.causes().draining
            };
            if is_given_up {
                for waiter in round.waiters.drain(..) {
                    waiter.respond(&self.core, &acks);
                }
                break;
            }
            // Resend with the current epoch, so that replicas with an older map wait for it.
            if let Ok(ap_record) = ApRecord::decode(round.bytes.clone()) {
                round.bytes = ApRecord { epoch: self.core.config().settings.epoch, ..ap_record }.encode();
            }
        }
        // A replica added in the meantime was not sent the round, and its full repair may already be past these keys.
        for (replica, _) in self.core.others() {
            if !resolved.contains(&replica) {
                self.core.hints.add_hints(replica, round.index, round.writes.clone()).await;
            }
        }
    }

    /// Sends the round and counts acknowledgements once, for at most `time_max`. Waiters that would fail stay in the
    /// round if a replica has a newer map, or has timed out while they have time left. Replicas that acknowledged or
    /// got a hint are added to `resolved`. Returns the counts and the newest epoch seen.
    async fn count_acks(
        self: &Arc<Self>,
        round: &mut Round,
        own: Option<(AppendedRecord, OwnedSemaphorePermit)>,
        time_max: Option<Duration>,
        resolved: &mut BTreeSet<ReplicaId>,
    ) -> (AckTracker, u64) {
        let config = self.core.config();
        let mut acks = AckTracker::new(JointQuorum::of(&config, self.core.id), self.core.id);
        let index = round.index;
        let epoch = acks.epoch();
        let mut newest = epoch;
        // Hints are recorded only after the local apply, because a full repair covers only applied rows.
        let mut missed = Vec::new();
        let mut unseen = BTreeSet::new();
        let mut has_failed_waiter = false;
        let mut has_timeout = false;
        let mut events: FuturesUnordered<BoxFuture<'_, RoundEvent>> = FuturesUnordered::new();
        let (appended, mut permit) = own.unzip();
        match appended {
            Some(appended) if !planted!("own-copy-not-awaited") => {
                events.push(appended.applied().map(RoundEvent::Local).boxed());
            }
            Some(_) | None => acks.ack_local(self.core.is_joint_in(epoch)),
        }
        for peer in others(&config, self.core.node.me()) {
            events.push(self.replicate_to(peer, round.bytes.clone(), time_max).boxed());
        }
        while let Some(event) = events.next().await {
            match event {
                RoundEvent::Local(Ok(_)) => {
                    self.pending_entries.remove_applied(index);
                    drop(permit.take());
                    acks.ack_local(self.core.is_joint_in(epoch));
                }
                RoundEvent::Local(Err(error)) => {
                    // The write may survive on other replicas, so its effect is unknown.
                    let why = error.to_string();
                    let lost = |_| WriteError::Poisoned { why: why.clone(), effect: Effect::Unknown };
                    for waiter in round.waiters.drain(..) {
                        waiter.fail(lost);
                    }
                    drop(permit.take());
                }
                RoundEvent::Remote(replica, Ok(ReplicateResponse { header, superseded: newer })) => {
                    for newer in newer.iter() {
                        self.core.observe(newer.by);
                    }
                    unseen.extend(newer.iter().filter(|newer| newer.is_concurrent).map(|newer| newer.position));
                    self.core.replicated_dots.add(self.core.node.actor, round.first, round.writes.len());
                    self.core.hints.ack_for_peer(replica, index);
                    resolved.insert(replica);
                    newest = newest.max(header.epoch);
                    count_ack(&mut acks, replica, header);
                }
                RoundEvent::Remote(replica, Err(error)) => {
                    acks.fail(replica, error.to_string());
                    missed.push(replica);
                    if let ApError::Call(CallError::Timeout(waited)) = error
                        && (has_failed_waiter || !round.waiters.is_empty())
                    {
                        self.ack_timeouts.record_timeout(replica, waited);
                        has_timeout = true;
                    }
                }
            }
            let decided = round.waiters.extract_if(.., |waiter| match acks.status(waiter.ack) {
                AckStatus::Reached => true,
                AckStatus::Failed => newest <= epoch && (!has_timeout || waiter.time_for_resend().is_zero()),
                AckStatus::Pending => false,
            });
            for waiter in decided {
                has_failed_waiter |= matches!(acks.status(waiter.ack), AckStatus::Failed);
                waiter.respond(&self.core, &acks);
            }
            // Hints are recorded only after all waiters are answered, so that recording them delays no client. Until
            // then the log retains the round.
            if acks.has_local_ack() && round.waiters.is_empty() {
                self.add_hints_for_missed(&mut missed, round, resolved).await;
            }
        }
        if acks.has_local_ack() {
            self.add_hints_for_missed(&mut missed, round, resolved).await;
        }
        let lost = unseen.into_iter().filter_map(|write_index| Some(round.writes.get(write_index as usize)?.1));
        self.core.lost_updates.record(&self.core.shard, lost);
        (acks, newest)
    }

    /// Records hints for the replicas that missed the round.
    async fn add_hints_for_missed(
        &self,
        missed: &mut Vec<ReplicaId>,
        round: &Round,
        resolved: &mut BTreeSet<ReplicaId>,
    ) {
        for replica in missed.drain(..) {
            if resolved.insert(replica) {
                self.core.hints.add_hints(replica, round.index, round.writes.clone()).await;
            }
        }
    }

    /// Sends a record to another replica.
    async fn replicate_to(&self, peer: Peer, record: Bytes, time_max: Option<Duration>) -> RoundEvent {
        let sent = Instant::now();
        let time_limit = self.ack_timeouts.of(peer.0);
        let call = self.core.send(MessageKind::Replicate, Lane::Data, peer, record, time_limit);
        let response = match time_max {
            // `time_max` is enforced here, because the transport extends its own time limit on a busy link.
            Some(time_max) => timeout(time_max, call).await.unwrap_or(Err(CallError::Timeout(time_max))),
            None => call.await,
        };
        if response.is_ok() && time_limit > REPLICATE_TIMEOUT {
            self.ack_timeouts.record_ack(peer.0, sent.elapsed());
        }
        RoundEvent::Remote(
            peer.0,
            response.map_err(ApError::from).and_then(|bytes| Ok(ReplicateResponse::decode(bytes)?)),
        )
    }
}

/// Counts an acknowledgement only if it is from the round's epoch.
fn count_ack(acks: &mut AckTracker, replica: ReplicaId, header: ReplyHeader) {
    if header.epoch == acks.epoch() || planted!("epochs-mixed") {
        acks.ack_from(replica, header.is_joint);
    } else {
        let why = format!("replica {replica} stored the write but {}", header.why_not_counted());
        acks.fail(replica, why);
    }
}

fn stopped_error(core: &ReplicaCore, effect: Effect) -> WriteError {
    match core.node.health.causes().poisoned {
        Some(why) => WriteError::Poisoned { why, effect },
        None => {
            let why = core.stop_reason().unwrap_or("the node is stopping").to_owned();
            WriteError::Stopped { shard: core.shard_id(), why, effect }
        }
    }
}

pub(super) fn unrepaired_error(core: &ReplicaCore) -> WriteError {
    let why = "its replica on this node is being repaired after an unclean restart: ask another node".to_owned();
    WriteError::Stopped { shard: core.shard_id(), why, effect: Effect::None }
}

pub(super) fn append_error(core: &ReplicaCore, error: StorageError) -> WriteError {
    match error {
        StorageError::DiskFull(why) => WriteError::DiskFull { why },
        StorageError::Stopped => stopped_error(core, Effect::None),
        StorageError::Damaged(_) => {
            WriteError::Stopped { shard: core.shard_id(), why: error.to_string(), effect: Effect::None }
        }
        error => WriteError::Poisoned { why: error.to_string(), effect: Effect::None },
    }
}

/// The dot of the next write coordinated here.
pub(super) fn next_dot(core: &ReplicaCore) -> Dot {
    let own = core.node.actor;
    let start = if planted!("dot-issued-twice") { StartCount(1) } else { own.start };
    Dot { actor: Actor { start, ..own }, number: core.allocator.next_dot() }
}

pub(super) fn check_key(core: &ReplicaCore, key: &[u8]) -> Result<(), WriteError> {
    if core.shard.spec().range.contains(key) {
        return Ok(());
    }
    let shard = core.shard_id();
    let epoch = core.config().settings.epoch;
    Err(WriteError::StaleEpoch { shard, epoch, why: "a written key is outside this shard's range".into() })
}
