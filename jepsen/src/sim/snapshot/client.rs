//! The simulated client of the `snapshot` workload: each call goes to a random node, and each read to random replicas.

use super::watch;
use crate::{
    sim::{
        actors::request::Target,
        feed::store::{ATTEMPTS_MAX, Replica, SimStore, context, failed},
        txn::SimCluster,
    },
    workload::{
        CallError, Caller,
        snapshot::{
            Ack, Client, Failure, History, KEYSPACES, MARK, Path, Read, Replay, Rows, Store, View, Write, keys_of,
            number_of,
        },
        txn::{Key, text},
    },
};
use bytes::Bytes;
use futures::future::try_join_all;
use kvorum_api::{Effect, ReadAt, ShardId, Sharding, SnapshotId};
use kvorum_consensus::{
    Node,
    metadata::MetadataCommand,
    snapshot::{OpenRequest, SnapshotError},
    txn::{Action, ActionResult, Request},
};
use kvorum_server_core::{
    error::Reason,
    services::query::{QueryFailure, isolation::Scope},
};
use kvorum_storage::{Condition, Entry, Operation, Outcome, WriteCommand, command::Previous, cp_shard::ScanRange};
use std::{sync::Arc, time::Duration};
use tokio::time::sleep;

const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Small, so that a scan has several pages.
const PAGE_ROWS: usize = 8;

impl From<SnapshotError> for Failure {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::NotFound { .. } | SnapshotError::HistoryUnavailable { .. } => {
                Failure::Refused(error.to_string())
            }
            error => failed(error).into(),
        }
    }
}

impl Store for SimCluster {
    type Client = SimCluster;

    fn paths(&self, _: Sharding) -> &'static [Path] {
        &[Path::Get, Path::Scan, Path::Txn, Path::Aggregate, Path::Mirror]
    }

    fn client(&self, _: &mut Caller) -> SimCluster {
        self.clone()
    }
}

fn number(entry: &Entry) -> i64 {
    number_of(entry.value.as_deref().unwrap_or_default())
}

fn found(result: &ActionResult) -> Option<i64> {
    if let Previous::Found(entry) = &result.found { Some(number(entry)) } else { None }
}

fn operation(key: Bytes, value: Option<i64>, ttl: Option<Duration>) -> Operation {
    let condition = Condition::Always;
    let ttl_ms = ttl.map(|ttl| ttl.as_millis() as u64);
    match value {
        Some(value) => {
            Operation::Put { key, value: value.to_string().into(), ttl_ms, condition, return_previous: false }
        }
        None => Operation::Delete { key, condition, return_previous: false },
    }
}

/// Sends one request to a random node.
async fn on_node<T, F: Future<Output = Result<T, SnapshotError>>>(
    store: &SimStore,
    request: impl FnOnce(Arc<Node>) -> F,
) -> Result<T, Failure> {
    let (id, node, boot) = store.any_node(&mut store.rng())?;
    Ok(store.call(id, &boot, Box::pin(request(node))).await.ok_or_else(|| failed("no answer"))??)
}

/// Sends a read to one replica after another, until one answers or refuses its moment.
async fn on_replica<T, F: Future<Output = Result<T, SnapshotError>>>(
    store: &SimStore,
    shard: ShardId,
    request: impl Fn(Arc<Node>) -> F,
) -> Result<T, Failure> {
    let mut rng = store.rng();
    let mut last = Failure::Error(failed("no answer"));
    for _ in 0..ATTEMPTS_MAX / 2 {
        let Replica { node, boot, host, .. } = store.any_replica(shard, &mut rng)?;
        match store.call(node, &boot, Box::pin(request(host))).await {
            Some(Ok(reply)) => return Ok(reply),
            Some(Err(error)) => last = error.into(),
            None => {}
        }
        if matches!(last, Failure::Refused(_)) {
            break;
        }
    }
    Err(last)
}

async fn get(store: &SimStore, id: &SnapshotId, key: String) -> Result<Option<(String, i64)>, Failure> {
    let placement = &store.keyspace.sharding.placement_key(&key.clone().into());
    let shard = store.shard_of(placement);
    let get = |node: Arc<Node>| async move { node.snapshots().get(id, shard, placement.clone(), context()).await };
    Ok(on_replica(store, shard, get).await?.entry.map(|entry| (key, number(&entry))))
}

