//! The error of snapshot calls, and the messages that say what a caller can read instead.

use super::{
    metrics,
    shards::{Denial, live_shards, status_of_each},
};
use crate::{
    metadata::ClusterMap,
    txn::{
        TxnError,
        router::Router,
        snapshot_replica::{local_history, time_left},
        snapshot_wire::Floor,
    },
};
use futures::StreamExt as _;
use kvorum_api::{KeyspaceId, ReadError, Refused, ShardId, Stamp, WriteError, snapshot::time_text};
use kvorum_storage::history::{BYTES_MAX_DEFAULT, FloorCause, HOLDS_MAX, HOLDS_PER_OWNER_MAX, HistoryRefusal};
use std::time::Duration;
use thiserror::Error;
use tokio::time::Instant;

/// How long a refusal waits for other shards to learn the oldest time that works in all of them.
const FLOORS_TIMEOUT: Duration = Duration::from_millis(500);

/// Why a snapshot cannot be opened, kept or read.
#[derive(Clone, Debug, Error)]
pub enum SnapshotError {
    /// It has expired, was released or ended, or is of another cluster.
    #[error("{why}")]
    NotFound { why: String },
    /// The moment is before what is kept, or in the future.
    #[error("{why}")]
    HistoryUnavailable { why: String, oldest_ms: Option<u64> },
    /// The request is invalid or over a limit, or this replica cannot serve it.
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("disk_full: {why}")]
    DiskFull { why: String },
    /// A shard did not answer in time.
    #[error("{why}")]
    Unavailable { why: String },
}

impl From<Refused> for SnapshotError {
    fn from(refused: Refused) -> Self {
        SnapshotError::Read(refused.into())
    }
}

impl From<TxnError> for SnapshotError {
    fn from(error: TxnError) -> Self {
        match error {
            TxnError::Write(WriteError::Refused(refused)) => refused.into(),
            TxnError::Write(WriteError::DiskFull { why }) => SnapshotError::DiskFull { why },
            error => SnapshotError::Unavailable { why: error.to_string() },
        }
    }
}

pub(super) fn has_ended() -> SnapshotError {
    let why = "the snapshot has expired or was released: take a new one, with a longer --keep if need be".to_owned();
    SnapshotError::NotFound { why }
}

pub(super) fn in_future(time_ms: u64, now_ms: u64) -> SnapshotError {
    let why = format!("{} is in the future: the cluster's time is {}", time_text(time_ms), time_text(now_ms));
    SnapshotError::HistoryUnavailable { why, oldest_ms: None }
}

/// What a caller asked a shard for.
#[derive(Clone, Copy)]
pub(super) struct Wanted<'a> {
    /// Ascending.
    pub(super) keyspaces: &'a [KeyspaceId],
    /// `None` = the present.
    pub(super) stamp: Option<Stamp>,
}

