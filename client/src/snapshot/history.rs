//! A keyspace's history: its settings and size, and the versions of one key.

use super::{lifecycle::call, millis};
use crate::{
    Admin, ClientError, Entry, Failure, IntoBytes, Keyspace,
    admin::{Change, keyspaces_stub},
    client::Inner,
    kv::{
        get::{Origin, ReadContext},
        operation::check_key,
        reply::entry_from,
        write::with_timeout,
    },
    retry::{Attempt, Call, RetryPolicy, run},
    routing::{selector::Route, shard_map::Target},
};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::{ReadLevel, ShardId, proto};
use std::{sync::Arc, time::Duration};

/// A change to a keyspace's history settings. `None` keeps the current value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistoryOptions {
    /// As [`HistorySettings::keep`].
    pub keep: Option<Duration>,
    /// As [`HistorySettings::bytes_max`].
    pub bytes_max: Option<u64>,
}

impl HistoryOptions {
    /// Sets how far back reads can go; zero switches the history off.
    #[must_use]
    pub fn keep(self, keep: Duration) -> Self {
        HistoryOptions { keep: Some(keep), ..self }
    }

    /// Sets the history's limit in bytes; 0 is the default.
    #[must_use]
    pub fn bytes_max(self, bytes_max: u64) -> Self {
        HistoryOptions { bytes_max: Some(bytes_max), ..self }
    }

    pub(crate) fn into_proto(self) -> proto::HistoryOptions {
        proto::HistoryOptions { keep_ms: self.keep.map(millis), bytes_max: self.bytes_max }
    }
}

/// How much history a keyspace keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistorySettings {
    /// How far back reads can go. With zero, old versions are kept only while a snapshot is open.
    pub keep: Duration,
    /// The limit of one copy of the history, beyond which the oldest versions go; 0 is the default.
    pub bytes_max: u64,
}

impl HistorySettings {
    fn read(settings: proto::HistorySettings) -> Self {
        HistorySettings { keep: Duration::from_millis(settings.keep_ms), bytes_max: settings.bytes_max }
    }
}

/// What a keyspace's history holds now.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistoryDescription {
    /// The keyspace's settings.
    pub settings: HistorySettings,
    /// The size of one copy.
    pub bytes: u64,
    /// The oldest time that every shard can read, in Unix milliseconds; `None` if nothing is recorded.
    pub oldest_ms: Option<u64>,
    /// Whether the limit in bytes has shortened the history.
    pub cut_by_bytes: bool,
    /// The shards that did not answer, and that the other fields leave out.
    pub unreachable_shards: Vec<ShardId>,
}

impl Admin {
    /// Changes how much history a CP keyspace keeps. Recording begins now, and a shorter time discards older versions.
    ///
    /// # Errors
    /// As [`Admin::alter_keyspace`].
    pub async fn configure_history(
        &self,
        keyspace: &str,
        options: HistoryOptions,
    ) -> Result<HistorySettings, ClientError> {
        let history = Some(options.into_proto());
        let request = proto::ChangeKeyspaceRequest { name: keyspace.to_owned(), history, ..Default::default() };
        let altered = self.send_keyspace_change(Change::Alter, request).await?;
        Ok(HistorySettings::read(altered.history.unwrap_or_default()))
    }

    /// A keyspace's history settings, from the responding node's map.
    pub async fn history_settings(&self, keyspace: &str) -> Result<HistorySettings, ClientError> {
        let request = proto::DescribeHistoryRequest { keyspace: keyspace.to_owned(), settings_only: true };
        Ok(self.describe_history_with(request).await?.settings)
    }

    /// The settings, size and reach of a keyspace's history. It asks every shard.
    pub async fn describe_history(&self, keyspace: &str) -> Result<HistoryDescription, ClientError> {
        let request = proto::DescribeHistoryRequest { keyspace: keyspace.to_owned(), settings_only: false };
        self.describe_history_with(request).await
    }

    async fn describe_history_with(
        &self,
        request: proto::DescribeHistoryRequest,
    ) -> Result<HistoryDescription, ClientError> {
        let send = async |channel, budget| {
            keyspaces_stub(channel).describe_history(with_timeout(request.clone(), budget)).await
        };
        let reply = call(self.clone(), send).await?;
        Ok(HistoryDescription {
            settings: HistorySettings::read(reply.settings.unwrap_or_default()),
            bytes: reply.bytes,
            oldest_ms: reply.oldest_ms,
            cut_by_bytes: reply.cut_by_bytes,
            unreachable_shards: reply.unreachable_shards.into_iter().map(ShardId).collect(),
        })
    }
}

