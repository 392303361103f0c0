//! A surviving node's side of unsafe recovery: reports its replicas, fences the lost nodes and forces a new metadata
//! group.
//!
//! Fencing is refused if a lost node was reachable recently. Otherwise it takes effect at once and is persisted
//! before the report is returned.
//!
//! **Invariant.** The fenced set only grows, because a new group may already rely on it. After fencing, a reported log
//! cannot change in any client-visible way, since the nodes needed to commit more are fenced.

use super::{
    NodeReport, ReplicaReport,
    traces::{Collector, ReplicaTraces, Window},
    wire::{RecoveryRequest, encode_traces},
};
use crate::{
    cp::storage::force_new_group::log_end,
    hard_state::{FencedNodes, HardStateWriter},
    metadata::{METADATA_SHARD, MetadataService, RecoveredShard, RecoveryId},
    net::{message::CallError, peers::VerifiedRequest},
    replicas::{Reconciler, ReplicaRegistry, rebuild::awaits_rebuild},
    replicator::Replicator as _,
    shared::{context::NodeContext, error::StartError},
};
use bytes::Bytes;
use kvorum_api::{GroupId, LogPosition, NodeId, ShardId};
use kvorum_storage::{StorageError, journal::NODE_GROUP};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use thiserror::Error;
use tokio::sync::oneshot;

/// The error for declaring `node` lost although `listener` has not missed it for long enough.
pub(super) fn heard_recently_error(
    listener: NodeId,
    node: NodeId,
    silence: Duration,
    required_silence: Duration,
) -> String {
    format!(
        "node {listener} cannot declare node {node} lost yet: it has been unreachable for {} s, and must be for {} s \
         (balance.recover_after). If node {node} is running, stop it permanently first",
        silence.as_secs(),
        required_silence.as_secs()
    )
}

/// Why a surviving node did not carry out a request.
#[derive(Debug, Error)]
pub(crate) enum ParticipantError {
    #[error("it is starting")]
    Starting,
    #[error("its replica of shard {0} is damaged: wait until it is rebuilt, or stop this node and declare it lost too")]
    Damaged(ShardId),
    #[error("a later recovery, {0}, was begun through node {node}", node = .0.node)]
    Superseded(RecoveryId),
    #[error("it was declared lost but is running")]
    DeclaredLost,
    #[error("it takes part in recovery {current}, not in {requested}")]
    OtherRecovery { current: RecoveryId, requested: RecoveryId },
    #[error("it does not hold that replica of the metadata any more")]
    ReplicaGone,
    #[error("it could not persist the fenced nodes: {0}")]
    PersistFence(StorageError),
    #[error("it could not persist the new metadata group: {0}")]
    PersistGroup(StorageError),
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Call(CallError),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Start(#[from] StartError),
}

/// Serves the coordinator's requests.
pub(crate) struct Participant<'a> {
    context: &'a NodeContext,
    replicas: &'a ReplicaRegistry,
    metadata: &'a MetadataService,
    hard_state: &'a HardStateWriter,
    reconciler: &'a Arc<Reconciler>,
}

impl<'a> Participant<'a> {
    pub(crate) fn new(reconciler: &'a Arc<Reconciler>) -> Self {
        let Reconciler { context, replicas, metadata, hard_state, .. } = &**reconciler;
        Participant { context, replicas, metadata, hard_state, reconciler }
    }

    /// Handles a recovery RPC from a peer.
    pub(crate) async fn handle(&self, request: &VerifiedRequest) -> Result<Bytes, ParticipantError> {
        let recovery_request = RecoveryRequest::decode(request.envelope.payload.clone())?;
        self.serve(recovery_request).await
    }

