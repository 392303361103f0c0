//! A group's write path: queues commands and waits for their results. Also proposes TTL expiry and settings.
//!
//! **Invariant.** A command that the proposer never took fails with `Effect::None`; any other without a result fails
//! with `Effect::Unknown`.

use super::{
    evictor::Evictor,
    queue::{AppliedCommand, ProposalQueue, ProposalResult},
    reply_handle::ProposalOutcome,
    share_gate::{Admission, ShareGate},
};
use crate::cp::{
    replication::full_follower::is_recording,
    state::{GroupState, RaftRole},
};
use bytes::Bytes;
use kvorum_api::{Effect, WriteError};
use kvorum_storage::{
    Outcome,
    command::{Command, Settings},
    cp_shard::commands_growth_max,
};
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::time::timeout;

/// Maximum `expire` commands per round. The rest wait for the next round.
const EXPIRES_MAX: u32 = 16;

/// Timeout of one `expire` or `configure` command.
const EXPIRE_TIMEOUT: Duration = Duration::from_secs(5);

/// Submits commands to the proposer.
pub(crate) struct WritePath {
    pub(super) core: Arc<GroupState>,
    pub(crate) queue: Arc<ProposalQueue>,
    /// One `expire` at a time.
    pub(crate) expiring: tokio::sync::Mutex<()>,
    share_gate: ShareGate,
    pub(crate) evictor: Evictor,
}

impl WritePath {
    pub(crate) fn new(core: Arc<GroupState>, queue: Arc<ProposalQueue>) -> Arc<Self> {
        Arc::new(WritePath {
            core,
            queue,
            expiring: tokio::sync::Mutex::new(()),
            share_gate: ShareGate::default(),
            evictor: Evictor::default(),
        })
    }

    /// Proposes one command and waits at most `time_limit` for its result.
    pub(crate) async fn propose(
        &self,
        command: Command,
        time_limit: Duration,
        trace: Bytes,
    ) -> Result<AppliedCommand, WriteError> {
        let mut results = self.propose_many(vec![command], time_limit, &trace).await;
        results.pop().expect("there is one result per command")
    }

    pub(crate) async fn propose_many(
        &self,
        commands: Vec<Command>,
        time_limit: Duration,
        trace: &Bytes,
    ) -> Vec<ProposalResult> {
        let admission = self.wait_for_room(&commands, time_limit).await;
        let waited = admission.as_ref().map_or(Duration::ZERO, |admission| admission.waited);
        self.submit(commands, time_limit, waited, trace).await
    }

    /// Proposes commands without waiting for room. `waited` of their `time_limit` has passed.
    pub(super) async fn submit(
        &self,
        commands: Vec<Command>,
        time_limit: Duration,
        waited: Duration,
        trace: &Bytes,
    ) -> Vec<ProposalResult> {
        let shard = self.core.shard_id();
        let time_left = time_limit.saturating_sub(waited);
        let role = self.core.role();
        if let RaftRole::Stopped { why } = role {
            return vec![Err(self.stopped_error(why, Effect::None)); commands.len()];
        }
        let handle = self.queue.submit(commands, trace, matches!(role, RaftRole::Leader { .. }));
        let timed_out = timeout(time_left, handle.wait()).await.is_err();
        let no_result_error = |effect| match timed_out {
            true => WriteError::DeadlineExceeded { shard, deadline: time_limit, effect },
            // The proposer stopped. Commands it had not taken have no effect.
            false => self.stopped_error("the replica stopped".to_owned(), effect),
        };
        let outcomes = handle.close().into_iter().map(|outcome| match outcome {
            ProposalOutcome::Completed(result) => result,
            ProposalOutcome::Withdrawn => Err(no_result_error(Effect::None)),
            ProposalOutcome::Unknown => Err(no_result_error(Effect::Unknown)),
        });
        outcomes.collect()
    }

