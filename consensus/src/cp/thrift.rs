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

use super::convoy::Convoys;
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
const WANTED_FOR: Duration = Duration::from_secs(2);

/// How often a follower says so while readers wait: its word may get lost.
const COMPLAINS_EVERY: Duration = Duration::from_millis(100);

/// Which followers of one replica may rest.
#[derive(Debug, Default)]
pub(crate) struct Thrift {
    followers: Mutex<BTreeMap<u64, Follower>>,
    /// Somebody who was spare may be so no more.
    changed: Notify,
    /// The newest leg of the node's convoys in which entries have left.
    leg: AtomicU64,
    /// When this replica, as a follower, last told its leader that a reader waits.
    complained: Mutex<Option<Instant>>,
}

#[derive(Debug, Default)]
struct Follower {
    /// The last index that it has confirmed on its present stream.
    matching: Option<u64>,
    is_spare: bool,
    wanted_until: Option<Instant>,
}

impl Follower {
    fn is_wanted(&self) -> bool {
        self.wanted_until.is_some_and(|until| Instant::now() < until)
    }
}

impl Thrift {
    /// `follower` has confirmed everything up to `index` to `leader`; `configs` are the voters, two sets of them while
    /// they change. A learner is never spare: somebody waits for it to catch up. The leader always counts: it answers
    /// nothing before its own sync (rule J2).
    pub(crate) fn confirmed(&self, follower: u64, index: u64, (leader, configs): (u64, &[BTreeSet<u64>])) {
        let mut followers = self.followers.lock();
        let was_first = |other: &Follower| !other.is_spare && other.matching >= Some(index);
        let counts = |voter: u64| voter == leader || voter != follower && followers.get(&voter).is_some_and(was_first);
        let can_do_without = |voters: &BTreeSet<u64>| {
            voters.contains(&follower) && voters.iter().filter(|voter| counts(**voter)).count() > voters.len() / 2
        };
        let is_late = configs.iter().all(can_do_without);
        let known = followers.entry(follower).or_default();
        known.matching = Some(index);
        known.is_spare = is_late && !known.is_wanted();
    }

    /// A reader waits at `follower`: it gets entries at once for a while.
    pub(crate) fn wanted(&self, follower: u64) {
        let mut followers = self.followers.lock();
        let known = followers.entry(follower).or_default();
        let was_wanted = known.is_wanted();
        (known.wanted_until, known.is_spare) = (Some(Instant::now() + WANTED_FOR), false);
        if !was_wanted {
            self.changed.notify_waiters();
        }
    }

    /// On a follower at which a reader waits: whether it is time to tell the leader again.
    pub(crate) fn complains(&self) -> bool {
        let mut complained = self.complained.lock();
        let is_due = complained.is_none_or(|at| at.elapsed() >= COMPLAINS_EVERY);
        if is_due {
            *complained = Some(Instant::now());
        }
        is_due
    }

    /// For one stream of appends to `follower`, which rests for `rest_max` at most.
    pub(crate) fn shift(self: &Arc<Self>, follower: u64, rest_max: Duration, convoys: Arc<Convoys>) -> Shift {
        Shift { thrift: Arc::clone(self), convoys, follower, rest_max }
    }
}

/// One stream of appends to a follower. When it ends, nobody relies on that follower any more.
pub(crate) struct Shift {
    thrift: Arc<Thrift>,
    convoys: Arc<Convoys>,
    follower: u64,
    pub(crate) rest_max: Duration,
}

impl Shift {
    pub(crate) fn is_spare(&self) -> bool {
        self.thrift.followers.lock().get(&self.follower).is_some_and(|known| known.is_spare)
    }

    /// The present leg of the node's convoys, if they run and no reader waits at the follower.
    pub(crate) fn leg(&self) -> Option<u64> {
        let leg = self.convoys.leg()?;
        self.thrift.followers.lock().get(&self.follower).is_some_and(|known| !known.is_wanted()).then_some(leg)
    }

    /// Entries leave for this follower. The first of a leg end the rests of the others, which get them in the same
    /// convoy: all shards of the node then see the same follower answer first, and need only that one.
    pub(crate) fn entries_leave(&self) {
        if let Some(leg) = self.convoys.leg()
            && self.thrift.leg.fetch_max(leg, Ordering::Relaxed) < leg
        {
            self.thrift.changed.notify_waiters();
        }
    }

