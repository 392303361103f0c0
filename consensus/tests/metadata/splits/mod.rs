//! Tests of shard splits on whole nodes, and their fixture: one keyspace with the keys `a` to `z`.

mod crashes;
mod handover;
mod late_nodes;
mod recovery;
mod sealing;
mod transactions;

use super::commands::run_command;
use crate::support::{Setup, TestCluster, WAIT_TIMEOUT, context, put, text_of, wait_until};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, NodeId, OperatorId, ReadLevel, ShardId};
use kvorum_consensus::{
    Node, Replicator as _,
    metadata::{
        ClusterMap, KeyspaceSpec, MetadataCommand, OperatorSpec, OperatorState, Origin, ShardStage, SplitMode,
        SplitRequest,
    },
    replicas::CpReplica,
};
use kvorum_storage::{
    cp_shard::claims::claims,
    engine::{ColumnFamily, Direction, Engine as _},
    keys::keyspace_range,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

pub const NAME: &str = "orders";

/// Keys and their values.
type Rows = BTreeMap<String, String>;

/// Each letter, with the value `value`.
fn letters(value: &str) -> Rows {
    ('a'..='z').map(|letter| (letter.to_string(), value.to_owned())).collect()
}

/// `nodes` nodes, and one shard on the first three in which each letter has the value `old`.
pub async fn cluster_with_rows(nodes: u64) -> (TestCluster, ShardId) {
    let mut cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    let shard = create_with_rows(&cluster, KeyspaceSpec::default()).await;
    for directory in 4..=nodes {
        cluster.add_node(directory.into()).await;
    }
    (cluster, shard)
}

/// Creates the keyspace, which may split, and gives each letter the value `old`.
pub async fn create_with_rows(cluster: &TestCluster, mut spec: KeyspaceSpec) -> ShardId {
    spec.options.layout.split = Some(SplitMode::Manual);
    let command = MetadataCommand::CreateKeyspace { name: NAME.to_owned(), spec };
    let made = run_command(&cluster.nodes[&1], command).await.expect("a new name");
    cluster.wait_for_revision(made.revision).await;
    let shard = newest_map(cluster).shards_of(keyspace(cluster))[0].shard;
    wait_for_stage(cluster, &[shard], ShardStage::Ready).await;
    write_all(cluster, &letters("old")).await;
    shard
}

pub fn newest_map(cluster: &TestCluster) -> Arc<ClusterMap> {
    cluster.nodes.values().map(|node| node.map()).max_by_key(|map| map.revision).expect("a node runs")
}

/// A node that has the newest map.
pub fn current_node(cluster: &TestCluster) -> &Arc<Node> {
    cluster.nodes.values().max_by_key(|node| node.map().revision).expect("a node runs")
}

fn keyspace(cluster: &TestCluster) -> KeyspaceId {
    newest_map(cluster).keyspace(NAME).expect("the fixture created it").id
}

async fn wait_for_stage(cluster: &TestCluster, shards: &[ShardId], stage: ShardStage) {
    let has_stage = |map: &ClusterMap, shard| map.shards.get(shard).is_some_and(|row| row.stage == stage);
    wait_until(&format!("{shards:?} are {stage:?}"), || shards.iter().all(|it| has_stage(&newest_map(cluster), it)))
        .await;
}

fn request(shard: ShardId, key: &str) -> SplitRequest {
    let at = Some(Bytes::copy_from_slice(key.as_bytes()));
    SplitRequest { shard, at, origin: Origin::User, cause: "a test asks for it".to_owned() }
}

/// Plans a split before `key`, and returns its operator and the children.
pub async fn begin_split(cluster: &TestCluster, shard: ShardId, key: &str) -> (OperatorId, [ShardId; 2]) {
    let node = current_node(cluster);
    let planned =
        node.metadata().split_shard(request(shard, key), Duration::from_secs(10)).await.expect("it can split");
    (planned.operator.expect("a split has one"), node.map().shards[&shard].children.expect("they are planned"))
}

/// Splits a shard before `key`, and waits until both children are ready.
pub async fn split(cluster: &TestCluster, shard: ShardId, key: &str) -> [ShardId; 2] {
    let (_, children) = begin_split(cluster, shard, key).await;
    wait_for_stage(cluster, &children, ShardStage::Ready).await;
    children
}

pub async fn move_replica(cluster: &TestCluster, shard: ShardId, from: u64, to: u64) {
    let spec = OperatorSpec::Move { from: NodeId(from), to: NodeId(to) };
    let command = MetadataCommand::Operate { shard, spec, origin: Origin::User, cause: "a test".to_owned() };
    let planned = run_command(current_node(cluster), command).await.expect("it can move");
    cluster.wait_for_operator(planned.operator.expect("a move has one"), OperatorState::Done).await;
}

/// The local replica to which a node routes a key.
pub fn route(node: &Node, key: &str) -> Option<Arc<CpReplica>> {
    let map = node.metadata().routing_map();
    node.replica(map.shard_of(map.keyspace(NAME)?.id, &Bytes::copy_from_slice(key.as_bytes()))?.shard)
}

/// Tries every node until one accepts the write.
pub async fn write(cluster: &TestCluster, key: &str, value: &str) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut errors = Vec::new();
    while Instant::now() < deadline {
        errors.clear();
        for replica in cluster.nodes.values().filter_map(|node| route(node, key)) {
            match replica.write(put(key, value, None), context(500)).await {
                Ok(_) => return,
                Err(error) => errors.push(error.to_string()),
            }
        }
        sleep(Duration::from_millis(10)).await;
    }
    panic!("no node accepted {key}: {errors:?}");
}

