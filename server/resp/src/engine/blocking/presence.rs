//! Tracks whether a client still waits for its reply. An element that is popped for a client that has left is lost, and
//! such a client needs no outcome.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::Waker,
};
use tokio::time::Instant;

/// What a connection shares with the transactions that run its commands.
pub struct Presence {
    /// Set by its first blocking pop, or its first commit in doubt. Other connections are spared the cost of watching.
    needs_watch: AtomicBool,
    has_left: AtomicBool,
    /// Wakes the connection's task.
    waker: Waker,
}

/// A blocking pop that is not proposed yet.
#[derive(Clone)]
pub struct PendingPop {
    /// `None` if the connection is on another node.
    pub presence: Option<Arc<Presence>>,
    pub deadline: Option<Instant>,
}

impl Presence {
    pub fn new(waker: Waker) -> Self {
        Presence { needs_watch: AtomicBool::new(false), has_left: AtomicBool::new(false), waker }
    }

    pub fn wake(&self) {
        self.waker.wake_by_ref();
    }

    /// Has the connection notice from now on when its client leaves. Returns whether the client is still there.
    pub fn watch(&self) -> bool {
        if !self.needs_watch.swap(true, Ordering::Relaxed) {
            self.wake();
        }
        !self.has_left()
    }

    /// Starts a pop whose timeout ends at `deadline`.
    pub fn start_pop(self: &Arc<Self>, deadline: Option<Instant>) -> PendingPop {
        self.needs_watch.store(true, Ordering::Relaxed);
        PendingPop { presence: Some(self.clone()), deadline }
    }

    /// Whether the connection must look for the end of its input while commands run.
    pub fn is_watched(&self) -> bool {
        self.needs_watch.load(Ordering::Relaxed) && !self.has_left()
    }

    pub fn has_left(&self) -> bool {
        self.has_left.load(Ordering::Relaxed)
    }

    pub fn leave(&self) {
        self.has_left.store(true, Ordering::Relaxed);
    }
}

impl PendingPop {
    pub fn is_over(&self) -> bool {
        self.presence.as_ref().is_some_and(|presence| presence.has_left())
            || self.deadline.is_some_and(|deadline| deadline <= Instant::now())
    }
}
