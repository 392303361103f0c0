//! Creates, lists and drops the indexes of CP keyspaces, through [`Admin`].

use super::keyspaces_stub;
use crate::{
    admin::Admin,
    error::ClientError,
    failure::{Failure, FailureKind},
    kv::write::with_timeout,
    retry::RetryPolicy,
};
use kvorum_api::{Retry, proto};
use std::time::Duration;
use tokio::time::sleep;

/// A wait polls after the first time, then less and less often.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// How many lists in a row may lack an index that is waited for. The responding node's map may lag.
const MISSES_MAX: u32 = 6;

/// An index, and how far its replicas have built it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct IndexInfo {
    /// The keyspace's name.
    pub keyspace: String,
    /// The JSON field, such as `email` or `address.city`.
    pub field: String,
    /// The type of the constants that it serves, such as `text`.
    pub kind: String,
    /// Whether every replica that answered has built it, and so has at least one of each shard.
    pub is_ready: bool,
    /// The replicas of all shards.
    pub replicas: u64,
    /// Those that have built it. The others scan.
    pub replicas_ready: u64,
    /// Those whose node did not answer.
    pub replicas_unreachable: u64,
    /// The rows that the build has covered, in one copy of the keyspace.
    pub rows: u64,
    /// Those with a value of the type.
    pub rows_indexed: u64,
    /// Those with a value of another type. Every lookup reads them too.
    pub rows_other_type: u64,
}

impl IndexInfo {
    fn read(index: proto::IndexDescription) -> Self {
        IndexInfo {
            keyspace: index.keyspace,
            field: index.field,
            kind: index.r#type,
            is_ready: index.ready,
            replicas: index.replicas,
            replicas_ready: index.replicas_ready,
            replicas_unreachable: index.replicas_unreachable,
            rows: index.rows,
            rows_indexed: index.rows_indexed,
            rows_other_type: index.rows_other_type,
        }
    }
}

impl Admin {
    /// Creates an index on a JSON field of a CP keyspace. `kind` is the type of the constants that queries compare the
    /// field with, such as `text` or `i64`. An index never changes an answer. This returns before the replicas have
    /// built it; until then queries scan.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
    /// let admin = client.admin();
    /// admin.create_index("users", "email", "text").await?;
    /// let index = admin.wait_for_index("users", "email", |_| ()).await?;
    /// println!("{} rows, {} of another type", index.rows_indexed, index.rows_other_type);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`crate::FailureKind::Conflict`] if the field has an index; otherwise as [`Admin::alter_keyspace`].
    pub async fn create_index(&self, keyspace: &str, field: &str, kind: &str) -> Result<IndexInfo, ClientError> {
        let request = proto::CreateIndexRequest {
            keyspace: keyspace.to_owned(),
            field: field.to_owned(),
            r#type: kind.to_owned(),
        };
        let send =
            async |channel, budget| keyspaces_stub(channel).create_index(with_timeout(request.clone(), budget)).await;
        Ok(IndexInfo::read(self.call(RetryPolicy::Never, send).await?))
    }

    /// Drops the index on a field.
    ///
    /// # Errors
    /// As [`Admin::alter_keyspace`]; also [`crate::FailureKind::Request`] if the field has no index.
    pub async fn drop_index(&self, keyspace: &str, field: &str) -> Result<(), ClientError> {
        let request = proto::DropIndexRequest { keyspace: keyspace.to_owned(), field: field.to_owned() };
        let send =
            async |channel, budget| keyspaces_stub(channel).drop_index(with_timeout(request.clone(), budget)).await;
        self.call(RetryPolicy::Never, send).await?;
        Ok(())
    }

    /// The indexes of a keyspace, or of all that the caller may list, with their progress.
    ///
    /// # Errors
    /// No node responded, or the keyspace is unknown.
    pub async fn indexes(&self, keyspace: Option<&str>) -> Result<Vec<IndexInfo>, ClientError> {
        let keyspace = keyspace.unwrap_or_default().to_owned();
        self.list_indexes(proto::ListIndexesRequest { keyspace, definitions_only: false }).await
    }

    /// Only the keyspace, field and type of every index, from the responding node's map.
    ///
    /// # Errors
    /// No node responded.
    pub async fn index_definitions(&self) -> Result<Vec<IndexInfo>, ClientError> {
        self.list_indexes(proto::ListIndexesRequest { keyspace: String::new(), definitions_only: true }).await
    }

    async fn list_indexes(&self, request: proto::ListIndexesRequest) -> Result<Vec<IndexInfo>, ClientError> {
        let send =
            async |channel, budget| keyspaces_stub(channel).list_indexes(with_timeout(request.clone(), budget)).await;
        let reply = self.call(RetryPolicy::Always, send).await.map_err(Failure::without_effect)?;
        Ok(reply.indexes.into_iter().map(IndexInfo::read).collect())
    }

    /// Waits until an index [is ready](IndexInfo::is_ready), however long that takes, and calls `progress` after each
    /// poll. The handle's timeout applies to one poll.
    ///
    /// # Errors
    /// As [`Admin::indexes`]; also [`crate::FailureKind::Request`] if the field has no index.
    pub async fn wait_for_index(
        &self,
        keyspace: &str,
        field: &str,
        mut progress: impl FnMut(&IndexInfo),
    ) -> Result<IndexInfo, ClientError> {
        let mut interval = POLL_INTERVAL_MIN;
        let mut misses = 0;
        loop {
            let indexes = self.indexes(Some(keyspace)).await?;
            match indexes.into_iter().find(|index| index.field == field) {
                Some(index) => {
                    misses = 0;
                    progress(&index);
                    if index.is_ready {
                        return Ok(index);
                    }
                }
                None if misses < MISSES_MAX => misses += 1,
                None => {
                    let message = format!("there is no index on {field:?} in keyspace {keyspace}");
                    let failure = Failure::not_sent("NOT_FOUND", message, None);
                    return Err(Failure { kind: FailureKind::Request, retry: Retry::Never, ..failure }.into());
                }
            }
            sleep(interval).await;
            interval = POLL_INTERVAL_MAX.min(interval * 2);
        }
    }
}
