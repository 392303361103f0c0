//! A survey of the other nodes: whether they are ready, and how far their maps and replicas are.
//!
//! The survey reads their status, which wakes no shard.

use super::lag::{LogState, PeerLog};
use crate::frontend::{Frontend, router::RoutingTable};
use futures::future::join_all;
use kvorum_api::{NodeId, ReplicaId, proto};
use kvorum_client::Client;
use kvorum_consensus::metadata::ReplicaRow;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::timeout;

const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// The answers of the live nodes at one moment.
#[derive(Default)]
pub struct Survey {
    nodes: BTreeMap<NodeId, Answer>,
}

struct Answer {
    is_ready: bool,
    map_revision: u64,
    logs: BTreeMap<ReplicaId, LogState>,
    /// The AP replicas that await a full repair with every peer, as they do after a crash.
    unrepaired: BTreeSet<ReplicaId>,
}

impl Survey {
    /// Asks all live nodes at once. One that does not answer in time is left out.
    pub async fn take(frontend: &Frontend, table: &RoutingTable) -> Survey {
        let mut calls = Vec::new();
        for row in table.map.nodes.values() {
            if row.node != frontend.id
                && frontend.node.liveness().is_alive(row.node)
                && let Ok(client) = frontend.forwarder.client(table)
            {
                calls.push(status_of(client, &row.client));
            }
        }
        let mut survey = Survey::default();
        for status in join_all(calls).await.into_iter().flatten() {
            if status.node != frontend.id.0 && status.cluster == frontend.cluster.to_string() {
                survey.nodes.insert(NodeId(status.node), Answer::of(&status));
            }
        }
        survey
    }

    pub fn has_answered(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node)
    }

    pub fn is_ready(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|answer| answer.is_ready)
    }

    /// Whether a replica is on a ready node, and is not itself being repaired after a crash.
    pub fn is_serving(&self, row: &ReplicaRow) -> bool {
        self.nodes.get(&row.node).is_some_and(|answer| answer.is_ready && !answer.unrepaired.contains(&row.replica))
    }

    pub fn nodes_with_map_after(&self, revision: u64) -> Vec<NodeId> {
        self.nodes.iter().filter(|(_, answer)| answer.map_revision > revision).map(|(node, _)| *node).collect()
    }

    /// The log of a CP replica, if its node has reported it.
    pub fn log_of(&self, row: &ReplicaRow) -> Option<PeerLog> {
        let answer = self.nodes.get(&row.node)?;
        Some(PeerLog { log: *answer.logs.get(&row.replica)?, is_ready: answer.is_ready })
    }
}

impl Answer {
    fn of(status: &proto::NodeStatusReply) -> Answer {
        let mut logs = BTreeMap::new();
        let mut unrepaired = BTreeSet::new();
        for replica in &status.replicas {
            if replica.reconciling.as_ref().is_some_and(|it| it.others.iter().all(|other| other.doubted)) {
                unrepaired.insert(ReplicaId(replica.replica));
            }
            let log = LogState {
                applied: replica.applied_index,
                last: replica.last_log_index.max(replica.applied_index),
                is_hibernated: replica.role == "closed",
            };
            logs.insert(ReplicaId(replica.replica), log);
        }
        Answer { is_ready: status.ready, map_revision: status.map_revision, logs, unrepaired }
    }
}

async fn status_of(client: &Client, address: &str) -> Option<proto::NodeStatusReply> {
    let sample = timeout(STATUS_TIMEOUT, Box::pin(client.sample_node(address, false, STATUS_TIMEOUT))).await;
    sample.ok()?.ok()?.status
}
