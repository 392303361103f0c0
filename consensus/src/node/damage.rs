//! A node's reaction to a damaged table file: it gives up its leaderships, rebuilds the replicas with unreadable rows,
//! and salvages its engine. These are two tasks, so that neither a large copy nor a slow peer holds up the other.

use super::Node;
use crate::{
    replicas::rebuild::{Rebuilder, ranges_in_use},
    shared::{
        rate_limit::RateLimiter,
        worker::{StepResult, join_failures},
    },
};
use kvorum_api::backoff::Backoff;
use kvorum_storage::engine::Integrity;
use parking_lot::Mutex;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// How long no copy is begun after the disk was full, which the last one may have caused.
const FULL_DISK_BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(3_600));

pub(super) struct DamageRepair {
    integrity: Arc<dyn Integrity>,
    rebuilder: tokio::sync::Mutex<Rebuilder>,
    rate_limiter: RateLimiter,
    copy_pause: Mutex<CopyPause>,
    /// Set from the damage until its last replica runs again, which may be after the salvage.
    has_work: AtomicBool,
    has_retired_files: AtomicBool,
    pub(super) salvages: AtomicU64,
}

struct CopyPause {
    backoff: Backoff,
    until: Instant,
    was_full: bool,
}

impl DamageRepair {
    pub(super) fn new(integrity: Arc<dyn Integrity>, bytes_per_second: u64) -> Self {
        DamageRepair {
            integrity,
            rebuilder: tokio::sync::Mutex::default(),
            rate_limiter: RateLimiter::new(bytes_per_second),
            copy_pause: Mutex::new(CopyPause { backoff: FULL_DISK_BACKOFF, until: Instant::now(), was_full: false }),
            has_work: AtomicBool::new(false),
            has_retired_files: AtomicBool::new(false),
            salvages: AtomicU64::new(0),
        }
    }

    pub(super) async fn rebuild(&self, node: &Node) -> StepResult {
        if node.context.health.is_poisoned() {
            return Ok(());
        }
        let has_work = self.has_work.swap(false, Ordering::Relaxed) || self.integrity.damage().is_some();
        if !has_work {
            return Ok(());
        }
        let mut rebuilder = self.rebuilder.lock().await;
        if rebuilder.run(&node.replicas, &node.map(), &self.integrity).await {
            self.has_work.store(true, Ordering::Relaxed);
        }
        join_failures(rebuilder.failures())
    }

    pub(super) async fn salvage(&self, node: &Node) -> StepResult {
        let damage = self.integrity.damage();
        node.context.health.set_damaged(damage.clone());
        if self.has_retired_files.load(Ordering::Relaxed) {
            let are_deleted = self.blocking(node, |integrity| integrity.delete_retired()).await?;
            self.has_retired_files.store(!are_deleted, Ordering::Relaxed);
            // Until now, a view of the old files could make a replica fail.
            self.has_work.store(true, Ordering::Relaxed);
        }
        if damage.is_none() || node.context.health.is_poisoned() {
            return Ok(());
        }
        self.has_retired_files.store(true, Ordering::Relaxed);
        let allowed = self.check_may_copy(node);
        let may_copy = allowed.is_ok();
        let until = Instant::now() + Duration::from_secs(1);
        while let Some(bytes) = self.blocking(node, move |integrity| integrity.salvage_step(may_copy)).await? {
            self.rate_limiter.take(bytes).await;
            if Instant::now() >= until {
                return allowed;
            }
        }
        allowed?;
        let Some(in_use) = ranges_in_use(&node.replicas, &node.map()) else { return Ok(()) };
        if self.blocking(node, move |integrity| integrity.finish_salvage(&in_use)).await? {
            tracing::warn!("the damaged engine is replaced by a complete copy; check this node's disk");
            self.salvages.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    fn check_may_copy(&self, node: &Node) -> StepResult {
        // An operator may still go back to the release that wrote the data, which would not find the copy.
        if node.map().is_below_minimum_version() {
            return Err("the damaged engine is copied once the cluster has raised its feature version".into());
        }
        let mut pause = self.copy_pause.lock();
        let is_full = node.is_disk_full();
        if pause.was_full && !is_full {
            pause.until = Instant::now() + pause.backoff.next_delay();
        }
        pause.was_full = is_full;
        if is_full || Instant::now() < pause.until {
            return Err("the disk is full or was so recently, and the damaged engine is not copied: add space".into());
        }
        Ok(())
    }

    async fn blocking<T: Send + 'static>(
        &self,
        node: &Node,
        job: impl FnOnce(&dyn Integrity) -> T + Send + 'static,
    ) -> T {
        let integrity = self.integrity.clone();
        node.context.env.blocking.run(move || job(&*integrity)).await
    }
}
