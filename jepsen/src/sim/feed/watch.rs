//! A watch in the simulated world: follows each shard on one replica after another, from the position it has reached.
//! A shard that has split is followed to its end, and then both of its children.

use super::store::{ATTEMPTS_MAX, Replica, SimStore, context, failed};
use crate::{
    sim::env::rng::SimRng,
    workload::{
        CallError,
        feed::{Event, Watch},
    },
};
use bytes::Bytes;
use futures::{
    StreamExt as _,
    future::try_join_all,
    stream::{self, BoxStream, SelectAll},
};
use kvorum_api::{KeyFilter, Mode, ReadError, ReadLevel, ShardId, Sharding};
use kvorum_consensus::changes::feed::{
    ChangeKind, FeedError, ShardWatch, WatchEvent, WatchSpec, WatchStart, WatchUpdate, is_sealed,
};
use kvorum_server_core::services::watch::open_watch;
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

/// How long a replica is followed before another one is tried, in milliseconds.
const STAY_MS: std::ops::Range<u64> = 1..3_000;

/// The merged updates of all shards.
pub struct SimWatch {
    shards: SelectAll<BoxStream<'static, (ShardId, Result<Followed, CallError>)>>,
    sharding: Sharding,
    events: VecDeque<Event>,
    /// A mark is the microseconds since `epoch`; 0 = none.
    epoch: Instant,
    marks: watch::Sender<u64>,
    confirmed: BTreeMap<ShardId, u64>,
}

/// What a follower yields.
enum Followed {
    Update(Box<WatchUpdate>),
    /// The shard has ended, and these follow its children.
    Split(Vec<Follower>),
}

struct Follower {
    store: SimStore,
    shard: ShardId,
    spec: WatchSpec,
    start: WatchStart,
    marks: watch::Receiver<u64>,
    rng: SimRng,
    /// The replica that is followed, and until when.
    current: Option<(Replica, Box<ShardWatch>, Instant)>,
    /// Whether the shard has split, and all of it has been delivered.
    has_ended: bool,
}

impl SimWatch {
    pub(super) async fn open(store: SimStore, prefix: &'static str, initial: bool) -> Result<Self, CallError> {
        let sharding = store.keyspace.sharding;
        let marks = watch::Sender::new(0);
        let spec = WatchSpec { filter: KeyFilter::new(Bytes::from(prefix), true), sharding, wants_values: true };
        let start = if initial { WatchStart::Snapshot } else { WatchStart::Now };
        let open = |shard: &ShardId| {
            let store = store.clone();
            let mut follower = Follower::new(store, *shard, spec.clone(), start.clone(), marks.subscribe());
            async move {
                follower.connect().await?;
                if follower.current.is_some() { Ok(follower) } else { Err(failed("no replica starts the watch")) }
            }
        };
        let followers = try_join_all(store.shards().iter().map(open)).await?;
        let shards = SelectAll::new();
        let confirmed = BTreeMap::new();
        let mut watch = SimWatch { shards, sharding, events: VecDeque::new(), epoch: Instant::now(), marks, confirmed };
        watch.follow(followers, 0);
        Ok(watch)
    }

    fn follow(&mut self, followers: Vec<Follower>, confirmed: u64) {
        for follower in followers {
            let shard = follower.shard;
            let next = move |follower: Option<Follower>| async move {
                let mut follower = follower?;
                let followed = follower.next().await;
                let rest = if matches!(followed, Ok(Followed::Split(_))) { None } else { Some(follower) };
                Some(((shard, followed), rest))
            };
            self.confirmed.insert(shard, confirmed);
            self.shards.push(stream::unfold(Some(follower), next).boxed());
        }
    }

    pub(super) fn marker(&self) -> impl Fn() + Send + use<> {
        let epoch = self.epoch;
        let marks = self.marks.clone();
        move || {
            marks.send_replace(epoch.elapsed().as_micros() as u64);
        }
    }

    fn event_of(&self, WatchEvent { change, is_initial, .. }: WatchEvent) -> Event {
        let kind = match change.kind {
            _ if is_initial => "initial",
            ChangeKind::Insert => "insert",
            ChangeKind::Modify => "modify",
            ChangeKind::Remove | ChangeKind::RemoveAbsent | ChangeKind::Expire => "remove",
        };
        let key = self.sharding.key(&change.key);
        let value = change.new.and_then(|entry| entry.value);
        Event::Change { key, kind: kind.to_owned(), version: change.version, value }
    }
}

impl Watch for SimWatch {
    fn mark(&mut self) {
        self.marker()();
    }

