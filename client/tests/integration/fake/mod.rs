//! A scripted fake cluster: a few gRPC servers over the in-memory shards of one keyspace.
//!
//! It deduplicates request ids as a real shard does. A test can make a node reject, lose, apply and lose, delay or hang
//! on its next request.

#![allow(dead_code, reason = "each test binary uses its part")]

/// Implements the methods of a service whose result does not depend on the request. `async_trait` does not look into
/// macros, so the signatures are those that it would generate.
macro_rules! fixed_results {
    ($($method:ident($request:ident) -> $reply:ident = $result:expr;)*) => {$(
        fn $method<'node, 'call>(
            &'node self,
            _: tonic::Request<proto::$request>,
        ) -> futures::future::BoxFuture<'call, Result<tonic::Response<proto::$reply>, tonic::Status>>
        where
            'node: 'call,
            Self: 'call,
        {
            let result: Result<proto::$reply, tonic::Status> = $result;
            Box::pin(std::future::ready(result.map(tonic::Response::new)))
        }
    )*};
}

mod keyspaces;
mod operator;
mod recovery;
mod service;
pub mod shard;
mod wire;

use bytes::Bytes;
use kvorum_api::{
    PlacementRange, Sharding,
    proto::{
        admin_server::AdminServer, keyspaces_server::KeyspacesServer, kv_server::KvServer,
        kv_stream_server::KvStreamServer,
    },
};
use parking_lot::Mutex;
use shard::{START_MS, Shard, WireWrite};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{net::TcpListener, runtime::Runtime, time::Instant};
use tonic::{Code, transport::server::TcpIncoming};

/// The error of a method that no test needs.
fn unserved() -> tonic::Status {
    tonic::Status::unimplemented("the fake cluster does not serve this method")
}

/// What happens to the next request of a node.
#[derive(Clone, Debug)]
pub enum Fault {
    /// Not applied, and the server returns this error.
    Refuse(ScriptedError),
    /// Not applied, and the connection fails.
    Lose,
    /// Applied, and the connection fails.
    ApplyThenLose,
    /// Held for [`Fake::deliver_held`], and the connection fails.
    Hold,
    /// Never answered. Not applied.
    Hang,
    /// Never answered. Applied.
    ApplyThenHang,
    /// A scan breaks after its first message.
    BreakScan,
    /// A scan starts with this many empty messages, at this interval.
    IdleScan(usize, Duration),
    /// As [`Fault::Refuse`], after a while.
    RefuseLate(Duration, ScriptedError),
}

/// A scripted error with Kvorum's error details.
#[derive(Clone, Debug)]
pub struct ScriptedError {
    pub code: Code,
    pub reason: &'static str,
    pub message: &'static str,
    pub metadata: Vec<(&'static str, &'static str)>,
}

impl ScriptedError {
    pub fn new(code: Code, reason: &'static str, metadata: &[(&'static str, &'static str)]) -> Self {
        ScriptedError { code, reason, message: "told by the script", metadata: metadata.to_vec() }
    }
}

/// One write or read as a node saw it.
#[derive(Clone, Debug)]
pub struct SeenRequest {
    pub node: usize,
    pub method: &'static str,
    pub stamp: u64,
    pub traceparent: String,
    pub sequence: u64,
    pub lowest: u64,
    pub deadline_sent: bool,
    /// As it was in a frame.
    pub deadline_ms: u64,
    pub shard: u64,
    pub level: String,
    pub token: Bytes,
    pub ack: String,
}

pub struct FakeState {
    started: Instant,
    pub sharding: Sharding,
    pub shards: Vec<Shard>,
    /// The leader of shards that are not in `leaders`.
    pub leader: Option<usize>,
    /// Leaders by shard id.
    pub leaders: BTreeMap<u64, usize>,
    pub hints: bool,
    /// The nodes that the map lists as replicas of every shard.
    pub holders: BTreeSet<usize>,
    pub revision: u64,
    /// The id of every keyspace.
    pub keyspace: u32,
    /// The node and the number of calls of each frame received.
    pub frames: Vec<(usize, usize)>,
    /// How far these nodes' clocks are ahead, milliseconds.
    pub ahead_ms: BTreeMap<usize, u64>,
    /// These replicas have not applied anything yet.
    pub lagging: BTreeSet<usize>,
    pub addresses: Vec<String>,
    /// The default read level.
    pub read_level: &'static str,
    pub faults: BTreeMap<usize, VecDeque<Fault>>,
    pub seen: Vec<SeenRequest>,
    pub held: Vec<(u64, WireWrite)>,
    pub handshakes: usize,
    /// The number of create-keyspace requests.
    pub changes: usize,
    pub keyspaces: Vec<(&'static str, &'static str)>,
    /// The operators created so far.
    pub operators: Vec<kvorum_api::proto::OperatorDescription>,
    pub entries_per_message: usize,
    /// This many more batches are accepted; the rest are rejected permanently.
    pub refuses_batches_after: Option<usize>,
    /// Nodes that accept connections but never respond.
    pub frozen: BTreeSet<usize>,
    /// The node of each request that arrived while it was frozen.
    pub frozen_requests: Vec<usize>,
}

impl FakeState {
    pub fn now_ms(&self) -> u64 {
        START_MS + u64::try_from(self.started.elapsed().as_millis()).unwrap()
    }

    /// The clock of a node, as a stamp.
    pub fn stamp_of(&self, node: usize) -> u64 {
        (self.now_ms() + self.ahead_ms.get(&node).copied().unwrap_or(0)) << 16
    }

