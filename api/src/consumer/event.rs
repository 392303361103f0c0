//! What a consumer gets: events, in batches of one shard.

use super::{BatchToken, named_enum};
use crate::{
    Refused, ShardId, Version,
    collection::{Descriptor, Kind},
    limits::{CONSUMER_BATCH_EVENTS_MAX, CONSUMER_LEASE_MS_MAX, CONSUMER_WAIT_MS_MAX},
};
use bytes::Bytes;
use std::{sync::Arc, time::Duration};
use xxhash_rust::xxh3::xxh3_128;

named_enum! {
    /// What happened to a key.
    EventKind {
        /// It was created, or is a row of the initial scan.
        #[default]
        Insert = 1, "insert";
        /// It was overwritten.
        Modify = 2, "modify";
        /// It was deleted.
        Remove = 3, "remove";
        /// Its time to live ended, or it was evicted.
        Expire = 4, "expire";
    }
}

/// One change to one key, or one row of the initial scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event {
    /// The consumer's run. Each reset starts a higher one.
    pub run: u64,
    /// The shard that delivered it.
    pub shard: ShardId,
    /// The position in the shard's changelog; `None` for a row of the initial scan.
    pub seq: Option<u64>,
    /// The keyspace's name.
    pub keyspace: Arc<str>,
    /// The key as its writer gave it.
    pub key: Bytes,
    /// What happened.
    pub kind: EventKind,
    /// The version of the write; for an expiry, that of the entry that expired.
    pub version: Version,
    /// When it happened, in Unix milliseconds; for a row of the scan, when that was written.
    pub time_ms: u64,
    /// What the key holds now; `None` after a remove or an expiry.
    pub new: Option<Image>,
    /// What it held before, if it held something and the keyspace keeps old values.
    pub old: Option<Image>,
    /// The user that wrote it; empty without access control, for an expiry and for a row of the scan.
    pub principal: String,
    /// The id of the transaction that wrote it; empty for any other change.
    pub transaction: String,
    /// For the current state of a key that a sink gets in a replay: the id of the dead letter that it corrects.
    #[doc(hidden)]
    pub follows: String,
}

impl Event {
    /// The id to deduplicate by, the same at every delivery: `run-shard-seq`. That of a row of the scan is
    /// `run-row-hash`, with a hash of its version and key, so that a split does not change it.
    #[must_use]
    pub fn id(&self) -> String {
        match self.seq {
            Some(seq) => format!("{}-{}-{seq}", self.run, self.shard),
            None => {
                let hash = xxh3_128(&[&self.version.to_bytes()[..], &self.key[..], self.follows.as_bytes()].concat());
                format!("{}-row-{hash:032x}", self.run)
            }
        }
    }

    /// Whether it is a row of the initial scan.
    #[must_use]
    pub fn is_initial(&self) -> bool {
        self.seq.is_none()
    }

    /// Bytes of its key and values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let image_bytes = |image: &Option<Image>| image.as_ref().map_or(0, |image| image.value.len());
        self.key.len() + image_bytes(&self.new) + image_bytes(&self.old)
    }
}

/// What a key held on one side of a change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Image {
    /// The stored bytes. A collection's are JSON.
    pub value: Bytes,
    /// The version of the write that stored them.
    pub version: Version,
    /// When it expires, in Unix milliseconds.
    pub expires_ms: Option<u64>,
    /// Set if it is a hash, set, sorted set, list or stream.
    pub collection: Option<CollectionSummary>,
}

impl Image {
    /// A string that does not expire.
    #[must_use]
    pub fn new(value: Bytes, version: Version) -> Self {
        Image { value, version, expires_ms: None, collection: None }
    }
}

/// The type and size of a collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CollectionSummary {
    /// Its type.
    pub kind: Kind,
    /// The number of its elements.
    pub count: u64,
    /// Whether it is so large that the value is a summary instead of its elements.
    pub is_summary: bool,
}

impl CollectionSummary {
    /// Whether it is a stream. Its value is then always a summary.
    #[must_use]
    pub fn is_stream(&self) -> bool {
        self.kind == Kind::Stream
    }
}

impl From<&Descriptor> for CollectionSummary {
    fn from(descriptor: &Descriptor) -> Self {
        CollectionSummary { kind: descriptor.kind, count: descriptor.count, is_summary: descriptor.paging.is_some() }
    }
}

/// Consecutive events of one shard. The shard hands out nothing else until the batch is acknowledged, given back, or
/// its lease ends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Batch {
    /// Acknowledges the batch.
    pub token: BatchToken,
    /// In order.
    pub events: Vec<Event>,
}

impl Batch {
    /// A batch of these events.
    #[must_use]
    pub fn new(token: BatchToken, events: Vec<Event>) -> Self {
        Batch { token, events }
    }
}

/// How a batch is fetched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FetchOptions {
    /// The most events in the batch. The default is 1,000.
    pub events_max: usize,
    /// How long to wait if there is no event. The default is not to wait.
    pub wait: Duration,
    /// After this time without an acknowledgement, the events are handed out again. The default is 30 seconds.
    pub lease: Duration,
}

impl Default for FetchOptions {
    fn default() -> Self {
        FetchOptions { events_max: 1_000, wait: Duration::ZERO, lease: Duration::from_secs(30) }
    }
}

impl FetchOptions {
    /// Checks the limits.
    ///
    /// # Errors
    /// [`Refused::Malformed`], with the field at fault.
    pub fn validate(&self) -> Result<(), Refused> {
        let within = |field: &'static str, actual: u128, min: u64, max: u64| {
            if (u128::from(min)..=u128::from(max)).contains(&actual) {
                return Ok(());
            }
            let unit = if field == "events_max" { "" } else { " ms" };
            let problem = format!("{actual}{unit} is out of range: give {min} to {max}{unit}");
            Err(Refused::Malformed { field, problem })
        };
        within("events_max", self.events_max as u128, 1, CONSUMER_BATCH_EVENTS_MAX as u64)?;
        within("wait_ms", self.wait.as_millis(), 0, CONSUMER_WAIT_MS_MAX)?;
        within("lease_ms", self.lease.as_millis(), 1, CONSUMER_LEASE_MS_MAX)
    }
}
