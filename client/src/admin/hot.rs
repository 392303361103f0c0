//! The busiest shards and keys, which one node merges from the request samples of all.

use super::{Admin, keyspace_options::needs_upgrade, status::broadcast};
use crate::{
    error::ClientError,
    kv::write::with_timeout,
    retry::RetryPolicy,
    transport::{channel::Channel, connection::REPLY_BYTES_MAX},
};
use kvorum_api::proto::hotspots_client::HotspotsClient;

pub use kvorum_api::proto::{HotKey, HotShard, ListHotReply, ListHotRequest, NodeLoad};

impl Admin {
    /// The shards with the most requests of late, the busiest first, each with those of its busiest keys that the
    /// caller may read. Rates are estimates from a sample.
    ///
    /// # Errors
    /// No node responded, all run an older build, the keyspace does not exist, or the caller may neither monitor the
    /// cluster nor read any key.
    pub async fn hot_shards(&self, filter: ListHotRequest) -> Result<ListHotReply, ClientError> {
        let send = move |channel: Channel, budget| {
            let request = with_timeout(filter.clone(), budget);
            let mut stub = HotspotsClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX);
            async move { stub.list_hot(request).await }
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
