//! The store of the transaction workloads on real nodes, through the client library.

use super::{
    Attempt, Key, LEASE_TTL, Mutexes, Op, Outcome, Range, Reads, Rows, Step, Store, lock_calls, mutex::claim,
    run_steps, text,
};
use crate::{
    history::Value,
    workload::{
        Call, CallError, Caller, Workload,
        feed::{map, retry_finally},
    },
};
use anyhow::Result;
use futures::future::BoxFuture;
use kvorum_api::{Effect, ReadLevel, Sharding};
use kvorum_client::{
    Client, ClientError, Condition, Cp, Entry, Keyspace, Put,
    admin::KeyspaceSpec,
    txn::{Committed, LeaseId, TransactOptions, Transaction, Txn, TxnError, TxnResult},
};
use parking_lot::Mutex;
use rand::RngExt as _;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The name of the range-sharded keyspace.
pub const TXN_RANGE: &str = "txn-range";
/// The name of the hash-sharded keyspace.
pub const TXN_HASH: &str = "txn-hash";

const CREATE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a transaction with an unknown outcome is repeated.
const REPEAT_TIMEOUT: Duration = Duration::from_secs(15);
const REPEAT_PAUSE: Duration = Duration::from_millis(20);

/// The two keyspaces that the transaction workloads share.
pub struct ClusterStore;

/// A caller's clients of every node, in the order in which they are tried.
pub struct ClusterClient {
    nodes: Vec<Client>,
    deadline: Duration,
    /// The timeout of a one-shot transaction's first send. A short one causes unknown outcomes without any fault.
    first_timeout: Duration,
}

fn name(keyspace: Sharding) -> &'static str {
    if keyspace == Sharding::Range { TXN_RANGE } else { TXN_HASH }
}

impl From<TxnError> for CallError {
    fn from(error: TxnError) -> Self {
        CallError { effect: error.effect(), reason: error.to_string() }
    }
}

/// Maps the errors that are a definite answer to `None`.
pub(super) fn outcome<T>(result: Result<T, impl Into<TxnError>>) -> Outcome<T> {
    match result.map_err(Into::into) {
        Ok(value) => Ok(Some(value)),
        Err(TxnError::NotCommitted(_) | TxnError::Client(ClientError::NotApplied(_))) => Ok(None),
        Err(TxnError::LockLost | TxnError::LockBusy | TxnError::Conflict { .. }) => Ok(None),
        Err(error)
            if error.effect() == Effect::None && error.failure().is_some_and(|it| it.reason == "LEASE_NOT_FOUND") =>
        {
            Ok(None)
        }
        Err(error) => Err(error.into()),
    }
}

impl Store for ClusterStore {
    type Client = ClusterClient;

    async fn prepare(&self, caller: &Caller) -> Result<()> {
        let admin = caller.admin().with_timeout(CREATE_TIMEOUT);
        let range = KeyspaceSpec { split_at: vec!["h".into(), "p".into()], ..KeyspaceSpec::default() };
        let hash = KeyspaceSpec { shard_by: "hash".to_owned(), shards: 3, ..KeyspaceSpec::default() };
        for (name, spec) in [(TXN_RANGE, range), (TXN_HASH, hash)] {
            if !admin.keyspace_options().await?.contains_key(name) {
                let settings = caller.settings(KeyspaceSpec { mode: "cp".to_owned(), ..spec });
                admin.create_keyspace_from(name, settings).await?;
            }
            // Waits until every shard serves.
            caller.keyspace(name).aggregate("count()").level(ReadLevel::Linearizable).timeout(CREATE_TIMEOUT).await?;
        }
        Ok(())
    }

    fn client(&self, caller: &mut Caller) -> ClusterClient {
        let mut nodes = caller.clients().to_vec();
        let deadline = caller.deadline();
        nodes.rotate_left(caller.any_node());
        let short = Duration::from_millis(caller.rng.random_range(1..20));
        ClusterClient { nodes, deadline, first_timeout: if caller.rng.random_ratio(1, 10) { short } else { deadline } }
    }