    async fn next(&mut self) -> Result<Event, CallError> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(event);
            }
            let (shard, followed) = self.shards.next().await.expect("a follower ends only by being replaced");
            let WatchUpdate { events, mark, .. } = match followed? {
                Followed::Update(update) => *update,
                Followed::Split(children) => {
                    let confirmed = self.confirmed.remove(&shard).unwrap_or(0);
                    self.follow(children, confirmed);
                    continue;
                }
            };
            self.events = events.into_iter().map(|event| self.event_of(event)).collect();
            if let Some(mark) = mark {
                self.confirmed.insert(shard, mark);
                let progress = self.confirmed.values().min().filter(|all| **all > 0);
                self.events.extend(progress.map(|all| Event::Progress(self.epoch + Duration::from_micros(*all))));
            }
        }
    }
}

/// Passes a read barrier in a task of its own, as the server does. A watcher polls its followers only now and then, and
/// a barrier that is suspended in the middle can hold a lock that the shard's other reads need.
async fn barrier(replica: &Replica, level: ReadLevel) -> Result<(), ReadError> {
    let replicator = replica.replicator.clone();
    let mut task = JoinSet::new();
    task.spawn(async move { replicator.read_barrier(level, context()).await.map(drop) });
    task.join_all().await.pop().expect("one task was spawned")
}

impl Follower {
    fn new(store: SimStore, shard: ShardId, spec: WatchSpec, start: WatchStart, marks: watch::Receiver<u64>) -> Self {
        Follower { rng: store.rng(), store, shard, spec, start, marks, current: None, has_ended: false }
    }

    /// The followers of the shard's children; `None` until a running node knows them.
    fn children(&self) -> Option<Vec<Follower>> {
        let map = self.store.map();
        let mut followers = Vec::new();
        for child in map.splits.get(&self.shard)?.children {
            let (_, range) = map.extent_of(child)?;
            let start = self.start.in_child(range);
            followers.push(Follower::new(self.store.clone(), child, self.spec.clone(), start, self.marks.clone()));
        }
        Some(followers)
    }

    /// Tries some replicas. Fails only if those that answer have trimmed their changelogs past the position.
    async fn connect(&mut self) -> Result<(), CallError> {
        let mut trimmed = 0;
        for _ in 0..ATTEMPTS_MAX {
            sleep(self.rng.millis(1..60)).await;
            let Ok(replica) = self.store.any_replica(self.shard, &mut self.rng) else { continue };
            let mode = self.store.keyspace.mode;
            let spec = self.spec.clone();
            let start = self.start.clone();
            let open = async {
                if mode == Mode::Cp
                    && let Err(error) = barrier(&replica, ReadLevel::Linearizable).await
                    && !is_sealed(&*replica.replicator).await
                {
                    return Err(error.into());
                }
                open_watch(&*replica.replicator, mode, spec, start).await
            };
            match self.store.call(replica.node, &replica.boot, open).await {
                Some(Ok(watch)) => {
                    self.start = WatchStart::At(watch.position().clone());
                    self.current = Some((replica, Box::new(watch), Instant::now() + self.rng.millis(STAY_MS)));
                    self.marks.mark_changed();
                    return Ok(());
                }
                Some(Err(FeedError::Split)) => {
                    self.has_ended = true;
                    return Ok(());
                }
                Some(Err(FeedError::Truncated(_))) => trimmed += 1,
                Some(Err(_)) | None => {}
            }
        }
        if 2 * trimmed > ATTEMPTS_MAX { Err(failed("the changelog was trimmed")) } else { Ok(()) }
    }

    /// The next update. One that is lost with its node leaves the position where it was.
    async fn next(&mut self) -> Result<Followed, CallError> {
        loop {
            if self.has_ended {
                if let Some(children) = self.children() {
                    return Ok(Followed::Split(children));
                }
                sleep(self.rng.millis(1..60)).await;
                continue;
            }
            let Some((replica, mut watch, until)) = self.current.take() else {
                self.connect().await?;
                continue;
            };
            let mark = tokio::select! {
                biased;
                () = sleep_until(until) => continue,
                Ok(()) = self.marks.changed() => *self.marks.borrow_and_update(),
                () = watch.ready() => 0,
            };
            let level = self.store.level(ReadLevel::All);
            let step = async {
                if mark > 0 && barrier(&replica, level).await.is_ok() {
                    watch.mark(mark);
                }
                watch.next().await
            };
            match self.store.call(replica.node, &replica.boot, step).await {
                Some(Ok(update)) => {
                    self.start = WatchStart::At(update.position.clone());
                    self.current = Some((replica, watch, until));
                    return Ok(Followed::Update(Box::new(update)));
                }
                Some(Err(FeedError::Split)) => self.has_ended = true,
                Some(Err(_)) | None => {}
            }
        }
    }
}
