//! Admission of writes by the shard's shares of its keyspace's limits: requests room early, and waits briefly for it.
//!
//! **Invariant.** Writes pass in their order of arrival, and none is refused here: apply enforces the share.

use crate::{cp::state::GroupState, demand::Limit};
use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout},
};

const WAIT_MAX: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A shard requests room once less than this fraction of its share is free.
const HEADROOM_DIVISOR: u64 = 4;

#[derive(Default)]
pub(super) struct ShareGate {
    turn: Mutex<()>,
    /// Of the writes that have passed and have no result yet.
    admitted_bytes: AtomicU64,
}

/// Counts a write's bytes as used until it is dropped.
pub(super) struct Admission<'a> {
    gate: &'a ShareGate,
    bytes: u64,
    pub(super) waited: Duration,
}

impl Drop for Admission<'_> {
    fn drop(&mut self) {
        self.gate.admitted_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl ShareGate {
    /// Waits until `bytes` fit or no room is to be had, for at most half of `time_limit`.
    ///
    /// History grows by the rows that a write replaces. Their size is unknown here, so `bytes` is the estimate for it.
    pub(super) async fn admit(&self, core: &GroupState, bytes: u64, time_limit: Duration) -> Admission<'_> {
        let started = Instant::now();
        let wait_max = WAIT_MAX.min(time_limit / 2);
        let _turn = timeout(wait_max, self.turn.lock()).await;
        let mut has_waited = false;
        while let Some(limit) = self.request_room(core, bytes, has_waited) {
            if started.elapsed() >= wait_max || !core.is_leading() {
                core.context.demands.set_denied(core.shard_id(), limit, true);
                break;
            }
            has_waited = true;
            sleep(POLL_INTERVAL).await;
        }
        self.admitted_bytes.fetch_add(bytes, Ordering::Relaxed);
        Admission { gate: self, bytes, waited: started.elapsed() }
    }

    /// Returns a limit that is worth waiting for.
    fn request_room(&self, core: &GroupState, bytes: u64, has_waited: bool) -> Option<Limit> {
        let demands = &core.context.demands;
        let needed = bytes + self.admitted_bytes.load(Ordering::Relaxed);
        let mut awaited = None;
        for (limit, headroom) in Limit::ALL.into_iter().zip(core.store.shard.headroom()) {
            let Some(headroom) = headroom else { continue };
            if needed > headroom.free {
                if demands.request(core.shard_id(), limit, needed) {
                    awaited = Some(limit);
                } else if has_waited && limit == Limit::Bound && bytes > headroom.share {
                    // That there is no room for so large a write says nothing about the next one.
                    demands.withdraw(core.shard_id(), limit);
                }
            } else if headroom.free - needed < headroom.share / HEADROOM_DIVISOR {
                demands.request(core.shard_id(), limit, 0);
            } else if has_waited {
                demands.withdraw(core.shard_id(), limit);
            }
        }
        awaited
    }
}
