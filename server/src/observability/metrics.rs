//! Prometheus metrics of the server: their names, units and label values, and the collection of journal, engine and
//! replica statistics at scrape time.
//!
//! **Invariant.** Labels have bounded cardinality (operations, outcomes, keyspaces), never keys, clients or peers.

use crate::services::admin::{describe, node_status::{AdminContext, role_name}};
use kvorum_api::frame::Outcome;
use kvorum_consensus::replicator::ReplicaStatus;
use kvorum_storage::Engine;
use metrics::{Counter, Histogram, counter, gauge, histogram};
use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusHandle};
use metrics_util::MetricKindMask;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Status};

/// In seconds, from a cached read up to a request timeout.
pub const LATENCY_BUCKETS: &[f64] =
    &[0.0001, 0.000_25, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// Gauges not updated for this long are dropped, such as those of a dropped shard. Live gauges are set on every scrape
/// or every second.
const GAUGE_IDLE_MAX: Duration = Duration::from_secs(10);

const REQUESTS: &str = "kv_server_requests_total";
const REQUEST_SECONDS: &str = "kv_server_request_seconds";

/// Exported from 0 on, since Prometheus sees no increase in the first sample of a series.
const ALERTING_COUNTERS: [&str; 5] = [
    "kv_consensus_elections_won_total",
    "kv_consensus_hash_mismatches_total",
    "kv_server_audit_dropped_total",
    "kv_server_log_dropped_total",
    "kv_server_slow_requests_total",
];

/// Metrics that are also exported under an older name.
const ALIASES: &[(&str, &str)] = &[
    ("kv_consensus_cross_shard_batches_total", "kv_consensus_convoys_total"),
    ("kv_consensus_pending_hints", "kv_consensus_owed_keys"),
    ("kv_consensus_replicas_out_of_sync", "kv_consensus_replicas_apart"),
    ("kv_consensus_shards_under_replicated", "kv_consensus_shards_short"),
    ("kv_consensus_hash_mismatches_total", "kv_consensus_differences_total"),
    ("kv_consensus_peers_reachable", "kv_consensus_peers_heard"),
];

/// The `op` label of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    Handshake,
    Get,
    Put,
    Delete,
    Increment,
    Batch,
    Scan,
    Txn,
    Reserve,
    Lease,
}

impl Op {
    const ALL: [Op; 10] = [
        Op::Handshake,
        Op::Get,
        Op::Put,
        Op::Delete,
        Op::Increment,
        Op::Batch,
        Op::Scan,
        Op::Txn,
        Op::Reserve,
        Op::Lease,
    ];

    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Op::Handshake => "handshake",
            Op::Get => "get",
            Op::Put => "put",
            Op::Delete => "delete",
            Op::Increment => "increment",
            Op::Batch => "batch",
            Op::Scan => "scan",
            Op::Txn => "txn",
            Op::Reserve => "reserve",
            Op::Lease => "lease",
        }
    }
}

/// Installs the global metrics recorder.
///
/// # Errors
/// A recorder is already installed.
pub fn install() -> Result<PrometheusHandle, String> {
    builder(GAUGE_IDLE_MAX).and_then(PrometheusBuilder::install_recorder).map_err(|error| error.to_string())
}

fn builder(gauge_idle_max: Duration) -> Result<PrometheusBuilder, BuildError> {
    PrometheusBuilder::new()
        .idle_timeout(MetricKindMask::GAUGE, Some(gauge_idle_max))
        .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), LATENCY_BUCKETS)
}

/// Appends a copy of each renamed metric, under its old name, to a page in the Prometheus text format.
#[must_use]
pub fn with_aliases(mut page: String) -> String {
    for (name, old_name) in ALIASES {
        let is_of_metric = |line: &&str| {
            line.trim_start_matches("# HELP ").trim_start_matches("# TYPE ").split([' ', '{']).next() == Some(name)
        };
        let copy: String =
            page.lines().filter(is_of_metric).map(|line| line.replacen(name, old_name, 1) + "\n").collect();
        page += &copy;
    }
    page
}

