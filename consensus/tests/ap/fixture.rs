//! Test fixture: three nodes that hold one AP shard.

use crate::support::{SHARD, Setup, TestCluster, WAIT_TIMEOUT, context, keyspace_of, put, text_of};
use bytes::Bytes;
use kvorum_api::{MergeRule, Mode, ReadError, ReadLevel, Receipt, SessionToken, WriteAck, WriteError};
use kvorum_consensus::{
    Replicator as _, RequestContext, WriteResult, ap::ApReplica, metadata::ShardStage, replicator::ReadResult,
};
use kvorum_storage::{Condition, Entry, Operation, WriteCommand};
use std::{
    collections::BTreeMap,
    ops::{Deref, DerefMut},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// A [`TestCluster`] whose `replica`, `put` and `get` address its AP shard.
pub struct ApCluster(TestCluster);

impl Deref for ApCluster {
    type Target = TestCluster;

    fn deref(&self) -> &TestCluster {
        &self.0
    }
}

impl DerefMut for ApCluster {
    fn deref_mut(&mut self) -> &mut TestCluster {
        &mut self.0
    }
}

pub fn delete(key: &str) -> WriteCommand {
    let key = Bytes::copy_from_slice(key.as_bytes());
    let operation = Operation::Delete { key, condition: Condition::Always, return_previous: false };
    WriteCommand { request: None, principal: None, operations: vec![operation] }
}

pub fn with_ack(ack: WriteAck) -> RequestContext {
    RequestContext { ack, ..context(5_000) }
}

/// The context of a session that has seen `receipt`.
pub fn session_after(receipt: &Receipt) -> RequestContext {
    RequestContext { session: Some(SessionToken::of(keyspace_of(SHARD), receipt)), ..context(5_000) }
}

impl ApCluster {
    pub async fn start_lww() -> Self {
        ApCluster::with_merge_rule(MergeRule::Lww).await
    }

    pub async fn with_merge_rule(rule: MergeRule) -> Self {
        let mut cluster = ApCluster::empty();
        cluster.map.lock().keyspaces.values_mut().for_each(|keyspace| keyspace.merge = rule);
        cluster.start_all().await;
        // Wait for the handshakes.
        sleep(Duration::from_secs(1)).await;
        cluster
    }

    /// A cluster with no node started.
    pub fn empty() -> Self {
        let inner = TestCluster::new(Setup::Shards(1));
        {
            let mut map = inner.map.lock();
            map.keyspaces.values_mut().for_each(|keyspace| keyspace.mode = Mode::Ap);
            map.shards.values_mut().for_each(|shard| shard.stage = ShardStage::Ready);
        }
        ApCluster(inner)
    }

    pub fn replica(&self, id: u64) -> Arc<ApReplica> {
        self.nodes[&id].replicas().ap_replica(SHARD).expect("every node holds the shard")
    }

    /// Holds back the syncs of these nodes' journals, or lets them go on.
    pub fn stall(&self, ids: &[u64], is_stalled: bool) {
        for id in ids {
            self.machines[id].journal.stall(is_stalled);
            if !is_stalled && let Some(journal) = self.journals.get(id) {
                journal.run();
            }
        }
    }

    pub async fn write(&self, id: u64, command: WriteCommand, ack: WriteAck) -> Result<WriteResult, WriteError> {
        self.replica(id).write(command, with_ack(ack)).await
    }

    pub async fn put(&self, id: u64, key: &str, value: &str, ack: WriteAck) -> Result<WriteResult, WriteError> {
        self.write(id, put(key, value, None), ack).await
    }

    pub async fn read(
        &self,
        id: u64,
        key: &str,
        level: ReadLevel,
        request_context: RequestContext,
    ) -> Result<ReadResult, ReadError> {
        self.replica(id).get(Bytes::copy_from_slice(key.as_bytes()), level, request_context).await
    }

    /// The value under a key.
    pub async fn get(&self, id: u64, key: &str, level: ReadLevel) -> Result<Option<String>, ReadError> {
        self.read(id, key, level, context(5_000)).await.map(text_of)
    }

    /// Everything that a replica holds, tombstones included.
    pub fn entries(&self, id: u64) -> BTreeMap<Bytes, Entry> {
        let replica = self.replica(id);
        let all = replica.shard().versions(&kvorum_api::PlacementRange::all(), usize::MAX).expect("in-memory read");
        let entry = |key: &Bytes| replica.shard().entry(key).expect("in-memory read").expect("it was just there");
        all.into_iter().map(|(key, _)| (key.clone(), entry(&key))).collect()
    }

    /// Whether all running replicas have the same entries and version vector.
    pub fn is_converged(&self) -> bool {
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        let entries = self.entries(ids[0]);
        let vector = self.replica(ids[0]).shard().vector();
        ids.iter().all(|id| self.entries(*id) == entries && self.replica(*id).shard().vector() == vector)
    }

    pub async fn wait_converged(&self) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !self.is_converged() {
            if Instant::now() >= deadline {
                let states = self.nodes.keys().map(|id| (id, self.replica(*id).shard().state(), self.entries(*id)));
                panic!("the replicas did not converge: {:#?}", states.collect::<Vec<_>>());
            }
            sleep(Duration::from_millis(50)).await;
        }
    }
}
