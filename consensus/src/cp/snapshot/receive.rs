//! Snapshot receiver: stages and verifies the chunks, then passes the snapshot to openraft.
//!
//! ```text
//!   message ─▶ step ─▶ already running or done? wait for its result
//!                  └─▶ else run it in a task of this replica and wait for the result
//! ```
//!
//! **Invariant.** openraft gets a snapshot only after everything it would panic on has been checked: the snapshot is
//! complete, matches what was announced, and contradicts neither the sender's vote nor the local commit index. A
//! cancelled call aborts nothing: a started step runs once, and a retried message joins it. Steps run one at a time, so
//! a stage is never deleted while it is being written.

use crate::cp::{
    codec::{
        raft::decode_stored_membership,
        snapshot::{SnapshotBegin, SnapshotChunk, SnapshotFinish, SnapshotProgress},
    },
    error::SnapshotError,
    state::GroupState,
    storage::state_machine::{SnapshotBytes, StateMachine},
    types::{LogId, SnapshotMeta, Types, Vote, log_id},
};
use futures::future::BoxFuture;
use kvorum_storage::{
    StorageError,
    cp_shard::{SnapshotReceiver, StagedSnapshot},
};
use openraft::{Raft, Snapshot};
use parking_lot::Mutex;
use std::{cmp::Ordering, sync::Arc, time::Duration};
use tokio::{sync::watch, task::JoinSet, time::Instant};

/// How long an unfinished snapshot is kept without a message from its sender.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(120);

type StepResult = Result<SnapshotProgress, SnapshotError>;

/// A snapshot being received.
struct IncomingSnapshot {
    begin: SnapshotBegin,
    from: u64,
    next: u64,
    last_contact: Instant,
    stage: u64,
    /// `None` while a chunk is being written.
    receiver: Option<SnapshotReceiver>,
}

/// Identifies a step. A retried message maps to the same step.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Step {
    from: u64,
    session: u64,
    kind: StepKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StepKind {
    Begin,
    Chunk(u64),
    Finish,
}

/// The latest step and a channel for its result.
struct RunningStep {
    key: Step,
    result_rx: watch::Receiver<Option<StepResult>>,
}

impl RunningStep {
    fn is_running(&self) -> bool {
        self.result_rx.borrow().is_none() && self.result_rx.has_changed().is_ok()
    }
}

/// How to handle a message.
enum Plan {
    Reply(StepResult),
    Run(BoxFuture<'static, StepResult>),
}

#[derive(Default)]
struct State {
    incoming: Option<IncomingSnapshot>,
    work: Option<RunningStep>,
    /// The sender and session of the last snapshot that was installed or no longer needed, in case the reply is lost
    /// and the sender retries.
    finished: Option<(u64, u64)>,
}

/// The state shared with the step tasks.
struct Stager {
    core: Arc<GroupState>,
    state: Mutex<State>,
}

/// Receives at most one snapshot at a time. A new attempt replaces the current one, unless that is being installed.
pub(crate) struct SnapshotInbox {
    stager: Arc<Stager>,
    /// The task that stages or installs the latest part of a snapshot. It stops with the Raft group, not with the call
    /// that started it.
    tasks: Mutex<JoinSet<()>>,
}

impl SnapshotInbox {
    pub(crate) fn new(core: Arc<GroupState>) -> Self {
        let stager = Arc::new(Stager { core, state: Mutex::default() });
        SnapshotInbox { stager, tasks: Mutex::new(JoinSet::new()) }
    }

    /// Starts a transfer. A sender with an older vote immediately gets the newer vote back.
    pub(crate) async fn begin(&self, from: u64, begin: SnapshotBegin) -> StepResult {
        let vote = self.stager.vote();
        if vote.partial_cmp(&begin.vote) == Some(Ordering::Greater) {
            return Ok(SnapshotProgress { vote, next: 0 });
        }
        let key = Step { from, session: begin.session, kind: StepKind::Begin };
        self.touch(from, begin.session);
        let plan = |state: &mut State| {
            let current = state.incoming.as_ref().filter(|current| current.begin == begin && current.from == from);
            if let Some(current) = current {
                return Plan::Reply(Ok(SnapshotProgress { vote, next: current.next }));
            }
            Plan::Run(Box::pin(self.stager.clone().begin(state.incoming.take(), from, begin)))
        };
        self.step(key, plan).await
    }

    /// Writes one chunk. A duplicate is acknowledged but not written again.
    pub(crate) async fn chunk(&self, from: u64, chunk: SnapshotChunk) -> StepResult {
        let key = Step { from, session: chunk.session, kind: StepKind::Chunk(chunk.number) };
        self.touch(from, chunk.session);
        let plan = |state: &mut State| {
            let is_same_session =
                |current: &&mut IncomingSnapshot| current.begin.session == chunk.session && current.from == from;
            let Some(current) = state.incoming.as_mut().filter(is_same_session) else {
                return Plan::Reply(Err(SnapshotError::UnknownSession));
            };
            if chunk.number.checked_add(1) == Some(current.next) {
                return Plan::Reply(Ok(SnapshotProgress { vote: self.stager.vote(), next: current.next }));
            }
            if chunk.number != current.next {
                let why = SnapshotError::OutOfOrder { found: chunk.number, expected: current.next };
                return Plan::Reply(Err(why));
            }
            match current.receiver.take() {
                Some(receiver) => Plan::Run(Box::pin(self.stager.clone().put(receiver, chunk))),
                None => Plan::Reply(Err(SnapshotError::ChunkFailed)),
            }
        };
        self.step(key, plan).await
    }

