//! Whole nodes with real, nearly empty replicas, in virtual time. Computing and disks take none of that time.

use super::{Size, assert_replaced, cpu_time, forget, limits, replicas_on};
use crate::{
    metadata::commands::run_command,
    support::{Setup, TestCluster, context, put},
};
use futures::future::join_all;
use kvorum_api::{NodeId, ShardId};
use kvorum_consensus::{
    Replicator as _,
    metadata::{ClusterMap, METADATA_SHARD, ShardStage},
    net::peers::MessageKind,
};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// Exceeded only if a phase never ends.
const PHASE_TIMEOUT: Duration = Duration::from_secs(1_800);

const POLL_INTERVAL: Duration = Duration::from_millis(500);

const PROGRESS_INTERVAL: Duration = Duration::from_secs(20);

/// Leaders return to a restarted node within this, and the next for each of them.
const RETURN_DELAY: Duration = Duration::from_secs(9);
const RETURN_TIME_PER_LEADER: Duration = Duration::from_millis(100);

/// How long traffic is counted.
const WINDOW_SECONDS: u64 = 2;

/// What all nodes have sent so far.
struct Traffic {
    requests: u64,
    handshakes: u64,
    /// Of requests and responses, without the transport's framing.
    bytes: u64,
}

struct Simulation {
    cluster: TestCluster,
    size: Size,
}

impl Simulation {
    fn map(&self) -> Arc<ClusterMap> {
        self.cluster.nodes[&1].map()
    }

    /// Waits until `remaining` returns 0, and writes to the `busy` shards meanwhile so that they do not hibernate.
    async fn phase(&self, what: &str, busy: &[ShardId], remaining: impl Fn() -> usize) {
        let began = Instant::now();
        let serial = self.map().counters.serial;
        let mut reported = began;
        while remaining() > 0 {
            assert!(began.elapsed() < PHASE_TIMEOUT, "{what}: {} remain after {PHASE_TIMEOUT:?}", remaining());
            if reported.elapsed() >= PROGRESS_INTERVAL {
                reported = Instant::now();
                println!("  {what}: {} remain after {:.0?} [CPU {:.0?}]", remaining(), began.elapsed(), cpu_time());
            }
            tokio::join!(sleep(POLL_INTERVAL), join_all(busy.iter().map(|shard| self.write(*shard))));
        }
        let changes = self.map().counters.serial - serial;
        println!("{what}: {:.1?}, {changes} map changes [CPU {:.0?}]", began.elapsed(), cpu_time());
    }

    /// Writes at the leader, or at every replica while there is none. A write may fail during an election.
    async fn write(&self, shard: ShardId) {
        let leader = self.cluster.leader(shard);
        let nodes = self.cluster.nodes.iter().filter(|(id, _)| leader.is_none_or(|leader| leader == **id));
        let replicas: Vec<_> = nodes.filter_map(|(_, node)| node.replica(shard)).collect();
        join_all(replicas.iter().map(|replica| replica.write(put("key", "value", None), context(400)))).await;
    }

    /// Data replicas that are not hibernated.
    fn awake(&self) -> usize {
        let active = self.cluster.nodes.values().flat_map(|node| node.replicas().active());
        active.filter(|replica| replica.shard_id() != METADATA_SHARD).count()
    }

    fn traffic(&self) -> Traffic {
        let network = &self.cluster.network;
        let mut requests = 0;
        for from in 1..=self.size.nodes {
            requests += (1..=self.size.nodes).map(|to| network.sent(from, to)).sum::<u64>();
        }
        let response_bytes: usize = network.response_bytes.lock().values().sum();
        let bytes = (*network.request_bytes.lock() + response_bytes) as u64;
        Traffic { requests, handshakes: network.departed(MessageKind::Handshake), bytes }
    }

    async fn report_traffic(&self) {
        let before = self.traffic();
        sleep(Duration::from_secs(WINDOW_SECONDS)).await;
        let after = self.traffic();
        let node_seconds = self.size.nodes * WINDOW_SECONDS;
        println!(
            "with {} replicas awake, a node sends each second: {} requests ({} handshakes), {} bytes with responses",
            self.awake(),
            (after.requests - before.requests) / node_seconds,
            (after.handshakes - before.handshakes) / node_seconds,
            (after.bytes - before.bytes) / node_seconds,
        );
    }

    async fn create_shards(&self) {
        for command in self.size.create_commands() {
            run_command(&self.cluster.nodes[&1], command).await.expect("the keyspace is created");
        }
        let ready = || self.map().shards.values().filter(|row| row.stage == ShardStage::Ready).count();
        self.phase("starting the shards", &[], || self.size.shards as usize - ready()).await;
        self.report_traffic().await;
        self.phase("hibernating", &[], || self.awake()).await;
        self.report_traffic().await;
        println!("the map, which each node writes at a change: {} bytes", self.map().encode().len());
    }

    /// Crashes a node, and starts it again once other nodes lead its shards.
    async fn restart(&mut self, victim: NodeId) {
        let map = self.map();
        let led = map.shards.values().filter(|row| row.preferred_leader == victim);
        let led: Vec<ShardId> = led.map(|row| row.shard).collect();
        assert!(!led.is_empty(), "node {victim} leads no shard");
        self.cluster.crash(victim.0).await;
        let leaderless = || led.iter().filter(|shard| self.cluster.leader(**shard).is_none()).count();
        self.phase(&format!("electing {} leaders after a crash", led.len()), &led, leaderless).await;
        Box::pin(self.cluster.start(victim.0)).await;
        let elsewhere = || led.iter().filter(|shard| self.cluster.leader(**shard) != Some(victim.0)).count();
        let restarted = Instant::now();
        self.phase("returning them after the restart", &led, elsewhere).await;
        let bound = RETURN_DELAY + RETURN_TIME_PER_LEADER * led.len() as u32;
        assert!(restarted.elapsed() < bound, "{} leaders returned in {:?}", led.len(), restarted.elapsed());
    }

    /// Crashes a node and forgets it.
    async fn replace(&mut self, victim: NodeId) {
        self.cluster.crash(victim.0).await;
        let unaware = || self.cluster.nodes.values().filter(|node| !node.liveness().is_lost(victim)).count();
        self.phase("noticing a dead node", &[], unaware).await;
        let what = format!("rebuilding its {} replicas", replicas_on(&self.map(), victim));
        run_command(&self.cluster.nodes[&1], forget(victim)).await.expect("a dead node can be forgotten");
        let remaining = || {
            let map = self.map();
            replicas_on(&map, victim) + usize::from(map.nodes.contains_key(&victim))
        };
        self.phase(&what, &[], remaining).await;
        assert_replaced(&self.map(), victim);
    }
}

/// Creates the shards, counts the traffic, restarts a node and then replaces it.
pub(super) async fn run(size: Size) {
    println!("\nwhole nodes, {size:?}");
    let starting = TestCluster::bootstrapped_with(Setup::Metadata(size.nodes), |cluster| {
        cluster.bootstrap.nodes = size.node_rows();
        cluster.limits = limits();
    });
    let mut simulation = Simulation { cluster: Box::pin(starting).await, size };
    let nodes = &simulation.cluster.nodes;
    let unknown = |id: &u64| nodes.values().any(|node| !node.liveness().is_alive(NodeId(*id)));
    simulation.phase("meeting all nodes", &[], || (1..=size.nodes).filter(unknown).count()).await;
    Box::pin(simulation.create_shards()).await;
    Box::pin(simulation.restart(size.victim())).await;
    Box::pin(simulation.replace(size.victim())).await;
}
