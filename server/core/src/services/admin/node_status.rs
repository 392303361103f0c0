//! Node status for the admin API.

use super::operator;
use crate::{
    frontend::router::RoutingTable,
    services::{
        context::ServerContext,
        describe::{self, role_name},
    },
    text::images_name,
};
use kvorum_api::proto;
use kvorum_consensus::{
    node::PeerStatus,
    replicator::{PeerRepairStatus, RepairStatus, ReplicaStatus, Role},
};

/// Builds the full status of this node.
pub async fn node_status(context: &ServerContext) -> proto::NodeStatusReply {
    let bytes = context.frontend.node.metadata().local_shard_sizes().await;
    let status = context.frontend.node.status();
    let journal = context.journal.status();
    let table = context.frontend.router.table();
    proto::NodeStatusReply {
        cluster: context.frontend.cluster.to_string(),
        node: context.frontend.id.0,
        start_count: context.start.count(),
        build: crate::build::name(),
        uptime_ms: context.started.elapsed().as_millis() as u64,
        ready: context.unready_reasons(&status).is_empty(),
        replicas: status
            .replicas
            .iter()
            .map(|entry| proto::ReplicaStatus {
                bytes: bytes.get(&entry.shard).copied(),
                waits_for: waits_for(context, entry),
                ..replica(entry, &table)
            })
            .collect(),
        peers: status.peers.iter().map(|entry| peer(entry, &table)).collect(),
        workers: status
            .workers
            .iter()
            // Report only current failures; past ones, such as those during cluster startup, are in the log.
            .map(|worker| (worker, worker.last_failure.as_ref().filter(|_| worker.state == "failed")))
            .map(|(worker, failure)| proto::WorkerStatus {
                name: worker.name.to_owned(),
                state: worker.state.to_owned(),
                runs: worker.runs,
                last_error: failure.map_or_else(String::new, |failure| failure.why.clone()),
                last_error_ms_ago: failure.map(|failure| failure.ago.as_millis() as u64),
            })
            .collect(),
        degraded: status.degraded,
        journal: Some(proto::JournalStatus {
            segments: journal.segments,
            bytes: journal.bytes,
            last_synced_batch: journal.last_synced.0,
            syncs: journal.syncs,
            poisoned: journal.poisoned.unwrap_or_default(),
        }),
        clock_offset_ms: status.clock_offset_ms,
        map_revision: table.map.revision,
        zone: table.map.nodes.get(&context.frontend.id).map_or_else(String::new, |row| row.zone.clone()),
        state: table
            .map
            .nodes
            .get(&context.frontend.id)
            .map_or("", |row| describe::node_state_name(row.state))
            .to_owned(),
        short: describe::under_replicated(&table, &context.frontend.node),
        held_up: context.frontend.node.metadata().balancer_blocked_moves(),
    }
}

/// What the shard's operator is waiting for. Reported only by a CP leader or an AP replica.
fn waits_for(context: &ServerContext, replica: &ReplicaStatus) -> String {
    let is_authoritative = matches!(replica.role, Role::Leader | Role::Replica);
    context.frontend.node.operator_blocked_reason(replica.shard).filter(|_| is_authoritative).unwrap_or_default()
}

fn replica(replica: &ReplicaStatus, table: &RoutingTable) -> proto::ReplicaStatus {
    let state = &replica.state;
    let settings = state.settings.as_ref();
    proto::ReplicaStatus {
        keyspace: operator::keyspace_of(table, replica.shard),
        shard: replica.shard.0,
        replica: replica.replica.0,
        role: role_name(replica.role).to_owned(),
        term: replica.term,
        leader_node: replica.leader.map(|node| node.0),
        last_log_index: replica.last_log_index,
        committed_index: replica.committed_index,
        applied_index: state.applied.position.map_or(0, |position| position.index),
        flushed_index: replica.flushed_index,
        purged_index: replica.purged_index,
        rolling_hash: format!("{:032x}", state.rolling_hash),
        logged_time_ms: state.logged_time_ms,
        staleness_ms: replica.staleness.map(|staleness| staleness.as_millis() as u64),
        change_oldest_seq: state.change_oldest_seq,
        change_next_seq: state.change_next_seq,
        installing: state.is_installing,
        epoch: settings.map_or(0, |settings| settings.epoch),
        changes: settings.map_or("", |settings| images_name(settings.images)).to_owned(),
        leases: settings.is_some_and(|settings| settings.has_leases),
        behaviour: settings.map_or(0, |settings| settings.feature_version),
        bytes: None,
        waits_for: String::new(),
        reconciling: replica.repair.as_ref().map(repair_status),
    }
}

fn repair_status(repair_status: &RepairStatus) -> proto::RepairStatus {
    let other = |other: &PeerRepairStatus| proto::PeerRepairStatus {
        replica: other.replica.0,
        node: other.node.0,
        equal: other.is_in_sync,
        owed_keys: other.hinted_keys,
        doubted: other.needs_full_repair,
        compared_bytes: other.compared_bytes,
        sent_bytes: other.sent_bytes,
        failure: other.failure.clone().unwrap_or_default(),
    };
    proto::RepairStatus {
        lost_updates: repair_status.lost_updates,
        others: repair_status.peers.iter().map(other).collect(),
    }
}

fn peer(peer: &PeerStatus, table: &RoutingTable) -> proto::PeerStatus {
    proto::PeerStatus {
        node: peer.node.0,
        address: table.map.nodes.get(&peer.node).map_or_else(String::new, |row| row.peer.clone()),
        heard_ms_ago: peer.heard_ago.map(|ago| ago.as_millis() as u64),
        clock_offset_ms: peer.clock_offset_ms,
        refused: peer.refused.clone().unwrap_or_default(),
    }
}