/// One page of a key's versions.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyVersions {
    /// Newest first.
    pub versions: Vec<KeyVersion>,
    /// If there are older versions: the argument of [`KeyHistory::before`] that lists them.
    pub next: Option<u64>,
    /// Versions that ended before this Unix millisecond are not kept; `None` if nothing is recorded.
    pub oldest_ms: Option<u64>,
}

/// What a key held for a period.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyVersion {
    /// `None`: the key did not exist.
    pub entry: Option<Entry>,
    /// In Unix milliseconds; `None` if that is before the history.
    pub from_ms: Option<u64>,
    /// In Unix milliseconds; `None` for the current version.
    pub until_ms: Option<u64>,
}

impl KeyVersion {
    fn read(version: proto::KeyVersion) -> Self {
        KeyVersion {
            entry: version.entry.map(entry_from),
            from_ms: Some(version.from_ms).filter(|from_ms| *from_ms > 0),
            until_ms: version.until_ms,
        }
    }
}

/// A request for a key's versions that has not been sent: set its options, then `.await` it.
#[must_use = "the request is sent when it is awaited"]
#[derive(Debug)]
pub struct KeyHistory {
    context: ReadContext,
    request: proto::KeyHistoryRequest,
}

impl<M> Keyspace<M> {
    /// Lists the versions of a key that the keyspace's history keeps, beginning with the current one.
    ///
    /// A page that has a large collection needs a client [with collections](crate::Client::with_collections).
    pub fn history(&self, key: impl IntoBytes) -> KeyHistory {
        let request = proto::KeyHistoryRequest { key: key.into_bytes(), ..Default::default() };
        KeyHistory { context: self.read_context(), request }
    }
}

impl KeyHistory {
    /// At most this many versions, 100 by default. A page is also bounded in bytes.
    pub fn limit(mut self, versions: u32) -> Self {
        self.request.limit = versions;
        self
    }

    /// Continues after the page that returned this [`KeyVersions::next`].
    pub fn before(mut self, next: u64) -> Self {
        self.request.before = next;
        self
    }

    async fn run(self) -> Result<KeyVersions, ClientError> {
        check_key(&self.request.key)?;
        let call = KeyHistoryCall::new(Origin::Own(&self.context), self.request);
        let response = run(&self.context.inner, &call, self.context.timeout).await;
        let reply = response.map_err(|error| error.failure.without_effect())?.reply;
        Ok(KeyVersions {
            versions: reply.versions.into_iter().map(KeyVersion::read).collect(),
            next: Some(reply.next).filter(|next| *next > 0),
            oldest_ms: reply.oldest_ms,
        })
    }
}

impl IntoFuture for KeyHistory {
    type Output = Result<KeyVersions, ClientError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

pub(crate) struct KeyHistoryCall<'a> {
    origin: Origin<'a>,
    target: Target,
    request: proto::KeyHistoryRequest,
}

impl<'a> KeyHistoryCall<'a> {
    pub(crate) fn new(origin: Origin<'a>, request: proto::KeyHistoryRequest) -> Self {
        KeyHistoryCall { origin, target: Target::Key(request.key.clone()), request }
    }
}

impl Call for KeyHistoryCall<'_> {
    type Reply = proto::KeyHistoryReply;

    fn keyspace(&self) -> &Arc<str> {
        self.origin.keyspace()
    }

    fn target(&self) -> &Target {
        &self.target
    }

    fn route(&self, _default: Option<ReadLevel>) -> Route {
        Route::Leader
    }

    fn retry_policy(&self) -> RetryPolicy {
        RetryPolicy::Always
    }

    fn bytes(&self) -> usize {
        self.request.key.len()
    }

    async fn send(&self, _inner: &Inner, attempt: &Attempt) -> Result<Self::Reply, Failure> {
        let header = self.origin.header(attempt, Bytes::new());
        let request = with_timeout(proto::KeyHistoryRequest { header, ..self.request.clone() }, attempt.budget);
        let reply = attempt.node.snapshots().key_history(request).await;
        Ok(reply.map_err(|status| Failure::from_status(&status, &attempt.node.address))?.into_inner())
    }
}
