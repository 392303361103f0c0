//! Follows one shard for one watch, and fails over to another replica from the last position.

use super::{
    CursorError,
    connection::Subscription,
    cursor::ShardScope,
    lineage::{self, Successors},
};
use crate::{
    client::Inner,
    failure::{Failure, NOT_LEADER, QUOTA_EXCEEDED, UNKNOWN_KEYSPACE},
    retry::state::RetryState,
    routing::{
        selector::{Health, Route},
        shard_map::{Address, Target},
    },
};
use kvorum_api::{KeyspaceId, Retry, proto};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

/// How long a replica that has just failed gets to connect, while others may be ready. A background probe finds out
/// whether it is only slow.
const SUSPECT_CONNECT_TIMEOUT: Duration = Duration::from_millis(250);

/// A replica that stays cut off ends its subscriptions more often than this.
const CUT_OFF_REPEAT_MAX: Duration = Duration::from_secs(10);

/// The smallest window of a subscription.
pub(super) const WINDOW_BYTES_MIN: u32 = 64 << 10;

/// What all followers of one watch share.
#[derive(Debug)]
pub(super) struct WatchContext {
    pub(super) inner: Arc<Inner>,
    pub(super) keyspace: KeyspaceId,
    /// How long a shard may be unreachable before that is reported.
    pub(super) timeout: Duration,
    /// The subscription, but for its shard and position.
    pub(super) request: proto::ShardSubscribe,
}

/// Why a shard is not being followed.
#[derive(Debug)]
pub(super) enum Interruption {
    /// No replica could serve within the timeout. Trying again may help.
    Unavailable(Box<Failure>),
    /// The request is refused for good.
    Refused(Box<Failure>),
    /// No replica has the changes any more; this is the oldest position that one has.
    Truncated(proto::ShardPosition),
    /// The shard was split, and has nothing more to send.
    Replaced(Box<Successors>),
    Cursor(CursorError),
}

#[derive(Debug)]
pub(super) struct Follower {
    shared: Arc<WatchContext>,
    pub(super) shard: ShardScope,
    window_bytes: u32,
    /// After the last update that was handed on; `None` before the first.
    pub(super) position: Option<proto::ShardPosition>,
    subscription: Option<Subscription>,
    /// The nodes whose subscriptions ended, which are tried after the others; the latest is last.
    avoid: Vec<Address>,
    marks: watch::Receiver<u64>,
    cut_off: Option<CutOff>,
}

/// A replica that keeps reporting that it misses changes, while no other can take over.
#[derive(Debug)]
struct CutOff {
    address: Address,
    /// Its first report, or the last that was passed on.
    since: Instant,
    latest: Instant,
}

impl Follower {
    pub(super) fn new(
        shared: Arc<WatchContext>,
        shard: ShardScope,
        position: Option<proto::ShardPosition>,
        marks: watch::Receiver<u64>,
    ) -> Self {
        let window_bytes = shared.request.window_bytes;
        Follower { shared, shard, window_bytes, position, subscription: None, avoid: Vec::new(), marks, cut_off: None }
    }

    /// The follower of one of `count` shards that take this one's place, and share its window.
    pub(super) fn successor(&self, shard: ShardScope, position: Option<proto::ShardPosition>, count: usize) -> Self {
        let window_bytes = WINDOW_BYTES_MIN.max(self.window_bytes / count as u32);
        Follower { window_bytes, ..Follower::new(self.shared.clone(), shard, position, self.marks.clone()) }
    }

    /// The shard's start may be outside the caller's grants, and so not in its map.
    fn target(&self) -> Target {
        let start = Target::Placement(self.shard.start.clone());
        self.shared.inner.pool.cache.nearest_target(&self.shared.request.keyspace, &start)
    }

