//! Test fixture: a cluster of whole nodes, with their disks and persisted maps.

use crate::support::{Machine, Port, TestNetwork, boot_nonce, wait_until};
use bytes::Bytes;
use kvorum_api::{AdminError, ClusterId, KeyspaceId, NodeId, Sharding, StartCount};
use kvorum_consensus::{
    Node, NodeConfig,
    metadata::{BootstrapConfig, ClusterMap, KeyspaceSpec, METADATA_SHARD, MetadataCommand, MetadataReply, NodeRow},
    node::{SizeLimits, Timing},
    replicator::Role,
};
use kvorum_storage::{
    ColumnFamily, Engine as _,
    engine::Direction,
    journal::{JournalOptions, MemJournal},
    keys::keyspace_range,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

pub struct TestCluster {
    pub wire: Arc<TestNetwork>,
    pub bootstrap: BootstrapConfig,
    pub nodes: BTreeMap<u64, Arc<Node>>,
    /// Nodes that still run but that the others have declared lost.
    pub detached: BTreeMap<u64, Arc<Node>>,
    machines: BTreeMap<u64, Machine>,
    /// The journals of the current boots.
    pub journals: BTreeMap<u64, Arc<MemJournal>>,
    /// Each node's persisted map.
    pub saved_maps: BTreeMap<u64, ClusterMap>,
    pub limits: SizeLimits,
    /// Applies to nodes started from now on.
    pub timing: Timing,
    began: Instant,
}

impl TestCluster {
    pub fn empty(initial_members: u64, keyspaces: Vec<(String, KeyspaceSpec)>) -> Self {
        TestCluster {
            wire: Arc::default(),
            bootstrap: BootstrapConfig { nodes: (1..=initial_members).map(row).collect(), keyspaces },
            nodes: BTreeMap::new(),
            detached: BTreeMap::new(),
            machines: BTreeMap::new(),
            journals: BTreeMap::new(),
            saved_maps: BTreeMap::new(),
            limits: SizeLimits::default(),
            timing: Timing::default(),
            began: Instant::now(),
        }
    }

    /// A cluster in which every node has the bootstrapped map.
    pub async fn bootstrapped(initial_members: u64) -> Self {
        TestCluster::bootstrapped_with(initial_members, SizeLimits::default()).await
    }

    pub async fn bootstrapped_with(initial_members: u64, limits: SizeLimits) -> Self {
        let mut cluster = TestCluster::empty(initial_members, Vec::new());
        cluster.limits = limits;
        for id in 1..=initial_members {
            cluster.start(id).await;
        }
        cluster.wait_for_revision(2).await;
        cluster
    }

    pub async fn start(&mut self, id: u64) -> Arc<Node> {
        let bootstrap = self.bootstrap.clone();
        self.start_as(id, bootstrap).await
    }

    /// Starts a node on its machine's disk, with the given bootstrap configuration.
    pub async fn start_as(&mut self, id: u64, bootstrap: BootstrapConfig) -> Arc<Node> {
        let machine = self.machines.entry(id).or_default();
        machine.starts += 1;
        let config = NodeConfig {
            cluster: ClusterId(*b"a house of study"),
            node: NodeId(id),
            start: StartCount(machine.starts),
            boot_nonce: boot_nonce(),
            bootstrap,
            map: self.saved_maps.get(&id).cloned(),
            nodes: BTreeMap::new(),
            shards: Vec::new(),
            timing: self.timing,
            limits: self.limits,
        };
        let port = Port::new(&self.wire, id);
        let (env, journal) = machine.env(machine.engine.open(), port, self.began, JournalOptions::small());
        self.journals.insert(id, journal);
        let node = Node::new(env, config).expect("the hard state is readable");
        self.wire.connect(NodeId(id), node.clone());
        node.open().await.expect("the node starts");
        self.nodes.insert(id, Arc::clone(&node));
        node
    }

    /// Cuts the machine's power; its map stays persisted.
    pub async fn crash(&mut self, id: u64) {
        let node = self.nodes.remove(&id).expect("a node that runs");
        self.saved_maps.insert(id, ClusterMap::clone(&node.map()));
        self.machines[&id].crash(node, &self.wire, id).await;
    }

    /// Shuts the node down cleanly.
    pub async fn stop(&mut self, id: u64) {
        let node = self.nodes.remove(&id).expect("a node that runs");
        self.saved_maps.insert(id, ClusterMap::clone(&node.map()));
        self.machines[&id].stop(node, &self.wire, id).await;
    }

    /// Cuts the machine's power after this many more writes.
    pub fn fail_after_writes(&self, id: u64, writes: u64) {
        self.machines[&id].journal.fail_after_operations(writes);
    }

    pub fn is_out_of_power(&self, id: u64) -> bool {
        self.machines[&id].journal.is_out_of_power()
    }

    /// Counts a keyspace's rows on a machine's disk.
    pub fn rows_on_disk(&self, id: u64, keyspace: KeyspaceId) -> usize {
        let engine = self.machines[&id].engine.duplicate().open();
        let mut rows = engine.view().cursor(ColumnFamily::Data, keyspace_range(keyspace), Direction::Forward);
        std::iter::from_fn(|| rows.next().expect("in-memory read")).count()
    }

    /// Keeps a node running, but excludes it from `nodes`.
    pub fn detach(&mut self, id: u64) {
        let node = self.nodes.remove(&id).expect("a node that runs");
        self.detached.insert(id, node);
    }

    /// Partitions these nodes from the rest.
    pub fn cut(&self, nodes: &[u64]) {
        self.wire.split(nodes);
    }

    pub fn leader(&self) -> Option<u64> {
        let leads = |node: &Node| {
            let status = node.status().replicas.into_iter().find(|replica| replica.shard == METADATA_SHARD)?;
            (status.role == Role::Leader).then_some(status.term)
        };
        let leaders = self.nodes.iter().filter_map(|(id, node)| Some((leads(node)?, *id)));
        leaders.max().map(|(_, id)| id)
    }

    pub async fn wait_for_leader(&self) -> u64 {
        wait_until("a leader", || self.leader().is_some()).await;
        self.leader().expect("just seen")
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
}

pub fn row(id: u64) -> NodeRow {
    let (client, peer) = (format!("node-{id}:7101"), format!("node-{id}:7201"));
    NodeRow::of_this_build(NodeId(id), client, peer, String::new(), 0)
}

pub fn hash(shards: u32) -> KeyspaceSpec {
    KeyspaceSpec { sharding: Some(Sharding::Hash), shards: Some(shards), ..KeyspaceSpec::default() }
}

pub fn create(name: &str, shards: u32) -> MetadataCommand {
    MetadataCommand::CreateKeyspace { name: name.to_owned(), spec: hash(shards) }
}

/// A keyspace with long split points, which makes the map large with few shards.
pub fn bulky(name: &str, points: u32) -> MetadataCommand {
    let split_at = (0..points).map(|point| Bytes::from(format!("{point:04096}"))).collect();
    let spec = KeyspaceSpec { split_at, replicas: Some(1), ..KeyspaceSpec::default() };
    MetadataCommand::CreateKeyspace { name: name.to_owned(), spec }
}

/// A keyspace with one shard and one replica.
pub fn small(name: &str) -> MetadataCommand {
    let spec = KeyspaceSpec { replicas: Some(1), ..KeyspaceSpec::default() };
    MetadataCommand::CreateKeyspace { name: name.to_owned(), spec }
}

pub fn drop_keyspace(name: &str) -> MetadataCommand {
    MetadataCommand::DropKeyspace { name: name.to_owned() }
}

pub fn join(directory: u128) -> MetadataCommand {
    let address = |port| format!("joined-{directory}:{port}");
    MetadataCommand::Join { directory, client: address(7101), peer: address(7201), zone: String::new() }
}

pub async fn run_command(node: &Node, command: MetadataCommand) -> Result<MetadataReply, AdminError> {
    node.change_metadata(command, Duration::from_secs(10)).await
}