/// Per-operation request metrics. The handles are cached to keep registry lookups off the hot path.
pub struct RequestMetrics {
    ops: [OpMetrics; Op::ALL.len()],
}

struct OpMetrics {
    succeeded: Counter,
    seconds: Histogram,
}

impl RequestMetrics {
    #[must_use]
    pub fn new() -> Self {
        let op_metrics = |op: Op| OpMetrics {
            succeeded: counter!(REQUESTS, "op" => op.as_str(), "outcome" => "ok"),
            seconds: histogram!(REQUEST_SECONDS, "op" => op.as_str()),
        };
        RequestMetrics { ops: Op::ALL.map(op_metrics) }
    }

    /// Records a finished unary request.
    pub fn record_unary<T>(&self, op: Op, started: Instant, result: &Result<T, Status>) {
        self.record(op, started.elapsed(), result.as_ref().map_or_else(Status::code, |_| Code::Ok));
    }

    /// Records a finished stream call; `elapsed` counts from when its frame was read.
    pub fn record_stream_call(&self, op: Op, elapsed: Duration, outcome: &Outcome) {
        let code = match outcome {
            Outcome::Found { .. } | Outcome::Written { .. } => Code::Ok,
            Outcome::Failed(failure) => Code::from_i32(failure.code.into()),
        };
        self.record(op, elapsed, code);
    }

    /// Records a finished request.
    pub fn record(&self, op: Op, elapsed: Duration, code: Code) {
        let op_metrics = &self.ops[op as usize];
        op_metrics.seconds.record(elapsed.as_secs_f64());
        match code {
            Code::Ok => op_metrics.succeeded.increment(1),
            code => counter!(REQUESTS, "op" => op.as_str(), "outcome" => outcome(code)).increment(1),
        }
    }
}

impl Default for RequestMetrics {
    fn default() -> Self {
        RequestMetrics::new()
    }
}

/// Counts a stream frame received or sent.
pub fn stream_frame(direction: &'static str) {
    counter!("kv_server_stream_frames_total", "direction" => direction).increment(1);
}

/// Counts rows returned by scans.
pub fn scanned(rows: usize) {
    counter!("kv_server_scanned_rows_total").increment(rows as u64);
}

/// Counts something that a hint from gossip started: `map_fetch` or `repair`.
pub fn gossip_action(action: &'static str) {
    counter!("kv_server_gossip_actions_total", "action" => action).increment(1);
}

/// Counts a dropped gossip datagram; the reason is `unsealed`, `unreadable` or `too_large`.
pub fn gossip_dropped(why: &'static str) {
    counter!("kv_server_gossip_dropped_total", "reason" => why).increment(1);
}

/// Counts a request that could not be decoded.
pub fn undecodable() {
    counter!("kv_server_undecodable_requests_total").increment(1);
}

/// Counts an envelope received from a peer.
pub fn peer_received(bytes: usize) {
    counter!("kv_server_peer_envelopes_total", "direction" => "in").increment(1);
    counter!("kv_server_peer_bytes_total", "direction" => "in").increment(bytes as u64);
}

/// Counts an envelope sent to a peer.
pub fn peer_sent(bytes: usize) {
    counter!("kv_server_peer_envelopes_total", "direction" => "out").increment(1);
    counter!("kv_server_peer_bytes_total", "direction" => "out").increment(bytes as u64);
}

/// Counts a frame of envelopes received on a peer connection.
pub fn peer_frame_received() {
    counter!("kv_server_peer_frames_total", "direction" => "in").increment(1);
}

/// Counts a frame of envelopes sent on a peer connection.
pub fn peer_frame_sent() {
    counter!("kv_server_peer_frames_total", "direction" => "out").increment(1);
}

