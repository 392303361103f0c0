//! Interactive transactions: optimistic concurrency control, with a reservation after a lost conflict.
//!
//! An attempt reads at the linearizable level, buffers its writes, and commits them with a check for every read. The
//! next attempt first reserves what the earlier ones touched, so it waits its turn instead of starving.
//!
//! **Invariant.** The closure runs again only after its attempt is proven to have written nothing. Its value or error
//! is returned only if its reads were consistent.

use super::{
    Committed, KeyRange, KeyspaceRef, LeaseId, Lock, Transaction, TxnError,
    error::TXN_CONFLICT,
    footprint::{Footprint, Key, overlay},
    rpc::{self, Destination},
};
use crate::{
    Client, Entry, Failure, FailureKind, IntoBytes, Put,
    client::Inner,
    kv::{reply::unexpected_response, write::with_timeout},
    options::finite,
    retry::{RetryPolicy, state::backoff},
    routing::shard_map::Target,
};
use bytes::Bytes;
use kvorum_api::{ReadLevel, Refused, limits, proto};
use parking_lot::Mutex;
use prost::Message as _;
use rand::RngExt as _;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// A quarter of the time for which a reservation lasts.
const RENEW_INTERVAL: Duration = Duration::from_millis(500);

/// How long [`Client::transact_with`] keeps trying.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct TransactOptions {
    /// No attempt starts after this time; one that runs is not interrupted. Default: 60 seconds. Each read and each
    /// commit has [`crate::Options::timeout`].
    pub timeout: Duration,
    /// How often the closure may run. Default: no limit.
    pub attempts_max: u32,
}

impl Default for TransactOptions {
    fn default() -> Self {
        TransactOptions { timeout: Duration::from_secs(60), attempts_max: u32::MAX }
    }
}

impl TransactOptions {
    /// Sets the timeout.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        TransactOptions { timeout, ..self }
    }

    /// Sets the limit of attempts.
    #[must_use]
    pub fn attempts_max(self, attempts_max: u32) -> Self {
        TransactOptions { attempts_max, ..self }
    }
}

/// The outcome of [`Client::transact_with`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Transacted<T> {
    /// What the closure returned in the attempt that committed.
    pub value: T,
    /// How often the closure ran.
    pub attempts: u32,
    /// The commit, without results. It may be empty if the closure wrote nothing.
    pub committed: Committed,
}

impl Client {
    /// Runs `body` as a strictly serializable transaction over any CP keyspaces, again after each conflict. So `body`
    /// must have no effects outside `txn`. If it returns an error, nothing is written.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use kvorum_client::txn::{KeyRange, TxnError};
    ///
    /// let is_booked = client
    ///     .transact(|txn| async move {
    ///         let has_room = txn.scan("seats", KeyRange::prefix("flight-7/")).await?.len() < 180;
    ///         if has_room {
    ///             txn.put("seats", "flight-7/alice", "economy");
    ///         }
    ///         Ok::<_, TxnError>(has_room)
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The error of `body`, or a [`TxnError`]. Only after [`TxnError::Unknown`] may the transaction have committed.
    pub async fn transact<T, E, F>(&self, body: impl FnMut(Txn) -> F) -> Result<T, E>
    where
        E: From<TxnError>,
        F: Future<Output = Result<T, E>>,
    {
        Ok(self.transact_with(TransactOptions::default(), body).await?.value)
    }

