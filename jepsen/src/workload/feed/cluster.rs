//! The store of the feed workloads on real nodes, through the client library.

use super::{AGGREGATES, Event, FILTER, GROUP_BY, GroupTotals, Store, Watch};
use crate::workload::{CallError, Caller};
use anyhow::Result;
use bytes::Bytes;
use futures::StreamExt as _;
use kvorum_api::{Effect, Mode, ReadLevel, Receipt};
use kvorum_client::{
    Cp, Keyspace,
    admin::{KeyspaceOptions, KeyspaceSpec},
    cache::{CacheOptions, KeyspaceBackend, NearCache},
    query::Value,
    watch::{self, Start, WatchError, WatchStream},
};
use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// The name of the CP keyspace.
pub const FEED: &str = "feed";
/// The name of the AP keyspace.
pub const AP_FEED: &str = "ap-feed";

const SHARDS: u32 = 3;
const CREATE_TIMEOUT: Duration = Duration::from_secs(30);
/// After this many aggregates the columnar mirror is switched off, or on again.
const AGGREGATES_PER_PHASE: u64 = 100;

/// A columnar keyspace that the feed workloads of one mode share.
pub struct ClusterStore {
    mode: Mode,
    pub(super) name: &'static str,
    /// What its changelog keeps.
    changes: &'static str,
    aggregates: AtomicU64,
}

/// A watch of the client library, and what is needed to open it again.
pub struct ClusterWatch {
    stream: WatchStream,
    keyspace: Keyspace<Cp>,
    prefix: &'static str,
}

impl ClusterStore {
    /// The keyspace of this mode.
    #[must_use]
    pub fn new(mode: Mode) -> Self {
        let name = if mode == Mode::Cp { FEED } else { AP_FEED };
        ClusterStore { mode, name, changes: "keys", aggregates: AtomicU64::new(0) }
    }

    /// A CP keyspace of its own, whose changelog keeps new and old values.
    pub(super) fn with_old_values(name: &'static str) -> Self {
        ClusterStore { name, changes: "new_and_old", ..ClusterStore::new(Mode::Cp) }
    }

    fn level(&self, in_ap: ReadLevel) -> ReadLevel {
        if self.mode == Mode::Cp { ReadLevel::Linearizable } else { in_ap }
    }
}

impl From<WatchError> for CallError {
    fn from(error: WatchError) -> Self {
        CallError { effect: Effect::None, reason: error.to_string() }
    }
}

impl Store for ClusterStore {
    type Backend = KeyspaceBackend;
    type Watch = ClusterWatch;

    async fn prepare(&self, caller: &Caller) -> Result<()> {
        let admin = caller.admin().with_timeout(CREATE_TIMEOUT);
        if !admin.keyspace_options().await?.contains_key(self.name) {
            let mode = self.mode.to_string();
            let shard_by = "hash".to_owned();
            let changes = self.changes.to_owned();
            let spec = KeyspaceSpec { mode, shard_by, shards: SHARDS, changes, ..KeyspaceSpec::default() };
            let settings = caller.settings(spec).options(KeyspaceOptions::default().columnar(true));
            admin.create_keyspace_from(self.name, settings).await?;
        }
        // Waits until every shard serves.
        let keyspace = caller.keyspace(self.name);
        keyspace.aggregate("count()").level(self.level(ReadLevel::All)).timeout(CREATE_TIMEOUT).await?;
        Ok(())
    }

    fn write(
        &self,
        caller: &Caller,
        key: &str,
        value: Option<String>,
    ) -> impl Future<Output = Result<(Receipt, bool), CallError>> + Send + use<> {
        let keyspace = caller.keyspace(self.name);
        let key = key.to_owned();
        async move {
            let written = match value {
                Some(value) => keyspace.put(key, value).await?,
                None => keyspace.delete(key).await?,
            };
            Ok((written.receipt, written.repeated))
        }
    }

    fn read(
        &self,
        caller: &Caller,
        key: &str,
    ) -> impl Future<Output = Result<(Option<Bytes>, Receipt), CallError>> + Send + use<> {
        let get = caller.keyspace(self.name).get(key).level(self.level(ReadLevel::All));
        async { Ok(get.await.map(|reply| (reply.entry.map(|entry| entry.value), reply.receipt))?) }
    }

    fn watch(
        &self,
        caller: &Caller,
        prefix: &'static str,
        initial: bool,
    ) -> impl Future<Output = Result<ClusterWatch, CallError>> + Send + use<> {
        let keyspace = caller.keyspace(self.name);
        async move {
            let watch = keyspace.watch_prefix(prefix).allow_missing_values();
            let stream = if initial { watch.initial() } else { watch }.await?;
            Ok(ClusterWatch { stream, keyspace, prefix })
        }
    }

    fn cache(
        &self,
        caller: &Caller,
        prefix: &'static str,
        options: CacheOptions,
    ) -> impl Future<Output = Result<NearCache, CallError>> + Send + use<> {
        let keyspace = caller.keyspace(self.name);
        async move { Ok(keyspace.near_cache_of_prefix(prefix, options).await?) }
    }

    fn aggregate(&self, caller: &Caller) -> impl Future<Output = Result<GroupTotals, CallError>> + Send + use<> {
        let admin = caller.admin();
        let name = self.name;
        let count = self.aggregates.fetch_add(1, Ordering::Relaxed) + 1;
        let query = caller.keyspace(name).aggregate(AGGREGATES).filter(FILTER).group_by(GROUP_BY);
        let query = query.level(self.level(ReadLevel::Quorum)).timeout(caller.deadline());
        async move {
            if count.is_multiple_of(AGGREGATES_PER_PHASE) {
                let options = KeyspaceOptions::default().columnar((count / AGGREGATES_PER_PHASE).is_multiple_of(2));
                admin.alter_keyspace(name, options.into()).await?;
            }
            let answer = query.await?;
            let group = |row: &Vec<Value>| match &row[..] {
                [name, count, sum] => Some((name.as_str()?.to_owned(), count.as_i64()?, sum.as_i64()?)),
                _ => None,
            };
            // A row of another shape becomes a group that the check does not know.
            let groups = answer.rows.iter().map(|row| group(row).unwrap_or_else(|| (format!("{row:?}"), 1, 0)));
            let receipts = match answer.scope.snapshot {
                Some(_) => Vec::new(),
                None => answer
                    .shards
                    .into_iter()
                    .filter(|shard| super::is_of_one_point(&shard.source_reason))
                    .map(|shard| shard.receipt)
                    .collect(),
            };
            Ok(GroupTotals { groups: groups.collect(), receipts, is_across_shards: answer.scope.across_shards })
        }
    }
}

impl Watch for ClusterWatch {
    fn mark(&mut self) {
        self.stream.marker().mark();
    }

    async fn next(&mut self) -> Result<Event, CallError> {
        loop {
            match self.stream.next().await.expect("a watch ends only after an error")? {
                watch::Event::Change(change) => {
                    let kind = if change.is_initial { "initial".to_owned() } else { change.kind.to_string() };
                    let value = change.entry.entry().map(|entry| entry.value.clone());
                    return Ok(Event::Change { key: change.key, kind, version: change.version, value });
                }
                watch::Event::Progress(instant) => return Ok(Event::Progress(instant)),
                _ => {}
            }
        }
    }

    async fn reopen(&mut self) {
        let start: Start = self.stream.cursor().to_string().parse().expect("a cursor can be read back");
        if let Ok(stream) = self.keyspace.watch_prefix(self.prefix).allow_missing_values().from(start).await {
            self.stream = stream;
        }
    }
}
