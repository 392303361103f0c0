//! The moment of a read: resolved once to a snapshot id, which every shard, page and retry then uses.

use super::{KeepAlive, TRANSIENT_KEEP};
use crate::{
    error::{Error, Reason},
    frontend::{Frontend, convert::malformed, router::Keyspace},
};
use kvorum_api::{Mode, ReadAt, ReadLevel, Retry, SnapshotId, proto};
use std::{sync::Arc, time::Duration};

/// How long a node that seems to lag waits for a newer map before it refuses.
const MAP_REFRESH_MAX: Duration = Duration::from_millis(500);

/// A moment that was checked against the keyspaces of a read.
#[derive(Clone, Debug)]
pub struct Moment {
    pub id: SnapshotId,
    /// An id can be made up, so a read takes holds only in the keyspaces that it was authorized for.
    held_id: SnapshotId,
    /// Whether something keeps it for now, so that a short read need not log a hold.
    is_held: bool,
}

impl Moment {
    /// Resolves `at` for a read of `keyspaces` that has passed the gate.
    ///
    /// # Errors
    /// A keyspace has no such moment, or no snapshot can be opened.
    pub async fn resolve(
        frontend: &Frontend,
        at: &ReadAt,
        keyspaces: &[Arc<Keyspace>],
        timeout: Duration,
    ) -> Result<Moment, Error> {
        check_moment(frontend, at, keyspaces)?;
        let ids: Vec<_> = keyspaces.iter().map(|keyspace| keyspace.row.id).collect();
        let id = Box::pin(frontend.node.snapshots().resolve(at, &ids, timeout)).await?;
        let needed_until_ms = frontend.node.stamp().ms() + TRANSIENT_KEEP.as_millis() as u64;
        let is_in_history =
            |keyspace: &Arc<Keyspace>| id.stamp.ms() + keyspace.row.options.history.keep_ms >= needed_until_ms;
        let is_held = *at == ReadAt::NewSnapshot || keyspaces.iter().all(is_in_history);
        Ok(Moment { held_id: SnapshotId::new(frontend.cluster, id.stamp, id.hold, ids), id, is_held })
    }

    /// The moment that another node has resolved, or that a ticket names.
    ///
    /// # Errors
    /// It is no snapshot of this keyspace.
    pub fn of_id(frontend: &Frontend, id: &str, keyspace: &Arc<Keyspace>) -> Result<Moment, Error> {
        let id = parse_id("snapshot", id)?;
        check_mode(keyspace)?;
        check_cluster(frontend, &id)?;
        check_included(&id, keyspace)?;
        let held_id = SnapshotId::new(frontend.cluster, id.stamp, id.hold, vec![keyspace.row.id]);
        Ok(Moment { id, held_id, is_held: true })
    }

    /// Keeps the moment readable until the guard is dropped. If that fails, the read itself is refused.
    #[must_use]
    pub fn keep_alive(&self, frontend: &Arc<Frontend>) -> KeepAlive {
        frontend.node.snapshots().keep_alive(&self.held_id, self.is_held)
    }

    /// Keeps the moment readable for `keep` from now. A named snapshot is left to its owner.
    ///
    /// # Errors
    /// It is gone, or a shard cannot log the hold.
    pub async fn extend(&self, frontend: &Frontend, keep: Duration, timeout: Duration) -> Result<(), Error> {
        if self.id.hold.is_none() {
            Box::pin(frontend.node.snapshots().renew(&self.held_id, keep, timeout)).await?;
        }
        Ok(())
    }

    #[must_use]
    pub fn scope(&self) -> proto::Scope {
        proto::Scope {
            across_shards: true,
            snapshot: self.id.to_string(),
            time_ms: self.id.stamp.ms(),
            warning: String::new(),
        }
    }
}

/// Checks that these keyspaces can have the moment.
pub fn check_moment(frontend: &Frontend, at: &ReadAt, keyspaces: &[Arc<Keyspace>]) -> Result<(), Error> {
    for keyspace in keyspaces {
        check_mode(keyspace)?;
    }
    if let ReadAt::Snapshot(id) = at {
        check_cluster(frontend, id)?;
        for keyspace in keyspaces {
            check_included(id, keyspace)?;
        }
    }
    Ok(())
}

/// Fetches a newer map, if one can be had in a small part of `timeout`.
pub async fn refresh_map(frontend: &Frontend, timeout: Duration) {
    let _ = Box::pin(frontend.node.catch_up_with_map(MAP_REFRESH_MAX.min(timeout / 4))).await;
    frontend.refresh_routes();
}

pub fn parse_id(field: &'static str, text: &str) -> Result<SnapshotId, Error> {
    text.parse::<SnapshotId>().map_err(|error| malformed(field, error.to_string()).into())
}

pub fn check_mode(keyspace: &Keyspace) -> Result<(), Error> {
    if keyspace.row.mode == Mode::Cp {
        return Ok(());
    }
    let problem = format!("{} is an AP keyspace: snapshots and history need one with --mode cp", keyspace.row.name);
    Err(malformed("keyspace", problem).into())
}

pub fn check_cluster(frontend: &Frontend, id: &SnapshotId) -> Result<(), Error> {
    if id.is_of(frontend.cluster) {
        return Ok(());
    }
    Err(not_found("the snapshot is of another cluster: check the endpoints, or take a snapshot of this one"))
}

fn check_included(id: &SnapshotId, keyspace: &Keyspace) -> Result<(), Error> {
    if id.keyspaces.contains(&keyspace.row.id) {
        return Ok(());
    }
    let name = &keyspace.row.name;
    Err(not_found(&format!(
        "the snapshot does not include keyspace {name}, or only a dropped one of that name: take one with `kvctl \
         snapshot create -k {name}`"
    )))
}

pub fn not_found(message: &str) -> Error {
    Error::new(Reason::SnapshotNotFound, message, Retry::Never)
}

/// Converts the moment of a request, if it has one.
///
/// # Errors
/// It has no kind, or a damaged id.
pub fn read_at(at: Option<&proto::PointInTime>) -> Result<Option<ReadAt>, Error> {
    at.map(ReadAt::try_from).transpose().map_err(|error| malformed("at", error.to_string()).into())
}

/// Refuses a level that a read at a moment cannot honour.
///
/// # Errors
/// The caller named another level than `linearizable`.
pub fn check_level(level: Option<ReadLevel>) -> Result<(), Error> {
    match level {
        None | Some(ReadLevel::Linearizable) => Ok(()),
        Some(level) => {
            let message =
                format!("level {level} is not offered at a moment, where every replica gives one answer: leave it out");
            Err(Error::new(Reason::LevelNotOffered, message, Retry::Never).with_detail("field", "level"))
        }
    }
}
