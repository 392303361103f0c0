//! Test fixture: a frontend over in-memory fake shards.

#![allow(clippy::unwrap_used, reason = "a fixture panics as tests do")]

pub mod maps;

use super::{Frontend, FrontendParts, forward::Forwarder, router::Router};
use crate::{access::Access, config::Config};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::{
    ClusterId, LogPosition, Mode, ReadError, ReadLevel, Receipt, ReplicaId, ShardId, Stamp, StartCount, Version,
    VersionVector, WriteAck, WriteError,
};
use kvorum_consensus::{
    Clock, Env, IdleProbe, Lane, Node, NodeConfig, Replicator, RequestContext, Transport, TransportError, WriteResult,
    metadata::{BootstrapConfig, ClusterMap},
    node::{SizeLimits, Timing},
    replicator::{ReadResult, ReplicaStatus, Role, Rows},
};
use kvorum_storage::{
    Blocking, Entry, Operation, OperationResult, Outcome, WriteCommand,
    command::{OperationStatus, Previous},
    cp_shard::{ScanRange, ShardState},
    engine,
    journal::{self, JournalOptions, MemJournal},
};
use maps::LOCAL_NODE;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::Semaphore;

/// The fixed wall clock time.
pub const NOW_MS: u64 = 1_700_000_000_000;

/// A shard that supports only puts and gets.
pub struct FakeShard {
    shard: ShardId,
    mode: Mode,
    pub entries: Mutex<BTreeMap<Bytes, Bytes>>,
    /// The number of commands and the context of each `write_many` call.
    pub write_calls: Mutex<Vec<(usize, RequestContext)>>,
    /// The next writes fail with these.
    pub errors: Mutex<VecDeque<WriteError>>,
    /// Each `write_many` call consumes one permit.
    pub gate: Semaphore,
    index: AtomicU64,
}

impl FakeShard {
    fn new(shard: ShardId, mode: Mode) -> Arc<Self> {
        Arc::new(FakeShard {
            shard,
            mode,
            entries: Mutex::default(),
            write_calls: Mutex::default(),
            errors: Mutex::default(),
            gate: Semaphore::new(Semaphore::MAX_PERMITS),
            index: AtomicU64::new(0),
        })
    }

    /// Blocks writes until permits are added to `gate`.
    pub fn block_writes(&self) {
        self.gate.forget_permits(Semaphore::MAX_PERMITS);
    }

    fn receipt(&self, level: Option<ReadLevel>) -> Receipt {
        Receipt {
            mode: self.mode,
            level,
            shard: self.shard,
            epoch: 2,
            incarnation: 0,
            node: LOCAL_NODE,
            version: None,
            position: LogPosition { term: 1, index: self.index.load(Ordering::Relaxed) },
            staleness: None,
            durable_replicas: u32::from(level.is_none()),
            at_risk: None,
            stamp: Stamp::from_ms(NOW_MS),
            ack: None,
            seen: VersionVector::new(),
        }
    }

    fn apply(&self, command: WriteCommand, ack: WriteAck) -> WriteResult {
        self.index.fetch_add(1, Ordering::Relaxed);
        let results = command.operations.into_iter().map(|operation| {
            let Operation::Put { key, value, .. } = operation else { panic!("this shard only knows puts") };
            self.entries.lock().insert(key, value);
            let status = OperationStatus::Applied;
            let previous = Previous::NotRequested;
            OperationResult { status, previous, number: None, version: Some(Version::default()) }
        });
        let outcome = Outcome::Written { applied: true, repeated: false, results: results.collect() };
        let ack = (self.mode == Mode::Ap).then_some(ack);
        WriteResult { outcome, receipt: Receipt { ack, ..self.receipt(None) } }
    }
}

