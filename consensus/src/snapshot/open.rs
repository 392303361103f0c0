//! Opens a snapshot with two rounds of barriers.
//!
//! The first makes each shard record and returns its last stamp. The largest is the snapshot's, so it has every write
//! that was acknowledged before. The second raises the other shards to it, so it has none that begins afterwards.
//!
//! **Invariant.** A named hold gets its full time only once every shard has it at the snapshot's stamp. One that is
//! left half open, even by a crash, is not listed and soon expires.

use super::{
    OpenRequest, SnapshotError, SnapshotInfo,
    error::{Wanted, explain},
    holds, metrics, moment,
    shards::{Denial, live_shards, log_all, log_each},
};
use crate::txn::{
    coordinator::{BACKGROUND_TIMEOUT, Coordinator},
    router::Router,
    snapshot_replica::time_left,
};
use futures::StreamExt as _;
use kvorum_api::{Refused, ShardId, SnapshotId, Stamp, snapshot::SNAPSHOT_KEEP_MAX};
use kvorum_storage::{
    history::{HistoryCommand, HistoryGrant, HoldName},
    planted,
};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// The longest that a half-open hold lasts.
const OPENING_KEEP_MAX: Duration = Duration::from_secs(60);

pub(super) fn check_keep(keep: Duration) -> Result<(), Refused> {
    if keep < Duration::from_millis(1) {
        return Err(Refused::Malformed { field: "keep_ms", problem: "is zero: give a time such as 10m".to_owned() });
    }
    if keep > SNAPSHOT_KEEP_MAX {
        return Err(Refused::OverLimit {
            field: "keep_ms",
            actual: keep.as_millis().try_into().unwrap_or(u64::MAX),
            limit: "snapshot_keep_ms_max",
            max: SNAPSHOT_KEEP_MAX.as_millis() as u64,
            fix: "keep it for at most an hour and renew it, or give the keyspace a --history",
        });
    }
    Ok(())
}

/// Opens a snapshot of the request's keyspaces, which are checked and ascending.
pub(super) async fn run(
    coordinator: &Arc<Coordinator>,
    request: &OpenRequest,
    deadline: Instant,
) -> Result<SnapshotInfo, SnapshotError> {
    let router = &coordinator.router;
    let keyspaces = &request.keyspaces;
    let past = moment::resolve(router, &request.at, keyspaces, deadline).await?;
    if let Some(source) = past.as_ref().filter(|id| id.hold.is_some()) {
        holds::describe(router, source, deadline).await?;
    }
    let name = request.owner.as_deref().map(|owner| HoldName {
        id: new_hold_id(coordinator),
        owner: if owner.is_empty() { None } else { Some(owner.into()) },
        keyspaces: keyspaces.clone(),
    });
    let hold = name.as_ref().map(|name| name.id);
    let shards = live_shards(&router.map(), keyspaces);
    let mut half_open = HalfOpenHold { coordinator, shards: &shards, hold };
    let rounds = Rounds { router, shards: &shards, deadline };
    let at = past.map(|id| id.stamp);
    let (stamp, expires_ms) = match rounds.run(at, name, request.keep).await {
        Ok(opened) => opened,
        Err(denial) => return Err(explain(router, denial, Wanted { keyspaces, stamp: at }, deadline).await),
    };
    half_open.hold = None;
    metrics::opened();
    let id = SnapshotId::new(router.context.peers.me.cluster, stamp, hold, keyspaces.clone());
    Ok(SnapshotInfo { id, expires_ms, owner: request.owner.clone().unwrap_or_default() })
}

/// A transaction id is unique in the cluster. This folds it into 64 bits, never 0.
fn new_hold_id(coordinator: &Coordinator) -> u64 {
    let version = coordinator.new_id().0;
    let actor = (version.actor.node.0 << 32 ^ version.actor.start.0).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (version.stamp.0 ^ actor).max(1)
}

struct Rounds<'a> {
    router: &'a Router,
    shards: &'a [ShardId],
    deadline: Instant,
}

impl Rounds<'_> {
    /// Returns the snapshot's stamp and when it expires.
    async fn run(&self, at: Option<Stamp>, name: Option<HoldName>, keep: Duration) -> Result<(Stamp, u64), Denial> {
        let hold = name.as_ref().map(|name| name.id);
        let first_keep = match hold {
            Some(_) => keep.min(time_left(self.deadline)).min(OPENING_KEEP_MAX),
            None => keep,
        };
        let first = HistoryCommand::Keep { at, keep_ms: first_keep.as_millis() as u64, name };
        let mut grants = self.log(self.shards.to_vec(), first).await?;
        let stamp = at.or(grants.iter().map(|(_, grant)| grant.stamp).max()).unwrap_or_default();
        if at.is_none() && (hold.is_some() || !planted!("second-barrier-skipped")) {
            // Each shard confirms a named hold.
            let waiting = grants.iter().filter(|(_, grant)| hold.is_some() || grant.held < stamp);
            let waiting = waiting.map(|(shard, _)| *shard).collect();
            self.log(waiting, HistoryCommand::AtLeast { stamp, hold }).await?;
        }
        if let Some(hold) = hold
            && first_keep < keep
        {
            let renew = HistoryCommand::Renew { hold, owner: None, keep_ms: keep.as_millis() as u64 };
            grants = self.log(self.shards.to_vec(), renew).await?;
        }
        match grants.iter().map(|(_, grant)| grant.expires_ms).min() {
            Some(expires_ms) => Ok((stamp, expires_ms)),
            None => Err(SnapshotError::Unavailable { why: "the keyspace was dropped meanwhile".to_owned() }.into()),
        }
    }

    async fn log(&self, shards: Vec<ShardId>, command: HistoryCommand) -> Result<Vec<(ShardId, HistoryGrant)>, Denial> {
        log_all(self.router, shards, &command, self.deadline).await
    }
}

/// Releases a named hold in the background if its opening fails or is cancelled.
struct HalfOpenHold<'a> {
    coordinator: &'a Arc<Coordinator>,
    shards: &'a [ShardId],
    hold: Option<u64>,
}

impl Drop for HalfOpenHold<'_> {
    fn drop(&mut self) {
        let Some(hold) = self.hold else { return };
        let coordinator = self.coordinator.clone();
        let shards = self.shards.to_vec();
        // Not while the runtime is being dropped.
        if tokio::runtime::Handle::try_current().is_ok() {
            self.coordinator.spawn(async move {
                let release = HistoryCommand::Release { hold, owner: None };
                log_each(&coordinator.router, shards, &release, Instant::now() + BACKGROUND_TIMEOUT).count().await;
            });
        }
    }
}
