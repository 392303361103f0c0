//! The cluster's clock, to convert an export's expiry times into TTLs.

use kvorum_client::{Client, ClientError};
use std::time::Duration;
use tokio::{sync::OnceCell, time::Instant};

/// One reading of the cluster's clock, taken on first use, and the local time of that reading.
#[derive(Debug)]
pub struct Clock(Client, OnceCell<(u64, Instant)>);

impl Clock {
    pub fn new(client: Client) -> Self {
        Clock(client, OnceCell::new())
    }

    /// An entry's remaining TTL; `None` if it has expired.
    pub async fn remaining_ttl(&self, expires_ms: u64) -> Result<Option<Duration>, ClientError> {
        let (cluster_ms, at) = self.1.get_or_try_init(|| read_cluster_time(&self.0)).await?;
        let elapsed_ms = u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX);
        let remaining_ms = expires_ms.saturating_sub(cluster_ms.saturating_add(elapsed_ms));
        Ok(if remaining_ms > 0 { Some(Duration::from_millis(remaining_ms)) } else { None })
    }
}

/// From a handshake, because the caller may have no right to read.
async fn read_cluster_time(client: &Client) -> Result<(u64, Instant), ClientError> {
    Ok((client.stamp().await?.ms(), Instant::now()))
}