    /// Verifies and installs the snapshot, which may take much longer than one call.
    pub(crate) async fn finish(
        &self,
        from: u64,
        finish: SnapshotFinish,
        raft: &Raft<Types, StateMachine>,
    ) -> StepResult {
        let key = Step { from, session: finish.session, kind: StepKind::Finish };
        let plan = |state: &mut State| {
            if state.finished == Some((from, finish.session)) {
                return Plan::Reply(Ok(SnapshotProgress { vote: self.stager.vote(), next: finish.chunks }));
            }
            let is_this = |current: &mut IncomingSnapshot| {
                current.begin.session == finish.session && current.from == from && current.next == finish.chunks
            };
            match state.incoming.take_if(is_this) {
                Some(incoming) => Plan::Run(Box::pin(self.stager.clone().finish(incoming, raft.clone()))),
                None => Plan::Reply(Err(SnapshotError::Incomplete)),
            }
        };
        self.step(key, plan).await
    }

    /// Resets the idle timer. A rate-limited sender repeats its last message as a keepalive.
    fn touch(&self, from: u64, session: u64) {
        let mut state = self.stager.state.lock();
        if let Some(current) =
            state.incoming.as_mut().filter(|current| current.from == from && current.begin.session == session)
        {
            current.last_contact = Instant::now();
        }
    }

    /// Joins the step if it is running or done. Otherwise waits for the current step and then runs `plan`.
    async fn step(&self, key: Step, plan: impl FnOnce(&mut State) -> Plan) -> StepResult {
        let mut result_rx = loop {
            let mut other = {
                let mut state = self.stager.state.lock();
                match &state.work {
                    Some(work) if work.key == key => break work.result_rx.clone(),
                    Some(work) if work.is_running() && work.key.kind == StepKind::Finish => {
                        return Err(SnapshotError::Installing);
                    }
                    Some(work) if work.is_running() => work.result_rx.clone(),
                    Some(_) | None => match plan(&mut state) {
                        Plan::Reply(result) => return result,
                        Plan::Run(work) => {
                            let result_rx = self.spawn(work);
                            state.work = Some(RunningStep { key, result_rx: result_rx.clone() });
                            break result_rx;
                        }
                    },
                }
            };
            // The other step's result does not matter.
            let _ = other.wait_for(Option::is_some).await;
        };
        let result = result_rx.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
        result.unwrap_or(Err(SnapshotError::Interrupted))
    }

    fn spawn(&self, work: BoxFuture<'static, StepResult>) -> watch::Receiver<Option<StepResult>> {
        let (result_tx, result_rx) = watch::channel(None);
        let mut tasks = self.tasks.lock();
        while let Some(ended) = tasks.try_join_next() {
            if let Err(error) = ended {
                tracing::error!(group = %self.stager.core.group, %error, "the snapshot receive task failed");
            }
        }
        tasks.spawn(async move {
            let result = work.await;
            result_tx.send_replace(Some(result));
        });
        result_rx
    }

    /// Whether a snapshot is being received or installed.
    pub(crate) fn is_busy(&self) -> bool {
        let state = self.stager.state.lock();
        state.incoming.is_some() || state.work.as_ref().is_some_and(RunningStep::is_running)
    }

    /// Discards a snapshot whose sender has been silent for `IDLE_MAX`.
    pub(crate) async fn sweep(&self) {
        let idle = {
            let mut state = self.stager.state.lock();
            if state.work.as_ref().is_some_and(RunningStep::is_running) {
                return;
            }
            state.incoming.take_if(|current| current.last_contact.elapsed() > IDLE_MAX)
        };
        if let Some(IncomingSnapshot { stage, receiver, .. }) = idle {
            self.stager.discard(stage, receiver).await;
        }
    }

    /// Aborts the running step. The next start removes or finishes what it left.
    pub(crate) async fn end(&self) {
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
    }
}

impl Stager {
    fn vote(&self) -> Vote {
        self.core.with_metrics(|metrics| metrics.vote).unwrap_or_else(|| Vote::new(0, self.core.replica.0))
    }

    async fn begin(self: Arc<Self>, previous: Option<IncomingSnapshot>, from: u64, begin: SnapshotBegin) -> StepResult {
        if let Some(IncomingSnapshot { stage, receiver, .. }) = previous {
            self.discard(stage, receiver).await;
        }
        let shard = self.core.store.shard.clone();
        let stage = self.core.store.next_stage();
        let receiver = self.core.store.blocking.run(move || shard.receive_snapshot(stage)).await;
        let receiver = Some(receiver.map_err(|error| self.failed(&error))?);
        tracing::info!(group = %self.core.group, from, last = ?begin.meta.last_log_id, "receiving a snapshot");
        let incoming = IncomingSnapshot { begin, from, next: 0, last_contact: Instant::now(), stage, receiver };
        self.state.lock().incoming = Some(incoming);
        Ok(SnapshotProgress { vote: self.vote(), next: 0 })
    }

