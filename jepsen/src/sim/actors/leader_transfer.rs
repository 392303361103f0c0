//! Finds shard leaders and triggers leader transfers in the simulator.
//!
//! Roles are self-reported, so several replicas may claim to lead one shard.

use crate::{
    sim::{env::network::Boot, world::World},
    workload::feed::CONSUMED,
};
use kvorum_api::{NodeId, ShardId};
use kvorum_consensus::{
    replicas::CpReplica,
    replicator::{ReplicaStatus, Role},
};
use std::{sync::Arc, time::Duration};

/// Timeout of a leader transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

impl World {
    /// Transfers the leadership of the shard selected by `draw` to a node.
    pub(crate) fn transfer_leader(&mut self, draw: u64, to: NodeId) {
        let Some((_, replica, boot)) = self.leader(draw) else { return };
        self.spawn_transfer(replica, boot, Some(to));
    }

    /// Transfers every leadership of a node to the best follower.
    pub(crate) fn resign(&mut self, id: NodeId) {
        let Some((node, boot)) = self.network.node(id) else { return };
        for status in node.status().replicas.into_iter().filter(|status| status.role == Role::Leader) {
            if let Some(replica) = node.replica(status.shard) {
                self.spawn_transfer(replica, boot.clone(), None);
            }
        }
    }

    /// Transfers the leadership of every shard of the consumers' keyspace, sealed ones included, to a node.
    pub(crate) fn lead_consumed(&mut self, to: NodeId) {
        let Some(map) = self.observer.newest_map().cloned() else { return };
        let Some(keyspace) = map.keyspace(CONSUMED) else { return };
        for row in map.shards.values().filter(|row| row.keyspace == keyspace.id) {
            self.transfer_shard(row.shard, to);
        }
    }

    /// Transfers the leadership of a shard to a node.
    pub(crate) fn transfer_shard(&mut self, shard: ShardId, to: NodeId) {
        let Some((node, boot)) = self.leader_of(shard).and_then(|leader| self.network.node(leader)) else { return };
        if let Some(replica) = node.replica(shard) {
            self.spawn_transfer(replica, boot, Some(to));
        }
    }

    fn spawn_transfer(&mut self, replica: Arc<CpReplica>, boot: Boot, to: Option<NodeId>) {
        let shard = replica.shard_id();
        let trace = self.trace.clone();
        self.background.spawn(async move {
            tokio::select! {
                biased;
                () = boot.ended() => {}
                moved = replica.transfer(to, TRANSFER_TIMEOUT) => {
                    trace.event(format_args!("shard {shard} was moved: {moved:?}"));
                }
            }
        });
    }

    /// The leader replica selected by `draw`, with its node and boot.
    pub(crate) fn leader(&self, draw: u64) -> Option<(NodeId, Arc<CpReplica>, Boot)> {
        let running = || self.machines.iter().filter_map(|(id, machine)| Some((*id, machine.running.as_ref()?)));
        let leaders = running().flat_map(|(id, running)| {
            let status = running.node.status();
            let led = status.replicas.into_iter().filter(|replica| replica.role == Role::Leader);
            led.filter_map(move |replica| Some((id, running.node.replica(replica.shard)?, running.boot.clone())))
                .collect::<Vec<_>>()
        });
        let leaders: Vec<_> = leaders.collect();
        let at = (draw as usize).checked_rem(leaders.len())?;
        leaders.into_iter().nth(at)
    }

    /// The node that leads a shard.
    pub(crate) fn leader_of(&self, shard: ShardId) -> Option<NodeId> {
        let leads = |replica: &ReplicaStatus| replica.shard == shard && replica.role == Role::Leader;
        self.running().find(|(_, node)| node.status().replicas.iter().any(leads)).map(|(id, _)| id)
    }
}