    /// Carries out a request and returns the encoded reply.
    pub(super) async fn serve(&self, recovery_request: RecoveryRequest) -> Result<Bytes, ParticipantError> {
        if !self.reconciler.is_open() {
            return Err(ParticipantError::Starting);
        }
        let report = match recovery_request {
            RecoveryRequest::Report(lost) => {
                self.check_undamaged(lost.clone()).await?;
                self.recovery_report(&lost).await?
            }
            RecoveryRequest::Fence(id, lost) => self.fence_lost_nodes(id, lost).await?,
            RecoveryRequest::ForceNewGroup(id, recovered) => {
                let reconciler = self.reconciler.clone();
                let (result_tx, result_rx) = oneshot::channel();
                // Spawned, because a cancelled caller would leave the only metadata replica closed.
                self.context.tasks.spawn(async move {
                    let _ = result_tx.send(Participant::new(&reconciler).force_new_metadata_group(id, recovered).await);
                });
                result_rx.await.map_err(|_| StorageError::Stopped)??;
                self.recovery_report(&BTreeSet::new()).await?
            }
            RecoveryRequest::Traces(window) => return Ok(encode_traces(&self.traces(window).await)),
        };
        Ok(report.encode())
    }

    /// A recovery keeps one survivor of a shard, which must not be a damaged one while another may be whole.
    async fn check_undamaged(&self, lost: BTreeSet<NodeId>) -> Result<(), ParticipantError> {
        let replicas = self.replicas.all();
        let find = move || replicas.into_iter().find(|replica| awaits_rebuild(replica, &lost));
        match self.context.env.blocking.run(find).await {
            Some(replica) => Err(ParticipantError::Damaged(replica.shard_id())),
            None => Ok(()),
        }
    }

    /// Leaves out a replica that cannot be read, which the coordinator then counts as unexamined.
    async fn traces(&self, window: Window) -> Vec<ReplicaTraces> {
        let now_ms = self.context.hlc.physical_ms();
        let mut stores = Vec::new();
        for replica in self.replicas.all().iter().filter(|replica| replica.shard_id() != METADATA_SHARD) {
            let staleness = replica.status().staleness;
            let fresh_ms = staleness.map_or(0, |staleness| now_ms.saturating_sub(staleness.as_millis() as u64));
            stores.push((replica.shard().clone(), fresh_ms));
        }
        let journal = self.context.env.journal.clone();
        let collect = move || {
            let mut collector = Collector::new(&*journal, window, stores.len());
            stores.iter().filter_map(|(store, fresh_ms)| collector.collect(store, *fresh_ms).ok()).collect()
        };
        self.context.env.blocking.run(collect).await
    }

