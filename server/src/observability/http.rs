//! Admin HTTP endpoints for monitoring and health checks.
//!
//! ```text
//!   /metrics   Prometheus metrics
//!   /healthz   200 while the process is running
//!   /readyz    200 ready │ 503 with one reason per line
//! ```

use super::metrics;
use crate::grpc::admin::node_status::AdminContext;
use axum::{Router, extract::State, http::StatusCode, routing::get};
use metrics_exporter_prometheus::PrometheusHandle;
use std::sync::Arc;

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
    metrics::collect(&admin.context, admin.context.engine.as_ref());
    crate::row_cache::record_metrics(admin.context.engine.as_ref(), &admin.context.frontend.router.table());
    admin.context.watches.record_metrics();
    metrics::with_aliases(admin.recorder.render())
}

async fn ready(State(admin): State<HttpState>) -> (StatusCode, String) {
    let reasons = admin.context.unready_reasons(&admin.context.frontend.node.status());
    match reasons.is_empty() {
        true => (StatusCode::OK, "ready\n".to_owned()),
        false => (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", reasons.join("\n"))),
    }
}
