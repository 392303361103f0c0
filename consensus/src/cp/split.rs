//! A Raft group's part in a shard split: logging `Seal` and `CancelSplit`, and the start of a child's log.
//!
//! ```text
//!   parent   … entry, entry │ Seal │ Forget, Abort, …
//!   child                   │ index 1, never stored: the inherited state │ the first leader's entry, …
//! ```
//!
//! **Invariant.** A leader proves no freshness from the time it proposes `Seal` until it has applied the outcome,
//! because the children may already take writes on other nodes.

use super::{
    codec::raft::{decode_stored_membership, encode_log_id, encode_stored_membership},
    fence::{announce_commit, catch_up_followers},
    group::Group,
    lock_wait::with_whole_shard,
    service::refuse_outcome,
    types::{Member, Membership, StoredMembership, log_id},
};
use bytes::Bytes;
use kvorum_api::{GroupId, LogPosition, NodeId, OperatorId, ReplicaId, ShardId, WriteError};
use kvorum_storage::{
    Command, CpShard, Journal, Outcome, StorageError,
    journal::{Completion, MetaRecord},
    split::{ChildPlan, Sealed, SplitCommand, SplitPlan},
    txn::TxnOutcome,
};
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{sync::Notify, time::Instant};

/// The position of a child's inherited state. It is above index 0, so a replica without that state cannot be brought up
/// to date from the log, and gets a snapshot.
pub(crate) const CHILD_START: LogPosition = LogPosition { term: 0, index: 1 };

/// The bounds of how long one attempt to seal waits for locks. Requests that queue behind the attempt wait just as
/// long.
pub(crate) const LOCK_WAIT_MIN: Duration = Duration::from_millis(150);
pub(crate) const LOCK_WAIT_MAX: Duration = Duration::from_secs(5);

/// How long `Seal` or `CancelSplit` may take to commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Tells a node's reconciler that one of its replicas has become sealed.
#[derive(Debug, Default)]
pub struct SealSignal {
    is_raised: AtomicBool,
    raised: Notify,
}

impl SealSignal {
    pub(crate) fn raise(&self) {
        self.is_raised.store(true, Ordering::SeqCst);
        self.raised.notify_one();
    }

    /// Lowers the signal. Returns whether it was raised.
    pub(crate) fn take(&self) -> bool {
        self.is_raised.swap(false, Ordering::SeqCst)
    }

    /// Waits until the signal is raised. Only one task may wait, because raising the signal wakes only one.
    pub(crate) async fn wait(&self) {
        while !self.is_raised.load(Ordering::SeqCst) {
            self.raised.notified().await;
        }
    }
}

/// The plan of a child with these voters. With none, only a successor of an unsafe recovery can use its state.
pub(crate) fn child_plan(shard: ShardId, epoch: u64, voters: &[(ReplicaId, NodeId)]) -> ChildPlan {
    let members: BTreeMap<u64, Member> =
        voters.iter().map(|(replica, node)| (replica.0, Member { node: *node })).collect();
    let membership = match Membership::new(vec![members.keys().copied().collect()], members) {
        Ok(membership) if !voters.is_empty() => {
            encode_stored_membership(&StoredMembership::new(Some(log_id(CHILD_START)), membership))
        }
        Ok(_) | Err(_) => Bytes::new(),
    };
    ChildPlan { shard, epoch, position: CHILD_START, membership }
}

/// The members in an encoded membership; none if it cannot be decoded.
pub(crate) fn members_in(membership: &Bytes) -> Vec<(ReplicaId, NodeId)> {
    let Ok(stored) = decode_stored_membership(membership.clone()) else { return Vec::new() };
    stored.membership().nodes().map(|(replica, member)| (ReplicaId(*replica), member.node)).collect()
}

/// Records in the journal that a child's log continues after its inherited state, which must be flushed. Does nothing
/// for any other shard. The record needs no sync: the group's later records follow it in the journal, and the next open
/// writes it again if it was lost.
pub(super) fn begin_child_log(journal: &dyn Journal, shard: &CpShard) -> Result<(), StorageError> {
    let group = GroupId::from(shard.spec().shard);
    if shard.state().applied.position != Some(CHILD_START) || journal.group(group).purged.is_some() {
        return Ok(());
    }
    let purged = MetaRecord::Purged { index: CHILD_START.index, log_id: encode_log_id(&log_id(CHILD_START)) };
    journal.append_meta(group, purged, Completion::None)
}

/// Why a sealed shard refuses a request.
pub(crate) fn refusal_reason(sealed: &Sealed) -> String {
    let [first, second] = sealed.children();
    format!("it was split into shards {first} and {second}")
}

/// The error of a write to a sealed shard, which has no effect.
pub(crate) fn refuse_write(shard: ShardId, sealed: &Sealed) -> WriteError {
    WriteError::StaleEpoch { shard, epoch: sealed.epoch(), why: refusal_reason(sealed) }
}

/// Makes one attempt to seal the shard. The outcome is `Locked` if transactions hold locks after `lock_wait`.
pub(crate) async fn seal(group: &Group, plan: SplitPlan, lock_wait: Duration) -> Result<TxnOutcome, WriteError> {
    let core = &group.core;
    // The lazy followers get their entries at once, or they would apply the seal and open the children late.
    catch_up_followers(group);
    let log_seal = async {
        core.sealing_term.store(core.known_leader().0, Ordering::SeqCst);
        let outcome = propose(group, SplitCommand::Seal(plan)).await?;
        if matches!(outcome, TxnOutcome::Sealed(_)) {
            group.lock_queue.reservations.release_all();
            announce_commit(group).await;
        }
        Ok(outcome)
    };
    let sealed = with_whole_shard(group, Instant::now() + lock_wait, log_seal).await;
    sealed.unwrap_or(Ok(TxnOutcome::Locked))
}

/// Makes every later `Seal` of this operator fail. The outcome is `Sealed` if it is too late.
pub(crate) async fn cancel(group: &Group, operator: OperatorId) -> Result<TxnOutcome, WriteError> {
    propose(group, SplitCommand::CancelSplit { operator }).await
}

async fn propose(group: &Group, command: SplitCommand) -> Result<TxnOutcome, WriteError> {
    let applied = group.writes.propose(Command::Split(Arc::new(command)), COMMIT_TIMEOUT, Bytes::new()).await?;
    // Entries apply in order, so every earlier `Seal` of this leader is applied too, even one that timed out. No
    // outcome is unknown any more.
    group.core.sealing_term.store(0, Ordering::SeqCst);
    match applied.outcome {
        Outcome::Txn(outcome) => Ok(*outcome),
        other => Err(refuse_outcome(group, &other)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn child_plan_carries_its_voters_or_none() {
        let voters = [(ReplicaId(7), NodeId(2)), (ReplicaId(8), NodeId(1))];
        assert_eq!(members_in(&child_plan(ShardId(3), 2, &voters).membership), voters);
        assert!(child_plan(ShardId(3), 2, &[]).membership.is_empty());
    }
}
