//! The embedded client through which a node reaches shards on other nodes, with the library's routing and retry.

use crate::router::Hall;
use kvorum_api::NodeId;
use kvorum_client::{Client, ClientError, Options};
use std::sync::OnceLock;

/// One client for the whole node, made on first use.
#[derive(Debug)]
pub struct ClusterClient {
    node: NodeId,
    client: OnceLock<Client>,
}

impl ClusterClient {
    /// For this node. Opens no connection.
    #[must_use]
    pub fn new(node: NodeId) -> Self {
        ClusterClient { node, client: OnceLock::new() }
    }

    /// The client. Its endpoints are the nodes in `table` at the first call; it learns of later ones from them.
    ///
    /// # Errors
    /// The routing table has no node, or an address that is not `host:port`.
    pub fn get(&self, table: &Hall) -> Result<&Client, ClientError> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let mut nodes: Vec<_> = table.map.nodes.values().filter(|row| !row.client.is_empty()).collect();
        nodes.sort_by_key(|row| row.node != self.node);
        let client = Client::new(nodes.iter().map(|row| row.client.clone()), Options::default())?;
        Ok(self.client.get_or_init(|| client))
    }
}
