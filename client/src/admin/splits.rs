//! Splits a shard, through [`Admin`].

use super::operators::OperatorDescription;
use crate::{
    admin::{Admin, ShardDescription, Stub},
    error::ClientError,
    kv::write::with_timeout,
};
use bytes::Bytes;
use kvorum_api::{ShardId, proto};

/// Where to split a shard. The default is its middle: by size with range sharding, and by hash otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SplitOptions {
    /// The first key of the second child. With hash sharding, the key's hash is the split point.
    pub at: Option<Bytes>,
    /// Whether to check the split and find its point, but change nothing.
    pub is_dry_run: bool,
}

impl SplitOptions {
    /// Splits at this key.
    #[must_use]
    pub fn at(self, key: impl AsRef<[u8]>) -> Self {
        SplitOptions { at: Some(Bytes::copy_from_slice(key.as_ref())), ..self }
    }

    /// Changes nothing.
    #[must_use]
    pub fn dry_run(self, is_dry_run: bool) -> Self {
        SplitOptions { is_dry_run, ..self }
    }
}

/// A split that was started, or that a dry run found possible.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Split {
    /// The shard's keyspace.
    pub keyspace: String,
    /// Where the second child starts: a key, or two bytes of hash.
    pub point: Bytes,
    /// The operator that carries it out; `None` in a dry run.
    pub operator: Option<OperatorDescription>,
    /// The two children in key order, as planned; none in a dry run.
    pub children: Vec<ShardDescription>,
}

impl Admin {
    /// Starts to split a CP shard into two, on the same nodes. [`Admin::wait_for_operator`] waits for the end.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
    /// use kvorum_api::{OperatorId, ShardId};
    /// use kvorum_client::admin::SplitOptions;
    ///
    /// let admin = client.admin();
    /// let split = admin.split_shard(ShardId(2), SplitOptions::default().at("m")).await?;
    /// if let Some(operator) = split.operator {
    ///     println!("{}", admin.wait_for_operator(OperatorId(operator.id), None).await?.state);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`crate::FailureKind::Request`] for a key outside the shard or inside a kept-together prefix, an AP shard, and
    /// a keyspace with too many shards. Nothing has changed then.
    pub async fn split_shard(&self, shard: ShardId, options: SplitOptions) -> Result<Split, ClientError> {
        let request = proto::SplitRequest { shard: shard.0, at: options.at, dry_run: options.is_dry_run };
        let reply: proto::SplitReply = self
            .change(async |mut admin: Stub, budget| admin.split_shard(with_timeout(request.clone(), budget)).await)
            .await?;
        Ok(Split { keyspace: reply.keyspace, point: reply.point, operator: reply.operator, children: reply.children })
    }
}
