//! The dispatcher of a watched shard: reads each change once, and wakes only the subscriptions that it matches.
//!
//! So a write costs nothing for the idle watches of other keys. Where several subscriptions have the same filter, it
//! sends one update to those that are parked, and does not wake them. It also notices when its replica is cut off or
//! trails the others, and ends the subscriptions so that their clients move to another one. Once its shard is sealed
//! it ends, and each subscription reads the rest by itself.
//!
//! **Invariant.** A subscription is moved ahead only over changes that were examined and did not match, or that
//! were sent to it. The dispatcher sends only to a parked subscription, which sends nothing itself.

use super::{
    fanout::Fanout,
    retention::{RETENTION_MAX, Retention, retain_in_children},
    subscription::{Control, PAGE_EVENTS_MAX, Sink, check_changelog},
};
use crate::frontend::Frontend;
use bytes::Bytes;
use kvorum_api::{KeyFilter, ReadError, ShardId, Sharding};
use kvorum_consensus::{
    Replicator,
    changes::{
        feed::{Change, Changes, FeedError, Point, Subscription, TRAILING_MAX, WatchSpec},
        ordered_watch::BarrierPacer,
    },
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, MissedTickBehavior, interval};

/// How often the replica is checked.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// How often idle subscriptions are moved ahead.
const REPORT_EVERY: Duration = Duration::from_secs(1);
/// How long the replica may seem cut off. A leader transfer takes less.
const CUT_OFF_MAX: Duration = Duration::from_millis(700);
/// The same for a replica that was cut off from the start: its subscribers came here because they found none better.
const CUT_OFF_FROM_START_MAX: Duration = Duration::from_secs(3);
/// Bytes of changes that are examined at once.
const READ_BYTES: usize = 256 << 10;
/// Changes after which idle subscriptions are moved ahead early, so that they do not hold the ring's memory.
const UNREPORTED_CHANGES_MAX: u64 = 16_384;

/// The dispatchers of a node.
#[derive(Default)]
pub(super) struct Dispatchers(Arc<Mutex<BTreeMap<ShardId, Arc<Dispatcher>>>>);

struct Dispatcher {
    replicator: Arc<dyn Replicator>,
    barriers: Arc<BarrierPacer>,
    sharding: Sharding,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Every change before this point was examined.
    examined: Point,
    /// Why the subscriptions must end.
    failure: Option<ReadError>,
    next_id: u64,
    members: BTreeMap<u64, Member>,
    /// Members by their key, and by their prefix.
    index: [BTreeMap<Bytes, BTreeSet<u64>>; 2],
    /// How many prefixes there are of each length.
    prefix_lengths: BTreeMap<usize, usize>,
    /// The members that want values, and when one of them last left.
    value_watchers: usize,
    value_watcher_left: Option<Instant>,
}

struct Member {
    control: Arc<Control>,
    /// No examined change from this seq on matches.
    unmatched_from: u64,
    /// The run of changes without a match that came before the last match.
    gap: Option<Box<(u64, Point)>>,
    parked: Option<Parked>,
}

/// A subscription that waits for changes.
struct Parked {
    sink: Arc<Sink>,
    /// It has sent every matching change below this seq, and none from it on.
    next_seq: u64,
}

/// The members with one filter, and the changes that match it.
struct Matches<'a> {
    ids: &'a BTreeSet<u64>,
    changes: Vec<&'a Change>,
}

/// Decides when the subscribers of a replica should move to another.
struct FeedCheck {
    started: Instant,
    cut_off_since: Option<Instant>,
    was_connected: bool,
}

/// A subscription's entry in its dispatcher, until dropped.
pub(super) struct Registration {
    dispatcher: Arc<Dispatcher>,
    id: u64,
    filter: KeyFilter,
    wants_values: bool,
}

/// The replica that a subscription follows.
pub(super) struct LocalReplica<'a> {
    pub shard: ShardId,
    pub sharding: Sharding,
    pub replicator: &'a Arc<dyn Replicator>,
}

