//! Fits Lua into `limits.memory`: the pool's sandboxes are small, and a script that outgrows one runs again, alone.

use super::pool::THREADS_MAX;
use crate::reply::{Code, Error, Result};
use kvorum_lua::Sandbox;
use kvorum_server_core::memory::MemoryLimit;
use parking_lot::Mutex;
use std::sync::Arc;

const NO_MEMORY: Error = Error::coded(Code::TryAgain, "limits.memory has no room for a large script: send it again");

pub struct LargeRuns {
    /// The size of the pool's sandboxes.
    pub small_bytes_max: usize,
    bytes_max: usize,
    limit: Arc<MemoryLimit>,
    turn: Mutex<()>,
}

impl LargeRuns {
    /// Returns `None` if every thread of the pool can have `bytes_max`.
    pub fn new(limit: &Arc<MemoryLimit>, bytes_max: usize) -> Option<Arc<Self>> {
        let small_bytes_max = limit.bytes_max() / 8 / THREADS_MAX;
        if bytes_max <= small_bytes_max {
            return None;
        }
        Some(Arc::new(LargeRuns { small_bytes_max, bytes_max, limit: limit.clone(), turn: Mutex::new(()) }))
    }

    /// Blocks until no other large script runs.
    pub fn run<T>(&self, work: impl FnOnce(&mut Sandbox) -> T) -> Result<T> {
        let _turn = self.turn.lock();
        // The claim is capped at a quarter of the limit, because a large `redis.script_memory_max` could otherwise
        // never be claimed.
        let _claim = self.limit.claim(self.bytes_max.min(self.limit.bytes_max() / 4)).map_err(|_| NO_MEMORY)?;
        Ok(work(&mut Sandbox::new(self.bytes_max)))
    }
}
