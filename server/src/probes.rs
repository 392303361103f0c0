//! Admin HTTP endpoints for monitoring and health checks.
//!
//! ```text
//!   /metrics   Prometheus metrics
//!   /healthz   200 while the process is running
//!   /readyz    200 ready │ 503 with one reason per line; takes `mode=ap` and `replicated=true`
//! ```

use super::{help::with_help, keyspaces, metrics};
use crate::services::admin::node_status::AdminContext;
use axum::{
    Router,
    extract::State,
    http::{StatusCode, Uri},
    routing::get,
};
use kvorum_api::{Mode, ShardId};
use metrics_exporter_prometheus::PrometheusHandle;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::timeout;

/// A disk that hangs costs a scrape only the sizes of the keyspaces.
const SIZES_TIMEOUT: Duration = Duration::from_secs(1);

/// State shared by the HTTP handlers.
#[derive(Clone)]
pub struct HttpState {
    pub context: Arc<AdminContext>,
    pub recorder: PrometheusHandle,
}

/// Builds the HTTP router.
pub fn routes(admin: HttpState) -> Router {
    Router::new()
        .route("/metrics", get(render_metrics))
        .route("/healthz", get(|| async { "alive\n" }))
        .route("/readyz", get(ready))
        .with_state(admin)
}

async fn render_metrics(State(admin): State<HttpState>) -> String {
    let sizes = timeout(SIZES_TIMEOUT, admin.context.frontend.node.metadata().local_shard_sizes()).await;
    page_with(&admin.context, &admin.recorder, &sizes.unwrap_or_default())
}

/// The metrics in the Prometheus text format, without the sizes of keyspaces, which may have to wait for the disk.
#[must_use]
pub fn metrics_page(context: &AdminContext, recorder: &PrometheusHandle) -> String {
    page_with(context, recorder, &BTreeMap::new())
}

fn page_with(context: &AdminContext, recorder: &PrometheusHandle, sizes: &BTreeMap<ShardId, u64>) -> String {
    let engine = context.engine.as_ref();
    metrics::collect(context, engine);
    crate::services::row_cache::record_metrics(engine);
    context.watches.record_metrics();
    let keyspaces =
        keyspaces::render(&context.frontend.router.table(), engine, sizes, context.frontend.access.now_ms());
    metrics::with_aliases(with_help(&[recorder.render(), keyspaces].concat()))
}

async fn ready(State(admin): State<HttpState>, uri: Uri) -> (StatusCode, String) {
    let mut mode = Mode::Cp;
    let mut must_be_replicated = false;
    for parameter in uri.query().unwrap_or_default().split('&') {
        match parameter.split_once('=').unwrap_or((parameter, "")) {
            ("mode", "cp") => mode = Mode::Cp,
            ("mode", "ap") => mode = Mode::Ap,
            ("mode", _) => return (StatusCode::BAD_REQUEST, "mode must be cp or ap\n".to_owned()),
            ("replicated", "true") => must_be_replicated = true,
            ("replicated", "false") => must_be_replicated = false,
            ("replicated", _) => return (StatusCode::BAD_REQUEST, "replicated must be true or false\n".to_owned()),
            // Probes add parameters of their own, such as a time that defeats caches.
            _ => {}
        }
    }
    let readiness = &admin.context.readiness;
    let mut reasons = readiness.check(&admin.context.frontend.node.status()).of(mode).to_vec();
    if must_be_replicated {
        reasons.extend(readiness.unfinished_replacement());
    }
    if reasons.is_empty() {
        (StatusCode::OK, "ready\n".to_owned())
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", reasons.join("\n")))
    }
}
