//! The simulated client of the transaction workloads: sends each request to a random node, which coordinates it.
//!
//! **Invariant.** A write is sent again only under its request id, or after a failure without effect.

use super::interactive;
use crate::{
    sim::{
        actors::request::Target,
        env::rng::SimRng,
        feed::store::{SimStore, failed},
    },
    workload::{
        CallError, Caller,
        txn::{Client, Key, LEASE_TTL, Op, Outcome, Range, Reads, Rows, Step, Store, text},
    },
};
use bytes::Bytes;
use kvorum_api::{Effect, KeyspaceId, PlacementRange, ReadLevel, Sharding};
use kvorum_consensus::{
    Node,
    txn::{Action, ActionResult, Lease, LeaseId, Request, TxnError},
};
use kvorum_storage::{Condition, Entry, Operation, RequestId, WriteCommand, command::Previous, cp_shard::ScanRange};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// The range-sharded CP keyspace that every world has.
const RANGE_KEYSPACE: &str = "flights";

/// The usual timeout of one request.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_500);

/// How long a transaction is repeated.
const REPEAT_TIMEOUT: Duration = Duration::from_secs(8);

/// Share of replies to transactions that are lost on their way to the client.
const LOST_PER_MILLE: u32 = 40;

/// Share of transactions that are not repeated. Only their commit can arrive late without meeting a stored outcome.
const GIVEN_UP_PER_MILLE: u32 = 300;

/// The two keyspaces of a world; clones share them.
#[derive(Clone)]
pub struct SimCluster {
    range: SimStore,
    hash: SimStore,
    /// The last request id of each idle client id, as in the client library.
    idle_ids: Arc<Mutex<Vec<RequestId>>>,
}

impl SimCluster {
    pub(in crate::sim) fn new(hash: SimStore) -> Self {
        let range = SimStore::new(&hash.workload, RANGE_KEYSPACE, hash.rng().any());
        SimCluster { range: range.expect("both keyspaces are bootstrapped together"), hash, idle_ids: Arc::default() }
    }

    pub(in crate::sim) fn store(&self, keyspace: Sharding) -> &SimStore {
        if keyspace == Sharding::Range { &self.range } else { &self.hash }
    }

    pub(in crate::sim) fn id(&self, keyspace: Sharding) -> KeyspaceId {
        self.store(keyspace).keyspace.id
    }

    pub(super) fn rng(&self) -> SimRng {
        self.hash.rng()
    }

    /// Sends one request to a random node.
    pub(in crate::sim) async fn call<T, F: Future<Output = Result<T, TxnError>>>(
        &self,
        request: impl FnOnce(Arc<Node>) -> F,
    ) -> Result<T, TxnError> {
        let mut rng = self.rng();
        let workload = &self.hash.workload;
        sleep(rng.millis(0..3)).await;
        let id = *rng.pick(&workload.nodes());
        let (node, boot) = workload.network.node(id).ok_or_else(|| unavailable("the node is down", Effect::None))?;
        let reply = self.hash.call(id, &boot, request(node)).await;
        reply.unwrap_or_else(|| Err(unavailable("no answer", Effect::Unknown)))
    }

    /// Runs a transaction until it has an outcome. `None` if a condition failed, or it lost a conflict or its lease.
    pub(super) async fn commit(&self, mut request: Request) -> Outcome<Vec<ActionResult>> {
        let mut rng = self.rng();
        let until = Instant::now() + REPEAT_TIMEOUT;
        let writes = request.actions.iter().any(|(_, action)| matches!(action, Action::Write(..)));
        let gives_up = rng.hits(GIVEN_UP_PER_MILLE);
        let mut effect = Effect::None;
        let result = loop {
            let timeout = [rng.millis(1..30), 3 * REQUEST_TIMEOUT].get(rng.within(0..10) as usize).copied();
            let send = |node: Arc<Node>| {
                request.id = request.id.or_else(|| writes.then(|| self.take_id(&node)));
                let request = request.clone();
                async move { node.transactions().transact(request, timeout.unwrap_or(REQUEST_TIMEOUT)).await }
            };
            let reply = self.call(send).await;
            let is_lost = writes && reply.is_ok() && self.hash.workload.loses_reply_across_split(&mut rng).await;
            let error = match reply {
                Ok(_) if is_lost || rng.hits(LOST_PER_MILLE) => unavailable("the reply was lost", Effect::Unknown),
                Ok(reply) => break Ok(reply.results.ok()),
                Err(TxnError::Conflict | TxnError::NoLease) if effect == Effect::None => break Ok(None),
                Err(error) => error,
            };
            if matches!(error, TxnError::Conflict) {
                // An earlier copy may have committed and released it.
                request.reservation = None;
            }
            if writes && error.effect() == Effect::Unknown {
                effect = Effect::Unknown;
            }
            let is_final = matches!(error, TxnError::NoLease) || gives_up && effect == Effect::Unknown;
            if is_final || Instant::now() >= until {
                break Err(CallError { effect, reason: error.to_string() });
            }
            sleep(rng.millis(1..60)).await;
        };
        if result.is_ok()
            && let Some(id) = request.id
        {
            self.idle_ids.lock().push(id);
        }
        result
    }

