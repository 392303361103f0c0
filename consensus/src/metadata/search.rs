//! Search: who leads the metadata, and what is newest there.
//!
//! ```text
//!   a few others ─▶ those that hold the metadata, the living first ─▶ whom they name ─▶ "I lead": it alone is believed
//! ```
//!
//! **Invariant.** A search changes nothing: a command goes only to who says that it leads.

use super::{
    MetadataCommand,
    map::ClusterMap,
    study::MetadataService,
    wire::{CommandResult, MetadataRequest, MetadataResponse},
};
use crate::{
    message::{MessageKind, Outgoing},
    transport::Lane,
};
use bytes::Bytes;
use kvorum_api::{NodeId, ReplicaId};
use kvorum_storage::journal::NODE_GROUP;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};

/// How long one node may take to say who leads.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the question may take whether the map here is the newest.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(500);

/// After such a question in vain nobody asks again for so long: whoever needs no metadata must not wait behind it.
const CONFIRM_BACKOFF: Duration = Duration::from_secs(2);

/// Nodes that are asked who leads although they should not know.
const NON_HOLDER_PROBES_MAX: usize = 8;

/// What came of the last question whether the map here is the newest.
#[derive(Debug, Default)]
pub(super) enum FreshnessCheck {
    /// Nobody has asked.
    #[default]
    Never,
    /// It was, at the moment when the question began.
    ConfirmedAt(Instant),
    /// Nobody could say, at the moment when the question ended.
    FailedAt(Instant),
}

impl MetadataService {
    /// This node's copy of the map, once it shows everything that was agreed before this was asked.
    ///
    /// # Errors
    /// Why that is not certain.
    pub(crate) async fn fresh_map(&self, time_limit: Duration) -> Result<Arc<ClusterMap>, String> {
        // It changes nothing; whoever leads the metadata reads its counters linearizably to say so.
        let no_op = MetadataCommand::ShardsReady { shards: Vec::new() };
        let reply = self.command(no_op, time_limit).await.map_err(|error| error.to_string())?;
        let map = self.map();
        if map.revision < reply.revision {
            return Err(format!(
                "this node's copy of the map is of {}, the newest of {}",
                map.revision, reply.revision
            ));
        }
        Ok(map)
    }

    /// As [`MetadataService::fresh_map`], for callers that may be many: those that come while one asks share the next question.
    ///
    /// # Errors
    /// Why that is not certain.
    pub(crate) async fn catch_up(&self, time_limit: Duration) -> Result<(), String> {
        let called_at = Instant::now();
        let catching_up = async {
            let mut last_check = self.freshness.lock().await;
            match *last_check {
                FreshnessCheck::ConfirmedAt(begun) if begun >= called_at => return Ok(()),
                FreshnessCheck::FailedAt(ended) if ended.elapsed() < CONFIRM_BACKOFF => {
                    return Err("the metadata did not answer a moment ago".to_owned());
                }
                FreshnessCheck::Never | FreshnessCheck::ConfirmedAt(_) | FreshnessCheck::FailedAt(_) => {}
            }
            let begun = Instant::now();
            // Also for callers that have less time: others build on the answer.
            let fresh = self.fresh_map(CONFIRM_TIMEOUT).await;
            *last_check = if fresh.is_ok() {
                FreshnessCheck::ConfirmedAt(begun)
            } else {
                FreshnessCheck::FailedAt(Instant::now())
            };
            fresh.map(drop)
        };
        timeout(time_limit, catching_up)
            .await
            .unwrap_or_else(|_elapsed| Err(format!("no answer within {time_limit:?}")))
    }

    /// Another node that holds the metadata as far as this one knows: somebody to ask for who knows none at all.
    pub(super) fn live_holder(&self) -> Option<NodeId> {
        let map = self.map();
        map.metadata.iter().map(|row| row.node).find(|node| *node != self.me && self.liveness.is_alive(*node))
    }

    /// Asks the metadata nodes in turn who leads, and a few others after them: they may have held it long ago. Whom
    /// they name first is believed only when it says so itself.
    pub(super) async fn find_leader(&self, deadline: Instant) -> Result<NodeId, String> {
        let map = self.map();
        let holds = |node: &NodeId| map.metadata.iter().any(|row| row.node == *node);
        let others = map.nodes.keys().copied().filter(|node| !holds(node) && self.liveness.is_alive(*node));
        let mut to_probe: Vec<NodeId> = others.take(NON_HOLDER_PROBES_MAX).collect();
        let mut holders: Vec<NodeId> = map.metadata.iter().rev().map(|row| row.node).collect();
        // Who does not answer costs the most time, and is asked last.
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
        Err(failures.join("; "))
    }

    pub(super) async fn forward(&self, node: NodeId, command: &MetadataCommand, deadline: Instant) -> CommandResult {
        let time_limit = deadline.saturating_duration_since(Instant::now());
        // The leader gives up a little earlier, so that its honest answer arrives.
        let leader_timeout = time_limit.saturating_sub((time_limit / 8).min(Duration::from_millis(250)));
        match self.request(node, &MetadataRequest::Execute(command.clone(), leader_timeout), time_limit).await {
            Ok(MetadataResponse::CommandResult(verdict)) => verdict,
            Ok(other) => CommandResult::Unknown(format!("node {node} answered {other:?}")),
            Err(why) => CommandResult::Unknown(format!("no answer of node {node}, which led the metadata: {why}")),
        }
    }

    pub(super) async fn request(
        &self,
        node: NodeId,
        request: &MetadataRequest,
        time_limit: Duration,
    ) -> Result<MetadataResponse, String> {
        let response = self.call(node, MessageKind::MetadataCommand, request.encode(), time_limit).await?;
        MetadataResponse::decode(response).map_err(|error| error.to_string())
    }

    /// Node to node, like a hello.
    pub(super) async fn call(
        &self,
        to: NodeId,
        kind: MessageKind,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, String> {
        let (from_replica, to_replica) = (ReplicaId(0), ReplicaId(0));
        let message =
            Outgoing { to, lane: Lane::Data, group: NODE_GROUP, from_replica, to_replica, kind, payload, timeout };
        self.peers.call(message).await.map_err(|error| error.to_string())
    }
}
