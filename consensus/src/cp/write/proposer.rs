//! Proposal batching: drains a group's queue into Raft log entries.
//!
//! ```text
//!   queue ──▶ one entry, encoded once ──▶ openraft ──▶ majority ──▶ apply ──▶ one outcome per command
//!              while up to `proposals_in_flight_max` earlier ones are in flight; no timer
//! ```
//!
//! While an entry is in flight, the next is proposed only if it has at least as many commands (Nagle's algorithm).
//! Otherwise closed-loop callers would stay split into small groups forever, each paying for an entry. An entry stuck
//! for an election timeout no longer blocks the queue, since later commands may need to be refused. On a CPU-bound
//! node the proposer also waits for the next cross-shard batch. With a distant majority it waits less: see `pacing`.
//!
//! **Invariant.** A command refused here, or by openraft before the append, has `Effect::None`. Any other failure has
//! `Effect::Unknown`. Nothing is proposed before the group's initial settings are applied.

use super::{
    cross_shard_batch::BatchSlot,
    pacing::Pacing,
    queue::{AppliedCommand, ProposalQueue, ProposalResult, QueuedCommand},
};
use crate::{
    cp::{
        codec::raft::encode_proposal,
        metrics,
        replication::full_follower::{deletes_keys, deletes_rows, is_recording, is_recording_by_request},
        state::{GroupState, RaftRole},
        storage::state_machine::StateMachine,
        types::{ApplyResult, EncodedProposal, LogId, Types, position},
    },
    shared::{batching::BatchDelay, config::METADATA_SHARD, span::Span},
};
use bytes::Bytes;
use futures::{
    StreamExt,
    future::{BoxFuture, OptionFuture},
    stream::FuturesUnordered,
};
use kvorum_api::{Effect, Refused, WriteError};
use kvorum_storage::{
    Operation, Outcome, RequestId,
    command::{Command, Proposal},
    consumer::is_refused_when_full,
    history::HistoryCommand,
    txn::{Step, Table, TxnCommand},
};
use openraft::{
    Raft, ReadPolicy,
    errors::{ClientWriteError, ForwardReason, LinearizableReadError, RaftError},
    impls::ProgressResponder,
};
use std::sync::Arc;
use tokio::time::{Instant, sleep_until};

/// Turns queued commands into Raft proposals.
#[derive(Clone)]
pub(crate) struct Proposer {
    core: Arc<GroupState>,
    raft: Raft<Types, StateMachine>,
    queue: Arc<ProposalQueue>,
}

/// The outcome of one attempt to propose an entry.
enum Attempt {
    Applied(LogId, ApplyResult),
    /// openraft had no recent acknowledgement from a majority and appended nothing.
    LeaseExpired,
    Failed(WriteError),
}

impl Proposer {
    pub(crate) fn new(core: Arc<GroupState>, raft: Raft<Types, StateMachine>, queue: Arc<ProposalQueue>) -> Self {
        Proposer { core, raft, queue }
    }