    fn take_id(&self, node: &Node) -> RequestId {
        let idle = self.idle_ids.lock().pop().map(|last| (last.client, last.sequence + 1));
        let (client, sequence) = idle.unwrap_or_else(|| (self.rng().any().into(), 1));
        RequestId { client, sequence, first_sent: node.stamp(), lowest_unanswered: sequence }
    }

    /// A plain linearizable get.
    pub(super) async fn get(&self, key: &Key) -> Result<Option<Entry>, CallError> {
        let get = |Target { replicator, placement, context, .. }| async move {
            Ok(replicator.get(placement, ReadLevel::Linearizable, context).await.map_err(failed)?.entry)
        };
        self.send(key, Effect::None, get).await
    }

    /// Sends a plain request. It goes to random replicas, so one round often misses the leader.
    pub(in crate::sim) async fn send<T, F: Future<Output = Result<T, CallError>>>(
        &self,
        key: &Key,
        if_unanswered: Effect,
        request: impl Fn(Target) -> F,
    ) -> Result<T, CallError> {
        let until = Instant::now() + REQUEST_TIMEOUT;
        loop {
            match self.store(key.keyspace).send(key.name.clone().into(), if_unanswered, &request).await {
                Err(error) if error.effect == Effect::None && Instant::now() < until => {
                    sleep(self.rng().millis(1..60)).await;
                }
                result => return result,
            }
        }
    }

    async fn scan(&self, Range { keyspace, start, end }: Range) -> Result<Rows, CallError> {
        let range = &ScanRange { start: start.clone().into(), end: Some(end.into()), reverse: false, keys_only: false };
        let scan = |Target { replicator, context, .. }| async move {
            let mut rows = replicator.scan(range.clone(), ReadLevel::Linearizable, context).await.map_err(failed)?;
            let rows = rows.next(1 << 20, 1_000).await.map_err(failed)?;
            Ok(rows_of(rows.into_iter().map(|row| (row.key, row.entry))))
        };
        self.send(&Key { keyspace, name: start }, Effect::None, scan).await
    }

    async fn write(&self, key: &Key, value: &str, condition: Condition) -> Outcome<Rows> {
        let write = |Target { replicator, placement, context, .. }| {
            let operations = vec![put(placement, value.to_owned(), condition.clone())];
            async move {
                let written = replicator.write(WriteCommand { request: None, principal: None, operations }, context);
                written.await.map_err(|error| CallError { effect: error.effect(), ..failed(error) })
            }
        };
        let outcome = self.send(key, Effect::Unknown, write).await?.outcome;
        Ok(matches!(outcome, kvorum_storage::Outcome::Written { applied: true, .. }).then(Rows::new))
    }

    fn action(&self, op: &Op) -> (KeyspaceId, Action) {
        let (keyspace, action) = match op.clone() {
            Op::Get(key) => (key.keyspace, Action::Get(key.name.into())),
            Op::Scan(range) => (range.keyspace, scan_action(range)),
            Op::Check(key, value) => (key.keyspace, Action::Check(key.name.into(), holds(Some(value)))),
            Op::Put(key, value) => (key.keyspace, Action::Write(put(key.name.into(), value, Condition::Always), None)),
            Op::Swap(key, old, new) => (key.keyspace, Action::Write(put(key.name.into(), new, holds(old)), None)),
            Op::Claim(key, value, lease) => {
                (key.keyspace, Action::Write(put(key.name.into(), value, holds(None)), Some(LeaseId(lease))))
            }
            Op::Increment(Key { keyspace, name }, delta) => (
                keyspace,
                Action::Write(Operation::Increment { key: name.into(), delta, return_previous: false }, None),
            ),
        };
        (self.id(keyspace), action)
    }
}

