//! Workloads of the features that follow the change feed: watches, caches, aggregates and consumers.
//!
//! They run against a [`Store`], so that real nodes and the simulator produce the same histories for the same checks.

mod aggregate;
mod cache;
mod cluster;
mod consumer;
mod consumer_cluster;
mod index;
mod watch;

pub use aggregate::{AGGREGATES, Aggregates, FILTER, GROUP_BY};
pub use cache::Caches;
pub use cluster::{AP_FEED, ClusterStore, FEED};
pub use consumer::{CONSUMED, ConsumerPlan, ConsumerStore, Consumers, Reply, Settlement, Usage};
pub use consumer_cluster::{HOOKED, Webhooks};
pub use index::{INDEXED, IndexLookups};
pub use watch::Watches;

use super::{Call, CallError, Caller, value_of};
use crate::history::Value;
use anyhow::{Result, bail};
use bytes::Bytes;
use kvorum_api::{Mode, Receipt, Version};
use kvorum_client::cache::{Backend, Cache, CacheOptions};
use rand::RngExt as _;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep};

/// How long a final operation is retried, once every fault is healed.
const FINAL_TIMEOUT: Duration = Duration::from_secs(60);
const FINAL_RETRY_DELAY: Duration = Duration::from_millis(100);

/// One keyspace, as the workloads use it. Every call ends within a timeout.
pub trait Store: Send + Sync + 'static {
    /// What its caches read and write.
    type Backend: Backend;
    /// Its watches.
    type Watch: Watch;

    /// Creates the keyspace if it does not exist.
    fn prepare(&self, _caller: &Caller) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Puts or deletes a key on a majority. Also returns whether the request had been applied before.
    fn write(
        &self,
        caller: &Caller,
        key: &str,
        value: Option<String>,
    ) -> impl Future<Output = Result<(Receipt, bool), CallError>> + Send + use<Self>;

    /// Reads a key at `linearizable` or `all`.
    fn read(
        &self,
        caller: &Caller,
        key: &str,
    ) -> impl Future<Output = Result<(Option<Bytes>, Receipt), CallError>> + Send + use<Self>;

    /// Watches a prefix from now, or with `initial` from the current rows.
    fn watch(
        &self,
        caller: &Caller,
        prefix: &'static str,
        initial: bool,
    ) -> impl Future<Output = Result<Self::Watch, CallError>> + Send + use<Self>;

    /// Opens a cache of a prefix.
    fn cache(
        &self,
        caller: &Caller,
        prefix: &'static str,
        options: CacheOptions,
    ) -> impl Future<Output = Result<Cache<Self::Backend>, CallError>> + Send + use<Self>;

    /// Runs the query of [`Aggregates`] at `linearizable` or `quorum`.
    fn aggregate(&self, caller: &Caller) -> impl Future<Output = Result<GroupTotals, CallError>> + Send + use<Self>;
}

/// The answer to an aggregate.
pub struct GroupTotals {
    /// The count and sum of each group.
    pub groups: Vec<(String, i64, i64)>,
    /// The receipt of each shard. None at a snapshot, whose rows are older than the receipts' positions.
    pub receipts: Vec<Receipt>,
    /// Whether it claims to be of one moment.
    pub is_across_shards: bool,
}

/// A running watch.
pub trait Watch: Send + 'static {
    /// Requests an [`Event::Progress`].
    fn mark(&mut self);

    /// The next event. Cancel-safe; an error ends the watch.
    fn next(&mut self) -> impl Future<Output = Result<Event, CallError>> + Send;

    /// Continues from its cursor on a new stream, as another process would.
    fn reopen(&mut self) -> impl Future<Output = ()> + Send {
        async {}
    }
}

/// What a watch reports.
pub enum Event {
    /// A key changed.
    Change {
        /// The key.
        key: Bytes,
        /// `insert`, `modify`, `remove`, or `initial` for a row of the snapshot.
        kind: String,
        /// The version of the write.
        version: Version,
        /// The new value, if there is one and it was kept.
        value: Option<Bytes>,
    },
    /// Every write that was acknowledged before this moment has been reported.
    Progress(Instant),
}

pub(super) fn map<const N: usize>(fields: [(&str, Value); N]) -> Value {
    Value::Map(fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect::<BTreeMap<_, _>>())
}

fn version_value(Version { stamp, actor }: Version) -> Value {
    Value::List([stamp.0, actor.node.0, actor.start.0].map(|number| Value::Int(number.cast_signed())).into())
}

/// Whether a shard's receipt names the state that a query read. A scan with read repair reads each page at another
/// moment, so its vector covers what it shows, and may name writes that earlier pages lack.
pub(crate) fn is_of_one_point(source_reason: &str) -> bool {
    !source_reason.contains("read repair")
}

/// A receipt's log position or version vector, as the checks read it.
fn point_of(receipt: &Receipt) -> Value {
    if receipt.mode == Mode::Cp {
        return map([("position", receipt.position.index.cast_signed().into())]);
    }
    let mut bytes = Vec::new();
    receipt.seen.encode_into(&mut bytes);
    map([("seen", Value::Text(bytes.iter().map(|byte| format!("{byte:02x}")).collect()))])
}

/// A new value, or one time in five `None` for a delete.
fn next_value(caller: &mut Caller) -> Option<i64> {
    caller.rng.random_ratio(4, 5).then(|| caller.unique())
}

/// Puts `encode` of a new value, or deletes the key.
async fn write(store: &impl Store, caller: &mut Caller, key: &str, encode: impl FnOnce(i64) -> String) {
    let value = next_value(caller);
    let call = Call::write(if value.is_some() { "write" } else { "delete" }, key, value.map_or(Value::Nil, Value::Int));
    let write = store.write(caller, key, value.map(encode));
    let made = async {
        let (receipt, is_repeated) = write.await?;
        let mut point = point_of(&receipt);
        if let (Value::Map(fields), true) = (&mut point, is_repeated) {
            fields.insert("repeated".to_owned(), Value::Bool(true));
        }
        Ok((point, Some(receipt)))
    };
    caller.record_with(call, made).await;
}

/// Reads a key from the store. Returns whether it was answered.
async fn read(store: &impl Store, caller: &mut Caller, key: &str) -> bool {
    let read = store.read(caller, key);
    let made =
        async { read.await.map(|(value, it)| (value.map(|value| value_of(&value)).unwrap_or_default(), Some(it))) };
    caller.record_with(Call::read(key), made).await.is_some()
}

/// Reads each key once the cluster is healed.
async fn read_finally(store: &impl Store, caller: &mut Caller, keys: impl Iterator<Item = String>) -> Result<()> {
    let began = Instant::now();
    for key in keys {
        while !read(store, caller, &key).await {
            retry_finally(began, &format!("the read of {key}")).await?;
        }
    }
    Ok(())
}

/// Waits before the next attempt of a final operation, unless its time is over.
pub(super) async fn retry_finally(began: Instant, what: &str) -> Result<()> {
    if began.elapsed() > FINAL_TIMEOUT {
        bail!("{what} did not succeed within {FINAL_TIMEOUT:?}");
    }
    sleep(FINAL_RETRY_DELAY).await;
    Ok(())
}
