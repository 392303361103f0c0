//! The stream of a watch: merges the updates of its shards into events, and keeps the cursor.
//!
//! **Invariant.** The cursor never passes an event that was not returned.

use super::{
    Change, ChangeKind, Cursor, Event, Image, Start, Watch, WatchError, WatchEvents,
    cursor::{Scope, ShardScope},
    follower::{Follower, Interruption, WINDOW_BYTES_MIN, WatchContext},
    lineage::{self, OnGap, Opened, Step},
};
use crate::{
    ClientError, Entry, Failure,
    kv::{
        get::probe_key,
        reply::{entry_from, unexpected_response, version_from},
        scan::Scan,
    },
    routing::refresh::MapRefresher,
};
use futures::{
    Stream, StreamExt as _,
    stream::{self, BoxStream, SelectAll},
};
use kvorum_api::{
    Dot, Mode, Refused, ShardId, Sharding, WatchPosition, limits,
    proto::{self, watch_event::Kind},
};
use std::{
    collections::{BTreeSet, VecDeque},
    fmt,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{sync::watch, time::Instant};

/// Bytes of events that may wait in the client for one watch, shared between its shards within the two bounds.
const BUFFER_BYTES: u32 = 16 << 20;
const WINDOW_BYTES: std::ops::RangeInclusive<u32> = WINDOW_BYTES_MIN..=2 << 20;

/// The events of a watch. It ends only after an error; dropping it cancels the watch.
pub struct WatchStream {
    shards: SelectAll<BoxStream<'static, (ShardScope, Step)>>,
    /// A task, because the map must stay fresh while the stream is not polled. `None` after an error.
    map_refresh: Option<MapRefresher>,
    cursor: Cursor,
    /// The update whose events are being returned.
    current: Option<Current>,
    /// Events that follow it.
    notices: VecDeque<Event>,
    marker: Marker,
    /// The newest mark that each shard has confirmed, and the newest that was reported for all.
    confirmed: (Vec<u64>, u64),
    is_by_shard: bool,
    /// The shards that were down at the start, until they are followed.
    unstarted: BTreeSet<ShardId>,
    shards_in_snapshot: usize,
    is_history_trimmed: bool,
    mode: Mode,
    sharding: Sharding,
    images: Images,
}

/// Which sides of a change a watch has requested.
#[derive(Clone, Copy)]
pub(super) struct Images {
    with_values: bool,
    with_previous: bool,
    allows_missing_values: bool,
}

struct Current {
    shard: usize,
    events: std::vec::IntoIter<proto::WatchEvent>,
    end: WatchPosition,
    mark: u64,
}

/// Sends progress marks for a watch; cheap to clone.
#[derive(Clone, Debug)]
pub struct Marker {
    epoch: Instant,
    /// A mark is the microseconds from the epoch until it was made, plus one.
    marks: watch::Sender<u64>,
}

impl Marker {
    /// Requests an [`Event::Progress`] of this moment or a later one. The stream must be polled for the mark to leave.
    /// Each mark costs a read index in every shard (AP: a round to all replicas) and keeps the shards awake. A mark
    /// that cannot be confirmed is dropped, so repeat it while you wait.
    pub fn mark(&self) {
        let mark = self.epoch.elapsed().as_micros() as u64 + 1;
        self.marks.send_modify(|newest| *newest = mark.max(*newest));
    }

    fn time_of(&self, mark: u64) -> Instant {
        self.epoch + Duration::from_micros(mark - 1)
    }
}

impl WatchStream {
    pub(super) async fn open(watch: Watch) -> Result<Self, WatchError> {
        match Self::try_open(&watch).await {
            // The cached map may be that of a dropped keyspace, or older than a recovery.
            Err(WatchError::Cursor(_)) => {
                watch.reading.inner.pool.cache.evict(&watch.reading.keyspace);
                Self::try_open(&watch).await
            }
            opened => opened,
        }
    }

    async fn try_open(watch: &Watch) -> Result<Self, WatchError> {
        let (mut scope, mode, sharding) = resolve(watch).await?;
        let starts: Vec<Option<proto::ShardPosition>> = match &watch.start {
            Start::Now => vec![None; scope.shards.len()],
            Start::Begin => {
                scope = Box::pin(lineage::oldest_scope(watch, scope)).await?;
                let first = proto::ShardPosition { next_seq: u64::from(mode == Mode::Cp), ..Default::default() };
                vec![Some(first); scope.shards.len()]
            }
            Start::Cursor(cursor) => {
                scope.continues(&cursor.scope)?;
                scope = Scope::clone(&cursor.scope);
                cursor.plain()?.iter().map(|position| Some(position.into())).collect()
            }
        };
        let marker = Marker { epoch: Instant::now(), marks: watch::Sender::new(0) };
        let shared = Arc::new(shared_of(watch, &scope));
        let followers: Vec<_> = (scope.shards.iter().zip(starts))
            .map(|(shard, start)| Follower::new(shared.clone(), shard.clone(), start, marker.marks.subscribe()))
            .collect();
        let mut stream = WatchStream {
            shards: SelectAll::new(),
            map_refresh: None,
            cursor: Cursor { scope: Arc::new(scope), positions: Arc::default(), ordered: None },
            current: None,
            notices: VecDeque::new(),
            marker,
            confirmed: (Vec::new(), 0),
            is_by_shard: watch.is_by_shard,
            unstarted: BTreeSet::new(),
            shards_in_snapshot: 0,
            is_history_trimmed: false,
            mode,
            sharding,
            images: Images::of(watch),
        };
        stream.subscribe(followers, watch.start == Start::Begin).await?;
        stream.map_refresh = Some(MapRefresher::start(watch.reading.inner.clone(), watch.reading.keyspace.clone()));
        Ok(stream)
    }

    async fn subscribe(&mut self, followers: Vec<Follower>, is_from_begin: bool) -> Result<(), WatchError> {
        let mut opened = lineage::subscribe_all(followers, if is_from_begin { OnGap::Skip } else { OnGap::Confirm });
        let mut shards = Vec::new();
        let mut positions = Vec::new();
        let mut truncated = None;
        let mut unavailable = None;
        while let Some(Opened { follower, first, was_trimmed }) = opened.next().await {
            let position = match first {
                Ok(first) => position_of(first.position.as_ref())?,
                // The oldest cursor must skip the gap in every shard, so the others are still queried.
                Err(Interruption::Truncated(oldest)) => {
                    truncated = truncated.or(Some(follower.shard.id));
                    position_of(Some(&oldest))?
                }
                Err(Interruption::Unavailable(failure)) if self.is_by_shard => {
                    self.unstarted.insert(follower.shard.id);
                    unavailable = Some(failure);
                    WatchPosition::default()
                }
                Err(interruption) => return Err(self.error_of(shards.len(), interruption)),
            };
            self.is_history_trimmed |= was_trimmed;
            self.shards_in_snapshot += usize::from(position.snapshot_after.is_some());
            shards.push(follower.shard.clone());
            positions.push(position);
            self.follow(follower);
        }
        if let Some(failure) = unavailable.filter(|_| self.unstarted.len() == shards.len()) {
            return Err(ClientError::Failed(failure).into());
        }
        self.confirmed.0 = vec![0; shards.len()];
        self.cursor.scope = Arc::new(self.cursor.scope.with_shards(shards));
        self.cursor.positions = Arc::new(positions);
        match truncated {
            Some(shard) => Err(WatchError::Truncated { shard, oldest: self.cursor() }),
            None => Ok(()),
        }
    }

    fn follow(&mut self, follower: Follower) {
        let next = |follower: Option<Follower>| async move {
            let mut follower = follower?;
            let step = lineage::next(&mut follower).await;
            let shard = follower.shard.clone();
            let rest = if matches!(step, Step::Split(_)) { None } else { Some(follower) };
            Some(((shard, step), rest))
        };
        self.shards.push(stream::unfold(Some(follower), next).boxed());
    }

    /// The cursor with the positions of `successors` in place of that of one shard.
    fn cursor_with(&self, shard: usize, successors: &[Follower]) -> Result<Cursor, WatchError> {
        let mut inherited = Vec::new();
        for successor in successors {
            inherited.push(match &successor.position {
                Some(position) => position_of(Some(position))?,
                None => WatchPosition::default(),
            });
        }
        let mut positions = self.cursor.positions.to_vec();
        positions.splice(shard..=shard, inherited);
        let scope = lineage::replaced(&self.cursor.scope, shard, successors);
        Ok(Cursor { scope, positions: Arc::new(positions), ordered: None })
    }

    /// Goes on with the children of a shard whose changes were all returned.
    fn split(&mut self, shard: usize, children: Vec<Follower>) -> Result<(), WatchError> {
        if self.unstarted.remove(&self.cursor.scope.shards[shard].id) {
            self.unstarted.extend(children.iter().map(|child| child.shard.id));
        }
        self.cursor = self.cursor_with(shard, &children)?;
        self.shards_in_snapshot = self.cursor.positions.iter().filter(|it| it.snapshot_after.is_some()).count();
        let confirmed = &mut self.confirmed.0;
        let mark = confirmed[shard];
        confirmed.splice(shard..=shard, std::iter::repeat_n(mark, children.len()));
        for child in children {
            self.follow(child);
        }
        Ok(())
    }

    /// Resumes after everything that was returned so far. It advances also while no change matches.
    #[must_use]
    pub fn cursor(&self) -> Cursor {
        self.cursor.clone()
    }

    /// Whether the next event is a change that has arrived already. Use it to process changes in batches.
    #[must_use]
    pub fn has_buffered_change(&self) -> bool {
        let next = self.current.as_ref().and_then(|current| current.events.as_slice().first());
        next.is_some_and(|event| self.images.check(event).is_ok())
    }

    /// A handle that sends progress marks.
    #[must_use]
    pub fn marker(&self) -> Marker {
        self.marker.clone()
    }

    /// Whether a watch from [`Start::Begin`] starts later than the keyspace's first change.
    #[must_use]
    pub fn is_history_trimmed(&self) -> bool {
        self.is_history_trimmed
    }

    fn error_of(&self, shard: usize, interruption: Interruption) -> WatchError {
        match interruption {
            Interruption::Unavailable(failure) | Interruption::Refused(failure) => ClientError::Failed(failure).into(),
            Interruption::Cursor(error) => error.into(),
            Interruption::Replaced(successors) => ClientError::from(successors.failure).into(),
            Interruption::Truncated(oldest) => position_of(Some(&oldest)).map_or_else(
                |error| error,
                |position| {
                    let mut oldest = self.cursor();
                    *oldest.position_mut(shard) = position;
                    WatchError::Truncated { shard: self.cursor.scope.shards[shard].id, oldest }
                },
            ),
        }
    }

    /// The next event of the current update, if it has one left.
    fn next_change(&mut self) -> Result<Option<Change>, WatchError> {
        let Some(current) = &mut self.current else { return Ok(None) };
        let Some(event) = current.events.next() else {
            self.finish_update();
            return Ok(None);
        };
        self.images.check(&event)?;
        let entry = event.entry.as_ref().ok_or_else(damaged)?;
        if current.events.len() == 0 {
            self.finish_update();
        } else {
            let position = self.cursor.position_mut(current.shard);
            match self.mode {
                _ if event.initial => {
                    position.clone_from(&current.end);
                    position.snapshot_after = Some(self.sharding.placement_key(&entry.key));
                }
                Mode::Cp => position.next_seq = event.seq + 1,
                Mode::Ap => {
                    position.required.clone_from(&current.end.required);
                    if event.seq > 0 {
                        let write = version_from(event.touch.or(entry.version));
                        position.delivered.add(Dot { actor: write.actor, number: event.seq });
                    }
                }
            }
        }
        Ok(Some(self.images.change(event, self.cursor())?))
    }

    fn finish_update(&mut self) {
        let Some(Current { shard, end, mark, .. }) = self.current.take() else { return };
        let position = self.cursor.position_mut(shard);
        if position.snapshot_after.is_some() && end.snapshot_after.is_none() {
            self.shards_in_snapshot -= 1;
            if self.shards_in_snapshot == 0 {
                self.notices.push_back(Event::SnapshotDone);
            }
        }
        *position = end;
        let (confirmed, reported) = &mut self.confirmed;
        if mark > confirmed[shard] {
            confirmed[shard] = mark;
            if self.is_by_shard {
                let id = self.cursor.scope.shards[shard].id;
                self.notices.push_back(Event::ShardProgress(id, self.marker.time_of(mark)));
            }
            if let Some(all) = confirmed.iter().min().copied().filter(|all| all > reported) {
                *reported = all;
                self.notices.push_back(Event::Progress(self.marker.time_of(all)));
            }
        }
    }

    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Event>, WatchError>> {
        loop {
            if let Some(change) = self.next_change()? {
                return Poll::Ready(Ok(Some(Event::Change(change))));
            }
            if let Some(notice) = self.notices.pop_front() {
                return Poll::Ready(Ok(Some(notice)));
            }
            let Some((scope, step)) = ready!(self.shards.poll_next_unpin(context)) else {
                return Poll::Ready(Ok(None));
            };
            let shard = self.cursor.scope.index_of(&scope);
            match step {
                Step::Update(update) => {
                    let end = position_of(update.position.as_ref())?;
                    self.current = Some(Current { shard, events: update.events.into_iter(), end, mark: update.mark });
                    if self.unstarted.remove(&scope.id) {
                        return Poll::Ready(Ok(Some(Event::ShardStarted(scope.id))));
                    }
                }
                Step::Split(children) => self.split(shard, children)?,
                Step::Expired(successors) => {
                    let oldest = self.cursor_with(shard, &successors)?;
                    return Poll::Ready(Err(WatchError::Truncated { shard: scope.id, oldest }));
                }
                Step::Interrupted(Interruption::Unavailable(failure)) => {
                    self.notices.push_back(Event::Stalled(scope.id, failure));
                }
                Step::Interrupted(interruption) => return Poll::Ready(Err(self.error_of(shard, interruption))),
            }
        }
    }
}

impl Stream for WatchStream {
    type Item = Result<Event, WatchError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(map_refresh) = &mut self.map_refresh {
            map_refresh.ensure_running();
        }
        let event = ready!(self.poll_event(context));
        if event.is_err() {
            self.current = None;
            self.shards.clear();
            self.map_refresh = None;
        }
        Poll::Ready(event.transpose())
    }
}

