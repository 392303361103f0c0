//! Metrics of queries and mirrors.

use super::{QueryFailure, isolation::Scope, mirror::MirrorState, mirror::MirrorStatus, shard::ShardStats};
use kvorum_api::ShardId;
use metrics::{counter, gauge, histogram};
use std::time::Duration;

/// A query that this node coordinated has ended. `None`: the client went away.
pub fn query_ended(op: &'static str, elapsed: Duration, result: Option<&Result<(), QueryFailure>>) {
    let outcome = match result {
        None => "cancelled",
        Some(Ok(())) => "ok",
        Some(Err(QueryFailure::Read(_) | QueryFailure::Snapshot(_) | QueryFailure::StaleMap(_))) => "refused",
        Some(Err(QueryFailure::Invalid(_))) => "invalid",
        Some(Err(QueryFailure::Limit { .. })) => "limit",
        Some(Err(QueryFailure::ShardUnavailable { .. } | QueryFailure::Split { .. })) => "unavailable",
        Some(Err(QueryFailure::Deadline(_))) => "deadline_exceeded",
    };
    record_query(op, outcome, elapsed);
}

/// The node had no room for a query, or was stopping.
pub fn query_refused(op: &'static str) {
    record_query(op, "refused", Duration::ZERO);
}

fn record_query(op: &'static str, outcome: &'static str, elapsed: Duration) {
    counter!("kv_query_requests_total", "op" => op, "outcome" => outcome).increment(1);
    histogram!("kv_query_request_seconds", "op" => op).record(elapsed.as_secs_f64());
}

/// An aggregate that this node coordinated has its answer.
pub fn aggregate_answered(scope: &Scope) {
    counter!("kv_query_aggregates_total", "scope" => scope.label()).increment(1);
}

/// A local replica has answered its part of a query.
pub fn shard_answered(stats: &ShardStats) {
    counter!("kv_query_shards_total", "source" => stats.source()).increment(1);
    counter!("kv_query_rows_total", "source" => stats.source()).increment(stats.rows);
    if !stats.fallbacks.is_empty() {
        counter!("kv_query_executor_fallbacks_total").increment(1);
    }
}

pub fn mirror_build_started() {
    counter!("kv_query_mirror_builds_total").increment(1);
}

/// A mirror has applied changes, the oldest of which had waited for `lag`.
pub fn mirror_caught_up(lag: Duration) {
    histogram!("kv_query_mirror_lag_seconds").record(lag.as_secs_f64());
}

pub fn mirror(shard: ShardId, status: &MirrorStatus) {
    let set = |name: &'static str, value: u64| gauge!(name, "shard" => shard.to_string()).set(value as f64);
    set("kv_query_mirror_bytes", status.bytes);
    set("kv_query_mirror_rows", status.rows);
    set("kv_query_mirror_ready_state", u64::from(status.state == MirrorState::Ready));
}

/// Takes the readings that are not events.
pub fn take_readings(queries: &super::Queries) {
    gauge!("kv_query_memory_bytes").set(queries.runner.memory().used() as f64);
    if let Some(device) = queries.runner.executor().stats().device {
        gauge!("kv_query_gpu_resident_bytes").set(device.resident_bytes as f64);
        gauge!("kv_query_gpu_lost_state").set(f64::from(device.lost.is_some()));
        counter!("kv_query_gpu_uploaded_bytes_total").absolute(device.uploaded_bytes);
        counter!("kv_query_gpu_evictions_total").absolute(device.evictions);
    }
    for (shard, status) in queries.mirrors.statuses().iter() {
        mirror(*shard, status);
    }
}
