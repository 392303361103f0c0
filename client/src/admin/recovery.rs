//! Unsafe recovery after the permanent loss of a majority: plan it, run it, and list past recoveries.
//!
//! **Invariant.** Planning changes nothing. The server rejects a recovery unless the request accepts data loss. If the
//! response is lost, repeating the request completes the recovery.

use crate::{
    admin::{Admin, Stub},
    error::ClientError,
    kv::write::with_timeout,
};
use kvorum_api::{NodeId, proto};

pub use kvorum_api::proto::{
    ListTornReply, RecoverRequest, RecoveredShard, RecoveryDescription, RecoveryPlan, ShardRecoveryPlan,
    SurvivingReplica, TornKey, TornTransaction,
};

impl Admin {
    /// Dry run: reports what would happen to each shard without the `lost` nodes. Queries every surviving node.
    ///
    /// # Errors
    /// No node responded, or a node id is unknown.
    pub async fn plan_recovery(&self, lost: &[NodeId]) -> Result<RecoveryPlan, ClientError> {
        let request = proto::ForeseeRecoveryRequest { lost: lost.iter().map(|node| node.0).collect() };
        self.lookup_once(async |mut admin: Stub, budget| {
            admin.foresee_recovery(with_timeout(request.clone(), budget)).await
        })
        .await
    }

    /// Recovers the cluster from the surviving replicas. May lose data.
    ///
    /// # Errors
    /// [`crate::FailureKind::Request`] if the request does not accept data loss, or if something blocks the recovery.
    pub async fn recover(&self, request: RecoverRequest) -> Result<RecoveryDescription, ClientError> {
        self.change(async |mut admin: Stub, budget| admin.recover(with_timeout(request.clone(), budget)).await).await
    }

    /// Lists all past recoveries, oldest first, from the responding node's map.
    ///
    /// # Errors
    /// No node responded.
    pub async fn recoveries(&self) -> Result<Vec<RecoveryDescription>, ClientError> {
        let request = proto::ListRecoveriesRequest {};
        let reply: proto::ListRecoveriesReply = self
            .lookup(async |mut admin: Stub, budget| admin.list_recoveries(with_timeout(request, budget)).await)
            .await?;
        Ok(reply.recoveries)
    }

    /// Lists the transactions that the past recovery with this id may have left half applied.
    ///
    /// # Errors
    /// No node responded, or there is no such recovery.
    pub async fn torn_transactions(&self, recovery: &str) -> Result<ListTornReply, ClientError> {
        self.list_torn(proto::ListTornRequest { recovery: recovery.to_owned(), lost: Vec::new() }).await
    }

    /// Dry run: lists the transactions that a recovery without the `lost` nodes may leave half applied.
    ///
    /// # Errors
    /// As [`Admin::plan_recovery`].
    pub async fn plan_torn_transactions(&self, lost: &[NodeId]) -> Result<ListTornReply, ClientError> {
        let lost = lost.iter().map(|node| node.0).collect();
        self.list_torn(proto::ListTornRequest { recovery: String::new(), lost }).await
    }

    async fn list_torn(&self, request: proto::ListTornRequest) -> Result<ListTornReply, ClientError> {
        self.lookup_once(async |mut admin: Stub, budget| admin.list_torn(with_timeout(request.clone(), budget)).await)
            .await
    }
}