impl WatchEvents for WatchStream {
    fn cursor(&self) -> Cursor {
        WatchStream::cursor(self)
    }

    fn has_buffered_change(&self) -> bool {
        WatchStream::has_buffered_change(self)
    }

    fn is_history_trimmed(&self) -> bool {
        self.is_history_trimmed
    }
}

impl fmt::Debug for WatchStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchStream").field("cursor", &self.cursor).finish_non_exhaustive()
    }
}

impl Images {
    pub(super) fn of(watch: &Watch) -> Self {
        Images {
            with_values: !watch.keys_only,
            with_previous: watch.previous,
            allows_missing_values: watch.allows_missing_values,
        }
    }

    /// Fails if the event lacks a side that the watch needs.
    pub(super) fn check(self, event: &proto::WatchEvent) -> Result<(), WatchError> {
        let lacks_value = self.with_values && !event.has_value && matches!(event.kind(), Kind::Insert | Kind::Modify);
        let lacks_previous = self.with_previous && event.previous.is_none() && !event.previous_absent;
        if self.allows_missing_values || !(lacks_value || lacks_previous) {
            return Ok(());
        }
        let key = event.entry.as_ref().ok_or_else(damaged)?.key.clone();
        Err(WatchError::ValueNotKept { key, is_previous: !lacks_value })
    }

