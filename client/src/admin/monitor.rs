//! Samples of the whole cluster's health and counters, which one node collects from the others.

use super::{
    diagnostics_stub,
    status::{broadcast, call_node},
};
use crate::{
    admin::Admin, client::Client, error::ClientError, failure::Failure, kv::write::with_timeout, retry::RetryPolicy,
};
use futures::future::join_all;
use kvorum_api::proto;
use std::{cmp::Reverse, time::Duration};

pub use kvorum_api::proto::{ClusterSample, KeyspaceSample, NodeResources, NodeSample, RequestCounters, ShardSample};

/// How many further nodes are asked for their view. Each of them asks all nodes.
const VIEWS_MAX: usize = 5;

impl Admin {
    /// The health, request counters and resources of every node. With `details`, also its replicas, settings and
    /// metrics.
    ///
    /// # Errors
    /// No node responded, or the caller may not read the cluster.
    pub async fn sample(&self, details: bool) -> Result<ClusterSample, ClientError> {
        let request = proto::SampleRequest { local: false, details };
        let send =
            move |channel, budget| async move { diagnostics_stub(channel).sample(with_timeout(request, budget)).await };
        // With details the node waits longer for the others, so one attempt gets the whole timeout.
        let policy = if details { RetryPolicy::Never } else { RetryPolicy::Always };
        let failure = match self.call(policy, send).await {
            Ok(sample) => return Ok(sample),
            Err(failure) => failure,
        };
        // The node of that one attempt may have stopped since the handshake, so the others are asked too.
        let retried = details && failure.breaker_failure().is_some();
        let replies = if retried { broadcast(self.inner(), self.timeout(), send).await } else { Vec::new() };
        let sample = replies.into_iter().find_map(|(_, reply)| reply.ok());
        sample.ok_or_else(|| failure.without_effect().into())
    }

    /// For `kvctl` only: as [`Admin::sample`] with details, whichever node is asked first. A node that is cut off
    /// reports all others as down, so a node counts as down only if this client does not reach it either. The shards
    /// are as the node that reaches the most others sees them.
    ///
    /// # Errors
    /// As [`Admin::sample`].
    #[doc(hidden)]
    pub async fn sample_across_partitions(&self) -> Result<ClusterSample, ClientError> {
        let first = self.sample(true).await?;
        if answered(&first).count() == first.nodes.len() {
            return Ok(first);
        }
        let send = |local| {
            let request = proto::SampleRequest { local, details: true };
            move |channel, budget| async move { diagnostics_stub(channel).sample(with_timeout(request, budget)).await }
        };
        let mut reached = Vec::new();
        for (address, reply) in broadcast(self.inner(), self.timeout(), send(true)).await {
            if let Ok(own) = reply {
                reached.push((address, own));
            }
        }
        let is_in_first = |node: u64| answered(&first).any(|status| status.node == node);
        if reached.iter().all(|(_, own)| is_in_first(own.node)) {
            return Ok(first);
        }
        reached.sort_by_key(|(_, own)| (is_in_first(own.node), own.node));
        reached.dedup_by_key(|(_, own)| own.node);
        let send_for_view = send(false);
        let asked = reached.iter().filter(|(_, own)| own.node != first.node).take(VIEWS_MAX);
        let views =
            join_all(asked.map(|(address, _)| call_node(self.inner(), address, self.timeout(), &send_for_view)));
        let mut views: Vec<ClusterSample> = views.await.into_iter().flatten().chain([first]).collect();
        views.sort_by_key(width);
        let widest = views.pop().unwrap_or_default();
        let others = reached.into_iter().map(|(_, own)| own).chain(views);
        Ok(fill_in(widest, others.flat_map(|view| view.nodes)))
    }
}

fn answered(view: &ClusterSample) -> impl Iterator<Item = &proto::NodeStatusReply> {
    view.nodes.iter().filter_map(|node| node.status.as_ref())
}

/// Orders views by how many nodes answered, and then by the age of the cluster map.
fn width(view: &ClusterSample) -> (usize, Option<u64>, Reverse<u64>) {
    let own = answered(view).find(|status| status.node == view.node);
    (answered(view).count(), own.map(|status| status.map_revision), Reverse(view.node))
}

/// Fills in the nodes that did not answer in `view` from the samples that they gave to others.
fn fill_in(mut view: ClusterSample, samples: impl Iterator<Item = NodeSample>) -> ClusterSample {
    for sample in samples {
        let Some(id) = sample.status.as_ref().map(|status| status.node) else { continue };
        let is_same = |node: &&mut NodeSample| node.description.as_ref().is_some_and(|it| it.id == id);
        if let Some(node) = view.nodes.iter_mut().find(is_same)
            && node.status.is_none()
        {
            *node = NodeSample { description: node.description.take(), ..sample };
        }
    }
    view
}

impl Client {
    /// For `kvd` and `kvctl` only: the sample of the node at `address`.
    #[doc(hidden)]
    pub async fn sample_node(&self, address: &str, details: bool, within: Duration) -> Result<NodeSample, Failure> {
        let request = proto::SampleRequest { local: true, details };
        let send =
            move |channel, budget| async move { diagnostics_stub(channel).sample(with_timeout(request, budget)).await };
        Ok(call_node(&self.inner, address, within, &send).await?.nodes.pop().unwrap_or_default())
    }
}
