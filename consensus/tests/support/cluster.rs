//! A cluster of whole nodes on simulated machines and an in-memory network.

use super::{
    Machine, Port, SHARD, TestNetwork, WAIT_TIMEOUT, boot_nonce, context, keyspace_of, map_of, node_row, put, settings,
    shard_config, text_of, wait_until,
};
use bytes::Bytes;
use kvorum_api::{ClusterId, KeyspaceId, NodeId, ReadError, ReadLevel, ReplicaId, ShardId, StartCount, WriteError};
use kvorum_consensus::{
    Env, Node, NodeConfig, Replicator as _, WriteResult,
    metadata::{BootstrapConfig, ClusterMap, ShardStage},
    node::{SizeLimits, StartError, Timing},
    replicas::CpReplica,
    replicator::{ReplicaStatus, Role},
};
use kvorum_storage::{
    command::Settings,
    cp_shard::suite::FaultyEngine,
    engine::{ColumnFamily, Direction, Engine as _, KeyRange},
    journal::{Journal as _, JournalOptions, MemJournal},
    keys::keyspace_range,
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

pub const CLUSTER: ClusterId = ClusterId(*b"the test cluster");

/// Where the nodes learn which shards they hold.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Setup {
    /// Three nodes whose configuration lists `SHARD`.
    Static,
    /// Three nodes with this many shards in `TestCluster::map`. The fixture stands in for the metadata group.
    Shards(u64),
    /// This many initial members of a real metadata group.
    Metadata(u64),
}

pub struct TestCluster {
    pub network: Arc<TestNetwork>,
    pub machines: BTreeMap<u64, Machine>,
    pub nodes: BTreeMap<u64, Arc<Node>>,
    /// Nodes that still run but that the others have declared lost.
    pub detached: BTreeMap<u64, Arc<Node>>,
    /// The journals, engines and boot nonces of the latest boots.
    pub journals: BTreeMap<u64, Arc<MemJournal>>,
    pub engines: BTreeMap<u64, Arc<FaultyEngine>>,
    pub nonces: BTreeMap<u64, u64>,
    /// With `Setup::Shards`, the map that the test edits.
    pub map: Arc<Mutex<ClusterMap>>,
    /// With `Setup::Metadata`, each node's persisted map.
    pub saved_maps: BTreeMap<u64, ClusterMap>,
    /// These three apply to nodes started from now on.
    pub bootstrap: BootstrapConfig,
    pub timing: Timing,
    pub limits: SizeLimits,
    setup: Setup,
    started_at: Instant,
}

impl TestCluster {
    /// A cluster with no node started.
    pub fn new(setup: Setup) -> Self {
        let mut node_count = 3;
        let mut map = ClusterMap::default();
        let mut bootstrap = BootstrapConfig::default();
        match setup {
            Setup::Static => {}
            Setup::Shards(shards) => map = map_of(shards),
            Setup::Metadata(members) => {
                (node_count, bootstrap.nodes) = (members, (1..=members).map(node_row).collect())
            }
        }
        TestCluster {
            network: Arc::default(),
            machines: (1..=node_count).map(|id| (id, Machine::default())).collect(),
            nodes: BTreeMap::new(),
            detached: BTreeMap::new(),
            journals: BTreeMap::new(),
            engines: BTreeMap::new(),
            nonces: BTreeMap::new(),
            map: Arc::new(Mutex::new(map)),
            saved_maps: BTreeMap::new(),
            bootstrap,
            timing: Timing::default(),
            limits: SizeLimits::default(),
            setup,
            started_at: Instant::now(),
        }
    }

    pub async fn bootstrapped(setup: Setup) -> Self {
        TestCluster::bootstrapped_with(setup, |_| {}).await
    }

