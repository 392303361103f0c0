//! A channel that outlives the runtime it was opened in.
//!
//! A gRPC channel does its I/O in tasks of the runtime that opened it, and fails every request once they are gone. A
//! client may be used from several runtimes, as tests and blocking wrappers do, so such a channel is opened again.

use super::channel::Channel;
use parking_lot::Mutex;
use tokio::{
    runtime::{Handle, Id},
    task::{AbortHandle, JoinSet},
};

#[derive(Debug, Default)]
pub(crate) struct LazyChannel(Mutex<Option<OpenChannel>>);

#[derive(Debug)]
struct OpenChannel {
    channel: Channel,
    runtime: Id,
    /// A task that ends only with the runtime, or when its set is dropped.
    sentinel: AbortHandle,
    _tasks: JoinSet<()>,
}

impl LazyChannel {
    /// The channel. `open` makes one in the current runtime if there is none, or its runtime has shut down.
    pub(crate) fn get(&self, open: impl FnOnce() -> Channel) -> Channel {
        let mut slot = self.0.lock();
        if let Some(known) = slot.as_ref().filter(|known| !known.sentinel.is_finished()) {
            return known.channel.clone();
        }
        let mut tasks = JoinSet::new();
        let sentinel = tasks.spawn(std::future::pending());
        let channel = open();
        *slot =
            Some(OpenChannel { channel: channel.clone(), runtime: Handle::current().id(), sentinel, _tasks: tasks });
        channel
    }

    /// Forgets the channel if it belongs to another runtime than the caller's. Returns whether it did.
    pub(crate) fn forget_if_foreign(&self) -> bool {
        self.0.lock().take_if(|known| is_foreign(known.runtime)).is_some()
    }
}

/// Whether the caller runs in another runtime than this one.
pub(crate) fn is_foreign(runtime: Id) -> bool {
    Handle::try_current().is_ok_and(|current| current.id() != runtime)
}
