//! Creates, inspects, alters, pauses, resets and drops durable consumers, through [`Admin`].

use crate::{
    admin::Admin,
    consumer::{ConsumerSpec, ConsumerStatus, ReplaySummary, Start, stub},
    error::ClientError,
    failure::Failure,
    kv::write::with_timeout,
    retry::RetryPolicy,
};
use kvorum_api::proto;
use kvorum_api::{Feature, consumer::BacklogPolicy};

/// A replay ends after so many calls in a row, of a few seconds each, in which the receiver only asks for a pause.
const IDLE_REPLAY_CALLS_MAX: u32 = 24;

impl Admin {
    /// Creates a [consumer](crate::consumer) of a CP keyspace that keeps the values of its changes. Every write that
    /// is acknowledged after this returns is delivered.
    ///
    /// # Errors
    /// [`crate::FailureKind::Conflict`] if the name is taken; otherwise as [`Admin::alter_keyspace`].
    pub async fn create_consumer(&self, spec: ConsumerSpec) -> Result<ConsumerStatus, ClientError> {
        let request = proto::ConsumerSpec::from(spec);
        let send = async |channel, budget| stub(channel).create(with_timeout(request.clone(), budget)).await;
        let status = self.call(RetryPolicy::Never, send).await?;
        Ok(ConsumerStatus::try_from(status)?)
    }

    /// The consumers of a keyspace, or all that the caller may see, with their state and lag.
    ///
    /// # Errors
    /// No node responded, or the keyspace is unknown.
    pub async fn consumers(&self, keyspace: Option<&str>) -> Result<Vec<ConsumerStatus>, ClientError> {
        let keyspace = keyspace.unwrap_or_default().to_owned();
        self.list_consumers(proto::ListConsumersRequest { keyspace, settings_only: false }).await
    }

    /// Every consumer without its shards and lag, from the responding node's map.
    ///
    /// # Errors
    /// No node responded.
    pub async fn consumer_definitions(&self) -> Result<Vec<ConsumerStatus>, ClientError> {
        self.list_consumers(proto::ListConsumersRequest { keyspace: String::new(), settings_only: true }).await
    }

    async fn list_consumers(&self, request: proto::ListConsumersRequest) -> Result<Vec<ConsumerStatus>, ClientError> {
        let send = async |channel, budget| stub(channel).list(with_timeout(request.clone(), budget)).await;
        let admin = self.clone().with_growing_attempts();
        let reply = admin.call(RetryPolicy::Always, send).await.map_err(Failure::without_effect)?;
        let mut consumers = Vec::new();
        for status in reply.consumers {
            consumers.push(ConsumerStatus::try_from(status)?);
        }
        Ok(consumers)
    }

    /// A consumer's settings, and its state and lag in each shard.
    ///
    /// # Errors
    /// No node responded, or there is no such consumer.
    pub async fn describe_consumer(&self, name: &str) -> Result<ConsumerStatus, ClientError> {
        let request = proto::ConsumerName { name: name.to_owned() };
        let send = async |channel, budget| stub(channel).describe(with_timeout(request.clone(), budget)).await;
        match self.clone().with_growing_attempts().call(RetryPolicy::Always, send).await {
            Ok(status) => Ok(ConsumerStatus::try_from(status)?),
            Err(failure) => Err(failure.without_effect().into()),
        }
    }

    /// Sets or changes the keyspace for the events that a consumer's sink rejects. The consumer keeps its position, and
    /// a shard that has stopped at such an event goes on. Safe to repeat.
    ///
    /// # Errors
    /// As [`Admin::pause_consumer`], also if the consumer has no sink, `keyspace` would be refused at creation, or
    /// the former one has dead letters.
    pub async fn set_consumer_dead_letter(&self, name: &str, keyspace: &str) -> Result<ConsumerStatus, ClientError> {
        self.alter_consumer(name, Some(keyspace), None).await
    }

    /// Changes a consumer's dead-letter keyspace, or what a full backlog does. `None` keeps a setting. The shards
    /// follow within a second or so.
    ///
    /// # Errors
    /// As [`Admin::set_consumer_dead_letter`], also if both are `None`.
    pub async fn alter_consumer(
        &self,
        name: &str,
        dead_letter: Option<&str>,
        on_full: Option<BacklogPolicy>,
    ) -> Result<ConsumerStatus, ClientError> {
        if on_full.is_some() {
            // A node of release 0.1.1 would ignore the field.
            Box::pin(self.require(Feature::BacklogPolicies)).await?;
        }
        let request = proto::AlterConsumerRequest {
            name: name.to_owned(),
            dead_letter: dead_letter.unwrap_or_default().to_owned(),
            on_full: on_full.map(|policy| policy.to_string()).unwrap_or_default(),
        };
        let send = async |channel, budget| stub(channel).alter(with_timeout(request.clone(), budget)).await;
        let status = self.call(RetryPolicy::Never, send).await?;
        Ok(ConsumerStatus::try_from(status)?)
    }

