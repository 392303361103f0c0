//! One subscription of a watch stream: opens a watch on the local replica, and sends its updates within the window.

use super::{
    STALL_MAX, Updates, Watches,
    dispatcher::{LocalReplica, Registration},
    fanout::Outgoing,
    lineage,
    ordered::{OrderedFollower, OrderedRequest},
};
use crate::{
    access::Share,
    error::Error,
    frontend::{
        Pass, RequestHeader,
        convert::{routing, to_proto, validate},
    },
    memory::{Account, SMALL_BYTES_MAX},
};
use bytes::Bytes;
use futures::future::OptionFuture;
use kvorum_api::{
    KeyFilter, Mode, ReadError, ReadLevel, Refused, ShardId, Sharding, WatchPosition,
    proto::{self, watch_event::Kind},
};
use kvorum_client::forward::ShardRelay;
use kvorum_consensus::{
    Replicator, RequestContext,
    changes::{
        feed::{ChangeKind, FeedError, Point, ShardWatch, WatchEvent, WatchSpec, WatchStart, WatchUpdate, is_sealed},
        ordered_watch::OrderedSource,
    },
    metadata::{ClusterMap, KeyspaceRow},
};
use kvorum_storage::{cp_shard::Row, txn::Footprint};
use std::{
    convert::Infallible,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, mpsc::Permit, watch},
    task::{JoinSet, yield_now},
    time::{Instant, sleep_until, timeout},
};

/// How long a read barrier may take, at the start and for a progress mark.
const BARRIER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How often a position is sent without events, so that the cursor of a quiet watch does not grow too old.
pub(super) const POSITION_EVERY: Duration = Duration::from_secs(5);
/// How long a subscription keeps a contended slot for initial rows while its client does not read.
const SLOT_STALL_MAX: Duration = Duration::from_millis(100);
/// The usual size of a page of initial rows.
const PAGE_BYTES: usize = 256 << 10;
/// The window of a client that names none.
const WINDOW_BYTES_DEFAULT: u32 = 1 << 20;
/// What an entry or an update costs a client in memory, besides keys and values.
const ENTRY_BYTES: usize = 160;
/// Events that are encoded before other tasks get their turn. Every watcher of a large transaction has all its changes
/// to send, and together they would hold up Raft's heartbeats.
pub(super) const PAGE_EVENTS_MAX: usize = 1_024;

/// Signals from the stream and the dispatcher to a subscription.
pub(super) struct Control {
    credit_bytes: AtomicI64,
    /// The newest progress mark that was not taken yet; 0 = none.
    mark: AtomicU64,
    wakeup: Notify,
    account: Arc<Account>,
}

impl Control {
    pub(super) fn new(window_bytes: u32, account: Arc<Account>) -> Self {
        let window_bytes = if window_bytes == 0 { WINDOW_BYTES_DEFAULT } else { window_bytes };
        Control {
            credit_bytes: AtomicI64::new(window_bytes.into()),
            mark: AtomicU64::new(0),
            wakeup: Notify::new(),
            account,
        }
    }

    pub(super) fn wake(&self) {
        self.wakeup.notify_one();
    }

    pub(super) fn add_credit(&self, bytes: u64) {
        self.credit_bytes.fetch_add(bytes.min(u32::MAX.into()) as i64, Ordering::Relaxed);
        self.wake();
    }

    pub(super) fn set_mark(&self, mark: u64) {
        self.mark.fetch_max(mark, Ordering::Relaxed);
        self.wake();
    }

    /// The newest mark since the last call; 0 = none.
    pub(super) fn take_mark(&self) -> u64 {
        self.mark.swap(0, Ordering::Relaxed)
    }

    pub(super) async fn woken(&self) {
        self.wakeup.notified().await;
    }

    /// Whether the client's window has room for an update.
    pub(super) fn has_credit(&self) -> bool {
        self.credit_bytes.load(Ordering::Relaxed) > 0
    }

    /// Counts an update against the window.
    pub(super) fn charge(&self, bytes: u32) {
        self.credit_bytes.fetch_sub(bytes.into(), Ordering::Relaxed);
    }

    async fn until_credit(&self) {
        while !self.has_credit() {
            self.wakeup.notified().await;
        }
    }

