//! The calls of locks and elections.
//!
//! A library repeats `Lock` with `keeps_place`, which is one attempt, and watches a key in between. For any other
//! client the node does that, under a short lease of its own. One transaction then hands the lock over to the caller's
//! lease. However the call ends, the node's lease is revoked or expires, which gives up its place in the queue. A
//! repeated call finds that the caller's lease holds the lock, and returns the same token.
//!
//! A call that only waits sends no request. The node renews and checks all of a keyspace's [`LockWaiter`]s together.
//!
//! A call can be delayed until its retry has acquired the lock and unlocked it. No client waits for its token then, and
//! the lock would stay held for as long as the lease lives. So a lease remembers the token that it last released, and
//! only a call that names that token can take the same lock again.
//!
//! **Invariant.** A waiting call has written nothing under its caller's lease, and a call's clean-up ends only the
//! node's lease. So no clean-up can release a lock that the caller holds.

use super::{OpenCall, TxnCall};
use crate::{
    access::Need,
    error::{Error, RETRY_SOON, Reason},
    frontend::{
        Cost, Deadline, Intent,
        convert::{malformed, to_proto, validate},
    },
    observability::metrics::Op,
};
use bytes::Bytes;
use futures::{FutureExt as _, TryStreamExt as _, future::BoxFuture};
use kvorum_api::{
    Effect, Permission, ReadLevel, Refused, Retry, Version,
    backoff::Backoff,
    frame::{Condition, Operation},
    lock_keys::{Place, holder_key},
    proto,
};
use kvorum_client::{ClientError, Cp, Keyspace, watch::Event};
use kvorum_consensus::txn::{
    Contender, Finding, LeaseId, Lock, LockKey, LockState, LockWaiter, Turn, TxnError, WAITER_TTL,
};
use std::{slice, time::Duration};
use tokio::time::{Instant, sleep, timeout, timeout_at};

const WAIT_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Left of a call's timeout after the wait, to leave the queue and answer.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(1);
/// The pauses between attempts that no change of a key has prompted.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
/// Every waiting call keeps its value in memory.
const VALUE_BYTES_MAX: usize = 4 << 10;

/// The lock that a request names.
struct Target {
    keyspace: String,
    name: Bytes,
    /// `NAME/`. The node writes the lock's keys with its own rights, so the caller needs its grants on all of these.
    prefix: Bytes,
}

impl Target {
    fn new(keyspace: String, name: Bytes) -> Self {
        let prefix = Bytes::from([&name[..], b"/"].concat());
        Target { keyspace, name: prefix.slice(..name.len()), prefix }
    }

    fn need(&self, action: Permission) -> Need<'_> {
        Need { action, keyspace: &self.keyspace, prefix: &self.prefix }
    }

    /// Passes the gate as a write of `value` under the prefix, which the keyspace's quota applies to.
    fn admit_put<'a>(&self, txn: &TxnCall<'a>, value: &Bytes, cost: Cost) -> Result<OpenCall<'a>, Error> {
        let frontend = txn.frontend;
        let operation = put(self.prefix.clone(), value);
        let write = Intent::Write { keyspace: &self.keyspace, operations: slice::from_ref(&operation) };
        let authorizer = txn.caller.authorizer()?;
        let pass = frontend.admit(&authorizer, [Intent::Grant(self.need(Permission::Read)), write], cost)?;
        // A long timeout is for the wait, and not for a shard that does not answer.
        let step_timeout = txn.timeout.map(|total| total.min(frontend.limits.request_timeout_default));
        let timeout = Deadline::new(Instant::now(), step_timeout, 0, &frontend.limits).shard_timeout;
        Ok(OpenCall { frontend, authorizer, timeout, _pass: pass })
    }

    async fn validate(&self, call: &OpenCall<'_>, value: &Bytes) -> Result<(), Error> {
        if self.name.is_empty() {
            return Err(malformed("name", "is empty: name the lock").into());
        }
        let keyspace = call.cp_keyspace(&self.keyspace).await?;
        let longest_key = Place { ticket: 0, lease: 0 }.key(&self.name);
        validate::unplaced(put(longest_key, value), &keyspace.row)?;
        Ok(())
    }

    fn library(&self, call: &OpenCall<'_>) -> Result<Keyspace<Cp>, Error> {
        let table = call.frontend.router.table();
        let client = call.frontend.forwarder.client(&table).map_err(|error| Error::not_forwarded(&error))?;
        Ok(client.keyspace(&self.keyspace))
    }
}

