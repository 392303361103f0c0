//! Drops with options, undrops, purges and protection of keyspaces, through [`Admin`].

use super::{Change, keyspaces_stub};
use crate::{
    admin::{Admin, KeyspaceDescription},
    error::ClientError,
    failure::Failure,
    kv::write::with_timeout,
    retry::RetryPolicy,
};
use kvorum_api::proto;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// How to drop a keyspace. By default the drop can be undone, and is refused if it could tear a transaction.
///
/// ```no_run
/// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
/// use kvorum_client::admin::{DropOptions, UndropOptions};
///
/// let admin = client.admin();
/// admin.drop_keyspace("orders").await?;
/// admin.undrop_keyspace("orders", UndropOptions::default()).await?;
/// admin.drop_keyspace_with("orders", DropOptions::default().now(true)).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct DropOptions {
    now: bool,
    force: bool,
}

impl DropOptions {
    /// Frees the space at once, so that the drop is final. If no live keyspace has the name, purges the dropped ones.
    #[must_use]
    pub fn now(self, now: bool) -> Self {
        DropOptions { now, ..self }
    }

    /// Goes ahead although a shard is silent or has an unfinished transaction, which may be left half applied.
    #[must_use]
    pub fn force(self, force: bool) -> Self {
        DropOptions { force, ..self }
    }
}

/// A finished drop.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DropOutcome {
    /// The keyspace's id.
    pub id: u32,
    /// How long the drop can be undone, unless a disk fills up; `None` if it is final.
    pub undrop_within: Option<Duration>,
    /// What [`DropOptions::force`] went past.
    pub skipped: Vec<String>,
}

/// Which dropped keyspace to bring back, and how. By default the newest of the name, under that name.
#[derive(Clone, Debug, Default)]
pub struct UndropOptions {
    id: u32,
    new_name: String,
    accept_data_loss: bool,
}

impl UndropOptions {
    /// Chooses among several dropped keyspaces of one name.
    #[must_use]
    pub fn id(self, id: u32) -> Self {
        UndropOptions { id, ..self }
    }

    /// Gives it another name. Required if its own was reused.
    #[must_use]
    pub fn new_name(self, name: impl Into<String>) -> Self {
        UndropOptions { new_name: name.into(), ..self }
    }

    /// Required after a forced drop: the keyspace may hold its part of a transaction that others have aborted.
    #[must_use]
    pub fn accept_data_loss(self, accept_data_loss: bool) -> Self {
        UndropOptions { accept_data_loss, ..self }
    }
}

/// The dropped and the protected keyspaces that the caller may see.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Drops {
    /// Those that can be undropped, by id.
    pub dropped: Vec<DroppedKeyspace>,
    /// The names of those that refuse drops.
    pub protected: Vec<String>,
}

/// A keyspace that can be undropped.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DroppedKeyspace {
    /// The name it had.
    pub name: String,
    /// Its id.
    pub id: u32,
    /// `cp` or `ap`.
    pub mode: String,
    /// When it was dropped.
    pub dropped_at: SystemTime,
    /// The time until it is purged, unless a disk fills up.
    pub undrop_within: Duration,
    /// Whether it needs [`UndropOptions::accept_data_loss`].
    pub is_forced: bool,
    /// Whether it needs [`UndropOptions::new_name`].
    pub is_name_reused: bool,
}

impl Admin {
    /// As [`Admin::drop_keyspace`], with options.
    ///
    /// # Errors
    /// As [`Admin::drop_keyspace`].
    pub async fn drop_keyspace_with(&self, name: &str, options: DropOptions) -> Result<DropOutcome, ClientError> {
        let request = proto::DropWithRequest { name: name.to_owned(), now: options.now, force: options.force };
        let send = async |channel, budget| keyspaces_stub(channel).drop(with_timeout(request.clone(), budget)).await;
        let reply = self.call(RetryPolicy::Never, send).await?;
        self.inner().pool.cache.evict(name);
        let undrop_within =
            if reply.undrop_within_ms > 0 { Some(Duration::from_millis(reply.undrop_within_ms)) } else { None };
        Ok(DropOutcome { id: reply.id, undrop_within, skipped: reply.skipped })
    }

    /// Brings a dropped keyspace back, with its id, settings and data.
    ///
    /// # Errors
    /// [`crate::FailureKind::Request`] if it was purged, or needs one of the [`UndropOptions`].
    pub async fn undrop_keyspace(
        &self,
        name: &str,
        options: UndropOptions,
    ) -> Result<KeyspaceDescription, ClientError> {
        let UndropOptions { id, new_name, accept_data_loss } = options;
        let request = proto::UndropRequest { name: name.to_owned(), id, new_name, accept_data_loss };
        let send = async |channel, budget| keyspaces_stub(channel).undrop(with_timeout(request.clone(), budget)).await;
        let keyspace = self.call(RetryPolicy::Never, send).await?;
        self.inner().pool.cache.evict(&keyspace.name);
        Ok(keyspace)
    }

    /// Frees the space of the dropped keyspaces of that name, or only of that with `id`. Returns their ids.
    ///
    /// # Errors
    /// [`crate::FailureKind::Request`] if there is none.
    pub async fn purge_keyspace(&self, name: &str, id: Option<u32>) -> Result<Vec<u32>, ClientError> {
        let request = proto::PurgeRequest { name: name.to_owned(), id: id.unwrap_or(0) };
        let send = async |channel, budget| keyspaces_stub(channel).purge(with_timeout(request.clone(), budget)).await;
        Ok(self.call(RetryPolicy::Never, send).await?.ids)
    }

    /// Makes a keyspace refuse every drop, or allows them again.
    ///
    /// # Errors
    /// As [`Admin::alter_keyspace`].
    pub async fn protect_keyspace(&self, name: &str, protect: bool) -> Result<(), ClientError> {
        let request =
            proto::ChangeKeyspaceRequest { name: name.to_owned(), protect: Some(protect), ..Default::default() };
        self.send_keyspace_change(Change::Alter, request).await?;
        Ok(())
    }

    /// Lists the keyspaces that can be undropped and those that are protected, from the responding node's map.
    ///
    /// # Errors
    /// No node answered.
    pub async fn drops(&self) -> Result<Drops, ClientError> {
        let send = async |channel, budget| {
            keyspaces_stub(channel).list_drops(with_timeout(proto::ListDropsRequest {}, budget)).await
        };
        let reply = self.call(RetryPolicy::Always, send).await.map_err(Failure::without_effect)?;
        let dropped = reply.dropped.into_iter().map(|keyspace| DroppedKeyspace {
            name: keyspace.name,
            id: keyspace.id,
            mode: keyspace.mode,
            dropped_at: UNIX_EPOCH + Duration::from_millis(keyspace.dropped_ms),
            undrop_within: Duration::from_millis(keyspace.undrop_within_ms),
            is_forced: keyspace.forced,
            is_name_reused: keyspace.name_reused,
        });
        Ok(Drops { dropped: dropped.collect(), protected: reply.protected })
    }
}
