//! Locks and leader election: a ticket lock whose waiters hold leases.
//!
//! ```text
//!   NAME/next             the last ticket that was taken
//!   NAME/queue/<ticket>   exists while that client waits or holds the lock; attached to its lease
//!   NAME/holder           the last ticket that acquired the lock
//! ```
//!
//! **Invariant.** A ticket becomes the holder only after the queue keys of all lower tickets are gone. Tickets only
//! grow, so they serve as fencing tokens.

use super::{LeaseId, LeaseKeeper, TxnError, lease::LEASE_NOT_FOUND};
use crate::{
    Client, Condition, Cp, FailureKind, IntoBytes, Keyspace, Put,
    kv::reply::unexpected_response,
    watch::{Event, WatchError, WatchStream},
};
use bytes::Bytes;
use futures::{TryStreamExt as _, future::BoxFuture};
use kvorum_api::{ReadLevel, Refused, Version};
use std::{future::pending, time::Duration};
use tokio::time::{Instant, sleep, timeout};

const TTL_DEFAULT: Duration = Duration::from_secs(10);

impl Keyspace<Cp> {
    /// Acquires the lock `name` when awaited. Waiters are served in the order in which they came.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::txn::TxnError> {
    /// let lock = client.keyspace("locks").lock("nightly-report").await?;
    /// client.transaction().holding(&lock).put("reports", "today", "done").await?;
    /// lock.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn lock(&self, name: impl IntoBytes) -> LockRequest {
        self.elect(name, Bytes::new())
    }

    /// Campaigns in the election `name`: a lock whose holder publishes `value`, such as its address.
    pub fn elect(&self, name: impl IntoBytes, value: impl IntoBytes) -> LockRequest {
        LockRequest { queue: Queue::new(self, name), value: value.into_bytes(), ttl: TTL_DEFAULT, wait: Duration::MAX }
    }

    /// The leader of an election or the holder of a lock, if there is one.
    pub async fn leader(&self, name: impl IntoBytes) -> Result<Option<Leader>, TxnError> {
        Queue::new(self, name).leader().await
    }

    /// Follows the leader of an election.
    pub async fn watch_leader(&self, name: impl IntoBytes) -> Result<LeaderWatch, TxnError> {
        let queue = Queue::new(self, name);
        let changes = self.watch_prefix(queue.key("")).keys_only().await?;
        Ok(LeaderWatch { queue, changes, last: None })
    }
}

/// The keys of one lock.
#[derive(Clone, Debug)]
struct Queue {
    keyspace: Keyspace<Cp>,
    name: Bytes,
}

impl Queue {
    fn new(keyspace: &Keyspace<Cp>, name: impl IntoBytes) -> Self {
        Queue { keyspace: keyspace.clone().with_level(ReadLevel::Linearizable), name: name.into_bytes() }
    }

    fn key(&self, suffix: &str) -> Bytes {
        [&self.name[..], b"/", suffix.as_bytes()].concat().into()
    }

    /// Padded, so that a scan lists the waiters in order.
    fn ticket_key(&self, ticket: u64) -> Bytes {
        self.key(&format!("queue/{ticket:020}"))
    }

    fn client(&self) -> Client {
        Client { inner: self.keyspace.read_context().inner }
    }

    fn number(&self, suffix: &str, value: Option<Bytes>) -> Result<u64, TxnError> {
        let Some(value) = value else { return Ok(0) };
        let number = str::from_utf8(&value).ok().and_then(|text| text.parse().ok());
        number.filter(|number| *number < u64::MAX).ok_or_else(|| {
            let key = self.key(suffix);
            let problem = format!("the key \"{}\" holds other data: choose another name", key.escape_ascii());
            Refused::Malformed { field: "name", problem }.into()
        })
    }

    async fn holder(&self) -> Result<u64, TxnError> {
        self.number("holder", self.keyspace.get(self.key("holder")).await?.entry.map(|entry| entry.value))
    }

    async fn value(&self, ticket: u64) -> Result<Option<Bytes>, TxnError> {
        Ok(self.keyspace.get(self.ticket_key(ticket)).await?.entry.map(|entry| entry.value))
    }

    async fn leader(&self) -> Result<Option<Leader>, TxnError> {
        let token = self.holder().await?;
        Ok(self.value(token).await?.map(|value| Leader { token, value }))
    }

