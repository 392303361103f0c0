//! A replica on this node, of either mode, as a conversion uses it.

use super::wire::{Failure, Frontier};
use crate::{
    ap::ApReplica,
    replicas::CpReplica,
    replicator::{Replicator, RequestContext},
};
use kvorum_api::ReadLevel;
use kvorum_storage::{changelog::ChangeSource, fence::Fence};
use std::{sync::Arc, time::Duration};

pub(super) enum LocalReplica {
    Cp(Arc<CpReplica>),
    Ap(Arc<ApReplica>),
}

impl LocalReplica {
    pub(super) fn replicator(&self) -> &dyn Replicator {
        match self {
            LocalReplica::Cp(replica) => &**replica,
            LocalReplica::Ap(replica) => &**replica,
        }
    }

    pub(super) fn rows(&self) -> Arc<dyn ChangeSource> {
        match self {
            LocalReplica::Cp(replica) => replica.shard().clone(),
            LocalReplica::Ap(replica) => replica.shard().clone(),
        }
    }

    pub(super) fn fence(&self) -> Fence {
        match self {
            LocalReplica::Cp(replica) => replica.shard().fence(),
            LocalReplica::Ap(replica) => replica.fence(),
        }
    }

    /// A counter that changes when a snapshot replaces the replica's rows, which the changelog does not show. It is
    /// always 0 in AP, because an AP repair records its changes in the changelog.
    pub(super) fn install_count(&self) -> u64 {
        match self {
            LocalReplica::Cp(replica) => replica.shard().install_count(),
            LocalReplica::Ap(_) => 0,
        }
    }

    /// Waits until the replica has every write that was acknowledged before the call. This wakes a hibernated group.
    pub(super) async fn catch_up(&self, timeout: Duration) -> Result<(), Failure> {
        let level = match self {
            LocalReplica::Cp(_) => ReadLevel::Linearizable,
            LocalReplica::Ap(_) => ReadLevel::All,
        };
        self.replicator().read_barrier(level, RequestContext { timeout, ..RequestContext::default() }).await?;
        Ok(())
    }

    /// An upper bound on the replica's writes. Fails for an AP replica under repair, whose vector does not describe its
    /// rows.
    pub(super) fn frontier(&self) -> Result<Frontier, Failure> {
        match self {
            LocalReplica::Cp(replica) => {
                Ok(Frontier { stamp: replica.shard().state().last_version.stamp, ..Frontier::default() })
            }
            LocalReplica::Ap(replica) => {
                let shard = replica.shard_id();
                let Some(vector) = replica.complete_vector() else {
                    return Err(Failure::Retry(format!("replica {} of shard {shard} is being repaired", replica.id())));
                };
                Ok(Frontier { stamp: replica.shard().highest(), first_sent_ms: 0, vectors: [(shard, vector)].into() })
            }
        }
    }

    /// Checks that an AP replica has the writes of its shard in `frontier`.
    pub(super) fn check_covers(&self, frontier: &Frontier) -> Result<(), Failure> {
        if let LocalReplica::Ap(replica) = self
            && let Some(wanted) = frontier.vectors.get(&replica.shard_id())
            && !replica.shard().vector().covers(wanted)
        {
            let shard = replica.shard_id();
            return Err(Failure::Retry(format!("replica {} of shard {shard} lacks some writes", replica.id())));
        }
        Ok(())
    }
}