    /// The next update, from whichever replica can give it.
    pub(super) async fn next(&mut self) -> Result<proto::ShardUpdate, Interruption> {
        while let Some(subscription) = &mut self.subscription {
            let received = tokio::select! {
                biased;
                Ok(()) = self.marks.changed() => {
                    subscription.mark(*self.marks.borrow_and_update());
                    continue;
                }
                received = subscription.next() => received,
            };
            if let Err(failure) = &received
                && let Some(interruption) = lineage::interruption_of(failure, self.shared.keyspace, self.shard.id)
            {
                self.subscription = None;
                return Err(interruption);
            }
            match received {
                Ok(update) if !update.truncated => {
                    self.position.clone_from(&update.position);
                    return Ok(update);
                }
                // Subscribing again finds out what it means.
                ended => {
                    let address = subscription.address().clone();
                    if let Err(failure) = &ended {
                        // The breaker then counts one broken stream once, however many shards it carried.
                        let failed_at = subscription.stream_ended_at().unwrap_or_else(Instant::now);
                        self.shared.inner.pool.record_failure(&address, failure, failed_at);
                    }
                    self.subscription = None;
                    self.avoid.retain(|earlier| *earlier != address);
                    self.avoid.push(address.clone());
                    if let Err(failure) = ended
                        && failure.is("NO_QUORUM")
                        && self.note_cut_off(address)
                    {
                        return Err(Interruption::Unavailable(Box::new(failure.without_effect())));
                    }
                }
            }
        }
        Box::pin(self.subscribe(true)).await
    }

    /// Returns whether the caller must be told. A lone AP replica accepts the subscription again each time, so the
    /// search for another never times out.
    fn note_cut_off(&mut self, address: Address) -> bool {
        let now = Instant::now();
        match &mut self.cut_off {
            Some(cut_off) if cut_off.address == address && now - cut_off.latest <= CUT_OFF_REPEAT_MAX => {
                cut_off.latest = now;
                let is_due = now - cut_off.since >= self.shared.timeout;
                if is_due {
                    cut_off.since = now;
                }
                is_due
            }
            _ => {
                self.cut_off = Some(CutOff { address, since: now, latest: now });
                false
            }
        }
    }

    /// Finds a replica that continues from the position, and returns its first update. With `wait_for_all`, a position
    /// counts as truncated only once every replica has reported it or the timeout has passed.
    pub(super) async fn subscribe(&mut self, wait_for_all: bool) -> Result<proto::ShardUpdate, Interruption> {
        let shared = self.shared.clone();
        let inner = &shared.inner;
        let name = &shared.request.keyspace;
        let deadline = Instant::now() + shared.timeout;
        let mut retry = RetryState::new(&inner.options, Instant::now(), shared.timeout);
        let mut oldest = BTreeMap::new();
        // The cached map names the replicas of a retired shard's child, which may have moved away from it.
        let mut without_replica = BTreeSet::new();
        let mut reason = None::<Failure>;
        loop {
            let target = self.target();
            let mut round = inner.pool.round(name, &target, Route::Leader);
            if retry.rounds > 0 {
                // Every replica may have moved to nodes that the cached map does not name.
                round.extend(
                    inner
                        .pool
                        .routable_addresses()
                        .into_iter()
                        .filter(|address| !round.contains(address))
                        .collect::<Vec<_>>(),
                );
            }
            round.make_contiguous().sort_by_key(|address| self.avoid.iter().position(|ended| ended == address));
            retry.begin_round(round, false);
            while let Some(address) = retry.round.pop_front() {
                let request = Instant::now();
                match self.try_node(&address).await {
                    Ok(update) if update.truncated => drop(oldest.insert(address, update.position.unwrap_or_default())),
                    Ok(update) => return Ok(update),
                    Err(Interruption::Unavailable(failure)) => {
                        inner.pool.record_failure(&address, &failure, request);
                        inner.pool.reset_handshake(&address);
                        if let Retry::Later(pause) = failure.retry
                            && failure.is(QUOTA_EXCEEDED)
                        {
                            retry.pause(pause, &address, &failure);
                        }
                        if failure.is(NOT_LEADER) && self.is_replaced_in_map() {
                            without_replica.insert(address.clone());
                        }
                        // A replica's error is more useful than that of a node that is down or holds no replica.
                        let is_vague = failure.breaker_failure().is_some() || failure.is(NOT_LEADER);
                        if reason.is_none() || !is_vague {
                            reason = Some(*failure);
                        }
                    }
                    Err(interruption) => return Err(interruption),
                }
            }
            let replicas = inner.pool.cache.route(name, &target).map(|aim| aim.replicas).unwrap_or_default();
            let has_answered = |address: &Address| oldest.contains_key(address) || without_replica.contains(address);
            let have_all_answered = replicas.iter().all(has_answered);
            let is_decided = !oldest.is_empty() && (have_all_answered && retry.rounds > 1 || !wait_for_all);
            if !is_decided && retry.back_off(inner, deadline).await {
                // A refreshed map may list a replica with an older changelog.
                for address in oldest.keys() {
                    inner.pool.reset_handshake(address);
                }
                continue;
            }
            let unknown = || Failure::not_sent("UNAVAILABLE", "no node is known".to_owned(), None);
            return Err(match oldest.into_values().min_by_key(|position| position.next_seq) {
                Some(oldest) => Interruption::Truncated(oldest),
                None => Interruption::Unavailable(Box::new(reason.unwrap_or_else(unknown).without_effect())),
            });
        }
    }

