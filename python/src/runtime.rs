//! The tokio runtime of this process, and values that belong to it.
//!
//! **Invariant.** A forked child neither uses nor drops what it inherited: the threads behind it do not exist there.

use parking_lot::Mutex;
use pyo3::{exceptions::PyRuntimeError, prelude::*};
use tokio::runtime::{Builder, Handle};

/// Callers poll their own requests, so these threads only move bytes and run timers.
const THREADS: usize = 2;

/// The runtime, started on first use in each process.
pub fn handle() -> Handle {
    // Locked only with the GIL, so never during a fork.
    static RUNTIME: Mutex<Option<(u32, Handle)>> = Mutex::new(None);
    Handle::try_current().unwrap_or_else(|_| {
        let mut current = RUNTIME.lock();
        let process = std::process::id();
        current.take_if(|(owner, _)| *owner != process);
        let start = || {
            let runtime =
                Builder::new_multi_thread().worker_threads(THREADS).thread_name("kvorum").enable_all().build();
            (process, Box::leak(Box::new(runtime.expect("the process can start threads"))).handle().clone())
        };
        current.get_or_insert_with(start).1.clone()
    })
}

/// A value that is used and dropped only in the process that made it, and is dropped within the runtime.
pub struct Owned<T> {
    value: Option<T>,
    process: u32,
    runtime: Handle,
}

impl<T> Owned<T> {
    pub fn new(value: T) -> Self {
        Owned { value: Some(value), process: std::process::id(), runtime: handle() }
    }

    fn is_ours(&self) -> bool {
        self.process == std::process::id()
    }

    pub fn get(&self) -> PyResult<&T> {
        match &self.value {
            Some(value) if self.is_ours() => Ok(value),
            _ => Err(inherited()),
        }
    }

    pub fn get_mut(&mut self) -> PyResult<(&mut T, &Handle)> {
        let is_ours = self.is_ours();
        match &mut self.value {
            Some(value) if is_ours => Ok((value, &self.runtime)),
            _ => Err(inherited()),
        }
    }
}

fn inherited() -> PyErr {
    PyRuntimeError::new_err("this client was made before the process forked: call kvorum.connect() again in the child")
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        if self.is_ours() {
            let _runtime = self.runtime.enter();
            self.value = None;
        } else {
            std::mem::forget(self.value.take());
        }
    }
}
