//! What a node does that is not lost, when it is asked: it says what it has, promises, and founds.
//!
//! ```text
//!   look      an account, and nothing is changed
//!   promise   heard them lately? ─▶ refused    else: fenced at once, noted durably, and only then an account
//!   found     promised to this recovery? ─▶ the metadata's replica ends, and its heir goes on with what it had
//! ```
//!
//! **Invariant.** A promise is never taken back, and only grows: a founding that relies on it may be under way. What an
//! account says of a log cannot change any more in a way that anybody is told of: whoever could have had it decided is
//! fenced.

use super::{FencedNodes, NodeReport, ReplicaReport, wire::RecoveryRequest};
use crate::{
    cp::refound::log_end,
    metadata::{METADATA_SHARD, RecoveredShard, RecoveryId},
    node::Node,
    peers::VerifiedRequest,
};
use bytes::Bytes;
use kvorum_api::{GroupId, NodeId};
use kvorum_storage::journal::NODE_GROUP;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// Why a node may not be called lost yet, as one that listened for it says.
pub(super) fn heard_recently_error(
    listener: NodeId,
    node: NodeId,
    silence: Duration,
    required_silence: Duration,
) -> String {
    format!(
        "node {listener} cannot say yet that node {node} is gone: it has listened in vain for {} s, and must for {} s \
         (balance.recover_after). If node {node} runs, stop it for good first",
        silence.as_secs(),
        required_silence.as_secs()
    )
}

impl Node {
    /// Answers another node.
    pub(crate) async fn handle_recovery(&self, request: &VerifiedRequest) -> Result<Bytes, String> {
        let recovery_request =
            RecoveryRequest::decode(request.envelope.payload.clone()).map_err(|error| error.to_string())?;
        self.serve_recovery_request(recovery_request).await.map(|recovery_report| recovery_report.encode())
    }

    /// Does what is asked of a survivor, and says how it stands then.
    pub(super) async fn serve_recovery_request(&self, recovery_request: RecoveryRequest) -> Result<NodeReport, String> {
        if !self.is_open.load(std::sync::atomic::Ordering::Acquire) {
            return Err("it is starting".to_owned());
        }
        match recovery_request {
            RecoveryRequest::Report(lost) => self.recovery_report(&lost).await,
            RecoveryRequest::Fence(id, lost) => self.fence_lost_nodes(id, lost).await,
            RecoveryRequest::ForceNewGroup(id, recovered) => {
                self.force_new_metadata_group(id, recovered).await?;
                self.recovery_report(&BTreeSet::new()).await
            }
        }
    }

    async fn recovery_report(&self, lost: &BTreeSet<NodeId>) -> Result<NodeReport, String> {
        let map = self.map();
        let replicas = self.replicas.all();
        let journal = self.env.journal.clone();
        let reports = self.env.blocking.run(move || {
            let held = replicas.iter().map(|replica| {
                let end = log_end(&*journal, replica.shard())?;
                Ok(ReplicaReport {
                    shard: replica.shard_id(),
                    replica: replica.id(),
                    last: end.last,
                    committed: end.committed,
                    written_ms: replica.shard().state().logged_time_ms,
                    voters: end.voters,
                })
            });
            held.collect::<Result<Vec<_>, kvorum_storage::StorageError>>()
        });
        let mut reports = reports.await.map_err(|error| error.to_string())?;
        // What lies here and is not held yet may be a vote all the same: nobody must take it for lost.
        let unopened =
            self.env.journal.groups().into_iter().filter(|group| {
                *group != NODE_GROUP && reports.iter().all(|report| GroupId::from(report.shard) != *group)
            });
        let unopened = unopened.filter_map(|group| {
            let initial_members = map.shards.get(&group.into()).map_or(&[][..], |row| &row.initial_members);
            let replica = self.replicas.recorded_owner(group, initial_members)?;
            Some(ReplicaReport { shard: group.into(), replica, ..ReplicaReport::default() })
        });
        let unopened: Vec<ReplicaReport> = unopened.collect();
        reports.extend(unopened);
        Ok(NodeReport {
            fenced: self.hard_state.fenced_nodes(),
            nodes: map.nodes.keys().copied().filter(|node| !map.fenced_nodes().contains(node)).collect(),
            revision: map.revision,
            unreachable_for: self.silence_of(lost),
            replicas: reports,
        })
    }

