//! The shared tier: a keyspace that caches rows, and is filled under leases as memcache is (NSDI 2013).
//!
//! | entry | meaning |
//! |---|---|
//! | `=VALUE` | the row's value |
//! | `-` | there is no row |
//! | `?` | a lease: a reader that saw it before reading the table may replace it |
//! | `!MS` | a write has begun. After so many milliseconds it counts as a lease |
//!
//! **Invariant.** A value only replaces the very entry that was there before the table was accessed, and every write
//! replaces the entry after its commit. So a slow load never overwrites a newer write. The write marker is not needed
//! for that: it keeps the old value out if the writer dies after its commit.

use super::{PostgresOptions, error::PostgresError};
use crate::{
    Condition, Cp, Keyspace,
    cache::{BackendError, KeyspaceBackend, Record, near::record_of},
    kv::get::probe_key,
};
use bytes::Bytes;
use kvorum_api::{Mode, ReadLevel, Version};
use std::time::Duration;

const LEASE: &[u8] = b"?";
const NO_ROW: &[u8] = b"-";

/// What the tier holds for a key.
pub(super) enum Slot {
    Filled(Record),
    Lease(Version),
    Writing,
}

pub(super) struct SharedTier {
    pub(super) keyspace: Keyspace<Cp>,
    /// The same keys, for their invalidations, limits and shards.
    pub(super) watched: KeyspaceBackend,
    pub(super) prefix: Bytes,
    /// Of every entry. A full keyspace would evict a shorter-lived lease at once.
    pub(super) ttl: Duration,
    /// Covers a write's three calls: its marker, a connection and the statement.
    write_time_max: Duration,
}

impl SharedTier {
    pub(super) async fn open(keyspace: &Keyspace<Cp>, options: &PostgresOptions) -> Result<Self, BackendError> {
        let keyspace = Keyspace::<Cp>::new(keyspace.read_context().inner, keyspace.name());
        let keyspace = keyspace.with_timeout(options.timeout);
        let prefix = match &options.prefix {
            Some(prefix) => Bytes::from(prefix.clone()),
            None => Bytes::from(format!("{}/{}/", options.table, options.value_column)),
        };
        if keyspace.get(probe_key(&prefix)).await?.receipt.mode != Mode::Cp {
            return Err(BackendError::refused(PostgresError::NotCp(keyspace.name().to_owned())));
        }
        let watched = KeyspaceBackend { keyspace: keyspace.clone(), prefix: prefix.clone() };
        Ok(SharedTier { keyspace, watched, prefix, ttl: options.ttl, write_time_max: options.timeout * 3 })
    }

    pub(super) fn key_of(&self, key: &[u8]) -> Bytes {
        Bytes::from([&self.prefix[..], key].concat())
    }

    pub(super) async fn read(&self, key: &[u8]) -> Result<Option<Slot>, BackendError> {
        let reply = self.keyspace.get(self.key_of(key)).level(ReadLevel::Linearizable).await?;
        let now_ms = reply.receipt.stamp.ms();
        let record = record_of(reply)?;
        let Some(entry) = record.value.clone() else { return Ok(None) };
        let version = record.version.unwrap_or_default();
        let foreign =
            || BackendError::refused(PostgresError::ForeignEntry(self.key_of(key).escape_ascii().to_string()));
        let slot = match &entry[..] {
            [b'=', ..] => Slot::Filled(Record { value: Some(entry.slice(1..)), ..record }),
            NO_ROW => Slot::Filled(Record { value: None, ..record }),
            LEASE => Slot::Lease(version),
            [b'!', digits @ ..] => {
                let write_ms: u64 = String::from_utf8_lossy(digits).parse().map_err(|_| foreign())?;
                if now_ms.saturating_sub(version.stamp.ms()) > write_ms { Slot::Lease(version) } else { Slot::Writing }
            }
            _ => return Err(foreign()),
        };
        Ok(Some(slot))
    }

    /// Drops the value, and ends every earlier lease.
    pub(super) async fn put_lease(&self, key: &[u8]) -> Result<Version, BackendError> {
        self.put(key, Bytes::from_static(LEASE)).await
    }

    pub(super) async fn put_write_marker(&self, key: &[u8]) -> Result<Version, BackendError> {
        self.put(key, Bytes::from(format!("!{}", self.write_time_max.as_millis()))).await
    }

    /// After a write that had no effect. If this fails, the marker ends by its time.
    pub(super) async fn remove_write_marker(&self, key: &[u8], marker: Version) {
        self.replace(key, marker, Bytes::from_static(LEASE)).await;
    }

    /// Caches a value if the lease or marker is still there, and returns its version.
    pub(super) async fn fill(&self, key: &[u8], lease: Version, value: Option<&[u8]>) -> Option<Version> {
        let entry = match value {
            Some(value) => Bytes::from([&b"="[..], value].concat()),
            None => Bytes::from_static(NO_ROW),
        };
        self.replace(key, lease, entry).await
    }

    /// Unconditional, because a bounded keyspace takes an entry that was created on condition of absence for a lock,
    /// and never evicts it.
    async fn put(&self, key: &[u8], entry: Bytes) -> Result<Version, BackendError> {
        let written = self.keyspace.put(self.key_of(key), entry).ttl(self.ttl).await?;
        Ok(written.version().unwrap_or_default())
    }

    async fn replace(&self, key: &[u8], expected: Version, entry: Bytes) -> Option<Version> {
        let put = self.keyspace.put(self.key_of(key), entry).ttl(self.ttl);
        match put.condition(Condition::Version(expected)).await {
            Ok(written) => written.version(),
            Err(error) => {
                if error.not_applied().is_none() {
                    tracing::warn!(%error, "the shared tier of a cache did not take a value");
                }
                None
            }
        }
    }
}
