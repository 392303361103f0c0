//! Converts a keyspace to another mode or sharding while it serves, through [`Admin`].

use super::{diagnostics_stub, keyspaces_stub, status::broadcast};
use crate::{
    admin::{Admin, KeyspaceSpec},
    error::ClientError,
    failure::Failure,
    kv::write::with_timeout,
    retry::RetryPolicy,
};
use kvorum_api::proto;
use std::time::Duration;

/// What a keyspace becomes, and how. What the spec leaves unset stays as it is.
///
/// ```no_run
/// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
/// use kvorum_client::admin::{ConvertOptions, KeyspaceSpec};
///
/// let spec = KeyspaceSpec { mode: "ap".to_owned(), ..KeyspaceSpec::default() };
/// let begun = client.admin().convert_keyspace("carts", ConvertOptions::from(spec).rate(32 << 20)).await?;
/// println!("{}", client.admin().conversion("carts", Some(begun.id)).await?.stage);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ConvertOptions(proto::ConvertRequest);

impl From<KeyspaceSpec> for ConvertOptions {
    fn from(spec: KeyspaceSpec) -> Self {
        ConvertOptions(proto::ConvertRequest { spec: Some(spec), ..Default::default() })
    }
}

impl ConvertOptions {
    /// Sets the replicas of each zone, as in `eu=3,us=3` (AP).
    #[must_use]
    pub fn zone_replicas(mut self, counts: impl Into<String>) -> Self {
        self.0.options.get_or_insert_default().zone_replicas = Some(counts.into());
        self
    }

    /// Limits the copy to so many bytes a second.
    #[must_use]
    pub fn rate(mut self, bytes: u64) -> Self {
        self.0.rate = bytes;
        self
    }

    /// Ends a longer pause of the requests, and tries again later. The default is 1.5 s.
    #[must_use]
    pub fn pause_max(mut self, pause: Duration) -> Self {
        self.0.pause_ms_max = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX).max(1);
        self
    }

    /// Refuses the conversion if the keyspace was converted or replaced since this plan was made.
    #[must_use]
    pub fn planned(mut self, plan: &ConversionPlan) -> Self {
        self.0.source = plan.source;
        self
    }
}

/// What a conversion does.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ConversionPlan {
    /// Of the conversion; 0 unless it is running.
    pub id: u32,
    /// The keyspace's id before it.
    pub source: u32,
    /// The settings and guarantees that change, for people.
    pub changes: Vec<String>,
    /// The features that are refused afterwards.
    pub refused: Vec<String>,
    /// The estimated size of all new replicas; 0 if it was running already.
    pub disk_bytes: u64,
    /// The number of shards afterwards.
    pub shards: u32,
}

/// The state of a conversion.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ConversionStatus {
    /// 0 if there was none.
    pub id: u32,
    /// `none`, `copying`, `comparing`, `following`, `paused`, `done` or `cancelled`.
    pub stage: String,
    /// While it runs.
    pub copied_bytes: u64,
    /// An estimate, while it runs.
    pub total_bytes: u64,
    /// The writes that have yet to be copied.
    pub lag_changes: u64,
    /// What it waits for, or why it was cancelled.
    pub detail: String,
    /// How long requests paused, once it is done.
    pub pause_ms: u64,
    /// Since it began, while it runs.
    pub age_ms: u64,
}

impl ConversionStatus {
    /// Whether it has begun, and is neither done nor cancelled.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.id != 0 && !["done", "cancelled"].contains(&self.stage.as_str())
    }

    fn read(status: proto::ConversionStatus) -> Self {
        let proto::ConversionStatus { id, stage, copied_bytes, total_bytes, lag_changes, detail, pause_ms, age_ms } =
            status;
        ConversionStatus { id, stage, copied_bytes, total_bytes, lag_changes, detail, pause_ms, age_ms }
    }
}

impl Admin {
    /// Makes the checks of [`Admin::convert_keyspace`], and changes nothing.
    ///
    /// # Errors
    /// As [`Admin::convert_keyspace`].
    pub async fn plan_conversion(&self, name: &str, options: ConvertOptions) -> Result<ConversionPlan, ClientError> {
        Box::pin(self.require_features_of(options.0.spec.as_ref())).await?;
        let request = proto::ConvertRequest { name: name.to_owned(), dry_run: true, ..options.0 };
        Ok(self.convert(request).await.map_err(Failure::without_effect)?)
    }

    /// Begins a conversion, or finds the running one to the same settings. The cluster finishes it by itself.
    ///
    /// # Errors
    /// [`crate::FailureKind::Request`] if the keyspace cannot be converted, a node is down or lacks disk space, or
    /// another conversion runs. Otherwise as [`Admin::alter_keyspace`].
    pub async fn convert_keyspace(&self, name: &str, options: ConvertOptions) -> Result<ConversionPlan, ClientError> {
        Box::pin(self.require_features_of(options.0.spec.as_ref())).await?;
        Ok(self.convert(proto::ConvertRequest { name: name.to_owned(), ..options.0 }).await?)
    }

    async fn convert(&self, request: proto::ConvertRequest) -> Result<ConversionPlan, Failure> {
        let send = async |channel, budget| keyspaces_stub(channel).convert(with_timeout(request.clone(), budget)).await;
        let proto::ConvertReply { id, source, changes, refused, disk_bytes, shards } =
            self.call(RetryPolicy::Never, send).await?;
        Ok(ConversionPlan { id, source, changes, refused, disk_bytes, shards })
    }

    /// The state of the keyspace's conversion with this id, or of its latest.
    ///
    /// # Errors
    /// No node answered, or the name or the id is unknown. Only the running and the last ended one are known.
    pub async fn conversion(&self, name: &str, id: Option<u32>) -> Result<ConversionStatus, ClientError> {
        let request = proto::ConversionRequest { name: name.to_owned(), id: id.unwrap_or(0) };
        let send = async |channel, budget| {
            keyspaces_stub(channel).describe_conversion(with_timeout(request.clone(), budget)).await
        };
        let status = self.call(RetryPolicy::Always, send).await;
        Ok(ConversionStatus::read(status.map_err(Failure::without_effect)?))
    }

    /// Cancels a conversion, and returns how it ended: the stage is `done` if it was too late.
    ///
    /// # Errors
    /// As [`Admin::conversion`] and [`Admin::alter_keyspace`].
    pub async fn cancel_conversion(&self, name: &str, id: Option<u32>) -> Result<ConversionStatus, ClientError> {
        let request = proto::ConversionRequest { name: name.to_owned(), id: id.unwrap_or(0) };
        let send = async |channel, budget| {
            keyspaces_stub(channel).cancel_conversion(with_timeout(request.clone(), budget)).await
        };
        Ok(ConversionStatus::read(self.call(RetryPolicy::Never, send).await?))
    }

    /// For `kvctl doctor` only: each node's probe of its shards.
    #[doc(hidden)]
    pub async fn probe_shards(&self) -> Vec<Result<proto::ProbeShardsReply, Failure>> {
        let send = async |channel, budget| {
            diagnostics_stub(channel).probe_shards(with_timeout(proto::ProbeShardsRequest {}, budget)).await
        };
        broadcast(self.inner(), self.timeout(), send).await.into_iter().map(|(_, reply)| reply).collect()
    }
}