    /// Starts all nodes after `configure`, and waits until every group is initialized.
    pub async fn bootstrapped_with(setup: Setup, configure: impl FnOnce(&mut Self)) -> Self {
        let mut cluster = TestCluster::new(setup);
        configure(&mut cluster);
        cluster.start_all().await;
        match setup {
            Setup::Static => drop(cluster.put_anywhere(SHARD, "first", "1").await),
            Setup::Shards(_) => {
                let is_ready = || cluster.map.lock().shards.values().all(|row| row.stage == ShardStage::Ready);
                wait_until("every shard is initialized", is_ready).await;
                cluster.distribute_map().await;
            }
            Setup::Metadata(_) => cluster.wait_for_revision(2).await,
        }
        cluster
    }

    /// The configuration of the machine's latest boot, with a new nonce.
    pub fn config(&self, id: u64) -> NodeConfig {
        let node_count = self.map.lock().nodes.len().max(3) as u64;
        let mut config = NodeConfig {
            cluster: CLUSTER,
            node: NodeId(id),
            start: StartCount(self.machines[&id].starts),
            boot_nonce: boot_nonce(),
            bootstrap: self.bootstrap.clone(),
            map: None,
            nodes: (1..=node_count).map(|id| (NodeId(id), format!("node-{id}:1"))).collect(),
            shards: Vec::new(),
            timing: self.timing,
            limits: self.limits,
        };
        match self.setup {
            Setup::Static => {
                let members = [1, 2, 3].map(|id| (ReplicaId(10 + id), NodeId(id)));
                config.shards.push(shard_config(SHARD, &members, Settings { request_outcomes_max: 16, ..settings() }));
            }
            Setup::Shards(_) => {}
            Setup::Metadata(_) => (config.nodes, config.map) = (BTreeMap::new(), self.saved_maps.get(&id).cloned()),
        }
        config
    }

    /// Counts a boot of the machine, which is created if it is new, and returns that boot's configuration.
    fn next_config(&mut self, id: u64) -> NodeConfig {
        self.machines.entry(id).or_default().starts += 1;
        self.config(id)
    }

    /// Opens the machine's disk for a new process.
    pub fn env(&mut self, id: u64) -> Env {
        let machine = &self.machines[&id];
        let port = Port::new(&self.network, id);
        let engine = FaultyEngine::new(machine.engine.open(), u64::MAX);
        let (env, journal) = machine.env(engine.clone(), port, self.started_at, JournalOptions::small());
        self.journals.insert(id, journal);
        self.engines.insert(id, engine);
        env
    }

    /// Starts the nodes that are not running.
    pub async fn start_all(&mut self) {
        let stopped: Vec<u64> = self.machines.keys().copied().filter(|id| !self.nodes.contains_key(id)).collect();
        for id in stopped {
            self.start(id).await;
        }
    }

    /// Starts a node on its machine's disk.
    pub async fn start(&mut self, id: u64) -> Arc<Node> {
        if let Setup::Shards(_) = self.setup {
            let map = self.map.lock().clone();
            return self.start_from(id, &map).await;
        }
        self.start_with_bootstrap(id, self.bootstrap.clone()).await
    }

    pub async fn start_with_bootstrap(&mut self, id: u64, bootstrap: BootstrapConfig) -> Arc<Node> {
        let config = NodeConfig { bootstrap, ..self.next_config(id) };
        self.start_as(id, config).await
    }

    /// Starts a node with a custom configuration.
    pub async fn start_as(&mut self, id: u64, config: NodeConfig) -> Arc<Node> {
        self.nonces.insert(id, config.boot_nonce);
        let node = Node::new(self.env(id), config).expect("the hard state is readable");
        self.network.connect(NodeId(id), node.clone());
        node.open().await.expect("the node starts");
        self.nodes.insert(id, Arc::clone(&node));
        node
    }

    /// Starts a node with the map `known`.
    pub async fn start_from(&mut self, id: u64, known: &ClusterMap) -> Arc<Node> {
        self.try_start_from(id, known).await.expect("the node reconciles with the map");
        Arc::clone(&self.nodes[&id])
    }