    /// As [`Client::transact`], with options, and with the transaction's id and version in the outcome.
    pub async fn transact_with<T, E, F>(
        &self,
        options: TransactOptions,
        mut body: impl FnMut(Txn) -> F,
    ) -> Result<Transacted<T>, E>
    where
        E: From<TxnError>,
        F: Future<Output = Result<T, E>>,
    {
        let started = Instant::now();
        let mut contention = Contention::default();
        let mut reservation = None;
        loop {
            let txn = Txn(Arc::new(TxnInner { client: self.clone(), reservation, state: Mutex::default() }));
            let outcome = tokio::select! {
                biased;
                outcome = body(txn.clone()) => outcome,
                never = txn.renew_reservation() => never,
            };
            contention.attempts += 1;
            let attempts = contention.attempts;
            let mut state = std::mem::take(&mut *txn.0.state.lock());
            let touched = state.footprint.reserved_keys();
            if outcome.is_err() {
                // The error may come from an inconsistent view, so the reads are checked all the same.
                state.footprint.writes = Default::default();
                state.refused = None;
            }
            match (txn.commit(state).await, outcome) {
                (Ok(None), _) => {}
                (Ok(Some(_)), Err(error)) => return Err(error),
                (Ok(Some(committed)), Ok(value)) => return Ok(Transacted { value, attempts, committed }),
                (Err(error), _) => return Err(error.into()),
            }
            let left = options.timeout.saturating_sub(started.elapsed());
            if attempts >= options.attempts_max || left.is_zero() {
                return Err(TxnError::Conflict { attempts }.into());
            }
            reservation = contention.wait_for_turn(&self.inner, touched, left).await;
        }
    }
}

/// What the lost conflicts of one transaction have shown.
#[derive(Debug, Default)]
struct Contention {
    attempts: u32,
    /// Of all attempts, the latest first.
    touched: Vec<proto::ReservedKeys>,
    /// The cluster refused the reservation, as it does if the caller may only read.
    cannot_reserve: bool,
}

impl Contention {
    /// Reserves what the attempts touched. Backs off unless this is the first reservation, which queues anyway.
    async fn wait_for_turn(
        &mut self,
        inner: &Inner,
        latest: Vec<proto::ReservedKeys>,
        left: Duration,
    ) -> Option<Reservation> {
        // The cluster may not take a large reservation, unless it has taken the large transaction.
        let is_large = latest.len() > limits::TXN_OPERATIONS_MAX;
        let keys_max = if is_large { limits::LARGE_TXN_OPERATIONS_MAX } else { limits::TXN_OPERATIONS_MAX };
        let known: BTreeSet<Vec<u8>> = latest.iter().map(proto::ReservedKeys::encode_to_vec).collect();
        let earlier = std::mem::replace(&mut self.touched, latest);
        self.touched.extend(earlier.into_iter().filter(|keys| !known.contains(&keys.encode_to_vec())));
        self.touched.truncate(keys_max);
        if self.attempts > 1 {
            let options = &inner.options;
            let jitter = inner.rng.lock().random();
            sleep(backoff(self.attempts - 1, options.backoff_min, options.backoff_max, jitter).min(left)).await;
        }
        if self.cannot_reserve || self.touched.is_empty() {
            return None;
        }
        let reserved = Reservation::acquire(inner, &self.touched, left).await;
        self.cannot_reserve =
            reserved.as_ref().is_err_and(|failure| matches!(failure.kind, FailureKind::Denied | FailureKind::Request));
        reserved.ok()
    }
}

/// Exclusive locks that only help a transaction to finish: its checks decide whether it commits.
#[derive(Debug)]
struct Reservation {
    token: proto::Reservation,
    destination: Destination,
}

impl Reservation {
    async fn acquire(inner: &Inner, keys: &[proto::ReservedKeys], left: Duration) -> Result<Self, Failure> {
        let targets = keys.iter().map(|keys| match &keys.kind {
            Some(proto::reserved_keys::Kind::Key(key)) => (keys.keyspace.as_str(), Target::Key(key.clone())),
            _ => (keys.keyspace.as_str(), Target::Placement(Bytes::new())),
        });
        let destination = Destination::primary(inner, targets);
        let request = proto::ReserveRequest { keys: keys.to_vec() };
        let send = async |channel, budget| rpc::txn(channel).reserve(with_timeout(request.clone(), budget)).await;
        let token = destination.call(inner, RetryPolicy::Always, finite(left), send).await?;
        Ok(Reservation { token, destination })
    }

    async fn renew(&self, inner: &Inner) {
        let send = async |channel, budget| rpc::txn(channel).renew(with_timeout(self.token.clone(), budget)).await;
        drop(self.destination.call(inner, RetryPolicy::Always, RENEW_INTERVAL * 2, send).await);
    }

