//! What is observed of a request to a keyspace: its span, its keyspace's metrics, and a log line if it was slow.
//!
//! **Invariant.** None of them holds a key, a value or an error's message, which may quote a key. Spans and log lines
//! are rate-limited, whatever clients send.

use super::{ResolvedRequest, keyspace_stats::Outcome, router::Keyspace};
use crate::{
    access::{Caller, Credential},
    config::Config,
    error::{Code, Error, Reason},
    observability::{
        metrics::{self, Op},
        otlp::random_id,
    },
};
use futures::future::BoxFuture;
use kvorum_api::ShardId;
use kvorum_consensus::{
    net::peers::TRACE,
    shared::span::{Kind, Span, TraceContext},
};
use parking_lot::Mutex;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::Instant;

const SLOW_LINES_PER_SECOND_MAX: u64 = 10;

/// A request that is cancelled after this long counts as an error: its caller has probably timed out before an
/// overloaded node could report the timeout.
const CANCELLED_AS_TIMEOUT: Duration = Duration::from_secs(1);

/// Samples traces and logs slow requests.
#[derive(Debug)]
pub struct Telemetry {
    slow_after: Duration,
    slow_lines: RateLimit,
    /// `None` if tracing is off.
    sampler: Option<Sampler>,
}

#[derive(Debug)]
struct Sampler {
    one_in: u64,
    /// Requests without a trace context so far.
    seen: AtomicU64,
    traces: RateLimit,
}

/// A fixed-window rate limit.
#[derive(Debug)]
struct RateLimit {
    per_second_max: u64,
    window: Mutex<Window>,
}

#[derive(Debug)]
struct Window {
    began: Instant,
    admitted: u64,
    /// The events refused since the last admitted one.
    refused: u64,
}

impl RateLimit {
    fn new(per_second_max: u64) -> Self {
        RateLimit { per_second_max, window: Mutex::new(Window { began: Instant::now(), admitted: 0, refused: 0 }) }
    }

    /// Admits an event and returns how many were refused since the last admitted one, or `None` if the limit is
    /// reached.
    fn admit(&self) -> Option<u64> {
        let mut window = self.window.lock();
        if window.began.elapsed() >= Duration::from_secs(1) {
            window.began = Instant::now();
            window.admitted = 0;
        }
        if window.admitted == self.per_second_max {
            window.refused += 1;
            return None;
        }
        window.admitted += 1;
        Some(std::mem::take(&mut window.refused))
    }
}

/// Requests of one caller that ended together.
#[derive(Clone, Copy)]
pub struct RequestGroup<'a> {
    pub caller: &'a Caller,
    pub op: Op,
    pub keyspace: &'a Keyspace,
    /// `None` if they were not routed, or concern several shards.
    pub shard: Option<ShardId>,
    pub trace: &'a str,
    pub elapsed: Duration,
    pub count: u64,
}

impl Telemetry {
    #[must_use]
    pub fn new(config: &Config) -> Self {
        let tracing = &config.tracing;
        let sampler = tracing.endpoint.is_some().then(|| Sampler {
            one_in: tracing.sample_one_in,
            seen: AtomicU64::new(0),
            traces: RateLimit::new(tracing.traces_per_second_max),
        });
        let slow_after = config.log.slow_request.unwrap_or(Duration::MAX);
        Telemetry { slow_after, slow_lines: RateLimit::new(SLOW_LINES_PER_SECOND_MAX), sampler }
    }

    /// Decides whether a request is traced. Returns its span and the trace context to pass on, or `None` if the request
    /// keeps its own context.
    #[inline]
    pub fn sample(&self, caller: &Caller, op: Op, request: &ResolvedRequest) -> Option<(Span, String)> {
        self.sampler.as_ref()?.sample(caller, op, request)
    }

    /// Starts observing a request, and replaces its trace context if it is traced.
    pub fn observe<'a>(&'a self, caller: &'a Caller, op: Op, request: &mut ResolvedRequest) -> Observation<'a> {
        let mut span = Span::default();
        if let Some(sampled) = self.sample(caller, op, request) {
            (span, request.trace) = sampled;
        }
        let keyspace = request.keyspace.clone();
        let trace = request.trace.clone();
        let started = Instant::now();
        Observation { telemetry: self, caller, op, keyspace, trace, started, span, shard: None, count: 1 }
    }

    /// Records the end of requests: their success, or their failure.
    pub fn record(&self, group: RequestGroup<'_>, span: &mut Span, error: Option<&Error>) {
        self.record_as(group, span, error.map_or(Code::Ok, Error::code), error);
    }

    fn record_as(&self, group: RequestGroup<'_>, span: &mut Span, code: Code, error: Option<&Error>) {
        let outcome = classify(code, error, group.elapsed);
        // A forwarded request is counted by the node that forwarded it, so that it is not counted twice.
        if !is_node(group.caller) {
            group.keyspace.stats.record(group.op, outcome, group.elapsed, group.count);
        }
        if span.context().is_some() {
            if let Some(shard) = group.shard {
                span.number("kvorum.shard", shard.0);
            }
            span.number("kvorum.requests", group.count);
            if outcome != Outcome::Ok {
                span.text("kvorum.reason", error.map_or("CANCELLED", |error| error.reason().as_str()));
            }
            if outcome == Outcome::Error {
                span.fail(metrics::outcome(code));
            }
        }
        if group.elapsed >= self.slow_after {
            self.log_slow(group, code);
        }
    }

