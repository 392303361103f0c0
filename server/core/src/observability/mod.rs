//! Logs, metrics and the export of traces.

pub mod help;
pub mod logging;
pub mod metrics;
pub mod otlp;
