//! Checks each acknowledgement of an AP write against the replicas at that moment: that it counted only replicas of its
//! own epoch whose journals have synced it, and for `local_quorum` those of the coordinator's zone.

use super::ap_handoff::holds;
use crate::sim::{actors::cp_client::WorkloadContext, env::network::Boot};
use bytes::Bytes;
use kvorum_api::{NodeId, Receipt, ShardId, Version, WriteAck};
use kvorum_consensus::ap::ApReplica;
use std::{collections::BTreeMap, sync::Arc};

/// The epoch that each running replica knew when a write began.
pub struct Epochs(BTreeMap<NodeId, (u64, Boot)>);

impl Epochs {
    /// As of now.
    pub fn of(workload: &WorkloadContext, shard: ShardId) -> Self {
        let known = |id| {
            let (node, boot) = workload.network.node(id)?;
            Some((id, (node.replicas().ap_replica(shard)?.config().settings.epoch, boot)))
        };
        Epochs(workload.nodes().into_iter().filter_map(known).collect())
    }

    /// Why an acknowledgement that was given just now cannot be true.
    pub fn violation(
        &self,
        workload: &WorkloadContext,
        ack: WriteAck,
        written: (&Bytes, Version),
        receipt: &Receipt,
    ) -> Option<String> {
        let replica_on = |id| workload.network.node(id)?.0.replicas().ap_replica(receipt.shard);
        let config = replica_on(receipt.node)?.config();
        // A replica that moved on, or whose node was given up, cannot be judged any more.
        if config.settings.epoch != receipt.epoch || ack == WriteAck::One {
            return None;
        }
        let is_asked = |node: &NodeId| {
            ack != WriteAck::LocalQuorum || workload.scenario.zone(*node) == workload.scenario.zone(receipt.node)
        };
        let request: Vec<NodeId> =
            config.replicas.iter().filter(|row| row.is_member()).map(|row| row.node).filter(is_asked).collect();
        let may_count = |node: &&NodeId| {
            let Some((epoch, _)) = self.0.get(node).filter(|(_, boot)| boot.is_running()) else { return true };
            // A write that is acknowledged from memory need not be in the rows yet.
            let has_it = |replica: Arc<ApReplica>| {
                workload.scenario.has_ap_interval()
                    || holds(&replica, written.0, written.1) && has_synced_its_rows(workload, **node, &replica)
            };
            *epoch <= receipt.epoch && replica_on(**node).is_none_or(has_it)
        };
        let counted = request.iter().filter(may_count).count();
        (counted < ack.needs(request.len())).then(|| {
            format!("a write at {ack} was acknowledged in epoch {} by {counted} of nodes {request:?}", receipt.epoch)
        })
    }
}

/// Whether the node's journal has synced every record that is merged into the replica's rows.
fn has_synced_its_rows(workload: &WorkloadContext, node: NodeId, replica: &ApReplica) -> bool {
    let journal = workload.network.journal(node);
    journal.is_none_or(|journal| journal.unsynced_term(replica.shard_id().into(), replica.shard().merged()).is_none())
}