impl Replicator for FakeShard {
    fn write_many(
        &self,
        commands: Vec<WriteCommand>,
        context: RequestContext,
    ) -> BoxFuture<'_, Vec<Result<WriteResult, WriteError>>> {
        let ack = context.ack;
        self.write_calls.lock().push((commands.len(), context));
        Box::pin(async move {
            self.gate.acquire().await.expect("the gate is never closed").forget();
            let run = |command| match self.errors.lock().pop_front() {
                Some(error) => Err(error),
                None => Ok(self.apply(command, ack)),
            };
            commands.into_iter().map(run).collect()
        })
    }

    fn get(&self, key: Bytes, level: ReadLevel, _: RequestContext) -> BoxFuture<'_, Result<ReadResult, ReadError>> {
        Box::pin(async move {
            let value = self.entries.lock().get(&key).cloned();
            let entry = value.map(|value| Entry::plain(Version::default(), Some(value), None));
            Ok(ReadResult { entry, receipt: self.receipt(Some(level)) })
        })
    }

    fn scan(&self, _: ScanRange, _: ReadLevel, _: RequestContext) -> BoxFuture<'_, Result<Box<dyn Rows>, ReadError>> {
        unreachable!("frontend tests do not scan")
    }

    fn status(&self) -> ReplicaStatus {
        let index = self.index.load(Ordering::Relaxed);
        let is_cp = self.mode == Mode::Cp;
        ReplicaStatus {
            shard: self.shard,
            replica: ReplicaId(1),
            role: if is_cp { Role::Leader } else { Role::Replica },
            term: 1,
            leader: is_cp.then_some(LOCAL_NODE),
            blocked_reason: None,
            differs: None,
            last_log_index: index,
            committed_index: index,
            flushed_index: index,
            purged_index: 0,
            staleness: None,
            state: ShardState::default(),
            repair: None,
        }
    }
}

/// A transport on which every peer is unreachable.
struct NoTransport;

impl Transport for NoTransport {
    fn call(
        &self,
        node: kvorum_api::NodeId,
        _: Lane,
        _: Bytes,
        _: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        Box::pin(async move { Err(TransportError::Unreachable { node, why: "no transport".to_owned() }) })
    }

    fn set_peers(&self, _: &BTreeMap<kvorum_api::NodeId, String>) {}
}

/// A frontend with a fake for each local shard of a map.
pub struct Fixture {
    pub frontend: Arc<Frontend>,
    /// The shards that the map places on this node.
    pub shards: BTreeMap<ShardId, Arc<FakeShard>>,
}

impl Fixture {
    /// `limits` is the TOML body of the `[limits]` section.
    pub fn new(map: ClusterMap, limits: &str) -> Fixture {
        Fixture::with_stale_routes(map.clone(), map, limits)
    }

    /// Requests are routed by `routed` until one refreshes the routes, and so finds `map`.
    pub fn with_stale_routes(routed: ClusterMap, map: ClusterMap, limits: &str) -> Fixture {
        let local = map.shards.keys().filter(|shard| map.replica_on(**shard, LOCAL_NODE).is_some());
        let shards: BTreeMap<_, _> = local.map(|shard| (*shard, FakeShard::new(*shard, map.mode_of(*shard)))).collect();
        let config = Config::parse(Some(&format!("[limits]\n{limits}")), []).unwrap();
        let known = shards.clone();
        let router = Router::new(
            LOCAL_NODE,
            Arc::new(move |shard| known.get(&shard).map(|shard| shard.clone() as Arc<dyn Replicator>)),
        );
        router.update(&Arc::new(routed));
        let node = node(map);
        let access = Access::new(&config, &node, LOCAL_NODE, Clock::new(|| NOW_MS), Box::new(Vec::new)).unwrap();
        let forwarder = Forwarder::new(LOCAL_NODE, &config);
        let background = Blocking::inline();
        let parts = FrontendParts {
            node,
            background,
            access,
            router,
            forwarder,
            cluster: ClusterId::default(),
            id: LOCAL_NODE,
        };
        Fixture { frontend: Frontend::new(&config, parts), shards }
    }

    pub fn shard(&self, shard: u64) -> &FakeShard {
        &self.shards[&ShardId(shard)]
    }
}

/// A node without replicas; the frontend uses it for the clock and peer liveness.
fn node(map: ClusterMap) -> Arc<Node> {
    let journal = MemJournal::open(journal::MemDisk::new(), JournalOptions::small()).unwrap();
    let env = Env {
        engine: engine::mem::MemDisk::new().open(),
        journal,
        transport: Arc::new(NoTransport),
        clock: Clock::new(|| NOW_MS),
        blocking: Blocking::inline(),
        idle_probe: IdleProbe::idle(),
        seed: 1,
    };
    let config = NodeConfig {
        cluster: ClusterId::default(),
        node: LOCAL_NODE,
        start: StartCount(1),
        boot_nonce: 1,
        bootstrap: BootstrapConfig::default(),
        map: Some(map),
        nodes: BTreeMap::new(),
        shards: Vec::new(),
        timing: Timing::default(),
        limits: SizeLimits::default(),
    };
    Node::new(env, config).unwrap()
}