    async fn recovery_report(&self, lost: &BTreeSet<NodeId>) -> Result<NodeReport, ParticipantError> {
        let map = self.metadata.map();
        let replicas = self.replicas.all();
        let journal = self.context.env.journal.clone();
        let reports = self.context.env.blocking.run(move || {
            let held = replicas.iter().map(|replica| {
                let end = log_end(&*journal, replica.shard())?;
                let kept = replica.shard().kept_state()?;
                Ok(ReplicaReport {
                    shard: replica.shard_id(),
                    replica: replica.id(),
                    last: if kept.is_some() { Some(LogPosition::default()) } else { end.last },
                    committed: end.committed,
                    written_ms: kept.unwrap_or_else(|| replica.shard().state()).logged_time_ms,
                    voters: end.voters,
                })
            });
            held.collect::<Result<Vec<_>, StorageError>>()
        });
        let mut reports = reports.await?;
        for replica in self.replicas.ap_replicas() {
            let index = replica.shard().merged();
            reports.push(ReplicaReport {
                shard: replica.shard_id(),
                replica: replica.id(),
                last: Some(LogPosition { term: 0, index }),
                committed: index,
                // A partial copy is complete up to no time.
                written_ms: if replica.is_ready() { replica.shard().highest().ms() } else { 0 },
                voters: Vec::new(),
            });
        }
        // A replica that is in the journal but not opened yet may still be a voter, and must not be counted as lost.
        let unopened =
            self.context.env.journal.groups().into_iter().filter(|group| {
                *group != NODE_GROUP && reports.iter().all(|report| GroupId::from(report.shard) != *group)
            });
        let unopened = unopened.filter_map(|group| {
            let initial_members = map.shards.get(&group.into()).map_or(&[][..], |row| &row.initial_members);
            let replica =
                self.replicas.recorded_owner(group, initial_members).filter(|owner| *owner != crate::NO_OWNER)?;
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

    /// How long each of these nodes has been unreachable during this boot.
    fn silence_of(&self, lost: &BTreeSet<NodeId>) -> BTreeMap<NodeId, Duration> {
        let seen = self.context.peers.peer_states();
        let age = self.context.liveness.age();
        let fenced = self.hard_state.fenced_nodes().lost;
        let silence = |node: &NodeId| match seen.get(node).and_then(|seen| seen.last_contact) {
            // A fenced node counts as unreachable forever.
            _ if fenced.contains(node) => Duration::MAX,
            Some(heard) => heard.elapsed().min(age),
            None => age,
        };
        lost.iter().map(|node| (*node, silence(node))).collect()
    }

    /// Permanently fences off the lost nodes.
    async fn fence_lost_nodes(&self, id: RecoveryId, lost: BTreeSet<NodeId>) -> Result<NodeReport, ParticipantError> {
        let _one_at_a_time = self.reconciler.takeover_lock.lock().await;
        let fenced = self.hard_state.fenced_nodes();
        let required_silence = self.context.size_limits.recover_after;
        if fenced.id > id {
            return Err(ParticipantError::Superseded(fenced.id));
        }
        if lost.contains(&self.context.me()) {
            return Err(ParticipantError::DeclaredLost);
        }
        if let Some((node, silence)) =
            self.silence_of(&lost).into_iter().find(|(_, silence)| *silence < required_silence)
        {
            return Err(ParticipantError::Refused(heard_recently_error(
                self.context.me(),
                node,
                silence,
                required_silence,
            )));
        }
        self.context.peers.fence(&lost);
        let new_fenced = FencedNodes { id, lost: &fenced.lost | &lost, metadata: fenced.metadata };
        let persisted = self.hard_state.persist_fenced_nodes(new_fenced, &self.context.hlc, &self.context.peers).await;
        persisted.map_err(ParticipantError::PersistFence)?;
        tracing::warn!(recovery = %id, ?lost, "permanently fenced off the lost nodes");
        // The fenced nodes no longer count towards the handshake majority.
        self.context.peers.admit_if_known();
        self.recovery_report(&BTreeSet::new()).await
    }

    /// Forces a new group on the local metadata replica.
    async fn force_new_metadata_group(
        &self,
        id: RecoveryId,
        recovered: RecoveredShard,
    ) -> Result<(), ParticipantError> {
        let _one_at_a_time = self.reconciler.takeover_lock.lock().await;
        let fenced = self.hard_state.fenced_nodes();
        if fenced.id != id {
            return Err(ParticipantError::OtherRecovery { current: fenced.id, requested: id });
        }
        let group = GroupId::from(METADATA_SHARD);
        let replica =
            self.replicas.get(group).filter(|replica| Some((replica.id(), self.context.me())) == recovered.source);
        let Some(replica) = replica else {
            return Err(ParticipantError::ReplicaGone);
        };
        let new_fenced = FencedNodes { metadata: Some(recovered), ..fenced };
        let persisted = self.hard_state.persist_fenced_nodes(new_fenced, &self.context.hlc, &self.context.peers).await;
        persisted.map_err(ParticipantError::PersistGroup)?;
        let config = replica.assignment().config.clone();
        let transferred = self.replicas.transfer_to_successor(&config, replica.id(), recovered.successor).await;
        // Reopen the replica that the journal now records: the successor or, after a failure, the old one.
        let map = self.metadata.map();
        self.metadata.set_local_replica(None).await;
        let held = self.reconciler.reconcile_metadata_locked(&map).await;
        transferred.and(held).map_err(Into::into)
    }
}
