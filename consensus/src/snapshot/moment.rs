//! Checks the keyspaces and the id of a snapshot, and resolves a time or an age to an id.

use super::{SnapshotError, error::in_future};
use crate::{
    metadata::{ClusterMap, KeyspaceRow},
    shared::context::NodeContext,
    txn::{router::Router, snapshot_replica::time_left},
};
use kvorum_api::{KeyspaceId, Mode, ReadAt, ReadError, Refused, SnapshotId, Stamp, snapshot::SNAPSHOT_KEYSPACES_MAX};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The row of a keyspace that can have snapshots.
pub(super) fn cp_keyspace(map: &ClusterMap, keyspace: KeyspaceId) -> Result<&KeyspaceRow, SnapshotError> {
    let refuse = |problem| Err(Refused::Malformed { field: "keyspace", problem }.into());
    match map.keyspaces.get(&keyspace) {
        Some(row) if row.is_dropped() => refuse(format!("keyspace {} was dropped", row.name)),
        Some(row) if row.mode == Mode::Ap => {
            refuse(format!("{} is an AP keyspace: snapshots and history need one with --mode cp", row.name))
        }
        Some(row) => Ok(row),
        None if keyspace < map.counters.next_keyspace => refuse(format!("keyspace number {keyspace} was dropped")),
        None => Err(unknown_keyspace(keyspace)),
    }
}

fn unknown_keyspace(keyspace: KeyspaceId) -> SnapshotError {
    SnapshotError::Unavailable { why: format!("this node does not know keyspace number {keyspace} yet") }
}

/// The keyspaces of a new snapshot, ascending.
pub(super) fn check_keyspaces(map: &ClusterMap, keyspaces: &[KeyspaceId]) -> Result<Vec<KeyspaceId>, SnapshotError> {
    let mut keyspaces = keyspaces.to_vec();
    keyspaces.sort_unstable();
    keyspaces.dedup();
    for keyspace in &keyspaces {
        cp_keyspace(map, *keyspace)?;
    }
    if keyspaces.is_empty() {
        let problem = "a snapshot needs at least one CP keyspace".to_owned();
        return Err(Refused::Malformed { field: "keyspaces", problem }.into());
    }
    if keyspaces.len() > SNAPSHOT_KEYSPACES_MAX {
        let refused = Refused::OverLimit {
            field: "keyspaces",
            actual: keyspaces.len() as u64,
            limit: "snapshot_keyspaces_max",
            max: SNAPSHOT_KEYSPACES_MAX as u64,
            fix: "name those that you need",
        };
        return Err(refused.into());
    }
    Ok(keyspaces)
}

/// Checks that the id is of this cluster, and that `keyspaces` can be read at it.
pub(super) fn check_id(router: &Router, id: &SnapshotId, keyspaces: &[KeyspaceId]) -> Result<(), SnapshotError> {
    if !id.is_of(router.context.peers.me.cluster) {
        let why = "the snapshot is of another cluster: `kvctl snapshot list` shows those of this one".to_owned();
        return Err(SnapshotError::NotFound { why });
    }
    let map = router.map();
    for keyspace in keyspaces {
        let name = &cp_keyspace(&map, *keyspace)?.name;
        if !id.keyspaces.contains(keyspace) {
            let why = format!("keyspace {name} is not in the snapshot: take one that includes it");
            return Err(SnapshotError::NotFound { why });
        }
    }
    Ok(())
}

/// Checks an id whose holds are to change. A map that lacks one of its keyspaces would leave those shards out.
pub(super) fn check_whole_id(router: &Router, id: &SnapshotId) -> Result<(), SnapshotError> {
    check_id(router, id, &[])?;
    check_known(&router.map(), &id.keyspaces)
}

/// Checks that the map is recent enough to have had each keyspace.
pub(super) fn check_known(map: &ClusterMap, keyspaces: &[KeyspaceId]) -> Result<(), SnapshotError> {
    match keyspaces.iter().find(|keyspace| **keyspace >= map.counters.next_keyspace) {
        Some(keyspace) => Err(unknown_keyspace(*keyspace)),
        None => Ok(()),
    }
}

/// The id of a moment that has passed; `None` for the present, which only barriers can fix.
pub(super) async fn resolve(
    router: &Router,
    at: &ReadAt,
    keyspaces: &[KeyspaceId],
    deadline: Instant,
) -> Result<Option<SnapshotId>, SnapshotError> {
    let context = &router.context;
    let keyspaces = check_keyspaces(&router.map(), keyspaces)?;
    let time_ms = match at {
        ReadAt::NewSnapshot => return Ok(None),
        ReadAt::Snapshot(id) => {
            check_id(router, id, &keyspaces)?;
            return Ok(Some(id.clone()));
        }
        ReadAt::UnixMs(time_ms) => *time_ms,
        ReadAt::Ago(age) => {
            let age_ms = age.as_millis().try_into().unwrap_or(u64::MAX);
            known_time_ms(context, deadline).await?.saturating_sub(age_ms)
        }
        other => return Err(Refused::Malformed { field: "at", problem: format!("{other:?} is not supported") }.into()),
    };
    // A caller's clock may be a little ahead. Waiting keeps its time from pushing the shards' versions ahead too.
    if time_ms >= context.hlc.physical_ms() {
        let now_ms = known_time_ms(context, deadline).await?;
        let ahead = Duration::from_millis(time_ms.saturating_sub(now_ms));
        if ahead > context.timing.clock_offset_max.min(time_left(deadline)) {
            return Err(in_future(time_ms, now_ms));
        }
        sleep(ahead + Duration::from_millis(1)).await;
    }
    let last_stamp = Stamp(Stamp::from_ms(time_ms + 1).0 - 1);
    Ok(Some(SnapshotId::new(context.peers.me.cluster, last_stamp, None, keyspaces)))
}

async fn known_time_ms(context: &NodeContext, deadline: Instant) -> Result<u64, ReadError> {
    context.health.wait_for_clock_check(time_left(deadline)).await;
    match context.health.time_doubt() {
        Some(why) => Err(ReadError::ClockSuspect { why }),
        None => Ok(context.hlc.physical_ms()),
    }
}
