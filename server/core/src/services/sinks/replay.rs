//! Replays dead letters: sends them to the sink again, oldest first. They go one at a time, since any of them is
//! likely to be rejected.
//!
//! **Invariant.** A dead letter is deleted only after the receiver has confirmed its event, and the last that the
//! receiver has of the key is, or will be, the key's current state.

use super::{
    current_row,
    dead_letter::{DeadLetters, LetterId},
    outlet::Outlet,
};
use crate::{error::Error, frontend::Frontend};
use kvorum_api::{
    consumer::{ConsumerId, Event},
    proto::ReplayConsumerReply,
};
use kvorum_sinks::{Outcome, Source, json};
use serde_json::Value;
use std::{slice, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep_until};

/// How long the delivery of a key's state is tried, even if the call's time is up.
const STATE_TIME_MIN: Duration = Duration::from_secs(1);

pub struct Replay<'a> {
    pub frontend: &'a Frontend,
    pub outlet: Arc<Outlet>,
    pub consumer_id: ConsumerId,
    pub source: Source,
    pub letters: DeadLetters,
}

impl Replay<'_> {
    /// Replays the dead letters above `after`, and starts no attempt once `duration` has passed.
    pub async fn run(&self, after: Option<LetterId>, duration: Duration) -> Result<ReplayConsumerReply, Error> {
        let ids = self.letters.list(after.as_ref(), self.frontend.limits.request_timeout_max).await?;
        let until = Instant::now() + duration;
        let after = after.map(|id| id.text).unwrap_or_default();
        let mut reply = ReplayConsumerReply { after, finished: ids.is_empty(), ..ReplayConsumerReply::default() };
        for id in ids {
            let Some(row) = self.letters.read(&id).await? else { continue };
            let event = self.event_of(&row).await?;
            if !self.is_consumer_unchanged() {
                break;
            }
            let outcome = match event {
                Some(event) => self.send_with_state(event, until).await?,
                None => Ok(Outcome::Rejected("its row holds no event of this consumer".to_owned())),
            };
            if matches!(outcome, Ok(Outcome::Conflict(_))) {
                reply.conflicts += 1;
            }
            match outcome {
                Ok(Outcome::Done) => {
                    self.letters.delete(&id).await?;
                    reply.delivered += 1;
                }
                Ok(Outcome::Conflict(why) | Outcome::Rejected(why)) => {
                    reply.rejected += 1;
                    reply.rejection = format!("event {}: {why}", id.text);
                }
                Ok(Outcome::Retry) => break,
                Err(failure) => {
                    reply.failure = format!("event {}: {failure}", id.text);
                    break;
                }
            }
            reply.after = id.text;
        }
        Ok(reply)
    }

    /// After a drop, a current row may come from another keyspace of the same name.
    fn is_consumer_unchanged(&self) -> bool {
        let map = self.frontend.node.map();
        let Some(row) = map.consumer(&self.source.consumer) else { return false };
        let Some(keyspace) = map.keyspaces.get(&row.keyspace) else { return false };
        row.run == self.source.run && !row.is_paused && !keyspace.is_dropped() && keyspace.name == self.source.keyspace
    }

    async fn event_of(&self, row: &[u8]) -> Result<Option<Event>, Error> {
        let document: Value = serde_json::from_slice(row).unwrap_or_default();
        // The run in a letter's key is a time, so after a clock step an earlier consumer's letter can pass for a
        // new one. Letters of release 0.1.1 have no id.
        if document["consumer_id"].as_u64().is_some_and(|id| id != self.consumer_id.0) {
            return Ok(None);
        }
        let Some(mut event) = json::parse_event(&document["event"]) else { return Ok(None) };
        if !event.key.starts_with(&self.source.prefix) {
            return Ok(None);
        }
        // The keyspace may have come back from a drop under another name.
        event.keyspace = self.source.keyspace.as_str().into();
        if self.outlet.wants_current_row() {
            event.run = self.source.run;
            current_row::refresh(self.frontend, &self.source.keyspace, slice::from_mut(&mut event)).await?;
        }
        Ok(Some(event))
    }

    /// Sends an event, and then the current state of its key for as long as that differs from what was sent last. The
    /// state is read after each delivery, because a worker may have delivered a newer event meanwhile.
    async fn send_with_state(&self, letter: Event, until: Instant) -> Result<Result<Outcome, String>, Error> {
        let mut sent = letter.clone();
        let mut outcome = self.send(&sent, until).await;
        // A table ignores what is older than its row.
        while outcome == Ok(Outcome::Done) && !self.outlet.wants_current_row() {
            let state = self.state_after(&letter).await?;
            // A key that is written between two reads gets its event from a worker, after all that was sent here.
            if has_same_state(&state, &sent) || !has_same_state(&state, &self.state_after(&letter).await?) {
                break;
            }
            if !self.is_consumer_unchanged() {
                return Ok(Ok(Outcome::Retry));
            }
            // An event that has arrived without its correction must not wait for the next call.
            outcome = self.send(&state, until.max(Instant::now() + STATE_TIME_MIN)).await;
            sent = state;
        }
        Ok(outcome)
    }

    /// The current state of the letter's key, as a row of a scan with an id of its own.
    async fn state_after(&self, letter: &Event) -> Result<Event, Error> {
        let mut state = letter.clone();
        state.seq = None;
        state.follows = letter.id();
        state.principal.clear();
        state.transaction.clear();
        current_row::refresh(self.frontend, &self.source.keyspace, slice::from_mut(&mut state)).await?;
        if state.new.is_none() {
            // A receiver that compares versions must let the removal win over the letter.
            state.version.stamp = state.version.stamp.next();
        }
        state.time_ms = state.time_ms.max(state.version.stamp.ms());
        Ok(state)
    }

    /// When the time is up, it returns the last failure, or `Retry` if the receiver has only asked for a pause.
    async fn send(&self, event: &Event, until: Instant) -> Result<Outcome, String> {
        let mut backoff = self.outlet.backoff();
        let mut result = Ok(Outcome::Retry);
        while Instant::now() < until {
            if self.outlet.wait_left().is_zero() {
                let turn = self.outlet.turn().await;
                result = match turn.deliver(&self.source, slice::from_ref(event), self.frontend.access.now_ms()).await {
                    Ok(report) => match report.problem {
                        None => return Ok(report.outcomes[0].clone()),
                        Some(problem) if report.wait.is_zero() => Err(problem),
                        Some(_) => Ok(Outcome::Retry),
                    },
                    Err(error) => Err(error.to_string()),
                };
            }
            let pause = backoff.next_delay().max(self.outlet.wait_left());
            sleep_until(until.min(Instant::now() + pause)).await;
        }
        result
    }
}

/// Whether both events leave their key absent, or with the same write.
fn has_same_state(left: &Event, right: &Event) -> bool {
    left.new.as_ref().map(|_| left.version) == right.new.as_ref().map(|_| right.version)
}
