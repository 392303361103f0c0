//! Lets concurrent requests for a transient snapshot of the present share their barrier rounds.
//!
//! **Invariant.** A request gets only a snapshot whose first round began after it arrived, and which therefore has
//! every write that was acknowledged before.

use super::{OpenRequest, SnapshotError, SnapshotInfo, open};
use crate::txn::coordinator::Coordinator;
use kvorum_api::KeyspaceId;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, timeout_at};

/// The keyspaces, and how long the snapshot is kept.
type QueueKey = (Vec<KeyspaceId>, Duration);

#[derive(Default)]
pub(super) struct SharedOpens {
    queues: Mutex<BTreeMap<QueueKey, Weak<Queue>>>,
}

/// Equal requests. One opens a snapshot while the others wait.
#[derive(Default)]
struct Queue {
    /// How many openings have begun.
    begun: AtomicU64,
    /// The last snapshot, with the number of openings that had begun before its own.
    last: tokio::sync::Mutex<Option<(u64, SnapshotInfo)>>,
    /// Why the last opening failed, for a request whose turn does not come.
    failure: Mutex<Option<SnapshotError>>,
}

impl SharedOpens {
    pub(super) async fn open(
        &self,
        coordinator: &Arc<Coordinator>,
        request: &OpenRequest,
        deadline: Instant,
    ) -> Result<SnapshotInfo, SnapshotError> {
        let queue = self.queue((request.keyspaces.clone(), request.keep));
        let arrived = queue.begun.load(Ordering::SeqCst);
        let Ok(mut last) = timeout_at(deadline, queue.last.lock()).await else {
            let why = "the shards did not log the barriers of a snapshot in time".to_owned();
            return Err(queue.failure.lock().clone().unwrap_or(SnapshotError::Unavailable { why }));
        };
        if let Some((number, info)) = &*last
            && *number >= arrived
        {
            return Ok(info.clone());
        }
        let number = queue.begun.fetch_add(1, Ordering::SeqCst);
        let opened = open::run(coordinator, request, deadline).await;
        *queue.failure.lock() = opened.as_ref().err().cloned();
        let info = opened?;
        *last = Some((number, info.clone()));
        Ok(info)
    }

    fn queue(&self, key: QueueKey) -> Arc<Queue> {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(&key).and_then(Weak::upgrade) {
            return queue;
        }
        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = Arc::new(Queue::default());
        queues.insert(key, Arc::downgrade(&queue));
        queue
    }
}
