//! The client: connects to a cluster and hands out keyspace handles.

use crate::{
    admin::status::{NodeReport, cluster_status},
    error::ClientError,
    failure::Failure,
    kv::keyspace::{Cp, Keyspace},
    options::{Options, Routing},
    retry::{hedge::HedgeBudget, inflight::InflightWrites, request_id::CLIENT_BYTES},
    transport::pool::ConnectionPool,
};
use bytes::Bytes;
use kvorum_api::{Refused, proto};
use parking_lot::Mutex;
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};
use std::sync::Arc;
use tokio::time::Instant;

/// A client of one cluster. Cheap to clone: clones share connections and request sequence numbers.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) inner: Arc<Inner>,
}

impl Client {
    /// Parses the endpoints (`host:port`) and connects lazily. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// An endpoint that is not `host:port`.
    pub fn new<E: Into<String>>(endpoints: impl IntoIterator<Item = E>, options: Options) -> Result<Self, ClientError> {
        let endpoints: Vec<String> = endpoints.into_iter().map(Into::into).collect();
        Ok(Client { inner: Arc::new(Inner::new(&endpoints, options)?) })
    }

    /// As [`Client::new`], and waits until one endpoint has answered.
    ///
    /// # Errors
    /// Also fails if no endpoint responds within [`Options::timeout`]; the message gives the reason for each.
    pub async fn connect<E: Into<String>>(
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
    ) -> Result<Self, ClientError> {
        let client = Self::new(endpoints, options)?;
        client.handshake_any().await?;
        Ok(client)
    }

    /// Chooses which nodes gets, writes, scans, watches and queries are sent to, for this client and all its clones.
    #[must_use]
    pub fn with_routing(self, routing: Routing) -> Self {
        self.inner.pool.set_routing(routing);
        self
    }

    /// Returns a handle to a `cp` keyspace. For an `ap` keyspace, call [`Keyspace::leaderless`] on it.
    #[must_use]
    pub fn keyspace(&self, name: &str) -> Keyspace<Cp> {
        Keyspace::new(self.inner.clone(), name)
    }

    /// Requests the status of every known node. Unreachable nodes are listed with their error.
    pub async fn cluster_status(&self) -> Vec<NodeReport> {
        cluster_status(&self.inner, self.inner.options.timeout).await
    }

    async fn handshake_any(&self) -> Result<(), ClientError> {
        let timeout = self.inner.options.timeout;
        let deadline = Instant::now() + timeout;
        let mut reasons = Vec::new();
        for address in self.inner.pool.addresses() {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.inner.pool.connect(&address, None, left).await {
                Ok(_node) => return Ok(()),
                Err(failure) => reasons.push(format!("{address}: {}", failure.message)),
            }
        }
        let message = format!("no endpoint answered within {timeout:?}: {}", reasons.join("; "));
        Err(Failure::not_sent("UNAVAILABLE", message, None).into())
    }
}

#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) options: Options,
    pub(crate) pool: ConnectionPool,
    /// Identifies this client instance in request ids. Seeded by the OS, since nothing else keeps clients distinct.
    pub(crate) client: [u8; CLIENT_BYTES],
    pub(crate) inflight: Arc<InflightWrites>,
    pub(crate) hedge_budget: HedgeBudget,
    /// For jitter only.
    pub(crate) rng: Mutex<SmallRng>,
}

impl Inner {
    pub(crate) fn new(endpoints: &[String], options: Options) -> Result<Self, Refused> {
        let mut seed = SmallRng::from_os_rng();
        let client: [u8; CLIENT_BYTES] = seed.random();
        let inflight = InflightWrites::new();
        Ok(Inner {
            pool: ConnectionPool::new(endpoints, &options, u128::from_be_bytes(client), inflight.clone())?,
            options,
            client,
            inflight,
            hedge_budget: HedgeBudget::default(),
            rng: Mutex::new(seed),
        })
    }

    /// The header of a request sent now.
    pub(crate) fn header(&self, keyspace: &str, epoch: u64, session_token: Bytes) -> proto::RequestHeader {
        proto::RequestHeader {
            keyspace: keyspace.to_owned(),
            stamp: self.pool.stamp().0,
            traceparent: self.options.traceparent.clone().unwrap_or_default(),
            epoch,
            session_token,
            write_ack: String::new(),
        }
    }
}
