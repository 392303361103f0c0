//! The thread that settles layers while writers go on.
//!
//! **Invariant.** It ends with its owner; a wake-up that comes while it works is not lost.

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
        WritebackThread { wakeup, thread: Some(thread.expect("the system gives a few threads at start")) }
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
            // A panic there was a bug that has been printed; dropping is no place for another.
            let _ = thread.join();
        }
    }
}
