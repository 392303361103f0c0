//! Test fixture: a three-node cluster of bare Raft groups, with in-memory disks and network.

use crate::support::{BEGIN_MS, Machine, Port, Receiver, TestNetwork, settings, shard_config, text_of};
pub use crate::support::{context, increment};
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use kvorum_api::{
    ClusterId, KeyspaceId, NodeId, ReadError, ReadLevel, ReplicaId, ShardId, Stamp, StartCount, WriteError,
};
use kvorum_consensus::{
    Env, Replicator, WriteResult,
    cp::{
        Group, GroupContext,
        codec::term_check::{decode_term_checks, encode_confirmations},
    },
    net::{
        envelope::{Envelope, EnvelopeForm},
        fencing::{BootHistory, BootId, Identity, PastBoot},
        handshake::Handshake,
        peers::{Incoming, MessageKind, Peers},
    },
    node::{SizeLimits, Timing},
    replicator::{ReadResult, Role},
    shared::{clock::hlc::Hlc, context::NodeContext, health::Health},
};
use kvorum_storage::{
    CpShard, WriteCommand,
    command::Settings,
    cp_shard::{FEATURE_VERSION, ShardSpec},
    engine::mem::MemEngine,
    journal::{BatchNumber, Journal, JournalOptions, MemJournal, NODE_GROUP},
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{task::JoinSet, time::Instant};

pub const SPEC: ShardSpec = ShardSpec { shard: ShardId(7), keyspace: KeyspaceId(1) };

/// The replicas and their nodes.
const INITIAL_MEMBERS: [(ReplicaId, NodeId); 3] =
    [(ReplicaId(10), NodeId(1)), (ReplicaId(20), NodeId(2)), (ReplicaId(30), NodeId(3))];

/// The in-memory network, plus cancellation and corruption of messages.
#[derive(Default)]
pub struct FaultyNetwork {
    network: Arc<TestNetwork>,
    peer_layers: Mutex<BTreeMap<NodeId, Arc<Peers>>>,
    to_cancel: Mutex<BTreeMap<u8, u32>>,
    damaged: Mutex<Option<(MessageKind, u32)>>,
    last_begin: Mutex<Bytes>,
    competing_begins: Mutex<Vec<Result<Bytes, String>>>,
    traces: Mutex<BTreeSet<(NodeId, Bytes)>>,
}

impl Deref for FaultyNetwork {
    type Target = TestNetwork;

    fn deref(&self) -> &TestNetwork {
        &self.network
    }
}

impl FaultyNetwork {
    /// Sends a handshake to all running nodes, as a node does first after a restart.
    fn introduce(&self, me: Identity, last_synced: BatchNumber, past: &[PastBoot]) {
        let payload = Handshake { past_boots: past.to_vec(), ..Handshake::default() }.encode();
        for (to, peers) in self.peer_layers.lock().iter() {
            let hello = Envelope {
                form: EnvelopeForm::Request,
                cluster: me.cluster,
                from: me.node,
                to: *to,
                boot: BootId { start: me.start, boot_nonce: me.boot_nonce, last_synced },
                stamp: Stamp::default(),
                physical_ms: BEGIN_MS,
                group: NODE_GROUP,
                from_replica: ReplicaId(0),
                to_replica: ReplicaId(0),
                kind: MessageKind::Handshake as u8,
                trace: Bytes::new(),
                payload: payload.clone(),
            };
            assert!(peers.receive(&hello.encode()).is_ok(), "the boot history proves the node's identity");
        }
    }

    /// Whether an append with this trace context arrived at a node.
    pub fn has_seen(&self, node: u64, trace: &'static str) -> bool {
        self.traces.lock().contains(&(NodeId(node), Bytes::from_static(trace.as_bytes())))
    }

    /// Cancels the next `count` calls of a kind midway, by dropping the handler's future.
    pub fn cancel_calls(&self, kind: MessageKind, count: u32) {
        self.to_cancel.lock().insert(kind as u8, count);
    }

    /// Flips a bit in the last byte of the next `count` messages of a kind.
    pub fn damage(&self, kind: MessageKind, count: u32) {
        *self.damaged.lock() = Some((kind, count));
    }

    /// The responses to competing snapshots that were started while a finish call was cancelled.
    pub fn competing_begins(&self) -> Vec<Result<Bytes, String>> {
        self.competing_begins.lock().clone()
    }

    fn should_cancel(&self, kind: MessageKind) -> bool {
        let mut to_cancel = self.to_cancel.lock();
        let count = to_cancel.get_mut(&(kind as u8)).filter(|count| **count > 0);
        count.map(|count| *count -= 1).is_some()
    }

    fn may_damage(&self, kind: MessageKind, payload: Bytes) -> Bytes {
        match &mut *self.damaged.lock() {
            Some((damaged, count)) if *damaged == kind && *count > 0 => {
                *count -= 1;
                let mut bytes = payload.to_vec();
                *bytes.last_mut().unwrap() ^= 1;
                bytes.into()
            }
            Some(_) | None => payload,
        }
    }
}

/// A node's receiving end on the network.
struct Endpoint {
    net: Arc<FaultyNetwork>,
    group: Arc<Group>,
    peers: Arc<Peers>,
}

impl Receiver for Endpoint {
    fn receive(self: Arc<Self>, envelope: Bytes) -> BoxFuture<'static, Option<Bytes>> {
        Box::pin(async move { self.handle_envelope(&envelope).await })
    }
}

