//! The task that applies the backend's invalidations, sends progress marks, and subscribes again after a gap.

use super::{Backend, Invalidation, Subscription, shared::CacheCore};
use futures::{FutureExt as _, StreamExt as _};
use kvorum_api::backoff::Backoff;
use std::{
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::Notify,
    task::coop::consume_budget,
    time::{Instant, sleep},
};

/// Marks within one staleness bound. A mark may then take three quarters of the bound before hits stop.
const MARKS_PER_BOUND: u32 = 4;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// Whether the cache was read since the task last looked.
#[derive(Default)]
pub(super) struct Activity {
    was_read: AtomicBool,
    wakeup: Notify,
}

impl Activity {
    #[inline]
    pub(super) fn note_read(&self) {
        if !self.was_read.load(Ordering::Relaxed) {
            self.was_read.store(true, Ordering::Relaxed);
            self.wakeup.notify_one();
        }
    }

    fn take(&self) -> bool {
        self.was_read.swap(false, Ordering::Relaxed)
    }

    async fn until_read(&self) {
        while !self.take() {
            self.wakeup.notified().await;
        }
    }
}

pub(super) async fn run<B: Backend>(shared: Arc<CacheCore<B>>, mut subscription: Subscription) {
    loop {
        // A panic in the backend's stream or its marks counts as the end of the subscription.
        drop(AssertUnwindSafe(follow(&shared, subscription)).catch_unwind().await);
        shared.table.clear();
        shared.table.lock().stats.resets += 1;
        subscription = subscribe_again(&shared).await;
        // Entries filled in the gap were served by their age alone. The new marks prove nothing about them.
        shared.table.clear();
    }
}

/// Returns when the subscription ends.
async fn follow<B: Backend>(shared: &Arc<CacheCore<B>>, Subscription { mut events, mark }: Subscription) {
    let apply = async {
        while let Some(event) = events.next().await {
            apply(shared, event);
            consume_budget().await;
        }
    };
    tokio::select! {
        biased;
        () = send_marks(shared, mark) => {}
        () = apply => {}
    }
}

fn apply<B: Backend>(shared: &Arc<CacheCore<B>>, event: Invalidation) {
    match event {
        Invalidation::Key(key, version) => {
            let was_hot = shared.table.invalidate(&mut shared.table.lock(), &key, version);
            if was_hot {
                shared.refresh(&key);
            }
        }
        Invalidation::Progress(instant) => shared.table.advance(None, instant),
        Invalidation::PartitionProgress(partition, instant) => shared.table.advance(Some(partition), instant),
        Invalidation::All => shared.table.clear(),
    }
}

/// Never returns.
async fn send_marks<B: Backend>(shared: &CacheCore<B>, mut mark: impl FnMut()) {
    let options = &shared.table.options;
    loop {
        shared.activity.until_read().await;
        let mut last_read = Instant::now();
        loop {
            mark();
            shared.table.lock().stats.marks += 1;
            sleep(options.staleness_max / MARKS_PER_BOUND).await;
            if shared.activity.take() {
                last_read = Instant::now();
            } else if last_read.elapsed() >= options.idle_after {
                break;
            }
        }
    }
}

async fn subscribe_again<B: Backend>(shared: &CacheCore<B>) -> Subscription {
    let mut backoff = BACKOFF;
    loop {
        sleep(backoff.next_delay()).await;
        shared.activity.until_read().await;
        match AssertUnwindSafe(async { shared.backend.subscribe().await }).catch_unwind().await {
            Ok(Ok(subscription)) => return subscription,
            Ok(Err(error)) => tracing::warn!(%error, "a cache could not subscribe to invalidations"),
            Err(_panic) => tracing::warn!("a cache could not subscribe to invalidations: its backend panicked"),
        }
    }
}