    /// Runs until aborted. Waiting callers then see that the replica stopped.
    pub(crate) async fn run(self) {
        let mut in_flight: FuturesUnordered<BoxFuture<'static, usize>> = FuturesUnordered::new();
        let mut commands_in_flight = 0;
        let mut batch_delay = BatchDelay::default();
        let mut last_progress = Instant::now();
        let mut pacing = Pacing::of(&self.core);
        let limits = self.core.context.size_limits;
        let batcher = &self.core.batcher;
        let mut is_initialized = false;
        let mut busy = None;
        let mut batch_wait: Option<BoxFuture<'_, BatchSlot>> = None;
        loop {
            if last_progress >= pacing.valid_until {
                pacing = Pacing::of(&self.core);
            }
            let has_room = in_flight.len() < pacing.in_flight_max && batch_wait.is_none();
            let is_due = last_progress.elapsed() >= pacing.wait_max;
            let commands_min =
                if is_due { 1 } else { commands_in_flight.clamp(1, limits.proposal_commands_max.max(1)) };
            let slot = tokio::select! {
                // Completions first: they free capacity for new proposals, and the cross-shard batch waits for them.
                biased;
                Some(commands) = in_flight.next() => {
                    commands_in_flight -= commands;
                    if !pacing.is_distant {
                        last_progress = Instant::now();
                    }
                    busy.take_if(|_| in_flight.is_empty());
                    self.queue.set_in_flight(in_flight.len());
                    continue;
                }
                Some(slot) = OptionFuture::from(batch_wait.as_mut()) => Some(slot),
                () = sleep_until(last_progress + pacing.wait_max), if has_room && commands_min > 1 => continue,
                () = self.queue.wait(commands_min), if has_room => None,
            };
            // A full proposal gains nothing from waiting.
            let may_grow = || !self.queue.has_full_proposal(limits.proposal_bytes_max, limits.proposal_commands_max);
            if batch_wait.take().is_none() && is_initialized && batcher.should_batch() && may_grow() {
                batch_wait = Some(Box::pin(batcher.wait_for_batch()));
                continue;
            }
            self.queue.set_in_flight(in_flight.len() + 1);
            if !is_initialized {
                is_initialized = self.propose_initial_settings().await.is_ok();
            }
            if slot.is_none() {
                self.queue.yield_for_batch(&mut batch_delay).await;
            }
            let mut batch = self.queue.take(limits.proposal_bytes_max, limits.proposal_commands_max);
            batch_delay.record_batch(batch.len());
            if !self.core.context.health.is_clear() || self.core.store.shard.refusing_consumer().is_some() {
                batch = Box::pin(self.answer_repeats(batch)).await;
            }
            let batch = self.admit(batch, is_initialized);
            if !batch.is_empty() {
                commands_in_flight += batch.len();
                last_progress = Instant::now();
                busy.get_or_insert_with(|| batcher.mark_busy());
                in_flight.push(Box::pin(self.clone().propose_batch(batch, slot)));
            }
            self.queue.set_in_flight(in_flight.len());
        }
    }

    /// Proposes the initial settings as the group's first command. Nothing else is in flight, because nothing is
    /// admitted until this succeeds.
    async fn propose_initial_settings(&self) -> Result<(), WriteError> {
        let shard = &self.core.store.shard;
        if shard.state().settings.is_some() {
            return Ok(());
        }
        let RaftRole::Leader { term } = self.core.role() else { return Err(self.not_leader(None)) };
        // Once this term's first entry is applied, so is everything that earlier leaders committed.
        let mut applied = shard.watch_applied();
        let is_current = applied.wait_for(|applied| applied.is_some_and(|applied| applied.term >= term));
        let time_limit = self.core.context.timing.election_max;
        if tokio::time::timeout(time_limit, is_current).await.is_err() {
            return Err(self.no_quorum("the first entry of this term is not committed"));
        }
        if shard.state().settings.is_some() {
            return Ok(());
        }
        if let Some(why) = self.core.time_doubt() {
            return Err(WriteError::ClockSuspect { why });
        }
        tracing::debug!(shard = %self.core.shard_id(), "proposing the initial settings");
        let initial_settings = Command::Configure(self.core.config.settings.clone());
        self.propose_commands(vec![initial_settings], Bytes::new()).await.map(|_| ())
    }

    /// Answers retries with their stored outcomes, if a full disk or backlog would refuse them before the deduplication
    /// in `apply`. Such a refusal can last until the request id expires, and the client would never learn the outcome.
    /// Returns the other commands.
    async fn answer_repeats(&self, batch: Vec<QueuedCommand>) -> Vec<QueuedCommand> {
        let requests: Vec<_> = batch.iter().map(|pending| self.request_without_room(&pending.command)).collect();
        if requests.iter().all(Option::is_none) {
            return batch;
        }
        // The lookup has a time limit, so that a disk that hangs does not turn prompt refusals into timeouts.
        let lookup = tokio::time::timeout(self.core.context.timing.heartbeat, self.applied_outcomes(requests));
        let Ok(Some(recalled)) = lookup.await else { return batch };
        let position = self.core.applied();
        let mut others = Vec::with_capacity(batch.len());
        for (pending, stored) in batch.into_iter().zip(recalled) {
            match stored {
                Some(outcome) => pending.responder.respond(Ok(AppliedCommand { outcome, position })),
                None => others.push(pending),
            }
        }
        others
    }