    /// Queues an update once there is room for it.
    async fn send(&self, updates: &Updates, update: proto::ShardUpdate) -> Result<(), End> {
        let bytes = update.bytes as usize;
        let memory = if bytes > SMALL_BYTES_MAX { Some(self.account.charge(bytes)) } else { None };
        let permit = self.reserve(updates).await?;
        self.charge(update.bytes);
        permit.send(Ok(Outgoing::Single(Box::new(update), memory)));
        Ok(())
    }

    /// Waits until the client's window and the connection have room for an update.
    async fn reserve<'a>(&self, updates: &'a Updates) -> Result<Permit<'a, Result<Outgoing, Error>>, End> {
        if !self.has_credit() {
            timeout(STALL_MAX, self.until_credit()).await.map_err(|_| End::NoCredit)?;
        }
        match updates.try_reserve() {
            Ok(permit) => Ok(permit),
            Err(_) => timeout(STALL_MAX, updates.reserve()).await.ok().and_then(Result::ok).ok_or(End::Stalled),
        }
    }
}

/// Why a subscription ends.
pub(super) enum End {
    Feed(FeedError),
    /// The client granted no credit in time.
    NoCredit,
    /// The connection took nothing in time, or is gone.
    Stalled,
    /// With its last update.
    Last(Box<proto::ShardUpdate>),
}

impl<E: Into<FeedError>> From<E> for End {
    fn from(error: E) -> Self {
        End::Feed(error.into())
    }
}

/// Where the updates of one subscription go.
#[derive(Clone)]
pub(super) struct Subscriber {
    pub id: u64,
    /// The number of the stream that `updates` belongs to.
    pub stream: u64,
    pub control: Arc<Control>,
    pub updates: Updates,
}

/// Encodes the updates of a subscription, and sends them within its window.
pub(super) struct Sink {
    pub id: u64,
    pub stream: u64,
    pub control: Arc<Control>,
    pub updates: Updates,
    pub format: Format,
    pub mode: Mode,
    pub sharding: Sharding,
}

/// Which entries a subscription's events have.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Format {
    pub with_values: bool,
    pub with_previous: bool,
}

/// An open subscription.
enum AnyFollower {
    Plain(Box<Follower>),
    Ordered(Box<OrderedFollower>),
}

struct Follower {
    watch: ShardWatch,
    registration: Registration,
    sink: Arc<Sink>,
    /// What it watches. A progress mark waits only for the transactions on these keys.
    keys: Arc<Footprint>,
    /// The read barrier of a progress mark, which gives the mark if it passes. A task, so that neither it nor the
    /// delivery of changes waits for the other.
    barrier: JoinSet<Option<u64>>,
    /// When the position was last sent, and the replica's seq then.
    reported: (Instant, u64),
    snapshot_slot: Option<Box<SnapshotSlot>>,
    /// What a page of initial rows reserves; 0 for one key among small values.
    snapshot_page_bytes: usize,
    /// Whether it was resumed and has not reached the newest change since.
    is_catching_up: bool,
}

/// The right to pin initial rows: one permit of the user's, and one of the node's.
struct SnapshotSlot([Option<OwnedSemaphorePermit>; 2]);

impl SnapshotSlot {
    async fn acquire(watches: &Watches, share: Option<&Share>) -> Box<Self> {
        let of_user = OptionFuture::from(share.map(Share::snapshot)).await.flatten();
        Box::new(SnapshotSlot([of_user, watches.snapshots.clone().acquire_owned().await.ok()]))
    }

    /// Whether another subscription would have to wait for it.
    fn is_contended(&self) -> bool {
        self.0.iter().flatten().any(|permit| permit.semaphore().available_permits() == 0)
    }
}

