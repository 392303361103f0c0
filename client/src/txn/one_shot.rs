//! The builder of a one-shot transaction: collects and validates its operations.

use super::{Committed, KeyRange, KeyspaceRef, LeaseId, Lock, TxnError, commit};
use crate::{
    Client, Condition, Delete, Increment, IntoBytes, Operation, Put, RequestId, Write,
    client::Inner,
    kv::{
        operation::{check_key, check_value},
        write::Identity,
    },
    options::finite,
    routing::shard_map::Target,
};
use futures::future::BoxFuture;
use kvorum_api::{
    ReadAt, Refused, limits,
    proto::{self, txn_operation::Kind},
};
use std::{sync::Arc, time::Duration};

/// A transaction that has not been sent: add its operations, then `.await` it. All of them are applied at one point in
/// a strictly serial order, or none is. Later operations see the writes of earlier ones.
///
/// It waits for the locks of other transactions, so it fails only for a condition, a refusal or a timeout.
#[must_use = "a transaction is sent when it is awaited"]
#[derive(Clone, Debug)]
pub struct Transaction {
    pub(super) inner: Arc<Inner>,
    pub(super) operations: Vec<proto::TxnOperation>,
    /// The keyspaces that were given with a session.
    pub(super) sessions: Vec<KeyspaceRef>,
    /// The indexes of the operations that check a lock.
    pub(super) lock_checks: Vec<usize>,
    pub(super) identity: Identity,
    pub(super) timeout: Duration,
    /// Whether the caller chose `timeout` for this transaction.
    pub(super) has_own_timeout: bool,
    pub(super) reservation: Option<proto::Reservation>,
    pub(super) at: Option<ReadAt>,
}

impl Client {
    /// Starts a one-shot transaction over any CP keyspaces: up to 100,000 operations and 16 MiB.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::txn::TxnError> {
    /// client.transaction().increment("accounts", "alice", -5).increment("accounts", "bob", 5).await?;
    /// let both = client.transaction().get("accounts", "alice").get("accounts", "bob").await?;
    /// println!("{:?} and {:?}", both.results[0].entry, both.results[1].entry);
    /// # Ok(())
    /// # }
    /// ```
    pub fn transaction(&self) -> Transaction {
        Transaction::new(self.inner.clone())
    }
}

impl Write<Put> {
    /// Attaches the key to a lease of its keyspace, which makes the put a transaction. The key is deleted when the
    /// lease ends, unless it was written again.
    pub fn lease(self, lease: LeaseId) -> Transaction {
        let context = self.context;
        Transaction { identity: context.identity, timeout: context.timeout, ..Transaction::new(context.inner.clone()) }
            .put_with_lease(KeyspaceRef::of(context), self.operation, lease)
    }
}

impl Transaction {
    pub(super) fn new(inner: Arc<Inner>) -> Self {
        Transaction {
            timeout: inner.options.timeout,
            has_own_timeout: false,
            inner,
            operations: Vec::new(),
            sessions: Vec::new(),
            lock_checks: Vec::new(),
            identity: Identity::Fresh,
            reservation: None,
            at: None,
        }
    }

    /// Adds a [`Put`], [`Delete`], [`Increment`] or [`Touch`](crate::Touch) with its own options, such as a condition.
    pub fn operation(self, keyspace: impl Into<KeyspaceRef>, operation: impl Into<Operation>) -> Self {
        let kind = match operation.into().0.kind {
            Some(proto::operation::Kind::Put(put)) => Kind::Put(put),
            Some(proto::operation::Kind::Delete(delete)) => Kind::Delete(delete),
            Some(proto::operation::Kind::Increment(increment)) => Kind::Increment(increment),
            Some(proto::operation::Kind::Touch(touch)) => Kind::Touch(touch),
            _ => unreachable!("an Operation is made only from a put, a delete, an increment or a touch"),
        };
        self.push(keyspace.into(), kind, 0)
    }

