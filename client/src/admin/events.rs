//! The recent events of the cluster, which one node merges from what all have recorded.

use super::{
    Admin,
    keyspace_options::needs_upgrade,
    status::{broadcast, call_node},
};
use crate::{
    client::Client,
    error::ClientError,
    failure::Failure,
    kv::write::with_timeout,
    retry::RetryPolicy,
    transport::{channel::Channel, connection::REPLY_BYTES_MAX},
};
use kvorum_api::proto::{EventRecord, diagnostics_client::DiagnosticsClient};
use std::time::Duration;

pub use kvorum_api::proto::{ClusterEvent, ListEventsReply, ListEventsRequest};

fn stub(channel: Channel) -> DiagnosticsClient<Channel> {
    DiagnosticsClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX)
}

impl Admin {
    /// The events that match `filter`, the newest first.
    ///
    /// # Errors
    /// No node responded, all run an older build, the category is unknown, or the caller lacks the monitor grant.
    pub async fn events(&self, filter: ListEventsRequest) -> Result<ListEventsReply, ClientError> {
        let send = move |channel: Channel, budget| {
            let request = with_timeout(filter.clone(), budget);
            async move { stub(channel).list_events(request).await }
        };
        let failure = match self.call(RetryPolicy::Always, send.clone()).await {
            Ok(reply) => return Ok(reply),
            Err(failure) => failure,
        };
        // During an upgrade, another node may know the call.
        if failure.is("UNIMPLEMENTED") {
            let replies = broadcast(self.inner(), self.timeout(), send).await;
            if let Some(reply) = replies.into_iter().find_map(|(_, reply)| reply.ok()) {
                return Ok(reply);
            }
        }
        Err(needs_upgrade(failure).without_effect().into())
    }
}

impl Client {
    /// For `kvd` only: what the node at `address` has recorded.
    #[doc(hidden)]
    pub async fn event_records(
        &self,
        address: &str,
        filter: ListEventsRequest,
        within: Duration,
    ) -> Result<Vec<EventRecord>, Failure> {
        let send = move |channel: Channel, budget| {
            let request = with_timeout(filter.clone(), budget);
            async move { stub(channel).list_event_records(request).await }
        };
        Ok(call_node(&self.inner, address, within, &send).await?.records)
    }
}