impl Endpoint {
    async fn handle_envelope(&self, envelope: &Bytes) -> Option<Bytes> {
        let Endpoint { net, group, peers } = self;
        let received = match peers.receive(envelope) {
            Ok(received) => received,
            Err(refusal) => return Some(refusal),
        };
        if received.kind == MessageKind::TermCheck {
            let checks = decode_term_checks(received.envelope.payload.clone()).unwrap();
            let confirmations: Vec<bool> = checks.iter().map(|check| group.confirms_term(check.term)).collect();
            return Some(peers.reply(&received, encode_confirmations(&confirmations)));
        }
        if received.kind == MessageKind::Append {
            net.traces.lock().insert((received.envelope.to, received.envelope.trace.clone()));
        }
        let incoming = Incoming {
            from: received.envelope.from,
            from_replica: received.envelope.from_replica,
            kind: received.kind,
            payload: net.may_damage(received.kind, received.envelope.payload.clone()),
        };
        if received.kind == MessageKind::SnapshotBegin {
            *net.last_begin.lock() = incoming.payload.clone();
        }
        if net.should_cancel(received.kind) {
            start_and_cancel(net, group, incoming);
            return None;
        }
        Some(match group.handle(incoming).await {
            Ok(payload) => peers.reply(&received, payload),
            Err(why) => peers.refuse(&received, kvorum_consensus::net::envelope::Refusal::Replica, why.to_string()),
        })
    }
}

/// Polls the handler once and drops it. During an install, also starts a competing snapshot.
fn start_and_cancel(net: &FaultyNetwork, group: &Group, incoming: Incoming) {
    let from = incoming.from;
    let from_replica = incoming.from_replica;
    let kind = incoming.kind;
    let is_done = group.handle(incoming).now_or_never().is_some();
    if kind == MessageKind::SnapshotFinish && !is_done {
        let mut newer = net.last_begin.lock().to_vec();
        // The last byte of the session id, which follows the format byte.
        newer[8] ^= 1;
        let begin = Incoming { from, from_replica, kind: MessageKind::SnapshotBegin, payload: newer.into() };
        net.competing_begins
            .lock()
            .extend(group.handle(begin).now_or_never().map(|result| result.map_err(|error| error.to_string())));
    }
}

/// A running node.
pub struct RunningNode {
    pub group: Arc<Group>,
    pub health: Arc<Health>,
    pub engine: Arc<MemEngine>,
    pub journal: Arc<MemJournal>,
    is_alive: Arc<AtomicBool>,
    _tasks: JoinSet<()>,
}

