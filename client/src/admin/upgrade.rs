//! Admin requests for upgrades: read and raise the cluster's feature version.

use crate::{
    admin::{Admin, Stub},
    error::ClientError,
    kv::write::with_timeout,
};
use kvorum_api::proto;

pub use kvorum_api::proto::UpgradeReply;

impl Admin {
    /// Reports the feature version that each node supports, the cluster's version, and what blocks raising it, as seen
    /// by the responding node.
    ///
    /// # Errors
    /// No node responded.
    pub async fn upgrade_status(&self) -> Result<UpgradeReply, ClientError> {
        let request = proto::UpgradeStatusRequest {};
        self.lookup(async |mut admin: Stub, budget| admin.upgrade_status(with_timeout(request, budget)).await).await
    }

    /// Raises the cluster's feature version to the highest that all nodes support. Irreversible.
    ///
    /// # Errors
    /// [`crate::FailureKind::Request`] if a node is unreachable or has not reported its version.
    pub async fn finalize_upgrade(&self) -> Result<UpgradeReply, ClientError> {
        let request = proto::FinalizeUpgradeRequest {};
        self.change(async |mut admin: Stub, budget| admin.finalize_upgrade(with_timeout(request, budget)).await).await
    }
}
