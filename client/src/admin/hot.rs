//! The busiest shards and keys, which one node merges from the request samples of all.

use super::{Admin, diagnostics_stub};
use crate::{error::ClientError, failure::Failure, kv::write::with_timeout, retry::RetryPolicy};

pub use kvorum_api::proto::{HotKey, HotShard, ListHotReply, ListHotRequest, NodeLoad};

impl Admin {
    /// The shards with the most requests of late, the busiest first, each with those of its busiest keys that the
    /// caller may read. Rates are estimates from a sample.
    ///
    /// # Errors
    /// No node responded, the keyspace does not exist, or the caller may neither monitor the cluster nor read any key.
    pub async fn hot_shards(&self, filter: ListHotRequest) -> Result<ListHotReply, ClientError> {
        let send =
            async |channel, budget| diagnostics_stub(channel).list_hot(with_timeout(filter.clone(), budget)).await;
        Ok(self.call(RetryPolicy::Always, send).await.map_err(Failure::without_effect)?)
    }
}
