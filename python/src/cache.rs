//! Caches in this process: in front of a keyspace, or of a PostgreSQL table.

use crate::{
    convert::{self, Data, Deferred, NONE, Seconds, invalid},
    error::Error,
    op::Op,
    runtime::Owned,
};
use bytes::Bytes;
use kvorum_client::{
    Cp, Keyspace,
    cache::{
        self, CacheOptions, FailedWrite, Fill, NearCache, PostgresBackend, PostgresCache, PostgresOptions, Record,
        Strategy, WriteBehind,
    },
};
use parking_lot::Mutex;
use pyo3::prelude::*;

#[pyclass(frozen, module = "kvorum._native")]
pub struct Cache(Owned<AnyCache>);

#[derive(Clone)]
enum AnyCache {
    Near(NearCache),
    Postgres(PostgresCache, PostgresBackend),
}

/// Evaluates one expression for either type of cache.
macro_rules! with_cache {
    ($any:expr, $cache:ident => $body:expr) => {
        match $any {
            AnyCache::Near($cache) => $body,
            AnyCache::Postgres($cache, _) => $body,
        }
    };
}

/// The keyword arguments of `postgres_cache` that describe the table.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub struct Table {
    url: String,
    table: String,
    key_column: String,
    value_column: String,
    prefix: Option<String>,
    ca: Option<Data>,
    ttl: Seconds,
    timeout: Seconds,
    connections_max: usize,
}

impl Table {
    fn into_options(self) -> PostgresOptions {
        let mut options = PostgresOptions::new(self.url, self.table)
            .columns(self.key_column, self.value_column)
            .ttl(self.ttl.0)
            .timeout(self.timeout.0)
            .connections_max(self.connections_max);
        if let Some(prefix) = self.prefix {
            options = options.prefix(prefix);
        }
        if let Some(ca) = self.ca {
            options = options.ca(ca.0.to_vec());
        }
        options
    }
}

fn cache_options(strategy: &str, staleness: Seconds, bytes_max: u64) -> PyResult<CacheOptions> {
    let strategy = match strategy {
        "cache_aside" => Strategy::CacheAside,
        "read_through" => Strategy::ReadThrough,
        "write_through" => Strategy::WriteThrough,
        "write_behind" => Strategy::WriteBehind(WriteBehind::default()),
        _ => return Err(invalid("strategy is cache_aside, read_through, write_through or write_behind")),
    };
    Ok(CacheOptions::new(strategy, staleness.0).bytes_max(bytes_max))
}

impl Cache {
    pub fn open(
        keyspace: Keyspace<Cp>,
        strategy: &str,
        staleness: Seconds,
        prefix: Data,
        bytes_max: u64,
    ) -> PyResult<Op> {
        let options = cache_options(strategy, staleness, bytes_max)?;
        Ok(Op::new(async move {
            let cache = keyspace.near_cache_of_prefix(prefix.0, options).await?;
            Ok(Cache(Owned::new(AnyCache::Near(cache))))
        }))
    }

    pub fn open_postgres(
        keyspace: Keyspace<Cp>,
        strategy: &str,
        staleness: Seconds,
        table: Table,
        bytes_max: u64,
    ) -> PyResult<Op> {
        let options = cache_options(strategy, staleness, bytes_max)?;
        Ok(Op::new(async move {
            let backend = PostgresBackend::connect(&keyspace, table.into_options()).await?;
            let cache = backend.cache(options).await?;
            Ok(Cache(Owned::new(AnyCache::Postgres(cache, backend))))
        }))
    }
}

#[pymethods]
impl Cache {
    fn get(&self, key: Data) -> PyResult<Op> {
        let any = self.0.get()?.clone();
        Ok(Op::new(async move { Ok(with_cache!(any, cache => cache.get(key.0).await)?.value.map(Data)) }))
    }

    fn lookup(&self, key: Data) -> PyResult<Op> {
        let any = self.0.get()?.clone();
        Ok(Op::new(async move {
            Ok(match with_cache!(any, cache => cache.lookup(key.0))? {
                cache::Lookup::Hit(reply) => Lookup { value: reply.value, fill: None },
                cache::Lookup::Miss(fill) => Lookup { value: None, fill: Some(Owned::new(Mutex::new(Some(fill)))) },
            })
        }))
    }

    fn put(&self, key: Data, value: Data, ttl: Option<Seconds>) -> PyResult<Op> {
        let any = self.0.get()?.clone();
        let ttl = ttl.map(convert::ttl).transpose()?;
        Ok(Op::new(async move {
            match ttl {
                Some(ttl) => with_cache!(any, cache => cache.put_with_ttl(key.0, value.0, ttl).await)?,
                None => with_cache!(any, cache => cache.put(key.0, value.0).await)?,
            }
            Ok(NONE)
        }))
    }

    fn delete(&self, key: Data) -> PyResult<Op> {
        let any = self.0.get()?.clone();
        Ok(Op::new(async move { Ok(with_cache!(any, cache => cache.delete(key.0).await).map(|()| NONE)?) }))
    }

    fn invalidate(&self, key: Data) -> PyResult<Op> {
        let any = self.0.get()?.clone();
        Ok(Op::new(async move {
            let shared = match &any {
                AnyCache::Near(_) => Ok(()),
                AnyCache::Postgres(_, backend) => backend.invalidate(&key.0).await,
            };
            with_cache!(any, cache => cache.invalidate(&key.0));
            shared.map_err(|error| Error::of_backend(&error))?;
            Ok(NONE)
        }))
    }

    fn flush(&self) -> PyResult<Op> {
        let any = self.0.get()?.clone();
        Ok(Op::new(async move { Ok(with_cache!(any, cache => cache.flush().await).map(|()| NONE)?) }))
    }

    fn failed_writes(&self) -> PyResult<Vec<Deferred>> {
        let record = |write: FailedWrite| {
            let error = Error::of_backend(&write.error).0;
            Deferred::record("FailedWrite", (Data(write.key), write.value.map(Data), error, write.is_superseded))
        };
        let failed = with_cache!(self.0.get()?, cache => cache.failed_writes());
        Ok(failed.take().into_iter().map(record).collect())
    }

    fn stats(&self) -> PyResult<Deferred> {
        let it = with_cache!(self.0.get()?, cache => cache.stats());
        let counts = (it.hits + it.pending_hits, it.misses, it.invalidations, it.entries, it.bytes, it.pending_writes);
        Ok(Deferred::record("CacheStats", counts))
    }
}

/// The answer of `Cache.lookup`: a hit with its value, or a miss that can be filled once.
#[pyclass(frozen, module = "kvorum._native")]
pub struct Lookup {
    value: Option<Bytes>,
    /// `None` = a hit.
    fill: Option<Owned<Mutex<Option<Fill>>>>,
}

#[pymethods]
impl Lookup {
    #[getter]
    fn is_hit(&self) -> bool {
        self.fill.is_none()
    }

    #[getter]
    fn value(&self) -> Option<Data> {
        self.value.clone().map(Data)
    }

    /// Caches a value that was read after the lookup. Returns False if the key was written meanwhile.
    #[pyo3(signature = (value, *, ttl = None))]
    fn fill(&self, value: Option<Data>, ttl: Option<Seconds>) -> PyResult<bool> {
        let ttl = ttl.map(convert::ttl).transpose()?;
        let fill = match &self.fill {
            Some(fill) => fill.get()?.lock().take(),
            None => None,
        };
        let Some(fill) = fill else {
            return Err(invalid("only a miss can be filled, and only once: look it up again"));
        };
        Ok(fill.insert(&Record::new(value.map(|value| value.0)).ttl(ttl)))
    }
}