/// Turns a shard's denial into the caller's error.
pub(super) async fn explain(router: &Router, denial: Denial, wanted: Wanted<'_>, deadline: Instant) -> SnapshotError {
    let (shard, refusal) = match denial {
        Denial::Refused(shard, refusal) => (shard, refusal),
        Denial::Failed(error) => return error,
        Denial::Split(shard) => {
            let epoch = router.map().serving_descendants(shard).first().map_or(0, |row| row.epoch);
            return ReadError::StaleEpoch { shard, epoch, why: "it was split".to_owned() }.into();
        }
    };
    metrics::refused();
    let map = router.map();
    let name = keyspace_name(&map, shard);
    let now_ms = router.context.hlc.physical_ms();
    let time_ms = wanted.stamp.map_or(now_ms, Stamp::ms);
    let time = time_text(time_ms);
    let unavailable = |why| SnapshotError::HistoryUnavailable { why, oldest_ms: None };
    match refusal {
        HistoryRefusal::NoHold => {
            let floor = router.participant.replica(shard).and_then(|replica| local_history(&replica).floor);
            match floor.filter(|floor| wanted.stamp.is_some_and(|stamp| stamp < floor.stamp)) {
                Some(Floor { cause: FloorCause::Recovery, .. }) => {
                    let why = format!("an unsafe recovery of keyspace {name} has ended the snapshot: take a new one");
                    SnapshotError::NotFound { why }
                }
                _ => has_ended(),
            }
        }
        HistoryRefusal::NotRecorded => unavailable(format!(
            "keyspace {name} has no history of {time}, and no snapshot holds it: to read in the past from now on, run \
             `kvctl keyspace alter {name} --history 24h`"
        )),
        HistoryRefusal::BelowFloor { floor, cause } => {
            let known = (shard, Floor { stamp: floor, cause });
            let (shard, floor) = Box::pin(highest_floor(router, wanted.keyspaces, known, deadline)).await;
            let cause = describe_cause(&map, shard, floor.cause);
            let oldest = time_text(floor.stamp.ms());
            let why = format!("{time} is not kept, since {cause}: the oldest time that works is {oldest}");
            SnapshotError::HistoryUnavailable { why, oldest_ms: Some(floor.stamp.ms()) }
        }
        HistoryRefusal::ClockError { from_ms, until_ms } => unavailable(format!(
            "keyspace {name} cannot be read at {time}, since a clock was wrong then: use a time before {} or after {}",
            time_text(from_ms),
            time_text(until_ms)
        )),
        HistoryRefusal::Future if wanted.stamp.is_some() => in_future(time_ms, now_ms),
        HistoryRefusal::Future => unavailable(format!(
            "keyspace {name} has versions from the future, written under a wrong clock: snapshots work again once that \
             time has come, and `kvctl doctor` shows the clocks"
        )),
        HistoryRefusal::NotReached => {
            SnapshotError::Unavailable { why: format!("shard {shard} has not reached {time} yet") }
        }
        HistoryRefusal::TooManyHolds => too_many("the keyspace's list of snapshots", "snapshots_max", HOLDS_MAX),
        HistoryRefusal::TooManyHoldsOfOwner => {
            too_many("the user's list of snapshots", "snapshots_per_user_max", HOLDS_PER_OWNER_MAX)
        }
    }
}

fn too_many(field: &'static str, limit: &'static str, max: u32) -> SnapshotError {
    let fix = "release one that `kvctl snapshot list` shows, or wait until one expires";
    Refused::OverLimit { field, actual: u64::from(max) + 1, limit, max: max.into(), fix }.into()
}

fn keyspace_name(map: &ClusterMap, shard: ShardId) -> String {
    match map.shards.get(&shard).and_then(|row| map.keyspaces.get(&row.keyspace)) {
        Some(row) => row.name.clone(),
        None => format!("of shard {shard}"),
    }
}

fn describe_cause(map: &ClusterMap, shard: ShardId, cause: FloorCause) -> String {
    let name = keyspace_name(map, shard);
    let keyspace = map.shards.get(&shard).and_then(|row| map.keyspaces.get(&row.keyspace));
    let history = keyspace.map(|row| row.options.history).unwrap_or_default();
    match cause {
        FloorCause::Start | FloorCause::Age if history.keep_ms == 0 => {
            format!("keyspace {name} keeps no history, except for its open snapshots")
        }
        FloorCause::Start => format!("the history of keyspace {name} began later"),
        FloorCause::Age => format!("keyspace {name} keeps {} s of history", history.keep_ms as f64 / 1e3),
        FloorCause::Bytes if !history.has_shared_limit() => {
            format!("a shard of keyspace {name} reached its limit history_bytes_max of {BYTES_MAX_DEFAULT} bytes")
        }
        FloorCause::Bytes => format!(
            "the history of keyspace {name} reached its limit history_bytes_max of {} bytes, which its shards share \
             equally",
            history.bytes_limit()
        ),
        FloorCause::Load => format!("rows were restored into keyspace {name}"),
        FloorCause::Recovery => format!("keyspace {name} went through an unsafe recovery"),
    }
}

/// The highest floor among the keyspaces' shards, as far as they answer soon. Local replicas cost no message.
async fn highest_floor(
    router: &Router,
    keyspaces: &[KeyspaceId],
    known: (ShardId, Floor),
    deadline: Instant,
) -> (ShardId, Floor) {
    let mut histories = Vec::new();
    let mut remote = Vec::new();
    for shard in live_shards(&router.map(), keyspaces) {
        match router.participant.replica(shard) {
            Some(replica) => histories.push((shard, Some(local_history(&replica)))),
            None => remote.push(shard),
        }
    }
    let deadline = Instant::now() + FLOORS_TIMEOUT.min(time_left(deadline) / 2);
    histories.extend(status_of_each(router, remote, deadline).collect::<Vec<_>>().await);
    let floors = histories.into_iter().filter_map(|(shard, history)| Some((shard, history?.floor?)));
    floors.chain([known]).max_by_key(|(_, floor)| floor.stamp).unwrap_or(known)
}
