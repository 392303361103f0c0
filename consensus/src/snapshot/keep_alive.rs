//! Renews the transient holds of reads that are under way.
//!
//! **Invariant.** A node renews each moment once however many reads use it, and skips the shards in which it can see
//! that another node has just done so.

use super::{
    moment::check_whole_id,
    shards::{live_shards, log_each},
};
use crate::txn::{coordinator::Coordinator, router::Router};
use futures::StreamExt as _;
use kvorum_api::{KeyspaceId, ShardId, SnapshotId, Stamp};
use kvorum_storage::history::HistoryCommand;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep_until},
};

/// How often a hold is renewed in the time that it lasts.
const RENEWALS_PER_KEEP: u32 = 3;

/// A read that ends sooner logs nothing.
const FIRST_RENEWAL_DELAY: Duration = Duration::from_millis(500);

/// Ends the renewals when it is dropped.
type Stop = oneshot::Sender<()>;

/// A stamp, its keyspaces, and how long each renewal lasts.
type MomentKey = (Stamp, Vec<KeyspaceId>, Duration);

/// Keeps a transient hold renewed until it is dropped.
#[derive(Debug)]
pub struct KeepAlive {
    _stop: Option<Arc<Stop>>,
}

#[derive(Default)]
pub(super) struct Renewals {
    running: Mutex<BTreeMap<MomentKey, Weak<Stop>>>,
}

impl Renewals {
    pub(super) fn join(
        &self,
        coordinator: &Arc<Coordinator>,
        id: &SnapshotId,
        keep: Duration,
        is_held: bool,
    ) -> KeepAlive {
        if id.hold.is_some() || check_whole_id(&coordinator.router, id).is_err() {
            return KeepAlive { _stop: None };
        }
        let key = (id.stamp, id.keyspaces.clone(), keep);
        let mut running = self.running.lock();
        if let Some(stop) = running.get(&key).and_then(Weak::upgrade) {
            return KeepAlive { _stop: Some(stop) };
        }
        let (stop, stopped) = oneshot::channel();
        let stop = Arc::new(stop);
        running.retain(|_, stop| stop.strong_count() > 0);
        running.insert(key, Arc::downgrade(&stop));
        let delay = if is_held { keep / RENEWALS_PER_KEEP } else { FIRST_RENEWAL_DELAY };
        let renewals = renew_for_ever(coordinator.clone(), id.clone(), keep, Instant::now() + delay);
        coordinator.spawn(async move {
            tokio::select! {
                biased;
                _ = stopped => {}
                () = renewals => {}
            }
        });
        KeepAlive { _stop: Some(stop) }
    }
}

/// A shard that refuses or does not answer keeps no other from being renewed.
async fn renew_for_ever(coordinator: Arc<Coordinator>, id: SnapshotId, keep: Duration, mut next: Instant) {
    let router = &coordinator.router;
    let interval = keep / RENEWALS_PER_KEEP;
    let renew = HistoryCommand::Keep { at: Some(id.stamp), keep_ms: keep.as_millis() as u64, name: None };
    loop {
        sleep_until(next).await;
        next = Instant::now() + interval;
        let mut shards = live_shards(&router.map(), &id.keyspaces);
        shards.retain(|shard| !is_held_past_next_round(router, *shard, id.stamp, interval));
        log_each(router, shards, &renew, next).count().await;
    }
}

fn is_held_past_next_round(router: &Router, shard: ShardId, stamp: Stamp, interval: Duration) -> bool {
    let until_ms = router.context.hlc.physical_ms() + 2 * interval.as_millis() as u64;
    let history = router.participant.replica(shard).and_then(|replica| replica.shard.state().history);
    history.is_some_and(|history| history.transient_expiry_ms(stamp) >= Some(until_ms))
}
