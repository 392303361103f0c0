//! Thrift: a busy leader hurries only the followers that a majority needs (rule G22).
//!
//! ```text
//!   entries    1  2  3  4  5  6  7  8
//!   needed     1  2  3  4  5  6  7  8       each at once: its answer commits it
//!   spare      1 ─── rests ──▶ 2-6 ───      one message, one sync and one apply for several
//! ```
//!
//! Whoever answers when a majority has answered already is spare; whoever answers first is needed. So the nearer
//! follower is found without being measured, and one that stalls is replaced after one rest. The literature on Paxos
//! calls a leader *thrifty* that sends to a bare majority.
//!
//! **Invariant.** This decides when entries are sent, never what counts: a wrong guess costs one rest. A follower is
//! spare only for the sake of others that are not.

use super::convoy::CrossShardBatcher;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

/// How long a follower is not spare after a reader has waited at it.
const CATCH_UP_DURATION: Duration = Duration::from_secs(2);

/// How often a follower says so while readers wait: its word may get lost.
const CATCH_UP_REQUEST_INTERVAL: Duration = Duration::from_millis(100);

/// Which followers of one replica may rest.
#[derive(Debug, Default)]
pub(crate) struct LazyFollowers {
    followers: Mutex<BTreeMap<u64, Follower>>,
    /// Somebody who was spare may be so no more.
    changed: Notify,
    /// The newest leg of the node's convoys in which entries have left.
    generation: AtomicU64,
    /// When this replica, as a follower, last told its leader that a reader waits.
    last_catch_up_request: Mutex<Option<Instant>>,
}

#[derive(Debug, Default)]
struct Follower {
    /// The last index that it has confirmed on its present stream.
    matching: Option<u64>,
    is_lazy: bool,
    eager_until: Option<Instant>,
}

impl Follower {
    fn has_waiting_reader(&self) -> bool {
        self.eager_until.is_some_and(|until| Instant::now() < until)
    }
}

impl LazyFollowers {
    /// `follower` has confirmed everything up to `index` to `leader`; `configs` are the voters, two sets of them while
    /// they change. A learner is never spare: somebody waits for it to catch up. The leader always counts: it answers
    /// nothing before its own sync (rule J2).
    pub(crate) fn record_ack(&self, follower: u64, index: u64, (leader, configs): (u64, &[BTreeSet<u64>])) {
        let mut followers = self.followers.lock();
        let was_first = |other: &Follower| !other.is_lazy && other.matching >= Some(index);
        let counts = |voter: u64| voter == leader || voter != follower && followers.get(&voter).is_some_and(was_first);
        let can_do_without = |voters: &BTreeSet<u64>| {
            voters.contains(&follower) && voters.iter().filter(|voter| counts(**voter)).count() > voters.len() / 2
        };
        let is_late = configs.iter().all(can_do_without);
        let state = followers.entry(follower).or_default();
        state.matching = Some(index);
        state.is_lazy = is_late && !state.has_waiting_reader();
    }

    /// A reader waits at `follower`: it gets entries at once for a while.
    pub(crate) fn on_catch_up_request(&self, follower: u64) {
        let mut followers = self.followers.lock();
        let state = followers.entry(follower).or_default();
        let had_waiting_reader = state.has_waiting_reader();
        (state.eager_until, state.is_lazy) = (Some(Instant::now() + CATCH_UP_DURATION), false);
        if !had_waiting_reader {
            self.changed.notify_waiters();
        }
    }

    /// On a follower at which a reader waits: whether it is time to tell the leader again.
    pub(crate) fn should_request_catch_up(&self) -> bool {
        let mut last_catch_up_request = self.last_catch_up_request.lock();
        let is_due = last_catch_up_request.is_none_or(|at| at.elapsed() >= CATCH_UP_REQUEST_INTERVAL);
        if is_due {
            *last_catch_up_request = Some(Instant::now());
        }
        is_due
    }

    /// For one stream of appends to `follower`, which rests for `delay_max` at most.
    pub(crate) fn stream(
        self: &Arc<Self>,
        follower: u64,
        delay_max: Duration,
        batcher: Arc<CrossShardBatcher>,
    ) -> LazyStream {
        LazyStream { policy: Arc::clone(self), batcher, follower, delay_max }
    }
}

/// One stream of appends to a follower. When it ends, nobody relies on that follower any more.
pub(crate) struct LazyStream {
    policy: Arc<LazyFollowers>,
    batcher: Arc<CrossShardBatcher>,
    follower: u64,
    pub(crate) delay_max: Duration,
}

impl LazyStream {
    pub(crate) fn is_lazy(&self) -> bool {
        self.policy.followers.lock().get(&self.follower).is_some_and(|state| state.is_lazy)
    }

    /// The present leg of the node's convoys, if they run and no reader waits at the follower.
    pub(crate) fn generation(&self) -> Option<u64> {
        let generation = self.batcher.generation()?;
        self.policy
            .followers
            .lock()
            .get(&self.follower)
            .is_some_and(|state| !state.has_waiting_reader())
            .then_some(generation)
    }

