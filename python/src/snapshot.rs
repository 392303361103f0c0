//! Snapshots, the scope of a read, and history.

use crate::{
    convert::{self, Deferred, NONE, invalid},
    error::Error,
    op::Op,
    runtime::Owned,
};
use bytes::Bytes;
use kvorum_api::snapshot::HISTORY_BYTES_DEFAULT;
use kvorum_client::{
    Client, Cp, Keyspace, ReadAt, ReadScope, SnapshotId,
    snapshot::{self, HistoryDescription, SnapshotKeeper},
};
use pyo3::prelude::*;

/// The most versions that one request asks for.
const VERSIONS_PER_PAGE: usize = 1_000;

pub fn moment(text: &str) -> PyResult<ReadAt> {
    text.parse::<ReadAt>().map_err(|error| invalid(format!("at: {error}")))
}

pub fn id(text: &str) -> PyResult<SnapshotId> {
    text.parse::<SnapshotId>().map_err(|error| invalid(error.to_string()))
}

pub fn info(snapshot: snapshot::Snapshot) -> Deferred {
    let time = convert::time(snapshot.time_ms);
    let expires = convert::time(snapshot.expires_ms);
    Deferred::record("SnapshotInfo", (snapshot.id.to_string(), snapshot.keyspaces, time, expires, snapshot.owner))
}

pub fn scope(scope: &ReadScope) -> Deferred {
    let snapshot = scope.snapshot.as_ref().map(ToString::to_string);
    let time = scope.time_ms.map(convert::time);
    Deferred::record("ReadScope", (scope.across_shards, snapshot, time))
}

pub fn history_info(history: HistoryDescription) -> Deferred {
    let keep = history.settings.keep.as_secs_f64();
    let oldest = history.oldest_ms.map(convert::time);
    let bytes_max = match history.settings.bytes_max {
        0 => HISTORY_BYTES_DEFAULT,
        set => set,
    };
    let fields = (keep, bytes_max, history.bytes, oldest, history.cut_by_bytes);
    let unreachable = history.unreachable_shards.len();
    Deferred::record("whole", (Deferred::record("HistoryInfo", fields), unreachable))
}

/// The newest `limit` versions of a key.
pub async fn versions(keyspace: Keyspace<Cp>, key: Bytes, limit: usize) -> Result<Vec<Deferred>, Error> {
    let mut versions = Vec::new();
    let mut before = None;
    loop {
        let mut request = keyspace.history(key.clone()).limit(VERSIONS_PER_PAGE.min(limit - versions.len()) as u32);
        if let Some(before) = before {
            request = request.before(before);
        }
        let page = request.await?;
        for version in page.versions {
            let entry = version.entry.map(convert::entry);
            let since = version.from_ms.map(convert::time);
            versions.push(Deferred::record("KeyVersion", (entry, since, version.until_ms.map(convert::time))));
        }
        before = page.next;
        if before.is_none() || versions.len() >= limit {
            return Ok(versions);
        }
    }
}

/// A snapshot that is renewed until it is released or dropped.
#[pyclass(frozen, module = "kvorum._native")]
pub struct Snapshot {
    keeper: Owned<SnapshotKeeper>,
    client: Owned<Client>,
}

impl Snapshot {
    pub fn new(keeper: SnapshotKeeper, client: Client) -> Self {
        Snapshot { keeper: Owned::new(keeper), client: Owned::new(client) }
    }
}

#[pymethods]
impl Snapshot {
    fn info(&self) -> PyResult<Deferred> {
        Ok(info(self.keeper.get()?.snapshot().clone()))
    }

    fn is_lost(&self) -> PyResult<bool> {
        Ok(self.keeper.get()?.is_lost())
    }

    fn release(&self) -> PyResult<Op> {
        let keeper = self.keeper.get()?;
        keeper.stop();
        let id = keeper.id().clone();
        let client = self.client.get()?.clone();
        Ok(Op::new(async move { Ok(client.release_snapshot(&id).await.map(|_| NONE)?) }))
    }
}
