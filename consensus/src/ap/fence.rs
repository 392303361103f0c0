//! Logs the fence of an AP replica, which makes it read-only or closes it.
//!
//! A fence applies from the moment that the replica learns it, from the map or from a conversion's driver. The fence is
//! logged so that a restart with an older map does not lift it. Replication and repair go on under every fence.
//!
//! **Invariant.** Once a fence is logged, each write that was admitted under a lower one is in the version vector or is
//! checked again.

use super::replica_core::ReplicaCore;
use kvorum_api::Stamp;
use kvorum_storage::{StorageError, ap_shard::DurableMarks, fence::Fence};
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};
use tokio::sync::{RwLock, RwLockReadGuard};

/// Raises the logged fence of one replica.
pub(super) struct FenceWriter {
    core: Arc<ReplicaCore>,
    raising: RwLock<()>,
    /// Whether a task is logging the map's fence.
    is_following: AtomicBool,
}

impl FenceWriter {
    pub(super) fn new(core: Arc<ReplicaCore>) -> Self {
        FenceWriter { core, raising: RwLock::new(()), is_following: AtomicBool::new(false) }
    }

    /// Delays [`FenceWriter::raise`] until the guard is dropped.
    pub(super) async fn hold(&self) -> RwLockReadGuard<'_, ()> {
        self.raising.read().await
    }

    pub(super) async fn raise(&self, fence: Fence, floor: Stamp) -> Result<(), StorageError> {
        self.core.enforce(fence);
        self.core.observe(floor);
        let _no_loads = self.raising.write().await;
        self.core.persist_marks(DurableMarks { fence, floor, ..DurableMarks::default() }).await
    }

    /// Starts to log the map's fence, if that is higher. Each repair round calls this, and so retries a failure.
    pub(super) fn follow_map(self: &Arc<Self>) {
        let fence = self.core.config.load().settings.fence;
        if fence <= self.core.shard.marks().fence || self.is_following.swap(true, Ordering::AcqRel) {
            return;
        }
        let me = self.clone();
        self.core.node.tasks.spawn(async move {
            if let Err(error) = me.raise(fence, Stamp(0)).await {
                let shard = me.core.shard_id();
                tracing::debug!(%shard, %error, "could not log the fence");
            }
            me.is_following.store(false, Ordering::Release);
        });
    }
}