    /// The stored outcome of each request, once the applied position includes them. `None` if there is none to give.
    async fn applied_outcomes(&self, requests: Vec<Option<RequestId>>) -> Option<Vec<Option<Outcome>>> {
        let shard = self.core.store.shard.clone();
        let recall = move || requests.iter().map(|request| shard.try_recall(request.as_ref()?)).collect::<Vec<_>>();
        let outcomes = self.core.context.env.blocking.run(recall).await;
        if outcomes.iter().all(Option::is_none) {
            return None;
        }
        // Reads rely on a leader having applied what it acknowledges, so the outcomes wait until the saved commit index
        // is applied. That index covers them, because openraft saves a commit before it applies it.
        let committed = self.core.store.with_bounds(|bounds| bounds.committed.as_ref().map(position));
        let mut applied = self.core.store.shard.watch_applied();
        let is_applied = applied.wait_for(|applied| *applied >= committed).await.is_ok();
        is_applied.then_some(outcomes)
    }

    /// The request id of a command that a full disk or backlog would refuse.
    fn request_without_room(&self, command: &Command) -> Option<RequestId> {
        let request = match command {
            Command::Write(write) => write.request?,
            Command::Txn(txn) if let TxnCommand::Commit(commit) = &**txn => commit.request?,
            _ => return None,
        };
        match self.rejection(command)? {
            WriteError::DiskFull { .. } | WriteError::Refused(Refused::BacklogFull { .. }) => Some(request),
            _ => None,
        }
    }

    /// Refuses commands that must not be proposed and returns the rest.
    fn admit(&self, batch: Vec<QueuedCommand>, is_initialized: bool) -> Vec<QueuedCommand> {
        let mut admitted = Vec::with_capacity(batch.len());
        for pending in batch {
            let rejection = self.rejection(&pending.command).or_else(|| {
                (!is_initialized).then(|| self.no_quorum("the shard's initial settings are not committed yet"))
            });
            match rejection {
                Some(error) => pending.responder.respond(Err(error)),
                None => admitted.push(pending),
            }
        }
        admitted
    }

    /// The error for a command that must not be proposed now, if any.
    fn rejection(&self, command: &Command) -> Option<WriteError> {
        let shard = self.core.shard_id();
        if !self.core.context.health.is_clear() {
            let causes = self.core.context.health.causes();
            if let Some(why) = causes.poisoned {
                return Some(WriteError::Poisoned { why, effect: Effect::None });
            }
            if let Some(why) = self.core.time_doubt() {
                return Some(WriteError::ClockSuspect { why });
            }
            if shard != METADATA_SHARD
                && matches!(self.core.role(), RaftRole::Leader { .. })
                && let Some(why) = causes.disk_full.or_else(|| self.core.no_space_reason())
            {
                if needs_disk_space(command) && !self.is_urgent_setting(command) {
                    return Some(WriteError::DiskFull { why });
                }
                if deletes_keys(command) && is_recording_by_request(&self.core) {
                    let why = format!(
                        "{why}; a delete frees nothing while history or a snapshot keeps the old row: run `kvctl \
                         keyspace alter --history off`, and release what `kvctl snapshot list` shows"
                    );
                    return Some(WriteError::DiskFull { why });
                }
            }
            if causes.draining && is_client_request(command) {
                return Some(Refused::Draining.into());
            }
        }
        match self.core.role() {
            RaftRole::Leader { .. } => {
                if self.core.store.shard.refusing_consumer().is_some() && is_refused_when_full(command) {
                    return Some(Refused::BacklogFull { shard }.into());
                }
                None
            }
            RaftRole::Follower { leader } => Some(self.not_leader(leader)),
            RaftRole::Stopped { why } => Some(WriteError::Stopped { shard, why, effect: Effect::None }),
        }
    }

