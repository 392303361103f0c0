//! Logs, metrics, traces and the HTTP endpoints for health checks.

pub mod help;
pub mod http;
pub mod keyspaces;
pub mod logging;
pub mod metrics;
pub mod otlp;
pub mod requests;
