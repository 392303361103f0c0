//! Exports spans to an OpenTelemetry collector over OTLP/gRPC.
//!
//! **Invariant.** A request never waits for the collector. Spans that do not fit into the queue, or that the collector
//! does not take in time, are dropped and counted.

use crate::config::Tracing;
use kvorum_api::{ClusterId, NodeId};
use kvorum_consensus::shared::span::{self, Kind, Recorder, SpanRecord, TraceContext, Value};
use metrics::{Counter, counter};
use opentelemetry::{
    InstrumentationScope, KeyValue,
    trace::{Link, SpanContext, SpanKind, Status, TraceFlags, TraceState},
};
use opentelemetry_otlp::{ExporterBuildError, RetryPolicy, SpanExporter, WithExportConfig as _, WithTonicConfig as _};
use opentelemetry_sdk::{
    Resource,
    trace::{SpanData, SpanEvents, SpanExporter as _, SpanLinks},
};
use rand::{
    RngExt as _, SeedableRng as _,
    rand_core::UnwrapErr,
    rngs::{SmallRng, SysRng},
};
use std::{
    cell::RefCell,
    time::{Duration, SystemTime},
};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

/// About 4 MiB.
const QUEUED_SPANS_MAX: usize = 8_192;
const BATCH_SPANS_MAX: usize = 512;
/// The pause after a batch that was not full.
const BATCH_DELAY: Duration = Duration::from_millis(250);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);

const SPANS: &str = "kv_server_spans_total";

/// A span and its end.
type Finished = (SpanRecord, Instant);

struct Queue {
    sender: mpsc::Sender<Finished>,
    dropped: Counter,
}

impl Recorder for Queue {
    fn span_id(&self) -> u64 {
        random_id()
    }

    fn record(&self, span: SpanRecord) {
        if self.sender.try_send((span, Instant::now())).is_err() {
            self.dropped.increment(1);
        }
    }
}

/// Not 0, which is no valid id.
pub(crate) fn random_id() -> u64 {
    thread_local!(static RNG: RefCell<SmallRng> = RefCell::new(SmallRng::from_rng(&mut UnwrapErr(SysRng))));
    RNG.with_borrow_mut(|rng| rng.random_range(1..=u64::MAX))
}

/// Records and exports spans until the returned set is dropped. Does nothing without an endpoint.
///
/// # Errors
/// An `OTEL_EXPORTER_OTLP_` variable asks for what the exporter lacks.
pub fn start(tracing: &Tracing, cluster: ClusterId, node: NodeId) -> Result<JoinSet<()>, ExporterBuildError> {
    let mut tasks = JoinSet::new();
    let Some(endpoint) = &tracing.endpoint else { return Ok(tasks) };
    let builder = SpanExporter::builder().with_tonic().with_endpoint(endpoint).with_timeout(EXPORT_TIMEOUT);
    let mut exporter = builder.with_retry_policy(RetryPolicy::disabled()).build()?;
    let identity = [
        KeyValue::new("service.instance.id", node.to_string()),
        KeyValue::new("service.version", crate::build::name()),
        KeyValue::new("kvorum.cluster", cluster.to_string()),
    ];
    exporter.set_resource(&Resource::builder().with_service_name("kvd").with_attributes(identity).build());
    let (sender, queue) = mpsc::channel(QUEUED_SPANS_MAX);
    let [exported, dropped] = ["exported", "dropped"].map(|result| counter!(SPANS, "result" => result));
    span::install(Box::new(Queue { sender, dropped: dropped.clone() }));
    tasks.spawn(export(exporter, queue, [exported, dropped]));
    Ok(tasks)
}

async fn export(exporter: SpanExporter, mut queue: mpsc::Receiver<Finished>, [exported, dropped]: [Counter; 2]) {
    let mut batch = Vec::new();
    let mut is_failing = false;
    while let count @ 1.. = queue.recv_many(&mut batch, BATCH_SPANS_MAX).await {
        #[expect(clippy::disallowed_methods, reason = "spans need a finer clock than the node's milliseconds")]
        let wall = SystemTime::now();
        let now = Instant::now();
        let spans = batch.drain(..).map(|span| convert(span, |at| wall - now.duration_since(at))).collect();
        let error = match timeout(EXPORT_TIMEOUT, exporter.export(spans)).await {
            Ok(result) => result.err().map(|error| error.to_string()),
            Err(_) => Some(format!("no answer within {EXPORT_TIMEOUT:?}")),
        };
        match &error {
            Some(error) if !is_failing => tracing::warn!(%error, "spans are dropped until tracing.endpoint takes them"),
            None if is_failing => tracing::info!("tracing.endpoint takes spans again"),
            Some(_) | None => {}
        }
        is_failing = error.is_some();
        let result = if is_failing { &dropped } else { &exported };
        result.increment(count as u64);
        if is_failing || count < BATCH_SPANS_MAX {
            sleep(BATCH_DELAY).await;
        }
    }
}

fn convert((span, ended): Finished, wall_time: impl Fn(Instant) -> SystemTime) -> SpanData {
    let context = |TraceContext { trace_id, span_id, .. }| {
        SpanContext::new(trace_id.into(), span_id.into(), TraceFlags::SAMPLED, false, TraceState::NONE)
    };
    let attributes = span.attributes.into_iter().map(|(key, value)| match value {
        Value::Number(number) => KeyValue::new(key, number as i64),
        Value::Text(text) => KeyValue::new(key, text),
    });
    let mut links = SpanLinks::default();
    links.links.extend(span.link.map(|link| Link::with_context(context(link))));
    SpanData {
        span_context: context(TraceContext { span_id: span.id, ..span.parent }),
        parent_span_id: span.parent.span_id.into(),
        parent_span_is_remote: span.kind == Kind::Server && span.parent.span_id != 0,
        span_kind: match span.kind {
            Kind::Internal => SpanKind::Internal,
            Kind::Client => SpanKind::Client,
            Kind::Server => SpanKind::Server,
        },
        name: span.name.into(),
        start_time: wall_time(span.started),
        end_time: wall_time(ended),
        attributes: attributes.collect(),
        dropped_attributes_count: 0,
        events: SpanEvents::default(),
        links,
        status: span.error.map_or(Status::Unset, Status::error),
        instrumentation_scope: InstrumentationScope::builder("kvorum").build(),
    }
}