    /// If this fails, the reservation expires.
    async fn release(&self, inner: &Inner) {
        let send = async |channel, budget| rpc::txn(channel).release(with_timeout(self.token.clone(), budget)).await;
        drop(self.destination.call(inner, RetryPolicy::Always, RENEW_INTERVAL * 2, send).await);
    }
}

/// One attempt of an interactive transaction. Reads see its own writes, which are buffered until the closure returns.
/// Cheap to clone; a clone that outlives the closure has no effect.
///
/// Every key and every scan counts as one of the transaction's 100,000 operations.
#[derive(Clone, Debug)]
pub struct Txn(Arc<TxnInner>);

#[derive(Debug)]
struct TxnInner {
    client: Client,
    reservation: Option<Reservation>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    footprint: Footprint,
    sessions: Vec<KeyspaceRef>,
    /// A scan met another transaction's lock, so the attempt must be repeated whatever the closure makes of that.
    has_conflict: bool,
    refused: Option<Refused>,
}

impl Txn {
    /// Reads one key. The transaction commits only if the key is unchanged then.
    ///
    /// Here and in a scan, a [collection](Entry::collection) is an error, because a put of its bytes would turn it into
    /// a string. A client [with collections](Client::with_collections) gets the JSON of a small one.
    pub async fn get(&self, keyspace: impl Into<KeyspaceRef>, key: impl IntoBytes) -> Result<Option<Bytes>, TxnError> {
        let key = (self.enter(keyspace.into()), key.into_bytes());
        let known = self.0.state.lock().footprint.value(&key);
        match known {
            Some(value) => Ok(value),
            None => Ok(self.read(key).await?.map(|entry| entry.value)),
        }
    }

    /// Reads the keys and values of a range, in key order. The transaction commits only if no key in the range was
    /// added, changed or removed by then. In a hash-sharded keyspace a scan reads every row of every shard.
    pub async fn scan(
        &self,
        keyspace: impl Into<KeyspaceRef>,
        range: impl Into<KeyRange>,
    ) -> Result<Vec<(Bytes, Bytes)>, TxnError> {
        self.scan_first(keyspace, range, 0).await
    }

    /// As [`Txn::scan`], for at most `limit` rows; 0 means all. Keys after the last row that was read may change.
    pub async fn scan_first(
        &self,
        keyspace: impl Into<KeyspaceRef>,
        range: impl Into<KeyRange>,
        limit: u32,
    ) -> Result<Vec<(Bytes, Bytes)>, TxnError> {
        let keyspace = self.enter(keyspace.into());
        let range = range.into();
        let writes = self.0.state.lock().footprint.writes_in(&keyspace, &range);
        let deletes = writes.iter().filter(|(_, value)| value.is_none()).count() as u32;
        let stored_max = if limit == 0 { 0 } else { limit.saturating_add(deletes) };
        let scanned = self.transaction().scan_first(&*keyspace, range.clone(), stored_max).await;
        let mut state = self.0.state.lock();
        if scanned.as_ref().is_err_and(is_conflict) {
            // The attempt is not committed, so this check only puts the range into the next reservation.
            let check = proto::TxnRangeCheck { range: Some(range.into_proto()), ..Default::default() };
            state.footprint.ranges.push((keyspace.clone(), check));
            state.has_conflict = true;
        }
        let result = scanned?.results.pop().and_then(|result| Some((result.range_check?, result.entries)));
        let (check, stored) = result.ok_or_else(|| unexpected_response("a node").without_effect())?;
        for entry in &stored {
            entry.bare_value(&self.0.client.inner)?;
        }
        state.footprint.ranges.push((keyspace, check));
        Ok(overlay(stored, writes, limit))
    }

    /// Stores a value.
    pub fn put(&self, keyspace: impl Into<KeyspaceRef>, key: impl IntoBytes, value: impl IntoBytes) {
        self.put_with(keyspace, Put::new(key, value), None);
    }