    pub(super) fn change(self, event: proto::WatchEvent, cursor: Cursor) -> Result<Change, WatchError> {
        let kind = match event.kind() {
            Kind::Insert => ChangeKind::Insert,
            Kind::Modify => ChangeKind::Modify,
            Kind::Remove => ChangeKind::Remove,
            Kind::Expire => ChangeKind::Expire,
        };
        let entry = entry_from(event.entry.ok_or_else(damaged)?);
        let has_entry = matches!(kind, ChangeKind::Insert | ChangeKind::Modify);
        Ok(Change {
            kind,
            key: entry.key.clone(),
            version: entry.version,
            touch: event.touch.map(|touch| version_from(Some(touch))),
            entry: image(if event.has_value { Some(entry) } else { None }, has_entry, self.with_values),
            previous: image(event.previous.map(entry_from), !event.previous_absent, self.with_previous),
            is_initial: event.initial,
            principal: event.principal,
            transaction: event.transaction,
            cursor,
        })
    }

    /// An initial row that a scan has read.
    pub(super) fn initial(self, entry: Entry, cursor: Cursor) -> Change {
        Change {
            kind: ChangeKind::Insert,
            key: entry.key.clone(),
            version: entry.version,
            touch: None,
            entry: if self.with_values { Image::Present(entry) } else { Image::NotRequested },
            previous: Image::Absent,
            is_initial: true,
            principal: String::new(),
            transaction: String::new(),
            cursor,
        }
    }
}