/// The workload's rows at a snapshot, shard by shard.
pub(super) async fn scan(store: &SimStore, id: &SnapshotId) -> Result<Rows, Failure> {
    let mut found = Rows::new();
    for shard in store.shards() {
        let range = &ScanRange { reverse: store.rng().hits(300), ..ScanRange::default() };
        let scan = |node: Arc<Node>| async move {
            let mut pages = node.snapshots().scan(id, shard, range.clone(), context()).await?;
            let mut rows = Vec::new();
            loop {
                let page = pages.next(1 << 20, PAGE_ROWS).await?;
                if page.is_empty() {
                    return Ok(rows);
                }
                rows.extend(page);
            }
        };
        for row in on_replica(store, shard, scan).await? {
            found.insert(text(&store.keyspace.sharding.key(&row.key)), number(&row.entry));
        }
    }
    found.retain(|key, _| key.contains(MARK));
    Ok(found)
}

async fn transact(store: &SimStore, id: &SnapshotId) -> Result<Rows, Failure> {
    let keys = keys_of(store.keyspace.sharding);
    let actions = keys.iter().map(|key| (store.keyspace.id, Action::Get(key.clone().into()))).collect();
    let transact = |node: Arc<Node>| async move { node.snapshots().transact(id, actions, REQUEST_TIMEOUT).await };
    let results = on_node(store, transact).await?.results.map_err(|failure| failed(format!("{failure:?}")))?;
    Ok(keys.into_iter().zip(&results).filter_map(|(key, result)| Some((key, found(result)?))).collect())
}

async fn aggregate(store: &SimStore, at: Option<SnapshotId>, uses_mirrors: bool) -> Result<View, Failure> {
    let is_named = at.is_some();
    let totals = match store.queries.totals_by_key(store, at, uses_mirrors).await {
        Ok(totals) => totals,
        Err(QueryFailure::Snapshot(error))
            if is_named && matches!(error.reason(), Reason::SnapshotNotFound | Reason::HistoryUnavailable) =>
        {
            return Err(Failure::Refused(error.to_string()));
        }
        Err(failure) => return Err(failed(failure).into()),
    };
    let snapshot = match totals.scope {
        Scope::Snapshot(id) => Some(id),
        // The query is linearizable, so nothing excuses part of a transaction.
        Scope::Whole | Scope::PerShard => None,
    };
    Ok(View { rows: totals.rows, snapshot, is_mirrored: totals.is_mirrored })
}

async fn batch(cluster: &SimCluster, first: &Key, operations: Vec<Operation>) -> Result<Option<Ack>, Failure> {
    let write = |Target { replicator, context, .. }| {
        let command = WriteCommand { request: None, principal: None, operations: operations.clone() };
        async move {
            let written = replicator.write(command, context).await;
            written.map_err(|error| CallError { effect: error.effect(), ..failed(error) })
        }
    };
    match cluster.send(first, Effect::Unknown, write).await?.outcome {
        Outcome::Written { results, .. } => {
            let version = results.iter().filter_map(|result| result.version).max();
            Ok(version.map(|version| Ack { stamp: version.stamp, seen: None }))
        }
        other => Err(CallError { effect: Effect::Unknown, ..failed(format!("{other:?}")) }.into()),
    }
}

/// Runs a transaction once. It has no condition and is not repeated, so only the primary's abort record stops a commit
/// that arrives late.
async fn commit(cluster: &SimCluster, actions: Vec<(Key, Action)>) -> Result<Option<Ack>, Failure> {
    let actions = actions.into_iter().map(|(key, action)| (cluster.id(key.keyspace), action)).collect();
    let request = Request { actions, ..Request::default() };
    let transact = |node: Arc<Node>| async move { node.transactions().transact(request, REQUEST_TIMEOUT).await };
    let reply = cluster.call(transact).await.map_err(|error| CallError { effect: error.effect(), ..failed(error) })?;
    let seen = reply.results.ok().and_then(|results| found(results.first()?));
    Ok(reply.version.map(|version| Ack { stamp: version.stamp, seen }))
}

