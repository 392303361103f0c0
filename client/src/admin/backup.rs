//! The calls behind `kvctl backup`.

use super::{Admin, ChannelRequest};
use crate::{
    Client,
    error::ClientError,
    failure::Failure,
    kv::write::with_timeout,
    retry::RetryPolicy,
    transport::{channel::Channel, connection::REPLY_BYTES_MAX},
};
use kvorum_api::proto::{self, backup_client::BackupClient, restores_client::RestoresClient};
use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};
use tokio::time::timeout;
use tonic::Streaming;

/// Handle for backups, from [`Client::backups`]. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Backups(Admin);

impl Client {
    /// Returns a handle for backups. `kvctl backup` creates and restores them.
    #[must_use]
    pub fn backups(&self) -> Backups {
        Backups(self.admin())
    }
}

fn stub(channel: Channel) -> BackupClient<Channel> {
    BackupClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX)
}

/// Sends `$request` to any node with the method `$method`.
macro_rules! call {
    ($backups:ident.$method:ident($request:expr), $policy:ident) => {{
        let request = $request;
        let send = async |channel, budget| stub(channel).$method(with_timeout(Clone::clone(&request), budget)).await;
        $backups.call(RetryPolicy::$policy, send).await
    }};
}

impl Backups {
    /// The time up to which each keyspace is backed up. A keyspace without a backup is not listed.
    ///
    /// # Errors
    /// No node responded, or the caller lacks the read grant on the cluster.
    pub async fn last(&self) -> Result<BTreeMap<String, SystemTime>, ClientError> {
        let reply = self.last_backups().await?;
        let time = |unix_ms| SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(unix_ms));
        Ok(reply.time_ms.into_iter().filter_map(|(name, unix_ms)| Some((name, time(unix_ms)?))).collect())
    }

    async fn call<T>(&self, policy: RetryPolicy, send: impl ChannelRequest<T>) -> Result<T, ClientError> {
        let failed = |failure: Failure| if policy == RetryPolicy::Always { failure.without_effect() } else { failure };
        self.0.call(policy, send).await.map_err(|failure| failed(failure).into())
    }
}

/// For `kvctl` only: the methods of `kv.v1.Backup` and `kv.v1.Restores`.
#[doc(hidden)]
impl Backups {
    pub async fn catalog(&self) -> Result<proto::BackupCatalog, ClientError> {
        call!(self.catalog(proto::BackupCatalogRequest {}), Always)
    }

    pub async fn last_backups(&self) -> Result<proto::LastBackupsReply, ClientError> {
        call!(self.last(proto::LastBackupsRequest {}), Always)
    }

    pub async fn record(&self, times: proto::BackupTimes) -> Result<proto::BackupTimes, ClientError> {
        call!(self.record(times), Always)
    }

    pub async fn begin_restore(
        &self,
        request: proto::BeginRestoreRequest,
    ) -> Result<proto::BackupKeyspace, ClientError> {
        call!(self.begin_restore(request), Never)
    }

    /// As `begin_restore`, with placement settings. Without any it calls `Backup/BeginRestore`, which may be the only
    /// one of the two methods that a Rego policy allows.
    pub async fn begin_restore_with(
        &self,
        restore: proto::BeginRestoreRequest,
        placement: proto::Placement,
    ) -> Result<proto::BackupKeyspace, ClientError> {
        if placement == proto::Placement::default() {
            return self.begin_restore(restore).await;
        }
        let request = proto::BeginPlacedRestoreRequest { restore: Some(restore), placement: Some(placement) };
        let send = async |channel, budget| {
            let mut stub = RestoresClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX);
            stub.begin_placed(with_timeout(request.clone(), budget)).await
        };
        self.call(RetryPolicy::Never, send).await
    }

    pub async fn finish_restore(&self, keyspace: u32, name: String) -> Result<proto::RestoreReply, ClientError> {
        call!(self.finish_restore(proto::FinishRestoreRequest { keyspace, name }), Always)
    }

    pub async fn restore_access(
        &self,
        request: proto::RestoreAccessRequest,
    ) -> Result<proto::RestoreAccessReply, ClientError> {
        call!(self.restore_access(request), Never)
    }

    pub async fn restore_access_with_tokens(
        &self,
        request: proto::RestoreAccessRequest,
    ) -> Result<proto::RestoreAccessReply, ClientError> {
        let send = async |channel, budget| {
            let mut request = with_timeout(request.clone(), budget);
            request.metadata_mut().insert("kvorum-restore-tokens", tonic::metadata::MetadataValue::from_static("1"));
            stub(channel).restore_access(request).await
        };
        self.call(RetryPolicy::Never, send).await
    }

    /// One attempt, at one node.
    pub async fn read(&self, node: &str, request: proto::BackupReadRequest) -> Result<BackupPages, Failure> {
        self.read_on(node, 0, request).await
    }

    /// As `read`, on the connection to the node that has this number. A node limits the streams of each connection.
    pub async fn read_on(
        &self,
        node: &str,
        number: usize,
        request: proto::BackupReadRequest,
    ) -> Result<BackupPages, Failure> {
        let limit = self.0.timeout();
        let channel = self.0.inner().pool.connect(node, None, limit).await?.backup_channel(number);
        let pages = answer(node, limit, stub(channel).read(request)).await?.into_inner();
        Ok(BackupPages { pages, node: node.to_owned() })
    }

    /// One attempt, at one node.
    pub async fn load(&self, node: &str, request: proto::LoadRequest) -> Result<(), Failure> {
        let pool = &self.0.inner().pool;
        let limit = self.0.timeout();
        let connection = pool.connect(node, None, limit).await.map_err(Failure::without_effect)?;
        answer(node, limit, stub(connection.channel()).load(with_timeout(request, limit))).await.map(drop)
    }

    /// One attempt, at one node.
    pub async fn load_records(&self, node: &str, request: proto::LoadRecordsRequest) -> Result<(), Failure> {
        let pool = &self.0.inner().pool;
        let limit = self.0.timeout();
        let connection = pool.connect(node, None, limit).await.map_err(Failure::without_effect)?;
        let mut stub = RestoresClient::new(connection.channel());
        answer(node, limit, stub.load_records(with_timeout(request, limit))).await.map(drop)
    }
}

/// The pages of one shard from one node.
#[doc(hidden)]
#[derive(Debug)]
pub struct BackupPages {
    pages: Streaming<proto::BackupPage>,
    node: String,
}

impl BackupPages {
    pub async fn next(&mut self, limit: Duration) -> Result<proto::BackupPage, Failure> {
        let page = answer(&self.node, limit, self.pages.message()).await?;
        page.ok_or_else(|| Failure::broken(&self.node, "it ended the stream"))
    }
}

async fn answer<T>(
    node: &str,
    limit: Duration,
    call: impl Future<Output = Result<T, tonic::Status>>,
) -> Result<T, Failure> {
    let reply = timeout(limit, call).await.map_err(|_| Failure::no_answer(node, limit))?;
    reply.map_err(|status| Failure::from_status(&status, node))
}
