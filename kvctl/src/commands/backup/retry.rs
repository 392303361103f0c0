//! Decides whether a `backup create` that keeps running tries again after a failure, or exits.

use super::store_error::StoreError;
use crate::exit::{NotFound, Usage};
use kvorum_client::{ClientError, Failure, FailureKind, Retry};
use std::time::Duration;
use tokio::time::Instant;

const PAUSE: Duration = Duration::from_secs(10);

/// The failures since the last backup.
pub struct Retries {
    limit: Duration,
    /// Before the first backup a failure is likely a wrong argument, and ends the command.
    has_succeeded: bool,
    failing_since: Option<Instant>,
    was_refused: bool,
}

impl Retries {
    pub fn new(limit: Duration) -> Self {
        Retries { limit, has_succeeded: false, failing_since: None, was_refused: false }
    }

    pub fn note_success(&mut self) {
        *self = Retries { has_succeeded: true, ..Retries::new(self.limit) };
    }

    /// For a failure that began before it was reported.
    pub fn note_failing_since(&mut self, since: Instant) {
        self.failing_since.get_or_insert(since);
    }

    /// The pause before the next attempt, or the error to exit with.
    pub fn pause_after(&mut self, error: anyhow::Error) -> anyhow::Result<Duration> {
        if !self.has_succeeded {
            return Err(error);
        }
        // A refusal gets one more attempt, since the credentials may be about to be renewed.
        let is_refused = is_refusal(&error);
        if is_refused && self.was_refused {
            return Err(error.context("no further backup can be made"));
        }
        self.was_refused = is_refused;
        if self.failing_since.get_or_insert_with(Instant::now).elapsed() >= self.limit {
            return Err(error.context("backups have failed for longer than --retry-for"));
        }
        crate::exit::print_stderr(&format!("warning: the backup failed, and is tried again: {error:#}"));
        Ok(PAUSE.min(self.limit))
    }
}

/// Whether the credentials are refused. TLS may fail with one node only, whose certificate the others do not share.
pub fn is_denied(failure: &Failure) -> bool {
    failure.kind == FailureKind::Denied && failure.retry != Retry::Elsewhere
}

/// Whether waiting does not end the failure.
fn is_refusal(error: &anyhow::Error) -> bool {
    if let Some(client) = error.downcast_ref::<ClientError>() {
        return client.failure().is_none_or(|it| is_denied(it) || it.kind == FailureKind::Request);
    }
    if let Some(store) = error.downcast_ref::<StoreError>() {
        return store.problem.is_refusal();
    }
    error.is::<Usage>() || error.is::<NotFound>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_refusal_or_a_long_outage_ends_the_command() {
        let refusal = || anyhow::Error::from(NotFound("no keyspace".to_owned()));
        let outage = || anyhow::anyhow!("no answer");
        let mut retries = Retries::new(Duration::from_secs(3_600));
        assert!(retries.pause_after(outage()).is_err());
        retries.note_success();
        for error in [outage(), outage(), refusal(), outage(), refusal()] {
            assert_eq!(retries.pause_after(error).unwrap(), PAUSE);
        }
        assert!(retries.pause_after(refusal()).unwrap_err().is::<NotFound>());
        retries.note_success();
        assert!(retries.pause_after(refusal()).is_ok());
        retries.limit = Duration::ZERO;
        assert!(retries.pause_after(outage()).is_err());
    }
}