pub struct GroupCluster {
    pub net: Arc<FaultyNetwork>,
    pub disks: BTreeMap<u64, Machine>,
    boots: BTreeMap<u64, BootHistory>,
    pub running: BTreeMap<u64, RunningNode>,
    pub budget: SizeLimits,
    pub has_background_tasks: bool,
    /// The initial settings.
    pub settings: Settings,
    /// The nodes that do not have the default timings.
    pub timings: BTreeMap<u64, Timing>,
    started_at: Instant,
}

impl GroupCluster {
    /// Creates a cluster with no node running.
    pub fn new() -> Self {
        GroupCluster {
            net: Arc::default(),
            disks: (1..=3).map(|node| (node, Machine::default())).collect(),
            boots: BTreeMap::new(),
            running: BTreeMap::new(),
            budget: SizeLimits::default(),
            has_background_tasks: true,
            settings: Settings { feature_version: FEATURE_VERSION, ..settings() },
            timings: BTreeMap::new(),
            started_at: Instant::now(),
        }
    }

    /// Three nodes with an initialized group and a leader.
    pub async fn bootstrapped() -> Self {
        GroupCluster::bootstrapped_with(|_| ()).await
    }

    /// Like [`GroupCluster::bootstrapped`], with leader leases.
    pub async fn bootstrapped_with_leases() -> Self {
        GroupCluster::bootstrapped_with(|cluster| cluster.settings.has_leases = true).await
    }

    pub async fn bootstrapped_with(configure: impl FnOnce(&mut Self)) -> Self {
        let mut cluster = GroupCluster::new();
        configure(&mut cluster);
        cluster.start_all().await;
        cluster.bootstrap().await;
        cluster
    }

    pub async fn start_all(&mut self) {
        for node in 1..=3 {
            self.start(node).await;
        }
    }

    /// Initializes the group on node 1 and waits until every running node has applied the initial settings.
    pub async fn bootstrap(&self) {
        self.group(1).initialize().await.unwrap();
        self.leader().await;
        self.eventually("the initial settings are applied", || {
            self.running.values().all(|node| node.group.shard().state().settings.as_ref() == Some(&self.settings))
        })
        .await;
    }

    pub async fn start(&mut self, node: u64) {
        let running = self.open(node).await.unwrap();
        self.running.insert(node, running);
    }

    pub async fn open(&mut self, node: u64) -> Result<RunningNode, kvorum_consensus::node::StartError> {
        let machine = self.disks.get_mut(&node).unwrap();
        machine.starts += 1;
        let engine = machine.engine.open();
        let applied = CpShard::open(engine.clone(), SPEC)?.state().applied;
        let options = JournalOptions { resume_above: applied.batch, ..JournalOptions::small() };
        let port = Port::new(&self.net.network, node);
        let is_alive = Arc::clone(&port.is_alive);
        let (env, journal) = machine.env(engine.clone(), port, self.started_at, options);
        let env = Env { seed: 42, ..env };
        let timing = self.timings.get(&node).copied().unwrap_or_default();
        let start = StartCount(machine.starts);
        let bound = Stamp::from_ms(env.clock.now_ms());
        let hlc = Arc::new(Hlc::new(env.clock.clone(), bound, 500));
        let health = Arc::new(Health::default());
        let me = Identity { cluster: ClusterId([1; 16]), node: NodeId(node), start, boot_nonce: node * 100 + start.0 };
        let nodes: BTreeSet<NodeId> = (1..=3).map(NodeId).collect();
        let peers = Peers::new(me, &nodes, &BTreeMap::new(), &env, hlc.clone(), health.clone());
        peers.admit();
        let addresses = (1..=3).map(|node| (NodeId(node), format!("node{node}:7100"))).collect();
        let limits = SizeLimits { move_bytes_per_second: 0, ..self.budget };
        let batcher = kvorum_consensus::cp::CrossShardBatcher::new(env.idle_probe.clone(), &timing);
        let node_context = NodeContext::new(env, peers.clone(), addresses, timing, limits);
        let context = GroupContext {
            batcher,
            shared_rounds: kvorum_consensus::cp::SharedRounds::start(&node_context),
            node: node_context,
            config: shard_config(SPEC.shard, &INITIAL_MEMBERS, self.settings.clone()),
        };
        let group = Group::open(context).await?;
        let last_synced = journal.status().last_synced;
        let boots = self.boots.remove(&node).unwrap_or_default();
        let boots = boots.begin(start, me.boot_nonce, BatchNumber(last_synced.0 - 1));
        self.net.introduce(me, last_synced, &boots.past);
        self.boots.insert(node, boots);
        self.net.peer_layers.lock().insert(NodeId(node), peers.clone());
        let endpoint = Endpoint { net: self.net.clone(), group: group.clone(), peers };
        self.net.network.connect(NodeId(node), Arc::new(endpoint));
        let mut tasks = JoinSet::new();
        if self.has_background_tasks {
            let group = group.clone();
            tasks.spawn(async move {
                for round in 0..u64::MAX {
                    tokio::time::sleep(Duration::from_millis(250)).await;
                    group.expire_due().await;
                    if round % 4 == 3 {
                        group.run_retention().await;
                    }
                }
            });
        }
        Ok(RunningNode { group, health, engine, journal, is_alive, _tasks: tasks })
    }

