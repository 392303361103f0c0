//! The background thread that writes memtables back to the engine.
//!
//! **Invariant.** The thread stops when its owner is dropped. A wakeup that arrives while it works is not lost.

use parking_lot::{Condvar, Mutex};
use std::{
    sync::Arc,
    thread::{self, JoinHandle},
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Signal {
    Idle,
    Work,
    Stop,
}

struct Wakeup {
    signal: Mutex<Signal>,
    condvar: Condvar,
}

/// A thread that works whenever it is woken.
pub(super) struct WritebackThread {
    wakeup: Arc<Wakeup>,
    thread: Option<JoinHandle<()>>,
}

impl WritebackThread {
    pub(super) fn start(work: impl Fn() + Send + 'static) -> Self {
        let wakeup = Arc::new(Wakeup { signal: Mutex::new(Signal::Idle), condvar: Condvar::new() });
        let shared = Arc::clone(&wakeup);
        let run = move || {
            loop {
                let mut signal = shared.signal.lock();
                while *signal == Signal::Idle {
                    shared.condvar.wait(&mut signal);
                }
                if *signal == Signal::Stop {
                    return;
                }
                *signal = Signal::Idle;
                drop(signal);
                work();
            }
        };
        let thread = thread::Builder::new().name("engine-buffer".to_owned()).spawn(run);
        WritebackThread { wakeup, thread: Some(thread.expect("failed to spawn the write-back thread")) }
    }

    pub(super) fn wake(&self) {
        let mut signal = self.wakeup.signal.lock();
        if *signal == Signal::Idle {
            *signal = Signal::Work;
            self.wakeup.condvar.notify_one();
        }
    }
}

impl Drop for WritebackThread {
    fn drop(&mut self) {
        *self.wakeup.signal.lock() = Signal::Stop;
        self.wakeup.condvar.notify_one();
        if let Some(thread) = self.thread.take() {
            // A panic in the thread was already printed; do not panic again in `drop`.
            let _ = thread.join();
        }
    }
}