    /// How long nothing has been heard of these, as far as this life of the node can tell.
    fn silence_of(&self, lost: &BTreeSet<NodeId>) -> BTreeMap<NodeId, Duration> {
        let (seen, age) = (self.peers.peer_states(), self.liveness().age());
        let fenced = self.hard_state.fenced_nodes().lost;
        let silence = |node: &NodeId| match seen.get(node).and_then(|seen| seen.last_contact) {
            // Whoever is fenced is not listened to any more.
            _ if fenced.contains(node) => Duration::MAX,
            Some(heard) => heard.elapsed().min(age),
            None => age,
        };
        lost.iter().map(|node| (*node, silence(node))).collect()
    }

    /// Has nothing to do with the lost nodes any more, in this life and every later one.
    async fn fence_lost_nodes(&self, id: RecoveryId, lost: BTreeSet<NodeId>) -> Result<NodeReport, String> {
        let _one_at_a_time = self.takeover_lock.lock().await;
        let (fenced, required_silence) = (self.hard_state.fenced_nodes(), self.config.limits.recover_after);
        if fenced.id > id {
            return Err(format!("a later recovery, {}, was begun through node {}", fenced.id, fenced.id.node));
        }
        if lost.contains(&self.config.node) {
            return Err("it is called lost itself, and is not".to_owned());
        }
        if let Some((node, silence)) =
            self.silence_of(&lost).into_iter().find(|(_, silence)| *silence < required_silence)
        {
            return Err(heard_recently_error(self.config.node, node, silence, required_silence));
        }
        self.peers.fence(&lost);
        let new_fenced = FencedNodes { id, lost: &fenced.lost | &lost, metadata: fenced.metadata };
        let persisted = self.hard_state.persist_fenced_nodes(new_fenced, &self.hlc, &self.peers).await;
        persisted.map_err(|error| format!("it cannot note its promise durably: {error}"))?;
        tracing::warn!(recovery = %id, ?lost, "promised to have nothing to do with these nodes any more");
        // Nobody waits for them any more either.
        self.admit_if_known();
        self.recovery_report(&BTreeSet::new()).await
    }

    /// Founds a new group on this node's replica of the metadata.
    async fn force_new_metadata_group(&self, id: RecoveryId, recovered: RecoveredShard) -> Result<(), String> {
        let _one_at_a_time = self.takeover_lock.lock().await;
        let fenced = self.hard_state.fenced_nodes();
        if fenced.id != id {
            return Err(format!("it has promised itself to recovery {}, not to {id}", fenced.id));
        }
        let group = GroupId::from(METADATA_SHARD);
        let replica =
            self.replicas.get(group).filter(|replica| Some((replica.id(), self.config.node)) == recovered.source);
        let Some(replica) = replica else {
            return Err("it does not hold that replica of the metadata any more".to_owned());
        };
        let new_fenced = FencedNodes { metadata: Some(recovered), ..fenced };
        let persisted = self.hard_state.persist_fenced_nodes(new_fenced, &self.hlc, &self.peers).await;
        persisted.map_err(|error| format!("it cannot note durably what it founds: {error}"))?;
        let config = replica.assignment().config.clone();
        let transferred = self.replicas.transfer_to_successor(&config, replica.id(), recovered.successor).await;
        // Whoever the journal names now is held, be it the heir or, after a failure, still the former one.
        let map = self.map();
        self.metadata.set_local_replica(None).await;
        let held = self.reconcile_metadata_locked(&map).await;
        transferred.and(held).map_err(|error| error.to_string())
    }
}