    /// Whether the keyspace is AP, so that any node serves it.
    pub fn is_leaderless(&self, keyspace: &str) -> bool {
        self.keyspaces.iter().any(|(name, mode)| *name == keyspace && *mode == "ap")
    }

    pub fn leader_of(&self, shard: u64) -> Option<usize> {
        self.leaders.get(&shard).copied().or(self.leader)
    }

    pub fn shard_of(&mut self, key: &Bytes) -> &mut Shard {
        let placement = self.sharding.placement_key(key);
        let now_ms = self.now_ms();
        let shard = self.shards.iter_mut().find(|shard| shard.range.contains(&placement)).unwrap();
        shard.now_ms = now_ms;
        shard
    }
}

pub struct Fake {
    pub world: Arc<Mutex<FakeState>>,
    processes: Vec<Process>,
}

/// One node's tasks, in their own runtime so that shutting it down closes the connections too.
struct Process {
    runtime: Option<Runtime>,
    alive: Weak<()>,
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Fake {
    /// Starts `nodes` servers on ephemeral ports. The first leads, and followers send leader hints.
    pub fn start(nodes: usize) -> Self {
        Self::sharded(nodes, Sharding::Range, vec![PlacementRange::all()])
    }

    /// Shards are numbered from 1 in placement order; the first node leads them all.
    pub fn sharded(nodes: usize, sharding: Sharding, ranges: Vec<PlacementRange>) -> Self {
        let mut listeners = Vec::new();
        for _ in 0..nodes {
            listeners.push(std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        }
        let addresses = listeners.iter().map(|listener| listener.local_addr().unwrap().to_string()).collect();
        let world = FakeState {
            started: Instant::now(),
            sharding,
            shards: ranges.into_iter().zip(1..).map(|(range, id)| Shard::new(id, range)).collect(),
            leader: Some(0),
            leaders: BTreeMap::new(),
            hints: true,
            holders: (0..nodes).collect(),
            revision: 1,
            keyspace: 1,
            frames: Vec::new(),
            ahead_ms: BTreeMap::new(),
            lagging: BTreeSet::new(),
            addresses,
            read_level: "linearizable",
            faults: BTreeMap::new(),
            seen: Vec::new(),
            held: Vec::new(),
            handshakes: 0,
            changes: 0,
            keyspaces: vec![("default", "cp"), ("orders", "cp")],
            operators: Vec::new(),
            entries_per_message: 2,
            refuses_batches_after: None,
            frozen: BTreeSet::new(),
            frozen_requests: Vec::new(),
        };
        let mut fake = Fake { world: Arc::new(Mutex::new(world)), processes: Vec::new() };
        for (node, listener) in listeners.into_iter().enumerate() {
            fake.serve(node, listener);
        }
        fake
    }

    fn serve(&mut self, node: usize, listener: std::net::TcpListener) {
        let alive = Arc::new(());
        let weak_alive = Arc::downgrade(&alive);
        let service = service::FakeNode { node, world: self.world.clone(), alive };
        let server = tonic::transport::Server::builder()
            .add_service(KvServer::new(service.clone()).max_decoding_message_size(64 << 20))
            .add_service(KvStreamServer::new(service.clone()).max_decoding_message_size(64 << 20))
            .add_service(KeyspacesServer::new(service.clone()))
            .add_service(AdminServer::new(service));
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        listener.set_nonblocking(true).unwrap();
        let inside = runtime.enter();
        let listener = TcpListener::from_std(listener).unwrap();
        runtime.spawn(async move { server.serve_with_incoming(TcpIncoming::from(listener)).await.unwrap() });
        drop(inside);
        self.processes.push(Process { runtime: Some(runtime), alive: weak_alive });
    }

    pub fn address(&self, node: usize) -> String {
        self.world.lock().addresses[node].clone()
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.world.lock().addresses.clone()
    }

    /// Queues a fault for the next request to `node`.
    pub fn fault(&self, node: usize, fault: Fault) {
        self.world.lock().faults.entry(node).or_default().push_back(fault);
    }

    /// Stops the node and closes its connections.
    pub fn stop(&mut self, node: usize) {
        if let Some(runtime) = self.processes[node].runtime.take() {
            runtime.shutdown_background();
        }
        while self.processes[node].alive.upgrade().is_some() {
            std::thread::yield_now();
        }
    }

    pub fn stop_all(&mut self) {
        for node in 0..self.processes.len() {
            self.stop(node);
        }
    }

    /// Delivers the held requests, and returns how many were applied.
    pub fn deliver_held(&self) -> usize {
        let mut world = self.world.lock();
        let held = std::mem::take(&mut world.held);
        let mut arrive = |(shard, frame): &(u64, WireWrite)| {
            let shard = world.shards.iter_mut().find(|known| known.id == *shard).unwrap();
            shard.write(frame).is_ok_and(|reply| reply.applied)
        };
        held.iter().filter(|copy| arrive(copy)).count()
    }

    pub fn value(&self, key: &str) -> Option<String> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let mut world = self.world.lock();
        world.shard_of(&key).entries.get(&key).map(|entry| String::from_utf8(entry.value.to_vec()).unwrap())
    }

    /// Writes that changed something.
    pub fn applied(&self) -> usize {
        self.world.lock().shards.iter().map(|shard| shard.applied).sum()
    }

    pub fn seen(&self, method: &str) -> Vec<SeenRequest> {
        self.world.lock().seen.iter().filter(|seen| seen.method == method).cloned().collect()
    }
}
