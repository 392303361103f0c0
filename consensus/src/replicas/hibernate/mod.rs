//! Hibernation of idle Raft groups, and waking them on messages from other replicas.
//!
//! ```text
//!   leader:    shut the gate ─▶ pause ─▶ request ─▶ all agree, none queued ─▶ stop ─▶ save state ─▶ open the gate
//!                                             └── refused, or a request waits ─▶ resume ──────▶ open the gate
//! ```
//!
//! **Invariant.** A request that finds the gate shut is served afterwards, whatever the outcome. A replica never stops
//! its Raft instance during a snapshot install.

pub(crate) mod delegate;
pub(crate) mod gate;
pub(crate) mod policy;
pub(crate) mod reads;
pub(crate) mod tracker;

use super::cp_replica::CpReplica;
use crate::{
    cp::{
        Group,
        hibernate::{
            self, HibernateInputs, HibernateRefusal, HibernateRequest, StayAwakeReason, Voter,
            encode_hibernate_response,
        },
        membership,
    },
    net::peers::{Incoming, MessageKind},
};
use bytes::Bytes;
use kvorum_api::ReplicaId;
use policy::{HibernatedState, VoteAction, WakeMode, Waker, may_hibernate, vote_action, wake_delay};
use std::sync::Arc;
use tokio::sync::oneshot;

/// Why a peer message was not handled.
#[derive(Debug)]
pub(crate) enum HandleError {
    /// Temporarily unavailable, as if the replica were absent.
    Unavailable(String),
    /// The replica refused it.
    Refused(String),
}

impl CpReplica {
    /// Whether a crash left entries in the log that only a leader can commit again. They may hold locks or leases.
    pub(super) fn has_unapplied_entries(&self) -> bool {
        let HibernatedState { is_clean, position, .. } = self.hibernation.state();
        let last = || self.context.env.journal.group(self.group_id()).entries.map(|(_, last)| last);
        !is_clean && last() > position.map(|position| position.index)
    }

    /// Wakes the hibernated group for pending work, once this replica has waited for those before it. The caller
    /// repeats this while the work is pending. Returns whether it started the wake.
    pub(crate) fn wake_in_turn(&self) -> bool {
        let Some(delay) = wake_delay(self.last_known_leader(), &self.members(), self.context.me()) else {
            return false;
        };
        if self.hibernation.record_pending_work() < delay {
            return false;
        }
        match self.waker() {
            Waker::Here(mode) => self.spawn_wake(mode),
            Waker::Elsewhere(_) => self.spawn_wake(WakeMode::Campaign),
        }
        true
    }

    fn was_last_leader(&self) -> bool {
        self.hibernation.leader() == Some(self.id)
    }

    /// Whether it is hibernated and, unless it is cut off, has applied all that its group has committed.
    pub(crate) fn is_hibernated_and_current(&self) -> bool {
        self.is_hibernated()
            && (self.hibernation.state().is_clean || self.was_last_leader() && !self.has_unapplied_entries())
    }

