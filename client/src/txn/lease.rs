//! Leases: granting, renewing and revoking them, and a background task that keeps one alive.
//!
//! **Invariant.** A keeper reports its lease as lost before the cluster can end it, if the local monotonic clock runs
//! at least nine tenths as fast as the cluster's.

use super::rpc::{self, Destination};
use crate::{
    ClientError, Cp, Failure, Keyspace,
    admin::ChannelRequest,
    kv::{reply::version_from, write::with_timeout},
    retry::RetryPolicy,
    routing::{refresh::keep_map_fresh, shard_map::Target},
};
use bytes::Bytes;
use kvorum_api::{Effect, Retry, Version, proto};
use std::{
    fmt,
    num::NonZeroU64,
    str::FromStr,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use thiserror::Error;
use tokio::{
    sync::watch,
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep, sleep_until, timeout_at},
};

/// The lease has ended, or never existed.
pub(super) const LEASE_NOT_FOUND: &str = "LEASE_NOT_FOUND";

/// Identifies a lease within its keyspace. Printed as 16 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(NonZeroU64);

impl LeaseId {
    /// The id that has this number in the gRPC API; `None` for 0.
    #[must_use]
    pub fn new(number: u64) -> Option<Self> {
        NonZeroU64::new(number).map(LeaseId)
    }

    /// Its number in the gRPC API.
    #[must_use]
    pub fn get(self) -> u64 {
        self.0.get()
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LeaseId({self})")
    }
}

/// The text is not a lease id.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{0:?} is not a lease id: use the 16 hexadecimal digits that were printed when it was granted")]
pub struct ParseLeaseIdError(String);

impl FromStr for LeaseId {
    type Err = ParseLeaseIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let digits = Some(text).filter(|text| text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit()));
        let id = digits.and_then(|digits| LeaseId::new(u64::from_str_radix(digits, 16).ok()?));
        id.ok_or_else(|| ParseLeaseIdError(text.to_owned()))
    }
}

/// A lease. It ends when it is revoked, or no earlier than `ttl` after the last keep-alive was sent. Its keys are
/// deleted then.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lease {
    /// Its id.
    pub id: LeaseId,
    /// Its time to live.
    pub ttl: Duration,
    /// The user that it was granted to; empty without access control.
    pub owner: String,
    /// The version of the grant or the last keep-alive.
    pub renewed: Version,
}

fn lease_from(lease: proto::Lease) -> Result<Lease, Failure> {
    let id = LeaseId::new(lease.id).ok_or_else(|| crate::kv::reply::unexpected_response("a node"))?;
    Ok(Lease { id, ttl: Duration::from_millis(lease.ttl_ms), owner: lease.owner, renewed: version_from(lease.renewed) })
}

/// A lease, and when the request that granted or renewed it was sent.
pub(super) struct Renewal {
    lease: Lease,
    sent: Instant,
}

impl Keyspace<Cp> {
    /// Grants a lease of 1 second to 1 day. Attach keys with [`crate::Write::lease`].
    ///
    /// ```no_run
    /// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::txn::TxnError> {
    /// let services = client.keyspace("services");
    /// let keeper = services.grant_kept_lease(std::time::Duration::from_secs(10)).await?;
    /// services.put("api/host-1", "10.0.0.1:80").lease(keeper.id()).await?;
    /// keeper.lost().await; // the key is gone, or soon will be
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// After an unknown effect a lease without keys may exist, until its time to live has passed.
    pub async fn grant_lease(&self, ttl: Duration) -> Result<Lease, ClientError> {
        Ok(self.grant(ttl).await?.lease)
    }

    /// Grants a lease and keeps it alive in the background.
    pub async fn grant_kept_lease(&self, ttl: Duration) -> Result<LeaseKeeper, ClientError> {
        Ok(LeaseKeeper::start(self.clone(), self.grant(ttl).await?))
    }

    /// Restarts a lease's time to live, once.
    ///
    /// # Errors
    /// The failure's reason is `LEASE_NOT_FOUND` if the lease has ended.
    pub async fn keep_lease_alive(&self, id: LeaseId) -> Result<Lease, ClientError> {
        Ok(self.renew(id).await?.lease)
    }

