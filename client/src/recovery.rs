//! What an operator asks after more than half of the nodes was lost for good: what could be brought back, doing so, and
//! what was.
//!
//! **Invariant.** Looking changes nothing. Recovering is refused by the server unless the request accepts that data is
//! lost, and is finished by asking again if its answer was lost.

use crate::{
    admin::{Admin, Stub},
    error::ClientError,
    write::with_timeout,
};
use kvorum_api::{NodeId, proto};

pub use kvorum_api::proto::{
    RecoverRequest, RecoveryDescription, RecoveryForecast, RescuedShard, ShardForecast, SurvivingReplica,
};

impl Admin {
    /// What would become of every shard without these nodes. Every node that is left is asked.
    ///
    /// # Errors
    /// Nobody answered, or there is none of these nodes.
    pub async fn plan_recovery(&self, lost: &[NodeId]) -> Result<RecoveryForecast, ClientError> {
        let request = proto::ForeseeRecoveryRequest { lost: lost.iter().map(|node| node.0).collect() };
        self.lookup_once(async |mut admin: Stub, budget| {
            admin.foresee_recovery(with_timeout(request.clone(), budget)).await
        })
        .await
    }

    /// Goes on with what survived the loss of nodes.
    ///
    /// # Errors
    /// Of kind [`crate::FailureKind::Request`] if the loss of data is not accepted, or with what is in the way.
    pub async fn recover(&self, request: RecoverRequest) -> Result<RecoveryDescription, ClientError> {
        self.change(async |mut admin: Stub, budget| admin.recover(with_timeout(request.clone(), budget)).await).await
    }

    /// Every recovery there was, the oldest first, by the answering node's map.
    ///
    /// # Errors
    /// Nobody answered.
    pub async fn recoveries(&self) -> Result<Vec<RecoveryDescription>, ClientError> {
        let request = proto::ListRecoveriesRequest {};
        let reply: proto::ListRecoveriesReply = self
            .lookup(async |mut admin: Stub, budget| admin.list_recoveries(with_timeout(request, budget)).await)
            .await?;
        Ok(reply.recoveries)
    }
}