    /// Stores a value with a time to live ([`Put::ttl`]) or a lease. The commit is refused if `put` has a condition or
    /// requests the previous entry: read the key instead.
    pub fn put_with(&self, keyspace: impl Into<KeyspaceRef>, put: Put, lease: Option<LeaseId>) {
        let key = (self.enter(keyspace.into()), put.0.key.clone());
        let mut state = self.0.state.lock();
        if put.0.condition.is_some() || put.0.return_previous {
            let problem = "has a condition or returns the previous entry: in an interactive transaction, get the key";
            state.refused = Some(Refused::Malformed { field: "put", problem: problem.to_owned() });
        }
        state.footprint.writes.insert(key, Some((put.0, lease.map_or(0, LeaseId::get))));
    }

    /// Removes a key.
    pub fn delete(&self, keyspace: impl Into<KeyspaceRef>, key: impl IntoBytes) {
        let key = (self.enter(keyspace.into()), key.into_bytes());
        self.0.state.lock().footprint.writes.insert(key, None);
    }

    /// Makes the transaction commit only while `lock` is held.
    ///
    /// # Errors
    /// [`TxnError::LockLost`] if it is not.
    pub async fn holding(&self, lock: &Lock) -> Result<(), TxnError> {
        let entry = self.read((self.enter(lock.keyspace().into()), lock.key.clone())).await?;
        if entry.is_some_and(|entry| entry.version == lock.version) { Ok(()) } else { Err(TxnError::LockLost) }
    }

    fn enter(&self, keyspace: KeyspaceRef) -> Arc<str> {
        let name = keyspace.name.clone();
        keyspace.add_to(&mut self.0.state.lock().sessions);
        name
    }

    async fn read(&self, key: Key) -> Result<Option<Entry>, TxnError> {
        let get = self.0.client.keyspace(&key.0).get(&key.1).level(ReadLevel::Linearizable);
        let entry = get.await?.entry;
        if let Some(entry) = &entry {
            entry.bare_value(&self.0.client.inner)?;
        }
        Ok(self.0.state.lock().footprint.reads.entry(key).or_insert(entry).clone())
    }

    fn transaction(&self) -> Transaction {
        let reservation = self.0.reservation.as_ref().map(|reservation| reservation.token.clone());
        Transaction { reservation, ..self.0.client.transaction() }
    }

    async fn renew_reservation(&self) -> ! {
        let Some(reservation) = &self.0.reservation else { std::future::pending::<!>().await };
        let mut next = Instant::now();
        loop {
            tokio::time::sleep_until(next + RENEW_INTERVAL).await;
            next = Instant::now();
            reservation.renew(&self.0.client.inner).await;
        }
    }

    /// Commits the attempt and ends its reservation. `None`: it lost a conflict.
    async fn commit(&self, state: State) -> Result<Option<Committed>, TxnError> {
        let State { footprint, sessions, has_conflict, refused } = state;
        let transaction = Transaction { operations: footprint.operations(), sessions, ..self.transaction() };
        // A single read is consistent by itself, but a session needs the token of a commit.
        let reads_max = usize::from(transaction.sessions.is_empty());
        let is_trivial = transaction.is_read_only() && transaction.operations.len() <= reads_max;
        let outcome = match refused {
            Some(refused) => Err(refused.into()),
            None if has_conflict => Ok(None),
            None if is_trivial => Ok(Some(Committed::default())),
            None => match transaction.await {
                Ok(committed) => return Ok(Some(Committed { results: Vec::new(), ..committed })),
                Err(TxnError::NotCommitted(_)) => return Ok(None),
                Err(error) if is_conflict(&error) => return Ok(None),
                Err(error @ TxnError::Unknown(_)) => return Err(error),
                Err(error) => Err(error),
            },
        };
        if let Some(reservation) = &self.0.reservation {
            reservation.release(&self.0.client.inner).await;
        }
        outcome
    }
}

fn is_conflict(error: &TxnError) -> bool {
    matches!(error, TxnError::Client(_)) && error.failure().is_some_and(|failure| failure.is(TXN_CONFLICT))
}
