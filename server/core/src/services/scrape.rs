//! The metrics page. The statistics that the journal, the engine and the replicas keep are read at scrape time.

use super::{
    bounds,
    context::ServerContext,
    describe::{self, role_name},
    index, query, row_cache,
};
use crate::{access::Resource, frontend::keyspace_stats, observability::help::with_help};
use kvorum_api::ShardId;
use kvorum_consensus::replicator::ReplicaStatus;
use metrics::{counter, gauge};
use std::collections::BTreeMap;

/// Exported from 0 on, since Prometheus sees no increase in the first sample of a series.
const ALERTING_COUNTERS: [&str; 6] = [
    "kv_consensus_elections_won_total",
    "kv_consensus_hash_mismatches_total",
    "kv_consensus_out_of_memory_total",
    "kv_server_audit_dropped_total",
    "kv_server_log_dropped_total",
    "kv_server_slow_requests_total",
];

/// The metrics in the Prometheus text format. `sizes` has the bytes of this node's replicas, as far as they are known.
pub fn page(context: &ServerContext, sizes: &BTreeMap<ShardId, u64>) -> String {
    let frontend = &context.frontend;
    let engine = context.engine.as_ref();
    collect(context);
    row_cache::record_metrics(engine);
    let keyspaces = keyspace_stats::render(&frontend.router.table(), engine, sizes, frontend.access.now_ms());
    let bounds = bounds::render_metrics(&frontend.node);
    with_help(&[context.recorder.render(), keyspaces, "\n".to_owned(), bounds].concat())
}

/// Copies the statistics that other components keep into the recorder.
fn collect(context: &ServerContext) {
    let used = |resource| context.frontend.admission.used(resource) as f64;
    gauge!("kv_server_in_flight_bytes").set(used(Resource::RequestBytes));
    gauge!("kv_server_in_flight_requests").set(used(Resource::Requests));
    gauge!("kv_server_client_buffer_bytes").set(context.frontend.memory.used_bytes() as f64);
    gauge!("kv_server_in_flight_scans").set(used(Resource::Scans));
    gauge!("kv_server_watch_subscriptions").set(used(Resource::Watches));
    gauge!("kv_query_in_flight_requests").set(used(Resource::Queries));
    gauge!("kv_server_uptime_seconds").set(context.started.elapsed().as_secs_f64());
    for name in ALERTING_COUNTERS {
        counter!(name).increment(0);
    }

    let journal = context.journal.status();
    gauge!("kv_storage_journal_segments").set(journal.segments as f64);
    gauge!("kv_storage_journal_bytes").set(journal.bytes as f64);
    gauge!("kv_storage_journal_last_synced_batch").set(journal.last_synced.0 as f64);
    counter!("kv_storage_journal_syncs_total").absolute(journal.syncs);
    counter!("kv_storage_journal_records_total").absolute(journal.records);
    gauge!("kv_storage_journal_poisoned_state").set(f64::from(journal.poisoned.is_some()));

    let engine = context.engine.stats();
    gauge!("kv_storage_engine_memory_bytes").set(engine.memory_bytes as f64);
    gauge!("kv_storage_engine_disk_bytes").set(engine.disk_bytes as f64);
    gauge!("kv_storage_engine_cache_bytes").set(engine.cache_bytes as f64);
    counter!("kv_storage_engine_ingested_bytes_total").absolute(engine.ingested_bytes);
    gauge!("kv_storage_engine_stalled_state").set(f64::from(engine.is_stalled));

    query::metrics::take_readings(&context.queries);
    index::record_metrics(&context.frontend.node);
    collect_operator_metrics(context);
    collect_replica_metrics(context);
}

/// Collects operator and replica-move metrics from the local cluster map.
fn collect_operator_metrics(context: &ServerContext) {
    let node = &context.frontend.node;
    let map = node.map();
    let open = map.operators.values().filter(|row| row.is_open()).count() as u64;
    gauge!("kv_consensus_operators_open").set(open as f64);
    // Operator ids are sequential, so ended = created - open.
    let created = map.counters.next_operator.0.saturating_sub(1);
    counter!("kv_consensus_operators_ended_total").absolute(created.saturating_sub(open));
    counter!("kv_consensus_move_bytes_total").absolute(node.move_bytes());
    gauge!("kv_consensus_shards_under_replicated")
        .set(describe::under_replicated_count(&context.frontend.router.table(), node) as f64);
}