pub(super) fn put(key: Bytes, value: String, condition: Condition) -> Operation {
    Operation::Put { key, value: value.into(), ttl_ms: None, condition, return_previous: false }
}

pub(super) fn scan_action(Range { start, end, .. }: Range) -> Action {
    Action::Scan(PlacementRange { start: start.into(), end: Some(end.into()) }, 0)
}

fn holds(value: Option<String>) -> Condition {
    value.map_or(Condition::Absent, |value| Condition::Value(value.into()))
}

pub(super) fn rows_of(rows: impl IntoIterator<Item = (Bytes, Entry)>) -> Rows {
    rows.into_iter().filter_map(|(key, entry)| Some((text(&key), text(&entry.value?)))).collect()
}

fn unavailable(why: &str, effect: Effect) -> TxnError {
    TxnError::Unavailable { why: why.to_owned(), effect }
}

fn lease_outcome<T>(result: Result<T, TxnError>) -> Outcome<T> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(TxnError::NoLease) => Ok(None),
        Err(error) => Err(CallError { effect: error.effect(), ..failed(error) }),
    }
}

impl Store for SimCluster {
    type Client = SimCluster;

    fn client(&self, _: &mut Caller) -> SimCluster {
        self.clone()
    }
}

impl Client for SimCluster {
    async fn execute(&self, ops: &[Op]) -> Outcome<Vec<Rows>> {
        let request = Request { actions: ops.iter().map(|op| self.action(op)).collect(), ..Request::default() };
        let rows = |(op, result): (&Op, ActionResult)| match (op, result.found, result.number) {
            (Op::Get(key), Previous::Found(entry), _) => rows_of([(key.name.clone().into(), entry)]),
            (Op::Increment(key, _), _, Some(sum)) => BTreeMap::from([(key.name.clone(), sum.to_string())]),
            _ => rows_of(result.rows),
        };
        Ok(self.commit(request).await?.map(|results| ops.iter().zip(results).map(rows).collect()))
    }

    async fn plain(&self, op: &Op) -> Outcome<Rows> {
        match op {
            Op::Get(key) => Ok(Some(rows_of(self.get(key).await?.map(|entry| (key.name.clone().into(), entry))))),
            Op::Scan(range) => self.scan(range.clone()).await.map(Some),
            Op::Put(key, value) => self.write(key, value, Condition::Always).await,
            Op::Swap(key, old, new) => self.write(key, new, holds(old.clone())).await,
            other => unreachable!("{other:?} is used only in transactions"),
        }
    }

    async fn transact(&self, steps: &[Step]) -> Outcome<Reads> {
        interactive::transact(self, steps).await
    }

    async fn grant(&self, keyspace: Sharding) -> Result<u64, CallError> {
        let keyspace = self.id(keyspace);
        let lease = Lease { ttl_ms: LEASE_TTL.as_millis() as u64, owner: None, scope: 0 };
        let grant =
            |node: Arc<Node>| async move { node.transactions().leases(keyspace, REQUEST_TIMEOUT).grant(lease).await };
        Ok(self.call(grant).await.map_err(failed)?.id.0)
    }

    async fn keep_alive(&self, keyspace: Sharding, lease: u64) -> Outcome<()> {
        let leases = |node: Arc<Node>| node.transactions().leases(self.id(keyspace), REQUEST_TIMEOUT);
        lease_outcome(self.call(|node| async move { leases(node).keep_alive(LeaseId(lease)).await.map(drop) }).await)
    }

    async fn revoke(&self, keyspace: Sharding, lease: u64) -> Outcome<()> {
        let leases = |node: Arc<Node>| node.transactions().leases(self.id(keyspace), REQUEST_TIMEOUT);
        lease_outcome(self.call(|node| async move { leases(node).revoke(LeaseId(lease)).await }).await)
    }
}
