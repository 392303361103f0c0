//! What a node has learned about the others through gossip, including those that no longer respond.

use super::{Admin, diagnostics_stub, status::call_node};
use crate::{error::ClientError, kv::write::with_timeout, transport::channel::Channel};
use kvorum_api::proto::GossipViewRequest;

pub use kvorum_api::proto::{GossipCondition, GossipNode, GossipViewReply};

impl Admin {
    /// The gossip view of the node at `address`.
    ///
    /// # Errors
    /// That node did not respond, or the caller may not read the cluster.
    pub async fn gossip_view(&self, address: &str) -> Result<GossipViewReply, ClientError> {
        let send = move |channel: Channel, budget| async move {
            diagnostics_stub(channel).view_gossip(with_timeout(GossipViewRequest {}, budget)).await
        };
        let view = call_node(self.inner(), address, self.timeout(), &send).await;
        view.map_err(|failure| failure.without_effect().into())
    }
}