fn image(entry: Option<Entry>, exists: bool, is_requested: bool) -> Image {
    match entry {
        Some(entry) => Image::Present(entry),
        None if !exists => Image::Absent,
        None if is_requested => Image::NotKept,
        None => Image::NotRequested,
    }
}

pub(super) fn damaged() -> WatchError {
    ClientError::from(unexpected_response("a replica")).into()
}

fn position_of(position: Option<&proto::ShardPosition>) -> Result<WatchPosition, WatchError> {
    position.and_then(WatchPosition::from_proto).ok_or_else(damaged)
}

pub(super) fn shared_of(watch: &Watch, scope: &Scope) -> WatchContext {
    let request = proto::ShardSubscribe {
        keyspace: watch.reading.keyspace.to_string(),
        key: watch.filter.key.clone(),
        prefix: watch.filter.is_prefix,
        initial: watch.initial,
        previous: watch.previous,
        keys_only: watch.keys_only,
        window_bytes: (BUFFER_BYTES / scope.shards.len().max(1) as u32)
            .clamp(*WINDOW_BYTES.start(), *WINDOW_BYTES.end()),
        ..Default::default()
    };
    WatchContext {
        inner: watch.reading.inner.clone(),
        keyspace: scope.keyspace,
        timeout: watch.reading.timeout,
        request,
    }
}