    /// Adds a put.
    pub fn put(self, keyspace: impl Into<KeyspaceRef>, key: impl IntoBytes, value: impl IntoBytes) -> Self {
        self.operation(keyspace, Put::new(key, value))
    }

    /// Adds a put whose key is deleted when `lease`, of the same keyspace, ends.
    pub fn put_with_lease(self, keyspace: impl Into<KeyspaceRef>, put: Put, lease: LeaseId) -> Self {
        self.push(keyspace.into(), Kind::Put(put.0), lease.get())
    }

    /// Adds a delete.
    pub fn delete(self, keyspace: impl Into<KeyspaceRef>, key: impl IntoBytes) -> Self {
        self.operation(keyspace, Delete::new(key))
    }

    /// Adds an increment; its result has the new number.
    pub fn increment(self, keyspace: impl Into<KeyspaceRef>, key: impl IntoBytes, delta: i64) -> Self {
        self.operation(keyspace, Increment::new(key, delta))
    }

    /// Adds a read; its result has the entry.
    pub fn get(self, keyspace: impl Into<KeyspaceRef>, key: impl IntoBytes) -> Self {
        self.push(keyspace.into(), Kind::Get(proto::TxnGet { key: key.into_bytes() }), 0)
    }

    /// Adds a condition on a key, without writing it.
    pub fn check(self, keyspace: impl Into<KeyspaceRef>, key: impl IntoBytes, condition: Condition) -> Self {
        let check = proto::TxnCheck { key: key.into_bytes(), condition: Some(condition.into_proto()) };
        self.push(keyspace.into(), Kind::Check(check), 0)
    }

    /// Adds a scan; its result has the entries in key order. Only a read-only transaction may scan. In a hash-sharded
    /// keyspace a scan reads every row of every shard.
    pub fn scan(self, keyspace: impl Into<KeyspaceRef>, range: impl Into<KeyRange>) -> Self {
        self.scan_first(keyspace, range, 0)
    }

    /// As [`Transaction::scan`], for at most `limit` entries; 0 means all.
    pub fn scan_first(self, keyspace: impl Into<KeyspaceRef>, range: impl Into<KeyRange>, limit: u32) -> Self {
        self.push(keyspace.into(), Kind::Scan(proto::TxnScan { range: Some(range.into().into_proto()), limit }), 0)
    }

    /// Adds a check that `lock` is still held. If it is not, the transaction fails with [`TxnError::LockLost`].
    pub fn holding(mut self, lock: &Lock) -> Self {
        self.lock_checks.push(self.operations.len());
        self.check(lock.keyspace(), &lock.key, Condition::Version(lock.version))
    }

    /// Runs a read-only transaction at a snapshot or a time. It then takes no locks, and any replica serves it.
    pub fn at(mut self, at: impl Into<ReadAt>) -> Self {
        self.at = Some(at.into());
        self
    }

