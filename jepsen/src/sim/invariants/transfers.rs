//! Leader transfers, as the network saw them.
//!
//! A leader stops serving when it begins a transfer, so a target that must first catch up stops the shard's writes.
//!
//! **Invariant.** The target's log has all that the leader had applied [`LAG_MAX`] earlier.

use super::leadership::ReplicaSample;
use crate::sim::{rare_states::RareState, trace::EventTrace};
use kvorum_api::{GroupId, ReplicaId};
use kvorum_consensus::{cp::codec::message::decode_transfer, net::envelope::Envelope, replicator::Role};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// Three heartbeats. A leader samples its commit index once a heartbeat, and uses a sample that is at least one old.
const LAG_MAX: Duration = Duration::from_millis(750);

/// The positions that a transfer is judged by.
#[derive(Default)]
pub struct TransferChecker {
    /// When each leader was first seen to have applied an index.
    applied: BTreeMap<(GroupId, ReplicaId), Vec<(Instant, u64)>>,
    /// Of the replicas that ran at the last observation. One that has crashed may have caught up unseen.
    log_ends: BTreeMap<(GroupId, ReplicaId), u64>,
}

impl TransferChecker {
    pub fn observe(&mut self, samples: &[ReplicaSample]) {
        self.log_ends.clear();
        for ReplicaSample { status, .. } in samples {
            let replica = (GroupId::from(status.shard), status.replica);
            let applied = status.state.applied.position.map_or(0, |position| position.index);
            if status.role == Role::Follower && !status.state.is_installing {
                self.log_ends.insert(replica, status.last_log_index.max(applied));
            }
            let history = self.applied.entry(replica).or_default();
            if status.role == Role::Leader && history.last().is_none_or(|(_, last)| *last < applied) {
                history.push((Instant::now(), applied));
            }
        }
    }

    /// Checks a request that was sent before the last observation.
    pub fn check(&self, sent_at: Instant, request: &Envelope, trace: &EventTrace) -> Option<String> {
        // Every voter is notified.
        if *decode_transfer(request.payload.clone()).ok()?.to_node_id() != request.to_replica.0 {
            return None;
        }
        trace.reach(RareState::LeaderTransfer);
        let history = self.applied.get(&(request.group, request.from_replica))?;
        let (_, applied) = history.iter().rfind(|(at, _)| *at + LAG_MAX <= sent_at)?;
        let log_end = self.log_ends.get(&(request.group, request.to_replica))?;
        if log_end >= applied {
            return None;
        }
        Some(format!(
            "node {} hands shard {} to node {}, whose log ends at {log_end}, but had applied {applied} over \
             {LAG_MAX:?} before",
            request.from, request.group, request.to
        ))
    }
}