fn put(key: Bytes, value: &Bytes) -> Operation {
    Operation::Put { key, value: value.clone(), ttl_ms: None, condition: Condition::None, return_previous: false }
}

/// A library keeps its value itself while it waits, so only the other calls have this limit.
fn check_value(value: &Bytes) -> Result<(), Error> {
    if value.len() > VALUE_BYTES_MAX {
        let actual = value.len() as u64;
        let max = VALUE_BYTES_MAX as u64;
        let fix = "publish an address or a key instead";
        return Err(Refused::OverLimit { field: "value", actual, limit: "lock_value_bytes_max", max, fix }.into());
    }
    Ok(())
}

fn check_token(token: u64) -> Result<(), Error> {
    if token == 0 {
        return Err(malformed("token", "is missing: pass the token with which the lock was acquired").into());
    }
    Ok(())
}

fn busy() -> Error {
    Error::new(Reason::LockBusy, "the lock is held by another lease: try again, or wait longer", RETRY_SOON)
}

fn place_lost() -> Error {
    let why = "the node lost its place in the lock's queue: repeat the call with the same lease".to_owned();
    TxnError::Unavailable { why, effect: Effect::None }.into()
}

/// The error of a step under the node's lease. Whatever the step did ends with that lease.
fn without_effect(error: Error) -> Error {
    match error.effect() {
        Effect::None => error,
        Effect::Unknown => TxnError::Unavailable { why: error.message().to_owned(), effect: Effect::None }.into(),
    }
}

fn grant_error(error: ClientError) -> Error {
    if let Some(failure) = error.failure() {
        return without_effect(Error::forwarded(failure));
    }
    match error {
        ClientError::Refused(refused) => refused.into(),
        error => TxnError::Unavailable { why: error.to_string(), effect: Effect::None }.into(),
    }
}

/// How a wait in the queue ends, unless it fails.
enum WaitEnd {
    /// The node's lease holds the lock with this token.
    Acquired(u64),
    /// An earlier call has acquired the lock for the caller's lease, with this token.
    HeldAlready(u64),
    Busy,
    PlaceLost,
}

/// An admitted request for a lock.
struct Waiter<'a> {
    call: OpenCall<'a>,
    target: Target,
    value: Bytes,
    lease: LeaseId,
    /// The token that the caller knows to be released.
    after_token: u64,
}

impl<'a> Waiter<'a> {
    async fn admit(txn: &TxnCall<'a>, request: proto::LockRequest) -> Result<Self, Error> {
        let target = Target::new(request.keyspace, request.name);
        let call = target.admit_put(txn, &request.value, Cost::LockWait)?;
        check_value(&request.value)?;
        target.validate(&call, &request.value).await?;
        let (_, granted) = call.own_lease(&target.keyspace, request.lease).await?;
        // A slice would keep the whole request in memory.
        let value = Bytes::copy_from_slice(&request.value);
        Ok(Waiter { call, target, value, lease: granted.id, after_token: request.after_token })
    }

    /// Returns the token.
    async fn run(&self, wait_ends: Instant, mut stop: BoxFuture<'_, ()>) -> Result<u64, Error> {
        let seen = match self.state().boxed().await? {
            LockState::Held(token) => return Ok(token),
            LockState::Free(version) => version,
        };
        let place = tokio::select! {
            biased;
            () = &mut stop => return Err(Refused::Draining.into()),
            place = self.enter(seen, wait_ends).boxed() => place?,
        };
        let Some(place) = place else { return self.held_token().boxed().await?.ok_or_else(busy) };
        let end = tokio::select! {
            biased;
            () = stop => Err(Refused::Draining.into()),
            end = self.until_settled(&place).boxed() => end,
            end = self.wait_for_turn(&place, wait_ends).boxed() => end,
        };
        if let Ok(WaitEnd::Acquired(token)) = end
            && self.take_from(place.lease(), token, seen).boxed().await?
        {
            // Dropping the place revokes the node's lease.
            return Ok(token);
        }
        place.leave(ANSWER_TIME_MAX).boxed().await;
        let error = match end? {
            WaitEnd::HeldAlready(token) => return Ok(token),
            WaitEnd::Busy => busy(),
            WaitEnd::Acquired(_) | WaitEnd::PlaceLost => place_lost(),
        };
        // Meanwhile the caller's lease may have ended, or got the lock from an earlier call.
        self.held_token().boxed().await?.ok_or(error)
    }

