//! Tracks whether the client of a blocking pop still waits, because an element that is popped for a client that has
//! left is lost.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};
use tokio::time::Instant;

/// What a connection shares with the transactions that pop for it.
#[derive(Default)]
pub struct Presence {
    has_popped: AtomicBool,
    has_left: AtomicBool,
}

/// A blocking pop that is not proposed yet.
#[derive(Clone)]
pub struct PendingPop {
    /// `None` if the connection is on another node.
    pub presence: Option<Arc<Presence>>,
    pub deadline: Option<Instant>,
}

impl Presence {
    /// Starts a pop whose timeout ends at `deadline`.
    pub fn start_pop(self: &Arc<Self>, deadline: Option<Instant>) -> PendingPop {
        self.has_popped.store(true, Ordering::Relaxed);
        PendingPop { presence: Some(self.clone()), deadline }
    }

    /// Whether the connection must look for the end of its input while commands run.
    pub fn is_watched(&self) -> bool {
        self.has_popped.load(Ordering::Relaxed) && !self.has_left()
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
