//! The near cache: a keyspace as the backend of a cache, invalidated by a watch.

use super::{Backend, BackendError, Cache, CacheError, CacheOptions, Invalidation, Record, Stored, Subscription};
use crate::{
    ClientError, Cp, GetReply, IntoBytes, Keyspace, Written,
    failure::UNKNOWN_KEYSPACE,
    kv::{
        get::probe_key,
        operation::{check_key, check_value},
        write::WriteContext,
    },
    options::finite,
    routing::shard_map::KeyspaceMap,
    watch::{ChangeKind, Event, WatchError},
};
use bytes::Bytes;
use futures::StreamExt as _;
use kvorum_api::{Effect, Mode, ReadLevel, Refused, Retry};
use rand::RngExt as _;
use std::{future::ready, time::Duration};

/// A cache in this process in front of a keyspace. From [`Keyspace::near_cache`].
pub type NearCache = Cache<KeyspaceBackend>;

/// A keyspace, or its keys with one prefix, as a [`Backend`].
#[derive(Debug)]
pub struct KeyspaceBackend {
    /// Puts, deletes and gets are the same calls in both modes; the mode comes from the map.
    pub(super) keyspace: Keyspace<Cp>,
    pub(super) prefix: Bytes,
}

impl<M> Keyspace<M> {
    /// Opens a near cache of this keyspace. An AP keyspace needs its `changes` setting and the merge rule `lww`.
    ///
    /// # Errors
    /// An option is out of range, the keyspace cannot be watched, or this handle has a read level other than
    /// `bounded`. A bounded level that is tighter than `staleness_max` replaces it.
    pub async fn near_cache(&self, options: CacheOptions) -> Result<NearCache, CacheError> {
        self.near_cache_of_prefix("", options).await
    }

    /// As [`Keyspace::near_cache`], for the keys with a prefix. Only their changes reach this process, and other keys
    /// are refused.
    ///
    /// # Errors
    /// As [`Keyspace::near_cache`].
    pub async fn near_cache_of_prefix(
        &self,
        prefix: impl IntoBytes,
        mut options: CacheOptions,
    ) -> Result<NearCache, CacheError> {
        let reading = self.read_context();
        match reading.level {
            Some(ReadLevel::Bounded(bound)) => options.staleness_max = options.staleness_max.min(bound),
            Some(level) => return Err(CacheError::Level(level)),
            None => {}
        }
        // Keys may come from untrusted users, so the hash function must not be predictable.
        let hash_seed = reading.inner.rng.lock().random();
        let backend = KeyspaceBackend {
            keyspace: Keyspace::new(reading.inner, &reading.keyspace).with_timeout(reading.timeout),
            prefix: prefix.into_bytes(),
        };
        Cache::with_hash_seed(backend, options, hash_seed).await
    }
}

impl KeyspaceBackend {
    /// The keyspace's mode, unless it cannot be cached. Checked for every call: a name can be dropped and reused.
    async fn mode(&self) -> Result<Mode, BackendError> {
        let reading = self.keyspace.read_context();
        let name = self.keyspace.name();
        let from_map = || reading.inner.pool.cache.read(name, |map| (map.mode, map.merge.clone()));
        let mut known = from_map();
        if known.is_none() {
            // A read learns the map, and its refusal lists the keyspaces that exist.
            let probe = self.keyspace.get(probe_key(&self.prefix)).await;
            known = from_map();
            if let (None, Err(error)) = (&known, probe) {
                return Err(error.into());
            }
        }
        match known {
            Some((mode, merge)) if mode == Mode::Cp || merge == "lww" => Ok(mode),
            Some((_, merge)) => Err(BackendError::refused(format!(
                "keyspace {name} merges by {merge}, and a near cache holds plain values: read it directly, or cache a \
                 keyspace that merges by lww"
            ))),
            None => Err(BackendError::unavailable(format!("the shards of {name} are not known"))),
        }
    }

    /// A put, or without a value a delete.
    async fn write(
        &self,
        key: Bytes,
        value: Option<Bytes>,
        ttl: Option<Duration>,
        context: WriteContext,
    ) -> Result<Stored, BackendError> {
        self.mode().await?;
        let Some(value) = value else {
            let mut delete = self.keyspace.delete(key);
            delete.context = context;
            return Ok(stored_of(&delete.await?));
        };
        let mut put = self.keyspace.put(key, value);
        put.context = context;
        if let Some(ttl) = ttl {
            // The server counts from a whole millisecond; the entry must not expire there before it does here.
            put = put.ttl(ttl.saturating_add(Duration::from_millis(2)));
        }
        Ok(stored_of(&put.await?))
    }
}

impl Backend for KeyspaceBackend {
    async fn load(&self, key: Bytes) -> Result<Record, BackendError> {
        let level = if self.mode().await? == Mode::Cp { ReadLevel::Linearizable } else { ReadLevel::All };
        record_of(self.keyspace.get(key).level(level).await?)
    }

    async fn store(&self, key: Bytes, value: Bytes, ttl: Option<Duration>) -> Result<Stored, BackendError> {
        self.write(key, Some(value), ttl, self.keyspace.write_context()).await
    }

    async fn delete(&self, key: Bytes) -> Result<Stored, BackendError> {
        self.write(key, None, None, self.keyspace.write_context()).await
    }