    /// Grants the node's lease. `None` if the call does not wait and the lock is held, so that polling costs no write.
    async fn enter(&self, seen: Option<Version>, wait_ends: Instant) -> Result<Option<LockWaiter>, Error> {
        let Target { keyspace, name, .. } = &self.target;
        if wait_ends <= Instant::now() {
            let leases = self.call.leases(keyspace).await?;
            if Lock::new(&leases, name).holder().await?.is_some() {
                return Ok(None);
            }
        }
        let keyspace = self.call.cp_keyspace(keyspace).await?.row.id;
        // The library has the node's credential, so the lease belongs to no user.
        let granted = self.target.library(&self.call)?.grant_lease(WAITER_TTL).await.map_err(grant_error)?;
        let contender = Contender { name: name.clone(), lease: self.lease, seen };
        Ok(Some(self.call.transactions().lock_waiter(keyspace, LeaseId(granted.id.get()), contender)))
    }

    /// Repeats the attempt whenever the waiter or holder before this one has changed.
    async fn wait_for_turn(&self, place: &LockWaiter, wait_ends: Instant) -> Result<WaitEnd, Error> {
        let mut backoff = BACKOFF;
        let mut last_obstacle = None;
        loop {
            let obstacle = match self.attempt(place.lease()).boxed().await {
                Ok(Turn::Held { token, .. }) => return Ok(WaitEnd::Acquired(token)),
                Ok(Turn::Waiting(obstacle)) => obstacle,
                Err(error) if error.is(&Reason::LeaseNotFound) => return Ok(WaitEnd::PlaceLost),
                Err(error) if error.retry() == Retry::Never || wait_ends <= Instant::now() => return Err(error),
                Err(_) => None,
            };
            if wait_ends <= Instant::now() {
                return Ok(WaitEnd::Busy);
            }
            // An obstacle comes back if its watch has failed or a user has deleted its key. The waiter then polls.
            let pause = if obstacle.is_some() && obstacle != last_obstacle {
                backoff = BACKOFF;
                None
            } else {
                Some(backoff.next_delay())
            };
            let waiting = async {
                if let Some(pause) = pause {
                    sleep(pause).await;
                }
                if let Some(key) = &obstacle {
                    self.until_changed(place, key).boxed().await;
                }
            };
            if timeout_at(wait_ends, waiting).await.is_err() {
                return Ok(WaitEnd::Busy);
            }
            last_obstacle = obstacle;
        }
    }

    async fn attempt(&self, node_lease: LeaseId) -> Result<Turn, Error> {
        let leases = self.call.leases(&self.target.keyspace).await?.written_by(self.call.authorizer.author());
        let turn = Lock::new(&leases, &self.target.name).attempt(node_lease, 0, &self.value).await;
        turn.map_err(|error| without_effect(error.into()))
    }

    /// Returns once another attempt is worthwhile. The shared checks cover for a watch that stalls.
    async fn until_changed(&self, place: &LockWaiter, key: &LockKey) {
        place.follow(key);
        tokio::select! {
            biased;
            _ = self.watch(key).boxed() => {}
            () = async { while place.next_finding().await == Finding::Unchanged {} } => {}
        }
    }

    /// Returns once the key no longer has its version. `None` if it cannot be watched or read.
    async fn watch(&self, key: &LockKey) -> Option<()> {
        let keyspace = self.target.library(&self.call).ok()?.with_level(ReadLevel::Linearizable);
        let mut changes = keyspace.watch(key.key.clone()).keys_only().await.ok()?;
        while keyspace.get(key.key.clone()).await.ok()?.entry.is_some_and(|entry| entry.version == key.version) {
            while !matches!(changes.try_next().await.ok()??, Event::Change(_)) {}
        }
        Some(())
    }

