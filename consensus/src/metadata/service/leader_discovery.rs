//! Finds the metadata leader, forwards commands to it, and confirms that the local map is current.
//!
//! **Invariant.** Discovery has no side effects: a command is sent only to a node that has itself confirmed that it
//! leads.

use super::{MetadataError, MetadataService};
use crate::{
    metadata::{
        MetadataCommand,
        model::ClusterMap,
        wire::{CommandResult, MetadataRequest, MetadataResponse},
    },
    net::{
        message::{CallError, MessageKind, Outgoing},
        transport::Lane,
    },
};
use bytes::Bytes;
use kvorum_api::{NodeId, ReplicaId, limits::transfer_time};
use kvorum_storage::journal::NODE_GROUP;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};

/// Timeout for querying one node for the leader.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for confirming that the local map is current.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(500);

/// After a failed confirmation, callers fail at once for this long, so that requests that need no metadata are not
/// delayed. A newer map ends that, since it shows that the metadata group answers again.
const CONFIRM_BACKOFF: Duration = Duration::from_secs(2);

/// How many nodes without a metadata replica are queried for the leader.
const NON_HOLDER_PROBES_MAX: usize = 8;

/// The result of the last check that the local map is current.
#[derive(Debug, Default)]
pub(crate) enum FreshnessCheck {
    /// No check has run.
    #[default]
    Never,
    /// The map was current when the check began, at this time.
    ConfirmedAt(Instant),
    /// The check failed, and ended at this time, with this revision of the local map.
    FailedAt(Instant, u64),
}

impl MetadataService {
    /// The local map, once it includes everything committed before this call.
    ///
    /// # Errors
    /// Why that could not be confirmed.
    pub(crate) async fn fresh_map(&self, time_limit: Duration) -> Result<Arc<ClusterMap>, MetadataError> {
        // A no-op command makes the leader read the counters linearizably and return the revision.
        let no_op = MetadataCommand::ShardsReady { shards: Vec::new() };
        let reply = self.command(no_op, time_limit).await?;
        let map = self.map();
        if map.revision < reply.revision {
            return Err(MetadataError::Behind { local: map.revision, newest: reply.revision });
        }
        Ok(map)
    }

    /// Like [`MetadataService::fresh_map`], but callers that arrive during a check share the next one.
    ///
    /// # Errors
    /// Why that could not be confirmed.
    pub(crate) async fn catch_up(&self, time_limit: Duration) -> Result<(), MetadataError> {
        let called_at = Instant::now();
        let catching_up = async {
            let mut last_check = self.freshness.lock().await;
            match *last_check {
                FreshnessCheck::ConfirmedAt(begun) if begun >= called_at => return Ok(()),
                FreshnessCheck::FailedAt(ended, revision)
                    if ended.elapsed() < CONFIRM_BACKOFF && revision == self.map().revision =>
                {
                    return Err(MetadataError::FailedRecently);
                }
                FreshnessCheck::Never | FreshnessCheck::ConfirmedAt(_) | FreshnessCheck::FailedAt(..) => {}
            }
            let begun = Instant::now();
            // A fixed timeout even if this caller has less time, because others share the result.
            let fresh = self.fresh_map(CONFIRM_TIMEOUT).await;
            *last_check = if fresh.is_ok() {
                FreshnessCheck::ConfirmedAt(begun)
            } else {
                FreshnessCheck::FailedAt(Instant::now(), self.map().revision)
            };
            fresh.map(drop)
        };
        timeout(time_limit, catching_up).await.unwrap_or_else(|_elapsed| Err(MetadataError::Timeout(time_limit)))
    }

    /// Another live node with a metadata replica, as a hint for a caller that knows none.
    pub(crate) fn live_holder(&self) -> Option<NodeId> {
        let map = self.map();
        map.metadata.iter().map(|row| row.node).find(|node| *node != self.me && self.liveness.is_alive(*node))
    }

    /// Probes the known leader, the metadata holders and then a few other nodes, following their hints until a node
    /// confirms that it leads.
    pub(crate) async fn find_leader(&self, deadline: Instant) -> Result<NodeId, MetadataError> {
        let map = self.map();
        let holds = |node: &NodeId| map.metadata.iter().any(|row| row.node == *node);
        let others = map.nodes.keys().copied().filter(|node| !holds(node) && self.liveness.is_alive(*node));
        let mut to_probe: Vec<NodeId> = others.take(NON_HOLDER_PROBES_MAX).collect();
        let mut holders: Vec<NodeId> = map.metadata.iter().rev().map(|row| row.node).collect();
        // Unreachable nodes cost the most time, so probe them last.
        holders.sort_by_key(|node| self.liveness.is_alive(*node));
        to_probe.extend(holders);
        to_probe.extend(self.leader());
        let mut probed = BTreeSet::from([self.me]);
        let mut failures = Vec::new();
        while let Some(node) = to_probe.pop() {
            let time_limit = PROBE_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()));
            if time_limit.is_zero() || !probed.insert(node) {
                continue;
            }
            match self.request(node, &MetadataRequest::GetLeader, time_limit).await {
                Ok(MetadataResponse::IsLeader) => return Ok(node),
                Ok(MetadataResponse::NotLeader(Some(leader))) => to_probe.push(leader),
                Ok(response) => failures.push(format!("node {node} knows no leader ({response:?})")),
                Err(why) => failures.push(format!("node {node}: {why}")),
            }
        }
        if map.metadata.is_empty() {
            failures.push("this node knows no node that holds the metadata".to_owned());
        }
        failures.push(format!("node {} does not lead it", self.me));
        Err(MetadataError::NoLeader(failures))
    }

    pub(crate) async fn forward(&self, node: NodeId, command: &MetadataCommand, deadline: Instant) -> CommandResult {
        let time_limit = deadline.saturating_duration_since(Instant::now());
        // The leader times out slightly earlier, so that its response still arrives.
        let leader_timeout = time_limit.saturating_sub((time_limit / 8).min(Duration::from_millis(250)));
        match self.request(node, &MetadataRequest::Execute(command.clone(), leader_timeout), time_limit).await {
            Ok(MetadataResponse::CommandResult(verdict)) => verdict,
            Ok(other) => CommandResult::Unknown(format!("node {node} answered {other:?}")),
            Err(why) => CommandResult::Unknown(format!("no answer of node {node}, which led the metadata: {why}")),
        }
    }

    pub(crate) async fn request(
        &self,
        node: NodeId,
        request: &MetadataRequest,
        time_limit: Duration,
    ) -> Result<MetadataResponse, MetadataError> {
        let payload = request.encode();
        // On a slow link, the transport waits for as long as bytes move.
        let wait_max = time_limit + transfer_time(payload.len());
        let response = timeout(wait_max, self.call(node, MessageKind::MetadataCommand, payload, time_limit)).await;
        let response = response.map_err(|_| CallError::Timeout(wait_max))??;
        MetadataResponse::decode(response).map_err(Into::into)
    }

    /// A node-to-node RPC that is not addressed to a replica.
    pub(crate) async fn call(
        &self,
        to: NodeId,
        kind: MessageKind,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, MetadataError> {
        let from_replica = ReplicaId(0);
        let to_replica = ReplicaId(0);
        let message =
            Outgoing { to, lane: Lane::Data, group: NODE_GROUP, from_replica, to_replica, kind, payload, timeout };
        self.peers.call(message).await.map_err(Into::into)
    }
}
