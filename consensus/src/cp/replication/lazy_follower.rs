//! Lazy followers: a busy leader delays and batches appends to followers that the quorum does not need.
//!
//! ```text
//!   entries    1  2  3  4  5  6  7  8
//!   needed     1  2  3  4  5  6  7  8       sent at once: its ack commits the entry
//!   lazy       1 ─── delay ──▶ 2-6 ───      one message, one sync and one apply for several
//! ```
//!
//! A follower that acknowledges after a majority already has becomes lazy; one that acknowledges first is needed. This
//! finds the nearer follower without measuring latency, and replaces a stalled one after one delay. The Paxos
//! literature calls such a leader *thrifty*.
//!
//! **Invariant.** This affects only when entries are sent, never what commits: a wrong guess costs one delay. A
//! follower is lazy only if the non-lazy replicas form a majority.

use crate::cp::write::cross_shard_batch::CrossShardBatcher;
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

/// How long a follower stays non-lazy after a read had to wait there.
const CATCH_UP_DURATION: Duration = Duration::from_secs(2);

/// How often a follower repeats its catch-up request while reads wait, in case one is lost.
const CATCH_UP_REQUEST_INTERVAL: Duration = Duration::from_millis(100);

/// Tracks which followers of one leader are lazy.
#[derive(Debug, Default)]
pub(crate) struct LazyFollowers {
    followers: Mutex<BTreeMap<u64, Follower>>,
    /// Notified when a lazy follower may need its entries now.
    changed: Notify,
    /// The latest batching generation in which entries were sent.
    generation: AtomicU64,
    /// When this replica, as a follower, last requested a catch-up.
    last_catch_up_request: Mutex<Option<Instant>>,
}

#[derive(Debug, Default)]
struct Follower {
    /// The last index acknowledged on the current stream.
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
    /// Records that `follower` acknowledged entries up to `index`. `configs` holds the voter sets, two in a joint
    /// configuration. A learner is never lazy, because an operator waits for it to catch up. The leader always counts,
    /// because it acknowledges nothing before its own sync.
    pub(crate) fn record_ack(&self, follower: u64, index: u64, leader: u64, configs: &[BTreeSet<u64>]) {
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

    /// A read is waiting at `follower`, so it gets entries without delay for a while.
    pub(crate) fn on_catch_up_request(&self, follower: u64) {
        let mut followers = self.followers.lock();
        let state = followers.entry(follower).or_default();
        let had_waiting_reader = state.has_waiting_reader();
        state.eager_until = Some(Instant::now() + CATCH_UP_DURATION);
        state.is_lazy = false;
        if !had_waiting_reader {
            self.changed.notify_waiters();
        }
    }

    /// On a follower with a waiting read: whether another catch-up request is due.
    pub(crate) fn should_request_catch_up(&self) -> bool {
        let mut last_catch_up_request = self.last_catch_up_request.lock();
        let is_due = last_catch_up_request.is_none_or(|at| at.elapsed() >= CATCH_UP_REQUEST_INTERVAL);
        if is_due {
            *last_catch_up_request = Some(Instant::now());
        }
        is_due
    }

    /// Creates the handle for one append stream to `follower`, delayed by at most `delay_max`.
    pub(crate) fn stream(
        self: &Arc<Self>,
        follower: u64,
        delay_max: Duration,
        batcher: Arc<CrossShardBatcher>,
    ) -> LazyStream {
        LazyStream { policy: Arc::clone(self), batcher, follower, delay_max }
    }
}

/// One append stream to a follower. Once it is dropped, the quorum no longer relies on that follower.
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

    /// The current batching generation, if batching is active and no read waits at the follower.
    pub(crate) fn generation(&self) -> Option<u64> {
        let generation = self.batcher.generation()?;
        self.policy
            .followers
            .lock()
            .get(&self.follower)
            .is_some_and(|state| !state.has_waiting_reader())
            .then_some(generation)
    }

    /// Called when entries are sent to this follower. The first entries of a generation end the other followers'
    /// delays, so they get them in the same batch. All shards of the node then see the same follower acknowledge first,
    /// and need only that one.
    pub(crate) fn on_send(&self) {
        if let Some(generation) = self.batcher.generation()
            && self.policy.generation.fetch_max(generation, Ordering::Relaxed) < generation
        {
            self.policy.changed.notify_waiters();
        }
    }

    /// Waits until `until`, or until batching stops or a read waits at the follower.
    pub(crate) async fn hold(&self, until: Instant) {
        loop {
            let changed = self.policy.changed.notified();
            if self.generation().is_none() || timeout_at(until, changed).await.is_err() {
                return;
            }
        }
    }

    /// Waits until `until`, until the follower may be needed, or until entries are sent in a generation after
    /// `generation`.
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
        let had_acked = gone.matching.take().is_some();
        let was_lazy = std::mem::take(&mut gone.is_lazy);
        if had_acked && !was_lazy {
            for other in followers.values_mut() {
                other.is_lazy = false;
            }
            self.policy.changed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{IdleProbe, shared::config::Timing};
    use proptest::prelude::*;

    const LEADER: u64 = 1;
    const DELAY: Duration = Duration::from_millis(20);

    /// The lazy followers after these (follower, index) acknowledgements.
    fn lazy_after(policy: &LazyFollowers, configs: &[&[u64]], acks: &[(u64, u64)]) -> Vec<u64> {
        let configs: Vec<BTreeSet<u64>> = configs.iter().map(|voters| voters.iter().copied().collect()).collect();
        for (follower, index) in acks {
            policy.record_ack(*follower, *index, LEADER, &configs);
        }
        policy.followers.lock().iter().filter(|(_, state)| state.is_lazy).map(|(follower, _)| *follower).collect()
    }

    #[test]
    fn follower_acking_after_majority_is_lazy_until_it_acks_first() {
        let policy = LazyFollowers::default();
        let three: &[&[u64]] = &[&[1, 2, 3]];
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
        let policy = Arc::new(LazyFollowers::default());
        let three: &[&[u64]] = &[&[1, 2, 3]];
        let stream =
            |follower| policy.stream(follower, DELAY, CrossShardBatcher::new(IdleProbe::idle(), &Timing::default()));
        let needed = stream(2);
        let lazy = stream(3);
        let start = Instant::now();
        assert_eq!(lazy_after(&policy, three, &[(2, 5), (3, 5)]), [3]);
        lazy.delay(start + DELAY, None).await;
        tokio::join!(lazy.delay(start + 2 * DELAY, None), async { drop(needed) });
        assert_eq!(lazy_after(&policy, three, &[(2, 6), (3, 6)]), [3]);
        tokio::join!(lazy.delay(start + 2 * DELAY, None), async { policy.on_catch_up_request(3) });
        assert_eq!(start.elapsed(), DELAY, "only the first delay ran to its end");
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
