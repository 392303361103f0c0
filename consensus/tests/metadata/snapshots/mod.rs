//! Tests of snapshots and reads in the past, and their fixture: a keyspace of two shards that are split at `m`.

mod events;
mod history;
mod holds;
mod reads;

use super::commands::run_command;
use crate::support::{Setup, TestCluster, context, put, text_of, wait_until};
use kvorum_api::{KeyspaceId, ReadAt, ShardId, SnapshotId};
use kvorum_consensus::{
    metadata::{KeyspaceSpec, MetadataCommand, ShardStage},
    snapshot::{OpenRequest, SnapshotError, SnapshotInfo, Snapshots},
    txn::{Action, Request},
};
use kvorum_storage::{Operation, command::Previous};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);
const KEEP: Duration = Duration::from_secs(600);

/// Its accounts `a` and `z`, one in each shard, begin with 0, and transfers keep their sum there.
struct Bank {
    cluster: TestCluster,
    keyspace: KeyspaceId,
    low: ShardId,
    high: ShardId,
}

impl Bank {
    async fn new() -> Self {
        Bank::on(TestCluster::bootstrapped(Setup::Metadata(3)).await).await
    }

    async fn on(cluster: TestCluster) -> Self {
        let spec = KeyspaceSpec { split_at: vec!["m".into()], ..KeyspaceSpec::default() };
        let create = MetadataCommand::CreateKeyspace { name: "bank".to_owned(), spec };
        let keyspace =
            run_command(&cluster.nodes[&1], create).await.expect("a new name").keyspace.expect("it was made");
        wait_ready(&cluster, keyspace).await;
        let shards: Vec<_> = cluster.nodes[&1].map().shards_of(keyspace).iter().map(|row| row.shard).collect();
        let bank = Bank { cluster, keyspace, low: shards[0], high: shards[1] };
        bank.put("a", "0").await;
        bank.put("z", "0").await;
        bank
    }

    fn snapshots(&self, node: u64) -> &Snapshots {
        self.cluster.nodes[&node].snapshots()
    }

    fn any_node(&self) -> u64 {
        *self.cluster.nodes.keys().next().expect("a node runs")
    }

    fn follower_of(&self, leader: u64) -> u64 {
        *self.cluster.nodes.keys().find(|node| **node != leader).expect("several nodes run")
    }

    fn shard_of(&self, key: &str) -> ShardId {
        if key < "m" { self.low } else { self.high }
    }

    async fn write(&self, node: u64, operations: Vec<Operation>) {
        let actions = operations.into_iter().map(|operation| (self.keyspace, Action::Write(operation, None)));
        let request = Request { actions: actions.collect(), ..Request::default() };
        self.cluster.nodes[&node].transactions().transact(request, TIMEOUT).await.expect("it commits");
    }

    async fn put(&self, key: &str, value: &str) {
        self.write(self.any_node(), put(key, value, None).operations).await;
    }

    async fn transfer(&self, node: u64) {
        self.write(node, transfer().into()).await;
    }

    fn request(&self, owner: Option<&str>) -> OpenRequest {
        let owner = owner.map(str::to_owned);
        OpenRequest { keyspaces: vec![self.keyspace], at: ReadAt::NewSnapshot, keep: KEEP, owner }
    }

    async fn open_named(&self) -> SnapshotId {
        self.snapshots(self.any_node()).open(self.request(Some("")), TIMEOUT).await.expect("it opens").id
    }

    async fn resolve(&self, node: u64, at: ReadAt) -> Result<SnapshotId, SnapshotError> {
        self.snapshots(node).resolve(&at, &[self.keyspace], TIMEOUT).await
    }

    async fn list(&self) -> Vec<SnapshotInfo> {
        self.snapshots(self.any_node()).list(&[self.keyspace], TIMEOUT).await.expect("it is known").snapshots
    }

    /// Reads from the replica on `node`.
    async fn get(&self, node: u64, id: &SnapshotId, key: &str) -> Result<Option<String>, SnapshotError> {
        self.snapshots(node).get(id, self.shard_of(key), key.to_owned().into(), context(10_000)).await.map(text_of)
    }

    /// Both accounts, in a transaction that `node` coordinates.
    async fn balances(&self, node: u64, id: &SnapshotId) -> Result<[i64; 2], SnapshotError> {
        let actions = ["a", "z"].map(|key| (self.keyspace, Action::Get(key.into()))).into();
        let results = self.snapshots(node).transact(id, actions, TIMEOUT).await?.results.expect("gets do not fail");
        Ok([0, 1].map(|at| {
            let Previous::Found(entry) = &results[at].found else { panic!("an account is missing") };
            String::from_utf8_lossy(entry.value.as_ref().expect("a value")).parse().expect("a number")
        }))
    }

    async fn keep_history(&self, keep: Duration, bytes_max: Option<u64>) {
        let keep_ms = Some(keep.as_millis() as u64);
        let command = MetadataCommand::ConfigureHistory { name: "bank".to_owned(), keep_ms, bytes_max };
        let node = &self.cluster.nodes[&self.any_node()];
        let revision = run_command(node, command).await.expect("it is valid").revision;
        self.cluster.wait_for_revision(revision).await;
        node.snapshots().wait_for_history_settings(self.keyspace, TIMEOUT).await;
    }

    fn is_recording(&self) -> bool {
        let replicas = self.cluster.nodes.values().flat_map(|node| [node.replica(self.low), node.replica(self.high)]);
        replicas.flatten().any(|replica| replica.shard().state().history.is_some())
    }
}

fn transfer() -> [Operation; 2] {
    [("a", -1), ("z", 1)].map(|(key, delta)| Operation::Increment { key: key.into(), delta, return_previous: false })
}

async fn wait_ready(cluster: &TestCluster, keyspace: KeyspaceId) {
    wait_until("the shards are ready", || {
        cluster.nodes.values().map(|node| node.map()).all(|map| {
            let shards = map.shards_of(keyspace);
            !shards.is_empty() && shards.iter().all(|row| row.stage == ShardStage::Ready)
        })
    })
    .await;
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, SnapshotError>, words: &str) {
    let error = result.expect_err("it is refused");
    assert!(error.to_string().contains(words), "{error}");
}