/// Serves a subscription until it fails. Returns its id, or `None` if the failure could not be sent.
pub(super) async fn run(
    watches: Arc<Watches>,
    subscriber: Subscriber,
    request: Box<proto::ShardSubscribe>,
    pass: Box<Pass>,
) -> Option<u64> {
    // What runs rarely is boxed, so that an idle subscription is small.
    let id = subscriber.id;
    let shard = ShardId(request.shard);
    // Copied, so that the watch does not hold the connection's buffer.
    let filter = KeyFilter::new(Bytes::copy_from_slice(&request.key), request.prefix);
    let mut mode = Mode::Cp;
    let forwardable = if request.forward { Some(request.clone()) } else { None };
    let opened = Box::pin(open(&watches, subscriber.clone(), request, filter.clone(), &mut mode)).await;
    let end = match (opened, forwardable) {
        (Ok(AnyFollower::Plain(mut follower)), _) => follower.follow(&watches, pass.share.as_ref()).await,
        (Ok(AnyFollower::Ordered(mut follower)), _) => {
            let Err(end) = Box::pin(follower.follow()).await;
            end
        }
        (Err(End::Feed(FeedError::Unavailable(ReadError::NotLeader { .. }))), Some(request)) => {
            let Err(end) = Box::pin(relay(&watches, &subscriber, *request)).await;
            end
        }
        (Err(end), _) => end,
    };
    let last = match end {
        End::Last(last) => *last,
        End::Stalled => return None,
        End::NoCredit => {
            let refused = Refused::Overloaded { limit: "watch_stall_ms_max", max: STALL_MAX.as_millis() as u64 };
            failed(id, refused.into())
        }
        End::Feed(FeedError::Truncated(oldest)) => {
            let position = Some((&ShardWatch::position_at(&oldest, mode)).into());
            proto::ShardUpdate { id, position, truncated: true, ..Default::default() }
        }
        End::Feed(FeedError::Split) => failed(id, Box::pin(lineage::split(&watches.frontend, shard, &filter)).await),
        End::Feed(FeedError::Unavailable(error)) => {
            failed(id, routing::read_error(error, &watches.frontend.router.table()))
        }
        End::Feed(FeedError::Behind) => unreachable!("a watch that is behind reads the stored changelog"),
    };
    Box::pin(subscriber.updates.send_timeout(Ok(last.into()), STALL_MAX)).await.ok().map(|()| id)
}

pub(super) fn failed(id: u64, error: Error) -> proto::ShardUpdate {
    proto::ShardUpdate { id, failure: Some(error.into()), ..Default::default() }
}

fn malformed(field: &'static str, problem: String) -> ReadError {
    Refused::Malformed { field, problem }.into()
}

/// Refuses an AP keyspace that keeps no changelog.
pub(super) fn check_changelog(keyspace: &KeyspaceRow) -> Result<(), ReadError> {
    if keyspace.mode == Mode::Cp || keyspace.options.ap_changelog {
        return Ok(());
    }
    let name = &keyspace.name;
    Err(malformed(
        "keyspace",
        format!("{name} is ap and keeps no changelog: run `kvctl keyspace alter {name} --changes`"),
    ))
}

fn start_of(request: &proto::ShardSubscribe) -> Result<WatchStart, ReadError> {
    match (&request.from, request.initial) {
        (None, false) => Ok(WatchStart::Now),
        (None, true) => Ok(WatchStart::Snapshot),
        (Some(_), true) => Err(malformed("initial", "starts a new watch: leave `from` out".to_owned())),
        (Some(from), false) => WatchPosition::from_proto(from)
            .map(WatchStart::At)
            .ok_or_else(|| malformed("from", "is damaged".to_owned())),
    }
}