    /// Hibernates the group if it is idle and every live replica agrees.
    ///
    /// # Errors
    /// The reason it stays active.
    pub(crate) async fn try_hibernate(&self) -> Result<(), StayAwakeReason> {
        let Some(_guard) = self.gate.try_shut() else { return Err(StayAwakeReason::Busy) };
        let Some(group) = self.group() else { return Ok(()) };
        if membership::is_changing(&group) || self.assignment().has_operator || self.shard.needs_leader() {
            return Err(StayAwakeReason::Busy);
        }
        let inputs = self.hibernate_inputs(&group).await;
        if let Err(why) = may_hibernate(&inputs) {
            if why == StayAwakeReason::NotFlushed {
                self.context.flush_requests.request();
            }
            return Err(why);
        }
        let (Some(term), Some(index)) = (inputs.leader_term, inputs.last) else {
            return Err(StayAwakeReason::NotLeading);
        };
        let (skipped, live): (Vec<Voter>, Vec<Voter>) = inputs.voters.iter().partition(|voter| voter.is_lost);
        let live: Vec<ReplicaId> = live.into_iter().map(|voter| voter.replica).collect();
        let skipped = skipped.into_iter().map(|voter| voter.replica).collect();
        hibernate::pause_raft(&group);
        let request = HibernateRequest { term, index };
        let rpc_timeout = self.context.timing.election_min;
        let agreed = tokio::select! {
            biased;
            agreed = hibernate::request_hibernate(&group, request, &live, rpc_timeout) => agreed,
            // Do not make a new request wait for unresponsive followers.
            () = self.gate.wait_for_waiter() => Err(StayAwakeReason::RequestArrived),
        };
        match agreed.and_then(|()| self.recheck(&group, &inputs)) {
            Ok(()) => {
                self.hibernate(&group, skipped).await;
                self.wake_if_skipped_returned();
                Ok(())
            }
            Err(why) => {
                self.hibernation.record_refusal();
                hibernate::resume_raft(&group).await;
                Err(why)
            }
        }
    }

    async fn hibernate_inputs(&self, group: &Group) -> HibernateInputs {
        let collect = || hibernate::hibernate_inputs(group, |node| self.context.liveness.is_lost(node));
        let inputs = collect();
        if may_hibernate(&inputs) != Err(StayAwakeReason::NotFlushed) {
            return inputs;
        }
        hibernate::refresh_flushed(group).await;
        collect()
    }

    /// Checks that nothing changed while the followers were agreeing.
    fn recheck(&self, group: &Group, before: &HibernateInputs) -> Result<(), StayAwakeReason> {
        if self.gate.has_waiters() {
            return Err(StayAwakeReason::RequestArrived);
        }
        let now = hibernate::hibernate_inputs(group, |node| self.context.liveness.is_lost(node));
        if now.leader_term != before.leader_term {
            return Err(StayAwakeReason::NotLeading);
        }
        if now.last != before.last || now.is_busy { Err(StayAwakeReason::Busy) } else { Ok(()) }
    }

    /// Handles a message from another replica of this group, waking the group if necessary.
    pub(crate) async fn handle(self: &Arc<Self>, message: Incoming) -> Result<Bytes, HandleError> {
        if let Some(why) = self.stop_reason() {
            return Err(HandleError::Refused(why));
        }
        if message.kind == MessageKind::Hibernate {
            return self.handle_hibernate(message).await;
        }
        let _permit = self.gate.enter().await;
        let group = match self.group() {
            Some(group) => group,
            None => self.wake_for_message(&message).await?,
        };
        if matches!(message.kind, MessageKind::Wake | MessageKind::ReadIndex) {
            self.wait_for_election(&group, self.context.timing.election_min).await;
        }
        if message.kind == MessageKind::Wake {
            return Ok(Bytes::new());
        }
        group.handle(message).await.map_err(|error| HandleError::Refused(error.to_string()))
    }