impl Dispatchers {
    /// Has `control` woken whenever a change matches the filter of `spec`.
    pub(super) async fn register(
        &self,
        frontend: &Arc<Frontend>,
        replica: LocalReplica<'_>,
        spec: &WatchSpec,
        control: Arc<Control>,
    ) -> Result<Registration, ReadError> {
        let LocalReplica { shard, sharding, replicator } = replica;
        let retention = Retention::new(replicator.subscribe().await?);
        let subscription = replicator.subscribe().await?;
        let mut all = self.0.lock();
        let is_usable = |found: &&Arc<Dispatcher>| {
            Arc::ptr_eq(&found.replicator, replicator) && found.state.lock().failure.is_none()
        };
        let dispatcher = all.get(&shard).filter(is_usable).cloned().unwrap_or_else(|| {
            let state =
                State { examined: Point { next_seq: subscription.next_seq(), ..Point::default() }, ..State::default() };
            let dispatcher = Arc::new(Dispatcher {
                replicator: replicator.clone(),
                barriers: Arc::default(),
                sharding,
                state: Mutex::new(state),
            });
            frontend.tasks.spawn(dispatcher.clone().run(
                subscription,
                retention,
                frontend.clone(),
                shard,
                Dispatchers(self.0.clone()),
            ));
            all.insert(shard, dispatcher.clone());
            dispatcher
        });
        let mut state = dispatcher.state.lock();
        let id = state.insert(&spec.filter, control);
        state.value_watchers += usize::from(spec.wants_values);
        drop(state);
        Ok(Registration { dispatcher, id, filter: spec.filter.clone(), wants_values: spec.wants_values })
    }
}

impl Dispatcher {
    async fn run(
        self: Arc<Self>,
        mut subscription: Subscription,
        mut retention: Retention,
        frontend: Arc<Frontend>,
        shard: ShardId,
        all: Dispatchers,
    ) {
        let mut feed_check = FeedCheck { started: Instant::now(), cut_off_since: None, was_connected: false };
        let mut reported_seq = subscription.next_seq();
        let mut reported_at = Instant::now();
        // Most of the rings' budget stays free for the readers that are behind.
        let node_bytes_max = frontend.limits.watch_buffer as usize / 4;
        let mut retained_bytes_max = node_bytes_max / all.0.lock().len().max(1);
        let mut checks = interval(CHECK_EVERY);
        let mut maps = frontend.node.watch_map();
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let began_sealed = subscription.is_sealed();
        loop {
            let is_check = tokio::select! {
                () = subscription.wait() => false,
                _ = checks.tick() => true,
                Ok(()) = maps.changed() => true,
            };
            let mut failure = match self.examine(&mut subscription, &mut retention) {
                Ok(ControlFlow::Continue(())) => None,
                Ok(ControlFlow::Break(())) => break,
                Err(failure) => Some(failure),
            };
            retention.trim(retained_bytes_max, subscription.next_seq());
            if is_check && failure.is_none() && !subscription.is_sealed() {
                let has_changelog = match frontend.router.table().keyspace_of(shard) {
                    Some(keyspace) => check_changelog(keyspace),
                    None => Ok(()),
                };
                failure = has_changelog.and(feed_check.run(&*self.replicator, shard)).err();
                // The replica stays until the purge, but the name may be another keyspace's by now.
                if maps.borrow().drop_of(shard).is_some() {
                    failure = Some(ReadError::Stopped { shard, why: "its keyspace was dropped".to_owned() });
                }
            }
            let unreported = subscription.next_seq() - reported_seq;
            let is_report_due = is_check && reported_at.elapsed() >= REPORT_EVERY;
            if failure.is_none() && !is_report_due && unreported < UNREPORTED_CHANGES_MAX {
                continue;
            }
            reported_at = Instant::now();
            // In this order, as in `register`: a member must not join a dispatcher that is ending.
            let mut dispatchers = all.0.lock();
            let mut state = self.state.lock();
            if failure.is_some() || unreported > 0 {
                for member in state.members.values() {
                    member.control.wake();
                }
                reported_seq = subscription.next_seq();
            }
            state.failure = failure;
            retained_bytes_max = node_bytes_max / dispatchers.len().max(1);
            if state.failure.is_some() || state.members.is_empty() && !state.retains_changes() {
                return self.leave(&mut dispatchers, shard);
            }
        }
        self.leave(&mut all.0.lock(), shard);
        let state = self.state.lock();
        for member in state.members.values() {
            member.control.wake();
        }
        if state.retains_changes() && !began_sealed {
            retain_in_children(&frontend, shard);
        }
    }

