//! Prometheus metrics of the server: their names, units and label values.
//!
//! **Invariant.** Labels have bounded cardinality (operations, outcomes, keyspaces), never keys, clients or peers.

use crate::error::{Code, Error};
use metrics::{Counter, Histogram, counter, gauge, histogram};
use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusHandle};
use metrics_util::MetricKindMask;
use std::time::Duration;
use tokio::time::Instant;

/// In seconds, from a cached read up to a request timeout.
pub const LATENCY_BUCKETS: &[f64] =
    &[0.0001, 0.000_25, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// Gauges not updated for this long are dropped, such as those of a dropped shard. Live gauges are set on every scrape
/// or every second.
const GAUGE_IDLE_MAX: Duration = Duration::from_secs(10);

const REQUESTS: &str = "kv_server_requests_total";
const REQUEST_SECONDS: &str = "kv_server_request_seconds";

/// The `op` label of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    Handshake,
    Get,
    Put,
    Delete,
    Increment,
    Touch,
    Batch,
    Scan,
    Txn,
    Reserve,
    Lease,
    Snapshot,
}

impl Op {
    const ALL: [Op; 12] = [
        Op::Handshake,
        Op::Get,
        Op::Put,
        Op::Delete,
        Op::Increment,
        Op::Touch,
        Op::Batch,
        Op::Scan,
        Op::Txn,
        Op::Reserve,
        Op::Lease,
        Op::Snapshot,
    ];

    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Op::Handshake => "handshake",
            Op::Get => "get",
            Op::Put => "put",
            Op::Delete => "delete",
            Op::Increment => "increment",
            Op::Touch => "touch",
            Op::Batch => "batch",
            Op::Scan => "scan",
            Op::Txn => "txn",
            Op::Reserve => "reserve",
            Op::Lease => "lease",
            Op::Snapshot => "snapshot",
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

pub(crate) fn builder(gauge_idle_max: Duration) -> Result<PrometheusBuilder, BuildError> {
    PrometheusBuilder::new()
        .idle_timeout(MetricKindMask::GAUGE, Some(gauge_idle_max))
        .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), LATENCY_BUCKETS)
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

    /// Records a request that has just ended.
    pub fn record_result<T>(&self, op: Op, started: Instant, result: &Result<T, Error>) {
        self.record(op, started.elapsed(), code_of(result));
    }

    /// Records `count` requests that started and succeeded together.
    pub fn record_successes(&self, op: Op, elapsed: Duration, count: u64) {
        let op_metrics = &self.ops[op as usize];
        op_metrics.seconds.record_many(elapsed.as_secs_f64(), count as usize);
        op_metrics.succeeded.increment(count);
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

pub fn code_of<T>(result: &Result<T, Error>) -> Code {
    match result {
        Ok(_) => Code::Ok,
        Err(error) => error.code(),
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
pub(crate) fn outcome(code: Code) -> &'static str {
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
