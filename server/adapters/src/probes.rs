//! The adapter of the admin port: HTTP endpoints for monitoring and health checks.
//!
//! ```text
//!   /metrics   Prometheus metrics
//!   /healthz   200 while the process is running
//!   /readyz    200 ready │ 503 with one reason per line; takes `mode=ap` and `replicated=true`
//! ```

use axum::{
    Router,
    extract::State,
    http::{StatusCode, Uri},
    routing::get,
};
use kvorum_api::Mode;
use kvorum_server_core::services::{ServerContext, admin::consumers, scrape};
use std::{sync::Arc, time::Duration};
use tokio::time::timeout;

/// A disk that hangs costs a scrape only the sizes of the keyspaces, and the lag of consumers.
const SIZES_TIMEOUT: Duration = Duration::from_secs(1);

/// Builds the HTTP router.
pub fn routes(context: Arc<ServerContext>) -> Router {
    Router::new()
        .route("/metrics", get(render_metrics))
        .route("/healthz", get(|| async { "alive\n" }))
        .route("/readyz", get(ready))
        .with_state(context)
}

async fn render_metrics(State(context): State<Arc<ServerContext>>) -> String {
    let sizes = timeout(SIZES_TIMEOUT, context.frontend.node.metadata().local_shard_sizes()).await;
    let consumers = timeout(SIZES_TIMEOUT, consumers::metrics::render(&context)).await;
    [scrape::page(&context, &sizes.unwrap_or_default()), consumers.unwrap_or_default()].join("\n")
}

async fn ready(State(context): State<Arc<ServerContext>>, uri: Uri) -> (StatusCode, String) {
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
    let readiness = &context.readiness;
    let mut reasons = readiness.check(&context.frontend.node.status()).of(mode).to_vec();
    if must_be_replicated {
        reasons.extend(readiness.unfinished_replacement());
    }
    if reasons.is_empty() {
        (StatusCode::OK, "ready\n".to_owned())
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", reasons.join("\n")))
    }
}
