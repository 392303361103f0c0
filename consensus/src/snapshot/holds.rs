//! Renews, releases and lists the holds that shards keep, and sums up a keyspace's history.
//!
//! **Invariant.** A snapshot is listed only if every shard of it that answers has confirmed it and can still read it.

use super::{
    SnapshotError, SnapshotInfo,
    error::{Wanted, explain, has_ended},
    moment::{check_whole_id, cp_keyspace},
    shards::{CALLS_MAX, Denial, live_shards, log_all, log_each, status_of_each},
};
use crate::{
    metadata::ClusterMap,
    txn::{
        router::Router,
        snapshot_replica::time_left,
        snapshot_wire::{ShardHistory, SnapshotCall},
        wire::Call,
    },
};
use futures::{StreamExt as _, stream};
use kvorum_api::{KeyspaceId, NodeId, ShardId, SnapshotId};
use kvorum_storage::history::{FloorCause, HistoryCommand, NamedHold};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// How long a release waits for followers.
const FOLLOWERS_TIMEOUT: Duration = Duration::from_millis(500);

const SETTINGS_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Named snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotList {
    /// Oldest first.
    pub snapshots: Vec<SnapshotInfo>,
    pub unreachable: Vec<ShardId>,
}

/// What the shards of a keyspace keep.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryStatus {
    /// Of one copy.
    pub bytes: u64,
    /// The oldest time that all can read; `None` if one records nothing.
    pub oldest_ms: Option<u64>,
    pub is_cut_by_bytes: bool,
    pub unreachable: Vec<ShardId>,
}

/// The answers of shards; `None` for one that gave none.
type Histories = BTreeMap<ShardId, Option<ShardHistory>>;

pub(super) async fn renew(
    router: &Router,
    id: &SnapshotId,
    keep: Duration,
    deadline: Instant,
) -> Result<SnapshotInfo, SnapshotError> {
    check_whole_id(router, id)?;
    let keep_ms = keep.as_millis() as u64;
    let (command, owner) = match id.hold {
        Some(hold) => {
            (HistoryCommand::Renew { hold, owner: None, keep_ms }, describe(router, id, deadline).await?.owner)
        }
        None => (HistoryCommand::Keep { at: Some(id.stamp), keep_ms, name: None }, String::new()),
    };
    let grants = match log_all(router, live_shards(&router.map(), &id.keyspaces), &command, deadline).await {
        Ok(grants) => grants,
        Err(denial) => {
            let wanted = Wanted { keyspaces: &id.keyspaces, stamp: Some(id.stamp) };
            return Err(explain(router, denial, wanted, deadline).await);
        }
    };
    match grants.iter().map(|(_, grant)| grant.expires_ms).min() {
        Some(expires_ms) => Ok(SnapshotInfo { id: id.clone(), expires_ms, owner }),
        None => Err(SnapshotError::NotFound { why: "the keyspaces of the snapshot were dropped".to_owned() }),
    }
}

pub(super) async fn release(router: &Router, id: &SnapshotId, deadline: Instant) -> Result<bool, SnapshotError> {
    check_whole_id(router, id)?;
    let Some(hold) = id.hold else { return Ok(false) };
    let map = router.map();
    let command = HistoryCommand::Release { hold, owner: None };
    let results: Vec<_> = log_each(router, all_shards(&map, id), &command, deadline).collect().await;
    let mut released = Vec::new();
    for (shard, result) in results {
        match result {
            Ok(_) => released.push(shard),
            // A shard that was purged meanwhile cannot come back with its hold.
            Err(Denial::Failed(error)) if router.map().shards.contains_key(&shard) => return Err(error),
            Err(_) => {}
        }
    }
    update_followers(router, &released, deadline).await;
    Ok(!released.is_empty())
}

/// With those of dropped keyspaces, so that an undrop does not bring a released snapshot back.
fn all_shards(map: &ClusterMap, id: &SnapshotId) -> Vec<ShardId> {
    map.serving_shards().filter(|row| id.keyspaces.contains(&row.keyspace)).map(|row| row.shard).collect()
}

/// A replica serves what it holds without asking its leader, so those in reach must learn of a release before the
/// caller does.
async fn update_followers(router: &Router, shards: &[ShardId], deadline: Instant) {
    let map = router.map();
    let mut replicas: Vec<(ShardId, NodeId)> = Vec::new();
    for shard in shards {
        let nodes = map.replicas_of(*shard).iter().map(|row| row.node);
        replicas.extend(nodes.filter(|node| !router.context.liveness.is_lost(*node)).map(|node| (*shard, node)));
    }
    let call = &Call::Snapshot(Arc::new(SnapshotCall::CatchUp));
    let deadline = Instant::now() + time_left(deadline) / 2;
    let update = |(shard, node)| router.try_node(node, shard, call, FOLLOWERS_TIMEOUT, deadline);
    stream::iter(replicas).map(update).buffer_unordered(CALLS_MAX).count().await;
}

