//! Test fixture: three full nodes, an in-memory network, and a cluster map that places every shard on all of them.

use crate::support::{Machine, Port, TestNetwork, WAIT_TIMEOUT, boot_nonce, put, wait_until};
use bytes::Bytes;
use kvorum_api::{
    ClusterId, KeyspaceId, Limits, MergeRule, Mode, NodeId, PlacementRange, ReadError, ReadLevel, ReplicaId, ShardId,
    Sharding, StartCount, WriteAck, WriteError,
};
use kvorum_consensus::{
    Node, NodeConfig, Replicator as _, RequestContext, WriteResult,
    metadata::{BootstrapConfig, ClusterMap, Counters, KeyspaceRow, NodeRow, ReplicaRow, ShardRow, ShardStage},
    node::{SizeLimits, StartError, Timing},
    replicas::CpReplica,
    replicator::{ReplicaStatus, Role},
};
use kvorum_storage::{
    Outcome,
    command::ChangeImages,
    cp_shard::suite::FaultyEngine,
    engine::{ColumnFamily, Direction, Engine as _, KeyRange},
    journal::{Journal as _, JournalOptions, MemJournal},
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

pub const SHARD: ShardId = ShardId(1);

pub struct TestCluster {
    pub network: Arc<TestNetwork>,
    pub machines: BTreeMap<u64, Machine>,
    pub nodes: BTreeMap<u64, Arc<Node>>,
    pub journals: BTreeMap<u64, Arc<MemJournal>>,
    pub engines: BTreeMap<u64, Arc<FaultyEngine>>,
    pub map: Arc<Mutex<ClusterMap>>,
    pub timing: Timing,
    started_at: Instant,
}

/// Every shard has its own keyspace, with the same id.
pub fn keyspace_of(shard: ShardId) -> KeyspaceId {
    KeyspaceId(shard.0 as u32)
}

/// The lowest replica id of a shard.
pub fn first_replica_of(shard: ShardId) -> ReplicaId {
    ReplicaId(shard.0 * 10 + 1)
}

/// A map with `shards` uninitialized shards on nodes 1, 2 and 3.
pub fn map_of(shards: u64) -> ClusterMap {
    let nodes = (1..=3).map(NodeId).map(|node| {
        let (client, peer) = (format!("node-{node}:1"), format!("node-{node}:2"));
        let row = NodeRow::of_this_build(node, client, peer, String::new(), 0);
        (node, row)
    });
    let keyspace = |id: KeyspaceId| KeyspaceRow {
        id,
        name: format!("town-{id}"),
        mode: Mode::Cp,
        sharding: Sharding::Range,
        replicas: 3,
        read_level: ReadLevel::Linearizable,
        write_ack: WriteAck::Quorum,
        merge: MergeRule::Lww,
        interval_ms: 0,
        limits: Limits::default(),
        images: ChangeImages::Keys,
        has_leases: false,
        options: Default::default(),
        created_ms: crate::support::BEGIN_MS,
    };
    let rows = (1..=shards).map(|shard| {
        let initial_members: Vec<_> = (0..3)
            .map(|n| (ReplicaId(first_replica_of(ShardId(shard)).0 + (shard + n) % 3), NodeId(1 + (shard + n) % 3)))
            .collect();
        let row = ShardRow {
            shard: ShardId(shard),
            keyspace: keyspace_of(ShardId(shard)),
            range: PlacementRange::all(),
            epoch: 1,
            incarnation: 0,
            replicas: ReplicaRow::members(&initial_members),
            initial_members,
            preferred_leader: NodeId(1 + shard % 3),
            stage: ShardStage::Creating,
        };
        (row.shard, row)
    });
    ClusterMap {
        revision: 1,
        nodes: nodes.collect(),
        keyspaces: (1..=shards).map(|shard| keyspace_of(ShardId(shard))).map(|id| (id, keyspace(id))).collect(),
        shards: rows.collect(),
        counters: Counters {
            serial: 1,
            next_replica: first_replica_of(ShardId(shards + 1)),
            next_shard: ShardId(shards + 1),
            next_keyspace: keyspace_of(ShardId(shards + 1)),
            ..Counters::default()
        },
        ..ClusterMap::default()
    }
}

impl TestCluster {
    pub async fn empty(shards: u64) -> Self {
        TestCluster {
            network: Arc::default(),
            machines: (1..=3).map(|id| (id, Machine::default())).collect(),
            nodes: BTreeMap::new(),
            journals: BTreeMap::new(),
            engines: BTreeMap::new(),
            map: Arc::new(Mutex::new(map_of(shards))),
            timing: Timing::default(),
            started_at: Instant::now(),
        }
    }

    /// Three running nodes with every shard initialized.
    pub async fn bootstrapped(shards: u64) -> Self {
        TestCluster::bootstrapped_with(shards, Timing::default()).await
    }

    pub async fn bootstrapped_with(shards: u64, timing: Timing) -> Self {
        let mut cluster = TestCluster::empty(shards).await;
        cluster.timing = timing;
        cluster.bootstrap().await;
        cluster
    }

    /// Starts all nodes and waits until every shard is initialized.
    pub async fn bootstrap(&mut self) {
        for id in 1..=3 {
            self.start(id).await;
        }
        wait_until("every shard is initialized", || {
            self.map.lock().shards.values().all(|row| row.stage == ShardStage::Ready)
        })
        .await;
        self.distribute_map().await;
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

    /// Starts a node with the current map.
    pub async fn start(&mut self, id: u64) -> Arc<Node> {
        let map = self.map.lock().clone();
        self.start_from(id, &map).await
    }

    /// Starts a node with the map `known`.
    pub async fn start_from(&mut self, id: u64, known: &ClusterMap) -> Arc<Node> {
        self.try_start_from(id, known).await.expect("the node reconciles with the map");
        Arc::clone(&self.nodes[&id])
    }

    /// Starts a node with the map `known`, and returns the result of reconciling.
    pub async fn try_start_from(&mut self, id: u64, known: &ClusterMap) -> Result<(), StartError> {
        let machine = self.machines.get_mut(&id).expect("a machine of this cluster");
        machine.starts += 1;
        let engine = FaultyEngine::new(machine.engine.open(), u64::MAX);
        let port = Port::new(&self.network, id);
        let (env, journal) = machine.env(engine.clone(), port, self.started_at, JournalOptions::small());
        self.journals.insert(id, journal);
        self.engines.insert(id, engine);
        let config = NodeConfig {
            cluster: ClusterId(*b"a town for tests"),
            node: NodeId(id),
            start: StartCount(machine.starts),
            boot_nonce: boot_nonce(),
            nodes: (1..=3).map(|id| (NodeId(id), format!("node-{id}:1"))).collect(),
            bootstrap: BootstrapConfig::default(),
            map: None,
            shards: Vec::new(),
            timing: self.timing,
            limits: SizeLimits::default(),
        };
        let node = Node::new(env, config).expect("the hard state is readable");
        self.network.connect(NodeId(id), node.clone());
        node.open().await.expect("the node starts");
        // The fixture stands in for the metadata group.
        let map = self.map.clone();
        node.set_ready_report(Arc::new(move |shards| {
            let mut map = map.lock();
            for shard in shards {
                map.shards.get_mut(&shard).expect("a shard of the map").stage = ShardStage::Ready;
            }
            map.revision += 1;
            Box::pin(async { Ok(()) })
        }));
        let reconciled = node.reconcile(known).await;
        self.nodes.insert(id, node);
        reconciled
    }

    /// Stops a node cleanly.
    pub async fn stop(&mut self, id: u64) {
        let node = self.nodes.remove(&id).expect("a node that runs");
        self.machines[&id].stop(node, &self.network, id).await;
    }

    /// Crashes a node with a power loss.
    pub async fn crash(&mut self, id: u64) {
        let node = self.nodes.remove(&id).expect("a node that runs");
        self.machines[&id].crash(node, &self.network, id).await;
    }

    pub fn replica(&self, id: u64, shard: ShardId) -> Arc<CpReplica> {
        self.nodes[&id].replica(shard).expect("every node holds every shard")
    }

    pub fn status(&self, id: u64, shard: ShardId) -> ReplicaStatus {
        self.replica(id, shard).status()
    }

    /// The leader with the highest term.
    pub fn leader(&self, shard: ShardId) -> Option<u64> {
        let statuses = self.nodes.keys().map(|id| (*id, self.status(*id, shard)));
        let leaders = statuses.filter(|(_, status)| status.role == Role::Leader);
        leaders.max_by_key(|(_, status)| status.term).map(|(id, _)| id)
    }

    pub async fn wait_for_leader(&self, shard: ShardId) -> u64 {
        wait_until("a leader", || self.leader(shard).is_some()).await;
        self.leader(shard).expect("just seen")
    }

    pub fn is_hibernated(&self, shard: ShardId) -> bool {
        self.nodes.keys().all(|id| self.status(*id, shard).role == Role::Closed)
    }

    pub fn is_active_somewhere(&self, shard: ShardId) -> bool {
        self.nodes.keys().any(|id| self.status(*id, shard).role != Role::Closed)
    }

    /// Waits until the group is hibernated on every node. Returns its last leader.
    pub async fn wait_hibernated(&self, shard: ShardId) -> u64 {
        wait_until("the group is hibernated", || self.is_hibernated(shard)).await;
        self.last_leader(shard)
    }

    /// The last leader of a hibernated group.
    pub fn last_leader(&self, shard: ShardId) -> u64 {
        let newest = self.nodes.keys().map(|id| self.status(*id, shard)).max_by_key(|status| status.term);
        newest.and_then(|status| status.leader).expect("the group had a leader").0
    }

    /// Writes at one node, without following redirects.
    pub async fn put(&self, id: u64, shard: ShardId, key: &str, value: &str) -> Result<WriteResult, WriteError> {
        self.replica(id, shard).write(put(key, value, None), context()).await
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
        let result = self.replica(id, shard).get(Bytes::copy_from_slice(key.as_bytes()), level, context()).await?;
        let value = result.entry.and_then(|entry| entry.value);
        Ok(value.map(|value| String::from_utf8(value.to_vec()).expect("tests write UTF-8")))
    }

    /// What a node still stores of a shard that is alone in its keyspace.
    pub fn leftovers(&self, id: u64, shard: ShardId) -> Vec<String> {
        let mut items = Vec::new();
        if self.journals[&id].groups().contains(&shard.into()) {
            items.push("its journal".to_owned());
        }
        let (keyspace, number) = (keyspace_of(shard).0.to_be_bytes(), shard.0.to_be_bytes());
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

    /// Whether all nodes have the same applied position and hash.
    pub fn is_converged(&self, shard: ShardId) -> bool {
        let mut states = self.nodes.keys().map(|id| self.status(*id, shard).state);
        let first = states.next().expect("a node runs");
        states.all(|state| state.applied.position == first.applied.position && state.rolling_hash == first.rolling_hash)
    }
}

pub fn is_written(written: &WriteResult) -> bool {
    matches!(written.outcome, Outcome::Written { .. })
}

pub fn context() -> RequestContext {
    crate::support::context(5_000)
}
