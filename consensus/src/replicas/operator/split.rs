//! Executes a split operator on the parent's leader: logs `Seal`, or `CancelSplit`.
//!
//! ```text
//!   Running ─▶ flush ─▶ Seal ── sealed ─────────────▶ the `splits` task of any member reports it
//!                 ▲       ├──── locks, a full disk ─▶ back off ── for too long ─┐
//!                 └───────┼──────────────────────────────┘                      ▼
//!                         └──── refused ─────────────────▶ CancelSplit ◀── Cancelling
//! ```
//!
//! **Invariant.** Only the parent's log decides. The operator ends without a split only after `CancelSplit` found no
//! seal, so a leader with an old map cannot seal it afterwards, and sealing needs no metadata group.

use super::StepBlocker;
use crate::{
    cp::{
        Group, MembershipView,
        split::{self, LOCK_WAIT_MAX, LOCK_WAIT_MIN, child_plan},
    },
    metadata::{ClusterMap, MetadataService, OperatorResult, OperatorRow, OperatorState, report_operator_result},
    replicas::{CpReplica, split::flush_until_short},
};
use kvorum_api::{OperatorId, ReplicaId, backoff};
use kvorum_storage::{
    CpShard,
    split::{SPLIT_VERSION, SplitPlan},
    txn::{PendingState, TxnId, TxnOutcome},
};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::Instant;

/// How long one leader tries to seal before the operator fails.
const SEAL_TIMEOUT: Duration = Duration::from_secs(60);

/// The pauses between attempts. Each attempt holds up the shard's transactions briefly.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(4);

/// How long the first attempt waits for all nodes to have the plan, which they need to open the children.
const PLAN_WAIT_MAX: Duration = Duration::from_millis(500);

/// A leader's attempts to seal for one operator.
#[derive(Clone, Debug)]
pub(super) struct SealAttempts {
    operator: OperatorId,
    began: Instant,
    failures: u32,
    /// Why the last one failed, and when the next is due.
    blocked: Option<(String, Instant)>,
    lock_wait: Duration,
    /// The transactions whose locks outlasted the last wait.
    holders: Vec<TxnId>,
}

impl SealAttempts {
    fn new(operator: OperatorId) -> Self {
        SealAttempts {
            operator,
            began: Instant::now(),
            failures: 0,
            blocked: None,
            lock_wait: LOCK_WAIT_MIN,
            holders: Vec::new(),
        }
    }

    /// If all locks have changed hands since the last attempt, transactions are slow, and only a longer wait drains
    /// them. A lock that has stayed may be in doubt, and then a longer wait would hold up other requests in vain.
    fn adjust_lock_wait(&mut self, shard: &CpShard) {
        let mut pending = shard.pending_transactions();
        pending.retain(|it| !matches!(it.state, PendingState::Committed { .. }));
        let holders: Vec<TxnId> = pending.iter().map(|it| it.id).collect();
        if !self.holders.is_empty() && !self.holders.iter().any(|id| holders.contains(id)) {
            self.lock_wait = LOCK_WAIT_MAX.min(self.lock_wait * 2);
        }
        self.holders = holders;
    }
}

/// How an attempt to seal ended.
enum Attempt {
    Sealed,
    Retry(String),
    GiveUp(String),
}

/// Drives a split operator on a replica that leads.
pub(super) struct SplitDriver<'a> {
    pub(super) replica: &'a CpReplica,
    pub(super) group: &'a Group,
    pub(super) view: &'a MembershipView,
    pub(super) operator: &'a OperatorRow,
    pub(super) metadata: &'a MetadataService,
    pub(super) map: &'a ClusterMap,
}

