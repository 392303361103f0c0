//! Connections to nodes: pool, TLS, circuit breaker, in-flight limit and request batching.

pub(crate) mod batcher;
pub(crate) mod breaker;
pub(crate) mod channel;
pub(crate) mod connection;
pub(crate) mod convert;
pub(crate) mod lazy_channel;
pub(crate) mod limiter;
#[cfg(feature = "internal")]
pub(crate) mod outcome;
pub(crate) mod pool;
pub(crate) mod progress;
pub(crate) mod rolling_upgrade;
pub(crate) mod send_window;
pub(crate) mod single_flight;
pub(crate) mod stream;
pub(crate) mod summaries;
pub(crate) mod tasks;
pub(crate) mod tls;
