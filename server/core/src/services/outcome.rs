//! The wait for the outcome of a write that is in doubt, for clients that cannot repeat it under its request id.
//!
//! The caller sends the write again after each pause. Its shard then returns the stored outcome, or applies the write
//! if no earlier attempt has arrived. The pauses hold no permit and no lock.
//!
//! **Invariant.** The wait ends with its last client, with the node, and before the shards forget the request id.

use crate::{access::Caller, error::Error, frontend::Frontend};
use kvorum_api::{Effect, Retry, backoff::Backoff, limits::REQUEST_ID_AGE_MS_MAX};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pauses grow, so that writes in doubt do not add to an overload that has caused the doubt.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// Tells whether a client still waits for the outcome.
pub type IsAwaited<'a> = &'a (dyn Fn() -> bool + Sync);

pub struct OutcomeWait<'a> {
    is_awaited: IsAwaited<'a>,
    deadline: Instant,
    backoff: Backoff,
}

impl<'a> OutcomeWait<'a> {
    /// Starts the time limit, so it must be called before the first attempt.
    #[must_use]
    pub fn new(is_awaited: IsAwaited<'a>) -> Self {
        let deadline = Instant::now() + Duration::from_millis(REQUEST_ID_AGE_MS_MAX);
        OutcomeWait { is_awaited, deadline, backoff: BACKOFF }
    }

    /// Runs `attempt`, and repeats it if that leaves the write in doubt. Its argument says whether an earlier one has.
    /// Meanwhile the caller's connection is charged the `bytes` of the write, which bounds what all waits hold.
    ///
    /// # Errors
    /// The error of the last attempt, with the effect of all attempts.
    pub(super) async fn repeat<T, F: Future<Output = Result<T, Error>>>(
        mut self,
        frontend: &Frontend,
        caller: &Caller,
        bytes: impl Fn() -> usize,
        attempt: impl Fn(bool) -> F,
    ) -> Result<T, Error> {
        let mut charge = None;
        loop {
            let error = match attempt(charge.is_some()).await {
                Err(error) if charge.is_some() || error.effect() == Effect::Unknown => error,
                outcome => return outcome,
            };
            charge.get_or_insert_with(|| frontend.account(caller).charge(bytes()));
            if !self.pause_after(frontend, &error).await {
                return Err(error.with_unknown_effect());
            }
        }
    }

    /// Pauses after an attempt that has ended in `error`, and returns whether another is due.
    pub async fn pause_after(&mut self, frontend: &Frontend, error: &Error) -> bool {
        if error.retry() == Retry::Never || !self.may_continue(frontend) {
            return false;
        }
        sleep(self.backoff.next_delay()).await;
        self.may_continue(frontend)
    }

    /// A poisoned node calls no peer, so it could never learn the outcome.
    fn may_continue(&self, frontend: &Frontend) -> bool {
        Instant::now() < self.deadline
            && !frontend.is_draining()
            && frontend.node.poison().is_none()
            && (self.is_awaited)()
    }
}