async fn open(
    watches: &Watches,
    subscriber: Subscriber,
    request: Box<proto::ShardSubscribe>,
    filter: KeyFilter,
    mode: &mut Mode,
) -> Result<AnyFollower, End> {
    let Subscriber { id, stream, control, updates } = subscriber;
    let frontend = &watches.frontend;
    let shard = ShardId(request.shard);
    let is_watchable =
        |map: &ClusterMap| map.keyspace(&request.keyspace).is_some_and(|row| check_changelog(row).is_ok());
    if !is_watchable(&frontend.node.map()) {
        // The keyspace or its changelog may be a moment old. A stale map must not end the watch for good.
        let caught_up = frontend.node.catch_up_with_map(BARRIER_TIMEOUT).await;
        caught_up
            .map_err(|why| ReadError::NoQuorum { shard, why: format!("the cluster map is out of date: {why}") })?;
    }
    frontend.refresh_routes();
    let resolved = frontend.resolve(&RequestHeader::of(&request.keyspace))?;
    let row = &resolved.keyspace.row;
    let ordered = OrderedRequest::of(&request).map_err(ReadError::from)?;
    let start = match &ordered {
        None => start_of(&request)?,
        Some(_) if row.mode != Mode::Cp => {
            return Err(malformed("transactions", format!("{} is ap: use a plain watch", row.name)).into());
        }
        Some(ordered) if ordered.start.is_none() => WatchStart::Now,
        Some(_) => WatchStart::At(WatchPosition::default()),
    };
    *mode = row.mode;
    check_changelog(row)?;
    if !filter.is_prefix || !filter.key.is_empty() {
        validate::placement(&filter.key, &row.limits, row.sharding).map_err(ReadError::from)?;
    }
    let route = lineage::find(&resolved.table, row, &request, &filter);
    let route = route.map_err(|error| End::Last(Box::new(failed(id, error))))?;
    let replicator = frontend.open_for_scan(&resolved, route, ReadLevel::Local, 0)?;
    let keys = Arc::new(Footprint::of_key_ranges(row.sharding, [filter.placement_range(Sharding::Range)]));
    let catch_up = async {
        let is_usable = match route.row.is_serving() {
            true => check_usable(&*replicator, row.mode, shard),
            false => Err(ReadError::NoQuorum { shard, why: "this replica has not applied the split".to_owned() }),
        };
        if let Err(error) = is_usable {
            // A client that reaches only this node is served by a relay, as if there were no replica here.
            return Err(if request.forward { ReadError::NotLeader { shard, leader: None } } else { error });
        }
        // Also when resuming: a replica that is cut off, or hibernated and behind, would stay silent.
        if row.mode == Mode::Cp { pass_first_barrier(&*replicator, &start, &keys).await } else { Ok(()) }
    };
    if let Err(error) = catch_up.await
        && !is_sealed(&*replicator).await
    {
        return Err(error.into());
    }
    let replica = LocalReplica { shard, sharding: row.sharding, replicator: &replicator };
    let snapshot_page_bytes =
        if filter.is_prefix { PAGE_BYTES } else { resolved.keyspace.stats.value_size.bytes().min(PAGE_BYTES) };
    let spec = WatchSpec { filter, sharding: row.sharding, wants_values: !request.keys_only };
    let registration = watches.dispatchers.register(frontend, replica, &spec, control.clone()).await?;
    let sink = Sink {
        id,
        stream,
        control,
        updates,
        format: Format { with_values: !request.keys_only, with_previous: request.previous },
        mode: row.mode,
        sharding: row.sharding,
    };
    if let Some(ordered) = ordered {
        let barriers = registration.barriers();
        let source = OrderedSource { node: frontend.node.clone(), shard, replica: replicator, barriers };
        let follower = Box::pin(OrderedFollower::open(source, spec, ordered, registration, sink)).await?;
        return Ok(AnyFollower::Ordered(follower));
    }
    let is_catching_up = !matches!(start, WatchStart::Now | WatchStart::Snapshot);
    let watch = open_watch(&*replicator, row.mode, spec, start).await?;
    let reported = (Instant::now(), watch.next_seq());
    let sink = Arc::new(sink);
    let barrier = JoinSet::new();
    let mut follower = Box::new(Follower {
        watch,
        registration,
        sink,
        keys,
        barrier,
        reported,
        snapshot_slot: None,
        snapshot_page_bytes,
        is_catching_up,
    });
    follower.send_position().await?;
    Ok(AnyFollower::Plain(follower))
}

/// Catches a CP replica up. Only initial rows need the transactions on their keys to be decided: any other watch
/// delivers such a write as a change.
async fn pass_first_barrier(
    replicator: &dyn Replicator,
    start: &WatchStart,
    keys: &Arc<Footprint>,
) -> Result<(), ReadError> {
    let barrier = |keys, timeout| {
        replicator
            .read_barrier(ReadLevel::Linearizable, RequestContext { timeout, keys: Some(keys), ..barrier_context() })
    };
    if matches!(start, WatchStart::Snapshot) {
        return barrier(keys.clone(), BARRIER_TIMEOUT).await.map(drop);
    }
    barrier(Arc::new(Footprint::of_key_ranges(Sharding::Range, [])), BARRIER_TIMEOUT).await?;
    // So that a transaction that was acknowledged just before does not show as a change, unless it is in doubt.
    if matches!(start, WatchStart::Now) && replicator.has_locks() {
        drop(barrier(keys.clone(), BARRIER_TIMEOUT / 3).await);
    }
    Ok(())
}

