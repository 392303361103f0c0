//! The result of one attempt: an outcome for each event, and how long the receiver asks its senders to wait.

use std::time::Duration;

/// What the receiver did with one event. A message holds no secret, key or value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The receiver has confirmed it.
    Done,
    /// It was not sent or not confirmed, through no fault of its own.
    Retry,
    /// A rejection that may pass, as that of a unique index does once another shard has caught up.
    Conflict(String),
    /// The receiver will never take it.
    Rejected(String),
}

/// The receiver's answer to a [`Delivery`](crate::Delivery).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// One for each event, in order.
    pub outcomes: Vec<Outcome>,
    /// The pause that the receiver asks for, or zero.
    pub wait: Duration,
    /// Why some outcomes are [`Outcome::Retry`].
    pub problem: Option<String>,
}

impl Report {
    #[must_use]
    pub fn new(outcomes: Vec<Outcome>) -> Self {
        Report { outcomes, wait: Duration::ZERO, problem: None }
    }

    /// The receiver has confirmed all `count` events.
    #[must_use]
    pub fn done(count: usize) -> Self {
        Report::new(vec![Outcome::Done; count])
    }
}