    /// Takes the next ticket and adds its key, in one transaction.
    async fn enqueue(&self, value: &Bytes, lease: LeaseId) -> Result<u64, TxnError> {
        let (client, taken) = (self.client(), &parking_lot::Mutex::new(0));
        let take = |txn: super::Txn| async move {
            let ticket = self.number("next", txn.get(&self.keyspace, self.key("next")).await?)? + 1;
            txn.put(&self.keyspace, self.key("next"), ticket.to_string());
            txn.put_with(&self.keyspace, Put::new(self.ticket_key(ticket), value), Some(lease));
            *taken.lock() = ticket;
            Ok::<_, TxnError>(())
        };
        loop {
            // A second ticket would wait for the first, so an unknown outcome must be resolved.
            let outcome = match client.transact(take).await {
                Err(TxnError::Unknown(unknown)) => unknown.retry().await.map(drop),
                outcome => outcome,
            };
            if !matches!(outcome, Err(TxnError::NotCommitted(_))) {
                return outcome.map(|()| *taken.lock());
            }
        }
    }

    /// Waits until no lower ticket is left. Each waiter watches only its nearest predecessor.
    async fn wait_for_turn(&self, ticket: u64, left: impl Fn() -> Duration) -> Result<(), TxnError> {
        let (mut holder, mut before) = (self.holder().await?, ticket - 1);
        while before >= holder.max(1) {
            if self.value(before).await?.is_none() {
                before -= 1;
                continue;
            }
            timeout(left(), self.wait_until_gone(before)).await.map_err(|_elapsed| TxnError::LockBusy)??;
            holder = self.holder().await?;
        }
        Ok(())
    }

    async fn wait_until_gone(&self, ticket: u64) -> Result<(), TxnError> {
        let mut changes = self.keyspace.watch(self.ticket_key(ticket)).keys_only().await?;
        if self.value(ticket).await?.is_some() {
            next_change(&mut changes).await?;
        }
        Ok(())
    }

    /// Records `ticket` as the holder if its key still exists, and returns that key's version. Safe to repeat.
    async fn take_over(&self, ticket: u64) -> Result<Version, TxnError> {
        let (keyspace, key) = (&self.keyspace, self.ticket_key(ticket));
        let present = self.client().transaction().get(keyspace, &key).check(keyspace, &key, Condition::Present);
        match present.put(keyspace, self.key("holder"), ticket.to_string()).await {
            Ok(committed) => (committed.results.first().and_then(|result| Some(result.entry.as_ref()?.version)))
                .ok_or_else(|| unexpected_response("a node").into()),
            Err(TxnError::NotCommitted(_)) => Err(TxnError::LockLost),
            Err(error) => Err(error),
        }
    }
}

async fn next_change(changes: &mut WatchStream) -> Result<(), WatchError> {
    while !matches!(changes.try_next().await?, Some(Event::Change(_)) | None) {}
    Ok(())
}

/// Whether waiting may go on after this error.
fn is_transient(error: &TxnError) -> bool {
    matches!(error, TxnError::Watch(_))
        || error.failure().is_some_and(|it| matches!(it.kind, FailureKind::Unavailable | FailureKind::Throttled))
}

/// A request for a lock, which is sent when it is awaited. Dropping the future gives up the place in the queue.
#[must_use = "a lock is acquired when it is awaited"]
#[derive(Debug)]
pub struct LockRequest {
    queue: Queue,
    value: Bytes,
    ttl: Duration,
    wait: Duration,
}

impl LockRequest {
    /// Sets the time to live of the lock's lease: how long a holder that died blocks the others. Default: 10 seconds.
    pub fn ttl(self, ttl: Duration) -> Self {
        LockRequest { ttl, ..self }
    }

    /// Fails with [`TxnError::LockBusy`] instead of waiting for others longer than this. Zero tries once.
    pub fn wait(self, wait: Duration) -> Self {
        LockRequest { wait, ..self }
    }

    /// Acquires the lock, unless `cancel` completes first: then it leaves the queue and returns `None`.
    pub async fn unless(self, cancel: impl Future<Output = ()>) -> Result<Option<Lock>, TxnError> {
        if self.queue.name.is_empty() {
            return Err(Refused::Malformed { field: "name", problem: "is empty: name the lock".to_owned() }.into());
        }
        let started = Instant::now();
        // Every abandoned ticket costs later waiters a read, so a client that polls takes none while the lock is held.
        if self.wait.is_zero() && self.queue.leader().await?.is_some() {
            return Err(TxnError::LockBusy);
        }
        let lease = OwnedLease { keeper: self.queue.keyspace.grant_kept_lease(self.ttl).await?, is_revoked: false };
        let outcome = tokio::select! {
            biased;
            () = cancel => Ok(None),
            () = lease.keeper.lost() => Err(TxnError::LockLost),
            acquired = Box::pin(self.acquire(lease.keeper.id(), started)) => acquired.map(Some),
        };
        if let Ok(Some((token, version))) = outcome {
            return Ok(Some(Lock { key: self.queue.ticket_key(token), version, token, lease }));
        }
        // If this fails, the lease expires.
        drop(lease.revoke().await);
        outcome.map(|_| None).map_err(lost_if_lease_ended)
    }