    async fn wait_until_resolved(&self, caller: &Caller) -> Result<()> {
        let began = Instant::now();
        for keyspace in [TXN_RANGE, TXN_HASH] {
            loop {
                match caller.administrator().transactions(Some(keyspace)).await {
                    Ok(left) if left.transactions.is_empty() && left.unreachable.is_empty() => break,
                    left => retry_finally(began, &format!("the resolution of {left:?}")).await?,
                }
            }
        }
        Ok(())
    }
}

fn transaction(client: &Client, ops: &[Op]) -> Transaction {
    let add = |txn: Transaction, op: &Op| match op.clone() {
        Op::Get(key) => txn.get(name(key.keyspace), key.name),
        Op::Scan(range) => txn.scan(name(range.keyspace), range.start..range.end),
        Op::Check(key, value) => txn.check(name(key.keyspace), key.name, Condition::Value(value.into())),
        Op::Put(key, value) => txn.put(name(key.keyspace), key.name, value),
        Op::Swap(key, old, new) => txn.operation(name(key.keyspace), Put::new(key.name, new).condition(holds(old))),
        Op::Claim(key, value, lease) => {
            txn.put_with_lease(name(key.keyspace), Put::new(key.name, value).condition(holds(None)), lease_id(lease))
        }
        Op::Increment(key, amount) => txn.increment(name(key.keyspace), key.name, amount),
    };
    ops.iter().fold(client.transaction(), add)
}

fn holds(value: Option<String>) -> Condition {
    value.map_or(Condition::Absent, |value| Condition::Value(value.into()))
}

fn lease_id(lease: u64) -> LeaseId {
    LeaseId::new(lease).expect("a granted lease has an id")
}

fn row(entry: Entry) -> (String, String) {
    (text(&entry.key), text(&entry.value))
}

fn rows_of((op, result): (&Op, TxnResult)) -> Rows {
    match op {
        Op::Get(key) => result.entry.map(|entry| (key.name.clone(), text(&entry.value))).into_iter().collect(),
        Op::Increment(key, _) => result.number.map(|sum| (key.name.clone(), sum.to_string())).into_iter().collect(),
        _ => result.entries.into_iter().map(row).collect(),
    }
}

impl ClusterClient {
    fn keyspace(&self, keyspace: Sharding) -> Keyspace<Cp> {
        self.nodes[0].keyspace(name(keyspace)).with_level(ReadLevel::Linearizable)
    }
}

impl super::Client for ClusterClient {
    async fn execute(&self, ops: &[Op]) -> Outcome<Vec<Rows>> {
        let until = Instant::now() + REPEAT_TIMEOUT;
        let mut result = transaction(&self.nodes[0], ops).timeout(self.first_timeout).await;
        if self.first_timeout < self.deadline && matches!(result, Err(TxnError::Client(_))) {
            result = transaction(&self.nodes[0], ops).await;
        }
        for node in self.nodes.iter().cycle().skip(1) {
            let id = result.as_ref().err().and_then(TxnError::request_id);
            let Some(id) = id.filter(|_| Instant::now() < until) else { break };
            sleep(REPEAT_PAUSE).await;
            result = transaction(node, ops).request_id(id).await;
        }
        Ok(outcome(result)?.map(|Committed { results, .. }| ops.iter().zip(results).map(rows_of).collect()))
    }

    async fn plain(&self, op: &Op) -> Outcome<Rows> {
        let put = |key: Key, value| self.keyspace(key.keyspace).put(key.name, value);
        let put = match op.clone() {
            Op::Get(key) => {
                return Ok(Some(self.keyspace(key.keyspace).get(key.name).await?.entry.map(row).into_iter().collect()));
            }
            Op::Scan(Range { keyspace, start, end }) => {
                let mut scan = self.keyspace(keyspace).scan().start(start).end(end).await?;
                let mut rows = Rows::new();
                while let Some(entry) = scan.next().await? {
                    rows.extend([row(entry)]);
                }
                return Ok(Some(rows));
            }
            Op::Put(key, value) => put(key, value),
            Op::Swap(key, old, new) => put(key, new).condition(holds(old)),
            other => unreachable!("{other:?} is used only in transactions"),
        };
        outcome(put.await.map(|_| Rows::new()))
    }