/// Refuses at once a replica that is known to miss changes, so that the client loses no time on it.
fn check_usable(replicator: &dyn Replicator, mode: Mode, shard: ShardId) -> Result<(), ReadError> {
    match replicator.check_feed() {
        // In CP the read barrier may wake the group or find a leader. In AP one replica is enough.
        Ok(()) | Err(ReadError::NoQuorum { .. }) => {}
        Err(error) => return Err(error),
    }
    match replicator.trailing_reason() {
        Some(why) if mode == Mode::Cp => Err(ReadError::NoQuorum { shard, why }),
        _ => Ok(()),
    }
}

/// Passes on the updates of a replica on another node, and the client's progress marks to it.
async fn relay(watches: &Watches, subscriber: &Subscriber, request: proto::ShardSubscribe) -> Result<Infallible, End> {
    let Subscriber { id, ref control, ref updates, .. } = *subscriber;
    let end = |error| End::Last(Box::new(failed(id, error)));
    let table = watches.frontend.router.table();
    let shard = ShardId(request.shard);
    let row = &lineage::route_to(&table, shard).ok_or(ReadError::NotLeader { shard, leader: None })?.row;
    let client = watches.frontend.forwarder.client(&table).map_err(|error| end(Error::not_forwarded(&error)))?;
    let (marks, relayed_marks) = watch::channel(0);
    let start = row.range.start.clone();
    let mut relay = ShardRelay::new(client, request, row.keyspace, start, relayed_marks, BARRIER_TIMEOUT);
    loop {
        let mut next = pin!(relay.next());
        let update = loop {
            let mark = control.take_mark();
            if mark > 0 {
                marks.send_replace(mark);
            }
            tokio::select! {
                update = &mut next => break update,
                () = control.wakeup.notified() => {}
            }
        };
        let update = match update {
            Ok(update) => update,
            Err(failure) if lineage::names_children(&failure) => return Err(FeedError::Split.into()),
            Err(failure) => return Err(end(Error::forwarded(&failure))),
        };
        let update = proto::ShardUpdate { id, ..update };
        if update.truncated {
            return Err(End::Last(Box::new(update)));
        }
        control.send(updates, update).await?;
    }
}

/// Opens a watch on a replica. In CP, pass a read barrier first.
///
/// # Errors
/// As [`ShardWatch::open`]. An AP position with writes that no replica has any more counts as truncated: they were lost
/// with their node, so waiting would never end, and going on could deliver older versions.
pub async fn open_watch(
    replicator: &dyn Replicator,
    mode: Mode,
    spec: WatchSpec,
    start: WatchStart,
) -> Result<ShardWatch, FeedError> {
    let is_behind = |error: &FeedError| matches!(error, FeedError::Unavailable(ReadError::SessionNotCovered { .. }));
    match ShardWatch::open(replicator.subscribe().await?, spec.clone(), start.clone()).await {
        Err(error) if mode == Mode::Ap && is_behind(&error) => {
            replicator.read_barrier(ReadLevel::All, barrier_context()).await.map_err(|_| error)?;
        }
        opened => return opened,
    }
    let subscription = replicator.subscribe().await?;
    let head = subscription.head();
    let opened = ShardWatch::open(subscription, spec, start).await;
    opened.map_err(|error| if is_behind(&error) { FeedError::Truncated(head) } else { error })
}

fn barrier_context() -> RequestContext {
    RequestContext { timeout: BARRIER_TIMEOUT, ..RequestContext::default() }
}

impl Follower {
    async fn follow(&mut self, watches: &Watches, share: Option<&Share>) -> End {
        if let Err(end) = Box::pin(self.send_snapshot(watches, share)).await {
            return end;
        }
        loop {
            match Box::pin(self.step()).await {
                Ok(true) => {}
                Ok(false) => self.wait().await,
                Err(end) => return end,
            }
        }
    }

    async fn send_snapshot(&mut self, watches: &Watches, share: Option<&Share>) -> Result<(), End> {
        let sink = self.sink.clone();
        while self.watch.position().snapshot_after.is_some() {
            drop(self.wait_for_client(sink.control.reserve(&sink.updates)).await?);
            if self.snapshot_slot.is_none() {
                self.snapshot_slot = Some(SnapshotSlot::acquire(watches, share).await);
            }
            self.step().await?;
        }
        self.snapshot_slot = None;
        Ok(())
    }