    /// Restarts a lease's time to live now, and from then on in the background.
    pub async fn keep_lease(&self, id: LeaseId) -> Result<LeaseKeeper, ClientError> {
        Ok(LeaseKeeper::start(self.clone(), self.renew(id).await?))
    }

    /// Ends a lease and deletes its keys.
    ///
    /// # Errors
    /// The failure's reason is `LEASE_NOT_FOUND` if the lease had ended before.
    pub async fn revoke_lease(&self, id: LeaseId) -> Result<(), ClientError> {
        let request = self.lease_request(id);
        let was_sent = AtomicBool::new(false);
        let send = async |channel, budget| {
            let is_repeat = was_sent.swap(true, Ordering::Relaxed);
            match rpc::leases(channel).revoke_lease(with_timeout(request.clone(), budget)).await {
                // An earlier attempt may have revoked it.
                Err(status) if is_repeat && Failure::from_status(&status, "").is(LEASE_NOT_FOUND) => {
                    Ok(tonic::Response::new(()))
                }
                reply => reply.map(|reply| reply.map(drop)),
            }
        };
        Ok(self.lease_call(RetryPolicy::WithSameId, send).await?)
    }

    /// Lists the caller's leases; all of them for an administrator of the keyspace.
    pub async fn leases(&self) -> Result<Vec<Lease>, ClientError> {
        let request = proto::ListLeasesRequest { keyspace: self.name().to_owned() };
        let send =
            async |channel, budget| rpc::leases(channel).list_leases(with_timeout(request.clone(), budget)).await;
        let leases = self.lease_call(RetryPolicy::Always, send).await?.leases.into_iter().map(lease_from);
        Ok(leases.collect::<Result<_, _>>().map_err(Failure::without_effect)?)
    }

    pub(super) async fn grant(&self, ttl: Duration) -> Result<Renewal, Failure> {
        let ttl_ms = ttl.as_millis().try_into().unwrap_or(u64::MAX);
        let request = proto::GrantLeaseRequest { keyspace: self.name().to_owned(), ttl_ms };
        let send = async |channel, budget| {
            let sent = Instant::now();
            let reply = rpc::leases(channel).grant_lease(with_timeout(request.clone(), budget)).await;
            reply.map(|reply| reply.map(|lease| (lease, sent)))
        };
        let (lease, sent) = self.lease_call(RetryPolicy::WithSameId, send).await?;
        Ok(Renewal { lease: lease_from(lease)?, sent })
    }

    async fn renew(&self, id: LeaseId) -> Result<Renewal, Failure> {
        let request = self.lease_request(id);
        let send = async |channel, budget| {
            let sent = Instant::now();
            let reply = rpc::leases(channel).keep_lease_alive(with_timeout(request.clone(), budget)).await;
            reply.map(|reply| reply.map(|lease| (lease, sent)))
        };
        let (lease, sent) = self.lease_call(RetryPolicy::WithSameId, send).await?;
        Ok(Renewal { lease: lease_from(lease)?, sent })
    }

    fn lease_request(&self, id: LeaseId) -> proto::LeaseRequest {
        proto::LeaseRequest { keyspace: self.name().to_owned(), id: id.get() }
    }

    /// Leases live in the keyspace's first shard.
    pub(super) async fn lease_call<T: Send, F: ChannelRequest<T, Reply: Send> + Sync>(
        &self,
        policy: RetryPolicy,
        send: F,
    ) -> Result<T, Failure> {
        let context = self.read_context();
        let destination = Destination { keyspace: context.keyspace, target: Target::Placement(Bytes::new()) };
        destination.call(&context.inner, policy, context.timeout, send).await
    }
}

/// Keeps a lease alive, three times per time to live. Dropping it stops that, and the lease expires.
#[derive(Debug)]
pub struct LeaseKeeper {
    pub(super) keyspace: Keyspace<Cp>,
    lease: Lease,
    /// Until when the lease certainly lasts, unless it is revoked. The channel closes when it is lost.
    valid_until: watch::Receiver<Instant>,
    renewal: AbortHandle,
    tasks: JoinSet<()>,
}