async fn write_all(cluster: &TestCluster, rows: &Rows) {
    for (key, value) in rows {
        write(cluster, key, value).await;
    }
}

/// Tries every node until one serves a linearizable read.
pub async fn read(cluster: &TestCluster, key: &str) -> Option<String> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut errors = Vec::new();
    while Instant::now() < deadline {
        errors.clear();
        for replica in cluster.nodes.values().filter_map(|node| route(node, key)) {
            match replica.get(key.to_owned().into(), ReadLevel::Linearizable, context(500)).await {
                Ok(found) => return text_of(found),
                Err(error) => errors.push(error.to_string()),
            }
        }
        sleep(Duration::from_millis(10)).await;
    }
    panic!("no node served {key}: {errors:?}");
}

/// The rows of a keyspace in a node's engine, whichever shard they belong to.
fn stored_rows(cluster: &TestCluster, id: u64, keyspace: KeyspaceId) -> usize {
    let mut rows = cluster.engines[&id].view().cursor(ColumnFamily::Data, keyspace_range(keyspace), Direction::Forward);
    std::iter::from_fn(|| rows.next().expect("an in-memory read")).count()
}

/// The shards that claim rows of a keyspace in a node's engine.
fn claimants(cluster: &TestCluster, id: u64, keyspace: KeyspaceId) -> Vec<ShardId> {
    let all = claims(&*cluster.engines[&id]).expect("an in-memory read");
    all.into_iter().filter(|claim| claim.keyspace == Some(keyspace)).map(|claim| claim.shard).collect()
}

/// Whether a node has exactly the serving shards that the map gives it, with exactly their part of `rows`.
fn holds_its_part(cluster: &TestCluster, id: u64, rows: &Rows) -> bool {
    let map = newest_map(cluster);
    let keyspace = keyspace(cluster);
    let mut shards = Vec::new();
    let mut count = 0;
    for row in map.shards_of(keyspace).into_iter().filter(|row| map.replica_on(row.shard, NodeId(id)).is_some()) {
        let Some(replica) = cluster.nodes[&id].replica(row.shard) else { return false };
        for (key, value) in rows.iter().filter(|(key, _)| row.range.contains(key.as_bytes())) {
            let found = replica.shard().get(key.as_bytes()).ok().and_then(|found| found.entry?.value);
            if found.as_deref() != Some(value.as_bytes()) {
                return false;
            }
            count += 1;
        }
        shards.push(row.shard);
    }
    shards.sort();
    claimants(cluster, id, keyspace) == shards && stored_rows(cluster, id, keyspace) == count
}

/// Checks that reads find `rows`, and that every running node ends up with its part of them and nothing else.
async fn check_rows(cluster: &TestCluster, rows: &Rows) {
    for (key, value) in rows {
        assert_eq!(read(cluster, key).await.as_ref(), Some(value), "key {key}");
    }
    for id in cluster.nodes.keys() {
        wait_until(&format!("node {id} holds its part"), || holds_its_part(cluster, *id, rows)).await;
    }
}

fn is_sealed(node: &Node, shard: ShardId) -> bool {
    node.replica(shard).is_some_and(|replica| replica.shard().sealed().is_some())
}