    #[cold]
    fn log_slow(&self, group: RequestGroup<'_>, code: Code) {
        ::metrics::counter!("kv_server_slow_requests_total").increment(group.count);
        let Some(suppressed) = self.slow_lines.admit() else { return };
        let (caller, from) = group.caller.describe();
        let trace_id = TraceContext::parse(group.trace.as_bytes()).map(|context| format!("{:032x}", context.trace_id));
        tracing::warn!(
            op = group.op.as_str(),
            keyspace = group.keyspace.row.name,
            shard = group.shard.map(|shard| shard.0),
            caller,
            from = from.map(tracing::field::display),
            duration_ms = group.elapsed.as_millis() as u64,
            outcome = metrics::outcome(code),
            requests = group.count,
            trace_id,
            suppressed,
            "slow request"
        );
    }
}

impl Sampler {
    fn sample(&self, caller: &Caller, op: Op, request: &ResolvedRequest) -> Option<(Span, String)> {
        let parent = match TraceContext::parse(request.trace.as_bytes()) {
            Some(parent) if parent.is_sampled => parent,
            Some(_) => return None,
            // The node that forwarded a request has already made the sampling decision.
            None if is_node(caller) || self.one_in == 0 => return None,
            None if !self.seen.fetch_add(1, Relaxed).is_multiple_of(self.one_in) => return None,
            None => {
                let trace_id = u128::from(random_id()) << 64 | u128::from(random_id());
                TraceContext { trace_id, span_id: 0, is_sampled: true }
            }
        };
        if self.traces.admit().is_none() {
            let unsampled = TraceContext { is_sampled: false, ..parent };
            return if parent.span_id == 0 { None } else { Some((Span::default(), unsampled.to_string())) };
        }
        let mut span = Span::under(op.as_str(), Kind::Server, parent);
        span.text("db.system.name", "kvorum");
        span.text("db.namespace", &request.keyspace.row.name);
        let context = span.context()?.to_string();
        Some((span, context))
    }
}

/// Whether a caller's gets count towards the hit ratio here. The node that forwards a get counts it.
#[inline]
pub(super) fn counts_lookups(caller: &Caller, keyspace: &Keyspace) -> bool {
    keyspace.is_bounded() && !is_node(caller)
}

fn is_node(caller: &Caller) -> bool {
    matches!(caller.credential, Credential::Node(_))
}

/// Whether the caller caused an error whose status code would otherwise count as a failure of the cluster.
fn is_callers_own(error: &Error) -> bool {
    error.is_over_share()
        || matches!(
            error.reason(),
            Reason::QuotaExceeded
                | Reason::OutOfMemory
                | Reason::BacklogFull
                | Reason::TxnConflict
                | Reason::AccessChanged
        )
}

fn classify(code: Code, error: Option<&Error>, elapsed: Duration) -> Outcome {
    match code {
        Code::Ok => Outcome::Ok,
        Code::Cancelled if elapsed >= CANCELLED_AS_TIMEOUT => Outcome::Error,
        _ if error.is_some_and(is_callers_own) => Outcome::Refused,
        Code::Unavailable | Code::DeadlineExceeded | Code::ResourceExhausted | Code::Aborted => Outcome::Error,
        Code::Internal | Code::DataLoss | Code::Unknown => Outcome::Error,
        _ => Outcome::Refused,
    }
}

/// A request in progress. If it is dropped before [`Observation::end`], its caller has gone.
pub struct Observation<'a> {
    telemetry: &'a Telemetry,
    caller: &'a Caller,
    op: Op,
    keyspace: Arc<Keyspace>,
    trace: String,
    started: Instant,
    span: Span,
    pub shard: Option<ShardId>,
    /// The number of requests that the observation covers; 0 once they are recorded.
    pub count: u64,
}

impl Observation<'_> {
    /// Records the result, and returns it.
    ///
    /// # Errors
    /// The error of `result`.
    pub fn end<T>(mut self, result: Result<T, Error>) -> Result<T, Error> {
        match &result {
            Ok(_) => self.record(Code::Ok, None),
            Err(error) => self.record(error.code(), Some(error)),
        }
        result
    }

    pub(super) fn record(&mut self, code: Code, error: Option<&Error>) {
        let caller = self.caller;
        let op = self.op;
        let shard = self.shard;
        let count = std::mem::take(&mut self.count);
        let elapsed = self.started.elapsed();
        let group = RequestGroup { caller, op, keyspace: &self.keyspace, shard, trace: &self.trace, elapsed, count };
        self.telemetry.record_as(group, &mut self.span, code, error);
    }
}

impl Drop for Observation<'_> {
    fn drop(&mut self) {
        if self.count > 0 {
            self.record(Code::Cancelled, None);
        }
    }
}

/// Makes `trace` the context of the messages that `work` sends to other nodes.
pub fn within<'a, T: 'a>(trace: &str, work: BoxFuture<'a, T>) -> BoxFuture<'a, T> {
    if trace.is_empty() { work } else { Box::pin(TRACE.scope(trace.to_owned().into(), work)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rate_limit_reports_what_it_refused() {
        let limit = RateLimit::new(2);
        assert_eq!([(); 5].map(|()| limit.admit()), [Some(0), Some(0), None, None, None]);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!([(); 3].map(|()| limit.admit()), [Some(3), Some(0), None]);
    }
}
