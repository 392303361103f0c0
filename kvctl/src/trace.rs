//! The OpenTelemetry span of a command, exported over OTLP/gRPC if the standard variables name a collector.
//!
//! **Invariant.** The span names the command, never its arguments. A collector that fails changes no exit code.

use clap::ArgMatches;
use opentelemetry::{
    InstrumentationScope, KeyValue,
    trace::{SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceId, TraceState},
};
use opentelemetry_otlp::{RetryPolicy, SpanExporter, WithTonicConfig as _};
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
    io::Write as _,
    process::ExitCode,
    sync::OnceLock,
    time::{Duration, SystemTime},
};

/// The longest that a collector delays the exit.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The context of the command's own span.
static CONTEXT: OnceLock<String> = OnceLock::new();

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

fn endpoint() -> Option<String> {
    variable("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT").or_else(|| variable("OTEL_EXPORTER_OTLP_ENDPOINT"))
}

/// The trace context to send with requests.
pub fn traceparent() -> Option<String> {
    CONTEXT.get().cloned().or_else(|| variable("TRACEPARENT"))
}

/// Runs a command in a span. Only one that `connects` to a cluster is traced.
pub async fn in_span(
    matches: &ArgMatches,
    connects: bool,
    command: impl Future<Output = anyhow::Result<ExitCode>>,
) -> anyhow::Result<ExitCode> {
    let span = if connects { start(matches) } else { None };
    let outcome = command.await;
    if let Some(span) = span {
        let status = if outcome.is_err() { Status::error("failed") } else { Status::Unset };
        if let Err(error) = export(SpanData { end_time: now(), status, ..span }).await {
            let _ = writeln!(std::io::stderr(), "warning: no span was sent to OTEL_EXPORTER_OTLP_ENDPOINT: {error}");
        }
    }
    outcome
}

#[expect(clippy::disallowed_methods, reason = "spans carry wall-clock times")]
fn now() -> SystemTime {
    SystemTime::now()
}

fn start(matches: &ArgMatches) -> Option<SpanData> {
    endpoint()?;
    let parent = variable("TRACEPARENT").and_then(|text| parse(&text));
    let is_disabled = variable("OTEL_SDK_DISABLED").is_some_and(|text| text.eq_ignore_ascii_case("true"));
    if is_disabled || parent.as_ref().is_some_and(|parent| !parent.is_sampled()) {
        return None;
    }
    let mut rng = SmallRng::from_rng(&mut UnwrapErr(SysRng));
    let trace_id = parent.as_ref().map_or_else(|| rng.random_range(1..=u128::MAX).into(), SpanContext::trace_id);
    let span_id = SpanId::from(rng.random_range(1..=u64::MAX));
    CONTEXT.get_or_init(|| format!("00-{trace_id}-{span_id}-01"));
    let commands = std::iter::successors(matches.subcommand(), |(_, inner)| inner.subcommand());
    Some(SpanData {
        span_context: SpanContext::new(trace_id, span_id, TraceFlags::SAMPLED, false, TraceState::NONE),
        parent_span_id: parent.as_ref().map_or(SpanId::INVALID, SpanContext::span_id),
        parent_span_is_remote: parent.is_some(),
        span_kind: SpanKind::Client,
        name: commands.fold("kvctl".to_owned(), |name, (command, _)| name + " " + command).into(),
        start_time: now(),
        end_time: now(),
        attributes: vec![KeyValue::new("db.system.name", "kvorum")],
        dropped_attributes_count: 0,
        events: SpanEvents::default(),
        links: SpanLinks::default(),
        status: Status::Unset,
        instrumentation_scope: InstrumentationScope::builder("kvorum").build(),
    })
}

fn parse(traceparent: &str) -> Option<SpanContext> {
    let [_, trace_id, span_id, flags] = traceparent.split('-').collect::<Vec<_>>()[..] else { return None };
    let trace_id = TraceId::from_hex(trace_id).ok()?;
    let span_id = SpanId::from_hex(span_id).ok()?;
    let flags = TraceFlags::new(u8::from_str_radix(flags, 16).ok()?);
    let context = SpanContext::new(trace_id, span_id, flags, true, TraceState::NONE);
    if traceparent.len() == 55 && context.is_valid() { Some(context) } else { None }
}

async fn export(span: SpanData) -> anyhow::Result<()> {
    let is_plain = endpoint().is_some_and(|endpoint| endpoint.starts_with("http://"));
    anyhow::ensure!(is_plain, "write http://host:port of an OTLP/gRPC receiver; for TLS, run a collector on this host");
    let mut exporter = SpanExporter::builder().with_tonic().with_retry_policy(RetryPolicy::disabled()).build()?;
    let name = variable("OTEL_SERVICE_NAME").unwrap_or_else(|| "kvctl".to_owned());
    exporter.set_resource(&Resource::builder().with_service_name(name).build());
    let exported = tokio::time::timeout(EXPORT_TIMEOUT, exporter.export(vec![span])).await;
    Ok(exported.map_err(|_| anyhow::anyhow!("no answer within {EXPORT_TIMEOUT:?}"))??)
}