    async fn put(self: Arc<Self>, mut receiver: SnapshotReceiver, chunk: SnapshotChunk) -> StepResult {
        let work = move || {
            let put = receiver.put_chunk(&chunk.bytes);
            (receiver, put)
        };
        let (receiver, put) = self.core.store.blocking.background().run(work).await;
        if let Err(error) = put {
            let failed = self.state.lock().incoming.take();
            if let Some(IncomingSnapshot { stage, .. }) = failed {
                self.discard(stage, Some(receiver)).await;
            }
            return Err(self.failed(&error));
        }
        let mut state = self.state.lock();
        let current = state.incoming.as_mut().expect("only the running step changes the incoming snapshot");
        current.receiver = Some(receiver);
        current.next += 1;
        current.last_contact = Instant::now();
        Ok(SnapshotProgress { vote: self.vote(), next: current.next })
    }

    async fn finish(self: Arc<Self>, incoming: IncomingSnapshot, raft: Raft<Types, StateMachine>) -> StepResult {
        let IncomingSnapshot { begin, from, next, stage, receiver, .. } = incoming;
        let Some(receiver) = receiver else {
            return Err(SnapshotError::ChunkFailed);
        };
        let staged = self.core.store.blocking.background().run(move || receiver.finish()).await;
        let committed = self.core.with_metrics(|metrics| metrics.local_committed).flatten();
        let staged = staged.map_err(|error| self.failed(&error));
        let checked = staged.and_then(|staged| {
            self.check_rows_allowed(&staged)?;
            check(&begin, &staged, committed)?;
            Ok(staged)
        });
        let staged = match checked {
            Ok(staged) => staged,
            Err(why) => {
                self.discard(stage, None).await;
                return Err(why);
            }
        };
        let last = begin.meta.last_log_id.map(|last| last.index);
        let snapshot = Snapshot { meta: begin.meta, snapshot: SnapshotBytes::Staged(staged) };
        let reply = raft
            .install_full_snapshot(begin.vote, snapshot)
            .await
            .map_err(|fatal| SnapshotError::Raft(fatal.to_string()))?;
        // If this replica has already committed that far, openraft skips the snapshot and returns at once, even if the
        // log is not durable yet. The leader takes the reply as an acknowledgement.
        if let Some(last) = last {
            self.core.store.wait_durable(last).await.map_err(|error| self.failed(&error))?;
        }
        // The stage is no longer needed. After a failure it is kept, because the next start redoes the install from it.
        self.discard(stage, None).await;
        self.state.lock().finished = Some((from, begin.session));
        Ok(SnapshotProgress { vote: reply.vote, next })
    }

    /// Refuses rows that would overwrite those of a split's children.
    fn check_rows_allowed(&self, staged: &StagedSnapshot) -> Result<(), SnapshotError> {
        if self.core.is_rowless && staged.range.is_some() {
            return Err(SnapshotError::Invalid("the snapshot has rows, but the shard has split".to_owned()));
        }
        Ok(())
    }

    /// Drops the writer and deletes a stage.
    async fn discard(&self, stage: u64, receiver: Option<SnapshotReceiver>) {
        let engine = self.core.store.engine.clone();
        let work = move || {
            drop(receiver);
            engine.discard_stage(stage)
        };
        if let Err(error) = self.core.store.blocking.run(work).await {
            tracing::warn!(group = %self.core.group, stage, %error, "could not delete a staged snapshot; the next start will");
        }
    }

    /// Wraps an error. Disk errors poison the node; bad input from the peer does not.
    fn failed(&self, error: &StorageError) -> SnapshotError {
        self.core.store.poison_if_fatal(error);
        SnapshotError::Storage(error.clone())
    }
}

/// Refuses a snapshot that would make openraft panic.
fn check(begin: &SnapshotBegin, staged: &StagedSnapshot, committed: Option<LogId>) -> Result<(), SnapshotError> {
    let membership = decode_stored_membership(staged.applied.membership.clone()).map_err(SnapshotError::Decode)?;
    let found = SnapshotMeta { last_log_id: staged.applied.position.map(log_id), last_membership: membership };
    if found != begin.meta {
        return Err(SnapshotError::Invalid(format!("snapshot of {found} was announced as {}", begin.meta)));
    }
    let Some(last) = begin.meta.last_log_id else {
        return Err(SnapshotError::Invalid("the snapshot has no last log id".to_owned()));
    };
    if last.leader_id.term > begin.vote.leader_id.term || !begin.vote.committed {
        return Err(SnapshotError::Invalid(format!("snapshot up to {last} cannot come from {}", begin.vote)));
    }
    match committed {
        Some(committed) if last > committed && last.index <= committed.index => Err(SnapshotError::Invalid(format!(
            "snapshot up to {last} contradicts {committed}, which is committed here"
        ))),
        Some(_) | None => Ok(()),
    }
}