/// Any shard's hold will do, so that a release that reached only some shards can be repeated.
pub(super) async fn describe(
    router: &Router,
    id: &SnapshotId,
    deadline: Instant,
) -> Result<SnapshotInfo, SnapshotError> {
    check_whole_id(router, id)?;
    if id.hold.is_none() {
        let why = "the id names a moment, and no snapshot that `kvctl snapshot list` shows".to_owned();
        return Err(SnapshotError::NotFound { why });
    }
    let mut error = has_ended();
    let mut answers = status_of_each(router, all_shards(&router.map(), id), deadline);
    while let Some((shard, history)) = answers.next().await {
        let Some(history) = history else {
            error = SnapshotError::Unavailable { why: format!("shard {shard} did not answer in time") };
            continue;
        };
        if let Some(hold) = history.holds.iter().find(|hold| id_of(router, hold) == *id) {
            return Ok(SnapshotInfo { id: id.clone(), expires_ms: hold.expires_ms, owner: owner_of(hold) });
        }
    }
    Err(error)
}

fn id_of(router: &Router, hold: &NamedHold) -> SnapshotId {
    SnapshotId::new(router.context.peers.me.cluster, hold.stamp, Some(hold.name.id), hold.name.keyspaces.clone())
}

fn owner_of(hold: &NamedHold) -> String {
    hold.name.owner.as_deref().unwrap_or_default().to_owned()
}

/// Asks the shards of those keyspaces that can have a history. Leaves the caller time to reply.
async fn histories_of(router: &Router, keyspaces: &BTreeSet<KeyspaceId>, deadline: Instant) -> Histories {
    let map = router.map();
    let keyspaces: Vec<_> = keyspaces.iter().copied().filter(|it| cp_keyspace(&map, *it).is_ok()).collect();
    status_of_each(router, live_shards(&map, &keyspaces), Instant::now() + time_left(deadline) / 2).collect().await
}

fn unreachable_shards(histories: &Histories) -> Vec<ShardId> {
    histories.iter().filter(|(_, history)| history.is_none()).map(|(shard, _)| *shard).collect()
}

pub(super) async fn list(router: &Router, keyspaces: &[KeyspaceId], deadline: Instant) -> SnapshotList {
    let asked: BTreeSet<KeyspaceId> = keyspaces.iter().copied().collect();
    let mut histories = histories_of(router, &asked, deadline).await;
    let holds = histories.values().flatten().flat_map(|history| &history.holds);
    let holds: BTreeMap<u64, NamedHold> = holds.map(|hold| (hold.name.id, hold.clone())).collect();
    let included: BTreeSet<KeyspaceId> = holds.values().flat_map(|hold| hold.name.keyspaces.clone()).collect();
    histories.extend(histories_of(router, &(&included - &asked), deadline).await);
    let map = router.map();
    let mut snapshots = Vec::new();
    for hold in holds.values() {
        if let Some(expires_ms) = common_expiry_ms(&map, &histories, hold) {
            snapshots.push(SnapshotInfo { id: id_of(router, hold), expires_ms, owner: owner_of(hold) });
        }
    }
    snapshots.sort_by_key(|info| info.id.stamp);
    SnapshotList { snapshots, unreachable: unreachable_shards(&histories) }
}

/// When the first shard ends the hold; `None` if one cannot serve it.
fn common_expiry_ms(map: &ClusterMap, histories: &Histories, hold: &NamedHold) -> Option<u64> {
    let mut expires_ms = hold.expires_ms;
    for (shard, history) in histories {
        if let Some(history) = history
            && map.shards.get(shard).is_some_and(|row| hold.name.keyspaces.contains(&row.keyspace))
        {
            let own = history.holds.iter().find(|own| own.name.id == hold.name.id)?;
            if !own.is_confirmed || history.floor?.stamp > own.stamp {
                return None;
            }
            expires_ms = expires_ms.min(own.expires_ms);
        }
    }
    Some(expires_ms)
}

pub(super) async fn history_status(
    router: &Router,
    keyspace: KeyspaceId,
    deadline: Instant,
) -> Result<HistoryStatus, SnapshotError> {
    cp_keyspace(&router.map(), keyspace)?;
    let histories = histories_of(router, &BTreeSet::from([keyspace]), deadline).await;
    let answers = || histories.values().flatten();
    let floors: Option<Vec<_>> = answers().map(|history| history.floor).collect();
    Ok(HistoryStatus {
        bytes: answers().map(|history| history.bytes).sum(),
        oldest_ms: floors.into_iter().flatten().map(|floor| floor.stamp.ms()).max(),
        is_cut_by_bytes: answers().any(|history| history.floor.is_some_and(|floor| floor.cause == FloorCause::Bytes)),
        unreachable: unreachable_shards(&histories),
    })
}

pub(super) async fn wait_for_settings(router: &Router, keyspace: KeyspaceId, deadline: Instant) {
    let mut waiting = live_shards(&router.map(), &[keyspace]);
    while !waiting.is_empty() && Instant::now() < deadline {
        let map = router.map();
        let Ok(row) = cp_keyspace(&map, keyspace) else { return };
        let mut answers = status_of_each(router, std::mem::take(&mut waiting), deadline);
        while let Some((shard, history)) = answers.next().await {
            if history.is_none_or(|it| it.changed_ms < row.options.history.changed_ms) {
                waiting.push(shard);
            }
        }
        if !waiting.is_empty() {
            sleep(SETTINGS_POLL_INTERVAL).await;
        }
    }
}