/// Checks the request, and finds the shards that it covers.
pub(super) async fn resolve(watch: &Watch) -> Result<(Scope, Mode, Sharding), ClientError> {
    let inner = &watch.reading.inner;
    let name = &watch.reading.keyspace;
    let filter = &watch.filter;
    if watch.initial && watch.start == Start::Begin {
        let problem = "starts with the current rows, and `begin` with the oldest change: choose one".to_owned();
        return Err(Refused::Malformed { field: "initial", problem }.into());
    }
    if filter.key.is_empty() && !filter.is_prefix {
        return Err(Refused::KeyEmpty.into());
    }
    if filter.key.len() > limits::KEY_BYTES_MAX {
        let actual = filter.key.len() as u64;
        let max = limits::KEY_BYTES_MAX as u64;
        return Err(
            Refused::OverLimit { field: "key", actual, limit: "key_bytes_max", max, fix: "no key is longer" }.into()
        );
    }
    let from_map = || {
        let cluster = inner.pool.cluster()?;
        let resolved = inner.pool.cache.read(name, |map| {
            let range = filter.placement_range(map.sharding);
            if !map.covers(&range) {
                return None;
            }
            // A node gives the cursors of its own watches to clients, so they must hold no key outside the filter.
            let shards = map.shards_in(&range).map(|shard| ShardScope {
                id: shard.id,
                incarnation: shard.incarnation,
                start: shard.range.intersection(&range).start,
            });
            Some((Scope::new(&cluster, map.id, filter, shards.collect()), map.mode, map.sharding))
        });
        resolved.flatten()
    };
    let has_gap =
        || inner.pool.cache.read(name, |map| map.covers(&filter.placement_range(map.sharding))) == Some(false);
    if has_gap() {
        // The caller's grants may have widened since the map was fetched.
        inner.pool.cache.evict(name);
    }
    crate::kv::scan::known_sharding(inner, &watch.reading).await?;
    if let Some(resolved) = from_map() {
        return Ok(resolved);
    }
    if has_gap() {
        // A scan of these keys needs the same grant as the watch, and its denial names that.
        let scan = Scan { context: watch.reading.clone(), request: proto::ScanRequest::default(), at: None };
        scan.prefix(filter.key.clone()).keys_only().per_shard().limit(1).await?;
    }
    // A read waits for a keyspace that is a moment old, and its refusal lists the keyspaces that exist.
    let probe = crate::kv::get::Get::new(watch.reading.clone(), probe_key(&filter.key)).await;
    match (from_map(), probe) {
        (Some(resolved), _) => Ok(resolved),
        (None, Err(error)) => Err(error),
        (None, Ok(_)) => {
            Err(Failure::not_sent("UNAVAILABLE", format!("the shards of {name} are not known"), None).into())
        }
    }
}
