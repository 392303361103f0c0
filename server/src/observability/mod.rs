//! Logs, metrics and the HTTP endpoints for health checks.

pub mod http;
pub mod logging;
pub mod metrics;