    /// Kills the node and cuts its power, losing everything unsynced.
    pub async fn crash(&mut self, node: u64) {
        self.net.peer_layers.lock().remove(&NodeId(node));
        self.net.network.disconnect(NodeId(node));
        let running = self.running.remove(&node).unwrap();
        running.is_alive.store(false, Ordering::Relaxed);
        self.disks[&node].lose_power();
        drop(running);
        // Let its tasks observe the shutdown.
        tokio::task::yield_now().await;
    }

    pub fn group(&self, node: u64) -> Arc<Group> {
        self.running[&node].group.clone()
    }

    /// Waits until a running node leads.
    pub async fn leader(&self) -> u64 {
        self.eventually("a leader is elected", || self.leader_now().is_some()).await;
        self.leader_now().unwrap()
    }

    /// The leader with the highest term.
    pub fn leader_now(&self) -> Option<u64> {
        let leading = self.running.iter().filter(|(_, node)| node.group.status().role == Role::Leader);
        leading.max_by_key(|(_, node)| node.group.status().term).map(|(node, _)| *node)
    }

    pub fn follower_of(&self, leader: u64) -> u64 {
        *self.running.keys().find(|node| **node != leader).unwrap()
    }

    /// Waits for a condition; time is paused, so this costs nothing.
    pub async fn eventually(&self, what: &str, mut holds: impl FnMut() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !holds() {
            if Instant::now() > deadline {
                let statuses = self.running.iter().map(|(node, running)| (node, running.group.status()));
                panic!("not within a minute: {what}\n{:#?}", statuses.collect::<Vec<_>>());
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Waits until all running nodes have the same applied position and hash.
    pub async fn converged(&self) {
        self.eventually("all replicas are equal", || {
            let states: Vec<_> = self.running.values().map(|node| node.group.shard().state()).collect();
            states.iter().all(|state| {
                state.applied.position == states[0].applied.position && state.rolling_hash == states[0].rolling_hash
            })
        })
        .await;
    }

    pub async fn put(&self, node: u64, key: &str, value: &str) -> Result<WriteResult, WriteError> {
        self.group(node).write(put(key, value), context(5_000)).await
    }

    pub async fn get(&self, node: u64, key: &str, level: ReadLevel) -> Result<ReadResult, ReadError> {
        self.group(node).get(Bytes::copy_from_slice(key.as_bytes()), level, context(5_000)).await
    }

    /// Reads a key linearizably at the leader, with retries.
    pub async fn value(&self, key: &str) -> Option<String> {
        for _ in 0..100 {
            let leader = self.leader().await;
            if let Ok(result) = self.get(leader, key, ReadLevel::Linearizable).await {
                return text_of(result);
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        panic!("no linearizable read succeeds");
    }
}

pub fn put(key: &str, value: &str) -> WriteCommand {
    crate::support::put(key, value, None)
}

pub fn followers_of(leader: u64) -> [u64; 2] {
    [1 + leader % 3, 1 + (leader + 1) % 3]
}
