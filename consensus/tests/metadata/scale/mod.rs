//! Simulations of a large cluster, for the capacity guide. `./dev scale` runs the ignored ones and shows their figures.
//!
//! `planner` runs the map's state machine and the balancer without nodes, and so reaches the largest sizes.
//! `whole_nodes` runs every node and every replica.

#![allow(clippy::print_stdout, reason = "the simulations print their measurements")]

mod planner;
mod whole_nodes;

use super::commands::create;
use crate::support::node_row;
use kvorum_api::NodeId;
use kvorum_consensus::{
    metadata::{ClusterMap, MetadataCommand, NodeRow, NodeState, scheduler::BalanceConfig},
    node::SizeLimits,
};
use std::{collections::BTreeSet, time::Duration};

const ZONES: u64 = 3;

const SHARDS_PER_KEYSPACE: u64 = 1_000;

/// The size that the ordinary tests run.
const SMALL: Size = Size { nodes: 7, shards: 49 };

/// A cluster in three zones, with three replicas of each CP shard.
#[derive(Clone, Copy, Debug)]
struct Size {
    nodes: u64,
    shards: u64,
}

impl Size {
    /// This size, unless the environment gives another.
    fn or_from_environment(self) -> Size {
        let number = |name: &str, default: u64| match std::env::var(name) {
            Ok(text) => text.parse().unwrap_or_else(|_| panic!("{name} is {text:?}: give a number")),
            Err(_) => default,
        };
        let nodes = number("KVORUM_TEST_NODES", self.nodes);
        let shards = number("KVORUM_TEST_SHARDS", self.shards);
        assert!(nodes >= 2 * ZONES && shards >= nodes, "give at least six nodes, and a shard for each");
        Size { nodes, shards }
    }

    fn node_rows(self) -> Vec<NodeRow> {
        (1..=self.nodes).map(|id| NodeRow { zone: format!("zone-{}", id % ZONES), ..node_row(id) }).collect()
    }

    fn create_commands(self) -> Vec<MetadataCommand> {
        let mut commands = Vec::new();
        for first in (0..self.shards).step_by(SHARDS_PER_KEYSPACE as usize) {
            let shards = SHARDS_PER_KEYSPACE.min(self.shards - first);
            commands.push(create(&format!("keyspace-{first}"), shards as u32));
        }
        commands
    }

    /// The node that fails. It holds no metadata replica.
    fn victim(self) -> NodeId {
        NodeId(self.nodes)
    }
}

/// The server's defaults.
fn limits() -> SizeLimits {
    SizeLimits { balance: BalanceConfig { is_enabled: true, ..BalanceConfig::default() }, ..SizeLimits::default() }
}

fn forget(node: NodeId) -> MetadataCommand {
    MetadataCommand::SetNodeState { node, state: NodeState::Forgetting }
}

fn replicas_on(map: &ClusterMap, node: NodeId) -> usize {
    map.shards.keys().filter(|shard| map.replica_on(**shard, node).is_some()).count()
}

/// Checks that `node` has left the map, and that every shard has three members without it.
fn assert_replaced(map: &ClusterMap, node: NodeId) {
    assert!(map.was_removed(node));
    for row in map.shards.values() {
        let members: BTreeSet<NodeId> = row.replicas.iter().filter(|it| it.is_member()).map(|it| it.node).collect();
        assert!(members.len() >= 3 && !members.contains(&node), "{row:?}");
    }
}

/// The CPU time of this thread, which runs the whole simulation. The kernel updates it every few milliseconds.
fn cpu_time() -> Duration {
    let statistics = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanoseconds = statistics.split_whitespace().next().and_then(|field| field.parse().ok());
    Duration::from_nanos(nanoseconds.unwrap_or(0))
}

#[test]
fn small_map_is_even_after_a_node_is_replaced() {
    planner::run(SMALL);
}

#[tokio::test(start_paused = true)]
async fn small_cluster_returns_leaders_and_replaces_a_node() {
    Box::pin(whole_nodes::run(SMALL)).await;
}

#[test]
#[ignore = "measures the balancer on a large map: ./dev scale"]
fn large_map_is_even_after_a_node_is_replaced() {
    planner::run(Size { nodes: 100, shards: 10_000 }.or_from_environment());
}

#[tokio::test(start_paused = true)]
#[ignore = "simulates many nodes for minutes: ./dev scale"]
async fn large_cluster_returns_leaders_and_replaces_a_node() {
    Box::pin(whole_nodes::run(Size { nodes: 30, shards: 1_500 }.or_from_environment())).await;
}