    /// Sends a consumer's dead letters to its sink again, oldest first, and deletes those that the receiver takes. It
    /// makes as many calls as that needs, each with the timeout. Safe to repeat.
    ///
    /// # Errors
    /// As [`Admin::pause_consumer`], also if the consumer is paused or has no dead-letter keyspace. A receiver that
    /// fails or rejects is no error: see [`ReplaySummary::problem`].
    pub async fn replay_consumer(&self, name: &str) -> Result<ReplaySummary, ClientError> {
        let mut summary = ReplaySummary::default();
        let mut after = String::new();
        let mut has_conflicts = false;
        let mut delivered_before_pass = 0;
        let mut idle_calls = 0;
        loop {
            let reply = self.replay_after(name, after).await?;
            after = reply.after;
            summary.delivered += reply.delivered;
            summary.rejected += reply.rejected;
            has_conflicts |= reply.conflicts > 0;
            if reply.rejected > 0 {
                summary.problem = Some(reply.rejection);
            } else if reply.delivered == 0 && !reply.failure.is_empty() {
                summary.problem = Some(reply.failure);
                return Ok(summary);
            }
            idle_calls = if reply.finished || reply.delivered + reply.rejected > 0 { 0 } else { idle_calls + 1 };
            if idle_calls == IDLE_REPLAY_CALLS_MAX {
                summary.problem = Some("the receiver has asked for a long pause".to_owned());
                return Ok(summary);
            }
            if !reply.finished {
                continue;
            }
            if !has_conflicts || summary.delivered == delivered_before_pass {
                return Ok(summary);
            }
            // What this pass delivered may have resolved its conflicts.
            after.clear();
            has_conflicts = false;
            delivered_before_pass = summary.delivered;
            summary = ReplaySummary { delivered: summary.delivered, ..ReplaySummary::default() };
        }
    }

    async fn replay_after(&self, name: &str, after: String) -> Result<proto::ReplayConsumerReply, ClientError> {
        let request = proto::ReplayConsumerRequest { name: name.to_owned(), after };
        let send = async |channel, budget| stub(channel).replay(with_timeout(request.clone(), budget)).await;
        Ok(self.call(RetryPolicy::Never, send).await?)
    }

    /// Stops the delivery. The changes are kept, so the backlog grows. Safe to repeat.
    ///
    /// # Errors
    /// As [`Admin::alter_keyspace`]; also [`crate::FailureKind::Request`] if there is no such consumer.
    pub async fn pause_consumer(&self, name: &str) -> Result<ConsumerStatus, ClientError> {
        let request = proto::ConsumerName { name: name.to_owned() };
        let send = async |channel, budget| stub(channel).pause(with_timeout(request.clone(), budget)).await;
        let status = self.call(RetryPolicy::Never, send).await?;
        Ok(ConsumerStatus::try_from(status)?)
    }

    /// Continues the delivery where it was paused. Safe to repeat.
    ///
    /// # Errors
    /// As [`Admin::pause_consumer`].
    pub async fn resume_consumer(&self, name: &str) -> Result<ConsumerStatus, ClientError> {
        let request = proto::ConsumerName { name: name.to_owned() };
        let send = async |channel, budget| stub(channel).resume(with_timeout(request.clone(), budget)).await;
        let status = self.call(RetryPolicy::Never, send).await?;
        Ok(ConsumerStatus::try_from(status)?)
    }

    /// Gives up the consumer's position, and starts a higher run at `start`. Its events have new ids.
    ///
    /// # Errors
    /// As [`Admin::pause_consumer`].
    pub async fn reset_consumer(&self, name: &str, start: Start) -> Result<ConsumerStatus, ClientError> {
        let request = proto::ResetConsumerRequest { name: name.to_owned(), from: start.to_string() };
        let send = async |channel, budget| stub(channel).reset(with_timeout(request.clone(), budget)).await;
        let status = self.call(RetryPolicy::Never, send).await?;
        Ok(ConsumerStatus::try_from(status)?)
    }

    /// Compares one page of a consumer's table with its keyspace, for `kvctl`.
    #[doc(hidden)]
    pub async fn verify_consumer(
        &self,
        name: &str,
        cursor: bytes::Bytes,
    ) -> Result<proto::VerifyConsumerReply, ClientError> {
        let request = proto::VerifyConsumerRequest { name: name.to_owned(), cursor };
        let send = async |channel, budget| stub(channel).verify(with_timeout(request.clone(), budget)).await;
        // One attempt gets all the time, because the node waits for the consumer.
        self.call(RetryPolicy::Never, send).await.map_err(|failure| failure.without_effect().into())
    }

    /// Removes a consumer. What it has not acknowledged is never delivered.
    ///
    /// # Errors
    /// As [`Admin::pause_consumer`].
    pub async fn drop_consumer(&self, name: &str) -> Result<(), ClientError> {
        let request = proto::ConsumerName { name: name.to_owned() };
        let send = async |channel, budget| stub(channel).delete(with_timeout(request.clone(), budget)).await;
        self.call(RetryPolicy::Never, send).await?;
        Ok(())
    }
}