impl LeaseKeeper {
    pub(super) fn start(keyspace: Keyspace<Cp>, first: Renewal) -> Self {
        let lease = first.lease.clone();
        let (sender, valid_until) = watch::channel(valid_until(&lease, first.sent));
        let mut tasks = JoinSet::new();
        let context = keyspace.read_context();
        let renew = Box::pin(keep_alive(keyspace.clone(), first, sender));
        let renewal = tasks.spawn(async move {
            tokio::select! {
                biased;
                () = renew => {}
                () = keep_map_fresh(context.inner, context.keyspace) => {}
            }
        });
        LeaseKeeper { keyspace, lease, valid_until, renewal, tasks }
    }

    /// Stops renewing the lease, and reports it as lost, once `event` completes.
    pub(super) fn give_up_after(&mut self, event: impl Future<Output = ()> + Send + 'static) {
        let renewal = self.renewal.clone();
        let valid_until = self.valid_until.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = event => renewal.abort(),
                () = until_lost(valid_until) => {}
            }
        });
    }

    /// The lease's id.
    #[must_use]
    pub fn id(&self) -> LeaseId {
        self.lease.id
    }

    /// The lease, as it was when the keeper started.
    #[must_use]
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Whether the lease has ended or may end at any moment: the cluster does not know it, or nine tenths of its time
    /// to live have passed since the last acknowledged keep-alive was sent. It is not renewed after that.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.valid_until.has_changed().is_err() || *self.valid_until.borrow() <= Instant::now()
    }

    /// Returns once [`LeaseKeeper::is_lost`]. A revocation by another client is noticed at the next keep-alive.
    pub async fn lost(&self) {
        until_lost(self.valid_until.clone()).await;
    }

    /// When the lease counts as lost unless it is renewed: at least a tenth of its time to live before it can expire.
    #[must_use]
    pub fn valid_until(&self) -> Instant {
        *self.valid_until.borrow()
    }

    /// Waits until [`LeaseKeeper::valid_until`] is later than `known`, and returns it; `None` if the lease is lost.
    pub async fn extended_beyond(&self, known: Instant) -> Option<Instant> {
        let mut valid_until = self.valid_until.clone();
        let extended = *valid_until.wait_for(|until| *until > known).await.ok()?;
        if self.is_lost() { None } else { Some(extended) }
    }

    /// Stops renewing the lease, which then counts as lost. For a keeper that is shared, and so cannot be dropped.
    pub fn stop(&self) {
        self.renewal.abort();
    }

    /// Ends the lease and deletes its keys, as [`Keyspace::revoke_lease`].
    pub async fn revoke(self) -> Result<(), ClientError> {
        self.keyspace.revoke_lease(self.lease.id).await
    }
}

async fn until_lost(mut valid_until: watch::Receiver<Instant>) {
    while valid_until.changed().await.is_ok() {}
}

fn valid_until(lease: &Lease, sent: Instant) -> Instant {
    sent + lease.ttl * 9 / 10
}

/// Returns when the lease is lost.
async fn keep_alive(keyspace: Keyspace<Cp>, first: Renewal, valid: watch::Sender<Instant>) {
    let Renewal { lease, mut sent } = first;
    let pause = keyspace.read_context().inner.options.backoff_min.min(lease.ttl / 10);
    // A node that hangs must leave time for another.
    let keyspace = keyspace.with_timeout(lease.ttl / 4);
    loop {
        let renew = async {
            sleep_until(sent + lease.ttl / 3).await;
            loop {
                match keyspace.renew(lease.id).await {
                    Ok(renewal) => return Some(renewal.sent),
                    Err(failure) if failure.retry == Retry::Never && failure.effect == Effect::None => return None,
                    Err(_) => sleep(pause).await,
                }
            }
        };
        let deadline = valid_until(&lease, sent);
        match timeout_at(deadline, renew).await {
            Ok(Some(renewed)) if Instant::now() < deadline => sent = renewed,
            _ => return,
        }
        valid.send_replace(valid_until(&lease, sent));
    }
}