    /// Waits until there may be something to do. In CP the dispatcher may send its updates meanwhile.
    async fn wait(&mut self) {
        if self.sink.mode == Mode::Cp {
            self.registration.park(self.sink.clone(), self.watch.next_seq());
        }
        // No later write may come to wake it. Boxed, so that an idle subscription is small.
        let has_moved = self.reported.1 != self.watch.next_seq();
        let report_due = if has_moved { Some(Box::pin(sleep_until(self.reported.0 + POSITION_EVERY))) } else { None };
        tokio::select! {
            biased;
            Some(ended) = self.barrier.join_next() => {
                if let Ok(Some(mark)) = ended {
                    self.watch.mark(mark);
                }
            }
            () = self.sink.control.wakeup.notified() => {}
            Some(()) = OptionFuture::from(report_due) => {}
        }
        if let Some(next_seq) = self.registration.unpark()
            && next_seq > self.watch.next_seq()
        {
            self.watch.skip_to(&Point { next_seq, ..Point::default() });
            self.reported = (Instant::now(), next_seq);
        }
    }

    /// Sets the mark whose barrier has passed, and starts the barrier of the next, one at a time.
    fn advance_barrier(&mut self) {
        if let Some(Ok(Some(mark))) = self.barrier.try_join_next() {
            self.watch.mark(mark);
        }
        if !self.barrier.is_empty() {
            return;
        }
        let mark = self.sink.control.take_mark();
        if mark > 0 {
            let level = if self.sink.mode == Mode::Cp { ReadLevel::Linearizable } else { ReadLevel::All };
            let context = RequestContext { keys: Some(self.keys.clone()), ..barrier_context() };
            let replicator = self.registration.replicator().clone();
            self.barrier.spawn(async move { replicator.read_barrier(level, context).await.ok().map(|_| mark) });
        }
    }

    /// Does what there is to do. Returns whether there may be more.
    async fn step(&mut self) -> Result<bool, End> {
        self.advance_barrier();
        let next_seq = self.watch.next_seq();
        self.registration.fast_forward(next_seq, |point| self.watch.skip_to(point))?;
        if !self.watch.is_ready() {
            self.is_catching_up = false;
            if self.reported.1 != self.watch.next_seq() && self.reported.0.elapsed() >= POSITION_EVERY {
                self.send_position().await?;
                return Ok(true);
            }
            return Ok(false);
        }
        let was_in_snapshot = self.watch.position().snapshot_after.is_some();
        if !self.sink.control.has_credit() {
            // Nothing is read that would only wait in memory.
            drop(self.sink.control.reserve(&self.sink.updates).await?);
        }
        let page_bytes = if was_in_snapshot {
            self.snapshot_page_bytes
        } else if self.is_catching_up {
            PAGE_BYTES
        } else {
            0
        };
        let mut reserved = None;
        if page_bytes > 0 {
            let reserving = Box::pin(self.sink.control.account.reserve_page(page_bytes, STALL_MAX));
            reserved = Some(reserving.await.map_err(ReadError::from)?);
        }
        let update = self.watch.next().await;
        drop(reserved);
        let update = match update {
            Err(FeedError::Split) => {
                // The children continue from the position that the client has.
                self.send_position().await?;
                return Err(FeedError::Split.into());
            }
            update => update?,
        };
        if !update.events.is_empty() || update.mark.is_some() || was_in_snapshot {
            self.send(update).await?;
        }
        // Reading from memory never waits: other tasks must get their turn.
        tokio::task::consume_budget().await;
        Ok(true)
    }

    async fn send_position(&mut self) -> Result<(), End> {
        self.send(WatchUpdate { events: Vec::new(), position: self.watch.position().clone(), mark: None }).await
    }

    async fn send(&mut self, WatchUpdate { mut events, position, mark }: WatchUpdate) -> Result<(), End> {
        // Only a CP position can point between the changes of one batch.
        if events.len() > PAGE_EVENTS_MAX && self.sink.mode == Mode::Cp && !events[0].is_initial {
            events = Box::pin(self.send_all_but_last_page(events, &position)).await?;
        }
        self.send_page(events, &position, mark.unwrap_or(0)).await?;
        self.reported = (Instant::now(), self.watch.next_seq());
        Ok(())
    }