    async fn try_node(&mut self, address: &Address) -> Result<proto::ShardUpdate, Interruption> {
        let WatchContext { inner, request, .. } = &*self.shared;
        let within = inner.options.attempt_timeout;
        let target = self.target();
        let is_suspect = inner.pool.health(address) >= Health::Failed
            && inner.pool.cache.route(&request.keyspace, &target).is_some_and(|route| route.replicas.contains(address));
        let connect_timeout = if is_suspect { within.min(SUSPECT_CONNECT_TIMEOUT) } else { within };
        let node = inner.pool.connect_fast(address, &request.keyspace, connect_timeout).await.map_err(classify)?;
        self.check_map()?;
        let subscribed = async {
            let request = proto::ShardSubscribe {
                shard: self.shard.id.0,
                incarnation: self.shard.incarnation,
                from: self.position.clone(),
                initial: request.initial && self.position.is_none(),
                window_bytes: self.window_bytes,
                forward: inner.pool.needs_forwarding(&request.keyspace, &target, || Route::Any),
                ..request.clone()
            };
            let mut subscription = inner.pool.watch_connection(&node).await?.subscribe(request);
            Ok((subscription.next().await?, subscription))
        };
        let (update, subscription) = timeout(within, subscribed)
            .await
            .unwrap_or_else(|_elapsed| {
                node.end_stuck_watches(&inner.options);
                Err(Failure::call_timed_out(address, within))
            })
            .map_err(|failure| {
                let explained = lineage::interruption_of(&failure, self.shared.keyspace, self.shard.id);
                explained.unwrap_or_else(|| classify(failure))
            })?;
        if !update.truncated {
            // The newest mark may have been lost with the last subscription.
            let mark = *self.marks.borrow_and_update();
            if mark > 0 {
                subscription.mark(mark);
            }
            self.position = update.position.clone();
            self.subscription = Some(subscription);
        }
        Ok(update)
    }

    /// Whether the cached map has another shard at the start of this one's range.
    fn is_replaced_in_map(&self) -> bool {
        let target = self.target();
        let route = self.shared.inner.pool.cache.route(&self.shared.request.keyspace, &target);
        route.is_some_and(|route| route.shard != self.shard.id)
    }

    /// Refuses to go on if the newest map shows another keyspace of that name, or another history of the shard.
    fn check_map(&self) -> Result<(), Interruption> {
        let maps = &self.shared.inner.pool.cache;
        let name = &self.shared.request.keyspace;
        let now = maps.read(name, |map| {
            let shard =
                map.shard_from(&Target::Placement(self.shard.start.clone())).filter(|shard| shard.id == self.shard.id);
            (map.id, shard.map(|shard| shard.incarnation))
        });
        match now {
            Some((keyspace, _)) if keyspace > self.shared.keyspace => {
                Err(Interruption::Cursor(CursorError::Foreign("keyspace of that name, which was dropped")))
            }
            Some((_, Some(incarnation))) if incarnation > self.shard.incarnation => {
                Err(Interruption::Cursor(CursorError::Recovered(self.shard.id)))
            }
            _ => Ok(()),
        }
    }
}

fn classify(failure: Failure) -> Interruption {
    let is_final = failure.retry == Retry::Never || failure.is(UNKNOWN_KEYSPACE);
    let failure = Box::new(failure.without_effect());
    if is_final { Interruption::Refused(failure) } else { Interruption::Unavailable(failure) }
}