    async fn transact(&self, steps: &[Step]) -> Outcome<Reads> {
        // A repeated commit does not return the closure's value.
        let until = Instant::now() + REPEAT_TIMEOUT;
        let last = &Mutex::new(None);
        let body = |mut txn: Txn| async move {
            let reads = run_steps(steps, &mut txn).await?;
            *last.lock() = reads;
            Ok::<_, TxnError>(())
        };
        let options = TransactOptions::default().timeout(self.deadline);
        let mut result = self.nodes[0].transact_with(options, body).await.map(drop);
        loop {
            result = match result {
                Err(TxnError::Unknown(unknown)) if Instant::now() < until => {
                    sleep(REPEAT_PAUSE).await;
                    unknown.retry().await.map(drop)
                }
                result => return Ok(outcome(result)?.and_then(|()| last.lock().take())),
            }
        }
    }

    async fn grant(&self, keyspace: Sharding) -> Result<u64, CallError> {
        Ok(self.keyspace(keyspace).grant_lease(LEASE_TTL).await?.id.get())
    }

    async fn keep_alive(&self, keyspace: Sharding, lease: u64) -> Outcome<()> {
        outcome(self.keyspace(keyspace).keep_lease_alive(lease_id(lease)).await.map(drop))
    }

    async fn revoke(&self, keyspace: Sharding, lease: u64) -> Outcome<()> {
        outcome(self.keyspace(keyspace).revoke_lease(lease_id(lease)).await)
    }
}

impl Attempt for Txn {
    type Error = TxnError;

    async fn get(&mut self, key: &Key) -> Result<Option<String>, TxnError> {
        Ok(Txn::get(self, name(key.keyspace), key.name.clone()).await?.map(|value| text(&value)))
    }

    async fn scan(&mut self, range: Range) -> Result<Rows, TxnError> {
        let rows = Txn::scan(self, name(range.keyspace), range.start..range.end).await?;
        Ok(rows.iter().map(|(key, value)| (text(key), text(value))).collect())
    }

    fn put(&mut self, key: &Key, value: String) {
        Txn::put(self, name(key.keyspace), key.name.clone(), value);
    }
}

/// The mutex workload, plus a lock of the client library and the single calls, which the simulator cannot run.
pub struct LibraryLocks(pub Mutexes<ClusterStore>);

pub(super) const LIBRARY_LOCK: &str = "queue";

async fn hold_library_lock(caller: &mut Caller) {
    let client = ClusterStore.client(caller);
    let call = |operation, value: Value| Call::write(operation, LIBRARY_LOCK, value);
    let mut held = None;
    let acquired = async {
        let began = Instant::now();
        let request = client.keyspace(Sharding::Hash).lock(LIBRARY_LOCK).ttl(LEASE_TTL).wait(client.deadline);
        let Some(lock) = outcome(request.await)? else { return Ok(None) };
        // The library reports a lock as lost a tenth of its time to live early.
        let lasts = began.elapsed() + LEASE_TTL / 11;
        let token = Value::Int(lock.token().cast_signed());
        let claimed = claim(&token, if lock.is_lost() { Duration::ZERO } else { lasts });
        held = Some((lock, token));
        Ok(Some(claimed))
    };
    caller.record_conditional(call("acquire", Value::Nil), acquired).await;
    let Some((lock, token)) = held else { return };
    // A long hold depends on the library's keep-alives.
    let hold_ms = if caller.rng.random_ratio(1, 20) { 1_500 } else { caller.rng.random_range(0..50) };
    sleep(Duration::from_millis(hold_ms)).await;
    let guarded = client.nodes[0].transaction().holding(&lock).increment(TXN_RANGE, "guarded", 1);
    let written = async { outcome(guarded.await.map(|_| Value::Nil)) };
    caller.record_conditional(call("renew", claim(&token, Duration::ZERO)), written).await;
    let released = async { outcome(lock.release().await.map(|()| Value::Nil)) };
    caller.record_conditional(call("release", map([("token", token)])), released).await;
}

impl Workload for LibraryLocks {
    fn prepare<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        self.0.prepare(caller)
    }

    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        match caller.rng.random_range(0..8) {
            0 | 1 => Box::pin(hold_library_lock(caller)),
            2 => Box::pin(lock_calls::hold(caller)),
            _ => self.0.step(caller),
        }
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        self.0.final_reads(caller)
    }
}
