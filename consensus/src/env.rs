//! Everything a node cannot compute for itself. `server` fills it from the real world, `jepsen/sim` from a seed;
//! nothing else differs.

use crate::transport::Transport;
use futures::future::BoxFuture;
use kvorum_storage::{Blocking, Engine, Journal};
use std::{fmt, sync::Arc, time::Duration};

/// The world as an argument.
#[derive(Clone)]
pub struct Env {
    /// Ordered bytes.
    pub engine: Arc<dyn Engine>,
    /// The log.
    pub journal: Arc<dyn Journal>,
    /// Other nodes.
    pub transport: Arc<dyn Transport>,
    /// The wall clock. Monotonic time is `tokio::time`, which simulation pauses.
    pub clock: Clock,
    /// Where disk-bound work runs.
    pub blocking: Blocking,
    /// Whether there is time to spare.
    pub idle_probe: IdleProbe,
    /// Chance.
    pub seed: u64,
}

/// The wall clock of this node: Unix milliseconds.
#[derive(Clone)]
pub struct Clock(Arc<dyn Fn() -> u64 + Send + Sync>);

impl Clock {
    /// A clock that asks `now_ms`.
    pub fn new(now_ms: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Clock(Arc::new(now_ms))
    }

    /// Unix milliseconds, as this machine believes.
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

/// The processors that this node runs on, and perhaps shares.
#[derive(Clone)]
pub struct IdleProbe(Arc<dyn Fn(Duration) -> BoxFuture<'static, ()> + Send + Sync>);

impl IdleProbe {
    /// One whose [`IdleProbe::wait_idle`] is `wait_idle`.
    pub fn new(wait_idle: impl Fn(Duration) -> BoxFuture<'static, ()> + Send + Sync + 'static) -> Self {
        IdleProbe(Arc::new(wait_idle))
    }

    /// One that always has time to spare.
    #[must_use]
    pub fn idle() -> Self {
        IdleProbe::new(|_| Box::pin(std::future::ready(())))
    }

    /// Waits until it has nothing else to do. After `timeout` nobody wants to know any more.
    pub async fn wait_idle(&self, timeout: Duration) {
        (self.0)(timeout).await;
    }
}
