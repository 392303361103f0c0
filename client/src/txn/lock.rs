//! Locks and leader election. Each request has a lease of its own, which holds its place in the queue and then the
//! lock. The nodes decide whose turn it is; a waiter watches the key before its own, and then asks again.
//!
//! **Invariant.** A request that gives up ends its lease. A holder gives up the lock when its key changes.

use super::{
    LeaseId, LeaseKeeper, TxnError,
    admission::{Admitted, admit, shards_of},
    lease::LEASE_NOT_FOUND,
    lock_calls::{LockKey, LockName, Turn, is_transient, next_change},
};
use crate::{
    ClientError, Cp, Failure, IntoBytes, Keyspace, failure::DEADLINE_EXCEEDED, options::finite, retry::state::backoff,
    routing::shard_map::Target, watch::WatchStream,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_admission::Priority;
use kvorum_api::{Refused, Version};
use rand::RngExt as _;
use std::{collections::BTreeSet, future::pending, time::Duration};
use tokio::time::{Instant, sleep, timeout};

const TTL_DEFAULT: Duration = Duration::from_secs(10);

/// The longest time between two reads of a key that is watched.
const READ_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// What requests that are under way get after the wait has ended.
const OVERRUN: Duration = Duration::from_secs(1);

impl Keyspace<Cp> {
    /// Acquires the lock `name` when awaited. Waiters are served in the order in which they came, unless the
    /// cluster is overloaded.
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
        LockRequest {
            lock: LockName::new(self, name),
            value: value.into_bytes(),
            ttl: TTL_DEFAULT,
            wait: Duration::MAX,
        }
    }

    /// The leader of an election or the holder of a lock, if there is one.
    pub async fn leader(&self, name: impl IntoBytes) -> Result<Option<Leader>, TxnError> {
        LockName::new(self, name).leader().await
    }

    /// Follows the leader of an election.
    pub async fn watch_leader(&self, name: impl IntoBytes) -> Result<LeaderWatch, TxnError> {
        let lock = LockName::new(self, name);
        let changes = lock.watch().await?;
        Ok(LeaderWatch { lock, changes, last: None })
    }
}

/// A request for a lock, which is sent when it is awaited. Dropping the future gives up the place in the queue.
#[must_use = "a lock is acquired when it is awaited"]
#[derive(Debug)]
pub struct LockRequest {
    lock: LockName,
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
    /// A cluster that does not answer gets the client's timeout, if that is longer.
    pub fn wait(self, wait: Duration) -> Self {
        LockRequest { wait, ..self }
    }

    /// Acquires the lock, unless `cancel` completes first: then it leaves the queue and returns `None`.
    pub async fn unless(self, cancel: impl Future<Output = ()>) -> Result<Option<Lock>, TxnError> {
        if self.lock.name.is_empty() {
            return Err(Refused::Malformed { field: "name", problem: "is empty: name the lock".to_owned() }.into());
        }
        let mut acquisition =
            Acquisition { request: &self, started: Instant::now(), pauses: 0, admitted: Admitted::default() };
        let mut lease = None;
        let limit = self.wait.max(self.lock.keyspace.read_context().timeout).saturating_add(OVERRUN);
        let outcome = tokio::select! {
            biased;
            () = cancel => Ok(None),
            held = timeout(limit, Box::pin(acquisition.run(&mut lease))) => match held {
                Ok(held) => held.map(Some),
                Err(_elapsed) => Err(too_slow(limit)),
            },
        };
        if matches!(outcome, Ok(Some(_))) {
            acquisition.admitted.finish();
        }
        drop(acquisition);
        match (outcome, lease) {
            (Ok(Some((token, key))), Some(lease)) => Ok(Some(self.hold(token, key, lease))),
            (outcome, lease) => {
                if let Some(lease) = lease {
                    // If this fails, the lease expires.
                    drop(timeout(OVERRUN.max(self.ttl / 10), lease.revoke()).await);
                }
                outcome.map(|_| None).map_err(lost_if_lease_ended)
            }
        }
    }

    fn hold(&self, token: u64, key: LockKey, mut lease: OwnedLease) -> Lock {
        let lock = self.lock.clone();
        let watched = key.clone();
        let interval = self.read_interval();
        lease.keeper.give_up_after(async move {
            // Without the right to read the key, the lease alone decides.
            while let Err(error) = Box::pin(lock.until_changed(&watched, interval)).await
                && !error.failure().is_some_and(|failure| failure.is(crate::failure::UNKNOWN_KEYSPACE))
            {
                sleep(interval).await;
            }
        });
        Lock { key: key.key, version: key.version, token, lease }
    }

    fn read_interval(&self) -> Duration {
        READ_INTERVAL_MAX.min(self.ttl / 3)
    }
}

fn too_slow(limit: Duration) -> TxnError {
    let message =
        format!("the lock's keys could not be read and written within {limit:?}: run `kvctl doctor`, or wait longer");
    Failure::not_sent(DEADLINE_EXCEEDED, message, None).into()
}

/// The progress of one request for a lock.
struct Acquisition<'a> {
    request: &'a LockRequest,
    started: Instant,
    pauses: u32,
    /// Its place among the client's running acquisitions, until it has the lock or waits for another holder.
    admitted: Admitted,
}