    fn leave(self: &Arc<Self>, dispatchers: &mut BTreeMap<ShardId, Arc<Dispatcher>>, shard: ShardId) {
        if dispatchers.get(&shard).is_some_and(|found| Arc::ptr_eq(found, self)) {
            dispatchers.remove(&shard);
        }
    }

    /// Breaks after the last change of a sealed shard.
    fn examine(
        &self,
        subscription: &mut Subscription,
        retention: &mut Retention,
    ) -> Result<ControlFlow<()>, ReadError> {
        match subscription.read_live(READ_BYTES) {
            Ok(changes) => {
                let mut state = self.state.lock();
                state.examine(&changes, self.sharding);
                if state.retains_changes() {
                    retention.add(&changes);
                } else {
                    retention.trim(0, changes.end.next_seq);
                }
            }
            Err(FeedError::Split) => return Ok(ControlFlow::Break(())),
            Err(FeedError::Unavailable(error)) => return Err(error),
            // The missed changes may match anything: every member reads them itself.
            Err(FeedError::Behind | FeedError::Truncated(_)) => {
                let head = subscription.skip_to_head();
                retention.trim(0, head.next_seq);
                let mut state = self.state.lock();
                for member in state.members.values_mut() {
                    member.unmatched_from = head.next_seq;
                    member.gap = None;
                    member.control.wake();
                }
                state.examined = head;
            }
        }
        Ok(ControlFlow::Continue(()))
    }
}

impl FeedCheck {
    fn run(&mut self, replicator: &dyn Replicator, shard: ShardId) -> Result<(), ReadError> {
        match replicator.check_feed() {
            Ok(()) => {
                self.cut_off_since = None;
                self.was_connected = true;
            }
            Err(error @ ReadError::NoQuorum { .. }) => {
                let limit = if self.was_connected { CUT_OFF_MAX } else { CUT_OFF_FROM_START_MAX };
                if self.cut_off_since.get_or_insert_with(Instant::now).elapsed() >= limit {
                    return Err(error);
                }
            }
            Err(error) => return Err(error),
        }
        // After a partition all AP replicas may trail each other, and each must serve for a while.
        if self.started.elapsed() >= TRAILING_MAX
            && let Some(why) = replicator.trailing_reason()
        {
            return Err(ReadError::NoQuorum { shard, why });
        }
        Ok(())
    }
}

impl State {
    /// Whether a watcher of values may come back for what it missed.
    fn retains_changes(&self) -> bool {
        self.value_watchers > 0 || self.value_watcher_left.is_some_and(|left| left.elapsed() < RETENTION_MAX)
    }

    fn insert(&mut self, filter: &KeyFilter, control: Arc<Control>) -> u64 {
        self.next_id += 1;
        let member = Member { control, unmatched_from: self.examined.next_seq, gap: None, parked: None };
        self.members.insert(self.next_id, member);
        self.index[usize::from(filter.is_prefix)].entry(filter.key.clone()).or_default().insert(self.next_id);
        if filter.is_prefix {
            *self.prefix_lengths.entry(filter.key.len()).or_default() += 1;
        }
        self.next_id
    }

