//! Locks and leader election: a ticket lock whose waiters hold leases. Its keys are in `lock_queue.rs`.
//!
//! **Invariant.** A client that has claimed the lock's name waits for no other: it becomes the holder at once, or ends
//! its lease and starts again. A holder gives up the lock when its queue key changes.

use super::{
    LeaseId, LeaseKeeper, TxnError,
    admission::{Admitted, admit, shards_of},
    lease::LEASE_NOT_FOUND,
    lock_queue::{Claim, Ownership, Queue, Survey, is_transient, next_change},
};
use crate::{
    ClientError, Cp, Failure, IntoBytes, Keyspace, failure::DEADLINE_EXCEEDED, options::finite, retry::state::backoff,
    routing::shard_map::Target, watch::WatchStream,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_admission::Priority;
use kvorum_api::{Refused, Stamp, Version};
use rand::RngExt as _;
use std::{collections::BTreeSet, future::pending, time::Duration};
use tokio::time::{Instant, sleep, timeout};

const TTL_DEFAULT: Duration = Duration::from_secs(10);

/// The longest time between two reads of a queue key that is watched.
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
    /// A cluster that does not answer gets the client's timeout, if that is longer.
    pub fn wait(self, wait: Duration) -> Self {
        LockRequest { wait, ..self }
    }

    /// Acquires the lock, unless `cancel` completes first: then it leaves the queue and returns `None`.
    pub async fn unless(self, cancel: impl Future<Output = ()>) -> Result<Option<Lock>, TxnError> {
        if self.queue.name.is_empty() {
            return Err(Refused::Malformed { field: "name", problem: "is empty: name the lock".to_owned() }.into());
        }
        let mut acquisition = Acquisition {
            request: &self,
            started: Instant::now(),
            pauses: 0,
            first_survey: None,
            admitted: Admitted::default(),
        };
        let mut lease = None;
        let limit = self.wait.max(self.queue.keyspace.read_context().timeout).saturating_add(OVERRUN);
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
            (Ok(Some(held)), Some(lease)) => Ok(Some(self.hold(held, lease))),
            (outcome, lease) => {
                if let Some(lease) = lease {
                    // If this fails, the lease expires.
                    drop(timeout(OVERRUN.max(self.ttl / 10), lease.revoke()).await);
                }
                outcome.map(|_| None).map_err(lost_if_lease_ended)
            }
        }
    }

    fn hold(&self, held: Ownership, mut lease: OwnedLease) -> Lock {
        let queue = self.queue.clone();
        let interval = self.read_interval();
        lease.keeper.give_up_after(async move {
            // Without the right to read the key, the lease alone decides.
            while let Err(error) = Box::pin(queue.until_changed(held.ticket, held.version, interval)).await
                && !error.failure().is_some_and(|failure| failure.is(crate::failure::UNKNOWN_KEYSPACE))
            {
                sleep(interval).await;
            }
        });
        Lock { key: self.queue.ticket_key(held.ticket), version: held.version, token: held.ticket, lease }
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
    /// The first survey, and the cluster's time before it.
    first_survey: Option<(Survey, Stamp)>,
    /// Its place among the client's running acquisitions, until it has the lock or waits for another holder.
    admitted: Admitted,
}

impl Acquisition<'_> {
    /// Keeps its current lease in `slot`, so that the caller can end it after an error or a cancellation.
    async fn run(&mut self, slot: &mut Option<OwnedLease>) -> Result<Ownership, TxnError> {
        let LockRequest { queue, ttl, wait, .. } = self.request;
        // A client that polls costs no write while the lock is held.
        if wait.is_zero() && queue.leader().await?.is_some() {
            return Err(TxnError::LockBusy);
        }
        // The steps are admitted together, because the refusal of a later one would waste the others.
        let context = queue.keyspace.read_context();
        let shards = lease_shard(&queue.keyspace);
        self.admitted = admit(&context.inner.admissions.locks, shards, finite(context.timeout.max(*wait))).await?;
        loop {
            // A lease that was granted unnoticed holds nothing, and expires.
            let granted = queue.keyspace.grant(*ttl).await.map_err(Failure::without_effect)?;
            let keeper = LeaseKeeper::start(queue.keyspace.clone(), granted);
            let lease = slot.insert(OwnedLease { keeper, is_revoked: false });
            let held = tokio::select! {
                biased;
                () = lease.keeper.lost() => return Err(TxnError::LockLost),
                held = self.with_lease(lease.keeper.id()) => held?,
            };
            if let Some(held) = held {
                return Ok(held);
            }
            // Only the end of the lease gives up its claim.
            if let Some(lease) = slot.take() {
                lease.revoke().await?;
            }
        }
    }

    /// `None` if the lock's keys changed in such a way that it must start again.
    async fn with_lease(&mut self, lease: LeaseId) -> Result<Option<Ownership>, TxnError> {
        let LockRequest { queue, value, .. } = self.request;
        let mut may_have_claim = false;
        let ticket = loop {
            let now = queue.client().inner.pool.stamp();
            let survey = match queue.survey().await {
                Ok(survey) => survey,
                Err(error) => {
                    self.pause_after(error).await?;
                    continue;
                }
            };
            let in_use = survey.ticket_in_use(self.first_survey);
            self.first_survey.get_or_insert((survey, now));
            if let Some(in_use) = in_use {
                self.admitted.finish();
                if self.left().is_zero() {
                    return Err(TxnError::LockBusy);
                }
                // A claim that was sent may still arrive, and would block the tickets before this one.
                if may_have_claim {
                    return Ok(None);
                }
                match queue.enqueue(&survey, in_use, value, lease).await? {
                    Some(ticket) => break ticket,
                    None => continue,
                }
            }
            may_have_claim = true;
            match queue.claim(lease).await {
                Ok(Claim::Granted(now)) => return queue.take_free(&survey, value, lease, now).await,
                Ok(Claim::Busy) => self.pause_after(TxnError::LockBusy).await?,
                Err(error) => self.pause_after(error).await?,
            }
        };
        loop {
            match self.take_turn(ticket, lease).await {
                Ok(held) => return Ok(held),
                Err(error) => self.pause_after(error).await?,
            }
        }
    }

    /// Waits until no lower ticket is left, and takes the lock. Each waiter watches only its nearest predecessor.
    async fn take_turn(&self, ticket: u64, lease: LeaseId) -> Result<Option<Ownership>, TxnError> {
        let queue = &self.request.queue;
        while let Some((before, version)) = queue.predecessor(ticket).await? {
            let gone = queue.until_changed(before, version, self.request.read_interval());
            timeout(self.left(), gone).await.map_err(|_elapsed| TxnError::LockBusy)??;
        }
        match queue.claim(lease).await? {
            Claim::Granted(_) => queue.take_over(ticket).await,
            // A later ticket holds the lock. Leaving now keeps tokens rising even if `holder` is deleted again.
            Claim::Busy if queue.is_overtaken(ticket).await? => Ok(None),
            Claim::Busy => Err(TxnError::LockBusy),
        }
    }

    /// Backs off before another try, or returns the error if it is final or the wait has ended.
    async fn pause_after(&mut self, error: TxnError) -> Result<(), TxnError> {
        if self.left().is_zero() || !(matches!(error, TxnError::LockBusy) || is_transient(&error)) {
            return Err(error);
        }
        self.admitted = Admitted::default();
        self.pauses += 1;
        let inner = self.request.queue.client().inner;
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

    /// As [`LeaseKeeper::is_lost`]. A lock is also lost when its queue key is deleted or overwritten.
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