    /// One call gets all the time: within it the library resolves an unknown outcome under the same request id. A
    /// full disk ends it at once, so that the write leaves its place to the deletes that make room.
    async fn write_within(
        &self,
        key: Bytes,
        value: Option<Bytes>,
        ttl: Option<Duration>,
        time_left: Duration,
    ) -> Result<Stored, BackendError> {
        let timeout = finite(time_left);
        let context = WriteContext { timeout, waits_for_disk_space: false, ..self.keyspace.write_context() };
        self.write(key, value, ttl, context).await
    }

    /// The key's shard, if the keyspace has several.
    fn partition(&self, key: &[u8]) -> Option<u64> {
        let shard_of = |map: &KeyspaceMap| {
            let shard = map.shard_of(&map.sharding.placement_key(&Bytes::copy_from_slice(key)))?;
            if map.shard_count() > 1 { Some(shard.id.0) } else { None }
        };
        self.keyspace.read_context().inner.pool.cache.read(self.keyspace.name(), shard_of)?
    }

    async fn subscribe(&self) -> Result<Subscription, BackendError> {
        self.mode().await?;
        let watch =
            self.keyspace.watch_prefix(&self.prefix).keys_only().by_shard().await.map_err(|error| match error {
                WatchError::Client(error) => error.into(),
                error => BackendError::unavailable(error),
            })?;
        let marker = watch.marker();
        Ok(Subscription::new(watch.filter_map(|event| ready(invalidation_of(event))), move || marker.mark()))
    }

    fn check(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), BackendError> {
        check_key(key).map_err(BackendError::refused)?;
        if !key.starts_with(&self.prefix) {
            return Err(BackendError::refused(format!(
                "key \"{}\" is outside this cache's prefix \"{}\": use the keyspace directly, or a shorter prefix",
                key.escape_ascii(),
                self.prefix.escape_ascii()
            )));
        }
        let Some(value) = value else { return Ok(()) };
        check_value(value).map_err(BackendError::refused)?;
        match self.keyspace.value_bytes_max().filter(|max| value.len() as u64 > *max) {
            Some(max) => Err(BackendError::refused(Refused::OverLimit {
                field: "value",
                actual: value.len() as u64,
                limit: "value_bytes_max",
                max,
                fix: "split the value, or raise the keyspace's limit",
            })),
            None => Ok(()),
        }
    }
}

/// For cache-aside: the reply of a get at `linearizable` (CP) or `all` (AP). Any other may be stale, and is refused.
impl TryFrom<GetReply> for Record {
    type Error = CacheError;

    fn try_from(reply: GetReply) -> Result<Self, CacheError> {
        let is_fresh = matches!(reply.receipt.level, Some(ReadLevel::Linearizable | ReadLevel::All));
        if is_fresh { Ok(record_of(reply)?) } else { Err(CacheError::StaleFill) }
    }
}

/// Gives up the handle of a write with an unknown outcome, which would hold back later writes to its shard.
impl From<ClientError> for BackendError {
    fn from(error: ClientError) -> Self {
        let Some(failure) = error.failure().cloned() else { return BackendError::refused(error) };
        let is_final = failure.retry == Retry::Never || failure.is(UNKNOWN_KEYSPACE) || failure.is_size_quota();
        let classify = match error.effect() {
            Effect::Unknown => BackendError::unknown,
            Effect::None if is_final => BackendError::refused,
            Effect::None => BackendError::unavailable,
        };
        classify(ClientError::from(failure))
    }
}

pub(super) fn record_of(reply: GetReply) -> Result<Record, BackendError> {
    let Some(entry) = reply.entry else { return Ok(Record::new(None)) };
    if let Some(collection) = entry.collection() {
        return Err(BackendError::refused(format!(
            "key \"{}\" holds a {}, and a cache holds plain values: read it from the keyspace",
            entry.key.escape_ascii(),
            collection.kind.name()
        )));
    }
    // The server's clock at the reply, rounded up. Counted from the start of the read, the rest can only be too short.
    let now_ms = reply.receipt.stamp.ms() + 1;
    let ttl = entry.expires_ms.map(|expires_ms| Duration::from_millis(expires_ms.saturating_sub(now_ms)));
    Ok(Record { value: Some(entry.value), version: Some(entry.version), ttl })
}

fn stored_of(written: &Written) -> Stored {
    if written.receipt.mode == Mode::Cp { Stored::Newest(written.version()) } else { Stored::Unordered }
}

fn invalidation_of(event: Result<Event, WatchError>) -> Option<Invalidation> {
    match event {
        // An expiry carries the version of the entry that it removes, and an AP touch that of the entry it changes.
        Ok(Event::Change(change)) if change.kind == ChangeKind::Expire || change.touch.is_some() => {
            Some(Invalidation::Key(change.key, None))
        }
        Ok(Event::Change(change)) => Some(Invalidation::Key(change.key, Some(change.version))),
        Ok(Event::Progress(instant)) => Some(Invalidation::Progress(instant)),
        Ok(Event::ShardProgress(shard, instant)) => Some(Invalidation::PartitionProgress(shard.0, instant)),
        Ok(Event::ShardStarted(_)) => Some(Invalidation::All),
        // A stalled shard loses nothing, and confirms no mark until it has caught up.
        Ok(Event::Stalled(..) | Event::SnapshotDone | Event::Transaction(_) | Event::Resolved(_)) => None,
        Err(error) => {
            tracing::warn!(%error, "the watch of a near cache ended; its entries are dropped");
            None
        }
    }
}
