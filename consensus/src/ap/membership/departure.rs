//! Hands the writes of a departed replica over to the members of its shard.
//!
//! A replica that was replaced while its node did not answer may have gone on acknowledging writes. Once it has the
//! map that says so, it serves no request, and repairs the members as any replica would. They hold their GC watermark
//! meanwhile, so they ignore none of its rows, and still have the tombstones of those that were deleted.
//!
//! **Invariant.** The replica asks to be erased only after it has durably stopped coordinating, and a majority of the
//! members of one epoch covers its version vector.

use crate::{
    ap::{error::ApError, repair::anti_entropy::Repairer, replica_core::ReplicaCore},
    metadata::{MetadataCommand, MetadataService, ReplicaState},
    net::handshake::majority,
};
use futures::{StreamExt, stream::FuturesUnordered};
use kvorum_storage::ap_shard::DurableMarks;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::time::timeout;

/// How long one step waits for the vectors of the members, and for the metadata leader.
const RPC_TIMEOUT: Duration = Duration::from_secs(3);

/// The hand-over of one replica.
pub(crate) struct Departure {
    core: Arc<ReplicaCore>,
    repairer: Arc<Repairer>,
    /// Held while a step runs.
    step_lock: tokio::sync::Mutex<()>,
    /// Why the last step failed.
    error: Mutex<Option<String>>,
}

impl Departure {
    pub(crate) fn new(core: Arc<ReplicaCore>, repairer: Arc<Repairer>) -> Self {
        Departure { core, repairer, step_lock: tokio::sync::Mutex::default(), error: Mutex::default() }
    }

    pub(crate) fn error(&self) -> Option<String> {
        self.error.lock().as_ref().map(|why| format!("shard {}, departed replica: {why}", self.core.shard_id()))
    }

    /// Runs one step, unless one is in progress.
    pub(crate) async fn drive(&self, metadata: &MetadataService) {
        // Repair rounds start even while a step is running. The step waits for the log, which a bad block can stall
        // until the members have received the readable rows.
        self.repairer.start_rounds();
        let Ok(_one_at_a_time) = self.step_lock.try_lock() else { return };
        let result = self.step(metadata).await;
        *self.error.lock() = result.err().map(|error| error.to_string());
    }

    async fn step(&self, metadata: &MetadataService) -> Result<(), ApError> {
        let config = self.core.config();
        let epoch = config.settings.epoch;
        if !config.ap.has_departed(self.core.id) {
            return Ok(());
        }
        // Persisting the joint epoch waits for the writes in flight, and keeps the replica from coordinating more after
        // a restart with an older map.
        self.core.persist_marks(DurableMarks { joint_epoch: epoch, ..DurableMarks::default() }).await?;
        // The hand-over completes only while no member is joining or leaving. A leaving member may already have handed
        // over its own data, so rows that reach it later would be lost with it.
        let is_settled = config.replicas.iter().all(|row| row.state == ReplicaState::Member);
        if !is_settled || timeout(RPC_TIMEOUT, self.is_covered_by_majority()).await != Ok(true) {
            return Ok(());
        }
        let shard = self.core.shard_id();
        let replica = self.core.id;
        tracing::info!(%shard, %replica, "the departed replica has handed over its writes");
        let released = metadata.command(MetadataCommand::HandedOver { shard, replica, epoch }, RPC_TIMEOUT).await;
        released.map(drop).map_err(|error| ApError::Metadata(error.into()))
    }

    /// Whether a majority of the members covers this replica's version vector. Waiting for all could block for ever,
    /// because the replacement of a lost member may need this node. Anti-entropy brings the writes to the other
    /// members.
    async fn is_covered_by_majority(&self) -> bool {
        let own = self.core.shard.vector();
        let members = self.core.others();
        let mut missing = majority(members.len());
        // A member's vector proves that it has all rows only if it needs no full repair and has no overflow. Both are
        // checked, because a member that was added after the local vector was trimmed has no overflow.
        let hints = self.core.shard.state().hints;
        let provable = members.into_iter().filter(|(replica, _)| {
            hints.get(replica).is_some_and(|it| !it.needs_full_repair) && !self.core.shard.has_overflow_for(*replica)
        });
        let mut vectors: FuturesUnordered<_> = provable.map(|peer| self.core.fetch_vector(peer, &own)).collect();
        while let Some(theirs) = vectors.next().await {
            if theirs.is_ok_and(|theirs| theirs.covers(&own)) {
                missing -= 1;
            }
            if missing == 0 {
                return true;
            }
        }
        false
    }
}
