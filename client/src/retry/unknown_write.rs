//! The handle of a write with an unknown outcome.

use super::{request_id::RequestId, write_call::WriteCall};
use crate::{
    error::ClientError,
    failure::{Failure, REQUEST_ID_EXPIRED},
    kv::reply::Written,
    options::finite,
};
use kvorum_api::{Effect, Retry};
use std::{fmt, time::Duration};

/// A write with an unknown outcome: it may have happened, and may still happen while this handle exists.
///
/// [`UnknownWrite::retry`] resends it with the same id. It is applied at most once, and a duplicate returns the
/// original outcome. Dropping the handle abandons the write: this client's next write makes the shard reject any copy
/// still in flight.
///
/// Holding the handle for long blocks writes to its shard, which keeps a bounded number of outcomes per client. After
/// 768 writes from this client to the shard (each counts from its first send), further ones wait until this one is
/// resolved or dropped, and fail at their deadline with the limit `outcomes_ahead_max`.
///
/// A handle from a bulk call blocks nothing: at that point its write is abandoned, and a retry fails with
/// `REQUEST_ID_EXPIRED`.
pub struct UnknownWrite {
    call: WriteCall,
    id: RequestId,
    failure: Failure,
    timeout: Duration,
}

impl UnknownWrite {
    pub(crate) fn new(call: WriteCall, id: RequestId, failure: Failure, timeout: Duration) -> Self {
        UnknownWrite { call, id, failure, timeout }
    }

    /// Lets later writes abandon this one instead of waiting for it. `timeout` is that of [`UnknownWrite::retry`].
    pub(crate) fn make_expendable(&mut self, timeout: Duration) {
        self.timeout = timeout;
        if let Some(ticket) = self.call.ticket() {
            ticket.make_expendable();
        }
    }

    /// The request id, with which another process can retry the write.
    #[must_use]
    pub fn request_id(&self) -> RequestId {
        self.id
    }

    /// The failure that left the outcome unknown.
    #[must_use]
    pub fn failure(&self) -> &Failure {
        &self.failure
    }

    /// Retries with the same id and the original call's timeout.
    ///
    /// # Errors
    /// As the original write. Without a response the outcome stays unknown, however the new attempts fail.
    pub async fn retry(self) -> Result<Written, ClientError> {
        let timeout = self.timeout;
        self.retry_within(timeout).await
    }

    /// Retries with the same id, for at most `timeout`.
    ///
    /// # Errors
    /// As [`UnknownWrite::retry`].
    pub async fn retry_within(self, timeout: Duration) -> Result<Written, ClientError> {
        if self.call.ticket().is_some_and(|ticket| !ticket.reclaim()) {
            let message = "the write was abandoned to make room for later writes to its shard: read the key to learn \
                           what happened";
            let expired = Failure::not_sent(REQUEST_ID_EXPIRED, message.to_owned(), None);
            let failure = Failure { effect: Effect::Unknown, retry: Retry::Never, ..expired };
            // A caller that retries in a loop must not starve other tasks.
            tokio::task::yield_now().await;
            return Err(ClientError::Unknown(Box::new(UnknownWrite { failure, ..self })));
        }
        match self.call.send_until(finite(timeout)).await {
            Ok(outcome) => outcome,
            Err(error) => {
                let failure = Failure { effect: Effect::Unknown, ..error.failure };
                Err(ClientError::Unknown(Box::new(UnknownWrite { failure, timeout, ..self })))
            }
        }
    }
}

impl fmt::Display for UnknownWrite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "outcome unknown: {}; request id {}", self.failure, self.id)
    }
}

impl fmt::Debug for UnknownWrite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UnknownWrite").field("id", &self.id).field("failure", &self.failure).finish_non_exhaustive()
    }
}
