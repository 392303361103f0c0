//! # Queries: aggregates and filtered scans over a keyspace
//!
//! ```text
//!   calls ─▶ isolation ─▶ coordinator ─▶ dispatch ─┬─ local replica ─┬▶ shard ─┬─ mirror, overlay ─┬─▶ kernels
//!   (sample) (snapshot)   (types, merge)           └─ RunShardTask ──┘         └─ access path ─────┘
//! ```
//!
//! [`isolation`], [`coordinator`], [`shard`] and [`mirror`] use no network, no threads of their own and no ambient
//! clock, so that the simulator can run them with [`Pool::inline`].
//!
//! **Invariant.** An aggregate is the fold of every shard's rows at its snapshot, or else at the position in that
//! shard's receipt; or it is an error.

pub mod access_path;
mod budget;
mod calls;
pub mod coordinator;
pub mod dispatch;
mod distribution;
mod error;
mod filter;
pub mod isolation;
pub(crate) mod metrics;
pub mod mirror;
mod mirrors;
pub mod overlay;
pub mod pages;
pub mod parse;
mod pool;
mod rolling_upgrade;
mod sample;
pub mod shard;
mod sink;
mod spans;
pub mod wire;

pub use budget::{Budget, Reservation};
pub use calls::{NO_AGGREGATES, QueryCall, QueryOptions, Replies, SqlRequest, need_of, select, send};
pub use error::QueryFailure;
pub use pool::Pool;

use crate::{config::QueryConfig, frontend::Frontend};
use coordinator::TypeCache;
use distribution::Balancer;
use isolation::RaceCache;
use kvorum_analytics::{
    executor::{Executor, open_device},
    kernel::Cpu,
};
use kvorum_consensus::Env;
use mirror::MirrorEnv;
use mirrors::Mirrors;
use sample::SampleCache;
use shard::ShardRunner;
use std::{sync::Arc, time::Duration};
use tokio::sync::Notify;

/// The query state of one node.
pub struct Queries {
    pub frontend: Arc<Frontend>,
    pub runner: Arc<ShardRunner>,
    pub(crate) mirrors: Mirrors,
    pub(crate) types: TypeCache,
    samples: SampleCache,
    pub(crate) races: RaceCache,
    pub(crate) balancer: Balancer,
    /// Notified when a query finds no free slot.
    slot_wanted: Notify,
}

impl Queries {
    /// Starts no thread and loads no GPU driver until a query needs it.
    ///
    /// # Errors
    /// The thread pool cannot be created.
    pub fn new(config: QueryConfig, env: &Env, frontend: Arc<Frontend>) -> std::io::Result<Queries> {
        // The pool supplies the parallelism, one shard a thread.
        let executor = if config.gpu {
            let clock = env.clock.clone();
            Executor::with_retries(Cpu::new(1), open_device, move || Duration::from_millis(clock.now_ms()))
        } else {
            Executor::new(Cpu::new(1), Err("query.gpu is false".to_owned()))
        };
        let budget = Budget::new(config.mirror_bytes_max);
        Ok(Queries {
            runner: ShardRunner::new(config, Pool::low_priority(config.threads)?, executor),
            mirrors: Mirrors::new(MirrorEnv::new(env.blocking.background(), env.clock.clone(), budget, env.seed)),
            types: TypeCache::default(),
            samples: SampleCache::default(),
            races: RaceCache::default(),
            balancer: Balancer::default(),
            slot_wanted: Notify::new(),
            frontend,
        })
    }

    /// Runs a mirror for each local replica of a columnar keyspace, until the future is dropped.
    pub async fn maintain_mirrors(self: Arc<Self>) {
        self.mirrors.maintain(&self.frontend).await;
    }
}