    async fn wake_for_message(&self, message: &Incoming) -> Result<Arc<Group>, HandleError> {
        let mode = match message.kind {
            MessageKind::Vote | MessageKind::PreVote => self.wake_mode_for_vote(message.from_replica)?,
            MessageKind::Wake if !message.payload.is_empty() => delegate::delegated_mode(message)
                .ok_or_else(|| HandleError::Refused("the wake request has an unknown format".to_owned()))?,
            // The sender needs a leader and takes this replica for it.
            MessageKind::Wake | MessageKind::ReadIndex => match self.waker() {
                Waker::Here(mode) => mode,
                Waker::Elsewhere(node) => return Err(HandleError::Refused(format!("node {node} was its last leader"))),
            },
            MessageKind::HashCheck => return Err(HandleError::Refused("its group is hibernated".to_owned())),
            // Messages from a leader. A heartbeat is an append too.
            MessageKind::Append
            | MessageKind::TransferLeader
            | MessageKind::SnapshotBegin
            | MessageKind::SnapshotChunk
            | MessageKind::SnapshotFinish
            | MessageKind::Heartbeats => WakeMode::Follow,
            MessageKind::Handshake
            | MessageKind::MetadataSync
            | MessageKind::MetadataCommand
            | MessageKind::Hibernate
            | MessageKind::Replicate
            | MessageKind::Read
            | MessageKind::GetVector
            | MessageKind::Digest
            | MessageKind::Versions
            | MessageKind::ScanDigest
            | MessageKind::DigestRead
            | MessageKind::HighestStamp
            | MessageKind::UncleanRestart
            | MessageKind::EnterJoint
            | MessageKind::GcFence
            | MessageKind::Transaction
            | MessageKind::TermCheck
            | MessageKind::Server
            | MessageKind::Load
            | MessageKind::Consumer
            | MessageKind::FetchRows
            | MessageKind::Conversion
            | MessageKind::Recover => {
                return Err(HandleError::Refused(format!("{:?} is not for a replica", message.kind)));
            }
        };
        self.wake(mode).await.map_err(|error| HandleError::Refused(error.to_string()))
    }

    fn wake_mode_for_vote(&self, candidate: ReplicaId) -> Result<WakeMode, HandleError> {
        match vote_action(&self.hibernation.state(), self.last_known_leader(), candidate, self.context.me()) {
            VoteAction::WakeAndVote => Ok(WakeMode::Follow),
            // A live leader would have woken the group by now, so its node is up but its replica is not.
            VoteAction::Refuse if self.record_redirect_and_check_overdue() => Ok(WakeMode::Follow),
            VoteAction::Refuse => {
                Err(HandleError::Unavailable("the group is hibernated and its leader is alive".to_owned()))
            }
            VoteAction::RefuseAndWake => {
                if let Waker::Here(mode) = self.waker() {
                    self.spawn_wake(mode);
                }
                Err(HandleError::Unavailable("this replica was the last leader and is waking the group".to_owned()))
            }
        }
    }

    /// Responds to the leader's hibernate request, then hibernates if this replica agreed.
    async fn handle_hibernate(self: &Arc<Self>, message: Incoming) -> Result<Bytes, HandleError> {
        let request =
            HibernateRequest::decode(message.payload).map_err(|error| HandleError::Refused(error.to_string()))?;
        let from = message.from_replica;
        let me = self.clone();
        let (result_tx, result_rx) = oneshot::channel();
        // Spawned, so that a replica that agreed hibernates even if the call is cancelled.
        self.context.tasks.spawn(async move {
            let Some(_guard) = me.gate.try_shut() else {
                let _ = result_tx.send(Err(HibernateRefusal::RequestsInFlight));
                return;
            };
            let Some(group) = me.group() else {
                let _ = result_tx.send(me.check_hibernated_at(from, request));
                return;
            };
            hibernate::refresh_flushed(&group).await;
            let result = hibernate::check_hibernate_request(&group, from, request);
            if hibernate::lacks_flush(&group, request.index) {
                me.context.flush_requests.request();
            }
            let is_agreed = result.is_ok();
            let _ = result_tx.send(result);
            if is_agreed {
                me.hibernate(&group, Vec::new()).await;
            }
        });
        let result = result_rx.await.map_err(|_| HandleError::Unavailable("the node is stopping".to_owned()))?;
        Ok(encode_hibernate_response(&result))
    }

    /// Handles a retried request when this replica is already hibernated, as after a lost response.
    fn check_hibernated_at(&self, from: ReplicaId, request: HibernateRequest) -> Result<(), HibernateRefusal> {
        let state = self.hibernation.state();
        let is_same = state.is_clean
            && state.leader == Some(from)
            && state.term == request.term
            && state.position.map(|position| position.index) == Some(request.index);
        if is_same {
            Ok(())
        } else {
            Err(HibernateRefusal::HibernatedAt { position: state.position, term: state.term })
        }
    }
}
