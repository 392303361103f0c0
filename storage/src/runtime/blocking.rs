//! Bounded thread pools for blocking work. In simulation the work runs inline.
//!
//! ```text
//!   run(work) ──▶ queue slot (waits if full) ──▶ queue ──▶ kv-blocking-0 │ kv-blocking-1 │ …  ──▶ result
//!   background().run(work): the same, with a queue and threads of its own
//!   upkeep().run(work):     the same, with a queue and one thread
//! ```
//!
//! Tokio's blocking pool has an unbounded queue and grows to hundreds of threads, so a slow disk would cost memory
//! instead of causing backpressure. Idle threads are woken in LIFO order, which keeps their caches warm.
//!
//! **Invariant.** A queued job runs exactly once, even if its caller is gone, and a panic in it reaches only its
//! caller. Dropping the last handle drains the queue and joins the threads.
//!
//! There are no deadlines here: the caller bounds its wait and the job bounds its own work.

use super::sched;
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::Arc,
    thread::{self, JoinHandle, Thread},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

/// Runs work that may block on disk I/O. Clones share the same pools.
#[derive(Clone, Debug)]
pub struct Blocking {
    /// `None` = inline.
    pool: Option<Arc<Pool>>,
    /// `None` = inline.
    background: Option<Arc<Pool>>,
    /// `None` = inline.
    maintenance: Option<Arc<Pool>>,
}

impl Blocking {
    /// Runs everything on the caller's thread, at once: for simulation and tests.
    #[must_use]
    pub fn inline() -> Self {
        Blocking { pool: None, background: None, maintenance: None }
    }

    /// Starts `threads` OS threads with a queue of at most `queue_max` jobs (both at least one). Another `threads`
    /// serve [`Blocking::background`], and one serves [`Blocking::maintenance`].
    #[must_use]
    pub fn pool(threads: usize, queue_max: usize) -> Self {
        let pool = Pool::start("kv-blocking", threads.max(1), queue_max.max(1), || {});
        let background =
            Pool::start("kv-background", threads.max(1), queue_max.max(1), sched::mark_thread_as_background);
        let maintenance = Pool::start("kv-upkeep", 1, queue_max.max(1), || {});
        Blocking {
            pool: Some(Arc::new(pool)),
            background: Some(Arc::new(background)),
            maintenance: Some(Arc::new(maintenance)),
        }
    }

    /// The low-priority pool, for long work that no request waits for.
    #[must_use]
    pub fn background(&self) -> Self {
        Blocking { pool: self.background.clone(), ..self.clone() }
    }

    /// The single thread for flushing and trimming. These block during an engine write stall, so they must not occupy
    /// threads that requests or snapshots need.
    #[must_use]
    pub fn maintenance(&self) -> Self {
        Blocking { pool: self.maintenance.clone(), ..self.clone() }
    }

    /// Runs `work` and returns its result. Waits if the queue is full. A panic in `work` resumes in the caller.
    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let Some(pool) = &self.pool else { return work() };
        let permit = Arc::clone(&pool.slots).acquire_owned().await.expect("the semaphore is never closed");
        let (reply, receiver) = oneshot::channel();
        pool.queue.push(Job {
            // The caller may be gone.
            task: Box::new(move || drop(reply.send(catch_unwind(AssertUnwindSafe(work))))),
            _permit: permit,
        });
        match receiver.await.expect("a queued job always sends its result") {
            Ok(result) => result,
            Err(panic) => resume_unwind(panic),
        }
    }

    /// The number of jobs waiting for a thread.
    #[must_use]
    pub fn queued(&self) -> usize {
        self.pool.as_ref().map_or(0, |pool| pool.queue.state.lock().jobs.len())
    }
}

struct Job {
    task: Box<dyn FnOnce() + Send>,
    /// The queue slot, released when a thread takes the job.
    _permit: OwnedSemaphorePermit,
}

#[derive(Default)]
struct Queue {
    state: Mutex<QueueState>,
}

#[derive(Default)]
struct QueueState {
    jobs: VecDeque<Job>,
    /// Parked threads, woken in LIFO order.
    idle: Vec<Thread>,
    is_closed: bool,
}

