//! The one rule by which a node repeats a write for a client that cannot do so itself.
//!
//! **Invariant.** A write is repeated only if no attempt can have been applied, or under its request id. Once an
//! attempt is in doubt, so is the write.

use super::{Deadline, Frontend, WriteReply, WriteRequest};
use crate::{
    access::Caller,
    error::{Code, Error},
};
use kvorum_api::{Effect, Retry, backoff::Backoff};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The delays between attempts. They stay short, because a new leader is usually elected within an election timeout.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(100));

/// The least time that must be left for another attempt. With less, a clear refusal could turn into a timeout whose
/// effect is unknown.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(250);

/// What a write does when a quota, an overload or a full disk refuses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Throttling {
    /// The write waits and is repeated, which suits a bulk load.
    Wait,
    /// The write fails, so that an interactive client sees the overload.
    Fail,
}

fn is_throttled(error: &Error) -> bool {
    error.code() == Code::ResourceExhausted
}

fn may_repeat(error: &Error, has_id: bool, throttling: Throttling) -> bool {
    let is_safe = has_id || error.effect() == Effect::None;
    is_safe && error.retry() != Retry::Never && (!is_throttled(error) || throttling == Throttling::Wait)
}

impl Frontend {
    /// [`Frontend::write`], repeated until it succeeds, its timeout has passed or the node drains.
    ///
    /// # Errors
    /// The error of the last attempt, with the effect of all attempts.
    pub async fn write_with_retries(
        &self,
        caller: &Caller,
        mut request: WriteRequest,
        throttling: Throttling,
    ) -> Result<WriteReply, Error> {
        let deadline = Instant::now() + Deadline::total(request.header.timeout, request.bytes(), &self.limits);
        let mut backoff = BACKOFF;
        let mut is_in_doubt = false;
        loop {
            let error = match self.write(caller, request.clone()).await {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            is_in_doubt |= error.effect() == Effect::Unknown;
            let delay = match error.retry() {
                Retry::Later(hint) if is_throttled(&error) => hint.max(backoff.next_delay()),
                _ => backoff.next_delay(),
            };
            let has_time = Instant::now() + delay + ATTEMPT_TIME_MIN < deadline && !self.is_draining();
            if !has_time || !may_repeat(&error, request.id.is_some(), throttling) {
                return Err(if is_in_doubt { error.with_unknown_effect() } else { error });
            }
            sleep(delay).await;
            request.header.timeout = Some(deadline.saturating_duration_since(Instant::now()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        error::Reason,
        frontend::{
            RequestHeader,
            testing::maps::{add, map},
            testing::{Fixture, NOW_MS},
        },
    };
    use kvorum_api::{
        PlacementRange, Refused, ShardId, Sharding, Stamp, WriteError,
        frame::{Condition, Operation},
    };
    use kvorum_storage::RequestId;

    const SHARD: ShardId = ShardId(1);
    const ID: RequestId =
        RequestId { client: 7, sequence: 1, first_sent: Stamp::from_ms(NOW_MS), lowest_unanswered: 1 };

    fn no_quorum() -> WriteError {
        WriteError::NoQuorum { shard: SHARD, why: "no leader".to_owned() }
    }

    fn in_doubt() -> WriteError {
        WriteError::LeadershipLost { shard: SHARD, why: "deposed".to_owned() }
    }

    fn overloaded() -> WriteError {
        Refused::Overloaded { limit: "proposals", max: 1 }.into()
    }

    /// Writes to a shard that first fails with `errors`. Returns the number of attempts, and the error if any.
    async fn write(errors: Vec<WriteError>, id: Option<RequestId>, throttling: Throttling) -> (usize, Option<Error>) {
        let mut map = map();
        add(&mut map, "here", Sharding::Range, vec![(PlacementRange::all(), vec![1])]);
        let fixture = Fixture::new(map, "");
        fixture.shard(1).errors.lock().extend(errors);
        let key = "k".into();
        let put =
            Operation::Put { key, value: "v".into(), ttl_ms: None, condition: Condition::None, return_previous: false };
        let request = WriteRequest { id, ..WriteRequest::new(RequestHeader::of("here"), vec![put]) };
        let caller = Caller::anonymous(fixture.frontend.access.clone(), "test");
        let result = fixture.frontend.write_with_retries(&caller, request, throttling).await;
        let attempts = fixture.shard(1).write_calls.lock().len();
        (attempts, result.err())
    }

    #[tokio::test(start_paused = true)]
    async fn write_in_doubt_is_repeated_only_under_a_request_id() {
        assert!(matches!(write(vec![no_quorum(), in_doubt()], Some(ID), Throttling::Fail).await, (3, None)));
        let (attempts, error) = write(vec![no_quorum(), in_doubt()], None, Throttling::Fail).await;
        assert_eq!((attempts, error.unwrap().effect()), (2, Effect::Unknown));
    }

    #[tokio::test(start_paused = true)]
    async fn write_that_never_succeeds_ends_in_time_with_the_effect_of_all_attempts() {
        for (first, effect) in [(no_quorum(), Effect::None), (in_doubt(), Effect::Unknown)] {
            let started = Instant::now();
            let errors = [vec![first], vec![no_quorum(); 1_000]].concat();
            let error = write(errors, Some(ID), Throttling::Fail).await.1.unwrap();
            assert_eq!((error.reason(), error.effect()), (&Reason::NoQuorum, effect));
            assert!((4..5).contains(&started.elapsed().as_secs()), "{:?}", started.elapsed());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn throttled_write_waits_only_if_asked_to() {
        assert!(matches!(write(vec![overloaded()], None, Throttling::Wait).await, (2, None)));
        assert!(matches!(write(vec![overloaded()], None, Throttling::Fail).await, (1, Some(_))));
    }
}
