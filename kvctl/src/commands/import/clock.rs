//! The cluster's clock, which decides whether a row has expired before it is imported.

use kvorum_client::{Client, ClientError};
use tokio::{sync::OnceCell, time::Instant};

/// Reads the cluster's clock once, on first use.
#[derive(Debug)]
pub struct Clock(Client, OnceCell<Reading>);

#[derive(Debug)]
struct Reading {
    cluster_ms: u64,
    taken: Instant,
}

impl Clock {
    pub fn new(client: Client) -> Self {
        Clock(client, OnceCell::new())
    }

    async fn reading(&self) -> Result<&Reading, ClientError> {
        self.1.get_or_try_init(|| Box::pin(read(&self.0))).await
    }

    /// The cluster's time in Unix milliseconds.
    pub async fn now_ms(&self) -> Result<u64, ClientError> {
        let reading = self.reading().await?;
        let elapsed_ms = u64::try_from(reading.taken.elapsed().as_millis()).unwrap_or(u64::MAX);
        Ok(reading.cluster_ms.saturating_add(elapsed_ms))
    }

    /// Whether the cluster's time has reached `expires_ms`. A row without an expiry never expires.
    pub async fn has_expired(&self, expires_ms: Option<u64>) -> Result<bool, ClientError> {
        let Some(expires_ms) = expires_ms else { return Ok(false) };
        Ok(expires_ms <= self.now_ms().await?)
    }
}

/// The time comes from a handshake, because the caller may have no right to read.
async fn read(client: &Client) -> Result<Reading, ClientError> {
    Ok(Reading { cluster_ms: client.stamp().await?.ms(), taken: Instant::now() })
}
