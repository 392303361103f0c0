//! A keyspace of the simulated world, as the store of the feed workloads and as the backend of their caches.

use super::{query::Queries, watch::SimWatch};
use crate::{
    sim::{
        actors::{
            cp_client::{Client, WorkloadContext},
            request::Target,
        },
        env::{network::Boot, rng::SimRng},
        history::Key,
    },
    workload::{
        CallError, Caller,
        feed::{Event, GroupTotals, Store, Watch as _},
    },
};
use bytes::Bytes;
use futures::stream;
use kvorum_api::{Effect, Mode, NodeId, ReadLevel, Receipt, ShardId};
use kvorum_client::cache::{Backend, BackendError, Cache, CacheOptions, Invalidation, Record, Stored, Subscription};
use kvorum_consensus::{
    Node, Replicator, RequestContext,
    metadata::{ClusterMap, KeyspaceRow},
};
use kvorum_storage::{Condition, Operation, WriteCommand};
use parking_lot::Mutex;
use std::{fmt::Display, sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};

/// How long one request waits for a node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Nodes that are tried for one operation.
pub(in crate::sim) const ATTEMPTS_MAX: usize = 6;

/// A handle to the keyspace; clones share it.
#[derive(Clone)]
pub struct SimStore {
    pub(in crate::sim) workload: WorkloadContext,
    pub(in crate::sim) keyspace: Arc<KeyspaceRow>,
    /// As at the start.
    first_map: Arc<ClusterMap>,
    rng: Arc<Mutex<SimRng>>,
    pub(in crate::sim) queries: Arc<Queries>,
}

/// A replica on a running node.
pub(in crate::sim) struct Replica {
    pub(in crate::sim) node: NodeId,
    pub(in crate::sim) host: Arc<Node>,
    pub(in crate::sim) boot: Boot,
    pub(in crate::sim) replicator: Arc<dyn Replicator>,
}

/// A failure without effect.
pub(in crate::sim) fn failed(reason: impl Display) -> CallError {
    CallError { reason: reason.to_string(), effect: Effect::None }
}

pub(in crate::sim) fn context() -> RequestContext {
    RequestContext { timeout: ATTEMPT_TIMEOUT, ..RequestContext::default() }
}

impl SimStore {
    /// `None` if no running node knows the keyspace.
    pub(in crate::sim) fn new(workload: &WorkloadContext, name: &str, seed: u64) -> Option<Self> {
        let mut maps = workload.nodes().into_iter().filter_map(|node| Some(workload.network.node(node)?.0.map()));
        let map = maps.find(|map| map.keyspace(name).is_some())?;
        let keyspace = Arc::new(map.keyspace(name)?.clone());
        let rng = Arc::new(Mutex::new(SimRng::new(seed, "store")));
        let queries = Arc::new(Queries::new(seed));
        Some(SimStore { workload: workload.clone(), keyspace, first_map: map, rng, queries })
    }

    /// A new stream of random numbers.
    pub(in crate::sim) fn rng(&self) -> SimRng {
        SimRng::new(self.rng.lock().any(), "request")
    }

    /// The level that proves freshness: `linearizable` in CP.
    pub(super) fn level(&self, in_ap: ReadLevel) -> ReadLevel {
        if self.keyspace.mode == Mode::Cp { ReadLevel::Linearizable } else { in_ap }
    }

    /// The map of the running node that knows the most splits. Only its shards' ranges can be relied on.
    pub(in crate::sim) fn map(&self) -> Arc<ClusterMap> {
        let mut best = Arc::clone(&self.first_map);
        for id in self.workload.nodes() {
            let Some((node, _)) = self.workload.network.node(id) else { continue };
            let map = node.metadata().routing_map();
            if map.shard_count(self.keyspace.id) > best.shard_count(self.keyspace.id) {
                best = map;
            }
        }
        best
    }

    /// The shards that serve, in order.
    pub(in crate::sim) fn shards(&self) -> Vec<ShardId> {
        self.map().shards_of(self.keyspace.id).into_iter().map(|row| row.shard).collect()
    }

    pub(in crate::sim) fn shard_of(&self, placement: &Bytes) -> ShardId {
        self.map().shard_of(self.keyspace.id, placement).expect("the shards cover every key").shard
    }

    /// A random node, unless it is down.
    pub(in crate::sim) fn any_node(&self, rng: &mut SimRng) -> Result<(NodeId, Arc<Node>, Boot), CallError> {
        let id = *rng.pick(&self.workload.nodes());
        let (node, boot) = self.workload.network.node(id).ok_or_else(|| failed("the node is down"))?;
        Ok((id, node, boot))
    }

    /// The shard's replica on a random node that has one.
    pub(in crate::sim) fn any_replica(&self, shard: ShardId, rng: &mut SimRng) -> Result<Replica, CallError> {
        let replica = |node| {
            let (running, boot) = self.workload.network.node(node)?;
            Some(Replica { node, boot, replicator: running.replicator(shard)?, host: running })
        };
        let mut replicas: Vec<Replica> = self.workload.nodes().into_iter().filter_map(replica).collect();
        match replicas.len() as u64 {
            0 => Err(failed("no replica is running")),
            count => Ok(replicas.swap_remove(rng.within(0..count) as usize)),
        }
    }

    /// The result of a request, unless its node crashes or is paused for too long.
    pub(in crate::sim) async fn call<T>(
        &self,
        node: NodeId,
        boot: &Boot,
        request: impl Future<Output = T>,
    ) -> Option<T> {
        let is_awake = async || timeout(ATTEMPT_TIMEOUT, self.workload.network.wait_unpaused(node)).await.is_ok();
        let answered = async {
            if !is_awake().await {
                return None;
            }
            let reply = request.await;
            sleep(self.rng().millis(0..3)).await;
            is_awake().await.then_some(reply)
        };
        tokio::select! {
            biased;
            () = boot.ended() => None,
            reply = answered => reply,
        }
    }