impl SplitDriver<'_> {
    pub(super) async fn take_step(&self) -> Result<(), StepBlocker> {
        let SplitDriver { replica, operator, metadata, map, .. } = *self;
        if replica.shard.sealed().is_some_and(|sealed| sealed.plan.operator == operator.id) {
            return Err(StepBlocker::Wait("it is sealed, and the map does not record that yet".to_owned()));
        }
        if operator.state == OperatorState::Cancelling {
            return self.abandon(OperatorResult::Cancelled).await;
        }
        let earlier = replica.operator.seal_attempts().filter(|attempts| attempts.operator == operator.id);
        let mut attempts = match earlier {
            Some(SealAttempts { blocked: Some((why, due)), .. }) if Instant::now() < due => {
                return Err(StepBlocker::Wait(why));
            }
            Some(attempts) => attempts,
            None => {
                metadata.nodes_behind(map.revision, PLAN_WAIT_MAX).await;
                SealAttempts::new(operator.id)
            }
        };
        let why = match self.try_seal(&mut attempts).await? {
            Attempt::Sealed => return Ok(()),
            Attempt::Retry(why) if attempts.began.elapsed() < SEAL_TIMEOUT => {
                let delay = backoff::delay(RETRY_DELAY_MIN, RETRY_DELAY_MAX, attempts.failures);
                attempts.failures += 1;
                attempts.blocked = Some((why.clone(), Instant::now() + delay));
                replica.operator.set_seal_attempts(attempts);
                return Err(StepBlocker::Wait(why));
            }
            Attempt::Retry(why) => format!("the shard could not be sealed for {} s: {why}", SEAL_TIMEOUT.as_secs()),
            Attempt::GiveUp(why) => why,
        };
        self.abandon(OperatorResult::Failed(why)).await
    }

    async fn try_seal(&self, attempts: &mut SealAttempts) -> Result<Attempt, StepBlocker> {
        let SplitDriver { replica, group, operator, map, .. } = *self;
        let Some([first, second]) = map.pending_children(replica.shard_id()) else {
            return Ok(Attempt::GiveUp("the map has no children for it".to_owned()));
        };
        if let Some(why) = self.seal_obstacle() {
            return Ok(Attempt::Retry(why));
        }
        flush_until_short(&replica.context).await.map_err(StepBlocker::Flush)?;
        let plan = SplitPlan {
            operator: operator.id,
            key: second.range.start.clone(),
            children: [first, second].map(|row| child_plan(row.shard, row.epoch, &row.initial_members)),
        };
        Ok(match split::seal(group, plan, attempts.lock_wait).await? {
            TxnOutcome::Sealed(sealed) if sealed.plan.operator == operator.id => {
                tracing::info!(shard = %replica.shard_id(), children = ?sealed.children(), "sealed the shard");
                Attempt::Sealed
            }
            TxnOutcome::Sealed(sealed) => Attempt::GiveUp(split::refusal_reason(&sealed)),
            TxnOutcome::SplitRefused(refusal) => Attempt::GiveUp(refusal.to_string()),
            TxnOutcome::Frozen => Attempt::Retry("its keyspace is being dropped".to_owned()),
            _ => {
                attempts.adjust_lock_wait(&replica.shard);
                Attempt::Retry("transactions hold locks in it (kvctl txn list shows them)".to_owned())
            }
        })
    }

    /// Why the shard must not be sealed now, if there is a reason.
    fn seal_obstacle(&self) -> Option<String> {
        let SplitDriver { replica, view, map, .. } = *self;
        let members = map.replicas_of(replica.shard_id());
        let in_map: BTreeSet<ReplicaId> = members.iter().map(|row| row.replica).collect();
        // The children exist only on the nodes in the map.
        if !view.is_committed || view.voters != [in_map] {
            return Some("its voters are not yet those in the map".to_owned());
        }
        if replica.shard.state().settings.is_none_or(|settings| settings.feature_version < SPLIT_VERSION) {
            return Some(format!("it has not applied feature version {SPLIT_VERSION} yet"));
        }
        // A node that cannot flush cannot start the children, and then not even a delete would reach the rows.
        let causes = replica.context.health.causes();
        for row in members {
            if causes.full_peers.contains(&row.node) || row.node == replica.context.me() && causes.disk_full.is_some() {
                return Some(format!("the disk of node {} is full", row.node));
            }
        }
        None
    }

    /// Ends the operator with `result`, unless its `Seal` came first.
    async fn abandon(&self, result: OperatorResult) -> Result<(), StepBlocker> {
        let SplitDriver { group, operator, metadata, .. } = *self;
        match split::cancel(group, operator.id).await? {
            TxnOutcome::Sealed(sealed) if sealed.plan.operator == operator.id => Ok(()),
            _ => Ok(report_operator_result(metadata, operator, result).await?),
        }
    }
}