impl Queue {
    fn push(&self, job: Job) {
        let woken = {
            let mut state = self.state.lock();
            state.jobs.push_back(job);
            state.idle.pop()
        };
        woken.iter().for_each(Thread::unpark);
    }

    /// The next job; `None` once the queue is closed and empty.
    fn pop(&self) -> Option<Box<dyn FnOnce() + Send>> {
        let current = thread::current();
        loop {
            {
                let mut state = self.state.lock();
                // After a spurious wakeup this thread is still in the list.
                state.idle.retain(|idle| idle.id() != current.id());
                if let Some(job) = state.jobs.pop_front() {
                    return Some(job.task);
                }
                if state.is_closed {
                    return None;
                }
                state.idle.push(current.clone());
            }
            thread::park();
        }
    }

    fn close(&self) {
        let idle = {
            let mut state = self.state.lock();
            state.is_closed = true;
            std::mem::take(&mut state.idle)
        };
        idle.iter().for_each(Thread::unpark);
    }
}

struct Pool {
    queue: Arc<Queue>,
    slots: Arc<Semaphore>,
    threads: Vec<JoinHandle<()>>,
}

impl Pool {
    fn start(name: &str, threads: usize, queue_max: usize, on_start: fn()) -> Pool {
        let queue = Arc::new(Queue::default());
        let threads = (0..threads)
            .map(|number| {
                let queue = Arc::clone(&queue);
                let work = move || {
                    on_start();
                    while let Some(task) = queue.pop() {
                        task();
                    }
                };
                let thread = thread::Builder::new().name(format!("{name}-{number}")).spawn(work);
                thread.expect("failed to spawn a blocking pool thread")
            })
            .collect();
        Pool { queue, slots: Arc::new(Semaphore::new(queue_max)), threads }
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.queue.close();
        for thread in self.threads.drain(..) {
            // A job may hold the last handle, and a thread cannot join itself.
            if thread.thread().id() != thread::current().id() {
                thread.join().expect("jobs catch their panics");
            }
        }
    }
}

impl std::fmt::Debug for Pool {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "Pool({} threads)", self.threads.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::{
        future::Future,
        pin::pin,
        sync::{
            atomic::{AtomicUsize, Ordering},
            mpsc,
        },
        task::{Context, Poll, Waker},
    };

