//! Samples of the whole cluster's health and counters, which one node collects from the others.

use super::{
    keyspace_options::needs_upgrade,
    status::{broadcast, call_node},
    stub,
};
use crate::{
    admin::Admin, client::Client, error::ClientError, failure::Failure, kv::write::with_timeout, retry::RetryPolicy,
    transport::channel::Channel,
};
use kvorum_api::proto::{self, monitor_client::MonitorClient};
use std::time::Duration;

pub use kvorum_api::proto::{ClusterSample, KeyspaceSample, NodeResources, NodeSample, RequestCounters, ShardSample};

fn monitor(channel: Channel) -> MonitorClient<Channel> {
    MonitorClient::new(channel).max_decoding_message_size(crate::transport::connection::REPLY_BYTES_MAX)
}

impl Admin {
    /// The health, request counters and resources of every node. With `details`, also its replicas, settings and
    /// metrics.
    ///
    /// # Errors
    /// No node responded, or the caller may not read the cluster.
    pub async fn sample(&self, details: bool) -> Result<ClusterSample, ClientError> {
        let request = proto::SampleRequest { local: false, details };
        let send = move |channel, budget| async move { monitor(channel).sample(with_timeout(request, budget)).await };
        // With details the node waits longer for the others, so one attempt gets the whole timeout.
        let policy = if details { RetryPolicy::Never } else { RetryPolicy::Always };
        let failure = match self.call(policy, send).await {
            Ok(sample) => return Ok(sample),
            Err(failure) => failure,
        };
        // The node may run an older build, or have stopped since the handshake.
        let retried = failure.is("UNIMPLEMENTED") || details && failure.breaker_failure().is_some();
        let replies = if retried { broadcast(self.inner(), self.timeout(), send).await } else { Vec::new() };
        let sample = replies.into_iter().find_map(|(_, reply)| reply.ok());
        sample.ok_or_else(|| needs_upgrade(failure).without_effect().into())
    }
}

impl Client {
    /// For `kvd` only: the sample of the node at `address`. That of an older build has only its status.
    #[doc(hidden)]
    pub async fn sample_node(&self, address: &str, details: bool, within: Duration) -> Result<NodeSample, Failure> {
        let request = proto::SampleRequest { local: true, details };
        let send = move |channel, budget| async move { monitor(channel).sample(with_timeout(request, budget)).await };
        match call_node(&self.inner, address, within, &send).await {
            Err(failure) if failure.is("UNIMPLEMENTED") => {
                let request = proto::NodeStatusRequest {};
                let send = move |channel, budget| async move {
                    stub(channel).node_status(with_timeout(request, budget)).await
                };
                let status = call_node(&self.inner, address, within, &send).await?;
                Ok(NodeSample { status: Some(status), ..NodeSample::default() })
            }
            reply => Ok(reply?.nodes.pop().unwrap_or_default()),
        }
    }
}