    /// Whether a command changes a setting that must be accepted on a full disk. Shortening the history and lowering
    /// the bound free space, and a fenced shard must be able to reopen.
    fn is_urgent_setting(&self, command: &Command) -> bool {
        let Command::Configure(settings) = command else { return false };
        let Some(applied) = self.core.store.shard.state().settings else { return false };
        applied.history != settings.history || applied.bounds != settings.bounds || applied.fence < settings.fence
    }

    /// Proposes a batch and delivers each command's result. Returns the number of commands.
    async fn propose_batch(self, batch: Vec<QueuedCommand>, slot: Option<BatchSlot>) -> usize {
        let count = batch.len();
        if let Some(slot) = &slot {
            slot.add_commands(count);
        }
        let (mut span, trace) = Span::shared("cp.replicate", batch.iter().map(|pending| &pending.trace));
        span.number("kvorum.shard", self.core.shard_id().0);
        span.number("kvorum.commands", count as u64);
        let joinable = self.queue.accept_retries(&batch);
        let (commands, responders): (Vec<_>, Vec<_>) =
            batch.into_iter().map(|pending| (pending.command, pending.responder)).unzip();
        let results: Vec<ProposalResult> = match self.propose_commands(commands, trace).await {
            Ok(decided) => decided.into_iter().map(Ok).collect(),
            Err(error) => {
                span.fail("not_applied");
                vec![Err(error); responders.len()]
            }
        };
        drop(span);
        assert_eq!(results.len(), responders.len(), "a shard returns one outcome per applied command");
        for (index, request) in joinable {
            self.queue.answer_retries(request, &results[index]);
        }
        for (responder, result) in responders.into_iter().zip(results) {
            responder.respond(result);
        }
        count
    }

    /// Proposes commands as one entry. Retries once if openraft first needs an acknowledgement from a majority.
    async fn propose_commands(
        &self,
        mut commands: Vec<Command>,
        trace: Bytes,
    ) -> Result<Vec<AppliedCommand>, WriteError> {
        metrics::proposed(commands.len());
        // The searches for deletes below matter only if a disk is full, so a healthy cluster skips them.
        let is_healthy = self.core.context.health.is_clear();
        let ends_holds = !is_healthy && self.must_end_transient_holds(&commands);
        if ends_holds {
            commands.insert(0, Command::History(HistoryCommand::EndTransient));
        }
        let hlc = &self.core.context.hlc;
        let proposal =
            Proposal { time_ms: hlc.physical_ms(), stamp: hlc.now(), actor: self.core.context.actor, commands };
        let encoded = EncodedProposal { trace, ..encode_proposal(&proposal) };
        let has_deletes =
            !is_healthy && proposal.commands.iter().any(deletes_rows) && (ends_holds || !is_recording(&self.core));
        drop(proposal);
        let (log_id, applied_result) = match self.attempt(encoded.clone()).await {
            Attempt::Applied(log_id, applied_result) => (log_id, applied_result),
            Attempt::Failed(error) => return Err(error),
            Attempt::LeaseExpired => {
                self.confirm_leadership().await?;
                match self.attempt(encoded).await {
                    Attempt::Applied(log_id, applied_result) => (log_id, applied_result),
                    Attempt::Failed(error) => return Err(error),
                    Attempt::LeaseExpired => return Err(self.no_quorum("no majority has responded recently")),
                }
            }
        };
        // The entry is applied, but a poisoned node acknowledges nothing.
        if let Some(why) = self.poisoned() {
            return Err(WriteError::Poisoned { why, effect: Effect::Unknown });
        }
        if has_deletes {
            self.core.pending_deletes.record(log_id.index);
        }
        applied_result.outcomes.iter().for_each(metrics::evaluated);
        let position = position(&log_id);
        let outcomes = applied_result.outcomes.into_iter().skip(usize::from(ends_holds));
        Ok(outcomes.map(|outcome| AppliedCommand { outcome, position }).collect())
    }

    /// Whether these commands delete keys on a full disk, and only the holds of reads would keep the old rows.
    fn must_end_transient_holds(&self, commands: &[Command]) -> bool {
        let is_full = self.core.context.health.causes().disk_full.is_some() || self.core.no_space_reason().is_some();
        is_full && commands.iter().any(deletes_keys) && is_recording(&self.core) && !is_recording_by_request(&self.core)
    }