    /// Sends a request to one replica after another, until one answers or it may have had an effect.
    pub(in crate::sim) async fn send<T, F: Future<Output = Result<T, CallError>>>(
        &self,
        name: Bytes,
        if_unanswered: Effect,
        request: impl Fn(Target) -> F,
    ) -> Result<T, CallError> {
        let key = Key { keyspace: self.keyspace.id, name };
        let mut rng = self.rng();
        let mut client = Client::new(0, rng.any(), self.workload.clone());
        let mut last = failed("no replica was reached");
        for _ in 0..ATTEMPTS_MAX {
            let Some(reached) = client.pick_target(&key, false).await else { continue };
            let node = reached.node;
            let boot = reached.boot.clone();
            last = match self.call(node, &boot, request(reached)).await {
                Some(Ok(reply)) => return Ok(reply),
                Some(Err(failure)) => failure,
                None => CallError { effect: if_unanswered, ..failed("no answer") },
            };
            if last.effect == Effect::Unknown {
                break;
            }
        }
        Err(last)
    }

    async fn put(self, key: Bytes, value: Option<Bytes>) -> Result<Receipt, CallError> {
        let request = |Target { replicator, placement: key, context, .. }| {
            let condition = Condition::Always;
            let return_previous = false;
            let operation = match value.clone() {
                Some(value) => Operation::Put { key, value, ttl_ms: None, condition, return_previous },
                None => Operation::Delete { key, condition, return_previous },
            };
            async move {
                let written = replicator
                    .write(WriteCommand { request: None, principal: None, operations: vec![operation] }, context);
                written
                    .await
                    .map(|it| it.receipt)
                    .map_err(|error| CallError { effect: error.effect(), ..failed(error) })
            }
        };
        self.send(key, Effect::Unknown, request).await
    }

    async fn get(self, key: Bytes) -> Result<(Option<Bytes>, Receipt), CallError> {
        let level = self.level(ReadLevel::All);
        let request = |Target { replicator, placement, context, .. }| async move {
            let found = replicator.get(placement, level, context).await.map_err(failed)?;
            Ok((found.entry.and_then(|entry| entry.value), found.receipt))
        };
        self.send(key, Effect::None, request).await
    }
}

impl Store for SimStore {
    type Backend = SimBackend;
    type Watch = SimWatch;

    fn write(
        &self,
        _: &Caller,
        key: &str,
        value: Option<String>,
    ) -> impl Future<Output = Result<(Receipt, bool), CallError>> + Send + use<> {
        let put = self.clone().put(key.to_owned().into(), value.map(Bytes::from));
        async { Ok((put.await?, false)) }
    }

    fn read(
        &self,
        _: &Caller,
        key: &str,
    ) -> impl Future<Output = Result<(Option<Bytes>, Receipt), CallError>> + Send + use<> {
        self.clone().get(key.to_owned().into())
    }

    fn watch(
        &self,
        _: &Caller,
        prefix: &'static str,
        initial: bool,
    ) -> impl Future<Output = Result<SimWatch, CallError>> + Send + use<> {
        SimWatch::open(self.clone(), prefix, initial)
    }

    fn cache(
        &self,
        _: &Caller,
        prefix: &'static str,
        options: CacheOptions,
    ) -> impl Future<Output = Result<Cache<SimBackend>, CallError>> + Send + use<> {
        let backend = SimBackend { store: self.clone(), prefix };
        async { Ok(Cache::new(backend, options).await?) }
    }

    fn aggregate(&self, _: &Caller) -> impl Future<Output = Result<GroupTotals, CallError>> + Send + use<> {
        let store = self.clone();
        async move { store.queries.aggregate(&store).await }
    }
}

/// The keys of a prefix, behind a cache.
pub struct SimBackend {
    store: SimStore,
    prefix: &'static str,
}

fn backend_error(CallError { reason, effect }: CallError) -> BackendError {
    if effect == Effect::None { BackendError::unavailable(reason) } else { BackendError::unknown(reason) }
}

impl SimBackend {
    async fn write(&self, key: Bytes, value: Option<Bytes>) -> Result<Stored, BackendError> {
        let receipt = self.store.clone().put(key, value).await.map_err(backend_error)?;
        Ok(if receipt.mode == Mode::Cp { Stored::Newest(receipt.version) } else { Stored::Unordered })
    }
}

impl Backend for SimBackend {
    async fn load(&self, key: Bytes) -> Result<Record, BackendError> {
        let (value, receipt) = self.store.clone().get(key).await.map_err(backend_error)?;
        let version = value.as_ref().and(receipt.version);
        Ok(Record::new(value).version(version))
    }

    async fn store(&self, key: Bytes, value: Bytes, _ttl: Option<Duration>) -> Result<Stored, BackendError> {
        self.write(key, Some(value)).await
    }

    async fn delete(&self, key: Bytes) -> Result<Stored, BackendError> {
        self.write(key, None).await
    }

    async fn subscribe(&self) -> Result<Subscription, BackendError> {
        let watch = SimWatch::open(self.store.clone(), self.prefix, false).await.map_err(backend_error)?;
        let mark = watch.marker();
        let events = stream::unfold(watch, |mut watch| async move {
            let invalidation = match watch.next().await.ok()? {
                Event::Change { key, version, .. } => Invalidation::Key(key, Some(version)),
                Event::Progress(instant) => Invalidation::Progress(instant),
            };
            Some((invalidation, watch))
        });
        Ok(Subscription::new(events, mark))
    }
}