    /// Starts a node with the map `known`, and returns the result of reconciling.
    pub async fn try_start_from(&mut self, id: u64, known: &ClusterMap) -> Result<(), StartError> {
        let config = self.next_config(id);
        let node = self.start_as(id, config).await;
        let map = self.map.clone();
        node.set_ready_report(Arc::new(move |shards| {
            let mut map = map.lock();
            for shard in shards {
                map.shards.get_mut(&shard).expect("a shard of the map").stage = ShardStage::Ready;
            }
            map.revision += 1;
            Box::pin(async { Ok(()) })
        }));
        node.reconcile(known).await
    }

    /// Stops a node cleanly.
    pub async fn stop(&mut self, id: u64) {
        let node = self.take_node(id);
        node.stop().await;
        self.network.disconnect(NodeId(id));
        self.machines[&id].journal.kill();
    }

    /// Crashes a node with a power loss.
    pub async fn crash(&mut self, id: u64) {
        let node = self.take_node(id);
        self.network.disconnect(NodeId(id));
        self.machines[&id].lose_power();
        node.stop().await;
    }

    /// Removes a node that is about to end. Its map stays persisted.
    fn take_node(&mut self, id: u64) -> Arc<Node> {
        let node = self.nodes.remove(&id).expect("a node that runs");
        self.saved_maps.insert(id, ClusterMap::clone(&node.map()));
        node
    }

    /// Keeps a node running, but excludes it from `nodes`.
    pub fn detach(&mut self, id: u64) {
        let node = self.nodes.remove(&id).expect("a node that runs");
        self.detached.insert(id, node);
    }

    /// Reconciles every node with the current map.
    pub async fn distribute_map(&self) {
        let map = self.map.lock().clone();
        for node in self.nodes.values() {
            node.reconcile(&map).await.expect("the node reconciles with the map");
        }
    }

    /// Changes the map and reconciles every node.
    pub async fn change(&self, change: impl FnOnce(&mut ClusterMap)) {
        {
            let mut map = self.map.lock();
            change(&mut map);
            map.revision += 1;
        }
        self.distribute_map().await;
    }

    /// Drops these shards and their keyspaces from the map, without telling the nodes.
    pub fn drop_shards(&self, dropped: &[ShardId]) {
        let mut map = self.map.lock();
        map.shards.retain(|shard, _| !dropped.contains(shard));
        map.keyspaces.retain(|keyspace, _| !dropped.iter().any(|shard| keyspace_of(*shard) == *keyspace));
        map.counters.serial += 1;
        map.revision += 1;
    }

    /// Waits until every node has at least this revision.
    pub async fn wait_for_revision(&self, revision: u64) {
        wait_until("the map everywhere", || self.nodes.values().all(|node| node.map().revision >= revision)).await;
        let newest = self.nodes.values().map(|node| node.map().revision).max().unwrap_or(0);
        wait_until("one map", || self.nodes.values().all(|node| node.map().revision >= newest)).await;
        let maps: Vec<_> = self.nodes.values().map(|node| node.map()).collect();
        for map in &maps {
            if map.revision == maps[0].revision {
                assert_eq!(map, &maps[0], "two nodes at one revision hold the same map");
            }
        }
    }

    pub fn replica(&self, id: u64, shard: ShardId) -> Arc<CpReplica> {
        self.nodes[&id].replica(shard).expect("every node holds every shard")
    }

    pub fn status(&self, id: u64, shard: ShardId) -> ReplicaStatus {
        self.replica(id, shard).status()
    }

    /// The status of the shard's replica on each running node that holds one.
    fn statuses(&self, shard: ShardId) -> impl Iterator<Item = (u64, ReplicaStatus)> {
        self.nodes.iter().filter_map(move |(id, node)| Some((*id, node.replica(shard)?.status())))
    }

    /// The leader with the highest term: a stalled or partitioned one may not know yet that it was deposed.
    pub fn leader(&self, shard: ShardId) -> Option<u64> {
        let leaders = self.statuses(shard).filter(|(_, status)| status.role == Role::Leader);
        leaders.max_by_key(|(_, status)| status.term).map(|(id, _)| id)
    }

    pub async fn wait_for_leader(&self, shard: ShardId) -> u64 {
        wait_until("a leader", || self.leader(shard).is_some()).await;
        self.leader(shard).expect("just seen")
    }

