//! The monitor: collects a sample from every node, and derives the health of each shard from them.
//!
//! **Invariant.** A sample holds no key, value or secret, and a node that does not answer delays it by a bounded time.

mod counters;
mod local;
mod shards;

use super::{AdminCall, operator};
use crate::{
    error::Error,
    frontend::router::RoutingTable,
    observability::metrics::LATENCY_BUCKETS,
    services::{context::ServerContext, describe},
};
use futures::future::join_all;
use kvorum_api::proto;
use std::{cmp::Reverse, time::Duration};
use tokio::time::timeout;

/// Shorter than a client's attempt, so that a frozen node does not make this one look frozen too.
const NODE_TIMEOUT: Duration = Duration::from_millis(1_500);
const NODE_TIMEOUT_WITH_DETAILS: Duration = Duration::from_secs(5);
const OPERATORS_MAX: usize = 50;

pub async fn sample(call: &AdminCall, request: proto::SampleRequest) -> Result<proto::ClusterSample, Error> {
    let context = &call.context;
    let proto::SampleRequest { local, details } = request;
    let mut sample = match local {
        true => proto::ClusterSample { nodes: vec![local::sample(context, details).await], ..Default::default() },
        false => Box::pin(cluster_sample(context, details)).await,
    };
    sample.node = context.frontend.id.0;
    sample.latency_bounds = LATENCY_BUCKETS.to_vec();
    Ok(sample)
}

pub(super) async fn cluster_sample(context: &ServerContext, details: bool) -> proto::ClusterSample {
    let frontend = &context.frontend;
    let table = context.frontend.router.table();
    let descriptions = describe::node_descriptions(context, &table);
    let mut nodes = join_all(descriptions.into_iter().map(|node| node_sample(context, &table, node, details))).await;
    let reports = shards::Reports::of(&nodes);
    let keyspaces: Vec<_> = table.keyspaces().map(|keyspace| reports.keyspace(keyspace)).collect();
    let metadata_available = reports.has_metadata_majority(&table.map.metadata);
    let mut rows: Vec<_> = table.map.operators.values().collect();
    rows.sort_by_key(|row| Reverse((row.is_open(), row.id)));
    let describe = |row| {
        let mut operator = operator::operator(frontend, &table, row);
        if operator.ended_ms.is_none() && operator.waits_for.is_empty() {
            operator.waits_for = reports.waits_for(operator.shard);
        }
        operator
    };
    let operators = rows.into_iter().take(OPERATORS_MAX).map(describe).collect();
    for node in &mut nodes {
        let id = node.description.as_ref().map(|description| description.id);
        let shards = keyspaces.iter().flat_map(|keyspace| &keyspace.shards);
        node.leaders = shards.filter(|shard| shard.leader == id).count() as u64;
        if !details && let Some(status) = &mut node.status {
            status.replicas = Vec::new();
            status.workers = Vec::new();
        }
    }
    proto::ClusterSample { nodes, keyspaces, operators, metadata_available, ..Default::default() }
}

pub(in crate::services) async fn node_sample(
    context: &ServerContext,
    table: &RoutingTable,
    description: proto::NodeDescription,
    details: bool,
) -> proto::NodeSample {
    let within = if details { NODE_TIMEOUT_WITH_DETAILS } else { NODE_TIMEOUT };
    let answer = async {
        if description.id == context.frontend.id.0 {
            return Ok(local::sample(context, details).await);
        }
        let client = context.frontend.forwarder.client(table).map_err(|error| error.to_string())?;
        let sample = client.sample_node(&description.client, details, within).await.map_err(|it| it.message)?;
        match sample.status.as_ref().is_some_and(|status| status.node == description.id) {
            true => Ok(sample),
            false => Err("another node answers at its address".to_owned()),
        }
    };
    let answer = timeout(within, Box::pin(answer)).await.unwrap_or_else(|_| Err(format!("no answer in {within:?}")));
    let sample = answer.unwrap_or_else(|failure| proto::NodeSample { failure, ..Default::default() });
    proto::NodeSample { description: Some(description), ..sample }
}