impl Client for SimCluster {
    async fn configure(&self, history: History) -> Result<(), Failure> {
        let store = self.store(history.keyspace);
        let name = store.keyspace.name.clone();
        let keep_ms = Some(history.keep.as_millis() as u64);
        let command = MetadataCommand::ConfigureHistory { name, keep_ms, bytes_max: history.bytes_max };
        let configure = |node: Arc<Node>| async move {
            let changed = node.change_metadata(command, REQUEST_TIMEOUT).await;
            Ok(changed.map(drop).map_err(failed))
        };
        on_node(store, configure).await??;
        // A shard may also record for a snapshot, so only its settings tell.
        let has_settings = |shard: &ShardId| {
            let replica = store.any_replica(*shard, &mut store.rng()).ok().and_then(|it| it.host.replica(*shard));
            replica.and_then(|it| it.shard().state().settings).is_some_and(|settings| settings.history.keep_ms > 0)
        };
        for _ in 0..ATTEMPTS_MAX {
            if store.shards().iter().all(has_settings) {
                return Ok(());
            }
            sleep(REQUEST_TIMEOUT / 10).await;
        }
        Err(failed("not every shard records yet").into())
    }

    async fn write(&self, write: &Write) -> Result<Option<Ack>, Failure> {
        let name = |key: &Key| Bytes::from(key.name.clone());
        let mut actions = Vec::new();
        match write {
            Write::Batch { keys, value, ttl } => {
                let placed = |key: &Key| operation(key.keyspace.placement_key(&name(key)), *value, *ttl);
                let operations = keys.iter().map(placed).collect();
                return batch(self, &keys[0], operations).await;
            }
            Write::Transaction { keys, value, get } => {
                actions.extend(get.iter().map(|key| (key.clone(), Action::Get(name(key)))));
                for key in keys {
                    actions.push((key.clone(), Action::Write(operation(name(key), *value, None), None)));
                }
            }
            Write::Transfer { from, to, amount } => {
                for (key, delta) in [(from, -amount), (to, *amount)] {
                    let increment = Operation::Increment { key: name(key), delta, return_previous: false };
                    actions.push((key.clone(), Action::Write(increment, None)));
                }
            }
        }
        commit(self, actions).await
    }

    async fn open(&self, keep: Duration, is_named: bool) -> Result<SnapshotId, Failure> {
        let keyspaces = KEYSPACES.map(|keyspace| self.id(keyspace)).into();
        let owner = if is_named { Some(String::new()) } else { None };
        let request = OpenRequest { keyspaces, at: ReadAt::NewSnapshot, keep, owner };
        let open = |node: Arc<Node>| async move { node.snapshots().open(request, REQUEST_TIMEOUT).await };
        Ok(on_node(self.store(Sharding::Hash), open).await?.id)
    }

    async fn renew(&self, id: &SnapshotId, keep: Duration) -> Result<(), Failure> {
        let renew = |node: Arc<Node>| async move { node.snapshots().renew(id, keep, REQUEST_TIMEOUT).await };
        on_node(self.store(Sharding::Hash), renew).await.map(drop)
    }

    async fn release(&self, id: &SnapshotId) -> Result<(), Failure> {
        let release = |node: Arc<Node>| async move { node.snapshots().release(id, REQUEST_TIMEOUT).await };
        on_node(self.store(Sharding::Hash), release).await.map(drop)
    }

    async fn read(&self, read: &Read) -> Result<View, Failure> {
        let store = self.store(read.keyspace);
        let uses_mirrors = read.path == Path::Mirror;
        let Some(at) = &read.at else { return Box::pin(aggregate(store, None, uses_mirrors)).await };
        let keyspaces = [store.keyspace.id];
        let resolve = |node: Arc<Node>| async move { node.snapshots().resolve(at, &keyspaces, REQUEST_TIMEOUT).await };
        let id = on_node(store, resolve).await?;
        let rows = match read.path {
            Path::Get => {
                let gets: Vec<_> = keys_of(read.keyspace).into_iter().map(|key| get(store, &id, key)).collect();
                try_join_all(gets).await?.into_iter().flatten().collect()
            }
            Path::Scan => scan(store, &id).await?,
            Path::Txn => transact(store, &id).await?,
            Path::Aggregate | Path::Mirror => return Box::pin(aggregate(store, Some(id), uses_mirrors)).await,
            Path::Export | Path::Flight | Path::FlightSql => unreachable!("the simulator has no gRPC"),
        };
        Ok(View::new(rows, Some(id)))
    }

    async fn watch(&self, keyspace: Sharding, length: Duration) -> Result<Replay, Failure> {
        Box::pin(watch::replay(self, keyspace, length)).await
    }
}
