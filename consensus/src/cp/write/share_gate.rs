//! Admission of writes by the shard's shares of its keyspace's limits: requests room early, and waits briefly for it.
//! Room comes from other shards first, and then from evicting the least used rows.
//!
//! **Invariant.** Writes pass in their order of arrival, and none is refused here: apply enforces the share.

use super::{evictor::slack_bytes, path::WritePath, proposer::needs_disk_space};
use crate::{cp::state::GroupState, shared::demand::Limit};
use kvorum_storage::{command::Command, cp_shard::Room};
use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};
use tokio::{
    sync::{Mutex, Notify},
    time::{Instant, sleep, timeout_at},
};

/// How long a write waits for a larger share, and for an eviction. Both times count from the write's arrival.
const SHARE_WAIT_MAX: Duration = Duration::from_secs(1);
const EVICTION_WAIT_MAX: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A shard requests room once less than this fraction of its share is free.
const HEADROOM_DIVISOR: u64 = 4;

/// Writes in flight may only replace rows, so at most this fraction of the share is evicted on their account.
const IN_FLIGHT_DIVISOR: u64 = 32;

#[derive(Default)]
pub(super) struct ShareGate {
    turn: Mutex<()>,
    /// The bytes of the writes that have passed the gate and have no result yet.
    admitted_bytes: AtomicU64,
    write_ended: Notify,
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
        self.gate.write_ended.notify_one();
    }
}

impl ShareGate {
    /// Waits until `bytes` fit or no room is to be had, for at most half of `time_limit`.
    ///
    /// History grows by the rows that a write replaces. Their size is unknown here, so `bytes` is the estimate for it.
    pub(super) async fn admit(
        &self,
        writes: &WritePath,
        commands: &[Command],
        bytes: u64,
        time_limit: Duration,
    ) -> Admission<'_> {
        let started = Instant::now();
        let core = &*writes.core;
        let deadline = |wait_max: Duration| started + wait_max.min(time_limit / 2);
        let _turn = timeout_at(deadline(EVICTION_WAIT_MAX), self.turn.lock()).await;
        let mut has_waited = false;
        while let Some(limit) = self.request_room(core, bytes, has_waited) {
            if Instant::now() >= deadline(SHARE_WAIT_MAX) || !core.is_leading() {
                core.context.demands.set_denied(core.shard_id(), limit, true);
                break;
            }
            has_waited = true;
            sleep(POLL_INTERVAL).await;
        }
        // The admitted bytes are read before the room. In the other order, a write that ends in between would count in
        // neither.
        let needed = bytes + self.admitted_bytes.load(Ordering::Relaxed);
        if let Some(room) = core.store.shard.room()
            && commands.iter().any(needs_disk_space)
        {
            writes.evictor.keep_margin(room, room.free.saturating_sub(needed), || may_evict_early(core, room));
            if needed > room.free && has_disk_space(core) && writes.evictor.is_worth_waiting_for(room) {
                let growth = if bytes > slack_bytes(room) { Box::pin(net_growth(core, commands)).await } else { bytes };
                Box::pin(self.evict_for(writes, growth, deadline(EVICTION_WAIT_MAX))).await;
            }
        }
        self.admitted_bytes.fetch_add(bytes, Ordering::Relaxed);
        Admission { gate: self, bytes, waited: started.elapsed() }
    }

    /// Evicts until `growth` fits beside the writes in flight.
    async fn evict_for(&self, writes: &WritePath, growth: u64, deadline: Instant) {
        loop {
            let in_flight = self.admitted_bytes.load(Ordering::Relaxed);
            let Some(room) = writes.core.store.shard.room() else { return };
            if !(1..=room.share).contains(&growth) || growth + in_flight <= room.free {
                return;
            }
            let wanted = room.share.min(growth + in_flight.min(room.share / IN_FLIGHT_DIVISOR));
            let has_progress = if wanted > room.free {
                writes.evictor.make_room(writes, wanted, deadline).await
            } else {
                timeout_at(deadline, self.write_ended.notified()).await.is_ok()
            };
            if !has_progress {
                return;
            }
        }
    }

    /// Requests a larger share of each limit that is exhausted or nearly so. Returns a limit for which the write should
    /// wait, if there is one.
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
                    // The write is larger than the whole share. The demand is withdrawn, because a denial of so large a
                    // write says nothing about the next one.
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

/// Whether to evict before a write needs the room. A shard does not do so while other shards may still give it room.
fn may_evict_early(core: &GroupState, room: Room) -> bool {
    has_disk_space(core) && (!room.is_shared || core.context.demands.is_denied(core.shard_id(), Limit::Bound))
}

/// Whether the disks have space for writes. If they do not, the writes are refused, and no row must be evicted for
/// them.
fn has_disk_space(core: &GroupState) -> bool {
    let health = &core.context.health;
    health.is_clear() || (health.causes().disk_full.is_none() && core.no_space_reason().is_none())
}

/// The bytes that the commands add, net of the rows that they replace. A large overwrite would otherwise evict rows
/// although it fits. A read error counts as 0 and is left to apply.
async fn net_growth(core: &GroupState, commands: &[Command]) -> u64 {
    let shard = core.store.shard.clone();
    let commands = commands.to_vec();
    core.context.env.blocking.run(move || shard.net_growth(&commands)).await.unwrap_or(0)
}