    /// Waits until then, or until a reader may wait at the follower.
    pub(crate) async fn hold(&self, until: Instant) {
        loop {
            let changed = self.thrift.changed.notified();
            if self.leg().is_none() || timeout_at(until, changed).await.is_err() {
                return;
            }
        }
    }

    /// Waits until then, until the follower may be needed, or until entries have left in a leg after `leg`.
    pub(crate) async fn rest(&self, until: Instant, leg: Option<u64>) {
        let changed = self.thrift.changed.notified();
        if self.is_spare() && leg.is_none_or(|leg| self.thrift.leg.load(Ordering::Relaxed) <= leg) {
            let _ = timeout_at(until, changed).await;
        }
    }
}

impl Drop for Shift {
    fn drop(&mut self) {
        let mut followers = self.thrift.followers.lock();
        let Some(gone) = followers.get_mut(&self.follower) else { return };
        let (had_confirmed, was_spare) = (gone.matching.take().is_some(), std::mem::take(&mut gone.is_spare));
        if had_confirmed && !was_spare {
            followers.values_mut().for_each(|other| other.is_spare = false);
            self.thrift.changed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Processor, config::Timing};
    use proptest::prelude::*;

    const LEADER: u64 = 1;
    const REST: Duration = Duration::from_millis(20);

    /// Who is spare after these (follower, index) were confirmed.
    fn spare(thrift: &Thrift, configs: &[&[u64]], answers: &[(u64, u64)]) -> Vec<u64> {
        let configs: Vec<BTreeSet<u64>> = configs.iter().map(|voters| voters.iter().copied().collect()).collect();
        for (follower, index) in answers {
            thrift.confirmed(*follower, *index, (LEADER, &configs));
        }
        thrift.followers.lock().iter().filter(|(_, known)| known.is_spare).map(|(follower, _)| *follower).collect()
    }

    #[test]
    fn who_answers_after_a_majority_is_spare_until_it_is_first() {
        let (thrift, three): (_, &[&[u64]]) = (Thrift::default(), &[&[1, 2, 3]]);
        assert_eq!(spare(&thrift, three, &[(2, 5), (3, 5)]), [3]);
        assert_eq!(spare(&thrift, three, &[(2, 6), (2, 7), (3, 7)]), [3]);
        assert!(spare(&thrift, three, &[(3, 8)]).is_empty());
        assert_eq!(spare(&thrift, three, &[(2, 8)]), [2]);
    }

    #[test]
    fn learners_and_those_that_come_or_go_are_never_spare() {
        let answers = [(2, 5), (3, 5), (4, 5)];
        assert_eq!(spare(&Thrift::default(), &[&[1, 2, 3]], &answers), [3]);
        assert!(spare(&Thrift::default(), &[&[1, 2, 3], &[1, 3, 4]], &answers).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_rest_ends_when_a_reader_waits_or_the_other_follower_is_lost() {
        let (thrift, three): (_, &[&[u64]]) = (Arc::new(Thrift::default()), &[&[1, 2, 3]]);
        let shift = |follower| thrift.shift(follower, REST, Convoys::new(Processor::idle(), &Timing::default()));
        let (needed, resting, began) = (shift(2), shift(3), Instant::now());
        assert_eq!(spare(&thrift, three, &[(2, 5), (3, 5)]), [3]);
        resting.rest(began + REST, None).await;
        tokio::join!(resting.rest(began + 2 * REST, None), async { drop(needed) });
        assert_eq!(spare(&thrift, three, &[(2, 6), (3, 6)]), [3]);
        tokio::join!(resting.rest(began + 2 * REST, None), async { thrift.wanted(3) });
        assert_eq!(began.elapsed(), REST, "only the first one was waited out");
        assert!(spare(&thrift, three, &[(2, 7), (3, 7)]).is_empty());
        tokio::time::sleep(WANTED_FOR).await;
        assert_eq!(spare(&thrift, three, &[(2, 8), (3, 8)]), [3]);
    }

    proptest! {
        #[test]
        fn a_majority_is_never_spare(
            voters in 2..=7_u64,
            answers in prop::collection::vec((2..=8_u64, 0..5_u64), 0..60),
        ) {
            let all: Vec<u64> = (1..=voters).collect();
            prop_assert!(all.len() - spare(&Thrift::default(), &[&all], &answers).len() > all.len() / 2);
        }
    }
}