fn collect_replica_metrics(context: &ServerContext) {
    let status = context.frontend.node.status();
    let reachable = status.peers.iter().filter(|peer| peer.heard_ago.is_some_and(|ago| ago.as_secs() < 10)).count();
    gauge!("kv_consensus_peers_reachable").set(reachable as f64);
    gauge!("kv_consensus_peers_refused").set(status.peers.iter().filter(|peer| peer.refused.is_some()).count() as f64);
    gauge!("kv_consensus_peers_known").set(status.peers.len() as f64);
    gauge!("kv_server_ready_state").set(f64::from(context.unready_reasons(&status).is_empty()));
    gauge!("kv_consensus_degraded_causes").set(status.degraded.len() as f64);
    let has_cause = |cause: &str| status.degraded.iter().any(|why| why.starts_with(cause));
    gauge!("kv_consensus_slow_disk_state").set(f64::from(has_cause("slow_disk")));
    gauge!("kv_consensus_broken_link_state").set(f64::from(has_cause("broken_link")));
    gauge!("kv_storage_damaged_state").set(f64::from(has_cause("damaged")));
    counter!("kv_storage_salvages_total").absolute(context.frontend.node.salvages());
    if let Some(offset) = status.clock_offset_ms {
        gauge!("kv_consensus_clock_offset_seconds").set(offset as f64 / 1_000.0);
    }
    for (zone, lag) in describe::zone_lag(&context.frontend.node) {
        gauge!("kv_consensus_zone_lag_seconds", "zone" => zone).set(lag.as_secs_f64());
    }
    for status in &status.replicas {
        replica(status);
    }
}

fn replica(replica: &ReplicaStatus) {
    let shard = replica.shard.to_string();
    let set = |name: &'static str, value: u64| gauge!(name, "shard" => shard.clone()).set(value as f64);
    set("kv_consensus_raft_term", replica.term);
    set("kv_consensus_raft_last_log_index", replica.last_log_index);
    set("kv_consensus_raft_committed_index", replica.committed_index);
    set("kv_consensus_raft_flushed_index", replica.flushed_index);
    set("kv_consensus_raft_purged_index", replica.purged_index);
    set("kv_consensus_raft_applied_index", replica.state.applied.position.map_or(0, |at| at.index));
    for word in ["leader", "follower", "candidate", "learner", "replica", "stopped"] {
        let is_current = f64::from(role_name(replica.role) == word);
        gauge!("kv_consensus_raft_role_state", "shard" => shard.clone(), "role" => word).set(is_current);
    }
    if let Some(repair) = &replica.repair {
        let others = &repair.peers;
        set("kv_consensus_pending_hints", others.iter().map(|other| other.hinted_keys).sum());
        set("kv_consensus_replicas_out_of_sync", others.iter().filter(|other| !other.is_in_sync).count() as u64);
        let total = |name: &'static str, value| counter!(name, "shard" => shard.clone()).absolute(value);
        total("kv_consensus_lost_updates_total", repair.lost_updates);
        total("kv_consensus_repair_bytes_total", others.iter().map(|other| other.sent_bytes).sum());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observability::metrics::{builder, scanned};
    use kvorum_api::ReplicaId;
    use kvorum_consensus::replicator::Role;
    use kvorum_storage::cp_shard::ShardState;
    use std::time::Duration;

    fn status(shard: u64) -> ReplicaStatus {
        ReplicaStatus {
            shard: ShardId(shard),
            replica: ReplicaId(1),
            role: Role::Leader,
            term: 1,
            leader: None,
            blocked_reason: None,
            differs: None,
            last_log_index: 9,
            committed_index: 8,
            flushed_index: 7,
            purged_index: 6,
            staleness: None,
            state: ShardState::default(),
            repair: None,
        }
    }

    #[test]
    fn gauges_of_dropped_shard_expire_and_counters_remain() {
        let recorder = builder(Duration::ZERO).unwrap().build_recorder();
        let handle = recorder.handle();
        let render = |shards: &[u64]| {
            metrics::with_local_recorder(&recorder, || shards.iter().for_each(|shard| replica(&status(*shard))));
            handle.render()
        };
        metrics::with_local_recorder(&recorder, || scanned(3));
        let both = render(&[1, 2]);
        assert!(both.contains("{shard=\"1\"}") && both.contains("{shard=\"2\"}"), "{both}");
        let one = render(&[1]);
        assert!(one.contains("kv_consensus_raft_committed_index{shard=\"1\"} 8"), "{one}");
        assert!(!one.contains("shard=\"2\""), "{one}");
        assert!(one.contains("kv_server_scanned_rows_total 3"), "{one}");
    }
}
