//! The lease reaper: every replica times the leases of its shard, and the leader ends the overdue ones.
//!
//! A replica sees a row only after its keep-alive was sent, so a follower's timer is as safe as the leader's, and a new
//! leader continues with its own. Timers are lost in a restart or a move. A leader whose timers began late therefore
//! logs checkpoints of them, from which the next replica starts.
//!
//! **Invariant.** A lease ends only after monotonic clocks have counted its whole time to live for one version of its
//! row. The wall clock decides only when a checkpoint is logged.

use super::{
    coordinator::{BACKGROUND_TIMEOUT, Coordinator},
    leases::Leases,
};
use kvorum_api::{ShardId, Version};
use kvorum_storage::{
    Condition, CpShard, StorageError, planted,
    txn::lease::{Checkpoint, Lease, LeaseId},
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// The leases of a shard that one round starts to end. Ending one takes several transactions that never wait for
/// admission, so thousands at once would stall the node. Endings that still run do not count, because those that wait
/// for a shard that is down must not hold back the others.
const ENDINGS_PER_ROUND_MAX: usize = 256;

/// A timer that shows this much less than the wall clock began late.
const LATE_MS: u64 = 1_000;

/// The interval of checkpoints grows with the time that a replica has run, so a restart loses a fraction of that.
const CHECKPOINT_INTERVAL_MIN: Duration = Duration::from_millis(500);
const CHECKPOINT_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The ages in a checkpoint, and how much they differ at least.
const CHECKPOINT_AGES_MAX: usize = 64;
const CHECKPOINT_STEP_MS: u64 = 250;

/// Times one version of a lease's row.
struct Timer {
    version: Version,
    /// `None` once the lease has ended.
    ttl: Option<Duration>,
    due_at: Instant,
    /// Until then, the last try to end it may still be running.
    busy_until: Instant,
}

impl Timer {
    fn next_try(&self) -> Instant {
        self.due_at.max(self.busy_until)
    }

    fn age_ms(&self, now: Instant) -> Option<u64> {
        Some(self.ttl?.saturating_sub(self.due_at.saturating_duration_since(now)).as_millis() as u64)
    }
}

/// The timers of one shard.
struct Timers {
    leases: BTreeMap<LeaseId, Timer>,
    started: Instant,
    next_checkpoint: Instant,
}

#[derive(Default)]
pub(super) struct Reaper {
    shards: Mutex<BTreeMap<ShardId, Timers>>,
}

impl Reaper {
    /// Times the leases of `replicas`, and acts in those that are `led` here.
    pub(super) fn run_round(
        &self,
        coordinator: &Arc<Coordinator>,
        replicas: &[Arc<CpShard>],
        led: &[Arc<CpShard>],
    ) -> Result<(), StorageError> {
        let mut shards = self.shards.lock();
        let mut previous = std::mem::take(&mut *shards);
        for store in replicas {
            let shard = store.spec().shard;
            let mut timers = previous.remove(&shard).unwrap_or_else(Timers::new);
            timers.update(store)?;
            shards.insert(shard, timers);
        }
        for store in led {
            let spec = store.spec();
            let Some(timers) = shards.get_mut(&spec.shard).filter(|timers| !timers.leases.is_empty()) else { continue };
            let leases = || Leases::new(coordinator.clone(), spec.keyspace, Instant::now() + BACKGROUND_TIMEOUT);
            for (id, live_version) in timers.take_overdue(ENDINGS_PER_ROUND_MAX) {
                coordinator.spawn(end(leases(), id, live_version));
            }
            if let Some(checkpoint) = timers.take_checkpoint(coordinator.router.context.hlc.now().ms()) {
                let leases = leases();
                coordinator.spawn(async move { drop(leases.save(&checkpoint).await) });
            }
        }
        Ok(())
    }
}

/// Ends a lease unless it was renewed meanwhile, and deletes its keys. A later round repeats what fails.
async fn end(leases: Leases, id: LeaseId, live_version: Option<Version>) {
    if let Some(version) = live_version
        && leases.end(id, Condition::Version(version)).await.is_err()
    {
        return;
    }
    if let Some(_mark) = leases.mark_cleanup(id) {
        drop(leases.delete_keys(id).await);
    }
}

impl Timers {
    fn new() -> Self {
        let now = Instant::now();
        Timers { leases: BTreeMap::new(), started: now, next_checkpoint: now }
    }

    fn update(&mut self, store: &CpShard) -> Result<(), StorageError> {
        let checkpoint = store.lease_checkpoint()?;
        let rows = store.leases();
        // Taken after the rows, so that no row is newer.
        let now = Instant::now();
        let mut previous = std::mem::take(&mut self.leases);
        for (id, is_live, row) in rows {
            let version = row.version;
            let mut timer = match previous.remove(&id) {
                Some(timer) if timer.version == version => timer,
                Some(timer) if is_live && planted!("lease-ends-early") => Timer { version, ..timer },
                _ if is_live => {
                    let ttl = Duration::from_millis(Lease::decode(row.value.unwrap_or_default())?.ttl_ms);
                    Timer { version, ttl: Some(ttl), due_at: now + ttl, busy_until: now }
                }
                // The caller that ended it is deleting its keys.
                _ => Timer { version, ttl: None, due_at: now + BACKGROUND_TIMEOUT / 2, busy_until: now },
            };
            if let Some(ttl) = timer.ttl {
                let left = ttl.saturating_sub(Duration::from_millis(checkpoint.age_ms(version)));
                timer.due_at = timer.due_at.min(now + left);
            }
            self.leases.insert(id, timer);
        }
        Ok(())
    }

    /// At most `count_max` leases to end now, each with the version of its row if it is still live. Those that have
    /// waited longest go first, so that endings which keep failing do not hold back the others.
    fn take_overdue(&mut self, count_max: usize) -> Vec<(LeaseId, Option<Version>)> {
        let now = Instant::now();
        let mut overdue: Vec<_> = self.leases.iter_mut().filter(|(_, timer)| timer.next_try() <= now).collect();
        overdue.sort_by_key(|(_, timer)| timer.next_try());
        let mut taken = Vec::new();
        for (id, timer) in overdue.into_iter().take(count_max) {
            timer.busy_until = now + BACKGROUND_TIMEOUT;
            taken.push((*id, timer.ttl.map(|_| timer.version)));
        }
        taken
    }

    fn take_checkpoint(&mut self, wall_ms: u64) -> Option<Checkpoint> {
        let now = Instant::now();
        if now < self.next_checkpoint {
            return None;
        }
        let interval = ((now - self.started) / 4).clamp(CHECKPOINT_INTERVAL_MIN, CHECKPOINT_INTERVAL_MAX);
        self.next_checkpoint = now + interval;
        let ages = self.leases.values().filter_map(|timer| Some((timer.version, timer.age_ms(now)?)));
        checkpoint_of(ages.collect(), wall_ms)
    }
}

/// The ages of the newest lease whose timer began late and of those before it; `None` if no timer did.
fn checkpoint_of(mut ages: Vec<(Version, u64)>, wall_ms: u64) -> Option<Checkpoint> {
    ages.sort_unstable_by(|left, right| right.cmp(left));
    let newest_late = ages.iter().position(|(version, age_ms)| version.stamp.ms() + age_ms + LATE_MS < wall_ms)?;
    let mut kept: Vec<(Version, u64)> = Vec::new();
    for (version, age_ms) in &ages[newest_late..] {
        let is_distinct = kept.last().is_none_or(|(_, last_ms)| *age_ms >= last_ms + CHECKPOINT_STEP_MS);
        if is_distinct && kept.len() < CHECKPOINT_AGES_MAX {
            kept.push((*version, *age_ms));
        }
    }
    Some(Checkpoint(kept))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::Stamp;

    fn at(ms: u64) -> Version {
        Version { stamp: Stamp::from_ms(ms), ..Version::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn failing_endings_do_not_hold_back_the_others() {
        let now = Instant::now();
        let mut timers = Timers::new();
        for id in 1..=3 {
            timers.leases.insert(LeaseId(id), Timer { version: at(0), ttl: None, due_at: now, busy_until: now });
        }
        assert_eq!(timers.take_overdue(2), [(LeaseId(1), None), (LeaseId(2), None)]);
        tokio::time::advance(BACKGROUND_TIMEOUT).await;
        assert_eq!(timers.take_overdue(2), [(LeaseId(3), None), (LeaseId(1), None)]);
    }

    #[test]
    fn checkpoint_covers_late_timers_and_no_newer_lease() {
        let on_time = (at(59_000), 900);
        assert_eq!(checkpoint_of(vec![on_time], 60_000), None);
        let ages = vec![(at(10_000), 9_000), on_time, (at(30_000), 2_000), (at(20_000), 2_100)];
        let checkpoint = checkpoint_of(ages, 60_000).unwrap();
        let known = [10_000, 20_000, 30_000, 30_001].map(|ms| checkpoint.age_ms(at(ms)));
        assert_eq!(known, [9_000, 2_000, 2_000, 0]);
    }
}
