//! The client: connects to a cluster and hands out keyspace handles.

use crate::{
    admin::status::{NodeReport, cluster_status},
    error::ClientError,
    failure::Failure,
    kv::{
        keyspace::{Cp, Keyspace},
        scan_position::ScanStops,
    },
    options::{Options, Routing},
    retry::{
        budget::{RetryBudget, TimeoutBudget},
        hedge::HedgeBudget,
        inflight::InflightWrites,
        request_id::CLIENT_BYTES,
    },
    routing::refresh::Refreshes,
    security::Security,
    transport::{channel::ChannelFactory, pool::ConnectionPool, summaries::AcceptedSummaries},
    txn::ClientIdPool,
    txn::admission::Admissions,
};
use bytes::Bytes;
use kvorum_api::{Stamp, proto};
use parking_lot::Mutex;
use rand::{
    RngExt as _, SeedableRng as _,
    rand_core::UnwrapErr,
    rngs::{SmallRng, SysRng},
};
use std::sync::Arc;
use tokio::time::Instant;

/// A client of one cluster. Cheap to clone: clones share connections and request sequence numbers.
///
/// It may be used from any tokio runtime, and reconnects when the one that opened a connection has shut down.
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
        Self::new_secure(endpoints, options, Security::default())
    }

    /// As [`Client::new`], with TLS or credentials.
    ///
    /// # Errors
    /// Also a certificate, key or token that cannot be used, and credentials for an endpoint beyond loopback without
    /// TLS.
    pub fn new_secure<E: Into<String>>(
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
        security: Security,
    ) -> Result<Self, ClientError> {
        let endpoints: Vec<String> = endpoints.into_iter().map(Into::into).collect();
        Ok(Client { inner: Arc::new(Inner::new(&endpoints, options, &security)?) })
    }

    /// As [`Client::new`], and waits until one endpoint has answered.
    ///
    /// # Errors
    /// Also fails if no endpoint responds within [`Options::timeout`]; the message gives the reason for each.
    pub async fn connect<E: Into<String>>(
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
    ) -> Result<Self, ClientError> {
        Self::connect_secure(endpoints, options, Security::default()).await
    }

    /// As [`Client::connect`], with TLS or credentials.
    ///
    /// # Errors
    /// As [`Client::new_secure`] and [`Client::connect`]; [`crate::FailureKind::Denied`] if a node rejects the
    /// credentials, or TLS fails with every endpoint.
    pub async fn connect_secure<E: Into<String>>(
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
        security: Security,
    ) -> Result<Self, ClientError> {
        let client = Self::new_secure(endpoints, options, security)?;
        client.handshake_any().await?;
        Ok(client)
    }

    /// Replaces the token or password, for this client and all its clones and handles. Calls in flight finish with the
    /// old one; watches and near caches continue with the new one and miss nothing. It reconnects to every node.
    ///
    /// A write whose outcome is unknown at that moment is not retried. Repeating it under its request id is safe only
    /// as the same user, with a token of the same scope.
    ///
    /// # Errors
    /// As [`Client::new_secure`]; the client is then unchanged.
    pub fn set_token(&self, token: impl Into<String>) -> Result<(), ClientError> {
        Ok(self.inner.pool.replace_channels(|channels| channels.with_token(token.into()))?)
    }

    /// As [`Client::set_token`], for all of [`Security`]: a renewed certificate, or another CA.
    ///
    /// # Errors
    /// As [`Client::set_token`].
    pub fn set_security(&self, security: Security) -> Result<(), ClientError> {
        let channels = ChannelFactory::new(&security, self.inner.options.connect_timeout)?;
        Ok(self.inner.pool.replace_channels(|_| Ok(channels))?)
    }

    /// Chooses which nodes gets, writes, scans, watches and queries are sent to, for this client and all its clones.
    #[must_use]
    pub fn with_routing(self, routing: Routing) -> Self {
        self.inner.pool.set_routing(routing);
        self
    }

    /// Names the zone (`node.zone`) that this client and all its clones run in. Replicas there are tried first. Reads
    /// and writes at `local_quorum` are served only there, and fail while it is down. An empty name changes nothing.
    ///
    /// Without it, the client takes the zone of the first endpoint to answer; see [`Keyspace::with_local_quorum`].
    #[must_use]
    pub fn with_zone(self, zone: &str) -> Self {
        if !zone.is_empty() {
            self.inner.pool.name_zone(zone);
        }
        self
    }

    /// Declares that this client and all its clones check [`Entry::collection`](crate::Entry::collection) before they
    /// use a value. Call it before the first read.
    ///
    /// A large collection then reads as its summary, which has none of the elements. Otherwise such a read fails with
    /// `WRONG_TYPE`, and watches and writes leave the value out. An interactive transaction, which returns bare bytes,
    /// then returns the JSON of a small collection instead of failing.
    #[must_use]
    pub fn with_collections(self) -> Self {
        self.inner.pool.accept_summaries(AcceptedSummaries::Collections);
        self
    }

    /// As [`Client::with_collections`], and also for streams, whose value is always a summary.
    #[must_use]
    pub fn with_streams(self) -> Self {
        self.inner.pool.accept_summaries(AcceptedSummaries::All);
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

    /// For `kvctl` only: the cluster's clock, from the last handshake or reply.
    #[doc(hidden)]
    pub async fn stamp(&self) -> Result<Stamp, ClientError> {
        self.handshake_any().await?;
        Ok(self.inner.pool.stamp())
    }

    async fn handshake_any(&self) -> Result<(), ClientError> {
        let timeout = self.inner.options.timeout;
        let deadline = Instant::now() + timeout;
        let mut failures = Vec::new();
        for address in self.inner.pool.addresses() {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.inner.pool.connect(&address, None, left).await {
                Ok(_node) => return Ok(()),
                Err(failure) if failure.is_access_refusal() => return Err(failure.into()),
                Err(failure) => failures.push(failure),
            }
        }
        Err(Failure::of_handshakes(failures, timeout).into())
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
    pub(crate) retry_budget: RetryBudget,
    pub(crate) timeout_budget: TimeoutBudget,
    pub(crate) refreshes: Refreshes,
    pub(crate) scan_stops: ScanStops,
    pub(crate) txn_ids: ClientIdPool,
    pub(crate) admissions: Admissions,
    /// For jitter, and for the client ids of transactions.
    pub(crate) rng: Mutex<SmallRng>,
}

impl Inner {
    pub(crate) fn new(endpoints: &[String], options: Options, security: &Security) -> Result<Self, ClientError> {
        let options = options.with_finite_times();
        let channels = ChannelFactory::new(security, options.connect_timeout)?;
        let mut seed = SmallRng::from_rng(&mut UnwrapErr(SysRng));
        let client: [u8; CLIENT_BYTES] = seed.random();
        let inflight = InflightWrites::new();
        Ok(Inner {
            pool: ConnectionPool::new(endpoints, &options, channels, u128::from_be_bytes(client), inflight.clone())?,
            options,
            client,
            inflight,
            hedge_budget: HedgeBudget::default(),
            retry_budget: RetryBudget::default(),
            timeout_budget: TimeoutBudget::default(),
            refreshes: Refreshes::default(),
            scan_stops: ScanStops::default(),
            txn_ids: ClientIdPool::default(),
            admissions: Admissions::default(),
            rng: Mutex::new(seed),
        })
    }

    /// The header of a request sent now.
    pub(crate) fn header(&self, keyspace: &str, epoch: u64, session_token: Bytes) -> proto::RequestHeader {
        proto::RequestHeader {
            keyspace: keyspace.to_owned(),
            stamp: self.pool.stamp().0,
            traceparent: crate::trace::current(&self.options),
            epoch,
            session_token,
            write_ack: String::new(),
            is_inspection: false,
        }
    }
}
