//! The threads on which queries compute, below the priority of requests and Raft timers.

use std::sync::Arc;
use tokio::{
    runtime::{Builder, Runtime},
    sync::Semaphore,
};

/// Expressions are parsed and evaluated recursively, up to about 500 levels deep.
const STACK_BYTES: usize = 32 << 20;

/// Runs CPU-bound jobs in arrival order. Jobs are short, so a query is cancelled by dropping its future.
#[derive(Debug)]
pub struct Pool(Option<Threads>);

#[derive(Debug)]
struct Threads {
    /// Only its blocking pool is used, which starts threads on demand and ends idle ones.
    runtime: Option<Runtime>,
    /// Bounds the jobs that are running or can no longer be cancelled.
    slots: Arc<Semaphore>,
}

impl Pool {
    /// Runs every job at once on the caller's thread; for simulation.
    #[must_use]
    pub fn inline() -> Pool {
        Pool(None)
    }

    pub(super) fn low_priority(threads: usize) -> std::io::Result<Pool> {
        let mut builder = Builder::new_current_thread();
        builder.max_blocking_threads(threads).thread_name("kv-query").thread_stack_size(STACK_BYTES);
        let runtime = Some(builder.on_thread_start(lower_priority).build()?);
        // More slots than threads, so that a thread finds its next job without waiting for a task to be scheduled.
        Ok(Pool(Some(Threads { runtime, slots: Arc::new(Semaphore::new(4 * threads)) })))
    }

    /// Runs `job` and returns its result. A panic continues in the caller.
    pub async fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> T {
        let Some(Threads { runtime: Some(runtime), slots }) = &self.0 else { return job() };
        let slot = slots.clone().acquire_owned().await.expect("the semaphore is never closed");
        let running = runtime.spawn_blocking(move || {
            let _slot = slot;
            job()
        });
        running.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
    }

    /// As [`Pool::run`] if `is_heavy`. A light job is cheaper than the handover, and runs on the caller's thread.
    pub async fn run_if<T: Send + 'static>(&self, is_heavy: bool, job: impl FnOnce() -> T + Send + 'static) -> T {
        if is_heavy { self.run(job).await } else { job() }
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn lower_priority() {
    // Only Linux has a nice value for each thread. If it is refused, queries run at normal priority.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::nice(10);
    kvorum_storage::mark_thread_as_background();
}
