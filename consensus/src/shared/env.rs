//! A node's environment: storage, network, clock and randomness. `server` provides real ones and the simulator seeded
//! ones; the rest of the code is the same.

use crate::net::transport::Transport;
use futures::future::BoxFuture;
use kvorum_storage::{Blocking, Engine, Journal};
use std::{fmt, sync::Arc, time::Duration};

/// The external dependencies of a node.
#[derive(Clone)]
pub struct Env {
    /// The storage engine.
    pub engine: Arc<dyn Engine>,
    /// The write-ahead log.
    pub journal: Arc<dyn Journal>,
    /// The connection to other nodes.
    pub transport: Arc<dyn Transport>,
    /// The wall clock. Monotonic time is `tokio::time`, which simulation pauses.
    pub clock: Clock,
    /// Where disk-bound work runs.
    pub blocking: Blocking,
    /// Detects when the CPU is idle.
    pub idle_probe: IdleProbe,
    /// Seed of all random decisions.
    pub seed: u64,
}

/// The wall clock of this node: Unix milliseconds.
#[derive(Clone)]
pub struct Clock(Arc<dyn Fn() -> u64 + Send + Sync>);

impl Clock {
    /// A clock that calls `now_ms`.
    pub fn new(now_ms: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Clock(Arc::new(now_ms))
    }

    /// Unix milliseconds according to this machine.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        (self.0)()
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Clock({} ms)", self.now_ms())
    }
}

/// Detects when the node's CPUs, which it may share with other processes, are idle.
#[derive(Clone)]
pub struct IdleProbe(Arc<dyn Fn(Duration) -> BoxFuture<'static, ()> + Send + Sync>);

impl IdleProbe {
    /// A probe whose [`IdleProbe::wait_idle`] calls `wait_idle`.
    pub fn new(wait_idle: impl Fn(Duration) -> BoxFuture<'static, ()> + Send + Sync + 'static) -> Self {
        IdleProbe(Arc::new(wait_idle))
    }

    /// A probe that always reports idle.
    #[must_use]
    pub fn idle() -> Self {
        IdleProbe::new(|_| Box::pin(std::future::ready(())))
    }

    /// Waits until the CPU is idle. The caller loses interest after `timeout`.
    pub async fn wait_idle(&self, timeout: Duration) {
        (self.0)(timeout).await;
    }
}
