//! A PostgreSQL table as the backend of a cache, with a keyspace as the tier that all processes share.
//!
//! ```text
//!   Cache (this process) ─▶ shared tier (a CP keyspace) ─▶ table (the system of record)
//! ```

mod database;
mod error;
mod options;
mod shared_tier;
mod statements;

pub use options::PostgresOptions;

use super::{Backend, BackendError, Cache, CacheError, CacheOptions, Invalidation, Record, Stored, Subscription};
use crate::{Cp, IntoBytes, Keyspace};
use bytes::Bytes;
use database::Database;
use error::PostgresError;
use futures::StreamExt as _;
use kvorum_api::Effect;
use rand::RngExt as _;
use shared_tier::{SharedTier, Slot};
use std::{fmt, sync::Arc, time::Duration};

/// A cache in this process in front of a PostgreSQL table. From [`PostgresBackend::cache`].
pub type PostgresCache = Cache<PostgresBackend>;

/// One column of a PostgreSQL table, cached in a keyspace; cheap to clone.
///
/// A load includes every write that a backend with the same keyspace and prefix has acknowledged. After any other
/// write to the table, call [`PostgresBackend::invalidate`], or the old value is served until its time to live ends.
///
/// ```no_run
/// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::cache::CacheError> {
/// use kvorum_client::cache::{CacheOptions, PostgresBackend, PostgresOptions, Strategy};
/// use std::time::Duration;
///
/// let table = PostgresOptions::new("postgres://shop@localhost/shop", "products");
/// let backend = PostgresBackend::connect(&client.keyspace("cache"), table).await?;
/// let products = backend.cache(CacheOptions::new(Strategy::WriteThrough, Duration::from_millis(200))).await?;
/// products.put("apple", "3").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct PostgresBackend {
    database: Arc<Database>,
    tier: Arc<SharedTier>,
}

impl PostgresBackend {
    /// Connects to the database, and checks the table and the keyspace of the shared tier.
    ///
    /// # Errors
    /// An option is out of range, the table or a column is missing or of another type, the keyspace is not CP, or one
    /// of the two cannot be reached.
    pub async fn connect(shared_tier: &Keyspace<Cp>, options: PostgresOptions) -> Result<Self, CacheError> {
        options.check()?;
        let database = Database::connect(&options).await?;
        let tier = SharedTier::open(shared_tier, &options).await?;
        Ok(PostgresBackend { database: Arc::new(database), tier: Arc::new(tier) })
    }

    /// Opens a cache in this process in front of this backend.
    ///
    /// # Errors
    /// An option is out of range, or the keyspace cannot be watched.
    pub async fn cache(&self, options: CacheOptions) -> Result<PostgresCache, CacheError> {
        // Keys may come from untrusted users, so the hash function must not be predictable.
        let hash_seed = self.tier.keyspace.read_context().inner.rng.lock().random();
        Cache::with_hash_seed(self.clone(), options, hash_seed).await
    }

    /// Drops the cached value of a row. Call it after the commit of a write that bypassed the backend. Caches follow
    /// within their staleness bound, or at once after [`Cache::invalidate`].
    ///
    /// # Errors
    /// The key is refused, or the keyspace cannot be written. It is safe to repeat.
    pub async fn invalidate(&self, key: impl IntoBytes) -> Result<(), BackendError> {
        let key = key.into_bytes();
        self.check(&key, None)?;
        self.tier.put_lease(&key).await?;
        Ok(())
    }

    /// The cached value, or the lease under which a load may fill it.
    async fn slot_for_load(&self, key: &[u8]) -> Result<Slot, BackendError> {
        match self.tier.read(key).await? {
            Some(slot) => Ok(slot),
            None => Ok(Slot::Lease(self.tier.put_lease(key).await?)),
        }
    }

    /// A put, or without a value a delete.
    async fn write(&self, key: Bytes, value: Option<Bytes>) -> Result<Stored, BackendError> {
        self.check(&key, value.as_deref())?;
        let marker = self.tier.put_write_marker(&key).await.map_err(before_the_table)?;
        let stored = match self.database.write(&key, value.as_deref()).await {
            Ok(stored) => stored,
            Err(error) => {
                if error.effect() == Effect::None {
                    self.tier.remove_write_marker(&key, marker).await;
                }
                return Err(error);
            }
        };
        if let Some(version) = self.tier.fill(&key, marker, stored.as_deref()).await {
            // A column such as `jsonb` stores another spelling of the value.
            return Ok(if stored == value { Stored::Newest(Some(version)) } else { Stored::Unordered });
        }
        match self.tier.put_lease(&key).await {
            Ok(_) => Ok(Stored::Unordered),
            Err(error) => Err(BackendError::unknown(PostgresError::NotInvalidated(error))),
        }
    }
}

impl Backend for PostgresBackend {
    async fn load(&self, key: Bytes) -> Result<Record, BackendError> {
        self.check(&key, None)?;
        let lease = match self.slot_for_load(&key).await {
            Ok(Slot::Filled(record)) => return Ok(record),
            Ok(Slot::Lease(lease)) => Some(lease),
            Ok(Slot::Writing) => None,
            Err(error) if error.is_refusal() => return Err(error),
            Err(error) => {
                tracing::warn!(%error, "the shared tier of a cache failed; reading PostgreSQL directly");
                None
            }
        };
        let value = self.database.read(&key).await?;
        let version = match lease {
            Some(lease) => self.tier.fill(&key, lease, value.as_deref()).await,
            None => None,
        };
        // What the shared tier did not take, this process must not keep either.
        let ttl = if version.is_some() { self.tier.ttl } else { Duration::ZERO };
        Ok(Record::new(value).version(version).ttl(Some(ttl)))
    }

    async fn store(&self, key: Bytes, value: Bytes, ttl: Option<Duration>) -> Result<Stored, BackendError> {
        if ttl.is_some() {
            return Err(BackendError::refused(PostgresError::TimeToLive));
        }
        self.write(key, Some(value)).await
    }

    async fn delete(&self, key: Bytes) -> Result<Stored, BackendError> {
        self.write(key, None).await
    }

    async fn subscribe(&self) -> Result<Subscription, BackendError> {
        let Subscription { events, mark } = self.tier.watched.subscribe().await?;
        let prefix_bytes = self.tier.prefix.len();
        let without_prefix = move |event: Invalidation| match event {
            Invalidation::Key(key, version) => Invalidation::Key(key.slice(prefix_bytes..), version),
            event => event,
        };
        Ok(Subscription { events: events.map(without_prefix).boxed(), mark })
    }

    fn check(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), BackendError> {
        self.database.statements.check(key, value).map_err(BackendError::refused)?;
        self.tier.watched.check(&self.tier.key_of(key), None)
    }

    fn partition(&self, key: &[u8]) -> Option<u64> {
        self.tier.watched.partition(&self.tier.key_of(key))
    }
}

impl fmt::Debug for PostgresBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresBackend").field("prefix", &self.tier.prefix).finish_non_exhaustive()
    }
}

/// The table is untouched, whatever became of the marker.
fn before_the_table(error: BackendError) -> BackendError {
    if error.effect() == Effect::Unknown { BackendError::unavailable(PostgresError::NotMarked(error)) } else { error }
}
