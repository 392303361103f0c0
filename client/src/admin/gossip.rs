//! What a node has learned about the others through gossip, including those that no longer respond.

use super::{Admin, keyspace_options::needs_upgrade, status::call_node};
use crate::{error::ClientError, kv::write::with_timeout, transport::channel::Channel};
use kvorum_api::proto::{GossipViewRequest, gossip_client::GossipClient};

pub use kvorum_api::proto::{GossipCondition, GossipNode, GossipViewReply};

impl Admin {
    /// The gossip view of the node at `address`.
    ///
    /// # Errors
    /// That node did not respond or runs an older build, or the caller may not read the cluster.
    pub async fn gossip_view(&self, address: &str) -> Result<GossipViewReply, ClientError> {
        let send = move |channel: Channel, budget| async move {
            GossipClient::new(channel).view(with_timeout(GossipViewRequest {}, budget)).await
        };
        let view = call_node(self.inner(), address, self.timeout(), &send).await;
        view.map_err(|failure| needs_upgrade(failure).without_effect().into())
    }
}