    /// Sets the total timeout over all attempts. Without it, a transaction has [`crate::Options::timeout`]; one of more
    /// than 1,000 operations also gets two seconds for each MiB, and for each 11,000 further operations.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = finite(timeout);
        self.has_own_timeout = true;
        self
    }

    /// Repeats an earlier transaction, as [`Write::request_id`] repeats a write. Pass the same operations.
    pub fn request_id(mut self, id: RequestId) -> Self {
        self.identity = Identity::Given(id);
        self
    }

    /// Sends it without a request id. It is not deduplicated, and so never retried after an unknown outcome.
    pub fn without_request_id(mut self) -> Self {
        self.identity = Identity::None;
        self
    }

    pub(super) fn push(mut self, keyspace: KeyspaceRef, kind: Kind, lease: u64) -> Self {
        self.operations.push(proto::TxnOperation { keyspace: keyspace.name.to_string(), kind: Some(kind), lease });
        keyspace.add_to(&mut self.sessions);
        self
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.kinds().all(|kind| matches!(kind, Kind::Get(_) | Kind::Check(_) | Kind::Scan(_) | Kind::RangeCheck(_)))
    }

    /// Bytes of keys and values.
    fn bytes(&self) -> usize {
        let value = |kind: &Kind| match kind {
            Kind::Put(put) => put.value.len(),
            Kind::Update(update) => update.changes.len(),
            _ => 0,
        };
        self.kinds().map(|kind| key_of(kind).map_or(0, |key| key.len()) + value(kind)).sum()
    }

    /// Its size for timeouts and for the limit on bytes in flight.
    pub(super) fn cost_bytes(&self) -> usize {
        self.bytes() + limits::large_txn_overhead_bytes(self.operations.len())
    }

    /// The keyspace and the shard of each operation. A range counts as its first key.
    pub(super) fn targets(&self) -> impl Iterator<Item = (&str, Target)> {
        self.operations.iter().filter_map(|operation| {
            let key = match operation.kind.as_ref()? {
                Kind::Scan(proto::TxnScan { range, .. }) | Kind::RangeCheck(proto::TxnRangeCheck { range, .. }) => {
                    &range.as_ref()?.start
                }
                kind => key_of(kind)?,
            };
            Some((operation.keyspace.as_str(), Target::Key(key.clone())))
        })
    }

    fn kinds(&self) -> impl Iterator<Item = &Kind> {
        self.operations.iter().filter_map(|operation| operation.kind.as_ref())
    }

    fn validate(&self) -> Result<(), Refused> {
        let malformed = |field, problem: &str| Err(Refused::Malformed { field, problem: problem.to_owned() });
        if self.operations.is_empty() {
            return malformed("operations", "a transaction without operations: add at least one");
        }
        if matches!(self.identity, Identity::Given(_)) && self.is_read_only() {
            return malformed("request_id", "a read-only transaction is always safe to repeat: leave the id out");
        }
        if self.at.is_some() && !self.is_read_only() {
            return malformed("at", "a transaction at a snapshot or a time can only read: leave its writes out");
        }
        if self.at.is_some() && !self.lock_checks.is_empty() {
            return malformed("at", "a lock can be checked only in the present: leave the moment out");
        }
        let sizes = [
            ("operations", self.operations.len(), "txn_operations_max", limits::LARGE_TXN_OPERATIONS_MAX),
            ("transaction", self.bytes(), "txn_bytes_max", limits::TXN_BYTES_MAX),
        ];
        if let Some((field, actual, limit, max)) = sizes.into_iter().find(|(_, actual, _, max)| actual > max) {
            let fix = "split the transaction; each part is atomic by itself";
            return Err(Refused::OverLimit { field, actual: actual as u64, limit, max: max as u64, fix });
        }
        for kind in self.kinds() {
            if let Some(key) = key_of(kind) {
                check_key(key)?;
            }
            if let Kind::Put(put) = kind {
                check_value(&put.value)?;
            }
        }
        Ok(())
    }
}

impl IntoFuture for Transaction {
    type Output = Result<Committed, TxnError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(mut self) -> Self::IntoFuture {
        Box::pin(async move {
            self.validate()?;
            if !self.has_own_timeout && self.operations.len() > limits::TXN_OPERATIONS_MAX {
                self.timeout += limits::transfer_time(self.cost_bytes());
            }
            commit::start(self).await
        })
    }
}

fn key_of(kind: &Kind) -> Option<&bytes::Bytes> {
    match kind {
        Kind::Put(proto::Put { key, .. })
        | Kind::Delete(proto::Delete { key, .. })
        | Kind::Increment(proto::Increment { key, .. })
        | Kind::Touch(proto::Touch { key, .. })
        | Kind::Update(proto::TxnUpdate { key, .. })
        | Kind::Get(proto::TxnGet { key })
        | Kind::Check(proto::TxnCheck { key, .. }) => Some(key),
        Kind::Scan(_) | Kind::RangeCheck(_) => None,
    }
}
