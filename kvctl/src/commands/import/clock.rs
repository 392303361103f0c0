//! The cluster's clock, to convert an export's expiry times into what a put carries.

use kvorum_api::Expiry;
use kvorum_client::{Client, ClientError};
use tokio::{sync::OnceCell, time::Instant};

/// Reads the cluster's clock once, on first use.
#[derive(Debug)]
pub struct Clock(Client, OnceCell<Reading>);

#[derive(Debug)]
struct Reading {
    cluster_ms: u64,
    taken: Instant,
    /// Whether a put can carry the time itself. A time to live would end a little later after each import.
    takes_unix_time: bool,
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

    /// The expiry to write an entry with; `None` if it has expired.
    pub async fn expiry(&self, expires_ms: u64) -> Result<Option<Expiry>, ClientError> {
        let reading = self.reading().await?;
        Ok(match expires_ms.saturating_sub(self.now_ms().await?) {
            0 => None,
            _ if reading.takes_unix_time => Some(Expiry::At(expires_ms)),
            remaining_ms => Some(Expiry::After(remaining_ms)),
        })
    }
}

/// From a handshake, because the caller may have no right to read.
async fn read(client: &Client) -> Result<Reading, ClientError> {
    // Undoable drops came with the same feature version, which only an administrator may ask for.
    let takes_unix_time = client.admin().drops().await.is_ok_and(|drops| drops.is_enabled);
    Ok(Reading { cluster_ms: client.stamp().await?.ms(), taken: Instant::now(), takes_unix_time })
}