    /// Waits until the shard has room for the commands. Returns `None` at once unless the commands add bytes, and the
    /// shard either shares a limit with other shards or evicts by use.
    async fn wait_for_room(&self, commands: &[Command], time_limit: Duration) -> Option<Admission<'_>> {
        let is_by_use = self.core.store.shard.evicts_by_use();
        let has_limit = is_by_use || !matches!(self.core.store.shard.headroom(), [None, None]);
        // A write that the fence refuses must not evict.
        if !has_limit || !self.core.is_leading() || !self.core.store.shard.fence().is_open() {
            return None;
        }
        if is_by_use {
            // The uses are recorded before the eviction, so that it spares the rows that these commands name.
            self.record_uses(commands);
        }
        match commands_growth_max(commands) {
            0 => None,
            bytes => Some(Box::pin(self.share_gate.admit(self, commands, bytes, time_limit)).await),
        }
    }

    fn record_uses(&self, commands: &[Command]) {
        let shard = &self.core.store.shard;
        let uses = &self.core.context.uses;
        let now_ms = self.core.context.hlc.physical_ms();
        for command in commands {
            if let Command::Write(write) = command {
                for operation in &write.operations {
                    shard.record_use(uses, operation.key(), now_ms);
                }
            }
            for step in command.steps() {
                shard.record_step(uses, step, now_ms);
            }
        }
    }

    fn stopped_error(&self, why: String, effect: Effect) -> WriteError {
        match self.core.context.health.causes().poisoned {
            Some(why) => WriteError::Poisoned { why, effect },
            None => WriteError::Stopped { shard: self.core.shard_id(), why, effect },
        }
    }

    /// One round of TTL expiry: the leader proposes `Maintain` if a key, a hold or some history is due. The same
    /// command takes a step of cleanup: it sweeps garbage pages, and counts rows for a new bound. After a bound is
    /// lowered, either that command or the evictor shrinks the shard.
    pub(crate) async fn expire_due(&self) {
        if !self.core.is_leading() {
            return;
        }
        if !self.core.is_electable.load(Ordering::Relaxed) && !self.can_free_full_disk() {
            return;
        }
        if self.core.store.shard.state().settings.is_none() {
            self.queue.wake();
            return;
        }
        // A sole voter expires nothing until its clock is confirmed. It can lead without having compared clocks with
        // another node, and an expiry by a wrong clock cannot be undone.
        if !self.core.context.health.is_clock_confirmed() && self.core.majority() == 1 {
            return;
        }
        for _ in 0..EXPIRES_MAX {
            if self.core.store.shard.room().is_some_and(|room| room.excess > 0) {
                self.evictor.request_shrink();
            }
            // The lock is taken anew for each command, so that a read which must log the time waits for at most one
            // command.
            let Ok(_guard) = timeout(self.core.context.timing.heartbeat, self.expiring.lock()).await else { return };
            let now_ms = self.core.context.hlc.physical_ms();
            if self.core.store.shard.state().next_due_ms().is_none_or(|due_ms| due_ms > now_ms) {
                return;
            }
            match self.propose(Command::Maintain { up_to_ms: now_ms }, EXPIRE_TIMEOUT, Bytes::new()).await {
                Ok(decided) if matches!(decided.outcome, Outcome::Maintained { more: true, .. }) => {}
                Ok(_) => return,
                Err(error) => {
                    tracing::debug!(shard = %self.core.shard_id(), %error, "could not propose expiry of due keys");
                    return;
                }
            }
        }
    }

    /// Whether the disk is full and `Maintain` could free some of it. Expiry frees space, and so do the steps of
    /// cleanup that follow the delete of a large collection or the lowering of a bound.
    fn can_free_full_disk(&self) -> bool {
        let is_full = self.core.context.health.causes().disk_full.is_some();
        let state = self.core.store.shard.state();
        let is_any_due = state.next_expiry_ms.is_some_and(|due_ms| due_ms <= self.core.context.hlc.physical_ms());
        is_full && (is_any_due || state.has_cleanup()) && !is_recording(&self.core)
    }

    /// Proposes new settings. Does nothing until the initial settings are applied.
    ///
    /// # Errors
    /// The same as for a write.
    pub(crate) async fn configure(&self, settings: Settings) -> Result<(), WriteError> {
        if self.core.store.shard.state().settings.is_none() {
            return Ok(());
        }
        self.propose(Command::Configure(settings), EXPIRE_TIMEOUT, Bytes::new()).await?;
        self.evictor.end_pause();
        // Another shard's writes may wait for the room that a lower share frees.
        let fill = self.core.store.shard.bound_fill();
        if fill.used > fill.share {
            Box::pin(self.expire_due()).await;
        }
        Ok(())
    }
}