    /// Returns once waiting is pointless: an earlier call has acquired the lock for the lease, either lease has ended,
    /// or the caller has lost a grant.
    async fn until_settled(&self, place: &LockWaiter) -> Result<WaitEnd, Error> {
        loop {
            let held = match place.next_finding().await {
                Finding::Unchanged => self.check_grants().map(|()| None),
                Finding::Changed => self.held_token().boxed().await,
                Finding::Lost => return Ok(WaitEnd::PlaceLost),
            };
            match held {
                Ok(Some(token)) => return Ok(WaitEnd::HeldAlready(token)),
                Err(error) if error.retry() == Retry::Never => return Err(error),
                Ok(None) | Err(_) => {}
            }
        }
    }

    async fn held_token(&self) -> Result<Option<u64>, Error> {
        match self.state().await? {
            LockState::Held(token) => Ok(Some(token)),
            LockState::Free(_) => Ok(None),
        }
    }

    /// Fails if the lease has released the lock with a token that the caller did not know when it sent this call.
    async fn state(&self) -> Result<LockState, Error> {
        self.check_grants()?;
        let leases = self.call.leases(&self.target.keyspace).await?;
        Ok(Lock::new(&leases, &self.target.name).state(self.lease, self.after_token).await?)
    }

    /// Moves the lock from the node's lease to the caller's. `false` if either has ended, its key is gone, or the
    /// caller's lease has held the lock since its state had the version `seen`.
    async fn take_from(&self, node_lease: LeaseId, token: u64, seen: Option<Version>) -> Result<bool, Error> {
        self.check_grants()?;
        let leases = self.call.leases(&self.target.keyspace).await?.written_by(self.call.authorizer.author());
        let lock = Lock::new(&leases, &self.target.name);
        Ok(lock.hand_over(token, node_lease, self.lease, seen, self.value.clone()).await?)
    }

    /// By the present policy, not the one that admitted the call.
    fn check_grants(&self) -> Result<(), Error> {
        let authorizer = self.call.authorizer.caller.authorizer()?;
        authorizer.require(self.target.need(Permission::Read))?;
        authorizer.require(self.target.need(Permission::Write))?;
        Ok(())
    }
}

/// Acquires a lock for the caller's lease. Once `stop` completes, it leaves the queue and fails with `Draining`.
/// Dropping the future leaves the queue in the background.
pub async fn acquire(
    txn: &TxnCall<'_>,
    request: proto::LockRequest,
    stop: BoxFuture<'static, ()>,
) -> Result<proto::LockReply, Error> {
    if request.keeps_place {
        return txn.counted(Op::Lease, attempt(txn, request).boxed()).await;
    }
    let started = Instant::now();
    let total = txn.timeout.unwrap_or(WAIT_MAX).min(WAIT_MAX);
    let answer_time = ANSWER_TIME_MAX.min(total / 4);
    let wait = request.wait_ms.map_or(WAIT_MAX, Duration::from_millis).min(total - answer_time);
    // The wait for others is no latency of this node.
    let waiter = txn.counted(Op::Lease, Waiter::admit(txn, request).boxed()).await?;
    let limit = (total - answer_time / 10).saturating_sub(started.elapsed());
    let Ok(token) = timeout(limit, waiter.run(started + wait, stop).boxed()).await else {
        let why =
            "the lock's shards did not answer before the deadline: repeat the call with the same lease".to_owned();
        return Err(TxnError::Unavailable { why, effect: Effect::Unknown }.into());
    };
    let token = token?;
    Ok(proto::LockReply { token, key: holder_key(&waiter.target.name, token), version: None })
}

