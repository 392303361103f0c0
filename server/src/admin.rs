//! The admin door: plain HTTP for the machines that look after a node.
//!
//! ```text
//!   /metrics   figures, for Prometheus
//!   /healthz   200 as long as the process answers
//!   /readyz    200 ready │ 503 why not, one reason a line
//! ```

use crate::{metrics, rpc::status_out::AdminContext};
use axum::{Router, extract::State, http::StatusCode, routing::get};
use metrics_exporter_prometheus::PrometheusHandle;
use std::sync::Arc;

/// What the handlers look at.
#[derive(Clone)]
pub struct HttpState {
    /// The node.
    pub context: Arc<AdminContext>,
    /// The recorder.
    pub recorder: PrometheusHandle,
}

/// The pages.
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
    admin.recorder.render()
}

async fn ready(State(admin): State<HttpState>) -> (StatusCode, String) {
    let reasons = admin.context.unready_reasons(&admin.context.frontend.node.status());
    match reasons.is_empty() {
        true => (StatusCode::OK, "ready\n".to_owned()),
        false => (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", reasons.join("\n"))),
    }
}