    fn remove(&mut self, id: u64, filter: &KeyFilter) {
        self.members.remove(&id);
        let index = &mut self.index[usize::from(filter.is_prefix)];
        if index.get_mut(&filter.key).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
            index.remove(&filter.key);
        }
        if filter.is_prefix
            && let Some(count) = self.prefix_lengths.get_mut(&filter.key.len())
        {
            *count -= 1;
            if *count == 0 {
                self.prefix_lengths.remove(&filter.key.len());
            }
        }
    }

    fn examine(&mut self, changes: &Changes, sharding: Sharding) {
        let [keys, prefixes] = &self.index;
        // By its first id, so that a set of many members is visited once however many changes match it.
        let mut matched = BTreeMap::new();
        for change in changes.iter() {
            let key = sharding.key(&change.key);
            let lengths = self.prefix_lengths.range(..=key.len()).map(|(length, _)| *length);
            let by_prefix = lengths.filter_map(|length| prefixes.get(&key[..length]));
            for ids in keys.get(&key).into_iter().chain(by_prefix) {
                let found = matched.entry(ids.first()).or_insert_with(|| Matches { ids, changes: Vec::new() });
                found.changes.push(change);
            }
        }
        let end_seq = changes.end.next_seq;
        // More is left to the subscriptions, which yield between pages.
        let fits_one_page = end_seq.saturating_sub(changes.first_seq) <= PAGE_EVENTS_MAX as u64;
        for Matches { ids, changes: matching } in matched.into_values() {
            let mut fanout = if fits_one_page && ids.len() > 1 { Fanout::new(matching, end_seq) } else { None };
            for id in ids {
                let Some(member) = self.members.get_mut(id) else { continue };
                if let Some(fanout) = &mut fanout
                    && let Some(parked) = &mut member.parked
                    && (member.unmatched_from..=changes.first_seq).contains(&parked.next_seq)
                    && fanout.add(&parked.sink)
                {
                    parked.next_seq = end_seq;
                    member.gap = None;
                } else {
                    let has_gap = member.unmatched_from < self.examined.next_seq;
                    member.gap = has_gap.then(|| Box::new((member.unmatched_from, self.examined.clone())));
                    member.control.wake();
                }
                member.unmatched_from = end_seq;
            }
            // Under the state's lock, so that no subscription can unpark and send a later update first.
            if let Some(fanout) = fanout {
                fanout.send();
            }
        }
        self.examined = changes.end.clone();
    }
}

impl Registration {
    /// Has `skip_to` move a watch at `next_seq` over the changes that are known not to match it.
    ///
    /// # Errors
    /// The replica can no longer be followed.
    pub(super) fn fast_forward(&self, next_seq: u64, skip_to: impl FnOnce(&Point)) -> Result<(), ReadError> {
        let state = self.dispatcher.state.lock();
        if let Some(failure) = &state.failure {
            return Err(failure.clone());
        }
        let member = &state.members[&self.id];
        let gap = member.gap.as_deref().filter(|(from, _)| next_seq >= *from).map(|(_, end)| end);
        let point = if next_seq >= member.unmatched_from { Some(&state.examined) } else { gap };
        if let Some(point) = point {
            skip_to(point);
        }
        Ok(())
    }

    /// Lets the dispatcher send the CP changes from `next_seq` on. The caller sends nothing until it has unparked.
    pub(super) fn park(&self, sink: Arc<Sink>, next_seq: u64) {
        if let Some(member) = self.dispatcher.state.lock().members.get_mut(&self.id) {
            member.parked = Some(Parked { sink, next_seq });
        }
    }

    /// Returns the seq from which the subscription continues, if it was parked.
    pub(super) fn unpark(&self) -> Option<u64> {
        let mut state = self.dispatcher.state.lock();
        let parked = state.members.get_mut(&self.id)?.parked.take()?;
        Some(parked.next_seq)
    }

    /// Waits until the replica can no longer be followed. It uses up the wakeups of `control` meanwhile.
    pub(super) async fn failure(&self, control: &Control) -> ReadError {
        loop {
            let failure = self.dispatcher.state.lock().failure.clone();
            match failure {
                Some(failure) => return failure,
                None => control.woken().await,
            }
        }
    }

    /// The replica that is followed.
    pub(super) fn replicator(&self) -> &Arc<dyn Replicator> {
        &self.dispatcher.replicator
    }

