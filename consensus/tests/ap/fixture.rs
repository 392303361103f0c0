//! Test fixture: three nodes that hold one AP shard.

use crate::{
    replicas::fixture::{SHARD, TestCluster},
    support::{WAIT_TIMEOUT, context, put},
};
use bytes::Bytes;
use kvorum_api::{MergeRule, Mode, ReadError, ReadLevel, Receipt, SessionToken, WriteAck, WriteError};
use kvorum_consensus::{
    Replicator as _, RequestContext, WriteResult, ap::ApReplica, metadata::ShardStage, replicator::ReadResult,
};
use kvorum_storage::{Condition, Entry, Operation, WriteCommand};
use std::{collections::BTreeMap, ops::Deref, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

pub struct ApCluster(pub TestCluster);

impl Deref for ApCluster {
    type Target = TestCluster;

    fn deref(&self) -> &TestCluster {
        &self.0
    }
}

pub fn delete(key: &str) -> WriteCommand {
    let key = Bytes::copy_from_slice(key.as_bytes());
    let operation = Operation::Delete { key, condition: Condition::Always, return_previous: false };
    WriteCommand { request: None, operations: vec![operation] }
}

pub fn with_ack(ack: WriteAck) -> RequestContext {
    RequestContext { ack, ..context(5_000) }
}

/// The context of a session that has seen `receipt`.
pub fn session_after(receipt: &Receipt) -> RequestContext {
    let keyspace = crate::replicas::fixture::keyspace_of(SHARD);
    RequestContext { session: Some(SessionToken::of(keyspace, receipt)), ..context(5_000) }
}

impl ApCluster {
    pub async fn start_lww() -> Self {
        ApCluster::with_merge_rule(MergeRule::Lww).await
    }

    pub async fn with_merge_rule(rule: MergeRule) -> Self {
        let mut cluster = ApCluster::empty().await;
        cluster.map.lock().keyspaces.values_mut().for_each(|keyspace| keyspace.merge = rule);
        for id in 1..=3 {
            cluster.0.start(id).await;
        }
        // Wait for the handshakes.
        sleep(Duration::from_secs(1)).await;
        cluster
    }

    /// A cluster with no node started.
    pub async fn empty() -> Self {
        let inner = TestCluster::empty(1).await;
        {
            let mut map = inner.map.lock();
            map.keyspaces.values_mut().for_each(|keyspace| keyspace.mode = Mode::Ap);
            map.shards.values_mut().for_each(|shard| shard.stage = ShardStage::Ready);
        }
        ApCluster(inner)
    }

    /// Starts the nodes that are not running.
    pub async fn start_all(&mut self) {
        for id in 1..=3 {
            if !self.nodes.contains_key(&id) {
                self.0.start(id).await;
            }
        }
    }

    pub fn replica(&self, id: u64) -> Arc<ApReplica> {
        self.nodes[&id].replicas().ap_replica(SHARD).expect("every node holds the shard")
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
        let found = self.read(id, key, level, context(5_000)).await?;
        let value = found.entry.and_then(|entry| entry.value);
        Ok(value.map(|value| String::from_utf8(value.to_vec()).expect("test values are UTF-8")))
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
        let (entries, vector) = (self.entries(ids[0]), self.replica(ids[0]).shard().vector());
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
