//! The near cache.

use crate::{
    convert::{self, Data, Deferred, NONE, Seconds, invalid},
    error::Error,
    op::Op,
    runtime::Owned,
};
use kvorum_client::{
    Cp, Keyspace,
    cache::{CacheOptions, FailedWrite, NearCache, Strategy, WriteBehind},
};
use pyo3::prelude::*;

#[pyclass(frozen, module = "kvorum._native")]
pub struct Cache(Owned<NearCache>);

impl Cache {
    pub fn open(
        keyspace: Keyspace<Cp>,
        strategy: &str,
        staleness: Seconds,
        prefix: Data,
        bytes_max: u64,
    ) -> PyResult<Op> {
        let strategy = match strategy {
            "read_through" => Strategy::ReadThrough,
            "write_through" => Strategy::WriteThrough,
            "write_behind" => Strategy::WriteBehind(WriteBehind::default()),
            _ => return Err(invalid("strategy is read_through, write_through or write_behind")),
        };
        let options = CacheOptions::new(strategy, staleness.0).bytes_max(bytes_max);
        Ok(Op::new(async move { Ok(Cache(Owned::new(keyspace.near_cache_of_prefix(prefix.0, options).await?))) }))
    }
}

#[pymethods]
impl Cache {
    fn get(&self, key: Data) -> PyResult<Op> {
        let cache = self.0.get()?.clone();
        Ok(Op::new(async move { Ok(cache.get(key.0).await?.value.map(Data)) }))
    }

    fn put(&self, key: Data, value: Data, ttl: Option<Seconds>) -> PyResult<Op> {
        let cache = self.0.get()?.clone();
        let ttl = ttl.map(convert::ttl).transpose()?;
        Ok(Op::new(async move {
            match ttl {
                Some(ttl) => cache.put_with_ttl(key.0, value.0, ttl).await?,
                None => cache.put(key.0, value.0).await?,
            }
            Ok(NONE)
        }))
    }

    fn delete(&self, key: Data) -> PyResult<Op> {
        let cache = self.0.get()?.clone();
        Ok(Op::new(async move { Ok(cache.delete(key.0).await.map(|()| NONE)?) }))
    }

    fn flush(&self) -> PyResult<Op> {
        let cache = self.0.get()?.clone();
        Ok(Op::new(async move { Ok(cache.flush().await.map(|()| NONE)?) }))
    }

    fn failed_writes(&self) -> PyResult<Vec<Deferred>> {
        let record = |write: FailedWrite| {
            let error = Error::of_backend(&write.error).0;
            Deferred::record("FailedWrite", (Data(write.key), write.value.map(Data), error, write.is_superseded))
        };
        Ok(self.0.get()?.failed_writes().take().into_iter().map(record).collect())
    }

    fn stats(&self) -> PyResult<Deferred> {
        let it = self.0.get()?.stats();
        let counts = (it.hits + it.pending_hits, it.misses, it.invalidations, it.entries, it.bytes, it.pending_writes);
        Ok(Deferred::record("CacheStats", counts))
    }
}
