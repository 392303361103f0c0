//! The threads that run scripts, each with a sandbox of its own. They start when the first scripts arrive.

use crate::reply::{Code, Error, Result};
use kvorum_lua::{STACK_BYTES, Sandbox};
use parking_lot::{Condvar, Mutex};
use std::{
    collections::VecDeque,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    thread,
};

/// The most threads in the pool. There are more than the cores that scripts should use, because a thread also waits
/// while the keys of its script are fetched.
pub const THREADS_MAX: usize = 8;
const WAITING_MAX: usize = 16_384;

pub const BUSY: Error = Error::coded(Code::TryAgain, "too many scripts are waiting on this node: send it again");

type Job = Box<dyn FnOnce(&mut Sandbox) + Send>;

pub struct Pool {
    memory_bytes_max: usize,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    has_work: Condvar,
}

#[derive(Default)]
struct State {
    waiting: VecDeque<Job>,
    threads: usize,
    idle_threads: usize,
    is_closed: bool,
}

impl Pool {
    pub fn new(memory_bytes_max: usize) -> Self {
        Pool { memory_bytes_max, shared: Arc::default() }
    }

    pub fn submit(&self, job: Job) -> Result<()> {
        let mut state = self.shared.state.lock();
        if state.waiting.len() == WAITING_MAX {
            return Err(BUSY);
        }
        if state.waiting.len() >= state.idle_threads && state.threads < THREADS_MAX {
            let shared = self.shared.clone();
            let memory_bytes_max = self.memory_bytes_max;
            let builder = thread::Builder::new().name("kvd-script".to_owned()).stack_size(STACK_BYTES);
            match builder.spawn(move || shared.work(memory_bytes_max)) {
                Ok(_) => state.threads += 1,
                Err(_) if state.threads > 0 => {}
                Err(error) => {
                    let message = format!("cannot start a thread for scripts: {error}").into();
                    return Err(Error { code: Code::TryAgain, message });
                }
            }
        }
        state.waiting.push_back(job);
        drop(state);
        self.shared.has_work.notify_one();
        Ok(())
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.shared.state.lock().is_closed = true;
        self.shared.has_work.notify_all();
    }
}

impl Shared {
    fn work(&self, memory_bytes_max: usize) {
        let mut sandbox = Sandbox::new(memory_bytes_max);
        while let Some(job) = self.next_job() {
            // A panic is caught so that the pool keeps its thread, with a new sandbox. The job's supervisor notices
            // that the job has ended.
            if catch_unwind(AssertUnwindSafe(|| job(&mut sandbox))).is_err() {
                sandbox = Sandbox::new(memory_bytes_max);
            }
        }
    }

    fn next_job(&self) -> Option<Job> {
        let mut state = self.state.lock();
        while state.waiting.is_empty() && !state.is_closed {
            state.idle_threads += 1;
            self.has_work.wait(&mut state);
            state.idle_threads -= 1;
        }
        state.waiting.pop_front()
    }
}