    fn runtime() -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_current_thread().build().unwrap()
    }

    fn poll_once<F: Future>(future: std::pin::Pin<&mut F>) -> Poll<F::Output> {
        future.poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn inline_work_runs_on_the_callers_thread_at_once() {
        let here = thread::current().id();
        let blocking = Blocking::inline();
        let future = pin!(blocking.run(move || thread::current().id() == here));
        assert!(matches!(poll_once(future), Poll::Ready(true)));
    }

    #[test]
    fn pooled_work_runs_on_a_named_thread() {
        let blocking = Blocking::pool(1, 1);
        let name = runtime().block_on(blocking.run(|| thread::current().name().map(str::to_owned)));
        assert_eq!(name.as_deref(), Some("kv-blocking-0"));
    }

    #[test]
    fn background_work_does_not_block_the_main_pool() {
        let blocking = Blocking::pool(1, 1);
        let (open, gate) = mpsc::channel();
        let background = blocking.background();
        let mut long = pin!(background.run(move || gate.recv_timeout(std::time::Duration::from_secs(30))));
        assert!(poll_once(long.as_mut()).is_pending());
        runtime().block_on(blocking.run(move || open.send(()))).unwrap();
        runtime().block_on(long).unwrap();
    }

    #[test]
    fn a_full_queue_waits() {
        let blocking = Blocking::pool(1, 1);
        let (open, gate) = mpsc::channel::<()>();
        let (notify, notified) = mpsc::channel::<()>();
        let mut running = pin!(blocking.run(move || {
            notify.send(()).unwrap();
            gate.recv().unwrap();
            1
        }));
        assert!(poll_once(running.as_mut()).is_pending());
        notified.recv().unwrap();
        let mut queued = pin!(blocking.run(|| 2));
        assert!(poll_once(queued.as_mut()).is_pending());
        assert_eq!(blocking.queued(), 1);
        let mut waiting = pin!(blocking.run(|| 3));
        assert!(poll_once(waiting.as_mut()).is_pending());
        assert_eq!(blocking.queued(), 1, "the third job must wait outside of the queue");
        open.send(()).unwrap();
        assert_eq!(runtime().block_on(async { (running.await, queued.await, waiting.await) }), (1, 2, 3));
    }

    #[test]
    fn idle_threads_are_woken_in_lifo_order() {
        let blocking = Blocking::pool(4, 4);
        let worker = || runtime().block_on(blocking.run(|| thread::current().id()));
        // The order is arbitrary until all threads have parked once.
        while blocking.pool.as_ref().unwrap().queue.state.lock().idle.len() < 4 {
            thread::yield_now();
        }
        let first = worker();
        for _ in 0..20 {
            while blocking.pool.as_ref().unwrap().queue.state.lock().idle.len() < 4 {
                thread::yield_now();
            }
            assert_eq!(worker(), first);
        }
    }

    #[test]
    fn panic_reaches_the_caller_and_the_pool_survives() {
        let blocking = Blocking::pool(1, 4);
        let panicking = AssertUnwindSafe(|| runtime().block_on(blocking.run(|| panic!("the disk is on fire"))));
        let panic = catch_unwind(panicking).unwrap_err();
        assert_eq!(panic.downcast_ref::<&str>(), Some(&"the disk is on fire"));
        assert_eq!(runtime().block_on(blocking.run(|| 7)), 7);
    }

    #[test]
    fn dropping_the_pool_runs_queued_jobs_of_cancelled_callers() {
        let done = Arc::new(AtomicUsize::new(0));
        let blocking = Blocking::pool(2, 64);
        for _ in 0..64 {
            let done = Arc::clone(&done);
            let mut abandoned = Box::pin(blocking.run(move || done.fetch_add(1, Ordering::SeqCst)));
            // A current-thread poll queues the job at once: there is room for all of them.
            let _ = poll_once(abandoned.as_mut());
        }
        drop(blocking);
        assert_eq!(done.load(Ordering::SeqCst), 64);
    }

    #[test]
    fn a_job_may_hold_the_last_handle() {
        let blocking = Blocking::pool(1, 1);
        let (open, gate) = mpsc::channel::<()>();
        let (notify, notified) = mpsc::channel();
        let held = blocking.clone();
        let mut abandoned = Box::pin(blocking.run(move || {
            gate.recv().unwrap();
            drop(held);
            notify.send(()).unwrap();
        }));
        assert!(poll_once(abandoned.as_mut()).is_pending());
        drop(abandoned);
        drop(blocking);
        open.send(()).unwrap();
        notified.recv().unwrap();
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn every_job_runs_once_and_returns_to_its_caller(
            threads in 1usize..4, queue in 1usize..5, jobs in 0usize..60
        ) {
            let runs = Arc::new(AtomicUsize::new(0));
            let blocking = Blocking::pool(threads, queue);
            let results = runtime().block_on(async {
                let mut callers = tokio::task::JoinSet::new();
                for number in 0..jobs {
                    let blocking = blocking.clone();
                    let runs = Arc::clone(&runs);
                    callers.spawn(async move {
                        let job = move || {
                            runs.fetch_add(1, Ordering::SeqCst);
                            number
                        };
                        (number, blocking.run(job).await)
                    });
                }
                callers.join_all().await
            });
            prop_assert!(results.iter().all(|(sent, received)| sent == received));
            prop_assert_eq!(results.len(), jobs);
            prop_assert_eq!(runs.load(Ordering::SeqCst), jobs);
        }
    }

    #[tokio::test]
    async fn blocked_maintenance_does_not_block_other_pools() {
        let blocking = Blocking::pool(1, 1);
        let maintenance = blocking.maintenance();
        let (release, released) = std::sync::mpsc::channel();
        let others = async {
            blocking.run(|| ()).await;
            blocking.background().run(move || release.send(())).await
        };
        let waits = maintenance.run(move || released.recv_timeout(std::time::Duration::from_secs(30)));
        assert_eq!(tokio::join!(waits, others), (Ok(()), Ok(())));
    }
}