    async fn acquire(&self, lease: LeaseId, started: Instant) -> Result<(u64, Version), TxnError> {
        let ticket = self.queue.enqueue(&self.value, lease).await?;
        let left = || self.wait.saturating_sub(started.elapsed());
        loop {
            let attempt = async {
                self.queue.wait_for_turn(ticket, left).await?;
                self.queue.take_over(ticket).await
            };
            match attempt.await {
                Err(error) if is_transient(&error) && !left().is_zero() => {
                    sleep(self.queue.client().inner.options.backoff_max).await;
                }
                outcome => return outcome.map(|version| (ticket, version)),
            }
        }
    }
}

impl IntoFuture for LockRequest {
    type Output = Result<Lock, TxnError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.unless(pending()).await?.ok_or(TxnError::LockBusy) })
    }
}

fn lost_if_lease_ended(error: TxnError) -> TxnError {
    if error.failure().is_some_and(|failure| failure.is(LEASE_NOT_FOUND)) { TxnError::LockLost } else { error }
}

/// A lease that is revoked in the background when it is dropped.
#[derive(Debug)]
struct OwnedLease {
    keeper: LeaseKeeper,
    is_revoked: bool,
}

impl OwnedLease {
    async fn revoke(mut self) -> Result<(), TxnError> {
        let revoked = self.keeper.keyspace.revoke_lease(self.keeper.id()).await;
        self.is_revoked = true;
        Ok(revoked?)
    }
}

impl Drop for OwnedLease {
    fn drop(&mut self) {
        if !self.is_revoked && tokio::runtime::Handle::try_current().is_ok() {
            let (keyspace, id) = (self.keeper.keyspace.clone(), self.keeper.id());
            keyspace.read_context().inner.pool.spawn(async move { drop(keyspace.revoke_lease(id).await) });
        }
    }
}

/// A lock that is held, or the leadership of an election. Dropping it releases it in the background.
///
/// A process can be paused beyond its lease without noticing. So guard writes to the cluster with
/// [`super::Transaction::holding`] or [`super::Txn::holding`], and give other systems the [`Lock::token`].
#[derive(Debug)]
#[must_use = "the lock is released when this is dropped"]
pub struct Lock {
    pub(super) key: Bytes,
    pub(super) version: Version,
    token: u64,
    lease: OwnedLease,
}

impl Lock {
    /// The fencing token: greater than that of every earlier holder of this lock.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.token
    }

    /// The lock's lease. Keys that are attached to it go when the lock does.
    #[must_use]
    pub fn lease(&self) -> LeaseId {
        self.lease.keeper.id()
    }

    /// As [`LeaseKeeper::is_lost`].
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.lease.keeper.is_lost()
    }

    /// As [`LeaseKeeper::lost`]. Stop the protected work when this returns.
    pub async fn lost(&self) {
        self.lease.keeper.lost().await;
    }

    /// Releases the lock, or resigns the leadership.
    ///
    /// # Errors
    /// [`TxnError::LockLost`] if its lease had ended. After any other error the lock ends with its time to live.
    pub async fn release(self) -> Result<(), TxnError> {
        self.lease.revoke().await.map_err(lost_if_lease_ended)
    }

    pub(super) fn keyspace(&self) -> &Keyspace<Cp> {
        &self.lease.keeper.keyspace
    }
}

/// The leader of an election.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// Its fencing token.
    pub token: u64,
    /// The value that it campaigned with.
    pub value: Bytes,
}

/// Follows the leader of an election, from [`Keyspace::watch_leader`].
#[derive(Debug)]
pub struct LeaderWatch {
    queue: Queue,
    changes: WatchStream,
    last: Option<Option<Leader>>,
}

impl LeaderWatch {
    /// Returns the leader: at once the first time, then whenever it has changed. `None` means that there is none. A
    /// leader that comes and goes between two calls is skipped.
    pub async fn next(&mut self) -> Result<Option<Leader>, TxnError> {
        loop {
            match self.queue.leader().await {
                Ok(leader) if self.last.as_ref() != Some(&leader) => return Ok(self.last.insert(leader).clone()),
                Ok(_) => {
                    if next_change(&mut self.changes).await.is_err() {
                        // A refusal repeats here; a gap in the changes does not matter.
                        self.changes = self.queue.keyspace.watch_prefix(self.queue.key("")).keys_only().await?;
                    }
                }
                Err(error) if is_transient(&error) => sleep(self.queue.client().inner.options.backoff_max).await,
                Err(error) => return Err(error),
            }
        }
    }
}