    async fn send_page(&mut self, events: Vec<WatchEvent>, position: &WatchPosition, mark: u64) -> Result<(), End> {
        if self.snapshot_slot.is_none() {
            return self.sink.send(events, position.into(), mark).await;
        }
        let sink = self.sink.clone();
        Box::pin(self.wait_for_client(sink.send(events, position.into(), mark))).await
    }

    /// Frees the slot for initial rows if the client does not read, so that it holds up no other watch.
    async fn wait_for_client<T>(&mut self, sending: impl Future<Output = T>) -> T {
        let mut sending = pin!(sending);
        while let Some(slot) = &self.snapshot_slot {
            if let Ok(sent) = timeout(SLOT_STALL_MAX, &mut sending).await {
                return sent;
            }
            if slot.is_contended() {
                self.watch.unpin_rows();
                self.snapshot_slot = None;
            }
        }
        sending.await
    }

    /// Returns the last page, which ends at `end`.
    async fn send_all_but_last_page(
        &mut self,
        events: Vec<WatchEvent>,
        end: &WatchPosition,
    ) -> Result<Vec<WatchEvent>, End> {
        let mut rest = events.into_iter();
        while rest.len() > PAGE_EVENTS_MAX {
            yield_now().await;
            let page: Vec<WatchEvent> = rest.by_ref().take(PAGE_EVENTS_MAX).collect();
            let mut position = end.clone();
            position.next_seq = page[PAGE_EVENTS_MAX - 1].change.seq + 1;
            self.send_page(page, &position, 0).await?;
        }
        Ok(rest.collect())
    }
}

/// An update without id and mark, with what it counts against a window.
pub(super) fn update_of(events: Vec<proto::WatchEvent>, position: proto::ShardPosition) -> proto::ShardUpdate {
    let entry_bytes = |entry: &proto::Entry| {
        ENTRY_BYTES + entry.key.len() + entry.value.len() + entry.values.iter().map(Bytes::len).sum::<usize>()
    };
    let entries = events.iter().flat_map(|event| event.entry.iter().chain(&event.previous));
    let principals = events.iter().map(|event| event.principal.len() + event.transaction.len());
    let bytes = (ENTRY_BYTES + entries.map(entry_bytes).chain(principals).sum::<usize>()) as u32;
    proto::ShardUpdate { events, position: Some(position), bytes, ..Default::default() }
}

impl Sink {
    pub(super) async fn send(
        &self,
        events: Vec<WatchEvent>,
        position: proto::ShardPosition,
        mark: u64,
    ) -> Result<(), End> {
        let mut encoded = Vec::with_capacity(events.len());
        for event in events {
            if !encoded.is_empty() && encoded.len().is_multiple_of(PAGE_EVENTS_MAX) {
                yield_now().await;
            }
            encoded.push(self.encode(event));
        }
        let update = proto::ShardUpdate { id: self.id, mark, ..update_of(encoded, position) };
        self.control.send(&self.updates, update).await
    }

    pub(super) fn encode(&self, WatchEvent { change, is_initial, dot }: WatchEvent) -> proto::WatchEvent {
        let sharding = self.sharding;
        let image = |entry| to_proto::row(Row { key: change.key.clone(), entry }, sharding);
        let new = change.new.filter(|_| self.format.with_values).map(image);
        let kind = match change.kind {
            ChangeKind::Insert => Kind::Insert,
            ChangeKind::Modify => Kind::Modify,
            ChangeKind::Remove | ChangeKind::RemoveAbsent => Kind::Remove,
            ChangeKind::Expire => Kind::Expire,
        };
        proto::WatchEvent {
            kind: kind.into(),
            has_value: new.is_some(),
            entry: new.or_else(|| {
                let version = Some(to_proto::version(change.version));
                Some(proto::Entry { key: sharding.key(&change.key), version, ..Default::default() })
            }),
            previous: change.old.filter(|_| self.format.with_previous).map(image),
            previous_absent: matches!(change.kind, ChangeKind::Insert | ChangeKind::RemoveAbsent),
            initial: is_initial,
            principal: String::from_utf8_lossy(&change.principal).into_owned(),
            transaction: change.transaction.map(|id| id.to_string()).unwrap_or_default(),
            seq: if self.mode == Mode::Cp { change.seq } else { dot.map_or(0, |dot| dot.number) },
            touch: change.touch.map(|touch| to_proto::version(*touch)),
        }
    }
}