    async fn attempt(&self, encoded: EncodedProposal) -> Attempt {
        let shard = self.core.shard_id();
        let term = match self.core.role() {
            RaftRole::Leader { term } => term,
            RaftRole::Follower { leader } => return Attempt::Failed(self.not_leader(leader)),
            RaftRole::Stopped { why } => {
                return Attempt::Failed(WriteError::Stopped { shard, why, effect: Effect::None });
            }
        };
        let (responder, decided) = ProgressResponder::complete_only();
        if let Err(fatal) = self.raft.write(encoded).with_leader(term).responder(responder).await {
            return Attempt::Failed(self.stopped(fatal.to_string()));
        }
        match decided.await {
            Ok(Ok(response)) => Attempt::Applied(response.log_id, response.data),
            Ok(Err(ClientWriteError::ForwardToLeader(forward))) => match forward.reason {
                ForwardReason::LeaseExpired => Attempt::LeaseExpired,
                ForwardReason::LeadershipTransfer => Attempt::Failed(self.not_leader(forward.leader_id)),
                ForwardReason::NotLeader => Attempt::Failed(self.leadership_lost(forward.to_string())),
            },
            Ok(Err(error)) => Attempt::Failed(self.leadership_lost(error.to_string())),
            Err(_) => Attempt::Failed(self.stopped("the replica stopped".to_owned())),
        }
    }

    /// Confirms leadership with a majority. Nothing is appended yet, so a failure has no effect.
    async fn confirm_leadership(&self) -> Result<(), WriteError> {
        match self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(self.not_leader(forward.leader_id))
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(missing))) => {
                Err(self.no_quorum(&missing.to_string()))
            }
            Err(RaftError::Fatal(fatal)) => {
                Err(WriteError::Stopped { shard: self.core.shard_id(), why: fatal.to_string(), effect: Effect::None })
            }
        }
    }

    fn poisoned(&self) -> Option<String> {
        let health = &self.core.context.health;
        if health.is_clear() { None } else { health.causes().poisoned }
    }

    fn not_leader(&self, leader: Option<u64>) -> WriteError {
        WriteError::NotLeader { shard: self.core.shard_id(), leader: self.core.leader_hint(leader) }
    }

    fn no_quorum(&self, why: &str) -> WriteError {
        WriteError::NoQuorum { shard: self.core.shard_id(), why: why.to_owned() }
    }

    fn leadership_lost(&self, why: String) -> WriteError {
        WriteError::LeadershipLost { shard: self.core.shard_id(), why }
    }

    /// The error for a replica that stopped after the entry was passed to openraft.
    fn stopped(&self, why: String) -> WriteError {
        match self.poisoned() {
            Some(why) => WriteError::Poisoned { why, effect: Effect::Unknown },
            None => WriteError::Stopped { shard: self.core.shard_id(), why, effect: Effect::Unknown },
        }
    }
}

/// Whether a command may use more disk space than it frees.
pub(crate) fn needs_disk_space(command: &Command) -> bool {
    match command {
        Command::Write(write) => {
            write.operations.iter().any(|operation| !matches!(operation, Operation::Delete { .. }))
        }
        Command::Maintain { .. } | Command::Evict(_) | Command::Split(_) | Command::Consumer(_) => false,
        Command::Configure(_) => true,
        Command::Backup(command) => command.is_load(),
        // A hold would keep the rows that deletes are meant to free.
        Command::History(command) => matches!(command, HistoryCommand::Keep { .. }),
        // Ending a transaction or a lease must be possible on a full disk.
        Command::Txn(_) => command.steps().any(|step| {
            matches!(
                step,
                Step::Write(Table::Data, Operation::Put { .. } | Operation::Increment { .. } | Operation::Touch { .. })
                    | Step::PutCollection(_)
                    | Step::SpliceCollection(_)
            )
        }),
    }
}

fn is_client_request(command: &Command) -> bool {
    matches!(command, Command::Write(_)) || matches!(command, Command::Txn(command) if command.part().is_some())
}
