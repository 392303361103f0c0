//! The cluster's clock, to convert an export's expiry times into TTLs.

use kvorum_client::{ClientError, Cp, Keyspace};
use std::time::Duration;
use tokio::{sync::OnceCell, time::Instant};

/// One reading of the cluster's clock, taken on first use, and the local time of that reading.
#[derive(Debug, Default)]
pub struct Clock(OnceCell<(u64, Instant)>);

impl Clock {
    /// An entry's remaining TTL; `None` if it has expired.
    pub async fn remaining_ttl(
        &self,
        keyspace: &Keyspace<Cp>,
        expires_ms: u64,
    ) -> Result<Option<Duration>, ClientError> {
        let (cluster_ms, at) = self.0.get_or_try_init(|| read_cluster_time(keyspace)).await?;
        let elapsed_ms = u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX);
        let remaining_ms = expires_ms.saturating_sub(cluster_ms.saturating_add(elapsed_ms));
        Ok((remaining_ms > 0).then(|| Duration::from_millis(remaining_ms)))
    }
}

/// Every reply carries the node's clock, so the key need not exist.
async fn read_cluster_time(keyspace: &Keyspace<Cp>) -> Result<(u64, Instant), ClientError> {
    let reply = keyspace.get("\0").await?;
    Ok((reply.receipt.stamp.0 >> 16, Instant::now()))
}
