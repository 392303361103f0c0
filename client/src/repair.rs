//! Repair: having the replicas of an AP keyspace compare everything they have.
//!
//! They do so by themselves whenever they may differ; this is for whoever does not believe it. How it goes says
//! [`Admin::node_status`](crate::admin::Admin::node_status), replica by replica.

use crate::{admin::Admin, cluster::broadcast_admin, error::ClientError, failure::Failure, write::with_timeout};
use kvorum_api::{ShardId, proto};

/// What one node made of it.
#[derive(Debug)]
pub struct RepairStarted {
    /// The address it was asked at.
    pub address: String,
    /// The shards of which its replicas compare everything with the others', or why none does.
    pub shards: Result<Vec<ShardId>, Failure>,
}

impl Admin {
    /// Has every replica of these shards of an AP keyspace, none = all, compare everything with every other one.
    /// Returns once the nodes have noted it; those that did not are in the list, with the reason.
    ///
    /// # Errors
    /// Of kind [`crate::FailureKind::Request`] if the keyspace is not an AP one or has no such shard; nobody answered.
    pub async fn repair(&self, keyspace: &str, shards: &[ShardId]) -> Result<Vec<RepairStarted>, ClientError> {
        let shards = shards.iter().map(|shard| shard.0).collect();
        let request = proto::StartRepairRequest { keyspace: keyspace.to_owned(), shards };
        let send = async |mut admin: proto::admin_client::AdminClient<tonic::transport::Channel>, budget| {
            admin.start_repair(with_timeout(request.clone(), budget)).await
        };
        let mut responses = broadcast_admin(self.inner(), self.timeout(), send).await;
        if responses.iter().all(|(_, response)| response.is_err()) {
            // What every node says is wrong with the request; an address that is nobody's says less.
            responses.sort_by_key(|(_, response)| {
                response.as_ref().err().is_some_and(|failure| failure.breaker_failure().is_some())
            });
            if let Some((_, Err(failure))) = responses.into_iter().next() {
                return Err(failure.into());
            }
            return Ok(Vec::new());
        }
        let started =
            |(address, response): (crate::map::Address, Result<proto::StartRepairReply, Failure>)| RepairStarted {
                address: address.to_string(),
                shards: response.map(|reply| reply.shards.into_iter().map(ShardId).collect()),
            };
        Ok(responses.into_iter().map(started).collect())
    }
}