/// Records the result of a disk check.
pub fn disk(free_bytes: u64, is_full: bool) {
    gauge!("kv_server_disk_free_bytes").set(free_bytes as f64);
    gauge!("kv_server_disk_full_state").set(f64::from(is_full));
}

/// The gRPC code as a label.
pub(super) fn outcome(code: Code) -> &'static str {
    match code {
        Code::Ok => "ok",
        Code::Cancelled => "cancelled",
        Code::Unknown => "unknown",
        Code::InvalidArgument => "invalid_argument",
        Code::DeadlineExceeded => "deadline_exceeded",
        Code::NotFound => "not_found",
        Code::AlreadyExists => "already_exists",
        Code::PermissionDenied => "permission_denied",
        Code::ResourceExhausted => "resource_exhausted",
        Code::FailedPrecondition => "failed_precondition",
        Code::Aborted => "aborted",
        Code::OutOfRange => "out_of_range",
        Code::Unimplemented => "unimplemented",
        Code::Internal => "internal",
        Code::Unavailable => "unavailable",
        Code::DataLoss => "data_loss",
        Code::Unauthenticated => "unauthenticated",
    }
}

/// Copies the statistics that other components keep into the recorder. Call before rendering.
pub fn collect(context: &AdminContext, engine: &dyn Engine) {
    let in_flight = context.frontend.admission.in_flight();
    gauge!("kv_server_in_flight_bytes").set(in_flight.bytes as f64);
    gauge!("kv_server_in_flight_requests").set(in_flight.requests as f64);
    gauge!("kv_server_in_flight_scans").set(in_flight.scans as f64);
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

    let engine = engine.stats();
    gauge!("kv_storage_engine_memory_bytes").set(engine.memory_bytes as f64);
    gauge!("kv_storage_engine_disk_bytes").set(engine.disk_bytes as f64);
    gauge!("kv_storage_engine_cache_bytes").set(engine.cache_bytes as f64);
    gauge!("kv_storage_engine_stalled_state").set(f64::from(engine.is_stalled));

    crate::services::query::metrics::take_readings(&context.queries);
    collect_operator_metrics(context);
    collect_replica_metrics(context);
}

/// Collects operator and replica-move metrics from the local cluster map.
fn collect_operator_metrics(context: &AdminContext) {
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

fn collect_replica_metrics(context: &AdminContext) {
    let status = context.frontend.node.status();
    let reachable = status.peers.iter().filter(|peer| peer.heard_ago.is_some_and(|ago| ago.as_secs() < 10)).count();
    gauge!("kv_consensus_peers_reachable").set(reachable as f64);
    gauge!("kv_consensus_peers_refused").set(status.peers.iter().filter(|peer| peer.refused.is_some()).count() as f64);
    gauge!("kv_consensus_peers_known").set(status.peers.len() as f64);
    gauge!("kv_server_ready_state").set(f64::from(context.unready_reasons(&status).is_empty()));
    gauge!("kv_consensus_degraded_causes").set(status.degraded.len() as f64);
    if let Some(offset) = status.clock_offset_ms {
        gauge!("kv_consensus_clock_offset_seconds").set(offset as f64 / 1_000.0);
    }
    status.replicas.iter().for_each(replica);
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

    #[test]
    fn renamed_metrics_are_also_exported_under_their_old_names() {
        let page = "# TYPE kv_consensus_pending_hints gauge\nkv_consensus_pending_hints{shard=\"1\"} 7\n\nkv_other 1\n";
        let copy = "# TYPE kv_consensus_owed_keys gauge\nkv_consensus_owed_keys{shard=\"1\"} 7\n";
        assert_eq!(with_aliases(page.to_owned()), [page, copy].concat());
    }
    use kvorum_api::{ReplicaId, ShardId};
    use kvorum_consensus::replicator::Role;
    use kvorum_storage::cp_shard::ShardState;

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