    /// Whether all replicas of the group are hibernated.
    pub fn is_hibernated(&self, shard: ShardId) -> bool {
        self.statuses(shard).all(|(_, status)| status.role == Role::Closed)
    }

    /// Waits until the group is hibernated on every node. Returns its last leader.
    pub async fn wait_hibernated(&self, shard: ShardId) -> u64 {
        wait_until("the group is hibernated", || self.is_hibernated(shard)).await;
        self.last_leader(shard)
    }

    /// The last leader of a hibernated group.
    pub fn last_leader(&self, shard: ShardId) -> u64 {
        let newest = self.statuses(shard).map(|(_, status)| status).max_by_key(|status| status.term);
        newest.and_then(|status| status.leader).expect("the group had a leader").0
    }

    /// Whether all nodes have the same applied position and hash.
    pub fn is_converged(&self, shard: ShardId) -> bool {
        let mut states = self.nodes.keys().map(|id| self.status(*id, shard).state);
        let first = states.next().expect("a node runs");
        states.all(|state| state.applied.position == first.applied.position && state.rolling_hash == first.rolling_hash)
    }

    /// Writes at one node, without following redirects.
    pub async fn put(&self, id: u64, shard: ShardId, key: &str, value: &str) -> Result<WriteResult, WriteError> {
        self.replica(id, shard).write(put(key, value, None), context(5_000)).await
    }

    /// Tries every node until one accepts the write, for at most `WAIT_TIMEOUT`.
    pub async fn put_anywhere(&self, shard: ShardId, key: &str, value: &str) -> WriteResult {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let mut last = String::new();
        while Instant::now() < deadline {
            for id in self.nodes.keys() {
                match self.put(*id, shard, key, value).await {
                    Ok(written) => return written,
                    Err(error) => last = error.to_string(),
                }
            }
            sleep(Duration::from_millis(20)).await;
        }
        let statuses: Vec<_> = self.nodes.keys().map(|id| self.status(*id, shard)).collect();
        panic!("no node accepted the write: {last}\n{statuses:#?}");
    }

    /// Reads at one node, without following redirects.
    pub async fn get(&self, id: u64, shard: ShardId, key: &str, level: ReadLevel) -> Result<Option<String>, ReadError> {
        let result = self.replica(id, shard).get(Bytes::copy_from_slice(key.as_bytes()), level, context(5_000)).await?;
        Ok(text_of(result))
    }

    /// What a node still stores of a shard that is alone in its keyspace.
    pub fn leftovers(&self, id: u64, shard: ShardId) -> Vec<String> {
        let mut items = Vec::new();
        if self.journals[&id].groups().contains(&shard.into()) {
            items.push("its journal".to_owned());
        }
        let keyspace = keyspace_of(shard).0.to_be_bytes();
        let number = shard.0.to_be_bytes();
        let view = self.engines[&id].view();
        for column in ColumnFamily::ALL {
            let mut rows = view.cursor(column, KeyRange::all(), Direction::Forward);
            while let Some((key, _)) = rows.next().expect("the in-memory engine does not fail") {
                let is_own = match column {
                    ColumnFamily::Data | ColumnFamily::History | ColumnFamily::Locks => key.starts_with(&keyspace),
                    ColumnFamily::Changes => key.starts_with(&number),
                    ColumnFamily::Meta => key[1..].starts_with(&number),
                };
                if is_own {
                    items.push(format!("{key:?} in {column:?}"));
                }
            }
        }
        let stages = self.engines[&id].stages().expect("the in-memory engine does not fail");
        items.extend(stages.iter().filter(|stage| *stage >> 24 == shard.0).map(|stage| format!("stage {stage}")));
        items
    }

    /// Counts a keyspace's rows on a machine's disk.
    pub fn rows_on_disk(&self, id: u64, keyspace: KeyspaceId) -> usize {
        let engine = self.machines[&id].engine.duplicate().open();
        let mut rows = engine.view().cursor(ColumnFamily::Data, keyspace_range(keyspace), Direction::Forward);
        std::iter::from_fn(|| rows.next().expect("in-memory read")).count()
    }
}
