//! Simulated administrator: moves replicas and leaders, cancels operators, drains and recommissions nodes.
//!
//! **Invariant.** Operator ids are unique. A refused command is not a violation: many of the random commands are
//! invalid.

use super::cp_client::WorkloadContext;
use crate::sim::env::{network::Boot, rng::SimRng};
use kvorum_api::{AdminError, NodeId, OperatorId, ShardId};
use kvorum_consensus::{
    Node,
    metadata::{ClusterMap, METADATA_SHARD, MetadataCommand, MetadataReply, NodeState, OperatorSpec, Origin},
};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// Timeout of one metadata command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(3);

/// Share of replica operations that target the metadata shard.
const METADATA_PER_MILLE: u32 = 200;

/// Issues random admin commands.
pub struct AdminActor {
    ctx: WorkloadContext,
    rng: SimRng,
    operator_ids: BTreeSet<OperatorId>,
}

impl AdminActor {
    pub fn new(seed: u64, ctx: WorkloadContext) -> Self {
        AdminActor { ctx, rng: SimRng::new(seed, "crew"), operator_ids: BTreeSet::new() }
    }

    /// Runs until the workload ends. Does nothing unless the scenario has membership changes.
    pub async fn run(mut self) {
        let Some(pace_ms) = self.ctx.scenario.membership.as_ref().map(|membership| membership.admin_interval_ms) else {
            return;
        };
        while Instant::now() < self.ctx.until {
            sleep(self.rng.millis(pace_ms / 4..pace_ms)).await;
            let nodes = self.ctx.nodes();
            let Some((node, boot)) = self.ctx.network.node(*self.rng.pick(&nodes)) else { continue };
            let Some(command) = self.next_command(&nodes, &node.map()) else { continue };
            self.submit(&node, &boot, command).await;
        }
    }

    fn next_command(&mut self, nodes: &[NodeId], map: &ClusterMap) -> Option<MetadataCommand> {
        let random_node = *self.rng.pick(nodes);
        let draw = self.rng.any() >> 32;
        let choice = self.rng.within(0..16);
        let nth = |count: usize| (draw as usize).checked_rem(count);
        let command = match choice {
            0..=9 => {
                let shard = self.shard(map)?;
                let replicas = map.replicas_of(shard);
                let holder = replicas.get(nth(replicas.len())?)?.node;
                let command = match choice {
                    0..=5 => OperatorSpec::Move { from: holder, to: self.free_node(map, shard).unwrap_or(random_node) },
                    6 => OperatorSpec::Add(self.free_node(map, shard).unwrap_or(random_node)),
                    7 => OperatorSpec::Remove(holder),
                    _ => OperatorSpec::Lead(holder),
                };
                let cause = "simulated request".to_owned();
                MetadataCommand::Operate { shard, spec: command, origin: Origin::User, cause }
            }
            10..=12 => {
                let open: Vec<OperatorId> =
                    map.operators.values().filter(|row| row.is_open()).map(|row| row.id).collect();
                MetadataCommand::CancelOperator { operator: *open.get(nth(open.len())?)? }
            }
            13 => MetadataCommand::SetNodeState { node: random_node, state: NodeState::Draining },
            _ => {
                let drained = map.nodes.values().filter(|row| row.state == NodeState::Draining);
                let drained: Vec<NodeId> = drained.map(|row| row.node).collect();
                let node = *drained.get(nth(drained.len())?)?;
                MetadataCommand::SetNodeState { node, state: NodeState::Active }
            }
        };
        Some(command)
    }

    fn shard(&mut self, map: &ClusterMap) -> Option<ShardId> {
        if self.rng.hits(METADATA_PER_MILLE) {
            return Some(METADATA_SHARD);
        }
        let shards: Vec<ShardId> = map.shards.keys().copied().collect();
        (!shards.is_empty()).then(|| *self.rng.pick(&shards))
    }

    /// A node that could hold another replica of a shard.
    fn free_node(&mut self, map: &ClusterMap, shard: ShardId) -> Option<NodeId> {
        let is_free = |node: &NodeId| map.replica_on(shard, *node).is_none();
        let active = map.nodes.values().filter(|row| row.state == NodeState::Active).map(|row| row.node);
        let free: Vec<NodeId> = active.filter(is_free).collect();
        (!free.is_empty()).then(|| *self.rng.pick(&free))
    }

    async fn submit(&mut self, node: &Arc<Node>, boot: &Boot, command: MetadataCommand) {
        let is_new = matches!(command, MetadataCommand::Operate { .. });
        self.ctx.trace.event(format_args!("the admin requests {command:?}"));
        let result: Option<Result<MetadataReply, AdminError>> = tokio::select! {
            biased;
            () = boot.ended() => None,
            result = node.change_metadata(command, COMMAND_TIMEOUT) => Some(result),
        };
        self.ctx.trace.event(format_args!("the admin gets {result:?}"));
        let Some(Ok(MetadataReply { operator, .. })) = result else { return };
        match operator {
            Some(operator) if is_new && !self.operator_ids.insert(operator) => {
                self.ctx.report_violation(format!("operator {operator} was given twice"));
            }
            None if is_new => {
                self.ctx.report_violation("an operator was created, but the reply does not name it".to_owned())
            }
            _ => {}
        }
    }
}