    /// Shared by the watches of the replica.
    pub(super) fn barriers(&self) -> Arc<BarrierPacer> {
        self.dispatcher.barriers.clone()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut state = self.dispatcher.state.lock();
        state.remove(self.id, &self.filter);
        if self.wants_values {
            state.value_watchers -= 1;
            state.value_watcher_left = Some(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        error::Error,
        frontend::AcceptedSummaries,
        services::watch::{Outgoing, subscription::Format},
    };
    use futures::FutureExt as _;
    use kvorum_api::{Mode, Version, proto};
    use kvorum_consensus::changes::feed::{ChangeBatch, ChangeKind};
    use prost::Message as _;
    use tokio::sync::mpsc;

    type Queue = mpsc::Receiver<Result<Outgoing, Error>>;

    /// Subscriptions 1, 2, … of the prefix `a` on one stream, parked at seq 0 with these windows.
    fn parked(windows: &[u32], queued_max: usize) -> (State, Queue) {
        let (updates, queue) = mpsc::channel(queued_max);
        let mut state = State::default();
        for window_bytes in windows {
            let account = crate::memory::ClientMemory::new(1 << 30).open_internal_account();
            let control = Arc::new(Control::new(*window_bytes, account));
            let id = state.insert(&KeyFilter::new(Bytes::from_static(b"a"), true), control.clone());
            let format = Format { with_values: true, with_previous: false };
            let updates = updates.clone();
            let sink = Sink { id, stream: 0, control, updates, format, mode: Mode::Cp, sharding: Sharding::Range };
            state.members.get_mut(&id).unwrap().parked = Some(Parked { sink: Arc::new(sink), next_seq: 0 });
        }
        (state, queue)
    }

    /// Examines one more change, and returns the subscriptions that it woke.
    fn examine(state: &mut State, kind: ChangeKind, key: &'static str) -> Vec<u64> {
        let seq = state.examined.next_seq;
        let change = Change {
            seq,
            is_last_of_batch: true,
            transaction: None,
            kind,
            key: key.into(),
            version: Version::default(),
            request: None,
            principal: Bytes::new(),
            time_ms: 0,
            new: None,
            old: None,
            pages: None,
            evicted: None,
            touch: None,
        };
        let end = Point { next_seq: seq + 1, ..Point::default() };
        let batch = ChangeBatch { changes: vec![change], dots: Vec::new(), end: end.clone() };
        state.examine(&Changes { first_seq: seq, batches: vec![Arc::new(batch)], end }, Sharding::Range);
        let woken = state.members.iter().filter(|(_, member)| member.control.woken().now_or_never().is_some());
        woken.map(|(id, _)| *id).collect()
    }

    /// The recipients of the next update, and its position.
    fn next_shared(queue: &mut Queue) -> (Vec<u64>, u64) {
        let Ok(Ok(Outgoing::Shared { update, ids })) = queue.try_recv() else { panic!("no shared update is queued") };
        let update = proto::ShardUpdate::decode(update.encoded(AcceptedSummaries::None)).unwrap();
        assert_eq!(update.events.len(), 1);
        (ids, update.position.unwrap().next_seq)
    }

    #[test]
    fn parked_subscriptions_share_updates_within_their_windows() {
        let (mut state, mut queue) = parked(&[1 << 20, 1, 1 << 20], 8);
        assert!(examine(&mut state, ChangeKind::Remove, "a1").is_empty());
        assert_eq!(next_shared(&mut queue), (vec![1, 2, 3], 1));
        assert!(examine(&mut state, ChangeKind::Remove, "b").is_empty());
        assert_eq!(examine(&mut state, ChangeKind::Remove, "a2"), [2]);
        assert_eq!(next_shared(&mut queue), (vec![1, 3], 3));
    }

    #[test]
    fn subscription_that_was_left_out_gets_no_later_update() {
        let (mut state, mut queue) = parked(&[1 << 20, 1 << 20], 1);
        assert!(examine(&mut state, ChangeKind::Remove, "a1").is_empty());
        assert_eq!(examine(&mut state, ChangeKind::Remove, "a2"), [1, 2], "the queue is full");
        assert_eq!(next_shared(&mut queue), (vec![1, 2], 1));
        assert_eq!(examine(&mut state, ChangeKind::Remove, "a3"), [1, 2]);
        assert!(queue.try_recv().is_err());
    }

    #[test]
    fn subscriptions_read_for_themselves_if_ahead_or_if_a_value_is_missing() {
        let (mut state, mut queue) = parked(&[1 << 20, 1 << 20], 8);
        state.members.get_mut(&1).unwrap().parked.as_mut().unwrap().next_seq = 1;
        assert_eq!(examine(&mut state, ChangeKind::Remove, "a1"), [1]);
        assert_eq!(next_shared(&mut queue), (vec![2], 1));
        assert_eq!(examine(&mut state, ChangeKind::Insert, "a2"), [1, 2]);
        assert!(queue.try_recv().is_err());
    }
}