/// Takes the lock if it is the lease's turn, and otherwise keeps its place in the queue.
async fn attempt(txn: &TxnCall<'_>, request: proto::LockRequest) -> Result<proto::LockReply, Error> {
    let proto::LockRequest { keyspace, name, lease, wait_ms, value, after_token, .. } = request;
    let target = Target::new(keyspace, name);
    let call = target.admit_put(txn, &value, Cost::request(target.prefix.len() + value.len()))?;
    target.validate(&call, &value).await?;
    if wait_ms.is_some_and(|wait_ms| wait_ms > 0) {
        return Err(malformed("wait_ms", "must be 0 with keeps_place, which returns at once").into());
    }
    let (leases, granted) = call.own_lease(&target.keyspace, lease).await?;
    let leases = leases.written_by(call.authorizer.author());
    let (token, key) = match Lock::new(&leases, &target.name).attempt(granted.id, after_token, &value).await? {
        Turn::Held { token, key } => (token, key),
        Turn::Waiting(Some(key)) => (0, key),
        Turn::Waiting(None) => return Ok(proto::LockReply::default()),
    };
    Ok(proto::LockReply { token, key: key.key, version: Some(to_proto::version(key.version)) })
}

/// Reserves a lock's name for a node of 0.1.1. Returns the version of the claim, unless another lease has it.
pub async fn claim(txn: &TxnCall<'_>, keyspace: String, name: Bytes, lease: u64) -> Result<Option<Version>, Error> {
    let target = Target::new(keyspace, name);
    let work = async {
        let call = txn.admit([Intent::Data(target.need(Permission::Write))], target.prefix.len())?;
        let (leases, granted) = call.own_lease(&target.keyspace, lease).await?;
        Ok::<_, Error>(Lock::new(&leases, &target.name).claim(granted.id).await?)
    };
    txn.counted(Op::Lease, work.boxed()).await
}

/// Releases a lock if the lease holds it with the request's token.
pub async fn release(txn: &TxnCall<'_>, request: proto::UnlockRequest) -> Result<proto::UnlockReply, Error> {
    let proto::UnlockRequest { keyspace, name, lease, token } = request;
    let target = Target::new(keyspace, name);
    let work = async {
        let intents = [Intent::Grant(target.need(Permission::Read)), Intent::Data(target.need(Permission::Write))];
        let call = txn.admit(intents, target.prefix.len())?;
        target.validate(&call, &Bytes::new()).await?;
        check_token(token)?;
        let released = match call.own_lease(&target.keyspace, lease).await {
            Ok((leases, granted)) => {
                let leases = leases.written_by(call.authorizer.author());
                Lock::new(&leases, &target.name).unlock(granted.id, token).await?
            }
            Err(error) if error.is(&Reason::LeaseNotFound) => false,
            Err(error) => return Err(error),
        };
        Ok::<_, Error>(proto::UnlockReply { released })
    };
    txn.counted(Op::Lease, work.boxed()).await
}

/// Replaces the value that the holder of a lock publishes.
pub async fn proclaim(txn: &TxnCall<'_>, request: proto::ProclaimRequest) -> Result<proto::LockReply, Error> {
    let proto::ProclaimRequest { keyspace, name, lease, token, value } = request;
    let target = Target::new(keyspace, name);
    let work = async {
        let call = target.admit_put(txn, &value, Cost::request(target.prefix.len() + value.len()))?;
        check_value(&value)?;
        target.validate(&call, &value).await?;
        check_token(token)?;
        let (leases, granted) = call.own_lease(&target.keyspace, lease).await?;
        let leases = leases.written_by(call.authorizer.author());
        if !Lock::new(&leases, &target.name).hand_over(token, granted.id, granted.id, None, value.clone()).await? {
            let message = "the lease does not hold the lock with this token: resign, and campaign again";
            return Err(Error::new(Reason::LockNotHeld, message, Retry::Never));
        }
        Ok::<_, Error>(proto::LockReply { token, key: holder_key(&target.name, token), version: None })
    };
    txn.counted(Op::Lease, work.boxed()).await
}

/// The holder of a lock.
pub async fn leader(txn: &TxnCall<'_>, request: proto::GetLeaderRequest) -> Result<proto::GetLeaderReply, Error> {
    let target = Target::new(request.keyspace, request.name);
    let work = async {
        let call = txn.admit([Intent::Data(target.need(Permission::Read))], target.prefix.len())?;
        target.validate(&call, &Bytes::new()).await?;
        let leases = call.leases(&target.keyspace).await?;
        let (token, value) = Lock::new(&leases, &target.name).holder().await?.unwrap_or_default();
        Ok::<_, Error>(proto::GetLeaderReply { token, value })
    };
    txn.counted(Op::Lease, work.boxed()).await
}
