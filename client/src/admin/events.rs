//! The recent events of the cluster, which one node merges from what all have recorded.

use super::{Admin, diagnostics_stub, status::call_node};
use crate::{
    client::Client, error::ClientError, failure::Failure, kv::write::with_timeout, retry::RetryPolicy,
    transport::channel::Channel,
};
use kvorum_api::proto::EventRecord;
use std::time::Duration;

pub use kvorum_api::proto::{ClusterEvent, ListEventsReply, ListEventsRequest};

impl Admin {
    /// The events that match `filter`, the newest first.
    ///
    /// # Errors
    /// No node responded, the category is unknown, or the caller lacks the monitor grant.
    pub async fn events(&self, filter: ListEventsRequest) -> Result<ListEventsReply, ClientError> {
        let send = move |channel: Channel, budget| {
            let request = with_timeout(filter.clone(), budget);
            async move { diagnostics_stub(channel).list_events(request).await }
        };
        Ok(self.call(RetryPolicy::Always, send).await.map_err(Failure::without_effect)?)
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
            async move { diagnostics_stub(channel).list_event_records(request).await }
        };
        Ok(call_node(&self.inner, address, within, &send).await?.records)
    }
}
