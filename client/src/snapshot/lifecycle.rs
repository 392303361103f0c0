//! Creates, renews, releases and lists snapshots.

use super::{SnapshotKeeper, millis};
use crate::{
    Admin, Client, ClientError, Failure,
    admin::ChannelRequest,
    kv::{reply::unexpected_response, write::with_timeout},
    retry::RetryPolicy,
    transport::{channel::Channel, connection::REPLY_BYTES_MAX},
};
use futures::future::BoxFuture;
use kvorum_api::{
    ReadAt, ShardId, SnapshotId,
    proto::{self, snapshots_client::SnapshotsClient},
    snapshot::SNAPSHOT_KEEP_DEFAULT,
};
use std::time::Duration;

/// One moment of some CP keyspaces, which can be read until it expires or is released.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Snapshot {
    /// Its text can be passed to other processes.
    pub id: SnapshotId,
    /// The names of its keyspaces.
    pub keyspaces: Vec<String>,
    /// Its moment, in Unix milliseconds.
    pub time_ms: u64,
    /// When it ends unless it is renewed, in Unix milliseconds.
    pub expires_ms: u64,
    /// The user who created it; empty without access control.
    pub owner: String,
}

impl Snapshot {
    fn read(info: proto::SnapshotInfo) -> Result<Self, ClientError> {
        let proto::SnapshotInfo { id, keyspaces, time_ms, expires_ms, owner } = info;
        let id = id.parse().map_err(|_| unexpected_response("").without_effect())?;
        Ok(Snapshot { id, keyspaces, time_ms, expires_ms, owner })
    }
}

impl From<&Snapshot> for ReadAt {
    fn from(snapshot: &Snapshot) -> Self {
        ReadAt::Snapshot(snapshot.id.clone())
    }
}

/// The result of [`Client::snapshots`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotList {
    /// Oldest first.
    pub snapshots: Vec<Snapshot>,
    /// The shards that did not answer. The list may lack their keyspaces' snapshots.
    pub unreachable_shards: Vec<ShardId>,
}

/// A request for a snapshot that has not been sent: set its options, then `.await` it.
#[must_use = "a snapshot is created when it is awaited"]
#[derive(Debug)]
pub struct CreateSnapshot {
    admin: Admin,
    keep: Duration,
    request: proto::CreateSnapshotRequest,
}

impl Client {
    /// Takes a snapshot of these CP keyspaces, or of all that the caller may read if none is named. It holds every
    /// write that was acknowledged before this call.
    ///
    /// An attempt whose reply is lost may leave a second snapshot behind, which expires.
    pub fn create_snapshot<K: Into<String>>(&self, keyspaces: impl IntoIterator<Item = K>) -> CreateSnapshot {
        let keyspaces = keyspaces.into_iter().map(Into::into).collect();
        let request = proto::CreateSnapshotRequest { keyspaces, ..Default::default() };
        CreateSnapshot { admin: self.admin(), keep: SNAPSHOT_KEEP_DEFAULT, request }
    }

    /// Keeps a snapshot for at least `keep` from now, which is at most an hour.
    ///
    /// # Errors
    /// [`ClientError::is_snapshot_not_found`] if it has ended.
    pub async fn renew_snapshot(&self, id: &SnapshotId, keep: Duration) -> Result<Snapshot, ClientError> {
        let request = proto::RenewSnapshotRequest { id: id.to_string(), keep_ms: millis(keep).max(1) };
        let send = async |channel, budget| stub(channel).renew_snapshot(with_timeout(request.clone(), budget)).await;
        Snapshot::read(call(self.admin(), send).await?)
    }

    /// Renews a snapshot now, and then in the background.
    ///
    /// # Errors
    /// As [`Client::renew_snapshot`].
    pub async fn keep_snapshot_alive(&self, id: &SnapshotId, keep: Duration) -> Result<SnapshotKeeper, ClientError> {
        let snapshot = self.renew_snapshot(id, keep).await?;
        Ok(SnapshotKeeper::start(self.clone(), snapshot, keep))
    }

    /// Ends a snapshot, and returns whether it still existed. Safe to repeat.
    pub async fn release_snapshot(&self, id: &SnapshotId) -> Result<bool, ClientError> {
        let request = proto::ReleaseSnapshotRequest { id: id.to_string() };
        let send = async |channel, budget| stub(channel).release_snapshot(with_timeout(request.clone(), budget)).await;
        Ok(call(self.admin(), send).await?.existed)
    }

    /// Lists the caller's snapshots of these keyspaces, or of all if none is named. An administrator of a keyspace
    /// sees those of every user.
    pub async fn snapshots(&self, keyspaces: &[&str]) -> Result<SnapshotList, ClientError> {
        let keyspaces = keyspaces.iter().map(|name| (*name).to_owned()).collect();
        let request = proto::ListSnapshotsRequest { keyspaces };
        let send = async |channel, budget| stub(channel).list_snapshots(with_timeout(request.clone(), budget)).await;
        let reply = call(self.admin(), send).await?;
        Ok(SnapshotList {
            snapshots: reply.snapshots.into_iter().map(Snapshot::read).collect::<Result<_, _>>()?,
            unreachable_shards: reply.unreachable_shards.into_iter().map(ShardId).collect(),
        })
    }
}

impl CreateSnapshot {
    /// How long it is kept unless it is renewed: ten minutes by default, and at most an hour.
    pub fn keep(mut self, keep: Duration) -> Self {
        self.keep = keep;
        self
    }

    /// Takes it of an earlier moment that is still kept, instead of the present.
    pub fn at(mut self, at: impl Into<ReadAt>) -> Self {
        self.request.at = Some(proto::PointInTime::from(&at.into()));
        self
    }

    /// For one job: the snapshot is not listed, counts towards no limit, and cannot be released.
    pub fn transient(mut self) -> Self {
        self.request.transient = true;
        self
    }

    /// Sets the total timeout over all attempts.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.admin = self.admin.with_timeout(timeout);
        self
    }

    /// Creates the snapshot, and renews it in the background.
    pub async fn keep_alive(self) -> Result<SnapshotKeeper, ClientError> {
        let client = Client { inner: self.admin.inner().clone() };
        let keep = self.keep;
        Ok(SnapshotKeeper::start(client, self.await?, keep))
    }

    async fn run(self) -> Result<Snapshot, ClientError> {
        let request = proto::CreateSnapshotRequest { keep_ms: millis(self.keep).max(1), ..self.request };
        let send = async |channel, budget| stub(channel).create_snapshot(with_timeout(request.clone(), budget)).await;
        Snapshot::read(call(self.admin, send).await?)
    }
}

impl IntoFuture for CreateSnapshot {
    type Output = Result<Snapshot, ClientError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

fn stub(channel: Channel) -> SnapshotsClient<Channel> {
    SnapshotsClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX)
}

/// Sends a request that visits every shard of some keyspaces, and is harmless to repeat.
pub(super) async fn call<T>(admin: Admin, send: impl ChannelRequest<T>) -> Result<T, ClientError> {
    let reply = admin.with_growing_attempts().call(RetryPolicy::Always, send).await;
    Ok(reply.map_err(Failure::without_effect)?)
}
