//! Manual full repair (anti-entropy) of an AP keyspace.
//!
//! Replicas repair automatically whenever they may differ; this forces a full comparison.
//! [`Admin::node_status`](crate::admin::Admin::node_status) reports the progress of each replica.

use super::status::broadcast_admin;
use crate::{admin::Admin, error::ClientError, failure::Failure, kv::write::with_timeout};
use kvorum_api::{ShardId, proto};

/// One node's response to a repair request.
#[derive(Debug)]
pub struct RepairStarted {
    /// The address the request was sent to.
    pub address: String,
    /// The shards for which the node started a full repair, or the error.
    pub shards: Result<Vec<ShardId>, Failure>,
}

impl Admin {
    /// Starts a full repair on every replica of `shards` (all if empty) of an AP keyspace. Returns once the nodes have
    /// accepted the request; those that did not are listed with their error.
    ///
    /// # Errors
    /// [`crate::FailureKind::Request`] if the keyspace is not AP or has no such shard. Also fails if no node responded.
    pub async fn repair(&self, keyspace: &str, shards: &[ShardId]) -> Result<Vec<RepairStarted>, ClientError> {
        let shards = shards.iter().map(|shard| shard.0).collect();
        let request = proto::StartRepairRequest { keyspace: keyspace.to_owned(), shards };
        let send =
            async |mut admin: super::Stub, budget| admin.start_repair(with_timeout(request.clone(), budget)).await;
        let mut responses = broadcast_admin(self.inner(), self.timeout(), send).await;
        if responses.iter().all(|(_, response)| response.is_err()) {
            // Prefer a server's rejection to a connection error, which is less informative.
            responses.sort_by_key(|(_, response)| {
                response.as_ref().err().is_some_and(|failure| failure.breaker_failure().is_some())
            });
            if let Some((_, Err(failure))) = responses.into_iter().next() {
                return Err(failure.into());
            }
            return Ok(Vec::new());
        }
        let started =
            |(address, response): (crate::routing::shard_map::Address, Result<proto::StartRepairReply, Failure>)| {
                RepairStarted {
                    address: address.to_string(),
                    shards: response.map(|reply| reply.shards.into_iter().map(ShardId).collect()),
                }
            };
        Ok(responses.into_iter().map(started).collect())
    }
}