    /// Entries leave for this follower. The first of a leg end the rests of the others, which get them in the same
    /// convoy: all shards of the node then see the same follower answer first, and need only that one.
    pub(crate) fn on_send(&self) {
        if let Some(generation) = self.batcher.generation()
            && self.policy.generation.fetch_max(generation, Ordering::Relaxed) < generation
        {
            self.policy.changed.notify_waiters();
        }
    }

    /// Waits until then, or until a reader may wait at the follower.
    pub(crate) async fn hold(&self, until: Instant) {
        loop {
            let changed = self.policy.changed.notified();
            if self.generation().is_none() || timeout_at(until, changed).await.is_err() {
                return;
            }
        }
    }

    /// Waits until then, until the follower may be needed, or until entries have left in a leg after `generation`.
    pub(crate) async fn delay(&self, until: Instant, generation: Option<u64>) {
        let changed = self.policy.changed.notified();
        if self.is_lazy()
            && generation.is_none_or(|generation| self.policy.generation.load(Ordering::Relaxed) <= generation)
        {
            let _ = timeout_at(until, changed).await;
        }
    }
}

impl Drop for LazyStream {
    fn drop(&mut self) {
        let mut followers = self.policy.followers.lock();
        let Some(gone) = followers.get_mut(&self.follower) else { return };
        let (had_acked, was_lazy) = (gone.matching.take().is_some(), std::mem::take(&mut gone.is_lazy));
        if had_acked && !was_lazy {
            followers.values_mut().for_each(|other| other.is_lazy = false);
            self.policy.changed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{IdleProbe, config::Timing};
    use proptest::prelude::*;

    const LEADER: u64 = 1;
    const DELAY: Duration = Duration::from_millis(20);

    /// Who is spare after these (follower, index) were confirmed.
    fn lazy_after(policy: &LazyFollowers, configs: &[&[u64]], acks: &[(u64, u64)]) -> Vec<u64> {
        let configs: Vec<BTreeSet<u64>> = configs.iter().map(|voters| voters.iter().copied().collect()).collect();
        for (follower, index) in acks {
            policy.record_ack(*follower, *index, (LEADER, &configs));
        }
        policy.followers.lock().iter().filter(|(_, state)| state.is_lazy).map(|(follower, _)| *follower).collect()
    }

    #[test]
    fn follower_acking_after_majority_is_lazy_until_it_acks_first() {
        let (policy, three): (_, &[&[u64]]) = (LazyFollowers::default(), &[&[1, 2, 3]]);
        assert_eq!(lazy_after(&policy, three, &[(2, 5), (3, 5)]), [3]);
        assert_eq!(lazy_after(&policy, three, &[(2, 6), (2, 7), (3, 7)]), [3]);
        assert!(lazy_after(&policy, three, &[(3, 8)]).is_empty());
        assert_eq!(lazy_after(&policy, three, &[(2, 8)]), [2]);
    }

    #[test]
    fn learners_and_changing_voters_are_never_lazy() {
        let acks = [(2, 5), (3, 5), (4, 5)];
        assert_eq!(lazy_after(&LazyFollowers::default(), &[&[1, 2, 3]], &acks), [3]);
        assert!(lazy_after(&LazyFollowers::default(), &[&[1, 2, 3], &[1, 3, 4]], &acks).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn delay_ends_on_waiting_read_or_loss_of_other_follower() {
        let (policy, three): (_, &[&[u64]]) = (Arc::new(LazyFollowers::default()), &[&[1, 2, 3]]);
        let stream =
            |follower| policy.stream(follower, DELAY, CrossShardBatcher::new(IdleProbe::idle(), &Timing::default()));
        let (needed, lazy, start) = (stream(2), stream(3), Instant::now());
        assert_eq!(lazy_after(&policy, three, &[(2, 5), (3, 5)]), [3]);
        lazy.delay(start + DELAY, None).await;
        tokio::join!(lazy.delay(start + 2 * DELAY, None), async { drop(needed) });
        assert_eq!(lazy_after(&policy, three, &[(2, 6), (3, 6)]), [3]);
        tokio::join!(lazy.delay(start + 2 * DELAY, None), async { policy.on_catch_up_request(3) });
        assert_eq!(start.elapsed(), DELAY, "only the first one was waited out");
        assert!(lazy_after(&policy, three, &[(2, 7), (3, 7)]).is_empty());
        tokio::time::sleep(CATCH_UP_DURATION).await;
        assert_eq!(lazy_after(&policy, three, &[(2, 8), (3, 8)]), [3]);
    }

    proptest! {
        #[test]
        fn non_lazy_replicas_always_form_a_majority(
            voters in 2..=7_u64,
            acks in prop::collection::vec((2..=8_u64, 0..5_u64), 0..60),
        ) {
            let all: Vec<u64> = (1..=voters).collect();
            prop_assert!(all.len() - lazy_after(&LazyFollowers::default(), &[&all], &acks).len() > all.len() / 2);
        }
    }
}