impl Acquisition<'_> {
    /// Returns the token and the holder's key. Keeps its lease in `slot`, so that the caller can end it after an error
    /// or a cancellation.
    async fn run(&mut self, slot: &mut Option<OwnedLease>) -> Result<(u64, LockKey), TxnError> {
        let LockRequest { lock, ttl, wait, .. } = self.request;
        // A client that polls costs no write while the lock is held.
        if wait.is_zero() && lock.leader().await?.is_some() {
            return Err(TxnError::LockBusy);
        }
        // The steps are admitted together, because the refusal of a later one would waste the others.
        let context = lock.keyspace.read_context();
        let shards = lease_shard(&lock.keyspace);
        self.admitted = admit(&context.inner.admissions.locks, shards, finite(context.timeout.max(*wait))).await?;
        // A lease that was granted unnoticed holds nothing, and expires.
        let granted = lock.keyspace.grant(*ttl).await.map_err(Failure::without_effect)?;
        let keeper = LeaseKeeper::start(lock.keyspace.clone(), granted);
        let lease = slot.insert(OwnedLease { keeper, is_revoked: false });
        tokio::select! {
            biased;
            () = lease.keeper.lost() => Err(TxnError::LockLost),
            held = self.wait_for_turn(lease.keeper.id()) => held,
        }
    }

    async fn wait_for_turn(&mut self, lease: LeaseId) -> Result<(u64, LockKey), TxnError> {
        let LockRequest { lock, value, .. } = self.request;
        let mut changed = None;
        loop {
            let obstacle = match lock.attempt(lease, value).await {
                Ok(Turn::Held(token, key)) => return Ok((token, key)),
                Ok(Turn::Waiting(obstacle)) => obstacle,
                Err(error) => {
                    self.pause_after(error).await?;
                    continue;
                }
            };
            self.admitted.finish();
            // A key that a user has deleted does not show when its lease ends, so the waiter polls instead.
            if let Some(key) = obstacle.filter(|key| changed.as_ref() != Some(key))
                && !self.left().is_zero()
            {
                let change = lock.until_changed(&key, self.request.read_interval());
                timeout(self.left(), change).await.map_err(|_elapsed| TxnError::LockBusy)??;
                changed = Some(key);
            } else {
                self.pause_after(TxnError::LockBusy).await?;
            }
        }
    }

    /// Backs off before another try, or returns the error if it is final or the wait has ended.
    async fn pause_after(&mut self, error: TxnError) -> Result<(), TxnError> {
        if self.left().is_zero() || !(matches!(error, TxnError::LockBusy) || is_transient(&error)) {
            return Err(error);
        }
        self.admitted = Admitted::default();
        self.pauses += 1;
        let inner = self.request.lock.keyspace.read_context().inner;
        let jitter = inner.rng.lock().random();
        let pause = backoff(self.pauses, inner.options.backoff_min, inner.options.backoff_max, jitter);
        sleep(pause.min(self.left())).await;
        Ok(())
    }

    fn left(&self) -> Duration {
        self.request.wait.saturating_sub(self.started.elapsed())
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

/// The shard in which the leases of a keyspace live, if the client knows it.
fn lease_shard(keyspace: &Keyspace<Cp>) -> BTreeSet<u64> {
    let context = keyspace.read_context();
    shards_of(&context.inner, std::iter::once((&*context.keyspace, Target::Placement(Bytes::new()))))
}

/// Ends the lease of a lock. That never waits for admission, but a backlog of releases holds new acquisitions back.
async fn revoke(keyspace: &Keyspace<Cp>, lease: LeaseId) -> Result<(), ClientError> {
    let context = keyspace.read_context();
    let slot = context.inner.admissions.locks.admit(Priority::Exempt, lease_shard(keyspace), context.timeout).await;
    keyspace.revoke_lease(lease).await?;
    if let Ok(slot) = slot {
        slot.finish();
    }
    Ok(())
}

/// A lease that is revoked in the background when it is dropped.
#[derive(Debug)]
struct OwnedLease {
    keeper: LeaseKeeper,
    is_revoked: bool,
}

impl OwnedLease {
    async fn revoke(mut self) -> Result<(), TxnError> {
        let revoked = revoke(&self.keeper.keyspace, self.keeper.id()).await;
        self.is_revoked = true;
        Ok(revoked?)
    }
}

impl Drop for OwnedLease {
    fn drop(&mut self) {
        if !self.is_revoked && tokio::runtime::Handle::try_current().is_ok() {
            let keyspace = self.keeper.keyspace.clone();
            let id = self.keeper.id();
            keyspace.read_context().inner.pool.spawn(async move { drop(revoke(&keyspace, id).await) });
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

    /// What keeps its lease alive, and knows until when the lock is certainly held.
    #[must_use]
    pub fn keeper(&self) -> &LeaseKeeper {
        &self.lease.keeper
    }

    /// As [`LeaseKeeper::is_lost`]. A lock is also lost when its key is deleted or overwritten.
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
    /// [`TxnError::LockLost`] if it had been lost. After any other error the lock ends with its time to live.
    pub async fn release(self) -> Result<(), TxnError> {
        let was_lost = self.is_lost();
        self.lease.revoke().await.map_err(lost_if_lease_ended)?;
        if was_lost { Err(TxnError::LockLost) } else { Ok(()) }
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
    lock: LockName,
    changes: WatchStream,
    last: Option<Option<Leader>>,
}

impl LeaderWatch {
    /// Returns the leader: at once the first time, then whenever it has changed. `None` means that there is none. A
    /// leader that comes and goes between two calls is skipped.
    pub async fn next(&mut self) -> Result<Option<Leader>, TxnError> {
        loop {
            match self.lock.leader().await {
                Ok(leader) if self.last.as_ref() != Some(&leader) => return Ok(self.last.insert(leader).clone()),
                Ok(_) => {
                    if next_change(&mut self.changes).await.is_err() {
                        // A refusal repeats here; a gap in the changes does not matter.
                        self.changes = self.lock.watch().await?;
                    }
                }
                Err(error) if is_transient(&error) => {
                    sleep(self.lock.keyspace.read_context().inner.options.backoff_max).await
                }
                Err(error) => return Err(error),
            }
        }
    }
}
